//! How format 14 kept the one cause of a halt, and moved a cluster with a failed host to an earlier
//! wave.

use grayfin_types::{RolloutId, Seq, fleet::Strategy, reason::Reason, rollout::RolloutState};

use crate::{
    apply::Applier,
    fleet::Waves,
    legacy::halt_cause::HaltCause,
    state::{
        Rollout,
        commands::Response,
        verdicts::{Recording, verdict},
    },
};

impl Rollout {
    /// Lists the causes of a halt. A later cause may have replaced the first one without a new
    /// check, so the first cause counts until its check passes.
    ///
    /// Needed up to format 14.
    pub(crate) fn former_halt_causes(&self) -> Vec<Reason> {
        if self.state != RolloutState::Halted || !self.records_failures() {
            return Vec::new();
        }

        let later_cause = match &self.halt_cause {
            Some(HaltCause::Gone) => return Vec::new(),
            Some(HaltCause::Standing(why)) => Some(why),
            None => None,
        };
        let first_cause =
            self.pending_failure().filter(|it| later_cause.is_none_or(|why| why.code != it.code));
        let failing = self.waiting.iter().filter(|why| verdict(why.code).fails_clients());
        first_cause
            .into_iter()
            .chain(later_cause)
            .chain(&self.waits_at_halt)
            .chain(failing)
            .cloned()
            .collect()
    }
}

impl Applier<'_> {
    /// Keeps what a rollout waited for when it halted.
    ///
    /// Needed up to format 14.
    pub(crate) fn keep_waits_at_halt(&mut self, id: &RolloutId) {
        if !self.is_after_format_14()
            && let Some(rollout) =
                self.state.rollouts.get_mut(id).filter(|it| it.records_failures())
        {
            let waits = rollout.waiting.iter();
            let pending = waits.filter(|it| verdict(it.code).is_recorded(Recording::AtAbort));
            rollout.waits_at_halt = pending.cloned().collect();
        }
    }

    /// Replaces the cause of a halt.
    ///
    /// Needed up to format 14.
    pub(crate) fn record_halt_cause(
        &mut self,
        id: &RolloutId,
        seq: Seq,
        cause: &HaltCause,
    ) -> Response {
        let is_same_halt = |it: &&mut Rollout| it.last_seq == seq && it.pending_failure().is_some();
        let Some(rollout) = self.state.rollouts.get_mut(id).filter(is_same_halt) else {
            return Response::ignored("the rollout is not in that halt any more");
        };
        rollout.halt_cause = Some(cause.clone());
        Response::Done
    }

    /// An abort records the last cause, unless that is gone.
    ///
    /// Needed up to format 14.
    pub(crate) fn update_former_halt_cause(&mut self, id: &RolloutId, to: RolloutState) {
        let Some(rollout) = self.state.rollouts.get_mut(id) else { return };
        let halt = rollout.pending_failure().cloned();
        let cause = rollout.halt_cause.take();
        let is_halted = rollout.state == RolloutState::Halted;
        let waits = if is_halted { std::mem::take(&mut rollout.waits_at_halt) } else { Vec::new() };

        let is_given_up = matches!(to, RolloutState::Aborting | RolloutState::Failed);
        if is_given_up && cause != Some(HaltCause::Gone) {
            waits.iter().for_each(|why| self.record_verdict(id, why));
            self.record_waits(id, |code| {
                verdict(code).fails_clients() || verdict(code).is_recorded(Recording::AtAbort)
            });
            let standing_cause =
                if let Some(HaltCause::Standing(why)) = cause { Some(why) } else { halt };
            standing_cause.inspect(|why| self.record_standing(id, why));
        }
    }

    /// Such a cluster went first, but passed no wave that needs an approval.
    ///
    /// Needed up to format 14.
    pub(crate) fn promote_failed_clusters(&self, waves: &mut Waves, strategy: &Strategy) {
        if !self.is_after_format_14() {
            for (_, wave) in waves.of.iter_mut().filter(|(it, _)| self.state.has_failed_hosts(it)) {
                let earlier_waves = strategy.waves.get(..=*wave).unwrap_or_default();
                *wave = earlier_waves.iter().rposition(|it| it.approval).unwrap_or(0);
            }
        }
    }
}
