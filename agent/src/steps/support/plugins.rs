//! S14: a plugin that a node uses must load in its new version too.

use std::{collections::BTreeSet, path::PathBuf};

use grayfin_types::{CheckName, Code, ObjectKind};

use crate::{
    checks::{
        preloads::{mapped_plugins, preloaded_plugins},
        start_command::{config_file, read_settings},
    },
    packages::obstacles::{Obstacle, PluginsInUse, plugin_of},
    step_context::{Context, StepError},
    steps::support::host::HostSteps,
};

/// Fails if a plugin is in use that would not load after the upgrade.
/// `unloadable` has the directory of each such plugin, and the cause.
pub(in crate::steps) async fn ensure_unused(
    host: &HostSteps,
    ctx: &Context,
    unloadable: &[(String, String)],
) -> Result<(), StepError> {
    if unloadable.is_empty() || ctx.plan().is_overridden(CheckName::Plugins) {
        return Ok(());
    }

    let plugins = plugins_in_use(host, ctx).await?;
    let used = unloadable.iter().find(|(dir, _)| plugins.contains(dir));
    let Some((name, why)) = used else { return Ok(()) };
    let text = format!(
        "the plugin `{name}` is in use, and would not load: {why}. Abort, and add an archive of \
         it that fits this system"
    );
    Err(StepError::new(Code::PluginMismatch, text))
}

/// Fails if one of the files that the upgrade would skip belongs to a plugin in use.
pub(in crate::steps) async fn ensure_installable(
    host: &HostSteps,
    ctx: &Context,
    skipped: &[(PathBuf, Obstacle)],
) -> Result<(), StepError> {
    if skipped.is_empty() {
        return Ok(());
    }

    let plugins = plugins_in_use(host, ctx).await?;
    let is_used = |file: &PathBuf| plugin_of(file).is_some_and(|dir| plugins.contains(dir));
    match skipped.iter().find(|(file, _)| is_used(file)) {
        Some((file, obstacle)) => {
            Err(StepError::new(Code::PluginMismatch, obstacle.describe(file)))
        }
        None => Ok(()),
    }
}

async fn plugins_in_use(host: &HostSteps, ctx: &Context) -> Result<PluginsInUse, StepError> {
    let live_settings = ctx
        .with_deadline(host.nodes(ctx).live_settings(ctx))
        .await?
        .map(|it| it.pairs)
        .unwrap_or_default();
    let nodes = host.local_nodes(ctx, |_| true).await?;

    ctx.run_blocking(move |ctx| {
        let mut dirs = BTreeSet::new();
        for node in nodes {
            let pid = node.process.map(|it| it.pid).unwrap_or_default();
            let file_settings = config_file(ctx.installation(), node.spec.role, pid)
                .map(|file| read_settings(&file).unwrap_or_default());
            dirs.extend(preloaded_plugins(
                file_settings.as_ref().unwrap_or(&live_settings),
                node.spec.alias.as_str(),
            ));
            dirs.extend(mapped_plugins(pid, &ctx.installation().server_dir));
        }
        let reported = ctx.host_plan().memory.iter().filter(|it| it.kind == ObjectKind::Plugin);
        Ok(PluginsInUse { dirs, names: reported.map(|it| it.name.clone()).collect() })
    })
    .await
}
