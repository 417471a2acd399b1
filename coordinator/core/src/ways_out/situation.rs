//! What has failed in a cluster, and which versions its hosts have once its rollout has ended.

use grayfin_types::{
    ClusterId, Code, DdbVersion, HostId,
    fleet::RolloutOptions,
    host::NodeFacts,
    plan::{CanarySpec, PlanRequest, Schedule},
    reason::Reason,
    rollout::RolloutState,
};

use crate::{
    advice::{remaining::requested_rollout, rollback, temporary_settings::is_up},
    gates::{failures::is_acknowledged, host_version},
    state::{FailedHost, Failure, FailureCause, Rollout, State, code_policy::code_policy},
    ways_out::{judge::Judge, rollouts_of},
};

pub(super) struct Situation<'a> {
    pub(super) judge: Judge<'a>,
    /// After the abort, if one is needed.
    pub(super) state: &'a State,
    pub(super) before_abort: &'a State,
    pub(super) cluster: &'a ClusterId,
    /// The rollout that stands.
    pub(super) active: Option<&'a Rollout>,
    /// See [`requested_rollout`].
    pub(super) requested: Option<&'a Rollout>,
    pub(super) failed_hosts: Vec<HostId>,
}

impl<'a> Situation<'a> {
    pub(super) fn new(judge: Judge<'a>, before_abort: &'a State) -> Self {
        let state = judge.state;
        let cluster = &judge.request.cluster;
        let mut situation = Self {
            judge,
            state,
            before_abort,
            cluster,
            active: before_abort.active_rollout(cluster),
            requested: requested_rollout(state, cluster),
            failed_hosts: state.failed_hosts(cluster).map(|it| it.failure.host.clone()).collect(),
        };
        situation.requested = situation.interrupted_upgrade().or(situation.requested);
        situation
    }

