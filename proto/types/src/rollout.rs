//! The states of a rollout and its hosts, as `status`, `hosts`, `lock show` and `explain` print them.

use serde::{Deserialize, Serialize};

use crate::{
    ClusterId, DdbVersion, HostId, RolloutId, Seq, Token,
    host_sequence::SequenceState,
    plan::MaintenanceTurn,
    reason::{Finding, HasReasons, Reason},
    status_view::StatusView,
    step::Step,
    vouch::Vouch,
};

/// Where a rollout stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RolloutState {
    /// The package is checked and unpacked on every host; nothing is disturbed.
    Staging,
    /// Hosts are done one by one.
    Running,
    /// An operator, or `--pause-after`, paused it: it stops between hosts.
    Paused,
    /// A step failed or a limit was passed: the lock stays and a person decides.
    Halted,
    /// An operator aborted it; the held host is being brought up.
    Aborting,
    /// All hosts are done; every node's version is checked.
    Verifying,
    /// Final: every node is proven to run the target version.
    Succeeded,
    /// Final: every node is proven to run the target version, but for those of hosts that an operator
    /// left out.
    Incomplete,
    /// Final: aborted; no host is held.
    Aborted,
    /// Final: refused or failed with no host held.
    Failed,
}

impl RolloutState {
    /// Tells whether nothing follows.
    pub const fn is_final(self) -> bool {
        matches!(self, Self::Succeeded | Self::Incomplete | Self::Aborted | Self::Failed)
    }
}

impl std::fmt::Display for RolloutState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Staging => "staging",
            Self::Running => "running",
            Self::Paused => "paused",
            Self::Halted => "halted",
            Self::Aborting => "aborting",
            Self::Verifying => "verifying",
            Self::Succeeded => "succeeded",
            Self::Incomplete => "incomplete",
            Self::Aborted => "aborted",
            Self::Failed => "failed",
        })
    }
}

/// Where one host of a rollout stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "phase")]
pub enum HostPhase {
    /// Its turn has not come.
    Waiting,
    /// Its package is checked and unpacked.
    Staged,
    /// Promises are asked for.
    Granting,
    /// Its sequence runs.
    Working { step: Step },
    /// It is up; the cluster recovers and soaks.
    Recovering,
    /// Its lock is being closed.
    Closing,
    /// It runs the new version, and its lock is released.
    Done,
    /// Left out: on the target already, or by an operator.
    Skipped,
    /// A person is needed.
    Failed,
}

/// One host of a rollout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostStatus {
    pub host: HostId,
    /// Where it stands.
    pub phase: HostPhase,
    /// What its agent said last.
    pub sequence: Option<SequenceState>,
    /// When its lock took effect, milliseconds since 1970.
    pub started_ms: Option<u64>,
    /// When its lock was released.
    pub ended_ms: Option<u64>,
    /// Name and bytes of its backup.
    pub backup: Option<(String, u64)>,
    /// Units that systemd had stopped together with its nodes, and that did not start again.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub units_down: Vec<String>,
    /// Facts that Grayfin could not read there, and that an operator vouched for.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub vouches: Vec<Vouch>,
}

/// Rows of the canary that DolphinDB acknowledged, and that could not be read back (S11).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataLoss {
    /// The most that were missing at a time.
    pub rows: u64,
    /// Some of them, for people.
    pub examples: Vec<String>,
    /// Until an operator has acknowledged it, no host of the cluster goes down.
    pub acknowledged: Option<LossAcknowledgement>,
}

/// An operator knows of lost rows, and lets maintenance go on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LossAcknowledgement {
    /// The operator's name, by the certificate.
    pub by: String,
    /// The operator's reason.
    pub reason: String,
    /// When, milliseconds since 1970.
    pub at_ms: u64,
}

/// The canary's result so far.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct CanaryStatus {
    /// `off`, `resting` (before the first host), `starting`, `writing`, `idle` (slowed down), `moving`, `failed`, `ended`.
    pub state: String,
    /// Host that writes.
    pub host: Option<HostId>,
    /// Rows sent.
    pub sent: u64,
    /// Rows acknowledged.
    pub acknowledged: u64,
    /// Rows whose outcome is unknown: sent, and the connection broke.
    pub unknown: u64,
    /// Acknowledged rows read back in the last check.
    pub verified: u64,
    /// Acknowledged rows that are missing: must be 0.
    pub lost: u64,
    /// Rows found more than once.
    pub duplicates: u64,
    /// Rows sent again after an unknown outcome.
    pub retries: u64,
    /// Longest time between two acknowledgements, milliseconds; the writer's own outages apart.
    pub longest_gap_ms: u64,
    /// Longest time that the writer itself was not running, milliseconds.
    pub writer_outage_ms: u64,
    /// Latency of acknowledged rows, milliseconds.
    pub p50_ms: u64,
    /// Latency of acknowledged rows, milliseconds.
    pub p99_ms: u64,
    /// Sequence ranges of missing rows, for people; bounded.
    pub lost_examples: Vec<String>,
    /// Why it can't write, if it can't.
    pub problem: Option<String>,
    /// The same for each storage engine that it writes to. Empty from host agents that know one table only.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub engines: Vec<EngineRows>,
}

