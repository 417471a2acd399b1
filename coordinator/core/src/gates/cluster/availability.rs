//! The checks of S4: what must stay alive while a host is down. They have no override, except the
//! one about new partitions.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    Code, DdbVersion, HostId, NodeAlias, Remedy,
    cluster::{ClusterNode, DataNodeShortage, LaggingMember, Placement, PlannedStop, ReplicaLoss},
    host::HostFacts,
    ids::NodeRole,
    known_problems::{ReleaseNote, controller_sigterm_fault},
    reason::{Observed, Reason},
};

use crate::gates::{Findings, Gate, GateInput, GatePhase, GateResult};

pub(in crate::gates) fn leader_clear(input: &GateInput<'_>) -> GateResult {
    input.leader().map(|_| Findings::default())
}

/// Returns the hosts that would go down, each with its nodes. A host whose nodes are unknown adds a
/// wait to `verdict`.
fn outage_hosts<'a>(
    input: &GateInput<'a>,
    findings: &mut Findings,
) -> Vec<(&'a HostId, BTreeSet<NodeAlias>)> {
    let mut hosts = Vec::new();
    for host in input.hosts_going_down() {
        match input.nodes_of(host) {
            Ok(host_nodes) => hosts.push((host, host_nodes)),
            Err(why) => findings.wait(why),
        }
    }
    hosts
}

/// DolphinDB's controllers alive now, minus this host's, are a majority of all configured.
pub(in crate::gates) fn controller_quorum(input: &GateInput<'_>) -> GateResult {
    let controllers = input.controllers()?;
    let alive = input.live_nodes()?;
    let down: Vec<String> =
        controllers.iter().filter(|c| !alive.contains(*c)).map(|c| format!("`{c}`")).collect();

    let mut findings = Findings::default();
    for (host, host_nodes) in outage_hosts(input, &mut findings) {
        let margin =
            PlannedStop { up: &alive, stopping_nodes: &host_nodes }.controller_margin(&controllers);
        if margin.enough {
            continue;
        }

        let stay = margin.stay;
        let needed = (margin.of / 2).saturating_add(1);
        let down_summary = if down.is_empty() {
            "all are up now".to_owned()
        } else {
            format!("not up now: {}", down.join(", "))
        };
        let evidence = format!(
            "with `{host}` down, {stay} of {} DolphinDB controllers would be up, and {needed} are \
             needed ({down_summary})",
            controllers.len()
        );

        // Even with every controller up, the other hosts would have too few.
        let is_structural =
            controllers.iter().filter(|c| !host_nodes.contains(*c)).count() < needed;
        let remedy = if is_structural {
            "a rolling upgrade needs DolphinDB controllers on at least three hosts: add some, or \
             plan an outage with `grayfin help outage.md`"
        } else if !input.state.dead_nodes(input.cluster).is_disjoint(&controllers) {
            crate::advice::dead_hosts::REPLACE_REMEDY
        } else {
            "start the DolphinDB controllers that do not answer; this has no override"
        };

        let why = Reason::new(Code::QuorumAtRisk, host.to_string(), evidence, remedy);
        if is_structural { findings.block(why) } else { findings.block_at_start(input, why) }
    }
    Ok(findings)
}

/// Every streaming and MVCC Raft group keeps a majority of its configured members.
pub(in crate::gates) fn raft_groups(input: &GateInput<'_>) -> GateResult {
    let groups =
        input.require_known(&input.cluster_facts()?.raft_groups, "the list of Raft groups")?;
    let alive = input.live_nodes()?;

    let mut findings = Findings::default();
    for (host, host_nodes) in outage_hosts(input, &mut findings) {
        for group in groups {
            let margin =
                PlannedStop { up: &alive, stopping_nodes: &host_nodes }.raft_group_margin(group);
            if !margin.enough {
                let why = Reason::new(
                    Code::GroupAtRisk,
                    format!("{} group {}", group.kind, group.id),
                    format!(
                        "with `{host}` down, {} of its {} members would be up; a majority is \
                         needed",
                        margin.stay, margin.of
                    ),
                    "start the members that are down, or move members to other hosts; this has no \
                     override",
                );
                findings.block_at_start(input, why);
            }
        }
    }
    Ok(findings)
}

