//! Parses DolphinDB's own configuration files, without assuming more than they say.
//!
//! `cluster.nodes`, `controller.cfg`, `agent.cfg`, `cluster.cfg`. In a cluster with Raft the files count only at the
//! first start; the live configuration comes from the controllers ([`crate::probe`] queries it). The files say which
//! nodes to query, and which nodes belong to this host.
//!
//! A line that cannot be parsed is reported with file and line number; the other lines still count.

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

use grayfin_proto::documents::DecodedText;
pub(crate) use grayfin_proto::documents::FILE_MAX;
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

/// Whether a change time (Unix seconds) is old enough that any later change gets a different one. A file written just
/// after it was read may keep the same timestamp.
pub(crate) fn is_timestamp_stable(changed_s: i64) -> bool {
    let now_s = i64::try_from(grayfin_proto::clock::system_ms() / 1_000).unwrap_or(i64::MAX);
    changed_s.saturating_add(COARSE_S) < now_s
}

/// The paths of the configuration files: next to the scripts, unless a running process was given others.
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
            let found = std::fs::metadata(path).ok();
            found.map(|m| (m.ino(), m.size(), m.ctime(), m.ctime_nsec()))
        })
    }

    /// Adopts the paths that a process was started with; the others stay.
    pub(crate) fn update_from_process(&mut self, process: &NodeProcess) {
        let set = |place: &mut PathBuf, told: &Option<PathBuf>| {
            if let Some(told) = told {
                place.clone_from(told);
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
    pub fn load(places: &ConfigPaths) -> Self {
        let (nodes, in_nodes) = load_nodes(&places.nodes);
        let (controller_cfg, mut in_controller) = load_properties(&places.controller);
        let (agent_cfg, mut in_agent) = load_properties(&places.ddb_agent);
        let (cluster_cfg, in_cluster) = load_properties(&places.cluster);
        for (path, cfg, bad) in [
            (&places.controller, &controller_cfg, &mut in_controller),
            (&places.ddb_agent, &agent_cfg, &mut in_agent),
        ] {
            if cfg.is_empty() && bad.is_empty() && path.exists() {
                bad.push(BadLine::unreadable_file(
                    path,
                    "it is empty: its node would not start".to_owned(),
                ));
            }
        }
        let own = |path: &Path, cfg: &Properties, bad: &mut Vec<BadLine>| {
            let found =
                cfg.get_with_line("localSite").map(|(line, text)| (line, NodeAddress::parse(text)));
            accept_site(path, found, bad)
        };
        let controller = own(&places.controller, &controller_cfg, &mut in_controller);
        let ddb_agent = own(&places.ddb_agent, &agent_cfg, &mut in_agent);
        let (first, known_controllers) = parse_sites(&places.ddb_agent, &agent_cfg, &mut in_agent);
        let ddb_agent = ddb_agent.or(first);
        // If the file's own site was parsed, other bad lines do not affect which nodes are local.
        let unclear = in_nodes
            .first()
            .or_else(|| in_controller.first().filter(|_| controller.is_none()))
            .or_else(|| in_agent.first().filter(|_| ddb_agent.is_none()))
            .cloned();
        let mut problems = [in_nodes, in_controller, in_agent, in_cluster].concat();
        // Only a controller reads these two.
        let needed = [&places.nodes, &places.cluster].into_iter().filter(|_| controller.is_some());
        problems.extend(needed.filter_map(|path| saved_as_txt(path)));
        let mut configured = Self {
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
        ignore_examples(&mut configured, places);
        configured
    }

    /// Every node that the files name.
    pub fn all_nodes(&self) -> Vec<NodeSpec> {
        let mut all = match &self.nodes {
            Observed::Known(Some(nodes)) => nodes.nodes.clone(),
            Observed::Known(None) | Observed::Unknown(_) => Vec::new(),
        };
        let is_in_sites =
            self.controller.as_ref().is_some_and(|it| self.known_controllers.contains(it));
        if all.is_empty() && is_in_sites {
            all.extend(
                self.known_controllers.iter().map(|site| site.to_spec(NodeRole::Controller)),
            );
        }
        self.add_controllers(&mut all);
        if let Some(site) = &self.ddb_agent
            && all.iter().all(|node| node.alias != site.alias)
        {
            all.push(site.to_spec(NodeRole::DdbAgent));
        }
        all
    }

    /// Adds the controllers that a list of nodes lacks: with a single one `cluster.nodes` names none.
    pub fn add_controllers(&self, all: &mut Vec<NodeSpec>) {
        if let Some(site) = &self.controller
            && all.iter().all(|node| node.alias != site.alias)
        {
            all.push(site.to_spec(NodeRole::Controller));
        }
        if !all.iter().any(|node| node.role == NodeRole::Controller) {
            all.extend(
                self.known_controllers.iter().map(|site| site.to_spec(NodeRole::Controller)),
            );
        }
    }

    /// Whether a configured node belongs to this host: it has the address of this host's controller or DolphinDB agent,
    /// as the file writes it.
    pub fn is_local(&self, all: &[NodeSpec], spec: &NodeSpec) -> bool {
        [&self.controller, &self.ddb_agent].into_iter().flatten().any(|site| {
            let listed = all.iter().find(|node| node.alias == site.alias);
            spec.address == site.address || listed.is_some_and(|node| node.address == spec.address)
        })
    }
}

/// A message if the configured nodes show a cluster without high availability. In an HA cluster, `cluster.nodes` and
/// `sites` of `agent.cfg` name every controller.
pub fn single_controller_warning(nodes: &[NodeSpec]) -> Option<&'static str> {
    let controllers = nodes.iter().filter(|node| node.role == NodeRole::Controller).count();
    (controllers <= 1 && nodes.len() > controllers).then_some(
        "by these files the cluster has one DolphinDB controller, and stands still while that is down: Grayfin upgrades clusters with three or more",
    )
}

/// A problem if this host has several controllers of one cluster. Each would have its own server directory, and a host
/// agent manages one directory per cluster.
pub fn shared_host_problem(own: &[NodeSpec]) -> Option<Problem> {
    let controllers: Vec<&NodeSpec> =
        own.iter().filter(|node| node.role == NodeRole::Controller).collect();
    let aliases: Vec<String> = controllers.iter().map(|it| format!("`{}`", it.alias)).collect();
    let addresses: BTreeSet<&str> = controllers.iter().map(|it| it.address.as_str()).collect();
    let detail = if addresses.len() > 1 {
        format!(
            "`controller.cfg` and `agent.cfg` of this host name different machines ({}), so that it would have several \
             DolphinDB controllers. If one of these files was copied from another host, correct its `localSite`, or \
             remove it if its node does not run here",
            addresses.into_iter().collect::<Vec<_>>().join(", ")
        )
    } else {
        "these DolphinDB controllers of one cluster have the same address: Grayfin does not support that; give each controller a machine of its own".to_owned()
    };
    (aliases.len() > 1).then(|| Problem {
        code: Code::SharedHost,
        subject: aliases.join(", "),
        detail,
    })
}

/// Notepad appends `.txt`, and Windows hides it.
fn saved_as_txt(path: &Path) -> Option<BadLine> {
    let saved = path.with_added_extension("txt");
    (!path.exists() && saved.exists()).then(|| {
        BadLine::unreadable_file(
            path,
            format!("it is missing, but `{}` is there: rename that", saved.display()),
        )
    })
}

/// Reads `cluster.nodes`.
fn load_nodes(path: &Path) -> (Observed<Option<ConfiguredNodes>>, Vec<BadLine>) {
    match read_config_file(path) {
        Ok(None) => (Observed::Known(None), Vec::new()),
        Ok(Some(text)) => {
            let (nodes, bad) = ConfiguredNodes::parse_lenient(&path.display().to_string(), &text);
            (Observed::Known(Some(nodes)), bad)
        }
        Err(unread) => (Observed::Unknown(unread.to_string()), vec![unread]),
    }
}

/// Reads a `.cfg` file; a missing one is empty.
fn load_properties(path: &Path) -> (Properties, Vec<BadLine>) {
    match read_config_file(path) {
        Ok(None) => (Properties::default(), Vec::new()),
        Ok(Some(text)) => Properties::parse_lenient(&path.display().to_string(), &text),
        Err(unread) => (Properties::default(), vec![unread]),
    }
}

/// Returns a parsed site, or records its line as bad.
fn accept_site(
    path: &Path,
    found: Option<(usize, Result<NodeAddress, String>)>,
    bad: &mut Vec<BadLine>,
) -> Option<NodeAddress> {
    let (line, site) = found?;
    site.map_err(|why| bad.push(BadLine::new(&path.display().to_string(), line, why))).ok()
}

/// Reads `controllerSite` and `sites` of `agent.cfg`: the DolphinDB agent itself, if `sites` begins
/// with it, and the controllers that it knows.
fn parse_sites(
    path: &Path,
    cfg: &Properties,
    bad: &mut Vec<BadLine>,
) -> (Option<NodeAddress>, Vec<NodeAddress>) {
    let listed = cfg.get_with_line("sites").into_iter().flat_map(|(line, sites)| {
        let items = sites.split(',').filter(|item| !item.trim().is_empty());
        items.map(move |item| (line, item, is_controller(item)))
    });
    let single = cfg.get_with_line("controllerSite").map(|(line, item)| (line, item, true));
    let (mut own, mut controllers) = (None, Vec::new());
    for (line, item, controller) in single.into_iter().chain(listed) {
        let Some(site) = accept_site(path, Some((line, parse_listed_site(item))), bad) else {
            continue;
        };
        if !controller {
            own = own.or(Some(site));
        } else if !controllers.contains(&site) {
            controllers.push(site);
        }
    }
    (own, controllers)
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
    /// SHA-256 over the sorted, trimmed lines without header, blanks and comments. Unknown if a line was invalid: the
    /// list may lack a node.
    pub digest: Observed<String>,
}

impl ConfiguredNodes {
    /// Parses the valid lines of the file, and returns the bad ones too.
    pub fn parse_lenient(file: &str, text: &DecodedText) -> (Self, Vec<BadLine>) {
        let blank_first = text.text.lines().next().is_none_or(|line| line.trim().is_empty());
        let lines = text.text.lines();
        let (mut read, mut bad) = Self::parse_lines(file, lines, text.guessed);
        if blank_first {
            bad.insert(0, BadLine::blank_first_line(file));
        }
        if let Some(first) = bad.first() {
            read.digest = Observed::Unknown(first.to_string());
        }
        (read, bad)
    }

    /// Parses a file in which every line must be valid.
    pub fn parse(file: &str, text: &str) -> Result<Self, BadLine> {
        let (read, bad) =
            Self::parse_lenient(file, &DecodedText { text: text.to_owned(), guessed: false });
        bad.into_iter().next().map_or(Ok(read), Err)
    }

    /// Parses lines that must all be valid; a header is not required.
    pub fn from_lines<'a>(
        file: &str,
        lines: impl Iterator<Item = &'a str>,
    ) -> Result<Self, BadLine> {
        let (read, bad) = Self::parse_lines(file, lines, false);
        bad.into_iter().next().map_or(Ok(read), Err)
    }

    /// The list that a file with these nodes would give.
    pub(crate) fn from_specs(source: &str, nodes: &[NodeSpec]) -> Result<Self, BadLine> {
        let lines = Vec::from_iter(nodes.iter().map(|node| node.config_line("")));
        Self::from_lines(source, lines.iter().map(String::as_str))
    }

    fn parse_lines<'a>(
        file: &str,
        lines: impl Iterator<Item = &'a str>,
        guessed: bool,
    ) -> (Self, Vec<BadLine>) {
        let (mut nodes, mut bad): (Vec<NodeSpec>, Vec<BadLine>) = (Vec::new(), Vec::new());
        let (mut normal, mut aliases, mut first) = (BTreeSet::new(), BTreeSet::new(), true);
        for (at, line) in lines.enumerate() {
            let line = strip_node_comment(line);
            if line.is_empty() {
                continue;
            }
            let fields: Vec<&str> = line.split(',').map(str::trim).collect();
            let header = std::mem::take(&mut first)
                && fields.first().is_some_and(|field| field.eq_ignore_ascii_case("localSite"));
            if fields.iter().skip(1).any(|field| field.matches(':').count() >= 2) {
                bad.push(BadLine::new(
                    file,
                    at + 1,
                    "a line break is missing: each node needs a line of its own",
                ));
                continue;
            }
            if header {
                continue;
            }
            match parse_node(&fields, &aliases) {
                Ok(_) if guessed && !line.is_ascii() => bad.push(BadLine::not_utf8(file, at + 1)),
                Ok(node) => {
                    aliases.insert(node.alias.clone());
                    nodes.push(node);
                    normal.insert(fields.join(",").trim_end_matches(',').to_owned());
                }
                Err(why) => bad.push(BadLine::new(file, at + 1, with_hint(&why, line))),
            }
        }
        if nodes.is_empty() && bad.is_empty() {
            bad.push(BadLine::new(file, 1, "it names no node"));
        }
        let mut hasher = Hasher::default();
        for line in normal {
            hasher.update(line.as_bytes());
            hasher.update(b"\n");
        }
        (Self { nodes, digest: Observed::Known(hasher.finish()) }, bad)
    }
}

