//! What exists only for older states, logs and peers. `docs/develop/adding.md` explains the marks.

mod advice;
pub mod failures;
mod log;
pub mod peers;
pub(crate) mod state;
pub(crate) mod text;
