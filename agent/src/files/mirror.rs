//! Mirrors trees durably and verifies them by content. An existing copy is reused if its source,
//! read again, still matches it.

use std::{
    cmp::Reverse,
    collections::{BTreeSet, HashMap},
    ffi::OsStr,
    fs::{self, Metadata},
    io,
    path::{Path, PathBuf},
};

use parking_lot::Mutex;
use rustix::io::Errno;

use crate::files::{
    Attributes, BIG, CopiedFile, Copier, Disk, Error, FileKind, FileStamp, TreeEntry, WalkEntry,
    WorkerBuffer,
    copy::{ONE_BY_ONE_MAX, source_changed_error, sync_each_path, sync_paths},
    dir::{parent, walk_live},
    encode_path,
    manifest::{is_tmpfs, rehash_blake3},
    parallel_for_each, parallel_for_each_init, walk,
};

/// The maximum number of passes while sources are being written. A site's watchdog writes to its
/// log occasionally, even when no node runs; a file that is written in every pass is in use.
const ROUNDS_MAX: u32 = 5;

/// A tree to be copied.
pub struct Tree<'a> {
    /// The source: a directory or a file.
    pub from: PathBuf,
    /// The destination; its parent directory must exist.
    pub to: PathBuf,
    /// Selects paths to omit, with their subtrees.
    pub skip: &'a (dyn Fn(&Path) -> bool + Sync),
}

impl std::fmt::Debug for Tree<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tree")
            .field("from", &self.from)
            .field("to", &self.to)
            .finish_non_exhaustive()
    }
}

/// Looks up the verified content of an existing copy, by tree, source and copy. `None` if it was
/// never verified, or has changed since.
pub type CopyCache<'a> = &'a dyn Fn(usize, &WalkEntry, &Metadata) -> Option<CopiedFile>;

/// The manifest entries and the size of a copied tree.
#[derive(Debug, Clone, Default)]
pub struct CopiedTree {
    /// Every entry with its attributes and hash, parents before children; the root is the first.
    pub entries: Vec<TreeEntry>,
    /// Bytes of all files.
    pub bytes: u64,
}

/// What already exists at the destination of a copy.
#[derive(Debug, Clone)]
enum DestinationState {
    Free,
    Folder,
    File(CopiedFile),
}

/// One file to copy.
#[derive(Debug)]
struct FileJob {
    tree: usize,
    /// The index in the tree's entries.
    entry_index: usize,
    from: PathBuf,
    to: PathBuf,
    /// The content of the existing copy, which may be stale; `None` before there is one.
    copy: Option<CopiedFile>,
    /// Its copy was made in this round.
    is_new: bool,
}

/// Per tree, from earlier passes: each source's stamp, and the content of its copy.
type SourceCache = Vec<HashMap<PathBuf, (FileStamp, CopiedFile)>>;

/// One pass of mirroring trees.
#[derive(Debug)]
struct Mirror<'a> {
    copier: &'a Copier<'a>,
    trees: &'a [Tree<'a>],
    sources: TreeListings,
    entries: Vec<Vec<TreeEntry>>,
    files: Vec<FileJob>,
    /// Directories whose entries or attributes are not yet durable.
    dirty_dirs: BTreeSet<PathBuf>,
}

