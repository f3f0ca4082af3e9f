"""What a page shows of the whole cluster, at whichever node it is.

Most of the time nobody looks, and nothing happens here. While somebody does, his node asks the
others every second to tell it what they do (`Watch`). Each then says four times a second which of
its lines have changed (`Seen`): of each line only what has become of it, and so many at most.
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
FORGOTTEN_S = 3.0  # after so long without being asked a node tells no more
ANSWER_S = 2.0
MOST_CHANGES = 64  # lines told at once
MOST_ANSWERING = 16
MOST_KEYS = 100  # in one answer
# A line that is on its way is what it can be read as.
_LETTERS = {state.value: letter for state, letter in MESI_LETTER.items()}


class Digest:
    """What has changed since it was last taken."""

    def __init__(self) -> None:
        self._changes: dict[tuple[str, str], Changed] = {}
        self._more = 0

    def note(self, node: str, key: str, before: str, after: str, by: str = "") -> None:
        """Of each line the first state and the last, and who has taken it away meanwhile."""
        known = self._changes.get((node, key))
        if known is not None:
            before = known.before
            by = by or known.by
        elif len(self._changes) >= MOST_CHANGES:  # (a busy node is here nearly always)
            self._more += 1
            return
        self._changes[node, key] = Changed(node, key, before, after, by)

    def import_page(self, seen: Seen) -> None:
        """What another node has told."""
        for each in seen.changes:
            self.note(each.node, each.key, each.before, each.after, each.by)
        self._more += seen.more

    def take(self) -> tuple[tuple[Changed, ...], int]:
        """The changes, and how many more there were."""
        changes, more = tuple(self._changes.values()), self._more
        self._changes.clear()
        self._more = 0
        return changes, more


class ClusterView:
    """This node as others' pages show it, and all nodes as its own page does.

    `members()` lists them as GET /members does."""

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
        self._digests: tuple[Digest, ...] = ()  # those that somebody reads
        self._here = Digest()  # of all nodes, for pages at this one
        self._closing: asyncio.TimerHandle | None = None  # the last page here may have gone
        self._figures: dict[str, Figures] = {}  # of the others, by member
        self._elsewhere = Digest()  # of this node, for others
        self._onlookers: dict[str, float] = {}  # member -> when it is forgotten
        self._turn = 0
        self._counted = _Counted(counters)
        self._counted_for_others = _Counted(counters)
        self._replies = Replies[TellLines]()
        self._answering: set[asyncio.Task[None]] = set()

    def start(self, peers: Peers) -> None:
        """Pages can be shown from now on."""
        self._peers = peers
        self._events.publish_periodically(TELL_S, "lines", self._tell_lines)
        self._events.publish_periodically(FIGURES_S, "nodes", self._tell_nodes)

    # --- what happens here ------------------------------------------------------------------------

    def note(self, changes: Iterable[Transition]) -> None:
        """Lines of this node have changed."""
        if not self._digests:
            return
        for change in changes:
            before, after = _LETTERS.get(change.before, "I"), _LETTERS.get(change.after, "I")
            if before != after and not change.key.startswith(RESERVED_PREFIX):
                by = change.origin if after == "I" else ""
                for digest in self._digests:
                    digest.note(self._id, change.key, before, after, by)

    # --- for pages at this node -------------------------------------------------------------------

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
        """Another node has told what happens there."""
        self._here.import_page(seen)
        if seen.figures is not None:
            self._figures[member] = seen.figures

    # --- for pages at others ----------------------------------------------------------------------

    def on_watch(self, member: str) -> None:
        """Somebody looks at the page of `member`."""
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
        """Cached keys in the order of their names, and which node holds which copy."""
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
        # Each has told its first ones: whatever is among the first of all is among them.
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
        """A page at `member` wants to see our lines."""
        if len(self._answering) < MOST_ANSWERING:
            task = asyncio.ensure_future(self._answer(member, ask))
            self._answering.add(task)
            task.add_done_callback(self._answering.discard)

    async def _answer(self, member: str, ask: AskLines) -> None:
        self._links().send(member, await self._lines(ask))

    def on_tell(self, tell: TellLines) -> None:
        self._replies.arrived(tell.request, tell)

    async def _lines(self, ask: AskLines) -> TellLines:
        sought = ask.search.lower()

        def fits(key: str) -> bool:
            return key > ask.after and sought in key.lower() and not key.startswith(RESERVED_PREFIX)

        lines = self._machine.cache.lines
        at_home, first = 0, list[str]()
        async for entries in in_turns(list(self._machine.directory.entries.values())):
            at_home += sum(1 for entry in entries if entry.copies and fits(entry.key))
        async for keys in in_turns(list(dict.keys(lines))):  # quicker than in their order of use
            first = nsmallest(MOST_KEYS + 1, [*first, *filter(fits, keys)])
        states = {key: MESI_LETTER.get(lines[key].state, "I") for key in first if key in lines}
        return TellLines(ask.request, states, at_home)

    def _home(self, key: str) -> str:
        member = self._machine.placement.home(key)
        return self._machine.names.get(member, member)

    def _links(self) -> Peers:
        if self._peers is None:
            raise RuntimeError("start() comes first")
        return self._peers


class _Counted:
    """How many calls had been answered when somebody last looked."""

    def __init__(self, counters: Metrics) -> None:
        self._kinds: dict[str, Latency] = {
            "hit": counters.hit_ms,
            "miss": counters.miss_ms,
            "write": counters.write_ms,
        }
        self._seen = dict.fromkeys(self._kinds, 0)

    def latest(self, kind: str) -> Spans | None:
        """How long those took that were answered since then."""
        latency = self._kinds[kind]
        new, self._seen[kind] = latency.count - self._seen[kind], latency.count
        if not new:
            return None
        found = latency.latest(new)
        return Spans(found["p50"], found["p99"])
