//! Finds the site's edits of shipped files, by a three-way comparison: old package, disk, new
//! package.
//!
//! Files are compared by size and CRC-32. A zip's directory has both, so no package is unpacked.
//! Before that, calendars are compared by their dates.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io,
    path::{Path, PathBuf},
};

use grayfin_proto::{
    packages::{Archive, ArchiveEntry, EntryKind, Plugin, can_be_description},
    wire::documents,
};
use grayfin_types::{
    DdbVersion,
    edited_files::{CALENDARS, CPP_RUNTIME, EditKind, EditedFiles},
    packages::PluginArchiveName,
};
use serde::{Deserialize, Serialize};

use crate::{
    config::Installation,
    files::{self, BLOCK, Disk, FileCache, PathExt, RealDisk, encode_path},
    packages::{
        BINARY, Error, INIT_SCRIPT, NEVER, PluginOverlay,
        calendars::{self, DateComparison},
        find, list, open_package,
        plugins::PLUGINS,
        read_plugin_descriptions,
    },
};

/// What these directories hold works with any version.
const DATA_DIRS: [&str; 4] = [CALENDARS, "modules", "dict", "tzdb"];

/// For calendars and the descriptions of plugins. A century of holidays takes some 30 KB.
const TEXT_BYTES_MAX: u64 = 4 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checksum {
    bytes: u64,
    crc32: u32,
}

impl Checksum {
    pub(super) const fn of_entry(entry: &ArchiveEntry) -> Self {
        Self { bytes: entry.bytes, crc32: entry.crc32 }
    }

    pub fn of_file(path: &Path) -> Result<Self, files::Error> {
        let file = RealDisk.open_read(path).map_err(files::Error::with_context("open", path))?;
        Self::of_open_file(&file, path)
    }

    fn of_open_file(file: &File, path: &Path) -> Result<Self, files::Error> {
        let mut hasher = crc32fast::Hasher::new();
        let mut buffer = vec![0; BLOCK];
        let mut bytes = 0;

        loop {
            let length = RealDisk
                .read(file, path, &mut buffer)
                .map_err(files::Error::with_context("read", path))?;
            if length == 0 {
                return Ok(Self { bytes, crc32: hasher.finalize() });
            }
            hasher.update(buffer.get(..length).unwrap_or_default());
            bytes += length as u64;
        }
    }
}

/// Spares repeated probes from reading unchanged files again.
#[derive(Debug, Default)]
pub struct ChecksumCache(FileCache<Checksum>);

impl ChecksumCache {
    /// Returns a file's checksum, cached while the file is unchanged. `None` unless the path is a
    /// regular file.
    fn get(&self, path: &Path) -> Result<Option<Checksum>, files::Error> {
        let metadata = match path.lstat() {
            Ok(metadata) if metadata.is_file() => metadata,
            Ok(_) => return Ok(None),
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
                ) =>
            {
                return Ok(None);
            }
            Err(error) => return Err(files::Error::with_context("inspect", path)(error)),
        };
        self.0.get_or_read(path, &metadata, || Checksum::of_file(path)).map(Some)
    }

    /// Whether a node that opens `path`, also through links, reads this content.
    pub fn has_content(&self, path: &Path, expected: Checksum) -> bool {
        let Ok(file) = files::open_file(path) else { return false };
        let metadata = file.metadata().ok().filter(|it| it.is_file() && it.len() == expected.bytes);
        metadata.is_some_and(|metadata| {
            self.0
                .get_or_read(path, &metadata, || Checksum::of_open_file(&file, path))
                .is_ok_and(|it| it == expected)
        })
    }
}

/// Whether a shipped file may outlive its version. What is not listed may not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FileClass {
    Data,
    /// The vendor's own upgrade keeps it.
    StartScript,
    CppRuntime,
    Software,
}

impl FileClass {
    fn of(path: &Path) -> Self {
        if DATA_DIRS.iter().any(|dir| path.starts_with(dir)) {
            Self::Data
        } else if path == Path::new("startSingle.sh") {
            Self::StartScript
        } else if path == Path::new(CPP_RUNTIME) {
            Self::CppRuntime
        } else {
            Self::Software
        }
    }
}

