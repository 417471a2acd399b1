//! Manifests: the contents of a tree, in a file with its own integrity check.
//!
//! One JSON document per line: a header, the entries, and finally their count with the SHA-256 of
//! everything before. A manifest is written last, so a tree with a valid one is complete. A
//! manifest whose last line is missing or does not match is damaged and never used.

mod digest;

use std::{
    cmp::Reverse,
    collections::BTreeSet,
    fs::{self, File},
    io::{BufRead, BufReader, Read},
    path::{Path, PathBuf},
};

use grayfin_proto::net::client::error_chain;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use self::digest::sha256_open_file;
pub(crate) use self::digest::{BLOCK, blake3_open_file};
pub use self::digest::{Blake3BySha256, Digests, Hasher, blake3_file, hash_file};
use crate::files::{
    Attributes, BIG, Disk, Error, FileKind, IoControl, TreeEntry, WORKERS, WorkerBuffer,
    encode_path, parallel_for_each_init, walk, write_durably,
};

/// The format version; a reader rejects any other.
const FORMAT_VERSION: u32 = 1;

/// The longest line: a header that names all files which a site stores next to the software.
const LINE_BYTES_MAX: u64 = 64 << 20;

/// Why a manifest cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ManifestError {
    /// It could not be read.
    #[error(transparent)]
    Files(#[from] Error),
    #[error("the manifest `{}` is damaged at line {line}: {why}", path.display())]
    Damaged {
        /// The manifest.
        path: PathBuf,
        /// Line, from 1.
        line: usize,
        /// What is wrong in that line.
        why: String,
    },
}

/// The first line of a manifest file: format version and header.
#[derive(Serialize, Deserialize)]
struct FirstLine<H> {
    #[serde(rename = "form")]
    format_version: u32,
    header: H,
}

/// The count and hash of a manifest's entries, to detect truncation.
#[derive(Serialize, Deserialize)]
struct Checksum {
    entries: usize,
    sha256: String,
}

/// The trailer of a manifest file.
#[derive(Serialize, Deserialize)]
struct LastLine {
    end: Checksum,
}

/// Writes a manifest durably; returns its own SHA-256, which identifies the whole tree.
pub fn write_manifest<H: Serialize, E: Serialize>(
    disk: &dyn Disk,
    path: &Path,
    header: &H,
    entries: &[E],
) -> Result<String, Error> {
    let write_error = |e: serde_json::Error| Error::with_context("write", path)(e.into());
    let mut bytes = serde_json::to_vec(&FirstLine { format_version: FORMAT_VERSION, header })
        .map_err(write_error)?;
    bytes.push(b'\n');
    for entry in entries {
        serde_json::to_writer(&mut bytes, entry).map_err(write_error)?;
        bytes.push(b'\n');
    }

    let mut hasher = Hasher::default();
    hasher.update(&bytes);
    let trailer =
        LastLine { end: Checksum { entries: entries.len(), sha256: hasher.clone().finish() } };
    let mut trailer_bytes = serde_json::to_vec(&trailer).map_err(write_error)?;
    trailer_bytes.push(b'\n');
    hasher.update(&trailer_bytes);
    bytes.append(&mut trailer_bytes);

    write_durably(disk, path, &bytes, 0o600)?;
    Ok(hasher.finish())
}

/// Reads a manifest and verifies its integrity; also returns its own SHA-256.
pub fn read_manifest<H: DeserializeOwned, E: DeserializeOwned>(
    disk: &dyn Disk,
    path: &Path,
) -> Result<(H, Vec<E>, String), ManifestError> {
    let file = disk.open_read(path).map_err(Error::with_context("open", path))?;
    let mut lines = Lines::new(file, path);
    let Some(first_line) = lines.next_line()? else {
        return Err(lines.damaged_error("it is empty"));
    };
    let first_line: FirstLine<serde_json::Value> = lines.parse(&first_line)?;
    if first_line.format_version != FORMAT_VERSION {
        return Err(lines
            .damaged_error(&format!("its form {} is not known here", first_line.format_version)));
    }
    let header = serde_json::from_value(first_line.header)
        .map_err(|e| lines.damaged_error(&e.to_string()))?;

    let mut entries = Vec::new();
    loop {
        let body_hasher = lines.hasher.clone();
        let Some(line) = lines.next_line()? else {
            return Err(lines.damaged_error("its end is missing"));
        };
        if !line.starts_with(b"{\"end\":") {
            entries.push(lines.parse(&line)?);
            continue;
        }

        let LastLine { end } = lines.parse(&line)?;
        if end.entries != entries.len() || end.sha256 != body_hasher.finish() {
            return Err(lines.damaged_error("its content is not what its last line says"));
        }
        if lines.next_line()?.is_some() {
            return Err(lines.damaged_error("something follows its end"));
        }
        return Ok((header, entries, lines.hasher.finish()));
    }
}

