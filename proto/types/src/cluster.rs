//! What is told of a cluster, and what must stay up while one of its hosts is down (S4).

use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde::{Deserialize, Serialize};

use crate::{
    ClusterId, DdbVersion, HostId, NodeAlias, RolloutId,
    host::{NodeSpec, settings_unasked},
    ids::NodeRole,
    known_problems::SettingsFacts,
    proofs::FeaturesInUse,
    reason::Observed,
    rule::check_rule,
};

/// A node in the eyes of the DolphinDB controllers.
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
}

/// `raftElectionTick` where nothing is set: 8 s.
pub const DEFAULT_ELECTION_TICK: u64 = 800;

fn default_election_tick() -> Observed<u64> {
    Observed::Known(DEFAULT_ELECTION_TICK)
}

/// A zone: its data nodes keep replicas of every chunk for themselves.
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
    /// Who looked.
    pub seen_from: HostId,
    /// Grows with each look of one host agent process.
    pub look: u64,
    /// When the last request was sent that had come before this look began: as [`HostFacts::asked_ms`](crate::host::HostFacts::asked_ms).
    #[serde(default)]
    pub asked_ms: Option<u64>,
    /// The leading DolphinDB controller, named alike by a majority of the configured ones.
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
    /// `raftElectionTick` of the controllers, in their own unit of 10 ms. Host agents that are older than
    /// this field do not tell it.
    #[serde(default = "default_election_tick")]
    pub election_tick: Observed<u64>,
    /// Chunks. Unknown when no scan was allowed or it failed.
    pub chunks: Observed<ChunkFacts>,
    /// Recovery tasks that wait or run.
    pub recovery_tasks: Observed<u64>,
    /// How many of them copy to which node; host agents that are older than this field do not tell it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub copies_to: Vec<(NodeAlias, u64)>,
    /// Raft groups of data nodes.
    pub raft_groups: Observed<Vec<RaftGroup>>,
    /// How far the members of those groups are. None where nobody asked: host agents that are older than this field
    /// do not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group_progress: Option<Vec<GroupProgress>>,
    /// What the live `cluster.cfg` says for data and compute nodes: they start with it next time.
    #[serde(default = "settings_unasked")]
    pub settings: Observed<SettingsFacts>,
    /// What it uses of DolphinDB.
    #[serde(default = "crate::proofs::unasked")]
    pub uses: Observed<FeaturesInUse>,
}

impl ClusterFacts {
    /// Says among which of the cluster's data nodes a new partition needs how many replicas: among all of
    /// them, or in each zone. The first part is a word for people.
    pub fn needed_for_partitions<'a>(
        &'a self,
        factor: u32,
        data_nodes: &BTreeSet<&'a NodeAlias>,
    ) -> Vec<(String, usize, BTreeSet<&'a NodeAlias>)> {
        let count = |factor: u32| usize::try_from(factor).unwrap_or(usize::MAX);
        if self.zones.is_empty() {
            return vec![(String::new(), count(factor), data_nodes.clone())];
        }
        let zone = |zone: &'a ZoneFacts| {
            let words = format!(" in zone `{}`", zone.name);
            (words, count(zone.replicas), zone.data_nodes.iter().collect())
        };
        self.zones.iter().map(zone).collect()
    }
}

// Where a cluster's chunks lie, and which of them would be without a replica if a host went down (S4).
//
// A cluster can have ten million chunks, and a million different places for them. Host agents list the places
// that a few hosts could take away, and count all others by how widely they are spread: enough to judge by,
// and a few kilobytes. Coordinator and host agent judge by the same functions.

/// How many places that a host would take away are named; the others are counted.
const NAMED_MAX: usize = 10;

/// Chunks that lie on the same nodes in the same state, counted on the server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// The nodes that keep a current, uncorrupted replica.
    pub current_on: Vec<NodeAlias>,
    /// The nodes that keep an outdated or corrupted one.
    pub stale_on: Vec<NodeAlias>,
    /// `COMPLETE`, `CONSTRUCTING` or `RECOVERING`.
    pub state: String,
    /// The controller's replica count.
    pub replica_count: u32,
    /// How many chunks are so.
    pub chunks: u64,
    /// The path of one of them, for people.
    pub example: String,
}

