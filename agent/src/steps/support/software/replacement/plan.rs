//! Computes the file operations that turn the installed software into the staged one.

use std::{
    collections::BTreeSet,
    fs::Metadata,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use grayfin_proto::packages::EntryKind;
use serde::{Deserialize, Serialize};

use crate::{
    files::{
        Attributes, Blake3BySha256, Disk, Error as FilesError, FileCache, FileKind, IoControl,
        PathExt, TreeEntry, blake3_file, encode_path, hash_file,
    },
    packages::{
        BINARY, NEVER, TOP,
        edits::{Checksum, ChecksumCache},
        obstacles::{InstalledTree, Obstacle, is_optional, metadata_if_exists},
    },
    process::installation::OWN_PREFIX,
    step_summary::StepSummary,
    steps::support::software::replacement::operations::{
        Operation, UpgradePaths, retire_operation,
    },
};

/// Names listed in a report; the rest is counted.
const SHOWN_MAX: usize = 5;

/// The operations that turn the installed software into the staged one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in crate::steps) struct UpgradeDiff {
    pub(in crate::steps) operations: Vec<Operation>,
    pub(in crate::steps) notes: DiffNotes,
    /// The optional files that differ from the package, and cannot be installed.
    pub(in crate::steps) skipped: Vec<(PathBuf, Obstacle)>,
}

/// The findings of an [`UpgradeDiff`] that are reported to the operator.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::steps) struct DiffNotes {
    /// Files that are the same in both.
    pub(super) unchanged: usize,
    /// Files of the package that were not installed, because of an [`Obstacle`].
    pub(in crate::steps) kept: Vec<String>,
    /// Files that only the old package had.
    pub(in crate::steps) retired: Vec<String>,
    /// Other files, and entire directories, that the new package lacks: the site's own, plugins
    /// that it may use, or files of the old package if that is unavailable.
    pub(super) unknown: Vec<String>,
    /// The old package was available for comparison.
    pub(super) old_known: bool,
}

impl DiffNotes {
    pub(in crate::steps) fn summary(&self) -> StepSummary {
        let list = |label: &str, files: &[String]| {
            if files.is_empty() {
                return String::new();
            }
            let examples: Vec<&str> = files.iter().take(SHOWN_MAX).map(String::as_str).collect();
            let ellipsis = if files.len() > SHOWN_MAX { ", …" } else { "" };
            format!("{} {label} ({}{ellipsis})", files.len(), examples.join(", "))
        };

        let mut summary = StepSummary::routine(format!("{} files unchanged", self.unchanged));
        summary.push(list("kept because of a link, a mount or an immutable flag", &self.kept));
        for (label, files) in [
            ("retired because only the old package has them", &self.retired),
            ("left alone although the new package does not have them", &self.unknown),
        ] {
            summary.push(StepSummary::routine(list(label, files)));
        }
        if !self.old_known {
            let text = "the old package is not there, so nothing was retired for its sake";
            summary.push(StepSummary::routine(text));
        }
        summary
    }
}

/// Why the file operations cannot be planned.
#[derive(Debug, thiserror::Error)]
pub(in crate::steps) enum DiffError {
    /// A file could not be read.
    #[error(transparent)]
    Files(#[from] FilesError),
    /// A file of the server cannot be installed.
    #[error("{}", obstacle.describe(file))]
    InTheWay { file: PathBuf, obstacle: Obstacle },
}

/// Digests of the installed files, read during the dry run before the nodes stopped. An unmodified
/// file is not hashed again for the operation list. Nothing is proven by this: afterwards every
/// file is read and compared with the package.
pub(in crate::steps) type DigestCache = FileCache<String>;

/// The installed software and the staged package, compared to plan an upgrade's file operations.
#[derive(Debug)]
pub(in crate::steps) struct DiffInput<'a> {
    pub(in crate::steps) disk: &'a dyn Disk,
    pub(in crate::steps) control: &'a IoControl,
    pub(in crate::steps) hashed: &'a DigestCache,
    pub(in crate::steps) paths: &'a UpgradePaths,
    /// Where the executable is now.
    pub(in crate::steps) executable: &'a Path,
    /// The staged package's entries.
    pub(in crate::steps) entries: &'a [TreeEntry],
    /// Their BLAKE3 digests, which are faster to compute.
    pub(in crate::steps) quick: &'a Blake3BySha256,
    /// File names in the old package, if it is available.
    pub(in crate::steps) old_names: Option<&'a BTreeSet<PathBuf>>,
    /// The directory of scripts, configuration and data, if it is inside the installation.
    pub(in crate::steps) work_dir: &'a Path,
    /// The nodes' own files and directories, relative to the installation. They are never retired.
    pub(in crate::steps) site_paths: &'a [PathBuf],
    /// Mount points inside the installation.
    pub(in crate::steps) mounts: &'a [PathBuf],
}

