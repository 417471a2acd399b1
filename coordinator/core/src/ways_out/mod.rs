//! The one place that says what to type after a failure.
//!
//! [`find`] lists the ways out of a cluster's present state. If a rollout must end first, it works on a copy of the
//! state in which the abort has ended as advertised. Each way is then planned like the command that it prints.

mod abort;
mod judge;
mod screens;

use grayfin_types::{
    ClusterId, DdbVersion, HostId,
    fleet::RolloutOptions,
    plan::{PlanRequest, Schedule},
    rollout::RolloutState,
    text::join_names,
    ways_out::{WayKind, WayOut, WayStep, WaysOut, WaysRequest},
};

pub use self::screens::{
    add_to_explanation, add_to_fleet, add_to_hosts, add_to_status, for_cluster, for_fleet,
};
use self::{abort::Ending, judge::Judge};
use crate::{
    data_loss,
    failures::{self, shares_machine},
    gates::{host_version, is_target},
    left_down::acknowledgement_blocker,
    operator_actions::{RolloutAction, host_without_undo, possible_actions},
    rollback::is_same_release,
    state::{Failure, Rollout, State},
    status_view::impact,
    temporary_settings::is_up,
    view::View,
};

/// Lists the ways out, best first. `None` if nothing has failed and nothing is left to do, while a rollout makes
/// progress, and while a lock must be ended first.
pub fn find(state: &State, view: &View, request: &WaysRequest, now_ms: u64) -> Option<WaysOut> {
    let cluster = &request.cluster;
    let active = state.active_rollout(cluster);
    let is_well = || {
        !state.failures.contains_key(cluster)
            && failures::mixed_versions(state, view, cluster).is_none()
    };
    if active.map_or_else(is_well, |rollout| !abort::is_decision_due(state, rollout))
        || state.unsettled_broken_lock(cluster).is_some()
    {
        return None;
    }
    let ending = active.map(|rollout| Ending::assume(state, view, rollout, now_ms));
    let (after, seen) = ending.as_ref().map_or((state, view), |it| (&it.state, &it.view));
    let last = last_rollout(after, cluster);
    let judge = Judge { state: after, view: seen, ending: ending.as_ref(), last, request, now_ms };
    let failed_hosts: Vec<HostId> =
        after.failed_hosts(cluster).map(|it| it.failure.host.clone()).collect();
    let mut ways = match (active, failed_hosts.is_empty()) {
        // Every other way begins with an abort.
        (Some(rollout), _) if host_without_undo(rollout).is_some() => Vec::new(),
        (_, false) => repairs(&judge, &failed_hosts),
        (None, true) => remaining_work(&judge),
        (Some(_), true) => Vec::new(),
    };
    if let Some((rollout, retry)) = active.and_then(|it| Some((it, retry(state, after, it)?))) {
        // It would spread a version that has failed, so it is no better than a false alarm.
        let place = ways.iter().take_while(|it| it.kind != WayKind::Acknowledge).count();
        ways.insert(if is_blamed(after, rollout) { place } else { 0 }, retry);
    }
    let mut failures: Vec<String> =
        after.failed_hosts(cluster).map(|it| it.failure.describe()).collect();
    let halt = active.and_then(|it| it.halted.as_ref()).filter(|_| failures.is_empty());
    failures.extend(halt.map(|why| format!("{}: {}", why.subject, why.evidence)));
    let impact =
        last_rollout(state, cluster).map(|it| impact::for_rollout(state, view, it, now_ms));
    let impact::ImpactSummary { serves, urgency, .. } = impact.unwrap_or_default();
    (!ways.is_empty()).then(|| WaysOut {
        cluster: cluster.clone(),
        rollout: active.map(|it| it.id.clone()),
        abort: ending.as_ref().filter(|_| !failed_hosts.is_empty()).map(|it| it.step.command()),
        failed_hosts,
        failures,
        serves,
        urgency,
        ways,
    })
}

fn last_rollout<'a>(state: &'a State, cluster: &ClusterId) -> Option<&'a Rollout> {
    let own = state
        .rollouts
        .values()
        .filter(|it| it.cluster == *cluster && it.plan.kind().controls_nodes());
    own.max_by_key(|it| (!it.state.is_final(), it.started_ms))
}

fn is_blamed(after: &State, rollout: &Rollout) -> bool {
    let kind = rollout.plan.kind();
    kind.is_upgrade() && after.failed_version(&rollout.cluster, &rollout.plan.target).is_some()
        || crate::rollback::has_failed(after, rollout)
}

