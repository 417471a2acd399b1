//! Deaths at every place: an undisturbed run is repeated, and each time something strikes before or after
//! another write or commit, or in the middle of a step; and then somebody dies once more, in the recovery
//! from that. What strikes is in [`crate::injected_faults`].
//!
//! Seeds draw their deaths; here none is left out. A place is counted from the beginning of the run, or
//! from the place before it, so that a run with the same places is the same run.
//!
//! There are five undisturbed runs: with one coordinator, with three, with an upgrade that fails and is undone, and two
//! with settings of the cluster changed.
//!
//! | name | what strikes |
//! | --- | --- |
//! | `agent` | the host agent dies; in the middle of a copy its helper lives on |
//! | `agent+` | the leading coordinator dies with it |
//! | `machine` | the host loses its power and what was not on disk; it boots with its units |
//! | `stopped` | the host agent stands still, its lock is broken, the rollout continues, and then so does the host agent |
//! | `wiped` | the host agent dies, and its ledger is gone |
//! | `put-back` | the host agent dies, and an older copy of its ledger is there |
//! | `coordinator`, `coordinator+` | at commits: the leading coordinator dies, alone or with the locked host's agent |
//!
//! After each such place somebody dies in the recovery too, at the next three writes and commits and at one later one.
//! Every run must keep every rule and end. `--first` and `--second` take a share of the places; the tests take one in 31.
//! All first places of all five runs are 12,861, and take four minutes in a release build with `--second 100000`. A run
//! that fails prints the command that replays it (`--scenario undo --at machine:12:within --at coordinator:2:after`).

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt,
    str::FromStr,
};

use grayfin_types::step::Step;

use crate::{
    agent::{CallKind, StepFault},
    injected_faults::InjectedFault,
    late::LATE_FROM,
    run::{Outcome, run_world},
    tally::Tally,
    world::World,
};

/// After a first death, deaths at the first so many writes and commits are all tried.
const SOON: u64 = 3;

/// One later place is tried as well, this many further on at most.
const LATER: u64 = 40;

/// The host on which a step fails where something is to be undone.
const UNDONE: usize = 1;

/// What is counted to identify a crash point.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Counter {
    /// Writes of all host agents together: the one that writes is struck.
    Writes,
    /// Commits of the coordinators.
    Commits,
    /// Moments in which a host agent continues with a step: it is struck.
    Moments,
}

/// On which side of a write or commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    /// It is not durable, and lost.
    Before,
    /// It is durable, and nobody was told.
    After,
    /// At none: in the middle of a step.
    Within,
}

/// Where a fault is injected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CrashPoint {
    /// Who or what is struck.
    pub blow: InjectedFault,
    /// At which write, commit or moment since the place before, from 1.
    pub nth: u64,
    pub side: Side,
}

impl CrashPoint {
    /// The death of a host agent that was drawn from a seed.
    pub const fn from_seed_draw(before: bool) -> Self {
        Self {
            blow: InjectedFault::Agent,
            nth: 0,
            side: if before { Side::Before } else { Side::After },
        }
    }

    fn count(&self) -> Counter {
        match self.side {
            Side::Within => Counter::Moments,
            Side::Before | Side::After if self.blow.applies_to_commits() => Counter::Commits,
            Side::Before | Side::After => Counter::Writes,
        }
    }
}

impl fmt::Display for CrashPoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let side = match self.side {
            Side::Before => "before",
            Side::After => "after",
            Side::Within => "within",
        };
        write!(f, "{}:{}:{side}", self.blow, self.nth)
    }
}

impl FromStr for CrashPoint {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let unclear = || anyhow::anyhow!("`{text}` is no place such as `agent:12:before`");
        let mut words = text.split(':');
        let blow: InjectedFault = words.next().ok_or_else(unclear)?.parse()?;
        let nth = words.next().ok_or_else(unclear)?.parse()?;
        let side = match words.next() {
            Some("before") if blow != InjectedFault::Stopped => Side::Before,
            Some("after") => Side::After,
            Some("within") if !blow.applies_to_commits() => Side::Within,
            Some(_) | None => return Err(unclear()),
        };
        Ok(Self { blow, nth, side })
    }
}

/// The crash points planned for a run, and the counters so far.
#[derive(Debug, Clone, Default)]
pub struct CrashPlan {
    plan: VecDeque<CrashPoint>,
    /// Writes of all host agents since the last planned place.
    pub writes: u64,
    /// Commits since then.
    pub commits: u64,
    /// Moments since then.
    pub moments: u64,
    /// Planned places that were reached.
    pub died: usize,
    /// What each moment of the run belonged to.
    pub(crate) within: Vec<(CallKind, Step)>,
    /// A host agent that was stopped, and whose lock is to be broken.
    pub(crate) stopped: Option<usize>,
}

