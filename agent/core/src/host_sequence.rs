//! The host sequence's state machine: the lock, the next step, undo, and crash recovery.

mod decide;
mod leave_down;
mod steps;

use std::{collections::BTreeMap, sync::Arc};

use grayfin_types::{
    ClusterId, Code, NodeAlias, RolloutId, Token,
    host_sequence::SequenceState,
    plan::Plan,
    rule::{check_rule, rule_enforced, test_breaks_rule},
    step::{Rollback, Step},
};
use serde_json::Value;

pub use self::decide::next_action;
use crate::entries::Event;

/// An open lock: the right, and the duty, to complete this host's sequence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SequenceRun {
    pub cluster: ClusterId,
    pub token: Token,
    pub rollout: RolloutId,
    pub plan: Arc<Plan>,
    /// This host's nodes in the plan.
    pub nodes: Vec<NodeAlias>,
    /// The last boot id that the sequence saw.
    pub boot_id: String,
    /// The machine rebooted, either at a point from which the sequence cannot resume, or after the
    /// host was rolled back to the old version.
    pub restarted: bool,
    /// Every step that was begun since the last retry.
    pub steps: BTreeMap<Step, StepProgress>,
    pub phase: Phase,
    /// The failure that made the sequence roll back or stop.
    pub failure: Option<StepFailure>,
    /// The original failure, if the undo that it caused failed too.
    pub undone_for: Option<StepFailure>,
    /// An operator's request that arrived while the sequence ran.
    pub wanted: OperatorRequest,
    /// The first-start intent is recorded, and the start is not proven to have had no effect.
    pub first_start: bool,
    /// Failures of start and join since the first start or the last order.
    pub start_failures: u32,
    /// Nodes for which a down action was begun; not empty means disturbed.
    pub down: Vec<NodeAlias>,
    /// An operator retried after a failed undo. Somebody may have started the old version by hand
    /// meanwhile, so the backup may lack its nodes' writes.
    pub backup_may_be_old: bool,
    pub captured: BTreeMap<String, Value>,
    pub journal: Vec<(Step, String, Value)>,
}

/// The recorded progress of one step, or of its rollback.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StepProgress {
    /// Started, with the attempt count.
    Begun(u32),
    /// Done and verified.
    Done,
    /// Refused or failed, perhaps half-way.
    Failed,
    /// Its undo was started, with the attempt count.
    UndoBegun(u32),
    /// Its undo failed.
    UndoFailed,
    /// The step is fully rolled back.
    Undone,
}

/// The direction of a sequence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Phase {
    /// Upgrading: the first unfinished step is next.
    Forward,
    /// Rolling back: the steps are undone in reverse order.
    Undoing,
    /// Cannot continue: about to be recorded as failed.
    Stuck,
    /// It has failed, and an operator wants the lock closed as the host is.
    LeavingDown,
    /// Ended, until an order arrives.
    Ended(SequenceState),
}

/// An abort or rollback that an operator requested while the sequence ran.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum OperatorRequest {
    /// No request is pending.
    Nothing,
    /// Roll back if the upgrade has not begun, else continue.
    Abort,
    /// Roll back unless the first start has happened.
    Undo,
}

/// The step that failed, with its error code and message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StepFailure {
    pub step: Step,
    pub code: Code,
    pub message: String,
    /// The message without its remedy, if a later rollout is to quote it.
    pub finding: Option<String>,
}

impl SequenceRun {
    /// Whether a down action was started under this lock.
    pub fn is_disturbed(&self) -> bool {
        !self.down.is_empty()
    }

    /// Whether the step was started and not undone since.
    pub fn has_begun(&self, step: Step) -> bool {
        self.steps.get(&step).is_some_and(|progress| *progress != StepProgress::Undone)
    }

    pub fn is_done(&self, step: Step) -> bool {
        self.steps.get(&step) == Some(&StepProgress::Done)
    }

    /// Returns the step whose undo must be repeated to bring the host up. An earlier undo does not
    /// count after a retry, because a reboot or a person may have stopped nodes since. So a
    /// disturbed host is verified to be up before the sequence ends as undone, and again after
    /// a reboot.
    pub fn undo_to_repeat(&self) -> Option<Step> {
        let must_repeat = match &self.phase {
            Phase::Undoing => !self.steps.contains_key(&Step::Quiesce),
            Phase::Ended(SequenceState::Undone { .. }) => {
                self.restarted && rule_enforced("up-since-restart")
            }
            Phase::Ended(_) | Phase::Forward | Phase::Stuck | Phase::LeavingDown => false,
        };
        (must_repeat && self.is_disturbed() && !self.first_start).then_some(Step::Quiesce)
    }

