//! The results of the read probes.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    Code, HostId, NodeAlias, Remedy, RolloutKind,
    caveats::SkipReason,
    cluster::ClusterNode,
    ids::NodeRole,
    plan::{CanarySpec, PlanRequest},
    reason::Reason,
    serving::{FailureStreak, ProbeResults, ReadFacts},
};

use crate::gates::{
    Findings, Gate, GateInput, GatePhase, GateResult, is_target, remedies::override_verdict,
};

/// So many successful probes make a node's baseline: their median ignores a cold first one.
pub(in crate::gates) const BASELINE_PROBES: usize = 3;

/// A node must fail for the soak time, but within these bounds, before the rollout halts. A
/// fault of 15 s halts none, however short the soak.
const FAILING_MS: (u64, u64) = (20_000, 60_000);

const ENDS_SOON: &str = "it continues automatically within seconds";

/// A data or compute node that is up, with the results of its read probe.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ProbedNode<'a> {
    pub(crate) alias: &'a NodeAlias,
    pub(crate) role: NodeRole,
    pub(crate) upgraded: bool,
    pub(crate) now: &'a ProbeResults,
    /// The same before its upgrade.
    pub(crate) before: Option<&'a ProbeResults>,
}

/// Why nodes cannot be judged by probes.
#[derive(Debug)]
pub(crate) enum Skipped {
    /// No results will come. That blocks nothing.
    Never(SkipReason),
    NotYet(Reason),
}

impl From<Reason> for Skipped {
    fn from(why: Reason) -> Self {
        Self::NotYet(why)
    }
}

impl From<Skipped> for GateResult {
    fn from(unjudged: Skipped) -> Self {
        match unjudged {
            Skipped::Never(why) => Ok(Findings::unjudged(why.describe())),
            Skipped::NotYet(why) => Err(why),
        }
    }
}

pub(crate) fn not_judged(why: &str) -> String {
    format!("not checked: {why}")
}

/// Fails if the canary is off, or may still drop its table.
pub(in crate::gates) fn require_canary(input: &GateInput<'_>) -> Result<(), Skipped> {
    if *input.canary == CanarySpec::Off {
        return Err(Skipped::Never(SkipReason::CanaryOff));
    }
    if input.rollout.is_some_and(|rollout| !input.view.may_query(rollout)) {
        return Err(Skipped::Never(SkipReason::NoCanaryRows));
    }
    Ok(())
}

/// The nodes of the hosts that need no upgrade any more.
fn upgraded_nodes(input: &GateInput<'_>) -> BTreeSet<NodeAlias> {
    if input.kind.is_turn() {
        return BTreeSet::new();
    }
    if let Some(rollout) = input.rollout {
        return rollout.upgraded_nodes().map(|spec| spec.alias.clone()).collect();
    }
    let hosts = input.state.hosts_of(input.cluster).filter(|_| input.kind.is_upgrade());
    let upgraded_hosts =
        hosts.filter(|it| !input.hosts.contains(&it.host) && !input.keeps_version(&it.host));
    upgraded_hosts.flat_map(|it| input.nodes_of(&it.host).unwrap_or_default()).collect()
}

/// The results of the queries that were made for the input's rollout or plan.
fn read_facts<'a>(input: &GateInput<'a>) -> Result<&'a ReadFacts, Skipped> {
    let requester = if input.kind.is_turn() {
        // Another cluster of the machine may be queried for a rollout of its own, or not at all.
        let probe = input.view.read_probe(input.state, input.cluster);
        probe.ok_or(Skipped::Never(SkipReason::NotProbed))?.rollout
    } else {
        require_canary(input)?;
        input.rollout.map(|rollout| rollout.id.clone())
    };

    let reads = input.cluster_facts()?.reads.known().filter(|it| it.rollout == requester);
    let reads = reads.ok_or_else(|| missing_reads(input))?;
    // With rows, the table did exist: the nodes must find it. A plan notes nothing about it.
    if reads.lacks_table && input.rollout.is_some_and(|it| !input.view.has_canary_rows(it)) {
        return Err(Skipped::Never(SkipReason::NoCanaryTable));
    }
    Ok(reads)
}

