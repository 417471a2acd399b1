//! Reads the answers of older coordinators.

use grayfin_types::{
    reason::Reason,
    rollout::RolloutState,
    status_view::{OperatorAction, RolloutHealth, StatusView},
};

use crate::status_view::rollout_waits;

/// Builds the view for an explanation, which names neither hosts nor the canary.
///
/// Needed up to format 2.
pub fn view_from_reasons(
    state: RolloutState,
    reasons: &[Reason],
    actions: Vec<OperatorAction>,
    wall_ms: u64,
) -> StatusView {
    let rollout_health = if state == RolloutState::Halted {
        RolloutHealth::Halted
    } else if state.is_final() {
        RolloutHealth::Ended
    } else if reasons.is_empty() {
        RolloutHealth::Working
    } else {
        RolloutHealth::Waiting
    };

    StatusView {
        health: None,
        at_ms: wall_ms,
        rollout_health,
        now: state.to_string(),
        since_ms: None,
        limit_ms: None,
        left: None,
        hosts: Vec::new(),
        leader: None,
        canary: String::new(),
        waits: rollout_waits(state, reasons),
        actions,
        unsent: Vec::new(),
        traffic: Vec::new(),
        comparison: None,
    }
}
