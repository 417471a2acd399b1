//! The check that upgraded nodes are not much slower than before (S7).
//!
//! Each node is compared with itself before its upgrade. The old nodes are the control: a slowdown
//! that they share is load, or the network. Ping and query are judged separately, because an old
//! node's query may read a replica on the slow node, and its ping does not.

use std::collections::BTreeMap;

use grayfin_types::{
    Code, NodeAlias,
    reason::Reason,
    serving::{Latency, ProbeResults, ProbeSnapshot, WINDOW, median},
    text::format_latency,
};

use crate::gates::{
    Gate, GateInput, GateResult, GateVerdict,
    new_version::serving::{BASELINE_PROBES, not_judged, probing_reason},
    remedies::override_verdict,
    snapshot,
};

/// Shorter times count as this one: among them, noise makes large ratios.
const FLOOR_US: u64 = 10_000;

const NO_CONTROL: &str = "no old node to compare with";

/// No slowdown, in percent.
const UNCHANGED: u64 = 100;

/// The verdict on one upgraded node's latency.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Speed {
    Fine,
    /// Its median is slow, but too few probes were to tell that from a cold start or a burst of
    /// load.
    Suspect,
    Slow {
        before_us: u64,
        now_us: u64,
    },
    NotJudged(&'static str),
}

/// The slowdown in percent; [`UNCHANGED`] at least.
fn slowdown(before_us: u64, now_us: u64) -> u64 {
    let percent = now_us.saturating_mul(UNCHANGED).checked_div(before_us.max(FLOOR_US));
    percent.unwrap_or(UNCHANGED).max(UNCHANGED)
}

/// Judges every upgraded node of a snapshot against the probes from before.
pub fn judge<'a>(
    before: &BTreeMap<NodeAlias, ProbeResults>,
    snapshot: &'a ProbeSnapshot,
    factor: u32,
) -> BTreeMap<&'a NodeAlias, Speed> {
    let controls = [
        MetricControl::measure(|latency| latency.query_us, before, snapshot),
        MetricControl::measure(|latency| latency.ping_us, before, snapshot),
    ];
    let awaits_old_node = snapshot
        .old
        .iter()
        .any(|(alias, results)| results.is_empty() && usable_baseline(before, alias).is_some());

    let mut speeds = BTreeMap::new();
    for (alias, results) in &snapshot.upgraded {
        let speed = match usable_baseline(before, alias) {
            Some(baseline) if results.successes > 0 => {
                judge_node(baseline.latency, results, &controls, factor, awaits_old_node)
            }
            Some(_) | None => Speed::NotJudged("too few samples"),
        };
        speeds.insert(alias, speed);
    }
    speeds
}

/// A node's probes from before the rollout, if enough of them succeeded.
fn usable_baseline<'a>(
    before: &'a BTreeMap<NodeAlias, ProbeResults>,
    alias: &NodeAlias,
) -> Option<&'a ProbeResults> {
    before.get(alias).filter(|results| results.successes >= BASELINE_PROBES)
}

/// One measure of latency, with the old nodes as its control group.
struct MetricControl {
    metric: fn(Latency) -> u64,
    /// Their median slowdown, which shows load that all nodes share. `None` without samples.
    old_slowdown: Option<u64>,
}

impl MetricControl {
    /// Compares the old nodes with the lower quartile of their short baseline, because a cold start
    /// or a spike there would hide the shared load.
    fn measure(
        metric: fn(Latency) -> u64,
        before: &BTreeMap<NodeAlias, ProbeResults>,
        snapshot: &ProbeSnapshot,
    ) -> Self {
        let answering = snapshot.old.iter().filter(|(_, results)| results.successes > 0);
        let slowdowns = answering.filter_map(|(alias, results)| {
            let baseline = usable_baseline(before, alias)?;
            Some(slowdown(metric(baseline.lower_quartile), metric(results.latency)))
        });
        Self { metric, old_slowdown: median(slowdowns) }
    }

    /// Whether a node has slowed down over `factor` times as much as the old nodes.
    fn is_exceeded(&self, baseline: Latency, current: Latency, factor: u32) -> bool {
        let metric = self.metric;
        let limit = self.old_slowdown.unwrap_or(UNCHANGED).saturating_mul(factor.into());
        slowdown(metric(baseline), metric(current)) > limit
    }
}

/// Judges one upgraded node. `awaits_old_node` says that an old node's first samples are due.
fn judge_node(
    baseline: Latency,
    results: &ProbeResults,
    controls: &[MetricControl],
    factor: u32,
    awaits_old_node: bool,
) -> Speed {
    let first_exceeded = |current: Latency| {
        controls.iter().find(|control| control.is_exceeded(baseline, current, factor))
    };
    let Some(exceeded) = first_exceeded(results.latency) else { return Speed::Fine };
    // Slow, but no old node is or will be there to compare with.
    if exceeded.old_slowdown.is_none() && !awaits_old_node {
        return Speed::NotJudged(NO_CONTROL);
    }

    // Slow over a full window of samples, also in comparison with the old nodes.
    if results.successes >= WINDOW
        && let Some(control) = first_exceeded(results.lower_quartile)
        && control.old_slowdown.is_some()
    {
        let metric = control.metric;
        return Speed::Slow { before_us: metric(baseline), now_us: metric(results.latency) };
    }
    Speed::Suspect
}

/// Whether a node of the input's hosts is slower than before, and no old node shows whether the
/// load is the cause.
pub(in crate::gates) fn may_be_slow(input: &GateInput<'_>) -> bool {
    let (Ok(probes), Some(rollout)) = (snapshot(input), input.rollout) else { return false };
    let speeds = judge(&rollout.probes_before, &probes, input.policy.slow_factor);
    let mut nodes = input.hosts.iter().flat_map(|host| input.nodes_of(host).unwrap_or_default());
    nodes.any(|node| speeds.get(&node) == Some(&Speed::NotJudged(NO_CONTROL)))
}

pub(in crate::gates) fn latency(input: &GateInput<'_>) -> GateResult {
    let probes = match snapshot(input) {
        Ok(probes) => probes,
        Err(why) => return why.into(),
    };
    let mut verdict = GateVerdict::default();
    let Some(rollout) = input.rollout else { return Ok(verdict) };

    for (alias, speed) in judge(&rollout.probes_before, &probes, input.policy.slow_factor) {
        match speed {
            Speed::Fine => {}
            Speed::NotJudged(why) => verdict.set_note(format!("{alias}: {}", not_judged(why))),
            // A failing node yields no more samples to wait for. The check `serves` reports it.
            Speed::Suspect
                if probes.upgraded.get(alias).is_some_and(|it| it.failing().is_some()) => {}
            Speed::Suspect => {
                let evidence = "its last answers were slow, so it is probed for longer".to_owned();
                verdict.wait(probing_reason(input, Gate::Latency, alias.as_str(), evidence));
            }
            Speed::Slow { before_us, now_us } => verdict.wait(Reason::new(
                Code::NodeSlow,
                alias.as_str(),
                format!(
                    "it answers in {}, and did in {} before its restart; the other nodes have not \
                     slowed down like that",
                    format_latency(now_us),
                    format_latency(before_us)
                ),
                format!(
                    "see its log and the load of its host; it continues when the node is faster. \
                     {}",
                    override_verdict(input, Gate::Latency)
                ),
            )),
        }
    }
    Ok(verdict)
}
