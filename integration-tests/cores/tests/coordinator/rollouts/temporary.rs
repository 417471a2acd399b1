//! Temporary settings of DolphinDB's controllers: each host agent sets and restores its own (S10).

use grayfin_coordinator_core::{
    Cmd, Response, State, View, restore,
    state::commands::ControlAction,
    status_view::{hosts::explain, lists},
};
use grayfin_types::{
    Code, Incarnation,
    events::EventBody,
    host_sequence::{Report, ReportKind, node_state},
    plan::{CanarySpec, RecoveryPolicy},
    reason::{Observed, Reason},
    rollout::{HostPhase, RolloutState},
    step::Step,
    temporary_settings::TemporarySetting,
};

use crate::support::{
    agent::Fault,
    model::{alias, cluster, host},
    world::{World, hasher, request},
};

/// A world in which recovery is suspended for each host, and the site's restart interval is 60 s.
fn world_with_suspended_recovery() -> World {
    let mut world = World::new(3);
    world.model.restart_interval_s = Observed::Known(60);
    let mut message = request(CanarySpec::Off);
    message.recovery = Some(RecoveryPolicy::Suspend);
    let answer = world.start(&message);
    assert!(answer.ready, "{:#?}", answer.findings);
    world
}

fn down(world: &mut World) {
    world.until("db2 is down", |w| w.model.of_host(&host(2)).all(|n| !n.up));
}

fn is_restored(world: &World) -> bool {
    world.state.requested_settings(&cluster()).changes.is_empty()
        && world.model.changed().is_empty()
}

fn all(world: &mut World, cannot_reach: bool) {
    world.agents.values_mut().for_each(|agent| agent.cannot_reach = cannot_reach);
}

/// What a rollout waits for because of them, in the words of `explain`.
fn open(world: &World) -> Vec<Reason> {
    let explained = explain(&world.state, &world.view, &world.id, world.now_ms).unwrap();
    explained.waiting.into_iter().filter(|why| why.code == Code::SettingsPending).collect()
}

#[test]
fn temporary_settings_are_applied_before_a_lock_and_restored_when_its_host_is_done() {
    let mut world = world_with_suspended_recovery();
    down(&mut world);
    assert_eq!(world.model.changed(), ["ctl1", "ctl3"]);
    world.finish(RolloutState::Succeeded);
    let words = |body: &EventBody| match body {
        EventBody::Debt { debt, state, .. } => Some(format!("{debt} {state}")),
        EventBody::Granted { host, .. } => Some(format!("granted {host}")),
        EventBody::HostVerified { host, .. } => Some(format!("verified {host}")),
        _ => None,
    };
    let story: Vec<String> = world.bodies().filter_map(words).collect();
    let of_host = |host: &str| {
        let both = |state: &str| [format!("1 {state}"), format!("2 {state}")];
        let granted = [both("recorded"), both("in force")].concat().into_iter();
        let done = [format!("granted {host}")].into_iter().chain(both("paid"));
        granted.chain(done).chain([format!("verified {host}")]).collect::<Vec<_>>()
    };
    assert_eq!(story, ["db2", "db3", "db1"].map(of_host).concat());
    assert!(is_restored(&world));
}

#[test]
fn the_events_name_a_controller_that_goes_without_a_setting() {
    let mut world = world_with_suspended_recovery();
    world.agents.get_mut(&host(3)).unwrap().unsupported = Some(TemporarySetting::SuspendedRecovery);
    down(&mut world);
    let words = |body: &EventBody| match body {
        EventBody::Debt { debt, state, detail, .. } if state != "recorded" => {
            Some(format!("{debt} {state}: {detail}"))
        }
        _ => None,
    };
    assert_eq!(
        world.bodies().filter_map(words).collect::<Vec<_>>(),
        ["1 skipped: it is not supported by `ctl3`", "2 in force: every controller has it"]
    );
    world.finish(RolloutState::Succeeded);
    assert!(is_restored(&world));
}

#[test]
fn a_coordinator_that_dies_at_any_moment_leaves_nothing_behind() {
    for at in (1..300).step_by(23) {
        let mut world = world_with_suspended_recovery();
        world.steps(at);
        world.restart_coordinator();
        world.finish(RolloutState::Succeeded);
        assert!(is_restored(&world), "restart after {at} steps");
    }
}

