//! Follows the current host from the grant to the release of its lock, and handles an
//! abort.

use std::collections::BTreeMap;

use super::canary::CanaryRate;
use grayfin_types::{
    ClusterId, Code, HostId, Remedy, Token,
    cluster::ClusterFacts,
    host::{HostFacts, NodeFacts, NodeSpec, ProcessState},
    reason::{CheckReport, Observed, Reason},
    rollout::{HostPhase, RolloutState},
    rule::{check_rule, rule_enforced},
    text::{format_duration, format_time_progress},
    ways_out::halt_remedy,
};

use crate::{
    advice::{
        data_loss, operator_actions, temporary_settings::outstanding_settings, turns,
        windows::is_postponed,
    },
    decide::{Actions, RolloutDecider, proofs, vouching},
    gates::{self, GateInput, GatePhase, evidence::feeds},
    state::{
        HostRun, LockStage, State, code_policy::code_policy, commands::Cmd,
        read_back::ReadBackPurpose,
    },
    view::{Soak, View},
};

impl<'a> RolloutDecider<'a> {
    /// The nodes that have exited without consent. Only a missing process counts: an election
    /// silences nodes too.
    fn exited_nodes(&self) -> Vec<(&'a HostId, &'a NodeFacts)> {
        let input = self.gate_input(GatePhase::Permit, None);
        let accepted_down = input.accepted_down();
        let has_exited = |node: &&NodeFacts| {
            node.process == ProcessState::Absent && !accepted_down.contains(&node.spec.alias)
        };
        let mut exited = Vec::new();
        for host in self.state.hosts_of(&self.rollout.cluster).map(|it| &it.host) {
            let nodes = input.host_facts(host).into_iter().flat_map(|facts| &facts.nodes);
            exited.extend(nodes.filter(has_exited).map(|node| (host, node)));
        }
        exited
    }

    /// Decides what to do, or what to wait for, in the present phase of the current host.
    pub(super) fn follow_host(&mut self, run: &HostRun) {
        let Some(token) = run.token else { return };
        if run.phase() != HostPhase::Granting && self.wait_for_readmission(&run.host) {
            return;
        }
        match run.phase() {
            HostPhase::Granting => self.drive_grant(&run.host, token),
            HostPhase::Working { .. } => {
                self.run_canary(Some(&run.host));
                self.read_back_for_retry();
                self.waiting.extend(self.rollout.exits.values().cloned());
                self.waiting.extend(data_loss::vanished_table(self.rollout));
                self.wait_for_working_host(run);
            }
            HostPhase::Recovering => self.drive_recovery(run),
            HostPhase::Closing => {
                self.run_canary(Some(&run.host));
                if !self.view.is_connected(&run.host) {
                    self.wait_for_agent(&run.host, "it has to close its lock");
                }
            }
            // A failed host halts its rollout. The current host is never in the other phases.
            HostPhase::Failed
            | HostPhase::Waiting
            | HostPhase::Staged
            | HostPhase::Done
            | HostPhase::Skipped => {}
        }
    }

    /// Records what a host that runs its steps, or is lent for a turn, waits for.
    fn wait_for_working_host(&mut self, run: &HostRun) {
        if run.is_lent() {
            self.waiting.extend(turns::taken_reasons(self.view, self.rollout, self.now_ms));
        } else if !self.view.is_connected(&run.host) && self.rollout.plan.kind().is_turn() {
            self.wait_for_agent(&run.host, "the machine may be restarting");
        } else if run.must_soak() {
            self.wait_for_nodes(run);
        } else if !self.view.is_connected(&run.host) {
            self.wait_for_agent(
                &run.host,
                "if it still runs, it brings the host up and takes nothing more down",
            );
        } else if let Some((code, why)) = self.view.problem_of(run, self.now_ms) {
            self.wait(Reason::new(code, run.host.to_string(), why, step_problem_remedy(code)));
        } else {
            self.waiting.extend(vouching::join_blockers(
                self.state,
                self.view,
                self.rollout,
                self.now_ms,
            ));
        }
    }