/// A line without its comment. No field can hold `//`, so that here it always begins one.
fn strip_node_comment(line: &str) -> &str {
    let line = strip_comment(line);
    line.split_once("//").map_or(line, |(said, _)| said).trim_end()
}

fn parse_node(fields: &[&str], before: &BTreeSet<NodeAlias>) -> Result<NodeSpec, String> {
    let field = |at: usize| fields.get(at).copied().unwrap_or_default();
    let site = NodeAddress::parse(field(0))?;
    let role = parse_role(field(1))
        .ok_or_else(|| format!("{} is not a mode", quote_unless_secret(field(1))))?;
    if before.contains(&site.alias) {
        return Err(format!("the alias `{}` is there twice", site.alias));
    }
    Ok(NodeSpec { compute_group: field(2).to_owned(), ..site.to_spec(role) })
}

// The example files of the vendor's package.
//
// They describe a cluster of one machine, `localhost`. Whoever sets up a larger one writes the files
// that a host needs and leaves the others as they came: `controller.cfg` on a host without a
// controller, `agent.cfg` beside a controller that is alone, `cluster.nodes` where only a DolphinDB
// agent runs. What they name is no node of the cluster.

/// Whether this is the address of the package's example files. No node on another machine can have it.
fn is_example_address(address: &str) -> bool {
    address.eq_ignore_ascii_case("localhost") || address == "127.0.0.1"
}

