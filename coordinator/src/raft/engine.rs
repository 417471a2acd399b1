//! The store on the Raft engine.

mod proposer;
mod repair;
mod transfer;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    path::Path,
    sync::Arc,
    time::Duration,
};

use grayfin_coordinator_core::{Response, StampedCmd, State, apply::Violation};
use grayfin_proto::net::client::{ConnectError, error_chain};
use grayfin_types::{Code, RolloutId, Seq, Term};
use openraft::{
    ChangeMembers, Config, Membership, RaftMetrics, ReadPolicy, ServerState, SnapshotPolicy,
    errors::{LinearizableReadError, RaftError},
    rt::WatchReceiver,
};
use tokio::{
    sync::{Mutex, watch},
    task::JoinSet,
    time::Instant,
};

pub(crate) use self::proposer::Proposer;
use self::proposer::{WriteResponse, not_leader_refusal, write_refusal, write_when_ready};
use crate::raft::{
    Error, Leadership, LogId, Member, MembershipChange, NodeInfo, Raft, SnapshotMeta, Store,
    StoreRefusal, StoredEvent, TypeConfig,
    database::SqliteFile,
    log::LogStore,
    network::Network,
    run_blocking, startup,
    state_machine::{Health, StateMachine},
};

/// Entries between two snapshots. A rollout of 100 hosts creates some 5,000; its snapshot takes a
/// few megabytes.
const SNAPSHOT_EVERY: u64 = 5_000;

/// Entries retained after a snapshot, for a peer that was briefly disconnected.
const KEPT_AFTER_SNAPSHOT: u64 = 1_000;

/// The timeout for confirming leadership: a heartbeat round trip to a quorum.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

/// The delay between attempts to confirm leadership.
const CONFIRM_RETRY_DELAY: Duration = Duration::from_millis(50);

/// How long a group of one may take to elect itself at the start; it needs 3 to 95 ms.
const SELF_ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout for the state machine to apply a committed entry.
const APPLY_MAX: Duration = Duration::from_secs(5);

/// The options for opening the store.
#[derive(Debug, Clone)]
pub struct Options {
    /// This coordinator's id.
    pub id: u64,
    /// The address at which others reach it.
    pub address: String,
    /// Certificate files for calls to the others.
    pub tls: grayfin_proto::tls::certificate_files::TlsFiles,
    /// Heartbeat interval and election timeouts.
    pub timing: crate::config::RaftConfig,
    /// If set, an empty directory becomes a group of one; otherwise the coordinator waits to be
    /// added to a group. A state that was restored, or continues alone, becomes a group of one
    /// in any case.
    pub bootstrap: bool,
}

/// The [`Store`] on openraft. Clones share it.
#[derive(Clone)]
pub struct ReplicatedStore {
    id: u64,
    instance: String,
    raft: Raft,
    log: LogStore,
    machine: StateMachine,
    network: Network,
    proposer: Proposer,
    leadership: watch::Receiver<Leadership>,
    transfer: transfer::LeaderTransfer,
    /// How many snapshots are being received.
    incoming_snapshots: watch::Sender<usize>,
    /// A learner has caught up when it lags by at most this.
    lag_max: Duration,
    /// Held while a member is repaired from here.
    repair_lock: Arc<Mutex<()>>,
    /// Ends its task when the last clone is dropped.
    _repair_requests: Arc<JoinSet<()>>,
}

/// Keeps this coordinator from calling an election until it is dropped.
#[derive(Debug)]
pub(crate) struct ElectionGuard(watch::Sender<usize>);

impl Drop for ElectionGuard {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

impl fmt::Debug for ReplicatedStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReplicatedStore")
            .field("id", &self.id)
            .field("instance", &self.instance)
            .finish_non_exhaustive()
    }
}

impl ReplicatedStore {
    /// Opens and verifies log and state in a directory, without starting anything.
    pub fn open_files(dir: &Path) -> Result<(LogStore, StateMachine, String), Error> {
        let file = Arc::new(SqliteFile::open(dir)?);
        let machine = StateMachine::load(Arc::clone(&file))?;
        let log = LogStore::open(dir, Arc::clone(&file), machine.clone())?;
        log.upgrade_format()?;
        Ok((log, machine, file.instance().to_owned()))
    }

