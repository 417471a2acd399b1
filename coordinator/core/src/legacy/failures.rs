//! How format 14 kept the one cause of a halt.

use grayfin_types::{reason::Reason, rollout::RolloutState};

use crate::{
    legacy::halt_cause::HaltCause,
    state::{Rollout, verdicts::verdict},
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
