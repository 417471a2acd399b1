//! The connected host agents, and the requests that are resent to them until they respond.

mod refusals;
mod version_mismatch;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
    time::{Duration, Instant},
};

use grayfin_coordinator_core::{
    State,
    decide::{
        DesiredRequests, DesiredSettings, PendingHook, PendingOrder, PendingPromise, ProbeDemand,
    },
    state::{OrderBody, OrderKind},
};
use grayfin_proto::{
    util::failpoint,
    v1::{self, Authority, ToHost, to_host::Message},
    wire::documents,
};
use grayfin_types::{ClusterId, HostId, OrderNumber, Token, lost_state::HistoryMark};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tonic::Status;

pub use self::refusals::Refusals;
pub(crate) use self::version_mismatch::VersionMismatch;
use crate::raft::monotonic_ms;

/// An unanswered order or promise request is resent after this: the session is up, so either the
/// host agent is slow or its response could not be committed.
const RESEND_AFTER: Duration = Duration::from_secs(5);

/// A refused promise request is retried after this; the usual cause is a lock that is about to be
/// closed.
const RESEND_REFUSED_AFTER: Duration = Duration::from_secs(1);

/// The reconnect budget per host agent when all reconnect together. A handshake, a registration and a
/// first probe take about half of it on one processor.
const RECONNECT_TIME_PER_HOST: Duration = Duration::from_millis(1);

/// The longest window over which reconnects are spread: no rollout should wait longer for them.
const RECONNECT_WINDOW_MAX: Duration = Duration::from_secs(15);

/// The number of host agents that makes a large fleet. Answering a ping from each every two seconds
/// would dominate an idle coordinator's work, so they ping after [`SELDOM`]: they detect a hung
/// coordinator in 15 s, and still find another leader within the 30 s permit timeout.
pub(crate) const LARGE_FLEET: usize = 500;
const SELDOM: Duration = Duration::from_secs(12);

/// The minimum gap between expedited probes: probing a host costs its nodes some 10 ms.
const EXPEDITE_INTERVAL_MIN: Duration = Duration::from_millis(50);

/// The sender of a session's stream. Messages are boxed because even an empty channel allocates 32
/// slots.
pub(crate) type Outgoing = mpsc::Sender<Result<Box<ToHost>, Status>>;

/// Identifies a sent request, so that it is not resent too soon.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum ResendKey {
    Probe(ClusterId),
    Promise(ClusterId, Token),
    Order(ClusterId, OrderNumber),
    /// The version of temporary settings.
    Temporary(ClusterId, u64),
    /// A hook by its name, with the revision that it follows.
    Hook(ClusterId, &'static str, u64),
}

/// How often host agents are asked to probe.
#[derive(Debug, Clone, Default)]
pub struct ProbeInterval {
    /// The default, where nothing urgent is awaited.
    pub look_interval: Duration,
    /// The faster interval for clusters where something is; probing never takes more than half of
    /// the time.
    pub pace: BTreeMap<ClusterId, Duration>,
    /// The last known chunk scan of each cluster, which need not be sent again.
    pub scans: BTreeMap<ClusterId, u64>,
}

/// A request that was sent.
#[derive(Debug)]
struct Sent {
    at: Instant,
    probe: Option<ProbeDemand>,
    /// How long the probe took.
    duration: Option<Duration>,
}

impl Sent {
    /// Returns when the next early probe may be requested: this one was answered, and the time it
    /// took has passed again. A wait of a few seconds loses half a probe interval, so the gap
    /// is short; longer waits are probed less often, by `pace`.
    fn next_probe_at(&self, pace: Duration) -> Option<Instant> {
        self.duration.map(|duration| self.at + pace.max(duration * 2))
    }
}

