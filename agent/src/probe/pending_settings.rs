//! Finds out what the next start of this host's nodes would change.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Arc,
};

use grayfin_types::{
    Code, DdbVersion, NodeAlias,
    host::{LIVE_CONFIG, PendingSetting, Problem, ProcessIdentity, SettingCaveat, UncomparedNode},
    ids::NodeRole,
    pipelines::{ENABLE_ORCA, OrcaSetting},
    plan::Plan,
    reason::Observed,
};

use crate::{
    checks::{
        changed_since,
        pending_settings::{compare, compare_worker},
        preloads,
        start_command::{config_file, read_settings},
    },
    config::Installation,
    host::{
        config_files::effective_settings,
        state_dirs::{NodeSource, former_stream_log_dir},
    },
    probe::{LocalFacts, Prober, node::NodeSettings, run_blocking},
    process::{self, installation::option_value},
};

/// How many settings a host reports. Those that change an identity come first, then one of each
/// key, for the release notes.
const REPORTED_MAX: usize = 200;

/// What the configuration of the next start means for the running nodes.
#[derive(Debug, Clone)]
pub(super) struct NextConfig {
    pub(super) pending: Observed<Vec<PendingSetting>>,
    pub(super) uncompared: Vec<UncomparedNode>,
    pub(super) ignored: BTreeSet<String>,
    pub(super) preloaded: BTreeSet<String>,
    pub(super) missing_plugins: Vec<Problem>,
    pub(super) orca: Vec<OrcaSetting>,
}

