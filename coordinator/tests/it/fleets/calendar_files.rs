//! A calendar's file is never read as its opposite.

use std::{collections::BTreeMap, fs, ops::RangeInclusive, path::Path};

use grayfin_coordinator::{fleet::file, windows::cluster_windows};
use grayfin_coordinator_core::fleet::{find_strategy, plan};
use grayfin_types::{
    calendar::weekdays_of,
    fleet::{FleetConfig, RolloutOptions},
};
use jiff::Timestamp;

use super::world::{FleetWorld, cluster, target};

const CLUSTER: &str = r#"
[cluster.a]
window = { zone = "UTC", days = ["closed"], start = "09:00", duration = "6h" }
calendar = "sse"
[calendar.sse]
"#;

fn settings(dir: &Path, key: &str, days: &str) -> String {
    let path = dir.join("days.csv");
    fs::write(&path, days).unwrap();
    format!("{CLUSTER}{key} = '{}'\n", path.display())
}

/// The error, if the file is refused.
fn refusal(key: &str, days: &str) -> Option<String> {
    let dir = tempfile::tempdir().unwrap();
    let result = file::parse(Path::new("fleet.toml"), &settings(dir.path(), key, days));
    result.err().map(|error| error.to_string())
}

#[test]
fn closed_days_are_refused_as_trading_days() {
    for (days, line, remedy) in [
        ("holidayDate\n2026.01.01\n2026.01.02\n", 1, "`holidays_file`"),
        ("休市日期,节日\n2026-10-01,国庆节\n", 1, "`holidays_file`"),
        ("market,NON_TRADING_DAY\nSSE,2026-10-01\n", 1, "`holidays_file`"),
        ("节假日安排\n2026-10-01\n", 1, "`holidays_file`"),
        ("date,type\n2026-01-09,trading\n2026-01-10,weekend\n", 3, "«weekend»"),
        ("date,type\n2026-09-30,trading\n2026-10-01,Public Holiday\n", 3, "«Public Holiday»"),
        ("2026-09-30,交易日\n2026-10-01,国庆节休市\n", 2, "«国庆节休市»"),
        ("2026-01-09,工作日\n2026-01-10,周末\n", 2, "«周末»"),
        ("date,is_holiday\n2026-10-01,1\n2026-10-02,1\n", 2, "`holidays_file`"),
        ("日期,是否休市\n2026-09-30,否\n2026-10-01,是\n", 3, "«是»"),
        ("date,holiday\n2026-09-30,\n2026-10-01,National Day\n", 3, "«National Day»"),
        ("2026-01-01,元旦\n2026-02-17,春节\n", 1, "«元旦»"),
    ] {
        let error = refusal("file", days).unwrap_or_default();
        let parts = ["days.csv", &format!("line {line}"), remedy];
        assert!(parts.iter().all(|part| error.contains(part)), "{days}: {error}");
    }
}

#[test]
fn trading_days_that_only_mention_holidays_are_read() {
    for days in [
        "tradingDate\n2026.01.05\n2026.01.06\n",
        "date,close,next_holiday\n2026-09-30,15:00,National Day\n",
        "date,note\n2026-12-23,\n2026-12-24,half day before the holiday\n",
        "日期,备注\n2026-09-29,\n2026-09-30,节假日前夜盘休市\n",
        "2026-02-13,春节前最后交易日\n2026-02-24,春节后\n",
        "2026-12-23,\n2026-12-24,下午休市\n2026-12-25,圣诞节\n",
        "日期,类型\n2026-01-05,非节假日\n",
        "date,holiday\n2026-01-05,\n2026-01-06,-\n",
        "# without holidays\n2026-01-05\n",
    ] {
        assert_eq!(refusal("file", days), None, "{days}");
    }
}

#[test]
fn trading_days_are_refused_as_holidays() {
    for (days, line) in [
        ("tradingDate\n2026.01.05\n", 1),
        ("交易日\n2026.01.05\n", 1),
        ("2026年交易日\n日期\n2026.01.05\n", 1),
        ("trade_date\n2026年\n2026.01.05\n", 1),
        ("date,is_open\n2026-01-04,0\n2026-01-05,1\n", 3),
        ("date,is_holiday\n2026-01-01,1\n2026-01-05,0\n", 3),
        ("2026-01-04,0\n2026-01-05,1\n", 2),
        ("2026-01-04,weekend\n2026-01-05,trading\n", 2),
        ("2026-12-24,Early close\n2026-12-25,Christmas\n", 1),
    ] {
        let error = refusal("holidays_file", days).unwrap_or_default();
        assert!(error.contains(&format!("days.csv` line {line}")), "{days}: {error}");
    }
    let both = format!("{CLUSTER}holidays = [2026-01-01]\ntrading_days = [2026-01-05]");
    let error = file::parse(Path::new("fleet.toml"), &both).unwrap_err().to_string();
    assert!(error.contains("not both") && error.contains("line 6"), "{error}");
}

/// The days on which the next five windows begin.
fn next_windows(world: &FleetWorld, now: &str) -> String {
    let now = format!("{now}T00:00:00Z").parse().unwrap();
    let windows = cluster_windows(&world.state.fleet, &cluster("a"), now);
    let day = |ms: u64| Timestamp::from_millisecond(i64::try_from(ms).unwrap()).unwrap();
    let days = windows.iter().take(5).map(|it| day(it.span.from_ms).strftime("%m-%d").to_string());
    days.collect::<Vec<_>>().join(" ")
}

