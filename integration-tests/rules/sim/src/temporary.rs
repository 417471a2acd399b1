//! Temporary settings of DolphinDB's controllers (S10): what each of them has in its memory, how host agents set
//! and restore the one on their own host, what goes wrong meanwhile, and what must be true.
//!
//! Only seeds from [`PLAYED_FROM`] on have any: those below stay what they were.

use std::{
    collections::{BTreeMap, VecDeque},
    mem::replace,
};

use grayfin_agent_core::{
    EntryBody,
    entries::LeaderEpoch,
    fence,
    state::RecordedSettings,
    temporary_settings::{may_have_pending_calls, planned_changes},
};
use grayfin_coordinator_core::{Cmd, Response, State, state::LockStage};
use grayfin_types::{
    Token,
    host_sequence::SequenceState,
    plan::RecoveryPolicy,
    reason::Observed,
    rollout::RolloutState,
    temporary_settings::{TemporaryFacts, TemporarySetting, TemporarySettings},
};

use crate::{
    agent::{LedgerTrust, WriteOutcome},
    check::SEEN_MS,
    late::DelayedEffect,
    message::SimEvent,
    rng::Rng,
    world::World,
};

/// The first seed in which a host's time down needs other settings.
pub const PLAYED_FROM: u64 = 1_000_000_000_000;

/// Makes another stream of chance of the same seed.
const SIDE: u64 = 0x0eff_ec75;

/// No call is carried out later than this: the executor's promise.
const CALL_LIVES_MS: u64 = 500;

/// While a host is down, settings that got lost are made again within this time.
const AGAIN_MS: u64 = 4_000;

/// What a process of a DolphinDB controller has set; the next one begins with what is configured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ControllerSettings {
    ticks: u64,
    interval_s: u64,
    suspended: bool,
}

/// A host agent's call to its controller that is in progress.
#[derive(Debug)]
struct SettingsCall {
    asked: TemporarySettings,
    process: Option<u64>,
    left: VecDeque<TemporarySetting>,
}

/// What one process of a host agent knows of its controller.
#[derive(Debug, Default)]
struct Reconciler {
    life: u64,
    asked: TemporarySettings,
    taken: (u64, Option<u64>),
    telling: Option<SettingsCall>,
    /// It continues by itself.
    busy: bool,
    problem: Option<String>,
}

/// The ground truth of the temporary settings.
#[derive(Debug)]
pub struct Settings {
    /// The site's own `datanodeRestartInterval`.
    site_s: u64,
    suspends: bool,
    pub(crate) dice: Rng,
    memory: BTreeMap<usize, ControllerSettings>,
    keepers: BTreeMap<usize, Reconciler>,
    /// Since when each controller's process runs.
    up_since: BTreeMap<usize, (u64, u64)>,
    /// Since when something is missing while a host is down.
    lacks_ms: Option<u64>,
    /// The coordinators' state when nothing was changed yet.
    before: Option<State>,
}

impl Settings {
    /// Draws the site's setting and the plan's policy. Where others have no room for copies, it is no choice.
    pub fn new(seed: u64, crowded: bool) -> Self {
        let mut dice = Rng::new(seed ^ SIDE);
        let played = seed >= PLAYED_FROM;
        Self {
            site_s: if played && dice.percent(65) { 60 } else { 0 },
            suspends: played && dice.percent(50) || crowded,
            dice,
            memory: BTreeMap::new(),
            keepers: BTreeMap::new(),
            up_since: BTreeMap::new(),
            lacks_ms: None,
            before: None,
        }
    }

    const fn is_simulated(&self) -> bool {
        self.site_s > 0 || self.suspends
    }

    /// Tells whether everything that can be changed is.
    pub const fn changes_all(&self) -> bool {
        self.site_s > 0 && self.suspends
    }

    /// Tells whether nothing is changed.
    pub const fn changes_none(&self) -> bool {
        !self.is_simulated()
    }

    /// Nobody asks for anything: recovery is suspended where the others have no room for copies.
    pub(crate) fn use_default_recovery(&mut self, crowded: bool) {
        self.suspends = crowded;
    }

