//! The host sequence: its states, and what a host agent reports about its steps.

use serde::{Deserialize, Serialize};

use crate::{ClusterId, Code, HostId, NodeAlias, Token, step::Step};

/// Where a host agent's sequence stands.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "state")]
pub enum SequenceState {
    /// It has the order and is working on this step.
    Running { step: Step },
    /// Another tool has the host, and may take it down. Its end, or a restart of the machine, gives the host back.
    Lent,
    /// The host is up on the new version; the coordinator's gates and the close are left.
    Up,
    /// A guard refused before anything was disturbed; the host is as it was.
    Refused {
        /// Which step's guard.
        step: Step,
        /// The error code, which has a page.
        code: Code,
        /// In a person's words.
        message: String,
    },
    /// A step failed and everything was undone: the host is up on the old version.
    Undone {
        /// The step that failed.
        step: Step,
        /// The error code, which has a page.
        code: Code,
        /// In a person's words.
        message: String,
    },
    /// A step failed and the host is not as it should be: a person is needed.
    Failed {
        step: Step,
        /// The error code, which has a page.
        code: Code,
        /// In a person's words: what failed, and where things stand.
        message: String,
        /// The first-start intent was recorded: there is no way back by itself (S12).
        first_start: bool,
    },
    /// The token is durably closed; nothing of it is accepted again (S3).
    Closed,
}

impl SequenceState {
    /// Returns what the host agent says about it, where it says something.
    pub const fn message_mut(&mut self) -> Option<&mut String> {
        match self {
            Self::Refused { message, .. }
            | Self::Undone { message, .. }
            | Self::Failed { message, .. } => Some(message),
            Self::Running { .. } | Self::Lent | Self::Up | Self::Closed => None,
        }
    }
}

/// What a host agent reports: a step's start, progress or end, or a change of a node or of the sequence.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "what")]
pub enum ReportKind {
    /// A step (or, with `undo`, its undoing) began.
    Started,
    /// It goes on.
    Progress {
        /// Done so far.
        done: u64,
        /// In all, 0 if not known.
        total: u64,
        /// `bytes`, `nodes`, `files`.
        unit: String,
    },
    /// It is done.
    Finished {
        /// Milliseconds by the host agent's monotonic clock.
        took_ms: u64,
        /// The backup that was taken, where that was the step.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        backup: Option<VerifiedBackup>,
        /// Units that systemd had stopped together with a node, and that do not run again.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        units_down: Vec<String>,
    },
    Failed {
        /// The error code, which has a page.
        code: Code,
        /// In a person's words.
        message: String,
    },
    /// One node went down or came up.
    Node {
        /// The node's name in its cluster.
        alias: NodeAlias,
        /// One of [`node_state`], or words about what takes so long.
        state: String,
    },
    /// The sequence's state changed.
    State {
        /// The new state.
        state: SequenceState,
    },
}

/// What [`ReportKind::Node`] says that programs go by.
pub mod node_state {
    /// It is told to end.
    pub const STOPPING: &str = "stopping";
    /// Its process is gone.
    pub const STOPPED: &str = "stopped";
    /// It is told to start.
    pub const STARTING: &str = "starting";
    /// Its process runs.
    pub const STARTED: &str = "started";
    /// It has joined its cluster.
    pub const READY: &str = "ready";
}

impl ReportKind {
    /// Tells whether a look at the cluster would find something new. A node on its way up or down changes nothing yet.
    pub fn changes_the_cluster(&self) -> bool {
        use node_state::{READY, STARTED, STOPPED};
        if let Self::Node { state, .. } = self {
            return matches!(state.as_str(), STOPPED | STARTED | READY);
        }
        matches!(self, Self::State { .. })
    }

    /// A step is done, and there is no more to say than how long it took.
    pub const fn finished(took_ms: u64) -> Self {
        Self::Finished { took_ms, backup: None, units_down: Vec::new() }
    }
}

/// One report of a host agent about a sequence. Durable ones carry their ledger position.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    pub host: HostId,
    /// The lock's token; 0 for staging, which needs none.
    pub token: Token,
    /// The cluster that is staged for: no token says it. A machine may serve several.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<ClusterId>,
    pub step: Step,
    /// This is about undoing the step.
    #[serde(default)]
    pub undo: bool,
    pub happened: ReportKind,
    /// What was seen, for people: `4 of 4 processes gone after 1.2 s`.
    #[serde(default)]
    pub seen: String,
    /// Position in the ledger, 0 for a passing progress report that may be lost.
    pub position: u64,
    /// The ledger's running hash at this position ([`crate::lost_state::LedgerMark`]); empty for a
    /// passing report.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub chain: String,
    /// The host's wall clock, milliseconds since 1970; for display only.
    pub at_ms: u64,
}

impl Report {
    /// Returns the texts that the host agent chose: everything else in a report has a small size of its own.
    pub fn texts_mut(&mut self) -> Vec<&mut String> {
        let mut texts = vec![&mut self.seen, &mut self.chain];
        match &mut self.happened {
            ReportKind::Progress { unit: text, .. }
            | ReportKind::Failed { message: text, .. }
            | ReportKind::Node { state: text, .. } => texts.push(text),
            ReportKind::Finished { backup, units_down, .. } => {
                texts.extend(backup.iter_mut().map(|taken| &mut taken.name).chain(units_down));
            }
            ReportKind::State { state } => texts.extend(state.message_mut()),
            ReportKind::Started => {}
        }
        texts
    }
}

/// The name and size of a backup that was read back.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerifiedBackup {
    /// Its folder's name.
    pub name: String,
    /// How much it holds.
    pub bytes: u64,
}
