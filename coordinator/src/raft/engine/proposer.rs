//! Batches concurrently proposed commands into one log entry.

use std::time::Duration;

use grayfin_coordinator_core::{Response, StampedCmd};
use openraft::{
    RaftMetrics,
    error::{ClientWriteError, ForwardToLeader, RaftError},
};
use tokio::sync::{mpsc, oneshot, watch};

use super::step_down::StepDown;
use crate::raft::{self, Batch, NodeInfo, Raft, StoreRefusal, TypeConfig};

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
const QUORUM_AGE_MAX_MS: u64 = 5_000;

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
    pub(super) fn start(raft: Raft, step_down: StepDown) -> Self {
        let (queue, mut receiver) = mpsc::channel::<QueuedProposal>(QUEUE);
        tokio::spawn(async move {
            let mut proposals = Vec::with_capacity(BATCH_MAX);
            while receiver.recv_many(&mut proposals, BATCH_MAX).await > 0 {
                while !proposals.is_empty() {
                    let (commands, responders) = take_batch(&mut proposals);
                    if !responders.is_empty() {
                        send_responses(write(&raft, &step_down, commands).await, responders);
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

/// Writes one entry. Fail points let a test kill the process before and after the write.
async fn write(raft: &Raft, step_down: &StepDown, commands: Vec<StampedCmd>) -> ProposalResult {
    let kinds: Vec<&str> = commands.iter().map(|it| it.cmd.kind()).collect();
    raft::hit_commit_points(&kinds, "before");
    match await_write(raft.client_write(Batch { commands }), raft.metrics()).await {
        Ok(result) => {
            let response = result.map_err(write_refusal)?;
            raft::hit_commit_points(&kinds, "after");
            Ok(response.data.responses)
        }
        Err(Unanswered::NoQuorum) => Err(StoreRefusal::NoQuorum),
        Err(Unanswered::Stuck) => {
            tracing::error!("this coordinator cannot record commands, and gives up the lead");
            step_down.run().await.ok();
            Err(StoreRefusal::NoQuorum)
        }
    }
}

/// Why the outcome of a write is unknown.
#[derive(Debug, PartialEq, Eq)]
enum Unanswered {
    /// The term has ended, or nobody else could lead either.
    NoQuorum,
    /// This coordinator leads, and a majority answers it.
    Stuck,
}

/// Bounds the wait for a write: openraft never answers one whose entry a snapshot has replaced.
async fn await_write<T>(
    write: impl Future<Output = T>,
    mut metrics: watch::Receiver<RaftMetrics<u64, NodeInfo>>,
) -> Result<T, Unanswered> {
    let term = metrics.borrow().current_term;
    let has_term_ended = async { metrics.wait_for(|it| it.current_term != term).await.is_ok() };
    tokio::select! {
        biased;
        result = write => return Ok(result),
        true = has_term_ended => return Err(Unanswered::NoQuorum),
        () = tokio::time::sleep(WRITE_MAX) => {}
    }

    let latest = metrics.borrow();
    let has_peers = latest.membership_config.membership().voter_ids().count() > 1;
    let has_quorum = latest.millis_since_quorum_ack.is_some_and(|it| it <= QUORUM_AGE_MAX_MS);
    Err(if has_peers && has_quorum { Unanswered::Stuck } else { Unanswered::NoQuorum })
}

/// openraft's result for an entry that was applied or refused.
pub(super) type WriteResponse = Result<
    openraft::raft::ClientWriteResponse<TypeConfig>,
    RaftError<u64, ClientWriteError<u64, NodeInfo>>,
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
    error: RaftError<u64, ClientWriteError<u64, NodeInfo>>,
) -> StoreRefusal {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => {
            not_leader_refusal(forward)
        }
        RaftError::APIError(ClientWriteError::ChangeMembershipError(error)) => {
            StoreRefusal::Group(error.to_string())
        }
        RaftError::Fatal(fatal) => StoreRefusal::Stopped(fatal.to_string()),
    }
}

/// The refusal that names the current leader, if known.
pub(super) fn not_leader_refusal(forward: ForwardToLeader<u64, NodeInfo>) -> StoreRefusal {
    let address = forward.leader_node.map(|node| node.address);
    StoreRefusal::NotLeader { leader: forward.leader_id.zip(address) }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, future::pending, sync::Arc};

    use openraft::{Membership, StoredMembership};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_unanswered_write_costs_the_lead_only_if_another_coordinator_could_take_it() {
        for (voters, quorum_age_ms, expected) in [
            (3, 100, Unanswered::Stuck),
            (3, 19_000, Unanswered::NoQuorum),
            (1, 0, Unanswered::NoQuorum),
        ] {
            let membership = Membership::new(vec![BTreeSet::from_iter(1..=voters)], None);
            let (_sender, metrics) = watch::channel(RaftMetrics {
                membership_config: Arc::new(StoredMembership::new(None, membership)),
                millis_since_quorum_ack: Some(quorum_age_ms),
                ..RaftMetrics::new_initial(1)
            });
            assert_eq!(await_write(pending::<()>(), metrics).await, Err(expected));
        }
    }
}