    /// Returns what the operator asks for.
    pub fn recovery(&self) -> Option<RecoveryPolicy> {
        self.suspends.then_some(RecoveryPolicy::Suspend)
    }
}

impl World {
    fn controller(&self, h: usize) -> Option<usize> {
        self.cluster.controllers().find(|node| self.cluster.nodes[*node].host == h)
    }

    /// What a controller has set now; none if it does not run.
    fn current_settings(&self, node: usize) -> Option<ControllerSettings> {
        let one = self.cluster.nodes.get(node).filter(|one| one.up)?;
        let own = ControllerSettings {
            ticks: one.ticks,
            interval_s: self.settings.site_s,
            suspended: false,
        };
        let memory = self.settings.memory.get(&node).filter(|memory| memory.ticks == one.ticks);
        Some(memory.copied().unwrap_or(own))
    }

    /// Tells whether every controller confirms that it starts no stopped node.
    pub(crate) fn restarts_are_off(&self) -> bool {
        self.cluster
            .controllers()
            .all(|node| self.current_settings(node).is_some_and(|it| it.interval_s == 0))
    }

    /// Whether a controller runs and lacks the settings that a host's downtime needs.
    fn lacks_settings(&self, node: usize) -> bool {
        let lacks =
            |it: ControllerSettings| it.interval_s > 0 || it.suspended != self.settings.suspends;
        self.current_settings(node).is_some_and(lacks)
    }

    /// Names the controllers in which something is not as the site had it.
    pub(crate) fn changed_controllers(&self) -> Vec<String> {
        let own = |it: ControllerSettings| it.interval_s == self.settings.site_s && !it.suspended;
        let changed = |node: &usize| self.current_settings(*node).is_some_and(|it| !own(it));
        let nodes = self.cluster.controllers().filter(changed);
        nodes.map(|node| self.cluster.nodes[node].spec.alias.to_string()).collect()
    }

    /// A controller carries a call out.
    pub(crate) fn apply_call(&mut self, node: usize, effect: TemporarySetting, undo: bool) {
        let Some(mut memory) = self.current_settings(node) else { return };
        match effect {
            TemporarySetting::SuspendedRecovery => memory.suspended = !undo,
            TemporarySetting::RestartInterval { original_s } => {
                memory.interval_s = if undo { original_s } else { 0 };
            }
        }
        self.settings.memory.insert(node, memory);
        self.tally.record(if undo { "controller restored" } else { "controller told" });
        self.log_trace(|w| {
            format!("{}: {effect:?}, undo: {undo}", w.cluster.nodes[node].spec.alias)
        });
    }

    fn reconciler(&mut self, h: usize) -> &mut Reconciler {
        let life = self.agents[h].life;
        let keeper = self.settings.keepers.entry(h).or_default();
        if keeper.life != life {
            *keeper = Reconciler { life, ..Reconciler::default() };
        }
        keeper
    }

    /// A coordinator asks for settings.
    pub(crate) fn on_settings_request(
        &mut self,
        h: usize,
        by: &LeaderEpoch,
        asked: TemporarySettings,
    ) {
        let counts = fence::check_authority(&self.agents[h].state, by).is_ok();
        if !counts || self.agents[h].trust == LedgerTrust::StaleLedger {
            return;
        }
        if asked.version > self.reconciler(h).asked.version {
            self.reconciler(h).asked = asked;
            self.reconcile_settings(h);
        }
    }

    /// A host agent reconciles its controller's settings, unless it is doing so already.
    pub(crate) fn reconcile_settings(&mut self, h: usize) {
        if self.settings.is_simulated() && !replace(&mut self.reconciler(h).busy, true) {
            let life = self.agents[h].life;
            self.schedule(1, SimEvent::Settings { host: h, life });
        }
    }

    pub(crate) fn continue_reconcile(&mut self, h: usize, life: u64) {
        if !self.is_alive(h, life) {
            return;
        }
        let next = match self.thaws_in(h) {
            0 => self.advance_settings_call(h),
            thaws => Some(thaws),
        };
        match next {
            Some(after) => self.schedule(after, SimEvent::Settings { host: h, life }),
            None if self.is_alive(h, life) => {
                self.reconciler(h).busy = false;
                self.probe_host(h);
            }
            None => {}
        }
    }

