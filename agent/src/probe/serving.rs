//! The read probe: queries the canary's table through each data and compute node, without failover.
//!
//! The queries run in the background, so a node that hangs delays no other fact. Each probe of the
//! cluster starts those that are due, and reports the results so far.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use grayfin_types::{
    DdbVersion, NodeAlias,
    cluster::{BaselineRequest, ClusterFacts, ClusterNode, up_nodes},
    host::NodeSpec,
    ids::NodeRole,
    plan::{CanarySpec, ReadProbe},
    reason::Observed,
    serving::{Latency, ProbeWindow, ReadFacts},
    text::{micros, millis},
};
use parking_lot::Mutex;
use tokio::{sync::watch, task::JoinHandle};

use crate::{
    ddb::{
        CallOptions, Value,
        catalogue::{self, Account, EXISTS_TABLE, OWN_TABLE, VERSION},
    },
    probe::{Prober, own_databases, validate_site_table},
};

/// A node is probed at most this often.
const INTERVAL: Duration = Duration::from_secs(1);
/// How long a rollout's probe of the cluster waits for a node's first result.
const FIRST_WAIT: Duration = Duration::from_millis(250);
/// Results are dropped if nobody has asked for so long: another host agent was the observer
/// meanwhile.
const EXPIRY: Duration = Duration::from_secs(60);

const NO_ANSWER: &str = "it did not answer in time";

/// The probes of the request that was seen last.
#[derive(Debug)]
pub(super) struct ReadProbes {
    request: ReadProbe,
    requested_at: Instant,
    table: Arc<Mutex<TableLookup>>,
    nodes: BTreeMap<NodeAlias, NodeProbe>,
}

/// What the nodes have said about the canary's table. One node that finds it outweighs the others.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
enum TableLookup {
    #[default]
    Unknown,
    Missing,
    Found {
        database: String,
        table: String,
    },
}

#[derive(Debug)]
struct NodeProbe {
    spec: NodeSpec,
    version: Observed<DdbVersion>,
    created_at: Instant,
    /// A node that is not up is neither queried nor reported. Its results wait for its return.
    is_up: bool,
    window: Arc<Mutex<ProbeWindow>>,
    last_task: Option<ProbeTask>,
}

#[derive(Debug)]
struct ProbeTask {
    started_at: Instant,
    task: JoinHandle<()>,
    /// Its sender is dropped when the task ends.
    ended: watch::Receiver<()>,
}

impl Drop for ProbeTask {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Prober {
    /// Probes the cluster as [`Self::cluster_facts`] does, and runs the read probe if it is
    /// requested.
    pub async fn observe_cluster(
        &self,
        with_chunks: bool,
        baseline: Option<&BaselineRequest>,
        request: Option<&ReadProbe>,
    ) -> ClusterFacts {
        {
            let mut probes = self.0.read_probes.lock();
            // Discard probes that have expired or belong to another request.
            probes.take_if(|it| Some(&it.request) != request || it.requested_at.elapsed() > EXPIRY);
            // Start the reads before any other call: a node that has just answered a call is
            // awake, so a read at that moment would miss its stalls.
            probes.iter_mut().for_each(|probes| self.start_due_reads(probes, false));
        }

        let facts = self.cluster_facts(with_chunks, baseline).await;
        if request.is_some_and(|it| it.rollout.is_some()) {
            // Called for its side effect: it retries a refused login on another host.
            self.login_failure().await;
        }
        let reads = match request {
            Some(request) => Observed::Known(self.collect_reads(request, &facts).await),
            None => facts.reads.clone(),
        };
        let pipelines = self.probe_pipelines(&facts).await;
        ClusterFacts { reads, pipelines, ..facts }
    }

    /// A node has no process, and its next one begins without results.
    pub(super) fn forget_reads(&self, node: &NodeAlias) {
        if let Some(probes) = &mut *self.0.read_probes.lock() {
            probes.nodes.remove(node);
        }
    }

    pub(crate) fn set_write_targets(&self, nodes: Vec<NodeAlias>) {
        *self.0.write_targets.lock() = Some((Instant::now(), nodes));
    }

