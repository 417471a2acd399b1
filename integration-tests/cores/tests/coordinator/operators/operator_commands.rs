//! What operators do, at good moments and at bad ones.

use grayfin_coordinator_core::{
    Cmd, Response,
    state::{
        PermitRecord,
        commands::{Control, ControlAction, OrderAnswered},
    },
    status_view::{hosts::explain, lists},
};
use grayfin_types::{
    Code, Token,
    host_sequence::SequenceState,
    plan::{CanarySpec, PauseAfter},
    rollout::{HostPhase, RolloutState},
    step::Step,
};

use crate::support::{
    agent::Fault,
    model::{NEW, OLD, cluster, host, version},
    world::{World, request},
};

const CANARY: CanarySpec = CanarySpec::New { rows_per_second: 100 };

pub(crate) fn failing(fault: Fault) -> World {
    let mut world = World::started(3, CANARY);
    world.agents.get_mut(&host(2)).unwrap().fault = Some(fault);
    world.until_state(RolloutState::Halted);
    world
}

pub(crate) fn code(response: &Response) -> Option<Code> {
    match response {
        Response::Refused { code, .. } => Some(*code),
        _ => None,
    }
}

pub(crate) fn mend(world: &mut World) {
    world.agents.get_mut(&host(2)).unwrap().fault = None;
}

/// Its agent did not take the lock itself: its ledger had no room for it, or had promised the token away.
#[test]
fn a_host_whose_agent_refused_the_lock_goes_on_with_a_retry() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until("a token is allotted", |w| w.state.locks.contains_key(&cluster()));
    let token = world.token();
    world.agents.get_mut(&host(2)).unwrap().fenced_up_to = token;
    world.until_state(RolloutState::Halted);
    assert_eq!(world.agents[&host(2)].runs, 0);
    assert_eq!(world.control(ControlAction::Retry), Response::Done);
    world.finish(RolloutState::Succeeded);
    assert_eq!((world.halts(), world.granted().len()), (1, 4));
}

/// The machine loses its power before its agent has taken the retry up: first it has to come back.
#[test]
fn a_retry_that_meets_a_machine_that_restarts_is_not_lost() {
    for reports_first in [true, false] {
        let mut world = failing(Fault::Undo(Step::Backup));
        mend(&mut world);
        world.disconnect(&host(2));
        assert_eq!(world.control(ControlAction::Retry), Response::Done);
        let (agent, now_ms) = (world.agents.get_mut(&host(2)).unwrap(), world.now_ms);
        agent.restarted(&mut world.model, now_ms);
        world.connect(&host(2));
        if !reports_first {
            let told = std::mem::take(&mut world.agents.get_mut(&host(2)).unwrap().out);
            world.step();
            world.agents.get_mut(&host(2)).unwrap().out.extend(told);
        }
        world.finish(RolloutState::Succeeded);
        assert_eq!(world.halts(), 1, "reports first: {reports_first}");
        assert!(world.model.of_host(&host(2)).all(|n| n.version == version(NEW)));
    }
}

/// A retry that was kept in an earlier turn must not begin a refused host again by itself.
#[test]
fn a_kept_retry_counts_in_its_own_turn_only() {
    let first_token = failing(Fault::Refuse).token();
    let mut world = World::started(3, CANARY);
    world.agents.get_mut(&host(2)).unwrap().fault = Some(Fault::Refuse);
    for run in &mut world.state.rollouts.get_mut(&world.id).unwrap().hosts {
        run.on_permit_answered(PermitRecord { request: 1, allowed: false }, true);
        assert!(run.should_retry_when_up());
    }
    world.until_state(RolloutState::Halted);
    assert_eq!(world.token(), first_token, "it halts in its first turn");
}

#[test]
fn a_host_that_restarts_just_when_its_lock_is_to_be_closed_comes_up_first() {
    let wishes = [
        (ControlAction::Skip { host: None }, RolloutState::Incomplete),
        (ControlAction::Abort, RolloutState::Aborted),
    ];
    for (request, end) in wishes {
        let mut world = failing(Fault::Undo(Step::Stop));
        let (halts, now_ms) = (world.halts(), world.now_ms);
        assert_eq!(world.control(request), Response::Done);
        let agent = world.agents.get_mut(&host(2)).unwrap();
        agent.restarted(&mut world.model, now_ms);
        world.until("its lock is closed", |w| w.agents[&host(2)].lock.is_none());
        assert!(world.model.of_host(&host(2)).all(|n| n.up), "closed with its nodes down");
        world.finish(end);
        assert_eq!(world.halts(), halts, "the wish is carried out without another word");
    }
}

#[test]
fn a_host_that_is_up_again_is_not_called_down_when_it_cannot_be_left_out() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until_phase(2, HostPhase::Recovering);
    let answer = world.control(ControlAction::Skip { host: None });
    let Response::Refused { why, .. } = answer else { panic!("{answer:?}") };
    assert!(why.starts_with("`db2` is up"), "{why}");
}

