//! The one place that says what to type after a failure.
//!
//! [`find`] answers each of an operator's four goals, with ways or with a reason. If a rollout must
//! end first, it works on a copy of the state in which the abort has ended as advertised. Each way
//! is then planned like the command that it prints.

mod abort;
mod acknowledge;
mod goals;
mod isolate;
mod judge;
mod progress;
mod screens;
mod situation;
mod stalled;

use std::collections::BTreeMap;

use grayfin_types::{
    ClusterId,
    consent::Consent,
    memory::row_loss_digest,
    plan::{NODES_UP, PlanRequest},
    rollout::RolloutState,
    ways_out::WayStep,
    ways_out::{Goal, Outcome, WayKind, WayOut, WaysOut, WaysRequest},
};

pub use self::goals::workload_overrides;
pub use self::screens::{
    add_to_explanation, add_to_fleet, add_to_hosts, add_to_status, for_cluster, for_fleet,
};
use self::{abort::Ending, judge::Judge, situation::Situation};
use crate::{
    advice::remaining::rollouts_of,
    plan,
    state::{Rollout, State},
    status_view::impact,
    view::View,
};

/// Lists the ways out, best first. `None` while a rollout makes progress, and while a lock must be
/// ended first.
pub fn find(state: &State, view: &View, request: &WaysRequest, now_ms: u64) -> Option<WaysOut> {
    let cluster = &request.cluster;
    let active = state.active_rollout(cluster);
    let is_previewed = |it: &Rollout| request.is_preview && it.state == RolloutState::Paused;
    let is_progressing =
        active.is_some_and(|it| !abort::is_decision_due(state, it) && !is_previewed(it));
    if is_progressing || state.unsettled_broken_lock(cluster).is_some() {
        return None;
    }

    // Most ways begin with an abort, so they are judged on the state after a simulated one.
    let ending = active.map(|rollout| Ending::assume(state, view, rollout, now_ms));
    let (state_after, view_after) =
        ending.as_ref().map_or((state, view), |it| (&it.state, &it.view));
    let last = last_rollout(state_after, cluster);
    let stalled = last
        .map(|it| stalled::stalled_checks(state_after, view_after, it, active, now_ms))
        .unwrap_or_default();
    let judge = Judge {
        state: state_after,
        view: view_after,
        ending: ending.as_ref(),
        last,
        halt: active.and_then(|it| Some(it.halt.reason.as_ref()?.code)),
        stalled,
        request,
        now_ms,
    };
    let situation = Situation::new(judge, state);

    let impact =
        last_rollout(state, cluster).map(|it| impact::for_rollout(state, view, it, now_ms));
    let impact::ImpactSummary { serves, urgent, urgency, .. } = impact.unwrap_or_default();
    let (outcome, progress) = situation.outcome();
    let can_abort = active.and_then(abort::abort_blocker).is_none();
    let mut ways_out = WaysOut {
        cluster: cluster.clone(),
        rollout: active.map(|it| it.id.clone()),
        abort: ending.as_ref().filter(|_| can_abort).map(|it| it.step.command()),
        leaves_down: ending
            .as_ref()
            .is_some_and(|it| matches!(it.step, WayStep::Abort { leave_down: true, .. })),
        failed_hosts: situation.failed_hosts.clone(),
        failures: situation.describe_failures(),
        serves,
        urgent,
        urgency,
        ways: Vec::new(),
        unavailable: BTreeMap::new(),
        recommended: None,
        outcome,
        remaining_hosts: situation.remaining_hosts(),
        progress,
        notes: Vec::new(),
    };

    if request.is_preview || matches!(outcome, Outcome::Open | Outcome::Undone) {
        answer_goals(&situation, &mut ways_out);
        if can_abort {
            situation.add_isolation(&mut ways_out);
        }
        ways_out.ways.extend(situation.acknowledge().filter(|_| can_abort));
        ways_out.notes = situation.clearing_notes(&ways_out);
        ways_out.notes.extend(situation.limits_note());
        refuse_invalid_overrides(request, &mut ways_out.ways);
        for risk in ways_out.ways.iter_mut().flat_map(|way| &mut way.risks) {
            plan::consents::name_lost_rows(state, view, cluster, risk);
        }
    }
    Some(ways_out)
}