/// Makes each destination a verified copy of its source. After a failure the caller cleans up.
///
/// Every source file is read. An existing copy with the same hash stays; the others are recreated
/// and read back. Symlinks are copied as symlinks; sockets, pipes and devices are only recorded.
///
/// If a source changes meanwhile, another round follows, up to `ROUNDS_MAX`, so that all copies
/// show one point in time. `report_total` receives the number of bytes that will be read if no
/// copy has to be recreated.
pub fn mirror(
    copier: &Copier<'_>,
    trees: &[Tree<'_>],
    copy_cache: CopyCache<'_>,
    report_total: &dyn Fn(u64),
) -> Result<Vec<CopiedTree>, Error> {
    let mut source_cache = SourceCache::new();
    let mut round = 1;
    loop {
        let cached_copy = |tree_index: usize, source: &WalkEntry, copy: &Metadata| {
            let previous = source_cache.get(tree_index).and_then(|tree| tree.get(&source.relative));
            previous
                .map(|(_, content)| content.clone())
                .or_else(|| copy_cache(tree_index, source, copy))
        };
        let mut pass = Mirror::prepare(copier, trees, &cached_copy)?;
        if round == 1 {
            // A file without a copy counts twice: it is copied, and then read back.
            let bytes_to_read = |job: &FileJob| {
                pass.size(job).saturating_mul(if job.copy.is_some() { 1 } else { 2 })
            };
            report_total(pass.files.iter().map(bytes_to_read).sum());
        }

        match pass.run(&source_cache) {
            Ok(()) => return Ok(pass.into_copied_trees()),
            Err(Error::SourceChanged { .. }) if round < ROUNDS_MAX => {
                source_cache = pass.into_source_cache();
            }
            Err(error) => return Err(error),
        }
        round += 1;
    }
}

impl<'a> Mirror<'a> {
    /// Removes stale copies, and creates directories and symlinks.
    fn prepare(
        copier: &'a Copier<'a>,
        trees: &'a [Tree<'a>],
        copy_cache: CopyCache<'_>,
    ) -> Result<Self, Error> {
        let (sources, copies) = walk_trees(trees, copier.workers)?;
        let mut dirty_dirs = BTreeSet::new();
        let mut destinations = Vec::new();
        // Clear all trees before writing anything: there may be disk space for only one copy.
        for (tree_index, ((tree, source_entries), copy_entries)) in
            trees.iter().zip(&sources).zip(&copies).enumerate()
        {
            let cached_copy = |source: &WalkEntry, copy: &Metadata| {
                copy_cache(tree_index, source, copy).map(DestinationState::File)
            };
            destinations.push(prune_destination(
                copier.disk,
                tree,
                (source_entries.as_slice(), copy_entries.as_slice()),
                &cached_copy,
                &mut dirty_dirs,
            )?);
        }
        drop(copies);

        let entries = Vec::new();
        let files = Vec::new();
        let mut pass = Self { copier, trees, sources, entries, files, dirty_dirs };
        pass.create_entries(destinations)?;
        Ok(pass)
    }

    /// Copies and verifies. If a source is written meanwhile, fails after the other files are done.
    fn run(&mut self, source_cache: &SourceCache) -> Result<(), Error> {
        let change_error = self.copy_files(source_cache)?;
        self.make_durable()?;
        self.verify()?;
        change_error.map_or(Ok(()), Err)
    }

    fn into_copied_trees(self) -> Vec<CopiedTree> {
        let bytes = |entry: &TreeEntry| entry.kind.bytes();
        let to_tree = |entries: Vec<TreeEntry>| CopiedTree {
            bytes: entries.iter().map(bytes).sum(),
            entries,
        };
        self.entries.into_iter().map(to_tree).collect()
    }

    /// Returns the sources that were read and have verified copies.
    fn into_source_cache(self) -> SourceCache {
        let mut cache: SourceCache = self.trees.iter().map(|_| HashMap::new()).collect();
        for job in self.files {
            let source =
                self.sources.get(job.tree).and_then(|entries| entries.get(job.entry_index));
            if let (Some(source), Some(copy), Some(tree)) =
                (source, job.copy, cache.get_mut(job.tree))
            {
                tree.insert(source.relative.clone(), (source.stamp(), copy));
            }
        }
        cache
    }

    fn source(&self, job: &FileJob) -> Option<&WalkEntry> {
        self.sources.get(job.tree)?.get(job.entry_index)
    }

    fn size(&self, job: &FileJob) -> u64 {
        self.source(job).map_or(0, |source| source.metadata.len())
    }

    /// Creates directories and symlinks, and queues the files.
    fn create_entries(&mut self, destinations: Vec<Vec<DestinationState>>) -> Result<(), Error> {
        let trees = self.trees.iter().zip(&self.sources).zip(destinations);
        for (tree_index, ((tree, sources), destinations)) in trees.enumerate() {
            let mut entries = Vec::with_capacity(sources.len());
            for (entry_index, (source, destination)) in sources.iter().zip(destinations).enumerate()
            {
                if source.metadata.is_file() {
                    let (from, to) = (source.path_under(&tree.from), source.path_under(&tree.to));
                    let copy = match &destination {
                        DestinationState::File(content) => Some(content.clone()),
                        DestinationState::Free | DestinationState::Folder => None,
                    };
                    self.files.push(FileJob {
                        tree: tree_index,
                        entry_index,
                        from,
                        to,
                        copy,
                        is_new: false,
                    });
                }
                entries.push(create_entry(
                    self.copier,
                    tree,
                    source,
                    destination,
                    &mut self.dirty_dirs,
                )?);
            }
            self.entries.push(entries);
        }

        let mut files = std::mem::take(&mut self.files);
        files.sort_by_key(|job| Reverse(self.size(job) / BIG));
        self.files = files;
        Ok(())
    }

    /// Reads every source file, and copies those without an up-to-date copy. Returns the first
    /// error about a file that was written meanwhile; the others are still copied.
    fn copy_files(&mut self, source_cache: &SourceCache) -> Result<Option<Error>, Error> {
        let copier = self.copier;
        let results = Mutex::new(HashMap::new());
        parallel_for_each_init(
            &self.files,
            copier.workers,
            WorkerBuffer::default,
            |buffer, index, job| {
                copier.control.check_cancelled()?;
                let result = match self.copy_if_changed(buffer, job, source_cache) {
                    Ok(None) => return Ok(()),
                    Ok(Some(content)) => Ok(content),
                    Err(error @ Error::SourceChanged { .. }) => Err(error),
                    Err(error) => return Err(error),
                };
                results.lock().insert(index, result);
                Ok(())
            },
        )?;

        Ok(self.record_copies(results.into_inner()))
    }

    /// Records the new copies; `results` is keyed by the index in `files`. Drops each job whose
    /// source has changed, and returns the first such error.
    fn record_copies(
        &mut self,
        mut results: HashMap<usize, Result<CopiedFile, Error>>,
    ) -> Option<Error> {
        let mut change_error = None;
        for (index, job) in std::mem::take(&mut self.files).into_iter().enumerate() {
            match results.remove(&index) {
                // The existing copy is up to date.
                None => self.files.push(job),
                Some(Ok(content)) => self.record_new_copy(job, content),
                Some(Err(error)) => {
                    change_error.get_or_insert(error);
                }
            }
        }
        change_error
    }

    /// Completes a file's manifest entry, and puts its job back with the new copy.
    fn record_new_copy(&mut self, job: FileJob, content: CopiedFile) {
        if let Some(entry) =
            self.entries.get_mut(job.tree).and_then(|entries| entries.get_mut(job.entry_index))
        {
            (entry.kind, entry.attributes) = (content.kind(), content.attributes.clone());
        }
        self.dirty_dirs.insert(parent(&job.to).to_path_buf());
        self.files.push(FileJob { copy: Some(content), is_new: true, ..job });
    }

    /// Reads a source file that has not been read yet, and copies it unless its copy matches.
    /// Returns the content of a new copy.
    fn copy_if_changed(
        &self,
        buffer: &mut WorkerBuffer,
        job: &FileJob,
        source_cache: &SourceCache,
    ) -> Result<Option<CopiedFile>, Error> {
        let Some(source) = self.source(job) else { return Ok(None) };
        if let Some(copy) = &job.copy {
            let previous = source_cache.get(job.tree).and_then(|tree| tree.get(&source.relative));
            let is_already_verified = previous.is_some_and(|(stamp, _)| *stamp == source.stamp());
            if is_already_verified
                || self.copier.matches_copy(buffer, &job.from, &source.metadata, copy)?
            {
                return Ok(None);
            }
            self.copier
                .disk
                .remove_file(&job.to)
                .map_err(Error::with_context("remove", &job.to))?;
        }
        self.copier.copy_walked(buffer, &job.from, &job.to, &source.metadata).map(Some)
    }

    /// Files copied in this pass, which need fsync and verification.
    fn new_files(&self) -> impl Iterator<Item = &FileJob> {
        self.files.iter().filter(|job| job.is_new)
    }

    /// Sets directory attributes, and fsyncs what was created.
    fn make_durable(&self) -> Result<(), Error> {
        let disk = self.copier.disk;
        for (tree, entries) in self.trees.iter().zip(&self.entries) {
            for entry in entries.iter().rev().filter(|entry| entry.kind == FileKind::Folder) {
                let Some(relative) = entry.relative_path() else { continue };
                let path = crate::files::join_relative(&tree.to, &relative);
                if self.dirty_dirs.contains(&path) {
                    disk.set_attributes(&path, &entry.attributes, self.copier.owners)
                        .map_err(Error::with_context("set owner, mode and time of", &path))?;
                }
            }
        }

        let files: Vec<PathBuf> = self.new_files().map(|job| job.to.clone()).collect();
        sync_paths(disk, &files, &self.dirty_dirs)
    }

    /// Reads back the copies, and concurrently checks that the sources are unchanged.
    fn verify(&self) -> Result<(), Error> {
        std::thread::scope(|scope| {
            let source_thread = scope.spawn(|| self.verify_sources());
            let copy_result = self.verify_copies();
            let source_result =
                source_thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            copy_result.and(source_result)
        })
    }

    /// Reads each new copy back, and checks its size and its BLAKE3 digest (`quick`).
    fn verify_copies(&self) -> Result<(), Error> {
        let copier = self.copier;
        let files = self.new_files().collect::<Vec<_>>();
        let from_disk = files.first().is_some_and(|job| !is_tmpfs(&job.to));
        parallel_for_each_init(&files, copier.workers, WorkerBuffer::default, |buffer, _, job| {
            let (blake3, size) =
                rehash_blake3(copier.disk, buffer, &job.to, copier.control, from_disk)?;
            let is_same = |copy: &CopiedFile| (copy.size, &copy.quick) == (size, &blake3);
            if job.copy.as_ref().is_some_and(is_same) {
                Ok(())
            } else {
                Err(Error::ReadBack { path: job.to.clone() })
            }
        })
    }

    fn verify_sources(&self) -> Result<(), Error> {
        parallel_for_each(self.trees, self.copier.workers, |index, tree| {
            let before = self.sources.get(index).map(Vec::as_slice);
            confirm_unchanged(tree, before.unwrap_or_default())
        })
    }
}

