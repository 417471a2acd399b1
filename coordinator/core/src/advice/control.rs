//! Why an operator's command on a rollout is refused.

use grayfin_types::{Code, HostId, RolloutId, rollout::RolloutState};

use crate::state::commands::{Response, wrong_state};

pub(crate) fn no_such_rollout(id: &RolloutId) -> Response {
    Response::refused(Code::NoSuchObject, format!("there is no rollout `{id}`"))
}

pub(crate) fn refuse_up(id: &RolloutId, host: &HostId) -> Response {
    wrong_state(format!(
        "`{host}` is up, so there is nothing to leave out: `grayfin explain {id}` says what it \
         waits for"
    ))
}

pub(crate) fn refuse_busy(host: &HostId) -> Response {
    wrong_state(format!(
        "the host agent still works on `{host}`: wait until it has finished or failed"
    ))
}

pub(crate) fn state_label(state: Option<RolloutState>) -> String {
    state.map_or_else(|| "gone".to_owned(), |s| s.to_string())
}
