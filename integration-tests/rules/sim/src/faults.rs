//! What goes wrong, and when: drawn from the seed, until the last fault clears.
//!
//! - **Messages** are lost with their connection, late or doubled, or come after a release, a break, a pause or a restart.
//!   Links are cut or slow.
//! - **Host agents** die before and after any write to the ledger and in the middle of any step, while their helper
//!   processes live on, or stand still for seconds. Ledgers are full, lost, or replaced by an older copy.
//! - **Coordinators** die before and after any commit, lose the lead without knowing it, and join or leave the group while
//!   a rollout runs. Their state is restored from a backup, or copied or put back without anybody's word. The group is an abstract
//!   replicated log: only the leader of the newest confirmed term commits, but one that lost the lead continues sending.
//! - **Machines** restart, with their systemd units enabled or not, or die for good.
//! - **Nodes** are stopped or started by hand, also just before Grayfin stops them. They do not start, ignore a stop, take
//!   long to stop, or answer with the old version. A service of the site restarts them when a package is unpacked beside
//!   them.
//! - **Steps** fail, hang or lie. Disks are full, clocks jump, startup scripts fail, and the cluster loses rows.
//!   Rows that nothing persists reach a host while its lock is acquired (`strays.rs`).
//! - **Sites** (`site.rs`): a host could not start again, and nobody sees that while it runs. Starts take very long. Hosts
//!   that stay away would have their replicas copied to volumes without room. Somebody saves a setting between two hosts.
//!   The last old host dies, and the new ones refuse it until it is upgraded too.
//! - **Settings of the cluster** (`temporary.rs`, `late.rs`): recovery is suspended and `datanodeRestartInterval` changed.
//!   Controllers forget both when they restart, and carry calls out late.
//! - **Operators** pause, resume, retry, abort, skip, roll back and break at bad moments, also with an old token.
//!
//! A new fault is one more arm here with a `tally.note`. Put the note's words into `tests/sometimes.txt`, so that a test
//! fails when it stops happening. `cargo sim run --pairs` shows with which other faults it met.

use grayfin_coordinator_core::State;
use grayfin_types::{ids::NodeRole, step::Step};

use crate::{
    agent::StepFault,
    cluster::{InstalledSoftware, NEW, OLD, parse_version},
    crash_points::{Counter, CrashPoint},
    facts::ProbeFault,
    late::LATE_FROM,
    membership::PreChangeState,
    message::SimEvent,
    rng::Rng,
    world::World,
};

/// Where a process dies: `(writes to go, before the write)`.
type CrashCountdown = Option<(u64, bool)>;

/// Makes another stream of chance of the same seed.
const SIDE: u64 = 0x05ea_f00d;

/// One more.
const MEMBERS: u64 = 0x003e_3be5;

/// And one more.
const STEPS: u64 = 0x0057_e955;

/// Seeds that failed once. Those above [`LATER`] failed before the group changed here and before steps
/// went wrong as often as now: they are played without that, so that they stay what they were.
const FAILED: &str = include_str!("../tests/regressions.txt");
const LATER: &str = "# Played with everything:";
const LATEST: &str = "# And steadily, if their number says so:";

fn is_older(seed: u64) -> bool {
    failed_above(LATER, seed)
}

fn failed_above(mark: &str, seed: u64) -> bool {
    FAILED.lines().take_while(|line| *line != mark).any(|line| line.parse() == Ok(seed))
}

/// Every fourth thousand of the seeds from [`LATE_FROM`] on: the others stay what they were.
fn is_steady(seed: u64) -> bool {
    seed >= LATE_FROM && seed / 1_000 % 4 == 3 && !failed_above(LATEST, seed)
}

