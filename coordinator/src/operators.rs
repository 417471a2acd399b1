//! The service that operators and viewers call.

use std::{sync::Arc, time::Duration};

use grayfin_coordinator_core::{
    Cmd, Response as CmdResponse, State,
    advice::{dead_hosts, left_down, lost_state},
    decide::vouching,
    gates::Gate,
    health,
    state::{
        Rollout,
        commands::{Control, ControlAction},
    },
    status_view::lists,
    ways_out,
};
use grayfin_proto::{
    net::server::{CallSlot, ConcurrencyLimits},
    util::clock::wall_ms,
    v1::{
        self, ControlRequest, ControlResponse, CoordinatorsRequest, CoordinatorsResponse, Document,
        Empty, RevokedCertificates, RolloutName, StartRequest, StartResponse, WatchRequest,
        operator_server::Operator,
    },
    wire::documents,
};
use grayfin_types::{ClusterId, Code, HostId, RolloutId, Seq, Token, plan::PlanRequest};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, metadata::MetadataValue};

use crate::{
    auth::{
        self, bad_request, check_reason, check_request_id, control_answer, parse_document,
        with_deadline,
    },
    context::{CoordinatorContext, events::EventSubscriber},
    coordinators::{self, confirm_leadership, require_leader},
    planning,
    raft::{Error, StoreRefusal, monotonic_ms},
};

/// A plan waits up to 45 s for fresh facts.
const PLAN_MAX: Duration = Duration::from_secs(60);

/// A command waits up to 5 s for a quorum.
pub(crate) const CONTROL_MAX: Duration = Duration::from_secs(10);

/// The maximum number of concurrent event streams per user.
const WATCHES_MAX: usize = 1_024;

/// The `Operator` service of this coordinator.
#[derive(Debug, Clone)]
pub struct OperatorService {
    ctx: Arc<CoordinatorContext>,
    watches: Arc<ConcurrencyLimits>,
}

impl OperatorService {
    /// Serves operators and viewers.
    pub fn new(ctx: Arc<CoordinatorContext>) -> Self {
        Self { ctx, watches: Arc::default() }
    }

    /// Returns whether a response from here may be stale: no leader is known, or leadership could
    /// not be confirmed. If another leader is known, redirects the caller.
    async fn is_stale(&self) -> Result<bool, Status> {
        match confirm_leadership(&self.ctx).await {
            Ok(()) => Ok(false),
            Err(redirect @ StoreRefusal::NotLeader { leader: Some(_) }) => {
                Err(auth::refusal_status(&redirect))
            }
            Err(_) => Ok(true),
        }
    }

    async fn plan(&self, request: Request<Document>) -> Result<Document, Status> {
        let caller = auth::require_viewer(&request)?;
        let plan_request: PlanRequest = parse_document("PlanRequest", Some(request.get_ref()))?;
        planning::preflight(&self.ctx, plan_request, caller, auth::is_operator(&request))
            .await
            .map(documents::to_document_with_facts)
    }

    async fn start(&self, request: Request<StartRequest>) -> Result<StartResponse, Status> {
        let operator = auth::require_operator(&request)?;
        let message = request.into_inner();
        let plan_request: PlanRequest = parse_document("PlanRequest", message.request.as_ref())?;
        planning::start(&self.ctx, &message, plan_request, operator).await
    }

    async fn status(&self, request: Request<RolloutName>) -> Result<PossiblyStale, Status> {
        self.query_status(request, false).await
    }

    async fn renew_turn(&self, request: Request<RolloutName>) -> Result<PossiblyStale, Status> {
        // A waiting client calls four times a second, so only a refusal is logged.
        if !auth::is_operator(&request) {
            auth::require_operator(&request)?;
        }
        self.query_status(request, true).await
    }

