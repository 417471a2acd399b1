//! Readmitting hosts whose ledger is old, or that have a lock open which nobody here knows (S8).

use grayfin_coordinator_core::{
    Cmd, Response,
    advice::lost_state,
    state::commands::{ControlAction, LedgerClaims, Register},
    status_view::hosts::explain,
};
use grayfin_types::{
    Code, Generation, LedgerId, OrderNumber, Token,
    events::EventBody,
    lost_state::{LedgerMark, Readmit},
    plan::CanarySpec,
    rollout::{HostPhase, RolloutState},
    step::Step,
};

use crate::{
    fencing::witness,
    support::{
        agent::{FakeHostAgent, Fault},
        model::{alias, cluster, host},
        world::{World, register},
    },
};

fn prove(world: &World, number: usize) -> Result<ControlAction, Vec<Code>> {
    let of = (&world.state, &world.view);
    lost_state::check_readmission(of.0, of.1, &cluster(), &host(number), world.now_ms)
        .map_err(|against| against.iter().map(|why| why.code).collect())
}

fn hello(ledger: &str, position: u64, said: Option<LedgerClaims>) -> Register {
    Register { ledger_position: position, ledger: said, ..register(&host(2), 1, ledger) }
}

fn said(chain: &str, proof: Option<(u64, &str)>) -> LedgerClaims {
    LedgerClaims {
        left_down: Vec::new(),
        chain: chain.to_owned(),
        proof: proof.map(|(position, chain)| LedgerMark { position, chain: chain.to_owned() }),
        ..witness::said(0, &[])
    }
}

fn registered(response: Response) -> (Option<String>, Option<Readmit>) {
    match response {
        Response::Registered { stale_ledger, readmit, .. } => (stale_ledger, readmit),
        other => panic!("{other:?}"),
    }
}

#[test]
fn an_old_copy_that_grew_to_its_known_length_is_told_by_its_running_hash() {
    let mut world = World::new(3);
    let say = |world: &mut World, position, said| {
        world.apply(Cmd::Register(hello("ledger-db2", position, Some(said))))
    };
    assert_eq!(registered(say(&mut world, 7, said("seven", None))).0, None);
    assert_eq!(registered(say(&mut world, 9, said("nine", Some((7, "seven"))))).0, None);
    // As long as it was, or longer, and another one.
    for position in [9, 12] {
        let old = registered(say(&mut world, position, said("other", Some((9, "other")))));
        assert!(old.0.is_some_and(|why| why.contains("position 9")));
    }
    let silent = registered(say(&mut world, 12, said("twelve", None)));
    assert!(silent.0.is_some(), "what is not proven is not believed");
    let older_build = registered(world.apply(Cmd::Register(hello("ledger-db2", 12, None))));
    assert!(older_build.0.is_some(), "nor by a host agent that knows nothing of it any more");
    // More was heard since it was asked.
    let late = say(&mut world, 12, said("twelve", Some((7, "seven"))));
    assert!(matches!(late, Response::Ignored { .. }), "{late:?}");
    // The newest copy is found.
    assert_eq!(registered(say(&mut world, 12, said("twelve", Some((9, "nine"))))).0, None);
}

/// The world whose `db2` has a stale ledger, and a rollout that waits.
fn stale_ledger() -> World {
    let mut world = World::started(3, CanarySpec::Off);
    world.until("db3 is held", |w| w.held() == Some(host(3)));
    world.disconnect(&host(2));
    world.agents.get_mut(&host(2)).unwrap().ledger = "another".to_owned();
    world.connect(&host(2));
    assert!(world.state.hosts[&host(2)].stale_ledger.is_some());
    world
}

