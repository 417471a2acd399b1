//! One session: hello, welcome, then messages both ways until it breaks.

use std::{sync::Arc, time::Duration};

use grayfin_agent_core::entries::LeaderEpoch;
use grayfin_proto::{
    MESSAGE_MAX, WIRE,
    net::client::ConnectError,
    tls::{
        certificate_files::{KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT},
        recovery_act,
    },
    v1::{self, from_host, host_agent_link_client::HostAgentLinkClient, to_host},
    wire::{documents, facts_delta::SentFacts},
};
use grayfin_types::{
    Code, HostId, Token,
    lost_state::{Readmit, RecoveryAct, SignedRecoveryAct},
    text::millis,
};
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, MissedTickBehavior, interval, sleep_until, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming, transport::Channel};

use crate::{
    coordinator_client::{
        ActiveSession, CoordinatorClient, Queues,
        ledger_queue::{self, LedgerJob, LedgerJobResult},
        orders,
        probe_scheduler::{ProbeKind, ProbeResult, ProbeScheduler},
    },
    host_sequence::{LedgerTrust, ReadmissionRequest},
    ledger,
    probe::FactSource,
};

/// The timeout for connecting (2 s at most), the handshake, and the coordinator's durable
/// registration.
const WELCOME_TIMEOUT: Duration = Duration::from_secs(8);

/// The send timeout. Backpressure for this long means that the coordinator is not reading.
const SEND_MAX: Duration = Duration::from_secs(10);

/// The time allowed for a coordinator to read that it was refused.
const HEARD_MAX: Duration = Duration::from_secs(1);

/// Caps the ping interval that a coordinator requests: a step waits 30 s for a permit, and another
/// leader has to be found in that time.
const PING_AFTER_MAX: Duration = Duration::from_secs(15);

/// The outgoing queue's capacity. A report is about 300 bytes, facts some 20 KiB.
const OUTGOING_MAX: usize = 64;

/// Reports read from the ledger per batch.
const REPORTS_MAX: usize = 64;

/// Why a session with a coordinator ended. It decides on the backoff and on the next address.
#[derive(Debug)]
pub(super) enum SessionEnd {
    /// Another coordinator is the leader.
    NotLeader {
        /// The leader's address; may be empty.
        leader: String,
    },
    /// The session broke, or was never established.
    Broken {
        /// There was a welcome from a leader.
        worked: bool,
        why: String,
    },
    /// One side refuses the other; waiting does not help.
    Refused {
        /// The reason for the refusal.
        why: String,
    },
    /// The coordinator is at its connection limit.
    Full {
        /// The coordinator's message.
        why: String,
    },
    /// The leader wants a longer ping interval than this connection has.
    RateLimited,
    /// Another host agent has taken this one's place.
    Displaced,
    /// The ledger has failed.
    Ledger(ledger::Error),
}

impl From<ledger::Error> for SessionEnd {
    fn from(error: ledger::Error) -> Self {
        if error.code() == Code::DiskTooSmall {
            // Nothing was written, and somebody may free disk space.
            return Self::Broken {
                worked: false,
                why: grayfin_proto::net::client::error_chain(&error),
            };
        }
        Self::Ledger(error)
    }
}

/// A leader that is not yet recorded in the ledger. It receives facts, but its requests wait.
struct NewLeader {
    address: String,
    welcome: v1::Welcome,
    channel: Channel,
    temporary: Vec<v1::TemporarySettings>,
}

/// The host agent's end of its gRPC stream to the leading coordinator.
pub(super) struct Session<'a, L> {
    link: &'a Arc<CoordinatorClient>,
    probes: &'a Arc<ProbeScheduler<L>>,
    queues: &'a mut Queues,
    /// The coordinator addresses from the welcome.
    pub(super) coordinators: Vec<String>,
    was_welcomed: bool,
    new_leader: Option<NewLeader>,
    stale_ledger: bool,
    /// The readmission that came with the welcome.
    readmission: Option<String>,
    /// Reports up to this ledger position were sent, or are committed.
    reported_position: u64,
    /// The facts of this host that the coordinator already has.
    sent_facts: SentFacts,
    /// The connection has a long keepalive interval, as a large fleet needs.
    has_long_keepalive: bool,
    /// The last ping that was sent from here.
    ping: Option<u64>,
    /// The coordinator's window for reconnecting after the session is lost.
    pub(super) come_back_within: Duration,
}

