//! Detects settings that somebody changed since the rollout was prepared.
//!
//! Between two hosts somebody may save a setting that only the new version knows. It does no harm
//! until a node of the old version has to start with it, and then there is no rollback. So the
//! settings are snapshotted when the rollout is prepared, and the guard compares them before
//! anything is stopped. A retry after the report accepts the change.
//!
//! A restart is exempt: changed settings are its purpose.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use grayfin_proto::util::sha256::Sha256;
use grayfin_types::{Code, RolloutId, Token};
use serde::{Deserialize, Serialize};

use crate::{
    checks::start_command::{config_file, format_keys, read_settings},
    files::{RealDisk, read_owned_file, write_durably},
    step_context::{Context, Poller, StepError},
    steps::support::{common::file_error, host::HostSteps},
};

/// The key of the live `cluster.cfg` among the files: no path begins like this.
const LIVE: &str = "the live cluster.cfg";

/// How long a leading controller is waited for.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);

/// The settings of each file: key and digest of the value. Values may be secrets.
pub(in crate::steps) type SettingDigests = BTreeMap<String, BTreeMap<String, String>>;

/// The digests of the configuration, to detect drift during a rollout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct ConfigSnapshot {
    rollout: RolloutId,
    settings: SettingDigests,
    /// Differing settings that were reported to an operator, with that lock's fencing token.
    told: Option<(Token, SettingDigests)>,
}

/// Snapshots the current settings, once per rollout: when it is prepared.
pub async fn snapshot_settings(host: &HostSteps, ctx: &Context) -> Result<(), StepError> {
    if ctx.plan().kind().is_restart()
        || ctx.run_blocking(|ctx| Ok(load_snapshot(ctx))).await?.is_some()
    {
        return Ok(());
    }
    if ctx.token() != Token(0) {
        // The host is locked already, so the current settings may not be the original ones. Take no
        // snapshot; the guard reports that it is missing.
        return Ok(());
    }
    let settings = wait_for_settings(host, ctx).await?;
    let rollout = ctx.input().rollout.clone();
    save_snapshot(ctx, ConfigSnapshot { rollout, settings, told: None }).await
}

/// Waits for the live settings: the controllers may be electing a leader.
async fn wait_for_settings(host: &HostSteps, ctx: &Context) -> Result<SettingDigests, StepError> {
    let mut poller = Poller::default();
    let deadline = ctx.now() + RETRY_TIMEOUT;
    loop {
        match read_digests(host, ctx).await? {
            (settings, None) => return Ok(settings),
            (_, Some(why)) if ctx.now() >= deadline => {
                let text = format!("what {LIVE} says is unknown: {why}");
                return Err(StepError::new(Code::FactUnknown, text));
            }
            (_, Some(_)) => {
                poller.pause(ctx).await?;
            }
        }
    }
}

/// Fails if a setting has changed since the snapshot, and names it; or if the snapshot is lost.
pub(in crate::steps) async fn ensure_no_drift(
    host: &HostSteps,
    ctx: &Context,
) -> Result<(), StepError> {
    if ctx.plan().kind().is_restart() {
        return Ok(());
    }

    let snapshot = ctx.run_blocking(|ctx| Ok(load_snapshot(ctx))).await?;
    let current = wait_for_settings(host, ctx).await?;
    let rollout = ctx.input().rollout.clone();
    let snapshot =
        snapshot.unwrap_or(ConfigSnapshot { rollout, settings: SettingDigests::new(), told: None });

    let is_lost = !snapshot.settings.contains_key(LIVE);
    let changes = describe_changes(&snapshot.settings, &current);
    if changes.is_empty() && !is_lost {
        return Ok(());
    }

    // `told` holds the settings that were last reported as an error, and the lock's token then. A
    // retry accepts them: either under a newer lock, or ordered by an operator under the same one.
    let is_retry_after = |token: Token| token < ctx.token() || ctx.is_ordered();
    if let Some((token, reported)) = &snapshot.told
        && is_retry_after(*token)
        && *reported == current
    {
        if *token == ctx.token() {
            // Token 0 precedes every lock, so the change stays accepted if the host agent restarts.
            save_snapshot(ctx, ConfigSnapshot { told: Some((Token(0), current)), ..snapshot })
                .await?;
        }
        return Ok(());
    }

    save_snapshot(ctx, ConfigSnapshot { told: Some((ctx.token(), current)), ..snapshot }).await?;
    if is_lost {
        let text = format!(
            "whether settings were changed since the rollout was prepared is unknown: `{}` does \
             not have them. See that none was saved that only the new version knows, then retry",
            snapshot_path(ctx).display()
        );
        return Err(StepError::new(Code::FactUnknown, text));
    }
    let text = format!(
        "since the rollout was prepared somebody has changed {}. Hosts of the old version may \
         have to start with that too: undo it if only the new one knows it, then retry",
        changes.join(", and ")
    );
    Err(StepError::new(Code::SettingsSaved, text))
}

