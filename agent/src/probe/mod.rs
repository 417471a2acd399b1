//! Probing: the state of this host and, when this host is the observer, of its cluster.
//!
//! [`Prober`] gathers [`HostFacts`] and [`ClusterFacts`], and serves the individual queries of
//! steps ([`node_control`]). It never acts on its own; the few commands that steps send to
//! DolphinDB (start data nodes, flush caches) are here too, because they use the same accounts and
//! connections.
//!
//! Whatever cannot be determined is unknown with a reason; unknown never means healthy. Every call
//! has a timeout, and a whole probe finishes in bounded time.

mod api_check;
mod calendar;
pub(crate) mod canary_journals;
mod canary_tables;
mod chunks;
pub mod cluster;
mod commands;
mod edited_files;
mod engines;
pub(crate) mod environment;
mod features;
mod host;
pub(crate) mod init_script;
mod leader;
mod licence;
mod live_config;
mod login;
mod memory;
mod node;
pub mod node_control;
mod pending_settings;
mod pipelines;
mod publishers;
mod queries;
mod raft_groups;
mod restarts;
mod scheduled_jobs;
mod serving;
mod software;
mod subscribe_calls;
mod workload;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use grayfin_proto::net::dial;
use grayfin_types::{
    ClusterId, DdbVersion, Generation, HostId, NodeAlias, RaftGroupKind,
    cluster::{BaselineRequest, ClusterFacts},
    host::{AgentStatus, HostFacts, NodeSpec, ProcessState},
    ids::NodeRole,
    plan::ReadProbe,
    reason::Observed,
    step::Direction,
    temporary_settings::TemporarySetting,
};
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::Semaphore,
    task::{JoinError, JoinSet},
};

use crate::{
    config::Installation,
    ddb::{
        CallOptions, Tls, Value,
        accounts::Credentials,
        catalogue::{GET_CLUSTER_NODES_CFG, GET_CLUSTER_PERF},
        pool::Pool,
    },
    host::{
        NodeProcess, Processes,
        config_files::{
            self, ConfigPaths, ConfigStamp, ConfiguredNodes, DdbConfig, SeenSites, is_local_address,
        },
        logs, started_ms,
    },
    ledger::Ledger,
};

pub use api_check::{AccountCheck, ApiCheckFailure, ApiCheckOutcome, ApiCheckResult};
pub(crate) use canary_tables::{own_database, own_databases, validate_site_table};
pub use commands::CommandError;
pub(crate) use environment::exposed_backups;
pub(crate) use features::OLAP;
pub use memory::PendingTransactions;
pub use node::NodeResponse;
pub use node_control::ProbedNodes;
pub use queries::{RunningQueries, RunningQuery};

/// No call that [`FactSource::apply_temporary_setting`] sends to the controller takes effect later
/// than this after it was sent, whatever happens to the host agent. A healthy controller needs
/// milliseconds.
pub const CALL_LIVES: Duration = Duration::from_secs(10);

/// The running DolphinDB controller of this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalController {
    /// Its name in the cluster.
    pub alias: NodeAlias,
    /// Identifies its process; `None` if it is known not to run.
    pub process: Option<String>,
    /// Its restart interval in seconds.
    pub interval_s: Observed<u64>,
}

/// The outcome of changing a temporary setting, other than a plain failure.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ApplyOutcome {
    /// The controller accepted it.
    Done,
    /// This version does not support it, for this reason, and its host can go down without it.
    Unsupported(String),
    /// The controller accepts it only as the leader, according to this message. Only a leader acts
    /// on it.
    OnlyAsLeader(String),
    /// The call was not sent, or the controller is not ready for it. Unlike a plain failure, that
    /// has changed nothing.
    NotSent(String),
}

