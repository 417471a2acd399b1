//! What is known about releases: the data and its conditions.

use std::collections::BTreeSet;

use grayfin_types::{
    DdbVersion,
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
