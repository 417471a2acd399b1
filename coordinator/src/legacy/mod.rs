//! What exists only for older stores and peers. `docs/develop/adding.md` explains the marks.
//!
//! `raft_log.rs` and `raft_state.rs` are here too. They are declared in `raft`, so that the store's
//! fields stay private.

pub(crate) mod coordinators;
pub(crate) mod package_stream;
pub(crate) mod text;
