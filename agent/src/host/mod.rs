//! The nodes of this host according to the kernel and their files, without querying them.
//!
//! A process is matched to a node by its own command line and files, never by its name. Where these
//! are not enough, its port or its log file decides.

pub mod config_files;
pub(crate) mod exits;
pub(crate) mod homes;
pub mod logs;
pub(crate) mod moved;
pub(crate) mod other_tools;
pub(crate) mod ports;
pub(crate) mod site_paths;
pub(crate) mod software;
pub mod state_dirs;

use std::path::{Path, PathBuf};

use grayfin_proto::net::client::error_chain;
use grayfin_types::{
    NodeAlias,
    host::{NodeSpec, ProcessIdentity, ProcessState},
    ids::NodeRole,
};

use self::{
    config_files::{FILE_MAX, NodeAddress, Properties, parse_role},
    state_dirs::{BackupSource, NodeSource},
};
use crate::{
    config::Installation,
    files,
    process::{
        installation::{InstallationProcess, server_processes},
        permissions::readable_by,
        units::UnitDefinition,
    },
};

/// A DolphinDB process of the installation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeProcess {
    pub identity: ProcessIdentity,
    /// Its role, from `-mode`.
    pub role: Option<NodeRole>,
    /// Its alias, from `-localSite`, its configuration file, or for data and compute nodes the
    /// last part of `-home`.
    pub alias: Option<NodeAlias>,
    /// Where it listens, where its command line or file says so.
    pub site: Option<NodeAddress>,
    /// `-home`, absolute.
    pub home: Option<PathBuf>,
    /// `-logFile`, absolute.
    pub log: Option<PathBuf>,
    /// `-config`, absolute.
    pub config: Option<PathBuf>,
    /// `-nodesFile`, absolute.
    pub nodes_file: Option<PathBuf>,
    /// `-clusterConfig`, absolute.
    pub cluster_config: Option<PathBuf>,
}

impl NodeProcess {
    /// Identifies a process. Never fails: what cannot be determined is left out.
    pub(crate) fn from_process(process: InstallationProcess) -> Self {
        let work_dir = PathBuf::from(&process.identity.working_directory);
        let path_argument = |option: &str| process.argument(option).map(|text| work_dir.join(text));
        // Any user can name root's files in arguments, so accept only files the process may read.
        let may_read = readable_by(process.identity.pid);
        let is_readable = |file: &PathBuf| may_read(file);
        let file_argument = |option: &str| path_argument(option).filter(is_readable);

        let role = process.argument("-mode").and_then(parse_role);
        let config = path_argument("-config")
            .or_else(|| default_config(&work_dir, role))
            .filter(is_readable);
        let is_worker = matches!(role, Some(NodeRole::DataNode | NodeRole::ComputeNode));
        let site = process
            .argument("-localSite")
            .map(str::to_owned)
            .or_else(|| local_site(config.as_deref()?, is_worker))
            .and_then(|text| NodeAddress::parse(&text).ok());

        let home = path_argument("-home");
        let alias_from_home = || {
            if !is_worker {
                return None;
            }
            let name = home.as_ref()?.file_name()?.to_str()?;
            NodeAlias::new(name).ok()
        };
        let alias = site.as_ref().map(|site| site.alias.clone()).or_else(alias_from_home);

        Self {
            role,
            alias,
            home: home.clone(),
            log: file_argument("-logFile"),
            nodes_file: file_argument("-nodesFile"),
            cluster_config: file_argument("-clusterConfig"),
            site,
            config,
            identity: process.identity,
        }
    }

    /// A one-line description for messages.
    pub fn describe(&self) -> String {
        let role = self.role.map_or_else(|| "unknown mode".to_owned(), |role| role.to_string());
        let alias = self.alias.as_ref().map_or("unknown alias", NodeAlias::as_str);
        format!("process {} ({role}, `{alias}`)", self.identity.pid)
    }
}

