//! The durable store: proposals, linearizable reads, the event log and leadership.
//!
//! The rest of the coordinator sees only the [`Store`] trait. Behind it is the Raft engine with one
//! SQLite file ([`ReplicatedStore`]); a single coordinator is a group of one.

mod database;
pub mod engine;
mod log;
pub mod network;
pub mod recover;
mod startup;
pub mod state_machine;

use std::{
    fmt, io,
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::Instant,
};

use grayfin_coordinator_core::{
    Cmd, Response, StampedCmd, State,
    apply::{Violation, requests},
};
use grayfin_proto::util::{clock::wall_ms, failpoint::hit_fail_point};
use grayfin_types::{Code, Incarnation, RolloutId, Seq, Term, events::Event, text::millis};
use openraft::type_config::alias;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

pub use database::{FILE_NAME, open_seal, sha256_hex};
pub use engine::ReplicatedStore;
pub use log::{LogStore, MARK_NAME};
pub use state_machine::StateMachine;

/// Why the store's files cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("use the state directory `{}`", folder.display())]
    Folder {
        /// The state directory.
        folder: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("the state directory `{}` is in use by another coordinator: stop it first", folder.display())]
    Busy {
        /// The state directory.
        folder: PathBuf,
    },
    #[error(
        "GF0707: `{}` is damaged at {place}: {what}; keep the directory as evidence, then restore it from a backup, or replace this coordinator from the others of its group",
        file.display()
    )]
    Damaged {
        file: PathBuf,
        /// The location in the file.
        place: String,
        /// What was found.
        what: String,
    },
    #[error(
        "`{}` has format {found}, this build reads up to {known}: start the newer `grayfin` again",
        file.display()
    )]
    Newer {
        file: PathBuf,
        /// The file's format version.
        found: i64,
        /// The newest format version that this build reads.
        known: i64,
    },
    /// An older build wrote the file and did not shut down cleanly.
    #[error(
        "`{}` was written by an older `grayfin` that did not end cleanly, and only that one knows what its last commands did: start it again, end it with SIGTERM, then start this one",
        file.display()
    )]
    Unfinished { file: PathBuf },
    /// `SQLite` failed.
    #[error("access `{}`", file.display())]
    Sql {
        file: PathBuf,
        /// The error from `SQLite`.
        #[source]
        source: rusqlite::Error,
    },
    /// A value cannot be serialized as JSON: a bug.
    #[error("encode a stored value")]
    Encode(#[source] serde_json::Error),
    #[error("log entry {found} would leave a hole, entry {wanted} comes next")]
    Gap {
        /// The expected index.
        wanted: u64,
        /// The index that was received.
        found: u64,
    },
    #[error("start the Raft engine: {0}")]
    Engine(String),
    /// The blocking disk task panicked, or the process is shutting down.
    #[error(transparent)]
    Thread(#[from] tokio::task::JoinError),
    /// A snapshot cannot replace the state of this coordinator.
    #[error("{0}")]
    Unusable(&'static str),
}

/// The engine takes storage errors in this form, and shows only their text.
impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        Self::other(grayfin_proto::net::client::error_chain(&error))
    }
}

/// Runs disk I/O off the runtime's worker threads, which also serve every session.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    tokio::task::spawn_blocking(work).await?
}

/// Whether a state of this incarnation descends from a restore or a forced recovery. Its log alone
/// cannot rebuild it.
pub const fn is_restored(incarnation: Incarnation) -> bool {
    incarnation.0 > 1
}

/// Why a proposal or a linearizable read failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StoreRefusal {
    /// Another coordinator is the leader, or there is none at the moment.
    #[error("GF0701: this coordinator does not lead{}", leader_hint(leader.as_ref()))]
    NotLeader {
        /// Id and address of the leader, where it is known.
        leader: Option<(u64, String)>,
    },
    /// No quorum responded in time. A command may still take effect later.
    #[error(
        "GF0702: the coordinators have no majority: the outcome is unknown; ask again, the same \
         request is not done twice"
    )]
    NoQuorum,
    #[error("GF0709: {0}")]
    Group(String),
    /// The engine has stopped; the process is about to exit.
    #[error("GF9999: the coordinator's store has stopped: {0}")]
    Stopped(String),
}

impl StoreRefusal {
    pub const fn code(&self) -> Code {
        match self {
            Self::NotLeader { .. } => Code::NotLeader,
            Self::NoQuorum => Code::NoQuorum,
            Self::Group(_) => Code::GroupChange,
            Self::Stopped(_) => Code::Internal,
        }
    }
}

fn leader_hint(leader: Option<&(u64, String)>) -> String {
    leader.map_or_else(
        || "; it does not know which one does".to_owned(),
        |(id, address)| format!("; coordinator {id} at {address} does"),
    )
}

