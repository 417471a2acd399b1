//! A coordinator to test: real store, real port, real certificates.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

pub use fakes::free_port;
use grayfin_coordinator::{
    config::{self, Config, PackageLimits},
    serve::{CoordinatorHandle, Error},
};
use grayfin_proto::{
    tls::certificates::Identity,
    v1::{Document, StartRequest, operator_client::OperatorClient},
    wire::documents,
};
use grayfin_types::plan::{PlanRequest, Policy};
use tokio::task::JoinSet;
use tonic::{Status, Streaming, transport::Channel};

use crate::{
    common::{CLUSTER, DEADLINE, Pki, until, until_told},
    world::{Agent, NEW, World, agent},
};

/// Makes a configuration with timing for tests.
pub fn configuration(pki: &Pki, state_dir: &Path, port: u16) -> Config {
    let policy = Policy {
        soak_ms: 150,
        leader_settled_ms: 100,
        constructing_look_ms: 100,
        fact_age_max_ms: 20_000,
        free_floor_bytes: 1,
        stage_watch_ms: 100,
        ..Policy::default()
    };
    Config {
        file: PathBuf::from("coordinator.toml"),
        id: 1,
        state_dir: state_dir.to_owned(),
        listen: ([127, 0, 0, 1], port).into(),
        advertise: format!("127.0.0.1:{port}"),
        join: false,
        look_interval: Duration::from_millis(50),
        host_agents_max: 1_000,
        checks: std::collections::BTreeMap::new(),
        package_dir: None,
        packages: PackageLimits::default(),
        language: grayfin_language::Language::English,
        notify: None,
        web: None,
        metrics: None,
        issuer_dir: None,
        tls: pki.files(&Identity::Coordinator(1)),
        raft: config::RaftConfig { heartbeat_ms: 50, election_min_ms: 150, election_max_ms: 300 },
        policy,
        policies: [].into(),
    }
}

/// Starts a coordinator that is alone, and waits until it leads.
pub async fn start(pki: &Pki, state_dir: &Path, port: u16) -> CoordinatorHandle {
    start_with(configuration(pki, state_dir, port)).await
}

/// The same with a configuration of its own. A process that another test is just starting may still
/// hold the port that this coordinator had before.
pub async fn start_with(config: Config) -> CoordinatorHandle {
    let running = until_told("the port to be free", async || {
        match Box::pin(CoordinatorHandle::start(config.clone())).await {
            Err(Error::Listen { .. }) => None,
            started => Some(started.unwrap()),
        }
    })
    .await;
    until("the coordinator to lead", || running.context().is_driving().then_some(())).await;
    running
}

/// Makes an operator's client, with a certificate of this identity.
pub fn client(pki: &Pki, identity: &Identity, port: u16) -> OperatorClient<Channel> {
    OperatorClient::new(pki.files(identity).channel(&format!("127.0.0.1:{port}")).unwrap())
}

pub fn operator(pki: &Pki, port: u16) -> OperatorClient<Channel> {
    client(pki, &Identity::Operator("ann".to_owned()), port)
}

/// Makes a host agent for every host of a world.
pub fn fakes(world: &Arc<World>, pki: &Pki, port: u16) -> Vec<Arc<Agent>> {
    let address = format!("127.0.0.1:{port}");
    world.hosts().iter().map(|host| agent(world, host, pki, &address)).collect()
}

/// Starts host agents.
pub fn play(fakes: &[Arc<Agent>]) -> JoinSet<()> {
    let mut set = JoinSet::new();
    for fake in fakes {
        set.spawn(Arc::clone(fake).run());
    }
    set
}

pub fn plan_request() -> PlanRequest {
    PlanRequest::new(CLUSTER.parse().unwrap(), NEW)
}

pub fn wish(request_id: &str) -> StartRequest {
    StartRequest {
        request_id: request_id.to_owned(),
        request: Some(documents::to_document(&plan_request())),
        plan_hash: String::new(),
    }
}

/// Returns the error code that a status carries.
pub fn code_of(status: &Status) -> String {
    let code = status.metadata().get("grayfin-code");
    code.map_or_else(String::new, |code| code.to_str().unwrap().to_owned())
}

/// Reads a stream until it ends, and returns the reason.
pub async fn end_of<T>(stream: &mut Streaming<T>) -> Status {
    loop {
        match tokio::time::timeout(DEADLINE, stream.message()).await.unwrap() {
            Ok(Some(_)) => {}
            Ok(None) => panic!("the stream ended without a reason"),
            Err(status) => return status,
        }
    }
}

pub fn read<T: serde::de::DeserializeOwned>(document: &Document) -> T {
    documents::read("test", Some(document)).unwrap()
}
