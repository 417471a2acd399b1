//! A machine that is gone: which nodes it leaves behind, and what DolphinDB needs before a rollout
//! can start.

use std::collections::BTreeSet;

use grayfin_types::{
    ClusterId, Code, HostId, NodeAlias, Remedy,
    ids::NodeRole,
    reason::{Observed, Reason},
    text::{join_names, quoted},
    ways_out::repair_command,
};

use crate::{
    advice::operator_actions::declare_dead_command,
    state::{NodesByCluster, Registration, Rollout, State, commands::Response},
    view::{View, cluster::Topology},
};

/// What only DolphinDB's administrator can do.
pub(crate) const REPLACE_REMEDY: &str = "replace the machine: `grayfin help GF0607`";

const REPLACE_OR_REMOVE: &str = "replace the machine, or remove its nodes from DolphinDB's \
                                 configuration: `grayfin help GF0607`";

/// The nodes that a host has had, and that no other host agent claims.
pub fn nodes_of(state: &State, view: &View, host: &HostId) -> NodesByCluster {
    let clusters =
        state.hosts.get(host).map_or_else(|| state.hosts.clusters(), |it| it.clusters.clone());
    // If nothing is remembered of it, it is enough that a single machine is unaccounted for, in a
    // single cluster.
    let is_known_cluster =
        state.hosts.get(host).is_some() || unaccounted_clusters(state, view) == 1;
    let by_cluster = clusters.into_iter().map(|cluster| {
        let nodes = nodes_in(state, view, &cluster, host, is_known_cluster);
        (cluster, nodes)
    });
    by_cluster.filter(|(_, nodes)| !nodes.is_empty()).collect()
}

/// Finds a host's nodes in a cluster by its facts, its latest plan and its addresses, without those
/// that another host claims. `is_known_cluster` says that the host is certainly in the cluster.
fn nodes_in(
    state: &State,
    view: &View,
    cluster: &ClusterId,
    host: &HostId,
    is_known_cluster: bool,
) -> BTreeSet<NodeAlias> {
    let topology = Topology::from_view(state, view, cluster);
    let reported =
        view.facts(host, cluster).into_iter().flat_map(|it| &it.value.nodes).map(|it| &it.spec);
    let rollouts =
        state.rollouts.values().filter(|it| it.cluster == *cluster && it.plan.host(host).is_some());
    let host_plan = rollouts.max_by_key(|it| it.started_ms).and_then(|it| it.plan.host(host));
    let addresses = state.joining.hosts.get(host).map(|it| &it.addresses);
    let by_address = topology
        .configured
        .values()
        .filter(|it| addresses.is_some_and(|addresses| addresses.contains(&it.address)));

    let specs = reported.chain(host_plan.into_iter().flat_map(|it| &it.nodes)).chain(by_address);
    let mut nodes: BTreeSet<NodeAlias> = specs.map(|it| it.alias.clone()).collect();
    // If every other host has reported, the nodes that nobody claims must be on this host.
    if nodes.is_empty() && is_known_cluster && topology.unheard.iter().all(|it| it == host) {
        nodes = unaccounted_nodes(state, &topology, cluster).unwrap_or_default();
    }
    nodes.retain(|node| {
        topology.owners.get(node).is_none_or(|owners| owners.iter().all(|it| it == host))
    });
    nodes
}

fn unaccounted_clusters(state: &State, view: &View) -> usize {
    let has_unaccounted = |cluster: &&ClusterId| {
        unaccounted_nodes(state, &Topology::from_view(state, view, cluster), cluster).is_some()
    };
    state.hosts.clusters().iter().filter(has_unaccounted).count()
}

/// The nodes that are neither claimed nor dead, if they are on one machine.
fn unaccounted_nodes(
    state: &State,
    topology: &Topology,
    cluster: &ClusterId,
) -> Option<BTreeSet<NodeAlias>> {
    let dead = state.dead_nodes(cluster);
    let unclaimed = || {
        topology
            .configured
            .values()
            .filter(|it| !topology.owners.contains_key(&it.alias) && !dead.contains(&it.alias))
    };
    let addresses: BTreeSet<&String> = unclaimed().map(|it| &it.address).collect();
    (addresses.len() == 1).then(|| unclaimed().map(|it| it.alias.clone()).collect())
}

/// Refuses to forget a host while DolphinDB lists one of its nodes as down: no rollout could start
/// afterwards, not even its repair. A host whose nodes all run may leave, or Grayfin could not be
/// uninstalled; `join` claims them again.
pub fn review_removal(state: &State, view: &View, host: &HostId) -> Option<Response> {
    let registration = state.hosts.get(host)?;
    let mut down_nodes = Vec::new();
    let mut has_running_node = false;
    for (cluster, nodes) in nodes_of(state, view, host) {
        let facts = view.clusters.get(&cluster).and_then(|it| it.facts.as_ref());
        let listed_nodes = facts.and_then(|it| it.value.nodes.known());
        let running =
            listed_nodes.into_iter().flatten().filter(|it| it.up).map(|it| &it.spec.alias);
        if is_being_uninstalled(state, view, &cluster, running) {
            continue;
        }

        for node in listed_nodes.into_iter().flatten().filter(|it| nodes.contains(&it.spec.alias)) {
            let is_listed_as_up = node.up;
            if is_listed_as_up || node.answers == Observed::Known(true) {
                has_running_node = true;
            } else {
                down_nodes.push(&node.spec.alias);
            }
        }
    }
    if down_nodes.is_empty() {
        return None;
    }

    let names = join_names(down_nodes);
    let why = describe_removal_refusal(state, registration, host, &names, has_running_node);
    Some(Response::refused(Code::NodeUnclaimed, why))
}

