//! Samples the cluster's replication and Orca's stream graphs, for the observer.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use grayfin_types::{
    NodeAlias,
    cluster::{ClusterFacts, ClusterNode, up_nodes},
    host::NodeSpec,
    ids::NodeRole,
    pipelines::{
        ENABLE_ORCA, Pipeline, PipelineFacts, PipelineHealth, PipelineId, ProgressTracker,
        is_orca_on_by_default,
    },
    reason::Observed,
    text::{ellipsize, millis},
};

use crate::{
    ddb::{
        CallOptions, Table, Value,
        catalogue::{
            self, Function, GET_MASTER_REPLICATION_STATUS, GET_ORCA_CHECKPOINT_CONFIG,
            GET_ORCA_CHECKPOINT_JOB_INFO, GET_ORCA_STREAM_ENGINE_META,
            GET_RECENT_SLAVE_REPLICATION_INFO, GET_SLAVE_REPLICATION_QUEUE_STATUS,
            GET_STREAM_GRAPH_META,
        },
    },
    probe::Prober,
};

/// The shortest time between two samples.
const INTERVAL: Duration = Duration::from_secs(1);
/// The same for a cluster that has shown no graph.
const UNUSED_INTERVAL: Duration = Duration::from_secs(10);
/// The timeout of one attempt at a sample. The other facts of the cluster wait for it.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(3);
/// No further node is asked after this time. One timeout leaves room for a second attempt.
const ATTEMPTS_DEADLINE: Duration = Duration::from_secs(4);
/// Progress that was seen before so long a gap between samples does not count.
const EXPIRY: Duration = Duration::from_secs(30);
/// A cluster with more graphs is not judged.
const GRAPHS_MAX: usize = 1_000;
/// How many nodes of one version a sample asks for the graphs.
const ATTEMPTS_PER_VERSION: usize = 3;
/// Bytes of a status.
const STATUS_MAX: usize = 100;

#[derive(Debug)]
pub(super) struct PipelineProbe {
    created_at: Instant,
    last_sample: Option<(Instant, PipelineFacts)>,
    /// Progress must be seen anew whenever these change.
    up_nodes: BTreeSet<NodeAlias>,
    /// By standby or by queue.
    trackers: BTreeMap<String, ProgressTracker>,
    next_graph_query: Instant,
    has_seen_graphs: bool,
    /// When a node last failed to list the graphs. The latest is asked last.
    failures: BTreeMap<NodeAlias, Instant>,
    /// By a graph's ID and its checkpoint settings.
    durability: BTreeMap<String, Durability>,
}

/// What a restart does to the state of a graph.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Durability {
    /// It has none, or a checkpoint has succeeded.
    Safe,
    /// It has no checkpoints.
    Volatile,
    /// Its first checkpoint is still to come, so it is queried again.
    Unsaved,
}

impl Default for PipelineProbe {
    fn default() -> Self {
        let now = Instant::now();
        Self {
            created_at: now,
            last_sample: None,
            up_nodes: BTreeSet::new(),
            trackers: BTreeMap::new(),
            next_graph_query: now,
            has_seen_graphs: false,
            failures: BTreeMap::new(),
            durability: BTreeMap::new(),
        }
    }
}

impl PipelineProbe {
    fn record(&mut self, key: &str, position: i64, backlog: i64) -> PipelineHealth {
        let tracker = self.trackers.entry(key.to_owned()).or_default();
        tracker.record(
            position,
            u64::try_from(backlog).unwrap_or(0),
            millis(self.created_at.elapsed()),
        )
    }