    /// Opens the store and starts the engine.
    pub async fn open(dir: &Path, options: &Options) -> Result<Self, Error> {
        let dir = dir.to_owned();
        let id = options.id;
        let address = options.address.clone();
        let (log, machine, local_node) = run_blocking(move || {
            let (log, machine, instance) = Self::open_files(&dir)?;
            let local_node = NodeInfo { address, instance };
            startup::purge_first_entry(&log, &machine, (id, local_node.clone()))?;
            Ok((log, machine, local_node))
        })
        .await?;

        let instance = local_node.instance.clone();
        let network = Network::new(options.tls.clone(), instance.clone(), machine.clone());
        let engine_error = |e: &dyn fmt::Display| Error::Engine(e.to_string());
        let config = Arc::new(engine_config(options.timing)?);
        let raft = Raft::new(id, config, network.clone(), log.clone(), machine.clone())
            .await
            .map_err(|e| engine_error(&e))?;
        if options.bootstrap && !raft.is_initialized().await.map_err(|e| engine_error(&e))? {
            raft.initialize(BTreeMap::from([(id, local_node)]))
                .await
                .map_err(|e| engine_error(&e))?;
            tracing::info!(coordinator = id, "formed a group of one");
        }

        let transfer =
            transfer::LeaderTransfer { raft: raft.clone(), resigned_term: watch::channel(None).0 };
        let incoming_snapshots = watch::channel(0).0;
        let leadership = track_leadership(
            id,
            &raft,
            transfer.resigned_term.subscribe(),
            incoming_snapshots.subscribe(),
            machine.health(),
        );
        let mut repair_requests = JoinSet::new();
        repair_requests.spawn(repair::request_when_needed(
            raft.clone(),
            network.clone(),
            machine.health(),
        ));
        let store = Self {
            id,
            instance,
            proposer: Proposer::start(raft.clone(), transfer.clone(), machine.clone()),
            transfer,
            raft,
            log,
            machine,
            network,
            leadership,
            incoming_snapshots,
            lag_max: Duration::from_millis(options.timing.election_min_ms),
            repair_lock: Arc::default(),
            _repair_requests: Arc::new(repair_requests),
        };
        store.await_self_election().await?;
        Ok(store)
    }

    /// In a group of one, waits until this coordinator leads, so that its first caller is not
    /// turned away. In a larger group it returns at once, because the others may be down.
    async fn await_self_election(&self) -> Result<(), Error> {
        let voters = self
            .raft
            .with_raft_state(|state| {
                state.membership_state.effective().voter_ids().collect::<Vec<_>>()
            })
            .await
            .map_err(|e| Error::Engine(e.to_string()))?;
        if voters != [self.id] || !can_start_election(*self.machine.health().borrow(), true) {
            return Ok(());
        }

        let mut leadership = self.leadership.clone();
        let elected = leadership.wait_for(|l| l.leads || l.fatal.is_some());
        match tokio::time::timeout(SELF_ELECTION_TIMEOUT, elected).await {
            Ok(Ok(current)) => match &current.fatal {
                Some(why) => Err(Error::Engine(why.clone())),
                None => Ok(()),
            },
            Ok(Err(_)) => Err(Error::Engine("it ended at once".to_owned())),
            Err(_) => Err(Error::Engine("a group of one did not elect itself".to_owned())),
        }
    }

    /// Returns the engine, for the group's service.
    pub const fn raft(&self) -> &Raft {
        &self.raft
    }

    /// Returns the random id of the state directory.
    pub fn instance(&self) -> &str {
        &self.instance
    }

    /// Returns the ids of the members as applied here: a change that is not yet committed is not
    /// seen.
    pub fn applied_members(&self) -> Vec<u64> {
        self.machine.members()
    }

    /// Stops the engine and persists the current state.
    pub async fn close(&self) -> Result<(), Error> {
        self.raft.shutdown().await.map_err(|e| Error::Engine(e.to_string()))?;
        let log = self.log.clone();
        let machine = self.machine.clone();
        // The engine's last commits may not have been applied yet.
        let committed = run_blocking(move || log.committed()).await?;
        tokio::time::timeout(APPLY_MAX, machine.wait_applied(committed)).await.ok().transpose()?;
        run_blocking(move || machine.flush(&[])).await
    }

