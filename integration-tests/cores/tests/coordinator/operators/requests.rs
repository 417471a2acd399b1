//! A request ID stands for one request.

use grayfin_coordinator_core::{
    Cmd, Response, StampedCmd,
    apply::{apply, requests},
    state::commands::{Control, ControlAction},
};
use grayfin_types::{
    Code,
    plan::{CanarySpec, PlanRequest},
    rollout::RolloutState,
};

use crate::support::world::{World, hasher, request};

fn ticket(world: &World, action: ControlAction) -> Cmd {
    let (request_id, by) = ("CHG-7".to_owned(), "ann".to_owned());
    Cmd::Control(Control {
        request_id,
        rollout: world.id.clone(),
        action,
        reason: String::new(),
        by,
    })
}

#[test]
fn an_id_that_paused_does_not_pretend_to_abort() {
    let mut world = World::started(3, CanarySpec::Off);
    assert_eq!(world.apply(ticket(&world, ControlAction::Pause)), Response::Done);
    let abort = world.apply(ticket(&world, ControlAction::Abort));
    let refused = matches!(abort, Response::Refused { code: Code::BadRequest, .. });
    assert!(refused, "another request was answered {abort:?}");
    assert_eq!(world.rollout_state(), Some(RolloutState::Paused));
    world.control(ControlAction::Resume);
    let events = world.events.len();
    assert_eq!(world.apply(ticket(&world, ControlAction::Pause)), Response::Done, "a true repeat");
    assert_eq!(world.events.len(), events);
}

#[test]
fn an_id_of_an_earlier_release_hides_no_request_and_its_log_means_what_it_did() {
    let mut world = World::started(3, CanarySpec::Off);
    for action in [ControlAction::Pause, ControlAction::Abort] {
        let logged = StampedCmd::new(0, ticket(&world, action));
        assert_eq!(apply(&mut world.state, &logged, &hasher).response, Response::Done);
    }
    assert_eq!(world.rollout_state(), Some(RolloutState::Paused));
    assert_eq!(world.apply(ticket(&world, ControlAction::Abort)), Response::Done);
    assert_eq!(world.rollout_state(), Some(RolloutState::Aborting));
    assert_eq!(world.state.request_order.len(), world.state.requests.len());
}

#[test]
fn a_start_is_a_repeat_only_if_it_asks_for_the_same() {
    let mut world = World::started(3, CanarySpec::Off);
    let first = request(CanarySpec::Off);
    let is_other = |world: &World, asked| {
        requests::is_start_id_reused(&world.state, "start-r1", asked, &hasher)
    };
    let newer = PlanRequest { target: "2.00.9.4".to_owned(), ..first.clone() };
    let slower = PlanRequest { soak_ms: Some(600_000), ..first.clone() };
    let colleague = PlanRequest { by: "bob".to_owned(), ..first.clone() };
    // As an earlier release has recorded it.
    assert!(!is_other(&world, &first) && is_other(&world, &newer));
    let digest = requests::start_digest(&first, &hasher);
    world.state.request_digests.insert("start-r1".into(), digest.into());
    assert!(!is_other(&world, &first) && !is_other(&world, &colleague));
    assert!(is_other(&world, &newer) && is_other(&world, &slower));
}
