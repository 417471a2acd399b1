//! What the turn of another tool waits for, and how screens describe it.

use grayfin_types::{
    Code, Token,
    host_sequence::SequenceState,
    plan::MaintenanceTurn,
    reason::Reason,
    rollout::{HostPhase, RolloutState},
    rule::{check_rule, rule_enforced},
    step::Step,
    text::format_duration,
};

use crate::{
    advice::operator_actions::end_turn_command,
    state::{
        HostRun, Rollout, State,
        commands::{Cmd, TurnChange},
    },
    view::View,
};

/// A host is lent only this soon after a renewal. A waiting client renews four times a second.
pub const RENEWAL_FRESH_MS: u64 = 2_000;

/// A client that is silent for this long counts as gone. It outlasts a failover of the
/// coordinators.
pub const RENEWAL_TIMEOUT_MS: u64 = 30_000;

/// How a tool's process exited, as its parent saw it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ToolExit {
    /// It exited with this code, and no signal came.
    Code(u8),
    /// A signal reached it or its parent, whatever it did then.
    Signalled,
}

impl ToolExit {
    /// Returns whether this exit proves that the tool's work is over. What the tool began elsewhere
    /// outlives a signal or a lost connection.
    pub fn proves_completion(self) -> bool {
        let is_normal_exit = match self {
            // `timeout` and shells report a signal with these codes, and `ssh` a lost connection
            // with 255. 4 is Ansible's code for an unreachable host, and any script may
            // pass it on.
            Self::Signalled | Self::Code(4 | 124 | 129..) => false,
            Self::Code(_) => true,
        };
        check_rule("signal-proves-nothing", is_normal_exit)
    }
}

/// Returns a turn as its plan stores it. Cloned machines and containers can share a boot ID, which
/// then proves nothing.
pub(crate) fn planned_turn(view: &View, requested: &MaintenanceTurn) -> MaintenanceTurn {
    let is_local = |boot_id: &String| {
        view.hosts.keys().filter(|host| view.boot_id(host) == Some(boot_id)).eq([&requested.host])
    };
    MaintenanceTurn { boot_id: requested.boot_id.clone().filter(is_local), ..requested.clone() }
}

/// Returns whether the host of a turn is still to be lent.
pub(crate) const fn is_requested(run: &HostRun) -> bool {
    !run.is_disturbed() && !run.has_ended()
}

/// Returns the command that the coordinators issue about a turn before anything else.
pub(crate) fn decide_change(view: &View, rollout: &Rollout, now_ms: u64) -> Option<Cmd> {
    let turn = rollout.plan.turn.as_ref()?;
    let run = rollout.hosts.first()?;
    let boot_ids =
        run.lent_for_boot.as_deref().or(turn.boot_id.as_deref()).zip(view.boot_id(&turn.host));
    let is_ending = rollout.state == RolloutState::Aborting || rollout.state.is_final();
    let is_silent = silence_ms(view, rollout, now_ms) > RENEWAL_TIMEOUT_MS;

    let change = if run.handover().is_none() {
        TurnChange::Track
    } else if run.is_lent() && boot_ids.is_some_and(|(old, new)| old != new) {
        TurnChange::Rebooted
    } else if is_requested(run) && !is_ending && is_silent && rule_enforced("turn-needs-client") {
        TurnChange::Withdraw
    } else {
        return None;
    };
    Some(Cmd::Turn { rollout: rollout.id.clone(), change })
}

/// Returns how long the client of a turn has been silent. A new leader counts from when it first
/// saw the turn.
pub(crate) fn silence_ms(view: &View, rollout: &Rollout, now_ms: u64) -> u64 {
    let first_seen_ms = view.stages.get(&rollout.id).map(|stage| stage.at_ms);
    now_ms
        .saturating_sub(view.renewals.get(&rollout.id).copied().or(first_seen_ms).unwrap_or(now_ms))
}

/// Returns a reason if no client has renewed a turn both recently and since its token was
/// allocated. `None` for an upgrade.
pub(crate) fn unrenewed_reason(view: &View, rollout: &Rollout, now_ms: u64) -> Option<Reason> {
    let turn = rollout.plan.turn.as_ref()?;
    let allocated_ms = view.held.get(&rollout.id).map_or(0, |lock| lock.at_ms);
    let since_ms = allocated_ms.max(now_ms.saturating_sub(RENEWAL_FRESH_MS));
    let is_renewed = view.renewals.get(&rollout.id).is_some_and(|at_ms| *at_ms >= since_ms);
    (!check_rule("turn-needs-client", is_renewed)).then(|| {
        Reason::new(
            Code::TurnNotRenewed,
            turn.host.to_string(),
            "the `grayfin turn` that asked for it is silent",
            format!(
                "the turn is withdrawn after {} of silence",
                format_duration(RENEWAL_TIMEOUT_MS)
            ),
        )
    })
}

