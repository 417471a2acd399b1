//! Every wait has a deadline. The leader counts the time, and stores it once a minute for its
//! successor.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    ClusterId,
    rollout::{HostPhase, RolloutState},
    step::{Direction, Step},
};

use crate::{
    advice::{
        deadlines::running_step,
        operator_actions::is_busy,
        windows::{WindowFit, next_opening},
    },
    decide::quiet_wait::next_announced_ms,
    gates::Gate,
    state::{
        Rollout, State,
        code_policy::code_policy,
        commands::{Cmd, NotificationAction},
        deadlines::{WaitClass, WaitClocks},
        workload::FEED_WAIT_MS,
    },
    view::{View, timers::WaitTimer},
};

const CHECKPOINT_MS: u64 = 60_000;

/// A fault that would block an announced start is notified once it has been seen for this long.
const START_FAULT_MS: u64 = 120_000;

struct Deadlines<'a> {
    state: &'a State,
    view: &'a View,
    rollout: &'a Rollout,
}

impl Deadlines<'_> {
    /// Returns how long a wait of this class may last before it is overdue. Each class has a limit.
    fn limit_ms(&self, class: WaitClass) -> u64 {
        let plan = &self.rollout.plan;
        let wait_ms = self.view.limits.wait_ms;
        // The margin lets a timeout that halts the rollout fire first: its message is more useful.
        let margin_ms = plan.policy.fact_age_max_ms;
        let recovery_ms = plan.policy.recovery_limit_ms().saturating_add(margin_ms);

        match class {
            WaitClass::Step => self.step_timeout_ms().saturating_add(margin_ms),
            WaitClass::Recovery if self.inherits_failed_recovery() => margin_ms,
            WaitClass::Recovery => recovery_ms,
            WaitClass::Soak => recovery_ms.saturating_add(plan.policy.soak_ms),
            WaitClass::StagingWatch => wait_ms.saturating_add(plan.policy.stage_watch_ms),
            WaitClass::Job => wait_ms.saturating_add(plan.job_wait_ms()),
            WaitClass::Feed => FEED_WAIT_MS.saturating_add(margin_ms),
            WaitClass::RestingFeed => FEED_WAIT_MS,
            WaitClass::Person | WaitClass::Other if self.is_start_ahead() => {
                wait_ms.min(START_FAULT_MS)
            }
            WaitClass::Holder if self.holders().any(Rollout::is_overdue) => margin_ms,
            WaitClass::Other if self.view.soaks.contains_key(&self.rollout.id) => {
                wait_ms.saturating_add(plan.policy.soak_ms)
            }
            WaitClass::Holder
            | WaitClass::Schedule
            | WaitClass::Other
            | WaitClass::Person
            | WaitClass::Pause => wait_ms,
        }
    }

    /// Whether the rollout has not begun, and may not yet. Without a DolphinDB leader, its waits do
    /// not name the schedule.
    fn is_start_ahead(&self) -> bool {
        let rollout = self.rollout;
        let not_before = rollout.plan.schedule.not_before.as_ref();
        let is_too_early = not_before.is_some_and(|it| it.at_ms > self.view.fleet.wall_ms);
        let opening = next_opening(self.state, self.view, &rollout.cluster, 0);
        let is_closed = matches!(opening, Some(WindowFit::From(_)))
            && !rollout.plan.is_overridden(Gate::Window);

        let is_prepared = rollout.state == RolloutState::Running && rollout.baseline.is_some();
        rollout.awaits_start_time()
            || ((is_too_early || is_closed) && is_prepared && !rollout.is_on_duty())
    }

    /// Returns the timeout of the running step, or of its running undo if that is longer.
    fn step_timeout_ms(&self) -> u64 {
        let Some((host, step)) = running_step(self.rollout) else { return 0 };
        let plan = &self.rollout.plan;
        let nodes = plan.host(host).map_or(0, |it| it.nodes.len());
        let is_undo = self.rollout.state == RolloutState::Aborting
            || self
                .view
                .transient_reports
                .get(host)
                .is_some_and(|report| report.undo && report.step == step);
        let timeout_ms = plan
            .step_timeout_ms(step, Direction::Forward, nodes)
            .max(plan.step_timeout_ms(step, Direction::from_undo_flag(is_undo), nodes));
        // After a crash, the upgrade may repeat the backup.
        let backup_ms = if step == Step::Upgrade { plan.policy.backup_timeout_ms } else { 0 };
        timeout_ms.saturating_add(backup_ms)
    }

    /// The recovery has used up its time in the rollout that failed, and nothing was restarted
    /// since.
    fn inherits_failed_recovery(&self) -> bool {
        let mut codes = self.state.failed_hosts(&self.rollout.cluster).flat_map(|it| &it.codes);
        !self.rollout.has_begun()
            && codes.any(|code| code_policy(*code).wait_class == WaitClass::Recovery)
    }

    /// The rollouts that may go first: those that share a machine with this one, and their
    /// partners.
    fn holders(&self) -> impl Iterator<Item = &Rollout> {
        let state = self.state;
        let mut related: BTreeSet<&ClusterId> =
            state.hosts_of(&self.rollout.cluster).flat_map(|it| &it.clusters).collect();
        related.extend(Vec::from_iter(related.iter().flat_map(|it| state.fleet.partners(it))));

        // Whoever has the lock waits for nobody.
        let has_lock =
            self.rollout.current_host().is_some_and(|run| run.phase() != HostPhase::Granting);
        state.unfinished_rollouts().filter(move |other| {
            let lock = state.lock_of(&other.id);
            let is_ahead = lock.is_some()
                || (other.started_ms, &other.id) < (self.rollout.started_ms, &self.rollout.id);
            let mut clusters = lock.into_iter().flat_map(|it| &it.covers).chain([&other.cluster]);
            other.id != self.rollout.id
                && is_ahead
                && !has_lock
                && clusters.any(|it| related.contains(it))
        })
    }

    fn is_holder_moving(&self) -> bool {
        let is_stalled = |holder: &Rollout| {
            holder.is_overdue()
                || matches!(holder.state, RolloutState::Halted | RolloutState::Paused)
                    && !holder.current_host().is_some_and(is_busy)
        };
        self.holders().next().is_some() && !self.holders().any(is_stalled)
    }

    /// What the rollout waits for now. If it names nothing and no step runs, it waits all the same.
    fn awaited_classes(&self) -> BTreeSet<WaitClass> {
        // A halt was notified when it happened.
        let is_halted = self.rollout.state == RolloutState::Halted;
        let waits = self.rollout.waiting.iter().filter(|_| !is_halted);
        let mut classes = BTreeSet::from_iter(waits.map(|why| code_policy(why.code).wait_class));
        if running_step(self.rollout).is_some() {
            classes.insert(WaitClass::Step);
        } else if classes.is_empty()
            && (!is_halted || self.rollout.current_host().is_some_and(is_busy))
        {
            classes.insert(WaitClass::Other);
        }
        classes
    }

    /// Adds the time since the last tick to the clock of each current wait, marks those that are
    /// overdue, and drops the clocks of waits that have ended.
    fn advance(&self, timer: &mut WaitTimer, now_ms: u64) {
        let step_ms = now_ms.saturating_sub(timer.tick_ms);
        timer.tick_ms = now_ms;
        let mut running_classes = self.awaited_classes();
        // While the rollout waits for its announced time, or behind another rollout that makes
        // progress, only the waits for a person and for a feed are timed.
        let awaits_time = running_classes.contains(&WaitClass::Schedule)
            && next_announced_ms(self.state, self.view, self.rollout).is_some();
        let is_scheduled = awaits_time
            || (running_classes.contains(&WaitClass::Holder) && self.is_holder_moving());
        if (is_scheduled || self.rollout.is_resting()) && running_classes.remove(&WaitClass::Feed) {
            running_classes.insert(WaitClass::RestingFeed);
        }
        let is_suspended = |class: &WaitClass| {
            is_scheduled && !matches!(class, WaitClass::Person | WaitClass::RestingFeed)
        };
        running_classes.retain(|class| !is_suspended(class));

        let WaitClocks { elapsed_ms, overdue, notified, .. } = &mut timer.clocks;
        for class in running_classes {
            let elapsed = elapsed_ms.entry(class).or_default();
            *elapsed = elapsed.saturating_add(step_ms);
            timer.seen_ms.insert(class, now_ms);
            if *elapsed >= self.limit_ms(class) {
                overdue.extend((class != WaitClass::RestingFeed).then_some(class));
                notified.insert(class);
            }
        }

        // Drop the clock of a wait that has not been seen for long. An intermittent wait keeps its
        // clock, even from one maintenance window to the next.
        elapsed_ms.retain(|class, _| {
            let seen_ms = timer.seen_ms.entry(*class).or_insert(now_ms);
            if is_suspended(class) && !notified.contains(class) {
                *seen_ms = now_ms;
            }
            let absent_ms = now_ms.saturating_sub(*seen_ms);
            let gap_max_ms = self.rollout.plan.policy.fact_age_max_ms;
            if absent_ms > gap_max_ms {
                overdue.remove(class);
            }
            absent_ms <= self.view.limits.wait_ms.max(gap_max_ms)
        });
        notified.retain(|class| elapsed_ms.contains_key(class));
    }
}

