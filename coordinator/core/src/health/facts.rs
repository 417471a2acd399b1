//! The input of the health function. Whatever is too old is left out here, once.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    ClusterId, HostId, NodeAlias,
    cluster::{ChunkFacts, ClusterFacts},
    host::{HostFacts, NodeFacts, NodeSpec, ProcessState},
    ids::NodeRole,
    reason::Observed,
};

use crate::{
    gates::{
        GateInput, GatePhase,
        evidence::{
            self, Aspect, EvidenceState,
            standing::{StandingFailure, urgent_failures},
            writes::have_writes_timed_out,
        },
    },
    state::{Rollout, State},
    view::{
        View,
        cluster::{ClusterView, reads_cluster_nodes},
    },
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NodeState {
    Up,
    /// Its host agent sees no process. No election explains that.
    Exited,
    Unresponsive,
    Unseen,
}

impl NodeState {
    pub(crate) const fn is_down(self) -> bool {
        matches!(self, Self::Exited | Self::Unresponsive)
    }

    pub(crate) fn on_host(node: &NodeFacts, host: &HostFacts) -> Self {
        match (&node.process, &node.ready) {
            (ProcessState::Absent, _) => Self::Exited,
            (_, Observed::Known(true)) => Self::Up,
            // A controller that answers is not ready while it lacks a leader.
            (_, Observed::Known(false)) if node.spec.role == NodeRole::Controller => Self::Up,
            (_, Observed::Known(false)) => Self::Unresponsive,
            _ if host.login_failure.is_some() => Self::Unseen,
            _ if node.version.known().is_some() => Self::Up,
            _ => Self::Unresponsive,
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct ObservedNode<'a> {
    pub(crate) spec: &'a NodeSpec,
    pub(crate) host: Option<&'a HostId>,
    /// What its own host agent reports.
    pub(crate) local: Option<&'a NodeFacts>,
    pub(crate) state: NodeState,
}

impl<'a> ObservedNode<'a> {
    const fn unseen(spec: &'a NodeSpec) -> Self {
        Self { spec, host: None, local: None, state: NodeState::Unseen }
    }

    /// The process that its own host agent sees.
    pub(crate) fn pid(&self) -> Option<u32> {
        let ProcessState::Running(process) = &self.local?.process else { return None };
        Some(process.pid)
    }

    /// Its host, or else its address.
    pub(crate) fn machine(&self) -> &'a str {
        self.host.map_or(&self.spec.address, HostId::as_str)
    }
}

#[derive(Debug)]
pub(crate) struct HealthFacts<'a> {
    /// `None` where the host agent is silent.
    pub(crate) hosts: BTreeMap<&'a HostId, Option<&'a HostFacts>>,
    pub(crate) nodes: BTreeMap<&'a NodeAlias, ObservedNode<'a>>,
    /// The hosts whose nodes answer only their own host agent.
    pub(super) cut_off_hosts: BTreeSet<&'a HostId>,
    /// What the observer sees. An idle cluster has none.
    pub(crate) observed: Option<&'a ClusterFacts>,
    pub(super) chunks: Option<&'a ChunkFacts>,
    /// A leader that was just elected has answered the scan, so it may lack replicas that exist.
    pub(super) is_scan_premature: bool,
    /// How many chunks lacked copies before Grayfin stopped anything.
    pub(super) baseline_chunks: Option<u64>,
    /// What the canary shows. `None` if the cluster has had no rollout.
    pub(super) writes: Option<EvidenceState>,
    pub(super) have_writes_timed_out: bool,
    pub(super) failures: Vec<StandingFailure>,
    /// Grayfin is on duty, so people may believe that it probes the nodes.
    pub(super) is_probed: bool,
    /// The host that Grayfin is restarting.
    pub(super) restarting_host: Option<&'a HostId>,
    pub(super) has_alarm: bool,
}

impl<'a> HealthFacts<'a> {
    /// Collects the facts about a cluster that are fresh and can be trusted.
    pub(super) fn gather(
        state: &'a State,
        view: &'a View,
        cluster: &'a ClusterId,
        now_ms: u64,
    ) -> Self {
        let latest = state.latest_rollout(cluster);
        let active = latest.filter(|it| !it.state.is_final());
        let age_max_ms =
            active.map_or(view.limits.fact_age_max_ms, |it| it.plan.policy.fact_age_max_ms);
        let is_fresh = |at_ms: u64| now_ms.saturating_sub(at_ms) <= age_max_ms;

        let hosts = BTreeMap::from_iter(state.hosts_of(cluster).map(|registration| {
            let facts = view.facts(&registration.host, cluster).filter(|it| is_fresh(it.at_ms));
            (&registration.host, facts.map(|it| &it.value))
        }));
        // To a host agent that cannot log in, healthy nodes seem to fail. Ignore its probes.
        let can_log_in = |host: &HostId| {
            hosts.get(host).copied().flatten().is_none_or(|it| it.login_failure.is_none())
        };

        let cluster_view = view.clusters.get(cluster).filter(|it| it.observer.is_some());
        let observed = (cluster_view.and_then(|it| it.facts.as_ref()))
            .filter(|it| is_fresh(it.at_ms) && can_log_in(&it.value.seen_from))
            .map(|it| &it.value);
        let scan = (cluster_view.and_then(|it| it.chunks.as_ref())).filter(|scan| {
            is_fresh(scan.scanned_ms.saturating_add(scan.facts.staleness_allowance_ms()))
        });

        let input = latest
            .map(|it| GateInput::for_rollout(state, view, it, GatePhase::Grant, None, now_ms));
        let writes = input.and_then(|it| evidence::assess(&it, Aspect::ClusterWrites).pop());

        let restarting_host = active.and_then(|it| view.restarting_host(it, now_ms));
        let reporting = hosts.iter().filter(|(_, facts)| facts.is_some() && observed.is_some());
        let cut_off_hosts = reporting
            .map(|(host, _)| *host)
            // The observer may have probed a restarted host just before its nodes came up.
            .filter(|host| Some(*host) != restarting_host && view.is_cut_off(host, cluster))
            .collect();

        let mut facts = Self {
            hosts,
            cut_off_hosts,
            nodes: BTreeMap::new(),
            observed,
            chunks: scan.map(|it| &*it.facts),
            is_scan_premature: cluster_view.is_some_and(ClusterView::is_scan_premature),
            baseline_chunks: latest.and_then(count_baseline),
            writes: writes.map(|it| it.evidence),
            have_writes_timed_out: input.as_ref().is_some_and(have_writes_timed_out),
            failures: input.as_ref().map(urgent_failures).unwrap_or_default(),
            is_probed: view.duties.contains_key(cluster),
            restarting_host,
            has_alarm: !state.alarm_reasons(cluster).is_empty(),
        };
        facts.add_local_nodes();
        facts.add_observed_nodes();
        facts.add_silent_hosts(state, view, cluster, latest);
        facts
    }

    fn add_local_nodes(&mut self) {
        for host in self.hosts.values().copied().flatten() {
            for spec in host.configured.iter().filter(|_| reads_cluster_nodes(host)) {
                self.nodes.entry(&spec.alias).or_insert_with(|| ObservedNode::unseen(spec));
            }
            for node in &host.nodes {
                let state = NodeState::on_host(node, host);
                // With a copied configuration, two hosts claim a node. The one where it is up wins.
                if self.nodes.get(&node.spec.alias).is_none_or(|it| it.state != NodeState::Up) {
                    let observed = ObservedNode {
                        spec: &node.spec,
                        host: Some(&host.host),
                        local: Some(node),
                        state,
                    };
                    self.nodes.insert(&node.spec.alias, observed);
                }
            }
        }
    }

    /// Corrects the nodes with the observer's facts. They take precedence, except over a known
    /// exit: the observer sees a node as clients do, and knows the live configuration.
    fn add_observed_nodes(&mut self) {
        let Some(live_nodes) =
            self.observed.and_then(|it| it.nodes.known()).filter(|it| !it.is_empty())
        else {
            return;
        };
        let aliases = BTreeSet::from_iter(live_nodes.iter().map(|node| &node.spec.alias));
        self.nodes.retain(|alias, node| node.local.is_some() || aliases.contains(alias));

        for node in live_nodes {
            let entry = self
                .nodes
                .entry(&node.spec.alias)
                .or_insert_with(|| ObservedNode::unseen(&node.spec));
            if entry.state != NodeState::Exited {
                let is_responsive = node.up && node.answers == Observed::Known(true);
                entry.state = if is_responsive { NodeState::Up } else { NodeState::Unresponsive };
            }
        }
    }

    /// Adds the nodes of hosts without fresh facts, from their last report and the last plan.
    fn add_silent_hosts(
        &mut self,
        state: &'a State,
        view: &'a View,
        cluster: &'a ClusterId,
        latest: Option<&'a Rollout>,
    ) {
        for registration in state.hosts.in_cluster(cluster) {
            let host = &registration.host;
            if matches!(self.hosts.get(host), Some(Some(_))) {
                continue;
            }
            let reported = view.hosts.get(host).into_iter().flat_map(|it| it.last_nodes(cluster));
            let planned =
                latest.and_then(|it| it.plan.host(host)).into_iter().flat_map(|it| &it.nodes);
            for spec in reported.chain(planned) {
                if registration.declared_dead.is_none() {
                    self.nodes.entry(&spec.alias).or_insert_with(|| ObservedNode::unseen(spec));
                }
                if let Some(node) = self.nodes.get_mut(&spec.alias) {
                    node.host.get_or_insert(host);
                }
            }
        }
    }

    pub(super) fn do_writes_work(&self) -> bool {
        self.writes == Some(EvidenceState::Works)
    }

    pub(crate) fn state_of(&self, node: &NodeAlias) -> NodeState {
        self.nodes.get(node).map_or(NodeState::Unseen, |it| it.state)
    }

    pub(crate) fn is_silent(&self, host: &HostId) -> bool {
        matches!(self.hosts.get(host), Some(None))
    }

    pub(crate) fn nodes_of(&self, host: &HostId) -> impl Iterator<Item = &ObservedNode<'a>> {
        self.nodes.values().filter(move |node| node.host == Some(host))
    }

    /// Whether its host agent reports, and all its nodes answer.
    pub(crate) fn is_up(&self, host: &HostId) -> bool {
        !self.is_silent(host) && self.nodes_of(host).all(|node| node.state == NodeState::Up)
    }

    pub(super) fn with_role(
        &self,
        role: NodeRole,
    ) -> impl Iterator<Item = &ObservedNode<'a>> + Clone {
        self.nodes.values().filter(move |node| node.spec.role == role)
    }
}

pub(super) fn describe_cut_off(host: &HostId) -> String {
    format!("{host} may be cut off from the other hosts: its nodes answer only its own host agent")
}

fn count_baseline(rollout: &Rollout) -> Option<u64> {
    let listed = u64::try_from(rollout.baseline.as_ref()?.len()).ok()?;
    Some(rollout.baselines.values().map(|list| list.chunks).fold(listed, u64::max))
}
