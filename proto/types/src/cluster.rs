//! The observed facts of a cluster, and what must stay up while one of its hosts is down (S4).

use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde::{Deserialize, Serialize};

use crate::{
    ChunkState, ClusterId, DdbVersion, HostId, NodeAlias, RaftGroupKind, RolloutId, host::NodeSpec,
    ids::NodeRole, known_problems::SettingsFacts, pipelines::PipelineFacts, proofs::FeaturesInUse,
    reason::Observed, rule::check_rule, serving::MemoryUsage, serving::ReadFacts,
};

/// A node as the DolphinDB controllers see it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterNode {
    /// The node as the live configuration has it.
    pub spec: NodeSpec,
    /// The leading controller counts it as alive.
    pub up: bool,
    /// The observer's own direct probe got an answer.
    pub answers: Observed<bool>,
    /// The version that it answered the direct probe with.
    pub version: Observed<DdbVersion>,
    /// As the leading controller reports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<MemoryUsage>,
}

/// `raftElectionTick` where nothing is set: 8 s.
pub const DEFAULT_ELECTION_TICK: u64 = 800;

fn default_election_tick() -> Observed<u64> {
    Observed::Known(DEFAULT_ELECTION_TICK)
}

/// A zone: its data nodes hold their own replicas of every chunk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ZoneFacts {
    pub name: String,
    /// `<zone>.dfsReplicationFactor`.
    pub replicas: u32,
    pub data_nodes: Vec<NodeAlias>,
}

/// What the designated observer sees of a whole cluster. It is never on the held host (S9).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterFacts {
    pub cluster: ClusterId,
    /// The host that probed the cluster.
    pub seen_from: HostId,
    /// The probe's sequence number, which grows within one host agent process.
    #[serde(rename = "look")]
    pub probe_seq: u64,
    /// The send time of the last request that arrived before this probe began: as
    /// [`HostFacts::requested_at_ms`](crate::host::HostFacts::requested_at_ms).
    #[serde(rename = "asked_ms", default)]
    pub requested_at_ms: Option<u64>,
    /// The leading DolphinDB controller, if a majority of the configured ones agree on it.
    pub leader: Observed<NodeAlias>,
    /// What each controller that answered says about the leader.
    pub leader_votes: Vec<(NodeAlias, NodeAlias)>,
    /// Every node of the live configuration.
    pub nodes: Observed<Vec<ClusterNode>>,
    /// Replicas of each new chunk: `dfsReplicationFactor`, or the sum of all zones' factors.
    pub replication_factor: Observed<u32>,
    /// The zones, where the cluster has some and the factor is known.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub zones: Vec<ZoneFacts>,
    /// `dfsReplicaReliabilityLevel`.
    pub reliability_level: Observed<u32>,
    /// `dfsRecoveryWaitTime` as in force (with the floor of 60 s), 0 for off; milliseconds.
    pub recovery_wait_ms: Observed<u64>,
    /// Seconds of `datanodeRestartInterval` as in force at the leader, 0 for off.
    pub restart_interval_s: Observed<u64>,
    /// `raftElectionTick` of the controllers, in their own unit of 10 ms. Host agents that predate
    /// this field do not report it.
    #[serde(default = "default_election_tick")]
    pub election_tick: Observed<u64>,
    /// Chunks. Unknown when no scan was allowed or it failed.
    pub chunks: Observed<ChunkFacts>,
    /// For how long the next chunk scan has been running, in milliseconds. `None` if none runs, and
    /// from host agents that predate this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scan_running_ms: Option<u64>,
    /// Recovery tasks that are queued or running.
    pub recovery_tasks: Observed<u64>,
    /// The number of recovery tasks per destination node; host agents that predate this field do
    /// not report it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub copies_to: Vec<(NodeAlias, u64)>,
    /// Raft groups of data nodes.
    pub raft_groups: Observed<Vec<RaftGroup>>,
    /// The replication progress of those groups' members. Empty while the groups or the nodes are unknown.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub group_progress: Vec<GroupProgress>,
    /// What the live `cluster.cfg` says for data and compute nodes: they start with it next time.
    #[serde(default = "Observed::not_reported")]
    pub settings: Observed<SettingsFacts>,
    /// The DolphinDB features that the cluster uses.
    #[serde(default = "Observed::not_reported")]
    pub uses: Observed<FeaturesInUse>,
    /// Whether data and compute nodes answer queries. Unknown if that was not asked.
    #[serde(default = "Observed::not_reported")]
    pub reads: Observed<ReadFacts>,
    /// Only the observer's probe has them.
    #[serde(default, skip_serializing_if = "PipelineFacts::is_empty")]
    pub pipelines: PipelineFacts,
}

