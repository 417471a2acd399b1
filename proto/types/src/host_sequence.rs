//! The host sequence: its states, and what a host agent reports about its steps.

use serde::{Deserialize, Serialize};

use crate::{
    ClusterId, Code, DdbVersion, HostId, NodeAlias, RolloutId, Token, host::Processes, step::Step,
};

/// The state of a host agent's sequence.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "state")]
pub enum SequenceState {
    /// It has the order and is working on this step.
    Running { step: Step },
    /// Another tool holds the host, and may take it down. The tool's exit, or a reboot, releases
    /// the host.
    Lent,
    /// The host is up on the new version; the coordinator's checks and the close remain.
    Up,
    /// A guard refused before anything was disturbed; the host is as it was.
    Refused {
        /// Which step's guard.
        step: Step,
        /// The error code, which has a page.
        code: Code,
        /// A human-readable message.
        message: String,
    },
    /// A step failed and everything was undone: the host is up on the old version.
    Undone {
        /// The step that failed.
        step: Step,
        /// The error code, which has a page.
        code: Code,
        /// A human-readable message.
        message: String,
    },
    /// A step failed and left the host in a bad state: an operator is needed.
    Failed {
        step: Step,
        /// The error code, which has a page.
        code: Code,
        /// A human-readable message: what failed, and the resulting state.
        message: String,
        /// The first-start intent was recorded: there is no automatic rollback (S12).
        first_start: bool,
    },
    /// The fencing token is durably closed; nothing with it is accepted again (S3).
    Closed,
}

impl SequenceState {
    /// The host agent's message, if this state has one.
    pub const fn message_mut(&mut self) -> Option<&mut String> {
        match self {
            Self::Refused { message, .. }
            | Self::Undone { message, .. }
            | Self::Failed { message, .. } => Some(message),
            Self::Running { .. } | Self::Lent | Self::Up | Self::Closed => None,
        }
    }
}

/// A failed lock that was closed although nodes may be down. Its host stays disturbed (S1).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeftDown {
    pub cluster: ClusterId,
    pub token: Token,
    pub rollout: RolloutId,
    pub target: DdbVersion,
    /// A restart or a rollback blames no version.
    pub is_upgrade: bool,
    pub nodes: Vec<NodeAlias>,
    /// How the sequence has failed.
    pub failure: SequenceState,
}

/// What has become of an operator's request to leave a host down.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "state")]
pub enum LeaveDownStatus {
    Ordered,
    Refused { message: String },
    Done,
}

/// What a host agent reports: a step's start, progress or end, or a change of a node or of the
/// sequence.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "what")]
pub enum ReportKind {
    /// A step (or, with `undo`, its undoing) began.
    Started,
    /// The step has made progress.
    Progress {
        /// Done so far.
        done: u64,
        /// The total, 0 if unknown.
        total: u64,
        /// `bytes`, `nodes`, `files`.
        unit: String,
    },
    /// The step is done.
    Finished {
        /// Milliseconds by the host agent's monotonic clock.
        took_ms: u64,
        /// The summary without its routine details, if it has any.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        brief: Option<String>,
        /// The backup that was taken, where that was the step.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        backup: Option<VerifiedBackup>,
        /// Units that systemd stopped together with a node, and that are still down.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        units_down: Vec<String>,
        /// The processes that the step `join` has verified.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        processes: Option<Processes>,
        /// The memory-only objects that were absent: for `quiesce` before the stop, for `join`
        /// after the start.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        missing_objects: Vec<String>,
        /// The nodes whose failed startup script `join` has accepted.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        failed_scripts: Vec<String>,
        /// What leaves `join` in doubt about startup scripts, as sentences.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        script_warnings: Vec<String>,
    },
    Failed {
        /// The error code, which has a page.
        code: Code,
        /// A human-readable message.
        message: String,
    },
    /// One node went down or came up.
    Node {
        /// The node's name in its cluster.
        alias: NodeAlias,
        /// One of [`node_state`], or a description of what is taking long.
        state: String,
    },
    /// The lock is closed, and the host is left down. Events have it as [`SequenceState::Closed`].
    LeftDown {
        #[serde(rename = "mark")]
        left_down: Box<LeftDown>,
    },
    /// The sequence's state changed.
    State {
        /// The new state.
        state: SequenceState,
    },
}

