//! What is known about releases: the data and its conditions.

use std::collections::BTreeSet;

use grayfin_types::{
    DdbVersion,
    assessment::notes::{has_release_notes, last_read},
    known_problems::{
        Condition, ConditionResult, SettingPredicate, Severity, VersionVerdict,
        controller_sigterm_fault, includes_change, release_notes,
    },
};

fn version(text: &str) -> DdbVersion {
    text.parse().unwrap()
}

#[test]
fn every_entry_is_whole_and_names_only_known_settings() {
    let read = release_notes();
    assert!(!read.entry.is_empty());
    let mut ids = BTreeSet::new();
    let mut used = BTreeSet::from(["maxMemSize", "streamingHADir"]);
    for entry in &read.entry {
        let id = &entry.id;
        assert!(ids.insert(id), "{id} is there twice");
        for (name, text) in
            [("what", &entry.what), ("effect", &entry.effect), ("remedy", &entry.remedy)]
        {
            assert!(text.len() > 10, "{id}: `{name}` says nothing");
            assert!(text.is_ascii() && !text.ends_with('.'), "{id}: `{name}`: {text}");
        }
        assert_ne!(entry.severity, Severity::Unknown, "{id}");
        let source = &entry.source;
        let vendor = ["https://docs.dolphindb.cn/", "https://github.com/dolphindb/"];
        assert!(vendor.iter().any(|page| source.starts_with(page)), "{id}: {source}");
        let ranges = [&entry.running, &entry.target, &entry.either];
        let concerns = !entry.change.is_empty() || ranges.iter().any(|range| range.is_some());
        assert!(concerns, "{id} concerns no version");
        for range in ranges.into_iter().flatten() {
            assert_eq!(range.verdict(&range.since), VersionVerdict::Affected, "{id}: {range:?}");
            for fixed in &range.fixed {
                assert_eq!(range.verdict(fixed), VersionVerdict::Clear, "{id}: {fixed}");
            }
        }
        for condition in &entry.when {
            assert!(read.setting.contains_key(&condition.key), "{id}: `{}`", condition.key);
            used.insert(&condition.key);
        }
    }
    for key in read.setting.keys() {
        assert!(used.contains(key.as_str()), "no entry asks for `{key}`");
    }
}

#[test]
fn a_repair_counts_from_its_fourth_number_on_and_in_later_releases() {
    let brought = ["3.00.3.3", "3.00.4.1", "3.00.5"].map(version);
    for (text, with) in [
        ("2.00.16.5", false),
        ("3.00.2.9", false),
        ("3.00.3.2", false),
        ("3.00.3.3_JIT", true),
        ("3.00.4", false),
        ("3.00.4.1", true),
        ("3.00.5", true),
        ("3.00.6.1", true),
    ] {
        assert_eq!(includes_change(&brought, &version(text)), with, "{text}");
    }
    // Lines continue side by side.
    let both = ["2.00.13", "3.00.1"].map(version);
    for (text, with) in
        [("2.00.12.9", false), ("2.00.14", true), ("3.00.0.6", false), ("3.00.2", true)]
    {
        assert_eq!(includes_change(&both, &version(text)), with, "{text}");
    }
    assert!(!includes_change(&[], &version("3.00.5")));
}

#[test]
fn controllers_that_do_not_end_are_known_by_version_and_setting() {
    let deaf = |text: &str, lan: &'static str| {
        let get = move |key: &str| (key == "lanCluster").then(|| lan.to_owned());
        controller_sigterm_fault(&version(text), &get).is_some()
    };
    for (text, with_lan, without) in [
        ("2.00.8.10", false, false),
        ("3.00.2.7", false, false),
        ("3.00.3", false, true),
        ("3.00.3.2_JIT", false, true),
        ("3.00.3.3", false, false),
        ("3.00.4", true, true),
        ("3.00.4.1", true, false),
        ("3.00.4.2_JIT", true, false),
        ("3.00.4.3", false, false),
        // Its notes do not name the second repair, which came out earlier.
        ("3.00.5", false, false),
    ] {
        assert_eq!((deaf(text, "1"), deaf(text, "false")), (with_lan, without), "{text}");
    }
}

