//! Judges the causes of a halt. Each ends only when its own check passes, on fresh facts and
//! without an override (S7).

use grayfin_types::{
    Code,
    host::MemoryObject,
    memory::describe_objects,
    reason::{CheckDecision, Reason},
    rollout::{HostPhase, RolloutState},
    status_view::CheckResult,
};

use crate::{
    apply::failures::halt_causes::{add_cause, follows_from_exit, is_node_symptom},
    decide::RolloutDecider,
    gates::{
        self, Gate, GateInput, GatePhase,
        evidence::memory::{missing_code, missing_objects},
        new_version::old_nodes,
    },
    state::{code_policy::code_policy, commands::Cmd},
};

impl RolloutDecider<'_> {
    /// Returns a command that records the causes of a halt, if they have changed. A cause stays
    /// after a resume, until it has ended or the soak has passed.
    pub(super) fn halt_causes_change(&self) -> Option<Cmd> {
        let rollout = self.rollout;
        let previous = rollout.halt.causes.clone();
        let is_halted = rollout.state == RolloutState::Halted;
        let may_have_causes = is_halted || !previous.is_empty();
        if !may_have_causes
            || rollout.state == RolloutState::Aborting
            || !rollout.records_failures()
        {
            return None;
        }

        let input = self.gate_input(GatePhase::After, rollout.last_started_host());
        // All checks have passed before a lock is closed, and before the next host is stopped.
        let has_moved_on = rollout.current_host().is_some_and(|run| {
            let is_next_host = matches!(run.phase(), HostPhase::Working { .. }) && run.attempt == 0;
            run.soaked || is_next_host
        });
        let to_recheck = previous.iter().filter(|_| is_halted || !has_moved_on);
        let mut causes = Vec::from_iter(to_recheck.filter_map(|why| self.recheck(&input, why)));
        if is_halted {
            self.new_causes(&input).into_iter().for_each(|why| add_cause(&mut causes, why));
            merge_missing_objects(&input, &mut causes);
        }

        let (rollout, seq) = (rollout.id.clone(), rollout.last_seq);
        (causes != previous).then_some(Cmd::RecordHaltCauses { rollout, seq, causes })
    }

    /// Returns the cause, unless it has ended.
    fn recheck(&self, input: &GateInput<'_>, why: &Reason) -> Option<Reason> {
        let is_own_halt = self.rollout.halt.reason.as_ref() == Some(why);
        if follows_from_exit(self.rollout, why)
            && !is_own_halt
            && !code_policy(why.code).fails_clients()
        {
            return None;
        }

        let check = code_policy(why.code).check()?;
        let finding = gates::evaluate_gates([check], input).pop()?;
        if self.rollout.has_failed_start() && is_own_halt {
            // Only the host agent sees a failed start, so no check can clear this cause. Checks can
            // only supply newer evidence for it.
            let mut reasons = finding.decision.reasons().iter();
            let observed = reasons.find(|it| it.code == why.code && check != Gate::Versions);
            return Some(observed.unwrap_or(why).clone());
        }

        let passes = |gate: Gate| gate.evaluate(input).is_pass();
        // A probe also passes for a node that is down, so it counts only if the nodes are serving.
        let is_probe = Gate::PROBES.contains(&check) || check == Gate::OldNodesServe;
        let has_caveat =
            finding.note.is_some() && !matches!(check, Gate::NodesUp | Gate::MemoryLoss);
        let are_nodes_serving = || passes(Gate::NodesUp) && passes(Gate::Serves);
        let has_ended = finding.outcome() == CheckResult::Pass
            && !has_caveat
            && passes(Gate::FactsFresh)
            && (!is_probe || are_nodes_serving())
            && (check != Gate::OldNodesServe || old_nodes::have_all_answered(input));
        (!has_ended).then(|| why.clone())
    }

    /// Whether a node may have come back within the time that a recovery is given.
    fn may_still_recover(&self) -> bool {
        let hosts = self
            .state
            .hosts_of(&self.rollout.cluster)
            .filter_map(|it| self.view.hosts.get(&it.host));
        let changes = hosts.flat_map(|host| {
            host.changed_ms
                .values()
                .chain(host.connection.iter().map(|connection| &connection.since_ms))
        });
        changes.max().is_none_or(|at_ms| {
            self.now_ms.saturating_sub(*at_ms) < self.rollout.plan.policy.recover_timeout_ms
        })
    }

    /// Returns the failures that the checks find now and that count as causes of the halt.
    fn new_causes(&self, input: &GateInput<'_>) -> Vec<Reason> {
        let rollout = self.rollout;
        let mut findings = gates::evaluate_gates([Gate::Serves, Gate::AcceptsWrites], input);
        findings.retain(|it| matches!(it.decision, CheckDecision::Block { .. }));
        let mut causes = gates::failures(&findings);
        causes.retain(|why| code_policy(why.code).fails_clients());

        // Skip the other checks after a failed start: they cannot pass before the host is up.
        let halt = rollout.pending_failure().filter(|_| !rollout.has_failed_start());
        let Some(halt) = halt.filter(|_| Gate::FactsFresh.evaluate(input).is_pass()) else {
            return causes;
        };

        let reasons = gates::failures(&gates::evaluate_all(input));
        // Missing replicas and elections follow from a node that is down, and so does the recovery
        // afterwards.
        let is_node_down = reasons.iter().any(|why| why.code == Code::NodeDown)
            || (halt.code == Code::NodeDown && self.may_still_recover());
        causes.extend(reasons.into_iter().filter(|why| {
            code_policy(why.code).is_pending_at_halt()
                && !follows_from_exit(rollout, why)
                && (!is_node_down || why.code == Code::NodeDown || is_node_symptom(rollout, why))
        }));
        causes
    }
}

/// Each missing object has a reason of its own, with its name as the subject. A failure keeps only
/// the evidence of one reason, so that must name them all.
fn merge_missing_objects(input: &GateInput<'_>, causes: &mut Vec<Reason>) {
    let lacks_objects = |why: &Reason| code_policy(why.code).lacks_objects();
    let Some(position) = causes.iter().position(lacks_objects) else { return };
    let Some(facts) = input.host().and_then(|host| input.host_facts(host).ok()) else { return };
    let missing = missing_objects(input, facts);
    // The reasons for a lost persistence say what to mend, and a list of names would not.
    let (_, unpersisted) = MemoryObject::split_missing(&missing, facts.known_memory());
    if missing.len() == unpersisted.len() {
        return;
    }

    // A host agent may have seen more than the missing objects, such as a failed script.
    let is_urgent = causes.iter().any(|why| why.code == Code::MemoryLoss);
    let code = if is_urgent { Code::MemoryLoss } else { missing_code(input, facts, &missing) };
    let names = describe_objects(missing.into_iter().map(MemoryObject::loss_name));
    let evidence = format!("missing from memory since the restart: {names}");
    let remedy = causes.remove(position).remedy;
    causes.retain(|why| !lacks_objects(why));
    causes.insert(position, Reason::new(code, facts.host.as_str(), evidence, remedy));
}
