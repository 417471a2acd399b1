//! What exists only for older ledgers. `docs/develop/adding.md` explains the marks.

use grayfin_types::{ClusterId, legacy::LegacySettingOrder, temporary_settings::merge_changes};

use crate::state::State;

impl State {
    /// A setting counts as changed from the intent on.
    ///
    /// Needed up to ledger format 4.
    pub(crate) fn replay_setting_intent(
        &mut self,
        cluster: &ClusterId,
        order: &LegacySettingOrder,
    ) {
        if !order.pay {
            let cluster = self.clusters.entry(cluster.clone()).or_default();
            merge_changes(&mut cluster.temporary.changed, [order.effect]);
        }
    }

    /// A setting counts as restored only with the order's outcome.
    ///
    /// Needed up to ledger format 4.
    pub(crate) fn replay_setting_order(&mut self, cluster: &ClusterId, order: &LegacySettingOrder) {
        if let Some(cluster) = self.clusters.get_mut(cluster).filter(|_| order.pay) {
            cluster.temporary.changed.retain(|effect| !effect.is_same_setting(order.effect));
        }
    }
}
