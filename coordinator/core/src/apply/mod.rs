//! The one entry point for changes of the state: deterministic and total.
//!
//! Each transition is a method of `Applier`. Most are in this module. The others stand beside their
//! subject, in `decide`, `fleet` and `packages`.
//!
//! No command is assumed to be applicable: it may have been decided on an older state, or be a
//! duplicate. A command that no longer applies gets [`Response::Ignored`] and changes nothing.

mod alarms;
mod caveats;
mod clocks;
mod cluster_names;
mod control;
pub(crate) mod data_loss;
mod deadlines;
pub mod event_log;
pub mod failures;
mod history;
pub(crate) mod host_agents;
mod invariants;
mod joining;
mod left_down;
pub mod locks;
mod lost_state;
mod notifications;
mod outages;
pub mod requests;
mod rollback;
pub(crate) mod rollout;
mod temporary_settings;
mod turns;
pub(crate) mod workload;

use grayfin_types::{
    HostId, Incarnation, RolloutId, Token,
    events::{Event, EventBody},
    reason::Reason,
    rollout::{HostPhase, RolloutState},
    rule::test_breaks_rule,
};

pub use self::invariants::{ALL, Violation, check_invariants, check_transition};
use crate::{
    Hasher,
    advice::deadlines::shown_waits,
    state::{
        CanaryPhase, HostRun, LockStage, OrderKind, State,
        commands::{Cmd, Response, StampedCmd},
    },
};

/// The result of applying a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Applied {
    pub response: Response,
    /// Events to append to the logs of their rollouts, in the same transaction as the state.
    pub events: Vec<Event>,
    /// Rollouts that were evicted: their events may be deleted.
    pub forgotten: Vec<RolloutId>,
    /// Invariants that no longer hold, which is a bug. The driver reports them and stops.
    pub violations: Vec<Violation>,
}

/// Applies a command.
pub fn apply(state: &mut State, command: &StampedCmd, hasher: Hasher<'_>) -> Applied {
    run_applier(state, command.at_ms, hasher, |applier| {
        applier.cert_serial.clone_from(&command.cert_serial);
        applier.request_digest.clone_from(&command.request_digest);
        let response = applier.dispatch(&command.cmd);
        applier.record_history(command, &response);
        response
    })
}

