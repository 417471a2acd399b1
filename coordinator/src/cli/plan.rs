//! `preflight`, `plan`, `rollout start` and `assess`: what a rollout would do, and what blocks it.

mod args;
mod assess;
mod screen;

use std::time::Duration;

use clap::Args;
use grayfin_coordinator_core::plan::differs_only_in_consents;
use grayfin_proto::{
    v1::{StartRequest, StartResponse},
    wire::documents,
};
use grayfin_types::{
    CheckName, ClusterId, RolloutId, RolloutKind,
    consent::Consent,
    plan::{Plan, PlanRequest, PlanResponse},
    reason::{CheckDecision, CheckReport},
    rollback::RISK,
    status_view::{Preflight, PreflightOutcome},
    text::{format_duration, pluralize},
};
use serde_json::json;

#[cfg(test)]
pub(crate) use self::screen::draw_plan;
use self::screen::{append_assessment, append_start_command, draw_for_consent, draw_plan_response};
pub(crate) use self::{
    args::{PlanArgs, RestartArgs, RollbackArgs, RolloutOptionArgs},
    assess::{AssessArgs, run},
};
use crate::cli::{
    client::{Client, new_request_id, operator_client},
    consents::{self, Question, ensure_cluster_named},
    output::{Error, Exit, Output},
    status_view,
    text::{Text, Tone},
    watch,
};

/// The coordinator takes up to 45 s to reply (it hashes and scans a package).
pub(super) const PLAN_MAX: Duration = Duration::from_secs(75);

/// Checks whether a rollout could start now.
pub(crate) async fn preflight(
    client: &Client,
    args: &PlanArgs,
    verbose: bool,
    output: Output,
) -> Result<Exit, Error> {
    let response = fetch_plan(client, &args.to_request(client, "preflight").await?, output).await?;
    output.print_view(&response, |width| {
        let mut text = status_view::draw_preflight(&response, verbose, width);
        append_assessment(&mut text, &response, width);
        append_start_command(&mut text, &response, width);
        text
    })?;
    Ok(plan_exit_code(&response))
}

/// Shows what a rollout would do.
pub(crate) async fn plan(
    client: &Client,
    args: &PlanArgs,
    verbose: bool,
    output: Output,
) -> Result<Exit, Error> {
    let response = fetch_plan(client, &args.to_request(client, "plan").await?, output).await?;
    output.print_view(&response, |width| draw_plan_response(&response, verbose, width))?;
    Ok(plan_exit_code(&response))
}

/// How a rollout or a fleet rollout is started.
#[derive(Debug, Clone, Args)]
pub(crate) struct StartArgs {
    /// Start without a question
    #[arg(short, long)]
    pub(crate) yes: bool,
    /// Then watch it
    #[arg(long)]
    pub(crate) watch: bool,
    /// Print every event, instead of the live view or the short log
    #[arg(long, requires = "watch")]
    verbose: bool,
    /// An ID of your choice, for scripts: a second start with the same ID starts nothing more
    #[arg(long, value_name = "ID")]
    pub(crate) request_id: Option<String>,
}

