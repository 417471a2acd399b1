//! What older states lack, and no migration can supply.

use grayfin_types::plan::PlanRequest;

use crate::state::{Rollout, State, commands::Response};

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

impl Rollout {
    /// Whether `HostRun::soaked` tells which of its hosts have passed their soak. Plans keep their
    /// request since the same format.
    ///
    /// Needed up to format 12.
    pub(crate) const fn records_soaks(&self) -> bool {
        self.records_failures() && self.plan.requested.is_some()
    }
}
