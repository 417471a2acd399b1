//! Failed hosts and failed versions outlive their rollout (S7). The order of hosts is db2, db3, db1.

use grayfin_coordinator_core::{
    Cmd, Response, fleet,
    gates::failures,
    state::{
        CheckVerdict,
        commands::ControlAction,
        fleet::{CheckOutcome, FleetAction, FleetCmd, FleetRolloutAction, FleetRolloutSpec},
        rollout::RolloutStart,
    },
    status_view::{impact, lists},
};
use grayfin_types::{
    Code, HostId, RolloutId,
    fleet::RolloutOptions,
    plan::{CanarySpec, PauseAfter, PlanRequest, PlanResponse, Schedule, StartTime},
    rollout::{HostPhase, RolloutState},
    status_view::PreflightOutcome,
    step::Step,
};

use crate::{
    new_version::{
        latency::{SLOW, new_is_slow},
        serving::{CANARY, behave, is_new, new_fails, started},
        site_check::{after_a_host, play},
    },
    operators::{operator_commands::code, printed_commands::overriding},
    scheduling::fleets::wish,
    support::{
        agent::Fault,
        model::{NEW, OLD, alias, cluster, host, version},
        probes::FAST,
        world::{World, request},
    },
};

pub(crate) const FIX: &str = "2.00.8.13";

const KINDS: [Code; 6] = [
    Code::NodeExited,
    Code::StartFailed,
    Code::NotServing,
    Code::WritesRefused,
    Code::SiteCheckFailed,
    Code::NodeSlow,
];

fn checked() -> PlanRequest {
    PlanRequest { site_check: true, ..request(CANARY) }
}

fn run(world: &mut World) {
    play(world, 600, |_| CheckVerdict::Pass);
}

pub(crate) fn crash(world: &mut World, node: &str) {
    world.model.set_up(&alias(node), false, world.now_ms);
    world.model.set_up(&alias(node), true, world.now_ms);
}

/// db2 has failed in this way, the rollout is aborted, and another coordinator leads.
pub(crate) fn aborted_after(kind: Code) -> World {
    let mut world = started(&PlanRequest { pause_after: PauseAfter::First, ..checked() }, |_| FAST);
    let writes = &mut world.writes;
    match kind {
        Code::WritesRefused => writes.refusing.push(alias("node2")),
        Code::StartFailed => {
            world.agents.get_mut(&host(2)).unwrap().fault = Some(Fault::Fail(Step::Join));
        }
        Code::NotServing => behave(&mut world, new_fails),
        Code::NodeSlow => behave(&mut world, new_is_slow),
        Code::SiteCheckFailed => drop(play(&mut world, 300, after_a_host(CheckVerdict::Halt))),
        _ => {
            run(&mut world);
            crash(&mut world, "ctl2");
        }
    }
    run(&mut world);
    world.until_waiting(kind);
    world.agents.get_mut(&host(2)).unwrap().fault = None;
    world.abort();
    world.restart_coordinator();
    world.steps(5);
    world
}

pub(crate) fn refusals(response: &PlanResponse) -> Vec<Code> {
    failures(&response.findings).iter().map(|why| why.code).collect()
}

/// The failed hosts, and whether the new version has failed.
pub(crate) fn records(world: &World) -> (Vec<HostId>, bool) {
    let hosts = world.state.failed_hosts(&cluster()).map(|it| it.failure.host.clone()).collect();
    (hosts, !world.state.failed_versions(&cluster()).is_empty())
}

pub(crate) fn problems(world: &World) -> Vec<Code> {
    let hosts = lists::hosts(&world.state, &world.view, world.now_ms);
    hosts.iter().flat_map(|it| &it.problems).map(|it| it.code).collect()
}

pub(crate) fn restart() -> PlanRequest {
    PlanRequest { restart: Some(Vec::new()), target: String::new(), ..request(CANARY) }
}

