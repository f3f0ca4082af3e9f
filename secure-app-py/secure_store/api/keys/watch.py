"""Server-sent events for `GET /watch`: the committed changes to the keys under a prefix.

A watcher queues changes, whether they are live or replayed from the log, and checks each one just
before it is sent. A value that is no longer readable by then is replaced with a `lost` event.

The last event of each log record carries the record's `id`. A client that reconnects to either node
with `Last-Event-ID` receives the changes that it missed. It receives `lost` instead if the log was
trimmed or has diverged, or if its scope has changed (see `core/access/watch_scope.py`).

An `id` consists of the record's sequence number and hash, so either node can check that it has the
same history. Earlier events of a record have none, so a stream never resumes inside a transaction.
If the token's `read` rules hide any key below the prefix, the `id` ends with the scope, which
reveals a change of scope between two connections.
"""

import asyncio
import re
from collections import deque
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from secure_store.api.events import Subscriber
from secure_store.api.keys.watch_events import KeyEvent, create_events, format_event
from secure_store.core.access.tokens import Principal
from secure_store.core.access.watch_scope import UNRESTRICTED
from secure_store.core.keyspace.changes import Change
from secure_store.core.replication.records import Position
from secure_store.vendor.nodekit.http.events import Streams

if TYPE_CHECKING:
    from secure_store.api.keys.watch_source import WatchSource

MAX_WATCHERS = 256
MAX_QUEUED_RECORDS = 1024
# Limits on one write to the connection. Each event may need a database read on the event loop, and
# a value in the connection's buffer can no longer be withheld.
MAX_BATCH_EVENTS = 256
MAX_BATCH_BYTES = 256 << 10
MAX_EVENTS_PER_ITERATION = 8192  # All watchers share this limit on one iteration of the event loop.
_EVENT_ID = re.compile(r"([0-9]{1,18})-([0-9a-f]{16})(?:-([0-9a-f]{16}))?")


class EventId(NamedTuple):
    """A record's sequence number, the first 16 hex digits of its hash, and the watch's scope."""

    seq: int
    hash_digits: str
    scope: str


