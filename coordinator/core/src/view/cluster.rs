//! Observations of one cluster as a whole, and which host agent makes them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use grayfin_types::{
    ChunkState, ClusterId, Code, DdbVersion, HostId, NodeAlias, Remedy, RolloutId,
    cluster::{
        BaselineComparison, BaselineRef, BaselineRequest, ChunkFacts, ClusterFacts,
        DEFAULT_ELECTION_TICK, UnsettledChunk,
    },
    host::{HostFacts, NodeFacts, NodeSpec, ProcessState},
    ids::NodeRole,
    plan::CanarySpec,
    reason::{Observed, Reason},
    rule::{check_rule, rule_enforced},
};

use crate::{
    state::{LockStage, Registration, Rollout, State},
    view::{OBSERVER_SILENT_MS, Timestamped, View},
};

/// The host agent that probes a cluster as a whole (S9).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Observer {
    pub host: HostId,
    /// When it was designated, or last reported.
    pub heard_ms: u64,
    /// Since when it has seen no leader among the DolphinDB controllers.
    pub leaderless_since_ms: Option<u64>,
}

/// How long it takes until the end of an election is seen.
const PROBE_LAG_MS: u64 = 3_000;

/// `dfsChunkNodeHeartBeatTimeout` where nothing is set. A new leader has heard from every running
/// node by then.
const HEARTBEAT_TIMEOUT_MS: u64 = 8_000;

/// A demand for probes from outside a rollout, as for a plan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdHocProbe {
    /// When it expires.
    pub until_ms: u64,
    /// Also check packages of this version and measure backups.
    pub package: Option<DdbVersion>,
    /// How many queries still wait for such deep probes.
    pub questions: usize,
    /// The canary whose table is queried through each node, if an earlier rollout has left it.
    pub canary: CanarySpec,
}

/// How many host agents store a list of chunks: one may be on the host that is down, and the
/// machine of another may die.
const KEEPERS: usize = 3;

/// The last scan of the chunks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChunkScan {
    /// Whose agent made it.
    pub seen_from: HostId,
    /// When the scan was made: the time of receipt minus the age that came with it.
    pub scanned_ms: u64,
    /// What it found.
    pub facts: Arc<ChunkFacts>,
}

/// The observations of one cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClusterView {
    /// The host agent that probes it.
    pub observer: Option<Observer>,
    /// The last probe. A scan of the chunks that came with it is in [`Self::chunks`].
    pub facts: Option<Timestamped<ClusterFacts>>,
    /// The last scan of the chunks; it may be older than the last probe, because scans are
    /// rate-limited.
    pub chunks: Option<ChunkScan>,
    /// Whom each DolphinDB controller names as leader, and since when without a break.
    pub votes: BTreeMap<NodeAlias, (NodeAlias, u64)>,
    /// When a probe last found no leader.
    pub leaderless_ms: Option<u64>,
    /// When a probe last found a new leader.
    pub elected_ms: Option<u64>,
    /// The last observer that was replaced because it saw no leader, until another one reaches it.
    pub blind_observer: Option<HostId>,
    /// When a probe last found chunks being recovered.
    pub recovering_ms: Option<u64>,
    /// Chunks in construction: id to version and the time of the first scan that saw that version.
    pub constructing: BTreeMap<String, (i64, u64)>,
    /// Those of them that did not move between two scans far enough apart (S7).
    pub stuck: Vec<String>,
    /// The host agents that have listed the under-replicated chunks, each with the rollout that it
    /// did so for, and the list.
    pub baselines: BTreeMap<HostId, (RolloutId, BaselineRef)>,
    /// An ad hoc request for probes.
    pub demand: Option<AdHocProbe>,
}

