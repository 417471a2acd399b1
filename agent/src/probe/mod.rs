//! Looking: what is true on this host and, when this host is the observer, in its cluster.
//!
//! [`Prober`] gathers [`HostFacts`] and [`ClusterFacts`], and answers the single questions that steps have
//! ([`node_control`]). It never acts by itself; the few commands that steps need from DolphinDB (start data nodes, flush
//! caches) are here too, because they use the same accounts and connections.
//!
//! Whatever cannot be found out is unknown with a reason; unknown never means fine. Every call has a
//! deadline, and a look as a whole ends in bounded time.

mod api_check;
mod calendar;
mod chunks;
pub mod cluster;
mod commands;
mod environment;
mod features;
mod host;
mod init_script;
mod leader;
mod licence;
mod live_config;
mod memory;
mod node;
pub mod node_control;
mod raft_groups;
mod restarts;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use grayfin_proto::dial;
use grayfin_types::{
    ClusterId, DdbVersion, Generation, HostId, NodeAlias,
    cluster::{BaselineRequest, ClusterFacts},
    host::{AgentStatus, HostFacts, NodeSpec, ProcessState},
    ids::NodeRole,
    reason::Observed,
    temporary_settings::TemporarySetting,
};
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::Semaphore,
    task::{JoinError, JoinSet},
};

use self::environment::FileId;
use crate::{
    config::Installation,
    ddb::{CallOptions, Tls, accounts::Credentials, pool::Pool},
    files::{RealDisk, write_durably},
    host::{
        NodeProcess, Processes,
        config_files::{
            self, ConfigPaths, ConfigStamp, ConfiguredNodes, DdbConfig, SeenSites, is_here,
        },
        logs,
    },
    ledger::Ledger,
};

pub use api_check::{Accounts, ApiCheckFailure, ApiCheckOutcome, ApiCheckResult};
pub use commands::CommandError;
pub(crate) use environment::exposed_backups;
pub(crate) use features::OLAP;
pub use memory::PendingTransactions;
pub use node::NodeResponse;
pub use node_control::ProbedNodes;

/// Whatever becomes of the host agent, nothing that [`FactSource::change_controller`] asked of the controller happens
/// later than this after it was sent. A healthy one needs milliseconds.
pub const CALL_LIVES: Duration = Duration::from_secs(10);

/// The running DolphinDB controller of this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalController {
    /// Its name in the cluster.
    pub alias: NodeAlias,
    /// Names its process; none if it surely does not run.
    pub process: Option<String>,
    /// Its restart interval in seconds.
    pub interval_s: Observed<u64>,
}

/// What came of changing a temporary setting, if it did not simply fail.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Applied {
    /// The controller took it.
    Done,
    /// This version cannot be told, for this reason, and its host can go down without.
    Unsupported(String),
    /// The controller takes it only while it leads, as these words of it say. Only a leader acts on it.
    OnlyAsLeader(String),
}

/// Probes hosts and clusters, and applies temporary settings. A probe always ends: what timed out is unknown. The
/// caller numbers the results and adds the boot id.
pub trait FactSource: Send + Sync + 'static {
    /// Looks at this host. With the version of a package it also hashes and reads that through, and weighs the
    /// backup (preflight).
    fn host_facts(
        &self,
        cluster: &ClusterId,
        standing: AgentStatus,
        package: Option<&str>,
    ) -> impl Future<Output = HostFacts> + Send;
    /// Looks at the whole cluster, as its designated observer. Scans the chunks if that is wanted, but keeps its
    /// own limits, and compares them with a list from before a rollout.
    fn cluster_facts(
        &self,
        cluster: &ClusterId,
        chunks: bool,
        list: Option<&BaselineRequest>,
    ) -> impl Future<Output = ClusterFacts> + Send;
    /// Looks at this host's controller; none on a host without one. Says why that is unknown.
    fn controller(
        &self,
        cluster: &ClusterId,
    ) -> impl Future<Output = Result<Option<LocalController>, String>> + Send;
    /// Makes a temporary setting on this host's controller, or restores it (S10). May be called again. Says why it
    /// could not. Returns only when nothing that it asked for can happen any more: what is done next comes behind
    /// it.
    fn change_controller(
        &self,
        cluster: &ClusterId,
        effect: TemporarySetting,
        undo: bool,
    ) -> impl Future<Output = Result<Applied, String>> + Send;
    /// Asks the cluster's DolphinDB on which days a market trades: `YYYY-MM-DD`, of this year and the next.
    fn trading_days(
        &self,
        cluster: &ClusterId,
        market: &str,
    ) -> impl Future<Output = Observed<BTreeSet<String>>> + Send;
}