    /// Returns the status of a rollout. With `is_renewal`, the call also renews the rollout's turn.
    async fn query_status(
        &self,
        request: Request<RolloutName>,
        is_renewal: bool,
    ) -> Result<PossiblyStale, Status> {
        auth::require_viewer(&request)?;
        let is_operator = auth::is_operator(&request);
        let stale = self.is_stale().await?;

        let state = self.ctx.store.state();
        let rollout = match find_rollout(&state, request.get_ref()) {
            // A stale state may lack a new rollout, so the client must ask the leader.
            Err(_) if stale => {
                return Err(auth::refusal_status(&StoreRefusal::NotLeader { leader: None }));
            }
            result => result?,
        };

        if is_renewal && !stale && rollout.plan.kind().is_turn() {
            self.ctx.view.update(|view| view.renew_turn(&rollout.id, monotonic_ms()));
        }

        let mut status = self.ctx.view.read(|view| {
            // The state must not be older than the facts.
            let state = self.ctx.store.state();
            let rollout = state.rollouts.get(&rollout.id).unwrap_or(rollout);
            let live = (!stale).then(|| (view, monotonic_ms()));
            let mut status = lists::describe(&state, rollout, live, wall_ms());
            if let Some((view, now_ms)) = live {
                ways_out::add_to_status(&state, view, &mut status, now_ms);
            }
            status
        });
        if let Some(situation) = &mut status.situation {
            situation.unsent = self.ctx.unsent.describe(&status.id, is_operator);
        }
        Ok(PossiblyStale { document: documents::to_document_with_facts(status), stale })
    }

    async fn list(&self, request: Request<Empty>) -> Result<PossiblyStale, Status> {
        auth::require_viewer(&request)?;
        let stale = self.is_stale().await?;
        let state = self.ctx.store.state();
        let list = self.ctx.view.read(|view| {
            let live = (!stale).then(|| (view, monotonic_ms()));
            lists::describe_list(&state, live, wall_ms())
        });
        Ok(PossiblyStale { document: documents::to_document_with_facts(list), stale })
    }

    async fn control(&self, request: Request<ControlRequest>) -> Result<ControlResponse, Status> {
        let operator = auth::require_operator(&request)?;
        let message = request.into_inner();
        check_request_id(&message.request_id)?;
        check_reason(&message.reason)?;
        require_leader(&self.ctx).await?;

        let state = self.ctx.store.state();
        let action = match self.resolve_action(&message, &state, &operator.name)? {
            Ok(action) => action,
            Err(refusal) => return Ok(control_answer(refusal)),
        };

        if let Some(refusal) = self.host_action_refusal(&state, &action) {
            return Ok(control_answer(refusal));
        }
        let rollout = rollout_for_action(&state, &action, &message)?;

        tracing::info!(%rollout, action = action.label(), by = operator.name, "operator's request");
        let readmitted_host = if let ControlAction::Readmit { host, .. } = &action {
            Some(host.clone())
        } else {
            None
        };
        let command = Cmd::Control(Control {
            request_id: message.request_id,
            rollout,
            action,
            reason: message.reason,
            by: operator.name,
        });

        let result = self.ctx.store.propose_signed(&operator.certificate, command).await;
        let response = result.map_err(|e| auth::refusal_status(&e))?;
        if let Some(host) = readmitted_host
            && response == CmdResponse::Done
        {
            // The host agent receives the readmission at its next hello.
            self.ctx
                .agent_sessions
                .disconnect(&host, Status::unavailable("the host was readmitted: connect again"));
        }
        Ok(control_answer(response))
    }

    /// The refusal of an action on a host, if the current view rules that action out.
    fn host_action_refusal(&self, state: &State, action: &ControlAction) -> Option<CmdResponse> {
        if let ControlAction::AttestPoweredOff { host, .. } = action {
            let why = self.why_not_dead(host)?;
            Some(CmdResponse::Refused { code: Code::WrongState, why })
        } else if let ControlAction::AcknowledgeHost { host, cluster, .. } = action {
            self.ctx
                .view
                .read(|view| left_down::review_acknowledgement(state, view, host, cluster.as_ref()))
        } else if let ControlAction::MuteHost { host, cluster } = action {
            self.ctx.view.read(|view| {
                health::review_mute(state, view, host, cluster.as_ref(), monotonic_ms())
            })
        } else {
            None
        }
    }

