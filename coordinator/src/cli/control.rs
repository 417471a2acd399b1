//! Sends an operator's control request, and describes its outcome.

use std::collections::BTreeSet;

use grayfin_coordinator_core::gates::Gate;
use grayfin_proto::v1::{ControlAction, ControlRequest};
use grayfin_types::{HostId, memory::describe_objects};
use serde_json::json;

use crate::cli::{
    abort,
    client::{CONTROL_MAX, Client, operator_client},
    output::{Error, Exit, Output, ensure_accepted},
    show,
};

pub(super) fn control_request(action: ControlAction, host: Option<&HostId>) -> ControlRequest {
    let host = host.map(ToString::to_string).unwrap_or_default();
    ControlRequest { action: action.into(), host, ..ControlRequest::default() }
}

/// Sends a control request. A refusal is an error.
pub(super) async fn request_control(
    client: &Client,
    request: &ControlRequest,
) -> Result<(), Error> {
    let id = &request.rollout;
    let (command, _) = action_names(request.action());
    let answer = client
        .call(CONTROL_MAX, async |channel| operator_client(channel).control(request.clone()).await)
        .await?;

    let (subject, hint) = if id.is_empty() {
        let hint = "`grayfin hosts` and `grayfin lock show` show the present state".to_owned();
        (format!("host {}", request.host), hint)
    } else {
        (format!("rollout {id}"), format!("`grayfin explain {id}` lists what you can do now"))
    };
    ensure_accepted(answer, format!("{subject}: `{command}` was refused"))
        .map_err(|error| error.hint(hint))
}

/// Sends a control request, and prints the outcome. A refusal is an error.
pub(crate) async fn send_control(
    client: &Client,
    request: ControlRequest,
    output: Output,
) -> Result<Exit, Error> {
    let earlier_losses = fetch_accepted_losses(client, &request).await;
    request_control(client, &request).await?;

    let id = &request.rollout;
    let (_, action_name) = action_names(request.action());
    let mut document = json!({ "id": id, "action": action_name, "accepted": true });
    let is_abort = matches!(request.action(), ControlAction::Abort | ControlAction::LeaveDown);
    if is_abort && let Ok(id) = id.parse() {
        return abort::report_outcome(client, &id, &document, output).await;
    }

    if !request.host.is_empty()
        && let Some(fields) = document.as_object_mut()
    {
        fields.insert("host".to_owned(), json!(request.host));
    }
    let mut text = describe_outcome(&request) + "\n";
    if let Some((earlier, current)) =
        earlier_losses.zip(fetch_accepted_losses(client, &request).await)
        && let losses = &current - &earlier
        && let Some(fields) = document.as_object_mut().filter(|_| !losses.is_empty())
    {
        text.push_str(&format!(
            "You have accepted the loss of {names}.",
            names = describe_objects(&losses)
        ));
        text.push('\n');
        fields.insert("accepted_losses".to_owned(), json!(losses));
    }
    output.print_json_or_text(&document, || text)?;
    Ok(Exit::Done)
}

/// The objects and feeds that a rollout has given up, if the request may add to them.
async fn fetch_accepted_losses(
    client: &Client,
    request: &ControlRequest,
) -> Option<BTreeSet<String>> {
    let may_accept = matches!(request.action(), ControlAction::Resume | ControlAction::Retry);
    let id = request.rollout.parse().ok().filter(|_| may_accept)?;
    let caveats = show::fetch_rollout(client, Some(&id)).await.ok()?.caveats;
    Some(&caveats.given_up | &caveats.silent_feeds)
}

/// Describes the effect of an accepted request.
fn describe_outcome(request: &ControlRequest) -> String {
    let id = &request.rollout;
    let host = &request.host;
    match request.action() {
        ControlAction::Unspecified => "Nothing happens.".to_owned(),
        ControlAction::Pause => {
            format!("Rollout {id} pauses. The present host is finished first.")
        }
        ControlAction::Retry | ControlAction::Resume
            if request.overrides.contains_key(Gate::FailedVersion.name()) =>
        {
            format!(
                "Rollout {id} accepts the failures of its version so far. A later one holds it \
                 back again."
            )
        }
        ControlAction::Retry | ControlAction::Resume if !request.overrides.is_empty() => {
            format!("Rollout {id} takes your word, for this host only.")
        }
        ControlAction::Resume | ControlAction::EndPause => format!("Rollout {id} continues."),
        ControlAction::Abort | ControlAction::LeaveDown => {
            format!("Rollout {id} ends. If a host is down, it comes up first.")
        }
        ControlAction::Retry => format!("Rollout {id} retries."),
        ControlAction::AcknowledgeLoss => {
            format!("The lost or unverified rows of rollout {id} no longer block its cluster.")
        }
        ControlAction::Skip if host.is_empty() => {
            format!("Rollout {id} leaves the host out.")
        }
        ControlAction::Skip => format!("Rollout {id} leaves {host} out."),
        ControlAction::RollbackHost => format!(
            "The host goes back to the version that it had. Rollout {id} stays halted: then retry \
             or abort it."
        ),
        ControlAction::GiveBack | ControlAction::AwaitReboot => {
            "The turn ends when the nodes are up.".to_owned()
        }
        ControlAction::BreakHold => format!(
            "The lock on {host} is broken, and rollout {id} has ended. Nothing was changed on \
             {host}."
        ),
        ControlAction::AttestPoweredOff => {
            format!("{host} counts as dead. Grayfin does not wait for it any more.")
        }
        ControlAction::AcknowledgeHost if request.clears_version => {
            format!(
                "{host} no longer counts as failed. Nor does a version that has failed only there."
            )
        }
        ControlAction::AcknowledgeHost => {
            format!("{host} no longer counts as failed. A version that has failed still does.")
        }
        ControlAction::MuteHost => format!(
            "{host} is muted until it is healthy or locked again. That clears no failure. If \
             nothing else is unfinished, its cluster gets no more alarms."
        ),
        ControlAction::Readmit => format!("{host} may be upgraded again."),
    }
}

/// Returns the command's name, and the action's name in JSON, which must stay stable.
pub(super) const fn action_names(action: ControlAction) -> (&'static str, &'static str) {
    let name = match action {
        ControlAction::Unspecified => "nothing",
        ControlAction::Pause => "pause",
        ControlAction::Resume | ControlAction::EndPause => "resume",
        ControlAction::Abort => "abort",
        ControlAction::Retry => "retry",
        ControlAction::AcknowledgeLoss => "acknowledge-loss",
        ControlAction::AcknowledgeHost => "host acknowledge",
        ControlAction::LeaveDown => "abort --leave-down",
        ControlAction::Skip => "skip",
        ControlAction::RollbackHost => "rollback-host",
        ControlAction::GiveBack | ControlAction::AwaitReboot => "turn --end",
        ControlAction::BreakHold => return ("lock break", "hold break"),
        ControlAction::AttestPoweredOff => return ("host declare-dead", "hold attest"),
        ControlAction::MuteHost => "host mute",
        ControlAction::Readmit => "host readmit",
    };
    (name, name)
}
