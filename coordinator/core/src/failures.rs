//! Records and clears failed hosts and failed versions (S7).
//!
//! A failure is recorded with its verdict, and no command on the rollout erases it. A host is cleared by a passed soak,
//! or by an operator; a version, when an upgrade to it succeeds.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    ClusterId, Code, DdbVersion, HostId, NodeAlias, RolloutId,
    host_sequence::SequenceState,
    reason::Reason,
    rollout::{LossAcknowledgement, RolloutState},
    step::Step,
    text::truncate_foreign,
};

use crate::{
    apply::Applier,
    operator_actions::{describe_fix, upgrade_request},
    rollback,
    state::{
        ClusterFailures, FailedHost, Failure, HostRun, OrderBody, OrderKind, Rollout, State,
        commands::{Control, Response, wrong_state},
    },
    view::View,
};

/// Far more than a cluster ever sees; it bounds what a host agent's reports can add.
const VERSIONS_MAX: usize = 100;

/// Describes a failed host, and the ways to clear it.
pub fn host_reason(state: &State, cluster: &ClusterId, failure: &Failure) -> Reason {
    let (host, id) = (&failure.host, &failure.rollout);
    let mend = match state.rollouts.get(id) {
        Some(rollout) if !rollout.state.is_final() => {
            let remedy = format!("`grayfin explain {id}` says what it waits for");
            return Reason::new(Code::HostFailed, host.as_str(), failure.describe(), remedy);
        }
        _ if state.is_left_down(cluster, host) => return left_down_reason(cluster, failure),
        Some(rollout) if rollout.plan.is_rollback() => "upgrade to a version with the fix",
        _ if state.failed_version(cluster, &failure.version).is_some() => {
            "upgrade to a version with the fix"
        }
        _ => "repair it, and let a rollout check it",
    };
    let remedy =
        format!("{mend}. Only if it is healthy: `grayfin host acknowledge {host} --reason REASON`");
    Reason::new(Code::HostFailed, host.as_str(), failure.describe(), remedy)
}

pub(crate) fn left_down_reason(cluster: &ClusterId, failure: &Failure) -> Reason {
    let host = &failure.host;
    let evidence = format!("it is left down, so no other host is stopped; {}", failure.describe());
    let remedy = format!(
        "upgrade {cluster} to a version with the fix; or repair the host, then `grayfin rollout restart {cluster} --host {host}`. Only if another host must go first: `grayfin host acknowledge {host} --reason REASON`"
    );
    Reason::new(Code::HostLeftDown, host.as_str(), evidence, remedy)
}

/// A hook, a reboot or a full disk does not count.
pub(crate) fn is_failed_start(step: Step, code: Code) -> bool {
    step.is_past_first_start()
        && matches!(
            code,
            Code::StartFailed | Code::JoinFailed | Code::VersionNotReached | Code::StepTimeout
        )
}

/// The hosts that have failed in a rollout, and are not cleared yet.
pub fn open_failures(state: &State, rollout: &Rollout) -> Vec<Reason> {
    let failures = state.failed_hosts(&rollout.cluster).map(|it| &it.failure);
    let own = failures.filter(|failure| failure.rollout == rollout.id);
    own.map(|failure| host_reason(state, &rollout.cluster, failure)).collect()
}

/// Describes a cluster whose hosts have different versions while no upgrade is under way.
pub fn mixed_versions(state: &State, view: &View, cluster: &ClusterId) -> Option<Reason> {
    let mut hosts: BTreeMap<&DdbVersion, BTreeSet<&str>> = BTreeMap::new();
    for host in state.hosts_of(cluster).map(|it| &it.host) {
        let Some(facts) = view.facts(host, cluster).map(|it| &it.value) else { continue };
        for node in &facts.nodes {
            let Some(version) = node.version.known().or_else(|| facts.installed.known()) else {
                continue;
            };
            let same = hosts.keys().copied().find(|it| it.has_same_numbers(version));
            hosts.entry(same.unwrap_or(version)).or_default().insert(host.as_str());
        }
    }
    if hosts.len() < 2
        || state.active_rollout(cluster).is_some_and(|it| it.plan.replaces_software())
    {
        return None;
    }
    let remedy = finish_upgrade_remedy(state, cluster, hosts.last_key_value()?.0);
    let each = hosts
        .into_iter()
        .map(|(version, hosts)| format!("{version} ({})", Vec::from_iter(hosts).join(", ")));
    let evidence =
        format!("its hosts run different versions: {}", each.collect::<Vec<_>>().join("; "));
    Some(Reason::new(Code::UpgradeUnfinished, cluster.as_str(), evidence, remedy))
}

/// Says how a cluster comes to one version, of which `newest` is on some hosts.
pub(crate) fn finish_upgrade_remedy(
    state: &State,
    cluster: &ClusterId,
    newest: &DdbVersion,
) -> String {
    let last = state
        .rollouts
        .values()
        .filter(|it| it.cluster == *cluster && it.plan.replaces_software() && it.has_begun())
        .max_by_key(|it| it.started_ms);
    if let Some(rollout) = last.filter(|it| {
        it.plan.is_rollback()
            && it.state != RolloutState::Succeeded
            && !rollback::has_failed(state, it)
    }) {
        let command = rollout.repeat_request().start_command();
        return format!("finish the rollback first: `{command}`");
    }
    let request = upgrade_request(state, cluster, newest);
    if state.failed_version(cluster, newest).is_some() {
        return describe_fix(request);
    }
    format!("finish the upgrade first: `{}`", request.start_command())
}

