//! The state folded from the ledger, and the validation of new entries.

use std::{collections::BTreeMap, sync::Arc};

use grayfin_types::{
    ClusterId, Code, HostId, Incarnation, LedgerId, OrderNumber, RolloutId, Token,
    host_sequence::{LeftDown, SequenceState},
    lost_state::Readmit,
    plan::{CanaryOrder, Plan},
    rule::{check_rule, rule_enforced, test_breaks_rule},
    temporary_settings::{TemporarySetting, TemporarySettings},
};
use serde::{Deserialize, Serialize};

use crate::{
    entries::{
        EntryBody, Event, LeaderEpoch, LedgerEntry, Order, OrderResponse, StagingEvent, Task,
    },
    host_sequence::{OperatorRequest, Phase, SequenceRun},
};

/// The temporary settings that were requested, and those already applied, as the ledger has them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedSettings {
    /// The newest settings that this host agent began to apply or restore.
    pub asked: TemporarySettings,
    /// The settings that may be changed on the controller, with their original values.
    pub changed: Vec<TemporarySetting>,
}

/// Everything that a host agent knows durably.
///
/// A compacted ledger stores it as it is. So a new field here, or in one of its parts, needs
/// `#[serde(default)]`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct State {
    /// Number of entries folded; the last entry's position.
    pub position: u64,
    /// The ledger's id; none before the first entry.
    pub ledger: Option<LedgerId>,
    /// The host that owns the ledger.
    pub host: Option<HostId>,
    /// The highest authority ever seen.
    pub authority: Option<LeaderEpoch>,
    /// The newest membership of its group within that incarnation. A coordinator that knows an
    /// older one was removed, or is a copy from before the group grew.
    pub membership: u64,
    /// Tokens up to this one are refused. One floor for the machine: tokens are unique in a group,
    /// and a machine that serves two clusters has one lock over both (S1).
    #[serde(rename = "floor")]
    pub fenced_up_to: Token,
    /// The open lock. The ledger is not compacted while there is one.
    #[serde(skip)]
    pub lock: Option<SequenceRun>,
    /// The last readmission (S8).
    pub readmitted: Option<String>,
    /// The largest token that this ledger accounts for: opened or closed here, or below the floor
    /// of a readmission. A host that was locked under a larger one has lost its ledger (S8).
    #[serde(rename = "own")]
    pub last_own_token: Token,
    /// For each host, the largest token promised for locking it. Coordinators restored from an
    /// older state learn from it which host may be disturbed (S2, S8).
    pub promised_for: BTreeMap<HostId, Token>,
    /// Per cluster.
    pub clusters: BTreeMap<ClusterId, Cluster>,
}

/// Per-cluster state, apart from the lock.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Cluster {
    /// The last order and its response.
    pub last_order: Option<LastOrder>,
    /// The newest staging.
    pub staging: Option<Staging>,
    /// The canary's writer that should run here, with its order's number.
    pub canary: Option<(OrderNumber, CanaryOrder)>,
    /// Canary orders whose report is still pending.
    pub canary_owed: BTreeMap<OrderNumber, CanaryTask>,
    /// The temporary settings of this host's controller (S10).
    pub temporary: RecordedSettings,
    /// Until a later rollout's lock closes with the host up, or an operator acknowledges the host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left_down: Option<LeftDown>,
}

/// A cluster's last order, with enough detail to distinguish a duplicate from another order with
/// the same number.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastOrder {
    pub number: OrderNumber,
    /// `None` if only the order's number is known.
    pub taken: Option<OrderFingerprint>,
    pub answer: OrderResponse,
}

/// Identifies an order, to detect duplicates. The Raft term is left out: a resent order may have a
/// newer one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrderFingerprint {
    /// The incarnation of the coordinators that sent it.
    pub incarnation: Incarnation,
    /// The lock's token.
    pub token: Token,
    pub rollout: RolloutId,
    /// What to do.
    pub task: Arc<Task>,
}

impl LastOrder {
    /// Whether `order` is a duplicate of this one. The caller has checked its authority.
    pub fn matches(&self, order: &Order) -> bool {
        self.number == order.number
            && self.taken.as_ref().is_some_and(|fingerprint| {
                fingerprint.incarnation == order.authority.incarnation
                    && fingerprint.token == order.token
                    && fingerprint.rollout == order.rollout
                    && *fingerprint.task == order.task
            })
    }
}

/// A canary order that is answered with a report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CanaryTask {
    /// The writer was stopped.
    Stop(CanaryOrder),
    /// Rows are to be read back.
    Check(CanaryOrder),
}

