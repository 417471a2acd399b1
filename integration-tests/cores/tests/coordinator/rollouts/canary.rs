//! The canary writes at its full rate only around hosts.

use grayfin_coordinator_core::{
    Cmd,
    state::{CanaryPhase, commands::ControlAction, fleet::FleetAction},
    status_view::{impact, lists},
    view::OpenWindow,
};
use grayfin_types::{
    Code,
    plan::{CanaryOrder, CanarySpec},
    rollout::{HostPhase, RolloutState, RolloutStatus},
    step::Step,
    windows::{Selector, Span},
};

use crate::{
    operators::operator_commands::failing,
    scheduling::{fleets::wish, windows::tell},
    support::{
        agent::Fault,
        world::{Dice, World},
    },
};

const CANARY: CanarySpec = CanarySpec::New { rows_per_second: 100 };

/// What the writer that runs was told last.
fn writer(world: &World) -> Option<&CanaryOrder> {
    world.agents.values().find_map(|agent| agent.canary.as_ref())
}

fn status(world: &World) -> RolloutStatus {
    let live = Some((&world.view, world.now_ms));
    lists::describe(&world.state, &world.state.rollouts[&world.id], live, world.now_ms)
}

fn set_window(world: &mut World, is_open: bool) {
    if !world.state.fleet.has_time_limits(&crate::support::model::cluster()) {
        let (from_ms, until_ms) = (1_700_000_000_000, 1_800_000_000_000);
        wish(world, FleetAction::Freeze { from_ms, until_ms, select: Selector::default() });
    }
    let always =
        OpenWindow { span: Span { from_ms: 0, until_ms: u64::MAX / 2 }, begins: String::new() };
    tell(world, is_open.then_some(always).into_iter().collect());
}

/// Lets ten seconds pass, in which the writer must be the same one, and idle.
fn assert_idles(world: &mut World) {
    world.steps(5);
    let before = (status(world).canary.acknowledged, writer(world).cloned());
    world.steps(100);
    let now = status(world);
    assert_eq!((now.canary.acknowledged, writer(world).cloned()), before);
    assert_eq!(now.canary.state, "idle".into());
    assert!(now.situation.unwrap().canary.contains("slowed down"));
    assert!(now.waiting.iter().all(|why| why.code != Code::CanaryDown), "{:?}", now.waiting);
}

#[test]
fn the_canary_rests_until_the_first_window_and_idles_between_windows() {
    let mut world = World::started(3, CANARY);
    set_window(&mut world, false);
    world.until_state(RolloutState::Running);
    world.steps(50);
    world.restart_coordinator();
    world.steps(50);
    let now = status(&world);
    assert_eq!((now.canary.state.as_str(), now.canary.sent), ("resting", 0));
    assert_eq!(world.state.rollouts[&world.id].canary.epoch, 0);
    assert_eq!(now.waiting.iter().map(|why| why.code).collect::<Vec<_>>(), [Code::NoWindow]);

    set_window(&mut world, true);
    world.until("a writer", |w| writer(w).is_some());
    assert!(!writer(&world).unwrap().reset, "`dropTable` can hang a cluster of this version");
    world.until_phase(2, HostPhase::Recovering);
    set_window(&mut world, false);
    world.until_phase(2, HostPhase::Done);
    assert_idles(&mut world);
    set_window(&mut world, true);
    world.finish(RolloutState::Succeeded);
}

#[test]
fn the_canary_stops_if_the_rollout_is_paused_before_its_first_host() {
    let mut world = World::started(3, CANARY);
    world.until("a writer", |w| writer(w).is_some());
    world.control(ControlAction::Pause);
    world.until("it rests", |w| status(w).canary.state.as_str() == "resting");
    assert_eq!(writer(&world), None);
    world.control(ControlAction::Resume);
    world.until("a writer", |w| writer(w).is_some());
    assert!(!writer(&world).unwrap().reset, "the rows of the first one are to be read back");
    world.finish(RolloutState::Succeeded);
}

#[test]
fn a_pause_slows_the_canary_only_when_the_host_is_done() {
    let mut world = World::started(3, CANARY);
    world.until_at_work(2);
    world.control(ControlAction::Pause);
    while world.phase(2) != HostPhase::Done {
        assert!(!writer(&world).unwrap().idle);
        world.step();
    }
    assert_idles(&mut world);
    world.control(ControlAction::Resume);
    world.finish(RolloutState::Succeeded);
}

#[test]
fn a_halt_slows_the_canary_and_the_status_always_shows_that_writes_continue() {
    let mut world = failing(Fault::Undo(Step::Backup));
    for _ in 0..20 {
        assert!(status(&world).situation.unwrap().canary.starts_with("writes continue"));
        let rollout = &world.state.rollouts[&world.id];
        assert!(!impact::for_rollout(&world.state, &world.view, rollout, world.now_ms).urgent);
        world.step();
    }
    assert_idles(&mut world);
}

#[test]
fn a_late_answer_to_a_change_of_rate_does_not_revive_a_writer_that_is_being_stopped() {
    let mut world = World::started(3, CANARY);
    world.until_at_work(2);
    let phase = |w: &World| w.state.rollouts[&w.id].canary.phase.clone();
    let (rollout, host) = (world.id.clone(), phase(&world).host().unwrap().clone());
    world.apply(Cmd::CanaryStart { rollout: rollout.clone(), host: host.clone(), idle: true });
    world.apply(Cmd::CanaryStop { rollout, end: false });
    while world.agents[&host].canary.is_some() {
        assert_eq!(phase(&world), CanaryPhase::Stopping { host: host.clone() });
        world.step();
    }
    world.finish(RolloutState::Succeeded);
}

#[test]
fn no_host_is_locked_beside_an_idle_writer_whenever_windows_and_pauses_come() {
    for seed in 0..12 {
        let (mut world, mut dice) = (World::started(3, CANARY), Dice(seed));
        for _ in 0..300 {
            match dice.roll(24) {
                0 => set_window(&mut world, false),
                1..=3 => set_window(&mut world, true),
                4 => drop(world.control(ControlAction::Pause)),
                5..=7 => drop(world.control(ControlAction::Resume)),
                _ => {}
            }
            let held = world.held();
            world.step();
            if held.is_none() && world.held().is_some() {
                assert!(!writer(&world).unwrap().idle, "seed {seed}");
                assert_eq!(status(&world).canary.state, "writing".into(), "seed {seed}");
            }
        }
        set_window(&mut world, true);
        world.control(ControlAction::Resume);
        world.finish(RolloutState::Succeeded);
    }
}

#[test]
fn only_repaired_versions_drop_the_canarys_table() {
    let can_drop = |text| crate::support::model::version(text).can_drop_during_writes();
    assert!(["3.00.2.7", "3.00.4.3", "3.00.5", "3.00.6.1"].into_iter().all(can_drop));
    assert!(!["2.00.18", "3.00.2.6", "3.00.3.4", "3.00.4.2"].into_iter().any(can_drop));
}
