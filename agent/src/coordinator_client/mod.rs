//! The client of the coordinators: one session at a time, with the leader. It reconnects with
//! backoff and jitter.
//!
//! The host agent dials out and opens no port. A session that breaks is replaced; nothing is lost
//! with it: durable reports are sent again from where the coordinator has them, orders and promises
//! are answered from the ledger, a step that waits for a permit asks again.

mod canary;
mod cert_renewal;
mod credentials;
mod history;
mod ledger_queue;
mod orders;
mod packages;
mod probe_scheduler;
mod session;
mod temporary_settings;
mod traffic;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use grayfin_proto::util::backoff::{Backoff, jitter};
use grayfin_proto::{tls::certificate_files::RevocationFile, v1};
use grayfin_types::{
    ClusterId, Code, Generation, RolloutId, hooks::TrafficRequest, host::Problem,
    host_sequence::Report, plan::CanaryOrder, rollout::CanaryStatus,
};
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, oneshot, watch},
    task::JoinSet,
};
use tonic::transport::Channel;

use self::{
    probe_scheduler::{ProbeResult, ProbeScheduler},
    session::{Session, SessionEnd},
    temporary_settings::SettingsReconciler,
};
use crate::{
    config::AgentConfig,
    host_sequence::{FatalError, LedgerTrust, ReadmissionRequest},
    ledger::{self, Ledger},
    probe::FactSource,
    steps::TrafficHooks,
};

use self::cert_renewal::{CertExpiryCache, Expiry, certificate_expiry, renewal_loop};
pub use canary::CanaryLoop;

/// The initial reconnect backoff, doubled up to [`BACKOFF_MAX`]. A restarting coordinator is back
/// in a second or two, and a locked host waits for it.
const BACKOFF_MIN: Duration = Duration::from_millis(50);

/// Small enough that a coordinator that comes back is found within the 6 s that a starting host
/// agent waits for one; 10,000 host agents make 5,000 connects a second of it at worst.
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// The maximum backoff if every coordinator refuses this host agent, or is refused by it. Somebody
/// has to fix that first; then it reconnects within half a minute.
const REFUSED_MAX: Duration = Duration::from_secs(30);
/// The backoff after a coordinator at its connection limit, plus up to as much jitter.
const FULL_PAUSE: Duration = Duration::from_secs(30);

/// For so long after a promise another host may be waiting for its permit, which needs the facts of
/// this one.
const PROMISE_RECENT: Duration = Duration::from_mins(10);

/// The maximum number of coordinator addresses. Coordinators send each other's, and no group is
/// larger.
const ADDRESSES_MAX: usize = 16;

/// The file of revoked certificates in the state directory.
const REVOKED: &str = "revoked-certificates";

/// The maximum number of distinct connection errors that are logged.
const TOLD_MAX: usize = 32;

/// The queue capacity for transient reports; more are dropped.
const REPORT_QUEUE_MAX: usize = 256;

/// The queue capacity for probe results.
const PROBE_QUEUE_MAX: usize = 64;

/// The certificates that coordinators have revoked, as far as this host knows.
pub(crate) fn revocation_file(state_dir: &Path) -> RevocationFile {
    RevocationFile::new(state_dir.join(REVOKED))
}

/// The session with the leader.
#[derive(Debug, Clone)]
struct ActiveSession {
    id: u64,
    sender: mpsc::Sender<v1::FromHost>,
    channel: Channel,
}

