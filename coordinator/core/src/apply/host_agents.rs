//! State changes for a host agent's hello, and for its response to an order.

use std::collections::BTreeMap;

use grayfin_types::{
    ClusterId, Code, HostId, Incarnation, OrderNumber, RolloutId, Term, Token,
    events::EventBody,
    host_sequence::SequenceState,
    lost_state::Readmit,
    reason::Reason,
    rollout::HostPhase,
    rule::{check_rule, mutant_active},
    step::Step,
    text::quoted,
    ways_out::halt_remedy,
};

use crate::{
    apply::{
        Applier,
        locks::{self, is_untrusted},
        operator_actions,
    },
    state::{
        CanaryPhase, Enrolment, Lease, LockStage, OrderEntry, OrderKind, Readmission, Witness,
        commands::{Enrol, OrderAnswered, Response},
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

    pub(crate) fn enrol(&mut self, hello: &Enrol) -> Response {
        let refusal = self.refuse_superseded(hello).or_else(|| self.refuse_enrolment(hello));
        if let Some(refusal) = refusal {
            return refusal;
        }
        self.record_witnesses(hello);
        hello.clusters.iter().for_each(|cluster| self.detach_upgrade_record(cluster));
        let known = self.state.hosts.get(&hello.host);
        // This scans every host's floor, so it is done only for a new enrolment.
        let anew = known.is_none_or(|known| hello.generation > known.generation);
        let floor = if anew { self.highest_floor(&hello.host) } else { Token(0) };
        let witness = self.state.witnessed.get(&hello.host).cloned();
        if self.state.hosts.get(&hello.host).is_some_and(|e| hello.generation > e.generation) {
            self.mark_forgotten_locks(hello);
        }
        let hosts = &mut self.state.hosts;
        let entry = hosts.get_or_enrol(&hello.host, || {
            let before = self.state.joining.hosts.get(&hello.host);
            let allotted = before.map(|it| it.allotted).unwrap_or_default();
            Enrolment { allotted, ..new_enrolment(hello, floor, BTreeMap::new()) }
        });
        entry.clusters.clone_from(&hello.clusters);
        if hello.generation > entry.generation {
            // An operator issued a new certificate: the host is enrolled anew, its ledger too.
            let outboxes = std::mem::take(&mut entry.outboxes);
            let (allotted, own) = (entry.allotted, entry.own);
            let given =
                outboxes.iter().map(|(cluster, sent)| (cluster.clone(), sent.last)).collect();
            *entry = Enrolment { outboxes, allotted, own, ..new_enrolment(hello, floor, given) };
            for outbox in entry.outboxes.values_mut() {
                // The pending orders were meant for the old ledger.
                outbox.pending.clear();
            }
        }
        self.accept_readmission(hello);
        if anew {
            self.restage(&hello.host);
        }
        let Some(entry) = self.state.hosts.get_mut(&hello.host) else {
            return Response::ignored("the host is not enrolled");
        };
        // Take the current ledger's value, not that of an earlier copy.
        entry.own = hello.ledger.as_ref().map_or(entry.own, |said| said.own);
        entry.stale_ledger = detect_stale_ledger(entry, hello)
            .or_else(|| unaccounted_token(entry, witness.as_ref()));
        if entry.stale_ledger.is_none() {
            entry.record_ledger_position(hello.ledger_position, ledger_hash(hello));
            entry.floor = hello.ledger.as_ref().map_or(entry.floor, |said| said.floor);
            hello.agent_version.clone_into(&mut entry.agent_version);
            for (cluster, last) in &hello.last_orders {
                // A restored coordinator state may be behind; an order number is never reused.
                let outbox = entry.outboxes.entry(cluster.clone()).or_default();
                outbox.last = outbox.last.max(*last);
            }
        }
        let of_this = |r: &&Readmission| r.ledger == hello.ledger_id;
        let answer = Response::Enrolled {
            stale_ledger: entry.stale_ledger.clone(),
            committed_position: entry.committed_position,
            readmit: entry.readmission.as_ref().filter(of_this).map(|r| r.readmit.clone()),
        };
        self.adopt_left_down(hello);
        self.refresh_promises();
        answer
    }

    /// Marks the locks of a host that was re-enrolled meanwhile: its new ledger does not know them, so only an operator
    /// can end them.
    fn mark_forgotten_locks(&mut self, hello: &Enrol) {
        let open = hello.ledger.as_ref().and_then(|said| said.open_lock);
        for held in self.state.locks.values_mut().filter(|held| held.host == hello.host) {
            held.forgotten = held.stage != LockStage::Asking && open != Some(held.token);
        }
    }

    /// Records the fencing tokens that a host agent has promised for other hosts, and rechecks those hosts. Promises
    /// from a stale ledger count too.
    fn record_witnesses(&mut self, hello: &Enrol) {
        let Some(said) = &hello.ledger else { return };
        for (host, token) in said.promised_for.iter().filter(|(host, _)| **host != hello.host) {
            let word = Witness { token: *token, by: hello.host.clone() };
            let kept = self.state.witnessed.entry(host.clone()).or_insert_with(|| word.clone());
            if kept.token < word.token {
                *kept = word;
            }
            if let Some(known) = self.state.hosts.get_mut(host)
                && known.stale_ledger.is_none()
            {
                known.stale_ledger = unaccounted_token(known, Some(&*kept));
            }
        }
    }

    fn refuse_enrolment(&self, hello: &Enrol) -> Option<Response> {
        let host = &hello.host;
        let known = self.state.hosts.get(host)?;
        if hello.generation < known.generation {
            let (found, current) = (hello.generation, known.generation);
            return Some(Response::refused(
                Code::BadIdentity,
                format!(
                    "this certificate of `{host}` has generation {found}, and one with {current} was issued since: use the newer one"
                ),
            ));
        }
        if let Some(gone) = &known.gone
            && hello.generation == known.generation
        {
            return Some(Response::refused(
                Code::StaleLedger,
                format!(
                    "`{}` declared `{host}` dead ({}): `grayfin-agent join --replace` takes it in again, with a certificate of generation {}",
                    gone.by,
                    quoted(&gone.reason),
                    known.generation.next()
                ),
            ));
        }
        let asked = hello.ledger.as_ref().and_then(|said| said.proof.as_ref());
        if let (Some(asked), Some(mark)) = (asked, &known.mark)
            && hello.generation == known.generation
            && asked.position != mark.position
        {
            return Some(Response::ignored("more was heard of its ledger meanwhile: hello again"));
        }
        // These coordinators may know nothing of a lock that is open there.
        let open = hello.ledger.as_ref().is_some_and(|said| said.open_lock.is_some());
        if known.clusters != hello.clusters && (open || self.is_locked(host)) {
            return Some(Response::refused(
                Code::LockOpen,
                format!(
                    "the agent.toml of `{host}` names other clusters than before, and a lock covers the host: restore the file, and change it when the lock is closed"
                ),
            ));
        }
        None
    }

    fn is_locked(&self, host: &HostId) -> bool {
        self.state.lock_in_force(host).is_some()
            || self.state.broken.iter().any(|b| &b.host == host)
    }

    /// Updates the locks that are still being requested to match the enrolled hosts.
    pub(crate) fn refresh_promises(&mut self) {
        let mut wanted: BTreeMap<ClusterId, _> = BTreeMap::new();
        let asking = self.state.locks.iter().filter(|(_, held)| held.stage == LockStage::Asking);
        for (cluster, held) in asking {
            let covers = locks::covered_clusters(self.state, &held.host, cluster);
            let required = locks::required_promises(self.state, &held.host, &covers);
            wanted.insert(cluster.clone(), (covers, required));
        }
        for (cluster, (covers, required)) in wanted {
            if let Some(held) = self.state.locks.get_mut(&cluster) {
                held.covers = covers;
                locks::sync_promises(held, required);
            }
        }
    }
}

/// Creates a host's enrolment. A host with a new ledger first adopts the token floor of the others, and the order
/// numbers that it was `given`: orders for its previous ledger may still be in flight.
fn new_enrolment(
    hello: &Enrol,
    floor: Token,
    given: BTreeMap<ClusterId, OrderNumber>,
) -> Enrolment {
    let known = |cluster| hello.last_orders.get(cluster).copied().unwrap_or_default();
    let behind = given.iter().any(|(cluster, last)| known(cluster) < *last);
    let takes_floor = hello.ledger.as_ref().is_some_and(|said| behind || said.floor < floor)
        && !mutant_active("new-ledger-takes-floor");
    let readmit = Readmit {
        act: format!("enrolment {}", hello.generation),
        floor,
        closes: None,
        orders: given,
        forget: false,
    };
    let readmission = Readmission { ledger: hello.ledger_id.clone(), readmit };
    Enrolment {
        host: hello.host.clone(),
        clusters: hello.clusters.clone(),
        generation: hello.generation,
        ledger_id: hello.ledger_id.clone(),
        ledger_position: hello.ledger_position,
        mark: None,
        committed_position: 0,
        stale_ledger: None,
        allotted: Token(0),
        own: Token(0),
        readmission: takes_floor.then_some(readmission),
        floor: Token(0),
        gone: None,
        agent_version: hello.agent_version.clone(),
        outboxes: BTreeMap::new(),
    }
}

fn ledger_hash(hello: &Enrol) -> &str {
    hello.ledger.as_ref().map_or("", |said| &said.chain)
}

/// Explains why a host is untrusted that was to be held under a fencing token unknown to both these coordinators and
/// its own ledger (S8): one of them was restored, and the host may be disturbed.
fn unaccounted_token(known: &Enrolment, witness: Option<&Witness>) -> Option<String> {
    let witness = witness.filter(|w| w.token > known.allotted.max(known.own))?;
    (!mutant_active("witnesses-heard")).then(|| {
        format!(
            "`{}` promised fencing token {} away so that it could be held, of which neither its ledger nor these coordinators know: its ledger, or their state, was restored from an older copy",
            witness.by, witness.token
        )
    })
}

fn detect_stale_ledger(known: &Enrolment, hello: &Enrol) -> Option<String> {
    if mutant_active("ledger-not-older") {
        return None;
    }
    if known.ledger_id != hello.ledger_id {
        return Some(format!(
            "its ledger is `{}`, not `{}` with which it enrolled",
            hello.ledger_id, known.ledger_id
        ));
    }
    if hello.ledger_position < known.ledger_position {
        return Some(format!(
            "its ledger ends at position {}, but position {} was seen before",
            hello.ledger_position, known.ledger_position
        ));
    }
    if let Some(mark) = &known.mark {
        let proof = hello.ledger.as_ref().and_then(|said| said.proof.as_ref());
        if !check_rule("ledger-not-regrown", proof == Some(mark)) {
            let said = if proof.is_some() {
                "holds something else"
            } else {
                "does not prove what it holds"
            };
            return Some(format!(
                "its ledger {said} at position {}: it was restored from an older copy, and continued from there",
                mark.position
            ));
        }
    }
    if let Some(why) = hello.ledger.as_ref().and_then(|said| said.lost.as_ref()) {
        return Some(format!("its host agent says: {why}"));
    }
    // An intact ledger with an open lock that the coordinators do not know: its host agent first finishes the host's
    // sequence, and then closes the lock.
    let pending =
        known.readmission.as_ref().filter(|it| it.readmit.forget || !it.readmit.is_proven());
    pending.map(|_| "its ledger has not taken the token floor yet".to_owned())
}

impl Applier<'_> {
    pub(crate) fn order_answered(&mut self, answer: &OrderAnswered) -> Response {
        let Some(enrolment) = self.state.hosts.get_mut(&answer.host) else {
            return Response::ignored("the host is not enrolled");
        };
        if enrolment.stale_ledger.is_some() {
            return Response::ignored("the host agent is read-only");
        }
        let Some(order) = enrolment.pending_order(&answer.cluster, answer.number).cloned() else {
            return Response::ignored("the order is answered already");
        };
        if order.token != answer.token {
            return Response::ignored("the answer names another fencing token");
        }
        enrolment.record_ledger_position(answer.ledger_position, &answer.chain);
        enrolment.drop_orders(&answer.cluster, |o| o.number == answer.number);
        match order.kind {
            OrderKind::Stage => self.handle_stage_response(&order, answer),
            OrderKind::Vouch => self.handle_vouch_response(&order, answer),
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
                // A repeated response may be older than later reports. Only a state that ends a sequence counts here,
                // and only while the order is unanswered.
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
            return;
        }
        let code = answer.code.unwrap_or(Code::WrongState);
        let message = format!("the host agent did not take the order up: {}", answer.why);
        if order.kind == OrderKind::Run {
            let entry = self.state.rollouts.get(&order.rollout);
            if entry.and_then(|r| r.host(&answer.host)).is_some_and(|run| run.sequence().is_some())
            {
                // The host agent accepted the order before this state was restored; its reports give its progress.
                return;
            }
            let state = SequenceState::Refused { step: Step::Guard, code, message };
            self.apply_sequence_state(&order.rollout, &answer.host, order.token, &state);
            return;
        }
        let retried = order.kind == OrderKind::Retry && code == Code::TokenStale;
        if retried && self.was_refused(&order.rollout, &answer.host) {
            // There is nothing to retry under this lock. The host will be granted a new one.
            self.order_close(&order.rollout, &answer.host, None);
            return;
        }
        let early_retry = order.kind == OrderKind::Retry && code == Code::WrongState;
        let run = self.run_mut(&order.rollout, &answer.host);
        if run.is_some_and(|run| !run.on_order_refused(early_retry)) {
            return;
        }
        let halted = self.held_host_reason(&order.rollout, &answer.host, code, &message);
        self.halt(&order.rollout, halted);
    }

    /// Whether a host that is being retried was refused before, according to a trusted host agent.
    fn was_refused(&self, rollout: &RolloutId, host: &HostId) -> bool {
        let run = self.state.rollouts.get(rollout).and_then(|entry| entry.host(host));
        let refused = run.is_some_and(|run| {
            matches!(run.phase(), HostPhase::Working { .. })
                && matches!(run.sequence(), Some(SequenceState::Refused { .. }))
        });
        refused && !is_untrusted(self.state, host)
    }

    fn close_answered(&mut self, order: &OrderEntry, answer: &OrderAnswered) {
        let closed = answer.accepted && matches!(answer.state, None | Some(SequenceState::Closed));
        if closed {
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
        let Some(entry) = self.state.rollouts.get_mut(&order.rollout) else { return };
        if let Some(held) = self.state.locks.get_mut(&entry.cluster) {
            held.stage = LockStage::Held;
        }
        let at_work = answer.code == Some(Code::WrongState);
        if entry.host_mut(&answer.host).is_some_and(|run| !run.on_close_refused(at_work)) {
            return;
        }
        let code = answer.code.unwrap_or(Code::LockOpen);
        let message = format!("the host agent did not close the lock: {}", answer.why);
        let halted = self.held_host_reason(&order.rollout, &answer.host, code, &message);
        self.halt(&order.rollout, halted);
    }

    fn canary_answered(&mut self, order: &OrderEntry, answer: &OrderAnswered) {
        let Some(entry) = self.state.rollouts.get_mut(&order.rollout) else { return };
        let canary = &mut entry.canary;
        let here = canary.phase.host() == Some(&answer.host);
        match order.kind {
            OrderKind::CanaryStart if here && !answer.accepted => {
                canary.refused.insert(answer.host.clone(), answer.why.clone());
                canary.phase = CanaryPhase::Idle;
            }
            // The response to a rate change may arrive while the writer is being stopped.
            OrderKind::CanaryStart
                if here && matches!(canary.phase, CanaryPhase::Starting { .. }) =>
            {
                canary.phase = CanaryPhase::Writing { host: answer.host.clone() };
            }
            OrderKind::CanaryStop
                if here && matches!(canary.phase, CanaryPhase::Stopping { .. }) =>
            {
                // Even if the stop is refused: then no writer runs there.
                canary.phase = CanaryPhase::Idle;
            }
            OrderKind::CanaryCheck if !answer.accepted && !entry.state.is_final() => {
                canary.checks.remove(&answer.host);
                let why = format!("rows cannot be read back: {}", answer.why);
                let code = answer.code.unwrap_or(Code::CanaryDown);
                let remedy = format!("fix it, then `grayfin rollout resume {}`", order.rollout);
                let why = Reason::new(code, answer.host.to_string(), why, remedy);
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
        self.state.lock_of(rollout).is_some_and(|held| {
            held.token == token && &held.host == host && held.stage != LockStage::Asking
        })
    }

    /// Builds the reason for a halt on a held host, with the commands to proceed.
    pub(crate) fn held_host_reason(
        &self,
        rollout: &RolloutId,
        host: &HostId,
        code: Code,
        message: &str,
    ) -> Reason {
        let entry = self.state.rollouts.get(rollout);
        let read_only = entry
            .and_then(|it| operator_actions::read_only_reason(self.state, &it.cluster, host, true));
        let remedy = match (read_only, entry.filter(|it| it.plan.kind().controls_nodes())) {
            (Some(why), _) => why.remedy,
            (None, Some(entry)) => {
                self.former_step_remedy(entry, host).unwrap_or_else(|| halt_remedy(&entry.cluster))
            }
            (None, None) => format!(
                "`grayfin rollout retry {rollout}`, or end the rollout with `grayfin rollout abort {rollout}`"
            ),
        };
        Reason::new(code, host.to_string(), message, remedy)
    }
}
