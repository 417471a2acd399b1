//! The pipelines that span a cluster: its replication to or from another cluster, and Orca's stream
//! graphs (S7, S13).
//!
//! The observer compares the counters and reports only its verdict.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::{DdbVersion, NodeAlias, reason::Observed};

/// The setting that turns Orca on.
pub const ENABLE_ORCA: &str = "enableORCA";

pub fn is_orca_on_by_default(version: &DdbVersion) -> bool {
    version.numbers() < [3, 0, 5, 0]
}

/// [`ENABLE_ORCA`] on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrcaSetting {
    pub node: NodeAlias,
    /// What the node reports, which may be a default.
    pub running: Option<bool>,
    /// What its next start will read; `None` if it is not set.
    pub next: Option<bool>,
    /// The file that the next start reads.
    #[serde(rename = "place")]
    pub source_file: String,
}

/// Names the checks that could read their pipelines before a host, and no longer can.
pub fn describe_unjudged(checks: &BTreeSet<String>) -> Option<String> {
    let checks = crate::text::join_names(checks);
    (!checks.is_empty()).then(|| format!("no longer checked: `{checks}`, so check that yourself"))
}

/// Replication with a backlog has stalled if it does not advance for this long. One large write may
/// take a while.
pub const STALL_MS: u64 = 120_000;

/// An advance counts for this long.
pub const RECENT_MS: u64 = 10_000;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PipelineId {
    /// Replication to the standby that has these controllers.
    ToStandby(String),
    FromMaster,
    /// A stream graph by its qualified name.
    Graph(String),
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PipelineHealth {
    /// It runs, is idle, or advances, however far behind.
    Healthy,
    /// An operator has stopped or dropped it.
    Retired,
    /// It has a backlog, and was not seen to advance lately.
    Unconfirmed,
    Stalled,
    /// The status that DolphinDB reports.
    Broken(String),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pipeline {
    pub id: PipelineId,
    pub health: PipelineHealth,
    /// A graph that is known to hold state, and to have no successful checkpoint.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_volatile: bool,
    /// That could not be read.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_volatility_unknown: bool,
    /// The nodes of a graph's tasks; empty if they are unknown.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub nodes: BTreeSet<String>,
}

impl Pipeline {
    pub const fn new(id: PipelineId, health: PipelineHealth) -> Self {
        Self {
            id,
            health,
            is_volatile: false,
            is_volatility_unknown: false,
            nodes: BTreeSet::new(),
        }
    }
}

/// Each is `None` if the cluster does not use it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PipelineFacts {
    pub replication: Option<Observed<Vec<Pipeline>>>,
    pub graphs: Option<Observed<Vec<Pipeline>>>,
}

impl PipelineFacts {
    pub const fn is_empty(&self) -> bool {
        self.replication.is_none() && self.graphs.is_none()
    }
}

/// Follows one queue of replication tasks.
#[derive(Debug, Clone, Default)]
pub struct ProgressTracker {
    /// The last position and backlog.
    previous: Option<(i64, u64)>,
    has_advanced: bool,
    /// When it last advanced, or was first sampled.
    since_ms: u64,
}

impl ProgressTracker {
    /// `position` changes with each finished task. `now_ms` is from a monotonic clock.
    pub fn record(&mut self, position: i64, backlog: u64, now_ms: u64) -> PipelineHealth {
        let previous = self.previous.replace((position, backlog));
        let is_advancing =
            backlog == 0 || previous.is_some_and(|it| it.0 != position || it.1 > backlog);
        if is_advancing || previous.is_none() {
            (self.has_advanced, self.since_ms) = (is_advancing, now_ms);
        }

        match now_ms.saturating_sub(self.since_ms) {
            STALL_MS.. => PipelineHealth::Stalled,
            ..RECENT_MS if self.has_advanced => PipelineHealth::Healthy,
            _ => PipelineHealth::Unconfirmed,
        }
    }
}
