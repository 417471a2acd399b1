//! The cluster accepts the canary's writes, and so does each upgraded data node. The others are
//! probed too, and hold the next host back only until their alarm is raised.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    CanaryState, Code, NodeAlias, Remedy, RolloutKind,
    caveats::SkipReason,
    ids::NodeRole,
    reason::Reason,
    rollout::RolloutState,
    serving::{ACK_TIMEOUT_MS, FailureStreak, ProbeResults},
};

use crate::{
    gates::{
        Gate, GateInput, GatePhase,
        evidence::{EvidenceState, Outcome, Reaction, suspect_at_soak_end, verdict_due_ms},
        new_version::serving::{
            Skipped, baseline_reason, failure_remedy, has_lasted, holds_back, probed_nodes,
            probing_reason, require_canary,
        },
    },
    state::{CanaryPhase, Rollout},
    view::LiveCanary,
};

/// After writes have failed through all nodes, each is probed again within this time.
const REPROBE_MS: u64 = 30_000;

/// A node that has refused writes for this long has raised its alarm, unless it is excused.
const ALARM_DUE_MS: u64 = 45_000;

fn require_writer<'a>(input: &GateInput<'a>) -> Result<&'a Rollout, Skipped> {
    require_canary(input)?;
    let rollout = input.rollout.filter(|it| it.canary.phase != CanaryPhase::Ended);
    let rollout = rollout.ok_or(Skipped::Never(SkipReason::CanaryEnded))?;

    // A repair may begin without a row, but its soak needs one.
    let has_tried = rollout.has_begun() || !rollout.canary.writers.is_empty();
    let needs_row = has_tried && !input.is_overridden(Gate::Canary);
    if !needs_row && !input.view.has_canary_rows(rollout) {
        return Err(Skipped::Never(SkipReason::NoCanaryRows));
    }
    Ok(rollout)
}

fn fresh_report<'a>(input: &GateInput<'a>) -> Option<&'a LiveCanary> {
    let rollout = input.rollout?;
    let report = input.view.canaries.get(&rollout.id)?;
    let is_fresh = input.now_ms.saturating_sub(report.at_ms) <= input.policy.fact_age_max_ms;
    (is_fresh && report.value.epoch == rollout.canary.epoch).then_some(&report.value)
}

/// The canary tries every data node in turn, so its failure is that of the cluster.
pub(super) fn assess_cluster(input: &GateInput<'_>) -> EvidenceState {
    let rollout = match require_writer(input) {
        Ok(rollout) => rollout,
        Err(why) => return why.into(),
    };
    let is_writing = matches!(rollout.canary.phase, CanaryPhase::Writing { .. });
    let writer = fresh_report(input).filter(|_| is_writing);
    let problem = writer.and_then(|it| it.status.write_problem());
    if problem.is_none() && writer.is_some_and(|it| it.status.acknowledged > 0) {
        return EvidenceState::Works;
    }
    // Only an acknowledged row ends a failure: a writer that moves or falls silent does not.
    if let Some(why) = reported_failure(rollout) {
        return EvidenceState::Fails(why, Reaction::Wait);
    }

    let canary_down = |evidence: &str| {
        let remedy = "it continues when a test row is acknowledged";
        Reason::new(Code::CanaryDown, "canary", evidence, remedy)
    };
    let Some((writer, problem)) = writer.filter(|it| shows_failure(input, it)).zip(problem) else {
        return EvidenceState::Suspect(canary_down(
            problem.unwrap_or("no row was acknowledged yet"),
        ));
    };

    let evidence = format!("test writes fail: {problem}");
    if writer.status.state == CanaryState::Failed && is_unexplained(input, rollout) {
        let remedy = "see the logs and the free space of the data nodes; it continues when a \
                      test row is acknowledged";
        EvidenceState::Fails(
            Reason::new(Code::WritesFail, "canary", evidence, remedy),
            Reaction::Wait,
        )
    } else {
        EvidenceState::Fails(canary_down(&evidence), Reaction::RestartSoak)
    }
}

/// Whether no row has been acknowledged for [`ACK_TIMEOUT_MS`].
pub(crate) fn have_writes_timed_out(input: &GateInput<'_>) -> bool {
    fresh_report(input).is_some_and(|it| it.status.state == CanaryState::Failed)
}

/// Whether a writer's problem is that of the database.
fn shows_failure(input: &GateInput<'_>, writer: &LiveCanary) -> bool {
    // At its first error, the writer has not tried the other nodes yet.
    let is_repeated = writer.had_problem || writer.status.state == CanaryState::Failed;
    let lacks_login = input.host_facts(&writer.host).is_ok_and(|it| it.login_failure.is_some());
    let is_cut_off = input.view.is_cut_off(&writer.host, input.cluster);
    is_repeated && !lacks_login && !is_cut_off && !writer.status.writer_broken
}

