//! `preflight`, `plan`, `rollout start` and `assess`: what a rollout would do, and what blocks it.

mod args;
mod assess;

use std::time::Duration;

use clap::Args;
use grayfin_language::translate;
use grayfin_proto::{
    documents,
    v1::{StartAnswer, StartRequest},
};
use grayfin_types::{
    CheckName, ClusterId, NodeAlias, RolloutId, RolloutKind,
    assessment::compatibility::describe_compatibility,
    host::{BackupClass, BackupPart},
    memory::describe_objects,
    plan::{
        CanarySpec, HostPlan, Plan, PlanRequest, PlanResponse, RecoveryPolicy, RemainingCapacity,
        UpgradeMode,
    },
    reason::{CheckDecision, CheckReport, Observed},
    rollback::RISK,
    status_view::{CheckResult, Preflight, PreflightOutcome},
    text::{format_bytes, format_duration, format_estimate, pluralize, quoted},
};
use serde_json::json;

use self::assess::draw_assessment_summary;
pub(crate) use self::{
    args::{PlanArgs, RestartArgs, RollbackArgs, RolloutOptionArgs},
    assess::{AssessArgs, run},
};
use crate::cli::{
    client::{Client, new_request_id, operator_client},
    output::{Error, Exit, Output},
    status_view,
    text::{TableRow, Text, Tone},
    watch,
};
use crate::legacy::coordinators::{NO_TIMES, explain_old_coordinator};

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
    output.print_view(&response, |width| {
        let mut text = draw_plan_response(&response, verbose, width);
        append_start_command(&mut text, &response, width);
        text
    })?;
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
        return Err(not_started_error(&request, &answer.findings));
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

