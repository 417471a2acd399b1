//! Doubles around a real host agent: a coordinator on a real socket with mTLS, and a model host.

pub(crate) mod coordinator;
pub(crate) mod host;
pub(crate) mod package_store;

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use grayfin_agent::{
    config::AgentConfig,
    coordinator_client::Canary,
    ledger::Ledger,
    probe::{ApplyOutcome, FactSource, LocalController},
    serve::{self, Backends},
};
use grayfin_proto::{
    tls::{
        certificate_files,
        certificates::{self, Identity},
    },
    v1,
};
use grayfin_types::{
    ClusterId, Generation, NodeAlias,
    cluster::{BaselineRequest, ClusterFacts},
    host::{AgentStatus, HostFacts, NodeSpec},
    ids::NodeRole,
    plan::{CanaryOrder, CanarySpec, HostPlan, Package, Plan, Policy, ReadProbe},
    reason::Observed,
    rollout::CanaryStatus,
    step::Direction,
    temporary_settings::TemporarySetting,
};
use tokio::sync::mpsc;

pub(crate) const HOST: &str = "host43";
pub(crate) const CLUSTER: &str = "trade";
pub(crate) const OLD: &str = "2.00.8.10";
pub(crate) const NEW: &str = "2.00.8.12";
pub(crate) const NODES: [&str; 3] = ["ctl43", "agent43", "node43"];

pub(crate) use crate::wait::PATIENCE;

/// A directory with everything that one host agent and its coordinator need.
#[derive(Debug)]
pub(crate) struct AgentDir {
    pub(crate) dir: tempfile::TempDir,
}

impl AgentDir {
    pub(crate) fn new() -> Self {
        Self::with_certificate_for(certificates::YEAR)
    }

    /// The host agent's certificate is good for so long.
    pub(crate) fn with_certificate_for(life: Duration) -> Self {
        certificate_files::install_provider();
        let dir = tempfile::Builder::new().prefix("grayfin-agent-").tempdir().unwrap();
        let site = Self { dir };
        let ca = site.path().join("pki");
        certificates::create_ca(&ca).unwrap();
        certificates::issue(&ca, &Identity::Coordinator(1), &ca.join("coordinator")).unwrap();
        let agent = Identity::HostAgent { host: HOST.parse().unwrap(), generation: Generation(1) };
        let params = certificates::CertParams { identity: &agent, clusters: &[], life };
        certificates::issue_with_params(&ca, &params, &ca.join("agent")).unwrap();
        std::fs::create_dir_all(site.path().join("server")).unwrap();
        host::Host::make(&site.path().join("world"));
        site
    }

    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }

    pub(crate) fn files(&self, who: &str) -> certificate_files::TlsFiles {
        let ca = self.path().join("pki");
        certificate_files::TlsFiles {
            ca: ca.join("ca.pem"),
            cert: ca.join(format!("{who}.pem")),
            key: ca.join(format!("{who}.key")),
        }
    }

    pub(crate) fn host(&self) -> host::Host {
        host::Host::open(&self.path().join("world"))
    }

    /// What the canary was asked to do, in order.
    pub(crate) fn birds(&self) -> Vec<String> {
        self.noted("birds")
    }

    /// The host has a controller from here on, or it is another process of it.
    pub(crate) fn controller(&self, process: &str, interval_s: u64) {
        let file = self.path().join("world/controller");
        let text = format!("{process} {interval_s}");
        std::fs::write(file.with_extension("new"), text).unwrap();
        std::fs::rename(file.with_extension("new"), file).unwrap();
    }

    /// What the controller was told, in order.
    pub(crate) fn told(&self) -> Vec<String> {
        self.noted("told")
    }

    /// What was noted under a name, in order.
    pub(crate) fn noted(&self, what: &str) -> Vec<String> {
        let text = std::fs::read_to_string(self.path().join("world").join(what));
        text.unwrap_or_default().lines().map(str::to_owned).collect()
    }

    pub(crate) fn ledger(&self) -> PathBuf {
        self.path().join("state/ledger")
    }

    /// Writes the host agent's configuration.
    pub(crate) fn configure(&self, coordinators: &[String]) -> PathBuf {
        let (at, files) = (self.path().display(), self.files("agent"));
        let text = format!(
            "host = \"{HOST}\"\nstate_dir = \"{at}/state\"\ncoordinators = {coordinators:?}\n\
             look_interval_ms = 100\n[tls]\nca = {:?}\ncert = {:?}\nkey = {:?}\n\
             [[installation]]\ncluster = \"{CLUSTER}\"\nserver_dir = \"{at}/server\"\n\
             package_dir = \"{at}\"\nbackup_dir = \"{at}\"\ncredentials_file = \"{at}/c\"\n",
            files.ca, files.cert, files.key
        );
        let file = self.path().join("agent.toml");
        std::fs::write(&file, text).unwrap();
        file
    }
}

