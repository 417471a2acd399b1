//! What earlier failures mean for a rollout (S7).

use grayfin_types::{
    ClusterId, Code, HostId,
    plan::CanarySpec,
    reason::{Finding, Reason},
};

use crate::{
    failures::has_soaked,
    gates::{Gate, GateInput, GateResult, GateVerdict},
    state::{FailedHost, Rollout},
};

pub(super) fn failed_version(input: &GateInput<'_>) -> GateResult {
    let mut verdict = GateVerdict::default();
    let is_over =
        input.hosts.is_empty() && input.state.failed_hosts(input.cluster).next().is_none();
    let failure = input.state.failed_version(input.cluster, input.target).filter(|_| !is_over);
    let Some(failure) = failure else { return Ok(verdict) };
    let request = input.repeat_request();
    let remedy = if request.for_fleet {
        fleet_remedy(input.cluster)
    } else {
        format!(
            "upgrade to a version with the fix: `{}`. Only if this version was not at fault, add `--override failed-version=REASON`",
            request.for_fixed_version().start_command()
        )
    };
    verdict.block(Reason::new(
        Code::VersionFailed,
        input.cluster.as_str(),
        failure.describe(),
        remedy,
    ));
    Ok(verdict)
}

pub(crate) fn fleet_remedy(cluster: &ClusterId) -> String {
    format!(
        "`grayfin fleet stop`, and upgrade to a version with the fix. Only if this version was not at fault: `grayfin fleet retry {cluster} --override failed-version=REASON`"
    )
}

/// Offers to continue in spite of a verdict. An abort records that against the version, so it takes both consents.
pub(super) fn override_verdict(input: &GateInput<'_>, gate: Gate) -> String {
    let (request, consent) =
        (input.repeat_request().with_override(gate.name()), Gate::FailedVersion.name());
    let recorded = input
        .state
        .failed_version(input.cluster, input.target)
        .filter(|_| !input.is_overridden(consent));
    let failed_in = input.rollout.map(|it| &it.id).or_else(|| recorded.map(|it| &it.rollout));
    let Some(rollout) = failed_in.filter(|_| input.is_upgrade()) else {
        return format!("To continue in spite of it: {}", input.start_commands(&request));
    };
    let commands = input.start_commands(&request.with_override(&format!("{consent}@{rollout}")));
    format!("Only if the version is not at fault: {commands}")
}

/// Those of the hosts on the target that must pass a soak before another host is stopped.
pub(crate) fn hosts_to_soak(input: &GateInput<'_>, upgraded: &[HostId]) -> Vec<HostId> {
    let upgrades = input.state.upgrades_to(input.cluster, input.target);
    let is_unproven = |host: &HostId| match input.rollback {
        Some(_) => input.state.rolled_back_from(input.cluster, host).is_some(),
        None => !has_soaked(&upgrades, host),
    };
    let must_soak =
        |host: &&HostId| input.is_failed_host(host) || !input.hosts.is_empty() && is_unproven(host);
    upgraded.iter().filter(must_soak).cloned().collect()
}

/// Whether a soak with these findings shows that a failed host is healthy. A check that was left out shows nothing.
pub(crate) fn has_recovered(rollout: &Rollout, record: &FailedHost, findings: &[Finding]) -> bool {
    let plan = &rollout.plan;
    let checks = [
        (Code::NotServing, Gate::Serves),
        (Code::WritesRefused, Gate::AcceptsWrites),
        (Code::NodeSlow, Gate::Latency),
        (Code::SubscriptionFails, Gate::Subscriptions),
        (Code::SiteCheckFailed, Gate::SiteCheck),
    ];
    let is_skipped = |gate: Gate| {
        plan.is_overridden(gate.name())
            || gate == Gate::Subscriptions
                && findings.iter().any(|it| it.gate == gate.name() && it.note.is_some())
            || !matches!(gate, Gate::SiteCheck | Gate::Subscriptions)
                && plan.canary == CanarySpec::Off
    };
    let is_unjudged = record.failure.is_of(plan.target_of(&record.failure.host))
        && checks.into_iter().any(|(code, gate)| record.codes.contains(&code) && is_skipped(gate));
    let mut reasons = findings.iter().flat_map(|finding| finding.decision.reasons());
    !is_unjudged && !reasons.any(|why| record.nodes.iter().any(|node| why.is_about(node)))
}
