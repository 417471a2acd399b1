//! Reads what older coordinators stored.

use std::collections::BTreeMap;

use grayfin_types::{
    ClusterId, RolloutId, Token,
    plan::PlanRequest,
    temporary_settings::{TemporarySetting, merge_changes},
};
use serde::{Deserialize, Deserializer, de::Error};
use serde_json::Value;

use crate::state::read_back::ReadBackPurpose;
use crate::state::{
    DesiredTemporarySettings, HostRun, OrderEntry, Rollout, State, UpgradeRecord,
    commands::Response,
};

impl OrderEntry {
    /// Deserializes orders, dropping those about debts: older coordinators issued them, and no host
    /// agent accepts them.
    ///
    /// Needed up to format 3.
    pub(crate) fn deserialize_stored<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Vec<Self>, D::Error> {
        let mut orders = Vec::<Value>::deserialize(deserializer)?;
        orders.retain(|order| order.get("kind").is_none_or(|kind| kind != "debt"));
        serde_json::from_value(Value::Array(orders)).map_err(D::Error::custom)
    }
}

impl DesiredTemporarySettings {
    /// Deserializes the temporary settings. Older coordinators had one host agent change a setting
    /// on every controller, and stored a debt for it. Open debts are migrated, and every host
    /// agent restores its own controller. Version 1 means that nothing was changed before.
    ///
    /// Needed up to format 3.
    pub(crate) fn deserialize_stored<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<BTreeMap<ClusterId, Self>, D::Error> {
        #[derive(Deserialize)]
        struct LegacySettingChange {
            cluster: ClusterId,
            rollout: RolloutId,
            token: Token,
            effect: TemporarySetting,
        }
        #[derive(Deserialize)]
        #[serde(untagged)]
        enum StoredTemporarySettings {
            Now(BTreeMap<ClusterId, DesiredTemporarySettings>),
            Before(Vec<LegacySettingChange>),
        }

        let debts = match StoredTemporarySettings::deserialize(deserializer)? {
            StoredTemporarySettings::Now(temporary) => return Ok(temporary),
            StoredTemporarySettings::Before(debts) => debts,
        };

        let mut by_cluster = BTreeMap::<ClusterId, Self>::new();
        for debt in debts {
            let Self { asked: settings, rollout } = by_cluster.entry(debt.cluster).or_default();
            settings.version = 2;
            settings.lock = Some(debt.token);
            *rollout = Some(debt.rollout);
            merge_changes(&mut settings.changes, [debt.effect]);
        }
        Ok(by_cluster)
    }
}

/// Whether a request ID without a digest has started another rollout than this request would.
///
/// Needed up to format 10.
pub(crate) fn is_other_start(state: &State, id: &str, request: &PlanRequest) -> bool {
    let Some(Response::Started { rollout }) = state.cached_response(id) else { return false };
    let target = request.target.parse().ok();
    let has_later_options = !(request.kind().is_upgrade() || request.kind().is_turn())
        || request.edited_files.is_some()
        || !(request.expect_back.is_empty()
            && request.repair.is_empty()
            && request.schedule.is_empty());
    state.rollouts.get(rollout).is_none_or(|existing| {
        existing.cluster != request.cluster
            || existing.plan.turn != request.turn
            || has_later_options
            || existing.plan.kind().controls_nodes()
                && target.as_ref() != Some(&existing.plan.target)
    })
}

/// Only the purpose of the last read-back names the host after which rows were lost.
///
/// Needed up to format 10.
pub(crate) fn lost_rows_after(rollout: &Rollout, run: &HostRun) -> bool {
    let ReadBackPurpose::AfterHost(key) = &rollout.canary.purpose else { return false };
    let checked_host = key.split_once(':').map(|(host, _)| host);
    checked_host == Some(run.host.as_str()) && rollout.canary.loss().is_some()
}

impl State {
    /// Without a stored record, it follows from the last upgrade.
    ///
    /// Needed up to format 12.
    pub(crate) fn infer_upgrade_record(&self, cluster: &ClusterId) -> Option<UpgradeRecord> {
        let has_upgraded = |rollout: &&Rollout| {
            rollout.cluster == *cluster
                && rollout.plan.kind().is_upgrade()
                && rollout.hosts.iter().any(HostRun::has_started_target)
        };
        let last = self.rollouts.values().filter(has_upgraded).max_by_key(|it| it.started_ms)?;
        UpgradeRecord::after(self, None, &last.plan)
    }
}

impl Rollout {
    /// Whether [`HostRun::soaked`] tells which of its hosts have passed their soak. Plans keep their
    /// request since the same format.
    ///
    /// Needed up to format 12.
    pub(crate) const fn records_soaks(&self) -> bool {
        self.records_failures() && self.plan.requested.is_some()
    }
}
