"""The stages of the lab on deadlock detection.

The expected result comes from an experiment instead of a graph. A second state machine runs the
same requests without detection, and then every client that is not waiting releases its locks. A
client that still waits in the end is deadlocked.
"""

from collections.abc import Sequence
from functools import partial
from itertools import product
from random import Random
from unittest.mock import patch

from lock_manager.core.locks import machine
from lock_manager.core.locks.commands import (
    RULES_VERSION,
    Acquire,
    Batch,
    Command,
    LockRequest,
    LockType,
    Release,
)
from lock_manager.core.locks.replies import Deadlock
from lock_manager.core.locks.state import Lock
from testkit.labs.checks import Check, Stage, require
from testkit.visualize import Box, Recording, Row, observer

_CLIENTS = ("ann", "bob", "cyd", "dan", "eve")
_SEMAPHORE_LIMIT = 3


class _Locks:
    """A lock state machine whose clock stands still."""

    def __init__(self) -> None:
        self._machine = machine.LockMachine()
        self._index = 0
        self.table = self._machine.table

    def apply(self, *commands: Command) -> Sequence[object]:
        self._index += 1
        return self._machine.apply(self._index, Batch(0, list(commands), 0, RULES_VERSION)).replies

    def waits(self) -> dict[str, str]:
        """Return the name of the lock that each waiting client has requested."""
        return {
            waiter.client_id: waiter.lock_requests[0].lock_name
            for waiter in self.table.waiters.values()
        }

    def possible_releases(self) -> list[Release]:
        waits = self.waits()
        return [
            Release(hold.client_id, name)
            for name, lock in self.table.locks.items()
            for hold in lock.iter_holds()
            if hold.client_id not in waits
        ]

    def rows(self) -> dict[str, Row]:
        return {name: _format_lock(lock) for name, lock in self.table.locks.items()}


@observer
def _format_lock(lock: Lock) -> Row:
    def box(client: str, weight: int, *, solid: bool) -> Box:
        amount = f"{weight} of {lock.limit}" if lock.limit else lock.type_of(weight).name.lower()
        return Box(f"{client}, {amount}", _CLIENTS.index(client) + 1, solid)

    return {
        "holders": tuple(
            box(hold.client_id, hold.weight, solid=True) for hold in lock.iter_holds()
        ),
        "queue": tuple(
            box(entry.waiter.client_id, entry.weight, solid=False) for entry in lock.queue_entries()
        ),
    }


def _leave_deadlocked(commands: Sequence[Command]) -> tuple[dict[str, Row], _Locks]:
    """Run the experiment. Return the locks after the commands, and the machine at the end."""
    locks = _Locks()
    with patch.object(machine, "find_cycle", lambda *_: ()):
        locks.apply(*commands)
        rows = locks.rows()
        while releases := locks.possible_releases():
            locks.apply(*releases)
    return rows, locks


@observer
def _check_cycle(cycle: object, requester: str, deadlocked: _Locks) -> None:
    if not isinstance(cycle, tuple) or not all(isinstance(client, str) for client in cycle):
        raise AssertionError(f"the cycle {cycle!r} is not a tuple of client IDs")
    require(cycle[0] == requester, f"the cycle {cycle} does not start with {requester}")
    require(
        1 < len(cycle) == len(set(cycle)),
        f"the cycle {cycle} must list two or more clients, each once",
    )
    waits = deadlocked.waits()
    for client, blocker in zip(cycle, (*cycle[1:], requester), strict=True):
        require(blocker in waits, f"the cycle {cycle} contains {blocker}, which can finish")
        lock = deadlocked.table.locks[waits[client]]
        queue = [entry.waiter.client_id for entry in lock.queue_entries()]
        require(
            lock.hold_of(blocker) or blocker in queue[: queue.index(client)],
            f"the cycle is {cycle}, but {client} does not wait for {blocker}",
        )


class _Run:
    """A sequence of requests to a machine with the student's detection."""

    def __init__(self, recording: Recording) -> None:
        recording.legend = (
            "Each row is a lock. Its queue includes the new request, as find_cycle sees it."
        )
        self._recording = recording
        self._accepted: list[Command] = []
        self.locks = _Locks()

    def release(self, command: Release) -> None:
        self.locks.apply(command)
        self._accepted.append(command)
        self._recording.frame(
            f"{command.client_id} releases {command.lock_name}", self.locks.rows()
        )

    def acquire(self, client: str, name: str, mode: str = "exclusive") -> None:
        """Check one request. `mode` is "exclusive", "shared", or the number of permits."""
        if mode.isdecimal():
            request = LockRequest(name, LockType.SEMAPHORE, int(mode), _SEMAPHORE_LIMIT)
            event = f"{client} requests {name} ({mode} of {_SEMAPHORE_LIMIT} permits)"
        else:
            request = LockRequest(name, LockType[mode.upper()])
            event = f"{client} requests {name} ({mode})"
        command = Acquire(client, (request,), wait_ms=60_000)
        rows, deadlocked = _leave_deadlocked([*self._accepted, command])
        rows_before = self.locks.rows()
        self._recording.skip_code()
        try:
            (reply,) = self.locks.apply(command)
            self._recording.note(
                f"result: {reply if isinstance(reply, Deadlock) else type(reply).__name__}"
            )
        finally:
            self._recording.frame(event, rows)
        stuck = ", ".join(sorted(deadlocked.waits()))
        if isinstance(reply, Deadlock):
            require(stuck, f"{event}. Every client can finish, but the result is {reply.cycle}")
            _check_cycle(reply.cycle, client, deadlocked)
            rows = rows_before
        else:
            require(
                not stuck, f"{event}. No cycle was found, but these clients wait forever: {stuck}"
            )
            self._accepted.append(command)
        require(self.locks.rows() == rows, "`find_cycle` changed the table")


