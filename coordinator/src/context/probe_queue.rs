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

/// The minimum gap between the starts of two rounds of quick probes: each probe puts load on the database hosts.
const ROUND_GAP_MS: u64 = 200;

/// Tokio's mutex is fair, so it serves as a queue.
type FifoQueue = tokio::sync::Mutex<()>;

/// One queue per cluster, and one per user and cluster.
type FairQueues = BTreeMap<(ClusterId, Option<String>), Weak<FifoQueue>>;

/// Fair queueing of deep probes. Each user first waits in a queue of their own, so others wait for one probe of theirs
/// at most.
#[derive(Debug, Default)]
pub(crate) struct ProbeQueue {
    pub(super) lines: Mutex<FairQueues>,
}

/// Holds the head of a [`ProbeQueue`] until it is dropped.
#[derive(Debug)]
pub(crate) struct QueueGuard {
    _of_cluster: OwnedMutexGuard<()>,
    _of_person: OwnedMutexGuard<()>,
}

impl ProbeQueue {
    /// Waits for this user's turn to probe a cluster.
    pub(crate) async fn acquire(&self, cluster: &ClusterId, person: &str) -> QueueGuard {
        let of_person = self.queue_for(cluster, Some(person)).lock_owned().await;
        let of_cluster = self.queue_for(cluster, None).lock_owned().await;
        QueueGuard { _of_cluster: of_cluster, _of_person: of_person }
    }

    fn queue_for(&self, cluster: &ClusterId, person: Option<&str>) -> Arc<FifoQueue> {
        let mut lines = self.lines.lock();
        // Drop unused queues.
        lines.retain(|_, line| line.strong_count() > 0);
        let line = lines.entry((cluster.clone(), person.map(str::to_owned))).or_default();
        line.upgrade().unwrap_or_else(|| {
            let new = Arc::default();
            *line = Arc::downgrade(&new);
            new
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
        let asked_ms = monotonic_ms();
        let mut last_ms = self.last_ms.lock().await;
        if *last_ms <= asked_ms {
            let left_ms = (*last_ms + ROUND_GAP_MS).saturating_sub(asked_ms);
            tokio::time::sleep(Duration::from_millis(left_ms)).await;
            *last_ms = monotonic_ms();
            begin();
        }
        *last_ms
    }
}
