//! Counters of named events.

use std::collections::BTreeMap;

use crate::pairs::FaultPairs;

/// What happened in a run, for the tables that are printed.
#[derive(Debug, Clone, Default)]
pub struct Tally {
    counts: BTreeMap<&'static str, u64>,
    /// Which kinds of faults met.
    pub pairs: FaultPairs,
}

impl Tally {
    /// Counts one more occurrence.
    pub fn record(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
        self.pairs.record(what);
    }

    /// Adds another run's counts.
    pub fn add(&mut self, other: &Self) {
        for (what, count) in &other.counts {
            *self.counts.entry(what).or_default() += count;
        }
        self.pairs.add(&other.pairs);
    }

    pub fn count(&self, what: &str) -> u64 {
        self.counts.get(what).copied().unwrap_or(0)
    }

    /// Returns all, by name.
    pub fn all(&self) -> impl Iterator<Item = (&'static str, u64)> {
        self.counts.iter().map(|(what, count)| (*what, *count))
    }
}
