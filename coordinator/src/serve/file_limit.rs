//! The open file limit: each connection takes a file descriptor, and services start with a limit of
//! 1,024.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// File descriptors reserved for operators, other coordinators, packages and the store.
pub(super) const OTHERS: u64 = 1_024;

/// Raises the open file limit for this many host agents, as far as this process may. Returns how
/// many of them fit.
pub(super) fn raise_file_limit(host_agents: u32) -> u32 {
    let limits = getrlimit(Resource::Nofile);
    let needed = descriptors_needed(host_agents);
    let is_enough = |limit: Option<u64>| limit.is_none_or(|limit| limit >= needed);
    if is_enough(limits.current) {
        return host_agents;
    }

    let new_limit = if is_enough(limits.maximum) { Some(needed) } else { limits.maximum };
    let result =
        setrlimit(Resource::Nofile, Rlimit { current: new_limit, maximum: limits.maximum });
    let limit = if result.is_ok() { new_limit } else { limits.current };

    let capacity = limit.map_or(host_agents, |limit| agent_capacity(limit).min(host_agents));
    if capacity < host_agents {
        tracing::warn!(
            open_files = limit,
            host_agents = capacity,
            wanted = host_agents,
            "too few open files are allowed for `host_agents_max`: raise LimitNOFILE of the \
             service"
        );
    }
    capacity
}

/// A host agent has one connection, and briefly a second one when it reconnects.
pub(super) fn descriptors_needed(host_agents: u32) -> u64 {
    u64::from(host_agents) + u64::from(host_agents) / 4 + OTHERS
}

pub(super) fn agent_capacity(limit: u64) -> u32 {
    let available = limit.saturating_sub(OTHERS.min(limit / 2));
    u32::try_from(available - available.div_ceil(5)).unwrap_or(u32::MAX)
}
