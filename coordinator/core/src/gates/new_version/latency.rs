//! The check that upgraded nodes are not much slower than before (S7).
//!
//! Each node is compared with itself before its upgrade. The old nodes are the control: a slowdown
//! that they share is load, or the network. Ping and query are judged separately, because an old
//! node's query may read a replica on the slow node, and its ping does not. A write always
//! involves other nodes, so it blames a node only if no old node shares its slowdown.

use std::collections::BTreeMap;

use grayfin_types::{
    Code, NodeAlias,
    reason::Reason,
    serving::{Latency, ProbeResults, ProbeSnapshot, WINDOW, median},
    text::format_latency,
};

use crate::{
    gates::Note,
    gates::{
        Findings, Gate, GateInput, GateResult,
        new_version::serving::{BASELINE_PROBES, not_judged, probing_reason},
        remedies::override_verdict,
        snapshot,
    },
};

/// Writes that began in a recovery are among a node's latest for this long after it.
const RECOVERY_ECHO_MS: u64 = 15_000;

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
        metric: Metric,
        before_us: u64,
        now_us: u64,
    },
    NotJudged(&'static str),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Metric {
    Query,
    Ping,
    Write,
}

impl Metric {
    const fn of(self, latency: Latency) -> u64 {
        match self {
            Self::Query => latency.query_us,
            Self::Ping => latency.ping_us,
            Self::Write => latency.write_us,
        }
    }

    const fn samples(self, results: &ProbeResults) -> usize {
        match self {
            Self::Query | Self::Ping => results.successes,
            Self::Write => results.timed_writes,
        }
    }

    /// The slowdown in percent; [`UNCHANGED`] at least.
    fn slowdown(self, before: Latency, now: Latency) -> u64 {
        // Shorter times count as this one: among them, noise makes large ratios.
        let floor_us = if self == Self::Write { 200_000 } else { 10_000 };
        let percent =
            self.of(now).saturating_mul(UNCHANGED).checked_div(self.of(before).max(floor_us));
        percent.unwrap_or(UNCHANGED).max(UNCHANGED)
    }
}

/// Judges every upgraded node of a snapshot against the probes from before.
pub fn judge<'a>(
    before: &BTreeMap<NodeAlias, ProbeResults>,
    snapshot: &'a ProbeSnapshot,
    factor: u32,
) -> BTreeMap<&'a NodeAlias, Speed> {
    let controls = [Metric::Query, Metric::Ping, Metric::Write]
        .map(|metric| MetricControl::measure(metric, before, snapshot));

    let mut speeds = BTreeMap::new();
    for (alias, results) in &snapshot.upgraded {
        let speed = match usable_baseline(before, alias) {
            Some(baseline) if results.successes > 0 => {
                judge_node(baseline, results, &controls, factor)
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
    metric: Metric,
    /// Their slowdown, which shows load that all nodes share. `None` without samples.
    old_slowdown: Option<u64>,
    /// An old node that was timed before has no samples yet.
    awaits_samples: bool,
}

impl MetricControl {
    /// Compares the old nodes with the lower quartile of their short baseline, because a cold start
    /// or a spike there would hide the shared load.
    fn measure(
        metric: Metric,
        before: &BTreeMap<NodeAlias, ProbeResults>,
        snapshot: &ProbeSnapshot,
    ) -> Self {
        let mut slowdowns = Vec::new();
        let mut awaits_samples = false;
        for (alias, results) in &snapshot.old {
            let baseline = usable_baseline(before, alias).filter(|it| metric.samples(it) > 0);
            let Some(baseline) = baseline else { continue };
            if metric.samples(results) > 0 {
                slowdowns.push(metric.slowdown(baseline.lower_quartile, results.latency));
            } else {
                awaits_samples |= results.failure.is_none() && !snapshot.refuses_writes(alias);
            }
        }
        let old_slowdown =
            if metric == Metric::Write { slowdowns.into_iter().max() } else { median(slowdowns) };
        Self { metric, old_slowdown, awaits_samples }
    }

    /// Whether a node has slowed down over `factor` times as much as the old nodes.
    fn is_exceeded(&self, baseline: &ProbeResults, current: Latency, factor: u32) -> bool {
        let limit = self.old_slowdown.unwrap_or(UNCHANGED).saturating_mul(factor.into());
        self.metric.samples(baseline) > 0 && self.metric.slowdown(baseline.latency, current) > limit
    }
}

/// Judges one upgraded node.
fn judge_node(
    baseline: &ProbeResults,
    results: &ProbeResults,
    controls: &[MetricControl],
    factor: u32,
) -> Speed {
    let exceeded =
        || controls.iter().filter(|it| it.is_exceeded(baseline, results.latency, factor));
    // Slow over a full window of samples, also in comparison with the old nodes.
    let is_confirmed = |control: &&MetricControl| {
        control.metric.samples(results) >= WINDOW
            && control.old_slowdown.is_some()
            && control.is_exceeded(baseline, results.lower_quartile, factor)
    };

    let confirmed = exceeded().filter(is_confirmed).map(|it| it.metric);
    if let Some(metric) = confirmed.max_by_key(|it| it.of(results.latency)) {
        let (before_us, now_us) = (metric.of(baseline.latency), metric.of(results.latency));
        Speed::Slow { metric, before_us, now_us }
    } else if exceeded().any(|it| it.old_slowdown.is_some() || it.awaits_samples) {
        Speed::Suspect
    } else if exceeded().next().is_some() {
        // Slow, but no old node is or will be there to compare with.
        Speed::NotJudged(NO_CONTROL)
    } else {
        Speed::Fine
    }
}

/// Judges the upgraded nodes of a rollout now. Slow writes blame no node during a recovery.
pub(crate) fn current_speeds<'a>(
    input: &GateInput<'_>,
    probes: &'a ProbeSnapshot,
) -> BTreeMap<&'a NodeAlias, Speed> {
    let Some(rollout) = input.rollout else { return BTreeMap::new() };
    let mut speeds = judge(&rollout.probes_before, probes, input.policy.slow_factor);
    let recovering_ms = input.view.clusters.get(input.cluster).and_then(|it| it.recovering_ms);
    if recovering_ms.is_some_and(|at_ms| input.now_ms.saturating_sub(at_ms) <= RECOVERY_ECHO_MS) {
        for speed in speeds.values_mut() {
            if matches!(speed, Speed::Slow { metric: Metric::Write, .. }) {
                *speed = Speed::Suspect;
            }
        }
    }
    speeds
}

