//! What the eight steps share, and what a lock needs outside them. Nothing here imports a step.

pub(super) mod backup;
pub(super) mod common;
pub(super) mod hooks;
pub(super) mod host;
pub(crate) mod inheritance;
pub(super) mod records;
pub(super) mod release;
pub(super) mod software;
pub(super) mod start;
pub(crate) mod stop;
pub(super) mod turn;