impl ClusterView {
    /// Records a probe. Returns whether it was newer than the last one.
    pub(super) fn record_probe(
        &mut self,
        mut facts: ClusterFacts,
        now_ms: u64,
        stuck_after_ms: u64,
    ) -> bool {
        // `look` numbers the probes of one host agent.
        let is_older = self.facts.as_ref().is_some_and(|stored| {
            stored.value.seen_from == facts.seen_from && stored.value.probe_seq > facts.probe_seq
        });
        if is_older {
            return false;
        }

        if let Some(observer) = &mut self.observer {
            observer.heard_ms = now_ms;
            let since_ms = observer.leaderless_since_ms.unwrap_or(now_ms);
            observer.leaderless_since_ms = facts.leader.known().is_none().then_some(since_ms);
        }
        self.record_votes(&facts, now_ms);
        if facts.leader.known().is_none() {
            self.leaderless_ms = Some(now_ms);
        } else {
            self.track_new_leader(&mut facts, now_ms);
        }

        if facts.chunks.known().is_some() {
            let placeholder = Observed::Unknown("the next scan is not there yet".to_owned());
            let scan = std::mem::replace(&mut facts.chunks, placeholder);
            // Chunks are ignored if they come from a controller that the others do not name as
            // their leader.
            if let Observed::Known(chunks) = scan
                && has_majority_leader(&facts)
            {
                self.record_scan(&facts.seen_from, chunks, now_ms, stuck_after_ms);
            }
        }

        self.facts = Some(Timestamped { at_ms: now_ms, value: facts });
        if self.is_recovering() {
            self.recovering_ms = Some(now_ms);
        }
        true
    }

    /// Notices an election. A new leader lists every node as down until its next heartbeat, and
    /// such a list says nothing.
    fn track_new_leader(&mut self, facts: &mut ClusterFacts, now_ms: u64) {
        let mut nodes = facts.nodes.known().into_iter().flatten();
        let has_unheard_nodes = nodes.any(|it| !it.up && it.answers == Observed::Known(true));
        // The first probe can tell only by those nodes.
        if self.facts.as_ref().map_or(has_unheard_nodes, |it| it.value.leader != facts.leader) {
            self.elected_ms = Some(now_ms);
        }
        if has_unheard_nodes && self.was_leader_new(now_ms) {
            facts.nodes =
                Observed::Unknown("the new leader has not heard from every node yet".to_owned());
        }
    }

    /// Whether the leader may have been too new at that time to know which nodes run, and what
    /// replicas they have.
    fn was_leader_new(&self, at_ms: u64) -> bool {
        // The probe that has found it may have begun with its scan.
        let is_after_election = self.elected_ms <= Some(at_ms.saturating_add(PROBE_LAG_MS));
        is_after_election && self.leader_ready_ms().is_some_and(|ready_ms| at_ms < ready_ms)
    }

    /// From when the leader that was elected last knows every running node.
    pub(crate) fn leader_ready_ms(&self) -> Option<u64> {
        Some(self.elected_ms?.saturating_add(HEARTBEAT_TIMEOUT_MS))
    }

    pub(crate) fn is_scan_premature(&self) -> bool {
        self.chunks.as_ref().is_some_and(|scan| self.was_leader_new(scan.scanned_ms))
    }

    pub(super) fn is_recovering(&self) -> bool {
        let mut chunks = self.chunks.iter().flat_map(|scan| scan.facts.chunk_groups());
        self.facts.as_ref().and_then(|it| it.value.recovery_tasks.known()) > Some(&0)
            || chunks.any(|(state, ..)| *state == ChunkState::Recovering)
    }

    /// Records whom each controller names as its leader, and since when.
    fn record_votes(&mut self, facts: &ClusterFacts, now_ms: u64) {
        self.votes = facts
            .leader_votes
            .iter()
            .map(|(voter, leader)| {
                let since = match self.votes.get(voter) {
                    Some((previous, since)) if previous == leader => *since,
                    _ => now_ms,
                };
                (voter.clone(), (leader.clone(), since))
            })
            .collect();
    }

    /// Stores a chunk scan. A chunk counts as stuck once it has been under construction, with the
    /// same version, for `stuck_after_ms`.
    fn record_scan(
        &mut self,
        seen_from: &HostId,
        chunks: ChunkFacts,
        now_ms: u64,
        stuck_after_ms: u64,
    ) {
        let scanned_ms = now_ms.saturating_sub(chunks.age_ms);
        self.track_constructing(&chunks, scanned_ms);

        self.stuck = self
            .constructing
            .iter()
            // Use the scan's time, not `now_ms`: a scan that is sent twice must not age a chunk.
            .filter(|(_, (_, since_ms))| scanned_ms.saturating_sub(*since_ms) >= stuck_after_ms)
            .filter(|_| rule_enforced("construction-ends"))
            .map(|(id, _)| id.clone())
            .collect();

        if let Some(comparison) = baseline_comparison(&chunks) {
            let list = (comparison.rollout.clone(), comparison.baseline.clone());
            self.baselines.retain(|_, (rollout, _)| *rollout == comparison.rollout);
            self.baselines.insert(seen_from.clone(), list);
        }
        let seen_from = seen_from.clone();
        let facts = Arc::new(chunks);
        self.chunks = Some(ChunkScan { seen_from, scanned_ms, facts });
    }