class Watcher(Subscriber):
    """An open watch stream.

    If `needs_primary` is true, the stream ends when this node is no longer the primary.
    """

    def __init__(
        self,
        source: WatchSource,
        is_valid: Callable[[], bool],
        principal: Principal,
        *,
        now_ms: Callable[[], int],
        needs_primary: bool = False,
    ) -> None:
        super().__init__(principal, is_valid, now_ms=now_ms)
        self.needs_primary = needs_primary
        self._source = source
        self._scope = UNRESTRICTED  # The scope under which all queued changes were selected.
        self._resumed_seq = 0  # The client has already received the records up to this one.
        # The unsent events of each record, oldest first. No record's queue is empty.
        self._records: deque[tuple[deque[KeyEvent], Position]] = deque()
        self._has_gap = False  # Whether the next event must be `lost`.
        self._overflow_count = 0  # The records that a full queue has dropped since the last `lost`.

    def start(self, last_id: str) -> bytes:
        """Return the position for a new watch, or the first events that a resumed one missed."""
        self._scope = self._source.scope()
        if not last_id and (position := self._source.position()) is not None:
            return self._format_id(position) + b"\n"
        event = _parse_event_id(last_id)
        if (
            event is None
            or event.scope not in (UNRESTRICTED, self._scope)
            or (records := self._source.records_after(event)) is None
        ):
            self.report_gap()
        else:
            self._resumed_seq = event.seq
            for changes, position in records:
                self.enqueue(create_events(changes), position)
        return self._encode_batch()

    def enqueue(self, events: Sequence[KeyEvent], position: Position) -> None:
        """Queue the events of one record that this watcher may see."""
        if position.seq <= self._resumed_seq:
            return
        if visible := self._source.select(events):
            self._records.append((deque(visible), position))
        if len(self._records) > MAX_QUEUED_RECORDS:
            self._records.popleft()
            self._has_gap = True
            self._overflow_count += 1
        if self._records:
            self.wake.set()

    def report_gap(self) -> None:
        """Replace the queued changes with a `lost` event."""
        self._records.clear()
        self._resumed_seq = 0  # After a snapshot, the records may belong to another history.
        self._has_gap = True
        self.wake.set()

    def recheck(self) -> None:
        """End the stream if its token is no longer valid, or report a change of its scope."""
        super().recheck()
        if not self.ended and (scope := self._source.scope()) != self._scope:
            self._scope = scope
            self.report_gap()

    async def take(self, timeout_s: float) -> bytes:
        """Wait for events and return a batch of them, or a keepalive comment after the timeout."""
        keepalive = b""
        if self._has_gap or (self._has_confirmed_event() and self._source.can_serve()):
            await asyncio.sleep(0)  # A long backlog must not block the event loop.
        else:
            keepalive = await super().take(timeout_s)
        return self._encode_batch() or keepalive

    def _has_confirmed_event(self) -> bool:
        if not self._records:
            return False
        events, _ = self._records[0]
        return not self._source.is_unconfirmed(events[0].change.key)

    def _encode_batch(self) -> bytes:
        """Encode and audit the next events. The caller must send them without waiting first."""
        if self.is_finished():
            return b""
        batch = bytearray(self._encode_gap() if self._has_gap else b"")
        if not self._source.can_serve():
            return bytes(batch)
        disclosed: list[KeyEvent] = []
        now_ms = self._now_ms()
        share = MAX_EVENTS_PER_ITERATION // self._source.count_watchers()
        for _ in range(min(share, MAX_BATCH_EVENTS)):
            if len(batch) >= MAX_BATCH_BYTES or not self._has_confirmed_event():
                break
            events, position = self._records[0]
            event = events.popleft()
            if not events:
                self._records.popleft()
                batch += self._format_id(position)
            if self._source.must_withhold(event, now_ms):
                batch += event.lost_text
            else:
                batch += event.text
                if event.has_value:
                    disclosed.append(event)
        if disclosed:
            self._source.audit(disclosed)
        return bytes(batch)

    def _encode_gap(self) -> bytes:
        count, self._overflow_count, self._has_gap = self._overflow_count, 0, False
        event = format_event(b"lost", {"count": count} if count else {})
        # The client reads its keys again after this event, which covers every decided record.
        # Queued events may overwrite what it has read, so it must not resume beyond them.
        position = None if self._records else self._source.position()
        return event if position is None else event + self._format_id(position) + b"\n"

    def _format_id(self, position: Position) -> bytes:
        suffix = "" if self._scope == UNRESTRICTED else f"-{self._scope}"
        return f"id: {position.seq}-{position.hash.hex()[:16]}{suffix}\n".encode()


def _parse_event_id(text: str) -> EventId | None:
    match = _EVENT_ID.fullmatch(text)
    return None if match is None else EventId(int(match[1]), match[2], match[3] or UNRESTRICTED)


class WatchHub(Streams[Watcher]):
    """The subscribers of `GET /watch`."""

    def __init__(self) -> None:
        super().__init__(MAX_WATCHERS, "Too many watchers")
        self.revision = 0  # Increases whenever a record or a snapshot changes the readable data.

    def publish(self, changes: tuple[Change, ...], position: Position) -> None:
        """Queue a committed record's events for all watchers."""
        self.revision += 1
        events = create_events(changes) if self.subscribers else []
        for watcher in self.subscribers:
            if not watcher.ended:
                watcher.enqueue(events, position)

    def end_streams(self, *, only_if_primary_needed: bool) -> None:
        """End streams that this node can no longer serve, so that their clients move on."""
        for watcher in self.subscribers:
            if watcher.needs_primary or not only_if_primary_needed:
                watcher.ended = True
                watcher.wake.set()

    def publish_lost(self) -> None:
        """Notify all watchers that they may have missed changes, as happens after a snapshot."""
        self.revision += 1
        for watcher in self.subscribers:
            watcher.report_gap()
