//! What the ledger consists of.
//!
//! Stored as JSON behind a version byte ([`VERSION`]). A field is never given another meaning; new
//! fields have defaults, new variants raise the version.

use grayfin_types::{
    ClusterId, Code, HostId, Incarnation, LedgerId, NodeAlias, OrderNumber, RolloutId, Term, Token,
    host_sequence::{Report, ReportKind, SequenceState, VerifiedBackup},
    lost_state::Readmit,
    plan::{CanaryOrder, Plan},
    step::Step,
    temporary_settings::{LegacySettingOrder, TemporarySetting, TemporarySettings},
    vouch::Vouch,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The key under which the step `backup` notes a backup that is taken and proven: a [`VerifiedBackup`] and more.
pub const BACKUP_TAKEN: &str = "taken";

/// The key under which a step notes the units that went down with a node and do not run again.
pub const UNITS_DOWN: &str = "units-down";

/// The newest form of entries that this build knows; it reads this one and older ones. Each entry is
/// written in the oldest form that has it ([`EntryBody::version`]).
///
/// 6: a start that changed nothing is taken back. 7: another tool takes the host's turn. 8: an operator vouches for a fact.
pub const VERSION: u8 = 8;

/// An entry of the write-ahead ledger. Positions count from 1.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LedgerEntry {
    /// The wall clock, milliseconds since 1970; for display only.
    pub at_ms: u64,
    /// What is recorded.
    pub body: EntryBody,
}

/// The payload of a [`LedgerEntry`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "what")]
pub enum EntryBody {
    /// The ledger was made; always the first entry and only that.
    Made {
        /// Its random id (S8).
        ledger: LedgerId,
        /// Whose it is.
        host: HostId,
    },
    /// A higher authority than before was seen (S2).
    Raised {
        /// The authority that counts from now on; orders of an older one are refused.
        authority: Authority,
    },
    /// A coordinator that leads presented itself with a newer authority or membership.
    Welcomed {
        /// Its authority; a higher incarnation came with an operator's signed act.
        authority: Authority,
        /// Place in the log of the group's membership.
        membership: u64,
    },
    /// A token was promised: it and all lower ones are refused from here on (S2).
    Promised {
        /// For which cluster it was asked.
        cluster: ClusterId,
        token: Token,
        /// Who asked.
        authority: Authority,
        /// The host that is to be held under it; none from a coordinator that does not say it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        held: Option<HostId>,
    },
    /// An operator readmitted the host, its state proven (S8): the open lock is closed, the floor
    /// taken.
    Readmitted {
        /// The operator's act, with the token floor and the lock that it closes.
        readmit: Readmit,
        /// Who says so.
        authority: Authority,
    },
    /// An order was taken up or refused; its number is used up.
    Ordered {
        order: Box<Order>,
        /// What was answered, and is answered again to repeats.
        answer: OrderResponse,
        /// The kernel's boot id at this time.
        boot_id: String,
    },
    /// The preparation of a rollout went on.
    Staging {
        cluster: ClusterId,
        number: OrderNumber,
        /// What happened.
        event: StagingEvent,
    },
    /// A canary order was carried out and its report was handed over.
    CanaryAnswered { cluster: ClusterId, number: OrderNumber },
    /// Intent: the controller of this host is about to get these temporary settings, or to be restored (S10).
    /// Without changes: it is restored.
    Temporary {
        cluster: ClusterId,
        asked: TemporarySettings,
        /// What is changed on the controller from here on, or may be, with what was there before.
        changed: Vec<TemporarySetting>,
    },
    /// The intent of an older host agent to change a setting on every controller, or to restore it. It is not
    /// written any more.
    Effect {
        cluster: ClusterId,
        /// The setting, and what was there before.
        debt: LegacySettingOrder,
    },
    /// The sequence of the open lock went on.
    Sequence {
        /// The lock.
        token: Token,
        /// What happened.
        event: Event,
    },
}

