//! Recovery from lost state: dead hosts, broken locks, and missing or stale ledgers (S8).

use std::collections::BTreeMap;

use grayfin_types::{
    Code, HostId, LedgerId, OrderNumber, RolloutId, Token,
    events::EventBody,
    host_sequence::SequenceState,
    lost_state::Readmit,
    reason::Reason,
    rollout::RolloutState,
    rule::{check_rule, rule_enforced},
    text::quoted,
};

use crate::{
    advice::{lost_state::refuse_without_reason, operator_actions, refusals},
    apply::{Applier, control::bring_up_order},
    state::{
        BrokenLock, CanaryPhase, DeadHostRecord, JoinRecord, LockStage, NodesByCluster, OrderBody,
        OrderKind, Readmission, StagingProgress,
        commands::{Control, ControlAction, Register, Response, wrong_state},
    },
};

impl Applier<'_> {
    /// Records an operator's attestation that a host's state is proven. The host's agent applies it
    /// at its next hello, and resumes once it has confirmed that.
    pub(crate) fn readmit(
        &mut self,
        control: &Control,
        host: &HostId,
        ledger: &LedgerId,
        fenced_up_to: Token,
        closes: Option<Token>,
    ) -> Response {
        if let Some(refusal) = refuse_without_reason(control) {
            return refusal;
        }
        let Some(registration) = self.state.hosts.get(host).filter(|e| e.declared_dead.is_none())
        else {
            let why = format!("no host agent `{host}` is enrolled");
            return Response::refused(Code::NoSuchObject, why);
        };
        if let Some(lock) = self.state.lock_in_force(host) {
            return Response::refused(
                Code::LockOpen,
                format!(
                    "`{host}` is locked; break its lock first: `{}`",
                    operator_actions::break_command(self.state, lock)
                ),
            );
        }
        let is_stale = registration.stale_ledger.is_some();
        let has_foreign_lock = closes.is_some_and(|token| !self.state.knows_lock(host, token));
        if !is_stale && !has_foreign_lock {
            return wrong_state(format!("`{host}` needs no readmission: its ledger is the newest"));
        }

        // The agent will refuse a token that is still pending.
        self.drop_all_pending(host);
        self.state.broken.retain(|broken| &broken.host != host);
        let fenced_up_to = fenced_up_to.max(self.highest_floor(host));
        let Some(registration) = self.state.hosts.get_mut(host) else { return Response::Done };
        let mut orders = BTreeMap::new();
        for (cluster, outbox) in &mut registration.outboxes {
            // Keep only the orders that need no lock, and note the number just before the next one.
            outbox.pending.retain(|order| order.token == Token(0));
            let next =
                outbox.pending.first().map_or_else(|| outbox.last.next(), |order| order.number);
            orders.insert(cluster.clone(), OrderNumber(next.0.saturating_sub(1)));
        }

        let readmit = Readmit {
            act_id: control.request_id.clone(),
            fenced_up_to,
            closes,
            orders,
            forget: is_stale,
        };
        registration.readmission = Some(Readmission { ledger: ledger.clone(), readmit });
        self.refresh_promises();
        self.emit_readmitted(control, host, fenced_up_to, closes);
        Response::Done
    }

    fn emit_readmitted(
        &mut self,
        control: &Control,
        host: &HostId,
        floor: Token,
        closes: Option<Token>,
    ) {
        let suffix = closes.map(|token| format!(", lock {token} closed")).unwrap_or_default();
        let reason = format!("`{host}` with token floor {floor}{suffix}: {}", control.reason);
        let action = control.action.label().to_owned();
        self.broadcast_action(&control.by, &EventBody::Operator { action, reason });
    }

    /// Handles a host agent's hello: if the agent has applied its readmission, it is trusted again
    /// from here on.
    pub(crate) fn accept_readmission(&mut self, hello: &Register) {
        let Some(registration) = self.state.hosts.get_mut(&hello.host) else { return };
        let Some(claims) = &hello.ledger else { return };
        let readmission = registration.readmission.take_if(|pending| {
            pending.ledger == hello.ledger_id
                && claims.readmitted.as_ref() == Some(&pending.readmit.act_id)
        });
        let Some(readmission) = readmission else { return };

        if readmission.readmit.is_proven() {
            registration.last_own_token =
                registration.last_own_token.max(readmission.readmit.fenced_up_to);
        }
        let is_ledger_replaced = readmission.readmit.forget;
        if !is_ledger_replaced {
            return;
        }

        registration.ledger_id = hello.ledger_id.clone();
        registration.ledger_head = None;
        registration.ledger_position = hello.ledger_position;
        registration.committed_position = hello.ledger_position;
        self.restage(&hello.host);
    }

    /// What a stale ledger reported about staging, or would have reported, does not count; nor does
    /// an order that was meant for it.
    pub(crate) fn restage(&mut self, host: &HostId) {
        let Some(registration) = self.state.hosts.get_mut(host) else { return };
        for rollout in self.state.rollouts.values().filter(|r| !r.state.is_final()) {
            let id = &rollout.id;
            let cluster = &rollout.cluster;
            let is_staging =
                rollout.host(host).is_some_and(|run| run.staging == StagingProgress::Ordered);
            if is_staging && !registration.is_order_pending(cluster, id, OrderKind::Stage) {
                registration.push_order(cluster, Token(0), OrderKind::Stage, id, OrderBody::Plan);
            }
        }
    }

    /// Returns the largest token that was allocated, or that any other host agent is known to
    /// refuse.
    pub(crate) fn highest_floor(&self, host: &HostId) -> Token {
        let peer_floors =
            self.state.hosts.values().filter(|e| &e.host != host).map(|e| e.fenced_up_to);
        let witnessed = self.state.witnessed.get(host).map_or(Token(0), |witness| witness.token);
        peer_floors.max().unwrap_or_default().max(self.state.last_token).max(witnessed)
    }
}

