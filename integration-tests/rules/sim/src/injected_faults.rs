//! The faults injected at a planned crash point ([`crate::crash_points`]). Seeds draw each of them as well; here one is tied
//! to a single write, commit or moment.

use std::{fmt, str::FromStr};

use grayfin_coordinator_core::{
    Response,
    state::{LockStage, commands::ControlAction},
};
use grayfin_types::step::Step;

use crate::{
    agent::CallKind,
    crash_points::{Counter, CrashPoint, Side},
    world::World,
};

/// A host agent that is stopped stands still for so long: time enough to see it gone, break its lock and
/// begin another rollout.
const STOPPED_MS: u64 = 3_000;

/// A helper that nobody ended continues for so long at most: longer than its host agent is away.
const HELPER_MS: u64 = 1_500;

/// What the fault hits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum InjectedFault {
    /// The host agent dies. In the middle of a step, what it had started lives on.
    Agent,
    /// The coordinator that leads dies with it.
    AgentAndCoordinator,
    /// The whole machine loses its power, and boots again with its vendor's units.
    Machine,
    /// The host agent is stopped (SIGSTOP), its lock is broken, the rollout continues, and then so does it.
    Stopped,
    /// The host agent dies, and its ledger is gone.
    Wiped,
    /// The host agent dies, and its ledger is put back to an older copy.
    PutBack,
    /// The coordinator that leads dies.
    Coordinator,
    /// The agent of the held host dies with it.
    CoordinatorAndAgent,
}

impl InjectedFault {
    pub const ALL: [Self; 8] = [
        Self::Agent,
        Self::AgentAndCoordinator,
        Self::Machine,
        Self::Stopped,
        Self::Wiped,
        Self::PutBack,
        Self::Coordinator,
        Self::CoordinatorAndAgent,
    ];

    const fn name(self) -> &'static str {
        match self {
            Self::Agent => "agent",
            Self::AgentAndCoordinator => "agent+",
            Self::Machine => "machine",
            Self::Stopped => "stopped",
            Self::Wiped => "wiped",
            Self::PutBack => "put-back",
            Self::Coordinator => "coordinator",
            Self::CoordinatorAndAgent => "coordinator+",
        }
    }

    /// Tells whether it strikes where coordinators commit, not where host agents work.
    pub const fn applies_to_commits(self) -> bool {
        matches!(self, Self::Coordinator | Self::CoordinatorAndAgent)
    }
}

impl fmt::Display for InjectedFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for InjectedFault {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let found = Self::ALL.into_iter().find(|blow| blow.name() == text);
        found.ok_or_else(|| anyhow::anyhow!("nothing that strikes is called `{text}`"))
    }
}

impl World {
    /// Called when a host agent is about to continue a step. True if it cannot.
    pub(crate) fn crashes_mid_step(&mut self, h: usize, what: CallKind, step: Step) -> bool {
        if what == CallKind::Check {
            // It only looks.
            return false;
        }
        self.deaths.within.push((what, step));
        let Some(place) = self.planned_crash(Counter::Moments) else { return false };
        self.inject_at_agent(h, place);
        true
    }

    /// Injects the fault that is planned for a host agent.
    pub(crate) fn inject_at_agent(&mut self, h: usize, place: CrashPoint) {
        let copies = place.side == Side::Within && self.is_copying(h);
        match place.blow {
            InjectedFault::Agent
            | InjectedFault::Coordinator
            | InjectedFault::CoordinatorAndAgent => {}
            InjectedFault::AgentAndCoordinator => {
                if let Some(leader) = self.groups[0].leader {
                    self.kill_replica(0, leader);
                }
            }
            InjectedFault::Machine => self.fault_reboot(h),
            InjectedFault::Stopped => {
                self.freeze_agent(h, self.now_ms + STOPPED_MS);
                self.deaths.stopped = Some(h);
                return;
            }
            InjectedFault::Wiped => self.lose_ledger(h, true),
            InjectedFault::PutBack => self.lose_ledger(h, false),
        }
        self.kill_agent(h);
        if copies && self.cluster.hosts[h].on {
            let until = self.now_ms + self.dice.between(20, HELPER_MS);
            self.cluster.hosts[h].helper_until = Some(until);
            self.tally.record("helper outlives its host agent");
        }
    }

    /// An operator sees a held host whose agent was stopped, and breaks its lock.
    pub(crate) fn break_stopped(&mut self) {
        let Some(h) = self.deaths.stopped else { return };
        if self.agents[h].frozen_until <= self.now_ms {
            self.deaths.stopped = None;
            return;
        }
        let held = self.groups[0].state.locks.get(&self.cluster.id);
        let held = held.filter(|x| x.host == self.agents[h].id && x.stage != LockStage::Acquiring);
        let Some((rollout, token)) = held.map(|x| (x.rollout.clone(), x.token)) else { return };
        if self.control(&rollout, ControlAction::BreakLock { token }) == Some(Response::Done) {
            self.tally.record("lock of a host agent that stands still broken");
            self.deaths.stopped = None;
        }
    }
}
