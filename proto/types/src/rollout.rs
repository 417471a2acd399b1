//! The states of a rollout and its hosts, as `status`, `hosts`, `lock show` and `explain` print
//! them.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{
    CanaryState, ClusterId, DdbVersion, HostId, NodeAlias, RolloutId, RolloutKind, Seq, Token,
    caveats::Caveats,
    host::PendingSetting,
    host_sequence::SequenceState,
    plan::MaintenanceTurn,
    reason::{CheckReport, HasReasons, Reason},
    scheduled_jobs::MissedRuns,
    serving::ProbeResults,
    status_view::StatusView,
    step::Step,
    vouch::Vouch,
    ways_out::WaysOut,
};

/// The state of a rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RolloutState {
    /// The package is being checked and unpacked on every host; nothing is disrupted.
    Staging,
    /// Hosts are done one by one.
    Running,
    /// An operator, or `--pause-after`, paused it: it stops between hosts.
    Paused,
    /// A step failed or timed out: the lock stays and an operator decides.
    Halted,
    /// An operator aborted it; the held host is being brought up.
    Aborting,
    /// All hosts are done; every node's version is checked.
    Verifying,
    /// Final: every node is proven to run the target version.
    Succeeded,
    /// Final: every node is proven to run the target version, except on hosts that an operator
    /// skipped.
    Incomplete,
    /// Final: aborted; no host is held.
    Aborted,
    /// Final: refused or failed with no host held.
    Failed,
}

impl RolloutState {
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

/// The phase of one host in a rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "phase")]
pub enum HostPhase {
    /// It has not started yet.
    Waiting,
    /// Its package is checked and unpacked.
    Staged,
    /// Promises are being requested.
    Granting,
    /// Its sequence runs.
    Working { step: Step },
    /// It is up; the cluster recovers and soaks.
    Recovering,
    /// Its lock is being closed.
    Closing,
    /// It runs the new version, and its lock is released.
    Done,
    /// Skipped: on the target already, or by an operator.
    Skipped,
    /// An operator is needed.
    Failed,
}

/// One host of a rollout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostStatus {
    pub host: HostId,
    pub phase: HostPhase,
    /// The state that its agent last reported.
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
    /// What was only in memory before its stop, and stayed missing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_objects: Vec<String>,
    /// Facts that Grayfin could not read there, and that an operator vouched for.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub vouches: Vec<Vouch>,
    /// Set by `rollout abort --leave-down`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leave_down: Option<crate::host_sequence::LeaveDownStatus>,
}

/// Rows of the canary that DolphinDB acknowledged, and that could not be read back (S11).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataLoss {
    /// The maximum that were missing at one time.
    pub rows: u64,
    /// Some of the rows, for messages.
    pub examples: Vec<String>,
    /// Until an operator has acknowledged it, no host of the cluster goes down.
    pub acknowledged: Option<LossAcknowledgement>,
}

/// Rows of the canary that were not read back after their rollout's last host (S11).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnverifiedRows {
    /// Why the last attempt failed, or why there was none.
    pub why: String,
    /// Until an operator has acknowledged it, or the rows have been read, no canary of the cluster
    /// writes.
    pub acknowledged: Option<LossAcknowledgement>,
}

/// An operator has acknowledged the lost or unverified rows, and lets maintenance continue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LossAcknowledgement {
    /// The operator's name, from the certificate.
    pub by: String,
    /// The operator's reason.
    pub reason: String,
    /// When, milliseconds since 1970.
    pub at_ms: u64,
}

