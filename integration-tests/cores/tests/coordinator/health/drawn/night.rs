//! What happens in a night. Times are seconds since its activity was started.

use crate::support::world::Dice;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Activity {
    Upgrade,
    Restart,
    /// The fix for db2, whose data node has crashed.
    Repair,
    /// Of db2, the only upgraded host.
    Rollback,
    /// Another tool restarts db2.
    Turn,
    WaveSoak,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Course {
    Running,
    Paused {
        at_s: u64,
        for_s: u64,
    },
    /// The guard of the next host refuses.
    Halted {
        at_s: u64,
    },
    Aborted {
        at_s: u64,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FaultKind {
    Exits,
    DoesNotStart,
    Hangs,
    FailsQueries,
    RefusesWrites,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Fault {
    pub(super) kind: FaultKind,
    pub(super) node: &'static str,
    pub(super) at_s: u64,
}

#[derive(Debug, Clone)]
pub(super) struct Night {
    pub(super) activity: Activity,
    pub(super) course: Course,
    pub(super) faults: Vec<Fault>,
    /// Without it the cluster has no canary's table either.
    pub(super) has_canary: bool,
    pub(super) soak_s: u64,
    /// How long a data node needs from its start until it answers.
    pub(super) start_s: u64,
    /// How long its chunks are recovered then.
    pub(super) recovery_s: u64,
    /// An election that no stop has caused.
    pub(super) election_at_s: Option<u64>,
    pub(super) failover_at_s: Option<u64>,
}

/// A pause up to this long is not overdue.
pub(super) const SHORT_PAUSE_S: u64 = 90;

const DATA_NODES: [&str; 3] = ["node1", "node2", "node3"];
const WORKERS: [&str; 4] = ["node1", "node2", "node3", "compute3"];
const NODES: [&str; 8] = ["node1", "node2", "node3", "compute3", "ctl1", "ctl2", "ctl3", "agent2"];

fn pick<T: Copy>(dice: &mut Dice, choices: &[T]) -> T {
    choices[usize::try_from(dice.roll(choices.len() as u64)).unwrap()]
}

impl Activity {
    /// About how long it takes.
    const fn duration_s(self) -> u64 {
        match self {
            Self::Upgrade | Self::Restart | Self::WaveSoak => 330,
            Self::Repair | Self::Rollback | Self::Turn => 150,
        }
    }
}

impl Night {
    pub(super) const fn calm(activity: Activity) -> Self {
        Self {
            activity,
            course: Course::Running,
            faults: Vec::new(),
            has_canary: true,
            soak_s: 60,
            start_s: 0,
            recovery_s: 0,
            election_at_s: None,
            failover_at_s: None,
        }
    }

    pub(super) fn draw(seed: u64) -> Self {
        use Activity::{Repair, Restart, Rollback, Turn, Upgrade, WaveSoak};
        // Neighbouring seeds would begin with similar rolls.
        let dice = &mut Dice(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29));
        let activity = pick(dice, &[Upgrade, Upgrade, Restart, Repair, Rollback, Turn, WaveSoak]);
        let duration_s = activity.duration_s();

        let at_s = dice.roll(duration_s);
        let course = match (activity, dice.roll(6)) {
            (WaveSoak, _) | (_, 0 | 1) => Course::Running,
            (_, 2) => Course::Aborted { at_s },
            (Turn, _) => Course::Running,
            (_, 3) => Course::Halted { at_s },
            _ => Course::Paused { at_s, for_s: pick(dice, &[SHORT_PAUSE_S, 900]) },
        };

        let mut faults: Vec<Fault> = Vec::new();
        for _ in 0..pick(dice, &[0, 1, 1, 2, 2]) {
            faults.push(Fault::draw(dice, duration_s, faults.first()));
        }
        faults.dedup_by_key(|it| (it.kind, it.node));
        Self {
            activity,
            course,
            faults,
            has_canary: dice.roll(10) > 0,
            soak_s: pick(dice, &[10, 60]),
            start_s: pick(dice, &[0, 0, 20, 100]),
            recovery_s: pick(dice, &[0, 0, 45]),
            election_at_s: (dice.roll(2) == 0).then(|| dice.roll(duration_s)),
            failover_at_s: (dice.roll(4) == 0).then(|| dice.roll(duration_s)),
        }
    }
}

impl Fault {
    /// A second fault often has the cause of the first, and so its kind and time.
    fn draw(dice: &mut Dice, duration_s: u64, first: Option<&Self>) -> Self {
        use FaultKind::{DoesNotStart, Exits, FailsQueries, Hangs, RefusesWrites};
        let kinds =
            [Exits, DoesNotStart, Hangs, FailsQueries, FailsQueries, RefusesWrites, RefusesWrites];
        let (kind, at_s) = match first.filter(|_| dice.roll(3) == 0) {
            Some(first) => (first.kind, first.at_s),
            // One in nine is there from the beginning.
            None => {
                (pick(dice, &kinds), dice.roll(duration_s * 9 / 8).saturating_sub(duration_s / 8))
            }
        };
        let node = match kind {
            Exits | DoesNotStart | Hangs => pick(dice, &NODES),
            FailsQueries => pick(dice, &WORKERS),
            RefusesWrites => pick(dice, &DATA_NODES),
        };
        Self { kind, node, at_s }
    }
}
