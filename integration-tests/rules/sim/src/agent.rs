//! A simulated host agent: the real core between a ledger and a machine that can both be lost.
//!
//! The loop is the runner's, in steps of virtual time: ask the core, write, act, write. The process can die before and
//! after every write and in the middle of every action.

use grayfin_agent_core::{
    EntryBody, LedgerEntry, SequenceRun, State, entries, fold,
    host_sequence::{ActionOutcome, PrecheckResult, StepFailure, StepSuccess},
};
use grayfin_types::{
    Code, Generation, HostId, LedgerId, OrderNumber,
    step::{Effect, Step},
};

use crate::{
    canary::Writer,
    crash_points::Side,
    facts::ProbeFault,
    message::{FromHost, SimEvent},
    world::World,
};

/// What the coordinators say about the ledger (S8).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LedgerTrust {
    /// Nothing yet in this life.
    Unknown,
    /// It is the newest.
    Confirmed,
    /// It is an old copy.
    StaleLedger,
}

/// What kind of call of the executor runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallKind {
    /// A look before a step.
    Check,
    /// The step.
    Run,
    /// Its undoing.
    Undo,
    /// Staging, without a lock.
    Stage,
}

/// A permit request that awaits its reply.
#[derive(Debug, Clone)]
pub struct PendingPermit {
    /// Its number.
    pub request: u64,
    /// When it was sent last.
    pub sent_ms: u64,
    /// It counts as refused then.
    pub until_ms: u64,
    pub nodes: Vec<usize>,
    pub answer: Option<bool>,
    /// When it came.
    pub answered_ms: u64,
}

/// An executor call in progress.
#[derive(Debug, Clone)]
pub struct Call {
    /// What kind.
    pub what: CallKind,
    pub step: Step,
    /// Only verify.
    pub already: bool,
    /// How far it is.
    pub at: u32,
    /// It fails then.
    pub deadline_ms: u64,
    /// Its next piece is due then.
    pub waits_ms: u64,
    /// The go that it waits for.
    pub ask: Option<PendingPermit>,
    /// The order that staging belongs to.
    pub order: OrderNumber,
}

/// A session with a coordinator.
#[derive(Debug, Clone)]
pub struct Session {
    /// Its number, unique in the run.
    pub id: u64,
    pub group: usize,
    /// Which coordinator of it.
    pub replica: usize,
    /// Nothing said now arrives before this.
    pub fifo_ms: u64,
    /// Reports up to here were sent.
    pub reported: u64,
}

/// A mark outside the ledger's directory: how far the ledger reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HighWaterMark {
    /// Its id.
    pub ledger: String,
    /// Its length.
    pub position: u64,
    /// Its running hash there.
    pub chain: String,
    /// Of the certificate.
    pub generation: u64,
}

/// How a step is to go wrong, once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StepFault {
    Fail,
    /// It never ends by itself.
    Hang,
    /// It says that it did it, and did nothing.
    Lie,
}

#[derive(Debug)]
pub struct HostAgent {
    pub id: HostId,
    /// Its process runs.
    pub up: bool,
    /// Grows with each process.
    pub life: u64,
    /// Its process stands still until then.
    pub frozen_until: u64,
    /// Of its certificate.
    pub generation: u64,
    /// Grows with each new ledger.
    pub line: u64,
    pub entries: Vec<LedgerEntry>,
    /// Its fold.
    pub state: State,
    /// Writes of this host so far; never the same number twice.
    pub writes: u64,
    /// Which write each entry was: stands for the running hash, for what differs in one of them
    /// differs from there on.
    pub chain: Vec<u64>,
    /// The mark outside the ledger's directory.
    pub mark: Option<HighWaterMark>,
    /// It shows that the ledger is an old one.
    pub lost: bool,
    pub session: Option<Session>,
    /// What is known of the ledger.
    pub trust: LedgerTrust,
    /// When this life began.
    pub began_ms: u64,
    /// Work was open when it began.
    pub resumes: bool,
    /// The last outcome of this life.
    pub outcome: Option<ActionOutcome>,
    /// The same for staging.
    pub staged: Option<(OrderNumber, Result<StepSuccess, StepFailure>)>,
    pub call: Option<Call>,
    /// Requests for a permit so far.
    pub requests: u64,
    /// Looks so far.
    pub looks: u64,
    /// What is wrong with its looks.
    pub blur: ProbeFault,
    /// Until when.
    pub blur_until: u64,
    /// Steps that are to go wrong.
    pub faults: Vec<(Step, bool, StepFault)>,
    /// The canary.
    pub writer: Writer,
    /// A wake-up is on its way.
    pub woken: bool,
}

