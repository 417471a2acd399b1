//! From a failed host back to a healthy cluster. The order of hosts is db2, db3, db1.

use grayfin_coordinator_core::{
    Cmd, Response,
    advice::left_down,
    decide::site_check,
    gates::failures,
    state::{
        CheckVerdict,
        commands::{ControlAction, LedgerClaims, OrderAnswered, Register},
    },
};
use grayfin_types::{
    Code,
    host_sequence::LeaveDownStatus,
    plan::{MaintenanceTurn, PlanRequest},
    rollout::{HostPhase, RolloutState},
    step::Step,
};

use crate::{
    new_version::{serving::CANARY, site_check::play},
    operators::{operator_commands::code, printed_commands::overriding},
    repairs::failures::{FIX, aborted_after, problems, records, refusals, restart},
    support::{
        agent::{AgentMessage, Fault},
        model::{NEW, OLD, alias, cluster, host, version},
        world::{World, register, request},
    },
};

pub(crate) fn halt(mut world: World) -> World {
    world.model.node_mut("node2").fails_in = vec![version(NEW)];
    assert!(world.start(&request(CANARY)).ready);
    world.until_halted();
    world.model.target = FIX;
    world
}

pub(crate) fn leave_down(world: World) -> World {
    let mut world = halt(world);
    assert_eq!(world.control(ControlAction::LeaveDown), Response::Done);
    world.finish(RolloutState::Aborted);
    world
}

fn fix() -> PlanRequest {
    PlanRequest { target: FIX.to_owned(), ..request(CANARY) }
}

fn restart_of(hosts: &[usize]) -> PlanRequest {
    PlanRequest { restart: Some(hosts.iter().map(|it| host(*it)).collect()), ..restart() }
}

#[track_caller]
pub(crate) fn succeed(world: &mut World, request: &PlanRequest) {
    let response = world.start_next(request);
    assert!(response.ready, "{:?}", failures(&response.findings));
    world.finish(RolloutState::Succeeded);
}

fn repair_by_hand(world: &mut World) {
    world.model.node_mut("node2").fails_in.clear();
    world.model.set_up(&alias("node2"), true, world.now_ms);
}

/// What the coordinators and the host agent know.
fn marks(world: &World) -> [bool; 2] {
    [
        world.state.is_left_down(&cluster(), &host(2)),
        world.agents[&host(2)].left_down().next().is_some(),
    ]
}

#[test]
fn a_plain_abort_names_the_option_and_the_fix_needs_no_override() {
    let mut world = halt(World::new(3));
    assert_eq!(world.control(ControlAction::Abort), Response::Done);
    assert_eq!(code(&world.control(ControlAction::LeaveDown)), Some(Code::WrongState));
    assert!(world.until_halted().remedy.ends_with("`grayfin rollout repair trade`"));
    assert!(
        world.status().ways_out.unwrap().abort.unwrap().ends_with("--leave-down --reason REASON")
    );
    world.control(ControlAction::LeaveDown);
    world.finish(RolloutState::Aborted);
    let rollout = &world.state.rollouts[&world.id];
    assert!(rollout.canary.total(None).verified > 0 && !rollout.has_unverified_rows());
    assert_eq!(rollout.installed_version(&host(2)), Some(&version(NEW)));
    assert_eq!(problems(&world), [Code::UpgradeUnfinished, Code::HostLeftDown]);

    world.model.recovery_tasks = 9;
    world.model.chunks[0].state = "RECOVERING".to_owned();
    assert!(world.start_next(&fix()).ready);
    world.until_phase(2, HostPhase::Recovering);
    world.until_waiting(Code::RecoveryRunning);
    (world.model.recovery_tasks, world.model.chunks[0].state) = (0, "COMPLETE".to_owned());
    world.finish(RolloutState::Succeeded);
    assert_eq!((problems(&world), marks(&world)), (vec![], [false; 2]));
}

