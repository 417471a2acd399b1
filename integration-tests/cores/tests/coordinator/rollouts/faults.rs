//! What goes wrong by itself: links, agents, coordinators, nodes, chunks, rows.

use std::sync::Arc;

use grayfin_agent_core::host_sequence::Phase;
use grayfin_coordinator_core::{
    Cmd, Response, gates,
    state::{
        CanaryPhase, LockStage,
        commands::{ControlAction, Register},
    },
    status_view::hosts::explain,
};
use grayfin_types::{
    Code, HostId,
    events::EventBody,
    host_sequence::SequenceState,
    plan::CanarySpec,
    rollout::{HostPhase, RolloutState},
    step::Step,
};

use crate::support::{
    agent::Fault,
    model::{alias, cluster, host},
    world::{World, register},
};

const CANARY: CanarySpec = CanarySpec::New { rows_per_second: 100 };

pub(crate) fn codes(world: &World) -> Vec<Code> {
    world.state.rollouts[&world.id].waiting.iter().map(|r| r.code).collect()
}

#[test]
fn a_coordinator_that_dies_at_any_moment_goes_on_from_its_state() {
    // Every 7th step of 100 ms is a moment of its own; a whole rollout has some 300.
    for at in (1..300).step_by(7) {
        let mut world = World::started(3, CANARY);
        world.steps(at);
        world.restart_coordinator();
        world.finish(RolloutState::Succeeded);
        assert_eq!(world.granted().len(), 3, "restart after {at} steps");
    }
}

#[test]
fn a_coordinator_that_dies_again_and_again_still_gets_to_the_end() {
    let mut world = World::started(3, CANARY);
    for _ in 0..12 {
        world.steps(45);
        if world.rollout_state() != Some(RolloutState::Succeeded) {
            world.restart_coordinator();
        }
    }
    world.finish(RolloutState::Succeeded);
}

#[test]
fn a_link_that_breaks_while_a_host_is_down_delays_and_nothing_more() {
    for step in [Step::Backup, Step::Upgrade, Step::Start, Step::Join] {
        let mut world = World::started(3, CANARY);
        world.until("db2 is at work", |w| {
            w.agents[&host(2)].lock.as_ref().is_some_and(|h| h.current_step() == Some(step))
        });
        world.disconnect(&host(2));
        world.steps(60);
        // Alone it brought its host up, and took nothing more down.
        assert!(world.model.of_host(&host(2)).all(|n| n.up), "{step}");
        assert_eq!(codes(&world), [Code::AgentMissing], "{step}");
        assert_eq!(world.held(), Some(host(2)));
        world.connect(&host(2));
        world.finish(RolloutState::Succeeded);
    }
}

#[test]
fn a_host_that_was_undone_for_a_missing_permit_is_tried_once_more() {
    let undo_without_permit = |world: &mut World| {
        world.until("db2 stops", |w| {
            w.agents[&host(2)].lock.as_ref().is_some_and(|h| h.current_step() == Some(Step::Stop))
        });
        world.disconnect(&host(2));
        world.steps(60);
        assert!(world.model.of_host(&host(2)).all(|n| n.up));
        world.connect(&host(2));
    };

    let mut world = World::started(3, CanarySpec::Off);
    undo_without_permit(&mut world);
    world.finish(RolloutState::Succeeded);
    assert_eq!(world.granted(), [2, 2, 3, 1].map(host));

    let mut world = World::started(3, CanarySpec::Off);
    undo_without_permit(&mut world);
    undo_without_permit(&mut world);
    world.until_state(RolloutState::Halted);
    assert_eq!(codes(&world), [Code::NoPermit]);
    assert_eq!((world.held(), world.granted().len()), (Some(host(2)), 2));
}

#[test]
fn no_lock_is_granted_while_a_promise_is_missing() {
    // The grant follows in the same breath as the promises, so the link must break before.
    let mut world = World::started(3, CanarySpec::Off);
    world.disconnect(&host(3));
    world.steps(100);
    assert!(world.granted().is_empty());
    assert_eq!(codes(&world).first(), Some(&Code::AgentMissing));
    world.connect(&host(3));
    world.finish(RolloutState::Succeeded);
}

