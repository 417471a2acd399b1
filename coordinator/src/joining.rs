//! Joining with a token, and leaving.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    io,
    path::Path,
    sync::Arc,
    time::Duration,
};

use grayfin_coordinator_core::{
    Cmd, Response as CmdResponse, State, View, advice, apply,
    state::{
        JoinToken, TokenScope, TokenUse,
        commands::StampedCmd,
        joining::{Join, JoinCmd, Joiner},
    },
};
use grayfin_proto::{
    net::{
        joining::{self, Fingerprint},
        server::ClientConnection,
    },
    tls::certificates::{self, Identity},
    util::clock::wall_ms,
    v1::{
        ControlResponse, CoordinatorJoins, Document, Empty, Greeting, HostJoins, HostName,
        JoinRequest, JoinResponse, KnownCluster, TokenName, TokenRequest, TokenResponse,
        join_request::Who,
        joining_server::{Joining, JoiningServer},
    },
    wire::{VERSION, WIRE, documents},
};
use grayfin_types::{
    ClusterId, Code, HostId,
    ids::{MAX_ID_BYTES, NodeRole},
    rollout::JoinTokenInfo,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::{
    auth::{self, bad_request, check_reason, control_answer, with_deadline},
    context::CoordinatorContext,
    coordinators::{self, confirm_leadership, require_leader},
    operators::CONTROL_MAX,
    raft::{StoreRefusal, sha256_hex},
};

// The only call that needs no certificate: joining with a token.
//
// It has its own server, which serves nothing else, on connections that TLS has separated from all
// others (`grayfin_proto::net::joining`). A wrong token is rejected before anything is persisted.

/// The timeout for one call, including issuing the certificate.
const CALL_TIMEOUT: Duration = Duration::from_secs(12);

/// The maximum request size: two certificate signing requests take 2 KiB.
const REQUEST_MAX: usize = 64 << 10;

/// More nodes on one machine are a mistake.
const ADDRESSES_MAX: usize = 256;

/// More clusters on one machine are a mistake.
const CLUSTERS_MAX: usize = 64;

/// The `Joining` service of this coordinator.
#[derive(Debug, Clone)]
struct JoiningService {
    ctx: Arc<CoordinatorContext>,
}

/// Serves clients without a certificate, until the coordinator stops.
pub(crate) async fn run(
    ctx: Arc<CoordinatorContext>,
    joining: ReceiverStream<io::Result<ClientConnection>>,
) -> Infallible {
    let service = JoiningServer::new(JoiningService { ctx: Arc::clone(&ctx) })
        .max_decoding_message_size(REQUEST_MAX);
    let result = tonic::transport::Server::builder()
        .timeout(CALL_TIMEOUT)
        .max_concurrent_streams(Some(1))
        .concurrency_limit_per_connection(1)
        .add_service(service)
        .serve_with_incoming_shutdown(joining, async move { ctx.stopped().await })
        .await;
    if let Err(error) = result {
        tracing::error!(%error, "nobody can join any more until this coordinator is started again");
    }
    std::future::pending().await
}

fn refuse(why: impl Into<String>) -> JoinResponse {
    refuse_with(Code::JoinRefused, why)
}

fn refuse_with(code: Code, why: impl Into<String>) -> JoinResponse {
    JoinResponse { code: code.to_string(), why: why.into(), ..JoinResponse::default() }
}

async fn read_ca_file(file: &Path) -> Result<String, JoinFailure> {
    let path = file.to_owned();
    let result = tokio::task::spawn_blocking(move || documents::read_text_file(&path)).await;
    result.unwrap_or_else(|e| Err(e.into())).map_err(|e| {
        tracing::error!(error = %e, file = %file.display(), "the CA cannot be read");
        refuse("the coordinator cannot read its CA: its log says why").into()
    })
}

/// A failed join: a refusal, or a gRPC error.
enum JoinFailure {
    Answer(Box<JoinResponse>),
    Call(Status),
}

impl From<JoinResponse> for JoinFailure {
    fn from(answer: JoinResponse) -> Self {
        Self::Answer(Box::new(answer))
    }
}

/// Dry-runs a join on a copy of the state.
fn dry_run_join(
    state: &State,
    record: &JoinToken,
    token: &str,
    joiner: Joiner,
) -> Result<(), JoinFailure> {
    let join = Join {
        token: token.to_owned(),
        secret: record.secret.clone(),
        key: String::new(),
        party: joiner,
    };
    let command = StampedCmd::new(wall_ms(), Cmd::Join(JoinCmd::Join(join)));
    if let CmdResponse::Refused { code, why } =
        apply(&mut state.clone(), &command, &sha256_hex).response
    {
        return Err(refuse_with(code, why).into());
    }
    Ok(())
}

impl JoiningService {
    async fn handle_join(&self, request: JoinRequest) -> Result<JoinResponse, JoinFailure> {
        if request.wire != WIRE {
            return Err(refuse(format!(
                "it is of another release than these coordinators: install Grayfin {VERSION} on it"
            ))
            .into());
        }
        match confirm_leadership(&self.ctx).await {
            Ok(()) => {}
            Err(StoreRefusal::NotLeader { leader: Some((_, leader)) }) => {
                return Ok(JoinResponse { leader, ..JoinResponse::default() });
            }
            Err(other) => return Err(JoinFailure::Call(auth::refusal_status(&other))),
        }

        let state = self.ctx.store.state();
        let secret = joining::hash_secret(&request.secret);
        let record = state.joining.tokens.get(&request.token).filter(|it| it.secret == secret);
        let Some(record) = record else {
            tracing::warn!("somebody has sent a join token that is not known");
            return Err(refuse(
                "the coordinators do not know this join token: it is wrong, or was revoked; \
                 `grayfin token create` makes a new one",
            )
            .into());
        };

        // Check first that the CA's key is readable, or the token would be consumed for nothing.
        self.read_issuer_file("ca.key").await?;
        match request.who {
            Some(Who::Host(host)) if request.trial => {
                self.dry_run_host(&state, record, &request.token, &host)
            }
            Some(Who::Host(host)) => self.join_host(record, &request.token, host).await,
            Some(Who::Coordinator(_)) if request.trial => self.dry_run_coordinator(record),
            Some(Who::Coordinator(coordinator)) => {
                self.join_coordinator(record, &request.token, coordinator).await
            }
            None => Err(refuse("it does not say who wants to join").into()),
        }
    }

    /// The dry run for a host: returns what it should know before it prompts its operator.
    fn dry_run_host(
        &self,
        state: &State,
        record: &JoinToken,
        token: &str,
        host: &HostJoins,
    ) -> Result<JoinResponse, JoinFailure> {
        let TokenScope::Host(allowed_host) = &record.admits else {
            return Err(refuse("the join token is for a coordinator, not for a host").into());
        };
        let host_name = allowed_host.as_ref().map_or(host.name.as_str(), HostId::as_str);
        ensure_host_token_usable(record)?;

        // A host agent without a name yet sends no machine id.
        if !host.machine.is_empty() {
            let name = HostId::new(host_name).map_err(|e| refuse(e.to_string()))?;
            self.ensure_name_free(&name)?;
            dry_run_join(
                state,
                record,
                token,
                Joiner::Host {
                    name,
                    machine: host.machine.clone(),
                    addresses: BTreeSet::new(),
                    replace: host.replace,
                },
            )?;
        }

        let clusters =
            host.clusters.iter().take(CLUSTERS_MAX).filter_map(|it| it.parse().ok()).collect();
        if let Ok(name) = HostId::new(host_name) {
            self.ensure_no_former_name(&name, &clusters, &host.addresses)?;
        }
        let warnings = HostId::new(host_name)
            .map(|name| advice::cluster_names::rename_warnings(state, &name, &clusters, wall_ms()));
        Ok(JoinResponse {
            accepted: true,
            warnings: warnings.unwrap_or_default(),
            host: host_name.to_owned(),
            clusters: self.known_clusters(state),
            coordinators: self.coordinator_addresses(),
            ..JoinResponse::default()
        })
    }

    /// Refuses a name that another host agent is using.
    fn ensure_name_free(&self, name: &HostId) -> Result<(), JoinFailure> {
        if self.ctx.view.read(|view| view.is_connected(name)) {
            return Err(refuse(format!(
                "another host agent is connected as `{name}`: choose another name with `--host`; \
                 if this machine is to take its place, stop that one first"
            ))
            .into());
        }
        self.ctx.pending_reconnect(name).map_or(Ok(()), |why| Err(refuse(why).into()))
    }

    fn ensure_no_former_name(
        &self,
        name: &HostId,
        clusters: &BTreeSet<ClusterId>,
        addresses: &[String],
    ) -> Result<(), JoinFailure> {
        let state = self.ctx.store.state();
        let refusal = self.ctx.view.read(|view| {
            advice::absent_agents::former_name_refusal(&state, view, name, clusters, addresses)
        });
        refusal.map_or(Ok(()), |why| Err(refuse(why).into()))
    }

    fn dry_run_coordinator(&self, record: &JoinToken) -> Result<JoinResponse, JoinFailure> {
        let is_valid = record.admits == TokenScope::Coordinator && record.is_redeemable(wall_ms());
        if !is_valid {
            return Err(refuse(
                "the join token is not for a coordinator, was used, or has expired: `grayfin \
                 token create --coordinator` makes a new one",
            )
            .into());
        }
        let coordinators = self.coordinator_addresses();
        Ok(JoinResponse { accepted: true, coordinators, ..JoinResponse::default() })
    }

    async fn join_host(
        &self,
        record: &JoinToken,
        token: &str,
        host: HostJoins,
    ) -> Result<JoinResponse, JoinFailure> {
        let name = HostId::new(host.name).map_err(|e| refuse(e.to_string()))?;
        let clusters = host.clusters.into_iter().map(ClusterId::new).collect::<Result<Vec<_>, _>>();
        let clusters = clusters.map_err(|e| refuse(e.to_string()))?;
        let has_long_address = host.addresses.iter().any(|it| it.len() > MAX_ID_BYTES * 2);
        if clusters.len() > CLUSTERS_MAX || host.addresses.len() > ADDRESSES_MAX || has_long_address
        {
            return Err(refuse("it names too many clusters or addresses").into());
        }
        if host.machine.len() > MAX_ID_BYTES {
            return Err(refuse("its machine has too long an id").into());
        }

        let key = certificates::csr_key_hash(&host.request).map_err(|e| refuse(e.to_string()))?;
        // A host that retries may already be connected.
        let is_retry = record.used.as_ref().is_some_and(|used| used.key == key);
        if !is_retry {
            self.ensure_name_free(&name)?;
            self.ensure_no_former_name(
                &name,
                &clusters.iter().cloned().collect(),
                &host.addresses,
            )?;
        }
        let joiner = Joiner::Host {
            name: name.clone(),
            machine: host.machine,
            addresses: host.addresses.into_iter().collect(),
            replace: host.replace,
        };
        self.consume_token(record, token, key, joiner).await?;

        let state = self.ctx.store.state();
        let generation = state.joining.hosts.get(&name).map(|it| it.generation);
        let generation =
            generation.ok_or_else(|| refuse("the host left in the same moment: try again"))?;
        let identity = Identity::HostAgent { host: name.clone(), generation };
        let clusters: Vec<String> = clusters.iter().map(ToString::to_string).collect();
        let certificate = self.issue_certificate(identity, clusters, host.request).await?;

        tracing::info!(host = %name, %generation, token, "a host has joined");
        Ok(JoinResponse {
            accepted: true,
            host: name.to_string(),
            coordinators: self.coordinator_addresses(),
            clusters: self.known_clusters(&state),
            ca: self.read_ca().await?,
            certificate,
            ..JoinResponse::default()
        })
    }

    async fn join_coordinator(
        &self,
        record: &JoinToken,
        token: &str,
        joiner: CoordinatorJoins,
    ) -> Result<JoinResponse, JoinFailure> {
        let key = certificates::csr_key_hash(&joiner.request).map_err(|e| refuse(e.to_string()))?;
        let operator = Identity::Operator(joiner.operator.clone());
        let is_valid_name = matches!(operator.to_string().parse(), Ok(Identity::Operator(_)));
        if !is_valid_name || joiner.operator.len() > MAX_ID_BYTES {
            return Err(
                refuse(format!("`{}` cannot be the name of an operator", joiner.operator)).into()
            );
        }

        let next_id = coordinators::next_member_id(&self.ctx);
        self.consume_token(record, token, key, Joiner::Coordinator(next_id)).await?;
        // A coordinator that retries already has an id.
        let state = self.ctx.store.state();
        let usage = state.joining.tokens.get(token).and_then(|it| it.used.as_ref());
        let id = usage.and_then(TokenUse::coordinator);
        let id = id.ok_or_else(|| refuse("the join token was revoked in the same moment"))?;

        let certificate =
            self.issue_certificate(Identity::Coordinator(id), Vec::new(), joiner.request).await?;
        let operator_certificate =
            self.issue_certificate(operator, Vec::new(), joiner.operator_request).await?;

        tracing::info!(coordinator = id, address = joiner.address, token, "a coordinator may join");
        Ok(JoinResponse {
            accepted: true,
            id,
            coordinators: self.coordinator_addresses(),
            ca: self.read_ca().await?,
            certificate,
            operator_certificate,
            issuer_certificate: self.read_issuer_file("ca.pem").await?,
            issuer_key: self.read_issuer_file("ca.key").await?,
            ..JoinResponse::default()
        })
    }

    /// Consumes the token, so that nobody else can join with it.
    async fn consume_token(
        &self,
        record: &JoinToken,
        token: &str,
        key: String,
        joiner: Joiner,
    ) -> Result<(), JoinFailure> {
        let join =
            Join { token: token.to_owned(), secret: record.secret.clone(), key, party: joiner };
        let result = self.ctx.store.propose(Cmd::Join(JoinCmd::Join(join))).await;
        match result.map_err(|e| JoinFailure::Call(auth::refusal_status(&e)))? {
            CmdResponse::Done => Ok(()),
            CmdResponse::Refused { code, why } => Err(refuse_with(code, why).into()),
            CmdResponse::Ignored { why } => Err(JoinFailure::Call(Status::unavailable(why))),
            other @ (CmdResponse::Registered { .. }
            | CmdResponse::Started { .. }
            | CmdResponse::Allocated { .. }
            | CmdResponse::Committed { .. }
            | CmdResponse::Permit { .. }) => Err(JoinFailure::Call(Status::internal(format!(
                "GF9999: joining was answered {other:?}"
            )))),
        }
    }

    async fn issue_certificate(
        &self,
        identity: Identity,
        clusters: Vec<String>,
        request: String,
    ) -> Result<String, JoinFailure> {
        let ca = self.issuer_dir()?;
        let task = tokio::task::spawn_blocking(move || {
            let params = certificates::CertParams {
                identity: &identity,
                clusters: &clusters,
                life: certificates::YEAR,
            };
            certificates::sign_csr(&ca, &params, &request)
        });

        let result = task.await.map_err(|e| JoinFailure::Call(Status::internal(e.to_string())))?;
        result.map_err(|e| {
            tracing::error!(error = %e, "a certificate could not be issued");
            refuse(
                "the coordinator cannot issue certificates: its log says why. When that is fixed, \
                 `grayfin token create` makes another join token",
            )
            .into()
        })
    }

    fn issuer_dir(&self) -> Result<std::path::PathBuf, JoinFailure> {
        let dir = self.ctx.config.issuer_dir.clone();
        dir.ok_or_else(|| refuse("this coordinator issues no certificates (`issuer_dir`)").into())
    }

    async fn read_ca(&self) -> Result<String, JoinFailure> {
        read_ca_file(&self.ctx.config.tls.ca).await
    }

    async fn read_issuer_file(&self, name: &str) -> Result<String, JoinFailure> {
        let file = self.issuer_dir()?.join(name);
        read_ca_file(&file).await
    }

    fn coordinator_addresses(&self) -> Vec<String> {
        self.ctx.store.members().into_iter().map(|member| member.address).collect()
    }

    /// Lists each cluster with its controllers, and the addresses of the hosts that have joined.
    fn known_clusters(&self, state: &State) -> Vec<KnownCluster> {
        // The node addresses of hosts that have joined. A host whose agent never connected may
        // belong to any cluster.
        let mut by_cluster: BTreeMap<&ClusterId, BTreeSet<String>> = BTreeMap::new();
        let mut unassigned: BTreeSet<String> = BTreeSet::new();
        for (host, joined) in state.joining.hosts.iter().filter(|(_, joined)| !joined.left) {
            let addresses = joined.addresses.iter().cloned();
            match state.hosts.get(host) {
                Some(registration) => {
                    for cluster in &registration.clusters {
                        by_cluster.entry(cluster).or_default().extend(addresses.clone());
                    }
                }
                None => unassigned.extend(addresses),
            }
        }

        let clusters = state.clusters().into_iter().map(|cluster| {
            let addresses = by_cluster.get(&cluster).into_iter().flatten().chain(&unassigned);
            self.describe_cluster(state, &cluster, addresses.cloned().collect())
        });
        clusters.collect()
    }

    /// Describes a cluster from its hosts' facts, whose node addresses are added to `joined`.
    fn describe_cluster(
        &self,
        state: &State,
        cluster: &ClusterId,
        mut joined: BTreeSet<String>,
    ) -> KnownCluster {
        let mut controllers = BTreeSet::new();
        self.ctx.view.read(|view| {
            for host in state.hosts_of(cluster) {
                let Some(observation) = view.facts(&host.host, cluster) else { continue };
                let facts = &observation.value;
                joined.extend(facts.nodes.iter().map(|node| node.spec.address.clone()));
                let controller_nodes =
                    facts.configured.iter().filter(|it| it.role == NodeRole::Controller);
                controllers.extend(
                    controller_nodes.map(|it| format!("{}:{}:{}", it.address, it.port, it.alias)),
                );
            }
        });

        KnownCluster {
            name: cluster.to_string(),
            controllers: controllers.into_iter().collect(),
            joined: joined.into_iter().collect(),
        }
    }
}

/// Refuses a host's join token that was used, or has expired.
fn ensure_host_token_usable(record: &JoinToken) -> Result<(), JoinFailure> {
    if let Some(usage) = &record.used {
        return Err(refuse(format!(
            "the join token was used by `{}`, and is good for one only: `grayfin token \
                 create` makes a new one",
            usage.by
        ))
        .into());
    }
    if !record.is_redeemable(wall_ms()) {
        return Err(
            refuse("the join token has expired: `grayfin token create` makes a new one").into()
        );
    }
    Ok(())
}

#[tonic::async_trait]
impl Joining for JoiningService {
    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        let peer = request.remote_addr();
        match self.handle_join(request.into_inner()).await {
            Ok(answer) => Ok(Response::new(answer)),
            Err(JoinFailure::Answer(answer)) => {
                tracing::warn!(?peer, why = answer.why, "somebody could not join");
                Ok(Response::new(*answer))
            }
            Err(JoinFailure::Call(status)) => Err(status),
        }
    }
}

