//! Checks of the options that the rollout was started with: lost rows, recovery, the canary.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    CanaryState, Code, HostId, NodeAlias, Remedy, VolumePurpose,
    consent::Consent,
    host::NodeFacts,
    host::VolumeFacts,
    ids::NodeRole,
    plan::{CanarySpec, RecoveryPolicy},
    reason::Reason,
    start_command::isolate_command,
    text::{self, format_duration, quoted},
};

use crate::{
    advice::{
        data_loss,
        temporary_settings::outstanding_settings,
        windows::{hold_reason, partner_busy_reason},
    },
    apply::locks,
    forecast::downtime_ms,
    gates::{Findings, Gate, GateInput, GatePhase, GateResult, Note},
    state::{CanaryPhase, HostLock, LockStage, OrderKind, Rollout},
    view::LiveCanary,
};

/// The most rows a second that the canary may write, so that no client of the site notices it.
const CANARY_RATE_MAX: u32 = 10_000;

pub(in crate::gates) fn lost_rows(input: &GateInput<'_>) -> GateResult {
    let blocks = data_loss::blocking_losses(input.state, input.cluster).collect();
    let mut findings = Findings { blocks, ..Findings::default() };
    if let Some(rollout) = input.rollout.filter(|_| input.phase == GatePhase::FirstPermit) {
        findings.blocks.extend(data_loss::vanished_table(rollout));
        findings.waits.extend(data_loss::rest_obstacle(rollout));
    }

    if input.rollout.is_none() {
        match missing_journal(input) {
            Some(reason) => findings.block(reason),
            None => findings.note = earlier_rows_note(input).map(Note::remark),
        }
    }
    Ok(findings)
}

/// A canary reads the unverified rows of an earlier rollout back first. It would wait for an
/// operator if their writer has lost its journal, as with `join --replace`.
fn missing_journal(input: &GateInput<'_>) -> Option<Reason> {
    let earlier = data_loss::unverified_rollout(input.state, input.cluster)
        .filter(|_| *input.canary != CanarySpec::Off && !input.kind.is_turn())?;
    let has_no_journal = |host: &&HostId| {
        let journals = input.host_facts(host).ok().and_then(|it| it.canary_journals.as_ref());
        earlier.canary.wrote.contains(host) && journals.is_some_and(|it| !it.contains(&earlier.id))
    };
    let writers = earlier.canary.writers.iter().filter(|it| it.status.acknowledged > 0);
    let host = writers.map(|it| &it.host).find(has_no_journal)?;

    let why = format!("{host} has no journal of its rows any more");
    Some(Reason::new(
        Code::RowsUnverified,
        input.cluster.as_str(),
        format!("the canary's rows of rollout {} are unverified: {why}", earlier.id),
        format!(
            "nothing can read them back, and no canary starts before `{command}`",
            command = data_loss::acknowledge_command(&earlier.id)
        ),
    ))
}

/// What a plan says about the unverified or lost rows of an earlier rollout.
fn earlier_rows_note(input: &GateInput<'_>) -> Option<String> {
    if let Some(unverified) = data_loss::unverified_rollout(input.state, input.cluster) {
        let id = &unverified.id;
        return Some(format!(
            "the canary's rows of rollout {id} are unverified: the next rollout with a canary \
             reads them back first"
        ));
    }

    // The event log of the rollout that lost the rows is closed, so the next one's records who
    // acknowledged them.
    let previous = input.state.newest_rollout(Some(input.cluster))?;
    if let Some(loss) = &previous.loss
        && let Some(acknowledgement) = &loss.acknowledged
    {
        return Some(format!(
            "{} acknowledged the lost rows of rollout {}: {}",
            acknowledgement.by,
            previous.id,
            quoted(&acknowledgement.reason)
        ));
    }
    let acknowledgement = previous.unverified.as_ref()?.acknowledged.as_ref()?;
    Some(format!(
        "{} acknowledged the unverified rows of rollout {}: {}",
        acknowledgement.by,
        previous.id,
        quoted(&acknowledgement.reason)
    ))
}