/// The canary's result so far.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct CanaryStatus {
    pub state: CanaryState,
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
    /// Longest time between two acknowledgements, milliseconds; excludes the writer's own outages.
    pub longest_gap_ms: u64,
    /// Longest time that the writer itself was not running, milliseconds.
    pub writer_outage_ms: u64,
    /// Latency of acknowledged rows, milliseconds.
    pub p50_ms: u64,
    /// Latency of acknowledged rows, milliseconds.
    pub p99_ms: u64,
    /// Sequence ranges of missing rows, for messages; bounded.
    pub lost_examples: Vec<String>,
    /// Why it can't write, if it can't.
    pub problem: Option<String>,
    /// The results per storage engine that it writes to. Empty from host agents that support only
    /// one table.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub engines: Vec<EngineRows>,
    /// The writes through the data nodes that the coordinator has named. Only a running writer
    /// reports them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nodes: Option<BTreeMap<NodeAlias, ProbeResults>>,
    /// The writer found its table gone after rows were acknowledged, and made it again. Only a
    /// writer reports that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub table_vanished: bool,
    /// The writer itself has failed, for example at its journal. That says nothing of DolphinDB.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub writer_broken: bool,
}

impl CanaryStatus {
    /// The acknowledged rows that were not read back. Nobody knows whether they are lost.
    pub const fn unread_rows(&self) -> u64 {
        self.acknowledged.saturating_sub(self.verified).saturating_sub(self.lost)
    }

    /// Why no row is acknowledged now. An insert that hangs has no error yet.
    pub fn write_problem(&self) -> Option<&str> {
        let timeout = (self.state == CanaryState::Failed).then_some("an insert gets no answer");
        self.problem.as_deref().or(timeout)
    }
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
    /// Longest time between two acknowledgements, milliseconds; excludes the writer's own outages.
    pub longest_gap_ms: u64,
    /// Why no row is written to it, if so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

impl EngineRows {
    /// Returns the entry of an engine, inserting one if there is none.
    pub fn get_or_insert<'a>(engines: &'a mut Vec<Self>, name: &str) -> &'a mut Self {
        let index = engines.iter().position(|it| it.engine == name).unwrap_or_else(|| {
            engines.push(Self { engine: name.to_owned(), ..Self::default() });
            engines.len() - 1
        });
        &mut engines[index]
    }
}

/// A rollout in full.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutStatus {
    pub id: RolloutId,
    pub cluster: ClusterId,
    /// The versions that the hosts to upgrade ran at the start, the oldest first. Older
    /// coordinators send none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub from: Vec<DdbVersion>,
    pub target: DdbVersion,
    /// The plan's hash.
    pub plan_hash: String,
    /// The state of the rollout as a whole.
    pub state: RolloutState,
    /// Hosts in order.
    pub hosts: Vec<HostStatus>,
    /// What it waits for; empty while it makes progress.
    pub waiting: Vec<Reason>,
    /// Since when, milliseconds since 1970.
    pub waiting_since_ms: Option<u64>,
    pub canary: CanaryStatus,
    /// The rows that the canary has found missing, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_loss: Option<DataLoss>,
    /// Set if the rollout ended without a complete read-back, and no later one has made up for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unverified_rows: Option<UnverifiedRows>,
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
    /// This response comes from a coordinator that is not the leader: it may be stale.
    pub stale: bool,
    /// Set if this is a maintenance turn, not an upgrade.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub turn: Option<MaintenanceTurn>,
    /// This is a rolling restart, not an upgrade.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restart: bool,
    /// The nodes that an isolation stops, and leaves down.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub isolated: Vec<NodeAlias>,
    /// `target` is the version from before the last upgrade.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rollback: bool,
    /// The failed hosts that it upgrades or rolls back alone; empty if it is for the whole
    /// cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub repair: Vec<HostId>,
    /// The hosts that have failed in it, and did not recover in it. A later repair changes nothing
    /// here.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failed_hosts: Vec<HostId>,
    /// What differed from the configuration at the end.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unapplied_settings: Vec<PendingSetting>,
    /// Scheduled jobs that were due while their host was down.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missed_jobs: Vec<MissedRuns>,
    /// The checks that could read their pipelines before a host, and no longer can.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unjudged_checks: BTreeSet<String>,
    #[serde(default, skip_serializing_if = "Caveats::is_empty")]
    pub caveats: Caveats,
    /// The hosts that a restart, a rollback or a repair does not stop.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub untouched_hosts: Vec<HostId>,
    /// The hosts that needed no stop when it was planned.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub already_done: Vec<HostId>,
    /// The change ticket of `--change`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub change: Option<String>,
    /// For how long the client of an unfinished turn has not renewed it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub silent_ms: Option<u64>,
    /// It is paused between two hosts, as its plan says.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub planned_pause: bool,
    /// The human-readable status; `None` from coordinators that do not produce one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub situation: Option<StatusView>,
    /// The ways out of its halt, or what is left to do in its cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ways_out: Option<WaysOut>,
}

