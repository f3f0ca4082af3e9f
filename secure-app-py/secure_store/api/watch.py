"""Server-sent events for `GET /watch`: the committed changes to the keys under a prefix.

Read permission is checked for every event. The last event of each log record carries the record's
`id`. A client that reconnects to either node with `Last-Event-ID` receives the changes that it
missed. If those changes were trimmed from the log, or the log has diverged, the client receives a
`lost` event instead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

import msgspec

from secure_store.api.events import Subscriber
from secure_store.core.changes import Change, Destroy, KeySettings, MarkDeleted, PutValue
from secure_store.core.large_values import MANIFEST_MARK
from secure_store.core.records import Position
from secure_store.core.tokens import Principal
from secure_store.vendor.nodekit.http.events import Streams

MAX_WATCHERS = 256
LOST_EVENT = b"event: lost\ndata: {}\n\n"


class Watcher(Subscriber):
    """An open watch stream. `may_read(key)` is called for every event.

    If `needs_primary` is true, the stream ends when this node is no longer the primary.
    """

    def __init__(
        self,
        prefix: str,
        may_read: Callable[[str], bool],
        is_valid: Callable[[], bool],
        principal: Principal,
        *,
        now_ms: Callable[[], int],
        needs_primary: bool = False,
    ) -> None:
        super().__init__(principal, is_valid, now_ms=now_ms)
        self.prefix = prefix
        self.may_read = may_read
        self.needs_primary = needs_primary
        self.resumed_seq = 0  # The client has already received the records up to this one.

    def format_events(self, changes: Iterable[Change], position: Position) -> bytes:
        """Encode the events of one record that this watcher may see."""
        if position.seq <= self.resumed_seq:
            return b""
        lines = [
            line
            for change in changes
            if isinstance(change, PutValue | MarkDeleted | Destroy)
            and change.key.startswith(self.prefix)
            and self.may_read(change.key)
            and (line := _format_event(change))
        ]
        if not lines:
            return b""
        lines[-1] = b"id: %s\n%s" % (event_id(position), lines[-1])
        return b"".join(lines)


def event_id(position: Position) -> bytes:
    """Return a record's event ID: its sequence number and 16 hex digits of its hash."""
    return b"%d-%s" % (position.seq, position.hash.hex()[:16].encode())


def parse_event_id(text: str) -> tuple[int, str] | None:
    """Return the sequence number and hash digits of an event ID, or None if it is malformed."""
    number, dash, digits = text.partition("-")
    is_valid = (
        dash and number.isascii() and number.isdigit() and len(number) <= 18 and len(digits) == 16
    )
    return (int(number), digits) if is_valid else None


def _format_event(change: PutValue | MarkDeleted | Destroy) -> bytes:
    data: dict[str, object] = {"key": change.key, "version": change.version}
    match change:
        case PutValue() if change.value.startswith(MANIFEST_MARK):
            kind, data["value"], data["too_large"] = b"set", None, True
        case PutValue():
            kind, data["value"] = b"set", msgspec.Raw(change.value)
        case MarkDeleted(settings=KeySettings()):
            return b""  # A settings change affects no version.
        case MarkDeleted():
            kind = b"delete" if change.deleted_ms else b"undelete"
        case Destroy():
            kind = b"destroy"
    return b"event: %s\ndata: %s\n\n" % (kind, msgspec.json.encode(data))


class WatchHub(Streams[Watcher]):
    """The subscribers of `GET /watch`."""

    def __init__(self) -> None:
        super().__init__(MAX_WATCHERS, "Too many watchers")

    def publish(self, changes: tuple[Change, ...], position: Position) -> None:
        """Queue a committed record's events for all watchers."""
        for watcher in self.subscribers:
            if not watcher.ended and (lines := watcher.format_events(changes, position)):
                watcher.put(lines)

    def end_streams(self, *, only_if_primary_needed: bool) -> None:
        """End streams that this node can no longer serve, so that their clients move on."""
        for watcher in self.subscribers:
            if watcher.needs_primary or not only_if_primary_needed:
                watcher.ended = True
                watcher.wake.set()

    def publish_lost(self) -> None:
        """Notify all watchers that they may have missed changes, as happens after a snapshot."""
        for watcher in self.subscribers:
            watcher.resumed_seq = 0  # The snapshot may belong to another history.
            watcher.put(LOST_EVENT)
