"""The cluster-wide data that the dashboard shows.

This module is idle while no dashboard is open. While one is, its node sends `Watch` to the other
members once per second. Each of them then reports its line changes four times per second in an
`Activity` message. A report contains only the net change of each line, and has a limited size.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from heapq import nsmallest

from mesi_cache.core.cache.table import MESI_LETTER
from mesi_cache.core.machine import Machine
from mesi_cache.core.step import Transition
from mesi_cache.metrics import Metrics
from mesi_cache.node.queries import Replies, in_turns
from mesi_cache.storage.store import RESERVED_PREFIX
from mesi_cache.transport.peers import Peers
from mesi_cache.transport.wire import (
    AskLines,
    Changed,
    Figures,
    Seen,
    Spans,
    TellLines,
    Watch,
)
from mesi_cache.vendor.nodekit.http.events import EventHub
from mesi_cache.vendor.nodekit.observability.metrics import Latency

TELL_S = 0.25
FIGURES_S = 1.0
FORGOTTEN_S = 3.0  # Stop reporting after this long without a Watch.
ANSWER_S = 2.0
MOST_CHANGES = 64  # Per report.
MOST_ANSWERING = 16
MOST_KEYS = 100  # Per response.
# A transient state is shown as the stable state in which the line can be read.
_LETTERS = {state.value: letter for state, letter in MESI_LETTER.items()}


class Digest:
    """A bounded collection of line changes, merged per node and key."""

    def __init__(self) -> None:
        self._changes: dict[tuple[str, str], Changed] = {}
        self._more = 0

    def note(self, node: str, key: str, before: str, after: str, by: str = "") -> None:
        """Record a change. Keep the line's first and last state, and any invalidating node."""
        known = self._changes.get((node, key))
        if known is not None:
            before = known.before
            by = by or known.by
        elif len(self._changes) >= MOST_CHANGES:  # The usual case on a busy node.
            self._more += 1
            return
        self._changes[node, key] = Changed(node, key, before, after, by)

    def import_page(self, seen: Seen) -> None:
        """Add the changes that another node has reported."""
        for each in seen.changes:
            self.note(each.node, each.key, each.before, each.after, each.by)
        self._more += seen.more

    def take(self) -> tuple[tuple[Changed, ...], int]:
        """Return the changes and the number of omitted ones, and empty the buffer."""
        changes, more = tuple(self._changes.values()), self._more
        self._changes.clear()
        self._more = 0
        return changes, more


