"""The queue of decided records that have not been applied to the state tables yet.

A record is *decided* when it is durable on enough nodes to be acknowledged.
"""

import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from itertools import islice

from secure_store.core.access.token_changes import RevokeToken
from secure_store.core.keyspace.changes import PutValue
from secure_store.core.keyspace.kv import KeyChange
from secure_store.storage.database.connection import PAGE_BYTES
from secure_store.storage.database.database import Database
from secure_store.storage.database.state_tables import DecidedRecord

# After this delay, the whole backlog is applied. At either of the other two limits, only its oldest
# batch is. The view then keeps the keys that are written often, and need not read them again.
MAX_DELAY_S = 0.5
MAX_RECORDS = 512
MAX_BYTES = 8 << 20
BATCH_RECORDS = 256
BATCH_BYTES = 512 << 10
BATCH_KEYS = 64  # A batch blocks the event loop, and each distinct key costs more than a record.
# Hundreds of concurrent clients add more records per commit than a normal batch removes. From this
# length on, a batch therefore ignores `BATCH_KEYS`, and grows by the excess.
OVERLOAD_RECORDS = 2 * MAX_RECORDS
MAX_INLINE_REVOCATIONS = 128
_ENTRY_BYTES = 300  # Estimated write-ahead log usage per record. Each distinct key adds a page.


class Backlog:
    """A queue that the event loop fills and that the thread using the database drains."""

    def __init__(self, database: Database, now_ms: Callable[[], int]) -> None:
        self._database = database
        self._now_ms = now_ms
        self._lock = threading.Lock()
        self._queue: deque[tuple[DecidedRecord, int]] = deque()  # (record, size in bytes)
        self._bytes = 0
        self._since_s = 0.0  # Monotonic time from which the delay is counted.
        self._due_count = 0  # How many records are due but not applied yet.
        self._batch: list[DecidedRecord] = []  # Removed from the queue, but not committed yet.
        self._batch_wal_bytes = 0
        self._tokens = database.load_tokens()
        self.applied_seq = database.applied().seq

    def __bool__(self) -> bool:
        return bool(self._queue or self._batch)

    def put(self, decided: Sequence[DecidedRecord]) -> None:
        """Queue decided records."""
        with self._lock:
            if not self._queue:
                self._since_s = time.monotonic()
            for record in decided:
                size = 0
                for change in record.changes:
                    if type(change) is PutValue:
                        size += len(change.value)
                self._queue.append((record, size))
                self._bytes += size

    def due_in_s(self) -> float | None:
        """Return the seconds until the next batch is due, or None if the queue is empty.

        Once the delay is over, all records queued at that moment are due. While the queue is full,
        its oldest batch is due.
        """
        with self._lock:
            if not self._queue:
                return None
            remaining_s = self._since_s + MAX_DELAY_S - time.monotonic()
            is_full = len(self._queue) >= MAX_RECORDS or self._bytes >= MAX_BYTES
            if self._due_count == 0 and remaining_s <= 0:
                self._due_count = len(self._queue)
            return 0.0 if self._due_count or is_full else remaining_s

    def may_remove_many_tokens(self) -> bool:
        """Return whether the next batch could block the event loop although its records are small.

        One change can revoke all tokens of an AppRole. Call this only while no batch is running.
        """
        with self._lock:
            records = [record for record, _ in islice(self._queue, self._record_limit())]
        revoked = [c.accessor for r in records for c in r.changes if type(c) is RevokeToken]
        return len(revoked) > MAX_INLINE_REVOCATIONS or any(map(self._tokens.has_children, revoked))

    def apply_batch(self) -> int:
        """Apply the next batch in the caller's transaction, and estimate the bytes written.

        Call `confirm_batch` after the commit. Otherwise the next call applies the same batch again.
        """
        if self._batch:
            # Discard the effects of the failed attempt.
            self._tokens = self._database.load_tokens()
        else:
            self._take_batch()
        self._database.apply_decided(self._batch, self._tokens, self._now_ms())
        return self._batch_wal_bytes

    def confirm_batch(self) -> None:
        """Record that the current batch has been committed."""
        if self._batch:
            self.applied_seq, self._batch = self._batch[-1].position.seq, []

    def _record_limit(self) -> int:
        return BATCH_RECORDS + max(0, len(self._queue) - OVERLOAD_RECORDS)

    def _take_batch(self) -> None:
        with self._lock:
            batch: list[DecidedRecord] = []
            keys: set[str] = set()
            size = 0
            record_limit, is_overloaded = self._record_limit(), len(self._queue) >= OVERLOAD_RECORDS
            while self._queue and len(batch) < record_limit and size < BATCH_BYTES:
                if len(keys) >= BATCH_KEYS and not is_overloaded:
                    break
                record, record_size = self._queue.popleft()
                batch.append(record)
                size += record_size
                for change in record.changes:
                    if isinstance(change, KeyChange):
                        keys.add(change.key)
            self._bytes -= size
            self._due_count = max(0, self._due_count - len(batch))
            self._since_s = time.monotonic()
        self._batch = [record for record in batch if record.position.seq > self.applied_seq]
        self._batch_wal_bytes = 2 * size + len(batch) * _ENTRY_BYTES + len(keys) * PAGE_BYTES

    def reset(self, seq: int) -> None:
        """Discard the backlog, because a snapshot up to record `seq` has replaced the tables."""
        with self._lock:
            self._queue.clear()
            self._bytes = self._due_count = 0
        self.applied_seq, self._batch = seq, []
        self._tokens = self._database.load_tokens()
