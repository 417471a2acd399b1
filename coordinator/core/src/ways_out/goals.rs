//! The ways to each goal, best first, or the reason why there is none.

use std::collections::BTreeSet;

use grayfin_types::{
    CheckName, Code, DdbVersion, HostId,
    assessment::compatibility::is_same_release,
    consent::{Consent, Risk},
    host::{MemoryObject, ProcessState},
    host_sequence::SequenceState,
    memory::describe_all_objects,
    packages::parse_name,
    plan::{FAILED_VERSION, PlanRequest},
    reason::Reason,
    rollout::{HostPhase, RolloutState},
    start_command::split_override,
    text::{join_names, pluralize},
    ways_out::{Goal, WayKind, WayOut, WayStep, repair_command},
};

use crate::{
    advice::{
        failures::owes_soak,
        operator_actions::{RolloutAction, can_leave_down, possible_actions, start_now_remedy},
        remaining::{restart_to_finish, unrestarted_hosts},
        rollback::{has_ever_failed, rollbacks_from},
    },
    apply::failures::{halt_causes::add_cause, is_failed_start},
    gates::{
        self, Gate, GateInput, GatePhase,
        evidence::memory,
        failures::{clearing_checks, provable_entries},
        is_target,
    },
    state::{Failure, HostRun, Rollout, code_policy::code_policy, describe_entries},
    ways_out::{
        abort::{Ending, abort_blocker},
        judge::repeated_risk,
        situation::Situation,
        stalled::RECOVERY,
    },
};

/// Never an empty list.
type Ways = Result<Vec<WayOut>, String>;

const UNKNOWN_VERSION: &str = "the installed version is not known";

const RETRY_KEEPS_LIMITS: &str = "A retry keeps the limits and options of its rollout. New ones \
                                  apply to the ways that start another.";

const TIMEOUTS: [Code; 2] = [Code::StepTimeout, Code::StopFailed];

/// The checks that judge the site's own workload as a whole, by the codes with which they halt.
const WORKLOAD_CHECKS: [(Code, Gate); 5] = [
    (Code::SiteCheckFailed, Gate::SiteCheck),
    (Code::SiteCheckWaits, Gate::SiteCheck),
    (Code::SiteCheckBroken, Gate::SiteCheck),
    (Code::ReplicationStopped, Gate::Replication),
    (Code::GraphStopped, Gate::StreamGraphs),
];

/// A way's overrides of those checks. An abort ends the halt that offers them, so whoever takes the
/// way must name them.
pub fn workload_overrides(way: &WayOut) -> BTreeSet<String> {
    let checks = WORKLOAD_CHECKS.iter().map(|(_, check)| check.name().to_owned());
    checks
        .filter(|check| way.risks.iter().any(|it| it.consent == Consent::Override(check.clone())))
        .collect()
}

/// The consents that a repeated request has.
fn repeated_consents(request: &PlanRequest) -> Vec<Risk> {
    let overrides = request.overrides.iter().map(|(name, _)| split_override(name).0.to_string());
    let consents = (overrides.map(Consent::Override))
        .chain(request.accept_losses.iter().cloned().map(Consent::Loss))
        .chain(request.accept_compat_risk.iter().map(|_| Consent::CompatRisk));
    consents.map(repeated_risk).collect()
}