#[test]
fn a_host_is_not_held_before_every_agent_has_confirmed_and_each_missing_one_is_named() {
    let mut world = world_with_suspended_recovery();
    world.agents.get_mut(&host(3)).unwrap().cannot_reach = true;
    world.steps(200);
    assert!(world.granted().is_empty());
    let open = open(&world);
    let [why] = open.as_slice() else { panic!("{open:#?}") };
    assert_eq!(why.subject, "ctl3");
    assert!(why.evidence.contains("`ctl3` is not reached"), "{why:?}");
    for way in
        ["resumeRecovery()", "setDatanodeRestartInterval(60)", "host declare-dead db3 --token "]
    {
        assert!(why.remedy.contains(way), "{way}: {why:?}");
    }
    assert!(lists::lock_statuses(&world.state)[0].debts[0].starts_with("recovery is suspended"));
    all(&mut world, false);
    world.finish(RolloutState::Succeeded);
}

#[test]
fn a_host_is_held_also_when_a_controller_is_reached_only_after_hours() {
    let mut world = world_with_suspended_recovery();
    world.agents.get_mut(&host(3)).unwrap().cannot_reach = true;
    world.until("they are asked for", |w| w.state.requested_settings(&cluster()).lock.is_some());
    world.steps(50);
    world.now_ms += 10_000_000;
    world.steps(50);
    assert!(world.granted().is_empty());
    all(&mut world, false);
    world.finish(RolloutState::Succeeded);
}

/// A controller is restarted between the grant and the first go, and has forgotten them.
#[test]
fn no_node_stops_until_a_restarted_controller_has_its_temporary_settings_again() {
    let mut world = world_with_suspended_recovery();
    world.until("db2 is granted", |w| !w.granted().is_empty());
    all(&mut world, true);
    let now_ms = world.now_ms;
    for up in [false, true] {
        world.model.set_up(&alias("ctl3"), up, now_ms);
    }
    world.until("it is queued again", |w| w.phase(2) == HostPhase::Granting);
    world.steps(200);
    let run = world.state.rollouts[&world.id].host(&host(2)).unwrap();
    assert!(!run.is_disturbed() && run.last_go.is_none(), "it went down unprotected");
    all(&mut world, false);
    world.finish(RolloutState::Succeeded);
}

#[test]
fn no_next_host_and_no_success_while_one_controller_is_not_restored() {
    let mut world = world_with_suspended_recovery();
    down(&mut world);
    world.agents.get_mut(&host(3)).unwrap().cannot_reach = true;
    world.steps(600);
    assert_eq!(world.granted(), [host(2)]);
    assert_eq!(world.model.changed(), ["ctl3"]);
    assert_eq!(world.phase(2), HostPhase::Recovering, "it is done too early");
    let open = open(&world);
    assert!(
        open.iter().any(|why| why.subject == "ctl3" && why.evidence.contains("restored")),
        "{open:#?}"
    );
    all(&mut world, false);
    world.finish(RolloutState::Succeeded);
    assert!(is_restored(&world));
}

/// A machine is restarted after recovery was suspended for another host and before that one is held.
#[test]
fn recovery_is_not_kept_from_what_the_next_host_waits_for() {
    let mut world = world_with_suspended_recovery();
    all(&mut world, true);
    world.until("it is to be suspended", |w| w.state.requested_settings(&cluster()).lock.is_some());
    world.model.recovery_tasks = 1;
    all(&mut world, false);
    world.until("it may run again", is_restored);
    assert!(world.granted().is_empty());
    world.model.recovery_tasks = 0;
    world.finish(RolloutState::Succeeded);
}

#[test]
fn temporary_settings_stay_until_a_failed_host_is_up_or_a_timeout_passes() {
    let mut world = world_with_suspended_recovery();
    world.agents.get_mut(&host(2)).unwrap().fault = Some(Fault::Fail(Step::Start));
    world.until_state(RolloutState::Halted);
    world.steps(50);
    assert!(!is_restored(&world));
    assert!(!open(&world).is_empty());
    // Nobody comes for longer than all its steps may take.
    world.now_ms += 10_000_000;
    world.until("they are restored all the same", is_restored);
    world.steps(50);
    assert!(is_restored(&world), "made again for nobody");
    assert_eq!(world.held(), Some(host(2)));
    world.agents.get_mut(&host(2)).unwrap().fault = None;
    assert_eq!(world.control(ControlAction::Retry), Response::Done);
    world.finish(RolloutState::Succeeded);
    assert!(is_restored(&world));
}

/// Its nodes run, and only their version is wrong. Until somebody comes, its replicas catch up.
#[test]
fn temporary_settings_are_restored_once_a_failed_host_runs_again() {
    let mut world = world_with_suspended_recovery();
    world.agents.get_mut(&host(2)).unwrap().fault = Some(Fault::Fail(Step::Join));
    world.until_state(RolloutState::Halted);
    assert!(world.model.of_host(&host(2)).all(|node| node.up));
    world.until("they are restored", is_restored);
    assert_eq!(world.held(), Some(host(2)));
    world.agents.get_mut(&host(2)).unwrap().fault = None;
    assert_eq!(world.control(ControlAction::Retry), Response::Done);
    world.finish(RolloutState::Succeeded);
    assert!(is_restored(&world));
}

