//! Probes this host: all the facts that coordinators receive about it.

mod placement;
mod refresh;
mod start_checks;
mod start_command;

use std::{
    collections::{BTreeSet, HashMap},
    path::Path,
    sync::Arc,
    time::Instant,
};

use grayfin_proto::util::clock::wall_ms;
use grayfin_types::{
    Code, DdbVersion, NodeAlias, ObjectKind, RolloutId, VolumePurpose,
    host::{
        AgentStatus, BackupPart, HostFacts, MemoryInventory, MemoryObject, NodeFacts, NodeSpec,
        Problem, ProcessIdentity, ProcessState,
    },
    ids::NodeRole,
    plan::UpgradeMode,
    reason::Observed,
};
use parking_lot::{Mutex, MutexGuard};
use tokio::task::JoinError;

pub(super) use self::refresh::{Refresh, RetriedQuery};
use self::{
    refresh::RefreshState, start_checks::AccountFileMtimes, start_command::StartCommandCache,
};
use crate::{
    checks::{LoginSwitch, StartChecks, preloads::mapped_plugins},
    ddb::CallOptions,
    host::{
        NodeProcess, RunningNode,
        config_files::{BadLine, DdbConfig, shared_host_problem},
        logs, other_tools, site_paths,
        software::FileId,
        state_dirs::{BackupSource, measure_sizes},
    },
    packages::obstacles::PluginsInUse,
    probe::pending_settings::NextConfig,
    probe::{
        Inner, LocalFacts, ProbeDepth, Prober, SLOW, Topology, canary_journals,
        cluster::filter_controllers,
        edited_files::EditProbe,
        environment::{self, Packages, Volumes},
        init_script::{self, StartupScripts},
        licence::Licence,
        memory,
        node::{self, BackupParts, NodeResponse, NodeSettings},
        publishers::HiddenSubscriptions,
        run_blocking, software,
    },
};

/// State that is cached between probes.
#[derive(Debug, Default)]
pub(crate) struct Cache {
    pub(super) packages: Packages,
    volumes: Volumes,
    edits: EditProbe,
    start_commands: StartCommandCache,
    refresh: Mutex<RefreshState>,
    state: Mutex<HostCache>,
    /// Held by the cheap probe that reads files. On an unresponsive volume it hangs, and
    /// concurrent ones would too.
    pub(super) reads: Arc<tokio::sync::Mutex<()>>,
}

/// Names and versions.
type Plugins = Observed<Vec<(String, String)>>;

/// Results that are reused between probes of the host.
#[derive(Debug, Default)]
pub(crate) struct HostCache {
    /// Settings by alias, with the process that they came from.
    pub(crate) settings: HashMap<String, (Option<ProcessIdentity>, NodeSettings)>,
    /// The parts of a backup, with the settings that they derive from.
    parts: Option<(Vec<NodeSettings>, BackupParts)>,
    /// Bytes by part, as last measured.
    part_sizes: HashMap<String, Observed<Option<u64>>>,
    memory: Option<(Instant, Vec<ProcessIdentity>, MemoryInventory)>,
    pub(crate) published: Option<HiddenSubscriptions>,
    /// The subscriptions that only their publishers list, because they have had no message.
    pub(super) idle_topics: BTreeSet<String>,
    pub(crate) licence: Option<(Instant, Licence)>,
    /// The rights that the account `operate` lacks, with the generation of the credentials file
    /// that they were queried with.
    rights: Option<(u64, Vec<Problem>)>,
    /// Restart blockers and notes, from the last full probe.
    next_start: (Vec<Problem>, Vec<Problem>),
    /// From the last full probe.
    next_config: NextConfig,
    /// From the last full probe.
    nodes_without_script: Option<BTreeSet<NodeAlias>>,
    /// Accounts that root could switch to with `su`, with the modification times of the account
    /// files at that time.
    pub(crate) logins: HashMap<LoginSwitch, (Instant, AccountFileMtimes)>,
    /// The executable, with the version that a process running it reported.
    pub(crate) installed: Option<(FileId, DdbVersion)>,
    pub(super) software: software::Comparison,
    /// Cached, because every plugin has its own description to read.
    plugins: Option<(Instant, Plugins)>,
}

