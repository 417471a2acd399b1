//! Reconciles this host's DolphinDB controller with the settings that the coordinators want while a
//! host of its cluster is down (S10).
//!
//! One loop per cluster does everything sequentially. It needs no session: a restarted controller
//! has lost its settings, and they are reapplied.

use std::{collections::BTreeMap, sync::Arc};

use grayfin_agent_core::{
    EntryBody, fence,
    state::RecordedSettings,
    temporary_settings::{may_have_pending_calls, planned_changes},
};
use grayfin_proto::{util::clock::wall_ms, v1, wire::documents};
use grayfin_types::{
    ClusterId, Token,
    reason::Observed,
    step::Direction,
    temporary_settings::{TemporaryFacts, TemporarySetting, TemporarySettings},
};
use tokio::time::{Instant, sleep_until, timeout};

use crate::{
    coordinator_client::{
        CoordinatorClient, orders,
        probe_scheduler::{ProbeKind, ProbeScheduler},
    },
    host_sequence::LedgerTrust,
    probe::{ApplyOutcome, CALL_LIVES, FactSource, LocalController},
    step_context::StepInput,
};

/// The desired temporary settings, as input of the reconcilers.
#[derive(Debug, Clone, Default)]
pub(super) struct SettingsTargets {
    /// The newest settings that coordinators requested since this process started.
    requested: BTreeMap<ClusterId, TemporarySettings>,
    /// How often a step requested an immediate reconciliation, after starting a controller.
    step_requests: u64,
}

/// Per cluster: the latest settings status, and the request count that it reflects.
pub(super) type SettingsStatus = BTreeMap<ClusterId, (u64, TemporaryFacts)>;

impl CoordinatorClient {
    /// Accepts a coordinator's settings request. Versions older than the newest known one are
    /// ignored.
    pub(super) fn request_settings(&self, wire: &v1::TemporarySettings) {
        let authority = orders::parse_authority(wire.authority.as_ref());
        let is_authorized =
            self.ledger.state(|state| fence::check_authority(state, &authority).is_ok());
        let request = documents::read("temporary settings", wire.document.as_ref());
        let (Ok(cluster), Ok(request), true) = (wire.cluster.parse(), request, is_authorized)
        else {
            tracing::warn!(
                cluster = wire.cluster,
                "ignored temporary settings: they cannot be read, or come from an older leader"
            );
            return;
        };

        let request: TemporarySettings = request;
        self.settings_targets.send_if_modified(|targets| {
            let newest = targets.requested.entry(cluster).or_default();
            let is_newer = request.version > newest.version;
            if is_newer {
                *newest = request;
            }
            is_newer
        });
    }

    /// Whether coordinators requested the settings for this lock.
    pub(super) fn has_settings_request(&self, cluster: &ClusterId, token: Token) -> bool {
        let recorded_lock = self.ledger.state(|state| state.recorded_settings(cluster).asked.lock);
        let requested = self
            .settings_targets
            .borrow()
            .requested
            .get(cluster)
            .and_then(|requested| requested.lock);
        recorded_lock.max(requested) == Some(token)
    }

    /// Waits until the controller of this host, which has just been started, has its settings
    /// again.
    pub(super) async fn reapply_to_controller(&self, input: &StepInput) -> Result<(), String> {
        let mut updates = self.settings_status.subscribe();
        let mut request_number = 0;
        self.settings_targets.send_modify(|targets| {
            targets.step_requests += 1;
            request_number = targets.step_requests;
        });
        let cluster = &input.installation.cluster;
        let is_answered = |status: &SettingsStatus| {
            status.get(cluster).is_some_and(|(answered, _)| *answered >= request_number)
        };
        let status = updates.wait_for(is_answered).await.map_err(|e| e.to_string())?;
        let problem = status.get(cluster).and_then(|(_, facts)| facts.problem.clone());
        problem.map_or(Ok(()), Err)
    }
}

/// Reconciles the temporary settings of one cluster's local DolphinDB controller.
pub(super) struct SettingsReconciler<L> {
    link: Arc<CoordinatorClient>,
    probes: Arc<ProbeScheduler<L>>,
    cluster: ClusterId,
    /// When this process started; earlier ones had exited by then.
    started_at: Instant,
    /// The settings version that the controller last accepted, and its process at the time.
    last_accepted: (u64, Option<String>),
    /// The settings that the controller's process has and lacks; `None` before the first call.
    controller_settings: Option<ControllerSettings>,
}

