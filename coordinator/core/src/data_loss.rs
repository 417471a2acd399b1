//! Data loss outlives its rollout (S11): no host of the cluster goes down until an operator has acknowledged it.
//!
//! A loss is stored with the rollout that found it. That rollout, with its events, is retained until then.

use grayfin_types::{
    ClusterId, Code, RolloutId,
    reason::Reason,
    rollout::{DataLoss, LossAcknowledgement},
    text::format_count,
};

use crate::{
    apply::Applier,
    state::{
        HostRun, ReadBackRound, Rollout, State,
        commands::{Control, Response, wrong_state},
    },
};

/// Records the result of the canary's latest read-back. Only a complete round that finds every row clears a loss.
pub(crate) fn record(rollout: &mut Rollout) {
    let canary = &rollout.canary;
    match canary.loss() {
        Some(found) => {
            if rollout.loss.as_ref().is_none_or(|known| known.rows < found.rows) {
                rollout.loss = Some(found);
            }
            rollout.hosts.iter_mut().for_each(HostRun::on_check_failed);
        }
        None if canary.is_round_answered()
            && canary.checks.values().all(ReadBackRound::is_complete) =>
        {
            rollout.loss = None;
        }
        None => {}
    }
}

/// A label with the number of lost rows.
pub fn summary(loss: &DataLoss) -> String {
    format!("ROWS LOST: {}", format_count(loss.rows))
}

/// The CLI command that acknowledges a rollout's data loss.
pub fn acknowledge_command(id: &RolloutId) -> String {
    format!("grayfin rollout acknowledge-loss {id} --reason REASON")
}

/// Describes the rows that a finished rollout lost, unless an operator has acknowledged the loss.
pub fn unacknowledged(rollout: &Rollout) -> Option<Reason> {
    let loss = rollout.data_loss().filter(|loss| loss.acknowledged.is_none())?;
    rollout.state.is_final().then(|| {
        Reason::new(
            Code::LossUnacknowledged,
            rollout.cluster.as_str(),
            format!(
                "rollout {} found {} row(s) missing that DolphinDB had acknowledged: {}",
                rollout.id,
                format_count(loss.rows),
                loss.examples.join(", ")
            ),
            format!(
                "stop all maintenance, and find out what became of them. No host of this cluster goes down before `{}`",
                acknowledge_command(&rollout.id)
            ),
        )
    })
}

/// Lists the losses that block a cluster.
pub fn blocking_losses<'a>(
    state: &'a State,
    cluster: &'a ClusterId,
) -> impl Iterator<Item = Reason> {
    let own = state.rollouts.values().filter(move |rollout| rollout.cluster == *cluster);
    own.filter_map(unacknowledged)
}

/// Whether a host is on the new version, but its check has failed.
pub(crate) fn has_failed_check(rollout: &Rollout, run: &HostRun) -> bool {
    // An earlier release recorded only the host after which the rows were read back.
    let checked = rollout.canary.purpose.split_once(':').map(|(host, _)| host);
    run.has_failed_check() || checked == Some(run.host.as_str()) && rollout.canary.loss().is_some()
}

impl Applier<'_> {
    pub(crate) fn acknowledge_loss(&mut self, control: &Control) -> Response {
        let id = &control.rollout;
        let entry = self.state.rollouts.get_mut(id).filter(|it| it.has_open_loss());
        let Some(entry) = entry else {
            return wrong_state(format!("rollout `{id}` has no lost rows to acknowledge"));
        };
        if !entry.state.is_final() {
            return wrong_state(format!(
                "the rollout has not ended: `grayfin rollout resume {id}` reads the rows again, `grayfin rollout abort {id}` ends it"
            ));
        }
        if control.reason.trim().is_empty() {
            return Response::refused(Code::BadRequest, "acknowledging lost rows needs a reason");
        }
        let (by, reason) = (control.by.clone(), control.reason.clone());
        let acknowledged = Some(LossAcknowledgement { by, reason, at_ms: self.at_ms });
        entry.loss = entry.data_loss().map(|loss| DataLoss { acknowledged, ..loss });
        Response::Done
    }
}