    /// Rates each standby cluster by its progress towards `newest`, the master's newest task id.
    /// Returns `None` if a row cannot be read.
    fn judge_standbys(&mut self, standbys: &Table, newest: i64) -> Option<Vec<Pipeline>> {
        let mut last_tasks: BTreeMap<String, i64> = BTreeMap::new();
        for row in 0..standbys.rows {
            // Name a standby by all its controllers: the connected one changes with each election.
            let controllers = text(standbys, "allControllersInRaft", row)
                .or_else(|| text(standbys, "connectedController", row))?;
            let sorted: BTreeSet<&str> = controllers.split(',').map(str::trim).collect();
            let name = Vec::from_iter(sorted).join(",");
            let last_task = integer(standbys, "lastFinishedTaskId", row)?;
            last_tasks.entry(name).and_modify(|it| *it = last_task.max(*it)).or_insert(last_task);
        }

        let mut pipelines = Vec::new();
        for (name, last_task) in last_tasks {
            let backlog = newest.saturating_sub(last_task.max(0));
            let health = self.record(&name, last_task, backlog);
            pipelines.push(Pipeline::new(PipelineId::ToStandby(name), health));
        }
        Some(pipelines)
    }

    /// Rates a standby's replication by its worst queue. Returns `None` if a row cannot be read.
    fn judge_queues(&mut self, queues: &Table) -> Option<Vec<Pipeline>> {
        let mut worst = PipelineHealth::Healthy;
        for row in 0..queues.rows {
            let status = text(queues, "status", row)?;
            let backlog = integer(queues, "unfinishedTasks", row)
                .or_else(|| integer(queues, "unifinishedTasks", row))?;
            let queue = integer(queues, "queueId", row)?.to_string();
            let progress = self.record(
                &queue,
                integer(queues, "executionGroupId", row).unwrap_or(-1),
                backlog,
            );
            let is_broken = ["FAILED", "STOPPED"].iter().any(|it| status.eq_ignore_ascii_case(it));
            worst = worst.max(if is_broken { PipelineHealth::Broken(status) } else { progress });
        }
        Some(vec![Pipeline::new(PipelineId::FromMaster, worst)])
    }
}

fn text(table: &Table, column: &str, row: usize) -> Option<String> {
    Some(table.column(column)?.text_at(row)?.into_owned()).filter(|it| !it.is_empty())
}

/// `None` if any row lacks the text.
fn texts(table: &Table, column: &str) -> Option<Vec<String>> {
    (0..table.rows).map(|row| text(table, column, row)).collect()
}

fn integer(table: &Table, column: &str, row: usize) -> Option<i64> {
    table.column(column)?.integer(row)
}

fn unreadable(function: &Function) -> String {
    format!("`{function}` has no readable answer")
}

fn has_setting(facts: &ClusterFacts, key: &str, value: &str) -> bool {
    let mut settings = facts.settings.known().into_iter().flat_map(|it| &it.values);
    settings
        .any(|it| it.key.eq_ignore_ascii_case(key) && it.value.trim().eq_ignore_ascii_case(value))
}

fn graph_health(status: &str) -> PipelineHealth {
    match status.to_lowercase().as_str() {
        "running" => PipelineHealth::Healthy,
        "stopping" | "stopped" | "destroying" | "destroyed" => PipelineHealth::Retired,
        _ => PipelineHealth::Broken(ellipsize(status, STATUS_MAX).to_string()),
    }
}

/// Empty unless every task names its node.
fn task_nodes(tasks: &str) -> BTreeSet<String> {
    let tasks: Vec<serde_json::Value> = serde_json::from_str(tasks).unwrap_or_default();
    let node = |task: &serde_json::Value| Some(task.get("node")?.as_str()?.to_owned());
    tasks.iter().map(node).collect::<Option<_>>().unwrap_or_default()
}

