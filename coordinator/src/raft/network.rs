//! The Raft transport between coordinators, over our own port and mTLS.

use std::{
    collections::HashMap,
    future::Future,
    sync::Arc,
    time::{Duration, Instant},
};

use grayfin_coordinator_core::FORMAT_VERSION;
use grayfin_proto::{
    MESSAGE_MAX,
    tls::certificate_files,
    v1::{Sealed, group_client::GroupClient},
};
use openraft::{
    OptionalSend,
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::{Backoff, RPCOption, RaftNetworkFactory, RaftNetworkV2},
    raft::{
        AppendEntriesRequest, AppendResult, SnapshotResponse, StreamAppendResult,
        TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
    },
};
use parking_lot::Mutex;
use serde::{Serialize, de::DeserializeOwned};
use tonic::{Code, Status, transport::Channel};

use crate::raft::{NodeInfo, Snapshot, SnapshotMeta, StateMachine, TypeConfig, Vote};

/// The size of a snapshot chunk; it keeps gRPC frames and the receiver's memory small.
const PIECE: usize = 1 << 20;

/// Time for the receiver to install a snapshot, on top of the transfer time.
const SNAPSHOT_DEADLINE: Duration = Duration::from_mins(1);

/// Time for the receiver to store entries, on top of the transfer time.
const APPEND_DEADLINE: Duration = Duration::from_secs(10);

/// For a heartbeat that is queued behind a large entry.
const HEARTBEAT_DEADLINE: Duration = Duration::from_secs(2);

/// The bandwidth that deadlines assume, in bytes per second: half a Mbit/s. Keepalive detects a
/// dead link sooner.
const SLOWEST_LINK: usize = 64 << 10;

fn transfer_time(bytes: usize) -> Duration {
    Duration::from_secs((bytes / SLOWEST_LINK) as u64)
}

/// Backoff before entries or a snapshot are sent again to a peer that was unreachable.
const UNREACHABLE_PAUSE: Duration = Duration::from_millis(200);

type CallError = RPCError<TypeConfig>;

/// The maximum age of a connection. The next call then reconnects: it presents the certificate that
/// is in the file by then, and refuses a peer whose certificate was revoked. A failed connection is
/// replaced immediately.
const CHANNEL_AGE_MAX: Duration = Duration::from_mins(10);

/// Creates clients for the group's members.
///
/// openraft has separate clients for votes, heartbeats, entries and snapshots. They share one
/// connection per member, because a TLS handshake costs each side about two milliseconds of CPU
/// time.
#[derive(Debug, Clone)]
pub struct Network {
    files: certificate_files::TlsFiles,
    instance: String,
    /// The source of the revoked certificates.
    machine: StateMachine,
    channels: Arc<Mutex<Channels>>,
}

/// The connections by address.
#[derive(Debug, Default)]
struct Channels {
    by_address: HashMap<String, CachedChannel>,
    /// The number of connections created so far.
    created_count: u64,
}

/// A gRPC channel to a member, reused between calls.
#[derive(Debug, Clone)]
struct CachedChannel {
    created_at: Instant,
    /// Distinguishes this channel from its replacement.
    number: u64,
    client: GroupClient<Channel>,
}

impl Network {
    /// Calls peers with these certificate files and as this instance.
    pub fn new(
        files: certificate_files::TlsFiles,
        instance: String,
        machine: StateMachine,
    ) -> Self {
        Self { files, instance, machine, channels: Arc::default() }
    }

    /// Returns the cached connection to an address, or a new one if it is missing or too old. An
    /// unreadable certificate file gives `unavailable`, so that the coordinator keeps running.
    fn connection(&self, address: &str) -> Result<CachedChannel, Status> {
        let mut channels = self.channels.lock();
        let existing = channels.by_address.get(address);
        if let Some(cached) =
            existing.filter(|cached| cached.created_at.elapsed() < CHANNEL_AGE_MAX)
        {
            return Ok(cached.clone());
        }

        let revoked = Arc::new(self.machine.state().coordinators.revoked.clone());
        let channel = self.files.channel_with_revoked(address, revoked);
        let channel = channel.map_err(|e| Status::unavailable(e.to_string()))?;
        let client = GroupClient::new(channel)
            .max_decoding_message_size(MESSAGE_MAX)
            .max_encoding_message_size(MESSAGE_MAX);
        channels.created_count += 1;
        let cached =
            CachedChannel { created_at: Instant::now(), number: channels.created_count, client };
        channels.by_address.insert(address.to_owned(), cached.clone());
        Ok(cached)
    }

