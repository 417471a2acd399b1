# Alert rules for Prometheus. `promtool test rules alerts.test.yml` tests them.
groups:
  - name: grayfin
    rules:
      - alert: GrayfinNoLeader
        expr: absent(grayfin_coordinator_leader == 1)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "No Grayfin coordinator leads, or none can be read"
          description: "No rollout continues, and the other alerts are blind. Type: grayfin coordinators"
      - alert: GrayfinRowsLost
        expr: grayfin_canary_lost_rows > 0
        labels: {severity: critical}
        annotations:
          summary: "Acknowledged test rows are missing in {{ $labels.cluster }}"
          description: "Call whoever is responsible for DolphinDB. Type: grayfin rollout list"
      - alert: GrayfinDatabaseInDoubt
        expr: grayfin_rollout_urgent == 1 or grayfin_cluster_alarm == 1
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.cluster }} may be unavailable"
          description: "This cannot wait. Type: grayfin rollout list"
      - alert: GrayfinRolloutHalted
        expr: grayfin_rollout_state{state="halted"} == 1
        labels: {severity: warning}
        annotations:
          summary: "The rollout of {{ $labels.cluster }} has halted"
          description: "A host may be down: restart nothing else. Type: grayfin help halted.md"
      - alert: GrayfinRolloutNeedsPerson
        expr: grayfin_rollout_needs_person == 1 unless on (cluster) grayfin_rollout_state{state=~"halted|paused"} == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The rollout of {{ $labels.cluster }} waits for a person"
          description: "Type: grayfin rollout list"
      - alert: GrayfinHostFailed
        expr: grayfin_host_failed == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.host }} of {{ $labels.cluster }} has failed in a rollout, and is not mended"
          description: "Its nodes may run and still fail their clients. Type: grayfin hosts"
      - alert: GrayfinMixedVersions
        expr: grayfin_cluster_mixed_versions == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The hosts of {{ $labels.cluster }} run different versions, and no upgrade is under way"
          description: "Type: grayfin hosts"
      - alert: GrayfinCampaignHalted
        expr: grayfin_campaign_halted == 1
        labels: {severity: warning}
        annotations:
          summary: "The fleet rollout to {{ $labels.target }} has halted"
          description: "Type: grayfin fleet status"
      - alert: GrayfinNodeDown
        expr: grayfin_node_up == 0 unless on (cluster, host) grayfin_host_locked == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} of {{ $labels.cluster }} is down, and not for an upgrade"
          description: "Type: grayfin hosts"
      # A dead host has no `grayfin_node_up`. With scrapes and evaluations every minute, this fires within five.
      # A locked host gets 15 minutes more: a turn may reboot it.
      - alert: GrayfinHostAgentAway
        expr: |
          grayfin_host_connected == 0
          unless on (host) (grayfin_host_locked == 1 and on (host) max_over_time(grayfin_host_connected[15m]) == 1)
          unless on (host) grayfin_host_version_mismatch == 1
        for: 2m30s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.host }} may be down: its host agent is not connected, and its nodes are unknown"
          description: "Check the machine. If it runs, type there: sudo systemctl status grayfin-agent"
      - alert: GrayfinVersionMismatch
        expr: grayfin_host_version_mismatch == 1
        for: 2m30s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.host }} runs Grayfin {{ $labels.agent_version }}, and the coordinator {{ $labels.coordinator_version }}"
          description: "Its host agent is refused: its nodes are unknown, and a suspended recovery stays suspended. Type: grayfin hosts"
      - alert: GrayfinNoticeUnsent
        expr: grayfin_rollout_notice_unsent == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A notification about {{ $labels.cluster }} did not go out"
          description: "Type: grayfin notify test"
      - alert: GrayfinCertificateEnds
        expr: grayfin_coordinator_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The certificate of coordinator {{ $labels.instance }} ends within two weeks"
          description: "Type: grayfin help security.md"
