//! Whether a cluster serves. One pure function says it, from facts that hold no rollout.
//!
//! Screens, notifications, metrics and alarms all use it. It never permits a stop: the checks do.

mod assess;
pub(crate) mod clients;
mod facts;
pub(crate) mod losses;
mod summary;
pub(crate) mod urgency;

use grayfin_types::{ClusterId, HostId, NodeAlias, reason::Reason};

pub(crate) use self::{assess::Health, facts::NodeState};
pub use self::{
    losses::review_mute,
    summary::{summarize, worst},
};
use crate::{state::State, view::View};

/// Something that a person must get up for.
#[derive(Debug)]
pub(crate) struct Concern<'a> {
    pub(crate) host: Option<&'a HostId>,
    /// Set if it is a running node that fails its clients. Each has a timer of its own.
    pub(crate) node: Option<&'a NodeAlias>,
    pub(crate) reason: Reason,
    /// A node has exited during a halt, or beside another host that is down. That skips the grace.
    pub(crate) is_critical: bool,
}

pub(crate) fn of<'a>(
    state: &'a State,
    view: &'a View,
    cluster: &'a ClusterId,
    now_ms: u64,
) -> Health<'a> {
    let mut facts = facts::HealthFacts::gather(state, view, cluster, now_ms);
    let clients = clients::ClientTable::build(state, view, cluster, &facts, now_ms);
    facts.failures.retain(|it| !it.host.as_ref().is_some_and(|host| state.is_muted(cluster, host)));
    assess::assess(facts, clients)
}
