//! Choosing the next host, and granting its lock.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    CheckName, ClusterId, Code, HostId, NodeAlias, Token, cluster::ChunkFacts, reason::Reason,
    rollout::RolloutState, rule::check_rule,
};

use crate::{
    advice::{
        absent_agents::agent_remedy,
        failures::unfinished_soak,
        operator_actions,
        temporary_settings::{missing_protection, skipped_settings},
        turns,
        windows::is_postponed,
    },
    apply::locks,
    decide::{REASONS_MAX, RolloutDecider},
    gates::{self, Gate, GateInput, GatePhase, new_version::serving},
    state::{HostLock, LockStage, Rollout, StagingProgress, State, commands::Cmd},
    view::{View, cluster::Topology, exceeds_baseline_max, under_replicated},
};

impl RolloutDecider<'_> {
    /// Runs between hosts: verifies those that are done already, chooses the next one, and requests
    /// its fencing token once the checks pass.
    pub(super) fn advance_to_next_host(&mut self) {
        if self.wait_between_probes() || self.skip_upgraded_hosts() || !self.verify_earlier_rows() {
            return;
        }
        if let Some(run) = self.rollout.unsoaked_hosts().next() {
            self.drive_late_soak(run);
            return;
        }

        let choice = match choose_next_host(self.state, self.view, self.rollout, self.now_ms) {
            Ok(Some(choice)) => choice,
            Ok(None) => {
                if self.confirm_success() {
                    self.commands.push(Cmd::Verify { rollout: self.rollout.id.clone() });
                }
                return;
            }
            Err(reasons) => {
                self.waiting.extend(reasons);
                self.maintain_canary();
                return;
            }
        };

        if self.rollout.baseline.is_none() {
            self.take_baseline();
            return;
        }
        if self.wait_if_dead(&choice.host) {
            self.maintain_canary();
            return;
        }

        let mut findings = gates::evaluate_before_host(
            self.state,
            self.view,
            self.rollout,
            &choice.host,
            self.now_ms,
        );
        if is_postponed(&gates::failures(&findings)) {
            // The rollout is postponed, so it waits neither for the canary nor for the site check.
            findings.retain(|it| !matches!(it.gate, CheckName::Canary | CheckName::SiteCheck));
            self.idle_canary(Some(&choice.host));
        } else {
            self.run_canary(Some(&choice.host));
        }
        // The findings are from before this change to the canary, so no token may rest on them.
        if !self.commands.is_empty() {
            return;
        }

        self.waiting = gates::failures(&findings);
        // Only a new plan can take the consent. Before its window, the site may still persist them.
        let row_loss = self.waiting.iter().find(|why| why.code == Code::RowsInMemory);
        if let Some(reason) = row_loss.filter(|_| !is_postponed(&self.waiting)).cloned() {
            self.commands.push(Cmd::Halt { rollout: self.rollout.id.clone(), reason });
            return;
        }

        self.hide_skipped_scan();
        if self.waiting.is_empty() && self.verify_rows_after_rest() && self.record_baseline_probes()
        {
            self.record_workloads(&choice.host);
            let rollout = self.rollout.id.clone();
            self.commands.push(Cmd::AllocateToken { rollout, host: choice.host });
        }
    }

    /// Hosts that were on the target when the rollout was planned are verified and skipped.
    /// Returns true if there is now a command to apply or a reason to wait.
    fn skip_upgraded_hosts(&mut self) -> bool {
        let rollout = self.rollout;
        for run in &rollout.hosts {
            if run.staging != StagingProgress::NotNeeded || run.has_ended() {
                continue;
            }
            if self.wait_if_dead(&run.host) || rollout.plan.soak_first.contains(&run.host) {
                continue;
            }

            let input = self.gate_input(GatePhase::After, Some(&run.host));
            let findings = gates::evaluate_gates([Gate::Versions], &input);
            let blockers = gates::failures(&findings);
            // A repair does not require a version of the other hosts. If their nodes are down, the
            // check `nodes-up` says how to include them in the repair.
            if blockers.is_empty() || rollout.plan.is_repair() {
                let reason = if rollout.plan.keeps_version(&run.host) {
                    "it stays up".to_owned()
                } else {
                    format!("every node answers with {} already", rollout.plan.target)
                };
                let rollout = rollout.id.clone();
                let host = run.host.clone();
                self.commands.push(Cmd::SkipDone { rollout, host, reason });
            } else {
                self.waiting.extend(blockers);
            }
        }
        !self.commands.is_empty() || !self.waiting.is_empty()
    }

    /// Records which chunks lack replicas already. This happens before the canary writes, so that
    /// the baseline shows the cluster without Grayfin's influence.
    pub(crate) fn take_baseline(&mut self) {
        let input = self.gate_input(GatePhase::Grant, None);
        if self.must_inherit_baseline(&input) {
            self.inherit_baseline();
            return;
        }

        let blockers = gates::failures(&gates::evaluate_gates([Gate::ReplicasWhole], &input));
        if !blockers.is_empty() {
            self.waiting.extend(blockers);
            return;
        }

        let factor = input.cluster_facts().and_then(|facts| {
            input.require_known(&facts.replication_factor, "dfsReplicationFactor")
        });
        match (factor, input.chunks()) {
            // A scan cannot tell the replicas of a down host from those that never existed.
            (Ok(_), Ok(_)) if input.has_accepted_down_replicas() => {
                let wall_ms = self.view.fleet.wall_ms.max(self.rollout.started_ms);
                let source = gates::cluster::replicas::recent_baseline_source(
                    self.state,
                    self.rollout,
                    wall_ms,
                )
                .filter(|it| it.has_under_replicated_baseline());
                self.commands.push(self.copy_baseline(source));
            }
            (Ok(factor), Ok(chunks)) => self.take_baseline_from_scan(&input, chunks, *factor),
            (Err(why), _) | (_, Err(why)) => self.wait(why),
        }
    }

    /// Whether an earlier rollout may have changed which chunks lack replicas.
    fn must_inherit_baseline(&self, input: &GateInput<'_>) -> bool {
        // The chunks that an earlier attempt has lost must not count as lacking before.
        let is_second_attempt = input.kind.is_rollback()
            && self.state.unsoaked_rollbacks(input.cluster).next().is_some();
        let has_lost_chunks = self
            .state
            .failed_hosts(input.cluster)
            .any(|it| gates::failures::clearing_checks(it).any(Gate::scans_chunks));
        let is_soak_owed = self.unfinished_soaks().next().is_some();
        input.kind.is_isolation()
            || input.has_failed_replicas()
            || is_second_attempt
            || has_lost_chunks
            || is_soak_owed
    }

    /// Proposes the chunks with fewer than `factor` replicas as the baseline, or records a wait.
    fn take_baseline_from_scan(&mut self, input: &GateInput<'_>, chunks: &ChunkFacts, factor: u32) {
        let mut lacking_replicas = under_replicated(chunks, factor);
        let mut baselines = BTreeMap::new();
        if !lacking_replicas.is_empty() {
            // A chunk that is being recovered is not on the list, though it may still lack
            // replicas afterwards.
            let unsettled = gates::failures(&gates::evaluate_gates([Gate::ChunksSettled], input));
            if !unsettled.is_empty() {
                self.waiting.extend(unsettled);
                return;
            }
            // With too many chunks for the state, refer to the host agents' lists instead.
            if exceeds_baseline_max(chunks, factor, input.policy.baseline_max) {
                lacking_replicas.clear();
                match self.view.baseline_lists(self.state, self.rollout) {
                    Ok(baseline_lists) => baselines = baseline_lists,
                    Err(why) => {
                        self.wait(why);
                        return;
                    }
                }
            }
        }

        let rollout = self.rollout.id.clone();
        let chunks = lacking_replicas.into_iter().cloned().collect();
        self.commands.push(Cmd::SetBaseline { rollout, chunks, baselines, baselines_of: None });
    }

    /// The rollouts that ended during the soaks which this one makes up for.
    fn unfinished_soaks(&self) -> impl Iterator<Item = &Rollout> {
        let hosts = self.rollout.plan.soak_first.iter();
        hosts.filter_map(|host| unfinished_soak(self.state, &self.rollout.cluster, host))
    }

    /// Copies an earlier rollout's baseline, because a failure hides which chunks lacked replicas
    /// before. Without such a baseline, every chunk must have all its replicas.
    fn inherit_baseline(&mut self) {
        let state = self.state;
        let cluster = &self.rollout.cluster;
        let failed_rollouts =
            state.failed_hosts(cluster).filter_map(|it| state.rollouts.get(&it.failure.rollout));
        let attempts = state.rollouts.values().filter(|rollout| {
            rollout.cluster == *cluster
                && rollout.plan.kind().is_rollback()
                && rollout.plan.target == self.rollout.plan.target
        });
        let since_ms = failed_rollouts
            .chain(attempts)
            .chain(self.unfinished_soaks())
            .map(|it| it.started_ms)
            .min()
            .unwrap_or(u64::MAX);

        let candidates = state
            .rollouts
            .values()
            .filter(|it| it.cluster == *cluster && it.started_ms >= since_ms);
        // Host agents keep only the newest lists.
        let source = candidates
            .filter(|it| it.has_under_replicated_baseline())
            .max_by_key(|it| it.started_ms);
        self.commands.push(self.copy_baseline(source));
    }

    /// Without a source, every chunk needs all of its replicas.
    fn copy_baseline(&self, source: Option<&Rollout>) -> Cmd {
        Cmd::SetBaseline {
            rollout: self.rollout.id.clone(),
            chunks: source.and_then(|it| it.baseline.clone()).unwrap_or_default(),
            baselines: source.map(|it| it.baselines.clone()).unwrap_or_default(),
            baselines_of: source.map(|it| it.baselines_id().clone()),
        }
    }

    /// With a fencing token allocated: waits for promises, runs the checks again, and grants the
    /// lock.
    pub(super) fn drive_grant(&mut self, host: &HostId, token: Token) {
        let Some(lock) = self.state.lock_of(&self.rollout.id) else { return };
        let rollout = self.rollout.id.clone();
        // A paused rollout begins no host, and a token that it kept would block the other clusters
        // of the machine.
        if !check_rule("pause-between-hosts", self.rollout.state == RolloutState::Running) {
            self.commands.push(Cmd::AbandonToken { rollout, token });
            return;
        }

        // A host may have joined another cluster since the token was allocated, so pending locks
        // can conflict. The later one yields, to avoid a deadlock.
        let earlier_lock = locks::conflicting_lock(self.state, &self.rollout.cluster, &lock.covers)
            .filter(|other| other.stage == LockStage::Acquiring && other.token < token);
        if earlier_lock.is_some() {
            self.commands.push(Cmd::AbandonToken { rollout, token });
            return;
        }

        let choice = match choose_next_host(self.state, self.view, self.rollout, self.now_ms) {
            Ok(Some(choice)) if &choice.host == host => choice,
            // The leader moved onto the host meanwhile, or away from another one.
            Ok(_) => {
                self.commands.push(Cmd::AbandonToken { rollout, token });
                return;
            }
            Err(reasons) => {
                self.waiting.extend(reasons);
                return;
            }
        };

        self.run_canary(Some(host));
        if !self.commands.is_empty() {
            return;
        }

        self.wait_for_promises(lock);
        let findings =
            gates::evaluate_before_host(self.state, self.view, self.rollout, host, self.now_ms);
        let blockers = gates::failures(&findings);
        // Give the token up before a long wait, or its temporary settings could stay for days.
        let needs_operator =
            |why: &Reason| matches!(why.code, Code::CoordinatorRefused | Code::RowsInMemory);
        if blockers.iter().any(needs_operator)
            || is_postponed(&blockers)
            || self.is_recovery_deadlocked(token, &blockers)
        {
            self.commands.push(Cmd::AbandonToken { rollout, token });
            return;
        }
        self.waiting.extend(blockers);

        let protection_blockers =
            missing_protection(self.state, self.view, self.rollout, token, self.now_ms);
        if self.waiting.is_empty()
            && !protection_blockers.is_empty()
            && self.are_settings_abandoned(token)
        {
            self.commands.push(Cmd::AbandonToken { rollout, token });
            return;
        }

        self.waiting.extend(protection_blockers);
        self.waiting.extend(turns::unrenewed_reason(self.view, self.rollout, self.now_ms));
        if self.waiting.is_empty() {
            let host = choice.host;
            let reason = choice.reason;
            let skipped = skipped_settings(self.state, self.view, &self.rollout.cluster);
            self.commands.push(Cmd::Grant { rollout, host, token, reason, findings, skipped });
        }
    }

    fn wait_for_promises(&mut self, lock: &HostLock) {
        let mut missing = locks::missing_promises(self.state, lock);
        // Disconnected hosts, which need an operator, come first.
        missing.sort_by_key(|(peer, _)| self.view.is_connected(peer));
        for (peer, cluster) in missing.into_iter().take(REASONS_MAX) {
            self.wait(self.missing_promise_reason(lock, &peer, &cluster));
        }
    }

    /// Says why `peer` has not given its promise for a lock: it refuses, is slow, or disconnected.
    fn missing_promise_reason(
        &self,
        lock: &HostLock,
        peer: &HostId,
        cluster: &ClusterId,
    ) -> Reason {
        let promise = lock.promises.iter().find(|it| it.host == *peer && it.cluster == *cluster);
        let refusal = promise.and_then(|it| it.refusal.clone());
        let is_connected = self.view.is_connected(peer);
        let remedy = if refusal.is_none() && is_connected {
            "if that lasts, see whether the disk with its host agent's state answers".to_owned()
        } else {
            agent_remedy(self.state, self.view, peer)
        };
        let (code, evidence) = match refusal {
            Some((code, why)) => {
                (code, format!("its host agent does not agree that another host goes down: {why}"))
            }
            None if is_connected => (
                Code::PromiseMissing,
                format!("it has not agreed yet that {} goes down", lock.host),
            ),
            None => (
                Code::PromiseMissing,
                format!(
                    "it must agree that {} goes down, and its host agent is not connected",
                    lock.host
                ),
            ),
        };

        Reason::new(
            code,
            peer.to_string(),
            evidence,
            format!(
                "{remedy}; only if the host is switched off for good: `{}`",
                operator_actions::declare_dead_command(self.state, peer)
            ),
        )
    }
}