/// Reads the host agent's standing from its ledger.
pub fn agent_status(ledger: &Ledger, generation: Generation) -> AgentStatus {
    ledger.state(|state| AgentStatus {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        generation,
        ledger_id: ledger.id().clone(),
        ledger_position: state.position,
        floor: state.floor,
        open_lock: state.open_lock(),
    })
}

/// What changes slowly is looked at again after this time, or at a full look.
const SLOW: Duration = Duration::from_secs(30);

/// Nodes asked at the same time: a cluster of 300 nodes is asked in ten rounds.
const ASKED_AT_ONCE: usize = 32;
/// The live list of nodes is asked again after this time.
const LIVE_AGE_MAX: Duration = Duration::from_secs(30);

/// How long things may take.
#[derive(Debug, Clone)]
pub struct Options {
    /// For one question to one node.
    pub probe: Duration,
    /// For one part of a chunk scan: a table of 10 million rows is built.
    pub scan: Duration,
    /// For starting and stopping data nodes and flushing caches.
    pub command: Duration,
    /// For one call that changes a setting of this host's controller: it has ended by then, whether it was
    /// answered or not.
    pub effect: Duration,
    /// TLS towards the nodes, where they have it on.
    pub tls: Option<Tls>,
}

impl Default for Options {
    /// A healthy node answers in milliseconds, urgent calls even when it is busy.
    fn default() -> Self {
        Self {
            probe: Duration::from_secs(2),
            scan: Duration::from_secs(120),
            command: Duration::from_secs(60),
            effect: CALL_LIVES,
            tls: None,
        }
    }
}

/// How closely to look at the host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Depth {
    /// Cheap: what changes, and what was found out earlier.
    Cheap,
    /// Everything, as for a preflight: the backup is weighed, and the package of this version is
    /// read through.
    Full {
        /// The version, if there is one already.
        package: Option<DdbVersion>,
    },
}

/// Looks at one installation and its cluster. Clones share everything.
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
    memo: Mutex<ProbeCache>,
    markers: logs::LogFollower,
    scanner: chunks::Scanner,
    used: features::UsageCache,
    /// `getClusterPerf` is asked once at a time.
    cluster_turn: tokio::sync::Mutex<()>,
    host_cache: host::Cache,
}

/// Results that are reused between probes.
#[derive(Debug)]
struct ProbeCache {
    places: ConfigPaths,
    /// What the files said, their state then, and what had been seen here.
    configured: Option<(ConfigStamp, SeenSites, Arc<DdbConfig>)>,
    /// Who runs here, or did: that stays true while it is down.
    seen: SeenSites,
    live: Option<(Instant, ConfiguredNodes)>,
    /// Where nodes log, by what their processes said.
    logs: BTreeMap<NodeAlias, PathBuf>,
    cluster_cfg: Option<cluster::ClusterCfg>,
    /// What members of Raft groups had to reach, by kind and id of the group.
    groups: BTreeMap<(String, String), raft_groups::CatchUpTracker>,
    /// The next `startDataNode` names nodes by `host:port` first.
    starts_by_site: bool,
}

/// Processes and configuration of this host, found without a query to a node.
#[derive(Debug, Clone)]
struct LocalFacts {
    processes: Processes,
    pub(crate) configured: Arc<DdbConfig>,
}

/// Who is in the cluster.
#[derive(Debug, Clone)]
struct Topology {
    /// Every node, as the files name it or, without files, the live configuration.
    pub(crate) all: Vec<NodeSpec>,
    /// This host's.
    pub(crate) own: Vec<NodeSpec>,
    pub(crate) digest: Observed<String>,
    /// Processes of nodes that nobody configured.
    strangers: Vec<NodeProcess>,
}

