//! Downloads a package from a coordinator. It has a temporary name until it is complete and
//! verified.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use grayfin_proto::{net::client::error_chain, packages::PartialFile};
use grayfin_types::{Code, text::format_bytes};
use serde::{Deserialize, Serialize};

use crate::files::{Disk, DiskSpace, RealDisk, create_dirs_durably, mtime_nanos, write_durably};

/// A package to be fetched.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PackageToFetch {
    /// File name.
    pub file: String,
    /// SHA-256 in hex.
    pub sha256: String,
    /// Size in bytes.
    pub bytes: u64,
    /// Bytes that stay free on the volume.
    pub free_floor_bytes: u64,
}

/// Why a download failed, and whether a retry can help.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{why}")]
pub struct FetchError {
    pub code: Code,
    /// A human-readable message.
    pub why: String,
    /// An operator has to fix something first; otherwise the download is retried automatically.
    pub lasts: bool,
}

impl FetchError {
    /// An error that is retried automatically.
    pub fn transient(why: impl Into<String>) -> Self {
        Self { code: Code::PackageMissing, why: why.into(), lasts: false }
    }

    /// An error that an operator has to fix.
    pub fn permanent(code: Code, why: impl Into<String>) -> Self {
        Self { code, why: why.into(), lasts: true }
    }

    fn from_io(action: &str, path: &Path, error: &io::Error) -> Self {
        let is_full =
            matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
        let code = if is_full { Code::DiskTooSmall } else { Code::PackageMissing };
        Self::permanent(code, format!("{action} `{}`: {error}", path.display()))
    }
}

/// A resumable download. All methods block for the time of a write.
#[derive(Debug)]
pub struct PartialDownload {
    package: PackageToFetch,
    target: PathBuf,
    path: PathBuf,
    file: PartialFile,
}

impl PartialDownload {
    /// Resumes the download of an earlier attempt, or starts one.
    pub fn open(target: &Path, package: &PackageToFetch) -> Result<Self, FetchError> {
        let folder = target.parent().unwrap_or_else(|| Path::new("/"));
        create_dirs_durably(&RealDisk, folder, 0o755)
            .map_err(|e| FetchError::permanent(Code::PackageMissing, error_chain(&e)))?;

        let path = folder.join(partial_file_name(&package.file, &package.sha256));
        let write_error = |e: io::Error| FetchError::from_io("write", &path, &e);
        let existing_file = RealDisk.reopen(&path).map_err(write_error)?;
        let file = match existing_file {
            Some(file) => file,
            None => Self::create_empty_file(&path).map_err(write_error)?,
        };

        let file = PartialFile::new(file, package.bytes).map_err(write_error)?;
        let download = Self { package: package.clone(), target: target.to_path_buf(), path, file };
        download.check_free_space()?;
        Ok(download)
    }

    fn create_empty_file(path: &Path) -> io::Result<fs::File> {
        // There is no download of ours to resume. Remove anything else that has its name.
        match RealDisk.remove_file(path) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
            Ok(()) | Err(_) => {}
        }
        drop(RealDisk.create_file(path, 0o644)?);
        RealDisk.reopen(path)?.ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    /// Returns the offset at which the next chunk begins.
    pub const fn received_bytes(&self) -> u64 {
        self.file.received_bytes()
    }

    pub const fn is_complete(&self) -> bool {
        self.file.is_complete()
    }

    /// Appends the next chunk.
    pub fn append_chunk(&mut self, data: &[u8]) -> Result<(), FetchError> {
        // The database may write to the same volume.
        self.check_free_space()?;
        let offset = self.file.received_bytes();
        match self.file.write_chunk(offset, data) {
            Ok(new_offset) if new_offset > offset => Ok(()),
            Ok(_) => Err(FetchError::transient("the coordinator sent more than the package has")),
            Err(error) => {
                self.discard();
                Err(FetchError::from_io("write", &self.path, &error))
            }
        }
    }

    /// Verifies the SHA-256 and renames the file to its final name. A mismatching file is
    /// discarded.
    pub fn finish(self, downloads: &FetchedPackages) -> Result<(), FetchError> {
        let actual_sha256 =
            self.file.finish().map_err(|e| FetchError::from_io("read", &self.path, &e))?;
        if actual_sha256 != self.package.sha256 {
            self.discard();
            return Err(FetchError {
                code: Code::PackageDiffers,
                why: format!(
                    "the coordinator sent another `{}` than it should: it has SHA-256 \
                     {actual_sha256}, not {}",
                    self.package.file, self.package.sha256
                ),
                lasts: false,
            });
        }

        downloads.record(&self.path, &self.target, &actual_sha256);
        let folder = self.target.parent().unwrap_or_else(|| Path::new("/"));
        match RealDisk.rename(&self.path, &self.target) {
            // Somebody has put a file there meanwhile. It stays, and is verified when it is used.
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {
                self.discard();
                Ok(())
            }
            result => result
                .and_then(|()| RealDisk.sync_dir(folder))
                .map_err(|e| FetchError::from_io("give its name to", &self.path, &e)),
        }
    }