#[test]
fn after_any_failure_the_same_version_is_refused_and_a_fix_takes_the_failed_host_first() {
    for kind in KINDS {
        let mut world = aborted_after(kind);
        assert_eq!(world.state.failed_version(&cluster(), &version(NEW)).unwrap().code, kind);
        assert_eq!(problems(&world), [Code::UpgradeUnfinished, Code::HostFailed], "{kind}");
        let response = world.start_next(&checked());
        assert_eq!(
            (response.ready, refusals(&response)[0]),
            (false, Code::VersionFailed),
            "{kind}"
        );
        let fix =
            "grayfin rollout start trade --to FIXED_VERSION --host db2 --pause-after first --watch";
        assert_eq!(world.screen().actions[0].command, fix);
        assert!(
            failures(&world.plan(&restart()).findings)[0]
                .remedy
                .contains("`grayfin rollout repair trade`")
        );

        // As the leader it would be the last.
        (world.model.target, world.model.leader) = (FIX, Some(alias("ctl2")));
        world.writes.refusing.clear();
        let response = world.start_next(&PlanRequest { target: FIX.to_owned(), ..checked() });
        let plan = response.plan.unwrap();
        assert_eq!(plan.hosts[0].host, host(2));
        assert_eq!((plan.failed_hosts, plan.failed_versions), (vec![host(2)], vec![version(NEW)]));
        assert!(
            response.preflight.unwrap().notes[0]
                .starts_with("in rollout r1, db2 failed with 2.00.8.12: ")
        );
        run(&mut world);
        world.finish(RolloutState::Succeeded);
        assert_eq!(world.granted()[0], host(2), "{kind}");
        assert_eq!((problems(&world), records(&world)), (vec![], (vec![], true)), "{kind}");
    }
}

#[test]
fn with_consent_a_lasting_failure_is_found_again_before_another_host_and_needs_a_new_consent() {
    for kind in [Code::NodeExited, Code::WritesRefused, Code::SiteCheckFailed, Code::NodeSlow] {
        let mut world = aborted_after(kind);
        let request = PlanRequest { soak_ms: Some(90_000), ..checked() };
        assert!(world.start_next(&overriding("failed-version", request)).ready);
        run(&mut world);
        match kind {
            Code::NodeExited => crash(&mut world, "node2"),
            Code::SiteCheckFailed => drop(play(&mut world, 5, |_| CheckVerdict::Halt)),
            _ => {}
        }
        run(&mut world);
        world.until_waiting(kind);
        assert_eq!(world.granted(), [], "{kind}");
        world.abort();
        let repeated = world.state.rollouts[&world.id].repeat_request();
        assert_eq!(refusals(&world.start_next(&repeated)), [Code::BadRequest], "{kind}");
        assert!(!world.screen().actions[0].command.contains("--override"));
    }
}

#[test]
fn after_a_repair_the_soak_clears_the_host_and_the_success_clears_the_version() {
    for kind in KINDS {
        let mut world = aborted_after(kind);
        behave(&mut world, |_| FAST);
        world.writes.refusing.clear();
        let request = PlanRequest { pause_after: PauseAfter::First, ..checked() };
        assert!(world.start_next(&overriding("failed-version", request)).ready);
        assert_eq!(records(&world), (vec![host(2)], true));
        run(&mut world);
        assert_eq!(records(&world), (vec![], true), "{kind}");
        world.control(ControlAction::Resume);
        run(&mut world);
        world.finish(RolloutState::Succeeded);
        assert!(world.state.failures.is_empty());
    }
}

#[test]
fn a_soak_without_the_check_that_failed_clears_nothing() {
    for request in [request(CanarySpec::Off), overriding("accepts-writes", request(CANARY))] {
        let mut world = aborted_after(Code::WritesRefused);
        assert!(world.start_next(&overriding("failed-version", request)).ready);
        world.finish(RolloutState::Succeeded);
        assert_eq!(records(&world), (vec![host(2)], true));
    }
}

