//! Checks that are repeated before a node is stopped, because their results may have changed since
//! it started: name resolution, whether `su` still works, and whether a node accepts new
//! connections.

use std::{
    fs,
    path::Path,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use grayfin_proto::client::error_chain;
use grayfin_types::{host::NodeSpec, ids::NodeRole};

use crate::{
    checks::{self, LoginSwitch, ResolvedName, StartChecks},
    host::RunningNode,
    probe::{Prober, Topology, run_blocking},
    process::{
        Helper, Scope,
        launch::{Launcher, Program},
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

impl Prober {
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
