//! Runs one rollout of the trial through the command line, and records its plan, overrides and events.

use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use grayfin_coordinator_core::gates::failures;
use grayfin_types::Code;
use grayfin_types::plan::PlanResponse;
use grayfin_types::reason::CheckDecision;
use grayfin_types::rollout::{RolloutState, RolloutStatus};
use grayfin_types::text::shell_quote;
use lab_harness::demo::CANARY_RATE;
use lab_harness::suite::{blocking_reasons, combined_output, summary};
use lab_harness::{Lab, wait};

use super::consents::{self, Waiver};
use super::{ROLLOUT_LIMIT, Trial};

/// For checks that wait, such as for recovery after a restart by hand.
const WAIT_LIMIT: Duration = Duration::from_mins(5);
/// A check may block for this long on facts from before such a restart.
const STALE_LIMIT: Duration = Duration::from_secs(30);

/// The free licence may bind all nodes to the same two cores.
const FREE_LICENCE_RATE: &str = "20";

/// One consent can uncover the need for another.
const CONSENT_ROUNDS: usize = 4;

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// With two hosts there is no third whose disk recovery could fill.
const DISK_CONSENT: &str = "--accept-disk-risk";

#[derive(Debug, Clone, Copy)]
pub(super) enum Request<'a> {
    Restart { host: &'a str },
    Upgrade { to: &'a str, is_patch: bool },
    Rollback,
}

/// Runs a rollout until it ends or halts, and returns its status then. One that has not ended is aborted.
pub(super) async fn run(
    lab: &Lab,
    trial: &mut Trial,
    request: Request<'_>,
) -> anyhow::Result<RolloutStatus> {
    let mut waivers = vec![("--override", "partition-capacity=only two data nodes".to_owned())];
    let (plan, start): (&[&str], &[&str]) = match request {
        Request::Restart { host } => (&["--restart", "--host", host], &["restart", "--host", host]),
        Request::Upgrade { to, is_patch } => {
            waivers.extend((!is_patch).then(|| ("--accept-compat-risk", "a trial".to_owned())));
            (&["--to", to], &["start", "--to", to])
        }
        Request::Rollback => (&["--rollback"], &["rollback", "--confirm", &lab.cluster().name]),
    };

    obtain_consents(lab, trial, plan, &mut waivers).await?;
    if matches!(request, Request::Rollback) {
        waivers.push(("--accept-rollback-risk", "a trial".to_owned()));
    }
    let id = begin(lab, trial, start, &waivers).await?;

    let status = Box::pin(follow(lab, trial, &id, 1)).await?;
    if !status.state.is_final() && !matches!(request, Request::Rollback) {
        let result = Box::pin(abort(lab, trial, &status)).await;
        trial.record_error("abort the rollout", result);
    }
    Ok(status)
}

/// Adds to `waivers` until the preflight passes.
pub(super) async fn obtain_consents(
    lab: &Lab,
    trial: &mut Trial,
    plan: &[&str],
    waivers: &mut Vec<Waiver>,
) -> anyhow::Result<()> {
    let mut response = preflight(lab, trial, &arguments(lab, plan, waivers)).await?;
    for _ in 0..CONSENT_ROUNDS {
        let mut offered = consents::for_start(&response);
        offered.retain(|it| !waivers.contains(it));
        if offered.is_empty() {
            break;
        }

        trial.record_error::<()>(
            "start a rollout without further consents",
            Err(refusal(&response)),
        );
        waivers.extend(offered);
        response = preflight(lab, trial, &arguments(lab, plan, waivers)).await?;
    }
    ensure!(response.ready, refusal(&response));
    Ok(())
}

/// Returns the rollout's id.
pub(super) async fn begin(
    lab: &Lab,
    trial: &mut Trial,
    command: &[&str],
    waivers: &[Waiver],
) -> anyhow::Result<String> {
    trial
        .overrides
        .extend(waivers.iter().map(|(flag, value)| format!("{flag} {}", shell_quote(value))));
    let command = arguments(lab, command, waivers);
    trial.record_event(&command_line("rollout", &command));
    Box::pin(lab.start_with(&command, &[])).await
}

/// Records a rollout's events until it ends, pauses, or halts without a consent to give.
pub(super) async fn follow(
    lab: &Lab,
    trial: &mut Trial,
    id: &str,
    mut next_event: u64,
) -> anyhow::Result<RolloutStatus> {
    let mut given = Vec::new();
    loop {
        let watch = ["rollout", "watch", id, "--from", &next_event.to_string()];
        let result = tokio::select! {
            result = Box::pin(lab.stream(&watch, ROLLOUT_LIMIT, |line| trial.record_event(line))) => result.map(drop),
            () = Box::pin(wait_for_operator(lab, id, &given)) => Ok(()),
        };
        trial.record_error("watch a rollout to its end", result);

        let status = lab.rollout_status(id).await?;
        next_event = status.last_seq.0 + 1;
        let Some(command) = consents::for_wait(&status).filter(|it| !given.contains(it)) else {
            return Ok(status);
        };

        trial.record_error::<()>(
            "continue a rollout without a consent",
            Err(anyhow!(summary(&status))),
        );
        let words = Vec::from_iter(command.iter().map(String::as_str));
        trial.overrides.insert(command_line("rollout", &words));
        trial.record_event(&command_line("rollout", &words));
        let output = lab.cli(&[&["rollout"], &words[..]].concat()).await?;
        output.out.lines().chain(output.err.lines()).for_each(|line| trial.record_event(line));
        given.push(command);
    }
}

/// Returns when a rollout stands, or has offered a new consent for some time.
async fn wait_for_operator(lab: &Lab, id: &str, given: &[Vec<String>]) {
    let mut offered_since = Instant::now();
    loop {
        let status = lab.rollout_status(id).await;
        // This also lets the watch catch up.
        tokio::time::sleep(POLL_INTERVAL).await;
        let Ok(status) = status else { continue };

        if consents::for_wait(&status).is_none_or(|it| given.contains(&it)) {
            offered_since = Instant::now();
        }
        let is_between_hosts =
            status.hosts.iter().all(|it| it.started_ms.is_some() == it.ended_ms.is_some());
        if status.state == RolloutState::Halted
            || status.state == RolloutState::Paused && is_between_hosts
            || offered_since.elapsed() > STALE_LIMIT
        {
            return;
        }
    }
}

fn arguments<'a>(lab: &Lab, command: &[&'a str], waivers: &'a [Waiver]) -> Vec<&'a str> {
    let waivers = waivers.iter().flat_map(|(flag, value)| [*flag, value]);
    let rate = if lab.options().controllers == 1 { FREE_LICENCE_RATE } else { CANARY_RATE };
    command.iter().copied().chain(["--rate", rate]).chain(waivers).collect()
}

