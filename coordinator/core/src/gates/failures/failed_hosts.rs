//! The check that a failed host goes first, in every kind of rollout (S7).

use std::collections::BTreeSet;

use grayfin_types::{Code, HostId, NodeAlias, ids::NodeRole, reason::Reason};

use crate::{
    advice::failures::{describe_host, repair_remedy},
    gates::{self, Findings, Gate, GateInput, GateResult, failures::clearing_checks},
    state::{FailedHost, Failure, code_policy::code_policy},
};

/// What must hold while a host is down (S4).
const AVAILABILITY: [Gate; 5] = [
    Gate::ControllerQuorum,
    Gate::RaftGroups,
    Gate::ReplicaElsewhere,
    Gate::PartitionCapacity,
    Gate::ServingElsewhere,
];

/// Failed hosts are repaired before a healthy host is stopped.
pub(in crate::gates) fn failed_hosts_first(input: &GateInput<'_>) -> GateResult {
    let mut result = Findings::default();
    let is_healthy = |host: &HostId| {
        !input.is_failed_host(host)
            && !input.is_repair(host)
            && input.accepted_exited_nodes(host).is_empty()
    };
    if input.hosts.iter().any(is_healthy) {
        // `holds-closed` names a host that is left down.
        let records = input.state.failed_hosts(input.cluster).filter(|it| it.left_down.is_none());
        for record in
            records.filter(|it| !is_covered(input, it) && can_be_spared(input, &it.failure.host))
        {
            result.block_at_start(input, repair_reason(input, &record.failure));
        }
    }
    Ok(result)
}

/// Whether this rollout repairs or soaks the host, or has done all for it that its checks allow.
fn is_covered(input: &GateInput<'_>, record: &FailedHost) -> bool {
    let host = &record.failure.host;
    let Some(rollout) = input.rollout else {
        return input.kind.replaces_software() || input.hosts.contains(host);
    };
    // An upgrade must be able to end mixed versions, even if it has no check that could clear the
    // host.
    let is_waived = input.kind.replaces_software()
        || clearing_checks(record).any(|gate| input.is_overridden(gate));
    // After its own failure a rollout continues only on an operator's command.
    record.failure.rollout == rollout.id
        || rollout.host(host).is_some_and(|run| !run.has_ended() || run.soaked && is_waived)
}

/// Missing facts do not make a host indispensable.
fn can_be_spared(input: &GateInput<'_>, host: &HostId) -> bool {
    let host_input = GateInput { hosts: std::slice::from_ref(host), ..*input };
    let reasons = gates::failures(&gates::evaluate_gates(AVAILABILITY, &host_input));
    let is_needed =
        |why: &Reason| code_policy(why.code).failure.is_some() || why.code == Code::LastServing;
    !reasons.iter().any(is_needed) && !had_last_serving_node(input, host)
}

/// Whether `host` had the last data node that answered queries in the last rollout. A plan may
/// have no results of its own.
fn had_last_serving_node(input: &GateInput<'_>, host: &HostId) -> bool {
    let rollouts = input.state.rollouts.values().filter(|it| it.cluster == *input.cluster);
    let last_rollout =
        rollouts.filter(|it| it.probes_after.is_some()).max_by_key(|it| it.started_ms);
    let snapshot = last_rollout.and_then(|it| it.probes_after.as_ref());
    let probes = snapshot.into_iter().flat_map(|it| it.upgraded.iter().chain(&it.old));
    let failing: BTreeSet<&NodeAlias> =
        probes.filter(|(_, results)| results.failing().is_some()).map(|(node, _)| node).collect();

    let host_nodes = input.nodes_of(host).unwrap_or_default();
    let alive = input.live_nodes().unwrap_or_default();
    let specs = input.nodes().into_iter().flatten().map(|node| &node.spec);
    let data_nodes = specs.filter(|it| it.role == NodeRole::DataNode).map(|it| &it.alias);
    let (on_host, others): (Vec<&NodeAlias>, Vec<_>) =
        data_nodes.partition(|it| host_nodes.contains(*it));
    let serves = |node: &&NodeAlias| alive.contains(*node) && !failing.contains(node);
    on_host.iter().any(serves)
        && !others.iter().any(serves)
        && others.iter().any(|node| failing.contains(node))
}

fn repair_reason(input: &GateInput<'_>, failure: &Failure) -> Reason {
    let state = input.state;
    let cluster = input.cluster;
    let host = &failure.host;
    let mut remedy = repair_remedy(state, cluster, host);
    if let Some(rollout) = input.rollout.filter(|it| it.cluster == *cluster) {
        remedy = remedy.wrap(|it| format!("`grayfin rollout abort {}`; {it}", rollout.id));
    }
    let evidence = format!(
        "it goes first, so no healthy host is stopped; {}",
        describe_host(state, cluster, failure)
    );
    Reason::new(Code::HostFailed, host.as_str(), evidence, remedy)
}