    /// Why a host cannot be declared dead now: its host agent is connected, or may still reconnect.
    fn why_not_dead(&self, host: &HostId) -> Option<String> {
        if self.ctx.view.read(|view| view.is_connected(host)) {
            return Some(format!(
                "the host agent of `{host}` is connected, so the host has power: it cannot be \
                 declared dead"
            ));
        }
        self.ctx.pending_reconnect(host)
    }

    /// Resolves a request to an action. A readmission (S8) and a vouch (S9) are reviewed here,
    /// against the current view. The outer error is an invalid request. The inner error is the
    /// refusal of a valid request.
    fn resolve_action(
        &self,
        message: &ControlRequest,
        state: &State,
        by: &str,
    ) -> Result<Result<ControlAction, CmdResponse>, Status> {
        let takes_overrides =
            matches!(message.action(), v1::ControlAction::Retry | v1::ControlAction::Resume);
        if takes_overrides && !message.overrides.is_empty() {
            return self.resolve_vouch(message, state, by);
        }

        if !message.overrides.is_empty() {
            return Err(bad_request("this action takes no overrides"));
        }
        if message.action() == v1::ControlAction::LeaveDown {
            let rollout = find_named_rollout(state, &message.rollout)?;
            let review = |view: &_| {
                left_down::review(state, view, rollout, message.accept_disk_risk, monotonic_ms())
            };
            return Ok(self.ctx.view.read(review));
        }

        if message.action() == v1::ControlAction::Readmit {
            return self.resolve_readmission(message, state);
        }

        let mut action = parse_simple_action(message)?;
        if let ControlAction::AttestPoweredOff { host, nodes, .. } = &mut action {
            *nodes = self.ctx.view.read(|view| dead_hosts::nodes_of(state, view, host));
        }
        Ok(Ok(action))
    }

    /// Resolves a retry or a resume that vouches for facts, or that accepts a failed version. The
    /// errors are those of `resolve_action`.
    fn resolve_vouch(
        &self,
        message: &ControlRequest,
        state: &State,
        by: &str,
    ) -> Result<Result<ControlAction, CmdResponse>, Status> {
        let request = vouch_request(message, by)?;
        if let Some(reason) = message.overrides.get(Gate::FailedVersion.name()) {
            let has_other_arguments = message.overrides.len() > 1 || !message.host.is_empty();
            if reason.trim().is_empty() || has_other_arguments {
                return Err(bad_request(
                    "`--override failed-version=REASON` needs a reason, and takes no other \
                     override and no host",
                ));
            }
            return Ok(Ok(ControlAction::AcceptFailures { reason: reason.clone() }));
        }

        let rollout = find_named_rollout(state, &message.rollout)?;
        let review = |view: &_| vouching::review(state, view, rollout, &request, monotonic_ms());
        Ok(self.ctx.view.read(review))
    }

    /// Resolves a request to readmit a host. The errors are those of `resolve_action`.
    fn resolve_readmission(
        &self,
        message: &ControlRequest,
        state: &State,
    ) -> Result<Result<ControlAction, CmdResponse>, Status> {
        if message.reason.trim().is_empty() {
            return Err(bad_request("readmitting a host needs a reason"));
        }
        let host = HostId::new(message.host.clone()).map_err(|e| bad_request(&e.to_string()))?;
        let cluster =
            ClusterId::new(message.cluster.clone()).map_err(|e| bad_request(&e.to_string()))?;
        let result = self.ctx.view.read(|view| {
            lost_state::check_readmission(state, view, &cluster, &host, monotonic_ms())
        });
        Ok(result.map_err(|reasons| lost_state::readmission_refusal(&host, &reasons)))
    }

