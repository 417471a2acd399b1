//! When a probe repeats the queries whose results it caches.
//!
//! A node has one worker for urgent calls, which also serves logins. So a node that is too busy to
//! answer must not be asked more often than one that answers.

use std::{collections::HashMap, time::Instant};

use grayfin_types::{NodeAlias, host::ProcessIdentity, reason::Observed};

use crate::probe::{LocalFacts, Prober, SLOW, Topology, node::NodeResponse};

/// Which cached results a probe replaces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::probe) enum Refresh {
    /// Those that are too old.
    Expired,
    /// Also those that are unknown or have gaps: a locked host waits for them.
    Incomplete,
    /// All of them, as for a plan or before a stop.
    All,
}

/// A query that each probe repeats while its result is unknown.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(in crate::probe) enum RetriedQuery {
    Licence,
    Rights,
    Settings(NodeAlias),
}

#[derive(Debug, Default)]
pub(super) struct RefreshState {
    /// When each query last took as long as its timeout.
    timeouts: HashMap<RetriedQuery, Instant>,
    /// The processes of the nodes that have been seen ready.
    ready_processes: Vec<ProcessIdentity>,
}

impl Prober {
    /// Returns whether a node's process is ready for the first time: it could not answer before.
    pub(super) fn record_ready_nodes(
        &self,
        local: &LocalFacts,
        topology: &Topology,
        responses: &[NodeResponse],
    ) -> bool {
        let mut state = self.0.host_cache.refresh.lock();
        let seen_before = std::mem::take(&mut state.ready_processes);
        for (spec, response) in topology.local_nodes.iter().zip(responses) {
            let Some(process) = local.processes.for_node(spec) else { continue };
            if response.ready == Observed::Known(true) || seen_before.contains(&process.identity) {
                state.ready_processes.push(process.identity.clone());
            }
        }
        state.ready_processes.iter().any(|process| !seen_before.contains(process))
    }

    /// Whether the cached result of a query has to do, even if it is unknown.
    pub(in crate::probe) fn is_in_backoff(&self, query: &RetriedQuery, refresh: Refresh) -> bool {
        let timeouts = &self.0.host_cache.refresh.lock().timeouts;
        refresh == Refresh::Expired && timeouts.get(query).is_some_and(|at| at.elapsed() < SLOW)
    }

    /// Runs a query, and begins its backoff if it times out.
    pub(in crate::probe) async fn with_backoff<T>(
        &self,
        query: RetriedQuery,
        call: impl Future<Output = T>,
    ) -> T {
        let started_at = Instant::now();
        let result = call.await;

        let timeouts = &mut self.0.host_cache.refresh.lock().timeouts;
        if started_at.elapsed() >= self.0.options.probe {
            timeouts.insert(query, Instant::now());
        } else {
            timeouts.remove(&query);
        }
        result
    }
}
