//! S14: finds the plugins that the nodes use. An upgrade must be able to install them.

use std::{collections::BTreeSet, path::PathBuf};

use grayfin_types::{Code, ObjectKind};

use crate::{
    checks::{
        preloads::{mapped_plugins, preloaded_plugins},
        start_command::{config_file, read_settings},
    },
    packages::obstacles::{Obstacle, PluginsInUse, plugin_of},
    probe::node_control::LocalNode,
    step_context::{Context, StepError},
    steps::support::host::HostSteps,
};

/// Fails if one of the files that the upgrade would skip belongs to a plugin in use.
pub(in crate::steps) async fn ensure_installable(
    host: &HostSteps,
    ctx: &Context,
    skipped: &[(PathBuf, Obstacle)],
) -> Result<(), StepError> {
    if skipped.is_empty() {
        return Ok(());
    }

    let nodes = plugins_by_node(host, ctx).await?;
    let is_used = |file: &PathBuf| {
        plugin_of(file).is_some_and(|dir| nodes.iter().any(|(_, plugins)| plugins.contains(dir)))
    };
    match skipped.iter().find(|(file, _)| is_used(file)) {
        Some((file, obstacle)) => {
            Err(StepError::new(Code::PluginMismatch, obstacle.describe(file)))
        }
        None => Ok(()),
    }
}

/// The nodes of this host, each with the plugins that it preloads, has mapped or has reported.
pub(in crate::steps) async fn plugins_by_node(
    host: &HostSteps,
    ctx: &Context,
) -> Result<Vec<(LocalNode, PluginsInUse)>, StepError> {
    let live_settings = ctx
        .with_deadline(host.nodes(ctx).live_settings(ctx))
        .await?
        .map(|it| it.pairs)
        .unwrap_or_default();
    let nodes = host.local_nodes(ctx, |_| true).await?;

    ctx.run_blocking(move |ctx| {
        let with_plugins = |node: LocalNode| {
            let (alias, role) = (&node.spec.alias, node.spec.role);
            let pid = node.process.as_ref().map(|it| it.pid).unwrap_or_default();
            let file_settings = config_file(ctx.installation(), role, pid)
                .map(|file| read_settings(&file).unwrap_or_default());
            let settings = file_settings.as_ref().unwrap_or(&live_settings);
            let mut dirs = BTreeSet::from_iter(preloaded_plugins(settings, alias.as_str()));
            dirs.extend(mapped_plugins(pid, &ctx.installation().server_dir));

            let objects = ctx.host_plan().memory.iter();
            let reported = objects.filter(|it| it.kind == ObjectKind::Plugin && it.node == *alias);
            let names = reported.map(|it| it.name.clone()).collect();
            (node, PluginsInUse { dirs, names })
        };
        Ok(nodes.into_iter().map(with_plugins).collect())
    })
    .await
}