fn command_line(verb: &str, arguments: &[&str]) -> String {
    let words: Vec<String> = arguments.iter().map(|it| shell_quote(it)).collect();
    format!("$ grayfin {verb} {}", words.join(" "))
}

fn refusal(response: &PlanResponse) -> anyhow::Error {
    anyhow!("Grayfin refuses: {}", blocking_reasons(response).join("; "))
}

/// Waits until the rollout can start or is refused for good, and records its plan.
async fn preflight(
    lab: &Lab,
    trial: &mut Trial,
    arguments: &[&str],
) -> anyhow::Result<PlanResponse> {
    let started = Instant::now();
    let response = wait::until("the preflight", WAIT_LIMIT * 2, || async {
        let output = lab
            .cli(&[&["preflight", "--json"], arguments].concat())
            .await
            .map_err(|error| format!("{error:#}"))?;
        let response: PlanResponse =
            serde_json::from_str(&output.out).map_err(|_| combined_output(&output))?;
        let is_blocked = response.findings.iter().any(|it| {
            it.overridden.is_none() && matches!(it.decision, CheckDecision::Block { .. })
        });
        // Time does not make an answer readable.
        let is_unreadable = response.ready
            || failures(&response.findings).iter().all(|why| why.code == Code::FactUnknown);
        let has_consent = !consents::for_start(&response).is_empty();
        let limit =
            if is_blocked || is_unreadable && has_consent { STALE_LIMIT } else { WAIT_LIMIT };
        if response.ready && !has_consent || started.elapsed() > limit {
            Ok(response)
        } else {
            Err(refusal(&response).to_string())
        }
    });
    let response = Box::pin(response).await;
    let output = lab.cli(&[&["plan", "--verbose"], arguments].concat()).await?;
    trial.plan.push(command_line("plan --verbose", arguments));
    trial.plan.extend(output.out.lines().chain(output.err.lines()).map(str::to_owned));
    response
}

/// Frees the cluster for the next part. A host that does not come up is left down.
async fn abort(lab: &Lab, trial: &mut Trial, status: &RolloutStatus) -> anyhow::Result<()> {
    let id = status.id.as_str();
    let mut result = Ok(());
    let mut attempts = [&[][..], &["--leave-down", DISK_CONSENT]];
    // A plain abort would only repeat the start.
    if status.waiting.iter().any(|it| matches!(it.code, Code::StartFailed | Code::StartObstructed))
    {
        attempts.reverse();
    }
    for options in attempts {
        trial.overrides.extend(options.contains(&DISK_CONSENT).then(|| DISK_CONSENT.to_owned()));
        let arguments = [&["abort", id, "--reason", "a trial"], options].concat();
        trial.record_event(&command_line("rollout", &arguments));
        let output = lab.cli(&[&["rollout"], &arguments[..]].concat()).await?;
        output.out.lines().chain(output.err.lines()).for_each(|line| trial.record_event(line));
        let limit = if output.code == Some(0) { WAIT_LIMIT } else { Duration::ZERO };
        result = lab.wait_rollout(id, limit).await.map(drop);
        if result.is_ok() {
            break;
        }
    }
    result.context("it does not end")
}
