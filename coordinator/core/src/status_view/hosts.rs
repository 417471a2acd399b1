//! The status of each host of a rollout, and why the rollout waits or has halted.

use grayfin_types::{
    Code, HostId, NodeAlias, Remedy, RolloutId, RolloutKind,
    host::ProcessState,
    host_sequence::LeaveDownStatus,
    host_sequence::{ReportKind, SequenceState},
    reason::{CheckReport, HasReasons, Reason},
    rollout::{Explanation, HostPhase, HostStatus, RolloutState, RolloutStatus},
    status_view::{HostGroup, HostSummary, Progress},
    step::{Precondition, Step},
    text::{format_progress, shell_quote},
};

use crate::{
    advice::{
        data_loss, failures,
        operator_actions::{self, Work},
        temporary_settings::outstanding_settings,
        turns,
    },
    decide::{decide, next_host, permit::lost_promises},
    gates::{self, Gate, GateInput, GatePhase},
    health::Health,
    state::{HostRun, Rollout, StagingProgress, State},
    status_view::{LeadersView, rollback, stop_advice, vouch_actions},
    view::View,
};

/// Summarizes a host from the rollout's status alone.
pub(super) fn summarize(run: &HostStatus, status: &RolloutStatus) -> HostSummary {
    HostSummary {
        host: run.host.clone(),
        group: host_group(run),
        step: if status.kind().is_turn() {
            turns::describe_step(run.phase, run.sequence.as_ref()).to_owned()
        } else {
            describe_step(run, status)
        },
        progress: None,
        started_ms: run.started_ms,
        ended_ms: run.ended_ms,
        left_ms: None,
        leads: false,
    }
}

pub(super) const fn host_group(run: &HostStatus) -> HostGroup {
    match run.phase {
        HostPhase::Waiting | HostPhase::Staged => HostGroup::Pending,
        HostPhase::Granting
        | HostPhase::Working { .. }
        | HostPhase::Recovering
        | HostPhase::Closing => HostGroup::InProgress,
        HostPhase::Done => HostGroup::Done,
        HostPhase::Skipped => HostGroup::Skipped,
        HostPhase::Failed => HostGroup::Failed,
    }
}

/// Returns whether a host agent is undoing its steps, last one first. Its sequence still names the
/// step that it had reached.
pub(crate) fn is_rolling_back(
    phase: HostPhase,
    sequence: Option<&SequenceState>,
    state: RolloutState,
) -> bool {
    let HostPhase::Working { step } = phase else { return false };
    match sequence {
        Some(SequenceState::Running { step: reached }) => step < *reached,
        Some(SequenceState::Failed { first_start: false, .. }) => {
            // A retry would have ended the halt, so work in these states is an undo.
            matches!(state, RolloutState::Halted | RolloutState::Aborting)
        }
        Some(
            SequenceState::Failed { .. }
            | SequenceState::Lent
            | SequenceState::Up
            | SequenceState::Refused { .. }
            | SequenceState::Undone { .. }
            | SequenceState::Closed,
        )
        | None => false,
    }
}

fn describe_step(run: &HostStatus, status: &RolloutStatus) -> String {
    let state = status.state;
    match &run.phase {
        HostPhase::Waiting | HostPhase::Staged
            if state.is_final() || state == RolloutState::Aborting =>
        {
            "not touched".to_owned()
        }
        HostPhase::Waiting => "waits for its turn".to_owned(),
        HostPhase::Staged => "prepared, waits for its turn".to_owned(),
        HostPhase::Granting => "getting the lock".to_owned(),
        HostPhase::Working { step } if is_rolling_back(run.phase, run.sequence.as_ref(), state) => {
            describe_undo(*step)
        }
        HostPhase::Working { step } => step.spec().wording.to_owned(),
        HostPhase::Recovering => "up, being checked".to_owned(),
        HostPhase::Closing => "up, finishing".to_owned(),
        HostPhase::Done => "done".to_owned(),
        HostPhase::Skipped => "left out".to_owned(),
        HostPhase::Failed => describe_failure(run, status),
    }
}

