//! The connected host agents, and the requests that are resent to them until they respond.

mod refusals;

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
    documents, failpoint,
    v1::{self, Authority, ToHost, to_host::Message},
};
use grayfin_types::{ClusterId, HostId, OrderNumber, Token};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tonic::Status;

pub use self::refusals::Refusals;
use crate::raft::monotonic_ms;

/// An unanswered order or promise request is resent after this: the session is up, so either the host agent is slow or
/// its response could not be committed.
const RESEND_AFTER: Duration = Duration::from_secs(5);

/// A refused promise request is retried after this; the usual cause is a lock that is about to be closed.
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(1);

/// The reconnect budget per host agent when all reconnect together. A handshake, an enrolment and a first probe take
/// about half of it on one processor.
const BACK_EACH: Duration = Duration::from_millis(1);

/// The longest window over which reconnects are spread: no rollout should wait longer for them.
const BACK_MAX: Duration = Duration::from_secs(15);

/// The number of host agents that makes a large fleet. Answering a ping from each every two seconds would dominate an
/// idle coordinator's work, so they ping after [`SELDOM`]: they detect a hung coordinator in 15 s, and still find
/// another leader within the 30 s permit timeout.
pub(crate) const LARGE_FLEET: usize = 500;
const SELDOM: Duration = Duration::from_secs(12);

/// The minimum gap between expedited probes: probing a host costs its nodes some 10 ms.
const HURRY_GAP: Duration = Duration::from_millis(50);

/// The sender of a session's stream. Messages are boxed because even an empty channel allocates 32 slots.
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
    /// The faster interval for clusters where something is; probing never takes more than half of the time.
    pub pace: BTreeMap<ClusterId, Duration>,
    /// The last known chunk scan of each cluster, which need not be sent again.
    pub scans: BTreeMap<ClusterId, u64>,
}

/// A request that was sent.
#[derive(Debug)]
struct Sent {
    at: Instant,
    look: Option<ProbeDemand>,
    /// How long the probe took.
    took: Option<Duration>,
}

impl Sent {
    /// Returns when the next early probe may be requested: this one was answered, and the time it took has passed
    /// again. A wait of a few seconds loses half a probe interval, so the gap is short; longer waits are probed less
    /// often, by `pace`.
    fn next_probe_at(&self, pace: Duration) -> Option<Instant> {
        self.took.map(|took| self.at + pace.max(took * 2))
    }
}

/// The sending half of one host agent's session, with what was sent over it.
#[derive(Debug)]
struct Link {
    /// Unique within this process, unlike the session id, which the host agent chooses.
    serial: u64,
    out: Outgoing,
    /// Ends the session, with the reason for the host agent.
    end: oneshot::Sender<Status>,
    /// Its host agent was told that it may work.
    works: bool,
    sent: BTreeMap<ResendKey, Sent>,
    /// `None` for a required host agent that connected while all slots were taken.
    seat: Option<OwnedSemaphorePermit>,
}

/// The open sessions of host agents, behind the registry's lock.
#[derive(Debug, Default)]
struct Inner {
    serial: u64,
    agent_sessions: HashMap<HostId, Link>,
    /// Hosts with requests that may have to be resent.
    asked: BTreeSet<HostId>,
    hurry: BTreeSet<ClusterId>,
    hurried: BTreeMap<ClusterId, Instant>,
}

/// The connected host agents.
#[derive(Debug)]
pub struct AgentSessions {
    inner: Mutex<Inner>,
    seats: Arc<Semaphore>,
    hurrying: Notify,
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
    looks: Vec<&'a ProbeDemand>,
    promises: Vec<&'a PendingPromise>,
    orders: Vec<&'a PendingOrder>,
    temporary: Vec<&'a DesiredSettings>,
    hooks: Vec<&'a PendingHook>,
}

impl AgentSessions {
    /// Creates a registry for at most `max` host agents.
    pub fn new(max: u32) -> Self {
        let seats = usize::try_from(max).unwrap_or(Semaphore::MAX_PERMITS);
        Self {
            inner: Mutex::default(),
            seats: Arc::new(Semaphore::new(seats.min(Semaphore::MAX_PERMITS))),
            hurrying: Notify::new(),
        }
    }