/// The sending half of one host agent's session, with what was sent over it.
#[derive(Debug)]
struct SessionSender {
    /// Unique within this process, unlike the session id, which the host agent chooses.
    serial: u64,
    out: Outgoing,
    /// Ends the session, with the reason for the host agent.
    end: oneshot::Sender<Status>,
    /// Its host agent was told that it may work.
    may_work: bool,
    sent: BTreeMap<ResendKey, Sent>,
    /// The number of the last change that it was sent; `None` if it is sent none.
    history: Option<u64>,
    /// `None` for a required host agent that connected while all slots were taken.
    slot: Option<OwnedSemaphorePermit>,
}

/// The open sessions of host agents, behind the registry's lock.
#[derive(Debug, Default)]
struct Inner {
    serial: u64,
    agent_sessions: HashMap<HostId, SessionSender>,
    /// Hosts with requests that may have to be resent.
    pending_hosts: BTreeSet<HostId>,
    to_expedite: BTreeSet<ClusterId>,
    expedited_at: BTreeMap<ClusterId, Instant>,
    /// The number of the last change that all sessions were sent, and when.
    history_broadcast: Option<(u64, Instant)>,
}

/// The connected host agents.
#[derive(Debug)]
pub struct AgentSessions {
    inner: Mutex<Inner>,
    slots: Arc<Semaphore>,
    expedite_signal: Notify,
}

/// The handle of a registered session.
#[derive(Debug)]
pub(crate) struct Registered {
    pub(crate) serial: u64,
    /// Resolves when the session has to end.
    pub(crate) ended: oneshot::Receiver<Status>,
}

/// The requests that are due for one host agent.
#[derive(Debug, Default)]
struct HostRequests<'a> {
    probes: Vec<&'a ProbeDemand>,
    promises: Vec<&'a PendingPromise>,
    orders: Vec<&'a PendingOrder>,
    temporary: Vec<&'a DesiredSettings>,
    hooks: Vec<&'a PendingHook>,
}

impl AgentSessions {
    /// Creates a registry for at most `max` host agents.
    pub fn new(max: u32) -> Self {
        let slots = usize::try_from(max).unwrap_or(Semaphore::MAX_PERMITS);
        Self {
            inner: Mutex::default(),
            slots: Arc::new(Semaphore::new(slots.min(Semaphore::MAX_PERMITS))),
            expedite_signal: Notify::new(),
        }
    }

