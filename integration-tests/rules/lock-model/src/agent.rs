//! The host agents' side: the real ledger fold, the real fence and the real sequence, each answer
//! computed once.

use std::{collections::BTreeMap, sync::Arc};

use grayfin_agent_core::{
    EntryBody, LedgerEntry, State,
    entries::{self, Event, LeaderEpoch, Order, Task},
    fence::{self, OrderVerdict, PromiseVerdict, ReadmissionVerdict},
    host_sequence::{
        self, ActionOutcome, NextAction, PrecheckResult, SequenceInput, StepFailure, StepSuccess,
    },
};
use grayfin_coordinator_core::state::OrderKind;
use grayfin_types::{
    Code, Incarnation, OrderNumber, Term, Token,
    host_sequence::ReportKind,
    lost_state::{Readmit, RecoveryAct},
    plan::Plan,
    step::Step,
};

use crate::{
    actions::registration_id,
    intern::{Interner, Memo},
    rules::Rule,
    values::{
        CLUSTERS, GROUP, Mark, Message, MessageKind, SequenceKind, cluster, cluster_number,
        cluster_of, host, is_turn, plan, rollout, to_u8, turn,
    },
};

/// A sequence has far fewer turns than this; more would be an endless loop.
const TURNS_MAX: usize = 200;

/// How a sequence continues from its current state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SequenceOutcome {
    /// As well as it can.
    Well,
    /// The step that comes next fails, and what was done is undone.
    Fails,
    /// It fails, and the undoing fails.
    UndoFails,
    /// The new version does not start.
    StartFails,
    /// The machine is restarted, then all goes as well as it can.
    Restart,
}

/// What happens to a host agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Input {
    /// A coordinator of this incarnation and term welcomes it.
    Welcome { incarnation: u8, term: u8 },
    /// A promise request or an order comes.
    Message(Message),
    /// The sequence continues until it needs a permit.
    Begin,
    /// A go came and is obeyed: the intent is recorded, the nodes go down.
    Down,
    /// The sequence continues to its end.
    Finish(SequenceOutcome),
    /// The ledger is lost: a new one with this number.
    Lose(u8),
    /// A new ledger takes the floor of the others over, as it came with a welcome.
    TakeFloor {
        floor: u8,
        /// Of the registration.
        generation: u8,
        /// The incarnation of who says so.
        incarnation: u8,
        term: u8,
    },
}

/// A report that the ledger makes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LedgerReport {
    pub token: u8,
    /// Where the sequence stands.
    pub told: SequenceKind,
    /// The entry's position.
    pub position: u16,
}

/// A host agent's ledger, folded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AgentProcess {
    pub host: u8,
    pub ledger: u8,
    /// The machine's boot, which changes with each restart.
    pub boot: u8,
    /// The fold.
    pub state: State,
    pub reports: Vec<LedgerReport>,
}

/// How a host agent answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Reply {
    /// Not at all.
    Nothing,
    /// To a welcome: the coordinator is known or newer; or it is refused.
    Welcome(bool),
    /// To a promise request.
    Promise(bool),
    Order {
        /// Taken up.
        yes: bool,
        /// The sequence's state then.
        told: Option<SequenceKind>,
        /// It was recorded just now.
        fresh: bool,
    },
}

impl AgentProcess {
    /// Tokens up to this one are refused.
    pub fn floor(&self) -> u8 {
        to_u8(self.state.fenced_up_to.0)
    }

    /// The open lock's token.
    pub fn open_token(&self) -> Option<u8> {
        self.state.open_token().map(|token| to_u8(token.0))
    }

    /// The cluster whose rollout holds it.
    pub fn held_for(&self) -> Option<u8> {
        self.state.lock.as_ref().map(|lock| cluster_number(&lock.cluster))
    }

    /// The number of a cluster's last order.
    pub fn last_order(&self, of: u8) -> u8 {
        to_u8(self.state.last_order_number(&cluster(of)).0)
    }

    /// The same of every cluster.
    pub fn last_orders(&self) -> [u8; CLUSTERS] {
        let mut clusters = 0..;
        [(); CLUSTERS].map(|()| clusters.next().map_or(0, |of| self.last_order(of)))
    }

