//! Stored times follow the jumps of the coordinator's wall clock, so that durations do not.

use crate::{
    advice::clocks::JUMP_MIN_MS,
    apply::Applier,
    state::{commands::Response, outages::NodeOutage},
};

impl Applier<'_> {
    /// Shifts the timestamps of unfinished rollouts after the wall clock has jumped. If the size of
    /// the jump is unknown, nothing is shifted, and hosts in progress are left out of forecasts.
    pub(crate) fn follow_clock(&mut self, jump_ms: Option<i64>) -> Response {
        let now_ms = self.at_ms;
        let shift_ms = jump_ms.unwrap_or(0);
        // What was recorded in the last moment has the new time already.
        let is_old = |at_ms: u64| at_ms.abs_diff(now_ms) > JUMP_MIN_MS / 2;
        let shift = |at_ms: &mut u64| {
            if is_old(*at_ms) {
                *at_ms = at_ms.saturating_add_signed(shift_ms);
            }
        };
        // Rollouts are sorted by start time, so that time stays and `jumped_ms` records the jump.
        let jump_since = |started_ms| if is_old(started_ms) { shift_ms } else { 0 };

        let unfinished_ids: Vec<_> =
            self.state.unfinished_rollouts().map(|it| it.id.clone()).collect();
        for id in unfinished_ids {
            let Some(rollout) = self.state.rollouts.get_mut(&id) else { continue };
            rollout.jumped_ms = rollout.jumped_ms.saturating_add(jump_since(rollout.started_ms));
            rollout.waiting_since_ms.iter_mut().chain(&mut rollout.halt.at_ms).for_each(shift);
            for run in &mut rollout.hosts {
                let is_in_progress = run.started_ms.is_some() && run.ended_ms.is_none();
                run.unmeasured |= jump_ms.is_none() && is_in_progress;
                run.started_ms.iter_mut().chain(&mut run.ended_ms).for_each(shift);
            }
        }

        // An outage may outlast its rollout.
        let with_open_outages =
            self.state.rollouts.values().filter(|it| it.outages.iter().any(NodeOutage::is_open));
        for id in Vec::from_iter(with_open_outages.map(|it| it.id.clone())) {
            let outages =
                self.state.rollouts.get_mut(&id).into_iter().flat_map(|it| &mut it.outages);
            outages.filter(|it| it.is_open()).for_each(|it| shift(&mut it.from_ms));
        }

        let active_id = self.state.fleet.active().map(|it| it.id.clone());
        if let Some(fleet) = active_id.and_then(|id| self.state.fleet.fleet_rollouts.get_mut(&id)) {
            fleet.jumped_ms = fleet.jumped_ms.saturating_add(jump_since(fleet.started_ms));
            shift(&mut fleet.stage_ms);
            for member in fleet.members.values_mut() {
                member.started_ms.iter_mut().chain(&mut member.ended_ms).for_each(shift);
                // The time of the next check follows only a backward jump.
                member.next_check_ms = member.next_check_ms.saturating_add_signed(shift_ms.min(0));
            }
        }
        Response::Done
    }
}