    /// An unfinished upgrade stays the request if the one to another version has ended before its
    /// first host.
    fn interrupted_upgrade(&self) -> Option<&'a Rollout> {
        let withdrawn = self
            .requested
            .filter(|it| self.active.is_none() && it.plan.kind().is_upgrade() && !it.has_begun())?;
        let started_rollouts = rollouts_of(self.state, self.cluster).filter(|it| it.has_begun());
        started_rollouts.max_by_key(|rollout| rollout.started_ms).filter(|rollout| {
            rollout.plan.kind().is_upgrade()
                && !rollout.plan.is_repair()
                && rollout.state != RolloutState::Succeeded
                && rollout.plan.target != withdrawn.plan.target
                && self.hosts().any(|host| self.has_version(host, &rollout.plan.target))
        })
    }

    pub(super) fn hosts(&self) -> impl Iterator<Item = &'a HostId> {
        self.state.hosts_of(self.cluster).map(|it| &it.host)
    }

    pub(super) fn host_failures(&self) -> impl Iterator<Item = &'a Failure> {
        self.state.failed_hosts(self.cluster).map(|it| &it.failure)
    }

    pub(super) fn host_entries(&self) -> impl Iterator<Item = &'a Failure> {
        self.state.failed_hosts(self.cluster).flat_map(FailedHost::entries)
    }

    /// By the host's last report, however old.
    pub(super) fn version_of(&self, host: &HostId) -> Option<DdbVersion> {
        let facts = self.judge.view.facts(host, self.cluster).map(|it| &it.value);
        let reported = facts.and_then(|facts| {
            host_version(self.state, host, facts).ok().or_else(|| facts.installed.known().cloned())
        });
        reported.or_else(|| self.judge.last?.installed_version(host).cloned())
    }

    pub(super) fn has_version(&self, host: &HostId, version: &DdbVersion) -> bool {
        self.version_of(host).is_some_and(|it| it.has_same_numbers(version))
    }

    pub(super) fn newest_installed(&self) -> Option<DdbVersion> {
        self.hosts().filter_map(|host| self.version_of(host)).max()
    }

    /// The version to continue with: the requested one, or a fix that a host has got since.
    pub(super) fn upgrade_target(&self) -> Option<DdbVersion> {
        let is_fix = |rollout: &&Rollout| {
            self.requested.is_some_and(|requested| rollout.started_ms > requested.started_ms)
                && rollout.plan.kind().is_upgrade()
                && rollout.has_begun()
                && rollout.state == RolloutState::Succeeded
        };
        // A fix may be of an earlier release than the version that it replaces.
        let fix =
            rollouts_of(self.state, self.cluster).filter(is_fix).max_by_key(|it| it.started_ms);
        let upgrade = fix.or(self.requested).filter(|it| it.plan.kind().is_upgrade());
        self.newest_installed().max(upgrade.map(|it| it.plan.target.clone()))
    }

    /// Whether all nodes of a host run and answer.
    pub(super) fn is_running(&self, host: &HostId) -> bool {
        let Judge { view, now_ms, .. } = self.judge;
        let answers = |it: &NodeFacts| it.version.known().is_some() || it.ready.known().is_some();
        is_up(view, self.cluster, host, now_ms)
            && view.facts(host, self.cluster).is_some_and(|it| it.value.nodes.iter().all(answers))
    }

    /// What was still seen to fail when the rollout of an entry ended.
    pub(super) fn standing_causes(&self, failure: &Failure) -> Vec<Reason> {
        let rollout = self.state.rollouts.get(&failure.rollout);
        let mut causes = rollout.map(|it| it.halt.causes.clone()).unwrap_or_default();
        // An entry from format 15 has lost its node and its own rollout.
        if code_policy(failure.code).fails_clients() && failure.node.is_none() {
            causes.push(Reason::new(failure.code, failure.host.as_str(), &failure.evidence, ""));
        }
        causes
    }

    /// The version that an undo has brought back on a failed host, unless the host had failed in
    /// that too.
    pub(super) fn restored_version(&self, failure: &Failure) -> Option<&'a DdbVersion> {
        let rollout = self.state.rollouts.get(&failure.rollout)?;
        let from = rollout.plan.host(&failure.host)?.from.as_ref()?;
        let is_undone = !from.has_same_numbers(&failure.version)
            && self.has_version(&failure.host, from)
            && !self.state.is_left_down(self.cluster, &failure.host);
        let had_failed = rollout.plan.failed_hosts.contains(&failure.host)
            && self.state.failed_version(self.cluster, from).is_some();
        (is_undone && !had_failed).then_some(from)
    }

    /// Whether the host of a version's failure has passed a soak in that version since.
    pub(super) fn has_recovered(&self, failure: &Failure) -> bool {
        !self.failed_hosts.contains(&failure.host)
            && self.has_version(&failure.host, &failure.version)
            && !is_acknowledged(self.state, failure)
    }

    /// The failures of the version to continue with, and of those with which hosts are failed.
    pub(super) fn version_failures(&self) -> impl Iterator<Item = &'a Failure> {
        let target = self.upgrade_target();
        self.state.version_entries(self.cluster).iter().filter(move |entry| {
            target.as_ref().is_some_and(|target| entry.is_of(target))
                || self.host_failures().any(|failure| entry.is_of(&failure.version))
        })
    }

    /// Whether a host has failed with a version, and has not passed with it since.
    pub(super) fn is_version_suspect(&self) -> bool {
        self.version_failures().any(|it| !self.has_other_cause(it) && !self.has_recovered(it))
            || self.judge.last.is_some_and(|it| rollback::has_failed(self.state, it))
    }

    /// Whether an entry is explained without a fault of its version.
    fn has_other_cause(&self, failure: &Failure) -> bool {
        let is_clean_exit =
            |it: &Failure| it.cause == FailureCause::Unknown && it.code == Code::NodeExited;
        let follows_clean_exit = failure.code == Code::NodeDown
            && self.version_failures().any(|it| is_clean_exit(it) && it.host == failure.host);
        let has_started_since = failure.code == Code::StartFailed
            && self.active.is_some_and(|it| it.id == failure.rollout)
            && self.has_version(&failure.host, &failure.version)
            && self.is_running(&failure.host);

        failure.spares_host
            || code_policy(failure.code).is_obstructed_start()
            || is_clean_exit(failure)
            || follows_clean_exit
            || has_started_since
    }

    /// Whether hosts remain of a rollback of the whole cluster, which no fix has overtaken.
    pub(super) fn is_rollback_requested(&self) -> bool {
        self.requested.filter(|it| it.plan.kind().is_rollback()).is_some_and(|rollback| {
            let from = rollback.plan.hosts.iter().filter_map(|it| it.from.as_ref()).max();
            let newest = self.newest_installed().map(|it| it.numbers());
            newest <= from.map(DdbVersion::numbers) && newest > Some(rollback.plan.target.numbers())
        })
    }

    pub(super) fn is_rolling_back(&self) -> bool {
        self.judge.last.iter().chain(&self.requested).any(|it| it.plan.kind().is_rollback())
    }

    /// Builds the request on which the ways out are based. It has the options of the cluster's last
    /// rollout, but not its consents. If hosts have failed, it covers only those.
    pub(super) fn base_request(&self) -> PlanRequest {
        let default_request = || PlanRequest {
            canary: RolloutOptions::default().canary,
            mode_of_hosts: true,
            ..PlanRequest::new(self.cluster.clone(), "")
        };
        let mut request = self
            .judge
            .last
            .map_or_else(default_request, Rollout::repeat_request)
            .for_fixed_version();

        // Only the canary can clear a failure that it has found. So if it is off, use the canary
        // of the rollout that failed.
        let mut failures = self.host_entries().chain(self.version_failures());
        let failed_in = failures.find_map(|it| self.state.rollouts.get(&it.rollout));
        if let Some(rollout) = failed_in.filter(|_| request.canary == CanarySpec::Off) {
            request.canary = rollout.plan.canary.clone();
        }

        let schedule = Schedule { not_before: None, ..request.schedule.clone() };
        PlanRequest { repair: self.failed_hosts.clone(), schedule, ..request }
    }

    /// The failed hosts, and the halt unless it is one of their failures. Otherwise the failed
    /// version.
    pub(super) fn describe_failures(&self) -> Vec<String> {
        let mut failures = Vec::from_iter(self.host_entries().map(Failure::describe));
        let unrecorded =
            self.active.filter(|it| self.host_failures().all(|failure| failure.rollout != it.id));
        let halt = unrecorded.and_then(|it| it.halt.reason.as_ref());
        failures.extend(halt.map(|why| format!("{}: {}", why.subject, why.evidence)));
        if failures.is_empty() {
            failures.extend(self.version_failures().map(Failure::describe));
        }
        failures
    }
}
