//! Commands: everything that may change [`crate::state::State`].
//!
//! A command carries its times and ids. It is proposed by the leader, becomes true when it is
//! applied, and is checked again then: what no longer fits is answered [`Response::Ignored`].

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    ClusterId, Code, Generation, HostId, Incarnation, LedgerId, NodeAlias, OrderNumber, RolloutId,
    Term, Token,
    cluster::{BaselineRef, UnsettledChunk},
    host_sequence::{Report, SequenceState},
    lost_state::{LedgerMark, Readmit},
    reason::{Finding, Reason},
    rollout::CanaryStatus,
    temporary_settings::{TemporarySetting, TemporarySettings},
    vouch::Vouch,
};
use serde::{Deserialize, Serialize};

use crate::state::{
    StagingWatch,
    fleet::FleetCmd,
    joining::{Admission, GroupChangeRequest},
    proofs::TrialObservation,
    rollout::RolloutStart,
};

pub(crate) fn wrong(why: String) -> Response {
    Response::refused(Code::WrongState, why)
}

/// A command with the proposer's wall clock, so that applying it is deterministic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StampedCmd {
    /// Milliseconds since 1970; for display only.
    pub at_ms: u64,
    /// Serial number of the certificate of the person who wishes it; empty if nobody does.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub signed_with: String,
    /// Binds a request ID to what was asked under it. Empty if nobody asked, and in the log of earlier releases.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub request_digest: String,
    /// The command.
    pub cmd: Cmd,
}

