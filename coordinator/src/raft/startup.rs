//! Prepares the store before the engine starts, and so before any peer is contacted.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_coordinator_core::Cmd;
use openraft::{EntryPayload, Membership, Vote};

use crate::raft::{Entry, Error, LogId, LogStore, NodeInfo, StateMachine, is_restored};

/// The first leader's first commands are within this many bytes of the start of the log.
const BEGINNING_BYTES: usize = 64 << 10;

/// Marks the state as diverged if the log began with a restore, and the state did not.
pub(super) fn detect_divergence(log: &LogStore, machine: &StateMachine) -> Result<(), Error> {
    let state = machine.state();
    if is_restored(state.incarnation) || log.log_state()?.last_purged_log_id.is_some() {
        return Ok(());
    }
    let entries = log.entries(&(..), BEGINNING_BYTES)?;
    let batches = entries.iter().filter_map(|entry| match &entry.payload {
        EntryPayload::Normal(batch) => Some(&batch.commands),
        EntryPayload::Blank | EntryPayload::Membership(_) => None,
    });
    let mut commands = batches.flatten().map(|stamped| &stamped.cmd);
    // The first leader founds the group before it takes the lease, unless it has a group from a restore.
    let first = commands.find(|cmd| matches!(cmd, Cmd::Found { .. } | Cmd::Lease { .. }));
    if matches!(first, Some(Cmd::Lease { .. })) { machine.mark_diverged() } else { Ok(()) }
}

/// Ensures that new members get a restored state. openraft sends a snapshot only in place of purged entries, so the
/// first entry is purged. A state without a log becomes a group of one here.
///
/// Each step is durable, and the next start resumes an interrupted run.
pub(super) fn purge_first_entry(
    log: &LogStore,
    machine: &StateMachine,
    (id, own): (u64, NodeInfo),
) -> Result<(), Error> {
    let before = log.log_state()?;
    if !is_restored(machine.state().incarnation) || before.last_purged_log_id.is_some() {
        return Ok(());
    }
    // The entry that openraft writes when it initializes a group.
    let first = LogId::default();
    if before.last_log_id.is_none() {
        let members = Membership::new(vec![BTreeSet::from([id])], BTreeMap::from([(id, own)]));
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

/// Keeps a diverged coordinator from resuming the leadership that it had when it exited: openraft would do so without
/// an election.
pub(super) fn resign_if_diverged(
    log: &LogStore,
    machine: &StateMachine,
    id: u64,
) -> Result<(), Error> {
    let diverged = machine.health().borrow().diverged;
    match log.vote()? {
        Some(vote) if diverged && vote.committed && vote.leader_id.node_id == id => {
            log.store_vote(&Vote { committed: false, ..vote })
        }
        Some(_) | None => Ok(()),
    }
}
