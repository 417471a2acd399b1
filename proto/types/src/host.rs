//! The observed facts of a host and its nodes, with "unknown" as a distinct value (S9).

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{
    ClusterId, Code, DdbVersion, Generation, HostId, LedgerId, NodeAlias, ObjectKind, Token,
    VolumePurpose,
    edited_files::EditedFiles,
    ids::NodeRole,
    known_problems::SettingsFacts,
    pipelines::OrcaSetting,
    reason::{Observed, Reason},
    scheduled_jobs::ScheduledJob,
    subscriptions::{SubscriptionStatus, is_same_topic},
    temporary_settings::TemporaryFacts,
    text::quoted,
    traffic::TrafficFacts,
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

impl NodeSpec {
    /// Its line in `cluster.nodes`. `zone` may be empty.
    pub fn config_line(&self, zone: &str) -> String {
        let Self { alias, role, address, port, compute_group } = self;
        let mode = match role {
            NodeRole::Controller => "controller",
            NodeRole::DdbAgent => "agent",
            NodeRole::DataNode => "datanode",
            NodeRole::ComputeNode => "computenode",
        };
        format!("{address}:{port}:{alias},{mode},{compute_group},{zone}")
            .trim_end_matches(',')
            .to_owned()
    }
}

/// Identifies a process: a pid alone may be reused a moment later (S6).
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

impl ProcessIdentity {
    /// Builds an identifier that no other process has, at any time.
    pub fn key(&self, boot_id: &str) -> String {
        format!("{boot_id} {} {}", self.pid, self.start_ticks)
    }
}

/// The processes of a host's nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Processes {
    /// The boot of the machine in which they run.
    pub boot_id: String,
    /// By node, its [`ProcessIdentity::key`].
    pub nodes: BTreeMap<NodeAlias, String>,
}

/// Whether a node's process exists.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProcessState {
    /// It runs.
    Running(ProcessIdentity),
    /// No process of it was found, and the whole process table was readable.
    Absent,
    /// The state could not be determined.
    Unknown(String),
}

/// What a host agent observed of one node on its own host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeFacts {
    /// The node as configured.
    pub spec: NodeSpec,
    pub process: ProcessState,
    /// The version it answers with.
    pub version: Observed<DdbVersion>,
    /// Whether the node reports that it is initialised and ready.
    pub ready: Observed<bool>,
    /// For a DolphinDB controller: the controller that it reports as the leader.
    pub leader: Option<Observed<NodeAlias>>,
    /// For a DolphinDB controller: its start marker is in its log, after the process's start. None
    /// also where its `logLevel` leaves the marker out.
    pub start_marker: Option<Observed<bool>>,
    /// How it was started: the systemd unit's name, or empty for scripts and commands.
    #[serde(default)]
    pub unit: String,
    /// For a DolphinDB controller: `lanCluster`, as it runs. None where that is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lan_cluster: Option<bool>,
    /// If it has no process: the error that it exited with, and the log that contains it. Empty if
    /// there is none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub last_words: String,
    /// Its last process that has ended, if the log shows a clean shutdown of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clean_exit: Option<ProcessIdentity>,
    /// For a controller or DolphinDB agent without a process: the command with which root starts
    /// it, in any directory. Empty if its account is unknown.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub start_command: String,
}

impl NodeFacts {
    /// The message that the node has no process, with the error that it exited with.
    pub fn no_process_message(&self) -> String {
        let separator = if self.last_words.is_empty() { "" } else { "; " };
        format!("no process{separator}{}", self.last_words)
    }
}

/// Free disk space on the file system of one directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeFacts {
    /// The queried directory.
    pub path: String,
    pub purpose: VolumePurpose,
    /// Identifies the file system, so that needs on one volume are added up.
    pub device: u64,
    /// Bytes free for the host agent.
    pub free_bytes: u64,
    /// The volume's size in bytes.
    pub total_bytes: u64,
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
    /// The whole zip was read and every entry's CRC matched; unknown until checked.
    pub intact: Observed<bool>,
    /// Bytes of all entries unpacked.
    pub unpacked_bytes: Observed<u64>,
    /// The bundled plugins, as `name version`; empty until the whole zip has been read.
    #[serde(default)]
    pub plugins: Vec<(String, String)>,
}