    /// The highest authority seen.
    pub fn authority(&self) -> (u8, u8) {
        let known = self.state.authority.as_ref();
        known.map_or((0, 0), |a| (to_u8(a.incarnation.0), to_u8(a.term.0)))
    }

    /// The registration whose floor it has taken over, by its generation; 0 for none.
    pub fn floor_generation(&self) -> u8 {
        let act = self.state.readmitted.as_deref().and_then(|act| act.rsplit_once(' '));
        act.and_then(|(_, generation)| generation.parse().ok()).unwrap_or(0)
    }

    /// The ledger's position.
    pub fn position(&self) -> u16 {
        u16::try_from(self.state.position).unwrap_or(u16::MAX)
    }

    fn boot_id(&self) -> String {
        format!("boot-{}", self.boot)
    }

    /// Records an entry. False when the fold finds it illegal.
    fn write(&mut self, body: EntryBody, exact: bool) -> bool {
        let entry = LedgerEntry { at_ms: 0, body };
        if self.state.apply(&entry).is_err() {
            return false;
        }
        let made = entries::entry_report(&host(self.host), self.state.position, "", &entry);
        if let Some(made) = made
            && let Some(told) = reported_state(&made.kind)
        {
            let next = self.reports.len().saturating_add(1);
            let counted = u16::try_from(next).unwrap_or(u16::MAX);
            let position = if exact { self.position() } else { counted };
            let token = to_u8(made.token.0);
            self.reports.push(LedgerReport { token, told, position });
        }
        if !exact {
            self.state.position = 1;
        }
        true
    }

    fn event(&mut self, event: Event, exact: bool) -> bool {
        let Some(token) = self.state.open_token() else { return false };
        self.write(EntryBody::Sequence { token, event }, exact)
    }
}

/// All host agent ledgers that were reached, interned.
#[derive(Debug)]
pub struct Agents {
    lives: Interner<AgentProcess>,
    done: Memo<(u32, Input), (u32, Reply)>,
    exact: bool,
    tool: bool,
    rule: Option<Rule>,
}

impl Agents {
    /// Makes an empty collection; `rule` is left out.
    pub fn new(exact: bool, tool: bool, rule: Option<Rule>) -> Self {
        Self { lives: Interner::default(), done: Memo::default(), exact, tool, rule }
    }

    /// A host agent with a new ledger.
    pub fn initial(&self, of: u8) -> u32 {
        self.intern(fresh_agent(of, 1))
    }

    /// Returns an interned ledger.
    pub fn get(&self, number: u32) -> Arc<AgentProcess> {
        self.lives.value(number)
    }

    /// Returns how many distinct ledgers were reached.
    pub fn state_count(&self) -> usize {
        self.lives.len()
    }

    /// Applies an input.
    pub fn step(&self, life: u32, input: Input) -> (u32, Reply) {
        self.done.get((life, input), || {
            let before = self.get(life);
            let mut next = AgentProcess::clone(&before);
            grayfin_types::rule::set_mutants(self.rule.map(Rule::core_names).unwrap_or_default());
            let reply = self.handle_input(&mut next, input);
            (if next == *before { life } else { self.intern(next) }, reply)
        })
    }

    fn intern(&self, life: AgentProcess) -> u32 {
        self.lives.intern(format!("{life:?}"), || life)
    }

    fn handle_input(&self, life: &mut AgentProcess, input: Input) -> Reply {
        match input {
            Input::Welcome { incarnation, term } => self.welcome(life, incarnation, term),
            Input::Message(message) => match message.asked {
                MessageKind::Promise(of) => Reply::Promise(self.promise(life, message, of)),
                MessageKind::Order { number, kind, rollout } => {
                    self.order(life, message, number, kind, rollout)
                }
            },
            Input::Begin => {
                self.run_sequence(life, SequenceOutcome::Well, true);
                Reply::Nothing
            }
            Input::Down => {
                let nodes = vec!["node1".parse().expect("a word is a node's alias")];
                life.event(Event::GoingDown { nodes, marks: Vec::new() }, self.exact);
                Reply::Nothing
            }
            Input::Finish(fate) => {
                if fate == SequenceOutcome::Restart {
                    life.boot = life.boot.saturating_add(1);
                }
                self.run_sequence(life, fate, false);
                Reply::Nothing
            }
            Input::TakeFloor { floor, generation, incarnation, term } => {
                self.take_floor(life, floor, generation, &authority(incarnation, term));
                Reply::Nothing
            }
            Input::Lose(ledger) => {
                *life = AgentProcess { boot: life.boot, ..fresh_agent(life.host, ledger) };
                Reply::Nothing
            }
        }
    }

