//! The canary: one writer at a time, never on the held host; every writer reads its own rows back.
//!
//! It writes at full rate only around the upgrade of a host. While the rollout is paused, halted or
//! postponed, the same writer continues at an idle rate; before the first host it then does not
//! write at all.

use grayfin_types::{
    CanaryState, DdbVersion, HostId, OrderNumber, RolloutId, Token,
    events::EventBody,
    plan::CanaryOrder,
    rollout::{CanaryStatus, RolloutState},
};

use crate::{
    advice::{data_loss, windows::is_postponed},
    apply::Applier,
    apply::data_loss::record_loss,
    decide::RolloutDecider,
    gates::{self, Gate, GatePhase},
    state::{
        CanaryPhase, OrderBody, OrderKind, ReadBackRound, Rollout, State, WriterStatus,
        commands::{CanaryReported, Cmd, Response},
        read_back::ReadBackPurpose,
    },
};

impl Rollout {
    /// Sums the canary's counters. `live` is the current writer's latest report.
    pub(crate) fn canary_status(&self, live: Option<&CanaryStatus>) -> CanaryStatus {
        let mut status = self.canary.total(live);
        let is_waiting = self.state == RolloutState::Paused || is_postponed(&self.waiting);
        if is_waiting && self.canary.phase == CanaryPhase::Idle && !self.has_judged_hosts() {
            status.state = CanaryState::Resting;
        }
        status
    }
}

/// Whether a report answers an open read-back of a finished rollout, with a result that still
/// counts.
fn is_late_answer(state: &State, rollout: &Rollout, report: &CanaryReported) -> bool {
    let check = rollout.canary.checks.get(&report.host);
    check.is_some_and(|it| it.result.is_none() && it.number == report.order)
        && (report.status.lost > 0 || rollout.has_unverified_rows())
        && !data_loss::is_superseded(state, rollout)
}

