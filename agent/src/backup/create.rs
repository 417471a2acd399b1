//! Creates a backup and verifies it.

use std::{
    collections::HashMap,
    fs::{DirEntry, Metadata},
    path::{Path, PathBuf},
    time::Instant,
};

use grayfin_proto::net::client::error_chain;
use grayfin_types::{
    ClusterId, DdbVersion, HostId, RolloutId, Token,
    host::{BackupClass, BackupPart},
};
use serde::{Deserialize, Serialize};

use crate::{
    backup,
    files::{
        Attributes, CopiedFile, CopiedTree, Copier, Disk, Error, FileKind, FileStamp, IoControl,
        PathExt, Precopy, Tree, TreeEntry, WalkEntry, create_dir_durably, downtime_workers, mirror,
        precopy_trees, read_manifest, remove_tree, rename_durably, sync_rename, write_manifest,
    },
    host::state_dirs::{BackupSource, Exclusions},
};

/// The manifest's name in a backup.
pub const MANIFEST: &str = "MANIFEST.jsonl";

/// The directory of the copies in a backup.
pub const TREE: &str = "tree";

/// The name prefix of incomplete backups.
pub const PARTIAL_PREFIX: &str = ".partial-";

/// The name of an incomplete backup. It includes the host, because several hosts may share the
/// directory and each cleans up its own. No host name contains an `@`.
pub fn partial_name(host: &HostId, name: &str) -> String {
    format!("{PARTIAL_PREFIX}{host}@{name}")
}

/// The first line of a backup's manifest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupHeader {
    /// The backup's directory name.
    pub name: String,
    /// The cluster whose installation it is.
    pub cluster: ClusterId,
    /// The host that is backed up.
    pub host: HostId,
    pub rollout: RolloutId,
    /// The fencing token of the lock that it was taken under.
    pub token: Token,
    /// Wall clock, milliseconds since 1970.
    pub created_ms: u64,
    /// The version that was installed, if it was known.
    pub from: Option<DdbVersion>,
    /// The version that was to be installed.
    pub to: DdbVersion,
    /// The parts, indexed by the entries' part numbers.
    pub parts: Vec<PartCopied>,
}

/// A part as it was copied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartCopied {
    #[serde(flatten)]
    pub part: BackupSource,
    pub present: bool,
    /// Bytes of its files.
    pub bytes: u64,
}

/// A manifest line: one file, directory or link of a backup part.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManifestLine {
    /// Number of the part in the header.
    pub part: usize,
    /// The path and its metadata.
    #[serde(flatten)]
    pub entry: TreeEntry,
}

/// Sources and destination of a backup.
pub struct BackupRequest<'a> {
    pub disk: &'a dyn Disk,
    /// Stop flag and progress.
    pub control: &'a IoControl,
    /// The parent directory of all backups.
    pub backup_dir: &'a Path,
    /// The header, without its parts.
    pub header: BackupHeader,
    /// The parts to copy.
    pub parts: &'a [BackupSource],
    /// Id and current path of parts that are temporarily elsewhere, such as the held executable.
    pub moved: &'a [(String, PathBuf)],
    /// Called with the expected number of bytes to transfer.
    pub expect: &'a (dyn Fn(u64) + Sync),
}

/// A backup that was written and verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CompletedBackup {
    /// The backup's directory.
    pub path: PathBuf,
    /// Bytes of all files.
    pub bytes: u64,
    /// Number of files.
    pub files: u64,
    /// SHA-256 of its manifest.
    pub digest: String,
}

impl std::fmt::Debug for BackupRequest<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BackupRequest").field("header", &self.header).finish_non_exhaustive()
    }
}

impl BackupRequest<'_> {
    fn source_path(&self, part: &BackupSource) -> PathBuf {
        let moved = self.moved.iter().find(|(id, _)| *id == part.id);
        moved.map_or_else(|| part.path(), |(_, path)| path.clone())
    }
}

/// Takes a backup: reads every source, copies it, reads the copy back, writes the manifest, and
/// renames the directory to its final name. A file precopied under this lock is copied again only
/// if its source has changed. On failure no directory has that name and the disk space is freed.
pub fn create_backup(request: &BackupRequest<'_>) -> Result<CompletedBackup, backup::Error> {
    let disk = request.disk;
    let header = &request.header;
    let partial = request.backup_dir.join(partial_name(&header.host, &header.name));
    let path = request.backup_dir.join(&header.name);
    let owner = (&header.host, &header.cluster);
    let folders = (request.backup_dir, &*partial);
    let copies = PrecopyIndex::adopt(disk, folders, owner, header.token)?;

    let result = write_backup(request, &partial, &copies)
        .and_then(|completed| Ok(rename_durably(disk, &partial, &path).map(|()| completed)?));
    let completed = result.inspect_err(|_| {
        // Disk space may be the cause, and an unverified copy is useless.
        drop(remove_tree(disk, &partial));
    })?;
    Ok(CompletedBackup { path, ..completed })
}

