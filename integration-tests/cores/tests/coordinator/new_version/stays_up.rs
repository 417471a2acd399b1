//! An upgraded node that exits halts the rollout before the next host (S7). The order of hosts is db2, db3, db1.

use grayfin_coordinator_core::{
    Cmd,
    state::{code_policy::code_policy, commands::ControlAction},
    status_view::join_alike,
};
use grayfin_types::{
    Code,
    events::EventBody,
    host::{Problem, ProcessState},
    host_sequence::{Report, ReportKind},
    plan::{CanarySpec, PauseAfter, PlanRequest},
    reason::Reason,
    rollout::{HostPhase, RolloutState},
    step::Step,
};

use crate::support::{
    model::{NEW, alias, cluster, host, standing, version},
    world::{World, request},
};

fn paused_after_the_first_host() -> World {
    let mut world = World::new(3);
    let request = PlanRequest { pause_after: PauseAfter::First, ..request(CanarySpec::Off) };
    assert!(world.start(&request).ready);
    world.until_state(RolloutState::Paused);
    world
}

fn set_up(world: &mut World, node: &str, up: bool) {
    world.model.set_up(&alias(node), up, world.now_ms);
}

/// No probe sees it down.
fn restart(world: &mut World, node: &str) {
    set_up(world, node, false);
    set_up(world, node, true);
}

#[test]
fn a_quick_restart_of_any_role_halts_a_paused_rollout_under_the_next_coordinator() {
    for node in ["node2", "ctl2", "agent2"] {
        let mut world = paused_after_the_first_host();
        restart(&mut world, node);
        world.restart_coordinator();
        world.control(ControlAction::Resume);
        let why = world.until_halted();
        assert_eq!((why.code, why.subject.as_str()), (Code::NodeExited, node));
        assert!(why.evidence.ends_with("of db2, and was started again"), "{why:?}");
        assert!(code_policy(why.code).stops_fleet_rollout(false));
        assert_eq!(world.granted(), [host(2)]);
        assert_eq!(world.screen().hosts[0].step, "done, node exits: 1");
    }
}

#[test]
fn the_operator_may_restart_the_node_during_the_halt_and_the_next_exit_halts_again() {
    let mut world = paused_after_the_first_host();
    set_up(&mut world, "node2", false);
    let why = world.until_halted();
    assert_eq!(why.evidence, "this data node has exited after the upgrade of db2");
    set_up(&mut world, "node2", true);
    world.steps(10);
    restart(&mut world, "node2");
    world.steps(10);
    world.follow_remedy(&why, ControlAction::Resume);
    world.until_phase(3, HostPhase::Recovering);
    assert_eq!(world.halts(), 1);

    restart(&mut world, "node2");
    let why = world.until_halted();
    world.follow_remedy(&why, ControlAction::Abort);
    world.finish(RolloutState::Aborted);
    assert_eq!(world.granted(), [host(2), host(3)]);
}

#[test]
fn a_node_with_two_findings_is_named_once() {
    let reason = |node: &str, evidence: &str| Reason::new(Code::NodeLost, node, evidence, "");
    let exited = reason("node2", "it has no process");
    let silent = reason("node2", "it is silent");
    let other = reason("node3", "it is silent");

    assert_eq!(join_alike(&[&exited, &silent]), "node2: it has no process");
    assert_eq!(join_alike(&[&exited, &silent, &other]), "node2: it has no process (also node3)");
}

#[test]
fn a_second_exit_during_the_halt_is_shown_before_the_operator_resumes() {
    let mut world = paused_after_the_first_host();
    restart(&mut world, "node2");
    let why = world.until_halted();
    restart(&mut world, "ctl2");
    world.steps(5);
    let shown = world.screen().waits.remove(0);
    assert!(shown.text.starts_with("node2: ") && shown.text.ends_with("(also ctl2)"), "{shown:?}");
    world.follow_remedy(&why, ControlAction::Resume);
    world.finish(RolloutState::Succeeded);
}