fn describe_undo(step: Step) -> String {
    format!("undoing: {}", step.spec().wording)
}

/// Describes the current host of a halted rollout.
pub(super) fn describe_halted(run: &HostStatus, status: &RolloutStatus) -> String {
    let host = &run.host;
    match run.phase {
        HostPhase::Working { .. }
            if is_rolling_back(run.phase, run.sequence.as_ref(), RolloutState::Halted) =>
        {
            match status.kind() {
                RolloutKind::Restart | RolloutKind::Rollback | RolloutKind::Isolation => {
                    format!("undoing the stop of {host}")
                }
                RolloutKind::Upgrade | RolloutKind::Turn => {
                    format!("undoing the upgrade of {host}")
                }
            }
        }
        HostPhase::Working { .. } | HostPhase::Closing => {
            format!("{host} is still being worked on")
        }
        HostPhase::Granting => format!("{host} was not begun"),
        HostPhase::Failed
        | HostPhase::Recovering
        | HostPhase::Waiting
        | HostPhase::Staged
        | HostPhase::Done
        | HostPhase::Skipped => format!("{host} {}", describe_failure(run, status)),
    }
}

pub(super) fn is_isolated(run: &HostStatus, status: &RolloutStatus) -> bool {
    status.kind().is_isolation()
        && run.leave_down == Some(LeaveDownStatus::Done)
        && matches!(run.sequence, Some(SequenceState::Failed { code: Code::HostLeftDown, .. }))
}

fn describe_failure(run: &HostStatus, status: &RolloutStatus) -> String {
    match &run.sequence {
        _ if is_isolated(run, status) => "isolated".to_owned(),
        Some(SequenceState::Failed { step, .. }) => format!("failed while {}", step.spec().wording),
        Some(SequenceState::Refused { .. }) => "failed a check, nothing was changed".to_owned(),
        Some(SequenceState::Undone { step, .. }) => {
            format!("failed while {}, and was undone", step.spec().wording)
        }
        Some(SequenceState::Up)
            if status
                .waiting
                .iter()
                .any(|why| matches!(why.code, Code::NodeExited | Code::NodeDown)) =>
        {
            "has started, but a node has gone down".to_owned()
        }
        Some(SequenceState::Up) if status.data_loss.is_some() => {
            "is up, but test rows are missing".to_owned()
        }
        Some(SequenceState::Up) => "is up, but a check has failed".to_owned(),
        Some(SequenceState::Running { .. } | SequenceState::Lent | SequenceState::Closed)
        | None => "failed".to_owned(),
    }
}

/// Distinguishes hosts that need no upgrade, or could not be staged, from those still to come and
/// those that an operator skipped.
pub(super) fn annotate_staging(rollout: &Rollout, lines: &mut [HostSummary]) {
    let is_idle =
        |line: &&mut HostSummary| matches!(line.group, HostGroup::Pending | HostGroup::Skipped);
    for line in lines.iter_mut().filter(is_idle) {
        match rollout.host(&line.host).map(|run| &run.staging) {
            Some(StagingProgress::NotNeeded) if rollout.plan.keeps_version(&line.host) => {
                "stays up".clone_into(&mut line.step);
            }
            Some(StagingProgress::NotNeeded) => {
                line.step = format!("already on {}", rollout.plan.target);
            }
            Some(StagingProgress::Failed { .. }) if line.group == HostGroup::Pending => {
                line.group = HostGroup::Failed;
                "could not be prepared".clone_into(&mut line.step);
            }
            Some(
                StagingProgress::Waiting
                | StagingProgress::Ordered
                | StagingProgress::Done
                | StagingProgress::Failed { .. },
            )
            | None => {}
        }
    }
}

