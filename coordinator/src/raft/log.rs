//! The Raft log and vote. Nothing is acknowledged before it is on disk.

#[path = "../legacy/raft_log.rs"]
mod legacy;
mod open_marker;

use std::{
    fmt::Debug,
    io,
    ops::{Bound, RangeBounds},
    path::Path,
    sync::Arc,
};

use openraft::{
    LogState, OptionalSend, RaftLogReader,
    storage::{IOFlushed, RaftLogStorage},
};
use parking_lot::Mutex;
use rusqlite::{Connection, OptionalExtension, params};
use tokio::sync::oneshot;

pub use self::open_marker::MARK_NAME;
pub(crate) use self::open_marker::{OpenMarker, remove_mark};
use crate::raft::{
    Entry, Error, LogId, TypeConfig, Vote,
    database::{Durability, SqliteFile, seal},
    run_blocking,
    state_machine::StateMachine,
};

const VOTE: &str = "vote";
const PURGED: &str = "purged";
const COMMITTED: &str = "committed";

/// The maximum bytes of entries in one append to a peer, exceeded by at most one entry. At 10
/// Mbit/s they delay a heartbeat by a third of its default interval.
const SENT_BYTES: usize = 64 << 10;

/// Handle to log and vote.
#[derive(Debug, Clone)]
pub struct LogStore {
    file: Arc<SqliteFile>,
    open_marker: Arc<OpenMarker>,
    // Makes the state durable before the log, from which it is rebuilt, is purged.
    machine: StateMachine,
    /// Held from an append until its fsync is reported.
    appending: Arc<tokio::sync::Mutex<()>>,
    /// The last entry of the log, which every peer and the state machine are about to read.
    newest: Arc<Mutex<Option<Entry>>>,
}

impl LogStore {
    /// Opens the log and verifies every entry: no gap, no bad checksum, no malformed entry, none
    /// missing at the end.
    pub(crate) fn open(
        dir: &Path,
        file: Arc<SqliteFile>,
        machine: StateMachine,
    ) -> Result<Self, Error> {
        let (term, end) = verify(&file)?;
        let open_marker = Arc::new(OpenMarker::open(dir, file.instance(), term, end)?);
        let log =
            Self { file, open_marker, machine, appending: Arc::default(), newest: Arc::default() };
        log.roll_back_interrupted_install()?;
        legacy::detect_divergence(&log, &log.machine)?;
        Ok(log)
    }

    /// Takes over the file of an older build. The entries that it has applied are purged, so that a
    /// lagging or new member gets a snapshot instead of applying them by today's rules.
    pub(super) fn upgrade_format(&self) -> Result<(), Error> {
        if !self.file.read(|c| self.file.has_older_format(c))? {
            return Ok(());
        }
        let applied = self.machine.applied();
        if self.committed()? > applied {
            return Err(self.file.unfinished_error());
        }

        // The repair of a diverged member needs its entries.
        let is_diverged = self.machine.health().borrow().diverged;
        match applied {
            Some(applied) if !is_diverged => self.purge_up_to(applied),
            Some(_) | None => self.machine.flush(&[]),
        }
    }

    /// Returns where the log begins and ends.
    pub(super) fn log_state(&self) -> Result<LogState<TypeConfig>, Error> {
        let (last, purged) =
            self.file.read(|c| Ok((self.last_log_id(c)?, self.last_purged(c)?)))?;
        Ok(LogState { last_purged_log_id: purged, last_log_id: last.or(purged) })
    }

    pub(super) fn append_durably(&self, entries: Vec<Entry>) -> Result<(), Error> {
        let end = self.append_unsynced(entries)?;
        self.sync_up_to(end)
    }

    /// Makes entries readable. Returns the index after the last one.
    fn append_unsynced(&self, mut entries: Vec<Entry>) -> Result<u64, Error> {
        let last = self.file.write(Durability::Deferred, |c| self.store_entries(c, &entries))?;
        *self.newest.lock() = entries.pop();
        Ok(last.map_or(0, |last| last + 1))
    }

    fn sync_up_to(&self, end: u64) -> Result<(), Error> {
        self.file.sync()?;
        self.open_marker.record_append(end);
        Ok(())
    }

