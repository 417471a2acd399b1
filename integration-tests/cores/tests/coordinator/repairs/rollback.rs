//! The rollback of a patch upgrade. The order of hosts is db2, db3, db1.

use grayfin_coordinator_core::{
    Cmd,
    gates::failures,
    packages::offers_for,
    state::fleet::{FleetAction, FleetRolloutAction},
    state::{PackageRecord, commands::ControlAction, rollout::RolloutStart},
    status_view::hosts::explain,
};
use grayfin_types::{
    Code,
    known_problems::release_notes,
    plan::{PlanRequest, UpgradeMode},
    reason::Observed,
    rollback::RollbackConsent,
    rollout::{HostPhase, RolloutState},
    step::Step,
};

use crate::{
    new_version::serving::{CANARY, behave},
    operators::{operator_commands::code, printed_commands::overriding},
    repairs::{
        failures::{FIX, aborted_after, launch_fleet, problems, records, refusals, restart},
        repair::{halt, leave_down, succeed},
    },
    rollouts::restarts::facts,
    scheduling::fleets::wish,
    support::{
        agent::Fault,
        model::{NEW, OLD, alias, cluster, host, version},
        probes::FAST,
        world::{World, request},
    },
};

pub(crate) fn rollback(vendor_reference: Option<&str>) -> PlanRequest {
    let consent = RollbackConsent {
        reason: "no fix".to_owned(),
        confirm: cluster().to_string(),
        vendor_reference: vendor_reference.map(str::to_owned),
    };
    PlanRequest { rollback: Some(consent), target: String::new(), ..request(CANARY) }
}

fn upgrade(world: &mut World, target: &'static str) -> PlanRequest {
    world.model.target = target;
    PlanRequest {
        target: target.to_owned(),
        accept_compat_risk: Some("tried".to_owned()),
        ..request(CANARY)
    }
}

fn with_old_package(mut world: World) -> World {
    world.model.target = OLD;
    world
}

fn left_down() -> World {
    with_old_package(leave_down(World::new(3)))
}

fn upgraded_to(target: &'static str) -> World {
    let mut world = World::new(3);
    let request = upgrade(&mut world, target);
    succeed(&mut world, &request);
    with_old_package(world)
}

pub(crate) fn versions(world: &mut World) -> [String; 3] {
    ["node1", "node2", "node3"].map(|it| world.model.node_mut(it).version.to_string())
}

#[test]
fn a_rollback_takes_only_the_failed_host_and_the_version_stays_failed() {
    let aborted = [Code::NodeExited, Code::NotServing, Code::NodeSlow]
        .map(aborted_after)
        .map(with_old_package);
    for mut world in aborted.into_iter().chain([left_down()]) {
        assert!(
            world.screen().actions[1].command.ends_with("--accept-rollback-risk REASON --watch")
        );
        succeed(&mut world, &PlanRequest { mode: UpgradeMode::Script, ..rollback(None) });
        assert_eq!(versions(&mut world), [OLD; 3]);
        assert_eq!(
            (world.granted(), problems(&world), records(&world)),
            (vec![host(2)], vec![], (vec![], true))
        );
        assert!(
            world
                .state
                .notifications
                .pending
                .iter()
                .any(|it| it.text.starts_with("The rollback of trade to"))
        );
        let plan = &world.state.rollouts[&world.id].plan;
        assert_eq!((plan.mode, plan.policy.backups_kept), (UpgradeMode::Native, u32::MAX));
    }
}

#[test]
fn a_halt_offers_a_rollback_only_for_a_patch() {
    let offer = |world: &World| {
        crate::repairs::ways_out::way(world, grayfin_types::ways_out::WayKind::Rollback)
    };
    let commands = offer(&halt(World::new(3))).unwrap().commands.join("; ");
    assert!(
        commands.contains("--leave-down") && commands.contains("--accept-rollback-risk REASON"),
        "{commands}"
    );
    let mut world = World::new(3);
    world.model.nodes.iter_mut().for_each(|node| node.version = version("2.00.7.4"));
    let world = halt(world);
    assert_eq!(offer(&world), None);
    assert!(
        explain(&world.state, &world.view, &world.id, world.now_ms)
            .unwrap()
            .way_back
            .starts_with("no: ")
    );
}

#[test]
fn a_second_host_needs_the_vendor_also_in_a_later_rollout_and_comes_after_a_pause() {
    let mut world = upgraded_to(NEW);
    for reference in [None, Some(" "), Some("REFERENCE")] {
        assert_eq!(refusals(&world.start_next(&rollback(reference))), [Code::RollbackUnconfirmed]);
    }
    for _ in 0..2 {
        assert!(world.start_next(&rollback(Some("T-1"))).ready);
        world.until_state(RolloutState::Paused);
        world.restart_coordinator();
        world.steps(50);
        assert_eq!(world.granted().len(), 1);
        world.abort();
        assert!(
            world.screen().actions[0]
                .command
                .ends_with("--accept-rollback-risk REASON --vendor-confirmed REFERENCE --watch")
        );
        assert_eq!(refusals(&world.start_next(&rollback(None))), [Code::RollbackUnconfirmed]);
    }
    succeed(&mut world, &rollback(Some("T-1")));
    assert_eq!(versions(&mut world), [OLD; 3]);
    assert_eq!((world.granted().len(), records(&world)), (1, (vec![], false)));
}

