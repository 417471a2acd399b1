//! The list against itself, its scripts and the manual.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::*;
use crate::ddb::Table;

/// Functions of the language itself in our scripts: everybody may call them, everywhere.
const LANGUAGE: [&str; 14] = [
    "count",
    "find",
    "first",
    "if",
    "iif",
    "isNull",
    "max",
    "not",
    "now",
    "regexReplace",
    "string",
    "strlen",
    "sum",
    "table",
];

const MANUAL: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/operate/security.md");

fn scripts() -> Vec<(String, Vec<&'static str>)> {
    let short = ReplicaFilter { factor: 2, down: vec!["a".parse().unwrap()] };
    let scripts = [
        recovery_tasks(),
        running_jobs(),
        newest_replication_task(),
        count_own_chunks(),
        table_raft_groups(&[&"a".to_owned(), &"b".to_owned()]),
        table_log_positions(&[&"a".to_owned()]),
        set_call_deadline(&SUSPEND_RECOVERY, Duration::from_secs(1)),
        call_before_deadline(&SUSPEND_RECOVERY, ""),
        call_without_deadline(&SET_DATANODE_RESTART_INTERVAL, "0"),
        database_engines(&["dfs://a", "dfs://b"]),
        create_canary_table("dfs://a", "t", "TSDB", 10),
        create_canary_table("dfs://a", "t", "PKEY", 10),
        add_canary_table("dfs://a", "t", "TSDB"),
        sample_row("dfs://a", "t"),
        drop_canary_table("dfs://a", "t", (1, 2)),
        newest_other_row("dfs://a", "t", (1, 2)),
        count_first_partition("dfs://a", "t"),
        count_canary_rows("dfs://a", "t", 1, 2, 3),
        fetch_chunks(true),
        sample_replicas(),
        split_replicas("a:1:0"),
        group_current_chunks(),
        count_uneven_chunks(),
        uneven_chunks(1),
        widest_uneven_chunk(),
        group_uneven_chunks(2, "a:1:0"),
        count_groups(ChunkGroups::Whole),
        widest_group(ChunkGroups::Whole),
        measure_groups(ChunkGroups::Uneven { replicas: 2 }, 2, &[]),
        count_measured(ChunkGroups::Whole),
        list_groups(ChunkGroups::Whole, Some(2)),
        recovering_chunks(1),
        incomplete_chunks(1, Some(&short)),
        under_replicated_chunks(1, &short),
        constructing_chunks(1),
        count_under_replicated(&short),
        sort_under_replicated(&short),
        count_sorted_chunks(),
        sorted_chunks(&(0..1)),
        chunk_paths(&["a".to_owned()]),
        count_scanned_chunks(),
        sample_chunks(1, true),
        fetch_plain_chunks(),
        plain_chunks(&(0..1)),
        without_orca(&FILTER_ENGINE_STAT, &GET_STREAM_ENGINE_STAT),
    ];
    let insert = insert_into("dfs://a", "t");
    let of = |script: &Script| (script.source().to_owned(), script.calls().to_vec());
    let mut all: Vec<_> = scripts.iter().map(of).collect();
    all.push((insert.text().to_owned(), insert.calls().to_vec()));
    all
}

/// Names in front of a bracket, outside of strings.
fn called(source: &str) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let (mut word, mut quote) = (String::new(), None);
    for c in source.chars() {
        match quote {
            Some(end) if c == end => quote = None,
            Some(_) => {}
            None if matches!(c, '"' | '\'') => quote = Some(c),
            None if c.is_ascii_alphanumeric() || c == '_' => {
                word.push(c);
                continue;
            }
            None if matches!(c, '(' | '{') && !word.is_empty() => {
                names.insert(word.clone());
            }
            None => {}
        }
        word.clear();
    }
    names
}

#[test]
fn every_static_is_in_the_list() {
    let count = [include_str!("calls.rs"), include_str!("canary.rs"), include_str!("pipelines.rs")]
        .concat()
        .matches("pub static ")
        .count();
    assert_eq!(functions().count(), count);
    for function in functions() {
        let Function { name, purpose, without, .. } = function;
        assert!(!purpose.is_empty() && !without.is_empty(), "{name}");
        let reads = function.changes.is_none();
        assert!(function.trial.is_none() || reads, "{name} is tried, but changes something");
        assert!(
            function.right < Privilege::Granted("") || function.account == Account::Operate,
            "{name}"
        );
    }
}

