//! What keeps a file of a package from being installed: a link, a mount or an immutable flag.
//!
//! Preflight and the dry run of the step `stage` both decide by this module. A file that equals the
//! package's needs no installing. Any other is needed unless it [is optional](is_optional).

use std::{
    collections::BTreeSet,
    fs::{File, Metadata},
    io::ErrorKind,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use grayfin_proto::packages::{EntryKind, is_contained_link};
use grayfin_types::{packages::is_plugin_dir, text::shell_quote};
use rustix::fs::{IFlags, Mode, OFlags, StatVfsMountFlags, ioctl_getflags};

use crate::{
    files::{Error as FilesError, PathExt, display_path, open_file},
    packages::plugins::PLUGINS,
};

/// Directories to which sites add their own files.
const SITES_OWN: [&str; 4] = [PLUGINS, "modules", "dict", "tzdb"];

/// Whether an upgrade may skip this path, as long as it is not of a plugin in use.
pub fn is_optional(path: &Path) -> bool {
    SITES_OWN.iter().any(|dir| path.starts_with(dir))
}

/// The name of the plugin's directory that a file is in.
pub fn plugin_of(file: &Path) -> Option<&str> {
    file.strip_prefix(PLUGINS).ok()?.parent()?.iter().next()?.to_str()
}

/// The plugins that the nodes of a host use.
#[derive(Debug, Default)]
pub struct PluginsInUse {
    /// The directories of those that are preloaded or mapped.
    pub dirs: BTreeSet<String>,
    /// The names that nodes have reported.
    pub names: Vec<String>,
}

impl PluginsInUse {
    pub fn contains(&self, dir: &str) -> bool {
        // Several directories may fit a name. It counts only if no directory in use explains it.
        let is_explained = |name: &str| self.dirs.iter().any(|used| is_plugin_dir(used, name));
        self.dirs.iter().any(|used| used.eq_ignore_ascii_case(dir))
            || self.names.iter().any(|name| is_plugin_dir(dir, name) && !is_explained(name))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ObstacleKind {
    Link,
    Mount,
    /// A directory in the place of a file, the reverse, or a special file.
    OtherType,
    /// `chattr +i` or `+a`.
    Immutable,
    ReadOnlyVolume,
}

/// A file or directory that an upgrade must not, or cannot, move or write into.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Obstacle {
    pub path: PathBuf,
    pub kind: ObstacleKind,
}

impl Obstacle {
    /// Says that it keeps `file` from being installed, and gives the remedy.
    pub fn describe(&self, file: &Path) -> String {
        let path = display_path(&self.path);
        let quoted = shell_quote(&self.path.to_string_lossy());
        let why = match self.kind {
            ObstacleKind::Link => {
                let copy = shell_quote(&format!("{}.copy", self.path.to_string_lossy()));
                format!(
                    "{path} is a link. Put a copy in its place, while the nodes keep running: `cp -aH \
                     {quoted} {copy} && rm {quoted} && mv {copy} {quoted}`"
                )
            }
            ObstacleKind::Mount => {
                format!("{path} is a mount. Unmount it, and put a copy of its files in its place")
            }
            ObstacleKind::OtherType => {
                format!("{path} is of another type than in the package. Move it away")
            }
            ObstacleKind::Immutable => {
                format!("nobody may change {path}. Allow it with `chattr -ia {quoted}`")
            }
            ObstacleKind::ReadOnlyVolume => {
                format!("{path} is mounted read-only: mount it for writing")
            }
        };
        format!("`{file}` cannot be installed: {why}", file = file.display())
    }
}

/// An installation as the target of an upgrade. Its methods take paths relative to it.
#[derive(Debug)]
pub struct InstalledTree<'a> {
    pub server_dir: &'a Path,
    /// Mount points inside it.
    pub mounts: &'a [PathBuf],
}

impl InstalledTree<'_> {
    /// Finds a link, a mount or a wrong type at `path` or above it.
    pub fn find_obstacle(
        &self,
        path: &Path,
        wanted: &EntryKind,
    ) -> Result<Option<Obstacle>, FilesError> {
        let mut ancestors = Vec::from_iter(path.ancestors().filter(|it| it.file_name().is_some()));
        while let Some(part) = ancestors.pop() {
            let installed = self.server_dir.join(part);
            let Some(metadata) = metadata_if_exists(&installed)? else { break };
            let wanted = if part == path { wanted } else { &EntryKind::Folder };
            if let Some(kind) = self.classify(part, &metadata, wanted)? {
                return Ok(Some(Obstacle { path: installed, kind }));
            }
        }
        Ok(None)
    }

    fn classify(
        &self,
        path: &Path,
        metadata: &Metadata,
        wanted: &EntryKind,
    ) -> Result<Option<ObstacleKind>, FilesError> {
        if metadata.is_symlink() {
            // A link that points inside the installation is assumed to come from an earlier package;
            // any other belongs to the site.
            let target = self.server_dir.join(path).link_target();
            let is_vendors = matches!(wanted, EntryKind::Link(_))
                && target.is_ok_and(|target| is_contained_link(path, &target));
            return Ok((!is_vendors).then_some(ObstacleKind::Link));
        }

        let server =
            self.server_dir.stat().map_err(FilesError::with_context("inspect", self.server_dir))?;
        if self.mounts.iter().any(|mount| mount == path) || metadata.dev() != server.dev() {
            return Ok(Some(ObstacleKind::Mount));
        }
        let fits =
            if *wanted == EntryKind::Folder { metadata.is_dir() } else { metadata.is_file() };
        Ok((!fits).then_some(ObstacleKind::OtherType))
    }

    /// Finds what forbids replacing or creating `path`: its own flags, or those of its directory.
    pub fn find_write_protection(&self, path: &Path) -> Option<Obstacle> {
        let stats = rustix::fs::statvfs(self.server_dir);
        if stats.is_ok_and(|it| it.f_flag.contains(StatVfsMountFlags::RDONLY)) {
            return Some(Obstacle {
                path: self.server_dir.to_owned(),
                kind: ObstacleKind::ReadOnlyVolume,
            });
        }

        let installed = self.server_dir.join(path);
        let dir = installed.ancestors().skip(1).find(|it| it.entry_exists())?;
        let immutable = [dir, &installed].into_iter().find(|it| is_immutable(it))?;
        Some(Obstacle { path: immutable.to_owned(), kind: ObstacleKind::Immutable })
    }
}

fn is_immutable(path: &Path) -> bool {
    let dir = rustix::fs::open(path, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty());
    let Ok(handle) = dir.map(File::from).or_else(|_| open_file(path)) else { return false };

    // Query the flags only of a regular file or directory. The database's account may have put a
    // link to a device there, for which the ioctl means something else.
    let is_file_or_dir =
        handle.metadata().is_ok_and(|metadata| metadata.is_file() || metadata.is_dir());
    is_file_or_dir
        && ioctl_getflags(handle)
            .is_ok_and(|flags| flags.intersects(IFlags::IMMUTABLE | IFlags::APPEND))
}

pub fn metadata_if_exists(path: &Path) -> Result<Option<Metadata>, FilesError> {
    match path.lstat() {
        Ok(metadata) => Ok(Some(metadata)),
        Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        Err(e) => Err(FilesError::with_context("inspect", path)(e)),
    }
}