/// Probes hosts and clusters, and applies temporary settings. A probe always ends: what timed out
/// is unknown. The caller numbers the results and adds the boot id.
pub trait FactSource: Send + Sync + 'static {
    /// Probes this host. Given a package version, also hashes and verifies that package and
    /// measures the backup (preflight).
    fn host_facts(
        &self,
        cluster: &ClusterId,
        status: AgentStatus,
        package: Option<&str>,
    ) -> impl Future<Output = HostFacts> + Send;
    /// Probes the whole cluster, as its designated observer. Scans the chunks if requested, subject
    /// to its own rate limit, and compares them with the baseline `list`. With `reads`, also
    /// queries every data and compute node.
    fn cluster_facts(
        &self,
        cluster: &ClusterId,
        chunks: bool,
        list: Option<&BaselineRequest>,
        reads: Option<&ReadProbe>,
    ) -> impl Future<Output = ClusterFacts> + Send;
    /// Names the data nodes through which this host's canary is to write in turn.
    fn set_write_targets(&self, cluster: &ClusterId, nodes: Vec<NodeAlias>);
    /// Probes this host's controller; `None` on a host without one. The error says why that is
    /// unknown.
    fn probe_controller(
        &self,
        cluster: &ClusterId,
    ) -> impl Future<Output = Result<Option<LocalController>, String>> + Send;
    /// Applies a temporary setting on this host's controller, or restores it (S10). Idempotent.
    /// Returns only when none of its calls can still take effect, so whatever is done next is
    /// ordered after it.
    fn apply_temporary_setting(
        &self,
        cluster: &ClusterId,
        effect: TemporarySetting,
        direction: Direction,
    ) -> impl Future<Output = Result<ApplyOutcome, String>> + Send;
    /// Queries the cluster's DolphinDB for a market's trading days: `YYYY-MM-DD`, of this year and
    /// the next.
    fn trading_days(
        &self,
        cluster: &ClusterId,
        market: &str,
    ) -> impl Future<Output = Observed<BTreeSet<String>>> + Send;
}

/// Reads the host agent's status from its ledger.
pub fn agent_status(ledger: &Ledger, generation: Generation) -> AgentStatus {
    ledger.state(|state| AgentStatus {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        generation,
        ledger_id: ledger.id().clone(),
        ledger_position: state.position,
        fenced_up_to: state.fenced_up_to,
        open_lock: state.open_token(),
        lent_to: state.lock.as_ref().and_then(|lock| Some(lock.plan.turn.as_ref()?.tool.clone())),
        wall_ms: None,
    })
}

/// Slowly changing facts are re-probed after this time, or on a full probe.
const SLOW: Duration = Duration::from_secs(30);

/// Maximum nodes queried concurrently: a cluster of 300 nodes takes ten rounds.
const ASKED_AT_ONCE: usize = 32;
/// How long the live node list is cached.
const LIVE_AGE_MAX: Duration = Duration::from_secs(30);

/// A prober's timeouts and TLS settings.
#[derive(Debug, Clone)]
pub struct Options {
    /// For one query to one node.
    pub probe: Duration,
    /// For one read probe, whose calls wait in the queue of a busy node.
    pub read: Duration,
    /// For one part of a chunk scan: a table of 10 million rows is built.
    pub scan: Duration,
    /// For starting and stopping data nodes and flushing caches.
    pub command: Duration,
    /// For one call that changes a setting of this host's controller: it is over by then, with or
    /// without a reply.
    pub effect: Duration,
    /// TLS towards the nodes, where they have it on.
    pub tls: Option<Tls>,
}

impl Default for Options {
    /// A healthy node answers in milliseconds, urgent calls even when it is busy.
    fn default() -> Self {
        Self {
            probe: Duration::from_secs(2),
            read: Duration::from_secs(5),
            scan: Duration::from_secs(120),
            command: Duration::from_secs(60),
            effect: CALL_LIVES,
            tls: None,
        }
    }
}

/// How thoroughly to probe the host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProbeDepth {
    /// Probes what changes quickly; the rest comes from the cache.
    Cheap,
    /// Everything, as for a preflight: the backup is measured, and the package of this version is
    /// verified.
    Full {
        /// The version, if there is one already.
        package: Option<DdbVersion>,
    },
}

/// Probes one installation and its cluster. Clones share all state.
#[derive(Debug, Clone)]
pub struct Prober(Arc<Inner>);

/// The state that all clones of a prober share.
#[derive(Debug)]
struct Inner {
    host: HostId,
    installation: Arc<Installation>,
    state_dir: PathBuf,
    options: Options,
    pool: Pool,
    cache: Mutex<ProbeCache>,
    markers: logs::LogFollower,
    scanner: chunks::Scanner,
    usage: features::UsageCache,
    read_probes: Mutex<Option<serving::ReadProbes>>,
    /// The nodes that the canary is to write through, and when the coordinator named them.
    write_targets: Mutex<Option<(Instant, Vec<NodeAlias>)>>,
    /// Serializes calls of `getClusterPerf`.
    cluster_probe_lock: tokio::sync::Mutex<()>,
    /// Held while a refused login is tried on another host.
    login_lock: tokio::sync::Mutex<()>,
    exits: crate::host::exits::ExitWatcher,
    host_cache: host::Cache,
    workloads: Mutex<BTreeMap<NodeAlias, workload::NodeWorkload>>,
    pipelines: tokio::sync::Mutex<pipelines::PipelineProbe>,
}

