//! No failure hides another (S7). The order of hosts is db2, db3, db1.

use grayfin_coordinator_core::{
    gates::failures,
    state::{FailureCause, commands::ControlAction},
    ways_out,
};
use grayfin_types::{
    Code,
    plan::{PauseAfter, PlanRequest},
    rollout::{HostPhase, RolloutState},
    ways_out::{Goal, WayKind, WaysOut, WaysRequest},
};

use crate::{
    new_version::serving::{CANARY, behave},
    repairs::{
        failures::{crash, records, restart},
        repair::succeed,
        rollback::rollback,
        ways_out::way,
    },
    support::{
        model::{NEW, OLD, alias, cluster, host, version},
        probes::FAST,
        typing::type_command,
        world::{World, request},
    },
};

/// What happens to node2.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cause {
    CleanStop,
    Crash,
    FailsQueries,
    RefusesWrites,
    NoStart,
}

impl Cause {
    const ALL: [Self; 5] =
        [Self::CleanStop, Self::Crash, Self::FailsQueries, Self::RefusesWrites, Self::NoStart];

    fn inject(self, world: &mut World) {
        let node = alias("node2");
        if self != Self::NoStart && world.rollout_state() != Some(RolloutState::Paused) {
            world.until_phase(2, HostPhase::Recovering);
            world.until("it is watched", |world| {
                world.state.rollouts[&world.id].host(&host(2)).unwrap().watched.is_some()
            });
        }

        match self {
            Self::CleanStop => restart_cleanly(world),
            Self::Crash => world.model.set_up(&node, false, world.now_ms),
            Self::FailsQueries => behave(world, move |it| FAST.filter(|_| it.spec.alias != node)),
            Self::RefusesWrites => world.writes.refusing.push(node),
            Self::NoStart => world.model.node_mut("node2").fails_in = vec![version(NEW)],
        }
    }
}

fn restart_cleanly(world: &mut World) {
    world.model.shut_down(&alias("node2"), world.now_ms);
    world.model.set_up(&alias("node2"), true, world.now_ms);
}

fn upgrading() -> World {
    let request = PlanRequest { pause_after: PauseAfter::First, ..request(CANARY) };
    let mut world = World::new(3);
    world.policy.soak_ms = 8_000;
    assert!(world.start(&request).ready);
    world
}

fn menu(world: &World) -> WaysOut {
    ways_out::find(&world.state, &world.view, &WaysRequest::new(cluster()), world.now_ms).unwrap()
}

fn take(world: &mut World, kind: WayKind) {
    for command in way(world, kind).unwrap().commands {
        assert_eq!(type_command(world, &command, NEW), [], "{command}");
        if command.contains("rollout abort") {
            world.until_state(RolloutState::Aborted);
        }
    }
}

/// What refuses the next upgrade to the new version.
fn version_refusal(world: &World) -> String {
    let reasons = failures(&world.plan(&request(CANARY)).findings).into_iter();
    reasons.filter(|why| why.code == Code::VersionFailed).map(|why| why.evidence).collect()
}

fn holds_every_cluster(world: &World) -> bool {
    world.state.failed_version(&cluster(), &version(NEW)).unwrap().cause == FailureCause::Node
}

#[test]
fn each_ordered_pair_of_causes_on_one_node_keeps_both() {
    for (first, second) in Cause::ALL.into_iter().flat_map(|a| Cause::ALL.map(|b| (a, b))) {
        let mut world = upgrading();
        first.inject(&mut world);
        world.until_halted();
        take(&mut world, WayKind::Stop);
        let earlier = menu(&world).failures;

        behave(&mut world, |_| FAST);
        world.writes.refusing.clear();
        world.model.node_mut("node2").fails_in.clear();
        take(&mut world, WayKind::Restart);
        second.inject(&mut world);
        world.until(&format!("{second:?} halts after {first:?}"), |it| {
            it.rollout_state() == Some(RolloutState::Halted)
        });
        take(&mut world, WayKind::Stop);

        let failures = menu(&world).failures;
        assert!(failures.iter().any(|it| it.contains(world.id.as_str())), "{failures:?}");
        assert!(first == second || earlier.iter().all(|it| failures.contains(it)), "{failures:?}");
        let refusal = version_refusal(&world);
        assert!(failures.iter().all(|it| refusal.contains(it)), "{refusal}");
        assert_eq!(
            holds_every_cluster(&world),
            [first, second] != [Cause::CleanStop; 2],
            "{first:?}, {second:?}"
        );
    }
}

