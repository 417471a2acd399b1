//! Rules that are broken on purpose, in debug builds only, to show that the simulator finds it.

use grayfin_types::rule::{self, BREAKABLE};
use mutation_tests::{JUDGED, MUTATIONS, Mutation};

use crate::run::{run, seed_ranges};

/// The mutations that the simulator must find: all that no test is named for. Their names, and what they do.
pub fn all() -> Vec<(&'static str, &'static str)> {
    let judged = |name: &str| JUDGED.iter().any(|one| one.name == name);
    let ours = MUTATIONS.iter().filter(|one| !judged(one.name));
    ours.map(|one| (one.name, one.what)).collect()
}

/// Breaks what one mutation breaks in this thread, or nothing any more.
pub fn set(mutation: Option<&str>) {
    rule::set_mutants(mutation.and_then(Mutation::find).map(|one| one.breaks).unwrap_or_default());
}

/// The first seed that finds each.
const SEEDS: &str = include_str!("../tests/mutations.txt");

/// Returns the seed that is written down for a mutation: it is found there, or soon after.
pub fn first_seed(name: &str) -> u64 {
    let seeds = SEEDS.lines().filter_map(|line| line.split_once(' '));
    let seed = seeds.filter(|(of, _)| *of == name).find_map(|(_, seed)| seed.trim().parse().ok());
    seed.unwrap_or(0)
}

/// Tells whether only a search of thousands of seeds finds a mutation.
pub fn is_rare(name: &str) -> bool {
    SEEDS.lines().any(|line| line.split_once(' ') == Some((name, "rare")))
}

/// Looks for a seed that finds a mutation: from the one that is written down, then in every range.
pub fn search(name: &'static str, seeds: u64) -> Option<u64> {
    let first = first_seed(name);
    let ranges = seed_ranges(seeds);
    let all = (first..first + FOUND_WITHIN).chain(ranges.into_iter().flatten());
    all.into_iter().find(|seed| !run(*seed, Some(name), false).broken.is_empty())
}

/// A mutation is found within so many seeds from the one that is written down.
pub const FOUND_WITHIN: u64 = 8;

/// Finds one by its name.
pub fn find(name: &str) -> anyhow::Result<&'static str> {
    let found = all().into_iter().map(|(known, _)| known).find(|known| *known == name);
    anyhow::ensure!(BREAKABLE, "mutations are compiled into debug builds only");
    found.ok_or_else(|| anyhow::anyhow!("there is no mutation `{name}`: see `cargo sim mutations`"))
}
