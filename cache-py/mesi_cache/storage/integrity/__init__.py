"""The detection of damaged and missing files, and the recovery from them.

Each kind of data has its own check:

* A row has a checksum in a second table, which also reveals a missing row.
* A fingerprint in memory reveals an outdated row. Idempotency keys and outcomes have none. The
  stored sum of the fingerprints reveals older pages at a start and at both ends of a copy.
* The database has SQLite's integrity check and a count of transactions. `progress.bin` repeats the
  count, which reveals a shortened WAL or an older copy.
* The log has a checksum for each record, and its written and synced lengths in `progress.bin`.
* A small JSON file has a checksum, and a generation that identifies the newer of its two copies.

cache-py/docs/guarantees.md lists the damage that these checks detect late or not at all.

Read the modules in this order:

    inspection.py   Verifies all files at a start.
    salvage.py      Gives up damaged files, or keeps their intact records.
    examination.py  Runs the inspection and the salvage for `doctor`.

`node/file_scan.py` keeps verifying the files while the node runs.
"""
