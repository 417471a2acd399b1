//! The outcome of `rollout abort`. The command waits for it: the next one would be refused before,
//! and a host agent may refuse to leave its host down.

use std::time::Duration;

use grayfin_types::{
    Code, RolloutId,
    host_sequence::LeaveDownStatus,
    reason::Responsible,
    rollout::{HostPhase, RolloutState, RolloutStatus},
};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::cli::{
    client::Client,
    output::{Error, Exit, Output},
    show::fetch_rollout,
    text::{Text, Tone},
    ways_out,
};

const WAIT_MAX: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(super) async fn report_outcome(
    client: &Client,
    id: &RolloutId,
    document: &Value,
    output: Output,
) -> Result<Exit, Error> {
    let status = wait_for_end(client, id, WAIT_MAX, ends_soon).await?;
    output.print_view(document, |width| draw(&status, width))?;
    Ok(Exit::Done)
}

/// Polls while the rollout is ending and `is_patient` returns true, for `limit` at most. Returns
/// the last status, or an error if leaving a host down was refused.
pub(super) async fn wait_for_end(
    client: &Client,
    id: &RolloutId,
    limit: Duration,
    is_patient: fn(&RolloutStatus) -> bool,
) -> Result<RolloutStatus, Error> {
    let deadline = Instant::now() + limit;
    let mut status = fetch_rollout(client, Some(id)).await?;
    while is_pending(&status) && is_patient(&status) && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
        status = fetch_rollout(client, Some(id)).await?;
    }

    // Report a refused `--leave-down` only if no abort is under way or has succeeded since.
    let is_stuck = !is_pending(&status) && status.state != RolloutState::Aborted;
    for run in status.hosts.iter().filter(|run| is_stuck && run.ended_ms.is_none()) {
        if let Some(LeaveDownStatus::Refused { message }) = &run.leave_down {
            return Err(Error::refused(Code::LeaveDownRefused, format!("{}: {message}", run.host))
                .hint(format!("`grayfin explain {id}` lists what you can do now")));
        }
    }
    Ok(status)
}

fn is_leaving_down(status: &RolloutStatus) -> bool {
    status.hosts.iter().any(|run| run.leave_down == Some(LeaveDownStatus::Ordered))
}

fn is_pending(status: &RolloutStatus) -> bool {
    status.state == RolloutState::Aborting || is_leaving_down(status)
}

/// Bringing a host up can take an hour, and so can whatever waits for a person.
fn ends_soon(status: &RolloutStatus) -> bool {
    let is_at_work = |phase| matches!(phase, HostPhase::Working { .. } | HostPhase::Recovering);
    is_leaving_down(status)
        || status.kind().controls_nodes()
            && !status.hosts.iter().any(|run| is_at_work(run.phase))
            && status.waiting.iter().all(|why| why.code.responsible() == Responsible::Automatic)
}

fn draw(status: &RolloutStatus, width: usize) -> Text {
    let id = &status.id;
    let mut out = Text::default();
    let mut add_paragraph = |text: &str| out.paragraph(Tone::Plain, "", text, width);
    if is_leaving_down(status) {
        add_paragraph(&format!(
            "Rollout {id} is still ending: `grayfin explain {id}` says what it waits for."
        ));
    } else if status.state == RolloutState::Aborted {
        add_paragraph(&format!("Rollout {id} has ended."));
    } else {
        add_paragraph(&format!("Rollout {id} ends. If a host is down, it comes up first."));
    }

    for run in status.hosts.iter().filter(|run| run.leave_down == Some(LeaveDownStatus::Done)) {
        add_paragraph(&format!(
            "{} is left down. No other host is stopped until it is repaired.",
            run.host
        ));
        add_paragraph(
            "DolphinDB's recovery and automatic restarts resume: it may copy this host's chunks \
             to the others.",
        );
    }
    if let Some(ways) = &status.ways_out {
        ways_out::append(&mut out, ways, width);
    }
    out
}
