//! Checks whether the product suggests the actions that operators take after the faults.

use grayfin_coordinator_core::{state::commands::ControlAction, status_view::hosts::explain};
use grayfin_types::RolloutId;

use crate::world::World;

impl World {
    /// Returns the tally label if an action is suggested nowhere. It is suggested if its command appears in what
    /// `explain` says of the rollout, or of the active one, or in the reasons that block the next plan.
    pub(crate) fn missing_suggestion(
        &self,
        id: &RolloutId,
        action: &ControlAction,
    ) -> Option<&'static str> {
        let (command, what) = match action {
            ControlAction::Pause => ("rollout pause", "not named when it was done: pause"),
            ControlAction::Resume | ControlAction::EndPause => {
                ("rollout resume", "not named when it was done: resume")
            }
            ControlAction::Abort => ("rollout abort", "not named when it was done: abort"),
            ControlAction::LeaveDown | ControlAction::LeaveDownAtRisk => {
                ("--leave-down", "not named when it was done: leave-down")
            }
            ControlAction::Retry => ("rollout retry", "not named when it was done: retry"),
            ControlAction::Vouch { .. } | ControlAction::AcceptFailures { .. } => {
                ("--override", "not named when it was done: override")
            }
            ControlAction::AcknowledgeLoss => {
                ("rollout acknowledge-loss", "not named when it was done: acknowledge-loss")
            }
            ControlAction::AcknowledgeHost { .. } => {
                ("host acknowledge", "not named when it was done: host acknowledge")
            }
            ControlAction::MuteHost { .. } => {
                ("host mute", "not named when it was done: host mute")
            }
            ControlAction::Skip { .. } => ("rollout skip", "not named when it was done: skip"),
            ControlAction::RollbackHost => {
                ("rollout rollback-host", "not named when it was done: rollback-host")
            }
            ControlAction::GiveBack | ControlAction::AwaitReboot { .. } => {
                ("turn", "not named when it was done: turn --end")
            }
            ControlAction::BreakLock { .. } => {
                ("lock break", "not named when it was done: lock break")
            }
            ControlAction::AttestPoweredOff { .. } => {
                ("host declare-dead", "not named when it was done: host declare-dead")
            }
            ControlAction::Readmit { .. } => {
                ("host readmit", "not named when it was done: host readmit")
            }
        };
        let group = &self.groups[0];
        let view = &group.replicas[group.leader?].view;
        let active = group.state.active_rollout(&self.cluster.id).map(|rollout| &rollout.id);
        let told = active.into_iter().chain([id]).filter_map(|of| {
            let told = explain(&group.state, view, of, self.now_ms)?;
            serde_json::to_string(&told).ok()
        });
        let against = self.operator.against.iter().map(|reason| reason.remedy.to_string());
        let named = told.chain(against).any(|text| text.contains(command));
        (!named).then_some(what)
    }
}
