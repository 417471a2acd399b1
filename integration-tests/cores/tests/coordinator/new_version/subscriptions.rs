//! A subscription that fails after an upgrade holds the rollout back (S7). The order of hosts is db2, db3, db1.

use grayfin_coordinator_core::state::{FailureCause, commands::ControlAction};
use grayfin_types::{
    Code,
    host::HostFacts,
    ids::NodeRole,
    plan::{PauseAfter, PlanRequest},
    rollout::{HostPhase, RolloutState},
    subscriptions::{
        Flow, SubscriptionCounters,
        SubscriptionHealth::{self, Failing, Healthy, Stuck, Suspect},
        SubscriptionStatus, SubscriptionTracker,
    },
};

use crate::{
    new_version::serving::{CANARY, started},
    operators::printed_commands::overriding,
    repairs::failures::{FIX, records},
    support::{
        model::{OLD, alias, cluster, host, version},
        probes::FAST,
        world::{World, request},
    },
};

/// The seconds at which the health changes, with a sample every five of them.
fn changes(counters_at: impl Fn(u64) -> SubscriptionCounters) -> Vec<(u64, SubscriptionHealth)> {
    let mut tracker = SubscriptionTracker::default();
    let mut samples: Vec<_> = (0..200)
        .step_by(5)
        .map(|second| (second, tracker.record(counters_at(second), second * 1_000)))
        .collect();
    samples.dedup_by_key(|(_, health)| *health);
    samples
}

#[test]
fn failures_count_only_while_they_last() {
    let failed = |failed| SubscriptionCounters { failed, ..SubscriptionCounters::default() };
    assert_eq!(changes(|_| failed(0)), [(0, Healthy)]);
    assert_eq!(changes(|_| failed(7)), [(0, Suspect), (5, Healthy)]);
    assert_eq!(
        changes(|second| failed(second.min(16))),
        [(0, Healthy), (5, Suspect), (50, Healthy)]
    );
    assert_eq!(
        changes(|second| failed(second.min(60))),
        [(0, Healthy), (5, Suspect), (35, Failing), (90, Healthy)]
    );
    assert_eq!(changes(|second| failed(if second < 50 { second } else { 0 }))[3], (50, Healthy));
    assert!(changes(|second| failed(second / 45)).iter().all(|(_, health)| *health != Failing));
}

#[test]
fn a_queue_is_stuck_only_if_nothing_is_processed_beyond_batch_and_throttle() {
    let queued =
        |queue_depth| SubscriptionCounters { queue_depth, ..SubscriptionCounters::default() };
    assert_eq!(changes(queued), [(0, Healthy), (5, Suspect), (35, Stuck)]);
    assert_eq!(
        changes(|second| SubscriptionCounters { processed: second, ..queued(second) }),
        [(0, Healthy)]
    );
    assert_eq!(
        changes(|second| SubscriptionCounters { batch_size: 200, ..queued(second) }),
        [(0, Healthy)]
    );
    assert_eq!(
        changes(|second| SubscriptionCounters { throttle_ms: 60_000, ..queued(second) })[2],
        (125, Stuck)
    );
    assert_eq!(
        changes(|_| SubscriptionCounters { queue_limit: Some(9), ..queued(9) }),
        [(0, Suspect), (35, Stuck)]
    );
}

/// Gives the data node a subscription, with its health in the old version and in any other.
fn subscribe(facts: &mut HostFacts, old: SubscriptionHealth, new: SubscriptionHealth) {
    let node = facts.nodes.iter().find(|node| node.spec.role == NodeRole::DataNode).unwrap();
    let health = if node.version.known() == Some(&version(OLD)) { old } else { new };
    let status = SubscriptionStatus {
        node: node.spec.alias.clone(),
        topic: "db1:1:node1/trades/sums".to_owned(),
        health,
        last_error: "no such column".to_owned(),
        flow: Some(Flow::Silent),
    };
    facts.workload.subscriptions.push(status);
}