/// Hashes the settings in the running nodes' files and in the live `cluster.cfg`. Also returns why
/// the live settings are unknown, if they are.
async fn read_digests(
    host: &HostSteps,
    ctx: &Context,
) -> Result<(SettingDigests, Option<String>), StepError> {
    let mut digests = SettingDigests::new();
    for node in host.local_nodes(ctx, |_| true).await? {
        let Some(process) = &node.process else { continue };
        let file = config_file(ctx.installation(), node.spec.role, process.pid);
        if let Some(file) = file
            && let Some(pairs) = read_settings(&file)
        {
            digests.insert(format!("`{}`", file.display()), digest_values(&pairs));
        }
    }

    let live = ctx.with_deadline(host.nodes(ctx).live_settings(ctx)).await?;
    if let Ok(live) = &live {
        digests.insert(LIVE.to_owned(), digest_values(&live.pairs));
    }
    Ok((digests, live.err()))
}

async fn save_snapshot(ctx: &Context, snapshot: ConfigSnapshot) -> Result<(), StepError> {
    ctx.run_blocking(move |ctx| {
        let bytes = serde_json::to_vec(&snapshot).expect("plain data types always serialise");
        // Written once for a rollout, by whichever step comes first: no part of what a step has to
        // repeat.
        write_durably(&RealDisk, &snapshot_path(ctx), &bytes, 0o600)
            .map_err(|e| file_error(ctx, Code::FactUnknown, &e))
    })
    .await
}

/// The size limit of a snapshot: digests of some ten thousand settings.
const REMEMBERED_MAX: u64 = 4 << 20;

fn snapshot_path(ctx: &Context) -> PathBuf {
    ctx.input().state_dir.join(format!("settings-{}.json", ctx.installation().cluster))
}

/// The snapshot of this rollout, if there is one.
fn load_snapshot(ctx: &Context) -> Option<ConfigSnapshot> {
    let bytes = read_owned_file(&snapshot_path(ctx), REMEMBERED_MAX).ok()??;
    let snapshot: ConfigSnapshot = serde_json::from_slice(&bytes).ok()?;
    (snapshot.rollout == ctx.input().rollout).then_some(snapshot)
}

pub(in crate::steps) fn digest_values(pairs: &[(String, String)]) -> BTreeMap<String, String> {
    let digest = |value: &str| data_encoding::HEXLOWER.encode(&Sha256::digest(value.trim()));
    pairs.iter().map(|(key, value)| (key.clone(), digest(value))).collect()
}

/// Names what differs, file by file. A file that is missing on either side is skipped.
pub(in crate::steps) fn describe_changes(
    previous: &SettingDigests,
    current: &SettingDigests,
) -> Vec<String> {
    let describe_file = |(file, old): (&String, &BTreeMap<String, String>)| {
        let new = current.get(file)?;
        let changed_keys =
            old.keys().chain(new.keys()).filter(|key| old.get(*key) != new.get(*key));
        Some(format!("{} in {file}", format_keys(changed_keys.map(String::as_str))?))
    };
    previous.iter().filter_map(describe_file).collect()
}