impl Cache {
    pub(crate) fn state(&self) -> MutexGuard<'_, HostCache> {
        self.state.lock()
    }

    /// Whether a node's `logLevel` suppresses the line that marks a completed start.
    pub(super) fn is_log_quiet(&self, spec: &NodeSpec) -> bool {
        let configured_level =
            self.state().settings.get(spec.alias.as_str()).map(|(_, s)| s.get("logLevel"));
        let level = configured_level.flatten().unwrap_or_default();
        ["WARNING", "ERROR"].iter().any(|quiet| level.eq_ignore_ascii_case(quiet))
    }
}

/// The facts that need blocking file IO.
struct FileSystemFacts {
    /// From each local node's log: whether a controller's start marker is there, and the error
    /// that a node exited with.
    logs: Vec<(Option<Observed<bool>>, String)>,
    start_commands: HashMap<NodeAlias, String>,
    installed: Observed<DdbVersion>,
    replaced_files: BTreeSet<String>,
    volumes: Vec<grayfin_types::host::VolumeFacts>,
    packages: Vec<grayfin_types::host::PackageFacts>,
    backup: Vec<BackupPart>,
    plugins: Plugins,
    problems: Vec<Problem>,
    notes: Vec<Problem>,
    other_tools: Vec<Problem>,
    canary_journals: Option<BTreeSet<RolloutId>>,
}

impl Prober {
    /// Probes this host. A cheap probe sends each local node two or three short queries on open
    /// connections and reads what was appended to the controllers' logs; all else comes from
    /// the cache. A full probe also measures the backup and verifies the package.
    pub async fn host_facts(&self, depth: &ProbeDepth, status: AgentStatus) -> HostFacts {
        let mut local = self.0.probe_local().await;
        let topology = self.topology(&local).await;
        self.find_moved_nodes(&mut local, &topology).await;
        let is_full = *depth != ProbeDepth::Cheap;
        if is_full {
            self.drop_idle_connections(&topology);
            self.refresh_volumes(&local, &topology).await;
        }

        let responses = self.probe_local_nodes(&local, &topology).await;
        let has_new_ready_node = self.record_ready_nodes(&local, &topology, &responses);
        let refresh = if is_full {
            Refresh::All
        } else if status.open_lock.is_some() || has_new_ready_node {
            Refresh::Incomplete
        } else {
            Refresh::Expired
        };

        let settings = self.refresh_settings(&local, &topology, refresh).await;
        let inventory = self.probe_memory(&local, &topology, refresh).await;
        let unchecked_controllers =
            inventory.as_ref().map(|it| it.unchecked_controllers.clone()).unwrap_or_default();
        let (memory, partial_memory) = memory_facts(inventory);
        let licence = self.probe_licence(&local, &topology, refresh).await;
        let missing_rights = self.probe_rights(&local, &topology, refresh).await;

        let next_start = if is_full {
            self.refresh_next_start(&local, &topology, &settings).await
        } else {
            NextStart::default()
        };

        let units = next_start.unit_names();
        let file_facts =
            self.probe_files(&local, &topology, &responses, &settings, depth, next_start).await;

        let mut problems: Vec<Problem> =
            local.configured.problems.iter().map(BadLine::to_problem).collect();
        problems.extend(shared_host_problem(&topology.local_nodes));
        problems.extend(self.0.pool.credentials().problems());
        problems.extend(missing_rights);
        problems.extend(partial_memory.iter().flat_map(memory::overfull_nodes));
        problems.extend(licence.problems);
        problems.extend(self.placement_problems(&local, &topology));
        problems.extend(file_facts.problems);
        let config = self.0.host_cache.state().next_config.clone();
        problems.extend(config.missing_plugins);

        let nodes = topology
            .local_nodes
            .iter()
            .zip(responses)
            .zip(file_facts.logs)
            .map(|((spec, response), (start_marker, exit_error))| NodeFacts {
                spec: spec.clone(),
                process: local.process_state(spec),
                version: response.version,
                ready: response.ready,
                leader: response.leader,
                start_marker,
                unit: self.unit_name(spec, &units),
                lan_cluster: node::lan_cluster(&settings, spec),
                last_words: exit_error,
                clean_exit: self.0.exits.clean_exit(&spec.alias),
                start_command: file_facts
                    .start_commands
                    .get(&spec.alias)
                    .cloned()
                    .unwrap_or_default(),
            })
            .collect();

        let login_failure = match status.open_lock {
            Some(_) => self.login_failure().await,
            None => self.0.pool.credentials().general_failure(),
        };
        let has_nodes_file = local.configured.nodes.known().is_some_and(Option::is_some);
        let facts = HostFacts {
            cluster: self.0.installation.cluster.clone(),
            host: self.0.host.clone(),
            // The link to the coordinator fills in the next three. `look` is the probe number.
            boot_id: String::new(),
            probe_seq: 0,
            requested_at_ms: None,
            agent_status: status,
            server_dir: self.0.installation.server_dir.display().to_string(),
            installed: file_facts.installed,
            replaced_files: file_facts.replaced_files,
            edited_files: self.0.host_cache.edits.latest(),
            upgrade_mode: match self.0.installation.upgrade_mode {
                UpgradeMode::Native => "native".to_owned(),
                UpgradeMode::Script => "script".to_owned(),
            },
            nodes,
            configured: topology.nodes,
            nodes_file: has_nodes_file
                .then(|| self.0.lock_cache().config_paths.nodes.display().to_string()),
            nodes_digest: topology.digest,
            volumes: file_facts.volumes,
            packages: file_facts.packages,
            backup: file_facts.backup,
            licence: licence.facts,
            plugins: file_facts.plugins,
            memory,
            partial_memory,
            unchecked_controllers,
            nodes_without_script: self.0.host_cache.state().nodes_without_script.clone(),
            canary_journals: file_facts.canary_journals,
            settings: Observed::Known(environment::local_settings(&settings, &local.configured)),
            pending_settings: Some(config.pending),
            uncompared_nodes: config.uncompared,
            ignored_settings: config.ignored,
            preloaded_plugins: config.preloaded.into_iter().collect(),
            orca_settings: config.orca,
            problems,
            notes: file_facts.notes,
            other_tools: file_facts.other_tools,
            login_failure,
            // The link also fills in the temporary settings.
            temporary: None,
            traffic: None,
            workload: grayfin_types::host::WorkloadFacts::default(),
        };

        self.with_workload(facts, is_full).await
    }

