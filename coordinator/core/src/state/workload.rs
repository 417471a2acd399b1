//! What a host's nodes did before their stop, and what they missed while they were down.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    NodeAlias, ObjectKind,
    host::NodeSpec,
    host_sequence::{Report, ReportKind, SequenceState, node_state},
    ids::NodeRole,
    scheduled_jobs::{MissedRuns, ScheduledJob},
    step::Step,
};
use serde::{Deserialize, Serialize};

/// How long a subscription that is gone or silent may hold a rollout back before it halts.
pub const FEED_WAIT_MS: u64 = 600_000;

/// A subscription's name among the objects in memory.
pub(crate) fn subscription_name(node: &NodeAlias, topic: &str) -> String {
    format!("{node}/{}/{topic}", ObjectKind::Subscription)
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkloadBaseline {
    /// The topics of each node's healthy subscriptions.
    pub subscriptions: BTreeMap<NodeAlias, BTreeSet<String>>,
    /// Those of them that had a steady flow of messages before the last stop of any host.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub flowing: BTreeSet<(NodeAlias, String)>,
    pub jobs: Vec<ScheduledJob>,
    /// The nodes whose jobs are from an earlier record, because they no longer answer.
    pub silent_nodes: BTreeSet<NodeAlias>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostWorkload {
    pub baseline: WorkloadBaseline,
    /// Set while the host is down. By its own clock, as its jobs are.
    down_since_ms: Option<u64>,
    /// The same from an earlier rollout. It counts only for silent nodes: others were started at
    /// an unknown time.
    left_down_since_ms: Option<u64>,
    /// Runs before this time are counted already.
    counted_until_ms: u64,
    pub missed: Vec<MissedRuns>,
}

/// What has become of an object that worked before.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LossKind {
    Gone,
    Silent,
}

/// By the objects' names, `NODE/KIND/NAME`.
pub type PendingLosses = BTreeMap<String, LossKind>;

impl HostWorkload {
    /// What a later rollout needs of a host that it cannot observe as it was. A downtime may still
    /// last.
    #[must_use]
    pub(crate) fn inherit(&self) -> Self {
        let left_down_since_ms = self.left_down_since_ms.or(self.down_since_ms);
        Self { missed: Vec::new(), down_since_ms: None, left_down_since_ms, ..self.clone() }
    }

    /// What a soak that is repeated needs of the other hosts: a feed is counted on all nodes.
    #[must_use]
    pub(crate) fn inherit_flows(&self) -> Self {
        let flowing = self.baseline.flowing.clone();
        Self {
            baseline: WorkloadBaseline { flowing, ..WorkloadBaseline::default() },
            ..Self::default()
        }
    }

    /// Tracks the host's downtime from its agent's reports, to count missed runs of scheduled jobs.
    pub(crate) fn record_report(&mut self, report: &Report, nodes: &[NodeSpec]) {
        let runs_jobs = |alias: &NodeAlias| {
            nodes.iter().any(|it| it.alias == *alias && it.role != NodeRole::DdbAgent)
        };
        match &report.kind {
            ReportKind::Node { alias, state }
                if runs_jobs(alias)
                    && state == node_state::STOPPING
                    && report.at_ms >= self.counted_until_ms =>
            {
                self.down_since_ms.get_or_insert(report.at_ms);
            }
            // The report of a node's stop may be lost, but that of a finished step is durable.
            ReportKind::Finished { took_ms, .. }
                if report.step == Step::Quiesce && !report.undo =>
            {
                self.down_since_ms.get_or_insert_with(|| report.at_ms.saturating_sub(*took_ms));
            }
            ReportKind::State { state: SequenceState::Up | SequenceState::Undone { .. } } => {
                self.count_missed_runs(report.at_ms);
                self.down_since_ms = None;
                self.left_down_since_ms = None;
            }
            ReportKind::State { state: SequenceState::Failed { .. } }
            | ReportKind::LeftDown { .. } => {
                self.count_missed_runs(report.at_ms);
            }
            ReportKind::Started
            | ReportKind::Progress { .. }
            | ReportKind::Finished { .. }
            | ReportKind::Failed { .. }
            | ReportKind::Node { .. }
            | ReportKind::State { .. } => {}
        }
    }

    /// Adds the job runs that were due during the downtime, up to `until_ms`, and not counted yet.
    fn count_missed_runs(&mut self, until_ms: u64) {
        for job in &self.baseline.jobs {
            let left_down_ms =
                self.left_down_since_ms.filter(|_| self.baseline.silent_nodes.contains(&job.node));
            let Some(since_ms) = left_down_ms.or(self.down_since_ms) else { continue };
            let runs: Vec<u64> = job
                .runs(since_ms, until_ms)
                .filter(|at_ms| *at_ms >= self.counted_until_ms)
                .collect();
            let Some((first_ms, last_ms)) = runs.first().zip(runs.last()) else { continue };

            let count = u64::try_from(runs.len()).unwrap_or(u64::MAX);
            let last = job.format_time(*last_ms);
            if let Some(entry) =
                self.missed.iter_mut().find(|it| it.node == job.node && it.job == job.id)
            {
                entry.count = entry.count.saturating_add(count);
                entry.last = last;
            } else {
                let first = job.format_time(*first_ms);
                self.missed.push(MissedRuns {
                    node: job.node.clone(),
                    job: job.id.clone(),
                    count,
                    first,
                    last,
                });
            }
        }

        self.counted_until_ms = self.counted_until_ms.max(until_ms);
    }
}
