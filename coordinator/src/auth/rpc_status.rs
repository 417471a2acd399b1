//! Errors of calls that did not happen, as gRPC statuses.
//!
//! Refusals of a request that was understood are values in its answer, not statuses. A status
//! carries its error code in the metadata entry `grayfin-code`, and the leader's address, where it
//! is known and another coordinator leads, in `grayfin-leader`; nobody needs to read its text.

use grayfin_proto::client::ConnectError;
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

/// The metadata entry of an answer that may be old.
pub const STALE: &str = "grayfin-stale";

/// Makes a status with an error code.
pub fn status_with(code: Code, kind: tonic::Code, message: &str) -> Status {
    let mut status = Status::new(kind, format!("{code}: {message}"));
    status.metadata_mut().insert(CODE, MetadataValue::from_static(code.as_str()));
    status
}

/// Refuses a request that makes no sense.
pub(crate) fn bad_request(why: &str) -> Status {
    status_with(Code::BadRequest, tonic::Code::InvalidArgument, why)
}

/// Says why a coordinator gave no answer, or what it answered.
pub(crate) fn describe_status(status: &Status) -> String {
    ConnectError::find(status).map_or_else(|| status.message().to_owned(), ToString::to_string)
}

/// Tells whether a status carries this error code.
pub(crate) fn has_code(status: &Status, code: Code) -> bool {
    status.metadata().get(CODE).is_some_and(|found| found.as_bytes() == code.as_str().as_bytes())
}

/// Tells whether a caller was refused for who it is, or because there are too many: that is logged.
pub(crate) fn is_refusal(status: &Status) -> bool {
    matches!(status.code(), tonic::Code::PermissionDenied | tonic::Code::Unauthenticated)
        || [Code::CoordinatorRefused, Code::TooManyHosts].iter().any(|code| has_code(status, *code))
}

/// Makes the status for a command or read that the store did not answer.
pub fn refused(refused: &StoreRefusal) -> Status {
    let kind = match refused {
        StoreRefusal::NotLeader { .. } | StoreRefusal::Group(_) => tonic::Code::FailedPrecondition,
        StoreRefusal::NoQuorum => tonic::Code::Unavailable,
        StoreRefusal::Stopped(_) => tonic::Code::Internal,
    };
    let mut status = Status::new(kind, refused.to_string());
    status.metadata_mut().insert(CODE, MetadataValue::from_static(refused.code().as_str()));
    if let StoreRefusal::NotLeader { leader: Some((_, address)) } = refused
        && let Ok(address) = MetadataValue::<Ascii>::try_from(address.as_str())
    {
        status.metadata_mut().insert(LEADER, address);
    }
    status
}
