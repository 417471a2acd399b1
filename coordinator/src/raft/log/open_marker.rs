//! The log's high-water mark, in a small file next to the database.
//!
//! SQLite reads its write-ahead log up to the first frame with a bad checksum, and treats the rest
//! as an incomplete write. A bit flip in the middle of that file would therefore silently lose
//! acknowledged entries. The mark records the end of the log and the term of the vote; a shorter
//! log or an older vote is refused.
//!
//! The mark is written after its commit has returned, so it never overstates. It is fsynced only
//! every `SYNC_EVERY` entries, because a separate fsync would double the cost of a commit: after a
//! power loss it may lag, otherwise it is exact.
//!
//! A rollback journal (`journal_mode=TRUNCATE`) would need no mark, but fsyncs five times where the
//! write-ahead log fsyncs once: at 4 ms per fsync, the three transactions of a command took 52 ms
//! instead of 4.

use std::{
    fmt::Debug,
    fs,
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

use crate::raft::{Error, database::FILE_NAME};
use parking_lot::Mutex;

/// The file's name in the state directory.
pub const MARK_NAME: &str = "coordinator.mark";

/// First bytes of the file.
const MAGIC: &[u8; 8] = b"GFMARK01";

/// Magic, checksum of the instance id, term, end of the log, checksum of all that. Far less than a
/// sector, which a disk writes atomically.
pub(super) const LENGTH: usize = 32;

/// An fsync takes about a millisecond on an ordinary disk, as does a commit: one in 64 is
/// negligible.
const SYNC_EVERY: u64 = 64;

/// A file next to the database that records how far the log is durable.
#[derive(Debug)]
pub(crate) struct OpenMarker {
    pub(super) path: PathBuf,
    pub(super) file: fs::File,
    pub(super) instance: u32,
    durable: Mutex<DurableLogState>,
}

/// The term and the end of the log as of the last fsync.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct DurableLogState {
    /// The term that was voted in.
    pub(super) term: u64,
    /// The index after the last entry.
    pub(super) end: u64,
}

/// Removes the mark, if any, of a log that is about to be discarded. The coordinator must be
/// stopped.
pub(crate) fn remove_mark(dir: &Path) -> Result<(), Error> {
    let folder_error = |source| Error::Folder { folder: dir.to_owned(), source };
    match fs::remove_file(dir.join(MARK_NAME)) {
        Ok(()) => fs::File::open(dir).and_then(|dir| dir.sync_all()).map_err(folder_error),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(e) => Err(folder_error(e)),
    }
}

impl OpenMarker {
    /// Opens the mark, a file that records how far the log was written. Fails if the database is
    /// behind it. `term` is the term of the database's vote, `end` the index after its last entry.
    pub(crate) fn open(dir: &Path, instance: &str, term: u64, end: u64) -> Result<Self, Error> {
        let path = dir.join(MARK_NAME);
        let folder_error = |source| Error::Folder { folder: dir.to_owned(), source };
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => Vec::new(),
            Err(e) => return Err(folder_error(e)),
        };

        let instance = crc32fast::hash(instance.as_bytes());
        let recorded = decode_mark(&bytes, instance).map_err(|detail| Error::Damaged {
            file: path.clone(),
            place: "the mark of how far the log reaches".to_owned(),
            what: format!("{detail}; if the database is known to be whole, move the mark away"),
        })?;
        check_against_mark(dir, recorded, DurableLogState { term, end })?;

