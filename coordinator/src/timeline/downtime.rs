//! A host's downtime: all the time in which one of its controllers, data nodes or compute nodes was
//! down. Pages, reports, the API and the metrics all take it from here.
//!
//! Grayfin's own stops are in the events, and other outages in the state. An outage that reaches
//! from a failure into its repair counts whole in both rollouts.

use std::collections::BTreeMap;

use grayfin_coordinator_core::{State, state::Rollout};
use grayfin_types::HostId;
use serde::Serialize;

use crate::{
    raft::{Error, Store},
    timeline::{Lane, Span, TimelineCache},
};

/// How a figure relates to the true time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Accuracy {
    Exact,
    AtMost,
    AtLeast,
    Approximate,
}

impl Accuracy {
    const fn new(may_be_high: bool, may_be_low: bool) -> Self {
        match (may_be_high, may_be_low) {
            (false, false) => Self::Exact,
            (true, false) => Self::AtMost,
            (false, true) => Self::AtLeast,
            (true, true) => Self::Approximate,
        }
    }

    /// As in JSON.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Exact => "exact",
            Self::AtMost => "at_most",
            Self::AtLeast => "at_least",
            Self::Approximate => "approximate",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Downtime {
    /// In order, and apart from each other.
    pub(crate) spans: Vec<Span>,
    pub(crate) ms: u64,
    pub(crate) accuracy: Accuracy,
}

impl Downtime {
    /// Whether the host was not seen up again.
    pub(crate) fn is_down(&self) -> bool {
        self.spans.last().is_some_and(|it| it.until_ms.is_none())
    }
}

/// Of the hosts that were down.
pub(crate) type Downtimes = BTreeMap<HostId, Downtime>;

impl TimelineCache {
    /// Blocking.
    pub(crate) fn downtimes(
        &self,
        store: &dyn Store,
        state: &State,
        rollout: &Rollout,
        now_ms: u64,
    ) -> Result<Downtimes, Error> {
        let history = cluster_history(state, rollout);
        let mut downtimes = Downtimes::new();
        for host in rollout.hosts.iter().map(|run| &run.host) {
            let incident = find_incident(&history, rollout, host);
            let timelines = incident.iter().map(|it| self.get(store, state, it));
            let timelines = timelines.collect::<Result<Vec<_>, _>>()?;

            let observed =
                merge(incident.iter().flat_map(|it| observed_outages(it, host)).collect());
            let lanes = Vec::from_iter(timelines.iter().filter_map(|it| it.lanes.get(host)));
            let mut outages = merge([stops(&lanes, &observed), observed.clone()].concat());
            // A jump of the host's clock may have moved the rollout's own stops out of its time.
            let timeline = self.get(store, state, rollout)?;
            let own = Vec::from_iter(timeline.lanes.get(host).into_iter().flat_map(Lane::outages));
            let is_own = |span: Span| own.iter().any(|it| span.contains(it.from_ms));
            outages.retain(|it| is_during(it.span, rollout) || is_own(it.span));

            // After the last rollout, only a failed host is sure to be watched.
            let is_seen_down = observed.last().is_some_and(|it| it.span.until_ms.is_none())
                && state.failed_host(&rollout.cluster, host).is_some();
            let ended_ms = incident.last().and_then(|it| it.ended_ms).filter(|_| !is_seen_down);
            let mut earlier = incident.iter().filter(|it| it.started_ms <= rollout.started_ms);
            let may_have_more = earlier.any(|it| may_have_unseen_outages(it, host));

            let downtime = add_up(&outages, ended_ms.unwrap_or(now_ms), may_have_more);
            downtimes.extend(downtime.map(|it| (host.clone(), it)));
        }
        Ok(downtimes)
    }
}

/// A time in which a host was down, and in which direction it may err.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Outage {
    span: Span,
    may_be_high: bool,
    may_be_low: bool,
}

/// `rollout`, and the others of its cluster that control nodes, oldest first.
pub(crate) fn cluster_history<'a>(state: &'a State, rollout: &Rollout) -> Vec<&'a Rollout> {
    let is_related = |it: &&Rollout| {
        it.id == rollout.id || (it.cluster == rollout.cluster && it.plan.kind().controls_nodes())
    };
    let mut history = Vec::from_iter(state.rollouts.values().filter(is_related));
    history.sort_by_key(|it| it.started_ms);
    history
}

