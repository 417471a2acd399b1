//! The host agents' long-lived streams: their sessions, and the messages in both directions.

mod messages;

use std::{pin::pin, sync::Arc, time::Duration};

use grayfin_coordinator_core::{
    Cmd, State, state::commands::CanaryReported, view::AgentConnection,
};
use grayfin_proto::{
    net::dial,
    tls::certificates::{self, Identity},
    v1::{
        self, CalendarsWanted, Certificate, Document, Empty, FromHost, Hello, ToHost, Welcome,
        from_host, host_agent_link_server::HostAgentLink, to_host,
    },
    wire::documents,
};
use grayfin_types::{
    Code, HostId,
    cluster::ClusterFacts,
    host_sequence::{Report, ReportKind},
    lost_state::{LedgerMark, Readmit},
    text::millis,
};
use tokio::{
    sync::{OwnedSemaphorePermit, mpsc},
    task::JoinHandle,
};
use tokio_stream::{StreamExt, wrappers::ReceiverStream};
use tonic::{Request, Response, Status, Streaming, codegen::BoxStream};

use self::messages::{AgentUpdate, CertHolder, Error, Peer};
use crate::{
    auth::{self, slot_of},
    context::{
        CoordinatorContext,
        host_agents::{Outgoing, ping_after, reconnect_window, to_host},
    },
    raft::monotonic_ms,
    windows,
};

/// The capacity of one host agent's outgoing queue. Orders and promise requests are few, and probes
/// are requested three times a second at most: an agent that is this far behind is not reading.
const QUEUE: usize = 256;

/// The `HostAgentLink` service of this coordinator.
#[derive(Debug, Clone)]
pub struct HostAgentLinkService {
    ctx: Arc<CoordinatorContext>,
}

impl HostAgentLinkService {
    /// Serves host agents.
    pub const fn new(ctx: Arc<CoordinatorContext>) -> Self {
        Self { ctx }
    }
}

#[tonic::async_trait]
impl HostAgentLink for HostAgentLinkService {
    type SessionStream = BoxStream<ToHost>;

    async fn session(
        &self,
        request: Request<Streaming<FromHost>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let (host, generation) = auth::require_host_agent(&request)?;
        let holder =
            CertHolder { host, generation, clusters: certificates::peer_clusters(&request) };
        let (out, stream) = mpsc::channel(QUEUE);
        let ctx = Arc::clone(&self.ctx);
        let slot = slot_of(&request);
        tokio::spawn(async move {
            run_session(ctx, holder, request.into_inner(), out).await;
            drop(slot);
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(stream).map(|next| next.map(|it| *it)))))
    }

    async fn renew_certificate(
        &self,
        request: Request<Empty>,
    ) -> Result<Response<Certificate>, Status> {
        let state = self.ctx.store.state();
        let (host, generation) = auth::require_current_agent(&request, &state)?;
        let refusal =
            |why: &str| Status::failed_precondition(format!("{}: {why}", Code::CertificateEnds));
        let Some(ca) = self.ctx.config.issuer_dir.clone() else {
            return Err(refusal(
                "this coordinator renews no certificates (`issuer_dir`): issue a new one with \
                 `grayfin pki issue`",
            ));
        };
        if state.hosts.get(&host).is_none_or(|registration| registration.generation != generation) {
            return Err(refusal("only the certificate of an enrolled host is renewed"));
        }

        let certificates = request.peer_certs().unwrap_or_default();
        let current_der = certificates.first().map(|der| der.to_vec()).unwrap_or_default();
        let joined = tokio::task::spawn_blocking(move || {
            certificates::renew(&ca, &current_der, certificates::YEAR)
        })
        .await;
        let result = joined.map_err(|e| Status::internal(format!("GF9999: {e}")))?;
        let pem = result.map_err(|e| {
            tracing::error!(%host, error = %e, "a certificate could not be renewed");
            refusal("the coordinator cannot issue certificates: its log says why")
        })?;

        tracing::info!(%host, "its certificate was renewed");
        Ok(Response::new(Certificate { pem }))
    }

    async fn calendars(
        &self,
        request: Request<Document>,
    ) -> Result<Response<CalendarsWanted>, Status> {
        let (host, _) = auth::require_current_agent(&request, &self.ctx.store.state())?;
        windows::handle_calendars(&self.ctx, &host, request.get_ref()).await.map(Response::new)
    }
}

