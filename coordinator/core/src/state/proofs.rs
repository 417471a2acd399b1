//! What this site has shown about versions that ran side by side in a cluster.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{ClusterId, DdbVersion, HostId, NodeAlias, RolloutId, proofs::FeaturesInUse};
use serde::{Deserialize, Serialize};

use crate::state::SharedMap;

/// Proofs that are kept: the newest ones.
pub const PROVEN_MAX: usize = 50;

/// What was shown, and what is being shown.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proofs {
    /// Upgrades for which an operator had to accept the risk, the newest of each cluster: they may prove that it
    /// is none.
    #[serde(default, skip_serializing_if = "SharedMap::is_empty")]
    pub trials: SharedMap<ClusterId, Trial>,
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

/// How far a trial has come.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "stage")]
pub enum TrialStage {
    /// Its rollout is under way.
    Upgrading,
    /// Every host is upgraded: no node may restart by itself for a day.
    Watched,
    /// It proves nothing.
    Void {
        /// Why, in words.
        why: String,
    },
}

/// An upgrade that may prove that two versions work side by side.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trial {
    pub pair: VersionPair,
    pub rollout: RolloutId,
    /// How far it is.
    #[serde(flatten)]
    pub stage: TrialStage,
    /// For how long nodes of both versions were seen to run at the same time.
    pub side_by_side_ms: u64,
    /// What the cluster used all that time; none until it was seen.
    pub uses: Option<FeaturesInUse>,
    /// The nodes' processes once every host was upgraded.
    pub processes: BTreeMap<HostId, Processes>,
    /// For how long they have been watched since.
    pub watched_ms: u64,
}

/// The processes of a host's nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Processes {
    /// The boot of the machine in which they run.
    pub boot_id: String,
    /// By node, so that no other process of this boot has the same name.
    pub nodes: BTreeMap<NodeAlias, String>,
}

impl VersionPair {
    /// Names two versions.
    pub fn new(from: &DdbVersion, to: &DdbVersion) -> Self {
        Self { from: from.clone(), to: to.clone() }
    }
}

impl Trial {
    /// Tells whether it may still prove something.
    pub const fn is_open(&self) -> bool {
        match self.stage {
            TrialStage::Upgrading | TrialStage::Watched => true,
            TrialStage::Void { .. } => false,
        }
    }
}

impl Proofs {
    /// Tells whether there is nothing to store.
    pub(crate) fn is_empty(&self) -> bool {
        self.trials.is_empty() && self.proven.is_empty() && self.agreed.is_empty()
    }

    /// Finds the cluster whose open trial a rollout is.
    pub(crate) fn cluster_of(&self, rollout: &RolloutId) -> Option<&ClusterId> {
        let mut trials = self.trials.iter();
        trials.find(|(_, it)| &it.rollout == rollout && it.is_open()).map(|(cluster, _)| cluster)
    }
}

/// An observation about an upgrade that may prove a version pair.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrialObservation {
    pub rollout: RolloutId,
    pub fact: TrialFact,
}

/// What was seen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "what")]
pub enum TrialFact {
    /// Nodes of both versions have run at the same time.
    SideBySide {
        /// For so long since this was said last.
        ms: u64,
        /// What the cluster uses, if that is known.
        uses: Option<FeaturesInUse>,
    },
    /// Every host is upgraded, and these processes run there. Said again for hosts that were rebooted since: their
    /// day begins anew.
    Run { processes: BTreeMap<HostId, Processes> },
    /// A leader has watched them.
    Watched {
        /// For so long since this was said last.
        ms: u64,
    },
    /// The day is over, and every process is still the same.
    Same,
    /// It proves nothing.
    Void {
        /// Why, in words.
        why: String,
    },
}