/// A site with a coordinator and a host agent that is connected.
pub(crate) async fn connected() -> (AgentDir, coordinator::Coordinator, RunningAgent) {
    let site = AgentDir::new();
    let coordinator = coordinator::Coordinator::start(&site).await;
    let agent = RunningAgent::start(&site.configure(&[coordinator.address()]));
    coordinator.until("a session", |world| world.connected().then_some(())).await;
    (site, coordinator, agent)
}

/// Serves as a host agent until it ends, with the model host in the same directory.
pub(crate) async fn serve(config: &Path) -> Result<(), serve::Error> {
    let settings = AgentConfig::load(config).unwrap();
    let generation = settings.check_identity().unwrap();
    let world = config.parent().unwrap().join("world");
    let hands = Backends {
        executor: Arc::new(host::Host::open(&world)),
        prober: Arc::new(Looker { world: world.clone() }),
        canary: |_: &Arc<Ledger>, _: mpsc::Sender<v1::CanaryReport>| Bird(host::Host::open(&world)),
    };
    serve::serve(Arc::new(settings), generation, hands).await
}

/// A host agent in this process, with a runtime of its own so that it can be dropped dead.
pub(crate) struct RunningAgent {
    runtime: Option<tokio::runtime::Runtime>,
    ended: tokio::task::JoinHandle<Result<(), serve::Error>>,
}

impl RunningAgent {
    pub(crate) fn start(config: &Path) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .unwrap();
        let config = config.to_owned();
        let ended = runtime.spawn(async move { serve(&config).await });
        Self { runtime: Some(runtime), ended }
    }

    /// Drops everything where it stands.
    pub(crate) async fn kill(mut self) {
        let runtime = self.runtime.take().unwrap();
        tokio::task::spawn_blocking(move || runtime.shutdown_timeout(PATIENCE)).await.unwrap();
    }

    /// Waits for its end.
    pub(crate) async fn end(mut self) -> Result<(), serve::Error> {
        let ended = tokio::time::timeout(PATIENCE, &mut self.ended).await.unwrap().unwrap();
        self.kill().await;
        ended
    }
}

impl Drop for RunningAgent {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Looks without seeing much.
#[derive(Debug)]
pub(crate) struct Looker {
    world: PathBuf,
}

impl FactSource for Looker {
    /// A look at a package continues for as long as there is a file `slow`.
    async fn host_facts(
        &self,
        cluster: &ClusterId,
        agent_status: AgentStatus,
        package: Option<&str>,
    ) -> HostFacts {
        if let Some(version) = package {
            let host = host::Host::open(&self.world);
            host.note("looks", &format!("{version} begins"));
            eventually("the end of the look", || !self.world.join("slow").exists()).await;
            host.note("looks", &format!("{version} ends"));
        }
        let unknown = || "the double does not look".to_owned();
        HostFacts {
            boot_id: String::new(),
            probe_seq: 0,
            agent_status,
            server_dir: package.unwrap_or_default().to_owned(),
            installed: Observed::Unknown(unknown()),
            nodes_digest: Observed::Unknown(unknown()),
            licence: Observed::Unknown(unknown()),
            plugins: Observed::Unknown(unknown()),
            memory: Observed::Unknown(unknown()),
            partial_memory: None,
            unchecked_controllers: Vec::new(),
            nodes_without_script: Some([].into()),
            canary_journals: None,
            settings: Observed::Unknown(unknown()),
            ..fakes::host(cluster, &HOST.parse().unwrap())
        }
    }

    /// The file `controller` names its process and its restart interval; without one the host has none.
    async fn probe_controller(&self, _: &ClusterId) -> Result<Option<LocalController>, String> {
        let Ok(text) = std::fs::read_to_string(self.world.join("controller")) else {
            return Ok(None);
        };
        let (process, interval_s) = text.split_once(' ').unwrap();
        Ok(Some(LocalController {
            alias: NodeAlias::new("ctl43").unwrap(),
            process: Some(process.to_owned()),
            interval_s: Observed::Known(interval_s.parse().unwrap()),
        }))
    }

