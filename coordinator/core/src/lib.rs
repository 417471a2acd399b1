//! The coordinator's decision logic, and nothing else: no IO, no clock, no randomness, no logging.
//!
//! - [`State`] is the coordinators' replicated, durable state. It changes only by [`apply()`],
//!   which is deterministic and total, and which numbers and chains the events.
//! - [`View`] holds the current observations. It is never persisted: a new leader starts with an
//!   empty one and waits until it is fresh (S9).
//! - [`decide()`] computes what should happen next: commands to propose and requests to send.
//!   [`permit()`] answers a host agent that wants to take nodes down. Both use the [`gates`].
//! - [`health`] says whether a cluster serves, whatever its rollout is doing.
//! - [`status_view`] describes all of that as text: the model that every view renders.
//!
//! The driver (in `coordinator/src`) does the rest: it puts observations into the view, calls
//! [`View::tick`] and `decide`, proposes the commands, and sends the requests. Nothing here has
//! side effects, and a decision takes effect only when it is applied.
//!
//! The tests are in `integration-tests/cores/tests/coordinator`: run
//! `cargo test --workspace --test coordinator`. `integration-tests/rules/sim` simulates both cores.

#![cfg_attr(
    not(test),
    deny(
        clippy::arithmetic_side_effects,
        reason = "what overflows while it is applied ends every coordinator, again at each start"
    )
)]

pub mod advice;
pub mod apply;
pub mod decide;
pub mod fleet;
mod forecast;
pub mod gates;
pub mod health;
mod legacy;
pub mod packages;
pub mod plan;
pub mod state;
pub mod status_view;
pub mod view;
pub mod ways_out;

pub use apply::{Applied, TOKEN_LEAP, apply, restore};
pub use decide::permit::permit;
pub use decide::{Actions, decide};
pub use legacy::migrate::migrate;
pub use state::{
    State,
    commands::{Cmd, Response, StampedCmd},
};
pub use view::View;

/// The format version of what coordinators store and send each other: commands, the state, and the
/// effect of applying a command. Any change to one of them increments it. An older build refuses a
/// newer format, because it would silently drop what it does not know.
/// A newer one reads an older state with [`migrate`].
pub const FORMAT_VERSION: u8 = 20;

/// Computes SHA-256 in hex. The caller supplies it, so that the core needs no cryptography.
pub type Hasher<'a> = &'a dyn Fn(&[u8]) -> String;
