"""Server-sent events for `GET /events`.

A client can select event kinds with `kinds`. The dashboard's kinds (`state`, `keys` and `lines`)
are sent only if they are requested. See `node/dashboard_feed.py`.

A stream ends as soon as its token is revoked or expires.
"""

from collections.abc import Callable

from secure_store.core.access.tokens import Principal
from secure_store.vendor.nodekit.http import events


class Subscriber(events.Subscriber):
    """An open event stream.

    Args:
        principal: The client that opened the stream.
        is_valid: Returns whether the client's token is still valid.
        kinds: The requested event kinds. None selects all except the dashboard's.
        now_ms: Returns the cluster time.
    """

    final_message = b"event: end\ndata: {}\n\n"

    def __init__(
        self,
        principal: Principal,
        is_valid: Callable[[], bool],
        kinds: frozenset[str] | None = None,
        *,
        now_ms: Callable[[], int],
    ) -> None:
        super().__init__(kinds)
        self.principal = principal
        self.line_seq = -1  # Sequence number of the last audit entry sent, or -1 at first.
        self.ended = False
        self._is_valid = is_valid
        self._now_ms = now_ms

    def recheck(self) -> None:
        """End the stream if its token is no longer valid."""
        if not self._is_valid():
            self.ended = True
            self.wake.set()

    def is_finished(self) -> bool:
        """Return whether the stream must end."""
        return self.ended or not self._is_valid()

    async def take(self, timeout_s: float) -> bytes:
        """Wait for data, but no longer than the token is valid."""
        # This is negative if the token never expires, or was renewed after the stream started.
        remaining_s = (self.principal.expires_ms - self._now_ms()) / 1000
        if remaining_s > 0:
            timeout_s = min(timeout_s, remaining_s)
        data = await super().take(timeout_s)
        # A renewal may have moved the expiry time into the wait.
        return data if self.ended or self._is_valid() else b""


class EventHub(events.Streams[Subscriber]):
    """The subscribers of `GET /events`."""

    def publish(self, kind: str, **fields: object) -> None:
        """Queue an event for all interested subscribers, without blocking."""
        for subscriber in self.subscribers:
            if subscriber.wants(kind):
                subscriber.send_event(kind, fields)

    def subscribers_of(self, kind: str) -> list[Subscriber]:
        """Return the subscribers that explicitly requested this kind."""
        return [subscriber for subscriber in self.subscribers if subscriber.has_requested(kind)]
