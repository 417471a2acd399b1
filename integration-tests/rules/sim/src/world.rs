//! The world: one event queue in virtual time, one source of randomness, no threads.

use std::collections::BTreeMap;

use grayfin_coordinator_core::State;
use grayfin_types::{HostId, host::AgentStatus, ids::NodeRole};

use crate::{
    agent::HostAgent,
    cluster::{Cluster, InstalledSoftware, NodeStart},
    crash_points::CrashPlan,
    down::VENDOR_ORDER,
    executor::AGENT_FIRST_FROM,
    facts::{ProbeFault, cluster_facts, host_facts},
    faults::Chaos,
    fleet::FleetMembership,
    group::Group,
    message::{FromHost, SimEvent},
    operator::Operator,
    restarts::Restart,
    rng::Rng,
    service::Service,
    site::SiteFaults,
    tally::Tally,
    temporary::Settings,
    tools::{TOOLS_FROM, Tools},
    truth::{HostTruth, Truth},
};

/// The cluster's own time passes in steps of this.
const TICK_MS: u64 = 25;
/// Coordinators look at least this often.
const COORDINATOR_TICK_MS: u64 = 200;
/// Host agents look this often.
const LOOK_MS: u64 = 120;
/// A host agent tries to connect this often.
const CONNECT_MS: u64 = 120;

/// One run: the cluster, its coordinators and host agents, and everything that is still to happen.
#[derive(Debug)]
pub struct World {
    /// Now, in milliseconds of virtual time.
    pub now_ms: u64,
    /// The source of chance.
    pub dice: Rng,
    /// DolphinDB and the machines.
    pub cluster: Cluster,
    pub agents: Vec<HostAgent>,
    /// Groups of coordinators: the real one, and perhaps a clone of it.
    pub groups: Vec<Group>,
    /// What really happened.
    pub truth: Truth,
    /// Interesting things.
    pub tally: Tally,
    /// What goes wrong.
    pub chaos: Chaos,
    /// Who dies where, on purpose.
    pub deaths: CrashPlan,
    /// Who steers.
    pub operator: Operator,
    /// What DolphinDB's controllers have set.
    pub settings: Settings,
    /// Who restarts nodes without being asked.
    pub service: Service,
    /// What is wrong at the site.
    pub site: SiteFaults,
    /// Other tools that take turns.
    pub tools: Tools,
    /// A service manager spares data nodes when their DolphinDB agent ends: so it goes first.
    pub agent_first: bool,
    /// Data nodes go first after all, where no controller would start them again.
    pub vendor_order: bool,
    /// `None` where the operator upgrades.
    pub(crate) restart: Option<Restart>,
    pub(crate) bad_starts: Option<crate::left_down::BadStarts>,
    pub(crate) rewinds: Option<crate::rewinds::Rewinds>,
    /// The fleet that the cluster belongs to, if there are others.
    pub fleet: Option<FleetMembership>,
    /// What happened, for people.
    pub trace: Option<Vec<String>>,
    /// Happenings so far.
    pub happenings: u64,
    queue: BTreeMap<(u64, u64), SimEvent>,
    queued: u64,
    /// Sessions so far.
    pub(crate) sessions: u64,
}

impl World {
    /// Makes a world from a seed.
    pub fn new(seed: u64, traced: bool) -> Self {
        Self::in_fleet(seed, traced, None)
    }