    /// Reads entries for the engine.
    async fn read(&self, range: impl RangeBounds<u64>, bytes_max: usize) -> io::Result<Vec<Entry>> {
        let is_whole_range = |entry: &&Entry| {
            let index = entry.log_id.index;
            sql_bounds(&range) == sql_bounds(&(index..=index))
        };
        if let Some(entry) = self.newest.lock().as_ref().filter(is_whole_range) {
            return Ok(vec![entry.clone()]);
        }
        let range = (range.start_bound().cloned(), range.end_bound().cloned());
        self.run_blocking(move |log| log.entries(&range, bytes_max)).await
    }

    /// Purges the entries up to this one, and persists the state in the same transaction. The state
    /// must contain them.
    pub fn purge_up_to(&self, upto: LogId) -> Result<(), Error> {
        self.newest.lock().take();
        self.machine.with_durable_state(upto, |connection| {
            self.file.put_meta(connection, PURGED, &upto)?;
            connection
                .execute("DELETE FROM log WHERE idx <= ?1", [sql_index(upto.index)?])
                .map(drop)
                .map_err(|e| self.file.sql_error(e))
        })
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, Error> + Send + 'static,
    ) -> io::Result<T> {
        let log = self.clone();
        Ok(run_blocking(move || work(&log)).await?)
    }

    /// Reads every entry after the log id `applied`.
    pub(crate) fn entries_after(&self, applied: Option<LogId>) -> Result<Vec<Entry>, Error> {
        let from = applied.map_or(0, |id| id.index.saturating_add(1));
        self.entries(&(from..), usize::MAX)
    }

    /// Reads entries from the start of `range` until they reach `bytes_max`.
    pub(super) fn entries(
        &self,
        range: &impl RangeBounds<u64>,
        bytes_max: usize,
    ) -> Result<Vec<Entry>, Error> {
        let (from, end) = sql_bounds(range);
        let sql_error = |e| self.file.sql_error(e);
        self.file.read(|connection| {
            let mut statement = connection
                .prepare_cached(
                    "SELECT idx, body FROM log WHERE idx >= ?1 AND idx < ?2 ORDER BY idx",
                )
                .map_err(sql_error)?;
            let mut rows = statement.query([from, end]).map_err(sql_error)?;

            let mut entries = Vec::new();
            let mut bytes = 0;
            while bytes < bytes_max
                && let Some(row) = rows.next().map_err(sql_error)?
            {
                bytes +=
                    row.get_ref(1).and_then(|body| Ok(body.as_blob()?.len())).map_err(sql_error)?;
                entries.push(decode_entry(&self.file, row).map_err(sql_error)??);
            }
            Ok(entries)
        })
    }

    /// Returns the last log id that is known to be committed.
    pub(crate) fn committed(&self) -> Result<Option<LogId>, Error> {
        self.file.read(|c| self.file.get_meta::<Option<LogId>>(c, COMMITTED)).map(Option::flatten)
    }

    fn last_purged(&self, connection: &Connection) -> Result<Option<LogId>, Error> {
        self.file.get_meta(connection, PURGED)
    }

    fn last_log_id(&self, connection: &Connection) -> Result<Option<LogId>, Error> {
        connection
            .prepare_cached("SELECT idx, body FROM log ORDER BY idx DESC LIMIT 1")
            .and_then(|mut s| s.query_row([], |row| decode_entry(&self.file, row)).optional())
            .map_err(|e| self.file.sql_error(e))?
            .transpose()
            .map(|entry| entry.map(|entry| entry.log_id))
    }

    /// Appends consecutive entries, and returns the last index of the log.
    fn store_entries(
        &self,
        connection: &Connection,
        entries: &[Entry],
    ) -> Result<Option<u64>, Error> {
        let purged = self.last_purged(connection)?;
        let mut previous = self.last_log_id(connection)?.or(purged).map(|id| id.index);
        let mut insert = connection
            .prepare_cached("INSERT INTO log(idx, body) VALUES(?1, ?2)")
            .map_err(|e| self.file.sql_error(e))?;

        for entry in entries {
            let index = entry.log_id.index;
            // Refuse a gap now. Once stored, it would make the log unreadable at the next start.
            let expected = previous.map_or(0, |previous| previous + 1);
            if index != expected {
                return Err(Error::Gap { wanted: expected, found: index });
            }
            insert
                .execute(params![sql_index(index)?, seal(entry)?])
                .map_err(|e| self.file.sql_error(e))?;
            previous = Some(index);
        }
        Ok(previous)
    }
}