/// Results that are reused between probes.
#[derive(Debug)]
struct ProbeCache {
    config_paths: ConfigPaths,
    /// The parsed configuration files, with their stamp and the sites seen here at the time.
    configured: Option<(ConfigStamp, SeenSites, Arc<DdbConfig>)>,
    /// The sites of nodes that run here, or did: that stays true while they are down.
    seen_sites: SeenSites,
    live_nodes: Option<(Instant, ConfiguredNodes)>,
    /// The nodes' log files, as seen from their processes.
    logs: BTreeMap<NodeAlias, PathBuf>,
    /// When the last seen process of each node started, in Unix milliseconds.
    started_ms: BTreeMap<NodeAlias, i64>,
    cluster_cfg: Option<cluster::ClusterCfg>,
    /// The catch-up targets of Raft group members, by kind and id of the group.
    groups: BTreeMap<(RaftGroupKind, String), raft_groups::CatchUpTracker>,
    /// The next `startDataNode` names nodes by `host:port` first.
    starts_by_site: bool,
}

/// Processes and configuration of this host, found without a query to a node.
#[derive(Debug, Clone)]
struct LocalFacts {
    processes: Processes,
    pub(crate) configured: Arc<DdbConfig>,
    /// The nodes that run from another directory. Only a probe of the whole host looks for them.
    moved: BTreeMap<NodeAlias, PathBuf>,
}

/// Returns the cached configuration, unless it is uncertain or its files or sites may have changed.
fn reusable_config(
    cached: Option<(ConfigStamp, SeenSites, Arc<DdbConfig>)>,
    stamp: &ConfigStamp,
    sites: &SeenSites,
) -> Option<Arc<DdbConfig>> {
    let is_stamp_stable = stamp
        .iter()
        .flatten()
        .all(|(_, _, changed_at, _)| config_files::is_timestamp_stable(*changed_at));
    let (cached_stamp, cached_sites, configured) = cached?;
    let is_unchanged = is_stamp_stable && cached_stamp == *stamp && cached_sites == *sites;
    (is_unchanged && configured.is_certain).then_some(configured)
}

impl LocalFacts {
    fn process_state(&self, spec: &NodeSpec) -> ProcessState {
        match self.moved.get(&spec.alias) {
            Some(dir) => {
                ProcessState::Unknown(format!("it runs from `{dir}`", dir = dir.display()))
            }
            None => self.processes.state(spec),
        }
    }
}

/// The cluster's nodes, and which of them are local.
#[derive(Debug, Clone)]
struct Topology {
    /// Every node, as the files name it or, without files, the live configuration.
    pub(crate) nodes: Vec<NodeSpec>,
    /// The nodes of this host.
    pub(crate) local_nodes: Vec<NodeSpec>,
    pub(crate) digest: Observed<String>,
    /// Processes of nodes that nobody configured.
    unclaimed_processes: Vec<NodeProcess>,
    /// Why the list of nodes could not be read. Then `nodes` has only controllers.
    list_error: Option<String>,
}

impl Prober {
    /// Creates a prober; probes nothing yet.
    pub fn new(
        host: HostId,
        installation: Arc<Installation>,
        state_dir: PathBuf,
        options: Options,
    ) -> Self {
        let credentials = Credentials::new(installation.credentials_file.clone());
        let credentials = Arc::new(credentials.with_clear_text(installation.clear_text_login));
        let cache = ProbeCache {
            config_paths: ConfigPaths::for_work_dir(&installation.work_dir),
            configured: None,
            seen_sites: SeenSites::new(),
            live_nodes: None,
            logs: BTreeMap::new(),
            started_ms: BTreeMap::new(),
            cluster_cfg: None,
            groups: BTreeMap::new(),
            starts_by_site: false,
        };

        Self(Arc::new(Inner {
            host,
            pool: Pool::new(credentials, options.tls.clone()),
            installation,
            state_dir,
            options,
            cache: Mutex::new(cache),
            markers: logs::LogFollower::default(),
            scanner: chunks::Scanner::default(),
            usage: features::UsageCache::default(),
            read_probes: Mutex::new(None),
            write_targets: Mutex::new(None),
            cluster_probe_lock: tokio::sync::Mutex::new(()),
            login_lock: tokio::sync::Mutex::new(()),
            exits: crate::host::exits::ExitWatcher::default(),
            host_cache: host::Cache::default(),
            workloads: Mutex::default(),
            pipelines: tokio::sync::Mutex::default(),
        }))
    }

