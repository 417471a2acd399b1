//! Finds out what the next start of this host's nodes would change.

use std::{collections::BTreeSet, sync::Arc};

use grayfin_types::{
    Code,
    host::{LIVE_CONFIG, PendingSetting, Problem, ProcessIdentity, SettingCaveat},
    ids::NodeRole,
    plan::Plan,
    reason::Observed,
};

use crate::{
    checks::{
        changed_since,
        pending_settings::compare,
        preloads,
        start_command::{config_file, read_settings},
    },
    config::Installation,
    host::state_dirs::NodeSource,
    probe::{LocalFacts, Prober, node::NodeSettings, run_blocking},
    process,
};

/// How many settings a host reports. Those that change an identity come first.
const REPORTED_MAX: usize = 200;

/// What the configuration of the next start means for the running nodes.
#[derive(Debug, Clone)]
pub(super) struct NextConfig {
    pub(super) pending: Observed<Vec<PendingSetting>>,
    pub(super) preloaded: BTreeSet<String>,
    pub(super) missing_plugins: Vec<Problem>,
}

impl Default for NextConfig {
    fn default() -> Self {
        Self {
            pending: Observed::Unknown("they were not compared yet".to_owned()),
            preloaded: BTreeSet::new(),
            missing_plugins: Vec::new(),
        }
    }
}

impl Prober {
    /// Compares every running node with its file, or with the live `cluster.cfg`.
    pub(super) async fn pending_settings(
        &self,
        local: &LocalFacts,
        settings: &[NodeSettings],
    ) -> NextConfig {
        let with_process = |node: &NodeSettings| {
            Some((node.clone(), local.processes.for_node(&node.source.spec)?.identity.clone()))
        };
        let running: Vec<(NodeSettings, ProcessIdentity)> =
            settings.iter().filter_map(with_process).collect();
        let has_workers = running.iter().any(|(node, _)| {
            matches!(node.source.spec.role, NodeRole::DataNode | NodeRole::ComputeNode)
        });
        let live = match has_workers {
            true => self.complete_live_settings().await,
            false => Ok(Vec::new()),
        };
        let installation = Arc::clone(&self.0.installation);
        let found = run_blocking(move || compare_all(&installation, &running, &live?)).await;
        found.unwrap_or_else(|why| NextConfig {
            pending: Observed::Unknown(why),
            ..NextConfig::default()
        })
    }

    /// The same on fresh facts. A failed node that does not answer counts as down.
    pub(super) async fn next_config(&self, plan: &Plan) -> NextConfig {
        let local = self.0.probe_local().await;
        let mut settings = self.probe_settings(&local, &self.topology(&local).await).await;
        settings
            .retain(|node| node.running || !plan.failed_nodes.contains(&node.source.spec.alias));
        self.pending_settings(&local, &settings).await
    }

    /// What would give a node another identity; in a restart, also an executable of another version.
    pub(super) async fn identity_changes(
        &self,
        plan: &Plan,
        pending: &Observed<Vec<PendingSetting>>,
    ) -> Vec<Problem> {
        let problem = |it: &PendingSetting| Problem {
            code: Code::NodeWouldChange,
            subject: it.node.to_string(),
            detail: format!("{}: {}", it.describe(), it.remedy()),
        };
        let mut found: Vec<Problem> = pending
            .known()
            .into_iter()
            .flatten()
            .filter(|it| it.blocks_stop(&plan.accepted_losses))
            .map(problem)
            .collect();
        if !plan.restart {
            return found;
        }
        let (host, version, local) =
            (self.0.host.to_string(), &plan.target, self.0.probe_local().await);
        if let Observed::Unknown(why) = pending {
            let detail = format!("which settings a restart would change is unknown: {why}");
            found.push(Problem { code: Code::FactUnknown, subject: host.clone(), detail });
        }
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
    running: &[(NodeSettings, ProcessIdentity)],
    live: &[(String, String)],
) -> Result<NextConfig, String> {
    let (mut found, mut config) = (Vec::new(), NextConfig::default());
    let mut add_plugins = |source: &NodeSource, lines: &[(String, String)]| {
        config.preloaded.extend(preloads::preloaded_plugins(lines, source.spec.alias.as_str()));
        config.missing_plugins.extend(preloads::check(installation, source, lines));
    };
    for (NodeSettings { source, running }, identity) in running {
        let (alias, role) = (&source.spec.alias, source.spec.role);
        // A DolphinDB agent is queried as a guest, who may be told next to nothing. It keeps no data.
        if role == NodeRole::DdbAgent && !(*running && source.config.contains_key("localSite")) {
            continue;
        }
        if !running {
            return Err(format!("`{alias}` does not report its settings"));
        }
        let Some(file) = config_file(installation, role, identity.pid) else {
            found.extend(compare(source, live, LIVE_CONFIG, &[]));
            add_plugins(source, live);
            continue;
        };
        let lines =
            read_settings(&file).ok_or_else(|| format!("`{}` cannot be read", file.display()))?;
        let place = file.file_name().unwrap_or_default().to_string_lossy();
        // Of an unchanged file's two lines, the node will take the same one again.
        let is_unchanged = changed_since(&file, identity) == Some(false);
        for mut setting in
            compare(source, &lines, &place, &process::arguments(identity.pid).unwrap_or_default())
        {
            setting.changes_identity &=
                !(is_unchanged && setting.caveat == Some(SettingCaveat::Repeated));
            found.push(setting);
        }
        add_plugins(source, &lines);
    }
    found.sort_by_key(|it| !it.changes_identity);
    found.truncate(REPORTED_MAX);
    Ok(NextConfig { pending: Observed::Known(found), ..config })
}
