//! Commands: everything that may change [`crate::state::State`].
//!
//! A command carries its timestamps and ids. The leader proposes it; it takes effect when it is
//! applied, and is validated again then. A command that no longer applies gets
//! [`Response::Ignored`].

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    ClusterId, Code, Generation, HostId, Incarnation, LedgerId, NodeAlias, OrderNumber, RolloutId,
    Seq, Term, Token,
    cluster::{BaselineRef, UnsettledChunk},
    host::PendingSetting,
    host_sequence::{Report, SequenceState},
    lost_state::{HistoryMark, LedgerMark, Readmit},
    reason::{CheckReport, Reason},
    rollout::CanaryStatus,
    serving::{ProbeResults, ProbeSnapshot},
    temporary_settings::{TemporarySetting, TemporarySettings},
    vouch::Vouch,
};
use serde::{Deserialize, Serialize};

use crate::{
    state::NodesByCluster,
    state::read_back::ReadBackPurpose,
    state::{
        StagingWatch, WatchedProcesses,
        alarms::Alarm,
        deadlines::WaitClocks,
        fleet::FleetCmd,
        joining::{GroupChangeRequest, JoinCmd},
        proofs::ProofObservation,
        rollout::RolloutStart,
    },
};

pub(crate) fn wrong_state(why: String) -> Response {
    Response::refused(Code::WrongState, why)
}

/// A command with the proposer's wall clock, so that applying it is deterministic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StampedCmd {
    /// Milliseconds since 1970; for display only.
    pub at_ms: u64,
    /// Serial number of the requester's certificate; empty if no person requested the command.
    #[serde(rename = "signed_with", default, skip_serializing_if = "String::is_empty")]
    pub cert_serial: String,
    /// Binds a request ID to the request made under it. Empty if there was no request, and in the
    /// log of earlier releases.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub request_digest: String,
    /// The command.
    pub cmd: Cmd,
}

impl StampedCmd {
    /// Stamps a command that no person requested.
    pub const fn new(at_ms: u64, cmd: Cmd) -> Self {
        Self { at_ms, cert_serial: String::new(), request_digest: String::new(), cmd }
    }
}

const fn is_zero(count: &u64) -> bool {
    *count == 0
}

