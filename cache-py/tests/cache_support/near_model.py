"""An exhaustive model check of one home and its clients' near caches, on the real core.

The search interleaves the scripts of a case in every way. It delivers the messages of each session
in order, and those between the directory and the lender in any order. In every state, a copy that
a client would serve must have the latest logged version. At the end, every write must be complete.
`failover_model.py` covers near caches in a cluster.
"""

import pickle
from enum import Enum
from typing import Any

from cache_support.invariants import check_machine
from mesi_cache.core.machine import Machine
from mesi_cache.core.members import initial_members
from mesi_cache.core.messages import CLIENTS
from mesi_cache.core.near.borrower import Borrower, HomeSession
from mesi_cache.core.near_messages import Borrow
from mesi_cache.core.records import Delete, Record, Write
from mesi_cache.core.settings import Settings
from mesi_cache.core.step import Step, WriteResult

HOME = "home"
# These fields do not distinguish states. No case has enough writes to use up the credit of a copy.
_STATISTICS = {"hits", "used_keys", "credit", "_credits", "last_used"}
# Each script is a list of actions. A client has one slot, so a second key evicts the first.
CASES: dict[str, list[list[tuple[Any, ...]]]] = {
    "near_two_writes": [[("borrow", 0, "x")] * 2, [("write", "x")] * 2],
    "near_two_clients": [[("borrow", 0, "x")], [("borrow", 1, "x")], [("write", "x")]],
    "near_delete": [[("borrow", 0, "x")], [("delete", "x"), ("write", "x")]],
    "near_eviction": [[("borrow", 0, key) for key in "xyx"], [("write", "x")]],
    "near_goodbye": [[("borrow", 0, "x"), ("end", 0)], [("write", "x")]],
    "near_lease": [[("borrow", 0, "x"), ("write", "x")], [("wait",), ("keep_alive", 0), ("wait",)]],
}


class _World:
    def __init__(self, case: str) -> None:
        self.scripts = [list(script) for script in CASES[case]]
        self.now_ms, self.pending_writes = 0.0, 0
        self.records = dict.fromkeys("xy", Record(b"0", 1))
        self.machine = Machine(
            Settings(HOME, 2, lease_ms=9_000, resend_ms=900), initial_members((HOME,)), 1
        )
        self.to_lender: list[Any] = []
        self.borrowers = [Borrower(1), Borrower(1)]
        self.sessions = [HomeSession(), HomeSession()]
        self.inboxes: list[list[Any]] = [[], []]
        self.session_ids = [self.machine.lender.open(name, 0.0) for name in "ab"]
        for client in range(2):
            self.keep_alive(client)
            self.deliver_to_home(client)
            self.deliver_to_client(client)

    def moves(self) -> list[tuple[Any, ...]]:
        return [
            *(("act", index) for index, script in enumerate(self.scripts) if script),
            *(("deliver_to_home", i) for i, session in enumerate(self.sessions) if session.outbox),
            *(("deliver_to_client", index) for index, inbox in enumerate(self.inboxes) if inbox),
            *(("deliver_to_lender", index) for index in range(len(self.to_lender))),
        ]

    def act(self, script: int) -> None:
        action, *arguments = self.scripts[script].pop(0)
        getattr(self, action)(*arguments)

    def borrow(self, client: int, key: str) -> None:
        self.sessions[client].outbox.append(Borrow(key))

    def keep_alive(self, client: int) -> None:
        self.borrowers[client].keep_alive(self.sessions[client], self.now_ms)

    def end(self, client: int) -> None:
        self.borrowers[client].end(self.sessions[client])

    def write(self, key: str) -> None:
        self.pending_writes += 1
        self._run(self.machine.cache.submit, key, Write(b"1"))

    def delete(self, key: str) -> None:
        self.pending_writes += 1
        self._run(self.machine.cache.submit, key, Delete())

    def wait(self) -> None:
        self.now_ms += 500
        self._run(self.machine.tick)

    def deliver_to_home(self, client: int) -> None:
        message = self.sessions[client].outbox.pop(0)
        self._run(self.machine.receive_from_client, self.session_ids[client], [message])

    def deliver_to_client(self, client: int) -> None:
        message = self.inboxes[client].pop(0)
        self.borrowers[client].receive(self.sessions[client], message)

    def deliver_to_lender(self, index: int) -> None:
        self._run(self.machine.receive_for_clients, self.to_lender.pop(index))

    def _run(self, action: Any, *arguments: Any) -> None:
        step = Step(self.now_ms, self.now_ms)
        action(step, *arguments)
        self.records |= {entry.key: entry.record for entry in step.log if entry.record}
        self.pending_writes -= sum(isinstance(each, WriteResult) for _, each in step.responses)
        for session_id, message in step.to_clients:
            if message is not None:
                self.inboxes[self.session_ids.index(session_id)].append(message)
        for target, message in step.send:
            if target == CLIENTS:
                self.to_lender.append(message)
            else:
                self._run(self.machine.receive, HOME, 1, message)
        for key in step.load:
            self._run(self.machine.loaded, key, self.records[key])

    def check(self) -> None:
        check_machine(self.machine)
        for borrower in self.borrowers:
            for key, record in self.records.items():
                copy = borrower.lookup(key, self.now_ms)
                assert copy is None or copy.version == record.version, f"stale copy of {key}"
        assert self.moves() or not self.pending_writes, "a write never completes"

    def fingerprint(self) -> object:
        machine, lender = self.machine, self.machine.lender
        state = {name: value for name, value in vars(self).items() if name != "machine"}
        home = machine.directory.entries, machine.cache.table, lender.loans, lender.sessions
        return _freeze([state, home])


def _freeze(value: Any) -> object:
    """Return a hashable form of a tree of objects."""
    if value is None or isinstance(value, str | bytes | int | float | Enum):
        return value
    if isinstance(value, dict | list | tuple):
        return tuple(map(_freeze, value.items() if isinstance(value, dict) else value))
    names = getattr(value, "__struct_fields__", None) or getattr(value, "__slots__", None)
    fields = vars(value) if names is None else {name: getattr(value, name) for name in names}
    return type(value), _freeze([each for name, each in fields.items() if name not in _STATISTICS])


def explore_near(case: str) -> int:
    """Explore every state of `case`, and return their number. A failure lists its moves."""
    seen, frontier = set[object](), [(_World(case), list[tuple[Any, ...]]())]
    while frontier:
        world, trace = frontier.pop()
        packed = pickle.dumps(world)
        for move in world.moves():
            successor = pickle.loads(packed)  # noqa: S301 - trusted data
            try:
                getattr(successor, move[0])(move[1])
                successor.check()
            except AssertionError as error:
                raise AssertionError(f"{error} after {[*trace, move]}") from error
            if (fingerprint := successor.fingerprint()) not in seen:
                seen.add(fingerprint)
                frontier.append((successor, [*trace, move]))
    return len(seen)
