//! When the chunks are scanned. A scan is heavy work for the leading DolphinDB controller.

use std::sync::Arc;

use grayfin_coordinator_core::{
    gates, health::summarize, state::commands::ControlAction, view::ClusterView,
};
use grayfin_types::{
    Code,
    health::HealthLevel,
    plan::{PauseAfter, StartTime},
    rollout::RolloutState,
};

use crate::{
    new_version::serving::{CANARY, started},
    support::{
        model::{NEW, cluster, host},
        probes::FAST,
        world::{STEP_MS, World, request},
    },
};

const START_MS: u64 = 1_800_000_000_000;

#[derive(Debug, Clone, Copy)]
enum Rest {
    Paused,
    Postponed,
}

const RESTS: [Rest; 2] = [Rest::Paused, Rest::Postponed];

impl Rest {
    fn begin(self) -> World {
        let mut request = request(CANARY);
        match self {
            Self::Paused => request.pause_after = PauseAfter::First,
            Self::Postponed => {
                let not_before = Some(StartTime { at_ms: START_MS, text: "T".to_owned() });
                request.schedule.not_before = not_before;
            }
        }

        let mut world = started(&request, |_| FAST);
        world.view.fleet.wall_ms = START_MS - 1;
        match self {
            Self::Paused => world.until_state(RolloutState::Paused),
            Self::Postponed => drop(world.until_waiting(Code::WindowClosed)),
        }
        // The start's own request for probes has expired then.
        world.steps(60);
        world
    }

    fn end(self, world: &mut World) {
        match self {
            Self::Paused => drop(world.control(ControlAction::Resume)),
            Self::Postponed => world.view.fleet.wall_ms = START_MS,
        }
    }
}

fn is_scanning(world: &World) -> bool {
    world.probes.iter().any(|probe| probe.chunks)
}

#[test]
fn a_healthy_cluster_gets_no_scan_in_ten_minutes_of_rest() {
    for rest in RESTS {
        let mut world = rest.begin();
        world.step_ms = 1_000;
        for _ in 0..600 {
            world.step();
            assert!(!is_scanning(&world), "{rest:?}");
        }

        let waiting = &world.state.rollouts[&world.id].waiting;
        assert_eq!(waiting.len(), 1, "{rest:?}: {waiting:#?}");
        let health = summarize(&world.state, &world.view, &cluster(), world.now_ms);
        assert_eq!(health.level, HealthLevel::Serves);
        assert!(
            health.text.contains("The replicas of the chunks are not scanned now"),
            "{}",
            health.text
        );

        world.step_ms = STEP_MS;
        rest.end(&mut world);
        world.finish(RolloutState::Succeeded);
    }
}

#[test]
fn a_copy_that_is_lost_in_a_rest_holds_the_next_host_back() {
    for rest in RESTS {
        // The last scan is still younger than the age limit of facts after the short rest.
        for steps in [0, 100] {
            let mut world = rest.begin();
            world.look_around(NEW);
            world.view.clusters.get_mut(&cluster()).unwrap().demand = None;
            world.steps(steps + 3);
            let granted = world.granted();

            world.model.chunks[0].current_on.pop();
            rest.end(&mut world);
            world.until_waiting(Code::ReplicasMissing);
            assert_eq!(world.granted(), granted, "{rest:?} after {steps} steps");
        }
    }
}

#[test]
fn a_node_that_goes_down_in_a_rest_brings_the_scans_back() {
    for rest in RESTS {
        let mut world = rest.begin();
        world.steps(100);
        for node in world.model.chunks[0].current_on.clone() {
            world.model.set_up(&node, false, world.now_ms);
        }
        world.steps(10);
        assert!(is_scanning(&world), "{rest:?}");
        let health = summarize(&world.state, &world.view, &cluster(), world.now_ms);
        assert!(health.text.contains("no node that is up has a current copy"), "{}", health.text);
    }
}

#[test]
fn a_pause_does_not_end_the_scans_of_a_host_that_is_at_work() {
    let mut world = started(&request(CANARY), |_| FAST);
    world.until_at_work(2);
    world.control(ControlAction::Pause);
    world.until("the lock ends", |world| {
        assert!(is_scanning(world) || world.held().is_none());
        world.held().is_none()
    });
}

fn cluster_view(world: &mut World) -> &mut ClusterView {
    world.view.clusters.get_mut(&cluster()).unwrap()
}

fn set_scan_ms(world: &mut World, scan_ms: u64) {
    Arc::make_mut(&mut cluster_view(world).chunks.as_mut().unwrap().facts).scan_ms = scan_ms;
}

#[test]
fn a_short_rest_does_not_wait_for_the_cooldown_of_a_slow_scan() {
    let mut world = Rest::Paused.begin();
    set_scan_ms(&mut world, 60_000);
    world.steps(100);

    // No further scan arrives before the lock.
    world.control(ControlAction::Resume);
    let rollout = &world.state.rollouts[&world.id];
    let findings =
        gates::evaluate_before_host(&world.state, &world.view, rollout, &host(3), world.now_ms);
    let waits = gates::failures(&findings);
    assert!(waits.iter().all(|why| why.code != Code::FactStale), "{waits:#?}");
}

#[test]
fn a_plan_says_that_it_lacks_a_running_scan() {
    let mut world = World::new(3);
    world.look_around(NEW);
    cluster_view(&mut world).facts.as_mut().unwrap().value.scan_running_ms = Some(45_000);
    let response = world.plan(&request(CANARY));
    assert!(response.ready && response.scan_running_ms().is_none(), "the last scan has to do");

    cluster_view(&mut world).chunks = None;
    let response = world.plan(&request(CANARY));
    assert_eq!((response.ready, response.scan_running_ms()), (false, Some(45_000)));
    let waits = gates::failures(&response.findings);
    assert!(
        waits.iter().all(|why| why.evidence.ends_with("counting the chunks for 45 s")),
        "{waits:#?}"
    );
}

#[test]
fn the_first_forecast_has_the_scans_and_their_cooldown() {
    // A host is down for 30 s. The last scan begins when it is up, or after the cooldown.
    for (scan_ms, host_s) in [(500, 32), (2_000, 42), (10_000, 210), (60_000, 660)] {
        let mut world = World::new(3);
        world.look_around(NEW);
        set_scan_ms(&mut world, scan_ms);

        let preflight = world.plan(&request(CANARY)).preflight.unwrap();
        assert_eq!(Vec::from_iter(preflight.hosts.iter().map(|it| it.ms / 1_000)), [host_s; 3]);
        let basis = preflight.time.unwrap().basis;
        assert_eq!(basis.contains("a chunk scan takes"), scan_ms >= 1_000, "{basis}");
    }
}
