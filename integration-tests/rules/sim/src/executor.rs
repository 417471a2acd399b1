//! What steps do on the model's machines: the contract of the real executor, in small pieces between
//! which the process can die.

use grayfin_agent_core::host_sequence::{PrecheckResult, SequenceRun};
use grayfin_types::{
    Code, Token,
    ids::NodeRole,
    rule::check_rule,
    step::{Effect, Step},
};
use serde_json::Value;

use crate::{
    agent::{Call, CallKind, StepFault},
    cluster::{Backup, InstalledSoftware},
    facts::{ProbeFault, guard},
    world::World,
};

/// What is left of a step's time for its other nodes when a controller does not get its settings again.
const SET_AGAIN_LEFT_MS: u64 = 500;

/// The first seed in which the DolphinDB agent goes before its data nodes. In those below it goes with the
/// controllers, as with older host agents.
pub const AGENT_FIRST_FROM: u64 = 5_000_000_000_000;

/// How a piece of a call ended.
pub(crate) enum Flow {
    /// Continue after so many milliseconds.
    Wait(u64),
    /// The call is over.
    Done(Result<PrecheckResult, (Code, String)>),
    /// The process is dead.
    Died,
}

pub(crate) fn fail(code: Code, why: &str) -> Flow {
    Flow::Done(Err((code, why.to_owned())))
}

/// The call is over, and all went well.
pub(crate) const FINE: Flow = Flow::Done(Ok(PrecheckResult::Ready));

impl World {
    /// Runs one piece of the current call.
    pub(crate) fn advance_call(&mut self, h: usize) {
        let Some(mut call) = self.agents[h].call.clone() else { return };
        if self.chaos.steady && self.now_ms < call.waits_ms {
            // Something else woke its host agent; its own time comes.
            return;
        }
        if self.crashes_mid_step(h, call.what, call.step) {
            if self.agents[h].up {
                self.agents[h].woken = false;
                self.wake(h, 1);
            }
            return;
        }
        let turned = self.lock(h).is_some_and(SequenceRun::must_roll_back);
        let gone = call.what != CallKind::Stage && self.lock(h).is_none();
        let life = self.agents[h].life;
        let flow = if gone {
            fail(Code::Aborted, "the lock is gone")
        } else if turned && matches!(call.what, CallKind::Check | CallKind::Run) {
            self.tally.record("step ended early by an operator");
            fail(Code::Aborted, "an operator turned the sequence")
        } else if self.now_ms > call.deadline_ms {
            self.tally.record("step reached its limit");
            fail(Code::StepTimeout, "it did not end in time")
        } else {
            match self.injected_step_fault(h, &call) {
                Some(flow) => flow,
                None => self.run_piece(h, &mut call),
            }
        };
        if self.agents[h].life != life || !self.agents[h].up {
            return;
        }
        match flow {
            Flow::Wait(ms) => {
                call.waits_ms = self.now_ms + ms;
                self.agents[h].call = Some(call);
                self.agents[h].woken = false;
                self.wake(h, ms);
            }
            Flow::Done(result) => {
                self.agents[h].woken = false;
                self.finish_call(h, result);
            }
            Flow::Died => {}
        }
    }

    fn injected_step_fault(&mut self, h: usize, call: &Call) -> Option<Flow> {
        if call.what == CallKind::Check || call.already {
            return None;
        }
        let undo = call.what == CallKind::Undo;
        let faults = &mut self.agents[h].faults;
        let at = faults.iter().position(|(s, u, _)| *s == call.step && *u == undo)?;
        let (_, _, fault) = faults[at];
        match fault {
            StepFault::Hang => {
                // Until its limit; the attempt after that goes well.
                if self.now_ms + 100 >= call.deadline_ms {
                    faults.remove(at);
                    self.tally.record("step hung");
                }
                Some(Flow::Wait(100))
            }
            StepFault::Fail => {
                faults.remove(at);
                self.tally.record(if undo { "undo failed" } else { "step failed" });
                Some(fail(Code::StopFailed, "it was made to fail"))
            }
            StepFault::Lie => {
                faults.remove(at);
                self.tally.record("step lied");
                let fine = self.is_verified(h, call.step, undo);
                Some(if fine { FINE } else { fail(Code::VersionNotReached, "nothing changed") })
            }
        }
    }