    pub fn installation(&self) -> &Arc<Installation> {
        &self.0.installation
    }

    /// The connection pool, for other clients of the same cluster.
    pub fn pool(&self) -> &Pool {
        &self.0.pool
    }

    /// Returns every node of the cluster, as the configuration names it. Empty if that is unknown.
    pub async fn nodes(&self) -> Vec<NodeSpec> {
        let local = self.0.probe_local().await;
        self.topology(&local).await.nodes
    }

    /// Returns the nodes of this host.
    pub async fn local_nodes(&self) -> Vec<NodeSpec> {
        let local = self.0.probe_local().await;
        self.topology(&local).await.local_nodes
    }

    /// Determines the cluster's nodes, and which of them are this host's.
    async fn topology(&self, local: &LocalFacts) -> Topology {
        let configured = &local.configured;
        let list = match &configured.nodes {
            Observed::Known(Some(nodes)) => Ok(nodes.clone()),
            Observed::Known(None) => self.live_nodes(configured).await,
            Observed::Unknown(why) => Err(why.clone()),
        };
        let (mut all_nodes, digest, list_error) = match list {
            Ok(nodes) => (nodes.nodes, nodes.digest, None),
            Err(why) => (vec![], Observed::Unknown(why.clone()), Some(why)),
        };
        configured.add_controllers(&mut all_nodes);

        let processes = &local.processes;
        let has_process = |spec: &NodeSpec| processes.for_node(spec).is_some();
        let local_nodes: Vec<NodeSpec> = all_nodes
            .iter()
            .filter(|s| configured.is_local(&all_nodes, s) || has_process(s))
            .cloned()
            .collect();
        dial::avoid_ports(local_nodes.iter().map(|spec| spec.port));

        let is_claimed = |process: &NodeProcess| {
            local_nodes.iter().any(|spec| process.alias.as_ref() == Some(&spec.alias))
        };
        let unclaimed_processes =
            processes.as_slice().iter().filter(|p| !is_claimed(p)).cloned().collect();
        Topology { nodes: all_nodes, local_nodes, digest, unclaimed_processes, list_error }
    }

    /// Queries the controllers in turn for the live node list; caches it for a while.
    async fn live_nodes(&self, configured: &DdbConfig) -> Result<ConfiguredNodes, String> {
        if let Some((cached_at, nodes)) = &self.0.lock_cache().live_nodes
            && cached_at.elapsed() < LIVE_AGE_MAX
        {
            return Ok(nodes.clone());
        }

        let mut why = "neither `cluster.nodes` nor `agent.cfg` names a controller".to_owned();
        let local_controller = configured.controller.iter();
        for site in local_controller.chain(&configured.known_controllers) {
            let spec = site.to_spec(NodeRole::Controller);
            match self.query_node_list(&spec).await {
                Ok(nodes) => {
                    self.0.lock_cache().live_nodes = Some((Instant::now(), nodes.clone()));
                    return Ok(nodes);
                }
                Err(error) => why = format!("the live list of nodes is unknown: {error}"),
            }
        }
        Err(why)
    }

