//! What exists only for older states and logs. `docs/develop/adding.md` explains the marks.

mod advice;
mod evidence;
mod failures;
pub mod halt_cause;
mod notifications;
pub(crate) mod peers;
pub(crate) mod state;
pub(crate) mod text;