/// The licence as DolphinDB reports it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LicenceFacts {
    /// Expiry date `YYYY.MM.DD`; with an expired licence a node keeps running but cannot restart.
    pub expires: Observed<String>,
    /// Days until expiry by the host's own calendar, negative when past.
    pub days_left: Observed<i64>,
    /// The highest server version allowed, none for any.
    pub version_cap: Observed<Option<String>>,
    /// The node's server product, such as `DOLPHIN` or `SHARK`; empty if it does not report one.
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
    /// A description: `controller Raft log and snapshots`.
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
    /// Without it a rollback is impossible.
    Must,
    /// Leaving it out is an override.
    Should,
    /// It is listed but never copied.
    Optional,
}

/// Something that a node holds in memory and that a restart loses (S13).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MemoryObject {
    pub node: NodeAlias,
    pub kind: ObjectKind,
    pub name: String,
    /// It is expected back after a restart: a startup script mentions it, DolphinDB persists it,
    /// or in a plan, `--expect-back` covers it.
    #[serde(rename = "provided_for")]
    pub survives_restart: bool,
    /// Who submitted it, if it is a batch job and the node says so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// How long ago a batch job was submitted, if the node says so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub age_ms: Option<u64>,
    /// For a subscription: the nodes that share a Raft group with its publisher.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub publisher_peers: Vec<String>,
    /// Set if a restart loses what it holds, whoever creates it again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unpersisted: Option<Unpersisted>,
    /// Whether a stream table has persistence, a subscription `persistOffset`, or an engine
    /// `snapshotDir`. `None` for other kinds, and if the node does not say.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub is_persisted: Option<bool>,
}

/// What an object holds that no restart keeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Unpersisted {
    /// It is empty, or idle.
    Nothing,
    Rows(u64),
    /// The node does not say how many rows it has.
    UnknownRows,
    /// Messages arrive.
    Messages,
    /// An engine has had rows, or may have: its open windows and running values.
    EngineState,
}

impl Unpersisted {
    pub const fn from_rows(rows: Option<u64>) -> Self {
        match rows {
            Some(0) => Self::Nothing,
            Some(rows) => Self::Rows(rows),
            None => Self::UnknownRows,
        }
    }

    pub const fn from_traffic(has_messages: bool) -> Self {
        if has_messages { Self::Messages } else { Self::Nothing }
    }
}

impl MemoryObject {
    /// Its name in the form that `--accept-loss` takes.
    pub fn loss_name(&self) -> String {
        format!("{}/{}/{}", self.node, self.kind, self.name)
    }

    pub fn is_batch_job(&self) -> bool {
        self.kind == ObjectKind::BatchJob
    }

    /// Whether it is a batch job that no script brings back.
    pub fn is_one_off_job(&self) -> bool {
        self.is_batch_job() && !self.survives_restart
    }

    /// Whether it is a batch job that may well end while its host agent waits for it.
    pub fn is_young_job(&self, job_wait_ms: u64) -> bool {
        self.age_ms.is_some_and(|age_ms| age_ms < job_wait_ms)
    }

    /// Marks it as expected back if it is a batch job that the operator has named.
    pub fn mark_expected_job(&mut self, expected_jobs: &[String]) {
        self.survives_restart |= self.is_batch_job() && expected_jobs.contains(&self.loss_name());
    }

    /// Prepares it for a stored list. A young job is awaited, even if a script names it. The age
    /// and the rows are dropped, so that two lists of the same objects are equal.
    pub fn settle(&mut self, job_wait_ms: u64) {
        self.survives_restart &= !self.is_young_job(job_wait_ms);
        self.age_ms = None;
        self.unpersisted = None;
    }

    /// Whether a restart would now lose rows or messages of it.
    pub fn has_unpersisted_rows(&self) -> bool {
        self.unpersisted.is_some_and(|it| it != Unpersisted::Nothing)
    }

