//! Whether two versions are known to work side by side: because the vendor says so, or because
//! another cluster of this site took the same upgrade path.
//!
//! An upgrade for which an operator has to accept the risk is a [`ProofCandidate`]. It proves its
//! pair of versions if
//!
//! - its rollout never halted, and took every host of the cluster from the one version to the
//!   other,
//! - nodes of both versions ran at the same time for at least an hour,
//! - the canary's rows were read back from every storage engine in use, and none was lost,
//! - no node restarted unexpectedly for a day afterwards,
//! - and the cluster is not a simulated one.
//!
//! The proof counts for clusters that use no other engines or features. Time is measured by the
//! leader coordinator's clock, so time without a leader does not count; nor do jumps of the wall
//! clock.

use std::collections::BTreeSet;

use grayfin_types::{
    ClusterId, DdbVersion, HostId,
    assessment::compatibility::{compatibility_between, is_major_change},
    host::HostFacts,
    plan::Plan,
    proofs::{Compatibility, Evidence, EvidenceKind, FeaturesInUse},
    rollout::HostPhase,
    rule::check_rule,
    text::{format_duration, format_time_progress},
};

use crate::{
    gates::{GateInput, host_version, is_target},
    state::{ProofCandidate, ProofRecord, ProofStage, Rollout, State, VersionPair},
    view::View,
};

/// How long both versions must have run at the same time.
pub const SIDE_BY_SIDE_MS: u64 = 60 * 60 * 1_000;

/// How long no node may restart unexpectedly afterwards.
pub const WATCHED_MS: u64 = 24 * 60 * 60 * 1_000;

/// The maximum number of clusters named.
const NAMED_MAX: usize = 3;

/// The evidence that an upgrade path is safe for one cluster.
pub(crate) struct PathEvidence<'a> {
    /// Includes the sufficient evidence, if there is any.
    pub(crate) compatibility: Compatibility,
    /// A cluster that has proven the path, while no operator has agreed yet to rely on that.
    pub(crate) ask: Option<&'a ClusterId>,
    /// Other clusters that took this path, and why that is no proof for this one yet.
    pub(crate) lacking: Vec<(&'a ClusterId, String)>,
}

/// The evidence for the path from a version to the target on the input's cluster.
pub(crate) fn path_evidence<'a>(input: &GateInput<'a>, from: &DdbVersion) -> PathEvidence<'a> {
    let compatibility = compatibility_between(from, input.target);
    let mut path = PathEvidence { compatibility, ask: None, lacking: Vec::new() };
    let has_evidence = path.compatibility.evidence.is_some();
    if has_evidence || is_target(from, input.target) || is_major_change(from, input.target) {
        return path;
    }

    let proofs = &input.state.proofs;
    let pair = VersionPair::new(from, input.target);
    let uses = input
        .cluster_facts()
        .and_then(|facts| input.require_known(&facts.uses, "what the cluster uses of DolphinDB"));
    let is_other = |cluster: &ClusterId| cluster != input.cluster;

    for proof in proofs.proven.iter().rev().filter(|it| it.pair == pair && is_other(&it.cluster)) {
        let unproven = match &uses {
            Ok(uses) => unproven_features(proof, uses),
            Err(why) => {
                let why = format!("it works there, but {}", why.evidence);
                path.lacking.push((&proof.cluster, why));
                continue;
            }
        };

        if unproven.is_empty() {
            let is_agreed = proofs.agreed.contains(&pair);
            if is_agreed || input.proof_accepted {
                let source = proof.cluster.to_string();
                let kind = EvidenceKind::Site;
                path.compatibility.evidence =
                    Some(Evidence { kind, source, first: !is_agreed, operator: None });
            } else {
                path.ask = Some(&proof.cluster);
            }
            path.lacking.clear();
            return path;
        }

        let why =
            format!("it works there, but {} also uses {}", input.cluster, unproven.join(", "));
        path.lacking.push((&proof.cluster, why));
    }

    let trials =
        proofs.candidates.iter().filter(|(cluster, it)| it.pair == pair && is_other(cluster));
    path.lacking
        .extend(trials.map(|(cluster, candidate)| (cluster, describe_candidate(candidate))));
    path.lacking.truncate(NAMED_MAX);
    path
}

/// The versions that the target will run beside: of the input's hosts, and in a repair also of
/// those that it leaves alone.
pub(in crate::gates) fn coexisting_versions<'a>(
    input: &GateInput<'a>,
) -> Vec<(&'a HostFacts, DdbVersion)> {
    let keeps_version = |host: &&HostId| input.kind.is_upgrade() && input.keeps_version(host);
    let others = input.state.hosts_of(input.cluster).map(|it| &it.host).filter(keeps_version);

    let mut coexisting = Vec::new();
    for host in input.hosts.iter().chain(others) {
        let Some(facts) = input.view.facts(host, input.cluster).map(|it| &it.value) else {
            continue;
        };
        let current = host_version(input.state, host, facts).ok();
        let mut versions = facts.running_versions();
        versions.extend(&current);
        versions.retain(|it| !is_target(it, input.target));
        coexisting.extend(versions.into_iter().map(|version| (facts, version.clone())));
    }
    coexisting
}

/// The worst compatibility among those versions.
pub(crate) fn worst_compatibility(input: &GateInput<'_>) -> Compatibility {
    coexisting_versions(input)
        .into_iter()
        .map(|(_, from)| path_evidence(input, &from).compatibility)
        .min_by_key(|it| (it.evidence.is_some(), it.level.is_some(), it.level))
        .unwrap_or_else(|| compatibility_between(input.target, input.target))
}

