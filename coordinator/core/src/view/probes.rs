//! Which nodes are queried, and which are written through. That follows from Grayfin's duty, and
//! not from a rollout's phase.

use grayfin_types::{
    ClusterId, HostId, NodeAlias,
    cluster::up_nodes,
    host::ProcessState,
    ids::NodeRole,
    plan::{CANARY_RATE, CanarySpec, PlanRequest, ReadProbe},
    rollout::{CanaryStatus, HostPhase, RolloutState},
    rule::rule_enforced,
    serving::ACK_TIMEOUT_MS,
};

use crate::{
    state::{HostRun, Rollout, State},
    view::View,
};

impl State {
    /// The canary whose table is queried through a cluster's nodes.
    pub(crate) fn queried_canary(&self, cluster: &ClusterId) -> CanarySpec {
        let rollout = self.probing_rollout(cluster).or_else(|| self.latest_rollout(cluster));
        match rollout.filter(|it| it.plan.kind().controls_nodes()) {
            Some(rollout) => rollout.plan.canary.clone(),
            None => self.last_canary(cluster),
        }
    }

    /// A turn has no canary of its own. It queries the table that the last one has left, if any.
    fn last_canary(&self, cluster: &ClusterId) -> CanarySpec {
        let has_canary =
            |it: &&Rollout| it.cluster == *cluster && it.plan.canary != CanarySpec::Off;
        let last = self.rollouts.values().filter(has_canary).max_by_key(|it| it.started_ms);
        last.map_or(CanarySpec::New { rows_per_second: CANARY_RATE }, |it| it.plan.canary.clone())
    }

    /// The cluster's unfinished rollout, or else a turn on one of its machines.
    fn probing_rollout<'a>(&'a self, cluster: &'a ClusterId) -> Option<&'a Rollout> {
        self.active_rollout(cluster).or_else(|| self.colocated_turns(cluster).next())
    }
}

impl Rollout {
    /// The host whose nodes Grayfin or another tool is stopping or starting, in good time.
    pub(crate) fn host_at_work(&self) -> Option<&HostId> {
        let is_at_work =
            |run: &&HostRun| run.may_be_down() && matches!(run.phase(), HostPhase::Working { .. });
        self.current_host().filter(is_at_work).filter(|_| !self.is_overdue()).map(|run| &run.host)
    }

    /// Probes would load a cluster that lacks a host. A halt or a turn may take hours, though.
    pub(crate) fn do_probes_rest(&self) -> bool {
        self.host_at_work().is_some()
            && self.state != RolloutState::Halted
            && self.plan.kind().controls_nodes()
    }
}

impl View {
    /// Adds the read probe to the probes that are requested for a plan.
    pub fn request_reads(&mut self, state: &State, cluster: &ClusterId, request: &PlanRequest) {
        let Some(demand) = self.clusters.get_mut(cluster).and_then(|it| it.demand.as_mut()) else {
            return;
        };
        let is_turn = request.kind().is_turn();
        demand.canary = if is_turn { state.last_canary(cluster) } else { request.canary.clone() };
    }

    /// Returns the read probe that a cluster's observer is to run now.
    pub fn read_probe(&self, state: &State, cluster: &ClusterId) -> Option<ReadProbe> {
        let demand = self.clusters.get(cluster).and_then(|it| it.demand.as_ref());
        let rollout = match (state.probing_rollout(cluster), demand) {
            (Some(rollout), _) if !self.may_query(rollout) || rollout.do_probes_rest() => {
                return None;
            }
            (Some(rollout), _) => Some(rollout),
            (None, Some(demand)) if demand.canary != CanarySpec::Off => {
                return Some(ReadProbe { rollout: None, canary: demand.canary.clone() });
            }
            (None, _) if self.duties.contains_key(cluster) => state.latest_rollout(cluster),
            // As for a plan, the observer waits for the results. None is left of an earlier round.
            (None, _) if self.fleet.is_checking(cluster) => None,
            (None, _) => return None,
        };

        let rollout = rollout.map(|it| it.id.clone());
        let canary = state.queried_canary(cluster);
        (canary != CanarySpec::Off).then_some(ReadProbe { rollout, canary })
    }