#[test]
fn an_abort_at_any_moment_ends_with_every_host_up_and_none_held() {
    for at in (0..300).step_by(5) {
        let mut world = World::started(3, CANARY);
        world.steps(at);
        if world.state.rollouts[&world.id].state.is_final() {
            break;
        }
        assert_eq!(world.control(ControlAction::Abort), Response::Done);
        let granted = world.granted().len();
        world.until("it ended", |w| w.state.rollouts[&w.id].state.is_final());
        world.check_log();
        assert_eq!(world.granted().len(), granted, "nothing new is granted");
        assert!(world.model.nodes.iter().all(|n| n.up), "abort after {at} steps");
        assert!(world.agents.values().all(|a| a.lock.is_none()));
        assert_eq!(world.rollout_state(), Some(RolloutState::Aborted));
    }
}

#[test]
fn a_pause_lets_the_present_host_finish_and_takes_no_other() {
    let mut world = World::started(3, CANARY);
    world.until("db2 is held", |w| w.held() == Some(host(2)));
    assert_eq!(world.control(ControlAction::Pause), Response::Done);
    world.until_phase(2, HostPhase::Done);
    world.steps(100);
    assert_eq!(world.granted(), [host(2)]);
    assert_eq!(world.rollout_state(), Some(RolloutState::Paused));
    assert_eq!(world.control(ControlAction::Resume), Response::Done);
    world.finish(RolloutState::Succeeded);
}

#[test]
fn a_rollout_pauses_by_itself_as_planned() {
    for (when, pauses) in [(PauseAfter::First, 1), (PauseAfter::Each, 2)] {
        let mut world = World::new(3);
        let mut message = request(CanarySpec::Off);
        message.pause_after = when;
        assert!(world.start(&message).ready);
        for done in 1..=pauses {
            world.until_state(RolloutState::Paused);
            assert_eq!(world.granted().len(), done);
            assert_eq!(world.control(ControlAction::Resume), Response::Done);
        }
        world.finish(RolloutState::Succeeded);
    }
}

/// Nobody would know why it stands: it has paused already, and somebody had it continue.
#[test]
fn a_host_that_is_left_out_does_not_pause_a_rollout_again() {
    let mut world = World::new(3);
    let mut message = request(CanarySpec::Off);
    message.pause_after = PauseAfter::First;
    assert!(world.start(&message).ready);
    world.until_state(RolloutState::Paused);
    world.agents.get_mut(&host(3)).unwrap().fault = Some(Fault::Refuse);
    assert_eq!(world.control(ControlAction::Resume), Response::Done);
    world.until_state(RolloutState::Halted);
    assert_eq!(world.control(ControlAction::Skip { host: None }), Response::Done);
    world.finish(RolloutState::Incomplete);
    assert_eq!(world.granted(), [host(2), host(3), host(1)]);
}

#[test]
fn a_broken_lock_closes_nothing_and_its_host_blocks_until_it_is_up() {
    let mut world = failing(Fault::Fail(Step::Start));
    let token = world.token();
    let stale = world.control(ControlAction::BreakLock { token: Token(token.0 + 1) });
    assert_eq!(code(&stale), Some(Code::TokenStale));
    assert_eq!(world.control(ControlAction::BreakLock { token }), Response::Done);
    assert_eq!(world.rollout_state(), Some(RolloutState::Failed));
    assert_eq!(world.state.broken.len(), 1);
    assert_eq!(world.agents[&host(2)].open_token(), Some(token), "nothing was closed");
    // A new rollout holds: the host's agent has the lock open.
    world.id = "r2".parse().unwrap();
    let answer = world.start(&request(CanarySpec::Off));
    assert!(!answer.ready);
    let says = |gate: &str| {
        answer.findings.iter().any(|f| f.gate.as_str() == gate && !f.decision.is_pass())
    };
    assert!(says("holds-closed"));
    // Its agent brings it up at last, is told to close, and all continues.
    world.id = "r1".parse().unwrap();
    mend(&mut world);
    let explained = explain(&world.state, &world.view, &world.id, world.now_ms).unwrap();
    assert_eq!(
        explained.commands,
        ["grayfin rollout abort r1", "grayfin rollout abort r1 --leave-down --reason REASON"]
    );
    assert_eq!(lists::lock_statuses(&world.state)[1].state, "broken");
    assert_eq!(world.control(ControlAction::Abort), Response::Done);
    world.until_closed();
    world.start_another();
    world.finish(RolloutState::Succeeded);
    assert_eq!(world.agents[&host(2)].runs, 1, "it was on the target already");
}