impl ClusterFacts {
    /// How many replicas a new partition needs, and among which data nodes: among all of them, or
    /// per zone. The first element describes the zone, for messages.
    pub fn replica_requirements<'a>(
        &'a self,
        factor: u32,
        data_nodes: &BTreeSet<&'a NodeAlias>,
    ) -> Vec<(String, usize, BTreeSet<&'a NodeAlias>)> {
        let count = |factor: u32| usize::try_from(factor).unwrap_or(usize::MAX);
        if self.zones.is_empty() {
            return vec![(String::new(), count(factor), data_nodes.clone())];
        }
        let zone = |zone: &'a ZoneFacts| {
            let description = format!(" in zone `{}`", zone.name);
            (description, count(zone.replicas), zone.data_nodes.iter().collect())
        };
        self.zones.iter().map(zone).collect()
    }
}

// Where a cluster's chunks are stored, and which of them would have no replica if a host went down
// (S4).
//
// A cluster can have ten million chunks in a million different placements. Host agents list the
// placements that a few hosts could take down, and count all others by how widely they are spread:
// enough for the checks, in a few kilobytes. Coordinator and host agent evaluate them with the same
// functions.

/// The maximum number of lost placements that are listed; the rest are counted.
const NAMED_MAX: usize = 10;

/// Chunks that are stored on the same nodes in the same state, counted on the server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// The nodes that hold a current, uncorrupted replica.
    pub current_on: Vec<NodeAlias>,
    /// The nodes that hold an outdated or corrupted replica.
    pub stale_on: Vec<NodeAlias>,
    pub state: ChunkState,
    /// The controller's replica count.
    pub replica_count: u32,
    /// The number of chunks with this placement.
    pub chunks: u64,
    /// The path of one of the chunks, for messages.
    pub example: String,
}

/// Chunks for which only the spread of their replicas is known.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spread {
    pub state: ChunkState,
    /// The number of distinct node addresses with a current replica.
    pub addresses: u32,
    /// How many current replicas there are.
    pub replicas: u32,
    /// The number of chunks with this spread.
    pub chunks: u64,
    /// The path of one of the chunks, for messages.
    pub example: String,
}

/// A summary of the chunks whose placements are too many to list.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnlistedChunks {
    /// By how widely they are spread.
    pub groups: Vec<Spread>,
    /// The nodes that were up when the chunks were counted, with their addresses. Replicas
    /// elsewhere do not count.
    pub nodes: Vec<(NodeAlias, String)>,
}

/// One chunk that is not settled.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct UnsettledChunk {
    /// Chunk id.
    pub id: String,
    /// DFS path.
    pub path: String,
    pub state: ChunkState,
    /// Its newest version.
    pub version: i64,
    /// Its replica count. For a `COMPLETE` chunk only current replicas on running nodes count.
    pub replica_count: u32,
}

/// The chunks that have too few replicas, listed one by one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnderReplicatedChunks {
    /// How many have fewer than the factor. Those that are being recovered do not count.
    pub chunks: u64,
    /// How many of them are `COMPLETE`.
    pub complete: u64,
    /// The path of one of the chunks, for messages.
    pub example: String,
    /// The comparison with the requested baseline; `None` if none was requested.
    #[serde(rename = "list", default, skip_serializing_if = "Option::is_none")]
    pub comparison: Option<Observed<BaselineComparison>>,
}

