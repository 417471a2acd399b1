//! What screens say of nodes that are down, on purpose or not. The order of hosts is db2, db3, db1.

use grayfin_coordinator_core::{
    state::commands::ControlAction,
    status_view::{hosts, lists},
};
use grayfin_types::{
    Code,
    plan::{CanarySpec, PauseAfter, PlanRequest},
    reason::{Observed, Responsible},
    rollout::{HostPhase, RolloutState},
    status_view::{CheckResult, HostGroup, RolloutHealth},
    step::Step,
};

use crate::support::{
    agent::Fault,
    model::{NEW, alias, cluster, host},
    world::{World, request},
};

const CANARY: CanarySpec = CanarySpec::New { rows_per_second: 100 };

fn set_up(world: &mut World, node: &str, up: bool) {
    world.model.set_up(&alias(node), up, world.now_ms);
}

fn assert_needs_nobody(world: &World) {
    let status = world.status();
    let screen = status.situation.as_ref().unwrap();
    let explanation = hosts::explain(&world.state, &world.view, &world.id, world.now_ms).unwrap();
    let mut reasons = status.waiting.iter().chain(&explanation.waiting);
    assert!(reasons.all(|why| why.code.responsible() == Responsible::Automatic), "{screen:#?}");
    assert_ne!(screen.rollout_health, RolloutHealth::NeedsOperator, "{screen:#?}");
    assert!(screen.hosts.iter().all(|it| !it.step.contains("is down")), "{screen:#?}");

    let health = screen.health.as_ref().unwrap();
    assert!(!health.text.contains("may be unavailable") && !world.impact().urgent, "{screen:#?}");
    for check in lists::describe_checks(&explanation.gates) {
        let is_automatic = check.responsible.is_none_or(|who| who == Responsible::Automatic);
        assert!(is_automatic && check.result != CheckResult::Block, "{check:?} in {screen:#?}");
    }
}

/// Facts lag behind the host agent's reports by up to a probe interval.
#[test]
fn a_healthy_upgrade_never_asks_for_a_person() {
    for look_ms in [300, 700, 1_100, 1_500] {
        let mut world = World::new(3);
        world.look_ms = look_ms;
        assert!(world.start(&request(CANARY)).ready);
        world.until("the end", |world| {
            assert_needs_nobody(world);
            world.rollout_state() == Some(RolloutState::Succeeded)
        });
    }
}

#[test]
fn writes_that_fail_during_a_stop_need_a_person_once_they_time_out() {
    let mut world = World::started(3, CANARY);
    world.until_phase(2, HostPhase::Working { step: Step::Backup });
    world.agents.get_mut(&host(2)).unwrap().stalls = true;
    world.model.refuses_writes = true;
    world.steps(20);
    assert_needs_nobody(&world);

    world.until("it is urgent", |world| world.impact().urgent);
    assert!(world.screen().health.unwrap().text.contains("may be unavailable"));
    assert!(world.state.alarm_reasons(&cluster()).is_empty(), "the screen is ahead of the alarm");
}

#[test]
fn another_hosts_node_that_dies_during_a_start_needs_a_person() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until_phase(2, HostPhase::Working { step: Step::Join });
    world.agents.get_mut(&host(2)).unwrap().stalls = true;
    set_up(&mut world, "node3", false);
    world.steps(10);

    let screen = world.screen();
    assert_eq!(screen.rollout_health, RolloutHealth::NeedsOperator);
    assert!(screen.waits.iter().any(|it| it.code == Code::NodeLost) && world.impact().urgent);
}

#[test]
fn a_host_with_a_dead_node_is_not_up() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until_phase(2, HostPhase::Recovering);
    world.steps(5);
    set_up(&mut world, "node2", false);
    world.until_halted();
    assert_eq!(world.screen().hosts[0].step, "started, but a node is down");

    world.abort();
    let screen = world.screen();
    assert!(screen.hosts[0].step.starts_with("started, but a node is down"), "{screen:#?}");
    assert!(screen.now.starts_with("aborted, 0 of 3 hosts done; failed: `db2`"), "{}", screen.now);
}

#[test]
fn a_halt_for_lost_rows_blames_no_check_until_a_node_dies_too() {
    let mut world = World::started(3, CANARY);
    world.agents.get_mut(&host(1)).unwrap().rows_lost = 3;
    world.until_halted();
    assert_eq!(world.screen().now, "ROWS LOST: 3; halted, db2 is up, but test rows are missing");

    set_up(&mut world, "node2", false);
    world.steps(10);
    assert!(world.screen().now.ends_with("a node has gone down"), "{}", world.screen().now);
}

#[test]
fn mixed_versions_leave_the_advice_on_a_failed_version_to_the_ways_out() {
    let mut world = World::new(3);
    let upgrade = PlanRequest { pause_after: PauseAfter::First, ..request(CanarySpec::Off) };
    assert!(world.start(&upgrade).ready);
    world.until_state(RolloutState::Paused);
    set_up(&mut world, "node2", false);
    world.until_halted();
    assert_eq!(world.screen().hosts[0].group, HostGroup::Failed, "its row is not green");
    set_up(&mut world, "node2", true);
    world.abort();
    world.control(ControlAction::acknowledge(host(2)));
    world.look_around(NEW);

    let lines = lists::hosts(&world.state, &world.view, world.now_ms);
    let mixed = lines[0].problems.iter().find(|it| it.code == Code::UpgradeUnfinished).unwrap();
    assert!(mixed.detail.ends_with(crate::support::world::REPAIR), "{mixed:?}");
}

fn open_outages(world: &World) -> Vec<&str> {
    let outages = &world.state.rollouts[&world.id].outages;
    outages.iter().filter(|it| it.is_open()).map(|it| it.node.as_str()).collect()
}

#[test]
fn a_node_that_is_still_starting_after_a_failed_start_is_down_until_it_is_ready() {
    let mut world = World::started(3, CanarySpec::Off);
    world.agents.get_mut(&host(2)).unwrap().fault = Some(Fault::Fail(Step::Join));
    world.until_halted();
    let healthy = std::mem::replace(&mut world.tamper, |facts| {
        for node in facts.nodes.iter_mut().filter(|it| it.spec.alias == alias("node2")) {
            node.ready = Observed::Known(false);
        }
    });
    world.steps(20);
    assert_eq!(open_outages(&world), ["node2"]);

    world.tamper = healthy;
    world.steps(20);
    assert!(open_outages(&world).is_empty());
}

#[test]
fn a_node_that_dies_before_the_first_stop_of_its_host_is_an_outage() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until_phase(3, HostPhase::Working { step: Step::Guard });
    world.agents.get_mut(&host(3)).unwrap().stalls = true;
    set_up(&mut world, "node3", false);
    world.steps(10);
    assert_eq!(open_outages(&world), ["node3"]);
}