/// Chunks of which only is known how widely they are spread.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spread {
    /// `COMPLETE`, `CONSTRUCTING` or `RECOVERING`.
    pub state: String,
    /// At how many different addresses nodes have a current replica.
    pub addresses: u32,
    /// How many current replicas there are.
    pub replicas: u32,
    /// How many chunks are so.
    pub chunks: u64,
    /// The path of one of them, for people.
    pub example: String,
}

/// A summary of the chunks whose placements are too many to list.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnlistedChunks {
    /// By how widely they are spread.
    pub groups: Vec<Spread>,
    /// The nodes that were up when they were counted, with their addresses. Replicas elsewhere do not count.
    pub nodes: Vec<(NodeAlias, String)>,
}

/// One chunk that is not settled.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct UnsettledChunk {
    /// Chunk id.
    pub id: String,
    /// DFS path.
    pub path: String,
    /// DolphinDB's word for its state, such as `RECOVERING`.
    pub state: String,
    /// Its newest version.
    pub version: i64,
    /// How many replicas it has. Of a `COMPLETE` one only those count that are current and on running nodes; older
    /// host agents take the controller's word for it.
    pub replica_count: u32,
}

/// The chunks that have too few replicas, listed one by one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnderReplicatedChunks {
    /// How many have fewer than the factor. Those that are being recovered do not count.
    pub chunks: u64,
    /// How many of them are `COMPLETE`.
    pub complete: u64,
    /// The path of one of them, for people.
    pub example: String,
    /// What came of the list that was asked for; none where none was.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub list: Option<Observed<BaselineComparison>>,
}

/// Names the list of chunks that were under-replicated before a rollout (S7). It can have millions of entries, so host
/// agents store it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BaselineRef {
    /// SHA-256 of its file, in hex. No other list is ever taken for it.
    pub digest: String,
    /// How many chunks it has.
    pub chunks: u64,
}

/// The baseline that a host agent should compare the chunks with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BaselineRequest {
    /// The rollout that it is for.
    pub rollout: RolloutId,
    /// Its digest; none before the first host: a host agent that has no list for the rollout makes one.
    pub digest: Option<String>,
}

/// The chunks that are worse off than in the baseline.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BaselineComparison {
    /// The rollout that the list is for.
    pub rollout: RolloutId,
    pub list: BaselineRef,
    /// How many chunks have fewer replicas than they need.
    pub fewer: u64,
    /// The first of them.
    pub examples: Vec<UnderReplicatedChunk>,
}

/// A chunk that has fewer replicas than it needs: than it had before the rollout, or than the factor.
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

/// The cluster's chunks in one scan.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkFacts {
    /// All chunks.
    pub total: u64,
    /// Grouped by where they lie.
    pub placements: Vec<Placement>,
    /// Those that no placement lists; none where all are listed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub others: Option<UnlistedChunks>,
    /// Chunks that are not `COMPLETE` or have fewer replicas than the factor; bounded.
    pub unsettled: Vec<UnsettledChunk>,
    /// There were more unsettled ones than listed.
    pub truncated: bool,
    /// How many have too few replicas, whether they are listed or not; none from older host agents, and where the
    /// factor is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub short: Option<UnderReplicatedChunks>,
    /// How long the scan took, in milliseconds.
    pub scan_ms: u64,
    /// How old the scan was when it was sent, in milliseconds: scans are rationed.
    pub age_ms: u64,
    /// A random number, so that the same scan need not be sent twice; 0 from a host agent that is older than
    /// this field.
    #[serde(default)]
    pub scan: u64,
}

/// The chunks that would lose their last current replica if a host went down.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReplicaLoss<'a> {
    /// Chunks that would have no current replica on a live node: the first places.
    pub lost: Vec<&'a Placement>,
    /// How many places more there are.
    pub more: usize,
    /// Chunks that may be without one: nodes that counted when they were counted are down.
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
type ChunkGroup<'a> = (&'a str, u64, &'a str);

impl Placement {
    fn alike(&self) -> ChunkGroup<'_> {
        (&self.state, self.chunks, &self.example)
    }
}

impl Spread {
    fn alike(&self) -> ChunkGroup<'_> {
        (&self.state, self.chunks, &self.example)
    }
}

