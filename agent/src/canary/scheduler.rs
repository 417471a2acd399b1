//! Rate limiting and partitioning of the canary's rows.

use std::time::{Duration, Instant};

use grayfin_proto::clock::wall_ms;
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

/// Chooses the partition of each batch.
#[derive(Debug)]
pub(super) struct PartitionPicker {
    base: u32,
    turn: u32,
    fresh: Vec<u32>,
    last_fresh: Instant,
    own: bool,
}

impl PartitionPicker {
    pub(super) fn new(base: u32, own: bool) -> Self {
        Self { base, turn: 0, fresh: Vec::new(), last_fresh: Instant::now(), own }
    }

    /// Sets the number of partitions in the round-robin, not counting the new ones.
    pub(super) fn set_base(&mut self, base: u32) {
        self.base = base;
    }

    /// The next partition in the round-robin, or periodically a new one.
    pub(super) fn pick(&mut self) -> u32 {
        if self.own && self.last_fresh.elapsed() >= FRESH_EVERY {
            self.last_fresh = Instant::now();
            let slot = wall_ms() / millis(FRESH_EVERY);
            let room = u64::from(PARTS.saturating_sub(self.base).max(1));
            let part = self.base + u32::try_from(slot % room).unwrap_or(0);
            if self.fresh.len() >= FRESH_KEPT {
                self.fresh.remove(0);
            }
            self.fresh.push(part);
            return part;
        }
        self.pick_existing()
    }

    /// The next partition in the round-robin, never a new one.
    pub(super) fn pick_existing(&mut self) -> u32 {
        self.turn = self.turn.wrapping_add(1);
        let all = self.base + u32::try_from(self.fresh.len()).unwrap_or(0);
        let at = self.turn % all.max(1);
        let fresh = at.checked_sub(self.base).and_then(|at| self.fresh.get(at as usize).copied());
        fresh.unwrap_or(at)
    }

    /// Picks another partition after a refusal: a new partition needs as many data nodes as there are replicas, and
    /// there may be too few right now.
    pub(super) fn pick_fallback(&mut self, refused: u32) -> u32 {
        self.fresh.retain(|part| *part != refused);
        self.pick_existing()
    }
}

/// Rate limiter for the canary's rows. After a slow node the writer catches up, by one second's rows at most.
#[derive(Debug)]
pub(super) struct RowScheduler {
    /// Rows per second, over all writers.
    rate: u64,
    /// How many writers share them.
    writers: u64,
    began: Instant,
    taken: u64,
    last: Instant,
}

impl RowScheduler {
    pub(super) fn new(rows_per_second: u32, writers: u32) -> Self {
        let now = Instant::now();
        let (rate, writers) = (u64::from(rows_per_second.max(1)), u64::from(writers.max(1)));
        Self { rate, writers, began: now, taken: 0, last: now }
    }

    /// Resets the schedule, so that the writer does not catch up on an idle period.
    pub(super) fn reset(&mut self) {
        (self.began, self.taken) = (Instant::now(), 0);
    }

    /// The time between two rows of each writer, so that all together write at most one row per data node in `idle`.
    pub(super) fn idle_interval(&self, idle: Duration, data_nodes: usize) -> Duration {
        let turns = self.writers.div_ceil((data_nodes as u64).max(1));
        idle.saturating_mul(u32::try_from(turns).unwrap_or(u32::MAX))
    }

    /// When the next batch may be sent.
    pub(super) fn next_due(&self) -> Instant {
        let due =
            self.began + Duration::from_micros(self.taken * self.writers * 1_000_000 / self.rate);
        due.max(self.last + BEAT)
    }

    /// Takes the rows that are due now, at least one.
    pub(super) fn take_due(&mut self) -> u64 {
        self.last = Instant::now();
        let due =
            millis(self.began.elapsed()).saturating_mul(self.rate) / (1000 * self.writers) + 1;
        let arrears = due.saturating_sub(self.taken);
        let second = (self.rate / self.writers).max(1);
        if arrears > second {
            // Too far behind: reset, with one second's worth of rows.
            self.began = self.last;
            self.taken = 0;
            return second.min(BATCH_MAX);
        }
        let rows = arrears.clamp(1, BATCH_MAX);
        self.taken += rows;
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
        let mut pace = RowScheduler { began: later, ..RowScheduler::new(50, 1) };
        assert_eq!(pace.take_due(), 1);
        pace.began = at(200);
        // Eleven are due after 200 ms, one was taken.
        let taken = pace.take_due();
        assert!((10..=49).contains(&taken), "{taken}");
        assert_eq!(pace.taken, taken + 1);
        assert!(pace.next_due() <= Instant::now() + BEAT);
        pace.began = at(60_000);
        assert_eq!(pace.take_due(), 50, "an outage is not made up for");
        pace.began = later;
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
        parts.last_fresh = Instant::now().checked_sub(FRESH_EVERY).unwrap();
        let fresh = parts.pick();
        assert!((8..PARTS).contains(&fresh));
        let seen: std::collections::BTreeSet<u32> = (0..9).map(|_| parts.pick()).collect();
        assert!(seen.contains(&fresh));
        assert!((0..20).all(|_| parts.pick_fallback(fresh) < 8));
    }

    #[test]
    fn idle_writers_together_write_at_most_a_row_for_each_data_node_in_ten_seconds() {
        let idle = crate::canary::CanaryTimeouts::default().idle;
        for (writers, nodes) in (1..=3_u32).flat_map(|it| (1..=4_u32).map(move |n| (it, n))) {
            let rest = RowScheduler::new(100, writers).idle_interval(idle, nodes as usize);
            assert!(rest * nodes >= Duration::from_secs(10) * writers, "{writers} {nodes}");
            assert!(writers > nodes || rest == idle, "{writers} {nodes}");
        }
    }
}
