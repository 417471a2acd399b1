//! Commands about the group of coordinators itself.

use std::{path::Path, time::Duration};

use clap::{Args, Subcommand};
use grayfin_proto::{
    tls::{
        certificate_files,
        certificates::{self, Identity},
    },
    v1::{CoordinatorLine, CoordinatorsAction, CoordinatorsRequest, CoordinatorsResponse, Empty},
};
use grayfin_types::{Code, Incarnation, text::quoted};
use jiff::tz::TimeZone;
use serde_json::json;

use crate::{
    cli::{
        client::{
            Client, new_request_id, operator_client, prefix_address, start_hint, status_chain,
        },
        lost_state::RecoveryArgs,
        output::{Error, Exit, Output, ensure_accepted},
        show::READ_MAX,
        text::{TableRow, Text, Tone, format_time},
    },
    raft::is_restored,
};

/// A new learner has a minute at most to catch up with the log.
const CHANGE_MAX: Duration = Duration::from_secs(95);

#[derive(Debug, Subcommand)]
pub(crate) enum CoordinatorCommand {
    /// List the coordinators, and which one leads
    List,
    /// Show which coordinators answer, how far each is behind, and what was changed in the group
    Status,
    /// Add a new coordinator: it first copies the log, then it votes
    Add {
        /// Its number; no coordinator of the group may ever have had it
        id: u64,
        /// Where it listens, `host:port`
        address: String,
        #[command(flatten)]
        asked: GroupChangeArgs,
    },
    /// Remove a coordinator. It cannot come back under its number
    Remove {
        /// Its number
        id: u64,
        #[command(flatten)]
        asked: GroupChangeArgs,
    },
    /// Copy the restored state to the coordinators that lack it. Each saves its own state first
    Repair,
    /// Continue with one coordinator when the majority does not come back. Run it on its machine,
    /// while the coordinator is stopped. You sign this, and host agents check your signature
    ForceRecover(RecoveryArgs),
    /// Let another coordinator lead, for example before you restart the leader's machine
    TransferLead {
        #[command(flatten)]
        asked: GroupChangeArgs,
    },
    /// Revoke a certificate; its open connections end
    Revoke {
        /// The certificate file, or its serial number
        certificate: String,
        #[command(flatten)]
        asked: GroupChangeArgs,
    },
}

#[derive(Debug, Clone, Args)]
pub(crate) struct GroupChangeArgs {
    /// The reason, which is recorded
    #[arg(long, default_value = "")]
    pub(crate) reason: String,
    /// An ID of your choice, for scripts: a repeat with the same ID continues where the first one
    /// ended
    #[arg(long, value_name = "ID")]
    pub(crate) request_id: Option<String>,
}

/// Runs a subcommand.
pub(crate) async fn run(
    client: &Client,
    verb: &CoordinatorCommand,
    output: Output,
) -> Result<Exit, Error> {
    let mut request = CoordinatorsRequest::default();
    let (action, args) = match verb {
        CoordinatorCommand::List => return list(client, output).await,
        CoordinatorCommand::Status => return status(client, output).await,
        CoordinatorCommand::Repair => return repair(client, output).await,
        CoordinatorCommand::ForceRecover(_) => {
            return Err(Error::usage("this command changes the files of a stopped coordinator"));
        }
        CoordinatorCommand::Add { id, address, asked } => {
            request.id = *id;
            request.address.clone_from(address);
            (CoordinatorsAction::Add, asked)
        }
        CoordinatorCommand::Remove { id, asked } => {
            request.id = *id;
            (CoordinatorsAction::Remove, asked)
        }
        CoordinatorCommand::TransferLead { asked } => (CoordinatorsAction::TransferLead, asked),
        CoordinatorCommand::Revoke { certificate, asked } => {
            (request.certificate, request.holder) = resolve_certificate(certificate)?;
            (CoordinatorsAction::Revoke, asked)
        }
    };

    request.set_action(action);
    request.request_id = args.request_id.clone().unwrap_or_else(new_request_id);
    request.reason.clone_from(&args.reason);
    let warning = change_group(client, &request).await?;
    // A number that was read from a file has no typing error.
    let is_typed = matches!(verb, CoordinatorCommand::Revoke { certificate, .. } if !Path::new(certificate).exists());
    if is_typed && !warning.is_empty() {
        output.print_note(&warning);
    }

    let (group, _) = query_group(client).await?;
    output.print_view(&group_json(&group, &[]), |width| render_list(&group, &[], width))?;
    Ok(Exit::Done)
}