/// Adds the ways to each goal, best goal first, and recommends that goal if it is safe.
fn answer_goals(situation: &Situation<'_>, ways_out: &mut WaysOut) {
    for goal in Goal::ALL {
        match situation.ways_to(goal) {
            Ok(ways) => ways_out.ways.extend(ways),
            Err(why) => {
                ways_out.unavailable.insert(goal, why);
            }
        }
    }

    let order = match (situation.is_version_suspect(), ways_out.way(WayKind::Undo)) {
        (false, _) => Goal::ALL,
        (true, Some(_)) => [Goal::GoBack, Goal::OtherVersion, Goal::Continue, Goal::Stop],
        (true, None) => [Goal::OtherVersion, Goal::GoBack, Goal::Continue, Goal::Stop],
    };
    ways_out.ways.sort_by_key(|way| order.iter().position(|goal| way.goal == Some(*goal)));

    let [best, ..] = order;
    ways_out.recommended = is_recommendable(situation, ways_out, best).then_some(best);
}

/// Whether the first of the sorted ways reaches the `best` goal, and can be advised.
fn is_recommendable(situation: &Situation<'_>, ways_out: &WaysOut, best: Goal) -> bool {
    // A rollback gets no recommendation: continuing risks more hosts, and the operator has not
    // asked for an upgrade.
    let is_rolling_back = best == Goal::Continue && situation.is_rolling_back();
    let is_safe = ways_out
        .ways
        .first()
        .is_some_and(|way| way.goal == Some(best) && !risks_data(situation, way));
    let gives_up_objects = best == Goal::Continue
        && situation.active.is_some_and(|it| {
            it.host_lacking_objects().is_some()
                || it.is_halted_by_startup_script()
                || it.would_give_up_feeds()
        });
    // A wait that is merely overdue may still end, and a stalled one has no safe way.
    let is_waiting = !situation.judge.stalled.is_empty()
        || (situation.failed_hosts.is_empty() && situation.active.is_some_and(Rollout::is_overdue));
    is_safe && !is_rolling_back && !gives_up_objects && !is_waiting
}

/// Also for the ways that plan nothing.
fn refuse_invalid_overrides(request: &WaysRequest, ways: &mut [WayOut]) {
    let checks = request.overrides.iter().map(String::as_str);
    let request =
        checks.fold(PlanRequest::new(request.cluster.clone(), ""), PlanRequest::with_override);
    for way in ways.iter_mut().filter(|it| it.blockers.is_empty()) {
        way.blockers.extend(plan::overrides::invalid(&request));
    }
}

fn risks_data(situation: &Situation<'_>, way: &WayOut) -> bool {
    // A fix meets the same risks as the upgrade that it continues. They are no reason against it.
    let is_accepted = |consent: &Consent| {
        let mut failed =
            situation.host_failures().filter_map(|it| situation.state.rollouts.get(&it.rollout));
        way.kind == WayKind::Fix && failed.any(|it| had_consent(&it.plan.to_request(), consent))
    };
    // Despite `nodes-up`, the host may have the only copy of a chunk.
    let mut consents = way.risks.iter().map(|it| &it.consent).filter(|it| !is_accepted(it));
    consents.any(|it| it.spec().risks_data || *it == Consent::Override(NODES_UP.to_owned()))
}

/// Whether a request has accepted a risk of this kind to compatibility or to what is in memory.
fn had_consent(request: &PlanRequest, consent: &Consent) -> bool {
    let is_about_rows = |name: &String| row_loss_digest(name).is_some();
    if matches!(consent, Consent::Loss(name) if is_about_rows(name)) {
        return request.accept_losses.iter().any(is_about_rows);
    }
    matches!(consent, Consent::CompatRisk | Consent::Loss(_)) && request.has_consent(consent)
}

fn last_rollout<'a>(state: &'a State, cluster: &ClusterId) -> Option<&'a Rollout> {
    rollouts_of(state, cluster).max_by_key(|it| (!it.state.is_final(), it.started_ms))
}
