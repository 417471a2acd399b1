//! The check that upgraded data nodes accept writes (S7).

use std::collections::BTreeMap;

use grayfin_types::{
    Code, NodeAlias, RolloutKind, ids::NodeRole, reason::Reason, serving::ProbeResults,
};

use crate::{
    gates::{
        Gate, GateInput, GatePhase, GateResult, GateVerdict,
        new_version::serving::{
            Unjudged, failure_remedy, has_lasted, holds_back, probed_nodes, probing_reason,
            require_canary,
        },
    },
    state::CanaryPhase,
};

/// The canary's latest results for the nodes that it was to write through.
pub(crate) fn write_results<'a>(
    input: &GateInput<'a>,
) -> Result<&'a BTreeMap<NodeAlias, ProbeResults>, Unjudged> {
    static NONE: BTreeMap<NodeAlias, ProbeResults> = BTreeMap::new();
    require_canary(input)?;
    let Some(rollout) = input.rollout.filter(|it| it.canary.phase != CanaryPhase::Ended) else {
        return Err(Unjudged::Never("the canary has ended"));
    };

    let fresh_report = input.view.canaries.get(&rollout.id).filter(|report| {
        report.value.epoch == rollout.canary.epoch
            && input.now_ms.saturating_sub(report.at_ms) <= input.policy.fact_age_max_ms
    });
    let nodes = match fresh_report {
        Some(report) => report.value.status.nodes.as_ref(),
        None => {
            // No results yet. The last writer's status shows whether its host agent reports any.
            rollout.canary.writers.last().and_then(|it| it.status.nodes.as_ref()).map(|_| &NONE)
        }
    };
    nodes.ok_or(Unjudged::Never("the host agent of the canary is too old"))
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

/// The canary has written through every upgraded data node that is up. A failure counts because
/// another node has acknowledged the rows before it.
pub(in crate::gates) fn accepts_writes(input: &GateInput<'_>) -> GateResult {
    let results = match write_results(input) {
        Ok(results) => results,
        Err(why) => return why.into(),
    };

    let gate = Gate::AcceptsWrites;
    let live_nodes = input.live_nodes()?;
    let mut verdict = GateVerdict::default();
    let failing_queries = left_to_serves(input);
    let nodes = input.rollout.iter().flat_map(|rollout| rollout.upgraded_nodes());
    let nodes = nodes.filter(|spec| !failing_queries.contains(&&spec.alias));

    for spec in
        nodes.filter(|spec| spec.role == NodeRole::DataNode && live_nodes.contains(&spec.alias))
    {
        let alias = spec.alias.as_str();
        let results = results.get(&spec.alias).filter(|it| !it.is_empty());
        let Some(results) = results else {
            if input.phase != GatePhase::FirstPermit {
                verdict.wait(probing_reason(
                    input,
                    gate,
                    alias,
                    "it has not accepted a write yet".to_owned(),
                ));
            }
            continue;
        };

        let Some(streak) = &results.failure else { continue };
        let evidence = match input.kind {
            RolloutKind::Restart | RolloutKind::Rollback => {
                format!("writes through this restarted data node fail: {}", streak.error)
            }
            RolloutKind::Upgrade | RolloutKind::Turn => {
                format!("writes through this upgraded data node fail: {}", streak.error)
            }
        };

        if results.failing().is_some() {
            let why =
                Reason::new(Code::WritesRefused, alias, evidence, failure_remedy(input, gate));
            if has_lasted(input, streak) {
                verdict.block(why);
            } else {
                verdict.wait(why);
            }
        } else if holds_back(input, results) {
            verdict.wait(probing_reason(input, gate, alias, evidence));
        }
    }
    Ok(verdict)
}
