//! The DolphinDB functions that Grayfin calls, grouped by topic.

use std::time::Duration;

use crate::ddb::{
    Value,
    catalogue::{
        Account, CHANGES, CallTarget, Function, Privilege, READS, ReturnShape, Script, Shape,
        column, optional,
    },
};

/// The consequence if a cluster function is unavailable.
const UNKNOWN_CLUSTER: &str = "the cluster's nodes are unknown, and no host goes down";

/// Every node with its state. To be called on the leader alone, never on several controllers at the
/// same time: versions before 3.00.3.3 can hang then.
pub static GET_CLUSTER_PERF: Function = Function {
    name: "getClusterPerf",
    has_fallback: true,
    arguments: "includeMaster=true",
    trial: Some(|| vec![Value::bool(true)]),
    on: CallTarget::Leader,
    right: Privilege::Guest,
    answer: ReturnShape::Table(&[
        column("host", Shape::Text),
        column("port", Shape::Whole),
        column("mode", Shape::Whole),
        column("state", Shape::Flag),
        column("name", Shape::Text),
        optional("isLeader", Shape::Flag),
        optional("computeGroup", Shape::Text),
        optional("memoryUsed", Shape::Number),
        optional("maxMemSize", Shape::Number),
    ]),
    purpose: "tell which nodes the leading controller counts as alive",
    without: UNKNOWN_CLUSTER,
    ..READS
};

/// The lines of the live `cluster.nodes`. The manual does not have it; without it, the table of
/// `getClusterPerf` is the list.
pub static GET_CLUSTER_NODES_CFG: Function = Function {
    name: "getClusterNodesCfg",
    has_fallback: true,
    on: CallTarget::Controllers,
    may_miss: true,
    answer: ReturnShape::Texts,
    purpose: "read the live list of nodes, which can differ from the file",
    without: "the nodes that the leading controller knows count as all",
    ..READS
};

/// The lines of the live `cluster.cfg`.
pub static LOAD_CLUSTER_NODES_CONFIGS: Function = Function {
    name: "loadClusterNodesConfigs",
    has_fallback: true,
    on: CallTarget::Controllers,
    right: Privilege::Guest,
    answer: ReturnShape::Texts,
    purpose: "find the Raft groups of data nodes, of which a majority must stay up",
    without: "the Raft groups of data nodes are unknown, and no host goes down",
    ..READS
};

/// Every chunk of the cluster with its replicas. The leading controller builds all of it for each
/// call.
pub static GET_CLUSTER_CHUNKS_STATUS: Function = Function {
    name: "getClusterChunksStatus",
    trial: None,
    on: CallTarget::Leader,
    answer: ReturnShape::Table(&[
        column("chunkId", Shape::Text),
        column("file", Shape::Text),
        column("version", Shape::Whole),
        column("state", Shape::Text),
        column("replicas", Shape::Text),
        column("replicaCount", Shape::Whole),
    ]),
    purpose: "make sure that every chunk has another current replica before a host goes down",
    without: "where the chunks are stored is unknown, and no host goes down",
    ..READS
};

/// Tasks that copy chunks between nodes.
pub static GET_RECOVERY_TASK_STATUS: Function = Function {
    name: "getRecoveryTaskStatus",
    trial: None,
    on: CallTarget::Controllers,
    answer: ReturnShape::Table(&[column("Dest", Shape::Text), column("Status", Shape::Text)]),
    purpose: "wait until no chunk is being recovered",
    without: "whether chunks are being recovered is unknown, and no host goes down",
    ..READS
};

pub(super) const CLUSTER: &[&Function] = &[
    &GET_CLUSTER_PERF,
    &GET_CLUSTER_NODES_CFG,
    &LOAD_CLUSTER_NODES_CONFIGS,
    &GET_CLUSTER_CHUNKS_STATUS,
    &GET_RECOVERY_TASK_STATUS,
];

/// Counts recovery tasks by their state and by the node that they copy to: columns `Status`, `Dest`
/// and `n`.
pub fn recovery_tasks() -> Script {
    let source = "select count(*) as n from getRecoveryTaskStatus() group by Status, Dest";
    Script::new(&GET_RECOVERY_TASK_STATUS, &[], source)
}

