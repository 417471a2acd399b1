//! The server side of the RPCs between the coordinators of a group.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

use grayfin_proto::{
    net::client::error_chain,
    tls::certificate_files,
    v1::{Empty, Introduction, Known, Sealed, group_client::GroupClient, group_server::Group},
};
use grayfin_types::{Code, Incarnation};
use openraft::{
    raft::{AppendEntriesRequest, StreamAppendResult, TransferLeaderRequest, VoteRequest},
    rt::WatchReceiver,
};
use parking_lot::{Mutex, MutexGuard};
use tokio::{sync::watch, task::JoinSet};
use tonic::{Request, Response, Status, Streaming};

use crate::{
    auth,
    context::free_bytes,
    coordinators::{probe_members, query_removal, revoked_certificates},
    raft::{
        Member, MembershipChange, NodeInfo, Raft, ReplicatedStore, Snapshot, SnapshotMeta, Store,
        TypeConfig, Vote, is_restored, network,
    },
};

/// The largest snapshot accepted; it is held in memory while it is installed.
const SNAPSHOT_MAX: usize = 1 << 30;

/// The wait for a membership change to propagate within this coordinator, which takes milliseconds.
const MEMBERSHIP_SETTLE_TIME: Duration = Duration::from_secs(2);

/// The `Group` service of this coordinator.
#[derive(Clone)]
pub struct GroupService {
    store: ReplicatedStore,
    raft: Raft,
    instance: String,
    tls: certificate_files::TlsFiles,
    state_dir: Option<std::path::PathBuf>,
    unknown_peers: Arc<UnknownPeers>,
    /// The peer that treats this coordinator as a member of a group unknown here.
    claimed_by: watch::Sender<Option<u64>>,
}

impl fmt::Debug for GroupService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GroupService").field("instance", &self.instance).finish_non_exhaustive()
    }
}

impl GroupService {
    /// Serves this store's Raft engine; `tls` is for asking the other members about an unknown
    /// peer.
    pub fn new(store: &ReplicatedStore, tls: &certificate_files::TlsFiles) -> Self {
        Self {
            store: store.clone(),
            raft: store.raft().clone(),
            instance: store.instance().to_owned(),
            tls: tls.clone(),
            state_dir: None,
            unknown_peers: Arc::default(),
            claimed_by: watch::Sender::default(),
        }
    }

    /// Tells the leader how much space is free in this directory.
    #[must_use]
    pub fn with_state_dir(self, dir: &std::path::Path) -> Self {
        Self { state_dir: Some(dir.to_owned()), ..self }
    }

    /// Waits until the state directory proves to be a stale copy, and returns the error message. A
    /// coordinator alone in its group is its leader, and would answer operators from long
    /// outdated state.
    pub async fn detect_stale_copy(&self) -> String {
        let mut claims = self.claimed_by.subscribe();
        loop {
            let claim = claims.wait_for(Option::is_some).await.map_or(None, |claim| *claim);
            // `claim` is an unknown coordinator that has called this one as a member of its group.
            // Wait before judging, because this coordinator may have just added it.
            tokio::time::sleep(MEMBERSHIP_SETTLE_TIME).await;
            if let Some(id) = claim
                && !self.store.members().iter().any(|member| member.id == id)
            {
                return format!(
                    "{}: coordinator {id} calls this one as a member of its group, which this one \
                     does not know: its state directory is an older copy",
                    Code::CoordinatorRefused
                );
            }
            self.claimed_by.send_replace(None);
        }
    }

    /// Asks the peers whether the group began with a restore that is missing here. Once the start
    /// of the log is purged, only they can tell. Call this before the coordinator's first
    /// decision.
    pub async fn compare_with_peers(&self) {
        let state = self.store.state();
        if is_restored(state.incarnation) {
            return;
        }

        let probes = probe_members(&self.tls, &self.store, &self.store.members()).await;
        let has_restored_peer = probes
            .into_iter()
            .filter_map(|probe| probe.introduction?.incarnation)
            .any(|it| is_restored(Incarnation(it)));
        if has_restored_peer && let Err(error) = self.store.record_restored_peer().await {
            tracing::error!(error = error_chain(&error), "record that the state is diverged");
        }
    }

