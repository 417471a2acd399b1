//! Repairs the damage that older builds left behind.
//!
//! A restored state is not in its log. Older builds sent new members only the log, so those have a
//! *diverged* state: the right entries, applied to an empty state. Their logs and votes are intact,
//! and a repair replaces only the state.

use std::sync::Arc;

use openraft::EntryPayload;
use rusqlite::Connection;

use super::{
    ACKNOWLEDGED, DIVERGED, LiveState, SNAPSHOT_DATA, SNAPSHOT_META, StateMachine, apply_batch,
    decode_snapshot, encode_snapshot, snapshot_meta,
};
use crate::raft::{Error, LogId, LogStore, SnapshotMeta, database::Durability, is_restored};

impl StateMachine {
    /// Saves a copy of the whole store before its state is overwritten.
    ///
    /// Needed up to format 10.
    pub(crate) fn save_copy(&self) -> Result<(), Error> {
        let saved = self.file.save_copy()?;
        tracing::warn!(saved = %saved.display(), "the diverged state of this coordinator is saved before it is replaced");
        Ok(())
    }

    /// Whether the state would be diverged if its group began with a restore, and is not marked so
    /// yet. False for a new member that has applied nothing: it gets a snapshot.
    ///
    /// Needed up to format 10.
    pub(crate) fn may_be_diverged(&self) -> bool {
        let is_marked = self.health.borrow().diverged;
        let published = self.read_published();
        !is_marked && published.applied.is_some() && !is_restored(published.state.incarnation)
    }

    /// Records that the group began with a restore. Unless the state descends from that, it is
    /// diverged from now on.
    ///
    /// Needed up to format 10.
    pub(crate) fn mark_diverged(&self) -> Result<(), Error> {
        let mut live = self.lock_live();
        if !live.diverged && !is_restored(live.state.incarnation) {
            self.file.write(Durability::Full, |c| self.file.put_meta(c, DIVERGED, &true))?;
            live.diverged = true;
            self.publish(live);
        }
        Ok(())
    }

    /// Replaces a diverged state with a healthy member's snapshot, plus the entries that were
    /// applied here since.
    ///
    /// Needed up to format 10.
    pub(crate) fn repair(
        &self,
        log: &LogStore,
        meta: &SnapshotMeta,
        data: &[u8],
    ) -> Result<(), Error> {
        let (mut state, events) = decode_snapshot(data)
            .map_err(|detail| self.file.damaged_error("a received snapshot", detail))?;

        let mut live = self.lock_live();
        if !live.health().diverged {
            return Ok(());
        }
        if !is_restored(state.incarnation) {
            return Err(Error::Unusable("the snapshot lacks the state that was restored"));
        }
        if live.applied < meta.last_log_id {
            return Err(Error::Unusable(
                "it has not caught up with the log yet: type the command again in a moment",
            ));
        }

        let [from, end] =
            [meta.last_log_id, live.applied].map(|id| id.map_or(0, |id| id.index + 1));
        let entries = log.entries(&(from..end), usize::MAX)?;
        let has_all_entries = entries.iter().map(|entry| entry.log_id.index).eq(from..end);
        if !has_all_entries {
            return Err(Error::Unusable(
                "the restored coordinator is too far behind it: continue with that one alone, as \
                 `grayfin help GF0609` says",
            ));
        }

        let mut effects = Vec::new();
        for entry in &entries {
            if let EntryPayload::Normal(batch) = &entry.payload {
                apply_batch(&mut state, batch, &mut effects);
            }
        }

        self.save_copy()?;
        let mut next = LiveState { state: Arc::new(state), diverged: false, ..live.clone() };
        self.file.write(Durability::Full, |connection| {
            self.replace_events(connection, &events)?;
            self.store_effects(connection, &effects)?;
            // The stored snapshot is diverged too, and would go to the next newcomer.
            let data = encode_snapshot(&next.state, &self.all_events(connection)?)?;
            self.store_snapshot(connection, &snapshot_meta(next.applied, &next.membership), &data)?;
            self.file.delete_meta(connection, DIVERGED)?;
            self.store_state(connection, &mut next)
        })?;

        *live = next;
        self.publish(live);
        self.report_violations(&effects);
        self.changes.send_modify(|count| *count = count.wrapping_add(1));
        Ok(())
    }

    /// Runs `cut`, which truncates the log from `last` back to the state. A quorum may have counted
    /// on those entries, so their last id is persisted: no candidate with a shorter log gets
    /// this coordinator's vote.
    ///
    /// Needed up to format 10.
    pub(crate) fn roll_back(
        &self,
        last: LogId,
        cut: impl FnOnce(&Connection) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut live = self.lock_live();
        let last = live.acknowledged.map_or(last, |previous| previous.max(last));
        self.file.write(Durability::Full, |connection| {
            self.file.put_meta(connection, ACKNOWLEDGED, &last)?;
            // The snapshot ends before the start of the truncated log. openraft builds another one.
            self.file.delete_meta(connection, SNAPSHOT_META)?;
            self.file.delete_meta(connection, SNAPSHOT_DATA)?;
            cut(connection)
        })?;

        live.acknowledged = Some(last);
        self.publish(live);
        Ok(())
    }
}