/// Whether a host was restarted, and neither an election nor a missing node explains the failure.
fn is_unexplained(input: &GateInput<'_>, rollout: &Rollout) -> bool {
    let leaderless_ms = input.view.clusters.get(input.cluster).and_then(|it| it.leaderless_ms);
    rollout.last_started_host().is_some()
        && leaderless_ms.is_none_or(|at_ms| input.now_ms.saturating_sub(at_ms) > ACK_TIMEOUT_MS)
        && Gate::NodesUp.evaluate(input).is_pass()
}

fn reported_failure(rollout: &Rollout) -> Option<Reason> {
    // The waits of a halt stay listed after their cause has ended.
    let is_halted = rollout.state == RolloutState::Halted;
    let reasons = if is_halted { &rollout.halt.causes } else { &rollout.waiting };
    reasons.iter().find(|why| why.code == Code::WritesFail).cloned()
}

/// The canary's latest results for the nodes that it was to write through.
pub(crate) fn write_results<'a>(
    input: &GateInput<'a>,
) -> Result<&'a BTreeMap<NodeAlias, ProbeResults>, Skipped> {
    static NONE: BTreeMap<NodeAlias, ProbeResults> = BTreeMap::new();
    let rollout = require_writer(input)?;
    let fresh = fresh_report(input).map(|it| &it.status);
    // Without a fresh report, the last writer's status shows whether results will come.
    let status = fresh.or_else(|| rollout.canary.writers.last().map(|it| &it.status));
    let status = status.ok_or(Skipped::Never(SkipReason::NoCanaryRows))?;

    match &status.nodes {
        Some(nodes) if fresh.is_some() => Ok(nodes),
        Some(_) => Ok(&NONE),
        None => Err(Skipped::Never(SkipReason::NotProbed)),
    }
}

/// A node that fails queries fails writes too. The check `serves` judges it, so that one override
/// covers it.
fn left_to_serves<'a>(input: &GateInput<'a>) -> Vec<&'a NodeAlias> {
    let nodes = probed_nodes(input).unwrap_or_default();
    let any_serves = nodes.iter().any(|node| node.now.serves());
    let is_judged = |alias| any_serves || input.is_overridden_for(Gate::Serves, alias);
    let failing = nodes.iter().filter(|node| is_judged(node.alias) && node.now.failure.is_some());
    failing.map(|node| node.alias).collect()
}

pub(super) fn assess_nodes<'a>(input: &GateInput<'a>) -> Result<Vec<Outcome<'a>>, Skipped> {
    let results = write_results(input)?;
    let live_nodes = input.live_nodes()?;
    let failing_queries = left_to_serves(input);
    // The writer probes no node while it retries a batch, or waits for an answer.
    let are_current = fresh_report(input).is_some_and(|writer| {
        writer.status.write_problem().is_none() && writer.acked_ms >= verdict_due_ms(input)
    });

    let nodes = input.rollout.into_iter().flat_map(Rollout::upgraded_nodes);
    let outcomes = nodes.filter(|spec| spec.role == NodeRole::DataNode).map(|spec| {
        let node = &spec.alias;
        let evidence = if !live_nodes.contains(node) || failing_queries.contains(&node) {
            EvidenceState::NotChecked(SkipReason::NodeUnavailable)
        } else {
            judge_node(input, node, results.get(node), are_current)
        };
        Outcome::of_node(node, evidence)
    });
    let mut outcomes = Vec::from_iter(outcomes);

    for (node, streak) in newly_refusing(input) {
        if outcomes.iter().all(|it| it.node != Some(node)) {
            let evidence = format!("writes through `{node}` fail: {}", streak.error);
            let remedy = Remedy::automatic("it continues automatically within a minute");
            let why = Reason::new(Code::NodeProbed, node.as_str(), evidence, remedy);
            outcomes.push(Outcome::of_node(node, EvidenceState::Pending(why)));
        }
    }

    // No probe follows the last soak, so each must show by its end whether a node fails.
    for node in undecided_nodes(input, results) {
        if outcomes.iter().all(|it| it.node != Some(node)) {
            let why = Reason::new(
                Code::NodeProbed,
                node.as_str(),
                "it has not accepted a write yet",
                Remedy::automatic("it continues automatically within seconds"),
            );
            outcomes.push(Outcome::of_node(node, EvidenceState::Suspect(why)));
        }
    }
    Ok(outcomes)
}