def _example(rule: str, *requests: str) -> Check:
    """Return a check of requests that have the form "CLIENT LOCK [MODE]"."""

    def play(recording: Recording) -> None:
        run = _Run(recording)
        for request in requests:
            run.acquire(*request.split())

    return Check(rule, play)


def _play_randomly(modes: dict[str, tuple[str, ...]], seed: int, recording: Recording) -> None:
    rng, run = Random(seed), _Run(recording)
    for _ in range(25):
        client = rng.choice([name for name in _CLIENTS if name not in run.locks.waits()])
        name = rng.choice(list(modes))
        hold = run.locks.table.hold_of(name, client)
        if hold is None:
            run.acquire(client, name, rng.choice(modes[name]))
        elif "shared" in modes[name] and hold.weight == 1 and rng.random() < 0.5:
            run.acquire(client, name)
        else:
            run.release(Release(client, name))


def _check_determinism(recording: Recording) -> None:
    """Repeat a deadlock that has three cycles. Each prefix changes the hashes of the client IDs."""
    cycles = set()
    for prefix in map(str, range(40)):
        requester, *sharers = (prefix + client for client in _CLIENTS[:4])
        disk, tape = LockRequest("disk", LockType.SHARED), LockRequest("tape")
        requests = [
            (requester, tape),
            *product(sharers, (disk, tape)),
            (requester, LockRequest("disk")),
        ]
        *_, reply = _Locks().apply(*(Acquire(client, (lock,), 60_000) for client, lock in requests))
        cycle = reply.cycle if isinstance(reply, Deadlock) else ()
        cycles.add(tuple(client.removeprefix(prefix) for client in cycle))
    require(len(cycles) == 1, "the same deadlock was reported with different cycles")


def _random_requests(count: int, **modes: tuple[str, ...]) -> list[Check]:
    rule = "A request is rejected, with a valid cycle, exactly if its client would wait forever."
    return [Check(rule, partial(_play_randomly, modes, seed)) for seed in range(count)]


_EXCLUSIVE, _EITHER, _PERMITS = (
    ("exclusive",),
    ("exclusive", "shared", "shared"),
    ("1", "1", "2", "3"),
)

STAGES = (
    Stage(
        "Exclusive locks",
        [
            _example(
                "A chain of waits is not a deadlock.",
                "ann disk",
                "bob tape",
                "cyd tape",
                "bob disk",
            ),
            _example(
                "Two clients that wait for each other are deadlocked.",
                "ann disk",
                "bob tape",
                "ann tape",
                "bob disk",
            ),
            _example(
                "A cycle can have any length, and each client in it waits for the next.",
                "ann disk",
                "bob tape",
                "cyd port",
                "ann tape",
                "bob port",
                "cyd disk",
            ),
            *_random_requests(
                30, disk=_EXCLUSIVE, tape=_EXCLUSIVE, port=_EXCLUSIVE, card=_EXCLUSIVE
            ),
        ],
    ),
    Stage(
        "Shared locks and upgrades",
        [
            _example(
                "An exclusive request waits for every holder.",
                "ann disk shared",
                "bob disk shared",
                "cyd tape",
                "bob tape",
                "cyd disk",
            ),
            _example(
                "A request also waits for the requests ahead of it in the queue.",
                "ann disk shared",
                "bob disk",
                "cyd tape",
                "cyd disk shared",
                "ann tape",
            ),
            _example(
                "An upgrade waits for the other holders, but not for its own hold.",
                "ann disk shared",
                "bob disk shared",
                "cyd disk",
                "ann disk",
                "bob disk",
            ),
            *_random_requests(100, disk=_EITHER, tape=_EITHER, port=_EITHER),
            Check(
                "All nodes must find the same cycle. Sort a set before you iterate over it.",
                _check_determinism,
            ),
        ],
    ),
    Stage(
        "Semaphores",
        [
            _example(
                "A cycle is no deadlock if a client outside it can release enough permits.",
                "ann pool 2",
                "bob pool 1",
                "cyd disk",
                "ann disk",
                "cyd pool 1",
            ),
            _example(
                "A cycle is a deadlock if the clients outside it hold too few permits.",
                "ann pool 2",
                "bob pool 1",
                "cyd disk",
                "ann disk",
                "cyd pool 2",
            ),
            _example(
                "A request cannot overtake a larger one ahead of it.",
                "ann pool 2",
                "bob pool 2",
                "cyd disk",
                "cyd pool 1",
                "ann disk",
            ),
            _example(
                "Removing one client can let another finish, so repeat the reduction until "
                "nothing changes.",
                "ann pool 2",
                "bob pool 1",
                "cyd disk",
                "dan tape",
                "eve port",
                "bob tape",
                "dan port",
                "ann disk",
                "cyd pool 1",
            ),
            *_random_requests(200, disk=_EITHER, pool=_PERMITS, seats=_PERMITS),
        ],
    ),
)
