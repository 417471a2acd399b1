//! The installation as an upgrade will leave it, made of symbolic links in a temporary directory.
//!
//! DolphinDB's account may be unable to reach the unpacked package by its path. So links lead there
//! through `/proc/self/cwd`, and work only for a process that has entered that directory.

use std::{
    collections::BTreeSet,
    fs::{self, Permissions},
    io,
    os::unix::fs::{PermissionsExt, symlink},
    path::{Path, PathBuf},
};

use grayfin_proto::packages::is_contained_link;
use tempfile::TempDir;

use crate::{
    files::PathExt,
    packages::{
        BINARY,
        plugins::{PLUGINS, described_library},
    },
};

/// The executable's name in the preview. The vendor's stop script kills whatever has the real one
/// among its arguments.
const EXECUTABLE: &str = "grayfin-executable";

/// What an upgrade does to the files of an installation, by their relative paths.
#[derive(Debug, Default)]
pub struct FileChanges {
    /// Files and links of the package. The executable has the package's name for it.
    pub installed: BTreeSet<PathBuf>,
    pub retired: BTreeSet<PathBuf>,
}

impl FileChanges {
    fn contains(&self, path: &Path) -> bool {
        self.installed.contains(path) || self.retired.contains(path)
    }
}

#[derive(Debug)]
pub struct Preview {
    root: TempDir,
    /// The installation, without links in its path.
    server_dir: PathBuf,
    /// The unpacked package's `server`.
    pub package_dir: PathBuf,
    pub changes: FileChanges,
}

impl Preview {
    pub fn create(server_dir: &Path, package_dir: &Path, changes: FileChanges) -> io::Result<Self> {
        // Not `TMPDIR`, which may be private.
        let root = tempfile::Builder::new().prefix("grayfin-preview-").tempdir_in("/tmp")?;
        symlink(through_cwd(Path::new(BINARY)), root.path().join(EXECUTABLE))?;

        let (server_dir, package_dir) = (server_dir.realpath()?, package_dir.to_owned());
        let preview = Self { root, server_dir, package_dir, changes };
        preview.link_files()?;
        Ok(preview)
    }

    /// A directory in which something changes gets a link for each entry. Any other is one link.
    fn link_files(&self) -> io::Result<()> {
        let FileChanges { installed, retired } = &self.changes;
        let parents = installed.iter().chain(retired).flat_map(|it| it.ancestors().skip(1));
        let dirs = BTreeSet::from_iter(parents.chain([Path::new("")]));

        for dir in &dirs {
            fs::create_dir_all(self.path(dir))?;
            fs::set_permissions(self.path(dir), Permissions::from_mode(0o755))?;
            for entry in self.server_dir.join(dir).list_dir().into_iter().flatten() {
                let path = dir.join(entry?.file_name());
                if !dirs.contains(&*path) && !self.changes.contains(&path) {
                    self.link(&path, self.server_dir.join(&path))?;
                }
            }
        }
        installed.iter().try_for_each(|path| self.link(path, through_cwd(path)))
    }

    /// A link that stays inside the installation is copied, so that it leads to the future file.
    fn link(&self, path: &Path, target: PathBuf) -> io::Result<()> {
        let own_target = self.source(path).link_target().ok();
        let own_target = own_target.filter(|target| is_contained_link(path, target));
        symlink(own_target.unwrap_or(target), self.path(path))
    }

    /// Where a file of the installation is in the preview.
    pub fn path(&self, relative: &Path) -> PathBuf {
        self.root.path().join(relative)
    }

    /// The name under which a loader gets the executable.
    pub fn executable_link(&self) -> PathBuf {
        self.path(Path::new(EXECUTABLE))
    }

    /// Where the future content of a file is now.
    pub fn source(&self, relative: &Path) -> PathBuf {
        let is_new = self.changes.installed.contains(relative);
        if is_new { &self.package_dir } else { &self.server_dir }.join(relative)
    }

    /// The counterpart of a path in the installation. Any other path stays as it is.
    pub fn translate(&self, path: &Path) -> PathBuf {
        let real_path = path.realpath().unwrap_or_else(|_| path.to_owned());
        real_path
            .strip_prefix(&self.server_dir)
            .map_or_else(|_| path.to_owned(), |it| self.path(it))
    }

    /// The relative path of an installed file that the upgrade replaces or retires; `None` for any
    /// other file.
    pub fn as_outdated(&self, file: &Path) -> Option<PathBuf> {
        let dir = file.parent()?.realpath().ok()?;
        let relative = dir.strip_prefix(&self.server_dir).ok()?.join(file.file_name()?);
        self.changes.contains(&relative).then_some(relative)
    }

    /// Replaces the preview's paths in a text by those relative to the installation.
    pub fn relativize(&self, text: &str) -> String {
        text.replace(&format!("{}/", self.root.path().display()), "").replace(EXECUTABLE, BINARY)
    }

    /// The names of the plugins' directories.
    pub fn plugin_dirs(&self) -> Vec<String> {
        self.names_in(Path::new(PLUGINS))
    }

    /// The libraries that the descriptions in a plugin's directory name, relative to the installation.
    pub fn plugin_libraries(&self, plugin: &str) -> BTreeSet<PathBuf> {
        let dir = Path::new(PLUGINS).join(plugin);
        let files = self.names_in(&dir).into_iter().map(|name| self.source(&dir.join(name)));
        files.filter_map(|file| Some(dir.join(described_library(&file)?))).collect()
    }

    fn names_in(&self, dir: &Path) -> Vec<String> {
        let entries = self.path(dir).list_dir().into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
    }
}

fn through_cwd(relative: &Path) -> PathBuf {
    Path::new("/proc/self/cwd").join(relative)
}
