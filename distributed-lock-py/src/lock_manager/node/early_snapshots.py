"""The pace of the additional snapshots that free a full disk."""

from __future__ import annotations

from lock_manager.core.locks.machine import LockMachine

MIN_INTERVAL_S = 2.0
SECONDS_PER_BYTE = 1e-6


class EarlySnapshotPacer:
    """A limit on how much of a node's time these snapshots take.

    The pause after a snapshot grows with its size. The pause ends early once half of the locks or
    of the cached replies are gone, because the next snapshot can then free much space.
    """

    def __init__(self) -> None:
        self._taken_s = -MIN_INTERVAL_S
        self._size_bytes = 0
        self._lock_count = self._reply_count = 0

    def record_start(self, machine: LockMachine) -> None:
        """Record how much the snapshot that is now starting contains."""
        self._lock_count, self._reply_count = len(machine.table.locks), len(machine.reply_cache)

    def record_end(self, now_s: float, size_bytes: int) -> None:
        """Record that a snapshot has been encoded."""
        self._taken_s, self._size_bytes = now_s, size_bytes

    def is_due(self, now_s: float, machine: LockMachine) -> bool:
        """Return whether the pause after the last snapshot has ended."""
        has_shrunk = (
            2 * len(machine.table.locks) < self._lock_count
            or 2 * len(machine.reply_cache) < self._reply_count
        )
        extra_s = 0.0 if has_shrunk else self._size_bytes * SECONDS_PER_BYTE
        return now_s >= self._taken_s + MIN_INTERVAL_S + extra_s
