//! The directory with the packages that were added. Everything in it is Grayfin's.
//!
//! ```text
//! DolphinDB_Linux64_V2.00.16.2.zip.4f1c…          whole and checked
//! DolphinDB_Linux64_V2.00.16.2.zip.4f1c….part     on its way, from an operator or another coordinator
//! ```
//! The first digits of its SHA-256 are part of the name: another file of the same name and size is
//! another package.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use grayfin_coordinator_core::state::PackageRecord;
use grayfin_proto::{
    packages::{PIECE, PartialFile},
    v1::PackageFile,
};
use grayfin_types::{Code, packages::parse_added_name, text};
use parking_lot::{Mutex, MutexGuard};

use crate::config::{self, Config};

/// An upload that has been idle for this long is discarded.
const PARTIAL_FILE_AGE_MAX: Duration = Duration::from_hours(7 * 24);

/// The minimum age before a file that matches no known package is removed: a coordinator that has
/// just started may not know the newest packages yet.
const STRAY_FILE_AGE_MAX: Duration = Duration::from_hours(24);

/// The suffix of a partially transferred package.
const PART: &str = ".part";

/// Why a package cannot be stored.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{0}")]
    Bad(String),
    #[error(
        "the package has {}, and `package_bytes_max` in the coordinator's `[packages]` allows {}",
        text::format_bytes(*bytes),
        text::format_bytes(*max)
    )]
    TooLarge {
        bytes: u64,
        /// The limit.
        max: u64,
    },
    #[error(
        "the coordinator's volume of `{}` has {} free; {} more are to come, and {} must stay free",
        folder.display(),
        text::format_bytes(*free),
        text::format_bytes(*needed),
        text::format_bytes(*floor)
    )]
    NoRoom {
        /// The destination directory.
        folder: PathBuf,
        /// Bytes currently free.
        free: u64,
        /// Bytes still to be received.
        needed: u64,
        /// Bytes that must stay free.
        floor: u64,
    },
    #[error("this coordinator does not have `{0}`")]
    Missing(String),
    /// The transfer is complete, but the digest does not match.
    #[error("what arrived as `{file}` has SHA-256 {found} and not {expected}: send it again")]
    Differs {
        /// Its name.
        file: String,
        /// The actual digest.
        found: String,
        /// The expected digest.
        expected: String,
    },
    #[error("{action} `{}` on the coordinator", path.display())]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// Its path.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
}

impl Error {
    /// Returns the documented error code.
    pub fn code(&self) -> Code {
        match self {
            Self::Bad(_) | Self::TooLarge { .. } => Code::BadRequest,
            Self::NoRoom { .. } => Code::DiskTooSmall,
            Self::Io { source, .. } if source.kind() == io::ErrorKind::StorageFull => {
                Code::DiskTooSmall
            }
            Self::Missing(_) | Self::Io { .. } => Code::PackageMissing,
            Self::Differs { .. } => Code::PackageDiffers,
        }
    }

    /// Returns the message together with its cause.
    pub fn describe(&self) -> String {
        let Self::Io { path, source, .. } = self else { return self.to_string() };
        let remedy = config::read_only_remedy(path, source).map(|remedy| format!(". {remedy}"));
        format!("{self}: {source}{}", remedy.unwrap_or_default())
    }

    fn io_context(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { action, path: path.to_path_buf(), source }
    }
}

/// The directory of the packages that operators added.
#[derive(Debug)]
pub struct PackageStore {
    folder: PathBuf,
    /// The directory of packages that the site placed there manually.
    manual_dir: Option<PathBuf>,
    package_bytes_max: u64,
    floor_bytes: u64,
    /// Limits the rate at which chunks are sent.
    limiter: BandwidthLimiter,
    /// Serializes writers.
    write_lock: Mutex<()>,
    /// Fetch errors, by file name.
    fetch_errors: Mutex<BTreeMap<String, String>>,
}

impl PackageStore {
    /// The directory is created on first use.
    pub fn new(config: &Config) -> Self {
        let folder = config.package_dir.as_ref().map(|dir| dir.join("added"));
        Self {
            folder: folder.unwrap_or_else(|| config.state_dir.join("packages")),
            manual_dir: config.package_dir.clone(),
            package_bytes_max: config.packages.package_bytes_max,
            floor_bytes: config.policy.free_floor_bytes,
            limiter: BandwidthLimiter::new(config.packages.bytes_per_second_max),
            write_lock: Mutex::default(),
            fetch_errors: Mutex::default(),
        }
    }

