//! Every rollout that disturbed a host ends with a read-back, or leaves it to the next one (S11).

use grayfin_coordinator_core::{
    Cmd, Response,
    state::commands::{CanaryReported, ControlAction},
};
use grayfin_types::{
    Code, RolloutId,
    plan::CanarySpec,
    reason::Reason,
    rollout::{CanaryStatus, HostPhase, RolloutState},
};

use crate::support::{
    agent::FakeHostAgent,
    model::{NEW, host},
    world::{World, request},
};

const CANARY: CanarySpec = CanarySpec::New { rows_per_second: 100 };

/// The host agent that writes while the first host is upgraded.
fn writer(world: &mut World) -> &mut FakeHostAgent {
    world.agents.get_mut(&host(1)).unwrap()
}

fn aborted_after(fault: impl FnOnce(&mut World)) -> World {
    let mut world = World::started(3, CANARY);
    world.until_at_work(2);
    fault(&mut world);
    assert_eq!(world.control(ControlAction::Abort), Response::Done);
    world.finish(RolloutState::Aborted);
    world
}

fn unverified() -> World {
    let world = aborted_after(|world| writer(world).rows_unread = 1);
    assert_unverified(&world);
    world
}

fn assert_unverified(world: &World) {
    let screen = world.screen();
    assert!(screen.now.contains("unverified"), "{}", screen.now);
    assert!(screen.waits.iter().any(|it| it.code.to_string() == "GF0904"), "{:?}", screen.waits);
}

/// Starts the second rollout, and returns the id of the first.
fn start_next(world: &mut World, canary: CanarySpec) -> RolloutId {
    let first = std::mem::replace(&mut world.id, RolloutId::new("r2").unwrap());
    let answer = world.start(&request(canary));
    assert!(answer.ready, "{:#?}", answer.findings);
    first
}

/// Waits until the second rollout is held back, with no writer started and no host locked.
fn until_held_back(world: &mut World, code: &str) -> Reason {
    let why =
        world.until_waiting(Code::ALL.iter().copied().find(|it| it.to_string() == code).unwrap());
    world.restart_coordinator();
    world.steps(300);
    assert_eq!(world.state.rollouts[&world.id].canary.epoch, 0, "the table was dropped");
    assert_eq!(world.granted(), []);
    why
}

fn acknowledge(world: &mut World, why: &Reason, first: RolloutId) {
    let command = format!("`grayfin rollout acknowledge-loss {first} --reason REASON`");
    assert!(why.remedy.contains(&command), "{why:?}");
    let second = std::mem::replace(&mut world.id, first);
    assert_eq!(world.control(ControlAction::AcknowledgeLoss), Response::Done);
    world.id = second;
}

#[test]
fn an_abort_reads_the_rows_back() {
    let world = aborted_after(|_| ());
    let screen = world.screen();
    assert!(screen.canary.starts_with("0 lost of") && screen.waits.is_empty(), "{screen:?}");

    let mut world = aborted_after(|world| writer(world).rows_lost = 3);
    assert!(world.screen().now.starts_with("ROWS LOST: 3"), "{}", world.screen().now);
    world.look_around(NEW);
    assert!(!world.plan(&request(CANARY)).ready);
}

#[test]
fn an_abort_before_any_host_has_nothing_to_verify() {
    let mut world = World::started(3, CANARY);
    world.until("the canary writes", |it| it.state.rollouts[&it.id].canary.epoch > 0);
    writer(&mut world).rows_unread = 1;
    world.control(ControlAction::Abort);
    world.finish(RolloutState::Aborted);
    assert_eq!((world.granted(), world.screen().waits), (vec![], vec![]));
}

#[test]
fn an_abort_does_not_hang_on_a_host_agent_that_is_away_or_silent() {
    assert_unverified(&aborted_after(|world| world.disconnect(&host(1))));
    assert_unverified(&aborted_after(|world| writer(world).read_back_hangs = true));
}

