//! The operator: starts rollouts, acts at bad moments while things go wrong, and afterwards does what
//! `explain` and the reasons say, nothing else.

use grayfin_coordinator_core::{
    Cmd, Response, plan,
    state::{
        LockStage,
        commands::{Control, ControlAction},
        rollout::RolloutStart,
    },
    status_view::hosts::explain,
};
use grayfin_types::{
    Code, RolloutId, Token,
    plan::{CanarySpec, FAILED_VERSION, PauseAfter, PlanRequest, Policy},
    reason::Reason,
    rollout::RolloutState,
};

use crate::{
    cluster::{NEW, parse_version},
    group::hasher,
    message::SimEvent,
    rng::Rng,
    world::World,
};

/// The operator looks this often.
const LOOK_MS: u64 = 250;

/// The simulated operator's state.
#[derive(Debug)]
pub struct Operator {
    canary: bool,
    pause_after: PauseAfter,
    /// How likely an act at a bad moment is, in a hundred looks.
    rash: u64,
    rollouts: u64,
    /// When the last one began.
    pub(crate) started_ms: u64,
    requests: u64,
    /// Welcomes refused because of an older authority, since the last look.
    pub refused: u64,
    /// Looks that saw any, one after the other.
    pub(crate) refusals: u32,
    /// Hosts attested as powered off.
    pub(crate) gone: Vec<usize>,
    /// The same state was seen so often.
    stuck: u32,
    last: Option<(RolloutId, RolloutState, u64)>,
    /// What stood against the last plan.
    pub against: Vec<Reason>,
}

/// The limits of a rollout, scaled to some hundredths of a real cluster's.
pub fn policy() -> Policy {
    Policy {
        soak_ms: 600,
        leader_settled_ms: 300,
        constructing_look_ms: 300,
        fact_age_max_ms: 700,
        recover_timeout_ms: 4_000,
        start_attempts: 2,
        stage_watch_ms: 150,
        free_floor_bytes: 1 << 20,
        // Host agents keep the list of more.
        baseline_max: 4,
        ..Policy::default()
    }
}

impl Operator {
    /// Draws one.
    pub fn new(dice: &mut Rng) -> Self {
        Self {
            canary: dice.percent(60),
            pause_after: match dice.roll(10) {
                0 => PauseAfter::First,
                1 => PauseAfter::Each,
                _ => PauseAfter::Never,
            },
            rash: if dice.percent(40) { dice.between(1, 12) } else { 0 },
            rollouts: 0,
            started_ms: 0,
            requests: 0,
            refused: 0,
            refusals: 0,
            gone: Vec::new(),
            stuck: 0,
            last: None,
            against: Vec::new(),
        }
    }

    /// Tells whether rollouts have a canary.
    pub fn has_canary(&self) -> bool {
        self.canary
    }

    /// Tells whether the host was attested as powered off.
    pub fn is_attested_off(&self, h: usize) -> bool {
        self.gone.contains(&h)
    }
}

impl World {
    /// The operator looks and acts.
    pub(crate) fn operate(&mut self) {
        self.schedule(LOOK_MS, SimEvent::Operator);
        self.clear_faults();
        self.break_stopped();
        if self.groups[0].leader.is_none() {
            return;
        }
        self.acknowledge_losses();
        self.operate_repairs();
        self.operate_fleet();
        let left_alone = self.end_abandoned_turns();
        let active =
            self.groups[0].state.active_rollout(&self.cluster.id).map(|r| (r.id.clone(), r.state));
        if self.chaos.over && !self.tools.has_live_job(self.now_ms) {
            self.repair_hosts();
            self.repair_coordinators();
        }
        match active {
            None if self.is_left_to_fleet_rollout() => {}
            None if self.tools.go_first() => {}
            None => self.start_rollout(),
            Some((id, _)) if left_alone => {
                if self.tools.are_disturbed() {
                    self.act_at_random(&id);
                }
            }
            Some((id, state)) if self.chaos.over => self.follow_suggestions(&id, state),
            Some((id, state)) => {
                if self.dice.percent(self.operator.rash) {
                    self.act_at_random(&id);
                } else if self.dice.percent(15) {
                    self.follow_suggestions(&id, state);
                }
            }
        }
    }

