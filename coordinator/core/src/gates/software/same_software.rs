//! The software on disk must be the one that runs: an undo and a restart start whatever is there
//! (S12).

use grayfin_types::{
    Code, DdbVersion, HostId, RolloutKind,
    consent::Consent,
    host::{HostFacts, ProcessState},
    plan::{PlanRequest, undo_loss_name},
    reason::Reason,
    text::{join_names, quoted},
};

use crate::{
    advice::failures::accept_lost_undos,
    gates::{
        GateInput, GatePhase, GateResult, check_each_host, input::unidentified_executable,
        is_target, software::rollback::version_problem,
    },
};

#[expect(clippy::unnecessary_wraps, reason = "the signature of all checks")]
pub(in crate::gates) fn same_software(input: &GateInput<'_>) -> GateResult {
    Ok(check_each_host(input, |host, facts, findings| {
        let unidentified =
            unidentified_executable(facts).filter(|_| input.phase == GatePhase::Start);
        let reason = unidentified
            .or_else(|| newer_than_planned(input, host, facts))
            .or_else(|| drift_reason(input, host, facts));
        if let Some(reason) = reason {
            findings.block_at_start(input, reason);
        } else if facts.has_software_drift() {
            findings.set_note("replaced files are accepted, without an undo".to_owned());
        }
        Ok(())
    }))
}

/// Says how the processes of a host differ from its disk; `None` if they do not.
pub(crate) fn describe_drift(facts: &HostFacts) -> Option<String> {
    if facts.has_mixed_versions() {
        let describe = |version: &DdbVersion| {
            let nodes = facts.nodes.iter().filter(|it| it.version.known() == Some(version));
            format!("{version} ({})", join_names(nodes.map(|it| &it.spec.alias)))
        };
        let versions =
            Vec::from_iter(facts.running_versions().into_iter().map(describe)).join(", ");
        return Some(format!("its nodes run different versions: {versions}"));
    }

    facts.has_replaced_software().then(|| {
        let files = quoted(&join_names(&facts.replaced_files));
        format!("files were replaced under its running nodes: {files}")
    })
}

/// The reason to block a host whose processes differ from its files on disk. `None` if they do not
/// differ, or if the operator has accepted an installation without an undo.
fn drift_reason(input: &GateInput<'_>, host: &HostId, facts: &HostFacts) -> Option<Reason> {
    let finding = describe_drift(facts)?;
    if input.kind.replaces_software() && input.accepted_losses.contains(&undo_loss_name(host)) {
        return None;
    }

    let is_allowed = |newest: &DdbVersion| match input.kind {
        RolloutKind::Upgrade => newest.numbers() <= input.target.numbers(),
        RolloutKind::Rollback => input
            .state
            .upgrade_record(input.cluster)
            .is_some_and(|it| version_problem(&it, newest).is_none()),
        RolloutKind::Restart | RolloutKind::Turn | RolloutKind::Isolation => false,
    };
    let commands = if is_allowed(facts.newest_version().unwrap_or(input.target)) {
        let request = accept_lost_undos(input.state, input.view, input.repeat_request());
        input.start_commands(&request)
    } else {
        upgrade_commands(input, host)
    };

    let remedy = match restorable_version(facts) {
        Some(version) => format!(
            "put the files of {version} back; or have the package installed without an undo: \
             {commands}"
        ),
        None if may_have_run_unknown(facts) => format!(
            "a node may have run the files on disk, so choose no older version than theirs: \
             {commands}"
        ),
        None => format!("bring it to one version, without an undo: {commands}"),
    };
    let evidence = format!(
        "{finding}; a start would bring up other software, so there is no undo: if a step fails, \
         the host stays down until a retry succeeds"
    );
    let why = Reason::new(Code::ExecutableReplaced, host.as_str(), evidence, remedy);
    let lost_undo = Consent::Loss(undo_loss_name(host));
    Some(if input.kind.replaces_software() { why.with_consent(lost_undo) } else { why })
}

/// The version whose files may be put back. A node that is down or silent may have run the files on
/// disk.
fn restorable_version(facts: &HostFacts) -> Option<&DdbVersion> {
    facts.newest_version().filter(|newest| {
        facts.nodes.iter().all(|node| {
            matches!(node.process, ProcessState::Running(_)) && node.version.known() == Some(newest)
        })
    })
}

/// Whether a node may have been started from files whose version no node has reported.
fn may_have_run_unknown(facts: &HostFacts) -> bool {
    facts.installed.known().is_none() && facts.nodes.iter().any(|it| it.version.known().is_none())
}

/// Somebody has upgraded the host by hand while it was queued.
fn newer_than_planned(input: &GateInput<'_>, host: &HostId, facts: &HostFacts) -> Option<Reason> {
    let plan = &input.rollout?.plan;
    let from = facts.newest_version()?;
    let planned = plan.host(host)?.from.as_ref()?;
    let target = plan.target_of(host);
    (from.numbers() > planned.numbers().max(target.numbers())).then(|| {
        let commands = upgrade_commands(input, host);
        let evidence = format!("it runs {from}, and {target} is older");
        let remedy = format!("bring the cluster to its newest version: {commands}");
        Reason::new(Code::Downgrade, host.as_str(), evidence, remedy)
    })
}

/// The commands that upgrade to the newest version that any node has run. If `host` has failed,
/// they repair only that host.
pub(in crate::gates) fn upgrade_commands(input: &GateInput<'_>, host: &HostId) -> String {
    let hosts = input.state.hosts_of(input.cluster);
    let facts = hosts.filter_map(|it| input.view.facts(&it.host, input.cluster));
    let newest = facts.filter_map(|it| it.value.newest_version()).max().unwrap_or(input.target);
    let is_unknown = input.host_facts(host).is_ok_and(may_have_run_unknown);

    let mut request = input.repeat_request();
    if is_unknown || !is_target(newest, input.target) {
        // Its consents were given for another version.
        request = request.for_fixed_version();
    }
    let request = PlanRequest {
        target: if is_unknown { request.target } else { newest.to_string() },
        restart: None,
        rollback: None,
        repair: Vec::from_iter(input.is_failed_host(host).then(|| host.clone())),
        ..request
    };
    input.start_commands(&accept_lost_undos(input.state, input.view, request))
}