/// Checks the whole log; returns the term of the vote and the index after the last entry.
fn verify(file: &SqliteFile) -> Result<(u64, u64), Error> {
    file.read(|connection| {
        let vote = file.get_meta::<Vote>(connection, VOTE)?;
        file.get_meta::<Option<LogId>>(connection, COMMITTED)?;
        let mut expected = file.get_meta::<LogId>(connection, PURGED)?.map_or(0, |id| id.index + 1);

        let mut statement = connection
            .prepare("SELECT idx, body FROM log ORDER BY idx")
            .map_err(|e| file.sql_error(e))?;
        let mut rows = statement.query([]).map_err(|e| file.sql_error(e))?;
        while let Some(row) = rows.next().map_err(|e| file.sql_error(e))? {
            let index = decode_entry(file, row).map_err(|e| file.sql_error(e))??.log_id.index;
            if expected != index {
                let place = format!("log entry {index}");
                return Err(file.damaged_error(place, "the entry before it is missing"));
            }
            expected = index + 1;
        }

        Ok((vote.map_or(0, |vote| vote.leader_id.term), expected))
    })
}

/// Decodes a row of the log. The outer error comes from SQLite, the inner one from the content.
fn decode_entry(
    file: &SqliteFile,
    row: &rusqlite::Row<'_>,
) -> rusqlite::Result<Result<Entry, Error>> {
    let index: i64 = row.get(0)?;
    let place = format!("log entry {index}");
    let sealed = row.get_ref(1)?.as_blob()?;
    Ok(file.unseal::<Entry>(&place, sealed).and_then(|entry| {
        if i64::try_from(entry.log_id.index) == Ok(index) {
            Ok(entry)
        } else {
            Err(file.damaged_error(place, "it carries another index"))
        }
    }))
}

fn sql_index(index: u64) -> Result<i64, Error> {
    i64::try_from(index).map_err(|_| Error::Gap { wanted: 0, found: index })
}

fn sql_bounds(range: &impl RangeBounds<u64>) -> (i64, i64) {
    let from = match range.start_bound() {
        Bound::Included(index) => *index,
        Bound::Excluded(index) => index.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(index) => index.saturating_add(1),
        Bound::Excluded(index) => *index,
        Bound::Unbounded => u64::MAX,
    };
    (i64::try_from(from).unwrap_or(i64::MAX), i64::try_from(end).unwrap_or(i64::MAX))
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        self.read(range, usize::MAX).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.read(start..end, SENT_BYTES).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        self.run_blocking(|log| log.file.read(|c| log.file.get_meta(c, VOTE))).await
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        self.run_blocking(Self::log_state).await
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let vote = *vote;
        self.run_blocking(move |log| {
            log.file.write(Durability::Full, |c| log.file.put_meta(c, VOTE, &vote))?;
            log.open_marker.record_vote(vote.leader_id.term);
            Ok(())
        })
        .await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        // Writes to the file are ordered, so the commit index never gets ahead of its entries.
        self.run_blocking(move |log| {
            log.file.write(Durability::Deferred, |c| log.file.put_meta(c, COMMITTED, &committed))
        })
        .await
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        // At startup openraft first replays the log from the stored state up to this log id, so
        // that a restarted coordinator immediately has its previous state.
        self.run_blocking(Self::committed).await
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries = entries.into_iter().collect();
        let appending = Arc::clone(&self.appending).lock_owned().await;
        let (written, readable) = oneshot::channel();
        let log = self.clone();
        // The engine goes on once the entries are readable, so a leader's fsync overlaps its
        // followers'. They count for this member only when the callback says that they are on disk.
        tokio::task::spawn_blocking(move || match log.append_unsynced(entries) {
            Ok(end) => {
                drop(written.send(Ok(())));
                let synced = log.sync_up_to(end);
                drop(log);
                callback.io_completed(synced.map_err(Into::into));
                // Only now: a later success would count for these entries too.
                drop(appending);
            }
            Err(error) => drop(written.send(Err(error))),
        });
        Ok(readable.await.map_err(io::Error::other)??)
    }

    async fn truncate_after(&mut self, last_kept: Option<LogId>) -> io::Result<()> {
        let from = last_kept.map_or(0, |id| id.index + 1);
        // Otherwise the open marker could come to name entries that are gone.
        let _appending = self.appending.lock().await;
        self.newest.lock().take();
        self.run_blocking(move |log| {
            log.open_marker.record_truncation(from)?;
            log.file.write(Durability::Full, |connection| {
                connection
                    .execute("DELETE FROM log WHERE idx >= ?1", [sql_index(from)?])
                    .map(drop)
                    .map_err(|e| log.file.sql_error(e))
            })
        })
        .await
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        // A crash would leave neither the entries nor the state that replaces them.
        if self.machine.applied() < Some(upto) {
            return Err(Error::Unusable("the state could not be written").into());
        }
        self.run_blocking(move |log| log.purge_up_to(upto)).await
    }
}

