//! Windows as real times.

use std::collections::BTreeMap;

use grayfin_coordinator_core::{
    advice::windows::{WindowFit, first_fit, with_margin},
    state::{AppliedSettings, Fleet},
};
use grayfin_types::{
    ClusterId,
    fleet::{Calendar, ClusterSettings, FleetConfig},
    windows::{Day, Freeze, MaintenanceWindow, Selector, Span},
};

use grayfin_coordinator::windows::{cluster_windows, to_epoch_ms};
use jiff::Timestamp;

fn trade() -> ClusterId {
    ClusterId::new("trade").unwrap()
}

fn at(text: &str) -> Timestamp {
    text.parse().unwrap()
}

fn fleet(zone: &str, days: &[Day], start: &str, hours: u64, trading: &[&str]) -> Fleet {
    let window = MaintenanceWindow {
        zone: zone.to_owned(),
        days: days.to_vec(),
        start: start.parse().unwrap(),
        duration_ms: hours * 3_600_000,
    };
    let declared = ClusterSettings {
        windows: vec![window],
        calendar: Some("market".to_owned()),
        ..ClusterSettings::default()
    };
    let trading_days = trading.iter().map(|&day| day.to_owned()).collect();
    let settings = FleetConfig {
        clusters: BTreeMap::from([(trade(), declared)]),
        calendars: BTreeMap::from([(
            "market".to_owned(),
            Calendar { trading_days, ..Calendar::default() },
        )]),
        ..FleetConfig::default()
    };
    let declared = AppliedSettings { settings, by: "lab".to_owned(), at_ms: 0 };
    Fleet { declared: Some(declared.into()), ..Fleet::default() }
}

/// Beginnings and ends as UTC.
fn shown(fleet: &Fleet, now: &str, take: usize) -> Vec<String> {
    let time =
        |ms: u64| Timestamp::from_millisecond(i64::try_from(ms).unwrap()).unwrap().to_string();
    let all = cluster_windows(fleet, &trade(), at(now)).into_iter().take(take);
    all.map(|it| format!("{} {}", time(it.span.from_ms), time(it.span.until_ms))).collect()
}

#[test]
fn a_window_over_midnight_is_open_on_the_next_day() {
    let fleet = fleet("Asia/Shanghai", &[Day::Sat], "22:00", 6, &[]);
    let expected = ["2026-12-19T14:00:00Z 2026-12-19T20:00:00Z"];
    assert_eq!(shown(&fleet, "2026-12-19T19:59:59Z", 1), expected);
    let next = cluster_windows(&fleet, &trade(), at("2026-12-19T20:00:00Z"));
    assert_eq!(next[0].begins, "Sat 2026-12-26 22:00 (Asia/Shanghai)");
}

#[test]
fn daylight_saving_moves_a_window_and_never_its_length() {
    // At 02:00 on 29 March 2026 clocks in Zurich go to 03:00, and at 03:00 on 25 October back to 02:00.
    let spring = fleet("Europe/Zurich", &[], "02:30", 2, &[]);
    let expected = [
        "2026-03-28T01:30:00Z 2026-03-28T03:30:00Z",
        "2026-03-29T01:30:00Z 2026-03-29T03:30:00Z",
        "2026-03-30T00:30:00Z 2026-03-30T02:30:00Z",
    ];
    assert_eq!(shown(&spring, "2026-03-28T00:00:00Z", 3), expected);
    let expected =
        ["2026-10-25T00:30:00Z 2026-10-25T02:30:00Z", "2026-10-26T01:30:00Z 2026-10-26T03:30:00Z"];
    assert_eq!(shown(&spring, "2026-10-24T12:00:00Z", 2), expected);
}

#[test]
fn days_outside_the_calendar_are_neither_trading_nor_closed_days() {
    let days = ["2026-12-21", "2026-12-22", "2026-12-24"];
    let closed = fleet("UTC", &[Day::Closed], "10:00", 1, &days);
    let expected = ["2026-12-23T10:00:00Z 2026-12-23T11:00:00Z"];
    assert_eq!(shown(&closed, "2026-12-01T00:00:00Z", 9), expected);
    let trading = fleet("UTC", &[Day::Trading], "10:00", 1, &days);
    assert_eq!(shown(&trading, "2026-12-01T00:00:00Z", 9).len(), 3);
}

#[test]
fn a_freeze_cuts_a_window_in_two() {
    let mut fleet = fleet("UTC", &[Day::Mon], "10:00", 10, &[]);
    fleet.freezes.push(Freeze {
        id: 1,
        from_ms: to_epoch_ms(at("2026-12-21T12:00:00Z")),
        until_ms: to_epoch_ms(at("2026-12-21T13:00:00Z")),
        reason: "year end".to_owned(),
        select: Selector::default(),
        by: "lab".to_owned(),
        at_ms: 0,
    });
    let expected =
        ["2026-12-21T10:00:00Z 2026-12-21T12:00:00Z", "2026-12-21T13:00:00Z 2026-12-21T20:00:00Z"];
    assert_eq!(shown(&fleet, "2026-12-21T00:00:00Z", 2), expected);
    fleet.declared = None;
    let open = cluster_windows(&fleet, &trade(), at("2026-12-21T00:00:00Z"));
    assert_eq!((open.len(), open[1].span.until_ms), (2, u64::MAX));
}

#[test]
fn a_host_begins_only_where_it_is_done_before_the_end() {
    let spans = [
        Span { from_ms: 100, until_ms: 200 },
        Span { from_ms: 300, until_ms: 350 },
        Span { from_ms: 400, until_ms: u64::MAX },
    ];
    for (now_ms, needs_ms, expected) in [
        (99, 100, WindowFit::From(100)),
        (100, 100, WindowFit::Now),
        (101, 100, WindowFit::From(400)),
        (101, 50, WindowFit::Now),
        (151, 50, WindowFit::From(300)),
        (200, 0, WindowFit::From(300)),
        (500, u64::MAX, WindowFit::Now),
    ] {
        assert_eq!(first_fit(spans, now_ms, needs_ms), expected, "{now_ms} {needs_ms}");
    }
    assert_eq!(first_fit(spans.into_iter().take(2), 0, 101), WindowFit::Never);
    assert_eq!(first_fit([], 0, 0), WindowFit::Never);
    assert_eq!(with_margin(100), 125);
}
