//! The way for a false alarm, and the commands that clear a failure by hand.

use std::collections::BTreeSet;

use grayfin_types::{
    HostId,
    reason::Reason,
    text::join_names,
    ways_out::{WayKind, WayOut, WayStep, WaysOut},
};

use crate::{
    advice::{failures::shares_machine, left_down::acknowledgement_blocker},
    gates::{Gate, failures::is_acknowledged},
    state::{CheckVerdict, Failure, Rollout, code_policy::code_policy},
    ways_out::situation::Situation,
};

impl Situation<'_> {
    /// Whether a version's check fails now, or did when it was last judged.
    fn is_still_failing(&self, failure: &Failure) -> bool {
        // Without a rollout, only the process checks can be judged again. Other causes still count.
        let process_checks = [Gate::NodesUp, Gate::StaysUp, Gate::Versions].map(Some);
        let is_standing = |why: &Reason| !process_checks.contains(&code_policy(why.code).check());
        let host_entries = self.host_entries().filter(|it| it.host == failure.host);
        let mut causes = host_entries.chain([failure]).flat_map(|it| self.standing_causes(it));
        let rollout = self.state.rollouts.get(&failure.rollout);
        let fails_site_check =
            rollout.is_some_and(|it| matches!(it.site_check, Some((_, CheckVerdict::Halt))));

        !self.hosts().all(|host| self.is_running(host))
            || !self.has_version(&failure.host, &failure.version)
            || rollout.is_some_and(Rollout::has_open_loss)
            || (!self.has_recovered(failure)
                && (fails_site_check || causes.any(|why| is_standing(&why))))
    }

    /// What `--clear-version` would clear.
    fn versions_failed_on(&self, host: &HostId) -> Vec<&Failure> {
        self.state.version_entries(self.cluster).iter().filter(|it| it.host == *host).collect()
    }

    fn acknowledge_step(&self, host: &HostId, clears_version: bool) -> WayStep {
        let cluster = shares_machine(self.state, host).then(|| self.cluster.clone());
        WayStep::AcknowledgeHost { host: host.clone(), cluster, clears_version }
    }

    /// Builds the way out that acknowledges the failed hosts, and their failed versions if those no
    /// longer fail. Returns `None` if it would clear nothing.
    pub(super) fn acknowledge(&self) -> Option<WayOut> {
        // Skip acknowledged failures: repeating the command must not clear more than its first run.
        let unacknowledged_hosts = self
            .version_failures()
            .filter(|it| !is_acknowledged(self.state, it))
            .map(|it| &it.host);
        let mut hosts = BTreeSet::from_iter(&self.failed_hosts);
        let is_version_only = hosts.is_empty();
        if is_version_only {
            hosts.extend(unacknowledged_hosts);
        }

        // To clear a version, its failures on all hosts must be acknowledged.
        let version_hosts = self.hosts_sharing_failed_versions(&hosts);
        let failures =
            Vec::from_iter(version_hosts.iter().flat_map(|host| self.versions_failed_on(host)));
        let clears_version =
            !failures.is_empty() && !failures.iter().any(|it| self.is_still_failing(it));

        let names = join_names(&hosts);
        let versions = join_versions(&failures);
        let title = match (is_version_only, clears_version) {
            (true, false) => return None,
            (true, true) => format!("clear {versions} for all clusters, only after a false alarm"),
            (false, true) => {
                format!("clear {names}, and {versions} for all clusters, only after a false alarm")
            }
            (false, false) if !hosts.iter().all(|host| self.is_running(host)) => {
                format!("give {names} up, only if another host must go first")
            }
            (false, false) if failures.is_empty() => {
                format!("clear {names}, only after a false alarm")
            }
            (false, false) => format!(
                "clear the failure of {names}; {versions} stays blocked, since it failed at its last check"
            ),
        };

        if clears_version {
            hosts.extend(version_hosts);
        }
        Some(self.acknowledge_hosts(title, hosts, clears_version))
    }

    /// Builds the way out with one acknowledgement for each of `hosts`.
    fn acknowledge_hosts(
        &self,
        title: String,
        hosts: BTreeSet<&HostId>,
        clears_version: bool,
    ) -> WayOut {
        // Failed hosts go last, because acknowledging the last of them ends a repair.
        let mut hosts = Vec::from_iter(hosts);
        hosts.sort_by_key(|host| self.failed_hosts.contains(host));
        let entries = hosts
            .iter()
            .flat_map(|host| self.state.acknowledged_entries(self.cluster, host, clears_version));
        let notes = entries.map(Failure::describe).collect();
        let steps = hosts.iter().map(|host| self.acknowledge_step(host, clears_version)).collect();
        let blocker = |host: &&HostId| {
            acknowledgement_blocker(self.state, self.judge.view, self.cluster, host)
        };
        let way = self.judge.after_abort(WayKind::Acknowledge, title, steps);
        WayOut { blockers: hosts.iter().filter_map(blocker).collect(), notes, ..way }
    }

    /// All hosts that have failed with a version with which one of `hosts` has failed.
    fn hosts_sharing_failed_versions(&self, hosts: &BTreeSet<&HostId>) -> BTreeSet<&HostId> {
        let host_failures =
            Vec::from_iter(hosts.iter().flat_map(|host| self.versions_failed_on(host)));
        let entries = self.state.version_entries(self.cluster).iter();
        let related =
            entries.filter(|entry| host_failures.iter().any(|it| it.is_of(&entry.version)));
        related.map(|entry| &entry.host).collect()
    }

    /// Lists the acknowledge commands that no way out contains. There are none during a rollout,
    /// because they would be refused.
    pub(super) fn clearing_notes(&self, ways_out: &WaysOut) -> Vec<String> {
        if self.active.is_some() {
            return Vec::new();
        }
        let unlisted_command = |host: &HostId, clears_version| {
            let command = self.acknowledge_step(host, clears_version).command();
            (!ways_out.has_command(&command)).then_some(command)
        };

        let commands = self.failed_hosts.iter().filter_map(|host| unlisted_command(host, false));
        let host_notes =
            commands.map(|command| format!("To let another host go first: `{command}`"));

        let version_hosts = BTreeSet::from_iter(self.version_failures().map(|it| &it.host));
        let version_notes = version_hosts.into_iter().filter_map(|host| {
            let command = unlisted_command(host, true)?;
            let versions = join_versions(&self.versions_failed_on(host));
            Some(format!(
                "Only after a false alarm, to clear {versions} for all clusters: `{command}`"
            ))
        });
        host_notes.chain(version_notes).collect()
    }
}

fn join_versions(entries: &[&Failure]) -> String {
    join_names(BTreeSet::from_iter(entries.iter().map(|it| &it.version)))
}
