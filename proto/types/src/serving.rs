//! Whether each data and compute node serves queries, and how fast (S7).

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use crate::{CanaryState, NodeAlias, RolloutId, text::truncate_foreign};

/// How many of a node's latest successful probes its medians are taken over.
pub const WINDOW: usize = 9;

/// So many probes must fail in a row before a node counts as failing.
pub const FAILURE_THRESHOLD: u32 = 3;

/// After this long without an acknowledgement, the canary's writer has failed.
pub const ACK_TIMEOUT_MS: u64 = 10_000;

/// What the state of a canary's writer follows from. Test doubles use the same rule.
#[derive(Debug, Clone, Copy)]
pub struct WriterProgress {
    /// How long an acknowledgement has been awaited; 0 while no row is due.
    pub ack_wait_ms: u64,
    pub has_written: bool,
    pub is_idle: bool,
}

impl WriterProgress {
    pub const fn state(self) -> CanaryState {
        if self.ack_wait_ms > ACK_TIMEOUT_MS {
            CanaryState::Failed
        } else if !self.has_written {
            CanaryState::Starting
        } else if self.is_idle {
            CanaryState::Idle
        } else {
            CanaryState::Writing
        }
    }
}

/// The results of the read probes of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadFacts {
    /// The rollout that asked for them; `None` for a plan.
    pub rollout: Option<RolloutId>,
    /// Every data and compute node that is up.
    pub nodes: BTreeMap<NodeAlias, ProbeResults>,
    /// A node says that the canary's table does not exist, and none has found it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_table: bool,
}

/// The latest probes of one node, since it came up.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeResults {
    /// How many succeeded, up to [`WINDOW`].
    pub successes: usize,
    /// The medians over these.
    pub latency: Latency,
    /// Their lower quartiles: three in four probes took at least so long.
    pub lower_quartile: Latency,
    /// Set if the last probe failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<FailureStreak>,
    /// Shown, and never judged: a restarted node refills its caches.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<MemoryUsage>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryUsage {
    pub used_bytes: u64,
    /// `maxMemSize`.
    pub limit_bytes: Option<u64>,
}

/// How long a probe's calls took, in microseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Latency {
    /// A call that the node answers by itself.
    pub ping_us: u64,
    /// A query of the canary's table, which may involve other nodes.
    pub query_us: u64,
}

/// Probes that have failed in a row.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailureStreak {
    pub count: u32,
    /// The time from the first to the last of them.
    pub lasted_ms: u64,
    /// The last error.
    pub error: String,
}

impl ProbeResults {
    /// Before the first probe.
    pub const NONE: Self = {
        let zero = Latency { ping_us: 0, query_us: 0 };
        Self { successes: 0, latency: zero, lower_quartile: zero, failure: None, memory: None }
    };

    /// Whether the last probe succeeded.
    pub const fn serves(&self) -> bool {
        self.successes > 0 && self.failure.is_none()
    }

    /// Whether no probe has ended yet.
    pub const fn is_empty(&self) -> bool {
        self.successes == 0 && self.failure.is_none()
    }

    /// Returns the failures if they have reached [`FAILURE_THRESHOLD`].
    pub fn failing(&self) -> Option<&FailureStreak> {
        self.failure.as_ref().filter(|streak| streak.count >= FAILURE_THRESHOLD)
    }
}

/// Collects the probes of one node.
#[derive(Debug, Clone, Default)]
pub struct ProbeWindow {
    samples: VecDeque<Latency>,
    /// With the time of its first failure.
    failure: Option<(u64, FailureStreak)>,
}

impl ProbeWindow {
    pub fn record_success(&mut self, latency: Latency) {
        if self.samples.len() == WINDOW {
            self.samples.pop_front();
        }
        self.samples.push_back(latency);
        self.failure = None;
    }

    /// `now_ms` is from a monotonic clock.
    pub fn record_failure(&mut self, error: &str, now_ms: u64) {
        let (since_ms, count) = self
            .failure
            .as_ref()
            .map_or((now_ms, 0), |(since_ms, streak)| (*since_ms, streak.count));
        let streak = FailureStreak {
            count: count.saturating_add(1),
            lasted_ms: now_ms.saturating_sub(since_ms),
            error: truncate_foreign(error).into_owned(),
        };
        self.failure = Some((since_ms, streak));
    }

    pub fn results(&self) -> ProbeResults {
        let latency_at = |divisor: usize| {
            let quantile_of = |field: fn(&Latency) -> u64| {
                quantile(self.samples.iter().map(field), divisor).unwrap_or(0)
            };
            Latency {
                ping_us: quantile_of(|it| it.ping_us),
                query_us: quantile_of(|it| it.query_us),
            }
        };
        ProbeResults {
            successes: self.samples.len(),
            // The divisor 2 selects the median.
            latency: latency_at(2),
            lower_quartile: latency_at(4),
            memory: None,
            failure: self.failure.as_ref().map(|(_, streak)| streak.clone()),
        }
    }
}

/// The median; of an even number of values, the lower one.
pub fn median(values: impl IntoIterator<Item = u64>) -> Option<u64> {
    quantile(values, 2)
}

/// The value below which one in `divisor` lies.
fn quantile(values: impl IntoIterator<Item = u64>, divisor: usize) -> Option<u64> {
    let mut values: Vec<u64> = values.into_iter().collect();
    values.sort_unstable();
    values.get(values.len().checked_sub(1)? / divisor).copied()
}

/// The probes of all nodes at one moment of a rollout.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeSnapshot {
    pub upgraded: BTreeMap<NodeAlias, ProbeResults>,
    pub old: BTreeMap<NodeAlias, ProbeResults>,
    /// The data nodes whose writes keep failing; `None` if writes are not probed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refusing_writes: Option<BTreeSet<NodeAlias>>,
    /// The nodes on which a judged subscription keeps failing or is stuck.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub failing_subscriptions: BTreeSet<NodeAlias>,
}

impl ProbeSnapshot {
    /// Whether an upgraded node keeps failing queries or writes.
    pub fn fails_clients(&self, node: &NodeAlias) -> bool {
        let results = self.upgraded.get(node);
        results.is_some_and(|results| results.failing().is_some() || self.refuses_writes(node))
    }

    pub fn refuses_writes(&self, node: &NodeAlias) -> bool {
        self.refusing_writes.as_ref().is_some_and(|nodes| nodes.contains(node))
    }
}
