//! Decides a host sequence's next action from its state and the outcome of the last one.

use std::collections::BTreeMap;

use grayfin_types::{
    Code, NodeAlias,
    host::{ProcessIdentity, Processes},
    host_sequence::{SequenceState, VerifiedBackup},
    rule::{rule_enforced, test_breaks_rule},
    step::Step,
};
use serde::Deserialize;

use crate::entries::{
    BACKUP_TAKEN, Event, FAILED_SCRIPTS, JOINED_PROCESSES, MISSING_OBJECTS, SCRIPT_WARNINGS,
    UNITS_DOWN,
};
use crate::host_sequence::{
    ATTEMPTS_MAX, ActionOutcome, NextAction, Phase, PrecheckResult, SequenceInput, SequenceRun,
    StepFailure, StepProgress, StepSuccess, failed_state, failure_reason, leave_down,
};

/// Returns the next action under an open lock.
pub fn next_action(lock: &SequenceRun, input: &SequenceInput<'_>) -> NextAction {
    if lock.boot_id != input.boot_id {
        return NextAction::Write(Event::HostRestarted { boot_id: input.boot_id.to_owned() });
    }
    match &lock.phase {
        Phase::Forward => next_forward(lock, input.outcome.as_ref()),
        Phase::Undoing => next_rollback(lock, input.outcome.as_ref()),
        Phase::LeavingDown => leave_down::next_action(lock, input.outcome.as_ref()),
        Phase::Stuck if lock.needs_start_proof() => {
            undo_step(lock, Step::Start, false, input.outcome.as_ref())
        }
        Phase::Stuck => NextAction::Write(Event::Ended { state: failed_state(lock) }),
        Phase::Ended(_) if lock.undo_to_repeat().is_some() => next_rollback(lock, None),
        Phase::Ended(_) => NextAction::Idle,
    }
}

fn next_forward(lock: &SequenceRun, outcome: Option<&ActionOutcome>) -> NextAction {
    let Some(step) = lock.current_step() else {
        return NextAction::Write(Event::Ended { state: SequenceState::Up });
    };
    if lock.restarted {
        let message =
            format!("the machine was restarted at step `{step}`, before the backup was complete");
        return fail(step, Code::HostRestarted, message);
    }

    match outcome {
        // A step's result is recorded even if an operator's request is pending.
        Some(ActionOutcome::Ran(ran_step, result)) if *ran_step == step => {
            return record_result(lock, step, result);
        }
        Some(ActionOutcome::Checked(checked_step, precheck))
            if *checked_step == step && !lock.must_roll_back() =>
        {
            return next_after_precheck(lock, step, precheck);
        }
        // Ignore the outcome of another step or action, and a precheck if a rollback is requested.
        Some(
            ActionOutcome::Ran(..)
            | ActionOutcome::Checked(..)
            | ActionOutcome::Undid(..)
            | ActionOutcome::Released(_),
        )
        | None => {}
    }

    if lock.must_roll_back() {
        return fail(step, Code::Aborted, format!("an operator asked for it before step `{step}`"));
    }
    if lock.is_ready_to_lend() {
        return NextAction::Write(Event::Ended { state: SequenceState::Lent });
    }
    NextAction::Check(step)
}

fn joined_processes(lock: &SequenceRun, step: Step) -> Option<Processes> {
    let line = lock.journal(step, JOINED_PROCESSES).last()?;
    let identities = BTreeMap::<NodeAlias, ProcessIdentity>::deserialize(line).ok()?;
    let nodes = identities.into_iter().map(|(alias, id)| (alias, id.key(&lock.boot_id))).collect();
    Some(Processes { boot_id: lock.boot_id.clone(), nodes })
}

