//! Whether two versions are known to work side by side, and which DolphinDB features a cluster
//! uses.

use crate::text::Attribution;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// What is known about a rolling upgrade between two versions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compatibility {
    /// The published level 1 to 5 (the minimum over the path), none where unknown.
    pub level: Option<u8>,
    /// Only the fourth number differs: `patch`, allowed, and not published for this pair.
    pub patch: bool,
    /// Where the level comes from, step by step.
    pub why: String,
    /// Why hosts may differ while they are upgraded. Without it an operator has to accept the
    /// risk.
    #[serde(
        default,
        deserialize_with = "Evidence::deserialize_stored",
        skip_serializing_if = "Option::is_none"
    )]
    pub evidence: Option<Evidence>,
}

/// Why two versions may run side by side in a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Evidence {
    /// Who vouches for it.
    pub kind: EvidenceKind,
    /// The source: a page of the vendor, a cluster of this site, or who accepted the risk and why.
    pub source: String,
    /// It is a cluster of this site, and nobody has relied on its proof before.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub first: bool,
    /// The operator who has accepted the risk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operator: Option<Attribution>,
}

impl Evidence {
    /// Who has accepted the risk, and why.
    pub(crate) fn describe_operator(&self) -> String {
        self.operator.as_ref().map_or_else(|| self.source.clone(), Attribution::to_string)
    }
}

impl std::fmt::Display for Evidence {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { kind, source, first: _, operator: _ } = self;
        match kind {
            EvidenceKind::Patch => write!(f, "only the fourth number changes"),
            EvidenceKind::Level => write!(f, "the vendor supports them side by side, {source}"),
            EvidenceKind::Tutorial => write!(f, "as in the vendor's own tutorial, {source}"),
            EvidenceKind::Site => write!(f, "proven on {source}"),
            EvidenceKind::Operator => {
                write!(f, "the risk was accepted by {}", self.describe_operator())
            }
        }
    }
}

/// Who vouches that two versions may run side by side.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EvidenceKind {
    /// The vendor, for all releases that differ only in the fourth number.
    Patch,
    /// The vendor, by the published level.
    Level,
    /// The vendor, whose own tutorial upgrades these releases host by host.
    Tutorial,
    /// This site: another cluster had the same upgrade, and stayed healthy for a day.
    Site,
    /// An operator, who accepted the risk.
    Operator,
}

/// The storage engines and features of a cluster, which both versions must support side by side.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeaturesInUse {
    /// The storage engines of its databases, as DolphinDB names them: `OLAP`, `TSDB`, `PKEY`.
    /// Databases of the canary do not count. Empty where it has no other.
    pub engines: BTreeSet<String>,
    /// Names of [`features`].
    pub features: BTreeSet<String>,
    /// Its nodes are simulated servers for tests, so nothing that happens there is proof for a
    /// real cluster.
    pub stand_in: bool,
}

/// What [`FeaturesInUse::features`] can name.
pub mod features {
    /// Stream tables with subscriptions.
    pub const STREAMS: &str = "streams";
    /// Stream tables of Raft groups of data nodes.
    pub const STREAMS_HA: &str = "streams-ha";
    /// MVCC tables of Raft groups of data nodes.
    pub const MVCC_HA: &str = "mvcc-ha";
    /// Replication to or from another cluster.
    pub const REPLICATION: &str = "replication";
}
