//! A repair begins while no node accepts a write. The order of hosts is db2, db3, db1.

use grayfin_coordinator_core::gates::failures;
use grayfin_types::{
    Code,
    plan::{PauseAfter, PlanRequest},
    rollout::{HostPhase, RolloutState},
    ways_out::WayKind,
};

use crate::{
    new_version::{
        serving::{CANARY, behave},
        writes::with_long_soak,
    },
    repairs::{
        failures::{FIX, records},
        ways_out::way,
    },
    support::{
        model::{NEW, host},
        probes::FAST,
        typing::type_command,
        world::{World, request},
    },
};

/// Every node has refused writes since the soak of db1.
fn halted_in_outage() -> World {
    let mut world = with_long_soak(PauseAfter::Never);
    world.until_phase(1, HostPhase::Recovering);
    world.model.refuses_writes = true;
    assert_eq!(world.until_halted().code, Code::WritesFail);
    world
}

/// Types the printed commands of a way. Returns what has refused its start.
fn begin(world: &mut World, kind: WayKind) -> Vec<Code> {
    let mut refusals = Vec::new();
    for command in way(world, kind).unwrap().commands {
        refusals = type_command(world, &command, FIX);
        if command.contains("rollout abort") {
            world.finish(RolloutState::Aborted);
        }
    }
    refusals.iter().map(|why| why.code).collect()
}

#[test]
fn a_repair_waits_for_no_test_row_before_its_stop() {
    for kind in [WayKind::Rollback, WayKind::Restart, WayKind::Fix] {
        let mut world = halted_in_outage();
        assert_eq!(begin(&mut world, kind), []);
        world.until_phase(1, HostPhase::Recovering);
        assert!(world.impact().urgent, "{kind:?}");

        world.model.refuses_writes = false;
        world.finish(RolloutState::Succeeded);
        assert_eq!(records(&world).0, [], "{kind:?}");
    }
}

#[test]
fn the_soak_of_a_repaired_host_needs_a_write_through_it() {
    let mut world = halted_in_outage();
    assert_eq!(begin(&mut world, WayKind::Restart), []);
    let why = world.until_halted();
    assert_eq!((why.code, world.granted()), (Code::WritesFail, vec![host(1)]));
    assert_eq!(records(&world).0, [host(1)]);
}

#[test]
fn a_repair_without_a_test_row_spares_the_last_node_that_answers() {
    let mut world = halted_in_outage();
    assert_eq!(begin(&mut world, WayKind::Rollback), []);
    behave(&mut world, |node| FAST.filter(|_| node.host == host(1)));
    world.until_waiting(Code::LastServing);
    world.steps(200);
    assert_eq!(world.granted(), []);
}

#[test]
fn a_repair_keeps_the_table_that_its_queries_need() {
    let mut world = halted_in_outage();
    assert_eq!(begin(&mut world, WayKind::Rollback), []);
    world.until("a writer runs", |it| it.agents.values().any(|agent| agent.canary.is_some()));
    assert!(world.agents.values().flat_map(|it| &it.canary).all(|order| !order.reset));
}

#[test]
fn a_rollback_after_a_success_begins_in_a_write_outage() {
    let mut world = with_long_soak(PauseAfter::Never);
    world.finish(RolloutState::Succeeded);
    world.model.refuses_writes = true;
    let command = "grayfin rollout rollback trade --accept-rollback-risk REASON \
                   --vendor-confirmed REFERENCE";
    assert_eq!(type_command(&mut world, command, ""), []);
    world.until("a host is locked", |it| !it.granted().is_empty());
}

#[test]
fn any_other_rollout_waits_for_a_test_row_and_prints_the_way_on() {
    let mut world = World::new(3);
    world.model.refuses_writes = true;
    assert!(world.start(&request(CANARY)).ready);
    world.steps(300);
    assert_eq!(world.granted(), []);

    let remedy = &world.screen().waits[0].remedy;
    assert!(remedy.contains(&format!("--to {NEW}")), "{remedy}");
    assert!(remedy.contains("--override canary=REASON"), "{remedy}");
}

#[test]
fn only_the_leading_coordinators_disk_holds_a_repair_back() {
    let mut world = halted_in_outage();
    world.abort();
    let repair =
        PlanRequest { target: String::new(), restart: Some(vec![host(1)]), ..request(CANARY) };
    world.view.coordinator.free_floor_bytes = 2;

    world.view.coordinator.free_bytes = [(1, 1), (2, 2)].into();
    let refusals = failures(&world.start_next(&repair).findings);
    assert_eq!(refusals[0].subject, "coordinator 1");

    world.view.coordinator.free_bytes = [(1, 2), (2, 1)].into();
    let response = world.start_next(&repair);
    let room = response.findings.iter().find(|it| it.gate.as_str() == "room").unwrap();
    assert!(response.ready && room.note.as_ref().unwrap().starts_with("coordinator 2"), "{room:?}");
}
