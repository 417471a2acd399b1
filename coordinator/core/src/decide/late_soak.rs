//! The soak of hosts that run the target already, but have failed or never passed one (S7). It
//! needs no lock.

use crate::{
    advice::windows::is_postponed,
    decide::RolloutDecider,
    gates::{self, Gate, GatePhase},
    state::{HostRun, commands::Cmd},
};

impl RolloutDecider<'_> {
    /// Soaks the hosts that run the target already but have passed no soak. One soak serves all of
    /// them; `run` is the first.
    pub(super) fn drive_late_soak(&mut self, run: &HostRun) {
        if self.rollout.baseline.is_none() {
            self.take_baseline();
            return;
        }

        // The canary writes nothing before the rollout's time has come.
        let schedule_gates = [Gate::NotBefore, Gate::Window, Gate::FleetRollout];
        let input = self.gate_input(GatePhase::Grant, None);
        let reasons = gates::failures(&gates::evaluate_gates(schedule_gates, &input));
        if is_postponed(&reasons) {
            self.idle_canary(None);
            self.waiting.extend(reasons);
            return;
        }

        self.run_canary(None);
        let Some(soak) = self.view.soaks.get(&self.rollout.id) else { return };
        let findings = gates::evaluate_late_soak(self.state, self.view, self.rollout, self.now_ms);
        if self.check_soak(run, soak, &findings).is_none() {
            self.enforce_recovery_timeout(run, soak);
            return;
        }
        if !self.verify_rows_of_soak(soak) {
            return;
        }

        self.clear_recovered_hosts(&findings);
        self.record_unjudged_pipelines();
        self.record_caveats(&self.rollout.plan.soak_first, &findings);
        self.commands.extend(self.rollout.unsoaked_hosts().map(|run| Cmd::SkipDone {
            rollout: self.rollout.id.clone(),
            host: run.host.clone(),
            reason: format!(
                "it runs {} already, and has passed its soak",
                self.rollout.plan.target_of(&run.host)
            ),
        }));
    }
}
