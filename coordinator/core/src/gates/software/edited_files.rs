//! The check that no edit of a shipped file is lost unasked (S5).

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    Code, HostId, VolumePurpose,
    caveats::ReplacedEdits,
    consent::Consent,
    edited_files::{CPP_RUNTIME, EditKind, EditPlan, EditedFiles},
    host::HostFacts,
    packages::TransferState,
    reason::{Observed, Reason},
    text::join_names,
};

use crate::{
    advice::caveats::edits_lost_since,
    gates::{
        GateInput, GateResult, Note, check_each_host, is_target,
        software::{added_packages, transfer_state},
    },
};

pub(in crate::gates) fn edited_files(input: &GateInput<'_>) -> GateResult {
    let plan = plan_edits(input);
    let mut findings = check_each_host(input, |host, facts, _| {
        if let Some(Observed::Unknown(why)) = &facts.edited_files {
            return Err(GateInput::unknown_host_fact(host, "which files were edited", why));
        }
        await_old_package(input, facts)
    });

    // Ask for a choice only after all waits: the old package may show that none is needed.
    if plan.choice.is_none() && findings.waits.is_empty() {
        findings
            .blocks
            .extend(old_package_reason(input, &plan).or_else(|| choice_reason(input, &plan)));
    }

    let hosts = if input.kind.is_rollback() { input.hosts } else { &[] };
    let lost = edits_lost_since(input.state, input.cluster, input.target, hosts, Some(&plan));
    let lost = lost.iter().map(ReplacedEdits::describe).map(Note::remark);
    findings.note = note(input, &plan).into_iter().chain(lost).reduce(Note::join);
    Ok(findings)
}

fn reported_edits<'a>(input: &GateInput<'_>, facts: &'a HostFacts) -> Option<&'a EditedFiles> {
    facts.edited_files.as_ref()?.known().filter(|it| is_target(&it.target, input.target))
}

/// What the hosts report, with the operator's choice. A repair inherits from the rollout that
/// failed.
pub(crate) fn plan_edits(input: &GateInput<'_>) -> EditPlan {
    let earlier_plans = || input.repaired_plans().filter_map(|it| it.edits.as_ref());
    let choice = input
        .request
        .and_then(|it| it.edited_files)
        .or_else(|| earlier_plans().find_map(|it| it.choice));

    let mut hosts = BTreeMap::new();
    for host in input.hosts {
        let Ok(facts) = input.host_facts(host) else { continue };
        let Some(mut edits) = reported_edits(input, facts).cloned() else { continue };
        // Without the old package to compare with, add the edits that earlier plans kept.
        if edits.base.is_none() {
            if !needs_old_package(input, host) {
                edits.retain_calendars();
            }
            for plan in earlier_plans() {
                let files = plan.hosts.get(host).into_iter().flat_map(|it| it.files.clone());
                edits.inherit(files.filter(|(_, kind)| kind.is_kept(plan.choice)));
            }
        }
        // The check `same-software` names the libraries beside the executable, and has its own
        // consent.
        if facts.has_software_drift() {
            edits.files.retain(|path, kind| *kind != EditKind::VersionBound || path.contains('/'));
        }
        hosts.insert(host.clone(), edits);
    }
    EditPlan { choice, hosts }
}

/// A repair and a rollback must not wait for it, or for a choice in its place.
fn needs_old_package(input: &GateInput<'_>, host: &HostId) -> bool {
    !input.kind.is_rollback() && !input.is_repair(host)
}

/// Waits while the installed version's package is on its way.
fn await_old_package(input: &GateInput<'_>, facts: &HostFacts) -> Result<(), Reason> {
    let host = &facts.host;
    let lacks_base = reported_edits(input, facts).is_some_and(|it| it.base.is_none());
    let Some(installed) = facts.installed.known() else { return Ok(()) };
    if !lacks_base || !needs_old_package(input, host) {
        return Ok(());
    }

    let is_in_transit =
        |file: &&String| match transfer_state(input.state, input.view, host, input.cluster, file) {
            TransferState::InTransit { .. } | TransferState::Unknown => true,
            // It may have arrived since the probe.
            TransferState::Present => facts.packages.iter().all(|it| it.file != **file),
            TransferState::Stuck { .. }
            | TransferState::OtherPlatform
            | TransferState::NotNeeded => false,
        };
    let mut files = added_packages(input.state, installed).map(|(file, _)| file);
    let Some(file) = files.find(is_in_transit) else { return Ok(()) };
    let evidence = format!("`{file}` shows which files were edited, and has not arrived yet");
    Err(Reason::new(
        Code::PackageTravels,
        host.as_str(),
        evidence,
        "`grayfin package list` shows its progress",
    ))
}

/// Without the installed version's package, nobody can tell an edit from the vendor's change.
fn old_package_reason(input: &GateInput<'_>, plan: &EditPlan) -> Option<Reason> {
    let hosts = plan.hosts.iter().filter(|(_, edits)| edits.base.is_none()).map(|(host, _)| host);
    let hosts = Vec::from_iter(hosts.filter(|host| needs_old_package(input, host)));
    if hosts.is_empty() {
        return None;
    }
    let installed = hosts.iter().filter_map(|it| input.host_facts(it).ok()?.installed.known());
    let versions = join_names(BTreeSet::from_iter(installed));
    let hosts = join_names(hosts);

    let mut evidence = vec![format!(
        "the package of the installed version {versions} is not on {hosts}, so it is unknown which \
         files were edited"
    )];
    evidence.extend(
        plan.describe(|kind| kind == EditKind::Conflict)
            .map(|files| format!("these files differ from the new package: {files}")),
    );
    evidence.extend(plan.describe_date_conflicts());
    evidence.extend(
        plan.describe(|kind| kind == EditKind::VersionBound)
            .map(|files| format!("these differ too, and are always replaced: {files}")),
    );
    evidence.extend(runtime_warning(plan));
    evidence.push(describe_backups(input));
    let remedy = "add that package: `grayfin package add FILE`. If you cannot get it, choose for \
                  all hosts: `--edited-files keep` leaves the files that differ and can be kept, \
                  edited or not, and `--edited-files replace` installs the vendor's";
    Some(Reason::new(Code::FilesEdited, input.cluster.as_str(), evidence.join("; "), remedy))
}