/// The consequence if a function that lists in-memory objects is unavailable.
const UNKNOWN_MEMORY: &str = "what lives only in memory is unknown, and no rollout starts";

/// The variables that all sessions share.
pub static OBJS: Function = Function {
    name: "objs",
    arguments: "shared=true",
    trial: Some(|| vec![Value::bool(true)]),
    answer: ReturnShape::Table(&[
        column("name", Shape::Text),
        optional("type", Shape::Text),
        column("form", Shape::Text),
        column("shared", Shape::Flag),
        optional("extra", Shape::Text),
        optional("rows", Shape::Whole),
    ]),
    purpose: "list shared tables, which a restart takes away",
    on: CallTarget::Members,
    ..HELD
};

/// Stream tables, also persisted ones that are not loaded.
pub static GET_STREAM_TABLES: Function = Function {
    name: "getStreamTables",
    has_fallback: true,
    may_miss: true,
    arguments: "option=0",
    trial: Some(|| vec![Value::int(0)]),
    answer: ReturnShape::Table(&[
        column("name", Shape::Text),
        optional("persisted", Shape::Flag),
        optional("loaded", Shape::Flag),
        optional("rowsInMemory", Shape::Whole),
    ]),
    purpose: "list stream tables and see whether they are loaded again",
    ..HELD
};

/// An object by its name, as an argument of [`GET_PERSISTENCE_META`].
pub static OBJ_BY_NAME: Function = Function {
    name: "objByName",
    arguments: "name, sharedVar=true",
    purpose: "name a stream table in a question about it",
    ..GROUPED
};

/// A stream table's persistence metadata. `raftGroup` is -1 for a table outside any Raft group.
pub static GET_PERSISTENCE_META: Function = Function {
    name: "getPersistenceMeta",
    arguments: "table",
    purpose: "tell stream tables of Raft groups, which come back automatically",
    ..GROUPED
};

/// Subscriptions, in the table `subWorkers`.
pub static GET_STREAMING_STAT: Function = Function {
    name: "getStreamingStat",
    answer: ReturnShape::Tables(
        "subWorkers",
        &[
            optional("topic", Shape::Text),
            optional("raftGroup", Shape::Whole),
            optional("persistOffset", Shape::Flag),
        ],
    ),
    purpose: "list subscriptions to stream tables",
    ..HELD
};

/// Stream engines, a table for each kind.
pub static GET_STREAM_ENGINE_STAT: Function = Function {
    name: "getStreamEngineStat",
    answer: ReturnShape::Tables("", &[column("name", Shape::Text)]),
    purpose: "list stream engines",
    ..HELD
};

/// Takes Orca's subscriptions out of [`GET_STREAMING_STAT`]. The manual does not have it; the
/// vendor's console uses it.
pub static FILTER_STREAMING_STAT: Function = Function { name: "filterStreamingStat", ..FILTERS };

/// The same for [`GET_STREAM_ENGINE_STAT`].
pub static FILTER_ENGINE_STAT: Function = Function { name: "filterEngineStat", ..FILTERS };

/// Defaults for the two Orca filters.
const FILTERS: Function = Function {
    arguments: "stat, option=1",
    trial: None,
    needs: "a subscription or a stream engine",
    may_miss: true,
    has_fallback: true,
    purpose: "leave out what Orca restores automatically",
    without: "Orca's engines and subscriptions count as lost in a restart",
    ..HELD
};

/// The loaded plugins; older versions cannot list them.
pub static GET_LOADED_PLUGINS: Function = Function {
    name: "getLoadedPlugins",
    may_miss: true,
    // No page says whether 2.00 has it. It is tried on every version.
    since: &[[3, 0, 2, 0]],
    answer: ReturnShape::Table(&[column("plugin", Shape::Text)]),
    purpose: "list plugins that somebody has loaded",
    ..HELD
};

/// The newest batch jobs. A node returns all since its start, which after months are too many to
/// fetch: [`running_jobs`] filters them on the node.
pub static GET_RECENT_JOBS: Function = Function {
    name: "getRecentJobs",
    arguments: "top",
    trial: Some(|| vec![Value::int(1)]),
    answer: ReturnShape::Table(&[column("jobId", Shape::Text), column("endTime", Shape::Moment)]),
    purpose: "list batch jobs that a restart would break off",
    on: CallTarget::Members,
    ..HELD
};

