//! The one declaration of each check. The coordinator's core says when and how it runs.

use std::{cmp::Ordering, fmt};

use serde::{Deserialize, Serialize, Serializer};

use crate::names::open_enum;

macro_rules! checks {
    (
        gates { $($(#[$gate_doc:meta])* $gate:ident = $gate_name:literal,)+ }
        others { $($(#[$doc:meta])* $other:ident = $name:literal,)+ }
    ) => {
        open_enum! {
            /// What a finding or an override is about.
            CheckName {
                $($(#[$gate_doc])* $gate = $gate_name,)+
                $($(#[$doc])* $other = $name,)+
            }
        }

        /// Declares the enum `Gate` in the crate that implements the checks.
        #[macro_export]
        macro_rules! declare_gate {
            () => {
                /// The checks, in the order in which they run.
                #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
                pub enum Gate {
                    $($(#[$gate_doc])* $gate,)+
                }
            };
        }
    };
}

checks! {
    gates {
        /// No host agent of the cluster knows a change that the coordinators have forgotten.
        CoordinatorState = "coordinator-state",
        /// No other rollout of the cluster is unfinished.
        ClusterFree = "cluster-free",
        /// An operator has acknowledged every row that an earlier rollout of the cluster lost.
        LostRows = "lost-rows",
        /// The target has not failed in this cluster, and no node of another one has shown it to be at
        /// fault.
        FailedVersion = "failed-version",
        /// No healthy host is stopped while a failed one waits for its repair, unless that one cannot
        /// be spared.
        FailedHosts = "failed-hosts",
        /// No partner (`never_with`) of the cluster is being upgraded.
        Partners = "partners",
        /// Every host agent of the cluster is connected and may work.
        AgentsConnected = "agents-connected",
        /// No host agent has an open lock other than this rollout's.
        LocksClosed = "holds-closed",
        /// Every DolphinDB controller has its own settings again.
        SettingsRestored = "debts-paid",
        /// The facts of every host and of the cluster are present and fresh.
        FactsFresh = "facts-fresh",
        /// Every live node is claimed by exactly one host agent.
        NodesClaimed = "nodes-claimed",
        /// The configuration is the same on all hosts and in the live cluster.
        ConfigEqual = "config-equal",
        /// The host agents found nothing wrong.
        HostChecks = "host-checks",
        /// Every node is up and answers.
        NodesUp = "nodes-up",
        /// No reboot is scheduled on a host of the cluster, and no package manager is running there.
        OtherTools = "other-tools",
        /// Nodes report the target version.
        Versions = "versions",
        /// No process of an upgraded host has exited unasked.
        StaysUp = "stays-up",
        /// Every upgraded data and compute node answers a query.
        Serves = "serves",
        /// The canary has written through every upgraded data node.
        AcceptsWrites = "accepts-writes",
        /// The hook `admit` has succeeded on every host that works.
        Admitted = "admitted",
        /// No upgraded node is much slower than before, unless the old nodes are too.
        Latency = "latency",
        /// No subscription that was healthy before keeps failing, is stuck or is gone.
        Subscriptions = "subscriptions",
        /// Each subscription gets messages on as many nodes as before the stop.
        Feeds = "feeds",
        /// Replication to or from another cluster that worked before is idle, or advances.
        Replication = "replication",
        /// Every stream graph of Orca that ran before runs.
        StreamGraphs = "stream-graphs",
        /// Every old node that answered queries before still does.
        OldNodesServe = "old-nodes-serve",
        /// The site's own command has passed since the last host came up.
        SiteCheck = "site-check",
        /// A data node that answers queries stays up.
        ServingElsewhere = "serving-elsewhere",
        /// A majority of the configured DolphinDB controllers names the same leader.
        LeaderClear = "leader-clear",
        /// Every DolphinDB controller follows the same leader, for long enough.
        ControllersCaughtUp = "controllers-caught-up",
        /// The DolphinDB controllers that stay are a majority of all configured.
        ControllerQuorum = "controller-quorum",
        /// Every streaming and MVCC Raft group keeps a majority of its members.
        RaftGroups = "raft-groups",
        /// Every running member of such a group has what its leader had.
        GroupsCaughtUp = "groups-caught-up",
        /// Every chunk keeps a current replica on a live node of another host.
        ReplicaElsewhere = "replica-elsewhere",
        /// Enough data nodes stay for new partitions.
        PartitionCapacity = "partition-capacity",
        /// No chunk is recovering or stuck in construction.
        ChunksSettled = "chunks-settled",
        /// Every chunk has its replicas, or as many as in the baseline.
        ReplicasWhole = "replicas-whole",
        /// No recovery task waits or runs.
        RecoveryIdle = "recovery-idle",
        /// Every node runs the executable and the libraries that are on disk, or an operator has given
        /// up its host's undo.
        SameSoftware = "same-software",
        /// The vendor supports the upgrade host by host, or an operator accepted the risk.
        Compat = "compat",
        /// No setting is known to keep the target from starting.
        StartBlockers = "start-blockers",
        /// The target is not older than what is installed.
        Downgrade = "downgrade",
        /// Only the fourth number changes, and the vendor has confirmed a rollback of more than one
        /// host.
        Rollback = "rollback",
        /// The target has the installed variant.
        Variant = "variant",
        /// The package is present, intact and the same everywhere.
        Package = "package",
        /// There is disk space for backup, upgrade and ledger.
        Room = "room",
        /// Installed plugins match the target.
        Plugins = "plugins",
        /// No edit of a shipped file is lost unasked.
        EditedFiles = "edited-files",
        /// No node gets another address, home, state directory or Raft group; in a restart, no other
        /// executable.
        SameNodes = "same-nodes",
        /// The licence lets the target start.
        Licence = "licence",
        /// What lives only in memory is provided for or accepted by name.
        MemoryLoss = "memory-loss",
        /// No scheduled job is due within the host's predicted downtime, unless no gap fits.
        JobsDue = "jobs-due",
        /// The predicted downtime is within DolphinDB's recovery wait, or more is allowed.
        RecoveryWait = "recovery-wait",
        /// Every DolphinDB controller exits on SIGTERM, or may be killed.
        ControllersEnd = "controllers-end",
        /// The host of `--first` may go first.
        FirstHost = "first-host",
        /// The time of `--not-before` has come.
        NotBefore = "not-before",
        /// A maintenance window is open.
        Window = "window",
        /// The fleet rollout that this rollout belongs to may continue.
        FleetRollout = "campaign",
        /// The canary writes, and not on the host that is to go down.
        Canary = "canary",
    }
    others {
        // Findings about the request or the coordinator, which no gate evaluates.
        Configuration = "configuration",
        Overrides = "overrides",
        Coordinator = "coordinator",
        Notifications = "notifications",
        Hooks = "hooks",

        // Overrides that name no gate.
        /// Leaves out of the backup what it only should hold.
        BackupShould = "backup-should",
        /// Failed hosts go outside the maintenance windows, and healthy ones wait.
        RepairWindow = "repair-window",
    }
}
