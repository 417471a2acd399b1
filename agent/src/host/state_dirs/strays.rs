//! Directories where a node may store state that no part accounts for.
//!
//! The manual does not name every directory, and the next version may add one. They are not copied,
//! as they may be anything, and of any size; the plan lists them, so that an operator can decide.

use std::{
    fs,
    path::{Path, PathBuf},
};

use grayfin_types::{host::BackupClass::Optional, ids::NodeRole};

use super::{
    BackupSource, CHUNKS, InstallationSource, NodeSource, Presence, configured_dirs,
    transient_dirs, volumes,
};
use crate::{
    files::{PathExt, volumes::remote_mount_points},
    process::installation::OWN_PREFIX,
};

/// The id prefix of stray parts.
pub(super) const ID_PREFIX: &str = "stray";
/// The most strays reported per host: more mean that unrelated data is stored there.
const TOLD_MAX: usize = 20;
/// The depth limit under a node's home: `log/NAME` is the deepest default.
const LEVELS_MAX: usize = 4;

/// The directories that are searched for state, and the paths already accounted for.
struct SearchRoots<'a> {
    parts: &'a [BackupSource],
    /// The paths of the parts.
    paths: Vec<PathBuf>,
    /// Directories that are each searched separately.
    roots: Vec<PathBuf>,
    /// Data, caches and what is rewritten at each start.
    ignored_dirs: Vec<PathBuf>,
    /// Network file systems that no node uses. One may hang for days, so they are not searched.
    remote_mounts: Vec<PathBuf>,
    strays: Vec<BackupSource>,
    /// Found beyond [`TOLD_MAX`].
    omitted_count: usize,
}

/// Finds strays: directories that may hold state, but belong to no part of the backup.
///
/// Searches the nodes' homes, volumes and working directory, and each directory that their
/// configuration names. Blocks for a few dozen path lookups.
pub(super) fn find_strays(
    installation: &InstallationSource,
    nodes: &[NodeSource],
    parts: &[BackupSource],
) -> Vec<BackupSource> {
    let ignored_dirs = dirs_to_ignore(installation, nodes);
    let roots = dirs_to_search(installation, nodes);
    let root_paths: Vec<PathBuf> = roots.iter().map(|(_, root)| root.clone()).collect();
    let paths = parts.iter().map(BackupSource::path).collect();
    let mut remote_mounts = remote_mount_points();
    remote_mounts.retain(|mount| !root_paths.iter().any(|root| root.starts_with(mount)));
    let mut search = SearchRoots {
        parts,
        paths,
        roots: root_paths,
        ignored_dirs,
        remote_mounts,
        strays: Vec::new(),
        omitted_count: 0,
    };

    for (alias, root) in &roots {
        search.search_dir(alias, root, 0);
    }
    for node in nodes {
        for (key, folder) in configured_dirs(node) {
            search.record_if_stray(
                node.spec.alias.as_str(),
                &folder,
                &format!("directory of `{key}`"),
            );
        }
    }

    if search.omitted_count > 0
        && let Some(last) = search.strays.last_mut()
    {
        last.what.push_str(&format!("; {} more such directories", search.omitted_count));
    }
    search.strays
}

/// The directories that are left out of the backup on purpose.
fn dirs_to_ignore(installation: &InstallationSource, nodes: &[NodeSource]) -> Vec<PathBuf> {
    let mut dirs = installation.apart.clone();
    for node in nodes {
        dirs.extend(transient_dirs(node));
        if node.spec.role == NodeRole::DataNode {
            dirs.extend(volumes(node).iter().map(|volume| volume.join(CHUNKS)));
        }
    }
    dirs
}

/// Where the search starts, each directory with the alias of its node; empty if it has none.
fn dirs_to_search<'a>(
    installation: &InstallationSource,
    nodes: &'a [NodeSource],
) -> Vec<(&'a str, PathBuf)> {
    let mut roots: Vec<(&str, PathBuf)> = Vec::new();
    for node in nodes {
        let alias = node.spec.alias.as_str();
        if node.spec.role == NodeRole::DataNode {
            roots.extend(volumes(node).into_iter().map(|volume| (alias, volume)));
        }
        roots.push((alias, node.home.clone()));
    }
    roots.push(("", installation.work_dir.join("log")));
    // Search the working directory only inside the installation: elsewhere it may hold anything.
    if installation.work_dir.starts_with(&installation.server_dir) {
        roots.push(("", installation.work_dir.clone()));
    }
    roots
}

