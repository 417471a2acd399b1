//! Script mode: runs the site's own upgrade script, and works around its pitfalls.
//!
//! The vendor's script asks three questions, needs bash and a terminal type, reports success while
//! nodes run, exits 0 on several failures, deletes the package, and leaves a new executable without
//! its executable bit. Sites change it, or write their own. So it gets a copy of the package, its
//! answers and a `TERM`; it runs under a supervisor with a timeout; and whatever it prints, the
//! result is verified on disk.

use std::{
    collections::BTreeSet,
    fs::Metadata,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::Duration,
};

use grayfin_proto::net::client::error_chain;
use grayfin_types::{Code, step::Step, text::quoted};
use serde::{Deserialize, Serialize};

use crate::{
    backup::Backup,
    files::{
        Attributes, CompareOptions, Copier, Error as FilesError, FileKind, NewEntry, OwnerPolicy,
        PathExt, RealDisk, TreeEntry, create_dir_durably, decode_path, display_path, encode_path,
        join_relative, mtime_nanos, read_owned_file, remove_tree, rename_durably, sync_paths,
        sync_rename, write_durably,
    },
    packages::{self, BINARY, StagedPackage},
    process::{Error as ProcessError, launch::Program},
    step_context::{Context, Key, StepError, process_error},
    step_summary::StepSummary,
    steps::{
        support::{
            backup::copying::{open_backup, open_manifest},
            common::{cancellable_control, fail_point, file_error},
            hooks::account::{script_account, site_program},
            host::HostSteps,
            software::{
                edited_files::kept_paths, ensure_script_usable, old_tree,
                replacement::plan::expected_entries, script_dir, site_paths::captured_site_paths,
            },
            stop::interlock::{
                Interlock, InterlockState, ensure_nothing_runs, installation_interlock,
            },
        },
        upgrade::{
            InstallCheck, check_installed, remove_empty_old_tree, require_staged,
            staged_for_upgrade,
        },
    },
};

/// The journal's key.
const JOURNAL: Key<ScriptRecord> = Key::new("script");

/// Time reserved from the step's timeout for verification and cleanup after the script.
const CLEANUP_MARGIN: Duration = Duration::from_secs(20);

/// How long processes that the script leaves running may take to exit. Some scripts start the
/// nodes, which then flush their data.
const LEFTOVER_EXIT_TIMEOUT: Duration = Duration::from_secs(30);

/// How many characters of the script's output an error quotes.
const OUTPUT_CHARS_MAX: usize = 1500;

/// The same limit in bytes.
const OUTPUT_BYTES_MAX: u64 = 4 * OUTPUT_CHARS_MAX as u64;

/// The journal record of what was in the work directory before the script ran.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct ScriptRecord {
    /// The package was there already.
    package_was_there: bool,
}

/// Whether the script has already replaced the software.
pub(super) fn is_script_done(
    host: &HostSteps,
    ctx: &Context,
    staged: &StagedPackage,
) -> Result<bool, StepError> {
    ensure_script_usable(ctx)?;
    Ok(has_script_started(ctx)?
        && installation_interlock(ctx).state() == InterlockState::On
        && matches!(check_installed(host, ctx, staged, &[])?, InstallCheck::Matches(_)))
}

pub(super) async fn run_script(host: &HostSteps, ctx: &Context) -> Result<StepSummary, StepError> {
    let owned_host = host.clone();
    let program = ctx.run_blocking(move |ctx| prepare_script(&owned_host, ctx)).await?;
    let answers = format!("y\n2\n{}\n", ctx.plan().target);
    // The policy's timeout applies to the script alone; the step's is longer, for the work around
    // it.
    let policy_timeout = Duration::from_millis(ctx.plan().policy.upgrade_timeout_ms);
    let timeout = ctx
        .remaining()
        .saturating_sub(CLEANUP_MARGIN)
        .min(policy_timeout)
        .max(Duration::from_secs(1));

    let mut helper = host.helper(ctx);
    helper.patience = LEFTOVER_EXIT_TIMEOUT;
    let outcome = ctx.with_deadline(helper.run(&program, &answers, timeout)).await?;
    let outcome = outcome.map_err(|e| script_error(&e))?;
    fail_point("step.upgrade.script_ran");

    ensure_nothing_runs(ctx)?;
    let output = output_tail(&outcome.output);
    if !outcome.succeeded() {
        let message = format!("the upgrade script ended with {}: {output}", outcome.status);
        return Err(StepError::new(Code::ScriptFailed, message));
    }

    let owned_host = host.clone();
    ctx.run_blocking(move |ctx| {
        // Best effort: only used for the error message of `verify`.
        drop(write_durably(&RealDisk, &script_log_file(ctx), output.as_bytes(), 0o600));
        restore_package(&owned_host, ctx).map_err(|e| file_error(ctx, Code::UpgradeFailed, &e))?;
        adopt_executable(&owned_host, ctx, &output)?;
        restore_kept_files(&owned_host, ctx)
    })
    .await?;
    Ok(StepSummary::routine("the upgrade script ended well"))
}

