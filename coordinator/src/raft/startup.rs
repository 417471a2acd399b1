//! Prepares the store before the engine starts, and so before any peer is contacted.

use std::collections::BTreeMap;

use openraft::{EntryPayload, Membership};

use crate::raft::{Entry, Error, LogStore, NodeInfo, StateMachine, is_restored, log_id};

/// Ensures that new members get a restored state. openraft sends a snapshot only in place of purged
/// entries, so the first entry is purged. A state without a log becomes a group of one here.
///
/// Each step is durable, and the next start resumes an interrupted run.
pub(super) fn purge_first_entry(
    log: &LogStore,
    machine: &StateMachine,
    (id, local_node): (u64, NodeInfo),
) -> Result<(), Error> {
    let log_state = log.log_state()?;
    if !is_restored(machine.state().incarnation) || log_state.last_purged_log_id.is_some() {
        return Ok(());
    }

    let first = log_id(0, 0, 0);
    if log_state.last_log_id.is_none() {
        let members = Membership::from(BTreeMap::from([(id, local_node)]));
        log.append_durably(vec![Entry {
            log_id: first,
            payload: EntryPayload::Membership(members),
        }])?;
        tracing::info!(coordinator = id, "formed a group of one");
    }

    if machine.applied().is_none() {
        machine.replay(log.entries(&(..=first.index), usize::MAX)?)?;
    }
    log.purge_up_to(first)
}
