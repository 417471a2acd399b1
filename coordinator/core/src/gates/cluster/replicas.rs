//! Whether every chunk has its replicas (S7): as many as the replication factor or, if it had fewer
//! before the rollout, as many as then.
//!
//! Chunks are compared one by one, never by sums: a sum would let a loss hide behind a repair.
//! Coordinators list a few under-replicated chunks themselves. Where the factor was raised, or a
//! zone was added, there are millions: then some host agents store the list and compare, and the
//! rollout records the digest of each one's list.

use grayfin_types::{
    ChunkState, Code, Remedy,
    cluster::{BaselineComparison, ChunkFacts, UnsettledChunk},
    ids::NodeRole,
    reason::{Observed, Reason},
    rule::check_rule,
    scheduled_jobs::DAY_MS,
    text::pluralize,
};

use crate::{
    advice::absent_agents::agent_remedy,
    gates::{Findings, Gate, GateInput, GatePhase, GateResult},
    state::{Rollout, State},
    view::under_replicated,
};

/// Every chunk has its replicas on live nodes, or as many as before the rollout.
pub(in crate::gates) fn replicas_complete(input: &GateInput<'_>) -> GateResult {
    if input.has_failed_replicas() {
        return Ok(Findings::excused());
    }
    if input.phase == GatePhase::Grant && input.has_accepted_down_replicas() {
        // Another check ensures that each chunk has a replica elsewhere.
        return Ok(Findings::default());
    }

    let facts = input.cluster_facts()?;
    let factor = *input.require_known(&facts.replication_factor, "dfsReplicationFactor")?;
    let chunks = input.chunks()?;
    let alive = input.live_nodes()?;
    let short_chunks = under_replicated(chunks, factor);
    let mut findings = Findings::default();

    // The baseline names the chunks that lacked replicas before the rollout. It is stored in the
    // rollout, or in lists on the hosts. A host's other clusters have an empty baseline: there,
    // each chunk needs all of its replicas.
    let is_other_cluster = input.rollout.is_some_and(|rollout| rollout.cluster != *input.cluster);
    let baseline: Option<&[UnsettledChunk]> = if is_other_cluster {
        Some(&[])
    } else {
        input.rollout.and_then(|rollout| rollout.baseline.as_deref())
    };
    let Some(baseline) = baseline else {
        check_before_baseline(chunks, factor, &mut findings);
        return Ok(findings);
    };

    let remedy = remedy(input);
    let rollout_with_lists =
        input.rollout.filter(|rollout| !is_other_cluster && !rollout.baselines.is_empty());
    let excused_count = match rollout_with_lists {
        Some(rollout) => check_against_host_lists(input, rollout, chunks, &remedy, &mut findings)?,
        None => check_against_baseline(&short_chunks, baseline, factor, &remedy, &mut findings),
    };

    // Nodes may have gone down since the scan. This can only find more under-replicated chunks.
    let (short_count, example) =
        match chunks.count_under_replicated(factor, |node| alive.contains(node)) {
            Ok(result) => result,
            Err(node) => {
                let why = format!("`{node}` has gone down since they were counted");
                findings.wait(input.unknown_fact("how many replicas chunks have", &why));
                return Ok(findings);
            }
        };

    if short_count > excused_count {
        findings.wait(Reason::new(
            Code::ReplicasMissing,
            example,
            format!(
                "{short_count} chunk(s) have fewer than {factor} current replicas on live nodes; \
                 {excused_count} had so before"
            ),
            remedy,
        ));
    }
    Ok(findings)
}

/// The cluster's previous rollout with a baseline, if that was scanned within a day before `at_ms`.
/// Chunks may have gained replicas since an older scan, which would hide their loss.
pub(crate) fn recent_baseline_source<'a>(
    state: &'a State,
    rollout: &Rollout,
    at_ms: u64,
) -> Option<&'a Rollout> {
    let earlier = state
        .rollouts
        .values()
        .filter(|it| it.cluster == rollout.cluster && it.started_ms < rollout.started_ms);
    let previous = earlier.filter(|it| it.baseline.is_some()).max_by_key(|it| it.started_ms)?;
    let scanner = state.rollouts.get(previous.baselines_id())?;
    (at_ms.abs_diff(baseline_ms(scanner)) <= DAY_MS).then_some(previous)
}

fn baseline_ms(rollout: &Rollout) -> u64 {
    rollout.baseline_ms.unwrap_or(rollout.started_ms)
}

/// Whether the baseline is empty only because a data node was down, in this rollout or in one that
/// it continues.
fn is_baseline_unknown(state: &State, rollout: &Rollout) -> bool {
    let plan = &rollout.plan;
    let was_data_node_down = plan.down.iter().flatten().any(|alias| {
        let mut nodes = plan.hosts.iter().flat_map(|host| &host.nodes);
        nodes.any(|it| it.alias == *alias && it.role == NodeRole::DataNode)
    });
    let is_inherited = was_data_node_down || !plan.soak_first.is_empty();
    is_inherited
        && !rollout.has_under_replicated_baseline()
        && recent_baseline_source(state, rollout, baseline_ms(rollout))
            .map_or(was_data_node_down, |source| is_baseline_unknown(state, source))
}

