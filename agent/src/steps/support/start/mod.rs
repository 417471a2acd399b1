//! Starting nodes, and checking that they came up as they ran before.

pub(in crate::steps) mod config_drift;
pub(in crate::steps) mod launch_capture;
pub(in crate::steps) mod misplaced;
pub(in crate::steps) mod node_accounts;
pub(in crate::steps) mod node_identity;
pub(in crate::steps) mod start_logs;
pub(in crate::steps) mod starting;
pub(in crate::steps) mod startup_scripts;
