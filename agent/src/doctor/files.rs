//! Offline inspection of a server directory: nodes, settings, plugins, and errors in the files.

mod assess;

use std::{
    collections::BTreeMap,
    io::{self, Write},
    path::{Path, PathBuf},
};

use grayfin_language::translate;
use grayfin_types::{
    DdbVersion,
    assessment::offline::{OfflineAssessment, SameVersion},
    host::{NodeSpec, Problem},
    ids::NodeRole,
    reason::Observed,
};
use serde::Serialize;

use crate::{
    doctor, files,
    host::config_files::{
        BadLine, ConfigPaths, DdbConfig, FILE_MAX, Properties, SeenSites, is_local_address,
        is_secret, shared_host_problem, single_controller_warning,
    },
    packages::{self, Plugin},
};

/// Where the configuration may be, relative to the given directory: the vendor's default, and locations that sites
/// choose.
const CONFIG: [&str; 5] =
    ["clusterDemo/config", "server/clusterDemo/config", "config", "server/config", ""];
const CLUSTER_FILES: [&str; 4] = ["cluster.nodes", "controller.cfg", "agent.cfg", "cluster.cfg"];
/// Where plugins may be, each in its own directory or all in one.
const PLUGINS: [&str; 3] = ["plugins", "server/plugins", ""];

/// Why a directory cannot be inspected.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the directory `{}` does not exist", .0.display())]
    Missing(PathBuf),
    #[error("`{}` cannot be read: {why}", folder.display())]
    Unreadable {
        /// The directory that was to be listed.
        folder: PathBuf,
        /// The OS error.
        why: io::Error,
    },
    #[error("`{}` is a file: name the directory that contains it", .0.display())]
    File(PathBuf),
    #[error(
        "`{}` holds no configuration and no plugin of DolphinDB: name the directory `server`, or one with `controller.cfg` or `cluster.nodes`",
        .0.display()
    )]
    Nothing(PathBuf),
    #[error(transparent)]
    Versions(#[from] SameVersion),
}

/// A node as the configuration files name it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ConfiguredNode {
    alias: String,
    role: NodeRole,
    address: String,
    port: u16,
    /// The node belongs to the host that the files come from.
    own: bool,
}

/// A configuration error that an operator has to fix.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ConfigProblem {
    file: String,
    line: Option<usize>,
    text: String,
}

/// The result of inspecting a server directory offline.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct DirInspection {
    nodes: Vec<ConfiguredNode>,
    /// Keys and values by file.
    settings: BTreeMap<String, BTreeMap<String, String>>,
    plugins: Vec<Plugin>,
    problems: Vec<ConfigProblem>,
    /// Files that are still the package's examples and say nothing about this cluster.
    unused: Vec<String>,
    /// Hints for the operator that are not errors.
    remarks: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub assessment: Option<OfflineAssessment>,
}

/// Inspects a server directory.
pub fn read(folder: &Path) -> Result<DirInspection, Error> {
    read_for_upgrade(folder, None)
}

/// The same, with the assessment of an upgrade between two versions.
pub fn read_for_upgrade(
    folder: &Path,
    versions: Option<[&DdbVersion; 2]>,
) -> Result<DirInspection, Error> {
    let unreadable = |why: io::Error| {
        if why.kind() == io::ErrorKind::NotFound {
            return Error::Missing(folder.to_owned());
        }
        Error::Unreadable { folder: folder.to_owned(), why }
    };
    if !std::fs::metadata(folder).map_err(unreadable)?.is_dir() {
        return Err(Error::File(folder.to_owned()));
    }
    std::fs::read_dir(folder).map_err(unreadable)?;
    let config = find_config_dir(folder);
    let places = ConfigPaths::for_config_dir(&config);
    let mut configured = DdbConfig::load(&places);
    // On the host itself, a file copied from another host can be detected.
    configured.reconcile_with_processes(&places, &SeenSites::new(), &is_local_address);
    let nodes = configured.all_nodes();
    let mut problems: Vec<ConfigProblem> =
        configured.problems.iter().map(ConfigProblem::from_bad_line).collect();
    let is_own = |spec: &NodeSpec| configured.is_local(&nodes, spec);
    let own: Vec<NodeSpec> = nodes.iter().filter(|spec| is_own(spec)).cloned().collect();
    problems.extend(
        shared_host_problem(&own)
            .map(|problem| ConfigProblem::from_node_problem(&places.nodes, problem)),
    );
    let mut settings = BTreeMap::new();
    for path in cfg_files(&config) {
        if configured.unused.contains(&path) {
            continue;
        }
        let (values, bad) = read_settings(&path);
        settings.insert(file_name(&path), values);
        if !CLUSTER_FILES.contains(&&*file_name(&path)) {
            problems.extend(bad.iter().map(ConfigProblem::from_bad_line));
        }
    }
    let (plugins, unread) = find_plugins(folder);
    problems.extend(unread);
    let nothing = nodes.is_empty() && settings.is_empty() && plugins.is_empty();
    if nothing && problems.is_empty() {
        return Err(Error::Nothing(folder.to_owned()));
    }

    let is_single = is_single_node(&nodes, &settings);
    let assessment =
        versions.map(|it| assess::assess(&configured, &plugins, is_single, it)).transpose()?;
    let remarks = collect_remarks(&configured, &nodes, &settings);
    let nodes = nodes.iter().map(|spec| ConfiguredNode::from_spec(spec, is_own(spec))).collect();
    let unused = configured.unused.iter().map(|path| file_name(path)).collect();
    Ok(DirInspection { nodes, settings, plugins, problems, unused, remarks, assessment })
}