    /// Returns the nodes that this lock left down after a failed undo, from an operator's retry
    /// until the guard has passed. `None` if nothing was stopped, or if everything was rolled
    /// back. Empty for a host that was down from the beginning: it had no nodes to stop, but
    /// its interlock is on.
    pub fn nodes_left_down(&self) -> Option<&[NodeAlias]> {
        let is_kept_down = self.is_disturbed() || self.has_begun(Step::Backup);
        let is_left_down =
            is_kept_down && self.has_begun(Step::Quiesce) && !self.is_done(Step::Guard);
        is_left_down.then_some(self.down.as_slice())
    }

    /// Whether a start has failed for good and it is not yet checked whether the new version
    /// changed anything. If it did not, rollback is possible (S12). A restart has nothing to
    /// roll back to: the same start would fail again.
    pub fn needs_start_proof(&self) -> bool {
        let is_checked = matches!(
            self.steps.get(&Step::Start),
            Some(StepProgress::Done | StepProgress::UndoFailed | StepProgress::Undone)
        );
        self.phase == Phase::Stuck
            && self.first_start
            && !is_checked
            && !self.plan.kind().is_restart()
    }

    /// Returns the first step, in order, that is not done.
    pub fn current_step(&self) -> Option<Step> {
        let is_skipped = |step: Step| {
            (step == Step::Backup && test_breaks_rule("backup-before-upgrade"))
                || (step == Step::Upgrade && self.plan.kind().is_restart())
        };
        steps::of(self.plan.kind())
            .iter()
            .copied()
            .find(|step| !self.is_done(*step) && !is_skipped(*step))
    }

    /// Whether this lock is another tool's turn.
    pub fn is_turn(&self) -> bool {
        self.plan.kind().is_turn()
    }

    /// Whether the other tool has returned the host.
    fn is_returned(&self) -> bool {
        self.is_turn() && self.is_done(Step::Stop)
    }

    fn is_ready_to_lend(&self) -> bool {
        self.is_turn() && self.current_step() == Some(Step::Stop)
    }

    fn is_lent(&self) -> bool {
        self.phase == Phase::Ended(SequenceState::Lent)
    }

    /// Whether an operator's request makes the sequence roll back now (Commitment).
    pub fn must_roll_back(&self) -> bool {
        self.phase == Phase::Forward
            && !self.is_returned()
            && match self.wanted {
                OperatorRequest::Nothing => false,
                OperatorRequest::Abort if test_breaks_rule("abort-turns-round") => false,
                OperatorRequest::Abort if test_breaks_rule("abort-finishes-started-host") => true,
                OperatorRequest::Abort => !self.first_start && !self.has_begun(Step::Upgrade),
                OperatorRequest::Undo => !self.first_start,
            }
    }

    /// Returns the state as reported to the coordinator.
    pub fn state(&self) -> SequenceState {
        match &self.phase {
            Phase::Ended(state) if self.undo_to_repeat().is_none() => state.clone(),
            Phase::Forward => {
                SequenceState::Running { step: self.current_step().unwrap_or(Step::Join) }
            }
            Phase::Undoing | Phase::Stuck | Phase::LeavingDown | Phase::Ended(_) => {
                let failed_step = self.failure.as_ref().map(|failure| failure.step);
                SequenceState::Running { step: failed_step.unwrap_or(Step::Guard) }
            }
        }
    }

    /// Reads a captured value.
    pub fn captured(&self, key: &str) -> Option<&Value> {
        self.captured.get(key)
    }

    /// Reads a step's journal lines of one kind.
    pub fn journal(&self, step: Step, key: &str) -> impl Iterator<Item = &Value> {
        let owned_key = key.to_owned();
        self.journal
            .iter()
            .filter(move |(line_step, line_key, _)| *line_step == step && *line_key == owned_key)
            .map(|(_, _, value)| value)
    }
}

impl SequenceRun {
    /// Whether the lock may be closed: the host is up with the new version, was never disturbed, or
    /// is up again with the old version (S3). A later reboot is handled by [`Self::for_boot`]
    /// and [`Self::undo_to_repeat`].
    pub(crate) fn can_close(&self) -> bool {
        match &self.phase {
            Phase::Ended(
                SequenceState::Up | SequenceState::Refused { .. } | SequenceState::Undone { .. },
            ) => true,
            Phase::Ended(
                SequenceState::Failed { .. }
                | SequenceState::Lent
                | SequenceState::Running { .. }
                | SequenceState::Closed,
            )
            | Phase::Forward
            | Phase::Undoing
            | Phase::Stuck
            | Phase::LeavingDown => false,
        }
    }