/// The script overwrites the site's edits, so they are copied back from the backup.
fn restore_kept_files(host: &HostSteps, ctx: &Context) -> Result<(), StepError> {
    let kept_files = kept_paths(ctx)?;
    if !kept_files.is_empty()
        && let Some(backup) = open_backup(host, ctx)?
    {
        // The script may have removed their directories too.
        let is_kept = |path: &Path| kept_files.iter().any(|it| it.starts_with(path));
        restore_software(host, ctx, &backup, &is_kept)
            .map_err(|e| file_error(ctx, Code::UpgradeFailed, &e))?;
    }
    Ok(())
}

/// Whether the script may have been run in this sequence.
pub(super) fn has_script_started(ctx: &Context) -> Result<bool, StepError> {
    Ok(!ctx.read_journal(Step::Upgrade, &JOURNAL)?.is_empty())
}

/// Removes the leftovers of an earlier run and puts a copy of the package next to the script.
fn prepare_script(host: &HostSteps, ctx: &Context) -> Result<Program, StepError> {
    let disk = &*host.disk;
    let installation = ctx.installation();
    let dir = script_dir(ctx);
    let to_step_error = |e: FilesError| file_error(ctx, Code::UpgradeFailed, &e);

    // With leftovers, the script's unzip would show a prompt that nobody sees.
    remove_tree(disk, &script_unpack_dir(ctx)).map_err(to_step_error)?;
    // An interrupted earlier run may already have copied its executable, or more.
    restore_executable(host, ctx).map_err(to_step_error)?;
    let script = installation.upgrade_script.to_string_lossy().into_owned();
    let owner = script_account(ctx, &["bash".to_owned(), script])?;

    let attributes =
        Attributes { mode: 0o644, uid: owner.uid, gid: owner.gid, ..Attributes::default() };
    place_package(host, ctx, &dir, &attributes)?;

    let script_name = installation.upgrade_script.file_name().unwrap_or_default();
    let command = ["bash".to_owned(), script_name.to_string_lossy().into_owned()];
    let program = site_program(installation, owner, &command, &dir).with_env("LC_ALL", "C");
    Ok(Program { umask: Some(0o022), ..program })
}

/// Puts a copy of the package into the script's directory `dir`. The first run records in the
/// ledger whether a file of that name was there.
fn place_package(
    host: &HostSteps,
    ctx: &Context,
    dir: &Path,
    attributes: &Attributes,
) -> Result<(), StepError> {
    let disk = &*host.disk;
    let installation = ctx.installation();
    let to_step_error = |e: FilesError| file_error(ctx, Code::UpgradeFailed, &e);

    restore_package(host, ctx).map_err(to_step_error)?;
    let package = packages::find(&installation.package_dir, &ctx.plan().target)
        .map_err(|e| StepError::new(e.code(), error_chain(&e)))?;
    let target = dir.join(&ctx.plan().package.file);
    let mut source = package.path.clone();
    let target_exists = target.entry_exists();
    if !has_script_started(ctx)? {
        ctx.append_journal(&JOURNAL, &ScriptRecord { package_was_there: target_exists })?;
    }

    if target_exists && is_same_file(&package.path, &target) {
        // Some sites store their packages next to the script, which deletes the package that it
        // unpacks.
        source = saved_package_path(ctx);
        rename_durably(disk, &target, &source).map_err(to_step_error)?;
    } else if target_exists {
        // A directory of that name is not ours to remove.
        disk.remove_file(&target)
            .map_err(FilesError::with_context("remove", &target))
            .map_err(to_step_error)?;
    }
    write_script_package(host, ctx, &source, &target, attributes)
}

