"""Limits on the memory that messages may use."""

from __future__ import annotations

import platform
import sys
from contextlib import suppress
from importlib import import_module

METADATA_FACTOR = 2
"""The extra allowance for state that cannot be evicted, as a multiple of `--memory_bytes`."""
MIN_METADATA_BYTES = 256 << 20
"""The minimum allowance, so that a small `--memory_bytes` does not limit the message count."""
RETAINED_HEAP_BYTES = 16 << 20
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3  # From glibc's malloc.h.


def retain_freed_memory() -> None:
    """Configure glibc to retain `RETAINED_HEAP_BYTES` of freed memory.

    By default, glibc returns each batch's buffers to the operating system and faults new ones in
    page by page, which takes a tenth of a busy node's time.
    """
    if sys.platform != "linux" or platform.libc_ver()[0] != "glibc":
        return
    with suppress(ImportError):  # ctypes is missing if Python was built without libffi.
        mallopt = import_module("ctypes").CDLL(None).mallopt
        mallopt(_M_TRIM_THRESHOLD, RETAINED_HEAP_BYTES)
        mallopt(_M_MMAP_THRESHOLD, RETAINED_HEAP_BYTES // 2)


class MemoryBudget:
    """The memory usage of messages as of the last `update`, and the resulting restrictions.

    Bodies and waiting messages stay in memory only while usage is below `limit`. Leases, delays,
    TTLs, groups and the log's index cannot be evicted. A second, higher limit therefore applies to
    the total usage, and the node rejects new messages above it.
    """

    __slots__ = ("_limit", "full", "keep_bodies", "used")

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self.keep_bodies = True
        """Whether new bodies may be kept in memory."""
        self.full = False
        """Whether new messages must be rejected."""
        self.used = 0
        """Approximate memory usage in bytes."""

    def update(self, message_bytes: int, index_bytes: int) -> None:
        """Record the memory used by the partitions' messages and by the log's index."""
        self.keep_bodies = message_bytes < self._limit
        self.used = message_bytes + index_bytes
        self.full = self.used > self._limit + max(METADATA_FACTOR * self._limit, MIN_METADATA_BYTES)
