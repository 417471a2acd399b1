//! Errors of calls that were not executed, as gRPC statuses.
//!
//! Refusals of a request that was understood are values in its response, not statuses. A status
//! carries its error code in the metadata entry `grayfin-code`, and, if another coordinator is the
//! known leader, its address in `grayfin-leader`; no client needs to parse the message.

use grayfin_proto::net::client::ConnectError;
use grayfin_types::Code;
use tonic::{
    Status,
    metadata::{Ascii, MetadataValue},
};

use crate::raft::StoreRefusal;

/// The metadata entry with the error code.
pub const CODE: &str = "grayfin-code";

/// The metadata entry with the leader's address.
pub const LEADER: &str = "grayfin-leader";

/// The metadata entry that marks a response as possibly stale.
pub const STALE: &str = "grayfin-stale";

/// Builds a status with an error code.
pub fn status_with(code: Code, kind: tonic::Code, message: &str) -> Status {
    let mut status = Status::new(kind, format!("{code}: {message}"));
    status.metadata_mut().insert(CODE, MetadataValue::from_static(code.as_str()));
    status
}

/// Refuses an invalid request.
pub(crate) fn bad_request(why: &str) -> Status {
    status_with(Code::BadRequest, tonic::Code::InvalidArgument, why)
}

/// Describes why a coordinator did not respond, or the error that it returned.
pub(crate) fn describe_status(status: &Status) -> String {
    ConnectError::find_in_chain(status)
        .map_or_else(|| status.message().to_owned(), ToString::to_string)
}

/// Returns whether a status carries this error code.
pub(crate) fn has_code(status: &Status, code: Code) -> bool {
    status.metadata().get(CODE).is_some_and(|value| value.as_bytes() == code.as_str().as_bytes())
}

/// Returns whether a caller was refused for its identity or because of a limit. Such refusals are
/// logged.
pub(crate) fn is_refusal(status: &Status) -> bool {
    matches!(status.code(), tonic::Code::PermissionDenied | tonic::Code::Unauthenticated)
        || [Code::CoordinatorRefused, Code::TooManyHosts].iter().any(|code| has_code(status, *code))
}

/// Builds the status for a command or read that the store refused.
pub fn refusal_status(refusal: &StoreRefusal) -> Status {
    let kind = match refusal {
        StoreRefusal::NotLeader { .. } | StoreRefusal::Group(_) => tonic::Code::FailedPrecondition,
        StoreRefusal::NoQuorum => tonic::Code::Unavailable,
        StoreRefusal::Stopped(_) => tonic::Code::Internal,
    };
    let mut status = Status::new(kind, refusal.to_string());
    status.metadata_mut().insert(CODE, MetadataValue::from_static(refusal.code().as_str()));
    if let StoreRefusal::NotLeader { leader: Some((_, address)) } = refusal
        && let Ok(address) = MetadataValue::<Ascii>::try_from(address.as_str())
    {
        status.metadata_mut().insert(LEADER, address);
    }
    status
}