impl ChunkFacts {
    /// Returns how many chunks it is known of where they lie, or how widely they are spread.
    pub fn placed(&self) -> u64 {
        self.alike().map(|(_, chunks, _)| chunks).fold(0, u64::saturating_add)
    }

    /// Returns state, number and the path of one of all chunks that lie alike.
    pub fn alike(&self) -> impl Iterator<Item = (&str, u64, &str)> {
        let others = self.others.iter().flat_map(|others| &others.groups);
        self.placements.iter().map(Placement::alike).chain(others.map(Spread::alike))
    }

    /// Returns how much older than other facts the scan may be, in milliseconds. Scans are rationed: after one that
    /// took a second, the next one comes 20 seconds later, and after a long one ten minutes later. It may take longer.
    pub fn rationed_ms(&self) -> u64 {
        let longest_ms = self.scan_ms.saturating_mul(3).saturating_add(600_000);
        self.scan_ms.saturating_mul(21).min(longest_ms)
    }

    /// Says for each host, given by its nodes, what would be lost if it went down alone. Each place is looked
    /// at once, however many hosts there are.
    pub fn without(
        &self,
        alive: impl Fn(&NodeAlias) -> bool,
        hosts: &[BTreeSet<NodeAlias>],
    ) -> Vec<ReplicaLoss<'_>> {
        let owners = owners(hosts);
        let mut losses = vec![ReplicaLoss::default(); hosts.len()];
        for placement in &self.placements {
            let live = placement.current_on.iter().filter(|node| alive(node));
            let Some(first) = live.clone().next() else {
                losses.iter_mut().for_each(|loss| loss.add(placement));
                continue;
            };
            // Only a host that has the first one can have all of them.
            for at in owners.get(first).into_iter().flatten() {
                if let (Some(own), Some(loss)) = (hosts.get(*at), losses.get_mut(*at))
                    && live.clone().all(|node| own.contains(node))
                {
                    loss.add(placement);
                }
            }
        }
        if let Some(others) = &self.others {
            let least = others.groups.iter().min_by_key(|group| group.addresses);
            let dead = others.dead(&alive).map(|(_, address)| address);
            let dead: BTreeSet<&str> = dead.collect();
            for (own, loss) in hosts.iter().zip(&mut losses) {
                let away: BTreeSet<&str> =
                    others.addresses(own).chain(dead.iter().copied()).collect();
                loss.unsure = least.filter(|group| size(group.addresses) <= away.len());
            }
        }
        losses
    }

    /// Counts the complete chunks that have fewer than `factor` current replicas on live nodes, and names one.
    /// Where that is not known, it returns a node that has gone down since they were counted.
    pub fn short_of(
        &self,
        factor: u32,
        alive: impl Fn(&NodeAlias) -> bool,
    ) -> Result<(u64, &str), &NodeAlias> {
        let others = self.others.iter();
        if let Some((node, _)) = others.clone().flat_map(|others| others.dead(&alive)).next() {
            return Err(node);
        }
        let live = |placement: &Placement| placement.current_on.iter().filter(|n| alive(n)).count();
        let listed = self.placements.iter().filter(|p| live(p) < size(factor));
        let spread = others.flat_map(|others| &others.groups).filter(|s| s.replicas < factor);
        let short = listed.map(Placement::alike).chain(spread.map(Spread::alike));
        let mut found = (0_u64, "");
        for (_, chunks, example) in short.filter(|(state, ..)| *state == "COMPLETE") {
            let first = if found.0 == 0 { example } else { found.1 };
            found = (found.0.saturating_add(chunks), first);
        }
        Ok(found)
    }

    /// Says for each host, given by its nodes, how many current replicas on live nodes the worst chunk keeps
    /// while it is down alone; none where there is no chunk. Of chunks that are not listed it is the least that
    /// they can keep.
    pub fn least_kept(
        &self,
        alive: impl Fn(&NodeAlias) -> bool,
        hosts: &[BTreeSet<NodeAlias>],
    ) -> Vec<Option<usize>> {
        let owners = owners(hosts);
        // Places by their number of live replicas; and for each host those that it has a part in.
        let mut all: BTreeMap<usize, usize> = BTreeMap::new();
        let mut touched: Vec<BTreeMap<usize, usize>> = vec![BTreeMap::new(); hosts.len()];
        let mut least: Vec<Option<usize>> = vec![None; hosts.len()];
        for placement in &self.placements {
            let live: Vec<&NodeAlias> = placement.current_on.iter().filter(|n| alive(n)).collect();
            *all.entry(live.len()).or_default() += 1;
            let having = live.iter().filter_map(|node| owners.get(node)).flatten().copied();
            for at in having.collect::<BTreeSet<usize>>() {
                let (Some(own), Some(touched), Some(least)) =
                    (hosts.get(at), touched.get_mut(at), least.get_mut(at))
                else {
                    continue;
                };
                *touched.entry(live.len()).or_default() += 1;
                let kept = live.iter().filter(|node| !own.contains(**node)).count();
                *least = Some(least.map_or(kept, |least| least.min(kept)));
            }
        }
        let untouched = |of: &BTreeMap<usize, usize>| {
            let left = |(live, places): (&usize, &usize)| {
                (of.get(live).copied().unwrap_or(0) < *places).then_some(*live)
            };
            all.iter().find_map(left)
        };
        let judged = hosts.iter().zip(touched.iter().zip(least));
        judged
            .map(|(own, (touched, least))| {
                let others = self.others.as_ref().and_then(|others| others.least_kept(&alive, own));
                least.into_iter().chain(untouched(touched)).chain(others).min()
            })
            .collect()
    }
}