#[test]
fn no_other_host_is_stopped_even_if_all_nodes_run_until_an_operator_acknowledges() {
    let mut world = leave_down(World::new(3));
    repair_by_hand(&mut world);
    let turn = |number| MaintenanceTurn {
        host: host(number),
        tool: "yum".to_owned(),
        boot_id: None,
        renews: false,
        reboots: false,
    };
    for request in
        [restart_of(&[3]), PlanRequest { turn: Some(turn(3)), ..PlanRequest::new(cluster(), "") }]
    {
        assert_eq!(refusals(&world.start_next(&request)), [Code::HostLeftDown]);
    }
    assert!(world.start_next(&fix()).ready);
    world.control(ControlAction::Skip { host: Some(host(2)) });
    world.until_waiting(Code::HostLeftDown);
    world.disconnect(&host(2));
    assert_eq!(world.control(ControlAction::acknowledge(host(2))), Response::Done);
    world.steps(50);
    assert_eq!((marks(&world), world.granted()), ([true; 2], vec![]));
    world.connect(&host(2));
    world.finish(RolloutState::Incomplete);
    assert_eq!(marks(&world), [false; 2]);
}

#[test]
fn coordinators_without_the_record_get_no_promise_and_learn_it_from_the_hello() {
    let mut world = leave_down(World::new(3));
    world.state.failures.clear();
    world.state.rollouts.remove(&world.id);
    let agent = world.agents.get_mut(&host(2)).unwrap();
    agent.promise(&cluster(), agent.fenced_up_to);
    assert!(
        matches!(agent.out.pop(), Some(AgentMessage::Promise(answer)) if answer.code == Some(Code::HostLeftDown))
    );
    let claims = LedgerClaims {
        chain: String::new(),
        proof: None,
        fenced_up_to: agent.fenced_up_to,
        open_lock: None,
        readmitted: None,
        last_own_token: agent.last_own_token,
        promised_for: agent.promised_for.clone(),
        lost: None,
        left_down: agent.left_down().cloned().collect(),
    };
    let hello = Register {
        ledger_position: agent.position,
        ledger: Some(claims),
        ..register(&host(2), 1, &agent.ledger)
    };
    world.apply(Cmd::Register(hello));
    assert_eq!((marks(&world), records(&world)), ([true; 2], (vec![host(2)], true)));
    world.id = "r9".parse().unwrap();
    assert!(world.start(&fix()).ready);
    world.finish(RolloutState::Succeeded);
}

#[test]
fn a_broken_lock_can_be_left_down() {
    let mut world = halt(World::new(3));
    world.control(ControlAction::BreakLock { token: world.token() });
    assert!(world.screen().actions.last().unwrap().command.contains("--leave-down"));
    assert_eq!(world.control(ControlAction::LeaveDown), Response::Done);
    world.until_closed();
    assert_eq!(marks(&world), [true; 2]);
    succeed(&mut world, &fix());
}

#[test]
fn a_half_replaced_installation_keeps_its_lock() {
    let mut world = World::started(3, CANARY);
    world.agents.get_mut(&host(2)).unwrap().fault = Some(Fault::Fail(Step::Upgrade));
    assert!(!world.until_halted().remedy.contains("--leave-down"));
    world.control(ControlAction::LeaveDown);
    assert_eq!((world.until_halted().code, world.held()), (Code::LeaveDownRefused, Some(host(2))));
    world.abort();
}

#[test]
fn an_older_host_agent_keeps_its_lock_until_it_is_upgraded() {
    let mut world = halt(World::new(3));
    world.control(ControlAction::LeaveDown);
    let order = world.state.hosts[&host(2)].outboxes[&cluster()].pending[0].clone();
    let message = "this host agent does not know orders of kind 21: upgrade it".to_owned();
    world.apply(Cmd::OrderAnswered(OrderAnswered {
        host: host(2),
        cluster: cluster(),
        number: order.number,
        token: order.token,
        accepted: false,
        code: Some(Code::BadRequest),
        why: message.clone(),
        ledger_position: 0,
        chain: String::new(),
        state: None,
    }));
    assert!(world.until_halted().evidence.ends_with(&message));
    assert_eq!(
        world.state.rollouts[&world.id].current_host().unwrap().leave_down,
        Some(LeaveDownStatus::Refused { message })
    );
    world.control(ControlAction::LeaveDown);
    world.finish(RolloutState::Aborted);
}

