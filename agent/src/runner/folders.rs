//! The small folders that sequences work in, and what is cleaned up after them.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use grayfin_types::{Token, step::Step};

use super::Fatal;
use crate::{
    backup::remove_early,
    config::Settings,
    files::{RealDisk, create_dirs_durably},
    ledger::Ledger,
    steps::{Context, Executor, Stop},
    threads::{may_block, may_block_in},
};

/// Where the work folders are, below the state folder.
const WORK: &str = "work";

/// How the names of the work folders of locks begin.
const LOCK_FOLDER: &str = "hold-";

/// Removing old backups and unpacked packages: some ten thousand files.
const TIDY_MAX: Duration = Duration::from_secs(120);

/// Cleans up after an upgrade, or a staging that failed; what fails is only logged.
pub(super) async fn tidy<E: Executor>(executor: &E, ctx: &Context) {
    let ctx = ctx.for_step(Step::Join, false, TIDY_MAX, Stop::default());
    let tidied = tokio::time::timeout(TIDY_MAX, may_block_in(executor.tidy(&ctx))).await;
    match tidied {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::warn!(%error, "cannot tidy up"),
        Err(_) => tracing::warn!("tidying up takes too long"),
    }
}

/// Removes a work folder.
pub(super) fn remove(folder: &Path) {
    if let Err(error) = may_block(|| std::fs::remove_dir_all(folder)) {
        tracing::warn!(%error, folder = %folder.display(), "cannot remove a work folder");
    }
}

/// Names the work folder of a lock.
pub(super) fn of_lock(token: Token) -> String {
    format!("{LOCK_FOLDER}{token}")
}

/// Makes a work folder, durably: it keeps what the nodes are started with again.
pub(super) fn make(settings: &Settings, name: &str) -> Result<PathBuf, Fatal> {
    let folder = settings.state_dir.join(WORK).join(name);
    match may_block(|| create_dirs_durably(&RealDisk, &folder, 0o755)) {
        Ok(()) => Ok(folder),
        Err(e) => Err(Fatal::Folder { folder, source: e.into() }),
    }
}

/// Removes what holds have left that were closed just before an earlier life ended: their folders, and what
/// they had copied for a backup.
pub(super) fn sweep(settings: &Settings, ledger: &Ledger) {
    let open = ledger.state(grayfin_agent_core::State::open_lock);
    for installation in &settings.installations {
        let (host, installation) = (settings.host.clone(), Arc::clone(installation));
        tokio::task::spawn_blocking(move || {
            let owner = (&host, &installation.cluster);
            if let Err(error) = remove_early(&RealDisk, &installation.backup_dir, owner, open) {
                tracing::warn!(%error, "cannot remove what was copied for a backup");
            }
        });
    }
    let keep = open.map(|token| of_lock(token).into());
    let list = || std::fs::read_dir(settings.state_dir.join(WORK)).map(Vec::from_iter);
    for entry in may_block(list).unwrap_or_default().into_iter().flatten() {
        let name = entry.file_name();
        let of_a_lock = name.to_string_lossy().starts_with(LOCK_FOLDER);
        if of_a_lock && Some(&name) != keep.as_ref() {
            remove(&entry.path());
        }
    }
}
