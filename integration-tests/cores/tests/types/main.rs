//! The shared types: what is read from outside, counted and compared.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

mod amounts;
mod chunks;
mod documents;
mod fleets;
mod json_compat;
mod known_issues;
mod limits;
mod lookalikes;
mod names;
mod versions;
