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
    SlowQueries,
    SlowWrites,
}

impl FaultKind {
    pub(super) const fn is_slowness(self) -> bool {
        matches!(self, Self::SlowQueries | Self::SlowWrites)
    }
}

/// When a fault that has begun is in force.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rhythm {
    Steady,
    /// At most 15 s, or a minute for slowness.
    Once {
        for_s: u64,
    },
    OnAndOff {
        on_s: u64,
        off_s: u64,
    },
    /// In the calls whose bit is set, over and over.
    HalfOfCalls {
        pattern: u8,
    },
}

impl Rhythm {
    pub(super) const fn is_intermittent(self) -> bool {
        matches!(self, Self::OnAndOff { .. } | Self::HalfOfCalls { .. })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Fault {
    pub(super) kind: FaultKind,
    pub(super) node: &'static str,
    pub(super) at_s: u64,
    pub(super) rhythm: Rhythm,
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
    /// From then on, all nodes are slow.
    pub(super) load_at_s: Option<u64>,
}

/// A pause up to this long is not overdue.
pub(super) const SHORT_PAUSE_S: u64 = 90;

const ELECTION_S: u64 = 16;

/// Most faults would strike where no alarm is owed. One in so many of those is kept.
const EXCUSED_ONE_IN: u64 = 16;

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
            load_at_s: None,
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

        let mut night = Self {
            course,
            has_canary: dice.roll(10) > 0,
            soak_s: pick(dice, &[10, 60]),
            start_s: pick(dice, &[0, 0, 20, 100]),
            recovery_s: pick(dice, &[0, 0, 45]),
            election_at_s: (dice.roll(2) == 0).then(|| dice.roll(duration_s)),
            failover_at_s: (dice.roll(4) == 0).then(|| dice.roll(duration_s)),
            ..Self::calm(activity)
        };

        for _ in 0..pick(dice, &[0, 1, 1, 1, 2, 2]) {
            let fault = loop {
                let fault = Fault::draw(dice, duration_s, night.faults.first());
                if night.may_owe_alarm(&fault) || dice.roll(EXCUSED_ONE_IN) == 0 {
                    break fault;
                }
            };
            night.faults.push(fault);
        }
        night.faults.dedup_by_key(|it| (it.kind, it.node));
        if let Some(election_at_s) = night.election_at_s
            && let [fault @ Fault { rhythm: Rhythm::Once { .. }, .. }] = night.faults.as_mut_slice()
        {
            fault.at_s = election_at_s + ELECTION_S + dice.roll(3);
        }
        let has_load = night.faults.is_empty() && dice.roll(3) == 0;
        Self { load_at_s: has_load.then(|| dice.roll(duration_s)), ..night }
    }

    /// A guess that only weights the draw.
    fn may_owe_alarm(&self, fault: &Fault) -> bool {
        let host_s = self.start_s + self.recovery_s + self.soak_s + 15;
        let (first_lock_s, duty_s) = match self.activity {
            Activity::Upgrade => (90, 3 * host_s),
            Activity::Restart => (20, 3 * host_s),
            Activity::Repair | Activity::Rollback => (20, host_s),
            Activity::Turn => (10, host_s + 45),
            Activity::WaveSoak => (0, self.activity.duration_s()),
        };
        let end_s = match self.course {
            Course::Aborted { at_s } => at_s.saturating_sub(60),
            Course::Paused { at_s, .. } if at_s < first_lock_s => 0,
            Course::Running | Course::Paused { .. } | Course::Halted { .. } => u64::MAX,
        };

        let is_wave = self.activity == Activity::WaveSoak;
        let is_probed = match fault.kind {
            FaultKind::Exits | FaultKind::DoesNotStart => true,
            _ if is_wave && (fault.rhythm.is_intermittent() || !self.has_canary) => false,
            FaultKind::Hangs => true,
            FaultKind::FailsQueries => self.has_canary,
            FaultKind::RefusesWrites => {
                self.has_canary && !is_wave && self.activity != Activity::Turn
            }
            FaultKind::SlowQueries | FaultKind::SlowWrites => {
                self.has_canary && fault.node != "node1" && self.activity != Activity::Repair
            }
        };
        is_probed && (first_lock_s..end_s.min(first_lock_s + duty_s)).contains(&fault.at_s)
    }
}

impl Fault {
    pub(super) const fn steady(kind: FaultKind, node: &'static str, at_s: u64) -> Self {
        Self { kind, node, at_s, rhythm: Rhythm::Steady }
    }

    /// Whether it strikes a node's call with this number, in this second.
    pub(super) fn is_in_force(&self, now_s: u64, call: u64) -> bool {
        now_s.checked_sub(self.at_s).is_some_and(|since_s| match self.rhythm {
            Rhythm::Steady => true,
            Rhythm::Once { for_s } => since_s < for_s,
            Rhythm::OnAndOff { on_s, off_s } => since_s % (on_s + off_s) < on_s,
            Rhythm::HalfOfCalls { pattern } => pattern >> (call % 8) & 1 == 1,
        })
    }

    /// A second fault often has the cause of the first, and so its kind and time.
    fn draw(dice: &mut Dice, duration_s: u64, first: Option<&Self>) -> Self {
        use FaultKind::{
            DoesNotStart, Exits, FailsQueries, Hangs, RefusesWrites, SlowQueries, SlowWrites,
        };
        let kinds = [
            Exits,
            DoesNotStart,
            Hangs,
            Hangs,
            FailsQueries,
            FailsQueries,
            FailsQueries,
            RefusesWrites,
            RefusesWrites,
            RefusesWrites,
            SlowQueries,
            SlowWrites,
        ];
        let (kind, at_s) = match first.filter(|_| dice.roll(3) == 0) {
            Some(first) => (first.kind, first.at_s),
            // One in nine is there from the beginning.
            None => {
                (pick(dice, &kinds), dice.roll(duration_s * 9 / 8).saturating_sub(duration_s / 8))
            }
        };
        let rhythm = Rhythm::draw(dice, kind);
        let node = match kind {
            Hangs if rhythm != Rhythm::Steady => pick(dice, &WORKERS),
            Exits | DoesNotStart | Hangs => pick(dice, &NODES),
            FailsQueries | SlowQueries => pick(dice, &WORKERS),
            RefusesWrites | SlowWrites => pick(dice, &DATA_NODES),
        };
        Self { kind, node, at_s, rhythm }
    }
}

impl Rhythm {
    fn draw(dice: &mut Dice, kind: FaultKind) -> Self {
        match (kind, dice.roll(5)) {
            (FaultKind::Exits | FaultKind::DoesNotStart, _) | (_, 0 | 1) => Self::Steady,
            (_, 2) if kind.is_slowness() => Self::Once { for_s: pick(dice, &[40, 60]) },
            (_, _) if kind.is_slowness() => Self::Steady,
            (_, 2) => Self::Once { for_s: pick(dice, &[4, 10, 15, 15]) },
            (FaultKind::Hangs, _) | (_, 3) => {
                let (on_s, off_s) = pick(dice, &[(5, 5), (10, 10), (20, 6), (20, 20), (28, 28)]);
                Self::OnAndOff { on_s, off_s }
            }
            _ => {
                let patterns = [0b0101_0101, 0b0011_0011, 0b0000_1111, 0b1001_0110];
                Self::HalfOfCalls { pattern: pick(dice, &patterns) }
            }
        }
    }
}
