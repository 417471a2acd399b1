//! What was requested for a cluster, and which restarts remain. Both are derived from its rollouts.

use std::cmp::Reverse;

use grayfin_types::{ClusterId, HostId};

use crate::state::{HostRun, Rollout, State};

/// The cluster's rollouts, without turns and ended isolations: they change nothing that was requested.
pub(crate) fn rollouts_of<'a>(
    state: &'a State,
    cluster: &ClusterId,
) -> impl Iterator<Item = &'a Rollout> {
    let rollouts = state.rollouts.values();
    let rollouts = rollouts.filter(|it| !it.plan.kind().is_isolation() || !it.state.is_final());
    rollouts.filter(move |it| it.cluster == *cluster && it.plan.kind().controls_nodes())
}

/// The rollouts that planned to stop a healthy host. Repairs only serve them.
fn requests<'a>(state: &'a State, cluster: &ClusterId) -> impl Iterator<Item = &'a Rollout> {
    rollouts_of(state, cluster).filter(|Rollout { plan, .. }| {
        plan.hosts.iter().any(|it| !it.already_done && !plan.failed_hosts.contains(&it.host))
    })
}

/// The newest of the [`requests`].
pub(crate) fn requested_rollout<'a>(state: &'a State, cluster: &ClusterId) -> Option<&'a Rollout> {
    requests(state, cluster).max_by_key(|it| it.started_ms)
}

/// The restarts since the last other request. One that has begun stays open beside a narrower one.
fn requested_restarts<'a>(state: &'a State, cluster: &ClusterId) -> Vec<&'a Rollout> {
    let mut newest_first = Vec::from_iter(requests(state, cluster));
    newest_first.sort_by_key(|it| Reverse(it.started_ms));

    let open_requests =
        newest_first.into_iter().enumerate().filter(|(age, it)| *age == 0 || it.has_begun());
    open_requests.map(|(_, it)| it).take_while(|it| it.plan.kind().is_restart()).collect()
}

/// Whether a restart was to take a host, and no rollout has started it since.
fn is_due(state: &State, restart: &Rollout, host: &HostId) -> bool {
    let is_restarted = |run: &HostRun| run.started_ms.is_some() && run.is_upgraded();
    let mut later_rollouts =
        rollouts_of(state, &restart.cluster).filter(|it| it.started_ms >= restart.started_ms);
    restart.plan.host(host).is_some_and(|it| !it.already_done)
        && !later_rollouts.any(|it| it.host(host).is_some_and(is_restarted))
}

pub(crate) fn unrestarted_hosts(state: &State, cluster: &ClusterId) -> Vec<HostId> {
    let restarts = requested_restarts(state, cluster);
    let hosts = state.hosts_of(cluster).map(|it| &it.host);
    hosts.filter(|host| restarts.iter().any(|it| is_due(state, it, host))).cloned().collect()
}

/// The newest restart of which hosts remain. They get its precautions.
pub(crate) fn restart_to_finish<'a>(state: &'a State, cluster: &ClusterId) -> Option<&'a Rollout> {
    requested_restarts(state, cluster).into_iter().find(|it| has_hosts_left(state, it))
}

fn has_hosts_left(state: &State, restart: &Rollout) -> bool {
    state.hosts_of(&restart.cluster).any(|it| is_due(state, restart, &it.host))
}

/// Whether a restart has begun, and hosts of it remain.
pub(crate) fn is_restart_unfinished(state: &State, cluster: &ClusterId) -> bool {
    requested_restarts(state, cluster).iter().any(|it| it.has_begun() && has_hosts_left(state, it))
}
