//! Adds the ways out to the documents that screens, pages and the API show.

use grayfin_types::{
    ClusterId, Code,
    fleet::{ClusterState, FleetRolloutStatus},
    reason::Reason,
    rollout::{Explanation, HostInfo, RolloutState, RolloutStatus},
    status_view::ActionKind,
    status_view::{OperatorAction, StatusView},
    ways_out::{Outcome, WayKind, WaysOut, WaysRequest, repair_command},
};

use crate::{
    advice::{
        failures::{mixed_versions, owes_soak},
        remaining::unrestarted_hosts,
    },
    state::{Rollout, State},
    view::View,
    ways_out::{find, last_rollout, rollouts_of},
};

/// Each takes a few plans, so a list of a whole fleet has them only for so many clusters.
const CLUSTERS_MAX: usize = 5;

/// The ways out as screens show them: only while something is left to do.
pub fn for_cluster(
    state: &State,
    view: &View,
    cluster: &ClusterId,
    now_ms: u64,
) -> Option<WaysOut> {
    // This runs for every cluster of a fleet, so skip the costly search for settled clusters.
    let has_only_successes =
        || rollouts_of(state, cluster).all(|it| it.state == RolloutState::Succeeded);
    let is_every_host_done = || {
        unrestarted_hosts(state, cluster).is_empty()
            && !state.hosts_of(cluster).any(|it| owes_soak(state, cluster, &it.host))
    };
    let is_settled = state.active_rollout(cluster).is_none()
        && !state.failures.contains_key(cluster)
        && mixed_versions(state, view, cluster).is_none()
        && (has_only_successes() || is_every_host_done());
    if is_settled {
        return None;
    }

    let ways_out = find(state, view, &WaysRequest::new(cluster.clone()), now_ms);
    let mut ways_out = ways_out.filter(|it| it.outcome == Outcome::Open)?;
    ways_out.ways.iter_mut().for_each(|way| {
        way.steps.clear();
        way.fallback = None;
    });
    Some(ways_out)
}

/// A rollout that has succeeded shows them only while it is its cluster's last.
fn for_rollout(state: &State, view: &View, rollout: &Rollout, now_ms: u64) -> Option<WaysOut> {
    let is_last = last_rollout(state, &rollout.cluster).is_some_and(|it| it.id == rollout.id);
    let has_failed =
        rollout.plan.kind().controls_nodes() && rollout.state != RolloutState::Succeeded;
    (is_last || has_failed || rollout.has_isolated())
        .then(|| for_cluster(state, view, &rollout.cluster, now_ms))?
}

pub fn add_to_status(state: &State, view: &View, status: &mut RolloutStatus, now_ms: u64) {
    let Some(rollout) = state.rollouts.get(&status.id) else { return };
    status.ways_out = for_rollout(state, view, rollout, now_ms);
    if let Some((ways_out, situation)) = status.ways_out.as_ref().zip(status.situation.as_mut()) {
        align_advice(rollout, ways_out, situation);
    }
}

pub fn add_to_explanation(state: &State, view: &View, explanation: &mut Explanation, now_ms: u64) {
    let Some(rollout) = state.rollouts.get(&explanation.rollout) else { return };
    explanation.ways_out = for_rollout(state, view, rollout, now_ms);

    if let Some((ways_out, situation)) =
        explanation.ways_out.as_ref().zip(explanation.situation.as_mut())
    {
        align_advice(rollout, ways_out, situation);
        let rollback = ways_out
            .ways
            .iter()
            .find(|way| way.kind == WayKind::Rollback && way.blockers.is_empty());
        if let Some(way) = rollback
            && ways_out.rollout.is_some()
            && !ways_out.failed_hosts.is_empty()
        {
            explanation.waiting.push(Reason::new(
                Code::RollbackOffered,
                ways_out.cluster.as_str(),
                &way.title,
                way.describe(),
            ));
        }
        explanation.commands = situation.actions.iter().map(|it| it.command.clone()).collect();
    }
}

/// Makes the remedy and the actions agree with the ways out.
fn align_advice(rollout: &Rollout, ways_out: &WaysOut, situation: &mut StatusView) {
    if rollout.state.is_final() && ways_out.rollout.is_none() {
        if !rollout.has_open_loss() {
            situation.actions.clear();
        }
        situation.actions.extend(start_actions(ways_out));
    } else if rollout.state.is_final() {
        situation.actions.clear();
    } else if let Some(abort) = &ways_out.abort {
        if rollout.halt.reason.as_ref().is_some_and(|why| why.code == Code::HookFailed) {
            // Only a hook has failed and the host's nodes are up, so do not offer to leave it down.
            situation.actions.retain(|it| it.kind != ActionKind::LeaveDown);
        }
        // Use the abort command of the ways out, which may add `--accept-disk-risk`.
        let kind = if ways_out.leaves_down { ActionKind::LeaveDown } else { ActionKind::Abort };
        let is_replaced = |it: &&mut OperatorAction| [kind, ActionKind::Abort].contains(&it.kind);
        if let Some(action) = situation.actions.iter_mut().rfind(is_replaced) {
            action.kind = kind;
            action.command.clone_from(abort);
        }
    }
}

/// The last command of each way out but a retry, with the way's title as its effect.
fn start_actions(ways_out: &WaysOut) -> impl Iterator<Item = OperatorAction> {
    let starts =
        ways_out.ways.iter().filter(|way| !matches!(way.kind, WayKind::Retry | WayKind::Isolate));
    starts.filter_map(|way| {
        Some(OperatorAction {
            kind: ActionKind::Start,
            command: way.commands.last()?.clone(),
            effect: way.title.clone(),
        })
    })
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

pub fn add_to_hosts(state: &State, view: &View, lines: &mut [HostInfo], now_ms: u64) {
    for ways_out in for_fleet(state, view, now_ms) {
        if let Some(first) = lines.iter_mut().find(|line| line.clusters.contains(&ways_out.cluster))
        {
            first.ways_out.push(ways_out);
        }
    }
}

pub fn add_to_fleet(state: &State, view: &View, status: &mut FleetRolloutStatus, now_ms: u64) {
    let clusters = status.waves.iter_mut().flat_map(|wave| &mut wave.clusters);
    let failed =
        clusters.filter(|it| matches!(it.state, ClusterState::Halted | ClusterState::Failed));
    for cluster in failed.take(CLUSTERS_MAX) {
        let Some(ways_out) = for_cluster(state, view, &cluster.cluster, now_ms) else { continue };
        if cluster.state == ClusterState::Halted && !ways_out.failed_hosts.is_empty() {
            cluster.remedy = format!("`{}`", repair_command(&cluster.cluster));
        }
        status.ways_out.push(ways_out);
    }
}
