//! The coordinators' replicated state: registrations, locks, outboxes, rollouts.
//!
//! Everything here is plain data with a JSON representation, versioned by [`STATE_VERSION`]. Only
//! [`crate::apply()`] changes it.

pub mod alarms;
pub mod code_policy;
pub mod commands;
pub mod deadlines;
mod failures;
pub mod fleet;
pub(crate) mod gate;
pub mod history;
mod host_agents;
mod host_run;
pub mod joining;
pub mod outages;
pub mod proofs;
pub mod read_back;
pub mod rollout;
mod shared_map;
pub(crate) mod upgrades;
pub mod workload;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use grayfin_types::{
    ClusterId, Code, DdbVersion, HostId, Incarnation, NodeAlias, RolloutId, Term, Token,
    notifications::Notification, plan::MaintenanceTurn, temporary_settings::TemporarySettings,
};
use serde::{Deserialize, Serialize};

use self::commands::Response;

pub use self::shared_map::SharedMap;
pub use failures::{ClusterFailures, FailedHost, Failure, FailureCause};
pub(crate) use failures::{VERSIONS_MAX, describe_entries};
pub use fleet::{
    AppliedSettings, FLEET_ROLLOUTS_KEPT, FREEZES_MAX, Fleet, FleetRollout, FleetRolloutMember,
    FleetRolloutStage, MarketCalendar, VersionFailure,
};
pub use host_agents::{
    DeadHostRecord, Hosts, OrderBody, OrderEntry, OrderKind, Outbox, Readmission, Registration,
    Witness,
};
pub use host_run::{
    CloseAs, HostRun, PendingHostAction, PermitRecord, StagingProgress, TurnHandover,
    WatchedProcesses,
};
pub use joining::{
    GroupAction, GroupChangeRecord, GroupHistory, JoinRecord, JoinToken, Joining, NodesByCluster,
    TOKEN_SHOWN_MS, TOKENS_KEPT, TokenScope, TokenUse,
};
pub use proofs::{PROVEN_MAX, ProofCandidate, ProofRecord, ProofStage, Proofs, VersionPair};
pub use rollout::{
    CanaryPhase, CanaryRun, CheckMoment, CheckVerdict, Halt, ReadBackRound, Rollout, StagingWatch,
    WriterStatus,
};
pub use upgrades::UpgradeRecord;

/// The format version of [`State`]; a reader refuses a newer one.
pub const STATE_VERSION: u32 = 1;

/// How many responses to operators' requests are stored: a client gives up long before so many
/// other requests have arrived.
pub const REQUESTS_KEPT: usize = 1_000;

/// How many finished upgrades are kept with their plans.
pub const FINISHED_KEPT: usize = 100;

/// How many finished turns of other tools are kept in addition.
pub const TURNS_KEPT: usize = 100;

