//! State changes for a host agent's hello, and for its response to an order.

use std::collections::BTreeMap;

use grayfin_types::{
    ClusterId, Code, HostId, Incarnation, OrderNumber, RolloutId, Term, Token,
    events::EventBody,
    host_sequence::SequenceState,
    lost_state::Readmit,
    reason::Reason,
    rollout::HostPhase,
    rule::{check_rule, rule_enforced, test_breaks_rule},
    step::Step,
    text::quoted,
    ways_out::halt_remedy,
};

use crate::{
    advice::operator_actions::{self, Work},
    advice::refusals,
    apply::{
        Applier,
        locks::{self, is_untrusted},
    },
    state::{
        CanaryPhase, Lease, LockStage, OrderEntry, OrderKind, Readmission, Registration, Witness,
        commands::{OrderAnswered, Register, Response},
    },
};

impl Applier<'_> {
    pub(crate) fn found_group(&mut self, group: &str, incarnation: Incarnation) -> Response {
        if !self.state.group.is_empty() && incarnation <= self.state.incarnation {
            return Response::ignored("the group has a name");
        }
        if self.state.lacks_origin() {
            return Response::ignored("the group was founded before this log began");
        }
        group.clone_into(&mut self.state.group);
        self.state.incarnation = incarnation;
        Response::Done
    }

    pub(crate) fn record_lease(&mut self, coordinator: u64, term: Term) -> Response {
        if self.state.lease.as_ref().is_some_and(|lease| lease.term >= term) {
            return Response::ignored("a newer lease is known");
        }
        self.state.lease = Some(Lease { coordinator, term });
        for rollout in self.unfinished_ids() {
            self.emit(&rollout, "coordinator", EventBody::Lease { coordinator, term: term.0 });
        }
        Response::Done
    }

    /// Handles a host agent's hello: creates or updates the host's registration, and checks whether
    /// its ledger is stale.
    pub(crate) fn register(&mut self, hello: &Register) -> Response {
        let refusal = self.refuse_superseded(hello).or_else(|| self.refuse_registration(hello));
        if let Some(refusal) = refusal {
            return refusal;
        }

        self.record_witnesses(hello);
        self.detect_rewind(hello);
        hello.clusters.iter().for_each(|cluster| self.detach_upgrade_record(cluster));
        let existing = self.state.hosts.get(&hello.host);
        // This scans every host's floor, so it is done only for a new registration.
        let is_new = existing.is_none_or(|registration| hello.generation > registration.generation);
        let floor = if is_new { self.highest_floor(&hello.host) } else { Token(0) };
        let witness = self.state.witnessed.get(&hello.host).cloned();
        if self.state.hosts.get(&hello.host).is_some_and(|e| hello.generation > e.generation) {
            self.mark_forgotten_locks(hello);
        }

        self.update_registration(hello, floor);
        // Before the ledger is judged, or a readmitted one would be found stale again.
        self.accept_readmission(hello);
        if is_new {
            self.restage(&hello.host);
        }

        let Some(registration) = self.state.hosts.get_mut(&hello.host) else {
            return Response::ignored("the host is not enrolled");
        };
        record_hello_ledger(registration, hello, witness.as_ref());

        let is_for_ledger = |r: &&Readmission| r.ledger == hello.ledger_id;
        let response = Response::Registered {
            stale_ledger: registration.stale_ledger.clone(),
            committed_position: registration.committed_position,
            readmit: registration
                .readmission
                .as_ref()
                .filter(is_for_ledger)
                .map(|r| r.readmit.clone()),
        };
        self.adopt_left_down(hello);
        // A pending lock needs the promise of a new host too, but ignores one that it does not
        // list.
        self.refresh_promises();
        response
    }

    /// Creates the host's registration, or replaces it for a newer certificate, and sets its
    /// clusters.
    fn update_registration(&mut self, hello: &Register, floor: Token) {
        let hosts = &mut self.state.hosts;
        let registration = hosts.get_or_register(&hello.host, || {
            let join_record = self.state.joining.hosts.get(&hello.host);
            let allocated = join_record.map(|it| it.allocated).unwrap_or_default();
            Registration { allocated, ..new_registration(hello, floor, BTreeMap::new()) }
        });
        registration.clusters.clone_from(&hello.clusters);
        if hello.generation > registration.generation {
            // An operator issued a new certificate: the host is registered anew, its ledger too.
            let outboxes = std::mem::take(&mut registration.outboxes);
            // Other host agents still report their promises for its earlier locks. Without this
            // token, those would make the host read-only (S8).
            let allocated = registration.allocated;
            let last_own_token = registration.last_own_token;
            let last_orders =
                outboxes.iter().map(|(cluster, outbox)| (cluster.clone(), outbox.last)).collect();
            *registration = Registration {
                outboxes,
                allocated,
                last_own_token,
                ..new_registration(hello, floor, last_orders)
            };
            for outbox in registration.outboxes.values_mut() {
                // The pending orders were meant for the old ledger.
                outbox.pending.clear();
            }
        }
    }

    /// Marks the locks of a host that was re-registered meanwhile: its new ledger does not know
    /// them, so only an operator can end them.
    fn mark_forgotten_locks(&mut self, hello: &Register) {
        let open_token = hello.ledger.as_ref().and_then(|claims| claims.open_lock);
        for lock in self.state.locks.values_mut().filter(|lock| lock.host == hello.host) {
            lock.forgotten = lock.stage != LockStage::Acquiring && open_token != Some(lock.token);
        }
    }

    /// Records the fencing tokens that a host agent has promised for other hosts, and rechecks
    /// those hosts. Promises from a stale ledger count too.
    fn record_witnesses(&mut self, hello: &Register) {
        let Some(claims) = &hello.ledger else { return };
        for (host, token) in claims.promised_for.iter().filter(|(host, _)| **host != hello.host) {
            let witness = Witness { token: *token, by: hello.host.clone() };
            let recorded =
                self.state.witnessed.entry(host.clone()).or_insert_with(|| witness.clone());
            if recorded.token < witness.token {
                *recorded = witness;
            }
            if let Some(registration) = self.state.hosts.get_mut(host)
                && registration.stale_ledger.is_none()
            {
                registration.stale_ledger = unaccounted_token(registration, Some(&*recorded));
            }
        }
    }

    fn refuse_registration(&self, hello: &Register) -> Option<Response> {
        let host = &hello.host;
        let registration = self.state.hosts.get(host)?;
        if hello.generation < registration.generation {
            let (presented, current) = (hello.generation, registration.generation);
            return Some(Response::refused(
                Code::BadIdentity,
                format!(
                    "this certificate of `{host}` has generation {presented}, and one with \
                     {current} was issued since: use the newer one"
                ),
            ));
        }

        if let Some(declaration) = &registration.declared_dead
            && hello.generation == registration.generation
        {
            return Some(Response::refused(
                Code::StaleLedger,
                format!(
                    "`{}` declared `{host}` dead ({}): `grayfin-agent join --replace` takes it in \
                     again, with a certificate of generation {}",
                    declaration.by,
                    quoted(&declaration.reason),
                    registration.generation.next()
                ),
            ));
        }

        // The ledger's mark may have moved since the proof was requested. Comparing the two would
        // make an intact ledger look stale.
        let proof = hello.ledger.as_ref().and_then(|claims| claims.proof.as_ref());
        if let (Some(proof), Some(mark)) = (proof, &registration.ledger_head)
            && hello.generation == registration.generation
            && proof.position != mark.position
        {
            return Some(Response::ignored("more was heard of its ledger meanwhile: hello again"));
        }

        // The host's ledger may have an open lock that these coordinators do not know.
        let has_open_lock = hello.ledger.as_ref().is_some_and(|claims| claims.open_lock.is_some());
        if registration.clusters != hello.clusters && (has_open_lock || self.is_locked(host)) {
            return Some(Response::refused(
                Code::LockOpen,
                format!(
                    "the agent.toml of `{host}` names other clusters than before, and a lock \
                     covers the host: restore the file, and change it when the lock is closed"
                ),
            ));
        }
        None
    }

    fn is_locked(&self, host: &HostId) -> bool {
        self.state.lock_in_force(host).is_some()
            || self.state.broken.iter().any(|b| &b.host == host)
    }

    /// Updates the locks that are still being requested to match the registered hosts.
    pub(crate) fn refresh_promises(&mut self) {
        let mut updates: BTreeMap<ClusterId, _> = BTreeMap::new();
        let pending_locks =
            self.state.locks.iter().filter(|(_, lock)| lock.stage == LockStage::Acquiring);
        for (cluster, lock) in pending_locks {
            let covers = locks::covered_clusters(self.state, &lock.host, cluster);
            let required = locks::required_promises(self.state, &lock.host, &covers);
            updates.insert(cluster.clone(), (covers, required));
        }
        for (cluster, (covers, required)) in updates {
            if let Some(lock) = self.state.locks.get_mut(&cluster) {
                lock.covers = covers;
                locks::sync_promises(lock, required);
            }
        }
    }
}