    /// Refuses a caller that lacks this coordinator's restored state, regardless of the majority:
    /// the caller's snapshot would destroy the only complete state. Also records when the caller
    /// has a restored state.
    async fn check_incarnation(&self, caller: u64, message: &Sealed) -> Result<(), Status> {
        let Some(remote) = message.incarnation.map(Incarnation) else { return Ok(()) };
        let local = self.store.state().incarnation;
        if is_restored(local) && remote < local {
            let why = format!(
                "coordinator {caller} lacks the state that was restored before it was added"
            );
            return Err(auth::status_with(
                Code::StateDiverged,
                tonic::Code::FailedPrecondition,
                &why,
            ));
        }

        if is_restored(remote) {
            self.store
                .record_restored_peer()
                .await
                .map_err(|e| Status::internal(error_chain(&e)))?;
        }
        Ok(())
    }

    /// Decodes a Raft message, if its caller may send it. `vote_of` finds the sender's vote in it.
    async fn admit<T: serde::de::DeserializeOwned>(
        &self,
        caller: u64,
        message: &Sealed,
        vote_of: fn(&T) -> &Vote,
    ) -> Result<T, Status> {
        self.check_instances(caller, message)?;
        let rpc = network::decode_message(message)?;
        check_sender(caller, vote_of(&rpc))?;
        self.check_incarnation(caller, message).await?;
        Ok(rpc)
    }

    /// Admits coordinators that were not removed, and returns the caller's id.
    fn check_caller<T>(&self, request: &Request<T>) -> Result<u64, Status> {
        let id = auth::require_coordinator(request)?;
        let is_removed = self.store.state().coordinators.removed.contains(&id);
        if is_removed { Err(self.refuse_removed(id)) } else { Ok(id) }
    }

    /// Tells a removed coordinator to exit, but only once it is out of the membership. A removal is
    /// recorded before it is carried out, and may need that coordinator's vote until then.
    fn refuse_removed(&self, id: u64) -> Status {
        let (kind, why) = if self.store.applied_members().contains(&id) {
            (tonic::Code::FailedPrecondition, "is being removed from the group")
        } else {
            (tonic::Code::PermissionDenied, "was removed from the group: stop it")
        };
        auth::status_with(Code::CoordinatorRefused, kind, &format!("coordinator {id} {why}"))
    }

    /// Both sides must have the state directory that the group knows: a wiped voter under its old
    /// id may have lost a vote or acknowledged entries.
    fn check_instances(&self, caller: u64, message: &Sealed) -> Result<(), Status> {
        if message.to_instance != self.instance {
            return Err(Status::failed_precondition(format!(
                "the group knows this coordinator as instance `{}`, but its state directory is \
                 `{}`: remove it from the group and add it again",
                message.to_instance, self.instance
            )));
        }

        let metrics = self.raft.metrics().borrow_watched().clone();
        let node = metrics.membership_config.membership().get_node(&caller).cloned();
        match node {
            Some(NodeInfo { instance, .. }) if instance != message.from_instance => {
                Err(Status::failed_precondition(format!(
                    "coordinator {caller} is known as instance `{instance}`, but the call comes \
                     from `{}`: remove it from the group and add it again",
                    message.from_instance
                )))
            }
            Some(_) => Ok(()),
            None => self.check_unknown_peer(caller, &message.from_instance),
        }
    }

    /// A coordinator without a group accepts any caller. In a group it accepts one that the others
    /// have added.
    fn check_unknown_peer(&self, caller: u64, instance: &str) -> Result<(), Status> {
        let members = self.store.members();
        if members.is_empty() {
            return Ok(());
        }

        let local_id = self.store.id();
        let others: Vec<Member> =
            members.into_iter().filter(|member| member.id != local_id).collect();
        if others.is_empty() {
            // This coordinator is alone in its group, and has not added the caller. Yet the caller
            // knows this very state directory, so it is from a group that this one
            // belonged to.
            self.claimed_by.send_replace(Some(caller));
            return Err(never_added_error(caller));
        }

        let lookup = PeerLookup {
            files: self.tls.clone(),
            revoked: revoked_certificates(&self.store),
            others,
        };
        self.unknown_peers.check(lookup, caller, instance)
    }
}