/// The durable state of a coordinator group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// [`STATE_VERSION`] of the writer.
    pub version: u32,
    /// Random id of the group, empty until [`crate::state::commands::Cmd::Bootstrap`].
    pub group: String,
    /// Raised by an operator's act when the state was restored or forced (S2).
    pub incarnation: Incarnation,
    /// What operators did to the group itself.
    #[serde(default)]
    pub coordinators: GroupHistory,
    #[serde(default, skip_serializing_if = "is_default")]
    pub history: history::History,
    /// Who may join, and who has.
    #[serde(default, skip_serializing_if = "Joining::is_empty")]
    pub joining: Joining,
    /// The leader that drives rollouts.
    pub lease: Option<Lease>,
    /// The last token allocated; it only ever grows.
    pub last_token: Token,
    /// Every host whose agent has registered.
    pub hosts: Hosts,
    /// For each host, the token that other host agents have promised for a lock on it.
    #[serde(default)]
    pub witnessed: BTreeMap<HostId, Witness>,
    /// Locks by the cluster of their rollout; a lock may cover other clusters too.
    #[serde(rename = "holds")]
    pub locks: BTreeMap<ClusterId, HostLock>,
    /// Locks that an operator broke and whose host agent has not closed them yet (S3).
    pub broken: Vec<BrokenLock>,
    /// Temporary settings of DolphinDB's controllers (S10).
    #[serde(rename = "debts")]
    pub temporary: BTreeMap<ClusterId, DesiredTemporarySettings>,
    pub rollouts: SharedMap<RolloutId, Rollout>,
    /// Packages that operators added, by file name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub packages: BTreeMap<String, PackageRecord>,
    /// Notifications still to be sent.
    #[serde(rename = "notices", default, skip_serializing_if = "NotificationQueue::is_empty")]
    pub notifications: NotificationQueue,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub alarms: BTreeMap<ClusterId, alarms::Alarm>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub muted_hosts: alarms::MutedHosts,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub failing_nodes: BTreeMap<ClusterId, alarms::FailingNodes>,
    /// Fleet settings and fleet rollouts.
    #[serde(default, skip_serializing_if = "Fleet::is_empty")]
    pub fleet: Fleet,
    /// Which versions have worked side by side on this site.
    #[serde(default, skip_serializing_if = "Proofs::is_empty")]
    pub proofs: Proofs,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub failures: BTreeMap<ClusterId, ClusterFailures>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub upgrades: BTreeMap<ClusterId, UpgradeRecord>,
    /// The records of names whose hosts had all left. One counts again only if its controllers
    /// return.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub detached_upgrades: BTreeMap<ClusterId, UpgradeRecord>,
    /// Responses to operators' requests by request id, so that a retry is idempotent. Copies of the
    /// state share them: one is made for each log entry.
    pub requests: BTreeMap<Arc<str>, Arc<Response>>,
    /// Their order of arrival, oldest first.
    pub request_order: VecDeque<Arc<str>>,
    /// The digest of the request under each request ID. Earlier releases did not record it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub request_digests: BTreeMap<Arc<str>, Arc<str>>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Default for State {
    fn default() -> Self {
        Self {
            version: STATE_VERSION,
            group: String::new(),
            incarnation: Incarnation(0),
            coordinators: GroupHistory::default(),
            history: history::History::default(),
            joining: Joining::default(),
            lease: None,
            last_token: Token(0),
            hosts: Hosts::default(),
            witnessed: BTreeMap::new(),
            locks: BTreeMap::new(),
            broken: Vec::new(),
            temporary: BTreeMap::new(),
            rollouts: SharedMap::default(),
            packages: BTreeMap::new(),
            notifications: NotificationQueue::default(),
            alarms: BTreeMap::new(),
            muted_hosts: BTreeMap::new(),
            failing_nodes: BTreeMap::new(),
            fleet: Fleet::default(),
            proofs: Proofs::default(),
            failures: BTreeMap::new(),
            upgrades: BTreeMap::new(),
            detached_upgrades: BTreeMap::new(),
            requests: BTreeMap::new(),
            request_order: VecDeque::new(),
            request_digests: BTreeMap::new(),
        }
    }
}

impl State {
    /// Returns whether this state was built from a log that does not begin with the group's
    /// founding. The first leader founds the group before it takes the lease, so such a log
    /// began with a restored state, which is missing here.
    pub const fn lacks_origin(&self) -> bool {
        self.group.is_empty() && self.lease.is_some()
    }

    /// Lists the names that the site has chosen: of hosts, clusters, nodes, operators, strategies
    /// and waves.
    pub fn names(&self) -> Vec<&str> {
        let mut names = Vec::new();
        for registration in self.hosts.values() {
            names.push(registration.host.as_str());
            names.extend(registration.clusters.iter().map(ClusterId::as_str));
        }

        for rollout in self.rollouts.values() {
            names.extend([rollout.cluster.as_str(), &rollout.by]);
            names.extend(rollout.hosts.iter().map(|run| run.host.as_str()));
            names.extend(rollout.plan.nodes().map(|alias| alias.as_str()));
        }

        if let Some(settings) = self.fleet.settings() {
            names.extend(settings.clusters.keys().map(ClusterId::as_str));
            for (name, strategy) in &settings.strategies {
                names.push(name);
                names.extend(strategy.waves.iter().map(|wave| wave.name.as_str()));
            }
        }
        names
    }

    pub fn unfinished_rollouts(&self) -> impl Iterator<Item = &Rollout> {
        self.rollouts.values().filter(|rollout| !rollout.state.is_final())
    }

    /// Returns the unfinished rollout of a cluster. There is at most one (I10).
    pub fn active_rollout(&self, cluster: &ClusterId) -> Option<&Rollout> {
        self.unfinished_rollouts().find(|rollout| &rollout.cluster == cluster)
    }

    /// Returns the other clusters that go down with a host whose turn a tool takes; none for an
    /// upgrade.
    pub fn colocated_clusters(
        &self,
        cluster: &ClusterId,
        turn: Option<&MaintenanceTurn>,
    ) -> impl Iterator<Item = &ClusterId> {
        let host = turn.and_then(|turn| self.hosts.get(&turn.host));
        host.into_iter().flat_map(|host| &host.clusters).filter(move |other| *other != cluster)
    }