/// Probes rest once a host begins to stop, so the permit phases do not wait for them. The host has
/// passed the check before.
fn missing_reads(input: &GateInput<'_>) -> Skipped {
    let why = SkipReason::NotProbed;
    let subject = input.cluster.as_str();
    match input.phase {
        GatePhase::Start | GatePhase::FirstPermit | GatePhase::Permit => Skipped::Never(why),
        GatePhase::Grant | GatePhase::After | GatePhase::End if input.kind.is_turn() => {
            Reason::new(Code::NodeProbed, subject, why.describe(), Remedy::automatic(ENDS_SOON))
                .into()
        }
        GatePhase::Grant | GatePhase::After | GatePhase::End => {
            probing_reason(input, Gate::Serves, subject, why.describe().to_owned()).into()
        }
    }
}

/// Returns each probed node with its query results, current and from before its upgrade. An
/// upgraded node that is still seen with another version has no current results.
pub(crate) fn probed_nodes<'a>(input: &GateInput<'a>) -> Result<Vec<ProbedNode<'a>>, Skipped> {
    static NONE: ProbeResults = ProbeResults::NONE;
    let reads = read_facts(input)?;
    let upgraded = upgraded_nodes(input);
    let to_probed_node = |node: &'a ClusterNode| {
        let alias = &node.spec.alias;
        let role = node.spec.role;
        let results = reads.nodes.get(alias)?;
        let upgraded = upgraded.contains(alias);
        let is_outdated = upgraded
            && !input.kind.is_restart()
            && node.version.known().is_some_and(|it| !is_target(it, input.target));
        let before = input.rollout.and_then(|rollout| rollout.probes_before.get(alias));
        Some(ProbedNode {
            alias,
            role,
            upgraded,
            now: if is_outdated { &NONE } else { results },
            before,
        })
    };
    Ok(input.nodes()?.iter().filter_map(to_probed_node).collect())
}

/// Whether a failure below the threshold holds the rollout back. It does not restart the soak of a
/// node that has answered, nor turn back a host that is locked.
pub(in crate::gates) fn holds_back(input: &GateInput<'_>, results: &ProbeResults) -> bool {
    input.phase == GatePhase::Grant || input.phase == GatePhase::After && results.successes == 0
}

/// Whether a node has failed for long enough to halt the rollout, and still does. A resume gives it
/// that time again.
pub(in crate::gates) fn has_lasted(input: &GateInput<'_>, streak: &FailureStreak) -> bool {
    let Some(rollout) = input.rollout else { return true };
    let since_ms = input.view.stages.get(&rollout.id).map_or(input.now_ms, |stage| stage.at_ms);
    // Without a leader every node fails, and none is to blame.
    let cluster_view = input.view.clusters.get(input.cluster);
    let election_end_ms = cluster_view.and_then(|it| it.leaderless_ms.max(it.leader_ready_ms()));
    let since_ms = since_ms.max(election_end_ms.unwrap_or(0));
    let lasted_ms = streak.lasted_ms.min(input.now_ms.saturating_sub(since_ms));
    !streak.has_paused && lasted_ms >= input.policy.soak_ms.clamp(FAILING_MS.0, FAILING_MS.1)
}

pub(in crate::gates) fn failure_remedy(input: &GateInput<'_>, gate: Gate) -> String {
    match input.kind {
        RolloutKind::Restart | RolloutKind::Isolation => format!(
            "see its log. If a changed setting is at fault, undo it, abort, and restart that host \
             again. To continue in spite of it: {}",
            input.override_commands(gate)
        ),
        RolloutKind::Rollback => {
            let commands = override_verdict(input, gate);
            format!(
                "see its log. If the older version is at fault, abort, and upgrade to a version \
                 with the fix. {commands}"
            )
        }
        RolloutKind::Upgrade | RolloutKind::Turn => format!(
            "see its log. If the new version is at fault, upgrade to one with the fix. {}",
            override_verdict(input, gate)
        ),
    }
}

pub(in crate::gates) fn probing_reason(
    input: &GateInput<'_>,
    gate: Gate,
    subject: &str,
    evidence: String,
) -> Reason {
    // If the check is overridden already, the override covers only other nodes, and repeating it
    // would not help. Suggest turning the canary off instead.
    let commands = if input.is_overridden(gate) {
        input.start_commands(&PlanRequest { canary: CanarySpec::Off, ..input.repeat_request() })
    } else {
        input.override_commands(gate)
    };
    let remedy = format!("it continues when the probes pass; only if this stays: {commands}");
    Reason::new(Code::NodeProbed, subject, evidence, remedy)
}

