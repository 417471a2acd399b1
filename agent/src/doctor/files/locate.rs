//! Finds the site's configuration in a server directory, which also has the package's examples.

use std::{
    io::ErrorKind,
    path::{Path, PathBuf},
};

use grayfin_types::ids::NodeRole;

use crate::host::config_files::{ConfigPaths, DdbConfig, is_example_address};

/// Where the configuration may be, relative to the given directory: the vendor's default, and
/// locations that sites choose.
const CONFIG: [&str; 5] =
    ["clusterDemo/config", "server/clusterDemo/config", "config", "server/config", ""];

/// What a directory holds. The first kind is judged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Content {
    SiteCluster,
    /// It may be the site's, so no example must be judged in its place.
    Unreadable,
    /// The package's examples, or a cluster on one machine.
    LocalhostCluster,
    OtherSettings,
}

#[derive(Debug)]
pub(super) struct Location {
    pub(super) dir: PathBuf,
    pub(super) paths: ConfigPaths,
    /// Other directories that have the files of a real cluster, or could not be read.
    pub(super) other_dirs: Vec<PathBuf>,
    /// Files that configure a controller, if it is unclear which one is in use.
    pub(super) unclear_controllers: Vec<PathBuf>,
}

pub(super) fn find(folder: &Path) -> Location {
    let known = CONFIG.iter().map(|subdir| folder.join(subdir));
    let subdirs = [folder.to_owned(), folder.join("server")].into_iter().flat_map(|it| list(&it));
    // A directory such as `lost+found` cannot be entered, and hides no configuration.
    let may_have_config = |dir: &PathBuf| {
        let is_cluster = dir.file_name().is_some_and(|it| it.to_string_lossy().contains("cluster"));
        dir.join("config").exists() || (is_cluster && dir.is_dir())
    };

    let mut found: Vec<(Content, PathBuf)> = Vec::new();
    for dir in known.chain(subdirs.filter(may_have_config).map(|it| it.join("config"))) {
        // This drops a trailing slash.
        let dir = PathBuf::from_iter(dir.components());
        if found.iter().all(|(_, other)| *other != dir) {
            found.extend(classify(&dir).map(|content| (content, dir)));
        }
    }
    found.sort_by_key(|(content, _)| *content);

    let mut found = found.into_iter();
    let dir = found.next().map_or_else(|| folder.to_owned(), |(_, dir)| dir);
    let other_dirs =
        found.filter(|(it, _)| *it <= Content::Unreadable).map(|(_, dir)| dir).collect();
    let (paths, unclear_controllers) = choose_controller_file(&dir);
    Location { dir, paths, other_dirs, unclear_controllers }
}

fn classify(dir: &Path) -> Option<Content> {
    if let Err(error) = dir.metadata() {
        let is_absent = matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory);
        return (!is_absent).then_some(Content::Unreadable);
    }
    if !dir.is_dir() {
        return None;
    }

    let paths = ConfigPaths::for_config_dir(dir);
    let config = DdbConfig::load(&paths);
    let files = [&paths.nodes, &paths.controller, &paths.ddb_agent, &paths.cluster];
    if config.all_nodes().iter().any(|node| !is_example_address(&node.address)) {
        Some(Content::SiteCluster)
    } else if !config.problems.is_empty() {
        Some(Content::Unreadable)
    } else if files.iter().any(|file| file.is_file()) {
        Some(Content::LocalhostCluster)
    } else {
        (!cfg_files(dir).is_empty()).then_some(Content::OtherSettings)
    }
}

/// Sites also use names such as `controller1.cfg`, and leave `controller.cfg` beside it. The file
/// counts whose controller is in `cluster.nodes`. Also returns the candidates, if none is.
fn choose_controller_file(dir: &Path) -> (ConfigPaths, Vec<PathBuf>) {
    let default = ConfigPaths::for_config_dir(dir);
    let is_candidate = |file: &PathBuf| {
        file.file_name().is_some_and(|it| it.to_string_lossy().starts_with("controller"))
    };
    let mut files = Vec::from_iter(cfg_files(dir).into_iter().filter(is_candidate));
    files.sort_by_key(|file| *file != default.controller);

    let with_file = |file: &PathBuf| ConfigPaths { controller: file.clone(), ..default.clone() };
    let is_listed = |paths: &ConfigPaths| {
        let config = DdbConfig::load(paths);
        let nodes = config.nodes.known().into_iter().flatten().flat_map(|it| &it.nodes);
        let mut controllers = nodes.filter(|node| node.role == NodeRole::Controller);
        config.controller.as_ref().is_some_and(|site| controllers.any(|it| it.alias == site.alias))
    };
    match (files.iter().map(with_file).find(is_listed), files.as_slice()) {
        (Some(paths), _) => (paths, Vec::new()),
        (None, [only]) => (with_file(only), Vec::new()),
        (None, _) => (default, files),
    }
}

fn list(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let mut paths = Vec::from_iter(entries.map(|entry| entry.path()));
    paths.sort();
    paths
}

pub(super) fn cfg_files(dir: &Path) -> Vec<PathBuf> {
    let is_cfg = |path: &PathBuf| path.extension().is_some_and(|it| it == "cfg") && path.is_file();
    list(dir).into_iter().filter(is_cfg).collect()
}