/// Distinguishes hosts that an abort left on the new version despite a failed check from those that
/// are down.
pub(super) fn annotate_failed_checks(rollout: &Rollout, lines: &mut [HostSummary]) {
    for line in lines.iter_mut().filter(|line| rollout.plan.failed_hosts.contains(&line.host)) {
        let run = rollout.host(&line.host);
        let was_skipped = run.is_some_and(|run| run.phase() == HostPhase::Skipped && !run.soaked);
        let has_failed_unchanged = run.is_some_and(|run| {
            run.phase() == HostPhase::Failed && operator_actions::is_on_old_version(run)
        });
        if was_skipped || has_failed_unchanged {
            "not repaired".clone_into(&mut line.step);
        }
    }

    for line in lines.iter_mut().filter(|line| line.group == HostGroup::Failed) {
        if rollout.host(&line.host).is_some_and(HostRun::is_left_down) {
            "left down".clone_into(&mut line.step);
        } else if rollout.host(&line.host).is_some_and(|run| run.phase() == HostPhase::Done) {
            "up, but its check failed".clone_into(&mut line.step);
        }
    }
}

/// Amends the step text of each host that has a node down, or whose host agent is silent. After the
/// rollout's end, only that of a failed host.
pub(super) fn annotate_down_hosts(
    state: &State,
    rollout: &Rollout,
    health: &Health<'_>,
    lines: &mut [HostSummary],
) {
    if !rollout.plan.kind().controls_nodes() {
        return;
    }
    let down_nodes = health.facts.nodes.values().filter(|node| health.is_unplanned_down(node));
    let down_hosts = std::collections::BTreeSet::from_iter(down_nodes.filter_map(|node| node.host));

    let is_current =
        |it: &&mut HostSummary| !rollout.state.is_final() || it.group == HostGroup::Failed;
    for line in lines.iter_mut().filter(is_current) {
        let step = &line.step;
        if line.group == HostGroup::Pending && state.is_left_down(&rollout.cluster, &line.host) {
            let is_up = !down_hosts.contains(&line.host) && !health.facts.is_silent(&line.host);
            let text = if is_up { "waits for its repair" } else { "down, waits for its repair" };
            text.clone_into(&mut line.step);
        } else if health.facts.is_silent(&line.host) {
            line.progress = None;
            line.step = format!("no news; last seen: {step}");
        } else if down_hosts.contains(&line.host) {
            line.step = match line.group {
                HostGroup::Pending => "a node is down; waits for its turn".to_owned(),
                HostGroup::Done | HostGroup::Skipped => {
                    line.group = HostGroup::Failed;
                    format!("{step}, but a node is down")
                }
                _ if rollout.host(&line.host).is_some_and(is_called_up) => {
                    line.progress = None;
                    "started, but a node is down".to_owned()
                }
                HostGroup::InProgress | HostGroup::Failed | HostGroup::Other => continue,
            };
        }
    }
}

const fn is_called_up(run: &HostRun) -> bool {
    matches!(run.phase(), HostPhase::Recovering | HostPhase::Closing | HostPhase::Done)
}

/// Adds how often nodes of a host have exited since its upgrade.
pub(super) fn annotate_exits(rollout: &Rollout, lines: &mut [HostSummary]) {
    for run in rollout.hosts.iter().filter(|run| run.exits > 0 && run.has_ended()) {
        if let Some(line) = lines.iter_mut().find(|line| line.host == run.host) {
            line.step = format!("{}, node exits: {}", line.step, run.exits);
        }
    }
}

/// Counts the hosts that are staged, and those that need staging.
pub(super) fn staging_counts(rollout: &Rollout) -> (usize, usize) {
    let needs_staging =
        |run: &&HostRun| !run.has_ended() && run.staging != StagingProgress::NotNeeded;
    let staged = rollout
        .hosts
        .iter()
        .filter(needs_staging)
        .filter(|run| run.staging == StagingProgress::Done);
    (staged.count(), rollout.hosts.iter().filter(needs_staging).count())
}

