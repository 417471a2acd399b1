//! Checks of what the operator has requested, and when.

pub(super) mod schedule;
pub(super) mod start_options;
pub(crate) mod window;