impl WaitTimer {
    fn resume(rollout: &Rollout, now_ms: u64) -> Self {
        let stored = rollout.current_clocks().cloned();
        let clocks = stored.clone().unwrap_or_else(|| WaitClocks {
            milestone: rollout.milestone(),
            elapsed_ms: BTreeMap::new(),
            overdue: BTreeSet::new(),
            notified: BTreeSet::new(),
        });
        Self { clocks, was_stored: stored.is_some(), tick_ms: now_ms, seen_ms: BTreeMap::new() }
    }
}

impl View {
    pub(super) fn track_deadlines(&mut self, state: &State, now_ms: u64) {
        for rollout in state.unfinished_rollouts() {
            // Restart the timer at a new milestone, or if the stored clocks were cleared. A resume
            // and a new pause between two ticks clear them without changing the milestone.
            let is_stored = rollout.current_clocks().is_some();
            let timer = self.wait_timers.remove(&rollout.id);
            let timer = timer.filter(|timer| {
                timer.clocks.milestone == rollout.milestone() && (is_stored || !timer.was_stored)
            });

            let mut timer = timer.unwrap_or_else(|| WaitTimer::resume(rollout, now_ms));
            timer.was_stored = is_stored;
            Deadlines { state, view: self, rollout }.advance(&mut timer, now_ms);
            self.wait_timers.insert(rollout.id.clone(), timer);
        }
    }
}

