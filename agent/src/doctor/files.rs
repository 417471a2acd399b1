//! Offline inspection of a server directory: nodes, settings, plugins, and errors in the files.

mod assess;
mod locate;

use std::{
    collections::BTreeMap,
    io::{self, Write},
    path::{Path, PathBuf},
};

use grayfin_language::translate;
use grayfin_types::{
    DdbVersion,
    assessment::{
        offline::{OfflineAssessment, SameVersion},
        screen::Notes,
    },
    host::{NodeSpec, Problem},
    ids::NodeRole,
    reason::Observed,
    text::join_names,
};
use serde::Serialize;

use self::locate::{Location, cfg_files};
use crate::{
    doctor, files,
    host::config_files::{
        BadLine, DdbConfig, FILE_MAX, Properties, SeenSites, is_local_address, is_secret,
        shared_host_problem, single_controller_warning,
    },
    packages::{self, Plugin},
};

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
    #[serde(rename = "own")]
    is_local: bool,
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
    /// The directory whose configuration files were read.
    config_dir: String,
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

/// Inspects DolphinDB's configuration files and plugins in a directory. With `versions` (from, to),
/// it also assesses that upgrade.
pub fn read_for_upgrade(
    folder: &Path,
    versions: Option<[&DdbVersion; 2]>,
) -> Result<DirInspection, Error> {
    ensure_readable_dir(folder)?;

    let location = locate::find(folder);
    let paths = &location.paths;
    let mut config = DdbConfig::load(paths);
    // On the host itself, a file copied from another host can be detected.
    config.reconcile_with_processes(paths, &SeenSites::new(), &is_local_address);
    config.problems.extend(unclear_controller_problem(&location));

    let nodes = config.all_nodes();
    let mut problems: Vec<ConfigProblem> =
        config.problems.iter().map(ConfigProblem::from_bad_line).collect();
    let is_local = |spec: &NodeSpec| config.is_local(&nodes, spec);
    let local_nodes: Vec<NodeSpec> = nodes.iter().filter(|spec| is_local(spec)).cloned().collect();
    problems.extend(
        shared_host_problem(&local_nodes)
            .map(|problem| ConfigProblem::from_node_problem(&paths.nodes, problem)),
    );

    let (settings, setting_problems) = read_used_cfg_files(&location, &config);
    problems.extend(setting_problems);
    let (plugins, plugin_problems) = find_plugins(folder);
    problems.extend(plugin_problems);
    let is_empty = nodes.is_empty() && settings.is_empty() && plugins.is_empty();
    if is_empty && problems.is_empty() {
        return Err(Error::Nothing(folder.to_owned()));
    }

    let is_single = is_single_node(&nodes, &settings);
    let assessment = versions
        .map(|it| assess::assess(&location, &config, &plugins, is_single, it))
        .transpose()?;
    let remarks = collect_remarks(&location, &config, &nodes, &settings);
    let config_dir = location.dir.display().to_string();
    let nodes = nodes.iter().map(|spec| ConfiguredNode::from_spec(spec, is_local(spec))).collect();
    let unused = config.unused.iter().map(|path| file_name(path)).collect();
    Ok(DirInspection {
        config_dir,
        nodes,
        settings,
        plugins,
        problems,
        unused,
        remarks,
        assessment,
    })
}

fn unclear_controller_problem(location: &Location) -> Option<BadLine> {
    let names = join_names(location.unclear_controllers.iter().map(|path| file_name(path)));
    (!names.is_empty()).then(|| {
        let why = format!(
            "it is unclear which of `{names}` is in use: copy that one and the other files into a \
             directory, and name that"
        );
        BadLine::unreadable_file(&location.paths.controller, why)
    })
}

fn ensure_readable_dir(folder: &Path) -> Result<(), Error> {
    let read_error = |why: io::Error| {
        if why.kind() == io::ErrorKind::NotFound {
            return Error::Missing(folder.to_owned());
        }
        Error::Unreadable { folder: folder.to_owned(), why }
    };
    if !std::fs::metadata(folder).map_err(read_error)?.is_dir() {
        return Err(Error::File(folder.to_owned()));
    }
    std::fs::read_dir(folder).map_err(read_error)?;
    Ok(())
}

