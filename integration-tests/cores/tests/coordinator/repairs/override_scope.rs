//! The override of a probe covers the nodes that it listed. The order of hosts is db2, db3, db1.

use grayfin_types::{
    Code,
    events::EventBody,
    plan::{PlanRequest, PlanResponse},
    rollout::RolloutState,
};

use crate::{
    new_version::{
        latency::new_is_slow,
        serving::{CANARY, behave, is_new, new_fails, started},
    },
    operators::printed_commands::overriding,
    repairs::failures::{begin_in_fleet, launch_fleet, records},
    support::{
        model::{alias, host},
        probes::{FAST, ReadProber},
        world::{World, request},
    },
};

fn has_note(response: &PlanResponse, text: &str) -> bool {
    response.preflight.as_ref().unwrap().notes.iter().any(|note| note.contains(text))
}

/// node3 fails queries in any version.
fn with_broken_node() -> World {
    let mut world = World::new(3);
    world.reads = ReadProber::new(|node| FAST.filter(|_| node.host != host(3)));
    world
}

#[test]
fn the_override_for_one_node_does_not_hide_the_next_one() {
    for kind in [Code::NotServing, Code::WritesRefused, Code::NodeSlow] {
        let mut world = started(&request(CANARY), |_| FAST);
        match kind {
            Code::NotServing => behave(&mut world, new_fails),
            Code::NodeSlow => behave(&mut world, new_is_slow),
            _ => {
                world.writes.refusing = ["node2", "node3"].map(alias).into();
            }
        }
        let why = world.until_waiting(kind);
        world.follow_override(&why);
        world.restart_coordinator();
        assert_eq!(world.until_waiting(kind).subject, "node3");
        world.steps(300);
        assert_eq!(world.granted(), [host(3)], "{kind}");
    }
}

#[test]
fn remedies_for_two_checks_keep_each_others_override_and_its_nodes() {
    let mut world =
        started(&request(CANARY), |node| FAST.filter(|_| !is_new(node) || node.host != host(2)));
    world.writes.refusing = vec![alias("node3")];
    for kind in [Code::NotServing, Code::WritesRefused] {
        let why = world.until_halted();
        assert_eq!(why.code, kind);
        world.follow_override(&why);
    }
    world.finish(RolloutState::Succeeded);
    assert_eq!(
        world.state.rollouts[&world.id].plan.overridden_nodes["serves"],
        [alias("node2")].into()
    );
}

#[test]
fn an_override_covers_all_if_it_lists_no_node_and_in_a_fleet() {
    for for_fleet in [false, true] {
        let mut world = with_broken_node();
        if !for_fleet {
            behave(&mut world, |_| FAST);
        }
        let response =
            world.start(&PlanRequest { for_fleet, ..overriding("serves", request(CANARY)) });
        assert!(has_note(&response, "WARNING: the override of `serves` lists no node"));
        // As a rollout that an older coordinator has stored.
        assert!(!serde_json::to_string(&world.state).unwrap().contains("overridden_nodes"));
        behave(&mut world, new_fails);
        world.until_waiting(Code::LastServing);
        assert_eq!((world.granted().len(), world.halts()), (2, 0));
    }
}

#[test]
fn a_node_that_fails_at_the_start_is_named_and_listed() {
    let mut world = with_broken_node();
    let response = world.start(&overriding("serves", request(CANARY)));
    assert!(has_note(&response, "the override of `serves` covers only `node3`"));
    world.finish(RolloutState::Succeeded);
    assert!(has_note(&with_broken_node().start(&request(CANARY)), "`node3` fail already"));
}

#[test]
fn a_node_that_failed_before_does_not_speak_against_the_version() {
    let mut world = with_broken_node();
    launch_fleet(&mut world);
    begin_in_fleet(&mut world, false);
    let why = world.until_halted();
    assert!(why.evidence.contains("as they did before the rollout"), "{why:?}");
    let names_it = |body: &EventBody| matches!(body, EventBody::Granted { reason, .. } if reason.contains("node3"));
    assert!(world.bodies().any(names_it));
    world.follow_override(&why);
    assert_eq!(records(&world), (vec![host(3)], false));
    assert_eq!(world.state.fleet.active().unwrap().version_failure, None);
    world.finish(RolloutState::Succeeded);
}
