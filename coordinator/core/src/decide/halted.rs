//! Watches a halted rollout: whether more nodes fail.

use grayfin_types::{
    Code, NodeAlias,
    host::NodeSpec,
    reason::{Decision, Reason},
};

use crate::{
    apply::operator_actions::start_now_remedy,
    decide::RolloutDecider,
    gates::{self, Gate, GatePhase},
    state::{HostRun, Rollout, rollout::is_emergency, verdicts::verdict},
};

/// Whether the chunks are scanned during a halt: while nodes fail, so that a lost last copy is seen, and while the
/// chunks are a cause.
pub(super) fn needs_chunks(rollout: &Rollout) -> bool {
    let mut checks =
        rollout.standing_causes().into_iter().filter_map(|it| verdict(it.code).check());
    rollout.is_halted_by_probes()
        || !rollout.exits.is_empty()
        || rollout.hosts.iter().any(HostRun::may_be_down)
        || rollout.halted.as_ref().is_some_and(|why| why.code == Code::NodeDown)
        || checks.any(Gate::scans_chunks)
}

/// Whether the status advises to stop a node, since it fails its clients.
fn may_be_stopped(rollout: &Rollout, node: &NodeAlias) -> bool {
    rollout.is_halted_by_probes() && rollout.probes_after.iter().any(|it| it.fails_clients(node))
}

impl RolloutDecider<'_> {
    pub(super) fn watch_halt(&mut self) {
        self.set_canary_rate(true);
        self.count_vanished_rows();
        let rollout = self.rollout;
        let lasts = |why: &&Reason| {
            rollout.halted.as_ref() == Some(why) || why.code != Code::CredentialsRefused
        };
        self.waiting.extend(
            rollout.waiting.iter().filter(|why| !is_emergency(why.code)).filter(lasts).cloned(),
        );
        self.report_failing_clients();
        self.report_exits();
        self.report_alarms();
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
                self.wait(self.with_halt_remedy(&why));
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
}
