# Optional rules for Prometheus. With alertmanager.yml, they silence your "node is down" alerts for the locked host.
# Add the route of alertmanager.yml first: otherwise this alert goes to your default receiver.
# `promtool test rules maintenance.test.yml` tests them.
groups:
  - name: grayfin-maintenance
    rules:
      # 1 while the host is expected to be down, otherwise 0. `by` drops the coordinator's labels: the leader may change.
      # `30m` is the longest silence: the host must have been seen unlocked within that time.
      - record: grayfin:host_in_maintenance
        expr: |
          (
            max by (cluster, host) (grayfin_host_locked) == 1
            and on (cluster, host) min_over_time(grayfin_host_locked[30m]) == 0
            unless on (host) (grayfin_host_locked == 1 and on (cluster) grayfin_rollout_state{state=~"halted|failed"} == 1)
            unless on (host) (grayfin_host_locked and on (cluster) grayfin_cluster_alarm == 1)
            unless on (host) grayfin_host_failed == 1
          )
          or 0 * max by (cluster, host) (grayfin_host_locked)
      # Without a leader there are no samples. `3m` bridges an election of the coordinators.
      - alert: GrayfinHostInMaintenance
        expr: last_over_time(grayfin:host_in_maintenance[3m]) == 1
        labels: {severity: none}
        annotations:
          summary: "Grayfin has locked {{ $labels.host }} of {{ $labels.cluster }}"
          description: "Nothing is to be done. This alert only silences others."