    /// Makes the sequence run forward again, and resets the steps that must be repeated.
    pub(crate) fn retry(&mut self) {
        // Undoing a start leaves all earlier steps in effect, including the interlock.
        let is_start_undone = self.steps.get(&Step::Start) == Some(&StepProgress::Undone);
        if self.is_lent() || self.is_returned() {
            // The other tool has had its turn, so only the join remains.
            self.steps.insert(Step::Stop, StepProgress::Done);
            self.steps.remove(&Step::Join);
        } else if self.first_start || is_start_undone {
            self.reset_start_steps();
            self.start_failures = 0;
        } else {
            // An undone step starts over. A half-done step stays begun, so that it is undone if the
            // guard, which always runs again (S4), refuses.
            self.steps
                .retain(|step, progress| *step != Step::Guard && *progress != StepProgress::Undone);
            self.backup_may_be_old = self.has_begun(Step::Backup);
            // The package was moved into the installation and back, and anybody may have changed it
            // there. It is verified again before anything is stopped (S5).
            if !self.has_begun(Step::Upgrade) {
                self.steps.remove(&Step::Stage);
            }
            for progress in self.steps.values_mut().filter(|it| **it != StepProgress::Done) {
                *progress = StepProgress::Failed;
            }
        }

        self.failure = None;
        self.undone_for = None;
        self.wanted = OperatorRequest::Nothing;
        self.restarted = false;
        self.phase = Phase::Forward;
    }

    /// Returns the lock as it stands for the given boot, whether or not the reboot is recorded yet.
    pub(crate) fn for_boot(&self, boot_id: &str) -> Self {
        let mut lock = self.clone();
        if lock.boot_id != boot_id {
            lock.apply_host_restarted(boot_id);
        }
        lock
    }

    pub(crate) fn undo(&mut self) {
        match &self.phase {
            _ if self.is_turn() => self.abort(),
            Phase::Forward => self.wanted = OperatorRequest::Undo,
            Phase::Ended(SequenceState::Failed { .. }) => self.retry_undo(),
            Phase::Undoing | Phase::Stuck | Phase::LeavingDown | Phase::Ended(_) => {}
        }
    }

    pub(crate) fn abort(&mut self) {
        match &self.phase {
            Phase::Forward => self.wanted = self.wanted.max(OperatorRequest::Abort),
            Phase::Ended(SequenceState::Failed { .. }) if self.first_start || self.is_turn() => {
                self.retry();
            }
            Phase::Ended(SequenceState::Failed { .. }) => self.retry_undo(),
            Phase::Undoing | Phase::Stuck | Phase::LeavingDown | Phase::Ended(_) => {}
        }
    }

    /// Repeats start and join. After the first start no earlier step is repeated.
    fn reset_start_steps(&mut self) {
        self.steps.retain(|step, _| !step.is_past_first_start());
    }

    fn retry_undo(&mut self) {
        for progress in self.steps.values_mut() {
            if matches!(progress, StepProgress::UndoBegun(_) | StepProgress::UndoFailed) {
                // Resets the attempt count.
                *progress = StepProgress::Failed;
            }
        }
        // The reason for the undo is the original failure, not the failure of the last undo.
        self.failure = self.undone_for.take().or_else(|| self.failure.take());
        self.phase = Phase::Undoing;
    }

    /// Marks the steps that a ledger omits before this event as done. Only for replay: the build
    /// that wrote the ledger ran every step that it knew, because [`Self::apply`] enforces
    /// their order. A step that stops, replaces or starts something is never assumed done.
    pub(crate) fn skip_unknown_steps(&mut self, event: &Event) {
        let (Event::Started { step, .. } | Event::Failed { step, .. }) = event else { return };
        while let Some(missing) = self.current_step()
            && missing < *step
            && !self.steps.contains_key(&missing)
            && missing.spec().rollback == Rollback::None
        {
            self.steps.insert(missing, StepProgress::Done);
        }
    }

