//! Played host agents: the real protocol over real mTLS, and nothing behind it.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant};

use anyhow::Context;
use grayfin_proto::{
    MESSAGE_MAX, WIRE,
    certificate_files::Files,
    certificates::{self, Identity},
    documents,
    v1::{
        Document, FenceState, FromHost, Hello, Observe, Ping, from_host,
        host_agent_link_client::HostAgentLinkClient, to_host,
    },
};
use grayfin_types::{Generation, HostId};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tonic::Status;
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;

use super::facts::Cluster;
use super::site::Site;
use crate::bench::table::Figure;
use crate::wait;

/// How often each of them looks, as real ones do.
const LOOK: Duration = Duration::from_secs(5);
/// How often those that measure ask for an echo.
const PING: Duration = Duration::from_millis(100);
/// Who calls waits for its turn: machines are not switched on in the same second, and a coordinator drops further
/// handshakes of one address.
const CALLING: usize = 64;
/// For thousands of handshakes on one processor.
const CONNECT_MAX: Duration = Duration::from_secs(120);

/// What all of them share.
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
    tasks: Mutex<JoinSet<()>>,
}

/// One host agent.
struct Played {
    fleet: Arc<Fleet>,
    cluster: Arc<RwLock<Cluster>>,
    at: usize,
    host: HostId,
    files: Files,
    /// What it says unasked, which never changes.
    facts: Document,
    measures: bool,
}

/// What a host agent says to a coordinator.
#[derive(Debug, Default)]
struct Said {
    /// When the last full look was asked for. Quick looks repeat the sizes that it found, and so its time.
    full_ms: u64,
    /// What it says unasked since then, if there was one.
    facts: Option<Document>,
}

/// Played host agents, until this is dropped: left alone, thousands of them would call for ever.
#[derive(Debug)]
pub(super) struct Running(Arc<Fleet>);

impl std::ops::Deref for Running {
    type Target = Arc<Fleet>;

    fn deref(&self) -> &Arc<Fleet> {
        &self.0
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.0.tasks.lock().unwrap_or_else(PoisonError::into_inner).abort_all();
    }
}

impl Fleet {
    /// Begins with none.
    pub(super) fn start(site: &Site) -> Running {
        Running(Arc::new(Self {
            address: site.address.clone(),
            calling: Semaphore::new(CALLING),
            connected: AtomicUsize::new(0),
            looked: AtomicUsize::new(0),
            lost: AtomicUsize::new(0),
            measuring: AtomicBool::new(false),
            echoes: Mutex::default(),
            tasks: Mutex::default(),
        }))
    }

    /// Starts the host agents of a cluster; one of them measures echoes, if wanted.
    pub(super) fn play(
        self: &Arc<Self>,
        site: &Site,
        cluster: &Arc<RwLock<Cluster>>,
        measures: bool,
    ) -> anyhow::Result<()> {
        let known = read(cluster).clone();
        for (at, host) in known.hosts.iter().enumerate() {
            let played = Played {
                fleet: Arc::clone(self),
                cluster: Arc::clone(cluster),
                at,
                host: host.clone(),
                files: certificate(site, host)?,
                facts: documents::wrap(&known.host_facts(at, host, 0)),
                measures: measures && at == 0,
            };
            self.tasks.lock().unwrap_or_else(PoisonError::into_inner).spawn(played.live());
        }
        Ok(())
    }

    /// Starts so many host agents, three for each cluster, whose names begin alike.
    pub(super) fn play_clusters(
        self: &Arc<Self>,
        site: &Site,
        (name, hosts): (&str, usize),
        measures: bool,
    ) -> anyhow::Result<()> {
        for (number, first) in (0..hosts).step_by(3).enumerate() {
            let cluster = Cluster::new(&format!("{name}{number}"), (hosts - first).min(3))?;
            self.play(site, &Arc::new(RwLock::new(cluster)), measures)?;
        }
        Ok(())
    }

    /// Waits until so many of them have a session.
    pub(super) async fn all_connected(&self, hosts: usize) -> anyhow::Result<()> {
        wait::until(&format!("{hosts} sessions"), CONNECT_MAX, || async {
            let found = self.connected.load(Ordering::Relaxed);
            if found >= hosts { Ok(()) } else { Err(format!("{found} are there")) }
        })
        .await
    }

