//! A state of the model: what each party knows, the messages in flight, and the ground truth.

use crate::values::{HOSTS, Message};

/// A host, its agent, and its ground truth, whatever anybody has recorded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Host {
    /// Its agent's ledger.
    pub life: u32,
    /// The clusters that it serves, a bit each.
    pub serves: u8,
    /// Its certificate's generation.
    pub generation: u8,
    /// Which coordinators have greeted its agent, a bit each.
    pub sessions: u8,
    /// Its agent was told that its ledger is an old one: it only looks.
    pub stale_ledger: bool,
    /// A go is on its way to its agent, which waits for it.
    pub go: bool,
    /// The machine is switched off for good.
    pub off: bool,
    /// An operator has attested that.
    pub attested: bool,
    /// True: nodes went down under a lock that is not closed.
    pub disturbed: bool,
    /// True: a lock was closed without bringing it up, and it is neither repaired nor acknowledged.
    pub left_down: bool,
    /// True: which coordinators' order opened the lock, from 1; 0 when none is open.
    pub opened_by: u8,
    /// True: the tokens that were closed here, a bit each.
    pub closed: u16,
    /// True: a token was opened after it was closed.
    pub reopened: bool,
}

/// The remaining budget of bounded events.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Budget {
    /// Withdrawals of the tool's turn.
    pub withdrawals: u8,
    /// Operators' acts.
    pub acts: u8,
    /// Steps that fail.
    pub faults: u8,
    /// Changes of the leader.
    pub leads: u8,
    /// Restores of the coordinators' state, which raise the incarnation.
    pub restores: u8,
    /// Clones of the coordinators' state, which raise nothing.
    pub clones: u8,
    /// Ledgers lost or put back.
    pub ledgers: u8,
    /// Machines switched off.
    pub power: u8,
}

/// The ground truth of the tool that takes a turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Tool {
    /// There is none.
    Absent,
    /// Its client waits for the host.
    Waits,
    /// It works on the host, from another machine.
    Lives,
    /// It works on, and a signal has ended the process that its client began.
    Orphaned,
    /// It has ended, or never began and never will.
    Ended,
}

/// A state of the model.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ModelState {
    /// The group that leads, and the one that has a restored or cloned state.
    pub groups: [Option<u32>; 2],
    pub hosts: [Host; HOSTS],
    /// Every message that was ever sent and that can still change anything, in order.
    pub net: Vec<Message>,
    /// A copy of the coordinators' state of an older time.
    pub state_copy: Option<u32>,
    /// A copy of a host agent's ledger of an older time.
    pub ledger_copy: Option<(u8, u32)>,
    pub tool: Tool,
    /// What may still happen.
    pub left: Budget,
}

impl ModelState {
    pub fn host(&self, number: u8) -> &Host {
        self.hosts.get(usize::from(number)).expect("hosts are numbered from 0 to 2")
    }

    /// Returns a host, to change it.
    pub fn host_mut(&mut self, number: u8) -> &mut Host {
        self.hosts.get_mut(usize::from(number)).expect("hosts are numbered from 0 to 2")
    }

    /// Returns a group's state.
    pub fn group(&self, number: u8) -> Option<u32> {
        self.groups.get(usize::from(number)).copied().flatten()
    }

    /// Sets a group's state.
    pub fn set_group(&mut self, number: u8, life: u32) {
        if let Some(group) = self.groups.get_mut(usize::from(number)) {
            *group = Some(life);
        }
    }
}

impl Host {
    /// Tells whether a group has greeted this host's agent.
    pub const fn in_session(&self, group: u8) -> bool {
        self.sessions & (1 << group) != 0
    }
}
