"""How much memory messages may take, and what follows when they take it."""

from __future__ import annotations

import platform
import sys
from contextlib import suppress
from importlib import import_module

METADATA_SHARE = 2
"""What cannot leave memory may take this many times `--memory_bytes` besides,"""
METADATA_LEAST = 256 << 20
"""or this much, if that is more: a small memory for bodies is no limit on how many there are."""
KEPT_BYTES = 16 << 20
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3  # of glibc's malloc.h


def keep_freed_memory() -> None:
    """Let glibc keep `KEPT_BYTES` of what is freed. By itself it gives the buffers of each batch
    back to the system and takes new ones page by page: a tenth of a busy node's time."""
    if sys.platform != "linux" or platform.libc_ver()[0] != "glibc":
        return
    with suppress(ImportError):  # a Python that was built without libffi
        mallopt = import_module("ctypes").CDLL(None).mallopt
        mallopt(_M_TRIM_THRESHOLD, KEPT_BYTES)
        mallopt(_M_MMAP_THRESHOLD, KEPT_BYTES // 2)


class MessageMemory:
    """As of the last look. Bodies, and messages that merely wait, are in memory as far as there is
    room. What cannot leave it (leases, delays, lifetimes, groups, the index) has a bound as well:
    beyond it new messages are refused."""

    __slots__ = ("_limit", "full", "keep_bodies", "used")

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self.keep_bodies = True
        """Whether bodies may still be kept in memory."""
        self.full = False
        """Whether new messages must be put off."""
        self.used = 0
        """About what messages take, in bytes."""

    def look(self, in_play: int, index: int) -> None:
        """`in_play`: bytes of messages in play with their bodies; `index`: of the index."""
        self.keep_bodies = in_play < self._limit
        self.used = in_play + index
        self.full = self.used > self._limit + max(METADATA_SHARE * self._limit, METADATA_LEAST)
