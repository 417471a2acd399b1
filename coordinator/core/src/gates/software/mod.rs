//! Checks of the software: versions, package, disk space.

pub(crate) mod edited_files;
pub mod known_problems;
pub(crate) mod licence;
pub(crate) mod plugins;
pub mod proofs;
pub(crate) mod rollback;
pub(crate) mod same_software;

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    CheckName, ClusterId, Code, DdbVersion, HostId, Remedy, VolumePurpose,
    assessment::{
        compatibility::{ROLLING_LEVEL, WHOLE_CLUSTER, is_major_change, is_same_release},
        risks::{CHOOSE_NEWER, NAME_VARIANT, variant_mismatch},
    },
    consent::Consent,
    host::{BackupClass, HostFacts, PackageFacts, VolumeFacts},
    packages::{Platform, TransferState, parse_added_name, parse_name},
    plan::UPGRADE_FALLBACK,
    reason::{Observed, Reason},
    rule::test_breaks_rule,
    text,
};

use crate::{
    gates::{
        Findings, GateInput, GateResult, check_each_host, host_version, is_target,
        software::proofs::PathEvidence,
    },
    state::{PackageRecord, State},
    view::{CoordinatorFacts, View},
};

/// Whether an installation runs a package, or could be upgraded or rolled back to it; `None` before
/// any facts about it have arrived.
pub(crate) fn is_needed(
    state: &State,
    view: &View,
    host: &HostId,
    cluster: &ClusterId,
    file: &str,
) -> Option<bool> {
    let (platform, target) = parse_added_name(file)?;
    let facts = &view.facts(host, cluster)?.value;
    // A surplus package does no harm; a missing one does.
    let Ok(from) = host_version(state, host, facts) else { return Some(true) };

    // A plugin archive serves every patch of its release.
    let is_for_patch = parse_name(file).is_none() && from.release() == target.release();
    let is_for_rollback = is_same_release(&from, &target)
        && from.numbers() > target.numbers()
        && state.upgrade_record(cluster).is_some_and(|it| is_target(&it.previous, &target));
    // The installed version's package shows which files were edited, and a repair may need it.
    let is_installed = is_target(&from, &target);
    let is_newer = from.numbers() < target.numbers();
    let is_useful = is_newer || is_for_patch || is_for_rollback || is_installed;
    Some(
        is_useful
            && !is_major_change(&from, &target)
            && target.is_successor_variant(&from, platform == Platform::Arm64),
    )
}

/// The state of a package's transfer to an installation.
pub(crate) fn transfer_state(
    state: &State,
    view: &View,
    host: &HostId,
    cluster: &ClusterId,
    file: &str,
) -> TransferState {
    let reported = view
        .packages
        .transfer_state(host, cluster, file)
        .cloned()
        .unwrap_or(TransferState::Unknown);
    let is_unneeded = is_needed(state, view, host, cluster, file) == Some(false);
    if reported == TransferState::Unknown && is_unneeded {
        TransferState::NotNeeded
    } else {
        reported
    }
}

/// The added packages of a version: there is one per CPU architecture.
pub(crate) fn added_packages<'a>(
    state: &'a State,
    target: &'a DdbVersion,
) -> impl Iterator<Item = (&'a String, &'a PackageRecord)> {
    let is_target_package =
        |file: &str| parse_name(file).is_some_and(|(_, version)| is_target(&version, target));
    state.packages.iter().filter(move |(file, _)| is_target_package(file))
}

/// Disk space on top of the known needs: logs, the ledger, journals.
const SPARE_BYTES: u64 = 64 << 20;

pub(super) fn compat(input: &GateInput<'_>) -> GateResult {
    let mut findings =
        check_each_host(input, |host, facts, _| host_version(input.state, host, facts).map(drop));
    let versions = proofs::coexisting_versions(input).into_iter();
    findings.blocks.extend(versions.filter_map(|(facts, from)| compat_reason(input, facts, &from)));
    Ok(findings)
}