    /// Wraps a request to the member with this instance id.
    fn seal_request<T: Serialize>(&self, message: &T, to: &str) -> Result<Sealed, Status> {
        let incarnation = Some(self.machine.state().incarnation.0);
        Ok(Sealed { incarnation, ..encode_message(message, &self.instance, to)? })
    }

    /// Builds the stream for a snapshot: its header, then its chunks.
    fn snapshot_request<T: Serialize>(
        &self,
        header: &T,
        data: &[u8],
        to: &str,
    ) -> Result<tonic::Request<tokio_stream::Iter<std::vec::IntoIter<Sealed>>>, Status> {
        let chunks = data.chunks(PIECE).map(|it| Sealed { data: it.to_vec(), ..Sealed::default() });
        let messages: Vec<Sealed> =
            std::iter::once(self.seal_request(header, to)?).chain(chunks).collect();
        let mut request = tonic::Request::new(tokio_stream::iter(messages));
        request.set_timeout(SNAPSHOT_DEADLINE + transfer_time(data.len()));
        Ok(request)
    }

    /// Sends a diverged member the snapshot that replaces its state.
    pub(crate) async fn send_repair(
        &self,
        member: &NodeInfo,
        meta: &SnapshotMeta,
        data: &[u8],
    ) -> Result<(), Status> {
        let request = self.snapshot_request(meta, data, &member.instance)?;
        self.connection(&member.address)?.client.repair(request).await.map(drop)
    }

    /// Asks a member for its state, and waits until that has replaced this coordinator's.
    pub(crate) async fn request_repair(&self, member: &NodeInfo) -> Result<(), Status> {
        let mut request = tonic::Request::new(self.seal_request(&(), &member.instance)?);
        request.set_timeout(SNAPSHOT_DEADLINE);
        self.connection(&member.address)?.client.request_repair(request).await.map(drop)
    }

    /// Evicts a failed connection so that the next call reconnects, unless it has already been
    /// replaced.
    fn evict_connection(&self, address: &str, number: u64) {
        let mut channels = self.channels.lock();
        if channels.by_address.get(address).is_some_and(|cached| cached.number == number) {
            channels.by_address.remove(address);
        }
    }
}

/// A client for one member.
#[derive(Debug)]
pub struct Peer {
    network: Network,
    address: String,
    instance: String,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Peer;

    async fn new_client(&mut self, _target: u64, node: &NodeInfo) -> Peer {
        let NodeInfo { address, instance } = node.clone();
        Peer { network: self.clone(), address, instance }
    }
}

impl Peer {
    /// Calls the member and decodes its response. The request's transfer time is added to the
    /// deadline.
    async fn call<Q, A, F>(
        &self,
        message: &Q,
        deadline: Duration,
        send: impl FnOnce(GroupClient<Channel>, tonic::Request<Sealed>) -> F,
    ) -> Result<A, CallError>
    where
        Q: Serialize + Sync,
        A: DeserializeOwned,
        F: Future<Output = Result<tonic::Response<Sealed>, Status>>,
    {
        let sealed =
            self.network.seal_request(message, &self.instance).map_err(|s| to_call_error(&s))?;
        let deadline = deadline + transfer_time(sealed.data.len());
        let mut request = tonic::Request::new(sealed);
        request.set_timeout(deadline);

        let cached = self.network.connection(&self.address).map_err(|s| to_call_error(&s))?;
        let result = send(cached.client, request).await;
        if result.as_ref().is_err_and(|status| !is_timeout(status)) {
            self.network.evict_connection(&self.address, cached.number);
        }

        result
            .and_then(|response| decode_message(response.get_ref()))
            .map_err(|status| to_call_error(&status))
    }
}

