//! `--first`, `--not-before` and `--change`. Without them the order of hosts is db2, db3, db1.

use grayfin_coordinator_core::{gates::failures, state::commands::ControlAction};
use grayfin_types::{
    Code,
    plan::{PlanRequest, Schedule, StartTime},
    rollout::RolloutState,
};

use crate::{
    new_version::serving::{CANARY, started},
    support::{
        model::{NEW, host},
        probes::{FAST, ReadProber},
        world::{World, request},
    },
};

const AT_MS: u64 = 1_800_000_000_000;

fn with(schedule: Schedule) -> PlanRequest {
    PlanRequest { schedule, ..request(CANARY) }
}

fn first(number: usize) -> PlanRequest {
    with(Schedule { first: Some(host(number)), ..Schedule::default() })
}

fn later() -> Schedule {
    let not_before = Some(StartTime { at_ms: AT_MS, text: "T".to_owned() });
    Schedule { not_before, ..Schedule::default() }
}

fn change(ticket: &str) -> PlanRequest {
    with(Schedule { change: Some(ticket.to_owned()), ..Schedule::default() })
}

#[test]
fn the_chosen_host_goes_first_and_the_leaders_still_last() {
    let mut world = started(&first(3), |_| FAST);
    assert_eq!(world.state.rollouts[&world.id].plan.hosts[0].host, host(3));
    world.finish(RolloutState::Succeeded);
    assert_eq!(world.granted(), [3, 2, 1].map(host));
}

#[test]
fn an_unsafe_or_unknown_first_host_is_refused_with_the_reason() {
    for (number, failing, words) in
        [(1, 0, "two elections"), (9, 0, "not among"), (3, 2, "db2 must go first")]
    {
        let mut world = World::new(3);
        world.reads = ReadProber::new(move |node| FAST.filter(|_| node.host != host(failing)));
        let answer = world.start(&first(number));
        let against = failures(&answer.findings);
        assert!(!answer.ready && against[0].evidence.contains(words), "{against:?}");
    }
}

#[test]
fn no_host_is_locked_early_whatever_is_overridden_or_resumed_and_across_a_failover() {
    let overrides = vec![("window".to_owned(), "why".to_owned())];
    let mut world = started(&PlanRequest { overrides, ..with(later()) }, |_| FAST);
    world.view.fleet.wall_ms = AT_MS - 1;
    assert_eq!(world.until_waiting(Code::WindowClosed).evidence, "no host is stopped before T");
    world.control(ControlAction::Pause);
    world.control(ControlAction::Resume);
    world.steps(200);
    world.restart_coordinator();
    world.steps(200);
    assert_eq!(world.granted(), []);
    let again = world.state.rollouts[&world.id].repeat_request().start_command();
    assert!(again.contains(" --not-before T "), "{again}");
    world.view.fleet.wall_ms = AT_MS;
    world.finish(RolloutState::Succeeded);
}

#[test]
fn a_ticket_is_one_short_line_and_the_time_cannot_be_overridden() {
    let mut world = World::new(3);
    world.look_around(NEW);
    let overrides = vec![("not-before".to_owned(), "why".to_owned())];
    let overridden = PlanRequest { overrides, ..with(later()) };
    for request in [change(" "), change("a\nb"), change(&"x".repeat(81)), overridden] {
        assert!(!world.plan(&request).ready, "{request:?}");
    }
    assert!(world.plan(&change("变更 7")).ready);
}
