//! A coordinator that does what the test says, on a real socket with mTLS. It survives the host
//! agent's deaths, and remembers what must not be forgotten: its outbox and the reports.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard},
};

use grayfin_proto::{
    v1::{
        self,
        admission_server::{Admission, AdmissionServer},
        from_host,
        host_agent_link_server::{HostAgentLink, HostAgentLinkServer},
        packages_server::PackagesServer,
        to_host,
    },
    wire::documents,
};
use grayfin_types::{
    cluster::ClusterFacts,
    host::HostFacts,
    host_sequence::{Report, ReportKind, SequenceState},
};
use tokio::{
    net::TcpListener,
    sync::{mpsc, watch},
};
use tokio_stream::{Stream, wrappers::ReceiverStream};
use tonic::{Request, Response, Status, Streaming};

use super::{
    AgentDir, CLUSTER, PATIENCE,
    package_store::{self, Shelf},
};

/// What the coordinator says to a permit request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Go {
    Yes,
    No,
    /// It never answers.
    Silent,
    /// It answers with an older term.
    Stale,
}

#[derive(Debug)]
pub(crate) struct CoordinatorState {
    pub(crate) group: String,
    pub(crate) incarnation: u64,
    /// Place in the log of the group's membership.
    pub(crate) membership: u64,
    /// The operator's act that comes with the welcome.
    pub(crate) recovery_act: Option<v1::Document>,
    pub(crate) revoked: Vec<String>,
    /// Asks what the ledger holds here, before the welcome.
    pub(crate) prove: Option<u64>,
    pub(crate) proofs: Vec<v1::LedgerProof>,
    /// The readmission that comes with the welcome.
    pub(crate) readmit: Option<v1::Document>,
    pub(crate) term: u64,
    pub(crate) leads: bool,
    pub(crate) leader_address: String,
    pub(crate) ping_after_ms: u32,
    pub(crate) come_back_within_ms: u32,
    pub(crate) go: Go,
    /// What comes with the answer to a permit.
    pub(crate) reasons: Option<v1::Document>,
    pub(crate) committed: u64,
    pub(crate) reports: BTreeMap<u64, Report>,
    /// Durable reports as they came, repeats included.
    pub(crate) arrivals: Vec<u64>,
    pub(crate) passing: Vec<Report>,
    pub(crate) hellos: Vec<v1::Hello>,
    pub(crate) outbox: Vec<v1::Order>,
    pub(crate) answers: BTreeMap<u64, Vec<v1::OrderResponse>>,
    pub(crate) promises: Vec<v1::PromiseResponse>,
    pub(crate) gos: Vec<v1::PermitRequest>,
    pub(crate) host_facts: Vec<HostFacts>,
    /// What the next welcome says; with 0 the host agent keeps its own.
    pub(crate) look_interval_ms: u32,
    pub(crate) cluster_facts: Vec<ClusterFacts>,
    pub(crate) canary: Vec<v1::CanaryReport>,
    pub(crate) pings: Vec<u64>,
    pub(crate) refusals: Vec<v1::Refusal>,
    pub(crate) shelf: Shelf,
    ca: PathBuf,
    next_order: u64,
    to: Option<mpsc::Sender<Result<v1::ToHost, Status>>>,
}

pub(super) type Shared = Arc<(Mutex<CoordinatorState>, watch::Sender<u64>)>;

pub(crate) struct Coordinator {
    shared: Shared,
    files: grayfin_proto::tls::certificate_files::TlsFiles,
    address: std::net::SocketAddr,
    server: Option<tokio::task::JoinHandle<()>>,
}

pub(super) fn lock(shared: &Shared) -> MutexGuard<'_, CoordinatorState> {
    shared.0.lock().unwrap()
}

