//! The one list of metrics. `docs/reference/metrics.md` is generated from it.

pub(super) struct MetricSpec {
    pub(super) name: &'static str,
    pub(super) labels: &'static [&'static str],
    pub(super) help: &'static str,
}

macro_rules! metrics {
    ($($metric:ident: $name:literal $labels:tt => $help:literal,)+) => {
        #[derive(Clone, Copy)]
        pub(super) enum Metric {
            $($metric,)+
        }

        impl Metric {
            #[cfg(test)]
            const ALL: &[Self] = &[$(Self::$metric),+];

            pub(super) const fn spec(self) -> MetricSpec {
                match self {
                    $(Self::$metric => MetricSpec { name: $name, labels: &$labels, help: $help },)+
                }
            }
        }
    };
}

metrics! {
    BuildInfo: "grayfin_build_info" ["version"]
        => "Always 1; the label has the coordinator's version.",
    CoordinatorLeader: "grayfin_coordinator_leader" []
        => "1 if this coordinator leads, with a majority.",
    CoordinatorCertificateExpiry: "grayfin_coordinator_certificate_expiry_timestamp_seconds" []
        => "When this coordinator's certificate expires.",
    HostConnected: "grayfin_host_connected" ["cluster", "host"]
        => "1 if the host agent is connected.",
    HostVersionMismatch: "grayfin_host_version_mismatch" ["cluster", "host", "agent_version", "coordinator_version"]
        => "1 while the host agent is refused because it is of another release of Grayfin.",
    HostLocked: "grayfin_host_locked" ["cluster", "host"]
        => "1 while the host is locked, also in a halt.",
    HostFailed: "grayfin_host_failed" ["cluster", "host"]
        => "1 from the host's failure in a rollout until it is repaired.",
    HostFactsAge: "grayfin_host_facts_age_seconds" ["cluster", "host"]
        => "The time since the host agent last reported.",
    HostProblems: "grayfin_host_problems" ["cluster", "host"]
        => "The number of problems that `grayfin hosts` names.",
    NodeUp: "grayfin_node_up" ["cluster", "host", "node", "role"]
        => "1 if the node has a process. Absent while its host agent is silent.",
    NodeInfo: "grayfin_node_info" ["cluster", "host", "node", "version"]
        => "Always 1; the label has the version that the node answers with.",
    RolloutInfo: "grayfin_rollout_info" ["cluster", "rollout", "target", "kind"]
        => "Always 1; the labels describe the cluster's newest rollout.",
    RolloutState: "grayfin_rollout_state" ["cluster", "state"]
        => "1 for the state of the newest rollout, 0 for the other states.",
    RolloutHosts: "grayfin_rollout_hosts" ["cluster", "group"]
        => "The newest rollout's hosts in a group: to_come, in_turn, done, left_out or failed.",
    RolloutHostDowntime: "grayfin_rollout_host_downtime_seconds" ["cluster", "host", "accuracy"]
        => "A host's downtime in the newest rollout, as in its report: exact, at_most, at_least or approximate.",
    RolloutNeedsPerson: "grayfin_rollout_needs_person" ["cluster"]
        => "1 if the newest rollout does not continue without a person.",
    RolloutStart: "grayfin_rollout_start_timestamp_seconds" ["cluster"]
        => "When the newest rollout began.",
    RolloutEnd: "grayfin_rollout_end_timestamp_seconds" ["cluster"]
        => "When the newest rollout ended.",
    RolloutUrgent: "grayfin_rollout_urgent" ["cluster"]
        => "During a rollout: 1 if the database may be unavailable, or nobody knows.",
    RolloutNotificationUnsent: "grayfin_rollout_notice_unsent" ["cluster"]
        => "1 if a notification of the newest rollout did not go out.",
    CanaryAcknowledgedRows: "grayfin_canary_acknowledged_rows" ["cluster"]
        => "Test rows that were acknowledged.",
    CanaryLostRows: "grayfin_canary_lost_rows" ["cluster"]
        => "Acknowledged test rows that are missing. It is 0 only when all were read back.",
    CanaryLongestGap: "grayfin_canary_longest_gap_seconds" ["cluster"]
        => "The longest time without an acknowledged test row.",
    WindowOpen: "grayfin_window_open" ["cluster"]
        => "1 if the cluster's hosts may be stopped now.",
    ClusterHealth: "grayfin_cluster_health" ["cluster", "level"]
        => "1 for the cluster's health, 0 for the other levels: serves, degraded, outage or unknown.",
    ClusterAlarm: "grayfin_cluster_alarm" ["cluster"]
        => "1 while the cause of an alarm lasts.",
    ClusterMixedVersions: "grayfin_cluster_mixed_versions" ["cluster"]
        => "1 if the cluster's hosts run different versions outside an upgrade.",
    FailedVersionInfo: "grayfin_failed_version_info" ["cluster", "version"]
        => "Always 1; the label has a version that has failed in the cluster.",
    FleetRolloutHalted: "grayfin_campaign_halted" ["target"]
        => "1 if the running fleet rollout has halted.",
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD: &str = "\
# Metrics

Every metric is a gauge. A value that is unknown has no sample. Only the leading coordinator \
                        reports hosts, nodes,
rollouts and fleets. [web.md](../operate/web.md#metrics) says how to turn metrics on. This page is \
                        generated from the code.

| metric | labels | meaning |
|---|---|---|
";

    #[test]
    fn the_reference_is_current() {
        let mut page = HEAD.to_owned();
        for MetricSpec { name, labels, help } in Metric::ALL.iter().map(|it| it.spec()) {
            page.push_str(&format!("| `{name}` | {} | {help} |\n", labels.join(", ")));
        }
        let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/metrics.md");
        expect_test::expect_file![file].assert_eq(&page);
    }
}
