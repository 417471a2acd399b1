//! `grayfin serve` as a process: start, SIGTERM, kill -9, refusals.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
};

use grayfin_coordinator::config::{self, Config};
use grayfin_proto::{
    tls::certificates::Identity,
    util::failpoint,
    v1::{Empty, RolloutName, WatchRequest},
};
use grayfin_types::{
    Generation,
    events::{Event, EventBody},
    plan::Policy,
    rollout::{RolloutState, RolloutStatus},
};

use crate::{
    common::{self, DEADLINE, Pki},
    coordinator::{client, fakes, free_port, operator, play, read, wish},
    world::{World, agent_with, host},
};

/// A machine for one coordinator.
pub struct CoordinatorMachine {
    pub pki: Pki,
    dir: tempfile::TempDir,
    pub port: u16,
}

impl CoordinatorMachine {
    pub fn new() -> Self {
        Self { pki: Pki::new(), dir: tempfile::tempdir().unwrap(), port: free_port() }
    }

    pub fn write(&self, more: &str) -> PathBuf {
        let tls = self.pki.files(&Identity::Coordinator(1));
        let file = self.dir.path().join("coordinator.toml");
        let text = format!(
            r#"id = 1
state_dir = "state"
listen = "127.0.0.1:{}"
look_interval_ms = 50
{more}
[tls]
ca = "{}"
cert = "{}"
key = "{}"
[raft]
heartbeat_ms = 50
election_min_ms = 150
election_max_ms = 300
[policy]
soak_ms = 100
leader_settled_ms = 50
constructing_look_ms = 100
fact_age_max_ms = 2000
free_floor_bytes = 1
stage_watch_ms = 100
"#,
            self.port,
            tls.ca.display(),
            tls.cert.display(),
            tls.key.display()
        );
        fs::write(&file, text).unwrap();
        file
    }

    fn serve(&self, config: &Path) -> Process {
        self.serve_until(config, "")
    }

    /// Starts one that ends at the first of these fail points.
    pub fn serve_until(&self, config: &Path, places: &str) -> Process {
        let log = self.dir.path().join("log");
        let open = fs::OpenOptions::new().create(true).append(true).open(&log).unwrap();
        let child = Command::new(env!("CARGO_BIN_EXE_grayfin"))
            .args(["serve", "--config"])
            .arg(config)
            .env(failpoint::VARIABLE, places)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(open)
            .spawn()
            .unwrap();
        Process { child, log }
    }

    async fn until_it_leads(&self) {
        common::until_told("it to serve", async || {
            operator(&self.pki, self.port).holds(Empty {}).await.ok().map(drop)
        })
        .await;
    }
}

/// A coordinator's process.
pub struct Process {
    child: Child,
    log: PathBuf,
}

impl Process {
    /// Tells how it ended, if it did.
    pub fn status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().unwrap()
    }

    async fn ended(&mut self) -> ExitStatus {
        common::until("the process ends", || self.status()).await
    }

    fn terminate(&self) {
        let pid = rustix::process::Pid::from_child(&self.child);
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
    }

    /// What it and its predecessors logged.
    pub fn text(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // It may have ended long ago.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

#[test]
fn the_coordinator_survives_sigkill_in_a_rollout_and_exits_cleanly_on_sigterm() {
    let site = CoordinatorMachine::new();
    let config = site.write("");
    common::process(async {
        let world = std::sync::Arc::new(World::new(&["db1", "db2", "db3"]));
        let mut process = site.serve(&config);
        site.until_it_leads().await;
        let _fakes = play(&fakes(&world, &site.pki, site.port));
        let mut client = operator(&site.pki, site.port);
        let end = tokio::time::Instant::now() + DEADLINE;
        let rollout = loop {
            let answer = client.start(wish("wish")).await.unwrap().into_inner();
            if !answer.rollout.is_empty() {
                break answer.rollout;
            }
            assert!(tokio::time::Instant::now() < end, "{}", process.text());
        };
        let mut next = 1;
        let mut killed = false;
        let state = 'watch: loop {
            assert!(tokio::time::Instant::now() < end, "{}", process.text());
            let request = WatchRequest { rollout: rollout.clone(), from: next };
            let Ok(stream) = client.watch(request).await else { continue };
            let mut stream = stream.into_inner();
            while let Ok(Some(document)) = stream.message().await {
                let event: Event = read(&document);
                assert_eq!(event.seq.0, next, "each event once, in order");
                next += 1;
                if matches!(event.body, EventBody::Permit { .. }) && !killed {
                    killed = true;
                    process.child.kill().unwrap();
                    process.ended().await;
                    process = site.serve(&config);
                }
                if let EventBody::State { state } = event.body
                    && state.is_final()
                {
                    break 'watch state;
                }
            }
        };
        assert_eq!((state, killed), (RolloutState::Succeeded, true));
        assert_eq!(*world.down_at_once.lock().unwrap(), 1);
        let list: Vec<RolloutStatus> = read(client.list(Empty {}).await.unwrap().get_ref());
        assert_eq!(list.len(), 1);
        // Host agents are still connected: their sessions are ended, and so is the process.
        process.terminate();
        let status = process.ended().await;
        assert!(status.success(), "{status}: {}", process.text());
        let log = process.text();
        assert!(log.contains("coordinator stopped"), "{log}");
        let span = format!("rollout{{rollout={rollout} cluster=trade host=db1}}:step{{step=start ");
        assert!(log.contains(&span), "no `{span}` in {log}");
    });
}

