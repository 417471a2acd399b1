//! Every operation that changes a disk, and the small durable operations built on them.

use std::{
    collections::BTreeMap,
    ffi::{OsStr, OsString},
    fmt,
    fs::{File, Permissions},
    io::{self, Read, Write},
    os::{
        fd::{AsFd, OwnedFd},
        unix::fs::PermissionsExt,
    },
    path::{Path, PathBuf},
};

use rustix::{
    fs::{AtFlags, FileType, Mode, OFlags, RenameFlags},
    io::Errno,
};

use crate::files::{
    Attributes, DiskSpace, Error, OwnerPolicy,
    dir::{self, DirHandle, parent, walk_live},
    volumes::{ResolvedRequirement, Shortage, SpaceRequirement, nearest_existing_dir},
};

/// Sums the requirements per volume and returns the volumes that are too small.
pub fn find_shortages(
    disk: &dyn Disk,
    requirements: &[SpaceRequirement],
    floor_bytes: u64,
) -> Result<Vec<Shortage>, Error> {
    let mut resolved = Vec::new();
    for requirement in requirements {
        let root = nearest_existing_dir(&requirement.path);
        let space =
            disk.space(&root).map_err(Error::with_context("ask for the free space of", &root))?;
        resolved.push((root, space, requirement));
    }
    Ok(compute_shortages(&resolved, floor_bytes))
}

