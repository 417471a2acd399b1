//! The host agent's decisions, pure: no IO, no clock, no randomness, no logging.
//!
//! A host agent persists all its state in its ledger, a list of [`LedgerEntry`]. Folding the
//! entries gives the [`State`]; nothing else is trusted after a crash. These modules decide from
//! the state:
//!
//! - [`fence`]: whether a promise may be given and an order accepted (S2, S3, S8);
//! - [`host_sequence`]: the next action of the host sequence, its undo and its recovery (S6, S8,
//!   S12);
//! - [`staging`]: the same for staging, which needs no lock;
//! - [`entries`]: the report to the coordinator for each entry;
//! - [`guard`]: whether this host may go down, given facts that it has just probed (S4);
//! - [`temporary_settings`]: the settings of this host's DolphinDB controller while a host is down
//!   (S10).
//!
//! Only [`State::apply`] changes a state. It rejects entries that would break a rule, so that a bug
//! elsewhere causes an error and never reaches the disk. [`fold`] also reads ledgers of builds that
//! knew fewer steps.
//!
//! The tests are in `integration-tests/cores/tests/agent`: run
//! `cargo test --workspace --test agent`. `integration-tests/rules/sim` simulates both cores.

#![cfg_attr(
    not(test),
    deny(
        clippy::arithmetic_side_effects,
        reason = "what overflows while it is applied ends the host agent, again at each start"
    )
)]

pub mod entries;
pub mod fence;
pub mod guard;
pub mod host_sequence;
mod legacy;
pub mod staging;
pub mod state;
pub mod temporary_settings;

pub use entries::{EntryBody, LedgerEntry};
pub use host_sequence::SequenceRun;
pub use state::{IllegalTransition, State, fold, fold_from};