#[test]
fn a_host_agent_with_a_lock_of_its_own_refuses_and_blocks_the_grant() {
    let mut world = World::started(3, CanarySpec::Off);
    // Somebody put an old host agent's state back: a lock is open that nobody knows of.
    world.until("the first host is prepared", |w| w.state.rollouts[&w.id].watched.is_some());
    let mut stray = World::started(3, CanarySpec::Off);
    stray.until("db3 works", |w| w.agents[&host(3)].lock.is_some());
    let lock = stray.agents[&host(3)].lock.clone();
    world.agents.get_mut(&host(3)).unwrap().lock = lock.map(|mut h| {
        h.phase = Phase::Ended(SequenceState::Up);
        h.token = grayfin_types::Token(999);
        h
    });
    world.steps(60);
    assert!(world.granted().iter().all(|h| *h == host(2)), "{:?}", world.granted());
    let waits_for = codes(&world);
    assert!(waits_for.contains(&Code::LockOpen), "{waits_for:?}");
}

#[test]
fn a_bad_sample_and_a_new_leader_begin_the_soak_again() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until("db2 soaks", |w| codes(w) == [Code::Soaking]);
    world.steps(10);
    world.model.chunks[0].state = "RECOVERING".to_owned();
    world.until("the chunk holds", |w| codes(w) == [Code::ChunksRecovering]);
    let evidence = &world.state.rollouts[&world.id].waiting[0];
    assert_eq!(evidence.subject, world.model.chunks[0].path);
    world.model.chunks[0].state = "COMPLETE".to_owned();
    world.until("it soaks again", |w| codes(w) == [Code::Soaking]);
    let again_ms = world.now_ms;
    world.steps(10);
    world.model.leader = Some(alias("ctl3"));
    world.finish(RolloutState::Succeeded);
    let verified = world.events.iter().find(|e| matches!(e.body, EventBody::HostVerified { .. }));
    let verified_ms = verified.unwrap().at_ms - 1_700_000_000_000;
    // One second of the second soak was lost to the leader's change; then 2 s, and caught up.
    assert!(verified_ms >= again_ms + 1_000 + 2_000, "{verified_ms} {again_ms}");
}

/// Between the end of the soak and the close its machine lost its power: its agent is at work again.
#[test]
fn a_host_that_has_to_come_up_again_before_the_close_soaks_again() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until("db2 soaks", |w| codes(w) == [Code::Soaking]);
    let ended = |world: &mut World, state| {
        world.agents.get_mut(&host(2)).unwrap().lock.as_mut().unwrap().phase = Phase::Ended(state);
    };
    ended(&mut world, SequenceState::Running { step: Step::Start });
    let attempt = |w: &World| w.state.rollouts[&w.id].host(&host(2)).unwrap().attempt;
    world.until("the close is refused", |w| attempt(w) == 1);
    assert_eq!((world.rollout_state(), world.held()), (Some(RolloutState::Running), Some(host(2))));
    ended(&mut world, SequenceState::Up);
    world.finish(RolloutState::Succeeded);
    assert_eq!(world.granted().len(), 3);
}

#[test]
fn a_chunk_that_is_built_for_long_holds_and_a_short_one_does_not() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until("db2 soaks", |w| codes(w) == [Code::Soaking]);
    // Under load: another version each time.
    for version in 2..10 {
        world.model.chunks[1].state = "CONSTRUCTING".to_owned();
        world.model.chunks[1].version = version;
        world.step();
        assert_eq!(codes(&world), [Code::Soaking]);
    }
    // Now it is stuck.
    world.until("it holds", |w| codes(w) == [Code::ChunksRecovering]);
    world.model.chunks[1].state = "COMPLETE".to_owned();
    world.finish(RolloutState::Succeeded);
}

