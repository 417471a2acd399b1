//! What a rollout's success does not vouch for.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{
    HostId,
    edited_files::list_files,
    memory::describe_objects,
    text::{join_names, quoted},
};

/// The events of each host's step `join` have all its warnings.
const WARNINGS_SHOWN_MAX: usize = 3;

/// Every reason for which something may go unchecked without holding a rollout back (S9).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SkipReason {
    CanaryOff,
    NoCanaryRows,
    NoCanaryTable,
    CanaryEnded,
    /// Only rollouts of earlier releases have this, and the next.
    OldObserver,
    OldWriter,
    NotProbed,
    Resting,
    Unconfirmed,
    FailedBefore,
    /// The check `nodes-up` or `serves` judges that node.
    NodeUnavailable,
    Unreadable,
    /// A follower controller does not list its batch jobs.
    LoginRefused,
    Inconclusive,
    Overridden,
    /// A feed has stopped in a repair or a rollback, or under an override.
    ToleratedSilence,
    /// A feed has flowed after the restart, and then ended on every node.
    ClosedMarket,
    #[serde(other)]
    Other,
}

impl SkipReason {
    pub const fn describe(self) -> &'static str {
        match self {
            Self::CanaryOff => "the canary is off",
            Self::NoCanaryRows => "the canary has written no row yet",
            Self::NoCanaryTable => "the canary's table does not exist",
            Self::CanaryEnded => "the canary has ended",
            Self::OldObserver => "the host agent that probes the cluster is too old",
            Self::OldWriter => "the host agent of the canary is too old",
            Self::NotProbed => "no node was queried yet",
            Self::Resting => "probes rest while a host is down",
            Self::Unconfirmed => "a probe has not passed, and is repeated",
            Self::FailedBefore => "no old node answers queries either",
            Self::NodeUnavailable => "a node is down, or fails queries",
            Self::Unreadable => "an answer cannot be read",
            Self::LoginRefused => "a follower controller refuses the login, and lists no batch job",
            Self::Inconclusive => "the results kept changing",
            Self::Overridden => "an operator has overridden it",
            Self::ToleratedSilence | Self::ClosedMarket => "no message arrives",
            Self::Other => "this version does not know why",
        }
    }
}

/// Objects are named `NODE/KIND/NAME`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Caveats {
    /// The objects whose loss an operator has accepted.
    pub given_up: BTreeSet<String>,
    /// The names that were given to `--accept-loss`, once a host may have stopped.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub accepted_losses: BTreeSet<String>,
    /// The objects on stopped hosts whose rows or messages an operator has given up.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub accepted_row_losses: BTreeSet<String>,
    /// The subscriptions that had messages before a stop, and none after it.
    pub silent_feeds: BTreeSet<String>,
    /// Those that had messages after it too, and then ended on every node.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub ended_feeds: BTreeSet<String>,
    /// The nodes on which a startup script has failed.
    pub failed_scripts: BTreeSet<String>,
    /// Doubts about startup scripts, as sentences: errors in a log, or a log that shows nothing.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub script_warnings: BTreeSet<String>,
    /// The checks that could not judge everything in a soak, by reason.
    pub not_checked: BTreeMap<SkipReason, BTreeSet<String>>,
    /// In a rollback: the edits that its upgrade has replaced.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub replaced_edits: BTreeSet<ReplacedEdits>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReplacedEdits {
    pub host: HostId,
    pub files: Vec<String>,
    /// The directory with the site's copies, as a pattern for a shell.
    pub copies: String,
}

impl ReplacedEdits {
    pub fn describe(&self) -> String {
        let Self { host, copies, .. } = self;
        let files = list_files(&self.files);
        format!(
            "the upgrade has replaced your edits on {host}, and a rollback does not restore them: \
             {files}; your copies are in `{copies}`"
        )
    }
}

impl Caveats {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Whether data may have stopped arriving, or files must be copied back.
    pub fn needs_follow_up(&self) -> bool {
        !self.silent_feeds.is_empty()
            || !self.failed_scripts.is_empty()
            || !self.replaced_edits.is_empty()
    }

    pub fn merge(&mut self, other: Self) {
        let Self {
            given_up,
            accepted_losses,
            accepted_row_losses,
            silent_feeds,
            ended_feeds,
            failed_scripts,
            script_warnings,
            not_checked,
            replaced_edits,
        } = other;
        self.given_up.extend(given_up);
        self.accepted_losses.extend(accepted_losses);
        self.accepted_row_losses.extend(accepted_row_losses);
        self.silent_feeds.extend(silent_feeds);
        self.ended_feeds.extend(ended_feeds);
        self.failed_scripts.extend(failed_scripts);
        self.script_warnings.extend(script_warnings);
        self.replaced_edits.extend(replaced_edits);
        for (exemption, checks) in not_checked {
            self.not_checked.entry(exemption).or_default().extend(checks);
        }
    }

    /// One phrase for each kind.
    pub fn describe(&self) -> Vec<String> {
        let mut phrases = Vec::new();
        if !self.given_up.is_empty() {
            phrases.push(format!("given up: {names}", names = describe_objects(&self.given_up)));
        }
        let accepted = Vec::from_iter(self.accepted_losses.difference(&self.given_up));
        if !accepted.is_empty() {
            phrases.push(format!("accepted loss: {names}", names = quoted(&join_names(accepted))));
        }
        if !self.accepted_row_losses.is_empty() {
            let names = describe_objects(&self.accepted_row_losses);
            phrases.push(format!("accepted loss of rows and messages in memory: {names}"));
        }
        if !self.silent_feeds.is_empty() {
            let names = describe_objects(&self.silent_feeds);
            phrases.push(format!("got no messages after a restart: {names}"));
        }
        if !self.ended_feeds.is_empty() {
            let names = describe_objects(&self.ended_feeds);
            phrases.push(format!("ended on every node, as when a market closes: {names}"));
        }
        if !self.failed_scripts.is_empty() {
            let nodes = join_names(&self.failed_scripts);
            phrases.push(format!("a startup script has failed on `{nodes}`"));
        }
        phrases.extend(self.script_warnings.iter().take(WARNINGS_SHOWN_MAX).cloned());
        if let omitted @ 1.. = self.script_warnings.len().saturating_sub(WARNINGS_SHOWN_MAX) {
            phrases.push(format!("and {omitted} more like this"));
        }
        phrases.extend(self.replaced_edits.iter().map(ReplacedEdits::describe));

        for (exemption, checks) in &self.not_checked {
            let checks = join_names(checks);
            phrases.push(format!("not checked: `{checks}` ({why})", why = exemption.describe()));
        }
        phrases
    }
}