    /// The systemd unit that was `found` for a node, or else the configured one; empty if none.
    fn unit_name(&self, spec: &NodeSpec, found: &HashMap<NodeAlias, String>) -> String {
        let configured = || self.0.installation.units.unit_for(spec).map(str::to_owned);
        found.get(&spec.alias).cloned().or_else(configured).unwrap_or_default()
    }

    /// Probes the workload of the nodes in `facts`, and adds it.
    async fn with_workload(&self, facts: HostFacts, is_full: bool) -> HostFacts {
        let workload = self.probe_workload(&facts, is_full).await;
        if workload.jobs.iter().any(|job| job.is_minute_ending(wall_ms())) {
            // After its scheduled minute, a job delays the stop only if it is listed as a running
            // batch job. Clear the cache, so that the next probe lists it.
            self.0.host_cache.state().memory = None;
        }
        if self.lists_absent_topic(&facts) {
            self.0.host_cache.state().memory = None;
        }
        HostFacts { workload, ..facts }
    }

    /// Refreshes the cached `volumes` setting of the running data nodes. Settings are cached for
    /// the life of a process, but `addVolumes` changes this one at runtime.
    async fn refresh_volumes(&self, local: &LocalFacts, topology: &Topology) {
        const KEY: &str = "volumes";
        let data_nodes = topology.local_nodes.iter().filter(|spec| spec.role == NodeRole::DataNode);
        let running =
            data_nodes.filter_map(|it| Some((it.clone(), local.processes.for_node(it)?.clone())));
        self.fan_out(running.collect(), |prober, (spec, process)| async move {
            let call = CallOptions::urgent(prober.0.options.probe);
            let fresh = NodeSettings::query(&prober.0.pool, &spec, Some(&process), &call).await;
            if let Some(volumes) = fresh.ok().and_then(|mut it| it.source.config.remove(KEY))
                && let Some((_, cached)) =
                    prober.0.host_cache.state().settings.get_mut(spec.alias.as_str())
            {
                cached.source.config.insert(KEY.to_owned(), volumes);
            }
        })
        .await;
    }

