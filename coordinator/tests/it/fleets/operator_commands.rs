//! What operators do with fleet rollouts, and what is refused.

use grayfin_coordinator_core::{
    Cmd, Response,
    state::{
        commands::{Control, ControlAction},
        fleet::{FleetAction, FleetChangeRequest, FleetCmd, FleetRolloutAction},
    },
};
use grayfin_types::{
    Code,
    fleet::{ClusterState, FleetRolloutState},
    rollout::RolloutState,
    windows::Selector,
};

use super::world::{FleetWorld, HOUR, MINUTE, cluster};

const NOW: &str = "2026-12-21T10:00:00Z";

fn refused(answer: &Response) -> Option<Code> {
    if let Response::Refused { code, .. } = answer { Some(*code) } else { None }
}

#[test]
fn a_pause_acts_between_two_hosts_of_every_cluster() {
    let mut world = FleetWorld::new(NOW, &[("a", 3), ("b", 3)]);
    assert_eq!(refused(&world.steer(FleetRolloutAction::Pause)), Some(Code::WrongState));
    world.launch("");
    assert_eq!(refused(&world.launch("")), Some(Code::WrongState));
    assert_eq!(refused(&world.steer(FleetRolloutAction::Resume)), Some(Code::WrongState));
    assert_eq!(refused(&world.steer(FleetRolloutAction::Approve)), Some(Code::WrongState));
    world.until("the first host", |it| it.begun.len() == 1);
    assert_eq!(world.steer(FleetRolloutAction::Pause), Response::Done);
    world.pass(10 * HOUR);
    world.pass(MINUTE);
    assert_eq!((world.begun.len(), world.status().state), (1, FleetRolloutState::Paused));
    assert_eq!(world.steer(FleetRolloutAction::Resume), Response::Done);
    world.until("the end", |it| it.status().state == FleetRolloutState::Succeeded);
    let acts: Vec<String> = world.status().audit_log.into_iter().map(|act| act.what).collect();
    assert_eq!(acts, ["start", "pause", "resume"]);
}

#[test]
fn a_cluster_that_is_skipped_makes_the_campaign_incomplete() {
    let mut world = FleetWorld::new(NOW, &[("a", 3), ("b", 3), ("c", 3)]);
    world.launch("");
    world.until("the first host", |it| it.begun.len() == 1);
    let skip = |name| FleetRolloutAction::Skip { cluster: cluster(name) };
    assert_eq!(refused(&world.steer(skip("a"))), Some(Code::WrongState));
    assert_eq!(refused(&world.steer(skip("z"))), Some(Code::NoSuchObject));
    assert_eq!(world.steer(skip("b")), Response::Done);
    assert_eq!(world.status().waves[1].clusters[0].text, "left out by lab: «because»");
    assert_eq!(world.steer(FleetRolloutAction::Retry { cluster: cluster("b") }), Response::Done);
    assert_eq!(world.of("b"), ClusterState::Waiting);
    let request = FleetChangeRequest {
        request_id: "without a reason".to_owned(),
        action: FleetAction::Control { fleet_rollout: None, steer: skip("b") },
        reason: String::new(),
        by: "ann".to_owned(),
    };
    assert_eq!(world.apply(Cmd::Fleet(FleetCmd::Request(request))), Response::Done);
    assert_eq!(world.status().waves[1].clusters[0].text, "left out by ann");
    world.until("the end", |it| it.status().state == FleetRolloutState::Incomplete);
    assert_eq!(world.of("c"), ClusterState::Succeeded);
}

#[test]
fn a_cluster_whose_rollout_was_aborted_says_so_and_can_be_left_out() {
    let mut world = FleetWorld::new(NOW, &[("a", 3), ("b", 3)]);
    world.launch("");
    world.until("the first host", |it| it.begun.len() == 1);
    let rollout = world.state.rollouts.keys().next().unwrap().clone();
    let abort = Control {
        request_id: "abort".to_owned(),
        rollout: rollout.clone(),
        action: ControlAction::Abort,
        reason: String::new(),
        by: "ann".to_owned(),
    };
    assert_eq!(world.apply(Cmd::Control(abort)), Response::Done);
    assert_eq!(world.apply(Cmd::FinishAbort { rollout }), Response::Done);
    let a = &world.status().waves[0].clusters[0];
    let text = "its rollout was aborted; 0 of 3 hosts on 2.00.16.2";
    assert_eq!((a.state, a.text.as_str()), (ClusterState::Failed, text));
    assert_eq!(world.steer(FleetRolloutAction::Skip { cluster: cluster("a") }), Response::Done);
    world.until("the other one", |it| it.of("b") == ClusterState::Succeeded);
}

#[test]
fn a_stop_leaves_the_rollouts_paused_in_peoples_hands() {
    let mut world = FleetWorld::new(NOW, &[("a", 3), ("b", 3)]);
    world.launch("");
    world.until("the first host", |it| it.begun.len() == 1);
    assert_eq!(world.steer(FleetRolloutAction::Stop), Response::Done);
    let states: Vec<RolloutState> = world.state.rollouts.values().map(|it| it.state).collect();
    assert_eq!(
        (states, world.status().state),
        (vec![RolloutState::Paused], FleetRolloutState::Stopped)
    );
    world.pass(10 * HOUR);
    world.pass(MINUTE);
    assert_eq!(world.begun.len(), 1);
}

#[test]
fn invalid_fleet_requests_are_refused() {
    let mut world = FleetWorld::new(NOW, &[("a", 3)]);
    assert_eq!(refused(&world.launch("careful")), Some(Code::NoSuchObject));
    let (now_ms, select) = (world.now_ms, Selector::default());
    let freeze =
        |from_ms, until_ms| FleetAction::Freeze { from_ms, until_ms, select: select.clone() };
    assert_eq!(refused(&world.wish(freeze(now_ms, now_ms))), Some(Code::BadRequest));
    assert_eq!(refused(&world.wish(freeze(0, now_ms))), Some(Code::BadRequest));
    assert_eq!(refused(&world.wish(FleetAction::Unfreeze { id: 7 })), Some(Code::NoSuchObject));
    assert_eq!(world.wish(freeze(now_ms, now_ms + 1)), Response::Done);
    let id = world.state.fleet.freezes[0].id;
    assert_eq!(world.wish(FleetAction::Unfreeze { id }), Response::Done);
}
