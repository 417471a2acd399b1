//! Backups of an installation: what belongs into one, taking it, proving it, restoring it.
//!
//! ```text
//! <backup_dir>/
//!     .partial-<host>@<name>/   one that is being made, or was interrupted; never used
//!     <name>/
//!         MANIFEST.jsonl        header (who, when, versions, parts) and every file with its SHA-256
//!         tree/<part>/…         the copies
//! ```
//! The manifest is written last and the directory gets its name after it, so what has a name and a
//! whole manifest is complete. Owner, mode and extended attributes are in the manifest as well as
//! on the copies.
//!
//! [`crate::host::state_dirs`] says what belongs into a backup, and `create` copies and proves it.
//! This file lists, verifies, restores and thins out; `restore` says what is not believed in a
//! restore by hand.

pub mod create;
mod restore;

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use grayfin_proto::net::client;
use grayfin_types::{
    ClusterId, Code, DdbVersion, HostId, RolloutId, Token, rule::test_breaks_rule,
};

use self::create::{ManifestLine, TREE, part_entries};
use crate::{
    files::{
        self, CompareOptions, ComparisonResult, Copier, Difference, Disk, Error as FilesError,
        FileKind, IoControl, ManifestError, NewEntry, OwnerPolicy, PathExt, TreeEntry,
        create_dirs_durably, decode_path, hash_file, join_relative, read_manifest, remove_tree,
        rename_durably, volumes::is_mount_point,
    },
    host::state_dirs::BackupSource,
};

pub use create::{
    BackupHeader, BackupRequest, CompletedBackup, MANIFEST, PARTIAL_PREFIX, PartCopied,
    PrecopyRequest, PrecopySummary, create_backup, partial_name, remove_precopies, required_space,
    run_precopy,
};
pub use restore::RestoreWrites;

/// A backup operation failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The backup is incomplete or does not match its manifest.
    #[error("the backup `{name}` is not good: {why}")]
    Bad {
        /// The backup's name.
        name: String,
        /// What is wrong, with the path.
        why: String,
    },
    #[error("there is no backup `{name}` in `{}`", folder.display())]
    Missing {
        name: String,
        /// The directory that was searched.
        folder: PathBuf,
    },
    /// A part that rollback requires is missing.
    #[error("`{}` ({what} of {owner}) is not there: without it there is no rollback", path.display())]
    SourceMissing {
        /// Where it should be.
        path: PathBuf,
        what: String,
        /// The node, or `the installation`.
        owner: String,
    },
    /// A source changed after it was copied.
    #[error("a source changed while it was backed up: {0}; something still writes there")]
    SourceChanged(String),
    #[error("the backup `{name}` cannot be restored in place: {why}")]
    Refused {
        /// The backup's name.
        name: String,
        /// The reason for the refusal.
        why: String,
    },
    /// The backup may come from somebody else, and nobody vouches for it.
    #[error("the backup `{name}` is not restored: {why}")]
    Doubtful {
        /// The backup's name.
        name: String,
        /// Who may have written it, and the remedy.
        why: String,
    },
    /// A file could not be read or written.
    #[error(transparent)]
    Files(files::Error),
}

impl Error {
    pub fn code(&self) -> Code {
        match self {
            Self::Bad { .. } | Self::Missing { .. } | Self::SourceMissing { .. } => {
                Code::BackupIncomplete
            }
            Self::SourceChanged(_) => Code::BackupSourceChanged,
            Self::Refused { .. } => Code::RestoreRefused,
            Self::Doubtful { .. } => Code::BackupsExposed,
            Self::Files(e) if e.is_no_space() => Code::DiskTooSmall,
            Self::Files(files::Error::Stopped) => Code::Aborted,
            Self::Files(_) => Code::BackupIncomplete,
        }
    }
}

impl From<files::Error> for Error {
    fn from(error: files::Error) -> Self {
        match error {
            files::Error::SourceChanged { .. } => Self::SourceChanged(error.to_string()),
            files::Error::Io { .. }
            | files::Error::ReadBack { .. }
            | files::Error::Stopped
            | files::Error::TooMuch { .. } => Self::Files(error),
        }
    }
}