const HEALTHY: fn(&mut HostFacts) = |facts| subscribe(facts, Healthy, Healthy);
const NEW_FAILS: fn(&mut HostFacts) = |facts| subscribe(facts, Healthy, Failing);

fn start(tamper: fn(&mut HostFacts), pause_after: PauseAfter) -> World {
    let mut world = started(&PlanRequest { pause_after, ..request(CANARY) }, |_| FAST);
    world.tamper = tamper;
    world
}

#[test]
fn a_failing_subscription_holds_the_next_host_and_is_forgotten_once_it_works() {
    let mut world = start(NEW_FAILS, PauseAfter::Never);
    let reason = world.until_waiting(Code::SubscriptionFails);
    assert!(
        reason.evidence.ends_with("keeps failing; its last error is «no such column»"),
        "{reason:?}"
    );
    world.restart_coordinator();
    world.steps(300);
    assert_eq!((world.granted(), world.halts()), (vec![host(2)], 0));
    assert_eq!(world.screen().comparison.unwrap().rows[0].result, "a subscription fails");
    world.tamper = HEALTHY;
    world.until_at_work(3);
    world.abort();
    assert_eq!(records(&world), (vec![], false));
}

#[test]
fn a_subscription_that_failed_before_or_is_unreadable_delays_nothing() {
    let cases: [fn(&mut HostFacts); 4] = [
        |_| {},
        HEALTHY,
        |facts| subscribe(facts, Stuck, Failing),
        |facts| facts.workload.unread_subscriptions.extend([alias("node2")]),
    ];
    let ends = cases.map(|tamper| {
        let mut world = start(tamper, PauseAfter::Never);
        world.finish(RolloutState::Succeeded);
        world.now_ms
    });
    assert_eq!(ends, [ends[0]; 4]);
}

#[test]
fn a_suspicion_extends_the_soak_but_not_for_ever() {
    let mut world = start(|facts| subscribe(facts, Healthy, Suspect), PauseAfter::Never);
    world.steps(1_000);
    assert_eq!(world.phase(2), HostPhase::Recovering);
    world.until_at_work(3);
}

#[test]
fn the_override_covers_only_the_failed_node() {
    let mut world = start(NEW_FAILS, PauseAfter::Never);
    for node in ["node2", "node3"] {
        let reason = world.until_waiting(Code::SubscriptionFails);
        assert_eq!(reason.subject, node);
        world.follow_override(&reason);
    }
}

#[test]
fn a_failed_subscription_outlasts_an_abort_and_never_counts_as_preexisting() {
    let mut world = start(HEALTHY, PauseAfter::First);
    world.until_state(RolloutState::Paused);
    world.tamper = NEW_FAILS;
    world.until_waiting(Code::SubscriptionFails);
    world.control(ControlAction::Resume);
    world.steps(100);
    world.abort();
    assert_eq!((world.granted(), records(&world)), (vec![host(2)], (vec![host(2)], true)));

    assert!(world.start_next(&overriding("failed-version", request(CANARY))).ready);
    world.until_waiting(Code::SubscriptionFails);
    assert_eq!(world.granted(), []);
    world.abort();

    world.model.target = FIX;
    assert!(world.start_next(&PlanRequest { target: FIX.to_owned(), ..request(CANARY) }).ready);
    world.until_waiting(Code::SubscriptionFails);
    assert_eq!(world.granted(), [host(2)]);
    world.tamper = HEALTHY;
    world.finish(RolloutState::Succeeded);
    assert_eq!(records(&world).0, []);
}

#[test]
fn failures_in_the_downtime_of_another_host_blame_no_version() {
    let mut world = start(HEALTHY, PauseAfter::Never);
    world.until_phase(3, HostPhase::Working { step: grayfin_types::step::Step::Backup });
    world.tamper =
        |facts| subscribe(facts, Healthy, if facts.host == host(2) { Failing } else { Healthy });
    world.steps(300);
    assert_eq!(world.phase(3), HostPhase::Recovering);
    world.abort();
    assert_eq!(records(&world), (vec![], false));
}

