//! Thousands of fake host agents: when they connect and probe, how many are connected, and the echo latency.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context;
use fake_agent::{Agent, Dialect, HostState, Outbound, World};
use grayfin_proto::{
    tls::{
        certificate_files::TlsFiles,
        certificates::{self, Identity},
    },
    v1::{
        FromHost, Observe, Ping, Welcome, from_host, host_agent_link_client::HostAgentLinkClient,
        packages_client::PackagesClient,
    },
    wire::documents,
};
use grayfin_types::{ClusterId, Generation, HostId, cluster::ClusterFacts, host::HostFacts};
use parking_lot::{Mutex, RwLock};
use prost::Message;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_stream::StreamExt;
use tonic::{Status, transport::Channel};

use super::coordinator::CoordinatorProcess;
use super::facts::Cluster;
use crate::table::Figure;
use lab_harness::{suite::FROM, wait};

/// How often each of them looks, as real ones do.
const LOOK: Duration = Duration::from_secs(5);
/// How often each asks whether a calendar is wanted.
const CALENDARS: Duration = Duration::from_mins(1);
/// How often those that measure ask for an echo.
const PING: Duration = Duration::from_millis(100);
/// Who calls waits for its turn: machines are not switched on in the same second, and a coordinator drops further
/// handshakes of one address.
const CALLING: usize = 64;
/// For thousands of handshakes on one processor.
const CONNECT_MAX: Duration = Duration::from_secs(120);

/// State shared by all fake host agents.
#[derive(Debug)]
pub(super) struct Fleet {
    address: String,
    calling: Semaphore,
    /// With a session.
    pub(super) connected: AtomicUsize,
    /// Those of them that have looked.
    looked: AtomicUsize,
    /// Sessions that ended.
    pub(super) lost: AtomicUsize,
    /// They note how long an echo takes.
    pub(super) measuring: AtomicBool,
    echoes: Mutex<Vec<Duration>>,
    /// Each host's newest welcome, encoded.
    pub(super) welcomes: Mutex<BTreeMap<String, Vec<u8>>>,
    tasks: Mutex<JoinSet<()>>,
}

/// One host, as its agent sees it.
#[derive(Debug)]
struct Host {
    fleet: Arc<Fleet>,
    cluster: Arc<RwLock<Cluster>>,
    at: usize,
    machine: Mutex<HostState>,
    /// In this session.
    has_looked: AtomicBool,
}

/// One host agent.
struct FakeAgent {
    host: Arc<Host>,
    agent: Arc<Agent<Host>>,
    measures: bool,
}

/// Stops the fake host agents on drop; otherwise thousands of them would reconnect for ever.
#[derive(Debug)]
pub(super) struct FleetGuard(Arc<Fleet>);

impl std::ops::Deref for FleetGuard {
    type Target = Arc<Fleet>;

    fn deref(&self) -> &Arc<Fleet> {
        &self.0
    }
}

impl Drop for FleetGuard {
    fn drop(&mut self) {
        self.0.tasks.lock().abort_all();
    }
}

impl Fleet {
    /// Begins with none.
    pub(super) fn start(site: &CoordinatorProcess) -> FleetGuard {
        FleetGuard(Arc::new(Self {
            address: site.address.clone(),
            calling: Semaphore::new(CALLING),
            connected: AtomicUsize::new(0),
            looked: AtomicUsize::new(0),
            lost: AtomicUsize::new(0),
            measuring: AtomicBool::new(false),
            echoes: Mutex::default(),
            welcomes: Mutex::default(),
            tasks: Mutex::default(),
        }))
    }

    /// Starts the host agents of a cluster; one of them measures echoes, if wanted.
    pub(super) fn spawn_cluster(
        self: &Arc<Self>,
        site: &CoordinatorProcess,
        cluster: &Arc<RwLock<Cluster>>,
        measures: bool,
    ) -> anyhow::Result<()> {
        let hosts = read(cluster).hosts.clone();
        for (at, host) in hosts.iter().enumerate() {
            let played = self.fake_agent(site, cluster, (at, host), measures && at == 0)?;
            self.tasks.lock().spawn(played.run());
        }
        Ok(())
    }

    fn fake_agent(
        self: &Arc<Self>,
        site: &CoordinatorProcess,
        cluster: &Arc<RwLock<Cluster>>,
        (at, name): (usize, &HostId),
        measures: bool,
    ) -> anyhow::Result<FakeAgent> {
        let host = Arc::new(Host {
            fleet: Arc::clone(self),
            cluster: Arc::clone(cluster),
            at,
            machine: Mutex::new(HostState::new(FROM.parse()?)),
            has_looked: AtomicBool::new(false),
        });
        let agent = Agent::new(&host, name, certificate(site, name)?, &self.address, Dialect::Same);
        Ok(FakeAgent { host, agent, measures })
    }

