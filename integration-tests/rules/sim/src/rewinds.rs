//! S8: the coordinators' machines are put back to a snapshot, and nobody says so.
//!
//! Only seeds in [`REWINDS`] play this, and only there do host agents keep the coordinators'
//! history. In all other seeds they are older builds, so that promises and fences alone must hold.

use std::{collections::BTreeSet, ops::Range};

use grayfin_coordinator_core::{Cmd, Response, State};
use grayfin_types::lost_state::HistoryMark;

use crate::{group::Group, message::SimEvent, rng::Rng, world::World};

pub const REWINDS: Range<u64> = 7_900_000_000_000..8_000_000_000_000;

#[derive(Debug)]
pub(crate) struct Rewinds {
    dice: Rng,
    /// The state, and how many commands of operators and locks it has.
    snapshot: Option<(State, u64)>,
    /// The number of such commands so far. No snapshot takes it back.
    changes: u64,
    hosts: Vec<HostHistory>,
    /// The hosts that were connected after a change that the coordinators have lost since.
    witnesses: BTreeSet<usize>,
    /// One of them has said hello since.
    is_known: bool,
    has_rewound: bool,
}

#[derive(Debug, Clone, Default)]
struct HostHistory {
    mark: Option<HistoryMark>,
    /// [`Rewinds::changes`] when it got that mark.
    changes: u64,
}

impl Rewinds {
    pub(crate) fn from_seed(seed: u64, hosts: usize) -> Option<Self> {
        REWINDS.contains(&seed).then(|| Self {
            dice: Rng::new(!seed),
            snapshot: None,
            changes: 0,
            hosts: vec![HostHistory::default(); hosts],
            witnesses: BTreeSet::new(),
            is_known: false,
            has_rewound: false,
        })
    }

    pub(crate) fn mark(&self, h: usize) -> Option<HistoryMark> {
        self.hosts[h].mark.clone()
    }

    pub(crate) const fn has_rewound(&self) -> bool {
        self.has_rewound
    }

    /// An operator has raised the incarnation, and so accepted what is lost.
    pub(crate) fn accept_loss(&mut self) {
        self.snapshot = None;
        self.witnesses.clear();
        self.is_known = false;
        self.hosts.iter_mut().for_each(|host| host.changes = 0);
    }
}

impl World {
    /// Takes a snapshot, or puts it back, in place of another fault. Returns whether it did.
    pub(crate) fn fault_rewind(&mut self) -> bool {
        let Some(rewinds) = &mut self.rewinds else { return false };
        if self.groups.len() > 1 || self.groups[0].state.group.is_empty() {
            return false;
        }
        let Some((mut state, changes)) = rewinds.snapshot.take() else {
            if !rewinds.witnesses.is_empty() || rewinds.dice.percent(30) {
                return false;
            }
            rewinds.snapshot = Some((self.groups[0].state.clone(), rewinds.changes));
            let after = rewinds.dice.between(100, 3_000);
            self.schedule(after, SimEvent::Fault);
            return true;
        };

        let has_heard_more = |h: &usize| rewinds.hosts[*h].changes > changes;
        rewinds.witnesses = (0..rewinds.hosts.len()).filter(has_heard_more).collect();
        rewinds.has_rewound = true;
        self.log_trace(|_| "FAULT the coordinators are put back to a snapshot".to_owned());
        self.tally.record("coordinators put back to a snapshot");

        for r in 0..self.groups[0].replicas.len() {
            self.end_sessions_of(0, r);
        }
        // The worst case: as with one coordinator, neither term nor membership gives it away.
        let group = &self.groups[0];
        state.lease.clone_from(&group.state.lease);
        self.groups[0] =
            Group { membership: group.membership, ..Group::new(group.members().count(), state) };
        self.elect_soon(0);
        true
    }

    /// The leader sends its newest change to the host agents that it may.
    pub(crate) fn send_history(&mut self, g: usize, r: usize) {
        let Some(rewinds) = &mut self.rewinds else { return };
        let state = &self.groups[g].state;
        let Some(mark) = state.history_mark().filter(|_| !state.is_rewound(&self.cluster.id))
        else {
            return;
        };
        for (agent, host) in self.agents.iter().zip(&mut rewinds.hosts) {
            let is_connected =
                agent.session.as_ref().is_some_and(|it| (it.group, it.replica) == (g, r));
            if is_connected && mark.supersedes(host.mark.as_ref()) {
                let changes = if g == 0 { rewinds.changes } else { 0 };
                *host = HostHistory { mark: Some(mark.clone()), changes };
            }
        }
    }

    /// Nothing is stopped once a witness has said hello, and nothing else looks like a snapshot.
    pub(crate) fn check_history(&mut self, g: usize, cmd: &Cmd, response: &Response) {
        let speaker =
            if let Cmd::Register(hello) = cmd { self.host_index(&hello.host) } else { None };
        let has_copies = self.has_coordinator_copies();
        let Some(rewinds) = self.rewinds.as_mut().filter(|_| g == 0) else { return };

        let is_change = matches!(cmd, Cmd::Start(_) | Cmd::Control(_) | Cmd::AllocateToken { .. })
            && !matches!(response, Response::Refused { .. } | Response::Ignored { .. });
        rewinds.changes += u64::from(is_change);
        rewinds.is_known |= matches!(response, Response::Registered { .. })
            && speaker.is_some_and(|h| rewinds.witnesses.contains(&h));

        let lets_stop = matches!(
            (cmd, response),
            (Cmd::Grant { .. }, Response::Done) | (_, Response::Permit { allowed: true, .. })
        );
        self.truth.expect("S8", !(lets_stop && rewinds.is_known), || {
            "coordinators that went back in time let a host be stopped".to_owned()
        });
        let is_held = self.groups[0].state.is_rewound(&self.cluster.id);
        self.truth.expect("S8", !is_held || has_copies, || {
            "coordinators that were never copied count as an older copy".to_owned()
        });
    }

    /// The operator types the printed `force-recover`.
    pub(crate) fn recover_rewound(&mut self) {
        if self.groups[0].state.is_rewound(&self.cluster.id) {
            self.restore(self.groups[0].state.clone());
            self.tally.record("remedy: an older copy is recovered");
        }
    }
}
