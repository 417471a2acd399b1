//! Queries the clusters of a wave during its soak: in a short round every few minutes, and once
//! more when its time is up. Nothing is written.

use std::collections::BTreeMap;

use grayfin_types::{ClusterId, caveats::SkipReason, fleet::ClusterState, plan::CanarySpec};

use crate::{
    health::{
        self, Health,
        clients::{ProbeState, ServingNode},
    },
    state::{FleetRollout, FleetRolloutMember, State},
    view::{SoakCheck, View},
};

/// The time between two rounds.
const INTERVAL_MS: u64 = 300_000;

impl FleetRollout {
    /// Returns when a wave's soak began, and how long it must last. A late cluster soaks as long as
    /// the others.
    pub(super) fn soak_period(&self, wave: usize) -> (u64, u64) {
        let soaking = self.wave_members(wave).filter(|(_, it)| it.state == ClusterState::Soaking);
        let end_times = soaking.filter_map(|(_, it)| it.ended_ms);
        let soak_ms = self.planned_wave(wave).map_or(0, |planned| planned.soak_ms);
        (end_times.fold(self.stage_ms, u64::max), soak_ms)
    }

    pub(super) fn wave_soak_end_ms(&self, wave: usize) -> u64 {
        let (since_ms, soak_ms) = self.soak_period(wave);
        since_ms.saturating_add(soak_ms)
    }

    /// For a cluster that was upgraded after its wave was over.
    pub(super) fn own_soak_end_ms(&self, member: &FleetRolloutMember) -> u64 {
        let soak_ms = self.planned_wave(member.wave).map_or(0, |planned| planned.soak_ms);
        member.ended_ms.unwrap_or_default().saturating_add(soak_ms)
    }
}

impl View {
    /// Begins the rounds that are due, and judges those that run.
    pub(super) fn track_soak_checks(&mut self, state: &State, now_ms: u64) {
        let mut previous = std::mem::take(&mut self.fleet.soak_checks);
        let fleet_rollout = state.fleet.active().filter(|it| it.options.canary != CanarySpec::Off);
        let Some(fleet_rollout) = fleet_rollout else { return };

        let wall_ms = self.fleet.wall_ms;
        let mut wave_ends = BTreeMap::new();
        for (cluster, member) in &fleet_rollout.members {
            if member.state != ClusterState::Soaking {
                continue;
            }
            let mut check = previous.remove(cluster).unwrap_or_default();
            let wave_end_ms = *wave_ends
                .entry(member.wave)
                .or_insert_with(|| fleet_rollout.wave_soak_end_ms(member.wave));
            let is_due = check.passed_ms.is_none_or(|passed_ms| {
                let next_ms = passed_ms.saturating_add(INTERVAL_MS);
                [next_ms, wave_end_ms, fleet_rollout.own_soak_end_ms(member)]
                    .iter()
                    .any(|due_ms| passed_ms < *due_ms && *due_ms <= wall_ms)
            });
            check.round_since_ms = check.round_since_ms.or_else(|| is_due.then_some(now_ms));

            // The health counts the results of a round only while that is listed.
            self.fleet.soak_checks.insert(cluster.clone(), check);
            if let Some(judged) = self.judge_round(state, cluster, now_ms) {
                self.fleet.soak_checks.insert(cluster.clone(), judged);
            }
        }
    }

    /// Returns the cluster's check after the latest probe of its round, if there is one.
    fn judge_round(&self, state: &State, cluster: &ClusterId, now_ms: u64) -> Option<SoakCheck> {
        let check = self.fleet.soak_checks.get(cluster)?;
        let since_ms = check.round_since_ms?;
        self.clusters.get(cluster)?.facts.as_ref().filter(|facts| facts.at_ms > since_ms)?;

        let health = health::of(state, self, cluster, now_ms);
        let failure = health.clients.urgent_faults().next();
        let failure = failure.map(|(row, fault)| (row.alias().clone(), row.describe(fault)));
        if failure.is_some() || !is_decided(&health) {
            return Some(SoakCheck { failure, ..check.clone() });
        }

        let not_checked = health.clients.nodes.iter().find_map(lasting_exemption);
        let passed_ms = Some(self.fleet.wall_ms);
        Some(SoakCheck { round_since_ms: None, passed_ms, not_checked, failure: None })
    }
}

/// Whether each node that runs has answered, or never will. A node without a process is timed as an
/// exit.
fn is_decided(health: &Health<'_>) -> bool {
    let mut running = health.clients.nodes.iter().filter(|row| row.node.pid().is_some()).peekable();
    running.peek().is_some()
        && running.all(|row| {
            row.queries == ProbeState::Works
                || row.failure.is_some()
                || lasting_exemption(row).is_some()
        })
}

fn lasting_exemption(row: &ServingNode<'_>) -> Option<SkipReason> {
    let ProbeState::NotChecked(why) = row.queries else { return None };
    matches!(why, SkipReason::CanaryOff | SkipReason::NoCanaryTable).then_some(why)
}
