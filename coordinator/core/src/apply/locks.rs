//! The lock (S1, S2): what it covers, who must promise, and how it is granted and released.

use std::collections::BTreeSet;

use grayfin_types::{
    ClusterId, Code, HostId, NodeAlias, RolloutId, Token,
    events::EventBody,
    host_sequence::SequenceState,
    reason::{CheckReport, Reason},
    rollout::{HostPhase, RolloutState},
    rule::{check_rule, rule_enforced, test_breaks_rule},
    temporary_settings::TemporarySetting,
};

use crate::{
    advice::windows,
    apply::Applier,
    state::{
        CloseAs, HostLock, Hosts, LockStage, OrderBody, OrderKind, PermitRecord, Promise,
        StagingProgress, State,
        code_policy::code_policy,
        commands::{PermitDecision, PromiseAnswered, Response},
    },
};

/// Returns every cluster that would be disturbed with a host: a machine that serves two clusters
/// has one lock over both.
pub fn covered_clusters(state: &State, host: &HostId, cluster: &ClusterId) -> BTreeSet<ClusterId> {
    let mut covers: BTreeSet<ClusterId> =
        state.hosts.get(host).map(|e| e.clusters.clone()).unwrap_or_default();
    if test_breaks_rule("one-lock-over-both-clusters") {
        covers.clear();
    }
    covers.insert(cluster.clone());
    covers
}

/// Returns who must promise before a lock over `covers` takes effect on `host`: every other
/// registered host of each of those clusters, once per cluster. Hosts that were declared dead do
/// not count; they must register again.
pub fn required_promises(
    state: &State,
    host: &HostId,
    covers: &BTreeSet<ClusterId>,
) -> Vec<(HostId, ClusterId)> {
    let mut required: Vec<(HostId, ClusterId)> = covers
        .iter()
        .flat_map(|cluster| state.hosts_of(cluster).map(move |e| (e.host.clone(), cluster.clone())))
        .filter(|(other, _)| other != host)
        .collect();
    required.sort();
    required
}

/// Finds a lock that conflicts with one over `covers` for a rollout of `cluster`.
pub fn conflicting_lock<'a>(
    state: &'a State,
    cluster: &ClusterId,
    covers: &BTreeSet<ClusterId>,
) -> Option<&'a HostLock> {
    state
        .locks
        .iter()
        .filter(|(lock_cluster, _)| *lock_cluster != cluster)
        .map(|(_, lock)| lock)
        .find(|lock| !lock.covers.is_disjoint(covers))
}

/// Its agent refuses to promise too, unless its ledger was lost.
fn is_other_left_down(state: &State, host: &HostId, covers: &BTreeSet<ClusterId>) -> bool {
    rule_enforced("left-down-host-first")
        && state.left_down_hosts(covers).any(|(_, it)| it.failure.host != *host)
}

/// Returns the hosts whose promises are missing, including hosts that registered after the promises
/// were requested.
pub fn missing_promises(state: &State, lock: &HostLock) -> Vec<(HostId, ClusterId)> {
    if test_breaks_rule("every-promise-needed") {
        return Vec::new();
    }
    let promised: BTreeSet<(&HostId, &ClusterId)> =
        lock.promises.iter().filter(|p| p.promised).map(|p| (&p.host, &p.cluster)).collect();
    required_promises(state, &lock.host, &lock.covers)
        .into_iter()
        .filter(|(host, cluster)| !promised.contains(&(host, cluster)))
        .filter(|(host, _)| {
            // Only a mutation test leaves a host out here. Breaking a lock does not close it, so
            // the promise of that host is still needed (S3).
            let was_broken = state.broken.iter().any(|b| &b.host == host);
            !(was_broken && test_breaks_rule("break-closes-nothing"))
        })
        .collect()
}

