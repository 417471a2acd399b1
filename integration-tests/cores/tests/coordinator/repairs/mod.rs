//! Failed hosts and versions, and the ways out.

pub(crate) mod dead_ends;
pub(crate) mod dead_host;
mod evidence;
pub(crate) mod failed_first;
pub(crate) mod failures;
pub(crate) mod halts;
pub(crate) mod isolation;
pub(crate) mod other_clusters;
pub(crate) mod override_scope;
pub(crate) mod repair;
pub(crate) mod repair_alone;
pub(crate) mod rollback;
pub(crate) mod verdicts;
pub(crate) mod ways_out;
mod write_outage;
