//! Drawn nights: an activity, its course, and up to two faults, at any time and on any node.
//! A fault stays, ends, or comes and goes.
//!
//! With `--nocapture`, a test prints how many nights were judged, and how many needed each excuse.
//! `GRAYFIN_SEED=N` plays one night, and prints its script and its screens.

mod alarms;
mod excuses;
mod intermittent;
mod night;
mod oracle;
mod regressions;
mod site;

use std::{collections::BTreeMap, fmt::Debug, ops::Range, time::SystemTime};

use self::{
    excuses::Excuse,
    night::Night,
    oracle::{Coverage, Finding, Violation},
    site::DrawnSite,
};

/// Fails with every finding. Returns the coverage of each night.
fn play_all<K: Debug>(nights: impl Iterator<Item = (K, Night)>, is_traced: bool) -> Vec<Coverage> {
    let mut violations: BTreeMap<Finding, Vec<(K, String)>> = BTreeMap::new();
    let mut coverage = Vec::new();
    for (key, night) in nights {
        match DrawnSite::new(night, is_traced).play() {
            Ok(covered) => coverage.push(covered),
            Err(Violation { finding, evidence }) => {
                violations.entry(finding).or_default().push((key, evidence));
            }
        }
    }

    let mut report = Vec::new();
    for (finding, nights) in &violations {
        let keys = Vec::from_iter(nights.iter().map(|(key, _)| key));
        report.push(format!("{finding:?}, {} nights: {keys:?}\n  {}", keys.len(), nights[0].1));
    }
    let summary = Summary::of(&coverage);
    assert!(report.is_empty(), "{}\n{summary:?}", report.join("\n"));
    summary.excuses.keys().for_each(|it| it.assert_documented());
    coverage
}

/// Numbers of nights.
#[derive(Debug, Default)]
struct Summary {
    played: usize,
    with_lasting_fault: usize,
    judged: usize,
    excuses: BTreeMap<Excuse, usize>,
}

impl Summary {
    fn of(nights: &[Coverage]) -> Self {
        let mut summary = Self::default();
        for night in nights {
            summary.played += 1;
            summary.with_lasting_fault += usize::from(night.has_lasting_fault);
            summary.judged += usize::from(night.is_judged);
            night.excuses.iter().for_each(|it| *summary.excuses.entry(*it).or_default() += 1);
        }
        summary
    }
}

#[expect(clippy::print_stderr, reason = "for whoever runs it with `--nocapture`")]
fn play_seeds(seeds: Range<u64>) {
    let draw = |seed| (seed, Night::draw(seed));
    if let Ok(seed) = std::env::var("GRAYFIN_SEED") {
        play_all([seed.parse().unwrap()].into_iter().map(draw), true);
        return;
    }

    let summary = Summary::of(&play_all(seeds.clone().map(draw), false));
    eprintln!("seeds {seeds:?}: {summary:?}");
    assert!(summary.judged * 3 >= summary.with_lasting_fault * 2, "too few nights are judged");
}

#[test]
fn half_of_the_drawn_nights_keep_the_rules() {
    play_seeds(0..250);
}

/// Two tests use two processors.
#[test]
fn the_other_half_of_the_drawn_nights_keeps_the_rules() {
    play_seeds(250..500);
}

#[test]
#[ignore = "is never the same twice: `cargo lab suite --part fresh`"]
fn new_nights_keep_the_rules() {
    let first = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() * 1_000;
    play_seeds(first..first + 1_000);
}
