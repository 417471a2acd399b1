//! A pause is watched like a soak (S7, S11). The order of hosts is db2, db3, db1.

use grayfin_coordinator_core::{
    state::{CheckVerdict, commands::ControlAction, fleet::FleetAction},
    status_view::impact,
};
use grayfin_types::{
    Code,
    plan::{PauseAfter, PlanRequest},
    rollout::{HostPhase, RolloutState},
};

use crate::{
    new_version::{
        serving::{CANARY, behave, is_new, started},
        site_check::play,
    },
    repairs::failures::records,
    scheduling::{fleets::wish, windows::freeze},
    support::{
        agent::Fault,
        model::{alias, host},
        probes::FAST,
        world::{World, request},
    },
};

fn pausing() -> PlanRequest {
    PlanRequest { pause_after: PauseAfter::First, ..request(CANARY) }
}

fn paused() -> World {
    let mut world = started(&pausing(), |_| FAST);
    world.until_state(RolloutState::Paused);
    world.steps(20);
    world
}

fn lose_rows(world: &mut World, with_table: bool) {
    for agent in world.agents.values_mut() {
        (agent.rows_lost, agent.table_vanished) = (5, with_table);
    }
}

fn is_urgent(world: &World) -> bool {
    impact::for_rollout(&world.state, &world.view, &world.state.rollouts[&world.id], world.now_ms)
        .urgent
}

#[test]
fn rows_that_are_lost_in_a_pause_or_a_halt_cost_no_further_host() {
    for halts in [false, true] {
        let mut world = paused();
        if halts {
            world.model.set_up(&alias("agent2"), false, world.now_ms);
            world.until_halted();
            world.model.set_up(&alias("agent2"), true, world.now_ms);
        }
        lose_rows(&mut world, false);
        world.control(ControlAction::Resume);
        world.restart_coordinator();
        assert_eq!((world.until_halted().code, world.granted()), (Code::CanaryLoss, vec![host(2)]));
    }
}

#[test]
fn rows_that_are_lost_in_the_wait_for_a_window_cost_no_further_host() {
    let mut world = started(&request(CANARY), |_| FAST);
    world.until_phase(2, HostPhase::Recovering);
    freeze(&mut world);
    world.until_phase(2, HostPhase::Done);
    world.steps(50);
    lose_rows(&mut world, false);
    wish(&mut world, FleetAction::Unfreeze { id: 1 });
    assert_eq!((world.until_halted().code, world.granted()), (Code::CanaryLoss, vec![host(2)]));
}

#[test]
fn a_vanished_table_halts_a_pause_and_its_rows_are_counted() {
    let mut world = paused();
    lose_rows(&mut world, true);
    let why = world.until_halted();
    assert!(why.evidence.starts_with("its table has vanished") && is_urgent(&world), "{why:?}");
    world.steps(10);
    assert!(world.screen().now.starts_with("ROWS LOST"));
    world.control(ControlAction::Resume);
    assert_eq!((world.until_halted(), world.granted()), (why.clone(), vec![host(2)]));
    world.follow_remedy(&why, ControlAction::Abort);
    world.finish(RolloutState::Aborted);
    assert!(world.state.rollouts[&world.id].has_open_loss());
}

#[test]
fn a_host_that_is_retried_under_its_lock_is_not_stopped_after_a_loss_in_the_halt() {
    for with_table in [true, false] {
        let mut world = started(&request(CANARY), |_| FAST);
        world.agents.get_mut(&host(3)).unwrap().fault = Some(Fault::Refuse);
        world.until_halted();
        world.agents.get_mut(&host(3)).unwrap().fault = None;
        lose_rows(&mut world, with_table);
        world.steps(20);
        world.control(ControlAction::Retry);
        world.steps(200);
        world.until_halted();
        assert!(world.screen().now.starts_with("ROWS LOST"));
        assert!(world.model.of_host(&host(3)).all(|node| node.up && !is_new(node)));
    }
}

#[test]
fn the_site_check_runs_in_a_pause() {
    let mut world = started(&PlanRequest { site_check: true, ..pausing() }, |_| FAST);
    play(&mut world, 400, |_| CheckVerdict::Pass);
    assert_eq!(world.rollout_state(), Some(RolloutState::Paused));
    play(&mut world, 5, |_| CheckVerdict::Halt);
    assert_eq!(world.until_halted().code, Code::SiteCheckFailed);
    assert_eq!(records(&world), (vec![host(2)], true));
}

#[test]
fn old_nodes_that_fail_beside_new_ones_are_notified_and_the_operator_may_finish() {
    let mut running = started(&PlanRequest { soak_ms: Some(5_000), ..request(CANARY) }, |_| FAST);
    running.until_phase(2, HostPhase::Recovering);
    for mut world in [paused(), running] {
        behave(&mut world, |node| FAST.filter(|_| is_new(node)));
        let why = world.until_halted();
        assert_eq!((why.code, world.granted()), (Code::OldNodeFails, vec![host(2)]));
        assert!(world.state.notifications.pending.back().unwrap().text.contains("node1, node3"));
        assert_eq!(world.screen().comparison.unwrap().rows[0].result, "old node, fails queries");
        assert!(is_urgent(&world) && world.state.failures.is_empty());
        world.restart_coordinator();
        world.follow_remedy(&why, ControlAction::Resume);
        world.finish(RolloutState::Succeeded);
        assert_eq!(world.halts(), 1);
    }
}

#[test]
fn a_yes_at_a_pause_retries_no_halt_that_has_come_meanwhile() {
    let mut world = paused();
    world.model.set_up(&alias("agent2"), false, world.now_ms);
    world.until_halted();
    world.model.set_up(&alias("agent2"), true, world.now_ms);
    world.steps(20);
    world.control(ControlAction::EndPause);
    assert_eq!(world.rollout_state(), Some(RolloutState::Halted));

    let mut world = paused();
    world.control(ControlAction::EndPause);
    world.finish(RolloutState::Succeeded);
}
