//! What host agents are asked to do with the canary.

use serde::{Deserialize, Serialize};

use crate::RolloutId;

/// What the canary does in this rollout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "kind", deny_unknown_fields)]
pub enum CanarySpec {
    /// None; the report says so.
    Off,
    /// A database of its own, created on first use.
    New { rows_per_second: u32 },
    /// A table that the site provides: `dfs://db` and table name, with the columns
    /// `epoch LONG, seq LONG, attempt INT, part INT, sent TIMESTAMP`.
    Table {
        /// The database, such as `dfs://trade`.
        database: String,
        /// The table's name in it.
        table: String,
        rows_per_second: u32,
    },
}

impl CanarySpec {
    /// Whether both write to the same table, at whatever rate.
    pub fn has_same_table(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::New { .. }, Self::New { .. }) => true,
            (
                Self::Table { database, table, .. },
                Self::Table { database: other_database, table: other_table, .. },
            ) => database == other_database && table == other_table,
            (Self::Off | Self::New { .. } | Self::Table { .. }, _) => false,
        }
    }
}

/// An order to a host agent to write, stop or check a canary.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CanaryOrder {
    /// The rollout it belongs to.
    pub rollout: RolloutId,
    /// The writer's epoch; each start of a writer on another host has the next one.
    pub epoch: u64,
    /// What to write.
    pub spec: CanarySpec,
    /// The rollout waits: write a row now and then instead of the spec's rate. A start with the
    /// epoch of a running writer only changes this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub idle: bool,
    /// This is the rollout's first writer: it first removes the rows of earlier rollouts from the
    /// canary's own tables.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reset: bool,
}

impl CanaryOrder {
    /// An order for the full rate that removes no rows.
    pub const fn new(rollout: RolloutId, epoch: u64, spec: CanarySpec) -> Self {
        Self { rollout, epoch, spec, idle: false, reset: false }
    }

    /// Whether both orders are about the same writer.
    pub fn is_same_writer(&self, other: &Self) -> bool {
        (&self.rollout, self.epoch, &self.spec) == (&other.rollout, other.epoch, &other.spec)
    }
}

/// A request to query the canary's table through every data and compute node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadProbe {
    /// `None` for a plan, which waits for the results.
    pub rollout: Option<RolloutId>,
    pub canary: CanarySpec,
}