#[test]
fn a_host_is_readmitted_only_when_its_state_is_proven() {
    let mut world = stale_ledger();
    world.steps(100);
    assert!(prove(&world, 2).is_ok());
    assert_eq!(prove(&world, 9).unwrap_err(), [Code::NoSuchObject]);
    let now_ms = world.now_ms;
    world.model.set_up(&alias("node2"), false, now_ms);
    world.steps(20);
    assert_eq!(prove(&world, 2).unwrap_err(), [Code::NodeDown]);
    let now_ms = world.now_ms;
    world.model.set_up(&alias("node2"), true, now_ms);
    world.steps(20);
    world.disconnect(&host(1));
    assert_eq!(prove(&world, 2).unwrap_err(), [Code::AgentMissing], "its floor is not known");
    world.connect(&host(1));
    world.now_ms += 60_000;
    assert!(prove(&world, 2).unwrap_err().contains(&Code::FactStale));
    world.disconnect(&host(2));
    assert_eq!(prove(&world, 2).unwrap_err(), [Code::AgentMissing]);
}

#[test]
fn a_readmitted_host_is_whole_when_its_agent_has_taken_the_floor() {
    let mut world = stale_ledger();
    // One whose ledger is the newest is left alone, and so is a held one.
    let healthy = ControlAction::Readmit {
        host: host(1),
        ledger: LedgerId::new("ledger-db1").unwrap(),
        fenced_up_to: Token(1),
        closes: None,
    };
    assert!(matches!(world.control(healthy), Response::Refused { code: Code::WrongState, .. }));
    let held = ControlAction::Readmit {
        host: host(3),
        ledger: LedgerId::new("ledger-db3").unwrap(),
        fenced_up_to: Token(1),
        closes: None,
    };
    assert!(matches!(world.control(held), Response::Refused { code: Code::LockOpen, .. }));
    world.steps(100);
    let Ok(action) = prove(&world, 2) else { panic!("it is up") };
    let ControlAction::Readmit { fenced_up_to, closes, .. } = &action else { panic!("{action:?}") };
    assert_eq!((*fenced_up_to, *closes), (world.state.last_token, None));
    assert_eq!(world.control(action), Response::Done);
    let told = world.bodies().any(|body| {
        matches!(body, EventBody::Operator { action, reason } if action == "readmit" && reason.contains("db2"))
    });
    assert!(told);
    assert!(world.state.hosts[&host(2)].stale_ledger.is_some(), "not before its agent took it in");
    // Its agent says hello: it is handed the act; then it says that it has taken it in.
    let first = world.apply(Cmd::Register(hello("another", 4, Some(said("four", None)))));
    let (still, readmit) = registered(first);
    let readmit = readmit.unwrap();
    assert!(still.is_some() && readmit.fenced_up_to == world.state.last_token && readmit.forget);
    let taken = LedgerClaims {
        fenced_up_to: readmit.fenced_up_to,
        readmitted: Some(readmit.act_id),
        ..said("five", None)
    };
    let last = world.apply(Cmd::Register(hello("another", 5, Some(taken))));
    assert_eq!(registered(last), (None, None));
    assert_eq!(world.state.hosts[&host(2)].ledger_position, 5);
    let agent = world.agents.get_mut(&host(2)).unwrap();
    agent.position = 6;
    agent.fenced_up_to = readmit.fenced_up_to;
    world.state.hosts.get_mut(&host(2)).unwrap().ledger_head = None;
    world.disconnect(&host(2));
    world.connect(&host(2));
    assert!(world.state.hosts[&host(2)].stale_ledger.is_none());
    // `db3` was given no permit meanwhile: `db2` had promised that it may be held, and that was lost.
    assert_eq!(world.control(ControlAction::Retry), Response::Done);
    world.finish(RolloutState::Succeeded);
}

#[test]
fn a_host_that_is_enrolled_anew_takes_the_floor_before_it_works() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until("db3 is held", |w| w.held() == Some(host(3)));
    let anew = |said| Register { generation: Generation(2), ..hello("new", 1, Some(said)) };
    let (stale_ledger, readmit) = registered(world.apply(Cmd::Register(anew(said("one", None)))));
    let readmit = readmit.unwrap();
    assert!(stale_ledger.is_some());
    assert_eq!((readmit.fenced_up_to, readmit.closes), (world.state.last_token, None));
    let taken = LedgerClaims {
        fenced_up_to: readmit.fenced_up_to,
        readmitted: Some(readmit.act_id),
        ..said("two", None)
    };
    let whole = Register { ledger_position: 2, ..anew(taken) };
    assert_eq!(registered(world.apply(Cmd::Register(whole))), (None, None));
}