    /// Acquires a session slot, if one is free.
    pub(crate) fn acquire_slot(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.slots).try_acquire_owned().ok()
    }

    /// Whether a host has a session.
    pub(crate) fn is_connected(&self, host: &HostId) -> bool {
        self.lock().agent_sessions.contains_key(host)
    }

    /// Registers a session. An existing session of the host ends, and passes on its slot.
    /// `may_work` is whether the host agent was told that it may work.
    pub(crate) fn register(
        &self,
        host: &HostId,
        out: Outgoing,
        may_work: bool,
        slot: Option<OwnedSemaphorePermit>,
    ) -> Registered {
        let (end, ended) = oneshot::channel();
        let mut inner = self.lock();
        inner.serial += 1;
        let serial = inner.serial;

        let mut old = inner.agent_sessions.remove(host);
        let slot = slot.or_else(|| old.as_mut()?.slot.take()).or_else(|| self.acquire_slot());
        let link = SessionSender {
            serial,
            out,
            end,
            may_work,
            sent: BTreeMap::new(),
            history: None,
            slot,
        };
        inner.agent_sessions.insert(host.clone(), link);
        if let Some(old) = old {
            old.close(Status::aborted("the host agent has opened another session"));
        }
        Registered { serial, ended }
    }

    /// Sends a session the newest change of the history, now and from now on.
    pub(crate) fn subscribe_to_history(&self, host: &HostId, serial: u64) {
        let mut inner = self.lock();
        if let Some(link) = inner.agent_sessions.get_mut(host).filter(|it| it.serial == serial) {
            link.history = Some(0);
            inner.pending_hosts.insert(host.clone());
        }
    }

    /// Removes a session, unless the host has another one by now.
    pub(crate) fn remove(&self, host: &HostId, serial: u64) {
        let mut inner = self.lock();
        if inner.agent_sessions.get(host).is_some_and(|link| link.serial == serial) {
            inner.agent_sessions.remove(host);
        }
    }

    /// Requests a cluster's next probes ahead of schedule, because something just happened there.
    pub fn expedite(&self, cluster: &ClusterId) {
        self.lock().to_expedite.insert(cluster.clone());
        self.expedite_signal.notify_one();
    }

    /// Waits for the next [`Self::expedite`]; for the driver alone.
    pub(crate) async fn wait_for_expedite(&self) {
        self.expedite_signal.notified().await;
    }

    /// Records that a host agent answered a probe of its own host or of the whole cluster.
    pub(crate) fn record_probe(&self, host: &HostId, cluster: &ClusterId, whole_cluster: bool) {
        let mut inner = self.lock();
        let Some(link) = inner.agent_sessions.get_mut(host) else { return };
        if let Some(sent) = link.sent.get_mut(&ResendKey::Probe(cluster.clone()))
            && sent.duration.is_none()
            && sent.probe.as_ref().is_some_and(|probe| probe.whole_cluster == whole_cluster)
        {
            sent.duration = Some(sent.at.elapsed());
        }
    }

    /// Sends the desired requests that are due. Returns when the next early probe is due, if known.
    pub fn send_due(
        &self,
        desired: &DesiredRequests,
        state: &State,
        authority: &Authority,
        intervals: &ProbeInterval,
    ) -> Option<Instant> {
        let now = Instant::now();
        let mut by_host = group_by_host(desired);
        let mut inner = self.lock();
        let expedited = inner.take_expedited(now);
        let history = state.history_mark();
        inner.broadcast_history(history.as_ref(), now);
        let Inner { agent_sessions, pending_hosts, to_expedite: deferred, expedited_at, .. } =
            &mut *inner;
        let mut next_probe_at = deferred
            .iter()
            .filter_map(|it| Some(*expedited_at.get(it)? + EXPEDITE_INTERVAL_MIN))
            .min();

        // Visit only hosts with something to send: thousands of others are idle.
        let mut hosts: BTreeSet<HostId> = by_host.keys().map(|host| (*host).clone()).collect();
        hosts.append(pending_hosts);
        for cluster in &expedited {
            hosts.extend(state.hosts_of(cluster).map(|registration| registration.host.clone()));
        }

        let mut stuck_hosts = Vec::new();
        for host in &hosts {
            let Some(link) = agent_sessions.get_mut(host) else { continue };
            let requests = by_host.remove(host).unwrap_or_default();

            // The history goes first: whoever promises or takes a lock then has its change on disk.
            let mut messages = Vec::from_iter(link.take_history(history.as_ref()));
            let due_at =
                link.queue_probes(&requests.probes, now, intervals, &expedited, &mut messages);
            next_probe_at = next_probe_at.into_iter().chain(due_at).min();
            messages.extend(extra_probes(state, host, &requests, &expedited));
            link.queue_promises(&requests.promises, now, state, authority, &mut messages);
            link.queue_settings(&requests.temporary, now, authority, &mut messages);
            link.queue_hooks(&requests.hooks, now, authority, &mut messages);
            link.queue_orders(&requests.orders, now, state, authority, &mut messages);

            hit_send_fail_points(&requests);
            let sent = messages
                .into_iter()
                .try_for_each(|message| link.out.try_send(Ok(to_host(message))).map_err(drop));
            if sent.is_err() {
                stuck_hosts.push(host.clone());
            }
            if !link.sent.is_empty() {
                pending_hosts.insert(host.clone());
            }
        }

        for host in stuck_hosts {
            // The host agent is not draining its stream. A new session is sent everything again.
            if let Some(link) = inner.agent_sessions.remove(&host) {
                tracing::warn!(%host, "the host agent does not take what it is sent");
                link.close(Status::resource_exhausted("the host agent does not read its session"));
            }
        }
        next_probe_at
    }

    /// Ends a host's session, so that its agent repeats the hello.
    pub fn disconnect(&self, host: &HostId, why: Status) {
        if let Some(link) = self.lock().agent_sessions.remove(host) {
            link.close(why);
        }
    }

    /// Ends the sessions of those `hosts` that were told they may work, but whose ledger another
    /// agent's hello has since shown to be restored from an older copy (S8). They learn this at
    /// their next hello.
    pub(crate) fn disconnect_stale(&self, state: &State, hosts: impl IntoIterator<Item = HostId>) {
        let has_stale_ledger =
            |host: &HostId| state.hosts.get(host).is_some_and(|e| e.stale_ledger.is_some());
        let mut inner = self.lock();
        for host in hosts {
            if has_stale_ledger(&host)
                && inner.agent_sessions.get(&host).is_some_and(|link| link.may_work)
                && let Some(link) = inner.agent_sessions.remove(&host)
            {
                tracing::warn!(%host, "another host agent has shown that the ledger of this one is old");
                link.close(Status::unavailable("the ledger is an older copy: connect again"));
            }
        }
    }

    /// Ends all sessions.
    pub fn disconnect_all(&self, why: &Status) {
        let sessions = std::mem::take(&mut self.lock().agent_sessions);
        for link in sessions.into_values() {
            link.close(why.clone());
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }
}