/// The maximum validity of a token. An older one is forgotten by everybody but whoever finds it.
const VALID_MAX: Duration = Duration::from_hours(30 * 24);

/// The `Admission` service of this coordinator.
#[derive(Debug, Clone)]
pub struct AdmissionService {
    ctx: Arc<CoordinatorContext>,
}

impl AdmissionService {
    /// Serves operators, and hosts that leave.
    pub const fn new(ctx: Arc<CoordinatorContext>) -> Self {
        Self { ctx }
    }

    async fn propose(&self, certificate: &str, request: JoinCmd) -> Result<CmdResponse, Status> {
        require_leader(&self.ctx).await?;
        let result = self.ctx.store.propose_signed(certificate, Cmd::Join(request)).await;
        result.map_err(|e| auth::refusal_status(&e))
    }

    async fn issue_token(&self, request: Request<TokenRequest>) -> Result<TokenResponse, Status> {
        let operator = auth::require_operator(&request)?;
        let message = request.into_inner();
        let host = match message.host.as_str() {
            "" => None,
            name => Some(HostId::new(name).map_err(|e| bad_request(&e.to_string()))?),
        };
        check_token_validity(Duration::from_millis(message.valid_ms))?;
        if self.ctx.config.issuer_dir.is_none() {
            return Ok(TokenResponse {
                code: Code::JoinRefused.to_string(),
                why: "this coordinator issues no certificates: name the directory with `ca.pem` \
                      and `ca.key` as `issuer_dir` in coordinator.toml, or issue certificates by \
                      hand (`grayfin pki issue`)"
                    .to_owned(),
                ..TokenResponse::default()
            });
        }

        let internal_error = |e: &dyn std::fmt::Display| Status::internal(format!("GF9999: {e}"));
        let ca = self.ctx.config.tls.issuer().map_err(|e| internal_error(&e))?;
        let coordinators = self.coordinator_addresses();
        let join_token = joining::JoinToken::generate(
            Fingerprint::from_certificate(&ca),
            coordinators.clone(),
            host.clone(),
        );
        let join_token =
            join_token.ok_or_else(|| internal_error(&"the system has no randomness"))?;

        let until_ms = wall_ms().saturating_add(message.valid_ms);
        let admits =
            if message.coordinator { TokenScope::Coordinator } else { TokenScope::Host(host) };
        let offer = JoinCmd::Offer {
            id: join_token.id.clone(),
            secret: joining::hash_secret(join_token.secret()),
            admits,
            until_ms,
            by: operator.name,
        };
        let response = control_answer(self.propose(&operator.certificate, offer).await?);

        tracing::info!(
            token = join_token.id,
            accepted = response.accepted,
            "a join token was made"
        );
        let token = if response.accepted { join_token.encode() } else { String::new() };
        let ControlResponse { accepted, code, why } = response;
        Ok(TokenResponse { accepted, code, why, id: join_token.id, token, until_ms, coordinators })
    }

