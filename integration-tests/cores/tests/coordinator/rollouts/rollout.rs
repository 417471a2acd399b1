//! Whole rollouts that go well.

use std::collections::BTreeSet;

use grayfin_coordinator_core::{
    Cmd,
    state::{CanaryRun, ReadBackRound, WriterStatus, commands::CanaryReported},
    status_view::lists,
};
use grayfin_types::{
    Code, OrderNumber,
    events::EventBody,
    plan::CanarySpec,
    reason::Reason,
    rollout::{CanaryStatus, EngineRows, HostPhase, RolloutState},
};

use crate::support::{
    agent::FakeHostAgent,
    model::{Model, NEW, OLD, alias, host, version},
    world::World,
};

const CANARY: CanarySpec = CanarySpec::New { rows_per_second: 100 };

#[test]
fn three_hosts_are_upgraded_one_by_one_with_the_leaders_host_last() {
    let mut world = World::started(3, CANARY);
    world.finish(RolloutState::Succeeded);
    assert_eq!(world.granted(), [host(2), host(3), host(1)]);
    assert!(world.model.nodes.iter().all(|n| n.up && n.version == version(NEW)));
    // The leader's host was the last one, and so leadership changed once.
    assert_eq!(world.leaders_host_at, [host(1)]);
    let rollout = &world.state.rollouts[&world.id];
    assert_eq!((rollout.leader_changes, world.model.elections), (1, 1));
    assert!(rollout.hosts.iter().all(|h| h.phase() == HostPhase::Done && !h.is_disturbed()));
    assert!(world.agents.values().all(|a| a.lock.is_none() && a.runs == 1));
}

#[test]
fn the_log_tells_everything_in_order() {
    let mut world = World::started(3, CANARY);
    world.finish(RolloutState::Succeeded);
    let position = |what: &dyn Fn(&EventBody) -> bool| world.bodies().position(what).unwrap();
    let db2 = host(2);
    let allocated =
        position(&|b| matches!(b, EventBody::TokenAllocated { host, .. } if *host == db2));
    let granted = position(&|b| matches!(b, EventBody::Granted { host, .. } if *host == db2));
    let go =
        position(&|b| matches!(b, EventBody::Permit { host, allowed: true, .. } if *host == db2));
    let verified = position(&|b| matches!(b, EventBody::HostVerified { host, .. } if *host == db2));
    let released = position(&|b| matches!(b, EventBody::Released { host, .. } if *host == db2));
    assert!(allocated < granted && granted < go && go < verified && verified < released);
    // Both other host agents promised before the grant.
    let promises =
        world.bodies().take(granted).filter(|b| matches!(b, EventBody::Promised { .. })).count();
    assert_eq!(promises, 2);
    let soaked = world.bodies().filter_map(|b| match b {
        EventBody::HostVerified { soaked_ms, .. } => Some(*soaked_ms),
        _ => None,
    });
    assert!(soaked.into_iter().all(|ms| ms >= 2_000));
    let last: Vec<&EventBody> = world.bodies().collect();
    assert!(matches!(last.last(), Some(EventBody::State { state: RolloutState::Succeeded })));
    let proof = world.bodies().find_map(|b| match b {
        EventBody::FinalVerification { versions, ok } => Some((versions.clone(), *ok)),
        _ => None,
    });
    let (versions, ok) = proof.unwrap();
    assert!(ok && versions.len() == 9 && versions.iter().all(|(_, _, v)| v == NEW));
}

/// The plan does not name it, and another rollout has to upgrade it.
#[test]
fn a_host_that_joins_meanwhile_with_the_old_version_is_named_at_the_end() {
    let mut world = World::started(3, CanarySpec::Off);
    let rollout = world.state.rollouts.get_mut(&world.id).unwrap();
    rollout.plan.policy.recover_timeout_ms = 20_000;
    world.until("db2 is held", |w| w.held() == Some(host(2)));
    let late = host(4);
    let nodes = Model::new(4).nodes.into_iter().filter(|node| node.host == late);
    world.model.nodes.extend(nodes);
    world.agents.insert(late.clone(), FakeHostAgent::new(late.clone()));
    world.connect(&late);
    world.until_state(RolloutState::Verifying);
    world.until("it is waited for", |w| {
        let waiting = &w.state.rollouts[&w.id].waiting;
        waiting.iter().any(|why| why.evidence.contains("joined after the rollout began"))
    });
    world.finish(RolloutState::Failed);
    let proof = world.bodies().find_map(|body| match body {
        EventBody::FinalVerification { versions, ok: false } => Some(versions.clone()),
        _ => None,
    });
    let old = proof.unwrap().into_iter().filter(|(_, _, runs)| runs == OLD);
    let old: Vec<String> = old.map(|(node, _, _)| node).collect();
    assert_eq!(old, ["ctl4", "agent4", "node4"]);
}

