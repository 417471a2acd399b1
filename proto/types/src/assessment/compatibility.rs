//! What DolphinDB publishes about rolling upgrade between two versions. The levels are in
//! `releases.toml`.
//!
//! DolphinDB gives each release a compatibility level with the one before: 4 and 5 support rolling
//! upgrade, 1 to 3 may not. The level of a path is the minimum over its steps. Where a document
//! gives two levels for a release, the lower one counts. A change of the fourth number alone has no
//! published level; it is class `patch`: allowed, and shown as not published.
//!
//! The level is not the vendor's only statement: it says "may not", and a vendor tutorial upgrades
//! one such pair host by host.

use crate::{
    DdbVersion,
    known_problems::release_notes,
    proofs::{Compatibility, Evidence, EvidenceKind},
};

/// What to do where a cluster cannot be upgraded host by host.
pub const WHOLE_CLUSTER: &str = "upgrade all hosts at once, as `grayfin help outage.md` \
                                 describes; or build a new cluster beside this one and copy the \
                                 data. Ask the vendor's support first";

/// Whether servers of the two versions refuse each other's connections, as they do if the first
/// number differs (error S00014).
pub fn is_major_change(from: &DdbVersion, to: &DdbVersion) -> bool {
    from.release()[0] != to.release()[0]
}

/// Whether two versions differ in nothing but the fourth number.
pub fn is_same_release(version: &DdbVersion, other: &DdbVersion) -> bool {
    version.release() == other.release() && version.has_same_variant(other)
}

/// The level from which on rolling upgrade is supported.
pub const ROLLING_LEVEL: u8 = 4;

/// Where the levels are explained; each release's own notes give its level.
pub(super) const LEVELS_PAGE: &str = "https://docs.dolphindb.cn/zh/rn/compat_def.html";

/// The page that states that releases with the same third number mostly reach level 4 or 5.
const PATCH_PAGE: &str = "https://docs.dolphindb.cn/zh/rn/compat_lv.html";

/// The level of a step from 1.30 to 2.00: "1, sometimes 2".
const MAJOR_LEVEL: u8 = 1;

/// The longest path that is considered: beyond it nothing is published anyway.
const STEPS_MAX: u16 = 64;

/// What is published about the path from one version to another, and whether that is sufficient
/// evidence for a rolling upgrade.
pub fn compatibility_between(from: &DdbVersion, to: &DdbVersion) -> Compatibility {
    let published = published_compatibility(from, to);
    let cite = |kind, source: &str| {
        Some(Evidence { kind, source: source.to_owned(), first: false, operator: None })
    };
    let tutorial = release_notes().find_release(to.release()).and_then(|it| it.tutorial.as_ref());
    let tutorial = tutorial.filter(|it| it.from.release() == from.release());

    let evidence = if published.patch {
        cite(EvidenceKind::Patch, PATCH_PAGE)
    } else if published.level.is_some_and(|level| level >= ROLLING_LEVEL) {
        cite(EvidenceKind::Level, LEVELS_PAGE)
    } else {
        tutorial.and_then(|it| cite(EvidenceKind::Tutorial, &it.source))
    };
    Compatibility { evidence, ..published }
}

/// The vendor's level for a path: the lowest level of its steps. A step without a known level makes
/// the result unknown, unless another step has level 1.
fn published_compatibility(from: &DdbVersion, to: &DdbVersion) -> Compatibility {
    if from.release() == to.release() {
        let patch = from.patch() != to.patch();
        let why = if patch {
            format!(
                "{from} to {to} changes the fourth number alone: class `patch`; no level is \
                 published for this pair"
            )
        } else {
            format!("{from} and {to} are the same release")
        };
        return Compatibility { level: None, patch, why, evidence: None };
    }
    if to.release() < from.release() {
        let why = format!("{to} is older than {from}: no level is published for rolling back");
        return Compatibility { level: None, patch: false, why, evidence: None };
    }

    let steps = release_steps(from.release(), to.release());
    if steps.is_empty() {
        let why = "no path of published releases".to_owned();
        return Compatibility { level: None, patch: false, why, evidence: None };
    }

    let lowest_known = steps.iter().filter_map(|(_, level)| *level).fold(5, u8::min);
    let are_all_known = steps.iter().all(|(_, level)| level.is_some());
    // Level 1 is the lowest: one such step settles the path, whatever the others are.
    let level = (are_all_known || lowest_known == 1).then_some(lowest_known);
    let step_texts = Vec::from_iter(steps.iter().map(|(name, level)| match level {
        Some(published) => format!("{name}: level {published}"),
        None => format!("{name}: no level was read"),
    }));
    Compatibility { level, patch: false, why: step_texts.join(", "), evidence: None }
}

/// Returns the steps of a path with their levels, oldest first.
fn release_steps(from: [u16; 3], to: [u16; 3]) -> Vec<(String, Option<u8>)> {
    let mut steps = Vec::new();
    let line = |release: [u16; 3]| [release[0], release[1]];
    if line(from) == line(to) {
        for third_number in (from[2]..to[2]).take(usize::from(STEPS_MAX)) {
            push_release_step(&mut steps, [from[0], from[1], third_number.saturating_add(1)]);
        }
        return steps;
    }

    let name = format!("{}.{:02} to {}.{:02}", from[0], from[1], to[0], to[1]);
    let major = (line(from) == [1, 30] && line(to) == [2, 0]).then_some(MAJOR_LEVEL);
    steps.push((name, major));
    // What lies between the last release of the old line and the first of the new one is not
    // published; the steps within the new line are.
    for third_number in (0..=to[2]).take(usize::from(STEPS_MAX)) {
        push_release_step(&mut steps, [to[0], to[1], third_number]);
    }
    steps
}

fn push_release_step(steps: &mut Vec<(String, Option<u8>)>, release: [u16; 3]) {
    let level = release_notes().find_release(release).and_then(|it| it.level);
    steps.push((format!("{}.{:02}.{}", release[0], release[1], release[2]), level));
}

/// Reads the leading numbers of a dotted version.
pub fn version_numbers(text: &str) -> Vec<u16> {
    let first = text.split(|c: char| c.is_whitespace() || c == '_').next().unwrap_or_default();
    first.split('.').map_while(|part| part.parse().ok()).collect()
}

/// Tells whether a plugin's version is of a release.
pub fn is_of_release(version: &str, release: [u16; 3]) -> bool {
    version_numbers(version).get(..3) == Some(&release[..])
}

pub fn describe_compatibility(compatibility: &Compatibility) -> String {
    let level_text = match (compatibility.patch, compatibility.level) {
        (true, _) => "a patch upgrade: DolphinDB generally supports that".to_owned(),
        (false, Some(level)) => format!("level {level} of 5 ({})", compatibility.why),
        (false, None) => format!("its level is not known to Grayfin ({})", compatibility.why),
    };

    match &compatibility.evidence {
        Some(Evidence { kind: EvidenceKind::Tutorial, source, .. }) => {
            format!(
                "the vendor's own tutorial does this upgrade host by host: {source}; {level_text}"
            )
        }
        Some(Evidence { kind: EvidenceKind::Site, source, .. }) => {
            format!("proven on {source}, a cluster of yours; {level_text}")
        }
        Some(evidence @ Evidence { kind: EvidenceKind::Operator, .. }) => {
            format!("{level_text}; accepted by {}", evidence.describe_operator())
        }
        Some(Evidence { kind: EvidenceKind::Patch | EvidenceKind::Level, .. }) | None => level_text,
    }
}
