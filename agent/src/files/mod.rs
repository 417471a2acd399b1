//! File operations for the host sequence: copying trees with all their attributes, comparing by
//! hash, renaming atomically, and staying within the agreed disk space.
//!
//! Everything that changes a disk goes through [`Disk`], so that tests can make it fail at any
//! single operation (`testing::FaultyDisk`). Nothing here knows what DolphinDB is.
//!
//! **This is the only gateway for root's work in directories that others can modify**: no symlink
//! redirects an operation, and another user's file is not taken for ours. Steps, backups, the
//! ledger's markers and `join` do not use `std::fs` directly; `tidy` enforces that, and lists the
//! few exceptions.
//!
//! **Everything here blocks**, a query as much as a write, and for hours if a volume hangs. So it
//! is called only from threads that may block: steps, `spawn_blocking`, the command line. Debug
//! builds check that (`crate::threads`).

mod cache;
mod copy;
mod dir;
mod disk;
mod manifest;
mod mirror;
mod path_trust;
pub mod volumes;
mod write_watcher;

use std::{
    fmt,
    io::{self},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use grayfin_proto::wire::documents::{DecodedText, decode};
use parking_lot::{Condvar, Mutex};

use self::dir::parent;

pub use cache::FileCache;
pub use copy::{CopiedFile, Copier, sync_paths};
pub(crate) use dir::open_file;
pub use dir::{
    Attributes, DirHandle, FileKind, FileStamp, OwnerPolicy, PathExt, TreeEntry, WalkEntry,
    decode_path, encode_path, mtime_nanos, walk,
};
pub use disk::{
    Disk, NewEntry, RealDisk, create_dir_durably, create_dirs_durably, find_shortages, remove_tree,
    rename_durably, replace_durably, sync_rename, temp_path, write_durably,
};
pub(crate) use manifest::BLOCK;
pub use manifest::{
    Blake3BySha256, CompareOptions, ComparisonResult, Difference, Digests, Hasher, ManifestError,
    blake3_file, hash_file, read_manifest, write_manifest,
};
pub use mirror::{CopiedTree, CopyCache, Precopy, Tree, mirror, precopy_trees};
pub use path_trust::{
    find_untrusted_component, find_untrusted_dir, is_dir_owned_by, read_owned_file,
};
pub(crate) use volumes::HangGuard;
pub use volumes::{DiskSpace, Shortage, SpaceRequirement, is_responsive, nearest_existing_dir};
pub(crate) use write_watcher::WriteWatcher;

/// Formats a path for a message.
pub(crate) fn display_path(path: &Path) -> String {
    format!("`{}`", path.display())
}

/// A failed file operation.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{action} `{}`", path.display())]
    Io {
        /// The operation, for the message: `read`, `create the file`.
        action: &'static str,
        /// The path that it was applied to.
        path: PathBuf,
        /// The OS error.
        #[source]
        source: io::Error,
    },
    /// The source changed after the copy began.
    #[error("`{}` changed while it was copied: {what}", path.display())]
    SourceChanged {
        /// The file or directory.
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
    /// A tree exceeds the limit on entries or depth.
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
    /// Adds the operation and path to an I/O error, for `map_err`.
    pub fn with_context(
        action: &'static str,
        path: impl Into<PathBuf>,
    ) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Io { action, path, source }
    }

    /// Whether the disk (or the quota) is full.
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
pub(crate) fn join_relative(root: &Path, relative: &Path) -> PathBuf {
    if relative.as_os_str().is_empty() { root.to_path_buf() } else { root.join(relative) }
}

/// Files of at least this size are started first, so that no thread is left alone with one at the
/// end.
const BIG: u64 = 8 << 20;

/// How many threads copy and hash concurrently. Two keep a disk and a core busy; more would only
/// add load on the machine's other work.
pub const WORKERS: usize = 2;

/// The number of workers while the nodes are down: the processors are idle, and this work is
/// downtime. More than eight only wait for the disk.
pub(crate) fn downtime_workers() -> usize {
    std::thread::available_parallelism().map_or(WORKERS, usize::from).clamp(WORKERS, 8)
}

/// Runs `work` for each item on a few threads; the first error ends it.
pub(crate) fn parallel_for_each<T: Sync, E: Send>(
    items: &[T],
    workers: usize,
    work: impl Fn(usize, &T) -> Result<(), E> + Sync,
) -> Result<(), E> {
    parallel_for_each_init(items, workers, || (), |(), index, item| work(index, item))
}

/// Runs `work` for each item on a few threads, each with its own state; the first error ends it.
fn parallel_for_each_init<T: Sync, S, E: Send>(
    items: &[T],
    workers: usize,
    init: impl Fn() -> S + Sync,
    work: impl Fn(&mut S, usize, &T) -> Result<(), E> + Sync,
) -> Result<(), E> {
    use parking_lot::Mutex;
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

    if workers <= 1 || items.len() <= 1 {
        let mut state = init();
        return items
            .iter()
            .enumerate()
            .try_for_each(|(index, item)| work(&mut state, index, item));
    }

    let next_index = AtomicUsize::new(0);
    let has_failed = AtomicBool::new(false);
    let first_error = Mutex::new(None);
    std::thread::scope(|scope| {
        for _ in 0..workers.min(items.len()) {
            scope.spawn(|| {
                let mut state = init();
                while !has_failed.load(Ordering::Relaxed) {
                    let index = next_index.fetch_add(1, Ordering::Relaxed);
                    let Some(item) = items.get(index) else { return };
                    if let Err(e) = work(&mut state, index, item) {
                        has_failed.store(true, Ordering::Relaxed);
                        first_error.lock().get_or_insert(e);
                    }
                }
            });
        }
    });
    first_error.into_inner().map_or(Ok(()), Err)
}

/// How long a throttled wait sleeps between checks for cancellation.
const PIECE: Duration = Duration::from_millis(50);

/// Cancels blocking work, and wakes it where it waits.
#[derive(Debug, Clone, Default)]
pub struct CancelFlag(Arc<(Mutex<bool>, Condvar)>);

impl CancelFlag {
    /// Requests cancellation. It cannot be undone.
    pub fn cancel(&self) {
        *self.0.0.lock() = true;
        self.0.1.notify_all();
    }

    pub fn is_cancelled(&self) -> bool {
        *self.0.0.lock()
    }

    /// Waits for this long or until cancelled; returns whether it was cancelled.
    pub fn wait(&self, timeout: Duration) -> bool {
        let mut flag = self.0.0.lock();
        self.0.1.wait_while_for(&mut flag, |is_cancelled| !*is_cancelled, timeout);
        *flag
    }
}

/// Cancellation, progress reporting and throttling of a long file operation.
#[derive(Default)]
pub struct IoControl {
    stop: CancelFlag,
    bytes_done: AtomicU64,
    must_stop: Option<Box<dyn Fn() -> bool + Send + Sync>>,
    on_progress: Option<Box<dyn Fn(u64) + Send + Sync>>,
    throttle: Option<Throttle>,
}

/// Limits the bytes per second.
struct Throttle {
    bytes_per_second: u64,
    /// The burst: this many bytes are not throttled.
    burst_bytes: u64,
    /// When the bytes transferred so far are within the rate limit.
    reserved_until: Mutex<Option<Instant>>,
}

impl fmt::Debug for IoControl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IoControl").field("stop", &self.stop).finish_non_exhaustive()
    }
}

