//! Parses DolphinDB's own configuration files, without assuming more than they say.
//!
//! `cluster.nodes`, `controller.cfg`, `agent.cfg`, `cluster.cfg`. In a cluster with Raft the files
//! count only at the first start; the live configuration comes from the controllers
//! ([`crate::probe`] queries it). The files say which nodes to query, and which nodes belong to
//! this host.
//!
//! A line that cannot be parsed is reported with file and line number; the other lines still count.

mod key_case;
mod properties;

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    fmt,
    io::ErrorKind,
    net::{ToSocketAddrs, UdpSocket},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use grayfin_proto::wire::documents::DecodedText;
pub(crate) use grayfin_proto::wire::documents::FILE_MAX;
use grayfin_types::{
    Code, NodeAlias,
    host::{NodeSpec, Problem},
    ids::NodeRole,
    reason::Observed,
    text::lookalike_hint,
};

pub use self::properties::{Properties, effective_settings, expand_alias};
use crate::{
    files::{self, Hasher},
    host::NodeProcess,
};

/// File metadata that shows whether any of the four files has changed.
pub(crate) type ConfigStamp = [Option<(u64, u64, i64, i64)>; 4];

/// File timestamps have a granularity of some milliseconds.
const COARSE_S: i64 = 2;

/// Whether a change time (Unix seconds) is old enough that any later change gets a different one. A
/// file written just after it was read may keep the same timestamp.
pub(crate) fn is_timestamp_stable(changed_s: i64) -> bool {
    let now_s = i64::try_from(grayfin_proto::util::clock::system_ms() / 1_000).unwrap_or(i64::MAX);
    changed_s.saturating_add(COARSE_S) < now_s
}

/// The paths of the configuration files: next to the scripts, unless a running process was given
/// others.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigPaths {
    /// `cluster.nodes`.
    pub nodes: PathBuf,
    /// `controller.cfg`.
    pub controller: PathBuf,
    /// `agent.cfg`.
    pub ddb_agent: PathBuf,
    /// `cluster.cfg`.
    pub cluster: PathBuf,
}

impl ConfigPaths {
    /// The package's default paths.
    pub fn for_work_dir(work_dir: &Path) -> Self {
        Self::for_config_dir(&work_dir.join("config"))
    }

    /// All four files in one directory.
    pub fn for_config_dir(config: &Path) -> Self {
        Self {
            nodes: config.join("cluster.nodes"),
            controller: config.join("controller.cfg"),
            ddb_agent: config.join("agent.cfg"),
            cluster: config.join("cluster.cfg"),
        }
    }

    /// Reads the files' change stamp. `chmod` and `chown` count too: they may make a file readable.
    pub(crate) fn stamp(&self) -> ConfigStamp {
        [&self.nodes, &self.controller, &self.ddb_agent, &self.cluster].map(|path| {
            let metadata = std::fs::metadata(path).ok();
            metadata.map(|m| (m.ino(), m.size(), m.ctime(), m.ctime_nsec()))
        })
    }

    /// Adopts the paths that a process was started with; the others stay.
    pub(crate) fn update_from_process(&mut self, process: &NodeProcess) {
        let set = |path: &mut PathBuf, argument: &Option<PathBuf>| {
            if let Some(argument) = argument {
                path.clone_from(argument);
            }
        };
        match process.role {
            Some(NodeRole::Controller) => {
                set(&mut self.controller, &process.config);
                set(&mut self.nodes, &process.nodes_file);
                set(&mut self.cluster, &process.cluster_config);
            }
            Some(NodeRole::DdbAgent) => set(&mut self.ddb_agent, &process.config),
            Some(NodeRole::DataNode | NodeRole::ComputeNode) | None => {}
        }
    }
}