    /// Applies a ledger event to the lock. Fails if the event is illegal in the current state.
    pub(crate) fn apply(&mut self, event: &Event) -> Result<(), String> {
        match event {
            Event::Started { step, attempt } => self.apply_started(*step, *attempt)?,
            Event::FirstStart => {
                self.require_begun(Step::Start)?;
                self.check_can_continue()?;
                self.first_start = true;
            }
            Event::Finished { step, .. } => {
                self.require_begun(*step)?;
                if !check_rule("first-start-written", *step != Step::Start || self.first_start) {
                    return Err("a start without the first-start intent".to_owned());
                }
                self.steps.insert(*step, StepProgress::Done);
                self.finish_isolation();
            }
            Event::Failed { step, code, message } => self.apply_failed(*step, *code, message)?,
            Event::UndoStarted { step, attempt, again } => {
                self.apply_undo_started(*step, *attempt, *again)?;
            }
            Event::Undone { step, .. } => self.apply_undone(*step)?,
            Event::UndoFailed { step: Step::Start, message, .. } => {
                self.require_undo_begun(Step::Start)?;
                self.steps.insert(Step::Start, StepProgress::UndoFailed);
                self.append_to_failure(&format!("the start cannot be undone: {message}"));
            }
            Event::UndoFailed { step, code, message } => {
                self.require_undo_begun(*step)?;
                self.steps.insert(*step, StepProgress::UndoFailed);
                self.phase = Phase::Stuck;
                self.apply_undo_failed(*step, *code, message);
            }
            Event::Captured { key, value } => {
                // The first captured value wins (S10).
                if test_breaks_rule("original-captured-once") {
                    self.captured.insert(key.clone(), value.clone());
                }
                self.captured.entry(key.clone()).or_insert_with(|| value.clone());
            }
            Event::Journal { step, key, value } => {
                self.journal.push((*step, key.clone(), value.clone()));
            }
            Event::GoingDown { nodes, marks } => self.apply_going_down(nodes, marks)?,
            Event::HostRestarted { boot_id } => self.apply_host_restarted(boot_id),
            Event::LeftDown { .. } => self.require_leaving_down()?,
            Event::Ended { state } => self.apply_ended(state)?,
        }
        Ok(())
    }

    fn apply_undo_started(&mut self, step: Step, attempt: u32, again: bool) -> Result<(), String> {
        if step == Step::Start {
            if !self.needs_start_proof() {
                return Err("a start is taken back that has not failed for good".to_owned());
            }
            self.steps.insert(step, StepProgress::UndoBegun(attempt));
            return Ok(());
        }

        if !again {
            self.require_progress(step, Phase::Undoing, |it| it != StepProgress::Undone)?;
        } else if self.undo_to_repeat() != Some(step) {
            return Err(format!("step `{step}` is not one to be undone again"));
        }
        if !check_rule("no-undo-after-first-start", !self.first_start) {
            return Err("an undo after the first start".to_owned());
        }
        self.restarted = false;
        self.phase = Phase::Undoing;
        self.steps.insert(step, StepProgress::UndoBegun(attempt));
        Ok(())
    }

    fn apply_undone(&mut self, step: Step) -> Result<(), String> {
        self.require_undo_begun(step)?;
        self.steps.insert(step, StepProgress::Undone);
        if step == Step::Start {
            self.first_start = false;
            self.start_failures = 0;
            self.append_to_failure("the metadata are as they were, so an abort can undo it");
        } else {
            self.journal.retain(|(line_step, _, _)| *line_step != step);
        }
        Ok(())
    }

    fn require_begun(&self, step: Step) -> Result<(), String> {
        self.require_progress(step, Phase::Forward, |it| matches!(it, StepProgress::Begun(_)))
    }

    fn require_undo_begun(&self, step: Step) -> Result<(), String> {
        // The sequence stays stuck while a failed start is undone.
        let phase = if step == Step::Start { Phase::Stuck } else { Phase::Undoing };
        self.require_progress(step, phase, |it| matches!(it, StepProgress::UndoBegun(_)))
    }

    fn require_progress(
        &self,
        step: Step,
        phase: Phase,
        is_expected: impl Fn(StepProgress) -> bool,
    ) -> Result<(), String> {
        if self.phase != phase {
            return Err(format!("step `{step}` while the sequence is {:?}", self.phase));
        }
        match self.steps.get(&step) {
            Some(progress) if is_expected(*progress) => Ok(()),
            other => Err(format!("step `{step}` while it is {other:?}")),
        }
    }