/// A controller's or a DolphinDB agent's own file, where the command line names none.
fn default_config(folder: &Path, role: Option<NodeRole>) -> Option<PathBuf> {
    match role? {
        NodeRole::Controller => Some(folder.join("config/controller.cfg")),
        NodeRole::DdbAgent => Some(folder.join("config/agent.cfg")),
        NodeRole::DataNode | NodeRole::ComputeNode => None,
    }
}

/// Reads `localSite` of a file, or else the first entry of `sites`. For a data or compute node that
/// entry is a controller, so it is not used.
fn local_site(config: &Path, is_worker: bool) -> Option<String> {
    let text = files::read_text(config, FILE_MAX).ok()??;
    let (properties, _) = Properties::parse_lenient("", &text);
    let first_site = || properties.get("sites").filter(|_| !is_worker)?.split(',').next();
    properties.get("localSite").or_else(first_site).map(str::to_owned)
}

/// All processes of an installation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Processes {
    /// All of them, or why that is unknown.
    pub all: Result<Vec<NodeProcess>, String>,
}

impl Processes {
    /// Scans `/proc`. Blocks for about a millisecond per hundred processes of the machine.
    pub fn probe(installation: &Installation) -> Self {
        let processes = server_processes(&installation.server_dir, &installation.executable);
        let processes = processes.map_err(|error| error_chain(&error));
        Self {
            all: processes.map(|list| list.into_iter().map(NodeProcess::from_process).collect()),
        }
    }

    /// Matches processes that do not name their site to this host's nodes: by the listening port
    /// or, before they listen, by the name of the log. Blocks.
    pub(crate) fn resolve_aliases(&mut self, local_nodes: &[NodeSpec]) {
        let processes = self.all.as_deref_mut().unwrap_or_default();
        for process in processes.iter_mut().filter(|process| process.site.is_none()) {
            if local_nodes.iter().any(|spec| process.is_node(spec)) {
                continue;
            }

            let ports = ports::listening_ports(process.identity.pid);
            let log_name = process.log.as_deref().and_then(Path::file_stem);
            let is_match = |spec: &&NodeSpec| match ports.as_slice() {
                [] => log_name.is_some_and(|name| name == spec.alias.as_str()),
                ports => ports.contains(&spec.port),
            };

            let mut candidates =
                local_nodes.iter().filter(|spec| process.may_have_role(spec.role)).filter(is_match);
            if let (Some(spec), None) = (candidates.next(), candidates.next()) {
                process.alias = Some(spec.alias.clone());
            }
        }
    }

    /// The processes that were found.
    pub fn as_slice(&self) -> &[NodeProcess] {
        self.all.as_deref().unwrap_or_default()
    }

    /// Finds the process of a node.
    pub fn for_node(&self, spec: &NodeSpec) -> Option<&NodeProcess> {
        self.as_slice().iter().find(|p| p.is_node(spec))
    }

    /// Returns whether the process of a node is running.
    pub fn state(&self, spec: &NodeSpec) -> ProcessState {
        let processes = match &self.all {
            Ok(processes) => processes,
            Err(why) => return ProcessState::Unknown(why.clone()),
        };

        let mut matching = processes.iter().filter(|process| process.is_node(spec));
        match (matching.next(), matching.next()) {
            (Some(process), None) => ProcessState::Running(process.identity.clone()),
            (Some(first), Some(second)) => ProcessState::Unknown(format!(
                "the processes {} and {} both say that they are `{}`",
                first.identity.pid, second.identity.pid, spec.alias
            )),
            // An unidentified process may be this node.
            (None, _) => {
                match processes.iter().find(|p| p.alias.is_none() && p.may_have_role(spec.role)) {
                    Some(unidentified) => ProcessState::Unknown(format!(
                        "{} does not say which node it is",
                        unidentified.describe()
                    )),
                    None => ProcessState::Absent,
                }
            }
        }
    }
}

impl NodeProcess {
    fn is_node(&self, spec: &NodeSpec) -> bool {
        self.alias.as_ref() == Some(&spec.alias) && self.may_have_role(spec.role)
    }

