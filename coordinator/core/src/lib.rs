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

pub mod apply;
pub mod decide;
pub mod fleet;
mod forecast;
pub mod gates;
pub mod health;
pub mod legacy;
pub mod packages;
pub mod plan;
pub mod state;
pub mod status_view;
pub mod view;
pub mod ways_out;

pub use apply::{Applied, TOKEN_LEAP, apply, restore};
pub use decide::permit::permit;
pub use decide::{Actions, decide};
pub use state::{
    State,
    commands::{Cmd, Response, StampedCmd},
};
pub use view::View;

/// The format version of what coordinators store and send each other: commands, the state, and the
/// effect of applying a command. Any change to one of them increments it. An older build refuses a
/// newer format, because it would silently drop what it does not know.
///
/// 2: debts record which host agents were notified of them. 3: hosts are not all prepared
/// concurrently. 4: each host agent configures its own controller, and there are no debts; hosts
/// join with tokens. 5: fleets. 6: events store a bounded amount of a host's reports. 7: DolphinDB
/// supplies market calendars. 8: a retry finishes what could not be undone, even after its lock was
/// broken; a machine counts for every cluster that it serves. 9: the canary reports per
/// storage engine; plans name why their versions may run side by side, and upgrades can prove that
/// for other clusters; host agents store long chunk lists. 10: other tools take turns; units that
/// did not restart. 11: a turn lasts as long as its tool; lost rows, vouches and request digests;
/// an idle canary; no group is bootstrapped on a restored log. 12: upgraded nodes are watched and
/// judged; unverified rows. 13: plans keep the options of their request; failed hosts and versions;
/// rollbacks. 14: calendars know their years; commands name their format; failures have a cause,
/// and count in other clusters. 15: hosts without an undo; pipelines that are no longer judged;
/// baselines know their time. 16: objects that are expected back, or stayed missing; edited files;
/// a rollback target belongs to controllers, not to a name; alarms, muted hosts and the clocks of
/// waits. 17: caveats, flowing feeds, and the losses that a resume accepts; the history of
/// changes. 18: a repair keeps the canary's table; the nodes that fail their probes, or refused
/// writes before; exits on a full volume. 19: isolations; the consent to a loss of rows in memory; accepted
/// losses are caveats; batch jobs that are expected back by name; the outages of nodes; a plan's
/// known risks; the hosts that have failed in a rollout.
pub const FORMAT_VERSION: u8 = 19;

/// Computes SHA-256 in hex. The caller supplies it, so that the core needs no cryptography.
pub type Hasher<'a> = &'a dyn Fn(&[u8]) -> String;