/// Scheduled jobs. They are on disk.
pub static GET_SCHEDULED_JOBS: Function = Function {
    name: "getScheduledJobs",
    answer: ReturnShape::Table(&[column("jobId", Shape::Text)]),
    purpose: "see whether scheduled jobs are there again after the start",
    ..HELD
};

/// The same, for their times. The columns of times and days have no documented type where a job has
/// several.
pub static GET_JOB_SCHEDULES: Function = Function {
    name: "getScheduledJobs",
    arguments: "jobIdPattern",
    trial: Some(|| vec![Value::text("%")]),
    answer: ReturnShape::Table(&[
        column("jobId", Shape::Text),
        column("startDate", Shape::Moment),
        column("endDate", Shape::Moment),
    ]),
    ..SCHEDULES
};

/// The node's local time.
pub static NOW: Function =
    Function { name: "now", answer: ReturnShape::One(Shape::Moment), ..SCHEDULES };

/// Defaults for the functions that tell when scheduled jobs run.
const SCHEDULES: Function = Function {
    on: CallTarget::Members,
    has_fallback: true,
    is_advisory: true,
    purpose: "keep a host up while one of its scheduled jobs is due",
    without: "not readable: scheduled jobs are not checked",
    ..READS
};

/// The queries that are running. Their column `desc` has script text, perhaps with passwords: never
/// record it.
pub static GET_CONSOLE_JOBS: Function = Function {
    name: "getConsoleJobs",
    on: CallTarget::Workers,
    // An ordinary user may see only its own.
    account: Account::Operate,
    has_fallback: true,
    is_advisory: true,
    answer: ReturnShape::Table(&[
        column("rootJobId", Shape::Text),
        optional("userID", Shape::Text),
    ]),
    purpose: "wait for running queries before a stop",
    without: "not readable: running queries are not awaited",
    ..READS
};

/// The chunks of a data node: too many to be fetched, so they are counted there.
pub static GET_ALL_CHUNKS: Function = Function {
    name: "getAllChunks",
    has_fallback: true,
    may_miss: true,
    trial: None,
    on: CallTarget::DataNodes,
    purpose: "see whether a data node has its chunks again after the start",
    without: "a data node that came up without its chunks is noticed later, by what the cluster \
              lacks",
    ..READS
};

/// Transactions that are not yet flushed to the data files.
pub static GET_REDO_LOG_GC_STAT: Function = Function {
    name: "getRedoLogGCStat",
    has_fallback: true,
    may_miss: true,
    on: CallTarget::DataNodes,
    answer: ReturnShape::Table(&[
        column("numOfTxnPendingFlush", Shape::Whole),
        column("minTidPendingFlush", Shape::Whole),
    ]),
    purpose: "wait until a data node's caches are in its files",
    without: "a data node's stop and its next start take longer",
    ..READS
};

const HA_MVCC_SINCE: &[[u16; 4]] = &[[2, 0, 18, 0], [3, 0, 5, 0]];

/// The Raft groups of MVCC tables that a node is a member of.
pub static GET_HA_MVCC_RAFT_GROUPS: Function = Function {
    name: "getHaMvccRaftGroups",
    has_fallback: true,
    since: HA_MVCC_SINCE,
    may_miss: true,
    answer: ReturnShape::Table(&[column("id", Shape::Whole)]),
    purpose: "find the groups whose log is to be written out before a stop",
    without: "a data node's stop and its next start take longer",
    ..HELD
};

/// The leader of a Raft group of stream tables. Only members know it.
pub static GET_STREAMING_LEADER: Function =
    Function { name: "getStreamingLeader", needs: "a Raft group of stream tables", ..LED };

/// The same for a Raft group of MVCC tables.
pub static GET_HA_MVCC_LEADER: Function = Function {
    name: "getHaMvccLeader",
    since: HA_MVCC_SINCE,
    needs: "a Raft group of MVCC tables",
    ..LED
};

