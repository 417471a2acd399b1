//! Builds the status view of a rollout: the one model that all screens and pages render.
//!
//! [`build`] builds it from the state, the view and the time. [`from_status`] builds as much of it
//! as a [`RolloutStatus`] holds: for a coordinator that is not the leader.

mod comparison;
mod headline;
pub mod hosts;
pub mod impact;
pub mod lists;
mod rollback;
mod stop_advice;

use grayfin_types::{
    CanaryState, Code,
    host_sequence::SequenceState,
    memory::describe_all_objects,
    plan::HostPlan,
    reason::{Reason, Responsible},
    rollout::{CanaryStatus, EngineRows, HostPhase, HostStatus, RolloutState, RolloutStatus},
    status_view::ActionKind,
    status_view::{HostGroup, OperatorAction, Progress, RolloutHealth, StatusView, Wait},
    step::Direction,
    text::{format_count, format_duration, format_time_progress},
    vouch::VouchedFact,
};

use self::headline::{current_host, staging_headline};
use crate::{
    advice::{
        data_loss,
        operator_actions::{self, RolloutAction},
    },
    apply::{failures::spares_version, locks},
    decide::vouching,
    forecast::Forecast,
    gates::{self, Gate, GateInput, GatePhase},
    health,
    state::{CanaryPhase, HostRun, Rollout, State, code_policy::code_policy},
    view::View,
};

pub(crate) use hosts::is_rolling_back;

/// Builds the status view. `live` is the leader's current view, with the current time of the view's
/// clock; `wall_ms` is the same instant by the wall clock.
pub fn build(
    state: &State,
    rollout: &Rollout,
    status: &RolloutStatus,
    live: Option<(&View, u64)>,
    wall_ms: u64,
) -> StatusView {
    let mut situation = from_status(status, wall_ms);
    if situation.rollout_health == RolloutHealth::Halted {
        // Count from the halt itself, because a later alarm resets the start of the wait.
        situation.since_ms = rollout.halt.at_ms.or(situation.since_ms);
    }
    situation.actions = available_actions(state, rollout, wall_ms);
    hosts::annotate_staging(rollout, &mut situation.hosts);
    hosts::annotate_failed_checks(rollout, &mut situation.hosts);

    let current = live.filter(|_| state.is_latest(rollout));
    let cluster_health =
        current.map(|(view, now_ms)| health::of(state, view, &rollout.cluster, now_ms));
    situation.health = current
        .and_then(|(view, now_ms)| health::worst(state, view, state.clusters_of(rollout), now_ms));
    situation.comparison = comparison::build(state, rollout, live, cluster_health.as_ref());
    hosts::annotate_exits(rollout, &mut situation.hosts);
    if rollout.state == RolloutState::Staging {
        let (ready, total) = hosts::staging_counts(rollout);
        situation.now = staging_headline(ready, total);
    }

    let Some((view, now_ms)) = live else { return situation };
    let leaders_view = LeadersView { state, view, rollout, now_ms, wall_ms };
    let mut reasons = status.waiting.clone();
    reasons.sort_by_key(|why| !code_policy(why.code).is_alarm);
    hosts::add_obstacles(state, view, rollout, &mut reasons, now_ms);
    situation.waits = group_waits(
        &reasons,
        |reason, alike| leaders_view.wait_progress(reason, alike),
        |code| leaders_view.responsible_for(code),
    );
    leaders_view.postpone_decision(&mut situation.waits);
    situation.rollout_health = rollout_health(status, &situation.waits);
    if rollout.state == RolloutState::Halted {
        // A node may have exited since the halt.
        situation.now = headline::describe(&RolloutStatus { waiting: reasons, ..status.clone() });
    }

    let traffic =
        gates::workload::traffic::Traffic { state, view, cluster: &rollout.cluster, now_ms };
    situation.traffic = traffic.notes();
    if !rollout.state.is_final() {
        hosts::enrich(&leaders_view, &mut situation.hosts);
    }
    if let Some(health) = &cluster_health {
        hosts::annotate_down_hosts(state, rollout, health, &mut situation.hosts);
    }
    if rollout.state.is_final() {
        return situation;
    }

    situation.actions.splice(..0, vouch_actions(state, view, rollout, now_ms));
    if let Some(writes) = leaders_view.describe_writes(&status.canary) {
        situation.canary = format!("{writes}; {}", situation.canary);
    }

    add_elapsed_time(&leaders_view, &mut situation);
    situation.leader = leaders_view.leader().map(|(alias, _)| alias);
    if is_end_predictable(rollout, &situation) && rollout.plan.kind().controls_nodes() {
        leaders_view.add_forecast(&mut situation);
    }
    situation
}