/// The staging of a rollout on this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Staging {
    pub number: OrderNumber,
    pub rollout: RolloutId,
    pub plan: Arc<Plan>,
    pub stage: StagingState,
}

/// The progress of staging.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StagingState {
    /// Unfinished, with the number of attempts started.
    Pending(u32),
    /// The package is unpacked and verified.
    Done,
    /// The last attempt failed; a new order begins again.
    Failed,
}

impl State {
    pub fn cluster(&self, cluster: &ClusterId) -> Option<&Cluster> {
        self.clusters.get(cluster)
    }

    /// Returns the number of the last order of a cluster, 0 for none.
    pub fn last_order_number(&self, cluster: &ClusterId) -> OrderNumber {
        let last = self.cluster(cluster).and_then(|c| c.last_order.as_ref());
        last.map_or(OrderNumber(0), |last| last.number)
    }

    /// Returns a cluster whose controller here still has temporary settings.
    pub fn unrestored_cluster(&self) -> Option<&ClusterId> {
        let changed = self.clusters.iter().find(|(_, it)| !it.temporary.changed.is_empty());
        changed.map(|(cluster, _)| cluster)
    }

    /// Returns the recorded temporary settings of a cluster's local controller.
    pub fn recorded_settings(&self, cluster: &ClusterId) -> RecordedSettings {
        self.cluster(cluster).map(|c| c.temporary.clone()).unwrap_or_default()
    }

    /// The marks of all clusters: a machine that serves two counts for both (S1).
    pub fn left_down(&self) -> impl Iterator<Item = &LeftDown> {
        self.clusters.values().filter_map(|cluster| cluster.left_down.as_ref())
    }

    /// Returns the token of the open lock.
    pub fn open_token(&self) -> Option<Token> {
        self.lock.as_ref().map(|lock| lock.token)
    }
}

/// A ledger entry that is invalid in the current state.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("ledger entry {position} cannot follow: {why}")]
pub struct IllegalTransition {
    pub position: u64,
    /// Which rule of the ledger the entry would break.
    pub why: String,
}

/// Folds a complete ledger. Steps that are missing in it were unknown to the build that wrote it.
pub fn fold<'a>(
    entries: impl IntoIterator<Item = &'a LedgerEntry>,
) -> Result<State, IllegalTransition> {
    fold_from(State::default(), entries)
}

/// Folds the entries that follow a state.
pub fn fold_from<'a>(
    mut state: State,
    entries: impl IntoIterator<Item = &'a LedgerEntry>,
) -> Result<State, IllegalTransition> {
    for entry in entries {
        if let EntryBody::Sequence { event, .. } = &entry.body {
            state.update_lock(|lock| lock.skip_unknown_steps(event));
        }
        state.apply(entry)?;
    }
    Ok(state)
}

impl State {
    /// Applies one entry. An illegal entry changes nothing.
    pub fn apply(&mut self, entry: &LedgerEntry) -> Result<(), IllegalTransition> {
        let position = self.position.saturating_add(1);
        self.apply_body(&entry.body).map_err(|why| IllegalTransition { position, why })?;
        self.position = position;
        Ok(())
    }

    fn apply_body(&mut self, body: &EntryBody) -> Result<(), String> {
        let is_first_entry = self.ledger.is_none();
        let creates_ledger = matches!(body, EntryBody::Created { .. });
        if is_first_entry != creates_ledger {
            return Err("the first entry, and no other, says whose ledger it is".to_owned());
        }

        match body {
            EntryBody::Created { ledger, host } => {
                self.ledger = Some(ledger.clone());
                self.host = Some(host.clone());
            }
            EntryBody::EpochAdvanced { authority } => self.raise_authority(authority)?,
            EntryBody::Welcomed { authority, membership } => {
                self.apply_welcomed(authority, *membership)?;
            }
            EntryBody::Promised { token, authority, held: locked_host, .. } => {
                self.apply_promised(*token, authority, locked_host.as_ref())?;
            }
            EntryBody::Readmitted { readmit, authority } => {
                self.apply_readmitted(readmit, authority)?;
            }
            EntryBody::Ordered { order, answer, boot_id } => {
                self.apply_ordered(order, answer, boot_id)?;
            }
            EntryBody::Staging { cluster, number, event } => {
                self.apply_staging(cluster, *number, event)?;
            }
            EntryBody::CanaryAnswered { cluster, number } => {
                let pending = self.clusters.get_mut(cluster).map(|c| &mut c.canary_owed);
                let answered_task = pending.and_then(|pending| pending.remove(number));
                if answered_task.is_none() {
                    return Err(format!("no canary report is owed for order {number}"));
                }
            }
            EntryBody::Temporary { cluster, asked: requested, changed } => {
                self.set_temporary(cluster, requested, changed)?;
            }
            EntryBody::Effect { cluster, debt } => self.replay_setting_intent(cluster, debt),
            EntryBody::Sequence { token, event } => self.apply_sequence(*token, event)?,
        }
        Ok(())
    }

