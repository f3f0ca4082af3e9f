"""Durable storage for Raft's log, hard state and snapshot.

A node uses the store as follows:

1. `Store.open` validates the data directory and loads its contents into `Store.restored`.
2. `Store.start` starts the writer and registers the node's callbacks.
3. `Store.submit` queues a write and returns immediately. Queued writes share one transaction and
   one fsync, and a callback reports when they are durable.
4. `Store.close` completes the queued writes and closes the database.

If the store finds damage while it is running, it rewrites its files from the node's memory.

After a write fails, the store writes nothing more and reports no further success. The node must
then halt.

The store uses SQLite, which provides atomic updates and ships with Python. With early checkpoints
(see `database`), it is as fast as a custom log file would be.
"""

from lock_manager.storage.errors import CorruptStoreError, StoreError, StoreFailedError
from lock_manager.storage.identity import Owner
from lock_manager.storage.store import Store

__all__ = ["CorruptStoreError", "Owner", "Store", "StoreError", "StoreFailedError"]
