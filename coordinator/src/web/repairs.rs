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

            if let Some(outage) = left_down_outage(host, &history, position, &timeline) {
                repairs.outages.insert(host.clone(), outage);
            }
        }

        repairs.earlier.dedup();
        repairs.later.dedup();
        repairs
    }
}

/// The whole outage of a host that was left down by the rollout at `position` in its history, or
/// by those right before it. `None` if there is no such outage, or its start is unknown.
fn left_down_outage(
    host: &HostId,
    history: &[&Rollout],
    position: usize,
    timeline: &impl Fn(&Rollout) -> Option<Timeline>,
) -> Option<Span> {
    let (before, from_here) = history.split_at(position);
    let has_left_down =
        |rollout: &Rollout| rollout.host(host).is_some_and(|run| run.is_left_down());
    // The outage begins in the rollout at `first`, and ends in `last`, if that exists.
    let first = position - before.iter().rev().take_while(|it| has_left_down(it)).count();
    let last = position + from_here.iter().take_while(|it| has_left_down(it)).count();
    if first == last {
        return None;
    }

    let outages_at = |index: usize| -> Option<Vec<Span>> {
        let timeline = timeline(history.get(index)?)?;
        Some(Vec::from_iter(timeline.lanes.get(host)?.outages()))
    };
    let from_ms = outages_at(first).and_then(|outages| Some(outages.last()?.from_ms));
    let until_ms = outages_at(last).and_then(|outages| outages.first()?.until_ms);
    Some(Span { from_ms: from_ms?, until_ms })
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
