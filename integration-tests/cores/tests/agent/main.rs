//! The host agent's core: its fence, its sequence, its guard.
#![expect(
    clippy::unwrap_used,
    clippy::panic,
    clippy::string_slice,
    clippy::wildcard_enum_match_arm,
    reason = "tests and their helpers fail by panicking"
)]

mod common;
mod fence;
mod guard;
mod leave_down;
mod mutation_cases;
mod older;
mod properties;
mod restarts;
mod sequence;
mod staging;
mod temporary;
mod turns;
mod undoing;
mod vouching;
