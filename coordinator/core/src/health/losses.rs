//! Which missing nodes are expected. Only here does a rollout matter to an alarm, and it excuses no
//! outage.

use std::collections::BTreeSet;

use grayfin_types::{
    ClusterId, Code, HostId, NodeAlias, host::NodeSpec, reason::Reason, rollout::RolloutState,
};

use crate::{
    advice::operator_actions::{is_busy, start_now_remedy},
    gates::{GateInput, GatePhase},
    health::{
        self, Concern, Health, NodeState,
        facts::{ObservedNode, describe_cut_off},
    },
    state::{
        FailedHost, Rollout, State,
        commands::{Response, wrong_state},
    },
    view::View,
};

pub(crate) struct LossReview<'a> {
    pub(crate) state: &'a State,
    pub(crate) view: &'a View,
    pub(crate) cluster: &'a ClusterId,
    pub(crate) health: &'a Health<'a>,
    pub(crate) now_ms: u64,
}

impl<'a> LossReview<'a> {
    /// The nodes and machines that are missing unexpectedly.
    pub(super) fn unexpected_losses(&self) -> Vec<Concern<'a>> {
        let mut missing = Vec::from_iter(self.missing_nodes());
        if missing.is_empty() {
            return Vec::new();
        }
        // The remedies are typed in this order: a DolphinDB agent starts the data nodes.
        missing.sort_by_key(|node| node.spec.role);

        let dead = self.state.dead_nodes(self.cluster);
        let reported_nodes = self.named_nodes();
        let is_halted_or_busy = self.state.active_rollout(self.cluster).is_some_and(|rollout| {
            rollout.state == RolloutState::Halted || rollout.current_host().is_some_and(is_busy)
        });

