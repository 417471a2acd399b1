//! Reads the answers of older coordinators. Where they lack a view, it is derived from the fields
//! that they do send.

use grayfin_coordinator_core::{
    legacy::status_view::view_from_reasons,
    status_view::{self, lists},
};
use grayfin_proto::clock::system_ms;
use grayfin_types::{
    Code, RolloutId,
    plan::{MaintenanceTurn, PlanResponse},
    rollout::{Explanation, RolloutStatus},
    status_view::{OperatorAction, Preflight, StatusView},
};
use tonic::Status;

use crate::{auth, cli::output::Error};

/// Needed up to format 2.
pub(crate) fn fallback_status(status: &RolloutStatus) -> StatusView {
    status_view::from_status(status, system_ms())
}

/// Needed up to format 2.
pub(crate) fn fallback_explanation(explanation: &Explanation) -> StatusView {
    let action =
        |command: &String| OperatorAction { command: command.clone(), effect: String::new() };
    let actions = explanation.commands.iter().map(action).collect();
    view_from_reasons(explanation.state, &explanation.waiting, actions, system_ms())
}

/// Needed up to format 2.
pub(crate) fn fallback_preflight(response: &PlanResponse) -> Preflight {
    lists::preflight_summary(response)
}

/// The note on what a fallback view lacks.
///
/// Needed up to format 2.
pub(crate) fn fallback_note(rollout: &RolloutId) -> String {
    format!(
        "The coordinator is older than this program, so this view lacks progress and times. \
         `grayfin explain {rollout}` names the commands."
    )
}

/// The note on what an older coordinator's plan lacks.
///
/// Needed up to format 2.
pub(crate) const NO_TIMES: &str =
    "The coordinator is older than this program: it does not say how long a rollout takes.";

/// Needed up to format 8.
pub(crate) fn explain_missing_pages(status: Status) -> Status {
    if status.code() != tonic::Code::Unimplemented {
        return status;
    }
    let why = "the coordinators are too old to draw pages: upgrade them";
    auth::status_with(Code::BadRequest, tonic::Code::InvalidArgument, why)
}

/// Older coordinators drop `renews` and `reboots` from the plan. They would end the turn too early.
///
/// Needed up to format 11.
pub(crate) fn can_keep_turn(response: &PlanResponse, requested: &MaintenanceTurn) -> bool {
    let planned = response.plan.as_ref().and_then(|plan| plan.turn.as_ref());
    planned.is_some_and(|it| it.renews && it.reboots == requested.reboots)
}

/// An older peer reports only its group. Members that descend from no restore all have the same
/// one.
///
/// Needed up to format 10.
pub(crate) fn is_restored_group(peer_group: &str, own_group: &str) -> bool {
    !peer_group.is_empty() && !own_group.is_empty() && peer_group != own_group
}

/// An older coordinator says of a newer request only that its schema is too high.
///
/// Needed up to schema 3.
pub(crate) fn explain_old_coordinator(mut error: Error) -> Error {
    if error.message.contains("`PlanRequest` document has schema") {
        "nothing was started: the coordinators are too old for this command or one of its options"
            .clone_into(&mut error.message);
        error.hints = vec!["upgrade them: `grayfin help migration`".to_owned()];
    }
    error
}

/// Released coordinators tell that they lack an action only in words.
///
/// Needed up to format 13.
pub(crate) fn explain_unknown_action(status: Status) -> Status {
    if !status.message().contains("the action is missing or unknown") {
        return status;
    }
    too_old_status()
}

/// Needed up to format 13.
pub(crate) fn explain_missing_call(status: Status) -> Status {
    if status.code() == tonic::Code::Unimplemented { too_old_status() } else { status }
}

fn too_old_status() -> Status {
    let why = "nothing was changed: the coordinators are too old for this. Upgrade them: `grayfin \
               help migration`";
    auth::status_with(Code::BadRequest, tonic::Code::InvalidArgument, why)
}
