//! Undoing that fails itself.

use crate::common::{Driver, failure, success};
use grayfin_agent_core::{
    entries::Task,
    host_sequence::{ActionOutcome, NextAction, StepFailure},
};
use grayfin_types::{Code, NodeAlias, host_sequence::SequenceState, step::Step};

/// However often it is tried, the message names the step that failed first, and once.
#[test]
fn an_undoing_that_fails_again_and_again_says_what_it_was_for() {
    let mut driver = Driver::running();
    let mut rewritten = |action: &NextAction| match action {
        NextAction::Run { step: Step::Upgrade, .. } => {
            Some(ActionOutcome::Ran(Step::Upgrade, Err(failure(Step::Upgrade))))
        }
        NextAction::Undo { step: Step::Upgrade, .. } => {
            let why = StepFailure { code: Code::UndoImpossible, ..failure(Step::Upgrade) };
            Some(ActionOutcome::Undid(Step::Upgrade, Err(why)))
        }
        _ => None,
    };
    for _ in 0..3 {
        let end = driver.finish(&mut rewritten);
        let Some(SequenceState::Failed { code, message, first_start: false, .. }) = end else {
            panic!("{end:?}")
        };
        assert_eq!(code, Code::UndoImpossible);
        assert_eq!(message.matches("it was to be undone because").count(), 1, "{message}");
        assert!(driver.order(5, Task::Undo));
    }
    let Some(SequenceState::Undone { message, .. }) = driver.finish_well() else { panic!() };
    assert_eq!(message, failure(Step::Upgrade).message);
}

/// The upgrade fails, and so does its undoing, unless there is a way `back`.
fn broken_upgrade(action: &NextAction, back: bool) -> Option<ActionOutcome> {
    let why = || Err(failure(Step::Upgrade));
    match action {
        NextAction::Run { step: Step::Upgrade, .. } => {
            Some(ActionOutcome::Ran(Step::Upgrade, why()))
        }
        NextAction::Undo { step: Step::Upgrade, .. } if !back => {
            Some(ActionOutcome::Undid(Step::Upgrade, why()))
        }
        _ => None,
    }
}

/// A host that is down continues to the new version only if its ledger says that this lock has stopped it.
#[test]
fn a_retry_is_told_what_a_failed_undoing_has_left_down() {
    let left = |driver: &Driver| driver.lock().nodes_left_down().map(<[NodeAlias]>::to_vec);
    let mut driver = Driver::running();
    assert_eq!(left(&driver), None, "nothing was stopped yet");
    driver.finish(|action| broken_upgrade(action, false));
    assert_eq!(left(&driver), None, "nobody retries yet");
    assert!(driver.order(5, Task::Retry));
    driver.crash();
    assert_eq!(left(&driver), Some(vec!["node43".parse().unwrap()]));
    while driver.lock().current_step() != Some(Step::Upgrade) {
        driver.turn(&mut |_| None);
    }
    assert_eq!(left(&driver), None, "the guard has answered");
    assert_eq!(driver.finish_well(), Some(SequenceState::Up));

    let mut driver = Driver::running();
    let end = driver.finish(|action| broken_upgrade(action, true));
    assert!(matches!(end, Some(SequenceState::Undone { .. })), "{end:?}");
    assert!(driver.order(5, Task::Retry));
    assert_eq!(left(&driver), None, "all of it was taken back");
}

/// Nothing was stopped there, and its interlock is on all the same.
#[test]
fn a_host_that_was_down_from_the_beginning_may_go_on_to_the_new_version_too() {
    let mut driver = Driver::running();
    driver.finish(|action| match action {
        NextAction::Run { step: step @ (Step::Quiesce | Step::Stop), .. } => {
            Some(ActionOutcome::Ran(*step, Ok(success())))
        }
        _ => broken_upgrade(action, false),
    });
    assert_eq!(driver.lock().nodes_left_down(), None, "nobody retries yet");
    assert!(driver.order(5, Task::Retry));
    assert_eq!(driver.lock().nodes_left_down(), Some(&[][..]));
}

/// Somebody may have started the old version by hand before he retried.
#[test]
fn only_after_a_failed_undoing_the_backup_may_be_old() {
    let mut driver = Driver::running();
    driver.finish(|action| broken_upgrade(action, false));
    assert!(!driver.lock().backup_may_be_old, "nobody retries yet");
    assert!(driver.order(5, Task::Retry));
    driver.crash();
    assert!(driver.lock().backup_may_be_old);

    let mut driver = Driver::running();
    driver.finish(|action| broken_upgrade(action, true));
    assert!(driver.order(5, Task::Retry));
    assert!(!driver.lock().backup_may_be_old, "another one is taken");
}