    async fn hosts(&self, request: Request<Empty>) -> Result<Document, Status> {
        auth::require_viewer(&request)?;
        require_leader(&self.ctx).await?;
        planning::probe_hosts(&self.ctx).await;
        let ctx = &self.ctx;
        let state = self.ctx.store.state();
        let mut lines = ctx.view.read(|view| {
            let mut lines = lists::hosts(&state, view, monotonic_ms());
            ways_out::add_to_hosts(&state, view, &mut lines, monotonic_ms());
            lines
        });
        ctx.refusals.annotate_hosts(&mut lines, &state, &ctx.config);
        Ok(documents::to_document(&lines))
    }

    async fn holds(&self, request: Request<Empty>) -> Result<Document, Status> {
        auth::require_viewer(&request)?;
        require_leader(&self.ctx).await?;
        Ok(documents::to_document(&lists::lock_statuses(&self.ctx.store.state())))
    }

    async fn explain(&self, request: Request<RolloutName>) -> Result<Document, Status> {
        auth::require_viewer(&request)?;
        let is_operator = auth::is_operator(&request);
        require_leader(&self.ctx).await?;

        let state = self.ctx.store.state();
        let id = find_rollout(&state, request.get_ref())?.id.clone();
        let explanation = self.ctx.view.read(|view| {
            let mut explanation =
                lists::explain_with_status(&state, view, &id, monotonic_ms(), wall_ms())?;
            ways_out::add_to_explanation(&state, view, &mut explanation, monotonic_ms());
            Some(explanation)
        });
        let mut explanation = explanation.ok_or_else(|| no_such_rollout(id.as_str()))?;

        if let Some(situation) = &mut explanation.situation {
            situation.unsent = self.ctx.unsent.describe(&id, is_operator);
        }
        Ok(documents::to_document_with_facts(explanation))
    }
}

/// A response that may be stale: another coordinator may have a newer one.
struct PossiblyStale {
    document: Document,
    stale: bool,
}

impl PossiblyStale {
    fn into_response(inner: Response<Self>) -> Response<Document> {
        let Self { document, stale } = inner.into_inner();
        let mut response = Response::new(document);
        if stale {
            response.metadata_mut().insert(auth::STALE, MetadataValue::from_static("1"));
        }
        response
    }
}

fn no_such_rollout(name: &str) -> Status {
    let why = format!("there is no rollout `{name}`: `grayfin rollout list` shows all");
    auth::status_with(Code::NoSuchObject, tonic::Code::NotFound, &why)
}

/// The answer about a missing rollout from a coordinator that has gone back in time.
fn maybe_forgotten() -> Status {
    let why = "the coordinator runs on an older copy of its state, and may have forgotten \
               rollouts: `grayfin hosts` says what to do";
    auth::status_with(Code::NoSuchObject, tonic::Code::NotFound, why)
}

fn no_rollout_yet(state: &State, cluster: Option<&ClusterId>) -> Status {
    if cluster.map_or(!state.history.rewinds.is_empty(), |it| state.is_rewound(it)) {
        return maybe_forgotten();
    }
    let qualifier = cluster.map(|cluster| format!(" of `{cluster}`")).unwrap_or_default();
    let why = format!("there was no rollout{qualifier} yet: `grayfin rollout start` begins one");
    auth::status_with(Code::NoSuchObject, tonic::Code::NotFound, &why)
}

