//! Compares the installation with the target's package in a full probe: the site's edits of shipped
//! files, and the files that could not be installed.

use std::path::PathBuf;

use grayfin_proto::net::client::error_chain;
use grayfin_types::{
    DdbVersion,
    edited_files::{EditChoice, EditedFiles},
    reason::Observed,
};
use parking_lot::Mutex;

use crate::{
    config::Installation,
    files::decode_path,
    packages::{
        Error,
        edits::{ChecksumCache, EditScan},
        obstacles::PluginsInUse,
        skipped_files::{SkippedFileScan, SkippedFiles},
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

    /// Call after [`Self::refresh`]. Blocks. Other checks report what cannot be read.
    pub(super) fn skipped_files(
        &self,
        installation: &Installation,
        site_paths: &[PathBuf],
        plugins_in_use: &PluginsInUse,
        target: &DdbVersion,
    ) -> SkippedFiles {
        // The operator may still choose to keep an edit, so only the step `stage` can refuse that.
        let edits =
            self.latest().and_then(|it| it.known().cloned()).into_iter().flat_map(|it| it.files);
        let kept = edits.filter(|(_, kind)| kind.is_kept(Some(EditChoice::Keep)));
        let mut untouched_paths = Vec::from_iter(kept.filter_map(|(path, _)| decode_path(&path)));
        untouched_paths.extend_from_slice(site_paths);

        let cache = &self.checksums;
        let scan = SkippedFileScan {
            installation,
            untouched_paths: &untouched_paths,
            plugins_in_use,
            cache,
        };
        scan.run(target).unwrap_or_default()
    }

    pub(super) fn latest(&self) -> Option<Observed<EditedFiles>> {
        self.latest.lock().clone()
    }
}
