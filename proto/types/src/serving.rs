//! Whether each data and compute node serves queries and writes, and how fast (S7).

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use crate::{CanaryState, NodeAlias, RolloutId, text::truncate_foreign};

/// How many of a node's latest successful probes its medians are taken over.
pub const WINDOW: usize = 9;

/// So many probes must fail before a node counts as failing.
pub const FAILURE_THRESHOLD: u32 = 3;

/// Failures are remembered for so many times their duration. So a node that fails for more than a
/// quarter of the time never counts as recovered.
const MEMORY_FACTOR: u64 = 3;

/// The least and the most time for which they are remembered.
const MEMORY_MS: (u64, u64) = (10_000, 60_000);

/// For how long failures of this duration are remembered.
pub fn memory_ms(failed_ms: u64) -> u64 {
    failed_ms.saturating_mul(MEMORY_FACTOR).clamp(MEMORY_MS.0, MEMORY_MS.1)
}

/// A node that fails half of its calls may pass four in a row. So many show that it works.
pub const SUCCESS_THRESHOLD: usize = 5;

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
    /// Set if the last probe failed, or if probes fail on and off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<FailureStreak>,
    /// Probes have failed so recently that another failure would add to theirs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub failed_recently: bool,
    /// How many writes the write times are of, once they were added to the results of queries.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub timed_writes: usize,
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
    /// A write to that table, which involves the nodes of its replicas. 0 if none was timed.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub write_us: u64,
}

fn is_zero<T: Default + PartialEq>(number: &T) -> bool {
    *number == T::default()
}

/// Probes that have failed in a row, or with short pauses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailureStreak {
    pub count: u32,
    /// The time from the first to the last of them, without the pauses.
    pub lasted_ms: u64,
    /// The last error.
    pub error: String,
    /// Probes have succeeded between them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_intermittent: bool,
    /// The last probe has succeeded.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_paused: bool,
}

impl ProbeResults {
    /// Before the first probe.
    pub const NONE: Self = {
        let zero = Latency { ping_us: 0, query_us: 0, write_us: 0 };
        Self {
            successes: 0,
            latency: zero,
            lower_quartile: zero,
            failure: None,
            failed_recently: false,
            timed_writes: 0,
            memory: None,
        }
    };

    /// Whether the last probe succeeded, and probes do not fail on and off.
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

    /// Whether only further probes can tell a passing fault from a lasting one. A node that has
    /// failed for a minute needs no more until one succeeds.
    pub fn is_in_doubt(&self) -> bool {
        match &self.failure {
            Some(streak) => streak.is_intermittent || streak.lasted_ms < MEMORY_MS.1,
            None => self.failed_recently,
        }
    }

    /// Adds the times of the same node's write probe to the results of its queries.
    #[must_use]
    pub fn with_write_times(mut self, writes: Option<&Self>) -> Self {
        if let Some(writes) = writes {
            self.latency.write_us = writes.latency.write_us;
            self.lower_quartile.write_us = writes.lower_quartile.write_us;
            self.timed_writes = writes.successes;
        }
        self
    }
}

/// Collects the probes of one process of a node. Times are from a monotonic clock.
///
/// A success ends a single streak of failures. Once they have come back, the node counts as failing
/// until they are forgotten.
#[derive(Debug, Clone, Default)]
pub struct ProbeWindow {
    samples: VecDeque<Latency>,
    /// Set if the last probe failed.
    current: Option<CurrentStreak>,
    /// The streaks before it, with the time at which they are forgotten.
    earlier: Option<(u64, FailureStreak)>,
    /// The successes since the last failure, and the time of the first.
    recovery: (usize, u64),
}

#[derive(Debug, Clone)]
struct CurrentStreak {
    since_ms: u64,
    streak: FailureStreak,
    /// Other nodes have failed meanwhile, so it is not remembered against this one.
    is_shared: bool,
}

