"""The server-sent events that feed the dashboard.

* `state`: the body of `GET /status`, once per second.
* `keys`: the names of changed keys that the subscriber may list. Values are never sent.
* `rights`: a notice that a policy has changed, so the dashboard must reload its permissions.
* `lines`: the most recent audit entries and then new ones, if the subscriber may read them.

No work is done while no dashboard is open. The peer's dashboard receives the same events through
`transport/peer_proxy.py`, with its user's own token.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Protocol

import msgspec

from secure_store.api.events import EventHub, Subscriber
from secure_store.api.service import VersionInfo
from secure_store.core.changes import Change, Destroy, MarkDeleted, PutPolicy, PutValue
from secure_store.core.policy import Verb
from secure_store.core.tokens import Principal

TELL_S = 0.5
STATE_TURNS = 2
MOST_KEYS = 100  # If more keys have changed, the dashboard reloads its list.
MOST_LINES = 100


class _Numbered(msgspec.Struct):
    seq: int


_numbered = msgspec.json.Decoder(_Numbered)


class Shown(Protocol):
    """The part of the node that the dashboard feed reads."""

    @property
    def node_id(self) -> str:
        """The name of the node."""

    @property
    def audit_seq(self) -> int:
        """The sequence number of the last durable audit entry."""

    def status(self) -> dict[str, object]:
        """Return the body of `GET /status`."""

    def allows(self, principal: Principal, verb: Verb, key: str) -> bool:
        """Return whether the principal may perform `verb` on `key`."""

    def history(self, key: str) -> tuple[VersionInfo, ...] | None:
        """Return the retained versions of a key, or None."""

    async def audit_entries(self, after_seq: int, limit: int) -> list[bytes]:
        """Return raw audit lines after entry `after_seq`."""


class Showing:
    """The publisher of dashboard events."""

    def __init__(self, node: Shown, events: EventHub) -> None:
        self._node = node
        self._events = events
        self._keys: dict[str, None] = {}  # Used as an ordered set.
        self._telling: asyncio.Task[None] | None = None

    def begin(self, subscriber: Subscriber) -> None:
        """Send the initial state to a new subscriber, and start pushing updates."""
        if subscriber.has_requested("state"):
            subscriber.send_event("state", self._node.status())
        if self._telling is None or self._telling.done():
            self._telling = asyncio.create_task(self._tell(), name="pages")

    def changed(self, changes: Sequence[Change]) -> None:
        """Collect the keys that a decided record changes, and announce policy changes."""
        if not self._events.naming("keys"):
            return
        for change in changes:
            match change:
                case PutValue() | MarkDeleted() | Destroy() if len(self._keys) <= MOST_KEYS:
                    self._keys[change.key] = None
                case PutPolicy():
                    for page in self._events.naming("keys"):
                        page.send_event("rights", {})
                case _:
                    pass

    async def _tell(self) -> None:
        turn = 0
        while any(subscriber.kinds is not None for subscriber in self._events.subscribers):
            await asyncio.sleep(TELL_S)
            turn = (turn + 1) % STATE_TURNS
            if turn == 0 and (pages := self._events.naming("state")):
                status = self._node.status()
                for page in pages:
                    page.send_event("state", status)
            self._tell_keys()
            await self._tell_lines()

    def _tell_keys(self) -> None:
        keys, self._keys = list(self._keys), {}
        if not keys:
            return
        has_more = len(keys) > MOST_KEYS
        there = {key: self._is_there(key) for key in keys[:MOST_KEYS]}
        for page in self._events.naming("keys"):
            seen = {
                key: is_there
                for key, is_there in there.items()
                if self._node.allows(page.principal, "list", key)
            }
            if seen or has_more:
                page.send_event("keys", {"there": seen, "more": has_more})

    def _is_there(self, key: str) -> bool:
        versions = self._node.history(key) or ()
        return any(version.readable for version in versions[-1:])

    async def _tell_lines(self) -> None:
        newest = self._node.audit_seq
        pages = [
            page
            for page in self._events.naming("lines")
            if page.line_seq < newest and self._node.allows(page.principal, "audit", "audit")
        ]
        if not pages:
            return
        # A subscriber that falls behind gets the newest entries and a count of the missed ones.
        first = max(0, min(page.line_seq for page in pages), newest - MOST_LINES)
        raw = await self._node.audit_entries(first, MOST_LINES)
        lines = [(_numbered.decode(line).seq, msgspec.Raw(line)) for line in raw]
        for page in pages:
            told = [line for seq, line in lines if seq > page.line_seq]
            missed = 0 if page.line_seq < 0 else max(0, first - page.line_seq)
            page.send_event(
                "lines", {"node": self._node.node_id, "entries": told, "missed": missed}
            )
            page.line_seq = max(lines[-1][0] if lines else newest, page.line_seq)
