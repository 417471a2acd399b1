//! Step `stage`: verifies and unpacks the package on the host, and checks that there is disk space
//! for all later steps, before anything is disturbed (S5). A restart needs only the disk space.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use grayfin_types::{Code, host::BackupClass, plan::UpgradeMode, text::format_bytes};

use crate::{
    backup::{BackupStore, Retention, required_space},
    config::Installation,
    files::{self, PathExt, display_path, remove_tree, sync_rename},
    host::state_dirs::{BackupSource, measure_sizes},
    packages::old_tree_token,
    packages::{StagedPackage, obstacles::InstalledTree},
    step_context::{Context, StepError},
    step_summary::StepSummary,
    steps::support::{
        backup::{
            backup_volume::{ensure_volume_responsive, select_parts},
            copying::has_backup,
            room::script_requirement,
        },
        common::{
            backup_error, cancellable_control, file_error, package_error, reporting_control,
            stage_dir,
        },
        host::{HostStep, HostSteps, Precheck, VerifiedStage},
        software::{
            DryRun, dry_run_native, dry_run_script,
            edited_files::{ensure_edits_named, ensure_init_script_unedited},
            loading::ensure_loadable,
            plugins::ensure_installable,
            site_paths::find_site_paths,
            unpacking::{
                ensure_package, ensure_space, inspect_package, space_requirement, unpack_package,
            },
        },
        start::config_drift::snapshot_settings,
    },
};

/// Disk space for the ledger and the small files of a sequence. A sequence writes some hundred
/// lines of a kilobyte; this is a thousand times that.
const LEDGER_BYTES: u64 = 16 << 20;

/// How long `verify` may reuse the precheck's result. Only one ledger entry is written between the
/// two.
const VERIFICATION_TTL: Duration = Duration::from_secs(5);

/// The step `stage`. Verifies and unpacks the package, and checks disk space.
pub(super) struct StageStep;

impl HostStep for StageStep {
    async fn precheck(host: &HostSteps, ctx: &Context) -> Result<Precheck, StepError> {
        if ctx.plan().kind().is_restart() {
            return Ok(Precheck::AlreadyDone);
        }

        let host = host.clone();
        let is_staged = ctx
            .run_blocking(move |ctx| {
                let Some(staged) = host.open_staged(ctx)? else { return Ok(false) };
                let Ok(comparison) = staged.verify(&*host.disk, &cancellable_control(ctx)) else {
                    return Ok(false);
                };

                // An earlier run of the host agent may have staged it and exited before the rename
                // was durable.
                let dir = stage_dir(ctx);
                sync_rename(&*host.disk, &dir, &dir)
                    .map_err(|e| file_error(ctx, Code::PackageCorrupt, &e))?;
                cache_verification(&host, ctx, comparison.files);
                Ok(true)
            })
            .await?;
        // Disk space is checked next, in `verify`.
        Ok(if is_staged { Precheck::AlreadyDone } else { Precheck::Ready })
    }

    async fn execute(host: &HostSteps, ctx: &Context) -> Result<StepSummary, StepError> {
        if ctx.plan().kind().is_restart() {
            return Ok(StepSummary::default());
        }
        let package = ensure_package(host, ctx).await?;
        let owned_host = host.clone();
        let (file, unpacked_bytes) = ctx
            .run_blocking(move |ctx| {
                let unpacked_bytes = inspect_package(&owned_host, ctx, &package)?.unpacked_bytes;
                Ok((package, unpacked_bytes))
            })
            .await?;

        check_disk_space(host, ctx, Some(unpacked_bytes)).await?;
        let host = host.clone();
        ctx.run_blocking(move |ctx| unpack_package(&host, ctx, &file, unpacked_bytes)).await?;
        Ok(format!("{} unpacked", format_bytes(unpacked_bytes)).into())
    }