/// What the canary did in one storage engine.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct EngineRows {
    /// The engine, as DolphinDB names it: `OLAP`, `TSDB`, `PKEY`.
    pub engine: String,
    /// Rows acknowledged.
    pub acknowledged: u64,
    /// Acknowledged rows read back in the last check.
    pub verified: u64,
    /// Acknowledged rows that are missing: must be 0.
    pub lost: u64,
    /// Rows found more than once.
    pub duplicates: u64,
    /// Longest time between two acknowledgements, milliseconds; the writer's own outages apart.
    pub longest_gap_ms: u64,
    /// Why no row is written to it, if so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

impl EngineRows {
    /// Returns the entry of an engine, made if there is none.
    pub fn of<'a>(engines: &'a mut Vec<Self>, name: &str) -> &'a mut Self {
        let at = engines.iter().position(|it| it.engine == name).unwrap_or_else(|| {
            engines.push(Self { engine: name.to_owned(), ..Self::default() });
            engines.len() - 1
        });
        &mut engines[at]
    }
}

/// A rollout in full.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutStatus {
    pub id: RolloutId,
    pub cluster: ClusterId,
    pub target: DdbVersion,
    /// The plan's hash.
    pub plan_hash: String,
    /// Where the rollout as a whole stands.
    pub state: RolloutState,
    /// Hosts in order.
    pub hosts: Vec<HostStatus>,
    /// What it waits for; empty when it goes on.
    pub waiting: Vec<Reason>,
    /// Since when, milliseconds since 1970.
    pub waiting_since_ms: Option<u64>,
    pub canary: CanaryStatus,
    /// The rows that it has found missing, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_loss: Option<DataLoss>,
    /// Changes of the leading DolphinDB controller since the start.
    pub leader_changes: u32,
    /// Last event.
    pub last_seq: Seq,
    /// Who started it.
    pub by: String,
    /// When, milliseconds since 1970.
    pub started_ms: u64,
    /// When it ended.
    pub ended_ms: Option<u64>,
    /// This answer comes from a coordinator that does not lead: it may be old.
    pub stale: bool,
    /// It is no upgrade, but this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub turn: Option<MaintenanceTurn>,
    /// What is going on, in words; none from coordinators that do not make it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub situation: Option<StatusView>,
}

impl RolloutStatus {
    /// Returns the loss that no operator has acknowledged yet.
    pub fn open_loss(&self) -> Option<&DataLoss> {
        self.data_loss.as_ref().filter(|loss| loss.acknowledged.is_none())
    }
}

impl HasReasons for RolloutStatus {
    fn reasons_mut(&mut self) -> Vec<&mut Reason> {
        self.waiting.iter_mut().collect()
    }
}

/// A line of `grayfin hosts`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostLine {
    pub host: HostId,
    pub clusters: Vec<ClusterId>,
    /// The host agent is connected.
    pub connected: bool,
    /// Version of the host agent.
    pub agent_version: String,
    /// Changes with each boot of its machine; none while nothing is known of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boot_id: Option<String>,
    /// Age of its last facts, milliseconds.
    pub facts_age_ms: Option<u64>,
    /// Each node: alias, role in words, `up`/`down`/`unknown`, version or why unknown.
    pub nodes: Vec<(String, String, String, String)>,
    /// The token of a lock open there.
    #[serde(rename = "open_hold")]
    pub open_lock: Option<Token>,
    /// What is wrong.
    pub problems: Vec<crate::host::Problem>,
}

/// A token with which somebody may join. Its secret is not known.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinTokenLine {
    pub id: String,
    /// Who may join with it: a host by name, `any host`, `a coordinator`.
    pub admits: String,
    /// `open`, `expired`, or who used it.
    pub state: String,
    /// Who made it.
    pub by: String,
    /// Until when it is good, milliseconds since 1970.
    pub until_ms: u64,
}

/// The lock of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockStatus {
    pub cluster: ClusterId,
    /// The last token allotted.
    pub token: Token,
    /// The held host, or the host that is about to be held.
    pub host: Option<HostId>,
    pub rollout: Option<RolloutId>,
    /// `none`, `asking`, `held`, `closing`, `broken`.
    pub state: String,
    /// Who promised the token.
    pub promised: Vec<HostId>,
    /// Whose promise is awaited.
    pub awaited: Vec<HostId>,
    /// Temporary settings of the DolphinDB controllers that are to be restored (S10), in words.
    #[serde(default)]
    pub debts: Vec<String>,
}

/// Answer of `explain`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Explanation {
    pub rollout: RolloutId,
    pub state: RolloutState,
    /// Why nothing happens, if so.
    pub waiting: Vec<Reason>,
    /// Which host is next and why.
    pub next: Option<(HostId, String)>,
    /// Whether there is a way back for the held host, and why.
    pub way_back: String,
    /// Where there is none: what remains possible, node by node (S12).
    #[serde(default)]
    pub way_forward: Vec<String>,
    /// Commands that make sense now.
    pub commands: Vec<String>,
    /// All gates as they stand.
    pub gates: Vec<Finding>,
    /// What is going on, in words; none from coordinators that do not make it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub situation: Option<StatusView>,
}

impl HasReasons for Explanation {
    fn reasons_mut(&mut self) -> Vec<&mut Reason> {
        self.waiting.iter_mut().chain(self.gates.reasons_mut()).collect()
    }
}
