//! The types that every part of Grayfin shares: ids, versions, facts, plans, steps, checks, events
//! and error codes.
//!
//! Nothing here decides or acts. The types are plain data with `serde` forms; the documents among
//! them ([`host::HostFacts`], [`cluster::ClusterFacts`], [`plan::Plan`], [`host_sequence::Report`],
//! [`events::Event`], [`rollout::RolloutStatus`]) travel inside the gRPC envelope as JSON, are
//! stored verbatim as evidence, and are what `--json` prints. [`SCHEMA`] is their schema version.

pub mod assessment;
pub mod calendar;
pub mod caveats;
mod checks;
pub mod cluster;
pub mod consent;
pub mod edited_files;
pub mod events;
pub mod fleet;
pub mod health;
pub mod hooks;
pub mod host;
pub mod host_sequence;
pub mod ids;
pub mod known_problems;
pub mod legacy;
pub mod lost_state;
pub mod memory;
mod names;
pub mod notifications;
pub mod packages;
pub mod pipelines;
pub mod plan;
pub mod proofs;
pub mod reason;
pub mod remedy;
pub mod rollback;
pub mod rollout;
mod rollout_kind;
pub mod rule;
pub mod scheduled_jobs;
pub mod serving;
pub mod start_command;
pub mod status_view;
pub mod step;
pub mod subscriptions;
pub mod temporary_settings;
pub mod text;
pub mod traffic;
pub mod version;
pub mod vouch;
pub mod ways_out;
pub mod windows;

pub use checks::CheckName;
pub use ids::{
    ClusterId, FleetRolloutId, Generation, HostId, Incarnation, LedgerId, NodeAlias, OrderNumber,
    RolloutId, Seq, Term, Token,
};
pub use names::{CanaryState, ChunkState, ObjectKind, RaftGroupKind, VolumePurpose};
pub use reason::Code;
pub use remedy::Remedy;
pub use rollout_kind::RolloutKind;
pub use version::DdbVersion;

/// The schema version of the JSON documents. A reader refuses a higher one.
pub const SCHEMA: u32 = 1;

/// The maximum bytes of foreign text in an error: enough to find the place, but an input of
/// megabytes cannot flood terminal, ledger and event log.
pub const FOREIGN_MAX: usize = 500;
