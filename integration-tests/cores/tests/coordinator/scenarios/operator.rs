//! The people of a night.

use grayfin_types::{
    Code,
    plan::PlanRequest,
    rollout::RolloutState,
    ways_out::{WayKind, WayOut},
};

use super::{
    Cause, Event, Goal, Night,
    oracle::{Property, Violation},
    site::NightSite,
};
use crate::{
    new_version::serving::CANARY,
    repairs::{failures::FIX, ways_out::way},
    support::{
        model::{alias, cluster, host, version},
        typing::type_command,
        world::request,
    },
};

/// No goal takes more choices.
const CHOICES_MAX: usize = 6;

pub(super) fn play(night: Night) -> Result<(), Violation> {
    let mut site = NightSite::new(night);
    site.settle();
    assert_eq!(site.world.rollout_state(), Some(RolloutState::Halted), "{night:?}");
    site.check()?;
    site.play_event()?;
    site.check()?;
    site.mend();
    for _ in 0..CHOICES_MAX {
        if site.has_reached_goal() {
            let is_undo = night.goal == Goal::GoBack && site.can_undo_all();
            let stops = site.world.agents[&site.host()].runs;
            let is_needless =
                is_undo && !matches!(night.event, Event::Restart | Event::BadFix) && stops > 1;
            return Property::GoalReached.require(!is_needless, "the undo took a second stop");
        }
        site.pursue_goal()?;
        site.check()?;
    }
    Err(Property::GoalReached.violation(&format!("no end: {:?}", site.world.screen().waits)))
}

impl NightSite {
    fn pursue_goal(&mut self) -> Result<(), Violation> {
        if self.world.rollout_state() == Some(RolloutState::Paused) {
            return self.type_all(&[self.world.screen().actions[0].command.clone()]);
        }
        // Once a host has the fix, that is the version to continue with.
        let has_fix = self.night.goal == Goal::OtherVersion
            && self.world.model.nodes.iter().any(|it| it.version == version(FIX));
        let way = self.choose(if has_fix { Goal::Continue } else { self.night.goal })?;
        self.check_choice(&way)?;
        let is_untrue = self.night.cause.is_version()
            && way.commands.iter().any(|it| it.contains("--override failed-version"));
        Property::GoalReached.require(!is_untrue, "it needs an untrue consent")?;
        Property::GoalReached.require(way.blockers.is_empty(), &format!("{:?}", way.blockers))?;
        self.type_all(&way.commands)
    }

    fn choose(&self, goal: Goal) -> Result<WayOut, Violation> {
        let number = match goal {
            Goal::Continue => 1,
            Goal::GoBack => 2,
            Goal::OtherVersion => 3,
            Goal::Stop => 4,
        };
        let no_menu =
            || Property::GoalReached.violation(&format!("{:?}", self.world.screen().waits));
        let found = self.ways_out().ok_or_else(no_menu)?;
        let item = found.menu().find(|it| it.number == number).unwrap();
        item.way.cloned().map_err(|why| Property::GoalReached.violation(why))
    }

    fn type_all(&mut self, commands: &[String]) -> Result<(), Violation> {
        for command in commands {
            let refusals = type_command(&mut self.world, command, FIX);
            Property::GoalReached
                .require(refusals.is_empty(), &format!("{command}: {refusals:?}"))?;
            self.settle();
        }
        Ok(())
    }

    fn take(&mut self, kind: WayKind) -> Result<(), Violation> {
        let missing = || Property::GoalReached.violation(&format!("no way {}", kind.name()));
        self.type_all(&way(&self.world, kind).ok_or_else(missing)?.commands)
    }

    fn abort(&mut self) -> Result<(), Violation> {
        let printed = self.world.status().ways_out.and_then(|it| it.abort);
        let plain = format!("grayfin rollout abort {}", self.world.id);
        self.type_all(&[printed.unwrap_or(plain)])
    }

    fn type_and_abort(&mut self, command: &str) -> Result<(), Violation> {
        let refusals = type_command(&mut self.world, command, FIX);
        Property::GoalReached.require(refusals.is_empty(), &format!("{command}: {refusals:?}"))?;
        self.abort()
    }