    fn welcome(&self, life: &mut AgentProcess, incarnation: u8, term: u8) -> Reply {
        let by = authority(incarnation, term);
        // A declared restore comes with an operator's signed act; a clone has nothing to show.
        let recovery_act = (incarnation > 1).then(|| RecoveryAct {
            group: GROUP.to_owned(),
            from: Incarnation(u64::from(incarnation).saturating_sub(1)),
            to: Incarnation(incarnation.into()),
            command: "restore".to_owned(),
            reason: String::new(),
            at_ms: 0,
        });
        match fence::check_welcome(&life.state, &by, 0, recovery_act.as_ref()) {
            Ok(None) => Reply::Welcome(true),
            Ok(Some(news)) => Reply::Welcome(life.write(news, self.exact)),
            Err(_) => Reply::Welcome(false),
        }
    }

    fn take_floor(&self, life: &mut AgentProcess, floor: u8, generation: u8, by: &LeaderEpoch) {
        let readmit = Readmit {
            act_id: registration_id(generation),
            fenced_up_to: Token(floor.into()),
            closes: None,
            orders: BTreeMap::new(),
            forget: false,
        };
        if let ReadmissionVerdict::Record(body) =
            fence::check_readmission(&life.state, by, &readmit, true, &life.boot_id())
        {
            life.write(*body, self.exact);
        }
    }

    fn promise(&self, life: &mut AgentProcess, message: Message, of: u8) -> bool {
        let by = authority(message.incarnation, message.term);
        let token = Token(message.token.into());
        match fence::check_promise(&life.state, &by, &cluster(of), token, None) {
            PromiseVerdict::Record(_) if self.rule == Some(Rule::PromiseKept) => true,
            PromiseVerdict::Record(body) => life.write(*body, self.exact),
            PromiseVerdict::Already => true,
            PromiseVerdict::Refuse(refusal) => {
                self.rule == Some(Rule::NoPromiseWhileOpen) && refusal.code == Code::LockOpen
            }
        }
    }

    fn order(
        &self,
        life: &mut AgentProcess,
        message: Message,
        number: u8,
        kind: OrderKind,
        of: u8,
    ) -> Reply {
        let order = Order {
            authority: authority(message.incarnation, message.term),
            cluster: cluster(cluster_of(of)),
            number: OrderNumber(number.into()),
            token: Token(message.token.into()),
            rollout: rollout(of),
            task: task(kind, of, life.host, self.tool),
        };
        match fence::check_order(&life.state, &order, &life.boot_id()) {
            OrderVerdict::Record(body, answer) => {
                let (floor, lock) = (life.state.fenced_up_to, life.state.lock.clone());
                if !life.write(*body, self.exact) {
                    return Reply::Order { yes: false, told: None, fresh: false };
                }
                if kind == OrderKind::Close && self.rule == Some(Rule::CloseKept) {
                    life.state.fenced_up_to = floor;
                }
                if kind == OrderKind::Close && self.rule == Some(Rule::CloseRecorded) {
                    // It says closed and continues under the lock.
                    life.state.fenced_up_to = floor;
                    life.state.lock = lock;
                }
                let told = answer.state.as_ref().map(SequenceKind::from_state);
                Reply::Order { yes: answer.accepted, told, fresh: answer.accepted }
            }
            OrderVerdict::Repeat(answer) => {
                let told = answer.state.as_ref().map(SequenceKind::from_state);
                Reply::Order { yes: answer.accepted, told, fresh: false }
            }
            OrderVerdict::Refuse(_) => Reply::Order { yes: false, told: None, fresh: false },
        }
    }

