//! The fake host agents' probes of nodes.

use std::collections::BTreeMap;

use grayfin_types::{
    DdbVersion, HostId, NodeAlias,
    plan::{CanaryOrder, ReadProbe},
    reason::Observed,
    serving::{Latency, ProbeResults, ProbeWindow, ReadFacts},
};

use crate::support::model::{Model, Node, is_worker};

/// How a node answers a probe; `None` if it fails.
pub(crate) type Behaviour = Box<dyn FnMut(&Node) -> Option<Latency>>;

pub(crate) const FAST: Option<Latency> =
    Some(Latency { ping_us: 400, query_us: 3_000, write_us: 0 });

/// The observer drops results that nobody has requested for so long.
const EXPIRY_MS: u64 = 60_000;

/// The probes of one node, whoever has sent them.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Calls {
    pub(crate) sent: u64,
    /// When the node's own fault last failed one.
    pub(crate) last_failed_ms: Option<u64>,
}

impl Calls {
    fn count(&mut self, has_failed: bool, now_ms: u64) {
        self.sent += 1;
        self.last_failed_ms = has_failed.then_some(now_ms).or(self.last_failed_ms);
    }
}

/// The observer's read probe.
pub(crate) struct ReadProber {
    pub(crate) behaviour: Behaviour,
    pub(crate) calls: BTreeMap<NodeAlias, Calls>,
    /// The observer, and what it was asked.
    asked: Option<(HostId, ReadProbe)>,
    requested_ms: u64,
    /// With each node's version, and the time of its last probe.
    nodes: BTreeMap<NodeAlias, (DdbVersion, u64, ProbeWindow)>,
}

impl ReadProber {
    pub(crate) fn new(behaviour: impl FnMut(&Node) -> Option<Latency> + 'static) -> Self {
        Self {
            behaviour: Box::new(behaviour),
            calls: BTreeMap::new(),
            asked: None,
            requested_ms: 0,
            nodes: BTreeMap::new(),
        }
    }

    /// In a rollout, each result comes with the probe of the cluster after the one that asked for
    /// it. Otherwise the observer waits for it.
    pub(crate) fn probe(
        &mut self,
        model: &Model,
        asked: Option<(HostId, ReadProbe)>,
        now_ms: u64,
    ) -> Observed<ReadFacts> {
        let idle_ms = now_ms - std::mem::replace(&mut self.requested_ms, now_ms);
        if asked != self.asked || idle_ms > EXPIRY_MS {
            self.nodes.clear();
            self.asked = asked;
        }
        let Some((_, request)) = &self.asked else {
            return Observed::Unknown("not asked".to_owned());
        };
        let mut facts = ReadFacts {
            rollout: request.rollout.clone(),
            nodes: BTreeMap::new(),
            lacks_table: !model.has_canary_table,
        };
        for node in model.nodes.iter().filter(|node| is_worker(node.spec.role)) {
            let alias = node.spec.alias.clone();
            let known = self.nodes.remove(&alias).filter(|(version, ..)| *version == node.version);
            if !node.answers {
                // The port of a node that hangs stays open.
                if let Some((version, last_ms, mut window)) = known.filter(|_| node.hangs) {
                    window.record_failure("it did not answer in time", now_ms);
                    self.nodes.insert(alias, (version, last_ms, window));
                }
                continue;
            }
            let (version, mut last_ms, mut window) =
                known.unwrap_or_else(|| (node.version.clone(), 0, ProbeWindow::default()));
            facts.nodes.insert(alias.clone(), window.results());
            if now_ms >= last_ms + 1_000 && model.has_canary_table {
                let answer = (self.behaviour)(node);
                let is_at_fault = answer.is_none() && model.leader.is_some();
                self.calls.entry(alias.clone()).or_default().count(is_at_fault, now_ms);
                // The next probe waits for this one.
                last_ms =
                    now_ms + answer.map_or(0, |it| (it.query_us / 1_000).saturating_sub(1_000));
                match answer {
                    _ if model.leader.is_none() => {
                        window.record_failure("no leader", now_ms);
                        window.mark_failure_shared();
                    }
                    Some(latency) => window.record_success(latency, now_ms),
                    None => window.record_failure("no such table", now_ms),
                }
            }
            if request.rollout.is_none() {
                facts.nodes.insert(alias.clone(), window.results());
            }
            self.nodes.insert(alias, (version, last_ms, window));
        }
        Observed::Known(facts)
    }
}

