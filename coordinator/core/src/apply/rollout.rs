//! A rollout's start, waits and end, and its hosts' reports.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    ClusterId, Code, HostId, NodeAlias, RolloutId, Seq, Token,
    cluster::{BaselineRef, UnsettledChunk},
    events::EventBody,
    events::HostSkip,
    host::PendingSetting,
    host_sequence::{Report, ReportKind, SequenceState, node_state},
    plan::{CanarySpec, HostPlan, Plan},
    reason::Reason,
    rollout::{HostPhase, RolloutState},
    rule::test_breaks_rule,
    serving::{ProbeResults, ProbeSnapshot},
    step::{Direction, Step},
};

use crate::{
    advice::refusals,
    advice::{
        failures::unfinished_soak,
        operator_actions::{fix_remedy, next_request},
        rollback,
        windows::partner_busy_reason,
    },
    apply::Applier,
    state::{
        CanaryRun, CloseAs, FINISHED_KEPT, Halt, HostRun, LockStage, PendingHostAction, Rollout,
        StagingProgress, TURNS_KEPT, WatchedProcesses, code_policy::code_policy,
        commands::Response, rollout::RolloutStart,
    },
};

/// The report for an event: without the lists that the state has. They may name thousands of
/// objects, and would use up the room that the host's later reports need in the log.
fn summarize(report: &Report) -> Report {
    let mut summary = report.clone();
    if let ReportKind::Finished {
        processes,
        missing_objects,
        failed_scripts,
        script_warnings,
        ..
    } = &mut summary.kind
    {
        missing_objects.clear();
        failed_scripts.clear();
        script_warnings.clear();
        *processes = None;
    } else if let ReportKind::LeftDown { .. } = summary.kind {
        summary.kind = ReportKind::State { state: SequenceState::Closed };
    }
    summary
}

