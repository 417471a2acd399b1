//! The checks as a closed set. Failures are recorded by them; [`crate::gates`] says when and how
//! each one runs.

grayfin_types::declare_gate!();
