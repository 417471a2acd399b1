//! Step `upgrade`: replaces the software while nothing runs, and verifies the result on disk.

mod script;

use std::{collections::BTreeSet, os::unix::fs::MetadataExt, path::Path};

use grayfin_proto::net::client::error_chain;
use grayfin_types::{Code, plan::UpgradeMode, rule::test_breaks_rule, step::Step};
use serde::{Deserialize, Serialize};

use crate::{
    files::{
        CompareOptions, ManifestError, PathExt, TreeEntry, create_dir_durably, display_path,
        downtime_workers, encode_path, read_manifest, remove_tree, temp_path, write_manifest,
    },
    host::state_dirs::BackupSource,
    packages::{Error, StagedPackage},
    process::installation::InstallationProcess,
    step_context::{Context, Key, StepError},
    step_summary::StepSummary,
    steps::{
        support::{
            backup::{
                copying::{back_up_again, changed_metadata, open_manifest},
                room::ensure_room_to_upgrade,
            },
            common::{
                cancellable_control, fail_point, file_error, installation_processes, package_error,
                stage_dir,
            },
            host::{HostStep, HostSteps, Precheck},
            software::{
                compare_with_backup,
                edited_files::{changed_kept_files, describe_edits, kept_paths, record_kept_files},
                old_tree, plan_operations,
                replacement::{
                    operations::{
                        Operation, OperationError, apply, is_fully_applied, placed_files, roll_back,
                    },
                    plan::{DiffNotes, expected_entries},
                },
                site_paths::captured_site_paths,
                unpacking::unpack_again,
                upgrade_paths,
            },
            stop::{
                interlock::{InterlockState, ensure_nothing_runs, installation_interlock},
                stopping::wait_for_server_volume,
            },
        },
        upgrade::script::{
            has_script_started, is_script_done, run_script, sync_software, undo_script,
        },
    },
};

/// How many differences a message lists; the rest are counted.
const LISTED_DIFFERENCES_MAX: usize = 3;

/// The result of comparing the installed software with the package.
#[derive(Debug, Clone, PartialEq, Eq)]
enum InstallCheck {
    /// Everything matches the package.
    Matches(String),
    /// Something differs.
    Differs(String),
}

/// The step `upgrade`. Replaces the software.
pub(super) struct UpgradeStep;

impl HostStep for UpgradeStep {
    async fn precheck(host: &HostSteps, ctx: &Context) -> Result<Precheck, StepError> {
        wait_for_server_volume(ctx).await?;
        let host = host.clone();
        ctx.run_blocking(move |ctx| {
            ensure_nothing_runs(ctx)?;
            // In a retry after a failed undo, `execute` unpacks a missing package again.
            if ctx.is_backup_suspect() && host.open_staged(ctx)?.is_none() {
                return Ok(Precheck::Ready);
            }

            let staged = staged_for_upgrade(&host, ctx)?;
            let is_done = match ctx.mode() {
                UpgradeMode::Native => is_native_done(&host, ctx, &staged)?,
                UpgradeMode::Script => is_script_done(&host, ctx, &staged)?,
            };
            let is_done = is_done && changed_metadata(&host, ctx)?.is_empty();
            Ok(if is_done { Precheck::AlreadyDone } else { Precheck::Ready })
        })
        .await
    }

    async fn execute(host: &HostSteps, ctx: &Context) -> Result<StepSummary, StepError> {
        ensure_nothing_runs(ctx)?;
        let backup_summary = back_up_again(host, ctx).await?;
        if !is_interlocked(host, ctx)? {
            if installation_interlock(ctx).state() == InterlockState::Both {
                return Err(installation_interlock(ctx).duplicate_executable_error());
            }
            let message = "the interlock is not on: the backup has to be taken again";
            return Err(StepError::new(Code::UpgradeFailed, message));
        }
        ensure_staged_for_retry(host, ctx).await?;

        let owned_host = host.clone();
        ctx.run_blocking(move |ctx| {
            let has_begun = has_operations(&owned_host, ctx)? || has_script_started(ctx)?;
            if has_begun {
                return Ok(());
            }
            ensure_room_to_upgrade(&owned_host, ctx)?;
            record_kept_files(ctx)
        })
        .await?;

        let summary = match ctx.mode() {
            UpgradeMode::Native => {
                let owned_host = host.clone();
                ctx.run_blocking(move |ctx| {
                    let staged = staged_for_upgrade(&owned_host, ctx)?;
                    run_native(&owned_host, ctx, &staged)
                })
                .await?
            }
            UpgradeMode::Script => run_script(host, ctx).await?,
        };
        Ok(backup_summary.and(summary))
    }

