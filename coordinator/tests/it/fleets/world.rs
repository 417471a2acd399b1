//! Clusters with their host agents, a coordinator's state and view, and time that a test moves on.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_coordinator::windows::all_open_windows;
use grayfin_coordinator_core::{
    Cmd, Response, StampedCmd, State, View, apply,
    fleet::{FleetDecision, PendingPlan, decide, fleet_rollout_status},
    gates::{Gate, GateInput, GatePhase, evaluate_gates, failures},
    state::{
        CloseAs, Rollout, StagingProgress,
        commands::Register,
        fleet::{
            CheckOutcome, FleetAction, FleetChangeRequest, FleetCmd, FleetRolloutAction,
            FleetRolloutSpec,
        },
        rollout::RolloutStart,
    },
    view::AgentConnection,
};
use grayfin_types::{
    ClusterId, Code, DdbVersion, FleetRolloutId, Generation, HostId, LedgerId, RolloutId,
    fleet::{ClusterState, FleetConfig, FleetRolloutStatus, RolloutOptions},
    host::{BackupClass, BackupPart},
    plan::{CanarySpec, HostPlan, Plan},
    reason::{Observed, Reason},
    rollout::RolloutState,
};
use jiff::Timestamp;

pub(crate) const MINUTE: u64 = 60_000;
pub(crate) const HOUR: u64 = 60 * MINUTE;

/// What a host's backup copies: with it a host is predicted to take a little more than 20 minutes.
const BACKUP_BYTES: u64 = 20 * MINUTE * 100_000;

pub(crate) fn cluster(name: &str) -> ClusterId {
    ClusterId::new(name).unwrap()
}

pub(crate) fn target() -> DdbVersion {
    "2.00.16.2".parse().unwrap()
}

pub(crate) fn reason(code: Code) -> Reason {
    Reason::new(code, "db1", format!("it is {code}"), "mend it")
}

/// A cluster as it is out there.
#[derive(Debug, Clone, Default)]
pub(crate) struct FakeCluster {
    pub(crate) hosts: Vec<HostId>,
    /// Its next preflight says this.
    pub(crate) against: Option<(Reason, bool)>,
    /// Its next host ends so.
    pub(crate) halts: Option<Code>,
    /// How long its hosts take, in percent of what is predicted.
    pub(crate) pace: u64,
    /// Until when its host that is in turn is worked on.
    pub(crate) done_ms: Option<u64>,
}

pub(crate) struct FleetWorld {
    pub(crate) state: State,
    pub(crate) view: View,
    pub(crate) now_ms: u64,
    pub(crate) sites: BTreeMap<ClusterId, FakeCluster>,
    /// Hosts that began: when, and for which cluster.
    pub(crate) begun: Vec<(u64, ClusterId)>,
    request_count: u64,
    /// For which settings, and until when, the view knows the openings.
    renewed: (u64, u64),
}

fn hasher(bytes: &[u8]) -> String {
    bytes.len().to_string()
}

impl FleetWorld {
    /// Makes clusters with so many hosts each. Two with a `+` between their names are on the same machines.
    pub(crate) fn new(now: &str, clusters: &[(&str, usize)]) -> Self {
        let now: Timestamp = now.parse().unwrap();
        let mut world = Self {
            state: State::default(),
            view: View::default(),
            now_ms: u64::try_from(now.as_millisecond()).unwrap(),
            sites: BTreeMap::new(),
            begun: Vec::new(),
            request_count: 0,
            renewed: (u64::MAX, 0),
        };
        for (names, hosts) in clusters {
            let served: BTreeSet<ClusterId> = names.split('+').map(cluster).collect();
            let name = served.first().unwrap();
            let hosts: Vec<HostId> =
                (1..=*hosts).map(|host| HostId::new(format!("{name}-{host}")).unwrap()).collect();
            for host in &hosts {
                world.register(host, &served);
            }
            for of in &served {
                let site =
                    FakeCluster { hosts: hosts.clone(), pace: 100, ..FakeCluster::default() };
                world.sites.insert(of.clone(), site);
                world.connect(of);
            }
        }
        world
    }