/// Sets when the current step or the longest wait began, and the step's time limit.
fn add_elapsed_time(leaders_view: &LeadersView<'_>, situation: &mut StatusView) {
    let wall_ms = leaders_view.wall_ms;
    if let Some((since_ms, limit_ms)) = leaders_view.current_step_timing() {
        situation.since_ms = Some(since_ms);
        // A time limit that has already passed is not shown.
        situation.limit_ms =
            limit_ms.filter(|limit_ms| wall_ms.saturating_sub(since_ms) <= *limit_ms);
    } else if let Some(waited_ms) = leaders_view.longest_wait_ms() {
        situation.since_ms =
            situation.since_ms.map(|since_ms| since_ms.min(wall_ms.saturating_sub(waited_ms)));
    }
}

/// Nobody knows when an operator acts or a window opens, and an abort ends the rollout early.
fn is_end_predictable(rollout: &Rollout, situation: &StatusView) -> bool {
    matches!(situation.rollout_health, RolloutHealth::Working | RolloutHealth::Waiting)
        && !matches!(rollout.state, RolloutState::Halted | RolloutState::Aborting)
        && !situation.waits.iter().any(|wait| code_policy(wait.code).is_postponement)
}

/// Builds the view from a status alone. `wall_ms` is the current time.
pub fn from_status(status: &RolloutStatus, wall_ms: u64) -> StatusView {
    let waits = rollout_waits(status.state, &status.waiting);
    let rollout_health = rollout_health(status, &waits);
    // The status has the start of a wait, but not the start of the current host's step.
    let is_idle = rollout_health == RolloutHealth::Halted || current_host(status).is_none();

    StatusView {
        at_ms: wall_ms,
        rollout_health,
        health: None,
        now: headline::describe(status),
        since_ms: status.waiting_since_ms.filter(|_| is_idle),
        limit_ms: None,
        left: None,
        hosts: status.hosts.iter().map(|run| hosts::summarize(run, status)).collect(),
        leader: None,
        canary: describe_canary(&status.canary),
        waits,
        actions: Vec::new(),
        unsent: Vec::new(),
        traffic: Vec::new(),
        comparison: None,
    }
}

/// Describes reasons, one line per code.
pub fn describe_waits(reasons: &[Reason]) -> Vec<Wait> {
    group_waits(reasons, |_, _| None, Code::responsible)
}

/// Describes what a rollout waits for. A reason that stopped it does not clear automatically,
/// whatever else its code is used for.
pub(crate) fn rollout_waits(state: RolloutState, reasons: &[Reason]) -> Vec<Wait> {
    let is_stopped =
        matches!(state, RolloutState::Halted | RolloutState::Incomplete | RolloutState::Failed);
    let responsible_for =
        |code: Code| if is_stopped { code.responsible().or_operator() } else { code.responsible() };
    group_waits(reasons, |_, _| None, responsible_for)
}

fn rollout_health(status: &RolloutStatus, waits: &[Wait]) -> RolloutHealth {
    let is_working =
        |run: &HostStatus| matches!(run.phase, HostPhase::Working { .. } | HostPhase::Closing);
    let is_busy = current_host(status).is_some_and(|(_, run)| is_working(run));
    if status.state.is_final() {
        RolloutHealth::Ended
    } else if status.state == RolloutState::Halted && !is_busy {
        RolloutHealth::Halted
    } else if waits.iter().any(|wait| wait.responsible != Responsible::Automatic) {
        RolloutHealth::NeedsOperator
    } else if waits.is_empty() {
        RolloutHealth::Working
    } else {
        RolloutHealth::Waiting
    }
}