/// Why nodes of version `from` must not run beside the target; `None` if they may.
fn compat_reason(input: &GateInput<'_>, facts: &HostFacts, from: &DdbVersion) -> Option<Reason> {
    let host = &facts.host;
    if is_target(from, input.target) {
        return None;
    }
    if is_major_change(from, input.target) {
        return Some(Reason::new(
            Code::MajorLine,
            host.to_string(),
            format!(
                "{from} and {} do not talk to each other (S00014), so a cluster cannot run both",
                input.target
            ),
            WHOLE_CLUSTER,
        ));
    }

    let PathEvidence { compatibility, ask: proven_on, lacking } =
        proofs::path_evidence(input, from);
    if compatibility.evidence.is_some() || input.compat_accepted.is_some() {
        return None;
    }
    // Report a downgrade first: the advice below, to ask the vendor, would not help with it.
    if let Some(why) =
        downgrade_reason(input, host, facts, from).filter(|_| input.hosts.contains(host))
    {
        return Some(why);
    }

    let host = host.to_string();
    if let Some(cluster) = proven_on {
        return Some(
            Reason::new(
                Code::ProofNew,
                host,
                format!(
                    "{from} to {} is proven on {cluster}, and no operator has relied on that yet",
                    input.target
                ),
                "`--accept-proof` relies on it; nobody is asked again for these versions",
            )
            .with_consent(Consent::Proof),
        );
    }

    let target = input.target;
    let level_text = compatibility.level.map_or_else(
        || format!("Grayfin knows no level for {from} to {target}"),
        |level| {
            let needed = ROLLING_LEVEL;
            format!("{from} to {target} is level {level}, and it takes level {needed}")
        },
    );
    let other_clusters: String =
        lacking.iter().map(|(cluster, why)| format!("; {cluster}: {why}")).collect();
    Some(
        Reason::new(
            Code::CompatRisk,
            host,
            format!(
                "DolphinDB does not promise that old and new nodes work together: {level_text} \
             ({}){other_clusters}",
                compatibility.why
            ),
            "ask the vendor; then `--accept-compat-risk REASON` accepts it",
        )
        .with_consent(Consent::CompatRisk),
    )
}

pub(super) fn downgrade(input: &GateInput<'_>) -> GateResult {
    Ok(check_each_host(input, |host, facts, findings| {
        if let Some(why) =
            downgrade_reason(input, host, facts, &host_version(input.state, host, facts)?)
        {
            findings.block(why);
        }
        Ok(())
    }))
}

/// The reason to block if the target is older than what a host runs.
fn downgrade_reason(
    input: &GateInput<'_>,
    host: &HostId,
    facts: &HostFacts,
    from: &DdbVersion,
) -> Option<Reason> {
    let target = input.target;
    if from.numbers() <= target.numbers() {
        return rollback::hidden_downgrade(input, host);
    }

    let evidence = format!("it runs {from}, and {target} is older");
    let remedy = if from.release() == target.release() {
        // Perhaps the fourth number was forgotten.
        let packages = facts.packages.iter().map(|package| &package.version);
        let newer = packages.filter(|it| it.release() == from.release() && *it > from).max();
        newer.map_or_else(
            || "name a newer version, with all four numbers".to_owned(),
            |it| format!("did you mean {it}? Its package is on {host}"),
        )
    } else {
        CHOOSE_NEWER.to_owned()
    };
    let remedy = format!("{remedy}. {UPGRADE_FALLBACK}");
    Some(Reason::new(Code::Downgrade, host.to_string(), evidence, remedy))
}

/// The licence's product name for the GPU server. `version()` does not distinguish it from other
/// builds.
const SHARK: &str = "SHARK";

pub(super) fn variant(input: &GateInput<'_>) -> GateResult {
    Ok(check_each_host(input, |host, facts, findings| {
        let from = host_version(input.state, host, facts)?;
        if facts.licence.known().is_some_and(|it| it.product == SHARK) {
            findings.block(Reason::new(
                Code::VariantMismatch,
                host.to_string(),
                "installed is Shark, DolphinDB's build for graphics processors (GPU), which \
                 another package would replace",
                "Grayfin cannot tell packages of Shark from others: ask the vendor for the right \
                 one, and upgrade this cluster by hand",
            ));
            return Ok(());
        }

        // The architecture is in the package's name. Without a package, check `package` blocks.
        let on_arm64 = package_of(facts, input.target)
            .is_none_or(|package| matches!(parse_name(&package.file), Some((Platform::Arm64, _))));
        if let Some(evidence) = variant_mismatch(&from, input.target, on_arm64) {
            findings.block(Reason::new(
                Code::VariantMismatch,
                host.to_string(),
                evidence,
                NAME_VARIANT,
            ));
        }
        Ok(())
    }))
}