/// A command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cmd {
    /// Names a new group. Ignored when it has a name, unless the incarnation is larger.
    #[serde(rename = "found")]
    Bootstrap {
        /// Random id.
        group: String,
        /// 1 for a new group; larger after a restore (S2).
        incarnation: Incarnation,
    },
    /// A coordinator has become the leader.
    Lease {
        /// The new leader.
        coordinator: u64,
        /// Its Raft term.
        term: Term,
    },
    /// The leader's wall clock has jumped by this much. `None`: it is another coordinator's clock
    /// from now on.
    ClockChanged { jump_ms: Option<i64> },
    /// An operator changes the group of coordinators; recorded before it is done.
    Coordinators(GroupChangeRequest),
    /// A change to join tokens, or a join or leave.
    #[serde(rename = "admission")]
    Join(JoinCmd),
    /// An operator adds or removes a package.
    Package(PackageRequest),
    /// A notification is to be sent, or was sent.
    #[serde(rename = "notice")]
    Notification(NotificationAction),
    /// A command about the fleet.
    Fleet(FleetCmd),
    /// A host agent sent its hello.
    #[serde(rename = "enrol")]
    Register(Register),
    /// An operator starts a rollout.
    Start(Box<RolloutStart>),
    /// An operator acts on a rollout or a lock.
    Control(Control),
    /// An observation of an upgrade that may prove that two versions work side by side.
    #[serde(rename = "trial")]
    Proof(ProofObservation),
    /// The coordinators act on the turn of another tool.
    Turn {
        /// The turn.
        rollout: RolloutId,
        /// What they do.
        change: TurnChange,
    },
    /// Hosts are to be staged: their packages are checked and unpacked (S15).
    Stage {
        rollout: RolloutId,
        /// The hosts to stage now, concurrently.
        hosts: Vec<HostId>,
        /// The processes on the host that is staged alone.
        #[serde(default)]
        watched: Option<StagingWatch>,
    },
    /// Nodes restarted on a host that was staged: an operator has to investigate.
    StagingDisturbed {
        rollout: RolloutId,
        /// The processes that run there now.
        watched: StagingWatch,
        /// What was seen.
        reason: Reason,
    },
    /// The processes of an upgraded host have changed, or are seen for the first time (S7).
    WatchProcesses {
        rollout: RolloutId,
        host: HostId,
        /// The processes to watch from here on.
        watched: WatchedProcesses,
        /// The nodes that have exited, each with what was seen.
        exits: BTreeMap<NodeAlias, Reason>,
        /// Those of them that were shut down cleanly.
        #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
        clean_exits: BTreeSet<NodeAlias>,
        /// Those of them that have met a full volume.
        #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
        on_full_volume: BTreeSet<NodeAlias>,
    },
    /// Nodes are seen down, or up again. The rollout may have ended.
    RecordOutages { rollout: RolloutId, down: BTreeSet<NodeAlias>, up: BTreeSet<NodeAlias> },
    /// Results of the read probe are kept for comparison (S7).
    RecordProbes {
        rollout: RolloutId,
        /// Those of nodes that are not upgraded yet.
        before: BTreeMap<NodeAlias, ProbeResults>,
        /// Those of all nodes, for the status and the report.
        after: Option<ProbeSnapshot>,
        /// The data nodes that refuse writes before the first host, if they have changed.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        refusing_before: Option<BTreeSet<NodeAlias>>,
    },
    /// The subscriptions and scheduled jobs of a host that is not upgraded yet.
    RecordWorkload { rollout: RolloutId, host: HostId, baseline: super::workload::WorkloadBaseline },
    /// Adds what a soak has not checked, or has found given up.
    RecordCaveats { rollout: RolloutId, caveats: grayfin_types::caveats::Caveats },
    /// Replaces the losses that a resume accepts.
    RecordLosses { rollout: RolloutId, losses: super::workload::PendingLosses },
    /// A failure that has shown during an abort.
    RecordFailure { rollout: RolloutId, reason: Reason },
    /// The replication and the stream graphs that work before a host.
    RecordPipelines {
        rollout: RolloutId,
        healthy: BTreeSet<grayfin_types::pipelines::PipelineId>,
        /// The checks that can no longer read them.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        unjudged: Vec<CheckReport>,
    },
    /// Requests a fencing token for this host; its number is assigned when the command is applied.
    #[serde(rename = "allot_token")]
    AllocateToken {
        rollout: RolloutId,
        /// The host to lock.
        host: HostId,
    },
    /// The token is not going to be used: no order ever carried it.
    AbandonToken { rollout: RolloutId, token: Token },
    /// A host agent answered a promise request.
    RecordPromise(PromiseAnswered),
    /// All hosts have promised and the checks pass: the lock takes effect.
    Grant {
        rollout: RolloutId,
        host: HostId,
        token: Token,
        /// Why this host is next.
        reason: String,
        /// The results of the checks.
        findings: Vec<CheckReport>,
        /// The temporary settings that a DolphinDB controller cannot take.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        skipped: Vec<(NodeAlias, TemporarySetting)>,
    },
    /// A host agent answered an order.
    OrderAnswered(OrderAnswered),
    /// A host agent reported.
    Reported {
        /// The report, exactly as it came.
        report: Report,
    },
    /// The decision on a host agent's request for a permit to stop nodes.
    #[serde(rename = "go")]
    Permit(PermitDecision),
    /// The checks passed after a host: its lock is to be closed.
    Close {
        rollout: RolloutId,
        host: HostId,
        token: Token,
        /// How long everything had been healthy.
        soaked_ms: u64,
    },
    /// A broken lock's host is settled: its agent is to close the token.
    CloseBroken { token: Token },
    /// A host is proven to be on the target already.
    SkipDone {
        rollout: RolloutId,
        host: HostId,
        /// What proves it.
        reason: String,
    },
    /// Chunks that differ before the first host (S7).
    SetBaseline {
        rollout: RolloutId,
        /// The list.
        chunks: Vec<UnsettledChunk>,
        /// The hosts whose agents store the list, if it is too long.
        #[serde(rename = "lists", default, skip_serializing_if = "BTreeMap::is_empty")]
        baselines: BTreeMap<HostId, BaselineRef>,
        /// The earlier rollout that made the lists.
        #[serde(rename = "lists_of", default, skip_serializing_if = "Option::is_none")]
        baselines_of: Option<RolloutId>,
    },
    /// The canary's writer is to start on this host, or to change its rate there.
    CanaryStart {
        rollout: RolloutId,
        host: HostId,
        /// The writer only writes an occasional row.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        idle: bool,
    },
    /// The canary's writer is to stop.
    CanaryStop {
        rollout: RolloutId,
        /// It will not be started again in this rollout.
        end: bool,
    },
    /// The writer was lost with its host: it is abandoned, so that another may start.
    CanaryGiveUp { rollout: RolloutId },
    /// Every host that wrote reads its rows back.
    CanaryCheck { rollout: RolloutId, purpose: ReadBackPurpose },
    /// A canary's report.
    CanaryReported(CanaryReported),
    /// Other temporary settings are needed on a cluster's DolphinDB controllers (S10).
    Temporary {
        cluster: ClusterId,
        /// The settings requested of every host agent from here on.
        asked: TemporarySettings,
        /// How many copies of chunks to other hosts are pending when recovery resumes.
        #[serde(default, skip_serializing_if = "is_zero")]
        copies: u64,
    },
    /// A command that only older logs have. It needs no effect: host agents report themselves what
    /// they changed, and the leader checks the causes of a halt again.
    #[serde(alias = "record_debt", alias = "order_debt", alias = "record_halt_cause")]
    Former {},
    /// The leader of the DolphinDB controllers has changed.
    LeaderSeen {
        rollout: RolloutId,
        /// The new leader.
        leader: NodeAlias,
    },
    /// A failed host has passed a soak.
    HostRecovered {
        rollout: RolloutId,
        host: HostId,
        /// If there are any, only their entries end, and the host stays failed.
        #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
        only_codes: BTreeSet<Code>,
    },
    /// The last soak of an upgrade has passed every check with which its version had failed.
    VersionProven { rollout: RolloutId },
    /// The causes of a halt have changed. `seq` is the last event that the leader knew.
    RecordHaltCauses { rollout: RolloutId, seq: Seq, causes: Vec<Reason> },
    /// The site check has a new result.
    SiteChecked {
        rollout: RolloutId,
        result: (super::CheckMoment, super::CheckVerdict),
        /// Its finding, for the event log.
        findings: Vec<CheckReport>,
    },
    /// What a rollout waits for changed.
    Waiting {
        rollout: RolloutId,
        /// The reasons; empty when the rollout continues.
        reasons: Vec<Reason>,
    },
    /// A limit was exceeded, or something was found that only an operator can judge.
    Halt {
        rollout: RolloutId,
        /// What was found, and how an operator clears it.
        reason: Reason,
    },
    /// All hosts are done: every node's version is to be checked.
    Verify { rollout: RolloutId },
    /// The final check was made.
    Finish {
        rollout: RolloutId,
        /// For each node: its alias, its role as text, and its version or what was observed
        /// instead.
        versions: Vec<(String, String, String)>,
        /// All nodes are on the target, except those of hosts that an operator skipped.
        ok: bool,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        unapplied_settings: Vec<PendingSetting>,
    },
    /// An aborted rollout no longer holds a lock.
    FinishAbort { rollout: RolloutId },
}