/// An abort goes back if a person has restored its metadata.
#[test]
fn a_retry_finishes_the_host_of_a_broken_lock_that_cannot_go_back() {
    for (act, runs) in [(ControlAction::Retry, NEW), (ControlAction::Abort, OLD)] {
        let mut world = failing(Fault::Fail(Step::Upgrade));
        mend(&mut world);
        let rollout = world.state.rollouts.get_mut(&world.id).unwrap();
        let run = rollout.hosts.iter_mut().find(|run| run.host == host(2)).unwrap();
        let mut failed = run.sequence().cloned().unwrap();
        let SequenceState::Failed { code: why, .. } = &mut failed else {
            panic!("it has not failed")
        };
        *why = Code::UndoImpossible;
        run.record_sequence(&failed);
        let token = world.token();
        assert_eq!(world.control(ControlAction::BreakLock { token }), Response::Done);
        let explained = explain(&world.state, &world.view, &world.id, world.now_ms).unwrap();
        assert_eq!(explained.commands, ["grayfin rollout retry r1", "grayfin rollout abort r1"]);
        assert_eq!(world.control(act), Response::Done);
        world.until_closed();
        let upgraded = host(2);
        let mut nodes = world.model.of_host(&upgraded);
        assert!(nodes.all(|n| n.up && n.version == version(runs)), "{runs}");
    }
}

#[test]
fn a_repeated_request_does_nothing_new() {
    let mut world = World::started(3, CanarySpec::Off);
    let pause = Cmd::Control(Control {
        request_id: "once".to_owned(),
        rollout: world.id.clone(),
        action: ControlAction::Pause,
        reason: "lunch".to_owned(),
        by: "ann".to_owned(),
    });
    assert_eq!(world.apply(pause.clone()), Response::Done);
    let events = world.events.len();
    assert_eq!(world.control(ControlAction::Resume), Response::Done);
    // The client did not get the answer and asks again, late.
    assert_eq!(world.apply(pause), Response::Done);
    assert_ne!(world.rollout_state(), Some(RolloutState::Paused));
    assert!(world.events.len() > events);
}

#[test]
fn a_second_rollout_of_a_cluster_is_refused() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until_state(RolloutState::Running);
    let first = world.id.clone();
    world.id = "r2".parse().unwrap();
    assert!(!world.plan(&request(CanarySpec::Off)).ready);
    let start = grayfin_coordinator_core::state::rollout::RolloutStart {
        request_id: "second".to_owned(),
        rollout: world.id.clone(),
        plan: world.state.rollouts[&first].plan.clone(),
        findings: Vec::new(),
        by: "ann".to_owned(),
    };
    let response = world.apply(Cmd::Start(Box::new(start)));
    assert_eq!(code(&response), Some(Code::ClusterBusy));
}

#[test]
fn a_status_says_what_halted_a_rollout_and_which_host_is_locked() {
    let world = failing(Fault::Fail(Step::Start));
    let rollout = &world.state.rollouts[&world.id];
    let status = lists::rollout_status(&world.state, rollout, Some((&world.view, world.now_ms)));
    assert!(!status.stale);
    assert_eq!(status.waiting[0].code, Code::StartFailed);
    let locks = lists::lock_statuses(&world.state);
    assert_eq!((locks[0].state.as_str(), locks[0].host.as_ref()), ("held", Some(&host(2))));
    let lines = lists::hosts(&world.state, &world.view, world.now_ms);
    assert_eq!(lines.len(), 3);
    assert_eq!(lines[1].open_lock, Some(world.token()));
}

/// It was asked for them just before the abort.
#[test]
fn an_abort_goes_on_without_rows_that_a_host_cannot_read_back() {
    let mut world = World::started(3, CANARY);
    let asked = |w: &World| {
        let mut checks = w.state.rollouts[&w.id].canary.checks.iter();
        checks.next().map(|(host, check)| (host.clone(), check.number))
    };
    world.until("rows are to be read back", |w| asked(w).is_some());
    let (host, number) = asked(&world).unwrap();
    assert_eq!(world.control(ControlAction::Abort), Response::Done);
    let refused = OrderAnswered {
        host,
        cluster: cluster(),
        number,
        token: Token(0),
        accepted: false,
        code: None,
        why: "its journal cannot be read".to_owned(),
        ledger_position: 1,
        chain: String::new(),
        state: None,
    };
    assert_eq!(world.apply(Cmd::OrderAnswered(refused)), Response::Done);
    world.finish(RolloutState::Aborted);
    assert_eq!(world.halts(), 0);
}

#[test]
fn a_canary_that_every_host_refused_is_tried_again_by_what_its_reason_names() {
    let mut world = World::started(3, CANARY);
    for number in 1..=3 {
        let canary = &mut world.state.rollouts.get_mut(&world.id).unwrap().canary;
        canary.refused.insert(host(number), "there is no such table".to_owned());
    }
    let why = |w: &World| {
        let waiting = &w.state.rollouts[&w.id].waiting;
        waiting.iter().find(|why| why.code == Code::CanaryDown).cloned()
    };
    world.until("it is waited for", |w| why(w).is_some());
    let why = why(&world).unwrap();
    for command in ["grayfin rollout pause r1", "grayfin rollout resume r1"] {
        assert!(why.remedy.contains(command), "{why:?}");
    }
    assert_eq!(world.control(ControlAction::Pause), Response::Done);
    assert_eq!(world.control(ControlAction::Resume), Response::Done);
    world.finish(RolloutState::Succeeded);
}