    /// Acquires a session slot, if one is free.
    pub(crate) fn acquire_slot(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.seats).try_acquire_owned().ok()
    }

    /// Whether a host has a session.
    pub(crate) fn is_connected(&self, host: &HostId) -> bool {
        self.lock().agent_sessions.contains_key(host)
    }

    /// Registers a session. An existing session of the host ends, and passes on its slot. `works` is whether the host
    /// agent was told that it may work.
    pub(crate) fn register(
        &self,
        host: &HostId,
        out: Outgoing,
        works: bool,
        seat: Option<OwnedSemaphorePermit>,
    ) -> Registered {
        let (end, ended) = oneshot::channel();
        let mut inner = self.lock();
        inner.serial += 1;
        let serial = inner.serial;
        let mut old = inner.agent_sessions.remove(host);
        let seat = seat.or_else(|| old.as_mut()?.seat.take()).or_else(|| self.acquire_slot());
        let link = Link { serial, out, end, works, sent: BTreeMap::new(), seat };
        inner.agent_sessions.insert(host.clone(), link);
        if let Some(old) = old {
            old.close(Status::aborted("the host agent has opened another session"));
        }
        Registered { serial, ended }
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
        self.lock().hurry.insert(cluster.clone());
        self.hurrying.notify_one();
    }

    /// Waits for the next [`Self::expedite`]; for the driver alone.
    pub(crate) async fn wait_for_expedite(&self) {
        self.hurrying.notified().await;
    }

    /// Records that a host agent answered a probe of its own host or of the whole cluster.
    pub(crate) fn record_probe(&self, host: &HostId, cluster: &ClusterId, whole_cluster: bool) {
        let mut inner = self.lock();
        let Some(link) = inner.agent_sessions.get_mut(host) else { return };
        if let Some(sent) = link.sent.get_mut(&ResendKey::Probe(cluster.clone()))
            && sent.took.is_none()
            && sent.look.as_ref().is_some_and(|look| look.whole_cluster == whole_cluster)
        {
            sent.took = Some(sent.at.elapsed());
        }
    }

    /// Sends the desired requests that are due. Returns when the next early probe is due, if known.
    pub fn send_due(
        &self,
        wanted: &DesiredRequests,
        state: &State,
        authority: &Authority,
        tempo: &ProbeInterval,
    ) -> Option<Instant> {
        let now = Instant::now();
        let mut by_host = group_by_host(wanted);
        let mut inner = self.lock();
        let hurry = inner.take_expedited(now);
        let Inner { agent_sessions, asked, hurry: later, hurried, .. } = &mut *inner;
        let mut next = later.iter().filter_map(|it| Some(*hurried.get(it)? + HURRY_GAP)).min();
        // Visit only hosts with something to send: thousands of others are idle.
        let mut hosts: BTreeSet<HostId> = by_host.keys().map(|host| (*host).clone()).collect();
        hosts.append(asked);
        for cluster in &hurry {
            hosts.extend(state.hosts_of(cluster).map(|enrolment| enrolment.host.clone()));
        }
        let mut stuck = Vec::new();
        for host in &hosts {
            let Some(link) = agent_sessions.get_mut(host) else { continue };
            let wanted = by_host.remove(host).unwrap_or_default();
            let mut messages = Vec::new();
            let due = link.queue_probes(&wanted.looks, now, tempo, &hurry, &mut messages);
            next = next.into_iter().chain(due).min();
            let own = state.hosts.get(host).map(|enrolment| &enrolment.clusters);
            let others = own.into_iter().flatten().filter(|cluster| {
                hurry.contains(*cluster) && wanted.looks.iter().all(|l| &l.cluster != *cluster)
            });
            messages.extend(others.map(host_probe_request));
            link.queue_promises(&wanted.promises, now, state, authority, &mut messages);
            link.queue_settings(&wanted.temporary, now, authority, &mut messages);
            link.queue_hooks(&wanted.hooks, now, authority, &mut messages);
            link.queue_orders(&wanted.orders, now, state, authority, &mut messages);
            let sends = |kind| wanted.orders.iter().any(|wanted| wanted.order.kind == kind);
            if !wanted.promises.is_empty() {
                failpoint::hit_fail_point(&["send", "promise", "before"]);
            }
            if sends(OrderKind::Run) {
                failpoint::hit_fail_point(&["send", "run", "before"]);
            }
            if sends(OrderKind::Close) {
                failpoint::hit_fail_point(&["send", "close", "before"]);
            }
            if !messages.into_iter().all(|m| link.out.try_send(Ok(to_host(m))).is_ok()) {
                stuck.push(host.clone());
            }
            if !link.sent.is_empty() {
                asked.insert(host.clone());
            }
        }
        for host in stuck {
            // The host agent is not draining its stream. A new session is sent everything again.
            if let Some(link) = inner.agent_sessions.remove(&host) {
                tracing::warn!(%host, "the host agent does not take what it is sent");
                link.close(Status::resource_exhausted("the host agent does not read its session"));
            }
        }
        next
    }

    /// Ends a host's session, so that its agent repeats the hello.
    pub fn disconnect(&self, host: &HostId, why: Status) {
        if let Some(link) = self.lock().agent_sessions.remove(host) {
            link.close(why);
        }
    }

    /// Ends the sessions of those `hosts` that were told they may work, but whose ledger another agent's hello has
    /// since shown to be restored from an older copy (S8). They learn this at their next hello.
    pub(crate) fn disconnect_stale(&self, state: &State, hosts: impl IntoIterator<Item = HostId>) {
        let stale_ledger =
            |host: &HostId| state.hosts.get(host).is_some_and(|e| e.stale_ledger.is_some());
        let mut inner = self.lock();
        for host in hosts {
            if stale_ledger(&host)
                && inner.agent_sessions.get(&host).is_some_and(|link| link.works)
                && let Some(link) = inner.agent_sessions.remove(&host)
            {
                tracing::warn!(%host, "another host agent has shown that the ledger of this one is old");
                link.close(Status::unavailable("the ledger is an older copy: connect again"));
            }
        }
    }

    /// Ends all sessions.
    pub fn disconnect_all(&self, why: &Status) {
        let ended = std::mem::take(&mut self.lock().agent_sessions);
        for link in ended.into_values() {
            link.close(why.clone());
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }
}

