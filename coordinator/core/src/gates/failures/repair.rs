//! What the repair of a failed host does not wait for (S7). Nothing here reaches the quorums or the
//! last copies (S4).

use std::collections::BTreeSet;

use grayfin_types::{
    Code, HostId, NodeAlias,
    host::{NodeFacts, ProcessState},
    ids::NodeRole,
    reason::{Observed, Reason},
};

use crate::gates::{self, Gate, GateInput, GatePhase};

/// A failed node whose process has changed within this time may be in a crash loop.
const CRASH_LOOP_MS: u64 = 300_000;

impl<'a> GateInput<'a> {
    /// The hosts that the cluster must be able to do without. Before a start these are all hosts.
    /// If one is down already, it is only that one: the others are checked when it is up again.
    pub fn hosts_going_down(&self) -> Vec<&'a HostId> {
        if self.hosts.len() > 1
            && !self.unstable_nodes().is_empty()
            && let Some(first) = most_urgent(self, self.hosts)
        {
            return vec![first];
        }
        let down: Vec<&HostId> =
            self.hosts.iter().filter(|host| !self.accepted_exited_nodes(host).is_empty()).collect();
        if self.phase == GatePhase::Start && !down.is_empty() {
            return down;
        }
        self.hosts.iter().collect()
    }

    /// Whether the host had failed when this rollout was planned.
    pub(crate) fn is_repair(&self, host: &HostId) -> bool {
        let has_failed = self
            .rollout
            .map_or_else(|| self.is_failed_host(host), |it| it.plan.failed_hosts.contains(host));
        has_failed && self.kind.controls_nodes()
    }

    /// The recorded nodes of the failed hosts that have not come up again. Empty if only healthy
    /// hosts are to be stopped, because failed nodes are excused only for a repair.
    pub(crate) fn failed_nodes(&self) -> BTreeSet<NodeAlias> {
        let is_about_repair =
            self.hosts.is_empty() || self.hosts.iter().any(|host| self.is_repair(host));
        if !is_about_repair {
            return BTreeSet::new();
        }

        let Some(rollout) = self.rollout else {
            let pending = self.state.failed_hosts(self.cluster).filter(|record| {
                self.keeps_version(&record.failure.host)
                    || self.hosts.contains(&record.failure.host)
            });
            return pending
                .flat_map(|it| &it.nodes & &self.nodes_of(&it.failure.host).unwrap_or_default())
                .collect();
        };

        let mut nodes = rollout.plan.failed_nodes.clone();
        if !nodes.is_empty() {
            for node in rollout.upgraded_nodes() {
                nodes.remove(&node.alias);
            }
        }
        nodes
    }

    /// The [`Self::failed_nodes`] that are down, or may be in a crash loop. A node that only fails
    /// queries is not included, so checks wait for it as usual.
    pub(crate) fn unstable_nodes(&self) -> BTreeSet<NodeAlias> {
        let mut nodes = self.failed_nodes();
        // An override may have accepted down nodes of a host that goes after this one.
        if let Some(host) = self.host().filter(|host| self.is_repair(host)) {
            nodes.extend(
                self.accepted_down().difference(&self.nodes_of(host).unwrap_or_default()).cloned(),
            );
        }
        if nodes.is_empty() {
            return nodes;
        }

        let down: BTreeSet<NodeAlias> =
            gates::nodes_down(self).into_iter().flatten().map(|it| it.alias).collect();
        nodes.retain(|node| down.contains(node) || self.may_crash_loop(node));
        nodes
    }

    /// Whether a node of a failed host has changed within the last [`CRASH_LOOP_MS`].
    fn may_crash_loop(&self, node: &NodeAlias) -> bool {
        let key = (self.cluster.clone(), node.clone());
        self.state
            .failed_hosts(self.cluster)
            .filter_map(|record| self.view.hosts.get(&record.failure.host))
            .find_map(|host| host.changed_ms.get(&key))
            .is_some_and(|at_ms| self.now_ms.saturating_sub(*at_ms) < CRASH_LOOP_MS)
    }

    /// Whether chunks may lack replicas, or be copied, because of a failed data node.
    pub(crate) fn has_failed_replicas(&self) -> bool {
        let unstable = self.unstable_nodes();
        let mut specs = self.nodes().into_iter().flatten().map(|node| &node.spec);
        !unstable.is_empty()
            && specs.any(|it| it.role == NodeRole::DataNode && unstable.contains(&it.alias))
    }
}

