//! What a coordinator observes of itself, for the checks and remedies of the core.

use std::path::Path;

use grayfin_coordinator_core::view::CoordinatorFacts;

use crate::context::CoordinatorContext;

/// Returns the bytes that a program without root can still write to a directory's volume.
pub(crate) fn free_bytes(dir: &Path) -> std::io::Result<u64> {
    let stats = rustix::fs::statvfs(dir)?;
    let unit = if stats.f_frsize == 0 { stats.f_bsize } else { stats.f_frsize };
    Ok(stats.f_bavail.saturating_mul(unit))
}

impl CoordinatorContext {
    /// For the commands that it prints.
    pub(super) fn config_file(&self) -> String {
        let file = &self.config.file;
        std::path::absolute(file).as_ref().unwrap_or(file).display().to_string()
    }

    pub(super) fn has_peers(&self) -> bool {
        self.store.members().len() > 1
    }

    /// Asks no other coordinator.
    pub(crate) fn own_facts(&self) -> CoordinatorFacts {
        let config = &self.config;
        let own_space = free_bytes(&config.state_dir).map(|bytes| (self.store.id(), bytes));
        let refusals = self.refusals.list(&self.store.state(), config);
        CoordinatorFacts {
            config_file: self.config_file(),
            has_peers: self.has_peers(),
            boot_id: grayfin_proto::util::boot::boot_id().ok(),
            utc_offset_ms: i64::from(jiff::ZonedDateTime::now().offset().seconds()) * 1_000,
            free_bytes: own_space.into_iter().collect(),
            free_floor_bytes: config.policy.free_floor_bytes,
            join_address: config.join_address().map(str::to_owned),
            refusals: refusals.into_iter().map(|(host, _, why)| (host, why)).collect(),
        }
    }
}
