//! Plugins: a text file that names version and library, in a folder of its own.

use std::path::{Path, PathBuf};

use standin_lang::eval::CallError;
use standin_lang::value::{Type, Value};

use super::table::{Rows, int, text};
use super::{AllowedNodes, AllowedUsers, Call, Function, Outcome, f};
use crate::config::Role;
use crate::node::log::local_ms;
use crate::node::shared::Shared;
use crate::version::Version;

pub(super) const FUNCTIONS: &[Function] = &[
    f("getLoadedPlugins", &[], AllowedNodes::Any, AllowedUsers::Anybody),
    f("loadPlugin", &["filepath"], AllowedNodes::Any, AllowedUsers::Users),
];

/// `getLoadedPlugins` came with this version.
const LISTED_SINCE: [u32; 4] = [3, 0, 2, 0];

/// A loaded plugin.
#[derive(Clone, Debug)]
pub(crate) struct Plugin {
    name: String,
    version: String,
    at_ms: i64,
}

pub(super) async fn call(call: &mut Call<'_>) -> Outcome {
    match call.name {
        "getLoadedPlugins" if !call.node.shared.version.is_at_least(LISTED_SINCE) => {
            Err(call.not_in_this_version())
        }
        "getLoadedPlugins" => {
            let mut rows = Rows::new(&[
                ("plugin", Type::String),
                ("version", Type::String),
                ("user", Type::String),
                ("time", Type::Timestamp),
            ]);
            for plugin in call.node.memory.plugins().iter() {
                rows.push([
                    text(plugin.name.clone()),
                    text(plugin.version.clone()),
                    text("admin"),
                    int(plugin.at_ms),
                ]);
            }
            rows.into_outcome()
        }
        "loadPlugin" => load(call),
        _ => Err(CallError::Unknown),
    }
}

/// Reads a plugin's text file; its first line is `name,library,version`, and from 2.00.9 on the first three
/// numbers of the version must be the server's.
fn read(folder: &Path, own: &Version) -> Result<Plugin, String> {
    let bad = |reason: &str| format!("Failed to load the plugin [{}]: {reason}", folder.display());
    let entries = std::fs::read_dir(folder).map_err(|error| bad(&error.to_string()))?;
    // Its name says nothing: what the first line names is a library.
    let first_line = |path: PathBuf| {
        let text = std::fs::read_to_string(path).ok()?;
        let first = text.lines().next()?.to_owned();
        first.split(',').nth(1)?.trim().ends_with(".so").then_some(first)
    };
    let mut texts = entries
        .filter_map(|entry| Some(entry.ok()?.path()))
        .filter(|path| path.extension().is_some_and(|it| it == "txt"));
    let first = texts.find_map(first_line).ok_or_else(|| bad("there is no description"))?;
    let mut words = first.split(',').map(str::trim);
    let (name, library) = (words.next().unwrap_or(""), words.next().unwrap_or(""));
    let version = words.next().unwrap_or("");
    if !folder.join(library).exists() {
        return Err(bad(&format!("the library {library} is missing")));
    }
    if own.checks_plugins() {
        let parsed: Version = version.parse().map_err(|_| bad("its version cannot be read"))?;
        if parsed.series() != own.series() {
            return Err(bad(&format!("its version {version} does not fit the server's {own}")));
        }
    }
    Ok(Plugin { name: name.to_owned(), version: version.to_owned(), at_ms: local_ms() })
}

/// `preloadModules=plugins::x,module`: a plugin that cannot be loaded keeps the node from
/// starting, because function views and jobs may need it.
pub(super) fn preload(shared: &Shared) -> Result<Vec<Plugin>, String> {
    if shared.role == Role::DdbAgent {
        return Ok(Vec::new());
    }
    let folder = plugin_dir(shared);
    let modules = shared.setting("preloadModules").unwrap_or("").split(',').map(str::trim);
    modules
        .filter_map(|module| module.strip_prefix("plugins::"))
        .map(|plugin| match &folder {
            Some(folder) => read(&folder.join(plugin), &shared.version),
            None => Err(format!("Failed to load the plugin [{plugin}]: no plugin folder")),
        })
        .collect()
}

fn plugin_dir(shared: &Shared) -> Option<PathBuf> {
    let places = &shared.places;
    let name = shared.setting("pluginDir").unwrap_or("plugins");
    let folders = [&places.home, &places.work, &places.server];
    folders.iter().map(|folder| folder.join(name)).find(|folder| folder.is_dir())
}

/// Takes a plugin's name, or the path of its description.
fn load(call: &Call<'_>) -> Outcome {
    let shared = &call.node.shared;
    let argument = call.text(0)?;
    let folder = match argument.rsplit_once('/') {
        Some((parent, _)) => shared.places.server.join(parent),
        None => plugin_dir(shared).unwrap_or_default().join(&argument),
    };
    let plugin = read(&folder, &shared.version).map_err(CallError::Error)?;

    let mut plugins = call.node.memory.plugins();
    if plugins.iter().any(|it| it.name == plugin.name) {
        return Err(CallError::Error(format!("The module [{}] is already in use.", plugin.name)));
    }
    plugins.push(plugin);
    Ok(Value::Nothing)
}
