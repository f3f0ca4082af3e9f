# Prometheus in the `monitoring` profile of compose.yaml. The alerts rely on these job names.
global: {scrape_interval: 10s, evaluation_interval: 10s}
rule_files: [alerts.yml]
scrape_configs:
  - job_name: lock-manager
    static_configs: [{targets: ["lock1:8000", "lock2:8000", "lock3:8000"]}]
  - job_name: message-queue
    static_configs: [{targets: ["queue1:8000", "queue2:8000", "queue3:8000"]}]
  - job_name: mesi-cache
    static_configs: [{targets: ["cache1:8000", "cache2:8000", "cache3:8000"]}]
  - job_name: secure-store
    scheme: https
    tls_config: {ca_file: /client/server.crt}
    authorization: {credentials_file: /client/admin.token}
    static_configs: [{targets: ["store1:8000", "store2:8000"]}]