/// An empty append that only asserts leadership.
pub(crate) const fn heartbeat(vote: Vote) -> AppendEntriesRequest<TypeConfig> {
    AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None }
}

/// Only a timeout may be retried immediately. A refused or reset connection, an untrusted peer and
/// an unsupported protocol must all back off, or replication spins.
fn to_call_error(status: &Status) -> CallError {
    if is_timeout(status) {
        RPCError::Network(NetworkError::new(status))
    } else {
        RPCError::Unreachable(Unreachable::new(status))
    }
}

/// tonic reports a client-side deadline as "cancelled".
fn is_timeout(status: &Status) -> bool {
    matches!(status.code(), Code::DeadlineExceeded | Code::Cancelled)
}

impl RaftNetworkV2<TypeConfig> for Peer {
    type SnapshotData = Vec<u8>;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, CallError> {
        // The engine suggests one heartbeat interval, too little for a slow link or disk.
        let deadline = if rpc.entries.is_empty() { HEARTBEAT_DEADLINE } else { APPEND_DEADLINE };
        let send = async |mut client: GroupClient<Channel>, request| client.append(request).await;
        let result: StreamAppendResult<TypeConfig> = self.call(&rpc, deadline, send).await?;
        Ok(result.map_err(Into::into))
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, CallError> {
        let send = async |mut client: GroupClient<Channel>, request| client.vote(request).await;
        self.call(&rpc, option.hard_ttl(), send).await
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, CallError> {
        let send =
            async |mut client: GroupClient<Channel>, request| client.transfer_leader(request).await;
        self.call(&rpc, option.hard_ttl(), send).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let unreachable = |s: Status| StreamingError::Unreachable(Unreachable::new(&s));
        let Self { network, address, instance } = self;
        let request =
            network.snapshot_request(&(vote, &snapshot.meta), &snapshot.snapshot, instance);
        let request = request.map_err(unreachable)?;
        drop(snapshot);

        let mut cached = network.connection(address).map_err(unreachable)?;
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            // `Unreachable` makes openraft back off.
            result = cached.client.snapshot(request) => {
                result.and_then(|response| decode_message(response.get_ref())).map_err(unreachable)
            }
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(UNREACHABLE_PAUSE)))
    }
}

/// The format version of the messages. They carry stored data, so it equals the storage format
/// version.
const VERSION: u8 = FORMAT_VERSION;

pub(crate) fn encode_message<T: Serialize>(
    message: &T,
    from: &str,
    to: &str,
) -> Result<Sealed, Status> {
    let mut data = vec![VERSION];
    serde_json::to_writer(&mut data, message)
        .map_err(|e| Status::internal(format!("encode a message of the group: {e}")))?;
    Ok(Sealed {
        data,
        from_instance: from.to_owned(),
        to_instance: to.to_owned(),
        incarnation: None,
    })
}

pub(crate) fn decode_message<T: DeserializeOwned>(sealed: &Sealed) -> Result<T, Status> {
    match sealed.data.split_first() {
        Some((&VERSION, json)) => serde_json::from_slice(json).map_err(|e| {
            Status::invalid_argument(format!("a malformed message of the group: {e}"))
        }),
        Some((other, _)) => Err(Status::failed_precondition(format!(
            "a message of the group has version {other}, this build reads {VERSION}: upgrade the \
             older coordinator"
        ))),
        None => Err(Status::invalid_argument("an empty message of the group")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// They carry commands and states, of which an older build would lose a part without a word.
    #[test]
    fn a_message_of_another_build_is_refused_in_words() {
        let own = encode_message(&7, "a", "b").unwrap();
        assert_eq!(decode_message::<u8>(&own).unwrap(), 7);
        for version in [VERSION - 1, VERSION + 1] {
            let mut other = own.clone();
            other.data[0] = version;
            let refused = decode_message::<u8>(&other).unwrap_err();
            assert!(refused.message().contains("upgrade the older coordinator"), "{refused}");
        }
    }
}