    async fn verify(host: &HostSteps, ctx: &Context) -> Result<StepSummary, StepError> {
        let host = host.clone();
        ctx.run_blocking(move |ctx| {
            ensure_nothing_runs(ctx)?;
            let staged = staged_for_upgrade(&host, ctx)?;
            let skipped_paths = match ctx.mode() {
                UpgradeMode::Native => native_notes(&host, ctx)?.kept,
                UpgradeMode::Script => {
                    sync_software(&host, ctx, &staged, Code::UpgradeFailed)?;
                    Vec::new()
                }
            };

            match check_installed(&host, ctx, &staged, &skipped_paths)? {
                InstallCheck::Matches(summary) => {
                    Ok(StepSummary::routine(summary).and(describe_edits(&host, ctx)?))
                }
                InstallCheck::Differs(why) => {
                    let message = format!("{why}{}", script::output_excerpt(ctx));
                    Err(StepError::new(Code::UpgradeFailed, message))
                }
            }
        })
        .await
    }

    async fn undo(host: &HostSteps, ctx: &Context) -> Result<StepSummary, StepError> {
        wait_for_server_volume(ctx).await?;
        ensure_staged_for_undo(host, ctx).await?;

        let host = host.clone();
        ctx.run_blocking(move |ctx| {
            if is_old_version_running(&host, ctx)? {
                remove_empty_old_tree(&host, ctx)?;
                return Ok("the old version runs again, and equals the backup".into());
            }

            ensure_nothing_runs(ctx)?;
            let summary = match ctx.mode() {
                UpgradeMode::Native => {
                    let count = undo_native(&host, ctx)?;
                    remove_empty_old_tree(&host, ctx)?;
                    format!("{count} operations taken back")
                }
                UpgradeMode::Script => undo_script(&host, ctx)?,
            };
            verify_rollback(&host, ctx).map_err(|error| with_start_hint(ctx, error))?;
            Ok(format!("{summary}; software and metadata equal the backup").into())
        })
        .await
    }
}

/// Whether the old software cannot be started: the executable is held, or it is in neither place
/// because a replacement was interrupted between moving the old one out and the new one in.
fn is_interlocked(host: &HostSteps, ctx: &Context) -> Result<bool, StepError> {
    Ok(match installation_interlock(ctx).state() {
        InterlockState::On => true,
        InterlockState::Neither if ctx.mode() == UpgradeMode::Native => has_operations(host, ctx)?,
        // The executable that is not held was copied by an interrupted script.
        InterlockState::Neither | InterlockState::Both if ctx.mode() == UpgradeMode::Script => {
            has_script_started(ctx)?
        }
        InterlockState::Off | InterlockState::Neither | InterlockState::Both => false,
    })
}

/// The staged package, without outdated plugins and without what would land on the site's own or
/// kept files.
fn staged_for_upgrade(host: &HostSteps, ctx: &Context) -> Result<StagedPackage, StepError> {
    let mut staged = require_staged(host, ctx)?;
    staged.skip_outdated_plugins(&ctx.installation().server_dir);
    staged.skip(&captured_site_paths(ctx)?);
    staged.skip(&kept_paths(ctx)?);
    Ok(staged)
}

fn require_staged(host: &HostSteps, ctx: &Context) -> Result<StagedPackage, StepError> {
    host.open_staged(ctx)?.ok_or_else(|| {
        let dir = stage_dir(ctx);
        let message = format!("the unpacked package {} is not there any more", display_path(&dir));
        StepError::new(Code::PackageMissing, message)
    })
}