/// Requests a change to the group. Returns the coordinator's warning, or an empty text.
pub(crate) async fn change_group(
    client: &Client,
    request: &CoordinatorsRequest,
) -> Result<String, Error> {
    let answer = client
        .call(CHANGE_MAX, async |channel| {
            operator_client(channel).change_coordinators(request.clone()).await
        })
        .await?;
    let warning = answer.why.clone();
    ensure_accepted(answer, "the group of coordinators was not changed")
        .map_err(|error| error.hint("`grayfin coordinator status` shows the group"))?;
    Ok(warning)
}

/// `coordinator repair`. Diverged coordinators forward the request, so it reaches one that has the
/// restored state.
async fn repair(client: &Client, output: Output) -> Result<Exit, Error> {
    let (before, _) = query_group(client).await?;
    let diverged: Vec<_> = before.coordinators.iter().filter(|it| it.diverged).collect();
    if diverged.is_empty() {
        output.print_note("No coordinator that answers needs a repair.");
        return status(client, output).await;
    }
    if reference_coordinator(&before).is_none() {
        return Err(Error::refused(Code::StateDiverged, NO_REFERENCE));
    }

    let action = CoordinatorsAction::Repair.into();
    let request =
        CoordinatorsRequest { request_id: new_request_id(), action, ..Default::default() };
    change_group(client, &request).await?;

    let (after, silent) = query_group(client).await?;
    let is_sound = |it: &&CoordinatorLine| it.reached && !it.diverged;
    let is_repaired = |id| after.coordinators.iter().filter(is_sound).any(|it| it.id == id);
    for member in diverged.iter().filter(|member| is_repaired(member.id)) {
        output.print_note(&format!(
            "Coordinator {} has the whole state now. What it had before is in its state \
             directory, as `before-repair-*.db`.",
            member.id
        ));
    }

    output.print_view(&group_json(&after, &silent), |width| render_list(&after, &silent, width))?;
    Ok(if diverged.iter().all(|it| is_repaired(it.id)) { Exit::Done } else { Exit::Waiting })
}

const NO_REFERENCE: &str = "no coordinator with the restored state answers: start the one on \
                            which it was restored, then type `grayfin coordinator repair`. If \
                            that one is lost, see `grayfin help GF0609`";

/// Returns a coordinator that descends from the restore. How many others agree with each other does
/// not count.
fn reference_coordinator(answer: &CoordinatorsResponse) -> Option<&CoordinatorLine> {
    answer.coordinators.iter().find(|it| is_restored(Incarnation(it.incarnation)))
}

fn needs_repair(answer: &CoordinatorsResponse) -> bool {
    answer.coordinators.iter().any(|it| it.diverged || it.state_differs)
}

fn has_diverged(answer: &CoordinatorsResponse) -> bool {
    answer.coordinators.iter().any(|it| it.diverged)
}

/// Resolves a certificate argument: a file, or a serial number as any tool prints it. A file also
/// shows whether it is a host agent's, and whose.
fn resolve_certificate(certificate: &str) -> Result<(String, String), Error> {
    let file = Path::new(certificate);
    if !file.exists() {
        let serial = certificates::normalize_serial(certificate).ok_or_else(|| {
            Error::usage(format!("`{certificate}` is neither a file nor a serial number"))
        })?;
        return Ok((serial, String::new()));
    }

    let unreadable = |e: certificate_files::Error| Error::from_chain(Exit::Usage, &e);
    let holder = match certificate_files::read_identity(file).map_err(unreadable)? {
        agent @ Identity::HostAgent { .. } => agent.to_string(),
        Identity::Coordinator(_) | Identity::Operator(_) | Identity::Viewer(_) => String::new(),
    };
    Ok((certificate_files::read_serial(file).map_err(unreadable)?, holder))
}