    /// Records since when each chunk has been under construction with its present version.
    fn track_constructing(&mut self, chunks: &ChunkFacts, scanned_ms: u64) {
        self.constructing = chunks
            .unsettled
            .iter()
            .filter(|chunk| chunk.state == ChunkState::Constructing)
            .map(|chunk| {
                let first_seen_ms = match self.constructing.get(&chunk.id) {
                    Some((version, first_seen_ms)) if *version == chunk.version => *first_seen_ms,
                    _ => scanned_ms,
                };
                (chunk.id.clone(), (chunk.version, first_seen_ms))
            })
            .collect();
    }

    /// Returns whether a rollout still needs host agents to list the under-replicated chunks.
    fn needs_chunk_list(&self, rollout: &Rollout) -> bool {
        let facts = self.facts.as_ref().map(|it| &it.value);
        let factor = facts.and_then(|facts| facts.replication_factor.known());
        rollout.baseline.is_none()
            && self.chunks.as_ref().zip(factor).is_some_and(|(scan, factor)| {
                exceeds_baseline_max(&scan.facts, *factor, rollout.plan.policy.baseline_max)
            })
    }

    /// Returns the hosts of which one must scan the chunks, because of the lists that they store or
    /// are to make. Empty if any host may.
    fn list_keepers(&self, rollout: &Rollout, eligible: &[HostId]) -> Vec<HostId> {
        let has_list =
            |host: &HostId| self.baselines.get(host).is_some_and(|(id, _)| *id == rollout.id);
        let needs_keepers = self.needs_chunk_list(rollout)
            && eligible.iter().filter(|host| has_list(host)).count() < KEEPERS;
        let is_keeper = |host: &&HostId| {
            rollout.baselines.contains_key(*host) || (needs_keepers && !has_list(host))
        };
        eligible.iter().filter(is_keeper).cloned().collect()
    }

    /// Returns whether a host agent has scanned the chunks without the list: it is older, has lost
    /// the list, or was not asked for it yet. Another agent is then asked, because the first
    /// one's next scan may be minutes away.
    fn has_scanned_without_list(&self, host: &HostId) -> bool {
        let last_scan = self.chunks.as_ref().filter(|scan| scan.seen_from == *host);
        last_scan.is_some_and(|scan| baseline_comparison(&scan.facts).is_none())
    }
}

impl View {
    /// Returns which list a host's agent is to compare the chunks with, or to make.
    pub fn baseline_request(&self, rollout: &Rollout, host: &HostId) -> Option<BaselineRequest> {
        let cluster_view = self.clusters.get(&rollout.cluster);
        let list = rollout.baselines.get(host).map(|list| list.digest.clone());
        let is_needed =
            list.is_some() || cluster_view.is_some_and(|it| it.needs_chunk_list(rollout));
        is_needed.then(|| BaselineRequest { rollout: rollout.baselines_id().clone(), digest: list })
    }

    /// Returns which hosts store a list of the under-replicated chunks, once enough host agents do.
    pub(crate) fn baseline_lists(
        &self,
        state: &State,
        rollout: &Rollout,
    ) -> Result<BTreeMap<HostId, BaselineRef>, Reason> {
        let cluster_view = self.clusters.get(&rollout.cluster);
        let lists = cluster_view.into_iter().flat_map(|it| &it.baselines);
        let rollout_lists = lists.filter(|(_, (id, _))| *id == rollout.id);
        let lists_by_host: BTreeMap<HostId, BaselineRef> =
            rollout_lists.map(|(host, (_, list))| (host.clone(), list.clone())).collect();

        let is_eligible =
            |host: &&Registration| host.declared_dead.is_none() && host.stale_ledger.is_none();
        let needed = state.hosts_of(&rollout.cluster).filter(is_eligible).count().min(KEEPERS);
        if lists_by_host.len() >= needed {
            return Ok(lists_by_host);
        }
        Err(Reason::new(
            Code::FactUnknown,
            rollout.cluster.to_string(),
            format!(
                "many chunks have too few replicas, and {} of {needed} host agents have listed \
                 them so far",
                lists_by_host.len()
            ),
            Remedy::automatic("the others do it automatically, one after the other"),
        ))
    }

