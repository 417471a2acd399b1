//! Somebody has replaced files under running nodes. The order of hosts is db2, db3, db1.

use grayfin_coordinator_core::{
    Response, gates::failures, state::commands::ControlAction, status_view::lists,
};
use grayfin_types::{
    Code,
    consent::Consent,
    host::{HostFacts, ProcessState},
    plan::{PauseAfter, PlanRequest},
    reason::{Observed, Reason},
    rollout::{HostPhase, RolloutState},
    status_view::PreflightOutcome,
    step::Step,
    ways_out::{Goal, WayKind, WaysOut},
};

use crate::{
    new_version::serving::CANARY,
    operators::printed_commands::overriding,
    preflight::expected_back::ways,
    repairs::{
        dead_ends::availability,
        failures::{FIX, crash, restart},
    },
    support::{
        agent::Fault,
        bench::{GateFixture, unknown},
        model::{NEW, OLD, host, version},
        typing::type_command,
        world::{Dice, World, request},
    },
};

/// Under the processes of a host's start with this number.
pub(crate) fn replace_files<const HOST: usize, const START: u64>(facts: &mut HostFacts) {
    for node in facts.nodes.iter_mut().filter(|_| facts.host == host(HOST)) {
        if let ProcessState::Running(process) = &mut node.process
            && process.start_ticks == START
        {
            process.executable_deleted = true;
            facts.installed = unknown();
            facts.replaced_files = ["dolphindb".to_owned()].into();
        }
    }
}

fn replaced() -> World {
    let mut world = World::new(3);
    world.tamper = replace_files::<2, 1>;
    world
}

#[track_caller]
fn refusal(world: &mut World, request: &PlanRequest) -> Reason {
    let response = world.start(request);
    assert_eq!(response.preflight.unwrap().outcome, PreflightOutcome::Block);
    failures(&response.findings).into_iter().find(|it| it.code == Code::ExecutableReplaced).unwrap()
}

/// Types each `grayfin rollout` command of a text.
pub(crate) fn type_remedy(world: &mut World, remedy: &str) {
    for command in remedy.split('`').filter(|it| it.starts_with("grayfin rollout ")) {
        assert_eq!(type_command(world, command, FIX), [], "{command}");
        world.until("its end", |it| it.rollout_state().is_some_and(RolloutState::is_final));
    }
    assert_eq!(world.rollout_state(), Some(RolloutState::Succeeded), "{remedy}");
}

fn consenting(request: PlanRequest) -> PlanRequest {
    PlanRequest { accept_losses: vec!["db2/undo".to_owned()], ..request }
}

#[test]
fn an_upgrade_needs_a_consent_that_says_there_is_no_undo_and_a_restart_has_none() {
    for request in [overriding("host-checks", request(CANARY)), consenting(restart())] {
        let mut world = replaced();
        let why = refusal(&mut world, &request);
        assert!(why.subject == "db2" && why.evidence.contains("no undo"), "{why:?}");
        assert!(why.remedy.contains(&format!("put the files of {OLD} back")), "{why:?}");
        type_remedy(&mut world, &why.remedy);
    }
}

#[test]
fn an_identical_file_is_no_finding() {
    let mut world = World::new(3);
    world.tamper = |facts| {
        replace_files::<2, 2>(facts);
        facts.replaced_files.clear();
    };
    assert!(world.start(&request(CANARY)).ready);
    world.finish(RolloutState::Succeeded);
}

#[test]
fn files_that_are_replaced_during_the_rollout_keep_their_host_up() {
    let mut world = World::new(3);
    assert!(world.start(&request(CANARY)).ready);
    world.tamper = replace_files::<1, 1>;
    let why = world.until_waiting(Code::ExecutableReplaced);
    assert_eq!(world.granted(), [host(2), host(3)]);
    type_remedy(&mut world, &why.remedy);
}