/// The parsed configuration files of one DolphinDB installation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DdbConfig {
    /// `cluster.nodes`; none where this host has none, as hosts without a controller may.
    pub nodes: Observed<Option<ConfiguredNodes>>,
    /// This host's controller.
    pub controller: Option<NodeAddress>,
    /// This host's DolphinDB agent.
    pub ddb_agent: Option<NodeAddress>,
    /// Controllers that `agent.cfg` names.
    pub known_controllers: Vec<NodeAddress>,
    /// `controller.cfg`.
    pub controller_cfg: Properties,
    /// `agent.cfg`.
    pub agent_cfg: Properties,
    /// `cluster.cfg`.
    pub cluster_cfg: Properties,
    /// Bad lines and unreadable files.
    pub problems: Vec<BadLine>,
    /// The problem, if any, that leaves it unclear which nodes belong to this host.
    pub unclear: Option<BadLine>,
    /// Files that are still the package's examples and say nothing about this cluster.
    pub unused: Vec<PathBuf>,
    /// A file that was copied from another host and describes a node of that one.
    pub copied: Option<ForeignConfig>,
    /// The check for copied files was conclusive, or not needed.
    pub(crate) is_certain: bool,
}

impl DdbConfig {
    /// Reads the files.
    pub fn load(paths: &ConfigPaths) -> Self {
        let (nodes, nodes_errors) = load_nodes(&paths.nodes);
        let (controller_cfg, mut controller_errors) = load_properties(&paths.controller);
        let (agent_cfg, mut agent_errors) = load_properties(&paths.ddb_agent);
        let (cluster_cfg, cluster_errors) = load_properties(&paths.cluster);
        report_if_empty(&paths.controller, &controller_cfg, &mut controller_errors);
        report_if_empty(&paths.ddb_agent, &agent_cfg, &mut agent_errors);

        let controller =
            parse_local_site(&paths.controller, &controller_cfg, &mut controller_errors);
        let ddb_agent = parse_local_site(&paths.ddb_agent, &agent_cfg, &mut agent_errors);
        let (listed_agent, known_controllers) =
            parse_sites(&paths.ddb_agent, &agent_cfg, &mut agent_errors);
        let ddb_agent = ddb_agent.or(listed_agent);

        // `unclear` is the first error that leaves open which nodes are local. An error in
        // `controller.cfg` or `agent.cfg` does so only if that node's address was not parsed.
        let unclear = nodes_errors
            .first()
            .or_else(|| controller_errors.first().filter(|_| controller.is_none()))
            .or_else(|| agent_errors.first().filter(|_| ddb_agent.is_none()))
            .cloned();
        let mut problems = [nodes_errors, controller_errors, agent_errors, cluster_errors].concat();
        // Only a controller reads `cluster.nodes` and `cluster.cfg`.
        if controller.is_some() {
            problems.extend(saved_as_txt(&paths.nodes));
            problems.extend(saved_as_txt(&paths.cluster));
        }

        let mut config = Self {
            nodes,
            controller,
            ddb_agent,
            known_controllers,
            controller_cfg,
            agent_cfg,
            cluster_cfg,
            problems,
            unclear,
            unused: Vec::new(),
            copied: None,
            is_certain: true,
        };
        ignore_examples(&mut config, paths);
        config
    }

    /// Every node that the files name.
    pub fn all_nodes(&self) -> Vec<NodeSpec> {
        let mut specs = match &self.nodes {
            Observed::Known(Some(nodes)) => nodes.nodes.clone(),
            Observed::Known(None) | Observed::Unknown(_) => Vec::new(),
        };
        let agent_knows_local_controller =
            self.controller.as_ref().is_some_and(|it| self.known_controllers.contains(it));
        if specs.is_empty() && agent_knows_local_controller {
            specs.extend(
                self.known_controllers.iter().map(|site| site.to_spec(NodeRole::Controller)),
            );
        }

        self.add_controllers(&mut specs);
        if let Some(site) = &self.ddb_agent
            && specs.iter().all(|node| node.alias != site.alias)
        {
            specs.push(site.to_spec(NodeRole::DdbAgent));
        }
        specs
    }

    /// Adds the controllers that a list of nodes lacks: with a single one `cluster.nodes` names
    /// none.
    pub fn add_controllers(&self, nodes: &mut Vec<NodeSpec>) {
        if let Some(site) = &self.controller
            && nodes.iter().all(|node| node.alias != site.alias)
        {
            nodes.push(site.to_spec(NodeRole::Controller));
        }
        if !nodes.iter().any(|node| node.role == NodeRole::Controller) {
            nodes.extend(
                self.known_controllers.iter().map(|site| site.to_spec(NodeRole::Controller)),
            );
        }
    }

