//! What operators are told of a host agent that is refused for its release.

use grayfin_coordinator_core::{State, state::LockStage};
use grayfin_proto::wire::VERSION;
use grayfin_types::{ClusterId, HostId, temporary_settings::TemporarySetting};

#[derive(Debug, Clone)]
pub(crate) struct VersionMismatch {
    pub(crate) agent_version: String,
    pub(crate) is_agent_newer: bool,
}

impl VersionMismatch {
    /// Names both versions, the remedy, and what waits for it.
    pub(crate) fn describe(&self, host: &HostId, state: &State) -> String {
        let agent_version = &self.agent_version;
        let remedy = if self.is_agent_newer {
            format!("install Grayfin {agent_version} on the coordinators")
        } else {
            format!("install Grayfin {VERSION} on {host}")
        };
        let refusal = format!(
            "the host agent of {host} runs Grayfin {agent_version}, and the coordinator \
             {VERSION}, so it is refused: {remedy}"
        );

        let clusters = state.hosts.get(host).into_iter().flat_map(|it| &it.clusters);
        let waits = clusters.filter_map(|cluster| describe_open_lock(cluster, state));
        Vec::from_iter([refusal].into_iter().chain(waits)).join(". ")
    }
}

fn describe_open_lock(cluster: &ClusterId, state: &State) -> Option<String> {
    let lock = state.locks.get(cluster).filter(|it| it.stage != LockStage::Acquiring)?;
    let locked = &lock.host;
    let settings = state.requested_settings(cluster).changes;
    Some(if settings.contains(&TemporarySetting::SuspendedRecovery) {
        format!(
            "Until then {locked} stays locked, and DolphinDB's recovery of chunks stays suspended"
        )
    } else {
        format!("Until then {locked} stays locked")
    })
}
