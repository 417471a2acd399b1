//! What is queued for the site: good news displaces no bad news, and a pause is no failure.

use grayfin_coordinator_core::{
    advice::notifications::is_pause,
    state::{WAITING_MAX, commands::ControlAction},
};
use grayfin_types::{notifications::Notification, plan::CanarySpec, rollout::RolloutState};

use crate::support::world::World;

#[test]
fn a_full_queue_drops_its_oldest_success_and_keeps_an_older_halt() {
    let mut world = World::started(3, CanarySpec::Off);
    let notification = |number: usize| Notification {
        state: Some(if number == 0 { RolloutState::Halted } else { RolloutState::Succeeded }),
        ..Notification::for_test(number.to_string(), String::new(), 0)
    };
    world.state.notifications.pending = (0..WAITING_MAX).map(notification).collect();
    world.until_state(RolloutState::Succeeded);
    let pending = &world.state.notifications.pending;
    assert_eq!((pending.len(), &*pending[0].id, &*pending[1].id), (WAITING_MAX, "0", "2"));
    assert_eq!(pending[WAITING_MAX - 1].rollout.as_ref(), Some(&world.id));
}

#[test]
fn a_requested_pause_is_called_one() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until_at_work(2);
    world.control(ControlAction::Pause);
    world.until("the host is done", |it| it.held().is_none());
    world.steps(3);
    world.pass_deadline();
    let notification = &world.state.notifications.pending[0];
    assert!(is_pause(notification), "{notification:?}");
    assert!(
        notification.text.ends_with("is paused as requested, after 1 of 3 hosts"),
        "{notification:?}"
    );
}
