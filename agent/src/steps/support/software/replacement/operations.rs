//! Replacing the software entry by entry, so that it can be completed or taken back after a crash
//! at any point.
//!
//! The whole list of operations is made and durable before the first one. Each moves one name
//! within one file system, never over an existing name; so what is on disk says for each operation
//! whether it happened, and doing or undoing the list again completes whatever was interrupted:
//!
//! | operation | done if | undone if |
//! |---|---|---|
//! | make directory | it is there | it is gone, or not empty |
//! | retire a file | it is in the old tree | it is not, and in its place |
//! | place a file | it left the staged package and is in its place | it is in the staged package, or nowhere |
//!
//! Somebody may have removed the staged package by the time an operator has the list taken back.
//! That is no reason to keep a host down: a package can be unpacked again, the old software cannot.
//!
//! A name is used twice, by the file that goes and by the one that comes. So that even a file
//! system that forgets changes in any order cannot lose one of them, all that goes is durable
//! before anything comes, in both directions. An operation that is found done counts as just done:
//! whoever did it may have ended before it was durable.

use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};

use crate::files::{
    Attributes, Disk, Error as FilesError, NewEntry, OwnerPolicy, PathExt, decode_path,
    encode_path, parallel_for_each,
};

/// How many directories are fsynced concurrently.
const SYNCED_AT_ONCE: usize = 16;

/// One file operation. Paths are encoded and relative to the installation's directory, `from` to
/// the staged package's.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case")]
pub(in crate::steps) enum Operation {
    /// Creates a directory that only the new package has.
    MakeFolder { path: String, attributes: Attributes },
    /// Moves a file of the old software into the old tree.
    Retire { path: String },
    /// Moves a file of the new software into place, with the owner and mode of the file that it
    /// replaces.
    Place { path: String, from: String, attributes: Attributes },
}

/// The directories between which an upgrade moves files: installed, staged and old software.
#[derive(Debug, Clone)]
pub(in crate::steps) struct UpgradePaths {
    /// The installation's directory.
    pub(in crate::steps) server: PathBuf,
    /// The staged package's directory, which contains `server/`.
    pub(in crate::steps) stage: PathBuf,
    /// The old tree.
    pub(in crate::steps) old: PathBuf,
    /// The executable's file name.
    pub(in crate::steps) executable: String,
    /// Where the executable is held while nothing may be started.
    pub(in crate::steps) held: PathBuf,
}

/// Directories whose entries changed, and which need an fsync.
#[derive(Debug, Default)]
struct DirtyDirs {
    /// Directories that gained an entry.
    destinations: BTreeSet<PathBuf>,
    /// Directories that lost an entry.
    sources: BTreeSet<PathBuf>,
}

impl DirtyDirs {
    fn record_move(&mut self, from: &Path, to: &Path) {
        self.destinations.extend(to.parent().map(Path::to_path_buf));
        self.sources.extend(from.parent().map(Path::to_path_buf));
    }

    /// The fsync order: destinations before sources, or a power loss in between could leave a file
    /// in neither. An installation's directory is both: old files left it for the old tree, and
    /// new ones came from the package.
    fn sync_order(&self) -> [Vec<&PathBuf>; 3] {
        [
            self.destinations.difference(&self.sources).collect(),
            self.destinations.intersection(&self.sources).collect(),
            self.sources.difference(&self.destinations).collect(),
        ]
    }
}

/// Why the operations can be neither completed nor rolled back.
#[derive(Debug, thiserror::Error)]
pub(in crate::steps) enum OperationError {
    /// A file could not be moved.
    #[error(transparent)]
    Files(#[from] FilesError),
    /// The state on disk matches neither before nor after the operation.
    #[error("{0}: somebody else changed it; put it right by hand and retry")]
    Conflict(String),
    #[error("the list of operations has a bad path `{0}`")]
    BadPath(String),
    #[error("stopped on request")]
    Stopped,
}

impl UpgradePaths {
    /// The current location of a file of the installation.
    pub(super) fn current_path(&self, path: &Path) -> PathBuf {
        if path == Path::new(&self.executable) { self.held.clone() } else { self.server.join(path) }
    }