    /// A rollout's first writer may drop the canary's table, and create it anew. No query may meet
    /// that. A repair keeps the table, and a rollout that has halted is on duty without a writer.
    pub(crate) fn may_query(&self, rollout: &Rollout) -> bool {
        let is_on_duty_without_writer = rollout.state == RolloutState::Halted
            || (rollout.halt.at_ms.is_some() && rollout.canary.epoch == 0);
        let has_table = self.has_canary_rows(rollout)
            || rollout.has_begun()
            || rollout.is_repairing()
            || rollout.plan.kind().is_turn()
            || is_on_duty_without_writer;
        has_table && rule_enforced("nodes-probed")
    }

    /// Whether a row of this rollout's canary was acknowledged.
    pub(crate) fn has_canary_rows(&self, rollout: &Rollout) -> bool {
        let live = self.canaries.get(&rollout.id).map(|it| &it.value.status);
        let writers = rollout.canary.writers.iter().map(|writer| &writer.status);
        writers.chain(live).any(|status| status.acknowledged > 0)
    }

    /// Returns the data nodes that a host's canary is to write through now; `None` if no writer
    /// there can do that.
    pub fn write_probe(&self, rollout: &Rollout, host: &HostId) -> Option<Vec<NodeAlias>> {
        let live = &self.canaries.get(&rollout.id)?.value;
        let is_writer = live.host == *host && rollout.canary.phase.host() == Some(host);
        live.status.nodes.as_ref().filter(|_| is_writer)?;
        if rollout.do_probes_rest() {
            return Some(Vec::new());
        }
        Some(self.running_data_nodes(rollout).cloned().collect())
    }

    /// The data nodes that are not known to be down. The writer forgets the results of the others,
    /// so a node that comes back does not seem to fail.
    pub(crate) fn running_data_nodes<'a>(
        &self,
        rollout: &'a Rollout,
    ) -> impl Iterator<Item = &'a NodeAlias> {
        let observed = self.clusters.get(&rollout.cluster).and_then(|it| it.facts.as_ref());
        let up = observed.and_then(|it| it.value.nodes.known()).map(|nodes| up_nodes(nodes));
        let has_exited = |host: &HostId, node: &NodeAlias| {
            let facts = self.facts(host, &rollout.cluster);
            let mut nodes = facts.into_iter().flat_map(|it| &it.value.nodes);
            nodes.any(|it| it.spec.alias == *node && it.process == ProcessState::Absent)
        };

        let hosts = rollout.plan.hosts.iter();
        let nodes = hosts.flat_map(|it| it.nodes.iter().map(|spec| (&it.host, spec)));
        nodes
            .filter(move |(host, spec)| {
                spec.role == NodeRole::DataNode
                    && up.as_ref().is_none_or(|up| up.contains(&spec.alias))
                    && !has_exited(host, &spec.alias)
            })
            .map(|(_, spec)| &spec.alias)
    }

    /// Whether the last write through each node has failed, and the cluster's state explains that:
    /// an election, a recovery, or a data node that is down.
    pub(super) fn are_writes_blocked(
        &self,
        cluster: &ClusterId,
        status: &CanaryStatus,
        now_ms: u64,
    ) -> bool {
        let do_all_fail = status.nodes.as_ref().is_some_and(|nodes| {
            nodes.len() > 1 && nodes.values().all(|results| results.failure.is_some())
        });
        let Some(view) = self.clusters.get(cluster).filter(|_| do_all_fail) else { return false };

        let is_electing =
            view.leaderless_ms.is_some_and(|at_ms| now_ms.saturating_sub(at_ms) <= ACK_TIMEOUT_MS);
        let facts = view.facts.as_ref().map(|it| &it.value);
        let mut nodes = facts.and_then(|it| it.nodes.known()).into_iter().flatten();
        is_electing
            || view.is_recovering()
            || nodes.any(|it| it.spec.role == NodeRole::DataNode && !it.up)
    }
}
