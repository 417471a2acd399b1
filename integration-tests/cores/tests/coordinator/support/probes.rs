//! The fake host agents' probes of nodes.

use std::collections::BTreeMap;

use grayfin_types::{
    DdbVersion, HostId, NodeAlias,
    ids::NodeRole,
    plan::ReadProbe,
    reason::Observed,
    serving::{Latency, ProbeResults, ProbeWindow, ReadFacts},
};

use crate::support::model::{Model, Node};

/// How a node answers a probe; `None` if it fails.
pub(crate) type Behaviour = Box<dyn FnMut(&Node) -> Option<Latency>>;

pub(crate) const FAST: Option<Latency> = Some(Latency { ping_us: 400, query_us: 3_000 });

/// The observer's read probe.
pub(crate) struct ReadProber {
    pub(crate) behaviour: Behaviour,
    /// The observer, and what it was asked.
    asked: Option<(HostId, ReadProbe)>,
    /// With each node's version, and the time of its last probe.
    nodes: BTreeMap<NodeAlias, (DdbVersion, u64, ProbeWindow)>,
}

impl ReadProber {
    pub(crate) fn new(behaviour: impl FnMut(&Node) -> Option<Latency> + 'static) -> Self {
        Self { behaviour: Box::new(behaviour), asked: None, nodes: BTreeMap::new() }
    }

    /// Each result comes with the probe of the cluster after the one that asked for it.
    pub(crate) fn probe(
        &mut self,
        model: &Model,
        asked: Option<(HostId, ReadProbe)>,
        now_ms: u64,
    ) -> Observed<ReadFacts> {
        if asked != self.asked {
            self.nodes.clear();
            self.asked = asked;
        }
        let Some((_, request)) = &self.asked else {
            return Observed::Unknown("not asked".to_owned());
        };
        let mut facts = ReadFacts { rollout: request.rollout.clone(), ..ReadFacts::default() };
        for node in model.nodes.iter().filter(|node| node.spec.role == NodeRole::DataNode) {
            let alias = node.spec.alias.clone();
            let known = self.nodes.remove(&alias).filter(|(version, ..)| *version == node.version);
            if !node.up {
                continue;
            }
            let (version, mut last_ms, mut window) =
                known.unwrap_or_else(|| (node.version.clone(), 0, ProbeWindow::default()));
            facts.nodes.insert(alias.clone(), window.results());
            if now_ms - last_ms >= 1_000 {
                last_ms = now_ms;
                match (self.behaviour)(node) {
                    Some(latency) => window.record_success(latency),
                    None => window.record_failure("no such table", now_ms),
                }
            }
            self.nodes.insert(alias, (version, last_ms, window));
        }
        Observed::Known(facts)
    }
}

/// The write probe of the canary, wherever that runs.
#[derive(Debug, Default)]
pub(crate) struct WriteProber {
    /// The nodes that refuse.
    pub(crate) refusing: Vec<NodeAlias>,
    /// With the time of each node's last probe.
    nodes: BTreeMap<NodeAlias, (u64, ProbeWindow)>,
}

impl WriteProber {
    /// Each result comes with the report after the one at which it was due.
    pub(crate) fn probe(
        &mut self,
        model: &Model,
        named: Vec<NodeAlias>,
        now_ms: u64,
    ) -> BTreeMap<NodeAlias, ProbeResults> {
        // The writer probes no node while it retries a batch, so its results grow old.
        let is_retrying = model.write_error().is_some() || model.writes_hang;
        self.nodes.retain(|alias, _| is_retrying || named.contains(alias));
        let before = self
            .nodes
            .iter()
            .map(|(alias, (_, window))| (alias.clone(), window.results()))
            .collect();
        for alias in named.into_iter().filter(|_| !is_retrying) {
            let refuses = self.refusing.contains(&alias);
            let (last_ms, window) = self.nodes.entry(alias).or_default();
            if now_ms - *last_ms >= 1_000 {
                *last_ms = now_ms;
                if refuses {
                    window.record_failure("read-only", now_ms);
                } else {
                    window.record_success(Latency::default());
                }
            }
        }
        before
    }
}
