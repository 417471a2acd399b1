//! Admits one deep probe per cluster at a time, and coalesces quick probes into rounds.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use grayfin_types::ClusterId;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

use crate::raft::monotonic_ms;

/// The minimum gap between the starts of two rounds of quick probes: each probe puts load on the
/// database hosts.
const ROUND_GAP_MS: u64 = 200;

/// Tokio's mutex is fair, so it serves as a queue.
type FifoQueue = tokio::sync::Mutex<()>;

/// One queue per cluster, and one per user and cluster.
type FairQueues = BTreeMap<(ClusterId, Option<String>), Weak<FifoQueue>>;

/// Fair queueing of deep probes. Each user first waits in a queue of their own, so others wait for
/// one probe of theirs at most.
#[derive(Debug, Default)]
pub(crate) struct ProbeQueue {
    pub(super) lines: Mutex<FairQueues>,
}

/// Holds the head of a [`ProbeQueue`] until it is dropped.
#[derive(Debug)]
pub(crate) struct QueueGuard {
    _cluster_guard: OwnedMutexGuard<()>,
    _user_guard: OwnedMutexGuard<()>,
}

impl ProbeQueue {
    /// Waits for this user's turn to probe a cluster.
    pub(crate) async fn acquire(&self, cluster: &ClusterId, user: &str) -> QueueGuard {
        let user_guard = self.queue_for(cluster, Some(user)).lock_owned().await;
        let cluster_guard = self.queue_for(cluster, None).lock_owned().await;
        QueueGuard { _cluster_guard: cluster_guard, _user_guard: user_guard }
    }

    fn queue_for(&self, cluster: &ClusterId, user: Option<&str>) -> Arc<FifoQueue> {
        let mut queues = self.lines.lock();
        // Drop unused queues.
        queues.retain(|_, queue| queue.strong_count() > 0);
        let entry = queues.entry((cluster.clone(), user.map(str::to_owned))).or_default();
        entry.upgrade().unwrap_or_else(|| {
            let queue = Arc::default();
            *entry = Arc::downgrade(&queue);
            queue
        })
    }
}

/// Coalesces requests for a quick probe of all hosts into shared rounds.
#[derive(Debug, Default)]
pub(crate) struct ProbeRounds {
    /// When the last round began, by the monotonic clock.
    last_ms: tokio::sync::Mutex<u64>,
}

impl ProbeRounds {
    /// Waits for a round that begins after now, and returns when it began.
    pub(crate) async fn join(&self, begin: impl FnOnce()) -> u64 {
        let requested_ms = monotonic_ms();
        let mut last_ms = self.last_ms.lock().await;
        if *last_ms <= requested_ms {
            let remaining_ms = (*last_ms + ROUND_GAP_MS).saturating_sub(requested_ms);
            tokio::time::sleep(Duration::from_millis(remaining_ms)).await;
            *last_ms = monotonic_ms();
            begin();
        }
        *last_ms
    }
}
