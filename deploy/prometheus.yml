# Example Prometheus configuration. Replace the addresses with those of your nodes.
# Each token file must contain a token with read permission. Omit `authorization` if the nodes need no token.
rule_files: [alerts.yml]
scrape_configs:
  - job_name: lock-manager
    authorization: {credentials_file: /etc/prometheus/lock-manager.token}
    static_configs: [{targets: ["10.0.0.1:8000", "10.0.0.2:8000", "10.0.0.3:8000"]}]
  - job_name: message-queue
    authorization: {credentials_file: /etc/prometheus/message-queue.token}
    static_configs: [{targets: ["10.0.0.1:8100", "10.0.0.2:8100", "10.0.0.3:8100"]}]
  - job_name: mesi-cache
    authorization: {credentials_file: /etc/prometheus/mesi-cache.token}
    static_configs: [{targets: ["10.0.0.1:8200", "10.0.0.2:8200", "10.0.0.3:8200"]}]
  - job_name: secure-store
    scheme: https
    tls_config: {ca_file: /etc/secure-store/server.crt}
    authorization: {credentials_file: /etc/prometheus/secure-store.token}
    static_configs: [{targets: ["10.0.0.1:8300", "10.0.0.2:8300"]}]
