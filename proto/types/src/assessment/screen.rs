//! The words of an assessment, for both programs.

use crate::{
    Code, DdbVersion,
    assessment::compatibility::describe_compatibility,
    known_problems::{Evidence, KnownRisk, Risk, Severity},
    proofs::Compatibility,
    text::pluralize,
};

/// The column in which the text after a label begins.
pub const INDENT: usize = 10;

/// The maximum number of locations, and of distinct values, shown for one risk; `--json` has all.
const SHOWN: usize = 5;

/// Neither translated nor wrapped yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Line {
    Blank,
    Plain(String),
    Labelled(&'static str, String),
}

/// How much is shown of the risks that are mere notes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Notes {
    Titles,
    Full,
}

impl Notes {
    pub const fn from_verbose_flag(is_verbose: bool) -> Self {
        if is_verbose { Self::Full } else { Self::Titles }
    }
}

pub fn upgrade_path(from: &[DdbVersion], to: &DdbVersion) -> String {
    let from: Vec<String> = from.iter().map(ToString::to_string).collect();
    let from = if from.is_empty() { "no other version".to_owned() } else { from.join(" and ") };
    format!("{from} to {to}")
}

/// The lines of an assessment between its heading and its conclusion.
pub fn details(
    compatibility: &Compatibility,
    last_read: Option<&DdbVersion>,
    risks: &[Risk],
    notes: Notes,
) -> Vec<Line> {
    let level = format!("compatibility: {}", describe_compatibility(compatibility));
    let mut lines = vec![Line::Labelled("", level)];
    lines.extend(last_read.map(|it| Line::Labelled("", format!("release notes: read up to {it}"))));

    let (abridged, full): (Vec<&Risk>, Vec<_>) =
        risks.iter().partition(|it| it.severity == Severity::Note && notes == Notes::Titles);
    for risk in full {
        lines.extend([Line::Blank, headline(risk)]);
        for (index, condition) in risk.only_if.iter().enumerate() {
            lines.push(Line::Labelled(
                if index == 0 { "  only if" } else { "  and if" },
                condition.clone(),
            ));
        }
        lines.push(Line::Labelled("  effect", risk.effect.clone()));
        for (index, text) in evidence_lines(&risk.evidence).into_iter().enumerate() {
            lines.push(Line::Labelled(if index == 0 { "  here" } else { "" }, text));
        }
        lines.push(Line::Labelled("  do", risk.remedy.clone()));
        if !risk.source.is_empty() {
            lines.push(Line::Labelled("  page", risk.source.clone()));
        }
    }

    if !abridged.is_empty() {
        lines.push(Line::Blank);
        lines.extend(abridged.into_iter().map(headline));
        let hint = "`--verbose` shows when each note applies, and what to do";
        lines.push(Line::Labelled("", hint.to_owned()));
    }
    lines.push(Line::Blank);
    lines
}

/// The lines of a risk below a plan or preflight. One about files names them.
pub fn summary(risk: &Risk) -> Vec<Line> {
    let file_codes = [Code::ConfigUnreadable, Code::UpgradeFailed];
    let names_files = file_codes.iter().any(|code| code.as_str() == risk.id);
    let files = if names_files { evidence_lines(&risk.evidence) } else { Vec::new() };
    [headline(risk)].into_iter().chain(files.into_iter().map(|it| Line::Labelled("", it))).collect()
}

fn headline(risk: &Risk) -> Line {
    let may_block = risk.severity == Severity::Blocks && !risk.is_blocking();
    let label = if may_block { "MAY BLOCK" } else { severity_label(risk.severity) };
    Line::Labelled(label, KnownRisk::from(risk).describe())
}

/// Says "no known problem" only if all facts were known, and the target's notes were read.
pub fn conclusion(risks: &[Risk], to: &DdbVersion, last_read: Option<&DdbVersion>) -> String {
    let serious = risks.iter().filter(|it| it.severity != Severity::Note);
    let (certain, conditional): (Vec<&Risk>, Vec<_>) =
        serious.partition(|it| it.only_if.is_empty());
    let [blocks, unknown, risks] = [Severity::Blocks, Severity::Unknown, Severity::Risk]
        .map(|severity| certain.iter().filter(|it| it.severity == severity).count());
    let unconfirmed = certain.iter().filter(|it| it.unconfirmed).count();

    let counts = [
        (blocks, format!("{} to fix first", pluralize(blocks, "problem"))),
        (unknown, format!("{unknown} unknown")),
        (risks, format!("{} to prepare for", pluralize(risks, "risk"))),
        (unconfirmed, format!("{unconfirmed} of them unconfirmed")),
        (
            conditional.len(),
            format!("{} to check against your settings", pluralize(conditional.len(), "problem")),
        ),
    ];
    let mut parts =
        Vec::from_iter(counts.into_iter().filter(|(count, _)| *count > 0).map(|(_, text)| text));
    let limit = last_read.filter(|it| it.numbers() < to.numbers());
    parts.extend(limit.map(|it| format!("release notes read only up to {it}")));

    if parts.is_empty() { "no known problem".to_owned() } else { parts.join(", ") }
}

/// Formats the evidence, grouping locations with the same value.
fn evidence_lines(evidence: &[Evidence]) -> Vec<String> {
    let mut groups: Vec<(&str, Vec<String>)> = Vec::new();
    for item in evidence {
        let host = item.host.as_ref().map(ToString::to_string).unwrap_or_default();
        let location = format!("{host} {}", item.subject).trim().to_owned();
        match groups.iter_mut().find(|(value, _)| *value == item.value) {
            Some((_, locations)) => locations.push(location),
            None => groups.push((&item.value, vec![location])),
        }
    }

    let omitted = groups.len().saturating_sub(SHOWN);
    let mut lines: Vec<String> = groups
        .iter()
        .take(SHOWN)
        .map(|(value, locations)| format!("{}: {value}", join_truncated(locations)))
        .collect();
    if omitted > 0 {
        lines.push(format!("and {omitted} more"));
    }
    lines
}

fn join_truncated(locations: &[String]) -> String {
    let omitted = locations.len().saturating_sub(SHOWN);
    let first = locations.get(..SHOWN).unwrap_or(locations).join(", ");
    if omitted == 0 { first } else { format!("{first} and {omitted} more") }
}

const fn severity_label(severity: Severity) -> &'static str {
    match severity {
        Severity::Blocks => "BLOCKS",
        Severity::Unknown => "UNKNOWN",
        Severity::Risk => "RISK",
        Severity::Note => "NOTE",
    }
}