#[test]
fn the_vendors_holiday_file_closes_weekends_and_knows_only_its_own_years() {
    let dir = tempfile::tempdir().unwrap();
    let mut world = FleetWorld::new("2026-12-21T00:00:00Z", &[("a", 3)]);
    let holidays = "holidayDate\n2026.01.01\n2026.01.02\n2026.10.01\n2028.01.03\n";
    world.declare(&settings(dir.path(), "holidays_file", holidays));
    world.take_over();
    assert_eq!(next_windows(&world, "2025-12-20"), "01-01 01-02 01-03 01-04 01-10");
    assert_eq!(next_windows(&world, "2026-09-28"), "10-01 10-03 10-04 10-10 10-11");
    assert_eq!(next_windows(&world, "2026-12-21"), "12-26 12-27", "2027 is unknown");
    assert_eq!(next_windows(&world, "2028-12-25"), "12-30 12-31");
}

#[test]
fn a_stored_calendar_keeps_its_meaning_and_a_fleet_plan_says_if_it_looks_inverted() {
    let inverted = "trading_days = [2026-01-01, 2026-10-01, 2027-01-01]";
    for (calendar, first_window, warns) in [
        (inverted, "12-21", true),
        (&format!("{inverted}\nmostly_closed = true"), "12-21", false),
        ("holidays = [2026-01-01, 2026-10-01]", "12-26", false),
    ] {
        let mut world = FleetWorld::new("2026-12-21T00:00:00Z", &[("a", 3)]);
        world.declare(&format!("{CLUSTER}{calendar}"));
        assert!(next_windows(&world, "2026-12-21").starts_with(first_window), "{calendar}");
        let (strategy, options) = (find_strategy(None, "").unwrap(), RolloutOptions::default());
        let (state, view) = (&world.state, &world.view);
        let plan = plan(state, view, ("", &strategy), (&target(), &options), &BTreeMap::new());
        let document = serde_json::to_string(&plan).unwrap();
        assert_eq!(document.contains("looks like a list of holidays"), warns, "{document}");
    }
}

fn read(key: &str, days: &str) -> FleetConfig {
    let dir = tempfile::tempdir().unwrap();
    file::parse(Path::new("fleet.toml"), &settings(dir.path(), key, days)).unwrap()
}

#[test]
fn a_title_is_skipped_and_the_column_of_closed_days_counts() {
    for days in [
        "节日,最后交易日,休市日期\n国庆节,2026-09-30,2026-10-01\n",
        "2026年休市安排,,\n\n节日,休市日期,备注\n国庆节,2026-10-01,\n",
        "上海证券交易所\nCalendar 2026\ndate\n2026-10-01\n",
        "Holidays,as of 2025-12-01\nholiday,date\nNational Day,2026-10-01\n",
        "2026年休市安排\n2026-10-01\n",
    ] {
        assert!(read("holidays_file", days) == read("holidays_file", "2026-10-01"), "{days}");
    }
    let error = refusal("file", "2026年休市安排\n日期\n2026-10-01\n").unwrap();
    assert!(error.contains("line 1") && error.contains("`holidays_file`"), "{error}");
}

#[test]
fn a_range_of_days_is_refused_as_such() {
    for (days, line) in [
        ("节日,开始日期,结束日期\n国庆节,2026-10-01,2026-10-07\n", 1),
        ("休市首日,休市末日\n2026-10-01,2026-10-07\n", 1),
        ("from,to\n2026-10-01,2026-10-07\n", 1),
        ("date,endDate\n2026-01-01,\n2026-10-01,2026-10-07\n", 1),
        ("date\n2026-01-01\n2026-10-01 ~ 2026-10-07\n", 3),
        ("节日,日期\n国庆节,2026年10月1日至7日\n", 2),
        ("2026.10.01-2026.10.07\n2026.01.01\n", 1),
    ] {
        let error = refusal("holidays_file", days).unwrap_or_default();
        assert!(
            error.contains(&format!("line {line}")) && error.contains("range"),
            "{days}: {error}"
        );
    }
}

#[test]
fn a_long_closure_is_a_warning_unless_it_is_history() {
    let weekdays = |year, months: RangeInclusive<i8>| {
        let days = weekdays_of(year).filter(|day| months.contains(&day.month()));
        String::from_iter(days.map(|day| format!("{day}\n")))
    };
    let history = String::from_iter((2020..=2026).map(|year| weekdays(year, 1..=12)));
    for (key, days, count) in [
        ("holidays_file", weekdays(2026, 1..=6), 1),
        ("holidays_file", weekdays(2026, 12..=12), 1),
        ("holidays_file", "2026-01-01\n2026-01-02".to_owned(), 0),
        ("file", weekdays(2019, 1..=11) + &history, 0),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let (_, warnings) = super::review::review(&settings(dir.path(), key, &days));
        let gaps = warnings.iter().filter(|it| it.contains("no trading day"));
        assert_eq!(gaps.count(), count, "{warnings:?}");
    }
}