/// Finds the package for a version; with several files, the first by name.
pub(crate) fn package_of<'a>(
    facts: &'a HostFacts,
    target: &DdbVersion,
) -> Option<&'a PackageFacts> {
    facts
        .packages
        .iter()
        .filter(|p| is_target(&p.version, target))
        .min_by(|a, b| a.file.cmp(&b.file))
}

/// Every host has the target's package, intact and with the same checksum.
pub(super) fn check_package(input: &GateInput<'_>) -> Findings {
    let mut findings = check_each_host(input, |host, facts, findings| {
        let Some(package) = package_of(facts, input.target) else {
            report_missing_package(input, host, &facts.packages, findings);
            return Ok(());
        };

        match &package.intact {
            Observed::Known(true) => {}
            Observed::Known(false) => {
                findings.block(invalid_package_reason(input, host, facts, package));
                return Ok(());
            }
            Observed::Unknown(why) => {
                findings.wait(GateInput::unknown_host_fact(
                    host,
                    "whether the package is intact",
                    why,
                ));
            }
        }

        match &package.sha256 {
            Observed::Unknown(why) => {
                findings.wait(GateInput::unknown_host_fact(host, "the package's checksum", why));
            }
            Observed::Known(digest) => {
                if let Some(why) = added_package_mismatch(input, host, package, digest) {
                    findings.block(why);
                }
            }
        }
        Ok(())
    });

    check_same_package(input, &mut findings);
    findings
}

/// Says what is wrong with a package that is not intact, and how to replace it.
fn invalid_package_reason(
    input: &GateInput<'_>,
    host: &HostId,
    facts: &HostFacts,
    package: &PackageFacts,
) -> Reason {
    let file = &package.file;
    // Report the specific problem: a package can be the wrong one without being damaged.
    let problem = facts.problems.iter().find(|problem| {
        matches!(problem.code, Code::PackageCorrupt | Code::PackageWrongVersion)
            && parse_name(&problem.subject) == parse_name(file)
    });
    let (code, evidence) = match problem {
        Some(problem) => (problem.code, problem.detail.as_str()),
        None => (Code::PackageCorrupt, "reading it through failed: the zip is damaged"),
    };

    // A copy of another size is not the one that was added.
    let added = input.state.packages.get(file);
    let remedy = if added.is_some_and(|added| added.bytes == package.bytes) {
        format!(
            "`grayfin package remove {file}`; then download it again, compare its checksum with \
             the vendor's, and `grayfin package add` it"
        )
    } else {
        format!(
            "replace it on `{host}` with the vendor's zip as it was downloaded, and compare \
             checksums"
        )
    };
    Reason::new(code, format!("{host}: {file}"), evidence, remedy)
}

/// Blocks if the hosts' packages differ in their checksums.
fn check_same_package(input: &GateInput<'_>, findings: &mut Findings) {
    let mut digests: BTreeMap<&str, &HostId> = BTreeMap::new();
    let mut files = BTreeSet::new();
    for host in input.hosts {
        let package = input.host_facts(host).ok().and_then(|f| package_of(f, input.target));
        files.extend(package.map(|it| &it.file));
        if let Some(Observed::Known(digest)) = package.map(|p| &p.sha256) {
            digests.entry(digest).or_insert(host);
        }
    }

    if digests.len() > 1 {
        let hosts: Vec<_> = digests.values().map(|h| format!("`{h}`")).collect();
        let hosts = hosts.join(" and ");
        let (evidence, remedy) = if files.len() > 1 {
            let remedy = "Grayfin upgrades a cluster with one package: upgrade this one by hand";
            (format!("{hosts} have different kinds of processors"), remedy)
        } else {
            (
                format!("the package is not the same on {hosts}"),
                "copy one and the same file to all hosts",
            )
        };
        findings.block(Reason::new(
            Code::PackageDiffers,
            input.target.to_string(),
            evidence,
            remedy,
        ));
    }
}