    /// Whether a configured node belongs to this host: it has the address of this host's controller
    /// or DolphinDB agent, as the file writes it.
    pub fn is_local(&self, nodes: &[NodeSpec], spec: &NodeSpec) -> bool {
        [&self.controller, &self.ddb_agent].into_iter().flatten().any(|site| {
            let listed_node = nodes.iter().find(|node| node.alias == site.alias);
            spec.address == site.address
                || listed_node.is_some_and(|node| node.address == spec.address)
        })
    }
}

/// A message if the configured nodes show a cluster without high availability. In an HA cluster,
/// `cluster.nodes` and `sites` of `agent.cfg` name every controller.
pub fn single_controller_warning(nodes: &[NodeSpec]) -> Option<&'static str> {
    let controllers = nodes.iter().filter(|node| node.role == NodeRole::Controller).count();
    (controllers <= 1 && nodes.len() > controllers).then_some(
        "by these files the cluster has one DolphinDB controller, and stands still while that is \
         down: Grayfin upgrades clusters with three or more",
    )
}

/// A problem if this host has several controllers of one cluster. Each would have its own server
/// directory, and a host agent manages one directory per cluster.
pub fn shared_host_problem(local_nodes: &[NodeSpec]) -> Option<Problem> {
    let controllers: Vec<&NodeSpec> =
        local_nodes.iter().filter(|node| node.role == NodeRole::Controller).collect();
    let aliases: Vec<String> = controllers.iter().map(|it| format!("`{}`", it.alias)).collect();
    let addresses: BTreeSet<&str> = controllers.iter().map(|it| it.address.as_str()).collect();

    let detail = if addresses.len() > 1 {
        format!(
            "`controller.cfg` and `agent.cfg` of this host name different machines ({}), so that \
             it would have several DolphinDB controllers. If one of these files was copied from \
             another host, correct its `localSite`, or remove it if its node does not run here",
            addresses.into_iter().collect::<Vec<_>>().join(", ")
        )
    } else {
        "these DolphinDB controllers of one cluster have the same address: Grayfin does not \
         support that; give each controller a machine of its own"
            .to_owned()
    };
    (aliases.len() > 1).then(|| Problem {
        code: Code::SharedHost,
        subject: aliases.join(", "),
        detail,
    })
}

/// Notepad appends `.txt`, and Windows hides it.
fn saved_as_txt(path: &Path) -> Option<BadLine> {
    let txt_path = path.with_added_extension("txt");
    (!path.exists() && txt_path.exists()).then(|| {
        BadLine::unreadable_file(
            path,
            format!("it is missing, but `{}` is there: rename that", txt_path.display()),
        )
    })
}

/// Reads `cluster.nodes`.
fn load_nodes(path: &Path) -> (Observed<Option<ConfiguredNodes>>, Vec<BadLine>) {
    match read_config_file(path) {
        Ok(None) => (Observed::Known(None), Vec::new()),
        Ok(Some(text)) => {
            let (nodes, bad_lines) =
                ConfiguredNodes::parse_lenient(&path.display().to_string(), &text);
            (Observed::Known(Some(nodes)), bad_lines)
        }
        Err(error) => (Observed::Unknown(error.to_string()), vec![error]),
    }
}

/// Reads a `.cfg` file; a missing one is empty.
fn load_properties(path: &Path) -> (Properties, Vec<BadLine>) {
    match read_config_file(path) {
        Ok(None) => (Properties::default(), Vec::new()),
        Ok(Some(text)) => Properties::parse_lenient(&path.display().to_string(), &text),
        Err(error) => (Properties::default(), vec![error]),
    }
}

/// Returns a parsed site, or records its line as bad.
fn accept_site(
    path: &Path,
    parsed_site: Option<(usize, Result<NodeAddress, String>)>,
    bad_lines: &mut Vec<BadLine>,
) -> Option<NodeAddress> {
    let (line, site) = parsed_site?;
    site.map_err(|why| bad_lines.push(BadLine::new(&path.display().to_string(), line, why))).ok()
}