impl Applier<'_> {
    pub(crate) fn start_rollout(&mut self, start: &RolloutStart) -> Response {
        let cluster = &start.plan.cluster;
        if let Some(active) = self.state.active_rollout(cluster) {
            return Response::refused(
                Code::ClusterBusy,
                refusals::cluster_is_busy(&active.id, cluster, active.state),
            );
        }

        let is_busy = |partner: &&ClusterId| {
            self.state.active_rollout(partner).is_some()
                || self.state.is_partner_down(cluster, partner)
        };
        let partner = self.state.fleet.partners(cluster).find(is_busy);
        if let Some(partner) = partner {
            let why = partner_busy_reason(self.state, cluster, partner);
            return Response::refused(why.code, format!("{}: {}", why.evidence, why.remedy));
        }
        if self.state.rollouts.contains_key(&start.rollout) {
            return Response::refused(Code::BadRequest, "there is a rollout with this id");
        }

        let planned_hosts: BTreeSet<&HostId> = start.plan.hosts.iter().map(|h| &h.host).collect();
        let registered_hosts: BTreeSet<&HostId> =
            self.state.hosts_of(cluster).map(|e| &e.host).collect();
        let names_host_twice = planned_hosts.len() != start.plan.hosts.len();
        if names_host_twice || planned_hosts != registered_hosts || planned_hosts.is_empty() {
            return Response::refused(
                Code::BadRequest,
                "the cluster's hosts have changed since the plan was made: start the rollout again",
            );
        }
        if let Some(refusal) = rollback::refuse_without_consent(&start.plan) {
            return refusal;
        }

        self.insert_rollout(start);
        if start.plan.kind().replaces_software() {
            self.begin_candidate(&start.plan, &start.rollout);
        }

        let plan = Box::new(start.plan.clone());
        self.emit_action(&start.rollout, &start.by, EventBody::Started { plan });
        self.emit_rollback_consent(start);
        let findings = start.findings.clone();
        self.emit(&start.rollout, "coordinator", EventBody::Gates { host: None, findings });
        let state = RolloutState::Staging;
        self.emit(&start.rollout, "coordinator", EventBody::State { state });
        for host in self.state.dead_hosts(cluster) {
            self.emit_host_gone(&start.rollout, &host);
        }

        // If there is nothing to stage, as in a turn, no report would ever move the rollout on.
        self.finish_staging_if_done(&start.rollout);
        self.evict_old_rollouts();
        Response::Started { rollout: start.rollout.clone() }
    }

    fn insert_rollout(&mut self, start: &RolloutStart) {
        let new_run = |host_plan: &HostPlan| {
            let staging = if host_plan.already_done {
                StagingProgress::NotNeeded
            } else {
                StagingProgress::Waiting
            };
            HostRun::new(host_plan.host.clone(), staging)
        };
        let mut hosts: Vec<HostRun> = start.plan.hosts.iter().map(new_run).collect();
        if let Some(turn) = &start.plan.turn {
            hosts.retain(|run| run.host == turn.host);
            hosts.iter_mut().for_each(HostRun::on_prepared);
        }

        let rollout = Rollout {
            id: start.rollout.clone(),
            cluster: start.plan.cluster.clone(),
            plan: start.plan.clone(),
            state: RolloutState::Staging,
            by: start.by.clone(),
            started_ms: self.at_ms,
            jumped_ms: 0,
            ended_ms: None,
            hosts,
            baseline: None,
            baselines: BTreeMap::new(),
            baselines_of: None,
            watched: None,
            canary: CanaryRun::new(start.plan.canary == CanarySpec::Off),
            loss: None,
            unverified: None,
            exits: BTreeMap::new(),
            has_proven_version: false,
            unapplied_settings: Vec::new(),
            accepted_old_nodes: BTreeSet::new(),
            accepted_failures: self.failures_accepted_by(&start.plan),
            probes_before: self.inherited_probes(&start.plan),
            refused_writes_before: BTreeSet::new(),
            exits_on_full_volume: BTreeSet::new(),
            outages: Vec::new(),
            probes_after: None,
            healthy_pipelines: BTreeSet::new(),
            unjudged_checks: BTreeSet::new(),
            caveats: self.inherited_caveats(&start.plan),
            pending_losses: BTreeMap::new(),
            baseline_ms: None,
            workloads: crate::apply::workload::inherited(self.state, &start.plan),
            site_check: None,
            waiting: Vec::new(),
            waiting_since_ms: None,
            wait_clocks: None,
            halt: Halt::default(),
            leader: None,
            leader_changes: 0,
            last_seq: Seq(0),
            last_hash: String::new(),
        };
        self.state.rollouts.insert(start.rollout.clone(), rollout);
    }

    /// Returns the baseline probes for the hosts in `plan.soak_first`, from the earlier rollout
    /// that upgraded or restarted them. Empty if there is none.
    fn inherited_probes(&self, plan: &Plan) -> BTreeMap<NodeAlias, ProbeResults> {
        let nodes =
            || plan.soak_first.iter().filter_map(|host| plan.host(host)).flat_map(|it| &it.nodes);
        let upgrades = self
            .state
            .upgrades_to(&plan.cluster, &plan.target)
            .into_iter()
            .filter(|_| plan.kind().is_upgrade());
        let restarted_hosts = plan.soak_first.iter().filter(|_| plan.kind().is_restart());
        let unfinished_soaks =
            restarted_hosts.filter_map(|host| unfinished_soak(self.state, &plan.cluster, host));
        let mut baselines = upgrades.chain(unfinished_soaks).map(|rollout| &rollout.probes_before);
        let baseline = baselines.find(|it| nodes().any(|node| it.contains_key(&node.alias)));
        baseline.cloned().unwrap_or_default()
    }

    /// Evicts the oldest finished rollouts beyond the limits, so that the state stays bounded.
    /// Turns have their own limit: there may be several each night. Turns of older builds share
    /// the limit of upgrades, and are evicted first.
    fn evict_old_rollouts(&mut self) {
        let pinned = self.pinned_rollouts();

        for (is_turn, limit) in [(false, FINISHED_KEPT), (true, TURNS_KEPT)] {
            let is_evictable = |rollout: &&Rollout| {
                rollout.state.is_final()
                    && !pinned.contains(&rollout.id)
                    && !rollout.has_open_loss()
                    && !rollout.has_unverified_rows()
            };
            let has_handover =
                |rollout: &Rollout| rollout.hosts.iter().any(|run| run.handover().is_some());
            let evictable = self.state.rollouts.values().filter(is_evictable);
            let mut finished: Vec<&Rollout> =
                evictable.filter(|it| has_handover(it) == is_turn).collect();
            finished
                .sort_by_key(|it| (it.plan.kind().controls_nodes(), it.started_ms, it.id.clone()));
            let surplus = finished.len().saturating_sub(limit);
            let evicted: Vec<RolloutId> =
                finished.into_iter().take(surplus).map(|it| it.id.clone()).collect();
            for id in evicted {
                self.state.rollouts.remove(&id);
                self.forgotten.push(id);
            }
        }
    }

    /// The rollouts that must stay: those of broken locks and failed hosts, and retained rollbacks.
    fn pinned_rollouts(&self) -> BTreeSet<RolloutId> {
        let mut pinned: BTreeSet<RolloutId> =
            self.state.broken.iter().map(|b| b.rollout.clone()).collect();
        let failed_hosts = self.state.failures.values().flat_map(|it| it.hosts.values());
        pinned.extend(
            failed_hosts.flat_map(crate::state::FailedHost::entries).map(|it| it.rollout.clone()),
        );

        pinned.extend(rollback::retained_rollbacks(self.state));
        pinned
    }

    pub(crate) fn skip_done(&mut self, id: &RolloutId, host: &HostId, why: &str) -> Response {
        let Some(rollout) = self.state.rollouts.get_mut(id) else {
            return Response::ignored("there is no such rollout");
        };
        let is_running = rollout.state == RolloutState::Running;
        let has_soaked = rollout.plan.soak_first.contains(host);
        let eligible_run = rollout.host_mut(host).filter(|run| {
            is_running && matches!(run.phase(), HostPhase::Waiting | HostPhase::Staged)
        });
        let Some(run) = eligible_run else {
            return Response::ignored("the host's turn is not now");
        };

        run.on_left_out();
        run.soaked = has_soaked;
        if has_soaked && rollout.unsoaked_hosts().next().is_none() {
            // Drop the inherited baseline: the load has changed, so the old nodes need a new one.
            rollout.probes_before.clear();
        }
        let reason = HostSkip { reason: why.to_owned(), operator: None };
        let body = EventBody::Skipped { host: host.clone(), reason };
        self.emit(id, "coordinator", body);
        Response::Done
    }

    pub(crate) fn set_baseline(
        &mut self,
        id: &RolloutId,
        chunks: &[UnsettledChunk],
        lists: &BTreeMap<HostId, BaselineRef>,
        baselines_of: Option<&RolloutId>,
    ) -> Response {
        let Some(rollout) = self.state.rollouts.get_mut(id).filter(|r| !r.state.is_final()) else {
            return Response::ignored("there is no such unfinished rollout");
        };
        // A later list would excuse the replicas that this rollout has lost (S7).
        let has_begun = rollout.hosts.iter().any(|h| h.started_ms.is_some());
        if rollout.baseline.is_some() || has_begun {
            return Response::ignored("the baseline is taken once, before the first host");
        }

        rollout.baseline = Some(chunks.to_vec());
        rollout.baselines.clone_from(lists);
        rollout.baselines_of = baselines_of.cloned();
        rollout.baseline_ms = Some(self.at_ms);
        let kept = lists.values().map(|list| list.chunks).max().unwrap_or_default();
        self.emit(id, "coordinator", EventBody::Baseline { chunks: chunks.to_vec(), kept });
        Response::Done
    }

    pub(crate) fn watch_processes(
        &mut self,
        id: &RolloutId,
        host: &HostId,
        watched: &WatchedProcesses,
        exits: &BTreeMap<NodeAlias, Reason>,
        clean_exits: &BTreeSet<NodeAlias>,
        on_full_volume: &BTreeSet<NodeAlias>,
    ) -> Response {
        let Some(rollout) = self.state.rollouts.get_mut(id).filter(|r| !r.state.is_final()) else {
            return Response::ignored("there is no such unfinished rollout");
        };
        let has_changed =
            |run: &&mut HostRun| run.is_upgraded() && run.watched.as_ref() != Some(watched);
        let Some(run) = rollout.host_mut(host).filter(has_changed) else {
            return Response::ignored(
                "the host is not up on the new version, or nothing has changed",
            );
        };

        run.watched = Some(watched.clone());
        run.exits = run.exits.saturating_add(exits.len() as u64);
        rollout.exits_on_full_volume.retain(|node| !exits.contains_key(node));
        rollout.exits_on_full_volume.extend(on_full_volume.iter().cloned());
        for (node, exit) in exits {
            // A clean exit must not overwrite an earlier exit, which may have been a crash.
            let keeps_earlier_exit = clean_exits.contains(node) && rollout.exits.contains_key(node);
            if !keeps_earlier_exit {
                rollout.exits.insert(node.clone(), exit.clone());
            }
        }

        for (node, exit) in exits {
            if clean_exits.contains(node) {
                self.record_clean_exit(id, host, node, exit);
            } else {
                self.record_verdict(id, exit);
            }
        }
        Response::Done
    }

    pub(crate) fn record_probes(
        &mut self,
        id: &RolloutId,
        before: &BTreeMap<NodeAlias, ProbeResults>,
        after: Option<&ProbeSnapshot>,
        refusing_before: Option<&BTreeSet<NodeAlias>>,
    ) -> Response {
        let Some(rollout) = self.state.rollouts.get_mut(id).filter(|r| !r.state.is_final()) else {
            return Response::ignored("there is no such unfinished rollout");
        };
        rollout.probes_before.extend(before.clone());
        if let Some(nodes) = refusing_before {
            rollout.refused_writes_before.clone_from(nodes);
        }
        rollout.probes_after = after.cloned().or_else(|| rollout.probes_after.take());
        Response::Done
    }

    pub(crate) fn record_leader(&mut self, id: &RolloutId, leader: &NodeAlias) -> Response {
        let Some(rollout) = self.state.rollouts.get_mut(id).filter(|r| !r.state.is_final()) else {
            return Response::ignored("there is no such unfinished rollout");
        };
        if rollout.leader.as_ref() == Some(leader) {
            return Response::ignored("it leads already");
        }
        let from = rollout.leader.replace(leader.clone()).map(|alias| alias.to_string());
        if from.is_some() {
            rollout.leader_changes = rollout.leader_changes.saturating_add(1);
        }
        self.emit(id, "coordinator", EventBody::LeaderChanged { from, to: leader.to_string() });
        Response::Done
    }

    pub(crate) fn apply_waiting(&mut self, id: &RolloutId, reasons: &[Reason]) -> Response {
        // A host's report can halt the rollout between a decision and its commit. A halted rollout
        // keeps its waits, so those of that decision would hide the halt's reason for good.
        let rollout = self.state.rollouts.get(id).filter(|it| it.state == RolloutState::Halted);
        let hides_halt = rollout.is_some_and(|rollout| {
            let halt = rollout.halt.reason.as_ref().filter(|why| !code_policy(why.code).is_alarm);
            halt.is_some_and(|why| rollout.waiting.contains(why) && !reasons.contains(why))
        });
        if hides_halt {
            return Response::ignored("the rollout has halted since");
        }

        self.set_waiting(id, reasons.to_vec());
        Response::Done
    }

    pub(crate) fn halt_by_decision(&mut self, id: &RolloutId, why: &Reason) -> Response {
        match self.state_of(id) {
            Some(
                RolloutState::Staging
                | RolloutState::Running
                | RolloutState::Paused
                | RolloutState::Verifying,
            ) => {
                self.record_halt_failures(id, why);
                self.halt(id, why.clone());
                Response::Done
            }
            Some(
                RolloutState::Halted
                | RolloutState::Aborting
                | RolloutState::Succeeded
                | RolloutState::Incomplete
                | RolloutState::Aborted
                | RolloutState::Failed,
            )
            | None => Response::ignored("the rollout does not run"),
        }
    }

    pub(crate) fn begin_verification(&mut self, id: &RolloutId) -> Response {
        let is_ready = self
            .state
            .rollouts
            .get(id)
            .is_some_and(|r| r.state == RolloutState::Running && r.all_ended());
        if !is_ready || self.state.lock_of(id).is_some() {
            return Response::ignored("not every host is done");
        }
        self.set_waiting(id, Vec::new());
        self.set_state(id, RolloutState::Verifying);
        Response::Done
    }

    /// Ends a rollout after its final check. `ok` says whether that check has passed.
    pub(crate) fn finish(
        &mut self,
        id: &RolloutId,
        versions: &[(String, String, String)],
        ok: bool,
        unapplied_settings: &[PendingSetting],
    ) -> Response {
        if self.state_of(id) != Some(RolloutState::Verifying) {
            return Response::ignored("the rollout is not at its final check");
        }
        if let Some(rollout) = self.state.rollouts.get_mut(id) {
            rollout.unapplied_settings = unapplied_settings.to_vec();
        }

        let skipped_hosts =
            self.state.rollouts.get(id).map(Rollout::skipped_hosts).unwrap_or_default();
        let is_complete = ok && skipped_hosts.is_empty();
        let versions = versions.to_vec();
        let controls_nodes =
            self.state.rollouts.get(id).is_some_and(|r| r.plan.kind().controls_nodes());
        if controls_nodes {
            self.emit(
                id,
                "coordinator",
                EventBody::FinalVerification { versions, ok: is_complete },
            );
        }

        let remedy = self.state.rollouts.get(id).map(|rollout| {
            fix_remedy(self.state, rollout).unwrap_or_else(|| {
                let command = next_request(self.state, rollout).start_command();
                format!("start a rollout again: hosts that are done are skipped (`{command}`)")
            })
        });
        if !is_complete
            && controls_nodes
            && let Some(rollout) = self.state.rollouts.get_mut(id)
        {
            let evidence = describe_shortfall(&rollout.plan, &skipped_hosts, ok);
            rollout.halt.reason = Some(Reason::new(
                Code::VersionNotReached,
                rollout.cluster.to_string(),
                evidence,
                remedy.unwrap_or_default(),
            ));
        }

        let final_state = if is_complete {
            RolloutState::Succeeded
        } else if ok {
            RolloutState::Incomplete
        } else {
            RolloutState::Failed
        };
        self.set_state(id, final_state);
        Response::Done
    }

    pub(crate) fn finish_abort(&mut self, id: &RolloutId) -> Response {
        let is_aborting = self.state_of(id) == Some(RolloutState::Aborting);
        if !is_aborting || self.state.lock_of(id).is_some() {
            return Response::ignored("the rollout is not aborting, or a host is still held");
        }
        let has_succeeded =
            self.state.rollouts.get(id).is_some_and(|it| it.has_isolated() && it.loss.is_none());
        self.set_state(
            id,
            if has_succeeded { RolloutState::Succeeded } else { RolloutState::Aborted },
        );
        Response::Done
    }
}