#[test]
fn an_operator_who_only_looks_is_not_in_the_log() {
    let site = CoordinatorMachine::new();
    let config = site.write("");
    common::process(async {
        let process = site.serve(&config);
        site.until_it_leads().await;
        let mut ann = operator(&site.pki, site.port);
        ann.status(RolloutName::default()).await.unwrap_err();
        ann.explain(RolloutName::default()).await.unwrap_err();
        assert!(!process.text().contains("an operator calls"), "{}", process.text());
        drop(ann.start(wish("wish")).await);
        assert!(process.text().contains("an operator calls"), "{}", process.text());
    });
}

#[test]
fn refused_calls_are_logged_with_identity_and_route() {
    let site = CoordinatorMachine::new();
    let config = site.write("");
    common::process(async {
        let process = site.serve(&config);
        site.until_it_leads().await;
        let wall = Identity::Viewer("wall".to_owned());
        client(&site.pki, &wall, site.port).start(wish("wish")).await.unwrap_err();
        let db2 = Identity::HostAgent { host: host("db2"), generation: Generation(1) };
        client(&site.pki, &db2, site.port).hosts(Empty {}).await.unwrap_err();
        // It says that it is on another host.
        let world = std::sync::Arc::new(World::new(&["db1"]));
        let address = format!("127.0.0.1:{}", site.port);
        let fake = agent_with(&world, &host("db1"), site.pki.files(&db2), &address);
        fake.connect(fake.hello()).await.unwrap_err();
        let text = process.text();
        for (who, route) in [
            (&wall, "/grayfin.v1.Operator/Start"),
            (&db2, "/grayfin.v1.Operator/Hosts"),
            (&db2, "/grayfin.v1.HostAgentLink/Session"),
        ] {
            let who = who.to_string();
            let is_logged = |line: &str| {
                line.contains("call refused") && line.contains(&who) && line.contains(route)
            };
            assert!(text.lines().any(is_logged), "{who} {route}: {text}");
        }
    });
}

#[test]
fn a_bad_configuration_or_a_damaged_store_ends_it_with_a_reason() {
    let site = CoordinatorMachine::new();
    common::process(async {
        let mut process = site.serve(&site.write("look_intervall_ms = 7"));
        let status = process.ended().await;
        assert_eq!(status.code(), Some(2), "{}", process.text());
        let text = process.text();
        assert!(text.contains("coordinator.toml` line 5"), "{text}");
        assert!(text.contains("look_intervall_ms"), "{text}");

        let config = site.write("");
        let mut process = site.serve(&config);
        site.until_it_leads().await;
        process.terminate();
        process.ended().await;
        let file = site.dir.path().join("state").join(grayfin_coordinator::raft::FILE_NAME);
        let mut bytes = fs::read(&file).unwrap();
        bytes[4096..8192].fill(0xa5);
        fs::write(&file, bytes).unwrap();
        let mut process = site.serve(&config);
        let status = process.ended().await;
        assert!(!status.success());
        assert!(process.text().contains("GF0707"), "{}", process.text());
    });
}

#[test]
fn the_shipped_configuration_lists_every_key_with_its_default() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/config/coordinator.toml");
    let shipped = Config::read(&file).unwrap();
    assert_eq!(shipped.policy, Policy::default());
    assert_eq!(shipped.raft, config::RaftConfig::default());
    assert_eq!(shipped.look_interval, std::time::Duration::from_secs(5));
    let text = fs::read_to_string(&file).unwrap();
    let listed: toml::Table = text.parse().unwrap();
    let keys = |value: &toml::Value| {
        value.as_table().unwrap().keys().cloned().collect::<std::collections::BTreeSet<_>>()
    };
    // What has its default is not always written.
    let all = Policy { stage_watch_ms: 0, slow_factor: 0, job_wait_ms: 0, ..Policy::default() };
    let all = toml::Value::try_from(all).unwrap();
    assert_eq!(keys(&listed["policy"]), keys(&all));
    for key in ["package_dir", "join", "advertise", "[cluster.trade.policy]"] {
        assert!(text.contains(key), "{key}");
    }
}
