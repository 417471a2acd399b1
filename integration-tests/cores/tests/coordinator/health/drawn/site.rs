//! Plays a night second by second, with the timings of production.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_agent_core::host_sequence::Phase;
use grayfin_coordinator_core::{
    Cmd, fleet,
    state::{
        FleetRolloutStage,
        commands::ControlAction,
        fleet::{CheckOutcome, FleetAction, FleetCmd, FleetRolloutSpec},
    },
};
use grayfin_types::{
    HostId, NodeAlias,
    fleet::{FleetConfig, RolloutOptions, Strategy, Wave},
    host_sequence::SequenceState,
    ids::NodeRole,
    plan::{CanarySpec, MaintenanceTurn, PauseAfter, PlanRequest},
    rollout::RolloutState,
    serving::Latency,
};

use super::{
    night::{Activity, Course, Fault, FaultKind, Night, Rhythm},
    oracle::{Coverage, Oracle, Violation},
};
use crate::{
    health::site::production_world,
    new_version::serving::{CANARY, behave},
    repairs::{
        failures::{FIX, begin_in_fleet, restart},
        rollback::rollback,
    },
    scheduling::fleets::wish,
    support::{
        agent,
        model::{NEW, OLD, alias, cluster, host, version},
        probes::{FAST, WriteProber},
        world::{World, request},
    },
};

const WAVE_SOAK_S: u64 = 420;

/// A night with faults ends so long after its last event.
const AFTERMATH_S: u64 = 200;

/// What a query and a write take through a slow node.
const SLOW_MS: (u64, u64) = (2_000, 4_000);

/// No night without faults takes longer.
const NIGHT_MAX_S: u64 = 1_500;

/// The tool of a turn stops the nodes so many seconds after the loan, and starts them so many after it.
const TOOL_S: (u64, u64) = (20, 60);

pub(super) struct DrawnSite {
    pub(super) night: Night,
    pub(super) world: World,
    pub(super) elapsed_s: u64,
    /// The nodes that have a process and do not answer yet, with the second from which they do.
    pub(super) starting: BTreeMap<NodeAlias, u64>,
    /// The hosts that their host agents have brought up again in this night.
    pub(super) upgraded_hosts: BTreeSet<HostId>,
    recovered_at_s: u64,
    lent_at_s: Option<u64>,
    is_traced: bool,
}

impl DrawnSite {
    pub(super) fn new(night: Night, is_traced: bool) -> Self {
        let mut world = production_world(World::new(3));
        world.model.add_compute_node(3);
        world.model.has_canary_table = night.has_canary;
        world.writes = WriteProber::with_idle_rate();
        world.checks_purity = false;
        world.steps(10);

        let mut site = Self {
            night,
            world,
            elapsed_s: 0,
            starting: BTreeMap::new(),
            upgraded_hosts: BTreeSet::new(),
            recovered_at_s: 0,
            lent_at_s: None,
            is_traced,
        };
        site.begin();
        site.world.model.starts_slowly = site.night.start_s > 0;
        site.world.state.notifications.pending.clear();
        site
    }

    fn begin(&mut self) {
        let canary = if self.night.has_canary { CANARY } else { CanarySpec::Off };
        let request = match self.night.activity {
            Activity::Upgrade => request(CANARY),
            Activity::Restart => restart(),
            Activity::Repair => {
                self.upgrade_first_host(&canary);
                self.world.model.set_up(&alias("node2"), false, self.world.now_ms);
                self.world.until_halted();
                self.world.abort();
                self.world.model.target = FIX;
                PlanRequest { target: FIX.to_owned(), repair: vec![host(2)], ..request(CANARY) }
            }
            Activity::Rollback => {
                self.upgrade_first_host(&canary);
                self.world.abort();
                self.world.model.target = OLD;
                rollback(None)
            }
            Activity::Turn => {
                let turn = MaintenanceTurn {
                    host: host(2),
                    tool: "ssh".to_owned(),
                    boot_id: None,
                    renews: true,
                    reboots: false,
                };
                PlanRequest { turn: Some(turn), ..request(CanarySpec::Off) }
            }
            Activity::WaveSoak => return self.upgrade_first_wave(canary),
        };

        let canary = if request.turn.is_some() { CanarySpec::Off } else { canary };
        let request = PlanRequest { canary, soak_ms: Some(self.night.soak_s * 1_000), ..request };
        let response = self.world.start_next(&request);
        assert!(response.ready, "{:?}: {:?}", self.night, response.findings);
    }

