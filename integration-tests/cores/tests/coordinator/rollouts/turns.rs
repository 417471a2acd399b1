//! Turns of other tools, where the simulator does not look: their history, their words, and older logs.

use grayfin_coordinator_core::{
    Cmd, Response,
    advice::turns::{RENEWAL_TIMEOUT_MS, ToolExit},
    gates::Gate,
    state::{
        FINISHED_KEPT, TURNS_KEPT,
        commands::{ControlAction, TurnChange},
        rollout::RolloutStart,
    },
    status_view::hosts::explain,
};
use grayfin_types::{
    Code, RolloutId, Token,
    host_sequence::{Report, ReportKind, SequenceState},
    plan::{CanarySpec, MaintenanceTurn, Plan, PlanRequest},
    reason::Reason,
    rollout::{HostPhase, RolloutState},
    step::Step,
};

use crate::support::{
    bench::GateFixture,
    model::{NEW, cluster, host},
    world::{World, request},
};

fn wish(boot_id: Option<&str>) -> PlanRequest {
    let boot_id = boot_id.map(str::to_owned);
    let turn = MaintenanceTurn {
        host: host(1),
        tool: "ssh".to_owned(),
        boot_id,
        renews: true,
        reboots: false,
    };
    PlanRequest { turn: Some(turn), ..request(CanarySpec::Off) }
}

fn start(world: &mut World, id: &str, plan: &Plan) {
    world.now_ms += 1;
    world.id = RolloutId::new(id).unwrap();
    let (request_id, rollout, by) = (id.to_owned(), world.id.clone(), "ann".to_owned());
    let start = RolloutStart { request_id, rollout, plan: plan.clone(), findings: Vec::new(), by };
    assert!(matches!(world.apply(Cmd::Start(Box::new(start))), Response::Started { .. }));
}

fn report(world: &mut World, state: SequenceState) {
    let report = Report {
        host: host(1),
        token: world.token(),
        cluster: None,
        step: Step::Join,
        undo: false,
        kind: ReportKind::State { state },
        detail: String::new(),
        position: 0,
        chain: String::new(),
        at_ms: 0,
    };
    world.apply(Cmd::Reported { report });
}

/// A world in which db1 is lent. Its agent stands still, so that the test speaks for it.
fn lent() -> World {
    let mut world = World::new(3);
    assert!(world.start(&wish(None)).ready);
    world.agents.get_mut(&host(1)).unwrap().asleep = Some(Vec::new());
    while world.held().is_none() {
        assert!(world.now_ms < 120_000, "{:?}", world.state.rollouts[&world.id].waiting);
        world.view.renew_turn(&world.id, world.now_ms);
        world.step();
    }
    report(&mut world, SequenceState::Lent);
    world
}

/// What the next turn is told.
fn next_hears(world: &World) -> Vec<Reason> {
    let findings = world.plan(&wish(None)).findings.into_iter();
    let busy = findings.filter(|finding| finding.gate == Gate::ClusterFree);
    busy.flat_map(|finding| finding.decision.reasons().to_vec()).collect()
}

#[test]
fn turns_and_upgrades_each_keep_their_own_history() {
    let mut world = World::new(3);
    world.look_around(NEW);
    let plan = |request| world.plan(&request).plan.unwrap();
    let (upgrade, turn) = (plan(request(CanarySpec::Off)), plan(wish(None)));
    for (name, plan) in [("u", &upgrade), ("t", &turn), ("v", &upgrade)] {
        for number in 0..FINISHED_KEPT.max(TURNS_KEPT) + 5 {
            start(&mut world, &format!("{name}{number}"), plan);
            let rollout = world.id.clone();
            world.apply(Cmd::Turn { rollout: rollout.clone(), change: TurnChange::Track });
            world.control(ControlAction::Abort);
            assert_eq!(world.apply(Cmd::FinishAbort { rollout }), Response::Done);
        }
    }
    start(&mut world, "last", &upgrade);
    let finished = world.state.rollouts.values().filter(|it| it.state.is_final());
    let (turns, upgrades): (Vec<_>, Vec<_>) = finished.partition(|it| it.plan.turn.is_some());
    assert_eq!((turns.len(), upgrades.len()), (TURNS_KEPT, FINISHED_KEPT));
    assert!(turns.iter().all(|it| it.id.as_str() != "t4"), "the oldest go first");
}

#[test]
fn a_plan_keeps_a_boot_id_only_if_it_names_the_locked_host_alone() {
    let mut bench = GateFixture::new(3);
    for (number, boot_id) in [(1, "one"), (2, "two"), (3, "three")] {
        boot_id.clone_into(&mut bench.host(number).boot_id);
    }
    let kept = |bench: &GateFixture, boot_id| {
        bench.world.plan(&wish(Some(boot_id))).plan.unwrap().turn.unwrap().boot_id
    };
    assert_eq!(kept(&bench, "one").as_deref(), Some("one"));
    assert_eq!((kept(&bench, "two"), kept(&bench, "laptop")), (None, None));
    "one".clone_into(&mut bench.host(3).boot_id);
    assert_eq!(kept(&bench, "one"), None);
}

