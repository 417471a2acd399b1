//! The local S4 check: may this host's nodes go down, given facts just probed from this host? It
//! uses the rules in [`grayfin_types::cluster`], as the coordinators do.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    Code, HostId, NodeAlias,
    cluster::{self, ClusterFacts, ClusterNode, DataNodeShortage, PlannedStop, QuorumMargin},
    ids::NodeRole,
    reason::Observed,
    rule::test_breaks_rule,
};

/// Why the nodes must not go down.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    pub code: Code,
    /// The finding, naming the node, chunk or group.
    pub message: String,
}

fn refuse(code: Code, message: String) -> Refusal {
    Refusal { code, message }
}

/// Input of the local safety check before nodes stop (S4).
#[derive(Debug, Clone)]
pub struct GuardInput<'a> {
    /// Facts just probed from this host.
    pub facts: &'a ClusterFacts,
    /// Every node of this host; all count as gone.
    pub stopping_nodes: &'a BTreeSet<NodeAlias>,
    /// Whether any of these nodes has a process. If not, stopping them loses no replica: a missing
    /// one may be on this host, and only the upgrade may bring it back.
    pub runs: bool,
    /// The older version may damage this host's replicas, so none may be the last, even if nothing
    /// runs.
    pub is_rollback: bool,
    /// Which host each node is on, as the plan has it.
    pub hosts: &'a BTreeMap<NodeAlias, HostId>,
    /// Older facts cause a refusal. The chunk scan may be older by as much as its rate limit
    /// requires.
    pub fact_age_max_ms: u64,
    /// An operator overrode the capacity check for new partitions, the only part of S4 that can be
    /// overridden.
    pub capacity_overridden: bool,
}

impl GuardInput<'_> {
    const fn risks_replicas(&self) -> bool {
        self.runs || self.is_rollback
    }
}

/// Runs the safety check. Returns a description of what stays up, or the first reason not to stop
/// the nodes.
pub fn check_safety(input: &GuardInput<'_>) -> Result<String, Refusal> {
    match evaluate(input) {
        Err(why) if why.code == Code::FactUnknown && test_breaks_rule("guard-knows") => {
            Ok(why.message)
        }
        result => result,
    }
}

/// Checks that the cluster keeps working without this host's nodes (`gone`). Returns a summary of
/// what stays up.
fn evaluate(input: &GuardInput<'_>) -> Result<String, Refusal> {
    let GuardInput { facts, stopping_nodes, .. } = input;
    require_known("the leading DolphinDB controller", &facts.leader)?;
    let nodes = require_known("the list of nodes", &facts.nodes)?;
    // The checks below match nodes by alias. A node that the cluster knows under another one would
    // count as staying up.
    if let Some(unlisted) =
        stopping_nodes.iter().find(|alias| !nodes.iter().any(|node| node.spec.alias == **alias))
    {
        let message = format!("`{unlisted}` of this host is not in the live configuration");
        return Err(refuse(Code::NodesDiffer, message));
    }

    let up_nodes = cluster::up_nodes(nodes);
    let stop = PlannedStop { up: &up_nodes, stopping_nodes };
    let controllers = check_controllers(nodes, &stop)?;
    check_raft_groups(facts, &stop)?;
    let chunks = check_chunks(input, &stop)?;
    let data_nodes = check_capacity(input, nodes, &stop)?;

    if !input.risks_replicas() {
        let note = "nothing runs on this host, so no replica goes with it";
        return Ok(format!("{controllers} and {data_nodes} stay; {note}"));
    }
    Ok(format!("{controllers}, {data_nodes} and a current replica of each of {chunks} chunks stay"))
}

fn require_known<'a, T>(fact_name: &str, probe: &'a Observed<T>) -> Result<&'a T, Refusal> {
    match probe {
        Observed::Known(value) => Ok(value),
        Observed::Unknown(why) => {
            Err(refuse(Code::FactUnknown, format!("{fact_name} is unknown: {why}")))
        }
    }
}

fn check_controllers(nodes: &[ClusterNode], stop: &PlannedStop<'_>) -> Result<String, Refusal> {
    let controllers = aliases_with_role(nodes, NodeRole::Controller);
    let QuorumMargin { stay, of, enough } = stop.controller_margin(&controllers);
    if !enough {
        let silent = controllers.iter().filter(|alias| !stop.up.contains(*alias));
        let silent: Vec<String> = silent
            .filter(|alias| !stop.stopping_nodes.contains(*alias))
            .map(|alias| format!("`{alias}`"))
            .collect();
        let silent =
            if silent.is_empty() { "none is silent".to_owned() } else { silent.join(", ") };
        let why = format!(
            "{stay} of {of} configured DolphinDB controllers would stay, a majority must; silent \
             besides this host's: {silent}"
        );
        return Err(refuse(Code::QuorumAtRisk, why));
    }
    Ok(format!("{stay} of {of} controllers"))
}