        let file = fs::OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .mode(0o600)
            .open(&path)
            .map_err(folder_error)?;
        let durable = Mutex::new(DurableLogState::default());
        let mark = Self { path, file, instance, durable };
        mark.update(|state| *state = DurableLogState { term, end }).map_err(folder_error)?;
        mark.file.sync_data().map_err(folder_error)?;
        Ok(mark)
    }

    /// Records that the entries before `end` are durable.
    pub(super) fn record_append(&self, end: u64) {
        self.update_or_warn(|state| state.end = state.end.max(end));
        if end.is_multiple_of(SYNC_EVERY)
            && let Err(error) = self.file.sync_data()
        {
            tracing::warn!(file = %self.path.display(), %error, "sync the log's mark");
        }
    }

    /// Records that a vote in this term is durable.
    pub(super) fn record_vote(&self, term: u64) {
        self.update_or_warn(|state| state.term = state.term.max(term));
    }

    /// Records that the entries from `end` on are about to be removed. Call this before removing
    /// them.
    pub(super) fn record_truncation(&self, end: u64) -> Result<(), Error> {
        let folder_error = |source| Error::Folder {
            folder: self.path.parent().unwrap_or(&self.path).to_owned(),
            source,
        };
        self.update(|state| state.end = state.end.min(end)).map_err(folder_error)?;
        self.file.sync_data().map_err(folder_error)
    }

    /// A stale mark only detects less corruption, which is no reason to stop.
    fn update_or_warn(&self, change: impl FnOnce(&mut DurableLogState)) {
        if let Err(error) = self.update(change) {
            tracing::warn!(file = %self.path.display(), %error, "write the log's mark");
        }
    }

    fn update(&self, change: impl FnOnce(&mut DurableLogState)) -> std::io::Result<()> {
        let mut state = self.durable.lock();
        change(&mut state);
        self.file.write_all_at(&encode_mark(*state, self.instance), 0)
    }
}

pub(super) fn encode_mark(state: DurableLogState, instance: u32) -> Vec<u8> {
    let mut bytes = MAGIC.to_vec();
    bytes.extend(instance.to_le_bytes());
    bytes.extend(state.term.to_le_bytes());
    bytes.extend(state.end.to_le_bytes());
    bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
    bytes
}

/// A mark that was never written, or whose first write was lost in a power loss, decodes to the
/// default.
pub(super) fn decode_mark(bytes: &[u8], instance: u32) -> Result<DurableLogState, &'static str> {
    if bytes.iter().all(|byte| *byte == 0) {
        return Ok(DurableLogState::default());
    }

    // Byte offsets: the magic is at 0, the instance at 8, the term at 12 and the end at 20.
    let read_u64 = |offset: usize| -> Option<u64> {
        Some(u64::from_le_bytes(bytes.get(offset..offset.checked_add(8)?)?.try_into().ok()?))
    };
    let (Some(term), Some(end)) = (read_u64(12), read_u64(20)) else {
        return Err("it is cut short");
    };
    let state = DurableLogState { term, end };
    if bytes == encode_mark(state, instance) {
        return Ok(state);
    }

    let is_same_instance = bytes.get(8..12) == Some(&instance.to_le_bytes()[..]);
    let is_well_formed = bytes.len() == LENGTH && bytes.get(..8) == Some(MAGIC);
    if is_well_formed && !is_same_instance {
        return Err("it belongs to another database");
    }
    Err("its checksum does not match")
}

/// Fails if the database lacks log entries or a vote that the mark records as written.
fn check_against_mark(
    dir: &Path,
    recorded: DurableLogState,
    actual: DurableLogState,
) -> Result<(), Error> {
    let damaged = |place: String, what: String| Error::Damaged {
        file: dir.join(format!("{FILE_NAME}-wal")),
        place,
        what: format!(
            "{what}. Either this file is damaged, or somebody copied an older database back. \
             After such a copy, move the directory away, keep it, and restore the backup with \
             `grayfin state restore`"
        ),
    };

    if actual.end < recorded.end {
        let last = recorded.end.saturating_sub(1);
        let place = format!("log entries {} to {last}", actual.end);
        return Err(damaged(place, "they were written to disk and are missing".to_owned()));
    }
    if actual.term < recorded.term {
        let (actual_term, recorded_term) = (actual.term, recorded.term);
        let detail = format!(
            "a vote in term {recorded_term} was written to disk, and the one found is of term \
             {actual_term}"
        );
        return Err(damaged("vote".to_owned(), detail));
    }
    Ok(())
}
