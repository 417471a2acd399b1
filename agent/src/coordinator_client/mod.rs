//! The client of the coordinators: one session at a time, with the leader. It reconnects with backoff and jitter.
//!
//! The host agent dials out and opens no port. A session that breaks is replaced; nothing is lost
//! with it: durable reports are sent again from where the coordinator has them, orders and promises
//! are answered from the ledger, a step that waits for a permit asks again.

mod canary;
mod cert_renewal;
mod credentials;
mod ledger_queue;
mod orders;
mod packages;
mod probe_scheduler;
mod session;
mod temporary_settings;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use grayfin_proto::backoff::{Backoff, jitter};
use grayfin_proto::{
    certificate_files::RevocationFile,
    v1::{self},
};
use grayfin_types::{
    ClusterId, Code, Generation, RolloutId, host::Problem, host_sequence::Report,
    plan::CanaryOrder, rollout::CanaryStatus,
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
};

use self::cert_renewal::{CertExpiryCache, note_certificate_end, renew_certificate};
pub use canary::CanaryLoop;

/// Between two attempts; doubled up to [`BACKOFF_MAX`]. A coordinator that restarts is back in a
/// second or two, and a host that is held waits for it.
const BACKOFF_MIN: Duration = Duration::from_millis(50);

/// Small enough that a coordinator that comes back is found within the 6 s that a starting host
/// agent waits for one; 10,000 host agents make 5,000 connects a second of it at worst.
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// The same where every coordinator refuses this host agent, or is refused by it: somebody has to mend that
/// first, and then it is called within half a minute.
const REFUSED_MAX: Duration = Duration::from_secs(30);
/// A coordinator that serves as many host agents as it can is asked again after this, and up to as much more.
const FULL_PAUSE: Duration = Duration::from_secs(30);

/// For so long after a promise another host may be waiting for its permit, which needs the facts of this one.
const PROMISE_RECENT: Duration = Duration::from_mins(10);

/// Coordinators send each other's addresses; more than this many are no group of theirs.
const ADDRESSES_MAX: usize = 16;

/// In the state folder: certificates that the coordinators accept no more.
const REVOKED: &str = "revoked-certificates";

/// Different reasons for a missing session that are told.
const TOLD_MAX: usize = 32;

/// Passing reports that wait for the session; more are dropped.
const PASSING_MAX: usize = 256;

/// The same for what was seen.
const LOOKS_MAX: usize = 64;

/// The certificates that coordinators have revoked, as far as this host knows.
pub(crate) fn revoked(state_dir: &Path) -> RevocationFile {
    RevocationFile::new(state_dir.join(REVOKED))
}

/// The session with the leading coordinator.
#[derive(Debug, Clone)]
struct Connected {
    id: u64,
    to: mpsc::Sender<v1::FromHost>,
    channel: Channel,
}

/// What the rest of the host agent sees of the link.
#[derive(Debug)]
pub struct Link {
    settings: Arc<AgentConfig>,
    ledger: Arc<Ledger>,
    generation: Generation,
    boot_id: String,
    revoked: RevocationFile,
    connected: watch::Sender<Option<Connected>>,
    trust: watch::Sender<LedgerTrust>,
    wish: watch::Sender<Option<ReadmissionRequest>>,
    /// Go requests that wait for their answer.
    gos: Mutex<BTreeMap<u64, oneshot::Sender<v1::GoAnswer>>>,
    /// Numbers of go requests and sessions; they begin anywhere, so that a restart does not repeat them.
    numbers: AtomicU64,
    passing: mpsc::Sender<Report>,
    canary: mpsc::Sender<v1::CanaryReport>,
    looks: mpsc::Sender<ProbeResult>,
    /// The temporary settings of this host's controllers: what is wanted, and what is said of them.
    wanted: watch::Sender<temporary_settings::SettingsTargets>,
    said: watch::Sender<temporary_settings::SettingsStatus>,
    travels: packages::Downloads,
    /// Canary reports that answer an order: sent again in each session until they are replaced.
    answers: Mutex<BTreeMap<(ClusterId, u64), v1::CanaryReport>>,
}

