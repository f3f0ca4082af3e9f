"""The writer thread of one audit sink, with a fast path for the event loop."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from enum import IntEnum

from secure_store.storage.audit_files import Sink

BATCH_S = 0.1
RETRY_S = 0.2
PATIENCE_S = 0.005  # After a direct write this slow, the thread handles the next writes.
THREAD_DOES = 100


class Haste(IntEnum):
    """How soon a line must reach the disk: with the next batch, in the OS now, or fsynced now."""

    BATCHED = 0
    WRITTEN = 1
    SYNCED = 2


End = tuple[int, bytes]  # The sequence number and MAC of a line.


class Worker:
    """The thread that writes one sink.

    The public methods are for the event loop. `on_progress` is called in the thread after each
    write.
    """

    def __init__(self, sink: Sink, end: End, on_progress: Callable[[Worker], None]) -> None:
        self.sink = sink
        self.written: End = end  # Replaced atomically, so the loop needs no lock.
        self.durable: End = end
        self.failure: str | None = None
        self.given_up = False
        self.fsyncs = 0
        self._on_progress = on_progress
        self._lock = threading.Condition()
        self._lines: list[bytes] = []
        self._bytes = 0
        self._last = end
        self._haste = Haste.BATCHED
        self._due: float | None = None  # Monotonic time by which to fsync.
        self._stopping = False
        self._slow_for = 0
        self.thread = threading.Thread(target=self._run, name="audit", daemon=True)

    def put(self, line: bytes, end: End, haste: Haste) -> None:
        """Queue encoded lines. `end` identifies the last of them."""
        with self._lock:
            self._lines.append(line)
            self._bytes += len(line)
            self._last = end
            if self._due is None:
                self._due = time.monotonic() + BATCH_S
                self._lock.notify()
            if haste > self._haste:
                self._haste = haste
                self._lock.notify()

    def write_now(self) -> bool:
        """Pass all queued lines to the OS without waking the thread. Return whether that worked."""
        if self.given_up or self._slow_for or not self.sink.mutex.acquire(blocking=False):
            self._slow_for = max(0, self._slow_for - 1)
            return False
        try:
            if not self.sink.takes_now(self._bytes):
                return False
            data, last = self._all()
            began = time.monotonic()
            if not self.sink.append(data):
                return False  # The thread retries and reports the failure.
            self.written = last
            if time.monotonic() - began > PATIENCE_S:
                self._slow_for = THREAD_DOES
        finally:
            self.sink.mutex.release()
        return True

    def hurry(self, haste: Haste) -> None:
        """Raise the urgency of the queued lines."""
        with self._lock:
            if haste > self._haste:
                self._haste = haste
                self._lock.notify()

    def _all(self) -> tuple[bytes, End]:
        with self._lock:
            lines, self._lines, self._bytes = self._lines, [], 0
            return b"".join(lines), self._last

    @property
    def backlog_bytes(self) -> int:
        """The number of bytes that are queued or not yet durable."""
        return self._bytes + self.sink.backlog_bytes

    def give_up(self) -> None:
        """Stop writing to a sink that is too far behind. The next start repairs it."""
        with self._lock:
            self.given_up = True
            self._lines.clear()
            self._lock.notify()

    def stop(self) -> None:
        """Ask the thread to write the remaining lines and exit."""
        with self._lock:
            self._stopping = True
            self._lock.notify()

    def _run(self) -> None:
        while (sync := self._next()) is not None:
            with self.sink.mutex:  # Keep direct writes from overtaking these lines.
                data, last = self._all()
                done = self.sink.append(data)
                if done:
                    self.written = last
            if done:
                if not sync:
                    self._report(None)
                    continue
                done = self.sink.sync()
                self.fsyncs += 1
            if done:
                self.durable = last
                self._settled()
                self._report(None)
                continue
            self._report(self.sink.failure)
            if self._stopping:
                return
            time.sleep(RETRY_S)
            with self._lock:
                self._haste = Haste.SYNCED  # Retry, including any new lines.

    def _next(self) -> bool | None:
        """Wait for work. Return whether to fsync, or None if the thread should exit."""
        with self._lock:
            while not (self._stopping or self.given_up or self._haste):
                left_s = None if self._due is None else self._due - time.monotonic()
                if left_s is not None and left_s <= 0:
                    break
                self._lock.wait(left_s)
            if self.given_up or (self._stopping and self._due is None):
                return None
            overdue = self._due is not None and self._due <= time.monotonic()
            sync = self._haste is Haste.SYNCED or overdue or self._stopping
            self._haste = Haste.BATCHED
            return sync

    def _settled(self) -> None:
        with self._lock:
            behind = self._last != self.durable
            self._due = time.monotonic() + BATCH_S if behind else None

    def _report(self, failure: str | None) -> None:
        self.failure = failure
        self._on_progress(self)