/// Defaults for the functions that return a Raft group's leader.
const LED: Function = Function {
    arguments: "groupId",
    trial: None,
    has_fallback: true,
    answer: ReturnShape::One(Shape::Text),
    purpose: "wait until each member has caught up with its leader before the next host goes down",
    without: "the next host may go down while members of Raft groups still catch up",
    ..HELD
};

/// Defaults for the functions that find a stream table's Raft group.
const GROUPED: Function = Function {
    trial: None,
    needs: "a persisted stream table",
    without: "stream tables of Raft groups count as lost in a restart, unless a startup script \
              makes them",
    ..HELD
};

/// Defaults for the functions that list in-memory objects.
const HELD: Function = Function { on: CallTarget::Workers, without: UNKNOWN_MEMORY, ..READS };

pub(super) const MEMORY: &[&Function] = &[
    &OBJS,
    &GET_STREAM_TABLES,
    &OBJ_BY_NAME,
    &GET_PERSISTENCE_META,
    &GET_STREAMING_STAT,
    &GET_STREAM_ENGINE_STAT,
    &FILTER_STREAMING_STAT,
    &FILTER_ENGINE_STAT,
    &GET_LOADED_PLUGINS,
    &GET_RECENT_JOBS,
    &GET_SCHEDULED_JOBS,
    &GET_JOB_SCHEDULES,
    &NOW,
    &GET_CONSOLE_JOBS,
    &GET_ALL_CHUNKS,
    &GET_REDO_LOG_GC_STAT,
    &GET_HA_MVCC_RAFT_GROUPS,
    &GET_STREAMING_LEADER,
    &GET_HA_MVCC_LEADER,
];

/// The ids, users and times of batch jobs that have not ended.
pub fn running_jobs() -> Script {
    let source = "select jobId, userID, receivedTime, now() - receivedTime as ageMs \
                  from getRecentJobs() where isNull(endTime)";
    Script::new(&GET_RECENT_JOBS, &[], source)
}

/// The result of `stat`, without Orca's rows.
pub fn without_orca(filter: &'static Function, stat: &'static Function) -> Script {
    Script::new(filter, &[stat], format!("{filter}({stat}(), 1)"))
}

/// How many chunks a data node has.
pub fn count_own_chunks() -> Script {
    Script::new(&GET_ALL_CHUNKS, &[], "exec count(*) from getAllChunks()")
}

/// The Raft group of each persisted stream table, in order. The names are interpolated into the
/// script: the caller must have validated them.
pub fn table_raft_groups(names: &[&String]) -> Script {
    persistence_meta_field(names, "raftGroup")
}

/// The last Raft log sequence number of each of these stream tables.
pub fn table_log_positions(names: &[&String]) -> Script {
    persistence_meta_field(names, "lastLogSeqNum")
}

fn persistence_meta_field(names: &[&String], key: &str) -> Script {
    let expression =
        |name: &&String| format!("getPersistenceMeta(objByName(\"{name}\", true)).{key}");
    let expressions: Vec<String> = names.iter().map(expression).collect();
    Script::new(&GET_PERSISTENCE_META, &[&OBJ_BY_NAME], format!("[{}]", expressions.join(", ")))
}

/// The consequence if a node status function is unavailable.
const UNKNOWN_NODE: &str =
    "a node's version, readiness or leader is unknown, and no host goes down";
/// The consequence if a node's directories cannot be queried.
const UNKNOWN_FOLDERS: &str = "a node's directories are taken from its configuration files";

/// The version that runs.
pub static VERSION: Function = Function {
    name: "version",
    right: Privilege::Guest,
    answer: ReturnShape::One(Shape::Text),
    purpose: "tell the version that runs, before and after the upgrade",
    without: UNKNOWN_NODE,
    ..READS
};

/// The alias of the leading controller.
pub static GET_ACTIVE_MASTER: Function = Function {
    name: "getActiveMaster",
    has_fallback: true,
    on: CallTarget::Controllers,
    right: Privilege::Guest,
    answer: ReturnShape::One(Shape::Text),
    purpose: "find the leading controller, which a majority must name alike",
    without: UNKNOWN_NODE,
    ..READS
};

