# Prometheus: rule_files: [alerts.yml]. The jobs have the names of the commands (prometheus.yml).
groups:
  - name: all
    rules:
      - alert: NodeDown
        expr: up{job=~"lock-manager|message-queue|mesi-cache|secure-store"} == 0
        for: 1m
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} does not answer."
  - name: lock-manager
    rules:
      - alert: LockManagerWithoutLeader
        expr: sum by (job) (lock_is_leader) < 1
        for: 30s
        annotations:
          summary: "No node leads: no lock can be had or given back."
      - alert: LockManagerLeaderChanges
        expr: sum by (job) (increase(lock_elections_won_total[15m])) > 3
        for: 0s
        annotations:
          summary: "The leader has changed more than three times in 15 minutes: look at the network and the disks."
      - alert: LockManagerSlowCommits
        expr: max by (job) (lock_latency_ms{of="commit",quantile="p99"}) > 250
        for: 5m
        annotations:
          summary: "A grant takes more than 250 ms to be durable on a majority."
  - name: message-queue
    rules:
      - alert: MessageQueueDeadLetters
        expr: sum by (job) (increase(queue_messages_dead_lettered_total[15m])) > 0
        for: 0s
        annotations:
          summary: "Messages failed as often as they may: see the queues that end in .dead."
      - alert: MessageQueueDamage
        expr: increase(queue_damaged_records_total[1h]) > 0
        for: 0s
        annotations:
          summary: "{{ $labels.instance }} read damaged records from its disk; they were fetched again from other nodes."
      - alert: MessageQueueErrors
        expr: rate(queue_errors_total[5m]) > 0.05 * rate(queue_requests_total[5m])
        for: 5m
        annotations:
          summary: "More than 5 % of the requests to {{ $labels.instance }} fail."
  - name: mesi-cache
    rules:
      - alert: CacheStoreFails
        expr: increase(mesi_cache_store_failures_total[5m]) > 0
        for: 5m
        annotations:
          summary: "The store behind {{ $labels.instance }} does not answer: what is not cached is 503."
      - alert: CachePeersAway
        expr: mesi_cache_peers_connected < on (job) group_left () max by (job) (max_over_time(mesi_cache_peers_connected[1h]))
        for: 2m
        annotations:
          summary: "{{ $labels.instance }} does not reach all other nodes: their keys are 503 there."
  - name: secure-store
    rules:
      - alert: SecureStoreDegraded
        expr: max by (job) (secure_store_degraded) > 0
        for: 1m
        annotations:
          summary: "The replica is away: new writes are on one disk only."
      - alert: SecureStoreAuditRefusals
        expr: increase(secure_store_audit_refusals_total[5m]) > 0
        for: 0s
        annotations:
          summary: "No audit file can be written, so {{ $labels.instance }} refuses requests."
      - alert: SecureStoreDamage
        expr: increase(secure_store_damaged_reads_total[1h]) > 0
        for: 0s
        annotations:
          summary: "{{ $labels.instance }} found a stored value that was changed or is damaged."
      - alert: SecureStoreGuessing
        expr: rate(secure_store_unauthenticated_total[5m]) > 1
        for: 5m
        annotations:
          summary: "Somebody tries tokens that are not valid at {{ $labels.instance }}."
