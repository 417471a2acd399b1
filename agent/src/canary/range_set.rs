//! Integer sets stored as ranges: millions of acknowledged rows are a handful of ranges.

/// A set of integers, as half-open ranges. An empty or inverted range has no members.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RangeSet(rangemap::RangeSet<u64>);

impl RangeSet {
    pub fn add(&mut self, from: u64, to: u64) {
        self.0.extend((from < to).then_some(from..to));
    }

    pub fn count(&self) -> u64 {
        self.iter().map(|(from, to)| to - from).sum()
    }

    pub fn contains(&self, number: u64) -> bool {
        self.0.contains(&number)
    }

    pub fn iter(&self) -> impl Iterator<Item = (u64, u64)> {
        self.0.iter().map(|it| (it.start, it.end))
    }

    pub fn intersect(&self, from: u64, to: u64) -> impl Iterator<Item = (u64, u64)> {
        self.0.overlapping(from..to).map(move |it| (it.start.max(from), it.end.min(to)))
    }
}
