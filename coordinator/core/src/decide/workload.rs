//! Decides what to record of the subscriptions and scheduled jobs of hosts before their stop.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    Code, HostId, NodeAlias,
    host::{HostFacts, WorkloadFacts},
    pipelines::PipelineId,
    subscriptions::{Flow, SubscriptionHealth, SubscriptionStatus, feed_name},
};

use crate::{
    decide::RolloutDecider,
    gates::{
        GatePhase,
        evidence::subscriptions::{
            are_all_listed, find_statuses, has_publisher_among, has_upgraded_publisher,
        },
        workload::pipelines,
    },
    state::{commands::Cmd, workload::WorkloadBaseline},
};

/// Adds the healthy subscriptions for which `is_due` holds to those that must work from now on.
fn add_topics(
    baseline: &mut WorkloadBaseline,
    facts: &WorkloadFacts,
    is_due: impl Fn(&str) -> bool,
) {
    let healthy = facts.subscriptions.iter().filter(|it| it.health == SubscriptionHealth::Healthy);
    for status in healthy.filter(|it| is_due(&it.topic)) {
        baseline.subscriptions.entry(status.node.clone()).or_default().insert(status.topic.clone());
    }
}

/// Removes broken subscriptions unless `is_judged` holds, and updates the jobs. Keeps those of nodes
/// that were not read.
fn update_baseline(
    baseline: &mut WorkloadBaseline,
    facts: &WorkloadFacts,
    is_judged: impl Fn(&NodeAlias, &str) -> bool,
) {
    for status in &facts.subscriptions {
        let is_broken =
            matches!(status.health, SubscriptionHealth::Failing | SubscriptionHealth::Stuck);
        if let Some(topics) = baseline.subscriptions.get_mut(&status.node)
            && is_broken
            && !is_judged(&status.node, &status.topic)
        {
            topics.remove(&status.topic);
        }
    }

    baseline.jobs.retain(|job| facts.unread_jobs.contains(&job.node) && !facts.jobs.contains(job));
    baseline.silent_nodes = baseline.jobs.iter().map(|job| job.node.clone()).collect();
    baseline.jobs.extend(facts.jobs.iter().cloned());
}

/// Follows subscriptions to their new names. Forgets those that the site has removed, unless
/// `is_judged` holds.
fn update_topics(
    baseline: &mut WorkloadBaseline,
    facts: &HostFacts,
    is_judged: impl Fn(&NodeAlias, &str) -> bool,
) {
    for (node, topics) in &mut baseline.subscriptions {
        let statuses = find_statuses(facts, node, topics);
        let present_name = |topic: &String| match statuses.get(topic.as_str()) {
            Some(status) => Some(status.topic.clone()),
            None => (is_judged(node, topic) || !are_all_listed(facts, node)).then(|| topic.clone()),
        };
        *topics = topics.iter().filter_map(present_name).collect();
    }
}

/// The subscriptions that flow before a stop, by node and topic. A feed counts on each node where it is
/// steady. The previous host's downtime may have left a gap, or moved it. So any node with messages
/// makes up for one on which it counted before that host.
fn flowing_subscriptions(
    hosts: &[(Option<&WorkloadBaseline>, &WorkloadFacts)],
) -> BTreeSet<(NodeAlias, String)> {
    let baselines = hosts.iter().filter_map(|(baseline, _)| *baseline);
    let previous = BTreeSet::from_iter(baselines.flat_map(|it| &it.flowing));
    let mut missing_by_feed: BTreeMap<&str, usize> = BTreeMap::new();
    for (_, topic) in &previous {
        let missing = missing_by_feed.entry(feed_name(topic)).or_default();
        *missing = missing.saturating_add(1);
    }

    let key = |status: &SubscriptionStatus| (status.node.clone(), status.topic.clone());
    let statuses = hosts.iter().flat_map(|(_, facts)| &facts.subscriptions);
    let mut receiving =
        Vec::from_iter(statuses.filter(|it| it.flow.is_some_and(Flow::has_messages)));
    receiving
        .sort_by_cached_key(|it| (it.flow != Some(Flow::Steady), !previous.contains(&key(it))));

    let mut flowing = BTreeSet::new();
    for status in receiving {
        let missing = missing_by_feed.entry(feed_name(&status.topic)).or_default();
        if status.flow == Some(Flow::Steady) || *missing > 0 {
            flowing.insert(key(status));
            *missing = missing.saturating_sub(1);
        }
    }
    flowing
}

