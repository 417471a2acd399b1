//! The model as the checker sees it: which actions there are, and what each leads to.

use grayfin_agent_core::host_sequence::{Phase, StepProgress};
use grayfin_coordinator_core::state::OrderKind;
use grayfin_types::{host_sequence::SequenceState, step::Step};
use stateright::{Model, Property};

use crate::{
    actions::{ControlVerb, OperatorAction},
    agent::{Agents, Input, Reply, SequenceOutcome},
    coordinator::Coordinators,
    properties,
    rules::{Bounds, Rule},
    values::{HOSTS, Message, MessageKind, cluster_of, to_u8},
    world::{Budget, Host, ModelState, Tool},
};

/// A turn is withdrawn again each time that its host agent refuses to close, until the agent's report says that it is at
/// work. The model may delay that report for ever, so it needs a bound.
const WITHDRAWALS: u8 = 2;

/// The lock protocol within bounds, with a rule left out or none.
#[derive(Debug)]
pub struct Protocol {
    /// The coordinators' states.
    pub coordinators: Coordinators,
    /// The host agents' ledgers.
    pub agents: Agents,
    /// How much may happen.
    pub bounds: Bounds,
    /// The rule that is left out.
    pub rule: Option<Rule>,
    /// Only this property is checked, of those that must hold.
    pub only: Option<&'static str>,
}

/// One thing that can happen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ModelEvent {
    /// A group's coordinator does a deed by itself, or its operator does.
    Deed(u8, OperatorAction),
    /// Another coordinator of the group takes the lead; every session ends.
    Lead(u8),
    /// A host agent says hello to a group's leader.
    Hello(u8, u8),
    /// An operator readmits a host whose ledger is stale, with a new ledger and a new certificate.
    Readmit(u8, u8),
    /// A message arrives; its answer arrives too, or is lost.
    Deliver(Message, bool),
    /// The next report of a host agent's ledger arrives at a group.
    Report(u8, u8),
    /// A group decides on the permit that a host agent asks for.
    Go(u8, u8),
    /// The go arrives: the nodes go down.
    Down(u8),
    /// The sequence continues until it needs a permit.
    Begin(u8),
    /// The sequence continues to its end.
    Finish(u8, SequenceOutcome),
    /// The host agent is killed while it waits for a permit.
    Crash(u8),
    /// The ledger is copied, to be put back later.
    CopyLedger(u8),
    /// The copy of the ledger is put back.
    PutBackLedger(u8),
    /// The ledger is lost.
    LoseLedger(u8),
    /// The machine is switched off for good.
    PowerOff(u8),
    /// The coordinators' state is copied.
    CopyState,
    /// The copy is restored on other machines, declared by an operator.
    Restore,
    /// The copy is started on other machines, and nobody says so.
    Clone,
    /// The tool continues to this state.
    Tool(Tool),
    /// A group takes a step that turns and repairs bring with them. It costs no operator's act.
    ForTool(u8, OperatorAction),
    /// A rule that is left out is broken at this group.
    Break(u8),
}

impl Protocol {
    /// Makes the model.
    pub fn new(bounds: Bounds, rule: Option<Rule>) -> Self {
        let exact = bounds.ledgers > 0;
        let (coordinators, agents) =
            (Coordinators::new(exact, rule), Agents::new(exact, bounds.tool, rule));
        Self { coordinators, agents, bounds, rule, only: None }
    }

    /// Checks one property alone, so that a way to break it is found behind others.
    #[must_use]
    pub const fn only(mut self, property: &'static str) -> Self {
        self.only = Some(property);
        self
    }

    pub(crate) fn hosts() -> impl Iterator<Item = u8> {
        (0..HOSTS).map(|number| to_u8(u64::try_from(number).unwrap_or(0)))
    }

    fn clusters(&self) -> impl Iterator<Item = u8> + use<> {
        0..self.bounds.clusters()
    }

