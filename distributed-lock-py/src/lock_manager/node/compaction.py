"""Log compaction: when a node takes a snapshot, and how much of the log it keeps."""

import asyncio
import logging
from collections.abc import Callable

from lock_manager.core.raft.core import RaftCore
from lock_manager.metrics import Metrics
from lock_manager.node.applied_state import AppliedState
from lock_manager.node.flush_scheduler import FlushScheduler
from lock_manager.node.lifecycle.disk_monitor import DiskMonitor
from lock_manager.storage.snapshots import SnapshotManager

log = logging.getLogger(__name__)

# After a snapshot, one tenth of the interval's entries is kept for followers that lag slightly.
RETAINED_ENTRIES_DIVISOR = 10
# These two determine the pause between snapshots on a full disk.
MIN_INTERVAL_S = 2.0
SECONDS_PER_BYTE = 1e-6
# An entry has up to a thousand commands, so the number of entries does not limit the log's memory.
MIN_LARGE_LOG_BYTES = 8 << 20
LOG_TO_SNAPSHOT_RATIO = 4  # See section 5.1.2 of the Raft dissertation.


class LogCompactor:
    """The owner of a node's snapshots, which passes each new one to Raft.

    Attributes:
        snapshots: The snapshots that are being encoded or decoded.
        log_bytes: The size of the entries that were applied since the last snapshot started.
    """

    def __init__(
        self,
        core: RaftCore,
        state: AppliedState,
        disk: DiskMonitor,
        flushes: FlushScheduler,
        metrics: Metrics,
        *,
        snapshot_entries: int,
        halt: Callable[[str], None],
    ) -> None:
        self._core = core
        self._state = state
        self._disk = disk
        self._flushes = flushes
        self._metrics = metrics
        self._snapshot_entries = snapshot_entries
        self._loop = asyncio.get_running_loop()
        self.snapshots = SnapshotManager(self._on_snapshot_encoded, halt)
        self.log_bytes = 0
        # When the last snapshot was complete, and how much it contains.
        self._taken_s = -MIN_INTERVAL_S
        self._size_bytes = self._lock_count = self._reply_count = 0
        # The entries between the last two snapshots, up to `snapshot_entries`.
        self._snapshot_interval = snapshot_entries

    def snapshot_if_needed(self) -> None:
        """Start a snapshot if enough entries or bytes have been applied since the last one.

        On a full disk, one entry is enough, because only a snapshot frees the space of released
        locks.
        """
        large_log_bytes = max(MIN_LARGE_LOG_BYTES, LOG_TO_SNAPSHOT_RATIO * self._size_bytes)
        is_early = self.log_bytes >= large_log_bytes or (
            self._disk.is_full
            and self._state.index == self._core.commit_index
            and self._has_pause_ended()
        )
        min_entries = 1 if is_early else self._snapshot_entries
        entries_since_snapshot = self._state.index - self._core.state.log.snapshot.index
        if entries_since_snapshot >= min_entries and not self.snapshots.is_writing:
            self._snapshot_interval = min(entries_since_snapshot, self._snapshot_entries)
            self.log_bytes = 0
            self._lock_count = len(self._state.machine.table.locks)
            self._reply_count = len(self._state.machine.reply_cache)
            self.snapshots.start_writing(self._state.machine)

    def _has_pause_ended(self) -> bool:
        """Return whether a node with a full disk may spend time on another snapshot.

        The pause after a snapshot grows with its size. The pause ends early once half of the locks
        or of the cached replies are gone, because the next snapshot can then free much space.
        """
        has_shrunk = (
            2 * len(self._state.machine.table.locks) < self._lock_count
            or 2 * len(self._state.machine.reply_cache) < self._reply_count
        )
        extra_s = 0.0 if has_shrunk else self._size_bytes * SECONDS_PER_BYTE
        return self._loop.time() >= self._taken_s + MIN_INTERVAL_S + extra_s

    def _on_snapshot_encoded(self, index: int, data: bytes) -> None:
        keep_entries = self._snapshot_interval // RETAINED_ENTRIES_DIVISOR
        self._core.snapshot_taken(index, data, 0 if self._disk.is_full else keep_entries)
        self._taken_s, self._size_bytes = self._loop.time(), len(data)
        self._metrics.snapshots += 1
        log.info("snapshot at index %d, %d bytes", index, len(data))
        self._flushes.wake()
