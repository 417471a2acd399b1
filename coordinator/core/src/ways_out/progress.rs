//! How far a cluster is from what was requested. The request is derived from its rollouts, and not
//! stored.

use grayfin_types::{
    DdbVersion, HostId, RolloutKind, health::HealthLevel, text::join_names, ways_out::Outcome,
};

use crate::{
    advice::{
        data_loss,
        failures::{mixed_versions, owes_soak},
        remaining::{is_restart_unfinished, unrestarted_hosts},
    },
    health,
    ways_out::{rollouts_of, situation::Situation},
};

impl Situation<'_> {
    /// Those of which a node has another version, as far as that is known.
    pub(super) fn hosts_without(&self, version: &DdbVersion) -> Vec<HostId> {
        let differs = |host: &&HostId| {
            let nodes = self
                .judge
                .view
                .facts(host, self.cluster)
                .into_iter()
                .flat_map(|it| &it.value.nodes);
            let running = nodes.filter_map(|node| node.version.known().cloned());
            running.chain(self.version_of(host)).any(|it| !it.has_same_numbers(version))
        };
        self.hosts().filter(differs).cloned().collect()
    }

    /// The version that all hosts are to run.
    fn requested_version(&self) -> Option<DdbVersion> {
        let rollback = self.requested.filter(|_| self.is_rollback_requested());
        rollback.map(|it| it.plan.target.clone()).or_else(|| self.upgrade_target())
    }

    pub(super) fn remaining_hosts(&self) -> Vec<HostId> {
        let unrestarted = unrestarted_hosts(self.state, self.cluster);
        match self.requested_version() {
            Some(version) if unrestarted.is_empty() => self.hosts_without(&version),
            Some(_) | None => unrestarted,
        }
    }

    /// Whether the hosts differ in their versions, or run one that has failed.
    pub(super) fn has_version_problem(&self) -> bool {
        mixed_versions(self.state, self.judge.view, self.cluster).is_some()
            || self.newest_installed().is_some_and(|newest| {
                self.state.failed_version(self.cluster, &newest).is_some()
                    || !self.hosts_without(&newest).is_empty()
            })
    }

    /// Returns what has become of the operator's request, and a sentence that describes it.
    pub(super) fn outcome(&self) -> (Outcome, String) {
        let is_restart_left = !unrestarted_hosts(self.state, self.cluster).is_empty();
        let has_work_left = self.active.is_some()
            || !self.failed_hosts.is_empty()
            || self.has_version_problem()
            || is_restart_unfinished(self.state, self.cluster);
        if has_work_left {
            return (Outcome::Open, self.describe_remaining(is_restart_left));
        }

        let unsoaked =
            join_names(self.hosts().filter(|it| owes_soak(self.state, self.cluster, it)));
        if !unsoaked.is_empty() {
            return (Outcome::Open, format!("The soak of `{unsoaked}` was cut short."));
        }
        if let Some(why) = rollouts_of(self.state, self.cluster).find_map(data_loss::unacknowledged)
        {
            return (Outcome::Unknown, format!("{}: {}", why.evidence, why.remedy));
        }

        let is_unseen = |host: &&HostId| !self.is_running(host) || self.version_of(host).is_none();
        let hosts = join_names(self.hosts().filter(is_unseen));
        let Some(version) = self.newest_installed().filter(|_| hosts.is_empty()) else {
            return (
                Outcome::Unknown,
                format!("Not every node of `{hosts}` is seen to run: `grayfin hosts`"),
            );
        };

        match self.describe_undone(&version) {
            Some(sentence) => (Outcome::Undone, sentence),
            None => (Outcome::Done, self.describe_done(&version)),
        }
    }

    /// Says how every host has come to keep `version`, if the request was given up or rolled back.
    fn describe_undone(&self, version: &DdbVersion) -> Option<String> {
        let is_fulfilled = self.remaining_hosts().is_empty();
        let requested = self.requested?;
        let kind = requested.plan.kind();
        if !is_fulfilled && !requested.has_begun() {
            let id = &requested.id;
            Some(format!(
                "Rollout {id} has ended before its first host. Every host runs {version}."
            ))
        } else if !is_fulfilled && kind == RolloutKind::Rollback {
            Some(format!("The rollback was given up: every host runs {version}."))
        } else if !is_fulfilled || kind.is_rollback() {
            Some(format!("The upgrade was undone: every host runs {version}."))
        } else {
            None
        }
    }

    fn describe_done(&self, version: &DdbVersion) -> String {
        let dead = join_names(self.state.dead_hosts(self.cluster));
        if !dead.is_empty() {
            return format!(
                "Every other host runs {version}, but `{dead}` was declared dead: `grayfin hosts` \
                 says what to do."
            );
        }
        let health = health::of(self.state, self.judge.view, self.cluster, self.judge.now_ms);
        if health.level == HealthLevel::Serves {
            format!("Nothing is left to do. Every host runs {version}.")
        } else {
            [format!("Every host runs {version}."), health.describe()].join(" ")
        }
    }

    fn describe_remaining(&self, is_restart: bool) -> String {
        let hosts = join_names(self.remaining_hosts());
        match self.requested_version().filter(|_| !hosts.is_empty()) {
            _ if is_restart => format!("Not restarted yet: `{hosts}`."),
            Some(version) => format!("Not on {version}: `{hosts}`."),
            None => String::new(),
        }
    }
}
