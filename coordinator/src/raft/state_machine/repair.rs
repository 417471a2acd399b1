//! Replaces a state that is diverged, or differs from the leader's. Its log and vote are intact, and
//! stay.

use std::sync::Arc;

use openraft::EntryPayload;

use super::{
    DIVERGED, LiveState, StateMachine, apply_batch, decode_snapshot, encode_snapshot,
    format_change::Agreement, snapshot_meta,
};
use crate::raft::{Error, LogStore, SnapshotMeta, database::Durability, is_restored};

impl StateMachine {
    /// Saves a copy of the whole store before its state is overwritten.
    pub(crate) fn save_copy(&self) -> Result<(), Error> {
        let saved = self.file.save_copy()?;
        tracing::warn!(saved = %saved.display(), "the diverged state of this coordinator is saved before it is replaced");
        Ok(())
    }

    /// Replaces the state with a healthy member's snapshot, plus the entries that were
    /// applied here since.
    pub(crate) fn repair(
        &self,
        log: &LogStore,
        meta: &SnapshotMeta,
        data: &[u8],
    ) -> Result<(), Error> {
        let (mut state, events) = decode_snapshot(data)
            .map_err(|detail| self.file.damaged_error("a received snapshot", detail))?;

        let mut live = self.lock_live();
        let health = live.health();
        if !health.needs_repair() {
            return Ok(());
        }
        let lacks_restore = (health.diverged && !is_restored(state.incarnation))
            || state.incarnation < live.state.incarnation;
        if lacks_restore {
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
            let EntryPayload::Normal(batch) = &entry.payload else { continue };
            // The digest's author may never have learnt of its commit, and be the only one with that
            // state.
            let is_decisive = live.agreement.differs_at() == Some(entry.log_id);
            if let Some(digest) = batch.digest.as_ref().filter(|_| is_decisive)
                && !digest.matches(&state)?
            {
                return Err(Error::Unusable("the snapshot differs from the leader's state too"));
            }
            apply_batch(&mut state, batch, &mut effects);
        }

        self.save_copy()?;
        let mut next = LiveState {
            state: Arc::new(state),
            diverged: false,
            agreement: Agreement::Agreed,
            ..live.clone()
        };
        self.file.write(Durability::Full, |connection| {
            self.replace_events(connection, &events)?;
            self.store_effects(connection, &effects)?;
            // The stored snapshot may be wrong too, and would go to the next newcomer.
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
}