/// The nodes that fail queries while another node answers.
pub(crate) fn failing_nodes<'a>(input: &GateInput<'a>) -> impl Iterator<Item = ProbedNode<'a>> {
    let nodes = probed_nodes(input).unwrap_or_default();
    // A plan has one probe of each node.
    let is_failing = |results: &ProbeResults| {
        if input.rollout.is_some() {
            results.failing().is_some()
        } else {
            results.failure.is_some()
        }
    };
    let any_serves = nodes.iter().any(|node| node.now.serves());
    nodes.into_iter().filter(move |node| any_serves && is_failing(node.now))
}

/// Those of them that are still to be upgraded. Their hosts go first: that stops no node that
/// serves, and the new version may have the fix.
pub(crate) fn failing_old_nodes(input: &GateInput<'_>) -> BTreeSet<NodeAlias> {
    failing_nodes(input).filter(|node| !node.upgraded).map(|node| node.alias.clone()).collect()
}

pub(crate) fn failing_before_note(input: &GateInput<'_>) -> Option<String> {
    let nodes = failing_old_nodes(input);
    let judged = nodes.iter().filter(|node| !input.is_overridden_for(Gate::Serves, node));
    let names: Vec<&str> = judged.map(NodeAlias::as_str).collect();
    (!names.is_empty()).then(|| {
        format!(
            "queries through `{}` fail already. If they still fail afterwards, the rollout halts, \
             unless it has `--override serves=REASON`",
            names.join(", ")
        )
    })
}

/// Whether a host has one of these nodes.
pub(crate) fn has_any(input: &GateInput<'_>, host: &HostId, nodes: &BTreeSet<NodeAlias>) -> bool {
    !nodes.is_empty() && input.nodes_of(host).is_ok_and(|host_nodes| !host_nodes.is_disjoint(nodes))
}

/// The results of old nodes that are to be recorded before the next host, or what is still missing
/// for that. Until the first host they replace earlier ones.
pub(crate) fn baseline_probes(
    input: &GateInput<'_>,
    writes: Option<&BTreeMap<NodeAlias, ProbeResults>>,
) -> Result<BTreeMap<NodeAlias, ProbeResults>, Reason> {
    let nodes = match probed_nodes(input) {
        Ok(nodes) => nodes,
        Err(Skipped::Never(_)) => Vec::new(),
        Err(Skipped::NotYet(why)) => return Err(why),
    };

    let has_begun = input.rollout.is_some_and(|rollout| rollout.has_begun());
    let to_record =
        nodes.iter().filter(|node| !node.upgraded && (!has_begun || node.before.is_none()));

    // A turn judges no latency.
    let samples_needed = if input.kind.is_turn() { 1 } else { BASELINE_PROBES };
    let healthy_probes = probes_before_slowdown(input);
    let unstable = input.unstable_nodes();
    let mut baseline = BTreeMap::new();
    for node in to_record {
        let lacks_samples = node.now.successes < samples_needed;
        // A node that is down or keeps crashing may never give enough samples, and its repair would
        // wait for them forever.
        if lacks_samples && unstable.contains(node.alias) {
            continue;
        }
        let writes = writes.and_then(|it| it.get(node.alias));
        let lacks_writes = writes.is_some_and(|it| it.serves() && it.successes < samples_needed)
            && !unstable.contains(node.alias);
        if (lacks_samples || lacks_writes) && node.now.failing().is_none() {
            return Err(baseline_reason(node.alias));
        }
        let earlier = healthy_probes
            .and_then(|probes| probes.get(node.alias))
            .filter(|earlier| earlier.serves() && node.now.serves());
        let current = || node.now.clone().with_write_times(writes);
        baseline.insert(node.alias.clone(), earlier.map_or_else(current, Clone::clone));
    }
    Ok(baseline)
}

pub(in crate::gates) fn baseline_reason(node: &NodeAlias) -> Reason {
    let evidence = "it is probed before its restart, for comparison";
    Reason::new(Code::NodeProbed, node.as_str(), evidence, Remedy::automatic(ENDS_SOON))
}

/// The baseline of an earlier rollout that made a node slow. It is reused for all nodes, so that
/// the fix is compared with the time before the slowdown.
fn probes_before_slowdown<'a>(
    input: &GateInput<'a>,
) -> Option<&'a BTreeMap<NodeAlias, ProbeResults>> {
    let state = input.state;
    let rollout = state
        .failed_hosts(input.cluster)
        .flat_map(crate::state::FailedHost::entries)
        .filter(|failure| failure.code == Code::NodeSlow)
        .find_map(|failure| state.rollouts.get(&failure.rollout))?;
    Some(&rollout.probes_before)
}