impl CrashPlan {
    fn advance(&mut self, what: Counter) -> Option<CrashPoint> {
        let count = match what {
            Counter::Writes => &mut self.writes,
            Counter::Commits => &mut self.commits,
            Counter::Moments => &mut self.moments,
        };
        *count += 1;
        let count = *count;
        let reached = |place: &&CrashPoint| place.count() == what && place.nth == count;
        let place = self.plan.front().filter(reached).copied()?;
        self.plan.pop_front();
        (self.writes, self.commits, self.moments) = (0, 0, 0);
        self.died += 1;
        Some(place)
    }
}

impl World {
    /// A write, a commit or a moment is due. Returns what is planned for it.
    pub(crate) fn planned_crash(&mut self, what: Counter) -> Option<CrashPoint> {
        let place = self.deaths.advance(what)?;
        self.log_trace(|_| format!("PLANNED {place}"));
        Some(place)
    }

    /// A commit is due. Says whether whoever makes it dies there, and whether before it.
    pub(crate) fn planned_commit_crash(&mut self) -> Option<bool> {
        let place = self.planned_crash(Counter::Commits)?;
        if place.blow == InjectedFault::CoordinatorAndAgent {
            let held = (0..self.agents.len()).find(|h| self.lock(*h).is_some());
            self.kill_agent(held.unwrap_or(UNDONE));
        }
        Some(place.side == Side::Before)
    }
}

/// An undisturbed run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Scenario {
    /// What it is called.
    pub name: &'static str,
    coordinators: usize,
    /// An upgrade fails, and is undone.
    undo: bool,
    /// The cluster as a whole is changed while a host is down (S10).
    effects: bool,
}

/// All of them.
pub const SCENARIOS: [Scenario; 5] = [
    Scenario { name: "one-coordinator", coordinators: 1, undo: false, effects: false },
    Scenario { name: "three-coordinators", coordinators: 3, undo: false, effects: false },
    Scenario { name: "undo", coordinators: 3, undo: true, effects: false },
    Scenario { name: "effects", coordinators: 3, undo: false, effects: true },
    Scenario { name: "effects-undo", coordinators: 1, undo: true, effects: true },
];

impl Scenario {
    /// Finds one by its name.
    pub fn find(name: &str) -> anyhow::Result<Self> {
        let found = SCENARIOS.into_iter().find(|one| one.name == name);
        found.ok_or_else(|| anyhow::anyhow!("there is no scenario `{name}`"))
    }

    /// The first seed without a fault that draws three hosts, some of which start their nodes with the
    /// machine, a canary, so many coordinators, and both effects or none.
    fn seed(self) -> u64 {
        let fits = |seed: &u64| {
            let world = World::new(*seed, false);
            let units = world.cluster.hosts.iter().filter(|host| host.units_on).count();
            world.chaos.faults == 0
                && matches!(units, 1 | 2)
                && if self.effects {
                    world.settings.changes_all()
                } else {
                    world.settings.changes_none()
                }
                && world.agents.len() == 3
                && world.groups[0].replicas.len() == self.coordinators
                && world.operator.has_canary()
        };
        let first = if self.effects { LATE_FROM } else { 0 };
        (first..).find(fits).unwrap_or_default()
    }

    /// Runs the scenario with these crashes.
    pub fn run(
        self,
        seed: u64,
        places: &[CrashPoint],
        mutation: Option<&'static str>,
        traced: bool,
    ) -> Outcome {
        run_world(seed, mutation, || {
            let mut world = World::new(seed, traced);
            world.deaths.plan = places.iter().copied().collect();
            world.chaos.steady = true;
            world.agent_first = true;
            // So both orders are played.
            world.vendor_order = self.effects;
            if self.undo {
                world.agents[UNDONE].faults.push((Step::Upgrade, false, StepFault::Fail));
            }
            world
        })
    }

    /// Replays one run with everything that happens.
    pub fn replay(self, places: &[CrashPoint], mutation: Option<&'static str>) -> Outcome {
        self.run(self.seed(), places, mutation, true)
    }
}

/// The result of exploring one scenario.
#[derive(Debug, Default)]
pub struct Exploration {
    /// Writes of host agents in the undisturbed run.
    pub writes: u64,
    pub commits: u64,
    /// Moments in the middle of a step in it.
    pub moments: u64,
    /// Runs with one place.
    pub once: u64,
    /// Runs with a second one.
    pub twice: u64,
    /// Runs that ended before the second place came.
    pub over_before: u64,
    /// What struck in the middle of which step.
    pub struck: BTreeSet<(InjectedFault, Step)>,
    /// Everything that happened.
    pub tally: Tally,
    /// Runs that broke a rule.
    pub broken: Vec<(Vec<CrashPoint>, Outcome)>,
}

