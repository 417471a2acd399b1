# What to add to your alertmanager.yml, before Prometheus loads maintenance.yml. `default` stands for your own receiver.
route:
  receiver: default
  routes:
    # Keep it before your other routes.
    - matchers: ['alertname="GrayfinHostInMaintenance"']
      receiver: grayfin-nobody
receivers:
  - name: default
  - name: grayfin-nobody
inhibit_rules:
  - source_matchers: ['alertname="GrayfinHostInMaintenance"']
    # To keep more alerts, add a matcher such as 'alertname!~"Disk.*"'.
    target_matchers: ['alertname!~"Grayfin.*"']
    # Your alerts need the label `host`, with the name that `grayfin hosts` prints.
    # If a machine has several clusters, add `cluster` here and to your alerts.
    equal: [host]