/// Returns the message that should be the welcome. If the coordinator asks for a proof of the
/// ledger first, sends that.
async fn receive_welcome(
    link: &CoordinatorClient,
    sender: &mpsc::Sender<v1::FromHost>,
    incoming: &mut Streaming<v1::ToHost>,
) -> Result<Option<v1::ToHost>, Status> {
    let first = incoming.message().await?;
    let Some(to_host::Message::Prove(request)) = first.as_ref().and_then(|it| it.message.as_ref())
    else {
        return Ok(first);
    };
    let mark = link.ledger.mark(Some(request.position));
    let proof = v1::LedgerProof { position: mark.position, chain: mark.chain };
    send(sender, from_host::Message::Proof(proof)).await.map_err(Status::unavailable)?;
    incoming.message().await
}

impl<'a, L: FactSource> Session<'a, L> {
    pub(super) fn new(
        link: &'a Arc<CoordinatorClient>,
        probes: &'a Arc<ProbeScheduler<L>>,
        queues: &'a mut Queues,
    ) -> Self {
        Self {
            link,
            probes,
            queues,
            coordinators: Vec::new(),
            was_welcomed: false,
            new_leader: None,
            stale_ledger: false,
            readmission: None,
            reported_position: 0,
            sent_facts: SentFacts::default(),
            has_long_keepalive: false,
            ping: None,
            come_back_within: Duration::ZERO,
        }
    }

    pub(super) async fn run(&mut self, address: &str) -> SessionEnd {
        match self.connect_and_serve(address).await {
            Ok(never) => match never {},
            Err(session_end) => session_end,
        }
    }

    fn broken(&self, why: impl ToString) -> SessionEnd {
        SessionEnd::Broken { worked: self.was_welcomed, why: why.to_string() }
    }

    /// Classifies the status that ended an established session.
    fn classify_stream_error(&self, status: &Status) -> SessionEnd {
        let is_displaced = status.code() == tonic::Code::Aborted;
        if is_displaced { SessionEnd::Displaced } else { self.broken(status.message()) }
    }

    /// Classifies the status that prevented a session.
    fn classify_connect_error(&self, status: &Status) -> SessionEnd {
        let refusals = [tonic::Code::PermissionDenied, tonic::Code::Unauthenticated];
        let why = status.message().to_owned();
        match ConnectError::find_in_chain(status) {
            Some(error) if error.is_refusal() => SessionEnd::Refused { why: error.to_string() },
            Some(error) => self.broken(error),
            None if refusals.contains(&status.code()) => SessionEnd::Refused { why },
            None if status.code() == tonic::Code::ResourceExhausted => SessionEnd::Full { why },
            None => self.broken(why),
        }
    }