/// The rollout that an action belongs to: that of its host, or the one that the request names.
fn rollout_for_action(
    state: &State,
    action: &ControlAction,
    message: &ControlRequest,
) -> Result<RolloutId, Status> {
    match action {
        ControlAction::AttestPoweredOff { host, .. }
        | ControlAction::Readmit { host, .. }
        | ControlAction::AcknowledgeHost { host, .. }
        | ControlAction::MuteHost { host, .. } => Ok(rollout_for_host(state, host)),
        ControlAction::Pause
        | ControlAction::Resume
        | ControlAction::EndPause
        | ControlAction::Abort
        | ControlAction::Retry
        | ControlAction::Skip { .. }
        | ControlAction::LeaveDown
        | ControlAction::LeaveDownAtRisk
        | ControlAction::RollbackHost
        | ControlAction::GiveBack
        | ControlAction::AwaitReboot { .. }
        | ControlAction::Vouch { .. }
        | ControlAction::AcceptFailures { .. }
        | ControlAction::AcknowledgeLoss
        | ControlAction::BreakLock { .. } => {
            Ok(find_named_rollout(state, &message.rollout)?.id.clone())
        }
    }
}

/// Finds a rollout by its id or an id prefix; without an id, the newest.
fn find_rollout<'a>(state: &'a State, name: &RolloutName) -> Result<&'a Rollout, Status> {
    if name.id.is_empty() {
        let cluster = match name.cluster.as_str() {
            "" => None,
            text => Some(ClusterId::new(text).map_err(|e| bad_request(&e.to_string()))?),
        };
        return state
            .newest_rollout(cluster.as_ref())
            .ok_or_else(|| no_rollout_yet(state, cluster.as_ref()));
    }

    if let Some(exact) = RolloutId::new(&*name.id).ok().and_then(|id| state.rollouts.get(&id)) {
        return Ok(exact);
    }

    let mut candidates = state.rollouts.values().filter(|r| r.id.as_str().starts_with(&name.id));
    match (candidates.next(), candidates.next()) {
        (Some(only), None) => Ok(only),
        (Some(_), Some(_)) => {
            Err(bad_request(&format!("several rollouts begin with `{}`", name.id)))
        }
        (None, _) if !state.history.rewinds.is_empty() => Err(maybe_forgotten()),
        (None, _) => Err(no_such_rollout(&name.id)),
    }
}

/// Finds the rollout that is to be changed. A refused start returns an empty ID, which must not
/// select the newest.
fn find_named_rollout<'a>(state: &'a State, id: &str) -> Result<&'a Rollout, Status> {
    if id.is_empty() {
        return Err(bad_request("the ID of the rollout is missing: nothing was changed"));
    }
    find_rollout(state, &RolloutName { id: id.to_owned(), cluster: String::new() })
}

/// Finds the rollout that an action on a host belongs to: the newest one that includes the host. If
/// there is none, the action is recorded with the host alone.
fn rollout_for_host(state: &State, host: &HostId) -> RolloutId {
    let rollouts = state.rollouts.values().filter(|r| r.host(host).is_some());
    rollouts
        .max_by_key(|r| (!r.state.is_final(), r.started_ms))
        .map_or_else(|| RolloutId::new("none").expect("a plain word is an id"), |r| r.id.clone())
}

fn vouch_request(request: &ControlRequest, by: &str) -> Result<vouching::Request, Status> {
    request.overrides.values().try_for_each(|reason| check_reason(reason))?;
    let host = Some(request.host.clone()).filter(|host| !host.is_empty()).map(HostId::new);
    Ok(vouching::Request {
        host: host.transpose().map_err(|e| bad_request(&e.to_string()))?,
        overrides: request.overrides.clone().into_iter().collect(),
        resume: request.action() == v1::ControlAction::Resume,
        by: by.to_owned(),
    })
}

/// The kernel's boot IDs have 36 bytes.
const BOOT_ID_MAX: usize = 128;

