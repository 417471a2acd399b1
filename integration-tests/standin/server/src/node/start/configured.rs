//! A node's own configuration, its directories and its timings.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use standin_model::Timing;

use super::StartError;
use crate::config::{
    AgentConfig, ClusterConfig, ClusterNodes, ControllerConfig, EffectiveConfig, Properties, Role,
    Site,
};
use crate::faults::{Faults, Kind};
use crate::node::shared::{NodePaths, Shared};
use crate::options::Options;
use crate::quirks::{Quirk, Quirks};
use crate::version::Version;

/// What a node's own configuration says.
pub(super) struct NodeConfig {
    pub(super) site: Site,
    pub(super) settings: BTreeMap<String, String>,
    pub(super) ha: bool,
    pub(super) controllers: Vec<Site>,
    pub(super) files: Option<(ClusterNodes, ClusterConfig)>,
}

impl NodeConfig {
    /// See [`Quirk::FirstLineCounts`]. The switch lies in the node's home, which only its configuration names.
    pub(super) fn apply_line_order(
        &mut self,
        options: &Options,
        places: &NodePaths,
        version: &Version,
    ) -> Result<(), StartError> {
        let quirks = Faults::for_home(&places.own).get(Kind::Quirks).unwrap_or_default();
        if matches!(options.mode, Role::Controller | Role::DdbAgent)
            && Quirks::parse(&quirks, version).is_ok_and(|it| it.has(Quirk::FirstLineCounts))
        {
            let properties = Properties::parse(
                "",
                &std::fs::read_to_string(places.work.join(&options.config))?,
            )?;
            self.settings.extend(
                properties.entries().iter().rev().map(|it| (it.key.clone(), it.value.clone())),
            );
        }
        Ok(())
    }
}

pub(super) fn configure(options: &Options, work: &Path) -> Result<NodeConfig, StartError> {
    let path = work.join(&options.config);
    match options.mode {
        Role::Controller => configure_controller(options, work, &path),
        Role::DdbAgent => {
            let config = AgentConfig::load(&path)?;
            Ok(NodeConfig {
                site: config.site.clone(),
                settings: settings_of(&config.properties),
                // A single controller is not a Raft group.
                ha: config.controllers.len() > 1,
                controllers: config.controllers,
                files: None,
            })
        }
        Role::DataNode | Role::ComputeNode => {
            let file = path.display().to_string();
            let properties = Properties::parse(&file, &std::fs::read_to_string(&path)?)?;
            let site =
                options.site.clone().ok_or_else(|| StartError("-localSite is missing".into()))?;
            let controllers = properties
                .get("sites")
                .unwrap_or("")
                .split(',')
                .filter_map(|site| site.strip_suffix(":controller")?.parse().ok())
                .collect();
            let ha = properties.switch("standinHA")?.unwrap_or(false);
            let settings = settings_of(&properties);
            Ok(NodeConfig { site, settings, ha, controllers, files: None })
        }
    }
}

fn configure_controller(
    options: &Options,
    work: &Path,
    path: &Path,
) -> Result<NodeConfig, StartError> {
    let config = ControllerConfig::load(path)?;
    let nodes = ClusterNodes::load(&work.join(&options.nodes_file))
        .map_err(|error| StartError(format!("Failed to load the nodes file: {error}")))?;
    let cluster_path = work.join(&options.cluster_config);
    // A cluster may do without cluster.cfg.
    let cluster = match cluster_path.exists() {
        true => ClusterConfig::load(&cluster_path)?,
        false => ClusterConfig::default(),
    };
    let controllers: Vec<Site> = if config.ha {
        nodes.with_role(Role::Controller).map(|node| node.site.clone()).collect()
    } else {
        vec![config.site.clone()]
    };
    Ok(NodeConfig {
        site: config.site.clone(),
        settings: settings_of(&config.properties),
        ha: config.ha,
        controllers,
        files: Some((nodes, cluster)),
    })
}

fn settings_of(properties: &Properties) -> BTreeMap<String, String> {
    properties.entries().iter().map(|entry| (entry.key.clone(), entry.value.clone())).collect()
}

pub(super) fn node_paths(
    options: &Options,
    configured: &NodeConfig,
    work: PathBuf,
) -> Result<NodePaths, StartError> {
    let home = work.join(&options.home);
    let own = match options.mode {
        Role::Controller | Role::DdbAgent => home.join(&configured.site.alias),
        Role::DataNode | Role::ComputeNode => home.clone(),
    };
    std::fs::create_dir_all(&own)?;
    let program = std::fs::read_link("/proc/self/exe")?;
    // The file may have been replaced between the start of the process and now.
    let text = program.to_string_lossy();
    let program = PathBuf::from(text.strip_suffix(" (deleted)").unwrap_or(&text).to_owned());
    let server = program.parent().unwrap_or(&work).to_owned();
    Ok(NodePaths { home, own, work, server, program })
}

/// The scale and the times of this node.
pub(super) fn timing(
    settings: &BTreeMap<String, String>,
    version: &Version,
) -> Result<(f64, Timing), StartError> {
    let number = |key: &str, default: u64| match settings.get(key) {
        None => Ok(default),
        Some(text) => text
            .parse::<u64>()
            .map_err(|_| StartError(format!("`{text}` is not a valid value of `{key}`"))),
    };
    let scale = settings.get("standinTimeScale").cloned();
    let scale = scale.or_else(|| std::env::var("STANDIN_TIME_SCALE").ok());
    let scale = match scale {
        None => 1.0,
        Some(text) => text
            .parse::<f64>()
            .ok()
            .filter(|scale| (0.001..=100.0).contains(scale))
            .ok_or_else(|| StartError(format!("`{text}` is not a valid standinTimeScale")))?,
    };
    let heartbeat_timeout_ms = number("dfsChunkNodeHeartBeatTimeout", 8)?.max(1) * 1_000;
    let timing = Timing {
        election_ms: number("raftElectionTick", 800)?.max(800) * 10,
        heartbeat_timeout_ms,
        heartbeat_ms: heartbeat_timeout_ms / 5,
        recovery_wait_ms: Timing::effective_recovery_wait(number("dfsRecoveryWaitTime", 0)?),
        restart_ms: version
            .restart_seconds(number("datanodeRestartInterval", 0)?)
            .map(|seconds| seconds * 1_000),
        ..Timing::default()
    };
    Ok((scale, timing.scaled(scale)))
}

/// The effective configuration of a data or compute node.
pub(crate) fn effective(shared: &Shared) -> EffectiveConfig {
    EffectiveConfig {
        alias: shared.alias().to_owned(),
        role: shared.role,
        values: shared.settings.clone(),
    }
}