/// The outcome of a write to the ledger.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteOutcome {
    /// It is durable.
    Yes,
    /// The state changed under us: it does not fit any more.
    Illegal,
    /// No room.
    Full,
    /// The process died.
    Died,
}

impl HostAgent {
    /// Makes one with a ledger of its own.
    pub fn new(id: HostId) -> Self {
        let mut new = Self {
            id,
            up: true,
            life: 1,
            frozen_until: 0,
            generation: 1,
            line: 0,
            entries: Vec::new(),
            state: State::default(),
            writes: 0,
            chain: Vec::new(),
            mark: None,
            lost: false,
            session: None,
            trust: LedgerTrust::Unknown,
            began_ms: 0,
            resumes: false,
            outcome: None,
            staged: None,
            call: None,
            requests: 0,
            looks: 0,
            blur: ProbeFault::Clear,
            blur_until: 0,
            faults: Vec::new(),
            writer: Writer::default(),
            woken: false,
        };
        new.new_ledger();
        new
    }

    /// Makes a new ledger in place of the old one.
    pub fn new_ledger(&mut self) {
        self.line += 1;
        let ledger = LedgerId::new(format!("{}-l{}", self.id, self.line)).expect("a plain name");
        let body = EntryBody::Created { ledger, host: self.id.clone() };
        self.entries = vec![LedgerEntry { at_ms: 0, body }];
        self.state = fold(&self.entries).expect("the first entry fits");
        self.writes += 1;
        self.chain = vec![self.writes];
    }

    /// Puts the ledger back to its first entries.
    pub fn restore(&mut self, keep: usize) {
        self.entries.truncate(keep);
        self.chain.truncate(keep);
        self.state = fold(&self.entries).unwrap_or_default();
    }

    /// Returns the running hash at a position; empty where there is none.
    pub fn chain_at(&self, position: u64) -> String {
        let at = usize::try_from(position).unwrap_or(usize::MAX).wrapping_sub(1);
        self.chain.get(at).map_or_else(String::new, u64::to_string)
    }

    pub fn ledger_id(&self) -> String {
        self.state.ledger.as_ref().map_or_else(String::new, ToString::to_string)
    }

    pub const fn generation(&self) -> Generation {
        Generation(self.generation)
    }
}

impl World {
    /// Wakes a host agent soon.
    pub(crate) fn wake(&mut self, h: usize, after_ms: u64) {
        let agent = &mut self.agents[h];
        if !agent.woken {
            agent.woken = true;
            let life = agent.life;
            self.schedule(after_ms, SimEvent::Wake { host: h, life });
        }
    }