    /// Call this while a snapshot is being received. On a slow link heartbeats queue behind it, and
    /// an election would restart the transfer.
    pub(crate) fn suspend_elections(&self) -> ElectionGuard {
        self.incoming_snapshots.send_modify(|count| *count += 1);
        ElectionGuard(self.incoming_snapshots.clone())
    }

    /// Whether this coordinator's state is complete enough to lead a group.
    pub(crate) fn may_lead(&self) -> bool {
        can_start_election(*self.machine.health().borrow(), false)
    }

    /// Returns the entry that a candidate's log must reach for this coordinator's vote, if its own
    /// log is too short to tell.
    pub(crate) fn missing_entry(&self) -> Option<LogId> {
        self.machine.health().borrow().missing
    }

    /// Records that another member descends from a restore. All members must then descend from it.
    pub(crate) async fn record_restored_peer(&self) -> Result<(), Error> {
        if !self.machine.may_be_diverged() {
            return Ok(());
        }
        let machine = self.machine.clone();
        run_blocking(move || machine.mark_diverged()).await
    }

    /// Replaces this coordinator's state with the snapshot of an intact member.
    pub(crate) async fn accept_repair(
        &self,
        meta: SnapshotMeta,
        data: Vec<u8>,
    ) -> Result<(), Error> {
        let log = self.log.clone();
        let machine = self.machine.clone();
        // If the state machine is still behind, the repair reports that.
        drop(tokio::time::timeout(APPLY_MAX, machine.wait_applied(meta.last_log_id)).await);
        // As at the start of a restored coordinator, and before this one can lead: see
        // `startup::purge_first_entry`.
        self.purge_first_entry().await.map_err(Error::Engine)?;
        run_blocking(move || machine.repair(&log, &meta, &data)).await
    }

    async fn purge_first_entry(&self) -> Result<(), String> {
        let wait = || self.raft.wait(Some(CATCH_UP_TIMEOUT));
        if self.raft.metrics().borrow_watched().purged.is_some() || self.machine.applied().is_none()
        {
            return Ok(());
        }
        self.raft.trigger().snapshot().await.map_err(|e| e.to_string())?;
        wait().metrics(|m| m.snapshot.is_some(), "snapshot").await.map_err(|e| e.to_string())?;
        self.raft.trigger().purge_log(0).await.map_err(|e| e.to_string())
    }
}

#[tonic::async_trait]
impl Store for ReplicatedStore {
    fn id(&self) -> u64 {
        self.id
    }

    async fn commit(&self, commands: Vec<StampedCmd>) -> Result<Vec<Response>, StoreRefusal> {
        self.ensure_active()?;
        self.proposer.commit(commands).await
    }

    async fn ensure_linearizable(&self) -> Result<(), StoreRefusal> {
        // A diverged leader must not contact followers: that resets their election timers.
        self.ensure_active()?;
        let confirmation = async {
            loop {
                match self.raft.ensure_linearizable(ReadPolicy::ReadIndex).await {
                    // On a busy machine a response can be late: retry.
                    Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
                        tokio::time::sleep(CONFIRM_RETRY_DELAY).await;
                    }
                    other => return other,
                }
            }
        };

        match tokio::time::timeout(CONFIRM_TIMEOUT, confirmation).await {
            // What was applied meanwhile may have shown that the state differs.
            Ok(Ok(_)) => self.ensure_active(),
            Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward)))) => {
                Err(not_leader_refusal(forward))
            }
            Ok(Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)))) | Err(_) => {
                Err(StoreRefusal::NoQuorum)
            }
            Ok(Err(RaftError::Fatal(fatal))) => Err(StoreRefusal::Stopped(fatal.to_string())),
        }
    }

    fn state(&self) -> Arc<State> {
        self.machine.state()
    }

    fn stored_events_from(
        &self,
        rollout: &RolloutId,
        from: Seq,
        max: usize,
    ) -> Result<Vec<StoredEvent>, Error> {
        self.machine.stored_events_from(rollout, from, max)
    }

    fn has_event_signed_with(&self, serial: &str) -> Result<bool, Error> {
        self.machine.has_event_signed_with(serial)
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.machine.changes()
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    fn violations(&self) -> watch::Receiver<Vec<Violation>> {
        self.machine.violations()
    }

    fn is_diverged(&self) -> bool {
        self.machine.health().borrow().diverged
    }

    fn state_differs(&self) -> bool {
        self.machine.health().borrow().differs
    }

    fn members(&self) -> Vec<Member> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership();
        let voters: Vec<u64> = membership.voter_ids().collect();
        let last_index = metrics.last_log_index.unwrap_or(0);
        let lag_of = |id: &u64| {
            let replication = metrics.replication.as_ref()?;
            if *id == self.id {
                return Some(0);
            }
            let matched = replication.get(id).copied().flatten().map_or(0, |log_id| log_id.index);
            Some(last_index.saturating_sub(matched))
        };

        membership
            .nodes()
            .map(|(id, node)| Member {
                id: *id,
                address: node.address.clone(),
                instance: node.instance.clone(),
                voter: voters.contains(id),
                behind: lag_of(id),
            })
            .collect()
    }

    fn membership_index(&self) -> u64 {
        self.machine.membership_index()
    }

    async fn change_membership(&self, change: MembershipChange) -> Result<(), StoreRefusal> {
        self.run_change(change).await
    }
}