    /// A tool has given the host back. No timeout halts this wait, so it is recorded and the site
    /// gets a notification.
    fn wait_for_nodes(&mut self, run: &HostRun) {
        let findings =
            gates::evaluate_after_host(self.state, self.view, self.rollout, &run.host, self.now_ms);
        let blockers = gates::failures(&findings).into_iter();
        self.waiting.extend(blockers.filter(|why| why.code == Code::NodeDown));
    }

    /// The host is up: waits until the cluster has been healthy for the soak time (S7).
    fn drive_recovery(&mut self, run: &HostRun) {
        self.run_canary(Some(&run.host));
        // Healthy time from an earlier lock, or from before a retry or a resume, must not count.
        let soak = self.view.soaks.get(&self.rollout.id).filter(|soak| {
            soak.host == run.host && Some(soak.token) == run.token && soak.attempt == run.attempt
        });
        let Some(soak) = soak else {
            self.wait(soaking_reason(
                run,
                "it is up; the next probe of the cluster begins the check".to_owned(),
            ));
            return;
        };

        // Re-evaluated here: the last sample may have gone stale.
        let findings =
            gates::evaluate_after_host(self.state, self.view, self.rollout, &run.host, self.now_ms);
        let Some(soaked_ms) = self.check_soak(run, soak, &findings) else {
            if !self.halt_for_owed_objects(&run.host) {
                self.enforce_recovery_timeout(run, soak);
            }
            return;
        };
        if !self.verify_rows_of_soak(soak) {
            return;
        }

        self.clear_recovered_hosts(&findings);
        self.record_unjudged_pipelines();
        self.record_caveats(std::slice::from_ref(&run.host), &findings);
        self.commands.push(Cmd::Close {
            rollout: self.rollout.id.clone(),
            host: run.host.clone(),
            token: soak.token,
            soaked_ms,
        });
    }

    /// Rows that were read back before a bad sample, or under an earlier leader, may have been lost
    /// since. They are read again at the end of the final soak.
    pub(super) fn verify_rows_of_soak(&mut self, soak: &Soak) -> bool {
        let term = self.state.lease.as_ref().map_or(0, |lease| lease.term.0);
        let Soak { host, token, attempt, restarts, .. } = soak;
        let key = format!("{host}:{token}:{attempt}:{term}:{restarts}");
        self.verify_canary_rows(ReadBackPurpose::AfterHost(key))
    }

    /// Returns how long the cluster has been healthy, once that is long enough.
    pub(super) fn check_soak(
        &mut self,
        run: &HostRun,
        soak: &Soak,
        findings: &[CheckReport],
    ) -> Option<u64> {
        let blockers = gates::failures(findings);
        if !blockers.is_empty() {
            self.waiting.extend(blockers);
            return None;
        }

        let needed_ms = self.rollout.plan.policy.soak_ms;
        match soak.soaked_ms() {
            Some(soaked_ms) if check_rule("soaked-long-enough", soaked_ms >= needed_ms) => {
                Some(soaked_ms)
            }
            Some(soaked_ms) => {
                self.wait(soaking_reason(
                    run,
                    format!("healthy for {}", format_time_progress(soaked_ms, needed_ms)),
                ));
                None
            }
            None => {
                self.wait(soaking_reason(
                    run,
                    "the next probe of the cluster begins the check".to_owned(),
                ));
                None
            }
        }
    }

