//! Compares the settings once more before a rollout ends: somebody may have changed them after a
//! host was done.

use grayfin_types::{
    HostId,
    host::PendingSetting,
    rollout::{HostPhase, RolloutState},
};

use crate::{decide::RolloutDecider, gates::GatePhase, state::Rollout, view::View};

/// How many are recorded.
const SETTINGS_MAX: usize = 200;

/// Whether a host owes the full probe that has the comparison.
pub(super) fn is_probe_due(view: &View, rollout: &Rollout, host: &HostId) -> bool {
    let is_restarted = || rollout.host(host).is_some_and(|run| run.phase() == HostPhase::Done);
    rollout.state == RolloutState::Verifying
        && rollout.plan.kind().controls_nodes()
        && is_restarted()
        && view.stages.get(&rollout.id).zip(view.facts(host, &rollout.cluster)).is_some_and(
            |(stage, facts)| facts.value.requested_at_ms.is_some_and(|at_ms| at_ms < stage.at_ms),
        )
}

impl RolloutDecider<'_> {
    /// Lists the settings that have not taken effect on the finished hosts; `None` while probes are
    /// awaited. The list only informs, so a host whose probe takes too long is left out.
    pub(super) fn unapplied_settings(&self, waited_ms: u64) -> Option<Vec<PendingSetting>> {
        let view = self.view;
        let rollout = self.rollout;
        let finished_runs = rollout
            .hosts
            .iter()
            .filter(|run| run.phase() == HostPhase::Done && rollout.plan.kind().controls_nodes());
        let (late_hosts, probed_hosts): (Vec<&HostId>, Vec<&HostId>) =
            finished_runs.map(|run| &run.host).partition(|host| is_probe_due(view, rollout, host));
        if !late_hosts.is_empty() && waited_ms < rollout.plan.policy.fact_age_max_ms {
            return None;
        }

        let input = self.gate_input(GatePhase::End, None);
        let pending = probed_hosts.into_iter().flat_map(|host| input.pending_settings(host));
        Some(pending.filter(|it| it.is_unapplied()).take(SETTINGS_MAX).cloned().collect())
    }
}