fn retry(state: &State, after: &State, rollout: &Rollout) -> Option<WayOut> {
    let actions = possible_actions(state, rollout);
    let is_retry = actions.contains(&RolloutAction::Retry);
    if rollout.state != RolloutState::Halted
        || !is_retry && !actions.contains(&RolloutAction::Resume)
    {
        return None;
    }
    let title = if is_blamed(after, rollout) {
        "retry, only if the version is not at fault"
    } else if rollout.plan.kind().replaces_software() {
        "retry, once you have fixed the cause"
    } else {
        "retry, once you have fixed the cause, such as a wrong setting"
    };
    let step = WayStep::Continue { rollout: rollout.id.clone(), is_retry };
    Some(judge::way(WayKind::Retry, title.to_owned(), vec![step]))
}

/// The ways that stop only the failed hosts.
fn repairs(judge: &Judge<'_>, hosts: &[HostId]) -> Vec<WayOut> {
    let (state, cluster, names) = (judge.state, &judge.request.cluster, join_names(hosts));
    let base = PlanRequest { repair: hosts.to_vec(), ..base_request(judge) };
    let installed: Vec<DdbVersion> =
        hosts.iter().filter_map(|host| version_of(judge, host)).collect();
    let came_from = hosts.iter().filter_map(|host| state.rolled_back_from(cluster, host)).max();
    let came_from =
        came_from.filter(|from| installed.iter().any(|it| it.numbers() < from.numbers()));
    let mut ways = Vec::new();
    ways.extend(installed.iter().chain(came_from).max().map(|newest| fix(judge, &base, newest)));
    if let Some(from) = came_from.filter(|it| state.newest_blocking_failure(cluster, it).is_none())
    {
        let request = PlanRequest { target: from.to_string(), ..base.clone() };
        ways.push(judge.start(
            WayKind::Forward,
            format!("upgrade {names} to {from} again"),
            request,
        ));
    }
    ways.extend(rollback(judge, &base, &installed));
    if !may_be_the_version(judge) {
        ways.clear();
    }
    let restart = PlanRequest {
        restart: Some(hosts.to_vec()),
        repair: Vec::new(),
        target: String::new(),
        ..base
    };
    let title = format!("restart {names}, if you have repaired it");
    ways.push(judge.start(WayKind::Restart, title, restart));
    // A host that is down is not healthy. But where S4 keeps it from its repair, another host must go first.
    let is_down = |host: &HostId| !is_up(judge.view, cluster, host, judge.now_ms);
    if !hosts.iter().any(is_down) || ways.iter().all(|way| !way.lacks.is_empty()) {
        ways.push(acknowledge(judge, hosts, hosts.iter().any(is_down)));
    }
    ways
}

/// A restart installs nothing, so another version is no remedy for its failure, unless the operator says so.
fn may_be_the_version(judge: &Judge<'_>) -> bool {
    let (state, cluster) = (judge.state, &judge.request.cluster);
    let is_suspect = |failure: &Failure| {
        state.rollouts.get(&failure.rollout).is_none_or(|it| it.plan.kind().replaces_software())
            || state.failed_version(cluster, &failure.version).is_some()
            || state.rolled_back_from(cluster, &failure.host).is_some()
    };
    judge.request.fix.is_some() || state.failed_hosts(cluster).any(|it| is_suspect(&it.failure))
}

/// What brings a cluster without a failed host to one version that has not failed.
fn remaining_work(judge: &Judge<'_>) -> Vec<WayOut> {
    let (state, cluster, base) = (judge.state, &judge.request.cluster, base_request(judge));
    let installed: Vec<DdbVersion> =
        state.hosts_of(cluster).filter_map(|it| version_of(judge, &it.host)).collect();
    let Some(newest) = installed.iter().max() else { return Vec::new() };
    if state.failed_version(cluster, newest).is_some() {
        return [fix(judge, &base, newest)]
            .into_iter()
            .chain(rollback(judge, &base, &installed))
            .collect();
    }
    if installed.iter().all(|it| it.has_same_numbers(newest))
        && failures::mixed_versions(state, judge.view, cluster).is_none()
    {
        return Vec::new();
    }
    let last =
        judge.last.filter(|it| it.plan.kind().is_upgrade() && is_target(&it.plan.target, newest));
    let request = match last.filter(|it| !it.plan.is_repair()) {
        Some(rollout) => rollout.repeat_request().as_of(judge.view.fleet.wall_ms),
        None => PlanRequest { target: newest.to_string(), ..base.clone() },
    };
    let finish =
        judge.start(WayKind::Finish, format!("upgrade the other hosts to {newest}"), request);
    let is_rolling_back = judge.last.is_some_and(|it| it.plan.kind().is_rollback());
    let rollback = is_rolling_back.then(|| rollback(judge, &base, &installed)).flatten();
    rollback.into_iter().chain([finish]).collect()
}

