//! What the site's hooks are told, and the request to run one.

use serde::{Deserialize, Serialize};

use crate::{DdbVersion, RolloutId, host::NodeSpec, traffic::TrafficHook};

/// What a hook is told about its host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HookSubject {
    pub nodes: Vec<NodeSpec>,
    /// The rollout that has stopped or judged the host, and its target.
    pub rollout: Option<(RolloutId, DdbVersion)>,
}

/// Asks a host agent to run a hook. It is repeated until the facts show the result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrafficRequest {
    pub hook: TrafficHook,
    /// That of the facts on which it was decided. The host agent ignores any other, so a late
    /// request undoes nothing.
    pub revision: u64,
    pub subject: HookSubject,
}