    fn register(&mut self, host: &HostId, clusters: &BTreeSet<ClusterId>) {
        let register = Register {
            host: host.clone(),
            clusters: clusters.clone(),
            generation: Generation(1),
            ledger_id: LedgerId::new(host.as_str()).unwrap(),
            ledger_position: 1,
            history: None,
            agent_version: "0.1.0".to_owned(),
            last_orders: BTreeMap::new(),
            ledger: None,
        };
        assert!(matches!(self.apply(Cmd::Register(register)), Response::Registered { .. }));
    }

    pub(crate) fn connect(&mut self, cluster: &ClusterId) {
        for host in &self.sites[cluster].hosts {
            let connection = AgentConnection {
                session: self.now_ms,
                since_ms: self.now_ms,
                ledger_id: LedgerId::new(host.as_str()).unwrap(),
                fences: BTreeMap::new(),
            };
            self.view.on_connected(host, connection);
        }
    }

    pub(crate) fn disconnect(&mut self, cluster: &ClusterId) {
        let host = &self.sites[cluster].hosts[0];
        let session = self.view.hosts[host].connection.as_ref().map(|it| it.session);
        self.view.on_disconnected(host, session.unwrap_or_default(), self.now_ms);
    }

    /// Another coordinator takes over: it knows what is stored, and has seen nothing.
    pub(crate) fn take_over(&mut self) {
        let stored = serde_json::to_string(&self.state).unwrap();
        let read: State = serde_json::from_slice(stored.as_bytes()).unwrap();
        assert!(read == self.state, "something is not stored");
        self.state = read;
        self.look_anew();
    }

    /// The same without a look at what is stored, which takes long with thousands of hosts.
    pub(crate) fn look_anew(&mut self) {
        // It would work them out anew, and find the same.
        let openings = std::mem::take(&mut self.view.fleet.openings);
        self.view = View::default();
        self.view.fleet.openings = openings;
    }

    pub(crate) fn apply(&mut self, cmd: Cmd) -> Response {
        // As it comes from the log.
        let stored = serde_json::to_string(&StampedCmd::new(self.now_ms, cmd)).unwrap();
        let applied =
            apply(&mut self.state, &serde_json::from_slice(stored.as_bytes()).unwrap(), &hasher);
        assert_eq!(applied.violations, []);
        applied.response
    }

    pub(crate) fn wish(&mut self, action: FleetAction) -> Response {
        self.request_count += 1;
        let (request_id, by) = (self.request_count.to_string(), "lab".to_owned());
        let wish = FleetChangeRequest { request_id, action, reason: "because".to_owned(), by };
        self.apply(Cmd::Fleet(FleetCmd::Request(wish)))
    }

    pub(crate) fn steer(&mut self, steer: FleetRolloutAction) -> Response {
        self.wish(FleetAction::Control { fleet_rollout: None, steer })
    }

    /// Applies settings as somebody writes them.
    pub(crate) fn declare(&mut self, text: &str) {
        let file = std::path::Path::new("fleet.toml");
        let settings: FleetConfig = grayfin_coordinator::fleet::file::parse(file, text).unwrap();
        let act = FleetAction::Declare { settings: Box::new(settings) };
        assert_eq!(self.wish(act), Response::Done);
    }

    pub(crate) fn launch(&mut self, strategy: &str) -> Response {
        self.wish(FleetAction::Launch(Box::new(FleetRolloutSpec {
            fleet_rollout: FleetRolloutId::new(format!("c{}", self.request_count)).unwrap(),
            target: target(),
            strategy: strategy.to_owned(),
            // This world has no nodes to query.
            options: RolloutOptions { canary: CanarySpec::Off, ..RolloutOptions::default() },
        })))
    }