    /// Halts the rollout if the cluster has not become healthy in time after a host. If the soak
    /// cannot be skipped, it keeps waiting and names the command that breaks the lock.
    pub(super) fn enforce_recovery_timeout(&mut self, run: &HostRun, soak: &Soak) {
        let limit_ms = self.rollout.plan.policy.recovery_limit_ms();
        // The clock stops when the cluster is healthy, so a soak that began in time can finish.
        // The wait for a feed has a limit of its own.
        let is_healthy = self.waiting.iter().all(|why| why.code == Code::Soaking)
            || self.waiting.iter().any(|why| why.code == Code::FeedStopped);
        let healthy_since_ms = if is_healthy { soak.good_since_ms } else { None };
        let elapsed_ms = healthy_since_ms.unwrap_or(self.now_ms).saturating_sub(soak.began_ms);
        if elapsed_ms <= limit_ms {
            return;
        }

        if run.must_soak() && rule_enforced("turn-never-times-out") {
            // Not even an abort skips these checks, so the remedy names the only other option.
            let blocker = self.waiting.first_mut().filter(|why| why.code != Code::Soaking);
            if let Some((why, lock)) = blocker.zip(self.state.lock_of(&self.rollout.id)) {
                let command = operator_actions::break_command(self.state, lock);
                why.withdraw_promise();
                why.add_advice(operator_actions::last_resort(&command));
            }
            return;
        }

        let why = match main_timeout_cause(&self.waiting).cloned() {
            None => soaking_reason(run, "the check does not end".to_owned()),
            Some(cause) => Reason {
                evidence: format!(
                    "the cluster has not become healthy in {} after {}: {}",
                    format_duration(limit_ms),
                    run.host,
                    cause.evidence
                ),
                ..cause
            },
        };

        let why = Reason { remedy: self.timeout_remedy(&why), ..why };
        let rollout = self.rollout.id.clone();
        self.commands.push(Cmd::Halt { rollout, reason: why });
    }

    fn timeout_remedy(&self, why: &Reason) -> Remedy {
        if self.rollout.plan.kind().is_turn() {
            let mut why = why.clone();
            why.withdraw_promise();
            let id = &self.rollout.id;
            return why.remedy.wrap(|it| format!("{it}; then `grayfin rollout resume {id}`"));
        }
        let repair = halt_remedy(&self.rollout.cluster);
        // Only these causes keep their own remedy, because a person must act before any way out
        // works. The other remedies are meant for a rollout that still waits, not a halted one.
        if !matches!(why.code, Code::NodeDown | Code::CredentialsRefused | Code::AgentMissing) {
            return repair;
        }

        let mut exited = self.exited_nodes().into_iter();
        let old_node = exited
            .find(|(_, node)| why.is_about(&node.spec.alias) && self.rollout.is_old_node_down(why));
        let start_remedy = old_node.map(|(host, node)| {
            operator_actions::start_now_remedy(self.state, &self.rollout.cluster, host, node)
        });
        start_remedy.map_or_else(|| why.remedy.clone(), Remedy::from).then(repair)
    }

    /// Brings the locked host up, stops the canary, reads its rows back, and ends the rollout.
    pub(super) fn drive_abort(&mut self, current_run: Option<&HostRun>) {
        if let Some(run) = current_run {
            self.drive_aborted_host(run);
            return;
        }

        let cluster = &self.rollout.cluster;
        self.waiting.extend(outstanding_settings(
            self.state,
            self.view,
            cluster,
            None,
            self.now_ms,
        ));
        if !self.waiting.is_empty() {
            self.waiting.extend(gates::failures::repair::hung_failed_nodes(
                &self.gate_input(GatePhase::Grant, None),
            ));
        }

        let is_restored = self.state.requested_settings(cluster).changes.is_empty();
        let has_canary_ended = self.record_failing_probes() && self.end_canary();
        if !has_canary_ended {
            return;
        }
        let is_read_back_over = self.read_back_for_abort();
        if is_read_back_over && is_restored {
            self.commands.push(Cmd::FinishAbort { rollout: self.rollout.id.clone() });
        }
    }

    /// In an abort: gives up the current host's pending token, or follows the host until it is up.
    fn drive_aborted_host(&mut self, run: &HostRun) {
        self.set_canary_rate(CanaryRate::Full);
        if self.lock_stage() == Some(LockStage::Acquiring)
            && let Some(token) = run.token
        {
            let rollout = self.rollout.id.clone();
            self.commands.push(Cmd::AbandonToken { rollout, token });
        } else if run.is_lent() || run.must_soak() {
            self.follow_host(run);
        } else {
            let awaits_readmission = self.wait_for_readmission(&run.host);
            if !awaits_readmission && !self.view.is_connected(&run.host) {
                self.wait_for_agent(&run.host, "it has to bring the host up and close its lock");
            }
        }
    }
}