    /// Removes the partial file to free its disk space.
    fn discard(&self) {
        // It may be gone already; any other error is reported by the next write.
        drop(RealDisk.remove_file(&self.path));
    }

    fn check_free_space(&self) -> Result<(), FetchError> {
        let folder = self.target.parent().unwrap_or_else(|| Path::new("/"));
        let space =
            DiskSpace::for_path(folder).map_err(|e| FetchError::from_io("inspect", folder, &e))?;
        let remaining_bytes = self.package.bytes - self.received_bytes();
        let floor_bytes = self.package.free_floor_bytes;
        if space.free_bytes >= remaining_bytes.saturating_add(floor_bytes) {
            return Ok(());
        }

        // Disk space is short: free the partial file immediately.
        self.discard();
        let why = format!(
            "`{}` has {} free; `{}` needs {}, and {} must stay free",
            folder.display(),
            format_bytes(space.free_bytes),
            self.package.file,
            format_bytes(remaining_bytes),
            format_bytes(floor_bytes)
        );
        Err(FetchError::permanent(Code::DiskTooSmall, why))
    }
}

/// The file name of a partial download. It includes the digest: a different file of the same name
/// is a different package.
fn partial_file_name(file: &str, sha256: &str) -> String {
    let digits: String = sha256.chars().filter(char::is_ascii_hexdigit).take(16).collect();
    format!("{file}.{digits}.part")
}

/// Whether a file is a stale partial download: the package is no longer known, or is already there.
fn is_stale_partial(path: &Path, is_known: &dyn Fn(&str, &str) -> bool) -> bool {
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let parts = name.strip_suffix(".part").and_then(|name| name.rsplit_once('.'));
    parts.is_some_and(|(file, digits)| {
        let has_digest = digits.len() == 16 && digits.bytes().all(|byte| byte.is_ascii_hexdigit());
        has_digest
            && grayfin_types::packages::parse_added_name(file).is_some()
            && (!is_known(file, digits) || path.with_file_name(file).is_file())
    })
}

/// The list's file name in the state directory.
const NAME: &str = "fetched.json";

/// A package that this host agent downloaded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct FetchedPackage {
    path: PathBuf,
    sha256: String,
    bytes: u64,
    modified_ns: i64,
}

/// The stored list of the packages that this host agent downloaded.
#[derive(Debug, Clone)]
pub struct FetchedPackages {
    file: PathBuf,
}

impl FetchedPackages {
    pub fn new(state_dir: &Path) -> Self {
        Self { file: state_dir.join(NAME) }
    }

    /// Records a download just before its final rename. Without the record it is never removed,
    /// like a package that was copied by hand.
    fn record(&self, partial_file: &Path, target: &Path, sha256: &str) {
        let Ok(metadata) = fs::symlink_metadata(partial_file) else { return };
        let mut packages = self.read();
        packages.retain(|package| package.path != target);
        packages.push(FetchedPackage {
            path: target.to_path_buf(),
            sha256: sha256.to_owned(),
            bytes: metadata.len(),
            modified_ns: mtime_nanos(&metadata),
        });
        self.write(&packages);
    }

    /// Removes the packages that are no longer known, and their partial downloads in these
    /// directories. `is_known` is given a file name and the first digits of a SHA-256.
    pub fn clean_up(&self, folders: &[PathBuf], is_known: &dyn Fn(&str, &str) -> bool) {
        let packages = self.read();
        let (current, obsolete): (Vec<FetchedPackage>, Vec<FetchedPackage>) =
            packages.into_iter().partition(|package| {
                let name = package.path.file_name().unwrap_or_default().to_string_lossy();
                is_known(&name, &package.sha256)
            });

        for package in &obsolete {
            // Somebody may have put another file in its place.
            let is_unchanged = fs::symlink_metadata(&package.path).is_ok_and(|metadata| {
                metadata.is_file()
                    && metadata.len() == package.bytes
                    && mtime_nanos(&metadata) == package.modified_ns
            });
            if is_unchanged {
                remove_package(&package.path);
            }
        }
        if !obsolete.is_empty() {
            self.write(&current);
        }

        for folder in folders {
            for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
                let path = entry.path();
                if is_stale_partial(&path, is_known) {
                    remove_package(&path);
                }
            }
        }
    }

    fn read(&self) -> Vec<FetchedPackage> {
        let text = fs::read(&self.file).unwrap_or_default();
        serde_json::from_slice(&text).unwrap_or_default()
    }

    fn write(&self, packages: &[FetchedPackage]) {
        let text = serde_json::to_vec_pretty(packages).unwrap_or_default();
        if let Err(error) = write_durably(&RealDisk, &self.file, &text, 0o600) {
            tracing::warn!(error = error_chain(&error), "fetched packages are not noted");
        }
    }
}