    /// What the group's coordinators decide automatically, and what operators may do.
    fn coordinator_events(
        &self,
        world: &ModelState,
        group: u8,
        life: u32,
        out: &mut Vec<ModelEvent>,
    ) {
        let mut offer = |deed| {
            if self.coordinators.step(life, deed).life != life {
                out.push(ModelEvent::Deed(group, deed));
            }
        };
        let known = self.coordinators.get(life);
        if known.state.last_token.0 < self.bounds.tokens.into() {
            if self.is_untouched(world) {
                let firsts = self.bounds.first_locks().iter();
                firsts.for_each(|(of, host)| offer(OperatorAction::Allocate(*of, *host)));
            } else {
                let all = self.clusters().flat_map(|of| Self::hosts().map(move |h| (of, h)));
                all.for_each(|(of, host)| offer(OperatorAction::Allocate(of, host)));
            }
        }
        for of in self.clusters() {
            for deed in [
                OperatorAction::Abandon(of),
                OperatorAction::Grant(of),
                OperatorAction::Close(of),
                OperatorAction::CloseBroken(of),
            ] {
                offer(deed);
            }
            if world.left.acts > 0 {
                Self::offer_controls(world, |act| offer(OperatorAction::Operator(of, act)));
            }
        }
    }

    /// What the tool and its client do, and what follows its turn. Whether the client, an operator or a reboot of the
    /// tool's own machine gives the host back makes no difference here.
    fn tool_events(&self, world: &ModelState, group: u8, life: u32, out: &mut Vec<ModelEvent>) {
        let gives_back = match world.tool {
            // Where coordinators are restored, the second rollout is theirs.
            Tool::Absent if self.bounds.repair && group == self.bounds.restores => false,
            Tool::Absent => return,
            Tool::Waits => {
                out.push(ModelEvent::Tool(Tool::Ended));
                if self.coordinators.get(life).is_turn_granted() {
                    out.push(ModelEvent::Tool(Tool::Lives));
                }
                false
            }
            Tool::Lives => {
                out.extend([Tool::Orphaned, Tool::Ended].map(ModelEvent::Tool));
                false
            }
            Tool::Orphaned => {
                out.push(ModelEvent::Tool(Tool::Ended));
                self.coordinators.trusts_signal()
            }
            Tool::Ended => true,
        };
        let give_back = gives_back.then_some(OperatorAction::Operator(0, ControlVerb::GiveBack));
        let withdraw = (world.left.withdrawals > 0).then_some(OperatorAction::Withdraw);
        let deeds = [OperatorAction::EndTurn, OperatorAction::Operator(0, ControlVerb::Start)];
        let deeds = deeds.into_iter().chain(withdraw).chain(give_back);
        let possible = deeds.filter(|deed| self.coordinators.step(life, *deed).life != life);
        out.extend(possible.map(|deed| ModelEvent::ForTool(group, deed)));
    }

    /// What operators may do about a cluster.
    fn offer_controls(world: &ModelState, mut offer: impl FnMut(ControlVerb)) {
        for act in [
            ControlVerb::Pause,
            ControlVerb::Resume,
            ControlVerb::Abort,
            ControlVerb::Retry,
            ControlVerb::LeaveDown,
            ControlVerb::Skip,
            ControlVerb::Rollback,
            ControlVerb::Break,
            ControlVerb::Start,
        ] {
            offer(act);
        }
        for host in Self::hosts() {
            offer(ControlVerb::SkipHost(host));
            offer(ControlVerb::Acknowledge(host));
            if world.host(host).off && !world.host(host).attested {
                offer(ControlVerb::Attest(host));
            }
        }
    }

    fn is_untouched(&self, world: &ModelState) -> bool {
        let none = |group: Option<u32>| {
            group.is_none_or(|life| self.coordinators.get(life).state.last_token.0 == 0)
        };
        world.groups.iter().all(|group| none(*group))
    }

