//! Batches concurrently proposed commands into one log entry.

use std::time::Duration;

use grayfin_coordinator_core::{Response, StampedCmd};
use grayfin_proto::net::client::error_chain;
use openraft::{
    Instant, RaftMetrics,
    errors::{ChangeMembershipError, ClientWriteError, ForwardReason, ForwardToLeader, RaftError},
    rt::WatchReceiver,
};
use tokio::sync::{mpsc, oneshot};

use super::transfer::LeaderTransfer;
use crate::raft::{self, Batch, Raft, StateMachine, StoreRefusal, TypeConfig};

/// The maximum number of commands in one entry, unless a single proposal has more. 256 reports of 1
/// KiB stay far below what one append carries.
const BATCH_MAX: usize = 256;

/// Queue capacity; beyond it, proposers get backpressure.
const QUEUE: usize = 1024;

/// Timeout of a proposal: openraft itself waits forever without a quorum. The longest failover with
/// the default timing takes about 3 s.
const PROPOSE_MAX: Duration = Duration::from_secs(5);

/// Timeout of one entry, whose callers have long given up. A large one may cross a slow link.
const WRITE_MAX: Duration = Duration::from_secs(20);

/// A majority that has answered within this time could elect another leader.
const QUORUM_AGE_MAX: Duration = Duration::from_secs(5);

/// The delay between attempts while the leader accepts no entry.
const RETRY_DELAY: Duration = Duration::from_millis(10);

pub(crate) type ProposalResult = Result<Vec<Response>, StoreRefusal>;
type QueuedProposal = (Vec<StampedCmd>, oneshot::Sender<ProposalResult>);

/// The number of commands in a proposal, and the channel for their responses.
type Responder = (usize, oneshot::Sender<ProposalResult>);

/// Handle to the proposer task, which exits when its last handle is dropped.
#[derive(Debug, Clone)]
pub(crate) struct Proposer {
    queue: mpsc::Sender<QueuedProposal>,
}

impl Proposer {
    /// Starts the task that writes queued proposals to the Raft log in batches.
    pub(super) fn start(raft: Raft, transfer: LeaderTransfer, machine: StateMachine) -> Self {
        let (queue, mut receiver) = mpsc::channel::<QueuedProposal>(QUEUE);
        tokio::spawn(async move {
            let mut proposals = Vec::with_capacity(BATCH_MAX);
            while receiver.recv_many(&mut proposals, BATCH_MAX).await > 0 {
                while !proposals.is_empty() {
                    let (commands, responders) = take_batch(&mut proposals);
                    if !responders.is_empty() {
                        let result = write_commands(&raft, &transfer, &machine, commands).await;
                        send_responses(result, responders);
                    }
                }
            }
        });
        Self { queue }
    }

    /// Proposes commands and waits for the responses from applying them.
    pub(crate) async fn commit(&self, commands: Vec<StampedCmd>) -> ProposalResult {
        let (sender, receiver) = oneshot::channel();
        let stopped = || StoreRefusal::Stopped("the proposer has ended".to_owned());
        let work = async {
            self.queue.send((commands, sender)).await.map_err(|_| stopped())?;
            receiver.await.map_err(|_| stopped())?
        };
        tokio::time::timeout(PROPOSE_MAX, work).await.unwrap_or(Err(StoreRefusal::NoQuorum))
    }
}

/// Takes the commands for one entry. Many queue up when host agents reconnect after a while and
/// send their reports.
pub(super) fn take_batch(proposals: &mut Vec<QueuedProposal>) -> (Vec<StampedCmd>, Vec<Responder>) {
    let mut command_count = 0;
    let mut fitting_proposals: usize = 0;
    for (commands, _) in &*proposals {
        command_count += commands.len();
        if command_count > BATCH_MAX {
            break;
        }
        fitting_proposals += 1;
    }
    // An oversized proposal forms a batch of its own.
    let batch_len = fitting_proposals.max(1);

    let mut commands = Vec::new();
    let mut responders = Vec::new();
    for (proposal, sender) in proposals.drain(..batch_len) {
        // A caller that timed out was told that the outcome is unknown, so its commands are better
        // dropped.
        if !sender.is_closed() {
            responders.push((proposal.len(), sender));
            commands.extend(proposal);
        }
    }
    (commands, responders)
}

/// Writes commands, after a change of the format preceded by the digest of the state.
async fn write_commands(
    raft: &Raft,
    transfer: &LeaderTransfer,
    machine: &StateMachine,
    commands: Vec<StampedCmd>,
) -> ProposalResult {
    let stopped = |error| StoreRefusal::Stopped(error_chain(&error));
    // A digest is void if another entry has come before it.
    while let Some(digest) = machine.pending_digest().await.map_err(stopped)? {
        write(raft, transfer, Batch { commands: Vec::new(), digest: Some(digest) }).await?;
    }
    // That entry may have been the digest of an earlier leader.
    if machine.health().borrow().differs {
        return Err(StoreRefusal::NotLeader { leader: None });
    }
    write(raft, transfer, commands.into()).await
}

