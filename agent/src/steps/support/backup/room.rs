//! Checks free space and volume health between steps: a volume may fill up or fail while the nodes
//! are down.

use std::{path::PathBuf, sync::Arc, time::Duration};

use grayfin_types::{Code, plan::UpgradeMode};

use crate::{
    files::{
        Disk, SpaceRequirement,
        volumes::{Headroom, nearest_existing_dir},
    },
    step_context::{Context, StepError},
    steps::support::{
        host::HostSteps,
        records::backup_sources,
        software::unpacking::{ensure_space_above, space_requirement},
        start::node_identity::{find_unmounted_volume, homes_and_volumes},
    },
};

/// With less than this on a volume, a node cannot even log its start there.
const START_HEADROOM: Headroom = Headroom { bytes: 512 << 10, inodes: 20 };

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
    let software = script_requirement(ctx, None)
        .unwrap_or_else(|| space_requirement(server_dir, "start", START_HEADROOM.bytes));
    ensure_space_above(host, ctx, &[software], floor)?;

    // Preflight asks for no floor on the nodes' own volumes.
    let dirs = [vec![server_dir.clone()], node_dirs(ctx)].concat();
    let fault = describe_volume_fault(&*host.disk, &dirs);
    fault.map_or(Ok(()), |why| Err(StepError::new(Code::DiskTooSmall, why)))
}

/// If a node has failed to start, and one of its volumes is gone or cannot be written to, blames
/// that and not the version.
pub(in crate::steps) async fn blame_volume(
    host: &HostSteps,
    ctx: &Context,
    error: StepError,
) -> StepError {
    if !matches!(error.code, Code::StartFailed | Code::JoinFailed | Code::StepTimeout) {
        return error;
    }

    let nodes = host.nodes(ctx).local_nodes(ctx).await.unwrap_or_default();
    let (disk, ctx) = (Arc::clone(&host.disk), ctx.clone());
    // The step's own time may be up by now.
    let search = tokio::task::spawn_blocking(move || {
        find_unmounted_volume(&ctx, &nodes).or_else(|| {
            let logs = nodes.into_iter().filter_map(|it| it.log);
            let dirs = Vec::from_iter(node_dirs(&ctx).into_iter().chain(logs));
            let why = describe_volume_fault(&*disk, &dirs)?;
            Some(StepError::new(Code::StartObstructed, format!("{why}. Then retry")))
        })
    });
    let Ok(Ok(Some(cause))) = tokio::time::timeout(SEARCH_TIMEOUT, search).await else {
        return error;
    };
    StepError::new(cause.code, [cause.message, error.message].join("; "))
}

/// Describes the first volume with one of these paths on which a node could not start.
fn describe_volume_fault(disk: &dyn Disk, paths: &[PathBuf]) -> Option<String> {
    paths.iter().find_map(|path| {
        let dir = nearest_existing_dir(path);
        Some(disk.space(&dir).ok()?.fault(START_HEADROOM)?.describe(&dir))
    })
}

/// Where the nodes write as they start.
fn node_dirs(ctx: &Context) -> Vec<PathBuf> {
    let parts = backup_sources(ctx).unwrap_or_default();
    let metadata = parts.iter().filter(|part| !part.node.is_empty()).map(|part| part.path());
    let homes = homes_and_volumes(ctx).unwrap_or_default();
    [ctx.installation().work_dir.clone()].into_iter().chain(homes).chain(metadata).collect()
}
