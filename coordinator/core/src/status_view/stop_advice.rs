//! Whether the operator may stop a node that fails queries or writes. Clients fail over only when
//! it is down.
//!
//! The advice holds only while its facts are fresh, so it is in no event and no notification.

use std::collections::BTreeSet;

use grayfin_types::{
    Code, HostId, NodeAlias, host::NodeSpec, ids::NodeRole, plan::HostPlan, reason::Reason,
};

use crate::{
    gates::{
        self, Gate, GateInput, GatePhase, new_version::serving, workload::memory::is_expected,
    },
    state::{Rollout, State},
    view::View,
};

/// The checks of S4. No override counts.
const GATES: [Gate; 9] = [
    Gate::FactsFresh,
    Gate::LeaderClear,
    Gate::ReplicaElsewhere,
    Gate::ControllerQuorum,
    Gate::RaftGroups,
    Gate::PartitionCapacity,
    Gate::ServingElsewhere,
    Gate::OtherTools,
    Gate::Partners,
];

/// After a halt by probes, advises whether to stop the nodes that fail their clients. It covers
/// only the first such host, because the checks do not say whether two hosts can be spared.
pub(super) fn for_halt(
    state: &State,
    view: &View,
    rollout: &Rollout,
    now_ms: u64,
) -> Option<Reason> {
    if !rollout.is_halted_by_probes() {
        return None;
    }

    let input = GateInput::for_rollout(state, view, rollout, GatePhase::Grant, None, now_ms);
    let probes = gates::snapshot(&input).ok().or_else(|| rollout.probes_after.clone())?;
    let refusing = probes.refusing_writes.clone().unwrap_or_default();
    let is_failing = |node: &&NodeSpec| probes.fails_clients(&node.alias);
    let has_failing_node = |host: &&HostPlan| host.nodes.iter().any(|node| is_failing(&node));
    let HostPlan { host, nodes, .. } = rollout.plan.hosts.iter().find(has_failing_node)?;
    let failing: Vec<&NodeSpec> = nodes.iter().filter(is_failing).collect();

    let input = GateInput { hosts: std::slice::from_ref(host), overrides: &[], ..input };
    let remedy = match ensure_dispensable(&input, host, &refusing) {
        Ok(()) => describe_stop(&input, host, &failing),
        Err(why) => format!("point them at other nodes. This one must stay up: {why}"),
    };

    let names: Vec<&str> = failing.iter().map(|node| node.alias.as_str()).collect();
    let evidence = "clients do not leave it while it runs";
    Some(Reason::new(Code::ClientsAffected, names.join(", "), evidence, remedy))
}

/// Checks that the cluster can serve without `host`. The error says why it cannot.
fn ensure_dispensable(
    input: &GateInput<'_>,
    host: &HostId,
    refusing_writes: &BTreeSet<NodeAlias>,
) -> Result<(), String> {
    if let Some(why) = gates::failures(&gates::evaluate_gates(GATES, input)).into_iter().next() {
        return Err(format!("{}: {}", why.subject, why.evidence));
    }

    // The check `serving-elsewhere` passes for any host that serves nobody, so look for a working
    // data node on another host here.
    let host_nodes = input.nodes_of(host).map_err(|why| why.evidence)?;
    let can_take_over = |node: &serving::ProbedNode<'_>| {
        node.role == NodeRole::DataNode
            && node.now.serves()
            && !host_nodes.contains(node.alias)
            && !refusing_writes.contains(node.alias)
    };
    if serving::probed_nodes(input).unwrap_or_default().iter().any(can_take_over) {
        return Ok(());
    }
    Err("no data node of another host is known to work".to_owned())
}

/// Tells the operator how to stop `nodes` by hand, and what the consequences are.
fn describe_stop(input: &GateInput<'_>, host: &HostId, nodes: &[&NodeSpec]) -> String {
    let sites: Vec<String> =
        nodes.iter().map(|it| format!("\"{}:{}\"", it.address, it.port)).collect();
    let call = format!("stopDataNode([{}])", sites.join(","));
    let mut parts =
        vec![format!("`{call}` on the leading DolphinDB controller makes them fail over")];

    let stopped = [nodes.iter().map(|node| node.alias.clone()).collect::<BTreeSet<_>>()];
    let alive = input.live_nodes().unwrap_or_default();
    let copies = input.chunks().ok().and_then(|chunks| {
        chunks.min_surviving_replicas(|node| alive.contains(node), &stopped).pop()?
    });
    if let Some(copies) = copies.filter(|_| nodes.iter().any(|it| it.role == NodeRole::DataNode)) {
        parts.push(format!(
            "some chunks then have only {copies} of their copies, and DolphinDB may copy them to \
             other hosts"
        ));
    }

    let memory = input.host_facts(host).into_iter().flat_map(|facts| facts.known_memory());
    let consent = input.rollout.and_then(|it| it.plan.expected_back.as_ref());
    let lost = memory
        .filter(|it| !is_expected(it, consent) || it.has_unpersisted_rows())
        .filter(|it| nodes.iter().any(|node| node.alias == it.node));
    let lost: Vec<String> = lost.map(|object| object.loss_name()).collect();
    if !lost.is_empty() {
        parts.push(format!("the stop loses `{}`", lost.join(", ")));
    }

    parts.push("`datanodeRestartInterval` or systemd may start the node again".to_owned());
    parts.join("; ")
}
