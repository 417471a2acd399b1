//! The fake host agent for the coordinator's tests and for benchmarks. It speaks the real protocol over real mTLS, runs
//! the real decision core, and touches no database. A [`World`] supplies its facts.
#![expect(
    clippy::unwrap_used,
    clippy::wildcard_enum_match_arm,
    reason = "tests and their helpers fail by panicking"
)]

mod dialect;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use fakes::{AgentCore, StepCall, ledger_id};
use grayfin_agent_core::entries::{Order, Task};
use grayfin_proto::{
    MESSAGE_MAX, WIRE,
    tls::certificate_files,
    v1::{self, FromHost, OrderKind, ToHost, from_host, to_host},
    wire::{documents, facts_delta::SentFacts},
};
use grayfin_types::{
    CanaryState, ClusterId, Code, DdbVersion, HostId, NodeAlias, OrderNumber, Token,
    cluster::ClusterFacts,
    host::HostFacts,
    known_problems::SettingValue,
    plan::{CanaryOrder, Plan},
    rollout::CanaryStatus,
    serving::WriterProgress,
    step::{Effect, Step},
    temporary_settings::TemporarySettings,
};
use tokio::sync::{Mutex, Notify, mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    IntoStreamingRequest, Status, Streaming, client::Grpc, codegen::http::uri::PathAndQuery,
    transport::Channel,
};

pub use self::dialect::Dialect;
use self::dialect::DialectCodec;

/// Names the node of a host: `ctl`, `agent` or `node`.
pub fn alias(kind: &str, host: &HostId) -> NodeAlias {
    NodeAlias::new(format!("{kind}-{host}")).unwrap()
}

/// The state of one fake host.
#[derive(Debug, Clone)]
pub struct HostState {
    /// What it runs.
    pub version: DdbVersion,
    /// Its nodes that were stopped.
    pub down: Vec<NodeAlias>,
    /// Entries in its agent's ledger.
    pub position: u64,
    /// Tokens up to this one are refused.
    pub floor: Token,
    /// The token that its agent works under.
    pub open_lock: Option<Token>,
    /// The number of the last order that was taken.
    pub last_order: u64,
    /// How often its agent has looked.
    pub look: u64,
    /// What a backup would weigh now.
    pub backup_bytes: u64,
    /// After which request its backup was weighed last, and what it weighed.
    pub weighed: (u64, u64),
    /// What its nodes are configured with.
    pub settings: Vec<SettingValue>,
    /// What its controller was asked to have set.
    pub asked: TemporarySettings,
}

impl HostState {
    /// One to which nothing has happened yet.
    pub fn new(version: DdbVersion) -> Self {
        Self {
            version,
            down: Vec::new(),
            position: 1,
            floor: Token(0),
            open_lock: None,
            last_order: 0,
            look: 0,
            backup_bytes: 1_000,
            weighed: (0, 1_000),
            settings: Vec::new(),
            asked: TemporarySettings::default(),
        }
    }
}

/// The simulated cluster of the fake host agents.
pub trait World: std::fmt::Debug + Send + Sync + 'static {
    /// How much longer a full look takes than the cheap ones beside it, which rest on the one before.
    const FULL_LOOK: Duration;
    /// Its name.
    fn cluster(&self) -> ClusterId;
    /// Reads or changes a host.
    fn with_host<T>(&self, host: &HostId, change: impl FnOnce(&mut HostState) -> T) -> T;
    /// The facts that a host agent reports about its host.
    fn host_facts(&self, host: &HostId) -> HostFacts;
    /// The cluster facts that it reports for this request.
    fn cluster_facts(&self, from: &HostId, asked: &v1::Observe) -> ClusterFacts;
}

/// Replies to permit requests, by request.
type PermitReplies = watch::Sender<BTreeMap<u64, bool>>;

/// A fake host agent.
#[derive(Debug)]
pub struct Agent<W> {
    /// Whose.
    pub host: HostId,
    world: Arc<W>,
    files: certificate_files::TlsFiles,
    address: String,
    disk: Mutex<Disk>,
    told: Mutex<SentFacts>,
    /// Its sequence goes no further.
    pub stuck: watch::Sender<bool>,
    /// It promises nothing.
    pub refuses: AtomicBool,
    /// It takes a no to its first request for a permit as the end, instead of asking again.
    pub yields: AtomicBool,
    /// Acknowledged rows of its canary that are missing.
    pub lost: AtomicU64,
    /// The versions for which it was asked for a full look.
    pub asked: std::sync::Mutex<BTreeSet<String>>,
    /// Its full looks do not come to their end.
    pub slow: AtomicBool,
    /// The last ping of its own that has come back.
    pub echo: watch::Sender<u64>,
    dialect: std::sync::Mutex<Dialect>,
    /// Another build's process took over.
    replaced: Notify,
}