#[test]
fn chunks_that_were_short_before_do_not_hold_and_new_ones_do() {
    let mut world = World::new(3);
    world.model.chunks[2].current_on = vec![alias("node1"), alias("node2")];
    world.model.chunks[3].current_on = vec![alias("node1"), alias("node3")];
    // An old table with one more replica wanted than it has.
    world.model.factor = 3;
    let answer = world.start(&crate::support::world::request(CanarySpec::Off));
    assert!(!answer.ready);
    let mut request = crate::support::world::request(CanarySpec::Off);
    request.overrides.push(("partition-capacity".to_owned(), "no new partitions".to_owned()));
    assert!(world.start(&request).ready);
    world.until("the baseline is taken", |w| w.state.rollouts[&w.id].baseline.is_some());
    assert_eq!(world.state.rollouts[&world.id].baseline.as_ref().unwrap().len(), 6);
    world.until("db2 soaks", |w| codes(w) == [Code::Soaking]);
    world.model.chunks[2].current_on = vec![alias("node1")];
    world.until("one lost more", |w| codes(w).contains(&Code::ReplicasMissing));
    world.model.chunks[2].current_on = vec![alias("node1"), alias("node2")];
    world.finish(RolloutState::Succeeded);
}

#[test]
fn a_controller_that_dies_while_a_data_node_stops_denies_the_next_go() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until("db2's data node is down", |w| {
        w.model.nodes.iter().any(|n| n.spec.alias == alias("node2") && !n.up)
    });
    let now_ms = world.now_ms;
    world.model.set_up(&alias("ctl3"), false, now_ms);
    world.steps(6);
    world.until_state(RolloutState::Halted);
    assert!(world.model.of_host(&host(2)).all(|n| n.up), "what was stopped is brought back");
    let denied = world.bodies().find_map(|b| match b {
        EventBody::Permit { allowed: false, reasons, .. } => Some(reasons.clone()),
        _ => None,
    });
    assert_eq!(denied.unwrap()[0].code, Code::QuorumAtRisk);
}

#[test]
fn a_missing_row_halts_with_the_lock_kept() {
    let mut world = World::started(3, CANARY);
    world.agents.get_mut(&host(1)).unwrap().rows_lost = 3;
    world.until_state(RolloutState::Halted);
    assert_eq!(codes(&world), [Code::CanaryLoss]);
    assert_eq!(world.held(), Some(host(2)));
    assert_eq!(world.state.rollouts[&world.id].canary.total(None).lost, 3);
    // It was a slow replica after all: read back again.
    world.agents.get_mut(&host(1)).unwrap().rows_lost = 0;
    assert_eq!(world.control(ControlAction::Resume), Response::Done);
    world.finish(RolloutState::Succeeded);
}

#[test]
fn rows_that_cannot_be_read_back_are_waited_for() {
    let mut world = World::started(3, CANARY);
    world.agents.get_mut(&host(1)).unwrap().rows_unread = 3;
    world.until("unread rows are waited for", |w| {
        codes(w) == [Code::CanaryDown] && w.state.rollouts[&w.id].canary.is_round_answered()
    });
    assert_eq!(world.held(), Some(host(2)), "the lock is kept meanwhile");
    let rounds = world.state.rollouts[&world.id].canary.rounds;
    world.until("they are read again", |w| w.state.rollouts[&w.id].canary.rounds > rounds);
    world.agents.get_mut(&host(1)).unwrap().rows_unread = 0;
    world.finish(RolloutState::Succeeded);
}

#[test]
fn a_damaged_journal_of_the_canary_holds_until_it_is_put_aside_also_at_the_end() {
    let mut world = World::started(3, CANARY);
    let damage = Some("`2.journal` is damaged at line 3: `mv 2.journal 2.journal.damaged`".into());
    let told = |w: &World| {
        let waiting = &w.state.rollouts[&w.id].waiting;
        codes(w) == [Code::CanaryDown] && waiting[0].evidence.contains("mv 2.journal")
    };
    world.agents.get_mut(&host(1)).unwrap().journal_damage.clone_from(&damage);
    world.until("the damage is told while a host is held", |w| w.held().is_some() && told(w));
    world.agents.get_mut(&host(1)).unwrap().journal_damage = None;
    world.until_state(RolloutState::Verifying);
    world.agents.get_mut(&host(1)).unwrap().journal_damage = damage;
    world.until("the damage is told at the end", told);
    world.steps(200);
    assert_eq!(world.rollout_state(), Some(RolloutState::Verifying), "unknown is never fine");
    world.agents.get_mut(&host(1)).unwrap().journal_damage = None;
    world.finish(RolloutState::Succeeded);
}