#[test]
fn a_size_is_held_against_half_of_the_memory() {
    let test = |is: SettingPredicate, pairs: &'static [(&str, &str)]| {
        let get = move |key: &str| {
            pairs.iter().find(|(name, _)| *name == key).map(|(_, value)| (*value).to_owned())
        };
        Condition { key: "OLAPCacheEngineSize".to_owned(), is }.evaluate(&get)
    };
    let with = |pairs| test(SettingPredicate::AboveHalfOfMemory, pairs);
    assert_eq!(with(&[("OLAPCacheEngineSize", "4"), ("maxMemSize", "8")]), ConditionResult::No);
    assert_eq!(with(&[("OLAPCacheEngineSize", "4.5"), ("maxMemSize", "8")]), ConditionResult::Yes);
    assert_eq!(
        with(&[("chunkCacheEngineMemSize", "5"), ("maxMemSize", "8")]),
        ConditionResult::Yes
    );
    assert_eq!(with(&[("maxMemSize", "8")]), ConditionResult::No);
    assert_eq!(with(&[("OLAPCacheEngineSize", "0")]), ConditionResult::No);
    assert!(matches!(with(&[("OLAPCacheEngineSize", "4GB")]), ConditionResult::Unknown(_)));
    // Half of a memory without a limit is told by nobody.
    let unlimited = |pairs| test(SettingPredicate::WithoutMemoryLimit, pairs);
    assert_eq!(with(&[("OLAPCacheEngineSize", "4")]), ConditionResult::No);
    assert_eq!(unlimited(&[("OLAPCacheEngineSize", "4")]), ConditionResult::Yes);
    assert_eq!(
        unlimited(&[("OLAPCacheEngineSize", "4"), ("maxMemSize", "8")]),
        ConditionResult::No
    );
    assert_eq!(unlimited(&[]), ConditionResult::No);
}

#[test]
fn numbers_are_switches_too() {
    let publishes = Condition { key: "maxPubConnections".to_owned(), is: SettingPredicate::On };
    for (value, outcome) in
        [("64", ConditionResult::Yes), ("0", ConditionResult::No), ("", ConditionResult::No)]
    {
        assert_eq!(publishes.evaluate(&|_| Some(value.to_owned())), outcome, "{value:?}");
    }
    assert!(matches!(
        publishes.evaluate(&|_| Some("many".to_owned())),
        ConditionResult::Unknown(_)
    ));
}

#[test]
fn each_release_that_an_entry_names_has_a_row() {
    for entry in &release_notes().entry {
        let ranges = [&entry.running, &entry.target, &entry.either].into_iter().flatten();
        let in_ranges = ranges.flat_map(|it| {
            [&it.since].into_iter().chain(&it.fixed).chain(&it.below).chain(&it.unclear)
        });
        for named in entry.change.iter().chain(&entry.unconfirmed).chain(in_ranges) {
            let row = release_notes().find_release(named.release());
            assert!(row.is_some(), "{}: add a row for {named} to `release`", entry.id);
        }
    }
}

#[test]
fn the_rows_of_releases_are_in_order_and_agree_with_each_other() {
    let rows = &release_notes().release;
    assert!(rows.is_sorted_by(|a, b| a.version.release() < b.version.release()));

    for row in rows {
        let name = &row.version;
        assert!(row.level.is_none_or(|it| (1..=5).contains(&it)), "{name}");
        assert_eq!(has_release_notes(name), row.read_to.is_some(), "{name}: a later one is read");
        for patch in row.read_to.iter().chain(&row.unread_patches) {
            assert_eq!(patch.release(), name.release(), "{patch}");
        }
        for patch in &row.unread_patches {
            assert!(last_read(patch).is_some_and(|it| it.numbers() < patch.numbers()), "{patch}");
        }
        let twin = row.twin.as_ref().map(|it| release_notes().find_release(it.release()));
        assert!(twin.is_none_or(|it| it.is_some()), "the twin of {name} has no row");
    }
}

/// Each step from a release of 3.00 to the next: first the twins' step, then its own.
fn twin_steps() -> Vec<[[&'static DdbVersion; 2]; 2]> {
    let rows = release_notes().release.iter();
    let twins: Vec<_> = rows.filter_map(|it| Some((it.twin.as_ref()?, &it.version))).collect();
    assert!(twins.len() > 1);
    twins.windows(2).map(|step| [[step[0].0, step[1].0], [step[0].1, step[1].1]]).collect()
}

/// Entries whose id has one of these concern 3.00 alone, or have an entry of their own for 2.00.
const ONLY_3_00: [&str; 13] = [
    "catalog",
    "orca",
    "shark",
    "low-latency",
    "jit",
    "arm64",
    "quantlib",
    "storage-one-way",
    "to-3-00",
    "to-2-00",
    "logs-fill-the-disk",
    "answers-3-00",
    // 2.00 got it in earlier patches.
    "nested-append",
];

#[test]
fn an_entry_about_a_release_of_3_00_says_something_about_its_twin() {
    let entries = release_notes().entry.iter();
    for entry in entries.filter(|it| !ONLY_3_00.iter().any(|word| it.id.contains(word))) {
        for [twin, path] in twin_steps() {
            let is_concerned = |[from, to]: [&DdbVersion; 2]| {
                let mut ranges =
                    [&entry.running, &entry.target, &entry.either].into_iter().flatten();
                entry.change_verdict(from, to) != VersionVerdict::Clear
                    && ranges.all(|range| range.verdict(to) != VersionVerdict::Clear)
            };
            assert!(!is_concerned(path) || is_concerned(twin), "{}: {}", entry.id, twin[1]);
        }
    }
}
