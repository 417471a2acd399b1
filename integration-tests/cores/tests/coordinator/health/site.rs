//! A site with the timings of production, the situations that it can be in, and what it can lose.

use grayfin_coordinator_core::{
    Response,
    state::{
        commands::ControlAction,
        fleet::{FleetAction, FleetRolloutAction},
    },
    view::OpenWindow,
};
use grayfin_types::{
    Code, HostId, NodeAlias,
    fleet::ClusterState,
    plan::{CanarySpec, MaintenanceTurn, PauseAfter, PlanRequest, Policy, StartTime},
    rollout::{HostPhase, RolloutState},
    step::Step,
    windows::{Selector, Span},
};

use crate::{
    new_version::serving::CANARY,
    scheduling::{
        fleets::{launch, wish},
        windows::tell,
    },
    support::{
        agent::{FakeHostAgent, Fault},
        model::{Model, NEW, alias, cluster, host, neighbour, version},
        world::{EPOCH_MS, World, request},
    },
};

const TOMORROW_MS: u64 = EPOCH_MS + 86_400_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Situation {
    Staging,
    NotBefore,
    Stopping,
    Soak,
    BetweenWindows,
    Pause,
    HaltUp,
    HaltDown,
    Aborting,
    Verifying,
    LeftDown,
    BrokenLock,
    Turn,
    FleetHold,
    Ended,
}