/// Describes what the canary found.
pub fn describe_canary(canary: &CanaryStatus) -> String {
    if canary.state == CanaryState::Off {
        return "off, so nobody checks that writes continue".to_owned();
    }

    let mut text = describe_canary_rows(canary);
    if canary.longest_gap_ms > 0 {
        text.push_str(&format!(", longest gap {}", format_duration(canary.longest_gap_ms)));
    }
    if canary.duplicates > 0 {
        text.push_str(&format!(", {} found twice", format_count(canary.duplicates)));
    }
    if let Some(problem) = canary.write_problem() {
        text = format!("cannot write: {problem}; {text}");
    }

    // A problem that keeps the whole canary from writing is in the text already.
    for engine in canary.engines.iter().filter(|_| canary.problem.is_none()) {
        if let Some(problem) = &engine.problem {
            text.push_str(&format!("; none in {}: {problem}", engine.engine));
        }
    }
    if !canary.lost_examples.is_empty() {
        text.push_str(&format!("; missing: {}", canary.lost_examples.join(", ")));
    }

    if canary.state == CanaryState::Resting {
        text.push_str("; it rests until the first host begins");
    } else if canary.state == CanaryState::Idle {
        text.push_str("; slowed down while the rollout waits");
    }
    text
}

/// Says how many rows were written or read back, and in which engines.
fn describe_canary_rows(canary: &CanaryStatus) -> String {
    let rows_read = canary.verified.saturating_add(canary.lost);
    let has_rows = |engine: &&EngineRows| match rows_read {
        0 => engine.acknowledged > 0,
        _ => engine.verified > 0 || engine.lost > 0,
    };
    let engines: Vec<&str> =
        canary.engines.iter().filter(has_rows).map(|it| it.engine.as_str()).collect();

    let is_only_olap = engines.iter().all(|engine| *engine == "OLAP");
    let in_engines =
        if is_only_olap { String::new() } else { format!(" in {}", engines.join(" and ")) };

    match (rows_read, canary.acknowledged) {
        (0, 0) => "no row written yet".to_owned(),
        // Rows are read back only after each host.
        (0, written) => {
            format!("{} rows written{in_engines}, to be read back", format_count(written))
        }
        (read, _) => {
            format!(
                "{} lost of {} rows read back{in_engines}",
                format_count(canary.lost),
                format_count(read)
            )
        }
    }
}

/// What a leader sees of a rollout that has not ended.
struct LeadersView<'a> {
    state: &'a State,
    view: &'a View,
    rollout: &'a Rollout,
    now_ms: u64,
    wall_ms: u64,
}

