//! Atomic, durable replacement of a small file. A host agent's steps use its `files` module, where
//! tests inject faults.

use std::{
    fs::{self, File, OpenOptions, Permissions},
    io::{self, Write},
    os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown},
    path::Path,
};

/// Writes a file atomically: after a crash it has the old content or the new one. It gets `mode`
/// regardless of `umask`.
pub fn write(file: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    write_with_owner(file, bytes, mode, None)
}

/// Like [`write()`], for a file that exists. Owner and mode stay, and so does a symlink to it.
pub fn replace(file: &Path, bytes: &[u8]) -> io::Result<()> {
    let file = fs::canonicalize(file)?;
    let metadata = fs::metadata(&file)?;
    write_with_owner(&file, bytes, metadata.mode(), Some((metadata.uid(), metadata.gid())))
}

/// Like [`write()`], with a user and a group.
pub fn write_with_owner(
    file: &Path,
    bytes: &[u8],
    mode: u32,
    owner: Option<(u32, u32)>,
) -> io::Result<()> {
    // A fixed name, so that crashes leave one temporary file at most.
    let mut temporary = file.as_os_str().to_owned();
    temporary.push(".new");
    match fs::remove_file(&temporary) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
        Ok(()) | Err(_) => {}
    }

    let write_and_rename = || {
        let mut new_file =
            OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temporary)?;
        new_file.write_all(bytes)?;
        let metadata = new_file.metadata()?;
        if let Some((uid, gid)) = owner.filter(|owner| *owner != (metadata.uid(), metadata.gid())) {
            fchown(&new_file, Some(uid), Some(gid))?;
        }
        new_file.set_permissions(Permissions::from_mode(mode))?;
        new_file.sync_all()?;
        fs::rename(&temporary, file)
    };
    write_and_rename().inspect_err(|_| drop(fs::remove_file(&temporary)))?;

    // Without this a power loss may bring the old file back.
    File::open(file.with_file_name("."))?.sync_all()
}
