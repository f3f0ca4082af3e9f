"""The cluster-wide data that the dashboard shows.

This module is idle while no dashboard is open. A node with an open dashboard sends `Watch` to the
other members once per second. Each of them then reports its line changes four times per second in
an `Activity` message. A report contains only the net change of each line, and has a limited size.

A member responds to the first `Watch` with its counters at once, and the node publishes them as
soon as all connected members have responded. A new dashboard therefore waits for no interval.
The counters come with the member's latest invalidations, which it lists even while no dashboard is
open. Every dashboard therefore shows the same list, whenever it was opened.

`GET /events` always streams the state changes of this node's lines and peer connections. It sends
the cluster-wide `lines` and `nodes` events only if its `kinds` parameter lists them.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from heapq import nsmallest

from msgspec.structs import asdict, replace

from mesi_cache.clock import now_ms
from mesi_cache.core.cache.table import MESI_LETTER
from mesi_cache.core.machine import Machine
from mesi_cache.core.step import Transition
from mesi_cache.metrics import Metrics
from mesi_cache.node.cluster_responses import CopiesResponse, KeyCopies, MembersResponse
from mesi_cache.node.explain import mesi_letter
from mesi_cache.node.queries import Queries
from mesi_cache.storage.store import RESERVED_PREFIX
from mesi_cache.transport.peers import Peers
from mesi_cache.transport.wire import (
    Activity,
    LineChange,
    LinesRequest,
    LinesResponse,
    NodeStats,
    Percentiles,
    Watch,
)
from mesi_cache.vendor.nodekit.http.events import EventHub
from mesi_cache.vendor.nodekit.peers.cluster_clock import ClusterClock

REPORT_INTERVAL_S = 0.25
STATS_INTERVAL_S = 1.0
WATCH_TIMEOUT_S = 3.0  # Stop reporting after this long without a Watch.
REPLY_TIMEOUT_S = 2.0
MAX_CHANGES = 64  # Per report.
MAX_RUNNING_SEARCHES = 16  # For one member.
ROWS_PER_ITERATION = 1_000
MAX_KEYS = 100  # Per response.


class ChangeBuffer:
    """A bounded collection of line changes, merged per node and key."""

    def __init__(self) -> None:
        self._changes: dict[tuple[str, str], LineChange] = {}
        self._omitted = 0

    def add(self, node: str, key: str, before: str, after: str, by: str = "") -> None:
        """Record a change, and merge it with any earlier change of the same line.

        `by` is the node whose request invalidated the line, if any.
        """
        earlier = self._changes.get((node, key))
        if earlier is not None:
            before = earlier.before
            by = by or earlier.by
        elif len(self._changes) >= MAX_CHANGES:  # The usual case on a busy node.
            self._omitted += 1
            return
        self._changes[node, key] = LineChange(node, key, before, after, by)

    def merge(self, activity: Activity) -> None:
        """Add the changes that another node has reported."""
        for change in activity.changes:
            self.add(change.node, change.key, change.before, change.after, change.by)
        self._omitted += activity.omitted

    def drain(self) -> tuple[tuple[LineChange, ...], int]:
        """Return the changes and the number of omitted ones, and empty the buffer."""
        changes, omitted = tuple(self._changes.values()), self._omitted
        self._changes.clear()
        self._omitted = 0
        return changes, omitted


class ClusterView:
    """The source of this node's dashboard events, and of its reports to other dashboards.

    `members` is a callback that returns the body of `GET /members`.
    """

    def __init__(
        self,
        node_id: str,
        machine: Machine,
        metrics: Metrics,
        events: EventHub,
        members: Callable[[], MembersResponse],
        peers: Peers,
        queries: Queries,
        clock: ClusterClock,
    ) -> None:
        self._id = node_id
        self._machine = machine
        self._metrics = metrics
        self._events = events
        self._members = members
        self._peers = peers
        self._queries = queries
        self._clock = clock
        self._local_buffer = ChangeBuffer()  # Changes on all nodes, for local dashboards.
        self._idle_timer: asyncio.TimerHandle | None = None  # Fires when no dashboard is open.
        self._peer_stats: dict[str, NodeStats] = {}  # By member name.
        self._watch_expiry_s = 0.0  # When the peers stop reporting to this node.
        self._remote_buffer = ChangeBuffer()  # Local changes, for other nodes.
        self._watchers: dict[str, float] = {}  # Member -> when its Watch expires.
        self._report_number = 0
        self._local_sampler = _LatencySampler(metrics)
        self._remote_sampler = _LatencySampler(metrics)
        queries.serve(LinesRequest, self._find_lines, MAX_RUNNING_SEARCHES)
        events.publish_periodically(REPORT_INTERVAL_S, "lines", self._build_lines_event)
        events.publish_periodically(STATS_INTERVAL_S, "nodes", self._build_nodes_event)

    # --- Local changes ---

    def record(self, changes: Iterable[Transition]) -> None:
        """Record this node's line transitions, if any dashboard is open."""
        if self._idle_timer is None and not self._watchers:
            return
        for change in changes:
            before, after = mesi_letter(change.before), mesi_letter(change.after)
            if before != after and not change.key.startswith(RESERVED_PREFIX):
                by = change.caused_by if after == "I" else ""
                if self._idle_timer is not None:  # A local dashboard is open.
                    self._local_buffer.add(self._id, change.key, before, after, by)
                if self._watchers:
                    self._remote_buffer.add(self._id, change.key, before, after, by)

    # --- Dashboards on this node ---

    def _build_lines_event(self) -> dict[str, object]:
        """Return the data of the next `lines` event, or {} if no line has changed.

        The event hub calls this only while a dashboard is open, so each call restarts the idle
        timer.
        """
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        self._idle_timer = asyncio.get_running_loop().call_later(
            2 * REPORT_INTERVAL_S, self._on_idle
        )
        changes, omitted = self._local_buffer.drain()
        if not changes and not omitted:
            return {}
        homes = {change.key: self._home_id(change.key) for change in changes}
        return {"changes": changes, "homes": homes, "more": omitted}

    def _on_idle(self) -> None:
        self._idle_timer = None
        self._local_buffer.drain()

    def _build_nodes_event(self) -> dict[str, object]:
        """Renew this node's `Watch` at its peers, and return the data of the next `nodes` event."""
        peers, now_s = self._peers, asyncio.get_running_loop().time()
        if self._watch_expiry_s <= now_s:  # Discard what is left from an earlier dashboard.
            self._peer_stats, self._local_sampler = {}, _LatencySampler(self._metrics)
        self._watch_expiry_s = now_s + WATCH_TIMEOUT_S
        for member in sorted(peers.connected):
            peers.send(member, Watch())
        for member in [member for member in self._peer_stats if member not in peers.connected]:
            del self._peer_stats[member]
        stats = {
            self._machine.id_of(member): peer_stats
            for member, peer_stats in self._peer_stats.items()
        }
        stats[self._id] = self._collect_stats(self._local_sampler)
        return {"me": self._id, **asdict(self._members()), "figures": stats}

    def on_activity(self, member: str, activity: Activity) -> None:
        """Record a report from another node."""
        self._local_buffer.merge(activity)
        if activity.stats is not None:
            is_first = member not in self._peer_stats
            self._peer_stats[member] = activity.stats
            if is_first and self._peer_stats.keys() >= self._peers.connected:
                self._events.publish_now("nodes")

    # --- Dashboards on other nodes ---

    def on_watch(self, member: str) -> None:
        """Start or continue reporting to `member`, which has an open dashboard."""
        loop = asyncio.get_running_loop()
        if not self._watchers:
            self._remote_buffer.drain()
            self._remote_sampler = _LatencySampler(self._metrics)
            loop.call_later(REPORT_INTERVAL_S, self._send_reports)
        if self._watchers.get(member, 0.0) <= loop.time():
            # A separate sampler leaves the latest latencies to the other watchers.
            stats = self._collect_stats(_LatencySampler(self._metrics))
            self._peers.send(member, Activity((), 0, stats))
        self._watchers[member] = loop.time() + WATCH_TIMEOUT_S

    def _send_reports(self) -> None:
        loop, peers = asyncio.get_running_loop(), self._peers
        for member in [watcher for watcher, until in self._watchers.items() if until < loop.time()]:
            del self._watchers[member]
        if not self._watchers:
            return
        loop.call_later(REPORT_INTERVAL_S, self._send_reports)
        reports_per_stats = round(STATS_INTERVAL_S / REPORT_INTERVAL_S)
        self._report_number = (self._report_number + 1) % reports_per_stats
        stats = None if self._report_number else self._collect_stats(self._remote_sampler)
        changes, omitted = self._remote_buffer.drain()
        if changes or omitted or stats is not None:
            activity = Activity(changes, omitted, stats)
            for member in self._watchers:
                peers.send(member, activity)

    def _collect_stats(self, sampler: _LatencySampler) -> NodeStats:
        counts, cache = self._machine.counts, self._machine.cache
        return NodeStats(
            epoch=self._machine.epoch,
            lines=len(cache.lines),
            capacity=self._machine.settings.capacity,
            hits=counts.hits,
            misses=counts.misses,
            writes=counts.writes,
            invalidations_received=counts.invalidations_received,
            evictions=counts.evictions,
            hit_ms=sampler.latest("hit"),
            miss_ms=sampler.latest("miss"),
            write_ms=sampler.latest("write"),
            near_clients=len(self._machine.lender.sessions),
            near_copies=self._machine.lender.copy_count,
            near_hits=counts.near_hits,
            clock_ms=now_ms(),
            disk_eviction_age_ms=(
                now_ms() - self._metrics.disk_eviction_ms if self._metrics.disk_evictions else None
            ),
            invalidations=[
                replace(invalidation, at_ms=self._clock.to_unix_ms(invalidation.at_ms))
                for invalidation in self._machine.directory.invalidations
                if not invalidation.key.startswith(RESERVED_PREFIX)
            ],
        )

    # --- GET /copies ---

    async def copies(self, search: str, after: str) -> CopiesResponse:
        """Return a page of cached keys in alphabetical order, with their copies on all nodes."""
        members = [self._machine.settings.me, *sorted(self._peers.connected)]
        request = LinesRequest(search, after, 0)
        results = await asyncio.gather(
            *(self._queries.send(name, request, LinesResponse, REPLY_TIMEOUT_S) for name in members)
        )
        responses = {name: result for name, result in zip(members, results, strict=True) if result}
        # Each node returned its first keys, so the first keys of the cluster are among them. One
        # extra key shows whether another page follows.
        keys = nsmallest(MAX_KEYS + 1, {key for reply in responses.values() for key in reply.lines})
        rows = [
            KeyCopies(
                key=key,
                home=self._home_id(key),
                copies={
                    self._machine.id_of(member): reply.lines[key]
                    for member, reply in responses.items()
                    if key in reply.lines
                },
            )
            for key in keys[:MAX_KEYS]
        ]
        return CopiesResponse(
            keys=rows,
            next=keys[MAX_KEYS - 1] if len(keys) > MAX_KEYS else None,
            total=sum(reply.home_key_count for reply in responses.values()),
            answered=sorted(self._machine.id_of(member) for member in responses),
        )

    async def _find_lines(self, request: LinesRequest) -> LinesResponse:
        search = request.search.lower()

        def matches(key: str) -> bool:
            return (
                key > request.after
                and search in key.lower()
                and not key.startswith(RESERVED_PREFIX)
            )

        lines = self._machine.cache.lines
        home_key_count, first_keys = 0, list[str]()
        async for entries in _in_chunks(list(self._machine.directory.entries.values())):
            home_key_count += sum(1 for entry in entries if entry.copies and matches(entry.key))
        async for keys in _in_chunks(list(dict.keys(lines))):  # Faster than iterating in LRU order.
            first_keys = nsmallest(MAX_KEYS + 1, [*first_keys, *filter(matches, keys)])
        states = {key: MESI_LETTER.get(lines[key].state, "I") for key in first_keys if key in lines}
        return LinesResponse(request.request_id, states, home_key_count)

    def _home_id(self, key: str) -> str:
        member = self._machine.placement.home(key)
        return self._machine.id_of(member)


async def _in_chunks[T](rows: Sequence[T]) -> AsyncIterator[Sequence[T]]:
    """Yield `rows` in chunks, and let the event loop serve clients in between."""
    for start in range(0, len(rows), ROWS_PER_ITERATION):
        if start:
            await asyncio.sleep(0)
        yield rows[start : start + ROWS_PER_ITERATION]


class _LatencySampler:
    """A source of latency percentiles for the interval since it was created or last queried."""

    def __init__(self, metrics: Metrics) -> None:
        self._kinds = metrics.by_kind()
        self._previous_counts = {kind: latency.count for kind, latency in self._kinds.items()}

    def latest(self, kind: str) -> Percentiles | None:
        """Return percentiles of the samples since the previous call, or None if there are none."""
        latency = self._kinds[kind]
        new_count = latency.count - self._previous_counts[kind]
        self._previous_counts[kind] = latency.count
        if not new_count:
            return None
        percentiles = latency.recent_percentiles(new_count)
        return Percentiles(percentiles["p50"], percentiles["p99"])