/// Writes one entry. Fail points let a test kill the process before and after the write.
async fn write(raft: &Raft, transfer: &LeaderTransfer, batch: Batch) -> ProposalResult {
    let kinds: Vec<&str> = batch.commands.iter().map(|it| it.cmd.kind()).collect();
    raft::hit_commit_points(&kinds, "before");
    let write = write_when_ready(RETRY_DELAY, || raft.client_write(batch.clone()));
    let Ok(result) = tokio::time::timeout(WRITE_MAX, write).await else {
        let could_be_replaced = has_live_peers(&raft.metrics().borrow_watched());
        if could_be_replaced {
            tracing::error!("this coordinator cannot record commands, and gives up the lead");
            transfer.run().await.ok();
        }
        return Err(StoreRefusal::NoQuorum);
    };
    let response = result.map_err(write_refusal)?;
    raft::hit_commit_points(&kinds, "after");
    Ok(response.data.responses)
}

/// Repeats a write that the leader has turned away before appending it: its quorum is late, or it
/// has only just been elected.
pub(super) async fn write_when_ready<F: Future<Output = WriteResponse>>(
    retry_delay: Duration,
    write: impl Fn() -> F,
) -> WriteResponse {
    let deadline = tokio::time::Instant::now() + PROPOSE_MAX;
    loop {
        match write().await {
            Err(RaftError::APIError(
                ClientWriteError::ForwardToLeader(ForwardToLeader {
                    reason: ForwardReason::LeaseExpired,
                    ..
                })
                | ClientWriteError::ChangeMembershipError(
                    ChangeMembershipError::UncommittedLeaderLog(_),
                ),
            )) if tokio::time::Instant::now() < deadline => {}
            result => return result,
        }
        tokio::time::sleep(retry_delay).await;
    }
}

/// Whether this coordinator leads other voters, and a majority answers it.
fn has_live_peers(metrics: &RaftMetrics<TypeConfig>) -> bool {
    metrics.membership_config.membership().voter_ids().count() > 1
        && metrics.last_quorum_acked.is_some_and(|at| at.elapsed() <= QUORUM_AGE_MAX)
}

/// openraft's result for an entry that was applied or refused.
pub(super) type WriteResponse = Result<
    openraft::raft::ClientWriteResponse<TypeConfig>,
    RaftError<TypeConfig, ClientWriteError<TypeConfig>>,
>;

fn send_responses(result: ProposalResult, responders: Vec<Responder>) {
    let mut responses = result.map(Vec::into_iter);
    for (count, sender) in responders {
        let own = responses.as_mut().map(|all| all.take(count).collect());
        // The caller may have stopped waiting.
        drop(sender.send(own.map_err(|refusal| refusal.clone())));
    }
}

/// Converts openraft's write error into a refusal.
pub(super) fn write_refusal(
    error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>,
) -> StoreRefusal {
    match error {
        // Another leader may still commit a discarded entry.
        RaftError::APIError(
            ClientWriteError::LogEntryDiscarded(_)
            | ClientWriteError::ForwardToLeader(ForwardToLeader {
                reason: ForwardReason::LeaseExpired,
                ..
            }),
        ) => StoreRefusal::NoQuorum,
        RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => {
            not_leader_refusal(forward)
        }
        RaftError::APIError(
            error @ (ClientWriteError::ChangeMembershipError(_)
            | ClientWriteError::PreconditionFailed(_)),
        ) => StoreRefusal::Group(error.to_string()),
        RaftError::Fatal(fatal) => StoreRefusal::Stopped(fatal.to_string()),
    }
}

/// The refusal that names the current leader, if known.
pub(super) fn not_leader_refusal(forward: ForwardToLeader<TypeConfig>) -> StoreRefusal {
    // The successor that a transfer names may never lead.
    let node = forward.leader_node.filter(|_| forward.reason != ForwardReason::LeadershipTransfer);
    let address = node.map(|node| node.address);
    StoreRefusal::NotLeader { leader: forward.leader_id.zip(address) }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use openraft::{Membership, StoredMembership, type_config::TypeConfigExt};

    use super::*;

    #[test]
    fn an_unanswered_write_costs_the_lead_only_if_another_coordinator_could_take_it() {
        for (voters, quorum_age_ms, expected) in [(3, 100, true), (3, 19_000, false), (1, 0, false)]
        {
            let membership = Membership::new_with_defaults(vec![(1..=voters).collect()], []);
            let acknowledged_at = TypeConfig::now() - Duration::from_millis(quorum_age_ms);
            let mut metrics = RaftMetrics::new_initial(1);
            metrics.membership_config = Arc::new(StoredMembership::new(None, membership));
            metrics.last_quorum_acked = Some(acknowledged_at.into());
            assert_eq!(has_live_peers(&metrics), expected);
        }
    }
}
