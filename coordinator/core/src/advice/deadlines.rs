//! What a wait says once it is past its deadline.

use grayfin_types::{
    Code, HostId, Remedy,
    reason::Reason,
    rollout::{HostPhase, RolloutState},
    step::Step,
    ways_out::halt_remedy,
};

use crate::{
    advice::operator_actions::is_busy,
    state::{Rollout, StagingProgress, State, code_policy::code_policy, deadlines::WaitClass},
};

/// The step that a host agent is working on.
pub(crate) fn running_step(rollout: &Rollout) -> Option<(&HostId, Step)> {
    rollout.hosts.iter().find_map(|run| {
        if let HostPhase::Working { step } = run.phase() {
            return (!run.is_lent()).then_some((&run.host, step));
        }
        let is_staging = rollout.state == RolloutState::Staging
            && run.staging == StagingProgress::Ordered
            && !run.has_ended();
        is_staging.then_some((&run.host, Step::Stage))
    })
}

/// A rollout's waits as people read them: the alarms first. An overdue wait no longer claims to
/// clear by itself.
pub(crate) fn shown_waits(state: &State, rollout: &Rollout, waits: Vec<Reason>) -> Vec<Reason> {
    let mut reasons = Vec::new();
    if !state.alarms.is_empty() && state.is_latest(rollout) {
        // The rollout has its own words for the workload, and for a node that holds it back.
        let is_repeated = |why: &Reason| {
            why.code == Code::WorkloadFails
                || (why.code == Code::ClientsAffected
                    && waits.iter().any(|it| {
                        it.subject_key() == why.subject_key()
                            && code_policy(it.code).failure.is_some()
                    }))
        };
        let alarms = state.clusters_of(rollout).flat_map(|it| state.alarm_reasons(it));
        reasons.extend(alarms.filter(|why| !is_repeated(why)).cloned());
    }
    reasons.extend(with_deadlines(rollout, waits));
    reasons
}

/// For an overdue rollout, puts the overdue waits first and withdraws their promises.
pub(crate) fn with_deadlines(rollout: &Rollout, mut waits: Vec<Reason>) -> Vec<Reason> {
    if !rollout.is_overdue() {
        return waits;
    }

    waits.iter_mut().for_each(Reason::withdraw_promise);
    let is_stalled = rollout.is_overdue_for(WaitClass::Step)
        || (waits.is_empty() && rollout.is_overdue_for(WaitClass::Other));
    if is_stalled {
        waits.push(stall_reason(rollout));
    }

    waits.sort_by_key(|why| {
        let class = code_policy(why.code).wait_class;
        (!rollout.is_overdue_for(class), class)
    });
    // No way out works before the coordinator is recovered.
    if let Some(first) = waits.first_mut().filter(|it| it.code != Code::CoordinatorRefused) {
        first.add_advice(overdue_remedy(rollout));
    }
    waits
}

fn stall_reason(rollout: &Rollout) -> Reason {
    let step = running_step(rollout);
    let host = step.map(|(host, _)| host).or_else(|| Some(&rollout.current_host()?.host));
    let evidence = match step {
        Some((_, step)) => format!("the step `{step}` is past its limit"),
        None => "it has made no progress for too long".to_owned(),
    };

    match host {
        Some(host) => Reason::new(
            Code::StepTimeout,
            host.as_str(),
            evidence,
            format!("see `journalctl -u grayfin-agent` on {host}"),
        ),
        None => Reason::new(
            Code::StepTimeout,
            rollout.id.as_str(),
            evidence,
            "see the log of the leading coordinator",
        ),
    }
}

fn overdue_remedy(rollout: &Rollout) -> Remedy {
    let has_menu = rollout.plan.kind().controls_nodes()
        && rollout.state != RolloutState::Aborting
        && !rollout.current_host().is_some_and(is_busy);
    if has_menu {
        halt_remedy(&rollout.cluster).wrap(|remedy| format!("otherwise, {remedy}"))
    } else {
        format!("`grayfin explain {id}` lists what you can do now", id = rollout.id).into()
    }
}
