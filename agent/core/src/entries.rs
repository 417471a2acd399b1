//! The ledger's entry types.
//!
//! Stored as JSON behind a version byte ([`VERSION`]). A field never changes its meaning; new
//! fields have defaults, new variants raise the version.

use grayfin_types::{
    ClusterId, Code, HostId, Incarnation, LedgerId, NodeAlias, OrderNumber, RolloutId, Term, Token,
    host::Processes,
    host_sequence::{LeftDown, Report, ReportKind, SequenceState, VerifiedBackup},
    legacy::LegacySettingOrder,
    lost_state::Readmit,
    plan::{CanaryOrder, Plan},
    step::Step,
    temporary_settings::{TemporarySetting, TemporarySettings},
    vouch::Vouch,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The journal key under which the step `backup` records a verified backup: a [`VerifiedBackup`]
/// with extra fields.
pub const BACKUP_TAKEN: &str = "taken";

/// The journal key under which a step records the units that went down with a node and are not
/// running again.
pub const UNITS_DOWN: &str = "units-down";

/// The journal key under which the step `join` records the process of each node, as a
/// `ProcessIdentity` by alias.
pub const JOINED_PROCESSES: &str = "joined-processes";

/// The journal key under which `quiesce` and `join` record the memory-only objects that are absent.
pub const MISSING_OBJECTS: &str = "missing-objects";

/// The journal key under which `join` records the nodes whose failed startup script it accepts.
pub const FAILED_SCRIPTS: &str = "failed-scripts";

/// The journal key under which `join` records its doubts about startup scripts, as sentences.
pub const SCRIPT_WARNINGS: &str = "script-warnings";

/// The format version of the entries that this build writes. It reads older ones too.
///
/// 6: undo of a start that changed nothing. 7: another tool takes the host's turn. 8: an operator
/// vouches for a fact. 9: a rolling restart, or plugin archives. 10: a host is left down, or a
/// rollback. 11: objects are expected back, or edited files are kept. 12: an isolation.
/// 13: objects say whether they are persisted.
pub const VERSION: u8 = 13;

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
    /// The ledger was created. Always the first entry, and never a later one.
    #[serde(rename = "made")]
    Created {
        /// Its random id (S8).
        ledger: LedgerId,
        /// The host that owns the ledger.
        host: HostId,
    },
    /// A higher authority than before was seen (S2).
    #[serde(rename = "raised")]
    EpochAdvanced {
        /// The new authority; orders from an older one are refused.
        authority: LeaderEpoch,
    },
    /// A leader connected with a newer authority or membership.
    Welcomed {
        /// Its authority; a higher incarnation came with an operator's signed act.
        authority: LeaderEpoch,
        /// Raft log index of the group's membership.
        membership: u64,
    },
    /// A token was promised: it and all lower ones are refused from here on (S2).
    Promised {
        /// The cluster that the promise was requested for.
        cluster: ClusterId,
        token: Token,
        /// The requester.
        authority: LeaderEpoch,
        /// The host to be locked under the token; `None` if the coordinator does not send it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        held: Option<HostId>,
    },
    /// An operator readmitted the host after verifying its state (S8): closes the open lock and
    /// adopts the token floor.
    Readmitted {
        /// The operator's act, with the token floor and the lock that it closes.
        readmit: Readmit,
        /// The coordinator that delivered it.
        authority: LeaderEpoch,
    },
    /// An order was accepted or rejected; its number is consumed.
    Ordered {
        order: Box<Order>,
        /// The response, which is replayed for duplicates.
        answer: OrderResponse,
        /// The kernel's boot id at this time.
        boot_id: String,
    },
    /// Staging progress.
    Staging { cluster: ClusterId, number: OrderNumber, event: StagingEvent },
    /// A canary order was executed and its report was handed off.
    CanaryAnswered { cluster: ClusterId, number: OrderNumber },
    /// Intent: these temporary settings are about to be applied to this host's controller (S10).
    /// Without changes, the controller is about to be restored.
    Temporary {
        cluster: ClusterId,
        asked: TemporarySettings,
        /// The settings that may be changed on the controller from here on, with their original
        /// values.
        changed: Vec<TemporarySetting>,
    },
    /// Legacy, no longer written: an older host agent's intent to change or restore a setting on
    /// every controller.
    Effect {
        cluster: ClusterId,
        /// The setting and its original value.
        debt: LegacySettingOrder,
    },
    /// Progress of the open lock's host sequence.
    Sequence {
        /// The lock's fencing token.
        token: Token,
        event: Event,
    },
}

