//! What is told of a host and its nodes, with "unknown" as a value of its own (S9).

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::{
    ClusterId, Code, DdbVersion, Generation, HostId, LedgerId, NodeAlias, Token, ids::NodeRole,
    known_problems::SettingsFacts, reason::Observed, temporary_settings::TemporaryFacts,
};

/// A node as the configuration names it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NodeSpec {
    pub alias: NodeAlias,
    pub role: NodeRole,
    /// The address that the cluster uses, without the port.
    pub address: String,
    /// The TCP port.
    pub port: u16,
    /// The compute group, empty where there is none.
    #[serde(default)]
    pub compute_group: String,
}

/// Which process it is: a pid alone may be another process a moment later (S6).
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ProcessIdentity {
    /// Process id in the host agent's own PID namespace.
    pub pid: u32,
    /// Start time in clock ticks after boot (field 22 of `/proc/PID/stat`).
    pub start_ticks: u64,
    /// What `/proc/PID/exe` points to, without ` (deleted)`.
    pub executable: String,
    /// The executable was replaced or removed while the process ran.
    pub executable_deleted: bool,
    pub working_directory: String,
}

/// Whether a node's process is there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProcessState {
    /// It runs.
    Running(ProcessIdentity),
    /// No process of it was found, and the whole process table was readable.
    Absent,
    /// It could not be found out.
    Unknown(String),
}

/// What a host agent saw of one node of its own host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeFacts {
    /// The node as configured.
    pub spec: NodeSpec,
    pub process: ProcessState,
    /// The version it answers with.
    pub version: Observed<DdbVersion>,
    /// Whether it says that it is initialised and ready.
    pub ready: Observed<bool>,
    /// For a DolphinDB controller: which controller it says is the leader.
    pub leader: Option<Observed<NodeAlias>>,
    /// For a DolphinDB controller: its start marker is in its log, after the process's start. None also
    /// where its `logLevel` leaves the marker out.
    pub start_marker: Option<Observed<bool>>,
    /// How it was started: the systemd unit's name, or empty for scripts and commands.
    #[serde(default)]
    pub unit: String,
    /// For a DolphinDB controller: `lanCluster`, as it runs. None where that is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lan_cluster: Option<bool>,
    /// Without a process: the error that it ended with, and the log that says so. Empty where there is none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub last_words: String,
}

impl NodeFacts {
    /// Says that it has no process, with its own last words.
    pub fn no_process(&self) -> String {
        let said = if self.last_words.is_empty() { "" } else { "; " };
        format!("no process{said}{}", self.last_words)
    }
}

/// Free room on the file system of one directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeFacts {
    /// The directory asked about.
    pub path: String,
    /// What Grayfin would put there: `backup`, `package`, `installation`, `ledger`; or [`Self::DATA`].
    pub purpose: String,
    /// Identifies the file system, so that needs on one volume are added up.
    pub device: u64,
    /// Bytes free for the host agent.
    pub free_bytes: u64,
    /// Bytes in all.
    pub total_bytes: u64,
}

impl VolumeFacts {
    /// The purpose of a volume on which data nodes keep their chunks.
    pub const DATA: &str = "data";
}

/// A package file on a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackageFacts {
    /// File name.
    pub file: String,
    /// The version that the name claims.
    pub version: DdbVersion,
    /// Size in bytes.
    pub bytes: u64,
    /// SHA-256 in hex; unknown until it has been computed.
    pub sha256: Observed<String>,
    /// The zip was read through and every entry's CRC held; unknown until checked.
    pub intact: Observed<bool>,
    /// Bytes of all entries unpacked.
    pub unpacked_bytes: Observed<u64>,
    /// Plugins that it brings, as `name version`; empty until it was read through.
    #[serde(default)]
    pub plugins: Vec<(String, String)>,
}

/// The licence as DolphinDB reports it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LicenceFacts {
    /// Expiry date `YYYY.MM.DD`; an expired licence lets a node run on but not start again.
    pub expires: Observed<String>,
    /// Days until expiry by the host's own calendar, negative when past.
    pub days_left: Observed<i64>,
    /// The highest server version allowed, none for any.
    pub version_cap: Observed<Option<String>>,
    /// What kind of server the node is, such as `DOLPHIN` or `SHARK`; empty if it does not say so.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub product: String,
}

/// One part of what a backup of the host would contain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupPart {
    /// The node it belongs to, or empty for the installation itself.
    pub node: String,
    /// `must`, `should` or `optional`.
    pub class: BackupClass,
    /// What it is, for people: `controller Raft log and snapshots`.
    pub what: String,
    /// The source path.
    pub path: String,
    /// Bytes it has now; unknown where it can't be read. None where it does not exist.
    pub bytes: Observed<Option<u64>>,
}

/// How much a part of the backup matters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupClass {
    /// Without it there is no way back.
    Must,
    /// Leaving it out is an override.
    Should,
    /// It is named and never copied.
    Optional,
}

