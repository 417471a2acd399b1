//! A package unpacked next to the installation, and the verification that it is still intact.

use std::{
    collections::{BTreeMap, BTreeSet},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use grayfin_proto::packages::{Archive, ArchiveEntry, EntryKind, InvalidPackage};
use grayfin_types::DdbVersion;
use rustix::fs::{AtFlags, CWD, IFlags, Mode, OFlags, StatxFlags, ioctl_getflags};
use serde::{Deserialize, Serialize};

use crate::{
    files::{
        Attributes, Blake3BySha256, CompareOptions, ComparisonResult, Digests, Disk,
        Error as FilesError, FileKind, IoControl, ManifestError, NewEntry, OwnerPolicy, TreeEntry,
        create_dir_durably, encode_path, join_relative, read_manifest, remove_tree, rename_durably,
        volumes::mount_id, write_manifest,
    },
    packages::{BINARY, Error, TOP, open_package},
};

/// A plugin archive that is unpacked with a package, in place of the package's own copy of that
/// plugin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PluginOverlay {
    pub archive: PathBuf,
    /// The plugin's directory, relative to the installation.
    pub dir: PathBuf,
}

/// Mode of files for which the zip has none.
const FILE_MODE: u32 = 0o644;
/// Mode of directories for which the zip has none.
const FOLDER_MODE: u32 = 0o755;
/// Mode of every link.
const LINK_MODE: u32 = 0o777;

/// The disk, cancellation and file owner for unpacking a package.
#[derive(Debug)]
pub struct UnpackOptions<'a> {
    /// The disk to unpack to.
    pub disk: &'a dyn Disk,
    /// Stop flag, progress and rate limit.
    pub control: &'a IoControl,
    /// User and group that the files get.
    pub owner: (u32, u32),
    /// Verified archives that replace plugins of the package, or add to them.
    pub plugins: &'a [PluginOverlay],
}

/// Unpacks a package into `target/server`; `target` must be an existing, empty directory. Returns
/// the entries under `target`, parents first, and their BLAKE3 digests. Files are durable when this
/// returns; after a failure the caller cleans up.
fn unpack(
    options: &UnpackOptions<'_>,
    package: &Path,
    target: &Path,
) -> Result<(Vec<TreeEntry>, Blake3BySha256), Error> {
    let metadata =
        std::fs::metadata(package).map_err(FilesError::with_context("inspect", package))?;
    let mut sources = open_sources(options, package)?;
    let archive_entries: Vec<ArchiveEntry> =
        sources.iter().flat_map(|(_, entries)| entries).cloned().collect();
    let mtime_ns = crate::files::mtime_nanos(&metadata);
    let (uid, gid) = options.owner;
    let attributes = |mode| Attributes { mode, uid, gid, mtime_ns, ..Attributes::default() };

    let server_dir = target.join(TOP);
    let mut entries = Vec::new();
    let mut blake3_digests = Blake3BySha256::new();
    for (folder, mode) in dirs_with_modes(&archive_entries) {
        let path = join_relative(&server_dir, &folder);
        options
            .disk
            .create_dir(&path, FOLDER_MODE)
            .map_err(FilesError::with_context("create", &path))?;
        let path = encode_path(&join_relative(Path::new(TOP), &folder));
        entries.push(TreeEntry { path, kind: FileKind::Folder, attributes: attributes(mode) });
    }

    for (archive, source_entries) in &mut sources {
        for entry in source_entries.iter().filter(|entry| entry.kind != EntryKind::Folder) {
            let path = server_dir.join(&entry.path);
            let name = encode_path(&Path::new(TOP).join(&entry.path));
            if let EntryKind::Link(link_target) = &entry.kind {
                let attributes = attributes(LINK_MODE);
                unpack_link(options.disk, link_target, &path, &attributes)?;
                let kind = FileKind::Link { target: encode_path(link_target) };
                entries.push(TreeEntry { path: name, kind, attributes });
            } else {
                let attributes = attributes(file_mode(entry));
                let (sha256, blake3) =
                    unpack_file(options, archive, entry, &path, &attributes)?.finish();
                blake3_digests.insert(sha256.clone(), blake3);
                let kind = FileKind::File { size: entry.bytes, sha256 };
                entries.push(TreeEntry { path: name, kind, attributes });
            }
        }
    }

    finish_dirs(options, target, &entries)?;
    Ok((entries, blake3_digests))
}

fn unpack_link(
    disk: &dyn Disk,
    target: &Path,
    path: &Path,
    attributes: &Attributes,
) -> Result<(), FilesError> {
    disk.create_with_attributes(NewEntry::Link(target), path, attributes, OwnerPolicy::WhereAllowed)
        .map_err(FilesError::with_context("create", path))
}