impl IoControl {
    /// Creates a control with a shared cancel flag.
    pub fn new(stop: CancelFlag) -> Self {
        Self { stop, ..Self::default() }
    }

    /// Also polls `must_stop`, before and after each block.
    #[must_use]
    pub fn with_cancel(mut self, must_stop: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        self.must_stop = Some(Box::new(must_stop));
        self
    }

    /// Calls `on_progress` with the bytes moved so far, after each block.
    #[must_use]
    pub fn with_progress(mut self, on_progress: impl Fn(u64) + Send + Sync + 'static) -> Self {
        self.on_progress = Some(Box::new(on_progress));
        self
    }

    /// Limits the bytes per second, for work while nodes are serving.
    #[must_use]
    pub fn with_rate_limit(mut self, bytes_per_second: u64) -> Self {
        let throttle =
            || Throttle { bytes_per_second, burst_bytes: 0, reserved_until: Mutex::new(None) };
        self.throttle = (bytes_per_second > 0).then(throttle);
        self
    }

    /// Exempts the first `burst_bytes` from the rate limit: a small job is over before it has an
    /// impact.
    #[must_use]
    pub fn with_burst(mut self, burst_bytes: u64) -> Self {
        self.throttle = self.throttle.map(|throttle| Throttle { burst_bytes, ..throttle });
        self
    }

