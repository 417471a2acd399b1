//! `assess`: known problems of a version that concern this cluster.

use clap::Args;
use grayfin_types::{
    ClusterId, Code, DdbVersion,
    known_problems::{self, Assessment, Risk, Severity},
    plan::PlanRequest,
    text::pluralize,
};

use super::{describe_compatibility, fetch_plan};
use crate::cli::{
    client::Client,
    output::{Error, Exit, Output, parse_version},
    show,
    text::{Text, Tone},
};

/// Which path is assessed.
#[derive(Debug, Clone, Args)]
pub(crate) struct AssessArgs {
    /// The cluster; not needed if there is only one
    #[arg(env = "GRAYFIN_CLUSTER")]
    pub(crate) cluster: Option<ClusterId>,
    /// The new version, e.g. `3.00.5`
    #[arg(long, value_name = "VERSION", value_parser = parse_version)]
    pub(crate) to: String,
}

/// Assesses the upgrade path to a version.
pub(crate) async fn run(client: &Client, args: &AssessArgs, output: Output) -> Result<Exit, Error> {
    // Reject an invalid version before the cluster is inspected.
    args.to
        .parse::<DdbVersion>()
        .map_err(|bad| Error::refused(Code::UnknownVersion, bad.to_string()))?;
    let again = |cluster: &ClusterId| format!("grayfin assess {cluster} --to {}", args.to);
    let cluster = show::resolve_cluster(client, args.cluster.as_ref(), again).await?;
    let answer = fetch_plan(client, &PlanRequest::new(cluster, args.to.clone()), output).await?;
    let Some(assessment) = answer.assessment else {
        let reasons: Vec<_> =
            answer.findings.iter().flat_map(|f| f.decision.reasons().to_vec()).collect();
        if answer.plan.is_some() || reasons.is_empty() {
            return Err(Error::refused(
                Code::BadRequest,
                "these coordinators are too old for `assess`",
            )
            .hint("upgrade the coordinators to the version of this program"));
        }
        return Err(Error::from_reasons("cannot assess this upgrade", &reasons));
    };
    output.print_view(&assessment, |width| draw_assessment(&assessment, width))?;
    Ok(assessment_exit_code(&assessment))
}

/// 1 if something must be fixed first, 3 if some facts are unknown, otherwise 0.
fn assessment_exit_code(assessment: &Assessment) -> Exit {
    if assessment.risks.iter().any(|risk| risk.severity == Severity::Blocks) {
        Exit::Refused
    } else if assessment.complete {
        Exit::Done
    } else {
        Exit::Waiting
    }
}

/// The maximum number of locations, and of distinct values, shown for one risk; `--json` has all.
const SHOWN: usize = 5;

/// The column in which the text begins.
const INDENT: usize = 10;

/// Draws an assessment in full.
pub(super) fn draw_assessment(assessment: &Assessment, width: usize) -> Text {
    let mut out = Text::default();
    out.paragraph(
        Tone::Plain,
        "",
        &format!("{}: {}", assessment.cluster, upgrade_path(assessment)),
        width,
    );
    let level = format!("compatibility: {}", describe_compatibility(&assessment.compatibility));
    draw_labelled(&mut out, "", &level, width);
    for risk in &assessment.risks {
        out.blank_line();
        draw_risk(&mut out, risk, width);
    }
    out.blank_line();
    out.paragraph(Tone::Plain, "", &conclusion(assessment), width);
    out
}