/// Names the list of chunks that were under-replicated before a rollout (S7). It can have millions
/// of entries, so host agents store it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BaselineRef {
    /// SHA-256 of the list's file, in hex, so that no other list is mistaken for it.
    pub digest: String,
    /// How many chunks it has.
    pub chunks: u64,
}

/// The baseline that a host agent should compare the chunks with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BaselineRequest {
    /// The rollout that it is for.
    pub rollout: RolloutId,
    /// The baseline's digest; `None` before the first host: a host agent that has no list for the
    /// rollout then creates one.
    pub digest: Option<String>,
}

/// The chunks that are worse off than in the baseline.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BaselineComparison {
    /// The rollout that the list is for.
    pub rollout: RolloutId,
    #[serde(rename = "list")]
    pub baseline: BaselineRef,
    /// How many chunks have fewer replicas than they need.
    pub fewer: u64,
    /// The first of them.
    pub examples: Vec<UnderReplicatedChunk>,
}

/// A chunk with fewer replicas than it needs: fewer than it had before the rollout, or than the
/// replication factor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnderReplicatedChunk {
    /// Chunk id.
    pub id: String,
    /// DFS path.
    pub path: String,
    /// How many it has.
    pub replicas: u32,
    /// How many it needs.
    pub needed: u32,
}

/// The longest cooldown between two chunk scans: a rollout needs a new scan after each host.
pub const SCAN_COOLDOWN_MAX_MS: u64 = 600_000;

/// How long a host agent waits after a chunk scan that took `scan_ms`, to spare the controller.
pub fn scan_cooldown_ms(scan_ms: u64) -> u64 {
    scan_ms.saturating_mul(20).min(SCAN_COOLDOWN_MAX_MS)
}

/// The cluster's chunks in one scan.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkFacts {
    /// All chunks.
    pub total: u64,
    /// The chunks, grouped by the nodes that store them.
    pub placements: Vec<Placement>,
    /// The chunks that no placement lists; `None` if all are listed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub others: Option<UnlistedChunks>,
    /// Chunks that are not `COMPLETE` or have fewer replicas than the factor; bounded.
    pub unsettled: Vec<UnsettledChunk>,
    /// There were more unsettled ones than listed.
    pub truncated: bool,
    /// How many have too few replicas, whether they are listed or not; none where the factor is unknown.
    #[serde(rename = "short", default, skip_serializing_if = "Option::is_none")]
    pub under_replicated: Option<UnderReplicatedChunks>,
    /// How long the scan took, in milliseconds.
    pub scan_ms: u64,
    /// The age of the scan when it was sent, in milliseconds: scans are rate-limited.
    pub age_ms: u64,
    /// A random id, so that the same scan need not be sent twice; 0 from a host agent that
    /// predates this field.
    #[serde(default)]
    pub scan: u64,
}

/// The chunks that would lose their last current replica if a host went down.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReplicaLoss<'a> {
    /// The first placements whose chunks would have no current replica on a live node.
    pub lost: Vec<&'a Placement>,
    /// The number of further such placements.
    pub more: usize,
    /// Chunks that may have no such replica: nodes that were up when they were counted are down.
    pub unsure: Option<&'a Spread>,
}

impl<'a> ReplicaLoss<'a> {
    fn add(&mut self, placement: &'a Placement) {
        if self.lost.len() < NAMED_MAX {
            self.lost.push(placement);
        } else {
            self.more = self.more.saturating_add(1);
        }
    }
}

/// State, count and an example path of chunks with the same placement.
type ChunkGroup<'a> = (&'a ChunkState, u64, &'a str);

