//! Tests of the coordinator as a library: store, services, sessions, driver, with real files,
//! sockets and certificates. Host agents are played by the test.

#![expect(
    clippy::unwrap_used,
    clippy::panic,
    clippy::wildcard_enum_match_arm,
    unreachable_pub,
    reason = "tests fail by panicking, and this binary has no public items"
)]

mod api;
mod as_typed;
mod assess;
mod certificates;
mod cli;
mod common;
mod confirmed;
mod coordinator;
mod crash_points;
mod cut_link;
mod fleet;
mod fleet_cli;
mod fleets;
mod group;
mod growth;
mod joining;
mod language;
mod manual_recovery;
mod named_commands;
mod notifications;
mod packages;
mod proofs;
mod questions;
mod recover;
mod report;
mod requests;
mod rollout;
mod serve;
mod services;
mod setup;
mod state_transfer;
mod store;
mod turns;
mod versions;
mod web;
mod world;

#[test]
fn the_rules_that_are_guarded_here_cannot_be_broken_unnoticed() {
    mutation_tests::every_mutation_is_caught(concat!(
        env!("CARGO_PKG_NAME"),
        "/",
        env!("CARGO_CRATE_NAME")
    ))
    .unwrap();
}
