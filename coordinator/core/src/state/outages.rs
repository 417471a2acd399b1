//! The times in which nodes were down without a stop by Grayfin, for a rollout's report.

use grayfin_types::{HostId, NodeAlias};
use serde::{Deserialize, Serialize};

/// A time in which a node was seen down. Each end is up to a probe interval late.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeOutage {
    pub host: HostId,
    pub node: NodeAlias,
    /// Milliseconds since 1970.
    pub from_ms: u64,
    /// `None` until it is seen up again, which may be after the end of its rollout.
    pub until_ms: Option<u64>,
}

impl NodeOutage {
    pub const fn is_open(&self) -> bool {
        self.until_ms.is_none()
    }
}