    /// The coordinator addresses for a joiner; this one first, as it is known to be reachable.
    fn coordinator_addresses(&self) -> Vec<String> {
        let local_address = self.ctx.config.advertise.clone();
        let others = self.ctx.store.members().into_iter().map(|member| member.address);
        let others = others.filter(|address| *address != local_address).collect::<Vec<_>>();
        std::iter::once(local_address).chain(others).collect()
    }

    async fn token_list(&self, request: &Request<Empty>) -> Result<Document, Status> {
        auth::require_operator(request)?;
        require_leader(&self.ctx).await?;
        let state = self.ctx.store.state();
        let now_ms = wall_ms();
        let lines: Vec<JoinTokenInfo> =
            state.joining.tokens.iter().map(|(id, token)| token_line(id, token, now_ms)).collect();
        Ok(documents::to_document(&lines))
    }

    /// Removes a host. Its agent's session ends, and its certificate becomes useless.
    async fn deregister_host(
        &self,
        host: HostId,
        reason: String,
        operator: auth::Operator,
    ) -> Result<ControlResponse, Status> {
        crate::planning::probe_clusters_of(&self.ctx, &host).await;
        let state = self.ctx.store.state();
        let review = |view: &_| advice::dead_hosts::review_removal(&state, view, &host);
        if let Some(refusal) = self.ctx.view.read(review) {
            return Ok(control_answer(refusal));
        }
        drop(state);

        tracing::info!(%host, by = operator.name, "a host leaves");
        let leave = JoinCmd::Leave { host: host.clone(), reason, by: operator.name };
        let response = self.propose(&operator.certificate, leave).await?;
        if response == CmdResponse::Done {
            self.ctx
                .agent_sessions
                .disconnect(&host, Status::permission_denied("the host has left"));
        }
        Ok(control_answer(response))
    }

