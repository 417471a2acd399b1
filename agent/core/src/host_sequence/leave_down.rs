//! Closes a lock without bringing its host up, so that another rollout can repair the host (S3):
//! a failed one on an operator's order, and that of an isolation when its nodes are down.

use grayfin_types::{
    Code, NodeAlias,
    host_sequence::{LeftDown, SequenceState},
    step::Step,
    text::{join_names, truncate_foreign},
};

use super::{
    ActionOutcome, NextAction, Phase, SequenceRun, StepFailure, StepProgress, failed_state,
};
use crate::entries::Event;

impl SequenceRun {
    /// Returns why the host cannot be left down, if there is a reason. Only the ledger is read, not
    /// the disk, so software that was replaced by hand is no obstacle.
    pub(crate) fn leave_down_obstacle(&self) -> Option<&'static str> {
        let upgrade = self.steps.get(&Step::Upgrade);
        let is_half_upgraded =
            !matches!(upgrade, None | Some(StepProgress::Done | StepProgress::Undone));
        let has_failed =
            matches!(self.phase, Phase::Ended(SequenceState::Failed { .. }) | Phase::LeavingDown);
        if self.is_turn() {
            Some("a turn ends only when its nodes are up")
        } else if !has_failed {
            Some("the host agent is still at work, or the host has not failed")
        } else if is_half_upgraded {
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

    /// Leaves the host down if this is an isolation whose steps are done.
    pub(super) fn finish_isolation(&mut self) {
        if self.plan.kind().is_isolation() && self.current_step().is_none() {
            let nodes = join_names(&self.plan.isolated);
            let message = format!("isolated until a repair: `{nodes}`");
            self.failure = Some(StepFailure {
                step: Step::Quiesce,
                code: Code::HostLeftDown,
                message,
                finding: None,
            });
            self.phase = Phase::LeavingDown;
        }
    }

    /// An isolation stops no node that its plan does not name.
    pub(super) fn require_isolated(&self, nodes: &[NodeAlias]) -> Result<(), String> {
        let is_planned = nodes.iter().all(|node| self.plan.isolated.contains(node));
        if is_planned || !self.plan.kind().is_isolation() {
            Ok(())
        } else {
            Err("an isolation stops a node that its plan does not name".to_owned())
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

/// Returns the next action for a host that is to be left down: first [`NextAction::Release`], then
/// the event that records its result.
pub(super) fn next_action(lock: &SequenceRun, outcome: Option<&ActionOutcome>) -> NextAction {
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
        nodes: if lock.plan.kind().is_isolation() { &lock.plan.isolated } else { &lock.nodes }
            .clone(),
        failure,
    });
    NextAction::Write(Event::LeftDown { left_down: mark })
}