/// Returns a probe for each expedited cluster of the host for which none is desired anyway.
fn extra_probes(
    state: &State,
    host: &HostId,
    requests: &HostRequests<'_>,
    expedited: &BTreeSet<ClusterId>,
) -> Vec<Message> {
    let clusters = state.hosts.get(host).map(|registration| &registration.clusters);
    let unprobed = clusters.into_iter().flatten().filter(|cluster| {
        expedited.contains(*cluster)
            && requests.probes.iter().all(|probe| &probe.cluster != *cluster)
    });
    unprobed.map(host_probe_request).collect()
}

/// Hits the fail points that precede the sending of promises and orders.
fn hit_send_fail_points(requests: &HostRequests<'_>) {
    let has_order = |kind| requests.orders.iter().any(|pending| pending.order.kind == kind);
    if !requests.promises.is_empty() {
        failpoint::hit_fail_point(&["send", "promise", "before"]);
    }
    if has_order(OrderKind::Run) {
        failpoint::hit_fail_point(&["send", "run", "before"]);
    }
    if has_order(OrderKind::Close) {
        failpoint::hit_fail_point(&["send", "close", "before"]);
    }
}

impl Inner {
    /// Makes every session due for a new change. A large fleet gets one in several seconds, however
    /// many its rollouts make.
    fn broadcast_history(&mut self, mark: Option<&HistoryMark>, now: Instant) {
        let Some(mark) = mark else { return };
        let interval = reconnect_window(self.agent_sessions.len());
        let is_due = self
            .history_broadcast
            .is_none_or(|(number, at)| number != mark.number && now.duration_since(at) >= interval);
        if is_due {
            self.history_broadcast = Some((mark.number, now));
            self.pending_hosts.extend(self.agent_sessions.keys().cloned());
        }
    }

    /// Takes the clusters to probe immediately; those probed too recently stay for the next round.
    fn take_expedited(&mut self, now: Instant) -> BTreeSet<ClusterId> {
        let expedited_at = &mut self.expedited_at;
        let ready = self
            .to_expedite
            .extract_if(.., |cluster| {
                expedited_at
                    .get(cluster)
                    .is_none_or(|at| now.duration_since(*at) >= EXPEDITE_INTERVAL_MIN)
            })
            .collect::<BTreeSet<_>>();
        expedited_at.extend(ready.iter().map(|cluster| (cluster.clone(), now)));
        ready
    }
}

/// Returns the window over which this many host agents should reconnect after all lose their
/// sessions together: a coordinator accepts a few thousand per second.
pub(crate) fn reconnect_window(hosts: usize) -> Duration {
    RECONNECT_TIME_PER_HOST
        .saturating_mul(u32::try_from(hosts).unwrap_or(u32::MAX))
        .min(RECONNECT_WINDOW_MAX)
}