/// The directory with the cluster's files; else the first one with any `.cfg`, else the given one.
fn find_config_dir(folder: &Path) -> PathBuf {
    let places = || CONFIG.iter().map(|place| folder.join(place));
    let has_cluster = |place: &PathBuf| CLUSTER_FILES.iter().any(|file| place.join(file).is_file());
    let found = places().find(has_cluster);
    let found = found.or_else(|| places().find(|place| !cfg_files(place).is_empty()));
    found.unwrap_or_else(|| folder.to_owned())
}

fn cfg_files(folder: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let mut files: Vec<PathBuf> = entries
        .map(|entry| entry.path())
        .filter(|path| path.extension().is_some_and(|it| it == "cfg") && path.is_file())
        .collect();
    files.sort();
    files
}

fn read_settings(path: &Path) -> (BTreeMap<String, String>, Vec<BadLine>) {
    let text = files::read_text(path, FILE_MAX).ok().flatten().unwrap_or_default();
    let (properties, bad) = Properties::parse_lenient(&path.display().to_string(), &text);
    let shown = properties.pairs().into_iter().map(|(key, value)| {
        let value = if is_secret(&key) { "(hidden)".to_owned() } else { value };
        (key, value)
    });
    (shown.collect(), bad)
}

fn find_plugins(folder: &Path) -> (Vec<Plugin>, Vec<ConfigProblem>) {
    let (mut found, mut unread) = (Vec::new(), Vec::new());
    for place in PLUGINS.iter().map(|place| folder.join(place)) {
        let several =
            if place == folder { Ok(Vec::new()) } else { packages::list_installed_plugins(&place) };
        for plugins in [packages::read_plugin_descriptions(&place), several] {
            match plugins {
                Ok(plugins) => found.extend(plugins),
                Err(text) => {
                    unread.push(ConfigProblem {
                        file: place.display().to_string(),
                        line: None,
                        text,
                    });
                }
            }
        }
    }
    found.sort();
    found.dedup();
    (found, unread)
}

fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

impl ConfiguredNode {
    fn from_spec(spec: &NodeSpec, own: bool) -> Self {
        let (alias, address) = (spec.alias.to_string(), spec.address.clone());
        Self { alias, role: spec.role, address, port: spec.port, own }
    }
}

impl ConfigProblem {
    fn from_bad_line(bad: &BadLine) -> Self {
        Self { file: bad.file.clone(), line: bad.line, text: bad.why.clone() }
    }

    fn from_node_problem(file: &Path, problem: Problem) -> Self {
        let text = format!("{}: {}", problem.subject, problem.detail);
        Self { file: file.display().to_string(), line: None, text }
    }
}

impl DirInspection {
    /// Prints human-readable tables.
    pub fn print(&self, out: &mut impl Write) -> io::Result<()> {
        let mut rows: Vec<[String; 5]> =
            vec![["NODE", "ROLE", "ADDRESS", "PORT", "OWN"].map(str::to_owned)];
        rows.extend(self.nodes.iter().map(|node| {
            let own = if node.own { "yes" } else { "" };
            let role = node.role.to_string();
            [node.alias.clone(), role, node.address.clone(), node.port.to_string(), own.to_owned()]
        }));
        if rows.len() > 1 {
            doctor::print_unwrapped_table(out, &rows)?;
        }
        for (file, values) in &self.settings {
            writeln!(out, "\n{file}")?;
            let rows: Vec<[String; 2]> =
                values.iter().map(|(key, value)| [format!("  {key}"), value.clone()]).collect();
            doctor::print_unwrapped_table(out, &rows)?;
        }
        if !self.plugins.is_empty() {
            writeln!(out, "\nplugins")?;
            let rows: Vec<[String; 2]> = self
                .plugins
                .iter()
                .map(|it| {
                    let version = it.version.clone();
                    [format!("  {}", it.name), version.unwrap_or_else(|| "version unknown".into())]
                })
                .collect();
            doctor::print_unwrapped_table(out, &rows)?;
        }
        writeln!(out, "{}", translate(&self.findings().join("\n")))?;

        if let Some(assessment) = &self.assessment {
            writeln!(out)?;
            assess::print(out, assessment)?;
        }
        Ok(())
    }

