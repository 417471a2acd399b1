//! For whoever is on call: does the database serve, and can it wait until the morning?

use std::collections::BTreeSet;

use grayfin_types::{ClusterId, health::HealthLevel, rollout::RolloutState};
use serde::Serialize;

use crate::{
    State, View,
    advice::{
        failures::{mixed_versions, owes_soak},
        remaining::is_restart_unfinished,
    },
    health::{self, losses::LossReview, urgency::describe_lost_rows},
    state::Rollout,
};

/// Whether the database is available and how urgent action is, in sentences for whoever is on call.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct ImpactSummary {
    /// Whether the database is available, and how that is known.
    pub serves: String,
    /// Somebody has to investigate now. Also set if availability is unknown.
    pub urgent: bool,
    /// The urgency as text.
    pub urgency: String,
    /// `None` if no cluster is concerned.
    pub health: Option<HealthLevel>,
}

impl ImpactSummary {
    fn urgent(serves: String, level: HealthLevel) -> Self {
        let urgency = "It cannot wait: call whoever is responsible for DolphinDB now.".to_owned();
        Self { serves, urgent: true, urgency, health: Some(level) }
    }
}

pub fn for_rollout(state: &State, view: &View, rollout: &Rollout, now_ms: u64) -> ImpactSummary {
    for_cluster(state, view, &rollout.cluster, Some(rollout), now_ms)
}

/// Says whether a cluster serves, and how urgently somebody must act. With a `rollout`, it also
/// reports lost rows (S11), and whether Grayfin will stop further hosts.
pub fn for_cluster(
    state: &State,
    view: &View,
    cluster: &ClusterId,
    rollout: Option<&Rollout>,
    now_ms: u64,
) -> ImpactSummary {
    let health = health::of(state, view, cluster, now_ms);
    if let Some(text) = rollout.and_then(|it| describe_lost_rows(view, it)) {
        return ImpactSummary::urgent(text, health.level);
    }

    let rollout_state = rollout.map(|it| it.state);
    let has_ended = rollout_state.is_some_and(RolloutState::is_final);
    let review = LossReview { state, view, cluster, health: &health, now_ms };
    if review.is_urgent(has_ended || view.duties.contains_key(cluster)) {
        return ImpactSummary::urgent(health.describe(), health.level);
    }

    let is_degraded = health.level == HealthLevel::Degraded;
    let caution = if is_degraded {
        ", but stop nothing else: a second host that fails may stop the database"
    } else {
        ""
    };
    let is_all_done = rollout_state == Some(RolloutState::Succeeded)
        && !is_degraded
        && !rollout.is_some_and(|it| it.caveats.needs_follow_up())
        && !has_work_left(state, view, cluster);
    let urgency = if is_all_done {
        "Nothing is to be done.".to_owned()
    } else if has_ended || rollout_state == Some(RolloutState::Halted) {
        format!("It can wait until the morning{caution}. Grayfin stops nothing more.")
    } else {
        format!("It can wait until the morning{caution}.")
    };
    ImpactSummary { serves: health.describe(), urgent: false, urgency, health: Some(health.level) }
}

fn has_work_left(state: &State, view: &View, cluster: &ClusterId) -> bool {
    let runs_failed_version = |host| {
        let version = view.facts(host, cluster).and_then(|it| it.value.installed.known());
        version.is_some_and(|it| state.failed_version(cluster, it).is_some())
    };

    state.has_failed_hosts(cluster)
        || !state.dead_hosts(cluster).is_empty()
        || mixed_versions(state, view, cluster).is_some()
        || is_restart_unfinished(state, cluster)
        || state
            .hosts_of(cluster)
            .any(|it| runs_failed_version(&it.host) || owes_soak(state, cluster, &it.host))
}

/// The worst of the clusters that are being upgraded, have lost rows, or are still watched.
pub fn for_fleet(state: &State, view: &View, now_ms: u64) -> ImpactSummary {
    let with_loss = state.rollouts.values().filter(|rollout| rollout.has_open_loss());
    let upgrading = state.unfinished_rollouts().map(|it| &it.cluster);
    let watched =
        BTreeSet::from_iter(upgrading.chain(view.duties.keys()).chain(view.fleet.down.keys()));
    let clusters = with_loss
        .map(|it| (&it.cluster, Some(it)))
        .chain(watched.into_iter().map(|it| (it, state.active_rollout(it))));
    let worst = clusters
        .map(|(cluster, rollout)| (cluster, for_cluster(state, view, cluster, rollout, now_ms)))
        .min_by_key(|(_, impact)| {
            (
                !impact.urgent,
                HealthLevel::WORST_FIRST.iter().position(|it| Some(*it) == impact.health),
            )
        });

    if let Some((cluster, impact)) = &worst
        && (impact.urgent || impact.health != Some(HealthLevel::Serves))
    {
        return ImpactSummary {
            serves: format!("{}: {}", cluster, impact.serves),
            ..impact.clone()
        };
    }

    let serves = if state.unfinished_rollouts().next().is_none() {
        "No cluster is being upgraded now."
    } else {
        "Each cluster that is being upgraded serves."
    };
    let urgency = "It can wait until the morning.".to_owned();
    ImpactSummary {
        serves: serves.to_owned(),
        urgent: false,
        urgency,
        health: worst.and_then(|(_, it)| it.health),
    }
}