impl LeadersView<'_> {
    /// Converts an instant of the view's clock to wall-clock time.
    fn to_wall_ms(&self, at_ms: u64) -> u64 {
        self.wall_ms.saturating_sub(self.now_ms.saturating_sub(at_ms))
    }

    fn gate_input(&self) -> GateInput<'_> {
        GateInput::for_rollout(
            self.state,
            self.view,
            self.rollout,
            GatePhase::Grant,
            None,
            self.now_ms,
        )
    }

    /// The leading DolphinDB controller and its host.
    fn leader(&self) -> Option<(String, grayfin_types::HostId)> {
        let input = self.gate_input();
        let alias = input.leader().ok()?;
        Some((alias.to_string(), input.topology().host_of(alias)?.clone()))
    }

    /// Describes whether rows still arrive: the operator who decides about a halted rollout needs
    /// to know that first. A canary that cannot write reports that itself.
    fn describe_writes(&self, canary: &CanaryStatus) -> Option<String> {
        let is_halted = self.rollout.state == RolloutState::Halted;
        if !is_halted || canary.acknowledged == 0 || canary.write_problem().is_some() {
            return None;
        }

        let decision = Gate::Canary.evaluate(&self.gate_input());
        let is_writing = matches!(self.rollout.canary.phase, CanaryPhase::Writing { .. });
        let why = if !is_writing {
            // The canary is not moved to another host while the rollout is halted.
            "the canary does not write now"
        } else if let Some(why) = decision.reasons().first() {
            why.evidence.as_str()
        } else if self.state.alarm_reasons(&self.rollout.cluster).is_empty() {
            return Some("writes continue".to_owned());
        } else {
            return Some("its writes continue, but those of clients may fail".to_owned());
        };
        Some(format!("not known whether writes continue: {why}"))
    }

    /// Returns the progress of a wait of known duration.
    fn wait_progress(&self, reason: &Reason, alike_count: usize) -> Option<Progress> {
        if self.rollout.halt.reason.is_some()
            || self.rollout.is_overdue()
            || self.rollout.plan.kind().is_turn()
        {
            // The wait failed and is over; or this is a turn, not an upgrade.
            return None;
        }

        let policy = &self.rollout.plan.policy;
        let (done, total) = if reason.code == Code::Soaking {
            let soak = self.view.soaks.get(&self.rollout.id)?;
            (soak.soaked_ms().unwrap_or(0), policy.soak_ms)
        } else if reason.code == Code::NotCaughtUp {
            let (times, needed_ms) = gates::settling_times(&self.gate_input()).ok()?;
            if times.len() < alike_count {
                // Some of the controllers need more than time to count as caught up.
                return None;
            }
            (times.iter().copied().min()?, needed_ms)
        } else if reason.code == Code::StagingWatched {
            let since_ms = self.view.staged.get(&self.rollout.id)?.at_ms;
            (self.now_ms.saturating_sub(since_ms), policy.stage_watch_ms)
        } else {
            return None;
        };
        Some(Progress { done: done.min(total), total, unit: "ms".to_owned() })
    }

    /// While the agent of a halted rollout's host is still working, nobody has to decide anything.
    fn postpone_decision(&self, waits: &mut [Wait]) {
        let Some(halted) = self.rollout.halt.reason.as_ref().filter(|_| !self.rollout.is_overdue())
        else {
            return;
        };
        let is_busy = |run: &&HostRun| run.is_current() && operator_actions::is_busy(run);
        let Some(run) = self.rollout.hosts.iter().find(is_busy) else { return };
        for wait in waits.iter_mut().filter(|wait| wait.code == halted.code) {
            wait.responsible = Responsible::Automatic;
            wait.remedy =
                format!("when the work on {} has ended, you decide what comes next", run.host)
                    .into();
        }
    }

    /// Returns who can currently clear a reason with this code.
    fn responsible_for(&self, code: Code) -> Responsible {
        let is_halt_cause = |halt: &Reason| {
            self.rollout.halt.causes.iter().any(|why| why.code == code) || halt.code == code
        };
        if self.rollout.is_overdue() || self.rollout.halt.reason.as_ref().is_some_and(is_halt_cause)
        {
            return code.responsible().or_operator();
        }

        let awaits_offline_host = || {
            let missing = self
                .state
                .lock_of(&self.rollout.id)
                .map(|lock| locks::missing_promises(self.state, lock));
            missing.into_iter().flatten().any(|(host, _)| !self.view.is_connected(&host))
        };
        if code == Code::PromiseMissing && awaits_offline_host() {
            Responsible::HostAdmin
        } else {
            code.responsible()
        }
    }

    /// Unlike the time of the last change of its reasons, this does not start again.
    fn longest_wait_ms(&self) -> Option<u64> {
        let clocks = &self.view.wait_timers.get(&self.rollout.id)?.clocks;
        let classes = self.rollout.waiting.iter().map(|why| code_policy(why.code).wait_class);
        classes.filter_map(|class| clocks.elapsed_ms.get(&class).copied()).max()
    }

    /// When the current step began, and the timeout after which the rollout halts.
    fn current_step_timing(&self) -> Option<(u64, Option<u64>)> {
        let id = &self.rollout.id;
        let policy = &self.rollout.plan.policy;
        if self.rollout.state == RolloutState::Verifying {
            let since_ms = self.view.stages.get(id)?.at_ms;
            return Some((self.to_wall_ms(since_ms), Some(policy.recover_timeout_ms)));
        }

        let run = self.rollout.current_host()?;
        if self.rollout.state == RolloutState::Halted && !operator_actions::is_busy(run) {
            return None;
        }
        if run.phase() == HostPhase::Recovering {
            let soak = self.view.soaks.get(id)?;
            let limit_ms = (!run.must_soak()).then_some(policy.recovery_limit_ms());
            return Some((self.to_wall_ms(soak.began_ms), limit_ms));
        }

        let since_ms = self.view.turns.get(id)?.since_ms?;
        // A stuck step shows no limit here: the host agent reports how long it keeps retrying.
        let is_stuck = self.view.problem_of(run, self.now_ms).is_some() || run.must_soak();
        let limit_ms = if let HostPhase::Working { step } = run.phase()
            && !is_stuck
        {
            let node_count = self.rollout.plan.host(&run.host).map_or(0, |host| host.nodes.len());
            let is_undo = is_rolling_back(run.phase(), run.sequence(), self.rollout.state);
            Some(self.rollout.plan.step_timeout_ms(
                step,
                Direction::from_undo_flag(is_undo),
                node_count,
            ))
        } else {
            None
        };
        Some((self.to_wall_ms(since_ms), limit_ms))
    }

    /// Adds the time remaining for each host and in total. Nobody knows how long a rollout will be
    /// paused.
    fn add_forecast(&self, situation: &mut StatusView) {
        let plan = &self.rollout.plan;
        let is_paused = self.rollout.state == RolloutState::Paused;
        let forecast = Forecast::new(self.state, self.view, plan, Some(self.rollout));

        let mut remaining: Vec<&HostPlan> = Vec::new();
        let mut passed_ms = 0;
        for line in &mut situation.hosts {
            let Some(host) = plan.host(&line.host) else { continue };
            let total_ms = forecast.host_ms(host);
            match line.group {
                HostGroup::Pending if is_paused || host.already_done => continue,
                HostGroup::Pending => line.left_ms = Some(total_ms),
                HostGroup::InProgress => {
                    let elapsed_ms =
                        line.started_ms.map_or(0, |at| self.wall_ms.saturating_sub(at));
                    let left_ms = total_ms.saturating_sub(elapsed_ms);
                    if left_ms == 0 {
                        // The host has exceeded its estimate, so the remaining time is unknown.
                        return;
                    }
                    passed_ms = elapsed_ms;
                    line.left_ms = Some(left_ms);
                }
                HostGroup::Done | HostGroup::Skipped | HostGroup::Failed | HostGroup::Other => {
                    continue;
                }
            }
            remaining.push(host);
        }

        if !remaining.is_empty() && !is_paused {
            situation.left = Some(forecast.estimate_remaining(remaining, passed_ms));
        }
    }
}