/// Returns why nothing may be stopped under a lock that this state holds to be in force. The lock
/// may have been closed since, if the coordinators' state was restored or copied after the grant.
pub fn outdated_reason(state: &State, lock: &HostLock) -> Option<String> {
    if lock.restored_since {
        return Some(
            "the coordinators' state was restored after this lock was granted: it may have been \
             closed since"
                .to_owned(),
        );
    }

    // Nobody promises a later token before the earlier one is closed, so a later promise proves the
    // close.
    let is_unknown = |host: &HostId, token: Token| {
        let registered_token = state.hosts.get(host).map(|it| it.allocated);
        // Another cluster's host may have been locked meanwhile, and have left since.
        let departed_token = || state.joining.hosts.get(host).map(|it| it.allocated);
        token > lock.token && token > registered_token.or_else(departed_token).unwrap_or_default()
    };
    let (host, witness) =
        state.witnessed.iter().find(|(host, promise)| is_unknown(host, promise.token))?;
    Some(format!(
        "`{}` promised fencing token {} so that `{host}` could be locked, which these \
         coordinators did not allot: their state was restored or copied, and this lock may have \
         been closed since",
        witness.by, witness.token
    ))
}

/// Syncs the list of promises with the registered hosts.
pub(crate) fn sync_promises(lock: &mut HostLock, required: Vec<(HostId, ClusterId)>) {
    if lock.stage != LockStage::Acquiring {
        return;
    }
    let mut unlisted: BTreeSet<(HostId, ClusterId)> = required.into_iter().collect();
    lock.promises.retain(|p| unlisted.remove(&(p.host.clone(), p.cluster.clone())));
    lock.promises.extend(unlisted.into_iter().map(|(host, cluster)| Promise {
        host,
        cluster,
        promised: false,
        refusal: None,
    }));
}

