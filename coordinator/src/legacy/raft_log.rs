//! Finds the damage that older builds left behind, when the log is opened.

use grayfin_coordinator_core::Cmd;
use openraft::{EntryPayload, LogState};

use super::{COMMITTED, LogStore, PURGED};
use crate::raft::{Error, StateMachine, is_restored};

/// The first leader's first commands are within this many bytes of the start of the log.
const BEGINNING_BYTES: usize = 64 << 10;

/// Marks the state as diverged if the log began with a restore, and the state did not.
///
/// Needed up to format 10.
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
    // The first leader founds the group before it takes the lease, unless it has a group from a
    // restore.
    let first = commands.find(|cmd| matches!(cmd, Cmd::Bootstrap { .. } | Cmd::Lease { .. }));
    if matches!(first, Some(Cmd::Lease { .. })) { machine.mark_diverged() } else { Ok(()) }
}

impl LogStore {
    /// Older builds purged the log before the snapshot that replaces it was installed, so a crash
    /// could leave a gap between state and log. The log is cut back to the state, and the
    /// leader sends the rest again.
    ///
    /// Needed up to format 10.
    pub(super) fn roll_back_interrupted_install(&self) -> Result<(), Error> {
        let applied = self.machine.applied();
        let LogState { last_purged_log_id, last_log_id } = self.log_state()?;
        let has_gap = last_purged_log_id > applied;
        if !has_gap {
            return Ok(());
        }
        let Some(last) = last_log_id else { return Ok(()) };

        let saved = self.file.save_copy()?;
        self.open_marker.record_truncation(applied.map_or(0, |id| id.index + 1))?;
        self.machine.roll_back(last, |connection| {
            connection.execute("DELETE FROM log", []).map_err(|e| self.file.sql_error(e))?;
            self.file.put_meta(connection, COMMITTED, &applied)?;
            match applied {
                Some(applied) => self.file.put_meta(connection, PURGED, &applied),
                None => self.file.delete_meta(connection, PURGED),
            }
        })?;
        tracing::warn!(saved = %saved.display(), "a snapshot was not installed to its end: the leader sends it again");
        Ok(())
    }
}