impl Prober {
    /// Makes a prober; looks at nothing yet.
    pub fn new(
        host: HostId,
        installation: Arc<Installation>,
        state_dir: PathBuf,
        options: Options,
    ) -> Self {
        let credentials = Arc::new(Credentials::new(installation.credentials_file.clone()));
        let memo = ProbeCache {
            places: ConfigPaths::below(&installation.work_dir),
            configured: None,
            seen: SeenSites::new(),
            live: None,
            logs: BTreeMap::new(),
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
            memo: Mutex::new(memo),
            markers: logs::LogFollower::default(),
            scanner: chunks::Scanner::default(),
            used: features::UsageCache::default(),
            cluster_turn: tokio::sync::Mutex::new(()),
            host_cache: host::Cache::default(),
        }))
    }

    pub fn installation(&self) -> &Arc<Installation> {
        &self.0.installation
    }

    /// Returns the connections, for others who speak to the same cluster.
    pub fn pool(&self) -> &Pool {
        &self.0.pool
    }

    /// Returns every node of the cluster, as the configuration names it. Empty if that is unknown.
    pub async fn nodes(&self) -> Vec<NodeSpec> {
        let local = self.0.local().await;
        self.topology(&local).await.all
    }

    /// Returns the nodes of this host.
    pub async fn own_nodes(&self) -> Vec<NodeSpec> {
        let local = self.0.local().await;
        self.topology(&local).await.own
    }

    /// Works out who is in the cluster and who is this host's own.
    async fn topology(&self, local: &LocalFacts) -> Topology {
        let configured = &local.configured;
        let (mut all, digest) = match &configured.nodes {
            Observed::Known(Some(nodes)) => (nodes.nodes.clone(), nodes.digest.clone()),
            Observed::Known(None) => match self.live_nodes(configured).await {
                Ok(nodes) => (nodes.nodes, nodes.digest),
                Err(why) => (vec![], Observed::Unknown(why)),
            },
            Observed::Unknown(why) => (vec![], Observed::Unknown(why.clone())),
        };
        configured.add_controllers(&mut all);
        let processes = &local.processes;
        let seen = |spec: &NodeSpec| processes.of(spec).is_some();
        let own: Vec<NodeSpec> =
            all.iter().filter(|s| configured.is_own(&all, s) || seen(s)).cloned().collect();
        dial::keep_off(own.iter().map(|spec| spec.port));
        let known = |process: &NodeProcess| {
            own.iter().any(|spec| process.alias.as_ref() == Some(&spec.alias))
        };
        let strangers = processes.found().iter().filter(|p| !known(p)).cloned().collect();
        Topology { all, own, digest, strangers }
    }

    /// Asks controllers for the live list of nodes, one after the other; remembers it for a while.
    async fn live_nodes(&self, configured: &DdbConfig) -> Result<ConfiguredNodes, String> {
        if let Some((at, nodes)) = &self.0.memo().live
            && at.elapsed() < LIVE_AGE_MAX
        {
            return Ok(nodes.clone());
        }
        let mut why = "neither `cluster.nodes` nor `agent.cfg` names a controller".to_owned();
        let own = configured.controller.iter();
        for site in own.chain(&configured.known_controllers) {
            let spec = site.spec(NodeRole::Controller);
            let call = CallOptions::urgent(self.0.options.probe);
            match cluster::nodes_of(&self.0.pool, &spec, &call).await {
                Ok(nodes) => {
                    self.0.memo().live = Some((Instant::now(), nodes.clone()));
                    return Ok(nodes);
                }
                Err(error) => why = format!("the live list of nodes is unknown: {error}"),
            }
        }
        Err(why)
    }

    /// Asks about many things at once, at most [`ASKED_AT_ONCE`] at a time; answers come in the order of the
    /// things. Dropping the future cancels all.
    async fn each<I, T, F>(&self, things: Vec<I>, ask: impl Fn(Self, I) -> F) -> Vec<T>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let permits = Arc::new(Semaphore::new(ASKED_AT_ONCE));
        let mut running = JoinSet::new();
        for (at, thing) in things.into_iter().enumerate() {
            let (permits, answer) = (Arc::clone(&permits), ask(self.clone(), thing));
            running.spawn(async move {
                let _permit = permits.acquire_owned().await;
                (at, answer.await)
            });
        }
        let mut answers = Vec::new();
        while let Some(ended) = running.join_next().await {
            answers.push(result_of(ended).await);
        }
        answers.sort_by_key(|(at, _)| *at);
        answers.into_iter().map(|(_, answer)| answer).collect()
    }
}