    /// What happens at a host.
    fn host_events(&self, world: &ModelState, number: u8, out: &mut Vec<ModelEvent>) {
        let host = world.host(number);
        if host.off {
            return;
        }
        let life = self.agents.get(host.life);
        let works = life.open_token().is_some() && !host.stale_ledger;
        let changes = |input| self.agents.step(host.life, input).0 != host.life;
        if host.go {
            out.extend([ModelEvent::Down(number), ModelEvent::Crash(number)]);
        }
        if works && changes(Input::Begin) {
            out.push(ModelEvent::Begin(number));
        }
        for fate in [
            SequenceOutcome::Well,
            SequenceOutcome::Fails,
            SequenceOutcome::UndoFails,
            SequenceOutcome::StartFails,
            SequenceOutcome::Restart,
        ] {
            let may = fate == SequenceOutcome::Well || world.left.faults > 0;
            if works && may && changes(Input::Finish(fate)) {
                out.push(ModelEvent::Finish(number, fate));
            }
        }
        if self.is_untouched(world) {
            return;
        }
        if world.left.ledgers > 0 {
            out.push(ModelEvent::LoseLedger(number));
            match world.ledger_copy {
                None => out.push(ModelEvent::CopyLedger(number)),
                Some((of, copy)) if of == number && copy != host.life => {
                    out.push(ModelEvent::PutBackLedger(number));
                }
                Some(_) => {}
            }
        }
        if world.left.power > 0 {
            out.push(ModelEvent::PowerOff(number));
        }
    }

    /// What happens between a group and a host.
    fn session_events(
        &self,
        world: &ModelState,
        group: u8,
        life: u32,
        number: u8,
        out: &mut Vec<ModelEvent>,
    ) {
        let host = world.host(number);
        if host.off {
            return;
        }
        let state = self.coordinators.get(life);
        let agent = self.agents.get(host.life);
        if !host.in_session(group) {
            out.push(ModelEvent::Hello(group, number));
            return;
        }
        let registered = state.state.hosts.get(&crate::values::host(number));
        if registered.is_some_and(|e| e.stale_ledger.is_some()) {
            out.push(ModelEvent::Readmit(group, number));
        }
        if host.stale_ledger {
            return;
        }
        if agent.reports.iter().any(|report| report.position > state.committed(number)) {
            out.push(ModelEvent::Report(group, number));
        }
        let waits = agent.state.lock.as_ref().is_some_and(|lock| {
            lock.phase == Phase::Forward
                && !lock.is_disturbed()
                && matches!(lock.steps.get(&Step::Quiesce), Some(StepProgress::Begun(_)))
        });
        let (Some(of), Some(token)) = (agent.held_for(), agent.open_token()) else { return };
        let known = state.lock(of) == Some((token, number, true));
        if waits
            && !host.go
            && known
            && self.coordinators.step(life, OperatorAction::Go(of, number)).yes
        {
            out.push(ModelEvent::Go(group, number));
        }
    }

    fn delivery_events(&self, world: &ModelState, out: &mut Vec<ModelEvent>) {
        for message in &world.net {
            let host = world.host(message.to);
            if host.stale_ledger {
                continue;
            }
            let (life, reply) = self.agents.step(host.life, Input::Message(*message));
            if life != host.life {
                out.push(ModelEvent::Deliver(*message, false));
            }
            let group = self.state_after_reply(world, *message, life, reply);
            if group.is_some() && group != world.group(message.from) {
                out.push(ModelEvent::Deliver(*message, true));
            }
        }
    }