    pub fn dir(&self) -> &Path {
        &self.folder
    }

    /// Validates the metadata of an incoming package: its name allows no path traversal, and it is
    /// not too large.
    pub fn validate(&self, package: &PackageFile) -> Result<(), Error> {
        validate_metadata(package)?;
        if package.bytes > self.package_bytes_max {
            return Err(Error::TooLarge { bytes: package.bytes, max: self.package_bytes_max });
        }
        Ok(())
    }

    /// Returns how many bytes of a package are stored, whether complete or partial.
    pub fn received_bytes(&self, package: &PackageFile) -> u64 {
        if self.contains(package) {
            return package.bytes;
        }
        let partial_bytes =
            fs::metadata(self.partial_path(package)).map_or(0, |metadata| metadata.size());
        if partial_bytes > package.bytes { 0 } else { partial_bytes }
    }

    /// Whether a package is stored and verified.
    pub fn contains(&self, package: &PackageFile) -> bool {
        fs::metadata(self.complete_path(package))
            .is_ok_and(|metadata| metadata.size() == package.bytes)
    }

    /// Stores the next chunk; an empty one only queries. Returns the number of bytes stored so far.
    pub fn write_chunk(
        &self,
        package: &PackageFile,
        offset: u64,
        data: &[u8],
    ) -> Result<u64, Error> {
        self.validate(package)?;

        let _writing = lock(&self.write_lock);
        let received = self.received_bytes(package);
        if received == package.bytes {
            return Ok(received);
        }

        self.create_dir()?;
        self.ensure_free_space(package.bytes - received)?;
        if data.is_empty() {
            return Ok(received);
        }

        let path = self.partial_path(package);
        let mut part = open_partial(&path, package.bytes)?;
        part.write_chunk(offset, data).map_err(Error::io_context("write", &path))
    }

    /// Verifies the digest of a fully received package. It stays a partial file until
    /// [`Self::commit`].
    pub fn verify(&self, package: &PackageFile) -> Result<(), Error> {
        self.validate(package)?;
        let _writing = lock(&self.write_lock);
        if self.contains(package) {
            return Ok(());
        }

        let path = self.partial_path(package);
        if !path.exists() {
            return Err(Error::Missing(package.file.clone()));
        }
        let part = open_partial(&path, package.bytes)?;
        if !part.is_complete() {
            let (received, total) = (part.received_bytes(), package.bytes);
            return Err(Error::Bad(format!("only {received} of {total} bytes have arrived")));
        }

        let digest = part.finish().map_err(Error::io_context("read", &path))?;
        if digest == package.sha256 {
            return Ok(());
        }
        // There is no telling which chunk is corrupt.
        fs::remove_file(&path).map_err(Error::io_context("remove", &path))?;
        let file = package.file.clone();
        let expected = package.sha256.clone();
        Err(Error::Differs { file, found: digest, expected })
    }

    /// Renames a verified package to its final name.
    pub fn commit(&self, package: &PackageFile) -> Result<(), Error> {
        let _writing = lock(&self.write_lock);
        let (partial, complete) = (self.partial_path(package), self.complete_path(package));
        if partial.exists() {
            fs::rename(&partial, &complete).map_err(Error::io_context("rename", &partial))?;
            let folder = File::open(&self.folder).and_then(|folder| folder.sync_all());
            folder.map_err(Error::io_context("make durable", &self.folder))?;
        }
        Ok(())
    }

    /// Reads a chunk of at most `bytes_max` bytes. Also serves a package that the site put into
    /// `package_dir` manually: the caller checks its digest.
    pub fn read_chunk(
        &self,
        package: &PackageFile,
        offset: u64,
        bytes_max: usize,
    ) -> Result<Vec<u8>, Error> {
        validate_metadata(package)?;

        let manual_path = self.manual_dir.as_ref().map(|folder| folder.join(&package.file));
        let has_right_size = |path: &PathBuf| {
            fs::metadata(path)
                .is_ok_and(|metadata| metadata.is_file() && metadata.size() == package.bytes)
        };
        let path = [Some(self.complete_path(package)), manual_path]
            .into_iter()
            .flatten()
            .find(has_right_size);
        let path = path.ok_or_else(|| Error::Missing(package.file.clone()))?;

        let file = File::open(&path).map_err(Error::io_context("open", &path))?;
        let remaining = usize::try_from(package.bytes.saturating_sub(offset)).unwrap_or(bytes_max);
        let mut data = vec![0; remaining.min(bytes_max)];
        file.read_exact_at(&mut data, offset).map_err(Error::io_context("read", &path))?;
        Ok(data)
    }