    fn parse_relative(text: &str) -> Result<PathBuf, OperationError> {
        let bad_path = || OperationError::BadPath(text.to_owned());
        let path = decode_path(text).ok_or_else(bad_path)?;
        let is_plain = path.components().all(|c| matches!(c, std::path::Component::Normal(_)));
        if is_plain && !path.as_os_str().is_empty() { Ok(path) } else { Err(bad_path()) }
    }
}

/// Applies the operations, skipping those that are done. `each` is called before each one with its
/// index, and returns whether to continue. Everything is durable after `Ok`.
pub(in crate::steps) fn apply(
    disk: &dyn Disk,
    paths: &UpgradePaths,
    operations: &[Operation],
    each: &mut dyn FnMut(usize) -> bool,
) -> Result<(), OperationError> {
    let mut index = 0;
    // The first pass creates directories and retires old files. The second places the new files.
    for is_placing in [false, true] {
        let mut dirty_dirs = DirtyDirs::default();
        let wave = operations.iter().filter(|o| matches!(o, Operation::Place { .. }) == is_placing);
        for operation in wave {
            if !each(index) {
                sync_dirs(disk, &dirty_dirs)?;
                return Err(OperationError::Stopped);
            }
            index += 1;
            apply_one(disk, paths, operation, &mut dirty_dirs)?;
        }
        sync_dirs(disk, &dirty_dirs)?;
    }
    Ok(())
}

/// Applies one operation. If an earlier run has applied it, only marks its directories for syncing.
fn apply_one(
    disk: &dyn Disk,
    paths: &UpgradePaths,
    operation: &Operation,
    dirty_dirs: &mut DirtyDirs,
) -> Result<(), OperationError> {
    match operation {
        Operation::MakeFolder { path, attributes } => {
            let path = paths.server.join(UpgradePaths::parse_relative(path)?);
            if !path.is_directory() {
                // Created together with its attributes: a rerun after a crash only checks that it
                // exists.
                disk.create_with_attributes(
                    NewEntry::Folder,
                    &path,
                    attributes,
                    OwnerPolicy::WhereAllowed,
                )
                .map_err(io_context("create", &path))?;
            }
            dirty_dirs.destinations.extend(path.parent().map(Path::to_path_buf));
            Ok(())
        }
        Operation::Retire { path } => {
            let path = UpgradePaths::parse_relative(path)?;
            let installed = paths.current_path(&path);
            let retired = paths.old.join(&path);
            retire_file(disk, &paths.old, &installed, &retired, dirty_dirs)
        }
        Operation::Place { path, from, attributes } => {
            let staged = paths.stage.join(UpgradePaths::parse_relative(from)?);
            let installed = paths.current_path(&UpgradePaths::parse_relative(path)?);
            if is_moved(&staged, &installed)? {
                dirty_dirs.record_move(&staged, &installed);
                return Ok(());
            }
            disk.set_attributes(&staged, attributes, OwnerPolicy::WhereAllowed)
                .map_err(io_context("set owner and mode of", &staged))?;
            move_file(disk, &staged, &installed, dirty_dirs)
        }
    }
}

/// Whether a file is at `destination` instead of `source`. Fails unless exactly one of them exists.
fn is_moved(source: &Path, destination: &Path) -> Result<bool, OperationError> {
    let is_at_source = exists(source)?;
    let is_at_destination = exists(destination)?;
    if is_at_source && is_at_destination {
        return Err(occupied_path_error(destination));
    }
    if !is_at_source && !is_at_destination {
        return Err(missing_file_error(source));
    }
    Ok(is_at_destination)
}

/// Moves an installed file into the old tree, unless it is there already.
fn retire_file(
    disk: &dyn Disk,
    old_root: &Path,
    installed: &Path,
    retired: &Path,
    dirty_dirs: &mut DirtyDirs,
) -> Result<(), OperationError> {
    let is_installed = exists(installed)?;
    let is_retired = exists(retired)?;
    if !is_installed && !is_retired {
        return Err(missing_file_error(installed));
    }

    create_parent_dirs(disk, old_root, retired, dirty_dirs)?;
    if is_retired {
        dirty_dirs.record_move(installed, retired);
        return Ok(());
    }
    move_file(disk, installed, retired, dirty_dirs)
}

/// Moves a placed file back into the staged tree, unless it is there already or is gone.
fn return_to_stage(
    disk: &dyn Disk,
    stage_root: &Path,
    installed: &Path,
    staged: &Path,
    dirty_dirs: &mut DirtyDirs,
) -> Result<(), OperationError> {
    let is_installed = exists(installed)?;
    let is_staged = exists(staged)?;
    if is_staged || !is_installed {
        dirty_dirs.record_move(installed, staged);
        return Ok(());
    }

    if !staged.parent().is_some_and(Path::is_dir) {
        if !stage_root.is_directory() {
            disk.create_dir(stage_root, 0o755).map_err(io_context("create", stage_root))?;
        }
        create_parent_dirs(disk, stage_root, staged, dirty_dirs)?;
    }
    move_file(disk, installed, staged, dirty_dirs)
}

/// Undoes the operations in reverse order, skipping those that never happened. Everything is
/// durable after `Ok`.
pub(in crate::steps) fn roll_back(
    disk: &dyn Disk,
    paths: &UpgradePaths,
    operations: &[Operation],
) -> Result<(), OperationError> {
    let never_placed = unretired_paths(paths, operations)?;
    // The first pass takes the new files out. The second undoes the other operations.
    for is_placing in [true, false] {
        let mut dirty_dirs = DirtyDirs::default();
        for operation in operations.iter().rev() {
            let is_in_wave = match operation {
                Operation::Place { path, .. } => {
                    is_placing && !never_placed.contains(path.as_str())
                }
                Operation::MakeFolder { .. } | Operation::Retire { .. } => !is_placing,
            };
            if is_in_wave {
                undo_one(disk, paths, operation, &mut dirty_dirs)?;
            }
        }
        sync_dirs(disk, &dirty_dirs)?;
    }
    Ok(())
}

/// The paths at which the old file still is, or is again. Without the staged package, which
/// somebody may have removed, nothing else distinguishes it from the new one.
fn unretired_paths<'a>(
    paths: &UpgradePaths,
    operations: &'a [Operation],
) -> Result<BTreeSet<&'a str>, OperationError> {
    let mut unretired = BTreeSet::new();
    for operation in operations {
        if let Operation::Retire { path } = operation
            && !exists(&paths.old.join(UpgradePaths::parse_relative(path)?))?
        {
            unretired.insert(path.as_str());
        }
    }
    Ok(unretired)
}