/// A package that was put on a host by hand must be the one that was added, if one was.
fn added_package_mismatch(
    input: &GateInput<'_>,
    host: &HostId,
    package: &PackageFacts,
    digest: &str,
) -> Option<Reason> {
    let file = &package.file;
    let added = input.state.packages.get(file).filter(|added| added.sha256 != digest)?;
    Some(Reason::new(
        Code::PackageDiffers,
        format!("{host}: {file}"),
        format!(
            "it has SHA-256 {digest}, and the one that was added with `grayfin package add` has {}",
            added.sha256
        ),
        format!(
            "remove the file on `{host}`, and the right one comes automatically; if it is the \
             right one, `grayfin package remove {file}`"
        ),
    ))
}

/// An override that names no check: it omits backup parts of class *should*.
pub(crate) const WITHOUT_SHOULD: &str = "backup-should";

/// Sums what would be written on each volume: the backup, and the package unpacked next to the
/// installation.
pub(super) fn disk_space(input: &GateInput<'_>) -> GateResult {
    // The backup class `Should` is the optional part: persisted streams and redo logs.
    let omits_should = input.is_overridden(CheckName::BackupShould);
    let lowest_class = if omits_should { BackupClass::Must } else { BackupClass::Should };
    let mut findings = check_each_host(input, |host, facts, findings| {
        let unpacked_bytes = unpacked_bytes(input, host, facts)?;
        let backup = BackupBytes::sum(host, facts, lowest_class)?;
        let needs = needs_by_device(facts, backup.total, unpacked_bytes);

        check_volumes_reported(host, facts, findings);
        for (needed_bytes, volume) in needs.into_values() {
            if let Some(why) = space_shortage(input, host, volume, needed_bytes, backup.optional) {
                findings.block(why);
            }
        }
        Ok(())
    });

    // A follower that exits stops no repair, so its disk is not worth a longer outage.
    let is_repair = input.kind.is_rollback() || input.hosts.iter().any(|it| input.is_repair(it));
    let leader = input.state.lease.as_ref().map(|lease| lease.coordinator);
    for (id, why) in coordinator_shortages(&input.view.coordinator).rev() {
        if is_repair && leader.is_some_and(|leader| leader != id) {
            findings.set_note(format!("{}: {}", why.subject, why.evidence));
        } else {
            findings.blocks.insert(0, why);
        }
    }
    Ok(findings)
}

/// A coordinator exits when it cannot write, and then notifies nobody.
fn coordinator_shortages(
    coordinator: &CoordinatorFacts,
) -> impl DoubleEndedIterator<Item = (u64, Reason)> {
    let floor = coordinator.free_floor_bytes;
    let low = coordinator.free_bytes.iter().filter(move |(_, free)| **free < floor);
    low.map(move |(id, free)| {
        let why = Reason::new(
            Code::DiskTooSmall,
            format!("coordinator {id}"),
            format!(
                "{} are free for its state, and {} must stay free: it exits when that disk is full",
                text::format_bytes(*free),
                text::format_bytes(floor)
            ),
            format!(
                "free {} on the volume of its `state_dir`",
                text::format_bytes(floor.saturating_sub(*free))
            ),
        );
        (*id, why)
    })
}

/// The space that unpacking the target's package takes on a host. A restart unpacks nothing.
fn unpacked_bytes(input: &GateInput<'_>, host: &HostId, facts: &HostFacts) -> Result<u64, Reason> {
    let package = package_of(facts, input.target).filter(|_| !input.kind.is_restart());
    // Check `package` reports one that is missing or invalid.
    let Some(package) = package else { return Ok(0) };
    match &package.unpacked_bytes {
        Observed::Known(bytes) => Ok(*bytes),
        Observed::Unknown(_) if package.intact == Observed::Known(false) => Ok(0),
        Observed::Unknown(why) => {
            Err(GateInput::unknown_host_fact(host, "the package's unpacked size", why))
        }
    }
}