pub(in crate::gates) fn recovery_wait(input: &GateInput<'_>) -> GateResult {
    match input.policy.recovery {
        // Recovery resumes before the host counts as done (S10). It is not known whether DolphinDB
        // then makes copies that it no longer needs, so operators are told if those would
        // not fit.
        RecoveryPolicy::Suspend => {
            let mut findings = Findings::default();
            let space_verdict = check_recovery_space(input).ok();
            if let Some(shortage) = space_verdict.as_ref().and_then(Findings::first_reason) {
                findings.set_note(format!(
                    "recovery is suspended while a host is down. If DolphinDB still makes copies \
                     afterwards, they may not fit: {}: {}",
                    shortage.subject, shortage.evidence
                ));
            }
            Ok(findings)
        }
        RecoveryPolicy::Allow if isolates_no_data_node(input) => Ok(Findings::default()),
        RecoveryPolicy::Allow if input.kind.is_isolation() => {
            // Clients suffer meanwhile, so space that cannot be read can be risked too.
            let accept = |why: Reason| {
                if why.code == Code::FactStale { why } else { why.with_consent(Consent::DiskRisk) }
            };
            let mut findings = check_recovery_space(input).map_err(accept)?;
            findings.blocks = findings.blocks.into_iter().map(accept).collect();
            Ok(findings)
        }
        RecoveryPolicy::Allow => check_recovery_space(input),
        RecoveryPolicy::Refuse => check_predicted_downtime(input),
    }
}

fn isolates_no_data_node(input: &GateInput<'_>) -> bool {
    let planned = input.rollout.map(|it| &it.plan.isolated);
    let isolated = input.request.map(|it| &it.isolate).or(planned);
    let is_isolated = |node: &NodeFacts| isolated.is_some_and(|it| it.contains(&node.spec.alias));
    let has_none = |host| {
        input.host_facts(host).is_ok_and(|facts| {
            facts.nodes.iter().all(|it| it.spec.role != NodeRole::DataNode || !is_isolated(it))
        })
    };
    input.kind.is_isolation() && input.hosts.iter().all(has_none)
}

/// DolphinDB copies the replicas of a host that stays down to the other hosts, until their volumes
/// are full and their data nodes exit.
fn check_recovery_space(input: &GateInput<'_>) -> GateResult {
    let mut findings = Findings::default();
    let facts = input.cluster_facts()?;
    // 0 turns DolphinDB's recovery off, so nothing is copied.
    if *input.require_known(&facts.recovery_wait_ms, "dfsRecoveryWaitTime")? == 0 {
        return Ok(findings);
    }

    let mut cluster_usable_bytes = 0u64;
    for registration in input.state.hosts_of(input.cluster) {
        cluster_usable_bytes =
            cluster_usable_bytes.saturating_add(usable_bytes(input, &registration.host)?);
    }

    for host in input.hosts {
        let used_bytes =
            |volume: &&VolumeFacts| volume.total_bytes.saturating_sub(volume.free_bytes);
        let needed = data_volumes(input, host)?.iter().map(used_bytes).fold(0, u64::saturating_add);
        let free = cluster_usable_bytes.saturating_sub(usable_bytes(input, host)?);
        if free < needed {
            let remedy = if input.kind.is_isolation() {
                let command = isolate_command(input.cluster);
                format!("free disk space there, or accept the risk: `{command} --accept-disk-risk`")
            } else {
                "leave `--recovery` out, or `--recovery suspend`: nothing is copied then".to_owned()
            };
            findings.block(Reason::new(
                Code::RecoveryWait,
                host.to_string(),
                format!(
                    "DolphinDB would copy up to {} from it to the other hosts, which have disk \
                     space for {}",
                    text::format_bytes(needed),
                    text::format_bytes(free)
                ),
                remedy,
            ));
        }
    }
    Ok(findings)
}

/// The volumes of a host's data nodes. Fails if it has data nodes, and reports no such volume.
fn data_volumes<'a>(input: &GateInput<'a>, host: &HostId) -> Result<Vec<&'a VolumeFacts>, Reason> {
    let facts = input.host_facts(host)?;
    let has_data_nodes = facts.nodes.iter().any(|node| node.spec.role == NodeRole::DataNode);
    let volumes: Vec<&VolumeFacts> =
        facts.volumes.iter().filter(|volume| volume.purpose == VolumePurpose::Data).collect();
    if has_data_nodes && volumes.is_empty() {
        let why = "its host agent does not report it";
        return Err(GateInput::unknown_host_fact(
            host,
            "the free space on the volumes of its data nodes",
            why,
        ));
    }
    Ok(volumes)
}

/// The free space on a host's data volumes, less what must stay free on each.
fn usable_bytes(input: &GateInput<'_>, host: &HostId) -> Result<u64, Reason> {
    let floor = input.policy.free_floor_bytes;
    let volumes = data_volumes(input, host)?;
    Ok(volumes.iter().map(|it| it.free_bytes.saturating_sub(floor)).fold(0, u64::saturating_add))
}