/// Undoes one operation. If there is nothing to undo, only marks its directories for syncing.
fn undo_one(
    disk: &dyn Disk,
    paths: &UpgradePaths,
    operation: &Operation,
    dirty_dirs: &mut DirtyDirs,
) -> Result<(), OperationError> {
    match operation {
        Operation::Place { path, from, .. } => {
            let staged = paths.stage.join(UpgradePaths::parse_relative(from)?);
            let installed = paths.current_path(&UpgradePaths::parse_relative(path)?);
            return_to_stage(disk, &paths.stage, &installed, &staged, dirty_dirs)
        }
        Operation::Retire { path } => {
            let path = UpgradePaths::parse_relative(path)?;
            let installed = paths.current_path(&path);
            let retired = paths.old.join(&path);
            if is_moved(&retired, &installed)? {
                dirty_dirs.record_move(&retired, &installed);
                return Ok(());
            }
            move_file(disk, &retired, &installed, dirty_dirs)
        }
        Operation::MakeFolder { path, .. } => {
            let path = paths.server.join(UpgradePaths::parse_relative(path)?);
            dirty_dirs.destinations.extend(path.parent().map(Path::to_path_buf));
            match disk.remove_dir(&path) {
                Ok(()) => Ok(()),
                // The directory is not empty, or was never created.
                Err(e) if is_harmless(&e) => Ok(()),
                Err(e) => Err(io_context("remove the directory", &path)(e).into()),
            }
        }
    }
}

