//! The interlock renames the server executable, so that nobody can start a node during the backup
//! and the upgrade.
//!
//! It is moved into a directory `.grayfin-held` in the installation, with a README. That keeps a
//! reboot, systemd, cron and a colleague from starting an old or half-copied tree, without a daemon
//! of ours having to run. It is one atomic rename, so it is on or off after any crash, and the disk
//! shows which.
//!
//! An in-place restore runs under it too. Its marker file is in the same directory: while that
//! exists, nothing is started or changed, and the interlock stays on, until that restore has been
//! repeated.

mod restore;
pub use self::restore::{RestoreContext, restore_in_place};

use std::{
    io::{self, Read},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use grayfin_proto::net::client::error_chain;
use grayfin_types::{
    Code,
    rule::{check_rule, test_breaks_rule},
};
use serde::{Deserialize, Serialize};

use crate::{
    config::Installation,
    files::{
        Disk, Error as FilesError, PathExt, create_dir_durably, open_file, remove_tree,
        rename_durably, sync_rename, write_durably,
    },
    process::installation::{HELD, InstallationProcess},
    step_context::{Context, StepError},
    steps::support::common::installation_processes,
};

const NOTE_NAME: &str = "README";

const NOTE: &str = "\
The executable of this installation is kept in this directory while Grayfin replaces the software, \
                    so
that nothing can start an old or half-copied version. Grayfin puts it back automatically.

Do not move it back while a rollout holds this host: `grayfin lock show` and `grayfin explain` say
where it stands and what to do.
";

/// The marker file of an in-place restore.
const RESTORE: &str = "RESTORE.json";

/// The size limit of that marker: names of some thousand parts.
const RESTORE_MAX: u64 = 1 << 20;

/// The marker of an in-place restore that has begun.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct RestoreMarker {
    pub(in crate::steps) backup: String,
    /// The parts that are restored.
    parts: Vec<String>,
    /// The interlock was on before, and stays on.
    held_before: bool,
}

/// The interlock of one installation.
#[derive(Debug, Clone)]
pub(crate) struct Interlock {
    /// Where the executable belongs.
    pub(in crate::steps) open: PathBuf,
    /// Where it is while the interlock is on.
    pub(in crate::steps) held: PathBuf,
}

/// Whether the executable is in its place, moved aside, both or neither.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::steps) enum InterlockState {
    /// Where it belongs.
    Off,
    /// In the interlock's directory, where nothing can start it.
    On,
    /// In both places: somebody put one back.
    Both,
    Neither,
}

impl Interlock {
    pub(crate) fn for_installation(installation: &Installation) -> Self {
        let server = &installation.server_dir;
        Self {
            open: server.join(&installation.executable),
            held: server.join(HELD).join(&installation.executable),
        }
    }

    /// Checks where the executable is.
    pub(in crate::steps) fn state(&self) -> InterlockState {
        let exists = |path: &Path| path.entry_exists();
        match (exists(&self.open), exists(&self.held)) {
            (true, false) => InterlockState::Off,
            (false, true) => InterlockState::On,
            (true, true) => InterlockState::Both,
            (false, false) => InterlockState::Neither,
        }
    }

    /// Turns the interlock on: moves the executable aside, so that no node can start. Idempotent.
    pub(in crate::steps) fn turn_on(&self, disk: &dyn Disk) -> Result<(), StepError> {
        let to_step_error = |e: FilesError| {
            let code = if e.is_no_space() { Code::DiskTooSmall } else { Code::BackupIncomplete };
            StepError::new(code, format!("turn the interlock on: {}", error_chain(&e)))
        };
        match self.state() {
            InterlockState::Off if test_breaks_rule("interlock-on") => return Ok(()),
            // An earlier run may have crashed before the rename was durable.
            InterlockState::On => {
                return sync_rename(disk, &self.open, &self.held).map_err(to_step_error);
            }
            InterlockState::Off => {}
            InterlockState::Both => return Err(self.duplicate_executable_error()),
            InterlockState::Neither => return Err(self.missing_executable_error()),
        }
        self.hold_executable(disk).map_err(to_step_error)
    }

    /// Moves the executable into the interlock's directory.
    fn hold_executable(&self, disk: &dyn Disk) -> Result<(), FilesError> {
        create_dir_durably(disk, self.held_dir(), 0o755)?;
        // The README is for whoever finds the directory after a power loss. The interlock works
        // without it.
        let note = self.held_dir().join(NOTE_NAME);
        if !note.entry_exists() {
            drop(write_durably(disk, &note, NOTE.as_bytes(), 0o644));
        }
        rename_durably(disk, &self.open, &self.held)
    }