fn record_result(
    lock: &SequenceRun,
    step: Step,
    result: &Result<StepSuccess, StepFailure>,
) -> NextAction {
    NextAction::Write(match result {
        Ok(success) => {
            let backup_line = lock.journal(step, BACKUP_TAKEN).last();
            let backup = backup_line.and_then(|it| VerifiedBackup::deserialize(it).ok());
            let journaled_names = |key| {
                let line = lock.journal(step, key).last();
                line.and_then(|it| Vec::deserialize(it).ok()).unwrap_or_default()
            };
            let units_down = journaled_names(UNITS_DOWN);
            let missing_objects = journaled_names(MISSING_OBJECTS);
            let StepSuccess { detail, brief, took_ms } = success.clone();
            let processes = joined_processes(lock, step);
            Event::Finished {
                step,
                detail,
                brief,
                took_ms,
                backup,
                units_down,
                processes,
                missing_objects,
                failed_scripts: journaled_names(FAILED_SCRIPTS),
                script_warnings: journaled_names(SCRIPT_WARNINGS),
            }
        }
        Err(failure) => {
            Event::Failed { step, code: failure.code, message: failure.message.clone() }
        }
    })
}

fn next_after_precheck(lock: &SequenceRun, step: Step, precheck: &PrecheckResult) -> NextAction {
    let is_done = match precheck {
        PrecheckResult::Refused(failure) => {
            return fail(step, failure.code, failure.message.clone());
        }
        PrecheckResult::AlreadyDone => true,
        PrecheckResult::Ready => false,
    };

    let attempts =
        if let Some(StepProgress::Begun(count)) = lock.steps.get(&step) { *count } else { 0 };
    let attempt = attempts.saturating_add(1);
    if attempt > ATTEMPTS_MAX {
        let message = format!(
            "step `{step}` was begun {ATTEMPTS_MAX} times and never ended: something ends the \
             host agent in the middle of it"
        );
        return fail(step, Code::Internal, message);
    }

    // Write the intent also for a step that is done already, so that it is undone if need be.
    let mut intents = vec![Event::Started { step, attempt }];
    if step == Step::Upgrade && test_breaks_rule("written-before-done") {
        intents.clear();
    }
    if step == Step::Start && !lock.first_start && rule_enforced("first-start-written") {
        intents.push(Event::FirstStart);
    }
    NextAction::Run { intents, step, already: is_done, attempt }
}

fn fail(step: Step, code: Code, message: String) -> NextAction {
    NextAction::Write(Event::Failed { step, code, message })
}

fn next_rollback(lock: &SequenceRun, outcome: Option<&ActionOutcome>) -> NextAction {
    let last_started = Step::rollback_order().find(|step| lock.has_begun(*step));
    let Some(step) = last_started.or_else(|| lock.undo_to_repeat()) else {
        return NextAction::Write(Event::Ended { state: undone_state(lock) });
    };
    undo_step(lock, step, last_started.is_none(), outcome)
}

/// Returns the next action in a step's undo: recording its outcome, or beginning another attempt.
fn undo_step(
    lock: &SequenceRun,
    step: Step,
    is_repeat: bool,
    outcome: Option<&ActionOutcome>,
) -> NextAction {
    let attempts =
        if let Some(StepProgress::UndoBegun(count)) = lock.steps.get(&step) { *count } else { 0 };
    if let Some(ActionOutcome::Undid(undone_step, result)) = outcome
        && *undone_step == step
        && attempts > 0
    {
        return NextAction::Write(match result {
            Ok(success) => {
                Event::Undone { step, detail: success.detail.clone(), took_ms: success.took_ms }
            }
            Err(failure) => {
                Event::UndoFailed { step, code: failure.code, message: failure.message.clone() }
            }
        });
    }

    let attempt = attempts.saturating_add(1);
    if attempt > ATTEMPTS_MAX {
        let message = format!(
            "undoing step `{step}` was begun {ATTEMPTS_MAX} times and never ended: something ends \
             the host agent in the middle of it"
        );
        return NextAction::Write(Event::UndoFailed { step, code: Code::Internal, message });
    }
    let intent = Event::UndoStarted { step, attempt, again: is_repeat };
    NextAction::Undo { intent, step, attempt }
}

fn undone_state(lock: &SequenceRun) -> SequenceState {
    let (step, code, message) = failure_reason(lock);
    if lock.is_disturbed() {
        SequenceState::Undone { step, code, message }
    } else {
        SequenceState::Refused { step, code, message }
    }
}
