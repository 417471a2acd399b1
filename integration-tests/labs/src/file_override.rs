//! Temporary changes to a lab's files.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};

use crate::suite::print_line;

/// A temporary change to a lab's file; the original is restored on drop.
#[derive(Debug)]
pub struct FileOverride {
    path: PathBuf,
    before: Option<(Vec<u8>, fs::Permissions)>,
}

impl FileOverride {
    /// Replaces a file's content; `None` removes the file. The new file is renamed over the old one: packages are hard
    /// links into a cache that all labs share, which must not change.
    pub fn replace(path: &Path, bytes: Option<&[u8]>) -> anyhow::Result<Self> {
        let before = match fs::read(path) {
            Ok(bytes) => Some((bytes, fs::metadata(path)?.permissions())),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
            Err(error) => return Err(error).with_context(|| format!("read `{}`", path.display())),
        };
        let changed = Self { path: path.to_owned(), before };
        match (bytes, &changed.before) {
            (Some(bytes), before) => {
                write_by_rename(
                    path,
                    bytes,
                    before.as_ref().map(|(_, permissions)| permissions.clone()),
                )?;
            }
            (None, Some(_)) => fs::remove_file(path)?,
            (None, None) => bail!("`{}` is not there", path.display()),
        }
        Ok(changed)
    }

    pub fn edit(path: &Path, change: impl FnOnce(&str) -> String) -> anyhow::Result<Self> {
        let before =
            fs::read_to_string(path).with_context(|| format!("read `{}`", path.display()))?;
        let after = change(&before);
        ensure!(before != after, "`{}` would not change", path.display());
        Self::replace(path, Some(after.as_bytes()))
    }
}

impl Drop for FileOverride {
    fn drop(&mut self) {
        let restored = match &self.before {
            Some((bytes, permissions)) => {
                write_by_rename(&self.path, bytes, Some(permissions.clone()))
            }
            None => fs::remove_file(&self.path).map_err(Into::into),
        };
        if let Err(error) = restored {
            print_line(&format!("`{}` could not be restored: {error:#}", self.path.display()));
        }
    }
}

fn write_by_rename(
    path: &Path,
    bytes: &[u8],
    permissions: Option<fs::Permissions>,
) -> anyhow::Result<()> {
    let folder = path.parent().context("a file has a directory")?;
    let mut file = tempfile::NamedTempFile::new_in(folder)?;
    file.write_all(bytes)?;
    if let Some(permissions) = permissions {
        fs::set_permissions(file.path(), permissions)?;
    }
    file.persist(path)?;
    Ok(())
}