/// Adds the leader's live view: each step's progress, and which host has the DolphinDB leader.
pub(super) fn enrich(live: &LeadersView<'_>, lines: &mut [HostSummary]) {
    let leader_host = live.leader().map(|(_, host)| host);
    for line in lines {
        line.leads = leader_host.as_ref() == Some(&line.host);
        let Some(run) = live.rollout.host(&line.host) else { continue };
        match run.phase() {
            HostPhase::Working { step } => add_step_progress(live, run, step, line),
            HostPhase::Waiting if run.staging == StagingProgress::Ordered => {
                Step::Stage.spec().wording.clone_into(&mut line.step);
                add_step_progress(live, run, Step::Stage, line);
            }
            HostPhase::Recovering => add_soak_progress(live, line),
            HostPhase::Failed if matches!(run.sequence(), Some(SequenceState::Failed { .. })) => {
                add_node_count(live, line);
            }
            HostPhase::Waiting
            | HostPhase::Staged
            | HostPhase::Granting
            | HostPhase::Closing
            | HostPhase::Done
            | HostPhase::Skipped
            | HostPhase::Failed => {}
        }
    }
}

/// Adds the host agent's last report on this step.
fn add_step_progress(live: &LeadersView<'_>, run: &HostRun, step: Step, line: &mut HostSummary) {
    // Staging needs no lock, so its reports have the fencing token 0.
    let token = if step == Step::Stage { 0 } else { run.token.unwrap_or_default().0 };
    let Some(report) = live.view.transient_reports.get(&run.host) else { return };
    // A machine may be staged for two clusters.
    let is_this_cluster =
        report.cluster.as_ref().is_none_or(|cluster| cluster == &live.rollout.cluster);
    if report.step != step || report.token.0 != token || !is_this_cluster {
        return;
    }

    let is_undoing = is_rolling_back(run.phase(), run.sequence(), live.rollout.state);
    if is_undoing && !report.undo {
        // The report is from before the undo began.
        return;
    }

    if report.undo {
        line.step = describe_undo(step);
    }
    if let ReportKind::Progress { done, total, unit } = &report.kind {
        let activity = report.activity().unwrap_or(&line.step);
        line.step = format!("{activity}, {}", format_progress(*done, *total, unit));
        line.progress = Some(Progress { done: *done, total: *total, unit: unit.clone() });
    } else if let ReportKind::Node { alias, state } = &report.kind {
        line.step = format!("{}, {alias} {state}", line.step);
    }
}

/// Adds how many nodes run on a failed host: the operator who decides needs to know whether it is
/// down. Facts from before the failure say nothing about that.
fn add_node_count(live: &LeadersView<'_>, line: &mut HostSummary) {
    let failed_phase = (line.host.clone(), HostPhase::Failed);
    let turn = live.view.turns.get(&live.rollout.id);
    let Some(turn) = turn.filter(|turn| turn.phase.as_ref() == Some(&failed_phase)) else { return };

    let age_max_ms = live.rollout.plan.policy.fact_age_max_ms;
    let facts = live.view.facts(&line.host, &live.rollout.cluster);
    let fresh_facts = facts.filter(|facts| {
        live.now_ms.saturating_sub(facts.at_ms) <= age_max_ms
            && turn.since_ms.is_none_or(|since_ms| facts.at_ms > since_ms)
    });
    let Some(nodes) = fresh_facts.map(|it| &it.value.nodes) else { return };
    if nodes.iter().any(|node| matches!(node.process, ProcessState::Unknown(_))) {
        return;
    }

    let running =
        nodes.iter().filter(|node| matches!(node.process, ProcessState::Running(_))).count();
    line.step = format!("{}, {running} of {} nodes run", line.step, nodes.len());
}

