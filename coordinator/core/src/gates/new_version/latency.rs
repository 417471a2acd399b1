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
    let baseline =
        |alias: &NodeAlias| before.get(alias).filter(|it| it.successes >= BASELINE_PROBES);
    let metrics: [fn(Latency) -> u64; 2] = [|it| it.query_us, |it| it.ping_us];

    // The old nodes are the control group: their median slowdown shows load that all nodes share.
    // It is measured against the lower quartile of their short baseline, because a cold start or a
    // spike there would hide that load.
    let control = metrics.map(|metric| {
        let old = snapshot.old.iter().filter(|(_, results)| results.successes > 0);
        let old = old.filter_map(|(alias, results)| {
            Some((baseline(alias)?.lower_quartile, results.latency))
        });
        median(old.map(|(before, current)| slowdown(metric(before), metric(current))))
    });
    let is_control_due =
        snapshot.old.iter().any(|(alias, results)| results.is_empty() && baseline(alias).is_some());

    let judge_node = |alias: &NodeAlias, results: &ProbeResults| {
        let Some(before) = baseline(alias).map(|it| it.latency).filter(|_| results.successes > 0)
        else {
            return Speed::NotJudged("too few samples");
        };

        let slow_metric = |current: Latency| {
            metrics.iter().zip(control).find(|(metric, control)| {
                let limit = control.unwrap_or(UNCHANGED).saturating_mul(factor.into());
                slowdown(metric(before), metric(current)) > limit
            })
        };
        let lasting = slow_metric(results.lower_quartile).filter(|_| results.successes >= WINDOW);
        match (slow_metric(results.latency), lasting) {
            (None, _) => Speed::Fine,
            // Slow, but no old node is or will be there to compare with.
            (Some((_, None)), _) if !is_control_due => Speed::NotJudged(NO_CONTROL),
            // Slow over a full window of samples, also in comparison with the old nodes.
            (_, Some((metric, Some(_)))) => {
                Speed::Slow { before_us: metric(before), now_us: metric(results.latency) }
            }
            (Some(_), _) => Speed::Suspect,
        }
    };

    snapshot.upgraded.iter().map(|(alias, results)| (alias, judge_node(alias, results))).collect()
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