impl Prober {
    /// Samples replication and stream graphs, or reuses a recent sample. Progress tracking starts
    /// over when a node goes up or down, or the last sample has expired.
    pub(super) async fn probe_pipelines(&self, facts: &ClusterFacts) -> PipelineFacts {
        let Observed::Known(nodes) = &facts.nodes else { return PipelineFacts::default() };
        let mut probe = self.0.pipelines.lock().await;
        let up = up_nodes(nodes);
        let age = probe.last_sample.as_ref().map(|(at, _)| at.elapsed());
        if probe.up_nodes != up || age.is_none_or(|age| age > EXPIRY) {
            probe.trackers.clear();
            probe.up_nodes = up;
            probe.next_graph_query = Instant::now();
        } else if let Some((_, last)) =
            probe.last_sample.as_ref().filter(|(at, _)| at.elapsed() < INTERVAL)
        {
            return last.clone();
        }

        let replication = self.sample_replication(&mut probe, facts, nodes).await;
        let sample = PipelineFacts {
            replication,
            graphs: self.sample_graphs(&mut probe, facts, nodes).await,
        };
        probe.last_sample = Some((Instant::now(), sample.clone()));
        sample
    }

    async fn query_table(
        &self,
        node: &NodeSpec,
        function: &Function,
        arguments: &[Value],
    ) -> Result<Table, String> {
        match self
            .0
            .pool
            .query(node, function, arguments, &CallOptions::normal(SAMPLE_TIMEOUT))
            .await
        {
            Ok(Value::Table(table)) => Ok(table),
            Ok(_) => Err(unreadable(function)),
            Err(error) => Err(error.describe()),
        }
    }

    /// Asks the controllers in turn, the leader first, for the health of replication. Returns
    /// `None` if the cluster does not replicate, or its leader is unknown.
    async fn sample_replication(
        &self,
        probe: &mut PipelineProbe,
        facts: &ClusterFacts,
        nodes: &[ClusterNode],
    ) -> Option<Observed<Vec<Pipeline>>> {
        let is_mode = |mode| has_setting(facts, "clusterReplicationMode", mode);
        let is_master = is_mode("master");
        let function = if is_master {
            &GET_RECENT_SLAVE_REPLICATION_INFO
        } else if is_mode("slave") {
            &GET_SLAVE_REPLICATION_QUEUE_STATUS
        } else {
            return None;
        };

        let leader = facts.leader.known()?;
        let is_candidate = |node: &&ClusterNode| {
            let is_running_controller =
                node.spec.role == NodeRole::Controller && probe.up_nodes.contains(&node.spec.alias);
            node.spec.alias == *leader || is_running_controller
        };
        let mut controllers = Vec::from_iter(nodes.iter().filter(is_candidate));
        controllers.sort_by_key(|it| it.spec.alias != *leader);

        let deadline = Instant::now() + ATTEMPTS_DEADLINE;
        let mut first_error = None;
        for ClusterNode { spec, version, .. } in controllers {
            let result = if let Some(version) = version.known()
                && !function.exists_in(version)
            {
                Err(format!("{version} has no `{function}`"))
            } else if is_master {
                self.sample_master(probe, spec).await
            } else {
                self.sample_standby(probe, spec).await
            };
            match result {
                // An empty list from a follower proves nothing, so ask the next controller.
                Ok(pipelines) if spec.alias != *leader && pipelines.is_empty() => {}
                Ok(pipelines) if pipelines.is_empty() && !is_master => {
                    let idle = Pipeline::new(PipelineId::FromMaster, PipelineHealth::Healthy);
                    return Some(Observed::Known(vec![idle]));
                }
                Ok(pipelines) => return Some(Observed::Known(pipelines)),
                Err(why) => first_error = first_error.or(Some(why)),
            }
            if Instant::now() >= deadline {
                break;
            }
        }
        first_error.map(Observed::Unknown)
    }

    /// Empty if the controller lists no queue.
    async fn sample_standby(
        &self,
        probe: &mut PipelineProbe,
        controller: &NodeSpec,
    ) -> Result<Vec<Pipeline>, String> {
        let queues = self.query_table(controller, &GET_SLAVE_REPLICATION_QUEUE_STATUS, &[]).await?;
        if queues.rows == 0 {
            return Ok(Vec::new());
        }
        probe.judge_queues(&queues).ok_or_else(|| unreadable(&GET_SLAVE_REPLICATION_QUEUE_STATUS))
    }

