//! Copies of the coordinators: restored backups, and undeclared clones.

use grayfin_coordinator_core::{Cmd, State, restore, state::GroupAction};
use grayfin_types::{Incarnation, lost_state::RecoveryAct};

use crate::{
    group::{Group, hasher},
    message::SimEvent,
    session,
    world::World,
};

impl World {
    /// The coordinators' state is put back from a backup, by an operator who says so.
    pub(crate) fn fault_restored(&mut self) {
        let Some((state, _)) = self.chaos.backup.take() else {
            self.chaos.backup = Some(self.groups[0].disk_snapshot());
            let after = self.dice.between(200, 4_000);
            self.schedule(after, SimEvent::Fault);
            return;
        };
        self.log_trace(|_| "FAULT coordinators restored from a backup".to_owned());
        self.tally.record("coordinators restored from a backup");
        self.fault_double(&state);
        self.restore(state);
    }

    /// Puts a state in the place of the group's and raises the incarnation (S2).
    pub(crate) fn restore(&mut self, state: State) {
        let highest = self.groups.iter().map(|g| g.state.incarnation.0).max().unwrap_or(0);
        for r in 0..self.groups[0].replicas.len() {
            self.end_sessions_of(0, r);
        }
        let coordinators = self.groups[0].members().count();
        let recovery_act = RecoveryAct {
            group: state.group.clone(),
            from: state.incarnation,
            to: Incarnation(highest + 1),
            command: GroupAction::Restore.to_string(),
            reason: "because".to_owned(),
            at_ms: self.now_ms,
        };
        self.groups[0] = Group::new(coordinators, state);
        self.truth.raised = highest + 1;
        if let Some(rewinds) = &mut self.rewinds {
            rewinds.accept_loss();
        }
        let state = &mut self.groups[0].state;
        state.coordinators.recovery_act = Some(session::sign(&recovery_act));
        restore(state, recovery_act.to, "the state was put back", self.now_ms, &hasher);
        self.elect_soon(0);
    }

    /// A copy of the coordinators' machine is started beside it, and nobody says so.
    pub(crate) fn fault_clone(&mut self) {
        if self.groups.len() > 1 {
            return;
        }
        let (state, membership) = match self.chaos.backup.take() {
            Some(copy) if self.dice.percent(50) => copy,
            Some(_) | None => self.groups[0].disk_snapshot(),
        };
        if state.group.is_empty() {
            return;
        }
        self.log_trace(|_| "FAULT a clone of the coordinators begins".to_owned());
        self.tally.record("coordinators cloned");
        self.fault_double(&state);
        let group = state.group.clone();
        let next = Incarnation(state.incarnation.0 + 1);
        self.groups.push(Group { membership, ..Group::new(1, state) });
        if self.chaos.side.percent(25) {
            // Somebody raised the incarnation without an operator's signature.
            self.tally.record("clone with an incarnation that nobody signed");
            self.commit(1, Cmd::Bootstrap { group, incarnation: next });
        }
        self.elect_soon(1);
        let after = self.dice.between(500, 4_000);
        self.schedule(after, SimEvent::CloneEnds);
    }

    pub(crate) fn end_clone(&mut self) {
        if self.groups.len() > 1 && self.groups[1].alive {
            self.log_trace(|_| "the clone ends".to_owned());
            for r in 0..self.groups[1].replicas.len() {
                self.end_sessions_of(1, r);
            }
            self.groups[1].alive = false;
            self.groups[1].leader = None;
        }
    }
}
