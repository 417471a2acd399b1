//! Which nodes are missing because Grayfin restarts them. They need nobody.

use grayfin_types::{
    Code, HostId, Remedy,
    reason::Reason,
    rollout::{HostPhase, RolloutState},
};

use crate::{state::Rollout, view::View};

impl View {
    /// Whether the locked host has been up for so long that all facts are from after its start.
    pub(crate) fn has_joined(&self, rollout: &Rollout, now_ms: u64) -> bool {
        let Some(active) = self.turns.get(&rollout.id) else { return false };
        let is_recent = |at_ms| now_ms.saturating_sub(at_ms) <= rollout.plan.policy.fact_age_max_ms;
        matches!(active.phase, Some((_, HostPhase::Recovering)))
            && !active.since_ms.is_some_and(is_recent)
    }

    /// The host whose nodes Grayfin is stopping or starting, or whose facts may still show that.
    pub(crate) fn restarting_host<'a>(
        &self,
        rollout: &'a Rollout,
        now_ms: u64,
    ) -> Option<&'a HostId> {
        if rollout.state == RolloutState::Halted || !rollout.plan.kind().controls_nodes() {
            return None;
        }
        let run = rollout.current_host()?;
        let has_just_started = run.phase() == HostPhase::Recovering
            && rollout.exits.is_empty()
            && !self.has_joined(rollout, now_ms);
        rollout.host_at_work().or_else(|| has_just_started.then_some(&run.host))
    }

    /// Turns the advice to start such a node into a wait.
    pub(crate) fn excuse_restart<'a>(
        &self,
        rollout: &Rollout,
        reasons: impl IntoIterator<Item = &'a mut Reason>,
        now_ms: u64,
    ) {
        let host = self.restarting_host(rollout, now_ms).and_then(|it| rollout.plan.host(it));
        let Some(host) = host else { return };
        for why in reasons {
            if why.code == Code::NodeDown && host.nodes.iter().any(|it| why.is_about(&it.alias)) {
                why.code = Code::NodeProbed;
                why.remedy = Remedy::automatic(
                    "Grayfin is restarting it, and continues automatically when it is seen up",
                );
            }
        }
    }
}