/// The regular files of a package.
pub(super) struct PackageIndex {
    pub(super) archive: Archive,
    files: BTreeMap<PathBuf, ArchiveEntry>,
}

impl PackageIndex {
    pub(super) fn open(package_dir: &Path, version: &DdbVersion) -> Result<Self, Error> {
        let archive = open_package(&RealDisk, &find(package_dir, version)?.path)?;
        let files = archive.entries().iter().filter(|it| it.kind == EntryKind::File);
        let files = files.map(|it| (it.path.clone(), it.clone())).collect();
        Ok(Self { archive, files })
    }

    fn checksum(&self, path: &Path) -> Option<Checksum> {
        self.files.get(path).map(Checksum::of_entry)
    }

    fn read_text(&mut self, path: &Path) -> Option<String> {
        let entry = self.files.get(path).filter(|it| it.bytes <= TEXT_BYTES_MAX)?;
        Some(documents::decode(&self.archive.read_to_vec(entry).ok()?).text)
    }

    pub(super) fn plugins_in(&mut self, dir: &Path) -> BTreeSet<Plugin> {
        let is_description =
            |path: &&PathBuf| path.parent() == Some(dir) && can_be_description(path);
        let paths = Vec::from_iter(self.files.keys().filter(is_description).cloned());
        paths.iter().filter_map(|path| Plugin::parse(&self.read_text(path)?)).collect()
    }
}

/// Compares an installation with packages in its package directory.
#[derive(Debug)]
pub struct EditScan<'a> {
    pub installation: &'a Installation,
    /// The nodes' own files and directories, which no package touches.
    pub site_paths: &'a [PathBuf],
    pub cache: &'a ChecksumCache,
    /// Skip what is never kept. That is nearly all of the bytes.
    pub only_keepable: bool,
}