impl fmt::Display for Exploration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} writes, {} commits, {} moments within steps; {} runs with one place, {} with two, {} over before the second; {} broke a rule",
            self.writes,
            self.commits,
            self.moments,
            self.once,
            self.twice,
            self.over_before,
            self.broken.len()
        )
    }
}

/// Which crash points are tried: every `first`-th write and commit, and a second crash after every `second`-th point.
/// One and one is everything; with less, each step still has one moment for every kind of fault.
#[derive(Debug, Clone, Copy)]
pub struct Sampling {
    /// Of first places.
    pub first: usize,
    /// Of the first places that are followed by second ones.
    pub second: usize,
}

/// Tries the deaths of one scenario.
pub fn explore(scenario: Scenario, share: Sampling, mutation: Option<&'static str>) -> Exploration {
    let seed = scenario.seed();
    let calm = scenario.run(seed, &[], mutation, false);
    let mut all = Exploration {
        writes: calm.deaths.writes,
        commits: calm.deaths.commits,
        moments: calm.deaths.moments,
        ..Exploration::default()
    };
    let mut places: Vec<CrashPoint> =
        first_crash_points(&calm.deaths).into_iter().step_by(share.first.max(1)).collect();
    for place in mid_step_points(&calm.deaths, share) {
        let at = usize::try_from(place.nth).unwrap_or(usize::MAX);
        all.struck.extend(calm.deaths.within.get(at - 1).map(|(_, step)| (place.blow, *step)));
        places.push(place);
    }
    all.record(Vec::new(), calm);
    for (number, first) in places.into_iter().enumerate() {
        all.once += 1;
        all.record(vec![first], scenario.run(seed, &[first], mutation, false));
        if !number.is_multiple_of(share.second.max(1)) {
            continue;
        }
        for second in second_crash_points(number as u64) {
            let both = [first, second];
            let outcome = scenario.run(seed, &both, mutation, false);
            if outcome.deaths.died == both.len() {
                all.twice += 1;
            } else {
                all.over_before += 1;
            }
            all.record(both.to_vec(), outcome);
        }
    }
    all
}

impl Exploration {
    fn record(&mut self, places: Vec<CrashPoint>, outcome: Outcome) {
        self.tally.add(&outcome.tally);
        if !outcome.broken.is_empty() {
            self.broken.push((places, outcome));
        }
    }
}

/// Before and after each write and commit. A process that is stopped at a write performs it when it resumes.
fn first_crash_points(calm: &CrashPlan) -> Vec<CrashPoint> {
    let mut all = Vec::new();
    for (commits, count) in [(false, calm.writes), (true, calm.commits)] {
        for nth in 1..=count {
            for blow in
                InjectedFault::ALL.into_iter().filter(|blow| blow.applies_to_commits() == commits)
            {
                let sides = [Side::Before, Side::After].into_iter();
                let sides =
                    sides.filter(|side| blow != InjectedFault::Stopped || *side == Side::After);
                all.extend(sides.map(|side| CrashPoint { blow, nth, side }));
            }
        }
    }
    all
}

/// Each moment of each step; or one of each step, not the same one for everything that strikes.
fn mid_step_points(calm: &CrashPlan, share: Sampling) -> Vec<CrashPoint> {
    let mut of_step: BTreeMap<(bool, Step), Vec<u64>> = BTreeMap::new();
    for (nth, (what, step)) in (1..).zip(&calm.within) {
        of_step.entry((*what == CallKind::Undo, *step)).or_default().push(nth);
    }
    let mut all = Vec::new();
    for (number, blow) in
        InjectedFault::ALL.into_iter().filter(|blow| !blow.applies_to_commits()).enumerate()
    {
        for (at, nths) in of_step.values().enumerate() {
            let one = (number * 5 + at * 3) % nths.len();
            let some = if share.first <= 1 { &nths[..] } else { &nths[one..=one] };
            all.extend(some.iter().map(|nth| CrashPoint { blow, nth: *nth, side: Side::Within }));
        }
    }
    all
}

/// The next few writes and commits after a first place, and one of the later ones.
fn second_crash_points(number: u64) -> Vec<CrashPoint> {
    let later = SOON + 1 + number * 7 % LATER;
    let mut all = Vec::new();
    for blow in [InjectedFault::Agent, InjectedFault::Coordinator] {
        for nth in (1..=SOON).chain([later]) {
            all.extend([Side::Before, Side::After].map(|side| CrashPoint { blow, nth, side }));
        }
    }
    all
}
