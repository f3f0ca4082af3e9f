"""`GET /overview`: the top queues of the cluster by depth, age, rate or name.

This route lets the dashboard handle clusters with 10,000 queues. Each node ranks the queues that it
leads and returns its top entries. The node that received the request merges them. A queue's *depth*
is the number of messages in it.

Rates are computed from the difference between two requests, so a node keeps no state for them
while no client is polling.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from heapq import nlargest, nsmallest
from itertools import batched
from operator import itemgetter
from time import monotonic, thread_time
from typing import Annotated, Any, Literal
from urllib.parse import urlencode

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType

from message_queue.api.access import Access, Scope
from message_queue.api.response_schemas import Size
from message_queue.api.schemas import read_query
from message_queue.core.delivery.diagnosis import STUCK_WORK
from message_queue.transport.step_scheduler import CHUNK_SIZE
from message_queue.vendor.nodekit.http.request import Request
from message_queue.vendor.nodekit.http.routes import Route
from message_queue.vendor.nodekit.peers.proxy import PeerProxy, PeerQueryError

MIN_RATE_INTERVAL_S = 1.0
RATE_EXPIRY_S = 60.0
MAX_STALLED = 3
PEER_TIMEOUT_S = 5.0  # Long enough for a node with very many queues.


class OverviewQuery(Struct, frozen=True, forbid_unknown_fields=True):
    """Query parameters of `GET /overview`.

    Attributes:
        search: Consider only the queues whose name contains this text. Example: "job"
        by: The sort order.
        most: The maximum number of queues. Example: 100
        here: Whether to consider only the queues that this node leads.
        explain: Whether to add `stalled`, and the fields that explain each queue's backlog.
    """

    search: Annotated[str, Meta(max_length=256)] = ""
    by: Literal["depth", "age", "rate", "name"] = "depth"
    most: Annotated[int, Meta(ge=1, le=1000)] = 100
    here: bool = False
    explain: bool = False


class QueueSummary(Struct, forbid_unknown_fields=True):
    """The main statistics of a queue.

    Attributes:
        queue: The name of the queue. Example: "jobs"
        ready: The number of messages that wait for a consumer. Example: 12
        in_flight: The number of leased messages. Example: 2
        delayed: The number of messages whose delay has not ended. Example: 0
        oldest_age_ms: The age of the oldest message, or null if the queue is empty. Example: 4200
        stored_per_s: The rate of new messages, or null until it has been measured. Example: 2.5
        leader: The ID of the node that leads the queue. Example: "nodeA"
        acked_per_s: The rate of acks, or null until it has been measured. Example: 2.5
        failed_per_s: The same for nacks and expired leases. Example: 0.0
        consumers: As in `GET /queues`. Example: 2
        stalled_ms: As in `GET /queues`. Example: 150
        cause: As in `GET /queues`. Example: "No consumer is receiving from this queue."
    """

    queue: str
    ready: Size
    in_flight: Size
    delayed: Size
    oldest_age_ms: Size | None
    stored_per_s: float | None
    leader: str = ""
    acked_per_s: float | UnsetType | None = UNSET
    failed_per_s: float | UnsetType | None = UNSET
    consumers: Size | UnsetType = UNSET
    stalled_ms: Size | UnsetType = UNSET
    cause: str | UnsetType | None = UNSET


class Overview(Struct, forbid_unknown_fields=True):
    """The top queues, with totals for all queues that match the search.

    Attributes:
        queues: The top queues, in the requested order.
        matching: The number of queues that match the search. Example: 3
        messages: The number of messages in those queues. Example: 14
        missing: The reason for each node that did not respond, by its ID. Example: {"nodeB": "no
            answer in time"}
        cpu_ms: The most CPU time that any one node spent on the request. Example: 0.4
        stalled: Up to three of the queues that have stalled longest. Those whose `cause` reports
            an overdue job or expiring leases come first, even if their `stalled_ms` is 0.
            `search` does not apply.
    """

    queues: list[QueueSummary]
    matching: Size = 0
    messages: Size = 0
    missing: dict[str, str] = {}
    cpu_ms: float = 0.0
    stalled: list[QueueSummary] | UnsetType = UNSET

    def add_stalled(self, queues: Iterable[QueueSummary]) -> None:
        """Keep the queues that are stuck or have stalled longest in `stalled`."""
        if candidates := [q for q in (*(self.stalled or ()), *queues) if any(_stall_rank(q))]:
            self.stalled = nlargest(MAX_STALLED, candidates, key=_stall_rank)


def _stall_rank(queue: QueueSummary) -> tuple[bool, int]:
    """Return whether a queue's cause reports stuck work, and for how long the queue has stalled."""
    return bool(STUCK_WORK.search(queue.cause or "")), queue.stalled_ms or 0


def depth(queue: QueueSummary) -> int:
    """Return the total number of messages in a queue."""
    return queue.ready + queue.in_flight + queue.delayed


_IDLE_RATES = [0.0, 0.0, 0.0]
_get_counters = itemgetter("arrived", "acked", "failed")
_SORT_KEYS: Mapping[str, Callable[[QueueSummary], Any]] = {
    "depth": lambda queue: (-depth(queue), queue.queue),
    "age": lambda queue: (-(queue.oldest_age_ms or 0), queue.queue),
    "rate": lambda queue: (-(queue.stored_per_s or 0.0), queue.queue),
    "name": lambda queue: queue.queue,
}


class OverviewHandler:
    """The handler of `GET /overview`.

    `local_stats` and `explain` are `local_queue_stats` and `explain_queues` of `NodeService`.
    """

    def __init__(
        self,
        name: str,
        local_stats: Callable[[], Iterable[dict[str, Any]]],
        explain: Callable[[Iterable[str]], Mapping[str, dict[str, Any]]],
        peers: PeerProxy,
        access: Access,
    ) -> None:
        self._name = name
        self._local_stats = local_stats
        self._explain = explain
        self._peers = peers
        self._access = access
        self._counters: dict[str, tuple[int, ...]] = {}
        """The arrivals, acks and failures of each queue at the time of the last sample."""
        self._sampled_at_s = 0.0
        self._rates: dict[str, list[float]] = {}
        self._expiry_timer: asyncio.TimerHandle | None = None

    def route(self) -> Route:
        """Return the route for this handler."""
        return Route(
            "GET",
            "/overview",
            self.answer,
            "List the top queues by depth, age, rate or name",
            description="Ranks the queues of all nodes, and is cheaper than `GET /queues` if there "
            "are many. The dashboard uses this route.",
            query=OverviewQuery,
            response_types=(Overview,),
            responses={200: "OK", 400: "Invalid request"},
        )

    # The method's name is this route's operation ID in /openapi.json.
    async def answer(self, request: Request) -> None:
        """Rank the local queues, merge in those of the other nodes, and respond."""
        query = read_query(request.target, OverviewQuery)
        overview = await self._rank_local_queues(query, self._access.scope(request.headers))
        if not query.here:
            parameters = {
                "search": query.search,
                "by": query.by,
                "most": query.most,
                "here": "true",
                "explain": query.explain,
            }
            target = f"/overview?{urlencode(parameters)}"
            responses = await self._peers.query_all(request, target, PEER_TIMEOUT_S)
            for name, _, peer_response in responses:
                if isinstance(peer_response, PeerQueryError):
                    overview.missing[name] = str(peer_response)
                    continue
                peer_overview = msgspec.convert(peer_response, Overview)
                overview.queues += peer_overview.queues
                overview.add_stalled(peer_overview.stalled or ())
                overview.matching += peer_overview.matching
                overview.messages += peer_overview.messages
                overview.cpu_ms = max(overview.cpu_ms, peer_overview.cpu_ms)
            overview.queues = nsmallest(query.most, overview.queues, key=_SORT_KEYS[query.by])
        request.respond(msgspec.json.encode(overview))

    async def _rank_local_queues(self, query: OverviewQuery, scope: Scope) -> Overview:
        """Rank the queues that this node leads, yielding to the event loop between chunks."""
        overview = Overview([])
        search, sort_key = query.search.casefold(), _SORT_KEYS[query.by]
        counters: dict[str, tuple[int, ...]] = {}
        cpu_start_s = thread_time()
        for chunk in batched(self._local_stats(), CHUNK_SIZE, strict=False):
            counters.update((stats["queue"], _get_counters(stats)) for stats in chunk)
            matches = [
                self._summarize(stats)
                for stats in chunk
                if search in stats["queue"].casefold() and scope.covers(stats["queue"])
            ]
            overview.matching += len(matches)
            overview.messages += sum(map(depth, matches))
            overview.queues = nsmallest(query.most, overview.queues + matches, key=sort_key)
            overview.cpu_ms += (thread_time() - cpu_start_s) * 1000
            await asyncio.sleep(0)
            cpu_start_s = thread_time()
        self._update_rates(counters)
        if query.explain:
            full_stats = self._explain(queue.queue for queue in overview.queues)
            rows = {name: self._summarize(stats) for name, stats in full_stats.items()}
            overview.queues = [rows.get(queue.queue, queue) for queue in overview.queues]
            overview.add_stalled(row for name, row in rows.items() if scope.covers(name))
        return overview

    def _summarize(self, stats: dict[str, Any]) -> QueueSummary:
        name = stats["queue"]
        stored, acked, failed = self._rates.get(name) or (None, None, None)
        return QueueSummary(
            name,
            stats["ready"],
            stats["in_flight"],
            stats["delayed"],
            stats["oldest_age_ms"],
            stored,
            self._name,
            # Only explained queues have these fields.
            acked if "cause" in stats else UNSET,
            failed if "cause" in stats else UNSET,
            stats.get("consumers", UNSET),
            stats.get("stalled_ms", UNSET),
            stats.get("cause", UNSET),
        )

    def _update_rates(self, counters: dict[str, tuple[int, ...]]) -> None:
        """Compute the rates since the previous sample. The next request sorts by them."""
        now_s = monotonic()
        elapsed_s = now_s - self._sampled_at_s
        if elapsed_s < MIN_RATE_INTERVAL_S:
            return
        self._rates = {
            name: [max(0, new - old) / elapsed_s for new, old in zip(counts, previous, strict=True)]
            if counts != previous
            else _IDLE_RATES
            for name, counts in counters.items()
            if (previous := self._counters.get(name))
        }
        self._counters, self._sampled_at_s = counters, now_s
        if self._expiry_timer is not None:
            self._expiry_timer.cancel()
        self._expiry_timer = asyncio.get_running_loop().call_later(RATE_EXPIRY_S, self._clear_rates)

    def _clear_rates(self) -> None:
        self._counters, self._rates, self._expiry_timer = {}, {}, None