    /// What the verification after a step looks at.
    fn is_verified(&self, h: usize, step: Step, undo: bool) -> bool {
        let host = &self.cluster.hosts[h];
        match (step.effect(), undo) {
            (Effect::Unpacks, _) => host.staged,
            (Effect::ReadOnly, _) if step == Step::Join => {
                host.units_on == host.units_before && self.cluster.all_up(h)
            }
            (Effect::ReadOnly, _) | (Effect::BacksUp, true) => true,
            (Effect::StopsDataNodes, false) => {
                self.nodes_with_role(h, |role| self.stops_early(role)).is_empty()
            }
            (Effect::StopsControllers, false) => !self.cluster.any_running(h),
            (Effect::BacksUp, false) => host.interlock && self.has_backup(h),
            (Effect::ReplacesSoftware, false) => host.tree == InstalledSoftware::New,
            (Effect::ReplacesSoftware, true) => host.tree == InstalledSoftware::Old,
            (Effect::StartsNodes, _) => self.cluster.all_up(h),
            (Effect::StopsDataNodes | Effect::StopsControllers, true) => false,
        }
    }

    /// Tells whether there is a backup of this lock that was not undone: its ledger has proof of it.
    fn has_backup(&self, h: usize) -> bool {
        let (host, token) = (&self.cluster.hosts[h], self.lock(h).map(|lock| lock.token));
        host.backup.is_some_and(|b| Some(b.token) == token && b.at_ms >= host.ran_ms)
    }

    fn run_piece(&mut self, h: usize, call: &mut Call) -> Flow {
        call.at += 1;
        let is_turn = self.lock(h).is_some_and(SequenceRun::is_turn);
        match (call.what, call.step.effect()) {
            (CallKind::Check, _) if is_turn => FINE,
            (CallKind::Run, _) if is_turn && call.step == Step::Guard => {
                self.take_down(h, call, self.cluster.nodes_of(h).collect())
            }
            (CallKind::Run, _) if is_turn && !self.cluster.all_up(h) => Flow::Wait(30),
            (CallKind::Check, _) => Flow::Done(self.precheck(h, call.step)),
            (CallKind::Stage, _) | (CallKind::Run, Effect::Unpacks) => self.stage(h, call),
            (CallKind::Run, _) if call.already => {
                if call.step == Step::Guard {
                    self.tally
                        .record("host that undoing had left down continued to the new version");
                }
                if self.is_verified(h, call.step, false) {
                    FINE
                } else {
                    fail(Code::StopFailed, "it is not done any more")
                }
            }
            (CallKind::Run, _) if call.step == Step::Guard => match self.guard_all(h) {
                Ok(()) => FINE,
                Err((code, why)) => fail(code, &why),
            },
            (CallKind::Run, Effect::StopsDataNodes) => self.quiesce(h, call),
            (CallKind::Run, Effect::StopsControllers) => self.stop(h, call),
            (CallKind::Run, Effect::BacksUp) => self.back_up(h, call),
            (CallKind::Run, Effect::ReplacesSoftware) => self.upgrade(h, call),
            (CallKind::Run, Effect::StartsNodes) => self.start(h, call),
            (CallKind::Run, _) if call.step == Step::Join => self.join(h),
            (CallKind::Run, Effect::ReadOnly) => FINE,
            (CallKind::Undo, _) => self.undo(h, call.step, call),
        }
    }

    fn precheck(&self, h: usize, step: Step) -> Result<PrecheckResult, (Code, String)> {
        let host = &self.cluster.hosts[h];
        let done = match step.effect() {
            Effect::Unpacks => host.staged,
            // Nothing is left that a guard could keep from being stopped.
            Effect::ReadOnly => {
                step == Step::Guard && self.was_left_down(h) && !self.cluster.any_running(h)
            }
            Effect::StopsDataNodes => {
                self.captured_units(h).is_some()
                    && !host.units_on
                    && self.nodes_with_role(h, |role| self.stops_early(role)).is_empty()
            }
            Effect::StopsControllers => !self.cluster.any_running(h),
            Effect::BacksUp => host.interlock && !self.cluster.any_running(h) && self.has_backup(h),
            Effect::ReplacesSoftware => {
                if self.cluster.any_running(h) {
                    let why = "processes run while none may".to_owned();
                    return Ok(PrecheckResult::Refused(
                        grayfin_agent_core::host_sequence::StepFailure {
                            step,
                            code: Code::ProcessAppeared,
                            message: why,
                            finding: None,
                        },
                    ));
                }
                host.tree == InstalledSoftware::New
            }
            Effect::StartsNodes => host.tree == self.target_software() && self.cluster.all_up(h),
        };
        Ok(if done { PrecheckResult::AlreadyDone } else { PrecheckResult::Ready })
    }

