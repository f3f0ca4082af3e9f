"""The durable state of a node.

Start reading at `main_memory.py`, which combines these parts:

    log/         The write log.
    database/    The SQLite file, which is the default backing store (see `store.py`).
    origin/      Redis and HTTP origins as backing stores.
    records/     Loads, checkpoints and the transfer of keys between members.
    directory/   The lock, the epoch, the member list and the votes.
    integrity/   Diagnostics, scan and salvage.
    legacy.py    The formats of earlier releases.
"""
