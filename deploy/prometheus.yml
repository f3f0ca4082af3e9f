# Example Prometheus configuration. Replace the addresses with those of your nodes.
# The ports match the examples in the systemd units, in which each service has its own machines.
# Each token file must contain a token with read permission. Omit `authorization` if the nodes need no token.
rule_files: [alerts.yml]
scrape_configs:
  - job_name: lock-manager
    authorization: {credentials_file: /etc/prometheus/lock-manager.token}
    static_configs: [{targets: ["10.0.0.1:8000", "10.0.0.2:8000", "10.0.0.3:8000"]}]
  - job_name: message-queue
    authorization: {credentials_file: /etc/prometheus/message-queue.token}
    static_configs: [{targets: ["10.0.1.1:8000", "10.0.1.2:8000", "10.0.1.3:8000"]}]
  - job_name: mesi-cache
    authorization: {credentials_file: /etc/prometheus/mesi-cache.token}
    static_configs: [{targets: ["10.0.2.1:8000", "10.0.2.2:8000", "10.0.2.3:8000"]}]
  - job_name: secure-store
    scheme: https
    tls_config: {ca_file: /etc/secure-store/server.crt}
    authorization: {credentials_file: /etc/prometheus/secure-store.token}
    static_configs: [{targets: ["10.0.3.1:8000", "10.0.3.2:8000"]}]
