//! The one home of a host's states in a rollout.
//!
//! Where a host stands is private to [`HostRun`]: only the transitions of this file change it. They
//! check nothing about the lock or the rollout; whoever applies a command has done that.
//!
//! ```text
//!  waiting ──prepared──► staged ──lock_asked──► granting ──granted──► working ◄──reported──► recovering
//!                          ▲                       │                   │   ▲                     │
//!                          └─────lock_given_up─────┘        reported,  │   │ ordered,            │ close_ordered
//!                                                      order_refused   ▼   │ retried             ▼
//!                                                                     failed ──close_ordered──► closing
//!
//!  closing ──released──► done, skipped, or staged: it is queued again
//!  working ──left_down──► failed, and its lock is closed
//!  closing ──close_refused──► working, recovering or failed
//!  waiting, staged ──left_out──► skipped              any with a lock ──lock_broken──► failed
//! ```
//!
//! `on_step_began`, `on_permit_answered`, `lent`, `on_given_back` and `noted` change what is known
//! within a state. What the host does itself has its home in `grayfin_agent_core::host_sequence`.

use std::collections::BTreeSet;

use grayfin_types::{
    Code, HostId, Token,
    events::HostSkip,
    host::Processes,
    host_sequence::{LeaveDownStatus, Report, SequenceState},
    rollout::{HostPhase, LossAcknowledgement},
    rule::rule_enforced,
    step::{Direction, Step},
    vouch::Vouch,
};
use serde::{Deserialize, Serialize};

/// The progress of staging the package on one host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "staging")]
pub enum StagingProgress {
    /// On the target already.
    NotNeeded,
    /// Not ordered yet.
    Waiting,
    /// Its agent was ordered to check and unpack the package.
    Ordered,
    /// Checked and unpacked.
    Done,
    Failed {
        /// The code of the failure.
        code: Code,
        /// A human-readable message.
        message: String,
        /// The same without its remedy, if a later rollout is to quote it.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        finding: String,
    },
}

/// How a host's part ends when its lock is closed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "as")]
pub enum CloseAs {
    /// On the new version, with the checks passed.
    Done,
    /// An operator skipped the host.
    Skipped {
        #[serde(flatten, deserialize_with = "HostSkip::deserialize_stored")]
        reason: HostSkip,
    },
    /// The rollout is aborted.
    Aborted,
}

/// The decision on a permit request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PermitRecord {
    /// The request's number.
    pub request: u64,
    /// True if the nodes were allowed to stop.
    pub allowed: bool,
}

/// Whether a host that is lent to an external tool has been given back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TurnHandover {
    /// The host is not given back. Once it is lent, it stays so whatever its agent reports.
    Open,
    /// The same, but the host has rebooted, and its agent reports that the nodes are up again.
    Rebooted,
    /// The tool has exited.
    Returned,
}

/// The processes of an upgraded host, which must stay up (S7).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchedProcesses {
    pub processes: Processes,
    /// The position of the host's ledger when they ran. A probe from before may show earlier
    /// processes.
    pub position: u64,
}

