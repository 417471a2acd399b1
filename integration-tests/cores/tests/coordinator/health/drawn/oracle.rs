//! The two rules of a night.
//!
//! 1. Once a running node has failed its clients for 90 s of duty, an urgent notification says so,
//!    and no screen says "can wait". Where that is excused, the screen says what is not checked.
//!    In a wave's soak, the next wave waits. A fault that comes and goes has two minutes, and lets
//!    no soak pass once it has come back. An upgraded node that is slow has three under one
//!    coordinator, not counting an election, nor for writes a recovery.
//! 2. A run without halts or long pauses wakes nobody, and finishes: also with one brief fault, and
//!    if all nodes are slow.

use std::collections::BTreeMap;

use grayfin_types::{
    health::HealthLevel, ids::NodeRole, notifications::NotificationKind, rollout::RolloutState,
};

use super::{
    night::{Activity, Fault, FaultKind, Rhythm},
    site::DrawnSite,
};
use crate::support::model::{Node, alias, cluster};

const LIMIT_S: u64 = 90;
const INTERMITTENT_LIMIT_S: u64 = 120;
const SLOW_LIMIT_S: u64 = 180;

/// Screens are read this often.
const SCREEN_INTERVAL_S: u64 = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Finding {
    HangCanWait,
    FailingQueriesCanWait,
    RefusedWritesCanWait,
    SlownessCanWait,
    SoakPasses,
    /// The screen is urgent, and no notification is.
    NobodyIsWoken,
    /// No probe can see a failure, and the screen does not say so.
    GapIsHidden,
    NextWaveBegins,
    /// The last data node that answers queries is stopped, or lent.
    LastNodeIsStopped,
    WokenForNothing,
    DoesNotFinish,
}

#[derive(Debug)]
pub(super) struct Violation {
    pub(super) finding: Finding,
    pub(super) evidence: String,
}

/// Whether Grayfin owes a notification for a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Liability {
    /// Its node fails no client, or Grayfin is not on duty.
    None,
    Excused,
    Owed,
}

#[derive(Debug, Default)]
pub(super) struct Oracle {
    /// By the fault's position, with the second since which that holds.
    liabilities: BTreeMap<usize, (Liability, u64)>,
    first_lock_s: Option<u64>,
    locks: usize,
    was_host_at_work: bool,
    /// The last second in which the probes rested.
    rested_s: u64,
    soaks: usize,
    notifications: usize,
    is_last_notification_urgent: bool,
}

fn require(holds: bool, finding: Finding, site: &DrawnSite) -> Result<(), Violation> {
    if holds {
        return Ok(());
    }
    let texts = Vec::from_iter(site.world.state.notifications.pending.iter().map(|it| &it.text));
    let evidence = format!(
        "at {} s of {:?}: {:?}; {texts:?}",
        site.elapsed_s,
        site.night,
        site.world.impact()
    );
    Err(Violation { finding, evidence })
}

fn node_of<'a>(site: &'a DrawnSite, fault: &Fault) -> &'a Node {
    site.world.model.nodes.iter().find(|it| it.spec.alias.as_str() == fault.node).unwrap()
}

/// Whether this rollout has restarted it.
fn is_upgraded(site: &DrawnSite, node: &Node) -> bool {
    let rollout = &site.world.state.rollouts[&site.world.id];
    !matches!(site.night.activity, Activity::Turn | Activity::WaveSoak)
        && !rollout.state.is_final()
        && site.world.granted().contains(&node.host)
        && rollout.upgraded_nodes().any(|it| it.alias == node.spec.alias)
}

/// Whether the writer sends one row in ten seconds.
fn is_writer_idle(site: &DrawnSite) -> bool {
    site.world.agents.values().any(|it| it.canary.as_ref().is_some_and(|it| it.idle))
}

fn do_probes_rest(site: &DrawnSite) -> bool {
    site.host_at_work().is_some()
        && site.night.activity != Activity::Turn
        && site.world.rollout_state() != Some(RolloutState::Halted)
}

