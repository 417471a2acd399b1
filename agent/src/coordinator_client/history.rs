//! The newest change in the coordinators' history that this host agent was sent. Each hello names
//! it, so that coordinators on an older copy of their state notice (S8).
//!
//! It has a file of its own. In the ledger, every command of an operator would make an otherwise
//! unchanged copy of this host stale.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Once,
};

use grayfin_types::lost_state::HistoryMark;
use parking_lot::Mutex;

use crate::files::read_owned_file;

const FILE_NAME: &str = "coordinator-history";

/// A mark has about 150 bytes.
const BYTES_MAX: u64 = 4_096;

#[derive(Debug)]
pub(super) struct HistoryFile {
    path: PathBuf,
    loaded: Once,
    marks: Mutex<Marks>,
}

#[derive(Debug, Default)]
struct Marks {
    newest: Option<HistoryMark>,
    saved: Option<HistoryMark>,
}

impl HistoryFile {
    pub(super) fn new(state_dir: &Path) -> Self {
        Self { path: state_dir.join(FILE_NAME), loaded: Once::new(), marks: Mutex::default() }
    }

    /// Blocks the first time. A file that cannot be read counts as none: the other host agents
    /// have theirs.
    pub(super) fn load(&self) {
        self.loaded.call_once(|| match read_mark(&self.path) {
            Ok(saved) => *self.marks.lock() = Marks { newest: saved.clone(), saved },
            Err(error) => {
                tracing::warn!(file = %self.path.display(), %error, "read the coordinators' newest change");
            }
        });
    }

    pub(super) fn newest(&self) -> Option<HistoryMark> {
        self.marks.lock().newest.clone()
    }

    /// Keeps a leader's mark if it is newer. Returns whether there is something to [`Self::save`].
    pub(super) fn accept(&self, mark: HistoryMark) -> bool {
        let mut marks = self.marks.lock();
        if mark.supersedes(marks.newest.as_ref()) {
            marks.newest = Some(mark);
        }
        marks.newest != marks.saved
    }

    /// Blocks. After a failure the mark stays in memory, and the next one is saved again.
    pub(super) fn save(&self) {
        let Some(mark) = self.newest() else { return };
        let bytes = serde_json::to_vec(&mark).map_err(io::Error::from);
        match bytes
            .and_then(|bytes| grayfin_proto::util::atomic_file::write(&self.path, &bytes, 0o600))
        {
            Ok(()) => self.marks.lock().saved = Some(mark),
            Err(error) => {
                tracing::warn!(file = %self.path.display(), %error, "save the coordinators' newest change");
            }
        }
    }
}

fn read_mark(path: &Path) -> io::Result<Option<HistoryMark>> {
    let bytes = read_owned_file(path, BYTES_MAX)?;
    Ok(bytes.map(|bytes| serde_json::from_slice(&bytes)).transpose()?)
}

#[cfg(test)]
mod tests {
    use grayfin_types::Incarnation;

    use super::*;

    fn mark(incarnation: u64, number: u64) -> HistoryMark {
        let incarnation = Incarnation(incarnation);
        HistoryMark { group: "g".to_owned(), incarnation, number, digest: 7, at_ms: 1 }
    }

    #[test]
    fn only_a_newer_change_is_written_and_it_survives_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(FILE_NAME), "damaged").unwrap();
        let file = HistoryFile::new(dir.path());
        file.load();
        assert_eq!(file.newest(), None);
        assert!(file.accept(mark(1, 5)));
        file.save();

        let file = HistoryFile::new(dir.path());
        file.load();
        assert!(!file.accept(mark(1, 5)) && !file.accept(mark(1, 4)));
        assert_eq!(file.newest(), Some(mark(1, 5)));
        assert!(file.accept(mark(2, 1)), "a new incarnation counts from its own state");
    }
}
