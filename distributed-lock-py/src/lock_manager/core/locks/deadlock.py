"""Deadlock detection by resource graph reduction (guarantee 7; Holt 1972).

A client can make progress if each of its waiting requests fits alongside the remaining holders and
the remaining waiters ahead of it. The algorithm repeatedly removes such a client from the graph,
with all its holds and waits. If the requester is never removed, it is deadlocked. A plain cycle
search would be wrong for semaphores, where a release by any one holder may be enough.

The graph was fully reducible before the request, because every wait is checked when it starts and
releases cannot cause a deadlock. All new edges start or end at the requester, so any deadlock
includes the requester. Each remaining client is blocked by another remaining client, and following
these blockers leads back to the requester. That path is reported as the cycle.

The check is free for a client that has no other holds or waits, since no other client can be
waiting for it. Otherwise its cost is linear in the number of reachable holders and waiters.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator

from lock_manager.core.locks.state import Hold, Lock
from lock_manager.core.locks.table import LockTable

# The fast path inspects at most this many holds before it falls back to the full search.
_LOOK_AT = 64


def find_cycle(table: LockTable, requester: str) -> tuple[str, ...]:
    """Return the deadlock cycle that the requester's waits create, or an empty tuple.

    The cycle is a tuple of client IDs that starts with the requester. Each client waits for the
    next. The requester must already be enqueued.
    """
    if not _may_block_others(table, requester):
        return ()
    graph = _Graph(table, requester)
    graph.reduce()
    return () if requester in graph.gone else graph.cycle(requester)


def _may_block_others(table: LockTable, requester: str) -> bool:
    client = table.clients[requester]
    waits = client.waits or {}
    if len({waiter.waiter_id for waiter in waits.values()}) > 1:
        return True
    for looked_at, hold in enumerate(client.each_hold()):
        lock = table.locks[hold.lock_name]
        if looked_at >= _LOOK_AT or lock.waited_for:
            return True
    return False


class _Line:
    """A working copy of one lock's queue, in which the satisfied prefix grows during reduction.

    Invariant: `load` is the total weight of the remaining holders and of the remaining entries
    before `satisfied_count`.
    """

    __slots__ = ("capacity", "clients", "extras", "gone", "load", "lock", "reached", "weights")

    def __init__(self, lock: Lock) -> None:
        self.lock = lock
        self.capacity = lock.capacity
        self.load = lock.load
        places = list(lock.places())
        self.clients = [place.waiter.client_id for place in places]
        self.weights = [place.weight for place in places]
        self.extras = [lock.added_by(place) for place in places]
        self.gone = [False] * len(places)
        self.reached = 0

    def advance(self) -> Iterator[str]:
        """Extend the satisfied prefix, and yield the clients whose requests now fit.

        An entry that adds no weight to its client's hold never has to wait and is not yielded.
        """
        while self.reached < len(self.clients):
            at = self.reached
            if not self.gone[at] and self.extras[at]:
                if self.load + self.extras[at] > self.capacity:
                    return
                self.load += self.extras[at]
                yield self.clients[at]
            self.reached += 1

    def leave(self, place: int) -> None:
        self.gone[place] = True
        if place < self.reached:
            self.load -= self.extras[place]


class _Graph:
    """The part of the resource graph that is reachable from the requester."""

    def __init__(self, table: LockTable, requester: str) -> None:
        self._table = table
        self.gone: set[str] = set()
        self._lines: dict[str, _Line] = {}
        self._unsatisfied: dict[str, int] = {}
        self._places: dict[str, list[tuple[_Line, int]]] = {}
        self._holds: dict[str, list[tuple[_Line, Hold]]] = {}
        self._explore(requester)

    def _explore(self, requester: str) -> None:
        """Add every client for which the requester waits, directly or indirectly."""
        found = deque((requester,))
        known = {requester}
        while found:
            client = self._table.clients.get(found.popleft())
            waits = (client.waits or {}) if client is not None else {}
            if client is not None:
                self._unsatisfied[client.client_id] = len(waits)
            for name in waits:
                if name in self._lines:
                    continue
                line = self._lines[name] = _Line(self._table.locks[name])
                for place, waiting in enumerate(line.clients):
                    self._places.setdefault(waiting, []).append((line, place))
                for hold in line.lock.each_hold():
                    self._holds.setdefault(hold.client_id, []).append((line, hold))
                for blocker in (*self._holders(line), *line.clients):
                    if blocker not in known:
                        known.add(blocker)
                        found.append(blocker)

    @staticmethod
    def _holders(line: _Line) -> Iterator[str]:
        return (hold.client_id for hold in line.lock.each_hold())

    def reduce(self) -> None:
        """Remove clients that can make progress until none is left."""
        for line in self._lines.values():
            for client, extra in zip(line.clients, line.extras, strict=True):
                if not extra:
                    self._unsatisfied[client] -= 1
        ready = deque(client for client, waits in self._unsatisfied.items() if not waits)
        for line in self._lines.values():
            self._advance(line, ready)
        while ready:
            client = ready.popleft()
            self.gone.add(client)
            touched: dict[str, _Line] = {}
            for line, hold in self._holds.get(client, ()):
                line.load -= hold.weight
                touched[line.lock.name] = line
            for line, place in self._places.get(client, ()):
                line.leave(place)
                touched[line.lock.name] = line
            for line in touched.values():
                self._advance(line, ready)

    def _advance(self, line: _Line, ready: deque[str]) -> None:
        for client in line.advance():
            self._unsatisfied[client] -= 1
            if not self._unsatisfied[client]:
                ready.append(client)

    def cycle(self, requester: str) -> tuple[str, ...]:
        """Return the shortest path from the requester through remaining blockers back to itself."""
        came_from: dict[str, str] = {}
        search = deque((requester,))
        while search:
            client = search.popleft()
            for blocker in self._blockers(client):
                if blocker == requester:
                    path = [client]
                    while path[-1] != requester:
                        path.append(came_from[path[-1]])
                    return tuple(reversed(path))
                if blocker not in came_from:
                    came_from[blocker] = client
                    search.append(blocker)
        raise AssertionError("the requester is blocked but is not part of a cycle")

    def _blockers(self, client: str) -> Iterator[str]:
        """Yield the remaining holders and earlier waiters that conflict with a client's requests."""
        for line, place in self._places.get(client, ()):
            if place < line.reached or not line.extras[place]:
                continue  # The request for this lock is satisfied.
            mine = line.weights[place]
            for hold in line.lock.each_hold():
                other = hold.client_id
                if other == client or other in self.gone:
                    continue
                if self._clash(line, mine, hold.weight):
                    yield other
            for earlier in range(place):
                other = line.clients[earlier]
                if other not in self.gone and self._clash(line, mine, line.weights[earlier]):
                    yield other

    @staticmethod
    def _clash(line: _Line, mine: int, other: int) -> bool:
        """Return whether two weights conflict. On a semaphore, any other client is a blocker."""
        return bool(line.lock.limit) or mine + other > line.capacity