fn engine_config(timing: crate::config::RaftConfig) -> Result<Config, Error> {
    Config {
        cluster_name: "grayfin".to_owned(),
        heartbeat_interval: timing.heartbeat_ms,
        election_timeout_min: timing.election_min_ms,
        election_timeout_max: timing.election_max_ms,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(SNAPSHOT_EVERY),
        max_in_snapshot_log_to_keep: KEPT_AFTER_SNAPSHOT,
        purge_batch_size: 256,
        // Disabled until `track_leadership` has seen that the state is healthy enough to lead.
        enable_elect: false,
        // A restarted leader would campaign at once, whatever its state.
        enable_leader_restore: Some(false),
        // There is one write at a time, so nothing would join its batch.
        broadcast_submitted_on_append: Some(true),
        ..Config::default()
    }
    .validate()
    .map_err(|e| Error::Engine(e.to_string()))
}

/// Whether a coordinator may start an election. One without a group id may only if it is `alone`:
/// it founds the group.
const fn can_start_election(health: Health, alone: bool) -> bool {
    !health.needs_repair() && health.missing.is_none() && (health.founded || alone)
}

/// Derives the leadership from the engine's metrics, filtering out their many other changes. This
/// is also the only place that enables or disables the engine's elections and heartbeats.
fn track_leadership(
    id: u64,
    raft: &Raft,
    mut resigned_term: watch::Receiver<Option<u64>>,
    mut incoming_snapshots: watch::Receiver<usize>,
    mut health: watch::Receiver<Health>,
) -> watch::Receiver<Leadership> {
    let (raft, mut metrics) = (raft.clone(), raft.metrics());
    let (sender, receiver) = watch::channel(Leadership::default());
    tokio::spawn(async move {
        let mut was_diverged = false;
        loop {
            let current = {
                let health = *health.borrow_and_update();
                let has_just_diverged = health.diverged && !was_diverged;
                was_diverged = health.diverged;
                if has_just_diverged {
                    tracing::error!(code = %Code::StateDiverged, "this coordinator lacks the state that was restored before it was added, and does not lead: `grayfin coordinator status` names the repair");
                }

                let is_receiving = *incoming_snapshots.borrow_and_update() > 0;
                let latest = metrics.borrow_and_update();
                let is_alone = latest.membership_config.membership().voter_ids().eq([id]);
                let may_elect = !is_receiving && can_start_election(health, is_alone);
                // Each setter makes the engine publish its metrics, which would wake this loop again.
                let config = raft.runtime_config();
                if config.is_heartbeat_enabled() == health.needs_repair() {
                    config.heartbeat(!health.needs_repair());
                }
                if config.is_elect_enabled() != may_elect {
                    config.elect(may_elect);
                }

                let has_resigned = *resigned_term.borrow_and_update() == Some(latest.current_term);
                leadership_from_metrics(id, &latest, health.needs_repair() || has_resigned)
            };

            sender.send_if_modified(|last| {
                let changed = *last != current;
                *last = current;
                changed
            });

            let changed = tokio::select! {
                changed = metrics.changed() => changed,
                // These senders live as long as the store; once they are gone, only the engine's end is awaited.
                Ok(()) = resigned_term.changed() => Ok(()),
                Ok(()) = incoming_snapshots.changed() => Ok(()),
                Ok(()) = health.changed() => Ok(()),
                () = sender.closed() => return,
            };
            if changed.is_err() {
                sender.send_if_modified(record_engine_exit);
                return;
            }
        }
    });
    receiver
}

