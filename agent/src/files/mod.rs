//! Files as the host sequence needs them: whole trees copied with everything that belongs to them,
//! compared by hash, renamed so that a crash leaves either the old or the new state, and never
//! more of a volume used than was agreed.
//!
//! Everything that changes a disk goes through [`Disk`], so that tests can make it fail at any
//! single operation ([`crate::testing::FaultyDisk`]). Nothing here knows what DolphinDB is.
//!
//! **This is the one door for root's work in folders that others can change**: nobody is led elsewhere by a link, and
//! what is not ours is not taken for ours. Steps, backups, the ledger's marks and `join` use no `std::fs` beside it;
//! `tidy` refuses that, and has the few exceptions.
//!
//! **Everything here blocks**, a look like a write, and for hours if a volume is silent. So it is called only from
//! threads that may block: steps, `spawn_blocking`, the command line. Debug builds check that (`crate::threads`).

mod copy;
mod disk;
mod folder;
mod manifest;
mod mirror;
mod path_trust;
pub mod volumes;
mod write_watcher;

use std::{
    fmt,
    io::{self, Read},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use grayfin_proto::documents::{DecodedText, decode};
use parking_lot::{Condvar, Mutex};

use self::folder::parent;

pub use copy::{Content, Copier, make_names_durable};
pub use disk::{
    Disk, NewEntry, RealDisk, create_dir_durably, create_dirs_durably, remove_tree, rename_durably,
    replace_durably, shortages, sync_rename, temporary_name, write_durably,
};
pub(crate) use folder::open_file;
pub use folder::{
    Attributes, FileKind, FileStamp, Folder, OwnerPolicy, PathExt, TreeEntry, WalkEntry,
    decode_path, encode_path, modified_ns, walk,
};
pub(crate) use manifest::BLOCK;
pub use manifest::{
    Blake3BySha256, CompareOptions, ComparisonResult, Difference, Digests, Hasher, ManifestError,
    hash_file, quick_hash_file, read_manifest, write_manifest,
};
pub use mirror::{Copied, CopyCache, Precopy, Tree, copy_early, mirror};
pub use path_trust::{belongs_to, changeable, changeable_folder, read_own};
pub(crate) use volumes::HangGuard;
pub use volumes::{DiskSpace, Shortage, SpaceRequirement, is_responsive, volume_root};
pub(crate) use write_watcher::WriteWatcher;

/// Shows a path in a message.
pub(crate) fn display_path(path: &Path) -> String {
    format!("`{}`", path.display())
}

/// Why something with files did not work.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{action} `{}`", path.display())]
    Io {
        /// What was being done, in a person's words: `read`, `create the file`.
        action: &'static str,
        /// With what.
        path: PathBuf,
        /// The operating system's words.
        #[source]
        source: io::Error,
    },
    /// The source is not what it was when the copy began.
    #[error("`{}` changed while it was copied: {what}", path.display())]
    SourceChanged {
        /// The file or folder.
        path: PathBuf,
        /// What differs.
        what: String,
    },
    #[error("`{}` reads back with another content than was written", path.display())]
    ReadBack {
        /// The copy.
        path: PathBuf,
    },
    #[error("stopped on request")]
    Stopped,
    /// A tree has more entries or is deeper than anything sensible.
    #[error("`{}` has more than {limit} {what}", path.display())]
    TooMuch {
        /// The tree.
        path: PathBuf,
        limit: usize,
        /// `entries` or `levels`.
        what: &'static str,
    },
}

impl Error {
    /// Names what was done and with what, for `map_err`.
    pub fn at(action: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Io { action, path, source }
    }

    /// Tells whether the disk (or the quota) is full.
    pub fn is_no_space(&self) -> bool {
        use io::ErrorKind::{QuotaExceeded, StorageFull};
        matches!(self, Self::Io { source, .. }
            if matches!(source.kind(), StorageFull | QuotaExceeded))
    }
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        match error {
            Error::Io { source, .. } => source,
            Error::SourceChanged { .. }
            | Error::ReadBack { .. }
            | Error::Stopped
            | Error::TooMuch { .. } => Self::other(error),
        }
    }
}

/// `root/relative`, without a trailing slash where `relative` is empty.
pub(crate) fn below(root: &Path, relative: &Path) -> PathBuf {
    if relative.as_os_str().is_empty() { root.to_path_buf() } else { root.join(relative) }
}