    fn may_have_role(&self, role: NodeRole) -> bool {
        self.role.is_none_or(|actual| actual == role)
    }
}

/// When a process started, in milliseconds since 1970, from the kernel's boot time and its ticks.
pub(crate) fn started_ms(identity: &ProcessIdentity) -> Option<i64> {
    ticks_to_unix_ms(identity.start_ticks)
}

/// Converts clock ticks since boot to Unix milliseconds.
fn ticks_to_unix_ms(ticks: u64) -> Option<i64> {
    /// Clock ticks per second that the kernel shows to programs; it has been 100 on every
    /// architecture for decades.
    const TICKS_PER_SECOND: u64 = 100;
    let boot_ms = i64::try_from(sysinfo::System::boot_time().ok()?).ok()?.checked_mul(1000)?;
    let since_boot_ms = i64::try_from(ticks.checked_mul(1000)? / TICKS_PER_SECOND).ok()?;
    boot_ms.checked_add(since_boot_ms)
}

/// A running DolphinDB node of this host: its configuration, process and systemd unit.
#[derive(Debug, Clone)]
pub struct RunningNode {
    /// The node, and where it stores its state.
    pub source: NodeSource,
    pub process: ProcessIdentity,
    /// The systemd unit that would start it; none if a script does, or its DolphinDB agent.
    pub unit: Option<UnitDefinition>,
}

impl RunningNode {
    /// The test's own process, as a controller of this installation.
    #[cfg(test)]
    pub(crate) fn for_test(installation: &Installation) -> Self {
        let spec = NodeAddress::parse("h:1:c1").unwrap();
        let spec = spec.to_spec(NodeRole::Controller);
        let home = installation.work_dir.clone();
        let config = std::collections::BTreeMap::new();
        let process = crate::process::identify(std::process::id()).unwrap().unwrap();
        Self { source: NodeSource { spec, home, config }, process, unit: None }
    }

    pub(crate) fn alias(&self) -> &str {
        self.source.spec.alias.as_str()
    }

    /// The backup parts that hold this node's state.
    pub(crate) fn backup_parts<'a>(
        &self,
        parts: &'a [BackupSource],
    ) -> impl Iterator<Item = &'a BackupSource> {
        let alias = self.alias().to_owned();
        parts.iter().filter(move |part| part.node == alias)
    }
}

/// The executable as the vendor ships it.
pub(crate) const EXECUTABLE: &str = "dolphindb";

#[cfg(test)]
mod tests {
    use super::*;

    fn member(folder: &Path, arguments: &[&str]) -> InstallationProcess {
        InstallationProcess {
            identity: ProcessIdentity {
                pid: 1,
                start_ticks: 1,
                executable: "/opt/ddb/server/anything".into(),
                executable_deleted: false,
                working_directory: folder.display().to_string(),
            },
            arguments: arguments.iter().map(|a| (*a).to_owned()).collect(),
        }
    }

    fn spec(alias: &str, role: NodeRole) -> NodeSpec {
        NodeAddress::parse(&format!("h:1:{alias}")).unwrap().to_spec(role)
    }

