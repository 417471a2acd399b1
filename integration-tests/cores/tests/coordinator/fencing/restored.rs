//! Coordinators whose state was put back, or copied: a lock that may have been closed since takes
//! nothing down any more (S2, S3).

use grayfin_coordinator_core::{
    Cmd, Response, StampedCmd, State, apply, restore as apply_restore,
    state::{
        LockStage, OrderBody, OrderEntry, OrderKind,
        commands::{ControlAction, OrderAnswered},
    },
};
use grayfin_types::{
    Code, Incarnation, Term, Token,
    host_sequence::SequenceState,
    plan::CanarySpec,
    rollout::{HostPhase, RolloutState},
    step::Step,
};

use crate::{
    operators::operator_commands::{failing, mend},
    support::{
        agent::Fault,
        model::{NEW, cluster, host, version},
        world::{World, hasher},
    },
};

pub(crate) fn restore(world: &mut World) {
    let raised = Incarnation(world.state.incarnation.0 + 1);
    let now_ms = world.now_ms;
    let applied = apply_restore(&mut world.state, raised, "ann did `restore`", now_ms, &hasher);
    assert!(applied.violations.is_empty(), "{:?}", applied.violations);
    world.events.extend(applied.events);
    world.restart_coordinator();
}

fn denied(world: &World) -> bool {
    let run = world.state.rollouts[&world.id].host(&host(3)).unwrap();
    run.last_go.as_ref().is_some_and(|go| !go.allowed)
}

/// Ends the rollout of before, and runs another one to its end.
fn start_again(world: &mut World) {
    world.until_state(RolloutState::Aborted);
    world.start_another();
    world.finish(RolloutState::Succeeded);
    assert!(world.model.nodes.iter().all(|n| n.start_ticks == 2), "no node was started twice");
}

#[test]
fn a_token_that_was_only_asked_for_is_given_up_and_tokens_leap() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until("a token is allotted", |w| {
        w.state.locks.values().any(|h| h.stage == LockStage::Acquiring)
    });
    let token = world.token();
    restore(&mut world);
    assert!(world.state.locks.is_empty());
    assert!(world.state.last_token > Token(token.0 + 1_000));
    start_again(&mut world);
}

#[test]
fn a_rollout_of_before_is_ended_and_takes_nothing_down() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until("db3 is held", |w| w.held() == Some(host(3)));
    restore(&mut world);
    start_again(&mut world);
}

#[test]
fn a_host_that_is_up_again_stays_so_and_is_skipped() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until_phase(3, HostPhase::Recovering);
    restore(&mut world);
    start_again(&mut world);
}

#[test]
fn a_failed_undo_is_retried_after_a_restore_and_the_rollout_still_aborts() {
    let mut world = failing(Fault::Fail(Step::Backup));
    restore(&mut world);
    mend(&mut world);
    if world.rollout_state() == Some(RolloutState::Halted) {
        assert_eq!(world.control(ControlAction::Retry), Response::Done);
    }
    world.until_state(RolloutState::Aborted);
    match world.control(ControlAction::Resume) {
        Response::Refused { code: Code::WrongState, why } => {
            assert!(why.contains("grayfin rollout start trade --to "), "{why}");
        }
        other => panic!("{other:?}"),
    }
}

/// The abort that ended the rollout does not bring it up: its metadata is not what it was.
#[test]
fn a_host_that_cannot_go_back_is_finished_by_a_retry() {
    let mut world = failing(Fault::Fail(Step::Upgrade));
    mend(&mut world);
    world.agents.get_mut(&host(2)).unwrap().asleep = Some(Vec::new());
    restore(&mut world);
    let order = world.state.hosts[&host(2)].outboxes[&cluster()].pending[0].clone();
    assert_eq!(order.kind, OrderKind::Abort);
    let failed = SequenceState::Failed {
        step: Step::Upgrade,
        code: Code::UndoImpossible,
        message: "a file differs from the backup".to_owned(),
        first_start: false,
    };
    let answer = OrderAnswered {
        host: host(2),
        cluster: cluster(),
        number: order.number,
        token: order.token,
        accepted: true,
        code: None,
        why: String::new(),
        ledger_position: 0,
        chain: String::new(),
        state: Some(failed),
    };
    assert_eq!(world.apply(Cmd::OrderAnswered(answer)), Response::Done);
    world.agents.get_mut(&host(2)).unwrap().asleep = None;
    assert_eq!(world.control(ControlAction::Retry), Response::Done);
    world.until_state(RolloutState::Aborted);
    assert!(world.model.of_host(&host(2)).all(|n| n.up && n.version == version(NEW)));
}

/// The order to run is given again, for its answer was lost with the newer state.
#[test]
fn a_reported_sequence_state_outranks_a_refused_run_order() {
    let mut world = failing(Fault::Fail(Step::Backup));
    let sequence = |w: &World| w.state.rollouts[&w.id].host(&host(2)).unwrap().sequence().cloned();
    let failed = sequence(&world);
    assert!(matches!(failed, Some(SequenceState::Failed { .. })), "{failed:?}");
    let (token, rollout) = (world.token(), world.id.clone());
    let outbox = world.state.hosts.get_mut(&host(2)).unwrap().outboxes.get_mut(&cluster()).unwrap();
    outbox.last = outbox.last.next();
    let (number, kind, body) = (outbox.last, OrderKind::Run, OrderBody::Plan);
    outbox.pending.push(OrderEntry { number, token, kind, rollout, body });
    let refused = OrderAnswered {
        host: host(2),
        cluster: cluster(),
        number,
        token,
        accepted: false,
        code: Some(Code::TokenStale),
        why: "it was taken before in another incarnation".to_owned(),
        ledger_position: 0,
        chain: String::new(),
        state: None,
    };
    assert_eq!(world.apply(Cmd::OrderAnswered(refused)), Response::Done);
    assert_eq!(sequence(&world), failed, "the host is not as before, and must be undone first");
}

#[test]
fn a_later_token_that_others_promised_away_ends_a_lock_that_a_copy_believes_in() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until("db3 is held", |w| w.held() == Some(host(3)));
    let later = Token(world.token().0 + 1);
    // As after db1's hello: it promised a later token away for db2, which was never allocated here.
    let word = grayfin_coordinator_core::state::Witness { token: later, by: host(1) };
    world.state.witnessed.insert(host(2), word);
    world.until("a permit is denied", denied);
    let told = world.bodies().any(|body| format!("{body:?}").contains("did not allot"));
    assert!(told, "the event says why");
}

#[test]
fn no_group_is_founded_on_a_log_that_began_with_a_restore() {
    let mut state = State::default();
    let mut take = |cmd| apply(&mut state, &StampedCmd::new(1, cmd), &hasher).response;
    // A restored leader has its group, and only takes the lease.
    assert_eq!(take(Cmd::Lease { coordinator: 1, term: Term(1) }), Response::Done);
    let found = take(Cmd::Bootstrap { group: "another".to_owned(), incarnation: Incarnation(1) });
    assert!(matches!(found, Response::Ignored { .. }), "{found:?}");
    assert!(state.lacks_origin());
}