/// Names each kind of command. The list is complete: without an arm for it a new command does not
/// compile.
macro_rules! kinds {
    ($($kind:ident => $name:literal,)+) => {
        impl Cmd {
            /// The names of all kinds, as they are stored.
            pub const KINDS: &[&str] = &[$($name),+];

            /// Names the kind of this command, as it is stored.
            pub const fn kind(&self) -> &'static str {
                match self { $(Self::$kind { .. } => $name,)+ }
            }
        }
    };
}

kinds! {
    Bootstrap => "found",
    Lease => "lease",
    ClockChanged => "clock_changed",
    Coordinators => "coordinators",
    Join => "admission",
    Package => "package",
    Notification => "notice",
    Fleet => "fleet",
    Register => "enrol",
    Start => "start",
    Control => "control",
    Proof => "trial",
    Turn => "turn",
    Stage => "stage",
    StagingDisturbed => "staging_disturbed",
    WatchProcesses => "watch_processes",
    RecordOutages => "record_outages",
    RecordProbes => "record_probes",
    RecordWorkload => "record_workload",
    RecordCaveats => "record_caveats",
    RecordLosses => "record_losses",
    RecordFailure => "record_failure",
    RecordPipelines => "record_pipelines",
    AllocateToken => "allot_token",
    AbandonToken => "abandon_token",
    RecordPromise => "record_promise",
    Grant => "grant",
    OrderAnswered => "order_answered",
    Reported => "reported",
    Permit => "go",
    Close => "close",
    CloseBroken => "close_broken",
    SkipDone => "skip_done",
    SetBaseline => "set_baseline",
    CanaryStart => "canary_start",
    CanaryStop => "canary_stop",
    CanaryGiveUp => "canary_give_up",
    CanaryCheck => "canary_check",
    CanaryReported => "canary_reported",
    Temporary => "temporary",
    Former => "former",
    LeaderSeen => "leader_seen",
    HostRecovered => "host_recovered",
    VersionProven => "version_proven",
    RecordHaltCauses => "record_halt_causes",
    SiteChecked => "site_checked",
    Waiting => "waiting",
    Halt => "halt",
    Verify => "verify",
    Finish => "finish",
    FinishAbort => "finish_abort",
}