impl Applier<'_> {
    /// Starts the canary's writer on a host, or changes the rate of the one that runs there. `idle`
    /// selects the idle rate, whereas `CanaryPhase::Idle` means that no writer runs.
    pub(crate) fn canary_start(&mut self, id: &RolloutId, host: &HostId, idle: bool) -> Response {
        let is_locked = self.state.lock_in_force(host).is_some();
        let Some(rollout) = self.state.rollouts.get_mut(id).filter(|r| !r.state.is_final()) else {
            return Response::ignored("there is no such unfinished rollout");
        };
        if idle && rollout.state == RolloutState::Running && rollout.records_failures() {
            // The rollout waits for a window. As after a resume, the rows must be read back again.
            rollout.canary.purpose = ReadBackPurpose::None;
        }

        let is_writer = rollout.canary.phase == CanaryPhase::Writing { host: host.clone() };
        if is_writer && rollout.canary.idle != idle {
            rollout.canary.idle = idle;
            let body = OrderBody::Canary(CanaryOrder { idle, ..rollout.canary_writer() });
            if let Some(registration) = self.state.hosts.get_mut(host) {
                registration.push_order(
                    &rollout.cluster,
                    Token(0),
                    OrderKind::CanaryStart,
                    id,
                    body,
                );
            }
            return Response::Done;
        }

        if rollout.canary.phase != CanaryPhase::Idle || is_locked {
            return Response::ignored("the canary is not idle, or the host is held");
        }
        let Some(registration) =
            self.state.hosts.get_mut(host).filter(|e| e.stale_ledger.is_none())
        else {
            return Response::ignored("the host agent may not work");
        };

        rollout.canary.epoch = rollout.canary.epoch.saturating_add(1);
        rollout.canary.phase = CanaryPhase::Starting { host: host.clone() };
        rollout.canary.wrote.insert(host.clone());
        rollout.canary.idle = idle;
        // If a later writer cleared the table, the rows of this rollout would count as lost. In a
        // write outage a repair could not create it again, and its queries need it.
        let keeps_table = rollout.has_begun() || rollout.is_repairing();
        let is_drop_safe = rollout
            .plan
            .hosts
            .iter()
            .all(|it| it.from.as_ref().is_some_and(DdbVersion::can_drop_during_writes));
        let reset = rollout.canary.epoch == 1 && !keeps_table && is_drop_safe;
        let body = OrderBody::Canary(CanaryOrder { idle, reset, ..rollout.canary_writer() });
        registration.push_order(&rollout.cluster, Token(0), OrderKind::CanaryStart, id, body);
        self.emit_canary_event(id);
        Response::Done
    }

    pub(crate) fn canary_stop(&mut self, id: &RolloutId, end: bool) -> Response {
        let Some(rollout) = self.state.rollouts.get_mut(id).filter(|r| !r.state.is_final()) else {
            return Response::ignored("there is no such unfinished rollout");
        };

        match rollout.canary.phase.clone() {
            CanaryPhase::Starting { host } | CanaryPhase::Writing { host } => {
                let body = rollout.canary_order();
                if let Some(registration) = self.state.hosts.get_mut(&host) {
                    registration.push_order(
                        &rollout.cluster,
                        Token(0),
                        OrderKind::CanaryStop,
                        id,
                        body,
                    );
                }
                rollout.canary.phase = CanaryPhase::Stopping { host };
            }
            CanaryPhase::Idle if end => {
                rollout.canary.phase = CanaryPhase::Ended;
            }
            CanaryPhase::Off
            | CanaryPhase::Idle
            | CanaryPhase::Stopping { .. }
            | CanaryPhase::Ended => return Response::ignored("no writer runs"),
        }

        self.emit_canary_event(id);
        Response::Done
    }

    pub(crate) fn canary_give_up(&mut self, id: &RolloutId) -> Response {
        let Some(rollout) = self.state.rollouts.get_mut(id).filter(|r| !r.state.is_final()) else {
            return Response::ignored("there is no such unfinished rollout");
        };
        let Some(host) = rollout.canary.phase.host().cloned() else {
            return Response::ignored("no writer runs");
        };

        let is_stopping = matches!(rollout.canary.phase, CanaryPhase::Stopping { .. });
        rollout.canary.phase = CanaryPhase::Idle;
        if !is_stopping && let Some(registration) = self.state.hosts.get_mut(&host) {
            // When the host agent reconnects, its writer must not run concurrently with the next
            // one.
            let body = rollout.canary_order();
            registration.push_order(&rollout.cluster, Token(0), OrderKind::CanaryStop, id, body);
        }
        self.emit_canary_event(id);
        Response::Done
    }

    /// Begins a new round in which every host that has written canary rows reads them back.
    pub(crate) fn canary_check(&mut self, id: &RolloutId, purpose: &ReadBackPurpose) -> Response {
        let is_open = |it: &&mut Rollout| !it.state.is_final() || it.has_unverified_rows();
        let Some(rollout) = self.state.rollouts.get_mut(id).filter(is_open) else {
            return Response::ignored("there is no such unfinished rollout");
        };

        rollout.canary.rounds = rollout.canary.rounds.saturating_add(1);
        let mut previous_checks = std::mem::take(&mut rollout.canary.checks);
        purpose.clone_into(&mut rollout.canary.purpose);
        for host in rollout.canary.wrote.clone() {
            let Some(registration) = self.state.hosts.get_mut(&host) else { continue };
            // The response to an older check would be ignored.
            registration.drop_orders(&rollout.cluster, |order| {
                &order.rollout == id && order.kind == OrderKind::CanaryCheck
            });
            let body = rollout.canary_order();
            let number = registration.push_order(
                &rollout.cluster,
                Token(0),
                OrderKind::CanaryCheck,
                id,
                body,
            );
            let before =
                previous_checks.remove(&host).and_then(|check| check.result.or(check.before));
            rollout.canary.checks.insert(host, ReadBackRound { number, result: None, before });
        }
        Response::Done
    }

    /// Records a canary report: a read-back result, the answer to a stop, or a writer's status.
    pub(crate) fn canary_reported(&mut self, report: &CanaryReported) -> Response {
        let is_accepted = self.state.rollouts.get(&report.rollout).is_some_and(|rollout| {
            rollout.canary.wrote.contains(&report.host)
                && (!rollout.state.is_final() || is_late_answer(self.state, rollout, report))
        });
        let Some(rollout) = self.state.rollouts.get_mut(&report.rollout).filter(|_| is_accepted)
        else {
            return Response::ignored("this rollout has no such canary now");
        };

        let answered_check =
            rollout.canary.checks.get_mut(&report.host).filter(|c| c.number == report.order);
        if let Some(check) = answered_check {
            check.result = Some(report.status.clone());
            self.conclude_read_back(report);
            return Response::Done;
        }

        let answers_stop = self
            .state
            .hosts
            .get(&report.host)
            .and_then(|e| e.pending_order(&rollout.cluster, report.order))
            .is_some_and(|order| order.kind == OrderKind::CanaryStop);
        if answers_stop {
            if let Some(registration) = self.state.hosts.get_mut(&report.host) {
                registration.drop_orders(&rollout.cluster, |order| order.number == report.order);
            }
            if rollout.canary.phase == (CanaryPhase::Stopping { host: report.host.clone() }) {
                rollout.canary.phase = CanaryPhase::Idle;
            }
        } else if report.order != OrderNumber(0) {
            // The answer was resent in a new session. It may be a read-back result, which sums all
            // writers of a host and must not be stored as the status of one.
            return Response::ignored("this answer was heard before");
        }

        rollout.canary.table_vanished |= report.status.table_vanished;
        if let Err(ignored) = store_writer_status(&mut rollout.canary.writers, report) {
            return ignored;
        }

        self.emit_canary_event(&report.rollout);
        Response::Done
    }

    /// Follows up a read-back result that was just stored: records lost rows, drops the answered
    /// order, and emits an event once the round is complete.
    fn conclude_read_back(&mut self, report: &CanaryReported) {
        let Some(rollout) = self.state.rollouts.get_mut(&report.rollout) else { return };
        let had_loss = rollout.loss.is_some();
        record_loss(rollout);
        let is_late_loss = rollout.state.is_final() && !had_loss && rollout.loss.is_some();
        let cluster = rollout.cluster.clone();
        let is_round_done = rollout.canary.is_round_answered();

        if let Some(registration) = self.state.hosts.get_mut(&report.host) {
            registration.drop_orders(&cluster, |order| order.number == report.order);
        }
        if is_round_done {
            self.emit_canary_event(&report.rollout);
        }
        if is_late_loss {
            self.record_lost_rows(&report.rollout);
        }
    }

    fn emit_canary_event(&mut self, id: &RolloutId) {
        if let Some(rollout) = self.state.rollouts.get(id) {
            let canary = rollout.canary_status(None);
            self.emit(id, "coordinator", EventBody::Canary { canary });
        }
    }
}