impl EntryBody {
    /// Returns the oldest form that has it.
    pub fn version(&self) -> u8 {
        match self {
            Self::Ordered { order, .. } if matches!(&order.task, Task::Run { plan } if plan.turn.is_some()) => {
                7
            }
            Self::Ordered { order, .. } if matches!(order.task, Task::Vouch { .. }) => 8,
            // The first entry about it.
            Self::Sequence { event: Event::UndoStarted { step: Step::Start, .. }, .. } => 6,
            Self::Temporary { .. } => 5,
            Self::Sequence { event: Event::UndoStarted { again: true, .. }, .. } => 4,
            Self::Effect { .. } => 3,
            Self::Readmitted { .. } => 2,
            // One of these is the first entry that names a step.
            Self::Sequence {
                event: Event::Started { step, .. } | Event::Failed { step, .. },
                ..
            }
            | Self::Ordered {
                answer: OrderResponse { state: Some(SequenceState::Running { step }), .. },
                ..
            } => step.spec().since.ledger,
            Self::Made { .. }
            | Self::Raised { .. }
            | Self::Welcomed { .. }
            | Self::Promised { .. }
            | Self::Ordered { .. }
            | Self::Staging { .. }
            | Self::CanaryAnswered { .. }
            | Self::Sequence { .. } => 1,
        }
    }
}

/// Who commands: terms compare only within one incarnation, incarnations only within one group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Authority {
    /// Random id of the coordinator group.
    pub group: String,
    /// Raised by an operator's act.
    pub incarnation: Incarnation,
    /// Raft term.
    pub term: Term,
}

/// An order of a coordinator, with its document read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    /// Who sent it.
    pub authority: Authority,
    /// For which installation.
    pub cluster: ClusterId,
    /// Its number for this cluster and host.
    pub number: OrderNumber,
    /// The lock's token; 0 where none is needed.
    pub token: Token,
    pub rollout: RolloutId,
    /// What to do.
    pub task: Task,
}

/// What an order asks for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "task")]
pub enum Task {
    /// Check, fetch and unpack the package.
    Stage { plan: Box<Plan> },
    /// Run the host sequence under the token.
    Run { plan: Box<Plan> },
    /// Go on after a failure.
    Retry,
    /// Take back what was done, as S12 allows.
    Undo,
    /// Undo before the upgrade, else go forward to up.
    Abort,
    /// An operator vouches for a fact that this host's nodes do not tell, until the lock is closed.
    Vouch {
        /// The fact, and who vouches for it.
        vouch: Vouch,
    },
    /// Close the token (S3).
    Close,
    /// Write the canary here.
    CanaryStart {
        /// What to write.
        canary: CanaryOrder,
    },
    /// Stop writing.
    CanaryStop {
        /// Which writer.
        canary: CanaryOrder,
    },
    /// Read acknowledged rows back.
    CanaryCheck {
        /// Of which rollout.
        canary: CanaryOrder,
    },
    /// The outcome of a [`EntryBody::Effect`]. It is not ordered any more.
    Debt {
        /// The change, and whether it was made or undone.
        debt: LegacySettingOrder,
    },
}

impl Task {
    /// Tells whether it belongs to a lock, so that its token counts.
    pub const fn needs_token(&self) -> bool {
        match self {
            Self::Run { .. }
            | Self::Retry
            | Self::Undo
            | Self::Abort
            | Self::Vouch { .. }
            | Self::Close => true,
            Self::Stage { .. }
            | Self::CanaryStart { .. }
            | Self::CanaryStop { .. }
            | Self::CanaryCheck { .. }
            | Self::Debt { .. } => false,
        }
    }
}

/// The host agent's response to an order. It is stored, so that a repeated order gets the same one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrderResponse {
    /// It was taken up.
    pub accepted: bool,
    /// Why not.
    pub code: Option<Code>,
    /// Why not, in words.
    pub why: String,
    /// The sequence's state after it, for orders with a token.
    pub state: Option<SequenceState>,
}

