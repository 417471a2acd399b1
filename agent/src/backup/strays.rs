//! Folders where a node may keep state that no part accounts for.
//!
//! The manual does not name every folder, and the next version may have another one. What is found here is
//! not copied, for it may be anything, and of any size; the plan names it, so that a person can decide.

use std::{
    fs,
    path::{Path, PathBuf},
};

use grayfin_types::facts::{BackupClass, NodeRole};

use super::{
    nodes::{CHUNKS, configured_folders, passing, volumes},
    selection::{InstallationSource, NodeSource, Part},
};
use crate::{discover::remote, files::LookAt, process::installation::OWN_PREFIX};

/// What their ids begin with.
pub(super) const STRAY: &str = "stray";
/// More of one host are not told: somebody keeps other things there.
const TOLD_MAX: usize = 20;
/// Below a node's home: `log/NAME` is the deepest default.
const LEVELS_MAX: usize = 4;

/// What is looked through, and what is accounted for there.
struct Search<'a> {
    parts: &'a [Part],
    /// Where they are.
    paths: Vec<PathBuf>,
    /// Looked through by themselves.
    roots: Vec<PathBuf>,
    /// Data, caches and what is rewritten at each start.
    known: Vec<PathBuf>,
    /// Other machines' file systems on which no node works. One may be silent for days, and nobody looks there.
    far: Vec<PathBuf>,
    found: Vec<Part>,
    /// Found beyond [`TOLD_MAX`].
    more: usize,
}

/// Looks into the homes and volumes of nodes, into the folder in which they work, and at each folder that their configuration names. Blocks for
/// a few dozen look-ups.
pub(super) fn find(
    installation: &InstallationSource,
    nodes: &[NodeSource],
    parts: &[Part],
) -> Vec<Part> {
    let mut known = installation.apart.clone();
    let mut roots: Vec<(&str, PathBuf)> = Vec::new();
    for node in nodes {
        let alias = node.spec.alias.as_str();
        known.extend(passing(node));
        if node.spec.role == NodeRole::DataNode {
            let volumes = volumes(node);
            known.extend(volumes.iter().map(|volume| volume.join(CHUNKS)));
            roots.extend(volumes.into_iter().map(|volume| (alias, volume)));
        }
        roots.push((alias, node.home.clone()));
    }
    roots.push(("", installation.work_dir.join("log")));
    // Somebody may have started a node in a folder where other things lie.
    if installation.work_dir.starts_with(&installation.server_dir) {
        roots.push(("", installation.work_dir.clone()));
    }
    let places: Vec<PathBuf> = roots.iter().map(|(_, root)| root.clone()).collect();
    let paths = parts.iter().map(Part::path).collect();
    let mut far = remote();
    far.retain(|mount| !places.iter().any(|root| root.starts_with(mount)));
    let mut search = Search { parts, paths, roots: places, known, far, found: Vec::new(), more: 0 };
    for (alias, root) in &roots {
        search.look_through(alias, root, 0);
    }
    for node in nodes {
        for (key, folder) in configured_folders(node) {
            search.look_at(node.spec.alias.as_str(), &folder, &format!("folder of `{key}`"));
        }
    }
    if let Some(last) = search.found.last_mut().filter(|_| search.more > 0) {
        last.what.push_str(&format!("; {} more such folders", search.more));
    }
    search.found
}

impl Search<'_> {
    fn look_through(&mut self, alias: &str, folder: &Path, level: usize) {
        for path in folders(folder, &self.far) {
            if self.leads_on(&path) && level < LEVELS_MAX {
                if !self.roots.contains(&path) {
                    self.look_through(alias, &path, level + 1);
                }
            } else {
                self.look_at(alias, &path, "folder");
            }
        }
    }

    /// Something below it is accounted for.
    fn leads_on(&self, path: &Path) -> bool {
        let below = |it: &Path| it.starts_with(path) && it != path;
        self.paths.iter().chain(&self.known).any(|known| below(known))
            || self.roots.iter().any(|root| root.starts_with(path))
    }

    /// Notes a folder unless it is accounted for, or empty.
    fn look_at(&mut self, alias: &str, path: &Path, what: &str) {
        let ours = path
            .file_name()
            .is_some_and(|name| name.as_encoded_bytes().starts_with(OWN_PREFIX.as_bytes()));
        // A part is where a link leads.
        let real = path.real().unwrap_or_else(|_| path.to_owned());
        let accounted = ours
            || self.parts.iter().any(|part| part.covers(path) || part.covers(&real))
            || self.known.iter().any(|known| path.starts_with(known))
            || self.leads_on(path)
            || self.found.iter().any(|stray| path.starts_with(stray.path()));
        let is_empty = || path.names().map_or(true, |mut entries| entries.next().is_none());
        if accounted || is_empty() {
            return;
        }
        if self.found.len() >= TOLD_MAX {
            self.more += 1;
            return;
        }
        let what = format!("{what} that Grayfin does not know; copy it yourself if it matters");
        let id = format!("{STRAY}{}", self.found.len() + 1);
        self.found.push(Part::new(alias, &id, BackupClass::Optional, false, &what, path));
    }
}

/// Lists the folders in one, but for those that are, or lead to, file systems that are `far`.
fn folders(folder: &Path, far: &[PathBuf]) -> Vec<PathBuf> {
    let is_far = |path: &Path| far.iter().any(|mount| path.starts_with(mount));
    let leads_away = |entry: &fs::DirEntry| {
        let is_link = entry.file_type().is_ok_and(|kind| kind.is_symlink());
        is_link && entry.path().points_to().is_ok_and(|target| is_far(&folder.join(target)))
    };
    let entries = folder.names().into_iter().flatten().flatten();
    let near = entries.filter(|entry| !is_far(&entry.path()) && !leads_away(entry));
    let mut found: Vec<PathBuf> =
        near.map(|entry| entry.path()).filter(|path| path.is_folder()).collect();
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
        let found = folders(&home, &far);
        assert!(found.len() == 2 && own.iter().all(|it| found.contains(it)), "{found:?}");
    }
}