/// Reads bounded lines and hashes them.
struct Lines<'a> {
    reader: BufReader<File>,
    path: &'a Path,
    line_number: usize,
    hasher: Hasher,
}

impl<'a> Lines<'a> {
    fn new(file: File, path: &'a Path) -> Self {
        Self { reader: BufReader::new(file), path, line_number: 0, hasher: Hasher::default() }
    }

    fn next_line(&mut self) -> Result<Option<Vec<u8>>, ManifestError> {
        let mut line = Vec::new();
        let count = (&mut self.reader)
            .take(LINE_BYTES_MAX)
            .read_until(b'\n', &mut line)
            .map_err(Error::with_context("read", self.path))?;
        self.line_number += 1;
        if count == 0 {
            return Ok(None);
        }
        if line.last() != Some(&b'\n') {
            return Err(self.damaged_error("the line is cut off or too long"));
        }
        self.hasher.update(&line);
        Ok(Some(line))
    }

    fn parse<T: DeserializeOwned>(&self, line: &[u8]) -> Result<T, ManifestError> {
        serde_json::from_slice(line).map_err(|e| self.damaged_error(&e.to_string()))
    }

    fn damaged_error(&self, why: &str) -> ManifestError {
        let path = self.path.to_path_buf();
        ManifestError::Damaged {
            path,
            line: self.line_number,
            why: grayfin_types::text::truncate_foreign(why).into_owned(),
        }
    }
}

/// More differences than this add no information.
const DIFFERENCES_MAX: usize = 1000;

/// How a directory tree is compared with a manifest.
pub struct CompareOptions<'a> {
    /// The disk that holds the tree.
    pub disk: &'a dyn Disk,
    /// Stop flag and progress.
    pub control: &'a IoControl,
    /// Compare owner, mode and extended attributes too.
    pub attributes: bool,
    /// Drop the page cache first, so that the device is read.
    pub from_disk: bool,
    /// Also report entries that the manifest lacks, except those for which this returns true.
    pub extra: Option<&'a (dyn Fn(&Path) -> bool + Sync)>,
    /// Files whose SHA-256 is listed here are compared by the faster BLAKE3.
    pub quick: Option<&'a Blake3BySha256>,
    /// How many threads read.
    pub workers: usize,
}

/// One mismatch between a tree and its manifest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Difference {
    /// The full path.
    pub path: PathBuf,
    /// What differs.
    pub what: String,
}

impl std::fmt::Display for Difference {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "`{}`: {}", encode_path(&self.path), self.what)
    }
}

/// The differences between a tree and its manifest.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ComparisonResult {
    /// What differs, in order; at most a thousand.
    pub differences: Vec<Difference>,
    /// Files whose content was hashed.
    pub files: u64,
    pub bytes: u64,
}

impl std::fmt::Debug for CompareOptions<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CompareOptions")
            .field("attributes", &self.attributes)
            .finish_non_exhaustive()
    }
}

impl<'a> CompareOptions<'a> {
    /// Compares the content and attributes of the manifest's entries.
    pub fn new(disk: &'a dyn Disk, control: &'a IoControl) -> Self {
        Self {
            disk,
            control,
            attributes: true,
            from_disk: false,
            extra: None,
            quick: None,
            workers: WORKERS,
        }
    }