/// Whether a rollout has stopped or soaked a host.
pub(crate) fn has_touched(rollout: &Rollout, host: &HostId) -> bool {
    rollout.host(host).is_some_and(|run| run.started_ms.is_some() || run.soaked)
}

/// `rollout`, the failures of `host` that it repairs, and its own repairs, oldest first.
fn find_incident<'a>(
    history: &[&'a Rollout],
    rollout: &Rollout,
    host: &HostId,
) -> Vec<&'a Rollout> {
    let is_involved = |it: &&Rollout| {
        it.id == rollout.id
            || has_touched(it, host)
            || it.outages.iter().any(|outage| outage.host == *host)
    };
    let is_continued = |earlier: &&Rollout, later: &&Rollout| {
        let is_left_down = earlier.host(host).is_some_and(|run| run.is_left_down());
        later.plan.failed_hosts.contains(host) || (is_left_down && has_touched(later, host))
    };

    let involved = Vec::from_iter(history.iter().copied().filter(is_involved));
    let mut incidents = involved.chunk_by(is_continued);
    incidents.find(|it| it.iter().any(|it| it.id == rollout.id)).unwrap_or_default().to_vec()
}

/// Probes see both ends of an outage late.
fn observed_outages(rollout: &Rollout, host: &HostId) -> impl Iterator<Item = Outage> {
    rollout.outages.iter().filter(move |it| it.host == *host).map(|it| Outage {
        span: Span { from_ms: it.from_ms, until_ms: it.until_ms },
        may_be_high: !it.is_open(),
        may_be_low: true,
    })
}

/// Grayfin's stops. If its host agent has not brought a host up, the stop ends when a probe or a
/// later rollout has seen it up.
fn stops(lanes: &[&Lane], observed: &[Outage]) -> Vec<Outage> {
    let spans = lanes.iter().flat_map(|it| it.outages()).chain(observed.iter().map(|it| it.span));
    let returns_ms = Vec::from_iter(spans.filter_map(|it| it.until_ms));

    let mut outages = Vec::new();
    for lane in lanes {
        for span in lane.outages() {
            let later = returns_ms.iter().filter(|ms| **ms > lane.last_step_ms.max(span.from_ms));
            let seen_up_ms = later.min().copied().filter(|_| span.until_ms.is_none());
            let span = Span { until_ms: span.until_ms.or(seen_up_ms), ..span };
            let parts = split_at_returns(span, &lane.idle, observed);
            let may_be_high = lane.is_upper_bound || seen_up_ms.is_some() || parts.len() > 1;
            outages.extend(parts.into_iter().map(|span| Outage {
                span,
                may_be_high,
                may_be_low: false,
            }));
        }
    }
    outages
}

/// Leaves out the times in which a failed host was seen up, before a retry or an undo took it on
/// again.
fn split_at_returns(stop: Span, idle: &[Span], observed: &[Outage]) -> Vec<Span> {
    let mut parts = Vec::new();
    let mut rest = stop;
    for wait in idle {
        let Some(resumed_ms) = wait.until_ms.filter(|ms| rest.contains(*ms)) else { continue };
        let mut returns_ms = observed.iter().filter_map(|it| it.span.until_ms);
        if let Some(up_ms) = returns_ms.find(|ms| (wait.from_ms..resumed_ms).contains(ms)) {
            parts.push(Span { until_ms: Some(up_ms), ..rest });
            rest.from_ms = resumed_ms;
        }
    }
    parts.push(rest);
    parts
}

/// Joins the outages that overlap.
fn merge(mut outages: Vec<Outage>) -> Vec<Outage> {
    outages.sort_by_key(|it| it.span.from_ms);
    outages.dedup_by(|next, joined| {
        let overlaps = joined.span.until_ms.is_none_or(|ms| next.span.from_ms <= ms);
        if overlaps {
            let ends = joined.span.until_ms.zip(next.span.until_ms);
            joined.span.until_ms = ends.map(|(first, second)| first.max(second));
            joined.may_be_high |= next.may_be_high;
        }
        overlaps
    });
    outages
}

fn is_during(span: Span, rollout: &Rollout) -> bool {
    // If the clock was set back, what followed the start has earlier times.
    let started_ms = rollout.started_ms.saturating_add_signed(rollout.jumped_ms.min(0));
    span.until_ms.is_none_or(|ms| ms >= started_ms)
        && rollout.ended_ms.is_none_or(|ms| rollout.jumped_ms < 0 || span.from_ms <= ms)
}