    async fn remove_disconnected_host(
        &self,
        request: Request<HostName>,
    ) -> Result<ControlResponse, Status> {
        let operator = auth::require_operator(&request)?;
        let HostName { name, reason } = request.into_inner();
        let host = HostId::new(name).map_err(|e| bad_request(&e.to_string()))?;
        check_reason(&reason)?;

        // Host agents connect to the leader, so only the leader knows whether this one runs.
        require_leader(&self.ctx).await?;
        if self.ctx.view.read(|view| view.is_connected(&host)) {
            let why =
                format!("the agent of `{host}` is connected: run `grayfin-agent leave` there");
            return Ok(control_answer(CmdResponse::Refused { code: Code::WrongState, why }));
        }
        if let Some(why) = self.ctx.pending_reconnect(&host) {
            return Ok(control_answer(CmdResponse::Refused { code: Code::WrongState, why }));
        }

        self.deregister_host(host, reason, operator).await
    }

    fn build_greeting(&self, request: &Request<Empty>) -> Result<Greeting, Status> {
        let identity = auth::caller_identity(request)?;
        let ctx = &self.ctx;
        let leader = ctx.leadership().leader;
        let mut greeting = Greeting {
            coordinator: ctx.store.id(),
            group: ctx.store.state().group.clone(),
            leads: ctx.is_driving(),
            leader_address: leader.map(|(_, address)| address).unwrap_or_default(),
            version: VERSION.to_owned(),
            ..Greeting::default()
        };

        if let Identity::HostAgent { host, .. } = identity {
            let state = ctx.store.state();
            ctx.view.read(|view| describe_session(&mut greeting, &state, view, &host));
            let refusal = ctx.refusals.reason_for(&host, &state).filter(|_| !greeting.connected);
            greeting.refused =
                refusal.map(|(code, why)| format!("{code}: {why}")).unwrap_or_default();
        }
        Ok(greeting)
    }
}

