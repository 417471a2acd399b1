//! Checks of what the site runs on the cluster: streams, jobs and client traffic.

pub(crate) mod memory;
pub(crate) mod pipelines;
pub(crate) mod scheduled_jobs;
pub(crate) mod traffic;
