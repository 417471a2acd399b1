//! A failure in another cluster counts here too (S7). The order of hosts is db2, db3, db1.

use std::collections::BTreeMap;

use grayfin_coordinator_core::{
    Response, fleet,
    gates::failures,
    state::{
        FailureCause,
        commands::ControlAction,
        fleet::{FleetAction, FleetRolloutAction},
    },
};
use grayfin_types::{
    Code,
    fleet::{RolloutOptions, Strategy},
    plan::{PlanRequest, PlanResponse},
    rollout::{HostPhase, RolloutState},
};

use crate::{
    new_version::serving::{CANARY, started},
    operators::printed_commands::overriding,
    repairs::{
        failures::{FIX, aborted_after, begin_in_fleet, launch_fleet, refusals, restart},
        rollback::rollback,
    },
    scheduling::fleets::wish,
    support::{
        model::{NEW, OLD, cluster, host, version},
        probes::FAST,
        world::{World, request},
    },
};

/// Lets a version fail now, in the cluster `test`.
fn fail_elsewhere(world: &mut World, target: &str, cause: FailureCause) {
    let mut record = aborted_after(Code::NodeExited).state.failures[&cluster()].clone();
    record.hosts.clear();
    let failure = &mut record.versions[0];
    (failure.version, failure.cause) = (version(target), cause);
    failure.at_ms = 1_700_000_000_000 + world.now_ms;
    failure.rollout = format!("t{}", world.now_ms).parse().unwrap();
    world.state.failures.insert("test".parse().unwrap(), record);
}

fn names_it(response: &PlanResponse) -> bool {
    let notes = &response.preflight.as_ref().unwrap().notes;
    notes.iter().any(|note| note.contains("has failed in the cluster test"))
}

fn consent() -> ControlAction {
    ControlAction::AcceptFailures { reason: "a bad disk".to_owned() }
}

#[test]
fn a_failure_in_another_cluster_is_in_every_plan_and_node_evidence_needs_consent() {
    for cause in [FailureCause::Node, FailureCause::Unknown, FailureCause::Unrecorded] {
        let mut world = World::new(3);
        fail_elsewhere(&mut world, NEW, cause);
        let (strategy, target) =
            (("", &Strategy::builtin()), (&version(NEW), &RolloutOptions::default()));
        let planned = fleet::plan(&world.state, &world.view, strategy, target, &BTreeMap::new());
        assert!(planned.warnings.concat().contains("has failed in the cluster test"), "{cause:?}");
        let mut response = world.start_next(&request(CANARY));
        assert!(
            names_it(&response) && response.ready == (cause != FailureCause::Node),
            "{cause:?}"
        );
        assert_eq!(
            response
                .findings
                .iter()
                .any(|it| it.gate.as_str() == "failed-version" && it.note.is_some()),
            response.ready
        );
        if !response.ready {
            assert_eq!(refusals(&response), [Code::VersionFailed]);
            response = world.start_next(&overriding("failed-version", request(CANARY)));
        }
        assert!(names_it(&response) && response.ready);
        world.finish(RolloutState::Succeeded);
        assert_eq!(world.state.failures.len(), 1, "a success here clears nothing there");
    }
}

#[test]
fn a_running_rollout_finishes_its_host_and_each_new_failure_holds_it_back() {
    let mut world = started(&request(CANARY), |_| FAST);
    assert_ne!(world.control(consent()), Response::Done);
    for number in [2, 3] {
        world.until("its host is down", |it| it.model.of_host(&host(number)).all(|node| !node.up));
        fail_elsewhere(&mut world, NEW, FailureCause::Node);
        let why = world.until_waiting(Code::VersionFailed);
        assert!(
            why.remedy.ends_with("`grayfin rollout resume r1 --override failed-version=REASON`")
        );
        world.restart_coordinator();
        world.steps(200);
        assert_eq!((world.phase(number), world.granted().len()), (HostPhase::Done, number - 1));
        assert_eq!(world.pass_deadline(), 1);
        if number == 2 {
            assert_eq!(world.control(consent()), Response::Done);
        } else {
            world.state.failures.clear();
        }
    }
    world.finish(RolloutState::Succeeded);
}

#[test]
fn a_host_that_is_locked_and_not_stopped_yet_goes_back_into_the_queue() {
    let mut world = started(&request(CANARY), |_| FAST);
    world.until_at_work(2);
    fail_elsewhere(&mut world, NEW, FailureCause::Node);
    world.until_waiting(Code::VersionFailed);
    world.steps(200);
    assert!(world.model.nodes.iter().all(|node| node.up && node.version == version(OLD)));
    assert_eq!((world.held(), world.halts()), (None, 0));
}

#[test]
fn a_fix_for_a_failed_host_needs_the_consent_and_a_rollback_and_a_restart_get_the_note() {
    let fix = PlanRequest { target: FIX.to_owned(), ..request(CANARY) };
    let restart = PlanRequest { restart: Some(vec![host(2)]), ..restart() };
    for (target, request) in [(FIX, fix), (OLD, rollback(None)), (NEW, restart)] {
        let mut world = aborted_after(Code::NodeExited);
        fail_elsewhere(&mut world, target, FailureCause::Node);
        world.model.target = target;
        let mut response = world.start_next(&request);
        if target == FIX {
            assert_eq!(refusals(&response), [Code::VersionFailed]);
            response = world.start_next(&overriding("failed-version", request));
        }
        assert!(response.ready && names_it(&response), "{target}");
        world.finish(RolloutState::Succeeded);
    }
}

#[test]
fn the_consent_of_a_fleet_rollout_covers_no_failure_after_its_start() {
    let mut world = World::new(3);
    launch_fleet(&mut world);
    fail_elsewhere(&mut world, NEW, FailureCause::Node);
    let why = failures(&begin_in_fleet(&mut world, false).findings).remove(0);
    assert!(why.remedy.ends_with("fleet retry trade --override failed-version=REASON`"), "{why:?}");
    let steer = FleetRolloutAction::RetryFailedVersion { cluster: cluster() };
    wish(&mut world, FleetAction::Control { fleet_rollout: None, steer });
    assert!(begin_in_fleet(&mut world, false).ready);
    world.finish(RolloutState::Succeeded);
}
