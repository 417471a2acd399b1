//! The table of upgraded nodes: before beside now.

use grayfin_types::{
    NodeAlias,
    ids::NodeRole,
    plan::CanarySpec,
    serving::{Latency, ProbeResults, ProbeSnapshot, median},
    status_view::{Comparison, ComparisonRow},
    text::pluralize,
};

use crate::{
    gates::{
        GateInput, GatePhase,
        new_version::{
            latency::{Speed, judge},
            serving::{Unjudged, not_judged},
        },
        snapshot,
        workload::subscriptions,
    },
    health::{Health, NodeState},
    state::{Rollout, State},
    view::View,
};

/// How many upgraded nodes are listed; the rest are counted.
const ROWS_MAX: usize = 4;

/// Builds the table from the leader's current probes, or else from the last recorded ones.
pub(super) fn build(
    state: &State,
    rollout: &Rollout,
    live: Option<(&View, u64)>,
    health: Option<&Health<'_>>,
) -> Option<Comparison> {
    let nodes = rollout
        .upgraded_nodes()
        .filter(|it| matches!(it.role, NodeRole::DataNode | NodeRole::ComputeNode));
    let nodes: Vec<&NodeAlias> = nodes.map(|spec| &spec.alias).collect();
    if nodes.is_empty() || rollout.plan.kind().is_turn() {
        return None;
    }

    let live = live.filter(|_| !rollout.state.is_final());
    let input = live.map(|(view, now_ms)| {
        GateInput::for_rollout(state, view, rollout, GatePhase::Grant, None, now_ms)
    });
    let unjudged = |why| {
        Some(Comparison {
            rows: Vec::new(),
            notes: vec![format!("queries, writes and latency are {}", not_judged(why))],
        })
    };

    let probes = input.as_ref().map(snapshot);
    let is_current = matches!(probes, Some(Ok(_)));
    if rollout.plan.canary == CanarySpec::Off {
        return unjudged("the canary is off");
    }
    let current = match (probes, &rollout.probes_after) {
        (Some(Ok(current)), _) => current,
        (Some(Err(Unjudged::Never(why))), _) => return unjudged(why),
        (_, Some(recorded)) => recorded.clone(),
        (_, None) if rollout.state.is_final() => return unjudged("no node was probed"),
        (_, None) => ProbeSnapshot::default(),
    };

    let speeds = judge(&rollout.probes_before, &current, rollout.plan.policy.slow_factor);
    let build_row = |alias: &NodeAlias| {
        // An ended rollout shows its recorded figures, whatever the node's state is now.
        let node_state =
            health.filter(|_| live.is_some()).map_or(NodeState::Up, |it| it.facts.state_of(alias));
        let results =
            current.upgraded.get(alias).filter(|it| !it.is_empty() && node_state == NodeState::Up);
        let (failed, result) = if rollout.exits.contains_key(alias) {
            (true, "has exited".to_owned())
        } else if node_state.is_down() {
            (true, "does not answer".to_owned())
        } else if node_state == NodeState::Unseen {
            (false, "not known".to_owned())
        } else {
            describe_probes(alias, &current, results, speeds.get(alias).copied(), is_current)
        };

        let before = rollout.probes_before.get(alias).and_then(latency_of);
        ComparisonRow {
            node: alias.to_string(),
            before,
            now: results.and_then(latency_of),
            memory_before: rollout.probes_before.get(alias).and_then(|it| it.memory),
            memory_now: results.and_then(|it| it.memory),
            result,
            failed,
        }
    };

    let mut rows: Vec<(bool, ComparisonRow)> = nodes
        .into_iter()
        .map(|alias| (speeds.get(alias) == Some(&Speed::Fine), build_row(alias)))
        .collect();
    rows.extend(failing_old_rows(rollout, &current).map(|row| (false, row)));
    rows.sort_by_key(|(is_fine, row)| (!row.failed, *is_fine));
    let omitted = rows.len().saturating_sub(ROWS_MAX);
    let rows =
        rows.into_iter().take(ROWS_MAX).map(|(_, row)| row).chain(control_row(rollout, &current));

    let omitted_note = (omitted > 0).then(|| format!("not listed: {}", pluralize(omitted, "node")));
    let is_unprobed = current.refusing_writes.is_none()
        && !current.upgraded.is_empty()
        && rollout.canary.writers.iter().all(|it| it.status.nodes.is_none());
    let writes_note = is_unprobed
        .then(|| format!("writes are {}", not_judged("the host agent of the canary is too old")));
    let hosts = rollout.upgraded_hosts().map(|run| &run.host);
    let subscriptions_note = input.and_then(|input| subscriptions::unjudged_note(&input, hosts));
    let age_note = (!is_current && rollout.probes_after.is_some())
        .then(|| "these figures are from the last check, and not current".to_owned());

    Some(Comparison {
        rows: rows.collect(),
        notes: age_note
            .into_iter()
            .chain(omitted_note)
            .chain(writes_note)
            .chain(subscriptions_note)
            .collect(),
    })
}

