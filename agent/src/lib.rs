//! The host agent: probes its own host and executes the host sequence of a rollout.
//!
//! All decisions are made in `grayfin_agent_core`, which does no IO. This crate has everything that
//! observes or acts. `docs/develop/architecture.md` says what each module is for, and which may use
//! which.

pub mod backup;
pub mod canary;
pub mod checks;
pub mod cli;
pub mod config;
pub mod coordinator_client;
pub mod ddb;
pub mod doctor;
pub mod files;
pub mod host;
pub mod host_sequence;
pub mod io_tracker;
pub mod joining;
pub mod ledger;
pub mod packages;
pub mod probe;
pub mod process;
pub mod serve;
mod shell;
pub mod step_context;
pub mod step_summary;
pub mod steps;
mod terminal;
#[cfg(feature = "testing")]
pub mod testing;
mod threads;

/// Tests begin in the order of their names, and this one takes longest.
#[test]
fn a_rule_that_is_guarded_here_cannot_be_broken_unnoticed() {
    mutation_tests::every_mutation_is_caught(concat!(
        env!("CARGO_PKG_NAME"),
        "/",
        env!("CARGO_CRATE_NAME")
    ))
    .expect("each is caught");
}