/// Returns the idle time after which this many host agents should ping a coordinator; zero for the
/// default.
pub(crate) const fn ping_after(hosts: usize) -> Duration {
    if hosts >= LARGE_FLEET { SELDOM } else { Duration::ZERO }
}

fn group_by_host(desired: &DesiredRequests) -> BTreeMap<&HostId, HostRequests<'_>> {
    let mut by_host: BTreeMap<&HostId, HostRequests<'_>> = BTreeMap::new();
    for probe in &desired.probes {
        by_host.entry(&probe.host).or_default().probes.push(probe);
    }
    for promise in &desired.promises {
        by_host.entry(&promise.host).or_default().promises.push(promise);
    }
    for order in &desired.orders {
        by_host.entry(&order.host).or_default().orders.push(order);
    }
    for temporary in &desired.temporary {
        by_host.entry(&temporary.host).or_default().temporary.push(temporary);
    }
    for hook in &desired.hooks {
        by_host.entry(&hook.host).or_default().hooks.push(hook);
    }
    by_host
}

impl SessionSender {
    fn close(self, why: Status) {
        // The session may have just ended on its own.
        drop(self.end.send(why));
    }

    /// Returns the newest change as a message, unless the host agent has it or takes none.
    fn take_history(&mut self, mark: Option<&HistoryMark>) -> Option<Message> {
        let mark = mark.filter(|it| self.history.is_some_and(|sent| sent < it.number))?;
        self.history = Some(mark.number);
        Some(Message::History(documents::to_document(mark)))
    }

    /// Queues the probes that are due, changed or expedited, and forgets those no longer desired.
    /// Returns the earliest time at which a cluster's pace makes one of the others due.
    fn queue_probes(
        &mut self,
        probes: &[&ProbeDemand],
        now: Instant,
        intervals: &ProbeInterval,
        expedited: &BTreeSet<ClusterId>,
        out: &mut Vec<Message>,
    ) -> Option<Instant> {
        let mut live_keys = BTreeSet::new();
        let mut next_probe_at: Option<Instant> = None;
        for probe in probes {
            let key = ResendKey::Probe(probe.cluster.clone());
            let previous = self.sent.get(&key);
            let pace = intervals.pace.get(&probe.cluster);
            let earliest = previous.zip(pace).and_then(|(sent, pace)| sent.next_probe_at(*pace));
            let is_due = previous.is_none_or(|sent| {
                now.duration_since(sent.at) >= intervals.look_interval
                    || sent.probe.as_ref() != Some(*probe)
                    || earliest.is_some_and(|at| at <= now)
            });

            if is_due || expedited.contains(&probe.cluster) {
                let sent = Sent { at: now, probe: Some((*probe).clone()), duration: None };
                self.sent.insert(key.clone(), sent);
                let scan = intervals.scans.get(&probe.cluster).copied().unwrap_or(0);
                out.push(probe_request(probe, scan));
            } else {
                next_probe_at = next_probe_at.into_iter().chain(earliest).min();
            }
            live_keys.insert(key);
        }

        self.sent.retain(|key, _| !matches!(key, ResendKey::Probe(_)) || live_keys.contains(key));
        next_probe_at
    }

    /// Queues the promise requests that are new or due again, and forgets those no longer pending.
    fn queue_promises(
        &mut self,
        promises: &[&PendingPromise],
        now: Instant,
        state: &State,
        authority: &Authority,
        out: &mut Vec<Message>,
    ) {
        let mut live_keys = BTreeSet::new();
        for promise in promises {
            let key = ResendKey::Promise(promise.cluster.clone(), promise.token);
            let delay =
                if was_refused(state, promise) { RESEND_REFUSED_AFTER } else { RESEND_AFTER };
            if self.mark_if_due(&key, now, delay) {
                out.push(promise_request(promise, authority));
            }
            live_keys.insert(key);
        }
        self.sent
            .retain(|key, _| !matches!(key, ResendKey::Promise(..)) || live_keys.contains(key));
    }

