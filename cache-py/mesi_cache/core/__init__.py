"""The pure protocol logic. Time is passed in, and all effects are returned in a `Step`.

Start at `machine.py`, which connects these parts:

    cache/            Hits and leases (`controller.py`), misses and writes (`requester.py`), and
                      the eviction of lines by LRU or S3-FIFO (`slots.py`).
    directory/        A home's transactions, restarts and expiry (`controller.py`). Exactly-once
                      writes and retries are in `applied.py`, `idempotency.py` and
                      `write_sessions.py`. `invalidations.py` serves only the dashboard.
    replication/      Backups, failover, member leases, broken links, and slow or full disks.
    membership/       Joins and leaves (`change.py`).
    near/             The copies in clients' near caches.
    records.py        Stored values and the operations on them.
    stored_form.py    Binary values and long keys.
"""
