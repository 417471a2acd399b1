//! Rules that are broken on purpose, in debug builds only, to show that the simulator finds it.

use std::{
    num::NonZero,
    sync::atomic::{AtomicUsize, Ordering},
    thread,
};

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

/// The file with a seed that finds each mutation.
pub const SEED_FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/mutations.txt");

const SEEDS: &str = include_str!("../tests/mutations.txt");

fn entry(name: &str) -> Option<&'static str> {
    SEEDS.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))
}

/// The seed that found a mutation last time.
pub fn stored_seed(name: &str) -> Option<u64> {
    entry(name)?.trim().parse().ok()
}

/// Tells whether a search of thousands of seeds may miss a mutation.
pub fn is_rare(name: &str) -> bool {
    entry(name) == Some("rare")
}

/// Returns the text of the seed file with another seed for one mutation.
pub fn with_seed(file: &str, name: &str, seed: u64) -> String {
    let mut lines: Vec<String> = file.lines().map(str::to_owned).collect();
    let new = format!("{name} {seed}");
    match lines.iter_mut().find(|line| line.split(' ').next() == Some(name)) {
        Some(line) => *line = new,
        None => lines.push(new),
    }
    lines.join("\n") + "\n"
}

/// The seeds that a search tries, in order. The first half follows the stored seed, whose range is known to draw the
/// faults that matter. The rest takes one seed of each range in turn.
pub fn candidates(stored: Option<u64>, count: u64) -> Vec<u64> {
    let near = stored.map_or(0..0, |seed| seed..seed + count.div_ceil(2));
    let ranges = seed_ranges(count - (near.end - near.start));
    let mut others: Vec<(usize, u64)> = ranges.into_iter().flat_map(Iterator::enumerate).collect();
    others.sort_unstable();
    near.chain(others.into_iter().map(|(_, seed)| seed)).collect()
}

/// Tells whether a mutation breaks a rule in the run of this seed.
pub fn is_found_by(name: &'static str, seed: u64) -> bool {
    !run(seed, Some(name), false).broken.is_empty()
}

/// A seed that finds a mutation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hit {
    pub seed: u64,
    /// How many candidates came before it.
    pub misses: u64,
}

/// The name of the threads of [`search`].
pub const SEARCH_THREAD: &str = "mutation-search";

/// Returns the first of the seeds that `finds`. Uses every core; the result does not depend on their number.
pub fn search(seeds: &[u64], finds: impl Fn(u64) -> bool + Sync) -> Option<Hit> {
    let (next, first) = (AtomicUsize::new(0), AtomicUsize::new(seeds.len()));
    let work = || {
        loop {
            let at = next.fetch_add(1, Ordering::Relaxed);
            if at >= first.load(Ordering::Relaxed) {
                return;
            }
            if finds(seeds[at]) {
                first.fetch_min(at, Ordering::Relaxed);
            }
        }
    };
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, NonZero::get) {
            let thread = thread::Builder::new().name(SEARCH_THREAD.to_owned());
            thread.spawn_scoped(scope, work).expect("a thread starts");
        }
    });
    let at = first.into_inner();
    seeds.get(at).map(|seed| Hit { seed: *seed, misses: at as u64 })
}

/// Finds one by its name.
pub fn find(name: &str) -> anyhow::Result<&'static str> {
    let found = all().into_iter().map(|(known, _)| known).find(|known| *known == name);
    anyhow::ensure!(BREAKABLE, "mutations are compiled into debug builds only");
    found.ok_or_else(|| anyhow::anyhow!("there is no mutation `{name}`: see `cargo sim mutations`"))
}