/// Parses an action that the request alone determines. `resolve_action` handles the others.
fn parse_simple_action(request: &ControlRequest) -> Result<ControlAction, Status> {
    let host = || HostId::new(request.host.clone()).map_err(|e| bad_request(&e.to_string()));
    let cluster = || {
        let cluster = Some(request.cluster.clone()).filter(|it| !it.is_empty()).map(ClusterId::new);
        cluster.transpose().map_err(|e| bad_request(&e.to_string()))
    };

    Ok(match request.action() {
        v1::ControlAction::Unspecified
        | v1::ControlAction::LeaveDown
        | v1::ControlAction::Readmit => {
            return Err(bad_request("the action is missing or unknown"));
        }
        v1::ControlAction::Pause => ControlAction::Pause,
        v1::ControlAction::Resume => ControlAction::Resume,
        v1::ControlAction::EndPause => ControlAction::EndPause,
        v1::ControlAction::Abort => ControlAction::Abort,
        v1::ControlAction::Retry => ControlAction::Retry,
        v1::ControlAction::Skip if request.host.is_empty() => ControlAction::Skip { host: None },
        v1::ControlAction::Skip => ControlAction::Skip { host: Some(host()?) },
        v1::ControlAction::RollbackHost => ControlAction::RollbackHost,
        v1::ControlAction::GiveBack => ControlAction::GiveBack,
        v1::ControlAction::AwaitReboot if !(1..=BOOT_ID_MAX).contains(&request.boot_id.len()) => {
            return Err(bad_request("waiting for a reboot needs the host's boot ID"));
        }
        v1::ControlAction::AwaitReboot => {
            ControlAction::AwaitReboot { boot_id: request.boot_id.clone() }
        }
        v1::ControlAction::AcknowledgeHost => ControlAction::AcknowledgeHost {
            host: host()?,
            cluster: cluster()?,
            clears_version: request.clears_version,
        },
        v1::ControlAction::MuteHost => {
            ControlAction::MuteHost { host: host()?, cluster: cluster()? }
        }
        v1::ControlAction::AcknowledgeLoss => ControlAction::AcknowledgeLoss,
        v1::ControlAction::BreakHold if request.token == 0 || request.reason.trim().is_empty() => {
            return Err(bad_request("breaking a lock needs its fencing token and a reason"));
        }
        v1::ControlAction::BreakHold => ControlAction::BreakLock { token: Token(request.token) },
        v1::ControlAction::AttestPoweredOff if request.reason.trim().is_empty() => {
            return Err(bad_request("declaring a host dead needs a reason"));
        }
        v1::ControlAction::AttestPoweredOff => ControlAction::AttestPoweredOff {
            host: host()?,
            token: Token(request.token),
            nodes: std::collections::BTreeMap::new(),
        },
    })
}

#[tonic::async_trait]
impl Operator for OperatorService {
    async fn plan(&self, request: Request<Document>) -> Result<Response<Document>, Status> {
        with_deadline(PLAN_MAX, self.plan(request)).await
    }

    async fn start(
        &self,
        request: Request<StartRequest>,
    ) -> Result<Response<StartResponse>, Status> {
        with_deadline(PLAN_MAX, self.start(request)).await
    }

    type WatchStream = ReceiverStream<Result<Document, Status>>;

    async fn watch(
        &self,
        request: Request<WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let who = auth::require_viewer(&request)?;
        let message = request.into_inner();
        let rollout = RolloutId::new(message.rollout).map_err(|e| bad_request(&e.to_string()))?;
        let slot = self.watches.try_acquire(&who, WATCHES_MAX).ok_or_else(|| {
            let route = "/grayfin.v1.Operator/Watch";
            tracing::warn!(route, who, max = WATCHES_MAX, "call refused: it watches too often");
            Status::unavailable(format!("`{who}` watches {WATCHES_MAX} times already: end some"))
        })?;
        with_deadline(auth::READ_MAX, start_watch(&self.ctx, rollout, message.from, slot)).await
    }

    async fn status(&self, request: Request<RolloutName>) -> Result<Response<Document>, Status> {
        with_deadline(auth::READ_MAX, self.status(request)).await.map(PossiblyStale::into_response)
    }