#[test]
fn a_broken_lock_leaves_the_rows_unverified() {
    let mut world = World::started(3, CANARY);
    world.until_phase(2, HostPhase::Done);
    world.until_at_work(3);
    let token = world.token();
    assert_eq!(world.control(ControlAction::BreakLock { token }), Response::Done);
    assert_unverified(&world);
    world.until_closed();
    let first = start_next(&mut world, CANARY);
    world.finish(RolloutState::Succeeded);
    world.id = first;
    assert!(!world.screen().now.contains("unverified"), "{}", world.screen().now);
}

#[test]
fn the_next_rollout_continues_once_it_has_read_the_unverified_rows() {
    let mut world = unverified();
    assert!(world.state.notifications.pending.back().unwrap().text.contains("unverified"));
    start_next(&mut world, CANARY);
    until_held_back(&mut world, "GF0904");
    writer(&mut world).rows_unread = 0;
    world.finish(RolloutState::Succeeded);
}

#[test]
fn the_next_rollout_finds_the_loss_of_unverified_rows_and_keeps_the_evidence() {
    let mut world = unverified();
    (writer(&mut world).rows_unread, writer(&mut world).rows_lost) = (0, 2);
    let first = start_next(&mut world, CANARY);
    let why = until_held_back(&mut world, "GF0903");
    assert!(why.evidence.contains("r1 found 2 row(s) missing"), "{why:?}");
    writer(&mut world).rows_lost = 0;
    acknowledge(&mut world, &why, first);
    world.finish(RolloutState::Succeeded);
}

#[test]
fn rows_that_stay_unreadable_can_be_acknowledged() {
    let mut world = unverified();
    let first = start_next(&mut world, CANARY);
    let why = until_held_back(&mut world, "GF0904");
    acknowledge(&mut world, &why, first.clone());
    writer(&mut world).rows_unread = 0;
    world.until_at_work(3);
    world.id = first;
    let screen = world.screen();
    assert!(screen.now.contains("unverified") && screen.waits.is_empty(), "{screen:?}");
}

#[test]
fn a_rollout_without_a_canary_leaves_unverified_rows_for_a_later_one() {
    let mut world = unverified();
    let first = start_next(&mut world, CanarySpec::Off);
    world.finish(RolloutState::Succeeded);
    world.id = first;
    assert_unverified(&world);
}

/// Answers the open read-back of the first rollout in place of its writer.
fn answer_late(world: &mut World, first: &RolloutId, status: CanaryStatus) {
    let order = world.state.rollouts[first].canary.checks[&host(1)].number;
    let (rollout, host) = (first.clone(), host(1));
    world.apply(Cmd::CanaryReported(CanaryReported { rollout, host, epoch: 1, order, status }));
}

#[test]
fn a_host_that_has_lost_its_journals_verifies_nothing() {
    let mut world = aborted_after(|world| world.disconnect(&host(1)));
    let first = world.id.clone();
    answer_late(&mut world, &first, CanaryStatus::default());
    assert_unverified(&world);
}

#[test]
fn rows_that_were_dropped_with_their_table_are_no_loss() {
    let mut world = aborted_after(|world| world.disconnect(&host(1)));
    assert_eq!(world.control(ControlAction::AcknowledgeLoss), Response::Done);
    world.connect(&host(1));
    let first = start_next(&mut world, CANARY);
    world.until_at_work(3);
    answer_late(
        &mut world,
        &first,
        CanaryStatus { acknowledged: 9, lost: 9, ..CanaryStatus::default() },
    );
    assert_eq!(world.state.rollouts[&first].loss, None);
}

#[test]
fn a_plan_names_the_wait_for_a_writer_that_has_lost_its_journal() {
    let mut world = unverified();
    world.tamper = |facts| facts.canary_journals = Some([RolloutId::new("r1").unwrap()].into());
    world.look_around(NEW);
    assert!(world.plan(&request(CANARY)).ready);

    world.tamper = |facts| facts.canary_journals = Some([].into());
    world.look_around(NEW);
    let answer = world.plan(&request(CANARY));
    let findings = format!("{:?}", answer.findings);
    assert!(!answer.ready && findings.contains("acknowledge-loss r1"), "{findings}");
    assert!(world.plan(&request(CanarySpec::Off)).ready);

    assert_eq!(world.control(ControlAction::AcknowledgeLoss), Response::Done);
    assert!(world.plan(&request(CANARY)).ready);
}