        let mut losses: Vec<Concern<'_>> = Vec::new();
        for node in missing.iter().filter(|it| !dead.contains(&it.spec.alias)) {
            let reason = self.describe(node);
            let is_same = |other: &Reason| other.subject_key() == reason.subject_key();
            // An alarm that is already raised stays, even if a halt or failure names the node.
            // But an isolation is the remedy for the alarm about its clients.
            let is_left_down =
                node.host.is_some_and(|it| self.state.is_left_down(self.cluster, it));
            let is_remedied = |why: &Reason| is_left_down && why.code == Code::ClientsAffected;
            let mut alarm_reasons = self.state.alarm_reasons(self.cluster).iter();
            let is_alarmed = alarm_reasons.any(|why| is_same(why) && !is_remedied(why));
            let is_reported = reported_nodes.contains(&node.spec.alias) && !is_alarmed;
            if self.is_expected(node, is_reported) || losses.iter().any(|it| is_same(&it.reason)) {
                continue;
            }

            let is_second_host =
                missing.iter().any(|it| it.state.is_down() && it.machine() != node.machine());
            let is_critical =
                node.state == NodeState::Exited && (is_halted_or_busy || is_second_host);
            losses.push(Concern { host: node.host, node: None, reason, is_critical });
        }
        losses
    }

    /// Whether nodes are missing, and an operator has given up the hosts of all of them.
    pub(crate) fn are_all_given_up(&self) -> bool {
        let is_given_up = |host: &HostId| {
            self.state.is_muted(self.cluster, host) || !self.health.facts.hosts.contains_key(host)
        };
        let facts = &self.health.facts;
        // A node whose host is not known may be on any silent one.
        let silent = facts.hosts.keys().copied().filter(|it| facts.is_silent(it));
        let mut hosts = self.missing_nodes().filter_map(|node| node.host).chain(silent).peekable();
        facts.hosts.is_empty() || hosts.peek().is_some() && hosts.all(is_given_up)
    }

    fn missing_nodes(&self) -> impl Iterator<Item = &'a ObservedNode<'a>> {
        self.health.facts.nodes.values().filter(|node| {
            node.state.is_down() || node.state == NodeState::Unseen && self.is_silent(node)
        })
    }

    fn is_silent(&self, node: &ObservedNode<'_>) -> bool {
        node.host.is_some_and(|host| self.health.facts.is_silent(host))
    }

    /// The rollout that has a host's lock, if it takes nodes of this cluster down.
    fn lock_holder(&self, host: &HostId) -> Option<&'a Rollout> {
        let rollout = self.state.rollouts.get(&self.state.lock_in_force(host)?.rollout)?;
        self.state.clusters_of(rollout).any(|it| it == self.cluster).then_some(rollout)
    }

    /// Whether a missing node needs no alarm. `is_reported` says that the operator was told of it.
    fn is_expected(&self, node: &ObservedNode<'_>, is_reported: bool) -> bool {
        // After a coordinator failover, a node's host may be unknown. Assume that it is on a
        // silent machine that is lent for a turn in another cluster, if there is one.
        let lent_host = || {
            self.state
                .colocated_turns(self.cluster)
                .find_map(|it| Some(&it.current_host()?.host))
                .filter(|it| self.health.facts.is_silent(it))
        };
        let Some(host) = node.host.or_else(lent_host) else { return is_reported };
        if self.state.is_muted(self.cluster, host) || self.is_rebooting(host, node) {
            return true;
        }

        let has_fresh_facts = !self.is_silent(node);
        let Some((rollout, run)) = self.lock_holder(host).and_then(|it| Some((it, it.host(host)?)))
        else {
            let has_broken_lock =
                self.state.unsettled_broken_lock(self.cluster).is_some_and(|it| it.host == *host);
            return is_reported || (has_broken_lock && has_fresh_facts);
        };
        // Another tool may reboot the machine. Grayfin does not, so under its own lock a silent
        // host agent may mean that the machine is lost.
        if rollout.plan.kind().is_turn() {
            return !rollout.is_overdue();
        }
        if rollout.state != RolloutState::Halted || is_busy(run) {
            // After the join an exit halts the rollout, but a node that only falls silent does not.
            let is_silent =
                node.state == NodeState::Unresponsive && self.view.has_joined(rollout, self.now_ms);
            return has_fresh_facts && !is_silent;
        }

        // Just after a halt, the host's facts may be from before its nodes were started.
        let is_recent = self.view.stages.get(&rollout.id).is_none_or(|stage| {
            self.now_ms.saturating_sub(stage.at_ms) <= rollout.plan.policy.fact_age_max_ms
        });
        is_reported || (has_fresh_facts && (is_recent || run.may_be_down()))
    }

    /// A crash before the announced shutdown is no part of it.
    fn is_rebooting(&self, host: &HostId, node: &ObservedNode<'_>) -> bool {
        let facts = self.health.facts.hosts.get(host).copied().flatten();
        let is_shutdown_pending = facts.is_some_and(|it| it.announces_shutdown());
        if is_shutdown_pending {
            return node.state == NodeState::Exited
                && node.local.is_some_and(|it| it.clean_exit.is_some());
        }
        self.view.duties.get(self.cluster).is_some_and(|duty| duty.announced_ms.contains_key(host))
    }

    /// The nodes that a halt, a failure or a consent has told the operator about.
    fn named_nodes(&self) -> BTreeSet<NodeAlias> {
        let latest = self.state.latest_rollout(self.cluster);
        let ongoing =
            latest.filter(|it| !it.state.is_final() && it.state != RolloutState::Aborting);
        let mut nodes = self.nodes_of_announced_failures(ongoing);
        nodes.extend(ongoing.into_iter().flat_map(|it| self.exits_before_halt(it)));
        let Some(rollout) = latest else { return nodes };

        let causes = if ongoing.is_some() {
            Vec::from_iter(rollout.halt.reason.clone())
        } else {
            rollout.halt.causes.clone()
        };
        let is_cause = |node: &&NodeAlias| {
            // The status advises to stop a node that fails its clients.
            let may_be_stopped = rollout.is_halted_by_probes()
                && rollout.probes_after.iter().any(|it| it.fails_clients(node));
            may_be_stopped || causes.iter().any(|why| why.is_about(node))
        };
        nodes.extend(self.health.facts.nodes.keys().copied().filter(is_cause).cloned());
        let input = GateInput::for_rollout(
            self.state,
            self.view,
            rollout,
            GatePhase::Permit,
            None,
            self.now_ms,
        );
        nodes.extend(input.accepted_down());
        nodes
    }

    /// A halt has one exit as its reason, and its status and notification list the others.
    fn exits_before_halt(&self, rollout: &Rollout) -> Vec<NodeAlias> {
        let halted_ms = rollout.halt.at_ms.filter(|_| rollout.state == RolloutState::Halted);
        let entries = self.state.failed_hosts(self.cluster).flat_map(FailedHost::entries);
        entries
            .filter(|it| it.rollout == rollout.id && Some(it.at_ms) <= halted_ms)
            .filter(|it| it.code == Code::NodeExited)
            .filter_map(|it| it.node.clone().filter(|node| rollout.exits.contains_key(node)))
            .collect()
    }

    /// The nodes of the failed hosts that the operator was told of. An `ongoing` rollout also
    /// records failures without telling anyone, as during a halt. So while there is one, only
    /// left-down hosts and a failed start count as told.
    fn nodes_of_announced_failures(&self, ongoing: Option<&Rollout>) -> BTreeSet<NodeAlias> {
        let failed_start =
            ongoing.filter(|it| it.has_failed_start()).and_then(Rollout::current_host);
        let announced = self.state.failed_hosts(self.cluster).filter(|record| {
            ongoing.is_none()
                || record.left_down.is_some()
                || failed_start.is_some_and(|run| run.host == record.failure.host)
        });
        announced.flat_map(|record| record.nodes.clone()).collect()
    }

    fn describe(&self, node: &ObservedNode<'_>) -> Reason {
        let NodeSpec { alias, role, .. } = node.spec;
        let host = node.machine();
        if self.is_silent(node) {
            let evidence = "its host agent is silent, so the machine may be lost";
            let remedy = "start the machine and its host agent; `grayfin hosts` then shows which \
                          nodes are down";
            return Reason::new(Code::PossibleOutage, host, evidence, remedy);
        }

        if let Some(host) = node.host.filter(|it| self.health.facts.cut_off_hosts.contains(it)) {
            let remedy =
                "check that host's network and firewall, and restart no node of another host";
            return Reason::new(Code::NodeLost, host.as_str(), describe_cut_off(host), remedy);
        }

        let Some((owner, local)) =
            node.host.zip(node.local).filter(|_| node.state == NodeState::Exited)
        else {
            let evidence = format!("this {role} of {host} does not answer");
            return Reason::new(
                Code::NodeLost,
                alias.as_str(),
                evidence,
                "see its log now; `grayfin hosts` shows whether it has a process",
            );
        };

        let remedy = match self.lock_holder(owner).filter(|it| it.plan.kind().controls_nodes()) {
            Some(Rollout { id, .. }) => format!(
                "its host is locked: `grayfin rollout abort {id}`, and start it when that has \
                 ended"
            ),
            None => start_now_remedy(self.state, self.cluster, owner, local),
        };
        Reason::new(
            Code::NodeLost,
            alias.as_str(),
            format!("this {role} of {host} is down"),
            remedy,
        )
    }
}