    /// Turns it off. Idempotent. Refused after an interrupted restore.
    pub(in crate::steps) fn turn_off(&self, disk: &dyn Disk) -> Result<(), StepError> {
        self.ensure_no_partial_restore()?;
        self.release(disk)
    }

    /// Moves the executable back to its place, and removes the directory that held it.
    fn release(&self, disk: &dyn Disk) -> Result<(), StepError> {
        let to_step_error = |e: FilesError| {
            StepError::new(Code::UndoFailed, format!("turn the interlock off: {}", error_chain(&e)))
        };
        match self.state() {
            InterlockState::Off => {
                sync_rename(disk, &self.held, &self.open).map_err(to_step_error)?;
            }
            InterlockState::On => {
                rename_durably(disk, &self.held, &self.open).map_err(to_step_error)?;
            }
            InterlockState::Both => return Err(self.duplicate_executable_error()),
            InterlockState::Neither => return Err(self.missing_executable_error()),
        }
        // Durably: if the directory reappeared after a crash, it would be misleading.
        remove_tree(disk, self.held_dir())
            .and_then(|()| sync_rename(disk, self.held_dir(), self.held_dir()))
            .map_err(to_step_error)
    }

    /// Reads the marker of an interrupted restore.
    fn interrupted_restore(&self) -> Result<Option<RestoreMarker>, StepError> {
        Ok(self.read_marker()?.map(|(restore, _)| restore))
    }

    /// Reads the marker of an unfinished restore, and whether our user owns the file. The directory
    /// belongs to DolphinDB's account, which could forge a marker.
    fn read_marker(&self) -> Result<Option<(RestoreMarker, bool)>, StepError> {
        let path = self.marker_path();
        let read = || -> io::Result<_> {
            let file = open_file(&path)?;
            let is_ours = file.metadata()?.uid() == rustix::process::geteuid().as_raw();
            Ok((serde_json::from_reader(file.take(RESTORE_MAX))?, is_ours))
        };
        match read() {
            Ok(marker) => Ok(Some(marker)),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(e) => {
                let text = format!("the note of a restore in place, `{}`: {e}", path.display());
                Err(StepError::new(Code::RestoreUnfinished, text))
            }
        }
    }

    /// Fails after an interrupted in-place restore, with the command that completes it. An operator
    /// types that as root, so it contains only names that we can have written.
    pub(in crate::steps) fn ensure_no_partial_restore(&self) -> Result<(), StepError> {
        let Some((restore, is_ours)) = self.read_marker()? else { return Ok(()) };
        let is_trusted = is_ours
            && restore.parts.iter().chain([&restore.backup]).all(|name| is_shell_safe(name));
        let text = if is_trusted {
            let parts: String =
                restore.parts.iter().map(|part| format!(" --part {part}")).collect();
            format!(
                "a restore in place was interrupted; nothing is started before it is done again: \
                 `grayfin-agent backup restore {} --in-place{parts}`",
                restore.backup
            )
        } else {
            format!(
                "`{}` says that a restore in place was interrupted, but perhaps Grayfin did not \
                 write it. If you restored a backup here, do it again with the same parts \
                 (`grayfin-agent backup list`). If nobody did, remove this file",
                self.marker_path().display()
            )
        };
        Err(StepError::new(Code::RestoreUnfinished, text))
    }

    /// Writes the restore marker durably, and then turns the interlock on.
    fn begin_restore(&self, disk: &dyn Disk, marker: &RestoreMarker) -> Result<(), StepError> {
        let to_step_error = |e: FilesError| {
            StepError::new(
                Code::RestoreRefused,
                format!("turn the interlock on: {}", error_chain(&e)),
            )
        };
        if self.state() == InterlockState::Both {
            return Err(self.duplicate_executable_error());
        }

        let bytes = serde_json::to_vec(marker).unwrap_or_default();
        create_dir_durably(disk, self.held_dir(), 0o755).map_err(to_step_error)?;
        write_durably(disk, &self.marker_path(), &bytes, 0o600).map_err(to_step_error)?;
        if self.state() == InterlockState::Off {
            return self.hold_executable(disk).map_err(to_step_error);
        }
        sync_rename(disk, &self.open, &self.held).map_err(to_step_error)
    }