/// The timeout for the hello, which is sent immediately.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// A new leader first confirms and records its leadership.
const LEADER_READY_TIMEOUT: Duration = Duration::from_secs(5);

/// A host agent sends facts or a ping at every probe interval, which is a minute at most.
const IDLE_TIMEOUT: Duration = Duration::from_mins(3);

/// The capacity of the commit queue. When it is full, backpressure stops reading from the host
/// agent.
const COMMIT_QUEUE: usize = 256;

/// Larger facts are parsed on a blocking thread: those of a large cluster have megabytes.
const SMALL_FACTS: usize = 256 << 10;

/// The timeout for telling a host agent why its session ends.
const FINAL_STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs a session to its end.
async fn run_session(
    ctx: Arc<CoordinatorContext>,
    holder: CertHolder,
    mut incoming: Streaming<FromHost>,
    out: Outgoing,
) {
    let host = holder.host.clone();
    let who = Identity::HostAgent { host: host.clone(), generation: holder.generation };
    let status = match Box::pin(accept_session(&ctx, holder, &mut incoming, &out)).await {
        Ok(Some(session)) => session.serve(&mut incoming).await,
        Ok(None) => return,
        Err(status) => {
            ctx.refusals.record_status(&host, &status);
            status
        }
    };

    let code = status.code();
    let reason = status.message();
    if auth::is_refusal(&status) {
        let route = "/grayfin.v1.HostAgentLink/Session";
        tracing::warn!(route, %who, ?code, why = reason, "call refused");
    } else {
        tracing::info!(%host, ?code, reason, "host agent's session ended");
    }
    // The other end may already be gone, which is a normal way for a session to end.
    drop(tokio::time::timeout(FINAL_STATUS_TIMEOUT, out.send(Err(status))).await);
}

/// Performs the handshake: hello, registration, welcome. Returns `None` if the host agent was
/// redirected to the leader.
async fn accept_session(
    ctx: &Arc<CoordinatorContext>,
    holder: CertHolder,
    incoming: &mut Streaming<FromHost>,
    out: &Outgoing,
) -> Result<Option<AgentSession>, Status> {
    let first = tokio::time::timeout(HANDSHAKE_TIMEOUT, incoming.message())
        .await
        .map_err(|_| Status::deadline_exceeded("the host agent sent nothing in time"))??;
    let Some(from_host::Message::Hello(hello)) = first.and_then(|m| m.message) else {
        return Err(Status::invalid_argument("GF0703: a session begins with a hello"));
    };

    messages::reject_other_release(ctx, &holder.host, &hello)?;
    let names_clusters = !holder.clusters.is_empty();
    let peer = Peer::handshake(holder, &hello).map_err(|e| e.to_status())?;
    if !wait_until_driving(ctx).await {
        send(out, build_welcome(ctx, None)).await?;
        return Ok(None);
    }

    messages::reject_forged_tokens(ctx, &hello)?;
    messages::reject_forged_hosts(&ctx.store.state(), &hello)?;
    if !names_clusters {
        messages::reject_other_cluster(ctx, &peer)?;
    }

    let slot = reserve_slot(ctx, &peer.host)?;
    let proof = request_ledger_proof(ctx, &peer, &hello, incoming, out).await?;
    let register = peer.build_registration(&hello, proof).map_err(|e| e.to_status())?;
    messages::reject_duplicate_host(ctx, &register)?;

    let registered = commit_registration(ctx, &peer, Cmd::Register(register)).await?;
    open_session(ctx, peer, &hello, &registered, out, slot).await.map(Some)
}

