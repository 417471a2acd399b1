//! An upgraded data node that refuses writes stops the rollout (S7). The order of hosts is db2, db3, db1.

use grayfin_coordinator_core::state::{commands::ControlAction, verdicts::verdict};
use grayfin_types::{
    Code, RolloutId,
    plan::PlanRequest,
    rollout::{HostPhase, RolloutState},
};

use crate::{
    new_version::serving::{CANARY, note, started},
    operators::printed_commands::overriding,
    support::{
        model::{NEW, Node, alias, host, version},
        probes::{FAST, WriteProber},
        world::{World, request},
    },
};

fn refusing(nodes: &[&str]) -> World {
    let mut world = started(&PlanRequest { soak_ms: Some(0), ..request(CANARY) }, |_| FAST);
    world.writes.insert(WriteProber::default()).refusing =
        nodes.iter().map(|it| alias(it)).collect();
    world
}

#[test]
fn a_node_that_reads_but_refuses_writes_halts_after_one_host_under_any_coordinator() {
    let mut world = refusing(&["node2"]);
    world.until_phase(2, HostPhase::Recovering);
    world.restart_coordinator();
    let why = world.until_halted();
    assert_eq!((why.code, why.subject.as_str()), (Code::WritesRefused, "node2"));
    assert_eq!(
        (verdict(why.code).stops_fleet_rollout(false), world.granted()),
        (true, vec![host(2)])
    );
    assert_eq!(world.screen().comparison.unwrap().rows[0].result, "refuses writes");
    world.writes.as_mut().unwrap().refusing.clear();
    world.follow_remedy(&why, ControlAction::Resume);
    world.finish(RolloutState::Succeeded);
}

#[test]
fn starting_again_halts_before_any_host_and_the_override_continues() {
    let mut world = refusing(&["node2"]);
    let why = world.until_halted();
    world.follow_remedy(&why, ControlAction::Abort);
    world.finish(RolloutState::Aborted);
    world.id = RolloutId::new("again").unwrap();
    assert!(world.start(&overriding("failed-version", request(CANARY))).ready);
    let why = world.until_halted();
    assert_eq!((why.code, world.granted().len()), (Code::WritesRefused, 0));
    world.follow_override(&why);
    world.finish(RolloutState::Succeeded);
}

#[test]
fn the_override_for_a_node_that_fails_queries_covers_its_writes() {
    let is_broken = |node: &Node| node.spec.alias == alias("node2") && node.version == version(NEW);
    let mut world = started(&request(CANARY), move |node| FAST.filter(|_| !is_broken(node)));
    world.writes.insert(WriteProber::default()).refusing = [alias("node2")].into();
    let why = world.until_halted();
    assert_eq!(why.code, Code::NotServing);
    world.follow_override(&why);
    world.finish(RolloutState::Succeeded);
}

#[test]
fn no_node_is_written_through_for_a_probe_while_a_host_is_down() {
    let mut world = refusing(&[]);
    let named = |world: &World| {
        let rollout = &world.state.rollouts[&world.id];
        world.view.write_probe(rollout, rollout.canary.phase.host()?)
    };
    world.until("db3 is down", |w| w.model.of_host(&host(3)).any(|node| !node.up));
    assert_eq!(named(&world), Some(Vec::new()));
    world.until_phase(3, HostPhase::Recovering);
    assert_eq!(named(&world), Some(vec![alias("node2"), alias("node3")]));
    world.finish(RolloutState::Succeeded);
    assert_eq!(
        world.screen().comparison.unwrap().notes,
        ["these figures are from the last check, and not current"]
    );
}

#[test]
fn with_an_older_host_agent_writes_are_not_judged() {
    let mut world = started(&request(CANARY), |_| FAST);
    world.until_phase(2, HostPhase::Recovering);
    let why = "not judged: the host agent of the canary is too old";
    assert_eq!(note(&world, "accepts-writes").as_deref(), Some(why));
    world.finish(RolloutState::Succeeded);
    assert_eq!(world.screen().comparison.unwrap().notes[1..], [format!("writes are {why}")]);
}