/// The size of a host's backup.
struct BackupBytes {
    total: u64,
    /// The part of `total` that an override can leave out.
    optional: u64,
}

impl BackupBytes {
    /// Adds up the backup's parts down to `lowest_class`. Fails if the size of one is unknown.
    fn sum(host: &HostId, facts: &HostFacts, lowest_class: BackupClass) -> Result<Self, Reason> {
        let mut sum = Self { total: 0, optional: 0 };
        for part in facts.backup.iter().filter(|part| part.class <= lowest_class) {
            let bytes = match &part.bytes {
                Observed::Known(bytes) => bytes.unwrap_or(0),
                Observed::Unknown(why) => {
                    let fact = format!("the size of `{}`", part.path);
                    return Err(GateInput::unknown_host_fact(host, &fact, why));
                }
            };
            sum.total = sum.total.saturating_add(bytes);
            if part.class == BackupClass::Should {
                sum.optional = sum.optional.saturating_add(bytes);
            }
        }
        Ok(sum)
    }
}

/// For each device, the bytes that would be written to it, and the first volume on it.
fn needs_by_device(
    facts: &HostFacts,
    backup_bytes: u64,
    unpacked_bytes: u64,
) -> BTreeMap<u64, (u64, &VolumeFacts)> {
    let mut needs_by_device: BTreeMap<u64, (u64, &VolumeFacts)> = BTreeMap::new();
    for volume in facts.volumes.iter().filter(|v| v.purpose != VolumePurpose::Data) {
        let bytes = match volume.purpose {
            VolumePurpose::Backup => backup_bytes,
            VolumePurpose::Installation => unpacked_bytes,
            VolumePurpose::Ledger => SPARE_BYTES,
            VolumePurpose::Package | VolumePurpose::Data | VolumePurpose::Other(_) => 0,
        };
        let (needed, _) = needs_by_device.entry(volume.device).or_insert((0, volume));
        let skips_sum = test_breaks_rule("room-adds-up");
        *needed = if skips_sum { bytes.max(*needed) } else { needed.saturating_add(bytes) };
    }
    needs_by_device
}

/// Adds a wait if the volume of the backup or of the installation is not reported.
fn check_volumes_reported(host: &HostId, facts: &HostFacts, findings: &mut Findings) {
    for purpose in [VolumePurpose::Backup, VolumePurpose::Installation] {
        if !facts.volumes.iter().any(|v| v.purpose == purpose) {
            let fact = format!("the free space on the {purpose} volume");
            findings.wait(GateInput::unknown_host_fact(
                host,
                &fact,
                "the host agent did not report it",
            ));
        }
    }
}

/// The reason to block if `needed_bytes` do not fit on a volume.
fn space_shortage(
    input: &GateInput<'_>,
    host: &HostId,
    volume: &VolumeFacts,
    needed_bytes: u64,
    optional_backup_bytes: u64,
) -> Option<Reason> {
    let floor = input.policy.free_floor_bytes;
    let missing_bytes = needed_bytes.saturating_add(floor).saturating_sub(volume.free_bytes);
    if missing_bytes == 0 {
        return None;
    }

    let would_smaller_backup_fit =
        volume.purpose == VolumePurpose::Backup && optional_backup_bytes >= missing_bytes;
    let smaller_backup_hint = if would_smaller_backup_fit {
        format!(
            ", or leave out persisted streams and redo logs: `--override {WITHOUT_SHOULD}=REASON`"
        )
    } else {
        String::new()
    };
    Some(Reason::new(
        Code::DiskTooSmall,
        format!("{host}: {}", volume.path),
        format!(
            "{} are free; backup and upgrade need {}, and {} must stay free",
            text::format_bytes(volume.free_bytes),
            text::format_bytes(needed_bytes),
            text::format_bytes(floor)
        ),
        format!(
            "free {} there, or point `backup_dir` to another volume{smaller_backup_hint}",
            text::format_bytes(missing_bytes)
        ),
    ))
}

/// What is known to keep the target from starting with this configuration.
pub(super) fn start_blockers(input: &GateInput<'_>) -> GateResult {
    Ok(Findings { blocks: known_problems::blockers(input), ..Findings::default() })
}