/// The host that must go before the others: a left-down one; otherwise, of the failed hosts and
/// those with accepted down nodes, one that the cluster can do without.
pub(crate) fn most_urgent<'a>(
    input: &GateInput<'_>,
    hosts: impl IntoIterator<Item = &'a HostId>,
) -> Option<&'a HostId> {
    let is_up = |host: &HostId| input.accepted_exited_nodes(host).is_empty();
    let blockers = |host: &HostId, checks: &[Gate]| {
        let host_input = GateInput { hosts: std::slice::from_ref(host), ..*input };
        gates::failures(&gates::evaluate_gates(checks.iter().copied(), &host_input))
    };
    let has_last_serving_node = |host: &HostId| {
        input.phase != GatePhase::Start
            && blockers(host, &[Gate::ServingElsewhere])
                .iter()
                .any(|why| why.code == Code::LastServing)
    };
    let is_left_down = |host: &HostId| input.state.is_left_down(input.cluster, host);

    let candidates = hosts.into_iter().filter(|host| {
        let has_failed = input.is_repair(host) || input.is_failed_host(host);
        is_left_down(host) || !is_up(host) || (has_failed && !has_last_serving_node(host))
    });
    candidates.min_by_key(|host| RepairOrder {
        is_not_left_down: !is_left_down(host),
        is_needed_for_quorum: !blockers(host, &[Gate::ControllerQuorum, Gate::RaftGroups])
            .is_empty(),
        is_needed_for_chunks: !blockers(host, &[Gate::ReplicaElsewhere, Gate::PartitionCapacity])
            .is_empty(),
        is_up: is_up(host),
        is_not_chosen: input.schedule.first.as_ref() != Some(host),
    })
}

/// The order of the hosts that need a repair. Earlier fields count more, and `false` goes first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RepairOrder {
    is_not_left_down: bool,
    is_needed_for_quorum: bool,
    is_needed_for_chunks: bool,
    is_up: bool,
    is_not_chosen: bool,
}

/// The nodes of a host that have a process, and answer neither their own host agent nor the
/// observer.
pub(crate) fn hung_nodes(input: &GateInput<'_>, host: &HostId) -> Vec<Reason> {
    let describe = |node: &NodeFacts| {
        let (ProcessState::Running(process), Observed::Unknown(_)) = (&node.process, &node.version)
        else {
            return None;
        };
        let observed_nodes = input.nodes().ok()?;
        let is_unresponsive = observed_nodes
            .iter()
            .any(|it| it.spec.alias == node.spec.alias && it.answers != Observed::Known(true));
        if !is_unresponsive {
            return None;
        }

        let role = node.spec.role;
        let pid = process.pid;
        let evidence = format!("this {role} runs as process {pid}, and does not answer");
        let remedy = format!("if its log shows no progress, end it: `kill -9 {pid}` on {host}");
        Some(Reason::new(Code::NodeHung, node.spec.alias.as_str(), evidence, remedy))
    };
    input.host_facts(host).into_iter().flat_map(|facts| &facts.nodes).filter_map(describe).collect()
}

pub(crate) fn hung_failed_nodes(input: &GateInput<'_>) -> Vec<Reason> {
    input
        .state
        .failed_hosts(input.cluster)
        .flat_map(|it| hung_nodes(input, &it.failure.host))
        .collect()
}

pub(crate) fn hung_upgraded_nodes(input: &GateInput<'_>) -> Vec<Reason> {
    let upgraded = input.rollout.into_iter().flat_map(|rollout| rollout.upgraded_hosts());
    upgraded
        .filter(|run| run.started_ms.is_some())
        .flat_map(|run| hung_nodes(input, &run.host))
        .collect()
}