impl Placement {
    fn chunk_group(&self) -> ChunkGroup<'_> {
        (&self.state, self.chunks, &self.example)
    }
}

impl Spread {
    fn chunk_group(&self) -> ChunkGroup<'_> {
        (&self.state, self.chunks, &self.example)
    }
}

impl ChunkFacts {
    /// The number of chunks whose placement or spread is known.
    pub fn placed_count(&self) -> u64 {
        self.chunk_groups().map(|(_, chunks, _)| chunks).fold(0, u64::saturating_add)
    }

    /// The state, chunk count and an example path of each placement and spread.
    pub fn chunk_groups(&self) -> impl Iterator<Item = (&ChunkState, u64, &str)> {
        let others = self.others.iter().flat_map(|others| &others.groups);
        self.placements.iter().map(Placement::chunk_group).chain(others.map(Spread::chunk_group))
    }

    /// How much older than other facts the scan may be, in milliseconds. Scans are rate-limited:
    /// after one that took a second, the next one comes 20 seconds later, and after a long one
    /// ten minutes later. That scan may also take longer.
    pub fn staleness_allowance_ms(&self) -> u64 {
        let longest_ms = self.scan_ms.saturating_mul(3).saturating_add(SCAN_COOLDOWN_MAX_MS);
        self.scan_ms.saturating_mul(21).min(longest_ms)
    }

    /// For each host, given by its nodes, what would be lost if it alone went down. Each placement
    /// is visited once, however many hosts there are.
    pub fn replica_losses(
        &self,
        is_alive: impl Fn(&NodeAlias) -> bool,
        hosts: &[BTreeSet<NodeAlias>],
    ) -> Vec<ReplicaLoss<'_>> {
        let owners = hosts_by_node(hosts);
        let mut losses = vec![ReplicaLoss::default(); hosts.len()];
        for placement in &self.placements {
            let live = placement.current_on.iter().filter(|node| is_alive(node));
            let Some(first) = live.clone().next() else {
                losses.iter_mut().for_each(|loss| loss.add(placement));
                continue;
            };
            // Only a host that has the first live replica can have all of them.
            for index in owners.get(first).into_iter().flatten() {
                if let (Some(host_nodes), Some(loss)) = (hosts.get(*index), losses.get_mut(*index))
                    && live.clone().all(|node| host_nodes.contains(node))
                {
                    loss.add(placement);
                }
            }
        }