    /// Returns the unfinished turns of other clusters that take a host of this one down.
    pub(crate) fn colocated_turns(&self, cluster: &ClusterId) -> impl Iterator<Item = &Rollout> {
        self.unfinished_rollouts().filter(move |rollout| {
            self.colocated_clusters(&rollout.cluster, rollout.plan.turn.as_ref())
                .any(|it| it == cluster)
        })
    }

    /// Returns a broken lock whose host serves this cluster and may still be down, whichever
    /// cluster was being upgraded there.
    pub(crate) fn unsettled_broken_lock(&self, cluster: &ClusterId) -> Option<&BrokenLock> {
        let serves = |broken: &BrokenLock| {
            let host = self.hosts.get(&broken.host);
            &broken.cluster == cluster || host.is_some_and(|it| it.clusters.contains(cluster))
        };
        self.broken.iter().find(|broken| !broken.settled && serves(broken))
    }

    /// Returns the newest rollout of a cluster, or of all clusters.
    pub fn newest_rollout(&self, cluster: Option<&ClusterId>) -> Option<&Rollout> {
        self.rollouts
            .values()
            .filter(|r| cluster.is_none_or(|c| &r.cluster == c))
            .max_by(|a, b| (a.started_ms, &a.id).cmp(&(b.started_ms, &b.id)))
    }

    /// Lists the upgrades of a cluster to a version, newest first.
    pub(crate) fn upgrades_to(&self, cluster: &ClusterId, target: &DdbVersion) -> Vec<&Rollout> {
        let is_alike = |rollout: &&Rollout| {
            rollout.cluster == *cluster
                && rollout.plan.kind().is_upgrade()
                && rollout.plan.target == *target
        };
        let mut upgrades: Vec<&Rollout> = self.rollouts.values().filter(is_alike).collect();
        upgrades.sort_by_key(|it| std::cmp::Reverse(it.started_ms));
        upgrades
    }

    /// Returns the hosts that claim a cluster, except those that were declared dead.
    pub fn hosts_of<'a>(
        &'a self,
        cluster: &'a ClusterId,
    ) -> impl Iterator<Item = &'a Registration> {
        self.hosts.in_cluster(cluster).filter(|e| e.declared_dead.is_none())
    }

    /// Returns whether a lock that is open at a host can be ended from here: it is in force, or
    /// broken and not closed yet. Restored coordinators may know nothing of it.
    pub fn knows_lock(&self, host: &HostId, token: Token) -> bool {
        self.locks.values().any(|lock| lock.token == token && &lock.host == host)
            || self.broken.iter().any(|lock| lock.token == token && &lock.host == host)
    }

    /// Returns the hosts of a cluster that an operator declared dead.
    pub fn dead_hosts(&self, cluster: &ClusterId) -> BTreeSet<HostId> {
        let dead = self.hosts.in_cluster(cluster).filter(|e| e.declared_dead.is_some());
        dead.map(|e| e.host.clone()).collect()
    }

    /// Returns the nodes of the [`Self::dead_hosts`] hosts, and of those that were declared dead
    /// after their removal. A node that the newest plan gives to a replacement machine is not
    /// dead.
    pub fn dead_nodes(&self, cluster: &ClusterId) -> BTreeSet<NodeAlias> {
        let mut rollouts: Vec<&Rollout> =
            self.rollouts.values().filter(|r| &r.cluster == cluster).collect();
        rollouts.sort_by_key(|r| (r.started_ms, r.id.clone()));

        let dead_hosts = self.dead_hosts(cluster);
        let planned = dead_hosts
            .iter()
            .filter_map(|host| rollouts.iter().rev().find_map(|r| r.plan.host(host)));
        let mut dead: BTreeSet<NodeAlias> =
            planned.flat_map(|host| host.nodes.iter().map(|n| n.alias.clone())).collect();
        let is_alive =
            |host: &HostId| self.hosts.get(host).is_some_and(|it| it.declared_dead.is_none());
        for (host, record) in &self.joining.hosts {
            if let Some(declared_dead) = record.dead_nodes.get(cluster)
                && !is_alive(host)
            {
                dead.extend(declared_dead.iter().cloned());
            }
        }

        // Take out the nodes that have moved to a replacement machine.
        if !dead.is_empty()
            && let Some(newest) = rollouts.last()
        {
            let live_hosts = newest.plan.hosts.iter().filter(|it| is_alive(&it.host));
            for node in live_hosts.flat_map(|it| &it.nodes) {
                dead.remove(&node.alias);
            }
        }
        dead
    }

    /// Returns every cluster that some host claims, or that has a rollout.
    pub fn clusters(&self) -> BTreeSet<ClusterId> {
        let mut clusters = self.hosts.clusters();
        clusters.extend(self.rollouts.values().map(|r| r.cluster.clone()));
        clusters
    }

    /// Returns the lock that a rollout has.
    pub fn lock_of(&self, rollout: &RolloutId) -> Option<&HostLock> {
        self.locks.values().find(|lock| &lock.rollout == rollout)
    }

    /// Returns the lock under which a host is worked on.
    pub(crate) fn lock_in_force(&self, host: &HostId) -> Option<&HostLock> {
        self.locks.values().find(|lock| &lock.host == host && lock.stage != LockStage::Acquiring)
    }

    /// Returns the temporary settings that are requested of host agents.
    pub fn requested_settings(&self, cluster: &ClusterId) -> TemporarySettings {
        self.temporary.get(cluster).map(|it| it.asked.clone()).unwrap_or_default()
    }

    /// Describes the settings that are still to be restored on a cluster's controllers.
    pub fn settings_to_restore(&self, cluster: &ClusterId) -> Vec<String> {
        self.requested_settings(cluster).changes.iter().map(ToString::to_string).collect()
    }

    /// Returns the response that was given to a request.
    pub fn cached_response(&self, request_id: &str) -> Option<&Response> {
        self.requests.get(request_id).map(Arc::as_ref)
    }
}