    /// The data nodes through which the canary is to write in turn.
    pub(crate) fn write_targets(&self) -> Vec<NodeAlias> {
        let targets = self.0.write_targets.lock();
        let fresh = targets.as_ref().filter(|(set_at, _)| set_at.elapsed() <= EXPIRY);
        fresh.map(|(_, nodes)| nodes.clone()).unwrap_or_default()
    }

    /// Starts test reads on newly seen nodes, and returns every node's results. For a plan, waits
    /// for all running reads; in a rollout, waits only briefly for those of the new nodes.
    async fn collect_reads(&self, request: &ReadProbe, facts: &ClusterFacts) -> ReadFacts {
        let is_for_plan = request.rollout.is_none();
        let completions = self.start_new_reads(request, facts);
        let all_ended = async {
            for mut completion in completions {
                completion.changed().await.ok();
            }
        };
        let timeout = if is_for_plan { self.0.options.read + FIRST_WAIT } else { FIRST_WAIT };
        tokio::time::timeout(timeout, all_ended).await.ok();

        let probes = self.0.read_probes.lock();
        let nodes = probes.iter().flat_map(|probes| &probes.nodes).filter(|(_, node)| node.is_up);
        let nodes = nodes.map(|(alias, node)| (alias.clone(), node.window.lock().results()));
        let mut reads = ReadFacts {
            rollout: request.rollout.clone(),
            nodes: nodes.collect(),
            lacks_table: probes.as_ref().is_some_and(|it| *it.table.lock() == TableLookup::Missing),
        };
        for node in facts.nodes.known().into_iter().flatten() {
            if let Some(results) = reads.nodes.get_mut(&node.spec.alias) {
                results.memory = node.memory;
            }
        }
        reads
    }

    /// Renews the request, and starts test reads on newly seen nodes. Returns a receiver for each
    /// read to wait for, which wakes when that read has ended.
    fn start_new_reads(
        &self,
        request: &ReadProbe,
        facts: &ClusterFacts,
    ) -> Vec<watch::Receiver<()>> {
        let mut probes = self.0.read_probes.lock();
        let probes = probes.get_or_insert_with(|| ReadProbes {
            request: request.clone(),
            requested_at: Instant::now(),
            table: Arc::default(),
            nodes: BTreeMap::new(),
        });
        probes.requested_at = Instant::now();
        if let Some(nodes) = facts.nodes.known() {
            probes.sync_nodes(nodes);
        }
        if facts.leader.known().is_none() {
            probes.nodes.values().for_each(|node| node.window.lock().mark_failure_shared());
        }
        self.start_due_reads(probes, true);

        let is_for_plan = request.rollout.is_none();
        let should_wait = |node: &&NodeProbe| is_for_plan || node.created_at.elapsed() < FIRST_WAIT;
        let tasks = probes.nodes.values().filter(should_wait).flat_map(|node| &node.last_task);
        tasks.map(|task| task.ended.clone()).collect()
    }

    /// Spawns a test read on each node that has had none. Unless `only_new` is set, also repeats
    /// the reads that are due.
    fn start_due_reads(&self, probes: &mut ReadProbes, only_new: bool) {
        let is_due = |last: &ProbeTask| {
            !only_new && last.task.is_finished() && last.started_at.elapsed() >= INTERVAL
        };
        let up_nodes = probes.nodes.values_mut().filter(|node| node.is_up);
        for node in up_nodes.filter(|node| node.last_task.as_ref().is_none_or(is_due)) {
            let prober = self.clone();
            let spec = node.spec.clone();
            let canary = probes.request.canary.clone();
            let table = Arc::clone(&probes.table);
            let window = Arc::clone(&node.window);
            let created_at = node.created_at;
            let is_for_plan = probes.request.rollout.is_none();

            let (end_guard, ended) = watch::channel(());
            let task = tokio::spawn(async move {
                let _end_guard = end_guard;
                let read = prober.read_through(&spec, &canary, &table);
                let result = tokio::time::timeout(prober.0.options.read, read).await;
                let now_ms = millis(created_at.elapsed());
                match result.unwrap_or_else(|_| Err(NO_ANSWER.to_owned())) {
                    Ok(Some(latency)) => window.lock().record_success(latency, now_ms),
                    // The canary may yet create the table, and no failure must be left then.
                    Ok(None) => *window.lock() = ProbeWindow::default(),
                    // A query that could not be sent says nothing about the node.
                    Err(_) if prober.is_login_at_fault(is_for_plan).await => {
                        *window.lock() = ProbeWindow::default();
                    }
                    Err(why) => window.lock().record_failure(&why, now_ms),
                }
            });
            node.last_task = Some(ProbeTask { started_at: Instant::now(), task, ended });
        }
    }