    /// An order that arrived while an action was being prepared takes precedence.
    fn check_can_continue(&self) -> Result<(), String> {
        if self.must_roll_back() || self.restarted {
            return Err("an operator, or a restart of the machine, turned the sequence".to_owned());
        }
        Ok(())
    }

    fn apply_started(&mut self, step: Step, attempt: u32) -> Result<(), String> {
        if self.phase != Phase::Forward {
            return Err(format!("step `{step}` begins while the sequence is {:?}", self.phase));
        }
        if self.current_step() != Some(step) {
            return Err(format!("step `{step}` begins before its turn or again"));
        }
        self.check_can_continue()?;
        self.steps.insert(step, StepProgress::Begun(attempt));
        Ok(())
    }

    /// Records a step's failure. After the first start, start and join are repeated as often as the
    /// policy allows. Otherwise the sequence is undone if it can be, and is stuck if not.
    fn apply_failed(&mut self, step: Step, code: Code, message: &str) -> Result<(), String> {
        if self.phase != Phase::Forward || self.current_step() != Some(step) {
            return Err(format!("step `{step}` failed while it was not its turn"));
        }

        if self.steps.contains_key(&step) {
            self.steps.insert(step, StepProgress::Failed);
        }
        self.restarted = false;
        if self.first_start {
            self.start_failures = self.start_failures.saturating_add(1);
            if self.start_failures <= self.plan.policy.start_attempts {
                self.reset_start_steps();
                return Ok(());
            }
        }

        self.failure = Some(StepFailure { step, code, message: message.to_owned(), finding: None });
        let can_undo =
            check_rule("no-undo-after-first-start", !self.first_start) && !self.is_returned();
        self.phase = if can_undo { Phase::Undoing } else { Phase::Stuck };
        Ok(())
    }

    fn append_to_failure(&mut self, detail: &str) {
        if let Some(failure) = &mut self.failure {
            failure.message.push_str("; ");
            failure.message.push_str(detail);
        }
    }

    fn apply_undo_failed(&mut self, step: Step, code: Code, message: &str) {
        self.undone_for = self.failure.take();
        let cause = self.undone_for.as_ref().map_or_else(String::new, |failure| {
            format!(
                "; it was to be undone because step `{}` failed: {} {}",
                failure.step, failure.code, failure.message
            )
        });

        // These two codes are passed on, because they say that the host can only roll forward.
        let is_refusal = matches!(code, Code::UndoImpossible | Code::ExecutableReplaced);
        let reported_code = if is_refusal { code } else { Code::UndoFailed };
        self.failure = Some(StepFailure {
            step,
            code: reported_code,
            message: format!("undoing step `{step}` failed: {code} {message}{cause}"),
            finding: None,
        });
    }

    /// Records that `nodes` are about to go down, and captures each key in `marks` as `true`.
    fn apply_going_down(&mut self, nodes: &[NodeAlias], marks: &[String]) -> Result<(), String> {
        let is_stopping = self.phase == Phase::Forward
            && self.is_done(Step::Guard)
            && self.current_step().is_some_and(Step::takes_nodes_down);
        if !is_stopping {
            return Err("nodes go down outside `quiesce` and `stop`".to_owned());
        }
        self.require_isolated(nodes)?;
        self.check_can_continue()?;

        for node in nodes {
            if !self.down.contains(node) {
                self.down.push(node.clone());
            }
        }
        for mark in marks {
            self.captured.entry(mark.clone()).or_insert(Value::Bool(true));
        }
        Ok(())
    }

    fn apply_host_restarted(&mut self, boot_id: &str) {
        boot_id.clone_into(&mut self.boot_id);
        if self.is_lent() || self.is_returned() {
            // The reboot has ended the nodes, so they must join again. The other tool may still run
            // on another machine, so the coordinators keep the host lent.
            self.retry();
            return;
        }

        match &self.phase {
            // Processes of the new version are gone: they are started again.
            Phase::Forward | Phase::Ended(SequenceState::Up) if self.first_start => {
                self.reset_start_steps();
                self.phase = Phase::Forward;
            }
            // The interlock is on and the backup complete: nothing can have run, so the upgrade may
            // continue.
            Phase::Forward if self.is_done(Step::Backup) => {}
            // It is unknown which nodes have started: roll back.
            Phase::Forward if self.has_begun(Step::Quiesce) => self.restarted = true,
            // Nothing was disturbed, but the guard's facts predate the reboot, so it runs again.
            Phase::Forward => {
                self.steps.remove(&Step::Guard);
            }
            // The nodes that the undo restarted are down again.
            Phase::Undoing => {
                for step in Step::ALL.into_iter().filter(|step| step.takes_nodes_down()) {
                    if let Some(progress @ StepProgress::Undone) = self.steps.get_mut(&step) {
                        *progress = StepProgress::Failed;
                    }
                }
            }
            Phase::Ended(SequenceState::Undone { .. }) => self.restarted = true,
            Phase::Stuck | Phase::LeavingDown | Phase::Ended(_) => {}
        }
    }