    /// Connects to a coordinator and, if it leads, serves it. Returns only why the session ended.
    async fn connect_and_serve(
        &mut self,
        address: &str,
    ) -> Result<std::convert::Infallible, SessionEnd> {
        let credentials = self.queues.credentials.load(self.link).await;
        let connector = credentials.map_err(|why| self.broken(why))?;
        // A locked host must find out quickly that it needs another leader.
        let is_locked = self.link.is_locked();
        self.has_long_keepalive = !is_locked && self.queues.ping_after > KEEPALIVE_INTERVAL;
        let connector =
            if is_locked { connector } else { connector.with_keepalive(self.queues.ping_after) };
        let revoked = self.link.revoked.revoked_names().map_err(|e| self.broken(e))?;
        let channel =
            connector.channel_with_revoked(address, revoked).map_err(|e| self.broken(e))?;

        self.queues.ledger_queue.on_session_start();
        let (sender, outgoing) = mpsc::channel(OUTGOING_MAX);
        let mut ledger_changes = self.link.ledger.watch();
        self.probes.on_session_start();
        send(&sender, from_host::Message::Hello(self.build_hello()))
            .await
            .map_err(|e| self.broken(e))?;

        let mut client = HostAgentLinkClient::new(channel.clone())
            .max_decoding_message_size(MESSAGE_MAX)
            .max_encoding_message_size(MESSAGE_MAX);
        let handshake = async {
            let mut incoming = client.session(ReceiverStream::new(outgoing)).await?.into_inner();
            let first = receive_welcome(self.link, &sender, &mut incoming).await?;
            Ok::<_, Status>((incoming, first))
        };
        let result = timeout(WELCOME_TIMEOUT, handshake).await;
        let (mut incoming, first) = result
            .map_err(|_| self.broken("the coordinator did not answer in time"))?
            .map_err(|status| self.classify_connect_error(&status))?;
        let Some(to_host::Message::Welcome(welcome)) = first.and_then(|m| m.message) else {
            return Err(self.broken("the coordinator answered with an unexpected message"));
        };

        self.follow_connection_hints(&welcome, is_locked)?;
        let is_new_leader = match self.accept_welcome(&welcome).await {
            Ok(is_new_leader) => is_new_leader,
            Err(why) => return Err(self.send_refusal(&sender, &mut incoming, why).await),
        };
        let interval_ms = match welcome.look_interval_ms {
            0 => millis(self.link.settings.look_interval),
            requested_ms => u64::from(requested_ms),
        };
        let address = address.to_owned();
        self.new_leader = Some(NewLeader { address, welcome, channel, temporary: Vec::new() });
        // A new leader is adopted later, once the ledger has recorded it.
        if !is_new_leader {
            self.adopt_leader(&sender).await?;
        }
        self.event_loop(incoming, sender, &mut ledger_changes, interval_ms).await
    }

    /// Stores the welcome's coordinators and ping interval. Ends the session if the welcome calls
    /// for another connection.
    fn follow_connection_hints(
        &mut self,
        welcome: &v1::Welcome,
        is_locked: bool,
    ) -> Result<(), SessionEnd> {
        self.coordinators.clone_from(&welcome.coordinators);
        if !welcome.leads {
            return Err(SessionEnd::NotLeader { leader: welcome.leader_address.clone() });
        }

        let ping_interval = Duration::from_millis(welcome.ping_after_ms.into()).min(PING_AFTER_MAX);
        let is_longer = ping_interval > self.queues.ping_after;
        self.queues.ping_after = ping_interval;
        // A connection's ping interval is fixed, so reconnect if the leader asks for a longer one.
        if is_longer && !is_locked {
            return Err(SessionEnd::RateLimited);
        }
        Ok(())
    }

    fn build_hello(&self) -> v1::Hello {
        let link = self.link;
        let clusters = link.settings.installations.iter().map(|i| &i.cluster);
        let mark = link.ledger.mark(None);
        let stale_reason = link.ledger.stale_reason().unwrap_or_default();

        link.ledger.state(|state| v1::Hello {
            agent_version: env!("CARGO_PKG_VERSION").to_owned(),
            wire: WIRE,
            host: link.settings.host.to_string(),
            clusters: clusters.clone().map(ToString::to_string).collect(),
            ledger_id: link.ledger.id().to_string(),
            ledger_position: mark.position,
            ledger_chain: mark.chain,
            readmitted: state.readmitted.clone().unwrap_or_default(),
            boot_id: link.boot_id.clone(),
            fences: clusters
                .map(|cluster| v1::FenceState {
                    cluster: cluster.to_string(),
                    floor: state.fenced_up_to.0,
                    open_lock: state.open_token().map_or(0, |token| token.0),
                    last_order: state.last_order_number(cluster).0,
                })
                .collect(),
            own_token: state.last_own_token.0,
            promised_for: state.promised_for.iter().map(promised_for).collect(),
            ledger_lost: stale_reason,
            left_down: state.left_down().map(documents::to_document).collect(),
            history: link.history.newest().as_ref().map(documents::to_document),
        })
    }

