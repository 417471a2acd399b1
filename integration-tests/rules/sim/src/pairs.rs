//! Which kinds of faults coincided within one rollout, pairwise: a coverage measure for double faults.

use std::{collections::BTreeMap, fmt};

use grayfin_coordinator_core::Cmd;

use crate::{facts::ProbeFault, world::World};

/// Kinds of faults, and the words under which the tally knows that one really happened. What was only
/// drawn, and never came to anything, does not count.
const KINDS: [(&str, &[&str]); 19] = [
    ("link cut", &["link cut", "all links cut"]),
    ("message lost", &["message lost"]),
    (
        "host agent killed",
        &[
            "host agent killed before a write",
            "host agent killed after a write",
            "host agent killed at any moment",
        ],
    ),
    ("host agent stood still", &["host agent stood still"]),
    (
        "coordinator killed",
        &[
            "coordinator killed",
            "coordinator killed before a commit",
            "coordinator killed after a commit",
        ],
    ),
    ("coordinators cloned", &["coordinators cloned"]),
    (
        "group of coordinators changed",
        &["coordinator joined the group", "coordinator taken out of the group"],
    ),
    ("ledger old or lost", &["ledger wiped", "ledger put back to an older copy"]),
    ("step went wrong", &["step failed", "step hung", "step lied", "undo failed"]),
    ("machine restarted", &["machine restarted"]),
    ("disk full", &["disk full"]),
    ("node stopped by hand", &["node stopped by hand"]),
    ("facts unknown", &["facts unknown"]),
    (
        "message doubled",
        &["order or request doubled, the second one late", "answer or report doubled"],
    ),
    ("network slow", &["network slow"]),
    ("lead lost without a crash", &["lead lost without a crash"]),
    ("coordinators put back", &["coordinators restored from a backup"]),
    ("node did not start", &["node did not start"]),
    (
        "operator at a bad moment",
        &[
            "operator aborted",
            "operator aborted while a permit was asked for",
            "operator broke a lock",
            "operator rolled back",
            "operator skipped",
        ],
    ),
];

/// The first so many are the main ones: each of them meets each other within the fixed seeds.
const MAIN: usize = 13;

/// The pairs seen so far.
#[derive(Debug, Clone, Default)]
pub struct FaultPairs {
    /// Kinds in the rollout that runs; none while none runs.
    now: Option<Vec<usize>>,
    met: BTreeMap<(usize, usize), u64>,
}

impl FaultPairs {
    /// Something happened; it may be a fault.
    pub(crate) fn record(&mut self, what: &str) {
        let Some(now) = &mut self.now else { return };
        let kind = KINDS.iter().position(|(_, words)| words.contains(&what));
        now.extend(kind.filter(|kind| !now.contains(kind)).into_iter().collect::<Vec<_>>());
    }

    /// A rollout begins, with what is wrong already.
    fn begin(&mut self, wrong: &[&str]) {
        self.now = Some(Vec::new());
        wrong.iter().for_each(|what| self.record(what));
    }

    /// The rollout is over, or the run.
    pub(crate) fn end(&mut self) {
        let mut kinds = self.now.take().unwrap_or_default();
        kinds.sort_unstable();
        for (at, one) in kinds.iter().enumerate() {
            for other in kinds.iter().skip(at + 1) {
                *self.met.entry((*one, *other)).or_default() += 1;
            }
        }
    }

    /// Adds another run's.
    pub fn add(&mut self, other: &Self) {
        for (pair, count) in &other.met {
            *self.met.entry(*pair).or_default() += count;
        }
    }

    /// Names the pairs that never met.
    pub fn missing_pairs(&self) -> Vec<String> {
        self.missing(KINDS.len())
    }

    /// Names the pairs of main kinds that never met.
    pub fn missing_main_pairs(&self) -> Vec<String> {
        self.missing(MAIN)
    }

    fn missing(&self, kinds: usize) -> Vec<String> {
        let all = (0..kinds).flat_map(|one| (one + 1..kinds).map(move |two| (one, two)));
        all.filter(|pair| !self.met.contains_key(pair))
            .map(|(one, two)| format!("{} with {}", KINDS[one].0, KINDS[two].0))
            .collect()
    }
}

/// A triangle: each kind with those above it.
impl fmt::Display for FaultPairs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "rollouts in which two kinds of faults met:")?;
        write!(f, "{:34}", "")?;
        (1..KINDS.len()).try_for_each(|kind| write!(f, "{kind:>6}"))?;
        writeln!(f)?;
        for (two, (name, _)) in KINDS.iter().enumerate() {
            write!(f, "{:>3} {name:30}", two + 1)?;
            for one in 0..two {
                write!(f, "{:>6}", self.met.get(&(one, two)).copied().unwrap_or(0))?;
            }
            writeln!(f)?;
        }
        Ok(())
    }
}

impl World {
    /// A command was committed: a rollout may have begun with it, or ended.
    pub(crate) fn watch_pairs(&mut self, g: usize, cmd: &Cmd) {
        let counts = matches!(
            cmd,
            Cmd::Start(_) | Cmd::Fleet(_) | Cmd::Finish { .. } | Cmd::FinishAbort { .. }
        );
        if g != 0 || !counts {
            return;
        }
        let runs = self.groups[0].state.active_rollout(&self.cluster.id).is_some();
        match (self.tally.pairs.now.is_some(), runs) {
            (false, true) => {
                let wrong = self.active_faults();
                self.tally.pairs.begin(&wrong);
            }
            (true, false) => self.tally.pairs.end(),
            (true, true) | (false, false) => {}
        }
    }

    /// Faults that began earlier and still last.
    fn active_faults(&self) -> Vec<&'static str> {
        let hosts = 0..self.agents.len();
        let any = |is: &dyn Fn(usize) -> bool| hosts.clone().any(is);
        let all = [
            (any(&|h| self.chaos.is_cut(h, self.now_ms)), "link cut"),
            (any(&|h| self.agents[h].frozen_until > self.now_ms), "host agent stood still"),
            (any(&|h| self.cluster.hosts[h].full), "disk full"),
            (any(&|h| self.probe_fault_of(h) != ProbeFault::Clear), "facts unknown"),
            (self.chaos.is_slow(self.now_ms), "network slow"),
            (self.groups.get(1).is_some_and(|clone| clone.alive), "coordinators cloned"),
        ];
        all.into_iter().filter(|(wrong, _)| *wrong).map(|(_, what)| what).collect()
    }
}
