//! Preparing disturbs nobody (S15): the baseline first, then one host, and the others when its nodes went on.

use std::collections::BTreeSet;

use grayfin_coordinator_core::{
    Cmd, Response,
    state::{
        StagingProgress,
        commands::{ControlAction, OrderAnswered},
    },
    status_view::hosts::explain,
};
use grayfin_types::{
    Code, Generation, HostId, Token, events::EventBody, host_sequence::ReportKind,
    plan::CanarySpec, rollout::RolloutState, step::Step,
};

use crate::support::{
    agent::FakeHostAgent,
    model::{cluster, host},
    world::{World, policy},
};

/// Hosts that were told to be prepared, or are.
fn told(world: &World) -> BTreeSet<HostId> {
    let hosts = world.state.rollouts[&world.id].hosts.iter();
    hosts
        .filter(|run| run.staging != StagingProgress::Waiting)
        .map(|run| run.host.clone())
        .collect()
}

/// Something of the site restarts a host's data node.
fn restart(world: &mut World, node: &str) {
    let (alias, now_ms) = (crate::support::model::alias(node), world.now_ms);
    world.model.set_up(&alias, false, now_ms);
    world.model.set_up(&alias, true, now_ms);
}

fn halted(world: &World) -> Code {
    world.state.rollouts[&world.id].halt.reason.as_ref().unwrap().code
}

#[test]
fn after_the_baseline_one_host_is_prepared_and_watched_and_then_the_others_are() {
    let mut world = World::started(4, CanarySpec::Off);
    assert_eq!(told(&world), [].into());
    world.until_staging(&host(2));
    assert!(world.state.rollouts[&world.id].baseline.is_some());
    assert_eq!(told(&world), [host(2)].into());
    let began_ms = world.now_ms;
    world.until("the others are prepared", |w| told(w).len() == 4);
    let watched_ms = world.now_ms - began_ms;
    assert!(watched_ms >= policy().stage_watch_ms, "{watched_ms} ms");
    world.finish(RolloutState::Succeeded);
    let position = |what: &dyn Fn(&EventBody) -> bool| world.bodies().position(what).unwrap();
    let baseline = position(&|body| matches!(body, EventBody::Baseline { .. }));
    let staged = position(&|body| {
        matches!(body, EventBody::Reported { report }
            if report.step == Step::Stage && report.kind == ReportKind::Started)
    });
    assert!(baseline < staged, "the baseline shows what was there without us");
    let waits = |body: &EventBody| {
        matches!(body, EventBody::Waiting { reasons }
            if reasons.iter().any(|why| why.code == Code::StagingWatched))
    };
    assert!(world.bodies().any(waits), "and why the others wait is told");
    assert_eq!(world.halts(), 0);
}

#[test]
fn nodes_that_are_restarted_where_the_first_host_is_prepared_halt_the_rollout() {
    let mut world = World::started(4, CanarySpec::Off);
    world.until_staging(&host(2));
    restart(&mut world, "node2");
    world.until_state(RolloutState::Halted);
    assert_eq!(halted(&world), Code::StagingDisturbed);
    let why = world.state.rollouts[&world.id].halt.reason.clone().unwrap();
    assert!(why.evidence.contains("`node2` was restarted since `db2` was prepared"), "{why:?}");
    assert_eq!(told(&world), [host(2)].into(), "nobody else's nodes follow");
    let told_now = explain(&world.state, &world.view, &world.id, world.now_ms).unwrap();
    assert_eq!(told_now.commands, ["grayfin rollout resume r1", "grayfin rollout abort r1"]);

    // An operator continues, and it was not over: still one host at a time.
    assert_eq!(world.control(ControlAction::Resume), Response::Done);
    world.until_staging(&host(3));
    assert_eq!(told(&world), [host(2), host(3)].into());
    world.model.set_up(&crate::support::model::alias("node3"), false, world.now_ms);
    world.until_state(RolloutState::Halted);
    let why = world.state.rollouts[&world.id].halt.reason.clone().unwrap();
    assert!(why.evidence.contains("`node3` has ended"), "{why:?}");

    // The next one waits until it is up again.
    assert_eq!(world.control(ControlAction::Resume), Response::Done);
    world.steps(100);
    assert_eq!(told(&world), [host(2), host(3)].into());
    world.model.set_up(&crate::support::model::alias("node3"), true, world.now_ms);
    world.finish(RolloutState::Succeeded);
    assert_eq!(world.halts(), 2);
}