impl SearchRoots<'_> {
    fn search_dir(&mut self, alias: &str, folder: &Path, level: usize) {
        for path in list_subdirs(folder, &self.remote_mounts) {
            if self.has_known_descendant(&path) && level < LEVELS_MAX {
                if !self.roots.contains(&path) {
                    self.search_dir(alias, &path, level + 1);
                }
            } else {
                self.record_if_stray(alias, &path, "directory");
            }
        }
    }

    /// Whether something under this path is accounted for.
    fn has_known_descendant(&self, path: &Path) -> bool {
        let is_descendant = |other: &Path| other.starts_with(path) && other != path;
        self.paths.iter().chain(&self.ignored_dirs).any(|other| is_descendant(other))
            || self.roots.iter().any(|root| root.starts_with(path))
    }

    /// Records a directory as a stray unless it is accounted for, or empty.
    fn record_if_stray(&mut self, alias: &str, path: &Path, description: &str) {
        let is_empty = || path.list_dir().map_or(true, |mut entries| entries.next().is_none());
        if self.is_accounted_for(path) || is_empty() {
            return;
        }

        if self.strays.len() >= TOLD_MAX {
            self.omitted_count += 1;
            return;
        }
        let description =
            format!("{description} that Grayfin does not know; copy it yourself if it matters");
        let id = format!("{ID_PREFIX}{}", self.strays.len() + 1);
        self.strays.push(BackupSource::new(
            alias,
            &id,
            Optional,
            Presence::IfExists,
            &description,
            path,
        ));
    }

    /// Whether a directory is Grayfin's own, backed up, ignored, above a known one, or reported.
    fn is_accounted_for(&self, path: &Path) -> bool {
        let is_ours = path
            .file_name()
            .is_some_and(|name| name.as_encoded_bytes().starts_with(OWN_PREFIX.as_bytes()));
        // A part's path is the target of the symlink.
        let real_path = path.realpath().unwrap_or_else(|_| path.to_owned());
        let covers_path = |part: &BackupSource| part.covers(path) || part.covers(&real_path);
        is_ours
            || self.parts.iter().any(covers_path)
            || self.ignored_dirs.iter().any(|dir| path.starts_with(dir))
            || self.has_known_descendant(path)
            || self.strays.iter().any(|stray| path.starts_with(stray.path()))
    }
}

/// Lists the subdirectories, except those that are on, or link to, the mounts in `remote_mounts`.
fn list_subdirs(folder: &Path, remote_mounts: &[PathBuf]) -> Vec<PathBuf> {
    let is_remote = |path: &Path| remote_mounts.iter().any(|mount| path.starts_with(mount));
    let links_to_remote = |entry: &fs::DirEntry| {
        let is_link = entry.file_type().is_ok_and(|kind| kind.is_symlink());
        is_link && entry.path().link_target().is_ok_and(|target| is_remote(&folder.join(target)))
    };

    let entries = folder.list_dir().into_iter().flatten().flatten();
    let local_entries =
        entries.filter(|entry| !is_remote(&entry.path()) && !links_to_remote(entry));
    let mut subdirs: Vec<PathBuf> =
        local_entries.map(|entry| entry.path()).filter(|path| path.is_directory()).collect();
    subdirs.sort();
    subdirs
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn the_stray_scan_avoids_a_hung_file_server_behind_a_symlink_or_mount() {
        let dir = tempfile::tempdir().unwrap();
        let (home, nas) = (dir.path().join("home"), dir.path().join("nas"));
        for folder in [&home.join("own"), &home.join("mounted"), &nas.join("backups")] {
            fs::create_dir_all(folder).unwrap();
        }
        symlink(nas.join("backups"), home.join("link")).unwrap();
        symlink("own", home.join("other")).unwrap();
        let own = [home.join("own"), home.join("other")];
        let far = [nas, home.join("mounted")];
        let found = list_subdirs(&home, &far);
        assert!(found.len() == 2 && own.iter().all(|it| found.contains(it)), "{found:?}");
    }
}