    /// Queues the temporary settings that are new or due again, and forgets those no longer desired.
    fn queue_settings(
        &mut self,
        temporary: &[&DesiredSettings],
        now: Instant,
        authority: &Authority,
        out: &mut Vec<Message>,
    ) {
        let mut live_keys = BTreeSet::new();
        for settings in temporary {
            let key = ResendKey::Temporary(settings.cluster.clone(), settings.settings.version);
            if self.mark_if_due(&key, now, RESEND_AFTER) {
                out.push(settings_request(settings, authority));
            }
            live_keys.insert(key);
        }
        self.sent
            .retain(|key, _| !matches!(key, ResendKey::Temporary(..)) || live_keys.contains(key));
    }

    /// Queues the hook requests that are new or due again, and forgets those no longer pending.
    fn queue_hooks(
        &mut self,
        hooks: &[&PendingHook],
        now: Instant,
        authority: &Authority,
        out: &mut Vec<Message>,
    ) {
        let mut live_keys = BTreeSet::new();
        for PendingHook { cluster, request, .. } in hooks {
            let key = ResendKey::Hook(cluster.clone(), request.hook.name(), request.revision);
            if self.mark_if_due(&key, now, RESEND_AFTER) {
                out.push(Message::Traffic(v1::TrafficRequest {
                    authority: Some(authority.clone()),
                    cluster: cluster.to_string(),
                    document: Some(documents::to_document(request)),
                }));
            }
            live_keys.insert(key);
        }
        self.sent.retain(|key, _| !matches!(key, ResendKey::Hook(..)) || live_keys.contains(key));
    }

    /// Orders run sequentially, and a host agent remembers only its last response, so a cluster's
    /// next order is sent only after the previous one is answered.
    fn queue_orders(
        &mut self,
        orders: &[&PendingOrder],
        now: Instant,
        state: &State,
        authority: &Authority,
        out: &mut Vec<Message>,
    ) {
        let mut live_keys = BTreeSet::new();
        for pending in first_order_by_cluster(orders).into_values() {
            let key = ResendKey::Order(pending.cluster.clone(), pending.order.number);
            if self.mark_if_due(&key, now, RESEND_AFTER)
                && let Some(order) = build_order(pending, state, authority)
            {
                let rollout = &pending.order.rollout;
                let cluster = &pending.cluster;
                let host = &pending.host;
                let _span = tracing::error_span!("rollout", %rollout, %cluster, %host).entered();
                tracing::info!(
                    host = %pending.host,
                    cluster = %pending.cluster,
                    number = %pending.order.number,
                    token = %pending.order.token,
                    kind = ?pending.order.kind,
                    "order sent"
                );
                out.push(Message::Order(order));
            }
            live_keys.insert(key);
        }

        self.sent.retain(|key, _| !matches!(key, ResendKey::Order(..)) || live_keys.contains(key));
    }

    fn mark_if_due(&mut self, key: &ResendKey, now: Instant, delay: Duration) -> bool {
        let is_due = self.sent.get(key).is_none_or(|sent| now.duration_since(sent.at) >= delay);
        if is_due {
            self.sent.insert(key.clone(), Sent { at: now, probe: None, duration: None });
        }
        is_due
    }
}

/// Returns each cluster's order with the lowest number.
fn first_order_by_cluster<'a>(
    orders: &[&'a PendingOrder],
) -> BTreeMap<&'a ClusterId, &'a PendingOrder> {
    let mut first_orders: BTreeMap<&ClusterId, &PendingOrder> = BTreeMap::new();
    for &pending in orders {
        let slot = first_orders.entry(&pending.cluster).or_insert(pending);
        if pending.order.number < slot.order.number {
            *slot = pending;
        }
    }
    first_orders
}

/// Wraps a message for a host agent.
pub(crate) fn to_host(message: Message) -> Box<ToHost> {
    Box::new(ToHost { message: Some(message) })
}

