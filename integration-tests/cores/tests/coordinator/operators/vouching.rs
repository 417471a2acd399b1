//! An operator vouches for what is unknown (S9): for one host and one lock, and never against what is known.

use grayfin_coordinator_core::{
    Response,
    decide::vouching::{self, Request},
    gates::{self, Gate, GateInput, GatePhase},
    state::commands::ControlAction,
    status_view::lists,
};
use grayfin_types::{
    Code, HostId,
    events::EventBody,
    host::{MemoryGap, MemoryInventory, MemoryObject},
    plan::CanarySpec,
    reason::Reason,
    rollout::{HostPhase, RolloutState},
    vouch::VouchedFact,
};

use crate::support::{
    model::{NEW, OLD, alias, cluster, host, version},
    world::{Dice, World, request},
};

fn vouch(world: &mut World, host: &HostId, name: &str) -> Response {
    let overrides = [(name.to_owned(), "checked by hand".to_owned())].into();
    let request =
        Request { host: Some(host.clone()), overrides, resume: false, by: "ann".to_owned() };
    let rollout = &world.state.rollouts[&world.id];
    match vouching::review(&world.state, &world.view, rollout, &request, world.now_ms) {
        Ok(action) => world.control(action),
        Err(refused) => refused,
    }
}

/// Returns the wait whose remedy vouches for a host.
fn offer(world: &World, host: &HostId, fact: VouchedFact) -> Option<Reason> {
    let command = fact.vouch_command(&world.id, host);
    let rollout = &world.state.rollouts[&world.id];
    let status = lists::rollout_status(&world.state, rollout, Some((&world.view, world.now_ms)));
    status.waiting.into_iter().find(|why| why.remedy.contains(&command))
}

fn garbled(fact: VouchedFact, of: &str) -> World {
    let mut world = World::started(3, CanarySpec::Off);
    world.model.unreadable.push((fact, version(of)));
    world
}

#[test]
fn each_host_needs_its_own_vouch_which_its_agent_gets_under_its_lock() {
    let cases = VouchedFact::ALL.map(|fact| (fact, NEW)).into_iter();
    for (fact, of) in cases.chain([(VouchedFact::Memory, OLD)]) {
        let mut world = garbled(fact, of);
        for (done, host) in [2, 3, 1].map(host).iter().enumerate() {
            world.until("a word is asked for", |it| offer(it, host, fact).is_some());
            world.steps(60);
            let asked = offer(&world, host, fact).unwrap();
            assert!(asked.evidence.contains("???") && asked.remedy.contains(fact.check_script()));
            let hosts = &world.state.rollouts[&world.id].hosts;
            assert_eq!(hosts.iter().filter(|it| it.phase() == HostPhase::Done).count(), done);
            assert_eq!(vouch(&mut world, host, fact.name()), Response::Done);
        }
        world.finish(RolloutState::Succeeded);
        let rollout = &world.state.rollouts[&world.id];
        for run in &rollout.hosts {
            assert_eq!(world.agents[&run.host].vouched, [(run.token.unwrap(), fact)]);
        }
        let logged = |body: &&EventBody| matches!(body, EventBody::Operator { action, reason } if action.contains("???") && reason == "checked by hand");
        assert_eq!(world.bodies().filter(logged).count(), 3);
        let now = lists::describe(&world.state, rollout, None, 0).situation.unwrap().now;
        assert!(now.contains("; an operator vouched for db2, db3, db1;"), "{now}");
    }
}

#[test]
fn a_vouch_is_refused_for_known_facts_and_checks_that_protect_data() {
    let mut world = garbled(VouchedFact::Version, NEW);
    world.until("a word is asked for", |it| offer(it, &host(2), VouchedFact::Version).is_some());
    for (number, name) in [
        (3, "versions"),
        (2, "nodes-ready"),
        (2, "replica-elsewhere"),
        (2, "nodes-up"),
        (9, "versions"),
    ] {
        let answer = vouch(&mut world, &host(number), name);
        assert!(
            matches!(answer, Response::Refused { .. }),
            "`{name}` of db{number} was vouched for"
        );
    }
}

#[test]
fn a_vouch_is_refused_for_an_unresponsive_node() {
    let mut world = garbled(VouchedFact::Version, NEW);
    world.until("a word is asked for", |it| offer(it, &host(2), VouchedFact::Version).is_some());
    world.model.node_mut("node2").answers = false;
    world.steps(10);
    let answer = vouch(&mut world, &host(2), "versions");
    assert!(matches!(answer, Response::Refused { .. }), "a silent node was vouched for");
}