/// Names the backup whose manifest cannot be used.
fn bad_manifest(name: &str) -> impl FnOnce(ManifestError) -> Error + '_ {
    move |error| Error::Bad { name: name.to_owned(), why: client::error_chain(&error) }
}

/// The directory that holds an installation's backups.
#[derive(Debug)]
pub struct BackupStore<'a> {
    pub disk: &'a dyn Disk,
    pub folder: &'a Path,
}

/// A backup with an intact manifest.
#[derive(Debug, Clone)]
pub struct Backup {
    /// The backup's directory.
    pub path: PathBuf,
    pub header: BackupHeader,
    /// The manifest's entries.
    pub lines: Vec<ManifestLine>,
    /// SHA-256 of the manifest.
    pub digest: String,
}

/// A line of `backup list`.
#[derive(Debug)]
pub struct BackupListing {
    /// The backup's directory name.
    pub name: String,
    /// Its header, or why it is invalid.
    pub state: Result<BackupHeader, Error>,
}

/// The preconditions of an in-place restore: an open lock, and no running process.
#[derive(Debug, Clone, Copy)]
pub struct RestorePreconditions<'a> {
    /// The lock that is open on this host.
    pub lock: Option<Token>,
    /// Processes of the installation that run now.
    pub running: &'a [String],
}

impl RestorePreconditions<'_> {
    /// Returns the lock's token. Refused without an open lock, and while a process of the
    /// installation runs.
    pub fn check(&self, name: &str) -> Result<Token, Error> {
        let refused = |why: String| Error::Refused { name: name.to_owned(), why };
        let is_unchecked = test_breaks_rule("restored-under-lock");
        let Some(token) = self.lock.or_else(|| is_unchecked.then_some(Token(0))) else {
            return Err(refused("no lock is open on this host".to_owned()));
        };
        if !self.running.is_empty() && !is_unchecked {
            return Err(refused(format!("{} still run", self.running.join(", "))));
        }
        Ok(token)
    }
}

/// A backup part that was restored next to its destination, ready to be renamed into place.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoredCopy {
    pub id: String,
    /// The destination.
    pub path: PathBuf,
    /// The restored copy's path.
    staged_path: PathBuf,
    /// Where the destination's current content is moved.
    aside_path: PathBuf,
}

impl RestoredCopy {
    fn for_part(part: &BackupSource, token: Token) -> Self {
        let path = part.path();
        let sibling = |tag: &str| {
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            path.with_file_name(format!("{name}.grayfin-{tag}-{token}"))
        };
        let fresh = sibling("restored");
        let aside = sibling("before");
        Self { id: part.id.clone(), path, staged_path: fresh, aside_path: aside }
    }

    /// Removes the restored copy.
    pub fn discard(&self, disk: &dyn Disk) -> Result<(), FilesError> {
        remove_tree(disk, &self.staged_path)
    }
}

/// The warning that goes with a restore in place.
pub const STALE_METADATA: &str = "restored metadata are safe only if no node has run on this host \
                                  since the backup. Otherwise they are stale, and a node that \
                                  starts with them can lose committed data: start none, and read \
                                  `grayfin help backups`";

impl<'a> BackupStore<'a> {
    pub fn open(&self, name: &str) -> Result<Backup, Error> {
        let is_plain = !name.is_empty() && !name.contains('/') && !name.starts_with('.');
        let path = self.folder.join(name);
        if !is_plain || !path.is_directory() {
            return Err(Error::Missing { name: name.to_owned(), folder: self.folder.into() });
        }

        let manifest = path.join(MANIFEST);
        let (header, lines, digest): (BackupHeader, Vec<ManifestLine>, String) =
            read_manifest(self.disk, &manifest).map_err(bad_manifest(name))?;
        // The directory's current name overrides the one in the manifest.
        let header = BackupHeader { name: name.to_owned(), ..header };

        let invalid = |why: String| Error::Bad { name: name.to_owned(), why };
        if lines.iter().any(|line| line.part >= header.parts.len()) {
            return Err(invalid("its manifest names a part that it does not have".to_owned()));
        }
        if let Some(copied) = header.parts.iter().find(|copied| !copied.part.has_plain_id()) {
            let id: String = copied.part.id.chars().take(100).collect();
            return Err(invalid(format!(
                "its manifest has a part `{id}`, which is no name of a directory"
            )));
        }
        Ok(Backup { path, header, lines, digest })
    }