    /// Probes every local node that has a process. An unreadable version or readiness is derived
    /// from the node's executable or log.
    async fn probe_local_nodes(
        &self,
        local: &LocalFacts,
        topology: &Topology,
    ) -> Vec<NodeResponse> {
        let nodes: Vec<(NodeSpec, ProcessState)> = topology
            .local_nodes
            .iter()
            .map(|spec| (spec.clone(), local.process_state(spec)))
            .collect();
        let probes = self.fan_out(nodes, |prober, (spec, process)| async move {
            if process == ProcessState::Absent {
                prober.0.pool.evict(&spec);
                let mut response = NodeResponse::unknown(spec.role, "its process is not running");
                response.ready = Observed::Known(false);
                return response;
            }
            prober.query_node(&spec).await
        });
        let mut responses = probes.await;
        let inner = Arc::clone(&self.0);
        let local = local.clone();

        let is_complete =
            |it: &NodeResponse| it.version.known().is_some() && it.ready.known().is_some();
        if responses.iter().all(|response| !response.answered || is_complete(response)) {
            return responses;
        }

        let local_nodes = topology.local_nodes.clone();
        run_blocking(move || {
            for (spec, response) in local_nodes.iter().zip(&mut responses) {
                let Some(process) = local.processes.for_node(spec).map(|it| &it.identity) else {
                    continue;
                };
                let marker =
                    || inner.markers.scan(&spec.alias, process, &inner.log_path(&local, spec));
                inner.fill_gaps(response, Some(process), || marker() == Observed::Known(true));
            }
            responses
        })
        .await
    }

    /// The settings of every local node: as reported by its current process, or from the files.
    pub(super) async fn probe_settings(
        &self,
        local: &LocalFacts,
        topology: &Topology,
    ) -> Vec<NodeSettings> {
        self.refresh_settings(local, topology, Refresh::Incomplete).await
    }

    /// Nodes are queried concurrently, because each one that hangs costs a timeout.
    async fn refresh_settings(
        &self,
        local: &LocalFacts,
        topology: &Topology,
        refresh: Refresh,
    ) -> Vec<NodeSettings> {
        let with_facts = |spec: &NodeSpec| (spec.clone(), local.clone());
        let local_nodes: Vec<(NodeSpec, LocalFacts)> =
            topology.local_nodes.iter().map(with_facts).collect();
        let probes = self.fan_out(local_nodes, move |prober, (spec, local)| async move {
            let process = local.processes.for_node(&spec);
            prober.probe_node_settings(&spec, process, &local.configured, refresh).await
        });
        probes.await
    }

    /// Returns the cached settings if the node's latest process reported them. Otherwise queries
    /// the node, and falls back to the configuration files.
    async fn probe_node_settings(
        &self,
        spec: &NodeSpec,
        process: Option<&NodeProcess>,
        configured: &DdbConfig,
        refresh: Refresh,
    ) -> NodeSettings {
        let query = RetriedQuery::Settings(spec.alias.clone());
        let identity = process.map(|process| process.identity.clone());
        let cached = self.0.host_cache.state().settings.get(spec.alias.as_str()).cloned();
        // A node that is down has its state in the same directories as when it ran.
        let is_current = |cached_process: &Option<ProcessIdentity>| {
            identity.is_none() || *cached_process == identity
        };
        if let Some((cached_process, cached)) = cached
            && (cached.running || self.is_in_backoff(&query, refresh))
            && is_current(&cached_process)
        {
            return cached;
        }

        let call = CallOptions::urgent(self.0.options.probe);
        let result = match process {
            Some(_) => {
                self.with_backoff(query, NodeSettings::query(&self.0.pool, spec, process, &call))
                    .await
            }
            None => Err("it is not running".to_owned()),
        };
        let settings = result.unwrap_or_else(|_| {
            NodeSettings::from_files(&self.0.installation, configured, spec, process)
        });

        let mut state = self.0.host_cache.state();
        state.settings.insert(spec.alias.to_string(), (identity, settings.clone()));
        settings
    }

