//! The one rule for feeds: at the end of a soak, a subscription gets messages on as many nodes of
//! the cluster as it did before the stop. It may have moved.
//!
//! The exception is a closed market: it has flowed after the host's join, and then ended everywhere.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    NodeAlias, ObjectKind,
    caveats::SkipReason,
    subscriptions::{Flow, SubscriptionStatus, WINDOW_MS, feed_name},
};

use crate::{
    gates::{
        Gate, GateInput,
        evidence::{
            EvidenceState, Outcome, soak_end_ms,
            subscriptions::{are_all_listed, is_given_up, loss},
        },
    },
    state::{
        HostRun, Rollout,
        workload::{LossKind, subscription_name},
    },
    view::FeedHistory,
};

/// The subscriptions of one table and action.
#[derive(Debug, Default)]
struct ClusterFeed<'a> {
    /// Those that flowed steadily before the last stop.
    expected: Vec<(&'a NodeAlias, &'a str)>,
    /// Those of them that cannot be judged now.
    unjudged: Vec<(&'a NodeAlias, &'a str, SkipReason)>,
    /// Those that the cluster has now.
    statuses: Vec<&'a SubscriptionStatus>,
}

impl<'a> ClusterFeed<'a> {
    fn receiving_nodes(&self) -> BTreeSet<&'a NodeAlias> {
        let receiving = self.statuses.iter().filter(|it| it.flow.is_some_and(Flow::has_messages));
        receiving.map(|it| &it.node).collect()
    }

    fn has_enough_nodes(&self) -> bool {
        let expected_nodes = BTreeSet::from_iter(self.expected.iter().map(|(node, _)| node));
        self.receiving_nodes().len() >= expected_nodes.len()
    }

    fn has_ended_everywhere(&self) -> bool {
        self.statuses.iter().all(|it| it.flow == Some(Flow::Silent))
    }

    fn expect(
        &mut self,
        input: &GateInput<'_>,
        run: &HostRun,
        node: &'a NodeAlias,
        topic: &'a str,
    ) {
        let name = subscription_name(node, topic);
        let status = self.statuses.iter().find(|it| it.node == *node);
        if status.is_none() && (is_given_up(input, run, &name) || run.was_gone_before_stop(&name)) {
            return;
        }

        let is_gone = || input.host_facts(&run.host).is_ok_and(|it| are_all_listed(it, node));
        let is_known = status.map_or_else(is_gone, |it| it.flow.is_some());
        // Counters that vanish end no wait.
        if is_known || input.rollout.is_some_and(|it| it.pending_losses.contains_key(&name)) {
            self.expected.push((node, topic));
        } else if input.accepted_down().contains(node) {
            self.unjudged.push((node, topic, SkipReason::NodeUnavailable));
        } else {
            self.unjudged.push((node, topic, SkipReason::Unreadable));
        }
    }
}

/// The feeds that flowed before the last stop, by name.
fn collect<'a>(input: &GateInput<'a>, rollout: &'a Rollout) -> BTreeMap<&'a str, ClusterFeed<'a>> {
    let flowing = || {
        let runs =
            rollout.workloads.iter().filter_map(|(host, it)| Some((rollout.host(host)?, it)));
        runs.flat_map(|(run, it)| it.baseline.flowing.iter().map(move |flow| (run, flow)))
    };
    let mut feeds = BTreeMap::from_iter(
        flowing().map(|(_, (_, topic))| (feed_name(topic), ClusterFeed::default())),
    );

    let workloads = rollout.hosts.iter().filter_map(|run| input.workload(&run.host));
    for status in workloads.flat_map(|it| &it.subscriptions) {
        feeds.entry(feed_name(&status.topic)).and_modify(|feed| feed.statuses.push(status));
    }
    for (run, (node, topic)) in flowing() {
        feeds.entry(feed_name(topic)).and_modify(|feed| feed.expect(input, run, node, topic));
    }
    feeds
}

