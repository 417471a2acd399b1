//! Coordinators that run on an older copy of their state, and were not told so (S8).

use std::collections::BTreeSet;

use grayfin_coordinator_core::{
    Cmd, Response, State,
    state::{
        commands::{ControlAction, Register},
        history::CHANGES_KEPT,
    },
    status_view::lists,
};
use grayfin_types::{
    ClusterId, Code, Incarnation,
    lost_state::HistoryMark,
    plan::{CanarySpec, PauseAfter, PlanRequest},
    rollout::{HostPhase, RolloutState},
};

use crate::{
    fencing::restored::restore,
    scheduling::fleets::{apart, launch, wish},
    support::{
        model::{cluster, host},
        world::{World, register, request},
    },
};

/// An operator changes something. Returns what host agents keep of it.
fn change(world: &mut World) -> HistoryMark {
    world.now_ms += 1;
    wish(world, apart(cluster(), "other".parse().unwrap()));
    world.state.history_mark().unwrap()
}

fn hello(world: &mut World, number: usize, mark: &HistoryMark) {
    let agent = &world.agents[&host(number)];
    let hello = Register {
        ledger_position: agent.position,
        history: Some(mark.clone()),
        ..register(&host(number), 1, &agent.ledger)
    };
    assert!(matches!(world.apply(Cmd::Register(hello)), Response::Registered { .. }));
}

/// An operator changes something, and the state goes back to before that.
fn lose_a_change(world: &mut World) -> HistoryMark {
    let snapshot = world.state.clone();
    let event_count = world.events.len();
    let mark = change(world);
    world.state = snapshot;
    world.events.truncate(event_count);
    mark
}

#[test]
fn a_forgotten_command_blocks_the_start_however_the_log_grows_until_an_operator_recovers() {
    for later_changes in [0, 1, 5] {
        let mut world = World::new(3);
        world.view.coordinator.config_file = "/etc/my site.toml".to_owned();
        let mark = lose_a_change(&mut world);
        (0..later_changes).for_each(|_| drop(change(&mut world)));
        hello(&mut world, 2, &mark);
        world.restart_coordinator();

        let response = world.start(&request(CanarySpec::Off));
        assert!(!response.ready, "after {later_changes} changes");
        let why = &response.findings[0].decision.reasons()[0];
        assert_eq!(why.code, Code::CoordinatorRefused);
        assert!(why.evidence.contains("db2 knows a change of 20"), "{}", why.evidence);
        assert!(why.remedy.contains("force-recover --config '/etc/my site.toml'"), "{why:?}");
        let lines = lists::hosts(&world.state, &world.view, world.now_ms);
        assert!(lines[0].problems[0].detail.contains(why.remedy.as_str()));

        restore(&mut world);
        hello(&mut world, 2, &mark);
        assert!(world.start(&request(CanarySpec::Off)).ready);
        world.finish(RolloutState::Succeeded);
    }
}

#[test]
fn a_mark_that_proves_no_loss_holds_nothing_back() {
    let mut world = World::new(3);
    let first = change(&mut world);
    let newest = change(&mut world);
    world.restart_coordinator();
    let ahead = HistoryMark { number: 9, ..newest.clone() };
    let of_other_group = HistoryMark { group: "before".to_owned(), ..ahead };
    let of_other_incarnation = HistoryMark { incarnation: Incarnation(0), ..ahead };
    for mark in [&first, &newest, &of_other_group, &of_other_incarnation] {
        hello(&mut world, 1, mark);
    }

    // Its host agent was away for longer than the history reaches.
    (0..CHANGES_KEPT).for_each(|_| drop(change(&mut world)));
    hello(&mut world, 1, &first);
    assert!(!world.state.is_rewound(&cluster()));
}

