//! When a rollback may be attempted (S12).

use grayfin_types::{
    ClusterId, Code, DdbVersion, HostId, assessment::compatibility::is_same_release,
    consent::Consent, reason::Reason, text::join_names,
};

use crate::{
    gates::Note,
    gates::{Gate, GateInput, GateResult, check_each_host, host_version},
    state::{FleetRollout, State, UpgradeRecord},
};

const UPGRADE_INSTEAD: &str = "upgrade to a version with the fix, or ask the vendor";

/// Only these show an older version that starts with chunks missing.
const REQUIRED_CHECKS: [Gate; 2] = [Gate::ChunksSettled, Gate::ReplicasWhole];

pub(crate) fn require_record(state: &State, cluster: &ClusterId) -> Result<UpgradeRecord, Reason> {
    let evidence = "its previous version is unknown: Grayfin has no record of an upgrade";
    state.upgrade_record(cluster).ok_or_else(|| {
        Reason::new(Code::RollbackRefused, cluster.as_str(), evidence, UPGRADE_INSTEAD)
    })
}

pub(in crate::gates) fn rollback(input: &GateInput<'_>) -> GateResult {
    let record = require_record(input.state, input.cluster)?;
    let mut findings = check_each_host(input, |host, facts, findings| {
        if let Some(evidence) = version_problem(&record, &host_version(input.state, host, facts)?) {
            findings.block(Reason::new(
                Code::RollbackRefused,
                host.as_str(),
                evidence,
                UPGRADE_INSTEAD,
            ));
        }
        Ok(())
    });

    for check in REQUIRED_CHECKS.map(Gate::name).into_iter().filter(|it| input.is_overridden(*it)) {
        let evidence = "a rollback needs this check to notice missing chunks";
        findings.block(Reason::new(
            Code::RollbackRefused,
            check,
            evidence,
            "leave this override out",
        ));
    }
    findings.blocks.extend(running_fleet_reason(input));

    let is_confirmed = input.rollback.is_some_and(|it| it.vendor_confirmation().is_some());
    let is_newer = |host: &HostId| {
        let version =
            input.host_facts(host).and_then(|facts| host_version(input.state, host, facts));
        version.is_ok_and(|it| it.numbers() > record.previous.numbers())
    };
    // Hosts of unknown version can be left out here: they have already added a wait above.
    let newer_hosts: Vec<HostId> = input.hosts.iter().filter(|it| is_newer(it)).cloned().collect();
    // Send the operator to the vendor only if this check refuses nothing else: no confirmation
    // would lift those refusals.
    if findings.blocks.is_empty() && record.needs_vendor(&newer_hosts) && !is_confirmed {
        findings.block(unconfirmed_reason(input, &record, &newer_hosts));
    }

    findings.note = newer_hosts_note(input, &record).map(Note::remark);
    Ok(findings)
}

/// Names the hosts that the rollback of a failed host leaves on the newer version.
pub(crate) fn newer_hosts_note(input: &GateInput<'_>, record: &UpgradeRecord) -> Option<String> {
    let hosts = input.state.hosts_of(input.cluster).map(|it| &it.host);
    let newer: Vec<&HostId> =
        hosts.filter(|host| input.target_of(host).numbers() > record.previous.numbers()).collect();
    let names = join_names(&newer);
    let version = input.target_of(newer.first()?);
    let repair_hosts = join_names(input.repair);
    Some(format!("`{names}` keep {version}, and damage could spread to them from `{repair_hosts}`"))
}

pub(crate) fn version_problem(record: &UpgradeRecord, from: &DdbVersion) -> Option<String> {
    let previous = &record.previous;
    if !is_same_release(from, previous) {
        return Some(format!(
            "{from} and the previous version {previous} differ in more than the fourth number"
        ));
    }
    let is_recorded = (previous.numbers()..=record.newest.numbers()).contains(&from.numbers());
    (!is_recorded).then(|| {
        format!("Grayfin has not installed {from} here, so the previous version is unknown")
    })
}

/// Refuses a rollback while the cluster's fleet rollout runs: later waves would still get the
/// version that this cluster gives up.
fn running_fleet_reason(input: &GateInput<'_>) -> Option<Reason> {
    let is_running = |fleet_rollout: &&FleetRollout| {
        fleet_rollout.ended_ms.is_none()
            && !fleet_rollout.paused
            && !fleet_rollout.stopped
            && fleet_rollout.version_failure.is_none()
            && fleet_rollout.members.contains_key(input.cluster)
    };
    let target = &input.state.fleet.fleet_rollouts.values().find(is_running)?.target;
    Some(Reason::new(
        Code::RollbackRefused,
        input.cluster.as_str(),
        format!("its fleet rollout goes on installing {target}"),
        "`grayfin fleet pause` or `grayfin fleet stop` first",
    ))
}

fn unconfirmed_reason(
    input: &GateInput<'_>,
    record: &UpgradeRecord,
    newer_hosts: &[HostId],
) -> Reason {
    let earlier = record.rolled_back.keys().filter(|host| !newer_hosts.contains(host));
    let hosts = join_names(earlier.chain(newer_hosts));
    let UpgradeRecord { previous, newest, .. } = record;
    Reason::new(
        Code::RollbackUnconfirmed,
        input.cluster.as_str(),
        format!(
            "counting earlier rollouts, `{hosts}` would be rolled back, so a chunk may keep no \
             untouched copy"
        ),
        format!(
            "ask the vendor whether {previous} and {newest} have compatibility level 5. If so, \
             add `--vendor-confirmed REFERENCE`, with the ticket or mail that says it"
        ),
    )
    .with_consent(Consent::Vendor)
}

/// A host whose rollback has failed may still have the files of the newer version.
pub(in crate::gates) fn hidden_downgrade(input: &GateInput<'_>, host: &HostId) -> Option<Reason> {
    let from = input.state.rolled_back_from(input.cluster, host)?;
    let target = input.target;
    let is_unproven = input.is_failed_host(host)
        || input.state.unsoaked_rollbacks(input.cluster).any(|it| it == host);
    (is_unproven && target.numbers() < from.numbers()).then(|| {
        Reason::new(
            Code::Downgrade,
            host.as_str(),
            format!("its files may still be those of {from}, and {target} is older"),
            UPGRADE_INSTEAD,
        )
    })
}