/// Shows the plan, asks for confirmation, starts the rollout, and optionally watches it.
pub(crate) async fn start(
    client: &Client,
    args: &PlanArgs,
    start_args: &StartArgs,
    until_halt: bool,
    output: Output,
) -> Result<Exit, Error> {
    let asks_name = args.rollback && args.confirm.is_none();
    if asks_name && !output.is_interactive() {
        return Err(Error::no_terminal(
            "add `--yes` and `--confirm CLUSTER` to start without a question; `grayfin plan \
             --rollback` shows the plan first",
        ));
    }
    if !start_args.yes && !output.is_interactive() {
        let hint = "add `--yes` to start without a question; `grayfin plan` shows the plan first";
        return Err(Error::no_terminal(hint));
    }

    let mut request = args.to_request(client, args::START).await?;
    args.confirm.iter().try_for_each(|name| ensure_cluster_named(name, &request.cluster))?;
    check_start_time(&request, output)?;

    let mut plan_hash = String::new();
    if !start_args.yes {
        match confirm_plan(client, &mut request, output).await? {
            PlanConfirmation::Confirmed { hash } => plan_hash = hash,
            PlanConfirmation::Declined => return Ok(Exit::Refused),
            PlanConfirmation::NothingToDo => return Ok(Exit::Done),
        }
    }
    if asks_name {
        confirm_rollback(&request.cluster, output)?;
    }

    let request_id = start_args.request_id.clone().unwrap_or_else(new_request_id);
    let (rollout, answer) = tokio::select! {
        started = start_after_scan(client, &request, &request_id, &plan_hash, output) => started?,
        () = watch::wait_for_interrupt() => {
            // The coordinator checks the cluster once more before it starts.
            output.print_note("\nThe rollout may have started: `grayfin rollout list` shows it.");
            return Ok(Exit::Interrupted);
        }
    };
    let Some(id) = rollout else {
        let mut error = refusal(&request, &answer);
        if let Some(command) = &mut error.command {
            command.extend(start_args.yes.then_some(" --yes"));
            command.extend(args.confirm.iter().flat_map(|name| [" --confirm ", name]));
        }
        return Err(error);
    };

    let hash = answer.plan.as_ref().map_or("", |plan| plan.hash.as_str());
    output.print_json_or_text(&json!({ "id": id, "plan_hash": hash }), || {
        format!("rollout {id} started\n")
    })?;
    if start_args.yes {
        print_unseen_findings(&answer.findings, output);
    }
    // Whoever repairs a host wants to see it now, and is awake.
    if request.repair.is_empty() {
        super::notifications::print_failed_channels(client, output).await;
    }

    if start_args.watch {
        return watch::run(client, Some(&id), start_args.verbose.then_some(1), until_halt, output)
            .await;
    }
    output.print_note(&format!("`grayfin rollout watch {id}` shows its progress."));
    Ok(Exit::Done)
}

/// What came of showing a plan to the operator.
enum PlanConfirmation {
    Confirmed { hash: String },
    Declined,
    NothingToDo,
}

/// Fetches and shows the plan, and asks whether to start it. Adds the consents that are given.
async fn confirm_plan(
    client: &Client,
    request: &mut PlanRequest,
    output: Output,
) -> Result<PlanConfirmation, Error> {
    let answer = fetch_plan(client, request, output).await?;
    let preflight = status_view::preflight_result(&answer);
    if preflight.outcome == PreflightOutcome::NothingToDo {
        output.print_note(&preflight.text);
        return Ok(PlanConfirmation::NothingToDo);
    }

    // A ready plan needs no consent, so it is given none.
    let asks_consents = !answer.ready && !preflight.risks.is_empty();
    let Some(plan) = answer.plan.as_ref().filter(|_| answer.ready || asks_consents) else {
        return Err(refusal(request, &answer));
    };
    if asks_consents {
        let text = draw_for_consent(plan, &answer, output.width());
        return confirm_consents(client, request, plan, text, &preflight, output).await;
    }

    output.print_note(&draw_plan_response(&answer, false, output.width()).render(false));
    if !output.confirm_start(&start_prompt(plan))? {
        return Ok(PlanConfirmation::Declined);
    }
    Ok(PlanConfirmation::Confirmed { hash: plan.hash.clone() })
}

async fn confirm_consents(
    client: &Client,
    request: &mut PlanRequest,
    shown: &Plan,
    screen: Text,
    preflight: &Preflight,
    output: Output,
) -> Result<PlanConfirmation, Error> {
    let question = Question {
        screen,
        risks: &preflight.risks,
        confirmation: Some(&start_prompt(shown)),
        expect_tables: preflight.expect_back.clone().map(Consent::ExpectBack),
        vendor_reference: None,
    };
    let Some(answers) = consents::ask(question, output)? else {
        output.print_note("Nothing was started.");
        return Ok(PlanConfirmation::Declined);
    };
    let give = |request: PlanRequest, consent| request.with_consent(consent, &answers.reason);
    *request = answers.consents.iter().fold(request.clone(), give);
    request.consent_reason = Some(answers.reason);
    if let Some((rollback, reference)) = request.rollback.as_mut().zip(answers.vendor_reference) {
        rollback.vendor_reference = Some(reference);
    }

    let answer = fetch_plan(client, request, Output { quiet: true, ..output }).await?;
    match answer.plan.as_ref().filter(|_| answer.ready) {
        Some(plan) if differs_only_in_consents(shown, plan) => {
            Ok(PlanConfirmation::Confirmed { hash: plan.hash.clone() })
        }
        Some(_) => Err(Error::unconfirmed("nothing was started: the plan has changed meanwhile")
            .hint("type the command again")),
        None => Err(refusal(request, &answer)),
    }
}