/// What waits to be sent.
#[derive(Debug)]
struct Queues {
    passing: mpsc::Receiver<Report>,
    canary: mpsc::Receiver<v1::CanaryReport>,
    looks: mpsc::Receiver<ProbeResult>,
    desk: ledger_queue::LedgerQueue,
    credentials: credentials::CredentialLoader,
    /// How seldom the last leader wanted its pings.
    ping_after: Duration,
    /// When a leader last asked for a promise.
    promised_at: Option<tokio::time::Instant>,
}

/// Keeps the link up; made together with [`Link`].
#[derive(Debug)]
pub struct LinkLoop {
    link: Arc<Link>,
    queues: Queues,
}

impl Link {
    /// Makes a link. Nothing happens before [`LinkLoop::run`].
    pub fn new(
        settings: Arc<AgentConfig>,
        ledger: Arc<Ledger>,
        generation: Generation,
        boot_id: String,
    ) -> (Arc<Self>, LinkLoop) {
        let (passing, passing_queue) = mpsc::channel(PASSING_MAX);
        let (canary, canary_queue) = mpsc::channel(PASSING_MAX);
        let (looks, looks_queue) = mpsc::channel(LOOKS_MAX);
        let trust =
            if ledger.lost().is_some() { LedgerTrust::StaleLedger } else { LedgerTrust::Unknown };
        let link = Arc::new(Self {
            revoked: revoked(&settings.state_dir),
            settings,
            ledger,
            generation,
            boot_id,
            connected: watch::Sender::new(None),
            trust: watch::Sender::new(trust),
            wish: watch::Sender::new(None),
            gos: Mutex::default(),
            numbers: AtomicU64::new(uuid::Uuid::new_v4().as_u64_pair().0 >> 1),
            passing,
            canary,
            looks,
            wanted: watch::Sender::default(),
            said: watch::Sender::default(),
            travels: packages::Downloads::default(),
            answers: Mutex::default(),
        });
        let queues = Queues {
            passing: passing_queue,
            canary: canary_queue,
            looks: looks_queue,
            desk: ledger_queue::LedgerQueue::default(),
            credentials: credentials::CredentialLoader::default(),
            ping_after: Duration::ZERO,
            promised_at: None,
        };
        (Arc::clone(&link), LinkLoop { link, queues })
    }

    /// Takes passing reports; those that do not fit are lost.
    pub fn passing(&self) -> mpsc::Sender<Report> {
        self.passing.clone()
    }

    /// Takes passing canary reports (`order` 0); those that do not fit are lost.
    pub fn canary(&self) -> mpsc::Sender<v1::CanaryReport> {
        self.canary.clone()
    }

    /// Says what the coordinators think of this ledger.
    pub fn trust(&self) -> watch::Receiver<LedgerTrust> {
        self.trust.subscribe()
    }

    /// Hands on the readmission that a coordinator sent (S8).
    pub fn wish(&self) -> watch::Receiver<Option<ReadmissionRequest>> {
        self.wish.subscribe()
    }

    fn connected(&self) -> watch::Receiver<Option<Connected>> {
        self.connected.subscribe()
    }

    fn is_locked(&self) -> bool {
        self.ledger.state(|state| state.open_lock().is_some())
    }

    fn number(&self) -> u64 {
        self.numbers.fetch_add(1, Ordering::Relaxed)
    }

    fn expect_go(&self) -> (u64, oneshot::Receiver<v1::GoAnswer>) {
        let (sender, receiver) = oneshot::channel();
        let request = self.number();
        self.gos.lock().insert(request, sender);
        (request, receiver)
    }

    fn forget_go(&self, request: u64) {
        self.gos.lock().remove(&request);
    }

    fn answer_go(&self, answer: v1::GoAnswer) {
        let waiting = self.gos.lock().remove(&answer.request);
        if let Some(waiting) = waiting {
            // It gave up meanwhile: then nobody needs the answer.
            drop(waiting.send(answer));
        }
    }
}