#[test]
fn a_vouch_does_not_override_a_fact_that_becomes_known() {
    let mut world = garbled(VouchedFact::Version, NEW);
    world.until_phase(2, HostPhase::Recovering);
    world.steps(5);
    assert_eq!(vouch(&mut world, &host(2), "versions"), Response::Done);
    world.model.unreadable.clear();
    world.model.node_mut("node2").version = version(OLD);
    world.steps(100);
    assert_eq!((world.phase(2), world.granted().len()), (HostPhase::Recovering, 1));
}

#[test]
fn after_a_halt_the_first_command_that_is_named_goes_on() {
    let mut world = World::new(3);
    world.policy.recover_timeout_ms = 5_000;
    assert!(world.start(&request(CanarySpec::Off)).ready);
    world.model.unreadable.push((VouchedFact::Readiness, version(NEW)));
    world.until_state(RolloutState::Halted);
    let explained =
        lists::explain_with_status(&world.state, &world.view, &world.id, world.now_ms, 0).unwrap();
    let command = "grayfin rollout retry r1 --host db2 --override nodes-ready=REASON";
    assert_eq!(explained.commands[0], command);
    assert_eq!(explained.situation.unwrap().actions[0].command, command);
    assert_eq!(vouch(&mut world, &host(2), "nodes-ready"), Response::Done);
    world.until_phase(2, HostPhase::Done);
}

/// The world itself checks after each step that one host is down at most, and every invariant.
#[test]
fn no_host_is_done_without_its_own_vouch_in_any_sequence() {
    for seed in 0..16 {
        let mut dice = Dice(seed);
        let fact = VouchedFact::ALL[usize::try_from(seed % 3).unwrap()];
        let mut world = garbled(fact, NEW);
        world.twice = 10;
        let mut accepted = Vec::new();
        for _ in 0..60 {
            let host = host(usize::try_from(dice.roll(3)).unwrap() + 1);
            match dice.roll(10) {
                0 => world.restart_coordinator(),
                1 => drop(world.control(ControlAction::Pause)),
                2 | 3 => drop(world.control(ControlAction::Resume)),
                4..=6 if vouch(&mut world, &host, fact.name()) == Response::Done => {
                    accepted.push(host);
                }
                _ => world.steps(usize::try_from(dice.roll(25)).unwrap()),
            }
            let hosts = &world.state.rollouts[&world.id].hosts;
            let mut done = hosts.iter().filter(|it| it.phase() == HostPhase::Done);
            assert!(done.all(|it| accepted.contains(&it.host)), "seed {seed}");
        }
        assert!(!accepted.is_empty(), "seed {seed} shows nothing");
    }
}

#[test]
fn a_vouch_for_memory_covers_only_what_was_unreadable() {
    let (mut world, db2) = (garbled(VouchedFact::Memory, OLD), host(2));
    world.until("a word is asked for", |it| offer(it, &db2, VouchedFact::Memory).is_some());
    assert_eq!(vouch(&mut world, &db2, "memory-loss"), Response::Done);
    let object = |kind: &str, survives_restart| {
        let (node, kind, name) = (alias("node2"), kind.to_owned(), "x".to_owned());
        MemoryObject {
            node,
            kind: kind.into(),
            name,
            survives_restart,
            user: None,
            age_ms: None,
            publisher_peers: Vec::new(),
            unpersisted: None,
            is_persisted: None,
        }
    };
    let plan = &mut world.state.rollouts.get_mut(&world.id).unwrap().plan;
    let planned = plan.hosts.iter_mut().find(|it| it.host == db2).unwrap();
    planned.memory = vec![object("engine", true), object("scheduled_job", true)];
    let gap =
        MemoryGap { node: alias("node2"), kind: "scheduled_job".into(), why: "???".to_owned() };
    let facts = world.view.hosts.get_mut(&db2).unwrap().facts.get_mut(&cluster()).unwrap();
    std::sync::Arc::make_mut(facts).value.partial_memory = Some(MemoryInventory {
        objects: vec![object("shared_table", false)],
        gaps: vec![gap],
        ..MemoryInventory::default()
    });

    for (phase, named) in
        [(GatePhase::Grant, "node2/shared_table/x"), (GatePhase::After, "node2/engine/x")]
    {
        let rollout = &world.state.rollouts[&world.id];
        let input = GateInput::for_rollout(
            &world.state,
            &world.view,
            rollout,
            phase,
            Some(&db2),
            world.now_ms,
        );
        let against = gates::failures(&gates::evaluate_gates([Gate::MemoryLoss], &input));
        let against: Vec<_> = against.iter().map(|it| (it.code, it.subject.as_str())).collect();
        assert_eq!(against, [(Code::MemoryLoss, named)]);
    }
}