    /// Whether a backup's manifest still has this digest, which identifies the entire backup.
    pub fn has_manifest(
        &self,
        name: &str,
        digest: &str,
        control: &IoControl,
    ) -> Result<bool, FilesError> {
        match hash_file(self.disk, &self.folder.join(name).join(MANIFEST), control) {
            Ok((actual, _)) => Ok(actual == digest),
            Err(FilesError::Stopped) => Err(FilesError::Stopped),
            Err(_) => Ok(false),
        }
    }

    /// Lists all backups, newest first; invalid ones come last.
    pub fn list(&self) -> Result<Vec<BackupListing>, Error> {
        let list_error = |e| FilesError::with_context("list", self.folder)(e);
        let mut listings = Vec::new();
        let entries = match self.folder.list_dir() {
            Ok(entries) => entries,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(listings),
            Err(e) => return Err(list_error(e).into()),
        };

        for entry in entries {
            let entry = entry.map_err(list_error)?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let is_partial = name.starts_with(PARTIAL_PREFIX);
            let is_hidden = name.starts_with('.') && !is_partial;
            if !entry.path().is_directory() || is_hidden {
                continue;
            }

            let state = if is_partial {
                let why = "it was interrupted".to_owned();
                Err(Error::Bad { name: name.clone(), why })
            } else {
                self.open(&name).map(|backup| backup.header)
            };
            listings.push(BackupListing { name, state });
        }

        listings.sort_by_key(|listing| {
            (
                std::cmp::Reverse(listing.state.as_ref().map_or(0, |header| header.created_ms)),
                listing.name.clone(),
            )
        });
        Ok(listings)
    }

    /// Hashes everything in a backup; the error names the first thing that is wrong.
    pub fn verify(&self, name: &str, control: &IoControl) -> Result<ComparisonResult, Error> {
        let backup = self.open(name)?;
        let comparison = self.compare_copies(&backup, control)?;
        match comparison.differences.first() {
            None => Ok(comparison),
            Some(first) => {
                let others = comparison.differences.len() - 1;
                let suffix = if others > 0 { format!(" and {others} more") } else { String::new() };
                Err(Error::Bad { name: name.to_owned(), why: format!("{first}{suffix}") })
            }
        }
    }

    /// Reads a backup's files from the disk, and compares them with its manifest.
    fn compare_copies(
        &self,
        backup: &Backup,
        control: &IoControl,
    ) -> Result<ComparisonResult, Error> {
        let mut total = ComparisonResult::default();
        for (number, copied) in backup.present_parts() {
            let skip_nothing = |_: &Path| false;
            let mut comparison = CompareOptions::new(self.disk, control);
            comparison.attributes = false;
            comparison.from_disk = true;
            comparison.extra = Some(&skip_nothing);
            let entries = part_entries(&backup.lines, number);
            let result = comparison.run(&backup.copy_path(copied), &entries)?;
            total.files += result.files;
            total.bytes += result.bytes;
            total.differences.extend(result.differences);
        }
        Ok(total)
    }