/// Writes the zip that the script unpacks. It is a plain copy where possible, since a site's script
/// may compare its checksum. Otherwise it is repacked: the script knows only the vendor's layout,
/// and installs everything in it.
fn write_script_package(
    host: &HostSteps,
    ctx: &Context,
    source: &Path,
    target: &Path,
    attributes: &Attributes,
) -> Result<(), StepError> {
    let disk = &*host.disk;
    let control = cancellable_control(ctx);
    let to_step_error = |e: FilesError| file_error(ctx, Code::UpgradeFailed, &e);
    let mut staged = require_staged(host, ctx)?;
    let mut skipped = staged.skip_outdated_plugins(&ctx.installation().server_dir);
    skipped.extend(staged.skip(&captured_site_paths(ctx)?));

    // A package that can no longer be opened is copied, so that the checksum reports what is wrong.
    let needs_repack =
        !skipped.is_empty() || matches!(packages::has_vendor_layout(disk, source), Ok(false));
    if needs_repack {
        return staged.repack(disk, &control, target, attributes).map_err(to_step_error);
    }

    let digest =
        Copier::new(disk, &control).copy_file(source, target, attributes).map_err(to_step_error)?;
    if !digest.eq_ignore_ascii_case(&ctx.plan().package.sha256) {
        let message = format!("{} is not the plan's package any more", display_path(source));
        return Err(StepError::new(Code::PackageDiffers, message));
    }
    Ok(())
}

/// The script has put the new executable in the old one's place. Moves the new one into the
/// interlock, and the old one into the old tree.
fn adopt_executable(host: &HostSteps, ctx: &Context, output: &str) -> Result<(), StepError> {
    let interlock = installation_interlock(ctx);
    if interlock.state() != InterlockState::Both {
        let message = format!(
            "the upgrade script ended, but there is no new {}; it said: {output}",
            display_path(&interlock.open)
        );
        return Err(StepError::new(Code::ScriptFailed, message));
    }
    swap_executables(host, &interlock, &old_tree(ctx))
        .map_err(|e| file_error(ctx, Code::UpgradeFailed, &e))
}

/// Moves the old executable from `interlock.held` to `old_dir`, and puts the new one in its place.
/// The new one leaves `interlock.open`, where it could be started, before it is made executable.
fn swap_executables(
    host: &HostSteps,
    interlock: &Interlock,
    old_dir: &Path,
) -> Result<(), FilesError> {
    let disk = &*host.disk;
    let lstat = |path: &Path| path.lstat().map_err(FilesError::with_context("inspect", path));
    let attributes = Attributes::read(&interlock.held, &lstat(&interlock.held)?)
        .map_err(FilesError::with_context("read the attributes of", &interlock.held))?;

    let incoming = incoming_path(interlock);
    rename_durably(disk, &interlock.open, &incoming)?;
    // `cp` gives a new file the zip's mode, which has no executable bit.
    let mtime_ns = mtime_nanos(&lstat(&incoming)?);
    let attributes = Attributes { mode: attributes.mode | 0o111, mtime_ns, ..attributes };
    disk.set_attributes(&incoming, &attributes, OwnerPolicy::WhereAllowed)
        .map_err(FilesError::with_context("set owner and mode of", &incoming))?;

    create_dir_durably(disk, old_dir, 0o755)?;
    rename_durably(disk, &interlock.held, &old_dir.join(BINARY))?;
    rename_durably(disk, &incoming, &interlock.held)
}