/// Adds an error if a node's file exists, but has neither settings nor bad lines.
fn report_if_empty(path: &Path, cfg: &Properties, bad_lines: &mut Vec<BadLine>) {
    if cfg.is_empty() && bad_lines.is_empty() && path.exists() {
        let why = "it is empty: its node would not start".to_owned();
        bad_lines.push(BadLine::unreadable_file(path, why));
    }
}

/// Reads `localSite`. An invalid one is added to `bad_lines`.
fn parse_local_site(
    path: &Path,
    cfg: &Properties,
    bad_lines: &mut Vec<BadLine>,
) -> Option<NodeAddress> {
    let (line, text) = cfg.get_with_line("localSite")?;
    accept_site(path, Some((line, NodeAddress::parse(text))), bad_lines)
}

fn digest_lines(lines: &BTreeSet<String>) -> String {
    let mut hasher = Hasher::default();
    for line in lines {
        hasher.update(line.as_bytes());
        hasher.update(b"\n");
    }
    hasher.finish()
}

/// Reads `controllerSite` and `sites` of `agent.cfg`: the DolphinDB agent itself, if `sites` begins
/// with it, and the controllers that it knows.
fn parse_sites(
    path: &Path,
    cfg: &Properties,
    bad_lines: &mut Vec<BadLine>,
) -> (Option<NodeAddress>, Vec<NodeAddress>) {
    let listed_sites = cfg.get_with_line("sites").into_iter().flat_map(|(line, sites)| {
        let items = sites.split(',').filter(|item| !item.trim().is_empty());
        items.map(move |item| (line, item, is_controller(item)))
    });
    let controller_site =
        cfg.get_with_line("controllerSite").map(|(line, item)| (line, item, true));

    let mut ddb_agent = None;
    let mut controllers = Vec::new();
    for (line, item, is_controller_site) in controller_site.into_iter().chain(listed_sites) {
        let Some(site) = accept_site(path, Some((line, parse_listed_site(item))), bad_lines) else {
            continue;
        };
        if !is_controller_site {
            ddb_agent = ddb_agent.or(Some(site));
        } else if !controllers.contains(&site) {
            controllers.push(site);
        }
    }
    (ddb_agent, controllers)
}

/// Parses one item of `sites`. It has at most five parts: more belong to another site.
fn parse_listed_site(item: &str) -> Result<NodeAddress, String> {
    if item.split(':').count() > 5 {
        return Err(with_hint(
            &format!("{} has several sites: put commas between them", quote_unless_secret(item)),
            item,
        ));
    }
    NodeAddress::parse(item).map_err(|why| with_hint(&why, item))
}

/// Adds that a text has a full-width or other lookalike character, if it does.
fn with_hint(why: &str, text: &str) -> String {
    lookalike_hint(text).map_or_else(|| why.to_owned(), |hint| format!("{why}; {hint}"))
}

/// `host:port:alias:controller[:voter]`.
fn is_controller(item: &str) -> bool {
    item.split(':').nth(3).and_then(parse_role) == Some(NodeRole::Controller)
}

/// Reads a text file; `None` if it does not exist.
fn read_config_file(path: &Path) -> Result<Option<DecodedText>, BadLine> {
    files::read_text(path, FILE_MAX)
        .map_err(|error| BadLine::unreadable_file(path, format!("it cannot be read: {error}")))
}

/// The nodes that `cluster.nodes` lists.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfiguredNodes {
    /// Every node that was parsed, in line order.
    pub nodes: Vec<NodeSpec>,
    /// SHA-256 over the sorted, trimmed lines without header, blanks and comments. Unknown if a
    /// line was invalid: the list may lack a node.
    pub digest: Observed<String>,
}

impl ConfiguredNodes {
    /// Parses the valid lines of the file, and returns the bad ones too.
    pub fn parse_lenient(file: &str, text: &DecodedText) -> (Self, Vec<BadLine>) {
        let starts_blank = text.text.lines().next().is_none_or(|line| line.trim().is_empty());
        let lines = text.text.lines();
        let (mut nodes, mut bad_lines) = Self::parse_lines(file, lines, text.guessed);
        if starts_blank {
            bad_lines.insert(0, BadLine::blank_first_line(file));
        }
        if let Some(first) = bad_lines.first() {
            nodes.digest = Observed::Unknown(first.to_string());
        }
        (nodes, bad_lines)
    }

