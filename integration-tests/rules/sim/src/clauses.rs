//! More rules as predicates over the ground truth: one for each clause that has its own mutation.

use grayfin_agent_core::{EntryBody, SequenceRun};
use grayfin_coordinator_core::{
    Cmd, Response,
    state::{CanaryPhase, LockStage},
};
use grayfin_types::{
    Code, HostId, RolloutId, cluster::ClusterFacts, host_sequence::SequenceState, ids::NodeRole,
    rollout::RolloutState, step::Step,
};

use crate::{
    check::SEEN_MS, cluster::InstalledSoftware, facts::ProbeFault, operator::policy,
    site::Startability, world::World,
};

/// Gates that no operator can set aside (S9).
const NEVER_SET_ASIDE: [&str; 9] = [
    "lost-rows",
    "agents-connected",
    "holds-closed",
    "facts-fresh",
    "nodes-claimed",
    "leader-clear",
    "controller-quorum",
    "raft-groups",
    "replica-elsewhere",
];

/// The observer is chosen anew at the next tick after a grant; its last look may be on its way.
const OBSERVER_MS: u64 = 500;

/// Between the executor's last look at an undone host and the entry that says so.
const UNDONE_SEEN_MS: u64 = 50;

impl World {
    /// S1, S7, S11, S13: what else must be true when a host is granted.
    pub(crate) fn check_grant_clauses(&mut self, g: usize, rollout: &RolloutId, host: &HostId) {
        let Some(h) = self.host_index(host) else { return };
        let now_ms = self.now_ms;
        let stray = self.chaos.unclaimed_since(now_ms).filter(|(node, since)| {
            self.cluster.nodes[*node].up
                && now_ms.saturating_sub((*since).max(self.cluster.nodes[*node].since_ms)) > SEEN_MS
        });
        self.truth.expect("S1", stray.is_none(), || {
            format!("`{host}` is granted and nobody has claimed node {stray:?} for long")
        });
        let excused = self.is_excused(h) || self.is_repair(g, h);
        let bad_for = self.truth.bad_since_ms.map_or(0, |since| now_ms.saturating_sub(since));
        // A look may be as old as facts may be, and was on its way for up to 300 ms before that.
        let seen_ms = policy().fact_age_max_ms + 400;
        self.truth.expect("S7", excused || bad_for <= seen_ms, || {
            format!("`{host}` is granted and the cluster has not been whole for {bad_for} ms")
        });
        let has_controller = self
            .cluster
            .nodes_of(h)
            .any(|n| self.cluster.nodes[n].spec.role == NodeRole::Controller);
        if !(has_controller && self.is_repair(g, h)) {
            self.check_leader_agreement(h);
        }
        let Some(run) = self.groups[g].state.rollouts.get(rollout) else { return };
        let writer = run.canary.phase.host().cloned();
        let writes = matches!(run.canary.phase, CanaryPhase::Writing { .. });
        let sound = run.canary.phase == CanaryPhase::Off || writes && writer.as_ref() != Some(host);
        let lost = self
            .cluster
            .unrecreated_object(h)
            .filter(|name| !run.plan.accepted_losses.contains(name));
        let lost = lost.filter(|_| run.plan.turn.is_none());
        self.truth.expect("S11", sound, || {
            format!("`{host}` is granted and the canary writes on {writer:?}")
        });
        self.truth.expect("S13", lost.is_none(), || {
            format!("`{host}` is granted, and nobody accepted that {lost:?} vanishes")
        });
        let loses_rows = self.has_unaccepted_rows(g, rollout, h);
        self.truth.expect("S13", !loses_rows, || {
            format!("`{host}` is granted, and nobody accepted the loss of its rows")
        });
    }

    /// Tells whether nobody waits until all is well before this host: one is switched off for good, or this one is
    /// refused by the new ones, and an operator has it upgraded as it is.
    fn is_excused(&self, h: usize) -> bool {
        let host = &self.cluster.hosts[h];
        let refused = host.starts == Startability::OnlyNew && host.tree == InstalledSoftware::Old;
        refused || self.cluster.hosts.iter().any(|host| host.dead)
    }

    /// S4, S7: every controller has named the same leader not long ago.
    fn check_leader_agreement(&mut self, h: usize) {
        if self.is_excused(h) {
            return;
        }
        let age = self.now_ms.saturating_sub(self.truth.agreed_ms);
        self.truth.expect("S7", age <= policy().fact_age_max_ms + 50, || {
            format!("host {h}: no look saw the controllers agree for {age} ms")
        });
    }

    /// S11: before a host counts as done, every acknowledged row was read back, or is known to be lost.
    pub(crate) fn check_rows_read(&mut self, g: usize) {
        let Some(run) = self.groups[g].state.active_rollout(&self.cluster.id) else { return };
        let wrote: Vec<usize> =
            run.canary.wrote.iter().filter_map(|host| self.host_index(host)).collect();
        for h in wrote {
            let read = self.agents[h].writer.read;
            self.truth.expect("S11", read.is_none_or(|(read, all)| read >= all), || {
                format!("a host is closed, and of host {h}'s rows were read: {read:?}")
            });
        }
    }

