//! The way `isolate` takes a failing node out until a repair. The order of hosts is db2, db3, db1.

use grayfin_coordinator_core::gates::failures;
use grayfin_types::{
    Code,
    consent::Consent,
    plan::{PlanRequest, RecoveryPolicy},
    reason::{Observed, Reason},
    rollout::{HostPhase, RolloutState},
    step::Step,
    ways_out::{Goal, WayKind, WayStep},
};

use crate::{
    new_version::serving::{CANARY, behave, new_fails, started},
    preflight::expected_back::ways,
    repairs::{
        failures::{FIX, records},
        ways_out::way,
    },
    support::{
        model::{NEW, alias, cluster, host},
        probes::FAST,
        typing::type_command,
        world::{World, request},
    },
};

fn halted_by_queries() -> World {
    let mut world = started(&request(CANARY), new_fails);
    world.until_halted();
    world
}

fn halted_by_writes() -> World {
    let mut world = started(&request(CANARY), |_| FAST);
    world.until_phase(2, HostPhase::Recovering);
    world.writes.refusing = vec![alias("node2")];
    world.until_halted();
    world
}

/// Types the printed commands of a way, and waits for the end of each.
fn take(world: &mut World, kind: WayKind) {
    for command in way(world, kind).unwrap().commands {
        assert_eq!(type_command(world, &command, FIX), [], "{command}");
        world.until("its end", |it| it.rollout_state().is_some_and(RolloutState::is_final));
    }
}

fn down_nodes(world: &World) -> Vec<&str> {
    world.model.nodes.iter().filter(|it| !it.up).map(|it| it.spec.alias.as_str()).collect()
}

#[test]
fn only_the_failing_node_is_stopped_and_a_fix_starts_it_again() {
    for mut world in [halted_by_queries(), halted_by_writes()] {
        world.model.restart_interval_s = Observed::Known(0);
        world.model.nodes.iter_mut().for_each(|node| node.interval_s = None);
        world.steps(10);
        let menu = ways(&world);
        let first = menu.leading_way().unwrap_or_else(|| panic!("{menu:#?}"));
        assert!(first.title.contains("`node2`") && first.title.contains("one copy fewer"));
        assert_eq!(menu.recommended, Some(Goal::OtherVersion));

        take(&mut world, WayKind::Isolate);
        assert_eq!(world.rollout_state(), Some(RolloutState::Succeeded));
        assert_eq!(world.screen().now, "done; down until a repair: `node2`");
        world.steps(600);
        assert_eq!((down_nodes(&world), records(&world)), (vec!["node2"], (vec![host(2)], true)));
        assert!(world.state.is_left_down(&menu.cluster, &host(2)) && !world.impact().urgent);
        assert!(way(&world, WayKind::Isolate).is_none());

        let other =
            PlanRequest { target: String::new(), restart: Some(vec![host(3)]), ..request(CANARY) };
        let refusals = failures(&world.start_next(&other).findings);
        assert!(refusals.iter().any(|why| why.code == Code::HostLeftDown), "{refusals:?}");

        behave(&mut world, |_| FAST);
        world.writes.refusing.clear();
        take(&mut world, WayKind::Fix);
        take(&mut world, WayKind::Finish);
        assert_eq!((down_nodes(&world), records(&world).0), (vec![], vec![]));
    }
}

#[test]
fn the_alarm_for_a_failing_node_ends_with_its_isolation() {
    for mut world in [halted_by_queries(), halted_by_writes()] {
        world.until("an alarm", |it| !it.state.alarms.is_empty());
        world.abort();
        world.steps(10);
        let command = &way(&world, WayKind::Isolate).unwrap().commands[0];
        assert_eq!(type_command(&mut world, command, FIX), []);
        world.until("the stop", |it| {
            let agent = &it.agents[&host(2)];
            let has_begun = agent.lock.as_ref().is_some_and(|lock| lock.has_begun(Step::Quiesce));
            has_begun && agent.open_token().is_some()
        });

        // The lock ends before any report shows the exit.
        let look_ms = std::mem::replace(&mut world.look_ms, 60_000);
        world.until("the lock's end", |it| it.held().is_none());
        world.look_ms = look_ms;
        world.steps(600);
        assert_eq!(world.screen().now, "done; down until a repair: `node2`");
        assert!(!world.impact().urgent, "{:?}", world.state.alarms);
    }
}

#[test]
fn the_dolphindb_agent_goes_too_where_controllers_restart_nodes() {
    let mut world = halted_by_queries();
    world.model.restart_interval_s = Observed::Known(30);
    world.model.nodes.iter_mut().for_each(|node| node.interval_s = None);
    world.steps(10);
    assert!(way(&world, WayKind::Isolate).unwrap().notes[0].contains("`agent2` is stopped too"));
    take(&mut world, WayKind::Isolate);
    let mut down = down_nodes(&world);
    down.sort_unstable();
    assert_eq!(down, ["agent2", "node2"]);
}

