//! Hosts' clocks check the coordinator's, and its jumps stretch nothing.

use grayfin_coordinator_core::{
    Cmd,
    gates::{Gate, GatePhase},
    state::fleet::FleetAction,
    status_view::lists,
    view::OpenWindow,
};
use grayfin_types::{
    Code,
    plan::CanarySpec,
    rollout::{HostPhase, RolloutState},
    step::Step,
    windows::{Selector, Span},
};

use crate::{
    scheduling::{fleets::wish, windows::tell},
    support::{bench::GateFixture, model::host, world::World},
};

const MINUTE: i64 = 60_000;
const HOUR: i64 = 60 * MINUTE;
const NOW_MS: u64 = 1_800_000_000_000;

/// The only window is open between these times, counted from the coordinator's present. Hosts are ahead by `skews`.
fn bench(window: [i64; 2], skews: [Option<i64>; 3]) -> GateFixture {
    let mut bench = GateFixture::new(3);
    bench.moment = GatePhase::Grant;
    let select = Selector::default();
    wish(
        &mut bench.world,
        FleetAction::Freeze { from_ms: NOW_MS * 2, until_ms: NOW_MS * 3, select },
    );
    let [from_ms, until_ms] = window.map(|it| NOW_MS.saturating_add_signed(it));
    tell(
        &mut bench.world,
        vec![OpenWindow { span: Span { from_ms, until_ms }, begins: String::new() }],
    );
    let fleet = &mut bench.world.view.fleet;
    (fleet.wall_ms, fleet.wall_read_ms) = (NOW_MS, bench.world.now_ms);
    for (number, skew) in (1..).zip(skews) {
        bench.host(number).agent_status.wall_ms = skew.map(|it| NOW_MS.saturating_add_signed(it));
    }
    bench
}

#[test]
fn no_host_begins_if_most_hosts_that_report_their_time_disagree_about_the_window() {
    let (behind, right) = (Some(-8 * HOUR), Some(0));
    for (window, skews, expected) in [
        ([-HOUR, HOUR], [right; 3], None),
        ([-HOUR, HOUR], [behind; 3], Some(Code::ClockSkew)),
        ([-HOUR, HOUR], [behind, behind, right], Some(Code::ClockSkew)),
        ([-HOUR, HOUR], [behind, right, right], None),
        // Older host agents have no say.
        ([-HOUR, HOUR], [behind, None, None], Some(Code::ClockSkew)),
        ([-HOUR, HOUR], [behind, right, None], None),
        ([-HOUR, HOUR], [None; 3], None),
        // By the coordinator's clock the window is over.
        ([-9 * HOUR, -7 * HOUR], [behind; 3], Some(Code::ClockSkew)),
        // A skew that decides nothing, and a small one that would.
        ([-9 * HOUR, HOUR], [behind; 3], None),
        ([HOUR, 2 * HOUR], [behind; 3], Some(Code::WindowClosed)),
        ([-MINUTE / 2, HOUR], [Some(-MINUTE); 3], None),
    ] {
        let decision = bench(window, skews).ask(Gate::Window);
        let code = decision.reasons().first().map(|why| why.code);
        assert_eq!(code, expected, "{window:?} {skews:?}");
    }
}

#[test]
fn a_skew_of_minutes_is_shown_and_a_small_one_is_not() {
    let world = bench([0, HOUR], [Some(5 * MINUTE), Some(MINUTE), None]).world;
    let lines = lists::hosts(&world.state, &world.view, world.now_ms);
    let shown: Vec<&str> = lines.iter().flat_map(|it| &it.problems).map(|it| &*it.detail).collect();
    assert_eq!(shown, ["its clock is 5m 00s ahead of the coordinator's"]);
}

#[test]
fn a_host_that_was_timed_by_two_coordinators_is_left_out_of_the_forecast() {
    let basis = |is_failover: bool| {
        let mut world = World::started(3, CanarySpec::Off);
        world.until_phase(2, HostPhase::Working { step: Step::Stop });
        if is_failover {
            world.apply(Cmd::ClockChanged { jump_ms: None });
        }
        world.until("the next host", |it| it.held().is_some_and(|held| held != host(2)));
        assert_eq!(world.rollout_state(), Some(RolloutState::Running));
        world.screen().left.unwrap().basis
    };
    assert!(basis(false).contains("1 host of this rollout"));
    assert!(basis(true).contains("size of the backups"));
}

#[test]
fn the_lack_of_a_future_window_is_reported_before_the_start_and_notified() {
    let found = |window| {
        let answer =
            bench(window, [None; 3]).world.plan(&crate::support::world::request(CanarySpec::Off));
        let codes = grayfin_coordinator_core::gates::failures(&answer.findings).into_iter();
        (answer.ready, codes.map(|why| why.code).collect::<Vec<_>>())
    };
    assert_eq!(found([HOUR, 2 * HOUR]), (true, vec![]));
    assert_eq!(found([-2 * HOUR, -HOUR]), (true, vec![Code::NoWindow]));
}