#[test]
fn leaving_out_another_host_does_not_go_on_after_nodes_were_restarted() {
    let mut world = World::started(4, CanarySpec::Off);
    world.until_staging(&host(2));
    restart(&mut world, "node2");
    world.until_state(RolloutState::Halted);
    assert_eq!(world.control(ControlAction::Skip { host: Some(host(4)) }), Response::Done);
    assert_eq!(world.rollout_state(), Some(RolloutState::Halted));
    assert_eq!(halted(&world), Code::StagingDisturbed);
}

#[test]
fn without_a_watch_all_hosts_are_prepared_at_once() {
    let mut world = World::started(4, CanarySpec::Off);
    world.state.rollouts.get_mut(&world.id).unwrap().plan.policy.stage_watch_ms = 0;
    world.until("somebody is prepared", |w| !told(w).is_empty());
    assert_eq!(told(&world).len(), 4);
    world.finish(RolloutState::Succeeded);
}

/// Where its package is unpacked already nothing is written, and nothing can be learnt.
#[test]
fn a_host_staged_by_an_earlier_rollout_is_not_the_watched_one() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until_staging(&host(2));
    assert_eq!(world.control(ControlAction::Abort), Response::Done);
    world.finish(RolloutState::Aborted);
    world.start_another();
    world.until("somebody is prepared", |w| !told(w).is_empty());
    assert_eq!(told(&world), [host(3)].into());
    world.finish(RolloutState::Succeeded);
}

#[test]
fn a_host_that_cannot_be_seen_is_watched_until_it_can() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until_staging(&host(2));
    world.until("it is prepared", |w| {
        w.state.rollouts[&w.id].host(&host(2)).unwrap().staging == StagingProgress::Done
    });
    world.disconnect(&host(2));
    world.steps(100);
    assert_eq!(told(&world), [host(2)].into());
    // Another coordinator knows what ran before.
    restart(&mut world, "node2");
    world.restart_coordinator();
    world.connect(&host(2));
    world.until_state(RolloutState::Halted);
    assert_eq!(halted(&world), Code::StagingDisturbed);
}

/// Its machine was replaced: the new host agent has never heard of that order.
#[test]
fn a_host_that_is_enrolled_anew_while_it_is_prepared_is_prepared_again() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until_staging(&host(2));
    world.disconnect(&host(2));
    let mut anew = FakeHostAgent::new(host(2));
    (anew.ledger, anew.generation) = ("anew".to_owned(), Generation(2));
    world.agents.insert(host(2), anew);
    world.connect(&host(2));
    world.finish(RolloutState::Succeeded);
}

/// Its agent says so just after the abort.
#[test]
fn an_abort_is_not_halted_by_a_host_that_cannot_be_prepared() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until_staging(&host(2));
    let number = world.state.hosts[&host(2)].outboxes[&cluster()].pending[0].number;
    assert_eq!(world.control(ControlAction::Abort), Response::Done);
    let refused = OrderAnswered {
        host: host(2),
        cluster: cluster(),
        number,
        token: Token(0),
        accepted: false,
        code: None,
        why: "the zip is damaged".to_owned(),
        ledger_position: 1,
        chain: String::new(),
        state: None,
    };
    assert_eq!(world.apply(Cmd::OrderAnswered(refused)), Response::Done);
    world.finish(RolloutState::Aborted);
}
