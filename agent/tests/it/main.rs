//! The host agent against doubles of everything around it, in one program: what the tests share is built and
//! linked once.
#![expect(
    clippy::unwrap_used,
    clippy::panic,
    clippy::print_stdout,
    clippy::wildcard_enum_match_arm,
    reason = "tests and their helpers fail by panicking"
)]

mod cli;
mod common;
mod context;
mod crash;
mod doctor;
mod double;
mod downtime;
mod edited_files;
mod failed_starts;
mod hooks;
mod inheritance;
mod joining;
mod last_check;
mod link;
mod loader;
mod memory;
mod obstacles;
mod packages;
mod plugins;
mod power;
mod process;
mod programs;
mod prompts;
mod queries;
mod reboot;
mod repacked;
mod replaced_software;
mod roll_forward;
mod script;
mod service_manager;
mod site_interference;
mod staging;
mod stale_ledger;
mod starting;
mod steps;
mod surroundings;
mod versions;
mod volumes;
mod vouching;
mod wait;

/// With this variable lives of the host agent end at every place and operation. Without it they end at one moment of
/// each write and action, and at each operation alone or with the machine's power, by turns.
fn is_every_death_tried() -> bool {
    std::env::var_os("GRAYFIN_EVERY_DEATH").is_some()
}

/// Tests begin in the order of their names. This one waits in vain for a while, best beside all others.
#[test]
fn a_rule_that_is_guarded_here_cannot_be_broken_unnoticed() {
    mutation_tests::every_mutation_is_caught(concat!(
        env!("CARGO_PKG_NAME"),
        "/",
        env!("CARGO_CRATE_NAME")
    ))
    .expect("each is caught");
}
