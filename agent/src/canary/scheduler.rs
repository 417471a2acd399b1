//! Rate limiting and partitioning of the canary's rows.

use std::time::{Duration, Instant};

use grayfin_proto::util::clock::wall_ms;
use grayfin_types::text::millis;

use crate::canary::table::PARTS;

/// The maximum rows per batch. After a pause the writer does not catch up on all that it missed.
const BATCH_MAX: u64 = 1000;
/// The interval between new partitions.
const FRESH_EVERY: Duration = Duration::from_secs(10);
/// How many recently created partitions stay in the rotation.
const FRESH_KEPT: usize = 4;
/// The shortest time between two batches.
const BEAT: Duration = Duration::from_millis(20);
/// An idle writer probes every data node within this many idle intervals.
const IDLE_ROUND: u32 = 3;

/// Chooses the partition of each batch.
#[derive(Debug)]
pub(super) struct PartitionPicker {
    base: u32,
    turn: u32,
    new_parts: Vec<u32>,
    last_created: Instant,
    owns_table: bool,
}

impl PartitionPicker {
    pub(super) fn new(base: u32, owns_table: bool) -> Self {
        Self { base, turn: 0, new_parts: Vec::new(), last_created: Instant::now(), owns_table }
    }

    /// Sets the number of partitions in the round-robin, not counting the new ones.
    pub(super) fn set_base(&mut self, base: u32) {
        self.base = base;
    }

    /// The next partition in the round-robin, or periodically a new one.
    pub(super) fn pick(&mut self) -> u32 {
        if self.owns_table && self.last_created.elapsed() >= FRESH_EVERY {
            self.last_created = Instant::now();
            let slot = wall_ms() / millis(FRESH_EVERY);
            let spare_parts = u64::from(PARTS.saturating_sub(self.base).max(1));
            let part = self.base + u32::try_from(slot % spare_parts).unwrap_or(0);
            if self.new_parts.len() >= FRESH_KEPT {
                self.new_parts.remove(0);
            }
            self.new_parts.push(part);
            return part;
        }
        self.pick_existing()
    }

    /// The next partition in the round-robin, never a new one.
    pub(super) fn pick_existing(&mut self) -> u32 {
        self.turn = self.turn.wrapping_add(1);
        let count = self.base + u32::try_from(self.new_parts.len()).unwrap_or(0);
        let index = self.turn % count.max(1);
        let new_part = index
            .checked_sub(self.base)
            .and_then(|offset| self.new_parts.get(offset as usize).copied());
        new_part.unwrap_or(index)
    }

    /// Picks another partition after a refusal: a new partition needs as many data nodes as there
    /// are replicas, and there may be too few right now.
    pub(super) fn pick_fallback(&mut self, refused_part: u32) -> u32 {
        self.new_parts.retain(|part| *part != refused_part);
        self.pick_existing()
    }
}

/// Rate limiter for the canary's rows. After a slow node the writer catches up, by one second's
/// rows at most.
#[derive(Debug)]
pub(super) struct RowScheduler {
    /// Rows per second, over all writers.
    rate: u64,
    /// How many writers share them.
    writers: u64,
    started_at: Instant,
    rows_taken: u64,
    last_batch_at: Instant,
}

impl RowScheduler {
    pub(super) fn new(rows_per_second: u32, writers: u32) -> Self {
        let now = Instant::now();
        let rate = u64::from(rows_per_second.max(1));
        let writers = u64::from(writers.max(1));
        Self { rate, writers, started_at: now, rows_taken: 0, last_batch_at: now }
    }

    /// Resets the schedule, so that the writer does not catch up on an idle period.
    pub(super) fn reset(&mut self) {
        (self.started_at, self.rows_taken) = (Instant::now(), 0);
    }

    /// The time between two rows of each writer, so that all together write at most one row per
    /// data node in `idle`. Each row probes one node, so a large cluster gets more rows.
    pub(super) fn idle_interval(&self, idle: Duration, data_nodes: usize) -> Duration {
        let data_nodes = u32::try_from(data_nodes).unwrap_or(u32::MAX).max(1);
        let writers = u32::try_from(self.writers).unwrap_or(u32::MAX);
        let shortest = idle.saturating_mul(writers) / data_nodes;
        let for_round = idle.saturating_mul(IDLE_ROUND) / data_nodes.max(IDLE_ROUND);
        shortest.max(for_round)
    }