/// The current leader, as far as this coordinator knows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Leadership {
    /// This coordinator believes that it is the leader. It may be wrong: confirm with
    /// [`Store::ensure_linearizable`] before acting on it.
    pub leads: bool,
    pub term: Term,
    /// Id and address of the leader.
    pub leader: Option<(u64, String)>,
    /// Why the engine died, if it did: the process must exit.
    pub fatal: Option<String>,
}

/// A member of the group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    pub id: u64,
    pub address: String,
    /// The random instance id of its state directory.
    pub instance: String,
    /// It is a voter, not a learner.
    pub voter: bool,
    /// Log entries that it has not acknowledged; only the leader knows.
    pub behind: Option<u64>,
}

/// A change of the Raft group's membership or leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MembershipChange {
    /// Adds a learner, which receives the log and does not vote.
    Learn {
        id: u64,
        address: String,
        /// The random instance id of its state directory.
        instance: String,
    },
    /// Promotes a learner to voter, once it has caught up.
    Vote(u64),
    /// Changes a member's address.
    Move {
        id: u64,
        /// Its new address.
        address: String,
    },
    /// Removes a member.
    Drop(u64),
    /// This coordinator hands the leadership to another voter.
    TransferLeader,
    /// A diverged member gets the state of this coordinator, which need not be the leader.
    Repair(u64),
}

/// An event, and the JSON that its hash covers.
#[derive(Debug, Clone)]
pub struct StoredEvent {
    pub event: Event,
    /// It may have fields that the event's type has lost since.
    pub json: String,
}

/// The interface to the durable store.
#[tonic::async_trait]
pub trait Store: Send + Sync + fmt::Debug + 'static {
    /// Returns this coordinator's id.
    fn id(&self) -> u64;

    /// Makes commands durable on a quorum and applies them in order, atomically. Returns one
    /// response for each. Bounded by a timeout.
    async fn commit(&self, commands: Vec<StampedCmd>) -> Result<Vec<Response>, StoreRefusal>;

    /// Commits commands that no operator has requested.
    async fn propose_all(&self, commands: Vec<Cmd>) -> Result<Vec<Response>, StoreRefusal> {
        let at_ms = wall_ms();
        self.commit(commands.into_iter().map(|cmd| StampedCmd::new(at_ms, cmd)).collect()).await
    }

    /// Makes one command durable on a quorum and applies it. Bounded by a timeout.
    async fn propose(&self, command: Cmd) -> Result<Response, StoreRefusal> {
        self.propose_signed("", command).await
    }

    /// Proposes an operator's command, and records the serial number of the certificate.
    async fn propose_signed(
        &self,
        certificate: &str,
        command: Cmd,
    ) -> Result<Response, StoreRefusal> {
        let digest = requests::digest(&command, &sha256_hex);
        self.propose_request(certificate, digest, command).await
    }

    /// Proposes an operator's request whose digest cannot be derived from its command.
    async fn propose_request(
        &self,
        certificate: &str,
        request_digest: String,
        cmd: Cmd,
    ) -> Result<Response, StoreRefusal> {
        let stamped = StampedCmd {
            at_ms: wall_ms(),
            cert_serial: certificate.to_owned(),
            request_digest,
            cmd,
        };
        let mut responses = self.commit(vec![stamped]).await?;
        responses
            .pop()
            .ok_or_else(|| StoreRefusal::Stopped("a command was not answered".to_owned()))
    }

    /// Confirms that this coordinator is the leader and that [`Store::state`] has everything that
    /// was acknowledged before. Bounded by a timeout.
    async fn ensure_linearizable(&self) -> Result<(), StoreRefusal>;

    /// Returns the state as applied here; it may lag behind the leader's.
    fn state(&self) -> Arc<State>;

    /// Reads up to `max` events of a rollout from `from` on, in order.
    fn stored_events_from(
        &self,
        rollout: &RolloutId,
        from: Seq,
        max: usize,
    ) -> Result<Vec<StoredEvent>, Error>;

    /// The same without their JSON.
    fn events_from(&self, rollout: &RolloutId, from: Seq, max: usize) -> Result<Vec<Event>, Error> {
        Ok(self.stored_events_from(rollout, from, max)?.into_iter().map(|it| it.event).collect())
    }

    /// Whether a stored event names this certificate as its author's. Reads every event.
    fn has_event_signed_with(&self, serial: &str) -> Result<bool, Error>;

    /// Fires after each applied entry, on leader and followers.
    fn changes(&self) -> watch::Receiver<u64>;

    /// Watches for leadership changes.
    fn leadership(&self) -> watch::Receiver<Leadership>;

    /// Fires when an applied command broke an invariant: a bug.
    fn violations(&self) -> watch::Receiver<Vec<Violation>>;

    /// Whether this coordinator lacks the state that was restored before it was added. If so, it
    /// still stores the log and votes, but does not become leader, and [`Store::state`] is
    /// wrong.
    fn is_diverged(&self) -> bool;

    /// Whether the state differs from the leader's after a change of the format. If so, this
    /// coordinator does not lead until it has fetched another one's state.
    fn state_differs(&self) -> bool;

    /// Returns the members of the group.
    fn members(&self) -> Vec<Member>;

    /// The log index of the newest membership that is applied here; it only grows within an
    /// incarnation.
    fn membership_index(&self) -> u64;

    /// Bounded by a timeout; a change that was begun may be retried.
    async fn change_membership(&self, change: MembershipChange) -> Result<(), StoreRefusal>;
}

