//! Applies operators' commands to a rollout.

use grayfin_types::{
    Code, HostId, RolloutId, Token,
    events::EventBody,
    events::HostSkip,
    host_sequence::SequenceState,
    reason::Reason,
    rollout::{HostPhase, RolloutState},
    step::Step,
    text::Attribution,
    vouch::Vouch,
    ways_out::repair_command,
};

use crate::{
    advice::refusals,
    advice::{
        control::{no_such_rollout, refuse_busy, refuse_up, state_label},
        data_loss,
        operator_actions::{self, Work},
    },
    apply::{Applier, locks::is_untrusted},
    state::{
        CloseAs, HostRun, LockStage, OrderBody, OrderKind, Rollout, StagingProgress,
        commands::{Control, ControlAction, Response, wrong_state},
        read_back::ReadBackPurpose,
    },
};

impl Applier<'_> {
    pub(crate) fn apply_control(&mut self, control: &Control) -> Response {
        if let ControlAction::AttestPoweredOff { host, token, nodes } = &control.action {
            return self.declare_dead(control, host, *token, nodes);
        }
        if let ControlAction::AcknowledgeHost { host, cluster, clears_version } = &control.action {
            return self.acknowledge_host(control, host, cluster.as_ref(), *clears_version);
        }
        if let ControlAction::MuteHost { host, cluster } = &control.action {
            return self.mute_host(control, host, cluster.as_ref());
        }
        if let ControlAction::Readmit { host, ledger, fenced_up_to, closes } = &control.action {
            return self.readmit(control, host, ledger, *fenced_up_to, *closes);
        }

        let id = &control.rollout;
        // The next two actions also apply to a rollout that has ended, which is refused below.
        if control.action == ControlAction::AcknowledgeLoss && self.state.rollouts.contains_key(id)
        {
            return self.acknowledge_loss(control);
        }
        if matches!(control.action, ControlAction::LeaveDown | ControlAction::LeaveDownAtRisk)
            && let Some(response) = self.leave_down(control)
        {
            return response;
        }

        let Some(rollout) = self.state.rollouts.get(id) else { return no_such_rollout(id) };
        let is_turn = rollout.plan.kind().is_turn();
        // A turn whose lock was broken has ended, but its host must still be given back.
        let ends_turn =
            matches!(control.action, ControlAction::GiveBack | ControlAction::AwaitReboot { .. });
        if rollout.state.is_final() && !ends_turn {
            let refusal = self.ended_refusal(id, rollout);
            if matches!(control.action, ControlAction::Abort | ControlAction::Retry)
                && let Some(response) = self.bring_up_broken(id, &control.action)
            {
                return response;
            }
            return refusal;
        }
        self.control_rollout(control, is_turn)
    }

    /// Applies an action to a rollout that still takes it, and emits its event if it is done.
    fn control_rollout(&mut self, control: &Control, is_turn: bool) -> Response {
        let id = &control.rollout;

        let response = match &control.action {
            ControlAction::Pause => self.pause(id),
            ControlAction::Resume => self.resume(id),
            ControlAction::EndPause => self.end_pause(id),
            ControlAction::Abort | ControlAction::LeaveDown | ControlAction::LeaveDownAtRisk => {
                self.refuse_abort(id).unwrap_or_else(|| self.abort(id))
            }
            ControlAction::Retry => self.retry(id),
            ControlAction::GiveBack => self.give_back(id),
            ControlAction::AwaitReboot { boot_id } => {
                self.await_reboot(id, boot_id, &control.reason)
            }
            ControlAction::Skip { .. } | ControlAction::RollbackHost if is_turn => {
                wrong_state(refusals::turn_has_no_action(id))
            }
            ControlAction::Skip { host } => self.skip(id, host.as_ref(), control),
            ControlAction::RollbackHost => self.rollback_host(id),
            ControlAction::AcceptFailures { reason } => {
                return self.accept_failures(control, reason);
            }
            ControlAction::BreakLock { token } => return self.break_lock(id, *token, control),
            ControlAction::Vouch { host, vouches, resume } => {
                return self.vouch_and_continue(control, host, vouches, *resume);
            }
            // `apply_control` handles these actions.
            ControlAction::AttestPoweredOff { .. }
            | ControlAction::Readmit { .. }
            | ControlAction::AcknowledgeHost { .. }
            | ControlAction::MuteHost { .. }
            | ControlAction::AcknowledgeLoss => Response::Done,
        };
        if response == Response::Done {
            self.emit_control_event(control);
        }
        response
    }

    /// The refusal of an action on a rollout that has ended. It says what to do instead.
    fn ended_refusal(&self, id: &RolloutId, rollout: &Rollout) -> Response {
        let final_state = rollout.state;
        let next_rollout_remedy = self.next_rollout_remedy(rollout);
        let loss_remedy = data_loss::unacknowledged(rollout).map(|why| why.remedy);
        let remedy = if self.state.broken.iter().any(|broken| &broken.rollout == id) {
            "Grayfin closes its broken lock automatically when the host and its agent are back"
        } else if let Some(loss_remedy) = &loss_remedy {
            loss_remedy
        } else if rollout.plan.kind().is_turn() {
            refusals::TAKE_ANOTHER_TURN
        } else {
            &next_rollout_remedy
        };
        wrong_state(format!("rollout `{id}` has ended ({final_state}): {remedy}"))
    }

    /// Says which rollout should follow one that has ended: a repair, a fix, or the same again.
    fn next_rollout_remedy(&self, rollout: &Rollout) -> String {
        let fix_or_repeat =
            operator_actions::fix_remedy(self.state, rollout).unwrap_or_else(|| {
                format!(
                    "`{}` begins another one and skips the hosts that are done",
                    operator_actions::next_request(self.state, rollout).start_command()
                )
            });
        if self.state.has_failed_hosts(&rollout.cluster) {
            format!("`{}`", repair_command(&rollout.cluster))
        } else {
            fix_or_repeat
        }
    }

    pub(crate) fn emit_control_event(&mut self, control: &Control) {
        let action = control.action.label().to_owned();
        let body = EventBody::Operator { action, reason: control.reason.clone() };
        self.emit_action(&control.rollout, &control.by, body);
    }

    /// Records the vouches, then retries a halted rollout or, with `resume`, resumes a paused one.
    /// In this order, the host agent has the vouches before it retries.
    fn vouch_and_continue(
        &mut self,
        control: &Control,
        host: &HostId,
        vouches: &[Vouch],
        resume: bool,
    ) -> Response {
        let id = &control.rollout;
        let Some(rollout) = self.state.rollouts.get(id).filter(|it| it.host(host).is_some()) else {
            let why = format!("`{host}` is not part of rollout `{id}`");
            return Response::refused(Code::NoSuchObject, why);
        };
        let state = rollout.state;
        let busy_run = rollout.current_host().filter(|run| operator_actions::is_busy(run));
        if let Some(run) = busy_run
            && state == RolloutState::Halted
        {
            return refuse_busy(&run.host);
        }

        for vouch in vouches {
            self.record_vouch(id, host, vouch);
        }

        let action = if resume { ControlAction::Resume } else { ControlAction::Retry };
        let response = match state {
            RolloutState::Halted => self.retry(id),
            RolloutState::Paused if resume => self.resume(id),
            RolloutState::Paused
            | RolloutState::Staging
            | RolloutState::Running
            | RolloutState::Aborting
            | RolloutState::Verifying
            | RolloutState::Succeeded
            | RolloutState::Incomplete
            | RolloutState::Aborted
            | RolloutState::Failed => return Response::Done,
        };
        self.emit_control_event(&Control { action, ..control.clone() });
        response
    }

    fn pause(&mut self, id: &RolloutId) -> Response {
        match self.state_of(id) {
            Some(RolloutState::Staging | RolloutState::Running | RolloutState::Paused) => {
                self.set_state(id, RolloutState::Paused);
                Response::Done
            }
            other => wrong_state(format!(
                "only a running rollout can be paused; this one is {}",
                state_label(other)
            )),
        }
    }

    fn resume(&mut self, id: &RolloutId) -> Response {
        if let Some(rollout) = self.state.rollouts.get_mut(id).filter(|it| it.awaits_feeds()) {
            // The soak has passed, and is not repeated. A later loss gets its own ten minutes.
            rollout.wait_clocks = None;
            self.accept_pending_losses(id);
            return Response::Done;
        }

        if self.state_of(id) != Some(RolloutState::Halted) {
            return self.end_pause(id);
        }
        match self.locked_host_sequence(id) {
            // The locked host is up, or no host is locked.
            Some(Some(SequenceState::Up)) | None => self.retry(id),
            Some(_) => wrong_state(refusals::failed_host_is_open(id)),
        }
    }

    fn end_pause(&mut self, id: &RolloutId) -> Response {
        match self.state_of(id) {
            Some(RolloutState::Paused) => {
                self.continue_rollout(id);
                Response::Done
            }
            other => wrong_state(format!("the rollout is not paused but {}", state_label(other))),
        }
    }

    /// Continues after a pause or a halt.
    pub(crate) fn continue_rollout(&mut self, id: &RolloutId) {
        self.accept_pending_losses(id);
        let Some(rollout) = self.state.rollouts.get_mut(id) else { return };
        // An operator accepts only what the halt was for. Exits during a halt with another cause
        // stay, and halt the rollout again.
        if rollout.halt.reason.as_ref().is_some_and(|why| why.code == Code::NodeExited) {
            rollout.exits.clear();
        }
        if rollout.halt.reason.as_ref().is_some_and(|why| why.code == Code::OldNodeFails) {
            let old_nodes = rollout.probes_after.iter().flat_map(|probes| &probes.old);
            let failing = old_nodes.filter(|(_, probes)| probes.failing().is_some());
            rollout.accepted_old_nodes.extend(failing.map(|(alias, _)| alias.clone()));
        }

        rollout.canary.refused.clear();
        // Rows may have been lost during the pause or halt, so they are read back again (S11).
        rollout.canary.checks.clear();
        rollout.canary.purpose = ReadBackPurpose::None;
        for run in &mut rollout.hosts {
            if run.is_current() {
                run.attempt = run.attempt.saturating_add(1);
            }
        }

        let next_state =
            if rollout.all_staged() { RolloutState::Running } else { RolloutState::Staging };
        self.set_waiting(id, Vec::new());
        self.set_state(id, next_state);
    }

    fn retry(&mut self, id: &RolloutId) -> Response {
        let Some(rollout) = self.state.rollouts.get_mut(id) else {
            return no_such_rollout(id);
        };
        if rollout.state != RolloutState::Halted {
            return wrong_state(format!("nothing failed: the rollout is {}", rollout.state));
        }
        if let Some(run) =
            rollout.hosts.iter().find(|run| run.is_current() && operator_actions::is_busy(run))
        {
            return refuse_busy(&run.host);
        }

        let cluster = rollout.cluster.clone();
        let lock = self.state.locks.get(&cluster).filter(|it| it.stage == LockStage::Held);
        if lock.is_some_and(|lock| lock.restored_since) {
            // A restore of the coordinators' state ends the rollout: only bring this host up.
            return self.begin_abort(id, &ControlAction::Retry);
        }

        let lock = lock.map(|it| (it.host.clone(), it.token));
        for run in &mut rollout.hosts {
            if matches!(run.staging, StagingProgress::Failed { .. }) && !run.has_ended() {
                run.staging = StagingProgress::Ordered;
                if let Some(registration) = self.state.hosts.get_mut(&run.host) {
                    registration.push_order(
                        &cluster,
                        Token(0),
                        OrderKind::Stage,
                        id,
                        OrderBody::Plan,
                    );
                }
            }
        }

        if let Some((host, token)) = lock
            && let Some(run) = rollout.host_mut(&host)
            && run.phase() == HostPhase::Failed
        {
            run.on_retried(failed_step(run.sequence()), operator_actions::is_on_old_version(run));
            if let Some(registration) = self.state.hosts.get_mut(&host) {
                registration.push_order(&cluster, token, OrderKind::Retry, id, OrderBody::Plan);
            }
        }

        self.continue_rollout(id);
        Response::Done
    }

    /// An abort would leave a host without an undo down. After a halt it is accepted: the nodes may
    /// run again.
    fn refuse_abort(&self, id: &RolloutId) -> Option<Response> {
        let rollout = self.state.rollouts.get(id)?;
        let run = operator_actions::host_without_undo(rollout)?;
        let host = &run.host;
        matches!(rollout.state, RolloutState::Running | RolloutState::Paused).then(|| {
            let why = refusals::host_has_no_undo(host, id);
            Response::refused(Code::WrongState, why)
        })
    }

    pub(crate) fn abort(&mut self, id: &RolloutId) -> Response {
        self.begin_abort(id, &ControlAction::Abort)
    }

    /// Starts aborting a rollout. It ends once its locked host is up.
    fn begin_abort(&mut self, id: &RolloutId, action: &ControlAction) -> Response {
        if self.state_of(id) == Some(RolloutState::Aborting) {
            return Response::Done;
        }

        self.drop_pending(id);
        self.set_state(id, RolloutState::Aborting);
        self.set_waiting(id, Vec::new());

        let lock = self.state.lock_of(id).filter(|it| it.stage == LockStage::Held);
        let Some((host, token)) = lock.map(|it| (it.host.clone(), it.token)) else {
            return Response::Done;
        };
        let is_host_untrusted = is_untrusted(self.state, &host);
        let Some(rollout) = self.state.rollouts.get_mut(id) else { return Response::Done };
        let cluster = rollout.cluster.clone();
        let Some(run) = rollout.host_mut(&host) else { return Response::Done };

        match run.sequence() {
            Some(SequenceState::Up) if run.must_soak() && !is_host_untrusted => {}
            Some(
                SequenceState::Up
                | SequenceState::Refused { .. }
                | SequenceState::Undone { .. }
                | SequenceState::Closed,
            ) if !is_host_untrusted => self.order_close(id, &host, CloseAs::Aborted),
            // The host may be down, so order it up. That includes a host whose agent is untrusted,
            // whatever it last reported: the order waits until that agent may take orders again.
            None | Some(_) => {
                let (kind, body) = bring_up_order(run, action);
                run.on_ordered(failed_step(run.sequence()));
                if let Some(registration) = self.state.hosts.get_mut(&host) {
                    registration.push_order(&cluster, token, kind, id, body);
                }
            }
        }
        Response::Done
    }

    fn skip(
        &mut self,
        id: &RolloutId,
        requested_host: Option<&HostId>,
        control: &Control,
    ) -> Response {
        let Some(rollout) = self.state.rollouts.get_mut(id) else {
            return no_such_rollout(id);
        };
        if rollout.state == RolloutState::Aborting || rollout.state == RolloutState::Verifying {
            return wrong_state(format!(
                "the rollout is {}: there is no host to leave out",
                rollout.state
            ));
        }

        let Some(host) = requested_host.or_else(|| default_host_to_skip(rollout)).cloned() else {
            return wrong_state(
                "no host failed: name the one to leave out with `--host`".to_owned(),
            );
        };
        // Leaving out a host that owes a soak would let the next one stop without it (S7). Only a
        // dead host can never pass it.
        let is_alive = self.state.hosts.get(&host).is_some_and(|it| it.declared_dead.is_none());
        if is_alive && rollout.unsoaked_hosts().any(|run| run.host == host) {
            return refuse_up(id, &host);
        }

        let reason = HostSkip::of_operator(Attribution {
            by: control.by.clone(),
            reason: control.reason.clone(),
        });
        let cluster = rollout.cluster.clone();
        let read_only_reason = if is_untrusted(self.state, &host) {
            operator_actions::read_only_reason(self.state, &cluster, &host, Work::UnderLock)
        } else {
            None
        };
        self.skip_by_phase(id, &host, reason, read_only_reason)
    }

    /// Leaves a host out if its phase shows that it is untouched or undone, and refuses otherwise.
    fn skip_by_phase(
        &mut self,
        id: &RolloutId,
        host: &HostId,
        reason: HostSkip,
        read_only_reason: Option<Reason>,
    ) -> Response {
        let rollout = self.state.rollouts.get_mut(id);
        let Some(run) = rollout.and_then(|rollout| rollout.host_mut(host)) else {
            return Response::refused(
                Code::NoSuchObject,
                format!("`{host}` is not part of rollout `{id}`"),
            );
        };

        let is_refused_or_undone = matches!(
            run.sequence(),
            Some(SequenceState::Refused { .. } | SequenceState::Undone { .. })
        );
        match run.phase() {
            HostPhase::Waiting | HostPhase::Staged => self.mark_skipped(id, host, reason),
            HostPhase::Granting => {
                self.drop_pending(id);
                self.mark_skipped(id, host, reason);
            }
            HostPhase::Failed if read_only_reason.is_some() => {
                let why = read_only_reason.map(|why| format!("{}: {}", why.evidence, why.remedy));
                return Response::refused(Code::StaleLedger, why.unwrap_or_default());
            }
            HostPhase::Failed if is_refused_or_undone => {
                self.order_close(id, host, CloseAs::Skipped { reason });
                self.continue_rollout(id);
            }
            HostPhase::Recovering | HostPhase::Closing => return refuse_up(id, host),
            HostPhase::Failed | HostPhase::Working { .. } => {
                return wrong_state(refusals::skipped_host_may_be_down(host, id));
            }
            HostPhase::Done | HostPhase::Skipped => {
                return wrong_state(format!("`{host}` is done or left out already"));
            }
        }
        Response::Done
    }

    fn mark_skipped(&mut self, id: &RolloutId, host: &HostId, reason: HostSkip) {
        let Some(rollout) = self.state.rollouts.get_mut(id) else { return };
        let cluster = rollout.cluster.clone();
        let has_failed_staging =
            |run: &HostRun| matches!(run.staging, StagingProgress::Failed { .. });
        let mut caused_halt = false;
        if let Some(run) = rollout.host_mut(host) {
            run.on_left_out();
            caused_halt = has_failed_staging(run);
        }
        let has_other_failure =
            rollout.hosts.iter().any(|run| !run.has_ended() && has_failed_staging(run));
        let is_halted = rollout.state == RolloutState::Halted;

        if let Some(registration) = self.state.hosts.get_mut(host) {
            registration.drop_orders(&cluster, |order| {
                &order.rollout == id && order.kind == OrderKind::Stage
            });
        }
        self.emit(id, "coordinator", EventBody::Skipped { host: host.clone(), reason });

        // Skipping a host does not clear a halt with another cause.
        let was_only_cause = caused_halt && !has_other_failure;
        if is_halted && was_only_cause && self.state.lock_of(id).is_none() {
            self.continue_rollout(id);
        }
        self.finish_staging_if_done(id);
    }

    fn rollback_host(&mut self, id: &RolloutId) -> Response {
        if self.state_of(id) != Some(RolloutState::Halted) {
            return wrong_state(
                "no host failed: only one that did can roll back to the old version".to_owned(),
            );
        }
        let lock = self.state.lock_of(id).filter(|it| it.stage == LockStage::Held);
        let Some((host, token)) = lock.map(|it| (it.host.clone(), it.token)) else {
            return wrong_state("no host is locked, so none can roll back".to_owned());
        };
        let Some(rollout) = self.state.rollouts.get_mut(id) else {
            return no_such_rollout(id);
        };

        let cluster = rollout.cluster.clone();
        let advice = rollout
            .host(&host)
            .map(|run| operator_actions::fix_forward_advice(rollout, run).join("; "))
            .unwrap_or_default();
        let is_restart = rollout.plan.kind().is_restart();
        let is_rollback = rollout.plan.kind().is_rollback();
        let Some(run) = rollout.host_mut(&host) else { return no_such_rollout(id) };
        if operator_actions::is_busy(run) {
            return refuse_busy(&host);
        }

        let step = match run.sequence() {
            Some(SequenceState::Failed { step, first_start: false, .. }) => *step,
            Some(_) if is_rollback => {
                return wrong_state(refusals::nothing_to_undo(&host, id));
            }
            Some(_) if is_restart => {
                return wrong_state(refusals::restart_has_no_rollback(id));
            }
            Some(SequenceState::Failed { .. } | SequenceState::Up) => {
                let command = repair_command(&cluster);
                let why = format!(
                    "the upgrade of `{host}` cannot be undone: the new version may have \
                     started there, and it rewrites the metadata. `{command}` offers the ways \
                     out, for a patch also a rollback; {advice}"
                );
                return Response::refused(Code::UndoImpossible, why);
            }
            Some(SequenceState::Refused { .. } | SequenceState::Undone { .. }) => {
                return wrong_state(format!("`{host}` runs the old version already"));
            }
            Some(SequenceState::Running { .. } | SequenceState::Lent | SequenceState::Closed)
            | None => {
                return refuse_busy(&host);
            }
        };

        run.on_ordered(step);
        if let Some(registration) = self.state.hosts.get_mut(&host) {
            registration.push_order(&cluster, token, OrderKind::Undo, id, OrderBody::Nothing);
        }
        Response::Done
    }

    pub(crate) fn state_of(&self, id: &RolloutId) -> Option<RolloutState> {
        self.state.rollouts.get(id).map(|r| r.state)
    }

    /// The held host's sequence state; `None` if no lock is in force.
    fn locked_host_sequence(&self, id: &RolloutId) -> Option<Option<SequenceState>> {
        let lock = self.state.lock_of(id).filter(|it| it.stage != LockStage::Acquiring)?;
        let run = self.state.rollouts.get(id)?.host(&lock.host)?;
        Some(run.sequence().cloned())
    }
}

