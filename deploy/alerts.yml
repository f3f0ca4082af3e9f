# Prometheus alerting rules. They rely on the job names in prometheus.yml, which also loads this file.
groups:
  - name: all
    rules:
      - alert: NodeDown
        expr: up{job=~"lock-manager|message-queue|mesi-cache|secure-store"} == 0
        for: 1m
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} is not responding."
      - alert: NodeNotReady
        expr: service_node_ready == 0 and on (job, instance) up{job=~"lock-manager|message-queue|mesi-cache"} == 1
        for: 1m
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} is running but not ready. Its /readyz gives the reason."
      - alert: DiskSlowOrFull
        expr: >-
          lock_disk_slow > 0 or lock_disk_full > 0 or queue_disk_impaired > 0
          or mesi_cache_disk_slow > 0 or mesi_cache_disk_full > 0
          or secure_store_disk_slow > 0 or secure_store_disk_full > 0
        for: 1m
        annotations:
          summary: "The disk of {{ $labels.instance }} of {{ $labels.job }} is slow or full. Its /readyz gives the details."
      - alert: DiskDamageFound
        expr: >-
          lock_disk_damage_found_total > 0 or queue_damaged_segments_total > 0
          or mesi_cache_disk_repairs > 0 or secure_store_damaged_copies > 0
        for: 0s
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} has found damaged files, which its log names. Check its disk."
      - alert: RepairUnfinished
        expr: >-
          lock_repairing > 0 or queue_partitions_repairing > 0
          or mesi_cache_disk_damaged > 0 or secure_store_disk_damaged > 0
        for: 10m
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} has not finished its repair. Start the nodes that are down, and read its /readyz."
  - name: lock-manager
    rules:
      - alert: LockManagerQuorumLost
        # No node is connected to a majority of the scrape targets, counting itself.
        expr: 2 * (max by (job) (lock_peers_connected + 1) or max by (job) (up{job=~"lock-manager"} * 0)) <= count by (job) (up{job=~"lock-manager"})
        for: 30s
        annotations:
          summary: "The lock manager has lost its quorum, so it grants no locks. Restart or reconnect a majority of the nodes."
      - alert: LockManagerWithoutLeader
        expr: sum by (job) (lock_is_leader) < 1
        for: 30s
        annotations:
          summary: "The lock manager has no leader, so locks cannot be acquired or released."
      - alert: LockManagerLeaderChanges
        expr: sum by (job) (increase(lock_elections_won_total[15m])) > 3
        for: 0s
        annotations:
          summary: "The leader has changed more than three times in 15 minutes. Check the network and the disks."
      - alert: LockManagerSlowCommits
        expr: max by (job) (lock_latency_seconds{of="commit",percentile="p99"}) > 0.25
        for: 5m
        annotations:
          summary: "The 99th percentile of commit latency is above 250 ms."
  - name: message-queue
    rules:
      - alert: MessageQueueQuorumLost
        # No node is connected to a majority of the scrape targets, counting itself.
        expr: 2 * (max by (job) (queue_peers_connected + 1) or max by (job) (up{job=~"message-queue"} * 0)) <= count by (job) (up{job=~"message-queue"})
        for: 30s
        annotations:
          summary: "The queue has lost its quorum, so messages cannot be produced or consumed. Restart or reconnect a majority of the nodes."
      - alert: MessageQueueDeadLetters
        expr: sum by (job) (increase(queue_messages_dead_lettered_total[15m])) > 0
        for: 0s
        annotations:
          summary: "Messages have reached their delivery limit. Check the queues whose names end in .dead."
      - alert: MessageQueueSubscriberBehind
        # A busy topic always has some messages pending, but their number often falls.
        expr: max by (job, topic, queue) (queue_pending > 1000 or (queue_pending > 0 and resets(queue_pending[2m]) == 0))
        for: 3m
        annotations:
          summary: "Messages of the topic {{ $labels.topic }} are waiting for the queue {{ $labels.queue }}. Consume from that queue, or raise its max_length."
      - alert: MessageQueueMessagesDropped
        expr: sum by (job) (increase(queue_copies_dropped_total[15m])) > 0
        for: 0s
        annotations:
          summary: "Published messages never reached a subscribed queue. The nodes' logs name the topic, the queue and the reason."
      - alert: MessageQueueDamage
        expr: increase(queue_damaged_records_total[1h]) > 0
        for: 0s
        annotations:
          summary: "{{ $labels.instance }} read damaged records from its disk. They were fetched again from other nodes."
      - alert: MessageQueueErrors
        expr: rate(queue_errors_total[5m]) > 0.05 * rate(queue_requests_total[5m])
        for: 5m
        annotations:
          summary: "More than 5% of the requests to {{ $labels.instance }} are failing."
  - name: mesi-cache
    rules:
      - alert: CacheQuorumLost
        expr: (max by (job) (mesi_cache_has_majority) or max by (job) (up{job=~"mesi-cache"})) == 0
        for: 30s
        annotations:
          summary: "No cache node is connected to a majority of the members, so requests fail with 503. Restart or reconnect the missing nodes."
      - alert: CacheStoreFails
        expr: increase(mesi_cache_store_failures_total[5m]) > 0
        for: 5m
        annotations:
          summary: "The backing store of {{ $labels.instance }} is not responding, so requests for uncached keys fail with 503."
      - alert: CachePeersAway
        expr: mesi_cache_peers_connected < on (job) group_left () max by (job) (max_over_time(mesi_cache_peers_connected[1h]))
        for: 2m
        annotations:
          summary: "{{ $labels.instance }} cannot reach all its peers, so some keys have no backup or are unavailable."
  - name: secure-store
    rules:
      - alert: SecureStoreWithoutPrimary
        expr: (max by (job) (secure_store_is_primary) or max by (job) (up{job=~"secure-store"} * 0)) == 0
        for: 30s
        annotations:
          summary: "The secure store has no primary, so writes fail. Restart the primary, or promote the replica."
      - alert: SecureStoreDegraded
        expr: max by (job) (secure_store_degraded) > 0
        for: 1m
        annotations:
          summary: "The replica is unavailable, so new writes are stored on only one node."
      - alert: SecureStoreAuditRefusals
        expr: increase(secure_store_audit_refusals_total[5m]) > 0
        for: 0s
        annotations:
          summary: "{{ $labels.instance }} is rejecting requests because it cannot write its audit log."
      - alert: SecureStoreDamage
        expr: increase(secure_store_damaged_reads_total[1h]) > 0
        for: 0s
        annotations:
          summary: "{{ $labels.instance }} found a stored value that is corrupt or has been tampered with."
      - alert: SecureStoreGuessing
        expr: rate(secure_store_unauthenticated_total[5m]) > 1
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} is receiving more than one request per second without a valid token."