    /// The memory-only objects of local nodes. Refreshed when a process changes, on a full probe,
    /// and after a while.
    pub(super) async fn probe_memory(
        &self,
        local: &LocalFacts,
        topology: &Topology,
        refresh: Refresh,
    ) -> Result<MemoryInventory, String> {
        let full = refresh == Refresh::All;
        let running: Vec<(NodeSpec, ProcessIdentity)> = topology
            .local_nodes
            .iter()
            .filter(|spec| spec.role.is_member())
            .filter_map(|spec| {
                Some((spec.clone(), local.processes.for_node(spec)?.identity.clone()))
            })
            .collect();
        let identities: Vec<ProcessIdentity> = running.iter().map(|(_, id)| id.clone()).collect();

        if let Some((cached_at, cached_identities, memory)) = &self.0.host_cache.state().memory
            && !full
            && cached_at.elapsed() < SLOW
            && *cached_identities == identities
            && (memory.gaps.is_empty() || refresh == Refresh::Expired)
        {
            return Ok(memory.clone());
        }
        if let Err(why) = &local.processes.all {
            return Err(why.clone());
        }

        let startup = Arc::new(self.read_startup_scripts().await);
        let inputs = Vec::from_iter(running.iter().map(|(spec, process)| {
            (spec.clone(), process.clone(), self.0.log_path(local, spec), Arc::clone(&startup))
        }));
        let inventories =
            self.fan_out(inputs, |prober, (spec, process, log, startup)| async move {
                let call = CallOptions::urgent(prober.0.options.probe);
                let mut state = memory::list_objects(&prober.0.pool, &spec, &call, &startup).await;
                run_blocking(move || {
                    state.expect_script_jobs(&startup, &process, &log);
                    state
                })
                .await
            });

        let mut memory =
            self.merge_subscriptions(topology, inventories.await, &running, &startup, full).await;
        self.apply_flows(&mut memory.objects);
        memory::add_publisher_peers(&mut memory, &startup.stream_groups);
        self.0.host_cache.state().memory = Some((Instant::now(), identities, memory.clone()));
        Ok(memory)
    }

    /// Reads the startup scripts that the cached settings name.
    pub(super) async fn read_startup_scripts(&self) -> StartupScripts {
        let inner = Arc::clone(&self.0);
        run_blocking(move || {
            let settings: Vec<NodeSettings> =
                inner.host_cache.state().settings.values().map(|(_, s)| s.clone()).collect();
            StartupScripts::read(&inner.installation, &settings)
        })
        .await
    }

    /// The rights that the account that stops and starts nodes lacks. Refreshed on a full probe,
    /// when the credentials file changes, and while unknown.
    pub(super) async fn probe_rights(
        &self,
        local: &LocalFacts,
        topology: &Topology,
        refresh: Refresh,
    ) -> Vec<Problem> {
        let generation = self.0.pool.credentials().generation();
        let cached = self.0.host_cache.state().rights.clone();
        if let Some((cached_generation, problems)) = cached
            && refresh != Refresh::All
            && cached_generation == generation
            && (!node::has_unknown(&problems) || self.is_in_backoff(&RetriedQuery::Rights, refresh))
        {
            return problems;
        }

        let is_running =
            |spec: &NodeSpec| spec.role.is_member() && local.processes.for_node(spec).is_some();
        // If no node runs, no rollout can start anyway, and other facts show that.
        let results = if topology.local_nodes.iter().any(is_running) {
            let queries =
                self.fan_out(filter_controllers(&topology.nodes), |prober, spec| async move {
                    let pool = &prober.0.pool;
                    let call = CallOptions::urgent(prober.0.options.probe);
                    let file = &prober.0.installation.credentials_file;
                    node::missing_rights(pool, &spec, &call, file).await
                });
            self.with_backoff(RetriedQuery::Rights, queries).await
        } else {
            vec![]
        };

        // A controller that has just started knows no accounts yet; another one does.
        let conclusive = results.iter().find(|problems| !node::has_unknown(problems));
        let problems = conclusive.or_else(|| results.first()).cloned().unwrap_or_default();
        self.0.host_cache.state().rights = Some((generation, problems.clone()));
        problems
    }