/// The host to skip if the operator names none: the current one, or one whose staging has failed.
fn default_host_to_skip(rollout: &Rollout) -> Option<&HostId> {
    let has_failed_staging = |run: &&HostRun| matches!(run.staging, StagingProgress::Failed { .. });
    let run = rollout.current_host().or_else(|| rollout.hosts.iter().find(has_failed_staging))?;
    Some(&run.host)
}

/// The order that brings up a host whose rollout is ending or has ended. An abort rolls back if the
/// new version was not started, even after an operator has made rollback possible again. Only a
/// retry continues without a rollback.
pub(crate) fn bring_up_order(run: &HostRun, action: &ControlAction) -> (OrderKind, OrderBody) {
    if matches!(action, ControlAction::Retry) && operator_actions::has_failed_before_start(run) {
        (OrderKind::Retry, OrderBody::Plan)
    } else {
        (OrderKind::Abort, OrderBody::Nothing)
    }
}

/// Returns the step at which a sequence stands or failed.
fn failed_step(sequence: Option<&SequenceState>) -> Step {
    match sequence {
        Some(
            SequenceState::Running { step }
            | SequenceState::Refused { step, .. }
            | SequenceState::Undone { step, .. }
            | SequenceState::Failed { step, .. },
        ) => *step,
        Some(SequenceState::Lent) => Step::Stop,
        Some(SequenceState::Up | SequenceState::Closed) | None => Step::Guard,
    }
}