impl DiffInput<'_> {
    /// Computes the operation list. Changes nothing.
    pub(in crate::steps) fn diff(&self) -> Result<UpgradeDiff, DiffError> {
        let mut diff = UpgradeDiff::default();
        diff.notes.old_known = self.old_names.is_some();

        let mut new_names = BTreeSet::new();
        for entry in self.entries {
            let Some(path) = self.installed_path(entry) else { continue };
            if let Some(obstacle) = self.plan_unless_obstructed(&path, entry, &mut diff)? {
                self.skip_entry(&path, entry, obstacle, &mut diff)?;
            }
            new_names.insert(path);
        }

        self.plan_leftovers(&new_names, &mut diff)?;
        Ok(diff)
    }

    fn tree(&self) -> InstalledTree<'_> {
        InstalledTree { server_dir: &self.paths.server, mounts: self.mounts }
    }

    /// Adds the operations for one package entry, or returns what is in their way.
    fn plan_unless_obstructed(
        &self,
        path: &Path,
        entry: &TreeEntry,
        diff: &mut UpgradeDiff,
    ) -> Result<Option<Obstacle>, DiffError> {
        let wanted = match &entry.kind {
            FileKind::Folder => EntryKind::Folder,
            FileKind::Link { target } => EntryKind::Link(target.into()),
            FileKind::File { .. } | FileKind::Special => EntryKind::File,
        };
        // The interlock may have moved the executable.
        let current = self.current_path(path);
        let current = current.strip_prefix(&self.paths.server).unwrap_or(path);
        if let Some(obstacle) = self.tree().find_obstacle(current, &wanted)? {
            return Ok(Some(obstacle));
        }

        let planned = diff.operations.len();
        self.plan_entry(path, entry, diff)?;
        let has_changes = diff.operations.len() > planned;
        let obstacle = has_changes.then(|| self.tree().find_write_protection(current)).flatten();
        if obstacle.is_some() {
            diff.operations.truncate(planned);
        }
        Ok(obstacle)
    }

    /// Leaves an obstructed entry as it is. Fails if the server needs it, and it differs from the package.
    fn skip_entry(
        &self,
        path: &Path,
        entry: &TreeEntry,
        obstacle: Obstacle,
        diff: &mut UpgradeDiff,
    ) -> Result<(), DiffError> {
        let installed = self.paths.server.join(path);
        let is_current = match &entry.kind {
            // The files in it decide.
            FileKind::Folder | FileKind::Special => return Ok(()),
            FileKind::Link { target } => {
                installed.link_target().is_ok_and(|it| encode_path(&it) == *target)
            }
            FileKind::File { .. } if *path == *self.paths.executable => false,
            FileKind::File { .. } => {
                let staged = self.paths.stage.join(entry.relative_path().unwrap_or_default());
                ChecksumCache::default().has_content(&installed, Checksum::of_file(&staged)?)
            }
        };

        if !is_current {
            if !is_optional(path) {
                return Err(DiffError::InTheWay { file: path.to_owned(), obstacle });
            }
            diff.skipped.push((path.to_owned(), obstacle));
        }
        diff.notes.kept.push(encode_path(path));
        Ok(())
    }

    /// Where a package entry is installed; `None` if an upgrade never touches it.
    fn installed_path(&self, entry: &TreeEntry) -> Option<PathBuf> {
        let relative = entry.relative_path()?;
        let path = relative.strip_prefix(TOP).ok()?;
        if path.as_os_str().is_empty() || NEVER.iter().any(|never| path.starts_with(never)) {
            return None;
        }
        if path == Path::new(BINARY) {
            return Some(PathBuf::from(&self.paths.executable));
        }
        Some(path.to_path_buf())
    }

    /// Adds the operations that install one package entry, unless it is installed already. A file
    /// that replaces another takes over its attributes, except for the modification time.
    fn plan_entry(
        &self,
        path: &Path,
        entry: &TreeEntry,
        diff: &mut UpgradeDiff,
    ) -> Result<(), DiffError> {
        let installed = self.current_path(path);
        let existing = metadata_if_exists(&installed)?;
        match &entry.kind {
            FileKind::Folder => {
                if existing.is_none() {
                    let attributes = entry.attributes.clone();
                    let path = encode_path(path);
                    diff.operations.push(Operation::MakeFolder { path, attributes });
                }
            }
            FileKind::File { size, sha256 } => {
                let mut attributes = entry.attributes.clone();
                if let Some(metadata) = &existing {
                    let is_same =
                        metadata.len() == *size && self.has_digest(&installed, metadata, sha256)?;
                    let has_usable_mode =
                        *path != *self.paths.executable || metadata.mode() & 0o111 != 0;
                    if is_same && has_usable_mode {
                        diff.notes.unchanged += 1;
                        return Ok(());
                    }

                    let old = Attributes::read(&installed, metadata)
                        .map_err(FilesError::with_context("read the attributes of", &installed))?;
                    attributes = Attributes { mtime_ns: attributes.mtime_ns, ..old };
                    diff.operations.push(retire_operation(path));
                }

                if *path == *self.paths.executable {
                    // The owner, and everybody who may read the file, may execute it.
                    attributes.mode |= 0o111 & ((attributes.mode >> 2) | 0o100);
                }
                diff.operations.push(Operation::Place {
                    path: encode_path(path),
                    from: entry.path.clone(),
                    attributes,
                });
            }
            FileKind::Link { target } => {
                if installed.link_target().is_ok_and(|actual| encode_path(&actual) == *target) {
                    diff.notes.unchanged += 1;
                    return Ok(());
                }
                diff.operations.extend(existing.map(|_| retire_operation(path)));
                diff.operations.push(Operation::Place {
                    path: encode_path(path),
                    from: entry.path.clone(),
                    attributes: entry.attributes.clone(),
                });
            }
            // Unpacking creates no special files.
            FileKind::Special => {}
        }
        Ok(())
    }

    /// Whether the file's content has this SHA-256.
    fn has_digest(
        &self,
        file: &Path,
        metadata: &Metadata,
        sha256: &String,
    ) -> Result<bool, FilesError> {
        // Compare by the faster BLAKE3 if that digest of the same content is known.
        let blake3 = self.quick.get(sha256);
        let expected = blake3.unwrap_or(sha256);
        let hash = if blake3.is_some() { blake3_file } else { hash_file };
        let read = || hash(self.disk, file, self.control).map(|(digest, _)| digest);
        Ok(self.hashed.get_or_read(file, metadata, read)? == *expected)
    }

    /// Handles files that are not in the new package: those of the old one are retired, others are
    /// only listed. A directory that neither package has is listed as one entry: a site may
    /// store data there, in millions of files.
    fn plan_leftovers(
        &self,
        new_names: &BTreeSet<PathBuf>,
        diff: &mut UpgradeDiff,
    ) -> Result<(), DiffError> {
        let names = new_names.iter().chain(self.old_names.into_iter().flatten());
        let package_paths: BTreeSet<&Path> = names.flat_map(|name| name.ancestors()).collect();
        let is_skipped = |path: &Path| {
            let is_in_site_dir =
                path.parent().is_some_and(|folder| !package_paths.contains(folder));
            self.is_never_leftover(path) || is_in_site_dir
        };

        // The server directory may be a link to another disk.
        let server = self
            .paths
            .server
            .realpath()
            .map_err(FilesError::with_context("inspect", &self.paths.server))?;
        for entry in crate::files::walk(&server, &is_skipped)? {
            let path = entry.relative;
            let is_site_dir = entry.metadata.is_dir() && !package_paths.contains(&*path);
            let is_leftover =
                (entry.metadata.is_file() || is_site_dir) && !new_names.contains(&path);
            if !is_leftover {
                continue;
            }

            // A node may load an optional file at its start, even if the new package lacks it.
            let is_retired = self.old_names.is_some_and(|old| old.contains(&path))
                && !is_optional(&path)
                && self.tree().find_obstacle(&path, &EntryKind::File)?.is_none()
                && self.tree().find_write_protection(&path).is_none();
            if is_retired {
                diff.notes.retired.push(encode_path(&path));
                diff.operations.push(retire_operation(&path));
            } else {
                diff.notes.unknown.push(encode_path(&path));
            }
        }
        Ok(())
    }

    /// Whether `path` is neither retired nor listed, whatever the packages contain.
    fn is_never_leftover(&self, path: &Path) -> bool {
        let work_dir = self.work_dir.strip_prefix(&self.paths.server).ok();
        let is_reserved =
            NEVER.iter().any(|never| path == Path::new(never)) || *path == *self.paths.executable;
        let belongs_to_site =
            work_dir == Some(path) || self.site_paths.iter().any(|site_path| site_path == path);
        let belongs_to_grayfin =
            path.as_os_str().as_encoded_bytes().starts_with(OWN_PREFIX.as_bytes());
        is_reserved || belongs_to_site || belongs_to_grayfin
    }

    /// The current location of a file of the installation.
    fn current_path(&self, path: &Path) -> PathBuf {
        if *path == *self.paths.executable {
            self.executable.to_path_buf()
        } else {
            self.paths.server.join(path)
        }
    }
}

/// The package's files and links as they should be installed, for comparison by hash: the path
/// relative to the installation, and the entry.
pub(in crate::steps) fn expected_entries(
    entries: &[TreeEntry],
    executable: &str,
    skipped_paths: &[String],
) -> Vec<(PathBuf, TreeEntry)> {
    entries
        .iter()
        .filter(|entry| matches!(entry.kind, FileKind::File { .. } | FileKind::Link { .. }))
        .filter_map(|entry| {
            let relative = entry.relative_path()?;
            let path = relative.strip_prefix(TOP).ok()?.to_path_buf();
            let is_excluded = NEVER.iter().any(|excluded| path.starts_with(excluded));
            if is_excluded || skipped_paths.contains(&encode_path(&path)) {
                return None;
            }
            let path = if path == Path::new(BINARY) { PathBuf::from(executable) } else { path };
            Some((path, entry.clone()))
        })
        .collect()
}
