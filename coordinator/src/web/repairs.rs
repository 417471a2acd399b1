//! Links a failure to its repair, so that each report names the other.

use grayfin_coordinator_core::{State, state::Rollout};
use grayfin_types::RolloutId;

use crate::timeline::downtime::{cluster_history, has_touched};

#[derive(Debug, Default)]
pub(super) struct Repairs {
    /// The rollouts whose failed hosts this one has taken.
    pub(super) earlier: Vec<RolloutId>,
    /// The rollouts that have taken its failed hosts.
    pub(super) later: Vec<RolloutId>,
}

impl Repairs {
    pub(super) fn find(state: &State, rollout: &Rollout) -> Self {
        let mut repairs = Self::default();
        if !rollout.plan.kind().controls_nodes() {
            return repairs;
        }

        let history = cluster_history(state, rollout);
        for host in rollout.hosts.iter().map(|run| &run.host) {
            let touching = Vec::from_iter(history.iter().filter(|it| has_touched(it, host)));
            let pairs = touching.array_windows();
            for [failure, repair] in pairs.filter(|[_, it]| it.plan.failed_hosts.contains(host)) {
                repairs.earlier.extend((repair.id == rollout.id).then(|| failure.id.clone()));
                repairs.later.extend((failure.id == rollout.id).then(|| repair.id.clone()));
            }
        }

        repairs.earlier.dedup();
        repairs.later.dedup();
        repairs
    }
}
