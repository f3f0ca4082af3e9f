"""Batching of linearizable reads."""

import asyncio
from collections.abc import Callable

from lock_manager.vendor.nodekit.system.tasks import fail_pending, set_result_if_pending


class PendingReads:
    """The reads that are waiting for this node's leadership to be confirmed.

    All reads that arrive in one event loop iteration share one ReadIndex request, in which Raft has
    a majority confirm that this node is still the leader.
    """

    def __init__(self) -> None:
        self._new: list[asyncio.Future[None]] = []
        self._in_flight: dict[int, list[asyncio.Future[None]]] = {}  # By read ID.
        self._confirmed: list[tuple[int, int]] = []  # (index that must be applied first, read ID)
        self._last_id = 0

    def add(self, loop: asyncio.AbstractEventLoop) -> asyncio.Future[None]:
        """Return a future that completes when a read arriving now can be served."""
        future: asyncio.Future[None] = loop.create_future()
        self._new.append(future)
        return future

    def flush(self, read_index: Callable[[int], None]) -> None:
        """Start one ReadIndex request for all new reads."""
        if self._new:
            self._last_id += 1
            self._in_flight[self._last_id] = self._new
            self._new = []
            read_index(self._last_id)

    def confirm(self, read_id: int, index: int) -> None:
        """Record that a quorum confirmed a read, which can be served once `index` is applied."""
        self._confirmed.append((index, read_id))

    def serve(self, applied_index: int) -> None:
        """Complete the confirmed reads whose index has been applied."""
        if not self._confirmed:
            return
        for index, read_id in self._confirmed:
            if index <= applied_index:
                for future in self._in_flight.pop(read_id, ()):
                    set_result_if_pending(future, None)
        self._confirmed = [row for row in self._confirmed if row[0] > applied_index]

    def reject(self, read_id: int, error: Exception) -> None:
        """Fail the reads that share `read_id`."""
        fail_pending(self._in_flight.pop(read_id, ()), error)

    def reject_all(self, error: Exception) -> None:
        """Fail all reads."""
        # Read IDs start at 1, so ID 0 is free for the reads that have not been flushed yet.
        self._in_flight[0], self._new = self._new, []
        for read_id in list(self._in_flight):
            self.reject(read_id, error)
        self._confirmed.clear()
