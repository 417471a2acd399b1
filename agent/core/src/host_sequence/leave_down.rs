//! Closes a failed lock without bringing its host up, so that another rollout can repair the host
//! (S3).

use grayfin_types::{
    host_sequence::{LeftDown, SequenceState},
    step::Step,
    text::truncate_foreign,
};

use super::{ActionOutcome, HostLock, NextAction, Phase, StepProgress, failed_state};
use crate::entries::Event;

impl HostLock {
    /// Judges the installation by the ledger, so that software which was replaced by hand passes.
    pub(crate) fn leave_down_obstacle(&self) -> Option<&'static str> {
        let upgrade = self.steps.get(&Step::Upgrade);
        if self.is_turn() {
            Some("a turn ends only when its nodes are up")
        } else if !matches!(
            self.phase,
            Phase::Ended(SequenceState::Failed { .. }) | Phase::LeavingDown
        ) {
            Some("the host agent is still at work, or the host has not failed")
        } else if !matches!(upgrade, None | Some(StepProgress::Done | StepProgress::Undone)) {
            Some(
                "its software may be half replaced: a retry finishes that, and a plain abort \
                 undoes it",
            )
        } else {
            None
        }
    }

    pub(crate) fn leave_down(&mut self) {
        if self.leave_down_obstacle().is_none() {
            self.phase = Phase::LeavingDown;
        }
    }

    pub(super) fn require_leaving_down(&self) -> Result<(), String> {
        if self.phase == Phase::LeavingDown {
            Ok(())
        } else {
            Err("a close of a host that is not whole".to_owned())
        }
    }
}

pub(super) fn next_action(lock: &HostLock, outcome: Option<&ActionOutcome>) -> NextAction {
    let Some(ActionOutcome::Released(result)) = outcome else { return NextAction::Release };

    let mut failure = failed_state(lock);
    if let Some(message) = failure.message_mut() {
        *message = match result {
            Ok(()) => truncate_foreign(message).into_owned(),
            Err(why) => format!("it cannot be left down: {why}. Its failure: {message}"),
        };
    }
    if result.is_err() {
        return NextAction::Write(Event::Ended { state: failure });
    }

    let mark = Box::new(LeftDown {
        cluster: lock.cluster.clone(),
        token: lock.token,
        rollout: lock.rollout.clone(),
        target: lock.plan.target.clone(),
        is_upgrade: lock.plan.kind().is_upgrade(),
        nodes: lock.nodes.clone(),
        failure,
    });
    NextAction::Write(Event::LeftDown { mark })
}
