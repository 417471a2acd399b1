//! Opening a folder, or a file to read it, without being led elsewhere.
//!
//! The host agent is root and works in folders that the database's account owns. Between a look at a
//! path and its use, that account can put a link in place of any folder on the way. So every change
//! begins with an open folder, and a link on the way there is followed only where that gives its maker
//! nothing: it belongs to root or to us, or it leads to a folder of its own owner. What is read may be
//! shown to people who are not root, so a link to a file must lead to one that its maker may read.

use std::{
    collections::VecDeque,
    ffi::{OsStr, OsString},
    fs::File,
    io,
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::ffi::OsStringExt,
    },
    path::{Component, Path, PathBuf},
};

use rustix::{
    fs::{CWD, FileType, Mode, OFlags, ResolveFlags, Stat},
    io::Errno,
};

use crate::threads::blocks;

/// As many links as the kernel itself follows.
const LINKS_MAX: usize = 40;

/// A name is opened, whatever it is, and nothing more.
const NAME: OFlags = OFlags::PATH.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// A folder that was opened in this way, for work with many of its files: the way there is looked at once.
#[derive(Debug)]
pub struct Folder(pub(super) OwnedFd);

impl Folder {
    /// Opens the folder that holds a path's last name.
    pub fn above(path: &Path) -> io::Result<Self> {
        open(parent(path)).map(Self)
    }
}

/// The folder that holds a path's last name; the current one for a bare name.
pub(super) fn parent(path: &Path) -> &Path {
    path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or_else(|| Path::new("."))
}

/// A path's last name.
pub(super) fn name(path: &Path) -> io::Result<&OsStr> {
    path.file_name().ok_or_else(|| io::ErrorKind::InvalidInput.into())
}

/// Opens the folder that holds a path's last name; returns it with that name.
pub(super) fn above(path: &Path) -> io::Result<(OwnedFd, &OsStr)> {
    let name = name(path)?;
    Ok((open(parent(path))?, name))
}

/// Opens a folder, to work in it by names.
pub(super) fn open(path: &Path) -> io::Result<OwnedFd> {
    blocks();
    let flags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);
    let plain = ResolveFlags::NO_SYMLINKS;
    match rustix::fs::openat2(CWD, path, flags, Mode::empty(), plain) {
        Ok(folder) => Ok(folder),
        Err(Errno::NOENT) => Err(Errno::NOENT.into()),
        // There is a link on the way, or the kernel does not know this call: it came with 5.6.
        Err(_) => {
            let here = name_by_name(path, For::Change)?;
            Ok(rustix::fs::openat(&here, ".", flags, Mode::empty())?)
        }
    }
}

/// Opens a file to read it.
pub(crate) fn open_file(path: &Path) -> io::Result<File> {
    blocks();
    // Without NONBLOCK a pipe that took a file's name would hang us.
    let flags = OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    match rustix::fs::openat2(CWD, path, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS) {
        Ok(file) => Ok(file.into()),
        Err(Errno::NOENT) => Err(Errno::NOENT.into()),
        Err(_) => {
            let named = name_by_name(path, For::Reading)?;
            // Opening some devices does something.
            if FileType::from_raw_mode(rustix::fs::fstat(&named)?.st_mode) != FileType::RegularFile
            {
                return Err(io::Error::other("it is not a file"));
            }
            let named = format!("/proc/self/fd/{}", named.as_raw_fd());
            Ok(rustix::fs::openat(CWD, named, flags, Mode::empty())?.into())
        }
    }
}

/// What somebody wants with the end of a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum For {
    Change,
    Reading,
}

/// A link of somebody else whose end is not reached yet.
struct Followed {
    /// So many names come behind it.
    behind: usize,
    maker: u32,
    /// Its maker could have gone the whole way from there.
    may_pass: bool,
}

impl Followed {
    fn is_fine(&self, end: &Stat, wanted: For) -> bool {
        let may_read = wanted == For::Reading && self.may_pass && end.st_mode & 0o004 != 0;
        end.st_uid == self.maker || may_read
    }
}

