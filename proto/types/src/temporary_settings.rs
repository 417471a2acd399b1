//! Temporary settings of DolphinDB's controllers: while a host of their cluster is down, recovery
//! is suspended and no controller restarts stopped nodes (S10).
//!
//! DolphinDB keeps both in the memory of each controller's process. They are not replicated to the
//! other controllers, and a new process starts with the configured values. So each host agent sets
//! and restores the controller of its own host, and records the original values.

use serde::{Deserialize, Serialize};

use crate::{NodeAlias, Token, reason::Observed};

/// The desired settings of a cluster's controllers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TemporarySettings {
    /// Grows with each change. A host agent ignores an older one.
    pub version: u64,
    /// The lock whose host needs them; `None` when every controller is to be restored.
    #[serde(rename = "hold")]
    pub lock: Option<Token>,
    /// The changes, with the original values as far as the coordinators know them. Empty when
    /// every controller is restored.
    pub changes: Vec<TemporarySetting>,
}

/// What a host agent reports about the controller on its own host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TemporaryFacts {
    /// The version of the newest settings requested of it.
    pub version: u64,
    #[serde(rename = "hold")]
    pub lock: Option<Token>,
    /// The controller; none on a host without one.
    pub controller: Option<NodeAlias>,
    /// Its `datanodeRestartInterval` now, in seconds.
    pub restart_interval_s: Observed<u64>,
    /// What is, or may be, changed there, with the original values.
    pub changed: Vec<TemporarySetting>,
    /// Since when the controller has had the requested settings, in Unix milliseconds.
    pub since_ms: Option<u64>,
    /// Why it does not have them.
    pub problem: Option<String>,
}

/// Adds the changes that are not listed yet, so that each original value is recorded once.
pub fn merge_changes(
    changes: &mut Vec<TemporarySetting>,
    additions: impl IntoIterator<Item = TemporarySetting>,
) {
    for change in additions {
        if !changes.iter().any(|existing| existing.is_same_setting(change)) {
            changes.push(change);
        }
    }
}

/// A setting of DolphinDB's controllers that is changed while a host is down (S10).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "effect")]
pub enum TemporarySetting {
    /// Recovery is suspended. Whether it ran before cannot be read; it runs afterwards.
    SuspendedRecovery,
    /// `datanodeRestartInterval` is 0, so that no controller restarts stopped nodes.
    RestartInterval {
        /// The original interval, in seconds.
        original_s: u64,
    },
}

impl TemporarySetting {
    /// Whether both change the same setting, regardless of the original value.
    pub const fn is_same_setting(self, other: Self) -> bool {
        matches!(
            (self, other),
            (Self::SuspendedRecovery, Self::SuspendedRecovery)
                | (Self::RestartInterval { .. }, Self::RestartInterval { .. })
        )
    }

    /// The script that an operator would run on a DolphinDB controller to undo it.
    pub fn undo_script(self) -> String {
        match self {
            Self::SuspendedRecovery => "resumeRecovery()".to_owned(),
            Self::RestartInterval { original_s } => {
                format!("setDatanodeRestartInterval({original_s})")
            }
        }
    }
}

impl std::fmt::Display for TemporarySetting {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::SuspendedRecovery => f.write_str("recovery is suspended"),
            Self::RestartInterval { original_s } => {
                write!(f, "datanodeRestartInterval is 0 (it was {original_s} s before)")
            }
        }
    }
}