/// The handle through which the rest of the host agent uses the coordinator connection.
#[derive(Debug)]
pub struct CoordinatorClient {
    settings: Arc<AgentConfig>,
    ledger: Arc<Ledger>,
    generation: Generation,
    boot_id: String,
    revoked: RevocationFile,
    history: history::HistoryFile,
    connected: watch::Sender<Option<ActiveSession>>,
    trust: watch::Sender<LedgerTrust>,
    readmission_request: watch::Sender<Option<ReadmissionRequest>>,
    /// Permit requests that await their response.
    permit_requests: Mutex<BTreeMap<u64, oneshot::Sender<v1::PermitResponse>>>,
    /// The counter for permit request and session ids. It starts at a random value, so that a
    /// restart does not repeat ids.
    id_counter: AtomicU64,
    transient_reports: mpsc::Sender<Report>,
    canary: mpsc::Sender<v1::CanaryReport>,
    probe_results: mpsc::Sender<ProbeResult>,
    /// The temporary settings of this host's controllers: the targets, and the reported status.
    settings_targets: watch::Sender<temporary_settings::SettingsTargets>,
    settings_status: watch::Sender<temporary_settings::SettingsStatus>,
    traffic: Arc<TrafficHooks>,
    /// The newest request for `admit` or `withdraw` of each cluster, until it is taken.
    hook_requests: watch::Sender<BTreeMap<ClusterId, TrafficRequest>>,
    downloads: packages::Downloads,
    /// Canary reports that respond to an order: resent in each session until they are replaced.
    answers: Mutex<BTreeMap<(ClusterId, u64), v1::CanaryReport>>,
}

/// The outgoing queues and other state that outlive a session.
#[derive(Debug)]
struct Queues {
    transient_reports: mpsc::Receiver<Report>,
    canary: mpsc::Receiver<v1::CanaryReport>,
    probe_results: mpsc::Receiver<ProbeResult>,
    ledger_queue: ledger_queue::LedgerQueue,
    credentials: credentials::CredentialLoader,
    /// The ping interval that the last leader requested.
    ping_after: Duration,
    /// When a leader last requested a promise.
    promised_at: Option<tokio::time::Instant>,
}

/// Keeps the link connected; created together with [`CoordinatorClient`].
#[derive(Debug)]
pub struct LinkLoop {
    link: Arc<CoordinatorClient>,
    queues: Queues,
}

impl CoordinatorClient {
    /// Creates the link and its loop. Nothing connects before [`LinkLoop::run`] is called.
    pub fn new(
        settings: Arc<AgentConfig>,
        ledger: Arc<Ledger>,
        generation: Generation,
        boot_id: String,
        traffic: Arc<TrafficHooks>,
    ) -> (Arc<Self>, LinkLoop) {
        let (transient_reports, transient_queue) = mpsc::channel(REPORT_QUEUE_MAX);
        let (canary, canary_queue) = mpsc::channel(REPORT_QUEUE_MAX);
        let (probe_results, probe_queue) = mpsc::channel(PROBE_QUEUE_MAX);
        let trust = if ledger.stale_reason().is_some() {
            LedgerTrust::StaleLedger
        } else {
            LedgerTrust::Unknown
        };

        // Ids start at a random number, which is halved to leave room for counting up.
        let (random_bits, _) = uuid::Uuid::new_v4().as_u64_pair();
        let link = Arc::new(Self {
            revoked: revocation_file(&settings.state_dir),
            history: history::HistoryFile::new(&settings.state_dir),
            settings,
            ledger,
            generation,
            boot_id,
            connected: watch::Sender::new(None),
            trust: watch::Sender::new(trust),
            readmission_request: watch::Sender::new(None),
            permit_requests: Mutex::default(),
            id_counter: AtomicU64::new(random_bits >> 1),
            transient_reports,
            canary,
            probe_results,
            settings_targets: watch::Sender::default(),
            settings_status: watch::Sender::default(),
            traffic,
            hook_requests: watch::Sender::default(),
            downloads: packages::Downloads::default(),
            answers: Mutex::default(),
        });

        let queues = Queues {
            transient_reports: transient_queue,
            canary: canary_queue,
            probe_results: probe_queue,
            ledger_queue: ledger_queue::LedgerQueue::default(),
            credentials: credentials::CredentialLoader::default(),
            ping_after: Duration::ZERO,
            promised_at: None,
        };
        (Arc::clone(&link), LinkLoop { link, queues })
    }

    /// The sender for transient reports, which are dropped if the queue is full.
    pub fn transient_sender(&self) -> mpsc::Sender<Report> {
        self.transient_reports.clone()
    }

    /// The sender for transient canary reports (`order` 0), which are dropped if the queue is full.
    pub fn canary_sender(&self) -> mpsc::Sender<v1::CanaryReport> {
        self.canary.clone()
    }

    /// Subscribes to the coordinators' verdict on this ledger.
    pub fn watch_trust(&self) -> watch::Receiver<LedgerTrust> {
        self.trust.subscribe()
    }