/// Proposes the registration, and turns every answer but success into the session's final status.
async fn commit_registration(
    ctx: &CoordinatorContext,
    peer: &Peer,
    register: Cmd,
) -> Result<Registered, Status> {
    match ctx.store.propose(register).await {
        Ok(grayfin_coordinator_core::Response::Registered {
            stale_ledger,
            committed_position,
            readmit,
        }) => {
            if let Some(why) = &stale_ledger {
                tracing::warn!(host = %peer.host, %why, "the host agent is read-only");
            }
            Ok(Registered { stale_ledger, committed_position, readmit })
        }
        Ok(grayfin_coordinator_core::Response::Ignored { why }) => Err(Status::unavailable(why)),
        Ok(grayfin_coordinator_core::Response::Refused { code, why }) => {
            Err(auth::status_with(code, tonic::Code::PermissionDenied, &why))
        }
        Ok(other) => Err(Status::internal(format!("GF9999: an enrolment was answered {other:?}"))),
        Err(refusal) => Err(auth::refusal_status(&refusal)),
    }
}

/// Acquires a session slot. A reconnecting host agent needs none, nor does one whose host is part
/// of a rollout in progress.
fn reserve_slot(
    ctx: &CoordinatorContext,
    host: &HostId,
) -> Result<Option<OwnedSemaphorePermit>, Status> {
    let slot = ctx.agent_sessions.acquire_slot();
    if slot.is_some()
        || ctx.agent_sessions.is_connected(host)
        || is_needed(&ctx.store.state(), host)
    {
        return Ok(slot);
    }
    let why = format!(
        "this coordinator serves {} host agents and has no capacity for `{host}`: raise \
         `host_agents_max` in its configuration",
        ctx.config.host_agents_max
    );
    Err(auth::status_with(Code::TooManyHosts, tonic::Code::ResourceExhausted, &why))
}

fn is_needed(state: &State, host: &HostId) -> bool {
    state.unfinished_rollouts().any(|rollout| rollout.host(host).is_some())
        || state.broken.iter().any(|broken| &broken.host == host)
}

/// The response to a registration.
struct Registered {
    stale_ledger: Option<String>,
    committed_position: u64,
    readmit: Option<Readmit>,
}

/// Requests the running hash of the host agent's ledger at its last known position (S8). `None` if
/// no position is known, or if the host agent predates the running hash.
async fn request_ledger_proof(
    ctx: &CoordinatorContext,
    peer: &Peer,
    hello: &Hello,
    incoming: &mut Streaming<FromHost>,
    out: &Outgoing,
) -> Result<Option<LedgerMark>, Status> {
    let mark = ctx.store.state().hosts.get(&peer.host).and_then(|e| e.ledger_head.clone());
    let Some(mark) = mark else { return Ok(None) };
    if hello.ledger_chain.is_empty() {
        return Ok(None);
    }

    let position = mark.position;
    send(out, to_host(to_host::Message::Prove(v1::ProveLedger { position }))).await?;
    let response = tokio::time::timeout(HANDSHAKE_TIMEOUT, incoming.message())
        .await
        .map_err(|_| Status::deadline_exceeded("no proof of the ledger came"))??;
    if let Some(from_host::Message::Proof(proof)) = response.and_then(|m| m.message)
        && proof.position == position
    {
        return Ok(Some(LedgerMark { position, chain: messages::sanitize_hash(&proof.chain) }));
    }
    Err(Status::invalid_argument("GF0703: the proof of the ledger was awaited"))
}

/// Waits until this coordinator drives, or is not the leader. Returns whether it drives.
async fn wait_until_driving(ctx: &CoordinatorContext) -> bool {
    let mut driving = ctx.driving.subscribe();
    // `CoordinatorContext::is_driving` would take the same read lock again, which deadlocks if a
    // writer comes in between.
    let settled = driving.wait_for(|term| {
        let leadership = ctx.leadership();
        !leadership.leads || *term == Some(leadership.term)
    });
    drop(tokio::time::timeout(LEADER_READY_TIMEOUT, settled).await);
    ctx.is_driving()
}

