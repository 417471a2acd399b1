//! Acts on the evidence that no check acts on: pauses for feeds, halts for objects that a repair
//! has not brought back, and records what a rollout's end must say.

use grayfin_types::{
    CanaryState, Code, HostId,
    memory::describe_objects,
    reason::{Finding, Reason},
    rollout::RolloutState,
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
        commands::Cmd,
        workload::{LossKind, PendingLosses},
    },
    view::live_canary_status,
};

impl RolloutDecider<'_> {
    /// Called when `hosts` have passed their soak with these findings.
    pub(super) fn record_caveats(&mut self, hosts: &[HostId], findings: &[Finding]) {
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

    /// Pauses for subscriptions that are gone or silent, and forgets those that work again.
    /// Returns whether any has stopped.
    pub(super) fn watch_feeds(&mut self, phase: GatePhase) -> bool {
        let rollout = self.rollout;
        let input = self.gate_input(phase, None);
        let mut losses = rollout.pending_losses.clone();
        let mut reasons = Vec::new();
        let mut news = Vec::new();

        for outcome in evidence::assess(&input, Aspect::Subscriptions) {
            let Some((node, name)) = outcome.node.zip(outcome.object) else { continue };
            if matches!(outcome.evidence, EvidenceState::Works) {
                losses.remove(&name);
            } else if let EvidenceState::Fails(why, Reaction::Pause(kind)) = outcome.evidence
                && !input.is_overridden_for(Gate::Subscriptions, node)
            {
                if losses.insert(name, kind).is_none() || rollout.state == RolloutState::Running {
                    news.push(why.clone());
                }
                reasons.push(why);
            }
        }

        let pause = summarize(&news);
        if pause.is_some() || losses != rollout.pending_losses {
            self.commands.push(Cmd::RecordLosses { rollout: rollout.id.clone(), losses, pause });
        }
        let by_node = reasons.chunk_by(|a, b| a.subject_key() == b.subject_key());
        self.waiting.extend(by_node.filter_map(summarize));
        !reasons.is_empty()
    }

    /// Halts if a repaired host still lacks what it had lost. Returns whether it does.
    pub(super) fn halt_for_owed_objects(&mut self, host: &HostId) -> bool {
        let input = self.gate_input(GatePhase::After, None);
        if input.is_overridden(Gate::MemoryLoss) || !input.kind.controls_nodes() {
            return false;
        }
        let input = GateInput { hosts: std::slice::from_ref(host), ..input };
        let losses: PendingLosses = evidence::assess(&input, Aspect::Memory)
            .into_iter()
            .filter(|it| matches!(it.evidence, EvidenceState::Fails(_, Reaction::Halt)))
            .filter_map(|it| Some((it.object?, LossKind::Gone)))
            .collect();
        if losses.is_empty() {
            return false;
        }

        let count = pluralize(losses.len(), "object");
        let names = describe_objects(losses.keys());
        let evidence = format!("{count} did not come back with the repair either: {names}");
        let remedy = halt_remedy(&self.rollout.cluster);
        let reason = Reason::new(Code::MemoryLoss, host.as_str(), evidence, remedy);
        let rollout = self.rollout.id.clone();
        self.commands.push(Cmd::RecordLosses { rollout: rollout.clone(), losses, pause: None });
        self.commands.push(Cmd::Halt { rollout, reason });
        true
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
            // After a halt in the final check, the canary does not start again.
            if rollout.canary.phase == CanaryPhase::Ended {
                self.record_caveats(&[], &findings);
            }
            return true;
        }
        self.run_canary(None);
        self.waiting.extend(blockers);
        false
    }

    /// In an abort, records failing writes before the canary ends: nothing shows them afterwards.
    /// Returns false for the seconds in which the writer has errors, and has not failed yet.
    pub(super) fn record_failing_writes(&mut self) -> bool {
        let rollout = self.rollout;
        let is_writing = matches!(rollout.canary.phase, CanaryPhase::Writing { .. });
        let input = self.gate_input(GatePhase::Grant, None);
        let outcome = evidence::assess(&input, Aspect::ClusterWrites).pop();
        let failure = outcome.as_ref().and_then(|it| it.evidence.failure());
        let Some(reason) = failure.filter(|_| is_writing && rollout.has_judged_hosts()) else {
            return true;
        };

        if reason.code == Code::WritesFail {
            let reason = reason.clone();
            self.commands.push(Cmd::RecordFailure { rollout: rollout.id.clone(), reason });
            return true;
        }
        live_canary_status(rollout, Some(self.view)).state == CanaryState::Failed
    }
}

/// The first reason, with a count of the others.
fn summarize(reasons: &[Reason]) -> Option<Reason> {
    let (first, others) = reasons.split_first()?;
    let mut reason = first.clone();
    if let omitted @ 1.. = others.len() {
        reason.evidence.push_str(&format!("; and {omitted} more like this"));
    }
    Some(reason)
}
