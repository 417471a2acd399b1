//! Giving up the lead. The engine has no leadership transfer, so the leader goes silent and accepts
//! nothing until the others time out and elect a new one. It costs as much as a failover.

use std::time::Duration;

use tokio::sync::watch;

use crate::raft::{Raft, StoreRefusal};

#[derive(Clone)]
pub(super) struct StepDown {
    pub(super) raft: Raft,
    /// True while this coordinator steps down.
    pub(super) is_active: watch::Sender<bool>,
    /// Another leader is elected within this time.
    pub(super) limit: Duration,
}

impl StepDown {
    pub(super) async fn run(&self) -> Result<(), StoreRefusal> {
        let Self { raft, is_active, limit } = self.clone();
        // A separate task: the caller may be cancelled, and the silence must end in any case.
        let task = tokio::spawn(async move {
            let mut metrics = raft.metrics();
            is_active.send_replace(true);
            let new_leader = metrics.wait_for(|m| m.current_leader.is_some_and(|it| it != m.id));
            let is_replaced = tokio::time::timeout(limit, new_leader).await.is_ok();
            is_active.send_replace(false);
            is_replaced
        });

        match task.await {
            Ok(true) => Ok(()),
            Ok(false) => Err(StoreRefusal::Group(
                "no other coordinator took over in time; this one still leads".to_owned(),
            )),
            Err(error) => Err(StoreRefusal::Stopped(error.to_string())),
        }
    }
}