impl StampedCmd {
    /// Stamps a command that no person has wished.
    pub const fn new(at_ms: u64, cmd: Cmd) -> Self {
        Self { at_ms, signed_with: String::new(), request_digest: String::new(), cmd }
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
    Found {
        /// Random id.
        group: String,
        /// 1 for a new group; larger after a restore (S2).
        incarnation: Incarnation,
    },
    /// A coordinator has taken the lead.
    Lease {
        /// The coordinator that leads now.
        coordinator: u64,
        /// Its Raft term.
        term: Term,
    },
    /// An operator changes the group of coordinators; recorded before it is done.
    Coordinators(GroupChangeRequest),
    /// Something about who may join, or who leaves.
    Admission(Admission),
    /// An operator adds or removes a package.
    Package(PackageRequest),
    /// The site is to be told of something, or was told.
    Notice(NoticeAction),
    /// Something about many clusters.
    Fleet(FleetCmd),
    /// A host agent said hello.
    Enrol(Enrol),
    /// An operator starts a rollout.
    Start(Box<RolloutStart>),
    /// An operator acts on a rollout or a lock.
    Control(Control),
    /// Something was seen of an upgrade that may prove that two versions work side by side.
    Trial(TrialObservation),
    /// The coordinators act on the turn of another tool.
    Turn {
        /// The turn.
        rollout: RolloutId,
        /// What they do.
        change: TurnChange,
    },
    /// Hosts are to be prepared: their packages are checked and unpacked (S15).
    Stage {
        rollout: RolloutId,
        /// The hosts that are prepared now, side by side.
        hosts: Vec<HostId>,
        /// What runs on the one that is prepared alone.
        #[serde(default)]
        watched: Option<StagingWatch>,
    },
    /// Nodes were restarted where a host was prepared: a person has to look.
    StagingDisturbed {
        rollout: RolloutId,
        /// What runs there now.
        watched: StagingWatch,
        /// What was seen.
        reason: Reason,
    },
    /// A token for this host is wanted; the number is given when this is applied.
    AllotToken {
        rollout: RolloutId,
        /// The host that is to be held.
        host: HostId,
    },
    /// The token is not going to be used: no order ever carried it.
    AbandonToken { rollout: RolloutId, token: Token },
    /// A host agent answered a promise request.
    RecordPromise(PromiseAnswered),
    /// All have promised and the gates pass: the lock takes effect.
    Grant {
        rollout: RolloutId,
        host: HostId,
        token: Token,
        /// Why this host is next.
        reason: String,
        /// What the gates said.
        findings: Vec<Finding>,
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
    /// A host agent asked for a permit to stop nodes, and this is the answer.
    Go(PermitDecision),
    /// The gates passed after a host: its lock is to be closed.
    Close {
        rollout: RolloutId,
        host: HostId,
        token: Token,
        /// How long everything had been well.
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
        /// The hosts whose agents keep it, where it is too long.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        lists: BTreeMap<HostId, BaselineRef>,
    },
    /// The canary's writer is to start on this host, or to change its rate there.
    CanaryStart {
        rollout: RolloutId,
        host: HostId,
        /// It writes only a row now and then.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        idle: bool,
    },
    /// The canary's writer is to stop.
    CanaryStop {
        rollout: RolloutId,
        /// It will not be started again in this rollout.
        end: bool,
    },
    /// The writer is lost with its host: it is given up, so that another may start.
    CanaryGiveUp { rollout: RolloutId },
    /// Every host that wrote reads its rows back.
    CanaryCheck {
        rollout: RolloutId,
        /// What the round is for: a host with its token and attempt, or the end.
        purpose: String,
    },
    /// A canary's report.
    CanaryReported(CanaryReported),
    /// Other temporary settings are needed on a cluster's DolphinDB controllers (S10).
    Temporary {
        cluster: ClusterId,
        /// What every host agent is asked for from here on.
        asked: TemporarySettings,
        /// How many copies of chunks to other hosts wait when recovery goes on.
        #[serde(default, skip_serializing_if = "is_zero")]
        copies: u64,
    },
    /// A command about a debt in the log of older coordinators. Nothing comes of it: what host agents changed,
    /// they say themselves.
    #[serde(alias = "record_debt", alias = "order_debt")]
    Former {},
    /// The leading DolphinDB controller is another one.
    LeaderSeen {
        rollout: RolloutId,
        /// The controller that leads now.
        leader: NodeAlias,
    },
    /// What a rollout waits for changed.
    Waiting {
        rollout: RolloutId,
        /// Why; empty when it goes on.
        reasons: Vec<Reason>,
    },
    /// A limit was passed, or something was found that only a person can judge.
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
        /// Node, its role in words, version or what was seen instead.
        versions: Vec<(String, String, String)>,
        /// All are on the target, but for those of hosts that an operator left out.
        ok: bool,
    },
    /// An aborted rollout holds nothing any more.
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
    Found => "found",
    Lease => "lease",
    Coordinators => "coordinators",
    Admission => "admission",
    Package => "package",
    Notice => "notice",
    Fleet => "fleet",
    Enrol => "enrol",
    Start => "start",
    Control => "control",
    Trial => "trial",
    Turn => "turn",
    Stage => "stage",
    StagingDisturbed => "staging_disturbed",
    AllotToken => "allot_token",
    AbandonToken => "abandon_token",
    RecordPromise => "record_promise",
    Grant => "grant",
    OrderAnswered => "order_answered",
    Reported => "reported",
    Go => "go",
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
    Waiting => "waiting",
    Halt => "halt",
    Verify => "verify",
    Finish => "finish",
    FinishAbort => "finish_abort",
}

/// What the coordinators do about the turn of another tool by themselves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TurnChange {
    /// The turn is tied to its tool from here on. The log of an older build lacks this command, and so replays as it
    /// did there.
    Track,
    /// Nobody waits for it, and its host is not lent yet.
    Withdraw,
    /// The tool ran on the lent host, and that has rebooted.
    Rebooted,
}

