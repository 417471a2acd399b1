//! The checks of S7: the cluster is healthy again before the next host.

use std::collections::BTreeSet;

use grayfin_types::{
    ChunkState, Code, DdbVersion, HostId, NodeAlias, Remedy,
    cluster::{DEFAULT_ELECTION_TICK, UnsettledChunk},
    host::{HostFacts, ProcessState},
    ids::NodeRole,
    reason::{Observed, Reason},
    text::{format_duration, format_time_progress},
    vouch::VouchedFact,
};

use crate::{
    advice::temporary_settings::{CANCEL, copies_elsewhere},
    gates::{Findings, GateInput, GatePhase, GateResult, check_each_host},
};

/// Whether a version matches the target in numbers and variant.
pub(crate) fn is_target(version: &DdbVersion, target: &DdbVersion) -> bool {
    version.has_same_numbers(target) && version.has_same_variant(target)
}

/// Returns for how long every controller must have named the same leader. The policy is for the
/// default election tick; elections of a slower one take longer in proportion.
fn settled_after_ms(input: &GateInput<'_>) -> Result<u64, Reason> {
    let facts = input.cluster_facts()?;
    let tick = input.require_known(&facts.election_tick, "the controllers' raftElectionTick")?;
    let settled_ms = input.policy.leader_settled_ms;
    Ok(settled_ms.saturating_mul((*tick).max(DEFAULT_ELECTION_TICK)) / DEFAULT_ELECTION_TICK)
}

/// For each controller that has not named the leader for long enough, how long it has; and the
/// required time.
pub(crate) fn settling_times(input: &GateInput<'_>) -> Result<(Vec<u64>, u64), Reason> {
    let leader = input.leader()?;
    let controllers = input.controllers()?;
    let needed_ms = settled_after_ms(input)?;
    let votes = input.view.clusters.get(input.cluster).map(|cluster| &cluster.votes);
    let times = votes
        .into_iter()
        .flatten()
        .filter(|(alias, (voted_for, _))| voted_for == leader && controllers.contains(*alias))
        .map(|(_, (_, since_ms))| input.now_ms.saturating_sub(*since_ms))
        .filter(|settled_ms| *settled_ms < needed_ms);
    Ok((times.collect(), needed_ms))
}

/// Every DolphinDB controller runs and has named the same leader for two election ticks. One that
/// reports that it is not ready also needs its start marker. Evidence, not proof.
pub(in crate::gates) fn controllers_caught_up(input: &GateInput<'_>) -> GateResult {
    let leader = input.leader()?;
    let controllers = input.controllers()?;
    let needed_ms = settled_after_ms(input)?;
    let exempt = exempt_from_catching_up(input)?;

    let mut findings = Findings::default();
    for alias in controllers.difference(&exempt) {
        if let Some(evidence) = vote_problem(input, alias, leader, needed_ms) {
            findings.wait(not_caught_up(alias, evidence));
        }
    }
    check_start_markers(input, &exempt, &mut findings);
    Ok(findings)
}

fn not_caught_up(alias: &NodeAlias, evidence: String) -> Reason {
    Reason::new(
        Code::NotCaughtUp,
        alias.to_string(),
        evidence,
        Remedy::automatic("it catches up automatically")
            .then("if this stays, see the log of this DolphinDB controller"),
    )
}

/// The nodes that [`controllers_caught_up`] does not wait for.
fn exempt_from_catching_up(input: &GateInput<'_>) -> Result<BTreeSet<NodeAlias>, Reason> {
    let mut exempt = input.state.dead_nodes(input.cluster);
    // Unstable controllers are exempt after a host. Otherwise they are exempt only if they are down
    // or on the next host, because a running controller counts for the quorum.
    let alive = input.live_nodes()?;
    let host_nodes = input.host().map(|host| input.nodes_of(host)).transpose()?.unwrap_or_default();
    exempt.extend(input.unstable_nodes().into_iter().filter(|node| {
        input.phase == GatePhase::After || host_nodes.contains(node) || !alive.contains(node)
    }));
    if let Some(host) = input.host().filter(|_| input.phase == GatePhase::Grant) {
        exempt.extend(input.accepted_exited_nodes(host).into_keys());
    }

    Ok(exempt)
}