impl Coordinator {
    pub(crate) async fn start(site: &AgentDir) -> Self {
        let world = CoordinatorState {
            group: "group".to_owned(),
            incarnation: 1,
            membership: 0,
            recovery_act: None,
            revoked: Vec::new(),
            term: 1,
            leads: true,
            leader_address: String::new(),
            go: Go::Yes,
            reasons: None,
            committed: 0,
            prove: None,
            proofs: Vec::new(),
            readmit: None,
            reports: BTreeMap::new(),
            arrivals: Vec::new(),
            passing: Vec::new(),
            ping_after_ms: 0,
            come_back_within_ms: 0,
            hellos: Vec::new(),
            outbox: Vec::new(),
            answers: BTreeMap::new(),
            promises: Vec::new(),
            gos: Vec::new(),
            host_facts: Vec::new(),
            look_interval_ms: 0,
            cluster_facts: Vec::new(),
            canary: Vec::new(),
            pings: Vec::new(),
            refusals: Vec::new(),
            shelf: Shelf::default(),
            ca: site.path().join("pki"),
            next_order: 1,
            to: None,
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut coordinator = Self {
            shared: Arc::new((Mutex::new(world), watch::Sender::new(0))),
            files: site.files("coordinator"),
            address: listener.local_addr().unwrap(),
            server: None,
        };
        coordinator.listen(listener);
        coordinator
    }

    pub(crate) fn address(&self) -> String {
        self.address.to_string()
    }

    fn listen(&mut self, listener: TcpListener) {
        let incoming = self.files.server().unwrap().incoming(listener);
        let service = HostAgentLinkServer::new(Service(Arc::clone(&self.shared)))
            .max_decoding_message_size(grayfin_proto::MESSAGE_MAX);
        let packages = PackagesServer::new(package_store::Service(Arc::clone(&self.shared)));
        let admission = AdmissionServer::new(Service(Arc::clone(&self.shared)));
        self.server = Some(tokio::spawn(async move {
            tonic::transport::Server::builder()
                .add_service(service)
                .add_service(packages)
                .add_service(admission)
                .serve_with_incoming(incoming)
                .await
                .unwrap();
        }));
    }

    /// Dies; what it knows durably stays.
    pub(crate) async fn stop(&mut self) {
        if let Some(server) = self.server.take() {
            server.abort();
            drop(server.await);
        }
        lock(&self.shared).to = None;
        self.changed();
    }

    /// Comes back at the same address, with a newer term.
    pub(crate) async fn restart(&mut self) {
        lock(&self.shared).term += 1;
        let deadline = tokio::time::Instant::now() + PATIENCE;
        let listener = loop {
            match TcpListener::bind(self.address).await {
                Ok(listener) => break listener,
                Err(e) => assert!(tokio::time::Instant::now() < deadline, "{e}"),
            }
            tokio::task::yield_now().await;
        };
        self.listen(listener);
    }

    /// Ends the session but not the server.
    pub(crate) fn cut(&self) {
        lock(&self.shared).to = None;
        self.changed();
    }

    /// Another host agent opens a session as this host: the one that is there ends, as a coordinator ends it.
    pub(crate) fn displace(&self) {
        if let Some(to) = lock(&self.shared).to.take() {
            let why = "the host agent has opened another session";
            to.try_send(Err(Status::aborted(why))).unwrap();
        }
        self.changed();
    }

    /// Ends the session and waits until the host agent has said hello again.
    pub(crate) async fn cut_until_hello(&self) {
        let sessions = self.world(|world| world.hellos.len());
        self.cut();
        self.until("hello again", |w| (w.hellos.len() > sessions).then_some(())).await;
    }

    /// Waits for the hello that says that a readmission was taken in.
    pub(crate) async fn readmitted(&self, act: &str) -> v1::Hello {
        let taken_in = |world: &mut CoordinatorState| {
            world.hellos.iter().find(|h| h.readmitted == act).cloned()
        };
        self.until("readmitted", taken_in).await
    }

    pub(crate) fn world<T>(&self, act: impl FnOnce(&mut CoordinatorState) -> T) -> T {
        act(&mut lock(&self.shared))
    }

    pub(crate) fn changed(&self) {
        self.shared.1.send_modify(|n| *n += 1);
    }

    fn say(&self, message: to_host::Message) {
        if let Some(to) = &lock(&self.shared).to {
            // A session that just died: what counts is in the outbox.
            drop(to.try_send(Ok(v1::ToHost { message: Some(message) })));
        }
    }

    /// Sends a message without content, which is what one of an unknown kind is when it is read.
    pub(crate) fn send_nothing(&self) {
        if let Some(to) = &lock(&self.shared).to {
            to.try_send(Ok(v1::ToHost { message: None })).unwrap();
        }
    }

    /// Puts an order into the outbox and sends it.
    pub(crate) fn order<T: serde::Serialize>(
        &self,
        kind: v1::OrderKind,
        token: u64,
        document: Option<&T>,
    ) -> u64 {
        self.order_as_written(kind.into(), token, document.map(documents::to_document))
    }

    /// The same with a document, and perhaps a kind, of another build.
    pub(crate) fn order_as_written(
        &self,
        kind: i32,
        token: u64,
        document: Option<v1::Document>,
    ) -> u64 {
        let order = self.world(|world| {
            let order = v1::Order {
                authority: Some(world.authority()),
                cluster: CLUSTER.to_owned(),
                number: world.next_order,
                token,
                kind,
                rollout: "r1".to_owned(),
                document,
            };
            world.next_order += 1;
            world.outbox.push(order.clone());
            order
        });
        self.say(to_host::Message::Order(order.clone()));
        order.number
    }

    /// Sends any message as it is.
    pub(crate) fn send(&self, message: to_host::Message) {
        self.say(message);
    }

    pub(crate) fn promise(&self, token: u64) {
        let authority = self.world(|world| world.authority());
        self.say(to_host::Message::Promise(v1::PromiseRequest {
            authority: Some(authority),
            cluster: CLUSTER.to_owned(),
            token,
            held: String::new(),
        }));
    }

    /// Waits until `seen` finds what it looks for.
    pub(crate) async fn until<T>(
        &self,
        what: &str,
        mut seen: impl FnMut(&mut CoordinatorState) -> Option<T>,
    ) -> T {
        let waiting = async {
            let mut changes = self.shared.1.subscribe();
            loop {
                if let Some(found) = seen(&mut lock(&self.shared)) {
                    return found;
                }
                changes.changed().await.unwrap();
            }
        };
        match tokio::time::timeout(PATIENCE, waiting).await {
            Ok(found) => found,
            Err(_) => panic!("not seen in time: {what}\n{:#?}", lock(&self.shared).summary()),
        }
    }

    pub(crate) async fn answer(&self, number: u64) -> v1::OrderResponse {
        self.until(&format!("answer to order {number}"), |world| {
            world.answers.get(&number).and_then(|answers| answers.first().cloned())
        })
        .await
    }

    /// Waits for the newest state of a token to be one that ends.
    pub(crate) async fn ended(&self, token: u64) -> SequenceState {
        self.until(&format!("end of token {token}"), |world| world.ended(token)).await
    }
}

impl Drop for Coordinator {
    fn drop(&mut self) {
        if let Some(server) = &self.server {
            server.abort();
        }
    }
}

impl CoordinatorState {
    pub(crate) fn authority(&self) -> v1::Authority {
        v1::Authority { group: self.group.clone(), incarnation: self.incarnation, term: self.term }
    }

