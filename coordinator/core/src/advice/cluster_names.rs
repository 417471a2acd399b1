//! Warns of windows, freezes and history that a renamed cluster would lose.

use std::collections::BTreeSet;

use grayfin_types::{
    ClusterId, HostId,
    text::{join_names, pluralize, quoted},
};

use crate::{
    advice::data_loss,
    state::{State, commands::Cmd, joining::JoinCmd, upgrades::controller_addresses},
    view::View,
};

/// Finds the names whose hosts report a controller of the earlier cluster.
pub(crate) fn returned_clusters(state: &State, view: &View) -> Vec<Cmd> {
    let matching_records = state.detached_upgrades.iter().filter(|(cluster, record)| {
        // A new host may have the name of one that has left, whose last facts are still known.
        let facts = state.hosts_of(cluster).filter_map(|registration| {
            let facts = &view.facts(&registration.host, cluster)?.value;
            (facts.agent_status.generation == registration.generation).then_some(facts)
        });
        let nodes = facts.flat_map(|it| &it.nodes).map(|it| &it.spec);
        !controller_addresses(nodes).is_disjoint(&record.controllers)
    });
    matching_records
        .map(|(cluster, _)| Cmd::Join(JoinCmd::ClusterReturned { cluster: cluster.clone() }))
        .collect()
}

/// Warns of the limits and the history that are lost if a known host joins under new cluster names.
pub fn rename_warnings(
    state: &State,
    host: &HostId,
    clusters: &BTreeSet<ClusterId>,
    wall_ms: u64,
) -> Vec<String> {
    let registered = state.hosts.get(host).into_iter().flat_map(|it| &it.clusters);
    let former = state.joining.hosts.get(host).into_iter().flat_map(|it| &it.former_clusters);
    let previous_clusters: BTreeSet<ClusterId> = registered.chain(former).cloned().collect();

    let mut warnings = Vec::new();
    for old in previous_clusters.difference(clusters) {
        for new in clusters.difference(&previous_clusters) {
            warnings.extend(rename_warning(state, old, new, wall_ms));
        }
    }
    warnings
}

/// Says what a cluster loses if it is renamed from `old` to `new`; `None` if it loses nothing.
fn rename_warning(state: &State, old: &ClusterId, new: &ClusterId, wall_ms: u64) -> Option<String> {
    let limits = lost_limits(state, old, new, wall_ms);
    let history = lost_history(state, old);
    if limits.is_empty() && history.is_empty() {
        return None;
    }

    let mut lines =
        vec![format!("This host was in `{old}`. If `{new}` is the same cluster, it loses:")];
    lines.extend(limits.iter().chain(&history).map(|loss| format!("  {loss}")));
    if !limits.is_empty() {
        lines.push(format!(
            "To keep windows, freezes and partners, give `{new}` the settings of `{old}`: \
                     `grayfin fleet apply FILE`"
        ));
    }
    if !history.is_empty() {
        lines.push(format!("The history stays with the name `{old}`"));
    }
    Some(lines.join("\n"))
}

/// Lists the maintenance windows, freezes and partners that `old` has and `new` lacks.
fn lost_limits(state: &State, old: &ClusterId, new: &ClusterId, wall_ms: u64) -> Vec<String> {
    let fleet = &state.fleet;
    let windows = |cluster| {
        fleet.settings().and_then(|it| it.clusters.get(cluster)).map_or(&[][..], |it| &it.windows)
    };
    let mut losses = Vec::new();
    for window in windows(old).iter().filter(|it| !windows(new).contains(it)) {
        losses.push(format!(
            "the maintenance window at {time} ({zone})",
            time = window.start,
            zone = window.zone
        ));
    }

    for freeze in fleet.freezes_of(old).filter(|it| it.until_ms > wall_ms) {
        if fleet.freezes_of(new).all(|it| it.id != freeze.id) {
            losses.push(format!(
                "freeze {id}, for {reason}",
                id = freeze.id,
                reason = quoted(&freeze.reason)
            ));
        }
    }

    let partners = join_names(
        fleet.partners(old).filter(|partner| fleet.partners(new).all(|it| it != *partner)),
    );
    if !partners.is_empty() {
        losses.push(format!("its partners `{partners}`"));
    }
    losses
}

fn lost_history(state: &State, old: &ClusterId) -> Vec<String> {
    let rollout_count = state.rollouts.values().filter(|it| it.cluster == *old).count();
    let failed_versions = join_names(state.failed_versions(old).iter().map(|it| &it.version));
    let failed_hosts = join_names(state.failed_hosts(old).map(|it| &it.failure.host));

    let mut losses = Vec::new();
    if rollout_count > 0 {
        losses.push(format!("the record of {count}", count = pluralize(rollout_count, "rollout")));
    }
    if let Some(record) = state.upgrade_record(old) {
        losses.push(format!("its rollback target, {version}", version = record.previous));
    }
    if !failed_versions.is_empty() {
        losses.push(format!("the record of its failed versions, `{failed_versions}`"));
    }
    if !failed_hosts.is_empty() {
        losses.push(format!("the record of its failed hosts, `{failed_hosts}`"));
    }
    if data_loss::blocking_losses(state, old).next().is_some() {
        losses.push("the record of its lost rows".to_owned());
    }
    losses
}