    async fn sample_master(
        &self,
        probe: &mut PipelineProbe,
        controller: &NodeSpec,
    ) -> Result<Vec<Pipeline>, String> {
        let standbys =
            self.query_table(controller, &GET_RECENT_SLAVE_REPLICATION_INFO, &[]).await?;
        if standbys.rows == 0 {
            return Ok(Vec::new());
        }

        let script = catalogue::newest_replication_task();
        let call = CallOptions::normal(SAMPLE_TIMEOUT);
        let response =
            self.0.pool.run_script(controller, &script, &call).await.map_err(|e| e.describe())?;
        let column = response
            .table()
            .and_then(|it| it.column("newest"))
            .ok_or_else(|| unreadable(&GET_MASTER_REPLICATION_STATUS))?;
        // The newest task id is null before the first task.
        let pipelines = probe.judge_standbys(&standbys, column.integer(0).unwrap_or(0));
        pipelines.ok_or_else(|| unreadable(&GET_RECENT_SLAVE_REPLICATION_INFO))
    }

    /// Asks running nodes in turn for the stream graphs; nodes whose query failed come last.
    /// Returns `None` if no node can list graphs, or the cluster does not seem to use Orca.
    async fn sample_graphs(
        &self,
        probe: &mut PipelineProbe,
        facts: &ClusterFacts,
        nodes: &[ClusterNode],
    ) -> Option<Observed<Vec<Pipeline>>> {
        let function = &GET_STREAM_GRAPH_META;
        let can_list_graphs = |node: &&ClusterNode| {
            function.on.includes(node.spec.role)
                && probe.up_nodes.contains(&node.spec.alias)
                && node.version.known().is_some_and(|it| function.exists_in(it))
        };
        let candidates = Vec::from_iter(nodes.iter().filter(can_list_graphs));
        let oldest = candidates.iter().filter_map(|it| it.version.known()).min()?;

        let is_expected = probe.has_seen_graphs || has_setting(facts, ENABLE_ORCA, "true");
        // Unless Orca is known to be in use, send no query while a node is down.
        if !is_expected && probe.up_nodes.len() < nodes.len() {
            let may_be_on =
                is_orca_on_by_default(oldest) && !has_setting(facts, ENABLE_ORCA, "false");
            return may_be_on.then(|| Observed::Unknown("a node is down".to_owned()));
        }
        if !is_expected && Instant::now() < probe.next_graph_query {
            return probe.last_sample.as_ref().and_then(|(_, last)| last.graphs.clone());
        }

        probe.next_graph_query = Instant::now() + UNUSED_INTERVAL;
        let attempts_max = if is_expected { ATTEMPTS_PER_VERSION } else { 1 };
        match self.query_graphs_in_turn(probe, candidates, attempts_max).await? {
            Ok(graphs) => Some(Observed::Known(graphs)),
            // A server on which Orca is off refuses the call, so errors count only if it is in use.
            Err(why) if is_expected || probe.has_seen_graphs => Some(Observed::Unknown(why)),
            Err(_) => None,
        }
    }

    /// Asks up to `attempts_max` candidates of each version, and records their failures in `probe`.
    /// Returns the first answer, or else the first error; `None` if no node was asked.
    async fn query_graphs_in_turn(
        &self,
        probe: &mut PipelineProbe,
        mut candidates: Vec<&ClusterNode>,
        attempts_max: usize,
    ) -> Option<Result<Vec<Pipeline>, String>> {
        candidates.sort_by_key(|it| probe.failures.get(&it.spec.alias).copied());
        let deadline = Instant::now() + ATTEMPTS_DEADLINE;
        let mut attempts = BTreeMap::new();
        let mut first_error = None;
        for ClusterNode { spec: node, version, .. } in candidates {
            let count = attempts.entry(version.known()).or_insert(0);
            *count += 1;
            if *count > attempts_max || Instant::now() >= deadline {
                continue;
            }

            let result = tokio::time::timeout(SAMPLE_TIMEOUT, self.query_graphs(probe, node)).await;
            match result.unwrap_or_else(|_| Err(format!("`{}` did not answer in time", node.alias)))
            {
                Ok(graphs) => return Some(Ok(graphs)),
                Err(why) => first_error = first_error.or(Some(why)),
            }
            probe.failures.insert(node.alias.clone(), Instant::now());
        }
        first_error.map(Err)
    }

