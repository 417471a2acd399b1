//! The host agent: looks at its own host and carries out the host sequence of a rollout.
//!
//! What is decided is decided in `grayfin_agent_core`, which does no IO. Here is everything that
//! observes or acts:
//!
//! - [`again`] says whether what runs could be started again.
//! - [`canary`] writes rows and reads them back.
//! - [`cli`] is the command line.
//! - [`config`] reads `agent.toml`.
//! - [`ddb`] is our client of DolphinDB's API protocol.
//! - [`discover`] finds DolphinDB on a machine that Grayfin does not know yet.
//! - [`doctor`] says whether a rollout can rely on what DolphinDB answers here.
//! - [`ledger`] is the durable memory.
//! - [`link`] talks to the coordinators.
//! - [`probe`] looks at the host and the cluster.
//! - [`runner`] carries out what the core decides.
//! - [`said`] quotes what nodes write into their logs.
//! - [`serve`] puts everything together.
//! - [`steps`] says what a step is given and must promise.
//! - [`text`] decodes what people write for DolphinDB.
//! - `threads` says which threads may block.

pub mod again;
pub mod backup;
pub mod boot;
pub mod canary;
pub mod cli;
pub mod config;
pub mod ddb;
pub mod discover;
pub mod doctor;
pub mod failpoint;
pub mod files;
pub mod ledger;
pub mod link;
pub mod packages;
pub mod probe;
pub mod process;
pub mod runner;
pub mod said;
pub mod serve;
mod shell;
pub mod steps;
pub mod text;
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