    fn upgrade_first_host(&mut self, canary: &CanarySpec) {
        let watch_ms = std::mem::take(&mut self.world.policy.stage_watch_ms);
        let request = PlanRequest {
            pause_after: PauseAfter::First,
            soak_ms: Some(0),
            ..request(canary.clone())
        };
        assert!(self.world.start(&request).ready);
        self.world.until_state(RolloutState::Paused);
        self.world.policy.stage_watch_ms = watch_ms;
    }

    fn upgrade_first_wave(&mut self, canary: CanarySpec) {
        let world = &mut self.world;
        let test = Wave { soak_ms: WAVE_SOAK_S * 1_000, ..Wave::catch_all("test") };
        let waves = vec![test, Wave::catch_all("production")];
        let strategies = BTreeMap::from([("careful".to_owned(), Strategy { waves })]);
        let settings = Box::new(FleetConfig { strategies, ..FleetConfig::default() });
        wish(world, FleetAction::Declare { settings });

        let spec = FleetRolloutSpec {
            fleet_rollout: "c1".parse().unwrap(),
            target: version(NEW),
            strategy: "careful".to_owned(),
            options: RolloutOptions { canary, ..RolloutOptions::default() },
        };
        wish(world, FleetAction::Launch(Box::new(spec)));
        let found = CheckOutcome { supplied: true, ..CheckOutcome::default() };
        let fleet_rollout = "c1".parse().unwrap();
        world.apply(Cmd::Fleet(FleetCmd::Checked { fleet_rollout, cluster: cluster(), found }));

        (world.policy.stage_watch_ms, world.policy.soak_ms) = (0, 0);
        assert!(begin_in_fleet(world, false).ready);
        world.until_state(RolloutState::Succeeded);
    }

    pub(super) fn play(mut self) -> Result<Coverage, Violation> {
        let course_at_s = match self.night.course {
            Course::Running => 0,
            Course::Paused { at_s, .. } | Course::Halted { at_s } | Course::Aborted { at_s } => {
                at_s
            }
        };
        let last_event_s = self.night.faults.iter().map(|it| it.at_s).fold(course_at_s, u64::max);
        let is_open_ended = self.is_calm() || self.night.activity == Activity::WaveSoak;
        let end_s = match self.night.activity {
            Activity::WaveSoak if !self.is_calm() => WAVE_SOAK_S + 60,
            _ if is_open_ended => NIGHT_MAX_S,
            _ => last_event_s + AFTERMATH_S,
        };

        let mut oracle = Oracle::default();
        let mut last_trace = String::new();
        while self.elapsed_s < end_s && !self.is_over(&oracle) {
            self.step();
            if self.is_traced {
                self.trace(&mut last_trace);
            }
            oracle.check(&self)?;
        }
        Oracle::check_end(&self).map(|()| oracle.coverage)
    }

    #[expect(clippy::print_stderr, reason = "for whoever has asked for one night")]
    fn trace(&self, last_trace: &mut String) {
        if last_trace.is_empty() {
            eprintln!("{:?}", self.night);
        }
        let impact = self.world.impact();
        let notifications = self.world.state.notifications.pending.len();
        let trace = format!(
            "{}. {} {} {notifications} notified",
            self.world.screen().now,
            impact.serves,
            impact.urgency
        );
        if *last_trace != trace {
            eprintln!("{:>4} s: {trace}", self.elapsed_s);
            *last_trace = trace;
        }
    }

    pub(super) fn is_calm(&self) -> bool {
        let is_undisturbed = match self.night.course {
            Course::Running => true,
            Course::Paused { for_s, .. } => for_s <= super::night::SHORT_PAUSE_S,
            Course::Halted { .. } | Course::Aborted { .. } => false,
        };
        let is_brief = |it: &Fault| matches!(it.rhythm, Rhythm::Once { .. });
        is_undisturbed && self.night.faults.len() <= 1 && self.night.faults.iter().all(is_brief)
    }