/// Compares what is installed with the package, by hash.
fn check_installed(
    host: &HostSteps,
    ctx: &Context,
    staged: &StagedPackage,
    skipped_paths: &[String],
) -> Result<InstallCheck, StepError> {
    if let Some(why) = changed_kept_files(ctx)? {
        return Ok(InstallCheck::Differs(why));
    }

    let installation = ctx.installation();
    let interlock = installation_interlock(ctx);
    let executable =
        if interlock.state() == InterlockState::On { interlock.held } else { interlock.open };
    let expected = expected_entries(&staged.entries, &installation.executable, skipped_paths);
    let (mut binary, mut others) = (Vec::new(), Vec::new());
    for (path, entry) in expected {
        if path.as_os_str() == installation.executable.as_str() {
            binary.push(TreeEntry { path: String::new(), ..entry });
        } else {
            others.push(TreeEntry { path: encode_path(&path), ..entry });
        }
    }

    let control = cancellable_control(ctx);
    let options = CompareOptions {
        workers: downtime_workers(),
        ..staged.compare_options(&*host.disk, &control)
    };
    let to_step_error = |e| file_error(ctx, Code::UpgradeFailed, &e);
    let others_result = options.run(&installation.server_dir, &others).map_err(to_step_error)?;
    let binary_result = options.run(&executable, &binary).map_err(to_step_error)?;

    let mut differences: Vec<String> = others_result
        .differences
        .iter()
        .chain(&binary_result.differences)
        .map(ToString::to_string)
        .collect();
    let mode = executable.stat().map_or(0, |m| m.mode());
    let can_owner_execute = mode & 0o100 != 0;
    if !can_owner_execute {
        differences.push(format!("{} is not executable", display_path(&executable)));
    }

    if differences.is_empty() {
        let files = others_result.files + binary_result.files;
        return Ok(InstallCheck::Matches(format!("{files} files equal the package")));
    }
    Ok(InstallCheck::Differs(describe_package_differences(differences)))
}

/// Lists the first differences from the package, and counts the rest.
fn describe_package_differences(mut differences: Vec<String>) -> String {
    let unlisted = differences.len().saturating_sub(LISTED_DIFFERENCES_MAX);
    differences.truncate(LISTED_DIFFERENCES_MAX);
    let suffix = if unlisted > 0 { format!(" and {unlisted} more") } else { String::new() };
    format!("not as in the package: {}{suffix}", differences.join("; "))
}

/// Whether somebody has started the old version, with all of its software in place. The metadata
/// are not compared, because the running nodes have changed them. Instead, the undo of `quiesce`
/// queries every node.
fn is_old_version_running(host: &HostSteps, ctx: &Context) -> Result<bool, StepError> {
    let processes = installation_processes(ctx)?;
    let interlock = installation_interlock(ctx);
    if processes.is_empty() || interlock.state() != InterlockState::Off {
        return Ok(false);
    }
    if has_operations(host, ctx)? || has_retired_files(ctx)? {
        return Ok(false);
    }

    let executable = interlock.open.realpath().unwrap_or(interlock.open);
    let is_old = |process: &InstallationProcess| {
        !process.identity.executable_deleted
            && Path::new(&process.identity.executable) == executable
    };
    if !processes.iter().all(is_old) {
        return Ok(false);
    }

    let Some(backup) = open_manifest(host, ctx)? else { return Ok(false) };
    Ok(compare_with_backup(host, ctx, &backup, &is_replaced, Code::UndoFailed).is_ok())
}

/// Adds recovery advice if somebody has put the executable back, and so may have run the old
/// version.
fn with_start_hint(ctx: &Context, mut error: StepError) -> StepError {
    if installation_interlock(ctx).state() == InterlockState::Off {
        error.message.push_str(
            ". Its executable is in its place again: if the old version has run since, start \
             every node of this host with it, then retry. If one cannot start any more, end all \
             of them and retry: then the upgrade continues",
        );
    }
    error
}