    async fn renew_turn(
        &self,
        request: Request<RolloutName>,
    ) -> Result<Response<Document>, Status> {
        with_deadline(auth::READ_MAX, self.renew_turn(request))
            .await
            .map(PossiblyStale::into_response)
    }

    async fn list(&self, request: Request<Empty>) -> Result<Response<Document>, Status> {
        with_deadline(auth::READ_MAX, self.list(request)).await.map(PossiblyStale::into_response)
    }

    async fn control(
        &self,
        request: Request<ControlRequest>,
    ) -> Result<Response<ControlResponse>, Status> {
        with_deadline(CONTROL_MAX, self.control(request)).await
    }

    async fn hosts(&self, request: Request<Empty>) -> Result<Response<Document>, Status> {
        with_deadline(auth::READ_MAX, self.hosts(request)).await
    }

    async fn holds(&self, request: Request<Empty>) -> Result<Response<Document>, Status> {
        with_deadline(auth::READ_MAX, self.holds(request)).await
    }

    async fn explain(&self, request: Request<RolloutName>) -> Result<Response<Document>, Status> {
        with_deadline(auth::READ_MAX, self.explain(request)).await
    }

    async fn ways_out(&self, request: Request<Document>) -> Result<Response<Document>, Status> {
        let caller = auth::require_viewer(&request)?;
        let request = parse_document("WaysRequest", Some(request.get_ref()))?;
        let find = async {
            Ok(documents::to_document(&planning::ways_out(&self.ctx, request, caller).await?))
        };
        with_deadline(PLAN_MAX, find).await
    }

    async fn coordinators(
        &self,
        request: Request<Empty>,
    ) -> Result<Response<CoordinatorsResponse>, Status> {
        auth::require_viewer(&request)?;
        with_deadline(auth::READ_MAX, async { Ok(coordinators::describe_group(&self.ctx).await) })
            .await
    }

    async fn change_coordinators(
        &self,
        request: Request<CoordinatorsRequest>,
    ) -> Result<Response<ControlResponse>, Status> {
        let operator = auth::require_operator(&request)?;
        let work = coordinators::change_group(&self.ctx, request.into_inner(), operator);
        with_deadline(coordinators::CHANGE_MAX, work).await
    }

    async fn revoked(
        &self,
        request: Request<Empty>,
    ) -> Result<Response<RevokedCertificates>, Status> {
        auth::require_viewer(&request)?;
        let state = self.ctx.store.state();
        let revoked = state.coordinators.revoked.iter().cloned().collect();
        Ok(Response::new(RevokedCertificates { revoked }))
    }
}

/// A watcher copies this many events at once. It holds them for as long as its client is behind.
const READ_MAX: usize = 8;

/// The capacity of a watcher's event queue, with the place that is reserved for an error.
const QUEUE: usize = 4;

/// A watcher that accepts no event for this long is disconnected; it can resume where it was.
const SEND_TIMEOUT: Duration = Duration::from_mins(1);

/// A rollout that was started on another coordinator appears here a moment later.
const NEW_ROLLOUT_TIMEOUT: Duration = Duration::from_secs(2);

/// Starts an event stream, which holds its slot until it ends.
async fn start_watch(
    ctx: &Arc<CoordinatorContext>,
    rollout: RolloutId,
    from: u64,
    slot: CallSlot,
) -> Result<ReceiverStream<Result<Document, Status>>, Status> {
    let mut changes = ctx.store.changes();
    let rollout_known = changes.wait_for(|_| ctx.store.state().rollouts.contains_key(&rollout));
    if !matches!(tokio::time::timeout(NEW_ROLLOUT_TIMEOUT, rollout_known).await, Ok(Ok(_))) {
        let why = format!("there is no rollout `{rollout}`: `grayfin rollout list` shows all");
        return Err(auth::status_with(Code::NoSuchObject, tonic::Code::NotFound, &why));
    }

    let (out, stream) = mpsc::channel(QUEUE);
    // Reserve a place in the queue for an error. If a full queue lost the error, the client would
    // take the end of the stream for the end of the rollout.
    let error_permit =
        out.clone().try_reserve_owned().map_err(|e| Status::internal(e.to_string()))?;
    let ctx = Arc::clone(ctx);
    let subscriber = ctx.feeds.subscribe(&ctx, &rollout);

    tokio::spawn(async move {
        let watcher = Watcher { ctx, rollout, subscriber, next: Seq(from.max(1)), out };
        if let Err(status) = watcher.run().await {
            error_permit.send(Err(status));
        }
        drop(slot);
    });
    Ok(ReceiverStream::new(stream))
}