    fn stage(&mut self, h: usize, call: &Call) -> Flow {
        if call.at == 1 {
            return Flow::Wait(self.dice.between(5, 60));
        }
        if self.cluster.hosts[h].full {
            self.tally.record("no room while staging");
            return fail(Code::DiskTooSmall, "no room for the package");
        }
        let news = !std::mem::replace(&mut self.cluster.hosts[h].staged, true);
        if news && call.what == CallKind::Stage && self.restart.is_none() {
            self.on_package_unpacked(h);
        }
        FINE
    }

    /// Tells whether this lock has stopped nodes here, undoing that has failed, and an operator retries.
    fn was_left_down(&self, h: usize) -> bool {
        self.lock(h).is_some_and(|lock| lock.nodes_left_down().is_some())
    }

    /// The step `guard`: nothing more is stopped beside a node that undoing has left down.
    fn guard_all(&mut self, h: usize) -> Result<(), (Code, String)> {
        if self.was_left_down(h) && !self.cluster.all_up(h) {
            self.tally.record("guard saw that undoing had left some nodes down");
            return Err((Code::NodeDown, "a node is down since the attempt before".to_owned()));
        }
        self.guard_host(h)
    }

    pub(crate) fn guard_now(&mut self, h: usize) -> Result<(), (Code, String)> {
        let blur = self.probe_fault_of(h);
        let judged = guard(&self.cluster, h, blur);
        if judged.is_err() {
            let what =
                if blur == ProbeFault::Clear { "guard refused" } else { "guard saw nothing" };
            self.tally.record(what);
        }
        judged.map(drop)
    }

    pub(crate) fn captured_units(&self, h: usize) -> Option<bool> {
        self.lock(h)?.captured("units").and_then(Value::as_bool)
    }

    fn back_up(&mut self, h: usize, call: &Call) -> Flow {
        self.cluster.hosts[h].interlock = true;
        if self.cluster.any_running(h) {
            return fail(Code::ProcessAppeared, "processes run while none may");
        }
        if call.at < 3 {
            return Flow::Wait(self.dice.between(5, 60));
        }
        if self.cluster.hosts[h].full {
            self.tally.record("no room while backing up");
            return fail(Code::DiskTooSmall, "no room for the backup");
        }
        let token = self.lock(h).map_or(Token(0), |lock| lock.token);
        self.cluster.hosts[h].backup = Some(Backup { token, at_ms: self.now_ms });
        FINE
    }

    fn upgrade(&mut self, h: usize, call: &Call) -> Flow {
        if self.cluster.any_running(h) {
            return fail(Code::ProcessAppeared, "processes run while none may");
        }
        if !self.cluster.hosts[h].interlock && self.has_stale_ledger(h) {
            // An undoing that the ledger forgot has taken it off: the real executor looks each time.
            self.tally.record("missing interlock refused an upgrade from an old ledger");
            return fail(Code::UpgradeFailed, "the interlock is not on");
        }
        self.check_swap(h);
        if call.at == 1 {
            self.cluster.hosts[h].tree = InstalledSoftware::Half;
            return Flow::Wait(self.dice.between(10, 60));
        }
        self.cluster.hosts[h].tree = InstalledSoftware::New;
        FINE
    }

    fn start(&mut self, h: usize, call: &mut Call) -> Flow {
        self.cluster.hosts[h].interlock = false;
        if call.at == 1 {
            if self.awaits_controller(h, call) {
                return Flow::Wait(20);
            }
            self.start_nodes(h, |_| true);
        }
        self.wait_for_all(h)
    }

    /// The controller gets its temporary settings again before anything else of its host starts, unless that takes
    /// too long.
    fn awaits_controller(&mut self, h: usize, call: &mut Call) -> bool {
        if self.settings.changes_none() || self.now_ms + SET_AGAIN_LEFT_MS > call.deadline_ms {
            return false;
        }
        self.start_nodes(h, |role| role == NodeRole::Controller);
        let awaits = !self.reapply_settings(h);
        if awaits {
            call.at = 0;
        }
        awaits
    }

    fn start_nodes(&mut self, h: usize, role: impl Fn(NodeRole) -> bool) {
        for node in self.cluster.nodes_of(h).collect::<Vec<_>>() {
            if role(self.cluster.nodes[node].spec.role) && !self.cluster.nodes[node].up {
                let at = self.now_ms + self.dice.between(10, 80);
                let begins = self.cluster.nodes[node].starting_at.is_none();
                let late_ms = if begins { self.slow_start_ms() } else { 0 };
                self.cluster.start(node, at + late_ms);
            }
        }
    }

