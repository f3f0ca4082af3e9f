# The directory from which Grafana loads dashboard.json in the `monitoring` profile of compose.yaml.
apiVersion: 1
providers:
  - name: default
    type: file
    options: {path: /etc/grafana/dashboards}
