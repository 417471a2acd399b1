//! A host in a rollout.

use grayfin_types::{
    Code, HostId, Token,
    host_sequence::{Report, SequenceState},
    rollout::HostPhase,
};
use serde::{Deserialize, Serialize};

/// How far a host's package is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "staging")]
pub enum Staging {
    /// On the target already.
    NotNeeded,
    /// Not ordered yet.
    Waiting,
    /// Its agent was told to check and unpack it.
    Ordered,
    /// Checked and unpacked.
    Done,
    /// It failed.
    Failed {
        /// The code of the failure.
        code: Code,
        /// In a person's words.
        message: String,
    },
}

/// How a host's part ends when its lock is closed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "as")]
pub enum CloseAs {
    /// On the new version, gates passed.
    Done,
    /// An operator left it out.
    Skipped {
        /// The operator's reason.
        reason: String,
    },
    /// The rollout is aborted.
    Aborted,
}

/// An answer to a request for a permit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GoRecord {
    /// The request's number.
    pub request: u64,
    /// True if the nodes were allowed to stop.
    pub allowed: bool,
}

/// One host of a rollout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostRun {
    /// The host.
    pub host: HostId,
    /// Where it stands.
    pub phase: HostPhase,
    /// Its package.
    pub staging: Staging,
    /// What its agent said last.
    pub sequence: Option<SequenceState>,
    /// The token it works, or worked, under.
    pub token: Option<Token>,
    /// Its agent was permitted to stop nodes: it counts as disturbed until its lock is closed.
    pub disturbed: bool,
    /// Raised by each retry and resume, and by a host that has to come up once more: waits begin anew.
    pub attempt: u32,
    /// How it ends when the lock is closed.
    pub close_as: Option<CloseAs>,
    /// An operator's retry came while the machine was being restarted, or the host came too late for its window:
    /// its turn comes again when it is up.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub retry_when_up: bool,
    /// The last answer to a request for a permit.
    pub last_go: Option<GoRecord>,
    /// When its lock took effect, milliseconds since 1970.
    pub started_ms: Option<u64>,
    /// When its lock was released.
    pub ended_ms: Option<u64>,
    /// Name and bytes of its backup.
    pub backup: Option<(String, u64)>,
    /// When progress was recorded last, by the host's own wall clock.
    pub progress_ms: u64,
    /// About how many bytes of its agent's reports the events keep.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub reported_bytes: u64,
}

/// How much of one host's reports a rollout's events keep: what a host agent says in a turn is a thousandth of it.
const REPORTS_MAX: u64 = 16 << 20;

/// What a report takes beside its texts.
const REPORT_BYTES: u64 = 512;

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde calls it with a reference")]
const fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl HostRun {
    /// Counts a report, and tells whether the events have room for it. One that they do not keep counts all
    /// the same: whoever has stolen a host agent's key fills no coordinator's disk.
    pub(crate) fn keeps(&mut self, report: &mut Report) -> bool {
        let texts: usize = report.texts_mut().iter().map(|text| text.len()).sum();
        let bytes = REPORT_BYTES.saturating_add(u64::try_from(texts).unwrap_or(u64::MAX));
        self.reported_bytes = self.reported_bytes.saturating_add(bytes).min(REPORTS_MAX);
        self.reported_bytes < REPORTS_MAX
    }

    /// Tells whether nothing more is to be done here.
    pub const fn ended(&self) -> bool {
        matches!(self.phase, HostPhase::Done | HostPhase::Skipped)
    }

    /// Tells whether this host's turn is now.
    pub const fn in_turn(&self) -> bool {
        match self.phase {
            HostPhase::Granting
            | HostPhase::Working { .. }
            | HostPhase::Recovering
            | HostPhase::Closing
            | HostPhase::Failed => self.token.is_some() && self.ended_ms.is_none(),
            HostPhase::Waiting | HostPhase::Staged | HostPhase::Done | HostPhase::Skipped => false,
        }
    }
}
