//! Notifications about a site's rollouts, so that nobody has to watch.

use serde::{Deserialize, Serialize};

use crate::{ClusterId, Code, DdbVersion, HostId, RolloutId, rollout::RolloutState};

/// The format version of a [`Notification`]. New fields keep it; a change to an existing field
/// would raise it.
pub const NOTIFICATION_FORMAT_VERSION: u32 = 1;

/// The occasion of a notification.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NotificationKind {
    /// A rollout has halted: an operator decides how it continues.
    Halted,
    /// A person is needed: a wait is past its deadline, or an alarm is raised.
    Waiting,
    /// An alarm has ended.
    Resolved,
    /// A rollout has ended, successfully or not.
    Ended,
    /// A test of whether notifications arrive.
    Test,
}

/// The document that the site's command reads and its webhook receives. Every field is always
/// present.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notification {
    /// [`NOTIFICATION_FORMAT_VERSION`].
    #[serde(rename = "form")]
    pub format_version: u32,
    /// Identifies the event, for deduplication: a notification that is sent twice has the same id.
    pub id: String,
    /// What happened.
    pub event: NotificationKind,
    /// The event in a plain sentence.
    pub text: String,
    /// What to do, with the exact command where there is one; empty where nothing is to be done.
    pub remedy: String,
    pub cluster: Option<ClusterId>,
    pub rollout: Option<RolloutId>,
    /// The rollout's state.
    pub state: Option<RolloutState>,
    pub target: Option<DdbVersion>,
    /// The change ticket of `--change`.
    #[serde(default)]
    pub change: Option<String>,
    /// The host that is being worked on.
    pub host: Option<HostId>,
    /// The code of the blocker.
    pub code: Option<Code>,
    /// When it happened, milliseconds since 1970.
    pub at_ms: u64,
}

impl Notification {
    /// A notification that only tests the channel.
    pub fn for_test(id: String, text: String, at_ms: u64) -> Self {
        Self {
            format_version: NOTIFICATION_FORMAT_VERSION,
            id,
            event: NotificationKind::Test,
            text,
            remedy: String::new(),
            cluster: None,
            rollout: None,
            state: None,
            target: None,
            change: None,
            host: None,
            code: None,
            at_ms,
        }
    }
}
