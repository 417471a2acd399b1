//! What the coordinator's tests share: certificates, stores, ready-made commands.

use std::{
    future::Future,
    path::{Path, PathBuf},
    time::Duration,
};

use grayfin_coordinator::{
    config,
    raft::{Raft, ReplicatedStore, TypeConfig, engine, sha256_hex},
};
use grayfin_coordinator_core::{
    Cmd,
    apply::event_log,
    state::{
        commands::{Control, ControlAction, Register},
        rollout::RolloutStart,
    },
};
use grayfin_proto::tls::{
    certificate_files,
    certificates::{self, Identity},
};
use grayfin_types::{
    Generation, HostId, LedgerId, RolloutId,
    events::Event,
    plan::{HostPlan, Plan},
    reason::HasReasons,
};
use openraft::{RaftMetrics, rt::WatchReceiver};

/// No condition that a test waits for takes longer, unless it never comes.
pub const DEADLINE: Duration = Duration::from_secs(60);

/// The cluster of all tests.
pub const CLUSTER: &str = "trade";

/// Runs a part of a test as a process of its own would run: when it ends, everything that is left
/// of it is gone at once, without a word, as after kill -9.
pub fn process<T>(work: impl Future<Output = T>) -> T {
    certificate_files::install_provider();
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let out = runtime.block_on(work);
    runtime.shutdown_timeout(DEADLINE);
    out
}

/// Waits for a condition.
pub async fn until<T>(what: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    until_told(what, async || condition()).await
}

/// The same for a condition that has to ask somebody.
pub async fn until_told<T>(what: &str, mut condition: impl AsyncFnMut() -> Option<T>) -> T {
    let end = tokio::time::Instant::now() + DEADLINE;
    loop {
        if let Some(value) = condition().await {
            return value;
        }
        assert!(tokio::time::Instant::now() < end, "waited in vain for: {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// A CA and certificates for everybody.
#[derive(Debug)]
pub struct Pki {
    dir: tempfile::TempDir,
}

impl Pki {
    /// Makes a CA.
    pub fn new() -> Self {
        certificate_files::install_provider();
        let dir = tempfile::tempdir().unwrap();
        certificates::create_ca(dir.path()).unwrap();
        Self { dir }
    }

    /// Returns the directory of the CA.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Issues a certificate on terms of its own.
    pub fn issue(
        &self,
        params: &certificates::CertParams<'_>,
        name: &str,
    ) -> certificate_files::TlsFiles {
        let out = self.dir.path().join(name);
        certificates::issue_with_params(self.dir.path(), params, &out).unwrap();
        let file = |suffix: &str| self.dir.path().join(format!("{name}{suffix}"));
        certificate_files::TlsFiles {
            ca: self.dir.path().join("ca.pem"),
            cert: file(".pem"),
            key: file(".key"),
        }
    }

    /// Returns the certificate files of an identity; it is issued on first use.
    pub fn files(&self, identity: &Identity) -> certificate_files::TlsFiles {
        let out = self.dir.path().join(identity.to_string().replace(':', "-"));
        let file = |suffix: &str| PathBuf::from(format!("{}{suffix}", out.display()));
        if !file(".pem").exists() {
            certificates::issue(self.dir.path(), identity, &out).unwrap();
        }
        certificate_files::TlsFiles {
            ca: self.dir.path().join("ca.pem"),
            cert: file(".pem"),
            key: file(".key"),
        }
    }

    /// Opens the store of coordinator 1 in a directory.
    pub async fn open_store(&self, dir: &Path) -> ReplicatedStore {
        self.open_store_as(dir, true).await
    }

    /// The same for one that may be told to join others.
    pub async fn open_store_as(&self, dir: &Path, bootstrap: bool) -> ReplicatedStore {
        let options = engine::Options {
            id: 1,
            address: "127.0.0.1:1".to_owned(),
            tls: self.files(&Identity::Coordinator(1)),
            timing: config::RaftConfig {
                heartbeat_ms: 50,
                election_min_ms: 150,
                election_max_ms: 300,
            },
            bootstrap,
        };
        ReplicatedStore::open(dir, &options).await.unwrap()
    }
}

impl Default for Pki {
    fn default() -> Self {
        Self::new()
    }
}

/// Makes the registration of a host.
pub fn register(host: &str) -> Cmd {
    Cmd::Register(Register {
        host: HostId::new(host).unwrap(),
        clusters: [CLUSTER.parse().unwrap()].into(),
        generation: Generation(1),
        ledger_id: LedgerId::new(format!("ledger-{host}")).unwrap(),
        ledger_position: 0,
        history: None,
        agent_version: "0.1.0".to_owned(),
        last_orders: [].into(),
        ledger: None,
    })
}

/// Makes the start of a rollout over `db1` to `db3`.
pub fn start(request_id: &str) -> Cmd {
    Cmd::Start(Box::new(RolloutStart {
        request_id: request_id.to_owned(),
        rollout: rollout_id(request_id),
        plan: plan(&["db1", "db2", "db3"]),
        findings: Vec::new(),
        by: "ann".to_owned(),
    }))
}

/// Makes an operator's act.
pub fn control(request_id: &str, rollout: &RolloutId, action: ControlAction) -> Cmd {
    Cmd::Control(Control {
        request_id: request_id.to_owned(),
        rollout: rollout.clone(),
        action,
        reason: "because".to_owned(),
        by: "ann".to_owned(),
    })
}

/// Makes a plan over hosts without nodes.
pub fn plan(hosts: &[&str]) -> Plan {
    let host = |name: &&str| HostPlan::minimal(HostId::new(*name).unwrap());
    let hosts = hosts.iter().map(host).collect();
    let bare = Plan::minimal(CLUSTER.parse().unwrap(), "2.00.8.12".parse().unwrap(), hosts);
    Plan { hash: "0".repeat(64), ..bare }
}

/// Returns the id of the rollout that [`start`] starts.
pub fn rollout_id(request_id: &str) -> RolloutId {
    RolloutId::new(format!("r-{request_id}")).unwrap()
}

/// An operator's act that every unfinished rollout takes.
pub const fn pause() -> ControlAction {
    ControlAction::Pause
}

/// Makes a snapshot and drops the log that it replaces.
pub async fn purge_everything(raft: &Raft) {
    raft.trigger().snapshot().await.unwrap();
    let upto = raft.metrics().borrow_watched().last_applied.unwrap().index;
    let wait = || raft.wait(Some(DEADLINE));
    let made = |m: &RaftMetrics<TypeConfig>| m.snapshot.is_some_and(|id| id.index >= upto);
    wait().metrics(made, "snapshot").await.unwrap();
    raft.trigger().purge_log(upto).await.unwrap();
    let purged = |m: &RaftMetrics<TypeConfig>| m.purged.is_some_and(|id| id.index >= upto);
    wait().metrics(purged, "purge").await.unwrap();
}

/// Verifies the hash chain of events that this build has made and sent out.
pub fn verify_events(events: &[Event]) {
    let log = events.iter().cloned().map(|mut event| {
        event.reasons_mut().into_iter().for_each(|reason| reason.facts = None);
        event_log::encode(&event)
    });
    event_log::verify(log, &sha256_hex).unwrap();
}