    /// Refuses a coordinator, or sets the session up from its welcome and notes a stale ledger.
    /// Returns whether it is a new leader, in which case its ledger entry is queued, or why it is
    /// refused.
    async fn accept_welcome(&mut self, welcome: &v1::Welcome) -> Result<bool, String> {
        let authority = orders::parse_authority(welcome.authority.as_ref());
        // The act comes with each welcome, but is verified only when needed: its signer's
        // certificate expires eventually.
        let raises_incarnation = self.link.ledger.state(|state| {
            state
                .authority
                .as_ref()
                .is_some_and(|current| current.incarnation < authority.incarnation)
        });
        let recovery_act =
            if raises_incarnation { self.verified_recovery_act(welcome).await? } else { None };
        let claim =
            ledger_queue::Welcome { by: authority, membership: welcome.membership, recovery_act };
        let (entry, position) =
            self.link.ledger.state(|state| (claim.entry_to_record(state), state.position));
        let entry = entry.map_err(|refusal| refusal.why)?;

        // Check for a stale ledger now: appending the welcome's entry advances the position, which
        // could hide that the ledger is an old copy.
        self.stale_ledger = welcome.committed_position > position
            || !welcome.stale_ledger.is_empty()
            || self.link.ledger.stale_reason().is_some();
        if self.stale_ledger {
            self.link.trust.send_replace(LedgerTrust::StaleLedger);
            tracing::error!(
                code = %Code::StaleLedger, position, committed = welcome.committed_position,
                why = welcome.stale_ledger, "this host's ledger was lost or replaced by an older copy"
            );
        }

        if entry.is_some() {
            self.submit_job(LedgerJob::Welcome(Box::new(claim)));
        }
        self.was_welcomed = true;
        self.reported_position = welcome.committed_position;
        self.sent_facts = SentFacts::default();
        self.come_back_within = Duration::from_millis(welcome.come_back_within_ms.into());
        Ok(entry.is_some())
    }

    /// Tells a coordinator why it is not followed, so that it can tell the operator.
    async fn send_refusal(
        &self,
        sender: &mpsc::Sender<v1::FromHost>,
        incoming: &mut Streaming<v1::ToHost>,
        why: String,
    ) -> SessionEnd {
        let logged = format!("{}: refused: {why}", Code::CoordinatorRefused);
        let group = self.link.ledger.state(|state| Some(state.authority.as_ref()?.group.clone()));
        let refusal = v1::Refusal { why, group: group.unwrap_or_default() };
        if send(sender, from_host::Message::Refusal(refusal)).await.is_ok() {
            // The coordinator closes the session after reading the refusal.
            let drain = async { while let Ok(Some(_)) = incoming.message().await {} };
            timeout(HEARD_MAX, drain).await.ok();
        }
        SessionEnd::Refused { why: logged }
    }

    /// Publishes the leader to the rest of the host agent, once it is recorded in the ledger.
    async fn adopt_leader(
        &mut self,
        sender: &mpsc::Sender<v1::FromHost>,
    ) -> Result<(), SessionEnd> {
        let Some(NewLeader { address, welcome, channel, temporary }) = self.new_leader.take()
        else {
            return Ok(());
        };

        let authority = orders::parse_authority(welcome.authority.as_ref());
        self.forward_readmission(&welcome, &authority);
        let link = Arc::clone(self.link);
        let revoked = welcome.revoked.clone();
        tokio::task::spawn_blocking(move || {
            if let Err(error) = link.revoked.merge(&revoked) {
                tracing::warn!(%error, "cannot save which certificates were revoked; after a restart, the coordinators send the list again");
            }
        });

        if !self.stale_ledger {
            self.link.trust.send_replace(LedgerTrust::Confirmed);
        }
        tracing::info!(
            address,
            coordinator = welcome.coordinator,
            term = authority.term.0,
            "connected to the coordinator"
        );
        let session = ActiveSession { id: self.link.next_id(), sender: sender.clone(), channel };
        self.link.connected.send_replace(Some(session));

        for report in self.link.canary_reports() {
            self.send(sender, from_host::Message::Canary(report)).await?;
        }
        temporary.iter().for_each(|settings| self.link.request_settings(settings));
        self.end_if_readmitted()
    }

