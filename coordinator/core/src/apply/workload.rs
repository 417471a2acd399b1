//! Stores the subscriptions and scheduled jobs of hosts and the pipelines of their cluster, and
//! hands them on to later rollouts.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    HostId, RolloutId,
    events::EventBody,
    pipelines::PipelineId,
    plan::{HostPlan, Plan},
    reason::CheckReport,
};

use crate::{
    apply::Applier,
    state::{
        Rollout, State,
        commands::Response,
        workload::{HostWorkload, WorkloadBaseline},
    },
};

/// Returns the workload baselines that a new rollout takes from earlier ones. A host that failed
/// or was already upgraded or restarted no longer shows its original workload.
pub(crate) fn inherited(state: &State, plan: &Plan) -> BTreeMap<HostId, HostWorkload> {
    let mut rollouts: Vec<&Rollout> =
        state.rollouts.values().filter(|it| it.cluster == plan.cluster).collect();
    rollouts.sort_by_key(|rollout| std::cmp::Reverse(rollout.started_ms));

    let mut workloads = BTreeMap::new();
    if !plan.kind().controls_nodes() {
        return workloads;
    }
    for HostPlan { host, already_done, nodes, .. } in &plan.hosts {
        // The failure record of a stream publisher also lists its subscribers on other hosts.
        let mut other_failures =
            state.failed_hosts(&plan.cluster).filter(|it| it.failure.host != *host);
        let has_failed = plan.failed_hosts.contains(host)
            || other_failures.any(|it| nodes.iter().any(|node| it.nodes.contains(&node.alias)));
        let was_restarted = plan.kind().is_restart() && plan.soak_first.contains(host);
        let was_upgraded =
            *already_done && plan.kind().replaces_software() && !plan.keeps_version(host);

        let mut sources = rollouts.iter().filter(|rollout| {
            has_failed || was_restarted || (was_upgraded && rollout.plan.target == plan.target)
        });
        if let Some(workload) = sources.find_map(|it| it.workloads.get(host)) {
            workloads.insert(host.clone(), workload.inherit());
        } else if !plan.soak_first.is_empty()
            && let Some(workload) = rollouts.iter().find_map(|it| it.workloads.get(host))
        {
            workloads.insert(host.clone(), workload.inherit_flows());
        }
    }
    workloads
}

impl Applier<'_> {
    pub(crate) fn record_pipelines(
        &mut self,
        id: &RolloutId,
        healthy: &BTreeSet<PipelineId>,
        unjudged: &[CheckReport],
    ) -> Response {
        let Some(rollout) = self.state.rollouts.get_mut(id).filter(|it| !it.state.is_final())
        else {
            return Response::ignored("there is no such unfinished rollout");
        };

        rollout.healthy_pipelines.clone_from(healthy);
        let checks = unjudged.iter().map(|it| it.gate.to_string()).collect();
        let previous = std::mem::replace(&mut rollout.unjudged_checks, checks);
        if !rollout.unjudged_checks.is_subset(&previous) {
            self.emit(
                id,
                "coordinator",
                EventBody::Gates { host: None, findings: unjudged.to_vec() },
            );
        }
        Response::Done
    }

    pub(crate) fn record_workload(
        &mut self,
        id: &RolloutId,
        host: &HostId,
        baseline: &WorkloadBaseline,
    ) -> Response {
        let Some(rollout) = self.state.rollouts.get_mut(id).filter(|it| !it.state.is_final())
        else {
            return Response::ignored("there is no such unfinished rollout");
        };
        rollout.workloads.entry(host.clone()).or_default().baseline.clone_from(baseline);
        Response::Done
    }
}
