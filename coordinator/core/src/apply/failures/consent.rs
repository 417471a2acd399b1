//! An operator's consent to upgrade to a version that has failed. It covers no later failure.

use std::collections::BTreeSet;

use grayfin_types::{RolloutId, events::EventBody, plan::Plan, rollout::RolloutState};

use crate::{
    apply::Applier,
    state::commands::{Control, Response, wrong_state},
};

impl Applier<'_> {
    /// The plan names the newest failure that the operator was shown.
    pub(crate) fn failures_accepted_by(&self, plan: &Plan) -> BTreeSet<RolloutId> {
        let Some(accepted_id) = plan.accepted_failure.as_ref() else {
            return BTreeSet::new();
        };
        let failures =
            || self.state.blocking_failures(&plan.cluster, &plan.target).map(|(_, it)| it);
        let until_ms = failures().filter(|it| it.rollout == *accepted_id).map(|it| it.at_ms).max();
        failures().filter(|it| Some(it.at_ms) <= until_ms).map(|it| it.rollout.clone()).collect()
    }

    /// Releases a rollout that the failures of other rollouts hold back, and ends its pause.
    pub(crate) fn accept_failures(&mut self, control: &Control, reason: &str) -> Response {
        let id = &control.rollout;
        let upgrade = self.state.rollouts.get(id).filter(|it| it.plan.kind().is_upgrade());
        let failures = upgrade
            .iter()
            .flat_map(|it| self.state.blocking_failures(&it.cluster, &it.plan.target));
        let other_rollouts: Vec<RolloutId> =
            failures.map(|(_, it)| it.rollout.clone()).filter(|it| it != id).collect();
        let Some(rollout) = self.state.rollouts.get_mut(id).filter(|_| !other_rollouts.is_empty())
        else {
            return wrong_state(
                "no failure of another rollout holds it back: leave `--override` out".to_owned(),
            );
        };

        rollout.accepted_failures.extend(other_rollouts);
        let is_paused = rollout.state == RolloutState::Paused;
        let action = control.action.label().to_owned();
        let reason = reason.to_owned();
        self.emit_action(id, &control.by, EventBody::Operator { action, reason });
        if is_paused {
            self.continue_rollout(id);
        }
        Response::Done
    }
}