    /// Forwards a welcome's readmission to the runner, which applies it between two steps. The next
    /// hello reports it.
    fn forward_readmission(&mut self, welcome: &v1::Welcome, authority: &LeaderEpoch) {
        let Some(document) = &welcome.readmit else { return };
        match documents::read::<Readmit>("readmission", Some(document)) {
            Ok(readmit) => {
                self.readmission = Some(readmit.act_id.clone());
                let readmission_request = ReadmissionRequest {
                    readmit,
                    by: authority.clone(),
                    stale_ledger: self.stale_ledger,
                };
                self.link.readmission_request.send_replace(Some(readmission_request));
            }
            Err(error) => {
                tracing::warn!(%error, "cannot read the readmission that the coordinator sent");
            }
        }
    }

    /// Ends the session when the readmission that came with its welcome is in the ledger.
    fn end_if_readmitted(&self) -> Result<(), SessionEnd> {
        let recorded_act = self.link.ledger.state(|state| state.readmitted.clone());
        if self.readmission.is_some() && self.readmission == recorded_act {
            self.link.readmission_request.send_replace(None);
            return Err(self.broken("the host is readmitted: connecting again"));
        }
        Ok(())
    }

    /// Returns a welcome's recovery act, if its signature is valid. Refuses the coordinator if the
    /// signer is revoked. Only revocations known before this welcome count, so a host that was
    /// offline still accepts an act whose signer was revoked afterwards.
    async fn verified_recovery_act(
        &self,
        welcome: &v1::Welcome,
    ) -> Result<Option<RecoveryAct>, String> {
        let link = Arc::clone(self.link);
        let document = welcome.recovery_act.clone();
        let verify = move || {
            let signed: SignedRecoveryAct =
                documents::read("recovery_act", Some(&document?)).ok()?;
            let revoked = link.revoked.revoked_names().ok()?;
            Some(recovery_act::verify(&link.settings.tls.ca, &revoked, &signed))
        };

        let result = timeout(WELCOME_TIMEOUT, tokio::task::spawn_blocking(verify)).await;
        match result.ok().and_then(Result::ok).flatten() {
            None => Ok(None),
            Some(Ok((act, signer))) => {
                tracing::debug!(act = act.command, by = signer, incarnation = %act.to, "operator's act");
                Ok(Some(act))
            }
            Some(Err(recovery_act::Error::Revoked(signer))) => Err(format!(
                "`{signer}` signed its restore or recovery with a revoked certificate. Stop the \
                 coordinator, and run `grayfin coordinator force-recover` there with a valid \
                 operator's certificate"
            )),
            Some(Err(error)) => {
                tracing::warn!(%error, "cannot verify an operator's signature under a restore or recovery");
                Ok(None)
            }
        }
    }

    fn encode_probe_result(&mut self, result: ProbeResult) -> from_host::Message {
        match result {
            ProbeResult::Host(mut facts) => {
                // Read the clock when sending, because a probe may take a minute.
                facts.agent_status.wall_ms = Some(grayfin_proto::util::clock::wall_ms());
                self.sent_facts.encode(*facts)
            }
            ProbeResult::Cluster(facts) => from_host::Message::ClusterFacts(facts),
        }
    }

