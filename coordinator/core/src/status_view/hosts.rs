//! The status of each host of a rollout, and why the rollout waits or has halted.

use grayfin_types::{
    Code, HostId, NodeAlias, RolloutId,
    host::ProcessState,
    host_sequence::{ReportKind, SequenceState},
    reason::{Finding, Reason},
    rollout::{Explanation, HostPhase, HostStatus, RolloutState, RolloutStatus},
    status_view::{HostGroup, HostSummary, Progress},
    step::{Precondition, Step},
    text::{part, typed},
};

use crate::{
    data_loss,
    decide::{decide, next_host},
    gates::{self, Gate, GateInput, GatePhase},
    operator_actions,
    permit::lost_promises,
    state::{HostRun, Rollout, StagingProgress, State},
    status_view::{LeadersView, vouch_actions},
    temporary_settings::open,
    turns,
    view::View,
};

/// Summarizes a host from the rollout's status alone.
pub(super) fn bare(run: &HostStatus, status: &RolloutStatus) -> HostSummary {
    HostSummary {
        host: run.host.clone(),
        group: group(run),
        step: if status.turn.is_some() {
            turns::step(run.phase, run.sequence.as_ref()).to_owned()
        } else {
            step(run, status.state)
        },
        progress: None,
        started_ms: run.started_ms,
        ended_ms: run.ended_ms,
        left_ms: None,
        leads: false,
    }
}

pub(super) const fn group(run: &HostStatus) -> HostGroup {
    match run.phase {
        HostPhase::Waiting | HostPhase::Staged => HostGroup::ToCome,
        HostPhase::Granting
        | HostPhase::Working { .. }
        | HostPhase::Recovering
        | HostPhase::Closing => HostGroup::InTurn,
        HostPhase::Done => HostGroup::Done,
        HostPhase::Skipped => HostGroup::LeftOut,
        HostPhase::Failed => HostGroup::Failed,
    }
}