/// Builds the welcome; without a registration, it redirects to the leader.
fn build_welcome(ctx: &CoordinatorContext, registered: Option<&Registered>) -> Box<ToHost> {
    let leads = registered.is_some();
    let leader = ctx.leadership().leader.map(|(_, address)| address);
    let hosts = ctx.store.state().hosts.len();
    let to_ms = |time| u32::try_from(millis(time)).unwrap_or(u32::MAX);

    to_host(to_host::Message::Welcome(Welcome {
        authority: Some(ctx.authority()),
        coordinator: ctx.store.id(),
        leads,
        leader_address: leader.filter(|_| !leads).unwrap_or_default(),
        coordinators: ctx.store.members().into_iter().map(|m| m.address).collect(),
        committed_position: registered.map_or(0, |e| e.committed_position),
        look_interval_ms: to_ms(ctx.config.look_interval),
        membership: ctx.store.membership_index(),
        recovery_act: ctx
            .store
            .state()
            .coordinators
            .recovery_act
            .as_ref()
            .map(documents::to_document),
        stale_ledger: registered.and_then(|e| e.stale_ledger.clone()).unwrap_or_default(),
        readmit: registered.and_then(|e| e.readmit.as_ref()).map(documents::to_document),
        revoked: ctx.store.state().coordinators.revoked.iter().cloned().collect(),
        come_back_within_ms: to_ms(reconnect_window(hosts)),
        ping_after_ms: to_ms(ping_after(hosts)),
    }))
}

async fn open_session(
    ctx: &Arc<CoordinatorContext>,
    peer: Peer,
    hello: &Hello,
    registered: &Registered,
    out: &Outgoing,
    slot: Option<OwnedSemaphorePermit>,
) -> Result<AgentSession, Status> {
    let committed_position = registered.committed_position;
    let connection = peer.build_connection(hello, monotonic_ms()).map_err(|e| e.to_status())?;
    // Sent before the session is registered, so that no message can precede it.
    send(out, build_welcome(ctx, Some(registered))).await?;

    let session_entry = ctx.agent_sessions.register(
        &peer.host,
        out.clone(),
        registered.stale_ledger.is_none(),
        slot,
    );
    if !ctx.is_driving() {
        // All sessions were ended when leadership was lost. Nothing would end this one, and the
        // next leader would wait for the host.
        ctx.agent_sessions.remove(&peer.host, session_entry.serial);
        return Err(ctx.redirect_to_leader());
    }

    // A host agent that knows more than this state keeps its evidence. It is needed again if the
    // same copy is put back once more.
    let state = ctx.store.state();
    if !peer.clusters.iter().any(|cluster| state.is_rewound(cluster)) {
        ctx.agent_sessions.subscribe_to_history(&peer.host, session_entry.serial);
    }

    let connection = AgentConnection { session: session_entry.serial, ..connection };
    ctx.view.update(|view| view.on_connected(&peer.host, connection));
    // This agent's promises may show that other ledgers are stale; and theirs may have just shown
    // that its own is.
    let promised_hosts =
        hello.promised_for.iter().filter_map(|promise| HostId::new(promise.host.clone()).ok());
    ctx.agent_sessions.disconnect_stale(&state, promised_hosts.chain([peer.host.clone()]));

    tracing::info!(
        host = %peer.host,
        version = hello.agent_version,
        committed_position,
        "host agent connected"
    );
    Ok(AgentSession {
        ctx: Arc::clone(ctx),
        peer,
        serial: session_entry.serial,
        ended: session_entry.ended,
        out: out.clone(),
        last_ping: None,
    })
}

async fn send(out: &Outgoing, message: Box<ToHost>) -> Result<(), Status> {
    out.send(Ok(message)).await.map_err(|_| Status::cancelled("the host agent is gone"))
}

/// The coordinator's end of one host agent's gRPC stream.
struct AgentSession {
    ctx: Arc<CoordinatorContext>,
    peer: Peer,
    serial: u64,
    ended: tokio::sync::oneshot::Receiver<Status>,
    out: Outgoing,
    last_ping: Option<u64>,
}

/// The task that commits a host agent's durable messages. Most agents only ever probe, so it starts
/// with the first item. It outlives the session until everything received is committed.
struct Committer {
    updates: mpsc::Sender<AgentUpdate>,
    task: JoinHandle<Status>,
}

impl Committer {
    fn start(session: &AgentSession) -> Self {
        let (updates, queue) = mpsc::channel(COMMIT_QUEUE);
        let ctx = Arc::clone(&session.ctx);
        let peer = session.peer.clone();
        Self {
            updates,
            task: tokio::spawn(messages::commit_in_order(ctx, peer, queue, session.out.clone())),
        }
    }