#[derive(Debug)]
struct Disk {
    core: AgentCore,
    /// How many of the core's reports were sent in this session.
    sent: usize,
    requests: u64,
}

/// The channel to the coordinator.
pub type Outbound = mpsc::Sender<FromHost>;

/// A session that was welcomed.
pub type Session = (Outbound, Streaming<ToHost>, v1::Welcome);

fn canary_order(order: &v1::Order) -> CanaryOrder {
    documents::read("CanaryOrder", order.document.as_ref()).unwrap()
}

fn from_host(message: from_host::Message) -> FromHost {
    FromHost { message: Some(message) }
}

impl<W: World> Agent<W> {
    /// Makes one; it calls nobody yet.
    pub fn new(
        world: &Arc<W>,
        host: &HostId,
        files: certificate_files::TlsFiles,
        address: &str,
        dialect: Dialect,
    ) -> Arc<Self> {
        Arc::new(Self {
            host: host.clone(),
            world: Arc::clone(world),
            files,
            address: address.to_owned(),
            disk: Mutex::new(Disk { core: AgentCore::new(host), sent: 0, requests: 0 }),
            told: Mutex::default(),
            stuck: watch::Sender::new(false),
            refuses: AtomicBool::new(false),
            yields: AtomicBool::new(false),
            lost: AtomicU64::new(0),
            asked: std::sync::Mutex::default(),
            slow: AtomicBool::new(false),
            dialect: std::sync::Mutex::new(dialect),
            echo: watch::Sender::new(0),
            replaced: Notify::new(),
        })
    }

    fn host_state(&self) -> HostState {
        self.world.with_host(&self.host, |machine| machine.clone())
    }

    fn dialect(&self) -> Dialect {
        *self.dialect.lock().unwrap()
    }

    /// The process of another build takes its place, with the same disk.
    pub fn replace_build(&self, dialect: Dialect) {
        *self.dialect.lock().unwrap() = dialect;
        self.replaced.notify_one();
    }

