//! An operator vouches for a fact that Grayfin cannot read (S9): for one host and one lock, and
//! never for one that protects data.

use serde::{Deserialize, Serialize};

use crate::{HostId, RolloutId};

/// The facts that can be vouched for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum VouchedFact {
    /// The restart loses nothing that lives only in memory (S13).
    #[serde(rename = "memory-loss")]
    Memory,
    /// The nodes run the version that Grayfin has installed.
    #[serde(rename = "versions")]
    Version,
    /// The nodes have finished starting.
    #[serde(rename = "nodes-ready")]
    Readiness,
}

impl VouchedFact {
    pub const ALL: [Self; 3] = [Self::Memory, Self::Version, Self::Readiness];

    /// Returns the name that `--override` takes.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory-loss",
            Self::Version => "versions",
            Self::Readiness => "nodes-ready",
        }
    }

    /// Finds a fact by the name that `--override` takes.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|fact| fact.name() == name)
    }

    /// The DolphinDB script with which an operator checks the fact.
    pub const fn check_script(self) -> &'static str {
        match self {
            Self::Memory => {
                "[objs(true),getStreamingStat(),getStreamEngineStat(),getRecentJobs(),\
                 getScheduledJobs()]"
            }
            Self::Version => "version()",
            Self::Readiness => "isNodeInitialized()",
        }
    }

    pub fn vouch_command(self, rollout: &RolloutId, host: &HostId) -> String {
        format!("grayfin rollout retry {rollout} --host {host} --override {}=REASON", self.name())
    }

    /// Explains how to check the fact by hand, and how to continue then.
    pub fn remedy(self, rollout: &RolloutId, host: &HostId) -> String {
        format!(
            "if this stays, run `{}` on the nodes of {host} yourself; if all is well, `{}`",
            self.check_script(),
            self.vouch_command(rollout, host)
        )
    }

    /// The key under which a host agent's open lock stores the fact.
    pub fn key(self) -> String {
        format!("vouched/{}", self.name())
    }
}

/// What an operator has vouched for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vouch {
    /// The fact that was unknown.
    pub fact: VouchedFact,
    /// What Grayfin got instead of a parsable response.
    pub answer: String,
    /// The operator's reason.
    pub reason: String,
    /// The operator's name, from the certificate.
    pub by: String,
}
