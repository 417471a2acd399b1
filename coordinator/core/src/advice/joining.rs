//! Why a host may not join or leave.

use grayfin_types::Code;

use crate::state::{HostLock, commands::Response};

/// The message for both an unknown token and a wrong secret, so that the caller cannot tell which
/// it was.
pub(crate) const UNKNOWN_TOKEN: &str = "the coordinators do not know this join token: it is wrong, or was \
                             revoked; `grayfin token create` makes a new one";

pub(crate) fn join_refusal(why: impl Into<String>) -> Response {
    Response::refused(Code::JoinRefused, why)
}

pub(crate) fn lock_refusal(lock: &HostLock) -> Response {
    let HostLock { host, rollout, token, .. } = lock;
    let why = format!(
        "rollout `{rollout}` upgrades `{host}` now, under fencing token {token}: wait for its end \
         (`grayfin rollout watch {rollout}`)"
    );
    Response::refused(Code::LockOpen, why)
}
