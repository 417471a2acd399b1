//! A rollout that waits for a distant start probes its cluster only now and then. Before its first
//! lock Grayfin is not on duty, and the host agents report on their own nodes as they always do.

use grayfin_types::{Code, reason::Reason, rollout::RolloutState};

use crate::{
    decide::{Actions, RolloutDecider, chunk_scans},
    gates::{self, Gate, GatePhase, QUIET_PROBE_INTERVAL_MS},
    state::{Rollout, State},
    view::View,
};

/// The usual probes are back this long before the announced time.
const LEAD_MS: u64 = 600_000;

/// The next time at which the schedule may let a rollout continue, by the wall clock.
pub(super) fn next_announced_ms(state: &State, view: &View, rollout: &Rollout) -> Option<u64> {
    let fleet = &view.fleet;
    let openings = state.clusters_of(rollout).filter_map(|it| fleet.openings.get(it));
    let window_starts = openings.flat_map(|it| it.iter()).map(|it| it.span.from_ms);
    let not_before = rollout.plan.schedule.not_before.iter().map(|it| it.at_ms);
    let freeze_ends = state.fleet.freezes.iter().map(|it| it.until_ms);
    not_before.chain(freeze_ends).chain(window_starts).filter(|at_ms| *at_ms > fleet.wall_ms).min()
}

/// Drops the probe of each cluster that has had one lately, and waits for nothing but a distant time.
pub(super) fn skip_probes(state: &State, view: &View, decision: &mut Actions, now_ms: u64) {
    for (id, reasons) in &decision.waiting {
        let Some(rollout) = state.rollouts.get(id).filter(|it| it.awaits_start_time()) else {
            continue;
        };
        let cluster = &rollout.cluster;
        let Some(cluster_view) = view.clusters.get(cluster) else { continue };

        let is_distant = next_announced_ms(state, view, rollout)
            .is_some_and(|at_ms| at_ms.saturating_sub(view.fleet.wall_ms) > LEAD_MS);
        let has_other_wait = !reasons.iter().all(is_schedule_wait);
        let has_other_reader = cluster_view.demand.is_some()
            || view.duties.contains_key(cluster)
            || view.fleet.is_checking(cluster)
            || state.colocated_turns(cluster).next().is_some()
            || chunk_scans::is_needed(state, view, cluster);
        let is_recent = (cluster_view.facts.as_ref())
            .is_some_and(|it| now_ms.saturating_sub(it.at_ms) < QUIET_PROBE_INTERVAL_MS);

        if is_distant && is_recent && !has_other_wait && !has_other_reader {
            decision.requests.probes.retain(|it| it.cluster != *cluster || !it.whole_cluster);
        }
    }
}

impl RolloutDecider<'_> {
    /// Between two probes, keeps the wait that the last one has left, as long as the schedule still
    /// holds the rollout back. Returns whether it does.
    pub(super) fn wait_between_probes(&mut self) -> bool {
        let rollout = self.rollout;
        let next_host = rollout.hosts.iter().find(|run| !run.has_ended()).map(|run| &run.host);
        let input = self.gate_input(GatePhase::Grant, next_host);
        let is_between_probes = input.skipped_probe().is_some() && input.cluster_facts().is_err();
        if !is_between_probes || !rollout.waiting.iter().all(is_schedule_wait) {
            return false;
        }

        let schedule = gates::evaluate_gates([Gate::NotBefore, Gate::Window], &input);
        let is_held_back = gates::failures(&schedule).iter().any(is_schedule_wait);
        if is_held_back {
            self.waiting.clone_from(&rollout.waiting);
        }
        is_held_back
    }
}

fn is_schedule_wait(reason: &Reason) -> bool {
    reason.code == Code::WindowClosed
}

impl Rollout {
    /// Whether it has not begun, and its schedule holds it back.
    pub(crate) fn awaits_start_time(&self) -> bool {
        self.state == RolloutState::Running
            && !self.is_on_duty()
            && !self.plan.kind().is_turn()
            && self.current_host().is_none()
            && self.waiting.iter().any(is_schedule_wait)
    }
}