/// Changes the state, numbers and hash-chains the emitted events, and checks the invariants
/// afterwards.
fn run_applier(
    state: &mut State,
    at_ms: u64,
    hasher: Hasher<'_>,
    work: impl FnOnce(&mut Applier<'_>) -> Response,
) -> Applied {
    let last_token = state.last_token;
    let mut applier = Applier::new(state, at_ms, hasher);
    let response = work(&mut applier);
    let events = applier.events;
    let forgotten = applier.forgotten;
    let mut violations = check_invariants(state);
    violations.extend(check_transition(last_token, state));
    Applied { response, events, forgotten, violations }
}

/// Returns the state that a change would leave. Its events are dropped, and nothing of it may be
/// stored.
pub(crate) fn assume(state: &State, at_ms: u64, change: impl FnOnce(&mut Applier<'_>)) -> State {
    let mut state = state.clone();
    change(&mut Applier::new(&mut state, at_ms, &|_| String::new()));
    state
}

/// The context in which one command is applied to the state.
pub(crate) struct Applier<'a> {
    pub(crate) state: &'a mut State,
    pub(crate) at_ms: u64,
    /// Serial number of the requester's certificate.
    pub(crate) cert_serial: String,
    /// See [`StampedCmd::request_digest`].
    pub(crate) request_digest: String,
    hasher: Hasher<'a>,
    events: Vec<Event>,
    pub(crate) forgotten: Vec<RolloutId>,
    has_changed_rollout_state: bool,
}

impl<'a> Applier<'a> {
    const fn new(state: &'a mut State, at_ms: u64, hasher: Hasher<'a>) -> Self {
        Self {
            state,
            at_ms,
            cert_serial: String::new(),
            request_digest: String::new(),
            hasher,
            events: Vec::new(),
            forgotten: Vec::new(),
            has_changed_rollout_state: false,
        }
    }

    fn dispatch(&mut self, cmd: &Cmd) -> Response {
        match cmd {
            Cmd::Bootstrap { group, incarnation } => self.found_group(group, *incarnation),
            Cmd::Lease { coordinator, term } => self.record_lease(*coordinator, *term),
            Cmd::ClockChanged { jump_ms } => self.follow_clock(*jump_ms),
            Cmd::Coordinators(request) => self
                .run_idempotent(&request.request_id, |applier| applier.apply_group_change(request)),
            Cmd::Join(request) => self.apply_admission(request),
            Cmd::Package(request) => {
                self.run_idempotent(&request.request_id, |applier| applier.apply_package(request))
            }
            Cmd::Notification(action) => self.apply_notification(action),
            Cmd::Fleet(cmd) => self.apply_fleet_cmd(cmd),
            Cmd::Register(register) => self.register(register),
            Cmd::Start(start) => {
                self.run_idempotent(&start.request_id, |applier| applier.start_rollout(start))
            }
            Cmd::Control(control) => {
                self.run_idempotent(&control.request_id, |applier| applier.apply_control(control))
            }
            Cmd::Proof(observation) => self.record_candidate_observation(observation),
            Cmd::Turn { rollout, change } => self.change_turn(rollout, *change),
            Cmd::Stage { rollout, hosts, watched } => {
                self.order_staging(rollout, hosts, watched.as_ref())
            }
            Cmd::StagingDisturbed { rollout, watched, reason } => {
                self.halt_disturbed_staging(rollout, watched, reason)
            }
            Cmd::WatchProcesses { rollout, host, watched, exits, clean_exits, on_full_volume } => {
                self.watch_processes(rollout, host, watched, exits, clean_exits, on_full_volume)
            }
            Cmd::RecordOutages { rollout, down, up } => self.record_outages(rollout, down, up),
            Cmd::RecordProbes { rollout, before, after, refusing_before } => {
                self.record_probes(rollout, before, after.as_ref(), refusing_before.as_ref())
            }
            Cmd::RecordWorkload { rollout, host, baseline } => {
                self.record_workload(rollout, host, baseline)
            }
            Cmd::RecordCaveats { rollout, caveats } => self.record_caveats(rollout, caveats),
            Cmd::RecordLosses { rollout, losses } => self.record_losses(rollout, losses),
            Cmd::RecordFailure { rollout, reason } => self.record_abort_failure(rollout, reason),
            Cmd::RecordPipelines { rollout, healthy, unjudged } => {
                self.record_pipelines(rollout, healthy, unjudged)
            }
            Cmd::AllocateToken { rollout, host } => self.allocate_token(rollout, host),
            Cmd::AbandonToken { rollout, token } => self.abandon_token(rollout, *token),
            Cmd::RecordPromise(answer) => self.record_promise(answer),
            Cmd::Grant { rollout, host, token, reason, findings, skipped } => {
                self.grant_lock(rollout, host, *token, reason, findings, skipped)
            }
            Cmd::OrderAnswered(answer) => self.order_answered(answer),
            Cmd::Reported { report } => self.commit_report(report),
            Cmd::Permit(decision) => self.record_permit(decision),
            Cmd::Close { rollout, host, token, soaked_ms } => {
                self.close_lock(rollout, host, *token, *soaked_ms)
            }
            Cmd::CloseBroken { token } => self.close_broken(*token),
            Cmd::SkipDone { rollout, host, reason } => self.skip_done(rollout, host, reason),
            Cmd::SetBaseline { rollout, chunks, baselines, baselines_of } => {
                self.set_baseline(rollout, chunks, baselines, baselines_of.as_ref())
            }
            Cmd::CanaryStart { rollout, host, idle } => self.canary_start(rollout, host, *idle),
            Cmd::CanaryStop { rollout, end } => self.canary_stop(rollout, *end),
            Cmd::CanaryGiveUp { rollout } => self.canary_give_up(rollout),
            Cmd::CanaryCheck { rollout, purpose } => self.canary_check(rollout, purpose),
            Cmd::CanaryReported(report) => self.canary_reported(report),
            Cmd::Temporary { cluster, asked, copies } => {
                self.set_temporary(cluster, asked, *copies)
            }
            Cmd::Former {} => Response::ignored("this command has no effect any more"),
            Cmd::SiteChecked { rollout, result, findings } => {
                self.apply_site_check(rollout, result, findings)
            }
            Cmd::HostRecovered { rollout, host, only_codes } => {
                self.clear_recovered_host(rollout, host, only_codes)
            }
            Cmd::VersionProven { rollout } => self.record_proven_version(rollout),
            Cmd::RecordHaltCauses { rollout, seq, causes } => {
                self.record_halt_causes(rollout, *seq, causes)
            }
            Cmd::LeaderSeen { rollout, leader } => self.record_leader(rollout, leader),
            Cmd::Waiting { rollout, reasons } => {
                if test_breaks_rule("no-release-by-time") {
                    self.release_overdue(rollout);
                }
                self.apply_waiting(rollout, reasons)
            }
            Cmd::Halt { rollout, reason } => self.halt_by_decision(rollout, reason),
            Cmd::Verify { rollout } => self.begin_verification(rollout),
            Cmd::Finish { rollout, versions, ok, unapplied_settings } => {
                self.finish(rollout, versions, *ok, unapplied_settings)
            }
            Cmd::FinishAbort { rollout } => self.finish_abort(rollout),
        }
    }

    /// Appends an operator's action to the log of every unfinished rollout.
    pub(crate) fn broadcast_action(&mut self, by: &str, body: &EventBody) {
        for rollout in self.unfinished_ids() {
            self.emit_action(&rollout, by, body.clone());
        }
    }

    pub(crate) fn unfinished_ids(&self) -> Vec<RolloutId> {
        self.state.unfinished_rollouts().map(|rollout| rollout.id.clone()).collect()
    }

    /// Appends the requester's action to a rollout's log, with the certificate that was used.
    pub(crate) fn emit_action(&mut self, rollout: &RolloutId, by: &str, body: EventBody) {
        self.append(rollout, by, self.cert_serial.clone(), body);
    }

    /// Appends an event to a rollout's log.
    pub(crate) fn emit(&mut self, rollout: &RolloutId, by: &str, body: EventBody) {
        self.append(rollout, by, String::new(), body);
    }

    /// Appends a numbered, hash-chained event to a rollout's log, unless the rollout has ended.
    fn append(&mut self, id: &RolloutId, by: &str, cert_serial: String, body: EventBody) {
        let Some(rollout) = self.state.rollouts.get_mut(id) else { return };
        if rollout.ended_ms.is_some() {
            return;
        }

        let mut event = Event {
            rollout: id.clone(),
            seq: rollout.last_seq.next(),
            at_ms: self.at_ms,
            by: by.to_owned(),
            cert_serial,
            body,
            previous: rollout.last_hash.clone(),
            hash: String::new(),
        };
        event_log::set_hash(&mut event, self.hasher);

        rollout.last_seq = event.seq;
        rollout.last_hash.clone_from(&event.hash);
        self.events.push(event);
    }

    /// Changes a rollout's state, emits an event, and cleans up if the state is final.
    pub(crate) fn set_state(&mut self, id: &RolloutId, new_state: RolloutState) {
        if self.state_of(id).is_none_or(|from| from == new_state || from.is_final()) {
            return;
        }

        self.has_changed_rollout_state = true;
        self.update_failures(id, new_state);
        let Some(rollout) = self.state.rollouts.get_mut(id) else { return };
        rollout.state = new_state;
        rollout.wait_clocks = None;
        // Nobody has aborted it, and its success follows.
        let is_silent = new_state == RolloutState::Aborting && rollout.has_isolated();
        if new_state == RolloutState::Paused {
            rollout.pending_losses.clear();
        }
        // A failed or incomplete rollout retains its reason.
        if !matches!(
            new_state,
            RolloutState::Halted | RolloutState::Failed | RolloutState::Incomplete
        ) {
            rollout.halt.reason = None;
        }

        if new_state.is_final() {
            self.clean_up(id);
            self.record_unverified_rows(id);
        }
        if !is_silent {
            self.emit(id, "coordinator", EventBody::State { state: new_state });
        }
        // Only after the last event: the log of a rollout with an end time takes no more.
        if new_state.is_final()
            && let Some(entry) = self.state.rollouts.get_mut(id)
        {
            entry.ended_ms = Some(self.at_ms);
        }

        self.notify_state_change(id, new_state);
        self.advance_candidate(id, new_state);
        self.update_fleet_rollout_member(id, new_state);
    }

    /// Halts the rollout: the lock stays and an operator decides.
    pub(crate) fn halt(&mut self, id: &RolloutId, reason: Reason) {
        let Some(rollout) = self.state.rollouts.get_mut(id) else { return };
        if rollout.state.is_final() {
            return;
        }

        let earlier_causes = rollout.halt.causes.clone();
        let waits = rollout.waiting.clone();
        rollout.halt.reason = Some(reason.clone());
        rollout.halt.at_ms = Some(self.at_ms);
        rollout.hosts.iter_mut().for_each(HostRun::on_check_failed);
        if rollout.records_failures() {
            rollout.hosts.iter_mut().for_each(HostRun::discard_timing);
        }

        self.set_waiting(id, vec![reason]);
        self.set_state(id, RolloutState::Halted);
        self.collect_halt_causes(id, earlier_causes, waits);
    }

    /// Records what a rollout waits for, and emits an event if that changed.
    pub(crate) fn set_waiting(&mut self, id: &RolloutId, reasons: Vec<Reason>) {
        let Some(rollout) = self.state.rollouts.get_mut(id) else { return };
        if rollout.waiting == reasons {
            return;
        }
        rollout.waiting.clone_from(&reasons);
        rollout.waiting_since_ms = (!reasons.is_empty()).then_some(self.at_ms);
        self.emit_waits(id);
    }

    /// The log has alarms and deadlines as reasons of a wait.
    pub(crate) fn emit_waits(&mut self, id: &RolloutId) {
        let Some(rollout) = self.state.rollouts.get(id) else { return };
        let reasons = shown_waits(self.state, rollout, rollout.waiting.clone());
        self.emit(id, "coordinator", EventBody::Waiting { reasons });
    }

    /// Drops obsolete orders once a rollout is final, and stops a canary that still runs.
    fn clean_up(&mut self, id: &RolloutId) {
        let Some(rollout) = self.state.rollouts.get_mut(id) else { return };
        rollout.waiting.clear();
        rollout.waiting_since_ms = None;

        let cluster = rollout.cluster.clone();
        let stop_order = rollout.canary_order();
        let writer = match &rollout.canary.phase {
            CanaryPhase::Starting { host } | CanaryPhase::Writing { host } => Some(host.clone()),
            CanaryPhase::Off
            | CanaryPhase::Idle
            | CanaryPhase::Stopping { .. }
            | CanaryPhase::Ended => None,
        };
        if rollout.canary.phase != CanaryPhase::Off {
            rollout.canary.phase = CanaryPhase::Ended;
        }

        for run in &mut rollout.hosts {
            run.watched = None;
            if run.phase() == HostPhase::Granting {
                run.on_lock_given_up();
            }
        }

        self.drop_obsolete_orders(id, &cluster);
        if let Some(host) = writer.and_then(|host| self.state.hosts.get_mut(&host)) {
            host.push_order(&cluster, Token(0), OrderKind::CanaryStop, id, stop_order);
        }
    }

    /// Drops a rollout's pending orders, except those that close a lock or stop the canary.
    fn drop_obsolete_orders(&mut self, id: &RolloutId, cluster: &grayfin_types::ClusterId) {
        let hosts_with_orders = self.state.hosts.with_orders().map(|e| e.host.clone());
        for host in hosts_with_orders.collect::<Vec<HostId>>() {
            let Some(registration) = self.state.hosts.get_mut(&host) else { continue };
            registration.drop_orders(cluster, |order| {
                &order.rollout == id
                    && !matches!(order.kind, OrderKind::Close | OrderKind::CanaryStop)
            });
        }
    }
}

// Recovery from a stale state: one restored from a backup, or the copy of a group's one surviving
// coordinator.

/// More fencing tokens than a group allocates in its lifetime, at one per host of a rollout.
pub const TOKEN_LEAP: u64 = 1_000_000;

/// Makes a stale state safe to resume from. Not a command: it is applied to the files of a stopped
/// coordinator, under an incarnation that an operator raised (S2).
///
/// - Fencing tokens skip every one that may have been allocated since.
/// - Rollouts in progress are aborted: hosts may be further along than recorded here, and a lock
///   may have been closed since, and another host held. Nothing more goes down under a lock that
///   was in force; its host comes up (S2, S3). The next rollout skips hosts that are done.
/// - The settings on DolphinDB's controllers may be newer than these: host agents report that
///   (S10).
pub fn restore(
    state: &mut State,
    incarnation: Incarnation,
    why: &str,
    at_ms: u64,
    hasher: Hasher<'_>,
) -> Applied {
    run_applier(state, at_ms, hasher, |applier| applier.apply_restore(incarnation, why))
}

impl Applier<'_> {
    /// Adapts a restored state: skips the tokens that may have been allocated since it was saved,
    /// marks the granted locks as outdated, and aborts all unfinished rollouts.
    fn apply_restore(&mut self, incarnation: Incarnation, why: &str) -> Response {
        self.state.incarnation = incarnation;
        self.state.lease = None;
        self.state.last_token = Token(self.state.last_token.0.saturating_add(TOKEN_LEAP));
        self.clear_rewinds();
        if test_breaks_rule("lock-ends-with-restore") {
            return Response::Done;
        }

        for lock in self.state.locks.values_mut() {
            lock.restored_since |= lock.stage != LockStage::Acquiring;
        }
        for id in self.unfinished_ids() {
            let body = EventBody::Operator { action: "abort".to_owned(), reason: why.to_owned() };
            self.emit(&id, "coordinator", body);
            self.abort(&id);
        }
        Response::Done
    }
}
