//! The open file limit: each connection takes a file descriptor, and services start with a limit of 1,024.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// File descriptors reserved for operators, other coordinators, packages and the store.
pub(super) const OTHERS: u64 = 1_024;

/// Raises the open file limit for this many host agents, as far as this process may. Returns how many of them fit.
pub(super) fn raise_file_limit(host_agents: u32) -> u32 {
    let now = getrlimit(Resource::Nofile);
    let needed = descriptors_needed(host_agents);
    let enough = |limit: Option<u64>| limit.is_none_or(|limit| limit >= needed);
    if enough(now.current) {
        return host_agents;
    }
    let allowed = if enough(now.maximum) { Some(needed) } else { now.maximum };
    let raised = setrlimit(Resource::Nofile, Rlimit { current: allowed, maximum: now.maximum });
    let limit = if raised.is_ok() { allowed } else { now.current };
    let room = limit.map_or(host_agents, |limit| agent_capacity(limit).min(host_agents));
    if room < host_agents {
        tracing::warn!(
            open_files = limit,
            host_agents = room,
            wanted = host_agents,
            "too few open files are allowed for `host_agents_max`: raise LimitNOFILE of the service"
        );
    }
    room
}

/// A host agent has one connection, and briefly a second one when it reconnects.
pub(super) fn descriptors_needed(host_agents: u32) -> u64 {
    u64::from(host_agents) + u64::from(host_agents) / 4 + OTHERS
}

pub(super) fn agent_capacity(limit: u64) -> u32 {
    let left = limit.saturating_sub(OTHERS.min(limit / 2));
    u32::try_from(left - left.div_ceil(5)).unwrap_or(u32::MAX)
}