#[test]
fn a_host_agent_holds_back_only_its_own_clusters() {
    let mut world = World::new(3);
    let mark = lose_a_change(&mut world);
    let far: ClusterId = "far".parse().unwrap();
    let clusters = BTreeSet::from([far.clone()]);
    world.apply(Cmd::Register(Register {
        clusters,
        history: Some(mark),
        ..register(&host(9), 1, "l9")
    }));

    assert!(world.state.is_rewound(&far));
    assert!(world.start(&request(CanarySpec::Off)).ready);
    world.finish(RolloutState::Succeeded);
}

#[test]
fn a_resumed_rollout_stops_no_host_and_notifies_the_way_on() {
    let mut world = World::new(3);
    world.start(&PlanRequest { pause_after: PauseAfter::First, ..request(CanarySpec::Off) });
    world.until_state(RolloutState::Paused);
    let mark = lose_a_change(&mut world);
    hello(&mut world, 1, &mark);
    assert_eq!(world.control(ControlAction::Resume), Response::Done);

    let why = world.until_waiting(Code::CoordinatorRefused);
    assert_eq!(world.pass_deadline(), 1);
    assert_eq!(world.state.notifications.pending.back().unwrap().remedy, why.remedy.as_str());
    assert_eq!(world.status().waiting, [why]);
    assert_eq!(world.granted().len(), 1);

    // An abort does not hide it.
    world.abort();
    assert_eq!(world.screen().waits[0].code, Code::CoordinatorRefused);
}

#[test]
fn a_locked_host_gets_no_permit_and_one_that_is_down_comes_up() {
    for is_down in [false, true] {
        let mut world = World::started(3, CanarySpec::Off);
        world.until("db2 is locked", |w| w.held() == Some(host(2)));
        if is_down {
            world.until("db2 is down", |w| w.model.of_host(&host(2)).all(|node| !node.up));
        }
        let mark = lose_a_change(&mut world);
        hello(&mut world, 1, &mark);
        world.steps(300);

        let restarted = world.model.nodes.iter().filter(|node| node.start_ticks > 1);
        let expected = if is_down { BTreeSet::from([host(2)]) } else { BTreeSet::new() };
        assert_eq!(restarted.map(|node| node.host.clone()).collect::<BTreeSet<_>>(), expected);
        assert!(world.model.nodes.iter().all(|node| node.up));
        assert_eq!(world.phase(2) == HostPhase::Done, is_down);
        assert_eq!(world.status().waiting[0].code, Code::CoordinatorRefused);
    }
}

#[test]
fn a_token_that_cannot_be_granted_is_given_up_with_its_temporary_settings() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until("a token is allotted", |w| !w.state.locks.is_empty());
    assert_eq!(world.held(), None);
    let mark = lose_a_change(&mut world);
    hello(&mut world, 1, &mark);
    world.steps(50);

    assert!(world.state.locks.is_empty() && world.granted().is_empty());
    assert_eq!(world.state.settings_to_restore(&cluster()), Vec::<String>::new());
}

#[test]
fn only_the_recovery_of_an_older_copy_pauses_a_fleet_rollout() {
    let is_paused = |state: &State| state.fleet.active().unwrap().paused;
    let mut world = World::new(3);
    launch(&mut world, "");
    restore(&mut world);
    assert!(!is_paused(&world.state));

    let mark = lose_a_change(&mut world);
    hello(&mut world, 1, &mark);
    assert!(!is_paused(&world.state));
    restore(&mut world);
    assert!(is_paused(&world.state));
}

#[test]
fn observations_and_refused_commands_are_no_changes() {
    let mut world = World::new(3);
    world.start(&PlanRequest { pause_after: PauseAfter::First, ..request(CanarySpec::Off) });
    world.until_state(RolloutState::Paused);
    let mark = world.state.history_mark();

    assert!(matches!(world.control(ControlAction::GiveBack), Response::Refused { .. }));
    world.restart_coordinator();
    world.steps(700);
    assert_eq!(world.state.history_mark(), mark);
}