/// The right to drive rollouts: Raft leadership of the coordinators.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// The coordinator's id.
    pub coordinator: u64,
    /// Its Raft term.
    pub term: Term,
}

/// The stage of a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LockStage {
    /// Promises are being requested; no order carries the token yet.
    #[serde(rename = "asking")]
    Acquiring,
    /// In force: the host's agent may work under it.
    Held,
    /// The host's agent was ordered to close it.
    Closing,
}

impl LockStage {
    /// Returns the word that `lock show` prints.
    pub const fn label(self) -> &'static str {
        match self {
            Self::Acquiring => "asking",
            Self::Held => "held",
            Self::Closing => "closing",
        }
    }
}

/// The right to disturb one host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostLock {
    /// Its fencing token.
    pub token: Token,
    pub host: HostId,
    pub rollout: RolloutId,
    /// The clusters that the machine serves: the lock stands for all of them (S1).
    pub covers: BTreeSet<ClusterId>,
    /// Its current stage.
    pub stage: LockStage,
    /// Who must promise, and who has (S2).
    pub promises: Vec<Promise>,
    /// When the token was allocated, milliseconds since 1970.
    #[serde(rename = "allotted_ms")]
    pub allocated_ms: u64,
    /// When it took effect.
    pub granted_ms: Option<u64>,
    /// The coordinators' state was restored since: it may have been closed, and nothing more goes
    /// down under it.
    #[serde(rename = "put_back_since", default)]
    pub restored_since: bool,
    /// The host has re-registered since, and its ledger does not know this lock: only an operator
    /// can end it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub forgotten: bool,
}

/// One host agent's promise for one cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promise {
    /// The host whose agent promises.
    pub host: HostId,
    pub cluster: ClusterId,
    /// The promise is durably recorded.
    pub promised: bool,
    /// Why it was refused the last time.
    pub refusal: Option<(Code, String)>,
}

/// A lock that was broken by an operator: nothing of it is closed yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrokenLock {
    pub token: Token,
    pub host: HostId,
    /// The cluster of its rollout.
    pub cluster: ClusterId,
    pub rollout: RolloutId,
    /// The host agent reported since that nothing of the sequence runs any more.
    pub settled: bool,
}

/// The temporary settings that a cluster's DolphinDB controllers should have. Each host agent
/// applies and restores them locally.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredTemporarySettings {
    /// The settings requested of every host agent.
    pub asked: TemporarySettings,
    /// The rollout that needed the last change.
    pub rollout: Option<RolloutId>,
}

/// An added package; its file name is the key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackageRecord {
    /// SHA-256 in hex.
    pub sha256: String,
    /// Size in bytes.
    pub bytes: u64,
    /// Who added it.
    pub by: String,
    /// When, milliseconds since 1970.
    pub at_ms: u64,
}

/// The maximum number of queued notifications; beyond it, old successes are dropped first.
pub const WAITING_MAX: usize = 500;

/// Notifications that are not delivered yet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotificationQueue {
    /// Still to be sent, oldest first.
    pub pending: VecDeque<Notification>,
}

impl NotificationQueue {
    /// Returns whether there is nothing to store.
    pub(crate) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }
}
