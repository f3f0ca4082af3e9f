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

Those parts share these modules:

    step.py                  The effects, and the responses to clients.
    records.py               Stored values and the operations on them.
    stored_form.py           Binary values and long keys.
    batches.py               Limits the size of a batch.
    log_labels.py            Keeps long keys out of messages.
    members.py               The member list.
    view.py                  The assignment of keys to homes and backups.
    view_state.py            What a member stores about views.
    messages.py              The messages of coherence and membership.
    replication_messages.py  The messages of backups and failover.
    near_messages.py         The messages between a home and a near cache.
"""