/// Notes which of the requested parts exist. Fails if a required one does not.
fn survey_parts(request: &BackupRequest<'_>) -> Result<Vec<PartCopied>, backup::Error> {
    let mut parts = Vec::new();
    for part in request.parts {
        let source = request.source_path(part);
        let present = source.entry_exists();
        if !present && part.required {
            let what = part.what.clone();
            let owner = part.owner();
            return Err(backup::Error::SourceMissing { path: source, what, owner });
        }
        parts.push(PartCopied { part: part.clone(), present, bytes: 0 });
    }
    Ok(parts)
}

/// Copies each part that exists into `folder`. The results are in the order of these parts.
fn copy_present_parts(
    request: &BackupRequest<'_>,
    parts: &[PartCopied],
    folder: &Path,
    precopies: &PrecopyIndex,
) -> Result<Vec<CopiedTree>, Error> {
    let sources: Vec<&BackupSource> =
        parts.iter().filter(|it| it.present).map(|it| &it.part).collect();
    let exclusions: Vec<Exclusions> =
        sources.iter().copied().map(BackupSource::exclusions).collect();
    let trees: Vec<Tree<'_>> = sources
        .iter()
        .zip(&exclusions)
        .map(|(part, skip)| Tree {
            from: request.source_path(part),
            to: folder.join(&part.id),
            skip: &**skip,
        })
        .collect();

    let find_precopy = |number: usize, entry: &WalkEntry, copy: &Metadata| {
        precopies.lookup(&sources.get(number)?.id, entry, copy)
    };
    let copier =
        Copier { workers: downtime_workers(), ..Copier::new(request.disk, request.control) };
    mirror(&copier, &trees, &find_precopy, request.expect)
}

/// Copies all parts into the directory `partial`, reusing valid precopies, and writes the manifest.
fn write_backup(
    request: &BackupRequest<'_>,
    partial: &Path,
    copies: &PrecopyIndex,
) -> Result<CompletedBackup, backup::Error> {
    let disk = request.disk;
    let tree = partial.join(TREE);
    for folder in [partial, &tree] {
        if !folder.is_directory() {
            disk.create_dir(folder, 0o700)
                .map_err(Error::with_context("create the directory", folder))?;
        }
    }

    let mut header = request.header.clone();
    header.parts = survey_parts(request)?;
    remove_stale_parts(disk, &tree, &header)?;
    let mut copied_trees = copy_present_parts(request, &header.parts, &tree, copies)?.into_iter();

    let mut lines = Vec::new();
    for (number, part) in header.parts.iter_mut().enumerate().filter(|(_, part)| part.present) {
        let Some(copied_tree) = copied_trees.next() else { break };
        part.bytes = copied_tree.bytes;
        lines.extend(
            copied_tree.entries.into_iter().map(|entry| ManifestLine { part: number, entry }),
        );
    }

    // Writing the manifest also fsyncs the directory, so the precopy list cannot reappear.
    remove_tree(disk, &partial.join(EARLY))?;
    let digest = write_manifest(disk, &partial.join(MANIFEST), &header, &lines)?;
    let files = lines.iter().filter(|l| matches!(l.entry.kind, FileKind::File { .. })).count();
    Ok(CompletedBackup {
        path: partial.to_path_buf(),
        bytes: header.parts.iter().map(|p| p.bytes).sum(),
        files: files as u64,
        digest,
    })
}

/// Durably removes the copies of parts that no longer exist.
fn remove_stale_parts(
    disk: &dyn Disk,
    tree: &Path,
    header: &BackupHeader,
) -> Result<(), backup::Error> {
    let mut has_removed = false;
    for entry in tree.list_dir().map_err(Error::with_context("list", tree))? {
        let entry = entry.map_err(Error::with_context("list", tree))?;
        let owns_entry = |it: &PartCopied| it.present && entry.file_name() == it.part.id.as_str();
        if !header.parts.iter().any(owns_entry) {
            remove_tree(disk, &entry.path())?;
            has_removed = true;
        }
    }

    if has_removed {
        disk.sync_dir(tree).map_err(Error::with_context("make durable", tree))?;
    }
    Ok(())
}

pub(super) fn part_entries(lines: &[ManifestLine], part: usize) -> Vec<TreeEntry> {
    lines.iter().filter(|line| line.part == part).map(|line| line.entry.clone()).collect()
}

