//! Whether the operator may stop a node that fails queries or writes. Clients fail over only when
//! it is down.
//!
//! The advice holds only while its facts are fresh, so it is in no event and no notification.

use std::collections::BTreeSet;

use grayfin_types::{
    Code, HostId, NodeAlias, host::NodeSpec, ids::NodeRole, plan::HostPlan, reason::Reason,
    start_command::isolate_command,
};

use crate::{
    gates::{self, Gate, GateInput, GatePhase, new_version::serving},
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
        Ok(()) => {
            format!("`{}` stops it, so that they fail over", isolate_command(&rollout.cluster))
        }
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