/// Something that a node holds in memory and that a restart takes away (S13).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MemoryObject {
    pub node: NodeAlias,
    /// `stream_table`, `subscription`, `engine`, `shared_table`, `plugin`, `batch_job`,
    /// `scheduled_job`.
    pub kind: String,
    pub name: String,
    /// It is there again after a start: the installation's startup script makes it, or DolphinDB keeps it on
    /// disk.
    pub provided_for: bool,
}

impl MemoryObject {
    /// Names it as `--accept-loss` takes it.
    pub fn loss_name(&self) -> String {
        format!("{}/{}/{}", self.node, self.kind, self.name)
    }

    /// Those of `before` that are not there now.
    pub fn missing<'a>(before: impl IntoIterator<Item = &'a Self>, now: &[Self]) -> Vec<&'a Self> {
        let there: BTreeSet<_> = now.iter().map(|o| (&o.node, &o.kind, &o.name)).collect();
        let gone = |o: &&Self| !there.contains(&(&o.node, &o.kind, &o.name));
        let renamed = |o: &Self| now.iter().any(|other| o.is_renamed(other));
        before.into_iter().filter(gone).filter(|object| !renamed(object)).collect()
    }

    /// From 3.00.5 on a subscription to a table of a Raft group is named after the group,
    /// `cluster_group/table/action`, and no longer after one of its nodes, `host:port:alias/table/action`.
    fn is_renamed(&self, other: &Self) -> bool {
        let subscriptions = self.kind == "subscription" && self.kind == other.kind;
        let (Some((from, what)), Some((to, same))) =
            (self.name.split_once('/'), other.name.split_once('/'))
        else {
            return false;
        };
        let is_node = |publisher: &str| publisher.contains(':');
        subscriptions && self.node == other.node && what == same && is_node(from) != is_node(to)
    }
}

/// Something wrong with a host that a person has to mend, found while looking.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// The error code.
    pub code: Code,
    /// What it is about: a file with line, a node, a path.
    pub subject: String,
    /// What was seen and what to do.
    pub detail: String,
}

/// What host agents say that did not look for settings yet.
pub(crate) fn settings_unasked() -> Observed<SettingsFacts> {
    Observed::Unknown("its host agent is too old to report settings: upgrade it".to_owned())
}

/// A host agent's version, generation and ledger position (S2, S8).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentStatus {
    /// Version of the host agent.
    pub version: String,
    /// Enrolment generation of its certificate.
    pub generation: Generation,
    /// Its ledger's random id.
    pub ledger_id: LedgerId,
    /// Number of entries in the ledger.
    pub ledger_position: u64,
    /// Tokens up to this one are refused.
    pub floor: Token,
    /// The token of the lock that is open here.
    #[serde(rename = "open_hold")]
    pub open_lock: Option<Token>,
}

/// What one host agent sees of its own host, for one cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostFacts {
    pub cluster: ClusterId,
    pub host: HostId,
    /// The kernel's boot id: another one means the machine was restarted.
    pub boot_id: String,
    /// Grows with each look of one host agent process.
    pub look: u64,
    /// When the coordinator sent its last request that this host agent had before its last full look began,
    /// in milliseconds of the coordinator's monotonic clock. So the coordinator knows whether the sizes of
    /// the backup are newer than its question. 0 if there was none in this session; none from host agents
    /// that are older than this field.
    #[serde(default)]
    pub asked_ms: Option<u64>,
    /// The host agent itself.
    pub standing: AgentStatus,
    /// The folder that holds the executable.
    pub server_dir: String,
    /// The version that the executable on disk claims (its package's name or its own answer).
    pub installed: Observed<DdbVersion>,
    /// `native` or `script`.
    pub upgrade_mode: String,
    /// Every node that is configured for this host.
    pub nodes: Vec<NodeFacts>,
    /// All nodes of the cluster, as this host's configuration files name them.
    pub configured: Vec<NodeSpec>,
    /// Digest of the normalised `cluster.nodes`: equal on all hosts.
    pub nodes_digest: Observed<String>,
    /// Room on the volumes that matter.
    pub volumes: Vec<VolumeFacts>,
    /// Packages in the package folder.
    pub packages: Vec<PackageFacts>,
    /// What would be backed up.
    pub backup: Vec<BackupPart>,
    pub licence: Observed<LicenceFacts>,
    /// Installed plugins as `name version`; one outside the installation's own `plugins` folder, which
    /// a package replaces, has its place behind the name.
    pub plugins: Observed<Vec<(String, String)>>,
    /// What lives only in memory on this host's nodes.
    pub memory: Observed<Vec<MemoryObject>>,
    /// What this host's nodes are configured with, as far as upgrades depend on it.
    #[serde(default = "settings_unasked")]
    pub settings: Observed<SettingsFacts>,
    /// What is wrong.
    pub problems: Vec<Problem>,
    /// What is worth knowing before nodes are started again. It stands against nothing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<Problem>,
    /// Other tools that are about to take this host down, or change its software.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_tools: Vec<Problem>,
    /// The temporary settings of this host's controller; none as long as it was not asked, and from a host
    /// agent that is older than this field.
    #[serde(default)]
    pub temporary: Option<TemporaryFacts>,
}