/// Estimates the disk space for a backup of these classes, including the overhead of small files.
pub fn required_space(parts: &[BackupPart], max_class: BackupClass) -> u64 {
    let sizes = parts.iter().filter(|p| p.class <= max_class).filter_map(|p| p.bytes.known());
    let bytes: u64 = sizes.flatten().sum();
    // An eighth more: half a block for each of many small files, the manifest, and growth until
    // the nodes are stopped.
    bytes.saturating_add(bytes / 8).saturating_add(1 << 20)
}

// The early copy: what of a backup can be copied while the nodes still run.
//
// ```text
// <backup_dir>/.early-<host>@<cluster>-hold<token>/
//     EARLY.jsonl    every file that was copied and read back, with its hash; written last
//     tree/<part>/…  the copies, where a backup has them
// ```
// With the nodes stopped, `take` makes a backup of the directory itself. So the early copy takes
// the room of the backup that it becomes, and not more. It is no backup before that: nobody lists
// it, and it belongs to one lock.
//
// Nothing that a source's size or times say makes a copy count: after the last stop every source
// file is read in full, and the copy stays only if it has the same hash. That reading cannot wait
// until the host starts, for the first start of the new version rewrites the metadata, and nobody
// could tell any more whether the rollback was complete. It is less work than copying: nothing is
// written, nothing has to reach the disk, and much is still in memory from the early copy. What is
// not repeated is reading back the copies: that was done from the disk, before the list was
// written, and nobody has touched them since.

/// The file that lists the precopied files.
const EARLY: &str = "EARLY.jsonl";

/// The name prefix of precopy directories. Backup listings skip them.
const PREFIX: &str = ".early-";

/// The first line of the list of precopied files.
#[derive(Debug, Serialize, Deserialize)]
struct PrecopyHeader {
    /// Ids of the parts, in the order of their numbers.
    parts: Vec<String>,
}

/// A precopied file: index of its part, path, the copy's stamp, SHA-256, BLAKE3, size and
/// attributes.
#[derive(Debug, Serialize, Deserialize)]
struct PrecopyLine(usize, String, FileStamp, String, String, u64, Attributes);

/// Sources and destination of the precopy, which runs while the nodes are still up to shorten the
/// downtime.
pub struct PrecopyRequest<'a> {
    pub disk: &'a dyn Disk,
    /// Stop flag, progress and rate limit.
    pub control: &'a IoControl,
    /// The parent directory of all backups.
    pub backup_dir: &'a Path,
    /// The host that is backed up.
    pub host: &'a HostId,
    /// The cluster whose installation it is.
    pub cluster: &'a ClusterId,
    /// The lock's fencing token.
    pub token: Token,
    pub parts: &'a [BackupSource],
    /// Bytes that must stay free. Files that would use them are left to the backup.
    pub floor_bytes: u64,
    /// Deadline. Files not copied by then are left to the backup.
    pub until: Instant,
    /// Called with the expected number of bytes to transfer.
    pub expect: &'a (dyn Fn(u64) + Sync),
}

impl std::fmt::Debug for PrecopyRequest<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PrecopyRequest").field("token", &self.token).finish_non_exhaustive()
    }
}

/// How much of a backup was copied before the nodes stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PrecopySummary {
    /// Number of files.
    pub files: u64,
    pub bytes: u64,
}

fn precopy_name(host: &HostId, cluster: &ClusterId, token: Token) -> String {
    format!("{PREFIX}{host}@{cluster}-hold{token}")
}

/// Precopies as much as possible. Fails only if the precopy cannot be written, and then removes it.
pub fn run_precopy(request: &PrecopyRequest<'_>) -> Result<PrecopySummary, Error> {
    remove_precopies(request.disk, request.backup_dir, (request.host, request.cluster), None)?;
    let folder =
        request.backup_dir.join(precopy_name(request.host, request.cluster, request.token));
    write_precopy(request, &folder).inspect_err(|_| {
        // Disk space may be the cause.
        drop(remove_tree(request.disk, &folder));
    })
}

/// Copies files into `folder` ahead of the backup, while time and disk space last, and lists them.
fn write_precopy(request: &PrecopyRequest<'_>, folder: &Path) -> Result<PrecopySummary, Error> {
    let disk = request.disk;
    let tree = folder.join(TREE);
    create_dir_durably(disk, folder, 0o700)?;
    create_dir_durably(disk, &tree, 0o700)?;

    let exclusions: Vec<Exclusions> = request.parts.iter().map(BackupSource::exclusions).collect();
    let sources = request.parts.iter().zip(&exclusions);
    let trees: Vec<Tree<'_>> = sources
        .map(|(part, skip)| Tree { from: part.path(), to: tree.join(&part.id), skip: &**skip })
        .collect();

    let may_copy = |bytes: u64| {
        let space =
            disk.space(folder).map_err(Error::with_context("ask for the free space of", folder))?;
        let has_room = space.free_bytes >= request.floor_bytes.saturating_add(bytes);
        Ok(has_room && Instant::now() < request.until)
    };
    let precopies =
        precopy_trees(&Copier::new(disk, request.control), &trees, request.expect, &may_copy)?;

    let mut summary = PrecopySummary::default();
    let mut lines = Vec::with_capacity(precopies.len());
    for Precopy { tree, path, copy, content } in precopies {
        let CopiedFile { size, sha256, quick, attributes } = content;
        summary.files += 1;
        summary.bytes += size;
        lines.push(PrecopyLine(tree, path, copy, sha256, quick, size, attributes));
    }

    let parts = request.parts.iter().map(|part| part.id.clone()).collect();
    write_manifest(disk, &folder.join(EARLY), &PrecopyHeader { parts }, &lines)?;
    Ok(summary)
}

