"""Log compaction: when a node takes a snapshot, and how much of the log it keeps."""

from __future__ import annotations

import asyncio
import logging

from lock_manager.core.raft.core import RaftCore
from lock_manager.metrics import Metrics
from lock_manager.node.applied_state import AppliedState
from lock_manager.node.early_snapshots import EarlySnapshotPacer
from lock_manager.node.flush_scheduler import FlushScheduler
from lock_manager.node.lifecycle.disk_monitor import DiskMonitor
from lock_manager.storage.snapshots import SnapshotManager

log = logging.getLogger("lock_manager.node.node")  # JSON logs show this name.

# After a snapshot, one tenth of the interval's entries is kept for followers that lag slightly.
RETAINED_ENTRIES_DIVISOR = 10


class LogCompactor:
    """The owner of a node's snapshots, which passes each new one to Raft.

    Attributes:
        snapshots: The snapshots that are being encoded or decoded.
        pacer: Decides when a snapshot is due before `snapshot_entries` entries have been applied.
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
    ) -> None:
        self._core = core
        self._state = state
        self._disk = disk
        self._flushes = flushes
        self._metrics = metrics
        self._snapshot_entries = snapshot_entries
        self._loop = asyncio.get_running_loop()
        self.snapshots = SnapshotManager(self._loop, self._on_snapshot_encoded)
        self.pacer = EarlySnapshotPacer()
        # The entries between the last two snapshots, up to `snapshot_entries`.
        self._snapshot_interval = snapshot_entries

    def snapshot_if_needed(self) -> None:
        """Start a snapshot if enough entries or bytes have been applied since the last one.

        On a full disk, one entry is enough, because only a snapshot frees the space of released
        locks.
        """
        is_early = self.pacer.is_log_large() or (
            self._disk.is_full
            and self._state.index == self._core.commit_index
            and self.pacer.is_due(self._loop.time(), self._state.machine)
        )
        min_entries = 1 if is_early else self._snapshot_entries
        entries_since_snapshot = self._state.index - self._core.snapshot_index
        if entries_since_snapshot >= min_entries and not self.snapshots.is_writing:
            self._snapshot_interval = min(entries_since_snapshot, self._snapshot_entries)
            self.pacer.record_start(self._state.machine)
            self.snapshots.start_writing(self._state.machine)

    def _on_snapshot_encoded(self, index: int, data: bytes) -> None:
        keep_entries = self._snapshot_interval // RETAINED_ENTRIES_DIVISOR
        self._core.snapshot_taken(index, data, 0 if self._disk.is_full else keep_entries)
        self.pacer.record_end(self._loop.time(), len(data))
        self._metrics.snapshots += 1
        log.info("snapshot at index %d, %d bytes", index, len(data))
        self._flushes.wake()