/// Writes one file of an archive durably to `path`, and returns the digests of its content.
fn unpack_file(
    options: &UnpackOptions<'_>,
    archive: &mut Archive,
    entry: &ArchiveEntry,
    path: &Path,
    attributes: &Attributes,
) -> Result<Digests, Error> {
    let disk = options.disk;
    let file = disk.create_file(path, 0o600).map_err(FilesError::with_context("create", path))?;
    let mut digests = Digests::default();
    archive.read::<Error>(entry, &mut |bytes| {
        digests.update(bytes);
        disk.write_all(&file, path, bytes).map_err(FilesError::with_context("write", path))?;
        Ok(options.control.advance(bytes.len() as u64)?)
    })?;

    apply_attributes(disk, path, attributes)?;
    disk.sync_file(&file, path).map_err(FilesError::with_context("make durable", path))?;
    Ok(digests)
}

/// Gives the directories their attributes and makes them durable, children before their parents.
fn finish_dirs(
    options: &UnpackOptions<'_>,
    target: &Path,
    entries: &[TreeEntry],
) -> Result<(), FilesError> {
    for entry in entries.iter().rev().filter(|e| e.kind == FileKind::Folder) {
        let path = entry.relative_path().map_or_else(|| target.to_path_buf(), |p| target.join(p));
        apply_attributes(options.disk, &path, &entry.attributes)?;
        options.disk.sync_dir(&path).map_err(FilesError::with_context("make durable", &path))?;
    }
    options.disk.sync_dir(target).map_err(FilesError::with_context("make durable", target))
}

/// Opens the package and the plugin archives, each with the entries that are taken from it,
/// relative to `server/`.
fn open_sources(
    options: &UnpackOptions<'_>,
    package: &Path,
) -> Result<Vec<(Archive, Vec<ArchiveEntry>)>, Error> {
    let archive = open_package(options.disk, package)?;
    let mut entries = archive.entries().to_vec();
    entries.retain(|entry| !options.plugins.iter().any(|it| entry.path.starts_with(&it.dir)));
    let mut sources = vec![(archive, entries)];

    for plugin in options.plugins {
        let archive = plugin.open(options.disk)?;
        let mut entries = archive.entries().to_vec();
        for entry in &mut entries {
            entry.path = join_relative(&plugin.dir, &entry.path);
        }
        sources.push((archive, entries));
    }
    Ok(sources)
}

/// The vendor's zips do not mark the binary as executable; without that nothing would start.
fn file_mode(entry: &ArchiveEntry) -> u32 {
    let mode = entry.mode.unwrap_or(FILE_MODE) | 0o600;
    if entry.path == Path::new(BINARY) { mode | 0o755 } else { mode }
}

/// All directories with their modes, parents first, including those that are only implied by paths.
fn dirs_with_modes(entries: &[ArchiveEntry]) -> Vec<(PathBuf, u32)> {
    let mut dirs: BTreeSet<PathBuf> = BTreeSet::from([PathBuf::new()]);
    for entry in entries {
        dirs.extend(entry.path.ancestors().skip(1).map(Path::to_path_buf));
        if entry.kind == EntryKind::Folder {
            dirs.insert(entry.path.clone());
        }
    }

    let dir_entries = entries.iter().filter(|e| e.kind == EntryKind::Folder);
    let modes: BTreeMap<&Path, u32> =
        dir_entries.filter_map(|e| Some((e.path.as_path(), e.mode?))).collect();
    let mode = |folder: &Path| {
        let mode = modes.get(folder).copied().unwrap_or(FOLDER_MODE);
        // Windows tools give a directory the mode of a file: add execute permission wherever there
        // is read permission.
        mode | 0o700 | ((mode & 0o044) >> 2)
    };
    dirs.into_iter().map(|folder| (folder.clone(), mode(&folder))).collect()
}

fn apply_attributes(
    disk: &dyn Disk,
    path: &Path,
    attributes: &Attributes,
) -> Result<(), FilesError> {
    disk.set_attributes(path, attributes, OwnerPolicy::WhereAllowed)
        .map_err(FilesError::with_context("set owner and mode of", path))
}

// The unpacked package, before it takes the installed software's place.
//
// ```text
// <state_dir>/stage-<cluster>-<16 digits of the package's SHA-256>/
//     CONTENTS.jsonl    manifest of what is below server/, written last
//     server/…          the package
// ```
// While it is being made it has `.partial` behind its name. The upgrade moves files from here into
// the installation. Where that is not possible from the host agent's own directory, it is
// `<server_dir>/../.grayfin-stage-<name of server_dir>-…` instead, or inside the installation where
// files cannot be moved from the directory above it either.