    /// Lost rows block the cluster until then.
    fn acknowledge_losses(&mut self) {
        let active = self.groups[0].state.active_rollout(&self.cluster.id);
        let is_unreadable =
            active.is_some_and(|it| it.waiting.iter().any(|why| why.code == Code::RowsUnverified));
        let lost = (self.groups[0].state.rollouts.values())
            .filter(|it| it.cluster == self.cluster.id && it.state.is_final())
            .find(|it| it.has_open_loss() || is_unreadable && it.has_unverified_rows())
            .map(|it| it.id.clone());
        if let Some(id) = lost.filter(|_| self.chaos.over || self.dice.percent(20))
            && self.control(&id, ControlAction::AcknowledgeLoss) == Some(Response::Done)
        {
            self.tally.record("remedy: acknowledge-loss");
        }
    }

    fn start_rollout(&mut self) {
        let Some(r) = self.groups[0].leader else { return };
        let now_ms = self.now_ms;
        let until_ms = now_ms + 1_000;
        let target = Some(parse_version(NEW));
        let canary = if self.operator.canary {
            CanarySpec::New { rows_per_second: 100 }
        } else {
            CanarySpec::Off
        };
        let (accept_losses, mut overrides) = self.requested_overrides();
        overrides.extend(self.dead_host_override());
        // The faults were the cause, not the version.
        if self.operator.against.iter().any(|why| why.code == Code::VersionFailed) {
            overrides.push((FAILED_VERSION.to_owned(), "a fault".to_owned()));
        }
        let request = PlanRequest {
            accept_losses,
            overrides,
            canary,
            pause_after: self.operator.pause_after,
            recovery: self.requested_recovery(),
            by: "ann".to_owned(),
            ..self.isolation_request().unwrap_or_else(|| self.plain_request())
        };
        let group = &mut self.groups[0];
        group.replicas[r].view.request_probes(&self.cluster.id, target, until_ms);
        let view = &group.replicas[r].view;
        let answer = plan::build(&group.state, view, &request, &policy(), &hasher, now_ms);
        self.operator.against = if answer.ready {
            Vec::new()
        } else {
            let findings = answer.findings.iter();
            findings.flat_map(|f| f.decision.reasons().to_vec()).collect()
        };
        let Some(plan) = answer.plan.filter(|_| answer.ready) else { return };
        let nothing_to_do = plan.hosts.iter().all(|host| host.already_done);
        if self.is_finished() || (nothing_to_do && !self.chaos.over && self.dice.percent(95)) {
            return;
        }
        let rollout = self.next_rollout();
        let start = RolloutStart {
            request_id: format!("start-{rollout}"),
            rollout,
            plan,
            findings: answer.findings,
            by: "ann".to_owned(),
        };
        if matches!(self.propose(0, Cmd::Start(Box::new(start))), Some(Response::Started { .. })) {
            self.operator.started_ms = now_ms;
            self.tally.record("rollout started");
        }
    }

    /// Makes the id of this cluster's next rollout.
    pub(crate) fn next_rollout(&mut self) -> RolloutId {
        self.operator.rollouts += 1;
        let (cluster, number) = (&self.cluster.id, self.operator.rollouts);
        RolloutId::new(format!("{cluster}-{number}-{}", self.now_ms)).expect("a short plain name")
    }

    pub(crate) fn control(&mut self, id: &RolloutId, action: ControlAction) -> Option<Response> {
        self.operator.requests += 1;
        let control = Control {
            request_id: format!("control-{}-{}", self.cluster.id, self.operator.requests),
            rollout: id.clone(),
            action,
            reason: "because".to_owned(),
            by: "ann".to_owned(),
        };
        let unnamed =
            if self.chaos.over { self.missing_suggestion(id, &control.action) } else { None };
        if self.dice.percent(5) {
            // The client asks again with the same request.
            drop(self.propose(0, Cmd::Control(control.clone())));
        }
        let answer = self.propose(0, Cmd::Control(control));
        if let Some(what) = unnamed.filter(|_| answer == Some(Response::Done)) {
            self.tally.record(what);
        }
        answer
    }

