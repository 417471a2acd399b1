//! Changes to the fleet's state: operators' commands, and the progress of fleet rollouts.

use grayfin_types::{
    ClusterId, Code, FleetRolloutId, RolloutId,
    events::EventBody,
    fleet::{ActionRecord, ClusterState, FleetConfig},
    reason::{Observed, Reason},
    rollout::RolloutState,
    text::Attribution,
    windows::{CalendarFacts, Freeze, Selector},
};

use crate::{
    advice::operator_actions::may_have_started_new,
    apply::{Applier, failures::spares_version},
    fleet::{self, ensure_can_start},
    gates::software,
    state::{
        AppliedSettings, FLEET_ROLLOUTS_KEPT, FREEZES_MAX, FleetRollout, FleetRolloutMember,
        FleetRolloutStage, HostRun, MarketCalendar, VersionFailure,
        code_policy::code_policy,
        commands::{Control, ControlAction, Response, wrong_state},
        fleet::{
            CheckOutcome, FleetAction, FleetChangeRequest, FleetCmd, FleetRolloutAction,
            FleetRolloutSpec,
        },
        rollout::RolloutStart,
    },
};

/// How many operator actions a fleet rollout retains: a year of daily ones.
const ACTS_KEPT: usize = 400;

impl Applier<'_> {
    fn apply_fleet_request(&mut self, request: &FleetChangeRequest) -> Response {
        let (action, response) = match &request.action {
            FleetAction::Declare { settings } => {
                ("fleet apply".to_owned(), self.apply_fleet_config(settings, request))
            }
            FleetAction::Freeze { from_ms, until_ms, select } => {
                ("freeze add".to_owned(), self.freeze((*from_ms, *until_ms), select, request))
            }
            FleetAction::Unfreeze { id } => (format!("freeze end {id}"), self.unfreeze(*id)),
            FleetAction::Launch(launch) => return self.launch_fleet_rollout(launch, request),
            FleetAction::Control { fleet_rollout, steer } => {
                return self.control_fleet_rollout(fleet_rollout.as_ref(), steer, request);
            }
        };

        if response == Response::Done {
            self.record_action(&action, request);
            let body = EventBody::Operator { action, reason: request.reason.clone() };
            self.broadcast_action(&request.by, &body);
        }
        response
    }

    /// Records an operator's action in the active fleet rollout.
    fn record_action(&mut self, action: &str, request: &FleetChangeRequest) {
        let id = self.state.fleet.active().map(|fleet_rollout| fleet_rollout.id.clone());
        let record = self.action_record(action, request);
        if let Some(fleet_rollout) = id.and_then(|id| self.state.fleet.fleet_rollouts.get_mut(&id))
        {
            fleet_rollout.audit_log.push(record);
            let surplus = fleet_rollout.audit_log.len().saturating_sub(ACTS_KEPT);
            fleet_rollout.audit_log.drain(..surplus);
        }
    }

    fn action_record(&self, action: &str, request: &FleetChangeRequest) -> ActionRecord {
        ActionRecord {
            at_ms: self.at_ms,
            by: request.by.clone(),
            cert_serial: self.cert_serial.clone(),
            what: action.to_owned(),
            reason: request.reason.clone(),
        }
    }

    fn apply_fleet_config(
        &mut self,
        settings: &FleetConfig,
        request: &FleetChangeRequest,
    ) -> Response {
        if let Err(error) = settings.validate() {
            return Response::refused(Code::BadRequest, error.to_string());
        }

        let settings = settings.clone().with_mutual_partners();
        let by = request.by.clone();
        let declared = AppliedSettings { settings, by, at_ms: self.at_ms };
        let fleet = &mut self.state.fleet;
        fleet.declared = Some(declared.into());
        fleet.changes = fleet.changes.saturating_add(1);
        fleet.calendars = fleet.reset_calendars();
        Response::Done
    }

    /// Stores a market's calendar, or the reason why DolphinDB did not return it; the previous one
    /// then stays valid.
    fn update_calendar(&mut self, facts: &CalendarFacts) -> Response {
        let requested_at_ms = self.at_ms;
        let fleet = &mut self.state.fleet;
        if fleet.market(&facts.cluster) != Some(facts.market.as_str()) {
            return Response::ignored("the cluster has another calendar by now");
        }

        let previous =
            fleet.market_calendar(&facts.cluster).map(|previous| previous.trading_days.clone());
        let previous = previous.unwrap_or_default();
        let (trading_days, problem) = match &facts.trading_days {
            Observed::Known(days) => (days.clone(), None),
            Observed::Unknown(why) => (previous.clone(), Some(why.clone())),
        };
        if trading_days != previous {
            fleet.changes = fleet.changes.saturating_add(1);
        }

        let market = facts.market.clone();
        let calendar = MarketCalendar { market, requested_at_ms, problem, trading_days };
        fleet.calendars.insert(facts.cluster.clone(), calendar);
        Response::Done
    }

    fn freeze(
        &mut self,
        (from_ms, until_ms): (u64, u64),
        select: &Selector,
        request: &FleetChangeRequest,
    ) -> Response {
        if until_ms <= from_ms || until_ms <= self.at_ms {
            return Response::refused(
                Code::BadRequest,
                "a freeze ends after it begins, and not in the past",
            );
        }
        if request.reason.trim().is_empty() {
            return Response::refused(Code::BadRequest, "a freeze needs a reason");
        }

        let at_ms = self.at_ms;
        let fleet = &mut self.state.fleet;
        fleet.freezes.retain(|freeze| at_ms < freeze.until_ms);
        if fleet.freezes.len() >= FREEZES_MAX {
            return wrong_state(format!("there are {FREEZES_MAX} freezes already: end some"));
        }

        fleet.changes = fleet.changes.saturating_add(1);
        let freeze = Freeze {
            id: fleet.changes,
            from_ms,
            until_ms,
            reason: request.reason.clone(),
            select: select.clone(),
            by: request.by.clone(),
            at_ms,
        };
        fleet.freezes.push(freeze);
        fleet.freezes.sort_by_key(|freeze| (freeze.from_ms, freeze.id));
        Response::Done
    }

    fn unfreeze(&mut self, id: u64) -> Response {
        let fleet = &mut self.state.fleet;
        let count_before = fleet.freezes.len();
        fleet.freezes.retain(|freeze| freeze.id != id);
        if fleet.freezes.len() == count_before {
            let why = format!("there is no freeze {id}; `grayfin freeze list` shows them");
            return Response::refused(Code::NoSuchObject, why);
        }
        fleet.changes = fleet.changes.saturating_add(1);
        Response::Done
    }

    fn launch_fleet_rollout(
        &mut self,
        launch: &FleetRolloutSpec,
        request: &FleetChangeRequest,
    ) -> Response {
        let fleet = &self.state.fleet;
        if let Some(active) = fleet.active() {
            return wrong_state(format!(
                "fleet rollout `{}` to {} has not ended: `grayfin fleet status` shows it, \
                 `grayfin fleet stop` ends it",
                active.id, active.target
            ));
        }
        if fleet.fleet_rollouts.contains_key(&launch.fleet_rollout) {
            return Response::refused(Code::BadRequest, "there is a fleet rollout with this id");
        }

        let strategy = match fleet::find_strategy(fleet.settings(), &launch.strategy) {
            Ok(strategy) => strategy,
            Err(why) => return Response::refused(Code::NoSuchObject, why),
        };
        let waves = fleet::assign_waves(self.state, &strategy);
        if waves.of.is_empty() {
            let why = "no wave selects a cluster that has host agents";
            return Response::refused(Code::NoSuchObject, why);
        }

        let added = software::added_packages(self.state, &launch.target);
        let packages = added.map(|(file, added)| (file.clone(), added.sha256.clone())).collect();
        let members =
            waves.of.into_iter().map(|(cluster, wave)| (cluster, FleetRolloutMember::new(wave)));
        let fleet_rollout = FleetRollout {
            id: launch.fleet_rollout.clone(),
            target: launch.target.clone(),
            strategy_name: launch.strategy.clone(),
            strategy,
            options: launch.options.clone(),
            packages,
            by: request.by.clone(),
            started_ms: self.at_ms,
            jumped_ms: 0,
            ended_ms: None,
            stage: FleetRolloutStage::Checking,
            stage_ms: self.at_ms,
            paused: false,
            stopped: false,
            version_failure: None,
            approved: std::collections::BTreeSet::new(),
            members: members.collect(),
            audit_log: vec![self.action_record("start", request)],
        };

        self.state.fleet.fleet_rollouts.insert(launch.fleet_rollout.clone(), fleet_rollout);
        self.evict_old_fleet_rollouts();
        Response::Done
    }

    fn evict_old_fleet_rollouts(&mut self) {
        let fleet_rollouts = &mut self.state.fleet.fleet_rollouts;
        let ended =
            fleet_rollouts.values().filter(|fleet_rollout| fleet_rollout.ended_ms.is_some());
        let mut ended: Vec<(u64, FleetRolloutId)> = ended
            .map(|fleet_rollout| (fleet_rollout.started_ms, fleet_rollout.id.clone()))
            .collect();
        ended.sort();
        let surplus = ended.len().saturating_sub(FLEET_ROLLOUTS_KEPT);
        for (_, id) in ended.into_iter().take(surplus) {
            fleet_rollouts.remove(&id);
        }
    }

    fn control_fleet_rollout(
        &mut self,
        expected_id: Option<&FleetRolloutId>,
        action: &FleetRolloutAction,
        request: &FleetChangeRequest,
    ) -> Response {
        let active = self.state.fleet.active();
        let Some(id) = active.map(|fleet_rollout| fleet_rollout.id.clone()) else {
            return wrong_state("no fleet rollout is under way".to_owned());
        };
        if expected_id.is_some_and(|expected| expected != &id) {
            return wrong_state(format!("the fleet rollout that is under way is `{id}`"));
        }

        let response = match action {
            FleetRolloutAction::Pause => {
                self.update_fleet_rollout(&id, |fleet_rollout| fleet_rollout.paused = true)
            }
            FleetRolloutAction::Resume => self.resume_fleet_rollout(&id),
            FleetRolloutAction::Approve => self.approve_wave(&id),
            FleetRolloutAction::Skip { cluster } => self.skip_cluster(&id, cluster, request),
            FleetRolloutAction::Retry { cluster } => self.retry_cluster(&id, cluster, request),
            FleetRolloutAction::RetryFailedVersion { cluster } => {
                self.retry_failed_version(&id, cluster, request)
            }
            FleetRolloutAction::Stop => {
                // Recorded first: nothing is written to a fleet rollout that has ended.
                self.record_action(&action.describe(), request);
                return self.stop_fleet_rollout(&id, request);
            }
        };

        if response == Response::Done {
            self.record_action(&action.describe(), request);
        }
        response
    }

    fn update_fleet_rollout(
        &mut self,
        id: &FleetRolloutId,
        change: impl FnOnce(&mut FleetRollout),
    ) -> Response {
        if let Some(fleet_rollout) = self.state.fleet.fleet_rollouts.get_mut(id) {
            change(fleet_rollout);
        }
        Response::Done
    }

    fn resume_fleet_rollout(&mut self, id: &FleetRolloutId) -> Response {
        let is_stalled = |fleet_rollout: &FleetRollout| {
            fleet_rollout.paused || fleet_rollout.version_failure.is_some()
        };
        if !self.state.fleet.fleet_rollouts.get(id).is_some_and(is_stalled) {
            return wrong_state(
                "the fleet rollout is not paused, and nothing speaks against the new version; \
                 `grayfin fleet status` says what it waits for"
                    .to_owned(),
            );
        }

        let at_ms = self.at_ms;
        self.update_fleet_rollout(id, |fleet_rollout| {
            fleet_rollout.paused = false;
            fleet_rollout.version_failure = None;
            // Any soak restarts from the beginning.
            fleet_rollout.stage_ms = at_ms;
        })
    }

    fn approve_wave(&mut self, id: &FleetRolloutId) -> Response {
        let wave =
            self.state.fleet.fleet_rollouts.get(id).and_then(FleetRollout::wave_awaiting_approval);
        let Some(wave) = wave else {
            return wrong_state(
                "no wave waits for an approval now; `grayfin fleet status` shows the waves"
                    .to_owned(),
            );
        };
        self.update_fleet_rollout(id, |fleet_rollout| {
            fleet_rollout.approved.insert(wave);
        })
    }

    fn skip_cluster(
        &mut self,
        id: &FleetRolloutId,
        cluster: &ClusterId,
        request: &FleetChangeRequest,
    ) -> Response {
        let member = match self.member_mut(id, cluster) {
            Ok(member) => member,
            Err(refusal) => return refusal,
        };
        if member.is_in_progress() {
            let rollout = member.rollout.clone().map(String::from).unwrap_or_default();
            return wrong_state(format!(
                "`{cluster}` is being upgraded: `grayfin rollout abort {rollout}` first"
            ));
        }
        if member.is_settled() {
            return wrong_state(format!("`{cluster}` runs the target, or was left out already"));
        }

        member.state = ClusterState::Skipped;
        member.found.blocked = false;
        member.found.reason = None;
        member.skipped =
            Some(Attribution { by: request.by.clone(), reason: request.reason.clone() });
        Response::Done
    }

    fn retry_cluster(
        &mut self,
        id: &FleetRolloutId,
        cluster: &ClusterId,
        request: &FleetChangeRequest,
    ) -> Response {
        let member = match self.member_mut(id, cluster) {
            Ok(member) => member,
            Err(refusal) => return refusal,
        };

        match (member.state, member.rollout.clone()) {
            (ClusterState::Halted, Some(rollout)) => self.control_on_behalf(
                &rollout,
                ControlAction::Retry,
                request,
                "the fleet rollout takes it up again",
            ),
            (ClusterState::Waiting | ClusterState::Failed | ClusterState::Skipped, _) => {
                let previous = std::mem::take(&mut member.found);
                let outcome = CheckOutcome { reason: None, blocked: false, ..previous };
                *member =
                    FleetRolloutMember { found: outcome, ..FleetRolloutMember::new(member.wave) };
                Response::Done
            }
            (
                ClusterState::Halted
                | ClusterState::Running
                | ClusterState::Soaking
                | ClusterState::Succeeded
                | ClusterState::Other,
                _,
            ) => wrong_state(format!("nothing failed at `{cluster}`")),
        }
    }

    /// Retries a cluster, with the operator's consent to start the version that has failed.
    fn retry_failed_version(
        &mut self,
        id: &FleetRolloutId,
        cluster: &ClusterId,
        request: &FleetChangeRequest,
    ) -> Response {
        if request.reason.trim().is_empty() {
            return Response::refused(
                Code::BadRequest,
                "it needs a reason: `--override CHECK=REASON`",
            );
        }

        let target = self.state.fleet.fleet_rollouts.get(id).map(|it| &it.target);
        let failure = target.and_then(|target| self.state.newest_blocking_failure(cluster, target));
        let consent = failure.map(|failure| crate::state::fleet::FailureConsent {
            rollout: failure.rollout.clone(),
            by: request.by.clone(),
            reason: request.reason.clone(),
        });

        let response = self.retry_cluster(id, cluster, request);
        if let Ok(member) = self.member_mut(id, cluster)
            && member.state == ClusterState::Waiting
        {
            member.consent = consent;
        }
        response
    }

    fn member_mut(
        &mut self,
        id: &FleetRolloutId,
        cluster: &ClusterId,
    ) -> Result<&mut FleetRolloutMember, Response> {
        let fleet_rollout = self.state.fleet.fleet_rollouts.get_mut(id);
        fleet_rollout.and_then(|fleet_rollout| fleet_rollout.members.get_mut(cluster)).ok_or_else(
            || {
                let why = format!("`{cluster}` is not part of the fleet rollout");
                Response::refused(Code::NoSuchObject, why)
            },
        )
    }

    /// Ends a fleet rollout. The rollouts that it has begun are left to operators.
    fn stop_fleet_rollout(
        &mut self,
        id: &FleetRolloutId,
        request: &FleetChangeRequest,
    ) -> Response {
        let at_ms = self.at_ms;
        self.update_fleet_rollout(id, |fleet_rollout| {
            fleet_rollout.stopped = true;
            fleet_rollout.ended_ms = Some(at_ms);
            fleet_rollout.stage = FleetRolloutStage::Finished;
        });

        let fleet_rollout = self.state.fleet.fleet_rollouts.get(id);
        let members = fleet_rollout.into_iter().flat_map(|it| it.members.values());
        let rollouts: Vec<_> =
            members.filter(|it| it.is_in_progress()).filter_map(|it| it.rollout.clone()).collect();
        for rollout in rollouts {
            // A rollout that has halted, or is finishing, is unaffected.
            self.control_on_behalf(
                &rollout,
                ControlAction::Pause,
                request,
                "its fleet rollout was stopped",
            );
        }
        Response::Done
    }

    /// Applies a control action to a rollout in the requester's name.
    fn control_on_behalf(
        &mut self,
        rollout: &RolloutId,
        action: ControlAction,
        request: &FleetChangeRequest,
        why: &str,
    ) -> Response {
        let reason = if request.reason.is_empty() {
            why.to_owned()
        } else {
            format!("{why}: {}", request.reason)
        };
        self.apply_control(&Control {
            request_id: String::new(),
            rollout: rollout.clone(),
            action,
            reason,
            by: request.by.clone(),
        })
    }
}

