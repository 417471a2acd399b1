//! High-water marks outside the state directory, which expose a ledger restored from an older copy
//! (S8).
//!
//! The coordinators know how long each ledger is. So they notice one that was removed, or replaced
//! by an older copy. But their state can be restored together with the ledger, for example if both
//! are on one machine. Other host agents still know of a lock that both have forgotten, because
//! they promised its fencing token. Nobody else knows of later steps under a lock that both still
//! have, and the host agent would repeat them.
//!
//! So after each durable entry the host agent writes a small mark into the backup directory of
//! every installation. A restore of the state directory alone does not touch that directory, which
//! is best on another disk. A ledger that lacks what a mark records is stale.
//!
//! A mark is written after its entry is durable, so it is never ahead of the ledger. It is fsynced
//! only with entries that promise something or take something down, because the extra fsync doubles
//! the cost of an entry. So it may lag after a power loss, or while its directory is unresponsive.
//! Otherwise it is exact.

use std::{
    fs::File,
    io::{self, ErrorKind},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use grayfin_agent_core::{EntryBody, entries::Event};
use grayfin_types::{Generation, HostId};

use crate::files::{Disk, HangGuard, RealDisk, read_owned_file, replace_durably};

/// First word of the file.
const MAGIC: &str = "GFMARK1";

/// One sector, which a disk writes atomically.
const LENGTH: usize = 512;

/// The timeout for one access to a backup directory. A network volume may hang for hours, and a
/// host that is down must not wait for it.
const IO_TIMEOUT: Duration = Duration::from_secs(5);

/// The backoff for a directory that timed out. Otherwise each ledger entry would wait for it.
const BACKOFF: Duration = Duration::from_secs(600);

/// The furthest position that a ledger has reached. It exposes a ledger that was restored from an
/// older copy (S8).
#[derive(Debug, Clone, PartialEq, Eq)]
struct HighWaterMark {
    /// The ledger's id.
    pub(super) ledger: String,
    /// Number of entries.
    pub(super) position: u64,
    /// The running hash at that position.
    pub(super) chain: String,
    /// The generation of the certificate under which it was written: a newer one begins a new
    /// ledger.
    generation: Generation,
}

/// Returns the path of a host's mark in a directory.
fn mark_path(host: &HostId, folder: &Path) -> PathBuf {
    folder.join(format!("ledger-{host}.mark"))
}

/// Returns the paths of a host's marks in a directory: the current one, and the archived one.
pub fn mark_paths(host: &HostId, folder: &Path) -> [PathBuf; 2] {
    let mark = mark_path(host, folder);
    let archived_mark = folder.join(format!("ledger-{host}.mark-before"));
    [mark, archived_mark]
}

/// Renames the marks of a ledger that is archived for good, so that the next ledger begins without
/// them.
pub fn archive_marks<'a>(
    host: &HostId,
    folders: impl IntoIterator<Item = &'a Path>,
) -> io::Result<()> {
    for folder in folders {
        let [mark, archived_mark] = mark_paths(host, folder);
        match RealDisk.rename_over(&mark, &archived_mark) {
            Err(e) if e.kind() != ErrorKind::NotFound => return Err(e),
            Ok(()) | Err(_) => {}
        }
    }
    Ok(())
}

/// A ledger's high-water marks; empty if no directory can hold them.
#[derive(Debug, Default)]
pub(super) struct HighWaterMarks {
    files: Vec<MarkFile>,
    generation: Generation,
    /// Why the ledger cannot be the newest one.
    pub(super) lost: Option<String>,
}

/// One file that stores a [`HighWaterMark`].
#[derive(Debug)]
struct MarkFile {
    path: PathBuf,
    file: Option<File>,
    /// Reading the mark timed out. Its content is evidence, so this process never overwrites it.
    is_unread: bool,
    /// The directory timed out recently, and is not accessed until this instant.
    backoff_until: Option<Instant>,
    /// One access at a time: an earlier one may still hang.
    hang_guard: HangGuard,
}

impl MarkFile {
    fn new(path: PathBuf) -> Self {
        let hang_guard = HangGuard::default();
        Self { path, file: None, is_unread: false, backoff_until: None, hang_guard }
    }
}