/// After an undo, verifies that the software matches the backup and that no metadata has changed
/// (S12).
fn verify_rollback(host: &HostSteps, ctx: &Context) -> Result<(), StepError> {
    let Some(backup) = open_manifest(host, ctx)? else {
        let message = "there is no good backup of this sequence to compare with";
        return Err(StepError::new(Code::UndoFailed, message));
    };
    // The site's own script, which Grayfin ran, may have changed the old version's configuration.
    let has_script_run = has_script_started(ctx)?;
    let is_compared =
        |part: &BackupSource| is_replaced(part) || (has_script_run && part.id == "config");
    compare_with_backup(host, ctx, &backup, &is_compared, Code::UndoFailed)?;
    if test_breaks_rule("metadata-unchanged") {
        return Ok(());
    }
    compare_with_backup(host, ctx, &backup, &BackupSource::is_metadata, Code::UndoImpossible)
}

/// Whether Grayfin replaces anything in this part. Configuration and scripts belong to the site,
/// which may change them, and write logs next to them, while the host is down.
fn is_replaced(part: &BackupSource) -> bool {
    matches!(part.id.as_str(), "software" | "executable")
}

/// Ensures that the package is staged when an operator retries. If it is not intact, the files
/// installed from it are rolled back, and it is unpacked again.
async fn ensure_staged_for_retry(host: &HostSteps, ctx: &Context) -> Result<(), StepError> {
    if !ctx.is_backup_suspect() {
        return Ok(());
    }
    let owned_host = host.clone();
    let is_intact = ctx.run_blocking(move |ctx| {
        let is_intact = is_stage_intact(&owned_host, ctx)?;
        if !is_intact && ctx.mode() == UpgradeMode::Native {
            undo_native(&owned_host, ctx)?;
            remove_empty_old_tree(&owned_host, ctx)?;
        }
        Ok(is_intact)
    });
    if is_intact.await? { Ok(()) } else { unpack_again(host, ctx).await }
}

/// Only the package shows which files the site's script installed. A rollback needs that, so a
/// missing package is unpacked again.
async fn ensure_staged_for_undo(host: &HostSteps, ctx: &Context) -> Result<(), StepError> {
    let owned_host = host.clone();
    let is_missing = ctx.run_blocking(move |ctx| {
        let is_needed = ctx.mode() == UpgradeMode::Script && has_script_started(ctx)?;
        Ok(is_needed
            && installation_processes(ctx)?.is_empty()
            && owned_host.open_staged(ctx)?.is_none())
    });
    if is_missing.await? { unpack_again(host, ctx).await } else { Ok(()) }
}

/// Whether all files of the package that are not installed yet are still staged and unmodified. In
/// script mode the zip must exist too.
fn is_stage_intact(host: &HostSteps, ctx: &Context) -> Result<bool, StepError> {
    let Some(mut staged) = host.open_staged(ctx)? else { return Ok(false) };
    match ctx.mode() {
        UpgradeMode::Native => {
            let placed = installed_files(host, ctx)?;
            staged.entries.retain(|entry| !placed.contains(&entry.path));
        }
        UpgradeMode::Script => {
            if !ctx.installation().package_dir.join(&ctx.plan().package.file).is_regular_file() {
                return Ok(false);
            }
        }
    }

    match StagedPackage::verify(&staged, &*host.disk, &cancellable_control(ctx)) {
        Ok(_) => Ok(true),
        Err(Error::Invalid(_)) => Ok(false),
        Err(error) => Err(package_error(ctx, &error)),
    }
}

/// The list of operations, in the old tree.
const OPERATIONS_FILE: &str = "OPERATIONS.jsonl";

/// The journal's key.
const JOURNAL: Key<OperationsRecord> = Key::new("operations");

/// The first line of the stored [`OperationList`].
#[derive(Debug, Clone, Serialize, Deserialize)]
struct OperationsHeader {
    token: u64,
    sha256: String,
    notes: DiffNotes,
}