/// Builds the acknowledgement that reports up to `position` are in the event log.
pub(crate) fn committed_message(position: u64) -> Box<ToHost> {
    to_host(Message::Committed(v1::ReportsCommitted { position }))
}

/// Builds a probe request. `known_scan` is the chunk scan that this coordinator already has.
fn probe_request(probe: &ProbeDemand, known_scan: u64) -> Message {
    let list = probe.baseline.as_ref();
    Message::Observe(v1::Observe {
        cluster: probe.cluster.to_string(),
        whole_cluster: probe.whole_cluster,
        chunks: probe.chunks,
        package_version: probe.package.as_ref().map(ToString::to_string).unwrap_or_default(),
        asked_ms: monotonic_ms(),
        known_scan,
        list_rollout: list.map(|list| list.rollout.to_string()).unwrap_or_default(),
        list_digest: list.and_then(|list| list.digest.clone()).unwrap_or_default(),
        write_probe: probe.writes.as_ref().map(documents::to_document),
        read_probe: probe.reads.as_ref().map(documents::to_document),
    })
}

/// Builds a request for a host agent to probe its own host.
fn host_probe_request(cluster: &ClusterId) -> Message {
    let cluster = cluster.to_string();
    Message::Observe(v1::Observe { cluster, asked_ms: monotonic_ms(), ..v1::Observe::default() })
}

fn promise_request(promise: &PendingPromise, authority: &Authority) -> Message {
    Message::Promise(v1::PromiseRequest {
        authority: Some(authority.clone()),
        cluster: promise.cluster.to_string(),
        token: promise.token.0,
        held: promise.held.to_string(),
    })
}

/// Builds a request for temporary settings of a host's controller.
fn settings_request(settings: &DesiredSettings, authority: &Authority) -> Message {
    Message::Temporary(v1::TemporarySettings {
        authority: Some(authority.clone()),
        cluster: settings.cluster.to_string(),
        document: Some(documents::to_document(&settings.settings)),
    })
}

/// Whether an earlier request for this promise was refused.
fn was_refused(state: &State, pending: &PendingPromise) -> bool {
    state.locks.values().filter(|lock| lock.token == pending.token).any(|lock| {
        lock.promises.iter().any(|promise| {
            promise.host == pending.host
                && promise.cluster == pending.cluster
                && promise.refusal.is_some()
        })
    })
}

/// Builds an order; `None` if it carries the plan of a rollout that no longer exists.
fn build_order(pending: &PendingOrder, state: &State, authority: &Authority) -> Option<v1::Order> {
    let order = &pending.order;
    let document = match &order.body {
        OrderBody::Nothing => None,
        OrderBody::Plan => Some(documents::to_document(
            &state.rollouts.get(&order.rollout)?.plan.for_host(&pending.host),
        )),
        OrderBody::Canary(canary) => Some(documents::to_document(canary)),
        OrderBody::Vouch(vouch) => Some(documents::to_document(vouch)),
    };

    let is_turn = state.rollouts.get(&order.rollout).is_some_and(|it| it.plan.kind().is_turn());
    let lends = is_turn && order.kind == OrderKind::Run;
    Some(v1::Order {
        authority: Some(authority.clone()),
        cluster: pending.cluster.to_string(),
        number: order.number.0,
        token: order.token.0,
        kind: i32::from(if lends { v1::OrderKind::Lend } else { proto_order_kind(order.kind) }),
        rollout: order.rollout.to_string(),
        document,
    })
}

const fn proto_order_kind(kind: OrderKind) -> v1::OrderKind {
    match kind {
        OrderKind::Stage => v1::OrderKind::Stage,
        OrderKind::Run => v1::OrderKind::Run,
        OrderKind::Retry => v1::OrderKind::Retry,
        OrderKind::Undo => v1::OrderKind::Undo,
        OrderKind::Vouch => v1::OrderKind::Vouch,
        OrderKind::Abort => v1::OrderKind::Abort,
        OrderKind::LeaveDown => v1::OrderKind::LeaveDown,
        OrderKind::Acknowledge => v1::OrderKind::Acknowledge,
        OrderKind::Close => v1::OrderKind::Close,
        OrderKind::CanaryStart => v1::OrderKind::CanaryStart,
        OrderKind::CanaryStop => v1::OrderKind::CanaryStop,
        OrderKind::CanaryCheck => v1::OrderKind::CanaryCheck,
    }
}

