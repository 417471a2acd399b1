//! Describes failed hosts and mixed versions, with their remedies (S7).

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    ClusterId, Code, DdbVersion, HostId, Remedy,
    plan::{PlanRequest, undo_loss_name},
    reason::Reason,
    rollout::RolloutState,
    ways_out::{halt_remedy, repair_command},
};

use crate::{
    advice::{operator_actions::upgrade_request, rollback},
    state::{FailedHost, Failure, HostRun, Rollout, State},
    view::View,
};

/// Describes a failed host, and the ways to clear it.
pub fn host_reason(state: &State, cluster: &ClusterId, failure: &Failure) -> Reason {
    let host = &failure.host;
    let id = &failure.rollout;
    let remedy = match state.rollouts.get(id) {
        Some(rollout) if !rollout.state.is_final() => {
            format!("`grayfin explain {id}` says what it waits for").into()
        }
        _ if state.is_left_down(cluster, host) => return left_down_reason(state, cluster, failure),
        _ => repair_remedy(state, cluster, host),
    };
    Reason::new(Code::HostFailed, host.as_str(), describe_host(state, cluster, failure), remedy)
}

/// Quotes every entry of a failure's host.
pub(crate) fn describe_host(state: &State, cluster: &ClusterId, failure: &Failure) -> String {
    state
        .failed_host(cluster, &failure.host)
        .map_or_else(|| failure.describe(), FailedHost::describe)
}

pub(crate) fn repair_remedy(state: &State, cluster: &ClusterId, host: &HostId) -> Remedy {
    let repair = repair_command(cluster);
    let target = acknowledge_target(state, cluster, host);
    let text = format!(
        "`{repair}`. Only if it is healthy: `grayfin host acknowledge {target} --reason REASON`"
    );
    Remedy::from(text).with_command(repair)
}

pub(crate) fn left_down_reason(state: &State, cluster: &ClusterId, failure: &Failure) -> Reason {
    let host = &failure.host;
    let evidence = format!(
        "it is left down, so no other host is stopped; {}",
        describe_host(state, cluster, failure)
    );
    let repair = repair_command(cluster);
    let target = acknowledge_target(state, cluster, host);
    let remedy = format!(
        "`{repair}`. Only if another host must go first: `grayfin host acknowledge {target} \
         --reason REASON`"
    );
    Reason::new(
        Code::HostLeftDown,
        host.as_str(),
        evidence,
        Remedy::from(remedy).with_command(repair),
    )
}

/// How `host acknowledge` names a host, so that it clears nothing in the other clusters of its
/// machine.
pub(crate) fn acknowledge_target(state: &State, cluster: &ClusterId, host: &HostId) -> String {
    if shares_machine(state, host) { format!("{cluster}/{host}") } else { host.to_string() }
}

pub(crate) fn shares_machine(state: &State, host: &HostId) -> bool {
    state.hosts.get(host).is_some_and(|it| it.clusters.len() > 1)
}

/// The hosts that have failed in a rollout, and are not cleared yet.
pub fn open_failures(state: &State, rollout: &Rollout) -> Vec<Reason> {
    let failures = state.failed_hosts(&rollout.cluster).map(|it| &it.failure);
    let rollout_failures = failures.filter(|failure| failure.rollout == rollout.id);
    rollout_failures.map(|failure| host_reason(state, &rollout.cluster, failure)).collect()
}

/// Describes a cluster whose hosts have different versions while no upgrade is under way.
pub fn mixed_versions(state: &State, view: &View, cluster: &ClusterId) -> Option<Reason> {
    let mut hosts_by_version: BTreeMap<&DdbVersion, BTreeSet<&str>> = BTreeMap::new();
    for host in state.hosts_of(cluster).map(|it| &it.host) {
        let Some(facts) = view.facts(host, cluster).map(|it| &it.value) else { continue };
        for node in &facts.nodes {
            let Some(version) = node.version.known().or_else(|| facts.installed.known()) else {
                continue;
            };
            let equivalent =
                hosts_by_version.keys().copied().find(|it| it.has_same_numbers(version));
            hosts_by_version
                .entry(equivalent.unwrap_or(version))
                .or_default()
                .insert(host.as_str());
        }
    }

    if hosts_by_version.len() < 2
        || state.active_rollout(cluster).is_some_and(|it| it.plan.kind().replaces_software())
    {
        return None;
    }

    let (newest, _) = hosts_by_version.last_key_value()?;
    let remedy = finish_upgrade_remedy(state, view, cluster, newest);
    let groups = hosts_by_version
        .into_iter()
        .map(|(version, hosts)| format!("{version} ({})", Vec::from_iter(hosts).join(", ")));
    let evidence =
        format!("its hosts run different versions: {}", groups.collect::<Vec<_>>().join("; "));
    Some(Reason::new(Code::UpgradeUnfinished, cluster.as_str(), evidence, remedy))
}

