//! Authentication, authorization and concurrency limits of gRPC calls.

mod limited_body;
mod rpc_status;

use std::{convert::Infallible, future::Future, net::SocketAddr, sync::Arc, time::Duration};

use grayfin_coordinator_core::{Response as CmdResponse, State, apply::requests::ID_REUSED};
use grayfin_proto::{
    net::server::{CallSlot, ConcurrencyLimits},
    tls::certificates::{self, Identity},
    v1::{ControlResponse, Document},
    wire::{self, VERSION, documents},
};
use grayfin_types::{Code, Generation, HostId, RolloutId};
use serde::de::DeserializeOwned;
use tonic::{
    Request, Response, Status,
    body::Body,
    codegen::{BoxFuture, Context, Poll, Service, http},
    metadata::MetadataMap,
    server::NamedService,
};

pub(crate) use self::limited_body::LimitedBody;
pub use self::rpc_status::{CODE, LEADER, STALE, refusal_status, status_with};
pub(crate) use self::rpc_status::{bad_request, describe_status, has_code, is_refusal};
use crate::raft::Store;

/// A read waits up to 2 s for leadership to be confirmed.
pub(crate) const READ_MAX: Duration = Duration::from_secs(5);

pub(crate) async fn with_deadline<T>(
    limit: Duration,
    work: impl Future<Output = Result<T, Status>>,
) -> Result<Response<T>, Status> {
    match tokio::time::timeout(limit, work).await {
        Ok(outcome) => outcome.map(Response::new),
        Err(_) => Err(status_with(
            Code::NoQuorum,
            tonic::Code::DeadlineExceeded,
            "no answer in time: the outcome is unknown; the same request may be sent again",
        )),
    }
}

pub(crate) fn parse_document<T: DeserializeOwned>(
    type_name: &'static str,
    document: Option<&Document>,
) -> Result<T, Status> {
    documents::read_request(type_name, document)
        .map_err(|e| bad_request(&format!("{e}{}", source_suffix(&e))))
}

fn source_suffix(error: &dyn std::error::Error) -> String {
    error.source().map(|source| format!(": {source}")).unwrap_or_default()
}

pub(crate) fn control_answer(response: CmdResponse) -> ControlResponse {
    let refused =
        |code: Code, why: String| ControlResponse { accepted: false, code: code.to_string(), why };
    match response {
        CmdResponse::Done => {
            ControlResponse { accepted: true, code: String::new(), why: String::new() }
        }
        CmdResponse::Ignored { why } => refused(Code::WrongState, why),
        CmdResponse::Refused { code, why } => refused(code, why),
        // These answer other kinds of commands, so the request ID was used before.
        CmdResponse::Registered { .. }
        | CmdResponse::Started { .. }
        | CmdResponse::Allocated { .. }
        | CmdResponse::Committed { .. }
        | CmdResponse::Permit { .. } => refused(Code::BadRequest, ID_REUSED.to_owned()),
    }
}

/// The maximum length of a request id.
const REQUEST_ID_MAX: usize = 128;

/// The maximum length of an operator's reason that is stored.
const REASON_MAX: usize = 4_096;

/// Validates the id of a mutating request: a retry must be recognizable as one.
pub(crate) fn check_request_id(id: &str) -> Result<(), Status> {
    if id.is_empty() || id.len() > REQUEST_ID_MAX {
        let why = format!("each request needs an ID of its own, with 1 to {REQUEST_ID_MAX} bytes");
        return Err(bad_request(&why));
    }
    Ok(())
}

/// Checks the reason that an operator gives.
pub(crate) fn check_reason(reason: &str) -> Result<(), Status> {
    if reason.len() > REASON_MAX {
        let why = format!("a reason has {REASON_MAX} bytes at most");
        return Err(bad_request(&why));
    }
    Ok(())
}

/// Generates a rollout id that people can type. `apply` refuses one that is taken.
pub(crate) fn new_rollout_id(state: &State) -> RolloutId {
    loop {
        let random = uuid::Uuid::new_v4().simple().to_string();
        let short = random.get(..8).unwrap_or(&random);
        let id = RolloutId::new(short).expect("hex digits are a valid id");
        if !state.rollouts.contains_key(&id) {
            return id;
        }
    }
}

/// Returns the caller's identity.
pub fn caller_identity<T>(request: &Request<T>) -> Result<Identity, Status> {
    certificates::peer_identity(request)
        .map_err(|e| status_with(Code::BadIdentity, tonic::Code::Unauthenticated, &e.to_string()))
}