impl Inner {
    /// Takes the clusters to probe immediately; those probed too recently stay for the next round.
    fn take_expedited(&mut self, now: Instant) -> BTreeSet<ClusterId> {
        let hurried = &mut self.hurried;
        let ready = self
            .hurry
            .extract_if(.., |cluster| {
                hurried.get(cluster).is_none_or(|at| now.duration_since(*at) >= HURRY_GAP)
            })
            .collect::<BTreeSet<_>>();
        hurried.extend(ready.iter().map(|cluster| (cluster.clone(), now)));
        ready
    }
}

/// Returns the window over which this many host agents should reconnect after all lose their sessions together: a
/// coordinator accepts a few thousand per second.
pub(crate) fn reconnect_window(hosts: usize) -> Duration {
    BACK_EACH.saturating_mul(u32::try_from(hosts).unwrap_or(u32::MAX)).min(BACK_MAX)
}

/// Returns the idle time after which this many host agents should ping a coordinator; zero for the default.
pub(crate) const fn ping_after(hosts: usize) -> Duration {
    if hosts >= LARGE_FLEET { SELDOM } else { Duration::ZERO }
}

fn group_by_host(wanted: &DesiredRequests) -> BTreeMap<&HostId, HostRequests<'_>> {
    let mut out: BTreeMap<&HostId, HostRequests<'_>> = BTreeMap::new();
    for look in &wanted.looks {
        out.entry(&look.host).or_default().looks.push(look);
    }
    for promise in &wanted.promises {
        out.entry(&promise.host).or_default().promises.push(promise);
    }
    for order in &wanted.orders {
        out.entry(&order.host).or_default().orders.push(order);
    }
    for temporary in &wanted.temporary {
        out.entry(&temporary.host).or_default().temporary.push(temporary);
    }
    for hook in &wanted.hooks {
        out.entry(&hook.host).or_default().hooks.push(hook);
    }
    out
}

impl Link {
    fn close(self, why: Status) {
        // The session may have just ended on its own.
        drop(self.end.send(why));
    }