#[test]
fn copies_that_could_fill_the_other_hosts_need_consent() {
    let mut world = halt(World::new(3));
    for (is_crowded, wait_ms, consents, expected) in [
        (true, 1, false, false),
        (true, 1, true, true),
        (false, 1, false, true),
        (true, 0, false, true),
    ] {
        world.model.crowded = is_crowded;
        world.steps(5);
        let facts = world.view.clusters.get_mut(&cluster()).unwrap().facts.as_mut().unwrap();
        facts.value.recovery_wait_ms = grayfin_types::reason::Observed::Known(wait_ms);
        let verdict = left_down::review(
            &world.state,
            &world.view,
            &world.state.rollouts[&world.id],
            consents,
            world.now_ms,
        );
        assert_eq!(verdict.is_ok(), expected, "{verdict:?}");
    }
}

#[test]
fn a_fix_that_is_aborted_ends_the_mark_only_if_the_host_is_up() {
    for (phase, is_marked) in
        [(HostPhase::Working { step: Step::Backup }, true), (HostPhase::Recovering, false)]
    {
        let mut world = leave_down(World::new(3));
        assert!(world.start_next(&fix()).ready);
        world.until_phase(2, phase);
        world.abort();
        assert_eq!((marks(&world), records(&world).0), ([is_marked; 2], vec![host(2)]));
        succeed(&mut world, &fix());
        assert_eq!(problems(&world), []);
    }
}

#[test]
fn only_recorded_nodes_are_excused_and_only_for_a_repair() {
    let mut world = aborted_after(Code::NodeExited);
    world.model.target = FIX;
    world.model.set_up(&alias("ctl2"), false, world.now_ms);
    assert!(refusals(&world.start_next(&restart_of(&[3]))).contains(&Code::NodeDown));
    for (node, expected) in
        [("agent2", Code::NodeDown), ("agent3", Code::NodeDown), ("ctl3", Code::LeaderUnclear)]
    {
        world.model.set_up(&alias(node), false, world.now_ms);
        assert!(refusals(&world.start_next(&fix())).contains(&expected), "{node}");
        world.model.set_up(&alias(node), true, world.now_ms);
    }
    succeed(&mut world, &fix());
}

#[test]
fn quorums_and_last_copies_are_never_excused() {
    let mut world = leave_down(World::new(3));
    world.model.set_up(&alias("ctl3"), false, world.now_ms);
    assert_eq!(refusals(&world.start_next(&overriding("nodes-up", fix()))), [Code::QuorumAtRisk]);
    world.model.set_up(&alias("ctl3"), true, world.now_ms);
    world.model.chunks[0].current_on = vec![alias("node2")];
    for node in ["ctl2", "agent2"] {
        world.model.set_up(&alias(node), false, world.now_ms);
        assert_eq!(refusals(&world.start_next(&fix())), [Code::ReplicaAtRisk]);
    }
    assert!(world.start_next(&overriding("nodes-up", fix())).ready);
}

#[test]
fn chunks_that_lacked_replicas_before_the_failure_need_no_more() {
    for baseline_max in [100, 1] {
        let mut world = World::new(4);
        (world.model.factor, world.policy.baseline_max) = (3, baseline_max);
        let mut world = leave_down(world);
        succeed(&mut world, &fix());
        assert_eq!(world.state.rollouts[&world.id].baselines.is_empty(), baseline_max == 100);
    }
}

#[test]
fn the_site_check_is_skipped_before_a_failed_host_and_required_after_it() {
    let mut world = aborted_after(Code::SiteCheckFailed);
    world.model.target = FIX;
    assert!(world.start_next(&PlanRequest { site_check: true, ..fix() }).ready);
    world.until("it is due", |it| !site_check::due(&it.state).is_empty());
    assert_eq!(world.phase(2), HostPhase::Recovering);
    play(&mut world, 50, |_| CheckVerdict::Halt);
    assert_eq!(
        (world.until_halted().code, world.granted()),
        (Code::SiteCheckFailed, vec![host(2)])
    );
}

