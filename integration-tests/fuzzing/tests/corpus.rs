//! Every committed input, and mutations of it, through every reader.

#![expect(clippy::unwrap_used, clippy::panic, reason = "a test ends at the first surprise")]

use std::{fs, panic, path::PathBuf, time::SystemTime};

use fuzzing::{
    TARGETS, Target,
    mutate::{Rng, mutate_input},
};
use grayfin_coordinator_core::State;
use grayfin_types::{
    cluster::ClusterFacts,
    events::Event,
    host::HostFacts,
    plan::{Plan, PlanResponse},
};

/// Mutations of each input: all readers together take some seconds. [`INPUTS`] asks for another number.
const MUTATIONS: u64 = 200;

/// The variable for whoever changes a reader.
const INPUTS: &str = "GRAYFIN_INPUTS";

/// The same with other mutations each time.
const FRESH: u64 = 1_000;

fn corpus(target: &Target) -> Vec<(String, Vec<u8>)> {
    let folder = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("corpus").join(target.name);
    let mut found: Vec<_> = fs::read_dir(&folder)
        .unwrap()
        .map(|entry| entry.unwrap())
        .map(|entry| {
            (entry.file_name().to_string_lossy().into_owned(), fs::read(entry.path()).unwrap())
        })
        .collect();
    found.sort();
    assert!(!found.is_empty(), "{} is empty", folder.display());
    found
}

/// Runs a reader; on a panic the input is kept, so that it can join the corpus.
fn feed(target: &Target, from: &str, seed: u64, bytes: &[u8]) {
    if panic::catch_unwind(|| (target.run)(bytes)).is_err() {
        let kept = std::env::temp_dir().join(format!("hostile-{}-{from}-{seed}", target.name));
        fs::write(&kept, bytes).unwrap();
        panic!("`{}` fails on mutation {seed} of `{from}`: see {}", target.name, kept.display());
    }
}

/// Feeds so many mutations of each input, by the seeds that follow one, unless another number is asked for.
fn all(targets: &[Target], first: u64, mutations: u64) {
    let mutations = match std::env::var(INPUTS) {
        Ok(number) => number.parse().unwrap(),
        Err(_) => mutations,
    };
    for target in targets {
        for (name, bytes) in corpus(target) {
            feed(target, &name, 0, &bytes);
            // Long inputs take longer each.
            let times = if bytes.len() > 4_096 { mutations / 10 } else { mutations };
            for seed in (1..=times).map(|number| first + number) {
                feed(target, &name, seed, &mutate_input(&bytes, &mut Rng::new(seed)));
            }
        }
    }
}

#[test]
fn the_first_half_of_the_parsers_survives_the_mutated_corpus() {
    all(&TARGETS[..5], 0, MUTATIONS);
}

#[test]
fn the_second_half_of_the_parsers_survives_the_mutated_corpus() {
    all(&TARGETS[5..], 0, MUTATIONS);
}

/// An input that fails is kept, and its place is said.
#[test]
#[ignore = "takes other mutations each time: `cargo lab suite --part fresh` runs it"]
fn every_parser_survives_fresh_mutations() {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap();
    all(TARGETS, now.as_secs() * FRESH, FRESH);
}

/// Each value in turn, also those of the examples in comments. A mutation seldom hits a given one.
#[test]
fn no_error_repeats_a_long_value_of_a_configuration() {
    let long_value = format!("\"{}\"", "x".repeat(20_000));
    let mut failures = Vec::new();
    for target in TARGETS.iter().filter(|it| it.name.ends_with("_config")) {
        let (_, sample) = corpus(target).into_iter().find(|(name, _)| name == "sample").unwrap();
        let sample = String::from_utf8(sample).unwrap();
        let lines = Vec::from_iter(sample.lines());
        for (position, line) in lines.iter().enumerate() {
            let Some((key, _)) = line.trim_start_matches("# ").split_once(" = ") else { continue };
            for value in [long_value.clone(), format!("[{long_value}]")] {
                let changed = format!("{key} = {value}");
                let text = [&lines[..position], &[&changed], &lines[position + 1..]].concat();
                if panic::catch_unwind(|| (target.run)(text.join("\n").as_bytes())).is_err() {
                    failures.push(format!("{}: {key}", target.name));
                }
            }
        }
    }
    assert_eq!(failures, Vec::<String>::new());
}

#[test]
fn every_reader_has_a_corpus_and_a_fuzz_target_and_none_is_left_over() {
    let root = PathBuf::from(env!("CARGO_MANIFEST_DIR"));
    let names = |folder: PathBuf| -> Vec<String> {
        let mut names: Vec<String> = fs::read_dir(folder)
            .unwrap()
            .map(|e| e.unwrap().path().file_stem().unwrap().to_string_lossy().into_owned())
            .collect();
        names.sort();
        names
    };
    let mut wanted: Vec<String> = TARGETS.iter().map(|t| t.name.to_owned()).collect();
    wanted.sort();
    assert_eq!(names(root.join("corpus")), wanted);
    assert_eq!(names(root.join("../../fuzz/fuzz_targets")), wanted);
}

/// What no reader understands is refused at the first field, and mutations of it reach nothing behind.
#[test]
fn the_real_examples_are_understood_whole() {
    fn read<T: serde::de::DeserializeOwned>(path: &str) {
        let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("corpus").join(path);
        let read = serde_json::from_slice::<T>(&fs::read(&path).unwrap());
        assert!(read.is_ok(), "{}: {:?}", path.display(), read.err());
    }
    read::<Plan>("documents/plan");
    read::<PlanResponse>("documents/plan-answer");
    read::<HostFacts>("documents/host-facts");
    read::<ClusterFacts>("documents/cluster-facts");
    read::<Event>("sealed/event");
    read::<State>("sealed/state");
}