    /// Subscribes to readmission requests from a coordinator (S8).
    pub fn watch_readmission(&self) -> watch::Receiver<Option<ReadmissionRequest>> {
        self.readmission_request.subscribe()
    }

    fn watch_session(&self) -> watch::Receiver<Option<ActiveSession>> {
        self.connected.subscribe()
    }

    fn is_locked(&self) -> bool {
        self.ledger.state(|state| state.open_token().is_some())
    }

    fn next_id(&self) -> u64 {
        self.id_counter.fetch_add(1, Ordering::Relaxed)
    }

    fn register_permit_request(&self) -> (u64, oneshot::Receiver<v1::PermitResponse>) {
        let (sender, receiver) = oneshot::channel();
        let request = self.next_id();
        self.permit_requests.lock().insert(request, sender);
        (request, receiver)
    }

    fn remove_permit_request(&self, request: u64) {
        self.permit_requests.lock().remove(&request);
    }

    fn resolve_permit_request(&self, response: v1::PermitResponse) {
        let sender = self.permit_requests.lock().remove(&response.request);
        if let Some(sender) = sender {
            // The requester may have given up meanwhile.
            drop(sender.send(response));
        }
    }
}

impl LinkLoop {
    /// Maintains a session with the leader forever. Returns only when the ledger fails or a
    /// background task panics: nothing else would do that task's work before the next start.
    pub async fn run<L: FactSource>(self, fact_source: Arc<L>) -> Result<(), FatalError> {
        let Self { link, mut queues } = self;
        let probes = Arc::new(ProbeScheduler::new(Arc::clone(&link), fact_source));

        // The background tasks are aborted when this set is dropped.
        let mut tasks = JoinSet::new();
        tasks.spawn(renewal_loop(Arc::clone(&link)));
        for installation in &link.settings.installations {
            tasks.spawn(SettingsReconciler::new(&link, &probes, &installation.cluster).run());
            if !installation.hooks.admit.is_empty() {
                let cluster = || installation.cluster.clone();
                tasks.spawn(traffic::hook_loop(Arc::clone(&link), cluster()));
                tasks.spawn(traffic::report_loop(
                    Arc::clone(&link),
                    Arc::clone(&probes),
                    cluster(),
                ));
            }
        }
        tasks.spawn(probe_scheduler::send_calendars(
            Arc::clone(&link),
            Arc::clone(&probes.fact_source),
        ));
        tasks.spawn(packages::follow_offers(Arc::clone(&link)));
        tasks.spawn(packages::download_loop(Arc::clone(&link)));

        tokio::select! {
            error = session_loop(&link, &probes, &mut queues) => Err(error.into()),
            Some(Err(panic)) = tasks.join_next() => Err(FatalError::Panic(panic)),
        }
    }
}

/// Reconnects in a loop, until the ledger fails.
async fn session_loop<L: FactSource>(
    link: &Arc<CoordinatorClient>,
    probes: &Arc<ProbeScheduler<L>>,
    queues: &mut Queues,
) -> ledger::Error {
    let mut dialler = Dialler::new(&link.settings.coordinators);
    loop {
        let address = dialler.next_address();
        let mut session = Session::new(link, probes, queues);
        let session_end = session.run(&address).await;
        let addresses = std::mem::take(&mut session.coordinators);
        let reconnect_window = session.come_back_within;

        link.connected.send_replace(None);
        dialler.learn_addresses(addresses);
        if matches!(session_end, SessionEnd::Displaced) {
            probes.duplicate_agent.mark_detected();
        }
        if let SessionEnd::Ledger(error) = session_end {
            return error;
        }

        dialler.on_session_end(&address, session_end);
        if !reconnect_window.is_zero() {
            dialler.spread = reconnect_window;
        }
        dialler.has_promised = queues.promised_at.is_some_and(|at| at.elapsed() < PROMISE_RECENT);
        tokio::time::sleep(dialler.reconnect_delay(link.is_locked())).await;
    }
}

