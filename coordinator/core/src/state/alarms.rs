//! Open alarms, muted hosts, and the clusters for which Grayfin is on duty. Of a cluster's health,
//! only the nodes that were last seen to fail are stored.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    ClusterId, Code, HostId, NodeAlias, Token, plan::Plan, reason::Reason, rollout::RolloutState,
};
use serde::{Deserialize, Serialize};

use crate::state::{Rollout, State};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alarm {
    /// What is wrong now. Empty while the cluster proves its recovery.
    pub reasons: Vec<Reason>,
    /// The site was told that the database may not serve, and not yet that it does.
    pub is_outage: bool,
    /// It was only told that Grayfin cannot see the cluster, so an outage that is seen is news.
    pub is_blind: bool,
    /// The hosts whose nodes were lost or have failed since it was raised.
    pub hosts: BTreeSet<HostId>,
    /// The subjects that were lost since then, beside an isolation. Each is notified once.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub lost_beside_isolation: BTreeSet<String>,
}

/// The nodes whose last decisive probe has failed. Only a probe that works ends that, so it outlasts
/// resting probes, a failover and the rollout.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailingNodes {
    pub queries: BTreeSet<NodeAlias>,
    pub writes: BTreeSet<NodeAlias>,
}

/// An operator's word that a host is meant to stay down.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mute {
    pub by: String,
    pub reason: String,
    /// The newest fencing token then. A later lock of the host ends the mute.
    pub token: Token,
}

pub type MutedHosts = BTreeMap<ClusterId, BTreeMap<HostId, Mute>>;

impl Rollout {
    /// From its first lock, soak or halt to its end.
    pub(crate) fn is_on_duty(&self) -> bool {
        let has_halted = self.state == RolloutState::Halted || self.halt.at_ms.is_some();
        let is_soaking = !self.plan.soak_first.is_empty()
            && (self.canary.epoch > 0 || self.waiting.iter().any(|why| why.code == Code::Soaking));
        self.has_judged_hosts() || has_halted || is_soaking
    }
}

impl State {
    /// The clusters in which Grayfin has unfinished work. An open or pending alarm prolongs the
    /// duty.
    pub(crate) fn clusters_on_duty(&self) -> BTreeSet<&ClusterId> {
        let mut clusters = BTreeSet::new();
        for rollout in self.unfinished_rollouts().filter(|it| it.is_on_duty()) {
            clusters.extend(self.clusters_of(rollout));
        }
        clusters.extend(self.unrepaired_hosts().map(|(cluster, _)| cluster));
        clusters
    }

    /// The hosts that have failed or whose lock was broken, unless they are muted.
    pub(crate) fn unrepaired_hosts(&self) -> impl Iterator<Item = (&ClusterId, &HostId)> {
        let failed = self
            .failures
            .iter()
            .flat_map(|(cluster, failures)| failures.hosts.keys().map(move |host| (cluster, host)));
        let broken = self.broken.iter().filter(|lock| !lock.settled).flat_map(|lock| {
            let clusters =
                self.rollouts.get(&lock.rollout).into_iter().flat_map(|it| self.clusters_of(it));
            clusters.map(|cluster| (cluster, &lock.host))
        });
        failed.chain(broken).filter(|(cluster, host)| !self.is_muted(cluster, host))
    }

    /// Its own cluster. A turn takes the machine, with all its clusters.
    pub(crate) fn clusters_of<'a>(
        &'a self,
        rollout: &'a Rollout,
    ) -> impl Iterator<Item = &'a ClusterId> {
        [&rollout.cluster]
            .into_iter()
            .chain(self.colocated_clusters(&rollout.cluster, rollout.plan.turn.as_ref()))
    }

    /// The unfinished rollout of a cluster, or else its newest.
    pub(crate) fn latest_rollout(&self, cluster: &ClusterId) -> Option<&Rollout> {
        self.active_rollout(cluster).or_else(|| self.newest_rollout(Some(cluster)))
    }

    pub(crate) fn is_latest(&self, rollout: &Rollout) -> bool {
        !rollout.state.is_final()
            || self.latest_rollout(&rollout.cluster).is_some_and(|it| it.id == rollout.id)
    }

    /// The hosts that an isolation has left with nodes down, each with its plan.
    pub(crate) fn isolations(&self, cluster: &ClusterId) -> impl Iterator<Item = (&HostId, &Plan)> {
        self.failed_hosts(cluster).filter_map(|record| {
            let host = &record.failure.host;
            let token = record.left_down?;
            let mut isolations = self.rollouts.values().filter(|it| it.plan.kind().is_isolation());
            let rollout =
                isolations.find(|it| it.host(host).is_some_and(|run| run.token == Some(token)))?;
            Some((host, &rollout.plan))
        })
    }

    pub(crate) fn is_muted(&self, cluster: &ClusterId, host: &HostId) -> bool {
        self.muted_hosts.get(cluster).is_some_and(|hosts| hosts.contains_key(host))
    }

    pub fn alarm_reasons(&self, cluster: &ClusterId) -> &[Reason] {
        self.alarms.get(cluster).map_or(&[], |alarm| &alarm.reasons)
    }
}
