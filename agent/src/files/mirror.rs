//! Mirrors trees durably and verifies them by content. An existing copy is reused if its source, read again, still
//! matches it.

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

/// The maximum number of passes while sources are being written. A site's watchdog writes to its log occasionally, even
/// when no node runs; a file that is written in every pass is in use.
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

/// Looks up the verified content of an existing copy, by tree, source and copy. `None` if it was never verified, or has
/// changed since.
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
    at: usize,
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
    touched: BTreeSet<PathBuf>,
}

/// Makes each destination match its source, and verifies it: every source file is read, whatever its size and times
/// are. A copy with the same hash stays; the others are recreated and read back. Symlinks are copied as symlinks;
/// sockets, pipes and devices are only recorded. Files written meanwhile are copied again, so that all copies are of
/// one point in time; fails if that does not converge. The caller removes what was copied by then. `expect` receives
/// the number of bytes that will be read if no copy has to be recreated.
pub fn mirror(
    copier: &Copier<'_>,
    trees: &[Tree<'_>],
    known: CopyCache<'_>,
    expect: &dyn Fn(u64),
) -> Result<Vec<CopiedTree>, Error> {
    let (mut read, mut round) = (SourceCache::new(), 1);
    loop {
        let known = |number: usize, one: &WalkEntry, copy: &Metadata| {
            let before = read.get(number).and_then(|tree| tree.get(&one.relative));
            before.map(|(_, content)| content.clone()).or_else(|| known(number, one, copy))
        };
        let mut all = Mirror::prepare(copier, trees, &known)?;
        if round == 1 {
            // What is copied is read back.
            let moved = |one: &FileJob| {
                all.size(one).saturating_mul(if one.copy.is_some() { 1 } else { 2 })
            };
            expect(all.files.iter().map(moved).sum());
        }
        match all.run(&read) {
            Ok(()) => return Ok(all.into_copied_trees()),
            Err(Error::SourceChanged { .. }) if round < ROUNDS_MAX => {
                read = all.into_source_cache();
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
        known: CopyCache<'_>,
    ) -> Result<Self, Error> {
        let (sources, copies) = walk_trees(trees, copier.workers)?;
        let mut touched = BTreeSet::new();
        let mut places = Vec::new();
        // Clear all trees before writing anything: there may be disk space for only one copy.
        for (number, ((tree, found), there)) in trees.iter().zip(&sources).zip(&copies).enumerate()
        {
            let known = |one: &WalkEntry, copy: &Metadata| {
                known(number, one, copy).map(DestinationState::File)
            };
            places.push(prune_destination(
                copier.disk,
                tree,
                (found.as_slice(), there.as_slice()),
                &known,
                &mut touched,
            )?);
        }
        drop(copies);
        let (entries, files) = (Vec::new(), Vec::new());
        let mut all = Self { copier, trees, sources, entries, files, touched };
        all.create_entries(places)?;
        Ok(all)
    }

    /// Copies and verifies. If a source is written meanwhile, fails after the other files are done.
    fn run(&mut self, read: &SourceCache) -> Result<(), Error> {
        let changed = self.copy_files(read)?;
        self.make_durable()?;
        self.verify()?;
        changed.map_or(Ok(()), Err)
    }

    fn into_copied_trees(self) -> Vec<CopiedTree> {
        let bytes = |entry: &TreeEntry| entry.kind.bytes();
        let copied = |entries: Vec<TreeEntry>| CopiedTree {
            bytes: entries.iter().map(bytes).sum(),
            entries,
        };
        self.entries.into_iter().map(copied).collect()
    }

    /// Returns the sources that were read and have verified copies.
    fn into_source_cache(self) -> SourceCache {
        let mut read: SourceCache = self.trees.iter().map(|_| HashMap::new()).collect();
        for one in self.files {
            let found = self.sources.get(one.tree).and_then(|all| all.get(one.at));
            if let (Some(found), Some(copy), Some(tree)) = (found, one.copy, read.get_mut(one.tree))
            {
                tree.insert(found.relative.clone(), (found.stamp(), copy));
            }
        }
        read
    }

    fn source(&self, one: &FileJob) -> Option<&WalkEntry> {
        self.sources.get(one.tree)?.get(one.at)
    }

    fn size(&self, one: &FileJob) -> u64 {
        self.source(one).map_or(0, |found| found.metadata.len())
    }

    /// Creates directories and symlinks, and queues the files.
    fn create_entries(&mut self, places: Vec<Vec<DestinationState>>) -> Result<(), Error> {
        let sides = self.trees.iter().zip(&self.sources).zip(places);
        for (number, ((tree, found), places)) in sides.enumerate() {
            let mut entries = Vec::with_capacity(found.len());
            for (at, (one, place)) in found.iter().zip(places).enumerate() {
                if one.metadata.is_file() {
                    let (from, to) = (one.path_under(&tree.from), one.path_under(&tree.to));
                    let copy = match &place {
                        DestinationState::File(content) => Some(content.clone()),
                        DestinationState::Free | DestinationState::Folder => None,
                    };
                    self.files.push(FileJob { tree: number, at, from, to, copy, is_new: false });
                }
                entries.push(create_entry(self.copier, tree, one, place, &mut self.touched)?);
            }
            self.entries.push(entries);
        }
        let mut files = std::mem::take(&mut self.files);
        files.sort_by_key(|one| Reverse(self.size(one) / BIG));
        self.files = files;
        Ok(())
    }

    /// Reads every source file, and copies those without an up-to-date copy. Returns the first error about a file that
    /// was written meanwhile; the others are still copied.
    fn copy_files(&mut self, read: &SourceCache) -> Result<Option<Error>, Error> {
        let (copier, done) = (self.copier, Mutex::new(HashMap::new()));
        parallel_for_each_init(
            &self.files,
            copier.workers,
            WorkerBuffer::default,
            |buffer, number, one| {
                copier.control.check_cancelled()?;
                let copied = match self.copy_if_changed(buffer, one, read) {
                    Ok(None) => return Ok(()),
                    Ok(Some(content)) => Ok(content),
                    Err(error @ Error::SourceChanged { .. }) => Err(error),
                    Err(error) => return Err(error),
                };
                done.lock().insert(number, copied);
                Ok(())
            },
        )?;
        let mut done = done.into_inner();
        let mut changed = None;
        for (number, one) in std::mem::take(&mut self.files).into_iter().enumerate() {
            let content = match done.remove(&number) {
                None => {
                    self.files.push(one);
                    continue;
                }
                Some(Err(error)) => {
                    changed.get_or_insert(error);
                    continue;
                }
                Some(Ok(content)) => content,
            };
            if let Some(entry) = self.entries.get_mut(one.tree).and_then(|all| all.get_mut(one.at))
            {
                (entry.kind, entry.attributes) = (content.kind(), content.attributes.clone());
            }
            self.touched.insert(parent(&one.to).to_path_buf());
            self.files.push(FileJob { copy: Some(content), is_new: true, ..one });
        }
        Ok(changed)
    }

    /// Reads a source file that has not been read yet, and copies it unless its copy matches. Returns the content of a
    /// new copy.
    fn copy_if_changed(
        &self,
        buffer: &mut WorkerBuffer,
        one: &FileJob,
        read: &SourceCache,
    ) -> Result<Option<CopiedFile>, Error> {
        let Some(found) = self.source(one) else { return Ok(None) };
        if let Some(copy) = &one.copy {
            let before = read.get(one.tree).and_then(|tree| tree.get(&found.relative));
            let is_read = before.is_some_and(|(stamp, _)| *stamp == found.stamp());
            if is_read || self.copier.matches_copy(buffer, &one.from, &found.metadata, copy)? {
                return Ok(None);
            }
            self.copier
                .disk
                .remove_file(&one.to)
                .map_err(Error::with_context("remove", &one.to))?;
        }
        self.copier.copy_walked(buffer, &one.from, &one.to, &found.metadata).map(Some)
    }

    /// Files copied in this pass, which need fsync and verification.
    fn new_files(&self) -> impl Iterator<Item = &FileJob> {
        self.files.iter().filter(|one| one.is_new)
    }

    /// Sets directory attributes, and fsyncs what was created.
    fn make_durable(&self) -> Result<(), Error> {
        let disk = self.copier.disk;
        for (tree, entries) in self.trees.iter().zip(&self.entries) {
            for entry in entries.iter().rev().filter(|entry| entry.kind == FileKind::Folder) {
                let Some(relative) = entry.relative_path() else { continue };
                let path = crate::files::join_relative(&tree.to, &relative);
                if self.touched.contains(&path) {
                    disk.set_attributes(&path, &entry.attributes, self.copier.owners)
                        .map_err(Error::with_context("set owner, mode and time of", &path))?;
                }
            }
        }
        let files: Vec<PathBuf> = self.new_files().map(|one| one.to.clone()).collect();
        sync_paths(disk, &files, &self.touched)
    }

    /// Reads back the copies, and concurrently checks that the sources are unchanged.
    fn verify(&self) -> Result<(), Error> {
        std::thread::scope(|scope| {
            let sources = scope.spawn(|| self.verify_sources());
            let copies = self.verify_copies();
            let sources = sources.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            copies.and(sources)
        })
    }

    fn verify_copies(&self) -> Result<(), Error> {
        let (copier, files) = (self.copier, self.new_files().collect::<Vec<_>>());
        let from_disk = files.first().is_some_and(|one| !is_tmpfs(&one.to));
        parallel_for_each_init(&files, copier.workers, WorkerBuffer::default, |buffer, _, one| {
            let (quick, size) =
                rehash_blake3(copier.disk, buffer, &one.to, copier.control, from_disk)?;
            let is_same = |copy: &CopiedFile| (copy.size, &copy.quick) == (size, &quick);
            if one.copy.as_ref().is_some_and(is_same) {
                Ok(())
            } else {
                Err(Error::ReadBack { path: one.to.clone() })
            }
        })
    }

    fn verify_sources(&self) -> Result<(), Error> {
        parallel_for_each(self.trees, self.copier.workers, |number, tree| {
            let before = self.sources.get(number).map(Vec::as_slice);
            confirm_unchanged(tree, before.unwrap_or_default())
        })
    }
}

type TreeListings = Vec<Vec<WalkEntry>>;

/// Walks the sources and their destinations.
fn walk_trees(trees: &[Tree<'_>], workers: usize) -> Result<(TreeListings, TreeListings), Error> {
    let sides: Vec<(&Tree<'_>, bool)> =
        trees.iter().flat_map(|tree| [(tree, true), (tree, false)]).collect();
    let lists: Vec<Mutex<Vec<WalkEntry>>> = sides.iter().map(|_| Mutex::default()).collect();
    parallel_for_each(&sides, workers, |at, (tree, is_source)| {
        let found = if *is_source {
            walk(&tree.from, tree.skip)?
        } else if tree.to.symlink_metadata().is_ok() {
            walk(&tree.to, &|_| false)?
        } else {
            return Ok(());
        };
        if let Some(list) = lists.get(at) {
            *list.lock() = found;
        }
        Ok(())
    })?;
    let (mut sources, mut copies) = (Vec::new(), Vec::new());
    for (list, (_, is_source)) in lists.into_iter().zip(sides) {
        let list = list.into_inner();
        if is_source { sources.push(list) } else { copies.push(list) }
    }
    Ok((sources, copies))
}

/// Removes entries at the destination that are not reusable copies. Returns what is left, for each source entry.
fn prune_destination(
    disk: &dyn Disk,
    tree: &Tree<'_>,
    (found, there): (&[WalkEntry], &[WalkEntry]),
    known: &dyn Fn(&WalkEntry, &Metadata) -> Option<DestinationState>,
    touched: &mut BTreeSet<PathBuf>,
) -> Result<Vec<DestinationState>, Error> {
    let mut places = vec![DestinationState::Free; found.len()];
    if there.is_empty() {
        return Ok(places);
    }
    let sources: HashMap<&OsStr, usize> =
        found.iter().enumerate().map(|(at, one)| (one.relative.as_os_str(), at)).collect();
    // Children before their parents.
    for copy in there.iter().rev() {
        let at = sources.get(copy.relative.as_os_str()).copied();
        let stays = at.and_then(|at| found.get(at)).and_then(|one| {
            if one.metadata.is_dir() && copy.metadata.is_dir() {
                return Some(DestinationState::Folder);
            }
            let files = one.metadata.is_file() && copy.metadata.is_file();
            files.then(|| known(one, &copy.metadata)).flatten()
        });
        if let Some(stays) = stays {
            if let Some(place) = at.and_then(|at| places.get_mut(at)) {
                *place = stays;
            }
            continue;
        }
        let path = copy.path_under(&tree.to);
        let is_dir = copy.metadata.is_dir();
        let gone = if is_dir { disk.remove_dir(&path) } else { disk.remove_file(&path) };
        gone.map_err(Error::with_context("remove", &path))?;
        touched.remove(&path);
        touched.insert(parent(&path).to_path_buf());
    }
    Ok(places)
}

/// Creates a directory or symlink, and returns the manifest entry. A missing file gets its hash and attributes when it
/// is copied.
fn create_entry(
    copier: &Copier<'_>,
    tree: &Tree<'_>,
    one: &WalkEntry,
    place: DestinationState,
    touched: &mut BTreeSet<PathBuf>,
) -> Result<TreeEntry, Error> {
    let entry = |kind, attributes| TreeEntry { path: one.encoded_path(), kind, attributes };
    if let DestinationState::File(content) = place {
        return Ok(entry(content.kind(), content.attributes));
    }
    let file_type = one.metadata.file_type();
    if file_type.is_file() {
        let kind = FileKind::File { size: one.metadata.len(), sha256: String::new() };
        return Ok(entry(kind, Attributes::default()));
    }
    let (disk, from, to) = (copier.disk, one.path_under(&tree.from), one.path_under(&tree.to));
    let attributes = Attributes::read(&from, &one.metadata)
        .map_err(Error::with_context("read the attributes of", &from))?;
    if file_type.is_dir() {
        if matches!(place, DestinationState::Free) {
            disk.create_dir(&to, 0o700)
                .map_err(Error::with_context("create the directory", &to))?;
            touched.insert(parent(&to).to_path_buf());
            touched.insert(to);
        } else {
            let now = fs::symlink_metadata(&to).and_then(|found| Attributes::read(&to, &found));
            if now.map_err(Error::with_context("read the attributes of", &to))? != attributes {
                touched.insert(to);
            }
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
    touched.insert(parent(&to).to_path_buf());
    Ok(entry(FileKind::Link { target: encode_path(&target) }, attributes))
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

// Precopy of a tree that is still being written. The copied content may go stale: the user of the copy compares it with
// its source by content.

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
    found: WalkEntry,
    from: PathBuf,
    to: PathBuf,
}

/// Copies files durably, and reads the copies back. Files that are written or removed meanwhile are skipped. An
/// unreadable or damaged file is an error: the backup would fail on it too, with the nodes down. `expect` receives the
/// number of bytes that will be transferred. `go_on` is called before each batch with its bytes; when it returns false,
/// the files copied so far are returned. After a failure the caller cleans up.
pub fn precopy_trees(
    copier: &Copier<'_>,
    trees: &[Tree<'_>],
    expect: &dyn Fn(u64),
    go_on: &dyn Fn(u64) -> Result<bool, Error>,
) -> Result<Vec<Precopy>, Error> {
    let disk = copier.disk;
    let (mut folders, mut files) = (Vec::new(), Vec::new());
    for (number, tree) in trees.iter().enumerate() {
        let all = match walk_live(&tree.from, tree.skip) {
            Err(error) if is_permanent_error(&error) => return Err(error),
            all => all.unwrap_or_default(),
        };
        for found in all {
            let (from, to) = (found.path_under(&tree.from), found.path_under(&tree.to));
            if found.metadata.is_dir() {
                disk.create_dir(&to, 0o700)
                    .map_err(Error::with_context("create the directory", &to))?;
                folders.push((from, to));
            } else if found.metadata.is_file() {
                files.push(PrecopyJob { tree: number, found, from, to });
            }
        }
    }
    let bytes = |some: &[PrecopyJob]| some.iter().map(|one| one.found.metadata.len()).sum::<u64>();
    // Copied and read back.
    expect(bytes(&files).saturating_mul(2));
    let mut done = Vec::new();
    let mut rest = files.as_slice();
    while !rest.is_empty() {
        let (now, later) = rest.split_at(batch_len(rest));
        if !go_on(bytes(now))? {
            break;
        }
        done.extend(copy_batch(copier, now)?);
        rest = later;
    }
    let mut names: BTreeSet<PathBuf> =
        trees.iter().map(|tree| parent(&tree.to).to_path_buf()).collect();
    for (from, to) in folders.into_iter().rev() {
        let found = fs::symlink_metadata(&from).and_then(|it| Attributes::read(&from, &it));
        if let Ok(mut attributes) = found {
            // The directory may still have to be written to.
            attributes.mode |= 0o700;
            disk.set_attributes(&to, &attributes, copier.owners)
                .map_err(Error::with_context("set owner and mode of", &to))?;
        }
        names.insert(to);
    }
    sync_each_path(disk, &[], &names)?;
    Ok(done)
}

/// The number of jobs in the next batch; at least one.
fn batch_len(rest: &[PrecopyJob]) -> usize {
    let mut bytes = 0_u64;
    let fits = |one: &&PrecopyJob| {
        let before = bytes;
        bytes = bytes.saturating_add(one.found.metadata.len());
        before < BYTES_AT_ONCE
    };
    rest.iter().take(ONE_BY_ONE_MAX).take_while(fits).count()
}

fn copy_batch(copier: &Copier<'_>, some: &[PrecopyJob]) -> Result<Vec<Precopy>, Error> {
    let disk = copier.disk;
    let copied = Mutex::new(Vec::new());
    parallel_for_each_init(some, copier.workers, WorkerBuffer::default, |buffer, at, one| {
        copier.control.check_cancelled()?;
        match copier.copy_walked(buffer, &one.from, &one.to, &one.found.metadata) {
            Ok(file) => copied.lock().push((at, file)),
            Err(error) if is_transient_source_error(&error, &one.from) => {
                match disk.remove_file(&one.to) {
                    Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                    other => other.map_err(Error::with_context("remove", &one.to))?,
                }
            }
            Err(error) => return Err(error),
        }
        Ok(())
    })?;
    let copied = copied.into_inner();
    let copied: Vec<(&PrecopyJob, CopiedFile)> =
        copied.into_iter().filter_map(|(at, file)| Some((some.get(at)?, file))).collect();
    let names: Vec<PathBuf> = copied.iter().map(|(one, _)| one.to.clone()).collect();
    sync_each_path(disk, &names, &BTreeSet::new())?;
    let proven = Mutex::new(Vec::new());
    let from_disk = names.first().is_some_and(|name| !is_tmpfs(name));
    parallel_for_each_init(
        &copied,
        copier.workers,
        WorkerBuffer::default,
        |buffer, _, (one, content)| {
            let (quick, size) = rehash_blake3(disk, buffer, &one.to, copier.control, from_disk)?;
            if (size, &quick) != (content.size, &content.quick) {
                // The copy is a reflink, and its source was written before it was read. It is not recorded, so it is
                // recreated later.
                return Ok(());
            }
            let found =
                fs::symlink_metadata(&one.to).map_err(Error::with_context("inspect", &one.to))?;
            proven.lock().push(Precopy {
                tree: one.tree,
                path: one.found.encoded_path(),
                copy: FileStamp::from_metadata(&found),
                content: content.clone(),
            });
            Ok(())
        },
    )?;
    Ok(proven.into_inner())
}

/// Whether a later copy would hit the same error: missing permissions, a bad disk, or an oversized tree.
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
    fn what_may_not_be_read_is_told_while_the_nodes_still_run() {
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
