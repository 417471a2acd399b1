//! When the chunks are scanned. The leading DolphinDB controller builds its whole chunk table for a
//! scan, so none is requested while nothing depends on it.

use grayfin_types::{ClusterId, Code, rollout::RolloutState};

use crate::{
    advice::windows::is_postponed,
    decide::{RolloutDecider, halted},
    gates::{Gate, GatePhase, failures::clearing_checks},
    state::{HostRun, Rollout, State, code_policy::code_policy},
    view::View,
};

/// Whether a cluster's observer is to scan the chunks.
pub(super) fn is_needed(state: &State, view: &View, cluster: &ClusterId) -> bool {
    let demand = view.clusters.get(cluster).and_then(|it| it.demand.as_ref());
    let mut rollouts =
        state.active_rollout(cluster).into_iter().chain(state.colocated_turns(cluster));
    demand.is_some_and(|it| it.package.is_some())
        || is_needed_for_health(state, view, cluster)
        || rollouts.any(is_needed_for_rollout)
}

fn is_needed_for_health(state: &State, view: &View, cluster: &ClusterId) -> bool {
    view.unhealthy.contains(cluster)
        || state.failed_hosts(cluster).flat_map(clearing_checks).any(Gate::scans_chunks)
}

fn is_needed_for_rollout(rollout: &Rollout) -> bool {
    match rollout.state {
        RolloutState::Staging => rollout.baseline.is_none(),
        RolloutState::Running | RolloutState::Paused => !is_resting(rollout),
        RolloutState::Verifying => true,
        RolloutState::Aborting => rollout.hosts.iter().any(HostRun::must_soak),
        RolloutState::Halted => halted::needs_chunks(rollout),
        RolloutState::Succeeded
        | RolloutState::Incomplete
        | RolloutState::Aborted
        | RolloutState::Failed => false,
    }
}

/// Whether a rollout is paused or postponed, with no host at work and nothing to find out about the
/// chunks.
fn is_resting(rollout: &Rollout) -> bool {
    // The gap after a scheduled job may be too short to wait for a scan in it.
    let awaits_job = rollout.waiting.iter().any(|why| why.code == Code::JobDue);
    let is_waiting = rollout.state == RolloutState::Paused
        || (rollout.state == RolloutState::Running
            && is_postponed(&rollout.waiting)
            && !awaits_job);
    // A finding about the chunks stays on the screen until a scan shows that it is gone.
    let mut checks = rollout.waiting.iter().filter_map(|why| code_policy(why.code).check());
    let has_chunk_finding = checks.any(Gate::scans_chunks);

    is_waiting
        && !has_chunk_finding
        && !rollout.plan.kind().is_turn()
        && rollout.baseline.is_some()
        && rollout.current_host().is_none()
        && rollout.unsoaked_hosts().next().is_none()
}

impl View {
    /// Records until when each rollout has gone without scans.
    pub(super) fn track_rests(&mut self, state: &State, now_ms: u64) {
        for rollout in state.unfinished_rollouts().filter(|it| is_resting(it)) {
            if !is_needed_for_health(state, self, &rollout.cluster) {
                self.rested_until_ms.insert(rollout.id.clone(), now_ms);
            }
        }
    }
}

impl RolloutDecider<'_> {
    /// A postponed rollout does not wait for a scan that nobody has asked for.
    pub(super) fn hide_skipped_scan(&mut self) {
        let is_skipped = is_postponed(&self.waiting)
            && !is_needed_for_health(self.state, self.view, &self.rollout.cluster);
        let input = self.gate_input(GatePhase::Grant, None);
        if is_skipped
            && input.cluster_facts().is_ok()
            && let Err(missing_scan) = input.chunks()
        {
            self.waiting.retain(|why| *why != missing_scan);
        }
    }
}