/// What the coordinators do automatically about the turn of another tool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TurnChange {
    /// The turn is tied to its tool from here on.
    Track,
    /// Nobody waits for the turn, and its host is not lent yet.
    Withdraw,
    /// The tool ran on the lent host, which has rebooted.
    Rebooted,
}

/// An operator's action on a rollout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "action")]
pub enum ControlAction {
    /// Grant nothing new.
    Pause,
    /// Continue the rollout.
    Resume,
    /// The same for a paused rollout only: it retries no halt, and accepts no loss.
    EndPause,
    /// End the rollout; the locked host is brought up.
    Abort,
    /// End the rollout; the failed host stays as it is.
    LeaveDown,
    /// The same, although recovery could fill the disks of the other hosts.
    LeaveDownAtRisk,
    /// Retry what failed.
    Retry,
    /// Skip a host that was not disturbed; by default the one that is locked or failed.
    Skip {
        /// The host to skip.
        host: Option<HostId>,
    },
    /// Undo what was done on the locked host (S12 allowing).
    RollbackHost,
    /// Vouch for unknown facts of a host, and resume after a halt.
    Vouch {
        /// The host whose nodes do not report those facts.
        host: HostId,
        /// The facts, each with what was seen and the operator's reason.
        vouches: Vec<Vouch>,
        /// Resume after a pause, too.
        resume: bool,
    },
    /// Continue although the version has failed in other rollouts.
    AcceptFailures { reason: String },
    /// Let maintenance continue although this rollout has lost rows.
    AcknowledgeLoss,
    /// A host no longer counts as failed.
    AcknowledgeHost {
        host: HostId,
        /// In this cluster only; otherwise in all of the machine.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        cluster: Option<ClusterId>,
        /// It was a false alarm: nor do the versions that failed on it.
        #[serde(default, skip_serializing_if = "super::is_default")]
        clears_version: bool,
    },
    /// A host is meant to stay down, and raises no alarm. It stays failed, or left down.
    MuteHost {
        host: HostId,
        /// In this cluster only; otherwise in all of the machine.
        cluster: Option<ClusterId>,
    },
    /// The tool that had the host's turn has exited.
    GiveBack,
    /// The tool of a turn has exited, and the host is given back when it has left this boot.
    AwaitReboot { boot_id: String },
    /// Break the lock; fails if the token has changed.
    #[serde(rename = "break_hold")]
    BreakLock {
        /// The token that the operator saw.
        token: Token,
    },
    /// The host is permanently powered off (S2): attested with a name and a reason, never guessed.
    AttestPoweredOff {
        /// The host that is switched off.
        host: HostId,
        /// The token that the operator saw (`lock show`).
        token: Token,
        /// Its nodes, as far as the leader knows them.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        nodes: NodesByCluster,
    },
    /// The host's state is proven: its agent resumes with this ledger (S8).
    Readmit {
        /// The host that may be worked on again.
        host: HostId,
        /// The ledger that its agent has.
        ledger: LedgerId,
        /// Tokens up to this one are to be refused there.
        #[serde(rename = "floor")]
        fenced_up_to: Token,
        /// The lock that is open there.
        closes: Option<Token>,
    },
}

impl ControlAction {
    /// The label of [`Self::AcceptFailures`].
    pub const ACCEPT_FAILURES: &str = "override failed-version";