/// After this long without a known leader, nothing new can arrive here; another coordinator may
/// have it.
const LEADERLESS_MAX: Duration = Duration::from_secs(6);

/// Streams one rollout's events to one gRPC client.
struct Watcher {
    ctx: Arc<CoordinatorContext>,
    rollout: RolloutId,
    subscriber: EventSubscriber,
    next: Seq,
    out: mpsc::Sender<Result<Document, Status>>,
}

impl Watcher {
    async fn run(mut self) -> Result<(), Status> {
        // Created once: each new wait takes a lock that all watchers share.
        let ctx = Arc::clone(&self.ctx);
        let mut leaderless = std::pin::pin!(wait_until_leaderless(&ctx));
        let mut stopped = std::pin::pin!(ctx.stopped());

        loop {
            self.subscriber.mark_seen();
            let expects_more = self.send_new().await?;
            if !expects_more {
                return Ok(());
            }
            tokio::select! {
                () = self.subscriber.changed() => {}
                () = self.out.closed() => return Ok(()),
                () = &mut leaderless => {
                    return Err(Status::unavailable("cut off: nobody is known to lead here"));
                }
                () = &mut stopped => {
                    return Err(Status::unavailable("the coordinator stops: watch on another one"));
                }
            }
        }
    }

    /// Sends the available events. Returns whether more may come.
    async fn send_new(&mut self) -> Result<bool, Status> {
        // Read the state before the events, so that every event up to `last_seq` is readable below.
        let state = self.ctx.store.state();
        let progress = state.rollouts.get(&self.rollout).map(|r| (r.last_seq, r.state.is_final()));
        drop(state);

        loop {
            let store = self.ctx.store.as_ref();
            let events = self
                .subscriber
                .events(store, self.next, READ_MAX)
                .map_err(|e| store_damaged_status(&e))?;
            if events.is_empty() {
                break;
            }
            for (seq, event) in events {
                let send = self.out.send(Ok(event));
                tokio::time::timeout(SEND_TIMEOUT, send)
                    .await
                    .map_err(|_| Status::deadline_exceeded("the watcher takes no events"))?
                    .map_err(|_| Status::cancelled("the watcher is gone"))?;
                self.next = seq.next();
            }
        }

        Ok(match progress {
            Some((last_seq, has_ended)) => !has_ended || self.next <= last_seq,
            // The rollout was evicted meanwhile, with its events: it had ended long ago.
            None => false,
        })
    }
}

/// Resolves once no leader has been known for a while.
async fn wait_until_leaderless(ctx: &CoordinatorContext) {
    let mut leadership = ctx.store.leadership();
    loop {
        if leadership.wait_for(|l| l.leader.is_none()).await.is_err() {
            return;
        }
        let leader_known = leadership.wait_for(|l| l.leader.is_some());
        if !matches!(tokio::time::timeout(LEADERLESS_MAX, leader_known).await, Ok(Ok(_))) {
            return;
        }
    }
}

fn store_damaged_status(error: &Error) -> Status {
    tracing::error!(%error, "read events");
    auth::status_with(Code::StoreDamaged, tonic::Code::DataLoss, &error.to_string())
}
