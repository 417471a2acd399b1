//! The file that `fleet apply` takes.

use std::path::Path;

use grayfin_coordinator::{config::Error, fleet::file};
use grayfin_types::{ClusterId, fleet::FleetConfig};

const WHOLE: &str = r#"
[cluster.trade]
labels = { env = "prod", region = "sh" }
window = { zone = "Asia/Shanghai", days = ["closed"], start = "18:00", duration = "6h" }
calendar = "sse"
never_with = ["trade-dr"]

[[cluster.risk.window]]
zone = "UTC"
start = "01:00"
duration = "90m"

[calendar.sse]
trading_days = ["2026-12-21", 2026-12-22]

[strategy.careful]
waves = [
  { name = "test", select = "env=test", at_once = 5, soak = "1h" },
  { clusters = ["trade"], approval = true, tolerate = 1 },
]
"#;

fn parse(text: &str) -> Result<FleetConfig, Error> {
    file::parse(Path::new("/etc/fleet.toml"), text)
}

#[test]
fn a_whole_file_is_read() {
    let settings = parse(WHOLE).unwrap();
    let [trade, risk] = ["trade", "risk"].map(|name| ClusterId::new(name).unwrap());
    assert_eq!(settings.clusters[&trade].windows[0].duration_ms, 6 * 3_600_000);
    assert_eq!(settings.clusters[&risk].windows[0].start.to_string(), "01:00");
    assert_eq!(settings.calendars["sse"].trading_days.len(), 2);
    let waves = &settings.strategies["careful"].waves;
    assert_eq!((waves[0].concurrency, waves[0].soak_ms), (5, 3_600_000));
    assert_eq!((waves[1].name.as_str(), waves[1].concurrency, waves[1].tolerate), ("2", 1, 1));
}

#[test]
fn a_calendar_can_be_that_of_a_market() {
    let text = WHOLE.replace("calendar = \"sse\"", "calendar = { market = \"XSHG\" }");
    let trade = parse(&text).unwrap().clusters[&ClusterId::new("trade").unwrap()].clone();
    assert_eq!((trade.market.as_deref(), trade.calendar), (Some("XSHG"), None));
}

#[test]
fn errors_name_file_line_and_key() {
    for (from, to, expected) in [
        ("18:00", "25:00", "line 4"),
        ("\"6h\"", "\"6 hops\"", "is not a duration"),
        ("\"6h\"", "\"6:00\"", "hours or minutes"),
        ("env=test", "env=test region=sh", "with commas"),
        ("env=test", "env=test;region=sh", "with commas"),
        ("env=test", "env!=prod", "`!=`"),
        ("2026-12-21", "01/02/2026", "the year first"),
        ("region = \"sh\"", "\"ｅｎｖ\" = \"sh\"", "twice"),
        ("\"6h\"", "\"0h\"", "`cluster.trade.window`: its `duration`"),
        ("Asia/Shanghai", "Asia/Nowhere", "line 4"),
        ("[\"closed\"]", "[\"holiday\"]", "line 4"),
        ("calendar = \"sse\"", "calendar = \"nyse\"", "line 5 (`calendar = \"nyse\"`)"),
        ("calendar = \"sse\"", "", "`closed` needs a `calendar`"),
        ("calendar = \"sse\"", "calendar = { market = \"the stock exchange\" }", "is no market"),
        ("calendar = \"sse\"", "calendar = { name = \"XSHG\" }", "unknown field `name`"),
        ("[\"trade-dr\"]", "[\"trade\"]", "line 6"),
        ("2026-12-21", "2026-13-21", "line 14"),
        ("trading_days = [\"2026-12-21\", 2026-12-22]", "file = \"none\"", "line 14"),
        ("env=test", "env", "is no selector"),
        ("at_once = 5", "at_once = 0", "`strategy.careful.waves`: `at_once`"),
        ("approval", "aproval", "unknown field `aproval`"),
    ] {
        let error = parse(&WHOLE.replace(from, to)).unwrap_err().to_string();
        assert!(error.contains("/etc/fleet.toml"), "{error}");
        assert!(error.contains(expected), "{error} should contain {expected}");
    }
}

#[test]
fn loosely_typed_settings_parse_like_their_canonical_form() {
    let clean = WHOLE.replace("env=test", "env=prod,region=sh").replace("01:00", "08:30");
    for (from, to) in [
        ("env=prod,region=sh", "env=prod，region=sh"),
        ("env=prod,region=sh", "ＥＮＶ＝Prod、 region == SH"),
        ("env = \"prod\"", "env = \"ｐｒｏｄ \""),
        ("\"90m\"", "\"1h30m\""),
        ("\"90m\"", "\"１ 小时 30 分钟\""),
        ("\"6h\"", "\"6H 00M\""),
        ("\"08:30\"", "\"8：30\""),
        ("\"08:30\"", "\"8点30分\""),
        ("\"18:00\"", "18:00:00"),
        ("\"18:00\"", "18:00"),
        ("\"closed\"", "\"Closed\""),
        ("Asia/Shanghai", "Asia／Shanghai"),
        ("\"2026-12-21\"", "\"2026.12.21\""),
        ("\"2026-12-21\"", "\"2026/12/21\""),
        ("\"2026-12-21\"", "\"2026年12月21日\""),
        ("\"2026-12-21\"", "20261221"),
    ] {
        let typed = parse(&clean.replace(from, to)).map_err(|error| error.to_string());
        assert_eq!(typed, Ok(parse(&clean).unwrap()), "{to}");
    }
}