    /// Returns the state of the sending group after the reply; none if it ignores the reply.
    fn state_after_reply(
        &self,
        world: &ModelState,
        message: Message,
        life: u32,
        reply: Reply,
    ) -> Option<u32> {
        let group = world.group(message.from)?;
        if self.coordinators.get(group).authority() != (message.incarnation, message.term) {
            return None;
        }
        let (host, token) = (message.to, message.token);
        let position = self.agents.get(life).position();
        let deed = match (reply, message.asked) {
            (Reply::Promise(yes), MessageKind::Promise(of)) => {
                OperatorAction::Promise { of, host, token, yes, position }
            }
            (Reply::Order { yes, told, .. }, MessageKind::Order { number, rollout, .. }) => {
                OperatorAction::Answer {
                    of: cluster_of(rollout),
                    host,
                    number,
                    token,
                    yes,
                    told,
                    position,
                }
            }
            _ => return None,
        };
        Some(self.coordinators.step(group, deed).life)
    }

    pub(crate) fn deliver(&self, world: &ModelState, message: Message, heard: bool) -> ModelState {
        let mut next = world.clone();
        let of = world.host(message.to).life;
        let before = self.agents.get(of);
        let (life, reply) = self.agents.step(of, Input::Message(message));
        let after = self.agents.get(life);
        let host = next.host_mut(message.to);
        host.life = life;
        if let (Reply::Order { fresh: true, .. }, MessageKind::Order { kind, .. }) =
            (reply, message.asked)
        {
            let token = 1_u16 << message.token;
            if kind == OrderKind::Run {
                host.opened_by = message.from.saturating_add(1);
                host.reopened |= host.closed & token != 0;
            }
            if kind == OrderKind::Close {
                host.closed |= token;
            }
            if before.open_token().is_some() && after.open_token().is_none() {
                host.left_down &= before
                    .state
                    .lock
                    .as_ref()
                    .is_none_or(|lock| lock.is_turn() || lock.state() != SequenceState::Up);
                (host.disturbed, host.opened_by, host.go) = (false, 0, false);
            }
        }
        if heard && let Some(group) = self.state_after_reply(world, message, life, reply) {
            next.set_group(message.from, group);
        }
        next
    }

    /// Takes the shortest way to the start of [`Bounds::repair`]. A copy of the coordinators' state is from before the
    /// lock, or from the halt.
    fn leave_first_host_down(&self, mut world: ModelState) -> Vec<ModelState> {
        let (budget, mut copies) = (world.left, vec![world.group(0)]);
        let leave_down = ModelEvent::Deed(0, OperatorAction::Operator(0, ControlVerb::LeaveDown));
        for event in [
            ModelEvent::Deed(0, OperatorAction::Allocate(0, 0)),
            ModelEvent::Deed(0, OperatorAction::Grant(0)),
            ModelEvent::Begin(0),
            ModelEvent::Report(0, 0),
            ModelEvent::Go(0, 0),
            ModelEvent::Down(0),
            ModelEvent::Finish(0, SequenceOutcome::StartFails),
            ModelEvent::Report(0, 0),
            leave_down,
        ] {
            if event == leave_down {
                copies.push(world.group(0));
            }
            world = self.next_state(&world, event).expect("each of these changes something");
            for message in world.net.clone() {
                world = self.settle(self.deliver(&world, message, true));
            }
        }
        if budget.restores == 0 && budget.clones == 0 {
            copies = vec![None];
        }
        copies
            .into_iter()
            .map(|state_copy| ModelState { state_copy, left: budget, ..world.clone() })
            .collect()
    }

    /// Sends what every group wants to send, and drops what can change nothing any more.
    fn settle(&self, mut world: ModelState) -> ModelState {
        for group in 0..2 {
            let Some(life) = world.group(group) else { continue };
            let state = self.coordinators.get(life);
            let (incarnation, term) = state.authority();
            let wanted = state.wants.iter().filter(|want| {
                let host = world.host(want.to);
                host.in_session(group) && !host.off
            });
            let messages = wanted.map(|want| Message {
                to: want.to,
                from: group,
                incarnation,
                term,
                token: want.token,
                asked: want.asked,
            });
            let messages: Vec<Message> = messages.collect();
            world.net.extend(messages);
        }
        world.net.sort_unstable();
        world.net.dedup();
        let net = std::mem::take(&mut world.net);
        world.net =
            net.into_iter().filter(|message| self.can_have_effect(&world, message)).collect();
        world
    }