/// The sender named in a message's vote must be the caller.
fn check_sender(caller: u64, vote: &Vote) -> Result<(), Status> {
    let sender = vote.leader_id().node_id;
    if sender == caller {
        return Ok(());
    }
    Err(Status::permission_denied(format!(
        "GF0708: coordinator {caller} sent a message in the name of coordinator {sender}"
    )))
}

fn engine_stopped(error: impl fmt::Display) -> Status {
    Status::unavailable(error.to_string())
}

async fn read_snapshot_header(stream: &mut Streaming<Sealed>) -> Result<Sealed, Status> {
    stream.message().await?.ok_or_else(|| Status::invalid_argument("a snapshot without a head"))
}

/// Reads the chunks of a snapshot that follow its header.
async fn read_snapshot_body(mut stream: Streaming<Sealed>) -> Result<Vec<u8>, Status> {
    let mut data = Vec::new();
    while let Some(chunk) = stream.message().await? {
        if data.len() + chunk.data.len() > SNAPSHOT_MAX {
            return Err(Status::resource_exhausted("the snapshot is larger than 1 GiB"));
        }
        data.extend_from_slice(&chunk.data);
    }
    Ok(data)
}

#[tonic::async_trait]
impl Group for GroupService {
    async fn append(&self, request: Request<Sealed>) -> Result<Response<Sealed>, Status> {
        let caller = self.check_caller(&request)?;
        let message = request.into_inner();
        let rpc =
            self.admit::<AppendEntriesRequest<TypeConfig>>(caller, &message, |it| &it.vote).await?;
        let outcome: StreamAppendResult<TypeConfig> =
            self.raft.append_entries(rpc).await.map_err(engine_stopped)?.map_err(Into::into);
        network::encode_message(&outcome, &self.instance, &message.from_instance).map(Response::new)
    }

    async fn vote(&self, request: Request<Sealed>) -> Result<Response<Sealed>, Status> {
        let caller = self.check_caller(&request)?;
        let message = request.into_inner();
        let rpc = self.admit::<VoteRequest<TypeConfig>>(caller, &message, |it| &it.vote).await?;
        if rpc.last_log_id < self.store.missing_entry() {
            return Err(Status::unavailable(format!(
                "coordinator {caller} lacks log entries that this one has acknowledged"
            )));
        }
        let outcome = self.raft.vote(rpc).await.map_err(engine_stopped)?;
        network::encode_message(&outcome, &self.instance, &message.from_instance).map(Response::new)
    }

    async fn transfer_leader(&self, request: Request<Sealed>) -> Result<Response<Sealed>, Status> {
        let caller = self.check_caller(&request)?;
        let message = request.into_inner();
        let rpc = self
            .admit::<TransferLeaderRequest<TypeConfig>>(
                caller,
                &message,
                TransferLeaderRequest::from_leader,
            )
            .await?;
        // The engine would campaign although its elections are disabled.
        if *rpc.to_node_id() == self.store.id() && !self.store.may_lead() {
            return Err(Status::failed_precondition("this coordinator's state is incomplete"));
        }
        let outcome = self.raft.handle_transfer_leader(rpc).await.map_err(engine_stopped)?;
        network::encode_message(&outcome, &self.instance, &message.from_instance).map(Response::new)
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<Sealed>>,
    ) -> Result<Response<Sealed>, Status> {
        let caller = self.check_caller(&request)?;
        let mut stream = request.into_inner();
        let header = read_snapshot_header(&mut stream).await?;
        let (vote, meta) = self.admit::<(Vote, SnapshotMeta)>(caller, &header, |it| &it.0).await?;

        let _receiving = self.store.suspend_elections();
        let snapshot = Snapshot { meta, snapshot: read_snapshot_body(stream).await? };
        let outcome =
            self.raft.install_full_snapshot(vote, snapshot).await.map_err(engine_stopped)?;
        // The install may have outlasted the election timeout, so reset the timer. A failure shows
        // in the next call.
        drop(self.raft.append_entries(network::heartbeat(vote)).await);
        network::encode_message(&outcome, &self.instance, &header.from_instance).map(Response::new)
    }