/// For display; packages are a few hundred MiB.
const MIB: u64 = 1 << 20;

/// The maximum number of versions named.
const NAMED_MAX: usize = 5;

/// Names the versions of which there is a package: perhaps the target was mistyped.
fn available_versions_hint(input: &GateInput<'_>, host_packages: &[PackageFacts]) -> String {
    let added = input.state.packages.keys().filter_map(|file| parse_name(file));
    let versions = host_packages.iter().map(|package| package.version.clone());
    let versions: BTreeSet<DdbVersion> =
        versions.chain(added.map(|(_, version)| version)).collect();
    let names: Vec<String> =
        versions.iter().rev().take(NAMED_MAX).map(ToString::to_string).collect();
    if names.is_empty() { String::new() } else { format!("; there is {}", names.join(", ")) }
}

/// Adds to `verdict` why the target's package is not on a host yet, with the remedy.
fn report_missing_package(
    input: &GateInput<'_>,
    host: &HostId,
    host_packages: &[PackageFacts],
    findings: &mut Findings,
) {
    let transfer_of =
        |file: &str| transfer_state(input.state, input.view, host, input.cluster, file);
    let mut transfers: Vec<(&String, &PackageRecord, TransferState)> =
        added_packages(input.state, input.target)
            .map(|(file, added)| (file, added, transfer_of(file)))
            .collect();
    // Prefer the package for this host's architecture.
    transfers.sort_by_key(|(_, _, transfer)| *transfer == TransferState::OtherPlatform);

    let Some((file, added, transfer)) = transfers.into_iter().next() else {
        let target = input.target;
        findings.block(Reason::new(
            Code::PackageMissing,
            host.to_string(),
            format!(
                "no file for {target} is in its package directory, and none was added{}",
                available_versions_hint(input, host_packages)
            ),
            format!(
                "`grayfin package add FILE` brings the vendor's zip of {target} to every host; or \
                 put it into the package directory of each host, named exactly as the vendor \
                 names it"
            ),
        ));
        return;
    };
    report_transfer(input, host, file, added, transfer, findings);
}

/// Adds to `verdict` how far the transfer of an added package to a host has come.
fn report_transfer(
    input: &GateInput<'_>,
    host: &HostId,
    file: &str,
    added: &PackageRecord,
    transfer: TransferState,
    findings: &mut Findings,
) {
    let subject = format!("{host}: {file}");
    let in_transit = |evidence: String, remedy: Remedy| {
        Reason::new(Code::PackageTravels, subject.clone(), evidence, remedy)
    };
    match transfer {
        TransferState::InTransit { bytes } => findings.wait(in_transit(
            format!("{} of {} MiB are there", bytes / MIB, added.bytes.div_ceil(MIB)),
            Remedy::automatic("it comes automatically")
                .then("`grayfin package list` shows how far it is"),
        )),
        TransferState::Present => findings.wait(in_transit(
            "it has just arrived and is read through next".to_owned(),
            "check again in a moment".into(),
        )),
        TransferState::Stuck { why } => findings.block(Reason::new(
            Code::PackageMissing,
            subject,
            why,
            "fix that and it comes automatically; or put the file there yourself",
        )),
        TransferState::OtherPlatform => findings.block(Reason::new(
            Code::PackageMissing,
            host.to_string(),
            format!("`{file}` is for another kind of processor than this host has"),
            "`grayfin package add` the one for this host too",
        )),
        TransferState::NotNeeded => findings.wait(in_transit(
            "it is not fetched: this host cannot be upgraded to it".to_owned(),
            "the other checks say why".into(),
        )),
        TransferState::Unknown
            if input.view.packages.transfer_state(host, input.cluster, file).is_none() =>
        {
            findings.wait(Reason::new(
                Code::AgentMissing,
                subject,
                "its host agent has not asked for packages",
                "if this stays, see whether it is connected: `grayfin hosts`",
            ));
        }
        TransferState::Unknown => findings.wait(in_transit(
            "its host agent has just been told of it".to_owned(),
            Remedy::automatic("it comes automatically")
                .then("`grayfin package list` shows how far it is"),
        )),
    }
}