/// An idle writer sends one row in this time, unless it confirms a failure.
const IDLE_MS: u64 = 10_000;

/// The write probe of the canary, wherever that runs.
#[derive(Debug, Default)]
pub(crate) struct WriteProber {
    /// The nodes that refuse.
    pub(crate) refusing: Vec<NodeAlias>,
    /// How long a write takes through the nodes that are slow.
    pub(crate) write_ms: BTreeMap<NodeAlias, u64>,
    pub(crate) calls: BTreeMap<NodeAlias, Calls>,
    /// Without it an idle writer probes as often as a busy one, for tests with short timers.
    has_idle_rate: bool,
    /// The writer whose results these are.
    writer: Option<CanaryOrder>,
    last_row_ms: u64,
    /// With the time of each node's last probe.
    nodes: BTreeMap<NodeAlias, (u64, ProbeWindow)>,
}

impl WriteProber {
    pub(crate) fn with_idle_rate() -> Self {
        Self { has_idle_rate: true, ..Self::default() }
    }

    /// Each result comes with the report after the one at which it was due.
    pub(crate) fn probe(
        &mut self,
        model: &Model,
        writer: &CanaryOrder,
        named: &[NodeAlias],
        now_ms: u64,
    ) -> BTreeMap<NodeAlias, ProbeResults> {
        if self.writer.replace(writer.clone()).is_some_and(|it| !it.is_same_writer(writer)) {
            self.nodes.clear();
        }
        // The writer probes no node while it retries a batch, so its results grow old.
        let is_retrying = model.write_error().is_some() || model.writes_hang;
        self.nodes.retain(|alias, _| named.contains(alias));
        let before = self
            .nodes
            .iter()
            .map(|(alias, (_, window))| (alias.clone(), window.results()))
            .collect();
        if is_retrying {
            self.nodes.values_mut().for_each(|(_, window)| window.mark_failure_shared());
            return before;
        }

        for alias in self.due_nodes(writer, named, now_ms) {
            let answers = model.nodes.iter().any(|it| it.spec.alias == alias && it.answers);
            let refuses = self.refusing.contains(&alias);
            let write_ms = self.write_ms.get(&alias).copied().unwrap_or(70);
            self.calls.entry(alias.clone()).or_default().count(refuses, now_ms);
            let (last_ms, window) = self.nodes.entry(alias).or_default();
            *last_ms = now_ms + write_ms / 1_000 * 1_000;
            self.last_row_ms = now_ms;
            match (answers, refuses) {
                (false, _) => window.record_failure("it does not answer", now_ms),
                (true, true) => window.record_failure("read-only", now_ms),
                (true, false) => window.record_success(
                    Latency { write_us: write_ms * 1_000, ..Latency::default() },
                    now_ms,
                ),
            }
        }
        before
    }

    /// Each probe takes a row, so an idle writer gets to one node at a time.
    fn due_nodes(&self, writer: &CanaryOrder, named: &[NodeAlias], now_ms: u64) -> Vec<NodeAlias> {
        let last_ms = |alias: &&NodeAlias| self.nodes.get(*alias).map_or(0, |(at_ms, _)| *at_ms);
        let due = named.iter().filter(|alias| now_ms >= last_ms(alias) + 1_000);
        if !self.has_idle_rate || !writer.idle {
            return due.cloned().collect();
        }
        let is_suspect = |alias: &&NodeAlias| {
            let results = self.nodes.get(*alias).map(|(_, window)| window.results());
            results.is_some_and(|it| it.is_in_doubt())
        };
        if named.iter().any(|it| is_suspect(&it)) {
            let is_due = |it: &&NodeAlias| is_suspect(it) || now_ms >= last_ms(it) + IDLE_MS;
            return Vec::from_iter(due.filter(is_due).min_by_key(last_ms).cloned());
        }
        let is_row_due = now_ms - self.last_row_ms >= IDLE_MS;
        Vec::from_iter(due.min_by_key(last_ms).filter(|_| is_row_due).cloned())
    }
}