#[test]
fn a_reboot_is_no_exit_and_the_processes_after_it_are_watched() {
    let mut world = paused_after_the_first_host();
    world.model.boot.push('+');
    set_up(&mut world, "node2", false);
    restart(&mut world, "ctl2");
    world.steps(10);
    restart(&mut world, "ctl2");
    set_up(&mut world, "node2", true);
    world.steps(20);
    assert_eq!(world.halts(), 0);
    restart(&mut world, "node2");
    assert_eq!(world.until_halted().subject, "node2");
}

#[test]
fn a_node_that_stops_for_an_announced_reboot_or_is_not_seen_is_no_exit() {
    let reboot = Problem { code: Code::OtherTool, subject: String::new(), detail: String::new() };
    for (process, other_tools) in
        [(ProcessState::Absent, vec![reboot]), (ProcessState::Unknown("denied".into()), vec![])]
    {
        let mut world = paused_after_the_first_host();
        world.control(ControlAction::Resume);
        let mut facts = world.view.facts(&host(2), &cluster()).unwrap().value.clone();
        (facts.probe_seq, facts.other_tools) = (u64::MAX, other_tools);
        facts.nodes[2].process = process;
        world.view.ingest_host_facts(&world.state, facts, world.now_ms);
        world.steps(10);
        let waiting = &world.state.rollouts[&world.id].waiting;
        assert!(
            waiting.iter().any(|why| why.evidence.contains("`node2` was restarted is unknown"))
        );
        assert_eq!((world.halts(), world.granted().len()), (0, 1));
    }
}

#[test]
fn a_host_that_is_down_is_finished_before_the_halt() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until("db3 is being stopped", |w| w.model.of_host(&host(3)).any(|node| !node.up));
    restart(&mut world, "agent2");
    world.steps(4);
    assert_eq!(world.rollout_state(), Some(RolloutState::Running));
    assert_eq!(world.screen().waits[0].code, Code::NodeExited);
    let why = world.until_halted();
    assert!(world.model.of_host(&host(3)).all(|node| node.up && node.version == version(NEW)));
    assert_eq!(world.granted(), [host(2), host(3)]);
    world.follow_remedy(&why, ControlAction::Resume);
    world.finish(RolloutState::Succeeded);
}

#[test]
fn a_host_that_is_locked_but_not_stopped_yet_stays_up() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until_at_work(3);
    restart(&mut world, "agent2");
    let why = world.until_halted();
    assert_eq!((why.code, world.held()), (Code::NodeExited, None));
    assert!(world.model.of_host(&host(3)).all(|node| node.up && node.start_ticks == 1));
    world.follow_remedy(&why, ControlAction::Resume);
    world.finish(RolloutState::Succeeded);
}

#[test]
fn an_exit_on_the_last_host_or_on_one_that_an_earlier_rollout_upgraded_halts() {
    let mut world = paused_after_the_first_host();
    world.control(ControlAction::Abort);
    world.finish(RolloutState::Aborted);
    world.start_another();
    world.steps(2);
    restart(&mut world, "node2");
    let why = world.until_halted();
    assert_eq!((why.subject.as_str(), world.granted().len()), ("node2", 0));
    world.follow_remedy(&why, ControlAction::Resume);
    world.until_phase(1, HostPhase::Recovering);
    world.steps(4);
    restart(&mut world, "node1");
    assert_eq!(world.until_halted().subject, "node1");
}

#[test]
fn the_report_of_join_reveals_an_exit_before_the_first_probe() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until_phase(2, HostPhase::Working { step: Step::Join });
    let facts = world.model.host_facts(&host(2), standing("l", 0, world.token(), None), 0);
    world.disconnect(&host(2));
    world.steps(10);
    restart(&mut world, "node2");
    let committed = world.state.hosts[&host(2)].committed_position;
    for mut report in world.agents[&host(2)].reports_after(committed) {
        if let ReportKind::Finished { processes, .. } = &mut report.kind {
            *processes = Some(facts.running_processes());
        }
        world.apply(Cmd::Reported { report });
    }
    world.connect(&host(2));
    assert_eq!(world.until_halted().subject, "node2");
    let has_processes = |body: &EventBody| {
        matches!(
            body,
            EventBody::Reported {
                report: Report { kind: ReportKind::Finished { processes: Some(_), .. }, .. }
            }
        )
    };
    assert!(!world.bodies().any(has_processes), "older clients verify the events too");
}