/// Whether a node of the input's hosts is slower than before, and no old node shows whether the
/// load is the cause.
pub(in crate::gates) fn may_be_slow(input: &GateInput<'_>) -> bool {
    let Ok(probes) = snapshot(input) else { return false };
    let speeds = current_speeds(input, &probes);
    let mut nodes = input.hosts.iter().flat_map(|host| input.nodes_of(host).unwrap_or_default());
    nodes.any(|node| speeds.get(&node) == Some(&Speed::NotJudged(NO_CONTROL)))
}

pub(in crate::gates) fn latency(input: &GateInput<'_>) -> GateResult {
    let probes = match snapshot(input) {
        Ok(probes) => probes,
        Err(why) => return why.into(),
    };
    let mut findings = Findings::default();
    for (alias, speed) in current_speeds(input, &probes) {
        match speed {
            Speed::Fine => {}
            Speed::NotJudged(why) => {
                findings.note = Some(Note::skip(format!("{alias}: {}", not_judged(why))));
            }
            // A failing node yields no more samples to wait for. Another check reports it.
            Speed::Suspect if probes.fails_clients(alias) => {}
            Speed::Suspect => {
                let evidence = "its last answers were slow, so it is probed for longer".to_owned();
                findings.wait(probing_reason(input, Gate::Latency, alias.as_str(), evidence));
            }
            Speed::Slow { metric, before_us, now_us } => findings.wait(Reason::new(
                Code::NodeSlow,
                alias.as_str(),
                describe_slowdown(metric, before_us, now_us),
                format!(
                    "see its log and the load of its host; it continues when the node is faster. \
                     {}",
                    override_verdict(input, Gate::Latency)
                ),
            )),
        }
    }
    Ok(findings)
}

fn describe_slowdown(metric: Metric, before_us: u64, now_us: u64) -> String {
    let (now, before) = (format_latency(now_us), format_latency(before_us));
    if metric == Metric::Write {
        return format!(
            "a write through it takes {now}, and took {before} before its restart; the other nodes \
             have not slowed down like that"
        );
    }
    format!(
        "it answers in {now}, and did in {before} before its restart; the other nodes have not \
         slowed down like that"
    )
}
