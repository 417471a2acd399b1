//! A feed that stops pauses the rollout (S7). The order of hosts is db2, db3, db1.

use grayfin_coordinator_core::state::commands::ControlAction;
use grayfin_types::{
    Code,
    host::{HostFacts, MemoryObject},
    ids::NodeRole,
    plan::{PauseAfter, PlanRequest},
    reason::Observed,
    rollout::RolloutState,
    subscriptions::{
        Flow::{self, Active, Quiet, Silent, Steady},
        FlowTracker, SubscriptionCounters, SubscriptionHealth, SubscriptionStatus, publisher_peers,
    },
};

use crate::{
    new_version::serving::CANARY,
    operators::printed_commands::overriding,
    repairs::{
        failures::{FIX, records},
        halts::fail_join,
    },
    support::{
        model::{OLD, host, version},
        typing::type_command,
        world::{World, request},
    },
};

#[test]
fn a_flow_is_steady_only_without_gaps_and_silent_after_half_a_minute() {
    let changes = |processed_at: fn(u64) -> u64| {
        let mut tracker = FlowTracker::default();
        let mut samples = Vec::from_iter((0..60).map(|second| {
            let processed = processed_at(second);
            let counters = SubscriptionCounters { processed, ..SubscriptionCounters::default() };
            (second, tracker.record(counters, second * 1_000))
        }));
        samples.dedup_by_key(|(_, flow)| *flow);
        samples
    };
    assert_eq!(changes(|_| 7), [(0, Quiet), (30, Silent)]);
    assert_eq!(changes(|second| second / 3), [(0, Quiet), (3, Active), (9, Steady)]);
    assert_eq!(changes(|second| second.min(10))[2..], [(3, Steady), (15, Quiet), (40, Silent)]);
    assert!(changes(|second| second / 10).iter().all(|(_, flow)| *flow != Steady));
}

fn is_upgraded(facts: &HostFacts) -> bool {
    facts.nodes.iter().all(|node| node.version.known() != Some(&version(OLD)))
}

/// The data node subscribes. `node1` and `node3` form a Raft group.
fn subscribe_to(facts: &mut HostFacts, publisher: &str, flow: Flow) {
    let node =
        &facts.nodes.iter().find(|it| it.spec.role == NodeRole::DataNode).unwrap().spec.alias;
    let topic = format!("db:1:{publisher}/trades/save");
    let Observed::Known(memory) = &mut facts.memory else { return };
    memory.push(MemoryObject {
        node: node.clone(),
        kind: "subscription".into(),
        name: topic.clone(),
        survives_restart: true,
        user: None,
        age_ms: None,
        publisher_peers: publisher_peers(&topic, "2:node1:node3"),
    });
    facts.workload.get_or_insert_default().subscriptions.push(SubscriptionStatus {
        node: node.clone(),
        topic,
        health: SubscriptionHealth::Healthy,
        last_error: String::new(),
        flow: Some(flow),
    });
}

fn subscribe(facts: &mut HostFacts, flow: Flow) {
    subscribe_to(facts, &facts.host.as_str().replace("db", "node"), flow);
}

fn flowing(facts: &mut HostFacts) {
    subscribe(facts, Steady);
}

fn silent_in_new_version(facts: &mut HostFacts) {
    subscribe(facts, if is_upgraded(facts) { Silent } else { Steady });
}

fn gone_on_db2(facts: &mut HostFacts) {
    if facts.host != host(2) {
        flowing(facts);
    }
}

fn start(tamper: fn(&mut HostFacts), request: &PlanRequest) -> World {
    let mut world = World::new(3);
    world.tamper = tamper;
    assert!(world.start(request).ready);
    world
}

fn feed_notifications(world: &World) -> usize {
    world.state.notifications.pending.iter().filter(|it| it.code == Some(Code::FeedStopped)).count()
}

#[test]
fn silence_pauses_after_each_host_and_the_end_names_what_was_accepted() {
    let mut world = start(silent_in_new_version, &request(CANARY));
    for (count, node) in (1..).zip(["node2", "node3", "node1"]) {
        world.until_state(RolloutState::Paused);
        world.restart_coordinator();
        world.steps(50);
        let why = world.until_waiting(Code::FeedStopped);
        assert_eq!((why.subject.as_str(), world.impact().urgent), (node, true));
        assert_eq!((world.granted().len(), feed_notifications(&world)), (count, count));
        world.follow_remedy(&why, ControlAction::Resume);
    }

    world.finish(RolloutState::Succeeded);
    assert_eq!(world.status().caveats.silent_feeds.len(), 3);
    assert!(world.impact().urgency.starts_with("It can wait"));
}

