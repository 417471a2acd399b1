//! The coordinators' own group: some join, some are taken out, and some come back with what they knew.
//!
//! As the coordinator does it (`coordinator/src/coordinators/mod.rs`): a change is a command first and
//! the engine's business then; only the one that leads makes it, never takes itself out, and never takes
//! the majority away. Whoever is out is told so when it asks, and ends. It can still lead alone: a copy
//! of some directories from before the group changed is a majority in its own eyes. Host agents that have
//! seen a newer membership do not listen to it (`fence::check_welcome`); for the others there are promises.

use grayfin_coordinator_core::{
    Cmd, Response, State,
    state::{GroupAction, joining::GroupChangeRequest},
};

use crate::{
    group::{Group, Replica},
    message::SimEvent,
    world::World,
};

/// More coordinators than this are no use to anybody.
const COORDINATORS_MAX: usize = 5;

/// The coordinators' state before the group changed, as a copy of their directories holds it.
#[derive(Debug, Clone)]
pub struct PreChangeState {
    state: State,
    membership: u64,
    /// How many voted then.
    voters: usize,
}

impl World {
    /// Draws whether, and when, the group changes.
    pub(crate) fn plan_members(&mut self) {
        if self.chaos.as_before || !self.chaos.members.percent(25) {
            return;
        }
        for _ in 0..self.chaos.members.between(2, 5) {
            let at = self.chaos.members.between(300, self.chaos.until_ms);
            self.schedule(at, SimEvent::Members);
        }
    }

    /// The group changes, or somebody from before a change comes back.
    pub(crate) fn change_members(&mut self) {
        if self.chaos.over {
            return;
        }
        let back = self.chaos.before.is_some() && self.chaos.members.percent(40);
        match self.groups[0].members().count() {
            _ if back => self.old_coordinators_return(),
            2.. if self.chaos.members.percent(50) => self.coordinator_leaves(),
            count if count < COORDINATORS_MAX => self.coordinator_joins(),
            _ => self.coordinator_leaves(),
        }
    }

    fn request_group_change(&mut self, what: GroupAction, r: usize) -> bool {
        let group = &self.groups[0];
        let before = PreChangeState {
            state: group.state.clone(),
            membership: group.membership,
            voters: group.members().count(),
        };
        let request = GroupChangeRequest {
            request_id: format!("members-{}-{}", self.cluster.id, self.now_ms),
            what,
            id: r as u64,
            address: String::new(),
            certificate: String::new(),
            holder: String::new(),
            reason: "because".to_owned(),
            by: "ann".to_owned(),
        };
        let done = self.propose(0, Cmd::Coordinators(request)) == Some(Response::Done);
        // Who leads may die between the command and the engine's change: then nothing has changed yet.
        if !done || self.groups[0].leader.is_none() || !self.groups[0].has_majority() {
            return false;
        }
        self.chaos.before.get_or_insert(before);
        self.groups[0].membership += 1;
        true
    }

    fn coordinator_joins(&mut self) {
        let r = self.groups[0].replicas.len();
        if self.request_group_change(GroupAction::Add, r) {
            self.groups[0].replicas.push(Replica { up: true, ..Replica::default() });
            self.log_trace(|_| format!("coordinator 0.{r} joins"));
            self.tally.record("coordinator joined the group");
        }
    }

    fn coordinator_leaves(&mut self) {
        let group = &self.groups[0];
        let others: Vec<usize> = group.members().filter(|r| Some(*r) != group.leader).collect();
        if others.is_empty() {
            return;
        }
        let r = others[self.chaos.members.index(others.len())];
        let stay = || self.groups[0].members().filter(|other| *other != r);
        let alive = stay().filter(|other| self.groups[0].replicas[*other].up).count();
        if alive * 2 <= stay().count() || !self.request_group_change(GroupAction::Remove, r) {
            return;
        }
        let one = &mut self.groups[0].replicas[r];
        one.out = true;
        // One that led before and does not know better continues until it asks.
        one.up &= one.stale.is_some();
        self.log_trace(|_| format!("coordinator 0.{r} is taken out"));
        self.tally.record("coordinator taken out of the group");
    }

    /// Starts old directories of a majority of the coordinators again. They do not know of the change of their
    /// group, and elect a leader.
    fn old_coordinators_return(&mut self) {
        if self.groups.len() > 1 {
            return;
        }
        let Some(before) = self.chaos.before.clone() else { return };
        self.log_trace(|_| "FAULT coordinators from before the group changed come back".to_owned());
        self.tally.record("coordinators from before a change of the group came back");
        let voters = before.voters / 2 + 1;
        let membership = before.membership;
        self.groups.push(Group { membership, ..Group::new(voters, before.state) });
        self.elect_soon(1);
        let after = self.chaos.members.between(500, 4_000);
        self.schedule(after, SimEvent::CloneEnds);
    }
}