/// Returns the turn whose host is lent under this token, even if its lock was broken.
pub(crate) fn find_lent_turn(state: &State, token: Token) -> Option<&Rollout> {
    let is_lent = |run: &HostRun| run.is_lent() && run.token == Some(token);
    state.rollouts.values().find(|rollout| rollout.hosts.iter().any(is_lent))
}

/// Describes who has the turn, its state, and what ends it. Empty for an upgrade.
pub(crate) fn taken_reasons(view: &View, rollout: &Rollout, now_ms: u64) -> Vec<Reason> {
    let (Some(turn), Some(run)) = (&rollout.plan.turn, rollout.hosts.first()) else {
        return Vec::new();
    };
    let MaintenanceTurn { host, tool, .. } = turn;
    let by = &rollout.by;
    let id = &rollout.id;
    let end_command = end_turn_command(host);
    let reason = |code, evidence, remedy| Reason::new(code, host.to_string(), evidence, remedy);

    if !run.is_lent() {
        let status = headline(rollout.state, run.phase(), run.sequence());
        let evidence = format!("the turn of {by} for `{tool}` is not over: {status}");
        let remedy = format!("`grayfin explain {id}` says what it waits for");
        return vec![reason(Code::TurnTaken, evidence, remedy)];
    }

    let awaits_reboot = run.lent_for_boot.is_some();
    if awaits_reboot {
        let evidence = match &run.tool_failure {
            Some(failure) => format!(
                "`{tool}` has failed ({failure}), so the reboot that the turn of {by} waits for \
                 may never come"
            ),
            None => format!(
                "`{tool}` has exited, and the turn of {by} lasts until the host has rebooted"
            ),
        };
        let remedy = format!(
            "it ends when the host agent is back after the reboot; if no reboot comes: \
             `{end_command}`"
        );
        return vec![reason(Code::TurnTaken, evidence, remedy)];
    }

    let remedy =
        format!("when nothing of that command runs any more, on any machine: `{end_command}`");
    let mut reasons = Vec::new();
    if let Some(evidence) = silent_client_evidence(view, rollout, turn, now_ms) {
        reasons.push(reason(Code::TurnInDoubt, evidence, remedy.clone()));
    }

    let evidence = format!("{by} has its turn, for `{tool}`");
    let remedy = format!("it ends when that command exits; otherwise, {remedy}");
    reasons.push(reason(Code::TurnTaken, evidence, remedy));
    reasons
}

/// Describes a `grayfin turn` that has stopped renewing its turn; `None` if there is no such doubt.
fn silent_client_evidence(
    view: &View,
    rollout: &Rollout,
    turn: &MaintenanceTurn,
    now_ms: u64,
) -> Option<String> {
    let MaintenanceTurn { host, tool, .. } = turn;
    // A client that ran on the host is silent during a reboot. The new boot ID then ends the turn.
    let may_be_rebooting = turn.boot_id.is_some() && !view.is_connected(host);
    let is_silent =
        turn.renews && !may_be_rebooting && silence_ms(view, rollout, now_ms) > RENEWAL_TIMEOUT_MS;
    if !is_silent {
        return None;
    }

    let mut evidence = format!("`grayfin turn` is gone or cut off, and `{tool}` may still run");
    let boot_ids = rollout.plan.host_boot_id.as_deref().zip(view.boot_id(host));
    let has_rebooted = boot_ids.is_some_and(|(old, new)| old != new);
    if has_rebooted {
        evidence = format!("{evidence}; the host has rebooted since the turn was requested");
    }
    Some(evidence)
}

/// Describes what is happening now.
pub(crate) fn headline(
    state: RolloutState,
    phase: HostPhase,
    sequence: Option<&SequenceState>,
) -> String {
    match state {
        RolloutState::Staging | RolloutState::Running | RolloutState::Verifying => {
            describe_step(phase, sequence).to_owned()
        }
        RolloutState::Succeeded => "over, the nodes came up again".to_owned(),
        RolloutState::Paused | RolloutState::Halted | RolloutState::Aborting => {
            format!("{state}, {}", describe_step(phase, sequence))
        }
        RolloutState::Incomplete | RolloutState::Aborted | RolloutState::Failed => {
            state.to_string()
        }
    }
}

/// Describes the state of a turn's host.
pub(crate) const fn describe_step(
    phase: HostPhase,
    sequence: Option<&SequenceState>,
) -> &'static str {
    match (phase, sequence) {
        (_, Some(SequenceState::Lent)) => "the tool has the host",
        (HostPhase::Waiting | HostPhase::Staged, _) => "waiting until the host may go down",
        (HostPhase::Granting, _) => "getting the lock",
        (HostPhase::Working { step: Step::Join }, _) => "waiting for the nodes",
        (HostPhase::Working { .. }, _) => "checking before the host is lent",
        (HostPhase::Recovering | HostPhase::Closing, _) => "up, being checked",
        (HostPhase::Failed, Some(SequenceState::Failed { .. })) => "the nodes are not up",
        (HostPhase::Failed | HostPhase::Skipped, _) => "the host was not lent",
        (HostPhase::Done, _) => "done",
    }
}
