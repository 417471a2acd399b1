//! Every upgraded node answers queries, if it did before or an old node does.

use grayfin_types::{
    Code, NodeAlias, caveats::SkipReason, ids::NodeRole, reason::Reason, serving::FailureStreak,
};

use crate::{
    gates::{
        Gate, GateInput, GatePhase,
        evidence::{
            EvidenceState, Outcome, Reaction, has_just_failed, recent_failure, suspect_at_soak_end,
        },
        new_version::serving::{
            ProbedNode, Skipped, failure_remedy, has_lasted, holds_back, probed_nodes,
            probing_reason,
        },
    },
    state::Rollout,
};

pub(super) fn assess<'a>(input: &GateInput<'a>) -> Result<Vec<Outcome<'a>>, Skipped> {
    if input.rollout.is_some_and(|rollout| rollout.state.is_final()) {
        return Err(Skipped::Never(SkipReason::CanaryEnded));
    }
    let probed = probed_nodes(input)?;
    let mut outcomes = Vec::from_iter(probed.iter().filter_map(|node| {
        // The check `old-nodes-serve` judges the confirmed failures of old nodes.
        let evidence = if node.upgraded || node.now.serves() {
            judge(input, node, &probed)
        } else {
            suspect(input, node)?
        };
        Some(Outcome::of_node(node.alias, evidence))
    }));

    for spec in input.rollout.into_iter().flat_map(Rollout::upgraded_nodes) {
        let is_worker = matches!(spec.role, NodeRole::DataNode | NodeRole::ComputeNode);
        if is_worker && probed.iter().all(|node| *node.alias != spec.alias) {
            let evidence = if input.live_nodes()?.contains(&spec.alias) {
                unanswered(input, &spec.alias)
            } else {
                EvidenceState::NotChecked(SkipReason::NodeUnavailable)
            };
            outcomes.push(Outcome::of_node(&spec.alias, evidence));
        }
    }
    Ok(outcomes)
}

fn suspect(input: &GateInput<'_>, node: &ProbedNode<'_>) -> Option<EvidenceState> {
    // A confirmed failure of an old node lets the soak end. One good answer must not free the next host.
    let is_between_hosts =
        input.phase == GatePhase::Grant && input.rollout.is_some_and(Rollout::has_begun);
    if is_between_hosts && has_just_failed(node.now) {
        return Some(EvidenceState::Pending(recent_failure(input, Gate::Serves, node.alias)));
    }
    suspect_at_soak_end(input, Gate::Serves, node.alias, node.now)
}

fn unanswered(input: &GateInput<'_>, node: &NodeAlias) -> EvidenceState {
    let evidence = "it has not answered a query yet".to_owned();
    EvidenceState::Pending(probing_reason(input, Gate::Serves, node.as_str(), evidence))
}

fn judge(input: &GateInput<'_>, node: &ProbedNode<'_>, all: &[ProbedNode<'_>]) -> EvidenceState {
    if node.now.serves() {
        return suspect(input, node).unwrap_or(EvidenceState::Works);
    }
    let Some(streak) = &node.now.failure else { return unanswered(input, node.alias) };

    let old_nodes = || all.iter().filter(|it| !it.upgraded);
    let is_required =
        old_nodes().any(|it| it.now.serves()) || node.before.is_some_and(|it| it.successes > 0);
    // An old node without a result may still answer, and then this failure counts.
    if !is_required && !old_nodes().any(|it| it.now.is_empty()) {
        return EvidenceState::NotChecked(SkipReason::FailedBefore);
    }

    let evidence = failed_queries_evidence(input, node, streak);
    // A plan queries each node only once, so a single failure counts there.
    let is_confirmed = input.rollout.is_none() || node.now.failing().is_some();
    if !is_required || !is_confirmed {
        let why = probing_reason(input, Gate::Serves, node.alias.as_str(), evidence);
        return if holds_back(input, node.now) {
            EvidenceState::Pending(why)
        } else {
            EvidenceState::Suspect(why)
        };
    }

    // If all nodes fail, the cause may be elsewhere: an election, or the observer's own network.
    let halts = all.iter().any(|it| it.now.serves()) && has_lasted(input, streak);
    let remedy = failed_queries_remedy(input, node.alias);
    let why = Reason::new(Code::NotServing, node.alias.as_str(), evidence, remedy);
    EvidenceState::Fails(why, if halts { Reaction::Halt } else { Reaction::Wait })
}

fn failed_queries_evidence(
    input: &GateInput<'_>,
    node: &ProbedNode<'_>,
    streak: &FailureStreak,
) -> String {
    if input.rollout.is_some_and(|rollout| rollout.failed_before(node.alias)) {
        format!(
            "queries through this {} fail, as they did before the rollout: {}",
            node.role, streak.error
        )
    } else if input.kind.is_upgrade() {
        format!("queries through this upgraded {} fail: {}", node.role, streak.error)
    } else {
        format!("queries through this restarted {} fail: {}", node.role, streak.error)
    }
}

fn failed_queries_remedy(input: &GateInput<'_>, node: &NodeAlias) -> String {
    if input.rollout.is_some_and(|rollout| rollout.failed_before(node)) {
        format!(
            "see its log. If this rollout was to mend it, it has not: abort. If the fault is this \
             node's alone: {}",
            input.override_commands(Gate::Serves)
        )
    } else {
        failure_remedy(input, Gate::Serves)
    }
}