#[test]
fn a_node_that_the_cluster_needs_is_not_isolated() {
    let mut last_copy = halted_by_queries();
    last_copy.model.set_up(&alias("node3"), false, last_copy.now_ms);
    let mut last_serving = halted_by_queries();
    behave(&mut last_serving, |_| None);

    for mut world in [last_copy, last_serving] {
        world.steps(300);
        let menu = ways(&world);
        assert!(menu.leading_way().is_none());
        assert_ne!(menu.way(WayKind::Isolate).unwrap().blockers, []);
    }
}

#[test]
fn a_request_for_a_controller_or_a_healthy_host_is_refused() {
    let mut world = halted_by_queries();
    world.abort();
    let steps = ways(&world).way(WayKind::Isolate).unwrap().steps.clone();
    let [WayStep::Start(valid)] = &steps[..] else { panic!("{steps:?}") };
    for (number, node) in [(2, "ctl2"), (3, "node3"), (2, "node3")] {
        let (restart, isolate) = (Some(vec![host(number)]), vec![alias(node)]);
        let request = PlanRequest { restart, isolate, ..(**valid).clone() };
        assert_eq!(
            failures(&world.start_next(&request).findings)[0].code,
            Code::BadRequest,
            "{node}"
        );
    }
}

/// DolphinDB copies the chunks of a node that stays down, and the other hosts have no room for them.
fn crowd(world: &mut World) {
    (world.model.crowded, world.model.recovery_wait_ms) = (true, 60_000);
    world.steps(30);
}

#[test]
fn an_isolation_needs_room_for_the_recovery_or_a_consent() {
    let mut world = halted_by_writes();
    assert_eq!(way(&world, WayKind::Isolate).unwrap().risks, []);
    crowd(&mut world);
    let isolation = way(&world, WayKind::Isolate).unwrap();
    assert_eq!(isolation.blockers, []);
    assert!(isolation.risks.iter().map(|it| &it.consent).eq([&Consent::DiskRisk]), "{isolation:?}");
    assert!(isolation.commands.last().unwrap().ends_with("--way isolate --accept-disk-risk"));

    world.abort();
    let steps = ways(&world).way(WayKind::Isolate).unwrap().steps.clone();
    let [WayStep::Start(accepted)] = &steps[..] else { panic!("{steps:?}") };
    for recovery in [None, Some(RecoveryPolicy::Suspend)] {
        let request = PlanRequest { overrides: Vec::new(), recovery, ..(**accepted).clone() };
        let [why] = failures(&world.plan(&request).findings).try_into().unwrap();
        assert!(why.code == Code::RecoveryWait && why.remedy.contains("--accept-disk-risk"));
    }
    take(&mut world, WayKind::Isolate);
    assert_eq!(world.rollout_state(), Some(RolloutState::Succeeded));
}

fn with_isolated_compute_node() -> World {
    let mut world = World::new(3);
    world.model.add_compute_node(2);
    world.model.restart_interval_s = Observed::Known(30);
    world.look_around(NEW);
    behave(&mut world, |it| if it.spec.alias == alias("compute2") { new_fails(it) } else { FAST });
    assert!(world.start(&request(CANARY)).ready);
    world.until("an alarm", |it| !it.state.alarms.is_empty());
    crowd(&mut world);

    // It has no chunks.
    assert_eq!(way(&world, WayKind::Isolate).unwrap().risks, []);
    take(&mut world, WayKind::Isolate);
    assert!(down_nodes(&world).contains(&"agent2") && down_nodes(&world).len() == 2);
    world
}

#[test]
fn each_node_that_is_lost_after_an_isolation_raises_a_new_alarm() {
    for delay_ms in [0, 39_000, 100_000] {
        let mut world = with_isolated_compute_node();
        let isolated_ms = world.now_ms;
        world.until("the delay", |it| it.now_ms >= isolated_ms + delay_ms);

        for node in ["node2", "ctl2"] {
            let (sent, lost_ms) = (world.state.notifications.pending.len(), world.now_ms);
            world.model.set_up(&alias(node), false, lost_ms);
            world.until("a minute", |it| it.now_ms >= lost_ms + 60_000);
            let texts = world.state.notifications.pending.iter().skip(sent).map(|it| &it.text);
            let calls = Vec::from_iter(texts.filter(|it| it.contains("needs you now")));
            assert!(calls.len() == 1 && calls[0].contains(node), "{delay_ms} {node}: {calls:?}");
        }
    }
}

#[test]
fn no_remedy_needs_the_dolphindb_agent_that_an_isolation_has_stopped() {
    let mut world = with_isolated_compute_node();
    world.model.set_up(&alias("node2"), false, world.now_ms);
    let is_about_node = |why: &&Reason| why.is_about(&alias("node2"));
    world.until("an alarm", |it| {
        it.state.alarm_reasons(&cluster()).iter().any(|it| is_about_node(&it))
    });
    let why = world.state.alarm_reasons(&cluster()).iter().find(is_about_node).unwrap();
    assert!(why.remedy.contains("`grayfin rollout repair trade`"), "{why:?}");
    assert!(!format!("{:?}", world.status()).contains("startDataNode"));

    behave(&mut world, |_| FAST);
    take(&mut world, WayKind::Fix);
    assert_eq!(down_nodes(&world), [""; 0]);
}
