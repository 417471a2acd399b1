//! The hosts and versions that have failed in a cluster. They outlive their rollouts (S7).

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{ClusterId, Code, DdbVersion, HostId, NodeAlias, RolloutId};
use serde::{Deserialize, Serialize};

use crate::state::State;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterFailures {
    pub hosts: BTreeMap<HostId, FailedHost>,
    /// One for each version, from the newest rollout in which it failed.
    pub versions: Vec<Failure>,
}

/// The first thing that went wrong with a host or a version in a rollout. What follows is often its consequence.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    pub rollout: RolloutId,
    pub host: HostId,
    pub version: DdbVersion,
    /// Milliseconds since 1970.
    pub at_ms: u64,
    pub code: Code,
    /// `None` for a failed start and for the site check.
    pub node: Option<NodeAlias>,
    pub evidence: String,
}

/// Its rollout is retained, with the previous version and the baselines.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedHost {
    pub failure: Failure,
    /// Every node that has failed since the host was last healthy.
    pub nodes: BTreeSet<NodeAlias>,
    /// Every way in which it has failed since then.
    pub codes: BTreeSet<Code>,
}

impl Failure {
    pub(crate) fn is_of(&self, version: &DdbVersion) -> bool {
        self.version.has_same_numbers(version) && self.version.has_same_variant(version)
    }

    pub fn describe(&self) -> String {
        let Self { rollout, host, version, evidence, .. } = self;
        let evidence = match &self.node {
            Some(node) => format!("{node}: {evidence}"),
            None => evidence.clone(),
        };
        format!("in rollout {rollout}, {host} failed with {version}: {evidence}")
    }
}

impl State {
    pub fn failed_hosts(&self, cluster: &ClusterId) -> impl Iterator<Item = &FailedHost> + use<'_> {
        self.failures.get(cluster).into_iter().flat_map(|failures| failures.hosts.values())
    }

    pub fn failed_host(&self, cluster: &ClusterId, host: &HostId) -> Option<&FailedHost> {
        self.failures.get(cluster)?.hosts.get(host)
    }

    pub fn failed_versions(&self, cluster: &ClusterId) -> &[Failure] {
        self.failures.get(cluster).map_or(&[], |failures| &failures.versions)
    }

    pub fn failed_version(&self, cluster: &ClusterId, version: &DdbVersion) -> Option<&Failure> {
        self.failed_versions(cluster).iter().find(|failure| failure.is_of(version))
    }
}
