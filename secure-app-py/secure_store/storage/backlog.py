"""The queue of decided records that have not been applied to the state tables yet."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Sequence

from secure_store.core.changes import PutValue
from secure_store.storage.database import Database
from secure_store.storage.state_tables import Decided

# The backlog is applied as soon as it reaches any of these three limits.
FOLD_AFTER_S = 0.5
FOLD_RECORDS = 1_024
FOLD_BYTES = 8 << 20
SLICE_RECORDS = 128
SLICE_BYTES = 512 << 10
_ENTRY_BYTES = 300  # Estimated write-ahead log usage per changed row.


class Backlog:
    """A queue that the event loop fills and the current owner of the database drains."""

    def __init__(self, database: Database, now_ms: Callable[[], int]) -> None:
        self._database = database
        self._now_ms = now_ms
        self._lock = threading.Lock()
        self._waiting: deque[tuple[Decided, int]] = deque()  # (record, size in bytes)
        self._bytes = 0
        self._since_s = 0.0  # Monotonic time from which the delay is counted.
        self._due = 0  # How many records are due but not applied yet.
        self._slice: list[Decided] = []  # Removed from the queue, but not committed yet.
        self._slice_bytes = 0
        self._tokens = database.load_tokens()
        self.applied_seq = database.applied().seq

    def __bool__(self) -> bool:
        return bool(self._waiting or self._slice)

    def put(self, decided: Sequence[Decided]) -> None:
        """Queue decided records."""
        with self._lock:
            if not self._waiting:
                self._since_s = time.monotonic()
            for each in decided:
                size = sum(len(c.value) for c in each.changes if isinstance(c, PutValue))
                self._waiting.append((each, size))
                self._bytes += size

    def due_in_s(self) -> float | None:
        """Return the seconds until the next batch is due, or None if the queue is empty.

        Once a limit is reached, all records queued at that moment are due. Later records wait for
        the next limit.
        """
        with self._lock:
            if not self._waiting:
                return None
            left_s = self._since_s + FOLD_AFTER_S - time.monotonic()
            is_full = len(self._waiting) >= FOLD_RECORDS or self._bytes >= FOLD_BYTES
            if self._due == 0 and (left_s <= 0 or is_full):
                self._due = len(self._waiting)
            return 0.0 if self._due else left_s

    def fold(self) -> int:
        """Apply the next batch in the caller's transaction, and estimate the bytes written.

        Call `confirm_batch` after the commit. Otherwise the next call applies the same batch again.
        """
        if self._slice:
            # Discard the effects of the failed attempt.
            self._tokens = self._database.load_tokens()
        else:
            self._take_slice()
        self._database.fold(self._slice, self._tokens, self._now_ms())
        return 2 * self._slice_bytes + len(self._slice) * _ENTRY_BYTES

    def folded(self) -> None:
        """Record that the current batch has been committed."""
        if self._slice:
            self.applied_seq, self._slice = self._slice[-1].position.seq, []

    def _take_slice(self) -> None:
        with self._lock:
            taken: list[Decided] = []
            size = 0
            while self._waiting and len(taken) < SLICE_RECORDS and size < SLICE_BYTES:
                each, bytes_ = self._waiting.popleft()
                taken.append(each)
                size += bytes_
            self._bytes -= size
            self._due = max(0, self._due - len(taken))
            self._since_s = time.monotonic()
        self._slice = [each for each in taken if each.position.seq > self.applied_seq]
        self._slice_bytes = size

    def replaced(self, seq: int) -> None:
        """Discard the backlog, because a snapshot up to record `seq` has replaced the tables."""
        with self._lock:
            self._waiting.clear()
            self._bytes = self._due = 0
        self.applied_seq, self._slice = seq, []
        self._tokens = self._database.load_tokens()
