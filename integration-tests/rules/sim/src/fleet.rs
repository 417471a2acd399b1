//! Fleets: two or three clusters under one group of coordinators, upgraded at the same time.
//!
//! Each cluster is a [`World`] of its own: its own machines, host agents, faults, operator and truth. They share the
//! coordinators, so whatever strikes those strikes all clusters. One thing happens at a time, in the cluster in which
//! it is due first, and that one has the coordinators meanwhile.
//!
//! Clusters have three, four and five hosts, and are upgraded by an operator each or by a fleet rollout that takes two at once.
//! In one fleet of four nothing goes wrong. In the middle of many runs a freeze closes the window of one cluster, or of
//! all, or two clusters are declared to be partners. A run continues until the fleet rollout has ended; copies of the
//! coordinators continue with rollouts, but with no fleet rollout.

use std::mem::take;

use grayfin_types::{ClusterId, HostId};

use crate::{
    cluster::Cluster,
    crash_points::CrashPlan,
    fleet_rollout::FleetRolloutRequests,
    rng::Rng,
    run::{LIVENESS_MS, Outcome, describe_stall},
    tally::Tally,
    truth::Violation,
    world::World,
};

/// The first seed that plays a fleet: see [`crate::run::seed_ranges`].
pub const FLEETS_FROM: u64 = 20_000_000_000_000;

/// Makes another stream of chance of the same seed.
const SIDE: u64 = 0x00f1_ee75;

/// The seeds of a fleet's clusters are so far apart.
const APART: u64 = 1_000_000_000_000;

/// What clusters are called, and what the names of their hosts begin with.
const NAMES: [(&str, &str); 3] = [("trade", "db"), ("risk", "rk"), ("quotes", "qt")];

/// How many hosts they have. No two of a fleet have as many.
const HOSTS: [usize; 3] = [3, 4, 5];

/// A cluster's relation to the others of its fleet.
#[derive(Debug)]
pub struct FleetMembership {
    /// All of them. The first one's operator looks after the fleet as a whole.
    pub clusters: Vec<ClusterId>,
    /// How many hosts they have together.
    pub hosts: usize,
    /// What operators do with the fleet as a whole.
    pub requests: FleetRolloutRequests,
    /// Since when a fleet rollout has wanted to know whether the cluster is ready.
    pub asked_ms: Option<u64>,
    /// Group and number of each coordinator that has just ended its sessions: the others' end, too.
    pub(crate) ended: Vec<(usize, usize)>,
    /// Group and number of the coordinator that has just decided something about other clusters, too.
    pub(crate) decided: Option<(usize, usize)>,
}

impl Cluster {
    /// Gives it the names of another cluster. Its nodes are called as everywhere: an alias says which node is meant
    /// only together with the cluster.
    pub(crate) fn rename(&mut self, number: usize) {
        let (name, host) = NAMES[number];
        self.id = ClusterId::new(name).expect("a short plain name");
        for (at, machine) in self.hosts.iter_mut().enumerate() {
            machine.id = HostId::new(format!("{host}{}", at + 1)).expect("a short plain name");
        }
    }
}

/// Clusters that share their coordinators.
#[derive(Debug)]
pub struct Fleet {
    worlds: Vec<World>,
    /// The number of the one that has the coordinators.
    acts: usize,
}

impl Fleet {
    /// Makes one from a seed.
    pub fn new(seed: u64, traced: bool) -> Self {
        let mut dice = Rng::new(seed ^ SIDE);
        let undisturbed = dice.percent(25);
        let count = if dice.percent(35) { 3 } else { 2 };
        let first = dice.index(HOSTS.len());
        let mut worlds = Vec::new();
        for number in 0..count {
            let hosts = HOSTS[(first + number) % HOSTS.len()];
            let own = seed + APART * number as u64;
            worlds.push(World::in_fleet(own, traced && number == 0, Some((number, hosts))));
        }
        let clusters: Vec<ClusterId> = worlds.iter().map(|it| it.cluster.id.clone()).collect();
        let hosts: usize = worlds.iter().map(|it| it.agents.len()).sum();
        let requests = FleetRolloutRequests::new(&mut dice, &clusters);
        let last_ms = worlds.iter().map(|it| it.chaos.until_ms).max().unwrap_or(0);
        let until_ms = if undisturbed { 0 } else { last_ms };
        for (number, world) in worlds.iter_mut().enumerate() {
            // Faults end everywhere at the same time, for those of one strike the coordinators of all.
            (world.chaos.until_ms, world.chaos.over) = (until_ms, until_ms == 0);
            if number > 0 {
                world.groups.clear();
            }
            if requests.fleet_rollout {
                world.settings.use_default_recovery(world.site.crowded);
            }
            world.fleet = Some(FleetMembership {
                clusters: clusters.clone(),
                hosts,
                requests: requests.clone(),
                asked_ms: None,
                ended: Vec::new(),
                decided: None,
            });
        }
        Self { worlds, acts: 0 }
    }

