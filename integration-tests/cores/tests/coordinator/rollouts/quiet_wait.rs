//! A rollout that waits for a distant start probes its cluster only now and then.

use grayfin_coordinator_core::{health::summarize, state::fleet::FleetAction, view::OpenWindow};
use grayfin_types::{
    Code,
    health::HealthLevel,
    plan::StartTime,
    rollout::RolloutState,
    windows::{Selector, Span},
};

use crate::{
    new_version::serving::{CANARY, started},
    scheduling::{fleets::wish, windows::tell},
    support::{
        model::{alias, cluster},
        probes::FAST,
        world::{STEP_MS, World, request},
    },
};

const START_MS: u64 = 1_800_000_000_000;
const MINUTE_MS: u64 = 60_000;

/// A rollout that has waited for a minute, and starts in this many more. A step takes a second.
fn postponed(minutes: u64) -> World {
    let mut request = request(CANARY);
    request.schedule.not_before = Some(StartTime { at_ms: START_MS, text: "T".to_owned() });
    let mut world = started(&request, |_| FAST);
    world.epoch_ms = Some(START_MS - (minutes + 1) * MINUTE_MS - world.now_ms);
    wait_a_minute(world)
}

/// The same for a rollout that a freeze holds back.
fn frozen(minutes: u64) -> World {
    let mut world = started(&request(CANARY), |_| FAST);
    let from_ms = START_MS - (minutes + 1) * MINUTE_MS;
    world.epoch_ms = Some(from_ms - world.now_ms);
    wish(
        &mut world,
        FleetAction::Freeze { from_ms, until_ms: START_MS, select: Selector::default() },
    );
    let span = Span { from_ms: START_MS, until_ms: START_MS + 600 * MINUTE_MS };
    tell(&mut world, vec![OpenWindow { span, begins: "T".to_owned() }]);
    wait_a_minute(world)
}

fn wait_a_minute(mut world: World) -> World {
    world.until_waiting(Code::WindowClosed);
    world.step_ms = 1_000;
    world.steps(60);
    world
}

fn is_probing(world: &World) -> bool {
    world.probes.iter().any(|probe| probe.whole_cluster)
}

fn wait_codes(world: &World) -> Vec<Code> {
    world.state.rollouts[&world.id].waiting.iter().map(|why| why.code).collect()
}

#[test]
fn a_distant_start_costs_one_probe_in_two_minutes_and_shows_no_other_wait() {
    let mut world = postponed(600);
    let mut probes = 0;
    for _ in 0..1_200 {
        world.step();
        probes += usize::from(is_probing(&world));
        assert_eq!(wait_codes(&world), [Code::WindowClosed]);
    }

    assert!((9..=10).contains(&probes), "{probes} probes in twenty minutes");
    assert!(world.state.notifications.pending.iter().all(|it| !it.text.contains("needs you")));
    let health = summarize(&world.state, &world.view, &cluster(), world.now_ms);
    assert_eq!(health.level, HealthLevel::Serves, "{}", health.text);
}

#[test]
fn the_probes_are_back_ten_minutes_before_the_start_and_the_first_host_is_not_late() {
    let delay_of_first_lock_ms = |minutes| {
        let mut world = postponed(minutes);
        while world.view.fleet.wall_ms + 1_000 < START_MS {
            world.step();
            assert!(is_probing(&world) || START_MS - world.view.fleet.wall_ms > 10 * MINUTE_MS);
            assert_eq!(wait_codes(&world), [Code::WindowClosed]);
        }

        world.step_ms = STEP_MS;
        world.until("the first lock", |world| world.held().is_some());
        let delay_ms = world.view.fleet.wall_ms - START_MS;
        world.finish(RolloutState::Succeeded);
        delay_ms
    };
    assert_eq!(delay_of_first_lock_ms(31), delay_of_first_lock_ms(5));
}

#[test]
fn a_fault_that_would_block_the_start_is_notified_within_five_minutes() {
    let faults: [fn(&mut World); 3] = [
        |world| world.model.set_up(&alias("node2"), false, world.now_ms),
        // Only a probe of the whole cluster shows the others.
        |world| world.model.leader = None,
        |world| world.model.factor = 3,
    ];
    let cases = [postponed, frozen].into_iter().flat_map(|start| faults.map(|it| (start, it)));
    for (index, (start, fault)) in cases.enumerate() {
        let mut world = start(600);
        // The worst moment: just after a probe.
        world.until("a probe", is_probing);
        world.steps(2);
        world.state.notifications.pending.clear();

        fault(&mut world);
        world.steps(299);
        assert_eq!(world.state.notifications.pending.len(), 1, "{index}: {:?}", wait_codes(&world));
        assert!(is_probing(&world), "{index}");
    }
}

#[test]
fn a_schedule_that_opens_between_two_probes_is_noticed_at_once() {
    let mut world = postponed(600);
    world.until("a probe", is_probing);
    world.steps(60);
    assert!(!is_probing(&world));

    world.epoch_ms = Some(START_MS - world.now_ms);
    world.step();
    assert!(is_probing(&world) && world.held().is_none(), "old facts allow no lock");
    world.step_ms = STEP_MS;
    world.finish(RolloutState::Succeeded);
}
