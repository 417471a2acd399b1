//! Checks that judge the new version on the upgraded nodes (S7).

pub(super) mod last_working;
pub mod latency;
pub(crate) mod old_nodes;
pub(crate) mod serving;
pub(crate) mod site_check;
pub(super) mod stays_up;