/// Whether a host has passed a soak since its last start in these upgrades, which are sorted newest first.
pub(crate) fn has_soaked(upgrades: &[&Rollout], host: &HostId) -> bool {
    let mut runs = upgrades.iter().filter_map(|rollout| rollout.host(host));
    runs.find(|run| run.soaked || run.started_ms.is_some()).is_some_and(|run| run.soaked)
}

/// Finds the host and node that a verdict is about. The site check names neither, so it counts against the host that
/// came up last.
fn find_subject<'a>(
    rollout: &'a Rollout,
    why: &Reason,
) -> Option<(&'a HostId, Option<&'a NodeAlias>)> {
    if why.code == Code::SiteCheckFailed {
        let started = rollout.upgraded_hosts().filter(|run| run.started_ms.is_some());
        let last: Option<&HostRun> = started.max_by_key(|run| run.token);
        return Some((
            last.map(|run| &run.host).or_else(|| rollout.plan.soak_first.first())?,
            None,
        ));
    }
    rollout.plan.hosts.iter().find_map(|host| {
        let node = host.nodes.iter().find(|node| why.is_about(&node.alias))?;
        Some((&host.host, Some(&node.alias)))
    })
}

/// Whether a verdict is known to have another cause than the new version.
pub(crate) fn spares_version(rollout: &Rollout, why: &Reason) -> bool {
    let is_spared = match find_subject(rollout, why) {
        None => why.code == Code::SiteCheckFailed,
        Some((_, node)) => {
            why.code == Code::NotServing && node.is_some_and(|node| rollout.failed_before(node))
        }
    };
    is_spared && rollout.keeps_verdicts()
}