/// No host would be down for so long that DolphinDB begins to copy its replicas.
fn check_predicted_downtime(input: &GateInput<'_>) -> GateResult {
    let facts = input.cluster_facts()?;
    let wait_ms = *input.require_known(&facts.recovery_wait_ms, "dfsRecoveryWaitTime")?;
    let mut findings = Findings::default();
    // 0 turns DolphinDB's recovery off; it does not mean that recovery begins at once.
    if wait_ms == 0 {
        return Ok(findings);
    }

    for host in input.hosts {
        let predicted_ms = downtime_ms(&input.host_facts(host)?.backup);
        if predicted_ms > wait_ms {
            findings.block(Reason::new(
                Code::RecoveryWait,
                host.to_string(),
                format!(
                    "it would be down for about {}; after {} DolphinDB copies its replicas to \
                     other nodes",
                    format_duration(predicted_ms),
                    format_duration(wait_ms)
                ),
                "`--recovery suspend`, and nothing is copied; or `--recovery allow`, and wait for \
                 the copies to end; or raise dfsRecoveryWaitTime, which needs a restart",
            ));
        }
    }
    Ok(findings)
}

/// Every DolphinDB controller's settings are restored before the checks after a host count (S10).
pub(in crate::gates) fn settings_restored(input: &GateInput<'_>) -> GateResult {
    let waits = outstanding_settings(input.state, input.view, input.cluster, None, input.now_ms);
    Ok(Findings { waits, ..Findings::default() })
}

/// Why a canary that creates partitions would soon halt its own rollout: all replicas of a new
/// partition may be placed on one host. `None` if a fact is unknown, because the partition capacity
/// check needs the same facts and waits for them.
fn canary_placement_risk(input: &GateInput<'_>) -> Option<Reason> {
    let facts = input.cluster_facts().ok()?;
    let level = *facts.reliability_level.known()?;
    let factor = *facts.replication_factor.known()?;
    if level != 0 && factor > 1 {
        return None;
    }

    let owners = input.node_owners();
    let mut data_nodes_by_host: BTreeMap<&HostId, BTreeSet<&NodeAlias>> = BTreeMap::new();
    for node in input.nodes().ok()?.iter().filter(|n| n.spec.role == NodeRole::DataNode) {
        data_nodes_by_host
            .entry(owners.get(&node.spec.alias)?)
            .or_default()
            .insert(&node.spec.alias);
    }

    let data_nodes = data_nodes_by_host.values().flatten().copied().collect();
    let needed = facts.replica_requirements(factor, &data_nodes);
    // With zones, a host has all replicas only if it has those of every zone.
    let can_hold_all_replicas = |host_nodes: &BTreeSet<&NodeAlias>| {
        needed
            .iter()
            .all(|(_, needed, members)| host_nodes.intersection(members).count() >= *needed)
    };
    let (host, host_nodes) =
        data_nodes_by_host.into_iter().find(|(_, host_nodes)| can_hold_all_replicas(host_nodes))?;

    let count = host_nodes.len();
    Some(Reason::new(
        Code::ReplicaAtRisk,
        "canary",
        format!(
            "it makes partitions, and DolphinDB may put every replica of one on `{host}` ({count} \
             data nodes, dfsReplicationFactor {factor}, dfsReplicaReliabilityLevel {level}), \
             which then could not go down"
        ),
        "let it write to a table that is there, `--canary table DB.TABLE`, or start with \
         `--canary off`",
    ))
}

/// Whether the canary's writer has yet to show that it writes at its full rate, in every storage
/// engine.
fn is_ramping_up(input: &GateInput<'_>, rollout: &Rollout, live: &LiveCanary) -> bool {
    let registration = input.state.hosts.get(&live.host);
    let is_start_pending = registration
        .is_some_and(|it| it.is_order_pending(input.cluster, &rollout.id, OrderKind::CanaryStart));
    rollout.canary.idle
        || is_start_pending
        || matches!(live.status.state, CanaryState::Idle | CanaryState::Starting)
}