fn remedy(input: &GateInput<'_>) -> Remedy {
    if !input.cluster_rollout().is_some_and(|it| is_baseline_unknown(input.state, it)) {
        return Remedy::automatic("recovery brings them back automatically").then(
            "if this stays, have the data nodes report again (triggerNodeReport), see \
             getRecoveryTaskStatus(), or copyReplicas",
        );
    }
    let commands = input.override_commands(Gate::ReplicasWhole);
    format!(
        "wait for recovery: see getRecoveryTaskStatus(). A data node was down at the start, so \
         the earlier replica counts are unknown. Only if the replication factor was raised after \
         these chunks were created: {commands}"
    )
    .into()
}

fn missing_replicas_reason(
    path: &str,
    id: &str,
    replicas: u32,
    needed: u32,
    remedy: &Remedy,
) -> Reason {
    Reason::new(
        Code::ReplicasMissing,
        path,
        format!("chunk {id} has {replicas} replica(s); {needed} are needed"),
        remedy.clone(),
    )
}

/// Adds waits for the chunks with fewer replicas than the lists on the hosts allow. Returns how
/// many under-replicated chunks are accounted for.
fn check_against_host_lists<'a>(
    input: &GateInput<'a>,
    rollout: &Rollout,
    chunks: &'a ChunkFacts,
    remedy: &Remedy,
    findings: &mut Findings,
) -> Result<u64, Reason> {
    let comparison = baseline_comparison(input, rollout, chunks)?;
    for chunk in &comparison.examples {
        findings.wait(missing_replicas_reason(
            &chunk.path,
            &chunk.id,
            chunk.replicas,
            chunk.needed,
            remedy,
        ));
    }
    let worsened_count = usize::try_from(comparison.fewer).unwrap_or(usize::MAX);
    findings.add_omitted(worsened_count.saturating_sub(comparison.examples.len()));
    // Each under-replicated chunk is either within the baseline, or was reported above.
    Ok(chunks.under_replicated.as_ref().map_or(0, |short| short.complete))
}

/// Adds waits for the chunks with fewer replicas than `baseline` allows. Returns how many complete
/// chunks it excuses.
fn check_against_baseline(
    short_chunks: &[&UnsettledChunk],
    baseline: &[UnsettledChunk],
    factor: u32,
    remedy: &Remedy,
    findings: &mut Findings,
) -> u64 {
    let is_within_baseline = |chunk: &UnsettledChunk| {
        baseline
            .iter()
            .any(|entry| entry.id == chunk.id && entry.replica_count <= chunk.replica_count)
    };
    for chunk in short_chunks.iter().filter(|chunk| !is_within_baseline(chunk)) {
        let baseline_entry = baseline.iter().find(|entry| entry.id == chunk.id);
        let needed = baseline_entry.map_or(factor, |entry| entry.replica_count);
        findings.wait(missing_replicas_reason(
            &chunk.path,
            &chunk.id,
            chunk.replica_count,
            needed,
            remedy,
        ));
    }
    // The caller compares this with a count of complete chunks. Any other chunk in it would excuse
    // a real loss.
    short_chunks
        .iter()
        .filter(|chunk| chunk.state == ChunkState::Complete && is_within_baseline(chunk))
        .count() as u64
}

/// Chunks that are already under-replicated need no more replicas than they have.
fn check_before_baseline(chunks: &ChunkFacts, factor: u32, findings: &mut Findings) {
    let listed = under_replicated(chunks, factor).len() as u64;
    let total = chunks.under_replicated.as_ref().map_or(listed, |it| it.chunks.max(listed));

    if total > 0 {
        let (verb, need_phrase) =
            if total == 1 { ("has", "it needs") } else { ("have", "they need") };
        let have_phrase = if total == 1 { "it has" } else { "they have" };
        findings.set_note(format!(
            "{} {verb} fewer than {factor} replicas, as before the factor was raised; \
             {need_phrase} no more than {have_phrase}. If it never was raised, repair them first",
            pluralize(usize::try_from(total).unwrap_or(usize::MAX), "chunk")
        ));
    }
}

/// The comparison of the chunks with the baseline list, or why no host agent reports one.
fn baseline_comparison<'a>(
    input: &GateInput<'a>,
    rollout: &Rollout,
    chunks: &'a ChunkFacts,
) -> Result<&'a BaselineComparison, Reason> {
    let fact = "how many replicas the chunks had before the rollout";
    let reported = chunks.under_replicated.as_ref().and_then(|short| short.comparison.as_ref());
    let is_known = |comparison: &BaselineComparison| {
        comparison.rollout == *rollout.baselines_id()
            && rollout.baselines.values().any(|list| *list == comparison.baseline)
    };
    match reported {
        Some(Observed::Known(comparison))
            if check_rule("list-from-before", is_known(comparison)) =>
        {
            return Ok(comparison);
        }
        Some(Observed::Unknown(why)) => return Err(input.unknown_fact(fact, why)),
        Some(Observed::Known(_)) | None => {}
    }

    let list_hosts = rollout.baselines.keys();
    let can_any_scan =
        list_hosts.clone().any(|host| input.view.is_connected(host) && !input.hosts.contains(host));
    if can_any_scan {
        return Err(input.unknown_fact(fact, "the next scan is not there yet"));
    }

    let names: Vec<String> = list_hosts.clone().map(|host| format!("`{host}`")).collect();
    let disconnected = list_hosts.clone().find(|host| !input.view.is_connected(host));
    Err(Reason::new(
        Code::FactUnknown,
        input.cluster.to_string(),
        format!(
            "{fact} is known on {} alone, and no host agent there can probe now",
            names.join(", ")
        ),
        disconnected.map_or_else(
            || "it continues when the host is up".to_owned(),
            |host| agent_remedy(input.state, input.view, host),
        ),
    ))
}