    /// Reserves bandwidth for `bytes`. Returns the delay before sending or, as `Err`, before a
    /// retry makes sense.
    pub(crate) fn reserve_bandwidth(
        &self,
        now: Instant,
        bytes: usize,
    ) -> Result<Duration, Duration> {
        self.limiter.reserve(now, bytes as u64)
    }

    /// Deletes the files of packages that are in `previous` but not in `current`, and abandoned
    /// files. Returns the deleted names.
    pub fn clean_up(
        &self,
        previous: &BTreeMap<String, PackageRecord>,
        current: &BTreeMap<String, PackageRecord>,
    ) -> Vec<String> {
        let _writing = lock(&self.write_lock);
        lock(&self.fetch_errors).retain(|file, _| current.contains_key(file));

        let mut removed = Vec::new();
        let Ok(entries) = fs::read_dir(&self.folder) else { return removed };
        for entry in entries.flatten() {
            let Ok(name) = entry.file_name().into_string() else { continue };
            let modified = entry.metadata().and_then(|metadata| metadata.modified());
            let age = modified.ok().and_then(|at| at.elapsed().ok()).unwrap_or_default();
            // A partial upload may be resumed.
            let age_max =
                if name.ends_with(PART) { PARTIAL_FILE_AGE_MAX } else { STRAY_FILE_AGE_MAX };
            let is_removed_or_abandoned = is_package_file(&name, previous) || age > age_max;
            if !is_package_file(&name, current) && is_removed_or_abandoned {
                match fs::remove_file(entry.path()) {
                    Ok(()) => removed.push(name),
                    Err(error) => tracing::warn!(file = name, %error, "remove an old package"),
                }
            }
        }
        removed
    }

    /// Records why a package cannot be fetched; `None` clears the error.
    pub(crate) fn set_fetch_error(&self, file: &str, why: Option<String>) {
        let mut errors = lock(&self.fetch_errors);
        match why {
            Some(why) => {
                if errors.get(file) != Some(&why) {
                    tracing::warn!(file, why, "a package cannot be fetched yet");
                }
                errors.insert(file.to_owned(), why);
            }
            None => drop(errors.remove(file)),
        }
    }

    /// Returns why a package cannot be fetched; empty if it is being fetched, or is stored.
    pub(crate) fn fetch_error(&self, package: &PackageFile) -> String {
        if self.contains(package) {
            return String::new();
        }
        lock(&self.fetch_errors).get(&package.file).cloned().unwrap_or_default()
    }

    fn complete_path(&self, package: &PackageFile) -> PathBuf {
        self.folder.join(stored_name(&package.file, &package.sha256))
    }

    fn partial_path(&self, package: &PackageFile) -> PathBuf {
        self.folder.join(stored_name(&package.file, &package.sha256) + PART)
    }

    fn create_dir(&self) -> Result<(), Error> {
        let mut builder = fs::DirBuilder::new();
        let result = builder.recursive(true).mode(0o700).create(&self.folder);
        result.map_err(Error::io_context("make the directory", &self.folder))
    }

    fn ensure_free_space(&self, needed: u64) -> Result<(), Error> {
        let free = super::free_bytes(&self.folder)
            .map_err(Error::io_context("ask for the free space of", &self.folder))?;
        let floor = self.floor_bytes;
        if free < needed.saturating_add(floor) {
            return Err(Error::NoRoom { folder: self.folder.clone(), free, needed, floor });
        }
        Ok(())
    }
}

/// Checks that the name allows no path traversal, and that digest and size are well-formed.
fn validate_metadata(package: &PackageFile) -> Result<(), Error> {
    if parse_added_name(&package.file).is_none() {
        let name = text::truncate_foreign(&package.file).escape_default().to_string();
        return Err(Error::Bad(format!(
            "`{name}` is not named like a DolphinDB package: keep the vendor's name, such as \
             `DolphinDB_Linux64_V2.00.16.2.zip`"
        )));
    }
    let is_valid_digest = package.sha256.len() == 64
        && package.sha256.bytes().all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b));
    if !is_valid_digest || package.bytes == 0 {
        return Err(Error::Bad("a package has a size, and SHA-256 in lower case".to_owned()));
    }
    Ok(())
}

