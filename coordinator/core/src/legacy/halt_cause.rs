//! The one cause of a halt, as format 14 stored it.

use grayfin_types::reason::Reason;
use serde::{Deserialize, Serialize};

/// What the checks saw during a halt.
///
/// Needed up to format 14.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HaltCause {
    /// The first cause, or another failure that has outlasted it.
    Standing(Reason),
    Gone,
}