/// What is wrong now, and until when.
#[derive(Debug)]
pub struct Chaos {
    /// A node that its host's agent does not see, since when and until when.
    pub(crate) stray: Option<(usize, u64, u64)>,
    /// No fault begins after this.
    pub until_ms: u64,
    /// Faults that will be drawn.
    pub faults: u64,
    cut_until: Vec<u64>,
    slow_until: u64,
    lossy_until: u64,
    doubling_until: u64,
    skew: Vec<i64>,
    deaths: Vec<CrashCountdown>,
    commit_death: CrashCountdown,
    thawed: Vec<Option<u64>>,
    /// A backup of the coordinators' state that was taken.
    pub(crate) backup: Option<(State, u64)>,
    /// Somebody is to stop a node just before a down action.
    pub strike: bool,
    /// When a node began to answer with the old version.
    pub old_version_ms: u64,
    /// When the cluster lost rows.
    pub rows_lost_ms: u64,
    /// Nothing is wrong by itself any more.
    pub over: bool,
    /// Chance of its own for what was added later, so that older seeds stay what they were.
    pub(crate) side: Rng,
    /// The same for changes of the coordinators' group.
    pub(crate) members: Rng,
    /// The same for steps that go wrong on purpose.
    pub(crate) steps: Rng,
    /// Steps take the time that they say. Elsewhere whatever wakes a host agent hurries its step on, and
    /// hardly anybody dies in the middle of a copy.
    pub(crate) steady: bool,
    /// Neither of these happens.
    pub(crate) as_before: bool,
    /// What the coordinators knew before the first of those.
    pub(crate) before: Option<PreChangeState>,
}

impl Chaos {
    /// Draws how bad it will be.
    pub fn new(seed: u64, dice: &mut Rng) -> Self {
        // One run in ten is undisturbed, most have a few faults, some have many.
        let faults = match dice.roll(10) {
            0 => 0,
            1..=6 => dice.between(1, 4),
            _ => dice.between(5, 14),
        };
        Self {
            until_ms: if faults == 0 { 0 } else { dice.between(1_500, 14_000) },
            faults,
            stray: None,
            cut_until: vec![0; 8],
            slow_until: 0,
            lossy_until: 0,
            doubling_until: 0,
            skew: vec![0; 8],
            deaths: vec![None; 8],
            commit_death: None,
            thawed: vec![None; 8],
            backup: None,
            strike: false,
            old_version_ms: 0,
            rows_lost_ms: 0,
            over: faults == 0,
            side: Rng::new(seed ^ SIDE),
            members: Rng::new(seed ^ MEMBERS),
            steps: Rng::new(seed ^ STEPS),
            steady: is_steady(seed),
            as_before: faults == 0 || is_older(seed),
            before: None,
        }
    }

    /// Tells whether a host is cut off from the coordinators.
    pub fn is_cut(&self, h: usize, now_ms: u64) -> bool {
        self.cut_until.get(h).is_some_and(|until| *until > now_ms)
    }

    /// A link heals.
    pub fn heal(&mut self, h: usize) {
        if let Some(until) = self.cut_until.get_mut(h) {
            *until = 0;
        }
    }

    /// How far a host's wall clock is off.
    pub fn skew_ms(&self, h: usize) -> i64 {
        self.skew.get(h).copied().unwrap_or(0)
    }

    /// When a host agent that stood still went on.
    pub fn thawed_at(&self, h: usize) -> Option<u64> {
        self.thawed.get(h).copied().flatten()
    }

    /// Tells whether messages take long.
    pub fn is_slow(&self, now_ms: u64) -> bool {
        now_ms < self.slow_until
    }

    /// Draws how long a message takes.
    pub fn delay(&self, dice: &mut Rng, now_ms: u64) -> u64 {
        if self.is_slow(now_ms) { dice.between(5, 300) } else { dice.between(1, 4) }
    }

    /// Draws whether one is lost, and the connection with it.
    pub fn loses(&self, dice: &mut Rng, now_ms: u64) -> bool {
        now_ms < self.lossy_until && dice.percent(4)
    }

    /// Draws whether one comes twice.
    pub fn duplicates(&self, dice: &mut Rng, now_ms: u64) -> bool {
        now_ms < self.doubling_until && dice.percent(30)
    }
}