    fn act_at_random(&mut self, id: &RolloutId) {
        let lock = self.groups[0].state.locks.get(&self.cluster.id).map(|h| h.token);
        let (action, what) = match self.dice.roll(8) {
            0 | 1 => (ControlAction::Pause, "operator paused"),
            2 => (ControlAction::Resume, "operator resumed"),
            3 => (ControlAction::Retry, "operator retried"),
            4 => (ControlAction::Abort, "operator aborted"),
            5 => {
                let host = self.agents[self.dice.index(self.agents.len())].id.clone();
                let host = self.dice.percent(50).then_some(host);
                (ControlAction::Skip { host }, "operator skipped")
            }
            6 => (ControlAction::RollbackHost, "operator rolled back"),
            _ => {
                let Some(token) = lock else { return };
                let token =
                    if self.dice.percent(20) { Token(token.0.saturating_sub(1)) } else { token };
                (ControlAction::BreakLock { token }, "operator broke a lock")
            }
        };
        let named = match &action {
            ControlAction::BreakLock { token } => Some(*token),
            ControlAction::Pause
            | ControlAction::Resume
            | ControlAction::EndPause
            | ControlAction::Abort
            | ControlAction::Retry
            | ControlAction::Skip { .. }
            | ControlAction::LeaveDown
            | ControlAction::LeaveDownAtRisk
            | ControlAction::RollbackHost
            | ControlAction::Vouch { .. }
            | ControlAction::AcknowledgeHost { .. }
            | ControlAction::MuteHost { .. }
            | ControlAction::AcceptFailures { .. }
            | ControlAction::AcknowledgeLoss
            | ControlAction::GiveBack
            | ControlAction::AwaitReboot { .. }
            | ControlAction::AttestPoweredOff { .. }
            | ControlAction::Readmit { .. } => None,
        };
        if self.control(id, action) == Some(Response::Done) {
            self.tally.record(what);
            self.truth.expect("S3", named.is_none() || named == lock, || {
                format!("a break of {named:?} worked while {lock:?} was open")
            });
        }
    }

    /// A go is just being asked for.
    pub(crate) fn abort_at_a_bad_moment(&mut self) {
        let rash = !self.chaos.over && self.operator.rash > 0 && self.dice.percent(5);
        let active = self.groups[0].state.active_rollout(&self.cluster.id).map(|r| r.id.clone());
        if let Some(id) = active.filter(|_| rash)
            && self.control(&id, ControlAction::Abort) == Some(Response::Done)
        {
            self.tally.record("operator aborted while a permit was asked for");
        }
    }

    /// Does what `explain` says, first the mildest, and the next one if nothing comes of it.
    fn follow_suggestions(&mut self, id: &RolloutId, state: RolloutState) {
        let seq = self.groups[0].state.rollouts.get(id).map_or(0, |r| r.last_seq.0);
        // Rows that went with a dead host are read again for ever, and each time is an event.
        let seq = if state == RolloutState::Verifying { 0 } else { seq };
        let now = (id.clone(), state, seq);
        if self.operator.last.as_ref() == Some(&now) {
            self.operator.stuck += 1;
        } else {
            self.operator.last = Some(now);
            if state != RolloutState::Halted {
                self.operator.stuck = 0;
            }
        }
        match state {
            RolloutState::Paused => {
                if self.control(id, ControlAction::Resume) == Some(Response::Done) {
                    self.tally.record("remedy: resume");
                }
            }
            RolloutState::Halted => self.remedy(id),
            RolloutState::Staging
            | RolloutState::Running
            | RolloutState::Aborting
            | RolloutState::Verifying
            | RolloutState::Succeeded
            | RolloutState::Incomplete
            | RolloutState::Aborted
            | RolloutState::Failed => {
                // A host agent that will not come back, or is read-only, is a person's affair. A window that
                // opens, and a partner's end, are waited for.
                let rollout = self.groups[0].state.rollouts.get(id);
                let passes = |why: &Reason| {
                    matches!(why.code, Code::WindowClosed | Code::NoWindow | Code::PartnerBusy)
                };
                let passes = rollout.is_some_and(|rollout| rollout.waiting.iter().any(passes));
                if self.operator.stuck > if passes { 204 } else { 24 } {
                    self.last_resort(id);
                }
            }
        }
    }