fn choice_reason(input: &GateInput<'_>, plan: &EditPlan) -> Option<Reason> {
    let conflicts = plan.describe(|kind| kind == EditKind::Conflict);
    let version_bound = plan.describe(|kind| kind == EditKind::VersionBound);
    let remedy = match (&conflicts, &version_bound) {
        (None, None) => return None,
        (None, Some(_)) => {
            "undo the edits, or add `--edited-files keep`, which replaces these files too"
        }
        (Some(_), _) => {
            "choose for all hosts: `--edited-files keep` leaves your copies, without the vendor's \
             changes, and `--edited-files replace` installs the vendor's"
        }
    };

    let dates = plan.describe_date_conflicts();
    let evidence = [
        conflicts
            .map(|files| format!("the package has other content for these edited files: {files}")),
        (!dates.is_empty()).then(|| dates.join("; ")),
        version_bound.map(|files| {
            format!("these edited files belong to one version, and are always replaced: {files}")
        }),
        plan.has_doubtful_conflicts().then(|| {
            "a calendar may also differ because the vendor has corrected it: the package of the \
             installed version would tell"
                .to_owned()
        }),
        runtime_warning(plan),
        Some(describe_backups(input)),
    ];
    let evidence = Vec::from_iter(evidence.into_iter().flatten()).join("; ");
    let why = Reason::new(Code::FilesEdited, input.cluster.as_str(), evidence, remedy);
    // Never `replace`: a repair would inherit that for files that nobody has seen. Without the old
    // package, `keep` would be a guess.
    let can_keep = plan.hosts.values().all(|it| it.base.is_some()) && !plan.has_risky_conflicts();
    Some(if can_keep { why.with_consent(Consent::KeepEdits) } else { why })
}

fn runtime_warning(plan: &EditPlan) -> Option<String> {
    plan.hosts.values().any(|it| it.files.contains_key(CPP_RUNTIME)).then(|| {
        "the new version may not start with a libstdc++ that is older than its own".to_owned()
    })
}

/// Names the backups' directory if all hosts have the same.
fn describe_backups(input: &GateInput<'_>) -> String {
    let facts = input.hosts.iter().filter_map(|host| input.host_facts(host).ok());
    let volumes = facts.flat_map(|it| &it.volumes).filter(|it| it.purpose == VolumePurpose::Backup);
    let dirs = BTreeSet::from_iter(volumes.map(|it| &it.path));
    match dirs.first().filter(|_| dirs.len() == 1) {
        Some(dir) => format!("your copies go into each host's backup, below `{dir}`"),
        None => "your copies go into each host's backup".to_owned(),
    }
}

/// Says what becomes of each edit, and what was not checked.
pub(crate) fn note(input: &GateInput<'_>, plan: &EditPlan) -> Option<Note> {
    let mut notes = describe_unchecked(input, plan);
    if plan.hosts.is_empty() && !notes.is_empty() {
        return Some(Note::not_judged(&notes.join("; ")));
    }

    if let Some(files) = plan.describe(|kind| kind.is_kept(plan.choice)) {
        notes.push(format!("edits that are kept: {files}"));
    }
    let is_replaced =
        |kind: EditKind| plan.choice.is_some() && kind.needs_choice() && !kind.is_kept(plan.choice);
    if let Some(files) = plan.describe(is_replaced) {
        notes.extend([format!("edits that are replaced: {files}"), describe_backups(input)]);
    }
    if plan.choice.is_some() {
        notes.extend(plan.describe_date_conflicts());
    }
    if let Some(files) = plan.describe_superseded_calendars() {
        notes.push(format!(
            "the package adds later dates to these calendars, and replaces them: {files}"
        ));
    }
    if let Some(files) = plan.describe_newer_calendars() {
        notes.push(format!(
            "these calendars have all dates of the package's and later ones, and are kept: {files}"
        ));
    }
    notes.into_iter().map(Note::remark).reduce(Note::join)
}

fn describe_unchecked(input: &GateInput<'_>, plan: &EditPlan) -> Vec<String> {
    let mut hosts_by_cause: BTreeMap<&str, Vec<&HostId>> = BTreeMap::new();
    for facts in input.hosts.iter().filter_map(|host| input.host_facts(host).ok()) {
        let cause = match plan.hosts.get(&facts.host) {
            Some(edits) if edits.base.is_some() => continue,
            Some(_) if needs_old_package(input, &facts.host) => {
                "software was not checked for edits, and any file that differs counts as edited. \
                 To know, add the package of the installed version"
            }
            Some(_) => {
                "only calendars were checked for edits. To check dolphindb.dos and all other \
                 files, add the package of the installed version"
            }
            None => "no file was compared with the new package yet",
        };
        hosts_by_cause.entry(cause).or_default().push(&facts.host);
    }

    hosts_by_cause
        .into_iter()
        .map(|(cause, hosts)| format!("{}: {cause}", join_names(hosts)))
        .collect()
}