impl UnlistedChunks {
    /// Returns the nodes that have gone down since.
    fn dead(&self, alive: impl Fn(&NodeAlias) -> bool) -> impl Iterator<Item = (&NodeAlias, &str)> {
        let all = self.nodes.iter().map(|(node, address)| (node, address.as_str()));
        all.filter(move |(node, _)| !alive(node))
    }

    /// Returns the addresses of a host's nodes, one for each node that counted.
    fn addresses(&self, own: &BTreeSet<NodeAlias>) -> impl Iterator<Item = &str> {
        self.nodes
            .iter()
            .filter(|(node, _)| own.contains(node))
            .map(|(_, address)| address.as_str())
    }

    fn least_kept(
        &self,
        alive: impl Fn(&NodeAlias) -> bool,
        own: &BTreeSet<NodeAlias>,
    ) -> Option<usize> {
        let gone = |node: &NodeAlias| own.contains(node) || !alive(node);
        let away = self.nodes.iter().filter(|(node, _)| gone(node));
        let addresses: BTreeSet<&str> = away.clone().map(|(_, address)| address.as_str()).collect();
        let nodes = away.count();
        let kept = |group: &Spread| {
            let by_node = size(group.replicas).saturating_sub(nodes);
            by_node.max(size(group.addresses).saturating_sub(addresses.len()))
        };
        self.groups.iter().map(kept).min()
    }
}

/// Returns for each node which of the hosts have it.
fn owners(hosts: &[BTreeSet<NodeAlias>]) -> HashMap<&NodeAlias, Vec<usize>> {
    let mut owners: HashMap<&NodeAlias, Vec<usize>> = HashMap::new();
    for (at, own) in hosts.iter().enumerate() {
        own.iter().for_each(|node| owners.entry(node).or_default().push(at));
    }
    owners
}

fn size(count: u32) -> usize {
    usize::try_from(count).unwrap_or(usize::MAX)
}

/// A Raft group of data nodes: streaming or MVCC.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftGroup {
    /// `streaming` or `mvcc`.
    pub kind: String,
    /// The group's id.
    pub id: String,
    /// Its configured members.
    pub members: Vec<NodeAlias>,
}

/// How far the running members of a Raft group are.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupProgress {
    /// As in [`RaftGroup`].
    pub kind: String,
    /// As in [`RaftGroup`].
    pub id: String,
    /// The member that leads, as the members say; none while none is elected.
    pub leader: Observed<Option<NodeAlias>>,
    /// Members that run and know no leader, or did not say.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub apart: Vec<NodeAlias>,
    /// Members that lack something that the leader had when it was asked. Unknown where DolphinDB does not tell it.
    pub behind: Observed<Vec<LaggingMember>>,
}

/// A member of a Raft group that is behind on a table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LaggingMember {
    /// The member.
    pub node: NodeAlias,
    /// One of the tables that it has not all of.
    pub table: String,
    /// The last entry of the group's log that it has there; none where it has no such table.
    pub has: Option<i64>,
    /// The last one that the leader had when it was asked.
    pub needs: i64,
}

