//! How each event changes the world.

use grayfin_coordinator_core::state::LockStage;

use crate::{
    actions::{ControlVerb, OperatorAction},
    agent::{Input, Reply, SequenceOutcome},
    model::{ModelEvent, Protocol},
    rules::Rule,
    values::{Mark, SequenceKind, cluster_number, host_number, to_u8},
    world::{Host, ModelState},
};

impl Protocol {
    pub(crate) fn apply_event(&self, world: &mut ModelState, action: ModelEvent) {
        match action {
            ModelEvent::Deed(group, deed) => {
                let Some(life) = world.group(group) else { return };
                let done = self.coordinators.step(life, deed);
                world.set_group(group, done.life);
                if let OperatorAction::Operator(_, act) = deed {
                    world.left.acts = world.left.acts.saturating_sub(1);
                    if let ControlVerb::Acknowledge(host) = act
                        && done.yes
                    {
                        world.host_mut(host).left_down = false;
                    }
                    if let ControlVerb::Attest(host) = act
                        && done.yes
                    {
                        world.host_mut(host).attested = true;
                    }
                }
            }
            ModelEvent::Tool(tool) => world.tool = tool,
            ModelEvent::ForTool(group, deed) => {
                let withdrawn = u8::from(deed == OperatorAction::Withdraw);
                world.left.withdrawals = world.left.withdrawals.saturating_sub(withdrawn);
                let Some(life) = world.group(group) else { return };
                world.set_group(group, self.coordinators.step(life, deed).life);
            }
            ModelEvent::Lead(group) => {
                world.left.leads = world.left.leads.saturating_sub(1);
                self.change_leader(world, group);
            }
            ModelEvent::Hello(group, host) => {
                let generation = world.host(host).generation;
                self.hello(world, group, host, generation);
            }
            ModelEvent::Readmit(group, host) => {
                let generation = world.host(host).generation.saturating_add(1);
                self.new_ledger(world, host, generation.saturating_add(10));
                // Readmitted with the host's state proven: its nodes are up.
                let known = world.host_mut(host);
                (known.generation, known.disturbed, known.opened_by) = (generation, false, 0);
                known.left_down = false;
                self.hello(world, group, host, generation);
            }
            ModelEvent::Deliver(message, heard) => *world = self.deliver(world, message, heard),
            ModelEvent::Report(group, host) => self.report(world, group, host),
            ModelEvent::Go(group, host) => {
                let Some(life) = world.group(group) else { return };
                let Some(of) = self.agents.get(world.host(host).life).held_for() else { return };
                let done = self.coordinators.step(life, OperatorAction::Go(of, host));
                world.set_group(group, done.life);
                world.host_mut(host).go = done.yes;
            }
            ModelEvent::Break(group) => {
                let Some(life) = world.group(group) else { return };
                world.set_group(group, self.break_rule(life));
            }
            ModelEvent::CopyState => world.state_copy = world.group(0),
            ModelEvent::Restore | ModelEvent::Clone => {
                let Some(copy) = world.state_copy.take() else { return };
                world.set_group(1, copy);
                if action == ModelEvent::Restore {
                    world.left.restores = world.left.restores.saturating_sub(1);
                    world.set_group(1, self.coordinators.step(copy, OperatorAction::Raise).life);
                } else {
                    world.left.clones = world.left.clones.saturating_sub(1);
                }
                self.change_leader(world, 1);
            }
            ModelEvent::Down(_)
            | ModelEvent::Begin(_)
            | ModelEvent::Finish(..)
            | ModelEvent::Crash(_)
            | ModelEvent::CopyLedger(_)
            | ModelEvent::PutBackLedger(_)
            | ModelEvent::LoseLedger(_)
            | ModelEvent::PowerOff(_) => self.apply_host_event(world, action),
        }
    }

    fn apply_host_event(&self, world: &mut ModelState, action: ModelEvent) {
        match action {
            ModelEvent::Down(number) => {
                let host = world.host_mut(number);
                host.go = false;
                let (life, _) = self.agents.step(host.life, Input::Down);
                host.disturbed |= life != host.life;
                host.life = life;
            }
            ModelEvent::Begin(number) => {
                self.run_sequence(world.host_mut(number), Input::Begin);
            }
            ModelEvent::Finish(number, fate) => {
                if fate != SequenceOutcome::Well {
                    world.left.faults = world.left.faults.saturating_sub(1);
                }
                let host = world.host_mut(number);
                host.go = false;
                self.run_sequence(host, Input::Finish(fate));
            }
            ModelEvent::Crash(number) => world.host_mut(number).go = false,
            ModelEvent::CopyLedger(number) => {
                world.ledger_copy = Some((number, world.host(number).life));
            }
            ModelEvent::PutBackLedger(number) => {
                world.left.ledgers = world.left.ledgers.saturating_sub(1);
                if let Some((_, copy)) = world.ledger_copy.take() {
                    Self::end_sessions(world, number);
                    world.host_mut(number).life = copy;
                }
            }
            ModelEvent::LoseLedger(number) => {
                world.left.ledgers = world.left.ledgers.saturating_sub(1);
                self.new_ledger(world, number, 2);
            }
            ModelEvent::PowerOff(number) => {
                world.left.power = world.left.power.saturating_sub(1);
                Self::end_sessions(world, number);
                world.host_mut(number).off = true;
            }
            ModelEvent::Deed(..)
            | ModelEvent::Tool(_)
            | ModelEvent::ForTool(..)
            | ModelEvent::Lead(_)
            | ModelEvent::Hello(..)
            | ModelEvent::Readmit(..)
            | ModelEvent::Deliver(..)
            | ModelEvent::Report(..)
            | ModelEvent::Go(..)
            | ModelEvent::Break(_)
            | ModelEvent::CopyState
            | ModelEvent::Restore
            | ModelEvent::Clone => {}
        }
    }

