//! `assess`: known problems of an upgrade, for a cluster or for two versions alone.

use clap::Args;
use grayfin_types::{
    ClusterId, Code, DdbVersion,
    assessment::{
        offline,
        screen::{self, INDENT, Line, Notes, upgrade_path},
    },
    known_problems::{Assessment, Risk, Severity},
    plan::PlanRequest,
    text::pluralize,
};

use super::fetch_plan;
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
    /// The running version, or the answer of `version()`. Then no cluster is asked, and nothing
    /// has to be set up
    #[arg(long, value_name = "VERSION", value_parser = parse_version)]
    pub(crate) from: Option<String>,
    /// The new version, e.g. `3.00.5`
    #[arg(long, value_name = "VERSION", value_parser = parse_version)]
    pub(crate) to: String,
    /// Show the notes in full, not only their titles
    #[arg(long)]
    verbose: bool,
}

fn require_version(text: &str) -> Result<DdbVersion, Error> {
    text.parse::<DdbVersion>()
        .map_err(|error| Error::refused(Code::UnknownVersion, error.to_string()))
}

impl AssessArgs {
    pub(crate) fn run_offline(&self, from: &str, output: Output) -> Result<Exit, Error> {
        let assessment =
            offline::assess(&require_version(from)?, &require_version(&self.to)?, None)
                .map_err(|error| Error::usage(error.to_string()))?;
        if let Some(cluster) = &self.cluster {
            output.print_warning(&format!("with `--from`, the cluster {cluster} is not asked"));
        }

        let notes = Notes::from_verbose_flag(self.verbose);
        output.print_view(&assessment, |width| draw_lines(assessment.lines(notes), width))?;
        Ok(exit_code(&assessment.risks, assessment.complete))
    }
}

/// Assesses the upgrade path to a version.
pub(crate) async fn run(client: &Client, args: &AssessArgs, output: Output) -> Result<Exit, Error> {
    // Reject an invalid version before the cluster is inspected.
    require_version(&args.to)?;
    let command_for = |cluster: &ClusterId| format!("grayfin assess {cluster} --to {}", args.to);
    let cluster = show::resolve_cluster(client, args.cluster.as_ref(), command_for).await?;

    let answer = fetch_plan(client, &PlanRequest::new(cluster, args.to.clone()), output).await?;
    let Some(assessment) = answer.assessment else {
        let reasons: Vec<_> =
            answer.findings.iter().flat_map(|it| it.decision.reasons().to_vec()).collect();
        return Err(Error::from_reasons("cannot assess this upgrade", &reasons));
    };

    let notes = Notes::from_verbose_flag(args.verbose);
    output.print_view(&assessment, |width| draw_assessment(&assessment, notes, width))?;
    Ok(exit_code(&assessment.risks, assessment.complete))
}

/// 1 if something must be fixed first, 3 if some facts are unknown, otherwise 0.
fn exit_code(risks: &[Risk], is_complete: bool) -> Exit {
    if risks.iter().any(Risk::is_blocking) {
        Exit::Refused
    } else if is_complete {
        Exit::Done
    } else {
        Exit::Waiting
    }
}

pub(super) fn draw_assessment(assessment: &Assessment, notes: Notes, width: usize) -> Text {
    let Assessment { cluster, from, to, compatibility, risks, last_read, .. } = assessment;
    let mut lines = vec![Line::Plain(format!("{cluster}: {}", upgrade_path(from, to)))];
    lines.extend(screen::details(compatibility, last_read.as_ref(), risks, notes));
    lines.push(Line::Plain(conclusion(assessment)));
    draw_lines(lines, width)
}

/// Draws the summary of an assessment, shown below a plan or preflight.
pub(super) fn draw_assessment_summary(assessment: &Assessment, width: usize) -> Text {
    let notes = assessment.risks.iter().filter(|risk| risk.severity == Severity::Note).count();
    let serious = assessment.serious_risks();
    let path = upgrade_path(&assessment.from, &assessment.to);
    let heading = Line::Plain(format!("{path}: {}", conclusion(assessment)));
    let mut out = draw_lines([heading].into_iter().chain(serious.flat_map(screen::summary)), width);

    if !assessment.risks.is_empty() {
        let suffix = if notes > 0 {
            format!(", and has {}", pluralize(notes, "note"))
        } else {
            String::new()
        };
        let command = format!("grayfin assess {} --to {}", assessment.cluster, assessment.to);
        let hint = format!("`{command}` says what to do about each{suffix}");
        out.paragraph(Tone::Plain, "", &hint, width);
    }
    out
}

fn draw_lines(lines: impl IntoIterator<Item = Line>, width: usize) -> Text {
    let mut out = Text::default();
    for line in lines {
        match line {
            Line::Blank => out.blank_line(),
            Line::Plain(text) => out.paragraph(Tone::Plain, "", &text, width),
            Line::Labelled(label, text) => {
                out.paragraph(Tone::Plain, &format!("{label:<INDENT$}"), &text, width);
            }
        }
    }
    out
}

fn conclusion(assessment: &Assessment) -> String {
    let Assessment { risks, to, last_read, complete, .. } = assessment;
    if !complete && risks.iter().all(|it| it.severity == Severity::Note) {
        return "not every fact is known".to_owned();
    }
    screen::conclusion(risks, to, last_read.as_ref())
}