/// Every running member of a Raft group of data nodes has what its leader had when it was queried.
/// Where DolphinDB does not report that, the plan says so.
pub(in crate::gates) fn groups_caught_up(input: &GateInput<'_>) -> GateResult {
    let facts = input.cluster_facts()?;
    let groups = input.require_known(&facts.raft_groups, "the list of Raft groups")?;

    let alive = input.live_nodes()?;
    // The failed members of the next host go down with it anyway.
    let host_nodes = input.host().map(|host| input.nodes_of(host)).transpose()?.unwrap_or_default();
    let leaving = &input.unstable_nodes() & &host_nodes;

    let mut findings = Findings::default();
    for progress in &facts.group_progress {
        let group =
            groups.iter().find(|group| (&group.kind, &group.id) == (&progress.kind, &progress.id));
        let members = group.map_or(&[][..], |group| &group.members);
        let live_count = members.iter().filter(|member| alive.contains(*member)).count();
        if live_count <= members.len() / 2 {
            // Without a quorum it can have no leader; the majority check reports that.
            continue;
        }

        let name = format!("{} group {}", progress.kind, progress.id);
        let mut wait = |evidence: String| {
            let remedy = Remedy::automatic("it catches up automatically").then(
                "if this stays, see the node's log. \
                          `--override groups-caught-up=REASON` does not wait: then writes to the \
                          group's tables can stop while a host is down",
            );
            findings.wait(Reason::new(Code::GroupBehind, name.clone(), evidence, remedy));
        };
        if progress.leader == Observed::Known(None) {
            wait("it has no leader now".to_owned());
            continue;
        }

        let not_following = progress.apart.iter();
        for member in not_following.filter(|it| alive.contains(*it) && !leaving.contains(*it)) {
            wait(format!("`{member}` runs, and does not say that it follows the group's leader"));
        }
        for LaggingMember { node, table, has, needs } in
            progress.behind.known().into_iter().flatten().filter(|it| !leaving.contains(&it.node))
        {
            wait(match has {
                Some(has) => format!(
                    "`{node}` has the group's log up to {has} in table `{table}`; the leader had \
                     {needs} when it was asked"
                ),
                None => format!("`{node}` does not have table `{table}` yet"),
            });
        }
    }
    Ok(findings)
}

/// Every chunk keeps a current, uncorrupted replica on a live node of another host. A host on which
/// nothing runs is exempt: stopping it loses nothing, and its upgrade may bring a missing replica
/// back. It is not exempt in a rollback, which could damage that replica.
pub(in crate::gates) fn replica_elsewhere(input: &GateInput<'_>) -> GateResult {
    let chunks = input.chunks()?;
    let alive = input.live_nodes()?;
    // A chunk without a placement would go unchecked below, and might lose its last replica.
    let placed = chunks.placed_count();
    if placed != chunks.total {
        return Err(input.unknown_fact(
            "the placement of the chunks",
            &format!("{} chunks were counted, {placed} were placed", chunks.total),
        ));
    }

    let mut findings = Findings::default();
    // A host under repair may hold a last copy, so it is exempt only if `nodes-up` is overridden.
    let may_lose_replicas = |(host, host_nodes): &(&HostId, BTreeSet<NodeAlias>)| {
        let exited = input.exited_nodes(host);
        host_nodes.is_empty()
            || input.kind.is_rollback()
            || repair_needs_consent(input, host)
            || host_nodes.iter().any(|node| !exited.contains_key(node))
    };

    let (hosts, nodes): (Vec<&HostId>, Vec<BTreeSet<NodeAlias>>) =
        outage_hosts(input, &mut findings).into_iter().filter(may_lose_replicas).unzip();
    let losses = chunks.replica_losses(|node| alive.contains(node), &nodes);
    for (host, loss) in hosts.into_iter().zip(losses) {
        let remedy = last_replica_remedy(input, host, &alive, &loss);
        for placement in loss.lost {
            findings.block_at_start(input, last_replica_reason(host, placement, &remedy));
        }
        findings.add_omitted(loss.more);

        if let Some(group) = loss.unsure {
            let why = format!(
                "{} chunk(s) like `{}` had current replicas at {} address(es) when they were \
                 counted; with `{host}` down, and the nodes that went down since, there may be \
                 none",
                group.chunks, group.example, group.addresses
            );
            findings.wait(input.unknown_fact("where some chunks are stored", &why));
        }
    }
    Ok(findings)
}

