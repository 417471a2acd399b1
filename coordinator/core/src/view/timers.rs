//! The leader's timers for alarms and deadlines.

use std::collections::BTreeMap;

use grayfin_types::{HostId, plan::Policy};

use crate::state::{
    alarms::{Alarm, FailingNodes},
    deadlines::{WaitClass, WaitClocks},
};

/// The limits of the coordinator's configuration that no plan holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SiteLimits {
    /// `wait_ms` of `[notify]`.
    pub wait_ms: u64,
    /// For a cluster without a rollout.
    pub fact_age_max_ms: u64,
}

impl Default for SiteLimits {
    fn default() -> Self {
        Self { wait_ms: 900_000, fact_age_max_ms: Policy::default().fact_age_max_ms }
    }
}

/// Since when a condition has held.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Stopwatch(Option<u64>);

impl Stopwatch {
    /// Returns for how long it has held; 0 if it does not.
    pub(crate) fn update(&mut self, holds: bool, now_ms: u64) -> u64 {
        self.0 = holds.then(|| self.0.unwrap_or(now_ms));
        self.0.map_or(0, |since_ms| now_ms.saturating_sub(since_ms))
    }

    pub(crate) const fn is_running(self) -> bool {
        self.0.is_some()
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Duty {
    /// The alarm as it should be stored.
    pub(crate) alarm: Option<Alarm>,
    /// As they should be stored; `None` while that is not known.
    pub(crate) failing_nodes: Option<FailingNodes>,
    /// One clock for all that is urgent, so that one cause does not restart the grace of another.
    pub(crate) trouble: Stopwatch,
    pub(crate) calm: Stopwatch,
    pub(crate) outage: Stopwatch,
    pub(crate) seen_outage: Stopwatch,
    pub(crate) serving: Stopwatch,
    pub(crate) troubled_hosts: BTreeMap<HostId, Stopwatch>,
    /// When each host last announced its shutdown, until it is up again.
    pub(crate) announced_ms: BTreeMap<HostId, u64>,
    /// The longest election of the DolphinDB controllers. Only a leader tells it.
    pub(crate) election_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WaitTimer {
    pub(crate) clocks: WaitClocks,
    /// Clocks of this milestone were stored at the last tick.
    pub(crate) was_stored: bool,
    pub(crate) tick_ms: u64,
    /// When the rollout last waited for each class.
    pub(crate) seen_ms: BTreeMap<WaitClass, u64>,
}