/// The nodes whose writes have just begun to fail. The next host waits until that has ended or has
/// raised its alarm, because its stop makes the probes rest.
fn newly_refusing<'a>(input: &GateInput<'a>) -> Vec<(&'a NodeAlias, &'a FailureStreak)> {
    let rollout = input.rollout.filter(|it| it.has_begun() && input.phase == GatePhase::Grant);
    let Some((rollout, results)) = rollout.zip(current_results(input)) else { return Vec::new() };
    let is_known = |node: &NodeAlias| {
        rollout.refused_writes_before.contains(node)
            || input.state.alarm_reasons(input.cluster).iter().any(|why| why.is_about(node))
    };
    let streaks = results.iter().filter_map(|(node, it)| Some((node, it.failing()?)));
    streaks.filter(|(node, streak)| streak.lasted_ms < ALARM_DUE_MS && !is_known(node)).collect()
}

/// The running data nodes that have neither accepted their last write, nor keep failing.
fn undecided_nodes<'a>(
    input: &GateInput<'a>,
    results: &BTreeMap<NodeAlias, ProbeResults>,
) -> Vec<&'a NodeAlias> {
    let nodes = input.rollout.into_iter().flat_map(|it| input.view.running_data_nodes(it));
    let is_decided = |it: &ProbeResults| it.serves() || it.failing().is_some();
    let mut undecided =
        Vec::from_iter(nodes.filter(|it| !results.get(*it).is_some_and(is_decided)));
    if !undecided.is_empty() {
        // A node in a crash loop may never run for long enough.
        let unstable = input.unstable_nodes();
        undecided.retain(|node| !unstable.contains(*node));
    }
    undecided
}

/// The same as [`write_results`], while the writer continues to probe.
pub(crate) fn current_results<'a>(
    input: &GateInput<'a>,
) -> Option<&'a BTreeMap<NodeAlias, ProbeResults>> {
    write_results(input).ok().filter(|_| assess_cluster(input) == EvidenceState::Works)
}

/// The data nodes that refuse writes before the first host, or what is still missing to tell.
pub(crate) fn refusing_before(input: &GateInput<'_>) -> Result<BTreeSet<NodeAlias>, Reason> {
    let Some(results) = current_results(input) else { return Ok(BTreeSet::new()) };
    if let Some(node) = undecided_nodes(input, results).first() {
        return Err(baseline_reason(node));
    }
    let failing = results.iter().filter(|(_, it)| it.failing().is_some());
    Ok(failing.map(|(node, _)| node.clone()).collect())
}

/// Leaves out the nodes that accept writes again: their next failure is news.
pub(crate) fn still_refusing(
    input: &GateInput<'_>,
    nodes: &BTreeSet<NodeAlias>,
) -> BTreeSet<NodeAlias> {
    let results = write_results(input).ok();
    let accepts = |node| results.and_then(|all| all.get(node)).is_some_and(ProbeResults::serves);
    nodes.iter().filter(|node| !accepts(*node)).cloned().collect()
}

/// Whether writes have just failed through all nodes, for a cause that is no node's.
fn were_writes_blocked(input: &GateInput<'_>) -> bool {
    let blocked_ms = fresh_report(input).and_then(|writer| writer.blocked_ms);
    blocked_ms.is_some_and(|at_ms| input.now_ms.saturating_sub(at_ms) <= REPROBE_MS)
}

/// A failure counts against the node, because another one has acknowledged the rows before it.
fn judge_node(
    input: &GateInput<'_>,
    node: &NodeAlias,
    results: Option<&ProbeResults>,
    are_current: bool,
) -> EvidenceState {
    let gate = Gate::AcceptsWrites;
    let probing = |evidence: &str| probing_reason(input, gate, node.as_str(), evidence.to_owned());
    let Some(results) = results.filter(|it| !it.is_empty()) else {
        return EvidenceState::Pending(probing("it has not accepted a write yet"));
    };
    let streak = match &results.failure {
        Some(streak) => streak,
        None if are_current => {
            return suspect_at_soak_end(input, gate, node, results).unwrap_or(EvidenceState::Works);
        }
        None => {
            let remedy = "it continues when a test row is acknowledged";
            let host = input.host().map_or(input.cluster.as_str(), |host| host.as_str());
            let evidence = "one more test write must succeed";
            return EvidenceState::Suspect(Reason::new(Code::Soaking, host, evidence, remedy));
        }
    };

    let evidence = match input.kind {
        RolloutKind::Restart | RolloutKind::Rollback | RolloutKind::Isolation => {
            format!("writes through this restarted data node fail: {}", streak.error)
        }
        RolloutKind::Upgrade | RolloutKind::Turn => {
            format!("writes through this upgraded data node fail: {}", streak.error)
        }
    };
    if results.failing().is_some() && !were_writes_blocked(input) {
        let remedy = failure_remedy(input, gate);
        let why = Reason::new(Code::WritesRefused, node.as_str(), evidence, remedy);
        EvidenceState::Fails(
            why,
            if has_lasted(input, streak) { Reaction::Halt } else { Reaction::Wait },
        )
    } else if holds_back(input, results) {
        EvidenceState::Pending(probing(&evidence))
    } else {
        EvidenceState::Suspect(probing(&evidence))
    }
}