    /// The objects of `before` that are not in `now`. One that was persisted counts only if it is
    /// again.
    pub fn missing<'a>(before: impl IntoIterator<Item = &'a Self>, now: &[Self]) -> Vec<&'a Self> {
        let pairs = Self::pair(before, now).into_iter();
        let is_missing = |(old, new): &(&Self, Option<&Self>)| {
            new.is_none_or(|new| old.is_persisted == Some(true) && new.is_persisted == Some(false))
        };
        pairs.filter(is_missing).map(|(old, _)| old).collect()
    }

    /// Splits missing objects into those that are absent from `now`, and those that have only lost
    /// their persistence.
    pub fn split_missing<'a>(missing: &[&'a Self], now: &[Self]) -> (Vec<&'a Self>, Vec<&'a Self>) {
        let unpersisted = Vec::from_iter(now.iter().filter(|it| it.is_persisted == Some(false)));
        let is_present = |old: &Self| {
            old.is_persisted == Some(true)
                && unpersisted.iter().any(|new| old.key() == new.key() || old.is_renamed(new))
        };
        missing.iter().copied().partition(|it| !is_present(it))
    }

    /// Each object of `before` with what stands for it `now`. A new name stands in for only one old
    /// one.
    fn pair<'a, 'n>(
        before: impl IntoIterator<Item = &'a Self>,
        now: &'n [Self],
    ) -> Vec<(&'a Self, Option<&'n Self>)> {
        let before = Vec::from_iter(before);
        let earlier = BTreeSet::from_iter(before.iter().map(|it| it.key()));
        let mut present = BTreeMap::from_iter(now.iter().map(|it| (it.key(), it)));
        let mut new_objects = Vec::from_iter(now.iter().filter(|it| !earlier.contains(&it.key())));

        for &object in &before {
            if !present.contains_key(&object.key())
                && let Some(index) = new_objects.iter().position(|it| object.is_renamed(it))
            {
                present.insert(object.key(), new_objects.swap_remove(index));
            }
        }
        before.iter().map(|&it| (it, present.get(&it.key()).copied())).collect()
    }

    pub(crate) fn key(&self) -> (&NodeAlias, &ObjectKind, &str) {
        (&self.node, &self.kind, &self.name)
    }

    fn is_renamed(&self, other: &Self) -> bool {
        if self.kind != other.kind || self.node != other.node {
            return false;
        }
        if self.is_batch_job() {
            return job_stem(&self.name) == job_stem(&other.name);
        }
        self.kind == ObjectKind::Subscription
            && is_same_topic(&self.name, &other.name, &other.publisher_peers)
    }
}

/// A job's ID without the digits that DolphinDB appends to make it unique.
pub fn job_stem(id: &str) -> &str {
    id.trim_end_matches(|letter: char| letter.is_ascii_digit())
}

/// The subscriptions and scheduled jobs of a host's nodes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct WorkloadFacts {
    /// Without those of Raft groups and of Orca, which move between nodes.
    pub subscriptions: Vec<SubscriptionStatus>,
    /// The nodes that may have others.
    pub unread_subscriptions: BTreeSet<NodeAlias>,
    pub jobs: Vec<ScheduledJob>,
    /// The nodes that may have others.
    pub unread_jobs: BTreeSet<NodeAlias>,
}

/// What could be read of the memory of a host's nodes. A vouch covers the gaps, and nothing else
/// (S9).
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct MemoryInventory {
    pub objects: Vec<MemoryObject>,
    /// The lists that are missing or incomplete.
    pub gaps: Vec<MemoryGap>,
    /// The followers that refuse a login, and so do not list their batch jobs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unchecked_controllers: Vec<NodeAlias>,
}

/// One kind of object that a node did not list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryGap {
    pub node: NodeAlias,
    pub kind: ObjectKind,
    /// The query that failed, and its response.
    pub why: String,
}

impl MemoryInventory {
    pub const fn complete(objects: Vec<MemoryObject>) -> Self {
        Self { objects, gaps: Vec::new(), unchecked_controllers: Vec::new() }
    }

    /// Why it is incomplete; `None` if it is not.
    pub fn why_incomplete(&self) -> Option<&str> {
        self.gaps.first().map(|gap| gap.why.as_str())
    }

    /// The objects of `before` that are known to be gone.
    pub fn missing<'a>(
        &self,
        before: impl IntoIterator<Item = &'a MemoryObject>,
    ) -> Vec<&'a MemoryObject> {
        let is_listed = |object: &&MemoryObject| {
            !self.unchecked_controllers.contains(&object.node)
                && !self.gaps.iter().any(|gap| gap.node == object.node && gap.kind == object.kind)
        };
        MemoryObject::missing(before.into_iter().filter(is_listed), &self.objects)
    }
}

/// What helps when DolphinDB refuses a password. A host agent tries each version of the file once.
pub const LOGIN_REMEDY: &str = "correct the credentials file on every host; if it is right \
                                already, `touch` it, and the host agent tries again";

