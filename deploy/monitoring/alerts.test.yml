rule_files: [alerts.yml]
tests:
  - name: an upgrade that goes well, with an election, and one that is paused, raise nothing
    interval: 1m
    input_series:
      - {series: 'grayfin_coordinator_leader{instance="a"}', values: 1x30}
      - {series: 'grayfin_coordinator_leader{instance="b"}', values: 0x30}
      - {series: 'grayfin_coordinator_certificate_expiry_timestamp_seconds{instance="a"}', values: 9000000x30}
      - {series: 'grayfin_canary_lost_rows{cluster="c"}', values: 0x30}
      - {series: 'grayfin_rollout_urgent{cluster="c"}', values: 0x18 1 1 0x10}
      - {series: 'grayfin_rollout_state{cluster="c",state="halted"}', values: 0x30}
      - {series: 'grayfin_rollout_state{cluster="p",state="paused"}', values: 1x30}
      - {series: 'grayfin_rollout_needs_person{cluster="p"}', values: 1x30}
      - {series: 'grayfin_node_up{cluster="c",host="h",node="n"}', values: 0x30}
      - {series: 'grayfin_host_locked{cluster="c",host="h"}', values: 1x30}
      - {series: 'grayfin_host_connected{cluster="c",host="h"}', values: 1x30}
      - {series: 'grayfin_campaign_halted{target="2"}', values: 0x30}
      - {series: 'grayfin_host_failed{cluster="c",host="h"}', values: 0x30}
      - {series: 'grayfin_cluster_mixed_versions{cluster="c"}', values: 0x30}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 20m, exp_samples: []}
  - name: each rule fires
    interval: 1m
    input_series:
      - {series: 'grayfin_coordinator_leader{instance="a"}', values: 0x30}
      - {series: 'grayfin_coordinator_certificate_expiry_timestamp_seconds{instance="a"}', values: 90000x30}
      - {series: 'grayfin_canary_lost_rows{cluster="c"}', values: 1x30}
      - {series: 'grayfin_rollout_urgent{cluster="c"}', values: 1x30}
      - {series: 'grayfin_rollout_state{cluster="c",state="halted"}', values: 1x30}
      - {series: 'grayfin_rollout_needs_person{cluster="c"}', values: 1x30}
      - {series: 'grayfin_rollout_needs_person{cluster="w"}', values: 1x30}
      - {series: 'grayfin_rollout_notice_unsent{cluster="c"}', values: 1x30}
      - {series: 'grayfin_node_up{cluster="c",host="h",node="n"}', values: 0x30}
      - {series: 'grayfin_host_locked{cluster="c",host="h"}', values: 0x30}
      - {series: 'grayfin_host_connected{cluster="c",host="h"}', values: 0x30}
      - {series: 'grayfin_campaign_halted{target="2"}', values: 1x30}
      - {series: 'grayfin_host_failed{cluster="c",host="h"}', values: 1x30}
      - {series: 'grayfin_cluster_mixed_versions{cluster="c"}', values: 1x30}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="GrayfinNoLeader"}', value: 1}
          - {labels: '{alertname="GrayfinRowsLost"}', value: 1}
          - {labels: '{alertname="GrayfinDatabaseInDoubt"}', value: 1}
          - {labels: '{alertname="GrayfinRolloutHalted"}', value: 1}
          - {labels: '{alertname="GrayfinRolloutNeedsPerson"}', value: 1}
          - {labels: '{alertname="GrayfinCampaignHalted"}', value: 1}
          - {labels: '{alertname="GrayfinHostFailed"}', value: 1}
          - {labels: '{alertname="GrayfinMixedVersions"}', value: 1}
          - {labels: '{alertname="GrayfinNodeDown"}', value: 1}
          - {labels: '{alertname="GrayfinHostAgentAway"}', value: 1}
          - {labels: '{alertname="GrayfinNoticeUnsent"}', value: 1}
          - {labels: '{alertname="GrayfinCertificateEnds"}', value: 1}
  - name: a host that dies after minute 10 is reported by minute 15, and one that restarts its host agent is not
    interval: 1m
    input_series:
      - {series: 'grayfin_coordinator_leader{instance="a"}', values: 1x30}
      - {series: 'grayfin_node_up{cluster="c",host="dead",node="n"}', values: 1x10 stale}
      - {series: 'grayfin_host_connected{cluster="c",host="dead"}', values: 1x10 0x20}
      - {series: 'grayfin_host_connected{cluster="c",host="h"}', values: 1x12 0 0 1x15}
    promql_expr_test:
      - expr: count by (alertname, host) (ALERTS{alertstate="firing"})
        eval_time: 14m
        exp_samples:
          - {labels: '{alertname="GrayfinHostAgentAway",host="dead"}', value: 1}
  - name: a host agent of another release has its own alert
    interval: 1m
    input_series:
      - {series: 'grayfin_coordinator_leader{instance="a"}', values: 1x30}
      - {series: 'grayfin_host_connected{cluster="c",host="h"}', values: 0x30}
      - {series: 'grayfin_host_version_mismatch{cluster="c",host="h"}', values: 1x30}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="GrayfinVersionMismatch"}', value: 1}]
  - name: a locked host has time for a reboot, and is reported if it stays away
    interval: 1m
    input_series:
      - {series: 'grayfin_coordinator_leader{instance="a"}', values: 1x30}
      - {series: 'grayfin_host_locked{cluster="c",host="h"}', values: 1x30}
      - {series: 'grayfin_host_connected{cluster="c",host="h"}', values: 1x2 0x28}
    promql_expr_test:
      - {expr: 'count by (alertname) (ALERTS{alertstate="firing"})', eval_time: 15m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 22m
        exp_samples: [{labels: '{alertname="GrayfinHostAgentAway"}', value: 1}]
