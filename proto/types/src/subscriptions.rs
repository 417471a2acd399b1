//! Whether a node's subscriptions process their messages (S7).
//!
//! The host agent compares the counters and reports only its verdict, so the facts of a healthy
//! host do not change.

use serde::{Deserialize, Serialize};

use crate::NodeAlias;

/// A subscription must fail or stand still for this long. As long a time without a failure clears
/// it.
pub const WINDOW_MS: u64 = 30_000;

/// The number of samples that must show new failures.
const FAILING_SAMPLES: u32 = 3;

/// The number of samples with new messages that make a flow steady.
const STEADY_SAMPLES: u32 = 3;

/// A shorter time without messages is no gap. A rollout samples more often than many feeds tick.
const GAP_MS: u64 = 5_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SubscriptionHealth {
    /// It is idle, or processes messages.
    Healthy,
    /// It fails or stands still, but not for long enough yet.
    Suspect,
    Failing,
    /// The queue of its worker has grown, and that worker processes nothing.
    Stuck,
}

/// Whether messages arrive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Flow {
    /// In every sample of the last [`WINDOW_MS`].
    Steady,
    /// In the last sample.
    Active,
    /// Not in the last sample.
    Quiet,
    /// In no sample of the last [`WINDOW_MS`].
    Silent,
}

impl Flow {
    pub const fn has_messages(self) -> bool {
        matches!(self, Self::Steady | Self::Active)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubscriptionStatus {
    pub node: NodeAlias,
    /// `publisher/table/action`.
    pub topic: String,
    pub health: SubscriptionHealth,
    /// Empty while it is healthy.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub last_error: String,
    /// `None` if batches hide it and its publisher does not answer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub flow: Option<Flow>,
}

/// Whether `topic` may be a later name of the subscription `earlier`. `peers` are the nodes that
/// share a Raft group with its publisher: a subscription follows the group's leader.
///
/// From 2.00.18 and 3.00.5 on, it is named after the group, `cluster_group/table/action`, and no
/// longer after one of its nodes, `host:port:alias/table/action`.
pub fn is_same_topic(earlier: &str, topic: &str, peers: &[String]) -> bool {
    let Some(((_, earlier_action), (_, action))) =
        earlier.split_once('/').zip(topic.split_once('/'))
    else {
        return earlier == topic;
    };
    let has_moved = match (publisher_alias(earlier), publisher_alias(topic)) {
        (Some(publisher), Some(_)) => peers.iter().any(|peer| peer == publisher),
        (Some(_), None) | (None, Some(_)) => true,
        (None, None) => false,
    };
    earlier == topic || (has_moved && earlier_action == action)
}

/// The nodes that share a Raft group with a topic's publisher. `groups` is the setting
/// `streamingRaftGroups`, such as `2:node1:node2:node3,3:node4:node5:node6`.
pub fn publisher_peers(topic: &str, groups: &str) -> Vec<String> {
    let Some(publisher) = publisher_alias(topic) else { return Vec::new() };
    let groups = groups.split(',').map(|group| group.split(':').skip(1).map(str::trim));
    let members = groups.filter(|members| members.clone().any(|it| it == publisher)).flatten();
    members.filter(|it| *it != publisher).map(str::to_owned).collect()
}

/// The alias of the node that publishes a topic; `None` if a Raft group does.
pub fn publisher_alias(topic: &str) -> Option<&str> {
    Some(topic.split_once('/')?.0.rsplit_once(':')?.1)
}

/// A topic's `table/action`. Subscriptions that share it are one feed, whichever nodes they join.
pub fn feed_name(topic: &str) -> &str {
    topic.split_once('/').map_or(topic, |(_, name)| name)
}

/// The ID of the Raft group that publishes a topic, where no node does.
pub fn publisher_group(topic: &str) -> Option<&str> {
    Some(topic.split_once('/')?.0.rsplit_once('_')?.1)
}

/// One sample of a subscription.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SubscriptionCounters {
    pub processed: u64,
    pub failed: u64,
    /// Processed and failed messages of all subscriptions on its worker.
    pub worker_handled: u64,
    /// The subscriptions of a worker share one queue.
    pub queue_depth: u64,
    pub queue_limit: Option<u64>,
    pub batch_size: u64,
    pub throttle_ms: u64,
}

impl SubscriptionCounters {
    /// Whether its handler may run so seldom that a steady flow would seem to have gaps.
    pub const fn do_batches_hide_flow(&self) -> bool {
        self.batch_size > 0 && self.throttle_ms >= GAP_MS / 2
    }
}

/// Follows one subscription within one process.
#[derive(Debug, Clone, Default)]
pub struct SubscriptionTracker {
    previous: Option<SubscriptionCounters>,
    failures: Option<Failures>,
    stalled_since_ms: Option<u64>,
}

#[derive(Debug, Clone, Copy)]
struct Failures {
    first_ms: u64,
    last_ms: u64,
    samples: u32,
}

impl SubscriptionTracker {
    /// Records a sample of the counters, and judges the subscription by how they have changed.
    /// `now_ms` is from a monotonic clock.
    pub fn record(&mut self, counters: SubscriptionCounters, now_ms: u64) -> SubscriptionHealth {
        let previous = self.previous.replace(counters);
        // A handler that runs once a minute can fail only once a minute.
        let window_ms = WINDOW_MS.max(counters.throttle_ms.saturating_mul(2));
        let has_passed = |since_ms: u64| now_ms.saturating_sub(since_ms) >= window_ms;
        let has_backlog = counters.queue_depth > counters.batch_size;

        // Counters start again when somebody subscribes anew.
        let Some(previous) = previous
            .filter(|it| it.processed <= counters.processed && it.failed <= counters.failed)
        else {
            (self.failures, self.stalled_since_ms) = (None, None);
            return if has_backlog || counters.failed > 0 {
                SubscriptionHealth::Suspect
            } else {
                SubscriptionHealth::Healthy
            };
        };

        // Forget the failures after a whole window without a new one.
        self.failures.take_if(|failures| has_passed(failures.last_ms));
        if counters.failed > previous.failed {
            self.record_failure(now_ms);
        }

        let is_full = counters.queue_limit.is_some_and(|limit| counters.queue_depth >= limit);
        let has_progressed = counters.processed > previous.processed
            || counters.failed > previous.failed
            || counters.worker_handled != previous.worker_handled;
        if !has_backlog || has_progressed {
            self.stalled_since_ms = None;
        } else if is_full || counters.queue_depth > previous.queue_depth {
            self.stalled_since_ms.get_or_insert(now_ms);
        }

        if self.keeps_failing() {
            SubscriptionHealth::Failing
        } else if self.stalled_since_ms.is_some_and(has_passed) {
            SubscriptionHealth::Stuck
        } else if self.failures.is_some() || self.stalled_since_ms.is_some() {
            SubscriptionHealth::Suspect
        } else {
            SubscriptionHealth::Healthy
        }
    }

