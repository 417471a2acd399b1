//! The site's own files inside the installation, which no package may touch: somebody's repacked installation has that
//! machine's configuration and metadata under the same names.

use std::path::{Component, Path, PathBuf};

use crate::{
    files::{PathExt, decode_path, encode_path},
    host::{
        NodeProcess,
        state_dirs::{BackupSource, Scope},
    },
    step_context::{Context, Key, StepError},
    steps::support::{
        backup_volume::all_parts, common::installation_processes, host::HostSteps,
        replacement::plan::NEVER,
    },
};

/// The paths as they were while the nodes ran, encoded. Older host agents captured none.
const SITE_PATHS: Key<Vec<String>> = Key::new("site-paths");

/// Software, also where a node's home is the installation itself.
const SOFTWARE: [&str; 3] = ["dolphindb.dos", "plugins", "modules"];

/// Finds the nodes' configuration files, homes, metadata and volumes, relative to the installation.
pub(in crate::steps) async fn find_site_paths(
    host: &HostSteps,
    ctx: &Context,
) -> Result<Vec<PathBuf>, StepError> {
    let parts = all_parts(host, ctx).await?;
    ctx.run_blocking(move |ctx| {
        let nodes = installation_processes(ctx)?.into_iter().map(NodeProcess::from_process);
        let configs = nodes.flat_map(|it| [it.config, it.nodes_file, it.cluster_config]).flatten();
        let (server, executable) = (&ctx.installation().server_dir, &ctx.installation().executable);
        let all = parts.iter().flat_map(|part| owned_paths(part, server)).chain(configs);
        let mut paths: Vec<PathBuf> = all.filter_map(|path| relative_to(server, &path)).collect();
        paths.extend(captured_site_paths(ctx)?);
        paths.retain(|path| {
            let is_software =
                SOFTWARE.iter().chain([&executable.as_str()]).any(|it| path == Path::new(it));
            !is_software && !NEVER.iter().any(|never| path.starts_with(never))
        });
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

/// What a part of the backup shows to be the site's: the part itself, or what the software leaves out.
fn owned_paths(part: &BackupSource, server: &Path) -> Vec<PathBuf> {
    match &part.scope {
        Scope::Without(left_out) if !part.is_metadata() => {
            left_out.iter().filter_map(|it| decode_path(it)).map(|it| server.join(it)).collect()
        }
        // A stray is only a guess, and may be the vendor's.
        _ if part.is_stray() => Vec::new(),
        Scope::Whole | Scope::FilesOnly | Scope::Without(_) => vec![part.path()],
    }
}

/// `None` for the installation itself, and for what is outside it.
fn relative_to(server: &Path, path: &Path) -> Option<PathBuf> {
    let is_inside = |it: &&Path| {
        it.file_name().is_some() && it.components().all(|part| matches!(part, Component::Normal(_)))
    };
    let below = |server: &Path, path: &Path| {
        path.strip_prefix(server).ok().filter(is_inside).map(Path::to_path_buf)
    };
    below(server, path).or_else(|| below(&server.realpath().ok()?, &path.realpath().ok()?))
}
