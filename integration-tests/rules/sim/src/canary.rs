//! The canary's writer of one host, and what it reads back.

use std::collections::BTreeMap;

use grayfin_coordinator_core::state::commands::CanaryReported;
use grayfin_types::{
    OrderNumber, RolloutId, plan::CanaryOrder, rollout::CanaryStatus, serving::WriterProgress,
};

use crate::cluster::Cluster;

/// What one host wrote: chunk and version of each acknowledged row.
#[derive(Debug, Clone, Default)]
pub struct Writer {
    /// The order under which it writes now, in this life.
    pub runs: Option<OrderNumber>,
    /// What it writes.
    pub order: Option<CanaryOrder>,
    /// Acknowledged rows by rollout; on disk.
    rows: BTreeMap<RolloutId, Vec<(usize, u64)>>,
    /// Reports to orders, kept while the process lives.
    pub answered: BTreeMap<OrderNumber, CanaryReported>,
    /// How many rows the last reading back accounted for, of how many.
    pub read: Option<(u64, u64)>,
    epoch_rows: u64,
    /// The first and the last failed write since an acknowledgement.
    failing_ms: Option<(u64, u64)>,
}

impl Writer {
    /// Begins to write, or continues at another rate.
    pub fn start(&mut self, number: OrderNumber, order: &CanaryOrder) {
        self.runs = Some(number);
        if !self.order.replace(order.clone()).is_some_and(|it| it.is_same_writer(order)) {
            self.epoch_rows = 0;
            self.failing_ms = None;
        }
    }

    /// Stops writing.
    pub fn stop(&mut self) {
        self.runs = None;
        self.order = None;
        self.answered.clear();
    }

    /// Writes a row. Returns what to report.
    pub fn write(
        &mut self,
        cluster: &mut Cluster,
        chunk: usize,
        now_ms: u64,
    ) -> Option<(CanaryOrder, CanaryStatus)> {
        let order = self.order.clone()?;
        if cluster.write(chunk) {
            self.epoch_rows += 1;
            let row = (chunk, cluster.chunks[chunk].version);
            self.rows.entry(order.rollout.clone()).or_default().push(row);
            self.failing_ms = None;
        } else {
            let first_ms = self.failing_ms.map_or(now_ms, |(first_ms, _)| first_ms);
            self.failing_ms = Some((first_ms, now_ms));
        }
        let status = self.status(&order.rollout, cluster);
        Some((order, status))
    }

    /// Tells whether it has written anything for a rollout.
    pub fn has_written(&self, rollout: &RolloutId) -> bool {
        self.rows.get(rollout).is_some_and(|rows| rows.len() >= 3)
    }

    /// Says how far it is.
    pub fn status(&self, _: &RolloutId, _: &Cluster) -> CanaryStatus {
        let progress = WriterProgress {
            ack_wait_ms: self.failing_ms.map_or(0, |(first_ms, last_ms)| last_ms - first_ms),
            has_written: self.epoch_rows > 0,
            is_idle: self.order.as_ref().is_some_and(|order| order.idle),
        };
        CanaryStatus {
            state: progress.state(),
            sent: self.epoch_rows,
            acknowledged: self.epoch_rows,
            ..CanaryStatus::default()
        }
    }

    /// Reads every acknowledged row of a rollout back; `blind` where no node answers in time.
    pub fn check(&mut self, rollout: &RolloutId, cluster: &Cluster, blind: bool) -> CanaryStatus {
        let rows = self.rows.get(rollout).map_or(&[][..], Vec::as_slice);
        let readable = |(chunk, _): &&(usize, u64)| {
            !blind && cluster.leader.is_some() && cluster.is_readable(&cluster.chunks[*chunk], None)
        };
        let read = rows.iter().filter(readable).count() as u64;
        let lost = cluster.lost_rows.min(read);
        let all = rows.len() as u64;
        self.read = Some((read, all));
        CanaryStatus {
            state: "ended".into(),
            sent: all,
            acknowledged: all,
            verified: read - lost,
            lost,
            ..CanaryStatus::default()
        }
    }
}
