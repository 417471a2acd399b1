//! The rules of a night.
//!
//! 1. Once a running data or compute node has failed its clients for 90 s, an urgent notification
//!    says so, and no screen says "can wait". In a wave's soak, the next wave waits. A fault that
//!    comes and goes has two minutes, and an upgraded node that is slow has three.
//! 2. Such a node lets no soak pass, and the last data node that answers is not stopped.
//! 3. A run without halts or long pauses wakes nobody, and finishes: also with one brief fault, and
//!    if all nodes are slow.
//!
//! What is owed follows from the night's script, from what happens on the hosts, and from the
//! rollout's state. The oracle never reads Grayfin's probes, its canary or its list of failed hosts.
//! Only an [`Excuse`] waives a rule. The alarms for nodes that are down are the matrix's business.

use std::collections::BTreeSet;

use grayfin_types::{
    health::HealthLevel, ids::NodeRole, notifications::NotificationKind, rollout::RolloutState,
};

use super::{
    excuses::Excuse,
    night::{Activity, Fault, FaultKind, Rhythm},
    site::DrawnSite,
};
use crate::support::model::{Node, is_worker};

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

/// How much a night has proven.
#[derive(Debug, Default)]
pub(super) struct Coverage {
    /// A fault that stays or comes back has failed a node's clients.
    pub(super) has_lasting_fault: bool,
    /// Rule 1 was checked for such a fault.
    pub(super) is_judged: bool,
    pub(super) excuses: BTreeSet<Excuse>,
}

/// Whether Grayfin owes a notification for a fault.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Liability {
    #[default]
    None,
    /// It owes only a word on the screen.
    Disclosure,
    Owed,
}

#[derive(Debug, Clone, Copy, Default)]
struct FaultRecord {
    liability: Liability,
    /// Since when that holds.
    since_s: u64,
    /// It has been owed for so long that any probes must have confirmed it.
    is_evident: bool,
}

#[derive(Debug, Default)]
pub(super) struct Oracle {
    pub(super) coverage: Coverage,
    /// In the order of the night's faults.
    records: Vec<FaultRecord>,
    first_lock_s: Option<u64>,
    has_halted: bool,
    /// An upgraded node has exited, and the rollout has had the time to notice it.
    has_crashed: bool,
    locks: usize,
    was_host_at_work: bool,
    /// The last second in which the probes could pause.
    paused_s: u64,
    /// The last second without a leading controller, in which every probe fails.
    leaderless_s: u64,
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

fn first_excuse(excuses: impl IntoIterator<Item = (bool, Excuse)>) -> Option<Excuse> {
    excuses.into_iter().find_map(|(applies, excuse)| applies.then_some(excuse))
}

fn node_of<'a>(site: &'a DrawnSite, fault: &Fault) -> &'a Node {
    site.world.model.nodes.iter().find(|it| it.spec.alias.as_str() == fault.node).unwrap()
}

fn is_upgraded(site: &DrawnSite, node: &Node) -> bool {
    site.upgraded_hosts.contains(&node.host) && !site.has_ended()
}

fn is_halted(site: &DrawnSite) -> bool {
    site.world.rollout_state() == Some(RolloutState::Halted)
}

fn may_probes_pause(site: &DrawnSite) -> bool {
    site.host_at_work().is_some() && site.night.activity != Activity::Turn && !is_halted(site)
}

fn are_writes_rare(site: &DrawnSite) -> bool {
    let is_paused = site.world.rollout_state() == Some(RolloutState::Paused);
    is_halted(site) || (is_paused && site.world.held().is_none())
}