    fn wait_for_all(&mut self, h: usize) -> Flow {
        if self.cluster.all_up(h) {
            return FINE;
        }
        let coming = |n: usize| {
            let node = &self.cluster.nodes[n];
            node.up || node.starting_at.is_some()
        };
        if self.cluster.nodes_of(h).all(coming) {
            return Flow::Wait(20);
        }
        self.tally.record("node did not start");
        fail(Code::StartFailed, "a node does not start")
    }

    fn join(&mut self, h: usize) -> Flow {
        self.crash_bad_start(h);
        if !self.cluster.all_up(h) {
            self.tally.record("node died after its start");
            return fail(Code::StartFailed, "a node is gone again");
        }
        if let Some(units) = self.captured_units(h) {
            self.cluster.hosts[h].units_on = units;
        }
        if self.cluster.leader.is_none() {
            return Flow::Wait(30);
        }
        FINE
    }

    /// Waits for nodes that were asked to stop; they are started again afterwards (S4).
    fn await_stopping_nodes(&mut self, h: usize, call: &mut Call) -> Option<Flow> {
        let ending = self.cluster.nodes_of(h).any(|n| self.cluster.nodes[n].is_stopping());
        if check_rule("ended-before-up-again", !ending) {
            return None;
        }
        self.tally.record("undo waited for a node on its way down");
        call.at = 0;
        Some(Flow::Wait(20))
    }

    /// Tells whether the host agent works from an old ledger, whether anybody knows or not.
    fn has_stale_ledger(&self, h: usize) -> bool {
        let truth = &self.truth.hosts[h];
        truth.stale_ledger || truth.untold
    }

    fn undo(&mut self, h: usize, step: Step, call: &mut Call) -> Flow {
        let own = self.lock(h).and_then(|lock| lock.plan.host(&self.agents[h].id));
        let is_reinstall = own.is_some_and(|it| it.from == Some(self.target_version()));
        match step.effect() {
            Effect::ReplacesSoftware if is_reinstall => FINE,
            Effect::ReplacesSoftware => {
                if self.cluster.any_running(h) {
                    return fail(Code::ProcessAppeared, "processes run while none may");
                }
                if self.cluster.hosts[h].rewritten && self.has_stale_ledger(h) {
                    // The metadata is not what the backup's manifest says: an old ledger alone is not
                    // believed (the real executor compares every file).
                    self.tally.record("metadata refused an undo from an old ledger");
                    return fail(Code::UndoImpossible, "the metadata was rewritten");
                }
                self.check_undo(h);
                if call.at == 1 && self.cluster.hosts[h].tree != InstalledSoftware::Old {
                    self.cluster.hosts[h].tree = InstalledSoftware::Half;
                    return Flow::Wait(20);
                }
                self.cluster.hosts[h].tree = InstalledSoftware::Old;
                FINE
            }
            Effect::BacksUp => {
                self.cluster.hosts[h].interlock = false;
                FINE
            }
            Effect::StopsControllers => {
                if call.at == 1 {
                    if self.awaits_controller(h, call) {
                        return Flow::Wait(20);
                    }
                    self.start_nodes(h, |role| role != NodeRole::DataNode);
                    return Flow::Wait(30);
                }
                self.await_stopping_nodes(h, call).unwrap_or(FINE)
            }
            Effect::StopsDataNodes => {
                if let Some(units) = self.captured_units(h) {
                    self.cluster.hosts[h].units_on = units;
                }
                if call.at == 1 {
                    self.start_nodes(h, |_| true);
                }
                self.await_stopping_nodes(h, call).unwrap_or_else(|| self.wait_for_all(h))
            }
            Effect::StartsNodes => self.undo_start(h),
            Effect::Unpacks | Effect::ReadOnly => FINE,
        }
    }

    /// Checks whether a start that failed for good has changed anything.
    fn undo_start(&mut self, h: usize) -> Flow {
        let comes = |n: usize| self.cluster.nodes[n].starting_at.is_some();
        if self.cluster.any_running(h) || self.cluster.nodes_of(h).any(comes) {
            return fail(Code::ProcessAppeared, "processes run while none may");
        }
        if !check_rule("start-changed-nothing", !self.cluster.hosts[h].rewritten) {
            self.tally.record("failed start had changed the metadata");
            return fail(Code::UndoImpossible, "the metadata was rewritten");
        }
        self.cluster.hosts[h].interlock = true;
        self.tally.record("failed start had changed nothing");
        FINE
    }
}