    /// Waits until the task fails, and returns the reason.
    async fn wait_for_failure(this: &mut Option<Self>) -> Status {
        match this {
            Some(committer) => {
                let result = (&mut committer.task).await;
                result.unwrap_or_else(|e| Status::internal(format!("GF9999: {e}")))
            }
            None => std::future::pending().await,
        }
    }
}

impl AgentSession {
    async fn serve(mut self, incoming: &mut Streaming<FromHost>) -> Status {
        let mut committer: Option<Committer> = None;
        // Created once: with thousands of sessions, re-registering these futures for each message
        // is costly.
        let ctx = Arc::clone(&self.ctx);
        let mut stopped = pin!(ctx.stopped());
        let mut idle_timeout = pin!(tokio::time::sleep(IDLE_TIMEOUT));

        let status = loop {
            let message = tokio::select! {
                ended = &mut self.ended => {
                    break ended.unwrap_or_else(|_| Status::aborted("the session was removed"));
                }
                failed = Committer::wait_for_failure(&mut committer) => break failed,
                () = &mut stopped => break Status::unavailable("the coordinator stops"),
                () = &mut idle_timeout => break Status::deadline_exceeded("the host agent was silent for too long"),
                message = incoming.message() => message,
            };
            match message {
                Err(status) => break status,
                Ok(None) => break Status::cancelled("the host agent closed its session"),
                Ok(Some(FromHost { message: Some(message) })) => {
                    if let Err(status) = self.handle_message(message, &mut committer).await {
                        break status;
                    }
                }
                // A newer host agent's message that this build does not know.
                Ok(Some(FromHost { message: None })) => {}
            }
            idle_timeout.as_mut().reset(tokio::time::Instant::now() + IDLE_TIMEOUT);
        };

        self.ctx.agent_sessions.remove(&self.peer.host, self.serial);
        let host = &self.peer.host;
        let session = self.serial;
        self.ctx.view.update(|view| view.on_disconnected(host, session, monotonic_ms()));
        status
    }

    async fn handle_message(
        &mut self,
        message: from_host::Message,
        committer: &mut Option<Committer>,
    ) -> Result<(), Status> {
        if let from_host::Message::Ping(ping) = message {
            return self.echo_ping(&ping);
        }
        if let from_host::Message::Refusal(refusal) = message {
            self.ctx.record_agent_refusal(&self.peer.host, &refusal);
            return Err(Status::cancelled("the host agent does not follow this coordinator"));
        }

        let result = if let from_host::Message::ClusterFacts(facts) = message {
            self.handle_cluster_facts(facts).await.map(|()| None)
        } else {
            self.dispatch(message)
        };
        let update = result.map_err(|e| {
            tracing::warn!(host = %self.peer.host, error = %e, "message not accepted");
            e.to_status()
        })?;

        if let Some(update) = update {
            let active = committer.get_or_insert_with(|| Committer::start(self));
            if active.updates.send(update).await.is_err() {
                return Err(Committer::wait_for_failure(committer).await);
            }
        }
        Ok(())
    }

    /// Handles the result of a whole-cluster probe.
    async fn handle_cluster_facts(&self, document: Document) -> Result<(), Error> {
        let facts: ClusterFacts = if document.json.len() <= SMALL_FACTS {
            self.peer.parse_cluster_facts(&document)?
        } else {
            let peer = self.peer.clone();
            let result =
                tokio::task::spawn_blocking(move || peer.parse_cluster_facts(&document)).await;
            result.map_err(|e| Error::Malformed(format!("facts could not be read: {e}")))??
        };

        let ctx = &self.ctx;
        ctx.agent_sessions.record_probe(&facts.seen_from, &facts.cluster, true);
        let state = ctx.store.state();
        ctx.view.update_if_changed(|view| view.ingest_cluster_facts(&state, facts, monotonic_ms()));
        Ok(())
    }

