//! Staging and replacing the server's software. This file has the directories of the old software,
//! and the dry runs.

pub(in crate::steps) mod edited_files;
pub(in crate::steps) mod loading;
pub(in crate::steps) mod plugins;
pub(in crate::steps) mod replacement;
pub(in crate::steps) mod running_software;
pub(in crate::steps) mod site_paths;
pub(in crate::steps) mod unpacking;

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use grayfin_types::Code;

use crate::{
    backup::Backup,
    files::{self, PathExt, decode_path, display_path, volumes::nested_mounts},
    host::state_dirs::BackupSource,
    packages::OLD_PREFIX,
    packages::{
        self, BINARY, Error, StagedPackage, adjacent_dir, obstacles::Obstacle, preview::FileChanges,
    },
    step_context::{Context, StepError},
    step_summary::StepSummary,
    steps::support::{
        common::{backup_error, cancellable_control, file_error, package_error, stage_dir},
        host::HostSteps,
        software::{
            replacement::{
                operations::UpgradePaths,
                plan::{DiffError, DiffInput, UpgradeDiff, expected_entries},
            },
            site_paths::argument_files,
        },
        stop::interlock::{InterlockState, installation_interlock},
    },
};

/// Fails with `code` if parts on the host differ from the backup.
pub(in crate::steps) fn compare_with_backup(
    host: &HostSteps,
    ctx: &Context,
    backup: &Backup,
    is_selected: &dyn Fn(&BackupSource) -> bool,
    code: Code,
) -> Result<(), StepError> {
    let interlock = installation_interlock(ctx);
    let moved_parts = if interlock.state() == InterlockState::On {
        vec![("executable".to_owned(), interlock.held)]
    } else {
        Vec::new()
    };
    let differences = backup
        .compare_sources(&*host.disk, &cancellable_control(ctx), is_selected, &moved_parts)
        .map_err(|e| backup_error(ctx, &e))?;

    let Some(first) = differences.first() else { return Ok(()) };
    let text = format!(
        "{} things differ from the backup `{}`, the first is {first}",
        differences.len(),
        backup.header.name
    );
    Err(StepError::new(code, text))
}

/// What an upgrade would do.
#[derive(Debug)]
pub(in crate::steps) struct DryRun {
    pub(in crate::steps) summary: StepSummary,
    pub(in crate::steps) changes: FileChanges,
    /// The optional files that it could not install.
    pub(in crate::steps) skipped: Vec<(PathBuf, Obstacle)>,
}

/// The files and links of a package, except for those that the installation keeps.
fn installed_files(staged: &StagedPackage, kept: &[String]) -> BTreeSet<PathBuf> {
    expected_entries(&staged.entries, BINARY, kept).into_iter().map(|(path, _)| path).collect()
}

/// Plans the operations without changing anything, so that obstacles are found before anything is
/// stopped.
pub(in crate::steps) fn dry_run_native(
    host: &HostSteps,
    ctx: &Context,
    staged: &StagedPackage,
    site_paths: &[PathBuf],
) -> Result<DryRun, StepError> {
    // Each attempt reads all files again, whatever went wrong in the previous one.
    host.hashed.clear();
    host.old_names.clear();
    let diff = plan_operations(host, ctx, staged, site_paths)?;

    let is_added = |file: &Path| staged.plugin_dirs.iter().any(|dir| file.starts_with(dir));
    if let Some((file, obstacle)) = diff.skipped.iter().find(|(file, _)| is_added(file)) {
        return Err(StepError::new(Code::PluginMismatch, obstacle.describe(file)));
    }

    let operations = StepSummary::routine(format!("{} operations", diff.operations.len()));
    let mut summary = operations.and(diff.notes.summary());
    if !staged.plugin_dirs.is_empty() {
        summary.push(format!("from plugin archives: {}", staged.plugin_dirs.join(", ")));
    }
    let changes = FileChanges {
        installed: installed_files(staged, &diff.notes.kept),
        retired: diff.notes.retired.iter().filter_map(|it| decode_path(it)).collect(),
    };
    Ok(DryRun { summary, changes, skipped: diff.skipped })
}

pub(in crate::steps) fn old_tree(ctx: &Context) -> PathBuf {
    let token = ctx.token().to_string();
    adjacent_dir(&ctx.installation().server_dir, OLD_PREFIX, &token)
}

