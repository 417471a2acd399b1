//! Whether a cluster can do without each of its hosts, by its configuration alone (S4).

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    NodeAlias,
    cluster::PlannedStop,
    host::NodeSpec,
    ids::NodeRole,
    known_problems::{Evidence, Risk, Severity},
};

/// The check that a layout may need an override for, and the id of that risk.
pub(super) const PARTITION_CAPACITY: &str = "partition-capacity";

/// What the files say. Nodes with the same address share a host.
#[derive(Debug, Clone, Copy, Default)]
pub struct Layout<'a> {
    /// Empty if the list of nodes was not read.
    pub nodes: &'a [NodeSpec],
    /// `None` if it was not read, or if there are zones.
    pub replication_factor: Option<usize>,
    pub reliability_level: u32,
    /// `mode=single`.
    pub is_single_node: bool,
}

impl Layout<'_> {
    /// Their ids are the names of the checks that would refuse a rollout.
    pub fn risks(&self) -> Vec<Risk> {
        let replicas = match self.replica_risk() {
            Some(blocker) => [Some(blocker), None],
            None => [self.shared_host_risk(), self.capacity_risk()],
        };
        self.quorum_risk().into_iter().chain(replicas.into_iter().flatten()).collect()
    }

    fn aliases(&self, is_selected: impl Fn(&NodeSpec) -> bool) -> BTreeSet<NodeAlias> {
        self.nodes.iter().filter(|it| is_selected(it)).map(|it| it.alias.clone()).collect()
    }

    /// The hosts whose outage is too much, each with its nodes.
    fn needed_hosts(&self, is_too_much: impl Fn(PlannedStop<'_>) -> bool) -> Vec<Evidence> {
        let up = self.aliases(|_| true);
        let addresses = BTreeSet::from_iter(self.nodes.iter().map(|it| &it.address));
        let evidence = |address: &String| {
            let host_nodes = self.aliases(|it| it.address == *address);
            is_too_much(PlannedStop { up: &up, stopping_nodes: &host_nodes }).then(|| Evidence {
                host: None,
                subject: address.clone(),
                value: crate::text::join_names(&host_nodes),
            })
        };
        addresses.into_iter().filter_map(evidence).collect()
    }

    fn quorum_risk(&self) -> Option<Risk> {
        let controllers = self.aliases(|it| it.role == NodeRole::Controller);
        let risk = Risk::new(
            "controller-quorum",
            Severity::Blocks,
            "the controllers lose their majority while one host is down",
            "the cluster would stand still",
            "run three or more controllers, each on its own host; or follow `grayfin help \
             outage.md`",
        );

        // A cluster without high availability does not list its controller.
        let has_one_controller = controllers.len() <= 1 && !self.nodes.is_empty();
        if has_one_controller || self.is_single_node {
            let what = "this site has one controller, or is a single node".to_owned();
            return Some(Risk { what, ..risk });
        }
        risk.with_evidence(
            self.needed_hosts(|outage| !outage.controller_margin(&controllers).enough),
        )
    }

    fn replica_risk(&self) -> Option<Risk> {
        let risk = |what| {
            let effect = "its chunks could be neither read nor written while a host is down";
            let remedy =
                "keep every chunk on two or more hosts; or follow `grayfin help outage.md`";
            Risk::new("replica-elsewhere", Severity::Blocks, what, effect, remedy)
        };
        if self.replication_factor == Some(1) {
            return Some(risk("with dfsReplicationFactor=1, each chunk has a single replica"));
        }

        let data_nodes = self.aliases(|it| it.role == NodeRole::DataNode);
        let has_all = |outage: PlannedStop<'_>| {
            !data_nodes.is_empty() && data_nodes.is_subset(outage.stopping_nodes)
        };
        risk("one host has all data nodes").with_evidence(self.needed_hosts(has_all))
    }

    /// Only a running cluster knows where the replicas are, so this blocks nothing.
    fn shared_host_risk(&self) -> Option<Risk> {
        let factor = self.replication_factor.filter(|_| self.reliability_level == 0)?;
        let data_nodes = self.aliases(|it| it.role == NodeRole::DataNode);
        let may_have_all = |outage: PlannedStop<'_>| {
            data_nodes.intersection(outage.stopping_nodes).count() >= factor
        };

        Risk::new(
            "replica-elsewhere",
            Severity::Risk,
            "with dfsReplicaReliabilityLevel=0, the default, all replicas of a chunk may share a host",
            "if they do, no rollout starts, and no consent changes that",
            "look for such chunks with `getClusterChunksStatus()`, and move a replica of each with \
             `moveReplicas`; set `dfsReplicaReliabilityLevel=1` for new ones",
        )
        .with_evidence(self.needed_hosts(may_have_all))
    }

    fn capacity_risk(&self) -> Option<Risk> {
        let factor = self.replication_factor?;
        let data_nodes = self.nodes.iter().filter(|it| it.role == NodeRole::DataNode);
        let hosts = BTreeMap::from_iter(data_nodes.map(|it| (&it.alias, it.address.clone())));
        let is_short = |outage: PlannedStop<'_>| {
            let requirement = (String::new(), factor, hosts.keys().copied().collect());
            !outage.shortages(vec![requirement], self.reliability_level, &hosts).is_empty()
        };

        Risk::new(
            PARTITION_CAPACITY,
            Severity::Risk,
            "too few data nodes remain for dfsReplicationFactor while one host is down",
            "no rollout starts",
            "new partitions cannot be made meanwhile, and writes to existing ones may fail too: \
             `--override partition-capacity=REASON` accepts that",
        )
        .with_evidence(self.needed_hosts(is_short))
    }
}