    /// Chooses who probes a cluster: a connected host agent whose ledger is not stale and whose
    /// host is not locked. One that falls silent is replaced by the next, so that a host with a
    /// wrong password does not blind us. So is one that may be cut off from the others.
    pub(super) fn designate_observer(&mut self, state: &State, cluster: &ClusterId, now_ms: u64) {
        let mut eligible = self.eligible_observers(state, cluster);
        let blind_observer = self.blind_observer(cluster, now_ms);
        let can_replace = |host: &HostId| {
            let heard_ms = self.facts(host, cluster).map(|it| it.at_ms);
            blind_observer.as_ref().is_some_and(|blind| blind != host)
                && heard_ms.is_some_and(|at_ms| now_ms.saturating_sub(at_ms) <= OBSERVER_SILENT_MS)
        };
        if eligible.iter().any(can_replace) {
            eligible.retain(can_replace);
        }
        let entry = self.clusters.entry(cluster.clone()).or_default();
        entry.blind_observer = blind_observer;
        let rollout = state.active_rollout(cluster);
        // Keepers are the hosts that store, or are to store, the list of under-replicated chunks.
        let keepers =
            rollout.map(|rollout| entry.list_keepers(rollout, &eligible)).unwrap_or_default();
        let is_suitable = |host: &HostId| match keepers.as_slice() {
            [] => true,
            [keeper] => keeper == host,
            hosts => hosts.contains(host) && !entry.has_scanned_without_list(host),
        };

        if let Some(observer) = &entry.observer
            && eligible.contains(&observer.host)
            && is_suitable(&observer.host)
            && now_ms.saturating_sub(observer.heard_ms) <= OBSERVER_SILENT_MS
        {
            return;
        }

        let candidates = if keepers.is_empty() { eligible } else { keepers };
        let previous = entry.observer.take().map(|observer| observer.host);
        // Round-robin, starting after the previous observer.
        let next = previous
            .as_ref()
            .and_then(|previous| candidates.iter().find(|host| *host > previous))
            .or_else(|| candidates.first());
        entry.observer = next.map(|host| Observer {
            host: host.clone(),
            heard_ms: now_ms,
            leaderless_since_ms: None,
        });
    }

    /// The host that has seen no leader for longer than an election, while it may be cut off.
    fn blind_observer(&self, cluster: &ClusterId, now_ms: u64) -> Option<HostId> {
        let view = self.clusters.get(cluster)?;
        let election_ms = self.duties.get(cluster).map_or(0, |it| it.election_ms);
        let limit_ms = election_ms
            .max(longest_election_ms(DEFAULT_ELECTION_TICK))
            .saturating_add(PROBE_LAG_MS);
        let is_blind = |it: &&Observer| {
            it.leaderless_since_ms
                .is_some_and(|since_ms| now_ms.saturating_sub(since_ms) > limit_ms)
        };
        if let Some(observer) = view.observer.as_ref().filter(is_blind) {
            return Some(observer.host.clone());
        }

        let has_leader = view.facts.as_ref().is_some_and(|it| it.value.leader.known().is_some());
        view.blind_observer.clone().filter(|host| !has_leader || self.is_cut_off(host, cluster))
    }

    /// Whether the nodes of a host answer its own host agent, and none of them answers an observer
    /// that sees a leader.
    pub(crate) fn is_cut_off(&self, host: &HostId, cluster: &ClusterId) -> bool {
        let observed = self.clusters.get(cluster).and_then(|it| it.facts.as_ref());
        let observed = observed.map(|it| &it.value).filter(|it| it.seen_from != *host);
        let Some(seen) = observed.and_then(|it| it.leader.known().and_then(|_| it.nodes.known()))
        else {
            return false;
        };
        let local = self.facts(host, cluster).into_iter().flat_map(|it| &it.value.nodes);
        let mut running = local.filter(|node| node.version.known().is_some()).peekable();
        let is_unreached = |node: &NodeFacts| {
            let mut same = seen.iter().filter(|it| it.spec.alias == node.spec.alias);
            same.any(|it| it.answers != Observed::Known(true))
                && !self.is_starting(host, cluster, &node.spec.alias)
        };
        self.is_connected(host) && running.peek().is_some() && running.all(is_unreached)
    }

