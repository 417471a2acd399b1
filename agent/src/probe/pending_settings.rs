//! Finds out what the next start of this host's nodes would change.

use std::{collections::BTreeSet, sync::Arc};

use grayfin_types::{
    Code, DdbVersion, NodeAlias,
    host::{KEEP_IDENTITY, PendingSetting, Problem},
    ids::NodeRole,
    reason::Observed,
};

use crate::{
    checks::{
        pending_settings::compare,
        start_command::{config_file, read_settings},
    },
    config::Installation,
    probe::{LocalFacts, Prober, node::NodeSettings, run_blocking},
    process,
};

/// How many settings a host reports. Those that change an identity come first.
const REPORTED_MAX: usize = 200;

const LIVE: &str = "the live cluster.cfg";

impl Prober {
    /// Compares every running node with its file, or with the live `cluster.cfg`.
    pub(super) async fn pending_settings(
        &self,
        local: &LocalFacts,
        settings: &[NodeSettings],
    ) -> Observed<Vec<PendingSetting>> {
        let with_pid = |node: &NodeSettings| {
            Some((node.clone(), local.processes.for_node(&node.source.spec)?.identity.pid))
        };
        let running: Vec<(NodeSettings, u32)> = settings.iter().filter_map(with_pid).collect();
        let has_workers = running.iter().any(|(node, _)| {
            matches!(node.source.spec.role, NodeRole::DataNode | NodeRole::ComputeNode)
        });
        let live = match has_workers {
            true => self.complete_live_settings().await,
            false => Ok(Vec::new()),
        };
        let installation = Arc::clone(&self.0.installation);
        let found = run_blocking(move || compare_all(&installation, &running, &live?)).await;
        found.map_or_else(Observed::Unknown, Observed::Known)
    }

    /// What would make a restart more than that: another identity of a node, or an executable of another version than
    /// `version`.
    pub(super) async fn restart_changes(
        &self,
        version: &DdbVersion,
        failed: &BTreeSet<NodeAlias>,
    ) -> Vec<Problem> {
        let local = self.0.probe_local().await;
        let mut settings = self.probe_settings(&local, &self.topology(&local).await).await;
        // A failed node that does not answer counts as down.
        settings.retain(|node| node.running || !failed.contains(&node.source.spec.alias));
        let host = self.0.host.to_string();
        let mut found = match self.pending_settings(&local, &settings).await {
            Observed::Known(all) => {
                let problem = |it: &PendingSetting| Problem {
                    code: Code::NodeWouldChange,
                    subject: it.node.to_string(),
                    detail: format!("{}: {KEEP_IDENTITY}", it.describe()),
                };
                all.iter().filter(|it| it.changes_identity).map(problem).collect()
            }
            Observed::Unknown(why) => {
                let detail = format!("which settings a restart would change is unknown: {why}");
                vec![Problem { code: Code::FactUnknown, subject: host.clone(), detail }]
            }
        };
        let inner = Arc::clone(&self.0);
        let installed = run_blocking(move || inner.installed_version(&local, &[], &[])).await;
        if !installed.known().is_some_and(|it| it.has_same_numbers(version)) {
            let detail = format!("its executable is no longer that of {version}: put it back");
            found.push(Problem { code: Code::VersionsMixed, subject: host, detail });
        }
        found
    }
}

fn compare_all(
    installation: &Installation,
    running: &[(NodeSettings, u32)],
    live: &[(String, String)],
) -> Result<Vec<PendingSetting>, String> {
    let mut found = Vec::new();
    for (NodeSettings { source, running }, pid) in running {
        let (alias, role) = (&source.spec.alias, source.spec.role);
        // A DolphinDB agent is queried as a guest, who may be told next to nothing. It keeps no data.
        if role == NodeRole::DdbAgent && !(*running && source.config.contains_key("localSite")) {
            continue;
        }
        if !running {
            return Err(format!("`{alias}` does not report its settings"));
        }
        let Some(file) = config_file(installation, role, *pid) else {
            found.extend(compare(source, live, LIVE, &[]));
            continue;
        };
        let lines =
            read_settings(&file).ok_or_else(|| format!("`{}` cannot be read", file.display()))?;
        let place = file.file_name().unwrap_or_default().to_string_lossy();
        found.extend(compare(
            source,
            &lines,
            &place,
            &process::arguments(*pid).unwrap_or_default(),
        ));
    }
    found.sort_by_key(|it| !it.changes_identity);
    found.truncate(REPORTED_MAX);
    Ok(found)
}