/// Says why a host cannot be removed while its nodes `names` are down, and what to do first.
fn describe_removal_refusal(
    state: &State,
    registration: &Registration,
    host: &HostId,
    names: &str,
    has_running_node: bool,
) -> String {
    if registration.declared_dead.is_some() {
        format!(
            "DolphinDB still lists `{names}`, so the host stays recorded as dead: \
             {REPLACE_OR_REMOVE}"
        )
    } else if has_running_node {
        let failed_cluster =
            registration.clusters.iter().find(|it| state.failed_host(it, host).is_some());
        let remedy = match failed_cluster {
            Some(cluster) => format!("`{}`", repair_command(cluster)),
            None => "start each node that is down, or remove it from DolphinDB's configuration"
                .to_owned(),
        };
        format!(
            "DolphinDB lists `{names}` as down, and no rollout could start without this host. \
             First: {remedy}"
        )
    } else {
        let command = declare_dead_command(state, host);
        format!(
            "DolphinDB still lists `{names}`, and no rollout could start without their host. \
             Remove them from DolphinDB's configuration first; or, once the machine is off for \
             good, `{command}`"
        )
    }
}

/// Whether Grayfin is being removed from the cluster: no host agent is connected, and a host with a
/// running node has left. The list of nodes is then never updated, so it must not block a removal.
fn is_being_uninstalled<'a>(
    state: &State,
    view: &View,
    cluster: &ClusterId,
    mut running: impl Iterator<Item = &'a NodeAlias>,
) -> bool {
    if state.hosts_of(cluster).any(|it| view.is_connected(&it.host)) {
        return false;
    }
    let claimed: BTreeSet<NodeAlias> = state
        .hosts_of(cluster)
        .flat_map(|it| nodes_in(state, view, cluster, &it.host, true))
        .collect();
    running.any(|node| !claimed.contains(node))
}

/// The way out for a site that has removed a host whose nodes are down.
pub(crate) fn removed_host_remedy(
    state: &State,
    view: &View,
    cluster: &ClusterId,
    node: &NodeAlias,
) -> Option<String> {
    let mut removed_hosts = state
        .joining
        .hosts
        .iter()
        .filter(|(host, record)| record.left && state.hosts.get(host).is_none());
    let is_known_cluster = std::cell::LazyCell::new(|| unaccounted_clusters(state, view) == 1);
    let (host, _) = removed_hosts
        .find(|(host, _)| nodes_in(state, view, cluster, host, *is_known_cluster).contains(node))?;
    let command = declare_dead_command(state, host);
    Some(format!("if it was on the removed host `{host}`, and that is off for good: `{command}`"))
}

/// How many of a cluster's controllers are not dead, and how many it has; by its newest plan that
/// has them all.
fn controller_counts(state: &State, cluster: &ClusterId) -> (usize, usize) {
    let dead = state.dead_nodes(cluster);
    let rollouts = state.rollouts.values().filter(|it| it.cluster == *cluster);
    let newest = rollouts
        .filter(|it| it.plan.nodes().any(|node| dead.contains(node)))
        .max_by_key(|it| it.started_ms);
    let nodes = newest.into_iter().flat_map(|it| &it.plan.hosts).flat_map(|it| &it.nodes);
    let controllers: Vec<_> = nodes.filter(|it| it.role == NodeRole::Controller).collect();
    (controllers.iter().filter(|it| !dead.contains(&it.alias)).count(), controllers.len())
}

/// Whether the dead controllers leave none to spare.
pub(crate) fn blocks_rollouts(state: &State, cluster: &ClusterId) -> bool {
    let (alive, total) = controller_counts(state, cluster);
    alive < total && alive.saturating_sub(1) <= total / 2
}

/// Says what is at risk since a host was declared dead.
pub(crate) fn dead_host_reason(
    state: &State,
    cluster: &ClusterId,
    host: &HostId,
) -> Option<Reason> {
    let declaration = state.hosts.get(host)?.declared_dead.as_ref()?;
    let mut parts = vec![
        format!("`{}` declared it dead: {}", declaration.by, quoted(&declaration.reason)),
        "its chunks have one copy fewer until DolphinDB has copied them, so another failure can \
         lose data"
            .to_owned(),
    ];
    let mut remedy = REPLACE_OR_REMOVE;
    if blocks_rollouts(state, cluster) {
        remedy = REPLACE_REMEDY;
        let (alive, total) = controller_counts(state, cluster);
        parts.push(format!(
            "{alive} of {total} controllers are left, so no rollout can start, and another \
             failure stops the database"
        ));
    }
    Some(Reason::new(Code::PoweredOff, host.as_str(), parts.join("; "), remedy))
}

/// Once the host of a broken lock is declared dead, the advice to do so has been followed.
pub(crate) fn update_reasons(state: &State, rollout: &Rollout, reasons: &mut [Reason]) {
    for why in
        reasons.iter_mut().filter(|why| why.code == Code::LockBroken && rollout.state.is_final())
    {
        let host = HostId::new(&*why.subject).ok();
        if let Some(dead_reason) =
            host.and_then(|host| dead_host_reason(state, &rollout.cluster, &host))
        {
            *why = dead_reason;
        } else if state.broken.iter().all(|it| it.rollout != rollout.id) {
            why.remedy = Remedy::default();
        }
    }
}
