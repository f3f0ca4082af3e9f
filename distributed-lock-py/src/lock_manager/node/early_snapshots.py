"""The pace of the snapshots that precede `--snapshot_entries`, to free memory or a full disk."""

from __future__ import annotations

from lock_manager.core.locks.machine import LockMachine

MIN_INTERVAL_S = 2.0
SECONDS_PER_BYTE = 1e-6
# An entry has up to a thousand commands, so the number of entries does not limit the log's memory.
MIN_LARGE_LOG_BYTES = 8 << 20
LOG_TO_SNAPSHOT_RATIO = 4  # See section 5.1.2 of the Raft dissertation.


class EarlySnapshotPacer:
    """A limit on how much of a node's time these snapshots take.

    On a full disk, the pause after a snapshot grows with its size. The pause ends early once half
    of the locks or of the cached replies are gone, because the next snapshot can then free much
    space.

    Attributes:
        log_bytes: The size of the entries that were applied since the last snapshot started.
    """

    def __init__(self) -> None:
        self._taken_s = -MIN_INTERVAL_S
        self._size_bytes = 0
        self.log_bytes = 0
        self._lock_count = self._reply_count = 0

    def record_start(self, machine: LockMachine) -> None:
        """Record how much the snapshot that is now starting contains."""
        self.log_bytes = 0
        self._lock_count, self._reply_count = len(machine.table.locks), len(machine.reply_cache)

    def record_end(self, now_s: float, size_bytes: int) -> None:
        """Record that a snapshot has been encoded."""
        self._taken_s, self._size_bytes = now_s, size_bytes

    def is_log_large(self) -> bool:
        """Return whether the log takes much more space than a snapshot would."""
        return self.log_bytes >= max(MIN_LARGE_LOG_BYTES, LOG_TO_SNAPSHOT_RATIO * self._size_bytes)

    def is_due(self, now_s: float, machine: LockMachine) -> bool:
        """Return whether the pause after the last snapshot has ended."""
        has_shrunk = (
            2 * len(machine.table.locks) < self._lock_count
            or 2 * len(machine.reply_cache) < self._reply_count
        )
        extra_s = 0.0 if has_shrunk else self._size_bytes * SECONDS_PER_BYTE
        return now_s >= self._taken_s + MIN_INTERVAL_S + extra_s
