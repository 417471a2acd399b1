//! Takes a host's backup. Most of it is copied while the nodes still run, the rest after their stop.

use std::{
    io::{self, Read},
    path::PathBuf,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use grayfin_types::{Code, step::Step, text::format_bytes};

use crate::{
    backup::{
        self, Backup, BackupHeader, BackupRequest, BackupStore, CompletedBackup, MANIFEST,
        PrecopyRequest, create_backup, remove_precopies, run_precopy,
    },
    files::{Disk, IoControl, PathExt, RealDisk, create_dirs_durably},
    host::state_dirs::BackupSource,
    probe::node_control::LocalNode,
    step_context::{Boxed, Context, Key, StepError},
    step_summary::StepSummary,
    steps::support::{
        backup::backup_volume::{
            COPY_PACE, ensure_volume_responsive, is_too_slow, prepare_backup_dir, select_parts,
            slow_backup_error, unresponsive_volume_error, wait_until_unresponsive,
        },
        common::{backup_error, cancellable_control, fail_point, file_error},
        host::HostSteps,
        records::{BackupProof, PROOF, backup_proof, backup_sources},
        software::compare_with_backup,
        start::node_identity::unacknowledged,
        stop::{
            interlock::{InterlockState, ensure_nothing_runs, installation_interlock},
            permit::check_host,
        },
    },
};

/// The burst that is copied without rate limiting: two seconds' work for such a disk.
const BURST_BYTES: u64 = 256 << 20;

/// The size limit of a manifest copy stored next to the ledger: half of the disk space reserved
/// there.
const KEPT_MAX: u64 = 8 << 20;

/// The journal's key for the name that was chosen.
pub(in crate::steps) const NAME: Key<String> = Key::new("name");

/// Copies what it can of the backup while the nodes still run, so that only later changes are
/// copied during the downtime. If that cannot be written, neither could a backup, and nothing is
/// stopped.
pub(in crate::steps) async fn precopy(
    host: &HostSteps,
    ctx: &Context,
) -> Result<StepSummary, StepError> {
    let nodes = host.local_nodes(ctx, |_| true).await?;
    if has_downtime_begun(ctx, &nodes) {
        // What was copied before is still there.
        return Ok(StepSummary::default());
    }

    let parts = select_parts(host, ctx).await?;
    let owned_host = host.clone();
    let summary = ctx.run_blocking(move |ctx| precopy_blocking(&owned_host, ctx, &parts)).await?;
    fail_point("step.quiesce.copied");

    // Copying may have taken an hour, so the guard's checks of this host are stale.
    check_host(host, ctx).await?;
    Ok(summary)
}

/// Whether no node runs, or one is down that the plan does not accept as down.
fn has_downtime_begun(ctx: &Context, nodes: &[LocalNode]) -> bool {
    let accepted_down = ctx.plan().down.as_deref().unwrap_or_default();
    let is_down = |node: &LocalNode| node.process.is_none();
    let is_unexpectedly_down =
        |node: &LocalNode| is_down(node) && !accepted_down.contains(&node.spec.alias);
    nodes.iter().all(is_down) || nodes.iter().any(is_unexpectedly_down)
}

/// Copies `parts` at a limited pace, and returns a summary. Fails if a backup would be too slow.
fn precopy_blocking(
    host: &HostSteps,
    ctx: &Context,
    parts: &[BackupSource],
) -> Result<StepSummary, StepError> {
    ensure_volume_responsive(ctx)?;
    prepare_backup_dir(host, ctx)?;

    let policy = &ctx.plan().policy;
    let timeout = Duration::from_millis(policy.backup_timeout_ms);
    let until = Instant::now() + timeout;
    let (control, expected_bytes) = progress_control(ctx);
    let result = run_precopy(&PrecopyRequest {
        disk: &*host.disk,
        control: &control.with_rate_limit(COPY_PACE).with_burst(BURST_BYTES),
        backup_dir: &ctx.installation().backup_dir,
        host: &ctx.input().host,
        cluster: &ctx.installation().cluster,
        token: ctx.token(),
        parts,
        floor_bytes: policy.free_floor_bytes,
        until,
        expect: &|bytes| expected_bytes.store(bytes, Ordering::Relaxed),
    });
    let totals = result.map_err(|e| file_error(ctx, Code::BackupIncomplete, &e))?;

    // `expected_bytes` counts each byte twice: once copied, and once read back.
    let total = expected_bytes.load(Ordering::Relaxed) / 2;
    if Instant::now() >= until && is_too_slow(totals.bytes, total, timeout) {
        return Err(slow_backup_error(ctx, totals.bytes, total));
    }
    Ok(StepSummary::routine(format!(
        "{} files, {} copied before",
        totals.files,
        format_bytes(totals.bytes)
    )))
}

/// Removes the precopy of a backup that will not be taken.
pub(in crate::steps) async fn remove_precopy(host: &HostSteps, ctx: &Context) {
    let host = host.clone();
    let removal = ctx.run_blocking(move |ctx| {
        ensure_volume_responsive(ctx)?;
        let owner = (&ctx.input().host, &ctx.installation().cluster);
        remove_precopies(&*host.disk, &ctx.installation().backup_dir, owner, None)
            .map_err(|e| file_error(ctx, Code::UndoFailed, &e))
    });
    if let Err(error) = removal.await {
        tracing::warn!(%error, "an early copy stays until the next upgrade has ended");
    }
}

/// Whether this sequence has a complete, current backup, so that it takes no other one.
pub(in crate::steps) fn has_backup(host: &HostSteps, ctx: &Context) -> Result<bool, StepError> {
    let Some(proof) = backup_proof(ctx)? else { return Ok(false) };
    Ok(installation_interlock(ctx).state() == InterlockState::On
        && !is_outdated(host, ctx, &proof)?)
}

/// Keeps everybody from starting a node.
pub(in crate::steps) fn engage_interlock(host: &HostSteps, ctx: &Context) -> Result<(), StepError> {
    ensure_nothing_runs(ctx)?;
    installation_interlock(ctx).turn_on(&*host.disk)?;
    fail_point("step.backup.locked");
    // A process that started before the interlock is seen now; none can start after it.
    ensure_nothing_runs(ctx)
}

/// Copies parts into a new backup and verifies it. The ledger gets the proof under `key`.
pub(in crate::steps) async fn back_up_parts(
    host: &HostSteps,
    ctx: &Context,
    parts: Vec<BackupSource>,
    key: &Key<BackupProof>,
) -> Result<StepSummary, StepError> {
    let probe_ctx = ctx.clone();
    let probe_volume = move || -> Boxed<'static, bool> {
        let ctx = probe_ctx.clone();
        Box::pin(async move { ctx.run_blocking(ensure_volume_responsive).await.is_ok() })
    };
    tokio::select! {
        biased;
        result = copy_all(host, ctx, parts, key) => result,
        () = wait_until_unresponsive(&probe_volume) => Err(unresponsive_volume_error(ctx)),
    }
}