impl EditScan<'_> {
    /// Finds locally edited files by comparing the installation with the packages of `base` and
    /// `target`. Without a readable package of `base`, it compares what can be kept, and
    /// `dolphindb.dos`: all other files differ between versions anyway.
    pub fn run(
        &self,
        base: Option<&DdbVersion>,
        target: &DdbVersion,
    ) -> Result<EditedFiles, Error> {
        let Installation { package_dir, server_dir, .. } = self.installation;
        let mut new_package = PackageIndex::open(package_dir, target)?;
        let mut old_package =
            base.and_then(|version| PackageIndex::open(package_dir, version).ok());
        let paths: BTreeSet<PathBuf> = match &old_package {
            Some(old_package) => {
                let paths = old_package.files.keys().chain(new_package.files.keys());
                paths.filter(|it| *it != Path::new(INIT_SCRIPT)).cloned().collect()
            }
            None => {
                let is_telling = |path: &&PathBuf| {
                    FileClass::of(path) != FileClass::Software || *path == Path::new(INIT_SCRIPT)
                };
                new_package.files.keys().filter(is_telling).cloned().collect()
            }
        };

        let base = base.filter(|_| old_package.is_some()).cloned();
        let mut edits = EditedFiles::new(base, target.clone(), BTreeMap::new());
        for path in paths.iter().filter(|path| self.is_compared(path)) {
            let Some(on_disk) = self.cache.get(&server_dir.join(path))? else { continue };
            if new_package.checksum(path) == Some(on_disk) {
                continue;
            }

            let name = encode_path(path);
            let dates = self.compare_dates(path, &mut new_package);
            let kind = match (&dates, &mut old_package) {
                (Some(DateComparison::Equal), _) => None,
                (Some(DateComparison::PackageIsNewer), _) => Some(EditKind::Superseded),
                (Some(DateComparison::InstalledIsNewer), _) => {
                    edits.newer_calendars.insert(name.clone());
                    Some(EditKind::SiteOnly)
                }
                (Some(DateComparison::Diverged(_)) | None, Some(old_package)) => {
                    self.classify(path, on_disk, old_package, &new_package)
                }
                // Without the old package, any other difference may be the site's.
                (Some(DateComparison::Diverged(_)) | None, None) => {
                    let can_be_kept = FileClass::of(path) != FileClass::Software;
                    Some(if can_be_kept { EditKind::Conflict } else { EditKind::VersionBound })
                }
            };

            if let (Some(EditKind::Conflict), Some(DateComparison::Diverged(conflict))) =
                (kind, dates)
            {
                edits.date_conflicts.insert(name.clone(), conflict);
            }
            edits.files.extend(kind.map(|kind| (name, kind)));
        }
        Ok(edits)
    }

    fn is_compared(&self, path: &Path) -> bool {
        // The check `same-software` compares the executable.
        let is_exempt = NEVER.iter().chain(&[BINARY]).any(|it| path.starts_with(it))
            || self.site_paths.iter().any(|it| path.starts_with(it))
            || self.only_keepable && FileClass::of(path) == FileClass::Software;
        // Grayfin installs nothing below a link.
        let is_link = |dir: &Path| self.installation.server_dir.join(dir).link_target().is_ok();
        !is_exempt && !path.ancestors().skip(1).filter(|it| it.file_name().is_some()).any(is_link)
    }

    /// Judges a file that differs from the new package. `None` if no edit is at stake.
    fn classify(
        &self,
        path: &Path,
        on_disk: Checksum,
        old_package: &mut PackageIndex,
        new_package: &PackageIndex,
    ) -> Option<EditKind> {
        let (in_old, in_new) = (old_package.checksum(path), new_package.checksum(path));
        // A file that matches a third package may be left over from an earlier upgrade. A data file
        // of the old package counts as edited even then: the site may have copied a calendar.
        let may_be_leftover = in_old.is_none() || FileClass::of(path) == FileClass::Software;
        let is_unedited = in_old == Some(on_disk)
            || (may_be_leftover && self.is_from_other_package(path, on_disk));
        if is_unedited {
            return None;
        }
        // A plugin's file stays in place if the new package lacks it. Separately installed plugins
        // are judged by the check `plugins`.
        if path.starts_with(PLUGINS)
            && (in_new.is_none() || self.is_installed_plugin(path, on_disk, old_package))
        {
            return None;
        }

        Some(match FileClass::of(path) {
            FileClass::Data if in_new == in_old || in_new.is_none() => EditKind::SiteOnly,
            FileClass::StartScript => EditKind::SiteOnly,
            FileClass::Data | FileClass::CppRuntime => EditKind::Conflict,
            FileClass::Software => EditKind::VersionBound,
        })
    }

    /// `None` unless the file is a calendar, and both copies can be read.
    fn compare_dates(&self, path: &Path, new_package: &mut PackageIndex) -> Option<DateComparison> {
        if !path.starts_with(CALENDARS) {
            return None;
        }
        let file = self.installation.server_dir.join(path);
        let installed = files::read_text(&file, TEXT_BYTES_MAX).ok()??;
        calendars::compare(&installed.text, &new_package.read_text(path)?)
    }

    /// Whether an earlier upgrade or a hotfix has left the file behind.
    fn is_from_other_package(&self, path: &Path, on_disk: Checksum) -> bool {
        let package_dir = &self.installation.package_dir;
        list(package_dir).unwrap_or_default().iter().any(|package| {
            PackageIndex::open(package_dir, &package.version)
                .is_ok_and(|it| it.checksum(path) == Some(on_disk))
        })
    }

    /// Whether the file is of a plugin that was installed on its own. The check `plugins` judges
    /// those.
    fn is_installed_plugin(
        &self,
        path: &Path,
        on_disk: Checksum,
        old_package: &mut PackageIndex,
    ) -> bool {
        let Installation { package_dir, server_dir, .. } = self.installation;
        let dir = PathBuf::from_iter(path.iter().take(2));
        let installed = read_plugin_descriptions(&server_dir.join(&dir)).unwrap_or_default();
        if BTreeSet::from_iter(installed) != old_package.plugins_in(&dir) {
            return true;
        }

        // An archive may name the same version as the bundled plugin.
        let entries = package_dir.list_dir().into_iter().flatten().flatten();
        let names = entries.filter_map(|it| PluginArchiveName::parse(it.file_name().to_str()?));
        let overlays = names.map(|name| PluginOverlay::new(server_dir, package_dir, &name));
        let mut archives =
            overlays.filter(|it| it.dir == dir).filter_map(|it| it.open(&RealDisk).ok());
        archives.any(|archive| {
            archive
                .entries()
                .iter()
                .any(|it| dir.join(&it.path) == path && Checksum::of_entry(it) == on_disk)
        })
    }
}
