"""The detection of damaged and missing files, and the recovery from them.

Each kind of data has its own check:

* A row has a checksum in a second table, which also reveals a missing row.
* A fingerprint in memory reveals an outdated row. Idempotency keys and outcomes have none. The
  stored sum of the fingerprints reveals older pages at a start and at both ends of a copy.
* The database has SQLite's integrity check and a count of transactions. `progress.bin` repeats the
  count, which reveals a shortened WAL or an older copy.
* The log has a checksum for each record, and its written and synced lengths in `progress.bin`.
* A small JSON file has a checksum, and a generation that identifies the newer of its two copies.

Some damage is detected late or not at all:

* If the machine has rebooted, damage to the last `--flush_ms` of the log looks like a power failure
  with `--fsync=interval`. The more complete copy among the running nodes then wins, and the cluster
  does not wait for a node that is still down. On macOS and Windows, this applies without a reboot
  too. A power failure can also hide damage that cuts off the last second of the log.
* If a page of keys and the page of their checksums both return to an older state, a node with more
  than 100,000 stored keys can omit those keys from a listing or a `clear` until it detects the
  damage. That takes up to a second per 10,000 keys. The same damage to stored idempotency keys is
  not detected.
* Values in Redis or an HTTP origin have no checksums.

Read the modules in this order:

    damage.py       The errors, and the remedies that their messages name.
    inspection.py   Verifies all files at a start.
    scan.py         Keeps verifying the files while the node runs.
    salvage.py      Gives up damaged files, or keeps their intact records.
    examination.py  Runs the inspection and the salvage for `doctor`.
"""
