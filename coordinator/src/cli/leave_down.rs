//! The outcome of `rollout abort --leave-down`. The host agent may still refuse it, so the command waits for that.

use std::time::Duration;

use grayfin_types::{
    Code, RolloutId,
    host_sequence::LeaveDownStatus,
    rollout::{RolloutState, RolloutStatus},
};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::cli::{
    client::Client,
    output::{Error, Exit, Output},
    show::fetch_rollout,
};

const WAIT_MAX: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(super) async fn report_outcome(
    client: &Client,
    id: &RolloutId,
    document: &Value,
    output: Output,
) -> Result<Exit, Error> {
    let deadline = Instant::now() + WAIT_MAX;
    let mut status = fetch_rollout(client, Some(id)).await?;
    while is_pending(&status) && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
        status = fetch_rollout(client, Some(id)).await?;
    }
    let text = describe(&status)?;
    output.print_json_or_text(document, || text.clone())?;
    Ok(Exit::Done)
}

fn is_pending(status: &RolloutStatus) -> bool {
    status.state == RolloutState::Aborting
        || status.hosts.iter().any(|run| run.leave_down == Some(LeaveDownStatus::Ordered))
}

fn describe(status: &RolloutStatus) -> Result<String, Error> {
    let (id, cluster) = (&status.id, &status.cluster);
    let mut lines = vec![if is_pending(status) {
        format!("Rollout {id} is still ending: `grayfin explain {id}` says what it waits for.")
    } else {
        format!("Rollout {id} has ended.")
    }];
    for run in &status.hosts {
        let host = &run.host;
        match &run.leave_down {
            Some(LeaveDownStatus::Done) => lines.extend([
                format!("{host} is left down. No other host is stopped until it is repaired."),
                "DolphinDB's recovery and automatic restarts resume: it may copy this host's chunks to the others.".to_owned(),
                format!("With a fixed version: `grayfin package add FILE`; `grayfin explain {id}` has the command that starts it."),
                format!("After a repair by hand: `grayfin rollout restart {cluster} --host {host}`"),
            ]),
            Some(LeaveDownStatus::Refused { message }) if run.ended_ms.is_none() => {
                return Err(Error::refused(Code::LeaveDownRefused, format!("{host}: {message}"))
                    .hint(format!("`grayfin explain {id}` lists what you can do now")));
            }
            Some(LeaveDownStatus::Ordered | LeaveDownStatus::Refused { .. }) | None => {}
        }
    }
    Ok(lines.join("\n") + "\n")
}
