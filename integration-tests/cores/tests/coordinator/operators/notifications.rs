//! What the site is told: each event once, whoever leads.

use grayfin_coordinator_core::{
    Cmd, Response,
    apply::notices::WaitTracker,
    state::commands::{ControlAction, NoticeAction},
};
use grayfin_types::{
    Code,
    notices::{Notice, NoticeKind},
    plan::CanarySpec,
    reason::Reason,
    rollout::RolloutState,
};

use crate::support::world::World;

/// The wall clock of the commands.
fn wall_ms(world: &World) -> u64 {
    1_700_000_000_000 + world.now_ms
}

fn pending(world: &World) -> Vec<(NoticeKind, Option<RolloutState>)> {
    world.state.notices.pending.iter().map(|notice| (notice.event, notice.state)).collect()
}

fn told(world: &mut World) -> Notice {
    let notice = world.state.notices.pending[0].clone();
    let ids = vec![notice.id.clone()];
    assert_eq!(world.apply(Cmd::Notice(NoticeAction::Delivered { ids })), Response::Done);
    notice
}

#[test]
fn a_halt_and_the_end_are_told_once_and_survive_a_change_of_the_leader() {
    let mut world = World::started(3, CanarySpec::Off);
    assert_eq!(pending(&world), []);
    let why = Reason::new(Code::StartFailed, "db2", "`node2` did not start", "mend it");
    let halt = Cmd::Halt { rollout: world.id.clone(), reason: why };
    world.apply(halt.clone());
    world.apply(halt);
    assert_eq!(pending(&world), [(NoticeKind::Halted, Some(RolloutState::Halted))]);
    world.restart_coordinator();
    let halted = told(&mut world);
    assert!(halted.text.contains("has halted and needs you: db2: `node2` did not"), "{halted:?}");
    assert_eq!((halted.code, halted.remedy.as_str()), (Some(Code::StartFailed), "mend it"));
    assert_eq!(pending(&world), []);
    world.control(ControlAction::Retry);
    world.finish(RolloutState::Succeeded);
    let ended = told(&mut world);
    assert_eq!((ended.event, ended.state), (NoticeKind::Ended, Some(RolloutState::Succeeded)));
    assert_ne!(ended.id, halted.id);
    assert_eq!(pending(&world), []);
}

#[test]
fn a_wait_for_a_person_is_told_once_when_it_has_lasted() {
    let mut world = World::started(3, CanarySpec::Off);
    world.control(ControlAction::Pause);
    world
        .until("it says what it waits for", |w| w.state.rollouts[&w.id].waiting_since_ms.is_some());
    let since_ms = world.state.rollouts[&world.id].waiting_since_ms.unwrap();
    let late = |world: &World, after_ms| {
        WaitTracker::default().overdue_waits(&world.state, since_ms + 900_000, after_ms)
    };
    assert_eq!(late(&world, 900_001), []);
    let [act] = &late(&world, 900_000)[..] else { panic!("one wait") };
    assert_eq!(world.apply(Cmd::Notice(act.clone())), Response::Done);
    assert!(matches!(world.apply(Cmd::Notice(act.clone())), Response::Ignored { .. }));
    assert_eq!(late(&world, 900_000), []);
    let notice = told(&mut world);
    assert_eq!((notice.event, notice.at_ms), (NoticeKind::Waiting, wall_ms(&world)));
    assert!(notice.text.contains("is paused as requested"), "{notice:?}");
    // The next wait is another one.
    world.control(ControlAction::Resume);
    world.control(ControlAction::Pause);
    world.until("it waits again", |w| {
        w.state.rollouts[&w.id].waiting_since_ms.is_some_and(|again| again != since_ms)
    });
    assert_eq!(late(&world, 0).len(), 1);
}

#[test]
fn what_ends_by_itself_needs_nobody() {
    let mut world = World::started(3, CanarySpec::Off);
    let wait = |code| Cmd::Waiting {
        rollout: world.id.clone(),
        reasons: vec![Reason::new(code, "trade", "so it is", "wait")],
    };
    let (recovering, missing) = (wait(Code::ChunksRecovering), wait(Code::AgentMissing));
    world.apply(recovering);
    assert_eq!(WaitTracker::default().overdue_waits(&world.state, u64::MAX, 1), []);
    world.apply(missing);
    assert_eq!(WaitTracker::default().overdue_waits(&world.state, u64::MAX, 1).len(), 1);
}

#[test]
fn a_host_that_stays_down_is_told_though_other_reasons_come_and_go() {
    const AFTER_MS: u64 = 900_000;
    let mut world = World::started(3, CanarySpec::Off);
    let mut waits = WaitTracker::default();
    let mut look = |world: &mut World, codes: &[Code], minutes: u64| {
        let reasons = codes.iter().map(|code| Reason::new(*code, "db2", "so it is", "mend it"));
        let wait = Cmd::Waiting { rollout: world.id.clone(), reasons: reasons.collect() };
        world.apply(wait);
        let now_ms = wall_ms(world);
        let late = waits.overdue_waits(&world.state, now_ms, AFTER_MS);
        world.now_ms += minutes * 60_000;
        late
    };
    let (alone, beside) = ([Code::AgentMissing], [Code::FactStale, Code::AgentMissing]);
    assert_eq!(look(&mut world, &alone, 7), []);
    assert_eq!(look(&mut world, &beside, 7), []);
    assert_eq!(look(&mut world, &alone, 1), []);
    let late = look(&mut world, &beside, 7);
    assert_eq!(late.len(), 1, "it has needed somebody for 15 minutes");
    world.apply(Cmd::Notice(late[0].clone()));
    assert_eq!(told(&mut world).code, Some(Code::AgentMissing), "what nobody mends comes second");
    assert_eq!(look(&mut world, &alone, 14), [], "that was told");
    assert_eq!(look(&mut world, &alone, 1), []);
    assert_eq!(look(&mut world, &alone, 0).len(), 1, "it stands for another 15 minutes");
}