    /// Returns the delay until it continues; none when there is nothing more to do now.
    fn advance_settings_call(&mut self, h: usize) -> Option<u64> {
        let Some(mut telling) = self.reconciler(h).telling.take() else {
            return self.begin_settings_call(h);
        };
        let undo = telling.asked.lock.is_none();
        if let (Some(effect), Some(node)) = (telling.left.pop_front(), self.controller(h)) {
            if let Some(waits) = self.call_fails(h, node, effect, undo) {
                return waits;
            }
            self.apply_call(node, effect, undo);
            self.reconciler(h).telling = Some(telling);
            return Some(self.fault_settings_call(h, node));
        }
        if undo && !self.write_settings(h, &telling.asked, Vec::new()) {
            return None;
        }
        self.reconciler(h).taken = (telling.asked.version, telling.process);
        // It looks once more: the controller may have been restarted meanwhile.
        Some(1)
    }

    fn begin_settings_call(&mut self, h: usize) -> Option<u64> {
        let (cluster, node) = (self.cluster.id.clone(), self.controller(h)?);
        let process = self.current_settings(node).map(|memory| memory.ticks);
        let agent = &self.agents[h];
        let known = agent.state.recorded_settings(&cluster).asked;
        let (trusted, began_ms) = (agent.trust == LedgerTrust::Confirmed, agent.began_ms);
        let keeper = self.reconciler(h);
        let asked = if keeper.asked.version > known.version { keeper.asked.clone() } else { known };
        keeper.problem = None;
        let undo = asked.lock.is_none();
        if asked.version == 0 || keeper.taken == (asked.version, process) {
            return None;
        }
        if !trusted && self.lock(h).is_none() || process.is_none() && !undo {
            self.reconciler(h).problem =
                Some("it does not run, or nobody is known to ask".to_owned());
            return None;
        }
        let over_ms = began_ms + CALL_LIVES_MS;
        if may_have_pending_calls(&self.agents[h].state, &cluster, &asked) && self.now_ms < over_ms
        {
            return Some(over_ms - self.now_ms);
        }
        let interval_s = self.current_settings(node).map(|memory| memory.interval_s);
        let changed = planned_changes(&self.agents[h].state, &cluster, &asked, interval_s);
        if !self.write_settings(h, &asked, changed.clone()) {
            return None;
        }
        let left = if process.is_some() { changed.into() } else { VecDeque::new() };
        self.reconciler(h).telling = Some(SettingsCall { asked, process, left });
        Some(self.settings.dice.between(1, 20))
    }

    /// False if it is not durable.
    fn write_settings(
        &mut self,
        h: usize,
        asked: &TemporarySettings,
        changed: Vec<TemporarySetting>,
    ) -> bool {
        let (cluster, asked) = (self.cluster.id.clone(), asked.clone());
        if self.agents[h].state.recorded_settings(&cluster)
            == (RecordedSettings { asked: asked.clone(), changed: changed.clone() })
        {
            return true;
        }
        let written = self.append(h, EntryBody::Temporary { cluster, asked, changed });
        if matches!(written, WriteOutcome::Full | WriteOutcome::Illegal) {
            self.reconciler(h).problem = Some("the ledger takes nothing".to_owned());
        }
        written == WriteOutcome::Yes
    }

    /// The controller does not answer: returns when the host agent retries.
    fn call_fails(
        &mut self,
        h: usize,
        node: usize,
        effect: TemporarySetting,
        undo: bool,
    ) -> Option<Option<u64>> {
        let fails = self.current_settings(node).is_none()
            || !self.chaos.over && self.settings.dice.percent(5);
        if !fails {
            return None;
        }
        self.reconciler(h).problem = Some("its controller does not answer".to_owned());
        self.tally.record("controller did not answer");
        if let Some(memory) = self.current_settings(node).filter(|_| self.settings.dice.percent(70))
        {
            // It stands still with the call, and carries it out when nobody waits for it any more.
            let after = self.settings.dice.between(1, CALL_LIVES_MS);
            let call = DelayedEffect::Call { node, ticks: memory.ticks, effect, undo };
            self.schedule(after, SimEvent::Late(call));
            if self.settings.dice.percent(40) {
                self.kill_agent(h);
                self.tally.record("host agent killed while a controller had its call");
            }
        }
        Some(Some(CALL_LIVES_MS))
    }