    /// The same for a cluster of a fleet, with its number and so many hosts.
    pub(crate) fn in_fleet(seed: u64, traced: bool, place: Option<(usize, usize)>) -> Self {
        let mut dice = Rng::new(seed);
        let hosts = if dice.percent(25) { 4 } else { 3 };
        let hosts = place.map_or(hosts, |(_, hosts)| hosts);
        let coordinators = if dice.percent(50) { 3 } else { 1 };
        // What goes wrong at sites is about upgrades.
        let has_tools = seed >= TOOLS_FROM && place.is_none();
        let site = SiteFaults::new(if has_tools { 0 } else { seed });
        let mut cluster = Cluster::new(hosts, &mut dice);
        cluster.crowded = site.crowded;
        // With three hosts no room for new partitions would be left.
        if site.raised && hosts > 3 {
            cluster.factor += 1;
        }
        if let Some((number, _)) = place {
            cluster.rename(number);
        }
        let agents = cluster.hosts.iter().map(|h| HostAgent::new(h.id.clone())).collect();
        let chaos = Chaos::new(seed, &mut dice);
        let operator = Operator::new(&mut dice);
        let truth = Truth { hosts: vec![HostTruth::default(); hosts], ..Truth::default() };
        let mut world = Self {
            now_ms: 1,
            dice,
            cluster,
            agents,
            groups: vec![Group::new(coordinators, State::default())],
            truth,
            tally: Tally::default(),
            chaos,
            deaths: CrashPlan::default(),
            operator,
            settings: Settings::new(seed, site.crowded),
            service: Service::new(seed),
            site,
            tools: Tools::new(if has_tools { seed } else { 0 }, hosts),
            agent_first: seed >= AGENT_FIRST_FROM,
            restart: Restart::from_seed(seed),
            bad_starts: crate::left_down::BadStarts::from_seed(seed),
            rewinds: crate::rewinds::Rewinds::from_seed(seed, hosts),
            vendor_order: VENDOR_ORDER.contains(&seed),
            fleet: None,
            trace: traced.then(Vec::new),
            happenings: 0,
            queue: BTreeMap::new(),
            queued: 0,
            sessions: 0,
        };
        world.vary();
        world.schedule_initial_events();
        world
    }

    fn schedule_initial_events(&mut self) {
        self.elect_soon(0);
        self.schedule(TICK_MS, SimEvent::Tick);
        self.schedule(50, SimEvent::CoordinatorTick);
        for host in 0..self.agents.len() {
            let life = self.agents[host].life;
            let at = self.dice.between(1, 100);
            self.schedule(at, SimEvent::Connect { host, life });
            self.schedule(at + 20, SimEvent::Look { host, life });
        }
        self.schedule(200, SimEvent::Operator);
        self.plan_faults();
        self.plan_members();
        self.plan_steps();
    }

    /// Adds a line to the trace.
    pub(crate) fn log_trace(&mut self, what: impl FnOnce(&Self) -> String) {
        if self.trace.is_some() {
            let of = self.fleet.as_ref().map(|_| format!("{}: ", self.cluster.id));
            let line = format!("{:>7} ms  {}{}", self.now_ms, of.unwrap_or_default(), what(self));
            if let Some(trace) = &mut self.trace {
                trace.push(line);
            }
        }
    }

    /// Schedules an event after a delay.
    pub(crate) fn schedule(&mut self, ms: u64, what: SimEvent) {
        self.queued += 1;
        self.queue.insert((self.now_ms + ms, self.queued), what);
    }

    /// Finds a host by its id.
    pub(crate) fn host_index(&self, id: &HostId) -> Option<usize> {
        self.agents.iter().position(|a| &a.id == id)
    }

    /// A host's wall clock: it may be hours off, and jumps.
    pub(crate) fn wall_ms(&self, h: usize) -> u64 {
        (1_700_000_000_000 + self.now_ms).saturating_add_signed(self.chaos.skew_ms(h))
    }

    /// The next thing happens, and the rules are judged.
    pub fn step(&mut self) {
        let Some(((at, _), what)) = self.queue.pop_first() else { return };
        self.now_ms = self.now_ms.max(at);
        self.happenings += 1;
        self.handle_event(what);
        self.check_rules();
    }

    /// Checks what must hold after every event.
    pub(crate) fn check_rules(&mut self) {
        self.check_tools();
        self.check_invariants();
        self.check_settings();
    }

    /// When the next thing happens.
    pub(crate) fn next_ms(&self) -> u64 {
        self.queue.first_key_value().map_or(u64::MAX, |((at, _), _)| *at)
    }

