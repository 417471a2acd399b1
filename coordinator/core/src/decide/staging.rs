//! Staging hosts: orders, reports, and the halt when staging disturbs nodes (S15).

use std::collections::BTreeMap;

use grayfin_types::{
    Code, HostId, NodeAlias, Remedy, RolloutId, Token,
    host::{HostFacts, ProcessState},
    host_sequence::{Report, ReportKind, SequenceState},
    reason::Reason,
    rollout::RolloutState,
    rule::rule_enforced,
    step::Step,
    text::format_time_progress,
    ways_out::halt_remedy,
};

use crate::{
    apply::Applier,
    decide::RolloutDecider,
    gates::{self, Gate, GateInput, GatePhase},
    state::{
        HostRun, OrderBody, OrderEntry, OrderKind, StagingProgress, StagingWatch,
        commands::{Cmd, OrderAnswered, Response},
    },
};

impl Applier<'_> {
    pub(crate) fn order_staging(
        &mut self,
        id: &RolloutId,
        hosts: &[HostId],
        watched: Option<&StagingWatch>,
    ) -> Response {
        let rollout = self.state.rollouts.get_mut(id);
        let Some(rollout) = rollout.filter(|r| r.state == RolloutState::Staging) else {
            return Response::ignored("the rollout does not prepare hosts now");
        };

        let cluster = rollout.cluster.clone();
        if let Some(watched) = watched {
            rollout.watched = Some(watched.clone());
        }
        for host in hosts {
            let run = rollout.host_mut(host).filter(|run| !run.has_ended());
            let Some(run) = run.filter(|run| run.staging == StagingProgress::Waiting) else {
                continue;
            };
            run.staging = StagingProgress::Ordered;
            if let Some(registration) = self.state.hosts.get_mut(host) {
                let kind = OrderKind::Stage;
                registration.push_order(&cluster, Token(0), kind, id, OrderBody::Plan);
            }
        }

        self.set_waiting(id, Vec::new());
        Response::Done
    }

    pub(crate) fn halt_disturbed_staging(
        &mut self,
        id: &RolloutId,
        watched: &StagingWatch,
        why: &Reason,
    ) -> Response {
        let rollout = self.state.rollouts.get_mut(id);
        let Some(rollout) = rollout.filter(|r| r.state == RolloutState::Staging) else {
            return Response::ignored("the rollout does not prepare hosts now");
        };
        rollout.watched = Some(watched.clone());
        self.halt(id, why.clone());
        Response::Done
    }

    pub(crate) fn handle_stage_response(&mut self, order: &OrderEntry, answer: &OrderAnswered) {
        if answer.accepted {
            // The agent's reports show how staging continues.
            return;
        }
        let code = answer.code.unwrap_or(Code::PackageMissing);
        self.fail_staging(&order.rollout, &answer.host, code, &answer.why, "");
    }

    /// Records that a host could not be staged. Nothing is disturbed; an operator decides.
    fn fail_staging(
        &mut self,
        id: &RolloutId,
        host: &HostId,
        code: Code,
        message: &str,
        finding: &str,
    ) {
        let Some(run) = self.run_mut(id, host) else { return };
        if run.has_ended()
            || matches!(run.staging, StagingProgress::Done | StagingProgress::NotNeeded)
        {
            return;
        }

        run.staging = StagingProgress::Failed {
            code,
            message: message.to_owned(),
            finding: finding.to_owned(),
        };
        if self.state_of(id) == Some(RolloutState::Aborting) {
            // The rollout ends without that host.
            return;
        }
        let Some(rollout) = self.state.rollouts.get(id) else { return };
        let remedy = halt_remedy(&rollout.cluster);
        self.halt(id, Reason::new(code, host.to_string(), message, remedy));
    }

    pub(crate) fn apply_staging_report(&mut self, rollout: &RolloutId, report: &Report) {
        let host = &report.host;
        match &report.kind {
            ReportKind::Finished { .. } if report.step == Step::Stage && !report.undo => {
                self.mark_staged(rollout, host);
            }
            ReportKind::State { state: SequenceState::Up } => self.mark_staged(rollout, host),
            ReportKind::Failed { code, message }
            | ReportKind::State {
                state:
                    SequenceState::Refused { code, message, .. }
                    | SequenceState::Undone { code, message, .. }
                    | SequenceState::Failed { code, message, .. },
            } => self.fail_staging(rollout, host, *code, message, &report.detail),
            ReportKind::Progress { .. } => {
                if let Some(run) = self.run_mut(rollout, host) {
                    run.progress_ms = run.progress_ms.max(report.at_ms);
                }
            }
            ReportKind::Started
            | ReportKind::Finished { .. }
            | ReportKind::Node { .. }
            | ReportKind::LeftDown { .. }
            | ReportKind::State {
                state: SequenceState::Running { .. } | SequenceState::Lent | SequenceState::Closed,
            } => {}
        }
    }

    fn mark_staged(&mut self, rollout: &RolloutId, host: &HostId) {
        let Some(run) = self.run_mut(rollout, host) else { return };
        if run.staging != StagingProgress::Ordered {
            return;
        }
        run.on_prepared();
        self.finish_staging_if_done(rollout);
    }

    /// Moves the rollout on to upgrading hosts once the last one is staged.
    pub(crate) fn finish_staging_if_done(&mut self, id: &RolloutId) {
        let Some(rollout) = self.state.rollouts.get(id) else { return };
        if rollout.state == RolloutState::Staging && rollout.all_staged() {
            self.set_waiting(id, Vec::new());
            self.set_state(id, RolloutState::Running);
        }
    }
}

