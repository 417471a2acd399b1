//! Offline operations on a stopped coordinator's files: backup, restore and forced recovery.
//!
//! A restored state, or that of a group's sole survivor, begins a new log as a group of one. Its
//! incarnation is raised by an operator's signed act (S2); the other measures that make an older
//! state safe are in [`grayfin_coordinator_core::apply::restore`].

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::{DirBuilderExt, PermissionsExt},
    path::{Path, PathBuf},
    sync::Arc,
};

use grayfin_coordinator_core::{
    Applied, State, apply,
    state::{GroupAction, GroupChangeRecord},
};
use grayfin_types::{
    Incarnation,
    lost_state::{RecoveryAct, SignedRecoveryAct},
};
use rusqlite::{Connection, OpenFlags};

use crate::raft::{
    Error, FILE_NAME, LogStore, StateMachine,
    database::{self, SqliteFile, sha256_hex},
    log,
};

/// The store of a stopped coordinator, with the whole log applied in memory.
#[derive(Debug)]
pub struct OfflineStore {
    dir: PathBuf,
    machine: StateMachine,
    /// The effects of that. Whoever only looks leaves the files to the build that wrote them.
    unstored: Vec<Applied>,
}

impl OfflineStore {
    /// Opens the state directory of a stopped coordinator and verifies everything in it.
    pub fn open(dir: &Path) -> Result<Self, Error> {
        let file = Arc::new(SqliteFile::open(dir)?);
        let machine = StateMachine::load(Arc::clone(&file))?;
        let log = LogStore::open(dir, file, machine.clone())?;
        // Includes entries not known to be committed: other members may have acknowledged them.
        let unstored = machine.replay_in_memory(log.entries_after(machine.applied())?)?;
        Ok(Self { dir: dir.to_owned(), machine, unstored })
    }

    /// Returns the group's random id.
    pub fn group(&self) -> String {
        self.machine.state().group.clone()
    }

    pub fn incarnation(&self) -> Incarnation {
        self.machine.state().incarnation
    }

    /// Returns the serial numbers of the certificates that are revoked in this state.
    pub fn revoked(&self) -> BTreeSet<String> {
        self.machine.state().coordinators.revoked.clone()
    }

    /// Whether it lacks the state that was restored before it was added.
    pub fn is_diverged(&self) -> bool {
        self.machine.health().borrow().diverged
    }

    /// Whether a host agent has shown that this is an older copy of the state.
    pub fn is_rewound(&self) -> bool {
        !self.machine.state().history.rewinds.is_empty()
    }

    /// Returns the ids of the group's members.
    pub fn members(&self) -> Vec<u64> {
        self.machine.members()
    }

    /// Begins a new log with this state, as a group of one that coordinator `local_id` forms at its
    /// next start.
    pub fn force_single_member(
        self,
        local_id: u64,
        action: GroupAction,
        recovery_act: &RecoveryAct,
        signed: SignedRecoveryAct,
        by: &str,
    ) -> Result<(), Error> {
        if self.is_diverged() {
            self.machine.save_copy()?;
        }
        // The mark belongs to the log that is discarded here.
        log::remove_mark(&self.dir)?;

        let others: Vec<u64> = self.members().into_iter().filter(|id| *id != local_id).collect();
        let why = format!("{by} did `{action}` to the coordinators: {}", recovery_act.reason);
        self.machine.reset(&self.unstored, |state| {
            let group = &mut state.coordinators;
            group.removed.extend(others);
            group.removed.remove(&local_id);
            group.recovery_act = Some(signed);
            group.record(GroupChangeRecord {
                at_ms: recovery_act.at_ms,
                by: by.to_owned(),
                cert_serial: String::new(),
                what: action,
                id: local_id,
                address: String::new(),
                certificate: String::new(),
                reason: recovery_act.reason.clone(),
            });
            apply::restore(state, recovery_act.to, &why, recovery_act.at_ms, &sha256_hex)
        })
    }
}

