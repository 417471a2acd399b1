//! What operators repair after the faults: hosts that are dead, stopped or have a stale ledger, and a group that was
//! cloned.

use grayfin_agent_core::host_sequence::Phase;
use grayfin_coordinator_core::{
    Response,
    advice::{lost_state, operator_actions},
    state::{LockStage, commands::ControlAction},
};
use grayfin_types::{Code, HostId, RolloutId, Token, host_sequence::SequenceState, step::Step};

use crate::{agent::LedgerTrust, cluster::InstalledSoftware, site::Startability, world::World};

impl World {
    /// People start what they stopped, attest what is dead, readmit what has a stale ledger.
    pub(crate) fn repair_hosts(&mut self) {
        for h in 0..self.agents.len() {
            let id = self.agents[h].id.clone();
            if self.cluster.hosts[h].dead {
                self.attest(h, &id);
                continue;
            }
            let stale_ledger =
                self.groups[0].state.hosts.get(&id).is_some_and(|e| e.stale_ledger.is_some());
            if stale_ledger || self.has_unknown_lock(h) {
                self.readmit(h);
                continue;
            }
            self.remove_forgotten_interlock(h);
            self.stop_unexpected_nodes(h);
            self.start_forgotten_nodes(h);
            let free = self.lock(h).is_none() && self.truth.hosts[h].disturbed.is_none();
            // Mostly a left-down host is left to the next rollout.
            let waits = self.truth.hosts[h].left_down.is_some() && self.dice.percent(95);
            if free && !waits && !self.cluster.all_up(h) && self.cluster.hosts[h].on {
                for node in self.cluster.nodes_of(h).collect::<Vec<_>>() {
                    self.cluster.start(node, self.now_ms + 50);
                }
                self.tally.record("nodes started by people");
            }
            let broken = self.groups[0].state.broken.iter().find(|b| b.host == id && !b.settled);
            if let Some(rollout) = broken.map(|b| b.rollout.clone())
                && self.dice.percent(30)
            {
                let run = self.groups[0].state.rollouts.get(&rollout).and_then(|it| it.host(&id));
                let rewritten = matches!(
                    run.and_then(|run| run.sequence()),
                    Some(SequenceState::Failed {
                        code: Code::UndoImpossible,
                        first_start: false,
                        ..
                    })
                );
                let act = if rewritten { ControlAction::Retry } else { ControlAction::Abort };
                if self.control(&rollout, act) == Some(Response::Done) {
                    self.tally.record("remedy: a broken lock is ended");
                }
            }
        }
        if self.groups[0].state.active_rollout(&self.cluster.id).is_none() {
            self.restore_memory();
            self.cluster.lost_rows = 0;
        }
    }

    /// An old copy of a ledger, unnoticed because it has grown as long as the lost one, does not know of
    /// the interlock or of what was replaced. The failed step says so, and a person puts the host in order.
    fn remove_forgotten_interlock(&mut self, h: usize) {
        let forgot = self.lock(h).is_some_and(|lock| {
            matches!(lock.phase, Phase::Ended(SequenceState::Failed { .. }))
                && !lock.has_begun(Step::Backup)
        });
        let host = &mut self.cluster.hosts[h];
        if forgot && host.interlock {
            host.interlock = false;
            match host.tree {
                InstalledSoftware::Half => host.tree = InstalledSoftware::Old,
                // Whoever opens it sees which software it is that starts then.
                InstalledSoftware::New => {
                    self.truth.hosts[h].first_start.get_or_insert(Token(0));
                }
                InstalledSoftware::Old => {}
            }
            self.tally.record("interlock that an old ledger forgot removed by a person");
        }
    }

    /// Somebody started nodes while their software was being replaced: the failed step names them, and a
    /// person stops them again.
    fn stop_unexpected_nodes(&mut self, h: usize) {
        let appeared = self.lock(h).is_some_and(|lock| {
            matches!(&lock.phase, Phase::Ended(SequenceState::Failed { message, .. })
                if message.contains("processes run while none may"))
        });
        if appeared {
            for node in self.cluster.nodes_of(h).collect::<Vec<_>>() {
                self.cluster.mark_exited(node, self.now_ms);
            }
            self.tally.record("nodes that appeared stopped by people");
        }
    }