    /// Restores parts (all, if none are named) into a directory that must be empty or not exist.
    pub fn restore_to(
        &self,
        backup: &Backup,
        parts: &[String],
        target: &Path,
        control: &IoControl,
    ) -> Result<Vec<PathBuf>, Error> {
        let refused = |why: String| Error::Refused { name: backup.header.name.clone(), why };
        if target.list_dir().is_ok_and(|mut entries| entries.next().is_some()) {
            return Err(refused(format!("`{}` is not empty", target.display())));
        }

        // Where the files belong, a private parent may protect them.
        create_dirs_durably(self.disk, target, 0o700)?;
        let make_private = || {
            let attributes = files::Attributes {
                mode: 0o700,
                ..files::Attributes::read(target, &target.lstat()?)?
            };
            self.disk.set_attributes(target, &attributes, OwnerPolicy::WhereAllowed)
        };
        make_private().map_err(files::Error::with_context("set owner and mode of", target))?;
        let mut restored = Vec::new();
        for (number, copied) in backup.select_parts(parts)? {
            let destination = target.join(&copied.part.id);
            self.write_part(
                backup,
                number,
                copied,
                &destination,
                OwnerPolicy::WhereAllowed,
                control,
            )?;
            restored.push(destination);
        }
        Ok(restored)
    }

    /// Restores parts next to their destinations, complete and durable; [`Self::swap_in`] then
    /// moves them into place. See [`STALE_METADATA`].
    pub fn stage_restore(
        &self,
        backup: &Backup,
        parts: &[String],
        preconditions: RestorePreconditions<'_>,
        control: &IoControl,
    ) -> Result<Vec<RestoredCopy>, Error> {
        let token = preconditions.check(&backup.header.name)?;
        let selected_parts = backup.select_swappable(parts)?;
        let copies: Vec<RestoredCopy> = selected_parts
            .iter()
            .map(|(_, copied)| RestoredCopy::for_part(&copied.part, token))
            .collect();

        let result: Result<(), Error> =
            copies.iter().zip(selected_parts).try_for_each(|(copy, (number, copied))| {
                remove_tree(self.disk, &copy.staged_path)?;
                self.write_part(
                    backup,
                    number,
                    copied,
                    &copy.staged_path,
                    OwnerPolicy::Exact,
                    control,
                )
            });
        result.inspect_err(|_| {
            // Discard the staged copies, because the nodes need the disk space to start.
            copies.iter().for_each(|copy| drop(copy.discard(self.disk)));
        })?;
        Ok(copies)
    }

    /// Renames restored parts into place. The current content is moved aside.
    pub fn swap_in(&self, copies: &[RestoredCopy]) -> Result<(), Error> {
        for copy in copies {
            if copy.path.entry_exists() {
                rename_durably(self.disk, &copy.path, &unused_path(&copy.aside_path))?;
            }
            rename_durably(self.disk, &copy.staged_path, &copy.path)?;
        }
        Ok(())
    }

    /// Copies a part out of a backup, applies the manifest's attributes, and verifies it.
    fn write_part(
        &self,
        backup: &Backup,
        number: usize,
        copied: &PartCopied,
        target: &Path,
        owners: OwnerPolicy,
        control: &IoControl,
    ) -> Result<(), Error> {
        let entries = part_entries(&backup.lines, number);
        if let Some(stray) = find_stray_entry(&entries) {
            let why = format!("its manifest has `{stray}` in something that is no directory");
            return Err(Error::Bad { name: backup.header.name.clone(), why });
        }

        write_entries(self.disk, &backup.copy_path(copied), &entries, target, owners, control)?;
        let mut comparison = CompareOptions::new(self.disk, control);
        comparison.attributes = owners == OwnerPolicy::Exact;
        let result = comparison.run(target, &entries)?;
        match result.differences.first() {
            None => Ok(()),
            Some(first) => {
                let name = backup.header.name.clone();
                Err(Error::Bad { name, why: format!("restored, {first}") })
            }
        }
    }