/// The maximum number of names listed; the rest are counted.
const NAMES_MAX: usize = 4;

/// Describes reasons; those with the same code share a line. `progress` gives the progress of a
/// wait of known duration, and is passed how many reasons are alike. `who` gives who can clear a
/// code.
fn group_waits(
    reasons: &[Reason],
    progress: impl Fn(&Reason, usize) -> Option<Progress>,
    who: impl Fn(Code) -> Responsible,
) -> Vec<Wait> {
    let mut waits: Vec<Wait> = Vec::new();
    // Each node that has gone down has its own start command, and each alarm its own evidence.
    let shares_line = |reason: &Reason, other: &Reason| {
        reason.code == other.code
            && (!code_policy(reason.code).is_alarm || reason.remedy == other.remedy)
            && (reason.code != Code::PossibleOutage || reason.evidence == other.evidence)
    };

    for (index, reason) in reasons.iter().enumerate() {
        if reasons.iter().take(index).any(|earlier| shares_line(earlier, reason)) {
            continue;
        }

        let alike: Vec<&Reason> =
            reasons.iter().filter(|other| shares_line(reason, other)).collect();
        let progress = progress(reason, alike.len());
        let text = progress.as_ref().and_then(|so_far| describe_timed_wait(reason, so_far));
        waits.push(Wait {
            code: reason.code,
            text: text.unwrap_or_else(|| join_alike(&alike)),
            progress,
            responsible: who(reason.code),
            remedy: reason.remedy.clone(),
        });
    }

    // Waits that need a person come first.
    waits.sort_by_key(|wait| wait.responsible == Responsible::Automatic);
    waits
}

/// Joins similar reasons into one line, without repeating what they share.
pub fn join_alike(alike: &[&Reason]) -> String {
    let Some((first, others)) = alike.split_first() else { return String::new() };
    if first.subject.is_empty() {
        return first.evidence.clone();
    }
    if others.iter().all(|other| other.evidence == first.evidence) {
        return format!("{}: {}", subject_list(alike), first.evidence);
    }

    let others: Vec<&Reason> =
        others.iter().copied().filter(|other| other.subject != first.subject).collect();
    if others.is_empty() {
        return format!("{}: {}", first.subject, first.evidence);
    }
    format!("{}: {} (also {})", first.subject, first.evidence, subject_list(&others))
}

fn subject_list(reasons: &[&Reason]) -> String {
    let mut names: Vec<&str> = reasons.iter().map(|reason| reason.subject.as_str()).collect();
    names.dedup();
    let omitted = names.len().saturating_sub(NAMES_MAX);
    names.truncate(NAMES_MAX);
    let suffix = if omitted > 0 { format!(" and {omitted} more") } else { String::new() };
    names.join(", ") + &suffix
}