    /// Acknowledges a host in all its clusters, and leaves its versions failed.
    pub const fn acknowledge(host: HostId) -> Self {
        Self::AcknowledgeHost { host, cluster: None, clears_version: false }
    }

    /// Returns the action's name in the event log.
    pub const fn label(&self) -> &'static str {
        match self {
            Self::Pause => "pause",
            Self::Resume | Self::EndPause => "resume",
            Self::Abort => "abort",
            Self::Retry => "retry",
            Self::Skip { .. } => "skip",
            Self::LeaveDown => "abort --leave-down",
            Self::LeaveDownAtRisk => "abort --leave-down --accept-disk-risk",
            Self::RollbackHost => "rollback-host",
            Self::Vouch { .. } => "override",
            Self::AcceptFailures { .. } => Self::ACCEPT_FAILURES,
            Self::AcknowledgeLoss => "acknowledge-loss",
            Self::AcknowledgeHost { .. } => "acknowledge",
            Self::MuteHost { .. } => "mute",
            Self::GiveBack => "give back",
            Self::AwaitReboot { .. } => "await reboot",
            Self::BreakLock { .. } => "break",
            Self::AttestPoweredOff { .. } => "attest-powered-off",
            Self::Readmit { .. } => "readmit",
        }
    }
}

/// An operator's request to act on a rollout or a lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Control {
    /// Unique per request.
    pub request_id: String,
    pub rollout: RolloutId,
    /// What the operator wants.
    pub action: ControlAction,
    /// The operator's reason, for the event log.
    pub reason: String,
    /// The operator's name, from the certificate.
    pub by: String,
}

/// The recorded decision on a request to stop nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PermitDecision {
    pub rollout: RolloutId,
    /// The requesting host.
    pub host: HostId,
    pub token: Token,
    /// The request's number.
    pub request: u64,
    /// What the permit is for, as text: `data nodes node43`, `controller HActl43`.
    pub action: String,
    /// True if the nodes may be stopped now.
    pub allowed: bool,
    /// The reasons for a denial.
    pub reasons: Vec<Reason>,
}

/// The result of applying a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "response")]
pub enum Response {
    Done,
    /// The command no longer applies; nothing was changed.
    Ignored {
        /// What had changed in the meantime.
        why: String,
    },
    /// Refused for a reason that the caller can act on.
    Refused {
        code: Code,
        /// A human-readable message.
        why: String,
    },
    /// The host agent is registered.
    #[serde(rename = "enrolled")]
    Registered {
        /// Why it is read-only, if so (S8).
        #[serde(rename = "amnesic")]
        stale_ledger: Option<String>,
        /// Reports up to here are committed.
        committed_position: u64,
        /// An operator readmitted the host: the agent applies this, then sends its hello again.
        #[serde(default)]
        readmit: Option<Readmit>,
    },
    /// The rollout is started (or was, by the same request).
    Started {
        rollout: RolloutId,
    },
    /// A token was allocated.
    #[serde(rename = "allotted")]
    Allocated {
        token: Token,
    },
    /// Reports up to this position are committed.
    Committed {
        position: u64,
    },
    /// The final decision on a permit request.
    #[serde(rename = "go")]
    Permit {
        /// True if the nodes may be stopped now.
        allowed: bool,
        /// The reasons for a denial.
        reasons: Vec<Reason>,
    },
}

impl Response {
    pub(crate) fn refused(code: Code, why: impl Into<String>) -> Self {
        Self::Refused { code, why: why.into() }
    }

    /// Builds the response to a command that no longer applies.
    pub(crate) fn ignored(why: impl Into<String>) -> Self {
        Self::Ignored { why: why.into() }
    }
}

/// An operator's request to add or remove a package.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackageRequest {
    /// Unique per request.
    pub request_id: String,
    /// The package's file name.
    pub file: String,
    /// What to do with the package.
    pub what: PackageAction,
    /// The operator's reason.
    pub reason: String,
    /// The operator's name, from the certificate.
    pub by: String,
}

/// A change of the coordinators' list of DolphinDB packages.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "act")]
pub enum PackageAction {
    /// The package is verified and stored on the coordinator that proposes this.
    Add {
        /// SHA-256 in hex.
        sha256: String,
        /// Size in bytes.
        bytes: u64,
    },
    /// The package is to be removed everywhere.
    Remove,
}