    /// Starts this many host agents, three for each cluster, with a common name prefix.
    pub(super) fn spawn_clusters(
        self: &Arc<Self>,
        site: &CoordinatorProcess,
        (name, hosts): (&str, usize),
        measures: bool,
    ) -> anyhow::Result<()> {
        for (number, first) in (0..hosts).step_by(3).enumerate() {
            let cluster = Cluster::new(&format!("{name}{number}"), (hosts - first).min(3))?;
            self.spawn_cluster(site, &Arc::new(RwLock::new(cluster)), measures)?;
        }
        Ok(())
    }

    /// Waits until so many of them have a session.
    pub(super) async fn wait_connected(&self, hosts: usize) -> anyhow::Result<()> {
        wait::until(&format!("{hosts} sessions"), CONNECT_MAX, || async {
            let found = self.connected.load(Ordering::Relaxed);
            if found >= hosts { Ok(()) } else { Err(format!("{found} are there")) }
        })
        .await
    }

    /// Waits until every connected host agent has probed its host.
    pub(super) async fn wait_probed(&self) -> anyhow::Result<()> {
        wait::until("every host agent to look", CONNECT_MAX, || async {
            let looked = self.looked.load(Ordering::Relaxed);
            let connected = self.connected.load(Ordering::Relaxed);
            if looked >= connected { Ok(()) } else { Err(format!("{looked} of {connected} have")) }
        })
        .await
    }

    /// Waits until so many sessions more have ended than before.
    pub(super) async fn wait_disconnected(
        &self,
        before: usize,
        hosts: usize,
    ) -> anyhow::Result<()> {
        wait::until(&format!("{hosts} sessions to end"), CONNECT_MAX, || async {
            let lost = self.lost.load(Ordering::Relaxed).saturating_sub(before);
            if lost >= hosts { Ok(()) } else { Err(format!("{lost} have ended")) }
        })
        .await
    }

    /// Connects once as an unknown host, and returns the status of the refusal.
    pub(super) async fn connect_extra_host(
        self: &Arc<Self>,
        site: &CoordinatorProcess,
    ) -> anyhow::Result<Status> {
        let cluster = Cluster::new("late", 1)?;
        let host = cluster.hosts.first().context("one host")?.clone();
        let played = self.fake_agent(site, &Arc::new(RwLock::new(cluster)), (0, &host), false)?;
        match tokio::time::timeout(LOOK * 2, played.run_session(&mut Welcome::default())).await {
            Ok(Err(status)) => Ok(status),
            Ok(Ok(())) | Err(_) => anyhow::bail!("it was taken"),
        }
    }

    /// Returns how long the longest echo took since the last call.
    pub(super) fn longest_echo(&self) -> Figure {
        let taken = std::mem::take(&mut *self.echoes.lock());
        let longest = taken.into_iter().max().unwrap_or_default();
        Figure::Ms(longest.as_secs_f64() * 1_000.0)
    }
}

fn read(cluster: &RwLock<Cluster>) -> parking_lot::RwLockReadGuard<'_, Cluster> {
    cluster.read()
}

/// Makes a host agent's certificate. Nobody needs it after a power loss: waiting for the disk would take longer, with
/// thousands of them, than all that is measured.
fn certificate(site: &CoordinatorProcess, host: &HostId) -> anyhow::Result<TlsFiles> {
    let identity = Identity::HostAgent { host: host.clone(), generation: Generation(1) };
    let terms =
        certificates::CertParams { identity: &identity, clusters: &[], life: certificates::YEAR };
    let asking = certificates::generate_csr()?;
    let files = site.tls_files(host.as_str());
    std::fs::write(&files.cert, certificates::sign_csr(&site.pki(), &terms, &asking.request)?)?;
    std::fs::write(&files.key, &asking.key)?;
    Ok(files)
}

impl World for Host {
    const FULL_LOOK: Duration = Duration::ZERO;

    fn cluster(&self) -> ClusterId {
        read(&self.cluster).id.clone()
    }

    fn with_host<T>(&self, _: &HostId, change: impl FnOnce(&mut HostState) -> T) -> T {
        change(&mut self.machine.lock())
    }