    /// When the next batch may be sent.
    pub(super) fn next_due(&self) -> Instant {
        let due = self.started_at
            + Duration::from_micros(self.rows_taken * self.writers * 1_000_000 / self.rate);
        due.max(self.last_batch_at + BEAT)
    }

    /// Returns how many rows to send now, at least one, and counts them as taken. All writers share
    /// `rate`, which is in rows per second.
    pub(super) fn take_due(&mut self) -> u64 {
        self.last_batch_at = Instant::now();
        let due =
            millis(self.started_at.elapsed()).saturating_mul(self.rate) / (1000 * self.writers) + 1;
        let backlog = due.saturating_sub(self.rows_taken);
        let rows_per_second = (self.rate / self.writers).max(1);
        if backlog > rows_per_second {
            // Too far behind: reset, with one second's worth of rows.
            self.started_at = self.last_batch_at;
            self.rows_taken = 0;
            return rows_per_second.min(BATCH_MAX);
        }

        let rows = backlog.clamp(1, BATCH_MAX);
        self.rows_taken += rows;
        rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pace_is_kept_whatever_the_batches_take() {
        let at = |ms: u64| Instant::now().checked_sub(Duration::from_millis(ms)).unwrap();
        // The test itself may take a moment between any two lines: nothing more is due before this.
        let later = Instant::now() + Duration::from_secs(60);
        let mut pace = RowScheduler { started_at: later, ..RowScheduler::new(50, 1) };
        assert_eq!(pace.take_due(), 1);
        pace.started_at = at(200);
        // Eleven are due after 200 ms, one was taken.
        let taken = pace.take_due();
        assert!((10..=49).contains(&taken), "{taken}");
        assert_eq!(pace.rows_taken, taken + 1);
        assert!(pace.next_due() <= Instant::now() + BEAT);
        pace.started_at = at(60_000);
        assert_eq!(pace.take_due(), 50, "an outage is not made up for");
        pace.started_at = later;
        assert_eq!(pace.take_due(), 1);
        let mut slow = RowScheduler::new(1, 1);
        assert_eq!(slow.take_due(), 1);
        assert!(slow.next_due() > Instant::now() + Duration::from_millis(500));
        // One of three that write a row a second together.
        let mut third = RowScheduler::new(1, 3);
        assert_eq!(third.take_due(), 1);
        assert!(third.next_due() > Instant::now() + Duration::from_millis(2500));
    }

    #[test]
    fn partitions_take_turns_and_a_refused_new_one_is_left() {
        let mut parts = PartitionPicker::new(8, true);
        let seen: std::collections::BTreeSet<u32> = (0..16).map(|_| parts.pick()).collect();
        assert_eq!(seen, (0..8).collect());
        parts.last_created = Instant::now().checked_sub(FRESH_EVERY).unwrap();
        let fresh = parts.pick();
        assert!((8..PARTS).contains(&fresh));
        let seen: std::collections::BTreeSet<u32> = (0..9).map(|_| parts.pick()).collect();
        assert!(seen.contains(&fresh));
        assert!((0..20).all(|_| parts.pick_fallback(fresh) < 8));
    }

    #[test]
    fn idle_writers_together_write_at_most_a_row_for_each_data_node_in_ten_seconds() {
        let idle = crate::canary::CanaryTimeouts::default().idle;
        for (writers, nodes) in (1..=3_u32).flat_map(|it| (1..=12_u32).map(move |n| (it, n))) {
            let rest = RowScheduler::new(100, writers).idle_interval(idle, nodes as usize);
            let round_ms = (rest * nodes).as_millis();
            assert!(round_ms + 1 >= u128::from(writers) * 10_000, "{writers} {nodes}");
            assert!(round_ms <= 30_000 && (writers > 1 || nodes > 3 || rest == idle), "{nodes}");
        }
    }
}
