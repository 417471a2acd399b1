//! The table of upgraded nodes: before beside now.

use std::collections::BTreeMap;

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
        evidence::subscriptions,
        new_version::{
            latency::{Speed, current_speeds, judge},
            serving::{Skipped, not_judged},
        },
        snapshot,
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
    let shown_probes = match (probes, &rollout.probes_after) {
        (Some(Ok(current)), _) => current,
        (Some(Err(Skipped::Never(why))), _) => return unjudged(why.describe()),
        (_, Some(recorded)) => recorded.clone(),
        (_, None) if rollout.state.is_final() => return unjudged("no node was probed"),
        (_, None) => ProbeSnapshot::default(),
    };

    // An ended rollout shows its recorded figures, whatever the node's state is now.
    let live_health = health.filter(|_| live.is_some());
    let speeds = match input.as_ref().filter(|_| is_current) {
        Some(input) => current_speeds(input, &shown_probes),
        None => judge(&rollout.probes_before, &shown_probes, rollout.plan.policy.slow_factor),
    };
    let mut rows = node_rows(rollout, &nodes, &shown_probes, &speeds, live_health, is_current);
    let omitted = rows.len().saturating_sub(ROWS_MAX);
    rows.truncate(ROWS_MAX);
    rows.extend(control_row(rollout, &shown_probes));

    let mut notes = table_notes(rollout, omitted, is_current);
    let hosts = rollout.upgraded_hosts().map(|run| &run.host);
    notes.extend(input.and_then(|input| subscriptions::unjudged_note(&input, hosts)));
    Some(Comparison { rows, notes })
}

/// The rows of the `upgraded` nodes and of failing old ones: failed first, fine last.
fn node_rows(
    rollout: &Rollout,
    upgraded: &[&NodeAlias],
    probes: &ProbeSnapshot,
    speeds: &BTreeMap<&NodeAlias, Speed>,
    health: Option<&Health<'_>>,
    is_current: bool,
) -> Vec<ComparisonRow> {
    let mut rows = Vec::new();
    for &alias in upgraded {
        let node_state = health.map_or(NodeState::Up, |it| it.facts.state_of(alias));
        let speed = speeds.get(alias).copied();
        let is_fine = speed == Some(Speed::Fine);
        rows.push((is_fine, upgraded_row(rollout, alias, node_state, probes, speed, is_current)));
    }
    rows.extend(failing_old_rows(rollout, probes).map(|row| (false, row)));
    rows.sort_by_key(|(is_fine, row)| (!row.failed, *is_fine));
    rows.into_iter().map(|(_, row)| row).collect()
}

/// Compares an upgraded node's probes with those from before the rollout.
fn upgraded_row(
    rollout: &Rollout,
    alias: &NodeAlias,
    node_state: NodeState,
    probes: &ProbeSnapshot,
    speed: Option<Speed>,
    is_current: bool,
) -> ComparisonRow {
    let results =
        probes.upgraded.get(alias).filter(|it| !it.is_empty() && node_state == NodeState::Up);
    let (failed, result) = if rollout.exits.contains_key(alias) {
        (true, "has exited".to_owned())
    } else if node_state.is_down() {
        (true, "does not answer".to_owned())
    } else if node_state == NodeState::Unseen {
        (false, "not known".to_owned())
    } else {
        describe_probes(alias, probes, results, speed, is_current)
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
}

/// Says what the table lacks: current figures, or `omitted` rows.
fn table_notes(rollout: &Rollout, omitted: usize, is_current: bool) -> Vec<String> {
    let mut notes = Vec::new();
    if !is_current && rollout.probes_after.is_some() {
        notes.push("these figures are from the last check, and not current".to_owned());
    }
    if omitted > 0 {
        notes.push(format!("not listed: {}", pluralize(omitted, "node")));
    }
    notes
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
    if probes.refuses_writes(alias) {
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
        Speed::Fine => (false, "passed at its last check".to_owned()),
    }
}

/// Builds a row for each node on the old version that answered queries before, and now fails
/// queries or writes.
fn failing_old_rows(
    rollout: &Rollout,
    current: &ProbeSnapshot,
) -> impl Iterator<Item = ComparisonRow> {
    current.old.iter().filter_map(|(alias, probes)| {
        // In a rollback, these nodes run the newer version.
        let result = match (probes.failing().is_some(), rollout.plan.kind().is_rollback()) {
            (true, true) => "fails queries",
            (true, false) => "old node, fails queries",
            (false, _) if !current.refuses_writes(alias) => return None,
            (false, true) => "refuses writes",
            (false, false) => "old node, refuses writes",
        };
        Some(ComparisonRow {
            node: alias.to_string(),
            before: Some(latency_of(rollout.probes_before.get(alias)?)?),
            now: latency_of(probes),
            memory_before: rollout.probes_before.get(alias)?.memory,
            memory_now: probes.memory,
            result: result.to_owned(),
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
        let query_us = median(latencies.iter().map(|it| it.query_us))?;
        let write_us = median(latencies.iter().map(|it| it.write_us).filter(|us| *us > 0));
        Some(Latency { ping_us, query_us, write_us: write_us.unwrap_or(0) })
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