    async fn apply_temporary_setting(
        &self,
        _: &ClusterId,
        of: TemporarySetting,
        direction: Direction,
    ) -> Result<ApplyOutcome, String> {
        let told = if direction.is_undo() { of.undo_script() } else { of.to_string() };
        host::Host::open(&self.world).note("told", &told);
        Ok(ApplyOutcome::Done)
    }

    fn set_write_targets(&self, _: &ClusterId, _: Vec<NodeAlias>) {}

    async fn trading_days(&self, _: &ClusterId, _: &str) -> Observed<BTreeSet<String>> {
        Observed::Unknown("the double has no calendar".to_owned())
    }

    async fn cluster_facts(
        &self,
        cluster: &ClusterId,
        chunks: bool,
        list: Option<&BaselineRequest>,
        _: Option<&ReadProbe>,
    ) -> ClusterFacts {
        let beside = list.map_or_else(String::new, |list| format!(" beside {}", list.rollout));
        let unknown = || format!("chunks {chunks}{beside}");
        ClusterFacts {
            probe_seq: 0,
            leader: Observed::Unknown(unknown()),
            nodes: Observed::Unknown(unknown()),
            replication_factor: Observed::Unknown(unknown()),
            reliability_level: Observed::Unknown(unknown()),
            recovery_wait_ms: Observed::Unknown(unknown()),
            restart_interval_s: Observed::Unknown(unknown()),
            election_tick: Observed::Unknown(unknown()),
            chunks: Observed::Unknown(unknown()),
            recovery_tasks: Observed::Unknown(unknown()),
            raft_groups: Observed::Unknown(unknown()),
            settings: Observed::Unknown(unknown()),
            uses: Observed::Unknown(unknown()),
            ..fakes::cluster(cluster, &HOST.parse().unwrap())
        }
    }
}

/// A canary that only says what it was asked for; it notes when its writer starts and stops.
#[derive(Debug)]
pub(crate) struct Bird(host::Host);

fn said(state: &str) -> CanaryStatus {
    CanaryStatus { state: state.into(), ..CanaryStatus::default() }
}

impl Canary for Bird {
    fn prune(&self, _: &ClusterId, keep: &grayfin_types::RolloutId) {
        self.0.note("removals", &format!("journals but {keep}"));
    }

    async fn start(&self, _: &ClusterId, order: &CanaryOrder) {
        if order.reset {
            self.0.note("removals", "rows");
        }
        self.0.note("birds", &format!("start {}", order.epoch));
    }

    async fn stop(&self, _: &ClusterId, order: &CanaryOrder) -> CanaryStatus {
        self.0.note("birds", &format!("stop {}", order.epoch));
        said("ended")
    }

    async fn check(&self, _: &ClusterId, _: &CanaryOrder) -> CanaryStatus {
        said("checked")
    }
}

pub(crate) fn canary(epoch: u64) -> CanaryOrder {
    CanaryOrder::new("r1".parse().unwrap(), epoch, CanarySpec::New { rows_per_second: 50 })
}

pub(crate) fn plan() -> Plan {
    let role = |alias: &str| match alias {
        "ctl43" => NodeRole::Controller,
        "agent43" => NodeRole::DdbAgent,
        _ => NodeRole::DataNode,
    };
    let nodes = NODES.map(|alias| NodeSpec {
        alias: alias.parse::<NodeAlias>().unwrap(),
        role: role(alias),
        address: "127.0.0.1".to_owned(),
        port: 1,
        compute_group: String::new(),
    });
    let host = HostPlan {
        from: Some(OLD.parse().unwrap()),
        nodes: nodes.to_vec(),
        ..HostPlan::minimal(HOST.parse().unwrap())
    };
    Plan {
        hash: "h".to_owned(),
        package: Package { file: "p.zip".to_owned(), sha256: "00".to_owned(), bytes: 3 },
        policy: Policy { start_attempts: 1, ..Policy::default() },
        ..Plan::minimal(CLUSTER.parse().unwrap(), NEW.parse().unwrap(), vec![host])
    }
}

/// Waits for something that nobody tells about.
pub(crate) async fn eventually(what: &str, mut seen: impl FnMut() -> bool) {
    crate::wait::wait_for(what, || seen().then_some(())).await;
}