    /// Counts a sample that shows new failures.
    fn record_failure(&mut self, now_ms: u64) {
        let failures =
            self.failures.get_or_insert(Failures { first_ms: now_ms, last_ms: now_ms, samples: 0 });
        failures.last_ms = now_ms;
        failures.samples = failures.samples.saturating_add(1);
    }

    /// Whether enough samples have shown new failures, over a whole window.
    fn keeps_failing(&self) -> bool {
        self.failures.is_some_and(|Failures { first_ms, last_ms, samples }| {
            samples >= FAILING_SAMPLES && last_ms.saturating_sub(first_ms) >= WINDOW_MS
        })
    }
}

/// Follows the arrival of one subscription's messages within one process.
#[derive(Debug, Clone, Default)]
pub struct FlowTracker {
    /// The count of messages, and when it was first seen.
    last_change: Option<(u64, u64)>,
    last_gap_ms: Option<u64>,
    active_samples: u32,
}

impl FlowTracker {
    /// Records a sample of the count of messages. `now_ms` is from a monotonic clock.
    pub fn record(&mut self, count: u64, now_ms: u64) -> Flow {
        let (previous, changed_ms) = self.last_change.get_or_insert((count, now_ms));
        // A lower count is no message: somebody has subscribed anew.
        if count > std::mem::replace(previous, count) {
            *changed_ms = now_ms;
            self.active_samples = self.active_samples.saturating_add(1);
        }

        let quiet_ms = now_ms.saturating_sub(*changed_ms);
        if quiet_ms >= GAP_MS {
            self.last_gap_ms = Some(now_ms);
        }
        let had_gap = self.last_gap_ms.is_some_and(|it| now_ms.saturating_sub(it) < WINDOW_MS);
        if quiet_ms >= WINDOW_MS {
            Flow::Silent
        } else if quiet_ms >= GAP_MS || self.active_samples == 0 {
            Flow::Quiet
        } else if had_gap || self.active_samples < STEADY_SAMPLES {
            Flow::Active
        } else {
            Flow::Steady
        }
    }
}
