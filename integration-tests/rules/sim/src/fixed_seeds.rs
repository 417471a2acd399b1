//! The fixed seeds of the tests. Together they show everything that must happen; a few of them do, and are named in
//! `tests/telling.txt`, so that the others are left out as long as these suffice.

use std::{collections::BTreeSet, fmt::Write};

use anyhow::ensure;

use crate::{
    down::VENDOR_ORDER,
    executor::AGENT_FIRST_FROM,
    fleet::FLEETS_FROM,
    late::LATE_FROM,
    left_down::REPAIRS,
    restarts::RESTARTS,
    rewinds::REWINDS,
    run::{Outcome, replay_command, run},
    site::SITES_FROM,
    tally::Tally,
    temporary::PLAYED_FROM,
    tools::TOOLS_FROM,
};

/// The first seeds, and how many there are. Of the fleets each takes as long as a dozen others.
const RANGES: [(u64, u64); 11] = [
    (0, 300),
    (PLAYED_FROM, 150),
    (LATE_FROM, 80),
    (AGENT_FIRST_FROM, 120),
    (VENDOR_ORDER.start, 60),
    (REWINDS.start, 60),
    (REPAIRS.start, 60),
    (RESTARTS.start, 60),
    (SITES_FROM, 100),
    (FLEETS_FROM, 24),
    (TOOLS_FROM, 90),
];

/// What must happen over the fixed seeds.
const SOMETIMES: &str = include_str!("../tests/sometimes.txt");

/// Seeds that show what [`is_always_run`] leaves out.
const TELLING: &str = include_str!("../tests/telling.txt");

/// The beginning of that file.
const HEAD: &str = "\
# Fixed seeds that are run besides every third one: together they show everything in `sometimes.txt`. After a change
# of the cores `cargo sim telling` looks for them and prints this file anew. Where they do not suffice the test runs
# every fixed seed, which takes three times as long.
";

fn lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'))
}

fn all_seeds() -> impl Iterator<Item = u64> {
    RANGES.into_iter().flat_map(|(first, seeds)| first..first + seeds)
}

fn is_always_run(seed: u64) -> bool {
    seed.is_multiple_of(3)
}

/// Returns the seeds that are run, and those that are run if these do not suffice.
pub fn split_seeds() -> (Vec<u64>, Vec<u64>) {
    let telling: BTreeSet<u64> = lines(TELLING).filter_map(|line| line.parse().ok()).collect();
    all_seeds().partition(|seed| is_always_run(*seed) || telling.contains(seed))
}

/// Names what never happened, and the main kinds of faults that never met in a rollout.
pub fn missing_coverage(tally: &Tally) -> Vec<String> {
    let never = lines(SOMETIMES).filter(|what| tally.count(what) == 0).map(str::to_owned);
    never.chain(tally.pairs.missing_main_pairs()).collect()
}

/// Runs every fixed seed and writes `tests/telling.txt`.
///
/// # Errors
/// If a seed breaks a rule.
pub fn covering_seeds() -> anyhow::Result<String> {
    let played = |seed| {
        let Outcome { broken, tally, .. } = run(seed, None, false);
        ensure!(broken.is_empty(), "{broken:?}\nreplay: {}", replay_command(seed, None));
        Ok((seed, tally))
    };
    let runs: Vec<(u64, Tally)> = all_seeds().map(played).collect::<anyhow::Result<_>>()?;
    let (always, others): (Vec<_>, Vec<_>) =
        runs.into_iter().partition(|(seed, _)| is_always_run(*seed));
    let mut seen = Tally::default();
    always.iter().for_each(|(_, tally)| seen.add(tally));
    let mut text = HEAD.to_owned();
    loop {
        let left = missing_coverage(&seen).len();
        let worth = |(seed, tally): &&(u64, Tally)| {
            let mut with = seen.clone();
            with.add(tally);
            let shown = left - missing_coverage(&with).len();
            // A fleet has to show a dozen times as much.
            if (FLEETS_FROM..TOOLS_FROM).contains(seed) { shown } else { shown * 12 }
        };
        let best = others.iter().max_by_key(worth);
        let Some((seed, tally)) = best.filter(|one| worth(one) > 0) else { return Ok(text) };
        writeln!(text, "{seed}").expect("a text takes everything");
        seen.add(tally);
    }
}