#[test]
fn a_healthy_abort_needs_no_consent_and_only_an_unfinished_soak_is_repeated() {
    for phase in [HostPhase::Recovering, HostPhase::Done] {
        let request = PlanRequest { soak_ms: Some(30_000), ..request(CANARY) };
        let mut world = started(&request, |_| FAST);
        world.until_phase(2, phase);
        world.abort();
        assert_eq!(problems(&world), [Code::UpgradeUnfinished]);
        assert_eq!(world.screen().actions[0].command, request.start_command() + " --watch");
        assert!(world.start_next(&request).ready);
        assert_eq!(problems(&world), []);
        let started_ms = world.now_ms;
        world.until_at_work(3);
        assert_eq!(world.now_ms - started_ms > 30_000, phase == HostPhase::Recovering);
        world.finish(RolloutState::Succeeded);
    }
}

#[test]
fn the_late_soak_waits_for_the_start_time_and_begins_again_after_a_pause_or_a_failover() {
    let mut world = aborted_after(Code::NodeExited);
    let not_before = Some(StartTime { at_ms: 1, text: String::new() });
    let schedule = Schedule { not_before, ..Schedule::default() };
    let request = PlanRequest { schedule, soak_ms: Some(20_000), ..request(CANARY) };
    assert!(world.start_next(&overriding("failed-version", request)).ready);
    world.until_waiting(Code::WindowClosed);
    assert_eq!(world.state.rollouts[&world.id].canary.epoch, 0);
    world.view.fleet.wall_ms = 1;
    world.steps(150);
    world.control(ControlAction::Pause);
    let skipped = world.control(ControlAction::Skip { host: Some(host(2)) });
    assert_eq!(code(&skipped), Some(Code::WrongState));
    world.steps(300);
    world.control(ControlAction::Resume);
    world.steps(150);
    world.restart_coordinator();
    world.view.fleet.wall_ms = 1;
    world.steps(150);
    assert_eq!((world.granted(), records(&world).0), (vec![], vec![host(2)]));
    world.finish(RolloutState::Succeeded);
}

#[test]
fn a_resume_erases_no_record_and_the_next_soak_clears_the_host() {
    let mut world =
        started(&PlanRequest { pause_after: PauseAfter::Each, ..request(CANARY) }, |_| FAST);
    world.until_state(RolloutState::Paused);
    crash(&mut world, "node2");
    world.until_halted();
    let acknowledged = world.control(ControlAction::acknowledge(host(2)));
    assert_eq!(code(&acknowledged), Some(Code::WrongState));
    world.control(ControlAction::Resume);
    world.until_at_work(3);
    assert_eq!(records(&world), (vec![host(2)], true));
    world.until_state(RolloutState::Paused);
    assert_eq!(records(&world), (vec![], true));
}

#[test]
fn slowness_in_a_pause_counts_only_if_it_stands_at_the_abort() {
    for lasts in [true, false] {
        let mut world =
            started(&PlanRequest { pause_after: PauseAfter::First, ..request(CANARY) }, |_| FAST);
        world.until_state(RolloutState::Paused);
        behave(&mut world, new_is_slow);
        world.until_waiting(Code::NodeSlow);
        behave(&mut world, move |node| if lasts { new_is_slow(node) } else { FAST });
        world.steps(200);
        world.abort();
        assert_eq!(records(&world).1, lasts);
    }
}

#[test]
fn an_operator_clears_the_host_but_not_the_version() {
    for is_dead in [false, true] {
        let mut world = aborted_after(Code::NotServing);
        let rollout = &world.state.rollouts[&world.id];
        assert!(impact::for_rollout(&world.state, &world.view, rollout, world.now_ms).urgent);
        let versions =
            [1, 2].map(|number| rollout.installed_version(&host(number)).unwrap().to_string());
        assert_eq!(versions, [OLD, NEW]);
        let codes = Vec::from_iter(world.screen().waits.iter().map(|it| it.code));
        assert_eq!(codes[..2], [Code::ClientsAffected, Code::HostFailed]);
        let acknowledge = ControlAction::acknowledge(host(2));
        let declare_dead = ControlAction::AttestPoweredOff {
            host: host(2),
            token: world.state.last_token,
            nodes: std::collections::BTreeMap::new(),
        };
        assert_eq!(
            world.control(if is_dead { declare_dead } else { acknowledge.clone() }),
            Response::Done
        );
        assert_eq!(records(&world), (vec![], true));
        assert_eq!(code(&world.control(acknowledge)), Some(Code::WrongState));
    }
}