/// The error of a refused start. It ends with the command that has the missing consents, if there
/// is one.
fn refusal(request: &PlanRequest, response: &PlanResponse) -> Error {
    let mut error = not_started_error(request, &response.findings);
    if let Some(preflight) =
        response.preflight.as_ref().filter(|it| !it.missing_consents.is_empty())
    {
        error.hints.extend(
            [&preflight.start_warning, &preflight.start_loss].into_iter().flatten().cloned(),
        );
        error.command.clone_from(&preflight.start_command);
    }
    error
}

/// Prints the important notes and warnings of the checks, because `--yes` does not show the plan.
fn print_unseen_findings(findings: &[CheckReport], output: Output) {
    for finding in findings {
        match (&finding.gate, &finding.note, finding.decision.reasons().first()) {
            (
                CheckName::Overrides
                | CheckName::Rollback
                | CheckName::Window
                | CheckName::Coordinator
                | CheckName::EditedFiles,
                Some(note),
                _,
            ) => {
                output.print_note(note);
            }
            (
                check @ (CheckName::Configuration
                | CheckName::SiteCheck
                | CheckName::Licence
                | CheckName::Hooks),
                Some(note),
                _,
            ) => {
                output.print_warning(&format!("{check}: {note}"));
            }
            (CheckName::SiteCheck, _, Some(why)) => {
                output.print_warning(&format!("{}; {} ({})", why.evidence, why.remedy, why.code));
            }
            _ => {}
        }
    }
}

/// An older `--not-before` is probably mistyped.
const PAST_MAX_MS: u64 = 3_600_000;

/// Refuses a `--not-before` time that is long past. A script only gets a warning, because it may
/// pass the start time of a change ticket.
fn check_start_time(request: &PlanRequest, output: Output) -> Result<(), Error> {
    let past_ms = request
        .schedule
        .not_before
        .as_ref()
        .map(|it| grayfin_proto::util::clock::wall_ms().saturating_sub(it.at_ms));
    let Some(time) = past_ms.filter(|ms| *ms > PAST_MAX_MS).map(format_duration) else {
        return Ok(());
    };

    let message = format!(
        "the time of `--not-before` passed {time} ago, so nothing holds the first host back"
    );
    if output.is_interactive() {
        return Err(Error::usage(message)
            .hint("nothing was started: correct the date, or leave the option out"));
    }
    output.print_warning(&message);
    Ok(())
}

/// The risk stands above the prompt: `--yes` and `--quiet` hide the plan.
fn confirm_rollback(cluster: &ClusterId, output: Output) -> Result<(), Error> {
    let mut warning = Text::default();
    warning.paragraph(Tone::Plain, "", RISK, output.width());
    Output { quiet: false, ..output }.print_note(warning.render(false).trim_end());
    consents::confirm_cluster(cluster, output)
}

/// Builds the question asked before a start. It summarizes the rollout, because the plan may have
/// scrolled away, or be hidden by `--quiet`.
fn start_prompt(plan: &Plan) -> String {
    let host_count = plan.hosts.iter().filter(|host| !host.already_done).count();
    let hosts = pluralize(host_count, "host");
    let cluster = &plan.cluster;
    let target = &plan.target;
    let start_time = plan.schedule.not_before.as_ref();
    let start_time = start_time.filter(|it| it.at_ms > grayfin_proto::util::clock::wall_ms());

    match (plan.kind(), start_time.map(|it| &it.text)) {
        (RolloutKind::Restart | RolloutKind::Isolation, None) => {
            format!("Restart {cluster} now, {hosts}, one at a time?")
        }
        (RolloutKind::Restart | RolloutKind::Isolation, Some(time)) => {
            format!("Restart {cluster} from {time} on, {hosts}, one at a time?")
        }
        (RolloutKind::Rollback, None) => {
            format!("Roll {cluster} back to {target} now, {hosts}, one at a time?")
        }
        (RolloutKind::Rollback, Some(time)) => {
            format!("Roll {cluster} back to {target} from {time} on, {hosts}, one at a time?")
        }
        (RolloutKind::Upgrade | RolloutKind::Turn, None) => {
            format!("Upgrade {cluster} to {target} now, {hosts}, one at a time?")
        }
        (RolloutKind::Upgrade | RolloutKind::Turn, Some(time)) => {
            format!("Upgrade {cluster} to {target} from {time} on, {hosts}, one at a time?")
        }
    }
}