    fn handle_event(&mut self, what: SimEvent) {
        match what {
            SimEvent::Tick => self.tick(),
            SimEvent::CoordinatorTick => {
                for group in 0..self.groups.len() {
                    for replica in 0..self.groups[group].replicas.len() {
                        self.schedule_decision(group, replica);
                    }
                }
                self.drive_fleet_rollout();
                self.schedule(COORDINATOR_TICK_MS, SimEvent::CoordinatorTick);
            }
            SimEvent::Decide { group, replica } => self.decide(group, replica),
            SimEvent::Elect { group } => self.elect(group),
            SimEvent::ReplicaStart { group, replica } if self.groups[group].is_removed(replica) => {
                self.tally.record("coordinator that was taken out was started, and ended");
            }
            SimEvent::ReplicaStart { group, replica } => {
                if let Some(one) = self.groups[group].replicas.get_mut(replica) {
                    one.up = true;
                }
                if self.groups[group].leader.is_none() {
                    self.elect_soon(group);
                }
            }
            SimEvent::ToHost { host, line, session, bound, message } => {
                self.deliver_to_host(host, line, (session, bound), message);
            }
            SimEvent::FromHost { host, session, message } => {
                self.deliver_to_coordinator(host, session, message);
            }
            SimEvent::Wake { host, life } => {
                if self.is_alive(host, life) {
                    match self.thaws_in(host) {
                        0 => self.step_runner(host),
                        ms => self.schedule(ms, SimEvent::Wake { host, life }),
                    }
                }
            }
            SimEvent::Connect { host, life } => {
                if self.is_alive(host, life) {
                    if self.thaws_in(host) == 0 {
                        self.connect(host);
                    }
                    self.schedule(CONNECT_MS, SimEvent::Connect { host, life });
                }
            }
            SimEvent::Look { host, life } => {
                if self.is_alive(host, life) {
                    if self.thaws_in(host) == 0 {
                        self.reconcile_settings(host);
                        self.probe_host(host);
                    }
                    self.schedule(LOOK_MS, SimEvent::Look { host, life });
                }
            }
            SimEvent::AgentStart { host } => self.start_agent(host),
            SimEvent::PowerOn { host } => {
                if !self.cluster.hosts[host].dead && !self.cluster.hosts[host].on {
                    self.cluster.power_on(host, self.now_ms);
                    self.start_agent(host);
                }
            }
            SimEvent::Settings { host, life } => self.continue_reconcile(host, life),
            SimEvent::Late(what) => self.apply_delayed(what),
            SimEvent::Fault => self.inject_fault(),
            SimEvent::Members => self.change_members(),
            SimEvent::Step => self.next_step_fails(),
            SimEvent::Heal { host } => self.chaos.heal(host),
            SimEvent::CloneEnds => self.end_clone(),
            SimEvent::Operator => self.operate(),
        }
    }

    pub(crate) fn is_alive(&self, h: usize, life: u64) -> bool {
        self.agents[h].up && self.agents[h].life == life
    }

    pub(crate) fn thaws_in(&self, h: usize) -> u64 {
        self.agents[h].frozen_until.saturating_sub(self.now_ms)
    }

    fn tick(&mut self) {
        let came = self.cluster.tick(self.now_ms);
        for up in came {
            self.check_node_start(up);
        }
        self.clear_restarts();
        self.step_helpers();
        self.apply_site_faults();
        self.step_tools();
        for h in 0..self.agents.len() {
            let writes = self.agents[h].up && self.thaws_in(h) == 0;
            if writes && self.agents[h].writer.runs.is_some() && self.dice.percent(30) {
                let chunk = self.dice.index(self.cluster.chunks.len());
                let said = self.agents[h].writer.write(&mut self.cluster, chunk, self.now_ms);
                if let Some((order, status)) = said {
                    let report = grayfin_coordinator_core::state::commands::CanaryReported {
                        rollout: order.rollout,
                        host: self.agents[h].id.clone(),
                        epoch: order.epoch,
                        order: grayfin_types::OrderNumber(0),
                        status,
                    };
                    self.send_to_coordinator(h, FromHost::Canary(report));
                }
            }
        }
        self.schedule(TICK_MS, SimEvent::Tick);
    }

