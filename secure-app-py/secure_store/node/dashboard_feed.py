"""What the page at / is told of this node, while somebody looks at it.

* `state`, every second: the body of GET /status;
* `keys`: those that have changed, to who may list them. Never a value. `rights`: policies have
  changed, and with them what the page may show;
* `lines`: the audit log as it is written, to who may read it; first its last lines.

Nothing happens here while no page is open. The page of the other node gets the same by asking this
one with its reader's own token (transport/peer_proxy.py).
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
STATE_TURNS = 2  # the state is told every so many times
MOST_KEYS = 100  # told at once; with more of them pages load their list anew
MOST_LINES = 100


class _Numbered(msgspec.Struct):
    seq: int


_numbered = msgspec.json.Decoder(_Numbered)


class Shown(Protocol):
    """The node, as far as pages show it."""

    @property
    def node_id(self) -> str: ...

    @property
    def audit_seq(self) -> int: ...

    def status(self) -> dict[str, object]: ...

    def allows(self, principal: Principal, verb: Verb, key: str) -> bool: ...

    def history(self, key: str) -> tuple[VersionInfo, ...] | None: ...

    async def audit_entries(self, after_seq: int, limit: int) -> list[bytes]: ...


class Showing:
    """Tells the pages."""

    def __init__(self, node: Shown, events: EventHub) -> None:
        self._node = node
        self._events = events
        self._keys: dict[str, None] = {}  # that have changed
        self._telling: asyncio.Task[None] | None = None

    def begin(self, subscriber: Subscriber) -> None:
        """A page has come."""
        if subscriber.has_requested("state"):
            subscriber.send_event("state", self._node.status())
        if self._telling is None or self._telling.done():
            self._telling = asyncio.create_task(self._tell(), name="pages")

    def changed(self, changes: Sequence[Change]) -> None:
        """A record was decided."""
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
        # Who reads more slowly than the log grows sees its end, and how much he has missed.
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
