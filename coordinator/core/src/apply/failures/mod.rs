//! Failed hosts and failed versions (S7). [`crate::state::code_policy`] says what fails them.
//!
//! A failure is recorded with its verdict, and no command on the rollout erases it. It ends only
//! when its own check passes in a soak, or when an operator clears it.

mod clearing;
mod consent;
pub(crate) mod halt_causes;
mod recording;

pub(crate) use self::recording::{is_failed_start, spares_version};