    /// Queries a controller for the cluster's nodes. Uses a pooled connection: with
    /// `enableAuditLog` on, each new one adds three lines to the audit log.
    async fn query_node_list(&self, controller: &NodeSpec) -> Result<ConfiguredNodes, String> {
        let pool = &self.0.pool;
        let call = CallOptions::urgent(self.0.options.probe);
        let error = match pool.query(controller, &GET_CLUSTER_NODES_CFG, &[], &call).await {
            Ok(response) => return cluster::parse_nodes(&response),
            Err(error) => error,
        };
        // Fall back to `getClusterPerf`, but only on the leader: older versions hang if it is
        // called on several controllers.
        let can_fall_back =
            error.is_unreadable() && self.query_leader_alias(controller).await? == controller.alias;
        if !can_fall_back {
            return Err(error.describe());
        }

        let response = pool.query(controller, &GET_CLUSTER_PERF, &[Value::bool(true)], &call).await;
        let response = response.map_err(|error| error.describe())?;
        let table = response.table().ok_or_else(|| error.describe())?;
        // A list that lacks a node is worse than none.
        let rows = (0..table.rows).map(|row| Ok(cluster::parse_perf_row(table, row, &[])?.spec));
        let nodes: Vec<NodeSpec> = rows.collect::<Result<_, String>>()?;
        ConfiguredNodes::from_specs("getClusterPerf(true)", &nodes)
            .map_err(|error| error.to_string())
    }

    /// Runs `query` on each item concurrently, at most [`ASKED_AT_ONCE`] at a time; results keep
    /// the input order. Dropping the future cancels all.
    async fn fan_out<I, T, F>(&self, items: Vec<I>, query: impl Fn(Self, I) -> F) -> Vec<T>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let permits = Arc::new(Semaphore::new(ASKED_AT_ONCE));
        let mut tasks = JoinSet::new();
        for (index, item) in items.into_iter().enumerate() {
            let permits = Arc::clone(&permits);
            let future = query(self.clone(), item);
            tasks.spawn(async move {
                let _permit = permits.acquire_owned().await;
                (index, future.await)
            });
        }

        let mut results = Vec::new();
        while let Some(join_result) = tasks.join_next().await {
            results.push(unwrap_join(join_result).await);
        }
        results.sort_by_key(|(index, _)| *index);
        results.into_iter().map(|(_, result)| result).collect()
    }
}

impl Inner {
    fn lock_cache(&self) -> MutexGuard<'_, ProbeCache> {
        self.cache.lock()
    }

    /// Probes local processes and configuration files.
    async fn probe_local(self: &Arc<Self>) -> LocalFacts {
        let inner = Arc::clone(self);
        run_blocking(move || inner.probe_local_blocking()).await
    }

    /// Finds this host's DolphinDB processes, and reads the configuration files unless the cached
    /// copy is still current. Remembers each node's start time and log file.
    fn probe_local_blocking(&self) -> LocalFacts {
        self.pool.credentials().refresh();
        let mut processes = Processes::probe(&self.installation);
        let (paths, sites, cached) = {
            let mut cache = self.lock_cache();
            // A running process shows where its files are; that stays true while it is down.
            for process in processes.as_slice() {
                cache.config_paths.update_from_process(process);
                if let Some(role @ (NodeRole::Controller | NodeRole::DdbAgent)) = process.role {
                    cache.seen_sites.insert(role, process.site.clone());
                }
            }
            (cache.config_paths.clone(), cache.seen_sites.clone(), cache.configured.clone())
        };

        // Files on an unresponsive volume hang, so the cache lock is not held here.
        let stamp = paths.stamp();
        let configured = reusable_config(cached, &stamp, &sites).unwrap_or_else(|| {
            let mut configured = DdbConfig::load(&paths);
            configured.reconcile_with_processes(&paths, &sites, &is_local_address);
            Arc::new(configured)
        });
        if processes.as_slice().iter().any(|process| process.site.is_none()) {
            processes.resolve_aliases(&self.known_local_nodes(&configured));
        }

        let alias_and_start =
            |process: &NodeProcess| process.alias.clone().zip(started_ms(&process.identity));
        let alias_and_log = |process: &NodeProcess| process.alias.clone().zip(process.log.clone());
        let starts: Vec<_> = processes.as_slice().iter().filter_map(alias_and_start).collect();
        let mut cache = self.lock_cache();
        cache.started_ms.extend(starts);
        cache.logs.extend(processes.as_slice().iter().filter_map(alias_and_log));
        cache.configured = Some((stamp, sites, Arc::clone(&configured)));
        LocalFacts { processes, configured, moved: BTreeMap::new() }
    }

    /// This host's nodes according to its files, or else to the cached list of a controller.
    fn known_local_nodes(&self, configured: &DdbConfig) -> Vec<NodeSpec> {
        let live_list = || self.lock_cache().live_nodes.as_ref().map(|(_, list)| list.clone());
        let list = configured.nodes.known().cloned().flatten().or_else(live_list);
        let all_nodes = list.map(|list| list.nodes).unwrap_or_default();
        all_nodes.iter().filter(|spec| configured.is_local(&all_nodes, spec)).cloned().collect()
    }
}