impl LinkLoop {
    /// Keeps a session with the leading coordinator, for ever. Ends only when the ledger takes no more, or when
    /// something panics that runs beside the session: nobody else would do its work before the next start.
    pub async fn run<L: FactSource>(self, look: Arc<L>) -> Result<(), FatalError> {
        let Self { link, mut queues } = self;
        let looks = Arc::new(ProbeScheduler::new(Arc::clone(&link), look));
        // It ends with this set.
        let mut beside = JoinSet::new();
        beside.spawn(renew_certificate(Arc::clone(&link)));
        for installation in &link.settings.installations {
            beside.spawn(SettingsReconciler::new(&link, &looks, &installation.cluster).run());
        }
        beside.spawn(probe_scheduler::send_calendars(Arc::clone(&link), Arc::clone(&looks.look)));
        beside.spawn(packages::follow(Arc::clone(&link)));
        beside.spawn(packages::fetch(Arc::clone(&link)));
        tokio::select! {
            error = sessions(&link, &looks, &mut queues) => Err(error.into()),
            Some(Err(panic)) = beside.join_next() => Err(FatalError::Panic(panic)),
        }
    }
}

/// Has one session after the other, until the ledger takes no more.
async fn sessions<L: FactSource>(
    link: &Arc<Link>,
    looks: &Arc<ProbeScheduler<L>>,
    queues: &mut Queues,
) -> ledger::Error {
    let mut dialler = Dialler::new(&link.settings.coordinators);
    loop {
        let address = dialler.next();
        let mut session = Session::new(link, looks, queues);
        let ended = session.run(&address).await;
        let known = std::mem::take(&mut session.coordinators);
        let within = session.come_back_within;
        link.connected.send_replace(None);
        dialler.learn(known);
        if matches!(ended, SessionEnd::Displaced) {
            looks.double.notice();
        }
        if let SessionEnd::Ledger(error) = ended {
            return error;
        }
        dialler.ended(&address, ended);
        if !within.is_zero() {
            dialler.spread = within;
        }
        dialler.has_promised = queues.promised_at.is_some_and(|at| at.elapsed() < PROMISE_RECENT);
        tokio::time::sleep(dialler.pause(link.is_locked())).await;
    }
}

/// Decides whom to call next.
#[derive(Debug)]
struct Dialler {
    addresses: Vec<String>,
    configured: usize,
    at: usize,
    /// Whom a coordinator named as the leader.
    hint: Option<String>,
    /// Redirects since the last session that worked; bounded, lest two send us round for ever.
    hops: u32,
    backoff: Backoff,
    /// Refusals since anything else happened.
    refused: usize,
    /// Pauses are longer by any part of this: others have lost their sessions at the same moment.
    spread: Duration,
    /// A coordinator has just said whom to call.
    redirected: bool,
    /// It has promised lately, so a host of its cluster is in turn.
    has_promised: bool,
    /// Why it is not connected, as far as it was told: each reason once, for a refusal after a
    /// coordinator that was away is news.
    told: BTreeSet<String>,
}

impl Dialler {
    fn new(configured: &[String]) -> Self {
        Self {
            addresses: configured.to_vec(),
            configured: configured.len(),
            at: 0,
            hint: None,
            hops: 0,
            backoff: Backoff::starting_at(BACKOFF_MIN),
            refused: 0,
            spread: Duration::ZERO,
            redirected: false,
            has_promised: false,
            told: BTreeSet::new(),
        }
    }

    fn next(&mut self) -> String {
        if let Some(hint) = self.hint.take() {
            return hint;
        }
        let index = self.at % self.addresses.len().max(1);
        self.at = self.at.wrapping_add(1);
        self.addresses.get(index).cloned().unwrap_or_default()
    }

    /// Learns addresses beyond the configured ones, which always stay.
    fn learn(&mut self, addresses: Vec<String>) {
        if addresses.is_empty() {
            return;
        }
        self.addresses.truncate(self.configured);
        for address in addresses {
            if !self.addresses.contains(&address) && self.addresses.len() < ADDRESSES_MAX {
                self.addresses.push(address);
            }
        }
    }