/// Adds how long everything has been healthy.
fn add_soak_progress(live: &LeadersView<'_>, line: &mut HostSummary) {
    let soak = live.view.soaks.get(&live.rollout.id).filter(|soak| soak.host == line.host);
    let Some(soaked_ms) = soak.and_then(|soak| soak.soaked_ms()) else { return };
    let total = live.rollout.plan.policy.soak_ms;
    line.step = format!("up, healthy for {}", format_progress(soaked_ms.min(total), total, "ms"));
    line.progress = Some(Progress { done: soaked_ms.min(total), total, unit: "ms".to_owned() });
}

/// Explains a rollout: why nothing happens, which host is next, and whether a rollback is possible.
pub fn explain(state: &State, view: &View, id: &RolloutId, now_ms: u64) -> Option<Explanation> {
    let rollout = state.rollouts.get(id)?;
    let current_host = rollout.current_host();
    let next = if rollout.state.is_final() {
        None
    } else if let Some(run) = current_host {
        Some((run.host.clone(), describe_current_host(rollout, run)))
    } else {
        let choice = next_host::choose_next_host(state, view, rollout, now_ms).ok().flatten();
        choice.map(|choice| (choice.host, choice.reason))
    };

    let waiting = waits_and_obstacles(state, view, rollout, now_ms);
    let is_down = |host: &HostId, alias: &NodeAlias| !is_seen_running(view, rollout, host, alias);

    Some(Explanation {
        rollout: id.clone(),
        state: rollout.state,
        waiting,
        gates: current_findings(state, view, rollout, next.as_ref().map(|(host, _)| host), now_ms),
        next,
        way_back: describe_rollback(state, rollout, current_host),
        way_forward: current_host
            .filter(|run| {
                operator_actions::may_have_started_new(run) && rollout.plan.kind().controls_nodes()
            })
            .map(|run| operator_actions::repair_advice(rollout, run, &is_down))
            .unwrap_or_default(),
        commands: vouch_actions(state, view, rollout, now_ms)
            .into_iter()
            .map(|action| action.command)
            .chain(operator_actions::suggested_commands(state, rollout, view.fleet.wall_ms))
            .collect(),
        situation: None,
        ways_out: None,
    })
}

/// Lists all that holds a rollout up, or that is left open after its end.
fn waits_and_obstacles(state: &State, view: &View, rollout: &Rollout, now_ms: u64) -> Vec<Reason> {
    let mut waiting: Vec<_> = if rollout.state.is_final() {
        data_loss::open_findings(rollout)
    } else {
        decide(state, view, now_ms).waiting.remove(&rollout.id).unwrap_or_default()
    };
    crate::advice::dead_hosts::update_reasons(state, rollout, &mut waiting);
    let mut waiting = crate::advice::deadlines::shown_waits(state, rollout, waiting);
    add_obstacles(state, view, rollout, &mut waiting, now_ms);
    waiting
}

/// Whether the agent of `host` has reported that the node runs.
fn is_seen_running(view: &View, rollout: &Rollout, host: &HostId, alias: &NodeAlias) -> bool {
    let Some(facts) = view.facts(host, &rollout.cluster) else { return false };
    facts
        .value
        .nodes
        .iter()
        .any(|it| it.spec.alias == *alias && matches!(it.process, ProcessState::Running(_)))
}