fn refuses_writes_and_is_restarted() -> World {
    let mut world = upgrading();
    Cause::RefusesWrites.inject(&mut world);
    world.until_halted();
    take(&mut world, WayKind::Finish);
    world.until_state(RolloutState::Paused);
    Cause::CleanStop.inject(&mut world);
    world.until_halted();
    world.steps(20);
    world
}

#[test]
fn a_false_alarm_clears_no_version_that_refuses_writes() {
    let mut world = refuses_writes_and_is_restarted();
    take(&mut world, WayKind::Acknowledge);

    let refusal = version_refusal(&world);
    assert!(refusal.contains("writes") && refusal.contains("clean shutdown"), "{refusal}");
    assert_ne!(menu(&world).recommended, Some(Goal::Continue));
}

#[test]
fn a_soak_ends_only_the_entries_whose_checks_have_passed() {
    let mut world = refuses_writes_and_is_restarted();
    world.control(ControlAction::Resume);
    world.finish(RolloutState::Succeeded);

    let failures = menu(&world).failures;
    let host_codes = &world.state.failed_host(&cluster(), &host(2)).unwrap().codes;
    assert_eq!(Vec::from_iter(host_codes), [&Code::WritesRefused]);
    assert!(failures[0].contains("writes"), "{failures:?}");
}

#[test]
fn a_node_stays_watched_after_a_clean_stop_and_after_a_crash() {
    let crash: fn(&mut World) = |world| crash(world, "node2");
    for exits in [[restart_cleanly, crash, crash], [crash, crash, restart_cleanly]] {
        let mut world = upgrading();
        world.until_state(RolloutState::Paused);
        for exit in exits {
            exit(&mut world);
            world.steps(20);
        }

        assert_eq!(world.state.rollouts[&world.id].host(&host(2)).unwrap().exits, 3);
        assert!(holds_every_cluster(&world));
        assert_ne!(menu(&world).recommended, Some(Goal::Continue));
        let waits = world.status().waiting;
        let mut exits = waits.iter().filter(|why| why.code == Code::NodeExited);
        assert!(exits.any(|why| !why.evidence.contains("clean")), "{waits:?}");
    }
}

#[test]
fn the_restart_of_a_healthy_host_blames_no_version() {
    let mut world = upgrading();
    world.until_state(RolloutState::Paused);
    world.control(ControlAction::Resume);
    world.finish(RolloutState::Succeeded);

    assert!(world.start_next(&restart()).ready);
    Cause::Crash.inject(&mut world);
    world.until_halted();
    assert_eq!(records(&world), (vec![host(2)], false));
}

#[test]
fn a_rollback_on_command_is_noted_and_blocks_nothing() {
    let mut world = upgrading();
    world.until_state(RolloutState::Paused);
    world.abort();
    world.model.target = OLD;
    succeed(&mut world, &rollback(None));

    world.model.target = NEW;
    world.look_around(NEW);
    let response = world.plan(&request(CANARY));
    let notes = response.preflight.unwrap().notes;
    assert!(response.ready);
    assert!(
        notes.iter().any(|it| it.contains("rolled back") && it.contains("no fix")),
        "{notes:?}"
    );
    assert!(!menu(&world).way(WayKind::Fix).unwrap().title.contains(NEW));
}

#[test]
fn the_codes_of_a_format_15_record_become_entries() {
    let mut world = refuses_writes_and_is_restarted();
    world.abort();
    let mut state = serde_json::to_value(&world.state).unwrap();
    let stored = &mut state["failures"]["trade"];
    let record = stored["hosts"]["db2"].as_object_mut().unwrap();
    record.remove("entries");
    let mut failure = record["failure"].clone();
    failure["cause"] = "node".into();
    failure["other_codes"] = serde_json::json!([Code::WritesRefused]);
    stored["versions"] = vec![failure].into();
    world.state = grayfin_coordinator_core::migrate(state).unwrap();

    world.restart_coordinator();
    world.steps(5);
    let refusal = version_refusal(&world);
    assert!(refusal.contains("writes") && refusal.contains("clean shutdown"), "{refusal}");
    take(&mut world, WayKind::Acknowledge);
    assert!(holds_every_cluster(&world));
}

#[test]
fn a_node_that_was_started_by_hand_needs_no_other_version() {
    let mut world = upgrading();
    Cause::NoStart.inject(&mut world);
    world.until_halted();
    assert_eq!(menu(&world).recommended, Some(Goal::OtherVersion));

    world.model.node_mut("node2").fails_in.clear();
    world.model.start_host(&host(2), world.now_ms);
    world.steps(20);
    assert_eq!(menu(&world).recommended, Some(Goal::Continue));
}
