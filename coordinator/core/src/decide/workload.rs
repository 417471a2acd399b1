//! Decides what to record of the subscriptions and scheduled jobs of hosts before their stop.

use std::collections::BTreeSet;

use grayfin_types::{
    Code, NodeAlias,
    host::{HostFacts, WorkloadFacts},
    pipelines::PipelineId,
    subscriptions::{Flow, SubscriptionHealth},
};

use crate::{
    decide::RolloutDecider,
    gates::{
        GatePhase,
        evidence::subscriptions::{are_all_listed, find_statuses, has_upgraded_publisher},
        workload::pipelines,
    },
    state::{commands::Cmd, workload::WorkloadBaseline},
};

/// Updates the subscriptions and jobs that must work after the upgrade. Adds healthy subscriptions,
/// and removes broken ones unless `is_judged` holds. Keeps the jobs of nodes that were not read.
fn update_baseline(
    baseline: &mut WorkloadBaseline,
    facts: &WorkloadFacts,
    is_judged: impl Fn(&NodeAlias, &str) -> bool,
) {
    for status in &facts.subscriptions {
        let topics = baseline.subscriptions.entry(status.node.clone()).or_default();
        match status.health {
            SubscriptionHealth::Healthy => {
                topics.insert(status.topic.clone());
            }
            SubscriptionHealth::Failing | SubscriptionHealth::Stuck
                if !is_judged(&status.node, &status.topic) =>
            {
                topics.remove(&status.topic);
            }
            SubscriptionHealth::Suspect
            | SubscriptionHealth::Failing
            | SubscriptionHealth::Stuck => {}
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

/// Records which subscriptions have a steady flow now. One that had it before the previous host
/// still counts, although that host's downtime has left a gap.
fn update_flows(baseline: &mut WorkloadBaseline, facts: &WorkloadFacts) {
    let previous = std::mem::take(&mut baseline.flowing);
    for status in &facts.subscriptions {
        let key = (status.node.clone(), status.topic.clone());
        let is_flowing = match status.flow {
            Some(Flow::Steady) => true,
            Some(Flow::Active) => previous.contains(&key),
            Some(Flow::Quiet | Flow::Silent) | None => false,
        };
        baseline.flowing.extend(is_flowing.then_some(key));
    }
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
    pub(super) fn record_workloads(&mut self) {
        let rollout = self.rollout;
        let input = self.gate_input(GatePhase::Grant, None);
        self.record_pipelines(pipelines::next_baseline(&input));

        for run in rollout.hosts.iter().filter(|_| rollout.plan.kind().controls_nodes()) {
            let Some(facts) = self.view.facts(&run.host, &rollout.cluster) else { continue };
            let Some(workload) = &facts.value.workload else { continue };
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
            // A host that stays up may subscribe to one that does not.
            if !run.is_upgraded() || (!rollout.has_begun() && rollout.plan.leaves_alone(&run.host))
            {
                update_baseline(&mut baseline, workload, |node, topic| {
                    is_to_be_fixed(node) || has_upgraded_publisher(&input, topic)
                });
            }
            update_flows(&mut baseline, workload);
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