/// Adds the obstacles beyond what the rollout waits for: what a working host agent lacks, and what
/// the operator's next action would wait for.
pub(crate) fn add_obstacles(
    state: &State,
    view: &View,
    rollout: &Rollout,
    waiting: &mut Vec<Reason>,
    now_ms: u64,
) {
    let current_host = rollout.current_host();
    if waiting.is_empty() && current_host.is_some_and(HostRun::is_lent) {
        // The turn's wait may not be recorded yet, so derive it from the view.
        waiting.extend(turns::taken_reasons(view, rollout, now_ms));
    }
    if let Some(run) = current_host.filter(|_| waiting.is_empty() && !rollout.state.is_final()) {
        *waiting = unmet_preconditions(state, view, rollout, run, now_ms);
    }

    if let Some(run) = current_host.filter(|_| rollout.state == RolloutState::Halted) {
        waiting.extend(next_action_obstacles(state, rollout, run));
    }

    if rollout.halt.reason.is_some() {
        waiting
            .extend(rollout.exits.values().filter(|exit| !is_halt_cause(rollout, exit)).cloned());
    }
    add_standing_causes(rollout, waiting);
    waiting.extend(stop_advice::for_halt(state, view, rollout, now_ms));

    if rollout.state.is_final() {
        waiting.extend(broken_lock_obstacles(state, rollout));
        waiting.extend(failures::open_failures(state, rollout));
    }
    if rollout.state == RolloutState::Halted || rollout.state.is_final() {
        // Temporary settings are still to be restored after a lock is broken, and eventually for a
        // failed host (S10).
        let temporary = state.temporary.get(&rollout.cluster);
        if temporary.is_some_and(|it| it.rollout.as_ref() == Some(&rollout.id)) {
            waiting.extend(outstanding_settings(state, view, &rollout.cluster, None, now_ms));
        }
    }
}

/// What holds up the operator's next action after a halt: a read-only host agent, or lost promises.
fn next_action_obstacles(state: &State, rollout: &Rollout, run: &HostRun) -> Vec<Reason> {
    let mut obstacles = Vec::from_iter(operator_actions::read_only_reason(
        state,
        &rollout.cluster,
        &run.host,
        Work::UnderLock,
    ));
    if let Some(lock) = state.lock_of(&rollout.id)
        && !operator_actions::may_have_started_new(run)
    {
        obstacles.extend(lost_promises(state, lock));
    }
    obstacles
}

/// Adds the causes of a halt that still stand, unless their code or subject is listed already.
fn add_standing_causes(rollout: &Rollout, waiting: &mut Vec<Reason>) {
    for why in rollout.halt.causes.iter().filter(|_| rollout.state == RolloutState::Halted).cloned()
    {
        let is_listed =
            waiting.iter().any(|it| it.code == why.code || it.subject_key() == why.subject_key());
        if !is_listed {
            waiting.push(Reason {
                remedy: grayfin_types::ways_out::halt_remedy(&rollout.cluster),
                ..why
            });
        }
    }
}

/// Whether the halt is about this exit.
fn is_halt_cause(rollout: &Rollout, exit: &Reason) -> bool {
    let halted = rollout.halt.reason.as_ref();
    halted.is_some_and(|why| {
        why.code == exit.code
            && why.subject_key() == exit.subject_key()
            && why.evidence == exit.evidence
    })
}

fn describe_current_host(rollout: &Rollout, run: &HostRun) -> String {
    match run.phase() {
        HostPhase::Working { step } if rollout.plan.kind().controls_nodes() => {
            let is_undoing = is_rolling_back(run.phase(), run.sequence(), rollout.state);
            let activity = match (rollout.plan.kind(), is_undoing) {
                (RolloutKind::Restart, _) => "it is being restarted",
                (RolloutKind::Isolation, _) => "its failing nodes are being isolated",
                (RolloutKind::Rollback, true) => "its rollback is being undone",
                (RolloutKind::Rollback, false) => "it is being rolled back",
                (RolloutKind::Upgrade | RolloutKind::Turn, true) => "its upgrade is being undone",
                (RolloutKind::Upgrade | RolloutKind::Turn, false) => "it is being upgraded",
            };
            format!("{activity} now, at step `{step}` ({})", step.spec().wording)
        }
        HostPhase::Waiting
        | HostPhase::Staged
        | HostPhase::Granting
        | HostPhase::Working { .. }
        | HostPhase::Recovering
        | HostPhase::Closing
        | HostPhase::Done
        | HostPhase::Skipped
        | HostPhase::Failed => "its turn is now".to_owned(),
    }
}