fn not_allowed(caller: &Identity, action: &str) -> Status {
    let why = format!("`{caller}` may not {action}: use a certificate of another role");
    status_with(Code::NotAllowed, tonic::Code::PermissionDenied, &why)
}

/// A caller who may change things.
#[derive(Debug, Clone)]
pub struct Operator {
    /// The name in the certificate.
    pub name: String,
    /// Serial number of the certificate that was used.
    pub certificate: String,
}

/// Requires an operator, and returns it. The certificate that was used is logged.
pub fn require_operator<T>(request: &Request<T>) -> Result<Operator, Status> {
    match caller_identity(request)? {
        Identity::Operator(name) => {
            let certificate = certificates::peer_serial(request);
            tracing::info!(route = route(request), by = name, certificate, "an operator calls");
            Ok(Operator { name, certificate })
        }
        other @ (Identity::Viewer(_) | Identity::HostAgent { .. } | Identity::Coordinator(_)) => {
            Err(not_allowed(&other, "change anything"))
        }
    }
}

/// Returns whether the caller is an operator, for calls that a viewer may make as well. Nothing is
/// logged.
pub fn is_operator<T>(request: &Request<T>) -> bool {
    matches!(caller_identity(request), Ok(Identity::Operator(_)))
}

/// Requires a viewer or an operator, and returns the name.
pub fn require_viewer<T>(request: &Request<T>) -> Result<String, Status> {
    match caller_identity(request)? {
        Identity::Operator(name) | Identity::Viewer(name) => Ok(name),
        other @ (Identity::HostAgent { .. } | Identity::Coordinator(_)) => {
            Err(not_allowed(&other, "call the operators' service"))
        }
    }
}

/// Requires a host agent or a coordinator: only they may fetch packages.
pub fn authorize_fetch<T>(request: &Request<T>, state: &State) -> Result<(), Status> {
    match caller_identity(request)? {
        Identity::HostAgent { .. } => require_current_agent(request, state).map(drop),
        Identity::Coordinator(_) => Ok(()),
        other @ (Identity::Operator(_) | Identity::Viewer(_)) => {
            Err(not_allowed(&other, "fetch packages"))
        }
    }
}

/// Requires another coordinator, and returns its id.
pub fn require_coordinator<T>(request: &Request<T>) -> Result<u64, Status> {
    match caller_identity(request)? {
        Identity::Coordinator(id) => Ok(id),
        other @ (Identity::Operator(_) | Identity::Viewer(_) | Identity::HostAgent { .. }) => {
            let why =
                format!("`{other}` is not a coordinator, and only coordinators may call this");
            Err(status_with(Code::NotAllowed, tonic::Code::PermissionDenied, &why))
        }
    }
}

/// Requires a host agent whose certificate is current: no newer one was issued, and the host has
/// not left. Returns its host and generation. A session is refused with a message of its own.
pub fn require_current_agent<T>(
    request: &Request<T>,
    state: &State,
) -> Result<(HostId, Generation), Status> {
    let (host, generation) = require_host_agent(request)?;
    if state.is_superseded(&host, generation) {
        let why =
            format!("`{host}` has left, or has a newer certificate: this one is no longer valid");
        return Err(status_with(Code::BadIdentity, tonic::Code::PermissionDenied, &why));
    }
    Ok((host, generation))
}

/// Requires a host agent, and returns its host and generation.
pub fn require_host_agent<T>(request: &Request<T>) -> Result<(HostId, Generation), Status> {
    match caller_identity(request)? {
        Identity::HostAgent { host, generation } => Ok((host, generation)),
        other @ (Identity::Operator(_) | Identity::Viewer(_) | Identity::Coordinator(_)) => {
            Err(not_allowed(&other, "speak as a host agent"))
        }
    }
}

// The middleware in front of each service: who may call it, and how many calls one client may have
// in flight. Both are decided before any of the request is read, because some services take
// messages of many megabytes. Every refusal, here or by the handler, is logged.

/// The limit on one host agent's sessions and other calls to the same service. It has one session,
/// and occasionally a second that has just begun.
const OF_HOST_AGENT: usize = 16;

/// The limit on any one caller's concurrent calls to the other services.
const OF_ANYBODY: usize = 256;

/// The only call from operators and viewers that a diverged coordinator serves.
const GROUP_STATUS: &str = "/grayfin.v1.Operator/Coordinators";

/// The calls among Grayfin's own programs. The public API is in another package.
const INTERNAL_CALLS: &str = "/grayfin.v1.";

/// The internal calls that are admitted from any release. A session checks its hello, which names
/// the version.
const CALLS_OF_ANY_RELEASE: [&str; 3] = [
    "/grayfin.v1.Admission/Greet",
    "/grayfin.v1.HostAgentLink/RenewCertificate",
    "/grayfin.v1.HostAgentLink/Session",
];