#[test]
fn the_previous_version_must_be_known_and_differ_only_in_the_fourth_number() {
    let by_hand = |installed| {
        let mut world = upgraded_to(NEW);
        world.model.nodes.iter_mut().for_each(|node| node.version = version(installed));
        world
    };
    for (mut world, expected) in [
        (World::new(3), "no record of an upgrade"),
        (upgraded_to("2.00.9.4"), "more than the fourth number"),
        (by_hand("2.00.8.12_JIT"), "more than the fourth number"),
        (by_hand(FIX), "has not installed"),
    ] {
        let response = world.start_next(&rollback(Some("T-1")));
        let reason = failures(&response.findings).remove(0);
        assert!(
            !response.ready
                && reason.code == Code::RollbackRefused
                && reason.evidence.contains(expected),
            "{reason:?}"
        );
    }
}

/// Otherwise the check `rollback` would have to read these notes.
#[test]
fn no_known_one_way_change_lies_within_a_release() {
    let changes: Vec<_> = release_notes()
        .entry
        .iter()
        .filter(|it| it.id.ends_with("one-way"))
        .flat_map(|it| &it.change)
        .collect();
    assert!(!changes.is_empty() && changes.iter().all(|it| it.numbers()[3] == 0), "{changes:?}");
}

#[test]
fn the_previous_version_outlasts_restarts_idle_upgrades_and_its_rollout() {
    let previous =
        |world: &World| world.state.upgrade_record(&cluster()).unwrap().previous.to_string();
    let mut world = upgraded_to(NEW);
    succeed(&mut world, &restart());
    let request = upgrade(&mut world, FIX);
    assert!(world.start_next(&request).ready);
    world.abort();
    assert_eq!(previous(&world), OLD);
    succeed(&mut world, &request);
    world.state.upgrades.clear();
    let stored = serde_json::to_value(&world.state).unwrap();
    world.state = grayfin_coordinator_core::migrate(stored).unwrap();
    assert_eq!(previous(&world), NEW, "as an older coordinator leaves it");
    world.state.rollouts.remove(&world.id);
    assert_eq!(previous(&world), NEW);
}

#[test]
fn a_version_that_failed_on_the_last_host_is_not_the_previous_one() {
    let mut world = World::started(3, CANARY);
    world.model.node_mut("node1").fails_in = vec![version(NEW)];
    world.until_halted();
    world.control(ControlAction::LeaveDown);
    world.finish(RolloutState::Aborted);
    let request = upgrade(&mut world, FIX);
    succeed(&mut world, &request);
    assert_eq!(world.state.upgrades[&cluster()].previous, version(OLD));
}

#[test]
fn a_possible_last_copy_is_refused_even_if_nothing_runs() {
    let mut world = left_down();
    world.model.chunks[0].current_on = vec![alias("node2")];
    for node in ["ctl2", "agent2"] {
        world.model.set_up(&alias(node), false, world.now_ms);
    }
    assert_eq!(
        refusals(&world.start_next(&overriding("nodes-up", rollback(None)))),
        [Code::ReplicaAtRisk]
    );
}

#[test]
fn a_rollback_needs_its_package_and_no_lost_rows() {
    type Change = fn(&mut World);
    let cases: [(Change, Code); 3] = [
        (|world| facts(world).packages.clear(), Code::PackageMissing),
        (|world| facts(world).packages[0].intact = Observed::Known(false), Code::PackageCorrupt),
        (
            |world| {
                world.state.rollouts.get_mut(&world.id).unwrap().loss =
                    Some(grayfin_types::rollout::DataLoss {
                        rows: 1,
                        examples: Vec::new(),
                        acknowledged: None,
                    });
            },
            Code::LossUnacknowledged,
        ),
    ];
    for (change, expected) in cases {
        let mut world = left_down();
        world.look_around(OLD);
        change(&mut world);
        assert_eq!(refusals(&world.plan(&rollback(None))), [expected]);
    }
}

#[test]
fn no_request_bypasses_the_consent_or_the_checks_of_a_rollback() {
    let mut world = left_down();
    for (request, expected) in [
        (overriding("replicas-whole", rollback(None)), Code::RollbackRefused),
        (overriding("rollback", rollback(None)), Code::BadRequest),
        (PlanRequest { target: "2.00.8.1".to_owned(), ..rollback(None) }, Code::BadRequest),
        (upgrade(&mut world, OLD), Code::Downgrade),
    ] {
        assert_eq!(refusals(&world.start_next(&request)), [expected]);
    }
    for (reason, confirm) in [(" ", "trade"), ("no fix", "risk")] {
        let consent = RollbackConsent {
            reason: reason.to_owned(),
            confirm: confirm.to_owned(),
            vendor_reference: None,
        };
        let request = PlanRequest { rollback: Some(consent), ..rollback(None) };
        let plan = world.plan(&request).plan.unwrap();
        let start = RolloutStart {
            request_id: confirm.to_owned(),
            rollout: "r9".parse().unwrap(),
            plan,
            findings: Vec::new(),
            by: "ann".to_owned(),
        };
        assert_eq!(code(&world.apply(Cmd::Start(Box::new(start)))), Some(Code::RollbackRefused));
    }
}