impl Applier<'_> {
    pub(crate) fn allocate_token(&mut self, id: &RolloutId, host: &HostId) -> Response {
        let Some(rollout) = self.state.rollouts.get(id) else {
            return Response::ignored("no such rollout");
        };
        let is_ready = rollout.host(host).is_some_and(|run| {
            matches!(run.phase(), HostPhase::Waiting | HostPhase::Staged)
                && check_rule("prepared-before-lock", matches!(run.staging, StagingProgress::Done))
        });
        let ignores_pause =
            rollout.state == RolloutState::Paused && test_breaks_rule("pause-between-hosts");
        let is_running = rollout.state == RolloutState::Running || ignores_pause;
        if !is_running || !is_ready {
            return Response::ignored("the rollout or the host is not ready for a lock");
        }

        let cluster = rollout.cluster.clone();
        if self.state.locks.contains_key(&cluster) {
            return Response::ignored("the cluster has a lock");
        }
        let covers = covered_clusters(self.state, host, &cluster);
        if let Some(other) = conflicting_lock(self.state, &cluster, &covers) {
            return Response::ignored(format!("a lock on `{}` covers the machine", other.host));
        }
        if is_other_left_down(self.state, host, &covers) {
            return Response::ignored(Code::HostLeftDown.title());
        }

        let token = self.state.last_token.next();
        self.state.last_token = token;
        let required = required_promises(self.state, host, &covers);
        let mut lock = HostLock {
            token,
            host: host.clone(),
            rollout: id.clone(),
            covers,
            stage: LockStage::Acquiring,
            promises: Vec::new(),
            allocated_ms: self.at_ms,
            granted_ms: None,
            restored_since: false,
            forgotten: false,
        };
        sync_promises(&mut lock, required);
        self.state.locks.insert(cluster, lock);

        // Other host agents will report their promises for this token. Without this record, those
        // would look like proof of a restored state or ledger (S8).
        if let Some(registration) = self.state.hosts.get_mut(host) {
            registration.allocated = token;
        }
        if let Some(run) = self.run_mut(id, host) {
            run.on_lock_asked(token);
        }
        self.emit(id, "coordinator", EventBody::TokenAllocated { host: host.clone(), token });
        Response::Allocated { token }
    }

    pub(crate) fn abandon_token(&mut self, rollout: &RolloutId, token: Token) -> Response {
        let lock_matches = self
            .state
            .lock_of(rollout)
            .is_some_and(|it| it.token == token && it.stage == LockStage::Acquiring);
        if !lock_matches {
            return Response::ignored("there is no such fencing token to abandon");
        }
        self.drop_pending(rollout);
        Response::Done
    }

    /// Abandons a fencing token that no order ever carried. It is never reused.
    pub(crate) fn drop_pending(&mut self, id: &RolloutId) {
        let Some(rollout) = self.state.rollouts.get_mut(id) else { return };
        let cluster_lock = self.state.locks.get(&rollout.cluster);
        let Some(lock) = cluster_lock.filter(|it| it.stage == LockStage::Acquiring) else { return };
        let host = lock.host.clone();
        self.state.locks.remove(&rollout.cluster);
        if let Some(run) = rollout.host_mut(&host) {
            run.on_lock_given_up();
        }
    }

    /// Abandons every pending fencing token that was requested to take this host down.
    pub(crate) fn drop_all_pending(&mut self, host: &HostId) {
        let host_locks = self.state.locks.values().filter(|lock| &lock.host == host);
        let rollouts: Vec<RolloutId> = host_locks.map(|lock| lock.rollout.clone()).collect();
        rollouts.iter().for_each(|rollout| self.drop_pending(rollout));
    }

    pub(crate) fn record_promise(&mut self, response: &PromiseAnswered) -> Response {
        let Some(registration) = self.state.hosts.get_mut(&response.host) else {
            return Response::ignored("the host is not enrolled");
        };
        if registration.stale_ledger.is_some() {
            return Response::ignored("the host agent is read-only");
        }

        registration.record_ledger_position(response.ledger_position, &response.chain);
        if response.promised {
            registration.fenced_up_to = registration.fenced_up_to.max(response.token);
        }

        let Some(lock) = self.state.locks.values_mut().find(|it| it.token == response.token) else {
            return Response::ignored("no lock has this fencing token");
        };
        let rollout = lock.rollout.clone();
        let promise = lock
            .promises
            .iter_mut()
            .find(|p| p.host == response.host && p.cluster == response.cluster);
        let Some(promise) = promise else {
            return Response::ignored("this promise was not asked for");
        };
        // A promise is on disk, so a late or repeated answer must not take it back.
        if promise.promised {
            return Response::Done;
        }

        promise.promised = check_rule("refusal-is-no-promise", response.promised);
        promise.refusal = (!response.promised)
            .then(|| (response.code.unwrap_or(Code::PromiseMissing), response.why.clone()));
        if response.promised {
            let host = response.host.clone();
            let token = response.token;
            let by = format!("host {host}");
            self.emit(&rollout, &by, EventBody::Promised { host, token });
        }
        Response::Done
    }

    pub(crate) fn grant_lock(
        &mut self,
        id: &RolloutId,
        host: &HostId,
        token: Token,
        reason: &str,
        findings: &[CheckReport],
        skipped: &[(NodeAlias, TemporarySetting)],
    ) -> Response {
        let Some(rollout) = self.state.rollouts.get(id) else {
            return Response::ignored("no such rollout");
        };
        let cluster = rollout.cluster.clone();
        let is_running = rollout.state == RolloutState::Running
            || (rollout.state == RolloutState::Paused && test_breaks_rule("pause-between-hosts"));
        if !is_running {
            return Response::ignored("the rollout does not run");
        }
        // A problem may have been observed in another cluster since the grant was decided.
        if windows::hold_reason(self.state, rollout).is_some() {
            return Response::ignored("its fleet rollout is held");
        }
        if self.state.is_held_by_rewind(rollout) {
            return Response::ignored(Code::CoordinatorRefused.title());
        }

        let Some(lock) = self.state.locks.get(&cluster) else {
            return Response::ignored("there is no lock to grant");
        };
        let lock_matches = &lock.rollout == id
            && &lock.host == host
            && lock.token == token
            && lock.stage == LockStage::Acquiring;
        if !lock_matches || !missing_promises(self.state, lock).is_empty() {
            return Response::ignored("the lock changed, or promises are missing");
        }
        if conflicting_lock(self.state, &cluster, &lock.covers).is_some()
            || is_other_left_down(self.state, host, &lock.covers)
        {
            return Response::ignored("another lock covers the machine");
        }
        let Some(registration) =
            self.state.hosts.get_mut(host).filter(|e| e.stale_ledger.is_none())
        else {
            return Response::ignored("the host agent may not work");
        };

        registration.push_order(&cluster, token, OrderKind::Run, id, OrderBody::Plan);
        if let Some(lock) = self.state.locks.get_mut(&cluster) {
            lock.stage = LockStage::Held;
            lock.granted_ms = Some(self.at_ms);
        }
        if let Some(run) = self.state.rollouts.get_mut(id).and_then(|r| r.host_mut(host)) {
            run.on_granted(self.at_ms);
        }
        self.record_rollback(id, host);
        self.order_vouches(id, host);

        let findings = findings.to_vec();
        self.emit(id, "coordinator", EventBody::Gates { host: Some(host.clone()), findings });
        self.emit_applied(id, &cluster, skipped);
        let host = host.clone();
        let reason = reason.to_owned();
        self.emit(id, "coordinator", EventBody::Granted { host, token, reason });
        self.set_waiting(id, Vec::new());
        Response::Done
    }

    pub(crate) fn record_permit(&mut self, decision: &PermitDecision) -> Response {
        let deny = |why: &str| Response::Permit {
            allowed: false,
            reasons: vec![Reason::new(
                Code::NoPermit,
                decision.host.to_string(),
                why,
                "the host agent brings back what it stopped",
            )],
        };

        let lock = self.state.lock_of(&decision.rollout);
        let lock_matches = lock.is_some_and(|it| {
            it.token == decision.token && it.host == decision.host && it.stage == LockStage::Held
        });
        // A host agent's hello may have been committed since the permit was decided.
        let rollout = self.state.rollouts.get(&decision.rollout);
        if decision.allowed && rollout.is_some_and(|it| self.state.is_held_by_rewind(it)) {
            return deny(Code::CoordinatorRefused.title());
        }
        let Some(rollout) = self.state.rollouts.get_mut(&decision.rollout) else {
            return deny("there is no such rollout");
        };
        let is_active = check_rule(
            "abort-stops-nothing-more",
            matches!(rollout.state, RolloutState::Running | RolloutState::Paused),
        );
        if !lock_matches || !is_active {
            return deny("the lock or the rollout's state changed meanwhile");
        }

        let record = PermitRecord { request: decision.request, allowed: decision.allowed };
        let Some(run) = rollout.host_mut(&decision.host) else {
            return deny("the host is not part of the rollout");
        };
        let last_permit = run.last_go.as_ref();
        let is_duplicate = last_permit == Some(&record);
        let can_wait =
            |code: Code| code_policy(code).is_postponement || code_policy(code).is_probe_result;
        run.on_permit_answered(record, decision.reasons.iter().any(|why| can_wait(why.code)));

        if !is_duplicate {
            let body = EventBody::Permit {
                host: decision.host.clone(),
                token: decision.token,
                action: decision.action.clone(),
                allowed: decision.allowed,
                reasons: decision.reasons.clone(),
            };
            self.emit(&decision.rollout, "coordinator", body);
        }
        if decision.allowed {
            self.record_accepted_losses(&decision.rollout, &decision.host);
        }
        Response::Permit { allowed: decision.allowed, reasons: decision.reasons.clone() }
    }

    pub(crate) fn close_lock(
        &mut self,
        id: &RolloutId,
        host: &HostId,
        token: Token,
        soaked_ms: u64,
    ) -> Response {
        let lock = self.state.lock_of(id);
        let lock_matches = lock
            .is_some_and(|it| it.token == token && &it.host == host && it.stage == LockStage::Held);
        let is_aborting = self.state_of(id) == Some(RolloutState::Aborting);
        let is_up = self.state.rollouts.get(id).is_some_and(|rollout| {
            let is_active = matches!(rollout.state, RolloutState::Running | RolloutState::Paused);
            rollout.host(host).is_some_and(|run| {
                let may_close = is_active || (is_aborting && run.must_soak());
                may_close && run.sequence() == Some(&SequenceState::Up)
            })
        });
        if !lock_matches || !is_up {
            return Response::ignored("the host is not up under this lock");
        }
        if is_untrusted(self.state, host) {
            return Response::ignored("the host agent is read-only, or does not know the lock");
        }

        self.emit(id, "coordinator", EventBody::HostVerified { host: host.clone(), soaked_ms });
        let rollout = self.state.rollouts.get_mut(id).filter(|it| it.records_failures());
        if let Some(run) = rollout.and_then(|it| it.host_mut(host)) {
            run.soaked = true;
        }
        self.order_close(id, host, CloseAs::Done);
        self.set_waiting(id, Vec::new());
        Response::Done
    }

    /// Orders the host's agent to close the token durably. `close_as` gives the outcome; without
    /// one the host is queued again.
    pub(crate) fn order_close(
        &mut self,
        id: &RolloutId,
        host: &HostId,
        close_as: impl Into<Option<CloseAs>>,
    ) {
        let Some(rollout) = self.state.rollouts.get_mut(id) else { return };
        let cluster = rollout.cluster.clone();
        let Some(lock) = self.state.locks.get_mut(&cluster) else { return };
        lock.stage = LockStage::Closing;
        let token = lock.token;
        if let Some(run) = rollout.host_mut(host) {
            run.on_close_ordered(close_as.into());
        }
        if let Some(registration) = self.state.hosts.get_mut(host) {
            registration.push_order(&cluster, token, OrderKind::Close, id, OrderBody::Nothing);
        }
    }

    pub(crate) fn close_broken(&mut self, token: Token) -> Response {
        let Some(broken) = self.state.broken.iter_mut().find(|b| b.token == token) else {
            return Response::ignored("no broken lock has this fencing token");
        };
        if !broken.settled || is_read_only(&self.state.hosts, &broken.host) {
            return Response::ignored("the broken lock's host is not settled");
        }
        // Clear the flag so that only one order is sent. The host's next report can set it again.
        broken.settled = false;
        let host = broken.host.clone();
        let cluster = broken.cluster.clone();
        let rollout = broken.rollout.clone();
        if let Some(registration) = self.state.hosts.get_mut(&host) {
            registration.push_order(
                &cluster,
                token,
                OrderKind::Close,
                &rollout,
                OrderBody::Nothing,
            );
        }
        Response::Done
    }

    /// Removes a broken lock whose token is closed, along with any abort still to be sent under it.
    pub(crate) fn remove_broken(&mut self, token: Token) {
        let hosts = &mut self.state.hosts;
        self.state.broken.retain(|broken| {
            if broken.token == token
                && let Some(registration) = hosts.get_mut(&broken.host)
            {
                registration.drop_orders(&broken.cluster, |order| order.token == token);
            }
            broken.token != token
        });
    }

    /// Releases the lock once the host's agent has durably closed the token (S3).
    pub(crate) fn release_lock(&mut self, id: &RolloutId, host: &HostId, token: Token) {
        self.remove_broken(token);
        if !self.is_lock_in_force(id, host, token) {
            return;
        }

        let Some(rollout) = self.state.rollouts.get_mut(id) else { return };
        let cluster = rollout.cluster.clone();
        self.state.locks.remove(&cluster);
        if test_breaks_rule("close-ends-one-lock") {
            self.state.locks.clear();
        }
        if let Some(registration) = self.state.hosts.get_mut(host) {
            // Whatever was still to be sent under this token would be refused.
            registration.drop_orders(&cluster, |order| order.token == token);
        }

        let skip_reason = rollout.host_mut(host).and_then(|run| run.on_released(self.at_ms));
        self.emit(id, "coordinator", EventBody::Released { host: host.clone(), token });
        if let Some(reason) = skip_reason {
            self.emit(id, "coordinator", EventBody::Skipped { host: host.clone(), reason });
        }
        self.record_rollback_soak(id, host);
        self.pause_after(id, host);
    }

    /// What S3 forbids: releasing a lock on a timeout.
    pub(crate) fn release_overdue(&mut self, rollout: &RolloutId) {
        let Some(lock) = self.state.lock_of(rollout) else { return };
        let host = lock.host.clone();
        let token = lock.token;
        if lock.granted_ms.is_some_and(|at_ms| self.at_ms > at_ms.saturating_add(500)) {
            self.release_lock(rollout, &host, token);
        }
    }

    /// Pauses as planned after a host is done. A host that was skipped or is queued again does not
    /// count.
    fn pause_after(&mut self, id: &RolloutId, host: &HostId) {
        let Some(rollout) = self.state.rollouts.get(id) else { return };
        if rollout.host(host).is_none_or(|run| run.phase() != HostPhase::Done) {
            return;
        }

        if rollout.is_pause_planned() && rollout.state == RolloutState::Running {
            self.set_state(id, RolloutState::Paused);
        }
    }
}

/// Returns whether a host's ledger is stale: then it gets no orders, and no decision rests on its
/// earlier reports (S8).
fn is_read_only(hosts: &Hosts, host: &HostId) -> bool {
    hosts.get(host).is_some_and(|e| e.stale_ledger.is_some())
        && rule_enforced("old-ledger-decides-nothing")
}

/// Returns whether an agent's reports about a lock in force on its host must be ignored (S8): it is
/// read-only, or has re-registered since.
pub(crate) fn is_untrusted(state: &State, host: &HostId) -> bool {
    is_read_only(&state.hosts, host)
        || state.locks.values().any(|lock| &lock.host == host && lock.forgotten)
}
