//! Runs the probes that the coordinator requests: concurrently, but one of each kind at a time.

mod calendars;

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use grayfin_proto::{
    documents,
    v1::{self},
};
use grayfin_types::{
    ClusterId,
    cluster::{BaselineRequest, ChunkFacts, ClusterFacts},
    host::HostFacts,
    plan::ReadProbe,
    reason::Observed,
};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::timeout;

pub(crate) use self::calendars::send_calendars;
use crate::{
    coordinator_client::{self, DuplicateAgent, Link},
    probe::{FactSource, agent_status},
};

/// The timeout of a quick probe. A slower result is useless: by default, facts older than 15 s are ignored.
const LOOK_MAX: Duration = Duration::from_secs(30);

/// The subject of a probe. One probe of each kind runs per cluster at a time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ProbeKind {
    Host,
    /// The entire cluster, with or without a chunk scan. The coordinator already has the scan `known_scan`, and may
    /// request a comparison with a baseline list.
    Cluster {
        chunks: bool,
        known_scan: u64,
        list: Option<BaselineRequest>,
        reads: Option<ReadProbe>,
    },
    /// This host, with the package of this version and the backup's size.
    Package {
        version: String,
    },
}

impl ProbeKind {
    /// Parses a coordinator's request for a cluster probe.
    pub(super) fn for_cluster(wanted: &v1::Observe) -> Self {
        let digest = Some(wanted.list_digest.clone()).filter(|digest| !digest.is_empty());
        let rollout = wanted.list_rollout.parse().ok();
        Self::Cluster {
            chunks: wanted.chunks,
            known_scan: wanted.known_scan,
            list: rollout.map(|rollout| BaselineRequest { rollout, digest }),
            reads: documents::read("ReadProbe", wanted.read_probe.as_ref()).ok(),
        }
    }

    const fn slot(&self) -> u8 {
        match self {
            Self::Host => 0,
            Self::Cluster { .. } => 1,
            Self::Package { .. } => 2,
        }
    }

    /// Coalesces a newer request with a queued one.
    fn coalesce(self, waiting: Option<Self>) -> Self {
        match (self, waiting) {
            (
                Self::Cluster { chunks, known_scan, list, reads },
                Some(Self::Cluster { chunks: before, .. }),
            ) => Self::Cluster { chunks: chunks || before, known_scan, list, reads },
            (newer, Some(_) | None) => newer,
        }
    }
}

/// The facts that a probe of the host or of the cluster has collected.
#[derive(Debug)]
pub(super) enum ProbeResult {
    /// The session decides how much of it must be sent.
    Host(Box<HostFacts>),
    /// Already serialized, because it may have megabytes.
    Cluster(v1::Document),
}

/// The probes in flight, each with the request that is queued behind it.
type RunningProbes = BTreeMap<(ClusterId, u8), Option<ProbeKind>>;

/// Runs probes concurrently, and coalesces requests for the same one.
pub(super) struct ProbeScheduler<L> {
    link: Arc<Link>,
    pub(super) look: Arc<L>,
    count: AtomicU64,
    /// The number of the most recently started quick probe of this host.
    last_quick: AtomicU64,
    places: Mutex<RunningProbes>,
    /// When this session's newest probe request was sent, by the coordinator's clock.
    asked_ms: AtomicU64,
    /// The same for this session's last full probe. Quick probes repeat the sizes that it found.
    full_ms: Mutex<BTreeMap<ClusterId, u64>>,
    /// The session counter.
    session: AtomicU64,
    /// The validity of this host agent's certificate, reported with each probe.
    certificate: coordinator_client::CertExpiryCache,
    /// Detects another host agent with the same certificate.
    pub(super) double: DuplicateAgent,
}

impl<L: FactSource> ProbeScheduler<L> {
    pub(super) fn new(link: Arc<Link>, look: Arc<L>) -> Self {
        Self {
            link,
            look,
            count: AtomicU64::new(0),
            last_quick: AtomicU64::new(0),
            places: Mutex::default(),
            asked_ms: AtomicU64::new(0),
            full_ms: Mutex::default(),
            session: AtomicU64::new(0),
            certificate: coordinator_client::CertExpiryCache::default(),
            double: DuplicateAgent::default(),
        }
    }

