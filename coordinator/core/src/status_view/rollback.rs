//! What the status says of a rollback: that one can be attempted, and what the commands do during
//! one.

use grayfin_types::rollout::HostPhase;

use crate::{
    advice::{
        operator_actions::{RolloutAction, may_have_started_new},
        rollback::{RollbackOffer, has_ever_failed, offer},
    },
    state::{Rollout, State},
};

/// The answer of `explain` to whether the upgraded hosts can go back. After a failure, the ways out
/// have the commands.
pub(super) fn describe_offer(state: &State, rollout: &Rollout) -> Option<String> {
    let RollbackOffer { previous, request } = offer(state, rollout)?;
    let mut text = if has_ever_failed(state, &rollout.cluster, &previous) {
        format!(
            "a rollback to {previous} has failed before; `grayfin help rollback` names the risk"
        )
    } else {
        format!("possible to {previous}, at the risk that `grayfin help rollback` names")
    };
    if crate::advice::dead_hosts::blocks_rollouts(state, &rollout.cluster) {
        text = "not before the dead machine is replaced".to_owned();
    } else if rollout.state.is_final() && !state.has_failed_hosts(&rollout.cluster) {
        text = format!("{text}: `{} --watch`", request.start_command());
    }
    Some(text)
}

/// Describes an action's effect in a rollback, where the usual text would wrongly speak of an
/// upgrade or of the old version. Returns `None` if the usual text applies.
pub(super) fn describe_effect(action: RolloutAction, rollout: &Rollout) -> Option<String> {
    if !rollout.plan.kind().is_rollback() {
        return None;
    }
    if action == RolloutAction::Skip {
        return Some("leave the host out".to_owned());
    }

    let run = rollout.current_host()?;
    let host = &run.host;
    let from = rollout.plan.host(&run.host)?.from.as_ref()?;
    let is_starting =
        matches!(run.phase(), HostPhase::Working { step } if step.is_past_first_start());
    match action {
        RolloutAction::Retry
            if rollout.host_lacking_objects().is_some()
                || rollout.is_halted_by_startup_script() =>
        {
            None
        }
        RolloutAction::Retry => Some(format!("try {host} again")),
        RolloutAction::RollbackHost => Some(format!("install {from} on {host} again")),
        RolloutAction::Abort if !may_have_started_new(run) && !is_starting => {
            Some(format!("end the rollout with {from} on {host}"))
        }
        RolloutAction::Abort
        | RolloutAction::Watch
        | RolloutAction::Pause
        | RolloutAction::Resume
        | RolloutAction::Skip
        | RolloutAction::LeaveDown => None,
    }
}