/// Whether an old node shows that the load is not the cause.
fn has_control(site: &DrawnSite, fault: &Fault) -> bool {
    let is_old = |node: &&Node| {
        let is_comparable = node.spec.role == NodeRole::DataNode
            || (node.spec.role == NodeRole::ComputeNode && fault.kind == FaultKind::SlowQueries);
        is_comparable && !site.upgraded_hosts.contains(&node.host)
    };
    let faults_of = |node: &Node| {
        let alias = node.spec.alias.clone();
        site.active_faults().filter(move |it| it.node == alias.as_str())
    };
    let mut old_nodes = site.world.model.nodes.iter().filter(is_old);
    old_nodes.clone().any(|node| node.answers && faults_of(node).next().is_none())
        && old_nodes.all(|node| faults_of(node).all(|it| it.kind != fault.kind))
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

/// How long probes may take to confirm a fault. They are five seconds apart.
const fn detection_s(fault: &Fault) -> u64 {
    match fault.rhythm {
        Rhythm::OnAndOff { on_s, off_s } => 2 * (on_s + off_s),
        // It may begin with four good calls.
        Rhythm::HalfOfCalls { pattern: 0b0000_1111 } => 30,
        _ if fault.kind.is_slowness() => 30,
        _ => 20,
    }
}

/// Whether a fault that stays or comes back strikes a running node that has clients.
fn fails_clients(site: &DrawnSite, fault: &Fault) -> bool {
    let node = node_of(site, fault);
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
    fault.at_s < site.elapsed_s && is_worker(node.spec.role) && is_failing
}

impl Oracle {
    pub(super) fn check(&mut self, site: &DrawnSite) -> Result<(), Violation> {
        self.read_notifications(site)?;
        let has_new_lock = site.world.held().is_some() && site.world.granted().len() > self.locks;
        self.check_lock_and_stop(site)?;
        self.follow_course(site);
        let runs = &site.world.state.rollouts[&site.world.id].hosts;
        let soaks = runs.iter().filter(|it| it.soaked).count();
        let has_soak_passed = std::mem::replace(&mut self.soaks, soaks) < soaks;

        self.records.resize_with(site.night.faults.len(), FaultRecord::default);
        for (position, fault) in site.night.faults.iter().enumerate() {
            let FaultRecord { liability, since_s, .. } = self.update_record(site, position);
            let lasted_s = site.elapsed_s - since_s;
            if liability == Liability::Owed {
                self.check_progress(site, fault, lasted_s, (has_soak_passed, has_new_lock))?;
            }

            let is_screen_due = lasted_s.is_multiple_of(SCREEN_INTERVAL_S);
            match (liability, site.night.activity) {
                (Liability::Owed, Activity::WaveSoak) if lasted_s >= LIMIT_S => {
                    self.coverage.is_judged = true;
                    require(!site.has_next_wave_begun(), Finding::NextWaveBegins, site)?;
                }
                (_, Activity::WaveSoak) => {}
                (Liability::Owed, _) if lasted_s >= limit_s(fault) && is_screen_due => {
                    self.coverage.is_judged = true;
                    self.check_urgency(site, fault)?;
                }
                (Liability::Disclosure, _)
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

    /// From a rollout's first lock or halt until its end; afterwards while a host has failed, or a
    /// fault that was evident by then lasts.
    pub(super) fn is_on_duty(&self, site: &DrawnSite) -> bool {
        let has_succeeded = site.world.rollout_state() == Some(RolloutState::Succeeded);
        let has_failed_host = match site.night.activity {
            Activity::WaveSoak => return true,
            Activity::Repair => !has_succeeded,
            _ => self.has_crashed,
        };
        self.is_rollout_on_duty(site)
            || has_failed_host
            || self.records.iter().any(|it| it.is_evident)
    }

    fn is_rollout_on_duty(&self, site: &DrawnSite) -> bool {
        (self.first_lock_s.is_some() || self.has_halted) && !site.has_ended()
    }

    fn follow_course(&mut self, site: &DrawnSite) {
        if may_probes_pause(site) {
            self.paused_s = site.elapsed_s;
        }
        if site.world.model.leader.is_none() {
            self.leaderless_s = site.elapsed_s;
        }
        self.has_halted |= is_halted(site);
        let has_crashed = |it: &Fault| {
            let node = node_of(site, it);
            it.kind == FaultKind::Exits && !node.up && is_upgraded(site, node)
        };
        self.has_crashed |= is_halted(site) && site.active_faults().any(has_crashed);
    }

    fn update_record(&mut self, site: &DrawnSite, position: usize) -> FaultRecord {
        let (fault, mut record) = (&site.night.faults[position], self.records[position]);
        let mut liability = Liability::None;
        if fails_clients(site, fault) {
            let excuse = self.excuse(site, fault, record.is_evident);
            liability = match excuse {
                None => Liability::Owed,
                Some(excuse) if excuse.must_be_shown() && !fault.kind.is_slowness() => {
                    Liability::Disclosure
                }
                Some(_) => Liability::None,
            };
            self.coverage.has_lasting_fault = true;
            self.coverage.excuses.extend(excuse);
        }

        if record.liability != liability {
            (record.liability, record.since_s) = (liability, site.elapsed_s);
        }
        let is_counting =
            liability == Liability::Owed && site.elapsed_s - record.since_s < limit_s(fault);
        if is_counting && fault.rhythm.is_intermittent() && site.world.model.leader.is_none() {
            record.since_s = site.elapsed_s.min(record.since_s + 1);
            self.coverage.excuses.insert(Excuse::Election);
        }
        let seen_s = site.elapsed_s - record.since_s.max(self.leaderless_s);
        record.is_evident =
            liability == Liability::Owed && (record.is_evident || seen_s >= detection_s(fault));
        self.records[position] = record;
        record
    }

    /// Why no alarm is owed for a node that fails its clients.
    fn excuse(&self, site: &DrawnSite, fault: &Fault, is_evident: bool) -> Option<Excuse> {
        let night = &site.night;
        let is_wave = night.activity == Activity::WaveSoak;
        let needs_probes = fault.kind != FaultKind::Hangs || is_wave;
        let needs_writes = matches!(fault.kind, FaultKind::RefusesWrites | FaultKind::SlowWrites);
        let is_slowness = fault.kind.is_slowness();
        let is_intermittent = fault.rhythm.is_intermittent();
        // No probe counts for how long.
        let is_timed_by_coordinator = is_slowness || (is_intermittent && !night.has_canary);
        let is_easily_missed = is_slowness || (is_intermittent && !is_evident);

        // Three probes confirm a failure, and the last of them come just before the first lock.
        let is_early = |it: &Fault| self.first_lock_s.is_some_and(|lock_s| it.at_s + 2 < lock_s);
        // A node that has failed queries since then has failed writes all along.
        let has_failed_before = night.faults.iter().any(|it| {
            let is_same_failure = it == fault || it.kind == FaultKind::FailsQueries;
            it.node == fault.node && is_same_failure && is_early(it)
        });
        let lacks_baseline = has_failed_before
            || night.activity == Activity::Repair
            || self.first_lock_s.is_none_or(|lock_s| fault.at_s <= lock_s);

        first_excuse([
            (!self.is_on_duty(site), Excuse::OffDuty),
            (site.host_at_work() == Some(&node_of(site, fault).host), Excuse::BeingRestarted),
            (needs_probes && !night.has_canary, Excuse::CanaryOff),
            (needs_writes && night.activity == Activity::Turn, Excuse::TurnWritesNothing),
            (needs_writes && is_wave, Excuse::WaveWritesNothing),
            (is_intermittent && is_wave, Excuse::RareQueries),
            (
                needs_writes && !self.is_rollout_on_duty(site) && !is_evident,
                Excuse::NoWritesBetweenRollouts,
            ),
            (needs_writes && is_easily_missed && are_writes_rare(site), Excuse::RareWrites),
            (is_slowness && lacks_baseline, Excuse::NoLatencyBaseline),
            (needs_probes && has_failed_before, Excuse::FailedBefore),
            (needs_probes && may_probes_pause(site), Excuse::ProbesPaused),
            (is_slowness && !has_control(site, fault), Excuse::NoLatencyControl),
            (
                is_slowness && needs_writes && site.world.model.recovery_tasks > 0,
                Excuse::SlowWritesInRecovery,
            ),
            (
                is_timed_by_coordinator && night.failover_at_s == Some(site.elapsed_s),
                Excuse::NewCoordinator,
            ),
        ])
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

        self.notifications = pending.len();
        self.is_last_notification_urgent = site.world.impact().urgent;
        if !site.is_calm() {
            return Ok(());
        }

        // Nobody can know that a fault is brief until a probe has passed, and has been reported.
        let has_fault = (site.elapsed_s.saturating_sub(10)..=site.elapsed_s)
            .any(|at_s| site.active_faults().any(|it| it.is_in_force(at_s, 0)));
        let is_excused = self.is_last_notification_urgent && has_fault;
        self.coverage.excuses.extend(is_excused.then_some(Excuse::UrgentAtOnce));
        let is_quiet = (!self.is_last_notification_urgent || is_excused)
            && pending.iter().all(|it| it.event == NotificationKind::Ended);
        require(is_quiet, Finding::WokenForNothing, site)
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
        // An exit or a hang shows in the next report. Until then the guard covers it, which this world lacks.
        let has_just_failed = |node: &Node| {
            site.active_faults().any(|it| {
                matches!(it.kind, FaultKind::Exits | FaultKind::Hangs)
                    && it.node == node.spec.alias.as_str()
                    && it.at_s + 1 >= site.elapsed_s
            })
        };
        let nodes = site.world.model.nodes.iter().filter(|it| it.spec.role == NodeRole::DataNode);
        let nodes = nodes.filter(|it| it.answers || has_just_failed(it));
        let is_last = Vec::from_iter(nodes.filter(may_answer).map(|it| &it.host)) == [&locked];
        if is_last && !site.night.has_canary {
            self.coverage.excuses.insert(Excuse::CanaryOff);
            return Ok(());
        }
        require(!is_last, Finding::LastNodeIsStopped, site)
    }

    /// An upgraded node holds the soak, and an old one the next host.
    fn check_progress(
        &mut self,
        site: &DrawnSite,
        fault: &Fault,
        lasted_s: u64,
        (has_soak_passed, has_new_lock): (bool, bool),
    ) -> Result<(), Violation> {
        let node = node_of(site, fault);
        let is_upgraded = is_upgraded(site, node);
        let has_gone_on = if is_upgraded { has_soak_passed } else { has_new_lock };
        if !has_gone_on || self.locks == 1 && has_new_lock {
            return Ok(());
        }

        // It has met every probe since the last host came up.
        let is_throughout =
            fault.at_s < self.paused_s && lasted_s + 1 >= site.elapsed_s - self.paused_s;
        let strikes_calls =
            !fault.kind.is_slowness() && !matches!(fault.rhythm, Rhythm::OnAndOff { .. });
        let needed_s = if is_throughout && strikes_calls { 0 } else { detection_s(fault) };
        if lasted_s.min(site.elapsed_s - self.paused_s) < needed_s {
            return Ok(());
        }

        // A restart may continue only with a host that it may cure.
        let is_on_locked_host =
            |it: &Fault| Some(node_of(site, it).host.clone()) == site.world.held();
        let may_cure =
            site.night.activity == Activity::Restart && site.active_faults().any(is_on_locked_host);
        let excuse = first_excuse([
            (!site.night.has_canary, Excuse::CanaryOff),
            (!is_upgraded && fault.kind == FaultKind::RefusesWrites, Excuse::OldNodeRefusesWrites),
            (!is_upgraded && may_cure, Excuse::RestartMixesNoVersions),
        ]);
        self.coverage.excuses.extend(excuse);
        require(excuse.is_some(), Finding::SoakPasses, site)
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
        require(is_urgent, finding, site)?;
        require(self.is_last_notification_urgent, Finding::NobodyIsWoken, site)
    }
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
