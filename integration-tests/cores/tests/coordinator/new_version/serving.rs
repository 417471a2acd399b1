//! An upgraded node that fails queries stops the rollout (S7). The order of hosts is db2, db3, db1.

use grayfin_coordinator_core::{
    gates::failures,
    state::{code_policy::code_policy, commands::ControlAction},
    status_view::{hosts::explain, impact},
};
use grayfin_types::{
    Code, RolloutId,
    plan::{CanarySpec, PauseAfter, PlanRequest},
    rollout::{HostPhase, RolloutState},
    serving::Latency,
};

use crate::{
    operators::printed_commands::overriding,
    support::{
        model::{NEW, Node, host, version},
        probes::{FAST, ReadProber},
        world::{World, request},
    },
};

pub(crate) const CANARY: CanarySpec = CanarySpec::New { rows_per_second: 100 };

pub(crate) fn is_new(node: &Node) -> bool {
    node.version == version(NEW)
}

pub(crate) fn started(
    request: &PlanRequest,
    behaviour: impl FnMut(&Node) -> Option<Latency> + 'static,
) -> World {
    let mut world = World::new(3);
    world.reads = ReadProber::new(behaviour);
    let answer = world.start(request);
    assert!(answer.ready, "{:#?}", failures(&answer.findings));
    world
}

pub(crate) fn behave(world: &mut World, behaviour: impl FnMut(&Node) -> Option<Latency> + 'static) {
    world.reads.behaviour = Box::new(behaviour);
}

/// The note of a check that passes.
pub(crate) fn note(world: &World, gate: &str) -> Option<String> {
    let gates = explain(&world.state, &world.view, &world.id, world.now_ms).unwrap().gates;
    gates.into_iter().find(|finding| finding.gate.as_str() == gate).unwrap().note
}

pub(crate) fn new_fails(node: &Node) -> Option<Latency> {
    FAST.filter(|_| !is_new(node))
}

#[test]
fn a_version_that_serves_nobody_halts_after_one_host_however_short_the_soak() {
    for soak_ms in [0, 2_000, 3_000_000] {
        let mut world =
            started(&PlanRequest { soak_ms: Some(soak_ms), ..request(CANARY) }, new_fails);
        let why = world.until_halted();
        assert_eq!((why.code, why.subject.as_str()), (Code::NotServing, "node2"));
        assert_eq!(why.evidence, "queries through this upgraded data node fail: no such table");
        assert!(code_policy(why.code).stops_fleet_rollout(false));
        assert_eq!(world.granted(), [host(2)]);
        let rollout = &world.state.rollouts[&world.id];
        assert!(impact::for_rollout(&world.state, &world.view, rollout, world.now_ms).urgent);
    }
}

#[test]
fn a_resume_continues_only_if_the_node_is_repaired() {
    let mut world = started(&request(CANARY), new_fails);
    let why = world.until_halted();
    world.follow_remedy(&why, ControlAction::Resume);
    world.restart_coordinator();
    assert_eq!((world.until_halted().code, world.granted().len()), (Code::NotServing, 1));
    behave(&mut world, |_| FAST);
    world.follow_remedy(&why, ControlAction::Resume);
    world.finish(RolloutState::Succeeded);
    assert_eq!(world.halts(), 2);
}

#[test]
fn a_node_that_begins_to_fail_in_a_pause_halts_the_rollout() {
    let mut world =
        started(&PlanRequest { pause_after: PauseAfter::First, ..request(CANARY) }, |_| FAST);
    world.until_state(RolloutState::Paused);
    behave(&mut world, new_fails);
    assert_eq!(world.until_halted().subject, "node2");
}

#[test]
fn starting_again_is_refused_and_no_override_stops_the_last_data_node_that_serves() {
    let mut world = started(&request(CANARY), new_fails);
    let why = world.until_halted();
    world.follow_override(&why);
    let why = world.until_halted();
    assert_eq!((why.subject.as_str(), world.granted()), ("node3", vec![host(3)]));
    world.abort();
    let overridden = overriding("failed-version", overriding("serves", request(CANARY)));
    let refused = failures(&world.start_next(&overridden).findings).remove(0);
    assert_eq!((refused.code, refused.subject.as_str()), (Code::LastServing, "node1"));

    world.id = RolloutId::new("again").unwrap();
    let answer = world.start(&request(CANARY));
    let codes: Vec<Code> = failures(&answer.findings).iter().map(|why| why.code).collect();
    assert_eq!(
        (answer.ready, codes),
        (false, vec![Code::VersionFailed, Code::NotServing, Code::NotServing, Code::LastServing])
    );
}

#[test]
fn a_version_with_the_fix_takes_the_failing_host_first_even_if_it_leads() {
    let fails = |node: &Node| FAST.filter(|_| is_new(node) || node.host != host(1));
    let mut world = started(&request(CANARY), fails);
    assert_eq!(world.state.rollouts[&world.id].plan.hosts[0].host, host(1));
    world.finish(RolloutState::Succeeded);
    assert_eq!((&world.granted()[0], world.halts()), (&host(1), 0));
}

#[test]
fn a_version_without_the_fix_halts_on_the_host_that_failed_before() {
    let mut world = started(&request(CANARY), |node| FAST.filter(|_| node.host != host(3)));
    assert_eq!((world.until_halted().subject.as_str(), world.granted()), ("node3", vec![host(3)]));
}

#[test]
fn the_last_node_must_answer_because_it_did_before() {
    let mut world =
        started(&request(CANARY), |node| FAST.filter(|_| !is_new(node) || node.host != host(1)));
    assert_eq!(world.until_halted().subject, "node1");
}

#[test]
fn two_failures_in_a_row_and_an_outage_of_all_nodes_halt_nothing() {
    let mut calls = std::collections::BTreeMap::new();
    let mut world = started(&request(CANARY), move |node| {
        let count = calls.entry((node.spec.alias.clone(), node.version.clone())).or_insert(0);
        *count += 1;
        FAST.filter(|_| !matches!(*count, 2 | 3))
    });
    world.until_phase(3, HostPhase::Recovering);
    behave(&mut world, |_| None);
    world.steps(600);
    assert_eq!(world.granted().len(), 2);
    behave(&mut world, |_| FAST);
    world.finish(RolloutState::Succeeded);
    assert_eq!(world.halts(), 0);
}

#[test]
fn a_serving_check_that_cannot_be_judged_says_so_and_blocks_nothing() {
    for (mut world, why) in [
        (started(&request(CanarySpec::Off), new_fails), "the canary is off"),
        (started(&request(CANARY), |_| None), "no old node answers queries either"),
    ] {
        world.until_phase(2, HostPhase::Recovering);
        world.steps(15);
        assert_eq!(note(&world, "serves"), Some(format!("not checked: {why}")));
        world.finish(RolloutState::Succeeded);
    }
}