/// Whether the leading controller has started up.
pub static IS_CONTROLLER_INITIALIZED: Function = Function {
    name: "isControllerInitialized",
    has_fallback: true,
    may_miss: true,
    on: CallTarget::Leader,
    answer: ReturnShape::One(Shape::Flag),
    purpose: "tell whether the leading controller has started up",
    without: UNKNOWN_NODE,
    ..READS
};

/// Whether a data or compute node has started up.
pub static IS_DATA_NODE_INITIALIZED: Function = Function {
    name: "isDataNodeInitialized",
    has_fallback: true,
    may_miss: true,
    on: CallTarget::Workers,
    answer: ReturnShape::One(Shape::Flag),
    purpose: "tell whether a data or compute node has started up",
    without: UNKNOWN_NODE,
    ..READS
};

/// Whether a node has started up. The manual does not have it, official clients call it everywhere;
/// where it is not known, the node counts as ready.
pub static IS_NODE_INITIALIZED: Function = Function {
    name: "isNodeInitialized",
    has_fallback: true,
    may_miss: true,
    on: CallTarget::Members,
    answer: ReturnShape::One(Shape::Flag),
    purpose: "tell whether a following controller has started up",
    without: UNKNOWN_NODE,
    ..READS
};

/// The entire running configuration. Guests may call it, but get almost nothing if
/// `enableConfigAccessControl` is on.
pub static GET_CONFIG: Function = Function {
    name: "getConfig",
    answer: ReturnShape::Dictionary(&[]),
    purpose: "find the directories in which a node keeps its state, for the backup",
    without: UNKNOWN_FOLDERS,
    ..READS
};

/// One setting. Null means that it is not set, or that the account may not see it.
pub static GET_SETTING: Function = Function {
    name: "getConfig",
    arguments: "key",
    trial: Some(|| vec![Value::text("dfsReplicationFactor")]),
    answer: ReturnShape::Setting,
    purpose: "tell the leading controller's running settings",
    ..GET_CONFIG
};

/// A node's home directory.
pub static GET_HOME_DIR: Function = Function {
    name: "getHomeDir",
    has_fallback: true,
    on: CallTarget::Members,
    answer: ReturnShape::One(Shape::Text),
    purpose: "find the directory that relative paths of the configuration start from",
    without: UNKNOWN_FOLDERS,
    ..READS
};

/// The licence that the node has in its memory.
pub static LICENSE: Function = Function {
    name: "license",
    right: Privilege::Guest,
    answer: ReturnShape::Dictionary(&[
        column("expiration", Shape::Moment),
        optional("version", Shape::Text),
        optional("productKey", Shape::Text),
    ]),
    purpose: "find out whether the licence lets the new version start",
    without: "whether the licence allows the new version is unknown, and no rollout starts",
    ..READS
};

/// The licence in a file, checked: what the node's next start will find.
pub static LICENSE_OF: Function =
    Function { arguments: "fileName", trial: None, needs: "a licence file", ..LICENSE };

/// What the calling account may do. From 2.00.9 and 1.30.21 on data nodes know it too.
pub static GET_USER_ACCESS: Function = Function {
    name: "getUserAccess",
    on: CallTarget::Controllers,
    account: Account::Operate,
    right: Privilege::Administrator,
    answer: ReturnShape::Table(&[column("userId", Shape::Text), column("isAdmin", Shape::Flag)]),
    purpose: "make sure that data nodes can be started again before one is stopped",
    without: "whether data nodes can be started again is unknown, and no host goes down",
    ..READS
};

/// The days on which a market trades, for the years whose holidays are in its file. For a later
/// year it treats every weekday as a trading day, so it is called without dates. 1.30.21 has it as
/// well.
pub static GET_MARKET_CALENDAR: Function = Function {
    name: "getMarketCalendar",
    arguments: "market",
    trial: Some(|| vec![Value::text("XNYS")]),
    on: CallTarget::DataNodes,
    since: &[[2, 0, 9, 0]],
    answer: ReturnShape::Dates,
    purpose: "tell on which days a market trades, where maintenance windows depend on that",
    without: "maintenance windows that depend on DolphinDB's calendar of a market stay closed",
    ..READS
};

