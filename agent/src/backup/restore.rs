//! Manual restore: whether a backup may have been tampered with, and how it is sanitized if so.
//!
//! The host agent's automatic rollback needs none of this: its ledger has the manifest's digest.

use std::path::{Path, PathBuf};

use crate::{
    backup::{Backup, Error, MANIFEST},
    files::{Attributes, FileKind, find_untrusted_component, is_dir_owned_by},
};

/// The setuid and setgid bits.
const PRIVILEGED: u32 = 0o6000;

/// Extended attributes that grant no privileges: user attributes, POSIX ACLs, and the SELinux label
/// that every file has.
const HARMLESS: [&str; 3] = ["user.", "system.posix_acl_", "security.selinux"];

/// The files and bytes that a restore writes to one destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoreWrites {
    /// The part.
    pub id: String,
    /// The destination.
    pub destination: PathBuf,
    /// Number of files.
    pub files: usize,
    pub bytes: u64,
}

impl Backup {
    /// Explains why an account other than root may have written the manifest; `None` if none can
    /// have.
    pub fn tamper_risk(&self) -> Option<String> {
        match find_untrusted_component(&self.path.join(MANIFEST)) {
            Ok(None) => None,
            Ok(Some(component)) => {
                Some(format!("accounts other than root can change {}", component.display()))
            }
            Err(error) => Some(format!("who can change it is unknown: {error}")),
        }
    }

    /// Strips the mode bits and extended attributes that grant privileges. Copies are compared with
    /// the manifest only after they are written, and no database state needs them.
    #[must_use]
    pub fn without_privileges(mut self) -> Self {
        for entry in self.lines.iter_mut().map(|line| &mut line.entry) {
            if entry.kind != FileKind::Folder {
                entry.attributes.mode &= !PRIVILEGED;
            }
            let is_harmless = |name: &String| HARMLESS.iter().any(|it| name.starts_with(it));
            entry.attributes.xattrs.retain(|name, _| is_harmless(name));
        }
        self
    }

    /// Assigns every entry to one account, overriding the manifest.
    #[must_use]
    pub fn with_owner(self, (uid, gid): (u32, u32)) -> Self {
        let mut backup = self.without_privileges();
        for attributes in backup.lines.iter_mut().map(|line| &mut line.entry.attributes) {
            let mode = attributes.mode & !PRIVILEGED;
            *attributes = Attributes { mode, uid, gid, ..std::mem::take(attributes) };
        }
        backup
    }

    /// Lists what a restore of these parts would write, or of all.
    pub fn planned_writes(
        &self,
        ids: &[String],
        in_place: bool,
    ) -> Result<Vec<RestoreWrites>, Error> {
        let parts = if in_place { self.select_swappable(ids)? } else { self.select_parts(ids)? };
        let part_writes = |(number, copied): (usize, &crate::backup::PartCopied)| {
            let lines = self.lines.iter().filter(|line| line.part == number);
            let sizes = lines.filter_map(|line| match line.entry.kind {
                FileKind::File { size, .. } => Some(size),
                FileKind::Folder | FileKind::Link { .. } | FileKind::Special => None,
            });
            let (files, bytes) =
                sizes.fold((0, 0_u64), |(files, sum), size| (files + 1, sum.saturating_add(size)));
            RestoreWrites {
                id: copied.part.id.clone(),
                destination: copied.part.path(),
                files,
                bytes,
            }
        };
        Ok(parts.into_iter().map(part_writes).collect())
    }

    /// Refuses destinations that do not belong to the nodes: those owned by another account or, if
    /// the nodes run as root, outside the installation.
    pub fn check_destinations(
        &self,
        writes: &[RestoreWrites],
        uid: u32,
        server_dir: &Path,
    ) -> Result<(), Error> {
        let required_parent = (uid == 0).then_some(server_dir);
        let foreign =
            writes.iter().find(|write| !is_dir_owned_by(&write.destination, uid, required_parent));
        let Some(write) = foreign else { return Ok(()) };
        let why = format!(
            "`{}` would go to `{}`, which does not belong to DolphinDB's account. Restore it \
                 with `--to DIR`, look at it, and copy it there yourself",
            write.id,
            write.destination.display()
        );
        Err(Error::Doubtful { name: self.header.name.clone(), why })
    }
}
