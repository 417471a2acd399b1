//! The hosts and versions that have failed in a cluster. They outlive their rollouts (S7).
//!
//! Each has a set of entries, so that no failure hides another.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use grayfin_types::{
    ClusterId, Code, DdbVersion, HostId, NodeAlias, RolloutId, Token, host::MemoryObject,
};
use serde::{Deserialize, Serialize};

use crate::state::{
    State,
    code_policy::{Cause, code_policy},
};

/// Far more failed versions than a cluster ever sees; it bounds what a host agent's reports can
/// add.
pub(crate) const VERSIONS_MAX: usize = 100;

/// A sentence quotes this many entries.
const QUOTED_MAX: usize = 5;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterFailures {
    pub hosts: BTreeMap<HostId, FailedHost>,
    /// The entries of all versions, oldest first.
    pub versions: Vec<Failure>,
}

/// An entry: one way in which a node or host has failed with a version, from the newest rollout
/// that saw it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    pub rollout: RolloutId,
    pub host: HostId,
    pub version: DdbVersion,
    /// Milliseconds since 1970.
    pub at_ms: u64,
    pub code: Code,
    /// `None` if the reason names no node of the host.
    pub node: Option<NodeAlias>,
    pub evidence: String,
    #[serde(default, skip_serializing_if = "super::is_default")]
    pub cause: FailureCause,
    /// For a version: an old node was down, and the host has not failed.
    #[serde(default, skip_serializing_if = "super::is_default")]
    pub spares_host: bool,
}

/// How strongly a failure speaks against its version, weakest first. In its own cluster each needs
/// consent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FailureCause {
    Unknown,
    /// Stored before format 14. No rollback goes to that version.
    #[default]
    Unrecorded,
    /// An upgraded node has shown it. The version needs consent in all clusters, and no rollback
    /// goes to it.
    Node,
}

impl FailureCause {
    pub(crate) const fn of(code: Code) -> Self {
        match code_policy(code).cause {
            Cause::Node => Self::Node,
            Cause::Unknown | Cause::Site | Cause::Own | Cause::Wait => Self::Unknown,
        }
    }
}

/// The rollouts of its entries are retained, with the previous version and the baselines.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedHost {
    /// The first thing that went wrong in its newest rollout. What follows is often its
    /// consequence.
    pub failure: Failure,
    /// Oldest first.
    #[serde(default)]
    pub(crate) entries: Vec<Failure>,
    /// Every node that has failed since the host was last healthy. After a failed start, all its
    /// nodes.
    pub nodes: BTreeSet<NodeAlias>,
    /// Those of its entries.
    pub codes: BTreeSet<Code>,
    /// What its startup scripts had created before a [`Code::MemoryLoss`]. It must all be there
    /// again.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub memory: Vec<MemoryObject>,
    /// The lock that was closed without bringing it up. It is disturbed until it is up again (S1).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left_down: Option<Token>,
}

impl FailedHost {
    pub fn entries(&self) -> &[Failure] {
        &self.entries
    }

    pub fn describe(&self) -> String {
        describe_entries(self.entries(), Failure::describe)
    }
}

/// Quotes the strongest entries first.
pub(crate) fn describe_entries<'a>(
    entries: impl IntoIterator<Item = &'a Failure>,
    describe: impl Fn(&Failure) -> String,
) -> String {
    let mut entries = Vec::from_iter(entries);
    entries.sort_by_key(|it| Reverse(it.strength()));

    let omitted = entries.len().saturating_sub(QUOTED_MAX);
    let mut parts = Vec::from_iter(entries.into_iter().take(QUOTED_MAX).map(describe));
    parts.extend((omitted > 0).then(|| format!("and {omitted} more like this")));
    parts.join("; ")
}

impl Failure {
    const fn strength(&self) -> (FailureCause, bool) {
        (self.cause, !self.spares_host)
    }

    pub(crate) fn is_same_entry(&self, other: &Self) -> bool {
        self.host == other.host
            && self.node == other.node
            && self.is_of(&other.version)
            && self.code == other.code
            && self.strength() == other.strength()
    }

    pub(crate) fn is_of(&self, version: &DdbVersion) -> bool {
        self.version.has_same_numbers(version) && self.version.has_same_variant(version)
    }

    pub fn describe(&self) -> String {
        let Self { rollout, host, version, .. } = self;
        let evidence = self.evidence_with_node();
        if self.spares_host {
            return format!(
                "in rollout {rollout}, an old node went down beside {version}: {evidence}"
            );
        }
        format!("in rollout {rollout}, {host} failed with {version}: {evidence}")
    }

    /// The same for an operator of another cluster.
    pub(crate) fn describe_in(&self, cluster: &ClusterId) -> String {
        if self.spares_host {
            return format!("{cluster}: {}", self.describe());
        }
        let Self { rollout, host, version, .. } = self;
        let evidence = self.evidence_with_node();
        format!(
            "{version} has failed in the cluster {cluster}, on {host} in rollout {rollout}: \
             {evidence}"
        )
    }