    /// Lists the stream graphs with their health, and whether a restart would lose their state.
    async fn query_graphs(
        &self,
        probe: &mut PipelineProbe,
        node: &NodeSpec,
    ) -> Result<Vec<Pipeline>, String> {
        let started_at = Instant::now();
        let table = self.query_table(node, &GET_STREAM_GRAPH_META, &[]).await?;
        probe.has_seen_graphs |= table.rows > 0;

        let mut graphs = Vec::new();
        let mut keys = BTreeSet::new();
        for row in 0..table.rows {
            let cell = |column| text(&table, column, row);
            let (name, status) = cell("fqn")
                .zip(cell("status"))
                .ok_or_else(|| unreadable(&GET_STREAM_GRAPH_META))?;
            let mut graph = Pipeline::new(PipelineId::Graph(name.clone()), graph_health(&status));
            if graph.health != PipelineHealth::Retired {
                if keys.len() == GRAPHS_MAX {
                    return Err(format!("the cluster has more than {GRAPHS_MAX} stream graphs"));
                }

                let key = format!("{name} {:?} {:?}", cell("id"), cell("checkpointConfig"));
                let durability =
                    self.refresh_durability(probe, node, &name, &key, started_at).await;

                graph.is_volatile = durability.is_some_and(|it| it != Durability::Safe);
                graph.is_volatility_unknown = durability.is_none();
                graph.nodes = task_nodes(&cell("tasks").unwrap_or_default());
                keys.insert(key);
            }
            graphs.push(graph);
        }

        probe.durability.retain(|key, _| keys.contains(key));
        Ok(graphs)
    }

    /// Returns a graph's durability, which `probe` caches under `key`. Queries get only part of the
    /// sample's time limit, so that the health of all graphs is still reported in time.
    async fn refresh_durability(
        &self,
        probe: &mut PipelineProbe,
        node: &NodeSpec,
        name: &str,
        key: &str,
        sample_start: Instant,
    ) -> Option<Durability> {
        let cached = probe.durability.get(key).copied();
        let is_due = match cached {
            Some(Durability::Safe | Durability::Volatile) => false,
            Some(Durability::Unsaved) => sample_start.elapsed() < SAMPLE_TIMEOUT / 3,
            None => sample_start.elapsed() < SAMPLE_TIMEOUT * 2 / 3,
        };
        if !is_due {
            return cached;
        }

        let durability = self.query_durability(node, name).await?;
        probe.durability.insert(key.to_owned(), durability);
        Some(durability)
    }

    /// Queries whether a graph's state survives a restart. Returns `None` if a query fails.
    async fn query_durability(&self, node: &NodeSpec, name: &str) -> Option<Durability> {
        let arguments = [Value::text(name)];
        let call = CallOptions::normal(SAMPLE_TIMEOUT);
        let settings =
            self.0.pool.query(node, &GET_ORCA_CHECKPOINT_CONFIG, &arguments, &call).await.ok()?;
        let has_checkpoints = settings.dictionary()?.value("enable")?.boolean()?;
        if has_checkpoints {
            let jobs =
                self.query_table(node, &GET_ORCA_CHECKPOINT_JOB_INFO, &arguments).await.ok()?;
            if texts(&jobs, "status")?.iter().any(|it| it.eq_ignore_ascii_case("SUCCESS")) {
                return Some(Durability::Safe);
            }
        }

        let engines =
            self.query_table(node, &GET_ORCA_STREAM_ENGINE_META, &arguments).await.ok()?;
        let has_state =
            texts(&engines, "type")?.iter().any(|it| !it.to_lowercase().contains("stateless"));
        Some(match (has_state, has_checkpoints) {
            (false, _) => Durability::Safe,
            (true, false) => Durability::Volatile,
            (true, true) => Durability::Unsaved,
        })
    }
}