    fn full_ms(&self) -> MutexGuard<'_, BTreeMap<ClusterId, u64>> {
        self.full_ms.lock()
    }

    /// Records a request's time. Probes that start from now on count as later than it.
    pub(super) fn record_request_time(&self, at_ms: u64) {
        self.asked_ms.store(at_ms, Ordering::SeqCst);
    }

    /// Starts a probe now, or queues it behind the running one of its kind.
    pub(super) fn schedule(self: &Arc<Self>, cluster: &ClusterId, ask: ProbeKind) {
        let place = (cluster.clone(), ask.slot());
        {
            let mut places = self.places.lock();
            if let Some(waiting) = places.get_mut(&place) {
                *waiting = Some(ask.coalesce(waiting.take()));
                return;
            }
            places.insert(place.clone(), None);
        }
        let looks = Arc::clone(self);
        tokio::spawn(async move {
            let _free = ProbeSlotGuard { looks: &looks, place: &place };
            let mut ask = Some(ask);
            while let Some(now) = ask.take() {
                looks.run_probe(&place.0, now).await;
                let mut places = looks.places.lock();
                ask = places.get_mut(&place).and_then(Option::take);
                if ask.is_none() {
                    places.remove(&place);
                }
            }
        });
    }

    /// To be called before the hello is written.
    pub(super) fn on_session_start(&self) {
        // Another coordinator's clock has nothing to do with the last one's.
        self.asked_ms.store(0, Ordering::SeqCst);
        self.full_ms().clear();
        self.session.fetch_add(1, Ordering::SeqCst);
    }

    /// Whether the session `came_in` is still the current one.
    fn is_current_session(&self, came_in: u64) -> bool {
        self.session.load(Ordering::SeqCst) == came_in
    }

    async fn run_probe(self: &Arc<Self>, cluster: &ClusterId, ask: ProbeKind) {
        let look = self.count.fetch_add(1, Ordering::Relaxed).saturating_add(1);
        let standing = || agent_status(&self.link.ledger, self.link.generation);
        let session = self.session.load(Ordering::SeqCst);
        let asked_ms = self.asked_ms.load(Ordering::SeqCst);
        // Another coordinator's request time means nothing to this one.
        let after = |asked_ms| Some(if self.is_current_session(session) { asked_ms } else { 0 });
        let found = match ask {
            ProbeKind::Host => {
                self.last_quick.fetch_max(look, Ordering::SeqCst);
                let full_ms = self.full_ms().get(cluster).copied().unwrap_or_default();
                let facts = self.look.host_facts(cluster, standing(), None);
                let facts = timeout(LOOK_MAX, self.with_expiry_note(facts)).await;
                facts.map(|facts| self.host_result(look, after(full_ms), facts))
            }
            ProbeKind::Package { version } => {
                // No timeout: this reads entire packages and measures backups. Nothing can cancel that, and a
                // concurrent probe would only make a slow disk slower.
                let facts = self.look.host_facts(cluster, standing(), Some(&version));
                let facts = self.with_expiry_note(facts).await;
                if self.is_current_session(session) {
                    self.full_ms().insert(cluster.clone(), asked_ms);
                }
                // Coordinators keep the most recently started probe, so the requester would have to wait for the next
                // quick one.
                if self.last_quick.load(Ordering::SeqCst) > look {
                    self.schedule(cluster, ProbeKind::Host);
                }
                Ok(self.host_result(look, after(asked_ms), facts))
            }
            ProbeKind::Cluster { chunks, known_scan, list, reads } => {
                let facts = self.look.cluster_facts(cluster, chunks, list.as_ref(), reads.as_ref());
                let facts = timeout(LOOK_MAX, facts).await;
                let facts = facts.map(|facts| ClusterFacts {
                    look,
                    asked_ms: after(asked_ms),
                    chunks: omit_known_scan(facts.chunks, known_scan),
                    ..facts
                });
                facts.map(|facts| ProbeResult::Cluster(documents::to_document(&facts)))
            }
        };
        match found {
            // Without a session the result is dropped; the next probe is fresher anyway.
            Ok(found) => drop(self.link.looks.try_send(found)),
            Err(_) => {
                tracing::warn!(%cluster, "a check took too long and was ended; the next one follows");
            }
        }
    }

    /// Adds a note if this host agent's certificate expires soon.
    async fn with_expiry_note(
        self: &Arc<Self>,
        look: impl Future<Output = HostFacts>,
    ) -> HostFacts {
        let looks = Arc::clone(self);
        let note = move || {
            coordinator_client::certificate_expiry(&looks.link.settings.tls, &looks.certificate)
        };
        let note = tokio::task::spawn_blocking(note);
        let mut facts = look.await;
        match note.await.ok().flatten() {
            Some(coordinator_client::Expiry::Soon(note)) => facts.notes.push(note),
            Some(coordinator_client::Expiry::Past(problem)) => facts.problems.push(problem),
            None => {}
        }
        facts
    }

    /// Completes the facts with the link's state.
    fn host_result(&self, look: u64, asked_ms: Option<u64>, mut facts: HostFacts) -> ProbeResult {
        (facts.look, facts.asked_ms) = (look, asked_ms);
        facts.boot_id.clone_from(&self.link.boot_id);
        facts.problems.extend(self.double.problem(&self.link.settings.tls.cert));
        facts.temporary = self.link.said.borrow().get(&facts.cluster).map(|(_, said)| said.clone());
        facts.problems.extend(self.link.admission_problem(&facts.cluster));
        facts.traffic = self.link.traffic_facts(&facts.cluster);
        ProbeResult::Host(Box::new(facts))
    }
}

/// Omits a scan that the coordinator already has: it can have megabytes, and probes run several times a second.
fn omit_known_scan(chunks: Observed<ChunkFacts>, known_scan: u64) -> Observed<ChunkFacts> {
    match chunks {
        Observed::Known(chunks) if known_scan != 0 && chunks.scan == known_scan => {
            Observed::Unknown("the next scan is not there yet".to_owned())
        }
        told @ (Observed::Known(_) | Observed::Unknown(_)) => told,
    }
}

/// Releases a probe's slot on drop, also after a panic.
struct ProbeSlotGuard<'a, L> {
    looks: &'a ProbeScheduler<L>,
    place: &'a (ClusterId, u8),
}

impl<L> Drop for ProbeSlotGuard<'_, L> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let mut places = self.looks.places.lock();
            places.remove(self.place);
        }
    }
}
