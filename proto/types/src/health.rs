//! Whether a cluster serves, as every screen, page and document says it.

use serde::{Deserialize, Serialize};

use crate::{ClusterId, HostId};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HealthLevel {
    Serves,
    /// It serves, but a node, a host agent or a copy is missing, or something that worked fails.
    Degraded,
    Outage,
    /// Too little is seen. A level that this reader does not know counts as this one.
    #[serde(other)]
    Unknown,
}

impl HealthLevel {
    pub const WORST_FIRST: [Self; 4] = [Self::Outage, Self::Unknown, Self::Degraded, Self::Serves];

    /// As in JSON.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Serves => "serves",
            Self::Degraded => "degraded",
            Self::Outage => "outage",
            Self::Unknown => "unknown",
        }
    }

    pub const fn may_not_serve(self) -> bool {
        matches!(self, Self::Outage | Self::Unknown)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterHealth {
    pub cluster: ClusterId,
    pub level: HealthLevel,
    /// What is seen, and what is not checked.
    pub text: String,
    /// An alarm is open, and its cause lasts.
    pub alarm: bool,
    /// Advice, and the hosts that are muted.
    pub notes: Vec<String>,
    /// The configured nodes, also those of silent hosts.
    #[serde(default)]
    pub nodes: usize,
    /// Those of them that are seen up.
    #[serde(default)]
    pub nodes_up: usize,
    /// Set if Grayfin's restart of this host explains all that is missing, so nobody is needed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restarting: Option<HostId>,
}

impl ClusterHealth {
    /// Whether a screen that is about something else must show it.
    pub fn is_notable(&self) -> bool {
        self.level != HealthLevel::Serves || !self.notes.is_empty()
    }
}