/// A held host's machine is replaced by a new one: its host agent has never heard of that lock.
#[test]
fn a_locked_host_that_is_enrolled_anew_is_freed_by_the_suggested_lock_break() {
    let works = |step| (None, HostPhase::Working { step });
    let moments = [
        works(Step::Guard),
        works(Step::Upgrade),
        works(Step::Join),
        (None, HostPhase::Recovering),
        (Some(Fault::Fail(Step::Backup)), HostPhase::Failed),
    ];
    for (fault, phase) in moments {
        for aborted in [false, true] {
            let when = format!("{phase:?}, aborted: {aborted}");
            let mut world = World::started(3, CanarySpec::Off);
            world.agents.get_mut(&host(2)).unwrap().fault = fault;
            world.until(&when, |w| w.phase(2) == phase);
            world.disconnect(&host(2));
            let mut anew = FakeHostAgent::new(host(2));
            "anew".clone_into(&mut anew.ledger);
            anew.generation = Generation(2);
            world.agents.insert(host(2), anew);
            world.connect(&host(2));
            if aborted {
                assert_eq!(world.control(ControlAction::Abort), Response::Done);
            }
            world.steps(100);
            let told = explain(&world.state, &world.view, &world.id, world.now_ms).unwrap();
            let token = world.token();
            let command = format!("grayfin lock break {} --token {token}", cluster());
            assert_eq!(told.commands, [command.as_str()], "{when}");
            let named = told.waiting.iter().any(|why| why.remedy.contains(&command));
            assert!(named, "{when}: {:#?}", told.waiting);
            let nodes: Vec<_> =
                world.model.of_host(&host(2)).map(|n| n.spec.alias.clone()).collect();
            nodes.iter().for_each(|node| world.model.set_up(node, true, world.now_ms));
            assert_eq!(world.control(ControlAction::BreakLock { token }), Response::Done);
            let told = explain(&world.state, &world.view, &world.id, world.now_ms).unwrap();
            if told.commands[0] == "grayfin rollout abort r1" {
                assert_eq!(world.control(ControlAction::Abort), Response::Done);
            }
            world.until_closed();
            world.start_another();
            world.finish(RolloutState::Succeeded);
        }
    }
}

#[test]
fn orders_of_before_count_no_more_after_an_enrolment_with_an_old_copy() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until("db3 is held", |w| w.held() == Some(host(3)));
    let given = world.state.hosts[&host(2)].outboxes[&cluster()].last;
    assert!(given > OrderNumber(0));
    // It refuses every token already, but has forgotten what it was told.
    let fenced_up_to = world.state.last_token;
    let copy = Register {
        generation: Generation(2),
        ..hello("ledger-db2", 1, Some(LedgerClaims { fenced_up_to, ..said("one", None) }))
    };
    let (stale_ledger, readmit) = registered(world.apply(Cmd::Register(copy)));
    assert!(stale_ledger.is_some());
    assert_eq!(readmit.unwrap().orders, [(cluster(), given)].into());
}

#[test]
fn a_host_at_work_under_a_lock_that_nobody_knows_is_brought_to_its_end_first() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until("db3 is held", |w| w.held() == Some(host(3)));
    let unknown = Token(77);
    let at_work =
        LedgerClaims { open_lock: Some(unknown), last_own_token: unknown, ..said("ten", None) };
    assert_eq!(witness::hello(&mut world, 2, at_work.clone()), (None, None));
    let action = ControlAction::Readmit {
        host: host(2),
        ledger: LedgerId::new("ledger-db2").unwrap(),
        fenced_up_to: unknown,
        closes: Some(unknown),
    };
    assert_eq!(world.control(action), Response::Done);
    // Its ledger is whole: a read-only one would leave the host as it is, half-way.
    let (stale_ledger, readmit) = witness::hello(&mut world, 2, at_work);
    assert_eq!((stale_ledger, readmit.and_then(|act| act.closes)), (None, Some(unknown)));
}
