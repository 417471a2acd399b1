//! Temporary settings of DolphinDB's controllers: while a host of their cluster is down, recovery is suspended
//! and no controller starts what was stopped (S10).
//!
//! DolphinDB keeps both in the memory of each controller's process. The other controllers are not told, and the
//! next process begins with what is configured. So each host agent sets and restores the controller of its own
//! host, and writes down what was there before.

use serde::{Deserialize, Serialize};

use crate::{NodeAlias, Token, reason::Observed};

/// What the controllers of a cluster are to have set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TemporarySettings {
    /// Grows with each change. A host agent ignores an older one.
    pub version: u64,
    /// The lock whose host needs them; none when every controller is to be as before.
    #[serde(rename = "hold")]
    pub lock: Option<Token>,
    /// What is changed, with the values of before as far as the coordinators know them. It is empty when every
    /// controller is restored.
    pub changes: Vec<TemporarySetting>,
}

/// What a host agent says of the controller on its own host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TemporaryFacts {
    /// The newest settings that it was asked for.
    pub version: u64,
    #[serde(rename = "hold")]
    pub lock: Option<Token>,
    /// The controller; none on a host without one.
    pub controller: Option<NodeAlias>,
    /// Its `datanodeRestartInterval` now, in seconds.
    pub restart_interval_s: Observed<u64>,
    /// What is changed there, or may be, with the values of before.
    pub changed: Vec<TemporarySetting>,
    /// Since when it is as it was asked for, milliseconds since 1970.
    pub since_ms: Option<u64>,
    /// Why it is not.
    pub problem: Option<String>,
}

/// Adds changes that are not there yet: what was there before is noted once.
pub fn add(changes: &mut Vec<TemporarySetting>, more: impl IntoIterator<Item = TemporarySetting>) {
    for one in more {
        if !changes.iter().any(|known| known.is_alike(one)) {
            changes.push(one);
        }
    }
}

/// A setting of DolphinDB's controllers that is changed while a host is down (S10).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "effect")]
pub enum TemporarySetting {
    /// Recovery is suspended; before, it ran.
    SuspendedRecovery,
    /// `datanodeRestartInterval` is 0, so that no controller starts what was stopped.
    RestartInterval {
        /// Seconds before.
        original_s: u64,
    },
}

impl TemporarySetting {
    /// Tells whether both change the same thing, whatever it was before.
    pub const fn is_alike(self, other: Self) -> bool {
        matches!(
            (self, other),
            (Self::SuspendedRecovery, Self::SuspendedRecovery)
                | (Self::RestartInterval { .. }, Self::RestartInterval { .. })
        )
    }

    /// What a person would run on a DolphinDB controller to undo it.
    pub fn undone_by_hand(self) -> String {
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
            Self::SuspendedRecovery => f.write_str("recovery is suspended (it ran before)"),
            Self::RestartInterval { original_s } => {
                write!(f, "datanodeRestartInterval is 0 (it was {original_s} s before)")
            }
        }
    }
}

/// An order that older coordinators gave: one host agent changed a setting on every controller, or restored it.
/// Ledgers of that time have it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LegacySettingOrder {
    /// What was changed.
    pub effect: TemporarySetting,
    /// It was restored.
    pub pay: bool,
}
