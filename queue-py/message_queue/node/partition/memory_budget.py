"""Limits on the memory that messages may use."""

import platform
import sys
from contextlib import suppress
from importlib import import_module

from message_queue.core.delivery.machine import PartitionMachine

METADATA_FACTOR = 2
"""The extra allowance for state that cannot be evicted, as a multiple of `--memory_bytes`."""
MIN_METADATA_BYTES = 256 << 20
"""The minimum allowance, so that a small `--memory_bytes` does not limit the message count."""
CEILING_FACTOR = 1.5
"""The usage at which even empty queues reject messages, as a multiple of the limit."""
MAX_SHARE = 1 / 8
"""Above the limit, the share of the memory below the ceiling that one queue may use."""
WARNING_FRACTION = 0.9
SETTING_BYTES = 400
"""The measured memory overhead of a stored setting, on each replica.

A deleted queue's setting stays until the partition's next election (see `RecordSet.apply`).
"""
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

    Bodies stay in memory only while usage is below `cache_bytes`. Leases, delays, TTLs, groups,
    dedupe IDs and the log's index cannot be evicted, so a higher `limit` applies to the total.

    Above that limit, a queue accepts messages only while it uses less than `MAX_SHARE` of the
    memory that is left below the ceiling. The largest queues are thus rejected first, and each
    queue that grows leaves room for smaller ones. These are the dynamic thresholds of a network
    switch (Choudhury and Hahne 1998).

    By default, a queue beside one backlog may thus hold about 35,000 messages with a group. If many
    queues keep growing, the share shrinks until all of them reject messages. Copies and dead
    letters for a rejected queue wait at their source. The pending copies of a topic count like a
    queue, so a large topic rejects publishes.

    A fixed allowance for each queue would not bound the total.

    Stored settings count toward `used` and cause a warning, but never a rejection. Only an election
    frees those of deleted queues, so the node would reject all messages although it holds none.
    """

    def __init__(self, cache_bytes: int) -> None:
        self._cache_bytes = cache_bytes
        self.limit = cache_bytes + max(METADATA_FACTOR * cache_bytes, MIN_METADATA_BYTES)
        self.keep_bodies = True
        """Whether new bodies may be kept in memory."""
        self.used = 0
        """Approximate memory usage in bytes."""
        self._settings_bytes = 0  # The part of `used` that is not for messages.

    def update(self, message_bytes: int, index_bytes: int, settings: int = 0) -> None:
        """Record the memory used by messages, by the log's index and by a number of settings."""
        self.keep_bodies = message_bytes < self._cache_bytes
        self._settings_bytes = SETTING_BYTES * settings
        self.used = message_bytes + index_bytes + self._settings_bytes

    def rejects(self, machine: PartitionMachine, queue: str) -> bool:
        """Return whether a queue, or a topic's log, must reject new messages. O(1)."""
        message_bytes = self.used - self._settings_bytes
        return message_bytes > self.limit and machine.pinned_bytes(queue) >= MAX_SHARE * (
            CEILING_FACTOR * self.limit - message_bytes
        )

    def warnings(self) -> list[str]:
        """Return the warnings for `/readyz`. That route needs no token, so they name no queue."""
        if self.used <= WARNING_FRACTION * self.limit:
            return []
        if (message_bytes := self.used - self._settings_bytes) <= WARNING_FRACTION * self.limit:
            return [
                f"Messages and queue settings use {self.used / self.limit:.0%} of this node's "
                "memory limit. To free the settings of deleted queues, restart the nodes one at a "
                "time."
            ]
        return [
            f"Messages use {message_bytes / self.limit:.0%} of this node's memory limit. Above the "
            "limit, its largest queues reject new messages. Find the backlog with `message-queue "
            "queues` and `message-queue topics`. Consume or purge it, or raise --memory_bytes."
        ]