/// Describes how much of a known duration has passed.
fn describe_timed_wait(reason: &Reason, progress: &Progress) -> Option<String> {
    let elapsed = format_time_progress(progress.done, progress.total);
    let host = &reason.subject;
    if reason.code == Code::NotCaughtUp {
        Some(format!("Waiting for a stable DolphinDB leader: {elapsed}"))
    } else if reason.code == Code::Soaking {
        Some(format!("Checking {host} after its restart: healthy for {elapsed}"))
    } else if reason.code == Code::StagingWatched {
        Some(format!("Watching {host} before the other hosts are prepared: {elapsed}"))
    } else {
        None
    }
}

/// Lists the commands that are accepted now, the most likely one first.
fn available_actions(state: &State, rollout: &Rollout, wall_ms: u64) -> Vec<OperatorAction> {
    let verbs = operator_actions::possible_actions(state, rollout);
    if verbs.is_empty() && rollout.has_open_loss() {
        let effect = "when you know what became of the rows: let maintenance continue".to_owned();
        return vec![OperatorAction {
            kind: ActionKind::AcknowledgeLoss,
            command: data_loss::acknowledge_command(&rollout.id),
            effect,
        }];
    }

    let is_lent = rollout.hosts.iter().any(HostRun::is_lent);
    let is_over = rollout.plan.kind().is_turn() && verbs.is_empty() && !is_lent;
    let is_blocked =
        verbs.is_empty() && crate::advice::dead_hosts::blocks_rollouts(state, &rollout.cluster);
    if rollout.state == RolloutState::Succeeded || is_over || is_blocked {
        return Vec::new();
    }

    let is_forgotten = state.lock_of(&rollout.id).is_some_and(|lock| lock.forgotten);
    if is_forgotten || is_lent || verbs.is_empty() {
        let (kind, effect) = if is_forgotten {
            (ActionKind::BreakLock, "break the lock: the new agent of its host does not know it")
        } else if is_lent {
            (ActionKind::EndTurn, "only if the tool is gone: wait for the nodes, and end the turn")
        } else if state.has_failed_hosts(&rollout.cluster) {
            (ActionKind::Repair, "repair the failed host")
        } else if operator_actions::has_failed_target(state, rollout)
            || crate::advice::rollback::has_failed(state, rollout)
        {
            (ActionKind::Start, "upgrade to a version with the fix")
        } else {
            (ActionKind::Start, "start again; finished hosts are skipped")
        };
        let action = |command| OperatorAction { kind, command, effect: effect.to_owned() };
        let commands = operator_actions::suggested_commands(state, rollout, wall_ms);
        return commands.into_iter().map(action).collect();
    }

    let to_action = |verb: RolloutAction| OperatorAction {
        kind: verb.kind(),
        command: verb.command(&rollout.id),
        effect: rollback::describe_effect(verb, rollout)
            .unwrap_or_else(|| describe_effect(state, verb, rollout)),
    };
    verbs.into_iter().map(to_action).collect()
}

/// Lists what an operator can vouch for, where a host has halted the rollout.
pub(super) fn vouch_actions(
    state: &State,
    view: &View,
    rollout: &Rollout,
    now_ms: u64,
) -> Vec<OperatorAction> {
    let is_halted = rollout.state == RolloutState::Halted;
    let run = rollout.current_host().filter(|run| is_halted && !operator_actions::is_busy(run));
    let Some(run) = run else { return Vec::new() };
    let action = |(fact, _): (VouchedFact, String)| OperatorAction {
        kind: ActionKind::Vouch,
        command: fact.vouch_command(&rollout.id, &run.host),
        effect: format!("continue, if you have checked it with `{}`", fact.check_script()),
    };
    vouching::unvouched_facts(state, view, rollout, now_ms).into_iter().map(action).collect()
}

fn is_version_suspect(rollout: &Rollout) -> bool {
    let is_verdict =
        |why: &Reason| code_policy(why.code).is_probe_result && !spares_version(rollout, why);
    rollout.plan.kind().replaces_software() && rollout.halt.reason.as_ref().is_some_and(is_verdict)
}

