//! Which release notes concern an upgrade path, and how far they were read.

use std::collections::BTreeMap;

use crate::{
    DdbVersion, HostId,
    assessment::{
        compatibility::is_major_change,
        settings::{ClusterNodeSettings, ConditionMatch},
    },
    known_problems::{
        Evidence, ReleaseNote, Risk, STREAM_LOG_NOTE, Severity, VersionRange, VersionVerdict,
        release_notes,
    },
    text::quoted,
};

/// Offline, a version has no hosts.
pub type HostsByVersion = BTreeMap<DdbVersion, Vec<HostId>>;

/// A risk, and whether it blocks a rollout.
#[derive(Debug)]
pub struct AssessedRisk {
    pub risk: Risk,
    pub blocks: bool,
}

/// The newest release of a version's line whose release notes the known problems cover.
fn latest_covered_release(version: &DdbVersion) -> Option<&'static DdbVersion> {
    let line = |version: &DdbVersion| [version.release()[0], version.release()[1]];
    let read = release_notes().release.iter().filter(|it| it.read_to.is_some());
    read.map(|it| &it.version).rfind(|covered| line(covered) == line(version))
}

/// Whether the notes of a version's release were read, if not those of every patch.
pub fn has_release_notes(version: &DdbVersion) -> bool {
    latest_covered_release(version).is_some_and(|covered| version.release() <= covered.release())
}

/// The last patch that was read of a version's release; or of its line, if that release is unread.
pub fn last_read(version: &DdbVersion) -> Option<DdbVersion> {
    let release = latest_covered_release(version)?.min(version).without_patch();
    let patch = release_notes().find_release(release.release()).and_then(|it| it.read_to.clone());
    Some(patch.unwrap_or(release))
}

/// Whether a release note applies to an upgrade path.
pub fn path_verdict(entry: &ReleaseNote, from: &DdbVersion, to: &DdbVersion) -> VersionVerdict {
    if from.has_same_numbers(to) {
        return VersionVerdict::Clear;
    }
    if entry.variant.as_deref().is_some_and(|variant| variant != from.variant()) {
        return VersionVerdict::Clear;
    }

    let mut combined = entry.change_verdict(from, to);
    let mut combine = |verdict: VersionVerdict| combined = verdict_and(combined, verdict);
    if let Some(range) = &entry.running {
        combine(range.verdict(from));
    }
    if let Some(range) = &entry.target {
        combine(range.verdict(to));
    }
    if let Some(range) = &entry.either {
        combine(verdict_or(range.verdict(from), range.verdict(to)));
    }
    combined
}

const fn verdict_and(a: VersionVerdict, b: VersionVerdict) -> VersionVerdict {
    match (a, b) {
        (VersionVerdict::Clear, _) | (_, VersionVerdict::Clear) => VersionVerdict::Clear,
        (VersionVerdict::Unclear, _) | (_, VersionVerdict::Unclear) => VersionVerdict::Unclear,
        (VersionVerdict::Affected, VersionVerdict::Affected) => VersionVerdict::Affected,
    }
}

const fn verdict_or(a: VersionVerdict, b: VersionVerdict) -> VersionVerdict {
    match (a, b) {
        (VersionVerdict::Affected, _) | (_, VersionVerdict::Affected) => VersionVerdict::Affected,
        (VersionVerdict::Unclear, _) | (_, VersionVerdict::Unclear) => VersionVerdict::Unclear,
        (VersionVerdict::Clear, VersionVerdict::Clear) => VersionVerdict::Clear,
    }
}

/// Returns the nearest version after the target that has none of the target's known faults. Only
/// versions that the notes name are considered, and first those whose own notes were read.
fn next_unaffected_version<'a>(
    from: impl Iterator<Item = &'a DdbVersion> + Clone,
    to: &DdbVersion,
) -> Option<&'static DdbVersion> {
    let entries = &release_notes().entry;
    let faults = entries.iter().filter(|entry| entry.target.is_some() || entry.either.is_some());
    let fixed_versions = faults
        .clone()
        .flat_map(|entry| entry.target.iter().chain(&entry.either).flat_map(|range| &range.fixed));

    let is_unaffected_upgrade = |candidate: &&DdbVersion| {
        !is_major_change(to, candidate)
            && candidate.numbers() > to.numbers()
            && !faults.clone().any(|fault| may_affect_upgrade(fault, from.clone(), candidate))
    };

    fixed_versions
        .filter(is_unaffected_upgrade)
        .min_by_key(|version| (!has_release_notes(version), version.numbers()))
}

/// Evidence that these hosts run a version.
pub fn running_version_evidence(from: &DdbVersion, hosts: &[HostId]) -> Vec<Evidence> {
    let host_evidence = |host: &HostId| Evidence {
        host: Some(host.clone()),
        subject: String::new(),
        value: format!("runs {from}"),
    };
    hosts.iter().map(host_evidence).collect()
}

