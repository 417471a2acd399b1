//! Finds the site's own files while the nodes run, and keeps their paths for the later steps.

use std::path::PathBuf;

use crate::{
    files::{decode_path, encode_path},
    host::{NodeProcess, site_paths},
    step_context::{Context, Key, StepError},
    steps::support::{backup_volume::all_parts, common::installation_processes, host::HostSteps},
};

/// The paths as they were while the nodes ran, encoded. Older host agents captured none.
const SITE_PATHS: Key<Vec<String>> = Key::new("site-paths");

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
    Ok(())
}

pub(in crate::steps) fn captured_site_paths(ctx: &Context) -> Result<Vec<PathBuf>, StepError> {
    let encoded = ctx.captured(&SITE_PATHS)?.unwrap_or_default();
    Ok(encoded.iter().filter_map(|it| decode_path(it)).collect())
}
