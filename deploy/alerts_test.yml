# Tests for `promtool test rules`. Each lists the alerts that fire after two minutes, except NodeDown.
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
