"""GET /overview: of all queues those that matter first, so that a page can show 10,000 of them.

Each node looks through the queues that it leads and gives its first; the node that was asked merges
them. Messages a second are those since somebody looked before: nothing is kept while nobody does.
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

AT_ONCE = 100  # queues in a turn of the loop
COUNTED_AFTER_S = 1.0  # messages a second are counted over this time at least
FORGOTTEN_AFTER_S = 60.0
LOOKED_THROUGH_S = 5.0  # by a node with very many queues


class OverviewQuery(Struct, frozen=True, forbid_unknown_fields=True):
    """Queues with `search` in their name; `by`: what the first have most of; `here`: only those
    that the node itself leads."""

    search: Annotated[str, Meta(max_length=256)] = ""
    by: Literal["depth", "age", "rate", "name"] = "depth"
    most: Annotated[int, Meta(ge=1, le=1000)] = 100
    here: bool = False


class QueueInBrief(Struct, forbid_unknown_fields=True):
    """`stored_per_s`: null until it was counted."""

    queue: str
    ready: Size
    in_flight: Size
    delayed: Size
    oldest_age_ms: Size | None
    stored_per_s: float | None
    leader: str = ""


class Overview(Struct, forbid_unknown_fields=True):
    """`matching`: so many queues there are; `messages` in them. `missing`: nodes that did not
    answer, and why. `cpu_ms`: processor time that a node spent on it, at most."""

    queues: list[QueueInBrief]
    matching: Size = 0
    messages: Size = 0
    missing: dict[str, str] = {}
    cpu_ms: float = 0.0


def depth(queue: QueueInBrief) -> int:
    return queue.ready + queue.in_flight + queue.delayed


_ORDER: Mapping[str, Callable[[QueueInBrief], Any]] = {
    "depth": lambda queue: (-depth(queue), queue.queue),
    "age": lambda queue: (-(queue.oldest_age_ms or 0), queue.queue),
    "rate": lambda queue: (-(queue.stored_per_s or 0.0), queue.queue),
    "name": lambda queue: queue.queue,
}


class Overviews:
    """`figures()`: of the queues that this node leads, as GET /queues has them."""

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
        return Route(
            "GET",
            "/overview",
            self.answer,
            "Of all queues those that matter first",
            query=OverviewQuery,
            response_types=(Overview,),
            responses={200: "OK", 400: "Bad input"},
        )

    async def answer(self, call: Request) -> None:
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
        """Messages a second, for whoever looks again."""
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