/// The settings applied to one controller process. A restart loses them.
#[derive(Debug, Default)]
struct ControllerSettings {
    process: Option<String>,
    /// Applied, or possibly applied. Only these must be restored.
    applied: Vec<TemporarySetting>,
    /// The controller does not support these.
    unsupported: Vec<TemporarySetting>,
    /// The controller accepts these only as the leader, so they are retried.
    deferred: Vec<TemporarySetting>,
}

impl ControllerSettings {
    fn lacks(&self, setting: TemporarySetting) -> bool {
        let is_in = |list: &[TemporarySetting]| list.iter().any(|it| it.is_same_setting(setting));
        (is_in(&self.unsupported) || is_in(&self.deferred)) && !is_in(&self.applied)
    }

    /// Applies or restores a setting, and records the outcome. Returns whether the controller
    /// accepted it.
    async fn apply(
        &mut self,
        setting: TemporarySetting,
        direction: Direction,
        call: impl Future<Output = Result<ApplyOutcome, String>>,
    ) -> Result<bool, String> {
        let is_other = |it: &TemporarySetting| !it.is_same_setting(setting);
        let was_applied = self.applied.iter().any(|it| it.is_same_setting(setting));
        // Count the setting as applied beforehand: a call that fails may still have taken effect.
        if !direction.is_undo() && !was_applied {
            self.applied.push(setting);
        }

        let outcome = call.await?;
        if outcome != ApplyOutcome::Done && !was_applied {
            self.applied.retain(is_other);
        }
        let is_first_refusal = self.deferred.iter().chain(&self.unsupported).all(is_other);
        if !matches!(outcome, ApplyOutcome::NotSent(_)) {
            self.deferred.retain(is_other);
            self.unsupported.retain(is_other);
        }

        if direction.is_undo() {
            return self.record_restore(setting, outcome, was_applied);
        }
        let (refused_settings, reason) = match outcome {
            ApplyOutcome::Done => return Ok(true),
            ApplyOutcome::NotSent(why) => return Err(why),
            ApplyOutcome::Unsupported(why) => (&mut self.unsupported, why),
            ApplyOutcome::OnlyAsLeader(why) => (&mut self.deferred, why),
        };
        refused_settings.push(setting);
        if is_first_refusal {
            tracing::warn!(%reason, "the DolphinDB controller goes without a temporary setting");
        }
        Ok(false)
    }

    /// Returns whether the setting was restored. A refusal is an error only if it had been applied.
    fn record_restore(
        &mut self,
        setting: TemporarySetting,
        outcome: ApplyOutcome,
        was_applied: bool,
    ) -> Result<bool, String> {
        let refusal = match outcome {
            ApplyOutcome::Done => {
                self.applied.retain(|it| !it.is_same_setting(setting));
                return Ok(true);
            }
            ApplyOutcome::NotSent(why) => return Err(why),
            ApplyOutcome::Unsupported(why) => why,
            ApplyOutcome::OnlyAsLeader(why) => format!(
                "{why}. Only a leader takes that call. Restart this controller while all others \
                 run: it has the setting only in memory"
            ),
        };
        if was_applied { Err(refusal) } else { Ok(false) }
    }
}

impl<L: FactSource> SettingsReconciler<L> {
    pub(super) fn new(
        link: &Arc<CoordinatorClient>,
        probes: &Arc<ProbeScheduler<L>>,
        cluster: &ClusterId,
    ) -> Self {
        let link = Arc::clone(link);
        let probes = Arc::clone(probes);
        let cluster = cluster.clone();
        Self {
            link,
            probes,
            cluster,
            started_at: Instant::now(),
            last_accepted: (0, None),
            controller_settings: None,
        }
    }