/// Adds a sample of a soak to the history of each feed.
pub(crate) fn track(input: &GateInput<'_>, histories: &mut BTreeMap<String, FeedHistory>) {
    let Some(rollout) = input.rollout else { return };
    for (name, feed) in collect(input, rollout) {
        let history = histories.entry(name.to_owned()).or_default();
        if feed.has_enough_nodes() && feed.unjudged.is_empty() {
            let since_ms = *history.flowing_since_ms.get_or_insert(input.now_ms);
            history.has_survived |= input.now_ms.saturating_sub(since_ms) >= WINDOW_MS;
            history.last_flow_ms = Some(input.now_ms);
        } else {
            history.flowing_since_ms = None;
        }
    }
}

/// Silence counts at the end of a soak. Once it is reported, it stands until messages arrive.
pub(super) fn assess<'a>(input: &GateInput<'a>) -> Vec<Outcome<'a>> {
    let end_ms = soak_end_ms(input);
    let rollout = input.rollout.filter(|it| end_ms.is_some() || !it.pending_losses.is_empty());
    let Some(rollout) = rollout else { return Vec::new() };
    let soak = input.view.soaks.get(&rollout.id);

    let mut outcomes = Vec::new();
    for (name, feed) in collect(input, rollout) {
        let history = soak.and_then(|it| it.feeds.get(name)).copied().unwrap_or_default();
        // Feeds that come in bursts need not flow at the same moment.
        let has_flowed_since_end = end_ms.is_some() && history.last_flow_ms >= end_ms;
        let works = has_flowed_since_end || feed.has_enough_nodes();
        let is_closed = history.has_survived && feed.has_ended_everywhere();
        let receiving_nodes = feed.receiving_nodes();

        let judge = |node: &NodeAlias, topic: &str| {
            if works || receiving_nodes.contains(node) {
                EvidenceState::Works
            } else if is_closed {
                EvidenceState::NotChecked(SkipReason::ClosedMarket)
            } else if is_silence_tolerated(input, rollout, node) {
                EvidenceState::NotChecked(SkipReason::ToleratedSilence)
            } else {
                loss(rollout, node, topic, LossKind::Silent)
            }
        };
        let judged = feed.expected.iter().map(|&(node, topic)| (node, topic, judge(node, topic)));
        let unjudged = feed
            .unjudged
            .iter()
            .map(|&(node, topic, why)| (node, topic, EvidenceState::NotChecked(why)));
        for (node, topic, evidence) in judged.chain(unjudged) {
            let name = subscription_name(node, topic);
            if end_ms.is_some() || rollout.pending_losses.contains_key(&name) {
                outcomes.push(Outcome { object: Some(name), ..Outcome::of_node(node, evidence) });
            }
        }
    }
    outcomes
}

fn is_silence_tolerated(input: &GateInput<'_>, rollout: &Rollout, node: &NodeAlias) -> bool {
    rollout.is_repairing()
        || input.is_overridden(Gate::Feeds)
        || input.is_overridden_for(Gate::Subscriptions, node)
}

/// Says for a plan how many feeds the rollout will miss if they end, and how many it will not.
pub(crate) fn plan_note(input: &GateInput<'_>) -> Option<String> {
    let hosts = input.state.hosts_of(input.cluster);
    let mut unjudged = BTreeSet::new();
    let mut flowing = BTreeSet::new();
    for facts in hosts.filter_map(|it| input.host_facts(&it.host).ok()) {
        let listed = facts.known_memory().iter().filter(|it| it.kind == ObjectKind::Subscription);
        unjudged.extend(listed.map(|it| feed_name(&it.name)));
        let statuses = facts.workload.subscriptions.iter();
        let steady = statuses.filter(|it| it.flow == Some(Flow::Steady));
        flowing.extend(steady.map(|it| feed_name(&it.topic)));
    }

    let unjudged = unjudged.difference(&flowing).count();
    let flowing = flowing.len();
    (flowing > 0 || unjudged > 0).then(|| {
        format!(
            "subscriptions awaited after each host: {flowing} busy; not awaited: {unjudged} idle or \
             unreadable"
        )
    })
}