impl ProbeWindow {
    pub fn record_success(&mut self, latency: Latency, now_ms: u64) {
        if self.samples.len() == WINDOW {
            self.samples.pop_front();
        }
        self.samples.push_back(latency);

        let (successes, since_ms) =
            if self.current.is_some() { (0, now_ms) } else { self.recovery };
        self.recovery = (successes.saturating_add(1), since_ms);

        let total = self.total_failures();
        match (self.current.take(), total) {
            (Some(CurrentStreak { since_ms, streak, is_shared: false }), Some(total)) => {
                let failed_ms = now_ms.saturating_sub(since_ms);
                let left_ms = self.earlier.as_ref().map_or(0, |it| it.0.saturating_sub(since_ms));
                let memory_ms = failed_ms.saturating_mul(MEMORY_FACTOR).saturating_add(left_ms);
                let until_ms = now_ms.saturating_add(memory_ms.clamp(MEMORY_MS.0, MEMORY_MS.1));
                let lasted_ms =
                    total.lasted_ms.saturating_sub(streak.lasted_ms).saturating_add(failed_ms);
                let total = FailureStreak { lasted_ms, has_paused: true, ..total };
                self.earlier = Some((until_ms, total));
            }
            // The time of a shared failure proves no recovery.
            (Some(CurrentStreak { since_ms, .. }), _) => {
                if let Some((until_ms, _)) = &mut self.earlier {
                    *until_ms = until_ms.saturating_add(now_ms.saturating_sub(since_ms));
                }
            }
            (None, _) => self.forget_old_failures(now_ms),
        }
    }

    pub fn record_failure(&mut self, error: &str, now_ms: u64) {
        if self.current.is_none() {
            self.forget_old_failures(now_ms);
        }
        let (since_ms, count, is_shared) = (self.current.as_ref())
            .map_or((now_ms, 0, false), |it| (it.since_ms, it.streak.count, it.is_shared));
        let streak = FailureStreak {
            count: count.saturating_add(1),
            lasted_ms: now_ms.saturating_sub(since_ms),
            error: truncate_foreign(error).into_owned(),
            is_intermittent: false,
            has_paused: false,
        };
        self.current = Some(CurrentStreak { since_ms, streak, is_shared });
    }

    /// Other nodes fail now too, as in an election.
    pub const fn mark_failure_shared(&mut self) {
        if let Some(current) = &mut self.current {
            current.is_shared = true;
        }
    }

    fn forget_old_failures(&mut self, now_ms: u64) {
        let (successes, since_ms) = self.recovery;
        let has_recovered =
            successes >= SUCCESS_THRESHOLD || now_ms.saturating_sub(since_ms) >= MEMORY_MS.1;
        self.earlier.take_if(|(until_ms, _)| has_recovered && *until_ms <= now_ms);
    }

    /// The remembered failures that are this node's own.
    fn total_failures(&self) -> Option<FailureStreak> {
        let current = self.current.as_ref().filter(|it| !it.is_shared).map(|it| &it.streak);
        match (self.earlier.as_ref().map(|(_, streak)| streak), current) {
            (Some(earlier), Some(current)) => Some(FailureStreak {
                count: earlier.count.saturating_add(current.count),
                lasted_ms: earlier.lasted_ms.saturating_add(current.lasted_ms),
                is_intermittent: true,
                ..current.clone()
            }),
            (earlier, current) => earlier.or(current).cloned(),
        }
    }

    pub fn results(&self) -> ProbeResults {
        let latency_at = |divisor: usize| {
            let quantile_of = |field: fn(&Latency) -> u64| {
                quantile(self.samples.iter().map(field), divisor).unwrap_or(0)
            };
            Latency {
                ping_us: quantile_of(|it| it.ping_us),
                query_us: quantile_of(|it| it.query_us),
                write_us: quantile_of(|it| it.write_us),
            }
        };
        let is_confirmed = |it: &FailureStreak| it.is_intermittent && it.count >= FAILURE_THRESHOLD;
        let current = || self.current.as_ref().map(|it| it.streak.clone());
        ProbeResults {
            successes: self.samples.len(),
            // The divisor 2 selects the median.
            latency: latency_at(2),
            lower_quartile: latency_at(4),
            memory: None,
            failure: self.total_failures().filter(is_confirmed).or_else(current),
            failed_recently: self.earlier.is_some(),
            timed_writes: 0,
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
