"""Deadlock detection by resource graph reduction (guarantee 7; Holt 1972).

A vertex of the graph is a caller. A waiter that has `holding` is a caller of its own, and all other
waiters of one client together are one caller. The requester is the caller whose new wait is being
checked. Holds and weights are defined in `state`.

A share is a hold or a queue entry. Its keepers are the callers that must finish before it is freed.
These are its client, the waiter of an entry, and the waiters that list a hold in `holding`.

A caller can make progress if each of its waiting requests fits alongside the remaining holds and
the remaining entries ahead of it. The algorithm repeatedly removes such a caller from the graph,
and frees the shares that have no keeper left. If the requester is never removed, it is deadlocked.
A plain cycle search would be wrong for semaphores, where a release by any one holder may be enough.

The graph was fully reducible before the request, because every wait is checked when it starts and
releases cannot cause a deadlock. All new edges start or end at the requester, so any deadlock
includes the requester. Each remaining caller is blocked by another remaining caller, and following
these blockers leads back to the requester. That path is reported as the cycle. The exception is
the grant or the withdrawal of an upgrade, which can add an edge without a check.

The check is free for a caller that has no other holds or waits, since no other caller can be
waiting for it. Otherwise its cost is linear in the number of reachable holders and waiters.
"""

from collections import deque
from collections.abc import Iterator

from lock_manager.core.locks.state import Hold, Lock, Waiter
from lock_manager.core.locks.table import LockTable

# The fast path inspects at most this many holds before it falls back to the full search.
_MAX_FAST_PATH_HOLDS = 64

type _Caller = str | Waiter  # A client ID, or a waiter that has `holding`.


def find_cycle(table: LockTable, waiter: Waiter) -> tuple[str, ...]:
    """Return the deadlock cycle that an enqueued waiter creates, or an empty tuple.

    The cycle has the client ID of each caller, and starts with that of `waiter`. Each caller waits
    for the next, and the last one waits for the first. The table is not changed.
    """
    if not _may_block_others(table, waiter):
        return ()
    requester = _caller_of(waiter)
    graph = _ResourceGraph(table, requester)
    graph.reduce()
    cycle = [] if requester in graph.removed else graph.cycle(requester)
    return tuple(caller if isinstance(caller, str) else caller.client_id for caller in cycle)


def _caller_of(waiter: Waiter) -> _Caller:
    return waiter.client_id if waiter.holding is None else waiter


def _may_block_others(table: LockTable, requester: Waiter) -> bool:
    """Return whether another caller may be waiting for the requester, without a graph search."""
    if requester.holding is not None:
        return any(
            name in table.locks and table.locks[name].has_waiters for name in requester.holding
        )
    client = table.clients[requester.client_id]
    waits = client.waits or {}
    if len({waiter.waiter_id for waiter in waits.values()}) > 1:
        return True
    for inspected_count, hold in enumerate(client.iter_holds()):
        lock = table.locks[hold.lock_name]
        if inspected_count >= _MAX_FAST_PATH_HOLDS or lock.has_waiters:
            return True
    return False


class _Share:
    """A hold or a queue entry during the reduction.

    Attributes:
        load: What it adds to the lock's load. For a conversion, this is less than `weight`.
        keepers: The remaining callers that keep it, as an ordered set. It is freed with the last.
        position: Its index in the queue, or -1 for a hold.
    """

    __slots__ = ("keepers", "load", "position", "weight")

    def __init__(self, weight: int, load: int, keepers: list[_Caller], position: int) -> None:
        self.weight = weight
        self.load = load
        self.keepers = dict.fromkeys(keepers)
        self.position = position


def _keepers_of(table: LockTable, hold: Hold) -> list[_Caller]:
    if not table.keepers or hold.is_reservation or table.is_overdue(hold):
        return [hold.client_id]
    # A waiter may have listed the hold before an upgrade gave it a new token.
    keys = [(hold.lock_name, token) for token in hold.grants or (hold.token,)]
    return [hold.client_id, *(each for key in keys for each in table.keepers.get(key, {}).values())]


class _QueueState:
    """A working copy of one lock's queue, in which the satisfied prefix grows during reduction.

    Invariant: `load` is the total load of the remaining holds and of the remaining entries before
    `satisfied_count`.
    """

    __slots__ = ("callers", "capacity", "entries", "holds", "load", "lock", "satisfied_count")

    def __init__(self, table: LockTable, lock: Lock) -> None:
        self.lock = lock
        self.capacity = lock.capacity
        self.load = lock.load
        self.holds = [
            _Share(hold.weight, hold.weight, _keepers_of(table, hold), -1)
            for hold in lock.iter_holds()
        ]
        self.callers: list[_Caller] = []  # The caller of each entry.
        self.entries: list[_Share] = []
        for position, entry in enumerate(lock.queue_entries()):
            caller = _caller_of(entry.waiter)
            keepers = [caller, entry.waiter.client_id]
            self.callers.append(caller)
            self.entries.append(_Share(entry.weight, lock.added_weight(entry), keepers, position))
        self.satisfied_count = 0

    def advance(self) -> Iterator[_Caller]:
        """Extend the satisfied prefix, and yield the callers whose requests now fit.

        An entry that adds no weight to its client's hold never has to wait and is not yielded.
        """
        while self.satisfied_count < len(self.entries):
            entry = self.entries[self.satisfied_count]
            if entry.load:
                if self.load + entry.load > self.capacity:
                    return
                self.load += entry.load
                yield self.callers[entry.position]
            self.satisfied_count += 1