    /// The connected hosts of a cluster that are not locked, and whose ledger is not stale.
    fn eligible_observers(&self, state: &State, cluster: &ClusterId) -> Vec<HostId> {
        let locks = state.locks.values().filter(|lock| lock.stage != LockStage::Acquiring);
        let locked_hosts: BTreeSet<&HostId> = locks.map(|lock| &lock.host).collect();
        let is_locked =
            |host: &HostId| locked_hosts.contains(host) && rule_enforced("observer-not-held");
        state
            .hosts_of(cluster)
            .filter(|it| {
                it.stale_ledger.is_none() && self.is_connected(&it.host) && !is_locked(&it.host)
            })
            .map(|it| it.host.clone())
            .collect()
    }
}

/// Returns how the chunks compare with a list from before a rollout, if a host agent reports that.
fn baseline_comparison(chunks: &ChunkFacts) -> Option<&BaselineComparison> {
    chunks.under_replicated.as_ref()?.comparison.as_ref()?.known()
}

/// An election of the DolphinDB controllers takes up to two timeouts, in ticks of 10 ms.
pub(crate) const fn longest_election_ms(election_tick: u64) -> u64 {
    election_tick.saturating_mul(20)
}

/// Counts the controllers that name this leader.
pub(crate) fn votes_for(
    facts: &ClusterFacts,
    leader: &NodeAlias,
    controllers: &BTreeSet<NodeAlias>,
) -> usize {
    let votes = facts.leader_votes.iter().filter(|(_, choice)| choice == leader);
    let voters: BTreeSet<_> = votes.map(|(voter, _)| voter).collect();
    voters.into_iter().filter(|voter| controllers.contains(*voter)).count()
}

/// Returns whether these votes are a majority of all configured controllers (S9).
pub(crate) fn is_majority(votes: usize, total: usize) -> bool {
    votes > 0 && check_rule("leader-has-majority", votes > total / 2)
}

/// Returns whether a majority of the live configuration's controllers names this probe's leader.
fn has_majority_leader(facts: &ClusterFacts) -> bool {
    let (Some(leader), Some(nodes)) = (facts.leader.known(), facts.nodes.known()) else {
        return false;
    };
    let controllers = nodes.iter().filter(|node| node.spec.role == NodeRole::Controller);
    let controllers: BTreeSet<NodeAlias> =
        controllers.map(|node| node.spec.alias.clone()).collect();
    is_majority(votes_for(facts, leader, &controllers), controllers.len())
}

/// Which host each node belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Topology {
    /// The hosts whose agents claim the node. If there are two, nobody knows where it runs.
    pub owners: BTreeMap<NodeAlias, BTreeSet<HostId>>,
    /// The hosts whose agents see the node's process.
    pub runs_on: BTreeMap<NodeAlias, BTreeSet<HostId>>,
    /// All nodes, as the configuration files of hosts with a controller name them.
    pub configured: BTreeMap<NodeAlias, NodeSpec>,
    /// The hosts whose agents have not reported: an unclaimed node may be theirs.
    pub unheard: BTreeSet<HostId>,
    /// The hosts that claim no node because they cannot read the list of nodes, and why not.
    pub list_errors: BTreeMap<HostId, String>,
}

/// Returns whether anything on a host reads its `cluster.nodes`: only DolphinDB controllers do.
/// Elsewhere the file may still be the one from the package, with a cluster that does not exist.
pub(crate) fn reads_cluster_nodes(facts: &HostFacts) -> bool {
    facts.nodes.iter().any(|node| node.spec.role == NodeRole::Controller)
}

impl Topology {
    /// Builds the topology from the latest facts of a cluster's host agents.
    pub fn from_view(state: &State, view: &View, cluster: &ClusterId) -> Self {
        let mut topology = Self::default();
        for registration in state.hosts_of(cluster) {
            let Some(facts) = view.facts(&registration.host, cluster) else {
                topology.unheard.insert(registration.host.clone());
                continue;
            };

            if facts.value.nodes.is_empty()
                && let Observed::Unknown(why) = &facts.value.nodes_digest
            {
                topology.list_errors.insert(registration.host.clone(), why.clone());
            }
            for node in &facts.value.nodes {
                let alias = node.spec.alias.clone();
                let host = registration.host.clone();
                topology.owners.entry(alias.clone()).or_default().insert(host.clone());
                topology.configured.entry(alias.clone()).or_insert_with(|| node.spec.clone());
                if matches!(node.process, ProcessState::Running(_)) {
                    topology.runs_on.entry(alias).or_default().insert(host);
                }
            }
            for spec in facts.value.configured.iter().filter(|_| reads_cluster_nodes(&facts.value))
            {
                topology.configured.entry(spec.alias.clone()).or_insert_with(|| spec.clone());
            }
        }
        topology
    }