impl OrderResponse {
    pub const fn accept(state: Option<SequenceState>) -> Self {
        Self { accepted: true, code: None, why: String::new(), state }
    }

    pub fn reject(code: Code, why: impl Into<String>) -> Self {
        Self { accepted: false, code: Some(code), why: why.into(), state: None }
    }
}

/// What happened while staging.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "event")]
pub enum StagingEvent {
    /// It is about to begin.
    Started {
        /// Which attempt, from 1; a crash makes another one.
        attempt: u32,
    },
    /// The package is here, verified and unpacked.
    Finished {
        seen: String,
        /// How long it took.
        took_ms: u64,
    },
    /// It failed; nothing was disturbed.
    Failed {
        /// The error code, which has a page.
        code: Code,
        /// In words.
        message: String,
    },
}

/// What happened in a sequence.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "event")]
pub enum Event {
    /// Intent: the step is about to be done.
    Started {
        step: Step,
        /// Which attempt, from 1; a crash makes another one.
        attempt: u32,
    },
    /// Intent: processes of the new version may run from here on (S12).
    FirstStart,
    /// The step is done and verified.
    Finished {
        step: Step,
        seen: String,
        /// How long it took.
        took_ms: u64,
        /// The backup that was taken, where that was the step.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        backup: Option<VerifiedBackup>,
        /// What it noted under [`UNITS_DOWN`].
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        units_down: Vec<String>,
    },
    /// The step refused or failed.
    Failed {
        step: Step,
        /// The error code, which has a page.
        code: Code,
        /// In words.
        message: String,
    },
    /// Intent: the step is about to be undone. Of the step `start` this is the question whether it has changed
    /// anything: the executable is held again, and the metadata are compared with the backup.
    UndoStarted {
        step: Step,
        /// Which attempt, from 1.
        attempt: u32,
        /// It was undone earlier in this lock and not begun since: what has gone down again in the
        /// meantime is brought back.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        again: bool,
    },
    /// The step is undone; its journal is empty again. Of the step `start`: nothing of the new version can have run
    /// that the old one could not follow, and there is a way back again (S12).
    Undone {
        step: Step,
        seen: String,
        /// How long it took.
        took_ms: u64,
    },
    /// The step could not be undone.
    UndoFailed {
        step: Step,
        /// The error code, which has a page.
        code: Code,
        /// In words.
        message: String,
    },
    /// An original value, captured once for the whole lock (S10).
    Captured {
        /// Its name.
        key: String,
        value: Value,
    },
    /// A line of a step's journal.
    Journal {
        step: Step,
        /// What kind of line.
        key: String,
        value: Value,
    },
    /// Intent: these nodes go down now, with a fresh permit. The host is disturbed from here on.
    GoingDown {
        /// The nodes that are stopped next.
        nodes: Vec<NodeAlias>,
        /// Keys that are captured with it, as `true`: no other entry may stand between the last check and the signal.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        marks: Vec<String>,
    },
    /// The machine was restarted since the last entry that knew the boot id.
    HostRestarted {
        /// The new boot id.
        boot_id: String,
    },
    /// The sequence has ended. Only an order, or a restart of the machine, makes it go on.
    Ended {
        /// Which: up, refused, undone or failed.
        state: SequenceState,
    },
}

// What the coordinator is told about each entry. A pure function of the entry, so that after a
// reconnect the same reports are sent again.

/// Token, step, whether it is an undo, kind of report, and its summary.
type ReportContent = (Token, Step, bool, ReportKind, String);