/// Stores the clocks when a deadline has passed, or a clock has moved by a minute. Those of an
/// earlier milestone are overwritten: a host may come to the same step again.
pub(super) fn checkpoint(view: &View, rollout: &Rollout) -> Option<Cmd> {
    let clocks = &view
        .wait_timers
        .get(&rollout.id)
        .filter(|it| it.clocks.milestone == rollout.milestone())?
        .clocks;
    let stored = rollout.wait_clocks.as_ref();
    let has_moved = |class: &WaitClass| {
        let elapsed_ms = |clocks: &WaitClocks| clocks.elapsed_ms.get(class).copied().unwrap_or(0);
        let is_settled = *class == WaitClass::RestingFeed && clocks.notified.contains(class);
        !clocks.overdue.contains(class)
            && !is_settled
            && elapsed_ms(clocks).abs_diff(stored.map_or(0, elapsed_ms)) >= CHECKPOINT_MS
    };

    let has_overdue_changed = stored.into_iter().flat_map(|it| &it.overdue).ne(&clocks.overdue);
    let has_notified_changed = stored.into_iter().flat_map(|it| &it.notified).ne(&clocks.notified);
    let is_due = has_overdue_changed
        || has_notified_changed
        || stored.into_iter().chain([clocks]).flat_map(|it| it.elapsed_ms.keys()).any(has_moved);
    is_due.then(|| {
        Cmd::Notification(NotificationAction::Clocks {
            rollout: rollout.id.clone(),
            clocks: clocks.clone(),
        })
    })
}