/// The files of the staged package that are in place, by their names in the package.
pub(in crate::steps) fn placed_files(
    paths: &UpgradePaths,
    operations: &[Operation],
) -> Result<BTreeSet<String>, OperationError> {
    let mut placed = BTreeSet::new();
    let never_placed = unretired_paths(paths, operations)?;
    for operation in operations {
        if let Operation::Place { path, from, .. } = operation
            && !never_placed.contains(path.as_str())
            && is_placed(paths, path, from)?
        {
            placed.insert(from.clone());
        }
    }
    Ok(placed)
}

fn is_placed(paths: &UpgradePaths, path: &str, from: &str) -> Result<bool, OperationError> {
    Ok(!exists(&paths.stage.join(UpgradePaths::parse_relative(from)?))?
        && exists(&paths.current_path(&UpgradePaths::parse_relative(path)?))?)
}

pub(in crate::steps) fn is_fully_applied(
    paths: &UpgradePaths,
    operations: &[Operation],
) -> Result<bool, OperationError> {
    for operation in operations {
        let is_applied = match operation {
            Operation::MakeFolder { path, .. } => {
                paths.server.join(UpgradePaths::parse_relative(path)?).is_directory()
            }
            Operation::Retire { path } => {
                exists(&paths.old.join(UpgradePaths::parse_relative(path)?))?
            }
            Operation::Place { path, from, .. } => is_placed(paths, path, from)?,
        };
        if !is_applied {
            return Ok(false);
        }
    }
    Ok(true)
}

pub(super) fn retire_operation(path: &Path) -> Operation {
    Operation::Retire { path: encode_path(path) }
}

fn move_file(
    disk: &dyn Disk,
    from: &Path,
    to: &Path,
    dirty_dirs: &mut DirtyDirs,
) -> Result<(), OperationError> {
    disk.rename(from, to).map_err(io_context("move", from))?;
    dirty_dirs.record_move(from, to);
    Ok(())
}

/// Creates the missing ancestors of `path` below `root`. Existing ones are marked dirty too.
fn create_parent_dirs(
    disk: &dyn Disk,
    root: &Path,
    path: &Path,
    dirty_dirs: &mut DirtyDirs,
) -> Result<(), OperationError> {
    let mut folders: Vec<&Path> =
        path.ancestors().skip(1).take_while(|folder| *folder != root).collect();
    folders.reverse();
    for folder in folders {
        if !folder.is_directory() {
            disk.create_dir(folder, 0o755).map_err(io_context("create", folder))?;
        }
        dirty_dirs.destinations.extend(folder.parent().map(Path::to_path_buf));
    }
    Ok(())
}

/// Fsyncs the directories, several at a time, so that the file system's journal commits them
/// together.
fn sync_dirs(disk: &dyn Disk, dirty_dirs: &DirtyDirs) -> Result<(), OperationError> {
    for folders in dirty_dirs.sync_order() {
        let folders: Vec<&PathBuf> =
            folders.into_iter().filter(|folder| folder.is_directory()).collect();
        parallel_for_each(&folders, SYNCED_AT_ONCE, |_, folder| {
            disk.sync_dir(folder).map_err(io_context("make durable", folder))
        })?;
    }
    Ok(())
}

fn exists(path: &Path) -> Result<bool, OperationError> {
    match path.lstat() {
        Ok(_) => Ok(true),
        Err(e) if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            Ok(false)
        }
        Err(e) => Err(io_context("inspect", path)(e).into()),
    }
}

fn is_harmless(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::DirectoryNotEmpty)
}

fn io_context(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> FilesError {
    FilesError::with_context(action, path)
}

fn missing_file_error(path: &Path) -> OperationError {
    OperationError::Conflict(format!("`{}` is not where it was", path.display()))
}

fn occupied_path_error(path: &Path) -> OperationError {
    OperationError::Conflict(format!(
        "there is something at `{}` where nothing should be",
        path.display()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_folder_that_old_files_left_is_durable_only_after_the_one_that_has_them() {
        let mut touched = DirtyDirs::default();
        touched.record_move(Path::new("server/web/page"), Path::new("old/web/page"));
        touched.record_move(Path::new("stage/web/page"), Path::new("server/web/page"));
        let order = touched.sync_order().map(|folders| {
            folders.into_iter().map(|folder| folder.display().to_string()).collect::<Vec<_>>()
        });
        assert_eq!(order, [["old/web"], ["server/web"], ["stage/web"]]);
    }
}
