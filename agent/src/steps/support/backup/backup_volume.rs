//! What goes into a backup, and whether its volume responds and is fast enough.

use std::time::Duration;

use grayfin_types::{CheckName, Code, NodeAlias, host::BackupClass};

use crate::{
    backup::create_backup_dir,
    files::{PathExt, is_responsive},
    host::state_dirs::{BackupSource, InstallationSource, find_parts},
    step_context::{Boxed, Context, StepError, process_error},
    steps::support::{
        common::{backup_error, installation_systemctl},
        host::HostSteps,
        inheritance,
        records::BACKUP_SOURCES,
        stop::failed_nodes::down_failed_nodes,
    },
};

/// Selects the parts of this host's backup from the running configuration.
pub(in crate::steps) async fn select_parts(
    host: &HostSteps,
    ctx: &Context,
) -> Result<Vec<BackupSource>, StepError> {
    let without_should = ctx.plan().is_overridden(CheckName::BackupShould);
    let lowest_class = if without_should { BackupClass::Must } else { BackupClass::Should };
    Ok(all_parts(host, ctx).await?.into_iter().filter(|part| part.class <= lowest_class).collect())
}

/// Lists all backup parts of this host, including those that the backup does not copy.
pub(in crate::steps) async fn all_parts(
    host: &HostSteps,
    ctx: &Context,
) -> Result<Vec<BackupSource>, StepError> {
    let sources = ctx.with_deadline(host.nodes(ctx).node_sources(ctx)).await??;
    let installation = ctx.installation();
    let mut unit_files = Vec::new();
    for unit in installation.units.names.values() {
        let files = installation_systemctl(ctx).unit_files(unit).await;
        unit_files.extend(files.map_err(|e| process_error(&e, "ask for a unit"))?);
    }

    let source = InstallationSource {
        server_dir: installation.server_dir.clone(),
        executable: installation.executable.clone(),
        work_dir: installation.work_dir.clone(),
        apart: vec![installation.package_dir.clone(), installation.backup_dir.clone()],
        unit_files,
    };

    let down_nodes =
        if ctx.has_first_start() { Vec::new() } else { down_failed_nodes(host, ctx).await? };
    ctx.run_blocking(move |ctx| inherit_parts(ctx, find_parts(&source, &sources), &down_nodes))
        .await
}

/// Replaces the parts of `down_nodes` with those recorded under an earlier lock. A node that is
/// down cannot report its directories, so its entries in `parts` are only a guess.
fn inherit_parts(
    ctx: &Context,
    mut parts: Vec<BackupSource>,
    down_nodes: &[NodeAlias],
) -> Result<Vec<BackupSource>, StepError> {
    if down_nodes.is_empty() {
        return Ok(parts);
    }

    let mut inherited = inheritance::load(ctx, &BACKUP_SOURCES)?;
    inherited.retain(|part| {
        part.required
            && down_nodes.iter().any(|node| node.as_str() == part.node)
            && part.path().entry_exists()
    });
    parts.retain(|part| inherited.iter().all(|it| it.id != part.id && it.path() != part.path()));
    parts.extend(inherited);
    Ok(parts)
}

pub(in crate::steps) fn prepare_backup_dir(
    host: &HostSteps,
    ctx: &Context,
) -> Result<(), StepError> {
    let folder = &ctx.installation().backup_dir;
    create_backup_dir(&*host.disk, folder).map_err(|e| backup_error(ctx, &e))
}

/// Rate limit for an early copy while nodes are serving, in bytes per second; each byte is written
/// and read back. The slowest kind of disk that databases run on does as much.
pub(in crate::steps) const COPY_PACE: u64 = 128 << 20;

/// Timeout for a probe of the backup volume.
const VOLUME_TIMEOUT: Duration = Duration::from_secs(30);

/// How many consecutive probes may time out while nodes are down. A restarting file server is back
/// by then, and no host stays down for hours because of its backup.
const SILENT_TIMES: u64 = 4;

/// Fails if the backup volume is unresponsive, since any access to it would block.
pub(in crate::steps) fn ensure_volume_responsive(ctx: &Context) -> Result<(), StepError> {
    let folder = &ctx.installation().backup_dir;
    let _read_guard = ctx.io_tracker().begin_read(folder);
    if is_responsive(folder, VOLUME_TIMEOUT) { Ok(()) } else { Err(unresponsive_volume_error(ctx)) }
}

pub(in crate::steps) fn unresponsive_volume_error(ctx: &Context) -> StepError {
    let text = format!(
        "the volume of `{}`, where backups go, does not answer: see whether its server runs and \
         it is mounted. If it never comes back, set `backup_dir` in `agent.toml` to a directory \
         elsewhere and start the host agent again",
        ctx.installation().backup_dir.display()
    );
    StepError::new(Code::BackupIncomplete, text)
}

/// Whether a backup would also time out with the nodes down: less than half was copied within
/// `limit`, and the volume was the bottleneck, not the rate limit.
pub(in crate::steps) const fn is_too_slow(copied: u64, total: u64, limit: Duration) -> bool {
    let io_bytes = copied.saturating_mul(2);
    io_bytes < COPY_PACE.saturating_mul(limit.as_secs()) / 2 && io_bytes < total
}

pub(in crate::steps) fn slow_backup_error(ctx: &Context, copied: u64, total: u64) -> StepError {
    let text = format!(
        "copying to `{}` is too slow: {} of {} MiB were copied in the time that a backup may \
         take, and with the nodes down it would not be ready in time either. Set `backup_dir` in \
         `agent.toml` to a faster volume, start the host agent again and retry. Or end the \
         rollout, set a larger `backup_timeout_ms` in `coordinator.toml`, restart the \
         coordinators, and start it again",
        ctx.installation().backup_dir.display(),
        copied >> 20,
        total >> 20
    );
    StepError::new(Code::BackupIncomplete, text)
}

/// Waits until several consecutive probes of a volume have failed.
pub(in crate::steps) async fn wait_until_unresponsive(
    is_responsive: &(dyn Fn() -> Boxed<'static, bool> + Sync),
) {
    let mut missed_probes = 0;
    while missed_probes < SILENT_TIMES {
        tokio::time::sleep(VOLUME_TIMEOUT).await;
        missed_probes = if is_responsive().await { 0 } else { missed_probes + 1 };
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_backup_is_given_up_when_its_volume_is_silent_for_long() {
        let asked = AtomicU64::new(0);
        let ask = || -> Boxed<'static, bool> {
            let number = asked.fetch_add(1, Ordering::Relaxed);
            Box::pin(std::future::ready(number == 2))
        };
        wait_until_unresponsive(&ask).await;
        assert_eq!(asked.load(Ordering::Relaxed), 3 + SILENT_TIMES, "one answer counts");
    }

    #[test]
    fn a_backup_volume_too_slow_for_the_time_limit_is_detected() {
        let (gib, limit) = (1_u64 << 30, Duration::from_secs(1_800));
        assert!(is_too_slow(25 * gib, 100 * gib, limit), "a busy file server");
        assert!(!is_too_slow(55 * gib, 100 * gib, limit), "the rest takes less time");
        assert!(!is_too_slow(110 * gib, 300 * gib, limit), "it was held up by us");
    }
}