#[test]
fn messages_that_come_twice_and_late_change_nothing() {
    let mut world = World::started(3, CANARY);
    world.twice = 60;
    world.finish(RolloutState::Succeeded);
    assert!(world.agents.values().all(|a| a.runs == 1));
    assert_eq!(world.granted().len(), 3);
}

/// It had promised that `db3` may be held, and does not know that any more.
#[test]
fn no_node_stops_after_another_host_lost_its_promise_with_its_ledger() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until("db3 is in turn", |w| w.held() == Some(host(3)));
    world.disconnect(&host(2));
    let whole = world.agents[&host(2)].position;
    world.agents.get_mut(&host(2)).unwrap().position = 3;
    world.connect(&host(2));
    assert!(world.state.hosts[&host(2)].stale_ledger.is_some());
    world.until_state(RolloutState::Halted);
    assert!(world.model.of_host(&host(3)).all(|n| n.start_ticks == 1), "nothing was touched");
    let told = explain(&world.state, &world.view, &world.id, world.now_ms).unwrap();
    let why = told.waiting.iter().find(|why| why.code == Code::StaleLedger).unwrap();
    assert!(why.subject == "db2" && why.remedy.contains("grayfin host readmit"), "{why:?}");
    // The newest copy is found and put back.
    world.disconnect(&host(2));
    world.agents.get_mut(&host(2)).unwrap().position = whole;
    world.connect(&host(2));
    assert_eq!(world.control(ControlAction::Retry), Response::Done);
    world.finish(RolloutState::Succeeded);
}

#[test]
fn no_close_is_decided_for_a_host_whose_ledger_is_old() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until_phase(3, HostPhase::Recovering);
    let (token, id) = (world.token(), world.id.clone());
    world.disconnect(&host(3));
    let whole = world.agents[&host(3)].position;
    world.agents.get_mut(&host(3)).unwrap().position = 1;
    world.connect(&host(3));
    let close = Cmd::Close { rollout: id, host: host(3), token, soaked_ms: 1 };
    assert!(matches!(world.apply(close), Response::Ignored { .. }));
    world.steps(300);
    assert_eq!(world.held(), Some(host(3)));
    assert!(codes(&world).contains(&Code::StaleLedger), "{:?}", codes(&world));
    assert!(!matches!(world.control(ControlAction::Skip { host: None }), Response::Done));
    // The newest copy is found and put back: all is well.
    world.disconnect(&host(3));
    world.agents.get_mut(&host(3)).unwrap().position = whole;
    world.connect(&host(3));
    world.finish(RolloutState::Succeeded);
}

#[test]
fn an_unknown_ledger_needs_a_new_generation() {
    let mut world = World::new(3);
    let hello = |generation, ledger: &str| {
        Cmd::Register(Register { ledger_position: 0, ..register(&host(2), generation, ledger) })
    };
    let stale_ledger = |response: Response| match response {
        Response::Registered { stale_ledger, .. } => stale_ledger.is_some(),
        other => panic!("{other:?}"),
    };
    assert!(stale_ledger(world.apply(hello(1, "another"))));
    assert!(!stale_ledger(world.apply(hello(2, "another"))));
    let old = world.apply(hello(1, "ledger-db2"));
    assert!(matches!(old, Response::Refused { code: Code::BadIdentity, .. }), "{old:?}");
}

#[test]
fn a_host_whose_start_fails_stays_held_until_a_person_decides() {
    let mut world = World::started(3, CanarySpec::Off);
    world.agents.get_mut(&host(2)).unwrap().fault = Some(Fault::Fail(Step::Start));
    world.until_state(RolloutState::Halted);
    world.steps(300);
    assert_eq!(world.held(), Some(host(2)));
    assert_eq!(world.granted(), [host(2)]);
    let held = &world.state.locks[&cluster()];
    assert_eq!(held.stage, LockStage::Held);
    let run = world.state.rollouts[&world.id].host(&host(2)).unwrap();
    assert!(run.is_disturbed() && run.phase() == HostPhase::Failed);
}

#[test]
fn a_silent_observer_is_followed_by_another() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until("somebody observes", |w| w.view.clusters[&cluster()].observer.is_some());
    let observer =
        |w: &World| w.view.clusters[&cluster()].observer.as_ref().map(|o| o.host.clone());
    let first: HostId = observer(&world).unwrap();
    world.disconnect(&first);
    world.step();
    assert_ne!(observer(&world), Some(first.clone()));
    world.connect(&first);
    world.finish(RolloutState::Succeeded);
}