    /// Keeps the local controller's temporary settings as last requested, and publishes the status.
    pub(super) async fn run(mut self) {
        let mut target_updates = self.link.settings_targets.subscribe();
        let mut trust = self.link.watch_trust();
        let pause = self.link.settings.look_interval;
        loop {
            let targets = target_updates.borrow_and_update().clone();
            // Until coordinators have confirmed that the ledger is current, only a step's request
            // is acted on.
            let is_trusted = match *trust.borrow_and_update() {
                LedgerTrust::Confirmed => true,
                LedgerTrust::Unknown => targets.step_requests > 0,
                LedgerTrust::StaleLedger => false,
            };
            let recorded =
                self.link.ledger.state(|state| state.recorded_settings(&self.cluster).asked);
            let newest =
                targets.requested.get(&self.cluster).filter(|it| it.version > recorded.version);
            let desired = newest.cloned().unwrap_or(recorded);

            let probe = self.probes.fact_source.probe_controller(&self.cluster).await;
            let result = match &probe {
                Ok(controller) if is_trusted => self.reconcile(&desired, controller.as_ref()).await,
                Ok(_) => Err("no coordinator has confirmed this host's ledger yet".to_owned()),
                Err(why) => Err(why.clone()),
            };
            if result == Ok(true) {
                // The controller's state has changed: probe it again.
                continue;
            }

            self.publish_status(
                targets.step_requests,
                &desired,
                probe.ok().flatten(),
                result.err(),
            );
            let next_change = async {
                tokio::select!(it = target_updates.changed() => it, it = trust.changed() => it)
            };
            drop(timeout(pause, next_change).await);
        }
    }

    /// Returns whether any settings were applied or restored. The error describes why the
    /// controller is not in the desired state.
    async fn reconcile(
        &mut self,
        desired: &TemporarySettings,
        controller: Option<&LocalController>,
    ) -> Result<bool, String> {
        let Some(controller) = controller else { return Ok(false) };
        let was_ever_requested = desired.version > 0;
        if !was_ever_requested {
            return Ok(false);
        }
        let target = (desired.version, controller.process.clone());
        let undo = desired.lock.is_none();
        if self.last_accepted == target {
            // This process has handled this version.
            return if undo { Ok(false) } else { self.retry_deferred().await };
        }

        if controller.process.is_none() && !undo {
            return Err(format!("`{}` does not run", controller.alias));
        }
        self.wait_for_earlier_calls(desired, controller).await;

        let interval_s = controller.interval_s.known().copied();
        let changes = self
            .link
            .ledger
            .state(|state| planned_changes(state, &self.cluster, desired, interval_s));
        let direction = Direction::from_undo_flag(undo);
        let mut settings = self.take_settings_of(controller, &changes, direction);
        let apply_all = async {
            self.persist(desired, &changes)?;
            for setting in changes.iter().filter(|_| controller.process.is_some()) {
                let call = self.probes.fact_source.apply_temporary_setting(
                    &self.cluster,
                    *setting,
                    direction,
                );
                settings.apply(*setting, direction, call).await?;
            }
            Ok::<(), String>(())
        };
        let result = apply_all.await;
        self.controller_settings = Some(settings);
        result?;

        if undo {
            self.persist(desired, &[])?;
        }
        tracing::info!(cluster = %self.cluster, version = desired.version, undo, "the DolphinDB controller has its settings");
        self.last_accepted = target;
        Ok(true)
    }

    fn persist(
        &self,
        desired: &TemporarySettings,
        changed: &[TemporarySetting],
    ) -> Result<(), String> {
        let record = RecordedSettings { asked: desired.clone(), changed: changed.to_vec() };
        let result = self.link.ledger.decide_and_append(|state| {
            let has_changed = state.recorded_settings(&self.cluster) != record;
            let RecordedSettings { asked, changed } = record;
            let cluster = self.cluster.clone();
            (has_changed.then_some(EntryBody::Temporary { cluster, asked, changed }), ())
        });
        result.map(drop).map_err(|error| format!("cannot write the ledger: {error}"))
    }

    /// Retries the settings that only a leader accepts. Returns whether any was accepted.
    async fn retry_deferred(&mut self) -> Result<bool, String> {
        let Some(settings) = self.controller_settings.as_mut() else { return Ok(false) };
        let mut has_applied = false;
        for setting in settings.deferred.clone() {
            let call = self.probes.fact_source.apply_temporary_setting(
                &self.cluster,
                setting,
                Direction::Forward,
            );
            has_applied |= settings.apply(setting, Direction::Forward, call).await?;
        }
        Ok(has_applied)
    }