        // Unlisted chunks (`others`) record how many addresses have a replica, not which. Such
        // a chunk may lose all replicas if at least that many addresses are down.
        if let Some(others) = &self.others {
            let narrowest = others.groups.iter().min_by_key(|group| group.addresses);
            let dead = others.dead_nodes(&is_alive).map(|(_, address)| address);
            let dead: BTreeSet<&str> = dead.collect();
            for (host_nodes, loss) in hosts.iter().zip(&mut losses) {
                let down_addresses: BTreeSet<&str> =
                    others.addresses(host_nodes).chain(dead.iter().copied()).collect();
                loss.unsure =
                    narrowest.filter(|group| to_usize(group.addresses) <= down_addresses.len());
            }
        }
        losses
    }

    /// Counts the complete chunks that have fewer than `factor` current replicas on live nodes, and
    /// names one. If that cannot be known, the error is a node that has gone down since the
    /// chunks were counted.
    pub fn count_under_replicated(
        &self,
        factor: u32,
        is_alive: impl Fn(&NodeAlias) -> bool,
    ) -> Result<(u64, &str), &NodeAlias> {
        let unlisted = self.others.iter();
        if let Some((node, _)) =
            unlisted.clone().flat_map(|chunks| chunks.dead_nodes(&is_alive)).next()
        {
            return Err(node);
        }

        let live_replicas =
            |placement: &Placement| placement.current_on.iter().filter(|n| is_alive(n)).count();
        let listed = self.placements.iter().filter(|p| live_replicas(p) < to_usize(factor));
        let spread = unlisted.flat_map(|chunks| &chunks.groups).filter(|s| s.replicas < factor);
        let short_groups =
            listed.map(Placement::chunk_group).chain(spread.map(Spread::chunk_group));

        let mut total = 0_u64;
        let mut first_example = "";
        for (_, chunks, example) in
            short_groups.filter(|(state, ..)| **state == ChunkState::Complete)
        {
            if total == 0 {
                first_example = example;
            }
            total = total.saturating_add(chunks);
        }
        Ok((total, first_example))
    }

    /// For each host, given by its nodes, how many current replicas on live nodes the worst chunk
    /// has while that host alone is down; `None` if there is no chunk. For unlisted chunks a
    /// lower bound is used.
    pub fn min_surviving_replicas(
        &self,
        is_alive: impl Fn(&NodeAlias) -> bool,
        hosts: &[BTreeSet<NodeAlias>],
    ) -> Vec<Option<usize>> {
        let owners = hosts_by_node(hosts);
        // How many placements there are with each number of live replicas.
        let mut totals: BTreeMap<usize, usize> = BTreeMap::new();
        let mut tallies = vec![HostReplicaTally::default(); hosts.len()];
        for placement in &self.placements {
            let live: Vec<&NodeAlias> =
                placement.current_on.iter().filter(|n| is_alive(n)).collect();
            *totals.entry(live.len()).or_default() += 1;
            let holders = live.iter().filter_map(|node| owners.get(node)).flatten().copied();
            for index in holders.collect::<BTreeSet<usize>>() {
                if let (Some(host_nodes), Some(tally)) = (hosts.get(index), tallies.get_mut(index))
                {
                    tally.record(&live, host_nodes);
                }
            }
        }

        let mut minimums = Vec::new();
        for (host_nodes, tally) in hosts.iter().zip(tallies) {
            let unlisted = self
                .others
                .as_ref()
                .and_then(|others| others.min_surviving_replicas(&is_alive, host_nodes));
            let candidates = [tally.min_survivors, tally.min_live_elsewhere(&totals), unlisted];
            minimums.push(candidates.into_iter().flatten().min());
        }
        minimums
    }
}

impl UnlistedChunks {
    /// The nodes that have gone down since the count.
    fn dead_nodes(
        &self,
        is_alive: impl Fn(&NodeAlias) -> bool,
    ) -> impl Iterator<Item = (&NodeAlias, &str)> {
        let nodes = self.nodes.iter().map(|(node, address)| (node, address.as_str()));
        nodes.filter(move |(node, _)| !is_alive(node))
    }

    /// The addresses of a host's nodes, one for each node that was up at the count.
    fn addresses(&self, host_nodes: &BTreeSet<NodeAlias>) -> impl Iterator<Item = &str> {
        self.nodes
            .iter()
            .filter(|(node, _)| host_nodes.contains(node))
            .map(|(_, address)| address.as_str())
    }

    fn min_surviving_replicas(
        &self,
        is_alive: impl Fn(&NodeAlias) -> bool,
        host_nodes: &BTreeSet<NodeAlias>,
    ) -> Option<usize> {
        let is_down = |node: &NodeAlias| host_nodes.contains(node) || !is_alive(node);
        let down_nodes = self.nodes.iter().filter(|(node, _)| is_down(node));
        let addresses: BTreeSet<&str> =
            down_nodes.clone().map(|(_, address)| address.as_str()).collect();
        let down_count = down_nodes.count();
        // Counting by node and counting by address each give a lower bound. The larger one is used.
        let survivors = |group: &Spread| {
            let by_node = to_usize(group.replicas).saturating_sub(down_count);
            by_node.max(to_usize(group.addresses).saturating_sub(addresses.len()))
        };
        self.groups.iter().map(survivors).min()
    }
}

/// Sums up the placements that have a live replica on one host.
#[derive(Clone, Default)]
struct HostReplicaTally {
    /// How many of them there are with each number of live replicas.
    counts: BTreeMap<usize, usize>,
    /// The fewest replicas that one of them keeps while the host is down.
    min_survivors: Option<usize>,
}

