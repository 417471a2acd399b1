//! Data loss outlives its rollout (S11): no host of the cluster goes down until an operator has
//! acknowledged it.
//!
//! A loss is stored with the rollout that found it. That rollout, with its events, is retained
//! until then.
//!
//! So is a rollout that ended without a complete read-back. Its rows are unverified: the next
//! rollout reads them before its own canary drops their table.

use grayfin_types::{
    Code, RolloutId,
    rollout::{DataLoss, LossAcknowledgement, RolloutState, UnverifiedRows},
};

use crate::{
    advice::{
        data_loss::{why_unread, why_unverified},
        refusals,
    },
    apply::Applier,
    state::{
        HostRun, OrderKind, Rollout,
        commands::{Control, Response, wrong_state},
    },
};

/// Records the result of the canary's latest read-back. Only a complete round that finds every row
/// clears a loss.
pub(crate) fn record_loss(rollout: &mut Rollout) {
    let canary = &rollout.canary;
    match canary.loss() {
        Some(loss) => {
            if rollout.loss.as_ref().is_none_or(|recorded| recorded.rows < loss.rows) {
                rollout.loss = Some(loss);
            }
            rollout.hosts.iter_mut().for_each(HostRun::on_check_failed);
        }
        None if canary.wrote.iter().all(|host| why_unread(canary, host).is_none()) => {
            rollout.loss = None;
        }
        None => {}
    }

    if let Some(previous) = rollout.unverified.take() {
        rollout.unverified = why_unverified(canary).map(|why| UnverifiedRows { why, ..previous });
    }
}

impl Applier<'_> {
    /// Called when a rollout ends. One that succeeds, or is incomplete, has waited for its
    /// read-back.
    pub(crate) fn record_unverified_rows(&mut self, id: &RolloutId) {
        let Some(rollout) = self.state.rollouts.get_mut(id) else { return };
        let is_cut_short = matches!(rollout.state, RolloutState::Aborted | RolloutState::Failed);
        if is_cut_short && rollout.has_begun() && !rollout.canary.wrote.is_empty() {
            rollout.unverified = why_unverified(&rollout.canary)
                .map(|why| UnverifiedRows { why, acknowledged: None });
        }
    }

    pub(crate) fn acknowledge_loss(&mut self, control: &Control) -> Response {
        let id = &control.rollout;
        let rollout = self
            .state
            .rollouts
            .get_mut(id)
            .filter(|it| it.has_open_loss() || it.has_unverified_rows());
        let Some(rollout) = rollout else {
            return wrong_state(format!("rollout `{id}` has no lost rows to acknowledge"));
        };
        if !rollout.state.is_final() {
            return wrong_state(refusals::loss_of_running_rollout(id));
        }
        if control.reason.trim().is_empty() {
            return Response::refused(Code::BadRequest, "acknowledging lost rows needs a reason");
        }

        let by = control.by.clone();
        let reason = control.reason.clone();
        let acknowledged = Some(LossAcknowledgement { by, reason, at_ms: self.at_ms });
        if let Some(rows) = &mut rollout.unverified {
            rows.acknowledged.clone_from(&acknowledged);
        }
        rollout.loss = rollout.loss.take().map(|loss| DataLoss { acknowledged, ..loss });

        // A finished rollout may have read-backs pending only while its rows are unverified (I4).
        for host in &rollout.canary.wrote {
            let Some(registration) = self.state.hosts.get_mut(host) else { continue };
            registration.drop_orders(&rollout.cluster, |order| {
                order.rollout == *id && order.kind == OrderKind::CanaryCheck
            });
        }
        Response::Done
    }
}
