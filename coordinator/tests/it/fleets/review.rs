//! What protects cannot silently protect nothing: `fleet apply` says what changes, and warns.

use std::path::Path;

use grayfin_coordinator::fleet::{file, review};
use grayfin_types::{
    fleet::{ClusterInfo, FleetOverview, WindowStatus},
    windows::Freeze,
};

const NOW: &str = r#"
[cluster.trade]
labels = { env = "prod" }
window = { zone = "Asia/Shanghai", days = ["closed"], start = "18:00", duration = "6h" }
calendar = "sse"
never_with = ["risk"]
[calendar.sse]
trading_days = [2026-02-13, 2026-02-24]
[strategy.s]
waves = [{ name = "prod", select = "env=prod", approval = true }, { name = "others", soak = "24h" }]
"#;

/// The changes, those that remove protection marked with `!`, and the warnings.
pub(super) fn review(text: &str) -> (Vec<String>, Vec<String>) {
    let path = Path::new("fleet.toml");
    let line = |name: &str| ClusterInfo {
        cluster: name.parse().unwrap(),
        labels: [].into(),
        hosts: 3,
        connected: 3,
        window: WindowStatus { open: true, text: String::new(), next: Vec::new() },
        calendar: String::new(),
    };
    let (select, reason, by) = ("env=prod".parse().unwrap(), String::new(), String::new());
    let now = FleetOverview {
        at_ms: 0,
        settings: file::parse(path, NOW).unwrap().with_mutual_partners(),
        applied_by: String::new(),
        applied_ms: None,
        freezes: vec![Freeze { id: 2, from_ms: 0, until_ms: 9, reason, select, by, at_ms: 0 }],
        clusters: vec![line("risk"), line("trade")],
    };
    let (settings, mut warnings) = file::parse_with_warnings(path, text).unwrap();
    let found = review::review(&settings, &now);
    warnings.extend(found.warnings);
    let mark = |it: &review::Change| {
        format!("{}{}", if it.removes_protection { "!" } else { "" }, it.text)
    };
    (found.changes.iter().map(mark).collect(), warnings)
}

#[test]
fn the_same_file_changes_nothing_and_gets_no_warning() {
    assert_eq!(review(NOW), (vec![], vec![]));
}

#[test]
fn an_empty_file_names_every_protection_that_it_removes() {
    let (changes, _) = review("");
    let removals: Vec<&String> = changes.iter().filter(|it| it.starts_with('!')).collect();
    let expected = [
        "!`risk` and `trade` may be upgraded at the same time",
        "!`trade` loses its windows: its hosts may be stopped at any time",
        "!freeze 2 no longer protects `trade`",
    ];
    assert_eq!(removals, expected);
}

#[test]
fn changes_are_listed() {
    for (from, to, expected) in [
        ("18:00", "19:00", "`trade` gets the window `closed 19:00 +6h 00m Asia/Shanghai`"),
        (
            "2026-02-24",
            "2026-02-24, 2026-02-25",
            "trading days of the calendar `sse`: 1 added, 0 removed",
        ),
        (", approval = true", "", "!in the strategy `s`, `trade` is upgraded without an approval"),
        (
            "env = \"prod\"",
            "env = \"live\"",
            "!in the strategy `s`, `trade` is upgraded without an approval",
        ),
        (
            "waves = [",
            "waves = [{ take = 1 }, ",
            "!in the strategy `s`, `trade` is upgraded without an approval",
        ),
    ] {
        let (changes, _) = review(&NOW.replace(from, to));
        assert!(changes.iter().any(|it| it == expected), "{to}: {changes:?}");
        assert_eq!(
            changes.iter().any(|it| it.starts_with('!')),
            expected.starts_with('!'),
            "{changes:?}"
        );
    }
}

#[test]
fn a_fleet_setting_that_protects_nothing_gets_a_warning() {
    for (from, to, expected) in [
        ("cluster.trade", "cluster.Trade", "did you mean `trade`?"),
        ("[\"risk\"]", "[\"rsik\"]", "no host of `rsik` has joined"),
        ("select = \"env=prod\"", "clusters = [\"TRADE\"]", "did you mean `trade`?"),
        ("env=prod", "env=prd", "no cluster has the labels `env=prd` of the wave `prod`"),
        ("env = \"prod\"", "env = \"live\"", "freeze 2 protects no cluster"),
        (
            "[calendar",
            "[cluster.risk]\nlabels = { env = \"Prod\" }\n[calendar",
            "differ only in case",
        ),
        ("[\"closed\"]", "[]", "`cluster.trade.window`: an empty `days` means every day"),
        ("2026-02-24", "2062-02-24", "between 2026-02-13 and 2062-02-24"),
        ("trading_days = [", "holidays = [2024-01-01, ", "between the years 2024 and 2026"),
        ("\"6h\"", "\"6\"", "`cluster.trade.window`: `6` has no unit"),
        ("\"24h\"", "24", "`strategy.s.waves`: `24` has no unit"),
    ] {
        let (_, warnings) = review(&NOW.replace(from, to));
        assert!(warnings.iter().any(|it| it.contains(expected)), "{to}: {warnings:?}");
    }
}
