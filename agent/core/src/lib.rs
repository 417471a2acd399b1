//! The host agent's decisions, pure: no IO, no clock, no randomness, no logging.
//!
//! A host agent remembers everything that counts in its ledger, a list of [`LedgerEntry`]. Folding
//! the entries gives the [`State`]; nothing else is trusted after a crash. From the state follow
//!
//! - [`fence`]: whether a promise may be given and an order be taken (S2, S3, S8);
//! - [`host_sequence`]: what comes next in the host sequence, its undo, its recovery (S6, S8, S12);
//! - [`staging`]: the same for the preparation that needs no lock;
//! - [`entries`]: what the coordinator is told about each entry;
//! - [`guard`]: whether this host may go down, by what it has just seen itself (S4);
//! - [`temporary_settings`]: what this host's DolphinDB controller is told while a host is down (S10).
//!
//! [`State::apply`] is the only place that changes a state, and it refuses entries that would break a
//! rule, so that a fault elsewhere ends in an error and not on the disk. [`fold`] also reads ledgers of
//! builds that knew fewer steps.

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
pub mod staging;
pub mod state;
pub mod temporary_settings;

pub use entries::{EntryBody, LedgerEntry};
pub use host_sequence::HostLock;
pub use state::{IllegalTransition, State, fold, fold_from};