impl Applier<'_> {
    /// Records what has halted a rollout. Other nodes that fail their probes are among its waits.
    pub(crate) fn record_halt_failures(&mut self, id: &RolloutId, why: &Reason) {
        if let Some(rollout) = self.state.rollouts.get_mut(id).filter(|it| it.keeps_verdicts()) {
            let slow = rollout.waiting.iter().filter(|wait| {
                matches!(wait.code, Code::NodeSlow | Code::NodeHung | Code::SubscriptionFails)
            });
            rollout.slow_at_halt = slow.cloned().collect();
        }
        if matches!(why.code, Code::NotServing | Code::WritesRefused | Code::SiteCheckFailed) {
            self.record_verdict(id, why);
            self.record_waits(id, &[Code::NotServing, Code::WritesRefused]);
        }
    }

    /// Called before a rollout changes its state.
    pub(crate) fn update_failures(&mut self, id: &RolloutId, to: RolloutState) {
        let rollout = self.state.rollouts.get_mut(id).filter(|it| it.state == RolloutState::Halted);
        let slow = rollout.map(|it| std::mem::take(&mut it.slow_at_halt)).unwrap_or_default();
        if matches!(to, RolloutState::Aborting | RolloutState::Failed) {
            slow.iter().for_each(|why| self.record_verdict(id, why));
            self.record_waits(
                id,
                &[
                    Code::NotServing,
                    Code::WritesRefused,
                    Code::NodeSlow,
                    Code::NodeHung,
                    Code::SubscriptionFails,
                ],
            );
        }
        let upgrade = self.state.rollouts.get(id).filter(|it| it.plan.is_upgrade());
        if let Some(rollout) = upgrade.filter(|_| to == RolloutState::Succeeded)
            && let Some(failures) = self.state.failures.get_mut(&rollout.cluster)
        {
            failures.versions.retain(|failure| !failure.is_of(&rollout.plan.target));
            self.drop_empty_failures();
        }
    }

    fn record_waits(&mut self, id: &RolloutId, codes: &[Code]) {
        let waits = self.state.rollouts.get(id).map(|it| it.waiting.clone()).unwrap_or_default();
        for why in waits.iter().filter(|why| codes.contains(&why.code)) {
            self.record_verdict(id, why);
        }
    }

    pub(crate) fn record_verdict(&mut self, id: &RolloutId, why: &Reason) {
        let subject = self.state.rollouts.get(id).and_then(|rollout| find_subject(rollout, why));
        if let Some((host, node)) = subject.map(|(host, node)| (host.clone(), node.cloned())) {
            self.record_failure(id, host, node, why);
        }
    }

    /// A start counts even if it was undone.
    pub(crate) fn record_failed_start(
        &mut self,
        id: &RolloutId,
        host: &HostId,
        sequence: &SequenceState,
    ) {
        if let SequenceState::Failed { step, code, message, .. }
        | SequenceState::Undone { step, code, message, .. } = sequence
            && is_failed_start(*step, *code)
        {
            self.record_failure(id, host.clone(), None, &Reason::new(*code, "", message, ""));
        }
    }

    fn record_failure(
        &mut self,
        id: &RolloutId,
        host: HostId,
        node: Option<NodeAlias>,
        why: &Reason,
    ) {
        let Some(rollout) = self.state.rollouts.get(id).filter(|it| it.keeps_verdicts()) else {
            return;
        };
        if self.state.hosts.get(&host).is_none_or(|it| it.gone.is_some()) {
            return;
        }
        let failure = Failure {
            rollout: id.clone(),
            host: host.clone(),
            version: rollout.plan.target_of(&host).clone(),
            at_ms: self.at_ms,
            code: why.code,
            node: node.clone(),
            evidence: truncate_foreign(&why.evidence).into_owned(),
        };
        let is_blamed = rollout.plan.is_upgrade() && !spares_version(rollout, why);
        // The nodes that come after the one that did not start were never tried.
        let unstarted = rollout
            .plan
            .host(&host)
            .filter(|_| node.is_none() && why.code != Code::SiteCheckFailed);
        let nodes: Vec<NodeAlias> = unstarted
            .iter()
            .flat_map(|it| &it.nodes)
            .map(|it| it.alias.clone())
            .chain(node)
            .collect();
        self.insert_failure(&rollout.cluster.clone(), failure, is_blamed).nodes.extend(nodes);
    }

    pub(crate) fn insert_failure(
        &mut self,
        cluster: &ClusterId,
        failure: Failure,
        blames_version: bool,
    ) -> &mut FailedHost {
        let ClusterFailures { hosts, versions } =
            self.state.failures.entry(cluster.clone()).or_default();
        if blames_version && versions.iter().all(|known| known.rollout != failure.rollout) {
            versions.retain(|known| !known.is_of(&failure.version));
            versions.push(failure.clone());
            versions.drain(..versions.len().saturating_sub(VERSIONS_MAX));
        }
        let record = hosts.entry(failure.host.clone()).or_insert_with(|| FailedHost {
            failure: failure.clone(),
            nodes: BTreeSet::new(),
            codes: BTreeSet::new(),
            left_down: None,
        });
        record.codes.insert(failure.code);
        if record.failure.rollout != failure.rollout {
            record.failure = failure;
        }
        record
    }

    pub(crate) fn clear_recovered_host(&mut self, id: &RolloutId, host: &HostId) -> Response {
        let rollout = self
            .state
            .rollouts
            .get(id)
            .filter(|it| self.state.failed_host(&it.cluster, host).is_some());
        let Some(cluster) = rollout.map(|it| it.cluster.clone()) else {
            return Response::ignored(not_failed(host));
        };
        self.remove_failed_host(&cluster, host);
        Response::Done
    }

    pub(crate) fn remove_failed_host(&mut self, cluster: &ClusterId, host: &HostId) {
        if let Some(failures) = self.state.failures.get_mut(cluster) {
            failures.hosts.remove(host);
        }
        self.drop_empty_failures();
    }

    pub(crate) fn acknowledge_host(&mut self, control: &Control, host: &HostId) -> Response {
        if control.reason.trim().is_empty() {
            return Response::refused(Code::BadRequest, "acknowledging a host needs a reason");
        }
        let records = self.state.failures.values().filter_map(|it| it.hosts.get(host));
        let rollouts: Vec<RolloutId> = records.map(|it| it.failure.rollout.clone()).collect();
        if rollouts.is_empty() {
            return wrong_state(not_failed(host));
        }
        // Its abort would record the failure again.
        if let Some(Rollout { id, .. }) =
            self.state.unfinished_rollouts().find(|it| rollouts.contains(&it.id))
        {
            return wrong_state(format!(
                "rollout {id} still judges it: let it pass its soak, or `grayfin rollout abort {id}` first"
            ));
        }
        let (by, reason) = (control.by.clone(), control.reason.clone());
        let acknowledged = Some(LossAcknowledgement { by, reason, at_ms: self.at_ms });
        for id in &rollouts {
            if let Some(run) = self.run_mut(id, host) {
                run.acknowledged.clone_from(&acknowledged);
            }
        }
        for (cluster, failures) in &mut self.state.failures {
            let left_down =
                failures.hosts.get(host).and_then(|it| Some((it.left_down?, &it.failure.rollout)));
            if let Some(((token, id), enrolment)) = left_down.zip(self.state.hosts.get_mut(host)) {
                enrolment.push_order(
                    cluster,
                    token,
                    OrderKind::Acknowledge,
                    id,
                    OrderBody::Nothing,
                );
            } else {
                failures.hosts.remove(host);
            }
        }
        self.drop_empty_failures();
        Response::Done
    }

    /// Clears a host in all its clusters.
    pub(crate) fn clear_failed_host(&mut self, host: &HostId) {
        for failures in self.state.failures.values_mut() {
            failures.hosts.remove(host);
        }
        self.drop_empty_failures();
    }

    fn drop_empty_failures(&mut self) {
        self.state.failures.retain(|_, it| !it.hosts.is_empty() || !it.versions.is_empty());
    }
}

fn not_failed(host: &HostId) -> String {
    format!("`{host}` is not a failed host")
}