fn remove_package(path: &Path) {
    match RealDisk.remove_file(path) {
        Ok(()) => {
            tracing::info!(file = %path.display(), "a package that was removed is removed here too");
        }
        Err(error) => {
            tracing::warn!(file = %path.display(), %error, "remove an old package");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use data_encoding::HEXLOWER;
    use grayfin_proto::util::sha256::Sha256;

    use super::*;

    const FILE: &str = "DolphinDB_Linux64_V2.00.16.2.zip";

    fn wanted(bytes: &[u8]) -> PackageToFetch {
        let sha256 = HEXLOWER.encode(&Sha256::digest(bytes));
        let bytes = bytes.len() as u64;
        PackageToFetch { file: FILE.to_owned(), sha256, bytes, free_floor_bytes: 0 }
    }

    #[test]
    fn a_download_resumes_after_a_restart_and_is_renamed_once_verified() {
        let dir = tempfile::tempdir().unwrap();
        let fetched = FetchedPackages::new(dir.path());
        let target = dir.path().join("packages").join(FILE);
        let wanted = wanted(b"abcdefg");
        let mut part = PartialDownload::open(&target, &wanted).unwrap();
        part.append_chunk(b"abc").unwrap();
        drop(part);
        let mut part = PartialDownload::open(&target, &wanted).unwrap();
        assert_eq!(part.received_bytes(), 3);
        assert!(!part.append_chunk(b"defgh").unwrap_err().lasts, "longer than it may be");
        part.append_chunk(b"defg").unwrap();
        assert!(part.is_complete() && !target.exists());
        part.finish(&fetched).unwrap();
        assert_eq!(fs::read(&target).unwrap(), b"abcdefg");
        let names = || fs::read_dir(dir.path().join("packages")).unwrap().count();
        assert_eq!(names(), 1, "nothing else is left");

        // Somebody has copied the file there while it came.
        fs::remove_file(&target).unwrap();
        let mut part = PartialDownload::open(&target, &wanted).unwrap();
        part.append_chunk(b"abcdefg").unwrap();
        fs::write(&target, b"by hand").unwrap();
        part.finish(&fetched).unwrap();
        assert_eq!((fs::read(&target).unwrap(), names()), (b"by hand".to_vec(), 1));

        // Another file goes, and the next attempt begins anew.
        fs::remove_file(&target).unwrap();
        let mut part = PartialDownload::open(&target, &wanted).unwrap();
        part.append_chunk(b"ABCDEFG").unwrap();
        let error = part.finish(&fetched).unwrap_err();
        assert_eq!((error.code, error.lasts), (Code::PackageDiffers, false));
        assert_eq!(PartialDownload::open(&target, &wanted).unwrap().received_bytes(), 0);
    }

    #[test]
    fn an_oversized_download_takes_no_space_and_no_symlink_is_written_through() {
        let dir = tempfile::tempdir().unwrap();
        let target = dir.path().join(FILE);
        let wanted = wanted(b"abcdefg");
        let greedy = PackageToFetch { free_floor_bytes: u64::MAX, ..wanted.clone() };
        let error = PartialDownload::open(&target, &greedy).unwrap_err();
        assert_eq!((error.code, error.lasts), (Code::DiskTooSmall, true));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);

        let secret = dir.path().join("secret");
        fs::write(&secret, "secret").unwrap();
        let part = dir.path().join(partial_file_name(FILE, &wanted.sha256));
        for make in [symlink::<&Path, &Path>, fs::hard_link::<&Path, &Path>] {
            make(&secret, &part).unwrap();
            PartialDownload::open(&target, &wanted).unwrap().append_chunk(b"abc").unwrap();
            assert_eq!(fs::read(&secret).unwrap(), b"secret");
            fs::remove_file(&part).unwrap();
        }
    }

    #[test]
    fn only_fetched_and_unmodified_packages_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let fetched = FetchedPackages::new(dir.path());
        let folder = dir.path().join("packages");
        fs::create_dir(&folder).unwrap();
        let put = |name: &str, bytes: &str| {
            let path = folder.join(name);
            fs::write(&path, bytes).unwrap();
            path
        };
        let (old, kept) = (put("old", "1"), put("kept", "1"));
        let (replaced, by_hand) = (put("replaced", "1"), put("by_hand", "1"));
        for path in [&old, &kept, &replaced] {
            fetched.record(path, path, "ab");
        }
        put("replaced", "another");
        let digits = "0123456789abcdef";
        let part = |version: &str| format!("DolphinDB_Linux64_V{version}.zip.{digits}.part");
        let (stray, coming) = (put(&part("2.00.1"), ""), put(&part("2.00.2"), ""));
        // Somebody has copied the file there before all of it had come.
        let late = put(&part("2.00.2.1"), "");
        put("DolphinDB_Linux64_V2.00.2.1.zip", "");
        let others = put("download.part", "");
        let known = |name: &str, _: &str| name == "kept" || name.contains("V2.00.2");
        fetched.clean_up(std::slice::from_ref(&folder), &known);
        assert!(!old.exists() && !stray.exists() && !late.exists());
        for path in [kept, replaced, by_hand, coming, others] {
            assert!(path.exists(), "{}", path.display());
        }
        assert_eq!(fetched.read().len(), 1);
        fetched.clean_up(&[folder.join("no such directory")], &known);
    }
}