    #[test]
    fn a_process_is_known_by_its_arguments_and_files_and_not_by_names() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("config")).unwrap();
        let write = |name: &str, text: &str| {
            std::fs::write(dir.path().join("config").join(name), text).unwrap();
        };
        write("controller.cfg", "mode=controller\nlocalSite=h:8920:agentX\n");
        write("agent.cfg", "mode=agent\nsites=h:8921:controllerX:agent,h:8920:agentX:controller\n");
        // Aliases that lie about the role must not matter.
        let controller = member(
            dir.path(),
            &[
                "renamed",
                "-mode",
                "controller",
                "-config",
                "config/controller.cfg",
                "-logFile",
                "log/c.log",
            ],
        );
        let controller = NodeProcess::from_process(controller);
        assert_eq!(controller.role, Some(NodeRole::Controller));
        assert_eq!(controller.alias.as_ref().unwrap().as_str(), "agentX");
        assert_eq!(controller.log, Some(dir.path().join("log/c.log")));
        let agent = NodeProcess::from_process(member(dir.path(), &["x", "-mode", "agent"]));
        assert_eq!(agent.alias.as_ref().unwrap().as_str(), "controllerX");
        write("node.cfg", "sites=h:8920:agentX:controller\n");
        let anonymous = ["x", "-mode", "datanode", "-config", "config/node.cfg"];
        assert_eq!(NodeProcess::from_process(member(dir.path(), &anonymous)).alias, None);
        let arguments = ["x", "-mode", "datanode", "-home", "data/controller1"];
        let data = NodeProcess::from_process(member(dir.path(), &arguments));
        assert_eq!(data.alias.as_ref().unwrap().as_str(), "controller1");
        let arguments = ["x", "-mode", "computenode", "-home", "data/x", "-localSite", "h:1:cn1"];
        let compute = NodeProcess::from_process(member(dir.path(), &arguments));
        assert_eq!(compute.alias.as_ref().unwrap().as_str(), "cn1");
        assert_eq!(compute.site.as_ref().unwrap().port, 1);

        let processes = Processes { all: Ok(vec![controller, agent, data]) };
        let running =
            |alias, role| matches!(processes.state(&spec(alias, role)), ProcessState::Running(_));
        assert!(running("agentX", NodeRole::Controller));
        assert!(!running("agentX", NodeRole::DdbAgent));
        assert!(running("controller1", NodeRole::DataNode));
        assert_eq!(processes.state(&spec("n9", NodeRole::DataNode)), ProcessState::Absent);
    }

    #[test]
    fn the_process_state_is_unknown_if_processes_are_ambiguous_or_unreadable() {
        let nameless =
            NodeProcess::from_process(member(Path::new("/nowhere"), &["x", "-mode", "agent"]));
        let arguments = ["x", "-mode", "datanode", "-home", "data/n1"];
        let twin = NodeProcess::from_process(member(Path::new("/nowhere"), &arguments));
        let processes = Processes { all: Ok(vec![nameless, twin.clone(), twin]) };
        let state = |alias, role| processes.state(&spec(alias, role));
        assert!(matches!(state("a1", NodeRole::DdbAgent), ProcessState::Unknown(_)));
        assert_eq!(state("c1", NodeRole::Controller), ProcessState::Absent);
        assert!(matches!(state("n1", NodeRole::DataNode), ProcessState::Unknown(_)));
        let blind = Processes { all: Err("no right".to_owned()) };
        assert!(matches!(blind.state(&spec("n1", NodeRole::DataNode)), ProcessState::Unknown(_)));
    }

    #[test]
    fn a_process_without_a_site_is_known_by_its_port_or_else_by_its_log() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let own =
            [NodeSpec { port, ..spec("n1", NodeRole::DataNode) }, spec("n2", NodeRole::DataNode)];
        let alias = |pid: u32, log: &str| {
            let mut process =
                NodeProcess::from_process(member(Path::new("/"), &["x", "-mode", "datanode"]));
            (process.identity.pid, process.log) = (pid, Some(log.into()));
            let mut processes = Processes { all: Ok(vec![process]) };
            processes.resolve_aliases(&own);
            processes.as_slice()[0].alias.as_ref().map(ToString::to_string)
        };
        assert_eq!(alias(std::process::id(), "log/n2.log").as_deref(), Some("n1"));
        // No process has this number, so it listens nowhere.
        assert_eq!(alias(u32::MAX, "log/n2.log").as_deref(), Some("n2"));
        assert_eq!(alias(u32::MAX, "log/n3.log"), None);
    }

    #[test]
    fn the_start_of_a_process_is_told_in_wall_clock_time() {
        let own = crate::process::identify(std::process::id()).unwrap().unwrap();
        let started = started_ms(&own).unwrap();
        let now = i64::try_from(grayfin_proto::util::clock::wall_ms()).unwrap();
        assert!(started <= now + 1000 && now - started < 600_000, "{started} {now}");
    }
}
