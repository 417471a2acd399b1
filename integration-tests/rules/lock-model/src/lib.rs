//! The lock protocol (S1 to S3), checked in every reachable state within bounds.
//!
//! Nothing of the protocol is written a second time here. The coordinators are
//! [`grayfin_coordinator_core::apply()`] over its real state, the host agents are the real fold of the
//! ledger, the real fence and the real sequence of `grayfin-agent-core`. The model adds what lies
//! between them: which message arrives when, twice or never, who crashes, who is restored from what.
//! Each distinct real state is kept once under a number, and each answer is computed once.
//!
//! # What is modelled
//!
//! - Three host agents, and one or two clusters. With two clusters each has a rollout at the same time, and one, two or all
//!   three machines serve both (`shared=`). With one or two, each cluster can have a locked host at the same time; with
//!   three never.
//! - With `tool=1`, a tool that takes the turn of one host from another machine, and an upgrade after it. The tool outlives
//!   reboots of the host, and signals that end its client's child.
//! - With `repair=1`, a failed host that is left down, and a rollout after it. That host stays disturbed.
//! - Up to two groups of coordinators: the one that leads, and one that was restored or cloned from an older copy of its
//!   state.
//! - Messages. Whatever a coordinator ever wanted to send can arrive at any time, in any order and any number of times,
//!   also after a release, a skip, a break or a pause. Coordinators that lost the lead are in the model through their
//!   messages.
//!
//! Gates are left out: the model grants and closes whenever `apply` allows it, which is more often than the real decisions
//! do. Texts, and counters that only number events, are taken out before states are compared.
//!
//! - **Without a bound**: loss, delay, repetition and order of messages; lost answers; when each step happens; a host agent
//!   that is killed while it waits for a permit to stop nodes; a permit that comes late.
//! - **Bounded**: tokens; operators' acts (pause, resume, abort, retry, skip, roll back, break, declare dead, leave down,
//!   acknowledge, a second rollout); steps that fail and machines that restart; changes of the leader; restores and clones of the coordinators'
//!   state; ledgers that are lost or replaced by an older copy; machines that are switched off for good.
//!
//! When a ledger is lost or old, the host agent's sessions end, and with them every message to its old process. The real
//! transport works like that too: a session is one HTTP/2 stream.
//!
//! # What must be true
//!
//! - **S1**: at most one host of each cluster is disturbed, whichever rollout did it. While a tool lives, no other host is
//!   locked.
//! - **S2**: at most one lock of each cluster is open, and every other host agent of its clusters has promised the token of
//!   a disturbed host. Host agents that were told that their ledger is old, or that have spoken to nobody since, do not
//!   count: they promise nothing and take no order. A host that is registered anew takes the token floor over before it
//!   works.
//! - **S3**: the coordinators that gave a lock remember it until the host's agent has closed it, and a closed token is
//!   never opened again.
//!
//! After every command `apply` checks the coordinator's own invariants (I1 to I12) as well.
//!
//! # Running it
//!
//! `cargo test -p lock-model` checks small bounds in about a minute of processor time. Larger ones are one command each:
//!
//! ```text
//! cargo run --release -p lock-model -- tokens=2 acts=2 power=1
//! cargo run --release -p lock-model -- tokens=1 clones=1 leads=1
//! cargo run --release -p lock-model -- tokens=2 shared=2 acts=1
//! cargo run --release -p lock-model -- tokens=2 acts=2 without=BreakClosesNothing only=S1
//! ```
//!
//! It prints the number of states, each property, and for one that is violated the shortest way there, act by act. `bounds.txt` beside the
//! model lists the bounds that were checked, up to ten million states, and what is violated if a rule is left out
//! (`without=`).

pub mod actions;
pub mod agent;
pub mod coordinator;
pub mod intern;
pub mod model;
pub mod properties;
pub mod rules;
mod transitions;
pub mod values;
pub mod world;