/// Whether an operator may stop the remaining nodes of a host whose data nodes have exited. Every
/// replica that would be lost with it must be down already, and the other hosts must keep their
/// quorums. Never while a host agent is stopping nodes itself.
fn can_stop_remaining(
    input: &GateInput<'_>,
    host: &HostId,
    alive: &BTreeSet<NodeAlias>,
    loss: &ReplicaLoss<'_>,
) -> bool {
    let is_already_down =
        |lost: &&Placement| !lost.current_on.iter().any(|node| alive.contains(node));
    matches!(input.phase, GatePhase::Start | GatePhase::Grant)
        && input.has_exited_data_nodes(host)
        && loss.more == 0
        && loss.unsure.is_none()
        && loss.lost.iter().all(is_already_down)
        && Gate::ControllerQuorum.evaluate(input).is_pass()
        && Gate::RaftGroups.evaluate(input).is_pass()
}

/// Whether some chunks have no current replica on a running node.
pub(crate) fn has_unavailable_chunks(input: &GateInput<'_>) -> bool {
    let (Ok(chunks), Ok(alive)) = (input.chunks(), input.live_nodes()) else { return false };
    let is_up = |node: &NodeAlias| alive.contains(node);
    let mut others = chunks.others.iter().flat_map(|others| &others.groups);
    chunks.placements.iter().any(|placement| !placement.current_on.iter().any(is_up))
        || others.any(|group| group.replicas == 0)
}

/// The warning for upgrading a host that may have the only current replicas of some chunks.
pub(crate) fn last_copy_warning(input: &GateInput<'_>, host: &HostId) -> String {
    format!(
        "Some chunks have no current copy on a running node, and `{host}` may have the only one. \
         Once {} has started there, there is no rollback",
        input.target
    )
}

/// Whether a host is under repair, and the operator has not overridden `nodes-up`.
fn repair_needs_consent(input: &GateInput<'_>, host: &HostId) -> bool {
    input.is_repair(host) && !input.is_overridden(Gate::NodesUp)
}

/// Describes chunks that would have no current replica on a live node while `host` is down.
fn last_replica_reason(host: &HostId, placement: &Placement, remedy: &str) -> Reason {
    let holders: Vec<_> = placement.current_on.iter().map(|n| format!("`{n}`")).collect();
    let holders = if holders.is_empty() { "no node".to_owned() } else { holders.join(", ") };
    let evidence = format!(
        "{} chunk(s) like this one have current replicas on {holders} only: with `{host}` down, \
         no live node would have one",
        placement.chunks
    );
    Reason::new(Code::ReplicaAtRisk, placement.example.clone(), evidence, remedy)
}

/// What the operator can do about the chunks that stopping `host` would leave without a replica.
fn last_replica_remedy(
    input: &GateInput<'_>,
    host: &HostId,
    alive: &BTreeSet<NodeAlias>,
    loss: &ReplicaLoss<'_>,
) -> String {
    let can_stop = can_stop_remaining(input, host, alive, loss);
    if input.kind.is_rollback() && input.has_exited_data_nodes(host) {
        return format!(
            "start the data nodes that are down, or upgrade to a version with the fix. A rollback \
             could damage the only copy on `{host}`, so this has no override"
        );
    }
    if can_stop && repair_needs_consent(input, host) {
        let commands = input.override_commands(Gate::NodesUp);
        let warning = last_copy_warning(input, host);
        return format!(
            "start the data nodes that are down. If only this rollout can start those of \
             `{host}`, end all its nodes, then {commands}. {warning}"
        );
    }

    let mut remedy = "copy a replica to another host (`copyReplicas`), or start the data nodes \
                      that are down; this has no override"
        .to_owned();
    if can_stop {
        remedy.push_str(&format!(
            ". If those of `{host}` cannot start before it is upgraded, end its other nodes too: \
             then this check passes for it, and `{}` says how it is upgraded next",
            Gate::NodesUp.name()
        ));
    }
    remedy
}

