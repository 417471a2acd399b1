//! Closes the lock of a host that does not come up, so that another rollout can repair it (S3).
//!
//! The host stays disturbed (S1). Its agent has a mark of that, and promises nothing; the record
//! here follows that mark.

use grayfin_types::{
    Code, HostId, RolloutId, Token,
    host_sequence::{LeaveDownStatus, LeftDown, SequenceState},
    rollout::{HostPhase, LossAcknowledgement, RolloutState},
    text::truncate_foreign,
};

use crate::{
    advice::{
        control::refuse_busy,
        left_down::refuse_read_only,
        lost_state::refuse_without_reason,
        operator_actions::{is_busy, locked_host},
    },
    apply::{Applier, failures::is_failed_start},
    state::{
        Failure, FailureCause, OrderBody, OrderEntry, OrderKind,
        commands::{Control, ControlAction, OrderAnswered, Register, Response},
    },
};

impl Applier<'_> {
    /// Aborts a rollout without bringing its failed host up. Returns `None` if no host is down:
    /// the caller then does a plain abort.
    pub(crate) fn leave_down(&mut self, control: &Control) -> Option<Response> {
        if let Some(refusal) = refuse_without_reason(control) {
            return Some(refusal);
        }
        let id = &control.rollout;
        let rollout = self.state.rollouts.get(&control.rollout)?;
        if rollout.plan.kind().is_turn() {
            return Some(Response::refused(
                Code::LeaveDownRefused,
                "a turn ends only when its nodes are up",
            ));
        }

        let run =
            locked_host(self.state, rollout).filter(|run| run.phase() != HostPhase::Granting)?;
        let cluster = rollout.cluster.clone();
        let host = run.host.clone();
        let token = run.token?;
        if let Some(refusal) = refuse_read_only(self.state, &cluster, &host) {
            return Some(refusal);
        }

        let is_ordered =
            self.state.hosts.get(&host)?.is_order_pending(&cluster, id, OrderKind::LeaveDown);
        if is_ordered
            || is_busy(run)
            || matches!(run.sequence(), Some(SequenceState::Running { .. }))
        {
            return Some(refuse_busy(&host));
        }

        let SequenceState::Failed { step, .. } = *run.sequence()? else { return None };
        let is_broken = rollout.state.is_final();
        let by = control.by.clone();
        let reason = control.reason.clone();
        let at_ms = self.at_ms;
        let run = self.run_mut(id, &host)?;
        run.leave_down = Some(LeaveDownStatus::Ordered);
        if control.action == ControlAction::LeaveDownAtRisk {
            run.disk_risk = Some(LossAcknowledgement { by, reason, at_ms });
        }
        if !is_broken {
            run.on_ordered(step);
            self.set_state(id, RolloutState::Aborting);
            self.set_waiting(id, Vec::new());
        }

        self.state.hosts.get_mut(&host)?.push_order(
            &cluster,
            token,
            OrderKind::LeaveDown,
            id,
            OrderBody::Nothing,
        );
        self.emit_control_event(control);
        Some(Response::Done)
    }

    pub(crate) fn leave_down_answered(&mut self, order: &OrderEntry, answer: &OrderAnswered) {
        if let Some(run) = self.run_mut(&order.rollout, &answer.host).filter(|_| !answer.accepted) {
            run.on_leave_down_refused(&answer.why);
        }
        self.work_answered(order, answer);
    }

    /// Called before a sequence's state is applied. A failure refuses a pending order to leave the
    /// host down. A lock that closes with the host up clears the left-down mark of an earlier lock.
    pub(crate) fn update_left_down(
        &mut self,
        id: &RolloutId,
        host: &HostId,
        token: Token,
        sequence: &SequenceState,
    ) {
        let Some(rollout) =
            self.state.rollouts.get_mut(id).filter(|it| it.plan.kind().controls_nodes())
        else {
            return;
        };
        let record =
            self.state.failures.get_mut(&rollout.cluster).and_then(|it| it.hosts.get_mut(host));
        let Some(run) = rollout.host_mut(host).filter(|run| run.token == Some(token)) else {
            return;
        };

        if let SequenceState::Failed { message, .. } = sequence {
            run.on_leave_down_refused(message);
        }
        let is_closed_while_up =
            *sequence == SequenceState::Closed && run.sequence() == Some(&SequenceState::Up);
        if let Some(record) = record
            && is_closed_while_up
        {
            record.left_down.take_if(|earlier| *earlier < token);
        }
    }

    /// Restored coordinators learn of a left-down host from its hello.
    pub(crate) fn adopt_left_down(&mut self, hello: &Register) {
        if self.state.hosts.get(&hello.host).is_some_and(|it| it.stale_ledger.is_none()) {
            for mark in hello.ledger.iter().flat_map(|claims| &claims.left_down) {
                self.record_left_down(&hello.host, mark);
            }
        }
    }

    /// Records a host as failed and left down, from its host agent's `mark` alone. The rollout may
    /// be unknown, or an older coordinator may have run it without recording the failure.
    pub(crate) fn record_left_down(&mut self, host: &HostId, mark: &LeftDown) {
        let SequenceState::Failed { step, code, message, .. } = &mark.failure else { return };
        let is_known = self
            .state
            .failed_host(&mark.cluster, host)
            .is_some_and(|it| it.left_down >= Some(mark.token));
        // A repaired host still reports its mark between the end of its soak and its lock's close.
        let is_repaired = self
            .state
            .active_rollout(&mark.cluster)
            .and_then(|it| it.host(host))
            .is_some_and(|run| run.soaked && run.token > Some(mark.token));
        let is_member =
            self.state.hosts.get(host).is_some_and(|it| {
                it.declared_dead.is_none() && it.clusters.contains(&mark.cluster)
            });
        if is_known || is_repaired || !is_member {
            return;
        }

        // An isolation is no further failure.
        let hosts = self.state.failures.get_mut(&mark.cluster).map(|it| &mut it.hosts);
        if let Some(record) =
            hosts.and_then(|it| it.get_mut(host)).filter(|_| *code == Code::HostLeftDown)
        {
            record.nodes.extend(mark.nodes.iter().cloned());
            record.left_down = Some(mark.token);
            return;
        }

        let failure = Failure {
            rollout: mark.rollout.clone(),
            host: host.clone(),
            version: mark.target.clone(),
            at_ms: self.at_ms,
            code: *code,
            node: None,
            evidence: truncate_foreign(message).into_owned(),
            cause: FailureCause::of(*code),
            spares_host: false,
        };

        let blames_version = mark.is_upgrade && is_failed_start(*step, *code);
        let record = self.insert_failure(&mark.cluster, failure, blames_version);
        record.nodes = mark.nodes.iter().cloned().collect();
        record.left_down = Some(mark.token);
    }

    pub(crate) fn release_left_down(
        &mut self,
        id: &RolloutId,
        host: &HostId,
        token: Token,
        mark: &LeftDown,
    ) {
        let is_in_force = self.is_lock_in_force(id, host, token);
        let at_ms = self.at_ms;
        let is_open =
            is_in_force || self.state.broken.iter().any(|it| it.token == token && it.host == *host);
        if !is_open || !matches!(mark.failure, SequenceState::Failed { .. }) {
            return;
        }

        self.release_lock(id, host, token);
        // The release may have queued the host again and dropped its token, but it must stay
        // failed.
        if let Some(run) = self.run_mut(id, host) {
            run.token = Some(token);
            run.on_left_down(&mark.failure, at_ms);
        }
        if is_in_force {
            // The rollout is not aborting yet if the state was restored from before the request.
            self.abort(id);
        }
    }

    /// A host that is left down stays failed until its agent has dropped the mark.
    pub(crate) fn acknowledgement_answered(&mut self, answer: &OrderAnswered) {
        let record = self.state.failed_host(&answer.cluster, &answer.host);
        if answer.accepted && record.is_some_and(|it| it.left_down == Some(answer.token)) {
            self.remove_failed_host(&answer.cluster, &answer.host);
        }
    }
}