async fn copy_all(
    host: &HostSteps,
    ctx: &Context,
    parts: Vec<BackupSource>,
    key: &Key<BackupProof>,
) -> Result<StepSummary, StepError> {
    let owned_host = host.clone();
    let name = ctx.run_blocking(move |ctx| {
        prepare_backup_dir(&owned_host, ctx)?;
        backup_name(ctx)
    });
    let name = name.await?;

    let host = host.clone();
    let copy_ctx = ctx.clone();
    let copy_task =
        run_cancellable(move |keepalive| take_backup(&host, &copy_ctx, name, &parts, keepalive));
    let backup = copy_task.await?;

    let key = key.clone();
    ctx.run_blocking(move |ctx| {
        fail_point("step.backup.taken");
        ensure_nothing_runs(ctx)?;
        let name = backup.path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let summary =
            format!("backup `{name}`: {} files, {}", backup.files, format_bytes(backup.bytes));
        let proof = BackupProof { name, digest: backup.digest, bytes: backup.bytes };
        ctx.append_journal(&key, &proof)?;
        Ok(StepSummary::routine(summary))
    })
    .await
}

/// Creates the backup, and cancels it when the owner of `keepalive` is dropped. Only reads the
/// installation, so it is safe to leave running detached.
fn take_backup(
    host: &HostSteps,
    ctx: &Context,
    name: String,
    parts: &[BackupSource],
    keepalive: Weak<()>,
) -> Result<CompletedBackup, StepError> {
    let (control, expected_bytes) = progress_control(ctx);
    let cancel_ctx = ctx.clone();
    let control = control.with_cancel(move || {
        keepalive.strong_count() == 0 || cancel_ctx.check_cancelled().is_err()
    });

    let header = BackupHeader {
        name,
        cluster: ctx.plan().cluster.clone(),
        host: ctx.input().host.clone(),
        rollout: ctx.input().rollout.clone(),
        token: ctx.token(),
        created_ms: ctx.wall_ms(),
        from: ctx.host_plan().from.clone(),
        to: ctx.plan().target.clone(),
        parts: Vec::new(),
    };
    let result = create_backup(&BackupRequest {
        disk: &*host.disk,
        control: &control,
        backup_dir: &ctx.installation().backup_dir,
        header,
        parts,
        moved: &[("executable".to_owned(), installation_interlock(ctx).held)],
        expect: &|bytes| expected_bytes.store(bytes, Ordering::Relaxed),
    });
    let backup = result.map_err(|e| backup_error(ctx, &e))?;

    if let Err(error) = store_manifest_copy(ctx, &backup) {
        tracing::warn!(%error, "the rollback will need the volume of the backups");
    }
    Ok(backup)
}