    /// Puts observations into the view and returns what has to be committed.
    fn dispatch(&self, message: from_host::Message) -> Result<Option<AgentUpdate>, Error> {
        let ctx = &self.ctx;
        Ok(match message {
            from_host::Message::HostFacts(facts) => {
                let facts = self.peer.parse_host_facts(&facts)?;
                // A coordinator may share the machine with these nodes.
                dial::avoid_ports(facts.nodes.iter().map(|node| node.spec.port));
                ctx.agent_sessions.record_probe(&facts.host, &facts.cluster, false);
                let state = ctx.store.state();
                ctx.view.update_if_changed(|view| {
                    view.ingest_host_facts(&state, facts, monotonic_ms())
                });
                None
            }
            from_host::Message::HostFactsDelta(reprobe) => {
                self.handle_reprobe(&reprobe)?;
                None
            }
            from_host::Message::Report(report) => {
                self.handle_report(self.peer.parse_report(&report)?)
            }
            from_host::Message::Canary(report) => {
                self.handle_canary_report(self.peer.parse_canary_report(&report)?)
            }
            from_host::Message::Promise(answer) => {
                Some(AgentUpdate::Command(Box::new(self.peer.parse_promise_answer(&answer)?)))
            }
            from_host::Message::Order(answer) => {
                Some(AgentUpdate::Command(Box::new(self.peer.parse_order_answer(&answer)?)))
            }
            from_host::Message::Go(request) => {
                Some(AgentUpdate::Permit(self.peer.parse_permit_request(&request)?))
            }
            from_host::Message::Hello(_) => {
                return Err(Error::Malformed("a second hello in one session".to_owned()));
            }
            from_host::Message::Ping(_)
            | from_host::Message::Proof(_)
            | from_host::Message::ClusterFacts(_)
            | from_host::Message::Refusal(_) => None,
        })
    }

    /// Records a report in the view. Returns it for committing, unless it is mere progress that
    /// the host's ledger does not hold.
    fn handle_report(&self, report: Report) -> Option<AgentUpdate> {
        let ctx = &self.ctx;
        let is_in_ledger = report.position != 0;
        if !is_in_ledger && matches!(report.kind, ReportKind::Progress { .. }) {
            ctx.view.update(|view| view.record_progress(report));
            None
        } else {
            ctx.view.update_silently(|view| {
                view.record_last_report(&report);
                view.record_problem(&report, monotonic_ms());
            });
            Some(AgentUpdate::Command(Box::new(Cmd::Reported { report })))
        }
    }

    /// Records an unsolicited report in the view. Returns the answer to an order for committing.
    fn handle_canary_report(&self, report: CanaryReported) -> Option<AgentUpdate> {
        let ctx = &self.ctx;
        let is_unsolicited = report.order.0 == 0;
        if is_unsolicited {
            let state = ctx.store.state();
            let now = monotonic_ms();
            let CanaryReported { rollout, host, epoch, status, .. } = report;
            ctx.view.update(|view| {
                view.record_canary_report(&state, &rollout, &host, epoch, status, now);
            });
            None
        } else {
            Some(AgentUpdate::Command(Box::new(Cmd::CanaryReported(report))))
        }
    }

    /// Handles a probe result that refers to an earlier probe (`same_as`) instead of repeating its
    /// facts. Fails if the view does not have those facts.
    fn handle_reprobe(&self, reprobe: &v1::HostFactsDelta) -> Result<(), Error> {
        let ctx = &self.ctx;
        let host = &self.peer.host;
        let cluster = self.peer.resolve_cluster(&reprobe.cluster)?;
        ctx.agent_sessions.record_probe(host, &cluster, false);

        let state = ctx.store.state();
        let mut is_known = false;
        ctx.view.update_if_changed(|view| {
            let Some(mut facts) = view.take_facts(host, &cluster, reprobe.same_as) else {
                return false;
            };
            is_known = true;
            reprobe.apply_to(&mut facts);
            view.ingest_host_facts(&state, facts, monotonic_ms())
        });
        if is_known { Ok(()) } else { Err(Error::LookUnknown) }
    }

    fn echo_ping(&mut self, ping: &v1::Ping) -> Result<(), Status> {
        // Once per nonce, so that two ends which both echo do not play ping-pong for ever.
        if self.last_ping.replace(ping.nonce) == Some(ping.nonce) {
            return Ok(());
        }
        let echo = to_host(to_host::Message::Ping(v1::Ping { nonce: ping.nonce }));
        // Blocking on an agent that does not read would keep its session from ending.
        self.out
            .try_send(Ok(echo))
            .map_err(|_| Status::resource_exhausted("the host agent does not read its session"))
    }
}