    fn apply_ended(&mut self, state: &SequenceState) -> Result<(), String> {
        let is_valid = match state {
            SequenceState::Up => self.phase == Phase::Forward && self.current_step().is_none(),
            SequenceState::Lent => {
                self.phase == Phase::Forward && self.is_ready_to_lend() && !self.must_roll_back()
            }
            SequenceState::Refused { .. } => self.phase == Phase::Undoing && !self.is_disturbed(),
            SequenceState::Undone { .. } => self.phase == Phase::Undoing,
            SequenceState::Failed { .. } => matches!(self.phase, Phase::Stuck | Phase::LeavingDown),
            SequenceState::Running { .. } | SequenceState::Closed => false,
        };
        if !is_valid {
            return Err(format!("end {state:?} while the sequence is {:?}", self.phase));
        }

        self.wanted = OperatorRequest::Nothing;
        self.phase = Phase::Ended(state.clone());
        Ok(())
    }
}

// Computes the next action from the ledger's state and the last outcome.
//
// The runner calls `next_action` in a loop, also after a crash. It needs no state but the
// `SequenceRun`: if the last outcome was lost, the step is checked again.

/// How often a step, or its undo, is attempted before it counts as failed. Each crash of the host
/// agent during the step costs one attempt, so a step that kills the host agent, for example by
/// exhausting memory, is not repeated forever.
pub const ATTEMPTS_MAX: u32 = 8;

/// The state machine's inputs besides the ledger.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SequenceInput<'a> {
    /// The kernel's current boot id.
    pub boot_id: &'a str,
    /// The outcome of the last action of this process; none after a write or a restart.
    pub outcome: Option<ActionOutcome>,
}

/// The result of a [`NextAction`], fed back into the state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ActionOutcome {
    /// A step's precheck ran.
    Checked(Step, PrecheckResult),
    /// A step was done and verified, or failed.
    Ran(Step, Result<StepSuccess, StepFailure>),
    /// A step was undone, or that failed.
    Undid(Step, Result<StepSuccess, StepFailure>),
    /// The host is ready to be left down, or why it is not.
    Released(Result<(), String>),
}

/// The result of a step's precheck. A step that is already done is skipped, which makes steps
/// idempotent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PrecheckResult {
    /// The step's effect is already in place.
    AlreadyDone,
    /// The step can start or resume.
    Ready,
    /// It must not begin.
    Refused(StepFailure),
}

/// The result of a successful step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StepSuccess {
    pub detail: String,
    /// `detail` without its routine parts, if it has any.
    pub brief: Option<String>,
    pub took_ms: u64,
}

/// The effect that the host sequence's state machine asks its runner for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NextAction {
    /// Idle until an order arrives.
    Idle,
    /// Record this event, then call again without an outcome.
    Write(Event),
    /// Settle, check that the installation can be started, and undo what keeps its nodes from
    /// starting.
    Release,
    /// Settle, then run the step's precheck.
    Check(Step),
    /// Record the intents, each durable before the next; then do the step unless it is `already`
    /// done; then verify it.
    Run {
        /// What to write to the ledger first, in this order.
        intents: Vec<Event>,
        step: Step,
        /// Only verify.
        already: bool,
        /// Which attempt, from 1.
        attempt: u32,
    },
    /// Record the intent, settle, then undo the step.
    Undo {
        /// What to write to the ledger first.
        intent: Event,
        step: Step,
        /// Which attempt, from 1.
        attempt: u32,
    },
}

fn failed_state(lock: &SequenceRun) -> SequenceState {
    let (step, code, message) = failure_reason(lock);
    SequenceState::Failed { step, code, message, first_start: lock.first_start }
}

fn failure_reason(lock: &SequenceRun) -> (Step, Code, String) {
    lock.failure.as_ref().map_or_else(
        || (Step::Guard, Code::Internal, "the reason was not recorded".to_owned()),
        |failure| (failure.step, failure.code, failure.message.clone()),
    )
}