fn require_same_release(route: &str, headers: &http::HeaderMap) -> Result<(), Status> {
    let user_agent = headers.get(http::header::USER_AGENT).and_then(|it| it.to_str().ok());
    if !route.starts_with(INTERNAL_CALLS)
        || CALLS_OF_ANY_RELEASE.contains(&route)
        || user_agent.is_some_and(wire::is_own_user_agent)
    {
        return Ok(());
    }
    Err(bad_request(&format!(
        "this program is of another release than the coordinator, which runs Grayfin {VERSION}: \
         install that version on this machine"
    )))
}

/// Describes that a coordinator is diverged, and what to run.
pub(crate) fn describe_divergence(id: u64) -> String {
    format!(
        "coordinator {id} lacks the state that was restored before it was added: `grayfin \
         coordinator status` names the repair"
    )
}

/// Middleware that authorizes each gRPC call and limits concurrent calls.
#[derive(Debug, Clone)]
pub(crate) struct AuthLayer<S> {
    service: S,
    authorize: fn(&Request<()>) -> Result<(), Status>,
    max: usize,
    calls_in_flight: Arc<ConcurrencyLimits>,
    /// The large messages currently arriving, for services that count them.
    large_messages: Option<Arc<ConcurrencyLimits>>,
    /// The store that operators and viewers are served from, for services that they may call.
    store: Option<Arc<dyn Store>>,
}

impl<S> AuthLayer<S> {
    /// Admits any caller with a certificate: each handler checks the role.
    pub(crate) fn for_any_role(service: S, store: &Arc<dyn Store>) -> Self {
        Self { store: Some(Arc::clone(store)), ..Self::new(service, OF_ANYBODY, |_| Ok(())) }
    }

    /// Admits operators and viewers.
    pub(crate) fn for_users(service: S, store: &Arc<dyn Store>) -> Self {
        Self { authorize: |it| require_viewer(it).map(drop), ..Self::for_any_role(service, store) }
    }

    /// Admits other coordinators.
    pub(crate) fn for_coordinators(service: S) -> Self {
        Self::new(service, OF_ANYBODY, |it| require_coordinator(it).map(drop))
    }

    /// Admits host agents.
    pub(crate) fn for_host_agents(service: S) -> Self {
        let layer = Self::new(service, OF_HOST_AGENT, |it| require_host_agent(it).map(drop));
        Self { large_messages: Some(Arc::default()), ..layer }
    }

    fn new(service: S, max: usize, authorize: fn(&Request<()>) -> Result<(), Status>) -> Self {
        Self {
            service,
            authorize,
            max,
            calls_in_flight: Arc::default(),
            large_messages: None,
            store: None,
        }
    }

    /// Acquires a slot for a call, if its caller is authorized and below the concurrency limit.
    fn admit(
        &self,
        request: &Request<()>,
        headers: &http::HeaderMap,
    ) -> Result<Arc<CallSlot>, Status> {
        (self.authorize)(request)?;
        require_same_release(route(request), headers)?;
        if let Some(store) = self.store.as_deref().filter(|store| store.is_diverged())
            && require_viewer(request).is_ok()
            && route(request) != GROUP_STATUS
        {
            // A diverged coordinator would respond from a wrong state, and does not know all
            // revoked certificates. `NoQuorum` makes the CLI try the next coordinator.
            let why = describe_divergence(store.id());
            return Err(status_with(Code::NoQuorum, tonic::Code::Unavailable, &why));
        }

        let caller = caller_identity(request)?.to_string();
        let slot = self.calls_in_flight.try_acquire(&caller, self.max);
        let why = || format!("`{caller}` has {} calls under way: try again", self.max);
        slot.map(Arc::new).ok_or_else(|| Status::unavailable(why()))
    }
}

impl<S> Service<http::Request<Body>> for AuthLayer<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<http::Response<Body>, Infallible>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let (mut parts, body) = request.into_parts();
        parts.extensions.insert(Route(parts.uri.path().to_owned()));
        // Authorization needs a tonic request. Move the extensions into an empty one, and back.
        let head =
            Request::from_parts(MetadataMap::new(), std::mem::take(&mut parts.extensions), ());
        let call = Call::from_request(&head);
        let admission = self.admit(&head, &parts.headers);
        let (_, extensions, ()) = head.into_parts();
        parts.extensions = extensions;

        let slot = match admission {
            Ok(slot) => slot,
            Err(status) => {
                call.log_refusal(&status);
                return Box::pin(async move { Ok(status.into_http::<Body>()) });
            }
        };
        parts.extensions.insert(Arc::clone(&slot));

        let body = match &self.large_messages {
            Some(large) => Body::new(LimitedBody::new(body, &call.caller, large)),
            None => body,
        };
        let future = self.service.call(http::Request::from_parts(parts, body));
        Box::pin(async move {
            let response = future.await?;
            // The call was in flight until here. A stream that continues holds the slot itself.
            drop(slot);
            Ok(call.inspect_response(response))
        })
    }
}