impl Inner {
    fn memo(&self) -> MutexGuard<'_, ProbeCache> {
        self.memo.lock()
    }

    /// Looks at processes and files.
    async fn local(self: &Arc<Self>) -> LocalFacts {
        let inner = Arc::clone(self);
        off_thread(move || inner.local_blocking()).await
    }

    fn local_blocking(&self) -> LocalFacts {
        self.pool.credentials().refresh();
        let mut processes = Processes::probe(&self.installation);
        let (places, seen, known) = {
            let mut memo = self.memo();
            // A running process says where its files are; that stays true while it is down.
            for process in processes.found() {
                memo.places.follow(process);
                if let Some(role @ (NodeRole::Controller | NodeRole::DdbAgent)) = process.role {
                    memo.seen.insert(role, process.site.clone());
                }
            }
            (memo.places.clone(), memo.seen.clone(), memo.configured.clone())
        };
        // Files on a silent volume hang. Whoever needs the memo meanwhile must not.
        let stamp = places.stamp();
        let is_settled =
            stamp.iter().flatten().all(|(_, _, changed, _)| config_files::is_settled(*changed));
        let configured = match known.filter(|_| is_settled) {
            Some((before, then, configured))
                if before == stamp && then == seen && configured.is_certain =>
            {
                configured
            }
            Some(_) | None => {
                let mut configured = DdbConfig::load(&places);
                configured.believe(&places, &seen, &is_here);
                Arc::new(configured)
            }
        };
        if processes.found().iter().any(|process| process.site.is_none()) {
            let live = || self.memo().live.as_ref().map(|(_, nodes)| nodes.clone());
            let all = configured.nodes.known().cloned().flatten().or_else(live);
            let all = all.map(|nodes| nodes.nodes).unwrap_or_default();
            let own = all.iter().filter(|spec| configured.is_own(&all, spec));
            processes.recognise(&own.cloned().collect::<Vec<_>>());
        }
        let mut memo = self.memo();
        let log = |process: &NodeProcess| process.alias.clone().zip(process.log.clone());
        memo.logs.extend(processes.found().iter().filter_map(log));
        memo.configured = Some((stamp, seen, Arc::clone(&configured)));
        LocalFacts { processes, configured }
    }
}

/// Takes a result for a fact.
fn fact<T>(result: Result<T, String>) -> Observed<T> {
    match result {
        Ok(value) => Observed::Known(value),
        Err(why) => Observed::Unknown(why),
    }
}

/// Does what may block on a thread for that: there are only a few others.
async fn off_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    result_of(tokio::task::spawn_blocking(work).await).await
}

/// Takes the result of a task. A panic in it goes on here: the answers of the others are not the whole answer.
async fn result_of<T>(ended: Result<T, JoinError>) -> T {
    match ended {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // This process is ending, and nobody may act on half an answer.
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
        standing: AgentStatus,
        package: Option<&str>,
    ) -> HostFacts {
        let depth = match package {
            None => Depth::Cheap,
            // An unreadable version names no package; the rest of a full look is still wanted.
            Some(version) => Depth::Full { package: version.parse().ok() },
        };
        self.prober(cluster).host_facts(&depth, standing).await
    }

    async fn cluster_facts(
        &self,
        cluster: &ClusterId,
        chunks: bool,
        list: Option<&BaselineRequest>,
    ) -> ClusterFacts {
        self.prober(cluster).cluster_facts(chunks, list).await
    }

    async fn controller(&self, cluster: &ClusterId) -> Result<Option<LocalController>, String> {
        self.prober(cluster).own_controller().await
    }

    async fn change_controller(
        &self,
        cluster: &ClusterId,
        effect: TemporarySetting,
        undo: bool,
    ) -> Result<Applied, String> {
        self.prober(cluster).change_controller(effect, undo).await
    }

    async fn trading_days(&self, cluster: &ClusterId, market: &str) -> Observed<BTreeSet<String>> {
        self.prober(cluster).trading_days(market).await
    }
}