/// Finds a proof that a fleet rollout over these clusters would rely on, and that no operator has
/// accepted yet. The operator can then be asked at the start, not in the middle of the night.
pub fn find_unaccepted_proof<'a>(
    state: &'a State,
    view: &View,
    clusters: impl Iterator<Item = &'a ClusterId>,
    target: &DdbVersion,
) -> Option<&'a ProofRecord> {
    let is_unaccepted = |proof: &&ProofRecord| {
        is_target(&proof.pair.to, target) && !state.proofs.agreed.contains(&proof.pair)
    };
    let unaccepted: Vec<&ProofRecord> = state.proofs.proven.iter().filter(is_unaccepted).collect();
    if unaccepted.is_empty() {
        return None;
    }

    for cluster in clusters {
        for host in state.hosts_of(cluster).map(|it| &it.host) {
            let Some(facts) = view.facts(host, cluster) else { continue };
            let Ok(from) = host_version(state, host, &facts.value) else { continue };
            let proof = unaccepted
                .iter()
                .copied()
                .find(|it| it.pair.from == from && &it.cluster != cluster);
            if proof.is_some() {
                return proof;
            }
        }
    }
    None
}

/// The engines and features that a cluster uses and that the proving cluster did not.
fn unproven_features(proof: &ProofRecord, uses: &FeaturesInUse) -> Vec<String> {
    let engines = uses.engines.difference(&proof.engines);
    let features = uses.features.difference(&proof.features);
    let unproven: Vec<String> = engines.chain(features).cloned().collect();
    if check_rule("proof-covers-all-in-use", unproven.is_empty()) { Vec::new() } else { unproven }
}

/// Describes another cluster's progress towards a proof.
fn describe_candidate(candidate: &ProofCandidate) -> String {
    match &candidate.stage {
        ProofStage::Upgrading => format!(
            "it is being upgraded; both versions have run side by side for {}",
            format_time_progress(candidate.side_by_side_ms, SIDE_BY_SIDE_MS)
        ),
        ProofStage::Watched if candidate.watched_ms >= WATCHED_MS => {
            "it is upgraded, but not all its nodes were seen again after a day".to_owned()
        }
        ProofStage::Watched => format!(
            "it is upgraded, and no node has restarted unexpectedly for {}",
            format_time_progress(candidate.watched_ms, WATCHED_MS)
        ),
        ProofStage::Void { why } => format!("it is no proof: {why}"),
    }
}

/// Creates a rollout's candidate. It is void unless all hosts start from the same old version.
pub(crate) fn begin_candidate(plan: &Plan, rollout: &grayfin_types::RolloutId) -> ProofCandidate {
    let from_versions: BTreeSet<&DdbVersion> =
        plan.hosts.iter().filter_map(|it| it.from.as_ref()).collect();
    let upgraded_host = plan.hosts.iter().find(|host| host.already_done);
    let void_reason = match (upgraded_host, from_versions.len()) {
        (Some(upgraded), _) => {
            Some(format!("{} ran {} before its rollout", upgraded.host, plan.target))
        }
        (None, 1) => None,
        (None, _) => Some("its hosts ran different versions".to_owned()),
    };

    let pending = plan.hosts.iter().filter(|host| !host.already_done);
    let from = pending.filter_map(|host| host.from.as_ref()).next().unwrap_or(&plan.target);
    ProofCandidate {
        pair: VersionPair::new(from, &plan.target),
        rollout: rollout.clone(),
        stage: void_reason.map_or(ProofStage::Upgrading, |why| ProofStage::Void { why }),
        side_by_side_ms: 0,
        uses: None,
        processes: std::collections::BTreeMap::new(),
        watched_ms: 0,
    }
}

/// Why a successful rollout cannot prove its pair after the day of watching; `None` if it can.
pub(crate) fn proof_shortfall(candidate: &ProofCandidate, rollout: &Rollout) -> Option<String> {
    let Some(uses) = &candidate.uses else {
        return Some("it was not known what it uses of DolphinDB".to_owned());
    };
    if uses.stand_in {
        return Some("its nodes are simulated, for tests".to_owned());
    }

    if let Some(run) = rollout.hosts.iter().find(|run| run.phase() != HostPhase::Done) {
        return Some(format!("{} was left out", run.host));
    }
    if candidate.side_by_side_ms < SIDE_BY_SIDE_MS {
        return Some(format!(
            "both versions ran side by side for {}, not for an hour (`--pause-after first` gives \
             the time)",
            format_duration(candidate.side_by_side_ms)
        ));
    }
    if let Some(unobserved) =
        rollout.hosts.iter().find(|run| !candidate.processes.contains_key(&run.host))
    {
        return Some(format!("the nodes of {} were not seen at its end", unobserved.host));
    }

    let total = rollout.canary.total(None);
    if total.lost > 0 || total.verified == 0 || !rollout.canary.is_round_answered() {
        return Some("the canary has read no rows back, or not all".to_owned());
    }
    let unread = uses.engines.iter().find(|engine| !is_read_back(rollout, engine));
    unread.map(|engine| format!("the canary has not read back all rows of the engine {engine}"))
}

/// Tells whether rows were written to an engine, and all of them were read back.
fn is_read_back(rollout: &Rollout, engine: &str) -> bool {
    let results = rollout.canary.checks.values().filter_map(|check| check.result.as_ref());
    let engine_rows = results.flat_map(|it| &it.engines).filter(|it| it.engine == engine);
    let mut acknowledged = 0_u64;
    let mut all_verified = true;
    for rows in engine_rows {
        acknowledged = acknowledged.saturating_add(rows.acknowledged);
        all_verified &=
            rows.lost == 0 && rows.problem.is_none() && rows.verified >= rows.acknowledged;
    }
    all_verified && acknowledged > 0
}