    /// Gives the coordinators to a cluster, with what was written down of them.
    fn switch_to(&mut self, number: usize) -> &mut World {
        if number != self.acts {
            let before = &mut self.worlds[self.acts];
            let (groups, trace) = (take(&mut before.groups), before.trace.take());
            let (now_ms, raised) = (before.now_ms, before.truth.raised);
            let next = &mut self.worlds[number];
            (next.groups, next.trace) = (groups, trace);
            (next.now_ms, next.truth.raised) = (next.now_ms.max(now_ms), raised);
            self.acts = number;
        }
        &mut self.worlds[number]
    }

    /// The next thing happens, in the cluster in which it is due.
    fn step(&mut self) {
        let all = 0..self.worlds.len();
        let due = all.clone().min_by_key(|number| self.worlds[*number].next_ms());
        let Some(number) = due else { return };
        let world = self.switch_to(number);
        world.step();
        let decided = world.fleet.as_mut().and_then(|among| among.decided.take());
        self.propagate_session_ends(number);
        let Some((group, replica)) = decided else { return };
        for other in all.filter(|other| *other != number) {
            let world = self.switch_to(other);
            world.decide(group, replica);
            world.check_rules();
            if let Some(among) = &mut world.fleet {
                // What follows from this one is decided in a moment.
                among.decided = None;
            }
            self.propagate_session_ends(other);
        }
    }

    /// Where coordinators have ended the sessions of one cluster, those of the others end, too.
    fn propagate_session_ends(&mut self, number: usize) {
        let among = self.worlds[number].fleet.as_mut();
        let ended = among.map(|among| take(&mut among.ended)).unwrap_or_default();
        if ended.is_empty() {
            return;
        }
        for other in (0..self.worlds.len()).filter(|other| *other != number) {
            let world = self.switch_to(other);
            for (group, replica) in &ended {
                world.end_sessions_of(*group, *replica);
            }
            if let Some(among) = &mut world.fleet {
                among.ended.clear();
            }
        }
    }

    fn is_finished(&mut self) -> bool {
        let over = self.worlds.iter().all(|world| world.chaos.over);
        over && !self.has_fleet_rollout()
            && (0..self.worlds.len()).all(|number| self.switch_to(number).is_finished())
    }

    /// Tells whether a fleet rollout has not ended.
    fn has_fleet_rollout(&self) -> bool {
        self.worlds[self.acts].groups[0].state.fleet.active().is_some()
    }

    /// Runs the fleet to its end.
    pub(crate) fn run(mut self, seed: u64) -> Outcome {
        // Clusters that are never upgraded at the same time take turns.
        let limit_ms = self.worlds[0].chaos.until_ms + 2 * LIVENESS_MS;
        while self.worlds.iter().all(|it| it.truth.broken.is_empty()) && !self.is_finished() {
            if self.worlds[self.acts].now_ms > limit_ms {
                let ended = !self.has_fleet_rollout();
                let what = || "a fleet rollout has not ended".to_owned();
                self.switch_to(0).truth.expect("Liveness", ended, what);
                for number in 0..self.worlds.len() {
                    let world = self.switch_to(number);
                    if !world.is_finished() {
                        let what = describe_stall(world);
                        world.truth.expect("Liveness", false, || what);
                    }
                }
                break;
            }
            self.step();
        }
        if self.is_finished() {
            for number in 0..self.worlds.len() {
                self.switch_to(number).check_restored();
            }
        }
        self.outcome(seed)
    }

    /// Puts together what became of each cluster.
    fn outcome(mut self, seed: u64) -> Outcome {
        let last = self.switch_to(0);
        let mut all = Outcome {
            seed,
            broken: Vec::new(),
            tally: Tally::default(),
            virtual_ms: last.now_ms,
            happenings: 0,
            deaths: CrashPlan::default(),
            trace: last.trace.take().unwrap_or_default(),
        };
        for mut world in self.worlds {
            world.tally.pairs.end();
            all.tally.add(&world.tally);
            all.happenings += world.happenings;
            for Violation { rule, what } in world.truth.broken {
                all.broken.push(Violation { rule, what: format!("{}: {what}", world.cluster.id) });
            }
        }
        all
    }
}
