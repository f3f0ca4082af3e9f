"""The client's side of a watch: its starting position, and its reconnections.

Programs create a watch, read their keys, and then apply the changes. That is correct only if the
watch starts before the reads. The client therefore obtains the watch's position first. If it
cannot, the reads proceed, and the watch begins with a `lost` event.

A node sends the position immediately, because a disconnect before the first event would otherwise
lose changes. Reads and writes of keys wait for that position, so no response has to carry one.
"""

import logging
import threading
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, suppress

import msgspec

from secure_store.client.errors import SecureError, WrongService
from secure_store.client.models import Change
from secure_store.client.session import ClientClosedError, Session
from secure_store.vendor.nodekit.client.streams import Event
from secure_store.vendor.nodekit.formats.json_codec import decode_exactly

log = logging.getLogger(__name__)

BACKOFF_RANGE_S = (0.02, 0.5)  # The pause after a stream that ended without an event.
START_POLL_INTERVAL_S = 0.01  # Callers poll, because they may run on different event loops.


class Watch:
    """The state of one call of `SecureClient.watch`."""

    def __init__(self, session: Session, build_target: Callable[[], str], last_id: str) -> None:
        self._session = session
        self._build_target = build_target  # Raises an error if the prefix is invalid.
        self._last_id = last_id  # The position to resume at, or "" until a node has sent one.
        self._has_gap = False  # Whether to yield `lost` as soon as a stream is open.
        self._is_started = bool(last_id)  # Whether `start` has nothing more to wait for.
        # Acquired by the caller that makes the first connection, and never released.
        self._first_connection = threading.Lock()
        self._open_stream: AsyncGenerator[Event] | None = None  # Left open by `start`.

    async def start(self, *, keep_stream: bool = False) -> None:
        """Make sure that the watch reports every change from now on, or begins with `lost`.

        With `keep_stream`, the iterator reuses the stream, and the caller must call `close`. The
        asyncio client cannot use that, because its iterator may run on another event loop.
        """
        if self._is_started:
            return
        try:
            if self._first_connection.acquire(blocking=False):
                await self._fetch_position(keep_stream=keep_stream)
            else:
                remaining_s = self._session.primary_wait_s
                while remaining_s > 0 and not self._is_started:
                    await self._session.sleep(START_POLL_INTERVAL_S)
                    remaining_s -= START_POLL_INTERVAL_S
        except (SecureError, ClientClosedError, TypeError, ValueError) as error:
            # The iterator connects again, and raises the error if it persists.
            log.debug("cannot determine where the watch starts: %s", error)
        finally:
            if not self._is_started:
                self._has_gap = self._is_started = True

    async def _fetch_position(self, *, keep_stream: bool) -> None:
        events = await self._session.open_watch(self._build_target(), "", is_brief=True)
        try:
            event = await anext(events, None)
            if event is not None and not event.kind and not self._is_started:
                self._last_id, self._is_started = event.id, True
                self._open_stream = events if keep_stream else None
        finally:
            if self._open_stream is None:
                await events.aclose()

    async def changes(self, *, exact: bool) -> AsyncGenerator[Change]:
        """Yield the changes, and reconnect whenever the stream ends."""
        if not self._first_connection.acquire(blocking=False):
            await self.start()
        shortest_s, longest_s = BACKOFF_RANGE_S
        pause_s = 0.0
        try:
            while True:
                async with aclosing(await self._connect()) as events:
                    with suppress(ClientClosedError):  # The next `open_watch` reports it.
                        async for event in events:
                            if event.kind == "end":
                                continue
                            pause_s, self._last_id = 0.0, event.id or self._last_id
                            self._is_started = True
                            if self._has_gap:
                                self._has_gap = False
                                yield Change("lost")
                            if event.kind:  # An event without a kind only carries the position.
                                yield _parse_change(event, exact=exact)
                await self._session.sleep(pause_s)
                pause_s = min(longest_s, max(shortest_s, 2 * pause_s))
        finally:
            self._is_started = True  # No request needs to wait for a watch that has ended.

    async def close(self) -> None:
        """Close the stream that `start` has left open, if the iteration never began."""
        if self._open_stream is not None:
            await self._open_stream.aclose()

    async def _connect(self) -> AsyncGenerator[Event]:
        events, self._open_stream = self._open_stream, None
        return events or await self._session.open_watch(self._build_target(), self._last_id)


def _parse_change(event: Event, *, exact: bool) -> Change:
    decode = decode_exactly if exact else msgspec.json.decode
    try:
        fields = {**decode((event.data or "{}").encode()), "kind": event.kind, "id": event.id}
        return msgspec.convert(fields, Change)
    except (msgspec.MsgspecError, TypeError) as e:
        raise WrongService(f"received a malformed watch event: {e}", definite=True) from None