/// The leadership as coordinator `id` sees it. It is passive if it has resigned or needs a repair.
fn leadership_from_metrics(
    id: u64,
    metrics: &RaftMetrics<TypeConfig>,
    is_passive: bool,
) -> Leadership {
    let address_of = |leader: u64| {
        let node = metrics.membership_config.membership().get_node(&leader);
        node.map_or_else(String::new, |node| node.address.clone())
    };
    let fatal = metrics.running_state.as_ref().err().map(ToString::to_string);
    let is_elected = metrics.state == ServerState::Leader && metrics.current_leader == Some(id);
    // A passive coordinator never names itself as the leader.
    let leader = metrics.current_leader.filter(|leader| !is_passive || *leader != id);
    Leadership {
        leads: fatal.is_none() && !is_passive && is_elected,
        term: Term(metrics.current_term),
        leader: leader.map(|leader| (leader, address_of(leader))),
        fatal,
    }
}

/// Records that the engine has exited, so this coordinator is not the leader. Returns whether that
/// is news: an exit with an error was reported before.
fn record_engine_exit(leadership: &mut Leadership) -> bool {
    let is_unreported = leadership.fatal.is_none();
    leadership.leads = false;
    if is_unreported {
        leadership.fatal = Some("the Raft engine has ended".to_owned());
    }
    is_unreported
}

/// A new member must catch up within this time. Otherwise it stays a learner, and replication
/// continues.
const CATCH_UP_TIMEOUT: Duration = Duration::from_mins(1);

/// Quorums of both the old and the new membership must agree within this time.
const CHANGE_MAX: Duration = Duration::from_secs(10);

/// The engine logs each refused attempt as an error.
const CHANGE_RETRY_DELAY: Duration = Duration::from_millis(500);

impl ReplicatedStore {
    /// Refuses everything while this coordinator's state needs a repair.
    fn ensure_active(&self) -> Result<(), StoreRefusal> {
        if self.machine.health().borrow().needs_repair() {
            return Err(StoreRefusal::NotLeader {
                leader: self.leadership.borrow().leader.clone(),
            });
        }
        Ok(())
    }

    async fn run_change(&self, change: MembershipChange) -> Result<(), StoreRefusal> {
        self.ensure_active()?;
        match change {
            MembershipChange::Learn { id, address, instance } => {
                let node = NodeInfo { address, instance };
                write_membership(|| self.raft.add_learner(id, node.clone(), false)).await
            }
            MembershipChange::Vote(id) => {
                self.await_caught_up(id).await?;
                self.change_members(ChangeMembers::AddVoterIds(BTreeSet::from([id]))).await
            }
            MembershipChange::Move { id, address } => {
                let node = self.node_info(id).await?;
                let nodes = BTreeMap::from([(id, NodeInfo { address, ..node })]);
                self.change_members(ChangeMembers::SetNodes(nodes)).await
            }
            MembershipChange::Drop(id) => {
                let is_voter = self.newest_membership().await?.voter_ids().any(|voter| voter == id);
                let ids = BTreeSet::from([id]);
                self.change_members(if is_voter {
                    ChangeMembers::RemoveVoters(ids)
                } else {
                    ChangeMembers::RemoveNodes(ids)
                })
                .await
            }
            MembershipChange::TransferLeader => self.transfer.run().await,
            MembershipChange::Repair(id) => {
                let store = self.clone();
                // The repair has its own task, because on a slow link it outlasts the caller.
                let result = tokio::spawn(async move { store.repair_member(id).await }).await;
                result.map_err(|error| StoreRefusal::Stopped(error.to_string()))?
            }
        }
    }