#[test]
fn a_failure_after_the_grant_turns_the_next_host_back() {
    let mut world = start(HEALTHY, PauseAfter::Never);
    world.until_at_work(3);
    world.tamper = NEW_FAILS;
    world.until_waiting(Code::SubscriptionFails);
    assert_eq!((world.phase(3), world.halts()), (HostPhase::Staged, 0));
}

/// Only db1, the last host, subscribes.
fn subscribe_to(facts: &mut HostFacts, publisher: &str, health: SubscriptionHealth) {
    let address = if publisher.starts_with("node") { "db:1:" } else { "" };
    let (node, topic) = (alias("node1"), format!("{address}{publisher}/trades/sums"));
    let status = SubscriptionStatus {
        node,
        topic,
        health,
        last_error: String::new(),
        flow: Some(Flow::Silent),
    };
    let own = (facts.host == host(1)).then_some(status);
    facts.workload.subscriptions.extend(own);
}

#[test]
fn an_old_node_is_judged_once_its_publisher_is_upgraded_and_counts_against_that_host() {
    let mut world = start(|facts| subscribe_to(facts, "node2", Healthy), PauseAfter::First);
    world.until_state(RolloutState::Paused);
    world.tamper = |facts| subscribe_to(facts, "node2", Failing);
    world.steps(20);
    world.control(ControlAction::Resume);
    let why = world.until_waiting(Code::SubscriptionFails);
    world.steps(100);
    assert_eq!((why.subject.as_str(), world.granted()), ("node1", vec![host(2)]));
    world.abort();
    assert_eq!(records(&world), (vec![host(2)], true));
    assert_eq!(world.state.failed_versions(&cluster())[0].cause, FailureCause::Unknown);

    assert!(world.start_next(&overriding("failed-version", request(CANARY))).ready);
    let why = world.until_waiting(Code::SubscriptionFails);
    assert_eq!(world.granted(), []);
    world.follow_override(&why);
    world.finish(RolloutState::Succeeded);
}

#[test]
fn an_old_node_holds_nothing_back_if_it_fails_only_in_a_restart_or_with_an_old_publisher() {
    let mut world = start(|facts| subscribe_to(facts, "node2", Healthy), PauseAfter::Never);
    world.until_at_work(2);
    world.tamper = |facts| subscribe_to(facts, "node2", Failing);
    world.until_phase(2, HostPhase::Recovering);
    world.steps(10);
    world.tamper = |facts| subscribe_to(facts, "node2", Healthy);
    world.finish(RolloutState::Succeeded);
    assert!(
        !serde_json::to_string(&world.events).unwrap().contains(Code::SubscriptionFails.as_str())
    );

    let mut world = start(|facts| subscribe_to(facts, "node3", Healthy), PauseAfter::Never);
    world.until_at_work(2);
    world.tamper = |facts| subscribe_to(facts, "node3", Failing);
    world.finish(RolloutState::Succeeded);
}

#[test]
fn a_raft_group_publishes_from_its_first_upgraded_member_on() {
    let mut world = start(|facts| subscribe_to(facts, "trade_2", Healthy), PauseAfter::First);
    world.until_state(RolloutState::Paused);
    world.tamper = |facts| subscribe_to(facts, "trade_2", Failing);
    world.steps(20);
    world.control(ControlAction::Resume);
    assert_eq!(world.until_waiting(Code::SubscriptionFails).subject, "node1");
    assert_eq!(world.granted(), [host(2)]);
}

#[test]
fn a_failing_subscription_is_urgent_and_keeps_failing_when_its_counters_vanish() {
    let mut world = start(NEW_FAILS, PauseAfter::Never);
    world.until_waiting(Code::SubscriptionFails);
    world.tamper = |facts| {
        facts.workload.unread_subscriptions.insert(alias("node2"));
    };
    world.steps(300);
    assert_eq!((world.granted(), world.impact().urgent), (vec![host(2)], true));
}
