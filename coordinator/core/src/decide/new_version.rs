//! Watches the upgraded nodes, and halts the rollout when they show that the new version is bad
//! (S7).

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    Code,
    reason::{CheckDecision, CheckReport, Reason},
    rollout::{HostPhase, RolloutState},
    rule::test_breaks_rule,
    ways_out::halt_remedy,
};

use crate::{
    advice::{data_loss, operator_actions::is_busy},
    decide::RolloutDecider,
    gates::{self, Gate, GatePhase, evidence::writes, new_version::serving},
    state::{code_policy::code_policy, commands::Cmd},
};

impl RolloutDecider<'_> {
    /// Returns whether it has proposed something: the rest is decided on the state after that.
    pub(super) fn watch_new_version(&mut self) -> bool {
        if self.rollout.plan.kind().is_turn() || self.rollout.state == RolloutState::Aborting {
            return false;
        }
        self.record_processes();
        self.record_site_check();
        if self.commands.is_empty()
            && self.rollout.state != RolloutState::Halted
            && let Some(why) = self.halt_reason()
        {
            self.halt_when_up(why);
        }
        !self.commands.is_empty()
    }

    fn record_processes(&mut self) {
        if test_breaks_rule(Gate::StaysUp.name()) {
            return;
        }
        let input = self.gate_input(GatePhase::Grant, None);
        for (host, changes) in gates::process_changes(&input) {
            self.commands.extend(changes.watched.map(|watched| Cmd::WatchProcesses {
                rollout: self.rollout.id.clone(),
                host: host.clone(),
                watched,
                exits: changes.exits,
                clean_exits: changes.clean_exits,
                on_full_volume: changes.on_full_volume,
            }));
        }
    }

    fn halt_reason(&self) -> Option<Reason> {
        let input = self.gate_input(GatePhase::Grant, None);
        data_loss::vanished_table(self.rollout)
            .or_else(|| self.exit_halt_reason())
            .or_else(|| gates::replaced_executables(&input).next())
            .or_else(|| self.probe_halt_reason())
            .or_else(|| self.old_node_halt_reason())
    }

    fn exit_halt_reason(&self) -> Option<Reason> {
        // A log line says more than any other evidence, and makes it the longest. The status lists
        // the other exits.
        let exit = self.rollout.exits.values().rev().max_by_key(|why| why.evidence.len())?;
        Some(self.with_halt_remedy(exit))
    }

    /// For what a node has shown. The advice of its check is for a rollout that still waits.
    pub(super) fn with_halt_remedy(&self, why: &Reason) -> Reason {
        let remedy = halt_remedy(&self.rollout.cluster)
            .wrap(|it| format!("find the cause in its log; {it}"));
        Reason { remedy, ..why.clone() }
    }

    /// Returns the reason to halt if the query check, the write check or the site check blocks.
    fn probe_halt_reason(&self) -> Option<Reason> {
        if !matches!(self.rollout.state, RolloutState::Running | RolloutState::Paused) {
            return None;
        }

        let findings = gates::evaluate_gates(
            [Gate::Serves, Gate::AcceptsWrites, Gate::SiteCheck],
            &self.gate_input(GatePhase::Grant, None),
        );
        let mut failed = findings.iter().filter(|finding| !gates::is_passing(finding));
        let blocking =
            failed.find(|finding| matches!(finding.decision, CheckDecision::Block { .. }))?;
        let why = blocking.decision.reasons().first()?;
        if code_policy(why.code).fails_clients() {
            return Some(self.with_halt_remedy(why));
        }
        Some(Reason { remedy: halt_remedy(&self.rollout.cluster), ..why.clone() })
    }

    fn old_node_halt_reason(&self) -> Option<Reason> {
        let decision = Gate::OldNodesServe.evaluate(&self.gate_input(GatePhase::Grant, None));
        decision
            .reasons()
            .first()
            .filter(|_| matches!(decision, CheckDecision::Block { .. }))
            .cloned()
    }

    /// Adds the upgraded nodes that fail or are slow to the waits of a pause.
    pub(super) fn report_failing_nodes(&mut self) {
        let input = self.gate_input(GatePhase::Grant, None);
        let findings = gates::evaluate_gates(Gate::PROBES.into_iter().chain([Gate::Feeds]), &input);
        let is_shown =
            |why: &Reason| code_policy(why.code).is_probe_result || why.code == Code::FeedStopped;
        self.waiting.extend(gates::failures(&findings).into_iter().filter(is_shown));
        self.waiting.extend(gates::failures::repair::hung_upgraded_nodes(&input));
    }

    /// After a soak has passed, clears the failures from which upgraded hosts have recovered. The
    /// soak of a turn clears none.
    pub(super) fn clear_recovered_hosts(&mut self, findings: &[CheckReport]) {
        let rollout = self.rollout;
        let input = self.gate_input(GatePhase::After, None);
        for run in rollout.upgraded_hosts().filter(|_| rollout.records_failures()) {
            // A host that was left down is cleared only under a later lock. `left_down` is a token.
            let record = self
                .state
                .failed_host(&rollout.cluster, &run.host)
                .filter(|it| it.left_down.is_none() || it.left_down < run.token);
            let Some(record) = record else { continue };

            let recovery_command = |only_codes| Cmd::HostRecovered {
                rollout: rollout.id.clone(),
                host: run.host.clone(),
                only_codes,
            };
            if gates::failures::has_recovered(&input, record, findings) {
                self.commands.push(recovery_command(BTreeSet::new()));
            } else {
                self.commands.extend(
                    gates::failures::ended_codes(&input, record, findings).map(recovery_command),
                );
            }
        }

        if gates::failures::proves_version(&input, rollout, findings) {
            self.commands.push(Cmd::VersionProven { rollout: rollout.id.clone() });
        }
    }

    /// Records how the old nodes answer, before the next host. Returns false while that is not
    /// known.
    pub(super) fn record_baseline_probes(&mut self) -> bool {
        let rollout = self.rollout;
        let input = self.gate_input(GatePhase::Grant, None);
        let refusing = if rollout.has_begun() {
            Ok(writes::still_refusing(&input, &rollout.refused_writes_before))
        } else {
            writes::refusing_before(&input)
        };

        match (serving::baseline_probes(&input, writes::current_results(&input)), refusing) {
            (Ok(before), Ok(refusing)) => {
                let refusing_before =
                    (refusing != rollout.refused_writes_before).then_some(refusing);
                if !before.is_empty() || refusing_before.is_some() {
                    let rollout = rollout.id.clone();
                    self.commands.push(Cmd::RecordProbes {
                        rollout,
                        before,
                        after: None,
                        refusing_before,
                    });
                }
            }
            (Err(why), _) | (_, Err(why)) => self.wait(why),
        }
        self.waiting.is_empty()
    }

    /// Stores the probe results when a host passes, or the rollout halts or waits for a probe.
    /// They could not be shown later otherwise, because probing ends with the rollout.
    pub(super) fn record_judged_probes(&mut self) {
        let is_verdict = |command: &Cmd| {
            if let Cmd::SkipDone { host, .. } = command {
                self.rollout.plan.soak_first.contains(host)
            } else if let Cmd::Waiting { reasons, .. } = command {
                reasons.iter().any(|why| code_policy(why.code).is_probe_result)
            } else {
                matches!(command, Cmd::Close { .. } | Cmd::Halt { .. })
            }
        };
        if self.rollout.plan.kind().is_turn() || !self.commands.iter().any(is_verdict) {
            return;
        }

        let after = gates::snapshot(&self.gate_input(GatePhase::Grant, None)).ok();
        if after.is_some() && after != self.rollout.probes_after {
            let rollout = self.rollout.id.clone();
            self.commands.push(Cmd::RecordProbes {
                rollout,
                before: BTreeMap::new(),
                after,
                refusing_before: None,
            });
        }
    }

    /// Halts, unless a host agent is at work: a halted rollout gives no permit, so a half-stopped
    /// host would roll back.
    fn halt_when_up(&mut self, reason: Reason) {
        let rollout = self.rollout.id.clone();
        if let Some(run) = self.rollout.current_host() {
            if is_busy(run) {
                return;
            }
            if let (HostPhase::Granting, Some(token)) = (run.phase(), run.token) {
                self.commands.push(Cmd::AbandonToken { rollout: rollout.clone(), token });
            }
        }
        self.commands.push(Cmd::Halt { rollout, reason });
    }
}