/// One host of a rollout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostRun {
    pub host: HostId,
    /// The host's phase.
    phase: HostPhase,
    /// The staging of its package.
    pub staging: StagingProgress,
    /// The sequence state that its agent last reported.
    sequence: Option<SequenceState>,
    /// The fencing token that it works, or worked, under.
    pub token: Option<Token>,
    /// Its agent was permitted to stop nodes: it counts as disturbed until its lock is closed.
    disturbed: bool,
    /// Incremented by each retry and resume, and when a host has to come up again: waits restart.
    pub attempt: u32,
    /// How it ends when the lock is closed.
    close_as: Option<CloseAs>,
    /// An operator's retry came while the machine was rebooting, or the host was too late for its
    /// window: it is queued again when it is up.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    retry_when_up: bool,
    /// It was queued again once, because no permit had reached it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub retried_for_permit: bool,
    /// The running undo has started the nodes again, and they are ready.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    restarted_by_undo: bool,
    /// Only in the turn of another tool, once that is tracked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    loan: Option<TurnHandover>,
    /// The tool of its turn has exited, and the host is lent for as long as it has this boot ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lent_for_boot: Option<String>,
    /// The last decision on a permit request.
    pub last_go: Option<PermitRecord>,
    /// When its lock took effect, milliseconds since 1970.
    pub started_ms: Option<u64>,
    /// When its lock was released.
    pub ended_ms: Option<u64>,
    /// These two times may come from different coordinators' clocks, or have a halt between them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unmeasured: bool,
    /// How the tool of a turn has failed, if the host awaits its reboot all the same.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tool_failure: Option<String>,
    /// Name and bytes of its backup.
    pub backup: Option<(String, u64)>,
    /// Units that systemd had stopped together with its nodes, and that did not start again.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub units_down: Vec<String>,
    /// The plan's memory-only objects that were gone before its first stop. `None` until then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gone_before_stop: Option<BTreeSet<String>>,
    /// Those that were gone only before a later stop. The first has lost them, and nobody has
    /// given them up.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    lost_in_undo: BTreeSet<String>,
    /// The others that stayed missing after its start: their loss was accepted, or a retry or an
    /// abort went on without them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub missing_objects: BTreeSet<String>,
    /// Unknown facts that an operator vouched for: they count for its present or next lock, and at
    /// the final check.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub vouches: Vec<Vouch>,
    /// The rollout halted over a check after its upgrade, which has not passed since.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) check_failed: bool,
    /// It was recorded as failed in this rollout, and has not recovered in it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_failed: bool,
    /// In a rollback: the older version has failed to start, even if that was undone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rollback_start_failed: bool,
    /// It has passed a soak in this rollout. An abort ends a host as done without one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub soaked: bool,
    /// Who has acknowledged that it failed in this rollout.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub acknowledged: Option<LossAcknowledgement>,
    /// Who has left it down, although recovery could fill the other hosts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_risk: Option<LossAcknowledgement>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leave_down: Option<LeaveDownStatus>,
    /// Its processes since its upgrade. Dropped when the rollout ends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub watched: Option<WatchedProcesses>,
    /// How many of them have exited unasked.
    #[serde(default, skip_serializing_if = "super::is_default")]
    pub exits: u64,
    /// When progress was recorded last, by the host's own wall clock.
    pub progress_ms: u64,
    /// The approximate size of its agent's reports that the events store, in bytes.
    #[serde(default, skip_serializing_if = "super::is_default")]
    pub reported_bytes: u64,
}

/// How many bytes of one host's reports a rollout's events store. A host agent reports a thousandth
/// of that in one run.
const REPORTS_MAX: u64 = 16 << 20;

/// Bounds what a report adds to the state. A node lists at most 10,000 objects.
const MISSING_OBJECTS_MAX: usize = 100_000;

/// The size of a report apart from its texts.
const REPORT_BYTES: u64 = 512;

/// The operator's choice for a host whose sequence ended without an upgrade: close, or retry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PendingHostAction {
    /// The lock was to be closed with this outcome, and the machine rebooted just then.
    Close(CloseAs),
    /// The host is queued again once the cluster is healthy.
    Again,
}

// The transitions, in the order in which a host goes through them.
impl HostRun {
    /// Creates a host that is still waiting.
    pub const fn new(host: HostId, staging: StagingProgress) -> Self {
        Self {
            host,
            phase: HostPhase::Waiting,
            staging,
            sequence: None,
            token: None,
            disturbed: false,
            attempt: 0,
            close_as: None,
            retry_when_up: false,
            retried_for_permit: false,
            restarted_by_undo: false,
            loan: None,
            lent_for_boot: None,
            last_go: None,
            started_ms: None,
            ended_ms: None,
            unmeasured: false,
            tool_failure: None,
            backup: None,
            units_down: Vec::new(),
            gone_before_stop: None,
            lost_in_undo: BTreeSet::new(),
            missing_objects: BTreeSet::new(),
            vouches: Vec::new(),
            check_failed: false,
            has_failed: false,
            rollback_start_failed: false,
            soaked: false,
            acknowledged: None,
            disk_risk: None,
            leave_down: None,
            watched: None,
            exits: 0,
            progress_ms: 0,
            reported_bytes: 0,
        }
    }

