//! Coordinator, host agents and cluster in virtual time.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_coordinator_core::{
    Applied, Cmd, Response, StampedCmd, State, View,
    apply::{self, apply, requests},
    decide::{
        ProbeDemand, decide,
        permit::{self, permit},
    },
    plan,
    state::{
        LockStage, StagingProgress,
        commands::{Control, ControlAction, Register},
        rollout::RolloutStart,
    },
    status_view::impact::{self, ImpactSummary},
    status_view::lists::describe,
    view::{AgentConnection, Fence, timers::SiteLimits},
    ways_out,
};
use grayfin_types::{
    Code, Generation, HostId, LedgerId, OrderNumber, RolloutId, Term, Token,
    events::{Event, EventBody},
    host::AgentStatus,
    pipelines::PipelineFacts,
    plan::{CanarySpec, PlanRequest, PlanResponse, Policy},
    reason::{Observed, Reason},
    rollout::{HostPhase, RolloutState, RolloutStatus},
    status_view::StatusView,
    step::Step,
};

use crate::{
    rollouts::chunk_baseline::Lists,
    support::{
        agent::{AgentMessage, FakeHostAgent},
        model::{Model, NEW, cluster, host, neighbour, standing, version},
        probes::{FAST, ReadProber, WriteProber},
    },
};

/// The whole advice of a halt.
pub(crate) const REPAIR: &str = "choose a way out with `grayfin rollout repair trade`";

/// The wall clock of commands when `now_ms` was 0.
pub(crate) const EPOCH_MS: u64 = 1_700_000_000_000;
/// One step of virtual time.
pub(crate) const STEP_MS: u64 = 100;
/// Host agents look this often.
const LOOK_MS: u64 = 300;