    /// Commitment and S9: what an operator's request must not do.
    pub(crate) fn check_control(&mut self, g: usize, cmd: &Cmd, answer: &Response) {
        match (cmd, answer) {
            (Cmd::Permit(decided), Response::Permit { allowed, .. }) => {
                let state = self.groups[g].state.rollouts.get(&decided.rollout).map(|r| r.state);
                let stopped = state == Some(RolloutState::Paused)
                    && decided
                        .reasons
                        .iter()
                        .any(|r| r.code == Code::NoPermit && r.evidence.contains("paused"));
                self.truth.expect("Commitment", !stopped, || {
                    "a pause takes the permit away from a held host".to_owned()
                });
                if *allowed {
                    self.check_observer(g, &decided.host);
                    let age = self.now_ms.saturating_sub(self.truth.clear_ms);
                    self.truth.expect("S9", age <= policy().fact_age_max_ms + 50, || {
                        format!("a permit, and no clear look for {age} ms")
                    });
                }
            }
            (Cmd::Start(start), Response::Started { .. }) => {
                let wrong = start
                    .plan
                    .overrides
                    .iter()
                    .find(|o| NEVER_SET_ASIDE.contains(&o.gate.as_str()));
                self.truth.expect("S9", wrong.is_none(), || format!("{wrong:?} is set aside"));
            }
            _ => {}
        }
    }

    /// Commitment: an operator's request reverses nothing after the first start.
    pub(crate) fn check_no_late_reversal(&mut self, before: Option<&SequenceRun>, step: Step) {
        let late = before.is_some_and(|lock| lock.first_start);
        self.truth.expect("Commitment", !late, || {
            format!("`{step}` is given up for an operator's wish after the first start")
        });
    }

    pub(crate) fn check_sequence_end(&mut self, h: usize, state: &SequenceState) {
        if matches!(state, SequenceState::Undone { .. }) {
            self.check_undone(h);
        }
        if *state == SequenceState::Up && self.is_window_closed(0) {
            self.tally.record("host brought up after its window had closed");
        }
        self.tally.record(match state {
            SequenceState::Up => "sequence ended up",
            SequenceState::Refused { .. } => "sequence refused",
            SequenceState::Failed { first_start: true, .. } => "sequence failed after first start",
            SequenceState::Failed { .. } => "sequence failed before first start",
            SequenceState::Undone { .. } => "sequence undone",
            SequenceState::Lent => "host lent",
            SequenceState::Running { .. } | SequenceState::Closed => "sequence ended oddly",
        });
    }

    /// S4: a host whose rollback is reported complete has every node up, and none is stopping.
    pub(crate) fn check_undone(&mut self, h: usize) {
        let named = |nodes: Vec<usize>| self.aliases(&nodes);
        let ending = named(
            self.cluster.nodes_of(h).filter(|n| self.cluster.nodes[*n].is_stopping()).collect(),
        );
        // Somebody may have stopped one since the executor looked, which may have been in an earlier life.
        let down_ms = self.truth.hosts[h].down_since_ms.map_or(0, |since| self.now_ms - since);
        let another_life = self.now_ms - self.agents[h].began_ms < UNDONE_SEEN_MS;
        let down = down_ms > UNDONE_SEEN_MS && !self.has_thawed(h) && !another_life;
        self.truth.expect("S4", ending.is_empty(), || {
            format!("host {h} counts as brought back while {ending:?} are on their way down")
        });
        self.truth.expect("S4", !down, || {
            format!("host {h} counts as brought back and has not been up for {down_ms} ms")
        });
    }

    /// S9: the observer of the cluster is not on the held host.
    fn check_observer(&mut self, g: usize, host: &HostId) {
        let group = &self.groups[g];
        let held = group.state.locks.get(&self.cluster.id);
        let granted = held.filter(|x| x.stage != LockStage::Acquiring).and_then(|x| x.granted_ms);
        let Some(granted_ms) = granted.map(|ms| ms.saturating_sub(1_700_000_000_000)) else {
            return;
        };
        let Some(view) = group.leader.map(|r| &group.replicas[r].view) else { return };
        let seen = view.clusters.get(&self.cluster.id);
        let from = seen.and_then(|c| c.observer.as_ref()).map(|o| o.host.clone());
        let long = self.now_ms > granted_ms + OBSERVER_MS;
        self.truth.expect("S9", !long || from.as_ref() != Some(host), || {
            format!("a permit for `{host}` on what `{host}` itself saw of the cluster")
        });
    }

    /// S9: no node goes down after a probe that saw nothing.
    pub(crate) fn check_facts_known(&mut self, h: usize) {
        let blur = self.probe_fault_of(h);
        let blind =
            matches!(blur, ProbeFault::NoLeader | ProbeFault::NoChunks | ProbeFault::NoAnswers);
        self.truth.expect("S9", !blind, || format!("host {h} goes down, its looks are {blur:?}"));
    }