/// The name of this sequence's backup: chosen once, and unused.
fn backup_name(ctx: &Context) -> Result<String, StepError> {
    let folder = &ctx.installation().backup_dir;
    let recorded_names: Vec<String> = ctx.read_journal(ctx.step(), &NAME)?;
    // Reuse the recorded name only if it is still free. An earlier attempt may have completed that
    // backup without recording its proof, and that backup is left alone.
    if let Some(name) = recorded_names.last().filter(|name| !folder.join(name).entry_exists()) {
        return Ok(name.clone());
    }

    let base = backup::backup_name(&ctx.plan().cluster, ctx.wall_ms(), ctx.token());
    let mut name = base.clone();
    let mut number = 2_u32;
    while folder.join(&name).entry_exists() {
        name = format!("{base}-{number}");
        number = number.saturating_add(1);
    }
    ctx.append_journal(&NAME, &name)?;
    Ok(name)
}

/// Opens the backup that this sequence verified; `None` if there is none, or if its digest differs.
pub(in crate::steps) fn open_backup(
    host: &HostSteps,
    ctx: &Context,
) -> Result<Option<Backup>, StepError> {
    let Some(proof) = backup_proof(ctx)? else { return Ok(None) };
    ensure_volume_responsive(ctx)?;
    let disk: &dyn Disk = &*host.disk;
    let store = BackupStore { disk, folder: &ctx.installation().backup_dir };
    let backup = store.open(&proof.name).map_err(|e| backup_error(ctx, &e))?;
    Ok((backup.digest == proof.digest).then_some(backup))
}

/// The same for comparing only: the manifest, without the files. The backup volume may be gone by
/// now, and a host whose software is intact has to start without it.
pub(in crate::steps) fn open_manifest(
    host: &HostSteps,
    ctx: &Context,
) -> Result<Option<Backup>, StepError> {
    let Some(proof) = backup_proof(ctx)? else { return Ok(None) };
    let folder = manifests_dir(ctx);
    let store = BackupStore { disk: &*host.disk, folder: &folder };
    match store.open(&proof.name) {
        Ok(copy) if copy.digest == proof.digest => Ok(Some(copy)),
        Ok(_) | Err(_) => open_backup(host, ctx),
    }
}

/// The directory with copies of the backups' manifests, in one subdirectory per backup.
fn manifests_dir(ctx: &Context) -> PathBuf {
    ctx.work_dir().join("manifests")
}

/// Stores a copy of a backup's manifest next to the ledger. It need not be durable: the ledger has
/// its digest, and without it the backup's own is read.
fn store_manifest_copy(ctx: &Context, backup: &CompletedBackup) -> io::Result<()> {
    let source = backup.path.join(MANIFEST);
    let file = RealDisk.open_read(&source)?;
    let bytes = file.metadata()?.len();
    if bytes > KEPT_MAX {
        return Err(io::Error::other(format!("its manifest has {bytes} bytes")));
    }

    let target_dir = manifests_dir(ctx).join(backup.path.file_name().unwrap_or_default());
    create_dirs_durably(&RealDisk, &target_dir, 0o700)?;
    let target = target_dir.join(MANIFEST);
    drop(RealDisk.remove_file(&target));
    let mut copy = RealDisk.create_file(&target, 0o600)?;
    io::copy(&mut file.take(KEPT_MAX), &mut copy)?;
    Ok(())
}

/// Runs blocking work that is abandoned when the returned future is dropped. Its `Weak` then has no
/// owner, which tells it to stop. A thread that writes to a hung volume cannot be killed, not even
/// with this process.
pub(in crate::steps) async fn run_cancellable<T: Send + 'static>(
    work: impl FnOnce(Weak<()>) -> Result<T, StepError> + Send + 'static,
) -> Result<T, StepError> {
    let keepalive = Arc::new(());
    let weak_keepalive = Arc::downgrade(&keepalive);
    let span = tracing::Span::current();
    let result = tokio::task::spawn_blocking(move || span.in_scope(|| work(weak_keepalive))).await;
    drop(keepalive);
    result.unwrap_or_else(|e| {
        Err(StepError::new(Code::Internal, format!("copying the backup broke off: {e}")))
    })
}

/// A control that reports progress, and the counter for its expected total in bytes.
fn progress_control(ctx: &Context) -> (IoControl, Arc<AtomicU64>) {
    let expected_bytes = Arc::new(AtomicU64::new(0));
    let reporter = ctx.clone();
    let total = Arc::clone(&expected_bytes);
    let control = cancellable_control(ctx).with_progress(move |bytes_done| {
        // What has changed since it was copied is copied and read back.
        reporter.report_progress(
            bytes_done,
            total.load(Ordering::Relaxed).max(bytes_done),
            "bytes",
        );
    });
    (control, expected_bytes)
}

