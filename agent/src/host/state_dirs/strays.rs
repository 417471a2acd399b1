//! Directories where a node may store state that no part accounts for.
//!
//! The manual does not name every directory, and the next version may add one. They are not copied, as they may be
//! anything, and of any size; the plan lists them, so that an operator can decide.

use std::{
    fs,
    path::{Path, PathBuf},
};

use grayfin_types::{host::BackupClass::Optional, ids::NodeRole};

use super::{
    BackupSource, CHUNKS, InstallationSource, NodeSource, configured_dirs, transient_dirs, volumes,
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
    known: Vec<PathBuf>,
    /// Network file systems that no node uses. One may hang for days, so they are not searched.
    far: Vec<PathBuf>,
    found: Vec<BackupSource>,
    /// Found beyond [`TOLD_MAX`].
    more: usize,
}

/// Searches the nodes' homes, volumes and working directory, and each directory that their configuration names. Blocks
/// for a few dozen path lookups.
pub(super) fn find_strays(
    installation: &InstallationSource,
    nodes: &[NodeSource],
    parts: &[BackupSource],
) -> Vec<BackupSource> {
    let mut known = installation.apart.clone();
    let mut roots: Vec<(&str, PathBuf)> = Vec::new();
    for node in nodes {
        let alias = node.spec.alias.as_str();
        known.extend(transient_dirs(node));
        if node.spec.role == NodeRole::DataNode {
            let volumes = volumes(node);
            known.extend(volumes.iter().map(|volume| volume.join(CHUNKS)));
            roots.extend(volumes.into_iter().map(|volume| (alias, volume)));
        }
        roots.push((alias, node.home.clone()));
    }
    roots.push(("", installation.work_dir.join("log")));
    // Somebody may have started a node in a directory where other things lie.
    if installation.work_dir.starts_with(&installation.server_dir) {
        roots.push(("", installation.work_dir.clone()));
    }
    let places: Vec<PathBuf> = roots.iter().map(|(_, root)| root.clone()).collect();
    let paths = parts.iter().map(BackupSource::path).collect();
    let mut far = remote_mount_points();
    far.retain(|mount| !places.iter().any(|root| root.starts_with(mount)));
    let mut search =
        SearchRoots { parts, paths, roots: places, known, far, found: Vec::new(), more: 0 };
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
    if let Some(last) = search.found.last_mut().filter(|_| search.more > 0) {
        last.what.push_str(&format!("; {} more such directories", search.more));
    }
    search.found
}

impl SearchRoots<'_> {
    fn search_dir(&mut self, alias: &str, folder: &Path, level: usize) {
        for path in list_subdirs(folder, &self.far) {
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
        let below = |it: &Path| it.starts_with(path) && it != path;
        self.paths.iter().chain(&self.known).any(|known| below(known))
            || self.roots.iter().any(|root| root.starts_with(path))
    }

    /// Records a directory as a stray unless it is accounted for, or empty.
    fn record_if_stray(&mut self, alias: &str, path: &Path, what: &str) {
        let ours = path
            .file_name()
            .is_some_and(|name| name.as_encoded_bytes().starts_with(OWN_PREFIX.as_bytes()));
        // A part's path is the target of the symlink.
        let real = path.realpath().unwrap_or_else(|_| path.to_owned());
        let accounted = ours
            || self.parts.iter().any(|part| part.covers(path) || part.covers(&real))
            || self.known.iter().any(|known| path.starts_with(known))
            || self.has_known_descendant(path)
            || self.found.iter().any(|stray| path.starts_with(stray.path()));
        let is_empty = || path.list_dir().map_or(true, |mut entries| entries.next().is_none());
        if accounted || is_empty() {
            return;
        }
        if self.found.len() >= TOLD_MAX {
            self.more += 1;
            return;
        }
        let what = format!("{what} that Grayfin does not know; copy it yourself if it matters");
        let id = format!("{ID_PREFIX}{}", self.found.len() + 1);
        self.found.push(BackupSource::new(alias, &id, Optional, false, &what, path));
    }
}

/// Lists the subdirectories, except those that are on, or link to, the mounts in `far`.
fn list_subdirs(folder: &Path, far: &[PathBuf]) -> Vec<PathBuf> {
    let is_far = |path: &Path| far.iter().any(|mount| path.starts_with(mount));
    let leads_away = |entry: &fs::DirEntry| {
        let is_link = entry.file_type().is_ok_and(|kind| kind.is_symlink());
        is_link && entry.path().link_target().is_ok_and(|target| is_far(&folder.join(target)))
    };
    let entries = folder.list_dir().into_iter().flatten().flatten();
    let near = entries.filter(|entry| !is_far(&entry.path()) && !leads_away(entry));
    let mut found: Vec<PathBuf> =
        near.map(|entry| entry.path()).filter(|path| path.is_directory()).collect();
    found.sort();
    found
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn nobody_looks_at_a_silent_server_behind_a_link_or_a_mount() {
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
