//! DolphinDB packages on a host: finding, inspecting and unpacking them.
//!
//! `grayfin_proto::packages` validates the zip, for the command line as well.

mod calendars;
mod download;
pub mod edits;
pub mod loader;
pub mod obstacles;
mod plugins;
pub mod preview;
mod repack;
pub mod skipped_files;
mod unpacked;

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
};

use grayfin_proto::packages::{Archive, EntryKind, InvalidPackage};
pub use grayfin_proto::packages::{BINARY, INIT_SCRIPT, Plugin, TOP};
use grayfin_types::{
    Code, DdbVersion,
    packages::{Platform, file_name, parse_name},
};

use crate::files::{self, Disk, IoControl, hash_file};

pub use download::{FetchError, FetchedPackages, PackageToFetch, PartialDownload};
pub use plugins::{inspect_plugin, list_installed_plugins, read_plugin_descriptions};
pub use unpacked::{
    OLD_PREFIX, PluginOverlay, STAGE_PREFIX, StagedPackage, UnpackOptions, adjacent_dir,
    is_staging_dir_name, old_tree_token, staging_dir,
};

/// Package contents that an upgrade never touches: the site's configuration, licence and work
/// directory.
pub(crate) const NEVER: [&str; 3] = ["clusterDemo", "dolphindb.cfg", "dolphindb.lic"];

/// Why a package cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(
        "no package `{file}` in `{}`: copy it there, or let the coordinator serve it",
        folder.display()
    )]
    Missing {
        /// Its name.
        file: String,
        /// Where it should be.
        folder: PathBuf,
    },
    /// It is damaged, unsafe, or not what its name says.
    #[error(transparent)]
    Invalid(#[from] InvalidPackage),
    /// It is not the one that the plan names.
    #[error(
        "the package `{}` has SHA-256 {found}, but the plan says {expected}: copy the same file to every host",
        path.display()
    )]
    Differs {
        /// The package's file.
        path: PathBuf,
        found: String,
        /// The SHA-256 in the plan.
        expected: String,
    },
    /// A file could not be read or written.
    #[error(transparent)]
    Files(#[from] files::Error),
}

impl Error {
    pub fn code(&self) -> Code {
        match self {
            Self::Missing { .. } => Code::PackageMissing,
            Self::Invalid(invalid) => invalid.code(),
            Self::Differs { .. } => Code::PackageDiffers,
            Self::Files(e) if e.is_no_space() => Code::DiskTooSmall,
            Self::Files(files::Error::Stopped) => Code::Aborted,
            Self::Files(_) => Code::PackageCorrupt,
        }
    }
}

/// The package platform of this machine.
pub fn local_platform() -> Platform {
    if rustix::system::uname().machine().to_bytes() == b"aarch64" {
        Platform::Arm64
    } else {
        Platform::Linux64
    }
}

/// A package in a directory, known by its name alone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PackageFile {
    /// Where it is.
    pub path: PathBuf,
    /// The version in its file name.
    pub version: DdbVersion,
    /// The platform in its file name.
    pub platform: Platform,
    /// The file's size in bytes.
    pub bytes: u64,
}

/// Lists the packages in a directory, oldest version first. Other files are skipped. A missing
/// directory has none: it is created by the first download.
pub fn list(folder: &Path) -> Result<Vec<PackageFile>, Error> {
    let mut packages = Vec::new();
    let list_error = |e: io::Error| files::Error::with_context("list", folder)(e);
    let entries = match fs::read_dir(folder) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(packages),
        other => other.map_err(list_error)?,
    };

    for entry in entries {
        let entry = entry.map_err(list_error)?;
        let Some((platform, version)) = entry.file_name().to_str().and_then(parse_name) else {
            continue;
        };
        let path = entry.path();
        // A dangling or looping symlink is no package, and must not hide the others.
        let Ok(metadata) = fs::metadata(&path) else { continue };
        if metadata.is_file() {
            packages.push(PackageFile { path, version, platform, bytes: metadata.len() });
        }
    }

    packages.sort_by(|a, b| a.version.cmp(&b.version));
    Ok(packages)
}