impl HostReplicaTally {
    /// Adds a placement whose current replicas are on the `live` nodes.
    fn record(&mut self, live: &[&NodeAlias], host_nodes: &BTreeSet<NodeAlias>) {
        *self.counts.entry(live.len()).or_default() += 1;
        let survivors = live.iter().filter(|node| !host_nodes.contains(**node)).count();
        self.min_survivors = Some(self.min_survivors.map_or(survivors, |min| min.min(survivors)));
    }

    /// The fewest live replicas among placements that do not include the host. Such a placement
    /// exists wherever the host's count is below the overall count in `totals`.
    fn min_live_elsewhere(&self, totals: &BTreeMap<usize, usize>) -> Option<usize> {
        totals.iter().find_map(|(live, total)| {
            let on_host = self.counts.get(live).copied().unwrap_or(0);
            (on_host < *total).then_some(*live)
        })
    }
}

/// Maps each node to the indexes of the hosts that have it.
fn hosts_by_node(hosts: &[BTreeSet<NodeAlias>]) -> HashMap<&NodeAlias, Vec<usize>> {
    let mut owners: HashMap<&NodeAlias, Vec<usize>> = HashMap::new();
    for (index, host_nodes) in hosts.iter().enumerate() {
        host_nodes.iter().for_each(|node| owners.entry(node).or_default().push(index));
    }
    owners
}

fn to_usize(count: u32) -> usize {
    usize::try_from(count).unwrap_or(usize::MAX)
}

/// A Raft group of data nodes: streaming or MVCC.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftGroup {
    pub kind: RaftGroupKind,
    /// The group's id.
    pub id: String,
    /// Its configured members.
    pub members: Vec<NodeAlias>,
}

/// The replication progress of a Raft group's running members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupProgress {
    pub kind: RaftGroupKind,
    /// As in [`RaftGroup`].
    pub id: String,
    /// The leader, according to the members; `None` while none is elected.
    pub leader: Observed<Option<NodeAlias>>,
    /// Running members that know no leader, or did not report one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub apart: Vec<NodeAlias>,
    /// Members that lack entries that the leader had when it was queried. Unknown if DolphinDB
    /// does not report it.
    pub behind: Observed<Vec<LaggingMember>>,
}

/// A member of a Raft group that is behind on a table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LaggingMember {
    /// The member.
    pub node: NodeAlias,
    /// One of the tables on which it lags.
    pub table: String,
    /// The member's last entry of the group's log for that table; `None` if it has no such table.
    pub has: Option<i64>,
    /// The leader's last entry when it was queried.
    pub needs: i64,
}

// What must stay up while a host is down (S4). Coordinators evaluate these rules on the facts from
// the cluster's observer, and the host agent on its own fresh probe. Neither trusts the other.
//
// `ChunkFacts::replica_losses` checks whether every chunk keeps a replica.

/// The nodes that count as up: the leading DolphinDB controller says so, and they answered the
/// direct probe.
pub fn up_nodes(nodes: &[ClusterNode]) -> BTreeSet<NodeAlias> {
    let is_up = |node: &&ClusterNode| {
        node.up && check_rule("node-answers-itself", node.answers == Observed::Known(true))
    };
    nodes.iter().filter(is_up).map(|node| node.spec.alias.clone()).collect()
}

/// A host that would be down.
#[derive(Debug, Clone, Copy)]
pub struct PlannedStop<'a> {
    /// The nodes that are up now.
    pub up: &'a BTreeSet<NodeAlias>,
    /// The nodes of the host.
    pub stopping_nodes: &'a BTreeSet<NodeAlias>,
}

/// How many members of a group stay up, and whether that is a quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QuorumMargin {
    /// The number of members that stay up.
    pub stay: usize,
    /// The number of configured members.
    pub of: usize,
    /// A majority stays up, or the host has no member of the group.
    pub enough: bool,
}

