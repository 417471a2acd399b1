//! A node does not start if a plugin that it preloads is missing.

use std::{fs, path::Path};

use grayfin_types::{host::Problem, ids::NodeRole};

use crate::{
    checks::restart_problem,
    config::Installation,
    host::{config_files::effective_settings, state_dirs::NodeSource},
    packages::read_plugin_descriptions,
    process,
};

fn setting(lines: &[(String, String)], alias: &str, key: &str) -> Option<String> {
    effective_settings(lines, alias)
        .into_iter()
        .find(|(name, value)| name.eq_ignore_ascii_case(key) && !value.is_empty())
        .map(|(_, value)| value)
}

/// The plugins that a node would preload with these settings.
pub(crate) fn preloaded_plugins(lines: &[(String, String)], alias: &str) -> Vec<String> {
    let modules = setting(lines, alias, "preloadModules").unwrap_or_default();
    modules
        .split(',')
        .filter_map(|it| it.trim().strip_prefix("plugins::"))
        .map(str::to_owned)
        .collect()
}

/// The directories of the plugins whose libraries a process has mapped. Only nodes from 3.00.2 on
/// report theirs.
pub(crate) fn mapped_plugins(pid: u32, server_dir: &Path) -> Vec<String> {
    let maps = fs::read(process::proc_path(pid, "maps")).unwrap_or_default();
    let maps = String::from_utf8_lossy(&maps);
    let in_any_plugin_dir = maps
        .lines()
        .filter_map(|line| Some(line.rsplit_once("/plugins/")?.1.split_once('/')?.0.to_owned()));

    // The kernel shows where a link leads.
    let entries = |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten();
    let is_mapped = |file: fs::DirEntry| {
        let real_path = Some(file.path()).filter(|it| it.to_string_lossy().contains(".so"));
        let real_path = real_path.and_then(|it| it.canonicalize().ok());
        real_path.is_some_and(|it| maps.contains(&*it.to_string_lossy()))
    };
    let linked =
        entries(&server_dir.join("plugins")).filter(|dir| entries(&dir.path()).any(is_mapped));
    in_any_plugin_dir.chain(linked.filter_map(|dir| dir.file_name().into_string().ok())).collect()
}

/// Finds plugins that the configuration `lines` make the node preload, and that are not installed.
pub(crate) fn check(
    installation: &Installation,
    node: &NodeSource,
    lines: &[(String, String)],
) -> Vec<Problem> {
    let alias = node.spec.alias.as_str();
    let plugin_dir = setting(lines, alias, "pluginDir").unwrap_or_else(|| "plugins".to_owned());
    let roots = [&node.home, &installation.work_dir, &installation.server_dir]
        .map(|base| base.join(&plugin_dir));
    let mut missing = preloaded_plugins(lines, alias);
    missing.retain(|name| {
        node.spec.role != NodeRole::DdbAgent && !roots.iter().any(|root| may_have(root, name))
    });

    let problem = |name: &String| {
        let detail = format!(
            "`{alias}` preloads the plugin `{name}`, which is not installed: install it, or \
             correct `preloadModules`"
        );
        restart_problem(&installation.server_dir.join(&plugin_dir).join(name), detail)
    };
    missing.iter().map(problem).collect()
}

/// What cannot be read may be there.
fn may_have(root: &Path, name: &str) -> bool {
    let entries = fs::read_dir(root).into_iter().flatten().flatten();
    let mut dirs = entries
        .filter(|it| it.file_name().eq_ignore_ascii_case(name))
        .map(|it| it.path())
        .chain([root.join(name)]);
    dirs.any(|dir| {
        !read_plugin_descriptions(&dir).is_ok_and(|descriptions| descriptions.is_empty())
    })
}
