//! Hosts that do not come up: in these seeds the operator leaves them down, and repairs them with the next rollout.

use std::ops::Range;

use grayfin_agent_core::host_sequence::ActionOutcome;
use grayfin_coordinator_core::{
    Response,
    advice::operator_actions::{RolloutAction, possible_actions},
    state::commands::ControlAction,
};
use grayfin_types::{Token, ids::NodeRole, plan::PlanRequest, rollout::HostPhase};

use crate::{cluster::InstalledSoftware, restarts::RESTARTS, world::World};

/// See [`crate::run::seed_ranges`].
pub const REPAIRS: Range<u64> = 8_000_000_000_000..RESTARTS.start;

/// The locks under which a data node dies after each start: the first ones that come so far.
#[derive(Debug)]
pub(crate) struct BadStarts {
    count: usize,
    locks: Vec<Token>,
    /// The operator isolates failed hosts.
    isolates: bool,
}

impl BadStarts {
    pub(crate) fn from_seed(seed: u64) -> Option<Self> {
        REPAIRS.contains(&seed).then(|| Self {
            count: if seed.is_multiple_of(2) { 1 } else { 2 },
            locks: Vec::new(),
            isolates: seed.is_multiple_of(3),
        })
    }
}

impl World {
    pub(crate) fn crash_bad_start(&mut self, h: usize) {
        let (Some(token), Some(bad)) = (self.agents[h].state.open_token(), &mut self.bad_starts)
        else {
            return;
        };
        if bad.locks.len() < bad.count && !bad.locks.contains(&token) {
            bad.locks.push(token);
        }
        let node = self
            .cluster
            .nodes_of(h)
            .find(|n| self.cluster.nodes[*n].spec.role == NodeRole::DataNode);
        // A lock that the coordinators have forgotten needs a repair by hand.
        let is_known = self.groups[0].state.knows_lock(&self.agents[h].id, token);
        if let Some(node) = node.filter(|_| is_known && bad.locks.contains(&token)) {
            self.cluster.mark_exited(node, self.now_ms);
        }
    }

    /// Somebody starts the dead data node of a host that was left down: it runs, and the host has
    /// still failed.
    fn revive_failed_node(&mut self) {
        let is_idle = self.groups[0].state.active_rollout(&self.cluster.id).is_none();
        let left_down = (0..self.agents.len()).find(|h| {
            let host = &self.cluster.hosts[*h];
            self.truth.hosts[*h].left_down.is_some() && host.on && host.inherited_units.is_none()
        });
        let isolates = self.bad_starts.as_ref().is_some_and(|it| it.isolates);
        if let Some(h) = left_down.filter(|_| is_idle && isolates) {
            for node in self.cluster.nodes_of(h).collect::<Vec<_>>() {
                self.cluster.start(node, self.now_ms + 20);
            }
        }
    }

    /// Leaves a host down where that is offered. Now and then the operator acknowledges one, or skips its repair.
    pub(crate) fn operate_repairs(&mut self) {
        if self.bad_starts.is_none() {
            return;
        }
        self.skip_repair();
        self.revive_failed_node();
        let state = &self.groups[0].state;
        let offered = state
            .rollouts
            .values()
            .find(|it| possible_actions(state, it).contains(&RolloutAction::LeaveDown));
        let failed = state
            .failed_hosts(&self.cluster.id)
            .find(|it| it.left_down.is_some())
            .map(|it| it.failure.clone());
        if let Some(id) = offered.map(|it| it.id.clone()).filter(|_| self.dice.percent(60)) {
            self.control(&id, ControlAction::LeaveDown);
        } else if let Some(failure) = failed.filter(|_| self.dice.percent(3))
            && self.control(&failure.rollout, ControlAction::acknowledge(failure.host))
                == Some(Response::Done)
        {
            self.tally.record("left-down host acknowledged");
        }
    }