/// Too few data nodes for new partitions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DataNodeShortage {
    /// How many stay up.
    pub stay: usize,
    /// A description of what is counted.
    pub what: &'static str,
    /// A description of the zone; empty in a cluster without zones.
    pub zone: String,
    /// How many must stay up.
    pub needed: usize,
}

impl PlannedStop<'_> {
    fn stays_up(&self, node: &NodeAlias) -> bool {
        self.up.contains(node) && !self.stopping_nodes.contains(node)
    }

    fn quorum_margin(&self, name: &str, members: &BTreeSet<&NodeAlias>) -> QuorumMargin {
        let stay = members.iter().filter(|member| self.stays_up(member)).count();
        let of = members.len();
        let is_unaffected = !members.iter().any(|member| self.stopping_nodes.contains(*member));
        QuorumMargin { stay, of, enough: is_unaffected || check_rule(name, stay * 2 > of) }
    }

    /// Counts the DolphinDB controllers that stay up, of all that are configured.
    pub fn controller_margin(&self, controllers: &BTreeSet<NodeAlias>) -> QuorumMargin {
        self.quorum_margin("controller-quorum", &controllers.iter().collect())
    }

    /// Counts the members of a streaming or MVCC Raft group that stay up.
    pub fn raft_group_margin(&self, group: &RaftGroup) -> QuorumMargin {
        self.quorum_margin("raft-groups", &group.members.iter().collect())
    }

    /// Finds where new partitions would have too few data nodes: as many as the replication factor
    /// must stay up, and on as many hosts if replicas must be on different ones (level 1). Of
    /// several zones, one may have too few. `host_of` names the host of a node.
    pub fn data_node_shortages(
        &self,
        facts: &ClusterFacts,
        nodes: &[ClusterNode],
        (factor, level): (u32, u32),
        host_of: impl Fn(&ClusterNode) -> String,
    ) -> Vec<DataNodeShortage> {
        let data_nodes = nodes.iter().filter(|node| node.spec.role == NodeRole::DataNode);
        let hosts = BTreeMap::from_iter(data_nodes.map(|node| (&node.spec.alias, host_of(node))));
        let requirements = facts.replica_requirements(factor, &hosts.keys().copied().collect());
        self.shortages(requirements, level, &hosts)
    }

    /// Finds the zones in which this outage leaves too few data nodes for new partitions.
    /// `requirements` is from [`ClusterFacts::replica_requirements`]. At reliability `level` 1,
    /// replicas need different hosts, so hosts are counted instead of nodes.
    pub(crate) fn shortages(
        &self,
        requirements: Vec<(String, usize, BTreeSet<&NodeAlias>)>,
        level: u32,
        hosts: &BTreeMap<&NodeAlias, String>,
    ) -> Vec<DataNodeShortage> {
        let zone_count = requirements.len();
        let mut shortages = Vec::new();
        let mut unrelated_shortages = 0_usize;
        for (zone, needed, members) in requirements {
            let staying =
                hosts.iter().filter(|(node, _)| members.contains(*node) && self.stays_up(node));
            let (stay, what) = if level == 1 {
                let hosts = BTreeSet::from_iter(staying.map(|(_, host)| host));
                (hosts.len(), "hosts with live data nodes")
            } else {
                (staying.count(), "live data nodes")
            };

            if check_rule("partition-capacity", stay >= needed) {
                continue;
            }
            if members.iter().any(|member| self.stopping_nodes.contains(*member)) {
                shortages.push(DataNodeShortage { stay, what, zone, needed });
            } else {
                unrelated_shortages += 1;
            }
        }

        // Of several zones, one may have too few data nodes.
        let is_tolerated = zone_count > 1 && shortages.len() + unrelated_shortages <= 1;
        if is_tolerated { Vec::new() } else { shortages }
    }
}
