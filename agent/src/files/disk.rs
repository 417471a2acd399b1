//! Every operation that changes a disk, and the small durable changes that are made of them.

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
    folder::{self, Folder, parent, walk_alive},
    volumes::{ResolvedRequirement, Shortage, SpaceRequirement, volume_root},
};

/// Adds up needs per volume and returns the volumes that are too small.
pub fn shortages(
    disk: &dyn Disk,
    needs: &[SpaceRequirement],
    floor_bytes: u64,
) -> Result<Vec<Shortage>, Error> {
    let mut places = Vec::new();
    for need in needs {
        let root = volume_root(&need.path);
        let space = disk.space(&root).map_err(Error::at("ask for the free room of", &root))?;
        places.push((root, space, need));
    }
    Ok(too_small(&places, floor_bytes))
}

/// A folder with a quota looks like a smaller volume on the same device. What goes there takes room of the larger one,
/// too.
pub(super) fn too_small(places: &[ResolvedRequirement<'_>], floor_bytes: u64) -> Vec<Shortage> {
    let mut volumes = BTreeMap::new();
    for (root, space, _) in places {
        let is_inside =
            |it: &DiskSpace| it.device == space.device && it.total_bytes <= space.total_bytes;
        let inside = places.iter().filter(|(_, it, _)| is_inside(it));
        volumes.entry((space.device, space.total_bytes)).or_insert_with(|| Shortage {
            path: root.clone(),
            needs: inside.map(|(_, _, need)| (need.purpose.clone(), need.bytes)).collect(),
            floor_bytes,
            free_bytes: space.free_bytes,
        });
    }
    volumes.into_values().filter(|volume| volume.missing_bytes() > 0).collect()
}

/// A disk. No operation follows a link at the last name of its path; on the way there, only links that
/// can lead nobody where he may not go himself.
pub trait Disk: fmt::Debug + Send + Sync {
    /// Opens a file for reading.
    fn open_read(&self, path: &Path) -> io::Result<File> {
        self.open_read_in(&Folder::above(path)?, path)
    }
    /// The same for one of several files in an open folder; `path` is the whole path.
    fn open_read_in(&self, folder: &Folder, path: &Path) -> io::Result<File>;
    /// Reads into the buffer; 0 at the end.
    fn read(&self, file: &File, path: &Path, buffer: &mut [u8]) -> io::Result<usize>;
    /// Makes a file that must not exist yet.
    fn create_file(&self, path: &Path, mode: u32) -> io::Result<File> {
        self.create_file_in(&Folder::above(path)?, path, mode)
    }
    /// The same for one of several files in an open folder; `path` is the whole path.
    fn create_file_in(&self, folder: &Folder, path: &Path, mode: u32) -> io::Result<File>;
    /// Gives a new file the blocks of another one, which both then share until one is written; false
    /// where the file system has no such thing.
    fn share_blocks(&self, from: &File, to: &File, path: &Path) -> io::Result<bool>;
    /// Writes all bytes at the file's position.
    fn write_all(&self, file: &File, path: &Path, bytes: &[u8]) -> io::Result<()>;
    /// Sets the length; what is added is a hole.
    fn set_len(&self, file: &File, path: &Path, length: u64) -> io::Result<()>;
    /// Makes the file's bytes durable.
    fn sync_file(&self, file: &File, path: &Path) -> io::Result<()>;
    /// Makes a folder that must not exist yet.
    fn create_dir(&self, path: &Path, mode: u32) -> io::Result<()>;
    /// Makes the names in a folder durable.
    fn sync_dir(&self, path: &Path) -> io::Result<()>;
    /// Makes everything below a folder durable at once, with the rest of its file system.
    fn sync_volume(&self, path: &Path) -> io::Result<()>;
    /// Renames; fails if the new name exists.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Renames a file over whatever file has the new name.
    fn rename_over(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file or link.
    fn remove_file(&self, path: &Path) -> io::Result<()>;
    /// Removes an empty folder.
    fn remove_dir(&self, path: &Path) -> io::Result<()>;
    /// Makes a symbolic link.
    fn symlink(&self, target: &Path, path: &Path) -> io::Result<()>;
    /// Makes a folder or a link that must not exist yet, and that nobody ever sees without what belongs to it.
    fn make(
        &self,
        new: NewEntry<'_>,
        path: &Path,
        to: &Attributes,
        owners: OwnerPolicy,
    ) -> io::Result<()>;
    /// Sets owner, mode, times and extended attributes.
    fn set_attributes(&self, path: &Path, to: &Attributes, owners: OwnerPolicy) -> io::Result<()>;
    /// The same of an open file.
    fn set_attributes_of(
        &self,
        file: &File,
        path: &Path,
        to: &Attributes,
        owners: OwnerPolicy,
    ) -> io::Result<()>;
    /// Asks for the room on the file system of an existing path.
    fn space(&self, path: &Path) -> io::Result<DiskSpace>;
}

/// The machine's own disks.
#[derive(Debug, Clone, Copy, Default)]
pub struct RealDisk;

impl RealDisk {
    /// Opens a file that this user made, to go on with it. None if there is none, or if anybody else could
    /// change it: then it may be anything by now.
    pub fn reopen(&self, path: &Path) -> io::Result<Option<File>> {
        let flags = OFlags::RDWR | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let (folder, name) = folder::above(path)?;
        let file = match rustix::fs::openat(folder, name, flags, Mode::empty()) {
            Err(Errno::NOENT | Errno::LOOP | Errno::ISDIR | Errno::NXIO) => return Ok(None),
            other => other?,
        };
        let found = rustix::fs::fstat(&file)?;
        let own = found.st_uid == rustix::process::geteuid().as_raw();
        let alone = found.st_nlink == 1 && found.st_mode & 0o022 == 0;
        let plain = FileType::from_raw_mode(found.st_mode) == FileType::RegularFile;
        Ok((own && alone && plain).then(|| file.into()))
    }
}

impl Disk for RealDisk {
    fn open_read_in(&self, folder: &Folder, path: &Path) -> io::Result<File> {
        // Without NONBLOCK a pipe that took a file's name would hang us.
        let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
        Ok(rustix::fs::openat(&folder.0, folder::name(path)?, flags, Mode::empty())?.into())
    }

    fn read(&self, mut file: &File, _: &Path, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            match file.read(buffer) {
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                other => return other,
            }
        }
    }

    fn create_file_in(&self, folder: &Folder, path: &Path, mode: u32) -> io::Result<File> {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let (name, mode) = (folder::name(path)?, Mode::from_raw_mode(mode));
        Ok(rustix::fs::openat(&folder.0, name, flags, mode)?.into())
    }

    fn share_blocks(&self, from: &File, to: &File, _: &Path) -> io::Result<bool> {
        match rustix::fs::ioctl_ficlone(to, from) {
            Ok(()) => Ok(true),
            Err(e @ (Errno::IO | Errno::NOSPC | Errno::DQUOT)) => Err(e.into()),
            // Another file system, or one that does not know it: each says so in its own way.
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
        let (folder, name) = folder::above(path)?;
        let mode = Mode::from_raw_mode(mode);
        rustix::fs::mkdirat(&folder, name, mode)?;
        let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        // Whatever the mask is.
        Ok(rustix::fs::fchmod(rustix::fs::openat(folder, name, flags, Mode::empty())?, mode)?)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        listed(path)?.sync_all()
    }

    fn sync_volume(&self, path: &Path) -> io::Result<()> {
        Ok(rustix::fs::syncfs(listed(path)?)?)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let ((old, from), (new, to)) = (folder::above(from)?, folder::above(to)?);
        rename(&old, from, &new, to)
    }

    fn rename_over(&self, from: &Path, to: &Path) -> io::Result<()> {
        let ((old, from), (new, to)) = (folder::above(from)?, folder::above(to)?);
        Ok(rustix::fs::renameat(old, from, new, to)?)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        let (folder, name) = folder::above(path)?;
        Ok(rustix::fs::unlinkat(folder, name, AtFlags::empty())?)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        let (folder, name) = folder::above(path)?;
        Ok(rustix::fs::unlinkat(folder, name, AtFlags::REMOVEDIR)?)
    }

    fn symlink(&self, target: &Path, path: &Path) -> io::Result<()> {
        let (folder, name) = folder::above(path)?;
        Ok(rustix::fs::symlinkat(target, folder, name)?)
    }

    fn make(
        &self,
        new: NewEntry<'_>,
        path: &Path,
        to: &Attributes,
        owners: OwnerPolicy,
    ) -> io::Result<()> {
        make_given(new, path, to, owners)
    }

    fn set_attributes(&self, path: &Path, to: &Attributes, owners: OwnerPolicy) -> io::Result<()> {
        let (folder, name) = folder::above(path)?;
        to.apply(&folder, name, owners)
    }

    fn set_attributes_of(
        &self,
        file: &File,
        _: &Path,
        to: &Attributes,
        owners: OwnerPolicy,
    ) -> io::Result<()> {
        to.apply_to(file.as_fd(), owners)
    }

    fn space(&self, path: &Path) -> io::Result<DiskSpace> {
        DiskSpace::of(path)
    }
}

/// Opens a folder itself, which its names and its file system are made durable with.
fn listed(path: &Path) -> io::Result<File> {
    let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
    Ok(rustix::fs::openat(folder::open(path)?, ".", flags, Mode::empty())?.into())
}

/// Writes a file so that after a crash it has either its old or its new content, durably.
pub fn write_durably(disk: &dyn Disk, path: &Path, bytes: &[u8], mode: u32) -> Result<(), Error> {
    replace_durably(disk, path, bytes, mode).map(drop)
}

/// The same for a file that is written on: returns it open.
pub fn replace_durably(
    disk: &dyn Disk,
    path: &Path,
    bytes: &[u8],
    mode: u32,
) -> Result<File, Error> {
    let (parent, fresh) = (parent(path), temporary_name(path));
    remove_if_there(disk, &fresh)?;
    let file = disk.create_file(&fresh, mode).map_err(Error::at("create the file", &fresh))?;
    // Whoever calls may have a umask that closes new files to others, as hardened servers give root.
    let written = file
        .set_permissions(Permissions::from_mode(mode))
        .and_then(|()| disk.write_all(&file, &fresh, bytes))
        .and_then(|()| disk.sync_file(&file, &fresh))
        .and_then(|()| disk.rename_over(&fresh, path));
    if let Err(source) = written {
        // The half-written file is of no use; that it cannot be removed adds nothing to say.
        drop(disk.remove_file(&fresh));
        return Err(Error::at("write", path)(source));
    }
    disk.sync_dir(parent).map_err(Error::at("make durable", parent))?;
    Ok(file)
}

/// The name that a file has while [`write_durably`] writes it. A life that ends there leaves it behind.
pub fn temporary_name(path: &Path) -> PathBuf {
    let mut name = OsString::from(".");
    name.push(path.file_name().unwrap_or_default());
    name.push(".new");
    parent(path).join(name)
}

/// Renames within one file system and makes it durable; fails if the new name exists.
pub fn rename_durably(disk: &dyn Disk, from: &Path, to: &Path) -> Result<(), Error> {
    disk.rename(from, to).map_err(Error::at("rename", from))?;
    sync_rename(disk, from, to)
}

/// Makes a rename durable that has happened: whoever did it may have ended before that.
pub fn sync_rename(disk: &dyn Disk, from: &Path, to: &Path) -> Result<(), Error> {
    let (old, new) = (parent(from), parent(to));
    disk.sync_dir(new).map_err(Error::at("make durable", new))?;
    if old != new && old.is_dir() {
        disk.sync_dir(old).map_err(Error::at("make durable", old))?;
    }
    Ok(())
}

/// Makes a folder durably. One that is there is made durable, too: whoever made it may have ended
/// before that.
pub fn create_dir_durably(disk: &dyn Disk, path: &Path, mode: u32) -> Result<(), Error> {
    match disk.create_dir(path, mode) {
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => {}
        other => other.map_err(Error::at("create the folder", path))?,
    }
    let parent = parent(path);
    disk.sync_dir(parent).map_err(Error::at("make durable", parent))
}

/// The same with the folders above it that are missing.
pub fn create_dirs_durably(disk: &dyn Disk, path: &Path, mode: u32) -> Result<(), Error> {
    let missing = path.ancestors().take_while(|folder| !folder.is_dir()).count();
    // With the lowest one that is there.
    let mut folders: Vec<&Path> = path.ancestors().take(missing + 1).collect();
    folders.reverse();
    for folder in folders.into_iter().filter(|folder| folder.parent().is_some()) {
        let mode = if folder == path { mode } else { 0o755 };
        create_dir_durably(disk, folder, mode)?;
    }
    Ok(())
}

/// Removes a tree without following links; nothing there is fine, and so is what somebody else removes
/// meanwhile.
pub fn remove_tree(disk: &dyn Disk, path: &Path) -> Result<(), Error> {
    let all = match walk_alive(path, &|_| false) {
        Err(Error::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => return Ok(()),
        all => all?,
    };
    for found in all.into_iter().rev() {
        let full = found.below(path);
        if found.metadata.is_dir() {
            unless_gone(disk.remove_dir(&full)).map_err(Error::at("remove the folder", full))?;
        } else {
            remove_if_there(disk, &full)?;
        }
    }
    Ok(())
}

fn remove_if_there(disk: &dyn Disk, path: &Path) -> Result<(), Error> {
    unless_gone(disk.remove_file(path)).map_err(Error::at("remove", path))
}

fn unless_gone(removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

// Folders and links that belong to somebody else from the beginning.
//
// Made by name and given away in a second step, they are root's for a moment, in a folder that others can change. They
// could keep root's link and give it another place, or have something else of root's given away. So each is made in a
// folder that only we can enter, and is renamed from there.

/// The folder that only we can enter.
const PRIVATE: &str = ".grayfin-new";

/// The kind of directory entry to create.
#[derive(Debug, Clone, Copy)]
pub enum NewEntry<'a> {
    /// An empty folder.
    Folder,
    /// A symbolic link to this target.
    Link(&'a Path),
}

fn make_given(
    new: NewEntry<'_>,
    path: &Path,
    to: &Attributes,
    owners: OwnerPolicy,
) -> io::Result<()> {
    let (folder, name) = folder::above(path)?;
    match rustix::fs::mkdirat(&folder, PRIVATE, Mode::RWXU) {
        // An earlier life has ended there.
        Err(Errno::EXIST) => {
            remove_tree(&RealDisk, &path.with_file_name(PRIVATE))?;
            rustix::fs::mkdirat(&folder, PRIVATE, Mode::RWXU)?;
        }
        other => other?,
    }
    let made = enter(&folder, owners).and_then(|private| {
        let made = make_in(&private, name, new, to, owners)
            .and_then(|()| rename(&private, name, &folder, name));
        made.inspect_err(|_| {
            let flags =
                if matches!(new, NewEntry::Folder) { AtFlags::REMOVEDIR } else { AtFlags::empty() };
            rustix::fs::unlinkat(&private, name, flags).ok();
        })
    });
    let removed = rustix::fs::unlinkat(&folder, PRIVATE, AtFlags::REMOVEDIR);
    made?;
    Ok(removed?)
}

fn enter(folder: &OwnedFd, owners: OwnerPolicy) -> io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let private = rustix::fs::openat(folder, PRIVATE, flags, Mode::empty())?;
    let found = rustix::fs::fstat(&private)?;
    // On a volume of another machine our files may belong to `nobody`.
    let is_ours =
        found.st_uid == rustix::process::geteuid().as_raw() || owners == OwnerPolicy::WhereAllowed;
    if is_ours && found.st_mode & 0o077 == 0 {
        return Ok(private);
    }
    let why = format!("somebody has put another folder in the place of `{PRIVATE}`");
    Err(io::Error::new(io::ErrorKind::PermissionDenied, why))
}

fn make_in(
    private: &OwnedFd,
    name: &OsStr,
    new: NewEntry<'_>,
    to: &Attributes,
    owners: OwnerPolicy,
) -> io::Result<()> {
    match new {
        NewEntry::Folder => rustix::fs::mkdirat(private, name, Mode::RWXU)?,
        NewEntry::Link(target) => rustix::fs::symlinkat(target, private, name)?,
    }
    to.apply(private, name, owners)
}

/// Renames; fails if the new name exists.
fn rename(old: &OwnedFd, from: &OsStr, new: &OwnedFd, to: &OsStr) -> io::Result<()> {
    match rustix::fs::renameat_with(old, from, new, to, RenameFlags::NOREPLACE) {
        // Kernels and file systems without the call: only we write these names, so looking
        // first is nearly as good.
        Err(Errno::NOSYS | Errno::INVAL) => {
            if rustix::fs::statat(new, to, AtFlags::SYMLINK_NOFOLLOW).is_ok() {
                return Err(io::ErrorKind::AlreadyExists.into());
            }
            Ok(rustix::fs::renameat(old, from, new, to)?)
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
    fn nothing_is_left_beside_what_was_made_and_nothing_is_replaced() {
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
            make_given(new, path, &to, OwnerPolicy::Exact).unwrap();
            let again = make_given(new, path, &to, OwnerPolicy::Exact).unwrap_err();
            assert_eq!(again.kind(), io::ErrorKind::AlreadyExists);
        }
        assert_eq!(fs::metadata(&folder).unwrap().mode() & 0o7777, 0o750);
        assert_eq!(fs::read_link(&link).unwrap(), Path::new("there"));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }

    #[test]
    #[ignore = "needs root: `cargo lab suite --part root` runs it"]
    fn what_belongs_to_others_is_never_seen_as_ours() {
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
                make_given(NewEntry::Link(Path::new("/etc")), &path, &to, OwnerPolicy::Exact)
                    .unwrap();
                fs::remove_file(&path).unwrap();
                make_given(NewEntry::Folder, &path, &to, OwnerPolicy::Exact).unwrap();
                fs::remove_dir(&path).unwrap();
            }
            done.store(true, Ordering::Relaxed);
            let seen = seen.join().unwrap();
            assert!(seen.iter().all(|uid| *uid == 4321), "{seen:?}");
        });
    }
}