/// A coordinator's authority. Terms compare only within one incarnation, incarnations only within
/// one group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaderEpoch {
    /// Random id of the coordinator group.
    pub group: String,
    /// Raised by an operator's act.
    pub incarnation: Incarnation,
    /// Raft term.
    pub term: Term,
}

/// A coordinator's order, with its payload parsed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    /// The sender's authority.
    pub authority: LeaderEpoch,
    /// The target cluster.
    pub cluster: ClusterId,
    /// Its number for this cluster and host.
    pub number: OrderNumber,
    /// The lock's fencing token; 0 where none is needed.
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
    /// Resume after a failure.
    Retry,
    /// Roll back, as far as S12 allows.
    Undo,
    /// Roll back if the upgrade has not begun, else continue until the host is up.
    Abort,
    /// An operator vouches for a fact that this host's nodes do not report. Valid until the lock is
    /// closed.
    Vouch {
        /// The fact, and who vouches for it.
        vouch: Vouch,
    },
    /// Close the token (S3).
    Close,
    /// Close the token of a failed sequence without bringing the host up.
    LeaveDown,
    /// An operator has acknowledged the host that was left down under the token: it promises again.
    Acknowledge,
    /// Write the canary here.
    CanaryStart {
        /// What to write.
        canary: CanaryOrder,
    },
    /// Stop writing.
    CanaryStop {
        /// The writer to stop.
        canary: CanaryOrder,
    },
    /// Read acknowledged rows back.
    CanaryCheck {
        /// Identifies the rollout.
        canary: CanaryOrder,
    },
    /// Legacy, no longer sent: the outcome of a [`EntryBody::Effect`].
    Debt {
        /// The change, and whether it was applied or reverted.
        debt: LegacySettingOrder,
    },
}