pub(super) const NODE: &[&Function] = &[
    &VERSION,
    &GET_ACTIVE_MASTER,
    &IS_CONTROLLER_INITIALIZED,
    &IS_DATA_NODE_INITIALIZED,
    &IS_NODE_INITIALIZED,
    &GET_CONFIG,
    &GET_SETTING,
    &GET_HOME_DIR,
    &LICENSE,
    &LICENSE_OF,
    &GET_USER_ACCESS,
    &GET_MARKET_CALENDAR,
];

/// The consequence if data nodes cannot be started.
const NO_START: &str = "data nodes cannot be started again, and no host goes down";
/// The consequence if a cache cannot be flushed.
const LONG_STOP: &str = "a data node's stop and its next start take longer";
/// The consequence if a temporary controller setting cannot be applied.
const NO_QUIET: &str = "no host goes down: DolphinDB would start its nodes or copy their chunks";

/// Starts data and compute nodes.
pub static START_DATA_NODE: Function = Function {
    name: "startDataNode",
    arguments: "aliases",
    on: CallTarget::Leader,
    changes: Some("starts data and compute nodes"),
    purpose: "start a host's data and compute nodes after its upgrade",
    without: NO_START,
    ..CHANGES
};

/// Flushes the OLAP engine's cache. It needs `OLAPCacheEngineSize` and `dataSync=1`.
pub static FLUSH_OLAP_CACHE: Function = Function { name: "flushOLAPCache", ..FLUSHES };

/// Flushes the TSDB engine's cache. It needs `TSDBCacheEngineSize`.
pub static FLUSH_TSDB_CACHE: Function = Function { name: "flushTSDBCache", ..FLUSHES };

/// Flushes the cache of the primary key engine.
pub static FLUSH_PKEY_CACHE: Function =
    Function { name: "flushPKEYCache", since: &[[3, 0, 1, 0]], ..FLUSHES };

/// Writes a compute node's cache from memory to its disk. Only compute nodes of a group have one.
pub static FLUSH_COMPUTE_NODE_MEM_CACHE: Function = Function {
    name: "flushComputeNodeMemCache",
    on: CallTarget::ComputeNodes,
    // The notes of 2.00.18 are the first of that line that are known to name compute groups.
    since: &[[2, 0, 18, 0], [3, 0, 2, 0]],
    changes: Some("writes cached data of a compute node to its own disk"),
    purpose: "keep a compute node from fetching everything again after its start",
    without: "a compute node is slow after its start",
    ..FLUSHES
};

/// Checkpoints the log of a Raft group of MVCC tables. The manual does not say who may call it, nor
/// whether every member accepts it.
pub static CHECKPOINT_HA_MVCC: Function = Function {
    name: "checkpointHaMvcc",
    arguments: "groupId",
    on: CallTarget::Workers,
    right: Privilege::Administrator,
    since: HA_MVCC_SINCE,
    changes: Some("writes the log of a group of MVCC tables out, as DolphinDB does automatically"),
    purpose: "keep the next start of a group's members short",
    ..FLUSHES
};

/// Defaults for the flush functions.
const FLUSHES: Function = Function {
    on: CallTarget::DataNodes,
    right: Privilege::User,
    changes: Some("writes cached rows to the database's files, as the engine does automatically"),
    purpose: "keep a data node's stop and its next start short",
    without: LONG_STOP,
    ..CHANGES
};

/// Stops new recovery tasks on one controller, until it restarts.
pub static SUSPEND_RECOVERY: Function = Function {
    name: "suspendRecovery",
    changes: Some("lets no new recovery task start"),
    purpose: "keep the cluster from copying the chunks of a host that is down for its upgrade",
    ..QUIETS
};

/// Reverts `suspendRecovery`.
pub static RESUME_RECOVERY: Function = Function {
    name: "resumeRecovery",
    changes: Some("lets recovery tasks start again"),
    purpose: "let chunks be recovered again after a host's upgrade",
    ..QUIETS
};

/// Sets after how many seconds a controller automatically restarts a lost node; 0 is never. A
/// controller restart resets it. The function is newer than the setting: 2.00.9 has only the
/// latter.
pub static SET_DATANODE_RESTART_INTERVAL: Function = Function {
    name: "setDatanodeRestartInterval",
    may_miss: true,
    without: "the interlock alone keeps controllers from starting a data node",
    arguments: "seconds",
    changes: Some("sets after what time a lost node is started"),
    purpose: "keep controllers from starting a data node in the middle of its upgrade",
    ..QUIETS
};

