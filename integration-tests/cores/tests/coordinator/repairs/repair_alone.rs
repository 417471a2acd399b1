//! A failed host is repaired alone, and outside the window. The order of hosts is db2, db3, db1.

use grayfin_coordinator_core::{gates::failures, state::commands::ControlAction};
use grayfin_types::{
    Code,
    plan::{PauseAfter, PlanRequest, REPAIR_WINDOW},
    rollout::RolloutState,
};

use crate::{
    new_version::serving::CANARY,
    operators::printed_commands::overriding,
    repairs::{
        failures::{FIX, aborted_after, records, refusals},
        repair::{leave_down, succeed},
        rollback::{rollback, versions},
    },
    scheduling::windows::{freeze, tell},
    support::{
        model::{NEW, OLD, alias, cluster, host, version},
        world::{World, request},
    },
};

fn only(number: usize, request: PlanRequest) -> PlanRequest {
    PlanRequest { repair: vec![host(number)], ..request }
}

fn upgrade(target: &str) -> PlanRequest {
    PlanRequest { target: target.to_owned(), ..request(CANARY) }
}

fn fail(world: &mut World, number: usize, request: &PlanRequest, bad: &str) {
    world.model.node_mut(&format!("node{number}")).fails_in = vec![version(bad)];
    assert!(world.start_next(request).ready);
    world.until_halted();
    world.control(ControlAction::LeaveDown);
    world.finish(RolloutState::Aborted);
}

fn left_down(number: usize) -> World {
    let mut world = World::new(3);
    fail(&mut world, number, &request(CANARY), NEW);
    world
}

#[test]
fn any_one_host_goes_back_without_the_vendor_and_the_next_one_needs_it() {
    for (number, expected) in [(2, [OLD; 3]), (3, [OLD, NEW, OLD]), (1, [OLD, NEW, NEW])] {
        let mut world = left_down(number);
        world.model.target = OLD;
        let response = world.start_next(&only(number, rollback(None)));
        let notes = response.preflight.unwrap().notes.concat();
        assert_eq!(notes.contains(&format!("keep {NEW}, and damage could spread")), number != 2);
        world.restart_coordinator();
        world.finish(RolloutState::Succeeded);
        assert_eq!(
            (versions(&mut world), world.granted()),
            (expected.map(str::to_owned), vec![host(number)])
        );
        assert_eq!(records(&world), (vec![], true));
        assert!(!world.screen().now.contains("every node runs"));
        if number != 2 {
            assert_eq!(refusals(&world.start_next(&rollback(None))), [Code::RollbackUnconfirmed]);
        }
    }
}

#[test]
fn only_a_failed_host_can_be_named() {
    let mut world = left_down(3);
    for request in [only(2, rollback(None)), only(1, upgrade(FIX)), only(9, upgrade(FIX))] {
        assert_eq!(refusals(&world.start_next(&request)), [Code::BadRequest]);
    }
}

#[test]
fn a_last_copy_is_not_rolled_back_alone_either() {
    let mut world = left_down(1);
    (world.model.target, world.model.chunks[0].current_on) = (OLD, vec![alias("node1")]);
    assert_eq!(refusals(&world.start_next(&only(1, rollback(None)))), [Code::ReplicaAtRisk]);
}

#[test]
fn a_single_host_repair_proves_and_clears_no_version() {
    let mut world = aborted_after(Code::NodeExited);
    succeed(&mut world, &only(2, overriding("failed-version", request(CANARY))));
    assert_eq!((records(&world), world.granted()), ((vec![], true), vec![]));

    let mut world = left_down(3);
    world.model.target = "2.00.9.4";
    let accept_compat_risk = Some("tried".to_owned());
    succeed(&mut world, &only(3, PlanRequest { accept_compat_risk, ..upgrade("2.00.9.4") }));
    assert_eq!(versions(&mut world), [OLD, NEW, "2.00.9.4"]);
    assert!(world.state.proofs.candidates.is_empty());
}

#[test]
fn a_host_that_never_had_the_newer_version_does_not_count_and_only_needs_its_node_started() {
    let mut world = World::new(3);
    world.start(&PlanRequest { pause_after: PauseAfter::First, ..request(CANARY) });
    world.until_state(RolloutState::Paused);
    world.abort();
    world.model.target = OLD;
    world.model.set_up(&alias("agent3"), false, world.now_ms);
    let reasons = failures(&world.start_next(&rollback(None)).findings);
    assert!(
        reasons.iter().all(|it| it.code == Code::NodeDown && !it.remedy.contains("--override")),
        "{reasons:?}"
    );
    assert!(world.start_next(&overriding("nodes-up", rollback(None))).ready);
    world.until_state(RolloutState::Paused);
    assert!(world.state.upgrades[&cluster()].rolled_back.is_empty());
}

#[test]
fn a_consent_lets_the_failed_host_go_outside_the_window_and_no_healthy_one() {
    let crashed = || {
        let mut world = aborted_after(Code::NodeExited);
        world.model.target = FIX;
        world
    };
    for (mut world, serves) in
        [(leave_down(World::new(3)), "serves no client"), (crashed(), "may still serve")]
    {
        freeze(&mut world);
        tell(&mut world, Vec::new());
        let response = world.start_next(&upgrade(FIX));
        let advice = failures(&response.findings).remove(0).remedy;
        assert!(
            advice.contains(serves) && advice.ends_with("--override repair-window=REASON`"),
            "{advice}"
        );
        let why = world.until_waiting(Code::NoWindow);
        let line = world.screen().hosts.remove(0);
        assert_eq!(line.step.starts_with("down"), serves == "serves no client", "{line:?}");
        assert!(why.remedy.contains(REPAIR_WINDOW) && world.granted().is_empty());
        world.abort();

        assert!(world.start_next(&overriding(REPAIR_WINDOW, upgrade(FIX))).ready);
        world.until("the repair", |it| records(it).0.is_empty());
        world.steps(300);
        assert_eq!(world.granted(), [host(2)]);
        assert!(!world.until_waiting(Code::NoWindow).remedy.contains(REPAIR_WINDOW));
    }
}

#[test]
fn the_fix_must_be_compatible_with_the_hosts_beside_it() {
    for (beside, expected) in [("2.00.7.4", vec![]), ("2.00.5", vec![Code::CompatRisk])] {
        let mut world = leave_down(World::new(3));
        for node in world.model.nodes.iter_mut().filter(|it| it.host == host(3)) {
            node.version = beside.parse().unwrap();
        }
        let command = format!("grayfin rollout start trade --to {FIX} --host db2");
        let refusals = crate::support::typing::type_command(&mut world, &command, "");
        assert_eq!(Vec::from_iter(refusals.iter().map(|it| it.code)), expected, "{refusals:?}");
    }
}
