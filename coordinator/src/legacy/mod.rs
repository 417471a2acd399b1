//! What exists only for what older builds have stored. `docs/develop/adding.md` explains the marks.
//!
//! `raft_log.rs` and `raft_state.rs` are here too. They are declared in `raft`, so that the store's
//! fields stay private.