    /// Its package is staged and verified.
    pub fn on_prepared(&mut self) {
        self.staging = StagingProgress::Done;
        if self.phase == HostPhase::Waiting {
            self.phase = HostPhase::Staged;
        }
    }

    /// An operator or the plan skips the host before it begins.
    pub const fn on_left_out(&mut self) {
        self.phase = HostPhase::Skipped;
    }

    /// A fencing token is allocated to the host: a new run begins, in which nothing of an earlier
    /// one counts.
    pub fn on_lock_asked(&mut self, token: Token) {
        self.phase = HostPhase::Granting;
        self.token = Some(token);
        self.sequence = None;
        self.close_as = None;
        self.retry_when_up = false;
        self.last_go = None;
        self.ended_ms = None;
    }

    /// Its token is not used after all.
    pub const fn on_lock_given_up(&mut self) {
        self.phase = HostPhase::Staged;
        self.token = None;
    }

    /// Its lock is in force.
    pub const fn on_granted(&mut self, at_ms: u64) {
        self.phase = HostPhase::Working { step: Step::Guard };
        self.started_ms = Some(at_ms);
    }

    /// Its agent has begun a step, or to undo one.
    pub fn on_step_began(&mut self, step: Step, direction: Direction) {
        self.watched = None;
        self.restarted_by_undo = false;
        if matches!(self.phase, HostPhase::Working { .. })
            && !(self.is_lent() && self.awaits_tool())
        {
            self.phase = HostPhase::Working { step };
            if !direction.is_undo() {
                self.sequence = Some(SequenceState::Running { step });
            }
        }
    }

    /// Its agent's undo has found the nodes ready.
    pub const fn on_restarted_by_undo(&mut self) {
        self.restarted_by_undo = matches!(self.phase, HostPhase::Working { .. });
    }

    /// Records the decision on its agent's permit request. A host that came `too_late` is queued
    /// again: its window has closed, its partner is being upgraded, or an upgraded node has
    /// failed. Nothing that serves clients is down yet.
    pub fn on_permit_answered(&mut self, decision: PermitRecord, too_late: bool) {
        let denied_before = self.last_go.as_ref().is_some_and(|last| !last.allowed);
        // The guard step requests a permit before the host's files are copied, which may take long.
        // Nothing goes down with that permit.
        let precedes_downtime =
            matches!(self.phase, HostPhase::Working { step } if step.precedes_downtime());
        self.disturbed |= decision.allowed && !precedes_downtime;
        if too_late || (decision.allowed && denied_before) {
            self.retry_when_up = too_late;
        }
        self.last_go = Some(decision);
    }

    /// Records the sequence state that the host agent reports. If the sequence was refused or
    /// undone, returns the pending action: to close the lock, or to try the host again.
    pub fn on_reported(&mut self, state: &SequenceState) -> Option<PendingHostAction> {
        self.record_sequence(state);
        match state {
            SequenceState::Running { step } => self.phase = HostPhase::Working { step: *step },
            SequenceState::Lent => {
                self.phase = HostPhase::Working { step: Step::Stop };
                self.disturbed = true;
            }
            SequenceState::Up => {
                self.phase = HostPhase::Recovering;
                self.retry_when_up = false;
            }
            SequenceState::Refused { .. } | SequenceState::Undone { .. } => {
                self.phase = HostPhase::Failed;
                // `quiesce` may have stopped nodes, and then lacked its second permit. What the next
                // lock finds absent may have been lost then. Within one lock the host agent knows.
                let lacked_permit =
                    matches!(state, SequenceState::Undone { code: Code::NoPermit, .. });
                if self.disturbed && (lacked_permit || self.retry_when_up) {
                    self.gone_before_stop.get_or_insert_default();
                }
                let requeue =
                    std::mem::take(&mut self.retry_when_up).then_some(PendingHostAction::Again);
                return self.close_as.take().map(PendingHostAction::Close).or(requeue);
            }
            SequenceState::Failed { .. } => {
                self.phase = HostPhase::Failed;
                self.close_as = None;
                self.retry_when_up = false;
            }
            SequenceState::Closed => {}
        }
        None
    }