/// An operator's action on a rollout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "action")]
pub enum ControlAction {
    /// Grant nothing new.
    Pause,
    /// Go on.
    Resume,
    /// End it; the held host is brought up.
    Abort,
    /// Try again what failed.
    Retry,
    /// Leave a host out that was not disturbed; the one that is held or failed if none is named.
    Skip {
        /// The host to leave out.
        host: Option<HostId>,
    },
    /// Undo what was done on the held host (S12 allowing).
    RollbackHost,
    /// Vouch for facts of a host that are unknown, and go on after a halt.
    Vouch {
        /// The host whose nodes do not tell them.
        host: HostId,
        /// The facts, each with what was seen and the operator's reason.
        vouches: Vec<Vouch>,
        /// Go on after a pause, too.
        resume: bool,
    },
    /// Let maintenance go on although this rollout has lost rows.
    AcknowledgeLoss,
    /// The tool that had the turn of the host has ended.
    GiveBack,
    /// Break the lock; fails if the token has changed.
    #[serde(rename = "break_hold")]
    BreakLock {
        /// The token that the operator saw.
        token: Token,
    },
    /// The host is switched off for good (S2): by name and reason, never by guess.
    AttestPoweredOff {
        /// The host that is switched off.
        host: HostId,
        /// The token that the operator saw (`lock show`).
        token: Token,
    },
    /// The host's state is proven: its agent goes on, with this ledger (S8).
    Readmit {
        /// The host that may be worked on again.
        host: HostId,
        /// The ledger that its agent has.
        ledger: LedgerId,
        /// Tokens up to this one are to be refused there.
        floor: Token,
        /// The lock that is open there.
        closes: Option<Token>,
    },
}

impl ControlAction {
    /// Returns the word for the event log.
    pub const fn label(&self) -> &'static str {
        match self {
            Self::Pause => "pause",
            Self::Resume => "resume",
            Self::Abort => "abort",
            Self::Retry => "retry",
            Self::Skip { .. } => "skip",
            Self::RollbackHost => "rollback-host",
            Self::Vouch { .. } => "override",
            Self::AcknowledgeLoss => "acknowledge-loss",
            Self::GiveBack => "give back",
            Self::BreakLock { .. } => "break",
            Self::AttestPoweredOff { .. } => "attest-powered-off",
            Self::Readmit { .. } => "readmit",
        }
    }
}

/// An operator's act.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Control {
    /// Unique per wish.
    pub request_id: String,
    pub rollout: RolloutId,
    /// What the operator wants.
    pub action: ControlAction,
    /// The operator's reason, for the event log.
    pub reason: String,
    /// The operator's name, by the certificate.
    pub by: String,
}

/// The recorded answer to a request to stop nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PermitDecision {
    pub rollout: RolloutId,
    /// Who asked.
    pub host: HostId,
    pub token: Token,
    /// The request's number.
    pub request: u64,
    /// For what, in words: `data nodes node43`, `controller HActl43`.
    pub action: String,
    /// True if the nodes may be stopped now.
    pub allowed: bool,
    /// Why not.
    pub reasons: Vec<Reason>,
}

/// What came of a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "response")]
pub enum Response {
    Done,
    /// It no longer fits; nothing was changed.
    Ignored {
        /// What had changed in the meantime.
        why: String,
    },
    /// Refused for a reason that the asker can act on.
    Refused {
        code: Code,
        /// In a person's words.
        why: String,
    },
    /// The host agent is enrolled.
    Enrolled {
        /// Why it is read-only, if so (S8).
        #[serde(rename = "amnesic")]
        stale_ledger: Option<String>,
        /// Reports up to here are committed.
        committed_position: u64,
        /// An operator readmitted it: to be taken in, and then to say hello again.
        #[serde(default)]
        readmit: Option<Readmit>,
    },
    /// The rollout is started (or was, by the same request).
    Started {
        rollout: RolloutId,
    },
    /// A token was allotted.
    Allotted {
        token: Token,
    },
    /// Reports up to this position are committed.
    Committed {
        position: u64,
    },
    /// The answer to a request for a permit, as it now stands.
    Go {
        /// True if the nodes may be stopped now.
        allowed: bool,
        /// Why not.
        reasons: Vec<Reason>,
    },
}

