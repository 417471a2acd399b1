//! Upgrades that may prove that two versions work side by side: [`crate::gates::software::proofs`]
//! says what they need.

use std::collections::BTreeMap;

use grayfin_types::{
    ClusterId, HostId, RolloutId,
    host::Processes,
    plan::Plan,
    proofs::{EvidenceKind, FeaturesInUse},
    rollout::RolloutState,
    rule::rule_enforced,
    text::format_duration,
};

use crate::{
    apply::Applier,
    gates::software::proofs,
    state::{
        PROVEN_MAX, ProofCandidate, ProofRecord, ProofStage, VersionPair,
        commands::Response,
        proofs::{ProofFact, ProofObservation},
    },
};

impl Applier<'_> {
    /// Handles the start of a rollout. If it relies on a proof, the consent to that is recorded. If
    /// it relies on a waiver, it begins a candidate: an upgrade that becomes a proof if it goes
    /// well.
    pub(crate) fn begin_candidate(&mut self, plan: &Plan, rollout: &RolloutId) {
        let clusters = self.state.clusters();
        let proofs = &mut self.state.proofs;
        let kind = plan.compatibility.evidence.as_ref().map(|evidence| evidence.kind);
        if kind == Some(EvidenceKind::Site) {
            // The check lets such a rollout start only with an operator's consent.
            for from in plan.hosts.iter().filter_map(|host| host.from.as_ref()) {
                let pair = VersionPair::new(from, &plan.target);
                let is_proven = proofs.proven.iter().any(|it| it.pair == pair);
                if is_proven && !proofs.agreed.contains(&pair) {
                    proofs.agreed.push(pair);
                }
            }
        }

        let removed_clusters: Vec<ClusterId> =
            proofs.candidates.keys().filter(|it| !clusters.contains(it)).cloned().collect();
        for cluster in &removed_clusters {
            proofs.candidates.remove(cluster);
        }

        if kind == Some(EvidenceKind::Operator) && !plan.is_repair() {
            proofs.candidates.insert(plan.cluster.clone(), proofs::begin_candidate(plan, rollout));
        } else if proofs.candidates.get(&plan.cluster).is_some_and(ProofCandidate::is_open) {
            self.void_candidate(&plan.cluster, "its next upgrade began");
        }
    }

    /// Records that a candidate proves nothing, and how much of its day of observation had passed.
    pub(crate) fn void_candidate(&mut self, cluster: &ClusterId, why: &str) {
        let Some(candidate) = self.state.proofs.candidates.get_mut(cluster) else { return };
        let why = match candidate.stage {
            ProofStage::Watched => {
                format!("{why} {} after the upgrade", format_duration(candidate.watched_ms))
            }
            ProofStage::Upgrading | ProofStage::Void { .. } => why.to_owned(),
        };
        candidate.stage = ProofStage::Void { why };
        candidate.processes.clear();
    }

    /// Handles a rollout's state change, which may end its candidate or begin its day of
    /// observation.
    pub(crate) fn advance_candidate(&mut self, id: &RolloutId, new_state: RolloutState) {
        let Some(cluster) = self.state.proofs.cluster_of(id).cloned() else { return };
        match new_state {
            RolloutState::Staging
            | RolloutState::Running
            | RolloutState::Paused
            | RolloutState::Verifying => {}
            RolloutState::Halted => self.void_candidate(&cluster, "its rollout halted"),
            RolloutState::Aborting
            | RolloutState::Aborted
            | RolloutState::Incomplete
            | RolloutState::Failed => {
                self.void_candidate(&cluster, "its rollout did not upgrade every host");
            }
            RolloutState::Succeeded => {
                let candidate = self.state.proofs.candidates.get(&cluster);
                let shortfall = candidate
                    .zip(self.state.rollouts.get(id))
                    .and_then(|(candidate, rollout)| proofs::proof_shortfall(candidate, rollout));
                if let Some(why) = shortfall
                    && rule_enforced("proof-lacks-nothing")
                {
                    self.void_candidate(&cluster, &why);
                } else if let Some(candidate) = self.state.proofs.candidates.get_mut(&cluster) {
                    candidate.stage = ProofStage::Watched;
                }
            }
        }
    }

    /// Updates a candidate with an observation. The candidate becomes a proof if its processes are
    /// still the same after the whole observation period.
    pub(crate) fn record_candidate_observation(
        &mut self,
        observation: &ProofObservation,
    ) -> Response {
        let Some(cluster) = self.state.proofs.cluster_of(&observation.rollout).cloned() else {
            return Response::ignored("this rollout proves nothing any more");
        };
        let Some(candidate) = self.state.proofs.candidates.get_mut(&cluster) else {
            return Response::ignored("there is no such trial");
        };

        let is_watched = candidate.stage == ProofStage::Watched;
        match &observation.fact {
            ProofFact::SideBySide { ms, uses } if !is_watched => {
                candidate.side_by_side_ms = candidate.side_by_side_ms.saturating_add(*ms);
                if let Some(uses) = uses {
                    candidate.uses = Some(intersect_features(candidate.uses.take(), uses));
                }
            }
            ProofFact::Run { processes } => record_processes(candidate, processes),
            ProofFact::Watched { ms } if is_watched => {
                let watched_ms = candidate.watched_ms.saturating_add(*ms);
                candidate.watched_ms = watched_ms.min(proofs::WATCHED_MS);
            }
            ProofFact::Same if is_watched && candidate.watched_ms >= proofs::WATCHED_MS => {
                self.record_proof(&cluster);
            }
            ProofFact::Void { why } => self.void_candidate(&cluster, why),
            ProofFact::SideBySide { .. } | ProofFact::Watched { .. } | ProofFact::Same => {
                return Response::ignored("the trial is not there now");
            }
        }
        Response::Done
    }

    /// Turns the cluster's candidate into a proof. Drops the oldest proofs beyond the limit, and
    /// the consents that no proof supports any more.
    fn record_proof(&mut self, cluster: &ClusterId) {
        let proofs = &mut self.state.proofs;
        let at_ms = self.at_ms;
        let Some(candidate) = proofs.candidates.get(cluster).cloned() else { return };
        let FeaturesInUse { engines, features, .. } = candidate.uses.unwrap_or_default();
        let pair = candidate.pair;
        let cluster = cluster.clone();
        proofs.candidates.remove(&cluster);
        proofs.proven.retain(|it| it.pair != pair || it.cluster != cluster);
        proofs.proven.push(ProofRecord { pair, cluster, engines, features, at_ms });

        let surplus = proofs.proven.len().saturating_sub(PROVEN_MAX);
        proofs.proven.drain(..surplus);
        let proven = &proofs.proven;
        proofs.agreed.retain(|pair| proven.iter().any(|it| it.pair == *pair));
    }
}

/// Records the processes that run after the upgrade. If some are reported again, their machine was
/// rebooted, and the day of observation restarts.
fn record_processes(candidate: &mut ProofCandidate, processes: &BTreeMap<HostId, Processes>) {
    candidate.watched_ms = 0;
    candidate.processes.extend(processes.clone());
}

/// Returns the features that were in use at every probe.
fn intersect_features(previous: Option<FeaturesInUse>, current: &FeaturesInUse) -> FeaturesInUse {
    let Some(previous) = previous else { return current.clone() };
    FeaturesInUse {
        engines: previous.engines.intersection(&current.engines).cloned().collect(),
        features: previous.features.intersection(&current.features).cloned().collect(),
        stand_in: previous.stand_in || current.stand_in,
    }
}