    fn queue_probes(
        &mut self,
        looks: &[&ProbeDemand],
        now: Instant,
        tempo: &ProbeInterval,
        hurry: &BTreeSet<ClusterId>,
        out: &mut Vec<Message>,
    ) -> Option<Instant> {
        let mut kept = BTreeSet::new();
        let mut next: Option<Instant> = None;
        for look in looks {
            let key = ResendKey::Probe(look.cluster.clone());
            let before = self.sent.get(&key);
            let pace = tempo.pace.get(&look.cluster);
            let rested = before.zip(pace).and_then(|(sent, pace)| sent.next_probe_at(*pace));
            let due = before.is_none_or(|sent| {
                now.duration_since(sent.at) >= tempo.look_interval
                    || sent.look.as_ref() != Some(*look)
                    || rested.is_some_and(|at| at <= now)
            });
            if due || hurry.contains(&look.cluster) {
                let sent = Sent { at: now, look: Some((*look).clone()), took: None };
                self.sent.insert(key.clone(), sent);
                let scan = tempo.scans.get(&look.cluster).copied().unwrap_or(0);
                out.push(probe_request(look, scan));
            } else {
                next = next.into_iter().chain(rested).min();
            }
            kept.insert(key);
        }
        self.sent.retain(|key, _| !matches!(key, ResendKey::Probe(_)) || kept.contains(key));
        next
    }

    fn queue_promises(
        &mut self,
        promises: &[&PendingPromise],
        now: Instant,
        state: &State,
        authority: &Authority,
        out: &mut Vec<Message>,
    ) {
        let mut kept = BTreeSet::new();
        for wanted in promises {
            let key = ResendKey::Promise(wanted.cluster.clone(), wanted.token);
            let after = if was_refused(state, wanted) { ASK_AGAIN_AFTER } else { RESEND_AFTER };
            if self.mark_if_due(&key, now, after) {
                out.push(promise_request(wanted, authority));
            }
            kept.insert(key);
        }
        self.sent.retain(|key, _| !matches!(key, ResendKey::Promise(..)) || kept.contains(key));
    }

    fn queue_settings(
        &mut self,
        temporary: &[&DesiredSettings],
        now: Instant,
        authority: &Authority,
        out: &mut Vec<Message>,
    ) {
        let mut kept = BTreeSet::new();
        for wanted in temporary {
            let key = ResendKey::Temporary(wanted.cluster.clone(), wanted.asked.version);
            if self.mark_if_due(&key, now, RESEND_AFTER) {
                out.push(settings_request(wanted, authority));
            }
            kept.insert(key);
        }
        self.sent.retain(|key, _| !matches!(key, ResendKey::Temporary(..)) || kept.contains(key));
    }

    fn queue_hooks(
        &mut self,
        hooks: &[&PendingHook],
        now: Instant,
        authority: &Authority,
        out: &mut Vec<Message>,
    ) {
        let mut kept = BTreeSet::new();
        for PendingHook { cluster, request, .. } in hooks {
            let key = ResendKey::Hook(cluster.clone(), request.hook.name(), request.revision);
            if self.mark_if_due(&key, now, RESEND_AFTER) {
                out.push(Message::Traffic(v1::TrafficRequest {
                    authority: Some(authority.clone()),
                    cluster: cluster.to_string(),
                    document: Some(documents::to_document(request)),
                }));
            }
            kept.insert(key);
        }
        self.sent.retain(|key, _| !matches!(key, ResendKey::Hook(..)) || kept.contains(key));
    }

    /// Orders run sequentially, and a host agent remembers only its last response, so a cluster's next order is sent
    /// only after the previous one is answered.
    fn queue_orders(
        &mut self,
        orders: &[&PendingOrder],
        now: Instant,
        state: &State,
        authority: &Authority,
        out: &mut Vec<Message>,
    ) {
        let mut first: BTreeMap<&ClusterId, &PendingOrder> = BTreeMap::new();
        for wanted in orders {
            let slot = first.entry(&wanted.cluster).or_insert(wanted);
            if wanted.order.number < slot.order.number {
                *slot = wanted;
            }
        }
        let mut kept = BTreeSet::new();
        for wanted in first.into_values() {
            let key = ResendKey::Order(wanted.cluster.clone(), wanted.order.number);
            if self.mark_if_due(&key, now, RESEND_AFTER)
                && let Some(order) = build_order(wanted, state, authority)
            {
                let (rollout, cluster, host) =
                    (&wanted.order.rollout, &wanted.cluster, &wanted.host);
                let _span = tracing::error_span!("rollout", %rollout, %cluster, %host).entered();
                tracing::info!(
                    host = %wanted.host,
                    cluster = %wanted.cluster,
                    number = %wanted.order.number,
                    token = %wanted.order.token,
                    kind = ?wanted.order.kind,
                    "order sent"
                );
                out.push(Message::Order(order));
            }
            kept.insert(key);
        }
        self.sent.retain(|key, _| !matches!(key, ResendKey::Order(..)) || kept.contains(key));
    }