/// A problem of a host, found by a probe, that an operator has to fix.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// The error code.
    pub code: Code,
    /// What it is about: a file with line, a node, a path.
    pub subject: String,
    /// What was seen and what to do.
    pub detail: String,
}

impl Problem {
    /// The subject of a scheduled shutdown among [`HostFacts::other_tools`].
    pub const SHUTDOWN: &str = "shutdown";
}

/// A host agent's version, generation and ledger position (S2, S8).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentStatus {
    /// Version of the host agent.
    pub version: String,
    /// Registration generation of its certificate.
    pub generation: Generation,
    /// Its ledger's random id.
    pub ledger_id: LedgerId,
    /// Number of entries in the ledger.
    pub ledger_position: u64,
    /// Fencing tokens up to this one are refused.
    #[serde(rename = "floor")]
    pub fenced_up_to: Token,
    /// The fencing token of the lock that is open here.
    #[serde(rename = "open_hold")]
    pub open_lock: Option<Token>,
    /// The tool that this lock is for, if it is a turn.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lent_to: Option<String>,
    /// Its wall clock when it sent this, milliseconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wall_ms: Option<u64>,
}

/// What one host agent sees of its own host, for one cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostFacts {
    pub cluster: ClusterId,
    pub host: HostId,
    /// The kernel's boot id: a change means that the machine was rebooted.
    pub boot_id: String,
    /// The probe's sequence number, which grows within one host agent process.
    #[serde(rename = "look")]
    pub probe_seq: u64,
    /// The send time of the coordinator's last request that this host agent received before its
    /// last full probe began, in milliseconds of the coordinator's monotonic clock. It tells
    /// the coordinator whether the backup sizes are newer than its request. 0 if there was
    /// none in this session; `None` from host agents that predate this field.
    #[serde(rename = "asked_ms", default)]
    pub requested_at_ms: Option<u64>,
    /// The host agent itself.
    #[serde(rename = "standing")]
    pub agent_status: AgentStatus,
    /// The directory that holds the executable.
    pub server_dir: String,
    /// The version that the executable on disk claims (its package's name or its own answer).
    pub installed: Observed<DdbVersion>,
    /// The executable and libraries whose content is not what a node runs.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub replaced_files: BTreeSet<String>,
    /// As of the last full probe for a package that is on the host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub edited_files: Option<Observed<EditedFiles>>,
    /// `native` or `script`.
    pub upgrade_mode: String,
    /// Every node that is configured for this host.
    pub nodes: Vec<NodeFacts>,
    /// All nodes of the cluster, as this host's configuration files name them.
    pub configured: Vec<NodeSpec>,
    /// The path of `cluster.nodes`. `None` if the host uses the live list.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nodes_file: Option<String>,
    /// Digest of the normalised `cluster.nodes`: equal on all hosts.
    pub nodes_digest: Observed<String>,
    /// Disk space on the relevant volumes.
    pub volumes: Vec<VolumeFacts>,
    /// Packages in the package directory.
    pub packages: Vec<PackageFacts>,
    /// What would be backed up.
    pub backup: Vec<BackupPart>,
    pub licence: Observed<LicenceFacts>,
    /// Installed plugins as `name version`. One outside the installation's own `plugins`
    /// directory, which a package replaces, has its location after the name.
    pub plugins: Observed<Vec<(String, String)>>,
    /// What lives only in memory on this host's nodes.
    pub memory: Observed<Vec<MemoryObject>>,
    /// What was read all the same, if `memory` is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partial_memory: Option<MemoryInventory>,
    /// See [`MemoryInventory::unchecked_controllers`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unchecked_controllers: Vec<NodeAlias>,
    /// The data and compute nodes that run no startup script, as of the last full probe.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nodes_without_script: Option<BTreeSet<NodeAlias>>,
    /// The rollouts of which this host has the canary's journals. `None` if they cannot be listed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub canary_journals: Option<BTreeSet<crate::RolloutId>>,
    /// What this host's nodes are configured with, as far as upgrades depend on it.
    #[serde(default = "Observed::not_reported")]
    pub settings: Observed<SettingsFacts>,
    /// What the next start of this host's nodes would change, as of the last full probe.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending_settings: Option<Observed<Vec<PendingSetting>>>,
    /// The running nodes that `pending_settings` says nothing about.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub uncompared_nodes: Vec<UncomparedNode>,
    /// The keys of a controller's file `cluster.cfg` for which the live one has no such value.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub ignored_settings: BTreeSet<String>,
    /// The plugins that its nodes would preload, as of the last full probe.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub preloaded_plugins: Vec<String>,
    /// Of each running node whose configuration the last full probe could read.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub orca_settings: Vec<OrcaSetting>,
    #[serde(default)]
    pub workload: WorkloadFacts,
    /// What is wrong.
    pub problems: Vec<Problem>,
    /// Warnings worth knowing before nodes are restarted. They block nothing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<Problem>,
    /// Other tools that are about to take this host down, or change its software.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_tools: Vec<Problem>,
    /// Why its host agent cannot log in, if no single host is the cause.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub login_failure: Option<String>,
    /// The temporary settings of this host's controller; `None` until it was queried.
    #[serde(default)]
    pub temporary: Option<TemporaryFacts>,
    /// `None` without the hook `admit`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub traffic: Option<TrafficFacts>,
}