    async fn verify(host: &HostSteps, ctx: &Context) -> Result<StepSummary, StepError> {
        if ctx.plan().kind().is_isolation() {
            return Ok(StepSummary::default());
        }
        if ctx.plan().kind().is_restart() {
            return check_disk_space(host, ctx, None).await;
        }

        let owned_host = host.clone();
        let site_paths = find_site_paths(host, ctx).await?;
        let (staged, files, dry_run) = ctx
            .run_blocking(move |ctx| {
                let Some(mut staged) = owned_host.open_staged(ctx)? else {
                    let message = "the package is not unpacked, or not the plan's";
                    return Err(StepError::new(Code::PackageMissing, message));
                };
                let files = match take_cached_verification(&owned_host, ctx) {
                    Some(files) => files,
                    None => {
                        let control = reporting_control(ctx, ctx.plan().package.bytes);
                        let comparison = staged.verify(&*owned_host.disk, &control);
                        comparison.map_err(|e| package_error(ctx, &e))?.files
                    }
                };

                ensure_replaceable(ctx.installation())?;
                let dry_run = dry_run(&owned_host, ctx, &mut staged, site_paths)?;
                Ok((staged, files, dry_run))
            })
            .await?;

        ensure_installable(host, ctx, &dry_run.skipped).await?;
        let unchecked = ensure_loadable(host, ctx, &staged, dry_run.changes).await?;
        let disk_space = check_disk_space(host, ctx, None).await?;
        snapshot_settings(host, ctx).await?;
        let summary = StepSummary::routine(format!("{files} files verified")).and(dry_run.summary);
        Ok(summary.and(disk_space).and(StepSummary::from_iter(unchecked)))
    }
}

fn cache_verification(host: &HostSteps, ctx: &Context, files: u64) {
    let dir = stage_dir(ctx);
    let token = ctx.token();
    let at = ctx.now();
    let mut cache = host.proven.lock();
    *cache = Some(VerifiedStage { place: dir, token, files, at });
}

/// Takes the number of files that the precheck of this same sequence has just verified. It can be
/// taken only once.
fn take_cached_verification(host: &HostSteps, ctx: &Context) -> Option<u64> {
    let mut cache = host.proven.lock();
    let cached = cache.take()?;
    let is_same_stage = cached.token == ctx.token() && cached.place == stage_dir(ctx);
    let is_fresh = ctx.now().duration_since(cached.at) <= VERIFICATION_TTL;
    (is_same_stage && is_fresh).then_some(cached.files)
}

/// Excludes from `staged` what the host keeps, and describes what the upgrade would then change.
/// Fails if it would lose an edit that the plan does not name.
fn dry_run(
    host: &HostSteps,
    ctx: &Context,
    staged: &mut StagedPackage,
    site_paths: Vec<PathBuf>,
) -> Result<DryRun, StepError> {
    let outdated_plugins = staged.skip_outdated_plugins(&ctx.installation().server_dir);
    let skipped_site_paths = staged.skip(&site_paths);
    ensure_init_script_unedited(ctx)?;
    let kept_files = ensure_edits_named(ctx, &site_paths)?;
    staged.skip(&kept_files);
    let untouched_paths = [site_paths, kept_files].concat();

    let mut dry_run = match ctx.mode() {
        UpgradeMode::Native => dry_run_native(host, ctx, staged, &untouched_paths)?,
        UpgradeMode::Script => dry_run_script(ctx, staged)?,
    };
    for plugin in &outdated_plugins {
        let plugin = plugin.display();
        dry_run.summary.push(format!("`{plugin}` stays, since the package has an older one"));
    }
    if !skipped_site_paths.is_empty() {
        let names: Vec<String> = skipped_site_paths.iter().map(|it| display_path(it)).collect();
        let names = names.join(", ");
        dry_run.summary.push(StepSummary::routine(format!(
            "skipped, since they are this host's own: {names}"
        )));
    }
    Ok(dry_run)
}

/// Fails if a volume is too small for what is still to come. `unpacked_bytes` is none once the
/// package is unpacked.
async fn check_disk_space(
    host: &HostSteps,
    ctx: &Context,
    unpacked_bytes: Option<u64>,
) -> Result<StepSummary, StepError> {
    let parts = select_parts(host, ctx).await?;
    let host = host.clone();
    ctx.run_blocking(move |ctx| {
        ensure_volume_responsive(ctx)?;
        let installation = ctx.installation();
        // A host that an earlier attempt left down may already have a backup, which is reused.
        let backup = if has_backup(&host, ctx)? { None } else { Some(backup_bytes(&parts)?) };

        let mut requirements =
            vec![space_requirement(&ctx.input().state_dir, "ledger", LEDGER_BYTES)];
        requirements.extend(
            backup.map(|bytes| space_requirement(&installation.backup_dir, "backup", bytes)),
        );
        if let Some(bytes) = unpacked_bytes {
            requirements.push(space_requirement(
                &installation.server_dir,
                "unpacked package",
                bytes,
            ));
        }
        requirements.extend(script_requirement(ctx, unpacked_bytes));

        ensure_space(&host, ctx, &requirements)?;
        Ok(backup.map_or_else(
            || "the backup is there".into(),
            |backup| {
                StepSummary::routine(format!("disk space for a backup of {}", format_bytes(backup)))
            },
        ))
    })
    .await
}