    /// Compares a tree with its entries. An unreadable entry is a difference; only a stop request
    /// is an error.
    pub fn run(&self, root: &Path, entries: &[TreeEntry]) -> Result<ComparisonResult, Error> {
        let result = Mutex::new(ComparisonResult::default());
        // A tmpfs has no backing device, and dropping its cache is slow.
        let from_disk = self.from_disk && !is_tmpfs(root);
        let mut largest_first: Vec<&TreeEntry> = entries.iter().collect();
        largest_first.sort_by_key(|entry| Reverse(entry.kind.bytes() / BIG));

        parallel_for_each_init(
            &largest_first,
            self.workers,
            WorkerBuffer::default,
            |buffer, _, entry| {
                self.control.check_cancelled()?;
                let (difference, bytes) = self.compare_entry(buffer, root, entry, from_disk)?;
                let mut totals = result.lock();
                if matches!(entry.kind, FileKind::File { .. }) {
                    totals.files += 1;
                    totals.bytes += bytes;
                }
                totals.differences.extend(difference);
                Ok(())
            },
        )?;

        let mut comparison = result.into_inner();
        if let Some(skip) = self.extra {
            comparison.differences.extend(find_extra_entries(root, entries, skip));
        }
        comparison.differences.sort_by(|a, b| a.path.cmp(&b.path));
        comparison.differences.truncate(DIFFERENCES_MAX);
        Ok(comparison)
    }

    /// Returns how the tree differs from one entry, if it does, and the number of bytes hashed.
    fn compare_entry(
        &self,
        buffer: &mut WorkerBuffer,
        root: &Path,
        entry: &TreeEntry,
        from_disk: bool,
    ) -> Result<(Option<Difference>, u64), Error> {
        let Some(relative) = entry.relative_path() else {
            let path = root.join(&entry.path);
            return Ok((Some(Difference { path, what: "is no path inside".into() }), 0));
        };
        let path = crate::files::join_relative(root, &relative);
        let (mismatch, bytes) = self.compare_path(buffer, &path, entry, from_disk)?;
        Ok((mismatch.map(|what| Difference { path, what }), bytes))
    }

    /// Describes the first mismatch between a path and its entry. Also returns the bytes hashed.
    fn compare_path(
        &self,
        buffer: &mut WorkerBuffer,
        path: &Path,
        entry: &TreeEntry,
        from_disk: bool,
    ) -> Result<(Option<String>, u64), Error> {
        let metadata = match fs::symlink_metadata(path) {
            Ok(metadata) => metadata,
            Err(_) if entry.kind == FileKind::Special => return Ok((None, 0)),
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => {
                return Ok((Some("is missing".to_owned()), 0));
            }
            Err(e) => return Ok((Some(format!("cannot be inspected: {e}")), 0)),
        };

        let file_type = metadata.file_type();
        let mut bytes = 0;
        let mismatch = match &entry.kind {
            FileKind::Folder => (!file_type.is_dir()).then(|| "is not a directory".to_owned()),
            FileKind::Special => None,
            FileKind::Link { target } => match fs::read_link(path) {
                Ok(actual) if &encode_path(&actual) == target => None,
                Ok(actual) => Some(format!("points to `{}`", encode_path(&actual))),
                Err(_) => Some("is not a link".to_owned()),
            },
            FileKind::File { .. } if !file_type.is_file() => {
                Some("is not a regular file".to_owned())
            }
            FileKind::File { size, .. } if metadata.len() != *size => {
                Some(format!("has {} bytes, expected {size}", metadata.len()))
            }
            FileKind::File { sha256, .. } => {
                let (mismatch, hashed_bytes) =
                    self.compare_content(buffer, path, sha256, from_disk)?;
                bytes = hashed_bytes;
                mismatch
            }
        };
        let should_compare_attributes = self.attributes && entry.kind != FileKind::Special;
        if mismatch.is_some() || !should_compare_attributes {
            return Ok((mismatch, bytes));
        }

        let actual = match Attributes::read(path, &metadata) {
            Ok(attributes) => attributes,
            Err(e) => return Ok((Some(format!("attributes cannot be read: {e}")), bytes)),
        };
        Ok((entry.attributes.difference(&actual), bytes))
    }