    fn play_event(&mut self) -> Result<(), Violation> {
        match self.night.event {
            Event::Nothing => Ok(()),
            Event::Abort => self.abort(),
            Event::Restart => {
                self.mend();
                self.take(WayKind::Restart)
            }
            Event::Acknowledge => self.take(WayKind::Acknowledge),
            Event::Override => {
                self.abort()?;
                let checks = ["serves", "accepts-writes", "failed-version"];
                let start = checks.into_iter().fold(request(CANARY), PlanRequest::with_override);
                self.type_all(&[start.start_command()])
            }
            Event::LostMachine => self.lose_machine(),
            Event::ControllerRestart => {
                for is_up in [false, true] {
                    self.set_up(&[alias("ctl1")], is_up);
                    self.wait(10);
                }
                self.abort()
            }
            Event::Noise => self.make_noise(),
            Event::HastyRetry => {
                let retry = way(&self.world, WayKind::Retry).unwrap();
                self.type_and_abort(&retry.commands[0])
            }
            Event::ChangeOfMind => {
                self.mend();
                let commands = self.choose(Goal::OtherVersion)?.commands;
                let (start, before) = commands.split_last().unwrap();
                self.type_all(before)?;
                self.type_and_abort(start)
            }
            Event::GiveUp => {
                self.abort()?;
                self.type_all(&[format!(
                    "grayfin host acknowledge {} --reason REASON",
                    self.host()
                )])
            }
            Event::BadFix => self.take(WayKind::Fix),
        }
    }

    /// A refused login hides the cluster's health, and so has an alarm of its own. Returns the number of its notifications.
    fn end_login_alarm(&mut self) -> Result<usize, Violation> {
        if !matches!(self.night.cause, Cause::Login) {
            return Ok(0);
        }
        self.wait(60);
        Property::Alarm.require(self.alarms() == 1, "unknown health is not notified once")?;

        self.mend();
        self.wait(70);
        let has_ended = self.world.state.alarm_reasons(&cluster()).is_empty();
        Property::Alarm.require(has_ended, "it outlasts the refused login")?;
        Ok(1)
    }

    fn lose_machine(&mut self) -> Result<(), Violation> {
        self.end_login_alarm()?;
        self.wait(3);
        let lost = self.world.state.rollouts[&self.world.id].canary.phase.host().unwrap().clone();
        let running = self.world.model.of_host(&lost).filter(|it| it.up);
        let (nodes, before) =
            (Vec::from_iter(running.map(|it| it.spec.alias.clone())), self.alarms());
        self.set_up(&nodes, false);
        self.world.disconnect(&lost);
        self.wait(60);
        Property::Alarm.require(self.alarms() > before, "nobody is told of a lost machine")?;
        self.world.model.boots.insert(lost.clone(), "second boot".to_owned());
        self.set_up(&nodes, true);
        self.world.connect(&lost);
        self.wait(5);

        // A node that fails its clients keeps its own alarm.
        let is_due = |code| code == Code::ClientsAffected && self.night.cause.fails_clients();
        let stale = self.world.state.alarm_reasons(&cluster()).iter().find(|why| !is_due(why.code));
        Property::Alarm.require(stale.is_none(), &format!("it does not end: {stale:?}"))
    }

    fn make_noise(&mut self) -> Result<(), Violation> {
        let mut earlier_alarms = self.end_login_alarm()?;
        if self.night.cause.fails_clients() {
            self.wait(60);
            Property::Alarm.require(self.alarms() == 1, "a failing node is not notified once")?;
            earlier_alarms = 1;
        }

        let model = &mut self.world.model;
        (model.leader, model.elect_at) = (None, Some(self.world.now_ms + 16_000));
        self.wait(20);
        self.world.disconnect(&host(3));
        self.wait(10);
        self.world.connect(&host(3));
        self.world.restart_coordinator();
        self.wait(35);
        Property::Alarm.require(self.alarms() == earlier_alarms, "somebody was woken for nothing")
    }
}