    /// Injects a fault into a call to a controller. Returns when the host agent continues.
    fn fault_settings_call(&mut self, h: usize, node: usize) -> u64 {
        match self.settings.dice.roll(40) {
            _ if self.chaos.over => {}
            0 | 1 => {
                self.fault_frozen(h);
                self.tally.record("host agent stood still while it told its controller");
            }
            2 | 3 => {
                self.kill_agent(h);
                self.tally.record("host agent killed while it told its controller");
            }
            4..=6 if self.lock(h).is_none() && self.cluster.nodes[node].up => {
                self.cluster.mark_exited(node, self.now_ms);
                self.cluster.start(node, self.now_ms + 60);
                self.tally.record("controller restarted, and forgot");
            }
            7 if self.settings.dice.percent(50) => {
                if let Some(state) = self.settings.before.take() {
                    self.log_trace(|_| {
                        "FAULT coordinators put back to before the settings".to_owned()
                    });
                    self.restore(state);
                    self.tally.record("coordinators put back to before temporary settings");
                }
            }
            _ => {}
        }
        self.settings.dice.between(1, 20)
    }

    /// Has the controller of a host that comes up set again. True when it is, or when there is nothing to set.
    pub(crate) fn reapply_settings(&mut self, h: usize) -> bool {
        let Some(node) = self.controller(h) else { return true };
        let process = self.current_settings(node).map(|memory| memory.ticks);
        let known = self.agents[h].state.recorded_settings(&self.cluster.id).asked;
        let taken = self.reconciler(h).taken;
        self.reconcile_settings(h);
        process.is_some() && (known.lock.is_none() || taken == (known.version, process))
    }

    /// What a host agent says of its controller.
    pub(crate) fn temporary_facts(&mut self, h: usize) -> TemporaryFacts {
        let node = self.controller(h);
        let set = node.and_then(|node| self.current_settings(node));
        let known = self.agents[h].state.recorded_settings(&self.cluster.id);
        let keeper = self.reconciler(h);
        let asked =
            if keeper.asked.version > known.asked.version { &keeper.asked } else { &known.asked };
        let taken = keeper.taken == (asked.version, set.map(|memory| memory.ticks));
        let done = asked.version == 0 || node.is_none() || taken && keeper.telling.is_none();
        TemporaryFacts {
            version: asked.version,
            lock: asked.lock,
            controller: node.map(|node| self.cluster.nodes[node].spec.alias.clone()),
            restart_interval_s: set.map_or_else(
                || Observed::Unknown("it does not run".to_owned()),
                |memory| Observed::Known(memory.interval_s),
            ),
            changed: known.changed,
            since_ms: done.then_some(1),
            problem: (!done).then(|| "not yet".to_owned()),
        }
    }

    /// Tells whether nobody has anything left to restore.
    pub(crate) fn settings_settled(&self) -> bool {
        let idle = |h: usize| {
            let changed = &self.agents[h].state.recorded_settings(&self.cluster.id).changed;
            self.cluster.hosts[h].dead || changed.is_empty()
        };
        let asked = self.groups[0].state.requested_settings(&self.cluster.id);
        asked.changes.is_empty() && (0..self.agents.len()).all(idle)
    }

    pub(crate) fn has_coordinator_copies(&self) -> bool {
        let has_rewound = self.rewinds.as_ref().is_some_and(crate::rewinds::Rewinds::has_rewound);
        self.truth.raised > 0 || self.groups.len() > 1 || has_rewound
    }

    /// Names a controller that lacks something and has run for so long that its host agent must have set it.
    fn unprotected_controller(&self) -> Option<String> {
        let long = |node: &usize| {
            let since = self.settings.up_since.get(node);
            since.is_some_and(|(_, since_ms)| self.now_ms > since_ms + SEEN_MS + CALL_LIVES_MS)
        };
        let mut all = self.cluster.controllers().filter(long);
        let lacks = all.find(|node| self.lacks_settings(*node))?;
        Some(self.cluster.nodes[lacks].spec.alias.to_string())
    }