// The order of hosts: first those without the DolphinDB leader controller, last the one that has
// it. A host with nodes down that an operator wants upgraded as it is comes before all others,
// since no other host may go down at the same time. Next come failed hosts, then hosts with a node
// that fails queries.
//
// The leader can move, so it is read again before each choice. A rollout thus causes at most one
// failover, if nothing else goes wrong.

/// Why a host comes before all others.
const NODES_DOWN: &str =
    "some of its nodes are down, and an operator accepted that with `--override nodes-up`";

/// The same for a host with a node that fails.
pub(crate) fn not_serving_reason(
    input: &GateInput<'_>,
    host: &HostId,
    failing: &BTreeSet<NodeAlias>,
) -> String {
    let host_nodes = input.nodes_of(host).unwrap_or_default();
    let names: Vec<&str> = host_nodes.intersection(failing).map(NodeAlias::as_str).collect();
    format!("early, because queries through `{}` fail already", names.join(", "))
}

/// The same for a failed host.
pub(crate) const FAILED: &str = "first, because it has failed in an earlier rollout";

pub(crate) fn urgent_reason(input: &GateInput<'_>, host: &HostId) -> &'static str {
    if input.is_repair(host) || input.is_failed_host(host) { FAILED } else { NODES_DOWN }
}

/// The same for the host of `--first`.
pub(crate) const CHOSEN: &str = "first, as the operator chose";

/// The next host, and why it was chosen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostChoice {
    /// The host that is next.
    pub host: HostId,
    /// A human-readable reason.
    pub reason: String,
}

