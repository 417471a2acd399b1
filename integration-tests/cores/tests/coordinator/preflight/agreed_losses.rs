//! An agreed loss is no failure, and an operator's word is no evidence against a version (S13).
//! The order of hosts is db2, db3, db1.

use grayfin_coordinator_core::state::commands::ControlAction;
use grayfin_types::{
    Code, host::HostFacts, plan::PlanRequest, rollout::RolloutState, status_view::Preflight,
    step::Step, ways_out::WayKind,
};

use crate::{
    new_version::serving::CANARY,
    preflight::expected_back::{add_object, site, ways, with_feed, with_manual_table},
    repairs::{
        failures::{FIX, begin_in_fleet, launch_fleet, records, restart},
        halts::fail_join,
    },
    support::{
        agent::Fault,
        model::{NEW, host, version},
        typing::type_command,
        world::{World, request},
    },
};

const TABLE: &str = "node3/shared_table/manual";

fn with_only_manual_table(facts: &mut HostFacts) {
    if facts.host == host(3) {
        add_object(facts, "shared_table", "manual");
    }
}

fn preflight(world: &World, request: &PlanRequest) -> Preflight {
    world.plan(request).preflight.unwrap()
}

fn type_printed_command(world: &mut World, request: &PlanRequest) -> String {
    world.look_around(NEW);
    let command = preflight(world, request).start_command.unwrap();
    assert_eq!(type_command(world, &command, FIX), [], "{command}");
    command
}

#[test]
fn the_printed_command_gives_up_a_table_that_no_script_mentions_and_succeeds() {
    let mut world = site(with_manual_table);
    let Preflight { start_warning, expect_back, .. } = preflight(&world, &request(CANARY));
    let alternative = format!("--expect-back {}", expect_back.unwrap());
    assert!(start_warning.unwrap().contains(&alternative));

    let command = type_printed_command(&mut world, &request(CANARY));
    assert!(command.contains(&format!("--accept-loss {TABLE}")), "{command}");
    world.until_at_work(3);
    world.tamper = with_feed;
    world.missing_objects.insert((host(3), Step::Join), vec![TABLE.to_owned()]);
    world.finish(RolloutState::Succeeded);
    assert_eq!((world.halts(), world.impact().urgent), (0, false));
    assert!(world.status().caveats.describe().concat().contains(TABLE));
}

#[test]
fn such_a_table_needs_no_startup_script_and_no_digest() {
    let mut world = site(|facts| {
        with_only_manual_table(facts);
        facts.nodes_without_script =
            Some(facts.nodes.iter().map(|it| it.spec.alias.clone()).collect());
    });
    let command = type_printed_command(&mut world, &request(CANARY));
    assert!(command.contains(TABLE) && !command.contains("--expect-back"), "{command}");
}

#[test]
fn a_table_that_has_come_back_by_itself_is_expected_from_then_on() {
    let mut world = site(with_only_manual_table);
    assert!(type_printed_command(&mut world, &request(CANARY)).contains(TABLE));
    world.finish(RolloutState::Succeeded);

    for hosts in [vec![], vec![host(2), host(3)], vec![host(3)]] {
        let request = PlanRequest { restart: Some(hosts), ..restart() };
        let command = type_printed_command(&mut world, &request);
        assert!(command.contains("--expect-back") && !command.contains(TABLE), "{command}");
        world.finish(RolloutState::Succeeded);

        type_printed_command(
            &mut world,
            &PlanRequest { restart: Some(vec![host(1)]), ..restart() },
        );
        world.finish(RolloutState::Succeeded);
    }
}

#[test]
fn a_table_that_was_created_by_hand_again_is_not_expected() {
    for is_in_halt in [false, true] {
        let mut world = site(with_only_manual_table);
        type_printed_command(&mut world, &request(CANARY));
        if is_in_halt {
            world.until_at_work(3);
            fail_join(&mut world, 3, Code::HookFailed);
            world.agents.get_mut(&host(3)).unwrap().fault = None;
            world.control(ControlAction::Retry);
        } else {
            world.missing_objects.insert((host(3), Step::Join), vec![TABLE.to_owned()]);
        }
        world.finish(RolloutState::Succeeded);
        assert!(type_printed_command(&mut world, &restart()).contains(TABLE));
    }
}

fn new_version_drops_feed(facts: &mut HostFacts) {
    if !facts.running_versions().contains(&version(NEW)) {
        with_feed(facts);
    }
}

/// The coordinator's own comparison halts it.
fn halted_without(tamper: fn(&mut HostFacts)) -> World {
    let mut world = site(tamper);
    world.policy.recover_timeout_ms = 60_000;
    type_printed_command(&mut world, &request(CANARY));
    world.until_halted();
    world.steps(30);
    world
}

#[test]
fn a_wrong_word_halts_calmly_spares_the_version_and_stops_after_one_host() {
    let mut world = halted_without(new_version_drops_feed);
    world.steps(600);
    assert!(!world.impact().urgent && world.state.alarms.is_empty(), "{:?}", world.impact());
    assert_eq!(world.until_halted().code, Code::NotRestored);
    world.abort();
    assert_eq!(records(&world), (vec![host(2)], false));

    type_printed_command(&mut world, &request(CANARY));
    world.steps(1_200);
    assert!(world.granted().iter().all(|it| *it == host(2)), "{:?}", world.granted());
    assert!(!world.impact().urgent, "{:?}", world.impact());
}

#[test]
fn one_missing_object_that_a_script_names_is_still_urgent_and_blames_the_version() {
    let mut world = halted_without(|facts| {
        new_version_drops_feed(facts);
        if !facts.running_versions().contains(&version(NEW)) {
            add_object(facts, "stream_table", "quotes").unwrap().survives_restart = true;
        }
    });
    assert!(world.impact().urgent);
    world.abort();
    assert_eq!(records(&world), (vec![host(2)], true));
}

#[test]
fn a_wrong_word_stops_the_fleet() {
    let mut world = World::new(3);
    launch_fleet(&mut world);
    assert!(begin_in_fleet(&mut world, false).ready);
    fail_join(&mut world, 2, Code::NotRestored);
    assert!(world.state.fleet.active().unwrap().version_failure.is_some());
    assert!(!world.impact().urgent);
}

#[test]
fn a_way_out_does_not_expect_a_table_that_was_given_up() {
    let mut world = site(with_manual_table);
    type_printed_command(&mut world, &request(CANARY));
    world.agents.get_mut(&host(2)).unwrap().fault = Some(Fault::Undo(Step::Backup));
    world.until_halted();
    let fix = ways(&world).way(WayKind::Fix).unwrap().clone();
    assert!(fix.commands.concat().contains(&format!("--accept-loss {TABLE}")), "{fix:?}");
    assert!(fix.risks.iter().any(|it| it.text.contains(TABLE)), "{fix:?}");
}