/// Returns the settings by file name, and the bad lines that `config` does not report already.
fn read_used_cfg_files(
    Location { dir, paths, .. }: &Location,
    config: &DdbConfig,
) -> (BTreeMap<String, BTreeMap<String, String>>, Vec<ConfigProblem>) {
    let mut settings = BTreeMap::new();
    let mut problems = Vec::new();
    for path in cfg_files(dir) {
        if config.unused.contains(&path) {
            continue;
        }
        let (values, bad_lines) = read_settings(&path);
        settings.insert(file_name(&path), values);
        if ![&paths.controller, &paths.ddb_agent, &paths.cluster].contains(&&path) {
            problems.extend(bad_lines.iter().map(ConfigProblem::from_bad_line));
        }
    }
    (settings, problems)
}

fn read_settings(path: &Path) -> (BTreeMap<String, String>, Vec<BadLine>) {
    let text = files::read_text(path, FILE_MAX).ok().flatten().unwrap_or_default();
    let (properties, bad_lines) = Properties::parse_lenient(&path.display().to_string(), &text);
    let redacted_pairs = properties.pairs().into_iter().map(|(key, value)| {
        let value = if is_secret(&key) { "(hidden)".to_owned() } else { value };
        (key, value)
    });
    (redacted_pairs.collect(), bad_lines)
}

fn find_plugins(folder: &Path) -> (Vec<Plugin>, Vec<ConfigProblem>) {
    let mut all_plugins = Vec::new();
    let mut problems = Vec::new();
    // A directory `config` lies in the server directory, or one level deeper.
    let parents = folder.ancestors().skip(1).take(2).filter(|_| folder.ends_with("config"));
    let beside_config = parents.map(|it| it.join("plugins")).find(|it| it.is_dir());
    for dir in PLUGINS.iter().map(|dir| folder.join(dir)).chain(beside_config) {
        let in_subdirs =
            if dir == folder { Ok(Vec::new()) } else { packages::list_installed_plugins(&dir) };
        for listing in [packages::read_plugin_descriptions(&dir), in_subdirs] {
            match listing {
                Ok(plugins) => all_plugins.extend(plugins),
                Err(text) => {
                    problems.push(ConfigProblem {
                        file: dir.display().to_string(),
                        line: None,
                        text,
                    });
                }
            }
        }
    }

    all_plugins.sort();
    all_plugins.dedup();
    (all_plugins, problems)
}

fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

impl ConfiguredNode {
    fn from_spec(spec: &NodeSpec, is_local: bool) -> Self {
        let alias = spec.alias.to_string();
        let address = spec.address.clone();
        Self { alias, role: spec.role, address, port: spec.port, is_local }
    }
}

impl ConfigProblem {
    fn from_bad_line(bad_line: &BadLine) -> Self {
        Self { file: bad_line.file.clone(), line: bad_line.line, text: bad_line.why.clone() }
    }

    fn from_node_problem(file: &Path, problem: Problem) -> Self {
        let text = format!("{}: {}", problem.subject, problem.detail);
        Self { file: file.display().to_string(), line: None, text }
    }
}

impl DirInspection {
    /// Prints human-readable tables.
    pub fn print(&self, out: &mut impl Write, notes: Notes) -> io::Result<()> {
        let dir = &self.config_dir;
        writeln!(out, "{}\n", translate(&format!("The configuration in `{dir}`")))?;
        self.print_nodes(out)?;
        self.print_settings(out)?;
        self.print_plugins(out)?;
        writeln!(out, "{}", translate(&self.findings().join("\n")))?;

        if let Some(assessment) = &self.assessment {
            writeln!(out)?;
            assess::print(out, assessment, notes)?;
        }
        Ok(())
    }

    fn print_nodes(&self, out: &mut impl Write) -> io::Result<()> {
        if self.nodes.is_empty() {
            return Ok(());
        }
        let mut rows: Vec<[String; 5]> =
            vec![["NODE", "ROLE", "ADDRESS", "PORT", "OWN"].map(str::to_owned)];
        rows.extend(self.nodes.iter().map(|node| {
            let local_mark = if node.is_local { "yes" } else { "" };
            let role = node.role.to_string();
            [
                node.alias.clone(),
                role,
                node.address.clone(),
                node.port.to_string(),
                local_mark.to_owned(),
            ]
        }));
        doctor::print_unwrapped_table(out, &rows)
    }