    /// Waits until no call of an earlier host agent process can reach the controller any more.
    async fn wait_for_earlier_calls(
        &self,
        desired: &TemporarySettings,
        controller: &LocalController,
    ) {
        let calls_expire_at = self.started_at + CALL_LIVES;
        if Instant::now() < calls_expire_at
            && self.link.ledger.state(|state| may_have_pending_calls(state, &self.cluster, desired))
        {
            // Report the wait to the coordinators. The request number is 0, so that no waiting step
            // mistakes this status for its response.
            let why = "its host agent was restarted: for up to 10 s an earlier call can come late";
            self.publish_status(0, desired, Some(controller.clone()), Some(why.to_owned()));
            sleep_until(calls_expire_at).await;
        }
    }

    /// Takes out the record of what the controller's process has, or begins a new one.
    fn take_settings_of(
        &mut self,
        controller: &LocalController,
        changes: &[TemporarySetting],
        direction: Direction,
    ) -> ControllerSettings {
        let process = controller.process.clone();
        let applied = match self.controller_settings.take() {
            Some(settings) if settings.process == process => return settings,
            // A controller's settings are lost with its process.
            Some(_) => Vec::new(),
            // An earlier host agent process may have applied settings.
            None if direction.is_undo() => changes.to_vec(),
            None => self.link.ledger.state(|state| state.recorded_settings(&self.cluster).changed),
        };
        ControllerSettings { process, applied, ..ControllerSettings::default() }
    }

    /// Publishes the status, and reports a change to the coordinators immediately.
    /// `request_number` is the newest request of a step that this status answers.
    fn publish_status(
        &self,
        request_number: u64,
        desired: &TemporarySettings,
        controller: Option<LocalController>,
        problem: Option<String>,
    ) {
        let previous =
            self.link.settings_status.borrow().get(&self.cluster).map(|(_, facts)| facts.clone());
        let same_version = previous.as_ref().filter(|it| it.version == desired.version);
        let since_ms = same_version.and_then(|it| it.since_ms).unwrap_or_else(wall_ms);
        let unknown = || Observed::Unknown("no controller of this host tells it".to_owned());
        let mut changed =
            self.link.ledger.state(|state| state.recorded_settings(&self.cluster).changed);
        changed.retain(|setting| {
            !self.controller_settings.as_ref().is_some_and(|settings| settings.lacks(*setting))
        });

        let facts = TemporaryFacts {
            version: desired.version,
            lock: desired.lock,
            controller: controller.as_ref().map(|it| it.alias.clone()),
            restart_interval_s: controller.map_or_else(unknown, |it| it.interval_s),
            changed,
            since_ms: problem.is_none().then_some(since_ms),
            problem,
        };

        let has_changed = previous.as_ref() != Some(&facts);
        self.link.settings_status.send_modify(|status| {
            status.insert(self.cluster.clone(), (request_number, facts));
        });
        if has_changed {
            self.probes.schedule(&self.cluster, ProbeKind::Host);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_what_a_controller_may_have_taken_must_be_restored() {
        let effect = TemporarySetting::SuspendedRecovery;
        let follows = || Ok(ApplyOutcome::OnlyAsLeader("it follows".to_owned()));
        let starts = || Ok(ApplyOutcome::NotSent("connection refused".to_owned()));
        for (answers, may_have_it) in [
            (vec![follows(), follows()], false),
            (vec![starts(), follows()], false),
            (vec![follows(), starts()], false),
            (vec![Ok(ApplyOutcome::Done), starts(), follows()], true),
            (vec![Ok(ApplyOutcome::Unsupported("too old".to_owned()))], false),
            (vec![follows(), Ok(ApplyOutcome::Done)], true),
            (vec![Err("no answer".to_owned()), follows()], true),
        ] {
            let mut told = ControllerSettings::default();
            for answer in answers.clone() {
                drop(told.apply(effect, Direction::Forward, async { answer }).await);
            }
            assert_eq!(told.lacks(effect), !may_have_it, "{answers:?}");
            let restored = told.apply(effect, Direction::Undo, async { follows() }).await;
            assert_eq!(restored.is_err(), may_have_it, "{answers:?}");
            assert!(restored.err().is_none_or(|why| why.contains("Restart this controller")));
        }
    }
}