/// Returns the volumes that lack space for their requirements plus a reserve of `floor_bytes`.
///
/// A directory with a quota appears as a smaller volume on the same device. What is written there
/// also uses space on the larger volume.
pub(super) fn compute_shortages(
    requirements: &[ResolvedRequirement<'_>],
    floor_bytes: u64,
) -> Vec<Shortage> {
    let mut volumes = BTreeMap::new();
    for (root, space, _) in requirements {
        let is_inside = |other: &DiskSpace| {
            other.device == space.device && other.total_bytes <= space.total_bytes
        };
        let on_volume = requirements.iter().filter(|(_, other, _)| is_inside(other));
        volumes.entry((space.device, space.total_bytes)).or_insert_with(|| Shortage {
            path: root.clone(),
            needs: on_volume.map(|(_, _, need)| (need.purpose.clone(), need.bytes)).collect(),
            floor_bytes,
            free_bytes: space.free_bytes,
        });
    }
    volumes.into_values().filter(|volume| volume.missing_bytes() > 0).collect()
}

/// A disk. No operation follows a symlink in the last component of its path. Earlier components are
/// followed only if the link gives its owner no access that they lack.
pub trait Disk: fmt::Debug + Send + Sync {
    /// Opens a file for reading.
    fn open_read(&self, path: &Path) -> io::Result<File> {
        self.open_read_in(&DirHandle::open_parent(path)?, path)
    }
    /// Opens a file for reading in an open directory; `path` is the full path.
    fn open_read_in(&self, folder: &DirHandle, path: &Path) -> io::Result<File>;
    /// Reads into the buffer; 0 at the end.
    fn read(&self, file: &File, path: &Path, buffer: &mut [u8]) -> io::Result<usize>;
    /// Creates a file that must not exist yet.
    fn create_file(&self, path: &Path, mode: u32) -> io::Result<File> {
        self.create_file_in(&DirHandle::open_parent(path)?, path, mode)
    }
    /// Creates a new file in an open directory; `path` is the full path.
    fn create_file_in(&self, folder: &DirHandle, path: &Path, mode: u32) -> io::Result<File>;
    /// Makes a new file share the blocks of another, copy-on-write. Returns false if the file
    /// system does not support it.
    fn reflink(&self, from: &File, to: &File, path: &Path) -> io::Result<bool>;
    /// Writes all bytes at the file's position.
    fn write_all(&self, file: &File, path: &Path, bytes: &[u8]) -> io::Result<()>;
    /// Sets the length; what is added is a hole.
    fn set_len(&self, file: &File, path: &Path, length: u64) -> io::Result<()>;
    /// Fsyncs the file.
    fn sync_file(&self, file: &File, path: &Path) -> io::Result<()>;
    /// Creates a directory that must not exist yet.
    fn create_dir(&self, path: &Path, mode: u32) -> io::Result<()>;
    /// Fsyncs a directory.
    fn sync_dir(&self, path: &Path) -> io::Result<()>;
    /// Syncs the whole file system that holds a directory.
    fn sync_volume(&self, path: &Path) -> io::Result<()>;
    /// Renames; fails if the new name exists.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Renames a file, replacing any file at the new name.
    fn rename_over(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file or link.
    fn remove_file(&self, path: &Path) -> io::Result<()>;
    /// Removes an empty directory.
    fn remove_dir(&self, path: &Path) -> io::Result<()>;
    /// Creates a symbolic link.
    fn symlink(&self, target: &Path, path: &Path) -> io::Result<()>;
    /// Atomically creates a directory or symlink with its attributes. It must not exist yet.
    fn create_with_attributes(
        &self,
        new: NewEntry<'_>,
        path: &Path,
        to: &Attributes,
        owners: OwnerPolicy,
    ) -> io::Result<()>;
    /// Sets owner, mode, times and extended attributes.
    fn set_attributes(&self, path: &Path, to: &Attributes, owners: OwnerPolicy) -> io::Result<()>;
    /// Sets the attributes of an open file.
    fn set_file_attributes(
        &self,
        file: &File,
        path: &Path,
        to: &Attributes,
        owners: OwnerPolicy,
    ) -> io::Result<()>;
    /// Returns the disk space of the file system that holds an existing path.
    fn space(&self, path: &Path) -> io::Result<DiskSpace>;
}

/// The machine's own disks.
#[derive(Debug, Clone, Copy, Default)]
pub struct RealDisk;

impl RealDisk {
    /// Reopens a file that this user created, to resume work on it. `None` if it is missing, or if
    /// another user could modify it: its content cannot be trusted then.
    pub fn reopen(&self, path: &Path) -> io::Result<Option<File>> {
        let flags = OFlags::RDWR | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let (folder, name) = dir::open_parent(path)?;
        let file = match rustix::fs::openat(folder, name, flags, Mode::empty()) {
            Err(Errno::NOENT | Errno::LOOP | Errno::ISDIR | Errno::NXIO) => return Ok(None),
            other => other?,
        };

        let stat = rustix::fs::fstat(&file)?;
        let is_ours = stat.st_uid == rustix::process::geteuid().as_raw();
        let is_exclusive = stat.st_nlink == 1 && stat.st_mode & 0o022 == 0;
        let is_regular = FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile;
        Ok((is_ours && is_exclusive && is_regular).then(|| file.into()))
    }
}

impl Disk for RealDisk {
    fn open_read_in(&self, folder: &DirHandle, path: &Path) -> io::Result<File> {
        // Without NONBLOCK, a FIFO put in the file's place would block the open.
        let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
        Ok(rustix::fs::openat(&folder.0, dir::file_name(path)?, flags, Mode::empty())?.into())
    }

    fn read(&self, mut file: &File, _: &Path, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            match file.read(buffer) {
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                other => return other,
            }
        }
    }

    fn create_file_in(&self, folder: &DirHandle, path: &Path, mode: u32) -> io::Result<File> {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let name = dir::file_name(path)?;
        let mode = Mode::from_raw_mode(mode);
        Ok(rustix::fs::openat(&folder.0, name, flags, mode)?.into())
    }

    fn reflink(&self, from: &File, to: &File, _: &Path) -> io::Result<bool> {
        match rustix::fs::ioctl_ficlone(to, from) {
            Ok(()) => Ok(true),
            Err(e @ (Errno::IO | Errno::NOSPC | Errno::DQUOT)) => Err(e.into()),
            // A different file system, or one without reflinks: the errno varies.
            Err(_) => Ok(false),
        }
    }

    fn write_all(&self, mut file: &File, _: &Path, bytes: &[u8]) -> io::Result<()> {
        file.write_all(bytes)
    }

    fn set_len(&self, file: &File, _: &Path, length: u64) -> io::Result<()> {
        file.set_len(length)
    }

    fn sync_file(&self, file: &File, _: &Path) -> io::Result<()> {
        file.sync_all()
    }

    fn create_dir(&self, path: &Path, mode: u32) -> io::Result<()> {
        let (folder, name) = dir::open_parent(path)?;
        let mode = Mode::from_raw_mode(mode);
        rustix::fs::mkdirat(&folder, name, mode)?;
        let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        // Set the mode regardless of the umask.
        Ok(rustix::fs::fchmod(rustix::fs::openat(folder, name, flags, Mode::empty())?, mode)?)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        open_dir_for_sync(path)?.sync_all()
    }

    fn sync_volume(&self, path: &Path) -> io::Result<()> {
        Ok(rustix::fs::syncfs(open_dir_for_sync(path)?)?)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let (from_dir, from) = dir::open_parent(from)?;
        let (to_dir, to) = dir::open_parent(to)?;
        rename_noreplace(&from_dir, from, &to_dir, to)
    }

    fn rename_over(&self, from: &Path, to: &Path) -> io::Result<()> {
        let (from_dir, from) = dir::open_parent(from)?;
        let (to_dir, to) = dir::open_parent(to)?;
        Ok(rustix::fs::renameat(from_dir, from, to_dir, to)?)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        let (folder, name) = dir::open_parent(path)?;
        Ok(rustix::fs::unlinkat(folder, name, AtFlags::empty())?)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        let (folder, name) = dir::open_parent(path)?;
        Ok(rustix::fs::unlinkat(folder, name, AtFlags::REMOVEDIR)?)
    }

    fn symlink(&self, target: &Path, path: &Path) -> io::Result<()> {
        let (folder, name) = dir::open_parent(path)?;
        Ok(rustix::fs::symlinkat(target, folder, name)?)
    }

    fn create_with_attributes(
        &self,
        new: NewEntry<'_>,
        path: &Path,
        to: &Attributes,
        owners: OwnerPolicy,
    ) -> io::Result<()> {
        create_staged(new, path, to, owners)
    }

    fn set_attributes(&self, path: &Path, to: &Attributes, owners: OwnerPolicy) -> io::Result<()> {
        let (folder, name) = dir::open_parent(path)?;
        to.apply(&folder, name, owners)
    }

    fn set_file_attributes(
        &self,
        file: &File,
        _: &Path,
        to: &Attributes,
        owners: OwnerPolicy,
    ) -> io::Result<()> {
        to.apply_to_fd(file.as_fd(), owners)
    }

    fn space(&self, path: &Path) -> io::Result<DiskSpace> {
        DiskSpace::for_path(path)
    }
}

/// Opens a directory with a descriptor that fsync and syncfs accept.
fn open_dir_for_sync(path: &Path) -> io::Result<File> {
    let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
    Ok(rustix::fs::openat(dir::open(path)?, ".", flags, Mode::empty())?.into())
}

/// Writes a file atomically and durably: after a crash it has either its old or its new content.
pub fn write_durably(disk: &dyn Disk, path: &Path, bytes: &[u8], mode: u32) -> Result<(), Error> {
    replace_durably(disk, path, bytes, mode).map(drop)
}

/// Writes a file atomically and durably, and returns it open for further writes.
pub fn replace_durably(
    disk: &dyn Disk,
    path: &Path,
    bytes: &[u8],
    mode: u32,
) -> Result<File, Error> {
    let parent = parent(path);
    let temp = temp_path(path);
    remove_if_exists(disk, &temp)?;
    let file =
        disk.create_file(&temp, mode).map_err(Error::with_context("create the file", &temp))?;

    // The caller may have a umask that hides new files from others, as root has on hardened
    // servers.
    let result = file
        .set_permissions(Permissions::from_mode(mode))
        .and_then(|()| disk.write_all(&file, &temp, bytes))
        .and_then(|()| disk.sync_file(&file, &temp))
        .and_then(|()| disk.rename_over(&temp, path));
    if let Err(source) = result {
        // The partial file is useless, and a failure to remove it is not worth reporting.
        drop(disk.remove_file(&temp));
        return Err(Error::with_context("write", path)(source));
    }

    disk.sync_dir(parent).map_err(Error::with_context("make durable", parent))?;
    Ok(file)
}

/// The path of a file while [`write_durably`] writes it. A crash at that point leaves it behind.
pub fn temp_path(path: &Path) -> PathBuf {
    let mut name = OsString::from(".");
    name.push(path.file_name().unwrap_or_default());
    name.push(".new");
    parent(path).join(name)
}

/// Renames within one file system and makes it durable; fails if the new name exists.
pub fn rename_durably(disk: &dyn Disk, from: &Path, to: &Path) -> Result<(), Error> {
    disk.rename(from, to).map_err(Error::with_context("rename", from))?;
    sync_rename(disk, from, to)
}

/// Fsyncs a completed rename: the process that renamed may have exited before its own fsync.
pub fn sync_rename(disk: &dyn Disk, from: &Path, to: &Path) -> Result<(), Error> {
    let (from_dir, to_dir) = (parent(from), parent(to));
    disk.sync_dir(to_dir).map_err(Error::with_context("make durable", to_dir))?;
    if from_dir != to_dir && from_dir.is_dir() {
        disk.sync_dir(from_dir).map_err(Error::with_context("make durable", from_dir))?;
    }
    Ok(())
}

/// Creates a directory durably. An existing one is made durable too: its creator may have exited
/// before the fsync.
pub fn create_dir_durably(disk: &dyn Disk, path: &Path, mode: u32) -> Result<(), Error> {
    match disk.create_dir(path, mode) {
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => {}
        other => other.map_err(Error::with_context("create the directory", path))?,
    }
    let parent = parent(path);
    disk.sync_dir(parent).map_err(Error::with_context("make durable", parent))
}

/// Creates a directory and its missing parents durably.
pub fn create_dirs_durably(disk: &dyn Disk, path: &Path, mode: u32) -> Result<(), Error> {
    let missing_count = path.ancestors().take_while(|folder| !folder.is_dir()).count();
    // Include the deepest existing ancestor.
    let mut folders: Vec<&Path> = path.ancestors().take(missing_count + 1).collect();
    folders.reverse();
    for folder in folders.into_iter().filter(|folder| folder.parent().is_some()) {
        let mode = if folder == path { mode } else { 0o755 };
        create_dir_durably(disk, folder, mode)?;
    }
    Ok(())
}

/// Removes a tree without following links. A missing tree, or entries removed concurrently, are no
/// error.
pub fn remove_tree(disk: &dyn Disk, path: &Path) -> Result<(), Error> {
    let entries = match walk_live(path, &|_| false) {
        Err(Error::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => return Ok(()),
        result => result?,
    };

    for entry in entries.into_iter().rev() {
        let entry_path = entry.path_under(path);
        if entry.metadata.is_dir() {
            ignore_not_found(disk.remove_dir(&entry_path))
                .map_err(Error::with_context("remove the directory", entry_path))?;
        } else {
            remove_if_exists(disk, &entry_path)?;
        }
    }
    Ok(())
}

fn remove_if_exists(disk: &dyn Disk, path: &Path) -> Result<(), Error> {
    ignore_not_found(disk.remove_file(path)).map_err(Error::with_context("remove", path))
}

fn ignore_not_found(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

// Directories and symlinks that belong to another user from the start.
//
// If created in place and chowned afterwards, they would briefly belong to root, in a directory
// that others can modify. Those users could keep root's link and move it, or get something else of
// root's chowned. So each is created in a private directory and renamed from there.

/// The staging directory, which only this user can enter.
const PRIVATE: &str = ".grayfin-new";

/// The kind of directory entry to create.
#[derive(Debug, Clone, Copy)]
pub enum NewEntry<'a> {
    /// An empty directory.
    Folder,
    /// A symbolic link to this target.
    Link(&'a Path),
}

/// Creates an entry with its attributes in a private directory, then renames it to `path`.
fn create_staged(
    entry: NewEntry<'_>,
    path: &Path,
    attributes: &Attributes,
    owners: OwnerPolicy,
) -> io::Result<()> {
    let (folder, name) = dir::open_parent(path)?;
    match rustix::fs::mkdirat(&folder, PRIVATE, Mode::RWXU) {
        // Left behind by an earlier process.
        Err(Errno::EXIST) => {
            remove_tree(&RealDisk, &path.with_file_name(PRIVATE))?;
            rustix::fs::mkdirat(&folder, PRIVATE, Mode::RWXU)?;
        }
        other => other?,
    }

    let creation = open_private_dir(&folder, owners).and_then(|staging_dir| {
        let result = create_entry_in(&staging_dir, name, entry, attributes, owners)
            .and_then(|()| rename_noreplace(&staging_dir, name, &folder, name));
        result.inspect_err(|_| {
            let flags = if matches!(entry, NewEntry::Folder) {
                AtFlags::REMOVEDIR
            } else {
                AtFlags::empty()
            };
            rustix::fs::unlinkat(&staging_dir, name, flags).ok();
        })
    });

    let cleanup = rustix::fs::unlinkat(&folder, PRIVATE, AtFlags::REMOVEDIR);
    creation?;
    Ok(cleanup?)
}

fn open_private_dir(folder: &OwnedFd, owners: OwnerPolicy) -> io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let staging_dir = rustix::fs::openat(folder, PRIVATE, flags, Mode::empty())?;
    let stat = rustix::fs::fstat(&staging_dir)?;
    // On a network volume our files may belong to `nobody`.
    let is_ours =
        stat.st_uid == rustix::process::geteuid().as_raw() || owners == OwnerPolicy::WhereAllowed;
    if is_ours && stat.st_mode & 0o077 == 0 {
        return Ok(staging_dir);
    }
    let message = format!("somebody has put another directory in the place of `{PRIVATE}`");
    Err(io::Error::new(io::ErrorKind::PermissionDenied, message))
}

fn create_entry_in(
    staging_dir: &OwnedFd,
    name: &OsStr,
    entry: NewEntry<'_>,
    attributes: &Attributes,
    owners: OwnerPolicy,
) -> io::Result<()> {
    match entry {
        NewEntry::Folder => rustix::fs::mkdirat(staging_dir, name, Mode::RWXU)?,
        NewEntry::Link(target) => rustix::fs::symlinkat(target, staging_dir, name)?,
    }
    attributes.apply(staging_dir, name, owners)
}

/// Renames; fails if the new name exists.
fn rename_noreplace(
    from_dir: &OwnedFd,
    from: &OsStr,
    to_dir: &OwnedFd,
    to: &OsStr,
) -> io::Result<()> {
    match rustix::fs::renameat_with(from_dir, from, to_dir, to, RenameFlags::NOREPLACE) {
        // The kernel or file system lacks the call. Only we write these names, so checking first is
        // nearly as good.
        Err(Errno::NOSYS | Errno::INVAL) => {
            if rustix::fs::statat(to_dir, to, AtFlags::SYMLINK_NOFOLLOW).is_ok() {
                return Err(io::ErrorKind::AlreadyExists.into());
            }
            Ok(rustix::fs::renameat(from_dir, from, to_dir, to)?)
        }
        other => Ok(other?),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use std::{
        fs,
        sync::atomic::{AtomicBool, Ordering},
    };

    use super::*;

    #[test]
    fn staged_creation_leaves_no_temporary_entry_and_replaces_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let own = rustix::process::geteuid().as_raw();
        let gid = rustix::process::getegid().as_raw();
        let to = Attributes { mode: 0o750, uid: own, gid, ..Attributes::default() };
        let (folder, link) = (dir.path().join("folder"), dir.path().join("link"));
        // As an ended life leaves it.
        fs::create_dir_all(dir.path().join(PRIVATE).join("folder")).unwrap();
        for (new, path) in
            [(NewEntry::Folder, &folder), (NewEntry::Link(Path::new("there")), &link)]
        {
            create_staged(new, path, &to, OwnerPolicy::Exact).unwrap();
            let again = create_staged(new, path, &to, OwnerPolicy::Exact).unwrap_err();
            assert_eq!(again.kind(), io::ErrorKind::AlreadyExists);
        }
        assert_eq!(fs::metadata(&folder).unwrap().mode() & 0o7777, 0o750);
        assert_eq!(fs::read_link(&link).unwrap(), Path::new("there"));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }

    #[test]
    #[ignore = "needs root: `cargo lab suite --part root` runs it"]
    fn a_staged_entry_is_only_ever_visible_with_its_final_owner() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x");
        let to = Attributes { mode: 0o755, uid: 4321, gid: 4321, ..Attributes::default() };
        let (done, looks) = (AtomicBool::new(false), AtomicBool::new(false));
        std::thread::scope(|scope| {
            let seen = scope.spawn(|| {
                let mut owners = std::collections::BTreeSet::new();
                while !done.load(Ordering::Relaxed) {
                    owners.extend(path.symlink_metadata().map(|found| found.uid()).ok());
                    looks.store(true, Ordering::Relaxed);
                }
                owners
            });
            while !looks.load(Ordering::Relaxed) {
                std::thread::yield_now();
            }
            for _ in 0..5_000 {
                create_staged(NewEntry::Link(Path::new("/etc")), &path, &to, OwnerPolicy::Exact)
                    .unwrap();
                fs::remove_file(&path).unwrap();
                create_staged(NewEntry::Folder, &path, &to, OwnerPolicy::Exact).unwrap();
                fs::remove_dir(&path).unwrap();
            }
            done.store(true, Ordering::Relaxed);
            let seen = seen.join().unwrap();
            assert!(seen.iter().all(|uid| *uid == 4321), "{seen:?}");
        });
    }
}