/// Fsyncs what the script wrote and removed, including the changes of an interrupted earlier run.
/// Nothing else does.
pub(super) fn sync_software(
    host: &HostSteps,
    ctx: &Context,
    staged: &StagedPackage,
    code: Code,
) -> Result<(), StepError> {
    let mut names: BTreeSet<PathBuf> =
        expected_entries(&staged.entries, BINARY, &[]).into_iter().map(|(path, _)| path).collect();
    if let Some(backup) = open_manifest(host, ctx)? {
        let old_files =
            software_entries(&backup).filter(|e| matches!(e.kind, FileKind::File { .. }));
        names.extend(old_files.filter_map(|entry| entry.relative_path()));
    }

    let server_dir = &ctx.installation().server_dir;
    let mut files: Vec<PathBuf> = names.iter().map(|name| server_dir.join(name)).collect();
    files.extend([installation_interlock(ctx).held, old_tree(ctx).join(BINARY)]);
    let mut dirs: BTreeSet<PathBuf> =
        files.iter().flat_map(|path| path.ancestors().skip(1)).map(Path::to_path_buf).collect();
    // The copy of the package was removed from here.
    dirs.insert(script_dir(ctx));

    // The old tree may have been removed too, which its parent directory records.
    let old_dir = old_tree(ctx);
    let is_ours = |dir: &Path| {
        dir.starts_with(server_dir) || *dir == old_dir || Some(dir) == old_dir.parent()
    };
    dirs.retain(|dir| dir.is_directory() && is_ours(dir));
    files.retain(|path| path.lstat().is_ok_and(|metadata| metadata.is_file()));
    sync_paths(&*host.disk, &files, &dirs).map_err(|e| file_error(ctx, code, &e))
}

/// Restores the software from the backup.
pub(super) fn undo_script(host: &HostSteps, ctx: &Context) -> Result<String, StepError> {
    let records: Vec<ScriptRecord> = ctx.read_journal(Step::Upgrade, &JOURNAL)?;
    let Some(record) = records.first() else {
        return Ok("the script was never run".to_owned());
    };
    let Some(backup) = open_backup(host, ctx)? else {
        let message = "there is no good backup of this sequence to restore the software from";
        return Err(StepError::new(Code::UndoFailed, message));
    };

    let staged = staged_for_upgrade(host, ctx)?;
    let restore = || -> Result<_, FilesError> {
        restore_executable(host, ctx)?;
        restore_package(host, ctx)?;
        let restored = restore_software(host, ctx, &backup, &|_| true)?;
        let removed = remove_new_files(host, ctx, &backup, &staged)?;
        remove_tree(&*host.disk, &script_unpack_dir(ctx))?;
        if !record.package_was_there {
            let copy = script_dir(ctx).join(&ctx.plan().package.file);
            remove_tree(&*host.disk, &copy)?;
        }
        Ok((restored, removed))
    };
    let (restored, removed) = restore().map_err(|e| file_error(ctx, Code::UndoFailed, &e))?;

    remove_empty_old_tree(host, ctx)?;
    sync_software(host, ctx, &staged, Code::UndoFailed)?;
    Ok(format!("{restored} files restored from the backup, {removed} removed"))
}

/// Where the original package is stored while the script has a copy in its place.
fn saved_package_path(ctx: &Context) -> PathBuf {
    script_dir(ctx).join(format!(".grayfin-kept-{}", ctx.plan().package.file))
}

/// Moves the original package back, whatever became of the copy.
fn restore_package(host: &HostSteps, ctx: &Context) -> Result<(), FilesError> {
    let saved = saved_package_path(ctx);
    let original = script_dir(ctx).join(&ctx.plan().package.file);
    if saved.lstat().is_err() {
        return Ok(());
    }
    host.disk
        .rename_over(&saved, &original)
        .map_err(FilesError::with_context("put back", &original))?;
    sync_rename(&*host.disk, &saved, &original)
}

/// Moves the old executable back into the interlock, whatever became of the new one.
fn restore_executable(host: &HostSteps, ctx: &Context) -> Result<(), FilesError> {
    let disk = &*host.disk;
    let interlock = installation_interlock(ctx);
    let saved = old_tree(ctx).join(BINARY);
    let is_saved = saved.entry_exists();
    if is_saved || interlock.state() == InterlockState::Both {
        remove_tree(disk, &interlock.open)?;
    }
    if is_saved {
        remove_tree(disk, &interlock.held)?;
        rename_durably(disk, &saved, &interlock.held)?;
    }
    remove_tree(disk, &incoming_path(&interlock))
}

