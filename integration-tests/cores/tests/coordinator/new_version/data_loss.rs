//! Lost rows outlast the rollout that found them (S11).

use grayfin_coordinator_core::{
    Response,
    state::{FINISHED_KEPT, commands::ControlAction},
    status_view::{impact, lists},
};
use grayfin_types::{
    Code, RolloutId,
    plan::CanarySpec,
    reason::CheckDecision,
    rollout::{HostPhase, RolloutState, RolloutStatus},
    status_view::HostGroup,
};

use crate::support::{
    model::{NEW, host},
    world::{Dice, World, request},
};

const CANARY: CanarySpec = CanarySpec::New { rows_per_second: 100 };

fn halted_by_a_loss() -> World {
    let mut world = World::started(3, CANARY);
    lose(&mut world, 3);
    world.until_state(RolloutState::Halted);
    world
}

fn lose(world: &mut World, rows: u64) {
    world.agents.get_mut(&host(1)).unwrap().rows_lost = rows;
}

fn abort(world: &mut World) {
    assert_eq!(world.control(ControlAction::Abort), Response::Done);
    world.finish(RolloutState::Aborted);
}

fn status(world: &World) -> RolloutStatus {
    let live = Some((&world.view, world.now_ms));
    lists::describe(&world.state, &world.state.rollouts[&world.id], live, 0)
}

fn is_blocked(world: &mut World) -> bool {
    world.look_around(NEW);
    let answer = world.plan(&request(CANARY));
    let gate = answer.findings.iter().find(|it| it.gate.as_str() == "lost-rows").unwrap();
    matches!(gate.decision, CheckDecision::Block { .. }) && !answer.ready
}

fn assert_stands_first(world: &World) {
    let status = status(world);
    let now = status.situation.unwrap();
    assert_eq!(now.now, "ROWS LOST: 3; aborted, 0 of 3 hosts done; failed: `db2`");
    assert_eq!(now.waits[0].code, Code::LossUnacknowledged);
    let commands: Vec<&str> = now.actions.iter().map(|it| it.command.as_str()).collect();
    assert_eq!(commands, ["grayfin rollout acknowledge-loss r1 --reason REASON"]);
    let checked = now.hosts.iter().find(|it| it.host == host(2)).unwrap();
    assert_eq!(
        (checked.group, checked.step.as_str()),
        (HostGroup::Failed, "up, but its check failed")
    );
    assert!(status.hosts.iter().all(|it| it.phase != HostPhase::Done));
    let hosts = lists::hosts(&world.state, &world.view, world.now_ms);
    assert_eq!(hosts[0].problems[0].code, Code::LossUnacknowledged);
    assert!(impact::for_fleet(&world.state, &world.view, world.now_ms).urgent);
}

#[test]
fn a_loss_blocks_the_next_rollout_until_it_is_acknowledged() {
    let mut world = halted_by_a_loss();
    assert!(matches!(world.control(ControlAction::AcknowledgeLoss), Response::Refused { .. }));
    abort(&mut world);
    world.restart_coordinator();
    assert!(is_blocked(&mut world), "the next plan is ready");
    assert_stands_first(&world);
    assert_eq!(
        world.state.notifications.pending.back().unwrap().code,
        Some(Code::LossUnacknowledged)
    );
    let mut waived = request(CANARY);
    waived.overrides.push(("lost-rows".to_owned(), "for ever".to_owned()));
    assert!(!world.plan(&waived).ready);

    assert_eq!(world.control(ControlAction::AcknowledgeLoss), Response::Done);
    let after = status(&world);
    assert_eq!(after.data_loss.unwrap().acknowledged.unwrap().reason, "because");
    assert!(after.situation.unwrap().now.starts_with("ROWS LOST: 3"), "the record stays true");
    lose(&mut world, 0);
    world.start_another();
    world.finish(RolloutState::Succeeded);
    let logged = serde_json::to_string(&world.bodies().collect::<Vec<_>>()).unwrap();
    assert!(logged.contains("ann acknowledged the lost rows of rollout r1: «because»"));
}

