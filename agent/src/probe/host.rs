//! Probes this host: all the facts that coordinators receive about it.

use std::{
    collections::{BTreeSet, HashMap},
    fs,
    path::Path,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use grayfin_proto::{client::error_chain, clock::wall_ms};
use grayfin_types::{
    Code, DdbVersion, NodeAlias,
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

use crate::{
    checks::{self, LoginSwitch, ResolvedName, StartChecks},
    ddb::CallOptions,
    host::{
        NodeProcess, RunningNode,
        config_files::{BadLine, DdbConfig, shared_host_problem},
        logs, moved, other_tools, site_paths,
        software::FileId,
        state_dirs::{BackupSource, measure_sizes},
    },
    probe::pending_settings::NextConfig,
    probe::{
        Inner, LocalFacts, ProbeDepth, Prober, SLOW, Topology,
        cluster::filter_controllers,
        edited_files::EditProbe,
        environment::{self, Packages, Volumes},
        init_script::{self, StartupScripts},
        licence::Licence,
        memory::{self, HiddenSubscriptions},
        node::{self, BackupParts, NodeResponse, NodeSettings},
        run_blocking, software,
    },
    process::{
        Helper, Scope,
        launch::{Launcher, Program},
        units::{Systemctl, UnitDefinition},
    },
};

/// State that is cached between probes.
#[derive(Debug, Default)]
pub(crate) struct Cache {
    pub(super) packages: Packages,
    volumes: Volumes,
    edits: EditProbe,
    state: Mutex<HostCache>,
    /// Held by the cheap probe that reads files. On an unresponsive volume it hangs, and concurrent ones would too.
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
    weights: HashMap<String, Observed<Option<u64>>>,
    memory: Option<(Instant, Vec<ProcessIdentity>, MemoryInventory)>,
    pub(crate) published: Option<HiddenSubscriptions>,
    pub(crate) licence: Option<(Instant, Licence)>,
    /// The rights that the account `operate` lacks, with the generation of the credentials file that they were queried
    /// with.
    rights: Option<(u64, Vec<Problem>)>,
    /// Restart blockers and notes, from the last full probe.
    next_start: (Vec<Problem>, Vec<Problem>),
    /// From the last full probe.
    next_config: NextConfig,
    /// Accounts that root could switch to with `su`, with the modification times of the account files at that time.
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
        let known = self.state().settings.get(spec.alias.as_str()).map(|(_, s)| s.get("logLevel"));
        let level = known.flatten().unwrap_or_default();
        ["WARNING", "ERROR"].iter().any(|quiet| level.eq_ignore_ascii_case(quiet))
    }
}

/// The facts that need blocking file IO.
struct FileSystemFacts {
    /// From each local node's log: whether a controller's start marker is there, and the error that a node exited with.
    logs: Vec<(Option<Observed<bool>>, String)>,
    installed: Observed<DdbVersion>,
    replaced_files: BTreeSet<String>,
    volumes: Vec<grayfin_types::host::VolumeFacts>,
    packages: Vec<grayfin_types::host::PackageFacts>,
    backup: Vec<BackupPart>,
    plugins: Plugins,
    problems: Vec<Problem>,
    notes: Vec<Problem>,
    other_tools: Vec<Problem>,
}

impl Prober {
    /// Probes this host. A cheap probe sends each local node two or three short queries on open connections and reads
    /// what was appended to the controllers' logs; all else comes from the cache. A full probe also measures the backup
    /// and verifies the package.
    pub async fn host_facts(&self, depth: &ProbeDepth, standing: AgentStatus) -> HostFacts {
        let mut local = self.0.probe_local().await;
        let topology = self.topology(&local).await;
        self.find_moved_nodes(&mut local, &topology).await;
        let full = *depth != ProbeDepth::Cheap;
        if full {
            self.drop_idle_connections(&topology);
            self.refresh_volumes(&local, &topology).await;
        }
        let answers = self.probe_local_nodes(&local, &topology).await;
        let settings = self.probe_settings(&local, &topology).await;
        let (memory, partial_memory) =
            memory_facts(self.probe_memory(&local, &topology, full).await);
        let licence = self.probe_licence(&local, &topology, full).await;
        let rights = self.probe_rights(&local, &topology, full).await;
        let next = if full {
            let config = self.pending_settings(&local, &settings).await;
            self.0.host_cache.state().next_config = config;
            let next = self.check_next_start(&local, &topology, &settings).await;
            NextStart { tied: self.dependent_units(&next.nodes).await, ..next }
        } else {
            NextStart::default()
        };
        let found = |one: &RunningNode| {
            Some((one.source.spec.alias.clone(), one.unit.as_ref()?.name.clone()))
        };
        let units: HashMap<NodeAlias, String> = next.nodes.iter().filter_map(found).collect();
        let unit = |spec: &NodeSpec| {
            let configured = || self.0.installation.units.unit_for(spec).map(str::to_owned);
            units.get(&spec.alias).cloned().or_else(configured).unwrap_or_default()
        };
        let blocking = self.probe_files(&local, &topology, &answers, &settings, depth, next).await;

        let mut problems: Vec<Problem> =
            local.configured.problems.iter().map(BadLine::to_problem).collect();
        problems.extend(shared_host_problem(&topology.own));
        problems.extend(self.0.pool.credentials().problems());
        problems.extend(rights);
        problems.extend(licence.problems);
        problems.extend(topology.strangers.iter().map(unclaimed_process_problem));
        problems.extend(moved::problems(&self.0.installation, &local.moved));
        if topology.own.is_empty() && local.moved.is_empty() {
            problems.push(no_local_nodes_problem(&self.0.installation.server_dir));
        }
        problems.extend(blocking.problems);
        let config = self.0.host_cache.state().next_config.clone();
        problems.extend(config.missing_plugins);
        let nodes = topology
            .own
            .iter()
            .zip(answers)
            .zip(blocking.logs)
            .map(|((spec, answer), (start_marker, last_words))| NodeFacts {
                spec: spec.clone(),
                process: local.process_state(spec),
                version: answer.version,
                ready: answer.ready,
                leader: answer.leader,
                start_marker,
                unit: unit(spec),
                lan_cluster: node::lan_cluster(&settings, spec),
                last_words,
                clean_exit: self.0.exits.clean_exit(&spec.alias),
            })
            .collect();
        let login_failure = match standing.open_lock {
            Some(_) => self.login_failure().await,
            None => self.0.pool.credentials().general_failure(),
        };
        let has_nodes_file = local.configured.nodes.known().is_some_and(Option::is_some);
        let facts = HostFacts {
            cluster: self.0.installation.cluster.clone(),
            host: self.0.host.clone(),
            // The link adds these three.
            boot_id: String::new(),
            look: 0,
            asked_ms: None,
            standing,
            server_dir: self.0.installation.server_dir.display().to_string(),
            installed: blocking.installed,
            replaced_files: Some(blocking.replaced_files),
            edited_files: self.0.host_cache.edits.latest(),
            upgrade_mode: match self.0.installation.upgrade_mode {
                UpgradeMode::Native => "native".to_owned(),
                UpgradeMode::Script => "script".to_owned(),
            },
            nodes,
            configured: topology.all,
            nodes_file: has_nodes_file
                .then(|| self.0.lock_cache().places.nodes.display().to_string()),
            nodes_digest: topology.digest,
            volumes: blocking.volumes,
            packages: blocking.packages,
            backup: blocking.backup,
            licence: licence.facts,
            plugins: blocking.plugins,
            memory,
            partial_memory,
            settings: Observed::Known(environment::local_settings(&settings, &local.configured)),
            pending_settings: Some(config.pending),
            uncompared_nodes: config.uncompared,
            preloaded_plugins: config.preloaded.into_iter().collect(),
            orca_settings: config.orca,
            schema_max: Some(grayfin_types::SCHEMA_MAX),
            problems,
            notes: blocking.notes,
            other_tools: blocking.other_tools,
            login_failure,
            // The link adds this, too.
            temporary: None,
            traffic: None,
            workload: None,
        };
        let workload = self.probe_workload(&facts, full).await;
        if workload.jobs.iter().any(|job| job.is_minute_ending(wall_ms())) {
            // From here on the job holds its host as a batch job, so the list must show it.
            self.0.host_cache.state().memory = None;
        }
        HostFacts { workload: Some(workload), ..facts }
    }

    async fn find_moved_nodes(&self, local: &mut LocalFacts, topology: &Topology) {
        let is_absent = |spec: &&NodeSpec| local.processes.for_node(spec).is_none();
        let mut absent = Vec::from_iter(topology.own.iter().filter(is_absent).cloned());
        if topology.own.is_empty() {
            // The files that name them have moved too.
            let seen = self.0.lock_cache().seen.clone();
            absent.extend(seen.into_iter().filter_map(|(role, site)| Some(site?.to_spec(role))));
        }
        if !absent.is_empty() {
            let installation = Arc::clone(&self.0.installation);
            local.moved = run_blocking(move || moved::find(&installation, &absent)).await;
        }
    }

    /// Settings are cached for the life of a process. But `addVolumes` changes where its data lie.
    async fn refresh_volumes(&self, local: &LocalFacts, topology: &Topology) {
        const KEY: &str = "volumes";
        let data_nodes = topology.own.iter().filter(|spec| spec.role == NodeRole::DataNode);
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

    /// Probes every local node that has a process.
    async fn probe_local_nodes(
        &self,
        local: &LocalFacts,
        topology: &Topology,
    ) -> Vec<NodeResponse> {
        let things: Vec<(NodeSpec, ProcessState)> =
            topology.own.iter().map(|spec| (spec.clone(), local.process_state(spec))).collect();
        let asked = self.fan_out(things, |prober, (spec, process)| async move {
            if process == ProcessState::Absent {
                prober.0.pool.evict(&spec);
                let mut answer = NodeResponse::unknown(spec.role, "its process is not running");
                answer.ready = Observed::Known(false);
                return answer;
            }
            prober.query_node(&spec).await
        });
        let (mut answers, inner, local) = (asked.await, Arc::clone(&self.0), local.clone());
        let is_whole = |it: &NodeResponse| it.version.known().zip(it.ready.known()).is_some();
        if answers.iter().all(|answer| !answer.answered || is_whole(answer)) {
            return answers;
        }
        let own = topology.own.clone();
        run_blocking(move || {
            for (spec, answer) in own.iter().zip(&mut answers) {
                let Some(process) = local.processes.for_node(spec).map(|it| &it.identity) else {
                    continue;
                };
                let marker =
                    || inner.markers.scan(&spec.alias, process, &inner.log_path(&local, spec));
                inner.fill_gaps(answer, Some(process), || marker() == Observed::Known(true));
            }
            answers
        })
        .await
    }

    /// The settings of every local node: as reported by its current process, or from the files. Nodes are queried
    /// concurrently, because each one that hangs costs a timeout.
    pub(super) async fn probe_settings(
        &self,
        local: &LocalFacts,
        topology: &Topology,
    ) -> Vec<NodeSettings> {
        let one = |spec: &NodeSpec| (spec.clone(), local.clone());
        let own: Vec<(NodeSpec, LocalFacts)> = topology.own.iter().map(one).collect();
        let asked = self.fan_out(own, |prober, (spec, local)| async move {
            prober
                .probe_node_settings(&spec, local.processes.for_node(&spec), &local.configured)
                .await
        });
        asked.await
    }

    async fn probe_node_settings(
        &self,
        spec: &NodeSpec,
        process: Option<&NodeProcess>,
        configured: &DdbConfig,
    ) -> NodeSettings {
        let identity = process.map(|process| process.identity.clone());
        let known = self.0.host_cache.state().settings.get(spec.alias.as_str()).cloned();
        // A node that is down has its state in the same directories as when it ran.
        let fits = |before: &Option<ProcessIdentity>| identity.is_none() || *before == identity;
        if let Some((_, known)) = known.filter(|(before, known)| known.running && fits(before)) {
            return known;
        }
        let call = CallOptions::urgent(self.0.options.probe);
        let asked = match process {
            Some(_) => NodeSettings::query(&self.0.pool, spec, process, &call).await,
            None => Err("it is not running".to_owned()),
        };
        let found = asked.unwrap_or_else(|_| {
            NodeSettings::from_files(&self.0.installation, configured, spec, process)
        });
        let mut state = self.0.host_cache.state();
        state.settings.insert(spec.alias.to_string(), (identity, found.clone()));
        found
    }

    /// The memory-only objects of local nodes. Refreshed when a process changes, on a full probe, and after a while.
    pub(super) async fn probe_memory(
        &self,
        local: &LocalFacts,
        topology: &Topology,
        full: bool,
    ) -> Result<MemoryInventory, String> {
        let running: Vec<(NodeSpec, ProcessIdentity)> = topology
            .own
            .iter()
            .filter(|spec| matches!(spec.role, NodeRole::DataNode | NodeRole::ComputeNode))
            .filter_map(|spec| {
                Some((spec.clone(), local.processes.for_node(spec)?.identity.clone()))
            })
            .collect();
        let identities: Vec<ProcessIdentity> = running.iter().map(|(_, id)| id.clone()).collect();
        if let Some((at, before, memory)) = &self.0.host_cache.state().memory
            && !full
            && at.elapsed() < SLOW
            && *before == identities
            && memory.gaps.is_empty()
        {
            return Ok(memory.clone());
        }
        if let Err(why) = &local.processes.all {
            return Err(why.clone());
        }
        let startup = Arc::new(self.read_startup_scripts().await);
        let one = |(spec, _): &(NodeSpec, _)| (spec.clone(), Arc::clone(&startup));
        let specs: Vec<(NodeSpec, Arc<StartupScripts>)> = running.iter().map(one).collect();
        let lists = self.fan_out(specs, |prober, (spec, startup)| async move {
            let limit = prober.0.options.probe;
            let provides = |kind: &str, name: &str| startup.recreates(kind, name);
            let call = CallOptions::urgent(limit);
            memory::list_objects(&prober.0.pool, &spec, &call, &provides).await
        });
        let memory =
            self.merge_subscriptions(topology, lists.await, &running, &startup, full).await;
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

    /// The rights that the account that stops and starts nodes lacks. Refreshed on a full probe, when the credentials
    /// file changes, and while unknown.
    pub(super) async fn probe_rights(
        &self,
        local: &LocalFacts,
        topology: &Topology,
        full: bool,
    ) -> Vec<Problem> {
        let generation = self.0.pool.credentials().generation();
        let known = self.0.host_cache.state().rights.clone();
        let known = known.filter(|(asked, _)| !full && *asked == generation);
        if let Some((_, problems)) = known.filter(|(_, found)| !node::has_unknown(found)) {
            return problems;
        }
        let runs = |spec: &NodeSpec| {
            spec.role != NodeRole::DdbAgent && local.processes.for_node(spec).is_some()
        };
        // If no node runs, no rollout can start anyway, and other facts show that.
        let asked = if topology.own.iter().any(runs) {
            let asked =
                self.fan_out(filter_controllers(&topology.all), |prober, spec| async move {
                    let (pool, call) =
                        (&prober.0.pool, CallOptions::urgent(prober.0.options.probe));
                    let file = &prober.0.installation.credentials_file;
                    node::missing_rights(pool, &spec, &call, file).await
                });
            asked.await
        } else {
            vec![]
        };
        // A controller that has just started knows no accounts yet; another one does.
        let known = asked.iter().find(|problems| !node::has_unknown(problems));
        let problems = known.or_else(|| asked.first()).cloned().unwrap_or_default();
        self.0.host_cache.state().rights = Some((generation, problems.clone()));
        problems
    }

    /// Collects the file system facts on a blocking thread.
    async fn probe_files(
        &self,
        local: &LocalFacts,
        topology: &Topology,
        answers: &[NodeResponse],
        settings: &[NodeSettings],
        depth: &ProbeDepth,
        next: NextStart,
    ) -> FileSystemFacts {
        let inner = Arc::clone(&self.0);
        let (local, own, answers) = (local.clone(), topology.own.clone(), answers.to_vec());
        let (settings, depth) = (settings.to_vec(), depth.clone());
        let turn = match depth {
            ProbeDepth::Cheap => Some(Arc::clone(&inner.host_cache.reads).lock_owned().await),
            ProbeDepth::Full { .. } => None,
        };
        let looked = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            inner.probe_files_blocking(&local, &own, &answers, &settings, &depth, &next)
        });
        looked.await.unwrap_or_else(|error| self.facts_after_panic(topology, &error))
    }

    /// The probe reads arbitrary packages and plugins. If it panics, these facts tell the operator why no rollout
    /// starts.
    fn facts_after_panic(&self, topology: &Topology, error: &JoinError) -> FileSystemFacts {
        let why = format!("the probe was interrupted: {error}");
        let log = |spec: &NodeSpec| {
            let marker = spec.role == NodeRole::Controller;
            (marker.then(|| Observed::Unknown(why.clone())), String::new())
        };
        let subject = self.0.installation.server_dir.display().to_string();
        FileSystemFacts {
            logs: topology.own.iter().map(log).collect(),
            installed: Observed::Unknown(why.clone()),
            replaced_files: BTreeSet::new(),
            volumes: vec![],
            packages: vec![],
            backup: vec![],
            plugins: Observed::Unknown(why.clone()),
            problems: vec![Problem { code: Code::Internal, subject, detail: why }],
            notes: vec![],
            other_tools: vec![],
        }
    }
}

impl Inner {
    fn probe_files_blocking(
        &self,
        local: &LocalFacts,
        own: &[NodeSpec],
        answers: &[NodeResponse],
        settings: &[NodeSettings],
        depth: &ProbeDepth,
        next: &NextStart,
    ) -> FileSystemFacts {
        let log = |spec: &NodeSpec| (self.start_marker(local, spec), self.exit_error(local, spec));
        let logs = own.iter().map(log).collect();
        for (spec, response) in own.iter().zip(answers) {
            self.exits.observe(
                &spec.alias,
                local.process_state(spec),
                response.answered,
                &self.log_path(local, spec),
            );
        }
        let installed = self.installed_version(local, own, answers);
        // After a hotfix of the executable, the oldest node tells which package the other files are from.
        let running_version = answers.iter().filter_map(|it| it.version.known()).min();
        let (mut volumes, mut problems) =
            self.host_cache.volumes.probe(&self.installation, &self.state_dir);
        // Any access to an unresponsive volume would hang as well.
        let answers = |purpose: &str| volumes.iter().any(|it| it.purpose == purpose);
        let (packages_answer, backups_answer) =
            (answers(environment::PACKAGES), answers(environment::BACKUPS));
        volumes.extend(environment::data_volumes(settings));
        let (full, package) = match depth {
            ProbeDepth::Cheap => (false, None),
            ProbeDepth::Full { package } => (true, package.as_ref()),
        };
        let folder = &self.installation.package_dir;
        let (packages, bad) = if packages_answer {
            self.host_cache.packages.probe(folder, package)
        } else {
            (vec![], vec![])
        };
        problems.extend(bad);
        let parts = self.cached_backup_parts(settings, full);
        if full {
            let all: Vec<BackupSource> = parts.iter().map(|(part, _)| part.clone()).collect();
            let checks::StartFindings { sure: mut found, perhaps } =
                checks::find_blockers(&self.installation, &all, &next.nodes, &next.asked);
            found.extend(checks::check_agent_present(own, &next.nodes));
            found.extend(init_script::local_edits(&self.installation, &installed, package));
            let mut notes = checks::find_warnings(&self.installation, &all, &next.nodes);
            notes.extend(perhaps);
            notes.extend(next.tied.iter().cloned());
            let exposed = || environment::exposed_backups(&self.installation);
            notes.extend(backups_answer.then(exposed).flatten());
            self.host_cache.state().next_start = (found, notes);

            let processes = local.processes.all.iter().flatten().cloned();
            let site_paths = site_paths::find(&self.installation, &all, processes);
            let target = package.filter(|_| packages_answer);
            self.host_cache.edits.refresh(
                &self.installation,
                &site_paths,
                running_version.or_else(|| installed.known()),
                target,
            );
        }
        let (obstacles, notes) = self.host_cache.state().next_start.clone();
        problems.extend(obstacles);
        let backup =
            parts.into_iter().map(|(part, shown)| self.measure_part(&part, shown, full)).collect();
        let plugins = self.cached_plugins(settings, full);
        problems.extend(init_script::shadowing_scripts(&self.installation, settings));
        problems.extend(software::linked_executable(&self.installation));
        let other_tools = other_tools::running_tools(Path::new("/"), wall_ms());
        FileSystemFacts {
            logs,
            installed,
            replaced_files: self.replaced_files(local).into_values().flatten().collect(),
            volumes,
            packages,
            backup,
            plugins,
            problems,
            notes,
            other_tools,
        }
    }

    /// Finds the parts of a backup in the nodes' directories, or returns the cached ones.
    fn cached_backup_parts(&self, settings: &[NodeSettings], full: bool) -> BackupParts {
        if !full
            && let Some((known, parts)) = &self.host_cache.state().parts
            && known == settings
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
            && let Some((at, plugins)) = &self.host_cache.state().plugins
            && at.elapsed() < SLOW
            && plugins.known().is_some()
        {
            return plugins.clone();
        }
        let plugins = environment::list_plugins(&self.installation, settings);
        self.host_cache.state().plugins = Some((Instant::now(), plugins.clone()));
        plugins
    }

    /// Fills in a part's size: measured on a full probe, otherwise cached.
    fn measure_part(&self, part: &BackupSource, mut shown: BackupPart, full: bool) -> BackupPart {
        if full {
            // No lock is held while a large directory is measured.
            let weighed = measure_sizes(std::slice::from_ref(part)).into_iter().next();
            if let Some(weighed) = weighed {
                shown.bytes = weighed.bytes;
            }
            self.host_cache.state().weights.insert(part.id.clone(), shown.bytes.clone());
        } else if let Some(bytes) = self.host_cache.state().weights.get(&part.id) {
            shown.bytes = bytes.clone();
        }
        shown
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
    read: Result<MemoryInventory, String>,
) -> (Observed<Vec<MemoryObject>>, Option<MemoryInventory>) {
    match read {
        Err(why) => (Observed::Unknown(why), None),
        Ok(inventory) => match inventory.why_incomplete() {
            Some(why) => (Observed::Unknown(why.to_owned()), Some(inventory)),
            None => (Observed::Known(inventory.objects), None),
        },
    }
}

fn unclaimed_process_problem(process: &NodeProcess) -> Problem {
    Problem {
        code: Code::NodeUnclaimed,
        subject: process.describe(),
        detail: "it runs from this installation, and cluster.nodes does not list it. If it belongs to the cluster, `grayfin preflight` prints the line to add; otherwise it needs an installation of its own".to_owned(),
    }
}

fn no_local_nodes_problem(server_dir: &Path) -> Problem {
    Problem {
        code: Code::NodeUnclaimed,
        subject: server_dir.display().to_string(),
        detail: "no node of the cluster is this host's: no process of the installation runs, and no configured node has the address of its `controller.cfg` or `agent.cfg`. Start DolphinDB here, or correct these files. If this machine is retired: `sudo grayfin-agent leave`".to_owned(),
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
    pub(super) asked: StartChecks,
    /// Units that stop with them.
    tied: Vec<Problem>,
}

impl Prober {
    async fn check_next_start(
        &self,
        local: &LocalFacts,
        topology: &Topology,
        settings: &[NodeSettings],
    ) -> NextStart {
        let nodes = self.running_nodes(local, settings).await;
        let asked = self.run_start_checks(&topology.all, &nodes).await;
        NextStart { nodes, asked, tied: Vec::new() }
    }

    /// Lists the units that systemd stops together with these nodes. The step that stops them queries again.
    async fn dependent_units(&self, nodes: &[RunningNode]) -> Vec<Problem> {
        let units = nodes.iter().filter_map(|node| Some(node.unit.as_ref()?.name.clone()));
        let units: Vec<String> = units.filter(|name| !name.is_empty()).collect();
        let systemctl = Systemctl::new(&self.0.installation.units.systemctl);
        let tied =
            tokio::time::timeout(self.0.options.probe, systemctl.active_dependents(&units)).await;
        let detail = "systemd stops it together with the nodes".to_owned();
        let note = |subject| Problem { code: Code::UnitsStopToo, subject, detail: detail.clone() };
        tied.into_iter().flatten().flatten().map(note).collect()
    }

    /// The nodes that run, each with the systemd unit that would start it.
    async fn running_nodes(
        &self,
        local: &LocalFacts,
        settings: &[NodeSettings],
    ) -> Vec<RunningNode> {
        let mut all = Vec::new();
        for source in settings.iter().map(|settings| settings.source.clone()) {
            let Some(process) = local.processes.for_node(&source.spec) else { continue };
            let unit = self.0.installation.units.unit_for(&source.spec);
            let unit = self.unit_definition(source.spec.role, unit, process).await;
            all.push(RunningNode { source, process: process.identity.clone(), unit });
        }
        all
    }

    /// A definition that systemd does not return in time is unknown, and nothing is compared with it.
    async fn unit_definition(
        &self,
        role: NodeRole,
        configured: Option<&str>,
        process: &NodeProcess,
    ) -> Option<UnitDefinition> {
        let systemctl = Systemctl::new(&self.0.installation.units.systemctl);
        let limit = self.0.options.probe;
        let name = match configured {
            Some(unit) => unit.to_owned(),
            // These live in the unit of their DolphinDB agent.
            None if matches!(role, NodeRole::DataNode | NodeRole::ComputeNode) => return None,
            None => {
                let found = tokio::time::timeout(limit, systemctl.find_unit(&process.identity));
                match found.await {
                    Ok(Ok(unit)) => unit?,
                    // It may have a unit, so what its script would do proves nothing.
                    Ok(Err(_)) | Err(_) => return Some(UnitDefinition::default()),
                }
            }
        };
        let told = tokio::time::timeout(limit, systemctl.definition(&name)).await.ok().flatten();
        Some(told.unwrap_or_else(|| UnitDefinition { name, ..UnitDefinition::default() }))
    }

    /// Returns what would keep this host's nodes from restarting as they run now.
    pub async fn restart_problems(&self) -> Vec<Problem> {
        let mut found = self.probe_blockers(None).await.checks;
        found.retain(|problem| problem.code != Code::FactUnknown);
        found
    }

    /// Re-probes what blocks restarting this host's nodes, with the running version or with the target.
    pub(super) async fn probe_blockers(&self, target: Option<&DdbVersion>) -> Obstacles {
        let local = self.0.probe_local().await;
        let topology = self.topology(&local).await;
        self.drop_idle_connections(&topology);
        self.refresh_volumes(&local, &topology).await;
        let settings = self.probe_settings(&local, &topology).await;
        let next = self.check_next_start(&local, &topology, &settings).await;
        let licence = self.probe_licence(&local, &topology, true).await;
        // If nodes are down, perhaps none is left that could report the licence.
        let all_run = next.nodes.len() == settings.len();
        let target = target.filter(|_| all_run);
        let of_licence = target.map(|target| licence.problems_for(target)).unwrap_or_default();
        let (inner, own) = (Arc::clone(&self.0), topology.own);
        let mut checks = run_blocking(move || {
            let parts = node::list_backup_parts(&inner.installation, &settings);
            let parts: Vec<BackupSource> = parts.into_iter().map(|(part, _)| part).collect();
            let found =
                checks::find_blockers(&inner.installation, &parts, &next.nodes, &next.asked);
            let mut found = found.sure;
            found.extend(checks::check_agent_present(&own, &next.nodes));
            found
        })
        .await;
        checks.extend(licence.problems);
        Obstacles { checks, licence: of_licence }
    }
}

// Checks that are repeated before a node is stopped, because their results may have changed since it started: name
// resolution, whether `su` still works, and whether a node accepts new connections.

/// Timeout for `su`, which may query a directory service.
const LOGIN_MAX: Duration = Duration::from_secs(10);
/// A successful `su` is retested after this time, or when one of the files below changes.
const LOGIN_AGE_MAX: Duration = Duration::from_mins(10);
/// The files that `su` depends on.
const ACCOUNTS: [&str; 4] = ["/etc/passwd", "/etc/shadow", "/etc/pam.d/su", "/etc/login.defs"];

/// The modification times of the files that `su` depends on.
pub(crate) type AccountFileMtimes = Vec<Option<SystemTime>>;

fn account_file_mtimes() -> AccountFileMtimes {
    let changed = |file: &&str| fs::metadata(file).and_then(|found| found.modified()).ok();
    ACCOUNTS.iter().map(changed).collect()
}

impl Prober {
    /// Drops idle connections to this host's nodes and to all controllers: they may survive where a new one fails.
    fn drop_idle_connections(&self, topology: &Topology) {
        let controllers = topology.all.iter().filter(|spec| spec.role == NodeRole::Controller);
        topology.own.iter().chain(controllers).for_each(|spec| self.0.pool.evict(spec));
    }

    /// Runs the start checks for the nodes that run here. `all` is every node of the cluster.
    pub(super) async fn run_start_checks(
        &self,
        all: &[NodeSpec],
        running: &[RunningNode],
    ) -> StartChecks {
        let (names, others) = checks::names_to_resolve(all, running);
        let places = self.fan_out(names.clone(), |prober, name| async move {
            resolve_name(&name, prober.0.options.probe).await
        });
        let names = names.into_iter().zip(places.await).collect();
        let mut asked = StartChecks { names, others, ..StartChecks::default() };
        // Only root can switch users without a password.
        if rustix::process::geteuid().is_root() {
            let (installation, running) = (Arc::clone(&self.0.installation), running.to_vec());
            for login in run_blocking(move || checks::login_switches(&installation, &running)).await
            {
                let tried = self.test_login(&login).await;
                asked.logins.insert(login, tried);
            }
        }
        asked
    }

    async fn test_login(&self, login: &LoginSwitch) -> Result<(), String> {
        let now = run_blocking(account_file_mtimes).await;
        let known = self.0.host_cache.state().logins.get(login).cloned();
        if known.is_some_and(|(at, then)| then == now && at.elapsed() < LOGIN_AGE_MAX) {
            return Ok(());
        }
        // Scoped to this process: another one may probe concurrently.
        let cluster = &self.0.installation.cluster;
        let scope = format!("{cluster} {} {}", std::process::id(), login.account);
        let helper = Helper::new(Launcher::default(), Scope::new(&self.0.state_dir, &scope));
        let program = Program::new(&login.test_command(), Path::new("/"));
        let program = program.with_env("PATH", &self.0.installation.path);
        let ended =
            helper.run(&program, "", LOGIN_MAX).await.map_err(|error| error_chain(&error))?;
        if !ended.succeeded() {
            let said = ended.output_tail();
            return Err(if said.is_empty() { ended.status } else { said });
        }
        self.0.host_cache.state().logins.insert(login.clone(), (Instant::now(), now));
        Ok(())
    }
}

/// Resolves a name, bypassing earlier results.
async fn resolve_name(name: &str, limit: Duration) -> ResolvedName {
    match tokio::time::timeout(limit, tokio::net::lookup_host((name, 0))).await {
        Ok(Ok(found)) => ResolvedName::Here(found.map(|place| place.ip()).collect()),
        // The resolver's message for a name server that did not respond.
        Ok(Err(error)) if error.to_string().contains("Temporary failure") => ResolvedName::Unknown,
        Ok(Err(error)) => ResolvedName::Nowhere(error.to_string()),
        Err(_) => ResolvedName::Unknown,
    }
}