#[test]
fn a_restart_repairs_a_host_of_a_mixed_cluster_and_each_keeps_its_version() {
    for (hosts, is_up) in [(&[2][..], true), (&[2], false), (&[1, 2, 3], false)] {
        let mut world = leave_down(World::new(3));
        repair_by_hand(&mut world);
        world.model.set_up(&alias("node2"), is_up, world.now_ms);
        assert_eq!(refusals(&world.start_next(&restart())), [Code::VersionsMixed]);
        succeed(&mut world, &restart_of(hosts));
        assert_eq!(
            (world.granted().len(), marks(&world), records(&world)),
            (hosts.len(), [false; 2], (vec![], true))
        );
        assert_eq!(
            world.state.rollouts[&world.id].repeat_request().restart.unwrap().len(),
            hosts.len()
        );
        succeed(&mut world, &restart_of(&[3]));
        assert_eq!(
            ["node1", "node2", "node3"].map(|it| world.model.node_mut(it).version.to_string()),
            [OLD, NEW, OLD]
        );
    }
}

/// What the cores of `c7d392b7` have stored in this world, when node2 did not start and an abort had halted again.
#[test]
fn a_host_that_the_release_before_has_trapped_is_freed() {
    let stored: serde_json::Value =
        serde_json::from_str(include_str!("../../stored-trap.json")).unwrap();
    let mut world = World::new(3);
    world.state = grayfin_coordinator_core::migrate(stored["state"].clone()).unwrap();
    // This world counts its request IDs from the beginning.
    world.state.requests.clear();
    for (name, agent) in &mut world.agents {
        let entries: Vec<_> =
            serde_json::from_value(stored["ledgers"][name.as_str()].clone()).unwrap();
        **agent = grayfin_agent_core::fold(&entries).unwrap();
    }
    for node in ["ctl2", "agent2", "node2"] {
        world.model.node_mut(node).version = version(NEW);
    }
    world.model.set_up(&alias("node2"), false, 0);
    (world.now_ms, world.model.target) = (100_000, FIX);
    world.restart_coordinator();
    world.steps(10);
    assert!(world.screen().actions.last().unwrap().command.contains("--leave-down"));
    assert_eq!(world.control(ControlAction::LeaveDown), Response::Done);
    world.until_state(RolloutState::Aborted);
    assert_eq!(records(&world), (vec![host(2)], true));
    succeed(&mut world, &fix());
    assert_eq!(problems(&world), []);
}

#[test]
fn recovery_is_waited_for_once_a_failed_data_node_has_stayed_up() {
    let mut world = leave_down(World::new(3));
    repair_by_hand(&mut world);
    world.steps(5);
    world.now_ms += 600_000;
    world.model.recovery_tasks = 9;
    assert!(world.start_next(&fix()).ready);
    world.until_waiting(Code::RecoveryRunning);
    assert_eq!(world.granted(), []);
}

/// A node moves in its host's list when another one is added or removed.
#[test]
fn a_node_that_only_moves_in_the_list_is_in_no_crash_loop() {
    let mut world = leave_down(World::new(3));
    repair_by_hand(&mut world);
    world.steps(5);
    world.now_ms += 600_000;

    let mut facts = world.view.facts(&host(2), &cluster()).unwrap().value.clone();
    facts.nodes.rotate_left(1);
    world.view.ingest_host_facts(&world.state, facts, world.now_ms);

    world.model.recovery_tasks = 9;
    assert!(world.start_next(&fix()).ready);
    world.until_waiting(Code::RecoveryRunning);
    assert_eq!(world.granted(), []);
}

#[test]
fn the_time_of_a_halt_is_in_no_forecast() {
    let mut world = World::started(3, CANARY);
    world.until_phase(2, HostPhase::Recovering);
    world.steps(3);
    world.model.set_up(&alias("node2"), false, world.now_ms);
    world.until_halted();
    assert_eq!(world.screen().now, "halted, db2 has started, but a node has gone down");
    world.now_ms += 18_000_000;
    world.abort();
    world.model.target = FIX;
    assert!(world.start_next(&fix()).preflight.unwrap().time.unwrap().ms < 600_000);
}
