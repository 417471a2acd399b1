//! What the state means for operators: why something waits or is refused, its remedy, and the
//! commands that are printed. Nothing here changes the state. Checks, screens and transitions all
//! take their words from here.

pub mod absent_agents;
pub(crate) mod alarms;
pub(crate) mod caveats;
pub mod clocks;
pub mod cluster_names;
pub(crate) mod control;
pub mod data_loss;
pub mod dead_hosts;
pub(crate) mod deadlines;
pub mod failures;
pub mod history;
pub(crate) mod joining;
pub mod left_down;
pub mod lost_state;
pub mod notifications;
pub mod operator_actions;
pub(crate) mod refusals;
pub(crate) mod remaining;
pub(crate) mod rollback;
pub(crate) mod temporary_settings;
pub mod turns;
pub mod windows;
