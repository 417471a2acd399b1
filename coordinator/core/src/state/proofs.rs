//! What this site has shown about versions that ran side by side in a cluster.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    ClusterId, DdbVersion, HostId, RolloutId, host::Processes, proofs::FeaturesInUse,
};
use serde::{Deserialize, Serialize};

use crate::state::SharedMap;

/// The maximum number of stored proofs; the newest are kept.
pub const PROVEN_MAX: usize = 50;

/// Completed proofs, and candidates in progress.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proofs {
    /// The newest upgrade of each cluster for which an operator had to accept the risk. It may
    /// prove that there is no risk.
    #[serde(rename = "trials", default, skip_serializing_if = "SharedMap::is_empty")]
    pub candidates: SharedMap<ClusterId, ProofCandidate>,
    /// What was proven, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub proven: Vec<ProofRecord>,
    /// Pairs for which an operator agreed to rely on a proof. Nobody is asked again.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub agreed: Vec<VersionPair>,
}

/// The DolphinDB versions before and after an upgrade.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionPair {
    /// The old one.
    pub from: DdbVersion,
    /// The new one.
    pub to: DdbVersion,
}

/// Evidence that a cluster ran a version pair side by side without harm.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProofRecord {
    pub pair: VersionPair,
    pub cluster: ClusterId,
    /// Storage engines in use there, in each of which the canary's rows were read back.
    pub engines: BTreeSet<String>,
    /// What else was in use there.
    pub features: BTreeSet<String>,
    /// When the day after the upgrade was over, milliseconds since 1970.
    pub at_ms: u64,
}

/// The stage of a candidate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "stage")]
pub enum ProofStage {
    /// Its rollout is in progress.
    Upgrading,
    /// Every host is upgraded: no node may restart spontaneously for a day.
    Watched,
    /// It proves nothing.
    Void {
        /// The reason, as text.
        why: String,
    },
}

/// An upgrade that may prove that two versions work side by side.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProofCandidate {
    pub pair: VersionPair,
    pub rollout: RolloutId,
    /// The current stage.
    #[serde(flatten)]
    pub stage: ProofStage,
    /// For how long nodes of both versions were seen to run at the same time.
    pub side_by_side_ms: u64,
    /// What the cluster used all that time; none until it was seen.
    pub uses: Option<FeaturesInUse>,
    /// The nodes' processes once every host was upgraded.
    pub processes: BTreeMap<HostId, Processes>,
    /// For how long they have been watched since.
    pub watched_ms: u64,
}

impl VersionPair {
    pub fn new(from: &DdbVersion, to: &DdbVersion) -> Self {
        Self { from: from.clone(), to: to.clone() }
    }
}

impl ProofCandidate {
    /// Returns whether the candidate may still prove something.
    pub const fn is_open(&self) -> bool {
        match self.stage {
            ProofStage::Upgrading | ProofStage::Watched => true,
            ProofStage::Void { .. } => false,
        }
    }
}

impl Proofs {
    /// Returns whether there is nothing to store.
    pub(crate) fn is_empty(&self) -> bool {
        self.candidates.is_empty() && self.proven.is_empty() && self.agreed.is_empty()
    }

    /// Finds the cluster whose open candidate is this rollout.
    pub(crate) fn cluster_of(&self, rollout: &RolloutId) -> Option<&ClusterId> {
        let mut trials = self.candidates.iter();
        trials.find(|(_, it)| &it.rollout == rollout && it.is_open()).map(|(cluster, _)| cluster)
    }
}

/// An observation about an upgrade that may prove a version pair.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProofObservation {
    pub rollout: RolloutId,
    pub fact: ProofFact,
}

/// What was observed about a candidate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "what")]
pub enum ProofFact {
    /// Nodes of both versions have run at the same time.
    SideBySide {
        /// The time since this was last recorded.
        ms: u64,
        /// What the cluster uses, if that is known.
        uses: Option<FeaturesInUse>,
    },
    /// Every host is upgraded, and these processes run there. Recorded again for hosts that have
    /// rebooted since: their day restarts.
    Run { processes: BTreeMap<HostId, Processes> },
    /// A leader has watched the processes.
    Watched {
        /// The time since this was last recorded.
        ms: u64,
    },
    /// The day is over, and every process is still the same.
    Same,
    /// It proves nothing.
    Void {
        /// The reason, as text.
        why: String,
    },
}