/// Fetches and shows the plan, and asks whether to start it. Sets `request.accept_proof`.
async fn confirm_plan(
    client: &Client,
    request: &mut PlanRequest,
    output: Output,
) -> Result<PlanConfirmation, Error> {
    // Plan as if `--accept-proof` were given. If it was not, the user is asked below.
    let has_consent = request.accept_proof;
    request.accept_proof = true;
    let answer = fetch_plan(client, request, output).await?;
    let preflight = status_view::preflight_result(&answer);
    if preflight.outcome == PreflightOutcome::NothingToDo {
        output.print_note(&preflight.text);
        return Ok(PlanConfirmation::NothingToDo);
    }
    let Some(plan) = answer.plan.as_ref().filter(|_| answer.ready) else {
        return Err(not_started_error(request, &answer.findings));
    };

    output.print_note(&draw_plan_response(&answer, false, output.width()).render(false));
    // A proof needs consent the first time that somebody relies on it.
    if let Some(proof) = &plan.compatibility.evidence
        && proof.first
        && !has_consent
        && !output.confirm_start(&proof_prompt(&proof.source))?
    {
        return Ok(PlanConfirmation::Declined);
    }
    if !output.confirm_start(&start_prompt(plan))? {
        return Ok(PlanConfirmation::Declined);
    }
    Ok(PlanConfirmation::Confirmed { hash: plan.hash.clone() })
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
        .map(|it| grayfin_proto::clock::wall_ms().saturating_sub(it.at_ms));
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

/// The risk is part of the prompt: `--yes` and `--quiet` hide the plan.
fn confirm_rollback(cluster: &ClusterId, output: Output) -> Result<(), Error> {
    let mut warning = Text::default();
    warning.paragraph(Tone::Plain, "", RISK, output.width());
    let question = format!("Type `{cluster}` to accept this risk:");
    let name = output.prompt(&format!("{}{} ", warning.render(false), translate(&question)))?;
    ensure_cluster_named(name.trim(), cluster)
}

pub(super) fn ensure_cluster_named(name: &str, cluster: &ClusterId) -> Result<(), Error> {
    if name != cluster.as_str() {
        return Err(Error::unconfirmed(format!("`{name}` is not `{cluster}`: nothing was done")));
    }
    Ok(())
}

/// Builds the question asked before a start. It summarizes the rollout, because the plan may have
/// scrolled away, or be hidden by `--quiet`.
fn start_prompt(plan: &Plan) -> String {
    let host_count = plan.hosts.iter().filter(|host| !host.already_done).count();
    let hosts = pluralize(host_count, "host");
    let cluster = &plan.cluster;
    let target = &plan.target;
    let start_time = plan.schedule.not_before.as_ref();
    let start_time = start_time.filter(|it| it.at_ms > grayfin_proto::clock::wall_ms());

    match (plan.kind(), start_time.map(|it| &it.text)) {
        (RolloutKind::Restart, None) => format!("Restart {cluster} now, {hosts}, one at a time?"),
        (RolloutKind::Restart, Some(time)) => {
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

/// The prompt on whether to rely on what another cluster has proven.
pub(crate) fn proof_prompt(cluster: &str) -> String {
    format!("These versions are proven on {cluster}. Continue?")
}

pub(crate) async fn send_start(
    client: &Client,
    request: &PlanRequest,
    request_id: String,
    plan_hash: String,
) -> Result<StartAnswer, Error> {
    let request =
        StartRequest { request_id, request: Some(documents::request_document(request)), plan_hash };
    client
        .call(PLAN_MAX, async |channel| operator_client(channel).start(request.clone()).await)
        .await
        .map_err(explain_old_coordinator)
}

/// Has the coordinator inspect the cluster and evaluate the request.
async fn fetch_plan(
    client: &Client,
    request: &PlanRequest,
    output: Output,
) -> Result<PlanResponse, Error> {
    output.print_note("Checking the cluster and its packages. This can take a minute.");
    let request = documents::request_document(request);
    loop {
        let response = client
            .fetch_document("PlanAnswer", PLAN_MAX, async |channel| {
                operator_client(channel).plan(request.clone()).await
            })
            .await
            .map_err(explain_old_coordinator)?;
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

/// Appends a summary of the known problems of the versions.
fn append_assessment(text: &mut Text, answer: &PlanResponse, width: usize) {
    let has_nothing_to_do =
        status_view::preflight_result(answer).outcome == PreflightOutcome::NothingToDo;
    if let Some(assessment) = answer.assessment.as_ref().filter(|_| !has_nothing_to_do) {
        text.blank_line();
        text.append(draw_assessment_summary(assessment, width));
    }
}

fn append_start_command(text: &mut Text, response: &PlanResponse, width: usize) {
    if let Some(preflight) = &response.preflight
        && let Some(command) = &preflight.start_command
    {
        text.blank_line();
        if let Some(warning) = &preflight.start_warning {
            text.paragraph(Tone::Wait, "", warning, width);
        }
        text.paragraph(
            Tone::Title,
            "",
            "Only your consent is missing. If you agree to all of the above:",
            width,
        );
        text.command(command);
    }
}

fn draw_plan_response(answer: &PlanResponse, verbose: bool, width: usize) -> Text {
    let mut text = draw_plan(answer, verbose, width);
    append_assessment(&mut text, answer, width);
    text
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

/// Draws what a rollout would do. `verbose` adds what is the same in every rollout, and every
/// directory.
pub(crate) fn draw_plan(answer: &PlanResponse, verbose: bool, width: usize) -> Text {
    let preflight = status_view::preflight_result(answer);
    let mut out = Text::default();
    let has_work = preflight.outcome != PreflightOutcome::NothingToDo;
    if has_work && let Some(plan) = &answer.plan {
        draw_order(&mut out, plan, &preflight, width);
        out.blank_line();
        draw_settings(&mut out, plan, verbose, width);
        for note in &preflight.notes {
            out.paragraph(Tone::Plain, "note            ", note, width);
        }
        if verbose {
            for host in plan.hosts.iter().filter(|host| !host.already_done) {
                out.blank_line();
                draw_host_details(&mut out, host, width);
            }
            out.blank_line();
        }
        out.paragraph(Tone::Title, "fallback        ", plan.fallback(), width);
        if answer.preflight.is_none() {
            out.paragraph(Tone::Faint, "", NO_TIMES, width);
        }
        out.blank_line();
    }

    let has_open_checks = preflight.checks.iter().any(|check| check.result != CheckResult::Pass);
    if has_open_checks && has_work {
        status_view::draw_blockers(&mut out, &preflight.checks, width);
    }
    out.paragraph(status_view::outcome_tone(preflight.outcome), "", &preflight.text, width);
    out
}

/// Draws the order of the hosts, its reasons, and what stays up meanwhile.
fn draw_order(out: &mut Text, plan: &Plan, preflight: &Preflight, width: usize) {
    let pending: Vec<&HostPlan> = plan.hosts.iter().filter(|host| !host.already_done).collect();
    draw_order_title(out, plan, preflight, pending.len(), width);

    out.blank_line();
    let head = ["", "HOST", "TIME", "CONTROLLERS", "DATA NODES", "COPIES"];
    let mut rows = vec![TableRow::new(Tone::Title, head)];
    for group in group_into_rows(&pending, preflight) {
        let [time, controllers, data_nodes, copies] = &group.cells;
        let names = format_hosts(&group.hosts);
        let cells =
            [&group.first_number.to_string(), &names, time, controllers, data_nodes, copies];
        rows.push(TableRow::new(Tone::Plain, cells.map(String::as_str)));
    }
    out.table(&rows, 1, width);
    draw_reasons(out, &pending, width);

    let finished: Vec<&HostPlan> = plan.hosts.iter().filter(|host| host.already_done).collect();
    if !finished.is_empty() {
        let text = if finished.iter().any(|it| plan.keeps_version(&it.host)) {
            format!("{}: not restarted", format_hosts(&finished))
        } else {
            format!("{}: already on {}", format_hosts(&finished), plan.target)
        };
        out.paragraph(Tone::Plain, "", &text, width);
    }
}

/// Draws the kind of rollout, its number of hosts, and its estimated time.
fn draw_order_title(
    out: &mut Text,
    plan: &Plan,
    preflight: &Preflight,
    host_count: usize,
    width: usize,
) {
    let time = preflight
        .time
        .as_ref()
        .map_or_else(String::new, |time| format!(", about {}", format_estimate(time.ms)));
    let hosts = pluralize(host_count, "host");
    let title = match plan.kind() {
        RolloutKind::Restart => {
            format!("restart of {}: {hosts}, one at a time{time}", plan.cluster)
        }
        RolloutKind::Rollback => {
            let cluster = &plan.cluster;
            let target = &plan.target;
            format!("rollback of {cluster} to {target}: {hosts}, one at a time{time}")
        }
        RolloutKind::Upgrade | RolloutKind::Turn => {
            format!("{} to {}: {hosts}, one at a time{time}", plan.cluster, plan.target)
        }
    };
    out.paragraph(Tone::Title, "", &title, width);
    if let Some(time) = &preflight.time {
        out.paragraph(Tone::Faint, "time: ", &time.basis, width);
    }
}

/// Hosts that share a row of the order table.
struct PlanRowGroup<'a> {
    /// The place of the first host in the order, from 1.
    first_number: usize,
    cells: [String; 4],
    hosts: Vec<&'a HostPlan>,
}

/// Gives each host a row. In a long table, consecutive hosts with equal cells share one.
fn group_into_rows<'a>(pending: &[&'a HostPlan], preflight: &Preflight) -> Vec<PlanRowGroup<'a>> {
    let is_long = pending.len() > ROWS_MAX;
    let mut groups: Vec<PlanRowGroup<'a>> = Vec::new();
    for (index, &host) in pending.iter().enumerate() {
        let cells = order_cells(host, preflight);
        match groups.last_mut() {
            Some(last) if is_long && last.cells == cells => last.hosts.push(host),
            Some(_) | None => {
                groups.push(PlanRowGroup { first_number: index + 1, cells, hosts: vec![host] });
            }
        }
    }
    groups
}

/// Returns a host's time, and the controllers, data nodes and copies that stay up meanwhile.
fn order_cells(host: &HostPlan, preflight: &Preflight) -> [String; 4] {
    let ms = preflight.hosts.iter().find(|time| time.host == host.host).map(|time| time.ms);
    let RemainingCapacity {
        controllers,
        controllers_of,
        data_nodes,
        data_nodes_of,
        replicas_min,
        ..
    } = &host.stays;
    [
        ms.map_or_else(String::new, format_estimate),
        format!("{controllers} of {controllers_of} up"),
        format!("{data_nodes} of {data_nodes_of} up"),
        replicas_min.map_or_else(|| "-".to_owned(), |least| format!("{least} left")),
    ]
}

/// Up to this many hosts get a row each; beyond that, identical rows are merged.
const ROWS_MAX: usize = 12;

fn format_hosts(hosts: &[&HostPlan]) -> String {
    match hosts {
        [] => String::new(),
        [only] => only.host.to_string(),
        [first, second] => format!("{}, {}", first.host, second.host),
        [first, .., last] => {
            let count = pluralize(hosts.len(), "host");
            translate(&format!("{} to {} ({count})", first.host, last.host)).into_owned()
        }
    }
}

/// Draws the reasons for the order; hosts with the same reason share a line.
fn draw_reasons(out: &mut Text, hosts: &[&HostPlan], width: usize) {
    let mut groups: Vec<(&str, Vec<&HostPlan>)> = Vec::new();
    for host in hosts {
        match groups.iter_mut().find(|(reason, _)| *reason == host.reason) {
            Some((_, group)) => group.push(host),
            None => groups.push((&host.reason, vec![*host])),
        }
    }
    for (reason, hosts) in groups {
        out.named_paragraph(Tone::Plain, &format_hosts(&hosts), reason, width);
    }
}

/// Draws the settings common to all hosts. Defaults are omitted unless `verbose` is set.
fn draw_settings(out: &mut Text, plan: &Plan, verbose: bool, width: usize) {
    let mut line = |label: &str, text: &str| {
        out.paragraph(Tone::Plain, &format!("{label:<16}"), text, width);
    };

    list_software(plan, &mut line);
    list_schedule(plan, &mut line);
    list_health_checks(plan, &mut line);
    list_technical_details(plan, verbose, &mut line);
    list_risks(plan, verbose, &mut line);
}

/// Calls `line` with a label and a text for the package, each plugin, and the compatibility.
fn list_software(plan: &Plan, line: &mut impl FnMut(&str, &str)) {
    let package = &plan.package;
    if !plan.kind().is_restart() {
        line("package", &format!("{}, {}", package.file, format_bytes(package.bytes)));
        for archive in &plan.plugins {
            line("plugin", &format!("{}, {}", archive.file, format_bytes(archive.bytes)));
        }
    }
    if plan.kind().is_upgrade() {
        line("compatibility", &describe_compatibility(&plan.compatibility));
    }
}

fn list_schedule(plan: &Plan, line: &mut impl FnMut(&str, &str)) {
    if let Some(time) = &plan.schedule.not_before {
        let text = match time.at_ms.checked_sub(grayfin_proto::clock::wall_ms()) {
            Some(left_ms) => format!("{}, in about {}", time.text, format_estimate(left_ms)),
            None => format!("{}, which has passed: it begins at once", time.text),
        };
        line("not before", &text);
    }
    if let Some(change) = &plan.schedule.change {
        line("change ticket", &quoted(change));
    }
}

fn list_health_checks(plan: &Plan, line: &mut impl FnMut(&str, &str)) {
    line("canary", &describe_canary(&plan.canary));
    let soak = format!("the cluster must be healthy for {}", format_duration(plan.policy.soak_ms));
    line("after each host", &soak);
    if plan.site_check && !plan.is_overridden(CheckName::SiteCheck) {
        line("site check", "must pass before each host, and all through that time");
    }
}

/// Lists what is shown only with `verbose`, or if it is unusual.
fn list_technical_details(plan: &Plan, verbose: bool, line: &mut impl FnMut(&str, &str)) {
    let shows_package_details = verbose && !plan.kind().is_restart();
    if shows_package_details {
        line("SHA-256", &plan.package.sha256);
    }
    if verbose {
        line("plan", &plan.hash);
    }
    if verbose || plan.policy.recovery == RecoveryPolicy::Suspend {
        line("recovery", describe_recovery(plan.policy.recovery));
    }
    let script_hosts = script_mode_hosts(plan);
    if shows_package_details || !script_hosts.is_empty() {
        line("replaced by", &describe_mode(plan, &script_hosts));
    }
    let sigkill = describe_sigkill(plan);
    if verbose || sigkill.is_some() {
        line("SIGKILL", sigkill.as_deref().unwrap_or("never"));
    }
}

/// Lists ignored checks, accepted losses, and what else may be lost.
fn list_risks(plan: &Plan, verbose: bool, line: &mut impl FnMut(&str, &str)) {
    for entry in &plan.overrides {
        line("ignored check", &format!("{}: {} ({})", entry.gate, quoted(&entry.reason), entry.by));
    }
    for loss in &plan.accepted_losses {
        line("accepted loss", loss);
    }

    // An in-memory object is `provided_for` if it is expected back after a restart.
    let memory = plan.hosts.iter().filter(|it| !it.already_done).flat_map(|host| &host.memory);
    let mut at_risk =
        Vec::from_iter(memory.filter(|it| !it.survives_restart).map(|it| it.loss_name()));
    at_risk.retain(|name| !plan.accepted_losses.contains(name));
    if verbose {
        at_risk.iter().for_each(|name| line("may be lost", name));
    } else if !at_risk.is_empty() {
        line("may be lost", &describe_objects(at_risk));
    }
}

/// Draws what is stopped and backed up on a host.
fn draw_host_details(out: &mut Text, host: &HostPlan, width: usize) {
    let from = host.from.as_ref().map_or_else(|| "unknown".to_owned(), ToString::to_string);
    out.line(Tone::Title, format!("{} (now {from})", host.host));
    let nodes: Vec<String> =
        host.nodes.iter().map(|node| format!("{} ({})", node.alias, node.role)).collect();
    out.paragraph(Tone::Plain, "  to be stopped  ", &nodes.join(", "), width);
    for (id, remaining, total) in &host.stays.groups {
        let text = format!("{id}: {remaining} of {total} members");
        out.paragraph(Tone::Plain, "  stays up       ", &text, width);
    }
    for object in host.memory.iter().filter(|object| object.survives_restart) {
        let text = format!("{}, expected back after the start", object.loss_name());
        out.paragraph(Tone::Plain, "  only in memory ", &text, width);
    }

    let backup = format!("{} to {}", format_backup_total(&host.backup), host.backup_dir);
    out.paragraph(Tone::Plain, "  backed up      ", &backup, width);
    let mut rows = vec![TableRow::new(Tone::Title, ["   ", "SIZE", "NODE", "DIRECTORY"])];
    for part in host.backup.iter().filter(|part| part.bytes != Observed::Known(None)) {
        let node = if part.node.is_empty() { &*translate("installation") } else { &part.node };
        let size = if is_copied(part) { format_part_size(part) } else { "left out".to_owned() };
        let directory = format!("{} ({})", part.path, part.what);
        rows.push(TableRow::new(Tone::Plain, ["   ", &size, node, &directory]));
    }
    if rows.len() > 1 {
        out.table(&rows, 3, width);
    }
}

/// `None` if no node may be killed.
fn describe_sigkill(plan: &Plan) -> Option<String> {
    let nodes: Vec<&str> =
        plan.hosts.iter().flat_map(|host| &host.may_kill).map(NodeAlias::as_str).collect();
    match (plan.policy.allow_kill, nodes.as_slice()) {
        (true, _) => Some("allowed".to_owned()),
        (false, []) => None,
        (false, nodes) => Some(format!("only {}, which may not end without it", nodes.join(", "))),
    }
}

fn format_backup_total(parts: &[BackupPart]) -> String {
    let mut sum = 0u64;
    let mut has_unknown = false;
    for part in parts.iter().filter(|part| is_copied(part)) {
        match &part.bytes {
            Observed::Known(bytes) => sum = sum.saturating_add(bytes.unwrap_or(0)),
            Observed::Unknown(_) => has_unknown = true,
        }
    }
    if has_unknown { format!("{} or more", format_bytes(sum)) } else { format_bytes(sum) }
}

/// Host agents never copy optional parts.
fn is_copied(part: &BackupPart) -> bool {
    part.class != BackupClass::Optional
}

fn format_part_size(part: &BackupPart) -> String {
    match &part.bytes {
        Observed::Known(Some(count)) => format_bytes(*count),
        Observed::Known(None) => "absent".to_owned(),
        Observed::Unknown(why) => format!("unknown ({why})"),
    }
}

fn script_mode_hosts(plan: &Plan) -> Vec<&str> {
    let uses_script = |host: &&HostPlan| host.mode.unwrap_or(plan.mode) == UpgradeMode::Script;
    plan.hosts.iter().filter(uses_script).map(|host| host.host.as_str()).collect()
}

fn describe_mode(plan: &Plan, script_hosts: &[&str]) -> String {
    match script_hosts.len() {
        0 => "Grayfin".to_owned(),
        count if count == plan.hosts.len() => "your upgrade script".to_owned(),
        _ => format!("your upgrade script on {}, Grayfin on the others", script_hosts.join(", ")),
    }
}

const fn describe_recovery(policy: RecoveryPolicy) -> &'static str {
    match policy {
        RecoveryPolicy::Refuse => {
            "a host that would be down longer than the recovery wait is refused"
        }
        RecoveryPolicy::Allow => {
            "DolphinDB may copy chunks while a host is down; the rollout waits for it"
        }
        RecoveryPolicy::Suspend => {
            "suspended while a host is down; it runs afterwards, even if you had suspended it"
        }
    }
}

fn describe_canary(spec: &CanarySpec) -> String {
    match spec {
        CanarySpec::Off => "off, so nobody checks that writes continue".to_owned(),
        CanarySpec::New { rows_per_second } => {
            format!("writes {rows_per_second} rows a second into a database of its own")
        }
        CanarySpec::Table { database, table, rows_per_second } => {
            format!("writes {rows_per_second} rows a second into {database}, table {table}")
        }
    }
}

#[cfg(test)]
mod tests;