/// The vendor recommends a startup script that waits until every chunk is complete.
#[test]
fn recovery_resumes_while_a_startup_script_runs_and_is_suspended_again_after_an_exit() {
    let mut world = world_with_suspended_recovery();
    world.until("db2 joins", |w| w.phase(2) == HostPhase::Working { step: Step::Join });
    world.agents.get_mut(&host(2)).unwrap().stalls = true;
    world.until("they are restored", is_restored);

    world.model.set_up(&alias("node2"), false, world.now_ms);
    world.until("they are applied again", |w| w.model.changed().len() == 3);
    world.model.set_up(&alias("node2"), true, world.now_ms);
    world.until("they are restored again", is_restored);

    world.agents.get_mut(&host(2)).unwrap().stalls = false;
    world.finish(RolloutState::Succeeded);
}

#[test]
fn recovery_resumes_once_an_undo_has_started_the_nodes() {
    let mut world = world_with_suspended_recovery();
    world.agents.get_mut(&host(2)).unwrap().fault = Some(Fault::Undo(Step::Backup));
    down(&mut world);
    world.until("the undo", |w| w.phase(2) == HostPhase::Working { step: Step::Quiesce });
    world.agents.get_mut(&host(2)).unwrap().stalls = true;
    world.model.start_host(&host(2), world.now_ms);
    world.steps(50);
    assert!(!is_restored(&world), "a node that answers may still be shutting down");

    let last_report = world.agents[&host(2)].reports_after(0).pop().unwrap();
    let kind = ReportKind::Node { alias: alias("node2"), state: node_state::READY.to_owned() };
    world.apply(Cmd::Reported { report: Report { kind, position: 0, ..last_report } });
    world.until("they are restored", is_restored);

    let agent = world.agents.get_mut(&host(2)).unwrap();
    (agent.stalls, agent.fault) = (false, None);
    world.until_state(RolloutState::Halted);
    assert_eq!(world.control(ControlAction::Retry), Response::Done);
    down(&mut world);
    assert_eq!(world.model.changed(), ["ctl1", "ctl3"]);
    world.finish(RolloutState::Succeeded);
}

/// Its controller still runs, and nobody came for so long that they were given up.
#[test]
fn a_failed_host_stops_no_further_node_until_temporary_settings_are_reapplied() {
    let mut world = world_with_suspended_recovery();
    world.agents.get_mut(&host(2)).unwrap().fault = Some(Fault::Fail(Step::Stop));
    world.until_state(RolloutState::Halted);
    world.now_ms += 10_000_000;
    world.until("they are given up", is_restored);
    let permits = |w: &World| {
        w.bodies().filter(|body| matches!(body, EventBody::Permit { allowed: true, .. })).count()
    };
    let before = permits(&world);
    all(&mut world, true);
    world.agents.get_mut(&host(2)).unwrap().fault = None;
    assert_eq!(world.control(ControlAction::Retry), Response::Done);
    world.until("it is queued again", |w| w.phase(2) == HostPhase::Granting);
    world.steps(200);
    assert_eq!(permits(&world), before, "it went down unprotected");
    all(&mut world, false);
    world.finish(RolloutState::Succeeded);
}

/// They would be filled by its replicas, and their data nodes end.
#[test]
fn recovery_stays_suspended_while_the_others_have_no_room_for_a_failed_host() {
    let mut world = world_with_suspended_recovery();
    world.model.crowded = true;
    world.agents.get_mut(&host(2)).unwrap().fault = Some(Fault::Fail(Step::Start));
    world.until_state(RolloutState::Halted);
    world.now_ms += 10_000_000;
    world.steps(200);
    assert!(!is_restored(&world));
    world.model.crowded = false;
    world.until("they are restored when somebody has made room", is_restored);
}

#[test]
fn an_abort_and_a_break_restore_what_is_changed() {
    let mut world = world_with_suspended_recovery();
    down(&mut world);
    assert_eq!(world.control(ControlAction::Abort), Response::Done);
    world.finish(RolloutState::Aborted);
    assert!(is_restored(&world));

    let mut world = world_with_suspended_recovery();
    down(&mut world);
    let token = world.token();
    assert_eq!(world.control(ControlAction::BreakLock { token }), Response::Done);
    world.until("they are restored after the end", is_restored);
}

/// It is known by what each controller says of itself, not by what the leading one says.
#[test]
fn a_restart_interval_that_is_off_or_cannot_be_read_is_left_alone() {
    for seen in [Observed::Known(0), Observed::Unknown("not asked".to_owned())] {
        let mut world = World::new(3);
        world.model.restart_interval_s = seen;
        assert!(world.start(&request(CanarySpec::Off)).ready);
        world.finish(RolloutState::Succeeded);
        assert!(world.state.temporary.is_empty());
    }
}