/// Chooses among the remaining hosts; `None` if none remains.
pub fn choose_next_host(
    state: &State,
    view: &View,
    rollout: &Rollout,
    now_ms: u64,
) -> Result<Option<HostChoice>, Vec<Reason>> {
    let remaining = rollout.hosts.iter().filter(|run| !run.has_ended()).map(|run| &run.host);
    let remaining: Vec<&HostId> =
        remaining.filter(|host| !rollout.plan.soak_first.contains(host)).collect();
    let Some(first) = remaining.first() else { return Ok(None) };
    if let Some(turn) = &rollout.plan.turn {
        return Ok(Some(HostChoice {
            host: turn.host.clone(),
            reason: format!("for `{}`", turn.tool),
        }));
    }

    let input = GateInput::for_rollout(state, view, rollout, GatePhase::Grant, None, now_ms);
    let leader = input.leader().map_err(|reason| vec![reason])?;
    let topology = Topology::from_view(state, view, &rollout.cluster);
    let leader_host = topology.host_of(leader);
    if let Some(host) = gates::failures::repair::most_urgent(&input, remaining.iter().copied()) {
        return Ok(Some(HostChoice {
            host: host.clone(),
            reason: urgent_reason(&input, host).to_owned(),
        }));
    }
    // The host that the operator chose goes first, even if it has become the leader since.
    if let Some(host) = rollout.plan.schedule.first.as_ref().filter(|host| remaining.contains(host))
    {
        return Ok(Some(HostChoice { host: host.clone(), reason: CHOSEN.to_owned() }));
    }

    let failing = serving::failing_old_nodes(&input);
    if let Some(host) = remaining.iter().find(|host| serving::has_any(&input, host, &failing)) {
        return Ok(Some(HostChoice {
            host: (*host).clone(),
            reason: not_serving_reason(&input, host, &failing),
        }));
    }

    let reason =
        |host: &HostId| explain_position(Some(host) == leader_host, leader, remaining.len());
    let choice = remaining.iter().find(|host| Some(**host) != leader_host).unwrap_or(first);
    Ok(Some(HostChoice { host: (*choice).clone(), reason: reason(choice) }))
}

/// Explains a host's position in the upgrade order.
pub fn explain_position(has_leader: bool, leader: &NodeAlias, remaining: usize) -> String {
    match (has_leader, remaining) {
        (true, 1) => format!("last, because it has the leading DolphinDB controller, {leader}"),
        (true, _) => format!("it has the leading DolphinDB controller, {leader}"),
        (false, _) => {
            format!("before the host of the leading DolphinDB controller, {leader}")
        }
    }
}