class _ResourceGraph:
    """The part of the resource graph that is reachable from the requester."""

    def __init__(self, table: LockTable, requester: _Caller) -> None:
        self._table = table
        self.removed: set[_Caller] = set()
        self._queues: dict[str, _QueueState] = {}
        self._unsatisfied: dict[_Caller, int] = {}  # How many locks each caller still waits for.
        self._kept_shares: dict[_Caller, list[tuple[_QueueState, _Share]]] = {requester: []}
        self._explore(requester)

    def _explore(self, requester: _Caller) -> None:
        """Add every caller for which the requester waits, directly or indirectly."""
        frontier = deque((requester,))
        while frontier:
            caller = frontier.popleft()
            names = self._awaited_locks(caller)
            self._unsatisfied[caller] = len(names)
            for name in names:
                if name in self._queues:
                    continue
                queue = self._queues[name] = _QueueState(self._table, self._table.locks[name])
                for share in (*queue.holds, *queue.entries):
                    for keeper in share.keepers:
                        if keeper not in self._kept_shares:
                            self._kept_shares[keeper] = []
                            frontier.append(keeper)
                        self._kept_shares[keeper].append((queue, share))

    def _awaited_locks(self, caller: _Caller) -> list[str]:
        if isinstance(caller, Waiter):
            return [request.lock_name for request in caller.lock_requests]
        client = self._table.clients[caller]
        if not client.waits or len(client.waits) == client.caller_wait_count:
            return []
        return [name for name, waiter in client.waits.items() if waiter.holding is None]

    def reduce(self) -> None:
        """Repeatedly remove callers that can make progress, so that only blocked ones remain."""
        for queue in self._queues.values():
            for caller, entry in zip(queue.callers, queue.entries, strict=True):
                if not entry.load:
                    self._unsatisfied[caller] -= 1
        ready = deque(caller for caller, count in self._unsatisfied.items() if count == 0)
        for queue in self._queues.values():
            self._advance(queue, ready)
        while ready:
            caller = ready.popleft()
            self.removed.add(caller)
            for queue, share in self._kept_shares[caller]:
                del share.keepers[caller]
                if not share.keepers:  # An entry's own caller is a keeper, so it was satisfied.
                    queue.load -= share.load
                    self._advance(queue, ready)

    def _advance(self, queue: _QueueState, ready: deque[_Caller]) -> None:
        """Advance a queue, and append to `ready` each caller that has no unsatisfied wait left."""
        for caller in queue.advance():
            self._unsatisfied[caller] -= 1
            if not self._unsatisfied[caller]:
                ready.append(caller)

    def cycle(self, requester: _Caller) -> list[_Caller]:
        """Return the shortest path from the requester through remaining blockers back to itself.

        The result is empty if there is none. Raising would stop every node at the same entry.
        """
        came_from: dict[_Caller, _Caller] = {}
        frontier = deque((requester,))
        while frontier:
            caller = frontier.popleft()
            for blocker in self._blockers(caller):
                if blocker == requester:
                    path = [caller]
                    while path[-1] != requester:
                        path.append(came_from[path[-1]])
                    return path[::-1]
                if blocker not in came_from:
                    came_from[blocker] = caller
                    frontier.append(blocker)
        return []

    def _blockers(self, caller: _Caller) -> Iterator[_Caller]:
        """Yield the remaining keepers of the holds and earlier entries that block a caller."""
        for queue, entry in self._kept_shares[caller]:
            is_waiting = entry.position >= queue.satisfied_count and entry.load
            if not is_waiting or queue.callers[entry.position] != caller:
                continue
            for share in (*queue.holds, *queue.entries[: entry.position]):
                is_converted = isinstance(caller, str) and caller in share.keepers
                if not is_converted and self._conflicts(queue, entry.weight, share.weight):
                    yield from share.keepers

    @staticmethod
    def _conflicts(queue: _QueueState, weight: int, other_weight: int) -> bool:
        """Return whether two weights conflict. On a semaphore, any other client is a blocker."""
        return bool(queue.lock.limit) or weight + other_weight > queue.capacity