    async fn repair(&self, request: Request<Streaming<Sealed>>) -> Result<Response<Empty>, Status> {
        let caller = self.check_caller(&request)?;
        let mut stream = request.into_inner();
        let header = read_snapshot_header(&mut stream).await?;
        self.check_instances(caller, &header)?;
        let meta = network::decode_message(&header)?;
        self.check_incarnation(caller, &header).await?;
        if self.store.is_diverged() || self.store.state_differs() {
            let result = self.store.accept_repair(meta, read_snapshot_body(stream).await?).await;
            result.map_err(|e| Status::failed_precondition(error_chain(&e)))?;
            tracing::info!(from = caller, "the state was repaired");
        }
        Ok(Response::new(Empty {}))
    }

    async fn request_repair(&self, request: Request<Sealed>) -> Result<Response<Empty>, Status> {
        let caller = self.check_caller(&request)?;
        let message = request.into_inner();
        self.check_instances(caller, &message)?;
        network::decode_message::<()>(&message)?;
        let result = self.store.change_membership(MembershipChange::Repair(caller)).await;
        result.map_err(|refusal| Status::failed_precondition(refusal.to_string()))?;
        Ok(Response::new(Empty {}))
    }

    async fn knows(&self, request: Request<Introduction>) -> Result<Response<Known>, Status> {
        self.check_caller(&request)?;
        let peer = request.into_inner();
        let members = self.store.members();
        let member = members.iter().any(|it| it.id == peer.id && it.instance == peer.instance);
        Ok(Response::new(Known { member }))
    }

    async fn introduce(&self, request: Request<Empty>) -> Result<Response<Introduction>, Status> {
        self.check_caller(&request)?;
        let grouped = self.raft.is_initialized().await;
        let grouped = grouped.map_err(|e| Status::internal(format!("GF9999: {e}")))?;
        let state = self.store.state();
        Ok(Response::new(Introduction {
            id: self.store.id(),
            instance: self.instance.clone(),
            grouped,
            group: state.group.clone(),
            incarnation: Some(state.incarnation.0),
            diverged: self.store.is_diverged(),
            state_differs: self.store.state_differs(),
            free_bytes: self.state_dir.as_deref().and_then(|dir| free_bytes(dir).ok()),
        }))
    }
}

/// The timeout for one member's response, which comes from memory.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a verdict is cached. A caller that was really added is known here soon after its first
/// message.
const VERDICT_LIFETIME: Duration = Duration::from_secs(10);

/// The maximum number of cached verdicts; further unknown peers are refused until some expire.
const KEPT: usize = 64;

/// Whether the other members know a coordinator that this one does not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PeerVerdict {
    Pending,
    /// Some member knows it, or none responded.
    Welcome,
    Refused,
}

/// The members to ask about an unknown coordinator, and the TLS files to ask with.
#[derive(Debug)]
struct PeerLookup {
    pub(crate) files: certificate_files::TlsFiles,
    /// A peer that presents one of these certificates is rejected.
    pub(crate) revoked: Arc<BTreeSet<String>>,
    others: Vec<Member>,
}

/// Caches the [`PeerVerdict`] on each unknown coordinator.
#[derive(Debug, Default)]
struct UnknownPeers {
    verdicts: Mutex<BTreeMap<(u64, String), (PeerVerdict, Instant)>>,
}