    /// Exchanges messages with the leader until the session ends, and probes every `interval_ms`.
    async fn event_loop(
        &mut self,
        mut incoming: Streaming<v1::ToHost>,
        sender: mpsc::Sender<v1::FromHost>,
        ledger_changes: &mut watch::Receiver<u64>,
        interval_ms: u64,
    ) -> Result<std::convert::Infallible, SessionEnd> {
        let mut probe_timer = interval(Duration::from_millis(interval_ms.max(10)));
        probe_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // Discard facts from before this session. They would look fresh, because the coordinator
        // measures their age from receipt.
        while self.queues.probe_results.try_recv().is_ok() {}
        self.flush_reports(&sender).await?;

        // A connection's ping interval is fixed, and a lock may open later. Under a lock, the
        // session sends its own pings.
        let mut ping_due = Instant::now() + KEEPALIVE_INTERVAL;
        let mut awaits_echo = false;
        loop {
            tokio::select! {
                () = sleep_until(ping_due), if self.has_long_keepalive && self.link.is_locked() => {
                    if awaits_echo {
                        return Err(self.broken("the coordinator did not answer in time"));
                    }
                    let nonce = self.link.next_id();
                    self.ping = Some(nonce);
                    self.send(&sender, from_host::Message::Ping(v1::Ping { nonce })).await?;
                    (ping_due, awaits_echo) = (Instant::now() + KEEPALIVE_TIMEOUT, true);
                }
                message = incoming.message() => {
                    (ping_due, awaits_echo) = (Instant::now() + KEEPALIVE_INTERVAL, false);
                    let message = message
                        .map_err(|status| self.classify_stream_error(&status))?
                        .ok_or_else(|| self.broken("the coordinator ended the session"))?;
                    self.handle_message(&sender, message).await?;
                }
                result = self.queues.ledger_queue.next_result() => self.handle_job_result(&sender, result?).await?,
                changed = ledger_changes.changed() => {
                    changed.map_err(|_| self.broken("the ledger is gone"))?;
                    self.end_if_readmitted()?;
                    self.flush_reports(&sender).await?;
                }
                Some(report) = self.queues.transient_reports.recv() => {
                    // A step's progress must not be reported before its start.
                    self.flush_reports(&sender).await?;
                    self.send(&sender, from_host::Message::Report(documents::to_document(&report))).await?;
                }
                Some(report) = self.queues.canary.recv() => {
                    self.send(&sender, from_host::Message::Canary(report)).await?;
                }
                Some(result) = self.queues.probe_results.recv() => {
                    let message = self.encode_probe_result(result);
                    self.send(&sender, message).await?;
                }
                _ = probe_timer.tick() => {
                    for installation in &self.link.settings.installations {
                        self.probes.schedule(&installation.cluster, ProbeKind::Host);
                    }
                }
            }
        }
    }

    async fn send(
        &self,
        sender: &mpsc::Sender<v1::FromHost>,
        message: from_host::Message,
    ) -> Result<(), SessionEnd> {
        send(sender, message).await.map_err(|why| self.broken(why))
    }

    /// Sends the ledger's unsent reports. An order's response precedes the reports that follow from
    /// it.
    async fn flush_reports(
        &mut self,
        sender: &mpsc::Sender<v1::FromHost>,
    ) -> Result<(), SessionEnd> {
        let ledger = &self.link.ledger;
        while !self.stale_ledger
            && self.reported_position < ledger.position()
            && self.queues.ledger_queue.is_idle()
        {
            match ledger.recent_reports(self.reported_position, REPORTS_MAX) {
                Some(reports) => self.send_reports(sender, reports).await?,
                None => {
                    self.submit_job(LedgerJob::Reports {
                        after: self.reported_position,
                        max: REPORTS_MAX,
                    });
                }
            }
        }
        Ok(())
    }

    async fn send_reports(
        &mut self,
        sender: &mpsc::Sender<v1::FromHost>,
        (reports, position): ledger::ReportBatch,
    ) -> Result<(), SessionEnd> {
        for report in reports {
            self.send(sender, from_host::Message::Report(documents::to_document(&report))).await?;
        }
        self.reported_position = position;
        Ok(())
    }

    fn submit_job(&mut self, job: LedgerJob) {
        self.queues.ledger_queue.submit(self.link, self.stale_ledger, job);
    }

    async fn handle_job_result(
        &mut self,
        sender: &mpsc::Sender<v1::FromHost>,
        result: LedgerJobResult,
    ) -> Result<(), SessionEnd> {
        match result {
            LedgerJobResult::Welcomed => self.adopt_leader(sender).await?,
            LedgerJobResult::Answer(answer) => self.send(sender, *answer).await?,
            LedgerJobResult::Reports(reports) => self.send_reports(sender, reports).await?,
            LedgerJobResult::HistorySaved => {}
            LedgerJobResult::Late => {
                return Err(self.broken("the ledger has changed since the hello"));
            }
        }
        self.flush_reports(sender).await?;
        self.queues.ledger_queue.start_next(self.link, self.stale_ledger);
        Ok(())
    }

