//! Clears failed hosts and versions.

use std::collections::BTreeSet;

use grayfin_types::{ClusterId, Code, HostId, RolloutId, rollout::LossAcknowledgement};

use crate::{
    advice::refusals,
    apply::Applier,
    state::{
        OrderBody, OrderKind, Rollout,
        commands::{Control, Response, wrong_state},
    },
};

impl Applier<'_> {
    pub(crate) fn clear_recovered_host(
        &mut self,
        id: &RolloutId,
        host: &HostId,
        only_codes: &BTreeSet<Code>,
    ) -> Response {
        let rollout = self
            .state
            .rollouts
            .get(id)
            .filter(|it| self.state.failed_host(&it.cluster, host).is_some());
        let Some(cluster) = rollout.map(|it| it.cluster.clone()) else {
            return Response::ignored(not_failed(host));
        };

        if only_codes.is_empty() {
            self.remove_failed_host(&cluster, host);
            if let Some(run) = self.run_mut(id, host) {
                run.has_failed = false;
            }
        } else {
            self.remove_entries(&cluster, host, only_codes);
        }
        Response::Done
    }

    /// The host stays failed, so its last entry is never removed.
    fn remove_entries(&mut self, cluster: &ClusterId, host: &HostId, codes: &BTreeSet<Code>) {
        let record = self.state.failures.get_mut(cluster).and_then(|it| it.hosts.get_mut(host));
        let Some(record) = record else { return };
        let Some(newest) = record.entries.iter().rfind(|it| !codes.contains(&it.code)) else {
            return;
        };

        if codes.contains(&record.failure.code) {
            record.failure = newest.clone();
        }
        record.entries.retain(|it| !codes.contains(&it.code));
        record.codes.retain(|it| !codes.contains(it));
    }

    pub(crate) fn remove_failed_host(&mut self, cluster: &ClusterId, host: &HostId) {
        if let Some(failures) = self.state.failures.get_mut(cluster) {
            failures.hosts.remove(host);
        }
        self.drop_empty_failures();
    }

    pub(crate) fn record_proven_version(&mut self, id: &RolloutId) -> Response {
        let Some(rollout) = self.state.rollouts.get_mut(id).filter(|it| !it.state.is_final())
        else {
            return Response::ignored("there is no such unfinished rollout");
        };
        rollout.has_proven_version = true;
        Response::Done
    }

    /// Clears the failures of a version once a successful upgrade has proven it in the cluster.
    pub(super) fn clear_proven_version(&mut self, id: &RolloutId) {
        let Some(rollout) = self.state.rollouts.get(id) else { return };
        if !rollout.plan.kind().is_upgrade() || rollout.plan.is_repair() {
            return;
        }

        let is_proven = rollout.has_proven_version
            && !self
                .state
                .failed_hosts(&rollout.cluster)
                .any(|host| host.failure.is_of(&rollout.plan.target));
        if is_proven && let Some(failures) = self.state.failures.get_mut(&rollout.cluster) {
            failures.versions.retain(|failure| !failure.is_of(&rollout.plan.target));
            self.drop_empty_failures();
        }
    }

    /// Acknowledges a host's failure in `only_cluster`, or in all of its clusters. A host that was
    /// left down keeps its record for now, and its host agent gets an `Acknowledge` order.
    pub(crate) fn acknowledge_host(
        &mut self,
        control: &Control,
        host: &HostId,
        only_cluster: Option<&ClusterId>,
        clears_version: bool,
    ) -> Response {
        if control.reason.trim().is_empty() {
            return Response::refused(Code::BadRequest, "acknowledging a host needs a reason");
        }

        let is_selected = |cluster: &ClusterId| only_cluster.is_none_or(|it| it == cluster);
        let selected = self.state.failures.iter().filter(|(cluster, _)| is_selected(cluster));
        let failures = selected.flat_map(|(cluster, _)| {
            self.state.acknowledged_entries(cluster, host, clears_version)
        });
        let rollouts: Vec<RolloutId> = failures.map(|it| it.rollout.clone()).collect();
        if rollouts.is_empty() {
            return wrong_state(only_cluster.map_or_else(
                || not_failed(host),
                |cluster| format!("`{host}` is not a failed host of `{cluster}`"),
            ));
        }
        // An unfinished rollout would record the failure again if it were aborted.
        if let Some(Rollout { id, .. }) =
            self.state.unfinished_rollouts().find(|it| rollouts.contains(&it.id))
        {
            return wrong_state(refusals::host_is_soaking(id));
        }

        let by = control.by.clone();
        let reason = control.reason.clone();
        let acknowledged = Some(LossAcknowledgement { by, reason, at_ms: self.at_ms });
        for id in &rollouts {
            if let Some(run) = self.run_mut(id, host) {
                run.acknowledged.clone_from(&acknowledged);
            }
        }

        self.clear_acknowledged(host, is_selected, clears_version);
        Response::Done
    }

    /// Removes a host's failure from the selected clusters. Where the host was left down, orders
    /// its host agent to acknowledge instead.
    fn clear_acknowledged(
        &mut self,
        host: &HostId,
        is_selected: impl Fn(&ClusterId) -> bool,
        clears_version: bool,
    ) {
        for (cluster, failures) in self.state.failures.iter_mut().filter(|(it, _)| is_selected(it))
        {
            let registration = self.state.hosts.get_mut(host);
            if let Some(record) = failures.hosts.get(host)
                && let Some(token) = record.left_down
                && let Some(registration) = registration
            {
                let id = &record.failure.rollout;
                registration.push_order(
                    cluster,
                    token,
                    OrderKind::Acknowledge,
                    id,
                    OrderBody::Nothing,
                );
            } else {
                failures.hosts.remove(host);
            }

            if clears_version {
                failures.versions.retain(|it| it.host != *host);
            }
        }
        self.drop_empty_failures();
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