#[test]
fn a_loss_that_an_earlier_release_has_stored_counts() {
    let mut world = halted_by_a_loss();
    abort(&mut world);
    let mut stored = serde_json::to_value(&world.state).unwrap();
    let rollout = stored["rollouts"]["r1"].as_object_mut().unwrap();
    rollout.remove("loss").unwrap();
    rollout["canary"]["purpose"] = "db2:1:0:1:0".into();
    for run in rollout["hosts"].as_array_mut().unwrap() {
        run.as_object_mut().unwrap().remove("check_failed");
    }
    world.state = grayfin_coordinator_core::migrate(stored).unwrap();
    assert!(is_blocked(&mut world));
    assert_stands_first(&world);
    assert_eq!(world.control(ControlAction::AcknowledgeLoss), Response::Done);
    assert!(!is_blocked(&mut world));
}

#[test]
fn a_loss_outlasts_any_number_of_other_rollouts() {
    let mut world = halted_by_a_loss();
    abort(&mut world);
    let lost = world.id.clone();
    let mut other = world.state.rollouts[&lost].clone();
    (other.loss, other.cluster) = (None, "other".parse().unwrap());
    other.canary.checks.clear();
    for number in 0..=FINISHED_KEPT {
        other.id = RolloutId::new(format!("o{number}")).unwrap();
        other.started_ms += 1;
        world.state.rollouts.insert(other.id.clone(), other.clone());
    }
    // Old rollouts are forgotten at a start. This plan was made before the loss was known.
    let mut start = world.stored.iter().find(|it| it.contains("start-r1")).unwrap().clone();
    start = start.replace("start-r1", "start-r2").replace("\"r1\"", "\"r2\"");
    world.apply(serde_json::from_str::<grayfin_coordinator_core::StampedCmd>(&start).unwrap().cmd);
    world.id = RolloutId::new("r2").unwrap();
    world.steps(200);
    assert!(world.state.rollouts.contains_key(&lost));
    assert!(!world.state.rollouts.contains_key(&RolloutId::new("o0").unwrap()));
    assert_eq!(world.granted(), []);
    assert!(status(&world).waiting.iter().any(|it| it.code == Code::LossUnacknowledged));
}

#[test]
fn a_host_that_never_became_healthy_is_not_done_after_an_abort() {
    let mut world = World::new(3);
    world.policy.recover_timeout_ms = 5_000;
    assert!(world.start(&request(CanarySpec::Off)).ready);
    world.until_phase(2, HostPhase::Recovering);
    world.model.recovery_tasks = 7;
    world.until_state(RolloutState::Halted);
    abort(&mut world);
    let status = status(&world);
    assert_eq!(status.situation.unwrap().now, "aborted, 0 of 3 hosts done; failed: `db2`");
    assert_eq!(status.hosts.iter().find(|it| it.host == host(2)).unwrap().phase, HostPhase::Failed);
}

#[test]
fn no_sequence_of_commands_forgets_a_loss() {
    for seed in 0..12 {
        let (mut world, mut dice) = (halted_by_a_loss(), Dice(seed));
        world.twice = 10;
        for _ in 0..8 {
            match dice.roll(6) {
                0 => world.restart_coordinator(),
                1 => drop(world.control(ControlAction::Resume)),
                2 => drop(world.control(ControlAction::Retry)),
                3 => drop(world.control(ControlAction::Pause)),
                4 => drop(world.control(ControlAction::Skip { host: Some(host(3)) })),
                _ => world.steps(usize::try_from(dice.roll(40)).unwrap()),
            }
            assert_eq!(status(&world).canary.lost, 3, "seed {seed}");
        }
        let token = world.token();
        let end =
            if seed % 3 == 0 { ControlAction::BreakLock { token } } else { ControlAction::Abort };
        assert_eq!(world.control(end), Response::Done);
        world.until("it ends", |it| it.rollout_state().is_some_and(RolloutState::is_final));
        world.until_closed();
        assert_eq!(world.granted(), [host(2)], "seed {seed}");
        assert!(is_blocked(&mut world), "seed {seed}");
    }
}

#[test]
fn rows_that_are_all_found_again_are_no_loss() {
    let mut world = halted_by_a_loss();
    lose(&mut world, 0);
    world.control(ControlAction::Resume);
    world.finish(RolloutState::Succeeded);
    let status = status(&world);
    assert_eq!((status.data_loss, status.canary.lost), (None, 0));
    assert!(status.hosts.iter().all(|it| it.phase == HostPhase::Done));
}