/// Chooses the next coordinator to dial, and the backoff.
#[derive(Debug)]
struct Dialler {
    addresses: Vec<String>,
    configured_count: usize,
    next_index: usize,
    /// The leader, as named by a coordinator.
    leader_hint: Option<String>,
    /// Redirects since the last working session; bounded, to break redirect loops.
    hops: u32,
    backoff: Backoff,
    /// Consecutive refusals.
    refusals: usize,
    /// Extra jitter range: other host agents lost their sessions at the same moment.
    spread: Duration,
    /// A coordinator has just named the address to dial.
    redirected: bool,
    /// This host agent gave a promise recently, so a host of its cluster is being locked.
    has_promised: bool,
    /// The connection errors already logged. Each distinct one is logged once, so that a refusal
    /// after an unreachable coordinator still appears.
    logged_errors: BTreeSet<String>,
}

impl Dialler {
    fn new(configured: &[String]) -> Self {
        Self {
            addresses: configured.to_vec(),
            configured_count: configured.len(),
            next_index: 0,
            leader_hint: None,
            hops: 0,
            backoff: Backoff::starting_at(BACKOFF_MIN),
            refusals: 0,
            spread: Duration::ZERO,
            redirected: false,
            has_promised: false,
            logged_errors: BTreeSet::new(),
        }
    }

    fn next_address(&mut self) -> String {
        if let Some(hint) = self.leader_hint.take() {
            return hint;
        }
        let index = self.next_index % self.addresses.len().max(1);
        self.next_index = self.next_index.wrapping_add(1);
        self.addresses.get(index).cloned().unwrap_or_default()
    }

    /// Learns addresses beyond the configured ones, which always stay.
    fn learn_addresses(&mut self, addresses: Vec<String>) {
        if addresses.is_empty() {
            return;
        }
        self.addresses.truncate(self.configured_count);
        for address in addresses {
            if !self.addresses.contains(&address) && self.addresses.len() < ADDRESSES_MAX {
                self.addresses.push(address);
            }
        }
    }

    /// Chooses the next address and the backoff by how the session with `address` ended. `hops`
    /// counts consecutive redirects to another leader.
    fn on_session_end(&mut self, address: &str, session_end: SessionEnd) {
        self.refusals =
            if matches!(session_end, SessionEnd::Refused { .. }) { self.refusals + 1 } else { 0 };
        self.redirected = false;

        match session_end {
            SessionEnd::NotLeader { leader } if !leader.is_empty() && self.hops < 3 => {
                self.hops += 1;
                self.backoff = Backoff::starting_at(BACKOFF_MIN);
                self.redirected = true;
                self.leader_hint = Some(leader);
            }
            SessionEnd::Broken { worked: true, why } => {
                tracing::warn!(address, why, "lost the connection to the coordinator");
                self.logged_errors.clear();
                self.hops = 0;
                self.backoff = Backoff::starting_at(BACKOFF_MIN);
                self.leader_hint = Some(address.to_owned());
            }
            SessionEnd::NotLeader { .. } => {
                self.hops = 0;
                self.back_off();
            }
            SessionEnd::Broken { worked: false, why } | SessionEnd::Refused { why } => {
                self.log_once(address, why);
                self.back_off();
            }
            SessionEnd::Full { why } => {
                self.log_once(address, why);
                self.backoff = Backoff::starting_at(FULL_PAUSE);
            }
            SessionEnd::RateLimited => {
                self.backoff = Backoff::starting_at(BACKOFF_MIN);
                self.redirected = true;
                self.leader_hint = Some(address.to_owned());
            }
            SessionEnd::Displaced => {
                self.log_once(address, WHY.to_owned());
                self.hops = 0;
                self.backoff = Backoff::starting_at(REST);
                self.leader_hint = Some(address.to_owned());
            }
            SessionEnd::Ledger(_) => {}
        }
    }

    fn log_once(&mut self, address: &str, why: String) {
        if self.logged_errors.len() < TOLD_MAX && !self.logged_errors.contains(&why) {
            tracing::warn!(address, why, "cannot connect to this coordinator; trying again");
            self.logged_errors.insert(why);
        }
    }

    fn back_off(&mut self) {
        let is_refused_by_all = self.refusals >= self.addresses.len();
        self.backoff.advance(if is_refused_by_all { REFUSED_MAX } else { BACKOFF_MAX });
    }

