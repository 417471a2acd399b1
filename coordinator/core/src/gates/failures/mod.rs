//! What earlier failures mean for a rollout (S7).

pub(super) mod failed_hosts;
pub(crate) mod repair;

use std::collections::BTreeSet;

use grayfin_types::{
    ClusterId, Code, DdbVersion, HostId, RolloutKind,
    memory::SHORT_JOBS,
    plan::CanarySpec,
    reason::{CheckReport, Reason},
    text::quoted,
};

use crate::{
    advice::{
        failures::{has_soaked, owes_soak, unfinished_soak},
        rollback::rollbacks_from,
    },
    gates::{
        Findings, Gate, GateInput, GateResult, Note,
        evidence::{self, subscriptions},
        new_version::serving,
    },
    state::{
        FailedHost, Failure, FailureCause, HostRun, Rollout, State, code_policy::code_policy,
        describe_entries,
    },
};

/// A plan names this many failures in other clusters.
const NOTES_MAX: usize = 5;

/// The target version has no blocking failure on record, except those that an operator accepted.
pub(super) fn failed_version(input: &GateInput<'_>) -> GateResult {
    let mut findings = Findings::default();
    // `preflight` shows only the notes of checks.
    if input.rollout.is_none()
        && input.state.newest_blocking_failure(input.cluster, input.target).is_none()
    {
        let notes = other_cluster_notes(input).into_iter().take(1).chain(rollback_note(input));
        findings.note = notes.reduce(|first, second| [first, second].join("; ")).map(Note::remark);
    }

    let blocking = input.state.blocking_failures(input.cluster, input.target);
    let unaccepted = Vec::from_iter(
        blocking.filter(|(_, failure)| input.rollout.is_none_or(|it| !is_accepted(it, failure))),
    );
    for entries in unaccepted.chunk_by(|(cluster, _), (next_cluster, _)| cluster == next_cluster) {
        let Some(&(cluster, _)) = entries.first() else { continue };
        let is_this_cluster = cluster == input.cluster;
        let evidence = describe_entries(entries.iter().map(|(_, it)| *it), |failure| {
            if is_this_cluster { failure.describe() } else { failure.describe_in(cluster) }
        });
        let version_failed =
            |remedy| Reason::new(Code::VersionFailed, cluster.as_str(), evidence, remedy);

        match input.rollout {
            Some(rollout) => {
                let id = &rollout.id;
                findings.wait(version_failed(format!(
                    "`grayfin rollout abort {id}`, and upgrade to a version with the fix. Only if \
                     this version was not at fault: `grayfin rollout resume {id} --override \
                     failed-version=REASON`"
                )));
            }
            None if !input.hosts.is_empty()
                || (is_this_cluster && input.state.has_failed_hosts(cluster)) =>
            {
                findings.block(version_failed(start_remedy(input)));
            }
            None => {}
        }
    }
    Ok(findings)
}

/// A rollout's own failure counts as accepted: it continues only on an operator's command. So does
/// a failure that an older release has stored: the start has needed consent for that.
fn is_accepted(rollout: &Rollout, failure: &Failure) -> bool {
    failure.rollout == rollout.id
        || failure.cause == FailureCause::Unrecorded
        || rollout.accepted_failures.contains(&failure.rollout)
}

fn start_remedy(input: &GateInput<'_>) -> String {
    let request = input.repeat_request();
    if request.for_fleet && input.state.fleet.active().is_some() {
        return fleet_remedy(input.cluster);
    }
    if request.for_fleet {
        return "upgrade to a version with the fix. Only if this version was not at fault, add \
                `--override failed-version=REASON`"
            .to_owned();
    }
    format!(
        "upgrade to a version with the fix: `{}`. Only if this version was not at fault, add \
         `--override failed-version=REASON`",
        request.for_fixed_version().start_command()
    )
}

/// Names the failures of a plan's version in other clusters, those that need consent first.
pub(crate) fn other_cluster_notes(input: &GateInput<'_>) -> Vec<String> {
    failure_notes(input.state, input.target, Some(input.cluster))
}

/// Users find faults that no check sees. The cluster's own rollback is preferred.
pub(crate) fn rollback_note(input: &GateInput<'_>) -> Option<String> {
    let version = input.target;
    let rollbacks = rollbacks_from(input.state, version).filter(|_| input.kind.is_upgrade());
    let Rollout { id, cluster, plan, .. } =
        rollbacks.max_by_key(|it| (it.cluster == *input.cluster, it.started_ms))?;
    let reason = quoted(&plan.rollback.as_ref()?.reason);
    Some(format!("{cluster} was rolled back from {version} in rollout {id}: {reason}"))
}

pub(crate) fn failure_notes(
    state: &State,
    version: &DdbVersion,
    except: Option<&ClusterId>,
) -> Vec<String> {
    let failures =
        state.failures.keys().filter_map(|it| Some((it, state.failed_version(it, version)?)));
    let mut others: Vec<_> = failures.filter(|(cluster, _)| Some(*cluster) != except).collect();
    others.sort_by_key(|(_, failure)| std::cmp::Reverse(failure.cause));
    let notes =
        others.iter().take(NOTES_MAX).map(|(cluster, failure)| failure.describe_in(cluster));
    let omitted = others.len().saturating_sub(NOTES_MAX);
    notes.chain((omitted > 0).then(|| format!("and {omitted} more like this"))).collect()
}