#[test]
fn a_feed_that_flows_again_before_the_resume_is_not_given_up() {
    let mut world = start(silent_in_new_version, &request(CANARY));
    world.until_state(RolloutState::Paused);
    world.tamper = flowing;
    world.steps(30);
    world.control(ControlAction::Resume);
    world.finish(RolloutState::Succeeded);
    assert_eq!(world.impact().urgency, "Nothing is to be done.");
}

#[test]
fn an_abort_blames_no_version_for_silence_and_gives_no_all_clear() {
    let mut world = start(silent_in_new_version, &request(CANARY));
    world.until_state(RolloutState::Paused);
    world.abort();
    assert_eq!((records(&world), world.impact().urgent), ((vec![], false), true));

    assert!(world.start_next(&request(CANARY)).ready);
    assert_eq!(world.status().caveats.silent_feeds.len(), 1);
}

#[test]
fn a_closing_market_an_override_and_a_repair_only_note_the_silence() {
    let mut closing = start(flowing, &request(CANARY));
    closing.until_at_work(2);
    closing.tamper = |facts| subscribe(facts, Silent);

    let overridden = start(silent_in_new_version, &overriding("subscriptions", request(CANARY)));

    let mut repair = start(flowing, &request(CANARY));
    fail_join(&mut repair, 2, Code::JoinFailed);
    repair.agents.get_mut(&host(2)).unwrap().fault = None;
    repair.abort();
    type_command(&mut repair, "grayfin rollout start trade --to FIXED_VERSION --host db2", FIX);
    repair.until_at_work(2);
    repair.tamper = silent_in_new_version;

    for mut world in [closing, overridden, repair] {
        world.finish(RolloutState::Succeeded);
        assert!(world.screen().now.contains("got no messages after a restart"));
    }
}

#[test]
fn a_feed_with_gaps_or_one_that_ends_in_a_pause_is_not_missed() {
    let bursts: fn(&mut HostFacts) =
        |it| subscribe(it, if is_upgraded(it) { Silent } else { Active });
    start(bursts, &request(CANARY)).finish(RolloutState::Succeeded);

    let mut world =
        start(flowing, &PlanRequest { pause_after: PauseAfter::First, ..request(CANARY) });
    world.until_state(RolloutState::Paused);
    world.tamper = |facts| subscribe(facts, if facts.host == host(2) { Silent } else { Steady });
    world.steps(30);
    world.control(ControlAction::Resume);
    world.finish(RolloutState::Succeeded);
    assert_eq!(feed_notifications(&world), 0);
}

#[test]
fn a_subscription_that_vanishes_after_its_soak_pauses_once() {
    for number in [3, 1] {
        let mut world = start(flowing, &request(CANARY));
        world.until_at_work(number);
        world.tamper = gone_on_db2;
        world.until_state(RolloutState::Paused);
        assert_eq!(world.granted().last(), Some(&host(number)));

        world.control(ControlAction::Resume);
        world.finish(RolloutState::Succeeded);
        assert!(world.screen().now.contains("given up: «node2/subscription/"));
        assert_eq!(feed_notifications(&world), 1);
    }
}

#[test]
fn a_subscription_is_present_if_it_has_moved_within_its_raft_group() {
    let within: fn(&mut HostFacts) =
        |it| subscribe_to(it, if is_upgraded(it) { "node3" } else { "node1" }, Steady);
    start(within, &request(CANARY)).finish(RolloutState::Succeeded);

    let outside: fn(&mut HostFacts) =
        |it| subscribe_to(it, if is_upgraded(it) { "node2" } else { "node1" }, Steady);
    let one_of_two: fn(&mut HostFacts) = |facts| {
        subscribe_to(facts, "node3", Steady);
        if !is_upgraded(facts) {
            subscribe_to(facts, "node1", Steady);
        }
    };
    for tamper in [outside, one_of_two] {
        start(tamper, &request(CANARY)).until_waiting(Code::MemoryLoss);
    }
}

#[test]
fn feeds_that_an_older_host_agent_cannot_judge_are_named_as_not_checked() {
    let without_flow: fn(&mut HostFacts) = |facts| {
        flowing(facts);
        facts.workload.as_mut().unwrap().subscriptions[0].flow = None;
    };
    let without_counters: fn(&mut HostFacts) = |facts| {
        flowing(facts);
        facts.workload = None;
    };
    for tamper in [without_flow, without_counters] {
        let mut world = start(tamper, &request(CANARY));
        world.finish(RolloutState::Succeeded);
        assert!(world.screen().now.contains("subscriptions` (an answer cannot be read"));
    }
}