/// Tells the holder of a host's certificate about that host's session and machine.
fn describe_session(greeting: &mut Greeting, state: &State, view: &View, host: &HostId) {
    greeting.connected = view.is_connected(host);
    greeting.addresses.extend(advice::absent_agents::confirmed_addresses(state, view, host));
    if !greeting.connected {
        return;
    }

    view.boot_id(host).unwrap_or_default().clone_into(&mut greeting.boot_id);
    let reports = view.hosts.get(host).into_iter().flat_map(|it| it.facts.values());
    greeting.duplicated =
        reports.flat_map(|it| &it.value.problems).any(|it| it.code == Code::BadIdentity);
}

fn check_token_validity(validity: Duration) -> Result<(), Status> {
    if validity.is_zero() || validity > VALID_MAX {
        let days = VALID_MAX.as_secs() / (24 * 60 * 60);
        return Err(bad_request(&format!(
            "choose how long the join token is valid: up to {days} days"
        )));
    }
    Ok(())
}

fn token_line(id: &str, token: &JoinToken, now_ms: u64) -> JoinTokenInfo {
    let state = match &token.used {
        Some(used) => format!("used by {}", used.by),
        None if now_ms >= token.until_ms => "expired".to_owned(),
        None => "open".to_owned(),
    };
    let admits = match &token.admits {
        TokenScope::Host(Some(host)) => host.to_string(),
        TokenScope::Host(None) => "any host".to_owned(),
        TokenScope::Coordinator => "a coordinator".to_owned(),
    };
    let by = token.by.clone();
    let until_ms = token.until_ms;
    JoinTokenInfo { id: id.to_owned(), admits, state, by, until_ms }
}