/// Returns what a working host agent needs and lacks, as seen by the coordinator; the agent's own
/// message comes when the step ends. It stops and starts data nodes through the DolphinDB leader,
/// and a host has joined when its nodes respond and follow a leader.
fn unmet_preconditions(
    state: &State,
    view: &View,
    rollout: &Rollout,
    run: &HostRun,
    now_ms: u64,
) -> Vec<Reason> {
    let HostPhase::Working { step } = run.phase() else { return Vec::new() };
    let required_gates = step.spec().needs.iter().map(|need| match need {
        Precondition::Leader => Gate::LeaderClear,
        Precondition::NodesUp => Gate::NodesUp,
    });
    let phase = GatePhase::After;
    let host = Some(&run.host);
    let input = GateInput::for_rollout(state, view, rollout, phase, host, now_ms);
    let mut reasons = gates::failures(&gates::evaluate_gates(required_gates, &input));
    view.excuse_restart(rollout, &mut reasons, now_ms);
    reasons
}

fn current_findings(
    state: &State,
    view: &View,
    rollout: &Rollout,
    host: Option<&HostId>,
    now_ms: u64,
) -> Vec<CheckReport> {
    let Some(host) = host else { return Vec::new() };
    let run = rollout.host(host);
    let phase = if run.is_some_and(|run| run.sequence() == Some(&SequenceState::Up)) {
        GatePhase::After
    } else if run.is_some_and(|run| matches!(run.phase(), HostPhase::Working { .. })) {
        GatePhase::Permit
    } else {
        GatePhase::Grant
    };

    let mut findings = gates::evaluate_all(&GateInput::for_rollout(
        state,
        view,
        rollout,
        phase,
        Some(host),
        now_ms,
    ));
    view.excuse_restart(rollout, findings.reasons_mut(), now_ms);
    if rollout.state == RolloutState::Halted {
        // The checks' remedies are for a waiting rollout. After a halt, the ways out replace them.
        findings.reasons_mut().into_iter().for_each(|why| why.remedy = Remedy::default());
    }
    findings
}

/// Answers for `explain` whether the rollout can be rolled back, and how.
fn describe_rollback(state: &State, rollout: &Rollout, current_host: Option<&HostRun>) -> String {
    if rollout.plan.kind().is_turn() {
        return "not needed: Grayfin changes nothing in a turn".to_owned();
    }
    if rollout.plan.kind().is_isolation() {
        return "not needed: an isolation replaces no software".to_owned();
    }
    if rollout.plan.kind().is_restart() {
        return "not needed: a restart replaces no software".to_owned();
    }
    if rollout.plan.kind().is_rollback() {
        return "this rollout is one".to_owned();
    }
    if let Some(Rollout { id, .. }) = crate::advice::rollback::successor(state, rollout) {
        return format!("rollout {id} has replaced software since: `grayfin explain {id}`");
    }

    if let Some(offer) = rollback::describe_offer(state, rollout) {
        let needs_own_answer = |run: &&HostRun| {
            !operator_actions::may_have_started_new(run)
                || operator_actions::is_undo_impossible(run)
        };
        return match current_host.filter(needs_own_answer) {
            Some(run) => {
                let host_text = describe_host_rollback(rollout, run);
                format!("{host_text}. Hosts that are upgraded already: {offer}")
            }
            None => offer,
        };
    }

    describe_undo_only(rollout, current_host)
}