    fn remedy(&mut self, id: &RolloutId) {
        let Some(r) = self.groups[0].leader else { return };
        let group = &self.groups[0];
        let Some(told) = explain(&group.state, &group.replicas[r].view, id, self.now_ms) else {
            return;
        };
        let verbs: Vec<String> = told
            .commands
            .iter()
            .filter(|command| !command.contains("--leave-down"))
            .filter_map(|command| command.split_whitespace().nth(2).map(str::to_owned))
            .collect();
        if self.chaos.over {
            // The cause is gone: rows that were lost were put back by a person.
            self.cluster.lost_rows = 0;
            self.restore_memory();
        }
        self.operator.stuck += 1;
        if self.operator.stuck > 24 {
            self.last_resort(id);
            return;
        }
        // Each of them in turn, the first one twice as often.
        let at = usize::try_from(self.operator.stuck / 3).unwrap_or(0) % verbs.len().max(1);
        let (action, what) = match verbs.get(at).map(String::as_str) {
            Some("retry") => (ControlAction::Retry, "remedy: retry"),
            Some("resume") => (ControlAction::Resume, "remedy: resume"),
            Some("rollback-host") => (ControlAction::RollbackHost, "remedy: rollback-host"),
            Some("skip") => (ControlAction::Skip { host: None }, "remedy: skip"),
            Some("abort") => (ControlAction::Abort, "remedy: abort"),
            Some("break") => return self.last_resort(id),
            Some(_) | None => return,
        };
        if self.control(id, action) == Some(Response::Done) {
            self.tally.record(what);
        }
    }

    /// What remains when nothing else leads on: abort, and then break, if that is named; break alone if an
    /// abort is not. If neither is, the run does not end, and fails.
    fn last_resort(&mut self, id: &RolloutId) {
        let lock = self.groups[0].state.locks.get(&self.cluster.id);
        let held = lock.filter(|h| h.stage != LockStage::Acquiring).map(|h| h.token);
        let state = self.groups[0].state.rollouts.get(id).map(|r| r.state);
        let breaks = state == Some(RolloutState::Aborting)
            || self.missing_suggestion(id, &ControlAction::Abort).is_some();
        let (action, what, stuck) = match held.filter(|_| breaks) {
            Some(token) => (ControlAction::BreakLock { token }, "remedy: lock break", 0),
            None => (ControlAction::Abort, "remedy: abort at last", 12),
        };
        if self.missing_suggestion(id, &action).is_none()
            && self.control(id, action) == Some(Response::Done)
        {
            self.tally.record(what);
            self.operator.stuck = stuck;
        }
    }

    pub(crate) fn restore_memory(&mut self) {
        for host in &mut self.cluster.hosts {
            host.memory_there = true;
        }
    }

    /// Tells whether all that can be reached is reached.
    pub fn is_finished(&self) -> bool {
        // Asked after everything that happens: what costs least and fails most comes first.
        if !self.chaos.over || self.groups[0].leader.is_none() {
            return false;
        }
        let state = &self.groups[0].state;
        if state.active_rollout(&self.cluster.id).is_some() || !self.settings_settled() {
            return false;
        }
        if self.tools.are_busy(self.now_ms) {
            return false;
        }
        if self.cluster.hosts.iter().any(|host| host.dead) {
            // No rollout can begin before the host is replaced; nothing may stay half-way.
            return (0..self.agents.len())
                .all(|h| self.cluster.hosts[h].dead || self.truth.hosts[h].disturbed.is_none());
        }
        let last = state.newest_rollout(Some(&self.cluster.id)).map(|r| r.state);
        if last != Some(RolloutState::Succeeded) {
            return false;
        }
        let target = self.target_version();
        self.cluster.nodes.iter().all(|n| n.up && n.version == target)
            && self.agents.iter().all(|a| a.state.lock.is_none())
    }
}
