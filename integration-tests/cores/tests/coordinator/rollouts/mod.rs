//! Whole rollouts, with and without faults.

pub(crate) mod canary;
pub(crate) mod chunk_baseline;
pub(crate) mod chunk_scans;
pub(crate) mod faults;
pub(crate) mod other_hosts;
pub(crate) mod pauses;
pub(crate) mod properties;
pub(crate) mod quiet_wait;
pub(crate) mod restarts;
pub(crate) mod rollout;
pub(crate) mod staging;
pub(crate) mod temporary;
pub(crate) mod turns;