    fn mark_if_due(&mut self, key: &ResendKey, now: Instant, after: Duration) -> bool {
        let due = self.sent.get(key).is_none_or(|sent| now.duration_since(sent.at) >= after);
        if due {
            self.sent.insert(key.clone(), Sent { at: now, look: None, took: None });
        }
        due
    }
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
fn probe_request(look: &ProbeDemand, known_scan: u64) -> Message {
    let list = look.list.as_ref();
    Message::Observe(v1::Observe {
        cluster: look.cluster.to_string(),
        whole_cluster: look.whole_cluster,
        chunks: look.chunks,
        package_version: look.package.as_ref().map(ToString::to_string).unwrap_or_default(),
        asked_ms: monotonic_ms(),
        known_scan,
        list_rollout: list.map(|list| list.rollout.to_string()).unwrap_or_default(),
        list_digest: list.and_then(|list| list.digest.clone()).unwrap_or_default(),
        write_probe: look.writes.as_ref().map(documents::to_document),
        read_probe: look.reads.as_ref().map(documents::to_document),
    })
}

/// Builds a request for a host agent to probe its own host.
fn host_probe_request(cluster: &ClusterId) -> Message {
    let cluster = cluster.to_string();
    Message::Observe(v1::Observe { cluster, asked_ms: monotonic_ms(), ..v1::Observe::default() })
}

fn promise_request(wanted: &PendingPromise, authority: &Authority) -> Message {
    Message::Promise(v1::PromiseRequest {
        authority: Some(authority.clone()),
        cluster: wanted.cluster.to_string(),
        token: wanted.token.0,
        held: wanted.held.to_string(),
    })
}

/// Builds a request for temporary settings of a host's controller.
fn settings_request(wanted: &DesiredSettings, authority: &Authority) -> Message {
    Message::Temporary(v1::TemporarySettings {
        authority: Some(authority.clone()),
        cluster: wanted.cluster.to_string(),
        document: Some(documents::to_document(&wanted.asked)),
    })
}

/// Whether an earlier request for this promise was refused.
fn was_refused(state: &State, wanted: &PendingPromise) -> bool {
    state.locks.values().filter(|lock| lock.token == wanted.token).any(|lock| {
        lock.promises.iter().any(|promise| {
            promise.host == wanted.host
                && promise.cluster == wanted.cluster
                && promise.refusal.is_some()
        })
    })
}

/// Builds an order; `None` if it carries the plan of a rollout that no longer exists.
fn build_order(wanted: &PendingOrder, state: &State, authority: &Authority) -> Option<v1::Order> {
    let order = &wanted.order;
    let document = match &order.body {
        OrderBody::Nothing => None,
        OrderBody::Plan => Some(documents::plan_document(
            &state.rollouts.get(&order.rollout)?.plan.for_host(&wanted.host).for_agent(),
        )),
        OrderBody::Canary(canary) => Some(documents::to_document(canary)),
        OrderBody::Vouch(vouch) => Some(documents::to_document(vouch)),
    };
    let is_turn = state.rollouts.get(&order.rollout).is_some_and(|it| it.plan.kind().is_turn());
    let lends = is_turn && order.kind == OrderKind::Run;
    Some(v1::Order {
        authority: Some(authority.clone()),
        cluster: wanted.cluster.to_string(),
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
    use grayfin_types::{Code, host::Problem, rollout::HostLine};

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
            vec![HostLine {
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
    fn a_host_agent_that_calls_again_keeps_its_seat() {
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
        let (code, why) = refusals.reason_for(&host()).unwrap();
        assert_eq!(code, Code::TooManyHosts);
        assert!(why.contains("no capacity for `db1`"), "{why}");
    }

    #[test]
    fn after_a_start_hosts_are_awaited_and_not_called_lost() {
        let problem =
            Problem { code: Code::AgentMissing, subject: String::new(), detail: String::new() };
        let away = || {
            vec![HostLine { problems: Vec::new(), ..unknown_host_line(host(), problem.clone()) }]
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
