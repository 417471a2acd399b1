//! What happens on other hosts than the one at work is seen, and named. The order of hosts is db2, db3, db1.

use grayfin_coordinator_core::{
    gates::failures,
    state::commands::ControlAction,
    status_view::{impact, lists},
};
use grayfin_types::{
    Code,
    host::{Problem, ProcessState},
    plan::{CanarySpec, PauseAfter, PlanRequest},
    rollout::{HostPhase, RolloutState},
    step::Step,
};

use crate::{
    new_version::serving::CANARY,
    preflight::replaced_software::{replace_files, type_remedy},
    repairs::halts::halted_in_join,
    support::{
        agent::Fault,
        model::{NEW, alias, host, version},
        world::{World, request},
    },
};

fn paused_after_the_first_host() -> World {
    let mut world = World::new(3);
    let request = PlanRequest { pause_after: PauseAfter::First, ..request(CanarySpec::Off) };
    assert!(world.start(&request).ready);
    world.until_state(RolloutState::Paused);
    world
}

fn problem(code: Code) -> Problem {
    Problem { code, subject: "file".to_owned(), detail: "seen".to_owned() }
}

#[test]
fn a_node_that_dies_while_another_host_is_down_is_notified_at_once_with_its_start_command() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until_phase(2, HostPhase::Working { step: Step::Backup });
    assert!(world.state.notifications.pending.is_empty());
    world.model.set_up(&alias("node3"), false, world.now_ms);
    let why = world.until_waiting(Code::NodeLost);
    assert!(matches!(world.phase(2), HostPhase::Working { .. }) && why.subject == "node3");
    assert!(why.remedy.contains("`startDataNode([\""), "{}", why.remedy);
    assert!(world.screen().waits.iter().any(|it| it.code == Code::NodeLost));
    assert_eq!(world.state.notifications.pending.len(), 1);
    let rollout = &world.state.rollouts[&world.id];
    assert!(impact::for_rollout(&world.state, &world.view, rollout, world.now_ms).urgent);

    world.model.set_up(&alias("node3"), true, world.now_ms);
    world.finish(RolloutState::Succeeded);
}

#[test]
fn a_replaced_executable_halts_before_the_next_host_and_the_remedy_installs_it_again() {
    let mut world = paused_after_the_first_host();
    world.tamper = replace_files::<2, 2>;
    let why = world.until_halted();
    assert_eq!((why.code, world.granted()), (Code::ExecutableReplaced, vec![host(2)]));
    let lines = lists::hosts(&world.state, &world.view, world.now_ms);
    assert_eq!(lines[1].problems[0].code, Code::ExecutableReplaced);

    type_remedy(&mut world, &why.remedy.replace(" --pause-after first", ""));
    assert!(world.granted().contains(&host(2)));
}

#[test]
fn a_replaced_executable_on_the_last_host_is_no_success() {
    let mut world = World::started(3, CanarySpec::Off);
    world.tamper = replace_files::<1, 2>;
    assert_eq!((world.until_halted().code, world.granted().len()), (Code::ExecutableReplaced, 3));
}

#[test]
fn a_known_duplicate_is_the_only_reason_whatever_the_copy_reports() {
    let mut world = paused_after_the_first_host();
    world.tamper = |facts| {
        if facts.host == host(3) {
            facts.problems.push(problem(Code::BadIdentity));
            facts.nodes.iter_mut().for_each(|node| node.process = ProcessState::Absent);
        }
    };
    world.steps(20);
    world.control(ControlAction::Resume);
    world.steps(200);
    let waiting = &world.state.rollouts[&world.id].waiting;
    assert_eq!(waiting.iter().map(|why| why.code).collect::<Vec<_>>(), [Code::BadIdentity]);
    assert_eq!(world.granted(), [host(2)]);
    world.tamper = |_| {};
    world.finish(RolloutState::Succeeded);
}

#[test]
fn an_expired_certificate_blocks_a_start_and_the_remedy_keeps_its_generation() {
    let mut world = World::new(3);
    world.tamper = |facts| facts.problems.push(problem(Code::CertificateEnds));
    let answer = world.start(&request(CanarySpec::Off));
    let remedy = &failures(&answer.findings)[0].remedy;
    assert!(!answer.ready && remedy.contains("agent db1 --generation 1`"), "{remedy}");
}