    fn evidence_with_node(&self) -> String {
        let evidence = &self.evidence;
        self.node.as_ref().map_or_else(|| evidence.clone(), |node| format!("{node}: {evidence}"))
    }
}

impl State {
    pub fn failed_hosts(&self, cluster: &ClusterId) -> impl Iterator<Item = &FailedHost> + use<'_> {
        self.failures.get(cluster).into_iter().flat_map(|failures| failures.hosts.values())
    }

    pub fn failed_host(&self, cluster: &ClusterId, host: &HostId) -> Option<&FailedHost> {
        self.failures.get(cluster)?.hosts.get(host)
    }

    pub fn is_left_down(&self, cluster: &ClusterId, host: &HostId) -> bool {
        self.failed_host(cluster, host).is_some_and(|record| record.left_down.is_some())
    }

    /// The left-down machines that serve one of these clusters, each with the cluster in which it
    /// has failed.
    pub(crate) fn left_down_hosts(
        &self,
        covers: &BTreeSet<ClusterId>,
    ) -> impl Iterator<Item = (&ClusterId, &FailedHost)> {
        let records = self
            .failures
            .iter()
            .flat_map(|(cluster, it)| it.hosts.values().map(move |record| (cluster, record)));
        records.filter(|(_, record)| {
            record.left_down.is_some()
                && self
                    .hosts
                    .get(&record.failure.host)
                    .is_some_and(|it| !it.clusters.is_disjoint(covers))
        })
    }

    /// A partner's left-down host that holds a cluster back. None does while the cluster has one of
    /// its own to repair.
    pub(crate) fn partner_left_down(
        &self,
        cluster: &ClusterId,
        partner: &ClusterId,
    ) -> Option<(ClusterId, Failure)> {
        let find = |served: &ClusterId| {
            self.left_down_hosts(&BTreeSet::from([served.clone()]))
                .next()
                .map(|(cluster, it)| (cluster.clone(), it.failure.clone()))
        };
        find(partner).filter(|_| find(cluster).is_none())
    }

    /// Whether an ended rollout may have left a host of a cluster's partner down.
    pub(crate) fn is_partner_down(&self, cluster: &ClusterId, partner: &ClusterId) -> bool {
        self.unsettled_broken_lock(partner).is_some()
            || self.partner_left_down(cluster, partner).is_some()
    }

    pub fn version_entries(&self, cluster: &ClusterId) -> &[Failure] {
        self.failures.get(cluster).map_or(&[], |failures| &failures.versions)
    }

    /// The strongest entry of each version.
    pub fn failed_versions(&self, cluster: &ClusterId) -> Vec<&Failure> {
        let entries = self.version_entries(cluster).iter();
        entries.filter(|it| self.failed_version(cluster, &it.version) == Some(it)).collect()
    }

    /// Its strongest entry.
    pub fn failed_version(&self, cluster: &ClusterId, version: &DdbVersion) -> Option<&Failure> {
        let entries = self.version_entries(cluster).iter().filter(|it| it.is_of(version));
        entries.min_by_key(|it| Reverse(it.strength()))
    }

    /// The entries of a version in all clusters.
    pub(crate) fn version_failures<'a>(
        &'a self,
        version: &'a DdbVersion,
    ) -> impl Iterator<Item = (&'a ClusterId, &'a Failure)> {
        self.failures.iter().flat_map(move |(cluster, failures)| {
            failures.versions.iter().filter(|it| it.is_of(version)).map(move |it| (cluster, it))
        })
    }

    /// What acknowledging a host clears.
    pub(crate) fn acknowledged_entries(
        &self,
        cluster: &ClusterId,
        host: &HostId,
        clears_version: bool,
    ) -> Vec<&Failure> {
        let host_entries =
            self.failed_host(cluster, host).map(FailedHost::entries).unwrap_or_default();
        let version_entries = self.version_entries(cluster).iter();
        let version_entries = version_entries
            .filter(|it| clears_version && it.host == *host && !host_entries.contains(it));
        host_entries.iter().chain(version_entries).collect()
    }

    /// Those of them for which an upgrade of this cluster needs consent.
    pub(crate) fn blocking_failures<'a>(
        &'a self,
        cluster: &'a ClusterId,
        version: &'a DdbVersion,
    ) -> impl Iterator<Item = (&'a ClusterId, &'a Failure)> {
        self.version_failures(version).filter(move |(failed_in, failure)| {
            *failed_in == cluster || failure.cause == FailureCause::Node
        })
    }

    /// A consent names this one, and covers those before it.
    pub(crate) fn newest_blocking_failure<'a>(
        &'a self,
        cluster: &'a ClusterId,
        version: &'a DdbVersion,
    ) -> Option<&'a Failure> {
        self.blocking_failures(cluster, version)
            .map(|(_, failure)| failure)
            .max_by_key(|it| it.at_ms)
    }

    pub(crate) fn has_failed_hosts(&self, cluster: &ClusterId) -> bool {
        self.failed_hosts(cluster).next().is_some()
    }
}