impl UnknownPeers {
    /// Refuses a caller that the group never added. The first call only starts the lookup: the
    /// engine retries soon, and must not block.
    fn check(
        self: &Arc<Self>,
        lookup: PeerLookup,
        caller: u64,
        instance: &str,
    ) -> Result<(), Status> {
        let key = (caller, instance.to_owned());
        let mut verdicts = self.lock();
        verdicts.retain(|_, (verdict, at)| {
            *verdict == PeerVerdict::Pending || at.elapsed() < VERDICT_LIFETIME
        });

        match verdicts.get(&key) {
            Some((PeerVerdict::Welcome, _)) => return Ok(()),
            Some((PeerVerdict::Refused, _)) => return Err(never_added_error(caller)),
            Some((PeerVerdict::Pending, _)) => {}
            None if verdicts.len() < KEPT => {
                verdicts.insert(key.clone(), (PeerVerdict::Pending, Instant::now()));
                let peers = Arc::clone(self);
                tokio::spawn(async move {
                    let verdict = lookup.query_members(&key).await;
                    peers.lock().insert(key, (verdict, Instant::now()));
                });
            }
            None => {}
        }
        Err(Status::unavailable(format!(
            "coordinator {caller} is not known here: the others are asked"
        )))
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<(u64, String), (PeerVerdict, Instant)>> {
        self.verdicts.lock()
    }
}

/// Refuses a coordinator that no member knows.
fn never_added_error(caller: u64) -> Status {
    let why = format!(
        "coordinator {caller} was never added to the group: `grayfin coordinator add` does it"
    );
    auth::status_with(Code::CoordinatorRefused, tonic::Code::FailedPrecondition, &why)
}

impl PeerLookup {
    /// Asks all members concurrently. One that knows the peer is enough. If none responds, the peer
    /// is accepted: it may be the one that keeps the group alive.
    async fn query_members(self, peer: &(u64, String)) -> PeerVerdict {
        let (peer_id, _) = peer;
        let mut tasks = JoinSet::new();
        for member in self.others.into_iter().filter(|member| member.id != *peer_id) {
            let files = self.files.clone();
            let revoked = Arc::clone(&self.revoked);
            let (id, instance) = peer.clone();
            tasks.spawn(async move {
                let channel = files.channel_with_revoked(&member.address, revoked).ok()?;
                let introduction = Introduction { id, instance, ..Introduction::default() };
                let call = async move {
                    GroupClient::new(channel).knows(Request::new(introduction)).await
                };
                let response = tokio::time::timeout(RESPONSE_TIMEOUT, call).await.ok()?.ok()?;
                Some(response.into_inner().member)
            });
        }

        let responses: Vec<bool> = tasks.join_all().await.into_iter().flatten().collect();
        if responses.is_empty() || responses.contains(&true) {
            PeerVerdict::Welcome
        } else {
            PeerVerdict::Refused
        }
    }
}

// Detecting that this coordinator was removed from its group.
//
// The others send a removed coordinator nothing more, not even its removal. It would keep starting
// elections forever, or believe that it is the leader. So it polls the others, and exits.

/// The poll interval. A removed coordinator decides nothing meanwhile: it has no quorum.
const ASK_EVERY: Duration = Duration::from_secs(2);

/// Waits until a member reports that this coordinator was removed, and returns its message. Does
/// not poll while following a leader, or while leading with a quorum.
pub async fn wait_until_removed(
    store: &ReplicatedStore,
    files: &certificate_files::TlsFiles,
) -> String {
    loop {
        tokio::time::sleep(ASK_EVERY).await;
        let leadership = store.leadership().borrow().clone();
        let is_follower = leadership.leader.as_ref().is_some_and(|(id, _)| *id != store.id());
        if is_follower || (leadership.leads && store.ensure_linearizable().await.is_ok()) {
            continue;
        }

        let revoked = revoked_certificates(store);
        let others = store.members().into_iter().filter(|member| member.id != store.id());
        for member in others {
            if let Some(message) = query_removal(files, &member.address, Arc::clone(&revoked)).await
            {
                return message;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use grayfin_proto::tls::certificate_files;

    use super::*;

    #[tokio::test]
    async fn an_unknown_peer_waits_for_its_lookup_and_is_admitted_if_no_other_member_exists() {
        let ask = || PeerLookup {
            files: certificate_files::TlsFiles {
                ca: "a".into(),
                cert: "b".into(),
                key: "c".into(),
            },
            revoked: Arc::default(),
            others: Vec::new(),
        };
        let strangers = Arc::new(UnknownPeers::default());
        let refused = strangers.check(ask(), 4, "x").unwrap_err();
        assert_eq!(refused.code(), tonic::Code::Unavailable);
        while strangers.lock().values().any(|(verdict, _)| *verdict == PeerVerdict::Pending) {
            tokio::task::yield_now().await;
        }
        assert!(strangers.check(ask(), 4, "x").is_ok());
        assert!(strangers.check(ask(), 4, "another directory").is_err());
    }
}