/// Chooses the wait that a halt after the recovery timeout names.
fn main_timeout_cause(waiting: &[Reason]) -> Option<&Reason> {
    // An abort records the reason of the halt, so a failure comes before a mere wait.
    let failure = waiting.iter().find(|why| code_policy(why.code).failure.is_some());
    // A refused login makes nodes seem to fail, so it outranks any failure but a chunk scan's.
    let is_scanned =
        |why: &&Reason| code_policy(why.code).check().is_some_and(gates::Gate::scans_chunks);
    let login_failure = waiting.iter().find(|why| why.code == Code::CredentialsRefused);
    failure.filter(is_scanned).or(login_failure).or(failure).or_else(|| waiting.first())
}

/// The remedy for a problem that a host agent reports while its step keeps trying.
fn step_problem_remedy(code: Code) -> Remedy {
    if code == Code::VolumeSilent {
        "see whether its server runs: the host agent continues as soon as it answers".into()
    } else if code == Code::AwaitingObjects {
        Remedy::automatic(
            "it continues automatically when they are back, and halts if they are not",
        )
    } else if code == Code::NodeHung {
        Remedy::automatic("it continues automatically when the process answers or has ended")
    } else {
        "correct what it names: the host agent continues as soon as the node starts".into()
    }
}

fn soaking_reason(run: &HostRun, evidence: String) -> Reason {
    Reason::new(
        Code::Soaking,
        run.host.to_string(),
        evidence,
        Remedy::automatic(
            "it continues automatically; a problem or another DolphinDB leader begins the time anew",
        ),
    )
}

/// A wait is recorded only after it has lasted this long: promises and probes arrive within
/// milliseconds, and such waits are noise.
const WAIT_DEBOUNCE_MS: u64 = 400;

impl View {
    /// Stores a host agent's facts about its own host; they are dropped unless it is connected.
    /// Returns whether its cluster is being watched.
    pub fn ingest_host_facts(&mut self, state: &State, facts: HostFacts, now_ms: u64) -> bool {
        let cluster = facts.cluster.clone();
        if !self.store_host_facts(facts, now_ms) {
            return false;
        }
        self.sample_soak(state, &cluster, now_ms, false);
        self.is_watched(state, &cluster)
    }

    /// Stores an observer's facts about a cluster; they are dropped unless it is the designated
    /// observer (S9). Returns whether they were accepted.
    pub fn ingest_cluster_facts(
        &mut self,
        state: &State,
        facts: ClusterFacts,
        now_ms: u64,
    ) -> bool {
        let cluster = facts.cluster.clone();
        let is_accepted = self.store_cluster_facts(state, facts, now_ms);
        if is_accepted {
            self.sample_soak(state, &cluster, now_ms, true);
        }
        is_accepted
    }

    /// Applies the changes caused by time alone. Call it before each [`crate::decide::decide()`].
    pub fn tick(&mut self, state: &State, now_ms: u64) {
        self.advance_clock(state, now_ms);
        self.track_alarms(state, now_ms);
        self.track_rests(state, now_ms);
        for rollout in state.unfinished_rollouts() {
            self.sample_soak(state, &rollout.cluster, now_ms, false);
        }
        self.track_deadlines(state, now_ms);
    }

    /// Holds back a rollout's wait reasons until the wait has lasted a moment. Call it after each
    /// [`crate::decide::decide()`] whose commands are proposed.
    pub fn debounce(&mut self, decision: &mut Actions, now_ms: u64) {
        let mut waits_since = BTreeMap::new();
        decision.commands.retain(|command| {
            let Cmd::Waiting { rollout, reasons } = command else { return true };
            let since_ms = self.waits_since.get(rollout).copied().unwrap_or(now_ms);
            waits_since.insert(rollout.clone(), since_ms);
            reasons.is_empty() || now_ms.saturating_sub(since_ms) >= WAIT_DEBOUNCE_MS
        });
        self.waits_since = waits_since;
    }

