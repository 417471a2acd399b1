//! Compaction: a checkpoint replaces all entries so far.
//!
//! It takes no position of its own, and changes no running hash. So neither coordinators nor
//! high-water marks notice it.

use std::collections::BTreeSet;

use grayfin_agent_core::{
    EntryBody, IllegalTransition, LedgerEntry, State,
    entries::{self, Event},
    fold_from,
};
use grayfin_types::{HostId, host_sequence::Report};
use serde::{Deserialize, Serialize};

use crate::ledger::hash_chain::HashChain;

/// Reports that a checkpoint keeps: those of several locks. Coordinators have all reports of a lock
/// before they close it, and ask again only if their state was restored.
pub(super) const REPORTS_KEPT: usize = 256;

/// All that is still needed of the entries up to a position at which no lock was open.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Checkpoint {
    /// The state folded from those entries.
    pub(super) state: State,
    /// The running hash at every position (S8). Coordinators that were restored from a backup,
    /// however old, ask for the last one that they knew.
    pub(super) chain: HashChain,
    /// The digests that steps have recorded, which distinguish this host's own backups from
    /// others.
    digests: BTreeSet<String>,
    /// The newest reports of those entries.
    reports: Vec<Report>,
}

/// What a ledger's file holds.
#[derive(Debug, Default)]
pub(super) struct Contents {
    /// The default if the ledger was never compacted.
    pub(super) checkpoint: Checkpoint,
    /// The entries after the checkpoint.
    pub(super) entries: Vec<LedgerEntry>,
}

impl Contents {
    pub(super) fn state(&self) -> Result<State, IllegalTransition> {
        fold_from(self.checkpoint.state.clone(), &self.entries)
    }

    pub(super) fn digests(&self) -> impl Iterator<Item = &str> {
        let journal_digests = self.entries.iter().filter_map(|entry| {
            let EntryBody::Sequence { event: Event::Journal { value, .. }, .. } = &entry.body
            else {
                return None;
            };
            value.get("digest")?.as_str()
        });
        self.checkpoint.digests.iter().map(String::as_str).chain(journal_digests)
    }

    /// Lists the reports, oldest first.
    pub(super) fn reports(&self, host: &HostId, chain: &HashChain) -> impl Iterator<Item = Report> {
        let positions = self.checkpoint.state.position.saturating_add(1)..;
        let report =
            |(position, entry)| entries::entry_report(host, position, &chain.at(position), entry);
        self.checkpoint
            .reports
            .iter()
            .cloned()
            .chain(positions.zip(&self.entries).filter_map(report))
    }

    /// Builds a checkpoint of all contents. `state` and `chain` are those after the last entry.
    pub(super) fn to_checkpoint(
        &self,
        host: &HostId,
        state: &State,
        chain: &HashChain,
    ) -> Checkpoint {
        let mut reports: Vec<Report> = self.reports(host, chain).collect();
        reports.drain(..reports.len().saturating_sub(REPORTS_KEPT));
        let digests = self.digests().map(str::to_owned).collect();
        Checkpoint { state: state.clone(), chain: chain.clone(), digests, reports }
    }
}