    /// Fails if cancellation was requested.
    pub fn check_cancelled(&self) -> Result<(), Error> {
        let must_stop = self.must_stop.as_ref().is_some_and(|must_stop| must_stop());
        if must_stop || self.stop.is_cancelled() { Err(Error::Stopped) } else { Ok(()) }
    }

    /// Counts transferred bytes, waits as the rate limit demands, and fails if cancelled.
    pub fn advance(&self, bytes: u64) -> Result<(), Error> {
        let bytes_done = self.bytes_done.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if let Some(on_progress) = &self.on_progress {
            on_progress(bytes_done);
        }

        if let Some(throttle) = &self.throttle
            && bytes_done > throttle.burst_bytes
        {
            let mut wait = throttle.reserve(bytes);
            while !wait.is_zero() {
                let interval = wait.min(PIECE);
                if self.stop.wait(interval) {
                    return Err(Error::Stopped);
                }
                self.check_cancelled()?;
                wait -= interval;
            }
        }
        self.check_cancelled()
    }
}

impl Throttle {
    fn reserve(&self, bytes: u64) -> Duration {
        let now = Instant::now();
        let mut reserved_until = self.reserved_until.lock();
        let nanos = u128::from(bytes) * 1_000_000_000 / u128::from(self.bytes_per_second);
        let cost = Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
        let from = reserved_until.map_or(now, |until| until.max(now));
        let until = from + cost;
        *reserved_until = Some(until);
        until.saturating_duration_since(now)
    }
}

/// A worker's buffer and its last open directories. With many small files, setting these up would
/// cost more than the reading.
#[derive(Debug)]
struct WorkerBuffer {
    buffer: Vec<u8>,
    /// Reflinks work here, as far as is known.
    can_reflink: bool,
    source: ParentDirCache,
    target: ParentDirCache,
}

impl Default for WorkerBuffer {
    fn default() -> Self {
        let source = ParentDirCache::default();
        let target = ParentDirCache::default();
        Self { buffer: vec![0; BLOCK], can_reflink: true, source, target }
    }
}

impl WorkerBuffer {
    /// The open parent directory of a file that is read.
    fn source_dir(&mut self, path: &Path) -> io::Result<&DirHandle> {
        self.source.open_parent(path)
    }

    /// The open parent directory of a file that is written.
    fn target_dir(&mut self, path: &Path) -> io::Result<&DirHandle> {
        self.target.open_parent(path)
    }
}

/// Caches the parent directory that was opened last.
#[derive(Debug, Default)]
struct ParentDirCache(Option<(PathBuf, DirHandle)>);

impl ParentDirCache {
    fn open_parent(&mut self, path: &Path) -> io::Result<&DirHandle> {
        let folder = parent(path).as_os_str();
        let entry = match self.0.take().filter(|(cached_path, _)| cached_path.as_os_str() == folder)
        {
            Some(entry) => entry,
            None => (PathBuf::from(folder), DirHandle::open_parent(path)?),
        };
        Ok(&self.0.insert(entry).1)
    }
}

/// Reads a text file of at most `bytes_max` bytes; `None` if it does not exist.
pub fn read_text(path: &Path, bytes_max: u64) -> io::Result<Option<DecodedText>> {
    let file = match open_file(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let metadata = file.metadata()?;
    // Reading a pipe could block forever.
    if !metadata.is_file() {
        return Err(io::Error::other("it is not a file"));
    }
    Ok(Some(
        decode(&grayfin_proto::wire::documents::read_limited(file, bytes_max)?).with_line_feeds(),
    ))
}

/// Decodes a program's output line by line: a script's own text may be GBK, and that of its tools
/// UTF-8.
pub fn decode_lines(bytes: &[u8]) -> String {
    let lines = bytes.split(|byte| *byte == b'\n');
    let lines: Vec<String> =
        lines.map(|line| decode(line.strip_suffix(b"\r").unwrap_or(line)).text).collect();
    lines.join("\n")
}

#[cfg(test)]
mod tests;
