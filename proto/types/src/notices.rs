//! What a site is told of its rollouts, so that nobody has to watch.

use serde::{Deserialize, Serialize};

use crate::{ClusterId, Code, DdbVersion, HostId, RolloutId, rollout::RolloutState};

/// The form of a [`Notice`]. It grows by new fields only; a change of an old one would raise this.
pub const NOTICE_FORM: u32 = 1;

/// The occasion of a notification.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NoticeKind {
    /// A rollout has halted: a person decides how it goes on.
    Halted,
    /// A rollout has waited for a person for a while.
    Waiting,
    /// A rollout has ended, well or not.
    Ended,
    /// Somebody tries whether notices arrive.
    Test,
}

/// The document that the site's command reads, and that its webhook is sent. Every field is always there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notice {
    /// [`NOTICE_FORM`].
    pub form: u32,
    /// Names the event: one that is told twice has the same id both times.
    pub id: String,
    /// What happened.
    pub event: NoticeKind,
    /// It in a plain sentence.
    pub text: String,
    /// What to do, with the exact command where there is one; empty where nothing is to be done.
    pub remedy: String,
    pub cluster: Option<ClusterId>,
    pub rollout: Option<RolloutId>,
    /// Where the rollout stands.
    pub state: Option<RolloutState>,
    pub target: Option<DdbVersion>,
    /// The host whose turn it is.
    pub host: Option<HostId>,
    /// The code of what stands against it.
    pub code: Option<Code>,
    /// When it happened, milliseconds since 1970.
    pub at_ms: u64,
}

impl Notice {
    /// Makes one that only tries the way.
    pub fn test(id: String, text: String, at_ms: u64) -> Self {
        Self {
            form: NOTICE_FORM,
            id,
            event: NoticeKind::Test,
            text,
            remedy: String::new(),
            cluster: None,
            rollout: None,
            state: None,
            target: None,
            host: None,
            code: None,
            at_ms,
        }
    }
}