/// The machine-readable states of [`ReportKind::Node`].
pub mod node_state {
    /// The node is being stopped.
    pub const STOPPING: &str = "stopping";
    /// Its process is gone.
    pub const STOPPED: &str = "stopped";
    /// The node is being started.
    pub const STARTING: &str = "starting";
    /// Its process runs.
    pub const STARTED: &str = "started";
    /// It has joined its cluster.
    pub const READY: &str = "ready";
}

impl ReportKind {
    /// Whether a probe of the cluster would find something new. A node that is still starting or
    /// stopping changes nothing yet.
    pub fn affects_cluster(&self) -> bool {
        use node_state::{READY, STARTED, STOPPED};
        if let Self::Node { state, .. } = self {
            return matches!(state.as_str(), STOPPED | STARTED | READY);
        }
        matches!(self, Self::State { .. } | Self::LeftDown { .. })
    }

    /// A finished step with nothing to report but its duration.
    pub const fn finished(took_ms: u64) -> Self {
        Self::finished_with(took_ms, None)
    }

    pub const fn finished_with(took_ms: u64, brief: Option<String>) -> Self {
        Self::Finished {
            took_ms,
            brief,
            backup: None,
            units_down: Vec::new(),
            processes: None,
            missing_objects: Vec::new(),
            failed_scripts: Vec::new(),
            script_warnings: Vec::new(),
        }
    }
}

/// One report of a host agent about a sequence. Durable ones carry their ledger position.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    pub host: HostId,
    /// The lock's fencing token; 0 for staging, which needs none.
    pub token: Token,
    /// The cluster of a staging report, which has no fencing token to identify it. A machine may
    /// serve several.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<ClusterId>,
    pub step: Step,
    /// This is about undoing the step.
    #[serde(default)]
    pub undo: bool,
    #[serde(rename = "happened")]
    pub kind: ReportKind,
    /// A human-readable observation: `4 of 4 processes gone after 1.2 s`. For a failed staging,
    /// the finding that a later rollout is to quote.
    #[serde(rename = "seen", default)]
    pub detail: String,
    /// Position in the ledger, 0 for a transient progress report that may be lost.
    pub position: u64,
    /// The ledger's running hash at this position ([`crate::lost_state::LedgerMark`]); empty for a
    /// transient report.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub chain: String,
    /// The host's wall clock, milliseconds since 1970; for display only.
    pub at_ms: u64,
}

impl Report {
    /// What the report is about, if that is not the step itself: the only progress of `quiesce` is
    /// the backup's pre-copy.
    pub fn activity(&self) -> Option<&'static str> {
        let is_precopy =
            self.step == Step::Quiesce && matches!(self.kind, ReportKind::Progress { .. });
        is_precopy.then_some("copying the backup while the nodes run")
    }

    /// The free-form texts from the host agent: everything else in a report has a small, bounded
    /// size.
    pub fn texts_mut(&mut self) -> Vec<&mut String> {
        let mut texts = vec![&mut self.detail, &mut self.chain];
        match &mut self.kind {
            ReportKind::Progress { unit: text, .. }
            | ReportKind::Failed { message: text, .. }
            | ReportKind::Node { state: text, .. } => texts.push(text),
            ReportKind::Finished {
                brief,
                backup,
                units_down,
                missing_objects,
                failed_scripts,
                script_warnings,
                ..
            } => {
                texts.extend(
                    backup.iter_mut().map(|backup| &mut backup.name).chain(units_down).chain(brief),
                );
                texts.extend(
                    missing_objects.iter_mut().chain(failed_scripts).chain(script_warnings),
                );
            }
            ReportKind::State { state } => texts.extend(state.message_mut()),
            ReportKind::LeftDown { left_down } => texts.extend(left_down.failure.message_mut()),
            ReportKind::Started => {}
        }
        texts
    }
}

/// The name and size of a backup that was read back.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerifiedBackup {
    /// The name of its directory.
    pub name: String,
    /// Its size.
    pub bytes: u64,
}