/// Records whether the ledger in a hello is stale. If it is not, takes over what the hello reports.
fn record_hello_ledger(
    registration: &mut Registration,
    hello: &Register,
    witness: Option<&Witness>,
) {
    // `own` is the largest token that the ledger accounts for. Take the current ledger's.
    registration.last_own_token =
        hello.ledger.as_ref().map_or(registration.last_own_token, |claims| claims.last_own_token);
    registration.stale_ledger = detect_stale_ledger(registration, hello)
        .or_else(|| unaccounted_token(registration, witness));
    if registration.stale_ledger.is_some() {
        return;
    }

    registration.record_ledger_position(hello.ledger_position, ledger_hash(hello));
    registration.fenced_up_to =
        hello.ledger.as_ref().map_or(registration.fenced_up_to, |claims| claims.fenced_up_to);
    hello.agent_version.clone_into(&mut registration.agent_version);
    for (cluster, last) in &hello.last_orders {
        // A restored coordinator state may be behind; an order number is never reused.
        let outbox = registration.outboxes.entry(cluster.clone()).or_default();
        outbox.last = outbox.last.max(*last);
    }
}

/// Creates a host's registration. A host with a new ledger first adopts the token floor of the
/// others, and the order numbers that it was `issued`: orders for its previous ledger may still be
/// in flight.
fn new_registration(
    hello: &Register,
    fenced_up_to: Token,
    issued: BTreeMap<ClusterId, OrderNumber>,
) -> Registration {
    let last_received = |cluster| hello.last_orders.get(cluster).copied().unwrap_or_default();
    let is_behind = issued.iter().any(|(cluster, last)| last_received(cluster) < *last);
    let takes_floor =
        hello.ledger.as_ref().is_some_and(|claims| is_behind || claims.fenced_up_to < fenced_up_to)
            && rule_enforced("new-ledger-takes-floor");

    let readmit = Readmit {
        act_id: format!("enrolment {}", hello.generation),
        fenced_up_to,
        closes: None,
        orders: issued,
        forget: false,
    };
    let readmission = Readmission { ledger: hello.ledger_id.clone(), readmit };

    Registration {
        host: hello.host.clone(),
        clusters: hello.clusters.clone(),
        generation: hello.generation,
        ledger_id: hello.ledger_id.clone(),
        ledger_position: hello.ledger_position,
        ledger_head: None,
        committed_position: 0,
        stale_ledger: None,
        allocated: Token(0),
        last_own_token: Token(0),
        readmission: takes_floor.then_some(readmission),
        fenced_up_to: Token(0),
        declared_dead: None,
        agent_version: hello.agent_version.clone(),
        outboxes: BTreeMap::new(),
    }
}

