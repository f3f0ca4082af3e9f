"""Storage errors.

At startup, an error prints one line to stderr and the process exits with status 2. Later,
`StoreFailedError` halts the node.
"""


class StoreError(Exception):
    """The data directory cannot be used. The message names the directory and the cause."""


class CorruptStoreError(StoreError):
    """The stored data differs from what was written.

    The node must not use these files, because they may lack data that it has acknowledged.
    """


class StoreFailedError(StoreError):
    """A write or an fsync failed while the node was running.

    The write is never retried. After a failed fsync, the kernel may drop the dirty pages and report
    success the next time, so the contents of the disk are unknown.
    """


class BusyStoreError(StoreError):
    """Another program or a lack of resources prevents reading. A later attempt may succeed."""
