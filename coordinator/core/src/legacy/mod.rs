//! What exists only for older states. `docs/develop/adding.md` explains the marks.

pub(crate) mod migrate;
pub(crate) mod state;