#[test]
fn a_canary_whose_host_is_lost_is_given_up_and_another_writes() {
    let mut world = World::started(4, CANARY);
    world.until("db2 is held", |w| w.held() == Some(host(2)));
    let writer = world.state.rollouts[&world.id].canary.phase.host().unwrap().clone();
    world.disconnect(&writer);
    world.until("another writes", |w| {
        let canary = &w.state.rollouts[&w.id].canary;
        canary.epoch == 2 && canary.phase.host() != Some(&writer)
    });
    world.connect(&writer);
    world.finish(RolloutState::Succeeded);
}

#[test]
fn a_canary_whose_host_lost_its_ledger_is_given_up_and_an_abort_ends() {
    let mut world = World::started(3, CANARY);
    let writer = |w: &World| match &w.state.rollouts[&w.id].canary.phase {
        CanaryPhase::Writing { host } => Some(host.clone()),
        _ => None,
    };
    world.until("the canary writes", |w| writer(w).is_some() && w.held().is_some());
    let host = writer(&world).unwrap();
    world.disconnect(&host);
    world.control(ControlAction::Abort);
    world.step();
    // It comes back with another ledger before it is missed: it is read-only, and is told nothing.
    world.agents.get_mut(&host).unwrap().ledger = "another".to_owned();
    world.connect(&host);
    assert!(world.state.hosts[&host].stale_ledger.is_some());
    world.finish(RolloutState::Aborted);
}

#[test]
fn a_scan_of_the_chunks_by_one_whom_the_others_do_not_follow_is_not_taken() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until("chunks are seen", |w| w.view.clusters[&cluster()].chunks.is_some());
    let observer = world.view.clusters[&cluster()].observer.clone().unwrap().host;
    let mut facts = world.model.cluster_facts(&observer, u64::MAX - 1, world.now_ms);
    let leader = facts.leader.known().unwrap().clone();
    for (voter, named) in &mut facts.leader_votes {
        if *voter != leader {
            named.clone_from(voter);
        }
    }
    let later = world.now_ms + 5_000;
    let scanned = |w: &World| w.view.clusters[&cluster()].chunks.as_ref().unwrap().scanned_ms;
    let before = scanned(&world);
    world.view.ingest_cluster_facts(&world.state, facts, later);
    assert_eq!(scanned(&world), before);
    let clear = world.model.cluster_facts(&observer, u64::MAX, later);
    world.view.ingest_cluster_facts(&world.state, clear, later);
    assert!(scanned(&world) > before);
}

#[test]
fn a_host_is_not_done_by_a_scan_of_the_chunks_from_before_it_was_up() {
    let mut world = World::started(3, CanarySpec::Off);
    let id = world.id.clone();
    let soaks = |w: &World| w.view.soaks.get(&id).is_some_and(|it| it.last_look_ms.is_some());
    world.until("a host soaks", soaks);
    let now_ms = world.now_ms;
    let restarts = world.view.soaks[&id].restarts;
    let seen = world.view.clusters.get_mut(&cluster()).unwrap().chunks.as_mut().unwrap();
    seen.scanned_ms = now_ms;
    Arc::make_mut(&mut seen.facts).scan_ms = 90_000;
    let mut is_stale = |up_for_ms: u64| {
        let soak = world.view.soaks.get_mut(&id).unwrap();
        soak.began_ms = now_ms - up_for_ms;
        (soak.good_since_ms, soak.last_look_ms) = (Some(soak.began_ms), Some(now_ms));
        let host = soak.host.clone();
        let rollout = &world.state.rollouts[&id];
        let against = gates::failures(&gates::evaluate_after_host(
            &world.state,
            &world.view,
            rollout,
            &host,
            now_ms,
        ));
        against.iter().any(|why| why.evidence.contains("the host has come up since"))
    };
    assert!(!is_stale(1_999), "while it soaks, the last scan has to do");
    assert!(is_stale(2_000));
    world.view.tick(&world.state, now_ms);
    assert_eq!(world.view.soaks[&id].restarts, restarts, "it waits, and does not soak again");
}
