//! The turn that another tool takes on a host (`grayfin turn`).
//!
//! It is a rollout of one host, with the same promises, lock and checks, in which nothing is staged
//! or upgraded: its plan has a `MaintenanceTurn`. When the host agent has its permit it *lends*
//! the host. Grayfin changes no setting meanwhile: a controller that may not restart nodes would
//! keep them down, and a tool that is gone keeps its turn for days.
//!
//! - A host is lent only while the client renews its request. Without renewals the request is
//!   withdrawn.
//! - A lent host is given back only on proof that the tool has exited, or on an operator's command;
//!   never on a timeout (S3). With `--reboots` the host must also have another boot ID than just
//!   before the tool began.
//! - A host agent does not know where the tool runs, and resumes automatically after each reboot.
//!   So the coordinators keep the host lent, whatever the agent reports.
//! - Afterwards the nodes come up and the cluster soaks, even in an abort. No timeout halts that:
//!   it only observes.
//!
//! The tool takes the whole machine, so every other cluster that the machine serves is probed and
//! checked as well.

use grayfin_types::{
    Code, RolloutId, Token,
    events::EventBody,
    host_sequence::SequenceState,
    rollout::{HostPhase, RolloutState},
    rule::rule_enforced,
    step::Step,
};

use crate::{
    advice::turns::is_requested,
    apply::Applier,
    state::{
        HostRun, LockStage, OrderBody, OrderKind, TurnHandover,
        commands::{Response, TurnChange, wrong_state},
    },
};

impl Applier<'_> {
    pub(crate) fn change_turn(&mut self, id: &RolloutId, change: TurnChange) -> Response {
        // The abort of a turn that has ended would drop the token of the next rollout.
        let is_unfinished = self.state_of(id).is_some_and(|state| !state.is_final());
        let Some(run) = self.turn_run_mut(id) else {
            return Response::ignored("there is no such rollout");
        };

        let (action, reason) = match change {
            TurnChange::Track => {
                run.on_tracked();
                return Response::Done;
            }
            TurnChange::Withdraw if is_unfinished && is_requested(run) => {
                ("abort", "nobody waits for the turn")
            }
            TurnChange::Rebooted if run.is_lent() && run.lent_for_boot.is_some() => {
                ("give back", "the command has exited, and the host has rebooted")
            }
            TurnChange::Rebooted if run.is_lent() => {
                ("give back", "the command ran on the host, and that has rebooted")
            }
            TurnChange::Withdraw | TurnChange::Rebooted => {
                return Response::ignored("the turn has moved on");
            }
        };

        let body = EventBody::Operator { action: action.to_owned(), reason: reason.to_owned() };
        self.emit(id, "coordinator", body);
        if change == TurnChange::Withdraw { self.abort(id) } else { self.give_back(id) }
    }

    /// Gives the host back after the tool has exited. Also for a lock that was broken meanwhile:
    /// nothing else lets its host agent continue. A turn that has halted since the host was
    /// lent resumes.
    pub(crate) fn give_back(&mut self, id: &RolloutId) -> Response {
        let is_halted = self.state_of(id) == Some(RolloutState::Halted);
        let is_locked = self.state.lock_of(id).is_some();
        let Some(run) = self.turn_run_mut(id) else {
            return wrong_state(format!("rollout `{id}` is not the turn of another tool"));
        };
        let should_resume = is_halted && run.handover().is_some() && run.is_disturbed();
        let Some(token) = run.token.filter(|_| run.is_lent() || should_resume) else {
            return wrong_state(format!("no tool has `{}` now", run.host));
        };

        let is_up = run.on_given_back(is_locked);
        let host = run.host.clone();
        if should_resume {
            self.continue_rollout(id);
        }
        if is_up {
            self.apply_sequence_state(id, &host, token, &SequenceState::Up);
        } else {
            self.order_join(id);
        }
        Response::Done
    }

    /// Records that the tool has exited, and keeps the host lent until it has left the boot
    /// `boot_id`.
    pub(crate) fn await_reboot(
        &mut self,
        id: &RolloutId,
        boot_id: &str,
        failure: &str,
    ) -> Response {
        let can_await = |run: &&mut HostRun| run.is_lent() && rule_enforced("turn-awaits-reboot");
        let Some(run) = self.turn_run_mut(id).filter(can_await) else { return self.give_back(id) };
        run.lent_for_boot = Some(boot_id.to_owned());
        run.tool_failure = (!failure.is_empty()).then(|| failure.to_owned());
        Response::Done
    }

    /// Handles a host agent's report in a turn. Returns true if nothing else follows from it.
    pub(crate) fn handle_turn_report(
        &mut self,
        id: &RolloutId,
        token: Token,
        state: &SequenceState,
    ) -> bool {
        // Only a granted lock counts (I12). In an old copy of the coordinators' state, the lock of
        // a lent host may still be waiting for promises.
        let lock = self.state.lock_of(id).filter(|lock| lock.stage != LockStage::Acquiring);
        let is_locked = lock.is_some_and(|lock| lock.token == token);
        let is_open = is_locked || self.state.broken.iter().any(|broken| broken.token == token);
        let Some(run) = self.turn_run_mut(id).filter(|run| is_open && run.token == Some(token))
        else {
            return false;
        };
        if run.phase() == HostPhase::Closing || *state == SequenceState::Closed {
            return false;
        }

        // `Up` or `Failed`, in the response to an order, may arrive before the report `Lent`.
        let follows_loan =
            matches!(state, SequenceState::Lent | SequenceState::Up | SequenceState::Failed { .. });
        if run.awaits_tool() && (run.is_lent() || follows_loan) {
            run.on_lent(*state == SequenceState::Up, is_locked);
            // A broken lock that counts as settled would be closed while the tool may still run
            // (S3).
            if let Some(broken) = self.state.broken.iter_mut().find(|it| it.token == token) {
                broken.settled = false;
            }
            return true;
        }

        let is_timeout = matches!(
            state,
            SequenceState::Failed { code: Code::JoinFailed | Code::StepTimeout, .. }
        );
        // `Lent` is an old report, or the order that gave the host back was dropped with a broken
        // lock.
        let needs_join =
            *state == SequenceState::Lent || (is_timeout && rule_enforced("turn-never-times-out"));
        if run.handover() != Some(TurnHandover::Returned) || !needs_join {
            return false;
        }

        run.record_sequence(&SequenceState::Running { step: Step::Join });
        run.on_given_back(is_locked);
        self.order_join(id);
        true
    }

    /// Orders the host agent to wait for its nodes. One that is already waiting refuses, which is
    /// harmless.
    fn order_join(&mut self, id: &RolloutId) {
        let Some(rollout) = self.state.rollouts.get(id) else { return };
        let Some((run, token)) = rollout.hosts.first().and_then(|run| Some((run, run.token?)))
        else {
            return;
        };
        // A host that was readmitted or declared dead has no lock to work under (I8).
        let is_open = self.state.knows_lock(&run.host, token);
        if let Some(registration) = self.state.hosts.get_mut(&run.host).filter(|_| is_open) {
            registration.push_order(
                &rollout.cluster,
                token,
                OrderKind::Retry,
                id,
                OrderBody::Nothing,
            );
        }
    }

    fn turn_run_mut(&mut self, id: &RolloutId) -> Option<&mut HostRun> {
        let rollout = self.state.rollouts.get_mut(id)?;
        let host = rollout.plan.turn.as_ref()?.host.clone();
        rollout.host_mut(&host)
    }
}