/// What is wrong with a controller's vote; `None` once it has named `leader` for `needed_ms`.
fn vote_problem(
    input: &GateInput<'_>,
    controller: &NodeAlias,
    leader: &NodeAlias,
    needed_ms: u64,
) -> Option<String> {
    let vote = input.view.clusters.get(input.cluster).and_then(|it| it.votes.get(controller));
    let Some((voted_for, since_ms)) = vote else {
        return Some("it does not say who leads".to_owned());
    };
    if voted_for != leader {
        return Some(format!(
            "it names `{voted_for}` as the leader, the majority names `{leader}`"
        ));
    }
    let settled_ms = input.now_ms.saturating_sub(*since_ms);
    (settled_ms < needed_ms).then(|| {
        format!(
            "it has named `{leader}` as the leader for {}",
            format_time_progress(settled_ms, needed_ms)
        )
    })
}

/// Adds a wait for each controller that says it is not ready, and lacks its start marker.
fn check_start_markers(
    input: &GateInput<'_>,
    exempt: &BTreeSet<NodeAlias>,
    findings: &mut Findings,
) {
    for registration in input.state.hosts_of(input.cluster) {
        let Some(observed) = input.view.facts(&registration.host, input.cluster) else { continue };
        let host_controllers =
            observed.value.nodes.iter().filter(|n| n.spec.role == NodeRole::Controller);
        // The marker's text differs between versions, so the node's own response takes precedence.
        let unready = host_controllers.filter(|node| node.ready == Observed::Known(false));
        for node in unready.filter(|node| !exempt.contains(&node.spec.alias)) {
            match &node.start_marker {
                Some(Observed::Known(true)) | None => {}
                Some(Observed::Known(false)) => findings.wait(not_caught_up(
                    &node.spec.alias,
                    "its log does not say yet that its start is complete".to_owned(),
                )),
                Some(Observed::Unknown(why)) => findings.wait(not_caught_up(
                    &node.spec.alias,
                    format!(
                        "its log, which says whether its start is complete, cannot be read: {why}"
                    ),
                )),
            }
        }
    }
}

/// No chunk is RECOVERING: the state of each one is counted. Any number of CONSTRUCTING chunks is
/// normal under load; one counts only if the same chunk and version are seen in two scans far
/// enough apart. If there are very many, only some are inspected.
pub(in crate::gates) fn chunks_settled(input: &GateInput<'_>) -> GateResult {
    if input.has_failed_replicas() {
        return Ok(Findings::excused());
    }
    let chunks = input.chunks()?;
    let mut findings = Findings::default();
    let remedy = Remedy::automatic("it ends automatically")
        .then("getRecoveryTaskStatus() on the leading DolphinDB controller shows how far it is");

    let recovering: Vec<&UnsettledChunk> =
        chunks.unsettled.iter().filter(|c| c.state == ChunkState::Recovering).collect();
    for chunk in &recovering {
        let evidence = format!("chunk {} is RECOVERING at version {}", chunk.id, chunk.version);
        findings.wait(Reason::new(
            Code::ChunksRecovering,
            chunk.path.clone(),
            evidence,
            remedy.clone(),
        ));
    }
    if recovering.is_empty() {
        // The list above may be incomplete, so consult the counts too.
        for (_, count, example) in
            chunks.chunk_groups().filter(|(state, ..)| **state == ChunkState::Recovering)
        {
            let evidence = format!("{count} chunk(s) like this one are RECOVERING");
            findings.wait(Reason::new(Code::ChunksRecovering, example, evidence, remedy.clone()));
        }
    }

    let stuck = input.view.clusters.get(input.cluster).map_or(&[][..], |c| &c.stuck);
    for chunk in chunks.unsettled.iter().filter(|c| stuck.contains(&c.id)) {
        findings.wait(Reason::new(
            Code::ChunksRecovering,
            chunk.path.clone(),
            format!(
                "chunk {} is CONSTRUCTING at version {} for {} at least",
                chunk.id,
                chunk.version,
                format_duration(input.policy.constructing_look_ms)
            ),
            "a transaction does not end: see DolphinDB's getTransactionStatus() on the data nodes",
        ));
    }

    for (state, _, example) in chunks.chunk_groups() {
        if matches!(state, ChunkState::Other(_)) {
            let evidence = format!("its state is `{state}`, which Grayfin does not know");
            findings.wait(Reason::new(Code::FactUnknown, example, evidence, remedy.clone()));
        }
    }

    let placed = chunks.placed_count();
    if placed != chunks.total {
        let why = format!("{} chunks were counted, and the states of {placed}", chunks.total);
        findings.wait(input.unknown_fact("whether every chunk is settled", &why));
    }
    Ok(findings)
}