fn latency_of(results: &ProbeResults) -> Option<Latency> {
    results.serves().then_some(results.latency)
}

/// Returns whether a node's probes count as failed, and the text for its row. `is_current` is false
/// if the probes were recorded earlier.
fn describe_probes(
    alias: &NodeAlias,
    probes: &ProbeSnapshot,
    results: Option<&ProbeResults>,
    speed: Option<Speed>,
    is_current: bool,
) -> (bool, String) {
    if let Some(results) = results
        && !results.serves()
    {
        return (results.failing().is_some(), "fails queries".to_owned());
    }
    if probes.refusing_writes.as_ref().is_some_and(|it| it.contains(alias)) {
        return (true, "refuses writes".to_owned());
    }
    if probes.failing_subscriptions.contains(alias) {
        return (true, "a subscription fails".to_owned());
    }

    let (Some(_), Some(speed)) = (results, speed) else {
        return (false, "not probed yet".to_owned());
    };
    match speed {
        Speed::Slow { .. } => (true, "much slower".to_owned()),
        Speed::Suspect => (false, "slow so far".to_owned()),
        Speed::NotJudged(why) => (false, format!("answers; latency is {}", not_judged(why))),
        Speed::Fine if is_current => (false, "passes".to_owned()),
        Speed::Fine => (false, "passed earlier".to_owned()),
    }
}

/// Builds a row for each node on the old version that answered queries before, and fails them now.
fn failing_old_rows(
    rollout: &Rollout,
    current: &ProbeSnapshot,
) -> impl Iterator<Item = ComparisonRow> {
    let failing = current.old.iter().filter(|(_, probes)| probes.failing().is_some());
    failing.filter_map(|(alias, probes)| {
        Some(ComparisonRow {
            node: alias.to_string(),
            before: Some(latency_of(rollout.probes_before.get(alias)?)?),
            now: None,
            memory_before: rollout.probes_before.get(alias)?.memory,
            memory_now: probes.memory,
            result: "old node, fails queries".to_owned(),
            failed: true,
        })
    })
}

/// The median of the old nodes.
fn control_row(rollout: &Rollout, current: &ProbeSnapshot) -> Option<ComparisonRow> {
    let latency_pair =
        |(alias, results)| latency_of(rollout.probes_before.get(alias)?).zip(latency_of(results));
    let (before, now): (Vec<Latency>, Vec<Latency>) =
        current.old.iter().filter_map(latency_pair).unzip();
    let median_latency = |latencies: &[Latency]| {
        let ping_us = median(latencies.iter().map(|it| it.ping_us))?;
        Some(Latency { ping_us, query_us: median(latencies.iter().map(|it| it.query_us))? })
    };
    let before = median_latency(&before);
    let now = Some(median_latency(&now)?);
    Some(ComparisonRow {
        node: if rollout.plan.kind().is_rollback() { "other nodes" } else { "old nodes" }
            .to_owned(),
        before,
        now,
        memory_before: None,
        memory_now: None,
        result: String::new(),
        failed: false,
    })
}
