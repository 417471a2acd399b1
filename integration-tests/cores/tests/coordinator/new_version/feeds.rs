//! A feed that stops holds the rollout back, and halts it after ten minutes (S7). The order of hosts is db2, db3, db1.

use grayfin_coordinator_core::{
    Response,
    state::{commands::ControlAction, workload::LossKind},
    view::OpenWindow,
    ways_out,
};
use grayfin_types::{
    Code,
    host::{HostFacts, MemoryObject},
    ids::NodeRole,
    notifications::NotificationKind,
    plan::{PauseAfter, PlanRequest},
    reason::Observed,
    rollout::{HostPhase, RolloutState},
    subscriptions::{
        Flow::{self, Active, Quiet, Silent, Steady},
        FlowTracker, SubscriptionHealth, SubscriptionStatus, publisher_peers,
    },
    ways_out::WaysRequest,
    windows::Span,
};

use crate::{
    health::site::production_world,
    new_version::serving::CANARY,
    operators::printed_commands::overriding,
    repairs::{
        failures::{FIX, records},
        halts::fail_join,
    },
    scheduling::windows,
    support::{
        model::{OLD, cluster, host, version},
        typing::type_command,
        world::{World, request},
    },
};

#[test]
fn a_flow_is_steady_only_without_gaps_and_silent_after_half_a_minute() {
    let changes = |processed_at: fn(u64) -> u64| {
        let mut tracker = FlowTracker::default();
        let mut samples = Vec::from_iter(
            (0..60).map(|second| (second, tracker.record(processed_at(second), second * 1_000))),
        );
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
pub(super) fn subscribe_to(facts: &mut HostFacts, publisher: &str, flow: Flow) {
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
        unpersisted: None,
        is_persisted: None,
    });
    facts.workload.subscriptions.push(SubscriptionStatus {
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

pub(super) fn flowing(facts: &mut HostFacts) {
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

/// With the timings of production: a step is a second, and a soak a minute.
pub(super) fn start_night(tamper: fn(&mut HostFacts), pause_after: PauseAfter) -> World {
    let mut world = production_world(World::new(3));
    (world.tamper, world.checks_purity) = (tamper, false);
    world.steps(10);
    let request = PlanRequest { pause_after, soak_ms: Some(60_000), ..request(CANARY) };
    assert!(world.start(&request).ready);
    world
}

fn feed_notifications(world: &World) -> usize {
    world.state.notifications.pending.iter().filter(|it| it.code == Some(Code::FeedStopped)).count()
}

pub(super) fn until_soak_of(world: &mut World, number: usize) {
    world.until_phase(number, HostPhase::Recovering);
}

/// Nobody acts, and no feed is urgent. Only the end is notified.
pub(super) fn finish_unattended(world: &mut World) {
    world.until("the end", |it| {
        assert!(!it.impact().serves.contains("not everything works"));
        it.rollout_state() == Some(RolloutState::Succeeded)
    });
    let pending = &world.state.notifications.pending;
    assert!(pending.iter().all(|it| it.event == NotificationKind::Ended), "{pending:?}");
}

/// Returns the evidence of the halt.
fn until_feed_halt(world: &mut World) -> String {
    world.until_waiting(Code::FeedStopped);
    world.steps(570);
    assert_eq!(world.rollout_state(), Some(RolloutState::Running));
    assert!(!world.impact().urgent && world.state.notifications.pending.is_empty());

    world.steps(40);
    assert_eq!(world.rollout_state(), Some(RolloutState::Halted));
    assert!(world.impact().urgent && feed_notifications(world) == 1);
    world.until_halted().evidence
}

fn silent(facts: &mut HostFacts) {
    subscribe(facts, Silent);
}

fn flowing_on(number: usize, facts: &mut HostFacts) {
    subscribe(facts, if facts.host == host(number) { Steady } else { Silent });
}

#[test]
fn a_market_that_closes_in_any_soak_wakes_nobody_and_is_named() {
    let one_feed: fn(&mut HostFacts) = |facts| flowing_on(2, facts);
    for (open, number) in [(flowing as fn(&mut HostFacts), 2), (flowing, 1), (one_feed, 3)] {
        let mut world = start_night(open, PauseAfter::Never);
        until_soak_of(&mut world, number);
        world.steps(35);
        world.tamper = silent;
        finish_unattended(&mut world);
        assert!(world.screen().now.contains("as when a market closes"), "{}", world.screen().now);
    }
}

#[test]
fn a_market_that_closes_sooner_looks_like_a_dead_feed() {
    let mut world = start_night(flowing, PauseAfter::Never);
    until_soak_of(&mut world, 2);
    world.steps(15);
    world.tamper = silent;
    until_feed_halt(&mut world);
}

#[test]
fn a_publisher_that_fails_over_wakes_nobody() {
    let mut world = start_night(|facts| flowing_on(2, facts), PauseAfter::Never);
    world.until_at_work(2);
    world.tamper = |facts| flowing_on(3, facts);
    world.until_at_work(3);
    world.tamper = |facts| flowing_on(1, facts);
    world.until_at_work(1);
    world.tamper = |facts| flowing_on(2, facts);
    finish_unattended(&mut world);
    assert!(world.status().caveats.is_empty());
}

/// Its new node has had a gap in the last half minute, so the flow there is not steady yet.
#[test]
fn a_feed_that_has_just_moved_is_awaited_after_the_next_host() {
    let mut world = start_night(|facts| flowing_on(2, facts), PauseAfter::Never);
    world.until_at_work(2);
    world.tamper = |facts| subscribe(facts, if facts.host == host(3) { Active } else { Silent });
    world.until_at_work(3);
    world.tamper = silent;
    assert!(until_feed_halt(&mut world).contains("node3"));
}

#[test]
fn a_feed_that_has_moved_is_awaited_on_no_more_nodes_than_before() {
    let mut world = start_night(|facts| flowing_on(2, facts), PauseAfter::Never);
    world.until_at_work(2);
    world.tamper = |facts| subscribe(facts, if facts.host == host(2) { Silent } else { Active });
    world.until_at_work(3);
    world.tamper = |facts| flowing_on(2, facts);
    finish_unattended(&mut world);
}

#[test]
fn the_wait_between_two_bursts_ends_by_itself() {
    let mut world = start_night(flowing, PauseAfter::Never);
    world.until_at_work(2);
    world.tamper = silent;
    let why = world.until_waiting(Code::FeedStopped);
    assert!(why.evidence.contains("gets none now") && !world.impact().urgent);
    world.steps(200);
    assert_eq!(world.granted().len(), 1);

    world.tamper = flowing;
    finish_unattended(&mut world);
    assert!(world.status().caveats.is_empty());
}

#[test]
fn a_subscription_that_is_gone_in_a_pause_is_notified_once_after_ten_minutes() {
    let mut world = start_night(flowing, PauseAfter::First);
    world.until_state(RolloutState::Paused);
    for (gap_s, notifications) in [(60, 0), (2_000, 1)] {
        world.tamper = gone_on_db2;
        world.until_waiting(Code::FeedStopped);
        world.steps(gap_s);
        assert_eq!((feed_notifications(&world), world.impact().urgent), (notifications, false));
        world.tamper = flowing;
        world.steps(30);
    }

    // This resume ends the pause, and accepts nothing.
    world.tamper = gone_on_db2;
    world.until_waiting(Code::FeedStopped);
    world.control(ControlAction::Resume);
    world.steps(100);
    assert_eq!((world.granted().len(), world.status().caveats.is_empty()), (1, true));
    world.tamper = flowing;
    world.finish(RolloutState::Succeeded);
    assert!(world.status().caveats.is_empty());
}

#[test]
fn a_subscription_that_is_gone_between_two_windows_halts_nothing() {
    for (gap_s, notifications) in [(5, 0), (1_500, 1)] {
        let mut world = start_night(flowing, PauseAfter::Never);
        until_soak_of(&mut world, 2);
        windows::freeze(&mut world);
        let tomorrow = Span { from_ms: world.view.fleet.wall_ms + 86_400_000, until_ms: u64::MAX };
        windows::tell(&mut world, vec![OpenWindow { span: tomorrow, begins: String::new() }]);
        world.until_waiting(Code::WindowClosed);

        world.tamper = gone_on_db2;
        world.steps(gap_s);
        assert_eq!((feed_notifications(&world), world.impact().urgent), (notifications, false));
        assert!(matches!(world.control(ControlAction::Resume), Response::Refused { .. }));

        // The ten minutes of the stop begin with the window.
        let span = Span { from_ms: 0, until_ms: u64::MAX };
        windows::tell(&mut world, vec![OpenWindow { span, begins: String::new() }]);
        world.steps(60);
        world.tamper = flowing;
        world.finish(RolloutState::Succeeded);
        assert_eq!((world.halts(), world.status().caveats.is_empty()), (0, true));
    }
}

#[test]
fn a_subscription_that_has_lived_through_no_restart_may_end() {
    let with_analyst: fn(&mut HostFacts) = |facts| {
        if facts.host == host(1) {
            subscribe_to(facts, "node2", Steady);
        }
    };
    let mut world = start_night(|_| {}, PauseAfter::Never);
    until_soak_of(&mut world, 2);
    world.tamper = with_analyst;
    world.until_at_work(3);
    world.tamper = |_| {};
    finish_unattended(&mut world);
}

#[test]
fn feeds_that_die_with_another_host_halt_and_all_are_named() {
    let two_feeds: fn(&mut HostFacts) = |facts| {
        if facts.host != host(2) {
            flowing(facts);
        }
    };
    let two_dead_feeds: fn(&mut HostFacts) = |facts| {
        if facts.host != host(2) {
            silent(facts);
        }
    };
    for (before, after, nodes) in [
        (two_feeds, two_dead_feeds, &["node1", "node3"][..]),
        (flowing, silent, &["node1", "node2", "node3"]),
        (flowing, silent_in_new_version, &["node2"]),
    ] {
        let mut world = start_night(before, PauseAfter::Never);
        world.until_at_work(2);
        world.tamper = after;
        let evidence = until_feed_halt(&mut world);
        let named = ["node1", "node2", "node3"].into_iter().filter(|it| evidence.contains(it));
        assert_eq!(Vec::from_iter(named), nodes, "{evidence}");

        world.abort();
        assert_eq!((records(&world), world.impact().urgent), ((vec![], false), true));
    }
}

#[test]
fn a_resume_accepts_the_loss_in_its_wait_and_in_its_halt() {
    let mut world = start_night(silent_in_new_version, PauseAfter::Never);
    until_feed_halt(&mut world);
    world.restart_coordinator();
    world.steps(50);
    let why = world.until_halted();
    world.follow_remedy(&why, ControlAction::Resume);

    for (number, node) in [(3, "node3"), (1, "node1")] {
        world.until_at_work(number);
        let why = world.until_waiting(Code::FeedStopped);
        assert_eq!(why.subject, node);
        world.follow_remedy(&why, ControlAction::Resume);
    }
    world.finish(RolloutState::Succeeded);
    assert_eq!(world.status().caveats.silent_feeds.len(), 3);
    assert!(world.impact().urgency.starts_with("It can wait"));
}

#[test]
fn a_feed_that_flows_again_before_the_resume_is_not_given_up() {
    let mut world = start_night(silent_in_new_version, PauseAfter::Never);
    let recommended = |world: &World| {
        let request = WaysRequest::new(cluster());
        ways_out::find(&world.state, &world.view, &request, world.now_ms).unwrap().recommended
    };
    until_feed_halt(&mut world);
    assert_eq!(recommended(&world), None, "to continue would give the feed up");

    world.tamper = flowing;
    world.steps(30);
    assert!(recommended(&world).is_some());
    world.control(ControlAction::Resume);
    world.finish(RolloutState::Succeeded);
    assert_eq!(world.impact().urgency, "Nothing is to be done.");
}

#[test]
fn a_pause_in_the_wait_accepts_nothing_and_a_new_leader_keeps_the_time() {
    let mut world = start_night(silent_in_new_version, PauseAfter::Never);
    world.until_waiting(Code::FeedStopped);
    world.control(ControlAction::Pause);
    world.steps(30);
    world.control(ControlAction::Resume);
    world.until_waiting(Code::FeedStopped);
    world.steps(500);
    assert!(world.status().caveats.is_empty());

    world.restart_coordinator();
    world.steps(300);
    assert_eq!(world.rollout_state(), Some(RolloutState::Halted));
}

#[test]
fn a_pause_that_the_previous_release_made_for_a_feed_stays_urgent_until_its_resume() {
    let mut world = start_night(flowing, PauseAfter::First);
    world.until_state(RolloutState::Paused);
    world.tamper = silent_in_new_version;
    world.steps(10);
    let name = "node2/subscription/db:1:node2/trades/save".to_owned();
    let rollout = world.state.rollouts.get_mut(&world.id).unwrap();
    rollout.pending_losses.insert(name.clone(), LossKind::Silent);
    world.steps(30);
    assert!(world.impact().urgent);

    world.control(ControlAction::Resume);
    assert_eq!(world.status().caveats.silent_feeds, [name].into());
}

#[test]
fn the_soak_after_an_abort_counts_the_feed_on_all_nodes_again() {
    let mut world = start_night(silent_in_new_version, PauseAfter::Never);
    world.until_waiting(Code::FeedStopped);
    world.abort();

    assert!(world.start_next(&request(CANARY)).ready);
    assert_eq!(world.until_waiting(Code::FeedStopped).subject, "node2");
    world.tamper = flowing;
    world.finish(RolloutState::Succeeded);
    assert!(world.status().caveats.is_empty());
}

#[test]
fn an_override_and_a_repair_only_note_the_silence() {
    let [feeds, subscriptions] = ["feeds", "subscriptions"]
        .map(|check| start(silent_in_new_version, &overriding(check, request(CANARY))));

    let mut repair = start(flowing, &request(CANARY));
    fail_join(&mut repair, 2, Code::JoinFailed);
    repair.agents.get_mut(&host(2)).unwrap().fault = None;
    repair.abort();
    type_command(&mut repair, "grayfin rollout start trade --to FIXED_VERSION --host db2", FIX);
    repair.until_at_work(2);
    repair.tamper = silent_in_new_version;

    for mut world in [feeds, subscriptions, repair] {
        world.finish(RolloutState::Succeeded);
        assert!(world.screen().now.contains("got no messages after a restart"));
    }
}

#[test]
fn the_override_of_feeds_keeps_the_check_of_failing_handlers() {
    let failing: fn(&mut HostFacts) = |facts| {
        flowing(facts);
        if is_upgraded(facts) {
            facts.workload.subscriptions[0].health = SubscriptionHealth::Failing;
        }
    };
    let mut world = start(failing, &overriding("feeds", request(CANARY)));
    world.until_waiting(Code::SubscriptionFails);
    assert!(world.impact().urgent);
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
fn a_subscription_that_vanishes_after_its_soak_holds_the_next_one_back() {
    for number in [3, 1] {
        let mut world = start_night(flowing, PauseAfter::Never);
        world.until_at_work(number);
        world.tamper = gone_on_db2;
        assert!(until_feed_halt(&mut world).contains("node2/subscription/"));
        assert_eq!(world.granted().last(), Some(&host(number)));

        world.control(ControlAction::Resume);
        world.finish(RolloutState::Succeeded);
        assert!(world.screen().now.contains("given up: «node2/subscription/"));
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
fn feeds_whose_counters_cannot_be_read_are_named_as_not_checked() {
    let without_flow: fn(&mut HostFacts) = |facts| {
        flowing(facts);
        facts.workload.subscriptions[0].flow = None;
    };
    let without_counters: fn(&mut HostFacts) = |facts| {
        flowing(facts);
        facts.workload.subscriptions.clear();
        facts
            .workload
            .unread_subscriptions
            .extend(facts.nodes.iter().map(|it| it.spec.alias.clone()));
    };
    for tamper in [without_flow, without_counters] {
        let mut world = start(tamper, &request(CANARY));
        world.finish(RolloutState::Succeeded);
        assert!(world.screen().now.contains("subscriptions` (an answer cannot be read"));
    }
}
