//! Reports the site's edits of shipped files, as of the last full probe.

use std::path::PathBuf;

use grayfin_proto::client::error_chain;
use grayfin_types::{DdbVersion, edited_files::EditedFiles, reason::Observed};
use parking_lot::Mutex;

use crate::{
    config::Installation,
    packages::{
        Error,
        edits::{ChecksumCache, EditScan},
    },
};

#[derive(Debug, Default)]
pub(super) struct EditProbe {
    checksums: ChecksumCache,
    latest: Mutex<Option<Observed<EditedFiles>>>,
}

impl EditProbe {
    /// Scans for locally edited files, and stores the result. Blocks; the first call is slow,
    /// because no checksum is cached yet.
    pub(super) fn refresh(
        &self,
        installation: &Installation,
        site_paths: &[PathBuf],
        installed: Option<&DdbVersion>,
        target: Option<&DdbVersion>,
    ) {
        let Some(target) = target else { return };
        let scan =
            EditScan { installation, site_paths, cache: &self.checksums, only_keepable: false };
        let result = match scan.run(installed, target) {
            Ok(edits) => Some(Observed::Known(edits)),
            Err(error @ Error::Files(_)) => Some(Observed::Unknown(error_chain(&error))),
            // The check `package` reports these.
            Err(Error::Missing { .. } | Error::Invalid(_) | Error::Differs { .. }) => None,
        };
        *self.latest.lock() = result;
    }

    pub(super) fn latest(&self) -> Option<Observed<EditedFiles>> {
        self.latest.lock().clone()
    }
}