/// A restart between two probes is known only by its new process. Nobody has timed the nodes that
/// an operator has accepted as down.
fn may_have_unseen_outages(rollout: &Rollout, host: &HostId) -> bool {
    let mut nodes = rollout.plan.host(host).into_iter().flat_map(|it| &it.nodes);
    rollout.host(host).is_some_and(|run| run.exits > 0)
        || nodes.any(|node| rollout.plan.down.iter().flatten().any(|it| *it == node.alias))
}

/// An outage without an end counts until `now_ms`.
fn add_up(outages: &[Outage], now_ms: u64, may_have_more: bool) -> Option<Downtime> {
    let spans = Vec::from_iter(outages.iter().map(|it| it.span));
    let ms = spans.iter().map(|it| it.duration_ms(now_ms)).reduce(u64::saturating_add)?;
    let may_be_high = outages.iter().any(|it| it.may_be_high);
    let may_be_low =
        may_have_more || outages.iter().any(|it| it.may_be_low || it.span.until_ms.is_none());
    Some(Downtime { spans, ms, accuracy: Accuracy::new(may_be_high, may_be_low) })
}

#[cfg(test)]
mod tests {
    use grayfin_types::plan::HostPlan;

    use super::*;

    type Times = (u64, Option<u64>);

    fn span((from_ms, until_ms): Times) -> Span {
        Span { from_ms, until_ms }
    }

    /// Each lane has one stop, and its last step began 5 ms into it. It is 100 now.
    fn measure(stopped: &[Times], seen: &[Times]) -> (u64, Accuracy) {
        let lane = |times: &Times| Lane {
            outages: vec![span(*times)],
            last_step_ms: times.0 + 5,
            ..Lane::new(&HostPlan::minimal("db1".parse().unwrap()))
        };
        let outage =
            |it: &Times| Outage { span: span(*it), may_be_high: it.1.is_some(), may_be_low: true };
        let lanes = Vec::from_iter(stopped.iter().map(lane));
        let observed = merge(seen.iter().map(outage).collect());

        let outages = merge([stops(&Vec::from_iter(&lanes), &observed), observed].concat());
        let downtime = add_up(&outages, 100, false).unwrap();
        (downtime.ms, downtime.accuracy)
    }

    #[test]
    fn a_crash_adds_to_the_stop_and_nodes_that_are_down_together_count_once() {
        let stop = [(0, Some(10))];
        assert_eq!(measure(&stop, &[]), (10, Accuracy::Exact));
        assert_eq!(measure(&stop, &[(40, None)]), (70, Accuracy::AtLeast));
        assert_eq!(measure(&stop, &[(40, Some(60)), (50, Some(70))]), (40, Accuracy::Approximate));
    }

    #[test]
    fn a_failed_start_lasts_until_a_probe_or_a_repair_sees_the_host_up() {
        assert_eq!(measure(&[(0, None)], &[(20, None)]), (100, Accuracy::AtLeast));
        assert_eq!(measure(&[(0, None)], &[(20, Some(30))]), (30, Accuracy::AtMost));
        assert_eq!(measure(&[(0, None), (40, None), (60, Some(70))], &[]), (70, Accuracy::AtMost));

        // Started by hand, and restarted by a repair later.
        let stops = [(0, None), (60, Some(70))];
        assert_eq!(measure(&stops, &[(20, Some(30))]), (40, Accuracy::AtMost));
    }

    #[test]
    fn a_late_retry_does_not_count_the_time_in_which_the_host_was_up() {
        let lane = Lane {
            outages: vec![span((0, Some(90)))],
            idle: vec![span((10, Some(85)))],
            last_step_ms: 88,
            ..Lane::new(&HostPlan::minimal("db1".parse().unwrap()))
        };
        let measure = |until_ms| {
            let span = span((11, Some(until_ms)));
            let observed = [Outage { span, may_be_high: true, may_be_low: true }];
            let outages = merge([&stops(&[&lane], &observed)[..], &observed].concat());
            add_up(&outages, 100, false).map(|it| (it.ms, it.accuracy))
        };
        assert_eq!(measure(30), Some((35, Accuracy::AtMost)));
        assert_eq!(measure(89), Some((90, Accuracy::AtMost)));
    }
}
