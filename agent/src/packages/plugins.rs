//! Plugins on disk: those that are installed, and those of an unpacked package.

use std::{
    fs,
    io::{self, Read},
    path::{Path, PathBuf},
};

use grayfin_proto::{
    documents,
    packages::{DESCRIPTION_BYTES, Plugin, TOP, can_be_description},
};

use crate::{files::open_file, packages::StagedPackage};

/// The directory in which each plugin has a subdirectory.
const PLUGINS: &str = "plugins";

impl StagedPackage {
    /// Skips each bundled plugin that was built for another release, where the installed one was built for this
    /// release. Returns their directories. Installing the rest does not change the result.
    pub fn skip_outdated_plugins(&mut self, server_dir: &Path) -> Vec<PathBuf> {
        let target = self.version.release();
        let releases = |folder: PathBuf| -> Vec<[u16; 3]> {
            read_plugin_descriptions(&folder)
                .unwrap_or_default()
                .iter()
                .filter_map(Plugin::release)
                .collect()
        };
        let paths = self.entries.iter().filter_map(|entry| entry.relative_path());
        let mut skipped: Vec<PathBuf> = paths
            .filter_map(|path| Some(path.strip_prefix(TOP).ok()?.to_path_buf()))
            .filter(|path| path.parent() == Some(Path::new(PLUGINS)))
            .collect();
        skipped.retain(|folder| {
            let bundled = releases(self.root.join(TOP).join(folder));
            !bundled.is_empty()
                && !bundled.contains(&target)
                && releases(server_dir.join(folder)).contains(&target)
        });
        self.skip(&skipped)
    }

    /// Skips the entries at and below these paths, which are relative to the installation. Returns the paths that had any.
    pub fn skip(&mut self, paths: &[PathBuf]) -> Vec<PathBuf> {
        let mut skipped = paths.to_vec();
        skipped.retain(|path| {
            let (path, before) = (Path::new(TOP).join(path), self.entries.len());
            self.entries.retain(|it| !it.relative_path().is_some_and(|it| it.starts_with(&path)));
            self.entries.len() < before
        });
        skipped
    }
}

/// Lists the plugins whose description files are in a directory. A missing directory has none.
pub fn read_plugin_descriptions(folder: &Path) -> Result<Vec<Plugin>, String> {
    let mut found = Vec::new();
    for file in
        list_dir(folder)?.into_iter().filter(|path| can_be_description(path) && path.is_file())
    {
        let head = read_head(&file).map_err(|error| format!("`{}`: {error}", file.display()))?;
        found.extend(Plugin::parse(&documents::decode(&head).text));
    }
    found.sort();
    found.dedup();
    Ok(found)
}

/// Lists the plugins of a `plugins` directory, where each has its own subdirectory.
pub fn list_installed_plugins(folder: &Path) -> Result<Vec<Plugin>, String> {
    let mut found = Vec::new();
    for plugin in list_dir(folder)?.into_iter().filter(|path| path.is_dir()) {
        found.extend(read_plugin_descriptions(&plugin)?);
    }
    Ok(found)
}

/// Reads only the beginning of a file: dictionaries and samples may be stored next to a description.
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