/// In a plan, the canary's options are usable. In a rollout, the canary writes successfully from a
/// host that stays up.
pub(in crate::gates) fn canary(input: &GateInput<'_>) -> GateResult {
    let rate = match input.canary {
        CanarySpec::Off => return Ok(Findings::unjudged("the canary is off")),
        CanarySpec::New { rows_per_second } | CanarySpec::Table { rows_per_second, .. } => {
            *rows_per_second
        }
    };

    if let Some(rollout) = input.rollout {
        return check_running_canary(input, rollout);
    }

    let mut findings = Findings::default();
    if rate == 0 || rate > CANARY_RATE_MAX {
        findings.block(Reason::new(
            Code::BadRequest,
            "canary",
            format!("{rate} rows a second cannot be written"),
            format!("choose a rate of 1 to {CANARY_RATE_MAX}, or `--canary off`"),
        ));
    }
    if matches!(input.canary, CanarySpec::New { .. })
        && let Some(why) = canary_placement_risk(input)
    {
        findings.block(why);
    }
    Ok(findings)
}

fn canary_down(rollout: &Rollout, evidence: String) -> Reason {
    Reason::new(
        Code::CanaryDown,
        rollout.canary.phase.host().map_or_else(|| "canary".to_owned(), HostId::to_string),
        evidence,
        Remedy::automatic("Grayfin starts it again automatically").then(
            "if this stays, see `journalctl -u \
             grayfin-agent` on that host",
        ),
    )
}

/// The rollout's canary writes successfully from a host that stays up.
fn check_running_canary(input: &GateInput<'_>, rollout: &Rollout) -> GateResult {
    let host = match &rollout.canary.phase {
        CanaryPhase::Off => return Ok(Findings::unjudged("the canary is off")),
        CanaryPhase::Idle | CanaryPhase::Starting { .. } | CanaryPhase::Stopping { .. } => {
            return Err(canary_not_started_reason(rollout));
        }
        CanaryPhase::Ended => return Err(canary_down(rollout, "the canary has ended".to_owned())),
        CanaryPhase::Writing { host } => host,
    };

    let mut findings = Findings::default();
    if input.host() == Some(host) {
        findings
            .wait(canary_down(rollout, format!("it writes from `{host}`, which goes down next")));
    }
    match (fresh_canary_report(input, rollout), is_repair_next(input)) {
        (Err(why), _) => findings.wait(why),
        // The repair may be what ends a write outage. Its soak needs a row.
        (Ok(report), true) if report.status.write_problem().is_some() => {
            findings.note = Findings::excused().note;
        }
        (Ok(report), _) => findings.waits.extend(writer_problem(input, rollout, report)),
    }
    Ok(findings)
}

fn is_repair_next(input: &GateInput<'_>) -> bool {
    input.host().is_some_and(|host| input.is_repair(host) || input.kind.is_rollback())
}

/// Why the canary does not write yet: it is on its way, or hosts have refused to run it.
fn canary_not_started_reason(rollout: &Rollout) -> Reason {
    let refusals: Vec<_> = rollout
        .canary
        .refused
        .iter()
        .map(|(host, why)| format!("`{host}` refused: {why}"))
        .collect();
    let mut why = canary_down(rollout, "the canary is about to start or to move".to_owned());
    if !refusals.is_empty() {
        let id = &rollout.id;
        why.evidence = refusals.join("; ");
        why.remedy = format!(
            "fix what is named there; then `grayfin rollout pause {id}` and `grayfin rollout \
             resume {id}` try it again"
        )
        .into();
    }
    why
}

/// The latest report of the current writer, or why it does not count.
fn fresh_canary_report<'a>(
    input: &GateInput<'a>,
    rollout: &Rollout,
) -> Result<&'a LiveCanary, Reason> {
    let latest = input.view.canaries.get(&rollout.id);
    let Some(report) = latest.filter(|report| report.value.epoch == rollout.canary.epoch) else {
        let evidence = "its host agent has not told yet whether rows arrive".to_owned();
        return Err(canary_down(rollout, evidence));
    };

    let age_ms = input.now_ms.saturating_sub(report.at_ms);
    if age_ms > input.policy.fact_age_max_ms {
        let evidence = format!("its last report is {} old", format_duration(age_ms));
        return Err(canary_down(rollout, evidence));
    }
    Ok(&report.value)
}