/// A setting whose running value differs from that of the node's next start.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PendingSetting {
    pub node: NodeAlias,
    pub key: String,
    /// `None` if the node reports none. A secret is masked.
    pub running: Option<String>,
    /// The same for the next start.
    pub next: Option<String>,
    /// The file that has the next value.
    #[serde(rename = "place")]
    pub source_file: String,
    /// It changes the node's address, home, a state directory or its Raft groups.
    pub changes_identity: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub caveat: Option<SettingCaveat>,
}

/// A running node whose settings cannot be compared with those of its next start (S14).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UncomparedNode {
    pub node: NodeAlias,
    pub role: NodeRole,
    pub why: String,
}

impl UncomparedNode {
    /// The name by which `--accept-loss` accepts it. Only a controller has one: a follower may
    /// never tell.
    fn acceptance_name(&self) -> Option<String> {
        (self.role == NodeRole::Controller).then(|| format!("{}/settings", self.node))
    }

    /// Why a restart must not stop these nodes, unless an operator has consented. One remedy covers
    /// all controllers.
    pub fn restart_blockers(nodes: &[Self], accepted_losses: &[String]) -> Vec<Reason> {
        let is_accepted =
            |it: &&Self| it.acceptance_name().is_some_and(|name| accepted_losses.contains(&name));
        let unaccepted = || nodes.iter().filter(|it| !is_accepted(it));
        let names = unaccepted().filter_map(Self::acceptance_name);
        let options = Vec::from_iter(names.map(|name| format!("--accept-loss {name}"))).join(" ");

        let to_reason = |node: &Self| {
            let (code, remedy) = match node.acceptance_name() {
                Some(_) => (
                    Code::SettingsNotCompared,
                    format!(
                        "check yourself that no edit of the file changes an address or a \
                         directory, then add `{options}`"
                    ),
                ),
                None => (
                    Code::FactUnknown,
                    "`sudo grayfin-agent doctor` on its host says more".to_owned(),
                ),
            };
            let evidence =
                format!("which settings a restart would change is unknown: {}", node.why);
            Reason::new(code, node.node.as_str(), evidence, remedy)
        };
        unaccepted().map(to_reason).collect()
    }
}

/// Why the value of a node's next start is uncertain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SettingCaveat {
    /// A secret that the server does not report.
    Hidden,
    /// The file has two values. The vendor's sources differ on which one counts.
    Repeated,
}

/// The directories that have a default, and hold no chunks, metadata, redo log or Raft log.
const ACCEPTABLE_DIRS: [&str; 2] = ["persistenceOffsetDir", "clusterReplicationWorkDir"];

impl PendingSetting {
    /// Describes the change, without the node.
    pub fn describe(&self) -> String {
        let key = &self.key;
        let place = &self.source_file;
        let running =
            self.running.as_deref().map_or_else(|| "no reported value".to_owned(), quoted);
        let next = self.next.as_deref().map_or_else(|| "its default".to_owned(), quoted);

        match self.caveat {
            None => format!("`{key}` changes from {running} to {next} ({place})"),
            Some(SettingCaveat::Hidden) => {
                format!("`{key}` cannot be compared, because the server hides it ({place})")
            }
            Some(SettingCaveat::Repeated) if self.running == self.next => {
                format!("`{key}` is set more than once, and runs with {running} ({place})")
            }
            Some(SettingCaveat::Repeated) => format!(
                "`{key}` is set more than once, and may change from {running} to {next} ({place})"
            ),
        }
    }