impl Situation<'_> {
    /// Lists the ways that reach `goal`. The error says why there is none.
    pub(super) fn ways_to(&self, goal: Goal) -> Ways {
        // Every way but a retry begins with an abort.
        if let Some(why) = self.active.and_then(abort_blocker) {
            return match self.retry() {
                Some(retry) if goal == Goal::Continue => Ok(vec![retry]),
                Some(_) | None => Err(why),
            };
        }
        match goal {
            Goal::Continue => self.ways_to_continue(),
            Goal::GoBack if self.is_only_restart() => Err("a restart replaces no software. Put \
                                                           the old settings back, and continue"
                .to_owned()),
            Goal::GoBack => match self.undo() {
                Some(undo) => Ok(vec![undo]),
                None => Ok(vec![self.rollback()?]),
            },
            Goal::OtherVersion if self.is_only_restart() => {
                Err("a restart changes no version. If you want one, add `--to VERSION`".to_owned())
            }
            Goal::OtherVersion => self.ways_to_other_version(),
            Goal::Stop => self.stop().map(|way| vec![way]),
        }
    }

    /// A restart installs nothing, so another version is no remedy for its failure, unless the
    /// operator says so.
    fn is_only_restart(&self) -> bool {
        let state = self.state;
        let cluster = self.cluster;
        let is_restart =
            |rollout: Option<&Rollout>| rollout.is_some_and(|it| it.plan.kind().is_restart());
        let is_of_restart = |failure: &Failure| {
            is_restart(state.rollouts.get(&failure.rollout))
                && state.rolled_back_from(cluster, &failure.host).is_none()
        };
        self.judge.request.fix.is_none()
            && is_restart(self.requested)
            && !self.has_version_problem()
            && self.host_entries().all(is_of_restart)
    }

    /// The failed hosts, or else the cluster.
    fn subject(&self) -> String {
        if self.failed_hosts.is_empty() {
            self.cluster.to_string()
        } else {
            join_names(&self.failed_hosts)
        }
    }

    /// The versions on those hosts.
    fn installed(&self) -> Vec<DdbVersion> {
        let is_affected =
            |host: &&HostId| self.failed_hosts.is_empty() || self.failed_hosts.contains(host);
        self.hosts().filter(is_affected).filter_map(|host| self.version_of(host)).collect()
    }

    fn failed_step(&self) -> Option<&HostRun> {
        self.active?.current_host().filter(|run| run.phase() == HostPhase::Failed)
    }

    /// The probes that the failed hosts were last seen to fail.
    fn failing_probes(&self) -> Vec<(Gate, Reason)> {
        let mut causes = Vec::new();
        for record in self.state.failed_hosts(self.cluster) {
            let entries =
                record.entries().iter().rev().filter(|it| it.is_of(&record.failure.version));
            let standing = entries.flat_map(|it| self.standing_causes(it));
            standing
                .filter(|why| record.codes.contains(&why.code))
                .for_each(|why| add_cause(&mut causes, why));
        }

        let checks =
            causes.into_iter().filter_map(|why| Some((code_policy(why.code).check()?, why)));
        checks.filter(|(check, _)| Gate::PROBES.contains(check)).collect()
    }

    /// What continuing would override: those probes, and a check of the site's own workload that
    /// has caused the halt.
    fn failing_checks(&self) -> Vec<(Gate, Reason)> {
        let halt = self.active.and_then(|it| it.halt.reason.as_ref());
        let check = halt.and_then(|why| WORKLOAD_CHECKS.iter().find(|(code, _)| *code == why.code));
        let mut checks = self.failing_probes();
        checks.extend(check.map(|(_, check)| *check).zip(halt.cloned()));
        checks
    }

    fn is_finish_chosen(&self) -> bool {
        self.judge.request.probe == Some(WayKind::Finish)
    }

    fn is_halted_by(&self, codes: &[Code]) -> bool {
        self.active
            .and_then(|it| it.halt.reason.as_ref())
            .is_some_and(|why| codes.contains(&why.code))
    }

    /// A retry keeps its plan, so it can take no new consent or limit.
    fn needs_new_plan(&self) -> bool {
        self.is_finish_chosen()
            || !self.failing_checks().is_empty()
            || self.is_halted_by(&TIMEOUTS)
            || self.is_halted_by(&[Code::RowsInMemory, Code::JobsOverlap])
            || self.failed_hosts.is_empty() && self.is_halted_by(&[Code::MemoryLoss])
    }

    /// Under the menu only where a limit has caused the halt.
    pub(super) fn limits_note(&self) -> Option<String> {
        self.is_halted_by(&TIMEOUTS).then(|| RETRY_KEEPS_LIMITS.to_owned())
    }

    /// Offers a retry, a new rollout for the rest, and a restart, the most promising one first.
    fn ways_to_continue(&self) -> Ways {
        let retry = self.retry();
        let restart = self.restart();
        let fails_probes = !self.failing_probes().is_empty();
        let offers_finish =
            !self.is_rollback_requested() && (retry.is_none() || self.needs_new_plan());
        let finish = if offers_finish { self.finish() } else { None };

        let needs_restart = fails_probes
            || self.host_entries().any(|it| it.code == Code::StartupScriptRegressed)
            || self.host_failures().any(|failure| self.stays_down(failure))
            || (retry.is_none() && self.is_rolling_back());
        // If the host failed in an earlier rollout, a retry of the active one repairs it anyway.
        let is_own_failure =
            |it: &Rollout| self.host_failures().any(|failure| failure.rollout == it.id);
        let prefers_restart =
            needs_restart && self.failed_step().is_none() && self.active.is_none_or(is_own_failure);
        let ways =
            if prefers_restart { [restart, retry, finish] } else { [retry, finish, restart] };

        let ways = Vec::from_iter(ways.into_iter().flatten());
        if !ways.is_empty() {
            Ok(ways)
        } else if self.is_rollback_requested() {
            Err("the rest of a rollback is under number 2".to_owned())
        } else {
            Err("no host is left".to_owned())
        }
    }

    /// Whether a failure's host is down or left down, and no undo restores its old version.
    fn stays_down(&self, failure: &Failure) -> bool {
        self.restored_version(failure).is_none()
            && (!self.is_running(&failure.host)
                || self.state.is_left_down(self.cluster, &failure.host))
    }

    /// Offers to retry or resume the halted rollout.
    fn retry(&self) -> Option<WayOut> {
        // If the canary's table has vanished, the rollout would halt again at once. A retry is then
        // offered only for a host's failed step.
        let rollout = self.active.filter(|rollout| {
            rollout.state == RolloutState::Halted
                && (!rollout.canary.table_vanished || self.failed_step().is_some())
        })?;
        let actions = possible_actions(self.before_abort, rollout);
        let is_retry = actions.contains(&RolloutAction::Retry);
        if !is_retry && !actions.contains(&RolloutAction::Resume) {
            return None;
        }

        let title = self.retry_title(rollout);
        let step = WayStep::Continue { rollout: rollout.id.clone(), is_retry };
        let mut notes = vec![RETRY_KEEPS_LIMITS.to_owned()];
        // The host agent also gives up what the plan does not list, such as a batch job.
        let halt = rollout.halt.reason.iter().filter(|_| rollout.host_lacking_objects().is_some());
        notes.extend(halt.map(|why| why.evidence.clone()));
        Some(WayOut { notes, ..WayOut::new(WayKind::Retry, title, vec![step]) })
    }

    /// Says what must hold before a retry, or what it gives up.
    fn retry_title(&self, rollout: &Rollout) -> String {
        let causes = rollout.halt.causes.clone();
        if let Some(host) = rollout.host_lacking_objects() {
            self.describe_lossy_retry(rollout, host)
        } else if rollout.is_halted_by_startup_script() {
            "retry, and accept that the startup script has failed".to_owned()
        } else if rollout.would_give_up_feeds() {
            let names = describe_all_objects(rollout.pending_losses.keys());
            format!("accept the loss of what is still gone or silent, and continue: {names}")
        } else if self.is_version_suspect() {
            "retry, only if the version is not at fault".to_owned()
        } else if causes.iter().any(|it| code_policy(it.code).is_obstructed_start()) {
            "retry, once you have removed the cause on the host".to_owned()
        } else if let Some(Reason { subject, .. }) =
            causes.iter().find(|it| rollout.is_old_node_down(it))
        {
            format!("resume, once you have started `{subject}`")
        } else if rollout.plan.kind().replaces_software() {
            "retry, once you have fixed the cause".to_owned()
        } else {
            "retry, once you have fixed the cause, such as a wrong setting".to_owned()
        }
    }

    fn describe_lossy_retry(&self, rollout: &Rollout, host: &HostId) -> String {
        let view = self.judge.view;
        let input = GateInput::for_rollout(
            self.before_abort,
            view,
            rollout,
            GatePhase::After,
            Some(host),
            self.judge.now_ms,
        );
        let facts = view.facts(host, self.cluster);
        let missing =
            facts.map(|it| memory::missing_objects(&input, &it.value)).unwrap_or_default();
        if missing.is_empty() {
            return format!("retry, and give up what is still missing on {host}");
        }

        let count = pluralize(missing.len(), "object");
        let names = describe_all_objects(missing.into_iter().map(MemoryObject::loss_name));
        format!("retry, and give up {count} on {host}: {names}")
    }

    pub(super) fn restart_request(&self, hosts: Vec<HostId>) -> PlanRequest {
        PlanRequest {
            restart: Some(hosts),
            repair: Vec::new(),
            target: String::new(),
            ..self.base_request()
        }
    }

    /// Offers to restart a failed host whose recovery has stalled, so that DolphinDB begins the
    /// recovery again. The restart covers one host, so its overrides affect no other host.
    fn restart_despite_recovery(&self) -> Option<WayOut> {
        let is_stalled = |check: Gate| self.judge.stalled.iter().any(|(it, _)| *it == check);
        if !is_stalled(Gate::ChunksSettled) && !is_stalled(Gate::RecoveryIdle) {
            return None;
        }
        let mut failed = self.state.failed_hosts(self.cluster);
        let record =
            failed.find(|it| clearing_checks(it).any(|check| RECOVERY.contains(&check)))?;
        let host = &record.failure.host;

        let mut request = self.restart_request(vec![host.clone()]);
        let mut risks = Vec::new();
        for check in RECOVERY.into_iter().filter(|it| *it != Gate::ReplicasWhole || is_stalled(*it))
        {
            request = request.with_override(check.name());
            let text = if check == Gate::RecoveryIdle {
                "the vendor promises nothing about an interrupted recovery, and writes to its \
                 chunks may block"
            } else if check == Gate::ChunksSettled {
                "chunks that are recovering may have only one current copy meanwhile"
            } else {
                "chunks that lack copies do not hold this restart back"
            };
            risks.push(Risk {
                consent: Consent::Override(check.name().to_owned()),
                text: text.to_owned(),
            });
        }

        let command = repair_command(self.cluster);
        let title = format!(
            "restart {host} at a risk, only if its recovery makes no progress: writes may block. \
             It stays failed until `{command}` has checked it without overrides"
        );
        let mut way = self.judge.start(WayKind::Restart, title, request);
        way.risks.extend(risks);
        Some(way)
    }

    fn restart(&self) -> Option<WayOut> {
        if let Some(way) = self.restart_despite_recovery() {
            return Some(way);
        }

        let names = self.subject();
        let title = match self.restored_version(self.host_failures().next()?) {
            Some(version) => format!("bring {version} back on {names}, and restart it once more"),
            None => format!("restart {names}, if you have repaired it"),
        };
        Some(self.judge.start(
            WayKind::Restart,
            title,
            self.restart_request(self.failed_hosts.clone()),
        ))
    }

    /// Offers a new rollout for the rest of the request, with overrides for the failing checks.
    fn finish(&self) -> Option<WayOut> {
        let failing = self.failing_checks();
        let unrestarted = unrestarted_hosts(self.state, self.cluster);
        if self.is_only_restart() && !self.failed_hosts.is_empty() && failing.is_empty() {
            return None;
        }

        let (mut title, request) = if unrestarted.is_empty() {
            self.remaining_upgrade()?
        } else {
            self.remaining_restart(unrestarted)?
        };

        if !failing.is_empty() {
            title = format!("{title}, although a check fails");
        } else if self.is_version_suspect() {
            title = format!("{title}, only if the version is not at fault");
        }

        if request.allow_kill {
            title = format!("{title}, again with `--allow-kill`");
        }
        Some(self.finish_with_overrides(title, request, &failing))
    }

    /// Builds the way that starts `request` with an override for each of the `failing` checks.
    /// Its risks include the consents that the request repeats.
    fn finish_with_overrides(
        &self,
        title: String,
        mut request: PlanRequest,
        failing: &[(Gate, Reason)],
    ) -> WayOut {
        let mut risks = repeated_consents(&request);
        let version_risk =
            risks.iter_mut().find(|it| it.consent == Consent::Override(FAILED_VERSION.to_owned()));
        if let Some(risk) = version_risk.filter(|_| self.version_failures().next().is_some()) {
            risk.text = describe_entries(self.version_failures(), Failure::describe);
        }

        let latest_causes = self.judge.last.map_or(&[][..], |it| &it.halt.causes);
        for (check, why) in failing {
            let consent = Consent::Override(check.name().to_owned());
            // An override repeated from an earlier rollout stays limited to the nodes that it
            // covered there, unless the check has failed again in the last rollout.
            let is_repeated = risks.iter().any(|it| it.consent == consent);
            if latest_causes.contains(why) || !is_repeated {
                request = request.with_override(check.name());
                risks.push(Risk { consent, text: format!("{}: {}", why.subject, why.evidence) });
            }
        }

        let mut way = self.judge.start(WayKind::Finish, title, request);
        way.risks.extend(risks);
        way
    }

    /// Returns the title and the request that restart the failed hosts, and then `hosts`.
    fn remaining_restart(&self, mut hosts: Vec<HostId>) -> Option<(String, PlanRequest)> {
        hosts.retain(|host| !self.failed_hosts.contains(host));
        hosts.splice(..0, self.failed_hosts.clone());
        let title = format!("restart the remaining hosts, `{}`", join_names(&hosts));
        let repeated = self.repeat(restart_to_finish(self.state, self.cluster)?);
        Some((title, PlanRequest { restart: Some(hosts), ..repeated }))
    }

    /// Returns the title and the request that finish the upgrade. If every host has the target
    /// version already, the request only checks the hosts again.
    fn remaining_upgrade(&self) -> Option<(String, PlanRequest)> {
        let target = self.upgrade_target()?;
        let plain_request =
            PlanRequest { target: target.to_string(), repair: Vec::new(), ..self.base_request() };
        if self.hosts_without(&target).is_empty() {
            return self.recheck_without_stop(&target, plain_request);
        }

        let same_upgrade = self
            .requested
            .filter(|it| it.plan.kind().is_upgrade() && is_target(&it.plan.target, &target));
        Some((
            format!("upgrade the remaining hosts to {target}"),
            same_upgrade.map_or(plain_request, |it| self.repeat(it)),
        ))
    }

    /// Returns the title and the request that check `target` again, if that is needed and possible.
    fn recheck_without_stop(
        &self,
        target: &DdbVersion,
        plain_request: PlanRequest,
    ) -> Option<(String, PlanRequest)> {
        let can_prove = !provable_entries(self.state, self.cluster, target).is_empty();
        let owes_soak = self.hosts().any(|it| owes_soak(self.state, self.cluster, it));
        let needs_recheck = can_prove || owes_soak || !self.failed_hosts.is_empty();
        if !needs_recheck || !self.hosts().all(|host| self.needs_no_stop(host, target)) {
            return None;
        }

        let is_offered =
            self.failing_checks().is_empty() || self.active.is_some() || self.is_finish_chosen();
        let request =
            if can_prove { plain_request.with_override(FAILED_VERSION) } else { plain_request };
        is_offered.then(|| (format!("check {target} again, without a stop"), request))
    }

    /// A rollout's request. A failed version needs a new consent.
    fn repeat(&self, rollout: &Rollout) -> PlanRequest {
        let mut request = rollout.repeat_request().as_of(self.judge.view.fleet.wall_ms);
        request.overrides.retain(|(name, _)| split_override(name).0 != CheckName::FailedVersion);
        // That host may be done by now.
        request.schedule.first.take_if(|host| {
            self.judge.last.is_some_and(|it| it.id != rollout.id)
                || rollout.host(host).is_some_and(HostRun::has_started_target)
        });
        request
    }

    /// Offers to go back without a rollback, where an undo restores or has restored the old
    /// version. A failed host then needs only a soak, and no second stop.
    fn undo(&self) -> Option<WayOut> {
        let undone =
            self.host_failures().find_map(|it| Some((&it.host, self.restored_version(it)?)));
        let restored_by_abort = self.judge.ending.and_then(|it| it.restored.as_ref());
        let bring_back_title = |host: &HostId, version: &DdbVersion| {
            self.with_precondition(format!("bring {version} back on {host}, without risk"))
        };

        if let Some((host, version)) = undone {
            let soak = PlanRequest {
                target: version.to_string(),
                repair: vec![host.clone()],
                ..self.base_request()
            };
            if restored_by_abort.is_some() {
                return Some(self.judge.start(
                    WayKind::Undo,
                    bring_back_title(host, version),
                    soak,
                ));
            }

            return Some(self.keep_restored_version(host, version, soak));
        }

        let rollout = self
            .active
            .filter(|it| self.failed_hosts.is_empty() && it.plan.kind().replaces_software())?;
        let title = match restored_by_abort {
            Some((host, version)) => bring_back_title(host, version),
            None if self.hosts().any(|host| self.has_version(host, &rollout.plan.target)) => {
                return None;
            }
            None => "end the rollout, which has changed no host's version".to_owned(),
        };
        Some(self.judge.after_abort(WayKind::Undo, title, Vec::new()))
    }

    /// Offers the `soak` of a host on which an undo has restored `version` already.
    fn keep_restored_version(
        &self,
        host: &HostId,
        version: &DdbVersion,
        soak: PlanRequest,
    ) -> WayOut {
        let title = format!("keep {version} on {host}, and check it without a stop");
        if self.needs_no_stop(host, version) {
            return self.judge.start(WayKind::Undo, title, soak);
        }

        // Now the request would stop the host and install the version again, so block the way.
        let mut blockers = self.down_nodes(host);
        let evidence = format!("not every node is seen to run the installed {version}");
        let remedy = "`grayfin hosts` shows its nodes";
        blockers.push(Reason::new(Code::FactUnknown, host.as_str(), evidence, remedy));
        let steps = vec![WayStep::Start(Box::new(soak))];
        WayOut { blockers, ..self.judge.after_abort(WayKind::Undo, title, steps) }
    }

    /// Whether an upgrade to this version would only soak the host.
    fn needs_no_stop(&self, host: &HostId, version: &DdbVersion) -> bool {
        let facts = self.judge.view.facts(host, self.cluster);
        facts.is_some_and(|it| crate::plan::is_done(&it.value, version))
            && !self.state.is_left_down(self.cluster, host)
    }

    fn down_nodes(&self, host: &HostId) -> Vec<Reason> {
        let nodes =
            self.judge.view.facts(host, self.cluster).into_iter().flat_map(|it| &it.value.nodes);
        let down = nodes.filter(|node| node.process == ProcessState::Absent);
        down.map(|node| {
            let evidence = format!("it has {}", node.no_process_message());
            Reason::new(
                Code::NodeDown,
                node.spec.alias.as_str(),
                evidence,
                start_now_remedy(self.state, self.cluster, host, node),
            )
        })
        .collect()
    }

    /// An abort repeats a failed step or its undo, unless it leaves the host down or undoes a
    /// start.
    fn repeats_failed_step(&self) -> bool {
        self.judge.ending.is_some_and(|it| it.starts_nodes)
            && !self.active.is_some_and(Rollout::is_halted_by_startup_script)
            && matches!(
                            self.failed_step().and_then(HostRun::sequence),
                            Some(SequenceState::Failed { step, code, .. })
                                if !is_failed_start(*step, *code)
                                    && !code_policy(*code).lacks_objects()
                                    && !matches!(code, Code::RowsInMemory | Code::JobsOverlap)
            )
    }

    fn with_precondition(&self, title: String) -> String {
        if self.repeats_failed_step() { format!("{title}; fix the cause first") } else { title }
    }

    fn rollback(&self) -> Result<WayOut, String> {
        let names = self.subject();
        let installed = self.installed();
        let newest = installed.iter().max().ok_or(UNKNOWN_VERSION)?;
        let already_back = || format!("{names} has {newest} already");
        // If nothing has failed and no host has the target yet, a rollback would take back an
        // earlier upgrade, which the operator does not mean.
        if self.failed_hosts.is_empty()
            && !self.has_version_problem()
            && self.upgrade_target().as_ref() > Some(newest)
        {
            return Err(already_back());
        }

        let record = gates::software::rollback::require_record(self.state, self.cluster)
            .map_err(|why| why.evidence)?;
        let previous = &record.previous;
        if let Some(why) =
            installed.iter().find_map(|it| gates::software::rollback::version_problem(&record, it))
        {
            return Err(why);
        }
        if newest.numbers() <= previous.numbers() {
            return Err(already_back());
        }

        let title = if has_ever_failed(self.state, self.cluster, previous) {
            format!("roll {names} back to {previous}, although that has failed before")
        } else {
            format!("roll {names} back to {previous}, at a risk to your data")
        };
        let request = self.base_request().for_rollback(false);
        Ok(self.judge.start(WayKind::Rollback, self.with_precondition(title), request))
    }

    /// Offers an upgrade to a fix and, after a rollback, to the version that was rolled back.
    fn ways_to_other_version(&self) -> Ways {
        let state = self.state;
        let cluster = self.cluster;
        let names = self.subject();
        let installed = self.installed();
        let rolled_back_from =
            self.failed_hosts.iter().filter_map(|host| state.rolled_back_from(cluster, host)).max();
        let rolled_back_from = rolled_back_from
            .filter(|from| installed.iter().any(|it| it.numbers() < from.numbers()));

        let forward = rolled_back_from
            .filter(|it| state.newest_blocking_failure(cluster, it).is_none())
            .map(|from| {
                self.upgrade_way(WayKind::Forward, format!("upgrade {names} to {from} again"), from)
            });

        let requested = self.upgrade_target().filter(|_| self.failed_hosts.is_empty());
        let failed = self.host_failures().map(|it| &it.version);
        let newest = installed.iter().chain(rolled_back_from).chain(failed).chain(&requested).max();
        let newest = newest.ok_or(UNKNOWN_VERSION)?;
        let fix = self.upgrade_to_fix(&names, newest);

        let mut ways = Vec::from_iter(forward.into_iter().chain([fix]));
        let rolled_back = self.hosts_without(newest);
        if self.is_rollback_requested() && self.failed_hosts.is_empty() && !rolled_back.is_empty() {
            let title = format!("upgrade {} to {newest} again", join_names(rolled_back));
            // This way goes first, or second if the version may be at fault.
            let position = usize::from(self.is_version_suspect());
            ways.insert(position, self.upgrade_way(WayKind::Forward, title, newest));
        }
        Ok(ways)
    }

    /// Offers the requested fix, or else a patch after `newest`, or else a fix that is yet unknown.
    fn upgrade_to_fix(&self, names: &str, newest: &DdbVersion) -> WayOut {
        if let Some(version) = self.judge.request.fix.clone().or_else(|| self.newer_patch(newest)) {
            self.upgrade_way(
                WayKind::Fix,
                format!("upgrade {names} to {version}, if that has the fix"),
                &version,
            )
        } else {
            let title =
                self.with_precondition(format!("upgrade {names} to a version with the fix"));
            self.judge.start_unknown_fix(title, self.base_request(), newest)
        }
    }

    /// Builds a way out that starts an upgrade to `version`.
    fn upgrade_way(&self, kind: WayKind, title: String, version: &DdbVersion) -> WayOut {
        let request = PlanRequest { target: version.to_string(), ..self.base_request() };
        self.judge.start(kind, self.with_precondition(title), request)
    }

    /// The newest patch that has a package. Another release is the operator's choice.
    fn newer_patch(&self, newest: &DdbVersion) -> Option<DdbVersion> {
        let added = self.state.packages.keys().filter_map(|file| Some(parse_name(file)?.1));
        let facts = self.hosts().filter_map(|host| self.judge.view.facts(host, self.cluster));
        let present = facts.flat_map(|it| &it.value.packages).map(|it| it.version.clone());
        let is_candidate = |version: &DdbVersion| {
            is_same_release(version, newest)
                && version.patch() > newest.patch()
                && self.state.version_failures(version).next().is_none()
                && rollbacks_from(self.state, version).next().is_none()
        };
        added.chain(present).filter(is_candidate).max()
    }

    /// Offers to abort the rollout and do nothing more. The title says what that leaves behind.
    fn stop(&self) -> Result<WayOut, String> {
        let ending = self.judge.ending.ok_or("no rollout runs, so nothing changes")?;
        let mut parts = self.effects_of_stop(ending);

        // Only the locked host's agent can close the lock, so it must be connected.
        let locked = self.active.and_then(Rollout::current_host).map(|run| &run.host);
        let silent = locked.filter(|host| !self.judge.view.is_connected(host));

        // If a step fails although the host's nodes run, the cause is a hook or a systemd unit.
        // The abort may fail there too, so it falls back to `--leave-down`.
        let stuck = self.failed_step().filter(|run| {
            self.repeats_failed_step()
                && can_leave_down(run.sequence())
                && self.is_running(&run.host)
        });
        let fallback = stuck.and(self.active).map(|rollout| WayStep::Abort {
            rollout: rollout.id.clone(),
            leave_down: true,
            accept_disk_risk: false,
        });
        let title = match stuck.zip(fallback.as_ref().map(WayStep::command)) {
            Some((HostRun { host, .. }, command)) => {
                parts.push(format!(
                    "if its step fails again, {host} is left as it is, and counts as failed: \
                     `{command}`"
                ));
                parts.join("; ")
            }
            None => self.with_precondition(parts.join("; ")),
        };

        let way = self.judge.after_abort(WayKind::Stop, title, Vec::new());
        let missing_agent = silent
            .map(|host| gates::cluster::restart::unknown_host(self.state, self.judge.view, host));
        Ok(WayOut { fallback, blockers: missing_agent.into_iter().collect(), ..way })
    }

    /// Says what becomes of the alarms, which host comes up, and which nodes stay down.
    fn effects_of_stop(&self, ending: &Ending) -> Vec<String> {
        let starting_host = self.failed_step().filter(|_| ending.starts_nodes).map(|run| &run.host);
        let down_nodes = self
            .hosts()
            .filter(|host| Some(*host) != starting_host)
            .flat_map(|host| self.down_nodes(host));
        let down_names = join_names(down_nodes.map(|why| why.subject));

        let effect = if self.failed_hosts.is_empty() {
            "end the rollout, and with it the watch and its alarms"
        } else {
            "end the rollout; alarms continue until the failed host is repaired"
        };
        let mut parts = vec![effect.to_owned()];
        parts.extend(
            ending.restored.iter().map(|(host, version)| format!("{host} comes up with {version}")),
        );
        parts.extend((!down_names.is_empty()).then(|| format!("`{down_names}` will stay down")));
        parts
    }
}
