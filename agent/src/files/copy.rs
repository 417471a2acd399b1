//! Copies files with all their attributes.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{File, Metadata},
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use rustix::{fs::SeekFrom, io::Errno};

use crate::files::{
    Attributes, Disk, Error, FileKind, FileStamp, IoControl, OwnerPolicy, WORKERS, WorkerBuffer,
    dir::mtime_nanos,
    manifest::{Digests, blake3_open_file},
    parallel_for_each,
};

/// Up to this many entries are fsynced individually and concurrently, so that the file system's
/// journal batches them. Beyond it one sync of the whole file system is faster, though it also
/// flushes other processes' data.
pub(super) const ONE_BY_ONE_MAX: usize = 512;

/// The number of concurrent fsyncs.
const FSYNC_WORKERS: usize = 16;

/// For smaller files a copy is as fast as a reflink.
const REFLINK_BYTES_MIN: u64 = 64 << 10;

/// `stat` counts blocks of this size, whatever the file system's own are.
const STAT_BLOCK: u64 = 512;

/// Fsyncs files and directories. If there are many, syncs their whole file systems instead.
pub fn sync_paths(
    disk: &dyn Disk,
    files: &[PathBuf],
    folders: &BTreeSet<PathBuf>,
) -> Result<(), Error> {
    if files.len() + folders.len() > ONE_BY_ONE_MAX {
        let mut volumes = BTreeMap::new();
        for folder in folders {
            let metadata = folder.metadata().map_err(Error::with_context("inspect", folder))?;
            volumes.entry(metadata.dev()).or_insert(folder);
        }
        return volumes.into_values().try_for_each(|volume| {
            disk.sync_volume(volume).map_err(Error::with_context("make durable", volume))
        });
    }

    sync_each_path(disk, files, folders)
}

/// Fsyncs each path individually, however many there are: slower, but it flushes no other process's
/// data. For use while nodes are serving.
pub(super) fn sync_each_path(
    disk: &dyn Disk,
    files: &[PathBuf],
    folders: &BTreeSet<PathBuf>,
) -> Result<(), Error> {
    parallel_for_each(files, FSYNC_WORKERS, |_, path| {
        let file = disk.open_read(path).map_err(Error::with_context("open", path))?;
        disk.sync_file(&file, path).map_err(Error::with_context("make durable", path))
    })?;

    let folders: Vec<&PathBuf> = folders.iter().collect();
    parallel_for_each(&folders, FSYNC_WORKERS, |_, path| {
        disk.sync_dir(path).map_err(Error::with_context("make durable", path))
    })
}

/// The size, digests and attributes of a copied file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CopiedFile {
    /// Its size in bytes.
    pub size: u64,
    /// SHA-256 in hex, for the manifest.
    pub sha256: String,
    /// BLAKE3 in hex, to check quickly whether a file is unchanged.
    pub quick: String,
    pub attributes: Attributes,
}

impl CopiedFile {
    /// The file's type, size and hash for a manifest.
    pub fn kind(&self) -> FileKind {
        FileKind::File { size: self.size, sha256: self.sha256.clone() }
    }
}

/// Copies files.
#[derive(Debug)]
pub struct Copier<'a> {
    /// The disk to copy on.
    pub disk: &'a dyn Disk,
    /// Stop flag, progress and rate limit.
    pub control: &'a IoControl,
    /// How many threads copy.
    pub workers: usize,
    /// What to do where an owner cannot be set.
    pub owners: OwnerPolicy,
}

impl<'a> Copier<'a> {
    /// A copier for backups: it sets owners where allowed.
    pub fn new(disk: &'a dyn Disk, control: &'a IoControl) -> Self {
        Self { disk, control, workers: WORKERS, owners: OwnerPolicy::WhereAllowed }
    }