impl RolloutDecider<'_> {
    /// After a soak: records what it could not judge.
    pub(super) fn record_unjudged_pipelines(&mut self) {
        self.record_pipelines(self.rollout.healthy_pipelines.clone());
    }

    fn record_pipelines(&mut self, healthy: BTreeSet<PipelineId>) {
        let rollout = self.rollout;
        let unjudged = pipelines::unjudged_findings(&self.gate_input(GatePhase::Grant, None));
        let is_recorded = healthy == rollout.healthy_pipelines
            && unjudged.iter().map(|it| it.gate.to_string()).collect::<BTreeSet<_>>()
                == rollout.unjudged_checks;
        if !is_recorded && rollout.plan.kind().controls_nodes() {
            self.commands.push(Cmd::RecordPipelines {
                rollout: rollout.id.clone(),
                healthy,
                unjudged,
            });
        }
    }

    /// Records the workload baseline of every host that is not upgraded yet, and the flows of all.
    /// This is repeated before each host, because one host's downtime may disturb the next.
    pub(super) fn record_workloads(&mut self, next_host: &HostId) {
        let rollout = self.rollout;
        let next_nodes = || rollout.plan.host(next_host).into_iter().flat_map(|it| &it.nodes);
        let input = self.gate_input(GatePhase::Grant, None);
        self.record_pipelines(pipelines::next_baseline(&input));

        let hosts = rollout.hosts.iter().filter_map(|run| {
            let facts = &self.view.facts(&run.host, &rollout.cluster)?.value.workload;
            Some((rollout.workloads.get(&run.host).map(|it| &it.baseline), facts))
        });
        let flowing = flowing_subscriptions(&Vec::from_iter(hosts));

        for run in rollout.hosts.iter().filter(|_| rollout.plan.kind().controls_nodes()) {
            let Some(facts) = self.view.facts(&run.host, &rollout.cluster) else { continue };
            let workload = &facts.value.workload;
            let recorded =
                rollout.workloads.get(&run.host).map(|it| it.baseline.clone()).unwrap_or_default();
            // A subscription that an earlier rollout broke must work again after this one.
            let is_to_be_fixed = |node: &NodeAlias| {
                self.state.failed_hosts(&rollout.cluster).any(|record| {
                    record.codes.contains(&Code::SubscriptionFails)
                        && (record.failure.host == run.host || record.nodes.contains(node))
                })
            };

            let mut baseline = recorded.clone();
            update_topics(&mut baseline, &facts.value, |node, topic| {
                let is_affected = run.is_upgraded() || has_upgraded_publisher(&input, topic);
                is_to_be_fixed(node) || (rollout.has_begun() && is_affected)
            });
            // One that was made during the rollout may end freely, until one of its ends restarts.
            add_topics(&mut baseline, workload, |topic| {
                !rollout.has_begun()
                    || run.host == *next_host
                    || has_publisher_among(&input, topic, next_nodes())
            });
            // A host that stays up may subscribe to one that does not.
            if !run.is_upgraded() || (!rollout.has_begun() && rollout.plan.leaves_alone(&run.host))
            {
                update_baseline(&mut baseline, workload, |node, topic| {
                    is_to_be_fixed(node) || has_upgraded_publisher(&input, topic)
                });
            }
            let is_expected = |(node, topic): &&(NodeAlias, String)| {
                baseline.subscriptions.get(node).is_some_and(|it| it.contains(topic))
            };
            baseline.flowing = flowing.iter().filter(is_expected).cloned().collect();
            if baseline != recorded {
                self.commands.push(Cmd::RecordWorkload {
                    rollout: rollout.id.clone(),
                    host: run.host.clone(),
                    baseline,
                });
            }
        }
    }
}