impl<S: NamedService> NamedService for AuthLayer<S> {
    const NAME: &'static str = S::NAME;
}

/// Returns the slot that keeps a call counted, for a call that continues as a stream.
pub(crate) fn slot_of<T>(request: &Request<T>) -> Option<Arc<CallSlot>> {
    request.extensions().get().cloned()
}

/// The path of a call: several services have a `Plan`.
#[derive(Debug, Clone)]
struct Route(String);

/// Returns the path of a call, such as `/grayfin.v1.Fleet/Plan`.
fn route<T>(request: &Request<T>) -> &str {
    request.extensions().get::<Route>().map_or("", |route| route.0.as_str())
}

/// Who calls what, for the log.
struct Call {
    route: String,
    caller: String,
    from: Option<SocketAddr>,
}

impl Call {
    fn from_request(request: &Request<()>) -> Self {
        let caller =
            caller_identity(request).map_or_else(|_| "nobody".to_owned(), |it| it.to_string());
        Self { route: route(request).to_owned(), caller, from: request.remote_addr() }
    }

    fn log_refusal(&self, status: &Status) {
        let Self { route, caller, from } = self;
        tracing::warn!(route, who = caller, ?from, why = status.message(), "call refused");
    }

    /// Inspects a service's response. A request that was too large is refused with a message that
    /// says what to do.
    fn inspect_response(&self, response: http::Response<Body>) -> http::Response<Body> {
        let Some(status) = Status::from_header_map(response.headers()) else { return response };
        // No handler returns this code: the request was not read.
        if status.code() == tonic::Code::OutOfRange {
            let status = too_large(&status);
            self.log_refusal(&status);
            return status.into_http::<Body>();
        }
        if is_refusal(&status) {
            self.log_refusal(&status);
        }
        response
    }
}

/// Rewrites the status but keeps the numbers: the request's size and the limit.
fn too_large(status: &Status) -> Status {
    let message = status.message();
    let numbers = message.split_once("too large: ").map_or(message, |(_, numbers)| numbers);
    let why = format!(
        "the request is too large: {numbers}; name less in one request, and give shorter reasons"
    );
    bad_request(&why)
}

#[cfg(test)]
mod tests {
    use super::{
        limited_body::{AT_ONCE, LARGE},
        *,
    };

    #[test]
    fn a_request_that_is_too_large_is_refused_with_its_size_the_limit_and_what_to_do() {
        let said = "Error, decoded message length too large: found 7 bytes, the limit is: 5 bytes";
        let status = too_large(&Status::out_of_range(said));
        assert_eq!(
            status.message(),
            "GF0703: the request is too large: found 7 bytes, the limit is: 5 bytes; name less in \
             one request, and give shorter reasons"
        );
        assert!(has_code(&status, Code::BadRequest));
    }

    fn head(length: usize) -> Vec<u8> {
        let length = u32::try_from(length).unwrap();
        [&[0][..], &length.to_be_bytes()[..]].concat()
    }

    #[test]
    fn concurrent_large_messages_are_limited_per_sender_and_small_ones_are_not() {
        let large = Arc::default();
        let body = |who| LimitedBody::new(Body::empty(), who, &large);
        let mut all: Vec<LimitedBody> = (0..AT_ONCE).map(|_| body("db1")).collect();
        assert!(all.iter_mut().all(|one| one.admit_data(&head(LARGE + 1))));
        assert!(!body("db1").admit_data(&head(LARGE + 1)));
        assert!(body("db2").admit_data(&head(LARGE + 1)));
        assert!(body("db1").admit_data(&[head(2), vec![7, 7], head(0), head(LARGE)].concat()));
        // The first one is there, and a small one follows: its head comes in two parts.
        let first = all.first_mut().unwrap();
        assert!(first.admit_data(&vec![7; LARGE]) && first.admit_data(&[7, 0, 0]));
        assert!(!body("db1").admit_data(&head(LARGE + 1)), "it may not have been read yet");
        assert!(first.admit_data(&[0, 0, 1, 7]));
        assert!(body("db1").admit_data(&head(LARGE + 1)));
    }
}