/// Nobody claims its nodes meanwhile, which the files of other hosts name.
#[test]
fn the_last_check_waits_for_a_host_agent_however_long_it_is_away() {
    let mut world = World::started(3, CanarySpec::Off);
    let rollout = world.state.rollouts.get_mut(&world.id).unwrap();
    rollout.plan.policy.recover_timeout_ms = 20_000;
    world.until_phase(1, HostPhase::Closing);
    world.disconnect(&host(2));
    world.until_state(RolloutState::Verifying);
    world.steps(300);
    assert_eq!(world.rollout_state(), Some(RolloutState::Verifying), "it may be well");
    world.connect(&host(2));
    world.finish(RolloutState::Succeeded);
}

/// The log tells a wait once; how far it is has to come from what is seen now.
#[test]
fn a_status_says_how_far_the_soak_is() {
    let mut world = World::started(3, CanarySpec::Off);
    let mut told = BTreeSet::new();
    let mut events = 0;
    while world.rollout_state() != Some(RolloutState::Succeeded) {
        world.step();
        let rollout = &world.state.rollouts[&world.id];
        let recorded = rollout.waiting.iter().find(|why| why.code == Code::Soaking);
        let Some(recorded) = recorded.filter(|_| world.granted().len() == 1) else { continue };
        let live = lists::rollout_status(&world.state, rollout, Some((&world.view, world.now_ms)));
        assert!(!live.stale);
        told.extend(live.waiting.into_iter().map(|why| why.evidence));
        let old = lists::rollout_status(&world.state, rollout, None);
        assert!(old.stale);
        assert_eq!(old.waiting, std::slice::from_ref(recorded));
        let soaks = |body: &&EventBody| {
            matches!(body, EventBody::Waiting { reasons }
                if reasons.iter().any(|why| why.code == Code::Soaking))
        };
        events = world.bodies().filter(soaks).count();
    }
    assert_eq!(events, 1);
    assert!(told.iter().filter(|words| words.ends_with(" of 2.0 s")).count() > 2, "{told:?}");
}

#[test]
fn the_canary_writes_elsewhere_and_its_rows_are_read_back() {
    let mut world = World::started(3, CANARY);
    while world.rollout_state() != Some(RolloutState::Succeeded) {
        world.step();
        let rollout = &world.state.rollouts[&world.id];
        if let Some(held) = world.held() {
            assert_ne!(rollout.canary.phase.host(), Some(&held));
        }
    }
    let canary = world.state.rollouts[&world.id].canary.total(None);
    assert!(canary.verified > 0 && canary.verified >= canary.acknowledged, "{canary:?}");
    assert_eq!((canary.lost, canary.state.as_str()), (0, "ended"));
    // It wrote on the leader's host first, and moved once, to a host that was done.
    assert_eq!(world.state.rollouts[&world.id].canary.epoch, 2);
}

/// The last check waits for its rows before it looks at anything else.
#[test]
fn a_host_that_is_away_when_its_rows_are_read_back_is_named_with_what_helps() {
    let mut world = World::started(3, CANARY);
    world.until_state(RolloutState::Verifying);
    // The leader's host wrote first.
    world.disconnect(&host(1));
    world.until("its agent is missed", |w| {
        let waiting = &w.state.rollouts[&w.id].waiting;
        let starts = |why: &Reason| why.remedy.contains("systemctl start grayfin-agent");
        waiting.iter().any(|why| why.subject == "db1" && starts(why))
    });
    world.connect(&host(1));
    world.finish(RolloutState::Succeeded);
}

#[test]
fn only_the_host_that_writes_is_heard_about_the_canary() {
    let mut world = World::started(3, CANARY);
    world.until("the canary writes", |w| w.view.canaries.contains_key(&w.id));
    let canary = &world.state.rollouts[&world.id].canary;
    let (writer, epoch) = (canary.phase.host().unwrap().clone(), canary.epoch);
    let other = (1..=3).map(host).find(|it| *it != writer).unwrap();
    let (state, id, now_ms) = (world.state.clone(), world.id.clone(), world.now_ms);
    let told = CanaryStatus { lost: 77, ..CanaryStatus::default() };
    for (from, lost) in [(other, 0), (writer, 77)] {
        world.view.record_canary_report(&state, &id, &from, epoch, told.clone(), now_ms);
        assert_eq!(world.view.canaries[&id].value.status.lost, lost, "{from}");
    }
}

#[test]
fn short_waits_are_not_told_and_long_ones_are() {
    let told = |damped: bool| {
        let mut world = World::started(3, CanarySpec::Off);
        world.damped = damped;
        world.finish(RolloutState::Succeeded);
        let waits = world.bodies().filter_map(|b| match b {
            EventBody::Waiting { reasons } => reasons.first().map(|r| r.code),
            _ => None,
        });
        waits.collect::<Vec<_>>()
    };
    let (all, damped) = (told(false), told(true));
    assert!(all.contains(&Code::PromiseMissing) && !damped.contains(&Code::PromiseMissing));
    assert!(damped.len() < all.len());
    assert_eq!(damped.iter().filter(|c| **c == Code::Soaking).count(), 3);
}

