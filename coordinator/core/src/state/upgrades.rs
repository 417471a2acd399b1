//! The version that a cluster ran before its last upgrade. It outlives the rollouts (S12).

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{ClusterId, DdbVersion, HostId, host::NodeSpec, ids::NodeRole, plan::Plan};
use serde::{Deserialize, Serialize};

use crate::state::{FailureCause, State};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeRecord {
    /// The target of a rollback.
    pub previous: DdbVersion,
    /// The newest version that Grayfin has started since.
    pub newest: DdbVersion,
    /// The hosts that were locked for a rollback to `previous`, each with the newest version that
    /// it had run.
    pub rolled_back: BTreeMap<HostId, DdbVersion>,
    /// Those of them that have not passed a soak since. An acknowledgement is no substitute.
    pub unsoaked: BTreeSet<HostId>,
    /// The `controller_addresses` of the cluster that it is about. Empty up to format
    /// 15.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub controllers: BTreeSet<String>,
}

/// Where the controllers among these nodes listen. That tells clusters apart: a copy has the same
/// aliases.
pub(crate) fn controller_addresses<'a>(
    nodes: impl IntoIterator<Item = &'a NodeSpec>,
) -> BTreeSet<String> {
    let controllers = nodes.into_iter().filter(|it| it.role == NodeRole::Controller);
    controllers.map(|it| format!("{}:{}", it.address.to_ascii_lowercase(), it.port)).collect()
}

impl UpgradeRecord {
    /// Returns the upgrade record as it is once `plan` has reached a host. A version that is known
    /// to be at fault is not chosen as the one to roll back to.
    pub(crate) fn after(state: &State, earlier: Option<Self>, plan: &Plan) -> Option<Self> {
        let oldest = oldest_good_version(state, plan);
        let newest = plan.target.clone();
        // The earlier record continues, unless this upgrade starts from another good version.
        let continued =
            earlier.filter(|it| oldest.is_none_or(|oldest| oldest.has_same_numbers(&it.previous)));
        match continued {
            Some(record) => Some(Self { newest: newest.max(record.newest), ..record }),
            None => Some(Self {
                previous: oldest?.clone(),
                newest,
                rolled_back: BTreeMap::new(),
                unsoaked: BTreeSet::new(),
                controllers: BTreeSet::new(),
            }),
        }
    }

    /// Whether a rollback of these hosts would bring the count, over all rollouts, beyond one.
    pub(crate) fn needs_vendor(&self, hosts: &[HostId]) -> bool {
        let Some(first) = hosts.first() else { return false };
        hosts.iter().chain(self.rolled_back.keys()).any(|host| host != first)
    }
}

/// The oldest version from which `plan` upgrades a host, among those that are not at fault.
fn oldest_good_version<'a>(state: &State, plan: &'a Plan) -> Option<&'a DdbVersion> {
    let is_at_fault = |version: &&DdbVersion| {
        state
            .failed_version(&plan.cluster, version)
            .is_none_or(|it| it.cause != FailureCause::Unknown)
    };
    let is_good = |version: &&DdbVersion| {
        let mut faulty_versions = plan.failed_versions.iter().filter(is_at_fault);
        version.numbers() < plan.target.numbers()
            && !faulty_versions.any(|faulty| faulty.has_same_numbers(version))
    };
    plan.hosts.iter().filter_map(|host| host.from.as_ref()).filter(is_good).min()
}

impl State {
    pub fn upgrade_record(&self, cluster: &ClusterId) -> Option<UpgradeRecord> {
        self.upgrades.get(cluster).cloned()
    }

    pub(crate) fn unsoaked_rollbacks(
        &self,
        cluster: &ClusterId,
    ) -> impl Iterator<Item = &HostId> + use<'_> {
        self.upgrades.get(cluster).into_iter().flat_map(|record| &record.unsoaked)
    }

    /// The newest version that a host had run before its rollback.
    pub(crate) fn rolled_back_from(
        &self,
        cluster: &ClusterId,
        host: &HostId,
    ) -> Option<&DdbVersion> {
        self.upgrades.get(cluster)?.rolled_back.get(host)
    }
}