/// The ledger's digest of the stored list, which is trusted only if it matches. An empty digest
/// revokes earlier records.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct OperationsRecord {
    digest: String,
    count: usize,
}

/// The file operations of an upgrade, persisted before the first is executed.
struct OperationList {
    notes: DiffNotes,
    operations: Vec<Operation>,
}

/// Whether the software is already replaced.
fn is_native_done(
    host: &HostSteps,
    ctx: &Context,
    staged: &StagedPackage,
) -> Result<bool, StepError> {
    let Some(list) = load_operations(host, ctx)? else { return Ok(false) };
    let paths = upgrade_paths(ctx);
    if !is_fully_applied(&paths, &list.operations)
        .map_err(|e| operation_error(ctx, &e, Code::UpgradeFailed))?
    {
        return Ok(false);
    }

    // Only the fsyncs are left to do.
    apply(&*host.disk, &paths, &list.operations, &mut |_| true)
        .map_err(|e| operation_error(ctx, &e, Code::UpgradeFailed))?;
    let installed = check_installed(host, ctx, staged, &list.notes.kept)?;
    Ok(matches!(installed, InstallCheck::Matches(_)))
}

fn run_native(
    host: &HostSteps,
    ctx: &Context,
    staged: &StagedPackage,
) -> Result<StepSummary, StepError> {
    let disk = &*host.disk;
    let list = match load_operations(host, ctx)? {
        Some(list) => list,
        None => record_operations(host, ctx, staged)?,
    };
    fail_point("step.upgrade.listed");

    let paths = upgrade_paths(ctx);
    let total = list.operations.len() as u64;
    apply(disk, &paths, &list.operations, &mut |index| {
        fail_point("step.upgrade.operation");
        ctx.report_progress(index as u64, total, "files");
        ctx.check_cancelled().is_ok()
    })
    .map_err(|e| operation_error(ctx, &e, Code::UpgradeFailed))?;
    Ok(StepSummary::routine(format!("{total} operations done")).and(list.notes.summary()))
}

fn native_notes(host: &HostSteps, ctx: &Context) -> Result<DiffNotes, StepError> {
    Ok(load_operations(host, ctx)?.map(|list| list.notes).unwrap_or_default())
}

/// Whether this sequence has recorded its list of operations.
fn has_operations(host: &HostSteps, ctx: &Context) -> Result<bool, StepError> {
    Ok(load_operations(host, ctx)?.is_some())
}

/// The files of the staged package that are already installed.
fn installed_files(host: &HostSteps, ctx: &Context) -> Result<BTreeSet<String>, StepError> {
    let Some(list) = load_operations(host, ctx)? else { return Ok(BTreeSet::new()) };
    placed_files(&upgrade_paths(ctx), &list.operations)
        .map_err(|e| operation_error(ctx, &e, Code::UpgradeFailed))
}

fn undo_native(host: &HostSteps, ctx: &Context) -> Result<usize, StepError> {
    let Some(list) = load_operations(host, ctx)? else { return Ok(0) };
    let paths = upgrade_paths(ctx);
    roll_back(&*host.disk, &paths, &list.operations)
        .map_err(|e| operation_error(ctx, &e, Code::UndoFailed))?;
    fail_point("step.upgrade.taken_back");
    Ok(list.operations.len())
}

/// Removes the old tree if the operation list is the only file left in it.
fn remove_empty_old_tree(host: &HostSteps, ctx: &Context) -> Result<(), StepError> {
    let old_dir = old_tree(ctx);
    if !old_dir.is_directory() {
        return Ok(());
    }
    if has_retired_files(ctx)? {
        let message = format!("{} still holds files of the old software", display_path(&old_dir));
        return Err(StepError::new(Code::UndoFailed, message));
    }
    remove_tree(&*host.disk, &old_dir).map_err(|e| file_error(ctx, Code::UndoFailed, &e))
}

