//! What the tests of the core share: a plan, orders, and a driver of ledger and state.

use grayfin_agent_core::{
    EntryBody, LedgerEntry, State,
    entries::{Event, LeaderEpoch, Order, Task},
    fence::{self, OrderVerdict},
    host_sequence::{
        self, ActionOutcome, NextAction, PrecheckResult, SequenceInput, StepFailure, StepSuccess,
    },
};
use grayfin_types::{
    Code, Incarnation, OrderNumber, Term, Token,
    host_sequence::SequenceState,
    plan::{HostPlan, Plan, Policy},
    step::Step,
};

pub(crate) const HOST: &str = "host43";
pub(crate) const CLUSTER: &str = "trade";

pub(crate) fn plan() -> Box<Plan> {
    let hosts = vec![HostPlan::minimal(HOST.parse().unwrap())];
    Box::new(Plan {
        hash: "h".to_owned(),
        policy: Policy { start_attempts: 2, ..Policy::default() },
        ..Plan::minimal(CLUSTER.parse().unwrap(), "2.00.8.12".parse().unwrap(), hosts)
    })
}

pub(crate) fn authority(incarnation: u64, term: u64) -> LeaderEpoch {
    LeaderEpoch { group: "g".to_owned(), incarnation: Incarnation(incarnation), term: Term(term) }
}

pub(crate) fn order(number: u64, token: u64, task: Task) -> Order {
    Order {
        authority: authority(1, 1),
        cluster: CLUSTER.parse().unwrap(),
        number: OrderNumber(number),
        token: Token(token),
        rollout: "r1".parse().unwrap(),
        task,
    }
}

pub(crate) fn failure(step: Step) -> StepFailure {
    StepFailure { step, code: Code::StopFailed, message: "it did not".to_owned(), finding: None }
}

pub(crate) fn success() -> StepSuccess {
    StepSuccess { detail: "fine".to_owned(), brief: None, took_ms: 1 }
}

/// Makes the first run of `step` fail.
pub(crate) fn fails(step: Step) -> impl FnMut(&NextAction) -> Option<ActionOutcome> {
    let mut left = 1;
    move |action| match action {
        NextAction::Run { step: now, .. } if *now == step && left > 0 => {
            left -= 1;
            Some(ActionOutcome::Ran(step, Err(failure(step))))
        }
        NextAction::Run { .. }
        | NextAction::Idle
        | NextAction::Release
        | NextAction::Write(_)
        | NextAction::Check(_)
        | NextAction::Undo { .. } => None,
    }
}

/// Makes every look before `step` refuse it.
pub(crate) fn refuses(step: Step) -> impl FnMut(&NextAction) -> Option<ActionOutcome> {
    move |action| {
        let refused = || ActionOutcome::Checked(step, PrecheckResult::Refused(failure(step)));
        (*action == NextAction::Check(step)).then(refused)
    }
}

/// A ledger in memory with its fold, a boot id, and the last order's number.
#[derive(Debug, Clone)]
pub(crate) struct Driver {
    pub(crate) entries: Vec<LedgerEntry>,
    pub(crate) state: State,
    pub(crate) boot: u32,
    pub(crate) number: u64,
    pub(crate) outcome: Option<ActionOutcome>,
}

impl Default for Driver {
    fn default() -> Self {
        let mut new = Self {
            entries: Vec::new(),
            state: State::default(),
            boot: 1,
            number: 0,
            outcome: None,
        };
        new.write(EntryBody::Created { ledger: "l".parse().unwrap(), host: HOST.parse().unwrap() });
        new
    }
}

impl Driver {
    /// A driver with lock 5 open and nothing done yet.
    pub(crate) fn running() -> Self {
        let mut driver = Self::default();
        assert!(driver.order(5, Task::Run { plan: plan() }));
        driver
    }

    /// A driver whose sequence has done every step before `step`, with nodes down from `stop` on.
    pub(crate) fn at(step: Step) -> Self {
        let mut driver = Self::running();
        while driver.lock().current_step() != Some(step) {
            driver.turn(&mut |_| None);
        }
        driver
    }

    pub(crate) fn lock(&self) -> &grayfin_agent_core::SequenceRun {
        self.state.lock.as_ref().unwrap()
    }

    pub(crate) fn boot_id(&self) -> String {
        format!("boot-{}", self.boot)
    }

    pub(crate) fn try_write(&mut self, body: EntryBody) -> bool {
        let entry = LedgerEntry { at_ms: 7, body };
        let before = self.state.clone();
        if self.state.apply(&entry).is_ok() {
            self.entries.push(entry);
            return true;
        }
        assert_eq!(self.state, before, "an illegal entry changes nothing: {entry:?}");
        false
    }

    pub(crate) fn write(&mut self, body: EntryBody) {
        assert!(self.try_write(body.clone()), "{body:?}\nin {:#?}", self.state);
    }

    pub(crate) fn event(&mut self, event: Event) {
        let token = self.state.open_token().unwrap();
        self.write(EntryBody::Sequence { token, event });
    }