/// Copies the state of a possibly running coordinator into the existing directory `scratch`, and
/// opens the copy.
fn open_copy(state_dir: &Path, scratch: &Path) -> Result<OfflineStore, Error> {
    let from = state_dir.join(FILE_NAME);
    let source = Connection::open_with_flags(&from, OpenFlags::SQLITE_OPEN_READ_ONLY)
        .map_err(|source| Error::Sql { file: from, source })?;
    database::copy_database(&source, &scratch.join(FILE_NAME))?;
    OfflineStore::open(scratch)
}

/// Returns the state of a possibly running coordinator, and the ids of its group's members.
pub fn read_offline_state(state_dir: &Path) -> Result<(Arc<State>, Vec<u64>), Error> {
    let scratch = state_dir.join(format!("look-{}", std::process::id()));
    let folder_error = |source| Error::Folder { folder: scratch.clone(), source };
    fs::DirBuilder::new().mode(0o700).create(&scratch).map_err(folder_error)?;
    let result = open_copy(state_dir, &scratch).map(|it| (it.machine.state(), it.members()));
    fs::remove_dir_all(&scratch).map_err(folder_error)?;
    result
}

/// Copies the state of a possibly running coordinator into one file and verifies the copy.
pub fn backup(state_dir: &Path, target: &Path) -> Result<BackupSummary, Error> {
    let folder_error = |source| Error::Folder { folder: target.to_owned(), source };
    if target.exists() {
        return Err(folder_error(std::io::ErrorKind::AlreadyExists.into()));
    }

    let mut name = target.as_os_str().to_owned();
    name.push(".part");
    let scratch = PathBuf::from(name);
    if scratch.exists() {
        let source = std::io::Error::new(
            std::io::ErrorKind::AlreadyExists,
            "another backup is being made there; if one broke off, remove this directory",
        );
        return Err(Error::Folder { folder: scratch, source });
    }
    fs::DirBuilder::new().mode(0o700).create(&scratch).map_err(folder_error)?;

    // The scratch directory is removed after a failure too.
    let result = write_backup(state_dir, &scratch, target);
    fs::remove_dir_all(&scratch).map_err(folder_error)?;
    result
}

/// Copies the state into the directory `scratch`, verifies it, and moves it durably to `target`.
fn write_backup(state_dir: &Path, scratch: &Path, target: &Path) -> Result<BackupSummary, Error> {
    let folder_error = |source| Error::Folder { folder: target.to_owned(), source };
    let copy = scratch.join(FILE_NAME);
    let store = open_copy(state_dir, scratch)?;
    if store.is_diverged() {
        return Err(Error::Unusable(
            "GF0609: this coordinator lacks the state that was restored before it was added, \
             and so would its backup: `grayfin coordinator status` names the repair",
        ));
    }
    let summary = BackupSummary { group: store.group(), incarnation: store.incarnation() };
    store.machine.flush(&store.unstored)?;
    drop(store);

    // The copy is about to leave the private directory.
    fs::set_permissions(&copy, fs::Permissions::from_mode(0o600)).map_err(folder_error)?;
    fs::File::open(&copy).and_then(|file| file.sync_all()).map_err(folder_error)?;
    fs::rename(&copy, target).map_err(folder_error)?;
    let parent = target.parent().filter(|it| !it.as_os_str().is_empty());
    let parent_dir = fs::File::open(parent.unwrap_or_else(|| Path::new(".")));
    parent_dir.and_then(|dir| dir.sync_all()).map_err(folder_error)?;
    Ok(summary)
}

/// The group and incarnation of a state backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupSummary {
    /// The group's random id.
    pub group: String,
    pub incarnation: Incarnation,
}

/// A backup that is being restored. It lies in a scratch directory until [`Self::commit`]: if the
/// process dies before, no coordinator finds a state to start on.
#[derive(Debug)]
pub struct PendingRestore {
    state_dir: PathBuf,
    scratch: PathBuf,
}