#[test]
fn scripts_call_only_what_they_name() {
    for (source, calls) in scripts() {
        for name in called(&source) {
            let known = LANGUAGE.contains(&name.as_str()) || calls.contains(&name.as_str());
            assert!(known, "`{name}` is neither of the language nor named: {source}");
        }
    }
}

#[test]
fn a_function_exists_from_the_version_that_introduced_it() {
    let version = |text: &str| text.parse().unwrap();
    assert!(!GET_LOADED_PLUGINS.exists_in(&version("2.00.12.3")));
    assert!(!GET_LOADED_PLUGINS.exists_in(&version("3.00.1.9")));
    assert!(GET_LOADED_PLUGINS.exists_in(&version("3.00.2")));
    assert!(VERSION.exists_in(&version("1.30.21")));
    for function in [&GET_HA_MVCC_RAFT_GROUPS, &GET_HA_MVCC_LEADER, &CHECKPOINT_HA_MVCC] {
        let versions = ["2.00.17.9", "2.00.18", "2.00.19.1", "3.00.4.3", "3.00.5"];
        let exists = versions.map(|text| function.exists_in(&version(text)));
        assert_eq!(exists, [false, true, true, false, true], "{function}");
    }
    assert!(GET_MARKET_CALENDAR.exists_in(&version("3.00.0")));
    assert!(!FLUSH_PKEY_CACHE.exists_in(&version("2.00.19")));
}

#[test]
fn an_answer_of_another_form_is_told_by_what_it_lacks() {
    let table = |names: &[(&str, Vector)]| {
        let columns = names.iter().map(|(name, v)| ((*name).to_owned(), v.clone())).collect();
        Value::Table(Table { rows: 1, columns })
    };
    let jobs = GET_RECENT_JOBS.answer;
    let (id, end) = (Vector::text(["a"]), Vector::timestamp(vec![5]));
    assert_eq!(jobs.check(&table(&[("jobId", id.clone()), ("ENDTIME", end.clone())])), Ok(()));
    let lacks = jobs.check(&table(&[("jobId", id.clone())]));
    assert_eq!(lacks.unwrap_err(), "no column `endTime`");
    let other = jobs.check(&table(&[("jobId", end), ("endTime", id)]));
    assert_eq!(other.unwrap_err(), "a column `jobId` of Timestamp instead of Text");
    assert!(jobs.check(&Value::Nothing).is_err());
    assert!(VERSION.answer.check(&Value::text("2.00.8")).is_ok());
    assert!(VERSION.answer.check(&Value::int(2)).is_err());
    let days = |kind| Vector { kind, ..Vector::int(vec![20_808]) };
    let calendar = GET_MARKET_CALENDAR.answer;
    assert_eq!(calendar.check(&Value::Vector(days(DataType::Date))), Ok(()));
    for other in
        [Value::Vector(days(DataType::Int)), Value::Scalar(days(DataType::Date)), Value::Nothing]
    {
        assert_eq!(calendar.check(&other).unwrap_err(), "no dates");
    }
}

/// The table of the manual: one row for all functions that need the same.
fn rights() -> String {
    let mut rows: BTreeMap<(Account, Privilege), BTreeSet<&str>> = BTreeMap::new();
    for function in functions() {
        rows.entry((function.account, function.right)).or_default().insert(function.name);
    }
    let mut text = "| account | right | functions |\n|---|---|---|\n".to_owned();
    for ((account, right), names) in rows {
        let right = match right {
            Privilege::Guest => "none".to_owned(),
            Privilege::User => "a login".to_owned(),
            Privilege::Granted(name) => format!("`{name}`"),
            Privilege::Administrator => "administrator".to_owned(),
        };
        let names: Vec<String> = names.iter().map(|name| format!("`{name}`")).collect();
        text.push_str(&format!("| {account} | {right} | {} |\n", names.join(", ")));
    }
    text
}

#[test]
fn the_manual_lists_the_rights_of_the_accounts() {
    let manual = std::fs::read_to_string(MANUAL).unwrap();
    let rights = rights();
    assert!(manual.contains(&rights), "{MANUAL} needs this table:\n{rights}");
}

#[test]
fn functions_with_one_name_differ_in_their_arguments() {
    let mut seen: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for function in functions() {
        let new = seen.entry(function.name).or_default().insert(function.arguments);
        assert!(new, "{function} is listed twice");
    }
}