    /// S10, when a group has agreed on something: every controller has what is needed before a host is held, and
    /// is restored before the host counts as done.
    pub(crate) fn check_settings_at_commit(&mut self, g: usize, cmd: &Cmd, answer: &Response) {
        if !self.settings.is_simulated() || g != 0 {
            return;
        }
        let state = &self.groups[0].state;
        if matches!(answer, Response::Allocated { .. })
            && state.requested_settings(&self.cluster.id).changes.is_empty()
        {
            self.settings.before = Some(state.clone());
        }
        if *answer != Response::Done {
            return;
        }
        if let Cmd::Grant { host, .. } = cmd
            && self.groups.len() == 1
            && !self.is_turn(0)
        {
            let lacks = self.unprotected_controller();
            self.truth.expect("S10", lacks.is_none(), || {
                format!("`{host}` is granted and {lacks:?} does not have the settings")
            });
        }
        if let Cmd::Close { host, .. } = cmd
            && !self.has_coordinator_copies()
        {
            let changed = self.changed_controllers();
            self.truth.expect("S10", changed.is_empty(), || {
                format!("`{host}` counts as done and {changed:?} are still changed")
            });
        }
    }

    /// S10: when the first node of a host goes down, every controller has what is needed.
    pub(crate) fn check_protected(&mut self, h: usize, token: Token) {
        let held = self.groups[0].state.locks.get(&self.cluster.id);
        let ours = held.is_some_and(|held| held.token == token) && self.groups.len() == 1;
        let first = self.truth.hosts[h].disturbed.is_none();
        if self.settings.is_simulated() && first && ours && !self.has_thawed(h) {
            let lacks = self.unprotected_controller();
            self.truth.expect("S10", lacks.is_none(), || {
                format!("host {h} goes down and {lacks:?} does not have the settings")
            });
        }
    }

    /// S10, after everything that happens: what is needed stays in force while a host is down.
    pub(crate) fn check_settings(&mut self) {
        if !self.settings.is_simulated() {
            return;
        }
        for node in self.cluster.controllers() {
            let one = &self.cluster.nodes[node];
            let since = self.settings.up_since.entry(node).or_insert((one.ticks, self.now_ms));
            if since.0 != one.ticks || !one.up {
                *since = (one.ticks, self.now_ms);
            }
        }
        let lacks = self.is_host_in_progress() && self.unprotected_controller().is_some();
        let since_ms = lacks.then(|| self.settings.lacks_ms.unwrap_or(self.now_ms));
        self.settings.lacks_ms = since_ms;
        let long = since_ms.is_some_and(|since| self.now_ms > since + AGAIN_MS);
        self.truth.expect("S10", !long, || "a host is down without what it needs".to_owned());
    }

    /// Tells whether a host is down under its lock, and nothing else is wrong any more.
    fn is_host_in_progress(&self) -> bool {
        // A host agent can stand still for longer than the last fault lasts, and sets nothing meanwhile.
        let still = (0..self.agents.len()).any(|h| self.thaws_in(h) > 0);
        if !self.chaos.over
            || still
            || self.has_coordinator_copies()
            || !self.cluster.hosts.iter().all(|h| h.on)
        {
            return false;
        }
        let state = &self.groups[0].state;
        let held = state.locks.get(&self.cluster.id).filter(|held| held.stage == LockStage::Held);
        let Some((held, h)) = held.and_then(|x| Some((x, self.host_index(&x.host)?))) else {
            return false;
        };
        let rollout = state.rollouts.get(&held.rollout);
        let works = rollout.filter(|r| r.state == RolloutState::Running).is_some_and(|r| {
            let sequence = r.host(&held.host).and_then(|run| run.sequence());
            matches!(sequence, None | Some(SequenceState::Running { .. }))
        });
        works
            && !self.is_turn(0)
            && self.truth.hosts[h].disturbed.is_some()
            && !self.cluster.all_up(h)
    }
}