/// Says how to bring a cluster with mixed versions to one version. `newest` is the highest of them.
pub(crate) fn finish_upgrade_remedy(
    state: &State,
    view: &View,
    cluster: &ClusterId,
    newest: &DdbVersion,
) -> Remedy {
    if state.has_failed_hosts(cluster) {
        let command = repair_command(cluster);
        return Remedy::from(format!("repair the failed host first: `{command}`"))
            .with_command(command);
    }

    let latest = state
        .rollouts
        .values()
        .filter(|it| it.cluster == *cluster && it.plan.kind().replaces_software() && it.has_begun())
        .max_by_key(|it| it.started_ms);
    if let Some(rollout) = latest
        && rollout.plan.kind().is_rollback()
        && rollout.state != RolloutState::Succeeded
        && !rollback::has_failed(state, rollout)
    {
        let command = accept_lost_undos(state, view, rollout.repeat_request()).start_command();
        return format!("finish the rollback first: `{command}`").into();
    }

    // Only the ways out know whether the version is still suspect.
    if state.failed_version(cluster, newest).is_some() {
        return halt_remedy(cluster)
            .wrap(|it| format!("{newest} has failed in this cluster, so {it}"));
    }
    let request = upgrade_request(state, cluster, newest);
    format!(
        "finish the upgrade first: `{}`",
        accept_lost_undos(state, view, request).start_command()
    )
    .into()
}

/// Adds the consent for each host of the request whose files were replaced.
pub(crate) fn accept_lost_undos(
    state: &State,
    view: &View,
    mut request: PlanRequest,
) -> PlanRequest {
    for host in state.hosts_of(&request.cluster).map(|it| &it.host) {
        let name = undo_loss_name(host);
        let is_in_request = request.repair.is_empty() || request.repair.contains(host);
        if is_in_request
            && view.facts(host, &request.cluster).is_some_and(|it| it.value.has_software_drift())
            && !request.accept_losses.contains(&name)
        {
            request.accept_losses.push(name);
        }
    }
    request
}

/// Whether a host has passed a soak since its last start in these upgrades, which are sorted newest
/// first.
pub(crate) fn has_soaked(upgrades: &[&Rollout], host: &HostId) -> bool {
    let mut runs = upgrades.iter().filter_map(|rollout| rollout.host(host));
    runs.find(|run| run.soaked || run.started_ms.is_some()).is_some_and(|run| run.soaked)
}

/// The rollout that started a host last, if it ended before the host had passed its soak.
pub(crate) fn unfinished_soak<'a>(
    state: &'a State,
    cluster: &ClusterId,
    host: &HostId,
) -> Option<&'a Rollout> {
    let has_judged = |run: &HostRun| run.soaked || run.has_started_target();
    let rollouts =
        state.rollouts.values().filter(|it| it.cluster == *cluster && it.records_soaks());
    let latest =
        rollouts.filter(|it| it.host(host).is_some_and(has_judged)).max_by_key(|it| it.started_ms);
    latest.filter(|it| it.host(host).is_some_and(|run| !run.soaked))
}

/// Whether the soak after a host's upgrade was cut short, and no operator has cleared the host.
pub(crate) fn owes_soak(state: &State, cluster: &ClusterId, host: &HostId) -> bool {
    let upgrade = unfinished_soak(state, cluster, host).filter(|it| it.plan.kind().is_upgrade());
    upgrade.and_then(|it| it.host(host)).is_some_and(|run| run.acknowledged.is_none())
}