/// Whether a host is neither down, failing nor failed in a cluster, so that a mute has no purpose.
pub(crate) fn is_healthy(
    state: &State,
    view: &View,
    cluster: &ClusterId,
    host: &HostId,
    now_ms: u64,
) -> bool {
    if state.failed_host(cluster, host).is_some() {
        return false;
    }
    let health = health::of(state, view, cluster, now_ms);
    let mut failing = health.clients.nodes.iter().filter(|row| row.failure.is_some());
    health.facts.is_up(host) && failing.all(|row| row.node.host != Some(host))
}

/// Refuses to mute a healthy host: the mute would end at once.
pub fn review_mute(
    state: &State,
    view: &View,
    host: &HostId,
    only_cluster: Option<&ClusterId>,
    now_ms: u64,
) -> Option<Response> {
    let clusters = state.hosts.get(host)?.clusters.iter();
    let mut clusters = clusters.filter(|it| only_cluster.is_none_or(|only| only == *it)).peekable();
    let is_healthy_everywhere =
        clusters.peek().is_some() && clusters.all(|it| is_healthy(state, view, it, host, now_ms));
    is_healthy_everywhere.then(|| {
        wrong_state(format!(
            "{host} raises no alarm, so there is nothing to mute: `grayfin hosts` shows it"
        ))
    })
}
