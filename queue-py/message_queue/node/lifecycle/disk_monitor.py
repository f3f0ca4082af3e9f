"""Observation of the local disk, for the replication core and for operators.

A disk is *stalled* if a write or a read has taken 1 s. Its node then hands over its partitions.
"""

import logging
from typing import Final

from message_queue.core.messages import (
    DiskState,
    PeerMessage,
    count_put_bytes,
)
from message_queue.metrics import Metrics
from message_queue.storage.disk_space import WriteBlockReason
from message_queue.storage.store import Store
from message_queue.vendor.nodekit.http.events import EventHub
from message_queue.vendor.nodekit.lifecycle.disk.latency import RecentLatency, StallTimer

log = logging.getLogger(__name__)

SLOW_MS: Final = 250
STALLED_MS: Final = 1_000
RECOVERY_MS: Final = 5_000
"""How long all writes must be fast before a slow or stalled disk counts as healthy again."""
PROBE_INTERVAL_MS: Final = 500
MAX_TICK_MS: Final = 250
"""The most that one tick adds to a write's duration, so that a paused process blames no disk."""

_PROBLEMS: Final = {
    DiskState.STALLED: "Disk stalled",
    DiskState.FAILING: WriteBlockReason.FAILING.value,
    DiskState.FULL: WriteBlockReason.FULL.value,
    DiskState.EXHAUSTED: WriteBlockReason.FULL.value,
}


class DiskMonitor:
    """The source of the node's `DiskState`."""

    def __init__(self, store: Store, metrics: Metrics, events: EventHub) -> None:
        self.state = DiskState.HEALTHY
        self._store = store
        self._metrics = metrics
        self._events = events
        self._speed = DiskState.HEALTHY
        """HEALTHY, SLOW or STALLED: the worst result since writes were last fast for a while."""
        self._write_timer, self._read_timer = StallTimer(MAX_TICK_MS), StallTimer(MAX_TICK_MS)
        self._latency = RecentLatency(SLOW_MS, RECOVERY_MS)
        self._probe_due_ms = 0

    @property
    def problem(self) -> str | None:
        """The name of the disk's problem, or None if the disk is not impaired."""
        return _PROBLEMS.get(self.state)

    def tick(self, now_ms: int) -> None:
        """Time the current write and read. Call this at least every `MAX_TICK_MS`."""
        segment_log = self._store.log
        batch = segment_log.batches + 1 if segment_log.queued_bytes else None
        read = segment_log.finished_reads + 1 if segment_log.pending_reads else None
        pending_ms = max(self._write_timer.tick(now_ms, batch), self._read_timer.tick(now_ms, read))
        if pending_ms >= SLOW_MS:
            segment_log.prefer_thread()
        if peak_ms := self._latency.record(now_ms, pending_ms):
            self._speed = DiskState.STALLED if peak_ms >= STALLED_MS else DiskState.SLOW
        else:
            self._speed = DiskState.HEALTHY
        # A stalled node receives no records, so it needs writes of its own to notice a change.
        if self._speed is DiskState.STALLED and batch is None and now_ms >= self._probe_due_ms:
            self._probe_due_ms = now_ms + PROBE_INTERVAL_MS
            self._store.probe()

    def update_state(self) -> bool:
        """Derive `state` from the disk's space and speed, and return whether it has changed."""
        space, old_state, old_problem = self._store.log.space, self.state, self.problem
        if space.block_reason is WriteBlockReason.FULL:
            self.state = DiskState.EXHAUSTED if space.is_exhausted else DiskState.FULL
        else:
            self.state = self._speed if space.block_reason is None else DiskState.FAILING
        if self.problem != old_problem:
            self._metrics.disk_impaired = int(self.state.is_impaired)
            self._events.publish("disk", problem=self.problem)
            if self.problem is None:
                log.warning("the disk accepts new messages again")
            else:
                log.error("%s", self._describe_problem())
        return self.state is not old_state

    def drop_unstorable(self, messages: list[PeerMessage]) -> list[PeerMessage]:
        """Omit the peer messages whose bodies do not fit on the disk. The core resends them.

        The log writes in order, so such a write would block the acks that could free space.
        """
        space, total_bytes, storable = self._store.log.space, 0, []
        for message in messages:
            size = count_put_bytes(message)
            if not size or space.has_space_for_replication(total_bytes + size):
                total_bytes += size
                storable.append(message)
        return storable

    def on_damaged_segment(self, segment: int) -> None:
        """Count and publish a segment that is missing or has damaged records."""
        self._metrics.damaged_segments += 1
        self._events.publish("storage_damaged", segment=segment)

    def warnings(self) -> list[str]:
        """Return the warnings for `/readyz` and the dashboard."""
        warnings = [self._describe_problem()] if self.problem is not None else []
        if self.problem is None and self._store.log.space.is_low:
            warnings.append(f"Disk almost full: free some space for {self._store.directory}.")
        return warnings

    def _describe_problem(self) -> str:
        directory = self._store.directory
        if self.state is DiskState.STALLED:
            detail = f"writes or reads in {directory} take more than {STALLED_MS / 1000:g} s"
        elif self.state is DiskState.FAILING:
            detail = f"writes to {directory} fail"
        else:
            detail = f"{directory} has no space for new messages"
        return f"{self.problem}: {detail}. The other replicas take over if their disks work."