pub(crate) fn fleet_remedy(cluster: &ClusterId) -> String {
    format!(
        "`grayfin fleet stop`, and upgrade to a version with the fix. Only if this version was \
         not at fault: `grayfin fleet retry {cluster} --override failed-version=REASON`"
    )
}

/// Those of the hosts that stay up which must pass a soak before another host is stopped.
pub(crate) fn hosts_to_soak(input: &GateInput<'_>, staying: &[HostId]) -> Vec<HostId> {
    let upgrades = input.state.upgrades_to(input.cluster, input.target);
    let is_cut_short = |host: &HostId| unfinished_soak(input.state, input.cluster, host).is_some();
    let stops_hosts = !input.hosts.is_empty();
    let is_due = |host: &HostId, is_unproven: bool| {
        input.is_failed_host(host) || (stops_hosts && (is_unproven || is_cut_short(host)))
    };
    let mut provable = provable_entries(input.state, input.cluster, input.target);
    provable.retain(|_| input.is_overridden(Gate::FailedVersion));

    let must_soak = |host: &&HostId| match input.kind {
        // The repair of another host waits for no soak.
        RolloutKind::Upgrade | RolloutKind::Rollback if input.keeps_version(host) => false,
        RolloutKind::Upgrade => {
            is_due(host, !has_soaked(&upgrades, host))
                || (!stops_hosts && provable.iter().any(|it| it.host == **host))
                || owes_soak(input.state, input.cluster, host)
        }
        RolloutKind::Rollback => {
            is_due(host, input.state.rolled_back_from(input.cluster, host).is_some())
        }
        // While a host has failed, no soak delays the restart that repairs it.
        RolloutKind::Restart => is_cut_short(host) && !input.state.has_failed_hosts(input.cluster),
        RolloutKind::Turn | RolloutKind::Isolation => false,
    };
    staying.iter().filter(must_soak).cloned().collect()
}

/// The checks that must judge a failed host before it is cleared. Any soak sees whether its nodes
/// run.
pub(crate) fn clearing_checks(record: &FailedHost) -> impl Iterator<Item = Gate> {
    record.codes.iter().filter_map(|code| code_policy(*code).check())
}

/// Whether a soak with these findings shows that a failed host is healthy. A check that was left
/// out shows nothing.
pub(crate) fn has_recovered(
    input: &GateInput<'_>,
    record: &FailedHost,
    findings: &[CheckReport],
) -> bool {
    let input = GateInput { hosts: std::slice::from_ref(&record.failure.host), ..*input };
    let mut reasons = findings.iter().flat_map(|finding| finding.decision.reasons());
    record.codes.iter().all(|code| is_retested(&input, *code))
        && clearing_checks(record).all(|gate| has_passed(&input, gate, findings))
        && !reasons.any(|why| record.nodes.iter().any(|node| why.is_about(node)))
}

/// For a host that stays failed: the codes whose own checks have passed in this soak, if there are
/// any.
pub(crate) fn ended_codes(
    input: &GateInput<'_>,
    record: &FailedHost,
    findings: &[CheckReport],
) -> Option<BTreeSet<Code>> {
    // A node that is down, or fails queries, may hide any other fault.
    let may_hide_faults = [Gate::NodesUp, Gate::Serves].iter().any(|it| input.is_overridden(*it));
    if may_hide_faults || record.left_down.is_some() {
        return None;
    }

    let input = GateInput { hosts: std::slice::from_ref(&record.failure.host), ..*input };
    let mut codes = record.codes.clone();
    codes.retain(|code| {
        code_policy(*code).check().is_some_and(|it| has_passed(&input, it, findings))
    });
    codes.retain(|code| is_retested(&input, *code));
    // An empty set would clear the whole host, and a host that stays failed must keep a code.
    (!codes.is_empty() && codes != record.codes).then_some(codes)
}

/// No soak runs a startup script. Only a new start of the input's host shows whether it works.
fn is_retested(input: &GateInput<'_>, code: Code) -> bool {
    let run = input.rollout.zip(input.host()).and_then(|(rollout, host)| rollout.host(host));
    code != Code::StartupScriptRegressed || run.is_some_and(HostRun::has_started_target)
}

/// Whether an operator has cleared the host of a failure.
pub(crate) fn is_acknowledged(state: &State, failure: &Failure) -> bool {
    let origin = state.rollouts.get(&failure.rollout);
    let later = state.rollouts.values().filter(|rollout| {
        origin.is_some_and(|origin| {
            rollout.cluster == origin.cluster && rollout.started_ms >= origin.started_ms
        })
    });
    later.filter_map(|it| it.host(&failure.host)).any(|run| run.acknowledged.is_some())
}