    /// In every third of these seeds, the operator now and then isolates a running data node of a
    /// failed host before it is repaired.
    pub(crate) fn isolation_request(&mut self) -> Option<PlanRequest> {
        self.bad_starts.as_ref().filter(|it| it.isolates && !self.chaos.over)?;
        let state = &self.groups[0].state;
        let host = state.failed_hosts(&self.cluster.id).next()?.failure.host.clone();
        let nodes = self.cluster.nodes_of(self.host_index(&host)?).map(|n| &self.cluster.nodes[n]);
        let running = nodes.filter(|node| node.up && node.spec.role == NodeRole::DataNode);
        let isolate = Vec::from_iter(running.map(|node| node.spec.alias.clone()));
        let request = PlanRequest::new(self.cluster.id.clone(), "");
        (!isolate.is_empty() && self.dice.percent(90)).then_some(PlanRequest {
            restart: Some(vec![host]),
            isolate,
            ..request
        })
    }

    /// Whether the host's lock may stop this node.
    pub(crate) fn is_affected(&self, h: usize, node: usize) -> bool {
        self.lock(h).is_none_or(|lock| {
            !lock.plan.kind().is_isolation()
                || lock.plan.isolated.contains(&self.cluster.nodes[node].spec.alias)
        })
    }

    pub(crate) fn is_isolating(&self, h: usize) -> bool {
        self.lock(h).is_some_and(|lock| lock.plan.kind().is_isolation())
    }

    fn skip_repair(&mut self) {
        let state = &self.groups[0].state;
        let host = state
            .failed_hosts(&self.cluster.id)
            .find(|it| it.left_down.is_some())
            .map(|it| it.failure.host.clone());
        let rollout = state.active_rollout(&self.cluster.id).map(|it| it.id.clone());
        if let Some(id) = rollout.filter(|_| host.is_some() && self.dice.percent(10)) {
            self.control(&id, ControlAction::Skip { host });
        }
    }

    pub(crate) fn release_host(&mut self, h: usize) {
        let units = self.captured_units(h);
        let is_isolation = self.is_isolating(h);
        let host = &mut self.cluster.hosts[h];
        let result = if host.interlock {
            Err("its executable is held".to_owned())
        } else if is_isolation {
            host.inherited_units = units;
            Ok(())
        } else {
            host.units_on = units.unwrap_or(host.units_on);
            Ok(())
        };
        self.agents[h].outcome = Some(ActionOutcome::Released(result));
        self.wake(h, 5);
    }

    pub(crate) fn check_left_down(&mut self, h: usize, token: Token) {
        let is_complete = self.cluster.hosts[h].tree != InstalledSoftware::Half;
        self.truth.expect("S3", is_complete, || {
            format!("token {token} is closed and the host is half-way")
        });
        if self.cluster.hosts[h].inherited_units.is_some() && !self.cluster.hosts[h].units_on {
            self.tally.record("failing node isolated");
        }
        let truth = &mut self.truth.hosts[h];
        truth.closed.insert(token);
        truth.disturbed = None;
        let is_repeated = truth.left_down.replace(token).is_some();
        self.tally.record(if is_repeated { "host left down again" } else { "host left down" });
    }

    /// Whether the host is locked for its repair: then it need not be up before.
    pub(crate) fn is_repair(&self, g: usize, h: usize) -> bool {
        let rollout = self.groups[g].state.active_rollout(&self.cluster.id);
        rollout.is_some_and(|it| {
            it.plan.failed_hosts.contains(&self.agents[h].id) && !it.plan.failed_nodes.is_empty()
        })
    }

    /// S7: a repair does not wait for the recorded nodes of the failed hosts that are still to come.
    pub(crate) fn is_healthy_for_repair(&self) -> bool {
        let state = &self.groups[0].state;
        let Some(rollout) = state.active_rollout(&self.cluster.id) else { return false };
        let locked = state.locks.get(&self.cluster.id).and_then(|it| self.host_index(&it.host));
        let Some(repaired) = locked.filter(|h| self.is_repair(0, *h)) else { return false };

        let is_done = |h: usize| {
            rollout.host(&self.agents[h].id).is_some_and(|run| run.phase() == HostPhase::Done)
        };
        self.cluster.is_healthy_without(|n| {
            let node = &self.cluster.nodes[n];
            let is_recorded = rollout.plan.failed_nodes.contains(&node.spec.alias);
            self.operator.gone.contains(&node.host)
                || is_recorded && node.host != repaired && !is_done(node.host)
        })
    }
}