    fn print_settings(&self, out: &mut impl Write) -> io::Result<()> {
        for (file, values) in &self.settings {
            writeln!(out, "\n{file}")?;
            let rows: Vec<[String; 2]> =
                values.iter().map(|(key, value)| [format!("  {key}"), value.clone()]).collect();
            doctor::print_unwrapped_table(out, &rows)?;
        }
        Ok(())
    }

    fn print_plugins(&self, out: &mut impl Write) -> io::Result<()> {
        if self.plugins.is_empty() {
            return Ok(());
        }
        writeln!(out, "\nplugins")?;
        let rows: Vec<[String; 2]> = self
            .plugins
            .iter()
            .map(|plugin| {
                let version = plugin.version.clone();
                [format!("  {}", plugin.name), version.unwrap_or_else(|| "version unknown".into())]
            })
            .collect();
        doctor::print_unwrapped_table(out, &rows)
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
    location: &Location,
    config: &DdbConfig,
    nodes: &[NodeSpec],
    files: &BTreeMap<String, BTreeMap<String, String>>,
) -> Vec<String> {
    let copied_file =
        config.copied.as_ref().map(|copied_file| format!("{copied_file}. It is not used here"));
    let cfg_files = [&config.controller_cfg, &config.agent_cfg, &config.cluster_cfg];
    let separator_remarks = cfg_files.into_iter().flat_map(volume_separator_remarks);
    let key_warnings = config.key_case_warnings(&location.paths).into_iter();
    let key_remarks = key_warnings.map(|it| format!("{}: {}", it.subject, it.detail));
    // Without the node list, the files do not name all nodes.
    let has_node_list = matches!(config.nodes, Observed::Known(Some(_)));
    // A line that was not read may name the nodes that seem to be missing.
    let is_list_read = assess::is_read(config, &location.paths.nodes);
    let topology = topology_remark(nodes, files, has_node_list).filter(|_| is_list_read);
    let other_dirs = location.other_dirs.iter().map(|dir| {
        format!(
            "`{}` may have the files in use, and was not checked: name it to check those",
            dir.display()
        )
    });

    // A single controller prevents a rolling upgrade anyway, so other layout risks are left out.
    let risks = assess::layout(location, config, nodes).risks().into_iter();
    let risks = risks.filter(|_| single_controller_warning(nodes).is_none());
    let layout = risks.map(|it| [it.what, it.effect, it.remedy].join("; "));
    let line_remarks = separator_remarks.chain(key_remarks);
    other_dirs.chain(copied_file).chain(line_remarks).chain(topology).chain(layout).collect()
}

/// Remarks on `volumes` that seem to separate directories with colons, as in `PATH`, or with other
/// marks.
fn volume_separator_remarks(cfg: &Properties) -> Vec<String> {
    let has_wrong_separator = |folder: &&str| {
        folder.starts_with('/')
            && [":/", ";", "，", "；", "、"].iter().any(|mark| folder.contains(mark))
    };
    let folders = cfg.get_all("volumes").flat_map(|value| value.split(',').map(str::trim));
    let remark = |folder| {
        format!(
            "`volumes` has `{folder}`: DolphinDB takes this for one directory. Only `,` stands \
             between several"
        )
    };
    folders.filter(has_wrong_separator).map(remark).collect()
}

fn is_single_node(nodes: &[NodeSpec], files: &BTreeMap<String, BTreeMap<String, String>>) -> bool {
    nodes.is_empty() && files.values().filter_map(|it| it.get("mode")).any(|mode| mode == "single")
}

/// A remark if the topology prevents a rolling upgrade, whatever the other settings are.
fn topology_remark(
    nodes: &[NodeSpec],
    files: &BTreeMap<String, BTreeMap<String, String>>,
    has_node_list: bool,
) -> Option<String> {
    let count = |role| nodes.iter().filter(|node| node.role == role).count();
    if is_single_node(nodes, files) {
        return Some(
            "this is a single node, not a cluster: Grayfin does not upgrade it".to_owned(),
        );
    }
    if let Some(warning) = single_controller_warning(nodes) {
        return Some(warning.to_owned());
    }

    let has_workers = count(NodeRole::DataNode) + count(NodeRole::ComputeNode) > 0;
    (has_node_list && has_workers && count(NodeRole::DdbAgent) == 0).then(|| {
        "this cluster has no DolphinDB agents, which start data and compute nodes again: each of \
         these needs a systemd unit, named under `[installation.units]` in agent.toml"
            .to_owned()
    })
}

#[cfg(test)]
mod tests;
