//! Closes the lock of a host that does not come up, so that another rollout can repair it (S3).
//!
//! The host stays disturbed (S1). Its agent has a mark of that, and promises nothing; the record
//! here follows that mark.

use grayfin_types::{
    ClusterId, Code, HostId, RolloutId, Token,
    host_sequence::{LeaveDownStatus, LeftDown, SequenceState},
    reason::{Observed, Reason},
    rollout::{HostPhase, LossAcknowledgement, RolloutState},
    text::truncate_foreign,
    ways_out::repair_command,
};

use crate::{
    apply::{
        Applier,
        absent_agents::agent_remedy,
        control::refuse_busy,
        failures::is_failed_start,
        lost_state::refuse_without_reason,
        operator_actions::{
            RolloutAction, Work, is_busy, locked_host, read_only_reason, start_agent_remedy,
        },
        temporary_settings::{is_up, would_fill_others},
    },
    state::{
        Failure, FailureCause, OrderBody, OrderEntry, OrderKind, Rollout, State,
        commands::{Control, ControlAction, OrderAnswered, Register, Response},
    },
    view::View,
};

/// Checks a request to leave a host down against the current facts. Closing the lock resumes
/// recovery even if the other hosts lack the disk space, so that risk needs consent.
pub fn review(
    state: &State,
    view: &View,
    rollout: &Rollout,
    accepts_disk_risk: bool,
    now_ms: u64,
) -> Result<ControlAction, Response> {
    let failed_run = locked_host(state, rollout)
        .filter(|run| matches!(run.sequence(), Some(SequenceState::Failed { .. })));
    let cluster = &rollout.cluster;
    let Some(host) = failed_run.map(|run| &run.host) else {
        return Ok(ControlAction::LeaveDown);
    };
    if !view.is_connected(host) || view.facts(host, cluster).is_none() {
        return Err(refuse_without_agent(host));
    }

    match disk_risk(state, view, cluster, host, now_ms) {
        None => Ok(ControlAction::LeaveDown),
        Some(_) if accepts_disk_risk => Ok(ControlAction::LeaveDownAtRisk),
        Some(risk) => {
            let command =
                format!("{} --accept-disk-risk", RolloutAction::LeaveDown.command(&rollout.id));
            let repair = repair_command(cluster);
            let why = format!("{risk}. `{repair}` starts the repair at once. By hand: `{command}`");
            Err(Response::refused(Code::LeaveDownRefused, why))
        }
    }
}

/// Says why leaving a host down needs consent, if it does.
pub(crate) fn disk_risk(
    state: &State,
    view: &View,
    cluster: &ClusterId,
    host: &HostId,
    now_ms: u64,
) -> Option<String> {
    let facts = view.clusters.get(cluster).and_then(|it| it.facts.as_ref());
    let may_copy = facts.is_none_or(|it| it.value.recovery_wait_ms != Observed::Known(0))
        && !is_up(view, cluster, host, now_ms);
    (may_copy && would_fill_others(state, view, cluster, host)).then(|| {
        format!(
            "recovery resumes until the repair begins, and the other hosts may lack the disk \
             space for the chunks of `{host}`"
        )
    })
}

/// The agent of a left-down host must take part.
pub fn review_acknowledgement(
    state: &State,
    view: &View,
    host: &HostId,
    only_cluster: Option<&ClusterId>,
) -> Option<Response> {
    let mut clusters =
        state.failures.keys().filter(|cluster| only_cluster.is_none_or(|it| it == *cluster));
    let cluster = clusters.find(|cluster| state.is_left_down(cluster, host))?;
    let why = acknowledgement_blocker(state, view, cluster, host)?;
    Some(Response::refused(why.code, format!("{}: {}", why.evidence, why.remedy)))
}

pub(crate) fn acknowledgement_blocker(
    state: &State,
    view: &View,
    cluster: &ClusterId,
    host: &HostId,
) -> Option<Reason> {
    if !state.is_left_down(cluster, host) {
        return None;
    }
    if view.is_connected(host) {
        return read_only_reason(state, cluster, host, Work::UnderLock);
    }
    let evidence = "its host agent is not connected";
    Some(Reason::new(Code::AgentMissing, host.as_str(), evidence, agent_remedy(state, view, host)))
}

fn refuse_without_agent(host: &HostId) -> Response {
    let why =
        format!("there is no news from the host agent of `{host}`: {}", start_agent_remedy(host));
    Response::refused(Code::AgentMissing, why)
}

fn refuse_read_only(state: &State, cluster: &ClusterId, host: &HostId) -> Option<Response> {
    let why = read_only_reason(state, cluster, host, Work::UnderLock)?;
    Some(Response::refused(why.code, format!("{}: {}", why.evidence, why.remedy)))
}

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
