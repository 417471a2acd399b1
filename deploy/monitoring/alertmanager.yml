# What to add to your alertmanager.yml, before Prometheus loads maintenance.yml. `default` stands for your own receiver.
# These keys work from Alertmanager 0.21 on, which the vendor's tutorial installs. That version knows no `matchers`.
route:
  receiver: default
  routes:
    # Keep it before your other routes.
    - match: {alertname: GrayfinHostInMaintenance}
      receiver: grayfin-nobody
receivers:
  - name: default
  - name: grayfin-nobody
inhibit_rules:
  - source_match: {alertname: GrayfinHostInMaintenance}
    # Name your own alerts that say "a node is down", and no others. The lock includes the soak, in which alerts on
    # memory, errors and disks judge the new version.
    target_match_re: {alertname: 'DolphinDBNodeDown|InstanceDown'}
    # Your alerts need the label `host`, with the name that `grayfin hosts` prints.
    # If a machine has several clusters, add `cluster` here and to your alerts.
    equal: [host]