    /// Collects the file system facts on a blocking thread.
    async fn probe_files(
        &self,
        local: &LocalFacts,
        topology: &Topology,
        responses: &[NodeResponse],
        settings: &[NodeSettings],
        depth: &ProbeDepth,
        next_start: NextStart,
    ) -> FileSystemFacts {
        let inner = Arc::clone(&self.0);
        let local = local.clone();
        let local_nodes = topology.local_nodes.clone();
        let responses = responses.to_vec();
        let settings = settings.to_vec();
        let depth = depth.clone();
        // Only one cheap probe reads the files at a time.
        let guard = match depth {
            ProbeDepth::Cheap => Some(Arc::clone(&inner.host_cache.reads).lock_owned().await),
            ProbeDepth::Full { .. } => None,
        };
        let task = tokio::task::spawn_blocking(move || {
            let _guard = guard;
            inner.probe_files_blocking(
                &local,
                &local_nodes,
                &responses,
                &settings,
                &depth,
                &next_start,
            )
        });
        task.await.unwrap_or_else(|error| self.facts_after_panic(topology, &error))
    }

    /// The probe reads arbitrary packages and plugins. If it panics, these facts tell the operator
    /// why no rollout starts.
    fn facts_after_panic(&self, topology: &Topology, error: &JoinError) -> FileSystemFacts {
        let why = format!("the probe was interrupted: {error}");
        let unknown_log = |spec: &NodeSpec| {
            let has_marker = spec.role == NodeRole::Controller;
            (has_marker.then(|| Observed::Unknown(why.clone())), String::new())
        };
        let subject = self.0.installation.server_dir.display().to_string();
        FileSystemFacts {
            logs: topology.local_nodes.iter().map(unknown_log).collect(),
            start_commands: HashMap::new(),
            installed: Observed::Unknown(why.clone()),
            replaced_files: BTreeSet::new(),
            volumes: vec![],
            packages: vec![],
            backup: vec![],
            plugins: Observed::Unknown(why.clone()),
            problems: vec![Problem { code: Code::Internal, subject, detail: why }],
            notes: vec![],
            other_tools: vec![],
            canary_journals: None,
        }
    }
}

impl Inner {
    /// Returns each node's start marker and exit error, and updates the exit watcher.
    fn observe_logs(
        &self,
        local: &LocalFacts,
        local_nodes: &[NodeSpec],
        responses: &[NodeResponse],
    ) -> Vec<(Option<Observed<bool>>, String)> {
        let read_log =
            |spec: &NodeSpec| (self.start_marker(local, spec), self.exit_error(local, spec));
        let logs = local_nodes.iter().map(read_log).collect();
        for (spec, response) in local_nodes.iter().zip(responses) {
            let process = local.process_state(spec);
            let log = self.log_path(local, spec);
            self.exits.observe(&spec.alias, process, response.answered, &log);
        }
        logs
    }