    /// Parses a file in which every line must be valid.
    pub fn parse(file: &str, text: &str) -> Result<Self, BadLine> {
        let (nodes, bad_lines) =
            Self::parse_lenient(file, &DecodedText { text: text.to_owned(), guessed: false });
        bad_lines.into_iter().next().map_or(Ok(nodes), Err)
    }

    /// Parses lines that must all be valid; a header is not required.
    pub fn from_lines<'a>(
        file: &str,
        lines: impl Iterator<Item = &'a str>,
    ) -> Result<Self, BadLine> {
        let (nodes, bad_lines) = Self::parse_lines(file, lines, false);
        bad_lines.into_iter().next().map_or(Ok(nodes), Err)
    }

    /// The list that a file with these nodes would give.
    pub(crate) fn from_specs(source: &str, nodes: &[NodeSpec]) -> Result<Self, BadLine> {
        let lines = Vec::from_iter(nodes.iter().map(|node| node.config_line("")));
        Self::from_lines(source, lines.iter().map(String::as_str))
    }

    /// Parses `cluster.nodes`. The digest ignores comments, spacing and the order of the lines.
    fn parse_lines<'a>(
        file: &str,
        lines: impl Iterator<Item = &'a str>,
        is_encoding_guessed: bool,
    ) -> (Self, Vec<BadLine>) {
        let mut nodes: Vec<NodeSpec> = Vec::new();
        let mut bad_lines: Vec<BadLine> = Vec::new();
        let mut normalized_lines = BTreeSet::new();
        let mut aliases = BTreeSet::new();
        let mut is_first = true;
        for (index, line) in lines.enumerate() {
            let line = strip_node_comment(line);
            if line.is_empty() {
                continue;
            }

            let fields: Vec<&str> = line.split(',').map(str::trim).collect();
            let is_header = is_first
                && fields.first().is_some_and(|field| field.eq_ignore_ascii_case("localSite"));
            is_first = false;
            let has_second_site =
                fields.iter().skip(1).any(|field| field.matches(':').count() >= 2);
            if has_second_site {
                bad_lines.push(BadLine::new(
                    file,
                    index + 1,
                    "a line break is missing: each node needs a line of its own",
                ));
                continue;
            }
            if is_header {
                continue;
            }

            match parse_node(&fields, &aliases) {
                Ok(_) if is_encoding_guessed && !line.is_ascii() => {
                    bad_lines.push(BadLine::not_utf8(file, index + 1));
                }
                Ok(node) => {
                    aliases.insert(node.alias.clone());
                    nodes.push(node);
                    normalized_lines.insert(fields.join(",").trim_end_matches(',').to_owned());
                }
                Err(why) => bad_lines.push(BadLine::new(file, index + 1, with_hint(&why, line))),
            }
        }

        if nodes.is_empty() && bad_lines.is_empty() {
            bad_lines.push(BadLine::new(file, 1, "it names no node"));
        }

        (Self { nodes, digest: Observed::Known(digest_lines(&normalized_lines)) }, bad_lines)
    }
}

/// A line without its comment. No field can hold `//`, so that here it always begins one.
fn strip_node_comment(line: &str) -> &str {
    let line = strip_comment(line);
    line.split_once("//").map_or(line, |(content, _)| content).trim_end()
}

fn parse_node(fields: &[&str], used_aliases: &BTreeSet<NodeAlias>) -> Result<NodeSpec, String> {
    let field = |index: usize| fields.get(index).copied().unwrap_or_default();
    let site = NodeAddress::parse(field(0))?;
    let role = parse_role(field(1))
        .ok_or_else(|| format!("{} is not a mode", quote_unless_secret(field(1))))?;
    if used_aliases.contains(&site.alias) {
        return Err(format!("the alias `{}` is there twice", site.alias));
    }
    Ok(NodeSpec { compute_group: field(2).to_owned(), ..site.to_spec(role) })
}