/// Whether the old tree contains any file other than the operation list.
fn has_retired_files(ctx: &Context) -> Result<bool, StepError> {
    let old_dir = old_tree(ctx);
    if !old_dir.is_directory() {
        return Ok(false);
    }

    let entries = crate::files::walk(&old_dir, &|_| false);
    let entries = entries.map_err(|e| file_error(ctx, Code::UndoFailed, &e))?;
    // The list may be complete, or a temporary file left by a crash while it was written.
    let list_path = old_dir.join(OPERATIONS_FILE);
    let is_list = |path: &Path| path == list_path || path == temp_path(&list_path);
    Ok(entries
        .iter()
        .any(|entry| !entry.metadata.is_dir() && !is_list(&old_dir.join(&entry.relative))))
}

/// Reads the list recorded in the ledger; `None` if there is none yet, or none any more.
fn load_operations(host: &HostSteps, ctx: &Context) -> Result<Option<OperationList>, StepError> {
    let records: Vec<OperationsRecord> = ctx.read_journal(Step::Upgrade, &JOURNAL)?;
    let Some(record) = records.last().filter(|it| !it.digest.is_empty()) else { return Ok(None) };
    let path = old_tree(ctx).join(OPERATIONS_FILE);
    // The list may have been rolled back and removed without a ledger entry, if the undo then
    // failed or the host agent exited. The later comparison of the files confirms the rollback.
    if !path.entry_exists() && !has_retired_files(ctx)? {
        return Ok(None);
    }

    let unusable_error = |why: String| {
        let message = format!(
            "the list of operations {} is not usable: {why}. Without it nobody knows what is \
             replaced already: `grayfin help GF0509`, at its end, says how to put the host in \
             order by hand",
            display_path(&path)
        );
        StepError::new(Code::UpgradeFailed, message)
    };
    let (header, operations, digest) =
        read_manifest::<OperationsHeader, Operation>(&*host.disk, &path)
            .map_err(|e: ManifestError| unusable_error(error_chain(&e)))?;
    if digest != record.digest || operations.len() != record.count {
        return Err(unusable_error("it is not the one that the ledger knows".to_owned()));
    }
    Ok(Some(OperationList { notes: header.notes, operations }))
}

/// Plans the file operations, persists their list, and records it in the ledger. Moves no file yet.
fn record_operations(
    host: &HostSteps,
    ctx: &Context,
    staged: &StagedPackage,
) -> Result<OperationList, StepError> {
    let disk = &*host.disk;
    let to_step_error = |e: &crate::files::Error| file_error(ctx, Code::UpgradeFailed, e);
    if !ctx.read_journal(Step::Upgrade, &JOURNAL)?.is_empty() {
        // An earlier list was rolled back. Revoke its record, or a crash before the next one would
        // leave a list that does not match the ledger.
        ctx.append_journal(&JOURNAL, &OperationsRecord::default())?;
    }
    remove_empty_old_tree(host, ctx)?;

    let protected_paths = [captured_site_paths(ctx)?, kept_paths(ctx)?].concat();
    let diff = plan_operations(host, ctx, staged, &protected_paths)?;
    let old_dir = old_tree(ctx);
    create_dir_durably(disk, &old_dir, 0o755).map_err(|e| to_step_error(&e))?;
    let header = OperationsHeader {
        token: ctx.token().0,
        sha256: staged.sha256.clone(),
        notes: diff.notes.clone(),
    };
    let digest = write_manifest(disk, &old_dir.join(OPERATIONS_FILE), &header, &diff.operations)
        .map_err(|e| to_step_error(&e))?;

    let count = diff.operations.len();
    ctx.append_journal(&JOURNAL, &OperationsRecord { digest, count })?;
    Ok(OperationList { notes: diff.notes, operations: diff.operations })
}

fn operation_error(ctx: &Context, error: &OperationError, code: Code) -> StepError {
    match error {
        OperationError::Files(e) => file_error(ctx, code, e),
        OperationError::Stopped => ctx
            .check_cancelled()
            .err()
            .unwrap_or_else(|| StepError::new(Code::Internal, "stopped though nobody asked")),
        OperationError::Conflict(_) | OperationError::BadPath(_) => {
            StepError::new(code, error.to_string())
        }
    }
}
