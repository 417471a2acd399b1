//! In-place restore: puts parts of a backup back where they belong, while nothing can be started.
//!
//! Everything is first restored next to its destination, which is slow but disturbs nothing. Then the interlock is
//! engaged, with a marker of what is to be done, and directories are only renamed. If the marker is found after a crash
//! or a power loss, nothing is started: the restore has to be repeated.

use std::path::PathBuf;

use grayfin_proto::client::error_chain;
use grayfin_types::{Code, Token};

use crate::{
    backup::{Backup, BackupStore, Error, RestorePreconditions, RestoredCopy},
    config::Installation,
    files::{Disk, IoControl},
    process::installation::{InstallationProcess, server_processes},
    step_context::StepError,
    steps::support::{
        common::fail_point,
        interlock::{Interlock, InterlockState, RestoreMarker},
    },
};

/// What `backup restore` needs to put a backup back into its installation.
pub struct RestoreContext<'a> {
    pub disk: &'a dyn Disk,
    /// Stop flag and progress.
    pub control: &'a IoControl,
    pub installation: &'a Installation,
    /// The fencing token of its open lock, if any.
    pub lock: Option<Token>,
    /// The host agent is working under that lock now.
    pub at_work: bool,
    /// Opens the backup, or refuses what may be somebody else's.
    pub open: &'a dyn Fn(&BackupStore<'_>, &str) -> Result<Backup, Error>,
}

/// Restores parts of a backup (all but software, if none are named) where they belong; returns their
/// paths. What was there is moved aside. Refused without an open lock, while the host agent works
/// under it, and while a process of the installation runs.
pub fn restore_in_place(
    how: &RestoreContext<'_>,
    name: &str,
    parts: &[String],
) -> Result<Vec<PathBuf>, StepError> {
    let failed = |e: &Error| StepError::new(e.code(), error_chain(e));
    let refused = |why: &str| failed(&Error::Refused { name: name.into(), why: why.into() });
    if how.at_work {
        return Err(refused(
            "the host agent works on this host: wait until its sequence has ended",
        ));
    }
    let lock = Interlock::for_installation(how.installation);
    let before = lock.interrupted_restore()?;
    let store = BackupStore { disk: how.disk, folder: &how.installation.backup_dir };
    let running = how.running_processes()?;
    let allowed = RestorePreconditions { lock: how.lock, running: &running };
    let all = allowed.check(name).and_then(|_| {
        let backup = (how.open)(&store, name)?;
        store.stage_restore(&backup, parts, allowed, how.control)
    });
    let all = all.map_err(|e| failed(&e))?;
    let note = RestoreMarker {
        backup: name.to_owned(),
        parts: all.iter().map(|one| one.id.clone()).collect(),
        held_before: before
            .as_ref()
            .map_or_else(|| lock.state() != InterlockState::Off, |before| before.held_before),
    };
    if before.is_some_and(|before| before.parts.iter().any(|part| !note.parts.contains(part))) {
        how.discard(&all)?;
        // Its error names the parts and the command.
        return lock.ensure_no_partial_restore().map(|()| Vec::new());
    }
    fail_point("restore.beside");
    how.swap_in(&store, &lock, &note, &all)?;
    Ok(all.into_iter().map(|one| one.path).collect())
}

impl std::fmt::Debug for RestoreContext<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RestoreContext").field("lock", &self.lock).finish_non_exhaustive()
    }
}

impl RestoreContext<'_> {
    fn swap_in(
        &self,
        store: &BackupStore<'_>,
        lock: &Interlock,
        note: &RestoreMarker,
        all: &[RestoredCopy],
    ) -> Result<(), StepError> {
        let again = lock.interrupted_restore()?.is_some();
        lock.begin_restore(self.disk, note)?;
        fail_point("restore.locked");
        // A process that started before the interlock is seen now; none can start after it.
        let running = self.running_processes()?;
        if !running.is_empty() {
            if !again {
                lock.end_restore(self.disk, note)?;
            }
            self.discard(all)?;
            let text = format!("{} run by now: end them", running.join(", "));
            return Err(StepError::new(Code::ProcessAppeared, text));
        }
        store.swap_in(all).map_err(|e| StepError::new(Code::RestoreUnfinished, error_chain(&e)))?;
        fail_point("restore.swapped");
        lock.end_restore(self.disk, note)
    }

    fn running_processes(&self) -> Result<Vec<String>, StepError> {
        let found = server_processes(&self.installation.server_dir, &self.installation.executable);
        let found = found.map_err(|e| StepError::new(e.code(), error_chain(&e)))?;
        Ok(found.iter().map(InstallationProcess::describe).collect())
    }

    fn discard(&self, all: &[RestoredCopy]) -> Result<(), StepError> {
        let gone = all.iter().try_for_each(|one| one.discard(self.disk));
        gone.map_err(|e| StepError::new(Code::RestoreRefused, error_chain(&e)))
    }
}