/// Draws the summary of an assessment, shown below a plan or preflight.
pub(super) fn draw_assessment_summary(assessment: &Assessment, width: usize) -> Text {
    let mut out = Text::default();
    let notes = assessment.risks.iter().filter(|risk| risk.severity == Severity::Note).count();
    let grave = assessment.risks.iter().filter(|risk| risk.severity != Severity::Note);
    let sum = format!("{}: {}", upgrade_path(assessment), conclusion(assessment));
    out.paragraph(Tone::Plain, "", &sum, width);
    for risk in grave {
        draw_labelled(&mut out, severity_label(risk.severity), &risk.what, width);
    }
    if !assessment.risks.is_empty() {
        let more = if notes > 0 {
            format!(", and has {}", pluralize(notes, "note"))
        } else {
            String::new()
        };
        let command = format!("grayfin assess {} --to {}", assessment.cluster, assessment.to);
        let hint = format!("`{command}` says what to do about each{more}");
        out.paragraph(Tone::Plain, "", &hint, width);
    }
    out
}

fn upgrade_path(assessment: &Assessment) -> String {
    let from: Vec<String> = assessment.from.iter().map(ToString::to_string).collect();
    let from = if from.is_empty() { "no other version".to_owned() } else { from.join(" and ") };
    format!("{from} to {}", assessment.to)
}

/// Summarizes an assessment. Reports "no known problem" only if all facts were known.
fn conclusion(assessment: &Assessment) -> String {
    let count = |severity| assessment.risks.iter().filter(|risk| risk.severity == severity).count();
    let (blocks, unknown, risks) =
        (count(Severity::Blocks), count(Severity::Unknown), count(Severity::Risk));
    let mut words = Vec::new();
    if blocks > 0 {
        words.push(format!("{} to fix first", pluralize(blocks, "problem")));
    }
    if unknown > 0 {
        words.push(format!("{unknown} unknown"));
    } else if !assessment.complete {
        words.push("not every fact is known".to_owned());
    }
    if risks > 0 {
        words.push(format!("{} to prepare for", pluralize(risks, "risk")));
    }
    if words.is_empty() { "no known problem".to_owned() } else { words.join(", ") }
}

fn draw_risk(out: &mut Text, risk: &Risk, width: usize) {
    draw_labelled(out, severity_label(risk.severity), &risk.what, width);
    draw_labelled(out, "  effect", &risk.effect, width);
    for (at, seen) in evidence_lines(&risk.evidence).iter().enumerate() {
        draw_labelled(out, if at == 0 { "  here" } else { "" }, seen, width);
    }
    draw_labelled(out, "  do", &risk.remedy, width);
    if !risk.source.is_empty() {
        draw_labelled(out, "  page", &risk.source, width);
    }
}

/// Formats the evidence, grouping locations with the same value.
fn evidence_lines(evidence: &[known_problems::Evidence]) -> Vec<String> {
    let mut groups: Vec<(&str, Vec<String>)> = Vec::new();
    for seen in evidence {
        let host = seen.host.as_ref().map(ToString::to_string).unwrap_or_default();
        let place = format!("{host} {}", seen.subject).trim().to_owned();
        match groups.iter_mut().find(|(value, _)| *value == seen.value) {
            Some((_, places)) => places.push(place),
            None => groups.push((&seen.value, vec![place])),
        }
    }
    let more = groups.len().saturating_sub(SHOWN);
    let mut lines: Vec<String> = groups
        .iter()
        .take(SHOWN)
        .map(|(value, places)| format!("{}: {value}", join_truncated(places)))
        .collect();
    if more > 0 {
        lines.push(format!("and {more} more"));
    }
    lines
}

fn join_truncated(places: &[String]) -> String {
    let more = places.len().saturating_sub(SHOWN);
    let first = places.get(..SHOWN).unwrap_or(places).join(", ");
    if more == 0 { first } else { format!("{first} and {more} more") }
}

const fn severity_label(severity: Severity) -> &'static str {
    match severity {
        Severity::Blocks => "BLOCKS",
        Severity::Unknown => "UNKNOWN",
        Severity::Risk => "RISK",
        Severity::Note => "NOTE",
    }
}

fn draw_labelled(out: &mut Text, label: &str, text: &str, width: usize) {
    out.paragraph(Tone::Plain, &format!("{label:<INDENT$}"), text, width);
}
