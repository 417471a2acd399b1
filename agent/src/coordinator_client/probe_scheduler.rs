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

use grayfin_proto::{v1, wire::documents};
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
    coordinator_client::{self, CoordinatorClient, DuplicateAgent},
    probe::{FactSource, agent_status},
};

/// The timeout of a quick probe. A slower result is useless: by default, facts older than 15 s are
/// ignored.
const PROBE_TIMEOUT: Duration = Duration::from_secs(30);

/// The subject of a probe. One probe of each kind runs per cluster at a time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ProbeKind {
    Host,
    /// The entire cluster, with or without a chunk scan. The coordinator already has the scan
    /// `known_scan`, and may request a comparison with a baseline list.
    Cluster {
        chunks: bool,
        known_scan: u64,
        baseline: Option<BaselineRequest>,
        reads: Option<ReadProbe>,
    },
    /// This host, with the package of this version and the backup's size.
    Package {
        version: String,
    },
}

impl ProbeKind {
    /// Parses a coordinator's request for a cluster probe.
    pub(super) fn for_cluster(request: &v1::Observe) -> Self {
        let digest = Some(request.list_digest.clone()).filter(|digest| !digest.is_empty());
        let rollout = request.list_rollout.parse().ok();
        Self::Cluster {
            chunks: request.chunks,
            known_scan: request.known_scan,
            baseline: rollout.map(|rollout| BaselineRequest { rollout, digest }),
            reads: documents::read("ReadProbe", request.read_probe.as_ref()).ok(),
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
    fn coalesce(self, queued: Option<Self>) -> Self {
        match (self, queued) {
            (
                Self::Cluster { chunks, known_scan, baseline, reads },
                Some(Self::Cluster { chunks: queued_chunks, .. }),
            ) => Self::Cluster { chunks: chunks || queued_chunks, known_scan, baseline, reads },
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
    link: Arc<CoordinatorClient>,
    pub(super) fact_source: Arc<L>,
    count: AtomicU64,
    /// The number of the most recently started quick probe of this host.
    last_quick: AtomicU64,
    slots: Mutex<RunningProbes>,
    /// When this session's newest probe request was sent, by the coordinator's clock.
    requested_at_ms: AtomicU64,
    /// The same for this session's last full probe. Quick probes repeat the sizes that it found.
    full_ms: Mutex<BTreeMap<ClusterId, u64>>,
    /// The session counter.
    session: AtomicU64,
    /// The validity of this host agent's certificate, reported with each probe.
    certificate: coordinator_client::CertExpiryCache,
    /// Detects another host agent with the same certificate.
    pub(super) duplicate_agent: DuplicateAgent,
}

impl<L: FactSource> ProbeScheduler<L> {
    pub(super) fn new(link: Arc<CoordinatorClient>, fact_source: Arc<L>) -> Self {
        Self {
            link,
            fact_source,
            count: AtomicU64::new(0),
            last_quick: AtomicU64::new(0),
            slots: Mutex::default(),
            requested_at_ms: AtomicU64::new(0),
            full_ms: Mutex::default(),
            session: AtomicU64::new(0),
            certificate: coordinator_client::CertExpiryCache::default(),
            duplicate_agent: DuplicateAgent::default(),
        }
    }

    fn full_ms(&self) -> MutexGuard<'_, BTreeMap<ClusterId, u64>> {
        self.full_ms.lock()
    }

    /// Records a request's time. Probes that start from now on count as later than it.
    pub(super) fn record_request_time(&self, at_ms: u64) {
        self.requested_at_ms.store(at_ms, Ordering::SeqCst);
    }

    /// Starts a probe now, or queues it behind the running one of its kind.
    pub(super) fn schedule(self: &Arc<Self>, cluster: &ClusterId, kind: ProbeKind) {
        let slot = (cluster.clone(), kind.slot());
        {
            let mut slots = self.slots.lock();
            if let Some(queued) = slots.get_mut(&slot) {
                *queued = Some(kind.coalesce(queued.take()));
                return;
            }
            slots.insert(slot.clone(), None);
        }

        let scheduler = Arc::clone(self);
        tokio::spawn(async move {
            let _guard = ProbeSlotGuard { scheduler: &scheduler, slot: &slot };
            let (cluster, _) = &slot;
            let mut next_kind = Some(kind);
            while let Some(kind) = next_kind.take() {
                scheduler.run_probe(cluster, kind).await;
                let mut slots = scheduler.slots.lock();
                next_kind = slots.get_mut(&slot).and_then(Option::take);
                if next_kind.is_none() {
                    slots.remove(&slot);
                }
            }
        });
    }

    /// To be called before the hello is written.
    pub(super) fn on_session_start(&self) {
        // Another coordinator's clock has nothing to do with the last one's.
        self.requested_at_ms.store(0, Ordering::SeqCst);
        self.full_ms().clear();
        self.session.fetch_add(1, Ordering::SeqCst);
    }

    /// Whether the session `session` is still the current one.
    fn is_current_session(&self, session: u64) -> bool {
        self.session.load(Ordering::SeqCst) == session
    }

    /// Runs one probe and queues its result for the coordinator. The result carries the time of the
    /// request that it answers (`asked_ms`); a host probe repeats that of the last package probe.
    async fn run_probe(self: &Arc<Self>, cluster: &ClusterId, kind: ProbeKind) {
        let probe_number = self.count.fetch_add(1, Ordering::Relaxed).saturating_add(1);
        let status = || agent_status(&self.link.ledger, self.link.generation);
        let session = self.session.load(Ordering::SeqCst);
        let requested_at_ms = self.requested_at_ms.load(Ordering::SeqCst);
        // The request time is on the coordinator's clock, so send 0 if the session has changed.
        let request_time = |requested_at_ms| {
            Some(if self.is_current_session(session) { requested_at_ms } else { 0 })
        };

        let outcome = match kind {
            ProbeKind::Host => {
                self.last_quick.fetch_max(probe_number, Ordering::SeqCst);
                let full_ms = self.full_ms().get(cluster).copied().unwrap_or_default();
                let facts = self.fact_source.host_facts(cluster, status(), None);
                let facts = timeout(PROBE_TIMEOUT, self.with_expiry_note(facts)).await;
                facts.map(|facts| self.host_result(probe_number, request_time(full_ms), facts))
            }
            ProbeKind::Package { version } => {
                // No timeout: this reads entire packages and measures backups. Nothing can cancel
                // that, and a concurrent probe would only make a slow disk slower.
                let facts = self.fact_source.host_facts(cluster, status(), Some(&version));
                let facts = self.with_expiry_note(facts).await;
                if self.is_current_session(session) {
                    self.full_ms().insert(cluster.clone(), requested_at_ms);
                }
                // Coordinators keep only the most recently started probe. If a host probe has
                // overtaken this one, start another now, so that the requester need not wait.
                let is_overtaken = self.last_quick.load(Ordering::SeqCst) > probe_number;
                if is_overtaken {
                    self.schedule(cluster, ProbeKind::Host);
                }
                Ok(self.host_result(probe_number, request_time(requested_at_ms), facts))
            }
            ProbeKind::Cluster { chunks, known_scan, baseline, reads } => {
                let facts = self.fact_source.cluster_facts(
                    cluster,
                    chunks,
                    baseline.as_ref(),
                    reads.as_ref(),
                );
                let facts = timeout(PROBE_TIMEOUT, facts).await;
                let facts = facts.map(|facts| ClusterFacts {
                    probe_seq: probe_number,
                    requested_at_ms: request_time(requested_at_ms),
                    chunks: omit_known_scan(facts.chunks, known_scan),
                    ..facts
                });
                facts.map(|facts| ProbeResult::Cluster(documents::to_document(&facts)))
            }
        };

        match outcome {
            // Without a session the result is dropped; the next probe is fresher anyway.
            Ok(result) => drop(self.link.probe_results.try_send(result)),
            Err(_) => {
                tracing::warn!(%cluster, "a check took too long and was ended; the next one follows");
            }
        }
    }

    /// Adds a note if this host agent's certificate expires soon.
    async fn with_expiry_note(
        self: &Arc<Self>,
        probe: impl Future<Output = HostFacts>,
    ) -> HostFacts {
        let scheduler = Arc::clone(self);
        let check_expiry = move || {
            coordinator_client::certificate_expiry(
                &scheduler.link.settings.tls,
                &scheduler.certificate,
            )
        };
        let expiry_task = tokio::task::spawn_blocking(check_expiry);
        let mut facts = probe.await;
        match expiry_task.await.ok().flatten() {
            Some(coordinator_client::Expiry::Soon(note)) => facts.notes.push(note),
            Some(coordinator_client::Expiry::Past(problem)) => facts.problems.push(problem),
            None => {}
        }
        facts
    }

    /// Completes the facts with the link's state.
    fn host_result(
        &self,
        probe_number: u64,
        requested_at_ms: Option<u64>,
        mut facts: HostFacts,
    ) -> ProbeResult {
        (facts.probe_seq, facts.requested_at_ms) = (probe_number, requested_at_ms);
        facts.boot_id.clone_from(&self.link.boot_id);
        facts.problems.extend(self.duplicate_agent.problem(&self.link.settings.tls.cert));
        facts.temporary = self
            .link
            .settings_status
            .borrow()
            .get(&facts.cluster)
            .map(|(_, status)| status.clone());
        facts.traffic = self.link.traffic_facts(&facts.cluster);
        ProbeResult::Host(Box::new(facts))
    }
}

/// Omits a scan that the coordinator already has: it can have megabytes, and probes run several
/// times a second.
fn omit_known_scan(chunks: Observed<ChunkFacts>, known_scan: u64) -> Observed<ChunkFacts> {
    match chunks {
        Observed::Known(chunks) if known_scan != 0 && chunks.scan == known_scan => {
            Observed::Unknown("the next scan is not there yet".to_owned())
        }
        chunks @ (Observed::Known(_) | Observed::Unknown(_)) => chunks,
    }
}

/// Releases a probe's slot on drop, also after a panic.
struct ProbeSlotGuard<'a, L> {
    scheduler: &'a ProbeScheduler<L>,
    slot: &'a (ClusterId, u8),
}

impl<L> Drop for ProbeSlotGuard<'_, L> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let mut slots = self.scheduler.slots.lock();
            slots.remove(self.slot);
        }
    }
}