    fn findings(&self) -> Vec<String> {
        let mut lines = Vec::new();
        if !self.unused.is_empty() {
            let names = self.unused.join(", ");
            lines.push(format!("\nStill the package's examples, not used here: {names}"));
        }
        if !self.remarks.is_empty() {
            lines.push("\nto know".to_owned());
        }
        lines.extend(self.remarks.iter().map(|remark| format!("  {remark}.")));

        let heading = if self.problems.is_empty() {
            "\nEvery line of these files can be read."
        } else {
            "\nto fix"
        };
        lines.push(heading.to_owned());
        for problem in &self.problems {
            let line = problem.line.map(|line| format!(":{line}")).unwrap_or_default();
            lines.push(format!("  {}{line}: {}", problem.file, problem.text));
        }
        lines
    }
}

/// Collects hints for the operator. `nodes` are all configured nodes, `files` all settings by file.
fn collect_remarks(
    configured: &DdbConfig,
    nodes: &[NodeSpec],
    files: &BTreeMap<String, BTreeMap<String, String>>,
) -> Vec<String> {
    let copied = configured.copied.as_ref().map(|copied| format!("{copied}. It is not used here"));
    let all = [&configured.controller_cfg, &configured.agent_cfg, &configured.cluster_cfg];
    let joined = all.into_iter().flat_map(volume_separator_remarks);
    // Without the node list, the files do not name all nodes.
    let is_listed = matches!(configured.nodes, Observed::Known(Some(_)));
    let topology = topology_remark(nodes, files, is_listed);

    // Beside a single controller, the rest of the layout does not matter.
    let risks = assess::layout(configured, nodes).risks().into_iter();
    let risks = risks.filter(|_| single_controller_warning(nodes).is_none());
    let layout = risks.map(|it| [it.what, it.effect, it.remedy].join("; "));
    copied.into_iter().chain(joined).chain(topology).chain(layout).collect()
}

/// Remarks on `volumes` that seem to separate directories with colons, as in `PATH`, or with other marks.
fn volume_separator_remarks(cfg: &Properties) -> Vec<String> {
    let is_joined = |folder: &&str| {
        folder.starts_with('/')
            && [":/", ";", "，", "；", "、"].iter().any(|mark| folder.contains(mark))
    };
    let folders = cfg.get_all("volumes").flat_map(|value| value.split(',').map(str::trim));
    let remark = |folder| {
        format!(
            "`volumes` has `{folder}`: DolphinDB takes this for one directory. Only `,` stands between several"
        )
    };
    folders.filter(is_joined).map(remark).collect()
}

fn is_single_node(nodes: &[NodeSpec], files: &BTreeMap<String, BTreeMap<String, String>>) -> bool {
    nodes.is_empty() && files.values().filter_map(|it| it.get("mode")).any(|mode| mode == "single")
}

/// A remark if the topology prevents a rolling upgrade, whatever the other settings are.
fn topology_remark(
    nodes: &[NodeSpec],
    files: &BTreeMap<String, BTreeMap<String, String>>,
    is_listed: bool,
) -> Option<String> {
    let count = |role| nodes.iter().filter(|node| node.role == role).count();
    if is_single_node(nodes, files) {
        return Some(
            "this is a single node, not a cluster: Grayfin does not upgrade it".to_owned(),
        );
    }
    if let Some(why) = single_controller_warning(nodes) {
        return Some(why.to_owned());
    }
    let works = count(NodeRole::DataNode) + count(NodeRole::ComputeNode) > 0;
    (is_listed && works && count(NodeRole::DdbAgent) == 0).then(|| {
        "this cluster has no DolphinDB agents, which start data and compute nodes again: each of these needs a systemd \
         unit, named under `[installation.units]` in agent.toml"
            .to_owned()
    })
}

#[cfg(test)]
mod tests;
