//! A member whose state differs from the leader's asks for another one.

use std::time::Duration;

use grayfin_types::Code;
use openraft::rt::WatchReceiver;
use tokio::sync::watch;

use crate::raft::{NodeInfo, Raft, network::Network, state_machine::Health};

/// The delay between two rounds of requests.
const RETRY_DELAY: Duration = Duration::from_millis(500);

pub(super) async fn request_when_needed(
    raft: Raft,
    network: Network,
    mut health: watch::Receiver<Health>,
) {
    while health.wait_for(|it| it.differs).await.is_ok() {
        tracing::warn!(code = %Code::StateDiverged, "the state differs from the leader's since the upgrade of Grayfin, and is fetched from another coordinator");
        while health.borrow().differs {
            request_from_any(&raft, &network).await;
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

async fn request_from_any(raft: &Raft, network: &Network) {
    for peer in peers(raft) {
        let Err(status) = network.request_repair(&peer).await else { return };
        tracing::debug!(%peer, error = status.message(), "request a repair");
    }
}

/// The other members, the leader first. A follower serves too: members that differ may hold the
/// longest logs, and then nobody is elected before their repair.
fn peers(raft: &Raft) -> Vec<NodeInfo> {
    let metrics = raft.metrics().borrow_watched().clone();
    let members = metrics.membership_config.membership().nodes();
    let mut peers = Vec::from_iter(members.filter(|(id, _)| **id != metrics.id));
    peers.sort_by_key(|(id, _)| Some(**id) != metrics.current_leader);
    peers.into_iter().map(|(_, node)| node.clone()).collect()
}