    /// Writes an entry, durably; the process may die before or after.
    pub(crate) fn append(&mut self, h: usize, body: EntryBody) -> WriteOutcome {
        let place = self.dies_at_write(h);
        if let Some(place) = place.filter(|place| place.side == Side::Before) {
            self.tally.record("host agent killed before a write");
            self.inject_at_agent(h, place);
            return WriteOutcome::Died;
        }
        let holds = self.agents[h].state.lock.is_some();
        let reserved = matches!(body, EntryBody::Sequence { .. }) && holds;
        if self.cluster.hosts[h].full && !reserved {
            self.tally.record("ledger full");
            return WriteOutcome::Full;
        }
        let entry = LedgerEntry { at_ms: self.wall_ms(h), body };
        let before = self.agents[h].state.lock.clone();
        if self.agents[h].state.apply(&entry).is_err() {
            self.tally.record("write refused by the core: an order came between");
            return WriteOutcome::Illegal;
        }
        self.log_trace(|w| format!("{} writes {:?}", w.agents[h].id, summarize_entry(&entry.body)));
        self.agents[h].entries.push(entry.clone());
        self.agents[h].writes += 1;
        let write = self.agents[h].writes;
        self.agents[h].chain.push(write);
        let proven =
            matches!(&entry.body, EntryBody::Readmitted { readmit, .. } if readmit.is_proven());
        self.agents[h].advance_mark(proven);
        self.check_entry(h, before.as_ref(), &entry.body);
        if let Some(place) = place {
            self.inject_at_agent(h, place);
            if !self.agents[h].up {
                self.tally.record("host agent killed after a write");
                return WriteOutcome::Died;
            }
        }
        self.send_reports(h);
        self.wake(h, 1);
        WriteOutcome::Yes
    }

    /// Sends what the ledger has to report beyond what was sent.
    pub(crate) fn send_reports(&mut self, h: usize) {
        let agent = &self.agents[h];
        let Some(session) = &agent.session else { return };
        if agent.trust == LedgerTrust::StaleLedger {
            return;
        }
        let from = usize::try_from(session.reported).unwrap_or(usize::MAX);
        let mut out = Vec::new();
        for (at, entry) in agent.entries.iter().enumerate().skip(from) {
            let position = at as u64 + 1;
            out.extend(entries::entry_report(
                &agent.id,
                position,
                &agent.chain_at(position),
                entry,
            ));
        }
        let upto = agent.entries.len() as u64;
        if let Some(session) = &mut self.agents[h].session {
            session.reported = upto;
        }
        for one in out {
            self.send_to_coordinator(h, FromHost::Report(one));
        }
    }

    /// Tells whether a helper process of the host agent copies files.
    pub(crate) fn is_copying(&self, h: usize) -> bool {
        self.agents[h].call.as_ref().is_some_and(|call| {
            call.what == CallKind::Run
                && matches!(call.step.effect(), Effect::BacksUp | Effect::ReplacesSoftware)
                && call.at > 0
        })
    }

    /// The process ends; what it had not written is gone, what it had started continues.
    pub(crate) fn kill_agent(&mut self, h: usize) {
        if !self.agents[h].up {
            return;
        }
        self.log_trace(|w| format!("{} agent dies", w.agents[h].id));
        let copies = self.is_copying(h);
        self.agents[h].call = None;
        if copies && self.dice.percent(50) {
            self.cluster.hosts[h].helper_until = Some(self.now_ms + self.dice.between(20, 800));
            self.tally.record("helper outlives its host agent");
        }
        let agent = &mut self.agents[h];
        agent.up = false;
        agent.life += 1;
        agent.woken = false;
        agent.outcome = None;
        agent.staged = None;
        agent.writer.stop();
        self.end_session(h);
        let after = self.dice.between(20, 900);
        self.schedule(after, SimEvent::AgentStart { host: h });
    }

    /// A new process reads the ledger.
    pub(crate) fn start_agent(&mut self, h: usize) {
        if self.agents[h].up || !self.cluster.hosts[h].on {
            return;
        }
        let state = fold(&self.agents[h].entries);
        let now_ms = self.now_ms;
        let folded = state.is_ok();
        let what = || "a ledger that was written does not fold".to_owned();
        self.truth.expect("S8", folded, what);
        let agent = &mut self.agents[h];
        agent.state = state.unwrap_or_default();
        agent.up = true;
        agent.compare_mark();
        agent.trust = if agent.lost { LedgerTrust::StaleLedger } else { LedgerTrust::Unknown };
        agent.began_ms = now_ms;
        agent.resumes = agent.state.lock.is_some();
        agent.frozen_until = 0;
        if !self.chaos.over {
            // What a scenario without other faults wants to fail does so after a death too.
            self.agents[h].faults.clear();
        }
        self.log_trace(|w| format!("{} agent starts", w.agents[h].id));
        let life = self.agents[h].life;
        self.schedule(5, SimEvent::Connect { host: h, life });
        self.schedule(10, SimEvent::Look { host: h, life });
        self.wake(h, 5);
    }