// The example files of the vendor's package.
//
// They describe a cluster of one machine, `localhost`. Whoever sets up a larger one writes the
// files that a host needs and leaves the others as they came: `controller.cfg` on a host without a
// controller, `agent.cfg` beside a controller that is alone, `cluster.nodes` where only a DolphinDB
// agent runs. What they name is no node of the cluster.

/// Whether this is the address of the package's example files. No node on another machine can have
/// it.
pub(crate) fn is_example_address(address: &str) -> bool {
    address.eq_ignore_ascii_case("localhost") || address == "127.0.0.1"
}

/// Ignores the example files if other files describe a cluster of several machines.
fn ignore_examples(config: &mut DdbConfig, paths: &ConfigPaths) {
    let is_real = |site: &NodeAddress| !is_example_address(&site.address);
    let list = config.nodes.known().and_then(Option::as_ref);
    let is_list_real =
        list.is_some_and(|list| list.nodes.iter().any(|node| !is_example_address(&node.address)));
    // A bad line might name a real node, so a list with one is never taken for an example.
    let is_list_example = !is_list_real && list.is_some_and(|list| list.digest.known().is_some());

    let is_agent_real = config.ddb_agent.iter().chain(&config.known_controllers).any(is_real);
    let is_controller_real = config.controller.as_ref().is_some_and(is_real);
    let example_controller = config.controller.as_ref().filter(|site| !is_real(site));
    let is_single_machine = !is_list_real && !is_agent_real && !is_controller_real;
    // A real `agent.cfg` may name the controller by its example address. The example files are
    // then in use.
    let uses_example_controller = is_agent_real
        && example_controller.is_some_and(|site| config.known_controllers.contains(site));
    if is_single_machine || uses_example_controller {
        return;
    }

    if is_list_example {
        config.nodes = Observed::Known(None);
        config.unused.push(paths.nodes.clone());
    }
    if example_controller.is_some() {
        config.controller = None;
        config.controller_cfg = Properties::default();
        config.unused.push(paths.controller.clone());
    }
    if !is_agent_real && config.ddb_agent.is_some() {
        config.ddb_agent = None;
        config.known_controllers.clear();
        config.agent_cfg = Properties::default();
        config.unused.push(paths.ddb_agent.clone());
    }
}

/// `host:port:alias`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeAddress {
    /// Host name or address.
    pub address: String,
    /// The port that the node listens on.
    pub port: u16,
    /// The node's name in its cluster.
    pub alias: NodeAlias,
}

impl NodeAddress {
    /// Parses `host:port:alias`, and ignores further parts. Also ignores a trailing role, which is
    /// there if somebody has copied a whole line of `cluster.nodes`:
    /// `localSite=10.0.0.1:8901:agent1,agent`.
    pub fn parse(text: &str) -> Result<Self, String> {
        let site_and_role = text.rsplit_once(',').filter(|(_, role)| parse_role(role).is_some());
        let site = site_and_role.map_or(text, |(site, _)| site);
        let mut parts = site.trim().split(':').map(str::trim);
        let (Some(address), Some(port), Some(alias)) = (parts.next(), parts.next(), parts.next())
        else {
            return Err(format!("{} is not host:port:alias", quote_unless_secret(text)));
        };

        if address.is_empty() {
            return Err(format!("{} has no host", quote_unless_secret(text)));
        }
        if !address.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_')) {
            return Err(format!(
                "{} is not the name or address of a host",
                quote_unless_secret(address)
            ));
        }

        let port = port.parse().ok().filter(|port| *port != 0);
        let port = port.ok_or_else(|| format!("{} has no port", quote_unless_secret(text)))?;
        let alias = NodeAlias::new(alias).map_err(|_| {
            format!(
                "{} is not an alias: use letters, digits, `.`, `_` and `-`",
                quote_unless_secret(alias)
            )
        })?;
        Ok(Self { address: address.to_owned(), port, alias })
    }

    /// The node at this address, with the given role.
    pub fn to_spec(&self, role: NodeRole) -> NodeSpec {
        NodeSpec {
            alias: self.alias.clone(),
            role,
            address: self.address.clone(),
            port: self.port,
            compute_group: String::new(),
        }
    }
}