    /// Waits until everybody who has a session has looked.
    pub(super) async fn all_looked(&self) -> anyhow::Result<()> {
        wait::until("every host agent to look", CONNECT_MAX, || async {
            let looked = self.looked.load(Ordering::Relaxed);
            let connected = self.connected.load(Ordering::Relaxed);
            if looked >= connected { Ok(()) } else { Err(format!("{looked} of {connected} have")) }
        })
        .await
    }

    /// Waits until so many sessions more have ended than before.
    pub(super) async fn all_lost(&self, before: usize, hosts: usize) -> anyhow::Result<()> {
        wait::until(&format!("{hosts} sessions to end"), CONNECT_MAX, || async {
            let lost = self.lost.load(Ordering::Relaxed).saturating_sub(before);
            if lost >= hosts { Ok(()) } else { Err(format!("{lost} have ended")) }
        })
        .await
    }

    /// Calls once as a host that nobody knows, and returns what it is refused with.
    pub(super) async fn one_more(self: &Arc<Self>, site: &Site) -> anyhow::Result<Status> {
        let cluster = Cluster::new("late", 1)?;
        let host = cluster.hosts.first().context("one host")?.clone();
        let facts = documents::wrap(&cluster.host_facts(0, &host, 0));
        let files = certificate(site, &host)?;
        let (fleet, cluster) = (Arc::clone(self), Arc::new(RwLock::new(cluster)));
        let played = Played { fleet, cluster, at: 0, host, files, facts, measures: false };
        match tokio::time::timeout(LOOK * 2, played.session(&mut Duration::default())).await {
            Ok(Err(status)) => Ok(status),
            Ok(Ok(())) | Err(_) => anyhow::bail!("it was taken"),
        }
    }

    /// Returns how long the longest echo took since the last call.
    pub(super) fn longest_echo(&self) -> Figure {
        let taken =
            std::mem::take(&mut *self.echoes.lock().unwrap_or_else(PoisonError::into_inner));
        let longest = taken.into_iter().max().unwrap_or_default();
        Figure::Ms(longest.as_secs_f64() * 1_000.0)
    }
}

fn read(cluster: &RwLock<Cluster>) -> std::sync::RwLockReadGuard<'_, Cluster> {
    cluster.read().unwrap_or_else(PoisonError::into_inner)
}

/// Makes a host agent's certificate. Nobody needs it after a power loss: waiting for the disk would take longer, with
/// thousands of them, than all that is measured.
fn certificate(site: &Site, host: &HostId) -> anyhow::Result<Files> {
    let identity = Identity::HostAgent { host: host.clone(), generation: Generation(1) };
    let terms =
        certificates::Terms { identity: &identity, clusters: &[], life: certificates::YEAR };
    let asking = certificates::ask()?;
    let files = site.files(host.as_str());
    std::fs::write(&files.cert, certificates::grant(&site.pki(), &terms, &asking.request)?)?;
    std::fs::write(&files.key, &asking.key)?;
    Ok(files)
}

const fn from_host(message: from_host::Message) -> FromHost {
    FromHost { message: Some(message) }
}

impl Played {
    /// Comes back again and again, as real ones do: at any moment within the time that it was told.
    async fn live(self) {
        let mut within = Duration::ZERO;
        loop {
            // The reason is the coordinator's log's.
            drop(self.session(&mut within).await);
            let part = rand::random_range(0.0..1.0);
            tokio::time::sleep(Duration::from_millis(100) + within.mul_f64(part)).await;
        }
    }

    fn hello(&self) -> Hello {
        let cluster = read(&self.cluster).id.to_string();
        Hello {
            agent_version: "0.1.0".to_owned(),
            wire: WIRE,
            host: self.host.to_string(),
            clusters: vec![cluster.clone()],
            ledger_id: played::ledger(&self.host).to_string(),
            ledger_position: 1,
            boot_id: "boot".to_owned(),
            fences: vec![FenceState { cluster, ..FenceState::default() }],
            ..Hello::default()
        }
    }

