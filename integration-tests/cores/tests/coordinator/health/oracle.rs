//! What is true of a site, and whether screens and notifications say so.

use grayfin_coordinator_core::{
    fleet::fleet_rollout_status,
    status_view::{impact, lists},
};
use grayfin_types::{
    notifications::{Notification, NotificationKind},
    status_view::RolloutHealth,
};

use super::site::HealthSite;
use crate::{repairs::dead_ends::availability, support::world::World};

pub(super) type Checked = Result<(), String>;

pub(super) fn require(holds: bool, violation: impl Into<String>) -> Checked {
    if holds { Ok(()) } else { Err(violation.into()) }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Truth {
    /// As in JSON.
    pub(super) level: &'static str,
    down: Vec<String>,
}

impl HealthSite {
    /// As far as any host agent could tell it. Refused writes need a writer, and a recovery needs an observer.
    pub(super) fn truth(&self) -> Truth {
        let World { model, agents, agent_sessions, probes, .. } = &self.world;
        let down = Vec::from_iter(
            model.nodes.iter().filter(|it| !it.answers).map(|it| it.spec.alias.to_string()),
        );
        let is_written = agent_sessions.iter().any(|host| agents[host].canary.is_some())
            && agents.values().any(|it| it.runs > 0);
        let lacks_chunks = availability(model).1.len() < model.chunks.len();

        let level = if agent_sessions.is_empty() {
            "unknown"
        } else if model.leader.is_none() || model.refuses_writes && is_written {
            "outage"
        } else if lacks_chunks {
            if probes.is_empty() { "unknown" } else { "outage" }
        } else if !down.is_empty()
            || agent_sessions.len() < agents.len()
            || model.recovery_tasks > 0 && !probes.is_empty()
        {
            "degraded"
        } else {
            "serves"
        };
        Truth { level, down }
    }

    pub(super) fn notifications(&self) -> impl Iterator<Item = &Notification> {
        self.world.state.notifications.pending.iter()
    }

    fn count(&self, words: &str) -> usize {
        self.notifications().filter(|it| it.text.contains(words)).count()
    }

    pub(super) fn alarms(&self) -> usize {
        self.count("needs you now")
    }

    pub(super) fn resolved_alarms(&self) -> usize {
        self.notifications().filter(|it| it.event == NotificationKind::Resolved).count()
    }

    pub(super) fn overdue_notifications(&self) -> usize {
        self.count("does not continue") + self.count("is paused as requested")
    }

    pub(super) fn check_surfaces(&self, truth: &Truth) -> Checked {
        let World { state, view, now_ms, id, model, .. } = &self.world;
        let impact = impact::for_rollout(state, view, &state.rollouts[id], *now_ms);
        let is_true = match truth.level {
            "outage" => impact.urgent && impact.serves.contains("may be unavailable"),
            "unknown" => impact.urgent && impact.serves.contains("is not known"),
            "degraded" => impact.urgent || impact.urgency.contains("stop nothing else"),
            _ => !impact.urgent && impact.serves.contains("Every node is up"),
        };
        require(is_true, format!("{truth:?}, but {impact:?}"))?;
        let ways_out = self.world.status().ways_out;
        require(ways_out.is_none_or(|it| it.urgent == impact.urgent), "the ways out disagree")?;
        require(
            !model.refuses_writes || !impact.serves.contains("writes continue"),
            &impact.serves,
        )?;

        let screen = self.world.screen();
        let mut summaries = vec![
            screen.health.clone(),
            lists::hosts(state, view, *now_ms)[0].health.first().cloned(),
        ];
        summaries.extend(
            state.fleet.active().map(|it| fleet_rollout_status(state, view, it, *now_ms).health),
        );
        for level in summaries.into_iter().map(|it| Some(it?.level)).chain([impact.health]) {
            require(
                level.is_some_and(|it| it.name() == truth.level),
                format!("{truth:?}, but {level:?}"),
            )?;
        }

        let text = serde_json::to_string(&self.world.status()).unwrap().to_lowercase();
        for claim in ["no host is down", "every node is up", "nothing is left to do"] {
            require(truth.down.is_empty() || !text.contains(claim), claim)?;
        }
        for node in model.nodes.iter().filter(|it| it.answers) {
            let mut named_down = impact.serves.split("Down: ").skip(1);
            require(!named_down.any(|it| it.contains(node.spec.alias.as_str())), &impact.serves)?;
        }
        for row in screen.comparison.iter().flat_map(|it| &it.rows) {
            let is_seen = truth.level != "unknown" && !truth.down.contains(&row.node);
            require(is_seen || row.result != "passes", format!("{} passes", row.node))?;
        }
        Ok(())
    }

    pub(super) fn check_needs_person(&self) -> Checked {
        let screen = self.world.screen();
        let waits = serde_json::to_string(&screen.waits).unwrap();
        require(
            screen.rollout_health == RolloutHealth::NeedsOperator && screen.left.is_none(),
            format!("it needs nobody: {waits}"),
        )?;
        require(!waits.contains("automatically") && waits.contains("`grayfin "), waits)
    }
}