    pub(crate) fn connected(&self) -> bool {
        self.to.as_ref().is_some_and(|to| !to.is_closed())
    }

    /// The newest state reported for a token.
    pub(crate) fn state(&self, token: u64) -> Option<SequenceState> {
        self.reports.values().rev().filter(|report| report.token.0 == token).find_map(|report| {
            match &report.kind {
                ReportKind::State { state } => Some(state.clone()),
                _ => None,
            }
        })
    }

    pub(crate) fn ended(&self, token: u64) -> Option<SequenceState> {
        self.state(token).filter(|state| !matches!(state, SequenceState::Running { .. }))
    }

    /// Whether the newest staging finished (true) or failed.
    pub(crate) fn staged(&self) -> Option<bool> {
        self.reports.values().rev().find(|report| report.token.0 == 0).and_then(|report| {
            match &report.kind {
                ReportKind::Finished { .. } => Some(true),
                ReportKind::Failed { .. } => Some(false),
                _ => None,
            }
        })
    }

    fn summary(&self) -> Vec<String> {
        let reports =
            self.reports.values().map(|r| format!("{} {:?} {}", r.position, r.kind, r.step));
        let answers = self.answers.values().flatten().map(|a| format!("{a:?}"));
        reports.chain(answers).collect()
    }

    fn welcome(&self) -> v1::Welcome {
        v1::Welcome {
            authority: Some(self.authority()),
            coordinator: 1,
            leads: self.leads,
            leader_address: self.leader_address.clone(),
            coordinators: Vec::new(),
            committed_position: self.committed,
            look_interval_ms: self.look_interval_ms,
            membership: self.membership,
            recovery_act: self.recovery_act.clone(),
            stale_ledger: String::new(),
            readmit: self.readmit.clone(),
            revoked: self.revoked.clone(),
            come_back_within_ms: self.come_back_within_ms,
            ping_after_ms: self.ping_after_ms,
        }
    }
}

struct Service(Shared);

impl Service {
    /// `newest` is the look of this session that began last, for each cluster.
    fn take(
        &self,
        message: v1::FromHost,
        newest: &mut BTreeMap<String, HostFacts>,
    ) -> Option<to_host::Message> {
        let mut world = lock(&self.0);
        let answer = match message.message.unwrap() {
            from_host::Message::Hello(_) => panic!("a second hello"),
            from_host::Message::Proof(proof) => {
                world.proofs.push(proof);
                None
            }
            from_host::Message::HostFacts(facts) => {
                let facts: HostFacts = documents::read("facts", Some(&facts)).unwrap();
                if newest
                    .get(facts.cluster.as_str())
                    .is_none_or(|it| it.probe_seq <= facts.probe_seq)
                {
                    newest.insert(facts.cluster.to_string(), facts.clone());
                }
                world.host_facts.push(facts);
                None
            }
            from_host::Message::HostFactsDelta(again) => {
                let facts = newest.get_mut(&again.cluster).unwrap();
                assert_eq!(facts.probe_seq, again.same_as);
                again.apply_to(facts);
                world.host_facts.push(facts.clone());
                None
            }
            from_host::Message::ClusterFacts(facts) => {
                world.cluster_facts.push(documents::read("facts", Some(&facts)).unwrap());
                None
            }
            from_host::Message::Promise(answer) => {
                world.promises.push(answer);
                None
            }
            from_host::Message::Order(answer) => {
                world.outbox.retain(|order| order.number != answer.number);
                world.answers.entry(answer.number).or_default().push(answer);
                None
            }
            from_host::Message::Report(report) => {
                let report: Report = documents::read("report", Some(&report)).unwrap();
                let position = report.position;
                if position == 0 {
                    world.passing.push(report);
                    None
                } else {
                    world.arrivals.push(position);
                    if let Some(known) = world.reports.get(&position) {
                        assert_eq!(known, &report, "a repeat says the same");
                    }
                    world.reports.insert(position, report);
                    world.committed = world.committed.max(position);
                    Some(to_host::Message::Committed(v1::ReportsCommitted { position }))
                }
            }
            from_host::Message::Go(asked) => {
                world.gos.push(asked.clone());
                let mut authority = world.authority();
                if world.go == Go::Stale {
                    authority.term -= 1;
                }
                (world.go != Go::Silent).then(|| {
                    to_host::Message::Go(v1::PermitResponse {
                        authority: Some(authority),
                        cluster: asked.cluster,
                        token: asked.token,
                        request: asked.request,
                        allowed: world.go != Go::No,
                        reasons: world.reasons.clone(),
                    })
                })
            }
            from_host::Message::Canary(report) => {
                world.canary.push(report);
                None
            }
            from_host::Message::Ping(ping) => {
                world.pings.push(ping.nonce);
                None
            }
            from_host::Message::Refusal(refusal) => {
                world.refusals.push(refusal);
                // What a coordinator does then.
                world.to = None;
                None
            }
        };
        drop(world);
        self.0.1.send_modify(|n| *n += 1);
        answer
    }
}

type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl HostAgentLink for Service {
    type SessionStream = Answers<v1::ToHost>;

    async fn renew_certificate(
        &self,
        request: Request<v1::Empty>,
    ) -> Result<Response<v1::Certificate>, Status> {
        let certificates = request.peer_certs().unwrap();
        let ca = lock(&self.0).ca.clone();
        let pem = grayfin_proto::tls::certificates::renew(
            &ca,
            &certificates[0],
            grayfin_proto::tls::certificates::YEAR,
        );
        Ok(Response::new(v1::Certificate { pem: pem.unwrap() }))
    }

    async fn calendars(
        &self,
        _: Request<v1::Document>,
    ) -> Result<Response<v1::CalendarsWanted>, Status> {
        Ok(Response::new(v1::CalendarsWanted::default()))
    }

    async fn session(
        &self,
        request: Request<Streaming<v1::FromHost>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        grayfin_proto::tls::certificates::peer_identity(&request).unwrap();
        let mut from = request.into_inner();
        let first = from.message().await?.and_then(|message| message.message);
        let Some(from_host::Message::Hello(hello)) = first else {
            return Err(Status::invalid_argument("no hello"));
        };
        let (to, outgoing) = mpsc::channel(1024);
        {
            let mut world = lock(&self.0);
            world.hellos.push(hello);
            if let Some(position) = world.prove {
                let prove = to_host::Message::Prove(v1::ProveLedger { position });
                to.try_send(Ok(v1::ToHost { message: Some(prove) })).unwrap();
            }
            let welcome = to_host::Message::Welcome(world.welcome());
            to.try_send(Ok(v1::ToHost { message: Some(welcome) })).unwrap();
            if world.leads {
                for order in &world.outbox {
                    let mut order = order.clone();
                    order.authority = Some(world.authority());
                    let message = Some(to_host::Message::Order(order));
                    to.try_send(Ok(v1::ToHost { message })).unwrap();
                }
                world.to = Some(to.clone());
            }
        }
        self.0.1.send_modify(|n| *n += 1);
        let service = Self(Arc::clone(&self.0));
        let to = to.downgrade();
        tokio::spawn(async move {
            let mut newest = BTreeMap::new();
            while let Ok(Some(message)) = from.message().await {
                if let (Some(answer), Some(to)) = (service.take(message, &mut newest), to.upgrade())
                {
                    drop(to.send(Ok(v1::ToHost { message: Some(answer) })).await);
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(outgoing))))
    }
}

/// It only greets.
#[tonic::async_trait]
impl Admission for Service {
    async fn greet(&self, _: Request<v1::Empty>) -> Result<Response<v1::Greeting>, Status> {
        let version = grayfin_proto::wire::VERSION.to_owned();
        Ok(Response::new(v1::Greeting { version, ..v1::Greeting::default() }))
    }

    async fn create_token(
        &self,
        _: Request<v1::TokenRequest>,
    ) -> Result<Response<v1::TokenResponse>, Status> {
        Err(Status::unimplemented("create_token"))
    }

    async fn list_tokens(&self, _: Request<v1::Empty>) -> Result<Response<v1::Document>, Status> {
        Err(Status::unimplemented("list_tokens"))
    }

    async fn revoke_token(
        &self,
        _: Request<v1::TokenName>,
    ) -> Result<Response<v1::ControlResponse>, Status> {
        Err(Status::unimplemented("revoke_token"))
    }

    async fn remove_host(
        &self,
        _: Request<v1::HostName>,
    ) -> Result<Response<v1::ControlResponse>, Status> {
        Err(Status::unimplemented("remove_host"))
    }

    async fn leave(&self, _: Request<v1::Empty>) -> Result<Response<v1::ControlResponse>, Status> {
        Err(Status::unimplemented("leave"))
    }
}