    async fn session(&self, within: &mut Duration) -> Result<(), Status> {
        let turn = self.fleet.calling.acquire().await;
        let channel = self.files.channel(&self.fleet.address);
        let channel = channel.map_err(|error| Status::internal(error.to_string()))?;
        let mut client = HostAgentLinkClient::new(channel)
            .max_decoding_message_size(MESSAGE_MAX)
            .max_encoding_message_size(MESSAGE_MAX);
        let (to, outgoing) = mpsc::channel(8);
        let gone = |_| Status::cancelled("the session is gone");
        to.send(from_host(from_host::Message::Hello(self.hello()))).await.map_err(gone)?;
        let mut from = client.session(ReceiverStream::new(outgoing)).await?.into_inner();
        let first = from.message().await?.and_then(|message| message.message);
        let Some(to_host::Message::Welcome(welcome)) = first else {
            return Err(Status::internal("no welcome"));
        };
        *within = Duration::from_millis(welcome.come_back_within_ms.into());
        drop(turn);
        let mut here = Here::new(&self.fleet);
        let begin = tokio::time::Instant::now() + LOOK.mul_f64(rand::random_range(0.0..1.0));
        let mut look = tokio::time::interval_at(begin, LOOK);
        let mut ping = tokio::time::interval(PING);
        let mut asked: Option<(u64, Instant)> = None;
        let (mut nonce, mut said) = (0, Said::default());
        loop {
            tokio::select! {
                message = from.message() => {
                    let Some(message) = message? else { return Ok(()) };
                    match message.message {
                        Some(to_host::Message::Observe(wanted)) => {
                            for facts in self.look(&wanted, &mut said) {
                                to.send(facts).await.map_err(gone)?;
                            }
                        }
                        Some(to_host::Message::Ping(echo)) => {
                            if let Some((_, at)) = asked.take_if(|(nonce, _)| *nonce == echo.nonce) {
                                self.note(at.elapsed());
                            }
                        }
                        Some(_) | None => {}
                    }
                }
                _ = look.tick() => {
                    let facts = said.facts.as_ref().unwrap_or(&self.facts).clone();
                    let facts = from_host::Message::HostFacts(facts);
                    to.send(from_host(facts)).await.map_err(gone)?;
                    here.looked();
                }
                _ = ping.tick(), if self.measures && asked.is_none() => {
                    if self.fleet.measuring.load(Ordering::Relaxed) {
                        nonce += 1;
                        asked = Some((nonce, Instant::now()));
                        to.send(from_host(from_host::Message::Ping(Ping { nonce }))).await.map_err(gone)?;
                    }
                }
            }
        }
    }

    fn note(&self, took: Duration) {
        self.fleet.echoes.lock().unwrap_or_else(PoisonError::into_inner).push(took);
    }

    /// Answers a request for a look at once.
    fn look(&self, wanted: &Observe, said: &mut Said) -> Vec<FromHost> {
        let cluster = read(&self.cluster);
        if !wanted.package_version.is_empty() {
            said.full_ms = wanted.asked_ms;
        }
        let facts = documents::wrap(&cluster.host_facts(self.at, &self.host, said.full_ms));
        said.facts = Some(facts.clone());
        let mut answers = vec![from_host(from_host::Message::HostFacts(facts))];
        if wanted.whole_cluster {
            let facts = cluster.cluster_facts(&self.host, wanted.asked_ms, wanted.known_scan);
            answers.push(from_host(from_host::Message::ClusterFacts(documents::wrap(&facts))));
        }
        answers
    }
}

/// Counts a session for as long as it lasts.
struct Here<'a> {
    fleet: &'a Fleet,
    looked: bool,
}

impl<'a> Here<'a> {
    fn new(fleet: &'a Fleet) -> Self {
        fleet.connected.fetch_add(1, Ordering::Relaxed);
        Self { fleet, looked: false }
    }

    fn looked(&mut self) {
        if !std::mem::replace(&mut self.looked, true) {
            self.fleet.looked.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl Drop for Here<'_> {
    fn drop(&mut self) {
        if self.looked {
            self.fleet.looked.fetch_sub(1, Ordering::Relaxed);
        }
        self.fleet.connected.fetch_sub(1, Ordering::Relaxed);
        self.fleet.lost.fetch_add(1, Ordering::Relaxed);
    }
}
