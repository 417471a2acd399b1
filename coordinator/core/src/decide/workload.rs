//! Decides what to record of the subscriptions and scheduled jobs of hosts before their stop.

use std::collections::BTreeSet;

use grayfin_types::{
    Code,
    host::WorkloadFacts,
    pipelines::PipelineId,
    subscriptions::{SubscriptionHealth, SubscriptionStatus},
};

use crate::{
    decide::RolloutDecider,
    gates::{
        GatePhase,
        workload::{pipelines, subscriptions::has_upgraded_publisher},
    },
    state::{commands::Cmd, workload::WorkloadBaseline},
};

/// Updates the subscriptions and jobs that must work after the upgrade. Adds healthy subscriptions,
/// and removes broken ones unless `is_judged` holds. Keeps the jobs of nodes that were not read.
fn update_baseline(
    baseline: &mut WorkloadBaseline,
    facts: &WorkloadFacts,
    is_judged: impl Fn(&SubscriptionStatus) -> bool,
) {
    for status in &facts.subscriptions {
        let topics = baseline.subscriptions.entry(status.node.clone()).or_default();
        match status.health {
            SubscriptionHealth::Healthy => {
                topics.insert(status.topic.clone());
            }
            SubscriptionHealth::Failing | SubscriptionHealth::Stuck if !is_judged(status) => {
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

    /// Records the workload baseline of every host that is not upgraded yet. This is repeated
    /// before each host, because one host's downtime may disturb the subscriptions of the next.
    pub(super) fn record_workloads(&mut self) {
        let rollout = self.rollout;
        let input = self.gate_input(GatePhase::Grant, None);
        self.record_pipelines(pipelines::next_baseline(&input));

        for run in rollout
            .hosts
            .iter()
            .filter(|run| !run.is_upgraded() && rollout.plan.kind().controls_nodes())
        {
            let facts = self.view.facts(&run.host, &rollout.cluster);
            let Some(facts) = facts.and_then(|it| it.value.workload.as_ref()) else { continue };
            let recorded =
                rollout.workloads.get(&run.host).map(|it| it.baseline.clone()).unwrap_or_default();
            // A subscription that an earlier rollout broke must work again after this one.
            let is_to_be_fixed = |status: &SubscriptionStatus| {
                self.state.failed_hosts(&rollout.cluster).any(|record| {
                    record.codes.contains(&Code::SubscriptionFails)
                        && (record.failure.host == run.host || record.nodes.contains(&status.node))
                })
            };

            let mut baseline = recorded.clone();
            update_baseline(&mut baseline, facts, |it| {
                is_to_be_fixed(it) || has_upgraded_publisher(&input, it)
            });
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
