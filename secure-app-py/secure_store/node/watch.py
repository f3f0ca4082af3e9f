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
from typing import NamedTuple

from secure_store.core.access.policy import CompiledRules
from secure_store.core.access.tokens import Principal
from secure_store.core.access.watch_scope import UNRESTRICTED, compute_scope
from secure_store.core.keyspace import kv
from secure_store.core.keyspace.changes import Change, PutValue
from secure_store.core.replication.records import Position
from secure_store.node.audit_access import AuditAccess
from secure_store.node.authorizer import Authorizer
from secure_store.node.disk_monitor import DiskMonitor
from secure_store.node.events import Subscriber
from secure_store.node.key_reader import KeyReader
from secure_store.node.results import Availability
from secure_store.node.routing import Routing
from secure_store.node.watch_events import KeyEvent, create_events, format_event
from secure_store.storage.audit.audit_log import AuditLog
from secure_store.vendor.nodekit.http.events import Streams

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
        hub: WatchHub,
        principal: Principal,
        is_valid: Callable[[], bool],
        *,
        prefix: str,
        remote: str,
        request_id: str,
        needs_primary: bool,
    ) -> None:
        super().__init__(principal, is_valid, now_ms=hub.reader.clock.now_ms)
        self.needs_primary = needs_primary
        self._hub = hub
        self._prefix = prefix
        self._remote = remote
        self._request_id = request_id
        # The rules from which the scope was computed. Every login checks the scope, so it is
        # computed again only if they have changed.
        self._scope_rules: list[CompiledRules] = []
        self._scope = UNRESTRICTED  # The scope under which all queued changes were selected.
        self._resumed_seq = 0  # The client has already received the records up to this one.
        # The unsent events of each record, oldest first. No record's queue is empty.
        self._records: deque[tuple[deque[KeyEvent], Position]] = deque()
        self._has_gap = False  # Whether the next event must be `lost`.
        self._overflow_count = 0  # The records that a full queue has dropped since the last `lost`.

    def start(self, last_id: str) -> bytes:
        """Return the position for a new watch, or the first events that a resumed one missed."""
        self._update_scope()
        if not last_id and (position := self._hub.reader.position()) is not None:
            return self._format_id(position) + b"\n"
        event = _parse_event_id(last_id)
        if (
            event is None
            or event.scope not in (UNRESTRICTED, self._scope)
            or (records := self._hub.reader.records_after(event.seq, event.hash_digits)) is None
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
        keys = {event.change.key for event in events if event.change.key.startswith(self._prefix)}
        keys = keys and self._hub.authorizer.select_allowed(self.principal, "read", keys)
        if keys:
            self._records.append((deque(e for e in events if e.change.key in keys), position))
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
        if not self.ended and self._update_scope():
            self.report_gap()

    def _update_scope(self) -> bool:
        """Follow the token's current rules, and return whether the scope has changed."""
        policies, previous = self._hub.reader.view.policies, self._scope
        role_sets = self._hub.authorizer.role_sets(self.principal)
        if (rules := list(map(policies.compiled, role_sets))) != self._scope_rules:
            self._scope = compute_scope(self._prefix, map(policies.rules, role_sets))
            self._scope_rules = rules
        return self._scope != previous

    async def take(self, timeout_s: float) -> bytes:
        """Wait for events and return a batch of them, or a keepalive comment after the timeout."""
        keepalive = b""
        if self._has_gap or (self._has_confirmed_event() and self._hub.can_serve()):
            await asyncio.sleep(0)  # A long backlog must not block the event loop.
        else:
            keepalive = await super().take(timeout_s)
        return self._encode_batch() or keepalive

    def _has_confirmed_event(self) -> bool:
        if not self._records:
            return False
        events, _ = self._records[0]
        return not self._hub.reader.is_unconfirmed(events[0].change.key)

    def _encode_batch(self) -> bytes:
        """Encode and audit the next events. The caller must send them without waiting first."""
        if self.is_finished():
            return b""
        batch = bytearray(self._encode_gap() if self._has_gap else b"")
        if not self._hub.can_serve():
            return bytes(batch)
        disclosed: list[KeyEvent] = []
        now_ms = self._now_ms()
        share = MAX_EVENTS_PER_ITERATION // len(self._hub.subscribers)
        for _ in range(min(share, MAX_BATCH_EVENTS)):
            if len(batch) >= MAX_BATCH_BYTES or not self._has_confirmed_event():
                break
            events, position = self._records[0]
            event = events.popleft()
            if not events:
                self._records.popleft()
                batch += self._format_id(position)
            if self._hub.must_withhold(event, now_ms):
                batch += event.lost_text
            else:
                batch += event.text
                if event.has_value:
                    disclosed.append(event)
        if disclosed:
            self._audit(disclosed)
        return bytes(batch)

    def _audit(self, events: Sequence[KeyEvent]) -> None:
        """Record in the audit log that these values are being sent."""
        for event in events:
            event.audit_key = event.audit_key or self._hub.audit_access.audit_key(event.change.key)
        self._hub.audit.append(
            "watch/values",
            addr=self._remote,
            outcome="allowed",
            request_id=self._request_id,
            status=200,
            who=self.principal.name,
            key=" ".join(event.audit_key for event in events),
            name=self.principal.token_name,
            roles=",".join(self.principal.roles),
            detail="versions=" + ",".join(str(event.change.version) for event in events),
        )

    def _encode_gap(self) -> bytes:
        count, self._overflow_count, self._has_gap = self._overflow_count, 0, False
        event = format_event(b"lost", {"count": count} if count else {})
        # The client reads its keys again after this event, which covers every decided record.
        # Queued events may overwrite what it has read, so it must not resume beyond them.
        position = None if self._records else self._hub.reader.position()
        return event if position is None else event + self._format_id(position) + b"\n"

    def _format_id(self, position: Position) -> bytes:
        suffix = "" if self._scope == UNRESTRICTED else f"-{self._scope}"
        return f"id: {position.seq}-{position.hash.hex()[:16]}{suffix}\n".encode()


def _parse_event_id(text: str) -> EventId | None:
    match = _EVENT_ID.fullmatch(text)
    return None if match is None else EventId(int(match[1]), match[2], match[3] or UNRESTRICTED)


class WatchHub(Streams[Watcher]):
    """The subscribers of `GET /watch`, and the checks that they share."""

    def __init__(
        self,
        reader: KeyReader,
        authorizer: Authorizer,
        routing: Routing,
        audit: AuditLog,
        audit_access: AuditAccess,
        disk: DiskMonitor,
    ) -> None:
        super().__init__(MAX_WATCHERS, "Too many watchers")
        self.reader = reader
        self.authorizer = authorizer
        self.audit = audit
        self.audit_access = audit_access
        self._routing = routing
        self._disk = disk
        self._revision = 0  # Increases whenever a record or a snapshot changes the readable data.

    def publish(self, changes: tuple[Change, ...], position: Position) -> None:
        """Queue a committed record's events for all watchers."""
        self._revision += 1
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
        self._revision += 1
        for watcher in self.subscribers:
            watcher.report_gap()

    def can_serve(self) -> bool:
        """Return False if every read would get a 503."""
        return (
            self._routing.availability() is Availability.SERVING
            and self.audit.unavailable_reason() is None
        )

    def must_withhold(self, event: KeyEvent, now_ms: int) -> bool:
        """Return whether the event sets a value that a read would no longer return."""
        if not isinstance(event.change, PutValue):
            return False
        if event.checked_revision != self._revision:
            event.readable_version = self._find_readable(event.change, now_ms)
            event.checked_revision = self._revision
        return event.readable_version is None or not event.readable_version.is_readable(now_ms)

    def _find_readable(self, change: PutValue, now_ms: int) -> kv.Version | None:
        """Return the change's version if a read of that version returns the change's value."""
        try:
            if self.reader.is_readable(change.key, change.version, change.value):
                return kv.find_readable(self.reader.view.state(change.key), change.version, now_ms)
        except Exception as error:
            # After damage, the client receives `lost`, and its read of the key reports the error.
            if not self._disk.report_error(error):
                raise
        return None
