//! The functions that tell the state of replication between clusters, and of Orca's stream graphs.

use crate::ddb::catalogue::{
    Account, CallTarget, Function, Privilege, READS, ReturnShape, Script, Shape, column, optional,
};

const REPLICATION: Function = Function {
    on: CallTarget::Leader,
    since: &[[1, 30, 21, 0], [2, 0, 9, 0]],
    account: Account::Operate,
    right: Privilege::Administrator,
    may_miss: true,
    has_fallback: true,
    is_advisory: true,
    purpose: "see that replication between clusters goes on",
    without: "not in use, or not readable: replication is not checked",
    ..READS
};

/// On a master: one row for each standby that has fetched tasks.
pub static GET_RECENT_SLAVE_REPLICATION_INFO: Function = Function {
    name: "getRecentSlaveReplicationInfo",
    answer: ReturnShape::Table(&[
        column("connectedController", Shape::Text),
        optional("allControllersInRaft", Shape::Text),
        column("lastFinishedTaskId", Shape::Whole),
    ]),
    ..REPLICATION
};

/// On a master: up to 10,000 finished tasks, then the unfinished ones, oldest first.
pub static GET_MASTER_REPLICATION_STATUS: Function = Function {
    name: "getMasterReplicationStatus",
    arguments: "limit",
    trial: None,
    needs: "a standby cluster",
    ..REPLICATION
};

/// On a standby: one row for each queue. The manual has two spellings of the column with the
/// backlog.
pub static GET_SLAVE_REPLICATION_QUEUE_STATUS: Function = Function {
    name: "getSlaveReplicationQueueStatus",
    since: &[[1, 30, 22, 2], [2, 0, 10, 2]],
    answer: ReturnShape::Table(&[
        column("queueId", Shape::Whole),
        column("executionGroupId", Shape::Whole),
        column("status", Shape::Text),
    ]),
    ..REPLICATION
};

const ORCA: Function = Function {
    on: CallTarget::Workers,
    since: &[[3, 0, 3, 0]],
    purpose: "see that stream graphs run again, and which would lose their state",
    without: "not in use, or not readable: stream graphs are not checked",
    ..REPLICATION
};

/// Every graph of the cluster. The vendor's console reads `tasks` as JSON.
pub static GET_STREAM_GRAPH_META: Function = Function {
    name: "getStreamGraphMeta",
    answer: ReturnShape::Table(&[column("fqn", Shape::Text), column("status", Shape::Text)]),
    ..ORCA
};

const OF_GRAPH: Function =
    Function { arguments: "name", trial: None, needs: "a stream graph", ..ORCA };

pub static GET_ORCA_CHECKPOINT_CONFIG: Function = Function {
    name: "getOrcaCheckpointConfig",
    answer: ReturnShape::Dictionary(&[column("enable", Shape::Flag)]),
    ..OF_GRAPH
};

pub static GET_ORCA_CHECKPOINT_JOB_INFO: Function = Function {
    name: "getOrcaCheckpointJobInfo",
    answer: ReturnShape::Table(&[column("status", Shape::Text)]),
    ..OF_GRAPH
};

pub static GET_ORCA_STREAM_ENGINE_META: Function = Function {
    name: "getOrcaStreamEngineMeta",
    answer: ReturnShape::Table(&[column("type", Shape::Text)]),
    ..OF_GRAPH
};

pub(super) const PIPELINES: &[&Function] = &[
    &GET_RECENT_SLAVE_REPLICATION_INFO,
    &GET_MASTER_REPLICATION_STATUS,
    &GET_SLAVE_REPLICATION_QUEUE_STATUS,
    &GET_STREAM_GRAPH_META,
    &GET_ORCA_CHECKPOINT_CONFIG,
    &GET_ORCA_CHECKPOINT_JOB_INFO,
    &GET_ORCA_STREAM_ENGINE_META,
];

/// The column `newest`. The limit bounds the work for a long backlog, and still reaches beyond the
/// finished tasks.
pub fn newest_replication_task() -> Script {
    let source = "select max(taskId) as newest from getMasterReplicationStatus(10100)";
    Script::new(&GET_MASTER_REPLICATION_STATUS, &[], source)
}