    /// An old ledger and coordinators that were put back know nothing of a host that is down: the next
    /// plan names its nodes, and a person starts them.
    fn start_forgotten_nodes(&mut self, h: usize) {
        let state = &self.groups[0].state;
        let forgotten = self.truth.hosts[h].disturbed.is_some()
            && self.lock(h).is_none()
            && state.active_rollout(&self.cluster.id).is_none()
            && !state.locks.contains_key(&self.cluster.id)
            && !state.broken.iter().any(|broken| broken.cluster == self.cluster.id);
        if !forgotten {
            return;
        }
        if self.cluster.all_up(h) {
            self.truth.hosts[h].disturbed = None;
            return;
        }
        let host = &mut self.cluster.hosts[h];
        host.interlock = false;
        host.units_on = host.units_before;
        if host.tree == InstalledSoftware::Half {
            host.tree =
                if host.rewritten { InstalledSoftware::New } else { InstalledSoftware::Old };
        }
        if host.tree == InstalledSoftware::New {
            self.truth.hosts[h].first_start.get_or_insert(Token(0));
        }
        for node in self.cluster.nodes_of(h).collect::<Vec<_>>() {
            self.cluster.start(node, self.now_ms + 50);
        }
        self.tally.record("host that nobody remembered started by people");
    }

    /// Tells whether a lock is open at a host that the coordinators, whose state was restored, know
    /// nothing of: nobody can close it any more.
    fn has_unknown_lock(&self, h: usize) -> bool {
        let state = &self.groups[0].state;
        let Some(token) = self.agents[h].state.open_token() else { return false };
        let held = state.locks.values().any(|lock| lock.token == token);
        let broken = state.broken.iter().any(|broken| broken.token == token);
        let known = held
            || broken
            || state.rollouts.values().any(|r| {
                !r.state.is_final()
                    && r.host(&self.agents[h].id).is_some_and(|run| run.token == Some(token))
            });
        !known && self.agents[h].session.is_some()
    }

    fn attest(&mut self, h: usize, id: &HostId) {
        let known = self.groups[0].state.hosts.get(id);
        if known.is_none_or(|e| e.declared_dead.is_some()) {
            return;
        }
        let Some(rollout) = self.any_rollout() else { return };
        let lock = self.groups[0].state.locks.get(&self.cluster.id);
        let held =
            lock.filter(|x| &x.host == id && x.stage != LockStage::Acquiring).map(|x| x.token);
        if let Some(token) = held {
            if self.control(&rollout, ControlAction::BreakLock { token }) == Some(Response::Done) {
                self.tally.record("lock of a dead host broken");
            }
            return;
        }
        let Some(token) = operator_actions::known_tokens(&self.groups[0].state, id).last().copied()
        else {
            return;
        };
        let action = ControlAction::AttestPoweredOff {
            host: id.clone(),
            token,
            nodes: std::collections::BTreeMap::new(),
        };
        if self.control(&rollout, action) == Some(Response::Done) {
            self.tally.record("dead host attested");
            self.operator.gone.push(h);
            self.truth.hosts[h].left_down = None;
            self.truth.hosts[h].disturbed = None;
        }
    }

