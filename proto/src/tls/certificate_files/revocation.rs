//! Revoked certificates, persisted in a file so that they survive a restart.

use std::{
    collections::BTreeSet,
    fs::{self},
    io::{self},
    path::{Path, PathBuf},
    sync::Arc,
};

use parking_lot::Mutex;

/// The stored list of revoked serial numbers and host agents.
#[derive(Debug)]
pub struct RevocationFile {
    pub(super) file: PathBuf,
    /// None before the file was read.
    pub(super) names: Mutex<Option<Arc<BTreeSet<String>>>>,
    /// Whether some entries are not in the file yet. Held while the file is written.
    unsaved: Mutex<bool>,
}

impl RevocationFile {
    /// The file holds one entry per line.
    pub const fn new(file: PathBuf) -> Self {
        Self { file, names: Mutex::new(None), unsaved: Mutex::new(false) }
    }

    pub fn file(&self) -> &Path {
        &self.file
    }

    /// Fails while the file cannot be read: no peer can be trusted then.
    pub fn revoked_names(&self) -> io::Result<Arc<BTreeSet<String>>> {
        let mut names = self.names.lock();
        if let Some(cached) = &*names {
            return Ok(Arc::clone(cached));
        }

        let text = match fs::read_to_string(&self.file) {
            Ok(text) => text,
            // There is no file before the first one is revoked.
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            Err(error) => {
                let why = format!(
                    "cannot read which certificates were revoked, from `{}`: {error}; if the file \
                     is damaged, remove it: the coordinators send the list again",
                    self.file.display()
                );
                return Err(io::Error::new(error.kind(), why));
            }
        };

        let revoked: Arc<BTreeSet<String>> = Arc::new(text.lines().map(str::to_owned).collect());
        *names = Some(Arc::clone(&revoked));
        Ok(revoked)
    }

    /// Adds the revocations that a coordinator reports. None is ever removed: a shorter list proves
    /// nothing. If the file cannot be written, they still take effect, and the next call
    /// retries the write.
    pub fn merge(&self, reported: &[String]) -> io::Result<()> {
        let mut unsaved = self.unsaved.lock();
        let current = self.revoked_names()?;
        *unsaved |= reported.iter().any(|name| !current.contains(name));
        if !*unsaved {
            return Ok(());
        }

        let merged: BTreeSet<String> = current.iter().chain(reported).cloned().collect();
        let text: String = merged.iter().map(|name| format!("{name}\n")).collect();
        *self.names.lock() = Some(Arc::new(merged));
        crate::util::atomic_file::write(&self.file, text.as_bytes(), 0o644)?;
        *unsaved = false;
        Ok(())
    }
}