impl PendingRestore {
    /// Copies a backup for a state directory that has no state yet.
    pub fn begin(file: &Path, state_dir: &Path) -> Result<Self, Error> {
        let folder_error = |source| Error::Folder { folder: state_dir.to_owned(), source };
        ensure_no_state(state_dir).map_err(folder_error)?;
        let scratch = state_dir.join("restore.part");
        // An interrupted restore may have left this directory behind.
        ignore_missing(fs::remove_dir_all(&scratch)).map_err(folder_error)?;
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&scratch).map_err(folder_error)?;
        let pending = Self { state_dir: state_dir.to_owned(), scratch };

        let copy = pending.scratch.join(FILE_NAME);
        // The backup may be read-only.
        let result = fs::copy(file, &copy)
            .and_then(|_| fs::set_permissions(&copy, fs::Permissions::from_mode(0o600)));
        result.map_err(|source| Error::Folder { folder: file.to_owned(), source })?;
        Ok(pending)
    }

    /// Where the copy can be opened and changed.
    pub fn dir(&self) -> &Path {
        &self.scratch
    }

    /// Makes the copy the state, with one rename.
    pub fn commit(self) -> Result<(), Error> {
        let state_dir = &self.state_dir;
        let folder_error = |source| Error::Folder { folder: state_dir.clone(), source };
        // Merge the copy and its write-ahead log into one file.
        let from = self.scratch.join(FILE_NAME);
        let merged = self.scratch.join("whole.db");
        let source = Connection::open(&from).map_err(|source| Error::Sql { file: from, source })?;
        database::copy_database(&source, &merged)?;

        ensure_no_state(state_dir).map_err(folder_error)?;
        log::remove_mark(state_dir)?;
        // SQLite would treat leftovers of an earlier state as part of this one.
        for suffix in ["-wal", "-shm"] {
            ignore_missing(fs::remove_file(state_dir.join(format!("{FILE_NAME}{suffix}"))))
                .map_err(folder_error)?;
        }

        fs::set_permissions(&merged, fs::Permissions::from_mode(0o600))
            .and_then(|()| fs::File::open(&merged)?.sync_all())
            .and_then(|()| fs::rename(&merged, state_dir.join(FILE_NAME)))
            .and_then(|()| fs::File::open(state_dir)?.sync_all())
            .map_err(folder_error)
    }
}

impl Drop for PendingRestore {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.scratch) {
            tracing::warn!(dir = %self.scratch.display(), %error, "the scratch directory stays");
        }
    }
}

fn ensure_no_state(state_dir: &Path) -> std::io::Result<()> {
    if state_dir.join(FILE_NAME).exists() {
        let why = "it has a state: move the directory away first, and keep it";
        return Err(std::io::Error::new(std::io::ErrorKind::AlreadyExists, why));
    }
    Ok(())
}

fn ignore_missing(result: std::io::Result<()>) -> std::io::Result<()> {
    result.or_else(
        |error| if error.kind() == std::io::ErrorKind::NotFound { Ok(()) } else { Err(error) },
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_is_for_its_owner_alone() {
        let dir = tempfile::tempdir().unwrap();
        let (state, target) = (dir.path().join("state"), dir.path().join("backup"));
        let _runs = SqliteFile::open(&state).unwrap();
        backup(&state, &target).unwrap();
        let mode = fs::metadata(&target).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        fs::create_dir(dir.path().join("next.part")).unwrap();
        let why = backup(&state, &dir.path().join("next")).unwrap_err().to_string();
        assert!(why.contains("next.part"), "{why}");
    }

    #[test]
    fn a_restored_state_inherits_nothing_from_an_earlier_one() {
        let dir = tempfile::tempdir().unwrap();
        let [old, file, state] = ["old", "backup", "state"].map(|name| dir.path().join(name));
        let _runs = SqliteFile::open(&old).unwrap();
        backup(&old, &file).unwrap();
        fs::create_dir(&state).unwrap();
        // Somebody removed the database alone.
        let left = state.join(format!("{FILE_NAME}-wal"));
        fs::write(&left, "commands of another life").unwrap();
        PendingRestore::begin(&file, &state).unwrap().commit().unwrap();
        assert!(!left.exists());
        OfflineStore::open(&state).unwrap();
    }
}
