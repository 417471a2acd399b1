//! How far the log is known to reach, in a small file beside the database.
//!
//! SQLite reads its write-ahead log up to the first frame that does not match its checksum, and
//! takes what follows for a write that never ended. A bit that flips in the middle of that file
//! would so take acknowledged entries away without a word. The mark says how far the log reached and
//! which term was voted in; a log that ends before it, or a vote that is older, is refused.
//!
//! The mark is written after the commit that it is about has returned, so it never says too much. It
//! is synced each `SYNC_EVERY` entries only, for a sync of its own would double what a commit costs:
//! after a power loss it may say less than was true, after anything else it is exact.
//!
//! A rollback journal (`journal_mode=TRUNCATE`) would need no mark, and syncs five times where the write-ahead log
//! syncs once: with 4 ms for a sync, the three transactions of a command took 52 ms instead of 4.

use std::{
    fmt::Debug,
    fs,
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

use crate::raft::{Error, database::FILE_NAME};
use parking_lot::Mutex;

/// The file's name in the state folder.
pub const MARK_NAME: &str = "coordinator.mark";

/// First bytes of the file.
const MAGIC: &[u8; 8] = b"GFMARK01";

/// Magic, checksum of the instance's name, term, end of the log, checksum of all that. Far less than
/// a sector, which a disk writes whole or not at all.
pub(super) const LENGTH: usize = 32;

/// A sync takes about a millisecond on a plain disk, as does a commit: one in 64 is not felt.
const SYNC_EVERY: u64 = 64;

/// A file beside the database that records how far the log is durable.
#[derive(Debug)]
pub(crate) struct OpenMarker {
    pub(super) path: PathBuf,
    pub(super) file: fs::File,
    pub(super) instance: u32,
    known: Mutex<DurableLogState>,
}

/// The term and the end of the log as of the last fsync.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct DurableLogState {
    /// The term that was voted in.
    pub(super) term: u64,
    /// The index after the last entry.
    pub(super) end: u64,
}

/// Removes the mark of a log that is about to end, if there is one. The coordinator does not run.
pub(crate) fn remove_mark(dir: &Path) -> Result<(), Error> {
    let folder = |source| Error::Folder { folder: dir.to_owned(), source };
    match fs::remove_file(dir.join(MARK_NAME)) {
        Ok(()) => fs::File::open(dir).and_then(|dir| dir.sync_all()).map_err(folder),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(e) => Err(folder(e)),
    }
}

impl OpenMarker {
    /// Opens the mark and compares it with what the database holds: the term of its vote, and the
    /// index after its last entry.
    pub(crate) fn open(dir: &Path, instance: &str, term: u64, end: u64) -> Result<Self, Error> {
        let path = dir.join(MARK_NAME);
        let folder = |source| Error::Folder { folder: dir.to_owned(), source };
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => Vec::new(),
            Err(e) => return Err(folder(e)),
        };
        let instance = crc32fast::hash(instance.as_bytes());
        let before = read(&bytes, instance).map_err(|what| Error::Damaged {
            file: path.clone(),
            place: "the mark of how far the log reaches".to_owned(),
            what: format!("{what}; if the database is known to be whole, move the mark away"),
        })?;
        compare(dir, before, DurableLogState { term, end })?;
        let file = fs::OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .mode(0o600)
            .open(&path)
            .map_err(folder)?;
        let known = Mutex::new(DurableLogState::default());
        let mark = Self { path, file, instance, known };
        mark.change(|known| *known = DurableLogState { term, end }).map_err(folder)?;
        mark.file.sync_data().map_err(folder)?;
        Ok(mark)
    }

    /// Entries up to before `end` are durable.
    pub(super) fn reaches(&self, end: u64) {
        self.note(|known| known.end = known.end.max(end));
        if end.is_multiple_of(SYNC_EVERY)
            && let Err(error) = self.file.sync_data()
        {
            tracing::warn!(file = %self.path.display(), %error, "sync the log's mark");
        }
    }

    /// A vote in this term is durable.
    pub(super) fn voted(&self, term: u64) {
        self.note(|known| known.term = known.term.max(term));
    }

    /// Entries from `end` on are about to be removed. Call this first.
    pub(super) fn shrinks(&self, end: u64) -> Result<(), Error> {
        let folder = |source| Error::Folder {
            folder: self.path.parent().unwrap_or(&self.path).to_owned(),
            source,
        };
        self.change(|known| known.end = known.end.min(end)).map_err(folder)?;
        self.file.sync_data().map_err(folder)
    }

    /// Without the change the mark finds less damage, which is no reason to stop.
    fn note(&self, change: impl FnOnce(&mut DurableLogState)) {
        if let Err(error) = self.change(change) {
            tracing::warn!(file = %self.path.display(), %error, "write the log's mark");
        }
    }

    fn change(&self, change: impl FnOnce(&mut DurableLogState)) -> std::io::Result<()> {
        let mut known = self.known.lock();
        change(&mut known);
        self.file.write_all_at(&written(*known, self.instance), 0)
    }
}

pub(super) fn written(known: DurableLogState, instance: u32) -> Vec<u8> {
    let mut bytes = MAGIC.to_vec();
    bytes.extend(instance.to_le_bytes());
    bytes.extend(known.term.to_le_bytes());
    bytes.extend(known.end.to_le_bytes());
    bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
    bytes
}

/// Reads the mark. One that was never written, or whose first write a power loss took, says nothing.
pub(super) fn read(bytes: &[u8], instance: u32) -> Result<DurableLogState, &'static str> {
    if bytes.iter().all(|byte| *byte == 0) {
        return Ok(DurableLogState::default());
    }
    let number = |at: usize| -> Option<u64> {
        Some(u64::from_le_bytes(bytes.get(at..at.checked_add(8)?)?.try_into().ok()?))
    };
    let (Some(term), Some(end)) = (number(12), number(20)) else {
        return Err("it is cut short");
    };
    let known = DurableLogState { term, end };
    if bytes == written(known, instance) {
        return Ok(known);
    }
    let own = bytes.get(8..12) == Some(&instance.to_le_bytes()[..]);
    let whole = bytes.len() == LENGTH && bytes.get(..8) == Some(MAGIC);
    if whole && !own {
        return Err("it belongs to another database");
    }
    Err("its checksum does not match")
}

fn compare(dir: &Path, before: DurableLogState, found: DurableLogState) -> Result<(), Error> {
    let damaged = |place: String, what: String| Error::Damaged {
        file: dir.join(format!("{FILE_NAME}-wal")),
        place,
        what: format!(
            "{what}. Either this file is damaged, or somebody copied an older database back. After such a \
             copy, move the folder away, keep it, and restore the backup with `grayfin state restore`"
        ),
    };
    if found.end < before.end {
        let last = before.end.saturating_sub(1);
        let place = format!("log entries {} to {last}", found.end);
        return Err(damaged(place, "they were written to disk and are missing".to_owned()));
    }
    if found.term < before.term {
        let (now, then) = (found.term, before.term);
        let what = format!(
            "a vote in term {then} was written to disk, and the one found is of term {now}"
        );
        return Err(damaged("vote".to_owned(), what));
    }
    Ok(())
}
