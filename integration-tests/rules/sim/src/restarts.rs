//! Rolling restarts: in these seeds the operator restarts the cluster, or one host of it, and never upgrades.

use std::ops::Range;

use grayfin_coordinator_core::state::Rollout;
use grayfin_types::{DdbVersion, plan::PlanRequest, rollout::HostPhase};

use crate::{
    cluster::{InstalledSoftware, NEW, OLD, parse_version},
    site::SITES_FROM,
    world::World,
};

/// The seeds with restarts: see [`crate::run::seed_ranges`].
pub const RESTARTS: Range<u64> = 9_000_000_000_000..SITES_FROM;

/// What a seed restarts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Restart {
    AllHosts,
    FirstHost,
}

impl Restart {
    pub(crate) fn from_seed(seed: u64) -> Option<Self> {
        let which = if seed.is_multiple_of(4) { Self::FirstHost } else { Self::AllHosts };
        RESTARTS.contains(&seed).then_some(which)
    }
}

impl World {
    /// The version that every node has at the end of a rollout.
    pub(crate) fn target_version(&self) -> DdbVersion {
        parse_version(if self.restart.is_some() { OLD } else { NEW })
    }

    /// The software that step `start` starts.
    pub(crate) const fn target_software(&self) -> InstalledSoftware {
        if self.restart.is_some() { InstalledSoftware::Old } else { InstalledSoftware::New }
    }

    /// The operator's request, without options.
    pub(crate) fn plain_request(&self) -> PlanRequest {
        let Some(restart) = self.restart else {
            return PlanRequest::new(self.cluster.id.clone(), NEW);
        };
        let named = self.agents.first().filter(|_| restart == Restart::FirstHost);
        let restart = Some(named.map(|agent| agent.id.clone()).into_iter().collect());
        PlanRequest { restart, ..PlanRequest::new(self.cluster.id.clone(), "") }
    }

    /// After a restart every host that counts as done has new processes, no other host was locked, and nothing was
    /// replaced.
    pub(crate) fn check_restarted(&mut self, rollout: &Rollout) {
        for run in &rollout.hosts {
            let Some(h) = self.host_index(&run.host) else { continue };
            let is_named = self.restart == Some(Restart::AllHosts) || h == 0;
            self.truth.expect("S1", is_named || run.token.is_none(), || {
                format!("`{}` was locked, and nobody has named it", run.host)
            });
            let is_kept = self.cluster.hosts[h].tree == InstalledSoftware::Old;
            self.truth.expect("S12", is_kept, || format!("a restart has changed `{}`", run.host));
            if run.phase() == HostPhase::Done {
                let is_new = |n: usize| self.cluster.nodes[n].since_ms >= self.operator.started_ms;
                let are_new = self.cluster.nodes_of(h).all(is_new);
                self.truth.expect("S7", are_new, || format!("`{}` was not restarted", run.host));
                self.tally.record(if self.restart == Some(Restart::AllHosts) {
                    "host restarted"
                } else {
                    "named host restarted"
                });
            }
        }
    }
}
