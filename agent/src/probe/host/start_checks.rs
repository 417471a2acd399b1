//! Checks that are repeated before a node is stopped, because their results may have changed since
//! it started: name resolution, whether `su` still works, and whether a node accepts new
//! connections.

use std::{
    collections::HashMap,
    fs,
    path::Path,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use grayfin_proto::net::client::error_chain;
use grayfin_types::{
    Code, NodeAlias,
    host::{NodeSpec, Problem},
    ids::NodeRole,
};

use crate::{
    checks::{self, LoginSwitch, ResolvedName, StartChecks, StartFindings},
    config::Installation,
    host::{NodeProcess, RunningNode, state_dirs::BackupSource},
    probe::{LocalFacts, Prober, Topology, host::NextStart, node::NodeSettings, run_blocking},
    process::{
        Helper, Scope,
        launch::{Launcher, Program},
        units::{Systemctl, UnitDefinition},
    },
};

/// Timeout for `su`, which may query a directory service.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// A successful `su` is retested after this time, or when one of the files below changes.
const LOGIN_AGE_MAX: Duration = Duration::from_mins(10);
/// The files that `su` depends on.
const ACCOUNTS: [&str; 4] = ["/etc/passwd", "/etc/shadow", "/etc/pam.d/su", "/etc/login.defs"];

/// The modification times of the files that `su` depends on.
pub(crate) type AccountFileMtimes = Vec<Option<SystemTime>>;

fn account_file_mtimes() -> AccountFileMtimes {
    let mtime_of = |file: &&str| fs::metadata(file).and_then(|metadata| metadata.modified()).ok();
    ACCOUNTS.iter().map(mtime_of).collect()
}

impl NextStart {
    /// The systemd unit of each running node that has one.
    pub(super) fn unit_names(&self) -> HashMap<NodeAlias, String> {
        let alias_and_unit = |node: &RunningNode| {
            Some((node.source.spec.alias.clone(), node.unit.as_ref()?.name.clone()))
        };
        self.nodes.iter().filter_map(alias_and_unit).collect()
    }

    /// Finds what would, or might, keep the nodes from starting again.
    pub(super) fn find_blockers(
        &self,
        installation: &Installation,
        parts: &[BackupSource],
        local_nodes: &[NodeSpec],
    ) -> StartFindings {
        let mut findings =
            checks::find_blockers(installation, parts, &self.nodes, &self.start_checks);
        findings.sure.extend(checks::check_agent_present(local_nodes, &self.nodes));
        findings
    }

    /// Lists the warnings, the `possible_blockers`, and the units that stop with the nodes.
    pub(super) fn find_notes(
        &self,
        installation: &Installation,
        parts: &[BackupSource],
        possible_blockers: Vec<Problem>,
    ) -> Vec<Problem> {
        let mut notes = checks::find_warnings(installation, parts, &self.nodes);
        notes.extend(possible_blockers);
        notes.extend(self.dependent_units.iter().cloned());
        notes
    }
}

impl Prober {
    /// Caches the configuration of the nodes' next start, and runs the checks for that start.
    pub(super) async fn refresh_next_start(
        &self,
        local: &LocalFacts,
        topology: &Topology,
        settings: &[NodeSettings],
    ) -> NextStart {
        let config = self.pending_settings(local, settings).await;
        self.0.host_cache.state().next_config = config;
        let next_start = self.check_next_start(local, topology, settings).await;
        self.0.host_cache.start_commands.record_units(&next_start.nodes);
        let dependent_units = self.dependent_units(&next_start.nodes).await;
        NextStart { dependent_units, ..next_start }
    }

    pub(super) async fn check_next_start(
        &self,
        local: &LocalFacts,
        topology: &Topology,
        settings: &[NodeSettings],
    ) -> NextStart {
        let nodes = self.running_nodes(local, settings).await;
        let start_checks = self.run_start_checks(&topology.nodes, &nodes).await;
        NextStart { nodes, start_checks, dependent_units: Vec::new() }
    }

    /// Lists the units that systemd stops together with these nodes. The step that stops them
    /// queries again.
    async fn dependent_units(&self, nodes: &[RunningNode]) -> Vec<Problem> {
        let units = nodes.iter().filter_map(|node| Some(node.unit.as_ref()?.name.clone()));
        let units: Vec<String> = units.filter(|name| !name.is_empty()).collect();
        let systemctl = Systemctl::new(&self.0.installation.units.systemctl);
        let dependents =
            tokio::time::timeout(self.0.options.probe, systemctl.active_dependents(&units)).await;
        let detail = "systemd stops it together with the nodes".to_owned();
        let note = |subject| Problem { code: Code::UnitsStopToo, subject, detail: detail.clone() };
        dependents.into_iter().flatten().flatten().map(note).collect()
    }

    /// The nodes that run, each with the systemd unit that would start it.
    async fn running_nodes(
        &self,
        local: &LocalFacts,
        settings: &[NodeSettings],
    ) -> Vec<RunningNode> {
        let mut nodes = Vec::new();
        for source in settings.iter().map(|settings| settings.source.clone()) {
            let Some(process) = local.processes.for_node(&source.spec) else { continue };
            let unit = self.0.installation.units.unit_for(&source.spec);
            let unit = self.unit_definition(source.spec.role, unit, process).await;
            nodes.push(RunningNode { source, process: process.identity.clone(), unit });
        }
        nodes
    }

    /// Returns the definition of a node's systemd unit, or `None` if the node has no unit. The
    /// definition is empty if systemd does not return it in time.
    async fn unit_definition(
        &self,
        role: NodeRole,
        configured: Option<&str>,
        process: &NodeProcess,
    ) -> Option<UnitDefinition> {
        let systemctl = Systemctl::new(&self.0.installation.units.systemctl);
        let timeout = self.0.options.probe;
        let name = match configured {
            Some(unit) => unit.to_owned(),
            // Data and compute nodes run in the unit of their DolphinDB agent.
            None if matches!(role, NodeRole::DataNode | NodeRole::ComputeNode) => return None,
            None => {
                let lookup = tokio::time::timeout(timeout, systemctl.find_unit(&process.identity));
                match lookup.await {
                    Ok(Ok(unit)) => unit?,
                    // The node may have a unit, so do not assume that a script starts it.
                    Ok(Err(_)) | Err(_) => return Some(UnitDefinition::default()),
                }
            }
        };

        let definition =
            tokio::time::timeout(timeout, systemctl.definition(&name)).await.ok().flatten();
        Some(definition.unwrap_or_else(|| UnitDefinition { name, ..UnitDefinition::default() }))
    }

    /// Drops idle connections to this host's nodes and to all controllers: they may survive where a
    /// new one fails.
    pub(super) fn drop_idle_connections(&self, topology: &Topology) {
        let controllers = topology.nodes.iter().filter(|spec| spec.role == NodeRole::Controller);
        topology.local_nodes.iter().chain(controllers).for_each(|spec| self.0.pool.evict(spec));
    }

    /// Runs the start checks for the nodes that run here. `nodes` is every node of the cluster.
    pub(in crate::probe) async fn run_start_checks(
        &self,
        nodes: &[NodeSpec],
        running: &[RunningNode],
    ) -> StartChecks {
        let (names, others) = checks::names_to_resolve(nodes, running);
        let lookups = self.fan_out(names.clone(), |prober, name| async move {
            resolve_name(&name, prober.0.options.probe).await
        });
        let names = names.into_iter().zip(lookups.await).collect();
        let mut start_checks = StartChecks { names, others, ..StartChecks::default() };

        // Only root can switch users without a password.
        if rustix::process::geteuid().is_root() {
            let installation = Arc::clone(&self.0.installation);
            let running = running.to_vec();
            for login in run_blocking(move || checks::login_switches(&installation, &running)).await
            {
                let result = self.test_login(&login).await;
                start_checks.logins.insert(login, result);
            }
        }
        start_checks
    }

    /// Tests that switching to an account works. A success is cached until it expires or the
    /// system's account files change.
    async fn test_login(&self, login: &LoginSwitch) -> Result<(), String> {
        let mtimes = run_blocking(account_file_mtimes).await;
        let cached = self.0.host_cache.state().logins.get(login).cloned();
        if cached.is_some_and(|(tested_at, cached_mtimes)| {
            cached_mtimes == mtimes && tested_at.elapsed() < LOGIN_AGE_MAX
        }) {
            return Ok(());
        }

        // Scoped to this process: another one may probe concurrently.
        let cluster = &self.0.installation.cluster;
        let scope = format!("{cluster} {} {}", std::process::id(), login.account);
        let helper = Helper::new(Launcher::default(), Scope::new(&self.0.state_dir, &scope));
        let program = Program::new(&login.test_command(), Path::new("/"));
        let program = program.with_env("PATH", &self.0.installation.path);
        let outcome =
            helper.run(&program, "", LOGIN_TIMEOUT).await.map_err(|error| error_chain(&error))?;
        if !outcome.succeeded() {
            let output = outcome.output_tail();
            return Err(if output.is_empty() { outcome.status } else { output });
        }

        self.0.host_cache.state().logins.insert(login.clone(), (Instant::now(), mtimes));
        Ok(())
    }
}

/// Resolves a name, bypassing earlier results.
async fn resolve_name(name: &str, timeout: Duration) -> ResolvedName {
    match tokio::time::timeout(timeout, tokio::net::lookup_host((name, 0))).await {
        Ok(Ok(addresses)) => ResolvedName::Here(addresses.map(|address| address.ip()).collect()),
        // The resolver's message for a name server that did not respond.
        Ok(Err(error)) if error.to_string().contains("Temporary failure") => ResolvedName::Unknown,
        Ok(Err(error)) => ResolvedName::Nowhere(error.to_string()),
        Err(_) => ResolvedName::Unknown,
    }
}
