//! Detects files that were replaced under running nodes. An undo starts only the software that ran
//! before the stop (S12).

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use grayfin_types::{
    Code,
    plan::undo_loss_name,
    text::{join_names, quoted},
};
use serde::{Deserialize, Serialize};

use crate::{
    files::{IoControl, RealDisk, blake3_file},
    host::software::{FileId, InstalledFiles},
    step_context::{Context, Key, StepError},
    steps::support::{
        common::{file_error, installation_processes},
        host::HostSteps,
        records::is_signalled,
        stop::interlock::{InterlockState, installation_interlock},
    },
};

/// The first captured value wins, so a later attempt adds `+` to the key.
const RECORD: Key<RunningSoftware> = Key::new("running-software");

/// What the nodes ran before their stop.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct RunningSoftware {
    /// The files that had other content on disk even then.
    replaced: BTreeSet<String>,
    /// The others, with their BLAKE3.
    files: BTreeMap<String, (FileId, String)>,
}

/// The last record, and the key for the next one.
fn last_record(
    ctx: &Context,
) -> Result<(Option<RunningSoftware>, Key<RunningSoftware>), StepError> {
    let mut last = None;
    let mut key = RECORD;
    while let Some(record) = ctx.captured(&key)? {
        (last, key) = (Some(record), key.with_suffix("+"));
    }
    Ok((last, key))
}

fn digest(ctx: &Context, path: &Path) -> Result<String, StepError> {
    let result = blake3_file(&RealDisk, path, &IoControl::default());
    result.map(|(digest, _)| digest).map_err(|e| file_error(ctx, Code::FactUnknown, &e))
}

/// Whether every node runs, and none is stopping.
async fn is_up(host: &HostSteps, ctx: &Context) -> Result<bool, StepError> {
    for node in host.local_nodes(ctx, |_| true).await? {
        if node.process.map_or(Ok(true), |process| is_signalled(ctx, &process))? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Refuses the first stop if files were replaced, unless the operator has given up the undo.
pub(in crate::steps) async fn ensure_same_software(ctx: &Context) -> Result<(), StepError> {
    if ctx.plan().lacks_undo(&ctx.input().host) {
        return Ok(());
    }
    ctx.run_blocking(|ctx| {
        let installed = InstalledFiles::list(ctx.installation());
        let processes = installation_processes(ctx)?;
        let replaced: BTreeSet<String> =
            processes.iter().flat_map(|it| installed.replaced_under(&it.identity)).collect();
        if replaced.is_empty() {
            return Ok(());
        }

        let files = quoted(&join_names(replaced));
        let name = undo_loss_name(&ctx.input().host);
        let message = format!(
            "files were replaced under its running nodes: {files}; so it has no undo. Abort, and \
             plan again; an upgrade needs `--accept-loss {name}`"
        );
        Err(StepError::new(Code::ExecutableReplaced, message))
    })
    .await
}

/// Records the digests of the installed files that the nodes have loaded, so that an undo can
/// verify them. Keeps an earlier record unless the host is up. Call before anything is stopped.
pub(in crate::steps) async fn capture_software(
    host: &HostSteps,
    ctx: &Context,
) -> Result<(), StepError> {
    let (last, key) = last_record(ctx)?;
    if last.is_some() && !is_up(host, ctx).await? {
        return Ok(());
    }

    ctx.run_blocking(move |ctx| {
        let installed = InstalledFiles::list(ctx.installation());
        let processes = installation_processes(ctx)?;
        let loaded_files: BTreeSet<_> =
            processes.iter().flat_map(|it| installed.compare(&it.identity)).collect();

        let mut record = RunningSoftware::default();
        for (name, is_same) in loaded_files {
            if let Some((path, id)) = installed.get(&name).filter(|_| is_same) {
                record.files.insert(name, (*id, digest(ctx, path)?));
            } else {
                record.replaced.insert(name);
            }
        }

        if last.as_ref() != Some(&record) {
            ctx.capture(&key, &record)?;
        }
        Ok(())
    })
    .await
}

/// Fails if the software that ran was gone from the disk before the stop. Then no backup has it
/// either.
pub(in crate::steps) fn ensure_undo_exists(ctx: &Context) -> Result<(), StepError> {
    if last_record(ctx)?.0.is_none_or(|record| record.replaced.is_empty()) {
        return Ok(());
    }
    let message = "this host has no undo: the software that it ran is not on its disk";
    Err(StepError::new(Code::ExecutableReplaced, message))
}

/// Fails if a start would bring up other software than ran before the stop. Blocks.
pub(in crate::steps) fn ensure_unchanged(ctx: &Context) -> Result<(), StepError> {
    ensure_undo_exists(ctx)?;
    let installed = InstalledFiles::list(ctx.installation());
    let (record, _key) = last_record(ctx)?;
    for (name, (id, expected)) in record.unwrap_or_default().files {
        // Skip a missing file: it cannot start the wrong software, and the start reports it.
        if let Some((path, _)) = installed.get(&name).filter(|(_, current_id)| *current_id != id)
            && digest(ctx, path)? != expected
        {
            let message = format!(
                "`{path}` is not the file that ran, so nothing is started: put that back for an \
                 undo, or retry",
                path = path.display()
            );
            return Err(StepError::new(Code::ExecutableReplaced, message));
        }
    }
    Ok(())
}

/// Fails, and turns the interlock on, if an undo would start other software than ran before. Passes
/// if all nodes are up already. Call before an undo lets nodes start.
pub(in crate::steps) async fn ensure_safe_undo(
    host: &HostSteps,
    ctx: &Context,
) -> Result<(), StepError> {
    if ctx.run_blocking(ensure_unchanged).await.is_ok() || is_up(host, ctx).await? {
        return Ok(());
    }
    let host = host.clone();
    ctx.run_blocking(move |ctx| {
        // Keep a watchdog or a reboot from starting the changed software.
        installation_interlock(ctx).turn_on(&*host.disk)?;
        ensure_unchanged(ctx)
    })
    .await
}

/// Whether an undo was refused for replaced files, so that a retry must continue with nodes down.
pub(in crate::steps) async fn is_forward_only(ctx: &Context) -> Result<bool, StepError> {
    ctx.run_blocking(|ctx| {
        Ok(ctx.plan().kind().replaces_software()
            && installation_interlock(ctx).state() == InterlockState::On
            && ensure_unchanged(ctx).is_err())
    })
    .await
}

/// Fails if the installed version is newer than both the plan's old version and its target.
/// Somebody may have started newer files since the lock was granted, as during a halt.
pub(in crate::steps) async fn ensure_not_newer(
    host: &HostSteps,
    ctx: &Context,
) -> Result<(), StepError> {
    let target = &ctx.plan().target;
    let installed = ctx.with_deadline(host.nodes(ctx).installed_version()).await?;
    match (installed, &ctx.host_plan().from) {
        (Some(version), Some(from)) if version.numbers() > from.numbers().max(target.numbers()) => {
            let message = format!(
                "{version} has run here, and {target} is older: bring all nodes up with \
                 {version}, abort, and plan again"
            );
            Err(StepError::new(Code::Downgrade, message))
        }
        (Some(_) | None, _) => Ok(()),
    }
}
