//! Messages between nodes, apart from the controllers' own log replication.

use serde::{Deserialize, Serialize};

use crate::controller::NodeStatus;
use crate::ids::{Alias, ChunkId, NodeRole, Tid};
use crate::meta::{
    ApplyError, ChunkCommit, ChunkPlace, ClusterConfig, Command, Database, Table, Users,
};
use crate::raft::Index;

/// A request to the leading controller.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum LeaderRequest {
    /// I live.
    Heartbeat(Heartbeat),
    /// These chunks are on my disk.
    Report(Report),
    /// I am stopping.
    Goodbye {
        /// The node that stops.
        alias: Alias,
        /// Which run of it.
        incarnation: u64,
    },
    /// A transaction starts.
    Begin(Begin),
    /// All its replicas are on disk.
    Commit {
        /// The transaction.
        tid: Tid,
        /// What was written to each chunk.
        written: Vec<Written>,
        /// When, milliseconds since 1970.
        at_ms: i64,
    },
    /// It will not be committed.
    Abort {
        /// The transaction.
        tid: Tid,
    },
    /// How did it end?
    Outcome {
        /// The transaction.
        tid: Tid,
    },
    /// This node does not answer me.
    Unreachable {
        /// The silent one.
        alias: Alias,
    },
    /// All nodes and how they are.
    Nodes,
    /// The paths of all databases.
    Databases,
    /// One database and its tables' names.
    Database { path: String },
    /// One table, with its chunks and where to read them.
    Table {
        /// Path of its database.
        db: String,
        name: String,
    },
    /// Change the metadata.
    Change(Command),
    /// A recovery task got this far.
    Recovered {
        task: u64,
        /// Who reports.
        alias: Alias,
        /// The version reached, or what went wrong.
        version: Result<u64, String>,
    },
    /// Start these data or compute nodes.
    StartNodes {
        /// Aliases, or `host:port`.
        nodes: Vec<String>,
    },
    StopNodes {
        /// Aliases, or `host:port`.
        nodes: Vec<String>,
        /// Answer only when they are gone?
        wait: bool,
    },
}

/// A sign of life.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Heartbeat {
    /// The node that lives.
    pub alias: Alias,
    /// A number drawn at each start of the process.
    pub incarnation: u64,
    pub role: NodeRole,
    /// Has it done everything that a start needs?
    pub ready: bool,
    /// The revision of the users it knows.
    pub users_revision: u64,
    /// The revision of the configuration it knows.
    pub config_revision: u64,
    /// What `getClusterPerf` shows of it.
    pub stats: NodeStats,
}

/// Load and resources of a node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct NodeStats {
    /// Client connections.
    pub connections: u32,
    /// Bytes of memory used.
    pub memory: u64,
    /// Most connections.
    pub connections_max: u32,
    /// Gigabytes of memory allowed.
    pub memory_max_gb: f64,
    /// Worker threads.
    pub workers: u32,
    /// Scripts that run now.
    pub running_jobs: u32,
    /// Bytes on the disk of its home.
    pub disk_capacity: u64,
    /// Of those, free.
    pub disk_free: u64,
}

/// All chunks of a node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Report {
    /// The node that keeps them.
    pub alias: Alias,
    /// Which run of it.
    pub incarnation: u64,
    /// The ticket that asked for it: everything committed up to there must be in it.
    pub ticket: Index,
    pub chunks: Vec<ChunkReport>,
}

/// One chunk on a disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkReport {
    pub id: ChunkId,
    /// The version that is committed here.
    pub version: u64,
    /// A transaction whose end this node has not heard of.
    pub pending: Option<Tid>,
}

/// The start of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Begin {
    /// The transaction.
    pub tid: Tid,
    /// Who coordinates it.
    pub coordinator: Alias,
    /// Path of the database.
    pub db: String,
    pub table: String,
    /// The partitions it writes to.
    pub keys: Vec<String>,
    /// Client and sequence number, for servers that de-duplicate.
    pub client: Option<(String, u64)>,
}

/// One partition of a transaction that may go on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    pub place: ChunkPlace,
    /// Its version before the transaction.
    pub base: u64,
    /// The nodes to write to.
    pub replicas: Vec<Alias>,
}

/// What a transaction wrote to one chunk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Written {
    pub chunk: ChunkId,
    /// Rows added.
    pub rows: u64,
    /// Bytes added.
    pub bytes: u64,
}

/// Rows, as the evaluator wrote them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Payload {
    /// How many rows.
    pub rows: u64,
    /// The rows.
    pub data: String,
}

/// The rows of one transaction in one chunk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The version it made.
    pub version: u64,
    /// The transaction.
    pub tid: Tid,
    /// The rows.
    pub payload: Payload,
}

/// A chunk and where it can be read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkLocation {
    pub place: ChunkPlace,
    /// The version to read.
    pub version: u64,
    pub rows: u64,
    /// Live nodes that have that version.
    pub replicas: Vec<Alias>,
}