    /// S2: an incarnation is raised by an operator's act; a newer term turns no sequence round.
    pub(crate) fn check_authority(
        &mut self,
        h: usize,
        before: Option<&SequenceRun>,
        body: &EntryBody,
    ) {
        let by = match body {
            EntryBody::EpochAdvanced { authority }
            | EntryBody::Welcomed { authority, .. }
            | EntryBody::Promised { authority, .. }
            | EntryBody::Readmitted { authority, .. } => authority,
            EntryBody::Ordered { order, .. } => &order.authority,
            EntryBody::Created { .. }
            | EntryBody::Staging { .. }
            | EntryBody::CanaryAnswered { .. }
            | EntryBody::Temporary { .. }
            | EntryBody::Effect { .. }
            | EntryBody::Sequence { .. } => return,
        };
        // A ledger that is empty knows nobody, and believes whom it meets first.
        let (met, _) = self.truth.hosts[h].authority;
        let (asked, raised) = (by.incarnation.0, self.truth.raised.max(1).max(met));
        self.truth.expect("S2", asked <= raised || met == 0, || {
            format!("incarnation {asked} is obeyed, operators raised it to {raised}")
        });
        let now = self.lock(h).map(|lock| (lock.token, lock.wanted, lock.phase.clone()));
        let was = before.map(|lock| (lock.token, lock.wanted, lock.phase.clone()));
        let greeted = matches!(body, EntryBody::EpochAdvanced { .. } | EntryBody::Welcomed { .. });
        self.truth.expect("S2", !greeted || now == was, || {
            format!("a newer authority changed a sequence from {was:?} to {now:?}")
        });
    }

    /// S2: nobody listens to coordinators from before a change of their group that it knows of.
    pub(crate) fn check_membership(&mut self, h: usize, asked: (u64, u64)) {
        let known = self.truth.hosts[h].membership;
        self.truth.hosts[h].membership = known.max(asked);
        self.truth.expect("S2", asked >= known, || {
            format!(
                "host {h} listens to (incarnation, membership) {asked:?} and has seen {known:?}"
            )
        });
    }

    /// Records the result of a probe that reached a leading coordinator.
    pub(crate) fn record_seen_facts(&mut self, facts: &ClusterFacts) {
        let Some(leader) = facts.leader.known() else { return };
        let all = self.cluster.controllers().count();
        let votes = facts.leader_votes.iter().filter(|(_, named)| named == leader).count();
        if facts.chunks.known().is_some() && votes * 2 > all {
            self.truth.clear_ms = self.now_ms;
        }
        if votes == all {
            self.truth.agreed_ms = self.now_ms;
        }
    }

    /// S4: with every node of the host gone, what must stay alive does.
    pub(crate) fn check_quorum(&mut self, h: usize) {
        let cluster = &self.cluster;
        let all = cluster.controllers().count();
        let own = cluster.controllers().any(|n| cluster.nodes[n].host == h);
        let stay = cluster
            .controllers()
            .filter(|n| cluster.nodes[*n].up && cluster.nodes[*n].host != h)
            .count();
        let at_risk: Vec<_> = cluster
            .chunks
            .iter()
            .filter(|c| !cluster.is_readable(c, Some(h)))
            .map(|c| c.id.clone())
            .collect();
        self.truth.expect("S4", !own || stay * 2 > all, || {
            format!("{stay} of {all} controllers stay while host {h} goes down")
        });
        self.truth.expect("S4", at_risk.is_empty(), || {
            format!("{at_risk:?} have no current replica elsewhere while host {h} goes down")
        });
        let elsewhere =
            |n: &&crate::cluster::Node| n.up && n.host != h && n.spec.role == NodeRole::DataNode;
        let data = cluster.nodes.iter().filter(elsewhere).count();
        self.truth.expect("S4", data >= cluster.factor as usize, || {
            format!("{data} data nodes stay for new partitions while host {h} goes down")
        });
        let group = cluster.raft_group();
        let own = group.iter().any(|n| cluster.nodes[*n].host == h);
        let stay =
            group.iter().filter(|n| cluster.nodes[**n].up && cluster.nodes[**n].host != h).count();
        let all = group.len();
        self.truth.expect("S4", !own || stay * 2 > all, || {
            format!("{stay} of {all} members of a Raft group stay while host {h} goes down")
        });
    }

    /// S10, at the end: everything is as the site had it. What only a lost ledger, or a dead host's, and
    /// coordinators knew that were put back is known to nobody.
    pub(crate) fn check_restored(&mut self) {
        let changed = self.changed_controllers();
        let lost = ["ledger wiped", "ledger put back to an older copy"];
        let double = "ledger put back with the coordinators";
        let lost = lost.into_iter().chain([double]).any(|what| self.tally.count(what) > 0)
            || self.cluster.hosts.iter().any(|host| host.dead);
        if !changed.is_empty() && lost && self.has_coordinator_copies() {
            self.tally.record("temporary settings that nobody alive knows of");
            return;
        }
        self.truth.expect("S10", changed.is_empty(), || {
            format!("all is done, and {changed:?} are still changed")
        });
    }
}