    /// Evaluates one soak sample. Every probe counts, so that a bad one between two good ones is
    /// not missed.
    fn sample_soak(
        &mut self,
        state: &State,
        cluster: &ClusterId,
        now_ms: u64,
        is_cluster_probe: bool,
    ) {
        let Some(rollout) = state.active_rollout(cluster) else { return };
        let recovering_run =
            rollout.hosts.iter().find(|h| h.is_current() && h.phase() == HostPhase::Recovering);
        let locked_run = recovering_run.and_then(|run| Some((run, run.token?)));
        // A soak without a lock must not begin, and time out, while the rollout waits for a window.
        let is_due = rollout.state == RolloutState::Running && !is_postponed(&rollout.waiting);
        let unsoaked_run = rollout.unsoaked_hosts().next().filter(|_| is_due);
        let Some((run, token)) = locked_run.or_else(|| Some((unsoaked_run?, Token(0)))) else {
            self.soaks.remove(&rollout.id);
            return;
        };

        // A completed soak may still wait for a chunk scan. That must not make a sample bad, so the
        // checks run here with the soak removed.
        let mut previous = self
            .soaks
            .remove(&rollout.id)
            .filter(|soak| soak.host == run.host && soak.token == token);
        let mut histories =
            previous.as_mut().map(|it| std::mem::take(&mut it.feeds)).unwrap_or_default();
        let previous = previous.filter(|soak| soak.attempt == run.attempt);
        let input = GateInput::for_rollout(state, self, rollout, GatePhase::After, None, now_ms);
        feeds::track(&input, &mut histories);

        let findings = if locked_run.is_some() {
            gates::evaluate_after_host(state, self, rollout, &run.host, now_ms)
        } else {
            gates::evaluate_late_soak(state, self, rollout, now_ms)
        };
        let is_healthy = check_rule("soak-begins-again", findings.iter().all(gates::is_passing));
        let facts = self.clusters.get(cluster).and_then(|it| it.facts.as_ref());
        let leader = facts.and_then(|it| it.value.leader.known().cloned());

        let mut soak = previous.unwrap_or_else(|| fresh_soak(run, token, now_ms));

        // A leader change or a gap between probes restarts the soak, as a bad sample does.
        let last_probe_ms = soak.last_look_ms;
        let has_gap = last_probe_ms.is_some_and(|last_ms| {
            now_ms.saturating_sub(last_ms) > rollout.plan.policy.fact_age_max_ms
        });
        let is_interrupted = !is_healthy || has_gap || soak.leader != leader;
        if soak.good_since_ms.is_some() && is_interrupted {
            soak.good_since_ms = None;
            soak.restarts = soak.restarts.saturating_add(1);
        }
        // Only a new probe of the cluster extends the soak, or it could pass on old facts.
        if is_healthy && is_cluster_probe {
            soak.good_since_ms.get_or_insert(now_ms);
            soak.last_look_ms = Some(now_ms);
        }

        soak.leader = leader;
        soak.findings = findings;
        soak.feeds = histories;
        self.soaks.insert(rollout.id.clone(), soak);
    }
}

/// A soak that begins now, and has no sample yet.
fn fresh_soak(run: &HostRun, token: Token, now_ms: u64) -> Soak {
    Soak {
        host: run.host.clone(),
        token,
        attempt: run.attempt,
        began_ms: now_ms,
        good_since_ms: None,
        last_look_ms: None,
        leader: None,
        restarts: 0,
        findings: Vec::new(),
        feeds: BTreeMap::new(),
    }
}

// The final check: every configured node of every role reports the target version, according to
// fresh facts from its own host agent.