/// Returns the report for the entry at `position`, if it makes one. `chain` is the ledger's running
/// hash there.
pub fn report_of(host: &HostId, position: u64, chain: &str, entry: &LedgerEntry) -> Option<Report> {
    let (token, step, undo, happened, seen) = match &entry.body {
        EntryBody::Ordered { order, answer, .. } if answer.accepted && order.task.needs_token() => {
            let state = answer.state.clone()?;
            (order.token, step_of(&state), false, ReportKind::State { state }, String::new())
        }
        EntryBody::Sequence { token, event } => sequence(*token, event)?,
        EntryBody::Staging { event, .. } => staging(event),
        EntryBody::Made { .. }
        | EntryBody::Raised { .. }
        | EntryBody::Welcomed { .. }
        | EntryBody::Promised { .. }
        | EntryBody::Readmitted { .. }
        | EntryBody::Ordered { .. }
        | EntryBody::CanaryAnswered { .. }
        | EntryBody::Temporary { .. }
        | EntryBody::Effect { .. } => return None,
    };
    let staged_for =
        if let EntryBody::Staging { cluster, .. } = &entry.body { Some(cluster) } else { None };
    let (host, cluster, at_ms) = (host.clone(), staged_for.cloned(), entry.at_ms);
    let chain = chain.to_owned();
    Some(Report { host, token, cluster, step, undo, happened, seen, position, chain, at_ms })
}

fn sequence(token: Token, event: &Event) -> Option<ReportContent> {
    let nothing = String::new;
    Some(match event {
        Event::Started { step, attempt } => {
            let seen = if *attempt > 1 { format!("attempt {attempt}") } else { nothing() };
            (token, *step, false, ReportKind::Started, seen)
        }
        Event::Finished { step, seen, took_ms, backup, units_down } => {
            let (backup, units_down) = (backup.clone(), units_down.clone());
            let happened = ReportKind::Finished { took_ms: *took_ms, backup, units_down };
            (token, *step, false, happened, seen.clone())
        }
        Event::Failed { step, code, message } => {
            let happened = ReportKind::Failed { code: *code, message: message.clone() };
            (token, *step, false, happened, nothing())
        }
        // The sequence may have ended before: it is at work again.
        Event::UndoStarted { step, again: true, .. } => {
            let state = SequenceState::Running { step: *step };
            (token, *step, true, ReportKind::State { state }, nothing())
        }
        // It goes on with the start, as far as anybody knows; the end of the sequence says what was found.
        Event::UndoStarted { step: Step::Start, .. } => {
            let seen = "it failed; are the metadata as they were?".to_owned();
            (token, Step::Start, false, ReportKind::Started, seen)
        }
        Event::Undone { step: Step::Start, .. } | Event::UndoFailed { step: Step::Start, .. } => {
            return None;
        }
        Event::UndoStarted { step, attempt, .. } => {
            let seen = if *attempt > 1 { format!("attempt {attempt}") } else { nothing() };
            (token, *step, true, ReportKind::Started, seen)
        }
        Event::Undone { step, seen, took_ms } => {
            (token, *step, true, ReportKind::finished(*took_ms), seen.clone())
        }
        Event::UndoFailed { step, code, message } => {
            let happened = ReportKind::Failed { code: *code, message: message.clone() };
            (token, *step, true, happened, nothing())
        }
        Event::Ended { state } => {
            (token, step_of(state), false, ReportKind::State { state: state.clone() }, nothing())
        }
        Event::FirstStart
        | Event::Captured { .. }
        | Event::Journal { .. }
        | Event::GoingDown { .. }
        | Event::HostRestarted { .. } => return None,
    })
}

fn staging(event: &StagingEvent) -> ReportContent {
    let (happened, seen) = match event {
        StagingEvent::Started { .. } => (ReportKind::Started, String::new()),
        StagingEvent::Finished { seen, took_ms } => (ReportKind::finished(*took_ms), seen.clone()),
        StagingEvent::Failed { code, message } => {
            (ReportKind::Failed { code: *code, message: message.clone() }, String::new())
        }
    };
    (Token(0), Step::Stage, false, happened, seen)
}

/// Returns the step that a state is about.
const fn step_of(state: &SequenceState) -> Step {
    match state {
        SequenceState::Running { step }
        | SequenceState::Refused { step, .. }
        | SequenceState::Undone { step, .. }
        | SequenceState::Failed { step, .. } => *step,
        SequenceState::Lent => Step::Stop,
        SequenceState::Up | SequenceState::Closed => Step::Join,
    }
}