    /// Lets the real sequence run: until it needs a permit, or until it rests.
    fn run_sequence(&self, life: &mut AgentProcess, fate: SequenceOutcome, until_go: bool) {
        let mut outcome = None;
        for _ in 0..TURNS_MAX {
            let boot_id = life.boot_id();
            let Some(lock) = &life.state.lock else { return };
            let seen = SequenceInput { boot_id: &boot_id, outcome: outcome.take() };
            let (down, is_turn) = (lock.is_disturbed(), lock.is_turn());
            match host_sequence::next_action(lock, &seen) {
                NextAction::Idle => return,
                NextAction::Write(event) => {
                    if !life.event(event, self.exact) {
                        return;
                    }
                }
                NextAction::Release => {
                    outcome = Some(ActionOutcome::Released(if fate == SequenceOutcome::Fails {
                        Err(String::new())
                    } else {
                        Ok(())
                    }));
                }
                NextAction::Check(step) => {
                    let fails = fate == SequenceOutcome::Fails && step == Step::Guard;
                    let checked = if fails {
                        PrecheckResult::Refused(failure(step))
                    } else {
                        PrecheckResult::Ready
                    };
                    outcome = Some(ActionOutcome::Checked(step, checked));
                }
                NextAction::Run { intents, step, .. } => {
                    if !intents.into_iter().all(|intent| life.event(intent, self.exact)) {
                        return;
                    }
                    let needs_go = step.takes_nodes_down() && !down;
                    if needs_go && until_go {
                        return;
                    }
                    let fails = match fate {
                        SequenceOutcome::Fails => down || needs_go,
                        SequenceOutcome::UndoFails => step == Step::Stop || needs_go,
                        SequenceOutcome::StartFails if is_turn => step == Step::Join,
                        SequenceOutcome::StartFails => step == Step::Start || needs_go,
                        SequenceOutcome::Well | SequenceOutcome::Restart => needs_go,
                    };
                    let ran = if fails { Err(failure(step)) } else { Ok(success()) };
                    outcome = Some(ActionOutcome::Ran(step, ran));
                }
                NextAction::Undo { intent, step, .. } => {
                    if !life.event(intent, self.exact) {
                        return;
                    }
                    let fails = fate == SequenceOutcome::UndoFails;
                    let undid = if fails { Err(failure(step)) } else { Ok(success()) };
                    outcome = Some(ActionOutcome::Undid(step, undid));
                }
            }
        }
    }
}

fn reported_state(report: &ReportKind) -> Option<SequenceKind> {
    if let ReportKind::LeftDown { left_down } = report {
        return Some(SequenceKind::LeftDown(Mark::from_left_down(left_down)));
    }
    let ReportKind::State { state } = report else { return None };
    Some(SequenceKind::from_state(state))
}

fn fresh_agent(of: u8, ledger: u8) -> AgentProcess {
    let id = format!("ledger-{of}-{ledger}").parse().expect("a word is a ledger's id");
    let mut life =
        AgentProcess { host: of, ledger, boot: 1, state: State::default(), reports: Vec::new() };
    life.write(EntryBody::Created { ledger: id, host: host(of) }, true);
    life
}

fn authority(incarnation: u8, term: u8) -> LeaderEpoch {
    LeaderEpoch {
        group: GROUP.to_owned(),
        incarnation: Incarnation(incarnation.into()),
        term: Term(term.into()),
    }
}

fn task(kind: OrderKind, of: u8, to: u8, tool: bool) -> Task {
    // The fence looks whether the host itself has a part in the plan.
    let plan = || {
        let turn = is_turn(of, tool).then(turn);
        Box::new(Plan { turn, ..plan(cluster_of(of), std::iter::once(host(to))) })
    };
    match kind {
        OrderKind::Stage => Task::Stage { plan: plan() },
        OrderKind::Run => Task::Run { plan: plan() },
        OrderKind::Retry => Task::Retry,
        OrderKind::LeaveDown => Task::LeaveDown,
        OrderKind::Acknowledge => Task::Acknowledge,
        OrderKind::Undo => Task::Undo,
        OrderKind::Close => Task::Close,
        // The model's plan has no canary, so its orders are never wanted; nor does anybody vouch.
        OrderKind::Abort
        | OrderKind::Vouch
        | OrderKind::CanaryStart
        | OrderKind::CanaryStop
        | OrderKind::CanaryCheck => Task::Abort,
    }
}

fn failure(step: Step) -> StepFailure {
    StepFailure { step, code: Code::StopFailed, message: String::new(), finding: None }
}

const fn success() -> StepSuccess {
    StepSuccess { detail: String::new(), brief: None, took_ms: 1 }
}
