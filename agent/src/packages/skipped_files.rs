//! Predicts which files an upgrade could not install, from the directories of the zips. Nothing is
//! unpacked, so preflight can do it.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use grayfin_proto::packages::{ArchiveEntry, EntryKind};
use grayfin_types::{
    Code, DdbVersion, host::Problem, packages::PluginArchiveName, plan::UpgradeMode,
};

use crate::{
    config::Installation,
    files::{PathExt, RealDisk, volumes::nested_mounts},
    packages::{
        BINARY, Error, NEVER, PluginOverlay,
        edits::{Checksum, ChecksumCache, PackageIndex},
        local_platform,
        obstacles::{InstalledTree, Obstacle, ObstacleKind, PluginsInUse, is_optional, plugin_of},
        plugins::{PLUGINS, is_outdated},
    },
};

/// At most so many obstacles of a kind are reported: `chattr -R` makes one of each file.
const REPORTED_MAX: usize = 5;

#[derive(Debug)]
pub struct SkippedFileScan<'a> {
    pub installation: &'a Installation,
    /// What the upgrade leaves alone in any case: the nodes' own files, and kept edits.
    pub untouched_paths: &'a [PathBuf],
    pub plugins_in_use: &'a PluginsInUse,
    pub cache: &'a ChecksumCache,
}

/// One problem for each obstacle.
#[derive(Debug, Default)]
pub struct SkippedFiles {
    /// Files of the server, or of a plugin that is in use or was added.
    pub needed: Vec<Problem>,
    pub optional: Vec<Problem>,
}

impl SkippedFileScan<'_> {
    pub fn run(&self, target: &DdbVersion) -> Result<SkippedFiles, Error> {
        let server_dir = &self.installation.server_dir;
        let mounts = nested_mounts(server_dir);
        let tree = InstalledTree { server_dir, mounts: &mounts };
        let overlays = self.overlays(target);

        // For each obstacle one file, and a needed one if there is any.
        let mut examples: BTreeMap<Obstacle, (bool, PathBuf)> = BTreeMap::new();
        for entry in self.entries(target, &overlays)? {
            let Some(obstacle) = self.find_obstacle(&tree, &entry)? else { continue };
            let is_needed = !is_optional(&entry.path)
                || overlays.iter().any(|it| entry.path.starts_with(&it.dir))
                || plugin_of(&entry.path).is_some_and(|dir| self.plugins_in_use.contains(dir));
            let example =
                examples.entry(obstacle).or_insert_with(|| (is_needed, entry.path.clone()));
            if is_needed && !example.0 {
                *example = (true, entry.path);
            }
        }

        let mut skipped = SkippedFiles::default();
        for (obstacle, (is_needed, file)) in examples {
            let problems = if is_needed { &mut skipped.needed } else { &mut skipped.optional };
            if problems.len() < REPORTED_MAX {
                let subject = obstacle.path.display().to_string();
                problems.push(Problem {
                    code: Code::UpgradeFailed,
                    subject,
                    detail: obstacle.describe(&file),
                });
            }
        }
        Ok(skipped)
    }

    /// For each plugin, the newest archive on this host that fits the target.
    fn overlays(&self, target: &DdbVersion) -> Vec<PluginOverlay> {
        let Installation { package_dir, server_dir, .. } = self.installation;
        let files = package_dir.list_dir().into_iter().flatten().flatten();
        let names = files.filter_map(|it| PluginArchiveName::parse(it.file_name().to_str()?));
        let mut names = Vec::from_iter(names.filter(|it| it.fits(local_platform(), target)));
        names.sort_by(|a, b| a.numbers.cmp(&b.numbers));

        let newest =
            BTreeMap::from_iter(names.iter().map(|it| (it.plugin.to_ascii_lowercase(), it)));
        newest.values().map(|name| PluginOverlay::new(server_dir, package_dir, name)).collect()
    }

    /// The files and links that the upgrade is to install.
    fn entries(
        &self,
        target: &DdbVersion,
        overlays: &[PluginOverlay],
    ) -> Result<Vec<ArchiveEntry>, Error> {
        let Installation { package_dir, server_dir, .. } = self.installation;
        let mut package = PackageIndex::open(package_dir, target)?;
        let mut entries = package.archive.entries().to_vec();

        let plugins = entries.iter().filter_map(|it| plugin_of(&it.path));
        let mut unused_dirs = BTreeSet::from_iter(plugins.map(|it| Path::new(PLUGINS).join(it)));
        unused_dirs.retain(|dir| {
            is_outdated(
                &Vec::from_iter(package.plugins_in(dir)),
                &server_dir.join(dir),
                target.release(),
            )
        });
        unused_dirs.extend(overlays.iter().map(|it| it.dir.clone()));
        entries.retain(|entry| !unused_dirs.iter().any(|dir| entry.path.starts_with(dir)));

        for overlay in overlays {
            // The check `package` reports an archive that cannot be read.
            let Ok(archive) = overlay.open(&RealDisk) else { continue };
            entries.extend(archive.entries().iter().cloned().map(|mut entry| {
                entry.path = overlay.dir.join(&entry.path);
                entry
            }));
        }

        let is_untouched = |path: &Path| {
            NEVER.iter().any(|it| path.starts_with(it))
                || self.untouched_paths.iter().any(|it| path.starts_with(it))
        };
        entries.retain(|entry| entry.kind != EntryKind::Folder && !is_untouched(&entry.path));
        if let Some(executable) = entries.iter_mut().find(|it| it.path == Path::new(BINARY)) {
            executable.path = PathBuf::from(&self.installation.executable);
        }
        Ok(entries)
    }

    fn find_obstacle(
        &self,
        tree: &InstalledTree<'_>,
        entry: &ArchiveEntry,
    ) -> Result<Option<Obstacle>, Error> {
        if entry.path == Path::new(&self.installation.executable) {
            // The interlock moves it, whatever its content. A link there has a check of its own.
            return Ok(tree.find_write_protection(&entry.path));
        }

        let obstacle = tree.find_obstacle(&entry.path, &entry.kind)?;
        let obstacle = obstacle.or_else(|| tree.find_write_protection(&entry.path));
        // The site's script may well write through links and into mounts.
        let is_relevant = |obstacle: &Obstacle| {
            self.installation.upgrade_mode == UpgradeMode::Native
                || matches!(obstacle.kind, ObstacleKind::Immutable | ObstacleKind::ReadOnlyVolume)
        };
        let installed = tree.server_dir.join(&entry.path);
        let is_current = || match &entry.kind {
            EntryKind::Link(target) => installed.link_target().is_ok_and(|it| it == *target),
            EntryKind::File | EntryKind::Folder => {
                self.cache.has_content(&installed, Checksum::of_entry(entry))
            }
        };
        Ok(obstacle.filter(|it| is_relevant(it) && !is_current()))
    }
}