    pub(crate) fn status(&self) -> FleetRolloutStatus {
        fleet_rollout_status(
            &self.state,
            &self.view,
            self.state.fleet.newest().unwrap(),
            self.now_ms,
        )
    }

    pub(crate) fn of(&self, name: &str) -> ClusterState {
        self.state.fleet.newest().unwrap().members[&cluster(name)].state
    }

    /// Lets time pass, and does what follows.
    pub(crate) fn pass(&mut self, ms: u64) {
        self.now_ms += ms;
        if self.renewed.0 != self.state.fleet.changes || self.renewed.1 <= self.now_ms {
            let now = Timestamp::from_millisecond(i64::try_from(self.now_ms).unwrap()).unwrap();
            self.view.fleet.openings = all_open_windows(&self.state, now);
            self.renewed = (self.state.fleet.changes, self.now_ms + 24 * HOUR);
        }
        self.view.fleet.wall_ms = self.now_ms;
        self.view.track_down_nodes(&self.state, self.now_ms);
        // The next stage is decided on what has just been applied.
        for _ in 0..3 {
            let decision = decide(&self.state, &self.view, self.now_ms);
            if decision == FleetDecision::default() {
                break;
            }
            for cmd in decision.commands {
                self.apply(cmd);
            }
            for wanted in decision.pending_plans {
                self.attend(wanted);
            }
        }
        self.play();
    }

    pub(crate) fn until(&mut self, what: &str, done: impl Fn(&Self) -> bool) {
        for _ in 0..5_000 {
            if done(self) {
                return;
            }
            self.pass(MINUTE);
        }
        panic!("waited in vain for {what}: {:#?}", self.status());
    }

    /// What the driver does: a plan, and then a rollout or a note of what stands against it.
    fn attend(&mut self, wanted: PendingPlan) {
        let fleet_rollout = self.state.fleet.active().unwrap().id.clone();
        let cluster = wanted.request.cluster.clone();
        let site = &self.sites[&cluster];
        let (reason, blocked) = site.against.clone().map_or((None, false), |(it, b)| (Some(it), b));
        let hosts_ms = vec![21 * MINUTE; site.hosts.len()];
        let found = CheckOutcome {
            done: false,
            reason,
            blocked,
            supplied: true,
            hosts_ms,
            expect_back: None,
            accept_loss: None,
        };
        if !wanted.start || found.reason.is_some() {
            self.apply(Cmd::Fleet(FleetCmd::Checked { fleet_rollout, cluster, found }));
            return;
        }
        self.request_count += 1;
        let part = || BackupPart {
            node: String::new(),
            class: BackupClass::Must,
            what: "metadata".to_owned(),
            path: "/ddb".to_owned(),
            bytes: Observed::Known(Some(BACKUP_BYTES)),
        };
        let hosts = site.hosts.iter().cloned();
        let hosts = hosts.map(|host| HostPlan { backup: vec![part()], ..HostPlan::minimal(host) });
        let plan = Plan::minimal(cluster.clone(), target(), hosts.collect());
        let start = Box::new(RolloutStart {
            request_id: self.request_count.to_string(),
            rollout: RolloutId::new(format!("r{}", self.request_count)).unwrap(),
            plan,
            findings: Vec::new(),
            by: "lab".to_owned(),
        });
        let begin = FleetCmd::Begin { fleet_rollout, start, hosts_ms: found.hosts_ms };
        let answer = self.apply(Cmd::Fleet(begin));
        assert!(matches!(answer, Response::Started { .. }), "{cluster}: {answer:?}");
    }

    /// Moves every rollout on.
    fn play(&mut self) {
        let active = self.state.rollouts.values().filter(|it| !it.state.is_final());
        let active: Vec<(RolloutId, ClusterId)> =
            active.map(|it| (it.id.clone(), it.cluster.clone())).collect();
        for (id, cluster) in active {
            self.play_one(&id, &cluster);
        }
    }

