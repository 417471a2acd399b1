//! What exists only for older ledgers and coordinators. `docs/develop/adding.md` explains the
//! marks.
//!
//! `locks.rs` is here too. It is declared in `steps`, so that what the steps share stays private.

use std::time::Duration;

use grayfin_proto::v1::Greeting;
use tonic::Status;

const NO_PACKAGES_BACKOFF: Duration = Duration::from_secs(60);

fn is_unimplemented(status: &Status) -> bool {
    status.code() == tonic::Code::Unimplemented
}

/// The backoff after a coordinator that has no packages service.
///
/// Needed up to format 2.
pub(crate) fn packages_backoff(status: &Status) -> Option<Duration> {
    is_unimplemented(status).then_some(NO_PACKAGES_BACKOFF)
}

/// Needed up to format 2.
pub(crate) fn explain_failed_fetch(status: &Status) -> &str {
    if is_unimplemented(status) {
        "the coordinator is older than this host agent: upgrade it, or copy the package to its \
         directory yourself"
    } else {
        status.message()
    }
}

/// A coordinator that lacks the call has accepted the certificate all the same.
///
/// Needed up to format 2.
pub(crate) fn implied_greeting(status: &Status) -> Option<Greeting> {
    is_unimplemented(status).then(Greeting::default)
}
