//! Windows on days on which a market trades, as the cluster's own DolphinDB tells them.

use std::collections::BTreeSet;

use grayfin_coordinator::windows::{cluster_windows, to_epoch_ms};
use grayfin_coordinator_core::{
    Cmd, Response,
    fleet::{Candidate, find_strategy, fleet_overview, plan},
    state::fleet::{CheckOutcome, FleetCmd},
};
use grayfin_types::{
    Code,
    fleet::{Readiness, RolloutOptions},
    reason::{Observed, Responsible},
    windows::CalendarFacts,
};
use jiff::{
    Timestamp, ToSpan,
    civil::{Date, Weekday},
};

use super::world::{FleetWorld, MINUTE, cluster, target};

/// A Monday.
const NOW: &str = "2026-12-21T00:00:00Z";

const SETTINGS: &str = r#"
[cluster.a]
window = { zone = "UTC", days = ["closed"], start = "10:00", duration = "6h" }
calendar = { market = "XSHG" }
"#;

fn world() -> FleetWorld {
    let mut world = FleetWorld::new(NOW, &[("a", 3)]);
    world.declare(SETTINGS);
    world
}

/// Weekdays but for holidays.
fn trading_days(first: &str, last: &str, holidays: &[&str]) -> BTreeSet<String> {
    let (first, last): (Date, Date) = (first.parse().unwrap(), last.parse().unwrap());
    let days = first.series(1.day()).take_while(|day| *day <= last);
    let weekend = |day: &Date| matches!(day.weekday(), Weekday::Saturday | Weekday::Sunday);
    let days = days.filter(|day| !weekend(day)).map(|day| day.to_string());
    days.filter(|day| !holidays.contains(&day.as_str())).collect()
}

/// What a host agent says of the calendar.
fn tell(world: &mut FleetWorld, trading_days: Observed<BTreeSet<String>>) -> Response {
    let (cluster, market) = (cluster("a"), "XSHG".to_owned());
    let said = CalendarFacts { cluster, market, trading_days };
    world.apply(Cmd::Fleet(FleetCmd::Calendar(said)))
}

fn no_rights() -> Observed<BTreeSet<String>> {
    Observed::Unknown("no permission".to_owned())
}

/// The days on which windows begin.
fn opens(world: &FleetWorld, now: &str) -> Vec<String> {
    let all = cluster_windows(&world.state.fleet, &cluster("a"), now.parse().unwrap());
    let day = |ms: u64| Timestamp::from_millisecond(i64::try_from(ms).unwrap()).unwrap();
    all.iter().map(|it| day(it.span.from_ms).strftime("%m-%d").to_string()).collect()
}

#[test]
fn holidays_and_weekends_count_as_closed_as_far_as_the_calendar_goes() {
    let mut world = world();
    assert_eq!(opens(&world, NOW), Vec::<String>::new(), "nobody knows when the market is closed");
    let new_year = ["2027-01-01", "2027-01-04"];
    let days = trading_days("2026-12-01", "2026-12-31", &[]);
    assert_eq!(tell(&mut world, Observed::Known(days)), Response::Done);
    assert_eq!(opens(&world, NOW), ["12-26", "12-27"], "the next year is missing");
    let days = trading_days("2026-12-01", "2027-01-08", &new_year);
    assert_eq!(tell(&mut world, Observed::Known(days)), Response::Done);
    assert_eq!(opens(&world, NOW), ["12-26", "12-27", "01-01", "01-02", "01-03", "01-04"]);
}

#[test]
fn a_calendar_that_was_told_stays_good_while_the_cluster_cannot_be_asked() {
    let mut world = world();
    let days = trading_days("2026-12-01", "2026-12-31", &[]);
    tell(&mut world, Observed::Known(days.clone()));
    let changes = world.state.fleet.changes;
    assert_eq!(tell(&mut world, no_rights()), Response::Done);
    assert_eq!(opens(&world, NOW), ["12-26", "12-27"]);
    tell(&mut world, Observed::Known(days));
    assert_eq!(world.state.fleet.changes, changes, "no window has to be worked out again");
    // As another coordinator finds it.
    world.take_over();
    assert_eq!(opens(&world, NOW), ["12-26", "12-27"]);
}

#[test]
fn dolphindb_is_asked_once_a_day_and_when_the_setting_is_new() {
    let mut world = world();
    let of = cluster("a");
    let now_ms = world.now_ms;
    let wanted = |world: &FleetWorld, after: u64| {
        world.state.fleet.market_to_query(&of, now_ms + after * MINUTE).map(str::to_owned)
    };
    let market = Some("XSHG".to_owned());
    assert_eq!(wanted(&world, 0), market);
    tell(&mut world, no_rights());
    assert_eq!((wanted(&world, 9), wanted(&world, 10)), (None, market.clone()));
    tell(&mut world, Observed::Known(trading_days("2026-12-01", "2026-12-31", &[])));
    assert_eq!((wanted(&world, 1_439), wanted(&world, 1_440)), (None, market.clone()));
    world.declare(SETTINGS);
    assert_eq!((wanted(&world, 0), opens(&world, NOW).len()), (market, 2));
    world.declare(&SETTINGS.replace("XSHG", "CCFX"));
    assert_eq!((wanted(&world, 0).as_deref(), opens(&world, NOW).len()), (Some("CCFX"), 0));
    assert!(matches!(tell(&mut world, no_rights()), Response::Ignored { .. }));
}

#[test]
fn a_missing_calendar_keeps_hosts_up_and_everybody_is_told_why() {
    let mut world = world();
    world.launch("");
    world.pass(MINUTE);
    world.pass(MINUTE);
    let asked =
        "none opens in the next two months, and DolphinDB was not asked for calendar `XSHG` yet";
    assert!(world.status().waves[0].clusters[0].text.ends_with(asked), "{:?}", world.status());
    tell(&mut world, no_rights());
    world.pass(24 * 60 * MINUTE);
    let status = world.status();
    let a = &status.waves[0].clusters[0];
    let why = "its DolphinDB does not tell calendar `XSHG`: no permission";
    assert_eq!((a.code, a.responsible), (Some(Code::NoWindow), Some(Responsible::You)));
    assert!(a.text.ends_with(why) && a.remedy.contains("list the trading days"), "{a:?}");
    assert!(world.begun.is_empty());

    let line = &fleet_overview(&world.state, &world.view).clusters[0];
    assert!(!line.window.open && line.window.text.ends_with(why), "{line:?}");
    assert!(line.calendar.starts_with(why), "{line:?}");
    let found =
        CheckOutcome { supplied: true, hosts_ms: vec![21 * MINUTE; 3], ..CheckOutcome::default() };
    let candidates = [(cluster("a"), Candidate::Checked(found))].into();
    let usual = find_strategy(None, "").unwrap();
    let wished = (&target(), &RolloutOptions::default());
    let planned = plan(&world.state, &world.view, ("", &usual), wished, &candidates);
    let a = &planned.waves[0].clusters[0];
    assert_eq!(
        (a.readiness, a.responsible, a.ends_ms),
        (Readiness::Blocked, Some(Responsible::You), None)
    );
    assert!(a.text.ends_with(why), "{a:?}");

    // It continues by itself when the calendar is there: on the Saturday that follows.
    tell(&mut world, Observed::Known(trading_days("2026-12-01", "2026-12-31", &[])));
    world.pass(3 * 24 * 60 * MINUTE);
    world.until("the first host", |it| !it.begun.is_empty());
    assert_eq!(world.begun[0].0, to_epoch_ms("2026-12-26T10:00:00Z".parse().unwrap()));
}
