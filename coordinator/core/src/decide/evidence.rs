//! Acts on the evidence that no check acts on: halts for objects that a repair
//! has not brought back, and records what a rollout's end must say.

use grayfin_types::{
    CanaryState, Code, HostId,
    host::MemoryObject,
    memory::describe_objects,
    reason::{CheckReport, Reason},
    text::pluralize,
    ways_out::halt_remedy,
};

use crate::{
    decide::RolloutDecider,
    gates::{
        self, Gate, GateInput, GatePhase,
        evidence::{self, Aspect, EvidenceState, Reaction},
    },
    state::{
        CanaryPhase,
        code_policy::code_policy,
        commands::Cmd,
        workload::{LossKind, PendingLosses},
    },
    view::live_canary_status,
};

/// An abort waits this long at most for a failed probe to be repeated: a node may flap for ever.
const CONFIRMATION_MS: u64 = 20_000;

impl RolloutDecider<'_> {
    /// Called when `hosts` have passed their soak with these findings.
    pub(super) fn record_caveats(&mut self, hosts: &[HostId], findings: &[CheckReport]) {
        let rollout = self.rollout;
        if !rollout.plan.kind().controls_nodes() {
            return;
        }
        let input = GateInput { hosts, ..self.gate_input(GatePhase::After, None) };
        let mut caveats = evidence::caveats(&input, findings);
        caveats.merge(rollout.caveats.clone());
        if caveats != rollout.caveats {
            self.commands.push(Cmd::RecordCaveats { rollout: rollout.id.clone(), caveats });
        }
    }

    /// Halts if a repaired host still lacks what it had lost. Returns whether it does.
    pub(super) fn halt_for_owed_objects(&mut self, host: &HostId) -> bool {
        let input = self.gate_input(GatePhase::After, None);
        if input.is_overridden(Gate::MemoryLoss) || !input.kind.controls_nodes() {
            return false;
        }
        let input = GateInput { hosts: std::slice::from_ref(host), ..input };
        let mut outcomes = evidence::assess(&input, Aspect::Memory);
        outcomes.retain(|it| matches!(it.evidence, EvidenceState::Fails(_, Reaction::Halt)));
        let Some(code) = outcomes.first().and_then(|it| Some(it.evidence.failure()?.code)) else {
            return false;
        };

        let losses: PendingLosses =
            outcomes.into_iter().filter_map(|it| Some((it.object?, LossKind::Gone))).collect();
        let count = pluralize(losses.len(), "object");
        let names = describe_objects(losses.keys());
        let evidence = format!("{count} did not come back with the repair either: {names}");
        let remedy = halt_remedy(&self.rollout.cluster);
        let reason = Reason::new(code, host.as_str(), evidence, remedy);
        self.halt_for_losses(reason, losses);
        true
    }

    /// The halt comes first: a paused rollout records no new loss.
    pub(super) fn halt_for_losses(&mut self, reason: Reason, losses: PendingLosses) {
        let rollout = self.rollout.id.clone();
        self.commands.push(Cmd::Halt { rollout: rollout.clone(), reason });
        self.commands.push(Cmd::RecordLosses { rollout, losses });
    }

    /// In that halt, forgets the objects that were created by hand, so that a retry does not give
    /// them up.
    pub(super) fn forget_restored_objects(&mut self) {
        let rollout = self.rollout;
        let input = self.gate_input(GatePhase::After, None);
        let facts = rollout.current_host().and_then(|run| input.host_facts(&run.host).ok());
        let Some(facts) =
            facts.filter(|_| !rollout.pending_losses.is_empty() && !rollout.is_halted_by_feeds())
        else {
            return;
        };

        let mut losses = rollout.pending_losses.clone();
        let missing = evidence::memory::missing_objects(&input, facts);
        let missing = Vec::from_iter(missing.into_iter().map(MemoryObject::loss_name));
        for name in facts.known_memory().iter().map(MemoryObject::loss_name) {
            if losses.get(&name) == Some(&LossKind::Gone) && !missing.contains(&name) {
                losses.remove(&name);
            }
        }
        if losses != rollout.pending_losses {
            let rollout = rollout.id.clone();
            self.commands.push(Cmd::RecordLosses { rollout, losses });
        }
    }

    /// Whether everything still works after the last host. A pause may lie between its soak and
    /// the final check, in which the canary no longer writes.
    pub(super) fn confirm_success(&mut self) -> bool {
        let rollout = self.rollout;
        let may_succeed = rollout.has_judged_hosts() && rollout.skipped_hosts().is_empty();
        if !may_succeed || !rollout.plan.kind().controls_nodes() {
            return true;
        }

        let checks = [Gate::Serves, Gate::AcceptsWrites, Gate::Subscriptions];
        let findings = gates::evaluate_gates(checks, &self.gate_input(GatePhase::Grant, None));
        let blockers = gates::failures(&findings);
        if blockers.is_empty() {
            self.record_caveats(&[], &findings);
            return true;
        }
        self.run_canary(None);
        self.waiting.extend(blockers);
        false
    }

    /// In an abort, records failing queries and writes before the canary ends: nothing shows them
    /// afterwards. Returns false for the seconds in which a probe has errors, and has not failed
    /// yet.
    pub(super) fn record_failing_probes(&mut self) -> bool {
        let rollout = self.rollout;
        let is_writing = matches!(rollout.canary.phase, CanaryPhase::Writing { .. });
        if !is_writing || !rollout.has_judged_hosts() {
            return true;
        }

        let input = self.gate_input(GatePhase::Grant, None);
        let cluster_writes = evidence::assess(&input, Aspect::ClusterWrites).pop();
        let write_failure = cluster_writes.as_ref().and_then(|it| it.evidence.failure());
        let is_writer_retrying = write_failure.is_some_and(|why| why.code != Code::WritesFail)
            && live_canary_status(rollout, Some(self.view)).state != CanaryState::Failed;
        let since_ms = self.view.stages.get(&rollout.id).map_or(self.now_ms, |it| it.at_ms);
        let awaits_node = self.now_ms.saturating_sub(since_ms) < CONFIRMATION_MS
            && evidence::has_unconfirmed_failure(&input);
        if is_writer_retrying || awaits_node {
            return false;
        }

        let findings = gates::evaluate_gates([Gate::Serves, Gate::AcceptsWrites], &input);
        let mut failures = gates::failures(&findings);
        failures.retain(|why| code_policy(why.code).fails_clients());
        failures.extend(write_failure.filter(|why| why.code == Code::WritesFail).cloned());
        let record = |reason| Cmd::RecordFailure { rollout: rollout.id.clone(), reason };
        self.commands.extend(failures.into_iter().map(record));
        true
    }
}
