//! Records the damage that older builds left behind.
//!
//! A restored state is not in its log. Older builds sent new members only the log, so those have a
//! *diverged* state: the right entries, applied to an empty state.

use rusqlite::Connection;

use super::{ACKNOWLEDGED, DIVERGED, SNAPSHOT_DATA, SNAPSHOT_META, StateMachine};
use crate::raft::{Error, LogId, database::Durability, is_restored};

impl StateMachine {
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