    /// A person brings the host up and readmits it; Grayfin looks whether that is proven (S8).
    fn readmit(&mut self, h: usize) {
        let id = self.agents[h].id.clone();
        let held = self.groups[0].state.locks.get(&self.cluster.id);
        let held = held.filter(|x| x.host == id && x.stage != LockStage::Acquiring);
        let wiped = self.truth.hosts[h].stale_ledger && self.agents[h].entries.len() < 4;
        // Now and then its machine is replaced, and nobody thinks of the lock before.
        let replaced = wiped && held.is_some_and(|held| held.token.0 % 3 == 0);
        if let Some(held) = held.filter(|_| !replaced) {
            let (token, rollout) = (held.token, held.rollout.clone());
            if self.control(&rollout, ControlAction::BreakLock { token }) == Some(Response::Done) {
                self.tally.record("lock of a host with a stale ledger broken");
            }
            return;
        }
        if self.agents[h].trust == LedgerTrust::Confirmed
            && self.lock(h).is_some_and(|lock| !matches!(lock.phase, Phase::Ended(_)))
        {
            // Its ledger is whole: the host agent finishes the host, or takes it back, by itself.
            self.tally.record("host under an unknown lock left alone until its agent is through");
            return;
        }
        let host = &mut self.cluster.hosts[h];
        host.interlock = false;
        host.units_on = host.units_before;
        host.helper_until = None;
        if host.tree == InstalledSoftware::Half {
            host.tree =
                if host.rewritten { InstalledSoftware::New } else { InstalledSoftware::Old };
        }
        if host.starts == Startability::OnlyNew && host.tree == InstalledSoftware::Old {
            host.tree = InstalledSoftware::New;
            self.tally.record("new version installed by hand where the old one cannot start");
        }
        if !self.cluster.all_up(h) {
            let down_since = self.truth.hosts[h].down_since_ms.unwrap_or(self.now_ms);
            if self.now_ms > down_since + 900 && self.chaos.side.percent(30) {
                self.tally.record("readmission asked for while nodes are down");
                self.readmit_proven(h);
            }
            for node in self.cluster.nodes_of(h).collect::<Vec<_>>() {
                // A person may start the new version: that it is proven is the point.
                if self.cluster.hosts[h].tree == InstalledSoftware::New {
                    self.truth.hosts[h].first_start.get_or_insert(Token(0));
                }
                self.cluster.start(node, self.now_ms + 20);
            }
            return;
        }
        if wiped && self.lock(h).is_none() && (replaced || self.dice.percent(30)) {
            if replaced {
                self.tally.record("held host enrolled anew");
            }
            self.register_anew(h);
            return;
        }
        self.readmit_proven(h);
    }

    /// What is about a host is told in any rollout: there may be none yet.
    fn any_rollout(&self) -> Option<RolloutId> {
        let newest =
            self.groups[0].state.newest_rollout(Some(&self.cluster.id)).map(|r| r.id.clone());
        newest.or_else(|| RolloutId::new("none").ok())
    }

    fn readmit_proven(&mut self, h: usize) {
        let id = self.agents[h].id.clone();
        let Some(r) = self.groups[0].leader else { return };
        let (group, now_ms) = (&self.groups[0], self.now_ms);
        let view = &group.replicas[r].view;
        let Ok(action) =
            lost_state::check_readmission(&group.state, view, &self.cluster.id, &id, now_ms)
        else {
            self.tally.record("readmission waits for proof");
            return;
        };
        let pending = group.state.hosts.get(&id).and_then(|e| e.readmission.as_ref());
        if pending.is_some_and(|pending| pending.readmit.act_id.starts_with("control"))
            && self.dice.percent(80)
        {
            // It was done: the host agent takes it in when it says hello.
            return;
        }
        let Some(rollout) = self.any_rollout() else { return };
        if self.control(&rollout, action) == Some(Response::Done) {
            self.log_trace(|_| format!("{id} is readmitted by the operator"));
            // As the coordinator does, so that it says hello again.
            self.end_session(h);
        }
    }

    /// An operator issues a new certificate to a host whose ledger is lost.
    fn register_anew(&mut self, h: usize) {
        self.kill_agent(h);
        self.agents[h].generation += 1;
        let known = self.groups[0].state.hosts.get(&self.agents[h].id);
        let sent =
            known.and_then(|e| e.outboxes.get(&self.cluster.id)).map_or(0, |sent| sent.last.0);
        let truth = &mut self.truth.hosts[h];
        (truth.stale_ledger, truth.disturbed, truth.left_down) = (false, None, None);
        // What only an undeclared clone had given, nobody alive knows of.
        truth.orders.retain(|(_, number)| *number <= sent);
        self.log_trace(|w| format!("{} is enrolled anew", w.agents[h].id));
        self.tally.record("host enrolled anew");
    }

    /// Host agents that refuse an older authority show that the group was cloned: its incarnation is
    /// raised by an operator's act (S2).
    pub(crate) fn repair_coordinators(&mut self) {
        self.recover_rewound();
        if self.operator.refused == 0 {
            self.operator.refusals = 0;
            return;
        }
        self.operator.refused = 0;
        self.operator.refusals += 1;
        if self.operator.refusals >= 3 {
            self.operator.refusals = 0;
            let state = self.groups[0].state.clone();
            self.restore(state);
            self.tally.record("remedy: incarnation raised");
        }
    }
}