impl World {
    pub(crate) fn plan_faults(&mut self) {
        for _ in 0..self.chaos.faults {
            let at = self.dice.between(400, self.chaos.until_ms);
            self.schedule(at, SimEvent::Fault);
        }
    }

    pub(crate) fn dies_at_write(&mut self, h: usize) -> Option<CrashPoint> {
        let drawn = count_down(&mut self.chaos.deaths[h]);
        drawn.map(CrashPoint::from_seed_draw).or_else(|| self.planned_crash(Counter::Writes))
    }

    pub(crate) fn dies_at_commit(&mut self) -> Option<bool> {
        count_down(&mut self.chaos.commit_death).or_else(|| self.planned_commit_crash())
    }

    pub(crate) fn inject_fault(&mut self) {
        if self.chaos.over || self.fault_rewind() {
            return;
        }
        let h = self.pick_target();
        match self.dice.roll(24) {
            0 => {
                let until = self.now_ms + self.dice.between(50, 3_000);
                self.chaos.cut_until[h] = until;
                self.tally.record("link cut");
                self.log_trace(|w| {
                    format!("FAULT link of {} is cut until {until}", w.agents[h].id)
                });
                // The other end finds out by keepalive.
                self.end_session(h);
            }
            1 => {
                for host in 0..self.agents.len() {
                    self.chaos.cut_until[host] = self.now_ms + self.dice.between(50, 2_000);
                    self.end_session(host);
                }
                self.tally.record("all links cut");
                self.log_trace(|_| "FAULT all links are cut".to_owned());
            }
            2 => {
                self.chaos.slow_until = self.now_ms + self.dice.between(200, 3_000);
                self.tally.record("network slow");
                self.log_trace(|_| "FAULT the network is slow".to_owned());
            }
            3 => {
                self.chaos.lossy_until = self.now_ms + self.dice.between(200, 2_000);
                self.tally.record("network lossy");
            }
            4 => {
                self.chaos.doubling_until = self.now_ms + self.dice.between(500, 6_000);
                self.tally.record("network doubles");
            }
            5..=7 => {
                let before = self.dice.percent(50);
                self.chaos.deaths[h] = Some((self.dice.between(1, 25), before));
                self.tally.record("host agent is to die at a write");
            }
            8 => {
                self.log_trace(|w| format!("FAULT kill -9 agent {}", w.agents[h].id));
                self.kill_agent(h);
                self.tally.record("host agent killed at any moment");
            }
            9 => {
                let before = self.dice.percent(50);
                self.chaos.commit_death = Some((self.dice.between(1, 30), before));
                self.tally.record("coordinator is to die at a commit");
            }
            10 => self.fault_coordinator(),
            11 => self.fault_deposed(),
            12 | 13 => self.fault_step(h),
            14 => self.fault_reboot(h),
            15 => self.fault_stopped_by_hand(),
            16 => self.fault_frozen(h),
            17 => self.fault_disk(h),
            18 => self.fault_ledger(h),
            19 => self.fault_restored(),
            20 => self.fault_clone(),
            21 => self.fault_probe(),
            22 => self.fault_node(h),
            _ => self.fault_rare(h),
        }
    }

    /// Chooses a host; more often the one that is being worked on.
    fn pick_target(&mut self) -> usize {
        let held = (0..self.agents.len()).find(|h| self.lock(*h).is_some());
        match held {
            Some(h) if self.dice.percent(65) => h,
            Some(_) | None => self.dice.index(self.agents.len()),
        }
    }

    fn fault_coordinator(&mut self) {
        let r = self.dice.index(self.groups[0].replicas.len());
        let r = self.groups[0].leader.filter(|_| self.dice.percent(70)).unwrap_or(r);
        self.kill_replica(0, r);
        self.tally.record("coordinator killed");
    }

    fn fault_deposed(&mut self) {
        if self.groups[0].replicas.len() > 1 {
            self.tally.record("lead lost without a crash");
            self.elect_soon(0);
        }
    }