    /// Copies one regular file durably to a name that must not exist; returns its digest.
    pub fn copy_file(
        &self,
        from: &Path,
        to: &Path,
        attributes: &Attributes,
    ) -> Result<String, Error> {
        let source = self.disk.open_read(from).map_err(Error::with_context("open", from))?;
        let target = self.disk.create_file(to, 0o600).map_err(Error::with_context("create", to))?;
        let metadata = source.metadata().map_err(Error::with_context("inspect", from))?;
        let digests =
            self.transfer(&mut WorkerBuffer::default(), (&source, from), (&target, to), &metadata)?;
        self.apply_attributes(&target, to, attributes)?;
        self.disk.sync_file(&target, to).map_err(Error::with_context("make durable", to))?;
        let (sha256, _blake3) = digests.finish();
        Ok(sha256)
    }

    /// Reads a walked file and returns whether it matches its copy. Fails if the file was replaced
    /// since the walk. Equal size and mtime are not enough: the content is hashed too.
    pub(super) fn matches_copy(
        &self,
        buffer: &mut WorkerBuffer,
        path: &Path,
        walk_metadata: &Metadata,
        copy: &CopiedFile,
    ) -> Result<bool, Error> {
        if walk_metadata.len() != copy.size
            || mtime_nanos(walk_metadata) != copy.attributes.mtime_ns
        {
            return Ok(false);
        }
        let (file, _, attributes) = self.open_unchanged(buffer, path, walk_metadata)?;
        if attributes != copy.attributes {
            return Ok(false);
        }

        let (blake3, size) =
            blake3_open_file(self.disk, (&file, path), &mut buffer.buffer, self.control)?;
        Ok(size == copy.size && blake3 == copy.quick)
    }

    /// Opens a walked file. Fails if the file was replaced or written since the walk.
    fn open_unchanged(
        &self,
        buffer: &mut WorkerBuffer,
        path: &Path,
        walk_metadata: &Metadata,
    ) -> Result<(File, Metadata, Attributes), Error> {
        let folder =
            buffer.source_dir(path).map_err(map_source_error("open the directory of", path))?;
        let file = self.disk.open_read_in(folder, path).map_err(map_source_error("open", path))?;
        let metadata = file.metadata().map_err(Error::with_context("inspect", path))?;
        if FileStamp::from_metadata(&metadata) != FileStamp::from_metadata(walk_metadata) {
            return Err(source_changed_error(path, "it was replaced or written"));
        }
        let attributes = Attributes::from_file(&file, &metadata)
            .map_err(Error::with_context("read the attributes of", path))?;
        Ok((file, metadata, attributes))
    }

    /// Copies a walked file to a name that must not exist, without fsync. Fails if the file was
    /// replaced since the walk, or is written during the copy.
    pub(super) fn copy_walked(
        &self,
        buffer: &mut WorkerBuffer,
        from: &Path,
        to: &Path,
        walk_metadata: &Metadata,
    ) -> Result<CopiedFile, Error> {
        let (source, metadata, attributes) = self.open_unchanged(buffer, from, walk_metadata)?;
        let folder =
            buffer.target_dir(to).map_err(Error::with_context("open the directory of", to))?;
        let target = self
            .disk
            .create_file_in(folder, to, 0o600)
            .map_err(Error::with_context("create", to))?;

        let digests = self.transfer(buffer, (&source, from), (&target, to), &metadata)?;
        let metadata_after = source.metadata().map_err(Error::with_context("inspect", from))?;
        if FileStamp::from_metadata(&metadata_after) != FileStamp::from_metadata(&metadata) {
            return Err(source_changed_error(from, "it was written"));
        }

        self.apply_attributes(&target, to, &attributes)?;
        let (sha256, quick) = digests.finish();
        Ok(CopiedFile { size: metadata.len(), sha256, quick, attributes })
    }

    fn apply_attributes(
        &self,
        file: &File,
        path: &Path,
        attributes: &Attributes,
    ) -> Result<(), Error> {
        self.disk
            .set_file_attributes(file, path, attributes, self.owners)
            .map_err(Error::with_context("set owner, mode and time of", path))
    }