fn name_by_name(path: &Path, wanted: For) -> io::Result<OwnedFd> {
    let start = |path: &Path| {
        let from = if path.is_absolute() { "/" } else { "." };
        rustix::fs::openat(CWD, from, OFlags::PATH.union(OFlags::CLOEXEC), Mode::empty())
    };
    let own = rustix::process::geteuid().as_raw();
    let mut here = start(path)?;
    let mut left: VecDeque<OsString> = names(path).collect();
    let (mut followed, mut links) = (Vec::<Followed>::new(), 0);
    while let Some(name) = left.pop_front() {
        if !followed.is_empty() {
            let folder = rustix::fs::fstat(&here)?;
            for link in &mut followed {
                link.may_pass &= folder.st_mode & 0o001 != 0 || folder.st_uid == link.maker;
            }
        }
        let next = rustix::fs::openat(&here, &name, NAME, Mode::empty())?;
        let found = rustix::fs::fstat(&next)?;
        if FileType::from_raw_mode(found.st_mode) == FileType::Symlink {
            links += 1;
            if links > LINKS_MAX {
                return Err(Errno::LOOP.into());
            }
            if found.st_uid != 0 && found.st_uid != own {
                let (behind, maker) = (left.len(), found.st_uid);
                followed.push(Followed { behind, maker, may_pass: true });
            }
            let target = rustix::fs::readlinkat(&next, "", Vec::new())?.into_bytes();
            let target = PathBuf::from(OsString::from_vec(target));
            if target.is_absolute() {
                here = start(&target)?;
            }
            let behind = std::mem::take(&mut left);
            left = names(&target).chain(behind).collect();
        } else {
            here = next;
        }
        while let Some(link) = followed.pop_if(|link| link.behind == left.len()) {
            let end = rustix::fs::fstat(&here)?;
            if !link.is_fine(&end, wanted) {
                return Err(refused(path, link.maker, end.st_uid));
            }
        }
    }
    Ok(here)
}

fn refused(path: &Path, maker: u32, owner: u32) -> io::Error {
    let why = format!(
        "a link on the way to {} belongs to user {maker} and leads to something of user {owner}: \
         it is not followed; if it is right, give it to root with `chown -h root`",
        path.display()
    );
    io::Error::new(io::ErrorKind::PermissionDenied, why)
}

fn names(path: &Path) -> impl Iterator<Item = OsString> {
    path.components().filter_map(|part| match part {
        Component::Normal(name) => Some(name.to_owned()),
        Component::ParentDir => Some(OsString::from("..")),
        Component::CurDir | Component::RootDir | Component::Prefix(_) => None,
    })
}

#[cfg(test)]
mod tests {
    use std::{
        fs,
        os::unix::fs::{PermissionsExt, symlink},
    };

    use rustix::fs::{AtFlags, Uid};

    use super::*;
    use crate::files::{Attributes, Disk, Owners, RealDisk};

    /// The database's account.
    const THEIRS: u32 = 4321;

    fn give_away(path: &Path) {
        let user = Some(Uid::from_raw(THEIRS));
        rustix::fs::chownat(CWD, path, user, None, AtFlags::SYMLINK_NOFOLLOW).unwrap();
    }

