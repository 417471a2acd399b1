//! Why a host has no session, and the one remedy that every screen gives for it. Its host agent may
//! be stopped or refused, or its machine may have joined again under another name.

use std::collections::BTreeSet;

use grayfin_types::{ClusterId, HostId, host::NodeSpec};

use crate::{
    advice::operator_actions::{declare_dead_command, start_agent_remedy},
    state::{Registration, State},
    view::{View, cluster::Topology},
};

/// Describes how a disconnected host comes back.
pub(crate) fn agent_remedy(state: &State, view: &View, host: &HostId) -> String {
    known_remedy(state, view, host).unwrap_or_else(|| start_agent_remedy(host))
}

/// The same, and how to give the host up, unless its machine is known to run.
pub(crate) fn remedy_or_declare_dead(state: &State, view: &View, host: &HostId) -> String {
    known_remedy(state, view, host).unwrap_or_else(|| {
        format!(
            "{}; only if the host is switched off for good: `{}`",
            start_agent_remedy(host),
            declare_dead_command(state, host)
        )
    })
}

fn known_remedy(state: &State, view: &View, host: &HostId) -> Option<String> {
    renamed_remedy(state, view, host).or_else(|| view.coordinator.refusals.get(host).cloned())
}

/// The remedy for a disconnected host whose nodes another host agent has now.
pub(crate) fn renamed_remedy(state: &State, view: &View, host: &HostId) -> Option<String> {
    let absent = state.hosts.get(host).filter(|it| is_absent(view, it))?;
    let successor = absent.clusters.iter().find_map(|cluster| {
        let known_nodes = own_nodes(state, view, host, cluster);
        let was_its_node = |node: &NodeSpec| match known_nodes.as_slice() {
            [] => joined_addresses(state, host).any(|address| *address == node.address),
            nodes => nodes.contains(&node),
        };
        let mut connected = state.hosts_of(cluster).filter(|it| view.is_connected(&it.host));
        connected.find(|it| last_nodes(view, &it.host, cluster).into_iter().any(was_its_node))
    })?;
    Some(format!(
        "its machine has joined again as `{}`: type `grayfin host remove {host} --reason REASON`",
        successor.host
    ))
}

/// Says how a host gets a certificate in place of one that has expired. `join_address` is that of
/// a coordinator which issues certificates.
pub fn expired_certificate_remedy(
    state: &State,
    registration: &Registration,
    join_address: Option<&str>,
) -> String {
    let Registration { host, generation, .. } = registration;
    // Joining begins a new ledger, so a locked host cannot.
    if let Some(address) = join_address.filter(|_| state.lock_in_force(host).is_none()) {
        return rejoin_remedy(address);
    }
    // A higher generation would make the host agent read-only.
    format!(
        "`grayfin pki issue --dir DIR --out {host} agent {host} --generation {generation}` makes \
         a new one, where DIR has the CA's key; put both files where `[tls]` in its agent.toml \
         names them"
    )
}

pub fn rejoin_remedy(address: &str) -> String {
    format!("run `sudo grayfin-agent join --replace {address}` there")
}

/// Refuses a machine that joins under a new name while its old one is still registered. That entry
/// would block every rollout, and declaring it dead would be untrue.
pub fn former_name_refusal(
    state: &State,
    view: &View,
    name: &HostId,
    clusters: &BTreeSet<ClusterId>,
    addresses: &[String],
) -> Option<String> {
    // Two clusters in different networks may use the same addresses.
    let (host, address) = clusters.iter().find_map(|cluster| {
        let mut absent =
            state.hosts_of(cluster).filter(|it| it.host != *name && is_absent(view, it));
        absent.find_map(|Registration { host, .. }| {
            // Its last report is newer than its join: the host may have moved since.
            let known_nodes = own_nodes(state, view, host, cluster);
            let had_address = |address: &&String| match known_nodes.as_slice() {
                [] => joined_addresses(state, host).any(|it| it == *address),
                nodes => nodes.iter().any(|it| it.address == **address),
            };
            Some((host, addresses.iter().find(had_address)?))
        })
    })?;
    Some(format!(
        "this server was `{host}`, whose nodes are at {address}. To keep that name, join with \
         `--host {host} --replace` and a token from `grayfin token create --host {host}`. For a \
         new name, first type `grayfin host remove {host} --reason REASON`"
    ))
}

/// Where a host had its nodes when it joined, as far as they are still there. After the host has
/// moved, its cluster lists other addresses, or another host has these.
pub fn confirmed_addresses(state: &State, view: &View, host: &HostId) -> BTreeSet<String> {
    let mut addresses = BTreeSet::new();
    for cluster in state.hosts.get(host).into_iter().flat_map(|it| &it.clusters) {
        let topology = Topology::from_view(state, view, cluster);
        let nodes = topology.configured.values().filter(|node| {
            topology.owners.get(&node.alias).is_none_or(|owners| owners.contains(host))
                && joined_addresses(state, host).any(|it| *it == node.address)
        });
        addresses.extend(nodes.map(|node| node.address.clone()));
    }
    addresses
}

fn is_absent(view: &View, registration: &Registration) -> bool {
    registration.declared_dead.is_none() && !view.is_connected(&registration.host)
}

/// The nodes of a host's last report, unless a copy of its machine sent that.
fn own_nodes<'a>(
    state: &State,
    view: &'a View,
    host: &HostId,
    cluster: &ClusterId,
) -> Vec<&'a NodeSpec> {
    let nodes = last_nodes(view, host, cluster);
    let confirmed = confirmed_addresses(state, view, host);
    let is_own = confirmed.is_empty() || nodes.iter().any(|it| confirmed.contains(&it.address));
    if is_own { nodes } else { Vec::new() }
}

fn last_nodes<'a>(view: &'a View, host: &HostId, cluster: &ClusterId) -> Vec<&'a NodeSpec> {
    view.hosts.get(host).map(|it| it.last_nodes(cluster)).unwrap_or_default()
}

fn joined_addresses<'a>(state: &'a State, host: &HostId) -> impl Iterator<Item = &'a String> {
    state.joining.hosts.get(host).into_iter().flat_map(|record| &record.addresses)
}