/// Enough data nodes stay up for new partitions: as many as the replication factor, and on as many
/// hosts if replicas must be on different ones.
pub(in crate::gates) fn partition_capacity(input: &GateInput<'_>) -> GateResult {
    let facts = input.cluster_facts()?;
    let factor = *input.require_known(&facts.replication_factor, "dfsReplicationFactor")?;
    let level = *input.require_known(&facts.reliability_level, "dfsReplicaReliabilityLevel")?;
    let nodes = input.nodes()?;
    let alive = input.live_nodes()?;
    let owners: BTreeMap<NodeAlias, HostId> = input.node_owners();
    let location_of = |node: &ClusterNode| {
        let host = owners.get(&node.spec.alias).map(ToString::to_string);
        host.unwrap_or_else(|| node.spec.address.clone())
    };

    let mut findings = Findings::default();
    for host in input.hosts_going_down() {
        let host_nodes = input.nodes_of(host)?;
        let stop = PlannedStop { up: &alive, stopping_nodes: &host_nodes };
        for DataNodeShortage { stay, what, zone, needed } in
            stop.data_node_shortages(facts, nodes, (factor, level), location_of)
        {
            let why = Reason::new(
                Code::PartitionCapacity,
                host.to_string(),
                format!(
                    "{stay} {what} would stay{zone} while `{host}` is down; a new partition needs \
                     {needed} (dfsReplicationFactor)"
                ),
                "new partitions cannot be made meanwhile, and writes to existing ones may fail \
                 too: `--override partition-capacity=REASON` accepts that",
            );
            findings.block_at_start(input, why);
        }
    }
    Ok(findings)
}

/// The release note by which a DolphinDB controller of a cluster with several keeps running after
/// SIGTERM; `None` if it exits. If `lanCluster` is unknown, either value counts.
fn sigterm_problem(
    version: &DdbVersion,
    lan_cluster: Option<bool>,
) -> Option<&'static ReleaseNote> {
    let fault_with = |lan: bool| {
        let get_setting = |key: &str| (key == "lanCluster").then(|| u8::from(lan).to_string());
        controller_sigterm_fault(version, &get_setting)
    };
    lan_cluster.map_or_else(|| fault_with(true).or_else(|| fault_with(false)), fault_with)
}

/// Returns a host's controllers that may not exit on SIGTERM, with the reason.
fn controllers_ignoring_sigterm(facts: &HostFacts) -> impl Iterator<Item = (&NodeAlias, String)> {
    let controllers = facts.nodes.iter().filter(|node| node.spec.role == NodeRole::Controller);
    controllers.filter_map(|node| {
        let version = node.version.known()?;
        let effect = &sigterm_problem(version, node.lan_cluster)?.effect;
        let why = format!(
            "a controller of {version} does not end on SIGTERM; the release notes say: {effect}"
        );
        Some((&node.spec.alias, why))
    })
}

/// Names every controller that has to be killed, unless an operator allowed that.
pub(in crate::gates) fn controllers_end(input: &GateInput<'_>) -> GateResult {
    let mut findings = Findings::default();
    if input.policy.allow_kill {
        return Ok(findings);
    }
    for host in input.hosts {
        // Without facts, `facts-fresh` holds the rollout back.
        for (alias, why) in
            input.host_facts(host).ok().into_iter().flat_map(controllers_ignoring_sigterm)
        {
            findings.block(Reason::new(
                Code::StopFailed,
                alias.to_string(),
                why,
                "`--override controllers-end=REASON` allows SIGKILL for exactly the controllers \
                 named here; the others keep their replicas of its metadata",
            ));
        }
    }
    Ok(findings)
}

/// A host's controllers that an operator allowed to be killed, by overriding `controllers-end`.
pub(crate) fn killable_controllers(input: &GateInput<'_>, host: &HostId) -> Vec<NodeAlias> {
    let gate = Gate::ControllersEnd.name();
    let observed = input.view.facts(host, input.cluster);
    let facts = observed.filter(|_| input.is_overridden(gate));
    facts
        .into_iter()
        .flat_map(|observed| controllers_ignoring_sigterm(&observed.value))
        .map(|(alias, _)| alias.clone())
        .collect()
}
