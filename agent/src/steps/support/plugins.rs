//! S14: a plugin that a node uses must load in its new version too.

use std::collections::BTreeSet;

use grayfin_types::{CheckName, Code, ObjectKind, packages::is_plugin_dir};

use crate::{
    checks::{
        preloads::{mapped_plugins, preloaded_plugins},
        start_command::{config_file, read_settings},
    },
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

    let dirs_in_use = used_dirs(host, ctx).await?;
    let used = unloadable.iter().find(|(dir, _)| is_plugin_used(ctx, dir, &dirs_in_use));
    let Some((name, why)) = used else { return Ok(()) };
    let text = format!(
        "the plugin `{name}` is in use, and would not load: {why}. Abort, and add an archive of \
         it that fits this system"
    );
    Err(StepError::new(Code::PluginMismatch, text))
}

/// Whether `dir` is among `dirs_in_use`, or fits the name of a plugin that a node has reported.
fn is_plugin_used(ctx: &Context, dir: &str, dirs_in_use: &BTreeSet<String>) -> bool {
    if dirs_in_use.iter().any(|used| used.eq_ignore_ascii_case(dir)) {
        return true;
    }

    // Nodes report a plugin by name, and several directories may fit that name. The name counts
    // only if no directory that is known to be in use explains it.
    let is_explained = |name: &str| dirs_in_use.iter().any(|used| is_plugin_dir(used, name));
    let mut reported =
        ctx.host_plan().memory.iter().filter(|object| object.kind == ObjectKind::Plugin);
    reported.any(|plugin| is_plugin_dir(dir, &plugin.name) && !is_explained(&plugin.name))
}

/// The directories of the plugins that the nodes preload, or have mapped.
async fn used_dirs(host: &HostSteps, ctx: &Context) -> Result<BTreeSet<String>, StepError> {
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
            dirs.extend(mapped_plugins(pid));
        }
        Ok(dirs)
    })
    .await
}