/// The name prefix of staging directories in or next to an installation.
pub const STAGE_PREFIX: &str = ".grayfin-stage-";

/// The name prefix in the host agent's own directory.
const OWN_STAGE: &str = "stage-";

/// SELinux labels are some dozen bytes long.
const LABEL_MAX: usize = 4_096;

/// The manifest's name.
const CONTENTS: &str = "CONTENTS.jsonl";

/// The first line of a staged package's manifest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct StagedHeader {
    sha256: String,
    version: DdbVersion,
    /// Empty if an older host agent has unpacked it.
    #[serde(default)]
    quick: Blake3BySha256,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    plugin_dirs: Vec<String>,
}

/// A package that is completely unpacked.
#[derive(Debug, Clone)]
pub struct StagedPackage {
    /// Its directory.
    pub root: PathBuf,
    /// The version that it claims.
    pub version: DdbVersion,
    /// SHA-256 of the zip; with plugin archives, a digest over all of theirs.
    pub sha256: String,
    /// The unpacked entries, as paths relative to the directory: `server/…`.
    pub entries: Vec<TreeEntry>,
    /// The BLAKE3 digests of its files: they are read once more while the host is down.
    pub quick: Blake3BySha256,
    /// The directories that come from plugin archives, encoded, relative to the installation.
    pub plugin_dirs: Vec<String>,
}

/// Where the package with this SHA-256 is unpacked for an installation of a cluster: in the host
/// agent's own directory, because a service of the site may watch the installation's surroundings
/// (S15). One that an older host agent already staged next to the installation is used there.
pub fn staging_dir(server_dir: &Path, state_dir: &Path, cluster: &str, sha256: &str) -> PathBuf {
    let short_digest: String = sha256.chars().filter(char::is_ascii_hexdigit).take(16).collect();
    let adjacent = adjacent_dir(server_dir, STAGE_PREFIX, &short_digest);
    if adjacent.is_dir() || !can_rename_between(state_dir, server_dir) {
        return adjacent;
    }
    state_dir.join(format!("{OWN_STAGE}{cluster}-{short_digest}"))
}

/// Whether a name in the host agent's directory, or around an installation, is that of a staging
/// directory of this cluster, complete or not.
pub fn is_staging_dir_name(server_dir: &Path, cluster: &str, name: &str) -> bool {
    let server = server_dir.file_name().unwrap_or_default().to_string_lossy();
    let digits = [format!("{OWN_STAGE}{cluster}-"), format!("{STAGE_PREFIX}{server}-")]
        .into_iter()
        .find_map(|prefix| name.strip_prefix(&prefix));
    digits.is_some_and(|digits| {
        let digits = digits.strip_suffix(".partial").unwrap_or(digits);
        !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_hexdigit())
    })
}

/// Whether files can be renamed from one directory into the other, and are then as if created
/// there: a file keeps the security label of the place where it was created.
fn can_rename_between(from: &Path, to: &Path) -> bool {
    let label = |path: &Path| {
        let mut label = vec![0_u8; LABEL_MAX];
        let length = rustix::fs::getxattr(path, "security.selinux", &mut label);
        length.map(|length| label.get(..length).map(<[u8]>::to_vec)).ok().flatten()
    };
    rename_domain(from).is_some_and(|domain| rename_domain(to) == Some(domain))
        && label(from) == label(to)
}

/// Files can be renamed between directories for which this is equal: the file system, the mount,
/// and whether the directory has a project quota, which accepts no files from elsewhere. Bind
/// mounts of one file system differ.
fn rename_domain(path: &Path) -> Option<(u64, u64, bool)> {
    let device = std::fs::metadata(path).ok()?.dev();
    let mask = StatxFlags::MNT_ID;
    let stat = rustix::fs::statx(CWD, path, AtFlags::empty(), mask).ok();
    let stat = stat.filter(|it| StatxFlags::from_bits_retain(it.stx_mask).contains(mask));
    let mount = stat.map(|it| it.stx_mnt_id).or_else(|| mount_id(path))?;
    let flags = rustix::fs::open(path, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())
        .and_then(ioctl_getflags);
    Some((device, mount, flags.is_ok_and(|flags| flags.contains(IFlags::PROJECT_INHERIT))))
}

/// An upgrade moves the old software into a directory whose name begins with this.
pub const OLD_PREFIX: &str = ".grayfin-old-";

