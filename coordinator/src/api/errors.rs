//! Every error of the API is a status with `google.rpc.ErrorInfo`, whose reason is Grayfin's code.

use std::{collections::HashMap, convert::Infallible};

use grayfin_proto::v1::ControlResponse;
use grayfin_types::{
    Code,
    plan::PlanResponse,
    reason::{CheckDecision, Reason},
    text::ellipsize,
};
use tonic::{
    Status,
    body::Body,
    codegen::{BoxFuture, Context, Poll, Service, http},
    server::NamedService,
};
use tonic_types::{ErrorDetails, StatusExt};

use crate::auth;

const DOMAIN: &str = "grayfin";

/// Converts an internal status for the public API: the error code and the leader's address move
/// from its metadata into a standard `ErrorInfo`.
pub(super) fn public_status(status: Status) -> Status {
    if !status.details().is_empty() || status.code() == tonic::Code::Ok {
        return status;
    }

    let entry = |key| status.metadata().get(key).and_then(|it| it.to_str().ok());
    // Standard gRPC clients retry at another address after `UNAVAILABLE`.
    let kind = if auth::has_code(&status, Code::NotLeader) {
        tonic::Code::Unavailable
    } else {
        status.code()
    };
    let default_reason = if kind == tonic::Code::Unavailable { "UNAVAILABLE" } else { "UNKNOWN" };
    let reason = entry(auth::CODE).unwrap_or(default_reason);
    let metadata: HashMap<String, String> = entry(auth::LEADER)
        .map(|leader| ("leader".to_owned(), leader.to_owned()))
        .into_iter()
        .collect();

    Status::with_error_details(
        kind,
        status.message(),
        ErrorDetails::with_error_info(reason, DOMAIN, metadata),
    )
}

/// The status code for a request that was understood, and refused.
fn refusal_kind(code: Code) -> tonic::Code {
    if code == Code::BadRequest {
        tonic::Code::InvalidArgument
    } else if code == Code::NoSuchObject {
        tonic::Code::NotFound
    } else {
        tonic::Code::FailedPrecondition
    }
}

pub(super) fn ensure_accepted(answer: &ControlResponse) -> Result<(), Status> {
    if answer.accepted {
        return Ok(());
    }
    let code = Code::from_text(&answer.code).unwrap_or(Code::Internal);
    Err(auth::status_with(code, refusal_kind(code), &answer.why))
}

/// A status travels in a header, and stock clients accept 8 KiB of them. Messages are
/// percent-encoded there.
const REASONS_MAX: usize = 5;
const TEXT_BYTES_MAX: usize = 400;

/// Says why a rollout was not started: first what blocks it, then what it waits for.
pub(super) fn not_started(response: &PlanResponse) -> Status {
    let mut findings: Vec<_> =
        response.findings.iter().filter(|it| it.overridden.is_none()).collect();
    findings.sort_by_key(|it| !matches!(it.decision, CheckDecision::Block { .. }));
    let reasons: Vec<&Reason> =
        findings.iter().flat_map(|it| it.decision.reasons()).take(REASONS_MAX).collect();
    let Some(first) = reasons.first() else {
        return auth::status_with(
            Code::Internal,
            tonic::Code::Internal,
            "the rollout was not started",
        );
    };

    let mut details = ErrorDetails::with_error_info(first.code.as_str(), DOMAIN, HashMap::new());
    for reason in &reasons {
        details.add_precondition_failure_violation(
            reason.code.as_str(),
            ellipsize(&reason.subject, 100),
            ellipsize(&reason.evidence, TEXT_BYTES_MAX),
        );
    }

    let [subject, evidence, remedy] = [&first.subject, &first.evidence, first.remedy.as_str()]
        .map(|it| ellipsize(it, TEXT_BYTES_MAX));
    let message = format!("{}: {subject}: {evidence}; {remedy}", first.code);
    Status::with_error_details(
        refusal_kind(first.code),
        ellipsize(&message, 2 * TEXT_BYTES_MAX),
        details,
    )
}

/// Middleware that applies [`public_status`] to every call that fails before its first message,
/// whoever refuses it.
#[derive(Debug, Clone)]
pub(super) struct WithErrorInfo<S>(pub(super) S);

impl<S> Service<http::Request<Body>> for WithErrorInfo<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<http::Response<Body>, Infallible>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let future = self.0.call(request);
        Box::pin(async move {
            let response = future.await?;
            Ok(match Status::from_header_map(response.headers()) {
                Some(status) => public_status(status).into_http(),
                None => response,
            })
        })
    }
}

impl<S: NamedService> NamedService for WithErrorInfo<S> {
    const NAME: &'static str = S::NAME;
}
