//! The risks that follow from two versions alone. Callers add their evidence.

use crate::{
    DdbVersion,
    assessment::{
        compatibility::{LEVELS_PAGE, WHOLE_CLUSTER},
        notes::{has_release_notes, last_read},
    },
    known_problems::{Risk, Severity},
};

pub const CHOOSE_NEWER: &str =
    "an older version cannot read the newer one's metadata: choose a newer target";

pub const NAME_VARIANT: &str = "name the target with its build, e.g. `2.00.12.3_JIT`; from 3.00.6 \
                                on `_ABI` continues `_JIT`, and on ARM64 every build";

/// Says why a build cannot replace the installed one.
pub fn variant_mismatch(from: &DdbVersion, to: &DdbVersion, on_arm64: bool) -> Option<String> {
    let [installed, target] =
        [from, to].map(|it| if it.variant().is_empty() { "plain" } else { it.variant() });
    (!to.is_successor_variant(from, on_arm64))
        .then(|| format!("installed is the {installed} build, the target is {target}"))
}

pub fn major_line(to: &DdbVersion) -> Risk {
    let what = "servers of these versions do not talk to each other";
    let effect = format!(
        "while hosts differ, old and new nodes would refuse each other's connections (S00014): an \
         upgrade to {to} host by host is not possible"
    );
    Risk::new("other-major-line", Severity::Blocks, what, &effect, WHOLE_CLUSTER)
        .with_source("https://docs.dolphindb.cn/en/Maintenance/ErrorCodeReference/S00014.html")
}

/// The vendor's conditions for going back to the old version. An unknown level gets the strictest.
fn rollback_conditions(level: Option<u8>) -> Option<String> {
    let conditions = match level {
        None | Some(..=2) => {
            "going back needs a graceful shutdown before the upgrade, a backup of the metadata, \
             and no writes since"
        }
        Some(3 | 4) => "going back needs a backup of the metadata, and no writes since",
        Some(5..) => return None,
    };
    Some(format!(
        "{conditions}; restore metadata only after an outage, on all hosts, and never after a \
         rolling upgrade"
    ))
}

/// The risk that no rolling upgrade is promised for these versions. `is_proven` says that another
/// cluster of the site has completed the same upgrade.
pub fn no_rolling_promised(level: Option<u8>, is_proven: bool) -> Option<Risk> {
    let conditions = rollback_conditions(level)?;
    let what = if level.is_some() {
        "the vendor does not promise rolling upgrade for these versions"
    } else {
        "Grayfin knows of no promise of rolling upgrade for these versions"
    };
    let effect =
        format!("old and new nodes may not work together while hosts differ; {conditions}");
    let remedy = if is_proven {
        "`--accept-proof` relies on the cluster that has proven it. Do not use --allow-kill"
    } else {
        "try it on a test cluster, ask the vendor's support, and do not use --allow-kill; then \
         `--accept-compat-risk REASON` continues. Your first cluster can prove it for the others: \
         run both versions side by side for an hour, with `--pause-after first`"
    };
    Some(
        Risk::new("no-rolling-promised", Severity::Risk, what, &effect, remedy)
            .with_source(LEVELS_PAGE),
    )
}

pub fn way_back_needs_outage(level: Option<u8>) -> Option<Risk> {
    let what = "only an upgrade in an outage has a way back";
    let effect = rollback_conditions(level)?;
    let remedy = "if you need a way back, follow `grayfin help outage.md`. Do not use --allow-kill";
    Some(
        Risk::new("way-back-after-good-stop", Severity::Risk, what, &effect, remedy)
            .with_source(LEVELS_PAGE),
    )
}

/// The risk that Grayfin lacks the target's release notes. If only a patch's notes are missing, the
/// severity is `Note`: otherwise every new patch would stop users' scripts.
pub fn unread_notes(to: &DdbVersion) -> Option<Risk> {
    let extent = match last_read(to) {
        Some(last) if to.numbers() <= last.numbers() => return None,
        Some(last) => format!("up to {last}"),
        None => "none of this line".to_owned(),
    };
    let (id, severity) = if has_release_notes(to) {
        ("patch-not-read", Severity::Note)
    } else {
        ("notes-not-read", Severity::Unknown)
    };

    let what = format!("Grayfin does not know the release notes of {to}");
    let effect =
        format!("it knows those {extent}; what came later may have faults or need other settings");
    let remedy = "read the vendor's notes for each release from yours to the target: \
                  compatibility first, then repairs that speak of a start";
    Some(Risk::new(id, severity, &what, &effect, remedy).with_source(LEVELS_PAGE))
}

pub fn plugins(id: &str, severity: Severity, what: &str, remedy: &str) -> Risk {
    let effect =
        "a function view or scheduled job that uses a missing plugin keeps a node from starting";
    Risk::new(id, severity, what, effect, remedy)
        .with_source("https://docs.dolphindb.cn/zh/tutorials/scheduledJob.html")
}

/// For plugins of another release, while the new package is not at hand.
pub fn plugins_to_replace(remedy: &str) -> Risk {
    plugins("plugins-not-seen", Severity::Unknown, "plugins must be replaced too", remedy)
}
