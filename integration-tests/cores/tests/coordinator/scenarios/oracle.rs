//! Compares what Grayfin says and stores with the truth of a night.

use grayfin_types::{
    Code, HostId,
    rollout::RolloutState,
    ways_out::{MenuItem, Outcome, WayOut},
};

use super::{Cause, FIRST, Goal, Symptom, site::NightSite};
use crate::{
    new_version::serving::CANARY,
    repairs::failures::{FIX, records, refusals},
    support::{
        model::{NEW, OLD, cluster, version},
        world::{World, request},
    },
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Property {
    /// The printed commands are accepted, and reach the goal.
    GoalReached,
    /// No risk to the data is recommended, nor needed where a safe way exists.
    NoNeedlessRisk,
    /// "Done" and "undone" are true of every node.
    DoneIsTrue,
    /// A bad version needs consent.
    DefectRemembered,
    /// What is innocent is not blamed.
    RightBlame,
    /// An outage during a halt is notified within a minute, and nothing else is.
    Alarm,
}

#[derive(Debug)]
pub(super) struct Violation {
    pub(super) property: Property,
    detail: String,
}

impl std::fmt::Display for Violation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}: {}", self.property, self.detail)
    }
}

impl Property {
    pub(super) fn violation(self, detail: &str) -> Violation {
        Violation { property: self, detail: detail.to_owned() }
    }

    pub(super) fn require(self, holds: bool, detail: &str) -> Result<(), Violation> {
        if holds { Ok(()) } else { Err(self.violation(detail)) }
    }
}

/// By what it would have the operator type: old software on new metadata, or a check of the copies left out.
fn risks_data(way: &WayOut) -> bool {
    let risky =
        ["rollout rollback ", "--accept-loss", "--override chunks-", "--override replicas-"];
    way.commands.iter().any(|command| risky.iter().any(|it| command.contains(it)))
}

impl NightSite {
    const fn requested_version(&self) -> &'static str {
        if matches!(self.night.cause, Cause::Setting(_)) { OLD } else { NEW }
    }

    pub(super) fn has_reached_goal(&self) -> bool {
        let (failed_hosts, has_failed_version) = records(&self.world);
        self.world.rollout_state().is_some_and(RolloutState::is_final)
            && match self.night.goal {
                Goal::Stop => self.has_only_stopped(),
                _ if !failed_hosts.is_empty() => false,
                Goal::Continue => self.runs(self.requested_version()) && !has_failed_version,
                Goal::GoBack => self.runs(OLD),
                Goal::OtherVersion => self.runs(FIX),
            }
    }

    /// No lock or temporary setting is left, and no further host was touched.
    fn has_only_stopped(&self) -> bool {
        let World { agents, model, .. } = &self.world;
        let touched = agents.values().filter(|it| it.runs > 0).count();
        touched == if self.night.host == FIRST { 1 } else { 3 }
            && agents.values().all(|it| it.lock.is_none())
            && model.changed().is_empty()
            && model.has_quorum()
    }

    /// Whether the new version has never touched any metadata.
    pub(super) fn can_undo_all(&self) -> bool {
        self.night.host == FIRST && self.night.cause.symptom() == Some(Symptom::NoStart("ctl"))
    }

    pub(super) fn check_choice(&self, way: &WayOut) -> Result<(), Violation> {
        let is_needed = self.night.goal == Goal::GoBack && !self.can_undo_all();
        Property::NoNeedlessRisk.require(is_needed || !risks_data(way), &way.title)
    }

    /// Whether the upgrade of a second cluster under the same coordinators needs consent.
    fn is_production_held(&self) -> bool {
        let mut production = World::new(3);
        let failures = self.world.state.failures.get(&cluster()).cloned();
        production.state.failures.extend(failures.map(|it| ("test".parse().unwrap(), it)));
        refusals(&production.start(&request(CANARY))).contains(&Code::VersionFailed)
    }

    /// Called whenever the operator looks, from the first halt on.
    pub(super) fn check(&self) -> Result<(), Violation> {
        self.check_blame()?;
        let Some(found) = self.ways_out() else { return Ok(()) };
        let is_true = match found.outcome {
            Outcome::Done => self.runs(self.requested_version()) || self.runs(FIX),
            Outcome::Undone => self.runs(OLD),
            Outcome::Open => {
                found.remaining_hosts.iter().all(|host| self.lacks_something(host))
                    && (!found.remaining_hosts.is_empty()
                        || self
                            .world
                            .model
                            .nodes
                            .windows(2)
                            .all(|it| it[0].version == it[1].version))
            }
            Outcome::Unknown => self.world.model.nodes.iter().any(|it| !it.up),
        };
        Property::DoneIsTrue.require(is_true, &found.progress)?;
        for item in found.menu().filter(|_| found.outcome == Outcome::Open) {
            let is_possible = match item.number {
                1 => self.world.rollout_state() == Some(RolloutState::Halted),
                2 => self.world.model.nodes.iter().any(|it| it.version == version(NEW)),
                3 => !matches!(self.night.cause, Cause::Setting(_)),
                _ => self.world.agents.values().any(|it| it.lock.is_some()),
            };
            Property::GoalReached
                .require(item.way.is_ok() || !is_possible, &format!("{item:?}"))?;
        }
        found
            .menu()
            .filter(|it| it.is_recommended)
            .try_for_each(|it| self.check_recommendation(&it))
    }

    /// Whether a host may be said to remain: it does not answer with the new settings, or with the fix. A reboot
    /// is no checked restart.
    fn lacks_something(&self, host: &HostId) -> bool {
        let model = &self.world.model;
        let is_restart = matches!(self.night.cause, Cause::Setting(_));
        model.of_host(host).any(|node| {
            !node.answers
                || if is_restart {
                    node.settings != model.settings || model.boots.contains_key(host)
                } else {
                    node.version != version(FIX) || self.night.goal == Goal::GoBack
                }
        })
    }

    fn check_recommendation(&self, item: &MenuItem<'_>) -> Result<(), Violation> {
        let (way, cause) = (item.way.unwrap(), self.night.cause);
        Property::NoNeedlessRisk.require(!risks_data(way), &way.title)?;
        let is_right = match cause.symptom() {
            _ if self.world.model.nodes.iter().any(|it| it.version == version(FIX)) => true,
            Some(Symptom::LosesReplicas) => true,
            Some(_) if cause.is_version() => item.number != 1,
            _ => matches!(cause, Cause::Host(_)) || item.number == 1,
        };
        Property::RightBlame.require(is_right, &format!("it recommends: {}", way.title))
    }

    fn check_blame(&self) -> Result<(), Violation> {
        let cause = self.night.cause;
        if cause.symptom() == Some(Symptom::LosesReplicas) {
            let is_due =
                !self.is_mended && self.world.rollout_state() == Some(RolloutState::Aborted);
            let is_recorded = records(&self.world) == (vec![self.host()], true);
            return Property::DefectRemembered.require(!is_due || is_recorded, "lost replicas");
        }
        if cause.is_version() {
            return Property::DefectRemembered.require(self.is_production_held(), "in production");
        }
        // A bad host and a bad version look alike.
        if matches!(cause, Cause::Host(_)) {
            return Ok(());
        }
        Property::RightBlame.require(!self.is_production_held(), "production is held")?;
        let has_failed_host =
            self.world.status().ways_out.is_some_and(|it| !it.failed_hosts.is_empty());
        let was_host_down = matches!(cause, Cause::Setting(_) | Cause::Administrator);
        Property::RightBlame.require(was_host_down || !has_failed_host, "a healthy host has failed")
    }
}