/// `coordinators`: queries each one, because the point is to find those that do not respond.
pub(crate) async fn list(client: &Client, output: Output) -> Result<Exit, Error> {
    let (group, silent) = query_group(client).await?;
    output.print_view(&group_json(&group, &silent), |width| render_list(&group, &silent, width))?;
    Ok(if group.leader == 0 { Exit::Waiting } else { Exit::Done })
}

/// `coordinator status`: the list, plus reachability, replication lag and the history of changes.
async fn status(client: &Client, output: Output) -> Result<Exit, Error> {
    let (group, silent) = query_group(client).await?;
    output.print_view(&group_json(&group, &silent), |width| {
        render_status(&group, &silent, &TimeZone::system(), width)
    })?;
    Ok(if group.confirmed && !needs_repair(&group) { Exit::Done } else { Exit::Waiting })
}

/// Queries every coordinator. Returns the most authoritative response, and the coordinators that
/// gave none.
async fn query_group(
    client: &Client,
) -> Result<(CoordinatorsResponse, Vec<(String, String)>), Error> {
    let mut best: Option<CoordinatorsResponse> = None;
    let mut silent = Vec::new();
    for address in client.candidates() {
        let mut operator = client.operator_at(&address)?;
        match tokio::time::timeout(READ_MAX, operator.coordinators(Empty {})).await {
            Ok(Ok(answer)) => {
                let answer = answer.into_inner();
                client.learn_addresses(answer.coordinators.iter().map(|it| it.address.clone()));
                if best.as_ref().is_none_or(|best| authority(&answer) > authority(best)) {
                    best = Some(answer);
                }
            }
            Ok(Err(status)) => silent.push((address, status_chain(&status))),
            Err(_) => silent.push((address, "no answer in time".to_owned())),
        }
    }

    if let Some(best) = best {
        return Ok((best, silent));
    }
    let mut error = Error::refused(Code::Unreachable, "no coordinator answers").hint(start_hint());
    for (address, why) in &silent {
        error = error.cause(prefix_address(address, why));
    }
    Err(error)
}

/// Ranks a coordinator's answer: the greater the key, the more the answer is trusted.
fn authority(answer: &CoordinatorsResponse) -> (bool, bool, bool, bool, u64) {
    let is_sender_sound =
        answer.coordinators.iter().all(|it| it.id != answer.answering || !it.diverged);
    // A coordinator that cannot reach a diverged member does not know of the divergence.
    let knows_divergence = has_diverged(answer);
    let knows_leader = answer.leader != 0;
    (is_sender_sound, knows_divergence, answer.confirmed, knows_leader, answer.term)
}

fn group_json(answer: &CoordinatorsResponse, silent: &[(String, String)]) -> serde_json::Value {
    let lines: Vec<_> = answer
        .coordinators
        .iter()
        .map(|member| {
            json!({
                "id": member.id, "address": member.address, "voter": member.voter, "reached": member.reached,
                "why": member.why, "behind": member.behind, "diverged": member.diverged, "group": member.group,
                "incarnation": member.incarnation, "state_differs": member.state_differs,
            })
        })
        .collect();
    let acts: Vec<_> = answer
        .acts
        .iter()
        .map(|act| {
            json!({
                "at_ms": act.at_ms, "by": act.by, "what": act.what, "id": act.id, "address": act.address,
                "certificate": act.certificate, "signed_with": act.signed_with, "reason": act.reason,
            })
        })
        .collect();
    let unreachable: Vec<_> =
        silent.iter().map(|(address, why)| json!({ "address": address, "why": why })).collect();

    json!({
        "answering": answer.answering,
        "leader": answer.leader,
        "term": answer.term,
        "group": answer.group,
        "incarnation": answer.incarnation,
        "confirmed": answer.confirmed,
        "coordinators": lines,
        "acts": acts,
        "silent": unreachable,
    })
}

fn role_label(answer: &CoordinatorsResponse, member: &CoordinatorLine) -> &'static str {
    match (member.id == answer.leader, member.voter) {
        _ if member.diverged => "diverged",
        (true, _) => "leads",
        (false, true) => "follows",
        (false, false) => "learns",
    }
}