#[cfg(test)]
mod tests {
    use grayfin_coordinator_core::{Cmd, StampedCmd};
    use grayfin_types::Incarnation;
    use openraft::EntryPayload;

    use super::{
        open_marker::{DurableLogState, LENGTH, decode_mark, encode_mark},
        *,
    };
    use crate::raft::{Batch, log_id};

    #[tokio::test]
    async fn a_peer_is_sent_a_bounded_number_of_bytes_and_one_entry_at_least() {
        let dir = tempfile::tempdir().unwrap();
        let file = Arc::new(SqliteFile::open(dir.path()).unwrap());
        let machine = StateMachine::load(Arc::clone(&file)).unwrap();
        let mut log = LogStore::open(dir.path(), Arc::clone(&file), machine).unwrap();
        let entry = |(index, bytes): (u64, usize)| {
            let cmd = Cmd::Bootstrap { group: "x".repeat(bytes), incarnation: Incarnation(1) };
            Entry {
                log_id: log_id(1, 1, index),
                payload: EntryPayload::Normal(Batch::from(vec![StampedCmd::new(0, cmd)])),
            }
        };
        let sizes = [(0, 1), (1, SENT_BYTES / 2), (2, SENT_BYTES / 2), (3, 2 * SENT_BYTES), (4, 1)];
        file.write(Durability::Full, |c| log.store_entries(c, &sizes.map(entry))).unwrap();
        for (start, sent) in [(0, 3), (3, 1), (4, 1)] {
            let entries = log.limited_get_log_entries(start, 5).await.unwrap();
            assert_eq!(entries.len(), sent, "from {start}");
        }
    }

    #[test]
    fn durable_raft_state_that_has_gone_missing_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let mark = OpenMarker::open(dir.path(), "a", 0, 0).unwrap();
        mark.record_append(10);
        mark.record_vote(3);
        drop(mark);
        let error = OpenMarker::open(dir.path(), "a", 3, 7).unwrap_err().to_string();
        assert!(error.contains("log entries 7 to 9") && error.contains("-wal"), "{error}");
        assert!(error.contains("grayfin state restore"), "{error}");
        let error = OpenMarker::open(dir.path(), "a", 2, 10).unwrap_err().to_string();
        assert!(error.contains("term 3"), "{error}");
        let mark = OpenMarker::open(dir.path(), "a", 4, 12).unwrap();
        mark.record_truncation(5).unwrap();
        drop(mark);
        drop(OpenMarker::open(dir.path(), "a", 4, 5).unwrap());
        let error = OpenMarker::open(dir.path(), "b", 4, 5).unwrap_err().to_string();
        assert!(error.contains("another database"), "{error}");
    }

    #[test]
    fn every_flipped_bit_and_every_cut_of_the_mark_is_found() {
        let known = DurableLogState { term: 7, end: 300 };
        let whole = encode_mark(known, 5);
        assert_eq!((whole.len(), decode_mark(&whole, 5)), (LENGTH, Ok(known)));
        for at in 0..whole.len() {
            for bit in 0..8 {
                let mut bad = whole.clone();
                bad[at] ^= 1 << bit;
                assert!(decode_mark(&bad, 5).is_err(), "byte {at}, bit {bit}");
            }
            assert!(at == 0 || decode_mark(&whole[..at], 5).is_err(), "cut at {at}");
        }
        assert_eq!(decode_mark(&[0; LENGTH], 5), Ok(DurableLogState::default()));
    }
}