    pub(crate) fn begin_call(
        &mut self,
        h: usize,
        what: CallKind,
        step: Step,
        already: bool,
        order: OrderNumber,
    ) {
        if what != CallKind::Run && what != CallKind::Stage {
            // Settle: what an earlier life started is ended before anything is judged.
            self.cluster.hosts[h].helper_until = None;
        }
        let limit_ms = match step.effect() {
            Effect::ReadOnly if step.is_past_first_start() => 900,
            Effect::Unpacks | Effect::ReadOnly => 800,
            Effect::StopsDataNodes | Effect::StopsControllers => 2_500,
            Effect::BacksUp | Effect::ReplacesSoftware => 1_200,
            Effect::StartsNodes => 900,
        };
        let deadline_ms = self.now_ms + limit_ms;
        self.agents[h].call =
            Some(Call { what, step, already, at: 0, deadline_ms, waits_ms: 0, ask: None, order });
        self.agents[h].woken = false;
        self.wake(h, 3);
    }

    /// Passes the outcome of a finished call to the core.
    pub(crate) fn finish_call(&mut self, h: usize, result: Result<PrecheckResult, (Code, String)>) {
        let Some(call) = self.agents[h].call.take() else { return };
        let step = call.step;
        let failed = |(code, message)| StepFailure { step, code, message, finding: None };
        let success = StepSuccess { detail: "done".to_owned(), brief: None, took_ms: 1 };
        let agent = &mut self.agents[h];
        match call.what {
            CallKind::Check => {
                let found = result.unwrap_or_else(|e| PrecheckResult::Refused(failed(e)));
                agent.outcome = Some(ActionOutcome::Checked(step, found));
            }
            CallKind::Run => {
                let ran = result.map(|_| success).map_err(failed);
                agent.outcome = Some(ActionOutcome::Ran(step, ran));
            }
            CallKind::Undo => {
                let undid = result.map(|_| success).map_err(failed);
                agent.outcome = Some(ActionOutcome::Undid(step, undid));
            }
            CallKind::Stage => {
                agent.staged = Some((call.order, result.map(|_| success).map_err(failed)));
            }
        }
        self.wake(h, 1);
    }

    /// The machine's boot id, now.
    pub(crate) fn boot_id(&self, h: usize) -> String {
        self.cluster.hosts[h].boot_id()
    }

    /// The open lock of a host agent.
    pub(crate) fn lock(&self, h: usize) -> Option<&SequenceRun> {
        self.agents[h].state.lock.as_ref()
    }
}

/// An entry in a few words, for the trace.
fn summarize_entry(body: &EntryBody) -> String {
    match body {
        EntryBody::Ordered { order, answer, .. } => {
            let accepted = if answer.accepted { "accepts" } else { "refuses" };
            let task = format!("{:?}", order.task);
            let name: String = task.chars().take_while(|c| c.is_alphanumeric()).collect();
            format!("{accepted} order {} {name} token {}", order.number, order.token)
        }
        EntryBody::Created { .. }
        | EntryBody::EpochAdvanced { .. }
        | EntryBody::Welcomed { .. }
        | EntryBody::Promised { .. }
        | EntryBody::Readmitted { .. }
        | EntryBody::Staging { .. }
        | EntryBody::CanaryAnswered { .. }
        | EntryBody::Temporary { .. }
        | EntryBody::Effect { .. }
        | EntryBody::Sequence { .. } => format!("{body:?}").chars().take(160).collect(),
    }
}