pub(crate) async fn send_start(
    client: &Client,
    request: &PlanRequest,
    request_id: String,
    plan_hash: String,
) -> Result<StartResponse, Error> {
    let request =
        StartRequest { request_id, request: Some(documents::to_document(request)), plan_hash };
    client
        .call(PLAN_MAX, async |channel| operator_client(channel).start(request.clone()).await)
        .await
}

/// Has the coordinator inspect the cluster and evaluate the request.
async fn fetch_plan(
    client: &Client,
    request: &PlanRequest,
    output: Output,
) -> Result<PlanResponse, Error> {
    output.print_note("Checking the cluster and its packages. This can take a minute.");
    let request = documents::to_document(request);
    loop {
        let response = client
            .fetch_document("PlanAnswer", PLAN_MAX, async |channel| {
                operator_client(channel).plan(request.clone()).await
            })
            .await?;
        if !report_running_scan(&response, output) {
            return Ok(response);
        }
    }
}

/// Sends a start, and repeats it while it lacks a chunk scan that is still running. Returns the
/// rollout, if one was started.
pub(crate) async fn start_after_scan(
    client: &Client,
    request: &PlanRequest,
    request_id: &str,
    plan_hash: &str,
    output: Output,
) -> Result<(Option<RolloutId>, PlanResponse), Error> {
    loop {
        let started =
            send_start(client, request, request_id.to_owned(), plan_hash.to_owned()).await?;
        let response = super::names::read_document("PlanAnswer", started.answer.as_ref())?;
        if !report_running_scan(&response, output) {
            return Ok((started.rollout.parse().ok(), response));
        }
    }
}

/// Says so if a response lacks a chunk scan that is still running. The coordinator has waited for
/// it as long as a request may take, so the caller can ask again at once.
fn report_running_scan(response: &PlanResponse, output: Output) -> bool {
    let Some(running_ms) = response.scan_running_ms() else { return false };
    output.print_note(&format!(
        "DolphinDB is still counting the chunks, for {} so far. Grayfin waits for it.",
        format_duration(running_ms)
    ));
    true
}

fn plan_exit_code(answer: &PlanResponse) -> Exit {
    let is_blocking = |finding: &CheckReport| {
        finding.overridden.is_none() && matches!(finding.decision, CheckDecision::Block { .. })
    };
    let has_nothing_to_do =
        status_view::preflight_result(answer).outcome == PreflightOutcome::NothingToDo;
    if answer.ready || has_nothing_to_do {
        Exit::Done
    } else if answer.findings.iter().any(is_blocking) {
        Exit::Refused
    } else {
        Exit::Waiting
    }
}

/// Builds the error for a rollout that was not started: from the findings that an operator must fix
/// or, if there are none, from those that may clear automatically.
pub(crate) fn not_started_error(request: &PlanRequest, findings: &[CheckReport]) -> Error {
    let reasons_of = |is_blocking: bool| {
        findings
            .iter()
            .filter(move |finding| {
                finding.overridden.is_none()
                    && matches!(finding.decision, CheckDecision::Block { .. }) == is_blocking
            })
            .flat_map(|finding| finding.decision.reasons().to_vec())
    };
    let blockers: Vec<_> = reasons_of(true).collect();
    let is_waiting = blockers.is_empty();
    let reasons = if is_waiting { reasons_of(false).collect() } else { blockers };

    let message = match (&request.turn, request.kind()) {
        (Some(turn), _) => format!("the {turn} has not come"),
        (None, RolloutKind::Isolation) => "no node was isolated".to_owned(),
        (None, RolloutKind::Restart) => {
            format!("the restart of {} was not started", request.cluster)
        }
        (None, RolloutKind::Rollback) => {
            format!("the rollback of {cluster} was not started", cluster = request.cluster)
        }
        (None, RolloutKind::Upgrade | RolloutKind::Turn) => {
            format!("the upgrade of {} to {} was not started", request.cluster, request.target)
        }
    };

    let mut error = Error::from_reasons(message, &reasons);
    if is_waiting {
        error.exit = Exit::Waiting;
    }
    error
}

#[cfg(test)]
mod tests;
