//! The question at a planned pause. Only a yes to this very pause resumes the rollout.

use std::time::Duration;

use grayfin_language::translate;
use grayfin_proto::{
    cli::{command_line, input::parse_yes_no},
    v1::{ControlAction, ControlRequest},
};
use grayfin_types::{
    health::HealthLevel,
    rollout::RolloutStatus,
    status_view::{HostGroup, Wait},
};
use tokio::time::sleep;

use crate::cli::{
    client::{Client, new_request_id},
    control::{control_request, request_control},
    output::{Error, Exit, Output},
    show, status_view,
};

const KEYBOARD_INTERVAL: Duration = Duration::from_millis(100);
const STATUS_INTERVAL: Duration = Duration::from_secs(1);

/// Whether the viewer has started this rollout, and is to be asked now.
pub(super) fn is_due(client: &Client, status: &RolloutStatus) -> bool {
    status.planned_pause
        && !status.stale
        && client.is_named(&status.by)
        && command_line::is_foreground()
}

/// Returns `false` if the operator declines, and `true` once the pause is over: by this answer, or
/// because something else has happened.
pub(super) async fn ask(
    client: &Client,
    paused: &RolloutStatus,
    output: Output,
) -> Result<bool, Error> {
    let is_yes = tokio::select! {
        answer = read_answer() => answer.map_err(|e| Error::from_chain(Exit::Internal, &e))?,
        () = until_changed(client, paused) => {
            output.print_note("");
            return Ok(true);
        }
    };

    if !is_yes {
        return Ok(false);
    }

    let current = show::fetch_rollout(client, Some(&paused.id)).await?;
    if !current.stale && is_same_pause(paused, &current) {
        let request = ControlRequest {
            request_id: new_request_id(),
            rollout: paused.id.to_string(),
            ..control_request(ControlAction::EndPause, None)
        };
        request_control(client, &request).await?;
    } else {
        output.print_note("Your answer was not used: the situation has changed meanwhile.");
    }
    Ok(true)
}

async fn read_answer() -> std::io::Result<bool> {
    let question = format!("{} [y/n] ", translate("Continue with the next host?"));
    command_line::open_question(&question)?;
    loop {
        match command_line::poll_answer()?.map(|it| parse_yes_no(&it)) {
            Some(Some(is_yes)) => return Ok(is_yes),
            Some(None) => command_line::open_question(&question)?,
            None => sleep(KEYBOARD_INTERVAL).await,
        }
    }
}

async fn until_changed(client: &Client, paused: &RolloutStatus) {
    loop {
        sleep(STATUS_INTERVAL).await;
        let status = show::fetch_rollout(client, Some(&paused.id)).await;
        if status.is_ok_and(|it| !it.stale && !is_same_pause(paused, &it)) {
            return;
        }
    }
}

/// A new wait or alarm makes it another one: the screen above the question must show it. One that
/// ends does not.
fn is_same_pause(paused: &RolloutStatus, current: &RolloutStatus) -> bool {
    let [before, now] = [paused, current].map(status_view::from_status);
    let [done_before, done_now] = [&before, &now]
        .map(|view| view.hosts.iter().filter(|it| it.group == HostGroup::Done).count());
    let [level_before, level_now] = [&before, &now].map(|view| Some(view.health.as_ref()?.level));
    let was_shown = |wait: &Wait| {
        status_view::is_plain_pause(current, wait)
            || before.waits.iter().any(|it| it.code == wait.code)
    };

    current.planned_pause
        && done_now == done_before
        && now.waits.iter().all(was_shown)
        && (level_now == level_before || level_now == Some(HealthLevel::Serves))
}