// Metadata that have changed since the backup (S6).
//
// If the undo fails, somebody may start the old version by hand before an operator retries. The
// first start of the new one then rewrites metadata that no backup has. So they get a second backup
// first. The undo still compares with the first one: later changes may be in a format that the old
// version cannot read (S12).

/// The key under which the step `upgrade` records such a backup.
const SECOND_BACKUP: Key<BackupProof> = Key::new("backed-up-again");

/// The key under which the step `guard` records the name of a backup that it reported as missing.
const REPORTED_MISSING: Key<Vec<String>> = Key::new("told-missing");

/// Fails if the backup that this sequence verified is gone. Passes if there is none yet. Its volume
/// may be lost for good: a retry after the report continues without it, and [`Self::back_up_again`]
/// backs up what is there now.
pub(in crate::steps) fn ensure_backup_exists(
    host: &HostSteps,
    ctx: &Context,
) -> Result<(), StepError> {
    let mut backups: Vec<BackupProof> = ctx.read_journal(Step::Backup, &PROOF)?;
    let Some(BackupProof { name, digest, .. }) = backups.pop() else { return Ok(()) };
    ensure_volume_responsive(ctx)?;
    let folder = &ctx.installation().backup_dir;
    let store = BackupStore { disk: &*host.disk, folder };
    let has_manifest = store.has_manifest(&name, &digest, &cancellable_control(ctx));
    if has_manifest.map_err(|e| file_error(ctx, Code::BackupIncomplete, &e))? {
        return Ok(());
    }

    if unacknowledged(ctx, &REPORTED_MISSING, vec![name.clone()])?.is_empty() {
        return Ok(());
    }
    let text = format!(
        "the backup `{name}` of this host is not in `{}` any more: mount its volume, or put it \
         back there, and retry. If it is lost for good, retry without it: then the metadata are \
         backed up as they are now, and the upgrade continues",
        folder.display()
    );
    Err(StepError::new(Code::BackupIncomplete, text))
}

/// Backs up what has changed, and returns a summary. If somebody has put the executable back, the
/// interlock is engaged again.
pub(in crate::steps) async fn back_up_again(
    host: &HostSteps,
    ctx: &Context,
) -> Result<StepSummary, StepError> {
    let owned_host = host.clone();
    let parts = ctx.run_blocking(move |ctx| {
        if ctx.is_backup_suspect() && installation_interlock(ctx).state() == InterlockState::Off {
            engage_interlock(&owned_host, ctx)?;
        }
        changed_metadata(&owned_host, ctx)
    });
    let parts = parts.await?;
    if parts.is_empty() {
        return Ok(StepSummary::default());
    }

    let summary = back_up_parts(host, ctx, parts, &SECOND_BACKUP).await?;
    Ok(StepSummary::from("the backup lacked what has changed since, or was gone").and(summary))
}

/// Returns all metadata if any of them are not as in the last backup.
pub(in crate::steps) fn changed_metadata(
    host: &HostSteps,
    ctx: &Context,
) -> Result<Vec<BackupSource>, StepError> {
    let mut backups: Vec<BackupProof> = ctx.read_journal(Step::Backup, &PROOF)?;
    backups.extend(ctx.read_journal(Step::Upgrade, &SECOND_BACKUP)?);
    let Some(last) = backups.last() else { return Ok(Vec::new()) };
    if !is_outdated(host, ctx, last)? {
        return Ok(Vec::new());
    }
    let mut parts = backup_sources(ctx)?;
    parts.retain(BackupSource::is_metadata);
    // No part is required, because somebody may have moved damaged metadata away.
    parts.iter_mut().for_each(|part| part.required = false);
    Ok(parts)
}

/// Whether a backup lacks what nodes have written since, or is gone. That can only be after a
/// failed undo: otherwise nothing has run, and the comparison is skipped.
fn is_outdated(host: &HostSteps, ctx: &Context, proof: &BackupProof) -> Result<bool, StepError> {
    if !ctx.is_backup_suspect() {
        return Ok(false);
    }
    ensure_volume_responsive(ctx)?;
    let store = BackupStore { disk: &*host.disk, folder: &ctx.installation().backup_dir };
    let backup = store.open(&proof.name).ok().filter(|it| it.digest == proof.digest);
    let Some(backup) = backup else { return Ok(true) };

    match compare_with_backup(
        host,
        ctx,
        &backup,
        &BackupSource::is_metadata,
        Code::BackupSourceChanged,
    ) {
        Ok(()) => Ok(false),
        Err(error) if error.code == Code::BackupSourceChanged => Ok(true),
        Err(error) => Err(error),
    }
}