// The version of the program on disk: a process that runs this very file tells it. It is kept in the state
// folder, for a host whose nodes are all down when its agent is started again.

impl Inner {
    /// What the executable on disk claims, by what this host's own nodes answered.
    fn installed(
        &self,
        local: &LocalFacts,
        own: &[NodeSpec],
        answers: &[NodeResponse],
    ) -> Observed<DdbVersion> {
        let path = self.installation.executable_path();
        let id = match environment::file_id(&path) {
            Ok(id) => id,
            Err(error) => return Observed::Unknown(format!("`{}`: {error}", path.display())),
        };
        let told = own.iter().zip(answers).find_map(|(spec, answer)| {
            let pid = local.processes.of(spec)?.identity.pid;
            let running = environment::file_id(Path::new(&format!("/proc/{pid}/exe"))).ok()?;
            // The same inode with the same content.
            (running == id).then(|| answer.version.known().cloned()).flatten()
        });
        if let Some(version) = told {
            self.remember(id, version);
        }
        let known = self.host_cache.state().installed.clone();
        match known.or_else(|| self.kept()) {
            Some((known, version)) if known == id => Observed::Known(version),
            Some(_) | None => Observed::Unknown(format!(
                "no node that runs `{}` has answered with its version",
                path.display()
            )),
        }
    }

    /// The version that a process of the same executable has told.
    fn version_of_executable(&self, pid: u32) -> Option<DdbVersion> {
        let running = environment::file_id(Path::new(&format!("/proc/{pid}/exe"))).ok()?;
        let known = self.host_cache.state().installed.clone();
        known.or_else(|| self.kept()).filter(|(id, _)| *id == running).map(|(_, version)| version)
    }

    fn remember(&self, id: FileId, version: DdbVersion) {
        let known = Some((id, version));
        let mut state = self.host_cache.state();
        if state.installed == known {
            return;
        }
        state.installed.clone_from(&known);
        drop(state);
        let written = serde_json::to_vec(&known).map_err(|e| e.to_string()).and_then(|text| {
            write_durably(&RealDisk, &self.kept_in(), &text, 0o600).map_err(|e| e.to_string())
        });
        if let Err(error) = written {
            tracing::debug!(error, "the installed version is known until the next restart only");
        }
    }

    fn kept(&self) -> Option<(FileId, DdbVersion)> {
        serde_json::from_slice(&fs::read(self.kept_in()).ok()?).ok()?
    }

    fn kept_in(&self) -> PathBuf {
        self.state_dir.join(format!("installed-{}.json", self.installation.cluster))
    }
}

impl Inner {
    /// The log of a node: as its process says, or said when it last ran, or where the package's own scripts
    /// put it.
    fn log_of(&self, local: &LocalFacts, spec: &NodeSpec) -> PathBuf {
        if let Some(log) = local.processes.of(spec).and_then(|process| process.log.clone()) {
            return log;
        }
        if let Some(log) = self.memo().logs.get(&spec.alias) {
            return log.clone();
        }
        let name = match spec.role {
            NodeRole::Controller => "controller",
            NodeRole::DdbAgent => "agent",
            NodeRole::DataNode | NodeRole::ComputeNode => spec.alias.as_str(),
        };
        self.installation.work_dir.join("log").join(format!("{name}.log"))
    }

    /// The error with which a node without a process ended; empty if its log has none.
    fn last_words(&self, local: &LocalFacts, spec: &NodeSpec) -> String {
        if local.processes.state(spec) != ProcessState::Absent {
            return String::new();
        }
        let said = logs::last_error(&self.log_of(local, spec), None);
        said.map(|said| said.to_string()).unwrap_or_default()
    }
}

#[cfg(test)]
pub(crate) mod fake;

#[cfg(test)]
pub(crate) mod tests;