    /// Hashes a file, and describes a mismatch with `sha256`. Also returns the bytes hashed.
    fn compare_content(
        &self,
        buffer: &mut WorkerBuffer,
        path: &Path,
        sha256: &str,
        from_disk: bool,
    ) -> Result<(Option<String>, u64), Error> {
        let file = open_for_verify(self.disk, buffer, path);
        // Prefer the faster BLAKE3 if that digest of the content is known.
        let blake3 = self.quick.and_then(|by_sha256| by_sha256.get(sha256));
        let expected_digest = blake3.map_or(sha256, String::as_str);
        let hash = if blake3.is_some() { blake3_open_file } else { sha256_open_file };
        let hash_result = file.and_then(|file| {
            bypass_page_cache(&file, from_disk, || {
                hash(self.disk, (&file, path), &mut buffer.buffer, self.control)
            })
        });
        match hash_result {
            Ok((digest, length)) if digest == expected_digest => Ok((None, length)),
            Ok((_, length)) => {
                Ok((Some("has another content (SHA-256 differs)".to_owned()), length))
            }
            Err(Error::Stopped) => Err(Error::Stopped),
            Err(e) => Ok((Some(format!("cannot be read: {}", error_chain(&e))), 0)),
        }
    }
}

/// Computes the BLAKE3 of a file in a tree; with `from_disk`, it bypasses the page cache.
pub(super) fn rehash_blake3(
    disk: &dyn Disk,
    buffer: &mut WorkerBuffer,
    path: &Path,
    control: &IoControl,
    from_disk: bool,
) -> Result<(String, u64), Error> {
    let file = open_for_verify(disk, buffer, path)?;
    bypass_page_cache(&file, from_disk, || {
        blake3_open_file(disk, (&file, path), &mut buffer.buffer, control)
    })
}

fn open_for_verify(disk: &dyn Disk, buffer: &mut WorkerBuffer, path: &Path) -> Result<File, Error> {
    let folder =
        buffer.source_dir(path).map_err(Error::with_context("open the directory of", path))?;
    disk.open_read_in(folder, path).map_err(Error::with_context("open", path))
}

/// With `from_disk`, evicts a copy from the page cache around `read`: before, so that the disk is
/// verified, and afterwards, because the database needs that memory. If the eviction fails, the
/// cached content is verified.
fn bypass_page_cache<T>(file: &File, from_disk: bool, read: impl FnOnce() -> T) -> T {
    let evict = || {
        if from_disk {
            rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed).unwrap_or_default();
        }
    };
    evict();
    let result = read();
    evict();
    result
}

/// Whether the path is on a tmpfs.
pub(super) fn is_tmpfs(path: &Path) -> bool {
    const TMPFS: i64 = 0x0102_1994;
    rustix::fs::statfs(path).is_ok_and(|stat| stat.f_type == TMPFS)
}

/// Entries in the tree that the manifest lacks.
fn find_extra_entries(
    root: &Path,
    entries: &[TreeEntry],
    skip: &(dyn Fn(&Path) -> bool + Sync),
) -> Vec<Difference> {
    let manifest_paths: BTreeSet<&str> = entries.iter().map(|entry| entry.path.as_str()).collect();
    match walk(root, &|path| skip(path)) {
        Ok(actual_entries) => actual_entries
            .into_iter()
            .filter(|entry| !manifest_paths.contains(entry.encoded_path().as_str()))
            .map(|entry| Difference {
                path: root.join(&entry.relative),
                what: "was not there before".to_owned(),
            })
            .collect(),
        Err(e) => vec![Difference { path: root.to_path_buf(), what: error_chain(&e) }],
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::RealDisk;

    #[test]
    fn any_change_to_a_manifest_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("m");
        let entries = vec!["one".to_owned(), "two".to_owned()];
        let digest = write_manifest(&RealDisk, &path, &7_u32, &entries).unwrap();
        let read = |path: &Path| read_manifest::<u32, String>(&RealDisk, path);
        let (header, back, again) = read(&path).unwrap();
        assert_eq!((header, &back, &again), (7, &entries, &digest));

        let good = fs::read(&path).unwrap();
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 1;
            fs::write(&path, &bad).unwrap();
            // A flipped bit in white space or a key's case would still be caught by the hash.
            assert!(read(&path).is_err() || at >= good.len() - 1, "byte {at}");
            fs::write(&path, &good[..at]).unwrap();
            assert!(read(&path).is_err(), "cut at {at}");
        }
        fs::write(&path, [&good[..], b"\"more\"\n"].concat()).unwrap();
        assert!(read(&path).is_err());
    }

    #[test]
    fn the_digest_is_sha256() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x");
        fs::write(&path, b"abc").unwrap();
        let (digest, length) = hash_file(&RealDisk, &path, &IoControl::default()).unwrap();
        assert_eq!(length, 3);
        assert_eq!(digest, "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad");
    }
}
