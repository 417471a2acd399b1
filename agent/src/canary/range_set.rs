//! Integer sets stored as ranges: millions of acknowledged rows are a handful of ranges.

/// A set of integers, as sorted, disjoint, half-open ranges.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RangeSet {
    pub(super) ranges: Vec<(u64, u64)>,
    pub(super) count: u64,
}

impl RangeSet {
    /// Adds `from..to`. Idempotent.
    pub fn add(&mut self, from: u64, to: u64) {
        if from >= to {
            return;
        }

        // The first range that ends at or after `from`, and the first that begins after `to`.
        let first = self.ranges.partition_point(|(_, end)| *end < from);
        let after = self.ranges.partition_point(|(begin, _)| *begin <= to);
        let (mut begin, mut end) = (from, to);
        let mut replaced = 0;
        for (old_begin, old_end) in self.ranges.get(first..after).unwrap_or_default() {
            begin = begin.min(*old_begin);
            end = end.max(*old_end);
            replaced += old_end - old_begin;
        }

        self.ranges.splice(first..after.max(first), [(begin, end)]);
        self.count = self.count - replaced + (end - begin);
    }

    /// The number of integers in the set.
    pub const fn count(&self) -> u64 {
        self.count
    }

    pub fn contains(&self, number: u64) -> bool {
        let index = self.ranges.partition_point(|(_, end)| *end <= number);
        self.ranges.get(index).is_some_and(|(begin, _)| *begin <= number)
    }

    /// Returns the ranges in order.
    pub fn iter(&self) -> impl Iterator<Item = (u64, u64)> {
        self.ranges.iter().copied()
    }

    /// Returns the intersection with `from..to`.
    pub fn intersect(&self, from: u64, to: u64) -> impl Iterator<Item = (u64, u64)> {
        let first = self.ranges.partition_point(move |(_, end)| *end <= from);
        let rest = self.ranges.get(first..).unwrap_or_default();
        rest.iter()
            .take_while(move |(begin, _)| *begin < to)
            .map(move |(begin, end)| ((*begin).max(from), (*end).min(to)))
    }
}