fn last_notification(world: &World) -> String {
    world.state.notifications.pending.back().unwrap().text.clone()
}

fn is_urgent(world: &World) -> bool {
    impact::for_rollout(&world.state, &world.view, &world.state.rollouts[&world.id], world.now_ms)
        .urgent
}

#[test]
fn a_further_failure_during_a_halt_is_shown_and_notified_until_it_is_fixed() {
    for (node, command, outage) in [
        ("node3", "`startDataNode(", "no node that is up has a current copy"),
        ("ctl3", "on db3, as DolphinDB's account", "no majority"),
    ] {
        let mut world = World::started(3, CANARY);
        world.model.nodes.iter_mut().for_each(|it| it.fails_in = vec![version(NEW)]);
        world.agents.get_mut(&host(2)).unwrap().fault = Some(Fault::Fail(Step::Start));
        let halt = world.until_halted();
        world.steps(50);
        assert!(last_notification(&world).contains("has halted") && !is_urgent(&world));

        world.model.set_up(&alias(node), false, world.now_ms);
        let why = world.until_waiting(Code::NodeLost);
        assert!(why.subject == node && why.remedy.contains(command), "{why:?}");
        assert!(world.until_waiting(Code::PossibleOutage).evidence.contains(outage));
        assert!(last_notification(&world).contains(outage) && is_urgent(&world));
        let screen = serde_json::to_string(&world.screen()).unwrap();
        assert!(screen.contains("GF0433") && !screen.contains("\"writes continue"), "{screen}");

        world.model.set_up(&alias(node), true, world.now_ms);
        world.steps(50);
        assert_eq!(
            (&world.state.rollouts[&world.id].waiting, is_urgent(&world)),
            (&vec![halt], false)
        );
    }
}

#[test]
fn each_node_that_is_down_in_a_halt_has_its_own_start_command() {
    let mut world = halted_in_join(Code::HookFailed);
    world.steps(50);
    for node in ["node3", "agent1"] {
        world.model.set_up(&alias(node), false, world.now_ms);
    }
    world.steps(20);
    let screen = serde_json::to_string(&world.screen()).unwrap();
    assert!(screen.contains("startDataNode") && screen.contains("startAgent.sh"), "{screen}");
}

#[test]
fn no_start_command_is_printed_for_a_node_of_the_locked_host() {
    let mut world = World::started(3, CANARY);
    world.until_phase(2, HostPhase::Recovering);
    world.steps(5);
    world.model.set_up(&alias("node2"), false, world.now_ms);
    world.until_halted();
    world.steps(20);
    assert!(world.state.alarms.is_empty());
    world.model.set_up(&alias("ctl2"), false, world.now_ms);
    let why = world.until_waiting(Code::NodeLost);
    assert!(why.subject == "ctl2" && !why.remedy.contains("startController"), "{why:?}");
    world.follow_remedy(&why, ControlAction::Abort);
    world.finish(RolloutState::Aborted);
}

#[test]
fn writes_that_stop_during_a_halt_are_notified() {
    let mut world = halted_in_join(Code::HookFailed);
    world.steps(50);
    world
        .agents
        .values_mut()
        .for_each(|agent| agent.write_problem = Some("No available replica".to_owned()));
    world.until_waiting(Code::PossibleOutage);
    assert!(
        last_notification(&world)
            .ends_with("needs you now: canary: test writes fail: No available replica")
    );
}

#[test]
fn a_last_copy_that_is_lost_on_a_running_node_is_notified() {
    let mut world = crate::repairs::repair::halt(World::new(3));
    world.steps(400);
    assert!(!is_urgent(&world));
    let halted_ms = world.screen().since_ms;
    world.model.chunks[0].current_on = vec![alias("node2")];
    world.steps(400);
    assert!(last_notification(&world).contains("needs you now: chunks"));
    assert_eq!(world.screen().since_ms, halted_ms);
}