    /// Whether to queue it again by itself: it is as before, only because no permit reached it, and
    /// for the first time. A permit that was denied has a cause, which a person must see.
    pub fn take_permit_retry(&mut self) -> bool {
        let lacked_permit = matches!(
            self.sequence,
            Some(
                SequenceState::Refused { code: Code::NoPermit, .. }
                    | SequenceState::Undone { code: Code::NoPermit, .. }
            )
        );
        let was_denied = self.last_go.as_ref().is_some_and(|last| !last.allowed);
        lacked_permit && !was_denied && !std::mem::replace(&mut self.retried_for_permit, true)
    }

    /// Records a sequence state without a transition: the host's lock is being closed, or was
    /// broken.
    pub fn record_sequence(&mut self, state: &SequenceState) {
        self.restarted_by_undo = false;
        self.sequence = Some(state.clone());
    }

    /// Its turn is tied to its tool from here on.
    pub fn on_tracked(&mut self) {
        let is_returned = self.disturbed && !self.is_lent();
        self.loan.get_or_insert(if is_returned {
            TurnHandover::Returned
        } else {
            TurnHandover::Open
        });
    }

    /// Its agent has reported something that follows the loan, and the tool may still run.
    pub fn on_lent(&mut self, is_up: bool, is_locked: bool) {
        self.loan = Some(if is_up { TurnHandover::Rebooted } else { TurnHandover::Open });
        if is_locked {
            self.on_reported(&SequenceState::Lent);
        } else {
            self.record_sequence(&SequenceState::Lent);
        }
    }

    /// The tool that the host was lent to has exited. Returns whether its agent has already
    /// reported that the nodes are up.
    pub fn on_given_back(&mut self, is_locked: bool) -> bool {
        let is_up =
            self.loan == Some(TurnHandover::Rebooted) || self.sequence == Some(SequenceState::Up);
        (self.loan, self.lent_for_boot) = (self.loan.and(Some(TurnHandover::Returned)), None);
        if is_locked {
            self.on_ordered(Step::Join);
        }
        self.record_sequence(&SequenceState::Running { step: Step::Join });
        is_up
    }

    /// An operator orders its agent to continue, or roll back, from this step.
    pub const fn on_ordered(&mut self, step: Step) {
        self.phase = HostPhase::Working { step };
    }

    /// An operator retries from this step. A host that is `as_before` is disturbed only by its next
    /// permit.
    pub const fn on_retried(&mut self, step: Step, as_before: bool) {
        // Its temporary settings may have been dropped meanwhile: they are confirmed again before
        // more nodes stop.
        self.last_go = None;
        self.disturbed &= !as_before;
        self.on_ordered(step);
    }

    /// Handles an order that the host agent has refused. `early_retry` means that the order was a
    /// retry, and the agent's sequence is not over. Returns whether an operator is needed.
    pub const fn on_order_refused(&mut self, early_retry: bool) -> bool {
        let is_working = matches!(self.phase, HostPhase::Working { .. });
        // If the agent had reported the end of the sequence, an early retry means that the machine
        // has rebooted and the agent has resumed its work. Its reports settle the phase. `Refused`
        // does not count: the coordinator may have concluded it, and then no report need follow.
        let is_agent_reported = !matches!(
            self.sequence,
            None | Some(SequenceState::Refused { .. } | SequenceState::Closed)
        );
        if early_retry && is_agent_reported {
            self.retry_when_up = is_working;
            return false;
        }

        if is_working {
            self.phase = HostPhase::Failed;
        }
        true
    }

    /// A check has failed. That counts against a host that is up and has not passed its checks yet.
    pub const fn on_check_failed(&mut self) {
        let is_unverified = !matches!(self.close_as, Some(CloseAs::Done));
        self.check_failed |= is_unverified && matches!(self.sequence, Some(SequenceState::Up));
    }

    /// Its lock is to be closed. Without `close_as` the host is queued again.
    pub fn on_close_ordered(&mut self, close_as: Option<CloseAs>) {
        self.phase = HostPhase::Closing;
        self.close_as = close_as;
    }