#[tonic::async_trait]
impl grayfin_proto::v1::admission_server::Admission for AdmissionService {
    async fn create_token(
        &self,
        request: Request<TokenRequest>,
    ) -> Result<Response<TokenResponse>, Status> {
        with_deadline(CONTROL_MAX, self.issue_token(request)).await
    }

    async fn list_tokens(&self, request: Request<Empty>) -> Result<Response<Document>, Status> {
        with_deadline(CONTROL_MAX, self.token_list(&request)).await
    }

    async fn revoke_token(
        &self,
        request: Request<TokenName>,
    ) -> Result<Response<ControlResponse>, Status> {
        let operator = auth::require_operator(&request)?;
        let id = request.into_inner().id;
        let token = id.chars().take(32).collect::<String>();
        let by_name = &operator.name;
        tracing::info!(token, by = by_name, "a join token is revoked");
        let withdraw = JoinCmd::Withdraw { id, by: operator.name.clone() };
        let proposal = self.propose(&operator.certificate, withdraw);
        with_deadline(CONTROL_MAX, async { proposal.await.map(control_answer) }).await
    }

    async fn remove_host(
        &self,
        request: Request<HostName>,
    ) -> Result<Response<ControlResponse>, Status> {
        with_deadline(CONTROL_MAX, self.remove_disconnected_host(request)).await
    }

    async fn leave(&self, request: Request<Empty>) -> Result<Response<ControlResponse>, Status> {
        let (host, _) = auth::require_current_agent(&request, &self.ctx.store.state())?;
        let certificate = certificates::peer_serial(&request);
        let operator = auth::Operator { name: format!("host {host}"), certificate };
        let reason = "`grayfin-agent leave`".to_owned();
        with_deadline(CONTROL_MAX, self.deregister_host(host, reason, operator)).await
    }

    async fn greet(&self, request: Request<Empty>) -> Result<Response<Greeting>, Status> {
        self.build_greeting(&request).map(Response::new)
    }
}