/// The file name under which a package is stored.
fn stored_name(file: &str, sha256: &str) -> String {
    let digits: String = sha256.chars().take(16).collect();
    format!("{file}.{digits}")
}

/// Whether a file name belongs to one of these packages, complete or partial.
fn is_package_file(name: &str, packages: &BTreeMap<String, PackageRecord>) -> bool {
    let name = name.strip_suffix(PART).unwrap_or(name);
    packages.iter().any(|(file, record)| stored_name(file, &record.sha256) == name)
}

fn open_partial(path: &Path, bytes: u64) -> Result<PartialFile, Error> {
    let mut options = File::options();
    options.read(true).write(true).create(true).truncate(false).mode(0o600);
    let file = options.open(path).map_err(Error::io_context("open", path))?;
    PartialFile::new(file, bytes).map_err(Error::io_context("open", path))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

/// The maximum bytes in flight to all hosts together. On a slow link, more would delay the pings
/// queued behind them, and the host agents would lose their connections.
const IN_FLIGHT_BYTES_MAX: usize = 2 << 20;

/// Smaller chunks are not worth their overhead.
const PIECE_MIN: usize = 32 << 10;

/// Returns the chunk size when this many hosts may fetch concurrently.
pub(crate) fn chunk_size_for(hosts: usize) -> usize {
    (IN_FLIGHT_BYTES_MAX / hosts.max(1)).clamp(PIECE_MIN, PIECE)
}

/// A caller that would wait longer must retry instead: an open call costs both sides more than a
/// new one.
const LINE_MAX: Duration = Duration::from_secs(3);

/// Limits the rate at which packages are sent.
#[derive(Debug)]
pub(crate) struct BandwidthLimiter {
    bytes_per_second: u64,
    free_at: Mutex<Option<Instant>>,
}

impl BandwidthLimiter {
    /// A rate of 0 means no limit.
    pub(crate) fn new(bytes_per_second: u64) -> Self {
        Self { bytes_per_second, free_at: Mutex::default() }
    }

    /// Reserves bandwidth for `bytes`. Returns the delay before sending or, as `Err`, before a
    /// retry makes sense.
    fn reserve(&self, now: Instant, bytes: u64) -> Result<Duration, Duration> {
        if self.bytes_per_second == 0 {
            return Ok(Duration::ZERO);
        }
        let mut free_at = self.free_at.lock();
        let starts_at = free_at.map_or(now, |at| at.max(now));
        let delay = starts_at.duration_since(now);
        if delay > LINE_MAX {
            return Err(delay);
        }
        let duration_us = bytes.saturating_mul(1_000_000) / self.bytes_per_second;
        *free_at = Some(starts_at + Duration::from_micros(duration_us));
        Ok(delay)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bandwidth_limit_is_shared_and_a_long_queue_refuses_requests() {
        let pace = BandwidthLimiter::new(1 << 20);
        let (now, second) = (Instant::now(), Duration::from_secs(1));
        for turn in 0..4 {
            assert_eq!(pace.reserve(now, 1 << 20), Ok(second * turn));
        }
        assert_eq!(pace.reserve(now, 1 << 20), Err(second * 4));
        let later = now + second * 10;
        assert_eq!(pace.reserve(later, 1 << 20), Ok(Duration::ZERO));
        assert_eq!(pace.reserve(later, 1 << 20), Ok(second), "unused time is not saved up");
        assert_eq!(BandwidthLimiter::new(0).reserve(now, u64::MAX), Ok(Duration::ZERO));
    }

    #[test]
    fn small_pieces_count_as_well() {
        let (pace, now) = (BandwidthLimiter::new(32 << 20), Instant::now());
        for _ in 0..1024 {
            assert!(pace.reserve(now, PIECE_MIN as u64).is_ok());
        }
        assert!(pace.reserve(now, 0).unwrap() > Duration::from_millis(990));
    }

    #[test]
    fn the_more_hosts_there_are_the_smaller_is_a_piece() {
        assert_eq!([0, 1, 2].map(chunk_size_for), [PIECE; 3]);
        assert_eq!([8, 120, 10_000].map(chunk_size_for), [256 << 10, PIECE_MIN, PIECE_MIN]);
    }
}
