//! Leadership transfer.

use std::time::Duration;

use openraft::{RaftMetrics, rt::WatchReceiver};
use tokio::sync::watch;

use crate::raft::{Raft, StoreRefusal, TypeConfig};

/// How long an election may take beyond its timers.
const ELECTION_MARGIN: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(super) struct LeaderTransfer {
    pub(super) raft: Raft,
    /// The latest term whose leadership was given up. The engine calls itself leader until that
    /// term ends, but refuses reads and writes.
    pub(super) resigned_term: watch::Sender<Option<u64>>,
}

impl LeaderTransfer {
    /// Hands the leadership to another voter, and waits for the next leader.
    pub(super) async fn run(&self) -> Result<(), StoreRefusal> {
        let mut metrics = self.raft.metrics();
        let before = metrics.borrow_watched().clone();
        let successor =
            choose_successor(&before).ok_or(StoreRefusal::NotLeader { leader: None })?;
        let transfer = async {
            self.raft.trigger().transfer_leader(successor).await.map_err(|e| e.to_string())?;
            self.resigned_term.send_replace(Some(before.current_term));
            let elected = metrics
                .wait_until(|m| m.current_term > before.current_term && m.current_leader.is_some());
            elected.await.map_err(|e| e.to_string())
        };

        // If the successor does not campaign, there is an ordinary election.
        let limit =
            ELECTION_MARGIN + Duration::from_millis(self.raft.config().election_timeout_max) * 4;
        match tokio::time::timeout(limit, transfer).await {
            Ok(Ok(after)) if after.current_leader != Some(after.id) => Ok(()),
            Ok(Ok(_)) => Err(StoreRefusal::Group(
                "no other coordinator took over in time; this one still leads".to_owned(),
            )),
            Ok(Err(why)) => Err(StoreRefusal::Stopped(why)),
            Err(_) => Err(StoreRefusal::NoQuorum),
        }
    }
}

/// Returns the other voter with the longest log; among equals, the one that answered last. Only a
/// leader knows it.
fn choose_successor(metrics: &RaftMetrics<TypeConfig>) -> Option<u64> {
    let (matched, acknowledged_at) = (metrics.replication.as_ref()?, metrics.heartbeat.as_ref()?);
    let others = metrics.membership_config.membership().voter_ids().filter(|id| *id != metrics.id);
    others.max_by_key(|id| {
        (matched.get(id), acknowledged_at.get(id).copied().flatten().map(|it| *it))
    })
}