/// Restores the selected software files that differ from the backup.
fn restore_software(
    host: &HostSteps,
    ctx: &Context,
    backup: &Backup,
    is_selected: &dyn Fn(&Path) -> bool,
) -> Result<usize, FilesError> {
    let control = cancellable_control(ctx);
    let copier = Copier { owners: OwnerPolicy::Exact, ..Copier::new(&*host.disk, &control) };
    let mut restored = 0;
    for (index, copy) in backup.present_parts().filter(|(_, p)| p.part.id == "software") {
        let root = copy.part.path();
        let source = backup.copy_path(copy);
        let mut entries = backup.entries(index);
        entries.retain(|entry| entry.relative_path().is_none_or(|path| is_selected(&path)));
        let comparison = CompareOptions::new(&*host.disk, &control).run(&root, &entries)?;
        let differing: BTreeSet<PathBuf> =
            comparison.differences.into_iter().map(|d| d.path).collect();

        restored += restore_differing(host, &copier, &source, &root, &entries, &differing)?;
        sync_restored_dirs(host, &root, &entries)?;
    }
    Ok(restored)
}

/// Copies from `source` to `root` the entries that differ, and all below a directory that had to
/// be created again. Returns their number.
fn restore_differing(
    host: &HostSteps,
    copier: &Copier<'_>,
    source: &Path,
    root: &Path,
    entries: &[TreeEntry],
    differing: &BTreeSet<PathBuf>,
) -> Result<usize, FilesError> {
    let mut restored = 0;
    let mut recreated_dirs: Vec<PathBuf> = Vec::new();
    for entry in entries {
        let Some(relative) = entry.relative_path() else { continue };
        let target = root.join(&relative);
        // If a link had replaced a directory, the comparison followed the link.
        let is_in_recreated_dir = recreated_dirs.iter().any(|dir| target.starts_with(dir));
        let is_root = relative.as_os_str().is_empty();
        let needs_restore = !is_root && (is_in_recreated_dir || differing.contains(&target));
        if !needs_restore {
            continue;
        }

        let is_dir = target.lstat().is_ok_and(|metadata| metadata.is_dir());
        if entry.kind == FileKind::Folder && !is_dir {
            recreated_dirs.push(target.clone());
        }
        restore_entry(host, copier, &source.join(&relative), &target, entry)?;
        restored += 1;
    }
    Ok(restored)
}

/// Fsyncs the directories among `entries`, the last one first.
fn sync_restored_dirs(
    host: &HostSteps,
    root: &Path,
    entries: &[TreeEntry],
) -> Result<(), FilesError> {
    for entry in entries.iter().rev().filter(|e| e.kind == FileKind::Folder) {
        let Some(relative) = entry.relative_path() else { continue };
        let path = join_relative(root, &relative);
        host.disk.sync_dir(&path).map_err(FilesError::with_context("make durable", &path))?;
    }
    Ok(())
}

fn restore_entry(
    host: &HostSteps,
    copier: &Copier<'_>,
    source: &Path,
    target: &Path,
    entry: &TreeEntry,
) -> Result<(), FilesError> {
    let io_error = FilesError::with_context;
    match &entry.kind {
        FileKind::Folder => {
            // A link must not stand in for a directory, whatever it points to.
            if target.lstat().is_ok_and(|metadata| metadata.is_dir()) {
                return host
                    .disk
                    .set_attributes(target, &entry.attributes, OwnerPolicy::Exact)
                    .map_err(io_error("set owner and mode of", target));
            }
            remove_tree(&*host.disk, target)?;
            host.disk
                .create_with_attributes(
                    NewEntry::Folder,
                    target,
                    &entry.attributes,
                    OwnerPolicy::Exact,
                )
                .map_err(io_error("create", target))
        }
        FileKind::File { .. } => {
            let name = target.file_name().unwrap_or_default().to_string_lossy();
            let temp_file = target.with_file_name(format!(".grayfin-restore-{name}"));
            remove_tree(&*host.disk, &temp_file)?;
            copier.copy_file(source, &temp_file, &entry.attributes)?;
            host.disk.rename_over(&temp_file, target).map_err(io_error("put back", target))
        }
        FileKind::Link { target: link_target } => {
            remove_tree(&*host.disk, target)?;
            let link_target = decode_path(link_target).unwrap_or_default();
            host.disk
                .create_with_attributes(
                    NewEntry::Link(&link_target),
                    target,
                    &entry.attributes,
                    OwnerPolicy::Exact,
                )
                .map_err(io_error("put back the link", target))
        }
        FileKind::Special => Ok(()),
    }
}