/// The precautions of the cluster's last rollout, without its consents.
fn base_request(judge: &Judge<'_>) -> PlanRequest {
    let cluster = &judge.request.cluster;
    let usual = || PlanRequest {
        canary: RolloutOptions::default().canary,
        mode_of_hosts: true,
        ..PlanRequest::new(cluster.clone(), "")
    };
    let request = judge.last.map_or_else(usual, Rollout::repeat_request).for_fixed_version();
    let schedule = Schedule { not_before: None, ..request.schedule.clone() };
    PlanRequest { repair: Vec::new(), schedule, ..request }
}

/// By the host's last report, however old.
fn version_of(judge: &Judge<'_>, host: &HostId) -> Option<DdbVersion> {
    let facts = judge.view.facts(host, &judge.request.cluster).map(|it| &it.value);
    let reported = facts.and_then(|it| {
        host_version(judge.state, host, it).ok().or_else(|| it.installed.known().cloned())
    });
    reported.or_else(|| judge.last?.installed_version(host).cloned())
}

fn fix(judge: &Judge<'_>, base: &PlanRequest, newest: &DdbVersion) -> WayOut {
    let names = if base.repair.is_empty() {
        judge.request.cluster.to_string()
    } else {
        join_names(&base.repair)
    };
    match judge.request.fix.clone().or_else(|| newer_patch(judge, newest)) {
        Some(version) => {
            let title = format!("upgrade {names} to {version}, if that has the fix");
            judge.start(
                WayKind::Fix,
                title,
                PlanRequest { target: version.to_string(), ..base.clone() },
            )
        }
        None => judge.start_unknown_fix(
            format!("upgrade {names} to a version with the fix"),
            base.clone(),
            newest,
        ),
    }
}

/// The newest patch that has a package, or that another host runs. Another release is the operator's choice.
fn newer_patch(judge: &Judge<'_>, newest: &DdbVersion) -> Option<DdbVersion> {
    let (state, cluster) = (judge.state, &judge.request.cluster);
    let added =
        state.packages.keys().filter_map(|file| Some(grayfin_types::packages::parse_name(file)?.1));
    let facts = state.hosts_of(cluster).filter_map(|it| judge.view.facts(&it.host, cluster));
    let present = facts.flat_map(|it| &it.value.packages).map(|it| it.version.clone());
    let is_candidate = |it: &DdbVersion| {
        is_same_release(it, newest)
            && it.patch() > newest.patch()
            && state.version_failures(it).next().is_none()
    };
    added.chain(present).filter(is_candidate).max()
}

/// `None` where the versions rule it out, and where it has nothing to do.
fn rollback(judge: &Judge<'_>, base: &PlanRequest, installed: &[DdbVersion]) -> Option<WayOut> {
    let cluster = &judge.request.cluster;
    let record = judge.state.upgrade_record(cluster)?;
    let previous = &record.previous;
    let is_allowed =
        installed.iter().all(|it| crate::gates::rollback::version_problem(&record, it).is_none());
    let names = if base.repair.is_empty() { cluster.to_string() } else { join_names(&base.repair) };
    let title = if crate::rollback::has_ever_failed(judge.state, cluster, previous) {
        format!("roll {names} back to {previous}, although that has failed before")
    } else {
        format!("roll {names} back to {previous}, at a risk to your data")
    };
    (is_allowed && installed.iter().any(|it| it.numbers() > previous.numbers()))
        .then(|| judge.start(WayKind::Rollback, title, base.clone().for_rollback(false)))
}

fn acknowledge(judge: &Judge<'_>, hosts: &[HostId], is_down: bool) -> WayOut {
    let (state, cluster, names) = (judge.state, &judge.request.cluster, join_names(hosts));
    let step = |host: &HostId| WayStep::AcknowledgeHost {
        host: host.clone(),
        cluster: shares_machine(state, host).then(|| cluster.clone()),
        clears_version: !is_down
            && state.failed_versions(cluster).iter().any(|it| it.host == *host),
    };
    let title = if is_down {
        format!("give {names} up, only if another host must go first")
    } else {
        format!("clear {names}, only after a false alarm")
    };
    let lacks =
        hosts.iter().filter_map(|host| acknowledgement_blocker(state, judge.view, cluster, host));
    let way = judge.after_abort(WayKind::Acknowledge, title, hosts.iter().map(step).collect());
    WayOut { lacks: lacks.collect(), ..way }
}

/// The rollouts whose lost rows keep any other from starting.
fn lost_rows<'a>(
    state: &'a State,
    cluster: &'a ClusterId,
) -> impl Iterator<Item = (&'a Rollout, String)> {
    let own = state.rollouts.values().filter(move |it| it.cluster == *cluster);
    own.filter_map(|rollout| Some((rollout, data_loss::unacknowledged(rollout)?.evidence)))
}
