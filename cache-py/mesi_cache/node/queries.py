"""Requests to other members that get one response, such as a listing of keys."""

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable
from itertools import count
from typing import Any, cast

from msgspec.structs import replace

from mesi_cache.transport.peers import Peers
from mesi_cache.transport.wire import Query, QueryResponse
from mesi_cache.vendor.nodekit.invariants import InvariantViolation
from mesi_cache.vendor.nodekit.system.tasks import BackgroundTasks

log = logging.getLogger(__name__)

# Of one kind from one member. A sender that has timed out tries again while its query still runs.
MAX_RUNNING_QUERIES = 256
LINK_TIMEOUT_S = 4.0  # How long a response waits for a connection.
POLL_INTERVAL_S = 0.05

type _Handler = Callable[[Any], Awaitable[Any]]


class Queries:
    """Both sides of all queries on one member. Neither a query nor its response is retried."""

    def __init__(self, me: str, peers: Peers, halt: Callable[[], None]) -> None:
        self._me = me
        self._peers = peers
        self._halt = halt
        self._handlers: dict[type, tuple[_Handler, int]] = {}  # Each with its limit, by query type.
        self._running = Counter[tuple[str, type]]()  # By sender and query type.
        self._waiting: dict[tuple[int, type], asyncio.Future[Any]] = {}  # By ID and response type.
        self._request_ids = count(1)
        self._tasks = BackgroundTasks(self._on_failure)
        self.stop = self._tasks.stop

    def serve[Q: Query](
        self,
        query_type: type[Q],
        handler: Callable[[Q], Awaitable[QueryResponse]],
        max_running: int = MAX_RUNNING_QUERIES,
    ) -> None:
        """Respond to the queries of one type with `handler`, and drop those beyond the limit."""
        self._handlers[query_type] = handler, max_running

    async def send[R: QueryResponse](
        self, member: str, query: Query, response_type: type[R], timeout_s: float
    ) -> R | None:
        """Return a member's response, or None after the timeout. This sets the `request_id`."""
        if member == self._me:
            return cast("R", await self._handlers[type(query)][0](query))
        key = next(self._request_ids), response_type
        self._waiting[key] = asyncio.get_running_loop().create_future()
        try:
            async with asyncio.timeout(timeout_s):
                await self._send_when_connected(member, replace(query, request_id=key[0]))
                return cast("R", await self._waiting[key])
        except TimeoutError:
            return None
        finally:
            del self._waiting[key]

    def on_response(self, response: QueryResponse) -> None:
        """Deliver a response if its query is still waiting."""
        future = self._waiting.get((response.request_id, type(response)))
        if future is not None and not future.done():
            future.set_result(response)

    def on_query(self, member: str, query: Query) -> None:
        """Respond to another member in the background."""
        (handler, max_running), key = self._handlers[type(query)], (member, type(query))

        async def respond() -> None:
            await self._send_when_connected(member, await handler(query))

        if self._running[key] < max_running:
            self._running[key] += 1
            self._tasks.spawn(respond()).add_done_callback(lambda _: self._running.subtract([key]))

    async def _send_when_connected(self, member: str, message: Query | QueryResponse) -> None:
        for _ in range(int(LINK_TIMEOUT_S / POLL_INTERVAL_S)):
            if member in self._peers.links.outgoing:
                break
            await asyncio.sleep(POLL_INTERVAL_S)
        self._peers.send(member, message)

    def _on_failure(self, error: BaseException) -> None:
        log.error("cannot respond to another member: %s", error, exc_info=error)
        if isinstance(error, InvariantViolation):
            self._halt()