    /// Prunes the backups of one host and cluster, and returns the removed names. Keeps what
    /// [`Retention`] names, and removes no valid one unless the newest passes full
    /// verification. A backup taken under the lock `closed_lock` was just verified, and stays
    /// regardless of its timestamp. Interrupted backups are removed too. Other owners' backups
    /// in the same directory are never touched.
    pub fn apply_retention(
        &self,
        owner: (&HostId, &ClusterId),
        closed_lock: (&RolloutId, Token),
        retention: &Retention<'_>,
        control: &IoControl,
    ) -> Result<Vec<String>, Error> {
        let (host, cluster) = owner;
        remove_precopies(self.disk, self.folder, owner, None)?;
        let listings = self.list()?;
        let mut removed = Vec::new();
        for listing in listings.iter().filter(|it| is_partial_of(&it.name, host, cluster)) {
            remove_tree(self.disk, &self.folder.join(&listing.name))?;
            removed.push(listing.name.clone());
        }

        let mut backups: Vec<(&str, &BackupHeader)> = listings
            .iter()
            .filter_map(|it| Some((it.name.as_str(), it.state.as_ref().ok()?)))
            .filter(|(_, header)| header.host == *host && header.cluster == *cluster)
            .collect();
        // Sort newest first, by token before time: tokens only grow, but a clock that once ran
        // ahead would make an old backup look the newest for years.
        let is_just_taken = |header: &BackupHeader| (&header.rollout, header.token) == closed_lock;
        backups.sort_by_key(|(_, header)| {
            std::cmp::Reverse((is_just_taken(header), header.token, header.created_ms))
        });

        let expired = retention.expired_names(&backups, closed_lock);
        if expired.is_empty() {
            return Ok(removed);
        }

        if let Some((newest, _)) = backups.first().filter(|(_, header)| !is_just_taken(header)) {
            self.verify(newest, control)?;
        }
        for name in expired {
            self.remove_expired(host, name)?;
            removed.push(name.to_owned());
        }
        Ok(removed)
    }

    fn remove_expired(&self, host: &HostId, name: &str) -> Result<(), Error> {
        // Rename first: a half-removed backup must not look complete.
        let trash = self.folder.join(partial_name(host, name));
        remove_tree(self.disk, &trash)?;
        rename_durably(self.disk, &self.folder.join(name), &trash)?;
        remove_tree(self.disk, &trash)?;
        tracing::info!(backup = name, "removed an old backup");
        Ok(())
    }
}

/// Which backups stay: the newest ones, and those from before the last good version was replaced.
#[derive(Debug, Clone, Copy)]
pub struct Retention<'a> {
    /// How many of the newest; at least one stays.
    pub keep: u32,
    pub running: &'a DdbVersion,
    pub failed: &'a [DdbVersion],
}

impl Retention<'_> {
    /// Returns the lock of the newest backup of a good version: one that neither runs now nor has
    /// failed. Also returns the locks of newer backups whose version (`from`) is unknown, because
    /// they may be good too.
    fn last_good_locks<'h>(
        &self,
        newest_first: impl Iterator<Item = &'h BackupHeader>,
    ) -> Vec<(&'h RolloutId, Token)> {
        let is_good = |version: &DdbVersion| {
            !self.failed.iter().chain([self.running]).any(|it| it.has_same_numbers(version))
        };
        let mut locks = Vec::new();
        for header in newest_first.filter(|header| header.from.as_ref().is_none_or(is_good)) {
            locks.push((&header.rollout, header.token));
            if header.from.is_some() {
                break;
            }
        }
        locks
    }

    /// Names the backups beyond the newest `keep`, except the last good ones and `closed_lock`'s.
    fn expired_names<'n>(
        &self,
        newest_first: &[(&'n str, &BackupHeader)],
        closed_lock: (&RolloutId, Token),
    ) -> Vec<&'n str> {
        let keep = usize::try_from(self.keep.max(1)).unwrap_or(usize::MAX);
        let mut kept_locks = self.last_good_locks(newest_first.iter().map(|(_, header)| *header));
        kept_locks.push(closed_lock);
        newest_first
            .iter()
            .skip(keep)
            .filter(|(_, header)| !kept_locks.contains(&(&header.rollout, header.token)))
            .map(|(name, _)| *name)
            .collect()
    }
}