    fn ended(&mut self, address: &str, ended: SessionEnd) {
        self.refused =
            if matches!(ended, SessionEnd::Refused { .. }) { self.refused + 1 } else { 0 };
        self.redirected = false;
        match ended {
            SessionEnd::NotLeader { leader } if !leader.is_empty() && self.hops < 3 => {
                self.hops += 1;
                self.backoff = Backoff::starting_at(BACKOFF_MIN);
                self.redirected = true;
                self.hint = Some(leader);
            }
            SessionEnd::Broken { worked: true, why } => {
                tracing::warn!(address, why, "lost the connection to the coordinator");
                self.told.clear();
                self.hops = 0;
                self.backoff = Backoff::starting_at(BACKOFF_MIN);
                self.hint = Some(address.to_owned());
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
            SessionEnd::TooEager => {
                self.backoff = Backoff::starting_at(BACKOFF_MIN);
                self.redirected = true;
                self.hint = Some(address.to_owned());
            }
            SessionEnd::Displaced => {
                self.log_once(address, WHY.to_owned());
                self.hops = 0;
                self.backoff = Backoff::starting_at(REST);
                self.hint = Some(address.to_owned());
            }
            SessionEnd::Ledger(_) => {}
        }
    }

    fn log_once(&mut self, address: &str, why: String) {
        if self.told.len() < TOLD_MAX && !self.told.contains(&why) {
            tracing::warn!(address, why, "cannot connect to this coordinator; trying again");
            self.told.insert(why);
        }
    }

    fn back_off(&mut self) {
        let by_all = self.refused >= self.addresses.len();
        self.backoff.advance(if by_all { REFUSED_MAX } else { BACKOFF_MAX });
    }

    /// The backoff with jitter, so that a fleet does not reconnect at once. A locked host needs a coordinator
    /// soon: its backoff stays short, and is not spread over the fleet.
    fn pause(&self, held: bool) -> Duration {
        let pause = self.backoff.delay().min(if held { BACKOFF_MAX } else { Duration::MAX });
        let alone = held || self.redirected || self.has_promised;
        pause + jitter(if alone { pause } else { pause + self.spread })
    }
}

// A second host agent with the certificate and the ledger of this one: its server is a copy of this one, or this one
// is a copy of that.
//
// The coordinators take one for the other, and end the session of whoever came first. This host agent has one session
// at a time, so that it knows then that there is another one.

/// Both rest for so long, and up to as much more, before they take each other's place again.
const REST: Duration = Duration::from_secs(5);

/// It is told for so long after it was noticed. By then it has come back, unless it is gone.
const TOLD_FOR: Duration = Duration::from_secs(60);

/// What a person reads.
const WHY: &str = "another server runs a host agent with the same certificate and ledger: one of the two is a copy of the other. Type `sudo grayfin-agent leave --alone` on the copy; without `--alone` the original would leave as well";

/// When it was noticed last.
#[derive(Debug, Default)]
struct DuplicateAgent(Mutex<Option<Instant>>);

impl DuplicateAgent {
    /// The other one has just taken this one's place.
    fn notice(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    /// Says that there is one. `cert` is the certificate that both have.
    fn problem(&self, cert: &Path) -> Option<Problem> {
        let noticed = *self.0.lock();
        noticed.filter(|at| at.elapsed() < TOLD_FOR).map(|_| Problem {
            code: Code::BadIdentity,
            subject: cert.display().to_string(),
            detail: WHY.to_owned(),
        })
    }
}

/// Writes and checks the canary. Everything may be called again with the same order.
pub trait Canary: Send + Sync + 'static {
    /// Removes this host's journals of all other rollouts of a cluster.
    fn prune(&self, cluster: &ClusterId, keep: &RolloutId);
    /// Starts the writer, changes its rate, or goes on with it after a restart of the host agent.
    fn start(&self, cluster: &ClusterId, order: &CanaryOrder) -> impl Future<Output = ()> + Send;
    /// Stops the writer; its journal stays. Returns once nothing more is sent.
    fn stop(
        &self,
        cluster: &ClusterId,
        order: &CanaryOrder,
    ) -> impl Future<Output = CanaryStatus> + Send;
    /// Reads back all rows of the rollout that this host's journals call acknowledged.
    fn check(
        &self,
        cluster: &ClusterId,
        order: &CanaryOrder,
    ) -> impl Future<Output = CanaryStatus> + Send;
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
            let address = dialler.next();
            dialler.ended(&address, broken(false));
            called.push(address);
        }
        assert_eq!(called[..4], ["a", "b", "a", "b"]);
        assert!(dialler.pause(false) >= BACKOFF_MAX && dialler.pause(false) < BACKOFF_MAX * 2);
        let address = dialler.next();
        dialler.ended(&address, broken(true));
        assert!(dialler.pause(false) < BACKOFF_MIN * 2);
        assert_eq!(dialler.next(), address, "the one that worked is called again first");
    }

    #[test]
    fn whom_everybody_refuses_calls_less_often_unless_its_host_is_held() {
        let mut dialler = Dialler::new(&["a".to_owned(), "b".to_owned()]);
        let refused = || SessionEnd::Refused { why: "another CA".to_owned() };
        for _ in 0..20 {
            // One of the two may only be away.
            dialler.ended("a", refused());
            dialler.ended("b", broken(false));
        }
        assert!(dialler.pause(false) < BACKOFF_MAX * 2);
        for _ in 0..20 {
            dialler.ended("a", refused());
        }
        assert!(dialler.pause(false) >= REFUSED_MAX && dialler.pause(false) < REFUSED_MAX * 2);
        assert!(dialler.pause(true) < BACKOFF_MAX * 2);
        dialler.ended("b", broken(false));
        assert!(dialler.pause(false) < BACKOFF_MAX * 2);
    }

    #[test]
    fn two_that_take_each_others_place_rest_in_between() {
        let mut dialler = Dialler::new(&["a".to_owned()]);
        dialler.ended("a", SessionEnd::Displaced);
        assert!(dialler.pause(false) >= REST && dialler.pause(true) < BACKOFF_MAX * 2);
    }

    #[test]
    fn host_agents_that_lose_their_sessions_together_come_back_one_by_one() {
        let mut dialler = Dialler::new(&["a".to_owned()]);
        dialler.ended("a", broken(true));
        dialler.spread = Duration::from_secs(10);
        let pauses: Vec<Duration> = (0..400).map(|_| dialler.pause(false)).collect();
        assert!(pauses.iter().all(|pause| *pause < Duration::from_millis(10_100)));
        // Each second has its part; that one of them has none would happen once in 10^17 times.
        for second in 0..10 {
            assert!(pauses.iter().any(|pause| pause.as_secs() == second), "{second}");
        }
        assert!(dialler.pause(true) < BACKOFF_MIN * 2, "a held host is waited for");
        dialler.ended("a", SessionEnd::NotLeader { leader: "b".to_owned() });
        assert!(dialler.pause(false) < BACKOFF_MIN * 2, "its turn has come already");
        dialler.ended("a", SessionEnd::Full { why: "x".to_owned() });
        assert!(dialler.pause(false) >= FULL_PAUSE);
    }

    #[test]
    fn a_full_disk_ends_the_session_and_not_the_host_agent() {
        let ended = |kind: std::io::ErrorKind| {
            let (file, source) = ("ledger".into(), kind.into());
            SessionEnd::from(ledger::Error::Io { what: "allocate room in", file, source })
        };
        assert!(matches!(ended(std::io::ErrorKind::StorageFull), SessionEnd::Broken { .. }));
        assert!(matches!(ended(std::io::ErrorKind::Other), SessionEnd::Ledger(_)));
    }

    #[test]
    fn hints_are_followed_but_not_in_circles() {
        let mut dialler = Dialler::new(&["a".to_owned()]);
        for _ in 0..3 {
            let address = dialler.next();
            dialler.ended(&address, SessionEnd::NotLeader { leader: "z".to_owned() });
            assert_eq!(dialler.hint.as_deref(), Some("z"));
        }
        let address = dialler.next();
        dialler.ended(&address, SessionEnd::NotLeader { leader: "z".to_owned() });
        assert_eq!(dialler.next(), "a");
    }

    #[test]
    fn learnt_addresses_come_on_top_of_the_configured_ones() {
        let mut dialler = Dialler::new(&["a".to_owned()]);
        dialler.learn(vec!["a".to_owned(), "b".to_owned()]);
        dialler.learn(vec![]);
        dialler.learn((0..99).map(|n| format!("c{n}")).collect());
        assert_eq!(dialler.addresses.len(), ADDRESSES_MAX);
        assert_eq!(dialler.addresses[0], "a");
    }
}