#[test]
fn a_host_that_was_upgraded_beyond_the_target_meanwhile_is_not_downgraded() {
    let mut world = World::new(3);
    assert!(world.start(&PlanRequest { pause_after: PauseAfter::First, ..request(CANARY) }).ready);
    world.until_state(RolloutState::Paused);
    for node in world.model.nodes.iter_mut().filter(|it| it.host == host(3)) {
        node.version = version(FIX);
    }
    world.steps(20);
    world.control(ControlAction::Resume);
    let why = world.until_waiting(Code::Downgrade);
    assert_eq!(world.granted(), [host(2)]);
    type_remedy(&mut world, &why.remedy.replace(" --pause-after first", ""));
}

#[test]
fn a_host_with_two_versions_is_led_to_the_newer_one() {
    for (hotfix, request) in [(NEW, request(CANARY)), (FIX, request(CANARY)), (NEW, restart())] {
        let mut world = replaced();
        world.model.node_mut("node2").version = version(hotfix);
        let request = PlanRequest { restart: request.restart.map(|_| vec![host(2)]), ..request };
        let why = refusal(&mut world, &request);
        assert!(why.evidence.contains(&format!("{hotfix} (node2)")), "{why:?}");
        assert!(!why.remedy.contains(OLD) && why.remedy.contains(hotfix), "{why:?}");
        type_remedy(&mut world, &why.remedy);
        assert!(world.model.nodes.iter().all(|it| it.version == version(hotfix)));
    }
}

#[test]
fn the_commands_of_hosts_and_repair_work_with_two_versions_on_the_last_host() {
    for is_repair in [false, true] {
        let mut world = replaced();
        for node in world.model.nodes.iter_mut().filter(|it| it.spec.alias.as_str() != "ctl2") {
            node.version = version(NEW);
        }
        world.look_around(NEW);
        let remedy = if is_repair {
            ways(&world).ways[0].commands.join("`")
        } else {
            lists::hosts(&world.state, &world.view, world.now_ms)[0].problems[0].detail.clone()
        };
        type_remedy(&mut world, &remedy);
    }
}

#[test]
fn the_old_files_are_not_advised_if_a_node_may_have_run_the_new_ones() {
    let mut world = replaced();
    world.model.node_mut("node2").up = false;
    for request in [request(CANARY), restart()] {
        let why = refusal(&mut world, &request);
        assert!(!why.remedy.contains(OLD), "{why:?}");
    }
}

#[test]
fn an_executable_that_nothing_runs_does_not_pass_without_help() {
    let mut bench = GateFixture::new(3);
    bench.host(2).installed = unknown();
    for node in &mut bench.host(2).nodes {
        (node.process, node.version) = (ProcessState::Absent, Observed::Unknown(String::new()));
    }
    let response = bench.world.plan(&overriding("nodes-up", request(CANARY)));
    assert!(failures(&response.findings).iter().any(|it| it.remedy.contains("start one node")));
    assert_eq!(response.preflight.unwrap().outcome, PreflightOutcome::Block);
}

#[test]
fn a_repair_asks_for_the_consent() {
    let mut world = World::started(3, CANARY);
    world.until_phase(2, HostPhase::Recovering);
    world.steps(5);
    crash(&mut world, "node2");
    world.until_halted();
    world.abort();
    world.tamper = replace_files::<2, 2>;
    world.look_around(FIX);
    let ways = ways(&world).ways;
    let way = |kind| ways.iter().find(|it| it.kind == kind).unwrap();
    let consent = Consent::Loss("db2/undo".to_owned());
    for kind in [WayKind::Fix, WayKind::Rollback] {
        assert!(way(kind).risks.iter().any(|it| it.consent == consent), "{kind:?}");
    }
    assert_ne!(way(WayKind::Restart).blockers, []);
    type_remedy(&mut world, &way(WayKind::Fix).commands.join("`"));
}