// What an operator does about a host that nobody can bring up any more: break its lock, or declare
// the host dead (S2, S3).

impl Applier<'_> {
    /// Breaks a lock: the rollout fails, but the lock stays open on its host (S3).
    pub(crate) fn break_lock(
        &mut self,
        id: &RolloutId,
        token: Token,
        control: &Control,
    ) -> Response {
        if let Some(refusal) = refuse_without_reason(control) {
            return refusal;
        }
        let Some(lock) = self.state.lock_of(id) else {
            return wrong_state(format!("rollout `{id}` has no lock"));
        };
        if !check_rule("break-names-token", lock.token == token) {
            return Response::refused(
                Code::TokenStale,
                refusals::wrong_lock_token(lock.token, token),
            );
        }

        let host = lock.host.clone();
        let stage = lock.stage;
        if stage == LockStage::Acquiring {
            self.drop_pending(id);
        } else {
            self.move_to_broken(id, &host, token);
        }

        let body = EventBody::Operator {
            action: control.action.label().to_owned(),
            reason: format!("token {token} of `{host}`: {}", control.reason),
        };
        self.emit_action(id, &control.by, body);

        let why = Reason::new(
            Code::LockBroken,
            host.to_string(),
            format!(
                "`{}` broke the lock with fencing token {token}: {}",
                control.by,
                quoted(&control.reason)
            ),
            refusals::promise_is_missing(&host, id, token),
        );
        if let Some(rollout) = self.state.rollouts.get_mut(id) {
            rollout.halt.reason = Some(why);
        }
        self.set_state(id, RolloutState::Failed);
        Response::Done
    }

    fn move_to_broken(&mut self, id: &RolloutId, host: &HostId, token: Token) {
        let Some(rollout) = self.state.rollouts.get_mut(id) else { return };
        let cluster = rollout.cluster.clone();
        let settled = matches!(
            rollout.host(host).and_then(|run| run.sequence()),
            Some(SequenceState::Up | SequenceState::Refused { .. } | SequenceState::Undone { .. })
        );
        if let Some(run) = rollout.host_mut(host) {
            run.on_lock_broken();
        }

        self.state.locks.remove(&cluster);
        if let Some(registration) = self.state.hosts.get_mut(host) {
            registration.drop_orders(&cluster, |order| order.token == token);
        }
        let rollout = id.clone();
        let host = host.clone();
        self.state.broken.push(BrokenLock { token, host, cluster, rollout, settled });
    }

    /// Orders the failed host of a broken lock to come up, by an undo where that is possible. The
    /// order stops no node. Returns `None` if the rollout has no such host.
    pub(crate) fn bring_up_broken(
        &mut self,
        id: &RolloutId,
        action: &ControlAction,
    ) -> Option<Response> {
        let broken = self.state.broken.iter().find(|b| &b.rollout == id && !b.settled)?.clone();
        let (kind, body) = bring_up_order(self.state.rollouts.get(id)?.host(&broken.host)?, action);
        let registration = self.state.hosts.get_mut(&broken.host)?;
        if !registration.is_order_pending(&broken.cluster, id, kind) {
            // The operator's latest command wins.
            registration.drop_orders(&broken.cluster, |order| {
                order.token == broken.token
                    && matches!(
                        order.kind,
                        OrderKind::Abort | OrderKind::Retry | OrderKind::LeaveDown
                    )
            });
            registration.push_order(&broken.cluster, broken.token, kind, id, body);
        }
        Some(Response::Done)
    }

    /// If the agent of a broken lock's host does not have the token open, it was never ordered to
    /// run and has nothing to bring up: the token may be closed. The host agent verifies that
    /// again.
    pub(crate) fn settle_unopened(&mut self, token: Token) {
        if let Some(broken) = self.state.broken.iter_mut().find(|b| b.token == token) {
            broken.settled = true;
        }
    }

    /// Records an operator's attestation that a host is permanently powered off. Its promise is no
    /// longer required, and its agent must re-register with a certificate of a higher generation.
    pub(crate) fn declare_dead(
        &mut self,
        control: &Control,
        host: &HostId,
        token: Token,
        nodes: &NodesByCluster,
    ) -> Response {
        if let Some(refusal) = refuse_without_reason(control) {
            return refusal;
        }

        // A host that was removed has no lock, and nobody asks it for a promise. Only its nodes are
        // left.
        let was_removed =
            self.state.hosts.get(host).is_none() && self.state.joining.hosts.contains_key(host);
        if was_removed && !nodes.is_empty() {
            self.remember_dead_nodes(host, nodes);
            let action = control.action.label().to_owned();
            let reason = control.reason.clone();
            self.broadcast_action(&control.by, &EventBody::Operator { action, reason });
            return Response::Done;
        }

        let Some(registration) = self.state.hosts.get(host) else {
            return Response::refused(Code::NoSuchObject, refusals::no_such_host(host));
        };
        if let Some(declaration) = &registration.declared_dead {
            return wrong_state(format!("`{}` declared `{host}` dead already", declaration.by));
        }
        if let Some(lock) = self.state.lock_in_force(host)
            && rule_enforced("attested-host-not-held")
        {
            return Response::refused(
                Code::LockOpen,
                format!(
                    "`{host}` is locked; break its lock first: `{}`",
                    operator_actions::break_command(self.state, lock)
                ),
            );
        }

        let known_tokens = operator_actions::known_tokens(self.state, host);
        if !check_rule("attestation-names-token", known_tokens.contains(&token)) {
            let tokens: Vec<String> = known_tokens.iter().map(ToString::to_string).collect();
            return Response::refused(
                Code::TokenStale,
                refusals::wrong_cluster_token(tokens.join(" or "), token),
            );
        }

        self.mark_dead(host, control);
        self.remember_dead_nodes(host, nodes);
        self.clear_failed_host(host);
        Response::Done
    }

    /// A plan may never have named them, and plans are not kept for ever.
    fn remember_dead_nodes(&mut self, host: &HostId, nodes: &NodesByCluster) {
        let Some(generation) = self.state.generation_of(host).filter(|_| !nodes.is_empty()) else {
            return;
        };
        let entry = self.state.joining.hosts.entry(host.clone());
        entry
            .or_insert_with(|| JoinRecord { generation, ..JoinRecord::default() })
            .dead_nodes
            .clone_from(nodes);
    }

    fn mark_dead(&mut self, host: &HostId, control: &Control) {
        // A pending token for this host will never be used.
        self.drop_all_pending(host);
        let Some(registration) = self.state.hosts.get_mut(host) else { return };
        let by = control.by.clone();
        let reason = control.reason.clone();
        registration.declared_dead = Some(DeadHostRecord { by, reason, at_ms: self.at_ms });
        for outbox in registration.outboxes.values_mut() {
            outbox.pending.clear();
        }
        self.state.broken.retain(|b| &b.host != host);
        self.refresh_promises();

        let affected_rollouts: Vec<RolloutId> = self
            .state
            .unfinished_rollouts()
            .filter(|r| r.host(host).is_some())
            .map(|r| r.id.clone())
            .collect();
        for id in affected_rollouts {
            self.remove_canary_writer(&id, host);
            self.emit_host_gone(&id, host);
        }
    }

    /// The canary's rows that a dead host wrote stay counted as acknowledged, but nobody can
    /// read its journal: they are not waited for.
    fn remove_canary_writer(&mut self, id: &RolloutId, host: &HostId) {
        let Some(rollout) = self.state.rollouts.get_mut(id) else { return };
        let canary = &mut rollout.canary;
        canary.wrote.remove(host);
        canary.checks.remove(host);
        if canary.phase.host() == Some(host) {
            canary.phase = CanaryPhase::Idle;
        }
    }

    /// Records in a rollout's log who declared a host dead, and why.
    pub(crate) fn emit_host_gone(&mut self, id: &RolloutId, host: &HostId) {
        let declaration = self.state.hosts.get(host).and_then(|e| e.declared_dead.clone());
        let Some(DeadHostRecord { by, reason, .. }) = declaration else { return };
        let reason = format!("`{host}` is powered off: {reason}");
        let action = "attest-powered-off".to_owned();
        self.emit(id, &by, EventBody::Operator { action, reason });
    }
}