impl HighWaterMarks {
    /// Reads the marks in these directories and compares them with the ledger; `chain_at` returns
    /// its running hash at a position, empty where there is none.
    pub(super) fn open(
        host: &HostId,
        folders: impl IntoIterator<Item = PathBuf>,
        generation: Generation,
        ledger: &str,
        chain_at: impl Fn(u64) -> String,
    ) -> Self {
        let is_in_ledger =
            |mark: &HighWaterMark| mark.ledger == ledger && chain_at(mark.position) == mark.chain;
        let mut stale_reason = None;
        let mut files = Vec::new();
        for folder in folders {
            let path = mark_path(host, &folder);
            let mut mark_file = MarkFile::new(path.clone());
            let read_path = path.clone();
            let read_result =
                mark_file.hang_guard.with_timeout(IO_TIMEOUT, move || read_mark(&read_path));
            mark_file.is_unread = read_result.is_none();
            if mark_file.is_unread {
                tracing::warn!(file = %path.display(), "its directory does not answer: no mark is compared");
            }

            let mismatch = match read_result.unwrap_or(Ok(None)) {
                Ok(None) => None,
                Ok(Some(mark)) if mark.generation < generation => None,
                Ok(Some(mark)) if is_in_ledger(&mark) => None,
                Ok(Some(mark)) => Some(format!(
                    "`{}` says that ledger `{}` reached position {}, which this ledger \
                             `{ledger}` does not hold",
                    path.display(),
                    mark.ledger,
                    mark.position
                )),
                Err(why) => Some(format!(
                    "the mark `{}` cannot be read: {why}; if the ledger is known to be the newest \
                     one, move the mark away and start the host agent again",
                    path.display()
                )),
            };

            stale_reason = stale_reason.or(mismatch);
            files.push(mark_file);
        }
        Self { files, generation, lost: stale_reason }
    }

    /// Records that an entry is durable. The marks of a stale ledger stay as they are until an
    /// operator readmits the host.
    pub(super) fn advance(&mut self, ledger: &str, position: u64, chain: &str, body: &EntryBody) {
        if matches!(body, EntryBody::Readmitted { readmit, .. } if readmit.is_proven()) {
            self.lost = None;
        }
        let is_ledger_stale = self.lost.is_some();
        if is_ledger_stale {
            return;
        }

        let ledger = ledger.to_owned();
        let chain = chain.to_owned();
        let generation = self.generation;
        let text = encode_mark(&HighWaterMark { ledger, position, chain, generation });
        for mark_file in &mut self.files {
            // A failed write is not fatal: it only weakens the detection of a stale ledger.
            match mark_file.write(&text, needs_sync(body)) {
                Ok(()) => {}
                // The directory is created by the first staging.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => {
                    tracing::warn!(file = %mark_file.path.display(), %error, "mark the ledger");
                }
            }
        }
    }
}

impl MarkFile {
    /// Writes the mark with a timeout. Does nothing if the old mark could not be read in time, or
    /// during the backoff after a write that timed out.
    fn write(&mut self, text: &[u8], sync: bool) -> io::Result<()> {
        if self.is_unread || self.backoff_until.is_some_and(|until| Instant::now() < until) {
            return Ok(());
        }

        let path = self.path.clone();
        let file = self.file.take();
        let text = text.to_vec();
        let outcome =
            self.hang_guard.with_timeout(IO_TIMEOUT, move || write_mark(&path, file, &text, sync));
        let Some((file, result)) = outcome else {
            self.backoff_until = Some(Instant::now() + BACKOFF);
            return Err(io::Error::new(ErrorKind::TimedOut, "its directory does not answer"));
        };
        (self.file, self.backoff_until) = (file, None);
        result
    }
}

/// Writes a mark, and returns its open file.
fn write_mark(
    path: &Path,
    file: Option<File>,
    text: &[u8],
    sync: bool,
) -> (Option<File>, io::Result<()>) {
    let Some(file) = file else {
        // Replace whatever is there: others may be able to plant a symlink. Do not create the
        // directory: it would only mislead if it stood in for an unmounted volume.
        return match replace_durably(&RealDisk, path, text, 0o600) {
            Ok(file) => (Some(file), Ok(())),
            Err(error) => (None, Err(error.into())),
        };
    };
    let result = file.write_all_at(text, 0);
    let result = result.and_then(|()| if sync { file.sync_data() } else { Ok(()) });
    (Some(file), result)
}