    /// Handles the host agent's refusal to close the lock. `at_work` means that the agent says its
    /// sequence is not over. Returns whether an operator is needed.
    pub fn on_close_refused(&mut self, at_work: bool) -> bool {
        if let Some(SequenceState::Running { step }) = self.sequence {
            // The machine rebooted, and its agent brings the host up again. The next outcome
            // decides: a host that is done has to soak again, and any other pending
            // close is carried out then.
            self.phase = HostPhase::Working { step };
            self.close_as.take_if(|request| *request == CloseAs::Done);
            return false;
        }

        let was_done = self.close_as.take() == Some(CloseAs::Done);
        let is_up = self.sequence == Some(SequenceState::Up);
        self.phase = if is_up { HostPhase::Recovering } else { HostPhase::Failed };
        if was_done && is_up && at_work {
            // The machine rebooted, but the agent's report has not arrived yet. A new attempt
            // restarts all checks that follow a host.
            self.attempt = self.attempt.saturating_add(1);
            return false;
        }
        true
    }

    /// Records that the host's lock is closed. Returns the operator's reason for a skipped host.
    pub fn on_released(&mut self, at_ms: u64) -> Option<HostSkip> {
        let was_up = self.sequence == Some(SequenceState::Up);
        self.sequence = Some(SequenceState::Closed);
        self.disturbed = false;
        self.ended_ms = Some(at_ms);

        match self.close_as.take() {
            Some(CloseAs::Done) => {
                self.phase = HostPhase::Done;
                self.check_failed = false;
            }
            Some(CloseAs::Aborted) if was_up => self.phase = HostPhase::Done,
            Some(CloseAs::Aborted) => self.phase = HostPhase::Skipped,
            Some(CloseAs::Skipped { reason }) => {
                self.phase = HostPhase::Skipped;
                return Some(reason);
            }
            // A refused or undone sequence was closed with no other decision: the host is queued
            // again.
            None => {
                self.phase = HostPhase::Staged;
                self.token = None;
                self.ended_ms = None;
                self.vouches.clear();
            }
        }
        None
    }

    /// Its lock is closed, and it stays as it has failed.
    pub fn on_left_down(&mut self, failure: &SequenceState, at_ms: u64) {
        self.on_reported(failure);
        (self.disturbed, self.ended_ms) = (false, Some(at_ms));
        self.leave_down = Some(LeaveDownStatus::Done);
    }

    /// Does nothing unless it was to be left down.
    pub fn on_leave_down_refused(&mut self, message: &str) {
        if self.leave_down == Some(LeaveDownStatus::Ordered) {
            self.leave_down = Some(LeaveDownStatus::Refused { message: message.to_owned() });
        }
    }

    /// An operator has broken its lock.
    pub const fn on_lock_broken(&mut self) {
        self.phase = HostPhase::Failed;
    }
}

impl HostRun {
    pub const fn phase(&self) -> HostPhase {
        self.phase
    }

    /// The sequence state that its agent last reported.
    pub const fn sequence(&self) -> Option<&SequenceState> {
        self.sequence.as_ref()
    }

    /// Returns whether its agent was permitted to stop nodes under a lock that is not closed yet.
    pub const fn is_disturbed(&self) -> bool {
        self.disturbed
    }

    /// Whether its agent is still at work, but has finished the start, or an undo's.
    pub const fn has_started_nodes(&self) -> bool {
        self.restarted_by_undo || matches!(self.phase, HostPhase::Working { step: Step::Join })
    }

    /// Returns whether it is between its first stop and the end of its start.
    pub const fn may_be_down(&self) -> bool {
        let is_up = matches!(
            self.sequence,
            Some(SequenceState::Up | SequenceState::Refused { .. } | SequenceState::Undone { .. })
        );
        self.disturbed && (!is_up || matches!(self.phase, HostPhase::Working { .. }))
    }

    /// Returns whether a check after its upgrade has failed, and not passed since.
    pub const fn has_failed_check(&self) -> bool {
        self.check_failed
    }

    pub const fn is_left_down(&self) -> bool {
        matches!(self.leave_down, Some(LeaveDownStatus::Done))
    }

    /// Returns whether another tool has the host.
    pub const fn is_lent(&self) -> bool {
        matches!(self.sequence, Some(SequenceState::Lent))
    }