/// Ignores the example files if other files describe a cluster of several machines.
fn ignore_examples(configured: &mut DdbConfig, places: &ConfigPaths) {
    let real = |site: &NodeAddress| !is_example_address(&site.address);
    let listed = match &configured.nodes {
        Observed::Known(Some(nodes)) => {
            let real = nodes.nodes.iter().any(|node| !is_example_address(&node.address));
            // The examples have no bad line, and a bad line might name a real node.
            (real || nodes.digest.known().is_some()).then_some(real)
        }
        Observed::Known(None) | Observed::Unknown(_) => None,
    };
    let by_agent = configured.ddb_agent.iter().chain(&configured.known_controllers).any(real);
    let by_controller = configured.controller.as_ref().is_some_and(real);
    let on_one_machine = listed != Some(true) && !by_agent && !by_controller;
    // Its own `agent.cfg` may give the machine's address, and name the controller as the examples do.
    let named = by_agent
        && configured
            .controller
            .as_ref()
            .is_some_and(|site| !real(site) && configured.known_controllers.contains(site));
    if on_one_machine || named {
        return;
    }
    let unused = &mut configured.unused;
    let mut leave_out = |path: &Path| unused.push(path.to_owned());
    if listed == Some(false) {
        configured.nodes = Observed::Known(None);
        leave_out(&places.nodes);
    }
    if configured.controller.as_ref().is_some_and(|site| !real(site)) {
        configured.controller = None;
        configured.controller_cfg = Properties::default();
        leave_out(&places.controller);
    }
    if !by_agent && configured.ddb_agent.is_some() {
        configured.ddb_agent = None;
        configured.known_controllers.clear();
        configured.agent_cfg = Properties::default();
        leave_out(&places.ddb_agent);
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
    /// Parses `host:port:alias`; more parts after them are ignored. So is the node's role where a site has copied its whole
    /// line of `cluster.nodes`: `localSite=10.0.0.1:8901:agent1,agent`.
    pub fn parse(text: &str) -> Result<Self, String> {
        let copied = text.rsplit_once(',').filter(|(_, word)| parse_role(word).is_some());
        let site = copied.map_or(text, |(site, _)| site);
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

    fn unreadable_file(file: &Path, why: String) -> Self {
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
        let why = "it has letters that are not UTF-8, so that they may be read as others: save the file as UTF-8";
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

/// Whether the value of a key must be redacted: `s3SecretAccessKey`, `clusterReplicationExecutionPassword`.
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
/// `//` or `#` starts a comment at the start of a line or after whitespace. After a number or a site it also does
/// without whitespace; elsewhere it belongs to the value: `file:///disk1`, `/disk1//data`.
fn strip_comment(line: &str) -> &str {
    let line = line.trim();
    let begins = |at: usize| {
        let before = line.get(..at).unwrap_or_default();
        let value = before.rsplit_once('=').map_or(before, |(_, value)| value).trim();
        before.ends_with(char::is_whitespace)
            || before.is_empty()
            || value.parse::<f64>().is_ok()
            || NodeAddress::parse(value).is_ok()
    };
    let marks = line.char_indices().filter(|(at, letter)| {
        *letter == '#' || line.get(*at..).is_some_and(|rest| rest.starts_with("//"))
    });
    let comment = marks.map(|(at, _)| at).find(|at| begins(*at));
    comment.and_then(|at| line.get(..at)).unwrap_or(line).trim_end()
}

// Files copied from another host.
//
// A new host is often cloned from an old one: its whole directory is copied, and only the file of the node that will
// run there is rewritten. The others still name the old host, whose nodes are not here.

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
    let bound = |place| match UdpSocket::bind(place) {
        Ok(_) => Some(true),
        Err(error) if error.kind() == ErrorKind::AddrNotAvailable => Some(false),
        Err(_) => None,
    };
    let found: Vec<Option<bool>> = (address, 0).to_socket_addrs().ok()?.map(bound).collect();
    if found.contains(&Some(true)) {
        return Some(true);
    }
    (!found.is_empty() && !found.contains(&None)).then_some(false)
}

impl DdbConfig {
    /// Trusts the processes that were seen. Ignores a file whose node was not seen, if its address is another machine's
    /// and the other file belongs to this one. In doubt the file counts: nodes of this host that are currently down
    /// still belong to it.
    pub(crate) fn reconcile_with_processes(
        &mut self,
        places: &ConfigPaths,
        seen: &SeenSites,
        is_here: &dyn Fn(&str) -> Option<bool>,
    ) {
        for (role, own) in [
            (NodeRole::Controller, &mut self.controller),
            (NodeRole::DdbAgent, &mut self.ddb_agent),
        ] {
            if let Some(Some(site)) = seen.get(&role) {
                *own = Some(site.clone());
            }
        }
        let (Some(controller), Some(agent)) = (&self.controller, &self.ddb_agent) else { return };
        let (controller, agent) = (self.address_of(controller), self.address_of(agent));
        if controller == agent {
            return;
        }
        let asked = Cell::new(true);
        let is_here = |address: &str| {
            let told = is_here(address);
            asked.set(asked.get() && told.is_some());
            told
        };
        let is_anothers = |role, own: &str, other_role, other: &str| {
            !seen.contains_key(&role)
                && is_here(own) == Some(false)
                && (seen.contains_key(&other_role) || is_here(other) == Some(true))
        };
        if is_anothers(NodeRole::Controller, &controller, NodeRole::DdbAgent, &agent) {
            self.controller = None;
            self.controller_cfg = Properties::default();
            self.copied =
                Some(ForeignConfig { file: places.controller.clone(), address: controller });
        } else if is_anothers(NodeRole::DdbAgent, &agent, NodeRole::Controller, &controller) {
            // The controllers that the file names still belong to the cluster.
            self.ddb_agent = None;
            self.agent_cfg = Properties::default();
            self.copied = Some(ForeignConfig { file: places.ddb_agent.clone(), address: agent });
        }
        self.is_certain = asked.get();
    }

    /// The address of a node in `cluster.nodes`, which the cluster uses; else the one that its own file gives.
    fn address_of(&self, site: &NodeAddress) -> String {
        let listed = match &self.nodes {
            Observed::Known(Some(nodes)) => nodes.nodes.iter().find(|it| it.alias == site.alias),
            Observed::Known(None) | Observed::Unknown(_) => None,
        };
        listed.map_or_else(|| site.address.clone(), |node| node.address.clone())
    }
}

#[cfg(test)]
mod testing;

#[cfg(test)]
mod tests;