impl Task {
    /// Whether the task belongs to a lock and so needs a fencing token.
    pub const fn needs_token(&self) -> bool {
        match self {
            Self::Run { .. }
            | Self::Retry
            | Self::Undo
            | Self::Abort
            | Self::Vouch { .. }
            | Self::LeaveDown
            | Self::Acknowledge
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
    pub accepted: bool,
    /// The error code of a rejection.
    pub code: Option<Code>,
    /// The message of a rejection.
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

/// A staging event in the ledger.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "event")]
pub enum StagingEvent {
    /// Intent: staging is about to begin.
    Started {
        /// Which attempt, from 1; a crash makes another one.
        attempt: u32,
    },
    /// The package is here, verified and unpacked.
    Finished {
        #[serde(rename = "seen")]
        detail: String,
        /// The summary without its routine details, if it has any.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        brief: Option<String>,
        took_ms: u64,
    },
    /// It failed; nothing was disturbed.
    Failed {
        code: Code,
        message: String,
        /// The message without its remedy, if a later rollout is to quote it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        finding: Option<String>,
    },
}

/// A host sequence event in the ledger.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "event")]
pub enum Event {
    /// Intent: the step is about to run.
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
        #[serde(rename = "seen")]
        detail: String,
        /// The summary without its routine details, if it has any.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        brief: Option<String>,
        took_ms: u64,
        /// The backup that was taken, for the step `backup`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        backup: Option<VerifiedBackup>,
        /// The units that the step recorded under [`UNITS_DOWN`].
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        units_down: Vec<String>,
        /// What the step recorded under [`JOINED_PROCESSES`].
        #[serde(default, skip_serializing_if = "Option::is_none")]
        processes: Option<Processes>,
        /// What the step recorded under [`MISSING_OBJECTS`].
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        missing_objects: Vec<String>,
        /// What the step recorded under [`FAILED_SCRIPTS`].
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        failed_scripts: Vec<String>,
        /// What the step recorded under [`SCRIPT_WARNINGS`].
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        script_warnings: Vec<String>,
    },
    /// The step refused or failed.
    Failed { step: Step, code: Code, message: String },
    /// Intent: the step is about to be undone. For the step `start` this checks whether it changed
    /// anything: the executable is held again, and the metadata are compared with the backup.
    UndoStarted {
        step: Step,
        /// Which attempt, from 1.
        attempt: u32,
        /// The step was undone earlier under this lock and not started since. Nodes that have gone
        /// down again meanwhile are brought back up.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        again: bool,
    },
    /// The step is undone and its journal cleared. For the step `start`: the new version cannot
    /// have done anything that the old one could not follow, so rollback is possible again
    /// (S12).
    Undone {
        step: Step,
        #[serde(rename = "seen")]
        detail: String,
        took_ms: u64,
    },
    /// The step could not be undone.
    UndoFailed { step: Step, code: Code, message: String },
    /// An original value, captured once for the whole lock (S10).
    Captured { key: String, value: Value },
    /// A line of a step's journal.
    Journal {
        step: Step,
        /// The kind of journal line.
        key: String,
        value: Value,
    },
    /// Intent: these nodes go down now, with a fresh permit. The host is disturbed from here on.
    GoingDown {
        /// The nodes that are stopped next.
        nodes: Vec<NodeAlias>,
        /// Keys captured as `true` in the same entry: no other entry may come between the last
        /// check and the signal.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        marks: Vec<String>,
    },
    /// The machine rebooted since the last entry with a boot id.
    HostRestarted {
        /// The new boot id.
        boot_id: String,
    },
    /// The lock is closed, and the host promises nothing until it is repaired (S1).
    LeftDown {
        #[serde(rename = "mark")]
        left_down: Box<LeftDown>,
    },
    /// The sequence has ended. Only an order or a reboot resumes it.
    Ended {
        /// The final state: up, refused, undone or failed.
        state: SequenceState,
    },
}

// Maps entries to reports for the coordinator. A pure function of the entry, so that the same
// reports are resent after a reconnect.

/// What a report says about a step.
struct ReportContent {
    step: Step,
    is_undo: bool,
    kind: ReportKind,
    summary: String,
}

impl ReportContent {
    const fn of_step(step: Step, kind: ReportKind) -> Self {
        Self { step, is_undo: false, kind, summary: String::new() }
    }

    const fn of_undo(step: Step, kind: ReportKind) -> Self {
        Self { step, is_undo: true, kind, summary: String::new() }
    }

    fn of_state(state: &SequenceState) -> Self {
        Self::of_step(reported_step(state), ReportKind::State { state: state.clone() })
    }

    fn with_summary(self, summary: String) -> Self {
        Self { summary, ..self }
    }

    /// Names the attempt in the summary, unless it is the first.
    fn with_attempt(self, attempt: u32) -> Self {
        if attempt > 1 { self.with_summary(format!("attempt {attempt}")) } else { self }
    }
}

/// Returns the report for the entry at `position`, if it has one. `chain` is the ledger's running
/// hash at that position.
pub fn entry_report(
    host: &HostId,
    position: u64,
    chain: &str,
    entry: &LedgerEntry,
) -> Option<Report> {
    let (token, content) = match &entry.body {
        EntryBody::Ordered { order, answer, .. } if answer.accepted && order.task.needs_token() => {
            (order.token, ReportContent::of_state(answer.state.as_ref()?))
        }
        EntryBody::Sequence { token, event } => (*token, sequence_report(event)?),
        EntryBody::Staging { event, .. } => (Token(0), staging_report(event)),
        EntryBody::Created { .. }
        | EntryBody::EpochAdvanced { .. }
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
    Some(Report {
        host: host.clone(),
        token,
        cluster: staged_for.cloned(),
        step: content.step,
        undo: content.is_undo,
        kind: content.kind,
        detail: content.summary,
        position,
        chain: chain.to_owned(),
        at_ms: entry.at_ms,
    })
}

/// Describes an event, if the coordinator is told about it.
fn sequence_report(event: &Event) -> Option<ReportContent> {
    Some(match event {
        Event::Started { step, attempt } => {
            ReportContent::of_step(*step, ReportKind::Started).with_attempt(*attempt)
        }
        Event::Finished {
            step,
            detail: summary,
            brief,
            took_ms,
            backup,
            units_down,
            processes,
            missing_objects,
            failed_scripts,
            script_warnings,
        } => {
            let kind = ReportKind::Finished {
                took_ms: *took_ms,
                brief: brief.clone(),
                backup: backup.clone(),
                units_down: units_down.clone(),
                processes: processes.clone(),
                missing_objects: missing_objects.clone(),
                failed_scripts: failed_scripts.clone(),
                script_warnings: script_warnings.clone(),
            };
            ReportContent::of_step(*step, kind).with_summary(summary.clone())
        }
        Event::Failed { step, code, message } => {
            let kind = ReportKind::Failed { code: *code, message: message.clone() };
            ReportContent::of_step(*step, kind)
        }
        // The sequence may have ended before, so report that it is running again.
        Event::UndoStarted { step, again: true, .. } => {
            let state = SequenceState::Running { step: *step };
            ReportContent::of_undo(*step, ReportKind::State { state })
        }
        // The undo of a start is reported as part of the start. The sequence's final state carries
        // its result.
        Event::UndoStarted { step: Step::Start, .. } => {
            let summary = "it failed; are the metadata as they were?".to_owned();
            ReportContent::of_step(Step::Start, ReportKind::Started).with_summary(summary)
        }
        Event::Undone { step: Step::Start, .. } | Event::UndoFailed { step: Step::Start, .. } => {
            return None;
        }
        Event::UndoStarted { step, attempt, .. } => {
            ReportContent::of_undo(*step, ReportKind::Started).with_attempt(*attempt)
        }
        Event::Undone { step, detail: summary, took_ms } => {
            ReportContent::of_undo(*step, ReportKind::finished(*took_ms))
                .with_summary(summary.clone())
        }
        Event::UndoFailed { step, code, message } => {
            let kind = ReportKind::Failed { code: *code, message: message.clone() };
            ReportContent::of_undo(*step, kind)
        }
        Event::LeftDown { left_down } => {
            let kind = ReportKind::LeftDown { left_down: left_down.clone() };
            ReportContent::of_step(reported_step(&left_down.failure), kind)
                .with_summary("the host is left down".to_owned())
        }
        Event::Ended { state } => ReportContent::of_state(state),
        Event::FirstStart
        | Event::Captured { .. }
        | Event::Journal { .. }
        | Event::GoingDown { .. }
        | Event::HostRestarted { .. } => return None,
    })
}

fn staging_report(event: &StagingEvent) -> ReportContent {
    let (kind, summary) = match event {
        StagingEvent::Started { .. } => (ReportKind::Started, String::new()),
        StagingEvent::Finished { detail: summary, brief, took_ms } => {
            (ReportKind::finished_with(*took_ms, brief.clone()), summary.clone())
        }
        StagingEvent::Failed { code, message, finding } => {
            let kind = ReportKind::Failed { code: *code, message: message.clone() };
            (kind, finding.clone().unwrap_or_default())
        }
    };
    ReportContent::of_step(Step::Stage, kind).with_summary(summary)
}

/// Returns the step that a state refers to.
const fn reported_step(state: &SequenceState) -> Step {
    match state {
        SequenceState::Running { step }
        | SequenceState::Refused { step, .. }
        | SequenceState::Undone { step, .. }
        | SequenceState::Failed { step, .. } => *step,
        SequenceState::Lent => Step::Stop,
        SequenceState::Up | SequenceState::Closed => Step::Join,
    }
}
