"""Deadlock detection by resource graph reduction (guarantee 7; Holt 1972).

The requester is the client whose new wait is being checked. A hold is one client's ownership of one
lock. Each hold or request has a weight, which is the share of the lock's capacity that it needs.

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
_MAX_FAST_PATH_HOLDS = 64


def find_cycle(table: LockTable, requester: str) -> tuple[str, ...]:
    """Return the deadlock cycle that the requester's waits create, or an empty tuple.

    The cycle is a tuple of client IDs that starts with the requester. Each client waits for the
    next. The requester must already be enqueued.
    """
    if not _may_block_others(table, requester):
        return ()
    graph = _ResourceGraph(table, requester)
    graph.reduce()
    return () if requester in graph.removed else graph.cycle(requester)


def _may_block_others(table: LockTable, requester: str) -> bool:
    """Return whether another client may be waiting for the requester, without a graph search."""
    client = table.clients[requester]
    waits = client.waits or {}
    if len({waiter.waiter_id for waiter in waits.values()}) > 1:
        return True
    for inspected_count, hold in enumerate(client.iter_holds()):
        lock = table.locks[hold.lock_name]
        if inspected_count >= _MAX_FAST_PATH_HOLDS or lock.has_waiters:
            return True
    return False


class _QueueState:
    """A working copy of one lock's queue, in which the satisfied prefix grows during reduction.

    Invariant: `load` is the total weight of the remaining holders and of the remaining entries
    before `satisfied_count`.
    """

    __slots__ = (
        "added_weights",
        "capacity",
        "clients",
        "load",
        "lock",
        "removed",
        "satisfied_count",
        "weights",
    )

    def __init__(self, lock: Lock) -> None:
        self.lock = lock
        self.capacity = lock.capacity
        self.load = lock.load
        entries = list(lock.queue_entries())
        self.clients = [entry.waiter.client_id for entry in entries]
        self.weights = [entry.weight for entry in entries]
        self.added_weights = [lock.added_weight(entry) for entry in entries]
        self.removed = [False] * len(entries)
        self.satisfied_count = 0

    def advance(self) -> Iterator[str]:
        """Extend the satisfied prefix, and yield the clients whose requests now fit.

        An entry that adds no weight to its client's hold never has to wait and is not yielded.
        """
        while self.satisfied_count < len(self.clients):
            position = self.satisfied_count
            if not self.removed[position] and self.added_weights[position]:
                if self.load + self.added_weights[position] > self.capacity:
                    return
                self.load += self.added_weights[position]
                yield self.clients[position]
            self.satisfied_count += 1

    def remove(self, position: int) -> None:
        self.removed[position] = True
        if position < self.satisfied_count:
            self.load -= self.added_weights[position]


class _ResourceGraph:
    """The part of the resource graph that is reachable from the requester."""

    def __init__(self, table: LockTable, requester: str) -> None:
        self._table = table
        self.removed: set[str] = set()
        self._queues: dict[str, _QueueState] = {}
        self._unsatisfied: dict[str, int] = {}  # How many locks each client is still waiting for.
        self._queue_positions: dict[str, list[tuple[_QueueState, int]]] = {}
        self._holds: dict[str, list[tuple[_QueueState, Hold]]] = {}
        self._explore(requester)

    def _explore(self, requester: str) -> None:
        """Add every client for which the requester waits, directly or indirectly."""
        frontier = deque((requester,))
        visited = {requester}
        while frontier:
            client = self._table.clients.get(frontier.popleft())
            waits = (client.waits or {}) if client is not None else {}
            if client is not None:
                self._unsatisfied[client.client_id] = len(waits)
            for name in waits:
                if name in self._queues:
                    continue
                queue = self._queues[name] = _QueueState(self._table.locks[name])
                for position, waiter_client in enumerate(queue.clients):
                    self._queue_positions.setdefault(waiter_client, []).append((queue, position))
                for hold in queue.lock.iter_holds():
                    self._holds.setdefault(hold.client_id, []).append((queue, hold))
                for blocker in (*self._holder_ids(queue), *queue.clients):
                    if blocker not in visited:
                        visited.add(blocker)
                        frontier.append(blocker)

    @staticmethod
    def _holder_ids(queue: _QueueState) -> Iterator[str]:
        return (hold.client_id for hold in queue.lock.iter_holds())

    def reduce(self) -> None:
        """Repeatedly remove clients that can make progress, so that only blocked ones remain."""
        for queue in self._queues.values():
            for client, added_weight in zip(queue.clients, queue.added_weights, strict=True):
                if not added_weight:
                    self._unsatisfied[client] -= 1
        ready = deque(client for client, count in self._unsatisfied.items() if count == 0)
        for queue in self._queues.values():
            self._advance(queue, ready)
        while ready:
            client = ready.popleft()
            self.removed.add(client)
            changed_queues: dict[str, _QueueState] = {}
            for queue, hold in self._holds.get(client, ()):
                queue.load -= hold.weight
                changed_queues[queue.lock.name] = queue
            for queue, position in self._queue_positions.get(client, ()):
                queue.remove(position)
                changed_queues[queue.lock.name] = queue
            for queue in changed_queues.values():
                self._advance(queue, ready)

    def _advance(self, queue: _QueueState, ready: deque[str]) -> None:
        """Advance a queue, and append to `ready` each client that has no unsatisfied wait left."""
        for client in queue.advance():
            self._unsatisfied[client] -= 1
            if not self._unsatisfied[client]:
                ready.append(client)

    def cycle(self, requester: str) -> tuple[str, ...]:
        """Return the shortest path from the requester through remaining blockers back to itself."""
        came_from: dict[str, str] = {}
        frontier = deque((requester,))
        while frontier:
            client = frontier.popleft()
            for blocker in self._blockers(client):
                if blocker == requester:
                    path = [client]
                    while path[-1] != requester:
                        path.append(came_from[path[-1]])
                    return tuple(reversed(path))
                if blocker not in came_from:
                    came_from[blocker] = client
                    frontier.append(blocker)
        raise AssertionError("the requester is blocked but is not part of a cycle")

    def _blockers(self, client: str) -> Iterator[str]:
        """Yield the remaining holders and earlier waiters that block a client."""
        for queue, position in self._queue_positions.get(client, ()):
            if position < queue.satisfied_count or not queue.added_weights[position]:
                continue  # The request for this lock is satisfied.
            weight = queue.weights[position]
            for hold in queue.lock.iter_holds():
                blocker = hold.client_id
                if blocker == client or blocker in self.removed:
                    continue
                if self._conflicts(queue, weight, hold.weight):
                    yield blocker
            for earlier_position in range(position):
                blocker = queue.clients[earlier_position]
                if blocker not in self.removed and self._conflicts(
                    queue, weight, queue.weights[earlier_position]
                ):
                    yield blocker

    @staticmethod
    def _conflicts(queue: _QueueState, weight: int, other_weight: int) -> bool:
        """Return whether two weights conflict. On a semaphore, any other client is a blocker."""
        return bool(queue.lock.limit) or weight + other_weight > queue.capacity