/// Whether `to` may have a fault, and the upgrade from one of the running versions may meet it.
fn may_affect_upgrade<'a>(
    fault: &ReleaseNote,
    mut running: impl Iterator<Item = &'a DdbVersion>,
    to: &DdbVersion,
) -> bool {
    let may_include = |range: &VersionRange| range.verdict(to) != VersionVerdict::Clear;
    let is_in_range = fault.target.iter().chain(&fault.either).any(may_include);
    is_in_range && running.any(|from| path_verdict(fault, from, to) != VersionVerdict::Clear)
}

fn describe_remedy(entry: &ReleaseNote, settings: &ClusterNodeSettings<'_>, next: &str) -> String {
    let remedy = entry.remedy.replace("{next}", next);
    let lines = if entry.id == STREAM_LOG_NOTE { settings.stream_log_lines() } else { Vec::new() };
    if lines.is_empty() {
        return remedy;
    }
    let lines = quoted(&lines.join(" "));
    format!("{remedy}. Add on the page Nodes Config: {lines}")
}

/// Names the version that a remedy recommends instead of the target.
fn describe_next_version(versions: &HostsByVersion, target: &DdbVersion) -> String {
    match next_unaffected_version(versions.keys(), target) {
        None => "a newer version".to_owned(),
        Some(next) if has_release_notes(next) => next.to_string(),
        Some(next) => format!("{next} (read its notes first: Grayfin does not know them)"),
    }
}

/// What is appended to the effect of a fault that is not confirmed for these versions.
fn unconfirmed_caveat(versions: &HostsByVersion, target: &DdbVersion) -> &'static str {
    if versions.keys().chain([target]).all(has_release_notes) {
        "; the vendor's notes leave open whether your versions have this fault"
    } else {
        "; Grayfin has not read the notes that would say whether your versions have this"
    }
}

/// Matches every release note against the versions and the settings.
pub fn assess(
    settings: &ClusterNodeSettings<'_>,
    versions: &HostsByVersion,
    target: &DdbVersion,
    verdict_of: impl Fn(&ReleaseNote, &DdbVersion, &[HostId]) -> VersionVerdict,
) -> Vec<AssessedRisk> {
    let next = describe_next_version(versions, target);
    let caveat = unconfirmed_caveat(versions, target);

    let mut risks = Vec::new();
    let mut unassessed: Vec<&ReleaseNote> = Vec::new();
    for entry in &release_notes().entry {
        let affected: Vec<_> = versions
            .iter()
            .map(|(from, hosts)| (verdict_of(entry, from, hosts), from, hosts))
            .filter(|(verdict, ..)| *verdict != VersionVerdict::Clear)
            .collect();
        if affected.is_empty() {
            continue;
        }

        let is_unclear = affected.iter().all(|(verdict, ..)| *verdict == VersionVerdict::Unclear);
        // A fault that the vendor does not confirm for these versions must not block a rollout.
        let is_downgraded = is_unclear && entry.severity == Severity::Blocks;
        let known_severity = if is_downgraded { Severity::Risk } else { entry.severity };
        let (severity, mut evidence, only_if) = match settings.match_note(entry) {
            ConditionMatch::No => continue,
            ConditionMatch::Unreported if is_downgraded => continue,
            ConditionMatch::Unreported => {
                unassessed.push(entry);
                continue;
            }
            ConditionMatch::OnlyIf(conditions) => (known_severity, Vec::new(), conditions),
            ConditionMatch::Yes(evidence) => (known_severity, evidence, Vec::new()),
            ConditionMatch::Unknown(evidence) => (Severity::Unknown, evidence, Vec::new()),
        };
        if evidence.is_empty() {
            evidence = affected
                .iter()
                .flat_map(|(_, from, hosts)| running_version_evidence(from, hosts))
                .collect();
        }

        let effect = [entry.effect.as_str(), if is_unclear { caveat } else { "" }].concat();
        risks.push(AssessedRisk {
            blocks: known_severity == Severity::Blocks,
            risk: Risk {
                id: entry.id.clone(),
                severity,
                what: entry.what.clone(),
                effect,
                evidence,
                remedy: describe_remedy(entry, settings, &next),
                source: entry.source_for(target).to_owned(),
                unconfirmed: is_unclear,
                only_if,
            },
        });
    }

    risks.extend(unreported_settings_risk(settings, &unassessed));
    risks
}

/// One risk for all that cannot be assessed because host agents do not report settings.
fn unreported_settings_risk(
    settings: &ClusterNodeSettings<'_>,
    unassessed: &[&ReleaseNote],
) -> Option<AssessedRisk> {
    // A mere change of behaviour is no reason to hold up a rollout.
    let serious: Vec<&ReleaseNote> =
        unassessed.iter().copied().filter(|e| e.severity != Severity::Note).collect();
    if serious.is_empty() {
        return None;
    }

    let titles: Vec<&str> = serious.iter().map(|entry| entry.what.as_str()).collect();
    let risk = Risk::new(
        "settings-unreported",
        Severity::Unknown,
        "not every node's settings are known",
        &format!("it cannot be told whether these concern you: {}", titles.join("; ")),
        "upgrade the host agents that do not report them, then assess again",
    );
    Some(AssessedRisk {
        blocks: serious.iter().any(|entry| entry.severity == Severity::Blocks),
        risk: Risk { evidence: settings.missing_settings(&serious), ..risk },
    })
}