#[cfg(test)]
mod tests {
    use grayfin_coordinator_core::state::JoinRecord;
    use grayfin_types::{Code, host::Problem, rollout::HostInfo};

    use super::{
        refusals::{
            BACK_WITHIN_MS, DOUBLE_MIN, add_never_connected, annotate_reconnecting,
            unknown_host_line,
        },
        *,
    };
    use crate::auth;

    fn host() -> HostId {
        HostId::new("db1").unwrap()
    }

    #[test]
    fn a_second_host_agent_is_shown_beside_the_one_that_is_connected() {
        let refusals = Refusals::default();
        let connected = || {
            let problem =
                Problem { code: Code::AgentMissing, subject: String::new(), detail: String::new() };
            vec![HostInfo {
                connected: true,
                problems: Vec::new(),
                ..unknown_host_line(host(), problem)
            }]
        };
        let shown = || {
            let mut lines = connected();
            refusals.annotate_duplicates(&mut lines);
            lines.remove(0).problems
        };
        refusals.record_duplicate(&host(), "there are two");
        assert_eq!(shown(), [], "it may have been started again just now");
        refusals.doubles.lock().get_mut(&host()).unwrap().since -= DOUBLE_MIN;
        refusals.record_duplicate(&host(), "there are two");
        assert_eq!(shown()[0].detail, "there are two");
    }

    #[test]
    fn a_reconnecting_host_agent_keeps_its_session_slot() {
        let (sessions, (out, _stream)) = (AgentSessions::new(1), mpsc::channel(1));
        let first = sessions.register(&host(), out.clone(), true, sessions.acquire_slot());
        let second = sessions.register(&host(), out, true, sessions.acquire_slot());
        sessions.remove(&host(), first.serial);
        assert!(sessions.acquire_slot().is_none());
        sessions.remove(&host(), second.serial);
        assert!(sessions.acquire_slot().is_some());
    }

    #[test]
    fn a_host_agent_for_which_there_is_no_room_is_told_of() {
        let refusals = Refusals::default();
        let full = auth::status_with(
            Code::TooManyHosts,
            tonic::Code::ResourceExhausted,
            "no capacity for `db1`",
        );
        refusals.record_status(&host(), &full);
        let (code, why) = refusals.reason_for(&host(), &State::default()).unwrap();
        assert_eq!(code, Code::TooManyHosts);
        assert!(why.contains("no capacity for `db1`"), "{why}");
    }

    #[test]
    fn after_a_start_hosts_are_awaited_and_not_called_lost() {
        let problem =
            Problem { code: Code::AgentMissing, subject: String::new(), detail: String::new() };
        let away = || {
            vec![HostInfo { problems: Vec::new(), ..unknown_host_line(host(), problem.clone()) }]
        };
        let (mut soon, mut later) = (away(), away());
        annotate_reconnecting(&mut soon, 5_000);
        annotate_reconnecting(&mut later, BACK_WITHIN_MS);
        assert!(soon[0].problems[0].detail.contains("has just been started"), "{soon:?}");
        assert_eq!(later[0].problems, []);
    }

    #[test]
    fn a_host_whose_agent_never_called_is_listed_until_it_leaves() {
        let mut state = State::default();
        let listed = |state: &State| {
            let mut lines = Vec::new();
            add_never_connected(&mut lines, state);
            lines.len()
        };
        state.joining.hosts.insert(host(), JoinRecord::default());
        assert_eq!(listed(&state), 1);
        state.joining.hosts.insert(host(), JoinRecord { left: true, ..JoinRecord::default() });
        assert_eq!(listed(&state), 0);
    }
}
