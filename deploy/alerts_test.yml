# Tests for `promtool test rules`. Every alert must fire in at least one of them.
rule_files: [alerts.yml]
evaluation_interval: 15s
tests:
  - name: one lock node is down
    interval: 15s
    input_series:
      - {series: 'up{job="lock-manager", instance="a"}', values: 1x8}
      - {series: 'lock_peers_connected{job="lock-manager", instance="a"}', values: 1x8}
      - {series: 'lock_is_leader{job="lock-manager", instance="a"}', values: 1x8}
      - {series: 'up{job="lock-manager", instance="b"}', values: 1x8}
      - {series: 'lock_peers_connected{job="lock-manager", instance="b"}', values: 1x8}
      - {series: 'lock_is_leader{job="lock-manager", instance="b"}', values: 0x8}
      - {series: 'up{job="lock-manager", instance="c"}', values: 0x8}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="NodeDown"}) > bool 0
        eval_time: 2m
        exp_samples: []
  - name: two lock nodes are down
    interval: 15s
    input_series:
      - {series: 'up{job="lock-manager", instance="a"}', values: 1x8}
      - {series: 'lock_peers_connected{job="lock-manager", instance="a"}', values: 0x8}
      - {series: 'lock_is_leader{job="lock-manager", instance="a"}', values: 0x8}
      - {series: 'up{job="lock-manager", instance="b"}', values: 0x8}
      - {series: 'up{job="lock-manager", instance="c"}', values: 0x8}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="NodeDown"}) > bool 0
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="LockManagerQuorumLost"}', value: 1}
          - {labels: '{alertname="LockManagerWithoutLeader"}', value: 1}
  - name: all lock nodes are down
    interval: 15s
    input_series:
      - {series: 'up{job="lock-manager", instance="a"}', values: 0x8}
      - {series: 'up{job="lock-manager", instance="b"}', values: 0x8}
      - {series: 'up{job="lock-manager", instance="c"}', values: 0x8}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="NodeDown"}) > bool 0
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="LockManagerQuorumLost"}', value: 1}
  - name: a single queue node is its own quorum
    interval: 15s
    input_series:
      - {series: 'up{job="message-queue", instance="a"}', values: 1x8}
      - {series: 'queue_peers_connected{job="message-queue", instance="a"}', values: 0x8}
      - {series: 'service_node_ready{job="message-queue", instance="a"}', values: 1x8}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="NodeDown"}) > bool 0
        eval_time: 2m
        exp_samples: []
  - name: a subscriber is full and loses messages
    interval: 15s
    input_series:
      - {series: 'queue_pending{job="message-queue", topic="t", queue="slow"}', values: 10+10x20}
      - {series: 'queue_pending{job="message-queue", topic="t", queue="fast"}', values: 9 3 8 1 2 7 5 6 1 1 4 2 9 4 8 1 3 2 7 1 1}
      - {series: 'queue_copies_dropped_total{job="message-queue", instance="a"}', values: 0x10 5x10}
    promql_expr_test:
      - expr: count by (alertname, queue) (ALERTS{alertstate="firing"}) > bool 0
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="MessageQueueSubscriberBehind", queue="slow"}', value: 1}
          - {labels: '{alertname="MessageQueueMessagesDropped"}', value: 1}
  - name: one queue node is partitioned
    interval: 15s
    input_series:
      - {series: 'up{job="message-queue", instance="a"}', values: 1x8}
      - {series: 'queue_peers_connected{job="message-queue", instance="a"}', values: 1x8}
      - {series: 'service_node_ready{job="message-queue", instance="a"}', values: 1x8}
      - {series: 'up{job="message-queue", instance="b"}', values: 1x8}
      - {series: 'queue_peers_connected{job="message-queue", instance="b"}', values: 1x8}
      - {series: 'service_node_ready{job="message-queue", instance="b"}', values: 1x8}
      - {series: 'up{job="message-queue", instance="c"}', values: 1x8}
      - {series: 'queue_peers_connected{job="message-queue", instance="c"}', values: 0x8}
      - {series: 'service_node_ready{job="message-queue", instance="c"}', values: 0x8}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="NodeDown"}) > bool 0
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="NodeNotReady"}', value: 1}
  - name: all queue nodes are partitioned
    interval: 15s
    input_series:
      - {series: 'up{job="message-queue", instance="a"}', values: 1x8}
      - {series: 'queue_peers_connected{job="message-queue", instance="a"}', values: 0x8}
      - {series: 'service_node_ready{job="message-queue", instance="a"}', values: 0x8}
      - {series: 'up{job="message-queue", instance="b"}', values: 1x8}
      - {series: 'queue_peers_connected{job="message-queue", instance="b"}', values: 0x8}
      - {series: 'service_node_ready{job="message-queue", instance="b"}', values: 0x8}
      - {series: 'up{job="message-queue", instance="c"}', values: 1x8}
      - {series: 'queue_peers_connected{job="message-queue", instance="c"}', values: 0x8}
      - {series: 'service_node_ready{job="message-queue", instance="c"}', values: 0x8}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="NodeDown"}) > bool 0
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="MessageQueueQuorumLost"}', value: 1}
          - {labels: '{alertname="NoNodeReady"}', value: 1}
          - {labels: '{alertname="NodeNotReady"}', value: 1}
  - name: one cache node is partitioned
    interval: 15s
    input_series:
      - {series: 'up{job="mesi-cache", instance="a"}', values: 1x8}
      - {series: 'mesi_cache_has_majority{job="mesi-cache", instance="a"}', values: 1x8}
      - {series: 'up{job="mesi-cache", instance="b"}', values: 1x8}
      - {series: 'mesi_cache_has_majority{job="mesi-cache", instance="b"}', values: 1x8}
      - {series: 'up{job="mesi-cache", instance="c"}', values: 1x8}
      - {series: 'mesi_cache_has_majority{job="mesi-cache", instance="c"}', values: 0x8}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="NodeDown"}) > bool 0
        eval_time: 2m
        exp_samples: []
  - name: two cache nodes are down
    interval: 15s
    input_series:
      - {series: 'up{job="mesi-cache", instance="a"}', values: 1x8}
      - {series: 'mesi_cache_has_majority{job="mesi-cache", instance="a"}', values: 0x8}
      - {series: 'up{job="mesi-cache", instance="b"}', values: 0x8}
      - {series: 'up{job="mesi-cache", instance="c"}', values: 0x8}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="NodeDown"}) > bool 0
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="CacheQuorumLost"}', value: 1}
  - name: the replica is down
    interval: 15s
    input_series:
      - {series: 'up{job="secure-store", instance="a"}', values: 1x8}
      - {series: 'secure_store_is_primary{job="secure-store", instance="a"}', values: 1x8}
      - {series: 'up{job="secure-store", instance="b"}', values: 0x8}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="NodeDown"}) > bool 0
        eval_time: 2m
        exp_samples: []
  - name: the primary is down
    interval: 15s
    input_series:
      - {series: 'up{job="secure-store", instance="a"}', values: 0x8}
      - {series: 'up{job="secure-store", instance="b"}', values: 1x8}
      - {series: 'secure_store_is_primary{job="secure-store", instance="b"}', values: 0x8}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="NodeDown"}) > bool 0
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="SecureStoreWithoutPrimary"}', value: 1}
  - name: both store nodes are down
    interval: 15s
    input_series:
      - {series: 'up{job="secure-store", instance="a"}', values: 0x8}
      - {series: 'up{job="secure-store", instance="b"}', values: 0x8}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="NodeDown"}) > bool 0
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="SecureStoreWithoutPrimary"}', value: 1}
  - name: one disk is full, and another is being repaired
    interval: 15s
    input_series:
      - {series: 'lock_disk_slow{job="lock-manager", instance="a"}', values: 0x8}
      - {series: 'lock_disk_full{job="lock-manager", instance="a"}', values: 1x8}
      - {series: 'queue_damaged_segments_total{job="message-queue", instance="b"}', values: 1x8}
      - {series: 'queue_partitions_repairing{job="message-queue", instance="b"}', values: 9x8}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname!="NodeDown"}) > bool 0
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="DiskDamageFound"}', value: 1}
          - {labels: '{alertname="DiskSlowOrFull"}', value: 1}
  - name: resources run low on one node
    interval: 1m
    input_series:
      - {series: 'service_disk_free_bytes{job="lock-manager", instance="a"}', values: 9x9}
      - {series: 'service_disk_size_bytes{job="lock-manager", instance="a"}', values: 100x9}
      - {series: 'service_disk_free_bytes{job="lock-manager", instance="b"}', values: 11x9}
      - {series: 'service_disk_size_bytes{job="lock-manager", instance="b"}', values: 100x9}
      - {series: 'process_open_fds{job="lock-manager", instance="a"}', values: 600x9}
      - {series: 'process_max_fds{job="lock-manager", instance="a"}', values: 1024x9}
      - {series: 'process_open_fds{job="lock-manager", instance="b"}', values: 400x9}
      - {series: 'process_max_fds{job="lock-manager", instance="b"}', values: 1024x9}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="DiskSpaceLow", instance="a"}', value: 1}
          - {labels: '{alertname="FileDescriptorsLow", instance="a"}', value: 1}
  - name: certificates expire in 1, 13 and 15 days
    interval: 1m
    input_series:
      - {series: 'service_certificate_expiry_timestamp_seconds{job="mesi-cache", instance="a", certificate="own"}', values: 86400x2}
      - {series: 'service_certificate_expiry_timestamp_seconds{job="mesi-cache", instance="b", certificate="own"}', values: 1123200x2}
      - {series: 'service_certificate_expiry_timestamp_seconds{job="mesi-cache", instance="c", certificate="own"}', values: 1296000x2}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="CertificateExpiresSoon", instance="a"}', value: 1}
          - {labels: '{alertname="CertificateExpiryImminent", instance="a"}', value: 1}
          - {labels: '{alertname="CertificateExpiresSoon", instance="b"}', value: 1}
  - name: one node restarts repeatedly, and another once
    interval: 1m
    input_series:
      - {series: 'process_start_time_seconds{job="message-queue", instance="a"}', values: 0+60x5}
      - {series: 'process_start_time_seconds{job="message-queue", instance="b"}', values: 0 60x4}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="NodeRestarting", instance="a"}', value: 1}
  - name: the processes of other jobs are ignored
    interval: 1m
    input_series:
      - {series: 'process_start_time_seconds{job="other", instance="a"}', values: 0+60x9}
      - {series: 'process_open_fds{job="other", instance="a"}', values: 999x9}
      - {series: 'process_max_fds{job="other", instance="a"}', values: 1024x9}
      - {series: 'up{job="other", instance="b"}', values: 0x9}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: []
  - name: an upgrade, a repair and a warning do not end
    interval: 1m
    input_series:
      - {series: 'service_build_info{job="lock-manager", instance="a", version="1"}', values: 1x70}
      - {series: 'service_build_info{job="lock-manager", instance="b", version="2"}', values: 1x70}
      - {series: 'service_node_warnings{job="lock-manager", instance="a"}', values: 1x70}
      - {series: 'service_node_warnings{job="lock-manager", instance="b"}', values: 0x70}
      - {series: 'lock_repairing{job="lock-manager", instance="b"}', values: 1x70}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 61m
        exp_samples:
          - {labels: '{alertname="VersionsDiffer"}', value: 1}
          - {labels: '{alertname="NodeWarning", instance="a"}', value: 1}
          - {labels: '{alertname="RepairUnfinished", instance="b"}', value: 1}
  - name: a node without a version runs an earlier release, unless it is down
    interval: 1m
    input_series:
      - {series: 'service_build_info{job="lock-manager", instance="a", version="1"}', values: 1x70}
      - {series: 'up{job="lock-manager", instance="a"}', values: 1x70}
      - {series: 'up{job="lock-manager", instance="b"}', values: 1x70}
      - {series: 'service_build_info{job="mesi-cache", instance="a", version="1"}', values: 1x70}
      - {series: 'up{job="mesi-cache", instance="a"}', values: 1x70}
      - {series: 'up{job="mesi-cache", instance="b"}', values: 0x70}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="VersionsDiffer", alertstate="firing"})
        eval_time: 61m
        exp_samples:
          - {labels: '{job="lock-manager"}', value: 1}
  - name: commits are slow and leaders change, until the cluster is idle
    interval: 1m
    input_series:
      - {series: 'lock_duration_seconds_bucket{job="lock-manager", instance="a", of="commit", le="0.25"}', values: 0+90x10 900x20}
      - {series: 'lock_duration_seconds_bucket{job="lock-manager", instance="a", of="commit", le="0.5"}', values: 0+100x10 1000x20}
      - {series: 'lock_duration_seconds_bucket{job="lock-manager", instance="a", of="commit", le="+Inf"}', values: 0+100x10 1000x20}
      - {series: 'lock_elections_won_total{job="lock-manager", instance="a"}', values: 0+1x10 10x20}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="LockManagerSlowCommits"}', value: 1}
          - {labels: '{alertname="LockManagerLeaderChanges"}', value: 1}
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: []
  - name: the queue has errors, dead letters and damaged records
    interval: 1m
    input_series:
      - {series: 'queue_requests_total{job="message-queue", instance="a"}', values: 0+100x9}
      - {series: 'queue_errors_total{job="message-queue", instance="a"}', values: 0+10x9}
      - {series: 'queue_requests_total{job="message-queue", instance="b"}', values: 0+100x9}
      - {series: 'queue_errors_total{job="message-queue", instance="b"}', values: 0+1x9}
      - {series: 'queue_messages_dead_lettered_total{job="message-queue", instance="a"}', values: 0x4 1x4}
      - {series: 'queue_damaged_records_total{job="message-queue", instance="b"}', values: 0x4 1x4}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="MessageQueueErrors", instance="a"}', value: 1}
          - {labels: '{alertname="MessageQueueDeadLetters"}', value: 1}
          - {labels: '{alertname="MessageQueueDamage", instance="b"}', value: 1}
  - name: the cache loses a peer, its backups and its backing store
    interval: 1m
    input_series:
      - {series: 'mesi_cache_backups_in_sync{job="mesi-cache", instance="a"}', values: 1 0x15}
      - {series: 'mesi_cache_peers_connected{job="mesi-cache", instance="a"}', values: 2 1x15}
      - {series: 'mesi_cache_store_failures_total{job="mesi-cache", instance="a"}', values: 0+1x15}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="CacheBackupsOutOfSync"}', value: 1}
          - {labels: '{alertname="CachePeersAway", instance="a"}', value: 1}
          - {labels: '{alertname="CacheStoreFails", instance="a"}', value: 1}
  - name: the cache keeps no backups
    interval: 1m
    input_series:
      - {series: 'mesi_cache_backups_in_sync{job="mesi-cache", instance="a"}', values: 0x15}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples: []
  - name: the nodes of the store are partitioned
    interval: 1m
    input_series:
      - {series: 'secure_store_is_primary{job="secure-store", instance="a"}', values: 1x9}
      - {series: 'secure_store_is_primary{job="secure-store", instance="b"}', values: 0x9}
      - {series: 'secure_store_link_up{job="secure-store", instance="a"}', values: 1x2 0x6}
      - {series: 'secure_store_link_up{job="secure-store", instance="b"}', values: 1x2 0x6}
      - {series: 'secure_store_degraded{job="secure-store", instance="a"}', values: 0x2 1x6}
      - {series: 'secure_store_failover_ready{job="secure-store", instance="a"}', values: 1x2 0x6}
      - {series: 'secure_store_writes_unknown_total{job="secure-store", instance="a"}', values: 0x2 1x6}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="SecureStoreDegraded"}', value: 1}
          - {labels: '{alertname="SecureStoreReplicaDisconnected", instance="b"}', value: 1}
          - {labels: '{alertname="SecureStoreCannotFailOver"}', value: 1}
          - {labels: '{alertname="SecureStoreWritesUnknown", instance="a"}', value: 1}
  - name: a node of the store cannot open its data
    interval: 1m
    input_series:
      - {series: 'secure_store_peer_directory_unusable{job="secure-store", instance="a"}', values: 1x12}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="SecureStorePeerDirectoryUnusable", instance="a"}', value: 1}
  - name: the primary cannot serve without its replica
    interval: 1m
    input_series:
      - {series: 'up{job="secure-store", instance="a"}', values: 1x3}
      - {series: 'up{job="secure-store", instance="b"}', values: 0x3}
      - {series: 'secure_store_is_primary{job="secure-store", instance="a"}', values: 1x3}
      - {series: 'service_node_ready{job="secure-store", instance="a"}', values: 0x3}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="NodeDown", instance="b"}', value: 1}
          - {labels: '{alertname="NodeNotReady", instance="a"}', value: 1}
          - {labels: '{alertname="NoNodeReady"}', value: 1}
  - name: the store rejects requests
    interval: 1m
    input_series:
      - {series: 'secure_store_audit_refusals_total{job="secure-store", instance="a"}', values: 0+1x15}
      - {series: 'secure_store_damaged_reads_total{job="secure-store", instance="a"}', values: 0 1x14}
      - {series: 'secure_store_unauthenticated_total{job="secure-store", instance="a"}', values: 0+120x15}
      - {series: 'secure_store_unauthenticated_total{job="secure-store", instance="b"}', values: 0+30x15}
      - {series: 'secure_store_unauthenticated_total{job="secure-store", instance="c"}', values: 0+20x15}
      - {series: 'secure_store_throttled_total{job="secure-store", instance="a"}', values: 0x15}
      - {series: 'secure_store_throttled_total{job="secure-store", instance="b"}', values: 0x15}
      - {series: 'secure_store_throttled_total{job="secure-store", instance="c"}', values: 0+980x15}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="SecureStoreAuditRefusals", instance="a"}', value: 1}
          - {labels: '{alertname="SecureStoreDamage", instance="a"}', value: 1}
          - {labels: '{alertname="SecureStoreGuessing", instance="a"}', value: 1}
          - {labels: '{alertname="SecureStoreGuessing", instance="c"}', value: 1}
  - name: a lock stays stalled across an election, until it is released
    interval: 15s
    input_series:
      - {series: 'lock_stalled_seconds{job="lock-manager", instance="a", lock="hung"}', values: 15+15x11 stale}
      - {series: 'lock_stalled_seconds{job="lock-manager", instance="b", lock="hung"}', values: _x14 210+15x6 stale}
      - {series: 'lock_stalled_seconds{job="lock-manager", instance="a", lock="slow"}', values: 15+15x5 15+15x5 stale}
      - {series: 'lock_stalled_seconds{job="lock-manager", instance="b", lock="slow"}', values: _x14 15+15x5 stale}
    promql_expr_test:
      - expr: count by (alertname, lock) (ALERTS{alertstate="firing"})
        eval_time: 90s
        exp_samples: []
      - expr: count by (alertname, lock) (ALERTS{alertstate="firing"})
        eval_time: 150s
        exp_samples:
          - {labels: '{alertname="LockManagerWaitersStalled", lock="hung"}', value: 1}
      - expr: count by (alertname, lock) (ALERTS{alertstate="firing"})
        eval_time: 195s
        exp_samples:
          - {labels: '{alertname="LockManagerWaitersStalled", lock="hung"}', value: 1}
      - expr: count by (alertname, lock) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="LockManagerWaitersStalled", lock="hung"}', value: 1}
      - expr: count by (alertname, lock) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples: []
  - name: a queue stays stalled across a failover, until it is acked or purged
    interval: 15s
    input_series:
      - {series: 'queue_stalled_seconds{job="message-queue", instance="a", queue="hung"}', values: 0+15x27 stale}
      - {series: 'queue_acks_total{job="message-queue", instance="a", queue="hung"}', values: 40x27 stale}
      - {series: 'queue_stalled_seconds{job="message-queue", instance="b", queue="hung"}', values: _x29 0+15x30 1x20}
      - {series: 'queue_acks_total{job="message-queue", instance="b", queue="hung"}', values: _x29 0x30 5+5x20}
      - {series: 'queue_stalled_seconds{job="message-queue", instance="a", queue="purged"}', values: 0+15x22 0x50}
      - {series: 'queue_acks_total{job="message-queue", instance="a", queue="purged"}', values: 0x73}
    promql_expr_test:
      - expr: count by (alertname, queue) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: count by (alertname, queue) (ALERTS{alertstate="firing"})
        eval_time: 330s
        exp_samples:
          - {labels: '{alertname="MessageQueueStalled", queue="hung"}', value: 1}
          - {labels: '{alertname="MessageQueueStalled", queue="purged"}', value: 1}
      - expr: count by (alertname, queue) (ALERTS{alertstate="firing"})
        eval_time: 435s
        exp_samples:
          - {labels: '{alertname="MessageQueueStalled", queue="hung"}', value: 1}
      - expr: count by (alertname, queue) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="MessageQueueStalled", queue="hung"}', value: 1}
      - expr: count by (alertname, queue) (ALERTS{alertstate="firing"})
        eval_time: 14m
        exp_samples:
          - {labels: '{alertname="MessageQueueStalled", queue="hung"}', value: 1}
      - expr: count by (alertname, queue) (ALERTS{alertstate="firing"})
        eval_time: 16m
        exp_samples: []
  - name: slow consumers and delayed messages are no stall, even across a failover
    interval: 15s
    input_series:
      - {series: 'queue_stalled_seconds{job="message-queue", instance="a", queue="slow"}', values: 0+15x15 0+15x7 stale}
      - {series: 'queue_acks_total{job="message-queue", instance="a", queue="slow"}', values: 7x15 8x7 stale}
      - {series: 'queue_stalled_seconds{job="message-queue", instance="b", queue="slow"}', values: _x25 0+15x7 0+15x15}
      - {series: 'queue_acks_total{job="message-queue", instance="b", queue="slow"}', values: _x25 0x7 1x15}
      - {series: 'queue_stalled_seconds{job="message-queue", instance="a", queue="delayed"}', values: 0x48}
      - {series: 'queue_acks_total{job="message-queue", instance="a", queue="delayed"}', values: 0x48}
    promql_expr_test:
      - expr: count by (alertname, queue) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples: []
      - expr: count by (alertname, queue) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples: []
      - expr: count by (alertname, queue) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples: []
  - name: an early failover neither delays the alert of a stalled queue nor raises one for a slow queue
    interval: 15s
    input_series:
      - {series: 'queue_stalled_seconds{job="message-queue", instance="a", queue="unread"}', values: 0+15x13 stale}
      - {series: 'queue_oldest_age_seconds{job="message-queue", instance="a", queue="unread"}', values: 0+15x13 stale}
      - {series: 'queue_acks_total{job="message-queue", instance="a", queue="unread"}', values: 0x13 stale}
      - {series: 'queue_stalled_seconds{job="message-queue", instance="b", queue="unread"}', values: _x14 5+15x14}
      - {series: 'queue_oldest_age_seconds{job="message-queue", instance="b", queue="unread"}', values: _x14 210+15x14}
      - {series: 'queue_acks_total{job="message-queue", instance="b", queue="unread"}', values: _x14 0x14}
      - {series: 'queue_stalled_seconds{job="message-queue", instance="a", queue="slow"}', values: 0+15x13 stale}
      - {series: 'queue_oldest_age_seconds{job="message-queue", instance="a", queue="slow"}', values: 0+15x13 stale}
      - {series: 'queue_acks_total{job="message-queue", instance="a", queue="slow"}', values: 0x13 stale}
      - {series: 'queue_stalled_seconds{job="message-queue", instance="b", queue="slow"}', values: _x14 5+15x14}
      - {series: 'queue_oldest_age_seconds{job="message-queue", instance="b", queue="slow"}', values: _x14 210+15x14}
      - {series: 'queue_acks_total{job="message-queue", instance="b", queue="slow"}', values: _x14 1x14}
    promql_expr_test:
      - expr: count by (alertname, queue) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count by (alertname, queue) (ALERTS{alertstate="firing"})
        eval_time: 315s
        exp_samples:
          - {labels: '{alertname="MessageQueueStalled", queue="unread"}', value: 1}
      - expr: count by (alertname, queue) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="MessageQueueStalled", queue="unread"}', value: 1}
  - name: a job hangs, with and without a failover, beside jobs of four minutes
    interval: 15s
    input_series:
      - {series: 'queue_overdue_job_seconds{job="message-queue", instance="a", queue="hung"}', values: 0+15x28 0x20}
      - {series: 'queue_oldest_age_seconds{job="message-queue", instance="a", queue="hung"}', values: 0+15x28 0x20}
      - {series: 'queue_overdue_job_seconds{job="message-queue", instance="a", queue="moved"}', values: 0+15x13 stale}
      - {series: 'queue_oldest_age_seconds{job="message-queue", instance="a", queue="moved"}', values: 0+15x13 stale}
      - {series: 'queue_overdue_job_seconds{job="message-queue", instance="b", queue="moved"}', values: _x14 5+15x14 0x20}
      - {series: 'queue_oldest_age_seconds{job="message-queue", instance="b", queue="moved"}', values: _x14 210+15x14 0x20}
      - {series: 'queue_overdue_job_seconds{job="message-queue", instance="a", queue="slow"}', values: 0+15x13 stale}
      - {series: 'queue_oldest_age_seconds{job="message-queue", instance="a", queue="slow"}', values: 0+15x13 stale}
      - {series: 'queue_overdue_job_seconds{job="message-queue", instance="b", queue="slow"}', values: _x14 5 20 0+15x15 0+15x15}
      - {series: 'queue_oldest_age_seconds{job="message-queue", instance="b", queue="slow"}', values: _x14 210+15x33}
    promql_expr_test:
      - expr: count by (alertname, queue) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count by (alertname, queue) (ALERTS{alertstate="firing"})
        eval_time: 330s
        exp_samples:
          - {labels: '{alertname="MessageQueueJobStuck", queue="hung"}', value: 1}
          - {labels: '{alertname="MessageQueueJobStuck", queue="moved"}', value: 1}
      - expr: count by (alertname, queue) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="MessageQueueJobStuck", queue="hung"}', value: 1}
          - {labels: '{alertname="MessageQueueJobStuck", queue="moved"}', value: 1}
      - expr: count by (alertname, queue) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: []
  - name: leases keep expiring across a failover, unlike after a crash or for a dead letter
    interval: 15s
    input_series:
      - {series: 'queue_expired_leases_total{job="message-queue", instance="a", queue="outlasting"}', values: 0 0 1 1 2 2 3 3 4 4 stale}
      - {series: 'queue_expired_leases_total{job="message-queue", instance="b", queue="outlasting"}', values: _x10 0 0 1 1 2 2 3 3 4x50}
      - {series: 'queue_expired_leases_total{job="message-queue", instance="a", queue="crashed"}', values: 0x3 1000x64}
      - {series: 'queue_expired_leases_total{job="message-queue", instance="a", queue="poisoned"}', values: 0 0 1 1 2 2 3 3 4 4 5 5 6x56}
    promql_expr_test:
      - expr: count by (alertname, queue) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: count by (alertname, queue) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="MessageQueueLeasesExpire", queue="outlasting"}', value: 1}
      - expr: count by (alertname, queue) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: []
  - name: messages expire unread until a consumer starts, beside delayed messages and dead letters
    interval: 15s
    input_series:
      - {series: 'queue_messages_expired_total{job="message-queue", instance="a"}', values: 0x8 1+1x32}
      - {series: 'queue_stalled_seconds{job="message-queue", instance="a", queue="unread"}', values: 0+15x7 110x20 0x12}
      - {series: 'queue_oldest_age_seconds{job="message-queue", instance="a", queue="unread"}', values: 0+15x7 110x20 0x12}
      - {series: 'queue_arrivals_total{job="message-queue", instance="a", queue="unread"}', values: 1+1x41}
      - {series: 'queue_consumers{job="message-queue", instance="a", queue="unread"}', values: 0x28 1x12}
      - {series: 'queue_stalled_seconds{job="message-queue", instance="a", queue="delayed"}', values: 0x41}
      - {series: 'queue_oldest_age_seconds{job="message-queue", instance="a", queue="delayed"}', values: 0x41}
      - {series: 'queue_arrivals_total{job="message-queue", instance="a", queue="delayed"}', values: 1+1x41}
      - {series: 'queue_consumers{job="message-queue", instance="a", queue="delayed"}', values: 0x41}
      - {series: 'queue_stalled_seconds{job="message-queue", instance="a", queue="jobs.dead"}', values: 0x41}
      - {series: 'queue_oldest_age_seconds{job="message-queue", instance="a", queue="jobs.dead"}', values: 0+15x41}
      - {series: 'queue_arrivals_total{job="message-queue", instance="a", queue="jobs.dead"}', values: 1+1x41}
      - {series: 'queue_consumers{job="message-queue", instance="a", queue="jobs.dead"}', values: 0x41}
    promql_expr_test:
      - expr: count by (alertname, queue) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: count by (alertname, queue) (ALERTS{alertstate="firing"})
        eval_time: 330s
        exp_samples:
          - {labels: '{alertname="MessageQueueUnread", queue="unread"}', value: 1}
      - expr: count by (alertname, queue) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="MessageQueueUnread", queue="unread"}', value: 1}
      - expr: count by (alertname, queue) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples: []
  - name: one cache node evicts for disk space and restarts, and another evicts for its limit
    interval: 15s
    input_series:
      - {series: 'mesi_cache_disk_evictions_total{job="mesi-cache", instance="a"}', values: 0x7 50x7 stale _ 0x70}
      - {series: 'mesi_cache_disk_evictions_total{job="mesi-cache", instance="b"}', values: 0x88}
      - {series: 'service_disk_free_bytes{job="mesi-cache", instance="a", path="/data"}', values: 1000x15 stale _ 1000x70}
      - {series: 'service_disk_free_bytes{job="mesi-cache", instance="b", path="/data"}', values: 1000x88}
      - {series: 'mesi_cache_store_evictions_total{job="mesi-cache", instance="b"}', values: 0+100x88}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="CacheEvictsForDiskSpace", instance="a"}', value: 1}
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="CacheEvictsForDiskSpace", instance="a"}', value: 1}
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: []