/// Says what `verb` would do to the rollout now.
fn describe_effect(state: &State, verb: RolloutAction, rollout: &Rollout) -> String {
    let run = rollout.current_host();
    let host = run.map(|run| run.host.as_str()).unwrap_or_default();
    let kind = rollout.plan.kind();
    match verb {
        RolloutAction::Watch => "see its progress".to_owned(),
        RolloutAction::Pause if run.is_some() => {
            format!("finish {host}, then stop until you resume")
        }
        RolloutAction::Pause => "start no host until you resume".to_owned(),
        RolloutAction::Resume if rollout.would_give_up_feeds() => {
            let names = describe_all_objects(rollout.pending_losses.keys());
            format!("accept the loss of what is still gone or silent, and continue: {names}")
        }
        RolloutAction::Resume if is_version_suspect(rollout) => {
            "continue, only if the version is not at fault".to_owned()
        }
        RolloutAction::Resume if rollout.state == RolloutState::Halted => {
            "check again, and continue".to_owned()
        }
        RolloutAction::Resume => "continue".to_owned(),
        RolloutAction::Retry => describe_retry(rollout, host),
        RolloutAction::Skip if kind.is_restart() => "leave the host out".to_owned(),
        RolloutAction::Skip if run.is_some() => {
            format!("leave {host} out; it keeps the old version")
        }
        RolloutAction::Skip => "leave the host out; it keeps the old version".to_owned(),
        RolloutAction::RollbackHost if kind.is_restart() => format!("start {host} again"),
        RolloutAction::RollbackHost => format!("bring {host} back to the old version"),
        RolloutAction::LeaveDown => {
            format!("end the rollout with {host} down, to repair it with another one")
        }
        RolloutAction::Abort if kind.is_turn() => {
            "end the turn when the cluster is healthy".to_owned()
        }
        RolloutAction::Abort => match run {
            Some(_) if kind.is_restart() => {
                format!("bring {host} up if it is down, then end the rollout")
            }
            Some(run) => describe_abort(run, rollout),
            None if state.has_failed_hosts(&rollout.cluster) => {
                "end the rollout; the failed host is not repaired".to_owned()
            }
            None => "end the rollout; it stops no further host".to_owned(),
        },
    }
}

/// Describes what a retry does to `host`, the current one.
fn describe_retry(rollout: &Rollout, host: &str) -> String {
    if rollout.plan.kind().is_turn() {
        return format!("probe {host} again");
    }
    if rollout.host_lacking_objects().is_some() {
        return format!("retry, and give up what is still missing on {host}");
    }
    if rollout.is_halted_by_startup_script() {
        return "retry, and accept that the startup script has failed".to_owned();
    }
    let Some(run) = rollout.current_host() else { return "prepare the host again".to_owned() };
    if rollout.plan.kind().is_restart() {
        format!("try {host} again")
    } else if operator_actions::is_on_old_version(run) {
        format!("upgrade {host} again from the beginning")
    } else if operator_actions::is_undo_impossible(run) {
        format!("finish the upgrade of {host}")
    } else {
        format!("try {host} again from where it failed")
    }
}

/// Describes what an abort does to the current host.
fn describe_abort(run: &HostRun, rollout: &Rollout) -> String {
    let host = &run.host;
    let target = &rollout.plan.target;
    let lacks_undo = rollout.plan.lacks_undo(host);
    let must_go_forward = operator_actions::may_have_started_new(run)
        || matches!(run.phase(), HostPhase::Working { step } if step.is_past_first_start());

    let needs_undo = match run.sequence() {
        Some(SequenceState::Up) => return format!("end the rollout; {host} stays on {target}"),
        Some(
            SequenceState::Running { .. } | SequenceState::Lent | SequenceState::Failed { .. },
        ) => true,
        Some(
            SequenceState::Refused { .. } | SequenceState::Undone { .. } | SequenceState::Closed,
        )
        | None => false,
    };

    if operator_actions::is_undo_impossible(run) {
        format!("bring {host} back, if its metadata is as in the backup again")
    } else if must_go_forward || (lacks_undo && run.may_be_down()) {
        format!("start {host} with {target}, then end the rollout")
    } else if lacks_undo {
        "end the rollout; it stops no further host".to_owned()
    } else if needs_undo {
        format!("bring {host} back to the old version, then end the rollout")
    } else {
        format!("end the rollout; {host} keeps the old version")
    }
}
