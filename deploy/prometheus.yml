# Example Prometheus configuration. Replace the addresses with those of your nodes.
# The ports and the certificates are those of `init`, with separate machines for each service.
# Omit `scheme` and `tls_config` for nodes without TLS.
# Each token file must contain a token with read permission. Omit `authorization` if the nodes need no token.
# The default of one minute would leave the dashboard's rates empty. Grafana assumes 15 s.
global: {scrape_interval: 15s}
rule_files: [alerts.yml]
scrape_configs:
  - job_name: lock-manager
    scheme: https
    tls_config: {ca_file: /etc/prometheus/lock-manager.crt}
    authorization: {credentials_file: /etc/prometheus/lock-manager.token}
    static_configs: [{targets: ["10.0.0.1:8000", "10.0.0.2:8000", "10.0.0.3:8000"]}]
  - job_name: message-queue
    scheme: https
    tls_config: {ca_file: /etc/prometheus/message-queue.crt}
    authorization: {credentials_file: /etc/prometheus/message-queue.token}
    static_configs: [{targets: ["10.0.1.1:8000", "10.0.1.2:8000", "10.0.1.3:8000"]}]
  - job_name: mesi-cache
    scheme: https
    tls_config: {ca_file: /etc/prometheus/mesi-cache.crt}
    authorization: {credentials_file: /etc/prometheus/mesi-cache.token}
    static_configs: [{targets: ["10.0.2.1:8000", "10.0.2.2:8000", "10.0.2.3:8000"]}]
  - job_name: secure-store
    scheme: https
    tls_config: {ca_file: /etc/prometheus/secure-store.crt}
    authorization: {credentials_file: /etc/prometheus/secure-store.token}
    static_configs: [{targets: ["10.0.3.1:8000", "10.0.3.2:8000"]}]