fn check_raft_groups(facts: &ClusterFacts, stop: &PlannedStop<'_>) -> Result<(), Refusal> {
    for group in require_known("the list of Raft groups", &facts.raft_groups)? {
        let QuorumMargin { stay, of, enough } = stop.raft_group_margin(group);
        if !enough {
            let why = format!(
                "{stay} of {of} members of {} group `{}` would stay, a majority must",
                group.kind, group.id
            );
            return Err(refuse(Code::GroupAtRisk, why));
        }
    }
    Ok(())
}

/// Checks that every chunk keeps a current replica on another host. Returns the number of chunks.
fn check_chunks(input: &GuardInput<'_>, stop: &PlannedStop<'_>) -> Result<u64, Refusal> {
    let chunks = require_known("the state of the chunks", &input.facts.chunks)?;
    if chunks.age_ms > input.fact_age_max_ms.saturating_add(chunks.staleness_allowance_ms()) {
        let why = format!("the last scan of the chunks is {} ms old", chunks.age_ms);
        return Err(refuse(Code::FactStale, why));
    }
    // A chunk without a placement would go unchecked below, and might lose its last replica.
    let placed = chunks.placed_count();
    if placed != chunks.total {
        let why = format!("{} chunks were counted and {placed} placed", chunks.total);
        return Err(refuse(Code::FactUnknown, why));
    }

    if test_breaks_rule("replica-elsewhere") || !input.risks_replicas() {
        return Ok(chunks.total);
    }
    for loss in chunks
        .replica_losses(|node| stop.up.contains(node), std::slice::from_ref(input.stopping_nodes))
    {
        if let Some(placement) = loss.lost.first() {
            let why = format!(
                "chunk `{}` ({} like it) would have no current replica on a live node of another \
                 host",
                placement.example, placement.chunks
            );
            return Err(refuse(Code::ReplicaAtRisk, why));
        }
        if let Some(group) = loss.unsure {
            let why = format!(
                "{} chunk(s) like `{}` had current replicas at {} address(es), and nodes have \
                 gone down since: the next scan tells",
                group.chunks, group.example, group.addresses
            );
            return Err(refuse(Code::FactUnknown, why));
        }
    }
    Ok(chunks.total)
}

/// Checks that enough data nodes stay up to create a new partition. Returns a summary of them.
fn check_capacity(
    input: &GuardInput<'_>,
    nodes: &[ClusterNode],
    stop: &PlannedStop<'_>,
) -> Result<String, Refusal> {
    let facts = input.facts;
    let data_nodes = aliases_with_role(nodes, NodeRole::DataNode);
    let live_nodes = data_nodes.iter().filter(|alias| stop.up.contains(*alias));
    let remaining = live_nodes.filter(|alias| !stop.stopping_nodes.contains(*alias)).count();
    let summary = format!("{remaining} of {} data nodes", data_nodes.len());
    if input.capacity_overridden || data_nodes.is_disjoint(stop.stopping_nodes) {
        return Ok(summary);
    }

    let factor = *require_known("dfsReplicationFactor", &facts.replication_factor)?;
    let level = *require_known("dfsReplicaReliabilityLevel", &facts.reliability_level)?;
    // For a node that is not in the plan, its address stands in for the host's name.
    let host_of = |node: &ClusterNode| {
        let host = input.hosts.get(&node.spec.alias).map(ToString::to_string);
        host.unwrap_or_else(|| node.spec.address.clone())
    };
    match stop.data_node_shortages(facts, nodes, (factor, level), host_of).first() {
        None => Ok(summary),
        Some(DataNodeShortage { stay, what, zone, needed }) => Err(refuse(
            Code::PartitionCapacity,
            format!("{stay} {what} would stay{zone}, a new partition needs {needed}"),
        )),
    }
}

fn aliases_with_role(nodes: &[ClusterNode], role: NodeRole) -> BTreeSet<NodeAlias> {
    let of_role = nodes.iter().filter(|node| node.spec.role == role);
    of_role.map(|node| node.spec.alias.clone()).collect()
}
