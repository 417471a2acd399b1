//! Records the previous version, and the hosts that went back to it (S12).

use grayfin_types::{HostId, RolloutId, events::EventBody, host_sequence::SequenceState};

use crate::{
    apply::Applier,
    state::{Rollout, UpgradeRecord, rollout::RolloutStart, upgrades::controller_addresses},
};

impl Applier<'_> {
    /// Logs the consent as an action of the operator, with the certificate that was used.
    pub(crate) fn emit_rollback_consent(&mut self, start: &RolloutStart) {
        let Some(consent) = &start.plan.rollback else { return };
        let vendor = consent.vendor_confirmation().map(|reference| ("vendor-confirmed", reference));
        for (action, reason) in
            [("accept-rollback-risk", consent.reason.as_str())].into_iter().chain(vendor)
        {
            let body = EventBody::Operator { action: action.to_owned(), reason: reason.to_owned() };
            self.emit_action(&start.rollout, &start.by, body);
        }
    }

    /// Records an upgrade for a later rollback, once a host has started the new version. Until then
    /// the record of the previous upgrade stays.
    pub(crate) fn record_upgrade(&mut self, id: &RolloutId, sequence: &SequenceState) {
        let has_started =
            matches!(sequence, SequenceState::Up | SequenceState::Failed { first_start: true, .. });
        if has_started
            && let Some(rollout) = self.state.rollouts.get(id)
            && rollout.plan.kind().is_upgrade()
            && let Some(mut record) = UpgradeRecord::after(
                self.state,
                self.state.upgrade_record(&rollout.cluster),
                &rollout.plan,
            )
        {
            record.controllers =
                controller_addresses(rollout.plan.hosts.iter().flat_map(|it| &it.nodes));
            self.state.detached_upgrades.remove(&rollout.cluster);
            self.state.upgrades.insert(rollout.cluster.clone(), record);
        }
    }

    /// Called when a lock is released. Its soak has judged the chunks of the hosts that soaked
    /// first too.
    pub(crate) fn record_rollback_soak(&mut self, id: &RolloutId, host: &HostId) {
        let has_soaked = |rollout: &&Rollout| {
            rollout.plan.kind().controls_nodes() && rollout.host(host).is_some_and(|run| run.soaked)
        };
        if let Some(rollout) = self.state.rollouts.get(id).filter(has_soaked)
            && let Some(record) = self.state.upgrades.get_mut(&rollout.cluster)
        {
            record.unsoaked.retain(|it| it != host && !rollout.plan.soak_first.contains(it));
        }
    }

    /// A host counts from its lock on: the report of its start may never arrive.
    pub(crate) fn record_rollback(&mut self, id: &RolloutId, host: &HostId) {
        if let Some(rollout) = self.state.rollouts.get(id).filter(|it| it.plan.kind().is_rollback())
            && let Some(mut record) = self.state.upgrade_record(&rollout.cluster)
        {
            let from = rollout.plan.host(host).and_then(|it| it.from.as_ref());
            let newest = from.max(record.rolled_back.get(host)).unwrap_or(&record.newest).clone();
            // A host that has never had the newer version keeps no file of it.
            if newest.numbers() > record.previous.numbers() {
                record.rolled_back.insert(host.clone(), newest);
            }
            record.unsoaked.insert(host.clone());
            self.state.upgrades.insert(rollout.cluster.clone(), record);
        }
    }
}