    fn set_temporary(
        &mut self,
        cluster: &ClusterId,
        requested: &TemporarySettings,
        changed: &[TemporarySetting],
    ) -> Result<(), String> {
        let recorded_version = self.recorded_settings(cluster).asked.version;
        if requested.version < recorded_version {
            return Err(format!("settings {} after {recorded_version}", requested.version));
        }

        self.clusters.entry(cluster.clone()).or_default().temporary =
            RecordedSettings { asked: requested.clone(), changed: changed.to_vec() };
        Ok(())
    }

    fn apply_welcomed(&mut self, authority: &LeaderEpoch, membership: u64) -> Result<(), String> {
        // `membership` is a Raft log index, which compares only within one incarnation.
        let current = self.authority.as_ref();
        let is_new_incarnation = current.is_some_and(|it| authority.incarnation > it.incarnation);
        let is_up_to_date = is_new_incarnation || membership >= self.membership;
        if !check_rule("membership-not-older", is_up_to_date) {
            return Err("an older membership after a newer one".to_owned());
        }
        self.raise_authority(authority)?;
        self.membership = membership;
        Ok(())
    }

    fn raise_authority(&mut self, authority: &LeaderEpoch) -> Result<(), String> {
        let Some(current) = &self.authority else {
            self.authority = Some(authority.clone());
            return Ok(());
        };
        if current.group != authority.group {
            return Err(format!("group `{}` after group `{}`", authority.group, current.group));
        }
        if !check_rule(
            "authority-not-older",
            (authority.incarnation, authority.term) >= (current.incarnation, current.term),
        ) {
            return Err("an older authority after a newer one".to_owned());
        }

        if authority.incarnation > current.incarnation {
            self.membership = 0;
        }
        if authority.term > current.term && test_breaks_rule("newer-term-aborts-nothing") {
            self.update_lock(SequenceRun::abort);
        }
        self.authority = Some(authority.clone());
        Ok(())
    }

    fn apply_promised(
        &mut self,
        token: Token,
        authority: &LeaderEpoch,
        locked_host: Option<&HostId>,
    ) -> Result<(), String> {
        if let Some(lock) = &self.lock
            && rule_enforced("no-promise-while-held")
        {
            return Err(format!("a promise while lock {} is open", lock.token));
        }

        self.raise_authority(authority)?;
        if rule_enforced("promise-kept") {
            self.fenced_up_to = self.fenced_up_to.max(token);
        }
        if let Some(locked_host) = locked_host {
            let highest_token = self.promised_for.entry(locked_host.clone()).or_default();
            *highest_token = token.max(*highest_token);
        }
        Ok(())
    }

    /// Applies a readmission: closes the lock, and refuses all earlier tokens and orders.
    fn apply_readmitted(
        &mut self,
        readmit: &Readmit,
        authority: &LeaderEpoch,
    ) -> Result<(), String> {
        if let Some(lock) = &self.lock
            && readmit.closes != Some(lock.token)
        {
            return Err(format!("a readmission that does not name lock {}", lock.token));
        }

        self.raise_authority(authority)?;
        if rule_enforced("readmitted-takes-floor") {
            self.fenced_up_to =
                self.fenced_up_to.max(readmit.fenced_up_to).max(readmit.closes.unwrap_or_default());
        }
        // `own` is the highest token that this ledger accounts for. A floor that was only adopted
        // when the host joined is unproven, and does not raise it.
        if readmit.is_proven() {
            self.last_own_token = self.last_own_token.max(self.fenced_up_to);
        }
        self.lock = None;

        for (cluster, number) in &readmit.orders {
            self.clusters.entry(cluster.clone()).or_default().refuse_orders_up_to(*number);
        }
        if readmit.forget {
            self.clusters.values_mut().for_each(Cluster::forget_stale_records);
        }
        self.readmitted = Some(readmit.act_id.clone());
        Ok(())
    }