    /// Reads logs, volumes, packages, backup parts and plugins. Only a full probe checks what
    /// blocks the nodes' next start; a cheap probe reports the cached findings.
    fn probe_files_blocking(
        &self,
        local: &LocalFacts,
        local_nodes: &[NodeSpec],
        responses: &[NodeResponse],
        settings: &[NodeSettings],
        depth: &ProbeDepth,
        next_start: &NextStart,
    ) -> FileSystemFacts {
        let logs = self.observe_logs(local, local_nodes, responses);
        let installed = self.installed_version(local, local_nodes, responses);
        // After a hotfix of the executable, the oldest node tells which package the other files are
        // from.
        let running_version = responses.iter().filter_map(|it| it.version.known()).min();

        let (mut volumes, mut problems) =
            self.host_cache.volumes.probe(&self.installation, &self.state_dir);
        // Any access to an unresponsive volume would hang as well.
        let is_responsive = |purpose| volumes.iter().any(|it| it.purpose == purpose);
        let can_read_packages = is_responsive(VolumePurpose::Package);
        let can_read_backups = is_responsive(VolumePurpose::Backup);
        volumes.extend(environment::data_volumes(settings));

        let (full, package) = match depth {
            ProbeDepth::Cheap => (false, None),
            ProbeDepth::Full { package } => (true, package.as_ref()),
        };
        let folder = &self.installation.package_dir;
        let (packages, package_problems) = if can_read_packages {
            self.host_cache.packages.probe(folder, package)
        } else {
            (vec![], vec![])
        };
        problems.extend(package_problems);

        let parts = self.cached_backup_parts(settings, full);
        if full {
            let sources: Vec<BackupSource> = parts.iter().map(|(part, _)| part.clone()).collect();
            let findings = next_start.find_blockers(&self.installation, &sources, local_nodes);
            let mut blockers = findings.sure;
            blockers.extend(init_script::local_edits(&self.installation, &installed, package));
            blockers.extend(init_script::unreadable_scripts(&self.installation, settings));
            blockers.extend(crate::checks::skipped_stop_commands(&next_start.nodes));
            let mut notes = next_start.find_notes(&self.installation, &sources, findings.perhaps);
            if can_read_backups {
                notes.extend(environment::exposed_backups(&self.installation));
            }
            let config_paths = self.lock_cache().config_paths.clone();
            notes.extend(local.configured.key_case_warnings(&config_paths));
            let nodes = init_script::nodes_without_script(&self.installation, settings);
            self.host_cache.state().nodes_without_script = Some(nodes);

            let processes = local.processes.all.iter().flatten().cloned();
            let site_paths = site_paths::find(&self.installation, &sources, processes);
            let target = package.filter(|_| can_read_packages);
            self.host_cache.edits.refresh(
                &self.installation,
                &site_paths,
                running_version.or_else(|| installed.known()),
                target,
            );
            if let Some(target) = target {
                let plugins = self.plugins_in_use(local);
                let edits = &self.host_cache.edits;
                let skipped =
                    edits.skipped_files(&self.installation, &site_paths, &plugins, target);
                blockers.extend(skipped.needed);
                notes.extend(skipped.optional);
            }
            self.host_cache.state().next_start = (blockers, notes);
        }

        let (blockers, notes) = self.host_cache.state().next_start.clone();
        problems.extend(blockers);
        let backup = parts
            .into_iter()
            .map(|(source, part)| self.measure_part(&source, part, full))
            .collect();
        let plugins = self.cached_plugins(settings, full);
        problems.extend(init_script::shadowing_scripts(&self.installation, settings));
        problems.extend(software::linked_executable(&self.installation));
        let other_tools = other_tools::running_tools(Path::new("/"), wall_ms());
        let start_command =
            |spec: &NodeSpec| Some((spec.alias.clone(), self.start_command(local, spec)?));
        FileSystemFacts {
            logs,
            start_commands: local_nodes.iter().filter_map(start_command).collect(),
            installed,
            replaced_files: self.replaced_files(local).into_values().flatten().collect(),
            volumes,
            packages,
            backup,
            plugins,
            problems,
            notes,
            other_tools,
            canary_journals: canary_journals::list_rollouts(
                &self.state_dir,
                &self.installation.cluster,
            ),
        }
    }

    fn plugins_in_use(&self, local: &LocalFacts) -> PluginsInUse {
        let pids = local.processes.as_slice().iter().map(|it| it.identity.pid);
        let mapped = pids.flat_map(|pid| mapped_plugins(pid, &self.installation.server_dir));
        let mut dirs = BTreeSet::from_iter(mapped);

        let state = self.host_cache.state();
        dirs.extend(state.next_config.preloaded.iter().cloned());
        let objects = state.memory.iter().flat_map(|(_, _, memory)| &memory.objects);
        let plugins = objects.filter(|it| it.kind == ObjectKind::Plugin);
        PluginsInUse { dirs, names: plugins.map(|it| it.name.clone()).collect() }
    }

    /// Finds the parts of a backup in the nodes' directories, or returns the cached ones.
    fn cached_backup_parts(&self, settings: &[NodeSettings], full: bool) -> BackupParts {
        if !full
            && let Some((cached_settings, parts)) = &self.host_cache.state().parts
            && cached_settings == settings
        {
            return parts.clone();
        }
        let parts = node::list_backup_parts(&self.installation, settings);
        self.host_cache.state().parts = Some((settings.to_vec(), parts.clone()));
        parts
    }