impl RolloutDecider<'_> {
    pub(super) fn drive_final_check(&mut self) {
        // The writer ends first, or rows could be acknowledged after the last read-back.
        if !self.end_canary() || !self.verify_canary_rows(ReadBackPurpose::AtEnd) {
            return;
        }

        let rollout = self.rollout;
        let hosts_to_verify = self.hosts_to_verify();
        let mut input = self.gate_input(GatePhase::End, None);
        input.hosts = &hosts_to_verify;
        let blockers = gates::failures(&gates::evaluate_all(&input));
        let ok = blockers.is_empty();

        let waited_ms = self
            .view
            .stages
            .get(&rollout.id)
            .map_or(0, |stage| self.now_ms.saturating_sub(stage.at_ms));
        let is_timed_out = waited_ms > rollout.plan.policy.recover_timeout_ms;
        // A host that cannot be observed may be fine, so the rollout waits beyond the timeout.
        let is_unobserved = |code: Code| code_policy(code).is_unobserved;
        let may_wait = !is_timed_out || blockers.iter().any(|why| is_unobserved(why.code));
        if !ok && may_wait {
            self.waiting.extend(blockers);
            return;
        }

        let Some(unapplied_settings) = self.unapplied_settings(waited_ms) else { return };
        let versions = self.node_versions();
        self.commands.extend(proofs::final_observation(self.state, self.view, rollout));
        self.commands.push(Cmd::Finish {
            rollout: rollout.id.clone(),
            versions,
            ok,
            unapplied_settings,
        });
    }

    /// The hosts that the final check expects on their target version.
    fn hosts_to_verify(&self) -> Vec<HostId> {
        let rollout = self.rollout;
        // Hosts that an operator skipped are not on the target, and a host that was declared dead
        // never responds.
        let mut excluded_hosts = rollout.skipped_hosts();
        excluded_hosts.extend(self.state.dead_hosts(&rollout.cluster));
        // A repair has no target for the other hosts.
        excluded_hosts.extend(
            rollout
                .plan
                .untouched_hosts()
                .filter(|it| rollout.plan.is_repair() && rollout.plan.keeps_version(it))
                .cloned(),
        );
        let hosts = rollout.hosts.iter().map(|run| run.host.clone());
        let mut hosts_to_verify: Vec<HostId> =
            hosts.filter(|host| !excluded_hosts.contains(host)).collect();
        hosts_to_verify
            .extend(self.newly_joined_hosts().into_iter().filter(|_| !rollout.plan.is_repair()));
        hosts_to_verify
    }

    /// Lists the hosts that have joined the cluster since the rollout was planned, and that have
    /// nodes of it.
    fn newly_joined_hosts(&self) -> Vec<HostId> {
        let view = self.view;
        let rollout = self.rollout;
        let registered = self.state.hosts_of(&rollout.cluster).map(|it| &it.host);
        let has_nodes = |host: &&HostId| {
            let facts = view.facts(host, &rollout.cluster);
            facts.is_some_and(|facts| !facts.value.nodes.is_empty())
        };
        registered.filter(|host| rollout.host(host).is_none()).filter(has_nodes).cloned().collect()
    }

    /// Lists every node with its role and the version that it reports, or what was observed
    /// instead.
    fn node_versions(&self) -> Vec<(String, String, String)> {
        let host_plans = self.rollout.plan.hosts.iter();
        let mut hosts: Vec<(HostId, Vec<NodeSpec>)> =
            host_plans.map(|it| (it.host.clone(), it.nodes.clone())).collect();
        for host in self.newly_joined_hosts() {
            let facts = self.view.facts(&host, &self.rollout.cluster);
            let nodes = facts.iter().flat_map(|facts| &facts.value.nodes);
            let nodes = nodes.map(|node| node.spec.clone()).collect();
            hosts.push((host, nodes));
        }

        let mut versions = Vec::new();
        for (host, nodes) in &hosts {
            let facts = self.view.facts(host, &self.rollout.cluster);
            for spec in nodes {
                let node =
                    facts.and_then(|it| it.value.nodes.iter().find(|n| n.spec.alias == spec.alias));
                let version_text =
                    node.map_or_else(|| "not seen".to_owned(), observed_version_text);
                versions.push((spec.alias.to_string(), spec.role.to_string(), version_text));
            }
        }
        versions
    }
}

/// The version that a node reports, or why it reports none.
fn observed_version_text(node: &NodeFacts) -> String {
    match (&node.process, &node.version) {
        (ProcessState::Running(_), Observed::Known(version)) => version.to_string(),
        (ProcessState::Running(_), Observed::Unknown(why)) => why.clone(),
        (ProcessState::Absent, _) => "down".to_owned(),
        (ProcessState::Unknown(why), _) => why.clone(),
    }
}