/// Returns whether a host agent is undoing its steps, last one first. Its sequence still names the step that it had
/// reached.
pub(crate) fn goes_back(
    phase: HostPhase,
    sequence: Option<&SequenceState>,
    state: RolloutState,
) -> bool {
    let HostPhase::Working { step } = phase else { return false };
    match sequence {
        Some(SequenceState::Running { step: reached }) => step < *reached,
        Some(SequenceState::Failed { first_start: false, .. }) => {
            // A retry ends the halt.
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

fn step(run: &HostStatus, state: RolloutState) -> String {
    match &run.phase {
        HostPhase::Waiting => "waits for its turn".to_owned(),
        HostPhase::Staged => "prepared, waits for its turn".to_owned(),
        HostPhase::Granting => "getting the lock".to_owned(),
        HostPhase::Working { step } if goes_back(run.phase, run.sequence.as_ref(), state) => {
            undoing(*step)
        }
        HostPhase::Working { step } => step.spec().wording.to_owned(),
        HostPhase::Recovering => "up, being checked".to_owned(),
        HostPhase::Closing => "up, finishing".to_owned(),
        HostPhase::Done => "done".to_owned(),
        HostPhase::Skipped => "left out".to_owned(),
        HostPhase::Failed => failure(run),
    }
}

fn undoing(step: Step) -> String {
    format!("undoing: {}", step.spec().wording)
}

/// Describes the current host of a halted rollout.
pub(super) fn halted(run: &HostStatus) -> String {
    let host = &run.host;
    match run.phase {
        HostPhase::Working { .. }
            if goes_back(run.phase, run.sequence.as_ref(), RolloutState::Halted) =>
        {
            format!("undoing the upgrade of {host}")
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
        | HostPhase::Skipped => format!("{host} {}", failure(run)),
    }
}

fn failure(run: &HostStatus) -> String {
    match &run.sequence {
        Some(SequenceState::Failed { step, .. }) => format!("failed while {}", step.spec().wording),
        Some(SequenceState::Refused { .. }) => "failed a check, nothing was changed".to_owned(),
        Some(SequenceState::Undone { step, .. }) => {
            format!("failed while {}, the old version runs again", step.spec().wording)
        }
        Some(SequenceState::Up) => "is up, but not every check passes".to_owned(),
        Some(SequenceState::Running { .. } | SequenceState::Lent | SequenceState::Closed)
        | None => "failed".to_owned(),
    }
}

/// Distinguishes hosts that need no upgrade, or could not be staged, from those still to come and those that an
/// operator skipped.
pub(super) fn by_staging(rollout: &Rollout, lines: &mut [HostSummary]) {
    let idle =
        |line: &&mut HostSummary| matches!(line.group, HostGroup::ToCome | HostGroup::LeftOut);
    for line in lines.iter_mut().filter(idle) {
        match rollout.host(&line.host).map(|run| &run.staging) {
            Some(StagingProgress::NotNeeded) => {
                line.step = format!("already on {}", rollout.plan.target);
            }
            Some(StagingProgress::Failed { .. }) if line.group == HostGroup::ToCome => {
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

/// Distinguishes hosts that an abort left on the new version despite a failed check from those that are down.
pub(super) fn by_check(rollout: &Rollout, lines: &mut [HostSummary]) {
    for line in lines.iter_mut().filter(|line| line.group == HostGroup::Failed) {
        if rollout.host(&line.host).is_some_and(|run| run.phase() == HostPhase::Done) {
            "up, but its check failed".clone_into(&mut line.step);
        }
    }
}

/// Counts the hosts that are staged, and those that need staging.
pub(super) fn prepared(rollout: &Rollout) -> (usize, usize) {
    let to_do = |run: &&HostRun| !run.ended() && run.staging != StagingProgress::NotNeeded;
    let ready =
        rollout.hosts.iter().filter(to_do).filter(|run| run.staging == StagingProgress::Done);
    (ready.count(), rollout.hosts.iter().filter(to_do).count())
}

/// Adds the leader's live view: each step's progress, and which host has the DolphinDB leader.
pub(super) fn enrich(seen: &LeadersView<'_>, lines: &mut [HostSummary]) {
    let leads = seen.leader().map(|(_, host)| host);
    for line in lines {
        line.leads = leads.as_ref() == Some(&line.host);
        let Some(run) = seen.rollout.host(&line.host) else { continue };
        match run.phase() {
            HostPhase::Working { step } => at_work(seen, run, step, line),
            HostPhase::Waiting if run.staging == StagingProgress::Ordered => {
                Step::Stage.spec().wording.clone_into(&mut line.step);
                at_work(seen, run, Step::Stage, line);
            }
            HostPhase::Recovering => checks(seen, line),
            HostPhase::Failed if matches!(run.sequence(), Some(SequenceState::Failed { .. })) => {
                count_nodes(seen, line);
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
fn at_work(seen: &LeadersView<'_>, run: &HostRun, step: Step, line: &mut HostSummary) {
    let token = if step == Step::Stage { 0 } else { run.token.unwrap_or_default().0 };
    let Some(said) = seen.view.said.get(&run.host) else { return };
    // A machine may be staged for two clusters.
    let here = said.cluster.as_ref().is_none_or(|cluster| cluster == &seen.rollout.cluster);
    if said.step != step || said.token.0 != token || !here {
        return;
    }
    let back = goes_back(run.phase(), run.sequence(), seen.rollout.state);
    if back && !said.undo {
        // That report is from before the rollback.
        return;
    }
    if said.undo {
        line.step = undoing(step);
    }
    if let ReportKind::Progress { done, total, unit } = &said.happened {
        line.step = format!("{}, {}", line.step, part(*done, *total, unit));
        line.progress = Some(Progress { done: *done, total: *total, unit: unit.clone() });
    } else if let ReportKind::Node { alias, state } = &said.happened {
        line.step = format!("{}, {alias} {state}", line.step);
    }
}

/// Adds how many nodes run on a failed host: the operator who decides needs to know whether it is down. Facts from
/// before the failure say nothing about that.
fn count_nodes(seen: &LeadersView<'_>, line: &mut HostSummary) {
    let failed = (line.host.clone(), HostPhase::Failed);
    let turn = seen.view.turns.get(&seen.rollout.id);
    let Some(turn) = turn.filter(|turn| turn.phase.as_ref() == Some(&failed)) else { return };
    let age_max_ms = seen.rollout.plan.policy.fact_age_max_ms;
    let facts = seen.view.facts(&line.host, &seen.rollout.cluster);
    let fresh = facts.filter(|it| {
        seen.now_ms.saturating_sub(it.at_ms) <= age_max_ms
            && turn.since_ms.is_none_or(|since_ms| it.at_ms > since_ms)
    });
    let Some(nodes) = fresh.map(|it| &it.value.nodes) else { return };
    if nodes.iter().any(|node| matches!(node.process, ProcessState::Unknown(_))) {
        return;
    }
    let up = nodes.iter().filter(|node| matches!(node.process, ProcessState::Running(_))).count();
    line.step = format!("{}, {up} of {} nodes run", line.step, nodes.len());
}

/// Adds how long everything has been healthy.
fn checks(seen: &LeadersView<'_>, line: &mut HostSummary) {
    let soak = seen.view.soaks.get(&seen.rollout.id).filter(|soak| soak.host == line.host);
    let Some(done) = soak.and_then(|soak| soak.soaked_ms()) else { return };
    let total = seen.rollout.plan.policy.soak_ms;
    line.step = format!("up, healthy for {}", part(done.min(total), total, "ms"));
    line.progress = Some(Progress { done: done.min(total), total, unit: "ms".to_owned() });
}

/// Explains a rollout: why nothing happens, which host is next, and whether a rollback is possible.
pub fn explain(state: &State, view: &View, id: &RolloutId, now_ms: u64) -> Option<Explanation> {
    let rollout = state.rollouts.get(id)?;
    let in_turn = rollout.host_in_turn();
    let next = match in_turn {
        _ if rollout.state.is_final() => None,
        Some(run) => Some((run.host.clone(), in_turn_now(rollout, run))),
        None => next_host::next_in_order(state, view, rollout, now_ms)
            .ok()
            .flatten()
            .map(|choice| (choice.host, choice.reason)),
    };
    let mut waiting: Vec<_> = if rollout.state.is_final() {
        data_loss::unacknowledged(rollout).into_iter().chain(rollout.halted.clone()).collect()
    } else {
        decide(state, view, now_ms).waiting.remove(id).unwrap_or_default()
    };
    add_obstacles(state, view, rollout, &mut waiting, now_ms);
    // The node states of a host whose agent is silent are unknown.
    let is_down = |host: &HostId, alias: &NodeAlias| {
        let facts = view.facts(host, &rollout.cluster);
        facts.is_none_or(|seen| {
            let mut nodes = seen.value.nodes.iter();
            !nodes
                .any(|it| it.spec.alias == *alias && matches!(it.process, ProcessState::Running(_)))
        })
    };
    Some(Explanation {
        rollout: id.clone(),
        state: rollout.state,
        waiting,
        gates: gates_now(state, view, rollout, next.as_ref().map(|(host, _)| host), now_ms),
        next,
        way_back: way_back(rollout, in_turn),
        way_forward: in_turn
            .filter(|run| operator_actions::started_new(run) && rollout.plan.turn.is_none())
            .map(|run| operator_actions::repair(rollout, run, &is_down))
            .unwrap_or_default(),
        commands: vouch_actions(state, view, rollout, now_ms)
            .into_iter()
            .map(|action| action.command)
            .chain(operator_actions::commands(state, rollout))
            .collect(),
        situation: None,
    })
}

/// Adds the obstacles beyond what the rollout waits for: what a working host agent lacks, and what the operator's next
/// action would wait for.
pub(crate) fn add_obstacles(
    state: &State,
    view: &View,
    rollout: &Rollout,
    waiting: &mut Vec<Reason>,
    now_ms: u64,
) {
    let in_turn = rollout.host_in_turn();
    if waiting.is_empty() && in_turn.is_some_and(HostRun::is_lent) {
        // A wait is recorded a moment after it has begun.
        waiting.extend(turns::taken(view, rollout, now_ms));
    }
    if let Some(run) = in_turn.filter(|_| waiting.is_empty() && !rollout.state.is_final()) {
        *waiting = missed_at_work(state, view, rollout, run, now_ms);
    }
    if let Some(run) = in_turn.filter(|_| rollout.state == RolloutState::Halted) {
        // Whatever the operator does next waits for this.
        waiting.extend(operator_actions::why_read_only(state, &rollout.cluster, &run.host, true));
        let held = state.lock_of(&rollout.id).filter(|_| !operator_actions::started_new(run));
        waiting.extend(held.map(|held| lost_promises(state, held)).unwrap_or_default());
    }
    if rollout.state.is_final() {
        waiting.extend(of_broken(state, rollout));
    }
    if rollout.state == RolloutState::Halted || rollout.state.is_final() {
        // Temporary settings are still to be restored after a lock is broken, and eventually for a failed host (S10).
        let temporary = state.temporary.get(&rollout.cluster);
        let own = temporary.filter(|it| it.rollout.as_ref() == Some(&rollout.id));
        let open = own.map(|_| open(state, view, &rollout.cluster, None, now_ms));
        waiting.extend(open.unwrap_or_default());
    }
}

fn in_turn_now(rollout: &Rollout, run: &HostRun) -> String {
    match run.phase() {
        HostPhase::Working { step } if rollout.plan.turn.is_none() => {
            let back = goes_back(run.phase(), run.sequence(), rollout.state);
            let deed = if back { "its upgrade is being undone" } else { "it is being upgraded" };
            format!("{deed} now, at step `{step}` ({})", step.spec().wording)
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

/// Returns what a working host agent needs and lacks, as seen by the coordinator; the agent's own message comes when
/// the step ends. It stops and starts data nodes through the DolphinDB leader, and a host has joined when its nodes
/// respond and follow a leader.
fn missed_at_work(
    state: &State,
    view: &View,
    rollout: &Rollout,
    run: &HostRun,
    now_ms: u64,
) -> Vec<Reason> {
    let HostPhase::Working { step } = run.phase() else { return Vec::new() };
    let needed = step.spec().needs.iter().map(|need| match need {
        Precondition::Leader => Gate::LeaderClear,
        Precondition::NodesUp => Gate::NodesUp,
    });
    let (moment, host) = (GatePhase::After, Some(&run.host));
    let input = GateInput::of_rollout(state, view, rollout, moment, host, now_ms);
    gates::failures(&gates::ask(needed, &input))
}

fn gates_now(
    state: &State,
    view: &View,
    rollout: &Rollout,
    host: Option<&HostId>,
    now_ms: u64,
) -> Vec<Finding> {
    let Some(host) = host else { return Vec::new() };
    let run = rollout.host(host);
    let moment = if run.is_some_and(|run| run.sequence() == Some(&SequenceState::Up)) {
        GatePhase::After
    } else if run.is_some_and(|run| matches!(run.phase(), HostPhase::Working { .. })) {
        GatePhase::Permit
    } else {
        GatePhase::Grant
    };
    gates::ask_all(&GateInput::of_rollout(state, view, rollout, moment, Some(host), now_ms))
}

fn way_back(rollout: &Rollout, in_turn: Option<&HostRun>) -> String {
    if rollout.plan.turn.is_some() {
        return "not needed: Grayfin changes nothing in a turn".to_owned();
    }
    let done: Vec<String> = rollout
        .hosts
        .iter()
        .filter(|h| h.phase() == HostPhase::Done)
        .map(|h| h.host.to_string())
        .collect();
    let target = &rollout.plan.target;
    let run = if done.len() == 1 { "runs" } else { "run" };
    let of_done =
        format!("{} {run} {target} and cannot go back: it has written data", done.join(", "));
    let Some(run) = in_turn else {
        return if done.is_empty() {
            "not needed: nothing was changed".to_owned()
        } else {
            format!("no: {of_done}; the other hosts are unchanged")
        };
    };
    let here = way_back_of(rollout, run);
    if done.is_empty() { here } else { format!("{here}; {of_done}") }
}

/// Returns the command that restores a host's metadata from its backup.
fn restore(run: &HostRun) -> String {
    let name = run.backup.as_ref().map_or("", |(name, _)| name.as_str());
    let name = if name.is_empty() { "NAME".to_owned() } else { typed(name) };
    format!("`grayfin-agent backup restore {name} --in-place` on `{}`", run.host)
}

/// Returns what blocks a host whose lock was broken and that is still to be brought up.
fn of_broken(state: &State, rollout: &Rollout) -> Vec<Reason> {
    let open = state.broken.iter().filter(|it| it.rollout == rollout.id && !it.settled);
    let mut against = Vec::new();
    for broken in open {
        let (cluster, host) = (&broken.cluster, &broken.host);
        against.extend(operator_actions::why_read_only(state, cluster, host, false));
        let Some(run) = rollout.host(host) else { continue };
        if operator_actions::cannot_go_back(run) {
            let id = &rollout.id;
            against.push(Reason::new(
                Code::UndoImpossible,
                run.host.to_string(),
                "its metadata differs from its backup: as it is, an abort cannot bring it up",
                format!(
                    "`grayfin rollout retry {id}` finishes the upgrade there. Only if no node has run there since the backup, you can also go back: {}, then `grayfin rollout abort {id}`",
                    restore(run)
                ),
            ));
        }
    }
    against
}

fn way_back_of(rollout: &Rollout, run: &HostRun) -> String {
    let (host, target) = (&run.host, &rollout.plan.target);
    match run.sequence() {
        Some(SequenceState::Failed { first_start: true, .. } | SequenceState::Up) => format!(
            "no: {target} may have started on `{host}`, and it rewrites the metadata; finish the upgrade"
        ),
        Some(SequenceState::Running { step }) if step.is_past_first_start() => format!(
            "no: {target} is starting on `{host}`, and it rewrites the metadata; the upgrade must be finished"
        ),
        Some(SequenceState::Failed { code: Code::UndoImpossible, .. }) => format!(
            "no: the metadata of `{host}` differs from its backup; finish the upgrade. Only if no node has run there since the backup: {}, then `grayfin rollout rollback-host {}`",
            restore(run),
            rollout.id
        ),
        Some(SequenceState::Failed { .. }) => format!(
            "yes: {target} did not start on `{host}`; rollback-host or abort brings the old version back"
        ),
        Some(SequenceState::Running { .. }) => format!(
            "yes: {target} has not started on `{host}` yet; abort brings the old version back"
        ),
        Some(SequenceState::Refused { .. } | SequenceState::Undone { .. }) => {
            format!("not needed: `{host}` runs the old version")
        }
        Some(SequenceState::Lent | SequenceState::Closed) | None => {
            format!("not needed: nothing was done on `{host}` yet")
        }
    }
}
