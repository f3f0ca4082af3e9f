"""GET /events: what happens in the node, as server-sent events.

Who names `kinds` gets only those. Some are for pages, which name them (node/dashboard_feed.py): `state`, `keys`
and `lines`.

A stream lives no longer than the token that opened it: it ends when that is revoked (`recheck`),
and at the moment it expires.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from secure_store.core.tokens import Principal
from secure_store.vendor.nodekit.http import events


class Subscriber(events.Subscriber):
    """One open stream of `principal`. `is_valid()`: whether its token may still be used; `kinds`:
    None for all but those that are for pages."""

    farewell = b"event: end\ndata: {}\n\n"

    def __init__(
        self,
        principal: Principal,
        is_valid: Callable[[], bool],
        kinds: frozenset[str] | None = None,
    ) -> None:
        super().__init__(kinds)
        self.principal = principal
        self.line_seq = -1  # the last line of the audit log that it was told
        self.ended = False
        self._is_valid = is_valid

    def recheck(self) -> None:
        """Tokens have changed: it ends now if its own is no longer valid."""
        if not self._is_valid():
            self.ended = True
            self.wake.set()

    def is_over(self) -> bool:
        return self.ended or not self._is_valid()

    async def take(self, within_s: float) -> bytes:
        if expires_ms := self.principal.expires_ms:
            within_s = min(within_s, expires_ms / 1000 - time.time())
        return await super().take(within_s)


class EventHub(events.Streams[Subscriber]):
    """Fan-out to subscribers. `publish` never waits."""

    def publish(self, kind: str, **fields: object) -> None:
        """Send `{"kind": …, **fields}` to everyone who listens; free when nobody does."""
        for subscriber in self.subscribers:
            if subscriber.wants(kind):
                subscriber.send_event(kind, fields)

    def naming(self, kind: str) -> list[Subscriber]:
        """Those who have asked for this kind."""
        return [subscriber for subscriber in self.subscribers if subscriber.has_requested(kind)]