fn to_observed<T>(result: Result<T, String>) -> Observed<T> {
    match result {
        Ok(value) => Observed::Known(value),
        Err(why) => Observed::Unknown(why),
    }
}

/// Runs work on the blocking pool: the runtime has only a few worker threads.
async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    unwrap_join(tokio::task::spawn_blocking(work).await).await
}

/// Unwraps a task's result. A panic is resumed here, because the other tasks' results alone are
/// incomplete.
async fn unwrap_join<T>(join_result: Result<T, JoinError>) -> T {
    match join_result {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // This process is shutting down, and nobody may act on a partial result.
        Err(_) => std::future::pending().await,
    }
}

/// The [`FactSource`] over all installations of this host.
#[derive(Debug, Clone)]
pub struct Probers {
    probers: BTreeMap<ClusterId, Prober>,
}

impl Probers {
    /// Takes the probers of all installations; there must be one for each configured cluster.
    pub fn new(probers: BTreeMap<ClusterId, Prober>) -> Self {
        Self { probers }
    }

    fn prober(&self, cluster: &ClusterId) -> &Prober {
        self.probers.get(cluster).expect("the link asks about configured clusters alone")
    }
}

impl FactSource for Probers {
    async fn host_facts(
        &self,
        cluster: &ClusterId,
        status: AgentStatus,
        package: Option<&str>,
    ) -> HostFacts {
        let depth = match package {
            None => ProbeDepth::Cheap,
            // An unreadable version names no package; the rest of a full look is still wanted.
            Some(version) => ProbeDepth::Full { package: version.parse().ok() },
        };
        self.prober(cluster).host_facts(&depth, status).await
    }

    async fn cluster_facts(
        &self,
        cluster: &ClusterId,
        chunks: bool,
        list: Option<&BaselineRequest>,
        reads: Option<&ReadProbe>,
    ) -> ClusterFacts {
        self.prober(cluster).observe_cluster(chunks, list, reads).await
    }

    fn set_write_targets(&self, cluster: &ClusterId, nodes: Vec<NodeAlias>) {
        self.prober(cluster).set_write_targets(nodes);
    }

    async fn probe_controller(
        &self,
        cluster: &ClusterId,
    ) -> Result<Option<LocalController>, String> {
        self.prober(cluster).probe_local_controller().await
    }

    async fn apply_temporary_setting(
        &self,
        cluster: &ClusterId,
        effect: TemporarySetting,
        direction: Direction,
    ) -> Result<ApplyOutcome, String> {
        self.prober(cluster).apply_temporary_setting(effect, direction).await
    }

    async fn trading_days(&self, cluster: &ClusterId, market: &str) -> Observed<BTreeSet<String>> {
        self.prober(cluster).trading_days(market).await
    }
}

impl Inner {
    /// A node's log file: that of its current or last process, or else where the package's own
    /// scripts put it.
    fn log_path(&self, local: &LocalFacts, spec: &NodeSpec) -> PathBuf {
        if let Some(log) = local.processes.for_node(spec).and_then(|process| process.log.clone()) {
            return log;
        }
        if let Some(log) = self.lock_cache().logs.get(&spec.alias) {
            return log.clone();
        }
        let name = match spec.role {
            NodeRole::Controller => "controller",
            NodeRole::DdbAgent => "agent",
            NodeRole::DataNode | NodeRole::ComputeNode => spec.alias.as_str(),
        };
        self.installation.work_dir.join("log").join(format!("{name}.log"))
    }

    /// The error that a node without a process exited with; empty if its log has none.
    fn exit_error(&self, local: &LocalFacts, spec: &NodeSpec) -> String {
        if local.process_state(spec) != ProcessState::Absent {
            return String::new();
        }
        let since_ms = self.lock_cache().started_ms.get(&spec.alias).copied();
        let error = logs::last_exit_error(&self.log_path(local, spec), since_ms);
        error.map(|error| error.to_string()).unwrap_or_default()
    }
}

#[cfg(test)]
pub(crate) mod fake;

#[cfg(test)]
pub(crate) mod tests;
