# Prometheus alerting rules. They rely on the job names in prometheus.yml, which also loads this file.
# monitoring.md explains the severities, and how to turn each runbook_url into a link for your site.
groups:
  - name: all
    rules:
      - alert: NodeDown
        expr: up{job=~"lock-manager|message-queue|mesi-cache|secure-store"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} is not responding."
          runbook_url: deploy/runbook.md#a-node-is-down
      - alert: NodeNotReady
        expr: service_node_ready == 0 and on (job, instance) up{job=~"lock-manager|message-queue|mesi-cache|secure-store"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} is running but not ready. Its log gives the reason."
          runbook_url: deploy/runbook.md#a-node-is-not-ready
      - alert: NoNodeReady
        expr: max by (job) (service_node_ready) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No node of {{ $labels.job }} is ready. Their logs give the reason."
          runbook_url: deploy/runbook.md#a-node-is-not-ready
      - alert: NodeWarning
        expr: service_node_warnings > 0
        for: 15m
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} has a lasting warning, which its log and its /readyz show."
          runbook_url: deploy/runbook.md#a-node-has-a-warning
      - alert: NodeRestarting
        expr: changes(process_start_time_seconds{job=~"lock-manager|message-queue|mesi-cache|secure-store"}[15m]) > 3
        for: 0s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} has restarted more than three times in 15 minutes."
          runbook_url: deploy/runbook.md#a-node-is-down
      - alert: VersionsDiffer
        # Releases up to 0.3.0 have no service_build_info, so they count as one unnamed version.
        expr: >-
          count by (job) (count by (job, version) (service_build_info
          or on (job, instance) up{job=~"lock-manager|message-queue|mesi-cache|secure-store"} == 1)) > 1
        for: 1h
        labels: {severity: info}
        annotations:
          summary: "The nodes of {{ $labels.job }} run different releases. Finish the upgrade."
          runbook_url: deploy/runbook.md#releases-differ
      - alert: FileDescriptorsLow
        # A node limits its clients to between 60% and 75% of its descriptors.
        expr: process_open_fds{job=~"lock-manager|message-queue|mesi-cache|secure-store"} / process_max_fds > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} uses more than half of its file descriptors."
          runbook_url: deploy/runbook.md#file-descriptors-are-running-out
      - alert: CertificateExpiresSoon
        expr: service_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 0s
        labels: {severity: warning}
        annotations:
          summary: "A certificate ({{ $labels.certificate }}) on {{ $labels.instance }} of {{ $labels.job }} has less than 14 days left."
          runbook_url: deploy/runbook.md#a-certificate-expires
      - alert: CertificateExpiryImminent
        expr: service_certificate_expiry_timestamp_seconds{certificate="own"} - time() < 2 * 86400
        for: 0s
        labels: {severity: critical}
        annotations:
          summary: "The certificate of {{ $labels.instance }} of {{ $labels.job }} expires within two days, or has expired."
          runbook_url: deploy/runbook.md#a-certificate-expires
      - alert: DiskSpaceLow
        expr: service_disk_free_bytes / service_disk_size_bytes < 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Less than 10% is free for {{ $labels.path }} on {{ $labels.instance }} of {{ $labels.job }}."
          runbook_url: deploy/runbook.md#a-disk-is-slow-or-full
      - alert: DiskSlowOrFull
        expr: >-
          lock_disk_slow > 0 or lock_disk_full > 0 or queue_disk_impaired > 0
          or mesi_cache_disk_slow > 0 or mesi_cache_disk_full > 0
          or secure_store_disk_slow > 0 or secure_store_disk_full > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} of {{ $labels.job }} is slow or full. Its /readyz gives the details."
          runbook_url: deploy/runbook.md#a-disk-is-slow-or-full
      - alert: DiskDamageFound
        expr: >-
          lock_disk_damage_found_total > 0 or queue_damaged_segments_total > 0
          or mesi_cache_disk_repairs > 0 or secure_store_damaged_copies > 0
        for: 0s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} has found damaged files, which its log names. Check its disk."
          runbook_url: deploy/runbook.md#stored-data-is-damaged
      - alert: RepairUnfinished
        expr: >-
          lock_repairing > 0 or queue_partitions_repairing > 0
          or mesi_cache_disk_damaged > 0 or secure_store_disk_damaged > 0
          or sum without (state) (service_directory_state{state!~"serving|bootstrapping"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} has not finished its repair. Start the nodes that are down, and read its /readyz."
          runbook_url: deploy/runbook.md#stored-data-is-damaged
  - name: lock-manager
    rules:
      - alert: LockManagerQuorumLost
        # No node is connected to a majority of the scrape targets, counting itself.
        expr: 2 * (max by (job) (lock_peers_connected + 1) or max by (job) (up{job=~"lock-manager"} * 0)) <= count by (job) (up{job=~"lock-manager"})
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "The lock manager has lost its quorum, so it grants no locks. Restart or reconnect a majority of the nodes."
          runbook_url: deploy/runbook.md#a-majority-is-lost
      - alert: LockManagerWithoutLeader
        expr: sum by (job) (lock_is_leader) < 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "The lock manager has no leader, so locks cannot be acquired or released."
          runbook_url: deploy/runbook.md#a-majority-is-lost
      - alert: LockManagerLeaderChanges
        expr: sum by (job) (increase(lock_elections_won_total[15m])) > 3
        for: 0s
        labels: {severity: warning}
        annotations:
          summary: "The leader has changed more than three times in 15 minutes. Check the network and the disks."
          runbook_url: deploy/runbook.md#the-lock-manager-is-slow-or-unstable
      - alert: LockManagerSlowCommits
        expr: histogram_quantile(0.99, sum by (job, le) (rate(lock_duration_seconds_bucket{of="commit"}[5m]))) > 0.25
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The 99th percentile of commit latency is above 250 ms."
          runbook_url: deploy/runbook.md#the-lock-manager-is-slow-or-unstable
      - alert: LockManagerWaitersStalled
        # Only the leader exports the metric, so the range bridges an election.
        expr: max by (job, lock) (max_over_time(lock_stalled_seconds[1m])) > 120
        for: 0s
        labels: {severity: warning}
        annotations:
          summary: "Clients have waited behind the same holder of the lock {{ $labels.lock }} for more than two minutes."
          runbook_url: deploy/runbook.md#a-lock-is-stalled
  - name: message-queue
    rules:
      - alert: MessageQueueQuorumLost
        # No node is connected to a majority of the scrape targets, counting itself.
        expr: 2 * (max by (job) (queue_peers_connected + 1) or max by (job) (up{job=~"message-queue"} * 0)) <= count by (job) (up{job=~"message-queue"})
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "The queue has lost its quorum, so messages cannot be produced or consumed. Restart or reconnect a majority of the nodes."
          runbook_url: deploy/runbook.md#a-majority-is-lost
      - alert: MessageQueueStalled
        # A failover resets the gauge, so the first range must be longer than the threshold. The age
        # survives a failover, and applies unless a new owner had acks before its first scrape. The
        # last two conditions end the alert when no message is ready, or when the acks resume.
        expr: >-
          (max by (job, queue) (max_over_time(queue_stalled_seconds[7m])) > 300
          or (max by (job, queue) (queue_oldest_age_seconds) > 300
          and on (job, queue) max_over_time(queue_stalled_seconds[1m] offset 285s) > 0
          unless on (job, queue) (max_over_time(queue_acks_total[5m]) > 0 unless queue_acks_total offset 5m)))
          and on (job, queue) max_over_time(queue_stalled_seconds[1m]) > 0
          unless on (job, queue) increase(queue_acks_total[5m]) > 0
        for: 0s
        labels: {severity: warning}
        annotations:
          summary: "The queue {{ $labels.queue }} has had ready messages but no ack for more than five minutes."
          runbook_url: deploy/runbook.md#a-queue-is-stalled
      - alert: MessageQueueJobStuck
        # A failover can reset the gauge, so the second part adds up the values of all owners. It does
        # not apply if the gauge has fallen, because a job has then ended.
        expr: >-
          max by (job, queue) (max_over_time(queue_overdue_job_seconds[90s])) > 300
          or (sum by (job, queue) (last_over_time(queue_overdue_job_seconds[10m])) > 300
          and on (job, queue) queue_overdue_job_seconds > 0
          and on (job, queue) queue_oldest_age_seconds > 300
          unless on (job, queue) resets(queue_overdue_job_seconds[5m]) > 0)
        for: 0s
        labels: {severity: warning}
        annotations:
          summary: "One message of the queue {{ $labels.queue }} has been in progress, or has kept failing and blocked its group, for more than five minutes."
          runbook_url: deploy/runbook.md#a-job-is-stuck
      - alert: MessageQueueLeasesExpire
        # This counts the scrapes that found new expiries, so a crash counts once for all its leases. A
        # message that crashes its consumers becomes a dead letter after six deliveries by default,
        # unless it has a group.
        expr: >-
          sum by (job, queue) (changes(queue_expired_leases_total[1h])) >= 8
          and on (job, queue) increase(queue_expired_leases_total[10m]) > 0
        for: 0s
        labels: {severity: warning}
        annotations:
          summary: "Leases of the queue {{ $labels.queue }} keep expiring, so its jobs run repeatedly."
          runbook_url: deploy/runbook.md#leases-keep-expiring
      - alert: MessageQueueUnread
        # These messages expire before they are old enough for MessageQueueStalled. The first condition
        # excludes delayed messages and dead letters.
        expr: >-
          max by (job, queue) (max_over_time(queue_stalled_seconds[5m] offset 5m)) > 0
          and on (job, queue) increase(queue_arrivals_total[5m]) > 0
          and on (job) increase(queue_messages_expired_total[5m]) > 0
          unless on (job, queue) (max_over_time(queue_consumers[10m]) > 0
          or increase(queue_acks_total[10m]) > 0 or max_over_time(queue_oldest_age_seconds[10m]) > 300)
        for: 0s
        labels: {severity: warning}
        annotations:
          summary: "The queue {{ $labels.queue }} receives messages but has no consumer, so they expire unread."
          runbook_url: deploy/runbook.md#messages-expire-unread
      - alert: MessageQueueDeadLetters
        expr: sum by (job) (increase(queue_messages_dead_lettered_total[15m])) > 0
        for: 0s
        labels: {severity: warning}
        annotations:
          summary: "Messages have reached their delivery limit. Check the queues whose names end in .dead."
          runbook_url: deploy/runbook.md#messages-become-dead-letters
      - alert: MessageQueueSubscriberBehind
        # A busy topic always has some messages pending, but their number often falls.
        expr: max by (job, topic, queue) (queue_pending > 1000 or (queue_pending > 0 and resets(queue_pending[2m]) == 0))
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "Messages of the topic {{ $labels.topic }} are waiting for the queue {{ $labels.queue }}. Consume from that queue, or raise its max_length."
          runbook_url: deploy/runbook.md#a-subscriber-falls-behind
      - alert: MessageQueueMessagesDropped
        expr: sum by (job) (increase(queue_copies_dropped_total[15m])) > 0
        for: 0s
        labels: {severity: critical}
        annotations:
          summary: "Published messages never reached a subscribed queue. The nodes' logs name the topic, the queue and the reason."
          runbook_url: deploy/runbook.md#a-subscriber-falls-behind
      - alert: MessageQueueDamage
        expr: increase(queue_damaged_records_total[1h]) > 0
        for: 0s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} read damaged records from its disk. They were fetched again from other nodes."
          runbook_url: deploy/runbook.md#stored-data-is-damaged
      - alert: MessageQueueErrors
        expr: rate(queue_errors_total[5m]) > 0.05 * rate(queue_requests_total[5m])
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "More than 5% of the requests to {{ $labels.instance }} are failing."
          runbook_url: deploy/runbook.md#queue-requests-fail
  - name: mesi-cache
    rules:
      - alert: CacheQuorumLost
        expr: (max by (job) (mesi_cache_has_majority) or max by (job) (up{job=~"mesi-cache"})) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "No cache node is connected to a majority of the members, so requests fail with 503. Restart or reconnect the missing nodes."
          runbook_url: deploy/runbook.md#a-majority-is-lost
      - alert: CacheBackupsOutOfSync
        # The second condition excludes a cluster that keeps no backups.
        expr: max by (job) (mesi_cache_backups_in_sync) == 0 and max by (job) (max_over_time(mesi_cache_backups_in_sync[1d])) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Some keys of the cache have no backup. Do not stop another node."
          runbook_url: deploy/runbook.md#cached-keys-have-no-backup
      - alert: CacheStoreFails
        expr: increase(mesi_cache_store_failures_total[5m]) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The backing store of {{ $labels.instance }} is not responding, so requests for uncached keys fail with 503."
          runbook_url: deploy/runbook.md#the-backing-store-fails
      - alert: CacheEvictsForDiskSpace
        # The first operand supplies the label `path`.
        expr: last_over_time(service_disk_free_bytes[15m]) and on (job, instance) increase(mesi_cache_disk_evictions_total[15m]) > 0
        for: 0s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is deleting cached values because the disk of {{ $labels.path }} is nearly full."
          runbook_url: deploy/runbook.md#the-cache-evicts-for-lack-of-disk-space
      - alert: CachePeersAway
        expr: mesi_cache_peers_connected < on (job) group_left () max by (job) (max_over_time(mesi_cache_peers_connected[1h]))
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot reach all its peers, so some keys have no backup or are unavailable."
          runbook_url: deploy/runbook.md#cached-keys-have-no-backup
  - name: secure-store
    rules:
      - alert: SecureStoreWithoutPrimary
        expr: (max by (job) (secure_store_is_primary) or max by (job) (up{job=~"secure-store"} * 0)) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "The secure store has no primary, so writes fail. Restart the primary, or promote the replica."
          runbook_url: deploy/runbook.md#the-store-has-no-primary
      - alert: SecureStoreDegraded
        expr: max by (job) (secure_store_degraded) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The replica is unavailable, so new writes fail or are stored on only one node."
          runbook_url: deploy/runbook.md#the-replica-is-disconnected
      - alert: SecureStoreReplicaDisconnected
        expr: secure_store_link_up == 0 and secure_store_is_primary == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot reach the primary, so it receives no writes."
          runbook_url: deploy/runbook.md#the-replica-is-disconnected
      - alert: SecureStorePeerDirectoryUnusable
        # A node that has not opened its data cannot be scraped, so its peer reports for it.
        expr: secure_store_peer_directory_unusable > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The peer of {{ $labels.instance }} is running, but cannot use its data directory. Read that peer's /readyz."
          runbook_url: deploy/runbook.md#stored-data-is-damaged
      - alert: SecureStoreCannotFailOver
        # Only a node with a witness has this metric.
        expr: min by (job) (secure_store_failover_ready) == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The replica would not take over if the primary failed. Check the witness and the replica."
          runbook_url: deploy/runbook.md#the-store-cannot-fail-over
      - alert: SecureStoreWritesUnknown
        expr: increase(secure_store_writes_unknown_total[15m]) > 0
        for: 0s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} could not determine whether some writes were stored."
          runbook_url: deploy/runbook.md#writes-have-an-unknown-outcome
      - alert: SecureStoreAuditRefusals
        expr: increase(secure_store_audit_refusals_total[5m]) > 0
        for: 0s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is rejecting requests because it cannot write its audit log."
          runbook_url: deploy/runbook.md#the-audit-log-is-not-writable
      - alert: SecureStoreDamage
        expr: increase(secure_store_damaged_reads_total[1h]) > 0
        for: 0s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} found a stored value that is corrupt or has been tampered with."
          runbook_url: deploy/runbook.md#stored-data-is-damaged
      - alert: SecureStoreGuessing
        # After 20 invalid tokens in 10 s, a sender's further ones count only as throttled.
        expr: rate(secure_store_unauthenticated_total[5m]) + rate(secure_store_throttled_total[5m]) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is receiving more than one request per second without a valid token."
          runbook_url: deploy/runbook.md#requests-have-invalid-tokens