fn ledger_hash(hello: &Register) -> &str {
    hello.ledger.as_ref().map_or("", |claims| &claims.chain)
}

/// Explains why a host is untrusted that was to be held under a fencing token unknown to both these
/// coordinators and its own ledger (S8): one of them was restored, and the host may be disturbed.
fn unaccounted_token(registration: &Registration, witness: Option<&Witness>) -> Option<String> {
    let witness =
        witness.filter(|w| w.token > registration.allocated.max(registration.last_own_token))?;
    (rule_enforced("witnesses-heard")).then(|| {
        format!(
            "`{}` promised fencing token {} away so that it could be held, of which neither its \
             ledger nor these coordinators know: its ledger, or their state, was restored from an \
             older copy",
            witness.by, witness.token
        )
    })
}

fn detect_stale_ledger(registration: &Registration, hello: &Register) -> Option<String> {
    if test_breaks_rule("ledger-not-older") {
        return None;
    }
    if registration.ledger_id != hello.ledger_id {
        return Some(format!(
            "its ledger is `{}`, not `{}` with which it enrolled",
            hello.ledger_id, registration.ledger_id
        ));
    }
    if hello.ledger_position < registration.ledger_position {
        return Some(format!(
            "its ledger ends at position {}, but position {} was seen before",
            hello.ledger_position, registration.ledger_position
        ));
    }

    if let Some(mark) = &registration.ledger_head {
        let proof = hello.ledger.as_ref().and_then(|claims| claims.proof.as_ref());
        if !check_rule("ledger-not-regrown", proof == Some(mark)) {
            let problem = if proof.is_some() {
                "holds something else"
            } else {
                "does not prove what it holds"
            };
            return Some(format!(
                "its ledger {problem} at position {}: it was restored from an older copy, and \
                 continued from there",
                mark.position
            ));
        }
    }

    if let Some(why) = hello.ledger.as_ref().and_then(|claims| claims.lost.as_ref()) {
        return Some(format!("its host agent says: {why}"));
    }
    // A pending readmission keeps the host read-only, unless it only closes a lock that the
    // coordinators do not know. That ledger is intact, and its host agent first finishes the host's
    // sequence.
    let pending =
        registration.readmission.as_ref().filter(|it| it.readmit.forget || !it.readmit.is_proven());
    pending.map(|_| "its ledger has not taken the token floor yet".to_owned())
}

