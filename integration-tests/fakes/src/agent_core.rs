//! The real decision core of a host agent, on a ledger in memory. Fake host agents add only the effects of steps.

use grayfin_agent_core::{
    EntryBody, LedgerEntry, SequenceRun, State,
    entries::{self, Event, LeaderEpoch, Order, OrderResponse},
    fence::{self, OrderVerdict, PromiseVerdict, Refusal},
    host_sequence::{
        self, ActionOutcome, NextAction, PrecheckResult, SequenceInput, StepFailure, StepSuccess,
    },
    staging::{self, StagingAction},
};
use grayfin_types::{
    ClusterId, Code, HostId, Incarnation, NodeAlias, Term, Token, host_sequence::Report, step::Step,
};

/// A step, or its rollback, whose intent is recorded and that the fake has to carry out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StepCall {
    pub step: Step,
    pub undo: bool,
}

/// The fence and the host sequence of one fake host agent.
#[derive(Debug, Clone)]
pub struct AgentCore {
    pub state: State,
    /// Change it to simulate a reboot.
    pub boot_id: String,
    /// Every durable report, by ledger position.
    pub reports: Vec<Report>,
    host: HostId,
    call: Option<StepCall>,
    outcome: Option<ActionOutcome>,
}

impl AgentCore {
    pub fn new(host: &HostId) -> Self {
        let mut new = Self {
            state: State::default(),
            boot_id: "boot".to_owned(),
            reports: Vec::new(),
            host: host.clone(),
            call: None,
            outcome: None,
        };
        new.append(EntryBody::Created { ledger: crate::ledger_id(host), host: host.clone() });
        new
    }

    /// Fakes obey any coordinator: fencing by term is for the simulator and the lock model.
    pub fn authority() -> LeaderEpoch {
        LeaderEpoch { group: "fake".to_owned(), incarnation: Incarnation(1), term: Term(1) }
    }

    /// Returns false if the core refuses the entry.
    fn append(&mut self, body: EntryBody) -> bool {
        let entry = LedgerEntry { at_ms: 1, body };
        let is_legal = self.state.apply(&entry).is_ok();
        if is_legal {
            self.reports.extend(entries::entry_report(&self.host, self.state.position, "", &entry));
        }
        is_legal
    }

    fn write(&mut self, event: Event) -> bool {
        let token = self.state.open_token().unwrap_or_default();
        self.append(EntryBody::Sequence { token, event })
    }

    pub fn promise(&mut self, cluster: &ClusterId, token: Token) -> Result<(), Refusal> {
        match fence::check_promise(&self.state, &Self::authority(), cluster, token, None) {
            PromiseVerdict::Record(body) => assert!(self.append(*body), "the fence has allowed it"),
            PromiseVerdict::Already => {}
            PromiseVerdict::Refuse(refusal) => return Err(refusal),
        }
        Ok(())
    }

    /// Returns the response, and whether the order is new and accepted.
    pub fn order(&mut self, order: &Order) -> (OrderResponse, bool) {
        match fence::check_order(&self.state, order, &self.boot_id) {
            OrderVerdict::Record(body, response) => {
                assert!(self.append(*body), "the fence has allowed it");
                let is_accepted = response.accepted;
                (response, is_accepted)
            }
            OrderVerdict::Repeat(response) => (response, false),
            OrderVerdict::Refuse(refusal) => {
                (OrderResponse::reject(refusal.code, refusal.why), false)
            }
        }
    }

    /// Completes the staging that is ordered, if any.
    pub fn stage(&mut self, cluster: &ClusterId) {
        let mut outcome = None;
        while let Some(now) = self.state.cluster(cluster).and_then(|it| it.staging.as_ref()) {
            let event = match staging::next_action(now, outcome.as_ref()) {
                StagingAction::Idle => return,
                StagingAction::Write(event) | StagingAction::Run { intent: event, .. } => event,
            };
            self.append(EntryBody::Staging { cluster: cluster.clone(), number: now.number, event });
            outcome = Some(Ok(success()));
        }
    }

    /// Runs the sequence up to the next effect. Returns the same call until [`Self::finish`] ends it.
    pub fn advance(&mut self) -> Option<StepCall> {
        self.call.take_if(|_| self.state.lock.is_none());
        while self.call.is_none() {
            let now = SequenceInput { boot_id: &self.boot_id, outcome: self.outcome.take() };
            match host_sequence::next_action(self.state.lock.as_ref()?, &now) {
                NextAction::Idle => return None,
                NextAction::Write(event) => assert!(self.write(event), "the core has asked for it"),
                NextAction::Release => self.outcome = Some(ActionOutcome::Released(Ok(()))),
                NextAction::Check(step) => {
                    self.outcome = Some(ActionOutcome::Checked(step, PrecheckResult::Ready));
                }
                NextAction::Run { intents, step, .. } => {
                    let is_begun = intents.into_iter().all(|intent| self.write(intent));
                    self.call = is_begun.then_some(StepCall { step, undo: false });
                }
                NextAction::Undo { intent, step, .. } => {
                    self.call = self.write(intent).then_some(StepCall { step, undo: true });
                }
            }
        }
        self.call
    }

    /// Ends the current call, and records how.
    pub fn finish(&mut self, result: Result<(), (Code, &str)>) {
        let Some(StepCall { step, undo }) = self.call.take() else { return };
        let failure = |(code, text): (Code, &str)| StepFailure {
            step,
            code,
            message: text.into(),
            finding: None,
        };
        let result = result.map(|()| success()).map_err(failure);
        self.outcome = Some(if undo {
            ActionOutcome::Undid(step, result)
        } else {
            ActionOutcome::Ran(step, result)
        });
        self.advance();
    }

    /// Records the intent to stop nodes. False if an abort has come first.
    pub fn record_going_down(&mut self, nodes: &[NodeAlias]) -> bool {
        self.write(Event::GoingDown { nodes: nodes.to_vec(), marks: Vec::new() })
    }

    /// Tells whether an operator's abort cancels the running step.
    pub fn is_aborted(&self) -> bool {
        self.state.lock.as_ref().is_some_and(SequenceRun::must_roll_back)
    }
}

fn success() -> StepSuccess {
    StepSuccess { detail: String::new(), brief: None, took_ms: 1 }
}
