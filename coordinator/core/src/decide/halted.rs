//! Watches a halted rollout: whether more nodes fail.

use super::canary::CanaryRate;
use grayfin_types::{
    Code,
    reason::{CheckDecision, Reason},
};

use crate::{
    decide::RolloutDecider,
    gates::{self, Gate, GatePhase},
    state::{HostRun, Rollout, code_policy::code_policy},
};

/// Whether the chunks are scanned during a halt: while nodes fail, so that a lost last copy is
/// seen, and while the chunks are a cause.
pub(super) fn needs_chunks(rollout: &Rollout) -> bool {
    let mut checks = rollout.halt.causes.iter().filter_map(|it| code_policy(it.code).check());
    rollout.is_halted_by_probes()
        || !rollout.exits.is_empty()
        || rollout.hosts.iter().any(HostRun::may_be_down)
        || rollout.halt.reason.as_ref().is_some_and(|why| why.code == Code::NodeDown)
        || checks.any(Gate::scans_chunks)
}

impl RolloutDecider<'_> {
    pub(super) fn watch_halt(&mut self) {
        self.set_canary_rate(CanaryRate::Idle);
        self.count_vanished_rows();
        let rollout = self.rollout;
        let still_applies = |why: &&Reason| {
            rollout.halt.reason.as_ref() == Some(why) || why.code != Code::CredentialsRefused
        };
        self.waiting.extend(rollout.waiting.iter().filter(still_applies).cloned());
        self.report_failing_clients();
    }

    /// Adds the upgraded nodes that have begun to fail queries or writes, so that an abort records
    /// them.
    fn report_failing_clients(&mut self) {
        let input = self.gate_input(GatePhase::Grant, None);
        let mut findings = gates::evaluate_gates([Gate::Serves, Gate::AcceptsWrites], &input);
        findings.retain(|it| matches!(it.decision, CheckDecision::Block { .. }));
        for why in
            gates::failures(&findings).into_iter().filter(|it| code_policy(it.code).fails_clients())
        {
            let is_listed = self.waiting.iter().any(|it| {
                code_policy(it.code).fails_clients() && it.subject_key() == why.subject_key()
            });
            if !is_listed {
                self.wait(self.with_halt_remedy(&why));
            }
        }
    }
}