/// Finds the package of a version for this machine.
pub fn find(folder: &Path, version: &DdbVersion) -> Result<PackageFile, Error> {
    let platform = local_platform();
    let file = file_name(version, platform);
    let path = folder.join(&file);
    match fs::metadata(&path) {
        Ok(metadata) if metadata.is_file() => {
            Ok(PackageFile { path, version: version.clone(), platform, bytes: metadata.len() })
        }
        Ok(_) => Err(InvalidPackage::unusable(&path, "it is not a regular file").into()),
        Err(e) if e.kind() == io::ErrorKind::NotFound => {
            Err(Error::Missing { file, folder: folder.to_path_buf() })
        }
        Err(e) => Err(files::Error::with_context("inspect", path)(e).into()),
    }
}

/// The result of inspecting a package.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Inspection {
    /// SHA-256 of the file in hex.
    pub sha256: String,
    /// Bytes of all entries unpacked.
    pub unpacked_bytes: u64,
    /// Its plugins as `name version`; an unknown version is empty.
    pub plugins: Vec<(String, String)>,
}

/// Reads a whole package: its SHA-256, every entry's name, kind and checksum, its unpacked size,
/// and what it shows about its version.
pub fn inspect(
    disk: &dyn Disk,
    path: &Path,
    claimed_version: &DdbVersion,
    control: &IoControl,
) -> Result<Inspection, Error> {
    let (sha256, _) = hash_file(disk, path, control)?;
    let mut archive = open_package(disk, path)?;
    let plugins = archive.inspect::<Error>(local_platform(), claimed_version, &mut |bytes| {
        Ok(control.advance(bytes)?)
    })?;
    let plugins = plugins.into_iter().map(Plugin::into_pair).collect();
    Ok(Inspection { sha256, unpacked_bytes: archive.unpacked_bytes(), plugins })
}

/// Lists the paths under `server/` of all files and links in a package, from the zip's central
/// directory alone.
pub fn list_names(disk: &dyn Disk, path: &Path) -> Result<BTreeSet<PathBuf>, Error> {
    let archive = open_package(disk, path)?;
    let files = archive.entries().iter().filter(|entry| entry.kind != EntryKind::Folder);
    Ok(files.map(|entry| entry.path.clone()).collect())
}

/// Reads one file of a package, by its path below `server/`; none if there is none of at most `max`
/// bytes.
pub fn read_file(
    disk: &dyn Disk,
    package: &Path,
    file: &str,
    max: u64,
) -> Result<Option<Vec<u8>>, Error> {
    let mut archive = open_package(disk, package)?;
    let entry = archive.entries().iter().find(|entry| entry.path == Path::new(file));
    let entry = entry.filter(|entry| entry.kind == EntryKind::File && entry.bytes <= max).cloned();
    Ok(entry.map(|entry| archive.read_to_vec(&entry)).transpose()?)
}

/// Whether the vendor's upgrade script can unpack a package as it is.
pub fn has_vendor_layout(disk: &dyn Disk, path: &Path) -> Result<bool, Error> {
    Ok(open_package(disk, path)?.is_plain())
}

fn open_package(disk: &dyn Disk, path: &Path) -> Result<Archive, Error> {
    Ok(Archive::open(open_zip(disk, path)?, path)?)
}

fn open_zip(disk: &dyn Disk, path: &Path) -> Result<fs::File, Error> {
    match disk.open_read(path) {
        Ok(file) => Ok(file),
        Err(e) if e.kind() == io::ErrorKind::NotFound => {
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            let folder = path.parent().unwrap_or(path).to_path_buf();
            Err(Error::Missing { file: name, folder })
        }
        Err(e) => Err(files::Error::with_context("open", path)(e).into()),
    }
}

#[cfg(test)]
mod tests;
