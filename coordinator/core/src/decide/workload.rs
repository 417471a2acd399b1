//! Decides what to record of the subscriptions and scheduled jobs of hosts before their stop.

use grayfin_types::{Code, host::WorkloadFacts, subscriptions::SubscriptionHealth};

use crate::{
    decide::RolloutDecider,
    state::{commands::Cmd, workload::WorkloadBaseline},
};

/// What is unread or in doubt stays as it was recorded. With `is_fix`, so does what fails: the rollout is to mend it.
fn update(baseline: &mut WorkloadBaseline, facts: &WorkloadFacts, is_fix: bool) {
    for status in &facts.subscriptions {
        let topics = baseline.subscriptions.entry(status.node.clone()).or_default();
        match status.health {
            SubscriptionHealth::Healthy => {
                topics.insert(status.topic.clone());
            }
            SubscriptionHealth::Failing | SubscriptionHealth::Stuck if !is_fix => {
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
    /// Before each host, for all that are left: one host's downtime may disturb the subscriptions of the next.
    pub(super) fn record_workloads(&mut self) {
        let rollout = self.rollout;
        for run in
            rollout.hosts.iter().filter(|run| !run.is_upgraded() && rollout.plan.turn.is_none())
        {
            let facts = self.view.facts(&run.host, &rollout.cluster);
            let Some(facts) = facts.and_then(|it| it.value.workload.as_ref()) else { continue };
            let recorded =
                rollout.workloads.get(&run.host).map(|it| it.baseline.clone()).unwrap_or_default();
            let failure = self.state.failed_host(&rollout.cluster, &run.host);
            let mut baseline = recorded.clone();
            update(
                &mut baseline,
                facts,
                failure.is_some_and(|it| it.codes.contains(&Code::SubscriptionFails)),
            );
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