/// The entries of a version, if a soak could clear them all.
pub(crate) fn provable_entries<'a>(
    state: &'a State,
    cluster: &ClusterId,
    version: &DdbVersion,
) -> Vec<&'a Failure> {
    let entries =
        Vec::from_iter(state.version_entries(cluster).iter().filter(|it| it.is_of(version)));
    if entries.iter().all(|it| is_provable(state, it)) { entries } else { Vec::new() }
}

/// With an acknowledged host, what some checks compare with is gone.
fn is_provable(state: &State, failure: &Failure) -> bool {
    let needs_baseline = |gate| {
        matches!(gate, Gate::MemoryLoss | Gate::Subscriptions | Gate::Latency | Gate::ReplicasWhole)
    };
    if failure.code == Code::StartupScriptRegressed {
        return has_script_completed_since(state, failure);
    }
    !is_acknowledged(state, failure)
        || !code_policy(failure.code).check().is_some_and(needs_baseline)
}

/// Whether a later rollout has started a host with the failed version, and no script has failed.
fn has_script_completed_since(state: &State, failure: &Failure) -> bool {
    let Some(origin) = state.rollouts.get(&failure.rollout) else { return false };
    state.rollouts.values().any(|rollout| {
        let has_proof = |run: &HostRun| {
            run.has_started_target()
                && run.is_upgraded()
                && failure.is_of(rollout.plan.target_of(&run.host))
        };
        rollout.cluster == origin.cluster
            && rollout.started_ms > origin.started_ms
            && rollout.plan.kind().controls_nodes()
            && rollout.caveats.failed_scripts.is_empty()
            && rollout.host(&failure.host).is_some_and(has_proof)
    })
}

/// Whether this is the last soak of an upgrade, and passes every check with which its version has
/// failed here.
pub(crate) fn proves_version(
    input: &GateInput<'_>,
    rollout: &Rollout,
    findings: &[CheckReport],
) -> bool {
    let is_last = input.kind.is_upgrade()
        && !rollout.plan.is_repair()
        && rollout.hosts.iter().all(HostRun::is_upgraded);
    let entries = provable_entries(input.state, input.cluster, input.target);
    is_last
        && !entries.is_empty()
        && entries.iter().all(|it| disproves(input, rollout, it, findings))
}

/// Whether every check behind an earlier failure passes in this rollout, without being waived.
fn disproves(
    input: &GateInput<'_>,
    rollout: &Rollout,
    failure: &Failure,
    findings: &[CheckReport],
) -> bool {
    let earlier_losses =
        input.state.rollouts.get(&failure.rollout).map(|it| &it.plan.accepted_losses);
    let missing_objects = rollout.hosts.iter().flat_map(|run| &run.missing_objects);
    let accepts_more = input
        .accepted_losses
        .iter()
        .filter(|it| *it != SHORT_JOBS)
        .chain(missing_objects)
        .chain(&rollout.caveats.given_up)
        .any(|it| earlier_losses.is_none_or(|losses| !losses.contains(it)));

    let hosts = Vec::from_iter(rollout.hosts.iter().map(|run| run.host.clone()));
    let input = GateInput { hosts: &hosts, ..*input };
    code_policy(failure.code).check().is_none_or(|gate| {
        // Writes are not judged on a node that fails queries.
        let is_waived = (gate == Gate::MemoryLoss && accepts_more)
            || (gate == Gate::AcceptsWrites && input.is_overridden(Gate::Serves));
        !is_waived && has_passed(&input, gate, findings)
    })
}

/// Whether a check has judged the hosts of `input` during a soak, and passes.
fn has_passed(input: &GateInput<'_>, gate: Gate, findings: &[CheckReport]) -> bool {
    if input.is_overridden(gate) {
        return false;
    }

    // The next two checks are not in a soak's findings. The canary only has to be on, because a
    // soak reads its rows back before it ends.
    if gate == Gate::Canary {
        return *input.canary != CanarySpec::Off;
    }
    if gate == Gate::OldNodesServe {
        return has_probes(input) && serving::failing_old_nodes(input).is_empty();
    }

    // Evaluate the check again for these hosts: `findings` may come from another host's soak.
    can_judge(input, gate)
        && findings.iter().any(|finding| finding.gate == gate)
        && (gate == Gate::SiteCheck || gate.evaluate(input).is_pass())
}

fn has_probes(input: &GateInput<'_>) -> bool {
    serving::probed_nodes(input).is_ok()
}

/// Whether a check has what it needs to judge the hosts, so that its pass proves something.
fn can_judge(input: &GateInput<'_>, gate: Gate) -> bool {
    if !evidence::is_proven(input, gate) {
        return false;
    }
    if gate == Gate::Subscriptions {
        return subscriptions::unjudged_note(input, input.hosts).is_none();
    }
    if gate == Gate::StreamGraphs {
        return crate::gates::workload::pipelines::Kind::Graphs.has_recovered(input);
    }
    if gate == Gate::Latency {
        return has_probes(input) && !crate::gates::new_version::latency::may_be_slow(input);
    }
    let lacks_nodes = gate.spec().needs_every_node && input.has_failed_replicas();
    !lacks_nodes
}
