//! Disk space for the rest of a host's sequence. A volume may fill up while the nodes are down.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use grayfin_types::{Code, plan::UpgradeMode};

use crate::{
    files::{SpaceRequirement, find_shortages},
    step_context::{Context, StepError},
    steps::support::{
        host::HostSteps,
        records::backup_sources,
        unpacking::{ensure_space_above, space_requirement},
    },
};

/// A volume with less than this counts as full: a node cannot even log its start there.
const START_BYTES: u64 = 512 << 10;

/// A volume that hangs must not delay the report of a failed start.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

/// The script needs room for a copy of the package, the unpacked tree and a copy of that tree. A
/// tree of unknown size is estimated at three times the package.
pub(in crate::steps) fn script_requirement(
    ctx: &Context,
    unpacked_bytes: Option<u64>,
) -> Option<SpaceRequirement> {
    let package_bytes = ctx.plan().package.bytes;
    let tree_bytes = unpacked_bytes.unwrap_or_else(|| package_bytes.saturating_mul(3));
    let bytes = package_bytes.saturating_add(tree_bytes.saturating_mul(2));
    (ctx.mode() == UpgradeMode::Script)
        .then(|| space_requirement(&ctx.installation().server_dir, "upgrade script", bytes))
}

/// Fails unless the software can be replaced and the nodes can start. This is the last moment at
/// which a failure is simply undone. Blocks.
pub(in crate::steps) fn ensure_room_to_upgrade(
    host: &HostSteps,
    ctx: &Context,
) -> Result<(), StepError> {
    // Where no undo brings the host up, the floor is no reason to keep it down.
    let has_undo = !ctx.plan().lacks_undo(&ctx.input().host) && !ctx.is_backup_suspect();
    let floor = if has_undo { ctx.plan().policy.free_floor_bytes } else { 0 };
    let server_dir = &ctx.installation().server_dir;
    let software = script_requirement(ctx, None).unwrap_or_else(|| start_requirement(server_dir));
    ensure_space_above(host, ctx, &[software], floor)?;

    // Preflight asks for no floor on the nodes' own volumes.
    node_dirs(ctx)
        .iter()
        .try_for_each(|dir| ensure_space_above(host, ctx, &[start_requirement(dir)], 0))
}

/// If a node has failed to start and one of its volumes is full, blames that and not the version.
pub(in crate::steps) async fn blame_full_volume(
    host: &HostSteps,
    ctx: &Context,
    error: StepError,
) -> StepError {
    if !matches!(error.code, Code::StartFailed | Code::JoinFailed) {
        return error;
    }

    let nodes = host.nodes(ctx).local_nodes(ctx).await.unwrap_or_default();
    let paths =
        Vec::from_iter(node_dirs(ctx).into_iter().chain(nodes.into_iter().filter_map(|it| it.log)));
    let disk = Arc::clone(&host.disk);
    // The step's own time may be up by now.
    let search = tokio::task::spawn_blocking(move || {
        let shortages = |path: &PathBuf| find_shortages(&*disk, &[start_requirement(path)], 0);
        paths.iter().find_map(|path| shortages(path).ok()?.pop())
    });
    let Ok(Ok(Some(shortage))) = tokio::time::timeout(SEARCH_TIMEOUT, search).await else {
        return error;
    };

    let dir = shortage.path.display();
    let cause = format!("the volume of `{dir}` is full: free some room there, and retry");
    StepError::new(Code::StartObstructed, [cause, error.message].join("; "))
}

fn start_requirement(path: &Path) -> SpaceRequirement {
    space_requirement(path, "start", START_BYTES)
}

/// Where the nodes write as they start.
fn node_dirs(ctx: &Context) -> Vec<PathBuf> {
    let parts = backup_sources(ctx).unwrap_or_default();
    let metadata = parts.iter().filter(|part| !part.node.is_empty()).map(|part| part.path());
    [ctx.installation().work_dir.clone()].into_iter().chain(metadata).collect()
}