/// Commands that were proposed close together and share one log entry and one fsync.
///
/// One entry is written at a time, so commands that arrive during its fsync are
/// merged. Otherwise a disk with 4 ms per fsync could take 200 a second at most.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Batch {
    /// In the order in which they are applied.
    pub commands: Vec<StampedCmd>,
    /// Set in the first entry after a change of the format.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub digest: Option<StateDigest>,
}

impl From<Vec<StampedCmd>> for Batch {
    fn from(commands: Vec<StampedCmd>) -> Self {
        Self { commands, digest: None }
    }
}

/// The digest of the leader's state, with which every member compares its own.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct StateDigest {
    /// The last entry in that state. The digest counts only directly after it.
    after: Option<LogId>,
    sha256: String,
}

impl fmt::Display for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.commands.iter().map(|it| it.cmd.kind())).finish()
    }
}

/// One response per command of a batch; none for openraft's own entries.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct BatchResponse {
    /// In the order of the commands.
    pub responses: Vec<Response>,
}

/// A coordinator's entry in the group's membership.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeInfo {
    /// Where the others reach it, `host:port`.
    pub address: String,
    /// The random instance id of its state directory: it exposes a wiped or cloned directory under
    /// an old id.
    pub instance: String,
}

impl fmt::Display for NodeInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.address)
    }
}

openraft::declare_raft_types!(
    /// The engine's type parameters.
    pub TypeConfig:
        D = Batch,
        R = BatchResponse,
        NodeId = u64,
        Node = NodeInfo,
);

/// The engine with our parameters.
pub type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// A position in the log.
pub type LogId = alias::LogIdOf<TypeConfig>;

/// A log entry.
pub type Entry = alias::EntryOf<TypeConfig>;

/// A term and the candidate that was voted for.
pub type Vote = alias::VoteOf<TypeConfig>;

/// The membership with the log id at which it was decided.
pub type Membership = alias::StoredMembershipOf<TypeConfig>;

/// The log id and the membership that a snapshot ends with.
pub type SnapshotMeta = alias::SnapshotMetaOf<TypeConfig>;

/// A snapshot with its encoded state.
pub type Snapshot = alias::SnapshotOf<TypeConfig, Vec<u8>>;

/// Returns the id of the entry at `index` that `leader` wrote in `term`.
pub fn log_id(term: u64, leader: u64, index: u64) -> LogId {
    LogId::new(openraft::vote::leader_id_adv::LeaderId { term, node_id: leader }, index)
}

/// The monotonic clock starts at one day, so that observations from before this process started (a
/// scan that is minutes old when it arrives) have a time too.
const ORIGIN_MS: u64 = 24 * 60 * 60 * 1_000;

/// The uptime of this process.
pub fn uptime_ms() -> u64 {
    monotonic_ms().saturating_sub(ORIGIN_MS)
}

/// Returns milliseconds of this process's monotonic clock.
pub fn monotonic_ms() -> u64 {
    static ORIGIN: OnceLock<Instant> = OnceLock::new();
    let elapsed = ORIGIN.get_or_init(Instant::now).elapsed();
    millis(elapsed).saturating_add(ORIGIN_MS)
}

// The coordinator's fail points. Their actions and syntax are in `grayfin_proto::util::failpoint`.
//
// `commit.KIND.before` is hit when a command of this kind is about to be proposed,
// `commit.KIND.after` when it is committed and applied, but no response has been sent. The kinds
// come from the core's own enum, so that a new one cannot be missed. `grayfin fail-points` prints
// the list.

/// Messages that a leader is about to send; by then it may have lost leadership.
const SENDS: [&str; 3] = ["promise", "run", "close"];

/// Hits the fail points of commands of these kinds: `side` is `before` or `after`.
fn hit_commit_points(kinds: &[&str], side: &str) {
    kinds.iter().for_each(|kind| hit_fail_point(&["commit", kind, side]));
}

/// Lists every fail point.
pub fn fail_points() -> Vec<String> {
    let commits = Cmd::KINDS
        .iter()
        .flat_map(|kind| ["before", "after"].map(|side| format!("commit.{kind}.{side}")));
    commits.chain(SENDS.map(|message| format!("send.{message}.before"))).collect()
}
