//! Checks of what the site runs on the cluster: streams, jobs and client traffic.

pub(crate) mod memory;
mod object_lists;
pub(crate) mod pipelines;
pub(crate) mod row_loss;
pub(crate) mod scheduled_jobs;
pub(crate) mod traffic;