    /// Connects again and again, for ever.
    pub async fn run(self: Arc<Self>) {
        loop {
            if let Ok(session) = self.connect(self.hello()).await {
                // The reason is in the coordinator's log.
                drop(self.run_session(session, Duration::ZERO).await);
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// What it says first.
    pub fn hello(&self) -> v1::Hello {
        let machine = self.host_state();
        v1::Hello {
            agent_version: self.dialect().version().to_owned(),
            wire: WIRE,
            host: self.host.to_string(),
            clusters: vec![self.world.cluster().to_string()],
            ledger_id: ledger_id(&self.host).to_string(),
            ledger_position: machine.position,
            boot_id: "boot".to_owned(),
            fences: vec![v1::FenceState {
                cluster: self.world.cluster().to_string(),
                floor: machine.floor.0,
                open_lock: machine.open_lock.map_or(0, |t| t.0),
                last_order: machine.last_order,
            }],
            ledger_chain: String::new(),
            readmitted: String::new(),
            ..v1::Hello::default()
        }
    }

    /// Opens a stream and says hello. Returns the coordinator's first message as well.
    pub async fn connect(&self, hello: v1::Hello) -> Result<Session, Status> {
        self.connect_over(self.channel(Duration::ZERO), hello).await
    }

    /// Makes a connection, which begins with its first call, and pings no sooner than this.
    pub fn channel(&self, ping_after: Duration) -> Channel {
        let caller = self.files.connector().unwrap().with_keepalive(ping_after);
        caller.channel_with_revoked(&self.address, Arc::default()).unwrap()
    }

    /// Does what [`Self::connect`] does, over this connection.
    pub async fn connect_over(
        &self,
        channel: Channel,
        hello: v1::Hello,
    ) -> Result<Session, Status> {
        let (out, outgoing) = mpsc::channel(64);
        out.send(from_host(from_host::Message::Hello(hello))).await.unwrap();
        let mut client = Grpc::new(channel)
            .max_decoding_message_size(MESSAGE_MAX)
            .max_encoding_message_size(MESSAGE_MAX);
        client.ready().await.map_err(|e| Status::unavailable(e.to_string()))?;
        let path = PathAndQuery::from_static("/grayfin.v1.HostAgentLink/Session");
        let request = ReceiverStream::new(outgoing).into_streaming_request();
        let mut incoming: Streaming<ToHost> =
            client.streaming(request, path, DialectCodec(self.dialect())).await?.into_inner();
        match incoming.message().await? {
            Some(ToHost { message: Some(to_host::Message::Welcome(welcome)) }) => {
                Ok((out, incoming, welcome))
            }
            other => Err(Status::internal(format!("no welcome: {other:?}"))),
        }
    }

    /// Handles the coordinator's messages until the session ends. The first unsolicited probe comes after `first_look`.
    pub async fn run_session(
        self: &Arc<Self>,
        session: Session,
        first_look: Duration,
    ) -> Result<(), Status> {
        let (out, mut incoming, welcome) = session;
        if !welcome.leads {
            return Err(Status::unavailable("another one leads"));
        }
        if self.dialect() == Dialect::Newer {
            // A message of a kind that nobody knows here.
            drop(out.send(FromHost { message: None }).await);
        }
        *self.told.lock().await = SentFacts::default();
        self.resend(&out, welcome.committed_position).await;
        let goes: Arc<PermitReplies> = Arc::default();
        let ordered = Arc::new(Notify::new());
        // It ends with the session.
        let mut work = tokio::task::JoinSet::new();
        work.spawn(Arc::clone(self).run_sequence(
            out.clone(),
            Arc::clone(&goes),
            Arc::clone(&ordered),
        ));
        let every = Duration::from_millis(welcome.look_interval_ms.into());
        let mut looks = tokio::time::interval_at(tokio::time::Instant::now() + first_look, every);
        loop {
            let message = tokio::select! {
                _ = looks.tick() => {
                    self.send_facts(&out).await;
                    let disk = self.disk.lock().await;
                    let cluster = disk.core.state.cluster(&self.world.cluster());
                    if let Some((_, canary)) = cluster.and_then(|it| it.canary.as_ref()) {
                        self.report_canary(canary, 0, &out).await;
                    }
                    continue;
                }
                () = self.replaced.notified() => return Ok(()),
                message = incoming.message() => message?,
            };
            match message.and_then(|m| m.message) {
                Some(to_host::Message::Observe(observe)) => {
                    self.handle_observe(&observe, &out).await;
                }
                Some(to_host::Message::Promise(request)) => {
                    self.handle_promise(request, &out).await;
                }
                Some(to_host::Message::Order(order)) => {
                    self.handle_order(order, &out).await;
                    ordered.notify_one();
                }
                Some(to_host::Message::Temporary(settings)) => {
                    let asked: TemporarySettings =
                        documents::read("settings", settings.document.as_ref()).unwrap();
                    self.world.with_host(&self.host, |m| {
                        if asked.version > m.asked.version {
                            m.asked = asked;
                        }
                    });
                    self.send_facts(&out).await;
                }
                Some(to_host::Message::Go(answer)) => {
                    goes.send_modify(|all| {
                        all.insert(answer.request, answer.allowed);
                    });
                }
                Some(to_host::Message::Ping(echo)) => drop(self.echo.send_replace(echo.nonce)),
                Some(
                    to_host::Message::Committed(_)
                    | to_host::Message::Prove(_)
                    | to_host::Message::Traffic(_)
                    | to_host::Message::History(_)
                    | to_host::Message::Welcome(_),
                ) => {}
                None => return Ok(()),
            }
        }
    }

    /// Says what is true of its host.
    pub async fn send_facts(&self, out: &Outbound) {
        let (mut told, facts) = (self.told.lock().await, self.world.host_facts(&self.host));
        let message = match self.dialect() {
            Dialect::Same => told.encode(facts),
            other => from_host::Message::HostFacts(other.wrap(&facts)),
        };
        drop(out.send(from_host(message)).await);
    }

    async fn handle_observe(&self, observe: &v1::Observe, out: &Outbound) {
        let weighed = (observe.asked_ms, self.host_state().backup_bytes);
        let is_full = !observe.package_version.is_empty();
        if is_full {
            self.asked.lock().unwrap().insert(observe.package_version.clone());
        }
        if !is_full || !W::FULL_LOOK.is_zero() {
            self.send_facts(out).await;
        }
        if observe.whole_cluster {
            let facts = self.dialect().wrap(&self.world.cluster_facts(&self.host, observe));
            drop(out.send(from_host(from_host::Message::ClusterFacts(facts))).await);
        }
        if is_full && !self.slow.load(Ordering::SeqCst) {
            tokio::time::sleep(W::FULL_LOOK).await;
            self.world.with_host(&self.host, |m| m.weighed = weighed);
            self.send_facts(out).await;
        }
    }

    async fn handle_promise(&self, request: v1::PromiseRequest, out: &Outbound) {
        let mut disk = self.disk.lock().await;
        let promised = !self.refuses.load(Ordering::SeqCst)
            && disk.core.promise(&self.world.cluster(), Token(request.token)).is_ok();
        let position = self.publish_ledger(&disk);
        drop(disk);
        let answer = v1::PromiseResponse {
            cluster: request.cluster,
            token: request.token,
            promised,
            code: if promised { String::new() } else { self.dialect().code().to_owned() },
            why: String::new(),
            ledger_position: position,
            ledger_chain: String::new(),
            authority: request.authority,
        };
        drop(out.send(from_host(from_host::Message::Promise(answer))).await);
    }

    async fn handle_order(&self, order: v1::Order, out: &Outbound) {
        let mut disk = self.disk.lock().await;
        let (response, _) = disk.core.order(&decode_order(&order));
        let answer = v1::OrderResponse {
            cluster: order.cluster.clone(),
            number: order.number,
            token: order.token,
            accepted: response.accepted,
            code: response.code.map(|code| code.to_string()).unwrap_or_default(),
            why: response.why,
            ledger_position: self.publish_ledger(&disk),
            ledger_chain: String::new(),
            state: response.state.map(|state| self.dialect().wrap(&state)),
        };
        drop(out.send(from_host(from_host::Message::Order(answer))).await);
        disk.core.stage(&self.world.cluster());
        self.send_reports(&mut disk, out).await;
        drop(disk);
        if matches!(order.kind(), OrderKind::CanaryStop | OrderKind::CanaryCheck) {
            self.report_canary(&canary_order(&order), order.number, out).await;
        }
    }

    /// Reports on the canary, unsolicited or in reply to an order.
    async fn report_canary(&self, canary: &CanaryOrder, order: u64, out: &Outbound) {
        let lost = self.lost.load(Ordering::SeqCst);
        let progress = WriterProgress { ack_wait_ms: 0, has_written: true, is_idle: canary.idle };
        let status = CanaryStatus {
            state: if order == 0 { progress.state() } else { CanaryState::Ended },
            sent: 100,
            acknowledged: 100,
            verified: 100 - lost,
            lost,
            ..CanaryStatus::default()
        };
        let report = v1::CanaryReport {
            cluster: self.world.cluster().to_string(),
            rollout: canary.rollout.to_string(),
            epoch: canary.epoch,
            status: Some(self.dialect().wrap(&status)),
            order,
        };
        drop(out.send(from_host(from_host::Message::Canary(report))).await);
    }

    /// Copies the ledger state that facts and hellos report into the [`HostState`]. Returns the ledger's position.
    fn publish_ledger(&self, disk: &Disk) -> u64 {
        let state = &disk.core.state;
        let last_order = state.last_order_number(&self.world.cluster()).0;
        self.world.with_host(&self.host, |m| {
            (m.position, m.floor) = (state.position, state.fenced_up_to);
            (m.open_lock, m.last_order) = (state.open_token(), last_order);
        });
        state.position
    }

    async fn send_reports(&self, disk: &mut Disk, out: &Outbound) {
        self.publish_ledger(disk);
        while let Some(report) = disk.core.reports.get(disk.sent) {
            let report = from_host::Message::Report(self.dialect().wrap(report));
            drop(out.send(from_host(report)).await);
            disk.sent += 1;
        }
    }

    async fn resend(&self, out: &Outbound, committed: u64) {
        let mut disk = self.disk.lock().await;
        disk.sent = disk.core.reports.partition_point(|report| report.position <= committed);
        self.send_reports(&mut disk, out).await;
    }

    /// Carries out the steps that the core asks for.
    async fn run_sequence(
        self: Arc<Self>,
        out: Outbound,
        goes: Arc<PermitReplies>,
        ordered: Arc<Notify>,
    ) {
        loop {
            let mut disk = self.disk.lock().await;
            let call = disk.core.advance();
            self.send_reports(&mut disk, &out).await;
            let lock = disk.core.state.lock.as_ref();
            let lock = lock.map(|it| (it.token, it.plan.target.clone(), it.is_turn()));
            drop(disk);
            let Some((StepCall { step, undo }, (token, target, is_turn))) = call.zip(lock) else {
                ordered.notified().await;
                continue;
            };
            let mut result = Ok(());
            match step.effect() {
                _ if is_turn => {}
                Effect::StopsDataNodes if undo => {
                    self.world.with_host(&self.host, |m| m.down.clear());
                }
                _ if undo => {}
                Effect::ReadOnly if step == Step::Guard => {
                    drop(self.stuck.subscribe().wait_for(|stuck| !*stuck).await);
                }
                Effect::StopsDataNodes => {
                    result = self.stop(&["node", "agent"], token, &out, &goes).await;
                }
                Effect::StopsControllers => result = self.stop(&["ctl"], token, &out, &goes).await,
                Effect::StartsNodes => self.world.with_host(&self.host, |m| {
                    m.version = target;
                    m.down.clear();
                }),
                _ => {}
            }
            self.disk.lock().await.core.finish(result);
        }
    }

    /// Stops nodes of these kinds once it has a permit.
    async fn stop(
        &self,
        kinds: &[&str],
        token: Token,
        out: &Outbound,
        goes: &PermitReplies,
    ) -> Result<(), (Code, &'static str)> {
        let aliases: Vec<_> = kinds.iter().map(|kind| alias(kind, &self.host)).collect();
        while !aliases.iter().all(|alias| self.host_state().down.contains(alias)) {
            let mut disk = self.disk.lock().await;
            if disk.core.is_aborted() {
                return Err((Code::Aborted, "an operator has aborted it"));
            }
            disk.requests += 1;
            let request = disk.requests;
            drop(disk);
            let ask = v1::PermitRequest {
                cluster: self.world.cluster().to_string(),
                token: token.0,
                request,
                nodes: aliases.iter().map(ToString::to_string).collect(),
            };
            drop(out.send(from_host(from_host::Message::Go(ask))).await);
            let mut answers = goes.subscribe();
            let answered = answers.wait_for(|all| all.contains_key(&request)).await;
            let is_allowed = answered.map(|all| all[&request]).unwrap();
            if is_allowed && self.disk.lock().await.core.record_going_down(&aliases) {
                self.world.with_host(&self.host, |m| m.down.extend(aliases.iter().cloned()));
            } else if self.yields.load(Ordering::SeqCst) {
                return Err((Code::NoPermit, ""));
            } else {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
        Ok(())
    }
}

fn decode_order(wire: &v1::Order) -> Order {
    let document = wire.document.as_ref();
    let plan = || Box::new(documents::read::<Plan>("plan", document).unwrap());
    let task = match wire.kind() {
        OrderKind::Stage => Task::Stage { plan: plan() },
        OrderKind::Run | OrderKind::Lend => Task::Run { plan: plan() },
        OrderKind::Retry => Task::Retry,
        OrderKind::LeaveDown => Task::LeaveDown,
        OrderKind::Acknowledge => Task::Acknowledge,
        OrderKind::Undo => Task::Undo,
        OrderKind::Abort => Task::Abort,
        OrderKind::Close => Task::Close,
        OrderKind::Vouch => Task::Vouch { vouch: documents::read("vouch", document).unwrap() },
        OrderKind::CanaryStart => Task::CanaryStart { canary: canary_order(wire) },
        OrderKind::CanaryStop => Task::CanaryStop { canary: canary_order(wire) },
        OrderKind::CanaryCheck => Task::CanaryCheck { canary: canary_order(wire) },
        OrderKind::PayDebt | OrderKind::Unspecified => unreachable!("nobody orders {wire:?}"),
    };
    Order {
        authority: AgentCore::authority(),
        cluster: wire.cluster.parse().unwrap(),
        number: OrderNumber(wire.number),
        token: Token(wire.token),
        rollout: wire.rollout.parse().unwrap(),
        task,
    }
}
