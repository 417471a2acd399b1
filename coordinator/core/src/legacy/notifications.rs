//! Notifications of the time when alarms were among a rollout's waits.

use grayfin_types::reason::Reason;

use crate::state::{Rollout, alarms::is_alarm};

impl Rollout {
    /// Needed up to format 15.
    pub(crate) fn former_alarm(&self) -> Option<&Reason> {
        self.waiting.iter().find(|why| is_alarm(why.code))
    }
}
