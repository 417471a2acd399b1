//! Plugins on disk: those that are installed, those of an unpacked package, and plugin archives.

use std::{
    fs,
    io::{self, Read},
    path::{Path, PathBuf},
};

use grayfin_proto::{
    packages::{Archive, DESCRIPTION_BYTES, Plugin, TOP, can_be_description},
    wire::documents,
};
use grayfin_types::packages::PluginArchiveName;

use crate::{
    files::{Disk, IoControl, hash_file, open_file},
    packages::{Error, PluginOverlay, StagedPackage, open_zip},
};

/// The directory in which each plugin has a subdirectory.
pub(super) const PLUGINS: &str = "plugins";

impl PluginOverlay {
    /// The archive names the directory, as in the vendor's installer. One that differs only in case
    /// is kept, because scripts load a plugin by its path.
    pub fn new(server_dir: &Path, package_dir: &Path, name: &PluginArchiveName) -> Self {
        let mut dirs = list_dir(&server_dir.join(PLUGINS)).unwrap_or_default();
        dirs.sort_by_key(|dir| (!dir.ends_with(&name.plugin), dir.clone()));
        let installed_name = dirs
            .iter()
            .filter_map(|dir| dir.file_name())
            .find(|dir| dir.eq_ignore_ascii_case(&name.plugin));
        let dir = Path::new(PLUGINS).join(installed_name.unwrap_or_else(|| name.plugin.as_ref()));
        Self { archive: package_dir.join(&name.file), dir }
    }

    pub(super) fn open(&self, disk: &dyn Disk) -> Result<Archive, Error> {
        Ok(Archive::open_plugin(open_zip(disk, &self.archive)?, &self.archive)?)
    }
}

/// Verifies a plugin archive against its name and `expected`, its SHA-256. Returns its unpacked
/// size.
pub fn inspect_plugin(
    disk: &dyn Disk,
    path: &Path,
    name: &PluginArchiveName,
    expected: &str,
    control: &IoControl,
) -> Result<u64, Error> {
    let (actual, _) = hash_file(disk, path, control)?;
    if !actual.eq_ignore_ascii_case(expected) {
        return Err(Error::Differs {
            path: path.to_owned(),
            found: actual,
            expected: expected.to_owned(),
        });
    }
    let mut archive = Archive::open_plugin(open_zip(disk, path)?, path)?;
    archive.inspect_plugin::<Error>(name, &mut |bytes| Ok(control.advance(bytes)?))?;
    Ok(archive.unpacked_bytes())
}

impl StagedPackage {
    /// Skips each bundled plugin that was built for another release, where the installed one was
    /// built for this release. Returns their directories. Installing the rest does not change
    /// the result.
    pub fn skip_outdated_plugins(&mut self, server_dir: &Path) -> Vec<PathBuf> {
        let target = self.version.release();

        let paths = self.entries.iter().filter_map(|entry| entry.relative_path());
        let mut outdated_dirs: Vec<PathBuf> = paths
            .filter_map(|path| Some(path.strip_prefix(TOP).ok()?.to_path_buf()))
            .filter(|path| path.parent() == Some(Path::new(PLUGINS)))
            .collect();
        outdated_dirs.retain(|folder| {
            let bundled = read_plugin_descriptions(&self.root.join(TOP).join(folder));
            is_outdated(&bundled.unwrap_or_default(), &server_dir.join(folder), target)
        });
        self.skip(&outdated_dirs)
    }

    /// Skips the entries at and below these paths, which are relative to the installation. Returns
    /// the paths that had any.
    pub fn skip(&mut self, paths: &[PathBuf]) -> Vec<PathBuf> {
        let mut skipped_paths = paths.to_vec();
        skipped_paths.retain(|path| {
            let path = Path::new(TOP).join(path);
            let previous_len = self.entries.len();
            self.entries.retain(|it| !it.relative_path().is_some_and(|it| it.starts_with(&path)));
            self.entries.len() < previous_len
        });
        skipped_paths
    }
}

/// Whether a bundled plugin is for another release than `target`, and the installed one for that.
pub(super) fn is_outdated(bundled: &[Plugin], installed_dir: &Path, target: [u16; 3]) -> bool {
    let releases = |plugins: &[Plugin]| Vec::from_iter(plugins.iter().filter_map(Plugin::release));
    let bundled_releases = releases(bundled);
    !bundled_releases.is_empty()
        && !bundled_releases.contains(&target)
        && releases(&read_plugin_descriptions(installed_dir).unwrap_or_default()).contains(&target)
}

/// Lists the plugins whose description files are in a directory. A missing directory has none.
pub fn read_plugin_descriptions(folder: &Path) -> Result<Vec<Plugin>, String> {
    let mut plugins = Vec::new();
    for file in
        list_dir(folder)?.into_iter().filter(|path| can_be_description(path) && path.is_file())
    {
        let head = read_head(&file).map_err(|error| format!("`{}`: {error}", file.display()))?;
        plugins.extend(Plugin::parse(&documents::decode(&head).text));
    }
    plugins.sort();
    plugins.dedup();
    Ok(plugins)
}

/// Lists the plugins of a `plugins` directory, each under the name of its subdirectory.
pub fn list_installed_plugins(folder: &Path) -> Result<Vec<Plugin>, String> {
    let mut plugins = Vec::new();
    // `odbc.bak` beside `odbc` is a spare copy.
    let is_spare = |dir: &Path| dir.extension().is_some() && dir.with_extension("").is_dir();
    for dir in list_dir(folder)?.into_iter().filter(|path| path.is_dir() && !is_spare(path)) {
        plugins.extend(
            read_plugin_descriptions(&dir)?.into_iter().map(|it| it.named_after(dir.file_name())),
        );
    }
    Ok(plugins)
}

/// The library that a plugin's description names; `None` for any other file.
pub(super) fn described_library(file: &Path) -> Option<String> {
    let head = read_head(Some(file).filter(|it| can_be_description(it))?).ok()?;
    Some(Plugin::library(&documents::decode(&head).text)?.to_owned())
}

/// Reads only the beginning of a file: dictionaries and samples may be stored next to a
/// description.
fn read_head(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    open_file(path)?.take(DESCRIPTION_BYTES).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn list_dir(folder: &Path) -> Result<Vec<PathBuf>, String> {
    match fs::read_dir(folder) {
        Ok(entries) => Ok(entries.flatten().map(|entry| entry.path()).collect()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(format!("`{}`: {error}", folder.display())),
    }
}