pub(in crate::gates) fn recovery_idle(input: &GateInput<'_>) -> GateResult {
    if input.has_failed_replicas() {
        return Ok(Findings::excused());
    }
    let facts = input.cluster_facts()?;
    let tasks = *input.require_known(&facts.recovery_tasks, "the number of recovery tasks")?;
    if tasks == 0 {
        return Ok(Findings::default());
    }

    let finished_host = input.host().filter(|_| input.phase == GatePhase::After);
    let copies_to_others =
        finished_host.map_or(0, |host| copies_elsewhere(input.view, input.cluster, host));
    let mut evidence = format!("DolphinDB still copies chunks, {tasks} to go");
    let mut remedy = Remedy::automatic("it ends automatically")
        .then("getRecoveryTaskStatus() on the leading DolphinDB controller shows the copies");
    if copies_to_others > 0 {
        evidence = format!(
            "{evidence}; {copies_to_others} of them to other hosts, though this one is up again"
        );
        remedy = Remedy::automatic("it ends automatically").then(CANCEL);
    }
    Err(Reason::new(Code::RecoveryRunning, input.cluster.to_string(), evidence, remedy))
}

/// Every node of the hosts reports the target version, according to its own host agent.
pub(in crate::gates) fn versions(input: &GateInput<'_>) -> GateResult {
    Ok(check_each_host(input, |host, facts, findings| {
        check_host_versions(input, host, facts, findings)
    }))
}

/// Adds a wait for each node of the host that does not run, lacks the target, or is not ready.
fn check_host_versions(
    input: &GateInput<'_>,
    host: &HostId,
    facts: &HostFacts,
    findings: &mut Findings,
) -> Result<(), Reason> {
    let target = &input.target_of(host);
    let not_reached = |alias: &NodeAlias, evidence: String| {
        Reason::new(
            Code::VersionNotReached,
            alias.to_string(),
            evidence,
            Remedy::automatic("Grayfin asks it again automatically")
                .then("if this stays, see the node's log"),
        )
    };

    // A host that joined late would need a rollout of its own.
    let joined_late = input.rollout.is_some_and(|rollout| rollout.host(host).is_none());
    let late_suffix =
        if joined_late { ", and its host joined after the rollout began" } else { "" };
    // A restart may leave another failed host for later.
    let failed = input.failed_nodes();

    for alias in input.nodes_of(host)?.into_iter().filter(|it| !failed.contains(it)) {
        let Some(node) = facts.nodes.iter().find(|n| n.spec.alias == alias) else {
            findings.wait(not_reached(
                &alias,
                format!("the host agent of `{host}` does not see it any more"),
            ));
            continue;
        };

        if !matches!(node.process, ProcessState::Running(_)) {
            findings.wait(not_reached(&alias, format!("it has {}", node.no_process_message())));
        }
        match &node.version {
            Observed::Known(version) if is_target(version, target) => {}
            Observed::Known(version) => {
                let evidence = format!("it answers with {version}, not {target}{late_suffix}");
                findings.wait(not_reached(&alias, evidence));
            }
            Observed::Unknown(_) if input.is_vouched(host, VouchedFact::Version) => {}
            Observed::Unknown(why) => {
                let unknown = not_reached(&alias, format!("its version is unknown: {why}"));
                findings.wait(input.offer_vouch(host, VouchedFact::Version, unknown));
            }
        }

        match &node.ready {
            Observed::Known(true) => {}
            Observed::Known(false) => {
                findings.wait(not_reached(&alias, "it is not ready yet".to_owned()));
            }
            Observed::Unknown(_) if input.is_vouched(host, VouchedFact::Readiness) => {}
            Observed::Unknown(why) => {
                let unknown = not_reached(&alias, format!("whether it is ready is unknown: {why}"));
                findings.wait(input.offer_vouch(host, VouchedFact::Readiness, unknown));
            }
        }
    }

    if matches!(input.phase, GatePhase::After | GatePhase::End) && facts.nodes.is_empty() {
        findings.wait(GateInput::unknown_host_fact(host, "the list of its nodes", "it is empty"));
    }
    Ok(())
}