#[test]
fn a_failure_of_the_last_host_leaves_something_to_do() {
    let mut world = started(&request(CANARY), |_| FAST);
    world.until_phase(1, HostPhase::Recovering);
    world.steps(10);
    crash(&mut world, "node1");
    world.until_halted();
    world.abort();
    let outcome = |response: PlanResponse| response.preflight.unwrap().outcome;
    assert_eq!(outcome(world.start_next(&request(CANARY))), PreflightOutcome::Block);
    let response = world.start_next(&overriding("failed-version", request(CANARY)));
    assert_eq!(outcome(response), PreflightOutcome::Ready);
    world.finish(RolloutState::Succeeded);
    assert_eq!((world.granted(), records(&world)), (vec![], (vec![], false)));
}

#[test]
fn a_failed_restart_blames_its_host_alone_and_the_next_one_begins_there() {
    let mut world = started(&PlanRequest { pause_after: PauseAfter::First, ..restart() }, |_| FAST);
    world.until_state(RolloutState::Paused);
    crash(&mut world, "node2");
    world.until_halted();
    world.abort();
    assert_eq!(records(&world), (vec![host(2)], false));
    assert_eq!(
        world.screen().actions[0].command,
        "grayfin rollout restart trade --host db2 --pause-after first --watch"
    );
    let schedule = Schedule { first: Some(host(3)), ..Schedule::default() };
    assert_eq!(
        refusals(&world.start_next(&PlanRequest { schedule, ..restart() })),
        [Code::BadRequest]
    );
    assert!(world.start_next(&restart()).ready);
    world.finish(RolloutState::Succeeded);
    assert!(world.state.failures.is_empty());
}

#[test]
fn a_fix_reaches_a_crashed_node_that_stays_down() {
    let mut world = aborted_after(Code::NodeExited);
    world.model.set_up(&alias("node2"), false, world.now_ms);
    world.model.target = FIX;
    let fix = PlanRequest { target: FIX.to_owned(), ..request(CANARY) };
    assert!(world.start_next(&overriding("nodes-up", fix)).ready);
    world.finish(RolloutState::Succeeded);
    assert_eq!(problems(&world), []);
}

#[test]
fn a_fix_that_is_just_as_slow_stops_no_second_host() {
    let mut world = aborted_after(Code::NodeSlow);
    behave(&mut world, |node| if node.version == version(OLD) { FAST } else { SLOW });
    world.model.target = FIX;
    assert!(world.start_next(&PlanRequest { target: FIX.to_owned(), ..request(CANARY) }).ready);
    world.until_waiting(Code::NodeSlow);
    assert_eq!((world.granted(), records(&world).0), (vec![host(2)], vec![host(2)]));
}

#[test]
fn slowness_outlasts_a_halt_for_another_reason() {
    let mut world = started(&request(CANARY), new_is_slow);
    world.until_waiting(Code::NodeSlow);
    behave(&mut world, |node| new_is_slow(node).filter(|_| is_new(node) || node.host == host(1)));
    assert_eq!(world.until_halted().code, Code::OldNodeFails);
    world.abort();
    assert_eq!(records(&world), (vec![host(2)], true));
}

#[test]
fn a_printed_consent_cannot_be_pasted_again_after_the_next_failure() {
    let mut world = started(&request(CANARY), new_fails);
    let why = world.until_halted();
    assert!(world.advice(&why).contains("--override failed-version@r1=REASON "), "{why:?}");
    world.follow_override(&why);
    world.until_halted();
    world.abort();
    let pasted = overriding("failed-version@r1", overriding("serves", request(CANARY)));
    assert_eq!(refusals(&world.start_next(&pasted)), [Code::LastServing, Code::BadRequest]);
}