    fn apply_ordered(
        &mut self,
        order: &Order,
        response: &OrderResponse,
        boot_id: &str,
    ) -> Result<(), String> {
        if !check_rule("each-order-once", order.number > self.last_order_number(&order.cluster)) {
            return Err(format!("order {} after a later one", order.number));
        }
        if response.accepted {
            // Checks first, so that an illegal entry changes nothing.
            self.check_accepted(order)?;
        }

        self.raise_authority(&order.authority)?;
        if response.accepted {
            self.apply_accepted(order, boot_id);
        }

        let cluster = self.clusters.entry(order.cluster.clone()).or_default();
        cluster.last_order = Some(LastOrder {
            number: order.number,
            taken: Some(OrderFingerprint {
                incarnation: order.authority.incarnation,
                token: order.token,
                rollout: order.rollout.clone(),
                task: Arc::new(order.task.clone()),
            }),
            answer: response.clone(),
        });
        Ok(())
    }

    /// Fails if an order that is recorded as accepted is illegal in the current state.
    fn check_accepted(&self, order: &Order) -> Result<(), String> {
        let matching_lock = self.lock.as_ref().filter(|lock| lock.token == order.token);
        let not_open = || format!("fencing token {} is not open", order.token);
        match &order.task {
            Task::Run { .. } => {
                if !check_rule("one-lock-at-a-time", self.lock.is_none()) {
                    return Err("a second lock".to_owned());
                }
                if !check_rule("token-above-floor", order.token > self.fenced_up_to) {
                    return Err(format!("token {} at floor {}", order.token, self.fenced_up_to));
                }
                Ok(())
            }
            Task::Retry | Task::Abort | Task::LeaveDown | Task::Vouch { .. } => {
                if matching_lock.is_some() { Ok(()) } else { Err(not_open()) }
            }
            Task::Undo => {
                let lock = matching_lock.ok_or_else(not_open)?;
                if !check_rule("no-undo-after-first-start", !lock.first_start) {
                    return Err("an undo after the first start".to_owned());
                }
                Ok(())
            }
            Task::Close => {
                let is_other_lock_open = self.lock.is_some() && matching_lock.is_none();
                if is_other_lock_open && order.token > self.fenced_up_to {
                    return Err("another lock is open".to_owned());
                }
                if matching_lock.is_some_and(|lock| !lock.can_close()) {
                    return Err("a close of a host that is not whole".to_owned());
                }
                Ok(())
            }
            Task::Acknowledge
            | Task::Stage { .. }
            | Task::CanaryStart { .. }
            | Task::CanaryStop { .. }
            | Task::CanaryCheck { .. }
            | Task::Debt { .. } => Ok(()),
        }
    }

    fn apply_run(&mut self, order: &Order, plan: &Plan, boot_id: &str) {
        self.last_own_token = self.last_own_token.max(order.token);
        let host_plan = self.host.as_ref().and_then(|host| plan.host(host));
        self.lock = Some(SequenceRun {
            cluster: order.cluster.clone(),
            token: order.token,
            rollout: order.rollout.clone(),
            plan: Arc::new(plan.clone()),
            nodes: host_plan.iter().flat_map(|it| &it.nodes).map(|it| it.alias.clone()).collect(),
            boot_id: boot_id.to_owned(),
            restarted: false,
            steps: BTreeMap::new(),
            phase: Phase::Forward,
            failure: None,
            undone_for: None,
            wanted: OperatorRequest::Nothing,
            first_start: false,
            start_failures: 0,
            down: Vec::new(),
            backup_may_be_old: false,
            captured: BTreeMap::new(),
            journal: Vec::new(),
        });
    }

    /// Refuses `token` from now on, and closes its lock if that is open.
    fn apply_close(&mut self, token: Token) {
        self.fenced_up_to = self.fenced_up_to.max(token);
        self.last_own_token = self.last_own_token.max(token);
        let Some(lock) = self.lock.take_if(|lock| lock.token == token) else { return };
        // A host that came up is no longer left down. Another tool's turn does not count, because
        // it verifies neither the identity nor the health of the nodes.
        if !lock.is_turn() && lock.state() == SequenceState::Up {
            self.clear_left_down(&lock.cluster, lock.token);
        }
    }