    fn fault_step(&mut self, h: usize) {
        let step = Step::ALL[self.dice.index(Step::ALL.len())];
        let undo = self.dice.percent(25);
        let fault = match self.dice.roll(3) {
            0 => StepFault::Fail,
            1 => StepFault::Hang,
            _ => StepFault::Lie,
        };
        self.log_trace(|w| format!("FAULT {} {step} undo {undo} will {fault:?}", w.agents[h].id));
        self.agents[h].faults.push((step, undo, fault));
        if undo {
            // Something must go wrong for it to be undone at all.
            self.agents[h].faults.push((Step::Backup, false, StepFault::Fail));
        }
        self.tally.record("step is to go wrong");
    }

    pub(crate) fn fault_reboot(&mut self, h: usize) {
        if !self.cluster.hosts[h].on {
            return;
        }
        self.log_trace(|w| format!("FAULT {} reboots", w.agents[h].id));
        self.kill_agent(h);
        self.cluster.power_off(h, self.now_ms);
        self.tally.record("machine restarted");
        let after = self.dice.between(100, 1_500);
        self.schedule(after, SimEvent::PowerOn { host: h });
    }

    fn fault_stopped_by_hand(&mut self) {
        if self.dice.percent(60) {
            self.chaos.strike = true;
            return;
        }
        self.stop_by_hand(None);
    }

    /// A node of another host is stopped by hand just before a down action, if that was drawn.
    pub(crate) fn maybe_stop_other_node(&mut self, h: usize) {
        let again = self.chaos.faults > 0 && self.chaos.side.percent(4);
        if (std::mem::take(&mut self.chaos.strike) || again) && !self.chaos.over {
            self.stop_by_hand(Some(h));
            self.tally.record("node of another host stopped just before a down action");
        }
    }

    fn stop_by_hand(&mut self, except: Option<usize>) {
        let node = self.dice.index(self.cluster.nodes.len());
        if Some(self.cluster.nodes[node].host) == except {
            return;
        }
        let alias = self.cluster.nodes[node].spec.alias.clone();
        self.log_trace(|_| format!("FAULT somebody stops {alias}"));
        self.cluster.mark_exited(node, self.now_ms);
        self.tally.record("node stopped by hand");
    }

    pub(crate) fn fault_frozen(&mut self, h: usize) {
        let until = self.now_ms + self.dice.between(200, 5_000);
        self.freeze_agent(h, until);
    }

    pub(crate) fn freeze_agent(&mut self, h: usize, until: u64) {
        self.agents[h].frozen_until = until;
        self.chaos.thawed[h] = Some(until);
        self.log_trace(|w| format!("FAULT {} stands still until {until}", w.agents[h].id));
        self.tally.record("host agent stood still");
        // Keepalive ends its session meanwhile.
        self.end_session(h);
    }

    fn fault_disk(&mut self, h: usize) {
        self.cluster.hosts[h].full = true;
        self.log_trace(|w| format!("FAULT {} has no room", w.agents[h].id));
        self.tally.record("disk full");
    }

    fn fault_probe(&mut self) {
        let blur = match self.dice.roll(3) {
            0 => ProbeFault::NoLeader,
            1 => ProbeFault::NoChunks,
            _ => ProbeFault::NoAnswers,
        };
        let until = self.now_ms + self.dice.between(200, 3_000);
        let blur = match self.chaos.side.roll(6) {
            0 => ProbeFault::OneDissents,
            1 => ProbeFault::AllDissent,
            2 => ProbeFault::Ghosts,
            _ => blur,
        };
        if self.chaos.side.percent(30) {
            self.fault_stray(until);
        }
        for agent in &mut self.agents {
            agent.blur = blur;
            agent.blur_until = until;
        }
        self.log_trace(|_| format!("FAULT looks are {blur:?} until {until}"));
        self.tally.record("facts unknown");
    }

