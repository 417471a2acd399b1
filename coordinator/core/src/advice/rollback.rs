//! When a rollback is offered, and when it is refused.

use grayfin_types::{
    ClusterId, Code, DdbVersion, RolloutId,
    assessment::compatibility::is_same_release,
    host_sequence::SequenceState,
    plan::{Plan, PlanRequest},
};

use crate::{
    advice::data_loss,
    state::{
        FailedHost, Failure, HostRun, Rollout, State, code_policy::code_policy, commands::Response,
    },
};

pub(crate) const ROLLBACKS_KEPT: usize = 50;

/// A rollback that the versions allow. Its plan checks the cluster.
pub(crate) struct RollbackOffer {
    pub(crate) previous: DdbVersion,
    pub(crate) request: PlanRequest,
}

/// The last rollout that has replaced software in the cluster since this one.
pub(crate) fn successor<'a>(state: &'a State, rollout: &Rollout) -> Option<&'a Rollout> {
    let is_later = |other: &&Rollout| {
        other.cluster == rollout.cluster
            && other.started_ms > rollout.started_ms
            && other.plan.kind().replaces_software()
            && other.has_begun()
    };
    state.rollouts.values().filter(is_later).max_by_key(|it| it.started_ms)
}

/// The rollback that could follow an upgrade, unless a later rollout has replaced software.
pub(crate) fn offer(state: &State, rollout: &Rollout) -> Option<RollbackOffer> {
    let cluster = &rollout.cluster;
    let plan = &rollout.plan;
    if !plan.kind().is_upgrade()
        || successor(state, rollout).is_some()
        || rollout.has_open_loss()
        || data_loss::blocking_losses(state, cluster).next().is_some()
    {
        return None;
    }

    let record = state.upgrade_record(cluster)?;
    let mut hosts = Vec::new();
    let dead_hosts = state.dead_hosts(cluster);
    for host in plan.hosts.iter().filter(|it| !dead_hosts.contains(&it.host)) {
        let version = rollout
            .installed_version(&host.host)
            .or(host.from.as_ref())
            .filter(|it| is_same_release(it, &record.previous))?;
        if version.numbers() > record.previous.numbers() {
            hosts.push(host.host.clone());
        }
    }

    let full_request = PlanRequest { repair: Vec::new(), ..rollout.repeat_request() };
    let request = full_request.for_rollback(record.needs_vendor(&hosts));
    (!hosts.is_empty()).then_some(RollbackOffer { previous: record.previous, request })
}

/// Whether it is a rollback in which the older version has failed on a host.
pub(crate) fn has_failed(state: &State, rollout: &Rollout) -> bool {
    let is_from_rollback = |failure: &Failure| {
        !code_policy(failure.code).is_obstructed_start()
            && (failure.rollout == rollout.id || failure.is_of(&rollout.plan.target))
    };
    rollout.plan.kind().is_rollback()
        && (state
            .failed_hosts(&rollout.cluster)
            .flat_map(FailedHost::entries)
            .any(is_from_rollback)
            || rollout.hosts.iter().any(is_left_down_by_version))
}

fn is_left_down_by_version(run: &HostRun) -> bool {
    run.is_left_down()
        && !matches!(
            run.sequence(),
            Some(SequenceState::Failed { code, .. }) if code_policy(*code).is_obstructed_start()
        )
}

/// Whether a rollback to this version has failed a host. Its start may have been undone since.
pub(crate) fn has_ever_failed(state: &State, cluster: &ClusterId, previous: &DdbVersion) -> bool {
    let has_failed = |rollout: &Rollout| {
        rollout.hosts.iter().any(|run| {
            is_left_down_by_version(run)
                || run.exits > 0
                || run.rollback_start_failed
                || run.has_failed_check()
        })
    };
    state.rollouts.values().any(|rollout| {
        rollout.cluster == *cluster
            && rollout.plan.kind().is_rollback()
            && rollout.plan.target == *previous
            && has_failed(rollout)
    })
}

/// The rollbacks that have taken a host away from a version, in any cluster.
pub(crate) fn rollbacks_from<'a>(
    state: &'a State,
    version: &DdbVersion,
) -> impl Iterator<Item = &'a Rollout> {
    begun_rollbacks(state).filter(|rollout| {
        let stopped_hosts = rollout.plan.hosts.iter().filter(|it| !it.already_done);
        !rollout.plan.target.has_same_numbers(version)
            && stopped_hosts.flat_map(|it| &it.from).any(|it| it.has_same_numbers(version))
    })
}

fn begun_rollbacks(state: &State) -> impl Iterator<Item = &Rollout> {
    state.rollouts.values().filter(|it| it.plan.kind().is_rollback() && it.has_begun())
}

/// These are not evicted, because later plans quote their reasons.
pub(crate) fn retained_rollbacks(state: &State) -> impl Iterator<Item = RolloutId> {
    let mut rollbacks = Vec::from_iter(begun_rollbacks(state));
    rollbacks.sort_by_key(|it| it.started_ms);
    rollbacks.into_iter().rev().take(ROLLBACKS_KEPT).map(|it| it.id.clone())
}

pub(crate) fn refuse_without_consent(plan: &Plan) -> Option<Response> {
    let why = "a rollback needs a reason for accepting its risk, and the cluster's name as \
               confirmation: `grayfin help rollback`";
    (!plan.rollback.as_ref()?.is_given_for(&plan.cluster))
        .then(|| Response::refused(Code::RollbackRefused, why))
}
