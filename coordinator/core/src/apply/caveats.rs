//! Stores what a rollout has not checked, and the losses that an operator accepts by resuming it.

use grayfin_types::{
    Code, RolloutId, caveats::Caveats, notices::NoticeKind, plan::Plan, reason::Reason,
    rollout::RolloutState,
};

use crate::{
    apply::{
        Applier,
        notices::{enqueue, rollout_notice},
    },
    state::{
        Rollout,
        commands::Response,
        workload::{LossKind, PendingLosses},
    },
};

impl Rollout {
    /// Called at a resume. One that ends a halt with another cause accepts nothing.
    pub(super) fn accept_pending_losses(&mut self) {
        if self.halted.as_ref().is_some_and(|why| why.code != Code::MemoryLoss) {
            return;
        }
        for (name, kind) in std::mem::take(&mut self.pending_losses) {
            match kind {
                LossKind::Gone => self.caveats.given_up.insert(name),
                LossKind::Silent => self.caveats.silent_feeds.insert(name),
            };
        }
    }
}

impl Applier<'_> {
    /// An upgrade that finishes an aborted one names the feeds for which that had paused.
    pub(super) fn inherited_caveats(&self, plan: &Plan) -> Caveats {
        let aborted = self.state.latest_rollout(&plan.cluster).filter(|rollout| {
            plan.kind().is_upgrade()
                && plan.failed_hosts.is_empty()
                && rollout.plan.target == plan.target
        });
        let feeds = aborted.into_iter().flat_map(|rollout| rollout.pending_losses.keys());
        Caveats { silent_feeds: feeds.cloned().collect(), ..Caveats::default() }
    }

    pub(super) fn record_caveats(&mut self, id: &RolloutId, caveats: &Caveats) -> Response {
        let Some(rollout) = self.state.rollouts.get_mut(id).filter(|it| !it.state.is_final())
        else {
            return Response::ignored("there is no such unfinished rollout");
        };
        rollout.caveats.merge(caveats.clone());
        Response::Done
    }

    pub(super) fn record_losses(
        &mut self,
        id: &RolloutId,
        losses: &PendingLosses,
        pause: Option<&Reason>,
    ) -> Response {
        let is_running =
            |it: &&mut Rollout| matches!(it.state, RolloutState::Running | RolloutState::Paused);
        let Some(rollout) = self.state.rollouts.get_mut(id).filter(is_running) else {
            return Response::ignored("the rollout does not run");
        };
        rollout.pending_losses.clone_from(losses);
        let Some(reason) = pause else { return Response::Done };

        self.set_waiting(id, vec![reason.clone()]);
        self.set_state(id, RolloutState::Paused);
        if let Some(rollout) = self.state.rollouts.get(id) {
            let mut notice = rollout_notice(rollout, NoticeKind::Waiting, pause, self.at_ms);
            // The reminder at the deadline may follow without an event in between.
            notice.id.push_str("-paused");
            enqueue(&mut self.state.notices.pending, notice);
        }
        Response::Done
    }
}