    /// Returns the one host that a node belongs to.
    pub fn host_of(&self, alias: &NodeAlias) -> Option<&HostId> {
        let owners = self.owners.get(alias)?;
        if owners.len() == 1 { owners.first() } else { None }
    }

    /// Returns the addresses of the cluster's machines on which no host agent has joined: nodes are
    /// there, and none of them is in anybody's installation.
    pub fn agentless_addresses(&self) -> BTreeSet<&str> {
        let (claimed, unclaimed): (Vec<_>, Vec<_>) =
            self.configured.iter().partition(|(alias, _)| self.owners.contains_key(*alias));
        let with_agent: BTreeSet<&str> =
            claimed.into_iter().map(|(_, spec)| spec.address.as_str()).collect();
        let addresses = unclaimed.into_iter().map(|(_, spec)| spec.address.as_str());
        addresses.filter(|address| !with_agent.contains(address)).collect()
    }

    /// Reports the nodes that no host agent claims, or that several do. `live` are the nodes that
    /// the cluster counts as alive: their processes must be seen by exactly one host agent.
    pub fn ownership_problems(&self, live: &BTreeSet<NodeAlias>) -> Vec<Reason> {
        let mut reasons = Vec::new();
        let no_hosts = BTreeSet::new();
        let agentless = self.agentless_addresses();
        let join_advice = join_remedy(&agentless);
        let aliases: BTreeSet<&NodeAlias> = self.configured.keys().chain(live).collect();

        for alias in aliases {
            let owners = self.owners.get(alias).unwrap_or(&no_hosts);
            let runs_on = self.runs_on.get(alias).unwrap_or(&no_hosts);
            let address = self.configured.get(alias).map(|spec| spec.address.as_str());
            let mut remedy = "run a host agent on the node's host, with its installation in \
                              agent.toml; `grayfin hosts` shows who claims what";
            let evidence = if owners.is_empty() && address.is_some_and(|it| agentless.contains(it))
            {
                remedy = &join_advice;
                "there is no Grayfin on its server".to_owned()
            } else if owners.is_empty() {
                "no host agent has it in its installation".to_owned()
            } else if owners.len() > 1 || runs_on.len() > 1 {
                let claimants =
                    owners.union(runs_on).map(|host| format!("`{host}`")).collect::<Vec<_>>();
                remedy = "compare `localSite` in `controller.cfg` and `agent.cfg` on these hosts: \
                          one of the files may have been copied from the other host. Correct it, \
                          or remove it where its node does not run";
                format!("the host agents of {} claim it", claimants.join(" and "))
            } else if live.contains(alias) && runs_on.is_empty() {
                "it is alive, but no host agent sees its process".to_owned()
            } else {
                continue;
            };
            reasons.push(Reason::new(Code::NodeUnclaimed, alias.to_string(), evidence, remedy));
        }
        reasons
    }
}

/// The maximum number of machines that are named.
const NAMED_MAX: usize = 8;

/// Describes what to run on machines on which no host agent has joined.
pub(crate) fn join_remedy(addresses: &BTreeSet<&str>) -> String {
    let names: Vec<&str> = addresses.iter().copied().take(NAMED_MAX).collect();
    let omitted = addresses.len().saturating_sub(NAMED_MAX);
    let suffix = if omitted > 0 { format!(" and {omitted} more") } else { String::new() };
    format!(
        "type `sudo grayfin-agent join` on {}{suffix}; `grayfin token create` makes a join token \
         for each",
        names.join(", ")
    )
}

/// Lists the chunks that have fewer replicas than the factor.
pub(crate) fn under_replicated(chunks: &ChunkFacts, factor: u32) -> Vec<&UnsettledChunk> {
    chunks
        .unsettled
        .iter()
        .filter(|chunk| chunk.replica_count < factor && chunk.state != ChunkState::Recovering)
        .collect()
}

/// Returns whether more chunks are under-replicated than the coordinators list themselves.
pub(crate) fn exceeds_baseline_max(chunks: &ChunkFacts, factor: u32, max: u32) -> bool {
    let listed = under_replicated(chunks, factor).len() as u64;
    // A scan that did not know the factor has not counted those that it does not list.
    let all_listed = chunks
        .under_replicated
        .as_ref()
        .map_or(listed == 0 || !chunks.truncated, |short| short.chunks <= listed);
    !check_rule("baseline-bounded", listed <= u64::from(max) && all_listed)
}