// Staging that disturbs nobody (S15): first the baseline is taken, then one host is staged and its
// nodes are watched, and only then are the others staged.

/// One phrase for each watched node that has ended or was restarted, with the end of its log.
fn describe_process_changes(watched: &StagingWatch, facts: &HostFacts) -> Vec<String> {
    let current = facts.running_processes().nodes;
    let mut changes = Vec::new();
    for (alias, previous) in &watched.processes {
        let node = facts.nodes.iter().find(|node| node.spec.alias == *alias);
        let is_absent = node.is_some_and(|node| node.process == ProcessState::Absent);
        let change = match current.get(alias) {
            Some(process) if process != previous => "was restarted",
            None if is_absent => "has ended",
            Some(_) | None => continue,
        };
        let log_line = node.map(|node| &node.last_words).filter(|line| !line.is_empty());
        changes.push(format!(
            "`{alias}` {change}{}",
            log_line.map(|it| format!(" ({it})")).unwrap_or_default()
        ));
    }
    changes
}

impl RolloutDecider<'_> {
    /// Stages (prepares) the next hosts, once no other is being staged or watched and nodes are up.
    pub(crate) fn decide_staging(&mut self) {
        let rollout = self.rollout;
        let runs_in = |staging: StagingProgress| {
            rollout.hosts.iter().filter(move |run| !run.has_ended() && run.staging == staging)
        };
        let remaining: Vec<&HostRun> = runs_in(StagingProgress::Waiting).collect();
        if !remaining.is_empty() && self.halt_if_disturbed() {
            return;
        }

        let in_progress: Vec<&HostRun> = runs_in(StagingProgress::Ordered).collect();
        for run in &in_progress {
            let is_dead = self.wait_if_dead(&run.host);
            if !is_dead && !self.view.is_connected(&run.host) {
                self.wait_for_agent(&run.host, "its package is to be checked and unpacked");
            }
        }
        if remaining.is_empty() || !in_progress.is_empty() {
            return;
        }

        for run in rollout.hosts.iter().filter(|run| !run.has_ended()) {
            self.wait_if_dead(&run.host);
        }
        if !self.waiting.is_empty() {
            return;
        }

        if rollout.baseline.is_none() {
            self.take_baseline();
            return;
        }
        if let Err(why) = self.check_watch_elapsed() {
            self.wait(why);
            return;
        }

        let findings =
            gates::evaluate_gates([Gate::NodesUp], &self.gate_input(GatePhase::Grant, None));
        self.waiting = gates::failures(&findings);
        if self.waiting.is_empty() {
            self.stage_next(&remaining);
        }
    }

    /// Stages one host with its nodes watched, or all remaining hosts if that went well.
    fn stage_next(&mut self, remaining: &[&HostRun]) {
        let previous_watch =
            self.rollout.watched.as_ref().filter(|watched| self.is_staged(&watched.host));
        let restarted = self.rollout.watched.as_ref().is_some_and(|watched| watched.restarted);
        let needs_watch = previous_watch.is_none() || restarted;
        let stages_alone = needs_watch
            && remaining.len() > 1
            && !self.rollout.plan.kind().is_restart()
            && self.rollout.plan.policy.stage_watch_ms > 0
            && rule_enforced("one-host-prepared-first");

        let rollout = self.rollout.id.clone();
        let is_worth_watching = |run: &&&HostRun| {
            !self.was_staged_before(&run.host) && !self.has_no_running_nodes(&run.host)
        };
        let host_to_watch = remaining.iter().find(is_worth_watching).or_else(|| remaining.first());
        let Some(run) = host_to_watch.filter(|_| stages_alone) else {
            let hosts = remaining.iter().map(|run| run.host.clone()).collect();
            self.commands.push(Cmd::Stage { rollout, hosts, watched: None });
            return;
        };

        match self.gate_input(GatePhase::Grant, None).host_facts(&run.host) {
            Ok(facts) => {
                let processes = self.watched_processes(facts);
                let watched = Some(StagingWatch { host: run.host.clone(), processes, restarted });
                self.commands.push(Cmd::Stage { rollout, hosts: vec![run.host.clone()], watched });
            }
            Err(why) => self.wait(why),
        }
    }

    /// Returns whether an earlier rollout may have unpacked this package on the host: then staging
    /// writes nothing, and watching it shows nothing.
    fn was_staged_before(&self, host: &HostId) -> bool {
        let id = &self.rollout.id;
        let package = &self.rollout.plan.package.sha256;
        let earlier_rollouts = self.state.rollouts.values().filter(|other| {
            other.id != *id
                && other.cluster == self.rollout.cluster
                && other.plan.package.sha256 == *package
        });
        let mut runs = earlier_rollouts.filter_map(|other| other.host(host));
        runs.any(|run| {
            !matches!(run.staging, StagingProgress::Waiting | StagingProgress::NotNeeded)
        })
    }

    /// Returns whether no node of a host is observed running: then a disturbance could not be
    /// detected.
    fn has_no_running_nodes(&self, host: &HostId) -> bool {
        let facts = self.gate_input(GatePhase::Grant, None).host_facts(host);
        facts.is_ok_and(|facts| self.watched_processes(facts).is_empty())
    }

    /// A failed node may be in a crash loop, so its exit shows nothing.
    fn watched_processes(&self, facts: &HostFacts) -> BTreeMap<NodeAlias, String> {
        let mut processes = facts.running_processes().nodes;
        processes.retain(|alias, _| !self.rollout.plan.failed_nodes.contains(alias));
        processes
    }

    fn is_staged(&self, host: &HostId) -> bool {
        let run = self.rollout.host(host);
        run.is_some_and(|run| !run.has_ended() && run.staging == StagingProgress::Done)
    }

    /// Fails while the host that was staged alone still has to be watched.
    fn check_watch_elapsed(&self) -> Result<(), Reason> {
        let Some(watched) = &self.rollout.watched else { return Ok(()) };
        // A host that was skipped after its staging began still counts: its nodes may yet go down.
        let is_skipped = self.rollout.host(&watched.host).is_some_and(|run| {
            run.has_ended()
                && matches!(run.staging, StagingProgress::Ordered | StagingProgress::Done)
        });
        if !is_skipped && !self.is_staged(&watched.host) {
            return Ok(());
        }

        let observed_ms = if is_skipped {
            self.now_ms
        } else {
            self.check_processes_known(watched)?;
            // The watch counts only up to the last probe: a node may have ended since.
            let facts = self.view.facts(&watched.host, &self.rollout.cluster);
            facts.map_or(0, |it| it.at_ms)
        };
        let needed_ms = self.rollout.plan.policy.stage_watch_ms;
        let since_ms = self.view.staged.get(&self.rollout.id).map_or(self.now_ms, |it| it.at_ms);
        if observed_ms >= since_ms.saturating_add(needed_ms) {
            return Ok(());
        }

        Err(Reason::new(
            Code::StagingWatched,
            watched.host.to_string(),
            format!(
                "it is prepared; its nodes are watched for {} before other hosts are prepared",
                format_time_progress(self.now_ms.saturating_sub(since_ms), needed_ms)
            ),
            Remedy::automatic("it continues automatically").then(
                "`stage_watch_ms` in the coordinator's policy says how \
             long",
            ),
        ))
    }

    /// Fails if it is unknown whether the nodes of a watched host are still the same processes.
    fn check_processes_known(&self, watched: &StagingWatch) -> Result<(), Reason> {
        let facts = self.gate_input(GatePhase::Grant, None).host_facts(&watched.host)?;
        for alias in watched.processes.keys() {
            let node = facts.nodes.iter().find(|node| node.spec.alias == *alias);
            let why = match node.map(|node| &node.process) {
                None => "its host agent does not name it any more",
                Some(ProcessState::Unknown(why)) => why,
                Some(ProcessState::Running(_) | ProcessState::Absent) => continue,
            };
            let question = format!("whether `{alias}` was restarted");
            return Err(GateInput::unknown_host_fact(&watched.host, &question, why));
        }
        Ok(())
    }

    /// Halts if nodes of the host that is or was staged alone are no longer the same processes.
    fn halt_if_disturbed(&mut self) -> bool {
        let Some(watched) = &self.rollout.watched else { return false };
        let host = &watched.host;
        let id = &self.rollout.id;
        let facts = self.gate_input(GatePhase::Grant, None).host_facts(host);
        let Ok(facts) = facts else { return false };
        if self.rollout.host(host).is_none_or(HostRun::has_ended) {
            return false;
        }

        let changes = describe_process_changes(watched, facts);
        if changes.is_empty() {
            return false;
        }

        let why = Reason::new(
            Code::StagingDisturbed,
            host.to_string(),
            format!(
                "{} since `{host}` was prepared, and nothing was to be stopped: preparing it may \
                 have caused that, for example through a service that watches the installation's \
                 directory. No other host was prepared since",
                changes.join(", ")
            ),
            halt_remedy(&self.rollout.cluster)
                .wrap(|it| format!("find out what ended it, and keep it from doing so; {it}")),
        );

        let watched = StagingWatch {
            host: host.clone(),
            processes: self.watched_processes(facts),
            restarted: true,
        };
        self.commands.push(Cmd::StagingDisturbed { rollout: id.clone(), watched, reason: why });
        true
    }
}