/// A change to what the site is told.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "notice")]
pub enum NotificationAction {
    /// A cluster's alarm is raised, has changed, or has ended.
    Alarm { cluster: ClusterId, alarm: Option<Alarm> },
    /// A node has begun to fail its probes, or has stopped failing them.
    FailingNodes { cluster: ClusterId, nodes: super::alarms::FailingNodes },
    /// A muted host is healthy again, or is being repaired.
    Unmute { cluster: ClusterId, host: HostId },
    /// A checkpoint of a rollout's clocks. A wait that has become overdue is notified.
    Clocks { rollout: RolloutId, clocks: WaitClocks },
    /// Only older logs have it. The clocks notify such a wait.
    Overdue {},
    /// These notifications were delivered, or given up on.
    #[serde(rename = "told")]
    Delivered { ids: Vec<String> },
}

/// A host agent's hello.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Register {
    /// The host, as its certificate names it.
    pub host: HostId,
    /// The clusters that it has installations of.
    pub clusters: BTreeSet<ClusterId>,
    /// The certificate's generation.
    pub generation: Generation,
    /// The ledger's random id.
    pub ledger_id: LedgerId,
    /// Number of entries in the ledger.
    pub ledger_position: u64,
    /// Version of the host agent.
    pub agent_version: String,
    /// The last order that it ran, by cluster.
    pub last_orders: BTreeMap<ClusterId, OrderNumber>,
    /// What S8 needs beyond id and position; `None` from a host agent that does not support it.
    #[serde(default)]
    pub ledger: Option<LedgerClaims>,
    /// The newest change of the coordinators that it knows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history: Option<HistoryMark>,
}

/// What a host agent's hello claims about its ledger, beyond id and position (S8).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LedgerClaims {
    /// The running hash at its position.
    pub chain: String,
    /// The ledger's content at the requested position, which is that of the mark known at the
    /// time; `None` if it was not requested.
    pub proof: Option<LedgerMark>,
    /// Tokens up to this one are refused.
    #[serde(rename = "floor")]
    pub fenced_up_to: Token,
    /// The lock that is open there.
    #[serde(rename = "open_hold")]
    pub open_lock: Option<Token>,
    /// The last readmission.
    pub readmitted: Option<String>,
    /// The largest token that it accounts for: opened or closed there, or covered by a
    /// readmission.
    #[serde(rename = "own", default)]
    pub last_own_token: Token,
    /// For each host: the largest token that this agent promised for a lock on it.
    #[serde(default)]
    pub promised_for: BTreeMap<HostId, Token>,
    /// Why the ledger cannot be the newest one, if the host agent itself knows that.
    #[serde(default)]
    pub lost: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub left_down: Vec<grayfin_types::host_sequence::LeftDown>,
}

/// A host agent's response to a promise request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PromiseAnswered {
    /// The host whose agent answers.
    pub host: HostId,
    pub cluster: ClusterId,
    pub token: Token,
    /// The promise is durably recorded.
    pub promised: bool,
    /// The code of a refusal.
    pub code: Option<Code>,
    /// The human-readable reason for a refusal.
    pub why: String,
    /// The ledger's position then.
    pub ledger_position: u64,
    /// The ledger's running hash at that position; empty from a host agent that does not support
    /// it.
    #[serde(default)]
    pub chain: String,
}

/// A host agent's response to an order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrderAnswered {
    /// The host whose agent answers.
    pub host: HostId,
    pub cluster: ClusterId,
    /// The order's number.
    pub number: OrderNumber,
    /// The order's token.
    pub token: Token,
    /// The agent accepted the order.
    pub accepted: bool,
    /// The code of a refusal.
    pub code: Option<Code>,
    /// The human-readable reason for a refusal.
    pub why: String,
    /// The ledger's position then.
    pub ledger_position: u64,
    /// The ledger's running hash at that position; empty from a host agent that does not support
    /// it.
    #[serde(default)]
    pub chain: String,
    /// The sequence's state at that time.
    pub state: Option<SequenceState>,
}

/// A canary's report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CanaryReported {
    pub rollout: RolloutId,
    /// The host on which the canary writes.
    pub host: HostId,
    /// Which writer.
    pub epoch: u64,
    /// The order that it responds to; 0 for an unsolicited report.
    pub order: OrderNumber,
    pub status: CanaryStatus,
}