/// Where probes are half a minute or more apart, all may fall into a fault's pauses.
fn is_between_probes(site: &DrawnSite, fault: &Fault) -> bool {
    let (calls, are_rare, memory_ms) = match fault.kind {
        FaultKind::RefusesWrites => (&site.world.writes.calls, is_writer_idle(site), 60_000),
        _ => (&site.world.reads.calls, site.night.activity == Activity::WaveSoak, u64::MAX),
    };
    let failed_ms = calls.get(&alias(fault.node)).and_then(|it| it.last_failed_ms);
    let was_met = failed_ms.is_some_and(|at_ms| site.world.now_ms - at_ms < memory_ms);
    fault.rhythm.is_intermittent() && are_rare && !was_met
}

/// Whether an old node shows that the load is not the cause.
fn has_control(site: &DrawnSite, fault: &Fault) -> bool {
    let is_old = |node: &&Node| {
        let is_comparable = node.spec.role == NodeRole::DataNode
            || (node.spec.role == NodeRole::ComputeNode && fault.kind == FaultKind::SlowQueries);
        is_comparable && !site.world.granted().contains(&node.host)
    };
    let is_sound = |node: &Node| site.active_faults().all(|it| it.node != node.spec.alias.as_str());
    let mut old_nodes = site.world.model.nodes.iter().filter(is_old).peekable();
    old_nodes.peek().is_some() && old_nodes.all(is_sound)
}

const fn limit_s(fault: &Fault) -> u64 {
    if fault.kind.is_slowness() {
        SLOW_LIMIT_S
    } else if fault.rhythm.is_intermittent() {
        INTERMITTENT_LIMIT_S
    } else {
        LIMIT_S
    }
}

fn fails_clients(site: &DrawnSite, fault: &Fault) -> bool {
    let node = node_of(site, fault);
    let is_worker = matches!(node.spec.role, NodeRole::DataNode | NodeRole::ComputeNode);
    let is_failing = match fault.kind {
        FaultKind::Exits | FaultKind::DoesNotStart => false,
        _ if matches!(fault.rhythm, Rhythm::Once { .. }) => false,
        FaultKind::Hangs => {
            (node.hangs || (node.up && fault.rhythm.is_intermittent()))
                && !site.starting.contains_key(&node.spec.alias)
        }
        FaultKind::FailsQueries | FaultKind::RefusesWrites => node.answers,
        FaultKind::SlowQueries | FaultKind::SlowWrites => node.answers && is_upgraded(site, node),
    };
    fault.at_s < site.elapsed_s
        && is_worker
        && is_failing
        && site.host_at_work() != Some(&node.host)
}

fn is_on_duty(site: &DrawnSite) -> bool {
    let rollout = &site.world.state.rollouts[&site.world.id];
    let is_at_work =
        !rollout.state.is_final() && (rollout.has_begun() || rollout.halt.at_ms.is_some());
    is_at_work
        || site.night.activity == Activity::WaveSoak
        || site.world.state.failed_hosts(&cluster()).next().is_some()
}