/// The fencing token in the name of such a directory, if it belongs to this installation.
pub fn old_tree_token(server_dir: &Path, name: &str) -> Option<u64> {
    let server_dir_name = server_dir.file_name()?.to_string_lossy();
    name.strip_prefix(OLD_PREFIX)?.strip_prefix(&*server_dir_name)?.strip_prefix('-')?.parse().ok()
}

/// A Grayfin directory next to the installation, or inside it if files cannot be renamed between
/// the two. Its name includes the installation's, because another one may have the same parent.
pub fn adjacent_dir(server_dir: &Path, prefix: &str, suffix: &str) -> PathBuf {
    let name = server_dir.file_name().unwrap_or_default().to_string_lossy();
    let name = format!("{prefix}{name}-{suffix}");
    match server_dir.parent() {
        Some(parent) if rename_domain(parent) == rename_domain(server_dir) => parent.join(name),
        Some(_) | None => server_dir.join(name),
    }
}

impl StagedPackage {
    /// Opens a staged package; `None` if it is missing or incomplete.
    pub fn open(disk: &dyn Disk, root: &Path) -> Result<Option<Self>, Error> {
        let path = root.join(CONTENTS);
        if !path.exists() {
            return Ok(None);
        }
        match read_manifest::<StagedHeader, TreeEntry>(disk, &path) {
            Ok((header, mut entries, _)) => {
                // The installation's owner can write this manifest, and root applies its
                // attributes. So drop special mode bits, such as setuid, and extended attributes.
                for entry in &mut entries {
                    entry.attributes.mode &= 0o777;
                    entry.attributes.xattrs.clear();
                }

                let StagedHeader { version, sha256, quick, plugin_dirs } = header;
                Ok(Some(Self {
                    root: root.to_path_buf(),
                    version,
                    sha256,
                    entries,
                    quick,
                    plugin_dirs,
                }))
            }
            Err(ManifestError::Files(e)) => Err(e.into()),
            // If the manifest is damaged, the files may be too, so they must be unpacked again.
            Err(ManifestError::Damaged { .. }) => Ok(None),
        }
    }

    /// Unpacks a package whose SHA-256 was checked. What an interrupted attempt left is removed.
    pub fn create(
        options: &UnpackOptions<'_>,
        package: &Path,
        sha256: &str,
        version: &DdbVersion,
        root: &Path,
    ) -> Result<Self, Error> {
        let mut partial = root.as_os_str().to_owned();
        partial.push(".partial");
        let partial = PathBuf::from(partial);
        remove_tree(options.disk, &partial)?;
        remove_tree(options.disk, root)?;

        let result = Self::unpack_with_manifest(options, package, sha256, version, &partial);
        if result.is_err() {
            // The most common cause is lack of disk space: free it immediately.
            drop(remove_tree(options.disk, &partial));
        }
        let (StagedHeader { sha256, version, quick, plugin_dirs }, entries) = result?;
        rename_durably(options.disk, &partial, root)?;
        Ok(Self { root: root.to_path_buf(), version, sha256, entries, quick, plugin_dirs })
    }

    fn unpack_with_manifest(
        options: &UnpackOptions<'_>,
        package: &Path,
        sha256: &str,
        version: &DdbVersion,
        partial: &Path,
    ) -> Result<(StagedHeader, Vec<TreeEntry>), Error> {
        create_dir_durably(options.disk, partial, 0o755)?;
        let (entries, quick) = unpack(options, package, partial)?;
        let plugin_dirs = options.plugins.iter().map(|it| encode_path(&it.dir)).collect();
        let header = StagedHeader {
            sha256: sha256.to_owned(),
            version: version.clone(),
            quick,
            plugin_dirs,
        };
        write_manifest(options.disk, &partial.join(CONTENTS), &header, &entries)?;
        Ok((header, entries))
    }

    /// Returns the options for comparing the contents of its files.
    pub fn compare_options<'a>(
        &'a self,
        disk: &'a dyn Disk,
        control: &'a IoControl,
    ) -> CompareOptions<'a> {
        CompareOptions {
            attributes: false,
            quick: Some(&self.quick),
            ..CompareOptions::new(disk, control)
        }
    }

    /// Hashes everything again and fails at the first difference.
    pub fn verify(&self, disk: &dyn Disk, control: &IoControl) -> Result<ComparisonResult, Error> {
        let comparison = self.compare_options(disk, control).run(&self.root, &self.entries)?;
        match comparison.differences.first() {
            None => Ok(comparison),
            Some(difference) => Err(InvalidPackage::unusable(
                &self.root,
                format!("unpacked, it is not whole: {difference}"),
            )
            .into()),
        }
    }
}