    #[test]
    fn links_of_ours_are_followed_and_paths_end_where_they_do_for_everybody() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        fs::create_dir_all(root.join("real/deep")).unwrap();
        fs::write(root.join("real/deep/file"), "here").unwrap();
        symlink("real", root.join("near")).unwrap();
        symlink(root.join("near/deep/../deep"), root.join("real/far")).unwrap();
        symlink("loop", root.join("loop")).unwrap();
        for path in ["real/deep", "near/deep", "near/far", "near/./far/../deep"] {
            let path = root.join(path);
            for folder in [open(&path), name_by_name(&path, For::Change)] {
                let folder = folder.unwrap();
                let found = rustix::fs::statat(folder, "file", AtFlags::SYMLINK_NOFOLLOW);
                assert_eq!(found.unwrap().st_size, 4, "{}", path.display());
            }
            let text = io::read_to_string(open_file(&path.join("file")).unwrap());
            assert_eq!(text.unwrap(), "here");
        }
        let error = |path: &str| open(&root.join(path)).unwrap_err().raw_os_error();
        assert_eq!(error("loop"), Some(Errno::LOOP.raw_os_error()));
        assert_eq!(error("none"), Some(Errno::NOENT.raw_os_error()));
        assert_eq!(error("real/deep/file"), Some(Errno::NOTDIR.raw_os_error()));
    }

    /// Only root can be led anywhere, and only root can play somebody else.
    #[test]
    #[ignore = "needs root: `cargo lab suite --part root` runs it"]
    fn nobody_leads_root_into_folders_that_are_not_his_own() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        for folder in ["server/plugins", "etc", "other"] {
            fs::create_dir_all(root.join(folder)).unwrap();
        }
        fs::write(root.join("etc/shadow"), "secret").unwrap();
        ["server", "server/plugins", "other"].iter().for_each(|it| give_away(&root.join(it)));
        fs::remove_dir(root.join("server/plugins")).unwrap();
        let plugins = root.join("server/plugins");
        let lead_to = |target: &Path| {
            drop(fs::remove_file(&plugins));
            symlink(target, &plugins).unwrap();
            give_away(&plugins);
        };

        let attributes = Attributes { mode: 0o666, uid: THEIRS, ..Attributes::default() };
        for target in [root.join("etc"), PathBuf::from("../etc"), PathBuf::from("../other/../etc")]
        {
            lead_to(&target);
            let (new, old) = (plugins.join("new"), plugins.join("shadow"));
            let tried = [
                ("read", RealDisk.open_read(&old).map(drop)),
                ("create", RealDisk.create_file(&new, 0o644).map(drop)),
                ("make a folder", RealDisk.create_dir(&new, 0o755)),
                ("link", RealDisk.symlink(Path::new("x"), &new)),
                ("rename from", RealDisk.rename(&old, &root.join("server/taken"))),
                ("rename to", RealDisk.rename_over(&root.join("etc/shadow"), &new)),
                ("remove", RealDisk.remove_file(&old)),
                ("give away", RealDisk.set_attributes(&old, &attributes, Owners::Exact)),
            ];
            for (what, outcome) in tried {
                let error = outcome.expect_err(what);
                assert_eq!(error.kind(), io::ErrorKind::PermissionDenied, "{what}: {error}");
                assert!(error.to_string().contains("`chown -h root`"), "{what}: {error}");
            }
            assert_eq!(fs::read_to_string(root.join("etc/shadow")).unwrap(), "secret");
            assert_eq!(fs::read_dir(root.join("etc")).unwrap().count(), 1);
        }

        lead_to(&root.join("other"));
        RealDisk.create_dir(&plugins.join("own"), 0o755).unwrap();
        assert!(root.join("other/own").is_dir(), "to his own folder he may lead");
    }

    #[test]
    #[ignore = "needs root: `cargo lab suite --part root` runs it"]
    fn nobody_has_root_read_to_him_what_he_may_not_read() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        let permit = |name: &str, mode: u32| {
            fs::set_permissions(root.join(name), fs::Permissions::from_mode(mode)).unwrap();
        };
        permit("", 0o755);
        for (folder, mode) in [("config", 0o700), ("etc", 0o755), ("home", 0o700)] {
            fs::create_dir(root.join(folder)).unwrap();
            permit(folder, mode);
        }
        for (file, mode) in [
            ("etc/shadow", 0o600),
            ("etc/hosts", 0o644),
            ("home/notes", 0o644),
            ("config/own", 0o600),
        ] {
            fs::write(root.join(file), "secret").unwrap();
            permit(file, mode);
        }
        ["config", "config/own"].iter().for_each(|it| give_away(&root.join(it)));
        let link = root.join("config/cluster.cfg");
        for (target, fine) in [
            ("../etc/shadow", false),
            ("../home/notes", false),
            ("../etc/hosts", true),
            ("own", true),
            // Whatever it is, it is not opened.
            ("/dev/null", false),
        ] {
            symlink(target, &link).unwrap();
            give_away(&link);
            let read = open_file(&link).and_then(io::read_to_string);
            assert_eq!(read.is_ok(), fine, "{target}: {read:?}");
            fs::remove_file(&link).unwrap();
        }
    }
}
