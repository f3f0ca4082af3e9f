"""The writer thread of one audit sink (one copy of the audit log on disk).

The event loop may also write to the sink directly, which avoids waking the thread.
"""

import logging
import threading
import time
from collections.abc import Callable
from enum import IntEnum

from secure_store.storage.audit.audit_files import Sink

log = logging.getLogger(__name__)

BATCH_INTERVAL_S = 0.1
RETRY_INTERVAL_S = 0.2
SLOW_WRITE_S = 0.005  # After a direct write this slow, the thread handles the next writes.
THREAD_WRITES_AFTER_SLOW = 100
HUNG_AFTER_S = 10.0  # A sink whose fsync is overdue by this much is reported.


class FlushUrgency(IntEnum):
    """How soon a line must reach the disk.

    `BATCHED` waits for the next batch. `WRITTEN` passes the line to the OS immediately. `SYNCED`
    also fsyncs it immediately.
    """

    BATCHED = 0
    WRITTEN = 1
    SYNCED = 2


type ChainEnd = tuple[int, bytes]  # The sequence number and MAC of a line.


class SinkWorker:
    """The thread that writes one sink.

    The public methods are for the event loop. `on_progress` is called in the thread after each
    write, and after an unexpected exception has ended the thread.
    """

    def __init__(self, sink: Sink, end: ChainEnd, on_progress: Callable[[], None]) -> None:
        self.sink = sink
        self.written: ChainEnd = end  # Replaced atomically, so the loop needs no lock.
        self.durable: ChainEnd = end
        self.failure = sink.failure
        # A sink that has failed at startup lacks entries, so appending to it would leave a gap.
        self.abandoned = sink.failure is not None
        self.crash: Exception | None = None  # The exception that has ended the thread.
        self.fsyncs = 0
        self._on_progress = on_progress
        self._condition = threading.Condition()
        self._lines: list[bytes] = []
        self._queued_bytes = 0
        self._queued_end = end
        self._urgency = FlushUrgency.BATCHED
        self._sync_deadline: float | None = None  # Monotonic time by which to fsync.
        self._stopping = False
        self._direct_writes_to_skip = 0
        self.thread = threading.Thread(target=self._run, name="audit", daemon=True)

    def put(self, line: bytes, end: ChainEnd, urgency: FlushUrgency) -> None:
        """Queue encoded lines. `end` identifies the last of them."""
        if self.abandoned:  # No thread would ever take the lines.
            return
        with self._condition:
            self._lines.append(line)
            self._queued_bytes += len(line)
            self._queued_end = end
            if self._sync_deadline is None:
                self._sync_deadline = time.monotonic() + BATCH_INTERVAL_S
                self._condition.notify()
            if urgency > self._urgency:
                self._urgency = urgency
                self._condition.notify()

    def try_write_directly(self) -> bool:
        """Pass all queued lines to the OS without waking the thread. Return whether that worked."""
        if (
            self.abandoned
            or self._direct_writes_to_skip
            or not self.sink.mutex.acquire(blocking=False)
        ):
            self._direct_writes_to_skip = max(0, self._direct_writes_to_skip - 1)
            return False
        try:
            if not self.sink.can_append_directly(self._queued_bytes):
                return False
            data, queued_end = self._take_lines()
            started_at = time.monotonic()
            if not self.sink.append(data):
                return False  # The thread retries and reports the failure.
            self.written = queued_end
            if time.monotonic() - started_at > SLOW_WRITE_S:
                self._direct_writes_to_skip = THREAD_WRITES_AFTER_SLOW
        finally:
            self.sink.mutex.release()
        return True

    def raise_urgency(self, urgency: FlushUrgency) -> None:
        """Raise the urgency of the queued lines."""
        with self._condition:
            if urgency > self._urgency:
                self._urgency = urgency
                self._condition.notify()

    def _take_lines(self) -> tuple[bytes, ChainEnd]:
        with self._condition:
            lines, self._lines, self._queued_bytes = self._lines, [], 0
            return b"".join(lines), self._queued_end

    @property
    def backlog_bytes(self) -> int:
        """The number of bytes that are queued or not yet durable."""
        return self._queued_bytes + self.sink.backlog_bytes

    @property
    def problem(self) -> str | None:
        """The reason why the sink does not keep up with the log, or None if it does."""
        deadline = self._sync_deadline
        is_hung = deadline is not None and time.monotonic() - deadline > HUNG_AFTER_S
        if self.failure is None and (is_hung or self.abandoned):
            return f"{self.sink.path}: the disk hangs or is too slow"
        return self.failure

    def abandon(self) -> None:
        """Stop writing to a sink that is too far behind. The next start repairs it."""
        with self._condition:
            self.abandoned = True
            self._lines.clear()
            # The thread may take the empty queue once more, which must not advance `written`.
            self._queued_bytes, self._queued_end = 0, self.written
            self._condition.notify()

    def stop(self) -> None:
        """Signal the thread to write the remaining lines and exit."""
        with self._condition:
            self._stopping = True
            self._condition.notify()

    def _run(self) -> None:
        try:
            self._write_until_stopped()
        except Exception as error:
            log.exception("the writer of %s failed", self.sink.path)
            self.crash = error
            self._on_progress()
        with self.sink.mutex:
            self.sink.close()

    def _write_until_stopped(self) -> None:
        while (needs_sync := self._wait_for_work()) is not None:
            with self.sink.mutex:  # Keep direct writes from overtaking these lines.
                data, queued_end = self._take_lines()
                succeeded = self.sink.append(data)
                if succeeded:
                    self.written = queued_end
            if succeeded:
                if not needs_sync:
                    self._report(None)
                    continue
                succeeded = self.sink.sync()
                self.fsyncs += 1
            if succeeded:
                self.durable = queued_end
                self._reset_sync_deadline()
                self._report(None)
                continue
            self._report(self.sink.failure)
            if self._stopping:
                return
            time.sleep(RETRY_INTERVAL_S)
            with self._condition:
                self._urgency = FlushUrgency.SYNCED  # Retry, including any new lines.

    def _wait_for_work(self) -> bool | None:
        """Wait for work. Return whether to fsync, or None if the thread should exit."""
        with self._condition:
            while not (self._stopping or self.abandoned or self._urgency):
                remaining_s = (
                    None if self._sync_deadline is None else self._sync_deadline - time.monotonic()
                )
                if remaining_s is not None and remaining_s <= 0:
                    break
                self._condition.wait(remaining_s)
            if self.abandoned or (self._stopping and self._sync_deadline is None):
                return None
            overdue = self._sync_deadline is not None and self._sync_deadline <= time.monotonic()
            needs_sync = self._urgency is FlushUrgency.SYNCED or overdue or self._stopping
            self._urgency = FlushUrgency.BATCHED
            return needs_sync

    def _reset_sync_deadline(self) -> None:
        with self._condition:
            has_pending = self._queued_end != self.durable
            self._sync_deadline = time.monotonic() + BATCH_INTERVAL_S if has_pending else None

    def _report(self, failure: str | None) -> None:
        """Report progress to the event loop. `failure` is None after a successful write."""
        self.failure = failure
        self._on_progress()