    fn play_one(&mut self, id: &RolloutId, cluster: &ClusterId) {
        if let Some(done_ms) = self.sites[cluster].done_ms {
            if self.now_ms < done_ms {
                return;
            }
            self.end_of_host(id, cluster, done_ms);
        }
        let rollout = self.state.rollouts.get_mut(id).unwrap();
        if rollout.state == RolloutState::Staging {
            rollout.state = RolloutState::Running;
            rollout.baseline = Some(Vec::new());
            rollout.hosts.iter_mut().for_each(|run| run.staging = StagingProgress::Done);
        }
        if rollout.state != RolloutState::Running || self.is_cut_off(id, cluster) {
            return;
        }
        let rollout = &self.state.rollouts[id];
        let Some(next) = rollout.hosts.iter().position(|run| !run.has_ended()) else {
            self.apply(Cmd::Verify { rollout: id.clone() });
            self.apply(Cmd::Finish {
                rollout: id.clone(),
                versions: Vec::new(),
                ok: true,
                unapplied_settings: Vec::new(),
            });
            return;
        };
        if self.may_begin(rollout, next) {
            self.begin(id, cluster, next);
        }
    }

    /// The host in turn is done, or fails: then it is brought back as it was.
    fn end_of_host(&mut self, id: &RolloutId, cluster: &ClusterId, done_ms: u64) {
        let site = self.sites.get_mut(cluster).unwrap();
        site.done_ms = None;
        let halts = site.halts.take();
        self.state.locks.remove(cluster);
        let rollout = self.state.rollouts.get_mut(id).unwrap();
        let run = rollout.hosts.iter_mut().find(|run| run.is_current()).unwrap();
        if let Some(code) = halts {
            run.on_lock_given_up();
            self.apply(Cmd::Halt { rollout: id.clone(), reason: reason(code) });
        } else {
            run.on_close_ordered(Some(CloseAs::Done));
            run.on_released(done_ms);
        }
    }

    /// Tells whether a host agent is away: its rollout waits, and says so.
    fn is_cut_off(&mut self, id: &RolloutId, cluster: &ClusterId) -> bool {
        let away = !self.view.is_connected(&self.sites[cluster].hosts[0]);
        let reasons = if away { vec![reason(Code::AgentMissing)] } else { Vec::new() };
        if self.state.rollouts[id].waiting != reasons {
            self.apply(Cmd::Waiting { rollout: id.clone(), reasons });
        }
        away
    }

    /// Takes a host down, if the coordinators give it the lock. Whether another one is down is for them to know.
    fn begin(&mut self, id: &RolloutId, cluster: &ClusterId, next: usize) {
        let host = self.state.rollouts[id].hosts[next].host.clone();
        let allocate = Cmd::AllocateToken { rollout: id.clone(), host };
        if !matches!(self.apply(allocate), Response::Allocated { .. }) {
            return;
        }
        let now_ms = self.now_ms;
        self.state.rollouts.get_mut(id).unwrap().hosts[next].started_ms = Some(now_ms);
        let site = self.sites.get_mut(cluster).unwrap();
        site.done_ms = Some(now_ms + 21 * MINUTE * site.pace / 100);
        self.begun.push((now_ms, cluster.clone()));
        // Now and then a driver forgets that a host is in turn.
        let others = &self.state.rollouts[id].hosts;
        let other = others.iter().find(|run| !run.has_ended() && !run.is_current());
        if self.begun.len().is_multiple_of(50)
            && let Some(other) = other
        {
            let host = other.host.clone();
            self.apply(Cmd::AllocateToken { rollout: id.clone(), host });
        }
    }

    /// Asks the gates that know of other clusters.
    fn may_begin(&self, rollout: &Rollout, next: usize) -> bool {
        let host = Some(&rollout.hosts[next].host);
        let (state, view) = (&self.state, &self.view);
        let input =
            GateInput::for_rollout(state, view, rollout, GatePhase::Grant, host, self.now_ms);
        let gates = [Gate::Window, Gate::Partners, Gate::FleetRollout];
        failures(&evaluate_gates(gates, &input)).is_empty()
    }
}
