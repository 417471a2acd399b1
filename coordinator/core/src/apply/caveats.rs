//! Stores what a rollout has not checked, and the losses that an operator accepts by resuming it.

use grayfin_types::{Code, HostId, RolloutId, caveats::Caveats, plan::Plan, rollout::RolloutState};

use crate::{
    advice::caveats::replaced_edits,
    apply::Applier,
    state::{
        Rollout,
        code_policy::code_policy,
        commands::Response,
        workload::{LossKind, PendingLosses, subscription_name},
    },
};

impl Applier<'_> {
    /// Called at a resume. One that ends a halt with another cause accepts nothing.
    pub(super) fn accept_pending_losses(&mut self, id: &RolloutId) {
        let Some(rollout) = self.state.rollouts.get_mut(id) else { return };
        let is_for_losses = |code| code_policy(code).lacks_objects() || code == Code::FeedStopped;
        if rollout.halt.reason.as_ref().is_some_and(|why| !is_for_losses(why.code)) {
            return;
        }

        let losses = std::mem::take(&mut rollout.pending_losses);
        for workload in rollout.workloads.values_mut() {
            let flowing = &mut workload.baseline.flowing;
            flowing.retain(|(node, topic)| !losses.contains_key(&subscription_name(node, topic)));
        }
        for (name, kind) in losses {
            match kind {
                LossKind::Gone => rollout.caveats.given_up.insert(name),
                LossKind::Silent => rollout.caveats.silent_feeds.insert(name),
            };
        }
    }

    /// An upgrade that finishes an aborted one names the feeds for which that had waited, unless it
    /// repeats their soak. A rollback names the edits that its upgrade has replaced.
    pub(super) fn inherited_caveats(&self, plan: &Plan) -> Caveats {
        let aborted = self.state.latest_rollout(&plan.cluster).filter(|rollout| {
            plan.kind().is_upgrade()
                && plan.failed_hosts.is_empty()
                && rollout.plan.target == plan.target
                && plan.soak_first.is_empty()
        });
        let feeds = aborted.into_iter().flat_map(|rollout| rollout.pending_losses.keys());
        Caveats {
            silent_feeds: feeds.cloned().collect(),
            replaced_edits: replaced_edits(self.state, plan),
            ..Caveats::default()
        }
    }

    /// Called when a host may stop, so that an abort names its losses too.
    pub(super) fn record_accepted_losses(&mut self, id: &RolloutId, host: &HostId) {
        let Some(Rollout { caveats, plan, .. }) = self.state.rollouts.get_mut(id) else { return };
        caveats.accepted_losses.extend(plan.accepted_losses.iter().cloned());
        if let Some((consent, host_plan)) = plan.accepted_row_loss.as_ref().zip(plan.host(host)) {
            let names = consent.for_nodes(&host_plan.nodes, &plan.accepted_losses).names;
            caveats.accepted_row_losses.extend(names);
        }
    }

    pub(super) fn record_caveats(&mut self, id: &RolloutId, caveats: &Caveats) -> Response {
        let Some(rollout) = self.state.rollouts.get_mut(id).filter(|it| !it.state.is_final())
        else {
            return Response::ignored("there is no such unfinished rollout");
        };
        rollout.caveats.merge(caveats.clone());
        Response::Done
    }

    pub(super) fn record_losses(&mut self, id: &RolloutId, losses: &PendingLosses) -> Response {
        let accepts = |it: &&mut Rollout| {
            matches!(it.state, RolloutState::Running | RolloutState::Paused | RolloutState::Halted)
        };
        let Some(rollout) = self.state.rollouts.get_mut(id).filter(accepts) else {
            return Response::ignored("the rollout does not run");
        };
        if rollout.state == RolloutState::Paused {
            // The resume that ends an operator's pause must accept nothing.
            rollout.pending_losses.retain(|name, _| losses.contains_key(name));
        } else {
            rollout.pending_losses.clone_from(losses);
        }
        Response::Done
    }
}
