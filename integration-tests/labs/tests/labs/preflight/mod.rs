//! What must be found before a stop.

pub(crate) mod by_hand;
pub(crate) mod compat;
pub(crate) mod consent;
pub(crate) mod node_self_check;
pub(crate) mod readiness;
pub(crate) mod refusals;
pub(crate) mod restartability;
pub(crate) mod unknowns;
pub(crate) mod variants;