    /// Nothing is owed any more, and Grayfin has stopped watching, so that it wakes nobody later.
    fn is_over(&self, oracle: &Oracle) -> bool {
        if self.night.activity == Activity::WaveSoak {
            return self.has_next_wave_begun();
        }
        self.has_ended() && !oracle.is_on_duty(self) && self.world.probes.is_empty()
    }

    pub(super) fn has_ended(&self) -> bool {
        self.world.rollout_state().is_some_and(RolloutState::is_final)
    }

    pub(super) fn has_next_wave_begun(&self) -> bool {
        let stage = self.world.state.fleet.newest().map(|it| it.stage);
        matches!(stage, Some(FleetRolloutStage::Wave { wave: 1 } | FleetRolloutStage::Finished))
    }

    pub(super) fn active_faults(&self) -> impl Iterator<Item = &Fault> {
        self.night.faults.iter().filter(|it| it.at_s <= self.elapsed_s)
    }

    fn nodes_with(&self, kind: FaultKind) -> BTreeSet<NodeAlias> {
        let calls = if kind == FaultKind::RefusesWrites {
            &self.world.writes.calls
        } else {
            &self.world.reads.calls
        };
        let is_in_force = |it: &&Fault| {
            let call = calls.get(&alias(it.node)).map_or(0, |it| it.sent);
            it.kind == kind && it.is_in_force(self.elapsed_s, call)
        };
        let has_load = self.night.load_at_s.is_some_and(|at_s| at_s <= self.elapsed_s);
        let loaded = self.world.model.nodes.iter().filter(|_| has_load && kind.is_slowness());
        let faulty = self.night.faults.iter().filter(is_in_force).map(|it| alias(it.node));
        faulty.chain(loaded.map(|it| it.spec.alias.clone())).collect()
    }

    pub(super) fn wait(&mut self, seconds: u64) {
        (0..seconds).for_each(|_| self.step());
    }

    fn step(&mut self) {
        let start_ticks = Vec::from_iter(self.world.model.nodes.iter().map(|it| it.start_ticks));
        self.inject_faults();
        self.make_noise();
        self.follow_course();
        if self.night.activity == Activity::Turn {
            self.run_tool();
        }

        self.world.step();
        if self.night.activity == Activity::WaveSoak {
            let world = &mut self.world;
            world.view.track_down_nodes(&world.state, world.now_ms);
            for command in fleet::decide(&world.state, &world.view, world.now_ms).commands {
                world.apply(command);
            }
        }
        let agents = self.world.agents.values().filter(|agent| {
            let lock = agent.lock.as_ref().filter(|it| !it.is_turn());
            lock.is_some_and(|it| it.phase == Phase::Ended(SequenceState::Up))
        });
        self.upgraded_hosts.extend(agents.map(|it| it.host.clone()));
        self.elapsed_s += 1;
        self.delay_starts(&start_ticks);
    }

    fn inject_faults(&mut self) {
        let now_ms = self.world.now_ms;
        for fault in self.night.faults.iter().filter(|it| it.at_s <= self.elapsed_s) {
            let node = self.world.model.node_mut(fault.node);
            let begins = fault.at_s == self.elapsed_s;
            match fault.kind {
                FaultKind::Hangs if fault.rhythm != Rhythm::Steady => {
                    let is_started = node.up && !self.starting.contains_key(&node.spec.alias);
                    if is_started {
                        node.hangs = fault.is_in_force(self.elapsed_s, 0);
                        node.answers = !node.hangs;
                    }
                }
                _ if !begins => {}
                FaultKind::Exits => self.world.model.set_up(&alias(fault.node), false, now_ms),
                FaultKind::DoesNotStart => node.fails_in = [OLD, NEW, FIX].map(version).into(),
                FaultKind::Hangs if node.answers => (node.answers, node.hangs) = (false, true),
                _ => {}
            }
        }

        let failing = self.nodes_with(FaultKind::FailsQueries);
        let refusing = self.nodes_with(FaultKind::RefusesWrites);
        let slow_queries = self.nodes_with(FaultKind::SlowQueries);
        let slow_writes = self.nodes_with(FaultKind::SlowWrites);
        let model = &mut self.world.model;
        let mut data_nodes = model.nodes.iter().filter(|it| it.spec.role == NodeRole::DataNode);
        model.refuses_writes =
            data_nodes.all(|it| !it.answers || refusing.contains(&it.spec.alias));
        let writes = &mut self.world.writes;
        writes.refusing = Vec::from_iter(refusing);
        writes.write_ms = slow_writes.into_iter().map(|node| (node, SLOW_MS.1)).collect();
        let slow = FAST.map(|fast| Latency { query_us: SLOW_MS.0 * 1_000, ..fast });
        behave(&mut self.world, move |node| {
            let latency = if slow_queries.contains(&node.spec.alias) { slow } else { FAST };
            latency.filter(|_| !failing.contains(&node.spec.alias))
        });
    }