impl Applier<'_> {
    pub(crate) fn order_answered(&mut self, answer: &OrderAnswered) -> Response {
        let Some(registration) = self.state.hosts.get_mut(&answer.host) else {
            return Response::ignored("the host is not enrolled");
        };
        if registration.stale_ledger.is_some() {
            return Response::ignored("the host agent is read-only");
        }
        let Some(order) = registration.pending_order(&answer.cluster, answer.number).cloned()
        else {
            return Response::ignored("the order is answered already");
        };
        if order.token != answer.token {
            return Response::ignored("the answer names another fencing token");
        }

        registration.record_ledger_position(answer.ledger_position, &answer.chain);
        registration.drop_orders(&answer.cluster, |o| o.number == answer.number);
        match order.kind {
            OrderKind::Stage => self.handle_stage_response(&order, answer),
            OrderKind::Vouch => {}
            OrderKind::Run | OrderKind::Retry | OrderKind::Undo | OrderKind::Abort => {
                self.work_answered(&order, answer);
            }
            OrderKind::LeaveDown => self.leave_down_answered(&order, answer),
            OrderKind::Acknowledge => self.acknowledgement_answered(answer),
            OrderKind::Close => self.close_answered(&order, answer),
            OrderKind::CanaryStart | OrderKind::CanaryStop | OrderKind::CanaryCheck => {
                self.canary_answered(&order, answer);
            }
        }
        Response::Done
    }

    pub(crate) fn work_answered(&mut self, order: &OrderEntry, answer: &OrderAnswered) {
        if !self.is_lock_in_force(&order.rollout, &answer.host, order.token) {
            if !answer.accepted && answer.code == Some(Code::TokenStale) {
                self.settle_unopened(order.token);
            }
            return;
        }

        if answer.accepted {
            match &answer.state {
                // A repeated response may be older than later reports. Only a state that ends a
                // sequence counts here, and only while the order is unanswered.
                Some(
                    SequenceState::Running { .. } | SequenceState::Lent | SequenceState::Closed,
                )
                | None => {}
                Some(
                    state @ (SequenceState::Up
                    | SequenceState::Refused { .. }
                    | SequenceState::Undone { .. }
                    | SequenceState::Failed { .. }),
                ) => self.apply_sequence_state(&order.rollout, &answer.host, order.token, state),
            }
        } else {
            self.work_refused(order, answer);
        }
    }

    /// Handles a work order that the host agent has refused, under a lock that is in force.
    fn work_refused(&mut self, order: &OrderEntry, answer: &OrderAnswered) {
        let code = answer.code.unwrap_or(Code::WrongState);
        let message = format!("the host agent did not take the order up: {}", answer.why);
        if order.kind == OrderKind::Run {
            let rollout = self.state.rollouts.get(&order.rollout);
            let run = rollout.and_then(|r| r.host(&answer.host));
            let has_reported = run.is_some_and(|run| run.sequence().is_some());
            if has_reported {
                // The host agent accepted the order before this state was restored; its reports
                // give its progress.
                return;
            }
            let state = SequenceState::Refused { step: Step::Guard, code, message };
            self.apply_sequence_state(&order.rollout, &answer.host, order.token, &state);
            return;
        }

        let is_stale_retry = order.kind == OrderKind::Retry && code == Code::TokenStale;
        if is_stale_retry && self.was_refused(&order.rollout, &answer.host) {
            // There is nothing to retry under this lock. The host will be granted a new one.
            self.order_close(&order.rollout, &answer.host, None);
            return;
        }

        let is_early_retry = order.kind == OrderKind::Retry && code == Code::WrongState;
        let run = self.run_mut(&order.rollout, &answer.host);
        if let Some(run) = run {
            let must_halt = run.on_order_refused(is_early_retry);
            if !must_halt {
                return;
            }
        }
        let why = self.held_host_reason(&order.rollout, &answer.host, code, &message);
        self.halt(&order.rollout, why);
    }

    /// Whether a host that is being retried was refused before, according to a trusted host agent.
    fn was_refused(&self, rollout: &RolloutId, host: &HostId) -> bool {
        let run = self.state.rollouts.get(rollout).and_then(|entry| entry.host(host));
        let is_refused = run.is_some_and(|run| {
            matches!(run.phase(), HostPhase::Working { .. })
                && matches!(run.sequence(), Some(SequenceState::Refused { .. }))
        });
        is_refused && !is_untrusted(self.state, host)
    }

    fn close_answered(&mut self, order: &OrderEntry, answer: &OrderAnswered) {
        let is_closed =
            answer.accepted && matches!(answer.state, None | Some(SequenceState::Closed));
        if is_closed {
            self.update_left_down(
                &order.rollout,
                &answer.host,
                order.token,
                &SequenceState::Closed,
            );
            self.release_lock(&order.rollout, &answer.host, order.token);
            return;
        }
        if answer.accepted {
            // Accepted but not done yet: its `closed` report settles it.
            return;
        }
        if !self.is_lock_in_force(&order.rollout, &answer.host, order.token) {
            return;
        }

        let Some(rollout) = self.state.rollouts.get_mut(&order.rollout) else { return };
        // The lock is still open on its host. If it stayed closing, reports would only be recorded,
        // and the host would never move on.
        if let Some(lock) = self.state.locks.get_mut(&rollout.cluster) {
            lock.stage = LockStage::Held;
        }
        let is_busy = answer.code == Some(Code::WrongState);
        if let Some(run) = rollout.host_mut(&answer.host) {
            let must_halt = run.on_close_refused(is_busy);
            if !must_halt {
                return;
            }
        }

        let code = answer.code.unwrap_or(Code::LockOpen);
        let message = format!("the host agent did not close the lock: {}", answer.why);
        let why = self.held_host_reason(&order.rollout, &answer.host, code, &message);
        self.halt(&order.rollout, why);
    }

    fn canary_answered(&mut self, order: &OrderEntry, answer: &OrderAnswered) {
        let Some(rollout) = self.state.rollouts.get_mut(&order.rollout) else { return };
        let canary = &mut rollout.canary;
        let is_writer = canary.phase.host() == Some(&answer.host);

        match order.kind {
            OrderKind::CanaryStart if is_writer && !answer.accepted => {
                canary.refused.insert(answer.host.clone(), answer.why.clone());
                canary.phase = CanaryPhase::Idle;
            }
            // The response to a rate change may arrive while the writer is being stopped.
            OrderKind::CanaryStart
                if is_writer && matches!(canary.phase, CanaryPhase::Starting { .. }) =>
            {
                canary.phase = CanaryPhase::Writing { host: answer.host.clone() };
            }
            OrderKind::CanaryStop
                if is_writer && matches!(canary.phase, CanaryPhase::Stopping { .. }) =>
            {
                // A refused stop counts too: it means that no writer runs on that host.
                canary.phase = CanaryPhase::Idle;
            }
            OrderKind::CanaryCheck if !answer.accepted && !rollout.state.is_final() => {
                canary.checks.remove(&answer.host);
                let evidence = format!("rows cannot be read back: {}", answer.why);
                let code = answer.code.unwrap_or(Code::CanaryDown);
                let remedy = refusals::fix_and_resume(&order.rollout);
                let why = Reason::new(code, answer.host.to_string(), evidence, remedy);
                // An abort continues without the rows, and an earlier halt reason takes precedence.
                self.halt_by_decision(&order.rollout, &why);
            }
            OrderKind::CanaryStart
            | OrderKind::CanaryStop
            | OrderKind::CanaryCheck
            | OrderKind::Stage
            | OrderKind::Run
            | OrderKind::Retry
            | OrderKind::Undo
            | OrderKind::Vouch
            | OrderKind::Abort
            | OrderKind::LeaveDown
            | OrderKind::Acknowledge
            | OrderKind::Close => {}
        }
    }

    /// Whether this rollout's lock with this fencing token is in force on this host.
    pub(crate) fn is_lock_in_force(
        &self,
        rollout: &RolloutId,
        host: &HostId,
        token: Token,
    ) -> bool {
        self.state.lock_of(rollout).is_some_and(|lock| {
            lock.token == token && &lock.host == host && lock.stage != LockStage::Acquiring
        })
    }

    /// Builds the reason for a halt on a locked host, with the commands to proceed.
    pub(crate) fn held_host_reason(
        &self,
        id: &RolloutId,
        host: &HostId,
        code: Code,
        message: &str,
    ) -> Reason {
        let rollout = self.state.rollouts.get(id);
        let read_only = rollout.and_then(|it| {
            operator_actions::read_only_reason(self.state, &it.cluster, host, Work::UnderLock)
        });
        let remedy = match (read_only, rollout.filter(|it| it.plan.kind().controls_nodes())) {
            (Some(why), _) => why.remedy,
            (None, Some(rollout)) => halt_remedy(&rollout.cluster),
            (None, None) => refusals::retry_or_abort(id).into(),
        };
        Reason::new(code, host.to_string(), message, remedy)
    }
}
