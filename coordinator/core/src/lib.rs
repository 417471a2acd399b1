//! What the coordinator decides, and nothing else: no IO, no clock, no randomness, no logging.
//!
//! - [`State`] is what the coordinators agree on and never lose. It changes only by [`apply()`], which is deterministic
//!   and total, and which numbers and chains the events.
//! - [`View`] is what is seen right now. It is never stored: a coordinator that takes the lead starts with an empty one
//!   and holds until it is fresh (S9).
//! - [`decide()`] says what should happen next: commands to propose, and what to ask for. [`permit()`] answers a host
//!   agent that wants to take nodes down. Both go by the [`gates`].
//! - [`status_view`] says all of that in words: the model that every view draws.
//!
//! The driver (in `grayfin-coordinator`) does the rest: it puts observations into the view, calls
//! [`View::tick`] and `decide`, proposes the commands, and sends what is wanted. Nothing here
//! acts, and whatever is decided becomes true only when it is applied.

#![cfg_attr(
    not(test),
    deny(
        clippy::arithmetic_side_effects,
        reason = "what overflows while it is applied ends every coordinator, again at each start"
    )
)]

pub mod apply;
pub mod assess;
mod canary;
mod control;
pub mod data_loss;
pub mod decide;
pub mod fleet;
mod forecast;
pub mod gates;
mod host_agents;
mod joining;
pub mod locks;
pub mod lost_state;
pub mod notices;
pub mod operator_actions;
pub mod packages;
pub mod permit;
pub mod plan;
mod proofs;
pub mod requests;
mod rollout;
mod staging;
pub mod state;
pub mod status_view;
mod temporary_settings;
pub mod turns;
pub mod view;
pub mod vouching;
pub mod windows;

pub use apply::{Applied, TOKEN_LEAP, apply, restore};
pub use decide::{Decision, decide};
pub use permit::permit;
pub use state::{
    State,
    commands::{Cmd, Response, StampedCmd},
};
pub use view::View;

/// The form of what coordinators store and send each other: commands, the state, and what applying a
/// command makes of it. Each change of one of them takes the next number. An older build refuses a newer
/// form, for what it does not know in it would be lost without a word.
///
/// 2: debts know which host agents were told of them. 3: hosts are not prepared all at once. 4: each host agent
/// sets its own controller, and there are no debts; hosts join with tokens. 5: fleets. 6: events keep only so much of a host's reports.
/// 7: DolphinDB tells calendars of markets. 8: a retry finishes what could not be undone, also after its lock was
/// broken; a machine counts for every cluster that it serves. 9: the canary tells what it did in each storage engine;
/// plans name why their versions may run side by side, and upgrades can prove that for other clusters; host agents keep
/// long lists of chunks. 10: other tools take turns; units that did not start again. 11: a turn lasts as long as its
/// tool; lost rows, vouches and digests of requests; an idle canary; no group is founded on a restored log.
pub const FORM: u8 = 11;

/// Computes SHA-256 in hex. The caller brings it, so that the core needs no cryptography.
pub type Hasher<'a> = &'a dyn Fn(&[u8]) -> String;
