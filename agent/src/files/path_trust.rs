//! Which users can redirect a path, and which files are ours in a directory that others can write
//! to.

use std::{
    collections::BTreeSet,
    fs::Metadata,
    io::{self, Read},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use crate::files::{Disk, PathExt, RealDisk, dir::parent};

/// The mode bits for group and world write access.
const SHARED: u32 = 0o022;

/// Finds a component of a path that an account other than root or ours can modify. The target of
/// each symlink is checked too.
pub fn find_untrusted_component(path: &Path) -> io::Result<Option<PathBuf>> {
    find_untrusted_for(path, rustix::process::geteuid().as_raw())
}

/// Finds an untrusted component for a directory that we create files in, whether it exists yet or
/// not.
pub fn find_untrusted_dir(folder: &Path) -> io::Result<Option<PathBuf>> {
    let existing_dir =
        folder.ancestors().find(|ancestor| ancestor.lstat().is_ok()).unwrap_or(folder);
    let metadata = existing_dir.stat()?;
    // A sticky directory only protects its existing entries.
    if metadata.mode() & SHARED != 0 {
        return Ok(Some(existing_dir.to_path_buf()));
    }
    find_untrusted_for(existing_dir, effective_owner(existing_dir, &metadata))
}

/// Finds a part of the path, or of a symlink's target on it, that a user other than root and
/// `trusted_uid` can change.
fn find_untrusted_for(path: &Path, trusted_uid: u32) -> io::Result<Option<PathBuf>> {
    // Fails on symlink loops.
    path.realpath()?;

    let mut pending_paths = vec![path.to_path_buf()];
    let mut visited = BTreeSet::new();
    while let Some(current) = pending_paths.pop() {
        for ancestor in current.ancestors() {
            let metadata = ancestor.lstat()?;
            // In a sticky directory users cannot replace each other's entries.
            let is_sticky_dir = metadata.is_dir() && metadata.mode() & 0o1000 != 0;
            let is_writable_by_others =
                metadata.mode() & SHARED != 0 && !is_sticky_dir && !metadata.is_symlink();
            let is_owner_trusted = [0, trusted_uid].contains(&metadata.uid());
            if !is_owner_trusted || is_writable_by_others {
                return Ok(Some(ancestor.to_path_buf()));
            }

            if metadata.is_symlink() {
                let mut resolved_path = ancestor.with_file_name(ancestor.link_target()?);
                resolved_path.extend(current.strip_prefix(ancestor).unwrap_or(ancestor));
                if visited.insert(resolved_path.clone()) {
                    pending_paths.push(resolved_path);
                }
            }
        }
    }
    Ok(None)
}

/// Whether a directory (or its parent, if it does not exist) belongs to `uid`, and is within
/// `inside` if that is given.
pub fn is_dir_owned_by(folder: &Path, uid: u32, inside: Option<&Path>) -> bool {
    let existing_dir = if folder.lstat().is_ok() { folder } else { parent(folder) };
    let real_path = existing_dir.realpath();
    let is_inside = inside.is_none_or(|outer| {
        outer.realpath().is_ok_and(|outer| real_path.as_ref().is_ok_and(|it| it.starts_with(outer)))
    });
    let metadata = existing_dir.lstat();
    is_inside && metadata.is_ok_and(|metadata| metadata.is_dir() && metadata.uid() == uid)
}

/// Reads a small file that only we write. `None` if it is missing, or if another user has put
/// something in its place.
pub fn read_owned_file(path: &Path, bytes_max: u64) -> io::Result<Option<Vec<u8>>> {
    let path_metadata = match path.lstat() {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        result => result?,
    };
    let folder = parent(path);
    if path_metadata.uid() != effective_owner(folder, &path_metadata) {
        tracing::warn!(
            file = %path.display(), user = path_metadata.uid(),
            "left aside: it belongs to somebody else, who can change that directory"
        );
        return Ok(None);
    }

    let file = RealDisk.open_read(path)?;
    let file_metadata = file.metadata()?;
    let is_same_inode =
        (file_metadata.dev(), file_metadata.ino()) == (path_metadata.dev(), path_metadata.ino());
    if !file_metadata.is_file() || !is_same_inode {
        return Err(io::Error::other("it is no file, or was replaced just now"));
    }

    let mut bytes = Vec::new();
    file.take(bytes_max.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > bytes_max {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    Ok(Some(bytes))
}

/// Returns the owner that our new files get in a directory. On a network volume that may be
/// `nobody`, even for root. A test file is created only if `metadata` is not obviously ours.
fn effective_owner(folder: &Path, metadata: &Metadata) -> u32 {
    let euid = rustix::process::geteuid().as_raw();
    if [0, euid].contains(&metadata.uid()) {
        return metadata.uid();
    }

    let test_file = folder.join(format!(".grayfin-owner-{}", std::process::id()));
    let test_metadata = RealDisk.create_file(&test_file, 0o600).and_then(|file| file.metadata());
    // Inconclusive if the file could not be created, or another thread created it meanwhile.
    let Ok(test_metadata) = test_metadata else { return euid };
    drop(RealDisk.remove_file(&test_file));
    test_metadata.uid()
}

#[cfg(test)]
mod tests {
    use std::{
        fs,
        os::unix::fs::{PermissionsExt, chown, symlink},
    };

    use super::*;

    fn mode(path: &Path, mode: u32) {
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    }

    /// Between two of root's own, somebody else's link leads where he likes.
    #[test]
    #[ignore = "needs root: `cargo lab suite --part root` runs it"]
    fn every_link_on_the_way_counts() {
        let dir = tempfile::tempdir().unwrap();
        let [near, theirs, real] = ["near", "theirs", "real"].map(|name| dir.path().join(name));
        fs::create_dir(&theirs).unwrap();
        fs::create_dir(&real).unwrap();
        fs::write(real.join("start.sh"), "").unwrap();
        symlink(theirs.join("link"), &near).unwrap();
        symlink(&real, theirs.join("link")).unwrap();
        let script = near.join("start.sh");
        assert_eq!(find_untrusted_component(&script).unwrap(), None);
        chown(&theirs, Some(4321), None).unwrap();
        assert_eq!(find_untrusted_component(&script).unwrap(), Some(theirs));
    }

    #[test]
    fn a_folder_that_others_could_make_first_is_theirs() {
        let dir = tempfile::tempdir().unwrap();
        let (folder, new) = (dir.path().join("data"), dir.path().join("data/backups/trade"));
        fs::create_dir(&folder).unwrap();
        for (shared, found) in [(0o755, None), (0o775, Some(&folder)), (0o1777, Some(&folder))] {
            mode(&folder, shared);
            assert_eq!(find_untrusted_dir(&new).unwrap().as_ref(), found, "{shared:o}");
        }
        // There already, nobody else can replace it in a sticky one.
        fs::create_dir_all(&new).unwrap();
        assert_eq!(find_untrusted_dir(&new).unwrap(), None);
        mode(&folder, 0o777);
        assert_eq!(find_untrusted_dir(&new).unwrap(), Some(folder));
    }

    #[test]
    fn read_owned_file_refuses_an_oversized_or_non_regular_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("mark");
        assert_eq!(read_owned_file(&path, 3).unwrap(), None);
        fs::write(&path, "abc").unwrap();
        assert_eq!(read_owned_file(&path, 3).unwrap(), Some(b"abc".to_vec()));
        assert_eq!(read_owned_file(&path, 2).unwrap_err().kind(), io::ErrorKind::FileTooLarge);
        fs::remove_file(&path).unwrap();
        symlink("/etc/passwd", &path).unwrap();
        read_owned_file(&path, 1 << 20).unwrap_err();
        fs::remove_file(&path).unwrap();
        fs::create_dir(&path).unwrap();
        read_owned_file(&path, 3).unwrap_err();
    }
}
