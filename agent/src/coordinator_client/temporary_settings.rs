//! Reconciles this host's DolphinDB controller with the settings that the coordinators want while a host of its cluster
//! is down (S10).
//!
//! One loop per cluster does everything sequentially. It needs no session: a restarted controller has lost its
//! settings, and they are reapplied.

use std::{collections::BTreeMap, sync::Arc};

use grayfin_agent_core::{
    EntryBody, fence,
    state::RecordedSettings,
    temporary_settings::{may_have_pending_calls, planned_changes},
};
use grayfin_proto::{clock::wall_ms, documents, v1};
use grayfin_types::{
    ClusterId, Token,
    reason::Observed,
    temporary_settings::{TemporaryFacts, TemporarySetting, TemporarySettings},
};
use tokio::time::{Instant, sleep_until, timeout};

use crate::{
    coordinator_client::{
        Link, orders,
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
    asked: BTreeMap<ClusterId, TemporarySettings>,
    /// How often a step requested an immediate reconciliation, after starting a controller.
    steps: u64,
}

/// Per cluster: the latest settings status, and the request count that it reflects.
pub(super) type SettingsStatus = BTreeMap<ClusterId, (u64, TemporaryFacts)>;

impl Link {
    /// Accepts a coordinator's settings request. Versions older than the newest known one are ignored.
    pub(super) fn request_settings(&self, wire: &v1::TemporarySettings) {
        let by = orders::parse_authority(wire.authority.as_ref());
        let counts = self.ledger.state(|state| fence::check_authority(state, &by).is_ok());
        let asked = documents::read("temporary settings", wire.document.as_ref());
        let (Ok(cluster), Ok(asked), true) = (wire.cluster.parse(), asked, counts) else {
            tracing::warn!(
                cluster = wire.cluster,
                "ignored temporary settings: they cannot be read, or come from an older leader"
            );
            return;
        };
        let asked: TemporarySettings = asked;
        self.wanted.send_if_modified(|wanted| {
            let newest = wanted.asked.entry(cluster).or_default();
            let newer = asked.version > newest.version;
            if newer {
                *newest = asked;
            }
            newer
        });
    }

    /// Whether coordinators requested the settings for this lock.
    pub(super) fn has_settings_request(&self, cluster: &ClusterId, token: Token) -> bool {
        let known = self.ledger.state(|state| state.recorded_settings(cluster).asked.lock);
        let asked = self.wanted.borrow().asked.get(cluster).and_then(|asked| asked.lock);
        known.max(asked) == Some(token)
    }

    /// Waits until the controller of this host, which has just been started, has its settings again.
    pub(super) async fn reapply_to_controller(&self, work: &StepInput) -> Result<(), String> {
        let (mut said, mut asked) = (self.said.subscribe(), 0);
        self.wanted.send_modify(|wanted| {
            wanted.steps += 1;
            asked = wanted.steps;
        });
        let cluster = &work.installation.cluster;
        let later =
            |said: &SettingsStatus| said.get(cluster).is_some_and(|(steps, _)| *steps >= asked);
        let said = said.wait_for(later).await.map_err(|e| e.to_string())?;
        let problem = said.get(cluster).and_then(|(_, facts)| facts.problem.clone());
        problem.map_or(Ok(()), Err)
    }
}

/// Reconciles the temporary settings of one cluster's local DolphinDB controller.
pub(super) struct SettingsReconciler<L> {
    link: Arc<Link>,
    looks: Arc<ProbeScheduler<L>>,
    cluster: ClusterId,
    /// When this process started; earlier ones had exited by then.
    began: Instant,
    /// The settings version that the controller last accepted, and its process at the time.
    taken: (u64, Option<String>),
    /// The settings that the controller's process has and lacks; `None` before the first call.
    told: Option<ControllerSettings>,
}

/// The settings applied to one controller process. A restart loses them.
#[derive(Debug, Default)]
struct ControllerSettings {
    process: Option<String>,
    /// Applied, or possibly applied. Only these must be restored.
    made: Vec<TemporarySetting>,
    /// The controller does not support these.
    unsupported: Vec<TemporarySetting>,
    /// The controller accepts these only as the leader, so they are retried.
    deferred: Vec<TemporarySetting>,
}

impl ControllerSettings {
    fn lacks(&self, effect: TemporarySetting) -> bool {
        let is_in = |list: &[TemporarySetting]| list.iter().any(|it| it.is_same_setting(effect));
        (is_in(&self.unsupported) || is_in(&self.deferred)) && !is_in(&self.made)
    }

    /// Applies or restores a setting, and records the outcome. Returns whether the controller accepted it.
    async fn apply(
        &mut self,
        effect: TemporarySetting,
        undo: bool,
        call: impl Future<Output = Result<ApplyOutcome, String>>,
    ) -> Result<bool, String> {
        let other = |it: &TemporarySetting| !it.is_same_setting(effect);
        let was_made = !self.made.iter().all(other);
        if !undo && !was_made {
            self.made.push(effect);
        }
        let applied = call.await?;
        if applied != ApplyOutcome::Done {
            self.made.retain(|it| was_made || other(it));
        }
        let is_news = self.deferred.iter().chain(&self.unsupported).all(other);
        if !matches!(applied, ApplyOutcome::NotSent(_)) {
            self.deferred.retain(other);
            self.unsupported.retain(other);
        }
        let (list, reason) = match applied {
            ApplyOutcome::Done => {
                self.made.retain(|it| !undo || other(it));
                return Ok(true);
            }
            ApplyOutcome::OnlyAsLeader(why) if undo && was_made => {
                return Err(format!(
                    "{why}. Only a leader takes that call. Restart this controller while all others run: it has the setting only in memory"
                ));
            }
            ApplyOutcome::Unsupported(why) | ApplyOutcome::OnlyAsLeader(why) if undo => {
                return if was_made { Err(why) } else { Ok(false) };
            }
            ApplyOutcome::NotSent(why) => return Err(why),
            ApplyOutcome::Unsupported(why) => (&mut self.unsupported, why),
            ApplyOutcome::OnlyAsLeader(why) => (&mut self.deferred, why),
        };
        list.push(effect);
        if is_news {
            tracing::warn!(%reason, "the DolphinDB controller goes without a temporary setting");
        }
        Ok(false)
    }
}

impl<L: FactSource> SettingsReconciler<L> {
    pub(super) fn new(
        link: &Arc<Link>,
        looks: &Arc<ProbeScheduler<L>>,
        cluster: &ClusterId,
    ) -> Self {
        let (link, looks, cluster) = (Arc::clone(link), Arc::clone(looks), cluster.clone());
        Self { link, looks, cluster, began: Instant::now(), taken: (0, None), told: None }
    }

    pub(super) async fn run(mut self) {
        let (mut wanted, mut trust) = (self.link.wanted.subscribe(), self.link.watch_trust());
        let pause = self.link.settings.look_interval;
        loop {
            let now = wanted.borrow_and_update().clone();
            // Until coordinators have confirmed that the ledger is current, only a step's request is acted on.
            let trusted = match *trust.borrow_and_update() {
                LedgerTrust::Confirmed => true,
                LedgerTrust::Unknown => now.steps > 0,
                LedgerTrust::StaleLedger => false,
            };
            let known =
                self.link.ledger.state(|state| state.recorded_settings(&self.cluster).asked);
            let newest = now.asked.get(&self.cluster).filter(|it| it.version > known.version);
            let asked = newest.cloned().unwrap_or(known);
            let found = self.looks.look.probe_controller(&self.cluster).await;
            let done = match &found {
                Ok(found) if trusted => self.reconcile(&asked, found.as_ref()).await,
                Ok(_) => Err("no coordinator has confirmed this host's ledger yet".to_owned()),
                Err(why) => Err(why.clone()),
            };
            if done == Ok(true) {
                // The controller's state has changed: probe it again.
                continue;
            }
            self.publish_status(now.steps, &asked, found.ok().flatten(), done.err());
            let changed =
                async { tokio::select!(it = wanted.changed() => it, it = trust.changed() => it) };
            drop(timeout(pause, changed).await);
        }
    }

    /// Returns whether any settings were applied or restored. The error describes why the controller is not in the
    /// desired state.
    async fn reconcile(
        &mut self,
        asked: &TemporarySettings,
        found: Option<&LocalController>,
    ) -> Result<bool, String> {
        let Some(controller) = found.filter(|_| asked.version > 0) else { return Ok(false) };
        let (now, undo) = ((asked.version, controller.process.clone()), asked.lock.is_none());
        if self.taken == now {
            let Some(told) = self.told.as_mut().filter(|_| !undo) else { return Ok(false) };
            let mut took = false;
            for effect in told.deferred.clone() {
                let call = self.looks.look.apply_temporary_setting(&self.cluster, effect, false);
                took |= told.apply(effect, false, call).await?;
            }
            return Ok(took);
        }
        if controller.process.is_none() && !undo {
            return Err(format!("`{}` does not run", controller.alias));
        }
        let (ledger, interval_s) = (&self.link.ledger, controller.interval_s.known().copied());
        let over = self.began + CALL_LIVES;
        if Instant::now() < over
            && ledger.state(|state| may_have_pending_calls(state, &self.cluster, asked))
        {
            // Report the wait to the coordinators. No step takes this for its response: 0 stands for no request.
            let why = "its host agent was restarted: for up to 10 s an earlier call can come late";
            self.publish_status(0, asked, Some(controller.clone()), Some(why.to_owned()));
            sleep_until(over).await;
        }
        let changed =
            ledger.state(|state| planned_changes(state, &self.cluster, asked, interval_s));
        let process = controller.process.clone();
        let mut told = match self.told.take() {
            Some(told) if told.process == process => told,
            // A controller's settings are lost with its process.
            Some(_) => ControllerSettings { process, ..ControllerSettings::default() },
            None => {
                // An earlier host agent process may have applied the settings in the ledger.
                let earlier =
                    || ledger.state(|state| state.recorded_settings(&self.cluster).changed);
                let made = if undo { changed.clone() } else { earlier() };
                ControllerSettings { process, made, ..ControllerSettings::default() }
            }
        };
        let done = async {
            self.persist(asked, &changed)?;
            for effect in changed.iter().filter(|_| controller.process.is_some()) {
                let call = self.looks.look.apply_temporary_setting(&self.cluster, *effect, undo);
                told.apply(*effect, undo, call).await?;
            }
            Ok::<(), String>(())
        };
        let done = done.await;
        self.told = Some(told);
        done?;
        if undo {
            self.persist(asked, &[])?;
        }
        tracing::info!(cluster = %self.cluster, version = asked.version, undo, "the DolphinDB controller has its settings");
        self.taken = now;
        Ok(true)
    }

    fn persist(
        &self,
        asked: &TemporarySettings,
        changed: &[TemporarySetting],
    ) -> Result<(), String> {
        let new = RecordedSettings { asked: asked.clone(), changed: changed.to_vec() };
        let written = self.link.ledger.decide_and_append(|state| {
            let news = state.recorded_settings(&self.cluster) != new;
            let RecordedSettings { asked, changed } = new;
            let cluster = self.cluster.clone();
            (news.then_some(EntryBody::Temporary { cluster, asked, changed }), ())
        });
        written.map(drop).map_err(|error| format!("cannot write the ledger: {error}"))
    }

    /// Publishes the status, and reports a change to the coordinators immediately.
    fn publish_status(
        &self,
        steps: u64,
        asked: &TemporarySettings,
        found: Option<LocalController>,
        problem: Option<String>,
    ) {
        let before = self.link.said.borrow().get(&self.cluster).map(|(_, said)| said.clone());
        let same = before.as_ref().filter(|it| it.version == asked.version);
        let since_ms = same.and_then(|it| it.since_ms).unwrap_or_else(wall_ms);
        let none = || Observed::Unknown("no controller of this host tells it".to_owned());
        let mut changed =
            self.link.ledger.state(|state| state.recorded_settings(&self.cluster).changed);
        changed.retain(|effect| !self.told.as_ref().is_some_and(|told| told.lacks(*effect)));
        let facts = TemporaryFacts {
            version: asked.version,
            lock: asked.lock,
            controller: found.as_ref().map(|it| it.alias.clone()),
            restart_interval_s: found.map_or_else(none, |it| it.interval_s),
            changed,
            since_ms: problem.is_none().then_some(since_ms),
            problem,
        };
        let news = before.as_ref() != Some(&facts);
        self.link.said.send_modify(|said| drop(said.insert(self.cluster.clone(), (steps, facts))));
        if news {
            self.looks.schedule(&self.cluster, ProbeKind::Host);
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
                drop(told.apply(effect, false, async { answer }).await);
            }
            assert_eq!(told.lacks(effect), !may_have_it, "{answers:?}");
            let restored = told.apply(effect, true, async { follows() }).await;
            assert_eq!(restored.is_err(), may_have_it, "{answers:?}");
            assert!(restored.err().is_none_or(|why| why.contains("Restart this controller")));
        }
    }
}