/// Files of this size and more are begun first, so that no thread has one alone at the end.
const BIG: u64 = 8 << 20;

/// How many threads copy and hash at once. Two keep a disk and a core busy; more would only press
/// harder on the machine's other work.
pub const WORKERS: usize = 2;

/// How many do so while the nodes are down: nobody waits for the processors then, and everybody for this work. More than
/// eight only wait for the disk.
pub(crate) fn workers_while_down() -> usize {
    std::thread::available_parallelism().map_or(WORKERS, usize::from).clamp(WORKERS, 8)
}

/// Runs `work` for each item on a few threads; the first error ends it.
pub(crate) fn in_parallel<T: Sync, E: Send>(
    items: &[T],
    workers: usize,
    work: impl Fn(usize, &T) -> Result<(), E> + Sync,
) -> Result<(), E> {
    in_parallel_with(items, workers, || (), |(), at, item| work(at, item))
}

/// The same with something that each thread makes for itself and keeps.
fn in_parallel_with<T: Sync, S, E: Send>(
    items: &[T],
    workers: usize,
    own: impl Fn() -> S + Sync,
    work: impl Fn(&mut S, usize, &T) -> Result<(), E> + Sync,
) -> Result<(), E> {
    use parking_lot::Mutex;
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
    if workers <= 1 || items.len() <= 1 {
        let mut own = own();
        return items.iter().enumerate().try_for_each(|(at, item)| work(&mut own, at, item));
    }
    let next = AtomicUsize::new(0);
    let failed = AtomicBool::new(false);
    let error = Mutex::new(None);
    std::thread::scope(|scope| {
        for _ in 0..workers.min(items.len()) {
            scope.spawn(|| {
                let mut own = own();
                while !failed.load(Ordering::Relaxed) {
                    let at = next.fetch_add(1, Ordering::Relaxed);
                    let Some(item) = items.get(at) else { return };
                    if let Err(e) = work(&mut own, at, item) {
                        failed.store(true, Ordering::Relaxed);
                        error.lock().get_or_insert(e);
                    }
                }
            });
        }
    });
    error.into_inner().map_or(Ok(()), Err)
}

/// How long a paced wait lasts before it is looked whether to stop.
const PIECE: Duration = Duration::from_millis(50);

/// Cancels blocking work, and wakes it where it waits.
#[derive(Debug, Clone, Default)]
pub struct CancelFlag(Arc<(Mutex<bool>, Condvar)>);

impl CancelFlag {
    /// Asks to stop. It cannot be taken back.
    pub fn request(&self) {
        *self.0.0.lock() = true;
        self.0.1.notify_all();
    }

    /// Tells whether somebody asked.
    pub fn is_requested(&self) -> bool {
        *self.0.0.lock()
    }

    /// Waits for this long or until somebody asks; returns whether somebody did.
    pub fn wait(&self, time: Duration) -> bool {
        let mut flag = self.0.0.lock();
        self.0.1.wait_while_for(&mut flag, |asked| !*asked, time);
        *flag
    }
}

/// Cancellation, progress reporting and throttling of a long file operation.
#[derive(Default)]
pub struct IoControl {
    stop: CancelFlag,
    done: AtomicU64,
    must_stop: Option<Box<dyn Fn() -> bool + Send + Sync>>,
    watcher: Option<Box<dyn Fn(u64) + Send + Sync>>,
    pace: Option<Throttle>,
}

/// Limits the bytes per second.
struct Throttle {
    bytes_per_second: u64,
    /// So many bytes cost nothing.
    free_bytes: u64,
    /// When the bytes that were moved so far are paid for.
    paid_until: Mutex<Option<Instant>>,
}

impl fmt::Debug for IoControl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Control").field("stop", &self.stop).finish_non_exhaustive()
    }
}

impl IoControl {
    /// Makes one with a stop flag that somebody else holds too.
    pub fn new(stop: CancelFlag) -> Self {
        Self { stop, ..Self::default() }
    }

    /// Also asks `must_stop`, before and after each block.
    #[must_use]
    pub fn with_cancel(mut self, must_stop: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        self.must_stop = Some(Box::new(must_stop));
        self
    }

    /// Calls `watcher` with the bytes moved so far, after each block.
    #[must_use]
    pub fn with_progress(mut self, watcher: impl Fn(u64) + Send + Sync + 'static) -> Self {
        self.watcher = Some(Box::new(watcher));
        self
    }