/// The name of a backup: `trade-20261122T184846Z-hold7`.
pub fn backup_name(cluster: &ClusterId, created_ms: u64, token: Token) -> String {
    let millis = i64::try_from(created_ms).unwrap_or(0);
    let time = jiff::Timestamp::from_millisecond(millis).unwrap_or_default();
    format!("{cluster}-{}-hold{token}", time.strftime(TIME))
}

/// The timestamp format in backup names.
const TIME: &str = "%Y%m%dT%H%M%SZ";

/// Whether `name` is an interrupted backup of this host and cluster. A name without a host comes
/// from an older build, and might be another host's backup in progress.
fn is_partial_of(name: &str, host: &HostId, cluster: &ClusterId) -> bool {
    let rest = name
        .strip_prefix(&partial_name(host, ""))
        .and_then(|rest| rest.strip_prefix(cluster.as_str())?.strip_prefix('-'));
    // Another cluster's name may begin with this one's: the time has to follow.
    rest.and_then(|rest| rest.split_once("-hold"))
        .is_some_and(|(time, _)| jiff::civil::DateTime::strptime(TIME, time).is_ok())
}

impl Backup {
    /// The parts that existed at backup time, with their numbers.
    pub fn present_parts(&self) -> impl Iterator<Item = (usize, &PartCopied)> {
        self.header.parts.iter().enumerate().filter(|(_, part)| part.present)
    }

    /// The path of a part's copy inside the backup.
    pub fn copy_path(&self, copied: &PartCopied) -> PathBuf {
        self.path.join(TREE).join(&copied.part.id)
    }

    /// The entries of a part.
    pub fn entries(&self, number: usize) -> Vec<TreeEntry> {
        part_entries(&self.lines, number)
    }

    /// Bytes of all files.
    pub fn bytes(&self) -> u64 {
        self.header.parts.iter().map(|part| part.bytes).sum()
    }

    fn select_parts(&self, ids: &[String]) -> Result<Vec<(usize, &PartCopied)>, Error> {
        let has_part = |id: &String| self.present_parts().any(|(_, p)| p.part.id == *id);
        if let Some(id) = ids.iter().find(|id| !has_part(id)) {
            let why = format!("it has no part `{id}`");
            return Err(Error::Bad { name: self.header.name.clone(), why });
        }
        Ok(self
            .present_parts()
            .filter(|(_, p)| ids.is_empty() || ids.contains(&p.part.id))
            .collect())
    }

    /// Selects the parts that can be renamed into place. Fails if an explicitly named part cannot.
    fn select_swappable(&self, ids: &[String]) -> Result<Vec<(usize, &PartCopied)>, Error> {
        let mut parts = self.select_parts(ids)?;
        let refused = |why: String| Error::Refused { name: self.header.name.clone(), why };
        // Undoing an upgrade restores the software file by file; restoring one part alone would mix
        // versions. And only entire directories can be swapped.
        let is_swappable = |part: &BackupSource| {
            part.scope == crate::host::state_dirs::Scope::Whole && part.id != "executable"
        };
        let unswappable = parts.iter().find(|(_, it)| !is_swappable(&it.part));
        let are_parts_named = !ids.is_empty();
        if are_parts_named && let Some((_, copied)) = unswappable {
            let id = &copied.part.id;
            let why = format!("`{id}` is software, or shares its directory with other things");
            return Err(refused(why));
        }
        parts.retain(|(_, it)| is_swappable(&it.part));

        if let Some((_, mounted)) = parts.iter().find(|(_, it)| is_mount_point(&it.part.path())) {
            let id = &mounted.part.id;
            let path = mounted.part.path();
            return Err(refused(format!(
                "`{id}` belongs at `{}`, where a volume is mounted, and nobody can rename that. \
                 Restore this part with `--to DIR` and copy it there yourself, and name the \
                 others with `--part`",
                path.display()
            )));
        }
        Ok(parts)
    }

