//! When a host may go down.

pub(crate) mod clocks;
pub(crate) mod fleets;
pub(crate) mod schedule;
pub(crate) mod scheduled_jobs;
pub(crate) mod windows;