/// Delay before a cluster with a transient problem is checked again.
const RECHECK_DELAY_MS: u64 = 60_000;

/// The same delay for a problem that an operator has to fix.
const BLOCKED_RECHECK_DELAY_MS: u64 = 300_000;

impl Applier<'_> {
    pub(crate) fn apply_fleet_cmd(&mut self, cmd: &FleetCmd) -> Response {
        match cmd {
            FleetCmd::Request(request) => self.run_idempotent(&request.request_id, |applier| {
                applier.apply_fleet_request(request)
            }),
            FleetCmd::Checked { fleet_rollout, cluster, found } => {
                self.record_check(fleet_rollout, cluster, found)
            }
            FleetCmd::Begin { fleet_rollout, start, hosts_ms } => {
                self.begin_cluster(fleet_rollout, start, hosts_ms)
            }
            FleetCmd::VersionFailed { fleet_rollout, cluster, reason } => {
                let Some(fleet_rollout) = self.active_fleet_rollout_mut(fleet_rollout) else {
                    return no_such_fleet_rollout();
                };
                record_version_failure(fleet_rollout, cluster, reason);
                Response::Done
            }
            FleetCmd::Advance { fleet_rollout, from, to } => {
                self.advance_fleet_rollout(fleet_rollout, *from, *to)
            }
            FleetCmd::Calendar(facts) => self.update_calendar(facts),
        }
    }

    fn active_fleet_rollout_mut(&mut self, id: &FleetRolloutId) -> Option<&mut FleetRollout> {
        self.state
            .fleet
            .fleet_rollouts
            .get_mut(id)
            .filter(|fleet_rollout| fleet_rollout.ended_ms.is_none())
    }

    /// Stores the preflight outcome of a waiting cluster, and when to check it again.
    fn record_check(
        &mut self,
        id: &FleetRolloutId,
        cluster: &ClusterId,
        outcome: &CheckOutcome,
    ) -> Response {
        let at_ms = self.at_ms;
        let repair_wait = fleet::await_repair(self.state, cluster, outcome);
        let outcome = repair_wait.as_ref().unwrap_or(outcome);
        let member = self
            .active_fleet_rollout_mut(id)
            .and_then(|fleet_rollout| fleet_rollout.members.get_mut(cluster));
        let Some(member) = member.filter(|it| it.state == ClusterState::Waiting) else {
            return Response::ignored("the cluster does not wait any more");
        };

        let previous_hosts_ms = std::mem::take(&mut member.found.hosts_ms);
        // Being done is recorded in the member's state instead.
        member.found = CheckOutcome { done: false, ..outcome.clone() };
        if outcome.hosts_ms.is_empty() {
            member.found.hosts_ms = previous_hosts_ms;
        }

        let delay_ms = match (&outcome.reason, outcome.blocked) {
            (None, _) => 0,
            (Some(_), false) => RECHECK_DELAY_MS,
            (Some(_), true) => BLOCKED_RECHECK_DELAY_MS,
        };
        member.next_check_ms = at_ms.saturating_add(delay_ms);
        if outcome.done {
            member.state = ClusterState::Succeeded;
            member.ended_ms = Some(at_ms);
        }
        Response::Done
    }

    /// Starts a cluster's rollout, if the fleet rollout still allows it.
    fn begin_cluster(
        &mut self,
        id: &FleetRolloutId,
        start: &RolloutStart,
        hosts_ms: &[u64],
    ) -> Response {
        let cluster = &start.plan.cluster;
        let fleet_rollout = self.state.fleet.fleet_rollouts.get(id);
        let Some(fleet_rollout) = fleet_rollout.filter(|it| it.ended_ms.is_none()) else {
            return no_such_fleet_rollout();
        };
        let is_repair = self.state.has_failed_hosts(cluster);
        if let Err(why) = ensure_can_start(fleet_rollout, self.state, cluster, is_repair) {
            return Response::ignored(why);
        }

        let package = start.plan.package.clone();
        if let Some(other) = fleet_rollout.packages.get(&package.file)
            && other != &package.sha256
        {
            let why = format!(
                "`{}` is not the same package as in the other clusters: SHA-256 {} instead of \
                 {other}",
                package.file, package.sha256
            );
            return Response::refused(Code::PackageDiffers, why);
        }

        let response = self.start_rollout(start);
        if let Response::Started { rollout } = &response {
            let at_ms = self.at_ms;
            let Some(fleet_rollout) = self.active_fleet_rollout_mut(id) else {
                return no_such_fleet_rollout();
            };
            fleet_rollout.packages.insert(package.file, package.sha256);
            if let Some(member) = fleet_rollout.members.get_mut(cluster) {
                let hosts_ms = hosts_ms.to_vec();
                *member = FleetRolloutMember {
                    state: ClusterState::Running,
                    found: CheckOutcome { supplied: true, hosts_ms, ..CheckOutcome::default() },
                    rollout: Some(rollout.clone()),
                    started_ms: Some(at_ms),
                    ..FleetRolloutMember::new(member.wave)
                };
            }
        }
        response
    }

    fn advance_fleet_rollout(
        &mut self,
        id: &FleetRolloutId,
        from: FleetRolloutStage,
        to: FleetRolloutStage,
    ) -> Response {
        let at_ms = self.at_ms;
        let Some(fleet_rollout) = self.active_fleet_rollout_mut(id) else {
            return no_such_fleet_rollout();
        };
        // A pause or a failure may have been committed since the leader decided to advance.
        let is_stalled = fleet_rollout.paused || fleet_rollout.version_failure.is_some();
        if fleet_rollout.stage != from || is_stalled {
            return Response::ignored("the fleet rollout is not there any more");
        }

        // A cluster that was upgraded after its own wave was over soaks until the end.
        for member in fleet_rollout.members.values_mut() {
            let is_soak_over = to == FleetRolloutStage::Finished
                || from == FleetRolloutStage::Soaking { wave: member.wave };
            if member.state == ClusterState::Soaking && is_soak_over {
                member.state = ClusterState::Succeeded;
            }
        }

        fleet_rollout.stage = to;
        fleet_rollout.stage_ms = at_ms;
        fleet_rollout.ended_ms = (to == FleetRolloutStage::Finished).then_some(at_ms);
        Response::Done
    }

    /// Propagates a rollout's state change to its fleet rollout.
    pub(crate) fn update_fleet_rollout_member(&mut self, id: &RolloutId, to: RolloutState) {
        let Some(rollout) = self.state.rollouts.get(id) else { return };
        let Some(fleet_rollout_id) =
            self.state.fleet.active().map(|fleet_rollout| fleet_rollout.id.clone())
        else {
            return;
        };

        let cluster = rollout.cluster.clone();
        let reason = rollout.halt.reason.clone();
        let is_version_blameless = reason.as_ref().is_some_and(|why| spares_version(rollout, why));
        let has_started_new =
            rollout.hosts.iter().any(|run| run.is_current() && may_have_started_new(run));
        let duration_ms = |run: &HostRun| Some(run.ended_ms?.saturating_sub(run.started_ms?));
        let took_ms = rollout.hosts.iter().filter_map(duration_ms).fold(0, u64::saturating_add);
        let at_ms = self.at_ms;

        let Some(fleet_rollout) = self.active_fleet_rollout_mut(&fleet_rollout_id) else { return };
        let member = fleet_rollout.members.get_mut(&cluster);
        let Some(member) = member.filter(|member| member.rollout.as_ref() == Some(id)) else {
            return;
        };

        if to.is_final() {
            member.ended_ms = Some(at_ms);
            member.took_ms = Some(took_ms);
        }
        member.found.reason.clone_from(&reason);
        member.state = match to {
            RolloutState::Staging
            | RolloutState::Running
            | RolloutState::Paused
            | RolloutState::Aborting
            | RolloutState::Verifying => ClusterState::Running,
            RolloutState::Halted => ClusterState::Halted,
            RolloutState::Succeeded => {
                let planned = fleet_rollout.strategy.waves.get(member.wave);
                if planned.is_some_and(|wave| wave.soak_ms > 0) {
                    ClusterState::Soaking
                } else {
                    ClusterState::Succeeded
                }
            }
            RolloutState::Incomplete | RolloutState::Aborted | RolloutState::Failed => {
                ClusterState::Failed
            }
        };

        let has_failed = matches!(to, RolloutState::Halted | RolloutState::Failed);
        if has_failed
            && !is_version_blameless
            && let Some(reason) = reason
            && code_policy(reason.code).stops_fleet_rollout(has_started_new)
        {
            record_version_failure(fleet_rollout, &cluster, &reason);
        }
    }
}

/// The first failure wins: later ones are often the same.
fn record_version_failure(fleet_rollout: &mut FleetRollout, cluster: &ClusterId, reason: &Reason) {
    let failure = || VersionFailure { cluster: cluster.clone(), reason: reason.clone() };
    fleet_rollout.version_failure.get_or_insert_with(failure);
}

fn no_such_fleet_rollout() -> Response {
    Response::ignored("there is no such fleet rollout any more")
}