type TreeListings = Vec<Vec<WalkEntry>>;

/// Walks the sources and their destinations.
fn walk_trees(trees: &[Tree<'_>], workers: usize) -> Result<(TreeListings, TreeListings), Error> {
    let walks: Vec<(&Tree<'_>, bool)> =
        trees.iter().flat_map(|tree| [(tree, true), (tree, false)]).collect();
    let listings: Vec<Mutex<Vec<WalkEntry>>> = walks.iter().map(|_| Mutex::default()).collect();
    parallel_for_each(&walks, workers, |index, (tree, is_source)| {
        let entries = if *is_source {
            walk(&tree.from, tree.skip)?
        } else if tree.to.symlink_metadata().is_ok() {
            walk(&tree.to, &|_| false)?
        } else {
            return Ok(());
        };
        if let Some(list) = listings.get(index) {
            *list.lock() = entries;
        }
        Ok(())
    })?;

    let mut sources = Vec::new();
    let mut copies = Vec::new();
    for (list, (_, is_source)) in listings.into_iter().zip(walks) {
        let list = list.into_inner();
        if is_source { sources.push(list) } else { copies.push(list) }
    }
    Ok((sources, copies))
}

/// Removes entries at the destination that are not reusable copies. Returns what is left, for each
/// source entry.
fn prune_destination(
    disk: &dyn Disk,
    tree: &Tree<'_>,
    (sources, copies): (&[WalkEntry], &[WalkEntry]),
    cached_copy: &dyn Fn(&WalkEntry, &Metadata) -> Option<DestinationState>,
    dirty_dirs: &mut BTreeSet<PathBuf>,
) -> Result<Vec<DestinationState>, Error> {
    let mut destinations = vec![DestinationState::Free; sources.len()];
    if copies.is_empty() {
        return Ok(destinations);
    }

    let index_by_path: HashMap<&OsStr, usize> = sources
        .iter()
        .enumerate()
        .map(|(index, source)| (source.relative.as_os_str(), index))
        .collect();
    // Children before their parents.
    for copy in copies.iter().rev() {
        let source_index = index_by_path.get(copy.relative.as_os_str()).copied();
        let reusable = source_index.and_then(|index| sources.get(index)).and_then(|source| {
            if source.metadata.is_dir() && copy.metadata.is_dir() {
                return Some(DestinationState::Folder);
            }
            let are_files = source.metadata.is_file() && copy.metadata.is_file();
            if are_files { cached_copy(source, &copy.metadata) } else { None }
        });
        if let Some(state) = reusable {
            if let Some(destination) = source_index.and_then(|index| destinations.get_mut(index)) {
                *destination = state;
            }
            continue;
        }

        let path = copy.path_under(&tree.to);
        let is_dir = copy.metadata.is_dir();
        let removal = if is_dir { disk.remove_dir(&path) } else { disk.remove_file(&path) };
        removal.map_err(Error::with_context("remove", &path))?;
        dirty_dirs.remove(&path);
        dirty_dirs.insert(parent(&path).to_path_buf());
    }
    Ok(destinations)
}

/// Creates a directory or symlink, and returns the manifest entry. A missing file gets its hash and
/// attributes when it is copied.
fn create_entry(
    copier: &Copier<'_>,
    tree: &Tree<'_>,
    source: &WalkEntry,
    destination: DestinationState,
    dirty_dirs: &mut BTreeSet<PathBuf>,
) -> Result<TreeEntry, Error> {
    let entry = |kind, attributes| TreeEntry { path: source.encoded_path(), kind, attributes };
    if let DestinationState::File(content) = destination {
        return Ok(entry(content.kind(), content.attributes));
    }
    let file_type = source.metadata.file_type();
    if file_type.is_file() {
        let kind = FileKind::File { size: source.metadata.len(), sha256: String::new() };
        return Ok(entry(kind, Attributes::default()));
    }

    let disk = copier.disk;
    let from = source.path_under(&tree.from);
    let to = source.path_under(&tree.to);
    let attributes = Attributes::read(&from, &source.metadata)
        .map_err(Error::with_context("read the attributes of", &from))?;
    if file_type.is_dir() {
        if matches!(destination, DestinationState::Free) {
            disk.create_dir(&to, 0o700)
                .map_err(Error::with_context("create the directory", &to))?;
            dirty_dirs.insert(parent(&to).to_path_buf());
            dirty_dirs.insert(to);
        } else if read_current_attributes(&to)? != attributes {
            dirty_dirs.insert(to);
        }
        return Ok(entry(FileKind::Folder, attributes));
    }

    if !file_type.is_symlink() {
        return Ok(entry(FileKind::Special, attributes));
    }

    let target = fs::read_link(&from).map_err(Error::with_context("read the link", &from))?;
    disk.symlink(&target, &to).map_err(Error::with_context("create the link", &to))?;
    disk.set_attributes(&to, &attributes, copier.owners)
        .map_err(Error::with_context("set owner and time of", &to))?;
    dirty_dirs.insert(parent(&to).to_path_buf());
    Ok(entry(FileKind::Link { target: encode_path(&target) }, attributes))
}

fn read_current_attributes(path: &Path) -> Result<Attributes, Error> {
    fs::symlink_metadata(path)
        .and_then(|metadata| Attributes::read(path, &metadata))
        .map_err(Error::with_context("read the attributes of", path))
}

/// Walks the source again, and checks that its entries and stamps are the same.
fn confirm_unchanged(tree: &Tree<'_>, before: &[WalkEntry]) -> Result<(), Error> {
    let after = walk(&tree.from, tree.skip)?;
    for (old, new) in before.iter().zip(&after) {
        if old.relative != new.relative {
            return Err(source_changed_error(
                &old.path_under(&tree.from),
                "names appeared or vanished",
            ));
        }
        if old.stamp() != new.stamp() {
            return Err(source_changed_error(&old.path_under(&tree.from), "it was written"));
        }
    }
    if before.len() != after.len() {
        return Err(source_changed_error(&tree.from, "names appeared or vanished"));
    }
    Ok(())
}

// Precopy of a tree that is still being written. The copied content may go stale: the user of the
// copy compares it with its source by content.

/// The bytes per batch: each batch is fsynced and read back.
const BYTES_AT_ONCE: u64 = 256 << 20;

/// A file that was copied before the stop, and verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Precopy {
    /// The index of the tree.
    pub tree: usize,
    /// The encoded path relative to the tree's root.
    pub path: String,
    /// The stamp of the copy, to detect later changes to it.
    pub copy: FileStamp,
    pub content: CopiedFile,
}

/// A file to copy before the stop.
#[derive(Debug)]
struct PrecopyJob {
    tree: usize,
    source: WalkEntry,
    from: PathBuf,
    to: PathBuf,
}

/// Copies files durably, and reads the copies back. Files that are written or removed meanwhile are
/// skipped. An unreadable or damaged file is an error: the backup would fail on it too, with the
/// nodes down. `report_total` receives the number of bytes that will be transferred. `may_continue`
/// is called before each batch with its bytes; when it returns false, the files copied so far are
/// returned. After a failure the caller cleans up.
pub fn precopy_trees(
    copier: &Copier<'_>,
    trees: &[Tree<'_>],
    report_total: &dyn Fn(u64),
    may_continue: &dyn Fn(u64) -> Result<bool, Error>,
) -> Result<Vec<Precopy>, Error> {
    let disk = copier.disk;
    let mut folders = Vec::new();
    let mut files = Vec::new();
    for (tree_index, tree) in trees.iter().enumerate() {
        let sources = match walk_live(&tree.from, tree.skip) {
            Err(error) if is_permanent_error(&error) => return Err(error),
            result => result.unwrap_or_default(),
        };
        for source in sources {
            let (from, to) = (source.path_under(&tree.from), source.path_under(&tree.to));
            if source.metadata.is_dir() {
                disk.create_dir(&to, 0o700)
                    .map_err(Error::with_context("create the directory", &to))?;
                folders.push((from, to));
            } else if source.metadata.is_file() {
                files.push(PrecopyJob { tree: tree_index, source, from, to });
            }
        }
    }

    // Each byte counts twice: it is copied, and then read back.
    report_total(total_bytes(&files).saturating_mul(2));
    let precopies = copy_in_batches(copier, &files, may_continue)?;
    finish_precopied_dirs(copier, trees, folders)?;
    Ok(precopies)
}

fn total_bytes(jobs: &[PrecopyJob]) -> u64 {
    jobs.iter().map(|job| job.source.metadata.len()).sum()
}

/// Copies batch after batch, until all are done or `may_continue` returns false.
fn copy_in_batches(
    copier: &Copier<'_>,
    jobs: &[PrecopyJob],
    may_continue: &dyn Fn(u64) -> Result<bool, Error>,
) -> Result<Vec<Precopy>, Error> {
    let mut precopies = Vec::new();
    let mut rest = jobs;
    while !rest.is_empty() {
        let (batch, tail) = rest.split_at(batch_len(rest));
        if !may_continue(total_bytes(batch))? {
            break;
        }
        precopies.extend(copy_batch(copier, batch)?);
        rest = tail;
    }
    Ok(precopies)
}

/// Gives the new directories their sources' attributes, and makes them durable. `folders` has
/// pairs of source and copy, parents first.
fn finish_precopied_dirs(
    copier: &Copier<'_>,
    trees: &[Tree<'_>],
    folders: Vec<(PathBuf, PathBuf)>,
) -> Result<(), Error> {
    let disk = copier.disk;
    let mut dirty_dirs: BTreeSet<PathBuf> =
        trees.iter().map(|tree| parent(&tree.to).to_path_buf()).collect();
    for (from, to) in folders.into_iter().rev() {
        let attributes = fs::symlink_metadata(&from).and_then(|it| Attributes::read(&from, &it));
        if let Ok(mut attributes) = attributes {
            // The directory may still have to be written to.
            attributes.mode |= 0o700;
            disk.set_attributes(&to, &attributes, copier.owners)
                .map_err(Error::with_context("set owner and mode of", &to))?;
        }
        dirty_dirs.insert(to);
    }
    sync_each_path(disk, &[], &dirty_dirs)
}

/// The number of jobs in the next batch; at least one.
fn batch_len(jobs: &[PrecopyJob]) -> usize {
    let mut bytes = 0_u64;
    let fits = |job: &&PrecopyJob| {
        let before = bytes;
        bytes = bytes.saturating_add(job.source.metadata.len());
        before < BYTES_AT_ONCE
    };
    jobs.iter().take(ONE_BY_ONE_MAX).take_while(fits).count()
}

/// Copies files, fsyncs the copies and reads them back. Returns the copies that are intact.
fn copy_batch(copier: &Copier<'_>, jobs: &[PrecopyJob]) -> Result<Vec<Precopy>, Error> {
    let disk = copier.disk;
    let copies = Mutex::new(Vec::new());
    parallel_for_each_init(jobs, copier.workers, WorkerBuffer::default, |buffer, index, job| {
        copier.control.check_cancelled()?;
        match copier.copy_walked(buffer, &job.from, &job.to, &job.source.metadata) {
            Ok(file) => copies.lock().push((index, file)),
            Err(error) if is_transient_source_error(&error, &job.from) => {
                match disk.remove_file(&job.to) {
                    Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                    other => other.map_err(Error::with_context("remove", &job.to))?,
                }
            }
            Err(error) => return Err(error),
        }
        Ok(())
    })?;

    let copies = copies.into_inner();
    let copies: Vec<(&PrecopyJob, CopiedFile)> =
        copies.into_iter().filter_map(|(index, file)| Some((jobs.get(index)?, file))).collect();
    let paths: Vec<PathBuf> = copies.iter().map(|(job, _)| job.to.clone()).collect();
    sync_each_path(disk, &paths, &BTreeSet::new())?;

    let from_disk = paths.first().is_some_and(|path| !is_tmpfs(path));
    read_back_precopies(copier, &copies, from_disk)
}

/// Hashes each copy again, and returns those that have the expected content.
fn read_back_precopies(
    copier: &Copier<'_>,
    copies: &[(&PrecopyJob, CopiedFile)],
    from_disk: bool,
) -> Result<Vec<Precopy>, Error> {
    let disk = copier.disk;
    let precopies = Mutex::new(Vec::new());
    parallel_for_each_init(
        copies,
        copier.workers,
        WorkerBuffer::default,
        |buffer, _, (job, content)| {
            let (blake3, size) = rehash_blake3(disk, buffer, &job.to, copier.control, from_disk)?;
            if (size, &blake3) != (content.size, &content.quick) {
                // This happens if the source is written between the reflink and the hashing.
                // The copy is not recorded, so it is recreated later.
                return Ok(());
            }

            let metadata =
                fs::symlink_metadata(&job.to).map_err(Error::with_context("inspect", &job.to))?;
            precopies.lock().push(Precopy {
                tree: job.tree,
                path: job.source.encoded_path(),
                copy: FileStamp::from_metadata(&metadata),
                content: content.clone(),
            });
            Ok(())
        },
    )?;
    Ok(precopies.into_inner())
}

/// Whether a later copy would hit the same error: missing permissions, a bad disk, or an oversized
/// tree.
fn is_permanent_error(error: &Error) -> bool {
    match error {
        Error::Io { source, .. } => {
            source.kind() == io::ErrorKind::PermissionDenied
                || source.raw_os_error() == Some(Errno::IO.raw_os_error())
        }
        Error::TooMuch { .. } => true,
        Error::SourceChanged { .. } | Error::ReadBack { .. } | Error::Stopped => false,
    }
}

/// Whether an error is a transient one of the source, which may be written or removed at any time.
fn is_transient_source_error(error: &Error, source: &Path) -> bool {
    match error {
        Error::SourceChanged { .. } => true,
        Error::Io { path, .. } => path == source && !is_permanent_error(error),
        Error::ReadBack { .. } | Error::Stopped | Error::TooMuch { .. } => false,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, lchown, symlink};

    use super::*;
    use crate::files::{IoControl, RealDisk};

    #[test]
    fn an_unreadable_source_is_reported_while_the_nodes_still_run() {
        let dir = tempfile::tempdir().unwrap();
        let (real, link) = (dir.path().join("real"), dir.path().join("link"));
        fs::create_dir_all(real.join("data")).unwrap();
        let file = real.join("data/file");
        fs::write(&file, "metadata").unwrap();
        symlink(&real, &link).unwrap();
        let control = IoControl::default();
        let copy = |to: &str| {
            let (from, to) = (link.join("data"), dir.path().join(to));
            let tree = Tree { from, to, skip: &|_| false };
            precopy_trees(&Copier::new(&RealDisk, &control), &[tree], &|_| (), &|_| Ok(true))
        };
        assert_eq!(copy("good").unwrap().len(), 1);
        if rustix::process::geteuid().is_root() {
            // Root may read all files, but is not led to them by others.
            lchown(&link, Some(4321), Some(4321)).unwrap();
        } else {
            fs::set_permissions(&file, fs::Permissions::from_mode(0o0)).unwrap();
        }
        let error = copy("bad").unwrap_err();
        assert!(is_permanent_error(&error), "{error}");
    }
}