    /// Returns the interlock to its earlier state, once everything is restored.
    fn end_restore(&self, disk: &dyn Disk, marker: &RestoreMarker) -> Result<(), StepError> {
        if !marker.held_before {
            return self.release(disk);
        }
        remove_tree(disk, &self.marker_path())
            .and_then(|()| sync_rename(disk, &self.marker_path(), &self.marker_path()))
            .map_err(|e| StepError::new(Code::RestoreUnfinished, error_chain(&e)))
    }

    fn marker_path(&self) -> PathBuf {
        self.held_dir().join(RESTORE)
    }

    fn held_dir(&self) -> &Path {
        self.held.parent().unwrap_or(&self.held)
    }

    /// The error for a second executable that somebody put in place.
    pub(in crate::steps) fn duplicate_executable_error(&self) -> StepError {
        let (open, held) = (self.open.display(), self.held.display());
        StepError::new(
            Code::ProcessAppeared,
            format!(
                "the executable is held in `{held}`, but somebody put one at `{open}`: move that \
                 one away"
            ),
        )
    }

    /// The error for no executable at all.
    pub(in crate::steps) fn missing_executable_error(&self) -> StepError {
        let (open, held) = (self.open.display(), self.held.display());
        let text = format!(
            "there is no executable at `{open}`, nor in `{held}`: put it back at `{open}` and \
             retry. If step `start` or `join` failed, it must be the new one, from the package: \
             the old one may not be able to read the metadata any more. Otherwise it is the old \
             one, from the backup of this host"
        );
        StepError::new(Code::UpgradeFailed, text)
    }
}

/// Whether a backup or a part can have this name: no shell takes it for more than one word, or for
/// an option.
fn is_shell_safe(name: &str) -> bool {
    let is_plain =
        |letter: char| letter.is_ascii_alphanumeric() || ['-', '_', '.'].contains(&letter);
    name.starts_with(|first: char| first.is_ascii_alphanumeric()) && name.chars().all(is_plain)
}

/// Fails if any process of the installation runs (S6), or if a restore in place was interrupted.
pub(in crate::steps) fn ensure_nothing_runs(ctx: &Context) -> Result<(), StepError> {
    installation_interlock(ctx).ensure_no_partial_restore()?;
    let processes = installation_processes(ctx)?;
    if check_rule("nothing-runs", processes.is_empty()) {
        return Ok(());
    }
    let descriptions: Vec<String> = processes.iter().map(InstallationProcess::describe).collect();
    let text = format!("{} run while none may: end them", descriptions.join(", "));
    Err(StepError::new(Code::ProcessAppeared, text))
}

pub(in crate::steps) fn installation_interlock(ctx: &Context) -> Interlock {
    Interlock::for_installation(ctx.installation())
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::chown};

    use super::*;
    use crate::testing::installation;

    fn said(note: &str, uid: Option<u32>) -> String {
        let dir = tempfile::tempdir().unwrap();
        let lock = Interlock::for_installation(&installation(dir.path()));
        fs::create_dir_all(lock.held_dir()).unwrap();
        fs::write(lock.marker_path(), note).unwrap();
        chown(lock.marker_path(), uid, None).unwrap();
        lock.ensure_no_partial_restore().unwrap_err().message
    }

    fn note(backup: &str, part: &str) -> String {
        format!(r#"{{"backup":"{backup}","parts":["ctl43-raft","{part}"],"held_before":false}}"#)
    }

    #[test]
    fn a_restore_note_cannot_inject_into_the_printed_command() {
        let good = said(&note("20261222-host43-7", "node43-chunkMeta"), None);
        assert!(good.ends_with("--in-place --part ctl43-raft --part node43-chunkMeta`"), "{good}");
        for (backup, part) in [("x; reboot #", "a"), ("x", "$(reboot)"), ("--to", "a"), ("", "a")] {
            let text = said(&note(backup, part), None);
            assert!(text.contains("RESTORE.json` says") && !text.contains("reboot"), "{text}");
            assert!(!text.contains("--in-place"), "{text}");
        }
    }

    #[test]
    #[ignore = "needs root: `cargo lab suite --part root` runs it"]
    fn a_note_of_somebody_else_is_not_repeated() {
        let text = said(&note("good", "a"), Some(4321));
        assert!(
            text.contains("perhaps Grayfin did not write it") && !text.contains("good"),
            "{text}"
        );
    }
}
