//! How long a rollout has waited since it last made progress.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::rollout::{HostPhase, RolloutState};
use serde::{Deserialize, Serialize};

/// Waits of one class share a clock, so a changed reason does not restart it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WaitClass {
    Person,
    /// A host agent is at work.
    Step,
    Recovery,
    /// Another rollout has to go first.
    Holder,
    /// A window, or `--not-before`.
    Schedule,
    Job,
    Soak,
    StagingWatch,
    Other,
    Pause,
    /// A subscription that is gone or silent holds a soak or a stop back.
    Feed,
    /// One is gone in a pause or between windows. That is notified, and never overdue.
    RestingFeed,
}

/// Changes whenever a rollout makes progress. A token that is asked for and given up is none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Milestone {
    pub(super) state: RolloutState,
    pub(super) staged_hosts: usize,
    pub(super) ended_hosts: usize,
    pub(super) phase: Option<HostPhase>,
    pub(super) is_lent: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaitClocks {
    /// They count only while the rollout stands here.
    pub milestone: Milestone,
    pub elapsed_ms: BTreeMap<WaitClass, u64>,
    pub overdue: BTreeSet<WaitClass>,
    /// Those that have been overdue. One that returns soon is so again, without a second
    /// notification.
    pub notified: BTreeSet<WaitClass>,
}
