"""Observation of the local disk, for the replication core and for operators."""

from __future__ import annotations

import logging
from typing import Final

from message_queue.core.messages import Append, Copies, DiskState, PeerMessage, Put, Puts
from message_queue.metrics import Metrics
from message_queue.storage.disk_space import WriteBlockReason
from message_queue.storage.store import Store
from message_queue.vendor.nodekit.http.events import EventHub

log = logging.getLogger(__name__)

SLOW_MS: Final = 250
STALLED_MS: Final = 1_000
RECOVERY_MS: Final = 5_000
"""How long all writes must be fast before a slow or stalled disk counts as healthy again."""
PROBE_INTERVAL_MS: Final = 500
MAX_TICK_MS: Final = 250
"""The most that one tick adds to a write's duration, so that a paused process blames no disk."""
REPAIR_LOG_INTERVAL_MS: Final = 5_000

_PROBLEMS: Final = {
    DiskState.STALLED: "Disk stalled",
    DiskState.FAILING: WriteBlockReason.FAILING.value,
    DiskState.FULL: WriteBlockReason.FULL.value,
    DiskState.EXHAUSTED: WriteBlockReason.FULL.value,
}


class _OperationTimer:
    """The duration of the oldest unfinished operation in a numbered series."""

    def __init__(self) -> None:
        self._operation: int | None = None
        self._duration_ms = 0

    def advance(self, operation: int | None, elapsed_ms: int) -> int:
        """Return how long `operation` has been unfinished. None means that there is none."""
        is_same = operation is not None and operation == self._operation
        self._operation = operation
        self._duration_ms = self._duration_ms + elapsed_ms if is_same else 0
        return self._duration_ms


class DiskMonitor:
    """The source of the node's `DiskState`, which also reports the progress of a repair."""

    def __init__(self, store: Store, metrics: Metrics, events: EventHub) -> None:
        self.state = DiskState.HEALTHY
        self._store = store
        self._metrics = metrics
        self._events = events
        self._speed = DiskState.HEALTHY
        """HEALTHY, SLOW or STALLED: the worst result since writes were last fast for a while."""
        self._write_timer, self._read_timer = _OperationTimer(), _OperationTimer()
        self._last_tick_ms = self._last_slow_ms = self._probe_due_ms = self._repair_log_due_ms = 0

    @property
    def problem(self) -> str | None:
        """The name of the disk's problem, or None if the disk is not impaired."""
        return _PROBLEMS.get(self.state)

    def tick(self, now_ms: int) -> None:
        """Time the current write and read. Call this at least every `MAX_TICK_MS`."""
        segment_log = self._store.log
        batch = segment_log.batches + 1 if segment_log.queued_bytes else None
        read = segment_log.finished_reads + 1 if segment_log.pending_reads else None
        elapsed_ms, self._last_tick_ms = min(now_ms - self._last_tick_ms, MAX_TICK_MS), now_ms
        pending_ms = max(
            self._write_timer.advance(batch, elapsed_ms), self._read_timer.advance(read, elapsed_ms)
        )
        if pending_ms >= SLOW_MS:
            speed = DiskState.STALLED if pending_ms >= STALLED_MS else DiskState.SLOW
            self._speed, self._last_slow_ms = max(self._speed, speed), now_ms
            segment_log.prefer_thread()
        elif now_ms - self._last_slow_ms >= RECOVERY_MS:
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
            size = _count_body_bytes(message)
            if not size or space.has_space_for_replication(total_bytes + size):
                total_bytes += size
                storable.append(message)
        return storable

    def report_repair(self, remaining: int, now_ms: int) -> None:
        """Record how many partitions the node has yet to copy from its peers."""
        previous, self._metrics.partitions_repairing = self._metrics.partitions_repairing, remaining
        if remaining and (not previous or now_ms >= self._repair_log_due_ms):
            self._repair_log_due_ms = now_ms + REPAIR_LOG_INTERVAL_MS
            log.info("repairing: %d partitions left to copy from the other replicas", remaining)
        elif previous and not remaining:
            log.info("repair finished: all partitions are copied")

    def warnings(self) -> list[str]:
        """Return the warnings for `/readyz` and the dashboard."""
        warnings = [self._describe_problem()] if self.problem is not None else []
        if self.problem is None and self._store.log.space.is_low:
            warnings.append(f"Disk almost full: free some space for {self._store.directory}.")
        if remaining := self._metrics.partitions_repairing:
            warnings.append(
                f"This node is repairing its data. Partitions left to copy: {remaining}. The "
                "repair needs all other replicas to be running."
            )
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


def _count_body_bytes(message: PeerMessage) -> int:
    size = 0
    if type(message) is Append:
        for entry in message.entries:
            if type(entry) is Put:
                size += len(entry.meta) + len(entry.body)
            elif type(entry) is Puts:
                size += len(entry.meta) + len(entry.bodies)
    elif type(message) is Copies:
        size = sum(len(copy.meta) + len(copy.body) for copy in message.copies)
    return size