    /// What a healthy cluster does too.
    fn make_noise(&mut self) {
        let model = &mut self.world.model;
        // Two elections in a row would be an outage of more than half a minute.
        let is_settled = model.nodes.iter().all(|it| it.answers)
            && self.world.agents.values().all(|it| it.lock.is_none() || it.host != host(1));
        if self.night.election_at_s == Some(self.elapsed_s) && is_settled {
            (model.leader, model.elect_at) = (None, Some(self.world.now_ms + model.election_ms));
        }
        model.recovery_tasks = u64::from(self.elapsed_s < self.recovered_at_s);
        if self.night.failover_at_s == Some(self.elapsed_s) {
            self.world.restart_coordinator();
        }
    }

    /// A data node that was just started answers only after a while, and is recovered then.
    fn delay_starts(&mut self, earlier_start_ticks: &[u64]) {
        for (node, earlier) in self.world.model.nodes.iter_mut().zip(earlier_start_ticks) {
            if node.start_ticks != *earlier && node.up && node.spec.role == NodeRole::DataNode {
                self.starting.insert(node.spec.alias.clone(), self.elapsed_s + self.night.start_s);
            }
            let Some(ready_at_s) = self.starting.get(&node.spec.alias) else { continue };
            node.hangs = node.up && self.elapsed_s < *ready_at_s;
            node.answers = node.up && !node.hangs;
            if !node.hangs {
                self.starting.remove(&node.spec.alias);
                self.recovered_at_s = self.elapsed_s + self.night.recovery_s;
            }
        }
    }

    /// A command that comes too late is refused.
    fn follow_course(&mut self) {
        let action = match self.night.course {
            Course::Paused { at_s, .. } if at_s == self.elapsed_s => ControlAction::Pause,
            Course::Paused { at_s, for_s }
                if at_s + for_s == self.elapsed_s
                    && self.world.rollout_state() == Some(RolloutState::Paused) =>
            {
                ControlAction::Resume
            }
            Course::Aborted { at_s } if at_s == self.elapsed_s => ControlAction::Abort,
            Course::Halted { at_s } if at_s == self.elapsed_s => {
                let agents = self.world.agents.values_mut();
                return agents.for_each(|it| it.fault = Some(agent::Fault::Refuse));
            }
            _ => return,
        };
        self.world.control(action);
    }

    fn run_tool(&mut self) {
        let world = &mut self.world;
        world.view.renew_turn(&world.id, world.now_ms + world.step_ms);
        if !world.state.rollouts[&world.id].hosts[0].is_lent() {
            return;
        }

        let lent_s = self.elapsed_s - *self.lent_at_s.get_or_insert(self.elapsed_s);
        if lent_s == TOOL_S.0 {
            for node in ["agent2", "node2", "ctl2"] {
                world.model.shut_down(&alias(node), world.now_ms);
            }
        } else if lent_s == TOOL_S.1 {
            world.model.start_host(&host(2), world.now_ms);
        } else if lent_s > TOOL_S.1 {
            world.control(ControlAction::GiveBack);
        }
    }

    /// The host whose nodes its host agent or a tool is stopping or starting.
    pub(super) fn host_at_work(&self) -> Option<&HostId> {
        if self.night.activity == Activity::Turn {
            let run = &self.world.state.rollouts[&self.world.id].hosts[0];
            return run.is_lent().then_some(&run.host);
        }
        let agent = self.world.agents.values().find(|agent| {
            let lock = agent.lock.as_ref().filter(|it| it.is_disturbed());
            lock.is_some_and(|it| matches!(it.phase, Phase::Forward | Phase::Undoing))
        });
        agent.map(|it| &it.host)
    }
}