    async fn handle_message(
        &mut self,
        sender: &mpsc::Sender<v1::FromHost>,
        message: v1::ToHost,
    ) -> Result<(), SessionEnd> {
        let Some(message) = message.message else {
            tracing::warn!(
                "ignored a message that this version does not know; the coordinator may be newer"
            );
            return Ok(());
        };

        match message {
            to_host::Message::Welcome(_) | to_host::Message::Prove(_) => {
                return Err(self.broken("the coordinator sent an unexpected message"));
            }
            to_host::Message::Observe(request) => self.handle_observe(&request),
            to_host::Message::Promise(request) => {
                self.queues.promised_at = Some(Instant::now());
                self.submit_job(LedgerJob::Promise(request));
            }
            to_host::Message::Order(order) => self.submit_job(LedgerJob::Order(order)),
            to_host::Message::Temporary(settings) if !self.stale_ledger => {
                if let Some(leader) = &mut self.new_leader {
                    leader.temporary.retain(|it| it.cluster != settings.cluster);
                    leader.temporary.push(settings);
                } else {
                    self.link.request_settings(&settings);
                }
            }
            to_host::Message::Traffic(request)
                if !self.stale_ledger && self.new_leader.is_none() =>
            {
                self.link.request_hook(&request);
            }
            // These requests cannot be followed now. The coordinator will send them again.
            to_host::Message::Temporary(_) | to_host::Message::Traffic(_) => {}
            to_host::Message::History(document) => self.handle_history(&document),
            to_host::Message::Committed(committed) => {
                tracing::debug!(position = committed.position, "reports committed");
            }
            to_host::Message::Go(answer) => self.link.resolve_permit_request(answer),
            // The echo of this session's own ping.
            to_host::Message::Ping(ping) if self.ping == Some(ping.nonce) => {}
            to_host::Message::Ping(ping) => {
                self.send(sender, from_host::Message::Ping(ping)).await?;
            }
        }
        Ok(())
    }

    fn handle_history(&mut self, document: &v1::Document) {
        match documents::read("HistoryMark", Some(document)) {
            Ok(mark) => {
                if self.link.history.accept(mark) {
                    self.submit_job(LedgerJob::SaveHistory);
                }
            }
            Err(error) => tracing::warn!(%error, "read the coordinators' newest change"),
        }
    }

    fn handle_observe(&self, request: &v1::Observe) {
        let cluster = request.cluster.parse().ok();
        let installation = cluster.and_then(|c| self.link.settings.installation(&c));
        let Some(installation) = installation else {
            tracing::warn!(
                cluster = request.cluster,
                "the coordinator asked about a cluster that agent.toml does not name"
            );
            return;
        };

        self.probes.record_request_time(request.asked_ms);
        if let Ok(nodes) = documents::read("WriteProbe", request.write_probe.as_ref()) {
            self.probes.fact_source.set_write_targets(&installation.cluster, nodes);
        }
        if request.package_version.is_empty() {
            self.probes.schedule(&installation.cluster, ProbeKind::Host);
        } else {
            let version = request.package_version.clone();
            self.probes.schedule(&installation.cluster, ProbeKind::Package { version });
        }
        if request.whole_cluster {
            self.probes.schedule(&installation.cluster, ProbeKind::for_cluster(request));
        }
    }
}

fn promised_for((host, token): (&HostId, &Token)) -> v1::PromisedFor {
    v1::PromisedFor { host: host.to_string(), token: token.0 }
}

async fn send(
    sender: &mpsc::Sender<v1::FromHost>,
    message: from_host::Message,
) -> Result<(), &'static str> {
    let deadline = Instant::now() + SEND_MAX;
    let message = v1::FromHost { message: Some(message) };
    match tokio::time::timeout_at(deadline, sender.send(message)).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(_)) => Err("the connection is gone"),
        Err(_) => Err("the coordinator does not read"),
    }
}