/// A hash that is good enough for a chain in tests.
pub(crate) fn hasher(bytes: &[u8]) -> String {
    let mut sum: u64 = 0xcbf2_9ce4_8422_2325;
    for byte in bytes {
        sum = (sum ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    }
    format!("{sum:016x}")
}

pub(crate) fn policy() -> Policy {
    Policy {
        soak_ms: 2_000,
        leader_settled_ms: 1_600,
        constructing_look_ms: 1_000,
        fact_age_max_ms: 2_000,
        free_floor_bytes: 1 << 20,
        stage_watch_ms: 1_000,
        ..Policy::default()
    }
}

pub(crate) fn request(canary: CanarySpec) -> PlanRequest {
    PlanRequest {
        canary,
        mode_of_hosts: true,
        by: "ann".to_owned(),
        ..PlanRequest::new(cluster(), NEW)
    }
}

/// What a host agent of the cluster says first, without a word about its ledger.
pub(crate) fn register(host: &HostId, generation: u64, ledger: &str) -> Register {
    Register {
        host: host.clone(),
        clusters: BTreeSet::from([cluster()]),
        generation: Generation(generation),
        ledger_id: LedgerId::new(ledger).unwrap(),
        ledger_position: 1,
        history: None,
        agent_version: "0.1.0".to_owned(),
        last_orders: BTreeMap::new(),
        ledger: None,
    }
}

/// A small generator: the same seed gives the same run.
#[derive(Debug, Clone)]
pub(crate) struct Dice(pub u64);

impl Dice {
    pub(crate) fn roll(&mut self, sides: u64) -> u64 {
        self.0 =
            self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % sides.max(1)
    }
}

pub(crate) struct World {
    pub(crate) now_ms: u64,
    pub(crate) state: State,
    pub(crate) view: View,
    pub(crate) model: Model,
    /// The cluster `test`, on the same machines. Nobody upgrades it.
    pub(crate) neighbour: Option<Model>,
    pub(crate) agents: BTreeMap<HostId, FakeHostAgent>,
    pub(crate) agent_sessions: BTreeSet<HostId>,
    pub(crate) events: Vec<Event>,
    /// Every command, as it is stored.
    pub(crate) stored: Vec<String>,
    pub(crate) id: RolloutId,
    /// Messages of host agents are delivered twice, this often in a hundred.
    pub(crate) twice: u64,
    pub(crate) dice: Dice,
    /// Short waits are not told, as in the driver.
    pub(crate) damped: bool,
    /// Each decision is made twice, and compared.
    pub(crate) checks_purity: bool,
    /// The probes that the coordinator has asked for last. No others are answered.
    pub(crate) probes: Vec<ProbeDemand>,
    pub(crate) step_ms: u64,
    pub(crate) look_ms: u64,
    pub(crate) powered_off: BTreeSet<HostId>,
    looks: BTreeMap<HostId, u64>,
    requests: u64,
    sessions: u64,
    late: Vec<AgentMessage>,
    gos: Vec<permit::Request>,
    /// The chunks with too few replicas, as host agents have listed them.
    pub(crate) lists: Lists,
    pub(crate) reads: ReadProber,
    pub(crate) writes: WriteProber,
    pub(crate) policy: Policy,
    pub(crate) jobs: Vec<grayfin_types::scheduled_jobs::ScheduledJob>,
    /// The wall clock of every machine when `now_ms` was 0. Without it, none runs.
    pub(crate) epoch_ms: Option<u64>,
    /// Changes the facts that a host agent reports.
    pub(crate) tamper: fn(&mut grayfin_types::host::HostFacts),
    pub(crate) leaders_host_at: Vec<HostId>,
    /// The memory-only objects that a host reports as absent when it finishes a step.
    pub(crate) missing_objects: BTreeMap<(HostId, Step), Vec<String>>,
    /// What each `join` reports about startup scripts.
    pub(crate) script_warnings: Vec<String>,
    pub(crate) hooks: crate::new_version::traffic::Hooks,
    pub(crate) pipelines: PipelineFacts,
}

impl World {
    pub(crate) fn new(hosts: usize) -> Self {
        let mut world = Self {
            now_ms: 1_000,
            state: State::default(),
            view: View::default(),
            model: Model::new(hosts),
            neighbour: None,
            agents: (1..=hosts).map(|n| (host(n), FakeHostAgent::new(host(n)))).collect(),
            agent_sessions: BTreeSet::new(),
            events: Vec::new(),
            stored: Vec::new(),
            id: RolloutId::new("r1").unwrap(),
            twice: 0,
            dice: Dice(7),
            damped: false,
            checks_purity: true,
            probes: Vec::new(),
            step_ms: STEP_MS,
            look_ms: LOOK_MS,
            powered_off: BTreeSet::new(),
            looks: BTreeMap::new(),
            requests: 0,
            sessions: 0,
            late: Vec::new(),
            gos: Vec::new(),
            lists: Lists::default(),
            reads: ReadProber::new(|_| FAST),
            writes: WriteProber::default(),
            policy: policy(),
            jobs: Vec::new(),
            epoch_ms: None,
            tamper: |_| {},
            leaders_host_at: Vec::new(),
            missing_objects: BTreeMap::new(),
            script_warnings: Vec::new(),
            hooks: crate::new_version::traffic::Hooks::default(),
            pipelines: PipelineFacts::default(),
        };
        world.apply(Cmd::Bootstrap {
            group: "g".to_owned(),
            incarnation: grayfin_types::Incarnation(1),
        });
        world.apply(Cmd::Lease { coordinator: 1, term: Term(1) });
        for number in 1..=hosts {
            world.connect(&host(number));
        }
        world
    }

    /// A world in which a rollout was started.
    pub(crate) fn started(hosts: usize, canary: CanarySpec) -> Self {
        let mut world = Self::new(hosts);
        let answer = world.start(&request(canary));
        assert!(answer.ready, "{:#?}", answer.findings);
        world
    }

    pub(crate) fn apply(&mut self, cmd: Cmd) -> Response {
        let request_digest = requests::digest(&cmd, &hasher);
        let stamped = StampedCmd { request_digest, ..StampedCmd::new(EPOCH_MS + self.now_ms, cmd) };
        // A command survives its way through the log.
        let stored = serde_json::to_string(&stamped).unwrap();
        let stamped: StampedCmd = serde_json::from_str(&stored).unwrap();
        self.stored.push(stored);
        let Applied { response, events, violations, .. } =
            apply(&mut self.state, &stamped, &hasher);
        assert!(violations.is_empty(), "{violations:?}");
        for event in &events {
            if let EventBody::Granted { host, .. } = &event.body {
                let leader = self.model.leader.as_ref();
                if self.model.of_host(host).any(|it| Some(&it.spec.alias) == leader) {
                    self.leaders_host_at.push(host.clone());
                }
            }
        }
        self.events.extend(events);
        response
    }

    pub(crate) fn add_neighbour(&mut self) {
        self.neighbour = Some(Model::new(self.agents.len()));
        self.agent_sessions.clone().iter().for_each(|host| self.connect(host));
    }

    /// One ledger serves the machine, so its lock shows in the facts of both clusters.
    fn look_at_neighbour(&mut self, host: &HostId, standing: AgentStatus, number: u64) {
        let Some(model) = &self.neighbour else { return };
        let mut facts = model.host_facts(host, standing, number);
        facts.cluster = neighbour();
        self.view.ingest_host_facts(&self.state, facts, self.now_ms);

        let mut demands = self.probes.iter().filter(|it| it.host == *host && it.whole_cluster);
        if let Some(demand) = demands.find(|it| it.cluster == neighbour()) {
            let facts = model.cluster_facts(host, number, self.now_ms);
            let mut facts = fakes::with_reads(facts, demand.reads.clone());
            facts.cluster = neighbour();
            self.view.ingest_cluster_facts(&self.state, facts, self.now_ms);
        }
    }

    pub(crate) fn connect(&mut self, host: &HostId) {
        let agent = self.agents.get_mut(host).unwrap();
        let clusters =
            BTreeSet::from_iter(self.neighbour.iter().map(|_| neighbour()).chain([cluster()]));
        let hello = Register {
            clusters: clusters.clone(),
            ledger_position: agent.position,
            last_orders: BTreeMap::from([(cluster(), agent.last_order_number(&cluster()))]),
            ..register(host, agent.generation.0, &agent.ledger)
        };
        let fence = Fence {
            fenced_up_to: agent.fenced_up_to,
            open_lock: agent.open_token(),
            last_order: agent.last_order_number(&cluster()),
        };
        let ledger_id = hello.ledger_id.clone();
        let answer = self.apply(Cmd::Register(hello));
        let Response::Registered { committed_position, .. } = answer else {
            panic!("{answer:?}");
        };
        self.agents.get_mut(host).unwrap().resend(committed_position);
        self.sessions += 1;
        let connection = AgentConnection {
            session: self.sessions,
            since_ms: self.now_ms,
            ledger_id,
            fences: clusters.into_iter().map(|cluster| (cluster, fence)).collect(),
        };
        self.view.on_connected(host, connection);
        self.agent_sessions.insert(host.clone());
    }

    pub(crate) fn disconnect(&mut self, host: &HostId) {
        self.agent_sessions.remove(host);
        self.gos.retain(|ask| &ask.host != host);
        let session =
            self.view.hosts.get(host).and_then(|h| h.connection.clone()).map(|c| c.session);
        if let Some(session) = session {
            self.view.on_disconnected(host, session, self.now_ms);
        }
        let agent = self.agents.get_mut(host).unwrap();
        agent.out.clear();
    }

    /// The coordinator dies and another begins: only the state survives, as it was stored.
    pub(crate) fn restart_coordinator(&mut self) {
        let stored = serde_json::to_string(&self.state).unwrap();
        let state: State = serde_json::from_str(&stored).unwrap();
        assert_eq!(state, self.state);
        self.state = state;
        // The driver sets these before its first decision.
        let previous = std::mem::take(&mut self.view);
        self.view.limits = previous.limits;
        self.view.coordinator = previous.coordinator;
        self.view.fleet.openings = previous.fleet.openings;
        self.late.clear();
        self.gos.clear();
        let hosts: Vec<HostId> = self.agent_sessions.iter().cloned().collect();
        for host in &hosts {
            self.disconnect(host);
        }
        let term = self.state.lease.as_ref().map_or(Term(1), |lease| lease.term.next());
        self.apply(Cmd::Lease { coordinator: 1, term });
        for host in &hosts {
            self.connect(host);
        }
    }

    /// Lets time pass and everybody act.
    pub(crate) fn step(&mut self) {
        self.now_ms += self.step_ms;
        if let Some(epoch_ms) = self.epoch_ms {
            self.view.fleet.wall_ms = epoch_ms + self.now_ms;
            self.view.fleet.wall_read_ms = self.now_ms;
        }
        self.model.tick(self.now_ms);
        let hosts = Vec::from_iter(
            self.agents.keys().filter(|it| !self.powered_off.contains(*it)).cloned(),
        );
        for host in &hosts {
            let connected = self.agent_sessions.contains(host);
            let agent = self.agents.get_mut(host).unwrap();
            agent.work(&mut self.model, connected, self.now_ms);
            let has_quiesced =
                agent.lock.as_ref().is_some_and(|lock| lock.has_begun(Step::Quiesce));
            if let Some(lock) = agent.open_token().filter(|_| has_quiesced) {
                self.hooks.take_out(host, lock);
            }
            self.look(host, connected);
            self.deliver(host, connected);
        }
        self.answer_permit_requests();
        self.decide();
        self.check();
        self.check_probes_rest();
    }

    pub(crate) fn steps(&mut self, number: usize) {
        (0..number).for_each(|_| self.step());
    }

    /// Lets host agents look at the cluster for somebody who asks about an upgrade.
    pub(crate) fn look_around(&mut self, target: &str) {
        for _ in 0..20 {
            self.view.request_probes(&cluster(), Some(version(target)), self.now_ms + 5_000);
            self.step();
        }
    }

    fn look(&mut self, host: &HostId, connected: bool) {
        let number = self.now_ms / self.look_ms;
        if !connected || self.looks.get(host) == Some(&number) {
            return;
        }
        self.looks.insert(host.clone(), number);
        let agent = &self.agents[host];
        let standing =
            standing(&agent.ledger, agent.position, agent.fenced_up_to, agent.open_token());
        self.look_at_neighbour(host, standing.clone(), number);
        let agent = &self.agents[host];
        let mut facts = self.model.host_facts(host, standing, number);
        self.model.garble(&mut facts);
        let workload = &mut facts.workload;
        for job in &self.jobs {
            match self.model.of_host(host).find(|node| node.spec.alias == job.node) {
                Some(node) if node.up => workload.jobs.push(job.clone()),
                Some(_) => drop(workload.unread_jobs.insert(job.node.clone())),
                None => {}
            }
        }
        facts.traffic = self.hooks.facts.get(host).cloned();
        (self.tamper)(&mut facts);
        facts.temporary = Some(agent.temporary_facts(&mut self.model));
        self.view.ingest_host_facts(&self.state, facts, self.now_ms);
        if let Some(demand) = self.demand(host).filter(|it| it.whole_cluster).cloned() {
            let mut facts = self.model.cluster_facts(host, number, self.now_ms);
            self.lists.add(host, &mut facts, demand.baseline);
            if !demand.chunks {
                facts.chunks = Observed::Unknown("not asked".to_owned());
            }
            let asked = demand.reads.map(|it| (host.clone(), it));
            facts.reads = self.reads.probe(&self.model, asked, self.now_ms);
            facts.pipelines = self.pipelines.clone();
            self.view.ingest_cluster_facts(&self.state, facts, self.now_ms);
        }
    }

    fn demand(&self, host: &HostId) -> Option<&ProbeDemand> {
        self.probes.iter().find(|it| it.host == *host && it.cluster == cluster())
    }

    fn deliver(&mut self, host: &HostId, connected: bool) {
        let said = std::mem::take(&mut self.agents.get_mut(host).unwrap().out);
        if !connected {
            return;
        }
        let late = std::mem::take(&mut self.late);
        for message in late {
            self.hear(message);
        }
        for message in said {
            if self.dice.roll(100) < self.twice {
                // The same once more, after others that were said later.
                self.late.push(message.clone());
            }
            self.hear(message);
        }
    }

    fn hear(&mut self, said: AgentMessage) {
        match said {
            AgentMessage::Promise(answer) => drop(self.apply(Cmd::RecordPromise(answer))),
            AgentMessage::Answer(answer) => drop(self.apply(Cmd::OrderAnswered(answer))),
            AgentMessage::Report(mut report) => {
                report.at_ms =
                    self.epoch_ms.map_or(report.at_ms, |epoch_ms| epoch_ms + self.now_ms);
                if let grayfin_types::host_sequence::ReportKind::Finished {
                    missing_objects,
                    script_warnings,
                    ..
                } = &mut report.kind
                {
                    let key = (report.host.clone(), report.step);
                    missing_objects
                        .extend(self.missing_objects.get(&key).into_iter().flatten().cloned());
                    if report.step == Step::Join {
                        script_warnings.clone_from(&self.script_warnings);
                    }
                }
                self.apply(Cmd::Reported { report });
            }
            AgentMessage::PermitRequest(ask) => self.gos.push(ask),
            AgentMessage::Canary(report) if report.order == OrderNumber(0) => {
                let mut status = report.status;
                let (id, host) = (report.rollout, report.host);
                let named = self.demand(&host).and_then(|it| it.writes.clone()).unwrap_or_default();

                let writer = self.agents[&host].canary.as_ref();
                let results =
                    writer.map(|it| self.writes.probe(&self.model, it, &named, self.now_ms));
                status.nodes = Some(results.unwrap_or_default());
                self.view.record_canary_report(
                    &self.state,
                    &id,
                    &host,
                    report.epoch,
                    status,
                    self.now_ms,
                );
            }
            AgentMessage::Canary(report) => drop(self.apply(Cmd::CanaryReported(report))),
        }
    }

    /// Answers requests for a permit; those that need more to be seen stay.
    fn answer_permit_requests(&mut self) {
        for ask in std::mem::take(&mut self.gos) {
            let answer = permit(&self.state, &self.view, &ask, self.now_ms);
            if answer.wait {
                self.gos.push(ask);
                continue;
            }
            let allowed = match answer.record {
                None => false,
                Some(record) => {
                    matches!(self.apply(record), Response::Permit { allowed: true, .. })
                }
            };
            let agent = self.agents.get_mut(&ask.host).unwrap();
            agent.go_answered(ask.request, allowed, &mut self.model, self.now_ms);
        }
    }

    fn decide(&mut self) {
        for _ in 0..50 {
            self.view.tick(&self.state, self.now_ms);
            let mut decision = decide(&self.state, &self.view, self.now_ms);
            if self.checks_purity {
                assert_eq!(decision, decide(&self.state, &self.view, self.now_ms));
            }
            self.probes.clone_from(&decision.requests.probes);
            for wanted in &decision.requests.promises {
                self.agents.get_mut(&wanted.host).unwrap().promise(&wanted.cluster, wanted.token);
            }
            for wanted in &decision.requests.temporary {
                self.agents.get_mut(&wanted.host).unwrap().ask_controller(&wanted.settings);
            }
            decision.requests.hooks.iter().for_each(|wanted| self.hooks.run(wanted));
            for wanted in &decision.requests.orders {
                let plan = &self.state.rollouts[&wanted.order.rollout].plan;
                let agent = self.agents.get_mut(&wanted.host).unwrap();
                agent.order(&wanted.order, plan, self.now_ms);
            }
            if self.damped {
                self.view.debounce(&mut decision, self.now_ms);
            }
            if decision.commands.is_empty() {
                return;
            }
            for command in decision.commands {
                self.apply(command);
            }
        }
        panic!("decisions without end in state {:?}", self.rollout_state());
    }

    /// What an observer of the hosts must never see.
    fn check(&self) {
        let down: BTreeSet<&HostId> =
            self.model.nodes.iter().filter(|n| !n.up).map(|n| &n.host).collect();
        let ours: Vec<_> = down
            .iter()
            .filter(|h| {
                self.agents[**h].lock.as_ref().is_some_and(|lock| lock.has_begun(Step::Quiesce))
            })
            .collect();
        assert!(ours.len() <= 1, "S1: {ours:?} are down");
        let open = self.agents.values().filter(|a| a.lock.is_some()).count();
        let broken = self.state.broken.len();
        assert!(open <= 1 + broken, "S1: {open} locks are open");
        for held in self.state.locks.values().filter(|h| h.stage != LockStage::Acquiring) {
            for promise in &held.promises {
                let agent = &self.agents[&promise.host];
                assert!(agent.fenced_up_to >= held.token, "S2: `{}` did not promise", promise.host);
            }
        }
    }

    /// No node is queried while a host agent has its nodes down, in good time.
    fn check_probes_rest(&self) {
        let is_down = |it: &FakeHostAgent| {
            it.lock.as_ref().is_some_and(|lock| lock.is_disturbed())
                && self.model.of_host(&it.host).any(|node| !node.up && node.start_ticks == 1)
        };
        let is_in_good_time = self.state.active_rollout(&cluster()).is_some_and(|it| {
            // A host that goes down while its lock is closed does so by itself.
            let is_closing = it.current_host().is_some_and(|run| run.phase() == HostPhase::Closing);
            it.state == RolloutState::Running
                && it.plan.turn.is_none()
                && !it.is_overdue()
                && !is_closing
        });
        if is_in_good_time && self.agents.values().any(is_down) {
            assert!(
                self.probes.iter().all(|it| it.reads.is_none()),
                "a probe while a host is down"
            );
        }
    }

    /// Makes a plan from what is seen now.
    pub(crate) fn plan(&self, request: &PlanRequest) -> PlanResponse {
        let view = self.view.for_plan(&self.state, &request.cluster);
        plan::build(&self.state, &view, request, &self.policy, &hasher, self.now_ms)
    }

    pub(crate) fn start(&mut self, request: &PlanRequest) -> PlanResponse {
        self.view.request_probes(&cluster(), None, self.now_ms + 5_000);
        self.view.request_reads(&self.state, &cluster(), request);
        self.look_around(NEW);
        let answer = self.plan(request);
        if answer.ready {
            let start = RolloutStart {
                request_id: format!("start-{}", self.id),
                rollout: self.id.clone(),
                plan: answer.plan.clone().unwrap(),
                findings: answer.findings.clone(),
                by: "ann".to_owned(),
            };
            let response = self.apply(Cmd::Start(Box::new(start)));
            assert_eq!(response, Response::Started { rollout: self.id.clone() });
        }
        answer
    }

    pub(crate) fn control(&mut self, action: ControlAction) -> Response {
        self.requests += 1;
        self.apply(Cmd::Control(Control {
            request_id: format!("control-{}", self.requests),
            rollout: self.id.clone(),
            action,
            reason: "because".to_owned(),
            by: "ann".to_owned(),
        }))
    }

    pub(crate) fn rollout_state(&self) -> Option<RolloutState> {
        self.state.rollouts.get(&self.id).map(|r| r.state)
    }

    pub(crate) fn held(&self) -> Option<HostId> {
        let lock = self.state.locks.get(&cluster())?;
        (lock.stage != LockStage::Acquiring).then(|| lock.host.clone())
    }

    /// Starts a second rollout, against which nothing may stand but a failure of the first.
    pub(crate) fn start_another(&mut self) {
        self.id = RolloutId::new("r2").unwrap();
        let expected = [Code::StartFailed, Code::CanaryLoss, Code::ChunksRecovering];
        let mut request = request(CanarySpec::Off);
        if self.state.failed_versions(&cluster()).iter().any(|it| expected.contains(&it.code)) {
            request.overrides.push(("failed-version".to_owned(), "repaired".to_owned()));
        }
        let answer = self.start(&request);
        assert!(answer.ready, "{:#?}", answer.findings);
    }

    /// Runs until something is true, for two minutes of virtual time at most.
    pub(crate) fn until(&mut self, what: &str, done: impl Fn(&Self) -> bool) {
        for _ in 0..1_200 {
            if done(self) {
                return;
            }
            self.step();
        }
        let rollout = &self.state.rollouts[&self.id];
        panic!(
            "never: {what}\nstate {:?}\nhosts {:#?}\nwaiting {:#?}",
            rollout.state, rollout.hosts, rollout.waiting
        );
    }

    /// Where a host is in the rollout.
    pub(crate) fn phase(&self, number: usize) -> HostPhase {
        self.state.rollouts[&self.id].host(&host(number)).unwrap().phase()
    }

    pub(crate) fn until_phase(&mut self, number: usize, phase: HostPhase) {
        self.until(&format!("db{number} is {phase:?}"), |w| w.phase(number) == phase);
    }

    /// Runs until a host's agent has begun with its steps.
    pub(crate) fn until_at_work(&mut self, number: usize) {
        self.until("it is worked on", |w| matches!(w.phase(number), HostPhase::Working { .. }));
    }

    /// Runs until a host's agent is told to prepare it.
    pub(crate) fn until_staging(&mut self, host: &HostId) {
        self.until("it is to be prepared", |w| {
            w.state.rollouts[&w.id].host(host).unwrap().staging == StagingProgress::Ordered
        });
    }

    pub(crate) fn until_state(&mut self, state: RolloutState) {
        self.until(&format!("{state}"), |world| world.rollout_state() == Some(state));
    }

    /// Runs until no lock is open or broken any more.
    pub(crate) fn until_closed(&mut self) {
        for _ in 0..600 {
            self.step();
            if self.state.broken.is_empty() && self.agents.values().all(|a| a.lock.is_none()) {
                return;
            }
        }
        panic!("locks stay open: {:?}", self.state.broken);
    }

    /// Runs to the end and checks what every end must have.
    pub(crate) fn finish(&mut self, state: RolloutState) {
        self.until_state(state);
        self.check_log();
        assert!(self.state.locks.is_empty());
    }

    pub(crate) fn check_log(&self) {
        let own: Vec<Event> =
            self.events.iter().filter(|e| e.rollout == self.id).cloned().collect();
        apply::event_log::verify(own.iter().map(apply::event_log::encode), &hasher).unwrap();
        assert_eq!(own.last().map(|e| e.seq), Some(self.state.rollouts[&self.id].last_seq));
    }

    pub(crate) fn bodies(&self) -> impl Iterator<Item = &EventBody> {
        self.events.iter().filter(|e| e.rollout == self.id).map(|e| &e.body)
    }

    pub(crate) fn granted(&self) -> Vec<HostId> {
        self.bodies()
            .filter_map(|body| match body {
                EventBody::Granted { host, .. } => Some(host.clone()),
                _ => None,
            })
            .collect()
    }

    /// Runs until the rollout halts, and returns why.
    pub(crate) fn until_halted(&mut self) -> Reason {
        self.until_state(RolloutState::Halted);
        self.state.rollouts[&self.id].halt.reason.clone().unwrap()
    }

    /// The remedy, and the commands of `explain` if it leads to the ways out.
    pub(crate) fn advice(&self, why: &Reason) -> String {
        let status = self.status();
        let Some(found) =
            status.ways_out.filter(|_| why.remedy.contains("`grayfin rollout repair trade`"))
        else {
            return why.remedy.to_string();
        };
        let actions = status.situation.unwrap().actions.into_iter().map(|it| it.command);
        let commands = found.ways.into_iter().flat_map(|way| way.commands).chain(actions);
        commands.fold(why.remedy.to_string(), |all, command| format!("{all}; `{command}`"))
    }

    /// Does what a remedy says with `grayfin rollout VERB ID`; its advice must name that.
    pub(crate) fn follow_remedy(&mut self, why: &Reason, action: ControlAction) {
        let command = format!("`grayfin rollout {} {}`", action.label(), self.id);
        assert!(self.advice(why).contains(&command), "{why:?} does not name {command}");
        assert_eq!(self.control(action), Response::Done);
    }

    /// Runs until the rollout waits for a reason with this code.
    pub(crate) fn until_waiting(&mut self, code: Code) -> Reason {
        let find = |w: &Self| {
            let mut reasons =
                w.state.alarm_reasons(&cluster()).iter().chain(&w.state.rollouts[&w.id].waiting);
            reasons.find(|why| why.code == code).cloned()
        };
        self.until(&format!("it waits for {code:?}"), |w| find(w).is_some());
        find(self).unwrap()
    }

    /// Does what a remedy says to continue without a check: aborts, and starts again with the override that it names.
    pub(crate) fn follow_override(&mut self, why: &Reason) {
        let start = format!("`grayfin rollout start {} --to {NEW} ", cluster());
        let advice = self.advice(why);
        let (options, _) = advice.split_once(&start).unwrap().1.split_once('`').unwrap();
        let overrides = options
            .split("--override ")
            .skip(1)
            .map(|option| (option.split_once('=').unwrap().0.to_owned(), "accepted".to_owned()));
        let overrides = overrides.collect();
        let canary = self.state.rollouts[&self.id].plan.canary.clone();
        self.follow_remedy(why, ControlAction::Abort);
        self.finish(RolloutState::Aborted);
        let answer = self.start_next(&PlanRequest { overrides, ..request(canary) });
        assert!(answer.ready, "{:#?}", answer.findings);
    }

    /// Tries to start a rollout after the present one, which stays the present one if that is refused.
    pub(crate) fn start_next(&mut self, request: &PlanRequest) -> PlanResponse {
        let next =
            RolloutId::new(format!("r{}", self.state.rollouts.values().count() + 1)).unwrap();
        let present = std::mem::replace(&mut self.id, next);
        let response = self.start(request);
        if !response.ready {
            self.id = present;
        }
        response
    }

    pub(crate) fn abort(&mut self) {
        assert_eq!(self.control(ControlAction::Abort), Response::Done);
        self.finish(RolloutState::Aborted);
    }

    /// What a notification would say now.
    pub(crate) fn impact(&self) -> ImpactSummary {
        impact::for_rollout(&self.state, &self.view, &self.state.rollouts[&self.id], self.now_ms)
    }

    /// The status, as screens and pages show it.
    pub(crate) fn screen(&self) -> StatusView {
        self.status().situation.unwrap()
    }

    pub(crate) fn status(&self) -> RolloutStatus {
        let live = Some((&self.view, self.now_ms));
        let wall_ms = self.epoch_ms.map_or(0, |epoch_ms| epoch_ms + self.now_ms);
        let mut status = describe(&self.state, &self.state.rollouts[&self.id], live, wall_ms);
        ways_out::add_to_status(&self.state, &self.view, &mut status, self.now_ms);
        status
    }

    /// Lets a short `wait_ms` pass. Returns how many waits were notified meanwhile.
    pub(crate) fn pass_deadline(&mut self) -> usize {
        let before = self.state.notifications.pending.len();
        self.view.limits.wait_ms = 3_000;
        self.steps(40);
        self.view.limits = SiteLimits::default();
        self.state.notifications.pending.len() - before
    }

    /// How often the rollout was halted.
    pub(crate) fn halts(&self) -> usize {
        self.bodies()
            .filter(|body| matches!(body, EventBody::State { state: RolloutState::Halted }))
            .count()
    }

    pub(crate) fn token(&self) -> Token {
        self.state.locks[&cluster()].token
    }
}

impl std::fmt::Debug for World {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "world at {} ms in {:?}", self.now_ms, self.rollout_state())
    }
}