/// A request to a node that is not a controller.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Order {
    /// Put these rows on disk, not yet visible.
    Prepare {
        /// The transaction.
        tid: Tid,
        place: ChunkPlace,
        /// The version they follow.
        base: u64,
        /// The rows.
        payload: Payload,
    },
    /// A transaction ended.
    Finish {
        /// The transaction.
        tid: Tid,
        /// The chunks of it that are here.
        chunks: Vec<ChunkId>,
        /// True if the rows stay, false if they are taken back.
        commit: bool,
    },
    /// Give the rows after one version up to another.
    Read {
        chunk: ChunkId,
        /// Leave out everything up to this version.
        after: u64,
        /// Stop after this version.
        upto: u64,
    },
    /// Bring this chunk up to `version` from another node.
    Recover {
        task: u64,
        place: ChunkPlace,
        /// Where to copy from.
        source: Alias,
        /// How far.
        version: u64,
    },
    /// Forget these chunks.
    Delete { chunks: Vec<ChunkId> },
    /// To a DolphinDB agent: start this node of your host.
    Start(Box<Start>),
    /// To a DolphinDB agent: stop this node of your host.
    Stop {
        /// The node.
        alias: Alias,
        /// Its address.
        site: String,
        /// Answer only when it is gone?
        wait: bool,
    },
}

/// What a DolphinDB agent needs to start a node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Start {
    /// The node.
    pub alias: Alias,
    /// `host:port`.
    pub site: String,
    pub role: NodeRole,
    /// `cluster.cfg`, line by line.
    pub cluster_lines: Vec<String>,
    /// What data and compute nodes use of the controller's own configuration.
    pub settings: Vec<(String, String)>,
}

/// The answer to an [`LeaderRequest`] or an [`Order`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Answer {
    /// Done, nothing to say.
    Done,
    /// This controller does not lead.
    NotLeader {
        /// Who does, if known.
        leader: Option<Alias>,
    },
    /// This controller leads, but is not ready yet.
    NotReady,
    /// To a heartbeat.
    Alive(Box<HeartbeatAck>),
    /// To a report.
    Reported {
        /// Transactions to commit: chunk and transaction.
        commit: Vec<(ChunkId, Tid)>,
        /// Transactions to roll back.
        abort: Vec<(ChunkId, Tid)>,
        /// Chunks to forget.
        delete: Vec<ChunkId>,
    },
    /// To [`LeaderRequest::Begin`]: go on.
    Granted(Vec<Grant>),
    /// To [`LeaderRequest::Begin`]: this client's request was already run.
    Duplicate {
        /// Rows it inserted then.
        rows: u64,
    },
    /// To [`LeaderRequest::Begin`]: another transaction has the chunk; try again soon.
    Busy {
        /// The chunk's path.
        path: String,
    },
    /// To [`LeaderRequest::Commit`]: the transaction is rolled back.
    RolledBack,
    /// To [`LeaderRequest::Nodes`].
    Nodes(Vec<NodeStatus>),
    /// To [`LeaderRequest::Outcome`]: was it committed?
    Outcome(bool),
    /// To [`LeaderRequest::Databases`].
    Databases(Vec<String>),
    /// To [`LeaderRequest::Database`].
    Database(Option<(Database, Vec<Table>)>),
    /// To [`LeaderRequest::Table`].
    Table(Option<Box<TableView>>),
    /// To [`LeaderRequest::Change`], when it does not fit.
    Refused(String),
    /// To [`Order::Read`].
    Records {
        /// The rows.
        records: Vec<Record>,
        /// The version reached.
        version: u64,
        /// Is there more before the version that was asked for?
        more: bool,
    },
    /// To [`LeaderRequest::Recovered`]: copy further, up to this version.
    Continue {
        /// The version now.
        version: u64,
    },
    /// It went wrong; the text is for a person.
    Failed(String),
}

/// The leader's answer to a heartbeat.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct HeartbeatAck {
    /// Please report all chunks, with this ticket.
    pub report: Option<Index>,
    /// Users, if the node's are old.
    pub users: Option<(u64, Users)>,
    /// Configuration, if the node's is old.
    pub config: Option<(u64, ClusterConfig)>,
}

/// A table and how to read it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TableView {
    pub database: Database,
    pub table: Table,
    pub chunks: Vec<ChunkLocation>,
}

impl From<ApplyError> for Answer {
    fn from(refused: ApplyError) -> Self {
        Self::Refused(refused.to_string())
    }
}

/// Puts together what a commit changes from what was granted and what was written.
#[must_use]
pub fn chunk_commits(grants: &[Grant], written: &[Written]) -> Vec<ChunkCommit> {
    grants
        .iter()
        .map(|grant| {
            let wrote = written.iter().find(|w| w.chunk == grant.place.id);
            ChunkCommit {
                place: grant.place.clone(),
                version: grant.base + 1,
                replicas: grant.replicas.clone(),
                rows: wrote.map_or(0, |w| w.rows),
                bytes: wrote.map_or(0, |w| w.bytes),
            }
        })
        .collect()
}