/// The agent of db3 dies for good while its controller has them.
#[test]
fn a_dead_agents_controller_is_waited_for_until_its_host_is_declared_dead() {
    let mut world = world_with_suspended_recovery();
    down(&mut world);
    world.disconnect(&host(3));
    assert_eq!(world.control(ControlAction::Abort), Response::Done);
    world.steps(600);
    assert_eq!(world.rollout_state(), Some(RolloutState::Aborting));
    let open = open(&world);
    let [why] = open.as_slice() else { panic!("{open:#?}") };
    assert_eq!(why.subject, "ctl3");
    assert!(
        why.evidence.contains("not connected") && why.remedy.contains("declare-dead db3"),
        "{why:?}"
    );
    let token = world.state.last_token;
    let attested = world.control(ControlAction::AttestPoweredOff {
        host: host(3),
        token,
        nodes: std::collections::BTreeMap::new(),
    });
    assert_eq!(attested, Response::Done);
    world.finish(RolloutState::Aborted);
}

#[test]
fn coordinators_that_were_put_back_take_over_what_host_agents_know() {
    let mut world = world_with_suspended_recovery();
    let before = world.state.clone();
    down(&mut world);
    let known = world.state.requested_settings(&cluster()).version;
    assert!(known > before.requested_settings(&cluster()).version);
    (world.state, world.view) = (before, View::default());
    let (raised, now_ms) = (Incarnation(world.state.incarnation.0 + 1), world.now_ms);
    restore(&mut world.state, raised, "ann did `restore`", now_ms, &hasher);
    world.restart_coordinator();
    world.until("every agent was told a newer version", |w| {
        w.agents.values().all(|agent| agent.asked.version > known)
    });
    world.until("they are restored", |w| w.model.changed().is_empty());
}

/// What `d94d4b6` stored while a host was down: one host agent had changed every controller, and was told to do it
/// again for another leader.
#[test]
fn temporary_settings_stored_by_older_coordinators_are_restored() {
    let stored = include_str!("../../stored-debts.json");
    let mut world = World::new(3);
    world.state = grayfin_coordinator_core::migrate(serde_json::from_str(stored).unwrap()).unwrap();
    world.view = View::default();
    let asked = world.state.requested_settings(&cluster());
    assert_eq!(asked.lock, Some(world.token()), "the host that is down keeps them");
    let interval = TemporarySetting::RestartInterval { original_s: 60 };
    assert_eq!(asked.changes, [TemporarySetting::SuspendedRecovery, interval]);
    let outboxes = world.state.hosts.values().flat_map(|host| host.outboxes.values());
    assert!(outboxes.into_iter().all(|outbox| outbox.pending.is_empty()), "nobody takes them");
    let again = serde_json::to_string(&world.state).unwrap();
    assert_eq!(serde_json::from_str::<State>(&again).unwrap(), world.state);

    world.model.restart_interval_s = Observed::Known(60);
    for number in 1..=3 {
        let controller = world.model.controller(&host(number)).unwrap();
        (controller.suspended, controller.interval_s) = (true, Some(0));
        world.agents.get_mut(&host(number)).unwrap().position = 1_000;
    }
    world.restart_coordinator();
    let token = world.token();
    assert_eq!(world.control(ControlAction::BreakLock { token }), Response::Done);
    world.until("every controller is restored", is_restored);
}

/// DolphinDB has kept copies that it queued while a host was down. Grayfin tells it, and neither cancels them nor holds them
/// back: they may be real repairs.
#[test]
fn the_number_of_pending_replica_copies_is_reported_before_recovery_resumes() {
    let mut world = world_with_suspended_recovery();
    down(&mut world);
    world.model.recovery_tasks = 9;
    // Those to the host itself bring it up to date.
    world.model.copies_to = vec![(alias("node2"), 2), (alias("node3"), 7)];
    world.until("recovery continues", |w| w.state.requested_settings(&cluster()).lock.is_none());
    let told = |body: &EventBody| match body {
        EventBody::Debt { debt: 1, state, detail, .. } if state == "ends" => Some(detail.clone()),
        _ => None,
    };
    let told: Vec<String> = world.bodies().filter_map(told).collect();
    assert!(told.len() == 1 && told[0].starts_with("7 copies of chunks"), "{told:?}");
    world.until("it waits for them", |w| {
        let waiting = &w.state.rollouts[&w.id].waiting;
        waiting.iter().any(|why| {
            why.code == Code::RecoveryRunning && why.evidence.contains("7 of them to other hosts")
        })
    });
    world.model.recovery_tasks = 0;
    world.model.copies_to.clear();
    world.finish(RolloutState::Succeeded);
}
