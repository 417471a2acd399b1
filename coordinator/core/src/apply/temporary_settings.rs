//! Stores the temporary settings that DolphinDB's controllers are to have (S10).

use grayfin_types::{
    ClusterId, NodeAlias, RolloutId,
    events::EventBody,
    temporary_settings::{TemporarySetting, TemporarySettings},
};

use crate::{
    advice::temporary_settings::CANCEL,
    apply::Applier,
    state::{DesiredTemporarySettings, commands::Response},
};

impl Applier<'_> {
    /// Replaces the desired settings of a cluster's controllers.
    pub(crate) fn set_temporary(
        &mut self,
        cluster: &ClusterId,
        requested: &TemporarySettings,
        copies: u64,
    ) -> Response {
        let previous = self.state.temporary.get(cluster).cloned().unwrap_or_default();
        let lock = self.state.locks.get(cluster).filter(|lock| requested.lock == Some(lock.token));
        let is_outdated = requested.version <= previous.asked.version;
        let has_lock_changed = requested.lock.is_some() != lock.is_some();
        if is_outdated || has_lock_changed {
            return Response::ignored("the settings or the lock changed meanwhile");
        }

        let rollout = lock.map(|lock| lock.rollout.clone()).or(previous.rollout);
        let desired = DesiredTemporarySettings { asked: requested.clone(), rollout };
        let rollout = desired.rollout.clone();
        self.state.temporary.insert(cluster.clone(), desired);

        self.emit_setting_changes(
            rollout.as_ref(),
            &previous.asked.changes,
            &requested.changes,
            copies,
        );
        Response::Done
    }

    /// Emits an event for each setting that is new or restored, and one if `copies` of chunks wait
    /// for a suspended recovery.
    fn emit_setting_changes(
        &mut self,
        rollout: Option<&RolloutId>,
        old_changes: &[TemporarySetting],
        changes: &[TemporarySetting],
        copies: u64,
    ) {
        let lacks = |settings: &[TemporarySetting], setting: &TemporarySetting| {
            !settings.iter().any(|it| it.is_same_setting(*setting))
        };
        for effect in changes.iter().filter(|setting| lacks(old_changes, setting)) {
            let detail = "each host agent sets the controller of its host, and restores it when \
                          the host that is held is up";
            self.emit_temporary(rollout, *effect, "recorded", detail);
        }

        let suspension = changes
            .iter()
            .find(|setting| setting.is_same_setting(TemporarySetting::SuspendedRecovery));
        if let Some(effect) = suspension
            && copies > 0
        {
            let detail = format!(
                "{copies} copies of chunks to other hosts wait, and begin now. The host is up \
                 again, so DolphinDB may not need them: {CANCEL}"
            );
            self.emit_temporary(rollout, *effect, "ends", &detail);
        }

        for effect in old_changes.iter().filter(|setting| lacks(changes, setting)) {
            let detail = match effect {
                TemporarySetting::SuspendedRecovery => {
                    "Grayfin suspends recovery on no controller any more"
                }
                TemporarySetting::RestartInterval { .. } => {
                    "no controller has Grayfin's value any more"
                }
            };
            self.emit_temporary(rollout, *effect, "paid", detail);
        }
    }

    /// Logs for each setting of a lock whether the controllers have it.
    pub(crate) fn emit_applied(
        &mut self,
        rollout: &RolloutId,
        cluster: &ClusterId,
        skipped: &[(NodeAlias, TemporarySetting)],
    ) {
        for effect in self.state.requested_settings(cluster).changes {
            let unsupported = skipped.iter().filter(|(_, setting)| setting.is_same_setting(effect));
            let nodes: Vec<String> = unsupported.map(|(node, _)| format!("`{node}`")).collect();
            if nodes.is_empty() {
                self.emit_temporary(Some(rollout), effect, "in force", "every controller has it");
            } else {
                let detail = format!("it is not supported by {}", nodes.join(", "));
                self.emit_temporary(Some(rollout), effect, "skipped", &detail);
            }
        }
    }

    fn emit_temporary(
        &mut self,
        rollout: Option<&RolloutId>,
        effect: TemporarySetting,
        state: &str,
        detail: &str,
    ) {
        // The event log calls a temporary setting a debt, and identifies its kind by a number.
        let debt = match effect {
            TemporarySetting::SuspendedRecovery => 1,
            TemporarySetting::RestartInterval { .. } => 2,
        };
        let body =
            EventBody::Debt { debt, effect, state: state.to_owned(), detail: detail.to_owned() };
        if let Some(rollout) = rollout {
            self.emit(rollout, "coordinator", body);
        }
    }
}
