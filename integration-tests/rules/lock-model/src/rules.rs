//! Rules that can be left out, to see that the checker finds what they are there for.

use crate::values::HOSTS;

/// A rule of S1, S2 or S3.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Rule {
    /// S1: a machine that serves two clusters has one lock over both. The coordinator's core
    /// leaves it out itself, and so in debug builds only.
    OneLockOverBoth,
    /// S1: a host stays lent to a tool when it reboots. Left out by the core, in debug builds only.
    TurnOutlivesReboot,
    /// S1: a signal is no proof that a tool has ended. Left out by the core, in debug builds only.
    SignalProvesNothing,
    /// S1: a host that was left down promises nothing. Left out by the core, in debug builds only.
    NoPromiseWhileLeftDown,
    /// S1: the same, and coordinators that know of the host lock no other one.
    LeftDownHostFirst,
    /// S2: the coordinator asks every other host's agent for its promise before a lock takes effect.
    PromisesAsked,
    /// S2: a host agent that promises remembers it.
    PromiseKept,
    /// S2: a host agent with an open lock promises nothing.
    NoPromiseWhileOpen,
    /// S3: a lock is released only when its agent has closed it, and not after some time.
    ReleaseByEvidence,
    /// S3: a broken lock's host must promise before the next lock, like any other.
    BreakClosesNothing,
    /// S3: a host agent that closes a token continues no more under it.
    CloseRecorded,
    /// S3: a closed token is never opened again.
    CloseKept,
    /// S8: a new ledger takes the token floor of the others over before it promises anything.
    FloorTaken,
    /// S8: a host agent whose ledger is another or older one than before is read-only.
    Amnesia,
}

impl Rule {
    pub const ALL: [Self; 14] = [
        Self::NoPromiseWhileLeftDown,
        Self::LeftDownHostFirst,
        Self::OneLockOverBoth,
        Self::TurnOutlivesReboot,
        Self::SignalProvesNothing,
        Self::PromisesAsked,
        Self::PromiseKept,
        Self::NoPromiseWhileOpen,
        Self::ReleaseByEvidence,
        Self::BreakClosesNothing,
        Self::CloseRecorded,
        Self::CloseKept,
        Self::FloorTaken,
        Self::Amnesia,
    ];

    /// Returns its names in the cores; none if the model leaves it out by itself.
    pub const fn core_names(self) -> &'static [&'static str] {
        match self {
            Self::OneLockOverBoth => &["one-lock-over-both-clusters"],
            Self::NoPromiseWhileLeftDown => &["no-promise-while-left-down"],
            Self::LeftDownHostFirst => &["no-promise-while-left-down", "left-down-host-first"],
            Self::TurnOutlivesReboot => &["turn-outlives-reboot"],
            Self::SignalProvesNothing => &["signal-proves-nothing"],
            Self::PromisesAsked
            | Self::PromiseKept
            | Self::NoPromiseWhileOpen
            | Self::ReleaseByEvidence
            | Self::BreakClosesNothing
            | Self::CloseRecorded
            | Self::CloseKept
            | Self::FloorTaken
            | Self::Amnesia => &[],
        }
    }
}

/// How much may happen. Everything else (loss, lateness, repetition and order of messages, crashes)
/// has no bound.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Bounds {
    /// How many of the three machines serve two clusters, each with a rollout; 0 for one cluster.
    pub shared: u8,
    /// The largest token.
    pub tokens: u8,
    /// Operators' acts.
    pub acts: u8,
    /// Steps that fail, and restarts of machines.
    pub faults: u8,
    /// Times that another coordinator takes the lead.
    pub leads: u8,
    /// Times that the coordinators' state is restored, with the incarnation raised.
    pub restores: u8,
    /// Times that it is cloned, with nothing raised: two groups believe that they lead.
    pub clones: u8,
    /// Ledgers lost or put back.
    pub ledgers: u8,
    /// Machines switched off for good.
    pub power: u8,
    /// The first rollout is the turn of a tool on host 0, and an upgrade follows it.
    pub tool: bool,
    /// It begins when host 0 has failed, and its agent has the order to leave it down. A second rollout follows.
    pub repair: bool,
}

impl Bounds {
    /// Two holds and nothing else.
    pub const PLAIN: Self = Self {
        shared: 0,
        tokens: 2,
        acts: 0,
        faults: 0,
        leads: 0,
        restores: 0,
        clones: 0,
        ledgers: 0,
        power: 0,
        tool: false,
        repair: false,
    };

    /// Returns how many clusters there are.
    pub const fn clusters(&self) -> u8 {
        if self.shared == 0 { 1 } else { 2 }
    }

    /// Returns which clusters each machine serves at first, a bit each.
    pub const fn cluster_masks(&self) -> [u8; HOSTS] {
        match self.shared {
            0 => [1, 1, 1],
            1 => [1, 3, 2],
            2 => [1, 3, 3],
            _ => [3, 3, 3],
        }
    }

    /// Returns the clusters and hosts of which the first lock can be. All others differ from one of
    /// these in their numbers alone, as long as nothing was held.
    pub const fn first_locks(&self) -> &'static [(u8, u8)] {
        match self.shared {
            1 => &[(0, 0), (0, 1)],
            2 => &[(0, 0), (0, 1), (1, 1)],
            _ => &[(0, 0)],
        }
    }
}
