//! What the site is told: each event once, whoever leads.

use grayfin_coordinator_core::{
    Cmd, Response,
    state::commands::{ControlAction, NotificationAction},
};
use grayfin_types::{
    Code,
    notifications::{Notification, NotificationKind},
    plan::CanarySpec,
    reason::Reason,
    rollout::RolloutState,
};

use crate::support::world::World;

fn pending(world: &World) -> Vec<(NotificationKind, Option<RolloutState>)> {
    world
        .state
        .notifications
        .pending
        .iter()
        .map(|notification| (notification.event, notification.state))
        .collect()
}

fn told(world: &mut World) -> Notification {
    let notification = world.state.notifications.pending[0].clone();
    let ids = vec![notification.id.clone()];
    assert_eq!(
        world.apply(Cmd::Notification(NotificationAction::Delivered { ids })),
        Response::Done
    );
    notification
}

#[test]
fn a_halt_and_the_end_are_told_once_and_survive_a_change_of_the_leader() {
    let mut world = World::started(3, CanarySpec::Off);
    assert_eq!(pending(&world), []);
    let why = Reason::new(Code::StartFailed, "db2", "`node2` did not start", "mend it");
    let halt = Cmd::Halt { rollout: world.id.clone(), reason: why };
    world.apply(halt.clone());
    world.apply(halt);
    assert_eq!(pending(&world), [(NotificationKind::Halted, Some(RolloutState::Halted))]);
    world.restart_coordinator();
    let halted = told(&mut world);
    assert!(halted.text.contains("has halted and needs you: db2: `node2` did not"), "{halted:?}");
    assert_eq!((halted.code, halted.remedy.as_str()), (Some(Code::StartFailed), "mend it"));
    assert_eq!(pending(&world), []);
    world.control(ControlAction::Retry);
    world.finish(RolloutState::Succeeded);
    let ended = told(&mut world);
    assert_eq!(
        (ended.event, ended.state),
        (NotificationKind::Ended, Some(RolloutState::Succeeded))
    );
    assert_ne!(ended.id, halted.id);
    assert_eq!(pending(&world), []);
}

#[test]
fn each_pause_is_told_once_when_it_has_lasted() {
    let mut world = World::started(3, CanarySpec::Off);
    for _ in 0..2 {
        world.control(ControlAction::Pause);
        world.steps(20);
        assert_eq!(pending(&world), []);
        assert_eq!(world.pass_deadline(), 1);
        assert!(told(&mut world).text.contains("is paused as requested"));

        world.restart_coordinator();
        assert_eq!(world.pass_deadline(), 0);
        assert_eq!(world.status().ways_out, None);
        world.control(ControlAction::Resume);
    }
}