    /// A sequence closes its own lock only to leave the host down.
    fn run_sequence(&self, host: &mut Host, input: Input) {
        let open = self.agents.get(host.life).open_token();
        host.life = self.agents.step(host.life, input).0;
        if let Some(token) = open.filter(|_| self.agents.get(host.life).open_token().is_none()) {
            host.closed |= 1 << token;
            host.left_down |= std::mem::take(&mut host.disturbed);
            host.opened_by = 0;
        }
    }

    fn new_ledger(&self, world: &mut ModelState, number: u8, ledger: u8) {
        Self::end_sessions(world, number);
        let host = world.host_mut(number);
        host.life = self.agents.step(host.life, Input::Lose(ledger)).0;
    }

    /// The host agent's process is another one: what was said to the old one is lost.
    fn end_sessions(world: &mut ModelState, number: u8) {
        world.net.retain(|message| message.to != number);
        let host = world.host_mut(number);
        (host.sessions, host.stale_ledger, host.go) = (0, false, false);
    }

    fn change_leader(&self, world: &mut ModelState, group: u8) {
        let Some(life) = world.group(group) else { return };
        world.set_group(group, self.coordinators.step(life, OperatorAction::Lead).life);
        for host in &mut world.hosts {
            host.sessions &= !(1 << group);
        }
    }

    fn report(&self, world: &mut ModelState, group: u8, number: u8) {
        let Some(life) = world.group(group) else { return };
        let committed = self.coordinators.get(life).committed(number);
        let agent = self.agents.get(world.host(number).life);
        let next = agent.reports.iter().find(|report| report.position > committed);
        if let Some(report) = next {
            let (token, told, position) = (report.token, report.told, report.position);
            let deed = OperatorAction::Report { host: number, token, told, position };
            world.set_group(group, self.coordinators.step(life, deed).life);
        }
    }

    fn hello(&self, world: &mut ModelState, group: u8, number: u8, generation: u8) {
        let Some(life) = world.group(group) else { return };
        let host = *world.host(number);
        let agent = self.agents.get(host.life);
        let (mut ledger, mut position) = (agent.ledger, agent.position());
        if self.rule == Some(Rule::Amnesia) && ledger > 1 {
            (ledger, position) = (1, u16::MAX);
        }
        let deed = OperatorAction::Hello {
            host: number,
            serves: host.serves,
            generation,
            ledger,
            position: if self.rule == Some(Rule::Amnesia) { u16::MAX } else { position },
            last_orders: agent.last_orders(),
            floor: agent.floor(),
            taken: agent.floor_generation(),
            left_down: agent.state.left_down().next().map(Mark::from_left_down),
        };
        let done = self.coordinators.step(life, deed);
        world.set_group(group, done.life);
        if !done.yes {
            return;
        }
        let after = self.coordinators.get(done.life);
        let (incarnation, term) = after.authority();
        let (welcomed, reply) = self.agents.step(host.life, Input::Welcome { incarnation, term });
        let known = world.host_mut(number);
        known.life = welcomed;
        if reply == Reply::Welcome(true)
            && self.rule != Some(Rule::FloorTaken)
            && let Some((floor, generation)) = after.floor_for(number)
            && agent.floor_generation() != generation
        {
            // Taken in durably, and then it says hello again: see the next `Hello`.
            let take = Input::TakeFloor { floor, generation, incarnation, term };
            known.life = self.agents.step(welcomed, take).0;
            return;
        }
        if reply == Reply::Welcome(true) {
            known.sessions |= 1 << group;
            known.stale_ledger =
                after.has_stale_ledger(number) || after.committed(number) > position;
            known.stale_ledger &= !matches!(self.rule, Some(Rule::Amnesia | Rule::FloorTaken));
        }
    }

    /// Breaks the rule that is left out on the coordinators' side.
    pub(crate) fn break_rule(&self, life: u32) -> u32 {
        let known = self.coordinators.get(life);
        let mut deeds = Vec::new();
        for held in known.state.locks.values() {
            let token = to_u8(held.token.0);
            if held.stage != LockStage::Acquiring {
                if self.rule == Some(Rule::ReleaseByEvidence) {
                    let (host, told) = (host_number(&held.host), SequenceKind::Closed);
                    deeds.push(OperatorAction::Report { host, token, told, position: 0 });
                }
                continue;
            }
            let broken = |host| known.state.broken.iter().any(|b| &b.host == host);
            let taken_as_given = held.promises.iter().filter(|promise| {
                self.rule == Some(Rule::PromisesAsked)
                    || self.rule == Some(Rule::BreakClosesNothing) && broken(&promise.host)
            });
            deeds.extend(taken_as_given.map(|promise| OperatorAction::Promise {
                host: host_number(&promise.host),
                of: cluster_number(&promise.cluster),
                token,
                yes: true,
                position: 0,
            }));
        }
        deeds.into_iter().fold(life, |life, deed| self.coordinators.step(life, deed).life)
    }
}