    fn host_facts(&self, host: &HostId) -> HostFacts {
        if !self.has_looked.swap(true, Ordering::Relaxed) {
            self.fleet.looked.fetch_add(1, Ordering::Relaxed);
        }
        let (probe_seq, full_ms) = self.with_host(host, |machine| {
            machine.look += 1;
            (machine.look, machine.weighed.0)
        });
        let mut facts =
            HostFacts { probe_seq, ..read(&self.cluster).host_facts(self.at, host, full_ms) };
        // Its database is written to.
        facts.volumes.iter_mut().for_each(|volume| volume.free_bytes -= probe_seq);
        facts
    }

    fn cluster_facts(&self, from: &HostId, asked: &Observe) -> ClusterFacts {
        read(&self.cluster).cluster_facts(from, asked.asked_ms, asked.known_scan)
    }
}

impl FakeAgent {
    /// Reconnects for ever, as real host agents do: with jitter, within the time that it was given.
    async fn run(self) {
        let mut last = Welcome::default();
        loop {
            // The reason is the coordinator's log's.
            drop(self.run_session(&mut last).await);
            let within = Duration::from_millis(last.come_back_within_ms.into());
            let part = rand::random_range(0.0..1.0);
            tokio::time::sleep(Duration::from_millis(100) + within.mul_f64(part)).await;
        }
    }

    async fn run_session(&self, last: &mut Welcome) -> Result<(), Status> {
        let fleet = &self.host.fleet;
        let turn = fleet.calling.acquire().await;
        let (channel, session) = loop {
            let channel = self.agent.channel(Duration::from_millis(last.ping_after_ms.into()));
            let session = self.agent.connect_over(channel.clone(), self.agent.hello()).await?;
            // A real one calls again, too, if it is to ping more seldom.
            if std::mem::replace(last, session.2.clone()).ping_after_ms >= last.ping_after_ms {
                break (channel, session);
            }
        };
        drop(turn);
        fleet.welcomes.lock().insert(self.agent.hello().host, last.encode_to_vec());
        fleet.connected.fetch_add(1, Ordering::Relaxed);
        let _here = SessionGuard(&self.host);
        let (out, first_look) = (session.0.clone(), LOOK.mul_f64(rand::random_range(0.0..1.0)));
        tokio::select! {
            ended = self.agent.run_session(session, first_look) => ended,
            () = self.request_echoes(out), if self.measures => Ok(()),
            ended = follow_packages(channel.clone()) => ended,
            ended = poll_calendars(channel) => ended,
        }
    }

    /// Runs until the session ends.
    async fn request_echoes(&self, out: Outbound) {
        let (fleet, mut echoes) = (&self.host.fleet, self.agent.echo.subscribe());
        let mut ping = tokio::time::interval(PING);
        ping.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
        loop {
            ping.tick().await;
            if !fleet.measuring.load(Ordering::Relaxed) {
                continue;
            }
            let (nonce, asked) = (*echoes.borrow() + 1, Instant::now());
            let message = Some(from_host::Message::Ping(Ping { nonce }));
            if out.send(FromHost { message }).await.is_err()
                || echoes.wait_for(|echo| *echo == nonce).await.is_err()
            {
                return;
            }
            fleet.echoes.lock().push(asked.elapsed());
        }
    }
}

/// Keeps the stream open on which real ones hear of packages.
async fn follow_packages(channel: Channel) -> Result<(), Status> {
    let said = tokio_stream::once(documents::to_document(&[(); 0])).chain(tokio_stream::pending());
    let mut offered = PackagesClient::new(channel).follow(said).await?.into_inner();
    while offered.message().await?.is_some() {}
    Ok(())
}

/// Asks which calendars are wanted, as often as real ones do.
async fn poll_calendars(channel: Channel) -> Result<(), Status> {
    let first = tokio::time::Instant::now() + CALENDARS.mul_f64(rand::random_range(0.0..1.0));
    let (mut client, mut times) =
        (HostAgentLinkClient::new(channel), tokio::time::interval_at(first, CALENDARS));
    loop {
        times.tick().await;
        client.calendars(documents::to_document(&[(); 0])).await?;
    }
}

/// Decrements the session count when the session ends.
struct SessionGuard<'a>(&'a Host);

impl Drop for SessionGuard<'_> {
    fn drop(&mut self) {
        let Host { fleet, has_looked, .. } = self.0;
        if has_looked.swap(false, Ordering::Relaxed) {
            fleet.looked.fetch_sub(1, Ordering::Relaxed);
        }
        fleet.connected.fetch_sub(1, Ordering::Relaxed);
        fleet.lost.fetch_add(1, Ordering::Relaxed);
    }
}