#[cfg(test)]
mod tests {
    use grayfin_types::pipelines::{RECENT_MS, STALL_MS};

    use super::*;
    use crate::ddb::Vector;

    fn table<const N: usize>(columns: [(&str, Vector); N]) -> Table {
        let rows = columns[0].1.len();
        Table { rows, columns: columns.map(|(name, column)| (name.to_owned(), column)).to_vec() }
    }

    /// The first queue is idle.
    fn standby(
        probe: &mut PipelineProbe,
        group: i32,
        backlog: i32,
        status: &str,
    ) -> PipelineHealth {
        let queues = table([
            ("queueId", Vector::int(vec![0, 1])),
            ("unifinishedTasks", Vector::int(vec![0, backlog])),
            ("executionGroupId", Vector::int(vec![-1, group])),
            ("status", Vector::text(["FINISHED", status])),
        ]);
        probe.judge_queues(&queues).unwrap().remove(0).health
    }

    #[test]
    fn a_standby_passes_while_it_is_idle_or_advances_however_far_behind() {
        let mut probe = PipelineProbe::default();
        assert_eq!(standby(&mut probe, 7, 900, "EXECUTING"), PipelineHealth::Unconfirmed);
        assert_eq!(standby(&mut probe, 7, 950, "EXECUTING"), PipelineHealth::Unconfirmed);
        assert_eq!(standby(&mut probe, 8, 90_000, "EXECUTING"), PipelineHealth::Healthy);
        probe.created_at = probe.created_at.checked_sub(Duration::from_millis(RECENT_MS)).unwrap();
        assert_eq!(standby(&mut probe, 8, 90_000, "EXECUTING"), PipelineHealth::Unconfirmed);
        probe.created_at = probe.created_at.checked_sub(Duration::from_millis(STALL_MS)).unwrap();
        assert_eq!(standby(&mut probe, 8, 90_001, "EXECUTING"), PipelineHealth::Stalled);
        assert_eq!(
            standby(&mut probe, -1, 0, "STOPPED"),
            PipelineHealth::Broken("STOPPED".to_owned())
        );
        assert_eq!(standby(&mut probe, -1, 0, "FINISHED"), PipelineHealth::Healthy);
    }

    #[test]
    fn a_standby_keeps_its_name_across_an_election_and_is_idle_at_the_newest_task() {
        let mut probe = PipelineProbe::default();
        let mut judge = |all: &str, newest| {
            let columns = [
                ("connectedController", Vector::text(all.split(',').take(1))),
                ("allControllersInRaft", Vector::text([all])),
                ("lastFinishedTaskId", Vector::int(vec![233])),
            ];
            probe.judge_standbys(&table(columns), newest).unwrap().remove(0)
        };
        let id = || PipelineId::ToStandby("a:1,b:1".to_owned());
        assert_eq!(judge("a:1,b:1", 234), Pipeline::new(id(), PipelineHealth::Unconfirmed));
        assert_eq!(judge("b:1, a:1", 233), Pipeline::new(id(), PipelineHealth::Healthy));
        assert_eq!(probe.judge_queues(&table([("other", Vector::int(vec![1]))])), None);
    }

    #[test]
    fn tasks_that_cannot_be_read_may_be_on_any_node() {
        assert_eq!(
            task_nodes(r#"[{"id":0,"node":"c1"},{"node":"c2"}]"#),
            ["c1", "c2"].map(str::to_owned).into()
        );
        assert_eq!([r#"[{"node":"c1"},{"id":1}]"#, "c1"].map(|it| task_nodes(it).len()), [0, 0]);
    }
}