    fn apply_accepted(&mut self, order: &Order, boot_id: &str) {
        match &order.task {
            Task::Run { plan } => self.apply_run(order, plan, boot_id),
            Task::Close => self.apply_close(order.token),
            Task::LeaveDown => self.update_lock(SequenceRun::leave_down),
            Task::Acknowledge => self.clear_left_down(&order.cluster, order.token),
            Task::Retry => self.update_lock(SequenceRun::retry),
            Task::Undo => self.update_lock(SequenceRun::undo),
            // A vouch is stored as a captured value, so steps can read it until the lock closes.
            Task::Vouch { vouch } => self.update_lock(|lock| {
                lock.captured.insert(vouch.fact.key(), vouch.by.clone().into());
            }),
            Task::Abort => self.update_lock(SequenceRun::abort),
            Task::Stage { .. }
            | Task::CanaryStart { .. }
            | Task::CanaryStop { .. }
            | Task::CanaryCheck { .. } => {
                let cluster = self.clusters.entry(order.cluster.clone()).or_default();
                cluster.apply_order(order);
            }
            Task::Debt { debt } => self.replay_setting_order(&order.cluster, debt),
        }
    }

    fn clear_left_down(&mut self, cluster: &ClusterId, token: Token) {
        if let Some(cluster) = self.clusters.get_mut(cluster) {
            cluster.left_down.take_if(|mark| mark.token <= token);
        }
    }

    fn update_lock(&mut self, update: impl FnOnce(&mut SequenceRun)) {
        if let Some(lock) = &mut self.lock {
            update(lock);
        }
    }

    fn apply_staging(
        &mut self,
        cluster: &ClusterId,
        number: OrderNumber,
        event: &StagingEvent,
    ) -> Result<(), String> {
        let staging = self.clusters.get_mut(cluster).and_then(|c| c.staging.as_mut());
        let staging = staging
            .filter(|s| s.number == number)
            .ok_or_else(|| format!("staging for order {number}, which is not the newest"))?;

        staging.stage = match (event, staging.stage) {
            (StagingEvent::Started { attempt }, StagingState::Pending(_)) => {
                StagingState::Pending(*attempt)
            }
            (StagingEvent::Finished { .. }, StagingState::Pending(1..)) => StagingState::Done,
            (StagingEvent::Failed { .. }, StagingState::Pending(_)) => StagingState::Failed,
            (
                StagingEvent::Started { .. }
                | StagingEvent::Finished { .. }
                | StagingEvent::Failed { .. },
                StagingState::Pending(_) | StagingState::Done | StagingState::Failed,
            ) => return Err("staging that has ended, or did not begin, continues".to_owned()),
        };
        Ok(())
    }

    fn apply_sequence(&mut self, token: Token, event: &Event) -> Result<(), String> {
        let lock = self.lock.as_mut().filter(|lock| lock.token == token);
        lock.ok_or_else(|| format!("fencing token {token} is not open"))?.apply(event)?;
        if let Event::LeftDown { left_down } = event {
            (self.lock, self.fenced_up_to) = (None, self.fenced_up_to.max(token));
            self.clusters.entry(left_down.cluster.clone()).or_default().left_down =
                Some(left_down.as_ref().clone());
        }
        Ok(())
    }
}

impl Cluster {
    fn refuse_orders_up_to(&mut self, number: OrderNumber) {
        if self.last_order.as_ref().is_none_or(|last| last.number < number) {
            let why = "it was given before the host was readmitted";
            let answer = OrderResponse::reject(Code::StaleLedger, why);
            self.last_order = Some(LastOrder { number, taken: None, answer });
        }
    }

    /// Keeps only the last order and the changed settings.
    fn forget_stale_records(&mut self) {
        let Self { last_order, temporary, .. } = std::mem::take(self);
        // A stale copy of the ledger does not know what was changed after the copy was made.
        let temporary =
            RecordedSettings { changed: temporary.changed, ..RecordedSettings::default() };
        *self = Self { last_order, temporary, ..Self::default() };
    }

    /// Records the work that a staging or canary order asks for.
    fn apply_order(&mut self, order: &Order) {
        match &order.task {
            Task::Stage { plan } => {
                self.staging = Some(Staging {
                    number: order.number,
                    rollout: order.rollout.clone(),
                    plan: Arc::new(plan.as_ref().clone()),
                    stage: StagingState::Pending(0),
                });
            }
            Task::CanaryStart { canary } => self.canary = Some((order.number, canary.clone())),
            Task::CanaryStop { canary } => {
                self.canary.take_if(|(_, running)| running.rollout == canary.rollout);
                self.canary_owed.insert(order.number, CanaryTask::Stop(canary.clone()));
            }
            Task::CanaryCheck { canary } => {
                self.canary_owed.insert(order.number, CanaryTask::Check(canary.clone()));
            }
            Task::Run { .. }
            | Task::Retry
            | Task::Undo
            | Task::Vouch { .. }
            | Task::Abort
            | Task::Close
            | Task::LeaveDown
            | Task::Acknowledge
            | Task::Debt { .. } => {}
        }
    }
}
