rule_files: [maintenance.yml]
tests:
  - name: only the locked host is silenced, until its lock ends, whatever another cluster does
    interval: 1m
    input_series:
      - {series: 'grayfin_host_locked{cluster="c",host="h",instance="a"}', values: 0 1x3 0x9}
      - {series: 'grayfin_host_locked{cluster="c",host="other",instance="a"}', values: 0x14}
      - {series: 'grayfin_rollout_state{cluster="c",state="halted"}', values: 0x14}
      - {series: 'grayfin_rollout_state{cluster="other",state="halted"}', values: 1x14}
    promql_expr_test:
      - {expr: count by (host) (ALERTS), eval_time: 0m, exp_samples: []}
      - {expr: count by (host) (ALERTS), eval_time: 1m, exp_samples: [{labels: '{host="h"}', value: 1}]}
      - {expr: count by (host) (ALERTS), eval_time: 4m, exp_samples: [{labels: '{host="h"}', value: 1}]}
      - {expr: count by (host) (ALERTS), eval_time: 5m, exp_samples: []}
  - name: a halt ends the silence, and a retry begins it again
    interval: 1m
    input_series:
      - {series: 'grayfin_host_locked{cluster="c",host="h",instance="a"}', values: 0 1x40}
      - {series: 'grayfin_rollout_state{cluster="c",state="halted"}', values: 0x4 1 1 0x9}
    promql_expr_test:
      - {expr: count by (host) (ALERTS), eval_time: 4m, exp_samples: [{labels: '{host="h"}', value: 1}]}
      - {expr: count by (host) (ALERTS), eval_time: 5m, exp_samples: []}
      - {expr: count by (host) (ALERTS), eval_time: 7m, exp_samples: [{labels: '{host="h"}', value: 1}]}
  - name: a broken lock ends the silence
    interval: 1m
    input_series:
      - {series: 'grayfin_host_locked{cluster="c",host="h",instance="a"}', values: 0 1x40}
      - {series: 'grayfin_rollout_state{cluster="c",state="failed"}', values: 0x4 1x9}
    promql_expr_test:
      - {expr: count by (host) (ALERTS), eval_time: 4m, exp_samples: [{labels: '{host="h"}', value: 1}]}
      - {expr: count by (host) (ALERTS), eval_time: 5m, exp_samples: []}
  - name: an alarm ends the silence
    interval: 1m
    input_series:
      - {series: 'grayfin_host_locked{cluster="c",host="h",instance="a"}', values: 0 1x40}
      - {series: 'grayfin_cluster_alarm{cluster="c"}', values: 0x4 1x9}
    promql_expr_test:
      - {expr: count by (host) (ALERTS), eval_time: 4m, exp_samples: [{labels: '{host="h"}', value: 1}]}
      - {expr: count by (host) (ALERTS), eval_time: 5m, exp_samples: []}
  - name: a failed host is not silenced
    interval: 1m
    input_series:
      - {series: 'grayfin_host_locked{cluster="c",host="h",instance="a"}', values: 0 1x40}
      - {series: 'grayfin_host_failed{cluster="c",host="h"}', values: 0x4 1x9}
    promql_expr_test:
      - {expr: count by (host) (ALERTS), eval_time: 4m, exp_samples: [{labels: '{host="h"}', value: 1}]}
      - {expr: count by (host) (ALERTS), eval_time: 5m, exp_samples: []}
  - name: a change of leader neither ends the silence nor extends its 30 minutes
    interval: 1m
    input_series:
      - {series: 'grayfin_host_locked{cluster="c",host="h",instance="a"}', values: 0 1x8 stale}
      - {series: 'grayfin_host_locked{cluster="c",host="h",instance="b"}', values: _x12 1x30}
    promql_expr_test:
      - {expr: count by (host) (ALERTS), eval_time: 10m, exp_samples: [{labels: '{host="h"}', value: 1}]}
      - {expr: count by (host) (ALERTS), eval_time: 11m, exp_samples: [{labels: '{host="h"}', value: 1}]}
      - {expr: count by (host) (ALERTS), eval_time: 12m, exp_samples: [{labels: '{host="h"}', value: 1}]}
      - {expr: count by (host) (ALERTS), eval_time: 29m, exp_samples: [{labels: '{host="h"}', value: 1}]}
      - {expr: count by (host) (ALERTS), eval_time: 31m, exp_samples: []}
      - {expr: count by (host) (ALERTS), eval_time: 40m, exp_samples: []}
  - name: without a leader the silence ends
    interval: 1m
    input_series:
      - {series: 'grayfin_host_locked{cluster="c",host="h",instance="a"}', values: 0 1x3 stale}
    promql_expr_test:
      - {expr: count by (host) (ALERTS), eval_time: 6m, exp_samples: [{labels: '{host="h"}', value: 1}]}
      - {expr: count by (host) (ALERTS), eval_time: 8m, exp_samples: []}
  - name: a lock of unknown age silences nothing
    interval: 1m
    input_series:
      - {series: 'grayfin_host_locked{cluster="c",host="h",instance="a"}', values: 1x9}
    promql_expr_test:
      - {expr: count by (host) (ALERTS), eval_time: 5m, exp_samples: []}
  - name: an alarm in the machine's other cluster ends the silence
    interval: 1m
    input_series:
      - {series: 'grayfin_host_locked{cluster="c",host="h"}', values: 0 1x9}
      - {series: 'grayfin_host_locked{cluster="other",host="h"}', values: 0x10}
      - {series: 'grayfin_cluster_alarm{cluster="other"}', values: 0x4 1x5}
    promql_expr_test:
      - {expr: count by (host) (ALERTS), eval_time: 4m, exp_samples: [{labels: '{host="h"}', value: 1}]}
      - {expr: count by (host) (ALERTS), eval_time: 5m, exp_samples: []}