pub(in crate::steps) fn upgrade_paths(ctx: &Context) -> UpgradePaths {
    let installation = ctx.installation();
    UpgradePaths {
        server: installation.server_dir.clone(),
        stage: stage_dir(ctx),
        old: old_tree(ctx),
        executable: installation.executable.clone(),
        held: installation_interlock(ctx).held,
    }
}

pub(in crate::steps) fn plan_operations(
    host: &HostSteps,
    ctx: &Context,
    staged: &StagedPackage,
    site_paths: &[PathBuf],
) -> Result<UpgradeDiff, StepError> {
    let installation = ctx.installation();
    let paths = upgrade_paths(ctx);
    let interlock = installation_interlock(ctx);
    let executable =
        if interlock.state() == InterlockState::On { &interlock.held } else { &interlock.open };
    let mut old_names = old_package_names(host, ctx)?;
    // Only files of the old package are retired, and none that a node is started with.
    if let Some(names) = &mut old_names {
        let argument_files = argument_files(ctx)?;
        names.retain(|name| !argument_files.contains(name));
    }

    let input = DiffInput {
        disk: &*host.disk,
        control: &cancellable_control(ctx),
        hashed: &host.hashed,
        paths: &paths,
        executable,
        entries: &staged.entries,
        quick: &staged.quick,
        old_names: old_names.as_ref(),
        work_dir: &installation.work_dir,
        site_paths,
        mounts: &nested_mounts(&installation.server_dir),
    };
    input.diff().map_err(|e| match &e {
        DiffError::Files(e) => file_error(ctx, Code::UpgradeFailed, e),
        DiffError::InTheWay { .. } => StepError::new(Code::UpgradeFailed, e.to_string()),
    })
}

/// The file names in the package of the installed version, if it is in the package directory.
fn old_package_names(
    host: &HostSteps,
    ctx: &Context,
) -> Result<Option<BTreeSet<PathBuf>>, StepError> {
    let Some(from) = &ctx.host_plan().from else { return Ok(None) };
    let Ok(file) = packages::find(&ctx.installation().package_dir, from) else {
        return Ok(None);
    };
    let metadata = file.path.stat().map_err(files::Error::with_context("inspect", &file.path));
    let metadata = metadata.map_err(|e| package_error(ctx, &e.into()))?;
    let list = || packages::list_names(&*host.disk, &file.path);
    // A damaged old package only means that less is known.
    match host.old_names.get_or_read(&file.path, &metadata, list) {
        Ok(names) => Ok(Some(names)),
        Err(Error::Files(e)) => Err(package_error(ctx, &Error::Files(e))),
        Err(Error::Missing { .. } | Error::Invalid(_) | Error::Differs { .. }) => Ok(None),
    }
}

/// The dry run in script mode.
pub(in crate::steps) fn dry_run_script(
    ctx: &Context,
    staged: &StagedPackage,
) -> Result<DryRun, StepError> {
    ensure_script_usable(ctx)?;
    Ok(DryRun {
        summary: "the site's script will replace the software".into(),
        // The script removes nothing.
        changes: FileChanges { installed: installed_files(staged, &[]), ..FileChanges::default() },
        skipped: Vec::new(),
    })
}

/// Finds anything that would prevent running the script, before any node is stopped.
pub(in crate::steps) fn ensure_script_usable(ctx: &Context) -> Result<(), StepError> {
    let installation = ctx.installation();
    let refuse = |text: String| Err(StepError::new(Code::ScriptFailed, text));

    if installation.executable != BINARY {
        return refuse(format!(
            "the executable is called `{}`, but the upgrade script replaces `{BINARY}`: use \
             native mode",
            installation.executable
        ));
    }
    if script_dir(ctx).parent() != Some(&installation.server_dir) {
        return refuse(format!(
            "{} is not in a directory directly below {}: it would replace something else",
            display_path(&installation.upgrade_script),
            display_path(&installation.server_dir)
        ));
    }
    if !installation.upgrade_script.is_regular_file() {
        return refuse(format!("{} is not there", display_path(&installation.upgrade_script)));
    }
    Ok(())
}

pub(in crate::steps) fn script_dir(ctx: &Context) -> PathBuf {
    let script = &ctx.installation().upgrade_script;
    script.parent().unwrap_or(script).to_path_buf()
}