/// Whether an entry promises something or takes something down, so that its mark must be fsynced.
const fn needs_sync(body: &EntryBody) -> bool {
    match body {
        EntryBody::Promised { .. }
        | EntryBody::Readmitted { .. }
        | EntryBody::Ordered { .. }
        | EntryBody::Temporary { .. }
        | EntryBody::Effect { .. } => true,
        EntryBody::Sequence { event, .. } => {
            matches!(event, Event::GoingDown { .. } | Event::FirstStart | Event::Ended { .. })
        }
        EntryBody::Created { .. }
        | EntryBody::EpochAdvanced { .. }
        | EntryBody::Welcomed { .. }
        | EntryBody::Staging { .. }
        | EntryBody::CanaryAnswered { .. } => false,
    }
}

fn encode_mark(mark: &HighWaterMark) -> Vec<u8> {
    let HighWaterMark { ledger, position, chain, generation } = mark;
    let payload = format!("{MAGIC} {ledger} {position} {chain} {generation}");
    let mut bytes = format!("{payload} {:08x}\n", crc32fast::hash(payload.as_bytes())).into_bytes();
    bytes.resize(LENGTH, b' ');
    bytes
}

/// Reads a mark; `None` if there is none, or if its first write was lost in a power loss.
fn read_mark(path: &Path) -> Result<Option<HighWaterMark>, String> {
    let Some(bytes) = read_owned_file(path, LENGTH as u64).map_err(|e| e.to_string())? else {
        return Ok(None);
    };
    if bytes.iter().all(|byte| *byte == 0) {
        return Ok(None);
    }

    let text = String::from_utf8(bytes).map_err(|e| e.to_string())?;
    let damaged = || "it is damaged".to_owned();
    let (payload, checksum) = text.trim_end().rsplit_once(' ').ok_or_else(damaged)?;
    if checksum != format!("{:08x}", crc32fast::hash(payload.as_bytes())) {
        return Err(damaged());
    }

    let mut fields = payload.split(' ');
    let mut next_field = || fields.next().ok_or_else(damaged);
    if next_field()? != MAGIC {
        return Err("a newer host agent wrote it".to_owned());
    }
    let ledger = next_field()?.to_owned();
    let position = next_field()?.parse().map_err(|_| damaged())?;
    let chain = next_field()?.to_owned();
    let generation = Generation(next_field()?.parse().map_err(|_| damaged())?);
    Ok(Some(HighWaterMark { ledger, position, chain, generation }))
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::symlink};

    use super::*;

    #[test]
    fn a_mark_is_read_as_it_was_written_and_damage_is_told() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("ledger-db1.mark");
        assert_eq!(read_mark(&path), Ok(None));
        let mark = HighWaterMark {
            ledger: "l1".to_owned(),
            position: 7,
            chain: "ab".to_owned(),
            generation: Generation(3),
        };
        let mut bytes = encode_mark(&mark);
        assert_eq!(bytes.len(), LENGTH);
        fs::write(&path, &bytes).unwrap();
        assert_eq!(read_mark(&path), Ok(Some(mark)));
        bytes[12] ^= 1;
        fs::write(&path, &bytes).unwrap();
        assert!(read_mark(&path).is_err());
        fs::write(&path, [0; LENGTH]).unwrap();
        assert_eq!(read_mark(&path), Ok(None));
    }

    fn marks(folder: &Path, generation: u64, ledger: &str, entries: &[&str]) -> HighWaterMarks {
        let host = "db1".parse().unwrap();
        let chain_at = |position: u64| {
            let at = usize::try_from(position).unwrap().wrapping_sub(1);
            entries.get(at).map_or_else(String::new, ToString::to_string)
        };
        let folders = [folder.join("not-there"), folder.to_owned()];
        HighWaterMarks::open(&host, folders, Generation(generation), ledger, chain_at)
    }

    fn promised(token: u64) -> EntryBody {
        let authority = grayfin_agent_core::entries::LeaderEpoch {
            group: "g".to_owned(),
            incarnation: grayfin_types::Incarnation(1),
            term: grayfin_types::Term(1),
        };
        let cluster = "trade".parse().unwrap();
        EntryBody::Promised { cluster, token: grayfin_types::Token(token), authority, held: None }
    }

    #[test]
    fn a_ledger_that_was_put_back_or_removed_is_told_by_its_mark() {
        let folder = tempfile::tempdir().unwrap();
        let mut first = marks(folder.path(), 1, "l1", &["a"]);
        assert_eq!(first.lost, None);
        first.advance("l1", 2, "b", &promised(1));
        // The newest one, also when an entry came that the mark was not told of.
        assert_eq!(marks(folder.path(), 1, "l1", &["a", "b"]).lost, None);
        assert_eq!(marks(folder.path(), 1, "l1", &["a", "b", "c"]).lost, None);
        // An older copy, one that went on since, and a new one.
        for (ledger, entries) in [("l1", &["a"][..]), ("l1", &["a", "x"]), ("l2", &["y", "z"])] {
            let mut old = marks(folder.path(), 1, ledger, entries);
            assert!(old.lost.as_ref().unwrap().contains("position 2"), "{:?}", old.lost);
            // It stays told, whatever it grows by.
            old.advance(ledger, 3, "d", &promised(2));
            assert!(marks(folder.path(), 1, ledger, entries).lost.is_some());
        }
        // A certificate of the next generation begins a new ledger.
        assert_eq!(marks(folder.path(), 2, "l2", &["y"]).lost, None);
        // So does one whose mark was set aside with the old ledger.
        let folders = [folder.path(), Path::new("/not/there")];
        archive_marks(&"db1".parse().unwrap(), folders).unwrap();
        assert_eq!(marks(folder.path(), 1, "l2", &["y"]).lost, None);
    }

    #[test]
    fn a_readmission_makes_an_old_ledger_the_newest_one_and_an_enrolment_does_not() {
        let folder = tempfile::tempdir().unwrap();
        marks(folder.path(), 1, "l1", &["a"]).advance("l1", 2, "b", &promised(1));
        let mut old = marks(folder.path(), 1, "l1", &["a"]);
        let EntryBody::Promised { authority, .. } = promised(1) else { unreachable!() };
        let readmit = |forget| grayfin_types::lost_state::Readmit {
            act_id: "act".to_owned(),
            fenced_up_to: grayfin_types::Token(5),
            closes: None,
            orders: [].into(),
            forget,
        };
        let body = |forget| EntryBody::Readmitted {
            readmit: readmit(forget),
            authority: authority.clone(),
        };
        old.advance("l1", 2, "c", &body(false));
        assert!(old.lost.is_some());
        old.advance("l1", 3, "d", &body(true));
        assert_eq!(old.lost, None);
        assert_eq!(marks(folder.path(), 1, "l1", &["a", "c", "d"]).lost, None);
    }

    #[test]
    fn a_mark_that_cannot_be_read_is_not_taken_for_none() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("ledger-db1.mark"), "GFMARK1 l1 2").unwrap();
        let lost = marks(folder.path(), 1, "l1", &["a"]).lost;
        assert!(lost.unwrap().contains("move the mark away"));
    }

    #[test]
    fn a_folder_that_does_not_answer_is_left_alone() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("ledger-db1.mark");
        let mut place = MarkFile { is_unread: true, ..MarkFile::new(path.clone()) };
        place.write(b"x", true).unwrap();
        assert!(!path.exists());
        place.is_unread = false;
        // One that was slow is only given a rest.
        place.backoff_until = Some(Instant::now() + BACKOFF);
        place.write(b"x", true).unwrap();
        assert!(!path.exists());
        place.backoff_until = Some(Instant::now());
        place.write(b"x", true).unwrap();
        place.write(b"y", false).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"y");
    }
    /// Whoever owns the directory can put a link there before the host agent starts.
    #[test]
    fn a_mark_is_never_written_through_a_link() {
        let folder = tempfile::tempdir().unwrap();
        let (precious, path) =
            (folder.path().join("passwd"), folder.path().join("ledger-db1.mark"));
        fs::write(&precious, "root").unwrap();
        symlink(&precious, &path).unwrap();
        MarkFile::new(path.clone()).write(b"x", true).unwrap();
        assert_eq!(fs::read_to_string(&precious).unwrap(), "root");
        assert_eq!(fs::read_to_string(&path).unwrap(), "x");
        assert!(path.symlink_metadata().unwrap().is_file());
    }

    #[test]
    #[ignore = "needs root: `cargo lab suite --part root` runs it"]
    fn a_mark_that_somebody_else_made_is_left_aside() {
        let folder = tempfile::tempdir().unwrap();
        marks(folder.path(), 1, "l1", &["a"]).advance("l1", 2, "b", &promised(1));
        let path = folder.path().join("ledger-db1.mark");
        assert!(marks(folder.path(), 1, "l2", &["y"]).lost.is_some());
        std::os::unix::fs::chown(&path, Some(4321), None).unwrap();
        let mut ours = marks(folder.path(), 1, "l2", &["y"]);
        assert_eq!(ours.lost, None);
        ours.advance("l2", 2, "z", &promised(1));
        assert!(marks(folder.path(), 1, "l1", &["a"]).lost.is_some(), "ours took its place");
    }
}
