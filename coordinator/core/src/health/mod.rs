//! Whether a cluster serves. One pure function says it, from facts that hold no rollout.
//!
//! Screens, notifications, metrics and alarms all use it. It never permits a stop: the checks do.

mod assess;
mod facts;
pub(crate) mod losses;
mod summary;

use grayfin_types::ClusterId;

pub(crate) use self::{assess::Health, facts::NodeState};
pub use self::{
    losses::review_mute,
    summary::{summarize, worst},
};
use crate::{state::State, view::View};

pub(crate) fn of<'a>(
    state: &'a State,
    view: &'a View,
    cluster: &'a ClusterId,
    now_ms: u64,
) -> Health<'a> {
    assess::assess(facts::HealthFacts::gather(state, view, cluster, now_ms))
}