#[test]
fn a_pause_after_the_late_soak_is_watched() {
    let mut world = aborted_after(Code::NodeExited);
    assert!(world.start_next(&overriding("failed-version", request(CANARY))).ready);
    world.until_phase(2, HostPhase::Skipped);
    world.control(ControlAction::Pause);
    world.writes.refusing.push(alias("node2"));
    assert_eq!(world.until_halted().code, Code::WritesRefused);
    world.writes.refusing.clear();
    world.agents.values_mut().for_each(|agent| agent.rows_lost = 1);
    world.control(ControlAction::Resume);
    assert_eq!((world.until_halted().code, world.granted()), (Code::CanaryLoss, vec![]));
}

/// A fleet rollout whose operator has consented to any failure so far.
pub(crate) fn launch_fleet(world: &mut World) {
    let overrides = vec![("failed-version".to_owned(), "known".to_owned())];
    let spec = FleetRolloutSpec {
        fleet_rollout: "c1".parse().unwrap(),
        target: version(NEW),
        strategy: String::new(),
        options: RolloutOptions { overrides, ..RolloutOptions::default() },
    };
    wish(world, FleetAction::Launch(Box::new(spec)));
    let found = CheckOutcome { supplied: true, ..CheckOutcome::default() };
    let fleet_rollout = "c1".parse().unwrap();
    world.apply(Cmd::Fleet(FleetCmd::Checked { fleet_rollout, cluster: cluster(), found }));
}

/// Does what the driver does when the cluster's turn has come.
pub(crate) fn begin_in_fleet(world: &mut World, site_check: bool) -> PlanResponse {
    world.look_around(NEW);
    world.view.fleet.wall_ms = 1_700_000_000_000 + world.now_ms;
    world.view.track_down_nodes(&world.state, world.now_ms);
    for command in fleet::decide(&world.state, &world.view, world.now_ms).commands {
        world.apply(command);
    }
    let request =
        fleet::decide(&world.state, &world.view, world.now_ms).pending_plans.remove(0).request;
    let response = world.plan(&PlanRequest { site_check, ..request });
    if let Some(plan) = response.plan.clone().filter(|_| response.ready) {
        world.id = RolloutId::new(format!("r{}", world.now_ms)).unwrap();
        let (request_id, rollout, by) = (world.id.to_string(), world.id.clone(), "ann".to_owned());
        let start = Box::new(RolloutStart { request_id, rollout, plan, findings: Vec::new(), by });
        let begin =
            FleetCmd::Begin { fleet_rollout: "c1".parse().unwrap(), start, hosts_ms: Vec::new() };
        assert!(matches!(world.apply(Cmd::Fleet(begin)), Response::Started { .. }));
    }
    response
}

#[test]
fn a_fleet_needs_a_consent_for_each_failure() {
    let mut world = aborted_after(Code::WritesRefused);
    let steer =
        |world: &mut World, steer| wish(world, FleetAction::Control { fleet_rollout: None, steer });
    launch_fleet(&mut world);
    for _ in 0..2 {
        assert!(begin_in_fleet(&mut world, false).ready);
        world.until_halted();
        world.abort();
        steer(&mut world, FleetRolloutAction::Resume);
        steer(&mut world, FleetRolloutAction::Retry { cluster: cluster() });
        let why = failures(&begin_in_fleet(&mut world, false).findings).remove(0);
        assert!(
            why.remedy.ends_with("`grayfin fleet retry trade --override failed-version=REASON`"),
            "{why:?}"
        );
        steer(&mut world, FleetRolloutAction::RetryFailedVersion { cluster: cluster() });
    }
}

#[test]
fn a_site_check_that_fails_before_the_first_host_blames_nothing() {
    let mut world = World::new(3);
    launch_fleet(&mut world);
    begin_in_fleet(&mut world, true);
    play(&mut world, 100, |_| CheckVerdict::Halt);
    assert_eq!(world.until_halted().code, Code::SiteCheckFailed);
    world.abort();
    assert!(world.state.failures.is_empty());
    assert_eq!(world.state.fleet.active().unwrap().version_failure, None);
}
