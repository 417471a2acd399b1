//! Hosts that never come back: broken locks, and the attestation that a host is powered off (S2, S3).

use grayfin_coordinator_core::{
    Cmd, Response,
    state::commands::{Control, ControlAction, Register},
    status_view::lists,
};
use grayfin_types::{
    Code, HostId, Token,
    events::EventBody,
    plan::{CanarySpec, PauseAfter, PlanRequest},
    rollout::{HostPhase, RolloutState},
    step::Step,
};

use crate::{
    new_version::serving::CANARY,
    operators::operator_commands::code,
    repairs::failures::records,
    support::{
        agent::Fault,
        model::{alias, host},
        world::{World, register, request},
    },
};

fn attest(world: &mut World, host: &HostId, token: Token) -> Response {
    world.control(ControlAction::AttestPoweredOff {
        host: host.clone(),
        token,
        nodes: std::collections::BTreeMap::new(),
    })
}

/// The machine loses its power: no agent, no node.
fn power_off(world: &mut World, number: usize) {
    world.disconnect(&host(number));
    world.agents.get_mut(&host(number)).unwrap().lock = None;
    let now_ms = world.now_ms;
    for name in [format!("ctl{number}"), format!("agent{number}"), format!("node{number}")] {
        world.model.set_up(&alias(&name), false, now_ms);
    }
}

fn told(world: &World, action: &str) -> Vec<String> {
    let of = |body: &EventBody| match body {
        EventBody::Operator { action: found, reason } if found == action => Some(reason.clone()),
        _ => None,
    };
    world.bodies().filter_map(of).collect()
}

#[test]
fn an_attestation_needs_a_known_host_that_is_not_held_its_token_and_a_reason() {
    let mut world = World::started(5, CanarySpec::Off);
    world.until("db2 is held", |w| w.held() == Some(host(2)));
    let token = world.token();
    let nobody: HostId = "nobody".parse().unwrap();
    assert_eq!(code(&attest(&mut world, &nobody, token)), Some(Code::NoSuchObject));
    assert_eq!(code(&attest(&mut world, &host(2), token)), Some(Code::LockOpen));
    let stale = attest(&mut world, &host(5), Token(token.0 + 1));
    assert_eq!(code(&stale), Some(Code::TokenStale));
    let silent = Cmd::Control(Control {
        request_id: "silent".to_owned(),
        rollout: world.id.clone(),
        action: ControlAction::AttestPoweredOff {
            host: host(5),
            token,
            nodes: std::collections::BTreeMap::new(),
        },
        reason: "  ".to_owned(),
        by: "ann".to_owned(),
    });
    assert_eq!(code(&world.apply(silent)), Some(Code::BadRequest));
    assert!(world.state.hosts[&host(5)].declared_dead.is_none());
    assert_eq!(attest(&mut world, &host(5), token), Response::Done);
    assert_eq!(code(&attest(&mut world, &host(5), token)), Some(Code::WrongState));
    assert_eq!(told(&world, "attest-powered-off"), ["`db5` is powered off: because"]);
    let lines = lists::hosts(&world.state, &world.view, world.now_ms);
    assert!(lines[4].problems.iter().any(|p| p.code == Code::PoweredOff));
}

#[test]
fn a_host_that_dies_before_its_turn_blocks_until_it_is_attested_and_left_out() {
    let mut world = World::started(5, CanarySpec::New { rows_per_second: 100 });
    world.until_phase(2, HostPhase::Recovering);
    // One canary's writer is lost as well, and with it the journal of its rows.
    world.state.rollouts.get_mut(&world.id).unwrap().canary.wrote.insert(host(5));
    power_off(&mut world, 5);
    world.model.chunks.retain(|c| !c.current_on.contains(&alias("node5")));
    world.steps(300);
    assert_eq!(world.held(), Some(host(2)), "nothing continues without it");
    let token = world.state.last_token;
    assert_eq!(attest(&mut world, &host(5), token), Response::Done);
    assert_eq!(world.control(ControlAction::Skip { host: Some(host(5)) }), Response::Done);
    world.until("the others are done", |w| w.granted().len() == 4);
    world.until("it ended", |w| w.state.rollouts[&w.id].state.is_final());
    assert_eq!(world.granted(), [host(2), host(3), host(4), host(1)]);
    // It may not come back as it was.
    let hello = |generation| {
        Cmd::Register(Register {
            ledger_position: 999,
            ..register(&host(5), generation, "ledger-db5")
        })
    };
    assert_eq!(code(&world.apply(hello(1))), Some(Code::StaleLedger));
    assert!(matches!(world.apply(hello(2)), Response::Registered { stale_ledger: None, .. }));
    assert!(world.state.hosts[&host(5)].declared_dead.is_none());
}