class ClusterView:
    """The source of this node's dashboard events, and of its reports to other dashboards.

    `members` is a function that returns the body of `GET /members`.
    """

    def __init__(
        self,
        node_id: str,
        machine: Machine,
        counters: Metrics,
        events: EventHub,
        members: Callable[[], dict[str, object]],
    ) -> None:
        self._id = node_id
        self._machine = machine
        self._events = events
        self._members = members
        self._peers: Peers | None = None
        self._digests: tuple[Digest, ...] = ()  # Those with a consumer.
        self._here = Digest()  # Changes on all nodes, for local dashboards.
        self._closing: asyncio.TimerHandle | None = None  # Fires when no dashboard is open.
        self._figures: dict[str, Figures] = {}  # By member name.
        self._elsewhere = Digest()  # Local changes, for other nodes.
        self._onlookers: dict[str, float] = {}  # Member -> when its Watch expires.
        self._turn = 0
        self._counted = _Counted(counters)
        self._counted_for_others = _Counted(counters)
        self._replies = Replies[TellLines]()
        self._answering: set[asyncio.Task[None]] = set()

    def start(self, peers: Peers) -> None:
        """Register the periodic `lines` and `nodes` events."""
        self._peers = peers
        self._events.publish_periodically(TELL_S, "lines", self._tell_lines)
        self._events.publish_periodically(FIGURES_S, "nodes", self._tell_nodes)

    # --- Local changes ---

    def note(self, changes: Iterable[Transition]) -> None:
        """Record this node's line transitions, if any dashboard is open."""
        if not self._digests:
            return
        for change in changes:
            before, after = _LETTERS.get(change.before, "I"), _LETTERS.get(change.after, "I")
            if before != after and not change.key.startswith(RESERVED_PREFIX):
                by = change.origin if after == "I" else ""
                for digest in self._digests:
                    digest.note(self._id, change.key, before, after, by)

    # --- Dashboards on this node ---

    def _choose(self) -> None:
        here = (self._here,) if self._closing is not None else ()
        self._digests = (*here, self._elsewhere) if self._onlookers else here

    def _tell_lines(self) -> dict[str, object]:
        if self._closing is not None:
            self._closing.cancel()
        self._closing = asyncio.get_running_loop().call_later(2 * TELL_S, self._close)
        self._choose()
        changes, more = self._here.take()
        if not changes and not more:
            return {}
        homes = {change.key: self._home(change.key) for change in changes}
        return {"changes": changes, "homes": homes, "more": more}

    def _close(self) -> None:
        self._closing = None
        self._here.take()
        self._choose()

    def _tell_nodes(self) -> dict[str, object]:
        links = self._links()
        for member in links.watchable:
            links.send(member, Watch())
        for member in [member for member in self._figures if member not in links.connected]:
            del self._figures[member]
        names = self._machine.names
        figures = {names.get(member, member): each for member, each in self._figures.items()}
        figures[self._id] = self._count(self._counted)
        return {"me": self._id, **self._members(), "figures": figures}

    def on_seen(self, member: str, seen: Seen) -> None:
        """Record a report from another node."""
        self._here.import_page(seen)
        if seen.figures is not None:
            self._figures[member] = seen.figures

    # --- Dashboards on other nodes ---

    def on_watch(self, member: str) -> None:
        """Start or continue reporting to `member`, which has an open dashboard."""
        loop = asyncio.get_running_loop()
        if not self._onlookers:
            self._elsewhere.take()
            loop.call_later(TELL_S, self._tell_others)
        self._onlookers[member] = loop.time() + FORGOTTEN_S
        self._choose()

    def _tell_others(self) -> None:
        loop, links = asyncio.get_running_loop(), self._links()
        for member in [m for m, until in self._onlookers.items() if until < loop.time()]:
            del self._onlookers[member]
        if not self._onlookers:
            self._choose()
            return
        loop.call_later(TELL_S, self._tell_others)
        self._turn = (self._turn + 1) % round(FIGURES_S / TELL_S)
        figures = None if self._turn else self._count(self._counted_for_others)
        changes, more = self._elsewhere.take()
        if changes or more or figures is not None:
            seen = Seen(changes, more, figures)
            for member in self._onlookers:
                links.send(member, seen)

    def _count(self, counted: _Counted) -> Figures:
        counts, cache = self._machine.counts, self._machine.cache
        return Figures(
            epoch=self._machine.epoch,
            lines=len(cache.lines),
            capacity=self._machine.settings.capacity,
            hits=counts.hits,
            misses=counts.misses,
            writes=counts.writes,
            invalidations_received=counts.invalidations_received,
            evictions=counts.evictions,
            hit_ms=counted.latest("hit"),
            miss_ms=counted.latest("miss"),
            write_ms=counted.latest("write"),
        )

    # --- GET /copies ------------------------------------------------------------------------------

    async def copies(self, search: str, after: str) -> dict[str, object]:
        """Return a page of cached keys in alphabetical order, with their copies on all nodes."""
        links, names = self._links(), self._machine.names
        waiting = {}
        with ExitStack() as expected:
            for member in links.watchable:
                number, waiting[member] = expected.enter_context(self._replies.expect())
                links.send(member, AskLines(search, after, number))
            told = {self._machine.settings.me: await self._lines(AskLines(search, after, 0))}
            if waiting:
                await asyncio.wait(waiting.values(), timeout=ANSWER_S)
        told |= {member: each.result() for member, each in waiting.items() if each.done()}
        # Each node returned its first keys, so the first keys of the cluster are among them.
        keys = nsmallest(MOST_KEYS + 1, {key for each in told.values() for key in each.lines})
        rows = [
            {
                "key": key,
                "home": self._home(key),
                "copies": {
                    names.get(member, member): each.lines[key]
                    for member, each in told.items()
                    if key in each.lines
                },
            }
            for key in keys[:MOST_KEYS]
        ]
        return {
            "keys": rows,
            "next": keys[MOST_KEYS - 1] if len(keys) > MOST_KEYS else None,
            "total": sum(each.at_home for each in told.values()),
            "answered": sorted(names.get(member, member) for member in told),
        }

    def on_ask(self, member: str, ask: AskLines) -> None:
        """Reply to a peer that has forwarded `GET /copies`."""
        if len(self._answering) < MOST_ANSWERING:
            task = asyncio.ensure_future(self._answer(member, ask))
            self._answering.add(task)
            task.add_done_callback(self._answering.discard)

    async def _answer(self, member: str, ask: AskLines) -> None:
        self._links().send(member, await self._lines(ask))

    def on_tell(self, tell: TellLines) -> None:
        """Deliver a peer's reply to the waiting `copies` call."""
        self._replies.arrived(tell.request, tell)

    async def _lines(self, ask: AskLines) -> TellLines:
        sought = ask.search.lower()

        def fits(key: str) -> bool:
            return key > ask.after and sought in key.lower() and not key.startswith(RESERVED_PREFIX)

        lines = self._machine.cache.lines
        at_home, first = 0, list[str]()
        async for entries in in_turns(list(self._machine.directory.entries.values())):
            at_home += sum(1 for entry in entries if entry.copies and fits(entry.key))
        async for keys in in_turns(list(dict.keys(lines))):  # Faster than iterating in LRU order.
            first = nsmallest(MOST_KEYS + 1, [*first, *filter(fits, keys)])
        states = {key: MESI_LETTER.get(lines[key].state, "I") for key in first if key in lines}
        return TellLines(ask.request, states, at_home)

    def _home(self, key: str) -> str:
        member = self._machine.placement.home(key)
        return self._machine.names.get(member, member)

    def _links(self) -> Peers:
        if self._peers is None:
            raise RuntimeError("call start() first")
        return self._peers


class _Counted:
    """A reader of the latencies that were recorded since its previous call."""

    def __init__(self, counters: Metrics) -> None:
        self._kinds: dict[str, Latency] = {
            "hit": counters.hit_ms,
            "miss": counters.miss_ms,
            "write": counters.write_ms,
        }
        self._seen = dict.fromkeys(self._kinds, 0)

    def latest(self, kind: str) -> Spans | None:
        """Return percentiles of the samples since the previous call, or None if there are none."""
        latency = self._kinds[kind]
        new, self._seen[kind] = latency.count - self._seen[kind], latency.count
        if not new:
            return None
        found = latency.latest(new)
        return Spans(found["p50"], found["p99"])