    /// Limits the bytes per second, for work beside nodes that still serve.
    #[must_use]
    pub fn with_rate_limit(mut self, bytes_per_second: u64) -> Self {
        let pace = || Throttle { bytes_per_second, free_bytes: 0, paid_until: Mutex::new(None) };
        self.pace = (bytes_per_second > 0).then(pace);
        self
    }

    /// Does not slow down the first so many bytes: little work is over before anybody feels it.
    #[must_use]
    pub fn with_burst(mut self, free_bytes: u64) -> Self {
        self.pace = self.pace.map(|pace| Throttle { free_bytes, ..pace });
        self
    }

    /// Fails if somebody asked to stop.
    pub fn check(&self) -> Result<(), Error> {
        let told = self.must_stop.as_ref().is_some_and(|must_stop| must_stop());
        if told || self.stop.is_requested() { Err(Error::Stopped) } else { Ok(()) }
    }

    /// Counts bytes that were moved, waits as the pace demands, and fails if asked to stop.
    pub fn advance(&self, bytes: u64) -> Result<(), Error> {
        let done = self.done.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if let Some(watcher) = &self.watcher {
            watcher(done);
        }
        if let Some(pace) = self.pace.as_ref().filter(|pace| done > pace.free_bytes) {
            let mut wait = pace.wait_for(bytes);
            while !wait.is_zero() {
                let piece = wait.min(PIECE);
                if self.stop.wait(piece) {
                    return Err(Error::Stopped);
                }
                self.check()?;
                wait -= piece;
            }
        }
        self.check()
    }
}

impl Throttle {
    fn wait_for(&self, bytes: u64) -> Duration {
        let now = Instant::now();
        let mut paid = self.paid_until.lock();
        let nanos = u128::from(bytes) * 1_000_000_000 / u128::from(self.bytes_per_second);
        let cost = Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
        let from = paid.map_or(now, |until| until.max(now));
        let until = from + cost;
        *paid = Some(until);
        until.saturating_duration_since(now)
    }
}

/// A worker's buffer and its last open folders. With many small files, setting these up would cost more than the
/// reading.
#[derive(Debug)]
struct WorkerBuffer {
    buffer: Vec<u8>,
    /// Files can share their blocks here, as far as is known.
    shares: bool,
    source: Opened,
    target: Opened,
}

impl Default for WorkerBuffer {
    fn default() -> Self {
        let (source, target) = (Opened::default(), Opened::default());
        Self { buffer: vec![0; BLOCK], shares: true, source, target }
    }
}

impl WorkerBuffer {
    /// The open folder of a file that is read.
    fn source(&mut self, path: &Path) -> io::Result<&Folder> {
        self.source.above(path)
    }

    /// The open folder of a file that is written.
    fn target(&mut self, path: &Path) -> io::Result<&Folder> {
        self.target.above(path)
    }
}

/// Caches the parent directory that was opened last.
#[derive(Debug, Default)]
struct Opened(Option<(PathBuf, Folder)>);

impl Opened {
    fn above(&mut self, path: &Path) -> io::Result<&Folder> {
        let folder = parent(path).as_os_str();
        let now = match self.0.take().filter(|(known, _)| known.as_os_str() == folder) {
            Some(now) => now,
            None => (PathBuf::from(folder), Folder::above(path)?),
        };
        Ok(&self.0.insert(now).1)
    }
}

/// Reads a file of at most so many bytes; none if it is not there.
pub fn read_text(path: &Path, bytes_max: u64) -> io::Result<Option<DecodedText>> {
    let file = match open_file(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let metadata = file.metadata()?;
    // Reading a pipe could wait for ever.
    if !metadata.is_file() {
        return Err(io::Error::other("it is not a file"));
    }
    if metadata.len() > bytes_max {
        return Err(io::Error::other(format!("it has more than {bytes_max} bytes")));
    }
    let mut bytes = Vec::new();
    file.take(bytes_max).read_to_end(&mut bytes)?;
    Ok(Some(decode(&bytes)))
}

/// Decodes what a program said, each line by itself: a script's own words may be GBK, and those of its tools UTF-8.
pub fn decode_lines(bytes: &[u8]) -> String {
    let lines = bytes.split(|byte| *byte == b'\n');
    let lines: Vec<String> =
        lines.map(|line| decode(line.strip_suffix(b"\r").unwrap_or(line)).text).collect();
    lines.join("\n")
}

#[cfg(test)]
mod tests;