    /// Lists the plugins, or returns a recent cached list.
    fn cached_plugins(&self, settings: &[NodeSettings], full: bool) -> Plugins {
        if !full
            && let Some((cached_at, plugins)) = &self.host_cache.state().plugins
            && cached_at.elapsed() < SLOW
            && plugins.known().is_some()
        {
            return plugins.clone();
        }
        let plugins = environment::list_plugins(&self.installation, settings);
        self.host_cache.state().plugins = Some((Instant::now(), plugins.clone()));
        plugins
    }

    /// Fills in a part's size: measured on a full probe, otherwise cached.
    fn measure_part(&self, part: &BackupSource, mut report: BackupPart, full: bool) -> BackupPart {
        if full {
            // No lock is held while a large directory is measured.
            let measurement = measure_sizes(std::slice::from_ref(part)).into_iter().next();
            if let Some(measurement) = measurement {
                report.bytes = measurement.bytes;
            }
            self.host_cache.state().part_sizes.insert(part.id.clone(), report.bytes.clone());
        } else if let Some(bytes) = self.host_cache.state().part_sizes.get(&part.id) {
            report.bytes = bytes.clone();
        }
        report
    }

    /// `None` if the log is not expected to have a start marker.
    fn start_marker(&self, local: &LocalFacts, spec: &NodeSpec) -> Option<Observed<bool>> {
        if spec.role != NodeRole::Controller || self.host_cache.is_log_quiet(spec) {
            return None;
        }
        let Some(process) = local.processes.for_node(spec) else {
            return Some(Observed::Unknown("its process is not running".to_owned()));
        };
        let log = self.log_path(local, spec);
        if logs::is_logging_elsewhere(&log, &process.identity) {
            return None;
        }
        Some(self.markers.scan(&spec.alias, &process.identity, &log))
    }
}

/// A list with gaps is unknown. What was read is reported beside it.
fn memory_facts(
    result: Result<MemoryInventory, String>,
) -> (Observed<Vec<MemoryObject>>, Option<MemoryInventory>) {
    match result {
        Err(why) => (Observed::Unknown(why), None),
        Ok(inventory) => match inventory.why_incomplete() {
            Some(why) => (Observed::Unknown(why.to_owned()), Some(inventory)),
            None => (Observed::Known(inventory.objects), None),
        },
    }
}

/// Restart blockers, grouped by the preflight check that reports them.
pub(super) struct Obstacles {
    /// `host-checks`.
    pub(super) checks: Vec<Problem>,
    /// `licence`.
    pub(super) licence: Vec<Problem>,
}

/// The running nodes, with the fresh checks for their next start.
#[derive(Debug, Default)]
struct NextStart {
    pub(crate) nodes: Vec<RunningNode>,
    pub(super) start_checks: StartChecks,
    /// Units that stop with them.
    dependent_units: Vec<Problem>,
}

impl Prober {
    /// Returns what would keep this host's nodes from restarting as they run now.
    pub async fn restart_problems(&self) -> Vec<Problem> {
        let mut problems = self.probe_blockers(None).await.checks;
        problems.retain(|problem| problem.code != Code::FactUnknown);
        problems
    }

    /// Re-probes what blocks restarting this host's nodes, with the running version or with the
    /// target.
    pub(super) async fn probe_blockers(&self, target: Option<&DdbVersion>) -> Obstacles {
        let local = self.0.probe_local().await;
        let topology = self.topology(&local).await;
        self.drop_idle_connections(&topology);
        self.refresh_volumes(&local, &topology).await;
        let settings = self.probe_settings(&local, &topology).await;
        let next_start = self.check_next_start(&local, &topology, &settings).await;
        let licence = self.probe_licence(&local, &topology, Refresh::All).await;

        // If nodes are down, perhaps none is left that could report the licence.
        let all_running = next_start.nodes.len() == settings.len();
        let target = target.filter(|_| all_running);
        let licence_problems =
            target.map(|target| licence.problems_for(target)).unwrap_or_default();

        let inner = Arc::clone(&self.0);
        let local_nodes = topology.local_nodes;
        let mut checks = run_blocking(move || {
            let parts = node::list_backup_parts(&inner.installation, &settings);
            let parts: Vec<BackupSource> = parts.into_iter().map(|(part, _)| part).collect();
            next_start.find_blockers(&inner.installation, &parts, &local_nodes).sure
        })
        .await;

        checks.extend(licence.problems);
        Obstacles { checks, licence: licence_problems }
    }
}