    /// The backoff with jitter, so that a fleet does not reconnect simultaneously. A locked host
    /// needs a coordinator soon: its backoff stays short, and is not spread over the fleet.
    fn reconnect_delay(&self, is_locked: bool) -> Duration {
        let pause = self.backoff.delay().min(if is_locked { BACKOFF_MAX } else { Duration::MAX });
        let is_urgent = is_locked || self.redirected || self.has_promised;
        pause + jitter(if is_urgent { pause } else { pause + self.spread })
    }
}

// Detects a second host agent with this one's certificate and ledger, as when one server is a clone
// of the other.
//
// The coordinators cannot distinguish the two, and close the older session. This host agent has one
// session at a time, so being displaced shows that there is another.

/// Both back off for this long, plus up to as much jitter, before they displace each other again.
const REST: Duration = Duration::from_secs(5);

/// The duplicate is reported for this long after it was detected. By then it has reconnected,
/// unless it is gone.
const TOLD_FOR: Duration = Duration::from_secs(60);

/// The message for the operator.
const WHY: &str = "another server runs a host agent with the same certificate and ledger: one of \
                   the two is a copy of the other. Type `sudo grayfin-agent leave --alone` on the \
                   copy; without `--alone` the original would leave as well";

/// When a duplicate host agent was last detected.
#[derive(Debug, Default)]
struct DuplicateAgent(Mutex<Option<Instant>>);

