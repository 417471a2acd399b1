//! What must hold before nodes stop, their stop, and keeping them down.

pub(in crate::steps) mod failed_nodes;
pub(in crate::steps) mod interlock;
pub(crate) mod jobs;
pub(in crate::steps) mod memory;
pub(in crate::steps) mod permit;
pub(in crate::steps) mod queries;
pub(in crate::steps) mod stopping;
pub(in crate::steps) mod systemd;