impl Response {
    /// Makes a refusal.
    pub(crate) fn refused(code: Code, why: impl Into<String>) -> Self {
        Self::Refused { code, why: why.into() }
    }

    /// Makes an "it no longer fits".
    pub(crate) fn ignored(why: impl Into<String>) -> Self {
        Self::Ignored { why: why.into() }
    }
}

/// An operator's request to add or remove a package.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackageRequest {
    /// Unique per wish.
    pub request_id: String,
    /// The package's file name.
    pub file: String,
    /// What is to happen to it.
    pub what: PackageAction,
    /// The operator's reason.
    pub reason: String,
    /// The operator's name, by the certificate.
    pub by: String,
}

/// A change of the coordinators' list of DolphinDB packages.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "act")]
pub enum PackageAction {
    /// It is there, checked, on the disk of the coordinator that proposes this.
    Add {
        /// SHA-256 in hex.
        sha256: String,
        /// Size in bytes.
        bytes: u64,
    },
    /// Nobody is to have it any more.
    Remove,
}

/// A change to the queue of notifications.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "notice")]
pub enum NoticeAction {
    /// A rollout has waited for a person for too long.
    Overdue {
        rollout: RolloutId,
        /// When the wait began, milliseconds since 1970.
        since_ms: u64,
    },
    /// These were told, or given up.
    Told { ids: Vec<String> },
}

/// A host agent's hello.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Enrol {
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
    /// What S8 needs beyond id and position; none from a host agent that does not know of it.
    #[serde(default)]
    pub ledger: Option<LedgerClaims>,
}

/// What a host agent's hello claims about its ledger, beyond id and position (S8).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LedgerClaims {
    /// The running hash at its position.
    pub chain: String,
    /// What it holds at the position that it was asked for, which is that of the mark that was known
    /// then; none if it was not asked.
    pub proof: Option<LedgerMark>,
    /// Tokens up to this one are refused.
    pub floor: Token,
    /// The lock that is open there.
    #[serde(rename = "open_hold")]
    pub open_lock: Option<Token>,
    /// The last readmission.
    pub readmitted: Option<String>,
    /// The largest token that it accounts for: opened or closed there, or covered by a readmission.
    #[serde(default)]
    pub own: Token,
    /// For each host that a token was promised away for: the largest one.
    #[serde(default)]
    pub promised_for: BTreeMap<HostId, Token>,
    /// Why it cannot be the newest one, as its host agent knows by itself.
    #[serde(default)]
    pub lost: Option<String>,
}

/// A host agent's answer to a promise request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PromiseAnswered {
    /// The host whose agent answers.
    pub host: HostId,
    pub cluster: ClusterId,
    pub token: Token,
    /// Durably given.
    pub promised: bool,
    /// Why not.
    pub code: Option<Code>,
    /// Why not, in a person's words.
    pub why: String,
    /// The ledger's position then.
    pub ledger_position: u64,
    /// Its running hash there; empty from a host agent that does not know of it.
    #[serde(default)]
    pub chain: String,
}

/// A host agent's answer to an order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrderAnswered {
    /// The host whose agent answers.
    pub host: HostId,
    pub cluster: ClusterId,
    /// The order's number.
    pub number: OrderNumber,
    /// The order's token.
    pub token: Token,
    /// Taken up.
    pub accepted: bool,
    /// Why not.
    pub code: Option<Code>,
    /// Why not, in a person's words.
    pub why: String,
    /// The ledger's position then.
    pub ledger_position: u64,
    /// Its running hash there; empty from a host agent that does not know of it.
    #[serde(default)]
    pub chain: String,
    /// Where the sequence stood then.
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
    /// The order that it answers, 0 for a passing report.
    pub order: OrderNumber,
    pub status: CanaryStatus,
}
