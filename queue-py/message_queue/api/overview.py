"""`GET /overview`: the top queues of the cluster by depth, age, rate or name.

This route lets the dashboard handle clusters with 10,000 queues. Each node ranks the queues that it
leads and returns its top entries. The node that received the request merges them.

Write rates are computed from the difference between two requests, so a node keeps no state for them
while no client is polling.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from heapq import nsmallest
from itertools import islice
from time import monotonic, thread_time
from typing import Annotated, Any, Literal
from urllib.parse import urlencode

import msgspec
from msgspec import Meta, Struct

from message_queue.api.response_schemas import Size
from message_queue.api.schemas import read_query
from message_queue.vendor.nodekit.http.request import Request
from message_queue.vendor.nodekit.http.routes import Route
from message_queue.vendor.nodekit.peers.proxy import PeerProxy, PeerQueryError

AT_ONCE = 100  # Queues examined per event loop iteration.
COUNTED_AFTER_S = 1.0
FORGOTTEN_AFTER_S = 60.0
LOOKED_THROUGH_S = 5.0  # Long enough for a node with very many queues.


class OverviewQuery(Struct, frozen=True, forbid_unknown_fields=True):
    """Query parameters of `GET /overview`.

    `search` filters by a substring of the name, `by` selects the sort order, and `most` limits the
    number of results. With `here`, only the queues that this node leads are considered.
    """

    search: Annotated[str, Meta(max_length=256)] = ""
    by: Literal["depth", "age", "rate", "name"] = "depth"
    most: Annotated[int, Meta(ge=1, le=1000)] = 100
    here: bool = False


class QueueInBrief(Struct, forbid_unknown_fields=True):
    """The main statistics of a queue. `stored_per_s` is null until it has been measured."""

    queue: str
    ready: Size
    in_flight: Size
    delayed: Size
    oldest_age_ms: Size | None
    stored_per_s: float | None
    leader: str = ""


class Overview(Struct, forbid_unknown_fields=True):
    """The top queues, with totals for all queues that match the search.

    `matching` is the number of such queues, and `messages` is the number of messages in them.
    `missing` maps each node that did not respond to the reason. `cpu_ms` is the most CPU time that
    any one node spent on the request.
    """

    queues: list[QueueInBrief]
    matching: Size = 0
    messages: Size = 0
    missing: dict[str, str] = {}
    cpu_ms: float = 0.0


def depth(queue: QueueInBrief) -> int:
    """Return the total number of messages in a queue."""
    return queue.ready + queue.in_flight + queue.delayed


_ORDER: Mapping[str, Callable[[QueueInBrief], Any]] = {
    "depth": lambda queue: (-depth(queue), queue.queue),
    "age": lambda queue: (-(queue.oldest_age_ms or 0), queue.queue),
    "rate": lambda queue: (-(queue.stored_per_s or 0.0), queue.queue),
    "name": lambda queue: queue.queue,
}


class Overviews:
    """The handler of `GET /overview`.

    `local_stats` yields the statistics of the queues that this node leads, in the format of
    `GET /queues`.
    """

    def __init__(
        self, name: str, figures: Callable[[], Iterable[dict[str, Any]]], neighbours: PeerProxy
    ) -> None:
        self._name = name
        self._figures = figures
        self._neighbours = neighbours
        self._arrived: dict[str, int] = {}
        self._counted_s = 0.0
        self._rates: dict[str, float] = {}
        self._forgetting: asyncio.TimerHandle | None = None

    def route(self) -> Route:
        """Return the route for this handler."""
        return Route(
            "GET",
            "/overview",
            self.answer,
            "List the top queues by depth, age, rate or name",
            query=OverviewQuery,
            response_types=(Overview,),
            responses={200: "OK", 400: "Invalid request"},
        )

    async def answer(self, call: Request) -> None:
        """Rank the local queues, merge in those of the other nodes, and respond."""
        query = read_query(call.target, OverviewQuery)
        found = await self._here(query)
        if not query.here:
            asked = {"search": query.search, "by": query.by, "most": query.most, "here": "true"}
            target = f"/overview?{urlencode(asked)}"
            for name, _, said in await self._neighbours.query_all(call, target, LOOKED_THROUGH_S):
                if isinstance(said, PeerQueryError):
                    found.missing[name] = str(said)
                    continue
                theirs = msgspec.convert(said, Overview)
                found.queues += theirs.queues
                found.matching += theirs.matching
                found.messages += theirs.messages
                found.cpu_ms = max(found.cpu_ms, theirs.cpu_ms)
            found.queues = nsmallest(query.most, found.queues, key=_ORDER[query.by])
        call.respond(msgspec.json.encode(found))

    async def _here(self, query: OverviewQuery) -> Overview:
        found = Overview([])
        sought, order = query.search.casefold(), _ORDER[query.by]
        arrived: dict[str, int] = {}
        figures = iter(self._figures())
        since_s = thread_time()
        while some := list(islice(figures, AT_ONCE)):
            arrived.update((q["queue"], q["arrived"]) for q in some)
            seen = [self._brief(q) for q in some if sought in q["queue"].casefold()]
            found.matching += len(seen)
            found.messages += sum(map(depth, seen))
            found.queues = nsmallest(query.most, found.queues + seen, key=order)
            found.cpu_ms += (thread_time() - since_s) * 1000
            await asyncio.sleep(0)
            since_s = thread_time()
        self._count(arrived)
        return found

    def _brief(self, figures: dict[str, Any]) -> QueueInBrief:
        name = figures["queue"]
        return QueueInBrief(
            name,
            figures["ready"],
            figures["in_flight"],
            figures["delayed"],
            figures["oldest_age_ms"],
            self._rates.get(name),
            self._name,
        )

    def _count(self, arrived: dict[str, int]) -> None:
        """Compute the write rates since the previous sample, for use in the next response."""
        now_s = monotonic()
        passed_s = now_s - self._counted_s
        if passed_s < COUNTED_AFTER_S:
            return
        self._rates = {
            name: max(0, count - self._arrived[name]) / passed_s
            for name, count in arrived.items()
            if name in self._arrived
        }
        self._arrived, self._counted_s = arrived, now_s
        if self._forgetting is not None:
            self._forgetting.cancel()
        self._forgetting = asyncio.get_running_loop().call_later(FORGOTTEN_AFTER_S, self._forget)

    def _forget(self) -> None:
        self._arrived, self._rates, self._forgetting = {}, {}, None
