"""The suppression of repeated requests for keys, while the first response is still on its way."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from mesi_cache.core.messages import PageRequest, RecordRequest
from mesi_cache.core.replication_messages import CopyRequest
from mesi_cache.transport.peers import Peers
from mesi_cache.vendor.nodekit.system.tasks import BackgroundTasks

PAGE_TRANSIT_S = 2.0  # How long a page that has been sent may take to arrive.


class Exports:
    """The requests of other members that this member is serving.

    A member repeats its request until the response arrives. If each repetition were served, a slow
    disk or link would get more work and become slower still.
    """

    def __init__(self, peers: Peers, tasks: BackgroundTasks) -> None:
        self._peers = peers
        self._tasks = tasks
        self._in_flight: set[object] = set()

    def start[T: CopyRequest | PageRequest | RecordRequest](
        self, member: str, request: T, respond: Callable[[str, T], Coroutine[Any, Any, None]]
    ) -> None:
        """Run `respond` in the background, unless the same request is in flight."""
        # A response is lost with its connection, so a request on a new one is served again.
        export = member, request, self._peers.connection_counts[member]

        async def run() -> None:
            await respond(member, request)
            if not isinstance(request, RecordRequest):  # A key may be needed twice.
                await asyncio.sleep(PAGE_TRANSIT_S)
            self._in_flight.remove(export)

        if export not in self._in_flight:
            self._in_flight.add(export)
            self._tasks.spawn(run())