    /// Compares the host's files with the backup, for the parts that `is_selected` selects. `moved`
    /// names parts that are temporarily elsewhere.
    pub fn compare_sources(
        &self,
        disk: &dyn Disk,
        control: &IoControl,
        is_selected: &dyn Fn(&BackupSource) -> bool,
        moved: &[(String, PathBuf)],
    ) -> Result<Vec<Difference>, Error> {
        let mut differences = Vec::new();
        for (number, copied) in self.header.parts.iter().enumerate() {
            let part = &copied.part;
            if !is_selected(part) {
                continue;
            }

            let moved_part = moved.iter().find(|(id, _)| *id == part.id);
            let path = moved_part.map_or_else(|| part.path(), |(_, path)| path.clone());
            if !copied.present {
                if path.entry_exists() {
                    differences.push(Difference { path, what: "was not there before".to_owned() });
                }
                continue;
            }

            let exclusions = part.exclusions();
            let mut comparison = CompareOptions::new(disk, control);
            comparison.extra = Some(&*exclusions);
            differences.extend(comparison.run(&path, &self.entries(number))?.differences);
        }
        Ok(differences)
    }
}

/// Returns `path`, with a numeric suffix if it already exists.
fn unused_path(path: &Path) -> PathBuf {
    let mut candidate = path.to_path_buf();
    let mut number = 2_u32;
    while candidate.entry_exists() {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        candidate = path.with_file_name(format!("{name}-{number}"));
        number = number.saturating_add(1);
    }
    candidate
}

/// Durably creates the backup directory.
pub fn create_backup_dir(disk: &dyn Disk, folder: &Path) -> Result<(), Error> {
    Ok(create_dirs_durably(disk, folder, 0o700)?)
}

/// Returns the first entry whose parent is not a directory of the same manifest. Through a symlink
/// it could be written anywhere.
fn find_stray_entry(entries: &[TreeEntry]) -> Option<&str> {
    let mut folders = BTreeSet::<PathBuf>::new();
    let mut visited = BTreeSet::new();
    for entry in entries {
        let Some(path) = entry.relative_path() else { return Some(&entry.path) };
        let is_inside = path.parent().is_none_or(|parent| folders.contains(parent));
        if !is_inside || !visited.insert(path.clone()) {
            return Some(&entry.path);
        }
        if entry.kind == FileKind::Folder {
            folders.insert(path);
        }
    }
    None
}

/// Writes entries from a copy to a place that must not exist.
fn write_entries(
    disk: &dyn Disk,
    from: &Path,
    entries: &[TreeEntry],
    to: &Path,
    owners: OwnerPolicy,
    control: &IoControl,
) -> Result<(), FilesError> {
    let copier = Copier { owners, ..Copier::new(disk, control) };
    let path_under = |entry: &TreeEntry, root: &Path| {
        entry.relative_path().map(|relative| join_relative(root, &relative))
    };

    for entry in entries {
        control.check_cancelled()?;
        let (Some(source), Some(target)) = (path_under(entry, from), path_under(entry, to)) else {
            continue;
        };
        match &entry.kind {
            FileKind::Folder => {
                disk.create_dir(&target, 0o700)
                    .map_err(FilesError::with_context("create", &target))?;
            }
            FileKind::File { .. } => {
                copier.copy_file(&source, &target, &entry.attributes)?;
            }
            FileKind::Link { target: points_to } => {
                let points_to = decode_path(points_to).unwrap_or_default();
                disk.create_with_attributes(
                    NewEntry::Link(&points_to),
                    &target,
                    &entry.attributes,
                    owners,
                )
                .map_err(FilesError::with_context("create", &target))?;
            }
            FileKind::Special => {}
        }
    }

    for entry in entries.iter().rev().filter(|entry| entry.kind == FileKind::Folder) {
        if let Some(target) = path_under(entry, to) {
            disk.set_attributes(&target, &entry.attributes, owners)
                .map_err(FilesError::with_context("set owner and mode of", &target))?;
            disk.sync_dir(&target).map_err(FilesError::with_context("make durable", &target))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