    /// Copies a file up to the size in `metadata`, preserving holes. The digests cover holes as
    /// zeros.
    fn transfer(
        &self,
        buffer: &mut WorkerBuffer,
        (source, from): (&File, &Path),
        (target, to): (&File, &Path),
        metadata: &Metadata,
    ) -> Result<Digests, Error> {
        let size = metadata.len();
        let should_try_reflink = buffer.can_reflink && size >= REFLINK_BYTES_MIN;
        let is_reflinked = should_try_reflink
            && self.disk.reflink(source, target, to).map_err(Error::with_context("write", to))?;
        if should_try_reflink && !is_reflinked {
            buffer.can_reflink = false;
        }

        let has_holes = metadata.blocks().saturating_mul(STAT_BLOCK) < size;
        let mut digests = Digests::default();
        let mut position = 0;
        while position < size {
            let (data_start, data_end) =
                if has_holes { next_data_extent(source, position, size) } else { (position, size) };
            if data_start > position {
                self.skip_hole(&mut digests, &mut buffer.buffer, data_start - position)?;
            }

            if has_holes {
                seek(source, data_start).map_err(Error::with_context("read", from))?;
                seek(target, data_start).map_err(Error::with_context("write", to))?;
            }

            self.read_extent(buffer, (source, from), data_start..data_end, |bytes| {
                digests.update(bytes);
                if !is_reflinked {
                    self.disk
                        .write_all(target, to, bytes)
                        .map_err(Error::with_context("write", to))?;
                }
                Ok(())
            })?;
            position = data_end.max(data_start);
        }

        if has_holes && !is_reflinked {
            self.disk.set_len(target, to, size).map_err(Error::with_context("write", to))?;
        }
        Ok(digests)
    }

    /// Passes each block of `extent` to `on_block`, and reports the progress. `source` must be
    /// positioned at the start of the extent.
    fn read_extent(
        &self,
        buffer: &mut WorkerBuffer,
        (source, from): (&File, &Path),
        extent: std::ops::Range<u64>,
        mut on_block: impl FnMut(&[u8]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut offset = extent.start;
        while offset < extent.end {
            let remaining = usize::try_from(extent.end - offset).unwrap_or(usize::MAX);
            let read_len = remaining.min(buffer.buffer.len());
            let read_buffer = buffer.buffer.get_mut(..read_len).unwrap_or_default();
            let count = self
                .disk
                .read(source, from, read_buffer)
                .map_err(Error::with_context("read", from))?;
            if count == 0 {
                return Err(source_changed_error(from, "it became shorter"));
            }

            on_block(buffer.buffer.get(..count).unwrap_or_default())?;
            offset += count as u64;
            self.control.advance(count as u64)?;
        }
        Ok(())
    }

    /// Hashes a hole of a sparse file as `length` zeros, without reading or writing.
    fn skip_hole(
        &self,
        digests: &mut Digests,
        buffer: &mut [u8],
        mut length: u64,
    ) -> Result<(), Error> {
        buffer.fill(0);
        while length > 0 {
            let chunk_len = length.min(buffer.len() as u64);
            digests
                .update(buffer.get(..usize::try_from(chunk_len).unwrap_or(0)).unwrap_or_default());
            length -= chunk_len;
            self.control.check_cancelled()?;
        }
        Ok(())
    }
}

pub(super) fn source_changed_error(path: &Path, change: &str) -> Error {
    Error::SourceChanged { path: path.to_path_buf(), what: change.to_owned() }
}

/// Maps an I/O error on a walked source file. `NotFound` means that it was removed meanwhile.
fn map_source_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Error {
    move |error| {
        if error.kind() == io::ErrorKind::NotFound {
            return source_changed_error(path, "it was removed");
        }
        Error::with_context(action, path)(error)
    }
}

fn seek(file: &File, offset: u64) -> io::Result<()> {
    rustix::fs::seek(file, SeekFrom::Start(offset))?;
    Ok(())
}

/// The start and end of the next data extent. Without `SEEK_DATA` support everything is data.
fn next_data_extent(file: &File, position: u64, size: u64) -> (u64, u64) {
    match rustix::fs::seek(file, SeekFrom::Data(position)) {
        Ok(data_start) => {
            let data_end = rustix::fs::seek(file, SeekFrom::Hole(data_start)).unwrap_or(size);
            (data_start.min(size), data_end.clamp(data_start.min(size), size))
        }
        // Nothing but a hole up to the end.
        Err(Errno::NXIO) => (size, size),
        Err(_) => (position, size),
    }
}
