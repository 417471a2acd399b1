//! Adds the ways out to the documents that screens, pages and the API show.

use grayfin_types::{
    ClusterId, Code,
    fleet::{ClusterState, FleetRolloutStatus},
    reason::Reason,
    rollout::{Explanation, HostLine, RolloutState, RolloutStatus},
    status_view::{OperatorAction, StatusView},
    ways_out::{WayKind, WaysOut, WaysRequest, repair_command},
};

use crate::{
    state::{Rollout, State},
    view::View,
    ways_out::{find, last_rollout},
};

/// Each takes a few plans, so a list of a whole fleet has them only for so many clusters.
const CLUSTERS_MAX: usize = 5;

/// The ways out as screens show them.
pub fn for_cluster(
    state: &State,
    view: &View,
    cluster: &ClusterId,
    now_ms: u64,
) -> Option<WaysOut> {
    let mut found = find(state, view, &WaysRequest::new(cluster.clone()), now_ms)?;
    found.ways.iter_mut().for_each(|way| way.steps.clear());
    Some(found)
}

/// A rollout that has succeeded shows them only while it is its cluster's last.
fn for_rollout(state: &State, view: &View, rollout: &Rollout, now_ms: u64) -> Option<WaysOut> {
    let is_last = last_rollout(state, &rollout.cluster).is_some_and(|it| it.id == rollout.id);
    let has_failed =
        rollout.plan.kind().controls_nodes() && rollout.state != RolloutState::Succeeded;
    (is_last || has_failed).then(|| for_cluster(state, view, &rollout.cluster, now_ms))?
}

pub fn add_to_status(state: &State, view: &View, status: &mut RolloutStatus, now_ms: u64) {
    let Some(rollout) = state.rollouts.get(&status.id) else { return };
    status.ways_out = for_rollout(state, view, rollout, now_ms);
    if let Some((found, now)) = status.ways_out.as_ref().zip(status.situation.as_mut()) {
        replace_advice(rollout, found, now);
    }
}

pub fn add_to_explanation(state: &State, view: &View, explained: &mut Explanation, now_ms: u64) {
    let Some(rollout) = state.rollouts.get(&explained.rollout) else { return };
    explained.ways_out = for_rollout(state, view, rollout, now_ms);
    if let Some((found, now)) = explained.ways_out.as_ref().zip(explained.situation.as_mut()) {
        replace_advice(rollout, found, now);
        let rollback =
            found.ways.iter().find(|way| way.kind == WayKind::Rollback && way.lacks.is_empty());
        explained.waiting.extend(rollback.filter(|_| found.rollout.is_some()).map(|way| {
            Reason::new(
                Code::RollbackOffered,
                found.cluster.as_str(),
                &way.title,
                found.describe(way),
            )
        }));
        explained.commands = now.actions.iter().map(|it| it.command.clone()).collect();
    }
}

/// Removes what the list says better, and makes the actions agree with it.
fn replace_advice(rollout: &Rollout, found: &WaysOut, now: &mut StatusView) {
    let failed_step =
        rollout.halted.as_ref().filter(|_| found.abort.is_some() && rollout.has_failed_start());
    let is_covered = |code: Code| {
        matches!(code, Code::HostFailed | Code::HostLeftDown)
            || failed_step.is_some_and(|why| why.code == code)
    };
    now.waits.iter_mut().filter(|it| is_covered(it.code)).for_each(|it| it.remedy.clear());
    if rollout.state.is_final() && found.rollout.is_none() {
        let starts = found.ways.iter().filter(|way| way.kind != WayKind::Retry);
        let action = |command: &String, effect: &String| OperatorAction {
            command: command.clone(),
            effect: effect.clone(),
        };
        now.actions.retain(|_| rollout.has_open_loss());
        now.actions.extend(starts.filter_map(|way| Some(action(way.commands.last()?, &way.title))));
    } else if rollout.state.is_final() {
        now.actions.clear();
    } else if let Some(abort) = &found.abort {
        // It gains the consent for the disks.
        let same = now.actions.iter_mut().rfind(|it| abort.starts_with(&it.command));
        same.into_iter().for_each(|it| it.command.clone_from(abort));
    }
}

/// Those of the first clusters that have any. Failed hosts and halts come first.
pub fn for_fleet(state: &State, view: &View, now_ms: u64) -> Vec<WaysOut> {
    let mut clusters = Vec::from_iter(state.hosts.clusters());
    clusters
        .sort_by_cached_key(|it| !state.has_failed_hosts(it) && state.active_rollout(it).is_none());
    clusters
        .iter()
        .filter_map(|it| for_cluster(state, view, it, now_ms))
        .take(CLUSTERS_MAX)
        .collect()
}

pub fn add_to_hosts(state: &State, view: &View, lines: &mut [HostLine], now_ms: u64) {
    for found in for_fleet(state, view, now_ms) {
        if let Some(first) = lines.iter_mut().find(|line| line.clusters.contains(&found.cluster)) {
            first.ways_out.push(found);
        }
    }
}

pub fn add_to_fleet(state: &State, view: &View, status: &mut FleetRolloutStatus, now_ms: u64) {
    let clusters = status.waves.iter_mut().flat_map(|wave| &mut wave.clusters);
    let failed =
        clusters.filter(|it| matches!(it.state, ClusterState::Halted | ClusterState::Failed));
    for cluster in failed.take(CLUSTERS_MAX) {
        let Some(found) = for_cluster(state, view, &cluster.cluster, now_ms) else { continue };
        if cluster.state == ClusterState::Halted && found.abort.is_some() {
            cluster.remedy = format!("`{}`", repair_command(&cluster.cluster));
        }
        status.ways_out.push(found);
    }
}
