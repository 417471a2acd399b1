//! Finds the site's own files while the nodes run, and keeps their paths for the later steps.

use std::{collections::BTreeSet, path::PathBuf};

use crate::{
    files::{decode_path, encode_path},
    host::{NodeProcess, site_paths},
    step_context::{Context, Key, StepError},
    steps::support::{
        backup::backup_volume::all_parts, common::installation_processes, host::HostSteps,
    },
};

/// The paths as they were while the nodes ran, encoded. Older host agents captured none.
const SITE_PATHS: Key<Vec<String>> = Key::new("site-paths");

/// The files that the nodes' command lines named while they ran, encoded.
const ARGUMENT_FILES: Key<Vec<String>> = Key::new("argument-files");

/// The files of the installation that a node's command line names, relative to it. Blocks.
pub(in crate::steps) fn argument_files(ctx: &Context) -> Result<BTreeSet<PathBuf>, StepError> {
    let captured = ctx.captured(&ARGUMENT_FILES)?.unwrap_or_default();
    let mut files = BTreeSet::from_iter(captured.iter().filter_map(|it| decode_path(it)));
    for process in installation_processes(ctx)? {
        files.extend(site_paths::argument_files(&ctx.installation().server_dir, &process));
    }
    Ok(files)
}

/// Finds the nodes' configuration files, homes, metadata and volumes, relative to the installation.
pub(in crate::steps) async fn find_site_paths(
    host: &HostSteps,
    ctx: &Context,
) -> Result<Vec<PathBuf>, StepError> {
    let parts = all_parts(host, ctx).await?;
    ctx.run_blocking(move |ctx| {
        let nodes = installation_processes(ctx)?.into_iter().map(NodeProcess::from_process);
        let mut paths = site_paths::find(ctx.installation(), &parts, nodes);
        paths.extend(captured_site_paths(ctx)?);
        paths.sort();
        paths.dedup_by(|inner, outer| inner.starts_with(outer));
        Ok(paths)
    })
    .await
}

/// Records them for the steps that run with the nodes down.
pub(in crate::steps) async fn capture_site_paths(
    host: &HostSteps,
    ctx: &Context,
) -> Result<(), StepError> {
    let paths = find_site_paths(host, ctx).await?;
    if !paths.is_empty() && ctx.captured(&SITE_PATHS)?.is_none() {
        ctx.capture(&SITE_PATHS, &paths.iter().map(|it| encode_path(it)).collect())?;
    }

    let files = ctx.run_blocking(argument_files).await?;
    if !files.is_empty() && ctx.captured(&ARGUMENT_FILES)?.is_none() {
        ctx.capture(&ARGUMENT_FILES, &files.iter().map(|it| encode_path(it)).collect())?;
    }
    Ok(())
}

pub(in crate::steps) fn captured_site_paths(ctx: &Context) -> Result<Vec<PathBuf>, StepError> {
    let encoded = ctx.captured(&SITE_PATHS)?.unwrap_or_default();
    Ok(encoded.iter().filter_map(|it| decode_path(it)).collect())
}
