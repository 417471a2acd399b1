//! The core as its driver uses it: gates one by one, and whole rollouts in virtual time with fake
//! host agents, lost and late messages, restarts and operators.

#![expect(
    clippy::unwrap_used,
    clippy::panic,
    clippy::wildcard_enum_match_arm,
    reason = "tests fail by panicking, and pick the events that they look for"
)]

mod fencing;
mod health;
mod mutation_cases;
mod new_version;
mod operators;
mod preflight;
mod repairs;
mod rollouts;
mod scenarios;
mod scheduling;
mod storage;
mod support;