/// Lists the coordinators, and below them those that did not respond to this client, and why.
fn render_list(answer: &CoordinatorsResponse, silent: &[(String, String)], width: usize) -> Text {
    let mut rows = vec![TableRow::new(Tone::Title, ["ID", "ADDRESS", "ROLE"])];
    for member in &answer.coordinators {
        let cells: [&str; 3] =
            [&member.id.to_string(), &member.address, role_label(answer, member)];
        rows.push(TableRow::new(Tone::Plain, cells));
    }
    let mut out = Text::default();
    out.table(&rows, 2, width);
    render_footer(&mut out, answer);
    render_unreachable(&mut out, silent);
    out
}

/// Lists the coordinators with their reachability, and the group's history.
fn render_status(
    answer: &CoordinatorsResponse,
    silent: &[(String, String)],
    zone: &TimeZone,
    width: usize,
) -> Text {
    let mut rows = vec![TableRow::new(Tone::Title, ["ID", "ADDRESS", "ROLE", "BEHIND", "ANSWERS"])];
    for member in &answer.coordinators {
        let reached = if member.reached { "yes" } else { &member.why };
        let behind =
            if answer.confirmed { member.behind.to_string() } else { "unknown".to_owned() };
        let cells: [&str; 5] =
            [&member.id.to_string(), &member.address, role_label(answer, member), &behind, reached];
        rows.push(TableRow::new(Tone::Plain, cells));
    }

    let mut out = Text::default();
    out.table(&rows, 4, width);
    render_footer(&mut out, answer);
    out.line(Tone::Plain, format!("group {}, incarnation {}", answer.group, answer.incarnation));

    render_majority(&mut out, answer);

    for act in &answer.acts {
        let subject =
            if act.certificate.is_empty() { &act.id.to_string() } else { &act.certificate };
        let time = format_time(act.at_ms, zone);
        out.line(
            Tone::Plain,
            format!("{time}  {}  {} {subject}  {}", act.by, act.what, quoted(&act.reason)),
        );
    }
    render_unreachable(&mut out, silent);
    out
}

/// Says that the voters lack a majority, or how many of them may fail.
fn render_majority(out: &mut Text, answer: &CoordinatorsResponse) {
    let voters = answer.coordinators.iter().filter(|it| it.voter).count();
    let needed = voters / 2 + 1;
    let reachable = answer.coordinators.iter().filter(|it| it.voter && it.reached).count();
    if reachable < needed {
        let text = format!(
            "no majority: {reachable} of {voters} answer, {needed} must; until then nothing can \
             be changed"
        );
        out.line(Tone::Bad, text);
    } else if voters > 1 && !needs_repair(answer) {
        out.line(Tone::Plain, format!("{} of them may fail", reachable - needed));
    }
}

fn render_footer(out: &mut Text, answer: &CoordinatorsResponse) {
    if answer.leader == 0 {
        out.line(Tone::Bad, "nobody leads");
    }
    for member in answer.coordinators.iter().filter(|member| member.diverged) {
        let text = format!(
            "GF0609: coordinator {} lacks the state that was restored before it was added, and \
             must not lead",
            member.id
        );
        out.line(Tone::Bad, text);
    }
    for member in answer.coordinators.iter().filter(|it| it.state_differs && !it.diverged) {
        let text = format!(
            "GF0609: since the upgrade of Grayfin, the state of coordinator {} differs from the \
             leader's. It fetches that by itself; if this stays, start the coordinators that do not \
             answer",
            member.id
        );
        out.line(Tone::Bad, text);
    }
    if has_diverged(answer) {
        let text = reference_coordinator(answer).map_or_else(
            || NO_REFERENCE.to_owned(),
            |member| {
                format!(
                    "coordinator {} has the whole state: type `grayfin coordinator repair` to \
                     copy it",
                    member.id
                )
            },
        );
        out.line(Tone::Bad, text);
    }

    let text = format!("term {}, answered by coordinator {}", answer.term, answer.answering);
    out.line(Tone::Plain, text);
}

fn render_unreachable(out: &mut Text, silent: &[(String, String)]) {
    for (address, why) in silent {
        let is_named = why.contains(&format!("`{address}`"));
        let text = if is_named { why.clone() } else { format!("{address} does not answer: {why}") };
        out.line(Tone::Bad, text);
    }
}
