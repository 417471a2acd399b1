//! The history of changes, by which coordinators notice that they run on an older copy of their
//! state (S8).
//!
//! A copy cannot tell by itself: a snapshot of a virtual machine takes every local file back. So
//! each change that must not be forgotten gets a number and a running hash, and host agents keep
//! the newest. A number alone would not do, because the copy may have made as many changes since.

use std::collections::{BTreeMap, VecDeque};

use grayfin_types::{ClusterId, HostId, lost_state::HistoryMark};
use serde::{Deserialize, Serialize};

use crate::state::{Rollout, State};

/// How many changes can be compared. A host agent that has missed more says nothing about them.
pub const CHANGES_KEPT: usize = 2_000;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// The number of the newest change.
    count: u64,
    /// When it was made, milliseconds since 1970.
    at_ms: u64,
    /// The running hash after each of the newest changes, oldest first.
    digests: VecDeque<u32>,
    /// Only a new incarnation clears these.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub rewinds: BTreeMap<ClusterId, Rewind>,
}

/// A host agent's evidence that the coordinators have gone back in time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rewind {
    pub witness: HostId,
    /// When the change was made that it knows and they lack, milliseconds since 1970.
    pub change_ms: u64,
}

impl History {
    /// Appends a change. `next_digest` gets the running hash before it.
    pub(crate) fn record(&mut self, at_ms: u64, next_digest: impl FnOnce(u32) -> u32) {
        let digest = next_digest(self.digests.back().copied().unwrap_or_default());
        if self.digests.len() >= CHANGES_KEPT {
            self.digests.pop_front();
        }
        self.digests.push_back(digest);
        self.count = self.count.saturating_add(1);
        self.at_ms = at_ms;
    }
}

impl State {
    /// Returns the newest change, for host agents to keep.
    pub fn history_mark(&self) -> Option<HistoryMark> {
        Some(HistoryMark {
            group: self.group.clone(),
            incarnation: self.incarnation,
            number: self.history.count,
            digest: *self.history.digests.back()?,
            at_ms: self.history.at_ms,
        })
    }

    /// Whether a mark proves a change that this state lacks. One of another incarnation proves
    /// nothing: an operator has accepted that loss, or the host agent refuses these coordinators.
    pub(crate) fn has_forgotten(&self, mark: &HistoryMark) -> bool {
        if mark.group != self.group || mark.incarnation != self.incarnation {
            return false;
        }
        let Some(age) = self.history.count.checked_sub(mark.number) else { return true };
        let age = usize::try_from(age).unwrap_or(usize::MAX);
        self.history.digests.iter().rev().nth(age).is_some_and(|digest| *digest != mark.digest)
    }

    /// Whether a host agent of the cluster has shown that these coordinators went back in time.
    pub fn is_rewound(&self, cluster: &ClusterId) -> bool {
        self.history.rewinds.contains_key(cluster)
    }

    /// The same for any cluster that a rollout disturbs.
    pub(crate) fn is_held_by_rewind(&self, rollout: &Rollout) -> bool {
        self.clusters_of(rollout).any(|cluster| self.is_rewound(cluster))
    }
}