impl Default for NextConfig {
    fn default() -> Self {
        Self {
            pending: Observed::Unknown("they were not compared yet".to_owned()),
            uncompared: Vec::new(),
            ignored: BTreeSet::new(),
            preloaded: BTreeSet::new(),
            missing_plugins: Vec::new(),
            orca: Vec::new(),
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
        let live_settings = match has_workers {
            true => self.complete_live_settings().await,
            false => Ok(Vec::new()),
        };
        let versions = self.stream_node_versions(&running).await;
        let installation = Arc::clone(&self.0.installation);

        // A host without a controller has no `cluster.cfg`, or only the package's example.
        let has_controller =
            running.iter().any(|(it, _)| it.source.spec.role == NodeRole::Controller);
        let live = live_settings.as_deref().ok().filter(|_| has_workers && has_controller);
        let ignored = live.map(|it| ignored_keys(local.configured.cluster_cfg.pairs(), it));
        run_blocking(move || NextConfig {
            ignored: ignored.unwrap_or_default(),
            ..compare_all(&installation, &running, live_settings.as_deref(), &versions)
        })
        .await
    }

    /// The versions of the nodes that know of Raft groups for stream tables.
    async fn stream_node_versions(
        &self,
        running: &[(NodeSettings, ProcessIdentity)],
    ) -> BTreeMap<NodeAlias, DdbVersion> {
        let sources = running.iter().filter(|(node, _)| node.running).map(|(node, _)| &node.source);
        let mut versions = BTreeMap::new();
        for NodeSource { spec, .. } in sources.filter(|it| former_stream_log_dir(it).is_some()) {
            if let Ok(Observed::Known(version)) = self.query_version(spec).await {
                versions.insert(spec.alias.clone(), version);
            }
        }
        versions
    }

    /// The same on fresh facts. A failed node that does not answer counts as down.
    pub(super) async fn next_config(&self, plan: &Plan) -> NextConfig {
        let local = self.0.probe_local().await;
        let mut settings = self.probe_settings(&local, &self.topology(&local).await).await;
        settings
            .retain(|node| node.running || !plan.failed_nodes.contains(&node.source.spec.alias));
        self.pending_settings(&local, &settings).await
    }

    /// Reports pending settings that would change a node's identity. In a rolling restart, also
    /// reports nodes whose settings could not be compared, and an executable of another version.
    pub(super) async fn identity_changes(&self, plan: &Plan, next: &NextConfig) -> Vec<Problem> {
        let to_problem = |setting: &PendingSetting| Problem {
            code: Code::NodeWouldChange,
            subject: setting.node.to_string(),
            detail: format!("{}: {}", setting.describe(), setting.remedy()),
        };
        let mut problems: Vec<Problem> = next
            .pending
            .known()
            .into_iter()
            .flatten()
            .filter(|it| it.blocks_stop(&plan.accepted_losses))
            .map(to_problem)
            .collect();
        if !plan.kind().is_restart() {
            return problems;
        }

        let host = self.0.host.to_string();
        let version = &plan.target;
        let local = self.0.probe_local().await;
        let blockers = UncomparedNode::restart_blockers(&next.uncompared, &plan.accepted_losses);
        problems.extend(blockers.into_iter().map(|reason| Problem {
            code: reason.code,
            detail: format!("{}: {}", reason.evidence, reason.remedy),
            subject: reason.subject,
        }));

        let inner = Arc::clone(&self.0);
        let installed = run_blocking(move || inner.installed_version(&local, &[], &[])).await;
        if !installed.known().is_some_and(|it| it.has_same_numbers(version)) {
            let detail =
                format!("its executable is no longer that of {version}: abort, and plan again");
            problems.push(Problem { code: Code::VersionsMixed, subject: host, detail });
        }
        problems
    }
}

fn ignored_keys(file: Vec<(String, String)>, live: &[(String, String)]) -> BTreeSet<String> {
    let is_live = |(key, value): &(String, String)| {
        live.iter().any(|it| it.0.eq_ignore_ascii_case(key) && it.1 == *value)
    };
    file.into_iter().filter(|it| !is_live(it)).map(|(key, _)| key).take(REPORTED_MAX).collect()
}

/// Compares each node's running settings with the configuration of its next start. A node that
/// cannot be compared is listed in `uncompared`. `live` is the live `cluster.cfg`.
fn compare_all(
    installation: &Installation,
    running: &[(NodeSettings, ProcessIdentity)],
    live: Result<&[(String, String)], &String>,
    versions: &BTreeMap<NodeAlias, DdbVersion>,
) -> NextConfig {
    let mut pending = Vec::new();
    let mut config = NextConfig::default();
    for (NodeSettings { source, running: is_reported }, identity) in running {
        let alias = &source.spec.alias;
        let role = source.spec.role;
        // A DolphinDB agent is queried as a guest, who may be told next to nothing. It keeps no
        // data.
        let reports_all_settings = *is_reported && source.config.contains_key("localSite");
        if role == NodeRole::DdbAgent && !reports_all_settings {
            continue;
        }

        let file = config_file(installation, role, identity.pid);
        let lines = match &file {
            Some(file) => {
                read_settings(file).ok_or_else(|| format!("`{}` cannot be read", file.display()))
            }
            None => live.map(<[_]>::to_vec).map_err(Clone::clone),
        };
        if let Ok(lines) = &lines {
            config.orca.extend(orca_setting(source, identity, file.as_deref(), lines));
            config.preloaded.extend(preloads::preloaded_plugins(lines, alias.as_str()));
            config.missing_plugins.extend(preloads::check(installation, source, lines));
        }

        let uncompared = |why| UncomparedNode { node: alias.clone(), role, why };
        if !*is_reported {
            config.uncompared.push(uncompared("it does not report its settings".to_owned()));
            continue;
        }
        match lines {
            Ok(lines) => pending.extend(match file {
                Some(file) => compare_file(source, identity, &file, &lines),
                None => compare_worker(source, &lines, LIVE_CONFIG, versions.get(alias)),
            }),
            Err(why) => config.uncompared.push(uncompared(why)),
        }
    }

    let mut keys = BTreeSet::new();
    pending.sort_by_cached_key(|it| (!it.changes_identity, !keys.insert(it.key.clone())));
    pending.truncate(REPORTED_MAX);
    NextConfig { pending: Observed::Known(pending), ..config }
}

/// Reports whether Orca is on now, and what is configured for the next start. The running value may
/// only be the default of the present version, so it says nothing about the next version.
fn orca_setting(
    source: &NodeSource,
    identity: &ProcessIdentity,
    file: Option<&Path>,
    lines: &[(String, String)],
) -> Option<OrcaSetting> {
    let is_on = |value: &str| value.trim() == "1" || value.trim().eq_ignore_ascii_case("true");
    let orca_flag = |settings: &BTreeMap<String, String>| {
        settings
            .iter()
            .find(|(key, value)| key.eq_ignore_ascii_case(ENABLE_ORCA) && !value.is_empty())
            .map(|(_, value)| is_on(value))
    };

    // A node without its own `file` gets a new command line at each start, so ignore its arguments.
    let arguments = file.and_then(|_| process::arguments(identity.pid).ok()).unwrap_or_default();
    let argument = option_value(&arguments, &["-", ENABLE_ORCA].concat()).map(is_on);
    let place = file.and_then(Path::file_name).map(|it| it.to_string_lossy().into_owned());
    (source.spec.role != NodeRole::DdbAgent).then(|| OrcaSetting {
        node: source.spec.alias.clone(),
        running: orca_flag(&source.config),
        next: argument
            .or_else(|| orca_flag(&effective_settings(lines, source.spec.alias.as_str()))),
        source_file: place.unwrap_or_else(|| LIVE_CONFIG.to_owned()),
    })
}

fn compare_file(
    source: &NodeSource,
    identity: &ProcessIdentity,
    file: &Path,
    lines: &[(String, String)],
) -> Vec<PendingSetting> {
    let file_name = file.file_name().unwrap_or_default().to_string_lossy();
    let arguments = process::arguments(identity.pid).unwrap_or_default();
    let mut settings = compare(source, lines, &file_name, &arguments);
    // If a key is repeated in an unchanged file, the node will pick the same line as last time.
    if changed_since(file, identity) == Some(false) {
        for setting in settings.iter_mut().filter(|it| it.caveat == Some(SettingCaveat::Repeated)) {
            setting.changes_identity = false;
        }
    }
    settings
}