/// Parses a role as DolphinDB writes it.
pub fn parse_role(word: &str) -> Option<NodeRole> {
    match word.trim().to_ascii_lowercase().as_str() {
        "controller" => Some(NodeRole::Controller),
        "agent" => Some(NodeRole::DdbAgent),
        "datanode" => Some(NodeRole::DataNode),
        "computenode" => Some(NodeRole::ComputeNode),
        _ => None,
    }
}

/// The most characters of a line that an error quotes.
const QUOTED_MAX: usize = 80;

/// A bad line of a configuration, or a file of which nothing can be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{file}`{}: {why}", line.map(|line| format!(" line {line}")).unwrap_or_default())]
pub struct BadLine {
    /// The file, or the source of the response.
    pub file: String,
    /// Line, from 1; none for the whole file.
    pub line: Option<usize>,
    /// What is wrong.
    pub why: String,
}

impl BadLine {
    fn new(file: &str, line: usize, why: impl Into<String>) -> Self {
        Self { file: file.to_owned(), line: Some(line), why: why.into() }
    }

    pub(crate) fn unreadable_file(file: &Path, why: String) -> Self {
        Self { file: file.display().to_string(), line: None, why }
    }

    fn blank_first_line(file: &str) -> Self {
        Self::new(
            file,
            1,
            "the first line is blank: DolphinDB takes the file for empty; remove the line",
        )
    }

    fn not_utf8(file: &str, line: usize) -> Self {
        let why = "it has letters that are not UTF-8, so that they may be read as others: save \
                   the file as UTF-8";
        Self::new(file, line, why)
    }

    /// Converts it into a problem for an operator to fix.
    pub fn to_problem(&self) -> Problem {
        Problem {
            code: Code::ConfigUnreadable,
            subject: match self.line {
                Some(line) => format!("{}:{line}", self.file),
                None => self.file.clone(),
            },
            detail: self.why.clone(),
        }
    }
}

/// Whether the value of a key must be redacted: `s3SecretAccessKey`,
/// `clusterReplicationExecutionPassword`.
pub fn is_secret(key: &str) -> bool {
    let key = key.to_ascii_lowercase();
    key.contains("secret") || key.contains("accesskey") || key.ends_with("password")
}

/// Quotes a part of a line, unless it may hold a secret.
fn quote_unless_secret(text: &str) -> String {
    if text.split([' ', '=', ':']).any(is_secret) {
        return "what stands there".to_owned();
    }
    match text.char_indices().nth(QUOTED_MAX) {
        Some((end, _)) => format!("`{}…`", text.get(..end).unwrap_or_default()),
        None => format!("`{text}`"),
    }
}

/// Strips a comment and trims the rest.
///
/// `//` or `#` starts a comment at the start of a line or after whitespace. It also starts one
/// directly after a number or a `host:port:alias`. Elsewhere it belongs to the value:
/// `file:///disk1`, `/disk1//data`.
fn strip_comment(line: &str) -> &str {
    let line = line.trim();
    let starts_comment = |index: usize| {
        let before = line.get(..index).unwrap_or_default();
        let value = before.rsplit_once('=').map_or(before, |(_, value)| value).trim();
        before.ends_with(char::is_whitespace)
            || before.is_empty()
            || value.parse::<f64>().is_ok()
            || NodeAddress::parse(value).is_ok()
    };

    let marks = line.char_indices().filter(|(index, letter)| {
        *letter == '#' || line.get(*index..).is_some_and(|rest| rest.starts_with("//"))
    });
    let comment_start = marks.map(|(index, _)| index).find(|index| starts_comment(*index));
    comment_start.and_then(|index| line.get(..index)).unwrap_or(line).trim_end()
}

// Files copied from another host.
//
// A new host is often cloned from an old one: its whole directory is copied, and only the file of
// the node that will run there is rewritten. The others still name the old host, whose nodes are
// not here.

/// The controller and DolphinDB agent whose processes were seen here, each with its site if known.
pub(crate) type SeenSites = BTreeMap<NodeRole, Option<NodeAddress>>;

/// A configuration file that describes a node of another host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForeignConfig {
    /// `controller.cfg` or `agent.cfg`.
    pub file: PathBuf,
    pub address: String,
}

