"""The movement of records between the node, the write log and the backing store.

Read the modules in this order:

    unsaved.py      The writes that the log has but the store does not.
    checkpoints.py  Saves those writes, and deletes old log segments.
    loader.py       Reads records.
    read_cache.py   Keeps recent records in memory.
    transfer.py     Exports, imports and deletes keys in bulk.
    usage.py        Tracks sizes and last uses for `--store_bytes`.
"""
