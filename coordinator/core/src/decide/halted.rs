//! Watches a halted rollout: whether the cause of its halt still stands (S7), and whether things get worse.

use grayfin_types::{
    Code, NodeAlias,
    host::{NodeSpec, ProcessState},
    ids::NodeRole,
    reason::{Decision, Reason},
};

use crate::{
    decide::RolloutDecider,
    gates::{self, Gate, GatePhase},
    operator_actions::start_now_remedy,
    state::{HaltCause, Rollout, commands::Cmd, rollout::is_emergency},
    verdicts::verdict,
    view::live_canary_status,
};

/// Whether the chunks are scanned during a halt: for the advice to stop a failing node, and while they are its cause.
pub(super) fn needs_chunks(rollout: &Rollout) -> bool {
    let check = standing_cause(rollout).and_then(|why| verdict(why.code).check());
    rollout.is_halted_by_probes() || check.is_some_and(Gate::scans_chunks)
}

/// Whether the status advises to stop a node, since it fails its clients.
fn may_be_stopped(rollout: &Rollout, node: &NodeAlias) -> bool {
    rollout.is_halted_by_probes() && rollout.probes_after.iter().any(|it| it.fails_clients(node))
}

/// What an abort would record now.
fn standing_cause(rollout: &Rollout) -> Option<&Reason> {
    match &rollout.halt_cause {
        None => rollout.pending_failure(),
        Some(HaltCause::Standing(why)) => Some(why),
        Some(HaltCause::Gone) => None,
    }
}

impl RolloutDecider<'_> {
    pub(super) fn watch_halt(&mut self) {
        self.set_canary_rate(true);
        self.count_vanished_rows();
        let (rollout, seq) = (self.rollout.id.clone(), self.rollout.last_seq);
        let change = self.halt_cause_change();
        self.commands.extend(change.map(|cause| Cmd::RecordHaltCause { rollout, seq, cause }));
        self.waiting
            .extend(self.rollout.waiting.iter().filter(|why| !is_emergency(why.code)).cloned());
        self.report_failing_clients();
        self.report_exits();
        self.report_outage();
    }

    /// Adds the upgraded nodes that have begun to fail queries or writes, so that an abort records them.
    fn report_failing_clients(&mut self) {
        let input = self.gate_input(GatePhase::Grant, None);
        let mut findings = gates::evaluate_gates([Gate::Serves, Gate::AcceptsWrites], &input);
        findings.retain(|it| matches!(it.decision, Decision::Block { .. }));
        for why in
            gates::failures(&findings).into_iter().filter(|it| verdict(it.code).fails_clients())
        {
            if !self
                .waiting
                .iter()
                .any(|it| verdict(it.code).fails_clients() && it.subject_key() == why.subject_key())
            {
                self.wait(why);
            }
        }
    }

    /// Names the nodes that are down, but for those that the halt itself is about.
    fn report_exits(&mut self) {
        let (rollout, id) = (self.rollout, &self.rollout.id);
        let failed = self.gate_input(GatePhase::Permit, None).failed_nodes();
        // Until then, the facts of the locked host may be from before its nodes were started.
        let is_recent = self.view.stages.get(id).is_none_or(|stage| {
            self.now_ms.saturating_sub(stage.at_ms) <= rollout.plan.policy.fact_age_max_ms
        });
        for (host, node) in self.exited_nodes() {
            let NodeSpec { alias, role, .. } = &node.spec;
            let locked = rollout.current_host().filter(|run| run.host == *host);
            let is_known = failed.contains(alias)
                || may_be_stopped(rollout, alias)
                || rollout.halted.as_ref().is_some_and(|why| why.is_about(alias))
                || locked.is_some_and(|run| is_recent || run.may_be_down());
            if is_known {
                continue;
            }
            let remedy = if locked.is_some() {
                format!(
                    "its host is locked: `grayfin rollout abort {id}`, and start it when that has ended"
                )
            } else {
                start_now_remedy(host, node)
            };
            let evidence = format!("this {role} of {host} is down while the rollout is halted");
            self.wait(Reason::new(Code::SecondHostDown, alias.as_str(), evidence, remedy));
        }
    }

    /// Names a lost quorum, a chunk without a replica, and writes that fail.
    fn report_outage(&mut self) {
        let input = self.gate_input(GatePhase::Permit, None);
        // Without a leader nobody lists the cluster's nodes, so this counts processes. An election is no outage.
        let is_controller = |spec: &&NodeSpec| spec.role == NodeRole::Controller;
        let hosts = || self.rollout.plan.hosts.iter();
        let controllers = hosts().flat_map(|it| &it.nodes).filter(is_controller).count();
        let nodes =
            hosts().filter_map(|it| input.host_facts(&it.host).ok()).flat_map(|it| &it.nodes);
        let exited = nodes.filter(|it| it.process == ProcessState::Absent).map(|it| &it.spec);
        let lacks_quorum =
            controllers > 0 && exited.filter(is_controller).count() >= controllers.div_ceil(2);
        let quorum =
            lacks_quorum.then(|| "no majority of the DolphinDB controllers is up".to_owned());
        let chunk = gates::unavailable_chunk(&input)
            .map(|example| format!("no node that is up has a current copy of {example}"));
        let canary = live_canary_status(self.rollout, Some(self.view)).problem;
        let writes = canary.map(|problem| format!("test writes fail: {problem}"));
        let remedy = "call whoever is responsible for DolphinDB now; `grayfin hosts` shows which nodes are down";
        for (subject, evidence) in [("quorum", quorum), ("chunks", chunk), ("canary", writes)] {
            self.waiting
                .extend(evidence.map(|it| Reason::new(Code::HaltWorsened, subject, it, remedy)));
        }
    }

    /// `None` also while facts are missing.
    fn halt_cause_change(&self) -> Option<HaltCause> {
        let rollout = self.rollout;
        let standing = standing_cause(rollout);
        let code = standing.or_else(|| rollout.pending_failure())?.code;
        let (check, has_failed_start) = (verdict(code).check()?, rollout.has_failed_start());
        // A start that has failed is recorded already, or has a cause that no check of running nodes can see.
        if has_failed_start && check == Gate::Versions {
            return None;
        }
        let input = self.gate_input(GatePhase::After, rollout.last_started_host());
        // The probes rest until the host is up, and the cluster cannot recover before.
        let others = if has_failed_start { Vec::new() } else { gates::evaluate_all(&input) };
        let mut findings = gates::evaluate_gates([check], &input);
        let is_excused = findings.iter().any(|it| it.note.is_some() || it.overridden.is_some());
        findings.extend(others);
        let reasons = gates::failures(&findings);
        if let Some(why) = reasons.iter().find(|why| verdict(why.code).is_pending_at_halt()) {
            let is_known = matches!(&rollout.halt_cause, Some(HaltCause::Standing(_)))
                && reasons.iter().any(|why| why.code == code);
            return (!is_known).then(|| HaltCause::Standing(why.clone()));
        }
        let needed =
            [Some(check), Some(Gate::FactsFresh), (!has_failed_start).then_some(Gate::Serves)];
        let passes = needed.into_iter().flatten().all(|gate| gate.evaluate(&input).is_pass());
        // A check that never saw what a host agent reported cannot tell that it is gone.
        let was_seen = !has_failed_start || rollout.halt_cause.is_some();
        (standing.is_some() && passes && was_seen && !is_excused).then_some(HaltCause::Gone)
    }
}
