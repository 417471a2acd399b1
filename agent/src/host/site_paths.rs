//! The site's own files inside the installation, which no package may touch: somebody's repacked
//! installation has that machine's configuration and metadata under the same names.

use std::path::{Component, Path, PathBuf};

use crate::{
    config::Installation,
    files::{PathExt, decode_path},
    host::{
        NodeProcess,
        state_dirs::{BackupSource, Scope},
    },
    packages::NEVER,
    process::installation::InstallationProcess,
};

/// Software, also where a node's home is the installation itself.
const SOFTWARE: [&str; 3] = ["dolphindb.dos", "plugins", "modules"];

/// The nodes' configuration files, homes, metadata and volumes, relative to the installation.
pub(crate) fn find(
    installation: &Installation,
    parts: &[BackupSource],
    nodes: impl Iterator<Item = NodeProcess>,
) -> Vec<PathBuf> {
    let Installation { server_dir, executable, .. } = installation;
    let configs = nodes.flat_map(|it| [it.config, it.nodes_file, it.cluster_config]).flatten();
    let absolute_paths = parts.iter().flat_map(|part| owned_paths(part, server_dir)).chain(configs);

    let mut paths =
        Vec::from_iter(absolute_paths.filter_map(|path| relative_to(server_dir, &path)));
    paths.retain(|path| {
        let is_software =
            SOFTWARE.iter().chain([&executable.as_str()]).any(|it| path == Path::new(it));
        !is_software && !NEVER.iter().any(|protected_path| path.starts_with(protected_path))
    });
    paths
}

/// The files of the installation that a node's arguments name, relative to it. DolphinDB looks for
/// some in its working directory, and then beside the executable.
pub(crate) fn argument_files(server_dir: &Path, process: &InstallationProcess) -> Vec<PathBuf> {
    let bases = [Path::new(&process.identity.working_directory), server_dir];
    let arguments = process.arguments.iter().skip(1);
    let paths = arguments.flat_map(|argument| bases.map(|base| base.join(argument)));
    paths.filter(|it| it.is_regular_file()).filter_map(|it| relative_to(server_dir, &it)).collect()
}

/// What a part of the backup shows to be the site's: the part itself, or what the software leaves
/// out.
fn owned_paths(part: &BackupSource, server: &Path) -> Vec<PathBuf> {
    match &part.scope {
        Scope::Without(exclusions) if !part.is_metadata() => {
            exclusions.iter().filter_map(|it| decode_path(it)).map(|it| server.join(it)).collect()
        }
        // A stray is only a guess, and may be the vendor's.
        _ if part.is_stray() => Vec::new(),
        Scope::Whole | Scope::FilesOnly | Scope::Without(_) => vec![part.path()],
    }
}

/// `None` for the installation itself, and for what is outside it.
fn relative_to(server: &Path, path: &Path) -> Option<PathBuf> {
    let is_inside = |relative: &&Path| {
        relative.file_name().is_some()
            && relative.components().all(|part| matches!(part, Component::Normal(_)))
    };
    let strip_server = |server: &Path, path: &Path| {
        path.strip_prefix(server).ok().filter(is_inside).map(Path::to_path_buf)
    };
    strip_server(server, path)
        .or_else(|| strip_server(&server.realpath().ok()?, &path.realpath().ok()?))
}
