//! Links a failure to its repair, so that both reports have the whole outage of a host that was
//! left down.

use std::collections::BTreeMap;

use grayfin_coordinator_core::{State, state::Rollout};
use grayfin_types::{HostId, RolloutId};

use crate::web::timeline::{Span, Timeline};

/// What other rollouts add to the report of one.
#[derive(Debug, Default)]
pub(super) struct Repairs {
    /// The rollouts whose failed hosts this one has taken.
    pub(super) earlier: Vec<RolloutId>,
    /// The rollouts that have taken its failed hosts.
    pub(super) later: Vec<RolloutId>,
    /// For each host that was left down before or by it: from the first stop until it was up
    /// again.
    pub(super) outages: BTreeMap<HostId, Span>,
}

impl Repairs {
    /// Finds the rollouts that `rollout` repairs, those that repair it, and the outages of hosts
    /// that were left down. `timeline` gives `None` where the events cannot be read.
    pub(super) fn find(
        state: &State,
        rollout: &Rollout,
        timeline: impl Fn(&Rollout) -> Option<Timeline>,
    ) -> Self {
        let mut repairs = Self::default();
        for host in rollout.hosts.iter().map(|run| &run.host) {
            let history = history_of(state, rollout, host);
            let Some(position) = history.iter().position(|it| it.id == rollout.id) else {
                continue;
            };
            // `after` begins with `rollout` itself.
            let (before, after) = history.split_at(position);
            let is_repair = |it: &Rollout| it.plan.failed_hosts.contains(host);
            if let Some(previous) = before.last()
                && is_repair(rollout)
            {
                repairs.earlier.push(previous.id.clone());
            }
            if let Some(next) = after.get(1)
                && is_repair(next)
            {
                repairs.later.push(next.id.clone());
            }

            let has_left_down =
                |it: &&&Rollout| it.host(host).is_some_and(|run| run.is_left_down());
            // The outage begins in the rollout at `first`, and ends in `last`, if that exists.
            let first = position - before.iter().rev().take_while(has_left_down).count();
            let last = position + after.iter().take_while(has_left_down).count();
            if first == last {
                continue;
            }

            let outages_at = |index: usize| {
                Some(Vec::from_iter(timeline(history.get(index)?)?.lanes.get(host)?.outages()))
            };
            let from_ms = outages_at(first).and_then(|it| Some(it.last()?.from_ms));
            let until_ms = outages_at(last).and_then(|it| it.first()?.until_ms);
            if let Some(from_ms) = from_ms {
                repairs.outages.insert(host.clone(), Span { from_ms, until_ms });
            }
        }

        repairs.earlier.dedup();
        repairs.later.dedup();
        repairs
    }
}

/// The rollouts of a cluster that have stopped or soaked a host, oldest first.
fn history_of<'a>(state: &'a State, rollout: &Rollout, host: &HostId) -> Vec<&'a Rollout> {
    let has_touched_host = |other: &&Rollout| {
        other.cluster == rollout.cluster
            && other.plan.kind().controls_nodes()
            && other.host(host).is_some_and(|run| run.started_ms.is_some() || run.soaked)
    };
    let mut history: Vec<&Rollout> = state.rollouts.values().filter(has_touched_host).collect();
    history.sort_by_key(|it| it.started_ms);
    history
}