/// The interval in effect, in seconds, after which a controller automatically restarts a lost node.
pub static GET_DATANODE_RESTART_INTERVAL: Function = Function {
    name: "getDatanodeRestartInterval",
    has_fallback: true,
    may_miss: true,
    trial: Some(Vec::new),
    answer: ReturnShape::One(Shape::Whole),
    purpose: "know what to set that back to",
    ..QUIETS
};

/// Defaults for the temporary settings' functions, which affect only the called controller.
const QUIETS: Function = Function { on: CallTarget::Controllers, without: NO_QUIET, ..CHANGES };

pub(super) const ORDERS: &[&Function] = &[
    &START_DATA_NODE,
    &FLUSH_OLAP_CACHE,
    &FLUSH_TSDB_CACHE,
    &FLUSH_PKEY_CACHE,
    &FLUSH_COMPUTE_NODE_MEM_CACHE,
    &CHECKPOINT_HA_MVCC,
    &SUSPEND_RECOVERY,
    &RESUME_RECOVERY,
    &SET_DATANODE_RESTART_INTERVAL,
    &GET_DATANODE_RESTART_INTERVAL,
];

/// Stores in the session the deadline for [`call_before_deadline`] to begin, by the node's own
/// clock.
pub fn set_call_deadline(function: &'static Function, from_now: Duration) -> Script {
    let source = format!("grayfinLatest = now() + {}", from_now.as_millis());
    Script::new(function, &[], source)
}

/// Calls a function unless the deadline set by [`set_call_deadline`] has passed.
pub fn call_before_deadline(function: &'static Function, arguments: &str) -> Script {
    let deadline_check = "if(now() > grayfinLatest){ throw \"it came too late\" }";
    Script::new(function, &[], format!("{deadline_check}\n{function}({arguments})"))
}

/// Calls a function without a deadline. Only for tests that break a rule on purpose.
pub fn call_without_deadline(function: &'static Function, arguments: &str) -> Script {
    Script::new(function, &[], format!("{function}({arguments})"))
}

/// The licensee of the simulated server for tests. A cluster with this licence proves nothing for a
/// real one.
pub const STAND_IN: &str = "Grayfin's stand-in for tests";

/// Defaults for the functions that find the engines in use. A non-administrator sees only some
/// databases; the others are silently omitted.
const USES: Function = Function {
    on: CallTarget::Workers,
    account: Account::Operate,
    right: Privilege::Administrator,
    without: "what the cluster uses is unknown: the canary writes to the engine OLAP alone, and \
              an upgrade here proves nothing for other clusters",
    ..READS
};

/// The paths of all databases.
pub static GET_CLUSTER_DFS_DATABASES: Function = Function {
    name: "getClusterDFSDatabases",
    answer: ReturnShape::Texts,
    purpose: "find the storage engines that the cluster's data is in",
    ..USES
};

/// A database's creation parameters. If they name no engine, it is OLAP.
pub static SCHEMA: Function = Function {
    name: "schema",
    arguments: "database",
    trial: None,
    needs: "a database",
    purpose: "tell which storage engine a database has",
    ..USES
};

/// A handle of an existing database, as an argument of [`SCHEMA`].
pub static OPEN_DATABASE: Function = Function {
    name: "database",
    arguments: "directory",
    purpose: "name a database in a question about it",
    ..SCHEMA
};

pub(super) const USED: &[&Function] = &[&GET_CLUSTER_DFS_DATABASES, &SCHEMA, &OPEN_DATABASE];

/// The engine of each database, in order; an empty string is OLAP. The paths are interpolated into
/// the script: the caller must have validated them.
pub fn database_engines(databases: &[&str]) -> Script {
    let expression = |path: &&str| format!("string(schema(database(\"{path}\"))[\"engineType\"])");
    let expressions: Vec<String> = databases.iter().map(expression).collect();
    Script::new(&SCHEMA, &[&OPEN_DATABASE], format!("[{}]", expressions.join(", ")))
}