#[test]
fn no_undo_is_promised_or_ordered() {
    let mut world = replaced();
    let response = world.start(&consenting(request(CANARY)));
    assert!(response.preflight.unwrap().notes.concat().contains("no undo"));
    assert!(response.plan.unwrap().fallback().contains("no undo"));
    world.agents.get_mut(&host(2)).unwrap().fault = Some(Fault::Fail(Step::Upgrade));
    world.until_phase(2, HostPhase::Working { step: Step::Stop });
    assert!(!format!("{:?}", world.screen().actions).contains("abort"));
    let response = world.control(ControlAction::Abort);
    assert!(format!("{response:?}").contains("grayfin rollout pause r1"), "{response:?}");
    world.until_halted();
    world.agents.get_mut(&host(2)).unwrap().fault = None;
    assert_eq!(world.control(ControlAction::Retry), Response::Done);

    // The next host has its undo.
    world.until_phase(3, HostPhase::Working { step: Step::Stop });
    world.abort();
}

#[test]
fn no_undo_is_advised_for_files_that_were_replaced_during_the_stop() {
    let mut world = World::started(3, CANARY);
    world.until_phase(2, HostPhase::Working { step: Step::Stop });
    world.agents.get_mut(&host(2)).unwrap().lacks_undo = true;
    world.control(ControlAction::Abort);
    world.until_halted();
    let explained =
        lists::explain_with_status(&world.state, &world.view, &world.id, world.now_ms, 0).unwrap();
    assert!(explained.way_back.starts_with("no: "), "{}", explained.way_back);
    let refusal = world.control(ControlAction::Skip { host: None });
    let WaysOut { ways, unavailable, .. } = world.status().ways_out.unwrap();
    assert!(unavailable[&Goal::GoBack].ends_with("put back: `grayfin rollout abort r1`"));
    let advice = format!("{refusal:?} {:?} {ways:?}", explained.commands);
    assert!(!advice.contains("rollback-host") && !advice.contains("abort"), "{advice}");
    type_command(&mut world, &ways[0].commands[0], "");
    world.finish(RolloutState::Succeeded);
}

/// Whatever an operator types, S1 and S4 hold, and the first printed action brings the host up.
#[test]
fn any_sequence_of_commands_leaves_a_way_up_for_a_host_without_an_undo() {
    use ControlAction::{Abort, Pause, Resume, Retry, RollbackHost, Skip};
    let actions = [Abort, Abort, Pause, Resume, Retry, RollbackHost, Skip { host: None }];
    let faults = [Step::Stop, Step::Backup, Step::Upgrade].map(Fault::Undo);
    let (mut refused_aborts, mut halts) = (0, 0);
    for seed in 0..40 {
        let (mut world, mut dice) = (replaced(), Dice(seed));
        assert!(world.start(&consenting(request(CANARY))).ready);
        world.agents.get_mut(&host(2)).unwrap().lacks_undo = true;
        world.until_at_work(2);
        world.steps(5);
        for _ in 0..10 {
            let fault = faults.get(usize::try_from(dice.roll(5)).unwrap());
            world.agents.get_mut(&host(2)).unwrap().fault = fault.copied();
            for _ in 0..dice.roll(6) {
                world.step();
                let (has_quorum, chunks) = availability(&world.model);
                assert!(has_quorum && chunks.len() == world.model.chunks.len(), "seed {seed}");
            }
            let Some(action) = actions.get(usize::try_from(dice.roll(8)).unwrap()) else {
                world.restart_coordinator();
                continue;
            };
            let would_strand = *action == Abort
                && world.rollout_state() == Some(RolloutState::Running)
                && world.model.of_host(&host(2)).any(|node| !node.up)
                && world.agents[&host(2)]
                    .lock
                    .as_ref()
                    .is_some_and(|it| it.current_step() < Some(Step::Upgrade));
            let response = world.control(action.clone());
            assert!(!would_strand || response != Response::Done, "seed {seed}");
            refused_aborts += usize::from(would_strand);
        }
        world.agents.get_mut(&host(2)).unwrap().fault = None;
        for _ in 0..3 {
            world.steps(30);
            if world.rollout_state() == Some(RolloutState::Halted) {
                let command = world.screen().actions[0].command.clone();
                type_command(&mut world, &command, "");
            }
        }
        halts += world.halts();
        assert!(world.model.of_host(&host(2)).all(|node| node.up), "seed {seed}");
    }
    assert!(refused_aborts >= 5 && halts >= 5, "{refused_aborts} {halts}");
}