impl RolloutStatus {
    /// The hosts that it is for.
    pub fn touched_hosts(&self) -> impl Iterator<Item = &HostStatus> {
        self.hosts.iter().filter(|run| !self.untouched_hosts.contains(&run.host))
    }

    /// How many of the canary's rows were found missing. It is 0 only if all were read back.
    pub fn lost_rows(&self) -> Option<u64> {
        let lost = self.canary.lost.max(self.data_loss.as_ref().map_or(0, |it| it.rows));
        let is_read_back = self.canary.acknowledged > 0
            && self.canary.unread_rows() == 0
            && self.unverified_rows.is_none();
        (lost > 0 || is_read_back).then_some(lost)
    }

    pub const fn kind(&self) -> RolloutKind {
        RolloutKind::from_flags(
            self.turn.is_some(),
            self.restart,
            self.rollback,
            !self.isolated.is_empty(),
        )
    }

    pub fn unacknowledged_loss(&self) -> Option<&DataLoss> {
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
pub struct HostInfo {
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
    /// Each node: alias, role as text, `up`/`down`/`unknown`, version or why it is unknown.
    pub nodes: Vec<(String, String, String, String)>,
    /// The fencing token of a lock that is open there.
    #[serde(rename = "open_hold")]
    pub open_lock: Option<Token>,
    /// The tool that this lock is for, if it is a turn.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lent_to: Option<String>,
    /// What is wrong.
    pub problems: Vec<crate::host::Problem>,
    /// The ways out in its clusters. Only the first host of a cluster has them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ways_out: Vec<WaysOut>,
    /// The failures that are recorded against it, or against a version on it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failures: Vec<FailureInfo>,
    /// The health of its clusters. Only the first host of a cluster has it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub health: Vec<crate::health::ClusterHealth>,
}

/// A recorded failure.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailureInfo {
    pub cluster: ClusterId,
    pub text: String,
    /// Otherwise only its version is still failed.
    pub holds_host: bool,
}

/// A join token, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinTokenInfo {
    pub id: String,
    /// Who may join with it: a host by name, `any host`, `a coordinator`.
    pub admits: String,
    /// `open`, `expired`, or who used it.
    pub state: String,
    /// Who created it.
    pub by: String,
    /// When it expires, in Unix milliseconds.
    pub until_ms: u64,
}

/// The lock of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockStatus {
    pub cluster: ClusterId,
    /// The last fencing token allocated.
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

/// The response of `explain`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Explanation {
    pub rollout: RolloutId,
    pub state: RolloutState,
    /// Why nothing happens, if so.
    pub waiting: Vec<Reason>,
    /// Which host is next and why.
    pub next: Option<(HostId, String)>,
    /// Whether the held host can be rolled back, and why.
    pub way_back: String,
    /// If it cannot be rolled back: what remains possible, node by node (S12).
    #[serde(default)]
    pub way_forward: Vec<String>,
    /// Commands that make sense now.
    pub commands: Vec<String>,
    /// The current results of all checks.
    pub gates: Vec<CheckReport>,
    /// The human-readable status; `None` from coordinators that do not produce one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub situation: Option<StatusView>,
    /// As in [`RolloutStatus`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ways_out: Option<WaysOut>,
}

impl HasReasons for Explanation {
    fn reasons_mut(&mut self) -> Vec<&mut Reason> {
        self.waiting.iter_mut().chain(self.gates.reasons_mut()).collect()
    }
}