    fn fault_node(&mut self, h: usize) {
        let of_host: Vec<usize> = self.cluster.nodes_of(h).collect();
        let node = of_host[self.dice.index(of_host.len())];
        if self.dice.percent(50) {
            self.cluster.nodes[node].dud_starts =
                u32::try_from(self.dice.between(1, 4)).unwrap_or(1);
            self.tally.record("node is to fail at start");
        } else {
            self.cluster.nodes[node].deaf = true;
            self.tally.record("node is to ignore a stop");
        }
    }

    fn fault_rare(&mut self, h: usize) {
        match self.dice.roll(7) {
            5 | 6 if self.restart.is_some() => {}
            5 | 6 => self.fault_version(),
            0 => {
                self.chaos.skew[h] =
                    i64::try_from(self.dice.roll(14_400_000)).unwrap_or(0) - 7_200_000;
                self.tally.record("clock jumped");
            }
            1 => {
                self.cluster.hosts[h].forgets_memory = true;
                self.tally.record("startup script fails");
            }
            2 => {
                self.cluster.lost_rows = 3;
                self.chaos.rows_lost_ms = self.now_ms;
                self.tally.record("rows lost by the cluster");
            }
            3 => {
                // A colleague starts a node of a host that is being worked on.
                for node in self.cluster.nodes_of(h).collect::<Vec<_>>() {
                    if self.cluster.nodes[node].spec.role == NodeRole::DataNode
                        && self.cluster.start(node, self.now_ms + 10)
                    {
                        self.tally.record("node started by hand");
                    }
                }
            }
            _ => {
                if self.cluster.hosts.iter().any(|host| host.dead) {
                    return;
                }
                self.log_trace(|w| format!("FAULT {} dies for good", w.agents[h].id));
                self.kill_agent(h);
                self.cluster.power_off(h, self.now_ms);
                self.cluster.hosts[h].dead = true;
                self.tally.record("host died for good");
            }
        }
    }

    /// A node of a host that is up again answers with the old version.
    fn fault_version(&mut self) {
        let up = |h: &usize| {
            self.cluster.hosts[*h].tree == InstalledSoftware::New
                && self.truth.hosts[*h].disturbed.is_some()
                && self.cluster.all_up(*h)
        };
        let Some(h) = (0..self.agents.len()).find(up) else {
            // Its time comes.
            self.schedule(150, SimEvent::Fault);
            return;
        };
        let first = self.cluster.nodes_of(h).next();
        if let Some(node) = first {
            self.cluster.nodes[node].version = parse_version(OLD);
            self.chaos.old_version_ms = self.now_ms;
            self.tally.record("node answers with the old version");
        }
    }

    /// The last fault clears.
    pub(crate) fn clear_faults(&mut self) {
        if self.chaos.over || self.now_ms < self.chaos.until_ms + 200 {
            return;
        }
        self.chaos.over = true;
        self.clear_site_faults();
        self.log_trace(|_| "the last fault clears".to_owned());
        self.end_clone();
        self.chaos.deaths.iter_mut().for_each(|death| *death = None);
        self.chaos.commit_death = None;
        self.chaos.cut_until.iter_mut().for_each(|until| *until = 0);
        (self.chaos.slow_until, self.chaos.lossy_until, self.chaos.doubling_until) = (0, 0, 0);
        for agent in &mut self.agents {
            agent.faults.clear();
            agent.blur_until = 0;
        }
        for host in &mut self.cluster.hosts {
            host.full = false;
            host.forgets_memory = false;
            host.rows_since_ms = None;
        }
        for node in &mut self.cluster.nodes {
            node.deaf = false;
            node.dud_starts = 0;
            if node.up && self.cluster.hosts[node.host].tree == InstalledSoftware::New {
                node.version = parse_version(NEW);
            }
        }
    }
}

fn count_down(death: &mut CrashCountdown) -> Option<bool> {
    let (left, before) = (*death)?;
    if left > 0 {
        *death = Some((left - 1, before));
        return None;
    }
    *death = None;
    Some(before)
}