impl Oracle {
    pub(super) fn check(&mut self, site: &DrawnSite) -> Result<(), Violation> {
        self.read_notifications(site)?;
        let has_new_lock = site.world.held().is_some() && site.world.granted().len() > self.locks;
        self.check_lock_and_stop(site)?;
        if do_probes_rest(site) {
            self.rested_s = site.elapsed_s;
        }
        let runs = &site.world.state.rollouts[&site.world.id].hosts;
        let soaks = runs.iter().filter(|it| it.soaked).count();
        let has_soak_passed = std::mem::replace(&mut self.soaks, soaks) < soaks;

        for (position, fault) in site.night.faults.iter().enumerate() {
            let liability = self.liability(site, fault);
            let (previous, since_s) =
                self.liabilities.entry(position).or_insert((liability, site.elapsed_s));
            if *previous != liability {
                (*previous, *since_s) = (liability, site.elapsed_s);
            }

            if fault.kind.is_slowness() {
                if site.night.failover_at_s == Some(site.elapsed_s) {
                    *since_s = site.elapsed_s;
                } else if site.world.model.leader.is_none() {
                    *since_s = site.elapsed_s.min(*since_s + 1);
                }
            }
            let lasted_s = site.elapsed_s - *since_s;
            // An old node holds the next host instead of the soak, and its writes not for long.
            let has_gone_on = if is_upgraded(site, node_of(site, fault)) {
                has_soak_passed
            } else {
                has_new_lock
                    && site.night.activity == Activity::Upgrade
                    && fault.kind != FaultKind::RefusesWrites
            };
            if has_gone_on && liability == Liability::Owed {
                let probed_s = lasted_s.min(site.elapsed_s - self.rested_s);
                require(!must_hold_soak(site, fault, probed_s), Finding::SoakPasses, site)?;
            }

            let is_screen_due = lasted_s.is_multiple_of(SCREEN_INTERVAL_S);
            match (liability, site.night.activity) {
                (Liability::Owed, Activity::WaveSoak) if lasted_s >= LIMIT_S => {
                    require(!site.has_next_wave_begun(), Finding::NextWaveBegins, site)?;
                }
                (_, Activity::WaveSoak) => {}
                (Liability::Owed, _) if lasted_s >= limit_s(fault) && is_screen_due => {
                    self.check_urgency(site, fault)?;
                }
                (Liability::Excused, _)
                    if lasted_s == LIMIT_S / 3 && fault.rhythm == Rhythm::Steady =>
                {
                    check_gap(site, fault)?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    pub(super) fn check_end(site: &DrawnSite) -> Result<(), Violation> {
        let has_finished = match site.night.activity {
            Activity::WaveSoak => site.has_next_wave_begun(),
            _ => site.world.rollout_state() == Some(RolloutState::Succeeded),
        };
        require(has_finished || !site.is_calm(), Finding::DoesNotFinish, site)
    }

    /// A notification gets its urgency when it is sent. A new leader first waits for its facts.
    fn read_notifications(&mut self, site: &DrawnSite) -> Result<(), Violation> {
        let pending = &site.world.state.notifications.pending;
        let is_new_leader = site.night.failover_at_s.is_some_and(|at_s| {
            (at_s..at_s + 20).contains(&site.elapsed_s) && site.world.impact().urgent
        });
        if pending.len() == self.notifications || is_new_leader {
            return Ok(());
        }

        self.is_last_notification_urgent = site.world.impact().urgent;
        // Nobody can know that a fault is brief until a probe has passed, and has been reported.
        let has_fault = (site.elapsed_s.saturating_sub(10)..=site.elapsed_s)
            .any(|at_s| site.active_faults().any(|it| it.is_in_force(at_s, 0)));
        let is_quiet = (!self.is_last_notification_urgent || has_fault)
            && pending.iter().all(|it| it.event == NotificationKind::Ended);
        self.notifications = pending.len();
        require(is_quiet || !site.is_calm(), Finding::WokenForNothing, site)
    }

    fn check_lock_and_stop(&mut self, site: &DrawnSite) -> Result<(), Violation> {
        let is_at_work = site.host_at_work().is_some();
        let is_new_stop = !std::mem::replace(&mut self.was_host_at_work, is_at_work) && is_at_work;
        let Some(locked) = site.world.held() else { return Ok(()) };
        let granted = site.world.granted().len();
        if std::mem::replace(&mut self.locks, granted) == granted && !is_new_stop {
            return Ok(());
        }
        self.first_lock_s.get_or_insert(site.elapsed_s);

        // The last probe may be some seconds old.
        let may_answer = |node: &&Node| {
            !site.active_faults().any(|it| {
                (it.kind, it.rhythm) == (FaultKind::FailsQueries, Rhythm::Steady)
                    && it.node == node.spec.alias.as_str()
                    && (it.at_s == 0 || it.at_s + 15 < site.elapsed_s)
            })
        };
        // An exit shows in the next report. Until then, the guard before the stop covers it.
        let has_just_exited = |node: &Node| {
            site.active_faults().any(|it| {
                it.kind == FaultKind::Exits
                    && it.node == node.spec.alias.as_str()
                    && it.at_s + 1 >= site.elapsed_s
            })
        };
        let nodes = site.world.model.nodes.iter().filter(|it| it.spec.role == NodeRole::DataNode);
        let nodes = nodes.filter(|it| it.answers || has_just_exited(it));
        let hosts = Vec::from_iter(nodes.filter(may_answer).map(|it| &it.host));
        require(hosts != [&locked] || !site.night.has_canary, Finding::LastNodeIsStopped, site)
    }

    fn liability(&self, site: &DrawnSite, fault: &Fault) -> Liability {
        if !fails_clients(site, fault) || !is_on_duty(site) || is_between_probes(site, fault) {
            return Liability::None;
        }

        let activity = site.night.activity;
        let do_probes_rest = do_probes_rest(site);
        // Three probes confirm a failure, and the last of them come just before the first lock.
        let is_early = |it: &Fault| self.first_lock_s.is_some_and(|lock_s| it.at_s + 2 < lock_s);
        // A node that has failed queries since then has failed writes all along.
        let is_from_before = is_early(fault)
            || site.night.faults.iter().any(|it| {
                it.kind == FaultKind::FailsQueries && it.node == fault.node && is_early(it)
            });
        let is_canary_running = site.world.agents.values().any(|it| it.canary.is_some());
        let is_excused = match fault.kind {
            FaultKind::FailsQueries => do_probes_rest || is_from_before || !site.night.has_canary,
            FaultKind::RefusesWrites => do_probes_rest || is_from_before || !is_canary_running,
            FaultKind::SlowQueries | FaultKind::SlowWrites => {
                // A node is compared with itself, unless it was down or failed before. An idle writer
                // needs minutes for nine writes.
                let is_comparable = site.night.has_canary
                    && !is_from_before
                    && activity != Activity::Repair
                    && self.first_lock_s.is_some_and(|lock_s| lock_s < fault.at_s)
                    && has_control(site, fault)
                    && (fault.kind == FaultKind::SlowQueries
                        || (is_canary_running
                            && !is_writer_idle(site)
                            && site.world.model.recovery_tasks == 0));
                return if is_comparable && !do_probes_rest {
                    Liability::Owed
                } else {
                    Liability::None
                };
            }
            _ => activity == Activity::WaveSoak && !site.night.has_canary,
        };
        if is_excused { Liability::Excused } else { Liability::Owed }
    }

    fn check_urgency(&self, site: &DrawnSite, fault: &Fault) -> Result<(), Violation> {
        let impact = site.world.impact();
        let status = site.world.status();
        let is_urgent = impact.urgent
            && impact.health != Some(HealthLevel::Serves)
            && !serde_json::to_string(&status).unwrap().contains("can wait");
        let finding = match fault.kind {
            FaultKind::Hangs => Finding::HangCanWait,
            FaultKind::FailsQueries => Finding::FailingQueriesCanWait,
            FaultKind::SlowQueries | FaultKind::SlowWrites => Finding::SlownessCanWait,
            _ => Finding::RefusedWritesCanWait,
        };
        // Only the probes remember a hang that has paused.
        let is_forgotten = fault.rhythm.is_intermittent()
            && fault.kind == FaultKind::Hangs
            && (!site.night.has_canary || site.elapsed_s - self.rested_s < INTERMITTENT_LIMIT_S);
        if is_forgotten {
            let is_open = site.world.state.alarms.contains_key(&cluster());
            return require(is_open, Finding::NobodyIsWoken, site);
        }
        require(is_urgent, finding, site)?;
        require(self.is_last_notification_urgent, Finding::NobodyIsWoken, site)
    }
}

/// Whether the probes must have seen enough of a fault.
fn must_hold_soak(site: &DrawnSite, fault: &Fault, probed_s: u64) -> bool {
    let needed_s = match fault.rhythm {
        Rhythm::OnAndOff { on_s, off_s } => 2 * (on_s + off_s),
        // Four good probes in a row outlast a short soak.
        Rhythm::HalfOfCalls { pattern: 0b0000_1111 } if site.night.soak_s <= 20 => return false,
        _ if fault.kind.is_slowness() => 30,
        _ => 20,
    };
    site.night.has_canary && probed_s >= needed_s
}

/// The screen names the failure, or says that nothing looks for it.
fn check_gap(site: &DrawnSite, fault: &Fault) -> Result<(), Violation> {
    let impact = site.world.impact();
    let text = impact.serves.to_lowercase();
    let subject = if fault.kind == FaultKind::FailsQueries { "queries" } else { "writes" };
    let is_admitted = |sentence: &str| {
        sentence.contains(subject)
            && (sentence.contains("not checked") || sentence.contains(fault.node))
    };
    let is_told = impact.urgent
        || text.split(". ").any(is_admitted)
        || (subject == "writes"
            && ["no test rows are being written", "writes may pause"]
                .iter()
                .any(|it| text.contains(it)));
    require(is_told, Finding::GapIsHidden, site)
}