/// Removes files and directories that are in the package but not in the backup.
fn remove_new_files(
    host: &HostSteps,
    ctx: &Context,
    backup: &Backup,
    staged: &StagedPackage,
) -> Result<usize, FilesError> {
    let old_paths: BTreeSet<String> = software_entries(backup).map(|entry| entry.path).collect();
    let server_dir = &ctx.installation().server_dir;

    let mut removed = 0;
    let mut dirs = BTreeSet::new();
    for (path, _) in expected_entries(&staged.entries, BINARY, &[]) {
        let installed = server_dir.join(&path);
        let is_new = !old_paths.contains(&encode_path(&path)) && path != Path::new(BINARY);
        let is_file_or_link = |metadata: Metadata| metadata.is_file() || metadata.is_symlink();
        if is_new && installed.lstat().is_ok_and(is_file_or_link) {
            host.disk
                .remove_file(&installed)
                .map_err(FilesError::with_context("remove", &installed))?;
            removed += 1;
        }
        dirs.extend(path.ancestors().skip(1).map(Path::to_path_buf));
    }

    let dir_entries = staged.entries.iter().filter(|e| e.kind == FileKind::Folder);
    dirs.extend(dir_entries.filter_map(|e| {
        e.relative_path()?.strip_prefix(packages::TOP).ok().map(Path::to_path_buf)
    }));
    for dir in dirs.iter().rev().filter(|dir| !dir.as_os_str().is_empty()) {
        let is_work_dir = dir.starts_with("clusterDemo");
        if !is_work_dir && !old_paths.contains(&encode_path(dir)) {
            // A non-empty directory stays, and the comparison with the backup reports it.
            drop(host.disk.remove_dir(&server_dir.join(dir)));
        }
    }
    Ok(removed)
}

/// Where the script unpacks.
fn script_unpack_dir(ctx: &Context) -> PathBuf {
    script_dir(ctx).join(format!("v{}", ctx.plan().target))
}

/// Whether two paths name the same inode. If `other` is a symlink to the file, they do not.
fn is_same_file(file: &Path, other: &Path) -> bool {
    let inode = |metadata: Metadata| (metadata.dev(), metadata.ino());
    let (file, other) = (file.stat().map(inode), other.lstat().map(inode));
    matches!((file, other), (Ok(file), Ok(other)) if file == other)
}

/// The temporary path of the new executable while it moves into the interlock.
fn incoming_path(interlock: &Interlock) -> PathBuf {
    interlock.held.with_file_name(format!("{BINARY}.new"))
}

/// The entries of a backup's software part.
fn software_entries(backup: &Backup) -> impl Iterator<Item = TreeEntry> {
    let parts = backup.present_parts().filter(|(_, copy)| copy.part.id == "software");
    parts.flat_map(|(index, _)| backup.entries(index))
}

/// Names the timeout setting if the script timed out: a site's own script may check and copy far
/// more than the vendor's.
fn script_error(error: &ProcessError) -> StepError {
    let mut step_error = process_error(error, "drive the upgrade script");
    if matches!(error, ProcessError::Timeout { .. }) {
        step_error.message.push_str(
            ". If it only needs longer: end the rollout, set a larger `upgrade_timeout_ms` in \
             `coordinator.toml`, restart the coordinators, and start it again",
        );
    }
    step_error
}

fn script_log_file(ctx: &Context) -> PathBuf {
    ctx.work_dir().join("upgrade-script.log")
}

/// The script's last output under this lock, as a message suffix. Empty if there is none.
pub(super) fn output_excerpt(ctx: &Context) -> String {
    let output = read_owned_file(&script_log_file(ctx), OUTPUT_BYTES_MAX).ok().flatten();
    let output = output.map(|output| String::from_utf8_lossy(&output).into_owned());
    output.map(|output| format!("; the upgrade script said: {output}")).unwrap_or_default()
}

/// The end of the script's output, on one line.
fn output_tail(output: &str) -> String {
    let count = output.chars().count();
    let tail: String = output.chars().skip(count.saturating_sub(OUTPUT_CHARS_MAX)).collect();
    if tail.is_empty() { "it said nothing".to_owned() } else { quoted(&tail.replace('\n', " | ")) }
}