    /// The state of the handover to the tool whose turn it is.
    pub const fn handover(&self) -> Option<TurnHandover> {
        self.loan
    }

    /// Returns whether the host, once lent, is given back only when the tool exits.
    pub fn awaits_tool(&self) -> bool {
        matches!(self.loan, Some(TurnHandover::Open | TurnHandover::Rebooted))
            && rule_enforced("turn-outlives-reboot")
    }

    /// Returns whether its lock is closed only after the checks and the soak, even in an abort,
    /// because a tool has had the host.
    pub fn must_soak(&self) -> bool {
        self.loan.is_some() && self.disturbed && rule_enforced("turn-ends-with-soak")
    }

    /// Returns whether the host is queued again when it is up.
    pub const fn should_retry_when_up(&self) -> bool {
        self.retry_when_up
    }

    /// Counts a report against the quota, and returns whether the events may store it. A report
    /// that is not stored still takes effect. The quota keeps a stolen host agent key from
    /// filling a coordinator's disk.
    pub(crate) fn charge_report(&mut self, report: &mut Report) -> bool {
        let text_bytes: usize = report.texts_mut().iter().map(|text| text.len()).sum();
        let bytes = REPORT_BYTES.saturating_add(u64::try_from(text_bytes).unwrap_or(u64::MAX));
        self.reported_bytes = self.reported_bytes.saturating_add(bytes).min(REPORTS_MAX);
        self.reported_bytes < REPORTS_MAX
    }

    /// Keeps a host that is at work out of forecasts.
    pub(crate) const fn discard_timing(&mut self) {
        self.unmeasured |= self.started_ms.is_some() && self.ended_ms.is_none();
    }

    /// Whether the target has run here in this rollout, or may have.
    pub(crate) fn has_started_target(&self) -> bool {
        self.phase == HostPhase::Done
            || matches!(
                self.sequence,
                Some(SequenceState::Up | SequenceState::Failed { first_start: true, .. })
            )
    }

    /// Returns whether it has come up on the new version, in this rollout or before.
    pub fn is_upgraded(&self) -> bool {
        let is_up = self.sequence == Some(SequenceState::Up)
            && matches!(self.phase, HostPhase::Recovering | HostPhase::Closing);
        is_up || self.phase == HostPhase::Done || self.staging == StagingProgress::NotNeeded
    }

    /// Returns whether the host is done or skipped.
    pub const fn has_ended(&self) -> bool {
        matches!(self.phase, HostPhase::Done | HostPhase::Skipped)
    }

    /// Returns whether this is the host that the rollout is currently working on.
    pub const fn is_current(&self) -> bool {
        match self.phase {
            HostPhase::Granting
            | HostPhase::Working { .. }
            | HostPhase::Recovering
            | HostPhase::Closing
            | HostPhase::Failed => self.token.is_some() && self.ended_ms.is_none(),
            HostPhase::Waiting | HostPhase::Staged | HostPhase::Done | HostPhase::Skipped => false,
        }
    }
}

impl HostRun {
    /// Records the objects that a finished step has found absent.
    pub(crate) fn record_missing_objects(&mut self, step: Step, names: &[String]) {
        let names =
            names.iter().take(MISSING_OBJECTS_MAX).filter(|name| !self.was_gone_before_stop(name));
        let names: BTreeSet<String> = names.cloned().collect();

        if step == Step::Quiesce && self.gone_before_stop.is_none() {
            self.gone_before_stop = Some(names);
        } else if step == Step::Quiesce {
            self.lost_in_undo = names;
        } else if step == Step::Join {
            self.missing_objects = names.difference(&self.lost_in_undo).cloned().collect();
        }
    }

    /// Whether a step has found it absent, at any time.
    pub(crate) fn has_lacked(&self, name: &str) -> bool {
        self.was_gone_before_stop(name)
            || self.lost_in_undo.contains(name)
            || self.missing_objects.contains(name)
    }

    pub(crate) fn was_gone_before_stop(&self, name: &str) -> bool {
        self.gone_before_stop.as_ref().is_some_and(|names| names.contains(name))
    }
}