impl fmt::Display for ForeignConfig {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let file = self.file.display();
        write!(out, "`{file}` was copied from another host: its node is at {}", self.address)
    }
}

/// Whether an address belongs to this machine; `None` if that cannot be determined now.
pub(crate) fn is_local_address(address: &str) -> Option<bool> {
    // Only an address of this machine can be bound. Nothing is sent.
    let can_bind = |socket_address| match UdpSocket::bind(socket_address) {
        Ok(_) => Some(true),
        Err(error) if error.kind() == ErrorKind::AddrNotAvailable => Some(false),
        Err(_) => None,
    };
    let results: Vec<Option<bool>> = (address, 0).to_socket_addrs().ok()?.map(can_bind).collect();
    if results.contains(&Some(true)) {
        return Some(true);
    }
    (!results.is_empty() && !results.contains(&None)).then_some(false)
}

impl DdbConfig {
    /// Prefers the addresses of observed processes to those in the files, and ignores a
    /// `controller.cfg` or `agent.cfg` that was copied from another machine.
    ///
    /// A file counts as copied if its node was not seen, its address is not local, and the other
    /// file belongs to this machine. In doubt the file is kept, because its node may just be down.
    pub(crate) fn reconcile_with_processes(
        &mut self,
        paths: &ConfigPaths,
        process_sites: &SeenSites,
        is_local: &dyn Fn(&str) -> Option<bool>,
    ) {
        for (role, local_site) in [
            (NodeRole::Controller, &mut self.controller),
            (NodeRole::DdbAgent, &mut self.ddb_agent),
        ] {
            if let Some(Some(site)) = process_sites.get(&role) {
                *local_site = Some(site.clone());
            }
        }

        self.ignore_copied_file(paths, process_sites, is_local);
    }

    /// If `controller.cfg` and `agent.cfg` name different machines, forgets the one that is of
    /// another machine. Sets `is_certain` to whether `is_local` could answer each time.
    fn ignore_copied_file(
        &mut self,
        paths: &ConfigPaths,
        process_sites: &SeenSites,
        is_local: &dyn Fn(&str) -> Option<bool>,
    ) {
        let (Some(controller), Some(agent)) = (&self.controller, &self.ddb_agent) else { return };
        let controller = self.address_of(controller);
        let agent = self.address_of(agent);
        if controller == agent {
            return;
        }

        let is_certain = Cell::new(true);
        let check_local_noting_doubt = |address: &str| {
            let result = is_local(address);
            is_certain.set(is_certain.get() && result.is_some());
            result
        };
        let is_foreign = |role, address: &str, other_role, other_address: &str| {
            let is_other_here = || {
                process_sites.contains_key(&other_role)
                    || check_local_noting_doubt(other_address) == Some(true)
            };
            !process_sites.contains_key(&role)
                && check_local_noting_doubt(address) == Some(false)
                && is_other_here()
        };

        if is_foreign(NodeRole::Controller, &controller, NodeRole::DdbAgent, &agent) {
            self.controller = None;
            self.controller_cfg = Properties::default();
            self.copied =
                Some(ForeignConfig { file: paths.controller.clone(), address: controller });
        } else if is_foreign(NodeRole::DdbAgent, &agent, NodeRole::Controller, &controller) {
            // The controllers that the file names still belong to the cluster.
            self.ddb_agent = None;
            self.agent_cfg = Properties::default();
            self.copied = Some(ForeignConfig { file: paths.ddb_agent.clone(), address: agent });
        }
        self.is_certain = is_certain.get();
    }

    /// The address of a node in `cluster.nodes`, which the cluster uses; else the one that its own
    /// file gives.
    fn address_of(&self, site: &NodeAddress) -> String {
        let listed_node = match &self.nodes {
            Observed::Known(Some(nodes)) => nodes.nodes.iter().find(|it| it.alias == site.alias),
            Observed::Known(None) | Observed::Unknown(_) => None,
        };
        listed_node.map_or_else(|| site.address.clone(), |node| node.address.clone())
    }
}

#[cfg(test)]
mod testing;

#[cfg(test)]
mod tests;