/// Says why a rollout is not complete: its final check has failed, or hosts were left out.
fn describe_shortfall(plan: &Plan, skipped_hosts: &[HostId], has_passed: bool) -> String {
    if !has_passed {
        return "not every node runs the target version".to_owned();
    }
    let names: Vec<String> = skipped_hosts.iter().map(|h| format!("`{h}`")).collect();
    if plan.kind().is_restart() || plan.is_repair() {
        format!("an operator left out {}: the other hosts are done", names.join(", "))
    } else {
        format!("an operator left out {}: every other node runs {}", names.join(", "), plan.target)
    }
}

/// The maximum number of unit names stored per host for units that did not restart.
const UNITS_MAX: usize = 16;

impl Applier<'_> {
    pub(crate) fn commit_report(&mut self, report: &Report) -> Response {
        let Some(registration) = self.state.hosts.get_mut(&report.host) else {
            return Response::ignored("the host is not enrolled");
        };
        if registration.stale_ledger.is_some() {
            return Response::ignored("the host agent is read-only");
        }

        let is_durable = report.position > 0;
        // Durable reports are resent after a reconnect. Applying one again could take its host back
        // to an earlier state.
        if is_durable && report.position <= registration.committed_position {
            return Response::Committed { position: registration.committed_position };
        }
        if is_durable {
            registration.committed_position = report.position;
            registration.record_ledger_position(report.position, &report.chain);
        }
        let position = registration.committed_position;

        if let ReportKind::LeftDown { left_down } = &report.kind
            && left_down.token == report.token
            && left_down.token <= self.state.last_token
        {
            self.record_left_down(&report.host, left_down);
        }
        if let Some(rollout) = self.rollout_for_report(report) {
            let by = format!("host {}", report.host);
            let mut event_report = summarize(report);
            let run = self.run_mut(&rollout, &report.host);
            let should_log = run.is_some_and(|run| run.charge_report(&mut event_report));
            if should_log {
                self.emit(&rollout, &by, EventBody::Reported { report: event_report });
            }
            self.apply_report(&rollout, report);
        }
        Response::Committed { position }
    }

    /// Finds the rollout that a report is about. A fencing token identifies one; staging has no
    /// token, and belongs to the rollout of its cluster that ordered it.
    fn rollout_for_report(&self, report: &Report) -> Option<RolloutId> {
        let is_subject = |rollout: &&Rollout| {
            rollout.host(&report.host).is_some_and(|run| {
                if report.token == Token(0) {
                    let is_same_cluster =
                        report.cluster.as_ref().is_none_or(|cluster| cluster == &rollout.cluster);
                    is_same_cluster
                        && !rollout.state.is_final()
                        && run.staging == StagingProgress::Ordered
                } else {
                    run.token == Some(report.token)
                }
            })
        };
        self.state
            .rollouts
            .values()
            .filter(is_subject)
            .min_by_key(|r| (r.state.is_final(), r.started_ms))
            .map(|r| r.id.clone())
    }

    fn apply_report(&mut self, rollout: &RolloutId, report: &Report) {
        let host = &report.host;
        let token = report.token;
        if token == Token(0) {
            self.apply_staging_report(rollout, report);
            return;
        }

        self.record_reported_workload(rollout, report);
        self.record_failed_scripts(rollout, report);
        if let ReportKind::Finished { missing_objects, .. } = &report.kind
            && !report.undo
            && let Some(run) = self.run_mut(rollout, host)
        {
            run.record_missing_objects(report.step, missing_objects);
        }

        match &report.kind {
            ReportKind::State { state } => self.apply_sequence_state(rollout, host, token, state),
            ReportKind::LeftDown { left_down } => {
                self.release_left_down(rollout, host, token, left_down);
            }
            ReportKind::Started if self.is_lock_in_force(rollout, host, token) => {
                if let Some(run) = self.run_mut(rollout, host) {
                    run.on_step_began(report.step, Direction::from_undo_flag(report.undo));
                }
            }
            ReportKind::Node { state, .. } if report.undo && state == node_state::READY => {
                if self.is_lock_in_force(rollout, host, token)
                    && let Some(run) = self.run_mut(rollout, host)
                {
                    run.on_restarted_by_undo();
                }
            }
            ReportKind::Progress { done, total, .. } => {
                if let Some(run) = self.run_mut(rollout, host) {
                    record_step_progress(run, report, (*done).max(*total));
                }
            }
            ReportKind::Finished { backup: Some(backup), .. } => {
                if let Some(run) = self.run_mut(rollout, host) {
                    run.backup = Some((backup.name.clone(), backup.bytes));
                }
            }
            ReportKind::Finished { units_down, processes, .. } if report.step == Step::Join => {
                let is_watched = self.is_lock_in_force(rollout, host, token) && !report.undo;
                if let Some(run) = self.run_mut(rollout, host) {
                    run.units_down = units_down.iter().take(UNITS_MAX).cloned().collect();
                    if is_watched {
                        let position = report.position;
                        run.watched = processes
                            .clone()
                            .map(|processes| WatchedProcesses { processes, position });
                    }
                }
            }
            ReportKind::Started
            | ReportKind::Finished { .. }
            | ReportKind::Failed { .. }
            | ReportKind::Node { .. } => {}
        }
    }

    /// Passes a report on to its host's workload record, if the rollout keeps one.
    fn record_reported_workload(&mut self, rollout: &RolloutId, report: &Report) {
        let host = &report.host;
        if let Some(Rollout { workloads, plan, .. }) = self.state.rollouts.get_mut(rollout)
            && let Some(workload) = workloads.get_mut(host)
            && let Some(host_plan) = plan.host(host)
        {
            workload.record_report(report, &host_plan.nodes);
        }
    }

    fn record_failed_scripts(&mut self, rollout: &RolloutId, report: &Report) {
        if let ReportKind::Finished { failed_scripts, script_warnings, .. } = &report.kind
            && let Some(Rollout { caveats, plan, .. }) = self.state.rollouts.get_mut(rollout)
            && let Some(host_plan) = plan.host(&report.host)
        {
            let nodes = host_plan.nodes.iter().map(|node| node.alias.to_string());
            caveats.failed_scripts.extend(nodes.filter(|node| failed_scripts.contains(node)));
            // A node has two scripts, and one log.
            let warnings_max = host_plan.nodes.len().saturating_mul(3);
            caveats.script_warnings.extend(script_warnings.iter().take(warnings_max).cloned());
        }
    }

    /// Applies the state that a host agent reports for its sequence of steps. This may order the
    /// lock to close, release it, or halt the rollout.
    pub(crate) fn apply_sequence_state(
        &mut self,
        id: &RolloutId,
        host: &HostId,
        token: Token,
        state: &SequenceState,
    ) {
        if self.handle_turn_report(id, token, state) {
            return;
        }

        // The host of a broken lock still reports, so these records precede the test for a lock in
        // force.
        if self.state.knows_lock(host, token) {
            self.record_upgrade(id, state);
        }
        self.update_left_down(id, host, token, state);
        self.settle_broken(token, state);
        if !self.is_lock_in_force(id, host, token) {
            return;
        }
        if *state == SequenceState::Closed {
            self.release_lock(id, host, token);
            return;
        }

        self.record_failed_start(id, host, state);
        self.advance_locked_host(id, host, token, state);
    }

    /// Records the state of a host whose lock is in force. If its sequence has ended, may order the
    /// lock to close, or halt the rollout.
    fn advance_locked_host(
        &mut self,
        id: &RolloutId,
        host: &HostId,
        token: Token,
        state: &SequenceState,
    ) {
        let Some(rollout) = self.state.rollouts.get_mut(id) else { return };
        let is_aborting = rollout.state == RolloutState::Aborting;
        let may_retry = matches!(rollout.state, RolloutState::Running | RolloutState::Paused)
            && rollout.plan.kind().controls_nodes();
        let is_closing = self
            .state
            .locks
            .get(&rollout.cluster)
            .is_some_and(|lock| lock.stage == LockStage::Closing);
        let Some(run) = rollout.host_mut(host) else { return };
        if is_closing {
            // Only record the state: the response to the close order decides what follows.
            run.record_sequence(state);
            return;
        }

        let request = run
            .on_reported(state)
            .or_else(|| (may_retry && run.take_permit_retry()).then_some(PendingHostAction::Again));
        match state {
            SequenceState::Up if test_breaks_rule("close-before-release") => {
                run.on_close_ordered(Some(CloseAs::Done));
                self.release_lock(id, host, token);
            }
            SequenceState::Up if run.must_soak() => {}
            SequenceState::Up | SequenceState::Refused { .. } | SequenceState::Undone { .. }
                if is_aborting =>
            {
                self.order_close(id, host, CloseAs::Aborted);
            }
            SequenceState::Refused { code, message, .. }
            | SequenceState::Undone { code, message, .. }
            | SequenceState::Failed { code, message, .. } => match request {
                Some(PendingHostAction::Close(close_as)) => {
                    self.order_close(id, host, close_as);
                }
                Some(PendingHostAction::Again) => self.order_close(id, host, None),
                None => {
                    let why = self.held_host_reason(id, host, *code, message);
                    self.halt(id, why);
                }
            },
            SequenceState::Running { .. }
            | SequenceState::Lent
            | SequenceState::Up
            | SequenceState::Closed => {}
        }
    }

    /// Once a broken lock's host is up, undone or untouched, its token may be closed.
    fn settle_broken(&mut self, token: Token, state: &SequenceState) {
        if *state == SequenceState::Closed {
            self.remove_broken(token);
            return;
        }

        let Some(broken) = self.state.broken.iter_mut().find(|b| b.token == token) else { return };
        broken.settled = match state {
            SequenceState::Up | SequenceState::Refused { .. } | SequenceState::Undone { .. } => {
                true
            }
            SequenceState::Running { .. }
            | SequenceState::Lent
            | SequenceState::Failed { .. }
            | SequenceState::Closed => false,
        };

        // The operator's options for the host depend on this state, even after the rollout has
        // ended.
        let rollout = broken.rollout.clone();
        let host = broken.host.clone();
        if let Some(run) = self.run_mut(&rollout, &host).filter(|run| run.token == Some(token)) {
            run.record_sequence(state);
        }
    }

    pub(crate) fn run_mut(&mut self, rollout: &RolloutId, host: &HostId) -> Option<&mut HostRun> {
        self.state.rollouts.get_mut(rollout)?.host_mut(host)
    }
}

/// Records when a step last made progress. For a backup, also records `bytes` as its size.
fn record_step_progress(run: &mut HostRun, report: &Report, bytes: u64) {
    run.progress_ms = run.progress_ms.max(report.at_ms);
    if report.step == Step::Backup && !report.undo {
        let name = run.backup.take().map(|(name, _)| name).unwrap_or_default();
        run.backup = Some((name, bytes));
    }
}
