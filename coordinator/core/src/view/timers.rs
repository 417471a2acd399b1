//! The leader's timers for alarms and deadlines.

use std::collections::BTreeMap;

use grayfin_types::{HostId, NodeAlias, plan::Policy, serving::memory_ms};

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

    /// If the condition holds at the next update, it has held for at least this long.
    pub(crate) fn backdate(&mut self, held_ms: u64, now_ms: u64) {
        self.0 = Some(self.0.unwrap_or(now_ms).min(now_ms.saturating_sub(held_ms)));
    }
}

/// How a running node fails its clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClientFault {
    /// Its process answers nobody. Clients leave a node only when its process has exited.
    Hang {
        pid: u32,
    },
    Queries,
    Writes,
    /// It is upgraded, and much slower than before.
    Slow,
}

/// For how long in all one process of a node has failed its clients. Pauses do not reset it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct NodeTimer {
    pub(crate) pid: Option<u32>,
    pub(crate) failed_ms: u64,
    pub(crate) slow_ms: u64,
    /// The last tick, if the node's failure counted then.
    pub(crate) counted_ms: Option<u64>,
    /// The last tick at which it had a fault.
    pub(crate) faulty_ms: u64,
    pub(crate) is_slow: bool,
    /// A fault was seen at the last tick, and not only remembered.
    pub(crate) is_failing: bool,
    /// How often it has begun to fail.
    pub(crate) episodes: u32,
    /// A fault that has come back, and when it was last seen.
    pub(crate) relapse: Option<(ClientFault, u64)>,
}

impl NodeTimer {
    /// The fault of a node that fails on and off. Probes forget that when another host takes them
    /// over, and without them a hang leaves no trace.
    pub(crate) fn remembered_fault(&self, now_ms: u64) -> Option<ClientFault> {
        let (fault, seen_ms) = self.relapse?;
        (now_ms.saturating_sub(seen_ms) < memory_ms(self.failed_ms)).then_some(fault)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Duty {
    /// The alarm as it should be stored.
    pub(crate) alarm: Option<Alarm>,
    /// As they should be stored; `None` while that is not known.
    pub(crate) failing_nodes: Option<FailingNodes>,
    pub(crate) has_trouble: bool,
    /// One clock for all that is urgent, so that one cause does not restart the grace of another.
    /// Nodes that fail their clients have their own.
    pub(crate) trouble: Stopwatch,
    pub(crate) faulty_nodes: BTreeMap<NodeAlias, NodeTimer>,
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