/// Stores a report as its writer's status, unless a newer one is known.
fn store_writer_status(
    writers: &mut Vec<WriterStatus>,
    report: &CanaryReported,
) -> Result<(), Response> {
    let existing = writers.iter_mut().find(|w| w.epoch == report.epoch && w.host == report.host);
    match existing {
        // A transient report that was overtaken, for example by the response to a stop.
        Some(writer) if report.status.sent < writer.status.sent => {
            return Err(Response::ignored("a newer report of this writer is known"));
        }
        Some(writer) => writer.status = report.status.clone(),
        None => {
            let host = report.host.clone();
            let epoch = report.epoch;
            writers.push(WriterStatus { host, epoch, status: report.status.clone() });
            writers.sort_by_key(|w| w.epoch);
        }
    }
    Ok(())
}

/// How fast the canary writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CanaryRate {
    Full,
    Idle,
}

impl RolloutDecider<'_> {
    /// Keeps a writer running at the full rate, on a host that is neither held nor about to be.
    pub(crate) fn run_canary(&mut self, avoid: Option<&HostId>) {
        self.ensure_writer(avoid, CanaryRate::Full);
    }

    /// Slows the writer down while no host will begin soon. Before the first host it stops the
    /// writer, since there is nothing to prove.
    pub(crate) fn idle_canary(&mut self, avoid: Option<&HostId>) {
        if self.rollout.has_judged_hosts() {
            self.ensure_writer(avoid, CanaryRate::Idle);
        } else if let Some(host) = self.rollout.canary.phase.host() {
            let rollout = self.rollout.id.clone();
            if self.is_writer_lost(host) {
                self.commands.push(Cmd::CanaryGiveUp { rollout });
            } else if matches!(self.rollout.canary.phase, CanaryPhase::Writing { .. }) {
                self.commands.push(Cmd::CanaryStop { rollout, end: false });
            }
        }
    }

    /// For when no next host can be chosen. That is no reason to wake the canary, but maintenance
    /// windows still apply.
    pub(crate) fn maintain_canary(&mut self) {
        let canary = &self.rollout.canary;
        let is_resting = canary.phase == CanaryPhase::Idle && !self.rollout.has_judged_hosts();
        let findings = gates::evaluate_gates(
            [Gate::Window, Gate::FleetRollout],
            &self.gate_input(GatePhase::Grant, None),
        );
        if is_resting || canary.idle || is_postponed(&gates::failures(&findings)) {
            self.idle_canary(None);
        } else {
            self.run_canary(None);
        }
    }

    /// Changes the rate of a running writer. Never starts or moves one.
    pub(crate) fn set_canary_rate(&mut self, rate: CanaryRate) {
        let idle = rate == CanaryRate::Idle;
        if let CanaryPhase::Writing { host } = &self.rollout.canary.phase
            && self.rollout.canary.idle != idle
        {
            let rollout = self.rollout.id.clone();
            let host = host.clone();
            self.commands.push(Cmd::CanaryStart { rollout, host, idle });
        }
    }

    fn ensure_writer(&mut self, avoid: Option<&HostId>, rate: CanaryRate) {
        let rollout = self.rollout.id.clone();
        match &self.rollout.canary.phase {
            CanaryPhase::Off | CanaryPhase::Ended => {}
            CanaryPhase::Idle => {
                let may_start =
                    matches!(self.rollout.state, RolloutState::Running | RolloutState::Paused);
                if may_start && let Some(host) = self.choose_writer(avoid) {
                    let idle = rate == CanaryRate::Idle;
                    self.commands.push(Cmd::CanaryStart { rollout, host, idle });
                }
            }
            CanaryPhase::Writing { host } => {
                if self.is_writer_lost(host) {
                    self.commands.push(Cmd::CanaryGiveUp { rollout });
                } else if Some(host) == avoid || self.state.lock_in_force(host).is_some() {
                    self.commands.push(Cmd::CanaryStop { rollout, end: false });
                } else {
                    self.set_canary_rate(rate);
                }
            }
            CanaryPhase::Starting { host } | CanaryPhase::Stopping { host } => {
                if self.is_writer_lost(host) {
                    self.commands.push(Cmd::CanaryGiveUp { rollout });
                }
            }
        }
    }

    /// Drives the canary towards its end. Returns true once no writer runs.
    pub(crate) fn end_canary(&mut self) -> bool {
        let rollout = self.rollout.id.clone();
        match &self.rollout.canary.phase {
            CanaryPhase::Off | CanaryPhase::Ended => return true,
            CanaryPhase::Idle | CanaryPhase::Writing { .. } => {
                self.commands.push(Cmd::CanaryStop { rollout, end: true });
            }
            CanaryPhase::Starting { host } | CanaryPhase::Stopping { host } => {
                if self.is_writer_lost(host) {
                    self.commands.push(Cmd::CanaryGiveUp { rollout });
                } else if matches!(self.rollout.canary.phase, CanaryPhase::Starting { .. }) {
                    self.commands.push(Cmd::CanaryStop { rollout, end: true });
                }
            }
        }
        false
    }

    /// Chooses the host for the canary's writer. Prefers one that is done, since the writer then
    /// need not move again, and otherwise the one that is upgraded last.
    fn choose_writer(&self, avoid: Option<&HostId>) -> Option<HostId> {
        let is_eligible = |host: &HostId| {
            Some(host) != avoid
                && self.view.is_connected(host)
                && self.state.lock_in_force(host).is_none()
                && !self.rollout.canary.refused.contains_key(host)
                && self.state.hosts.get(host).is_some_and(|e| e.stale_ledger.is_none())
        };

        let hosts = &self.rollout.hosts;
        hosts
            .iter()
            .filter(|run| run.has_ended())
            .chain(hosts.iter().rev().filter(|run| !run.has_ended()))
            .map(|run| &run.host)
            .find(|host| is_eligible(host))
            .cloned()
    }

    /// Whether a writer has been silent for so long that another must take over. Its host agent is
    /// disconnected, is connected but silent, or will never get the order: one with a stale
    /// ledger gets no orders, and one that re-registered has lost the earlier ones.
    fn is_writer_lost(&self, host: &HostId) -> bool {
        let timeout_ms = self.rollout.plan.policy.fact_age_max_ms.saturating_mul(2);
        let phase = self.view.canary_phases.get(&self.rollout.id);
        let since_ms = phase.map_or(self.now_ms, |it| it.at_ms);
        let last_heard_ms = self
            .view
            .canaries
            .get(&self.rollout.id)
            .filter(|report| report.value.epoch == self.rollout.canary.epoch)
            .map_or(since_ms, |report| report.at_ms.max(since_ms));

        let registration = self.state.hosts.get(host);
        let is_stale = registration.is_none_or(|e| e.stale_ledger.is_some());
        // A host agent with a stale ledger may still report its writes, but cannot be ordered to
        // stop.
        let last_heard_ms = if is_stale { since_ms } else { last_heard_ms };

        let is_disconnected = self.view.hosts.get(host).is_none_or(|h| h.connection.is_none());
        let is_pending = |kind| {
            let cluster = &self.rollout.cluster;
            let id = &self.rollout.id;
            registration.is_some_and(|e| e.is_order_pending(cluster, id, kind))
        };
        let counts_silence = match self.rollout.canary.phase {
            CanaryPhase::Writing { .. } => true,
            CanaryPhase::Starting { .. } => !is_pending(OrderKind::CanaryStart),
            CanaryPhase::Stopping { .. } => !is_pending(OrderKind::CanaryStop),
            CanaryPhase::Off | CanaryPhase::Idle | CanaryPhase::Ended => false,
        };
        (is_disconnected || is_stale || counts_silence)
            && self.now_ms.saturating_sub(last_heard_ms) > timeout_ms
    }
}