    /// A plan spends no second login: any refusal blocks it.
    async fn is_login_at_fault(&self, is_for_plan: bool) -> bool {
        if is_for_plan {
            self.0.pool.credentials().general_failure().is_some()
        } else {
            self.login_failure().await.is_some()
        }
    }

    /// Times a ping and a query of the canary's table on one node. Both calls wait in the node's
    /// queue like a client's. Returns `None` if there is no table to query.
    async fn read_through(
        &self,
        spec: &NodeSpec,
        canary: &CanarySpec,
        lookup: &Mutex<TableLookup>,
    ) -> Result<Option<Latency>, String> {
        let pool = &self.0.pool;
        let call = CallOptions::normal(self.0.options.read);
        let is_found = || matches!(*lookup.lock(), TableLookup::Found { .. });
        if !is_found() {
            let result = self.find_canary_table(spec, canary, &call).await?;
            if !is_found() {
                *lookup.lock() = result;
            }
        }
        let TableLookup::Found { database, table } = lookup.lock().clone() else { return Ok(None) };
        let query = catalogue::count_first_partition(&database, &table);

        let started_at = Instant::now();
        if let Err(error) = pool.query_as(spec, Account::Operate, &VERSION, &[], &call).await
            && !error.is_unreadable()
        {
            return Err(error.describe());
        }
        let ping = started_at.elapsed();
        pool.run_script(spec, &query, &call).await.map_err(|error| error.describe())?;

        Ok(Some(Latency {
            ping_us: micros(ping),
            query_us: micros(started_at.elapsed().saturating_sub(ping)),
            write_us: 0,
        }))
    }

    /// Asks a node whether the canary's table exists, because a query of a missing table puts an
    /// error into the node's log.
    async fn find_canary_table(
        &self,
        spec: &NodeSpec,
        canary: &CanarySpec,
        call: &CallOptions,
    ) -> Result<TableLookup, String> {
        let candidates = match canary {
            CanarySpec::Off => Vec::new(),
            CanarySpec::New { .. } => {
                own_databases().map(|it| (it, OWN_TABLE.to_owned())).collect()
            }
            CanarySpec::Table { database, table, .. } => {
                validate_site_table(database, table)?;
                vec![(database.clone(), table.clone())]
            }
        };

        for (database, table) in candidates {
            let names = [Value::text(database.as_str()), Value::text(table.as_str())];
            let exists = self.0.pool.query(spec, &EXISTS_TABLE, &names, call).await;
            if exists.map_err(|error| error.describe())?.boolean() == Some(true) {
                return Ok(TableLookup::Found { database, table });
            }
        }
        Ok(TableLookup::Missing)
    }
}

impl ReadProbes {
    /// Keeps one probe for each data or compute node that is up, or has only fallen silent: that
    /// counts as a failed probe. A node that is starting, or has another version, begins anew.
    fn sync_nodes(&mut self, nodes: &[ClusterNode]) {
        let up = up_nodes(nodes);
        let mut previous = std::mem::take(&mut self.nodes);
        for ClusterNode { spec, version, answers, .. } in nodes {
            let is_same = |it: &NodeProbe| {
                it.spec == *spec
                    && *answers != Observed::Known(false)
                    && (answers.known().is_none() || it.version.known() == version.known())
            };
            let is_worker = matches!(spec.role, NodeRole::DataNode | NodeRole::ComputeNode);
            let is_up = is_worker && up.contains(&spec.alias);
            let new_probe = || NodeProbe {
                spec: spec.clone(),
                version: version.clone(),
                created_at: Instant::now(),
                is_up,
                window: Arc::default(),
                last_task: None,
            };

            let known = previous.remove(&spec.alias).filter(is_same);
            let Some(probe) = known.or_else(|| is_up.then(new_probe)) else { continue };
            if answers.known().is_none() {
                probe.window.lock().record_failure(NO_ANSWER, millis(probe.created_at.elapsed()));
            }
            self.nodes.insert(spec.alias.clone(), NodeProbe { is_up, ..probe });
        }
    }
}