#[test]
fn exit_codes_that_stand_for_a_signal_or_a_lost_connection_prove_nothing() {
    for (codes, proof) in [([0, 1, 2, 128], true), ([4, 124, 143, 255], false)] {
        assert_eq!(codes.map(|code| ToolExit::Code(code).proves_completion()), [proof; 4]);
    }
}

#[test]
fn a_lent_turn_whose_client_is_silent_stays_and_asks_for_a_person() {
    let mut world = lent();
    let codes = |world: &World| -> Vec<Code> {
        let told = explain(&world.state, &world.view, &world.id, world.now_ms).unwrap();
        told.waiting.iter().map(|why| why.code).collect()
    };
    assert_eq!(codes(&world), [Code::TurnTaken]);
    world.now_ms += RENEWAL_TIMEOUT_MS;
    world.steps(10);
    assert_eq!(codes(&world), [Code::TurnInDoubt, Code::TurnTaken]);
    assert_eq!(next_hears(&world)[0].code, Code::TurnInDoubt);
    assert!(!next_hears(&world)[0].evidence.contains("rebooted"));
    world.model.boot = "another".to_owned();
    world.steps(10);
    assert!(next_hears(&world)[0].evidence.contains("has rebooted"));
    assert_eq!(world.rollout_state(), Some(RolloutState::Running));
}

#[test]
fn a_turn_that_awaits_a_reboot_ends_with_another_boot_id_or_by_hand() {
    for by_hand in [false, true] {
        let mut world = lent();
        let present = world.view.boot_id(&host(1)).unwrap().to_owned();
        let is_lent = |world: &World| world.state.rollouts[&world.id].hosts[0].is_lent();
        assert_eq!(world.control(ControlAction::AwaitReboot { boot_id: present }), Response::Done);
        world.now_ms += RENEWAL_TIMEOUT_MS;
        world.restart_coordinator();
        world.steps(50);
        assert!(is_lent(&world), "the turn ended before the reboot");
        let [heard] = &next_hears(&world)[..] else { panic!("{:?}", next_hears(&world)) };
        assert!(heard.remedy.ends_with("no reboot comes: `grayfin turn db1 --end`"), "{heard:?}");
        assert!(
            heard.evidence.contains("has failed ("),
            "the request's reason is shown: {heard:?}"
        );
        let boot_id = "an earlier boot".to_owned();
        world.control(if by_hand {
            ControlAction::GiveBack
        } else {
            ControlAction::AwaitReboot { boot_id }
        });
        world.until("the host is given back", |world| !is_lent(world));
    }
}

#[test]
fn a_halted_turn_says_so_and_goes_on_when_it_is_ended_again() {
    let mut world = lent();
    assert_eq!(world.control(ControlAction::GiveBack), Response::Done);
    let (step, code, message) = (Step::Join, Code::Internal, "it died".to_owned());
    report(&mut world, SequenceState::Failed { step, code, message, first_start: false });
    let heard = next_hears(&world).remove(0);
    assert!(heard.evidence.ends_with("is not over: halted, the nodes are not up"), "{heard:?}");
    assert_eq!(world.control(ControlAction::GiveBack), Response::Done);
    assert_eq!(world.rollout_state(), Some(RolloutState::Running));
    assert_eq!(world.phase(1), HostPhase::Working { step: Step::Join });
}

#[test]
fn ending_the_turn_of_a_dead_host_orders_nothing() {
    let mut world = lent();
    let token = world.token();
    assert_eq!(world.control(ControlAction::BreakLock { token }), Response::Done);
    assert_eq!(
        world.control(ControlAction::AttestPoweredOff {
            host: host(1),
            token,
            nodes: std::collections::BTreeMap::new()
        }),
        Response::Done
    );
    assert_eq!(world.control(ControlAction::GiveBack), Response::Done);
    assert!(!world.state.hosts.get(&host(1)).unwrap().has_pending_orders());
}

#[test]
fn a_lock_that_was_just_closed_is_not_called_unknown() {
    let mut bench = GateFixture::new(3);
    let registration = bench.world.state.hosts.get_mut(&host(1)).unwrap();
    (registration.allocated, registration.ledger_position) = (Token(5), 20);
    let mut said = |token, position| {
        let standing = &mut bench.host(1).agent_status;
        (standing.open_lock, standing.ledger_position) = (Some(Token(token)), position);
        bench.ask(Gate::LocksClosed).reasons()[0].evidence.clone()
    };
    assert_eq!(said(5, 19), "its host agent has just closed the lock with fencing token 5");
    let unknown =
        format!("for {} under fencing token 5, which the coordinators do not know", cluster());
    assert!(said(5, 20).ends_with(&unknown));
    assert!(said(6, 19).ends_with("which the coordinators do not know"));
}