impl DuplicateAgent {
    /// Records that the duplicate has just displaced this host agent.
    fn mark_detected(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    /// Reports a recently detected duplicate. `cert` is the shared certificate.
    fn problem(&self, cert: &Path) -> Option<Problem> {
        let detected_at = *self.0.lock();
        detected_at.filter(|at| at.elapsed() < TOLD_FOR).map(|_| Problem {
            code: Code::BadIdentity,
            subject: cert.display().to_string(),
            detail: WHY.to_owned(),
        })
    }
}

/// Writes and checks the canary. Every method is idempotent for the same order.
pub trait Canary: Send + Sync + 'static {
    /// Removes this host's journals of all other rollouts of a cluster.
    fn prune(&self, cluster: &ClusterId, keep: &RolloutId);
    /// Starts the writer, changes its rate, or resumes it after a restart of the host agent.
    fn start(&self, cluster: &ClusterId, order: &CanaryOrder) -> impl Future<Output = ()> + Send;
    /// Stops the writer; its journal stays. Returns once nothing more is sent.
    fn stop(
        &self,
        cluster: &ClusterId,
        order: &CanaryOrder,
    ) -> impl Future<Output = CanaryStatus> + Send;
    /// Reads back all rows of the rollout that this host's journals record as acknowledged.
    fn check(
        &self,
        cluster: &ClusterId,
        order: &CanaryOrder,
    ) -> impl Future<Output = CanaryStatus> + Send;
    /// As `check`, but rows that a later rollout dropped with their table are unreadable, not lost.
    /// A coordinator asks for such rows after its state was restored from an old backup.
    fn check_for_coordinator(
        &self,
        cluster: &ClusterId,
        order: &CanaryOrder,
    ) -> impl Future<Output = CanaryStatus> + Send {
        self.check(cluster, order)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ledger;

    fn broken(worked: bool) -> SessionEnd {
        SessionEnd::Broken { worked, why: "x".to_owned() }
    }

    #[test]
    fn every_address_is_tried_and_the_pause_is_bounded() {
        let mut dialler = Dialler::new(&["a".to_owned(), "b".to_owned()]);
        let mut called = Vec::new();
        for _ in 0..40 {
            let address = dialler.next_address();
            dialler.on_session_end(&address, broken(false));
            called.push(address);
        }
        assert_eq!(called[..4], ["a", "b", "a", "b"]);
        assert!(
            dialler.reconnect_delay(false) >= BACKOFF_MAX
                && dialler.reconnect_delay(false) < BACKOFF_MAX * 2
        );
        let address = dialler.next_address();
        dialler.on_session_end(&address, broken(true));
        assert!(dialler.reconnect_delay(false) < BACKOFF_MIN * 2);
        assert_eq!(dialler.next_address(), address, "the one that worked is called again first");
    }

    #[test]
    fn an_agent_refused_by_all_coordinators_backs_off_unless_its_host_is_locked() {
        let mut dialler = Dialler::new(&["a".to_owned(), "b".to_owned()]);
        let refused = || SessionEnd::Refused { why: "another CA".to_owned() };
        for _ in 0..20 {
            // One of the two may only be away.
            dialler.on_session_end("a", refused());
            dialler.on_session_end("b", broken(false));
        }
        assert!(dialler.reconnect_delay(false) < BACKOFF_MAX * 2);
        for _ in 0..20 {
            dialler.on_session_end("a", refused());
        }
        assert!(
            dialler.reconnect_delay(false) >= REFUSED_MAX
                && dialler.reconnect_delay(false) < REFUSED_MAX * 2
        );
        assert!(dialler.reconnect_delay(true) < BACKOFF_MAX * 2);
        dialler.on_session_end("b", broken(false));
        assert!(dialler.reconnect_delay(false) < BACKOFF_MAX * 2);
    }

    #[test]
    fn a_displaced_agent_waits_before_it_reconnects() {
        let mut dialler = Dialler::new(&["a".to_owned()]);
        dialler.on_session_end("a", SessionEnd::Displaced);
        assert!(
            dialler.reconnect_delay(false) >= REST
                && dialler.reconnect_delay(true) < BACKOFF_MAX * 2
        );
    }

    #[test]
    fn host_agents_that_lose_their_sessions_together_come_back_one_by_one() {
        let mut dialler = Dialler::new(&["a".to_owned()]);
        dialler.on_session_end("a", broken(true));
        dialler.spread = Duration::from_secs(10);
        let pauses: Vec<Duration> = (0..400).map(|_| dialler.reconnect_delay(false)).collect();
        assert!(pauses.iter().all(|pause| *pause < Duration::from_millis(10_100)));
        // Each second has its part; that one of them has none would happen once in 10^17 times.
        for second in 0..10 {
            assert!(pauses.iter().any(|pause| pause.as_secs() == second), "{second}");
        }
        assert!(dialler.reconnect_delay(true) < BACKOFF_MIN * 2, "a held host is waited for");
        dialler.on_session_end("a", SessionEnd::NotLeader { leader: "b".to_owned() });
        assert!(dialler.reconnect_delay(false) < BACKOFF_MIN * 2, "its turn has come already");
        dialler.on_session_end("a", SessionEnd::Full { why: "x".to_owned() });
        assert!(dialler.reconnect_delay(false) >= FULL_PAUSE);
    }

    #[test]
    fn a_full_disk_ends_the_session_and_not_the_host_agent() {
        let ended = |kind: std::io::ErrorKind| {
            let (file, source) = ("ledger".into(), kind.into());
            SessionEnd::from(ledger::Error::Io { what: "allocate disk space in", file, source })
        };
        assert!(matches!(ended(std::io::ErrorKind::StorageFull), SessionEnd::Broken { .. }));
        assert!(matches!(ended(std::io::ErrorKind::Other), SessionEnd::Ledger(_)));
    }

    #[test]
    fn hints_are_followed_but_not_in_circles() {
        let mut dialler = Dialler::new(&["a".to_owned()]);
        for _ in 0..3 {
            let address = dialler.next_address();
            dialler.on_session_end(&address, SessionEnd::NotLeader { leader: "z".to_owned() });
            assert_eq!(dialler.leader_hint.as_deref(), Some("z"));
        }
        let address = dialler.next_address();
        dialler.on_session_end(&address, SessionEnd::NotLeader { leader: "z".to_owned() });
        assert_eq!(dialler.next_address(), "a");
    }

    #[test]
    fn learnt_addresses_come_on_top_of_the_configured_ones() {
        let mut dialler = Dialler::new(&["a".to_owned()]);
        dialler.learn_addresses(vec!["a".to_owned(), "b".to_owned()]);
        dialler.learn_addresses(vec![]);
        dialler.learn_addresses((0..99).map(|n| format!("c{n}")).collect());
        assert_eq!(dialler.addresses.len(), ADDRESSES_MAX);
        assert_eq!(dialler.addresses[0], "a");
    }
}