#[test]
fn without_a_fresh_backup_the_newer_version_stays() {
    let mut world = with_old_package(aborted_after(Code::NodeExited));
    world.agents.get_mut(&host(2)).unwrap().fault = Some(Fault::Fail(Step::Backup));
    assert!(world.start_next(&rollback(None)).ready);
    world.until_halted();
    assert!(!format!("{:?}", world.screen()).contains("old version"));
    world.abort();
    assert_eq!(versions(&mut world), [OLD, NEW, OLD]);
    world.agents.get_mut(&host(2)).unwrap().fault = None;
    succeed(&mut world, &rollback(None));
}

#[test]
fn if_the_older_version_fails_none_is_blamed_and_the_fix_follows() {
    let mut world = upgraded_to(NEW);
    world
        .model
        .nodes
        .iter_mut()
        .filter(|it| it.spec.alias.as_str().starts_with("node"))
        .for_each(|it| it.fails_in = vec![version(OLD)]);
    assert!(world.start_next(&rollback(Some("T-1"))).ready);
    world.until_halted();
    world.control(ControlAction::LeaveDown);
    world.finish(RolloutState::Aborted);
    assert_eq!(records(&world), (world.granted(), false));
    assert!(world.screen().actions[1].command.contains("--to FIXED_VERSION"));
    let request = upgrade(&mut world, "2.00.8.11");
    assert_eq!(refusals(&world.start_next(&request)), [Code::Downgrade; 3]);
    let request = upgrade(&mut world, FIX);
    succeed(&mut world, &request);
    assert_eq!(problems(&world), []);
}

#[test]
fn the_plan_of_an_upgrade_says_whether_it_would_be_attempted_and_upgraded_hosts_fetch_the_package()
{
    let notes = |world: &mut World, target| {
        let request = upgrade(world, target);
        world.look_around(target);
        world.plan(&request).preflight.unwrap().notes.join("\n")
    };
    let mut world = World::new(3);
    assert!(notes(&mut world, "2.00.9.4").contains("no rollback to"));
    assert!(notes(&mut world, NEW).ends_with("so add it now: `grayfin package add FILE`"));
    let package = PackageRecord { sha256: String::new(), bytes: 1, by: "ann".to_owned(), at_ms: 0 };
    world.state.packages.insert(format!("DolphinDB_Linux64_V{OLD}.zip"), package);
    assert!(notes(&mut world, NEW).ends_with("needs the vendor's confirmation"));
    assert!(world.start(&request(CANARY)).ready);
    world.until_phase(2, HostPhase::Done);
    assert_eq!(
        [2, 1].map(|it| offers_for(&world.state, &world.view, &host(it))[0].needed),
        [true, true],
        "one for a rollback, the other to find edited files"
    );
}

#[test]
fn a_second_attempt_does_not_accept_the_chunks_that_the_first_has_lost() {
    let mut world = World::started(4, CANARY);
    world.finish(RolloutState::Succeeded);
    (world.model.target, world.model.factor) = (OLD, 3);
    world
        .model
        .chunks
        .iter_mut()
        .for_each(|it| it.current_on = ["node1", "node2", "node3"].map(alias).into());
    assert!(world.start_next(&rollback(Some("T-1"))).ready);
    world.until_phase(1, HostPhase::Recovering);
    world.model.chunks[0].current_on.remove(0);
    world.until_waiting(Code::ReplicasMissing);
    world.abort();
    assert!(world.start_next(&rollback(Some("T-1"))).ready);
    world.steps(200);
    assert_eq!(world.granted(), []);
    world.model.chunks[0].current_on.push(alias("node1"));
    world.until_state(RolloutState::Paused);
    assert!(world.state.upgrades[&cluster()].unsoaked.is_empty());
}

#[test]
fn a_rollback_halts_when_another_node_begins_to_fail() {
    let mut world = upgraded_to(NEW);
    assert!(world.start_next(&rollback(Some("T-1"))).ready);
    world.until_state(RolloutState::Paused);
    behave(&mut world, |node| FAST.filter(|_| node.spec.alias != alias("node3")));
    assert!(world.until_halted().remedy.contains("damage may be spreading"));
}

#[test]
fn a_running_fleet_rollout_must_be_paused_first() {
    let mut world = upgraded_to(NEW);
    launch_fleet(&mut world);
    assert_eq!(refusals(&world.start_next(&rollback(Some("T-1")))), [Code::RollbackRefused]);
    wish(
        &mut world,
        FleetAction::Control { fleet_rollout: None, steer: FleetRolloutAction::Pause },
    );
    assert!(world.start_next(&rollback(Some("T-1"))).ready);
    world.until_state(RolloutState::Paused);
}