/// A host agent repeats its last answers in each new session.
#[test]
fn rows_that_were_read_back_are_counted_once_however_often_it_is_said() {
    let mut world = World::started(3, CanarySpec::New { rows_per_second: 100 });
    let canary = |w: &World| w.state.rollouts[&w.id].canary.clone();
    world.until("rows are read back", |w| canary(w).rounds == 1 && canary(w).is_round_answered());
    let answers = canary(&world).checks;
    world.until("they are read back again", |w| {
        canary(w).rounds == 2 && canary(w).is_round_answered()
    });
    let total = canary(&world).total(None);
    for (host, check) in answers {
        let (rollout, epoch) = (world.id.clone(), canary(&world).epoch);
        let (order, status) = (check.number, check.result.unwrap());
        assert!(status.acknowledged > 0);
        world.apply(Cmd::CanaryReported(CanaryReported { rollout, host, epoch, order, status }));
    }
    assert_eq!(canary(&world).total(None), total);
}

#[test]
fn a_rollout_without_a_canary_says_so() {
    let mut world = World::started(3, CanarySpec::Off);
    world.finish(RolloutState::Succeeded);
    assert_eq!(world.state.rollouts[&world.id].canary.total(None).state, "off".into());
}

#[test]
fn five_hosts_with_a_leader_that_moves_during_the_rollout() {
    let mut world = World::started(5, CanarySpec::Off);
    world.until("db3 is held", |w| w.held() == Some(host(3)));
    // Leadership moves, by no fault of ours, to a host that is still to come.
    world.model.leader = Some(alias("ctl4"));
    world.finish(RolloutState::Succeeded);
    assert_eq!(world.granted().last(), Some(&host(4)));
    assert_eq!(world.leaders_host_at, [host(4)]);
}

#[test]
fn a_leader_that_moves_onto_the_host_that_is_asked_for_gives_the_token_up() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until("a token is allotted", |w| {
        w.bodies().any(|b| matches!(b, EventBody::TokenAllocated { .. }))
    });
    assert!(world.held().is_none());
    // A promise is missing until the new leader is seen.
    world.disconnect(&host(3));
    world.model.leader = Some(alias("ctl2"));
    world.steps(10);
    world.connect(&host(3));
    world.finish(RolloutState::Succeeded);
    assert_eq!(world.granted().last(), Some(&host(2)));
    assert_eq!(world.leaders_host_at, [host(2)]);
}

#[test]
fn hosts_that_are_done_are_verified_and_skipped() {
    let mut world = World::new(3);
    for name in ["ctl2", "agent2", "node2"] {
        world.model.node_mut(name).version = version(NEW);
    }
    let answer = world.start(&crate::support::world::request(CanarySpec::Off));
    assert!(answer.plan.unwrap().host(&host(2)).unwrap().already_done);
    world.finish(RolloutState::Succeeded);
    assert_eq!(world.granted(), [host(3), host(1)]);
    assert_eq!(world.agents[&host(2)].runs, 0);
}

#[test]
fn a_rollout_that_finds_everything_done_proves_it_and_ends() {
    let mut world = World::new(3);
    for node in &mut world.model.nodes {
        node.version = version(NEW);
    }
    let answer = world.start(&crate::support::world::request(CANARY));
    assert!(answer.ready, "{:#?}", answer.findings);
    world.finish(RolloutState::Succeeded);
    assert!(world.granted().is_empty());
}

/// Hosts take turns at writing, and each reads its own rows back.
#[test]
fn the_canarys_rows_are_added_up_for_each_engine() {
    let status = |engines: &[(&str, u64, u64, u64)]| {
        let rows = |(name, acknowledged, verified, lost): &(&str, u64, u64, u64)| EngineRows {
            engine: (*name).to_owned(),
            acknowledged: *acknowledged,
            verified: *verified,
            lost: *lost,
            ..EngineRows::default()
        };
        CanaryStatus { engines: engines.iter().map(rows).collect(), ..CanaryStatus::default() }
    };
    let mut run = CanaryRun::new(false);
    let writer = |n: usize, epoch, engines: &[_]| WriterStatus {
        host: host(n),
        epoch,
        status: status(engines),
    };
    run.writers = vec![
        writer(1, 1, &[("OLAP", 10, 0, 0), ("TSDB", 8, 0, 0)]),
        writer(2, 2, &[("OLAP", 5, 0, 0), ("TSDB", 4, 0, 0)]),
    ];
    let read = |engines: &[_]| ReadBackRound {
        number: OrderNumber(1),
        result: Some(status(engines)),
        before: None,
    };
    run.checks.insert(host(1), read(&[("OLAP", 10, 10, 0), ("TSDB", 9, 7, 2)]));
    run.checks.insert(host(2), read(&[("OLAP", 5, 5, 0), ("TSDB", 4, 4, 0)]));
    let total = run.total(None).engines;
    let shown: Vec<_> = total
        .iter()
        .map(|it| (it.engine.as_str(), it.acknowledged, it.verified, it.lost))
        .collect();
    assert_eq!(shown, [("OLAP", 15, 15, 0), ("TSDB", 13, 11, 2)]);

    // The writer's last report is older than the read-back.
    run.checks.get_mut(&host(1)).unwrap().result.as_mut().unwrap().acknowledged = 20;
    let total = run.total(None);
    assert_eq!((total.sent, total.acknowledged), (20, 20));
}