/// Says what can still be undone in an upgrade for which no rollback is offered.
fn describe_undo_only(rollout: &Rollout, current_host: Option<&HostRun>) -> String {
    let upgraded: Vec<String> = rollout
        .hosts
        .iter()
        .filter(|run| run.phase() == HostPhase::Done)
        .map(|run| run.host.to_string())
        .collect();
    let target = &rollout.plan.target;
    let verb = if upgraded.len() == 1 { "runs" } else { "run" };
    let upgraded_text = format!(
        "{} {verb} {target} and cannot roll back: it has written data",
        upgraded.join(", ")
    );

    let host_left_down = || {
        rollout
            .hosts
            .iter()
            .find(|it| it.is_left_down() && operator_actions::may_have_started_new(it))
    };
    let Some(run) = current_host.or_else(host_left_down) else {
        return if upgraded.is_empty() {
            "not needed: nothing was changed".to_owned()
        } else {
            format!("no: {upgraded_text}; the other hosts are unchanged")
        };
    };
    let host_text = describe_host_rollback(rollout, run);
    if upgraded.is_empty() { host_text } else { format!("{host_text}; {upgraded_text}") }
}

/// Returns the command that restores a host's metadata from its backup.
fn restore_command(run: &HostRun) -> String {
    let name = run.backup.as_ref().map_or("", |(name, _)| name.as_str());
    let name = if name.is_empty() { "NAME".to_owned() } else { shell_quote(name) };
    format!("`grayfin-agent backup restore {name} --in-place` on `{}`", run.host)
}

/// Returns what blocks a host whose lock was broken and that is still to be brought up.
fn broken_lock_obstacles(state: &State, rollout: &Rollout) -> Vec<Reason> {
    let unsettled = state.broken.iter().filter(|it| it.rollout == rollout.id && !it.settled);
    let mut obstacles = Vec::new();
    for broken in unsettled {
        let cluster = &broken.cluster;
        let host = &broken.host;
        obstacles.extend(operator_actions::read_only_reason(
            state,
            cluster,
            host,
            Work::WithoutLock,
        ));

        let Some(run) = rollout.host(host) else { continue };
        if operator_actions::is_undo_impossible(run) {
            let id = &rollout.id;
            obstacles.push(Reason::new(
                Code::UndoImpossible,
                run.host.to_string(),
                "its metadata differs from its backup: as it is, an abort cannot bring it up",
                format!(
                    "`grayfin rollout retry {id}` finishes the upgrade there. Only if no node has \
                     run there since the backup, you can also roll back: {}, then `grayfin \
                     rollout abort {id}`",
                    restore_command(run)
                ),
            ));
        }
    }
    obstacles
}

fn describe_host_rollback(rollout: &Rollout, run: &HostRun) -> String {
    let host = &run.host;
    let target = &rollout.plan.target;
    match run.sequence() {
        Some(SequenceState::Failed { first_start: true, .. } | SequenceState::Up) => format!(
            "no: {target} may have started on `{host}`, and it rewrites the metadata; only this \
             version or a newer one can run there"
        ),
        Some(SequenceState::Running { step }) if step.is_past_first_start() => format!(
            "no: {target} is starting on `{host}`, and it rewrites the metadata; the upgrade must \
             be finished"
        ),
        Some(SequenceState::Failed { .. } | SequenceState::Running { .. })
            if operator_actions::lacks_undo(rollout, run) =>
        {
            format!("no: `{host}` has no undo, because its files were replaced")
        }
        Some(SequenceState::Failed { code: Code::UndoImpossible, .. }) => format!(
            "no: the metadata of `{host}` differs from its backup; finish the upgrade. Only if no \
             node has run there since the backup: {}, then `grayfin rollout rollback-host {}`",
            restore_command(run),
            rollout.id
        ),
        Some(SequenceState::Failed { .. }) => format!(
            "yes: {target} did not start on `{host}`; rollback-host or abort brings the old \
             version back"
        ),
        Some(SequenceState::Running { .. }) => format!(
            "yes: {target} has not started on `{host}` yet; abort brings the old version back"
        ),
        Some(SequenceState::Refused { .. } | SequenceState::Undone { .. }) => {
            format!("not needed: `{host}` still has the old version")
        }
        Some(SequenceState::Lent | SequenceState::Closed) | None => {
            format!("not needed: nothing was done on `{host}` yet")
        }
    }
}