    /// A helper that nobody ended continues with the copy that it was started for.
    fn step_helpers(&mut self) {
        for h in 0..self.cluster.hosts.len() {
            if self.cluster.hosts[h].helper_until.is_some_and(|until| until <= self.now_ms) {
                self.cluster.hosts[h].helper_until = None;
                if self.cluster.hosts[h].tree == InstalledSoftware::Half {
                    self.cluster.hosts[h].tree = InstalledSoftware::New;
                    self.tally.record("helper of a dead host agent changed the installation");
                }
            }
        }
    }

    /// A host agent probes and reports.
    pub(crate) fn probe_host(&mut self, h: usize) {
        let Some(session) = self.agents[h].session.clone() else { return };
        self.agents[h].looks += 1;
        let look = self.agents[h].looks;
        let agent = &self.agents[h];
        let standing = AgentStatus {
            version: "0.1.0".to_owned(),
            generation: agent.generation(),
            ledger_id: agent.state.ledger.clone().expect("every ledger begins with its id"),
            ledger_position: agent.state.position,
            fenced_up_to: agent.state.fenced_up_to,
            open_lock: agent.state.open_token(),
            lent_to: None,
            wall_ms: None,
        };
        let mut facts = host_facts(&self.cluster, h, standing, look);
        self.hide_stray(&mut facts);
        facts.temporary = Some(self.temporary_facts(h));
        facts.problems = self.start_problems(h);
        self.send_to_coordinator(h, FromHost::Host(Box::new(facts)));
        let replica = &self.groups[session.group].replicas[session.replica];
        let observer =
            replica.view.clusters.get(&self.cluster.id).and_then(|c| c.observer.as_ref());
        let asked = observer.is_some_and(|o| o.host == self.agents[h].id);
        if asked {
            let blur = self.probe_fault_of(h);
            let state = &self.groups[session.group].state;
            let rollout = state.active_rollout(&self.cluster.id);
            let wanted =
                rollout.and_then(|it| replica.view.baseline_request(it, &self.agents[h].id));
            let facts = cluster_facts(&self.cluster, &self.agents[h].id, look, blur);
            let mut facts =
                fakes::with_reads(facts, replica.view.read_probe(state, &self.cluster.id));
            if let Some(wanted) = wanted {
                self.add_baseline(h, &mut facts, wanted);
            }
            self.send_to_coordinator(h, FromHost::Cluster(Box::new(facts)));
        }
    }

    pub(crate) fn probe_fault_of(&self, h: usize) -> ProbeFault {
        let agent = &self.agents[h];
        if agent.blur_until > self.now_ms { agent.blur } else { ProbeFault::Clear }
    }

    /// A DolphinDB node came up.
    fn check_node_start(&mut self, up: NodeStart) {
        let node = &self.cluster.nodes[up.node];
        let (host, alias, role) = (node.host, node.spec.alias.clone(), node.spec.role);
        self.log_trace(|_| format!("{alias} comes up from {:?}", up.tree));
        let first_start = self.truth.hosts[host].first_start;
        let words = || format!("`{alias}` came up from {:?}", up.tree);
        self.truth.expect("S6", up.tree != InstalledSoftware::Half && !up.interlock, words);
        self.truth.expect("S12", up.tree != InstalledSoftware::Old || !up.rewritten, || {
            format!("`{alias}` started with the old version on metadata of the new one")
        });
        self.truth.expect(
            "S12",
            up.tree != InstalledSoftware::New || first_start.is_some(),
            || format!("`{alias}` runs the new version and no first start was recorded"),
        );
        if role == NodeRole::Controller {
            self.tally.record("controller came up");
        }
    }
}
