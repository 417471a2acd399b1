//! The names of the checks. Failures are recorded by them; [`crate::gates`] says when and how each
//! one runs.

/// The checks, in the order in which they run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Gate {
    /// No host agent of the cluster knows a change that the coordinators have forgotten.
    CoordinatorState,
    /// No other rollout of the cluster is unfinished.
    ClusterFree,
    /// An operator has acknowledged every row that an earlier rollout of the cluster lost.
    LostRows,
    /// The target has not failed in this cluster, and no node of another one has shown it to be at
    /// fault.
    FailedVersion,
    /// No healthy host is stopped while a failed one waits for its repair, unless that one cannot
    /// be spared.
    FailedHosts,
    /// No partner (`never_with`) of the cluster is being upgraded.
    Partners,
    /// Every host agent of the cluster is connected and may work.
    AgentsConnected,
    /// No host agent has an open lock other than this rollout's.
    LocksClosed,
    /// Every DolphinDB controller has its own settings again.
    DebtsPaid,
    /// The facts of every host and of the cluster are present and fresh.
    FactsFresh,
    /// Every live node is claimed by exactly one host agent.
    NodesClaimed,
    /// The configuration is the same on all hosts and in the live cluster.
    ConfigEqual,
    /// The host agents found nothing wrong.
    HostChecks,
    /// Every node is up and answers.
    NodesUp,
    /// No reboot is scheduled on a host of the cluster, and no package manager is running there.
    OtherTools,
    /// Nodes report the target version.
    Versions,
    /// No process of an upgraded host has exited unasked.
    StaysUp,
    /// Every upgraded data and compute node answers a query.
    Serves,
    /// The canary has written through every upgraded data node.
    AcceptsWrites,
    /// The hook `admit` has succeeded on every host that works.
    Admitted,
    /// No upgraded node is much slower than before, unless the old nodes are too.
    Latency,
    /// No subscription that was healthy before keeps failing, is stuck or is gone.
    Subscriptions,
    /// Each subscription gets messages on as many nodes as before the stop.
    Feeds,
    /// Replication to or from another cluster that worked before is idle, or advances.
    Replication,
    /// Every stream graph of Orca that ran before runs.
    StreamGraphs,
    /// Every old node that answered queries before still does.
    OldNodesServe,
    /// The site's own command has passed since the last host came up.
    SiteCheck,
    /// A data node that answers queries stays up.
    ServingElsewhere,
    /// A majority of the configured DolphinDB controllers names the same leader.
    LeaderClear,
    /// Every DolphinDB controller follows the same leader, for long enough.
    ControllersCaughtUp,
    /// The DolphinDB controllers that stay are a majority of all configured.
    ControllerQuorum,
    /// Every streaming and MVCC Raft group keeps a majority of its members.
    RaftGroups,
    /// Every running member of such a group has what its leader had.
    GroupsCaughtUp,
    /// Every chunk keeps a current replica on a live node of another host.
    ReplicaElsewhere,
    /// Enough data nodes stay for new partitions.
    PartitionCapacity,
    /// No chunk is recovering or stuck in construction.
    ChunksSettled,
    /// Every chunk has its replicas, or as many as in the baseline.
    ReplicasWhole,
    /// No recovery task waits or runs.
    RecoveryIdle,
    /// Every node runs the executable and the libraries that are on disk, or an operator has given
    /// up its host's undo.
    SameSoftware,
    /// The vendor supports the upgrade host by host, or an operator accepted the risk.
    Compat,
    /// No setting is known to keep the target from starting.
    StartBlockers,
    /// The target is not older than what is installed.
    Downgrade,
    /// Only the fourth number changes, and the vendor has confirmed a rollback of more than one
    /// host.
    Rollback,
    /// The target has the installed variant.
    Variant,
    /// The package is present, intact and the same everywhere.
    Package,
    /// There is disk space for backup, upgrade and ledger.
    Room,
    /// Installed plugins match the target.
    Plugins,
    /// No edit of a shipped file is lost unasked.
    EditedFiles,
    /// No node gets another address, home, state directory or Raft group; in a restart, no other
    /// executable.
    SameNodes,
    /// The licence lets the target start.
    Licence,
    /// What lives only in memory is provided for or accepted by name.
    MemoryLoss,
    /// No scheduled job is due within the host's predicted downtime, unless no gap fits.
    JobsDue,
    /// The predicted downtime is within DolphinDB's recovery wait, or more is allowed.
    RecoveryWait,
    /// Every DolphinDB controller exits on SIGTERM, or may be killed.
    ControllersEnd,
    /// The host of `--first` may go first.
    FirstHost,
    /// The time of `--not-before` has come.
    NotBefore,
    /// A maintenance window is open.
    Window,
    /// The fleet rollout that this rollout belongs to may continue.
    FleetRollout,
    /// The canary writes, and not on the host that is to go down.
    Canary,
}
