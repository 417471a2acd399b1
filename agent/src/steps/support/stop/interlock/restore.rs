//! In-place restore: puts parts of a backup back where they belong, while nothing can be started.
//!
//! Everything is first restored next to its destination, which is slow but disturbs nothing. Then
//! the interlock is engaged, with a marker of what is to be done, and directories are only renamed.
//! If the marker is found after a crash or a power loss, nothing is started: the restore has to be
//! repeated.

use std::path::PathBuf;

use grayfin_proto::net::client::error_chain;
use grayfin_types::{Code, Token};

use crate::{
    backup::{Backup, BackupStore, Error, RestorePreconditions, RestoredCopy},
    config::Installation,
    files::{Disk, IoControl},
    process::installation::{InstallationProcess, server_processes},
    step_context::StepError,
    steps::support::{
        common::fail_point,
        stop::interlock::{Interlock, InterlockState, RestoreMarker},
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
    /// The name of that lock's backup, if by the ledger no node has run since.
    pub current_backup: Option<&'a str>,
    /// Opens the backup, or refuses what may be somebody else's.
    pub open: &'a dyn Fn(&BackupStore<'_>, &str) -> Result<Backup, Error>,
}

/// Restores parts of a backup (all but software, if none are named) where they belong; returns
/// their paths. What was there is moved aside. Refused without an open lock, while the host agent
/// works under it, while a process of the installation runs, and if a node has run since the
/// backup.
pub fn restore_in_place(
    ctx: &RestoreContext<'_>,
    name: &str,
    parts: &[String],
) -> Result<Vec<PathBuf>, StepError> {
    let to_step_error = |e: &Error| StepError::new(e.code(), error_chain(e));
    let refusal = |why: &str| to_step_error(&Error::Refused { name: name.into(), why: why.into() });
    if ctx.at_work {
        return Err(refusal(
            "the host agent works on this host: wait until its sequence has ended",
        ));
    }

    let interlock = Interlock::for_installation(ctx.installation);
    let interrupted = interlock.interrupted_restore()?;
    let store = BackupStore { disk: ctx.disk, folder: &ctx.installation.backup_dir };
    let running = ctx.running_processes()?;
    let preconditions = RestorePreconditions { lock: ctx.lock, running: &running };
    let copies = preconditions.check(name).and_then(|token| {
        let backup = (ctx.open)(&store, name)?;
        let is_current = backup.header.token == token && ctx.current_backup == Some(name);
        if !is_current && interrupted.as_ref().is_none_or(|it| it.backup != name) {
            let why = "nodes may have run on this host since that backup, and would then lose \
                       committed changes with its metadata. To read its files: `--to DIR`";
            return Err(Error::Refused { name: name.into(), why: why.into() });
        }
        store.stage_restore(&backup, parts, preconditions, ctx.control)
    });
    let copies = copies.map_err(|e| to_step_error(&e))?;

    let marker = RestoreMarker {
        backup: name.to_owned(),
        parts: copies.iter().map(|copy| copy.id.clone()).collect(),
        held_before: interrupted.as_ref().map_or_else(
            || interlock.state() != InterlockState::Off,
            |previous| previous.held_before,
        ),
    };
    let omits_interrupted_part = interrupted
        .is_some_and(|previous| previous.parts.iter().any(|part| !marker.parts.contains(part)));
    if omits_interrupted_part {
        ctx.discard(&copies)?;
        // This call fails, and names the command that completes the interrupted restore.
        return interlock.ensure_no_partial_restore().map(|()| Vec::new());
    }

    fail_point("restore.beside");
    ctx.swap_in(&store, &interlock, &marker, &copies)?;
    Ok(copies.into_iter().map(|copy| copy.path).collect())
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
        interlock: &Interlock,
        marker: &RestoreMarker,
        copies: &[RestoredCopy],
    ) -> Result<(), StepError> {
        let is_retry = interlock.interrupted_restore()?.is_some();
        interlock.begin_restore(self.disk, marker)?;
        fail_point("restore.locked");

        // A process that started before the interlock is seen now; none can start after it.
        let running = self.running_processes()?;
        if !running.is_empty() {
            if !is_retry {
                interlock.end_restore(self.disk, marker)?;
            }
            self.discard(copies)?;
            let text = format!("{} run by now: end them", running.join(", "));
            return Err(StepError::new(Code::ProcessAppeared, text));
        }

        store
            .swap_in(copies)
            .map_err(|e| StepError::new(Code::RestoreUnfinished, error_chain(&e)))?;
        fail_point("restore.swapped");
        interlock.end_restore(self.disk, marker)
    }

    fn running_processes(&self) -> Result<Vec<String>, StepError> {
        let processes =
            server_processes(&self.installation.server_dir, &self.installation.executable);
        let processes = processes.map_err(|e| StepError::new(e.code(), error_chain(&e)))?;
        Ok(processes.iter().map(InstallationProcess::describe).collect())
    }

    fn discard(&self, copies: &[RestoredCopy]) -> Result<(), StepError> {
        let result = copies.iter().try_for_each(|copy| copy.discard(self.disk));
        result.map_err(|e| StepError::new(Code::RestoreRefused, error_chain(&e)))
    }
}
