"""The procedures of the manuals, the faults between them, and the drills for the alerts.

Every alert must fire in a drill or an upgrade, from the nodes' real metrics. For a rule that waits
for a minute or more, a shortened copy may fire instead. These alerts are exempt:

* `CacheStoreFails` needs an external store, so only deploy/alerts_test.yml tests it.
* `LockManagerWaitersStalled`, `MessageQueueStalled` and `CacheEvictsForDiskSpace` have no drill.
  The services' own tests check their metrics.
* `MessageQueueJobStuck`, `MessageQueueLeasesExpire` and `MessageQueueUnread` have a simulated
  drill, queue-py/tests/sim/test_alert_drill.py.
* `SecureStorePeerDirectoryUnusable` has no drill either.

Modules:
    upgrades, missed_writes: Upgrade from the last release, and restart nodes with preloaded data.
    lock, queue, cache, store_nodes: Add, remove, replace, move and promote nodes. Recover from a
        lost disk or majority. Back up and restore. Repair files, and run `doctor`.
    credentials, store_credentials: Replace certificates, CAs, tokens, secret IDs, cluster secrets,
        and SQS, signing, data and master keys.
    mistakes: Forget a volume on one node or on all, restore an old snapshot, compress the data
        files of all nodes, and undo each.
    faults, clocks: Kill and freeze processes, drop packets, delay, fill and damage disks, and step
        wall clocks.
    drills, lock_drills, queue_drills, store_drills: Keep a fault until its alerts fire.
"""
