"""The events that `GET /watch` sends for the changes in a log record."""

from collections.abc import Iterable
from functools import cached_property

import msgspec

from secure_store.core.keyspace.changes import Change, Destroy, MarkDeleted, PutValue
from secure_store.core.keyspace.kv import KeyChange, Version
from secure_store.core.keyspace.large_values import MANIFEST_MARK


class KeyEvent:
    """A change to one key. All watchers share a live event, so its checks are not repeated.

    Attributes:
        has_value: Whether `text` contains a secret.
        readable_version: The version that a `PutValue` created, if a read returned the change's
            value at the last check. Until another record is decided, only expiry can change that.
        checked_revision: The `WatchHub`'s revision at the last check, or -1 before the first check.
        audit_key: The key's name in the audit log, or "" until the value is first sent.
    """

    def __init__(self, change: KeyChange) -> None:
        self.change = change
        self.has_value = isinstance(change, PutValue) and not change.value.startswith(MANIFEST_MARK)
        self.readable_version: Version | None = None
        self.checked_revision = -1
        self.audit_key = ""

    @cached_property
    def text(self) -> bytes:
        """The encoded event. For a `PutValue`, send it only while the version is readable."""
        match change := self.change:
            case PutValue() if self.has_value:
                return self._format(b"set", value=msgspec.Raw(change.value))
            case PutValue():
                return self._format(b"set", value=None, too_large=True)
            case MarkDeleted():
                return self._format(b"delete" if change.deleted_ms else b"undelete")
            case Destroy():
                return self._format(b"destroy")

    @cached_property
    def lost_text(self) -> bytes:
        """The event for an unreadable version. Clients would decode a valueless `set` as null."""
        return self._format(b"lost")

    def _format(self, kind: bytes, **fields: object) -> bytes:
        change = self.change
        return format_event(kind, {"key": change.key, "version": change.version, **fields})


def create_events(changes: Iterable[Change]) -> list[KeyEvent]:
    """Return an event for each change to a key's versions. A change of settings has no event."""
    return [
        KeyEvent(change)
        for change in changes
        if isinstance(change, KeyChange)
        and not (isinstance(change, MarkDeleted) and change.settings is not None)
    ]


def format_event(kind: bytes, data: object) -> bytes:
    """Encode a server-sent event with JSON data."""
    return b"event: %s\ndata: %s\n\n" % (kind, msgspec.json.encode(data))