/// Why a writer's report does not show that it writes as it should; `None` if it does.
fn writer_problem(input: &GateInput<'_>, rollout: &Rollout, report: &LiveCanary) -> Option<Reason> {
    if let Some(problem) = report.status.write_problem() {
        let remedy = format!(
            "it continues when a test row is acknowledged; only if this stays: {commands}",
            commands = input.override_commands(Gate::Canary)
        );
        return Some(Reason { remedy: remedy.into(), ..canary_down(rollout, problem.to_owned()) });
    }
    if report.status.acknowledged == 0 {
        return Some(canary_down(rollout, "no row was acknowledged yet".to_owned()));
    }
    if input.host().is_some() && is_ramping_up(input, rollout, report) {
        let evidence = "the canary is about to write at its full rate".to_owned();
        // A stalled disk delays the new rate: the host agent first writes it to its ledger.
        let remedy = "if that lasts, see whether the disk with its host agent's state answers";
        return Some(Reason { remedy: remedy.into(), ..canary_down(rollout, evidence) });
    }
    None
}

fn pass_unless(blocker: Option<Reason>) -> GateResult {
    blocker.map_or_else(|| Ok(Findings::default()), Err)
}

/// No partner of the cluster is being upgraded, or was left with a host that may be down. Partners
/// may have been declared while both were being upgraded: then the one that began first continues,
/// as soon as the other one's host is up.
pub(in crate::gates) fn partners(input: &GateInput<'_>) -> GateResult {
    let start_order = |rollout: &Rollout| (rollout.started_ms, rollout.id.clone());
    let started_earlier = |other: &Rollout| {
        input.rollout.is_none_or(|current| start_order(other) < start_order(current))
    };
    let state = input.state;
    let cluster = input.cluster;
    let host_run = input.host().and_then(|host| input.rollout?.host(host));
    let is_disturbed = host_run.is_some_and(|run| run.is_disturbed());

    for partner in state.fleet.partners(cluster) {
        let active = state.active_rollout(partner);
        let lock = active.and_then(|rollout| state.lock_of(&rollout.id));
        let is_locked = lock.is_some_and(|lock| lock.stage != LockStage::Acquiring);
        // A disturbed host is finished first, because the partner waits for its lock. Making that
        // host wait for the partner, for example after a failed undo, would deadlock.
        let is_finished_first = is_disturbed && !is_locked;
        let partner_goes_first = !is_finished_first && active.is_some_and(started_earlier);
        if partner_goes_first || state.is_partner_down(cluster, partner) {
            return Err(partner_busy_reason(state, cluster, partner));
        }
    }

    pass_unless(partner_lock_conflict(input, started_earlier))
}

/// Names a host that must finish first, because its lock covers a partner. A machine that serves
/// several clusters counts for each of them (S1), whichever is upgraded there.
fn partner_lock_conflict(
    input: &GateInput<'_>,
    started_earlier: impl Fn(&Rollout) -> bool,
) -> Option<Reason> {
    let state = input.state;
    let cluster = input.cluster;
    let host = input.host()?;
    let rollout_id = input.rollout.map(|rollout| &rollout.id);
    let is_ahead = |lock: &HostLock| {
        // Of two rollouts that request their locks at the same time, the one that began first goes
        // first.
        let has_priority = || {
            input.phase == GatePhase::Grant
                && state.rollouts.get(&lock.rollout).is_some_and(&started_earlier)
        };
        rollout_id != Some(&lock.rollout) && (lock.stage != LockStage::Acquiring || has_priority())
    };

    for served in locks::covered_clusters(state, host, cluster) {
        for partner in state.fleet.partners(&served) {
            if state.is_partner_down(&served, partner) {
                return Some(partner_busy_reason(state, &served, partner));
            }
            let mut locks = state.locks.values();
            let prior_lock = locks.find(|lock| lock.covers.contains(partner) && is_ahead(lock));
            let Some(HostLock { host: other, rollout, .. }) = prior_lock else { continue };

            let constraint = if served == *cluster {
                "the two must not be upgraded at the same time (`never_with`)".to_owned()
            } else {
                format!(
                    "`{served}`, which `{host}` serves too, must not be upgraded at the same time \
                     (`never_with`)"
                )
            };
            return Some(Reason::new(
                Code::PartnerBusy,
                cluster.as_str(),
                format!("`{other}` of `{partner}` is being upgraded, and {constraint}"),
                format!("it continues when that host is done: `grayfin rollout status {rollout}`"),
            ));
        }
    }
    None
}

/// The fleet rollout that this rollout belongs to may continue.
pub(in crate::gates) fn fleet_rollout(input: &GateInput<'_>) -> GateResult {
    pass_unless(input.rollout.and_then(|rollout| hold_reason(input.state, rollout)))
}