impl Situation {
    /// A new state does not compile without its situations.
    pub(super) const fn of(state: RolloutState) -> &'static [Self] {
        match state {
            RolloutState::Staging => &[Self::Staging],
            RolloutState::Running => &[
                Self::NotBefore,
                Self::Stopping,
                Self::Soak,
                Self::BetweenWindows,
                Self::Turn,
                Self::FleetHold,
            ],
            RolloutState::Paused => &[Self::Pause],
            RolloutState::Halted => &[Self::HaltUp, Self::HaltDown],
            RolloutState::Aborting => &[Self::Aborting],
            RolloutState::Verifying => &[Self::Verifying],
            RolloutState::Aborted => &[Self::LeftDown],
            RolloutState::Failed => &[Self::BrokenLock],
            RolloutState::Succeeded | RolloutState::Incomplete => &[Self::Ended],
        }
    }

    fn request(self) -> PlanRequest {
        let mut request = request(CANARY);
        match self {
            Self::NotBefore => {
                request.schedule.not_before =
                    Some(StartTime { at_ms: TOMORROW_MS, text: "tomorrow".to_owned() });
            }
            Self::Pause => request.pause_after = PauseAfter::First,
            Self::Turn => {
                request.canary = CanarySpec::Off;
                request.turn = Some(MaintenanceTurn {
                    host: host(2),
                    tool: "ssh".to_owned(),
                    boot_id: None,
                    renews: true,
                    reboots: false,
                });
            }
            _ => {}
        }
        request
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Loss {
    Nothing,
    Node,
    Hang,
    Machine,
    OneAgent,
    AllAgents,
    Quorum,
    LastCopy,
    Writes,
    StuckRecovery,
}

pub(super) struct HealthSite {
    pub(super) world: World,
    /// What [`Self::mend`] brings back.
    lost_nodes: Vec<NodeAlias>,
    lost_agents: Vec<HostId>,
}

/// Gives a world the timings of production, and host agents that probe nodes.
pub(crate) fn production_world(mut world: World) -> World {
    world.policy = Policy::default();
    world.step_ms = 1_000;
    world.look_ms = 5_000;
    world.agents.values_mut().for_each(|it| it.permit_ms = 30_000);
    world.model.election_ms = 16_000;
    world.model.heartbeat_ms = 4_000;
    world.epoch_ms = Some(EPOCH_MS);
    world
}

impl HealthSite {
    pub(super) fn new(situation: Situation) -> Self {
        Self::in_world(World::new(3), situation)
    }

    pub(super) fn with_neighbour(situation: Situation) -> Self {
        let mut world = World::new(3);
        world.add_neighbour();
        // As the plan of a turn asks for it.
        world.view.request_probes(&neighbour(), None, 90_000);
        Self::in_world(world, situation)
    }

    fn in_world(world: World, situation: Situation) -> Self {
        let mut world = production_world(world);
        // The coordinator has run for a while.
        world.steps(60);
        assert!(world.start(&situation.request()).ready);

        let mut site = Self { world, lost_nodes: Vec::new(), lost_agents: Vec::new() };
        site.reach(situation);
        site.wait(10);
        let state = site.world.rollout_state().unwrap();
        assert!(Situation::of(state).contains(&situation), "{situation:?} is {state}");
        site
    }

    fn reach(&mut self, situation: Situation) {
        match situation {
            Situation::Staging => {}
            Situation::NotBefore => drop(self.world.until_waiting(Code::WindowClosed)),
            Situation::Stopping => {
                self.world.until("node2 is down", |it| it.model.nodes.iter().any(|node| !node.up));
                self.agent(2).stalls = true;
            }
            Situation::Soak => self.world.until_phase(2, HostPhase::Recovering),
            Situation::BetweenWindows => self.close_window(),
            Situation::Pause => self.world.until_state(RolloutState::Paused),
            Situation::HaltUp => {
                self.agent(3).fault = Some(Fault::Refuse);
                self.world.until_halted();
                self.wait(10);
            }
            Situation::HaltDown => {
                self.world.model.node_mut("node2").fails_in = vec![version(NEW)];
                self.world.until_halted();
            }
            Situation::Aborting => {
                self.reach(Situation::Stopping);
                self.control(ControlAction::Abort);
            }
            Situation::Verifying => {
                self.world.until_phase(1, HostPhase::Closing);
                self.world.agents.values_mut().for_each(|it| it.read_back_hangs = true);
            }
            Situation::LeftDown => {
                self.reach(Situation::HaltDown);
                self.control(ControlAction::LeaveDown);
                self.world.until_state(RolloutState::Aborted);
            }
            Situation::BrokenLock => {
                self.reach(Situation::Stopping);
                self.control(ControlAction::BreakLock { token: self.world.token() });
            }
            Situation::Turn => {
                self.wait(40);
                assert!(self.world.state.rollouts[&self.world.id].hosts[0].is_lent());
                self.lose(Loss::Machine, &host(2));
            }
            Situation::FleetHold => self.hold_fleet(),
            Situation::Ended => self.world.finish(RolloutState::Succeeded),
        }
    }

    fn close_window(&mut self) {
        let world = &mut self.world;
        world.until_phase(2, HostPhase::Working { step: Step::Start });
        let from_ms = EPOCH_MS + world.now_ms;
        wish(
            world,
            FleetAction::Freeze { from_ms, until_ms: TOMORROW_MS, select: Selector::default() },
        );
        let span = Span { from_ms: TOMORROW_MS, until_ms: u64::MAX };
        tell(world, vec![OpenWindow { span, begins: "tomorrow".to_owned() }]);
        world.until_waiting(Code::WindowClosed);
    }

    fn hold_fleet(&mut self) {
        let world = &mut self.world;
        world.until_phase(2, HostPhase::Recovering);
        launch(world, "");
        let id = world.state.fleet.active().unwrap().id.clone();
        let members = &mut world.state.fleet.fleet_rollouts.get_mut(&id).unwrap().members;
        let member = members.get_mut(&cluster()).unwrap();
        member.state = ClusterState::Running;
        member.rollout = Some(world.id.clone());
        wish(world, FleetAction::Control { fleet_rollout: None, steer: FleetRolloutAction::Pause });
        world.until_waiting(Code::FleetRolloutHeld);
    }

    pub(super) fn agent(&mut self, number: usize) -> &mut FakeHostAgent {
        self.world.agents.get_mut(&host(number)).unwrap()
    }

    pub(super) fn control(&mut self, action: ControlAction) {
        assert_eq!(self.world.control(action), Response::Done);
    }

    pub(super) fn wait(&mut self, seconds: u64) {
        let until_ms = self.world.now_ms + seconds * 1_000;
        while self.world.now_ms < until_ms {
            self.world.view.renew_turn(&self.world.id, self.world.now_ms + self.world.step_ms);
            self.world.step();
        }
    }

    /// Only a host agent that asks for a permit needs short steps.
    pub(super) fn wait_minutes(&mut self, minutes: u64) {
        for _ in 0..minutes * 6 {
            let is_working = (1..=3).any(|number| {
                let run = self.world.state.rollouts[&self.world.id].host(&host(number));
                run.is_some_and(|it| {
                    matches!(it.phase(), HostPhase::Granting | HostPhase::Working { .. })
                        && !it.is_lent()
                }) && !self.agent(number).stalls
            });
            self.world.step_ms = if is_working { 1_000 } else { 10_000 };
            self.wait(10);
        }
        self.world.step_ms = 1_000;
    }

    fn kill(&mut self, node: NodeAlias) {
        if self.world.model.node_mut(node.as_str()).up {
            self.world.model.set_up(&node, false, self.world.now_ms);
            self.lost_nodes.push(node);
        }
    }

    fn cut_off(&mut self, host: &HostId) {
        if self.world.agent_sessions.contains(host) {
            self.world.disconnect(host);
            self.lost_agents.push(host.clone());
        }
    }

    pub(super) fn lose(&mut self, loss: Loss, victim: &HostId) {
        let data_node = alias(&victim.as_str().replace("db", "node"));
        match loss {
            Loss::Nothing => {}
            Loss::Node => self.kill(data_node),
            Loss::Hang => {
                let node = self.world.model.node_mut(data_node.as_str());
                node.answers = false;
                node.hangs = true;
                self.lost_nodes.push(data_node);
            }
            Loss::Machine => {
                for node in
                    Vec::from_iter(self.world.model.of_host(victim).map(|it| it.spec.alias.clone()))
                {
                    self.kill(node);
                }
                // Nobody closes its connection: its facts only grow old.
                self.world.powered_off.insert(victim.clone());
                if self.world.agent_sessions.remove(victim) {
                    self.lost_agents.push(victim.clone());
                }
            }
            Loss::OneAgent => self.cut_off(victim),
            Loss::AllAgents => (1..=3).for_each(|number| self.cut_off(&host(number))),
            Loss::Quorum => ["ctl1", "ctl3"].into_iter().for_each(|it| self.kill(alias(it))),
            Loss::LastCopy => ["node1", "node3"].into_iter().for_each(|it| self.kill(alias(it))),
            Loss::Writes => self.world.model.refuses_writes = true,
            Loss::StuckRecovery => {
                self.world.model.recovery_tasks = 1;
                "RECOVERING".clone_into(&mut self.world.model.chunks[0].state);
            }
        }
    }

    pub(super) fn mend(&mut self) {
        let world = &mut self.world;
        world.model.refuses_writes = false;
        world.model.recovery_tasks = 0;
        world.model.chunks = Model::new(3).chunks;
        world.powered_off.clear();
        self.lost_nodes.drain(..).for_each(|node| world.model.set_up(&node, true, world.now_ms));
        self.lost_agents.drain(..).for_each(|host| world.connect(&host));
    }
}