// What must stay up while a host is down (S4). Coordinators ask it of what the cluster's observer saw, and the host
// agent of what it has just seen itself. Neither believes the other, and both go by these rules.
//
// Whether every chunk keeps a replica says `ChunkFacts::without`.

/// Returns the nodes that count as up: the leading DolphinDB controller says so, and they answered whoever looked.
pub fn up(nodes: &[ClusterNode]) -> BTreeSet<NodeAlias> {
    let answers = |node: &&ClusterNode| {
        node.up && check_rule("node-answers-itself", node.answers == Observed::Known(true))
    };
    nodes.iter().filter(answers).map(|node| node.spec.alias.clone()).collect()
}

/// A host that would be down.
#[derive(Debug, Clone, Copy)]
pub struct Outage<'a> {
    /// The nodes that are up now.
    pub up: &'a BTreeSet<NodeAlias>,
    /// The nodes of the host.
    pub gone: &'a BTreeSet<NodeAlias>,
}

/// How many members of a group stay up, and whether that is a quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QuorumMargin {
    /// So many members stay up.
    pub stay: usize,
    /// Of so many that are configured.
    pub of: usize,
    /// It is a majority, or the host takes no member away.
    pub enough: bool,
}

/// Too few data nodes for new partitions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DataNodeShortage {
    /// So many stay up.
    pub stay: usize,
    /// What is counted, in words.
    pub what: &'static str,
    /// Where, in words; empty in a cluster without zones.
    pub zone: String,
    /// So many must.
    pub needed: usize,
}

impl Outage<'_> {
    fn stays(&self, node: &NodeAlias) -> bool {
        self.up.contains(node) && !self.gone.contains(node)
    }

    fn majority(&self, name: &str, members: &BTreeSet<&NodeAlias>) -> QuorumMargin {
        let stay = members.iter().filter(|member| self.stays(member)).count();
        let of = members.len();
        let untouched = !members.iter().any(|member| self.gone.contains(*member));
        QuorumMargin { stay, of, enough: untouched || check_rule(name, stay * 2 > of) }
    }

    /// Counts the DolphinDB controllers that stay, of all that are configured.
    pub fn controllers(&self, all: &BTreeSet<NodeAlias>) -> QuorumMargin {
        self.majority("controller-quorum", &all.iter().collect())
    }

    /// Counts the members of a streaming or MVCC Raft group that stay.
    pub fn raft_group(&self, group: &RaftGroup) -> QuorumMargin {
        self.majority("raft-groups", &group.members.iter().collect())
    }

    /// Says where new partitions would find too few data nodes: as many as the replication factor must stay, on as
    /// many hosts where replicas must lie on different ones (level 1). Of several zones, one may have too few. `place`
    /// names the host of a node.
    pub fn partitions(
        &self,
        facts: &ClusterFacts,
        nodes: &[ClusterNode],
        (factor, level): (u32, u32),
        place: impl Fn(&ClusterNode) -> String,
    ) -> Vec<DataNodeShortage> {
        let data: Vec<&ClusterNode> =
            nodes.iter().filter(|node| node.spec.role == NodeRole::DataNode).collect();
        let all: BTreeSet<&NodeAlias> = data.iter().map(|node| &node.spec.alias).collect();
        let needed_for_partitions = facts.needed_for_partitions(factor, &all);
        let zones = needed_for_partitions.len();
        let (mut scarce, mut others) = (Vec::new(), 0_usize);
        for (zone, needed, members) in needed_for_partitions {
            let staying = data
                .iter()
                .filter(|node| members.contains(&node.spec.alias) && self.stays(&node.spec.alias));
            let (stay, what) = if level == 1 {
                let hosts: BTreeSet<String> = staying.map(|node| place(node)).collect();
                (hosts.len(), "hosts with live data nodes")
            } else {
                (staying.count(), "live data nodes")
            };
            if check_rule("partition-capacity", stay >= needed) {
                continue;
            }
            if members.iter().any(|member| self.gone.contains(*member)) {
                scarce.push(DataNodeShortage { stay, what, zone, needed });
            } else {
                others += 1;
            }
        }
        if zones > 1 && scarce.len() + others <= 1 { Vec::new() } else { scarce }
    }
}
