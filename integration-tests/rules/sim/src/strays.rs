//! Things without an owner: nodes that no host agent claims, tables that no script creates.

use grayfin_types::{Code, HostId, RolloutId, host::HostFacts};

use crate::{check::SEEN_MS, faults::Chaos, world::World};

impl Chaos {
    /// Returns the node that nobody claims now, and since when.
    pub(crate) fn unclaimed_since(&self, now_ms: u64) -> Option<(usize, u64)> {
        self.stray.filter(|(_, _, until)| *until > now_ms).map(|(node, since, _)| (node, since))
    }
}

impl World {
    /// A host's agent does not see one of its nodes: it runs from another directory than configured.
    pub(crate) fn fault_stray(&mut self, until_ms: u64) {
        let node = self.chaos.side.index(self.cluster.nodes.len());
        self.chaos.stray = Some((node, self.now_ms, until_ms));
        self.tally.record("live node that no host agent claims");
    }

    /// Leaves it out of what the host's agent says.
    pub(crate) fn hide_stray(&self, facts: &mut HostFacts) {
        if let Some((node, _)) = self.chaos.unclaimed_since(self.now_ms) {
            let alias = &self.cluster.nodes[node].spec.alias;
            facts.nodes.retain(|n| &n.spec.alias != alias);
        }
    }

    /// Worlds differ: somebody keeps a table in a data node's memory that no script makes, or every replica
    /// lies on two hosts.
    pub(crate) fn vary(&mut self) {
        if self.chaos.side.percent(20) {
            let h = self.chaos.side.index(self.cluster.hosts.len());
            self.cluster.hosts[h].scratch = true;
            self.tally.record("table in memory that no script makes");
        }
        if self.chaos.side.percent(15) {
            self.cluster.concentrate_replicas();
            self.tally.record("all replicas on two hosts");
        }
    }

    /// A host's lock is being acquired. Where tables are made by hand, rows arrive just now.
    pub(crate) fn receive_rows(&mut self, host: &HostId) {
        let has_scratch = self.cluster.hosts.iter().any(|it| it.scratch);
        let Some(h) = self.host_index(host).filter(|_| has_scratch && !self.chaos.over) else {
            return;
        };
        self.cluster.hosts[h].rows_since_ms.get_or_insert(self.now_ms);
    }

    /// S13: whether a host has rows that a look must have seen, and that nobody has given up.
    pub(crate) fn has_unaccepted_rows(&self, g: usize, rollout: &RolloutId, h: usize) -> bool {
        let host = &self.cluster.hosts[h];
        let is_seen = host.rows_since_ms.is_some_and(|it| self.now_ms > it + SEEN_MS);
        let is_up = self.cluster.nodes_of(h).all(|node| self.cluster.nodes[node].up);
        let plan = self.groups[g].state.rollouts.get(rollout).map(|it| &it.plan);
        is_seen
            && is_up
            && host.memory_there
            && plan.is_some_and(|it| it.turn.is_none() && it.accepted_row_loss.is_none())
    }

    /// Returns what the operator requests in addition to the plan: accepted losses, overridden checks.
    pub(crate) fn requested_overrides(&mut self) -> (Vec<String>, Vec<(String, String)>) {
        let accepts = self.chaos.over || self.chaos.side.percent(60);
        let hosts = 0..self.cluster.hosts.len();
        let mut losses: Vec<String> =
            hosts.filter(|_| accepts).filter_map(|h| self.cluster.unrecreated_object(h)).collect();
        if !losses.is_empty() {
            self.tally.record("loss accepted by name");
        }
        let refusals = self.operator.against.iter().filter(|why| why.code == Code::RowsInMemory);
        losses.extend(refusals.filter(|_| accepts).map(|why| why.subject.clone()));
        let mut gates = Vec::new();
        if !self.chaos.over && self.chaos.side.percent(10) {
            let all = ["controller-quorum", "nodes-claimed", "holds-closed", "replica-elsewhere"];
            let gate = all[self.chaos.side.index(all.len())];
            gates.push((gate.to_owned(), "because".to_owned()));
            self.tally.record("operator wants a gate set aside");
        }
        (losses, gates)
    }
}