    /// The name by which `--accept-loss` accepts it. Only a directory that no file names may have
    /// one.
    fn acceptance_name(&self) -> Option<String> {
        let is_acceptable = self.next.is_none() && ACCEPTABLE_DIRS.contains(&self.key.as_str());
        is_acceptable.then(|| format!("{}/setting/{}", self.node, self.key))
    }

    /// Whether the node must not be stopped with it (S14).
    pub fn blocks_stop(&self, accepted_losses: &[String]) -> bool {
        self.changes_identity
            && self.acceptance_name().is_none_or(|name| !accepted_losses.contains(&name))
    }

    pub fn remedy(&self) -> String {
        if self.caveat == Some(SettingCaveat::Repeated) {
            return "keep only the line with the running value".to_owned();
        }
        let reverts_to_default = self.next.is_none();
        let Some(running) = self.running.as_ref().filter(|_| reverts_to_default) else {
            return "set it to the running value. To move a node or its data, stop and start it \
                    by hand, in a `grayfin turn`"
                .to_owned();
        };

        let prefix =
            if self.source_file == LIVE_CONFIG { format!("{}.", self.node) } else { String::new() };
        let line = quoted(&format!("{prefix}{}={running}", self.key));
        let place = &self.source_file;
        let remedy = format!("no file names it, so write {line} into {place}");
        match self.acceptance_name() {
            Some(name) => format!(
                "{remedy}. If that is its default, you can start with `--accept-loss {name}` \
                 instead"
            ),
            None => remedy,
        }
    }

    /// Whether a started node is known to run with another value than its configuration has.
    pub fn is_unapplied(&self) -> bool {
        self.running.is_some()
            && self.next.is_some()
            && (self.caveat.is_none() || self.running != self.next)
    }
}

/// The place of the settings of data and compute nodes.
pub const LIVE_CONFIG: &str = "the live cluster.cfg";

/// Names settings that differ after a start, each with its nodes.
pub fn describe_unapplied(settings: &[PendingSetting]) -> Option<String> {
    let mut nodes: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for setting in settings.iter().filter(|it| it.is_unapplied()) {
        nodes.entry(&setting.key).or_default().push(setting.node.as_str());
    }

    let names: Vec<String> =
        nodes.iter().map(|(key, nodes)| format!("{key} ({})", nodes.join(", "))).collect();
    let names = names.join(", ");
    (!names.is_empty()).then(|| {
        format!(
            "these settings still differ from the configuration: {names}",
            names = quoted(&crate::text::truncate_foreign(&names))
        )
    })
}

impl HostFacts {
    /// The memory-only objects that are known to exist, even if others may too.
    pub fn known_memory(&self) -> &[MemoryObject] {
        let partial = self.partial_memory.as_ref().map(|it| &it.objects);
        self.memory.known().or(partial).map_or(&[], Vec::as_slice)
    }

    /// Whether a node runs an executable or a library that has been replaced since.
    pub fn has_replaced_software(&self) -> bool {
        !self.replaced_files.is_empty()
    }

    pub fn running_versions(&self) -> BTreeSet<&DdbVersion> {
        self.nodes.iter().filter_map(|node| node.version.known()).collect()
    }

    pub fn has_mixed_versions(&self) -> bool {
        let mut versions = self.nodes.iter().filter_map(|node| node.version.known());
        versions.next().is_some_and(|first| versions.any(|it| !it.has_same_numbers(first)))
    }

    /// Whether the next start would give a node other software than it runs.
    pub fn has_software_drift(&self) -> bool {
        self.has_replaced_software() || self.has_mixed_versions()
    }

    pub fn announces_shutdown(&self) -> bool {
        self.other_tools.iter().any(|tool| tool.subject == Problem::SHUTDOWN)
    }

    /// The newest version that a node runs, or has run from the installed files.
    pub fn newest_version(&self) -> Option<&DdbVersion> {
        self.nodes
            .iter()
            .filter_map(|node| node.version.known())
            .chain(self.installed.known())
            .max()
    }

    /// The processes of the nodes that are seen to run.
    pub fn running_processes(&self) -> Processes {
        let running = self.nodes.iter().filter_map(|node| match &node.process {
            ProcessState::Running(id) => Some((node.spec.alias.clone(), id.key(&self.boot_id))),
            ProcessState::Absent | ProcessState::Unknown(_) => None,
        });
        Processes { boot_id: self.boot_id.clone(), nodes: running.collect() }
    }
}
