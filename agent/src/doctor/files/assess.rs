//! Assesses an upgrade against a server directory.

use std::{
    io::{self, Write},
    path::Path,
};

use grayfin_language::translate;
use grayfin_proto::cli::command_line::{terminal_width, wrap};
use grayfin_types::{
    DdbVersion,
    assessment::{
        layout::Layout,
        offline::{self, OfflineAssessment, SameVersion, SiteFiles},
        screen::{INDENT, Line, Notes},
    },
    host::NodeSpec,
    ids::NodeRole,
    reason::Observed,
};

use super::locate::Location;
use crate::{host::config_files::DdbConfig, packages::Plugin, probe::environment::file_settings};

const FACTOR: &str = "dfsReplicationFactor";
/// The vendor's default in a cluster.
const DEFAULT_FACTOR: usize = 2;
const WORKERS: [NodeRole; 2] = [NodeRole::DataNode, NodeRole::ComputeNode];

/// Of the output, unless a terminal is narrower.
const WIDTH: usize = 100;

/// Whether a file is absent, or was read to its last line.
pub(super) fn is_read(config: &DdbConfig, file: &Path) -> bool {
    config.problems.iter().all(|it| Path::new(&it.file) != file)
}

/// Leaves out what a line that was not read could change.
pub(super) fn layout<'a>(
    location: &Location,
    config: &DdbConfig,
    nodes: &'a [NodeSpec],
) -> Layout<'a> {
    let cfg = &config.controller_cfg;
    let has_zones = cfg.pairs().iter().any(|(key, _)| key.ends_with(&format!(".{FACTOR}")));
    let default_factor = is_read(config, &location.paths.controller).then_some(DEFAULT_FACTOR);
    let factor = cfg.get(FACTOR).map_or(default_factor, |it| it.parse().ok());
    let level = cfg.get("dfsReplicaReliabilityLevel").and_then(|it| it.parse().ok());

    let is_file_clear = location.unclear_controllers.is_empty();
    let has_list =
        matches!(config.nodes, Observed::Known(Some(_))) && is_read(config, &location.paths.nodes);
    Layout {
        nodes: if has_list && is_file_clear { nodes } else { &[] },
        replication_factor: factor.filter(|_| !cfg.is_empty() && !has_zones && is_file_clear),
        reliability_level: level.unwrap_or_default(),
        is_single_node: false,
    }
}

/// Assesses an upgrade from this host's files alone, and lists what the files cannot tell.
pub(super) fn assess(
    location: &Location,
    config: &DdbConfig,
    plugins: &[Plugin],
    is_single_node: bool,
    [from, to]: [&DdbVersion; 2],
) -> Result<OfflineAssessment, SameVersion> {
    let nodes = config.all_nodes();
    let layout = Layout { is_single_node, ..layout(location, config, &nodes) };
    let controller = config.controller.as_ref().map(|it| it.to_spec(NodeRole::Controller));
    let workers = layout.nodes.iter().filter(|it| WORKERS.contains(&it.role));
    let controller_settings = file_settings("controller.cfg", &config.controller_cfg, &controller);
    let worker_settings = file_settings("cluster.cfg", &config.cluster_cfg, workers.clone());

    let mut site = SiteFiles {
        layout,
        config_dir: Some(location.dir.display().to_string()),
        is_partly_unread: !config.problems.is_empty(),
        ..SiteFiles::default()
    };
    let mut gaps = vec![
        "other hosts' files, and the live settings, which may differ: an HA cluster reads \
         cluster.cfg and cluster.nodes only at its first start",
    ];
    site.settings.add_nodes(None, &controller, &controller_settings);
    if controller.is_none() {
        site.settings.add_unread(&[NodeRole::Controller]);
        gaps.push("the settings of controllers, which need a controller.cfg");
    }
    if config.cluster_cfg.is_empty() || layout.nodes.is_empty() {
        site.settings.add_unread(&WORKERS);
        gaps.push(
            "the settings of data and compute nodes, which need both cluster.cfg and cluster.nodes",
        );
    } else {
        site.settings.add_nodes(None, workers, &worker_settings);
    }

    if layout.nodes.is_empty() || layout.replication_factor.is_none() {
        gaps.push("the layout, which needs cluster.nodes and a controller.cfg without zones");
    }
    if !config.problems.is_empty() {
        gaps.push("the lines that could not be read");
    }
    if plugins.is_empty() {
        gaps.push("plugins, because this directory has none");
    }

    site.plugins = plugins
        .iter()
        .map(|it| (it.name.as_str(), it.version.as_deref().unwrap_or("version unknown")))
        .collect();
    site.not_judged = gaps.into_iter().map(str::to_owned).collect();
    offline::assess(from, to, Some(site))
}

pub(super) fn print(
    out: &mut impl Write,
    assessment: &OfflineAssessment,
    notes: Notes,
) -> io::Result<()> {
    let width = terminal_width(io::stdout()).map_or(WIDTH, |it| it.min(WIDTH));
    for line in assessment.lines(notes) {
        match line {
            Line::Blank => writeln!(out)?,
            Line::Plain(text) => writeln!(out, "{}", wrap(&translate(&text), width).join("\n"))?,
            Line::Labelled(label, text) => {
                let label = translate(label);
                // A Chinese character takes two columns.
                let label_width =
                    INDENT.saturating_sub(label.chars().filter(|it| !it.is_ascii()).count());
                let rows = wrap(&translate(&text), width.saturating_sub(INDENT));
                writeln!(out, "{label:label_width$}{}", rows.join(&format!("\n{:INDENT$}", "")))?;
            }
        }
    }
    Ok(())
}