    /// Tells whether a message can still change anything, as long as the ledger is not lost (which
    /// ends every session, and every message with it).
    fn can_have_effect(&self, world: &ModelState, message: &Message) -> bool {
        let Some(group) = world.group(message.from) else { return false };
        let host = world.host(message.to);
        if host.off {
            return false;
        }
        let state = self.coordinators.get(group);
        let leads = state.authority() == (message.incarnation, message.term);
        let agent = self.agents.get(host.life);
        let wanted = state.wants.iter().any(|want| {
            (want.to, want.token, want.asked) == (message.to, message.token, message.asked)
        });
        if leads && wanted {
            return true;
        }
        if (message.incarnation, message.term) < agent.authority() {
            return false;
        }
        match message.asked {
            MessageKind::Promise(_) => message.token > agent.floor(),
            MessageKind::Order { number, rollout, .. } => {
                number > agent.last_order(cluster_of(rollout))
            }
        }
    }
}

impl Model for Protocol {
    type State = ModelState;
    type Action = ModelEvent;

    fn init_states(&self) -> Vec<ModelState> {
        let mut numbers = Self::hosts();
        let hosts = self.bounds.cluster_masks().map(|serves| Host {
            life: self.agents.initial(numbers.next().unwrap_or(0)),
            serves,
            generation: 1,
            sessions: 1,
            stale_ledger: false,
            go: false,
            off: false,
            attested: false,
            disturbed: false,
            left_down: false,
            opened_by: 0,
            closed: 0,
            reopened: false,
        });
        let Bounds { acts, faults, leads, restores, clones, ledgers, power, .. } = self.bounds;
        let world = ModelState {
            groups: [Some(self.coordinators.initial(&self.bounds)), None],
            hosts,
            net: Vec::new(),
            state_copy: None,
            ledger_copy: None,
            tool: if self.bounds.tool { Tool::Waits } else { Tool::Absent },
            left: Budget {
                withdrawals: if self.bounds.tool { WITHDRAWALS } else { 0 },
                acts,
                faults,
                leads,
                restores,
                clones,
                ledgers,
                power,
            },
        };
        let world = self.settle(world);
        if self.bounds.repair { self.leave_first_host_down(world) } else { vec![world] }
    }

    fn actions(&self, world: &ModelState, out: &mut Vec<ModelEvent>) {
        for group in 0..2 {
            let Some(life) = world.group(group) else { continue };
            self.coordinator_events(world, group, life, out);
            self.tool_events(world, group, life, out);
            if world.left.leads > 0 && self.coordinators.get(life).state.last_token.0 > 0 {
                out.push(ModelEvent::Lead(group));
            }
            if self.break_rule(life) != life {
                out.push(ModelEvent::Break(group));
            }
            for number in Self::hosts() {
                self.session_events(world, group, life, number, out);
            }
        }
        for number in Self::hosts() {
            self.host_events(world, number, out);
        }
        self.delivery_events(world, out);
        let copies = world.left.restores > 0 || world.left.clones > 0;
        if copies && world.groups.get(1) == Some(&None) {
            match world.state_copy {
                None => out.push(ModelEvent::CopyState),
                Some(_) => {
                    if world.left.restores > 0 {
                        out.push(ModelEvent::Restore);
                    }
                    if world.left.clones > 0 {
                        out.push(ModelEvent::Clone);
                    }
                }
            }
        }
    }

    fn next_state(&self, last: &ModelState, action: ModelEvent) -> Option<ModelState> {
        let mut world = last.clone();
        self.apply_event(&mut world, action);
        let world = self.settle(world);
        (world != *last).then_some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let wanted = |name| self.only.is_none_or(|only| only == name);
        properties::all().into_iter().filter(|property| wanted(property.name)).collect()
    }
}