/// Removes unpacked packages, old trees and old backups once the host is up. The backup has the
/// files of this lock's old tree.
pub(super) async fn clean_up(host: &HostSteps, ctx: &Context) -> Result<StepSummary, StepError> {
    let host = host.clone();
    ctx.run_blocking(move |ctx| {
        let installation = ctx.installation();
        let disk = &*host.disk;
        let to_step_error = |e: files::Error| file_error(ctx, Code::UndoFailed, &e);
        let server_dir = &installation.server_dir;
        let cluster = installation.cluster.as_str();
        let dirs = [server_dir.parent(), Some(server_dir), Some(&ctx.input().state_dir)];
        for dir in dirs.into_iter().flatten() {
            for name in dir_entry_names(dir) {
                if crate::packages::is_staging_dir_name(server_dir, cluster, &name)
                    || old_tree_token(server_dir, &name).is_some_and(|it| it <= ctx.token().0)
                {
                    remove_tree(disk, &dir.join(&name)).map_err(to_step_error)?;
                }
            }
        }

        let has_lock = ctx.token().0 != 0;
        let removed = if has_lock { prune_backups(&host, ctx)? } else { Vec::new() };
        Ok(removed.iter().map(|name| format!("removed the old backup `{name}`")).collect())
    })
    .await
}

fn prune_backups(host: &HostSteps, ctx: &Context) -> Result<Vec<String>, StepError> {
    let installation = ctx.installation();
    let plan = ctx.plan();
    ensure_volume_responsive(ctx)?;
    if !installation.backup_dir.is_directory() {
        return Ok(Vec::new());
    }

    let retention = Retention {
        keep: plan.policy.backups_kept,
        running: &plan.target,
        failed: &plan.failed_versions,
    };
    BackupStore { disk: &*host.disk, folder: &installation.backup_dir }
        .apply_retention(
            (&ctx.input().host, &installation.cluster),
            (&ctx.input().rollout, ctx.token()),
            &retention,
            &cancellable_control(ctx),
        )
        .map_err(|e| backup_error(ctx, &e))
}

/// The disk space that a backup of these parts needs. A part that cannot be measured cannot be
/// copied either, so this fails while the nodes are still up.
fn backup_bytes(parts: &[BackupSource]) -> Result<u64, StepError> {
    let parts = measure_sizes(parts);
    let unknown = parts.iter().find_map(|part| Some((&part.path, part.bytes.why_unknown()?)));
    let Some((path, why)) = unknown else {
        return Ok(required_space(&parts, BackupClass::Optional));
    };
    let message = format!("how much disk space a backup of `{path}` needs is unknown: {why}");
    Err(StepError::new(Code::BackupIncomplete, message))
}

/// S5: fails if the executable cannot be moved away. With the nodes down it would be too late to
/// find out.
fn ensure_replaceable(installation: &Installation) -> Result<(), StepError> {
    let tree = InstalledTree { server_dir: &installation.server_dir, mounts: &[] };
    let executable = Path::new(&installation.executable);
    match tree.find_write_protection(executable) {
        Some(obstacle) => Err(StepError::new(Code::UpgradeFailed, obstacle.describe(executable))),
        None => Ok(()),
    }
}

fn dir_entry_names(dir: &Path) -> Vec<String> {
    let Ok(entries) = dir.list_dir() else { return Vec::new() };
    entries.flatten().filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreadable_backup_source_is_reported_and_not_counted_as_empty() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        std::fs::write(&file, [0_u8; 4096]).unwrap();
        let part = |path: &Path| -> BackupSource {
            let part = serde_json::json!({
                "id": "ctl43-raft", "node": "ctl43", "class": "must", "required": true,
                "what": "Raft log", "path": path, "scope": "whole",
            });
            serde_json::from_value(part).unwrap()
        };
        assert!(backup_bytes(&[part(&file)]).unwrap() > 4096);
        assert!(backup_bytes(&[part(&dir.path().join("none"))]).is_ok(), "it is not there");
        // Nobody can look there.
        let error = backup_bytes(&[part(&file), part(&file.join("raft"))]).unwrap_err();
        assert!(error.message.contains("file/raft"), "{error}");
    }
}