/// Removes the precopies of a host and cluster, except that of the lock `keep`. Other hosts'
/// precopies are never touched: several hosts may share the directory.
pub fn remove_precopies(
    disk: &dyn Disk,
    backup_dir: &Path,
    (host, cluster): (&HostId, &ClusterId),
    keep: Option<Token>,
) -> Result<(), Error> {
    let Ok(entries) = backup_dir.list_dir() else { return Ok(()) };
    let prefix = format!("{PREFIX}{host}@{cluster}-hold");

    // List first: removal takes a while, and the next lock may begin meanwhile.
    let entries: Vec<DirEntry> = entries.flatten().collect();
    for entry in entries {
        let file_name = entry.file_name();
        let token = file_name.to_str().and_then(|name| name.strip_prefix(&prefix));
        let Some(token) = token.and_then(|token| token.parse().ok()).map(Token) else { continue };
        if Some(token) != keep {
            remove_tree(disk, &entry.path())?;
            sync_rename(disk, &entry.path(), &entry.path())?;
        }
    }
    Ok(())
}

/// A file whose copy was made before the stop.
#[derive(Debug)]
struct PrecopiedFile {
    copy: FileStamp,
    content: CopiedFile,
}

/// The precopied files that are already in place, by part and path.
#[derive(Debug, Default)]
pub(super) struct PrecopyIndex(HashMap<String, HashMap<String, PrecopiedFile>>);

impl PrecopyIndex {
    /// Adopts the lock's precopy, or what an interrupted backup left of it, as the new backup's
    /// directory. If there is neither, that directory does not exist afterwards.
    fn adopt(
        disk: &dyn Disk,
        (backup_dir, partial): (&Path, &Path),
        (host, cluster): (&HostId, &ClusterId),
        token: Token,
    ) -> Result<Self, Error> {
        let precopy_dir = backup_dir.join(precopy_name(host, cluster, token));
        for folder in [partial, precopy_dir.as_path()] {
            match Self::read(disk, folder) {
                // An interrupted backup left this directory. Sync its changes first, or a file that
                // it removed could reappear after a power loss.
                Ok(copies) if folder == partial => {
                    disk.sync_volume(folder)
                        .map_err(Error::with_context("make durable", folder))?;
                    return Ok(copies);
                }
                Ok(copies) => {
                    // The precopy's list is written last, so only the directory may lack a sync.
                    disk.sync_dir(folder).map_err(Error::with_context("make durable", folder))?;
                    disk.rename(folder, partial).map_err(Error::with_context("rename", folder))?;
                    return Ok(copies);
                }
                // Not a usable precopy. A missing directory is not worth logging.
                Err(why) => {
                    if folder.entry_exists() {
                        tracing::info!(folder = %folder.display(), why, "copied anew");
                    }
                    remove_tree(disk, folder)?;
                }
            }
        }
        Ok(Self::default())
    }

    fn read(disk: &dyn Disk, folder: &Path) -> Result<Self, String> {
        let list: PathBuf = folder.join(EARLY);
        let (header, lines, _) = read_manifest::<PrecopyHeader, PrecopyLine>(disk, &list)
            .map_err(|e| error_chain(&e))?;
        let mut parts: Vec<HashMap<String, PrecopiedFile>> =
            header.parts.iter().map(|_| HashMap::new()).collect();
        for PrecopyLine(part, path, copy, sha256, quick, size, attributes) in lines {
            let files = parts.get_mut(part).ok_or("a file is of no part")?;
            let content = CopiedFile { size, sha256, quick, attributes };
            files.insert(path, PrecopiedFile { copy, content });
        }
        Ok(Self(header.parts.into_iter().zip(parts).collect()))
    }

    /// Returns a copy's recorded content, unless it was modified since it was read back.
    pub(super) fn lookup(
        &self,
        part: &str,
        entry: &WalkEntry,
        copy: &Metadata,
    ) -> Option<CopiedFile> {
        let file = self.0.get(part)?.get(&entry.encoded_path())?;
        (file.copy == FileStamp::from_metadata(copy)).then(|| file.content.clone())
    }
}