    /// Waits until a learner keeps up with the log. A lagging voter would cost the group its
    /// quorum.
    async fn await_caught_up(&self, id: u64) -> Result<(), StoreRefusal> {
        let mut metrics = self.raft.metrics();
        // Each round waits for the log as of its start. A short round shows that little was
        // appended meanwhile.
        let rounds = async {
            loop {
                let started_at = Instant::now();
                let committed =
                    self.raft.with_raft_state(|state| state.local_committed().copied()).await;
                let committed =
                    committed.map_err(|fatal| StoreRefusal::Stopped(fatal.to_string()))?;
                let is_wait_over = |latest: &RaftMetrics<TypeConfig>| {
                    // Only a leader has replication metrics.
                    let Some(progress) = &latest.replication else { return true };
                    let last_replicated = progress.get(&id).copied().flatten();
                    last_replicated >= committed
                };
                let result = metrics.wait_until(is_wait_over).await;
                let is_still_leader = result.is_ok_and(|latest| latest.replication.is_some());
                if !is_still_leader {
                    return Err(StoreRefusal::NotLeader { leader: None });
                }
                if started_at.elapsed() <= self.lag_max {
                    return Ok(());
                }
            }
        };

        tokio::time::timeout(CATCH_UP_TIMEOUT, rounds).await.unwrap_or_else(|_| {
            Err(StoreRefusal::Group(format!(
                "coordinator {id} has not caught up within {} s, so it has no vote yet. It \
                 continues copying the state: type the command again",
                CATCH_UP_TIMEOUT.as_secs()
            )))
        })
    }

    /// Sends this coordinator's state to member `id` as a repair. One repair runs at a time.
    async fn repair_member(&self, id: u64) -> Result<(), StoreRefusal> {
        let _guard = self.repair_lock.lock().await;
        let member = self.node_info(id).await?;
        let builder = self.machine.snapshot_builder();
        if builder.differs {
            return Err(StoreRefusal::NotLeader { leader: None });
        }
        let encoded = run_blocking(move || builder.encode()).await;
        let (meta, data) = encoded.map_err(|error| StoreRefusal::Stopped(error_chain(&error)))?;
        self.network.send_repair(&member, &meta, &data).await.map_err(|status| {
            let why = ConnectError::find_in_chain(&status)
                .map_or_else(|| status.message().to_owned(), ToString::to_string);
            StoreRefusal::Group(format!("coordinator {id} was not repaired: {why}"))
        })
    }

    async fn node_info(&self, id: u64) -> Result<NodeInfo, StoreRefusal> {
        let node = self.newest_membership().await?.get_node(&id).cloned();
        node.ok_or_else(|| {
            StoreRefusal::Group(format!("there is no coordinator {id} in the group"))
        })
    }

    /// Returns the newest membership of the log, also one that is not committed yet.
    async fn newest_membership(&self) -> Result<Membership<u64, NodeInfo>, StoreRefusal> {
        self.raft
            .with_raft_state(|state| state.membership_state.effective().membership().clone())
            .await
            .map_err(|fatal| StoreRefusal::Stopped(fatal.to_string()))
    }

    async fn change_members(
        &self,
        members: ChangeMembers<u64, NodeInfo>,
    ) -> Result<(), StoreRefusal> {
        write_membership(|| self.raft.change_membership(members.clone(), false)).await
    }
}

async fn write_membership<F: Future<Output = WriteResponse>>(
    write: impl Fn() -> F,
) -> Result<(), StoreRefusal> {
    let result =
        tokio::time::timeout(CHANGE_MAX, write_when_ready(CHANGE_RETRY_DELAY, write)).await;
    let result = result.map_err(|_| StoreRefusal::NoQuorum)?;
    result.map(drop).map_err(write_refusal)
}

#[cfg(test)]
mod tests {
    use grayfin_coordinator_core::Cmd;
    use tokio::sync::oneshot;

    use super::{proposer::take_batch, *};

    #[test]
    fn an_entry_has_so_many_commands_and_those_of_one_proposer_stay_together() {
        let command = || StampedCmd::new(0, Cmd::Lease { coordinator: 1, term: Term(1) });
        let (mut taken, mut waiting) = (Vec::new(), Vec::new());
        for count in [200, 50, 7, 300, 1, 2] {
            let (answer, answered) = oneshot::channel();
            taken.push(((0..count).map(|_| command()).collect(), answer));
            waiting.push(answered);
        }
        // The last one has given up.
        waiting.pop();
        let mut sizes = Vec::new();
        while !taken.is_empty() {
            sizes.push(take_batch(&mut taken).0.len());
        }
        assert_eq!(sizes, [250, 7, 300, 1]);
    }
}