    /// Gives the next order; tells whether it was accepted.
    pub(crate) fn order(&mut self, token: u64, task: Task) -> bool {
        self.number += 1;
        let order = order(self.number, token, task);
        match fence::check_order(&self.state, &order, &self.boot_id()) {
            OrderVerdict::Record(body, _) => {
                let EntryBody::Ordered { answer, .. } = &*body else { unreachable!("{body:?}") };
                let accepted = answer.accepted;
                self.write(*body);
                accepted
            }
            other @ (OrderVerdict::Repeat(_) | OrderVerdict::Refuse(_)) => panic!("{other:?}"),
        }
    }

    /// What comes next now.
    pub(crate) fn next(&self) -> NextAction {
        let boot_id = self.boot_id();
        let seen = SequenceInput { boot_id: &boot_id, outcome: self.outcome.clone() };
        self.state
            .lock
            .as_ref()
            .map_or(NextAction::Idle, |lock| host_sequence::next_action(lock, &seen))
    }

    /// Crash of the process: what was not written is forgotten.
    pub(crate) fn crash(&mut self) {
        self.outcome = None;
        self.state = grayfin_agent_core::fold(&self.entries).unwrap();
    }

    /// Carries one action out. `world` may say how it ends; else it goes well. False at rest.
    pub(crate) fn turn(
        &mut self,
        world: &mut impl FnMut(&NextAction) -> Option<ActionOutcome>,
    ) -> bool {
        let action = self.next();
        let given = world(&action);
        self.outcome = None;
        match action {
            NextAction::Idle => return false,
            NextAction::Write(event) => self.event(event),
            NextAction::Check(step) => {
                self.outcome = given.or(Some(ActionOutcome::Checked(step, PrecheckResult::Ready)));
            }
            NextAction::Run { intents, step, .. } => {
                for intent in intents {
                    self.event(intent);
                }
                if matches!(step, Step::Quiesce | Step::Stop) && given.is_none() {
                    let nodes = vec!["node43".parse().unwrap()];
                    self.event(Event::GoingDown { nodes, marks: Vec::new() });
                }
                self.outcome = given.or_else(|| Some(ActionOutcome::Ran(step, Ok(success()))));
            }
            NextAction::Release => self.outcome = given.or(Some(ActionOutcome::Released(Ok(())))),
            NextAction::Undo { intent, step, .. } => {
                self.event(intent);
                self.outcome = given.or_else(|| Some(ActionOutcome::Undid(step, Ok(success()))));
            }
        }
        true
    }

    /// Continues until there is nothing to do; everything goes as `world` says.
    pub(crate) fn finish(
        &mut self,
        mut world: impl FnMut(&NextAction) -> Option<ActionOutcome>,
    ) -> Option<SequenceState> {
        for _ in 0..1000 {
            if !self.turn(&mut world) {
                return self.state.lock.as_ref().map(grayfin_agent_core::SequenceRun::state);
            }
        }
        panic!("it never ends: {:#?}", self.state.lock);
    }

    /// Continues, all going well.
    pub(crate) fn finish_well(&mut self) -> Option<SequenceState> {
        self.finish(|_| None)
    }

    /// The names of what was written since `from`, for comparison.
    pub(crate) fn trace(&self, from: usize) -> Vec<String> {
        self.entries.iter().skip(from).map(|entry| words(&entry.body)).collect()
    }
}

/// A word or three for an entry.
pub(crate) fn words(body: &EntryBody) -> String {
    match body {
        EntryBody::Created { .. } => "made".to_owned(),
        EntryBody::EpochAdvanced { .. } => "raised".to_owned(),
        EntryBody::Welcomed { .. } => "welcomed".to_owned(),
        EntryBody::Promised { token, .. } => format!("promised {token}"),
        EntryBody::Readmitted { .. } => "readmitted".to_owned(),
        EntryBody::Ordered { answer, .. } => {
            (if answer.accepted { "accepted" } else { "refused" }).to_owned()
        }
        EntryBody::Staging { .. } => "staging".to_owned(),
        EntryBody::CanaryAnswered { .. } => "canary".to_owned(),
        EntryBody::Temporary { .. } | EntryBody::Effect { .. } => "temporary".to_owned(),
        EntryBody::Sequence { event, .. } => match event {
            Event::Started { step, attempt } => format!("started {step} {attempt}"),
            Event::FirstStart => "first-start".to_owned(),
            Event::Finished { step, .. } => format!("finished {step}"),
            Event::Failed { step, code, .. } => format!("failed {step} {code}"),
            Event::UndoStarted { step, attempt, .. } => format!("undo-started {step} {attempt}"),
            Event::Undone { step, .. } => format!("undone {step}"),
            Event::UndoFailed { step, .. } => format!("undo-failed {step}"),
            Event::Captured { .. } => "captured".to_owned(),
            Event::Journal { .. } => "journal".to_owned(),
            Event::GoingDown { .. } => "going-down".to_owned(),
            Event::LeftDown { .. } => "left-down".to_owned(),
            Event::HostRestarted { .. } => "host-restarted".to_owned(),
            Event::Ended { state } => format!("ended {}", kind(state)),
        },
    }
}

pub(crate) fn kind(state: &SequenceState) -> &'static str {
    match state {
        SequenceState::Running { .. } => "running",
        SequenceState::Lent => "lent",
        SequenceState::Up => "up",
        SequenceState::Refused { .. } => "refused",
        SequenceState::Undone { .. } => "undone",
        SequenceState::Failed { .. } => "failed",
        SequenceState::Closed => "closed",
    }
}