#[test]
fn a_rollout_that_waits_for_a_host_declared_dead_names_the_command_that_leaves_it_out() {
    let mut world = World::started(5, CanarySpec::Off);
    world.until_staging(&host(2));
    power_off(&mut world, 5);
    world.model.chunks.retain(|c| !c.current_on.contains(&alias("node5")));
    let token = world.state.last_token;
    assert_eq!(attest(&mut world, &host(5), token), Response::Done);
    world.steps(100);
    let waiting = &world.state.rollouts[&world.id].waiting;
    let [why] = waiting.as_slice() else { panic!("{waiting:#?}") };
    assert_eq!((why.code, why.subject.as_str()), (Code::PoweredOff, "db5"));
    assert!(why.remedy.contains("grayfin rollout skip r1 --host db5"), "{why:?}");
    assert_eq!(world.control(ControlAction::Skip { host: Some(host(5)) }), Response::Done);
    world.until_state(RolloutState::Running);
}

#[test]
fn a_rollout_ends_without_a_host_that_was_upgraded_and_declared_dead_since() {
    let mut world = World::new(5);
    let request = PlanRequest { pause_after: PauseAfter::First, ..request(CanarySpec::Off) };
    assert!(world.start(&request).ready);
    world.until_state(RolloutState::Paused);
    power_off(&mut world, 2);
    world.model.chunks.retain(|c| !c.current_on.contains(&alias("node2")));
    let token = world.state.last_token;
    assert_eq!(attest(&mut world, &host(2), token), Response::Done);
    assert_eq!(world.control(ControlAction::Resume), Response::Done);
    world.finish(RolloutState::Succeeded);
    assert_eq!(world.granted().len(), 5);
}

#[test]
fn lost_rows_count_against_the_version_although_its_host_is_declared_dead() {
    let mut world = World::new(5);
    let request = PlanRequest { pause_after: PauseAfter::First, ..request(CANARY) };
    assert!(world.start(&request).ready);
    world.until_state(RolloutState::Paused);
    world.agents.values_mut().for_each(|agent| agent.rows_lost = 1);
    assert_eq!(world.control(ControlAction::Resume), Response::Done);
    assert_eq!((world.until_halted().code, world.held()), (Code::CanaryLoss, None));

    power_off(&mut world, 2);
    world.model.chunks.retain(|c| !c.current_on.contains(&alias("node2")));
    let token = world.state.last_token;
    assert_eq!(attest(&mut world, &host(2), token), Response::Done);
    world.steps(100);
    world.abort();
    assert_eq!(records(&world), (vec![], true));
}

#[test]
fn a_live_node_of_a_host_that_is_attested_as_powered_off_holds() {
    let mut world = World::started(5, CanarySpec::Off);
    world.until("db2 is held", |w| w.held() == Some(host(2)));
    // Somebody attested it for a host that only lost its link.
    world.disconnect(&host(5));
    let token = world.token();
    assert_eq!(attest(&mut world, &host(5), token), Response::Done);
    world.steps(300);
    assert_eq!(world.granted(), [host(2)]);
    let waiting = &world.state.rollouts[&world.id].waiting;
    assert!(waiting.iter().any(|r| r.code == Code::NodeUnclaimed), "{waiting:?}");
}

#[test]
fn a_broken_lock_is_recorded_and_the_next_grant_needs_a_promise_or_the_attestation() {
    let mut world = World::started(5, CanarySpec::Off);
    world.agents.get_mut(&host(2)).unwrap().fault = Some(Fault::Fail(Step::Start));
    world.until_state(RolloutState::Halted);
    let token = world.token();
    power_off(&mut world, 2);
    world.model.chunks.retain(|c| !c.current_on.contains(&alias("node2")));
    assert_eq!(world.control(ControlAction::BreakLock { token }), Response::Done);
    assert_eq!(told(&world, "break"), [format!("token {token} of `db2`: because")]);
    let by: Vec<_> = world
        .events
        .iter()
        .filter(|e| matches!(&e.body, EventBody::Operator { action, .. } if action == "break"))
        .map(|e| e.by.as_str())
        .collect();
    assert_eq!(by, ["ann"]);
    assert_eq!(world.rollout_state(), Some(RolloutState::Failed));
    let halted = world.state.rollouts[&world.id].halt.reason.clone().unwrap();
    assert!(halted.remedy.contains("grayfin host declare-dead db2"), "{}", halted.remedy);
    // Broken is not closed: nothing new can start without its host agent.
    world.id = "r2".parse().unwrap();
    assert!(!world.start(&request(CanarySpec::Off)).ready);
    assert_eq!(attest(&mut world, &host(2), token), Response::Done);
    assert!(world.state.broken.is_empty());
    let mut again = request(CanarySpec::Off);
    again.overrides.push(("partition-capacity".to_owned(), "one host is gone".to_owned()));
    again.overrides.push(("failed-version".to_owned(), "its host was dying".to_owned()));
    let answer = world.start(&again);
    assert!(answer.ready, "{:#?}", answer.findings);
    assert_eq!(told(&world, "attest-powered-off"), ["`db2` is powered off: because"]);
    world.finish(RolloutState::Succeeded);
    assert!(!world.granted().contains(&host(2)));
}
