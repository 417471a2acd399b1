//! The command with which an operator starts a node that is down.
//!
//! A node that root starts leaves files that its own account cannot use. So the command names the
//! account, and is left out if that is unknown.

use std::{collections::HashMap, os::unix::fs::MetadataExt};

use grayfin_types::{
    NodeAlias,
    host::{NodeSpec, ProcessState},
    ids::NodeRole,
    text::shell_quote,
};
use parking_lot::Mutex;

use crate::{
    files::PathExt,
    host::RunningNode,
    probe::{Inner, LocalFacts},
    process::{launch_spec::user_name, real_uid},
};

#[derive(Debug, Default)]
pub(super) struct StartCommandCache {
    /// The systemd units that were found while their nodes ran.
    units: Mutex<HashMap<NodeAlias, String>>,
    /// By uid. A directory service may be slow, and a node that is down is probed often.
    account_names: Mutex<HashMap<u32, String>>,
}

impl StartCommandCache {
    pub(super) fn record_units(&self, nodes: &[RunningNode]) {
        let name = |node: &RunningNode| node.unit.as_ref().map(|it| it.name.clone());
        let units =
            nodes.iter().map(|it| (it.source.spec.alias.clone(), name(it).unwrap_or_default()));
        self.units.lock().extend(units);
    }

    fn account_name(&self, uid: u32) -> Option<String> {
        let cached = self.account_names.lock().get(&uid).cloned();
        let name = cached.or_else(|| user_name(uid))?;
        self.account_names.lock().insert(uid, name.clone());
        Some(name)
    }
}

impl Inner {
    /// `None` if the node runs, or if its DolphinDB agent starts it. Blocks.
    pub(super) fn start_command(&self, local: &LocalFacts, spec: &NodeSpec) -> Option<String> {
        let words = match spec.role {
            _ if local.process_state(spec) != ProcessState::Absent => return None,
            NodeRole::Controller => &self.installation.start_controller,
            NodeRole::DdbAgent => &self.installation.start_ddb_agent,
            NodeRole::DataNode | NodeRole::ComputeNode => return None,
        };
        let unit = self.host_cache.start_commands.units.lock().get(&spec.alias).cloned();
        if let Some(unit) = unit.filter(|it| !it.is_empty()) {
            return Some(format!("systemctl start {}", shell_quote(&unit)));
        }

        let dir = self.installation.work_dir.to_string_lossy();
        Some(as_account(&self.node_account(local, spec)?, &dir, words))
    }

    /// Root counts only if it is configured: a node may have been started by mistake.
    fn node_account(&self, local: &LocalFacts, spec: &NodeSpec) -> Option<String> {
        if let Some(name) = &self.installation.user {
            return Some(name.clone());
        }
        let processes = local.processes.all.iter().flatten();
        let running = processes.filter_map(|it| real_uid(it.identity.pid));
        let [log_owner, executable_owner] =
            [self.log_path(local, spec), self.installation.executable_path()]
                .map(|file| file.stat().ok().map(|it| it.uid()));

        let uid =
            log_owner.into_iter().chain(running).chain(executable_owner).find(|it| *it != 0)?;
        self.host_cache.start_commands.account_name(uid)
    }
}

/// A login gives the node its account's limits. That account may have no shell, and an expired
/// password, which `su` would refuse. After a plain `su`, root's `PATH` lacks `/sbin`.
fn as_account(account: &str, dir: &str, words: &[String]) -> String {
    let words = Vec::from_iter(words.iter().map(|word| shell_quote(word))).join(" ");
    let script = format!("cd {} && {words}", shell_quote(dir));
    format!("/sbin/runuser -l -s /bin/bash {} -c {}", shell_quote(account), shell_quote(&script))
}
