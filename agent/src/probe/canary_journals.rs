//! Which rollouts' canary rows this host can read back.

use std::{collections::BTreeSet, fs, io, path::Path};

use grayfin_types::{ClusterId, RolloutId};

/// Below the state directory. It has a directory for each cluster, and in that one for each rollout.
pub(crate) const DIR: &str = "canary";

/// Lists the rollouts of a cluster that have journals here; `None` if that is unknown. Blocks.
pub(super) fn list_rollouts(state_dir: &Path, cluster: &ClusterId) -> Option<BTreeSet<RolloutId>> {
    let entries = match fs::read_dir(state_dir.join(DIR).join(cluster.as_str())) {
        Ok(entries) => entries.collect::<io::Result<Vec<_>>>().ok()?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        Err(_) => return None,
    };
    Some(entries.iter().filter_map(|it| it.file_name().to_str()?.parse().ok()).collect())
}
