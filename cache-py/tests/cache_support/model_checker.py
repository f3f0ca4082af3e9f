"""A model checker that explores every order of message delivery on the real core.

A *world* is one global state: two or three machines (the protocol state of one node each), the
messages in flight, the clients' remaining operations and a budget of faults. The search is
breadth-first and makes every possible move from each world. Equivalent worlds (see `canonical.py`)
are visited once. A key's *home* is the node that stores it. A node's messages to itself and its
loads from main memory (its backing store) complete immediately.

The budget covers lost and duplicated messages, crashes, evictions and clock jumps. A world with too
many messages in flight is checked but not explored further.

When a world has no moves left, the checker advances time without further faults and asserts that
every waiting client gets a response. This detects deadlocks.
"""

import copyreg
import pickle
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from itertools import permutations
from typing import Any

from msgspec.structs import astuple

from cache_support.canonical import FlatState, Flattener, fingerprint
from cache_support.invariants import check_cluster, check_machine
from cache_support.step_executor import NodeDisk, StepExecutor, start_machine
from mesi_cache.core.machine import Machine
from mesi_cache.core.members import Members, initial_members
from mesi_cache.core.messages import Message, ToCache
from mesi_cache.core.placement import Placement
from mesi_cache.core.records import IdempotencyKey, LogEntry, Operation, Outcome
from mesi_cache.core.settings import Settings
from mesi_cache.core.step import Found, Missing, Response, Step, Unavailable, WriteResult

LEASE_MS = 1_000
RESEND_MS = 700
MAX_SETTLE_ROUNDS = 40  # Clock jumps within which every call must complete.

type Envelope = tuple[str, str, int, Message]  # Source, target, the source's epoch, message.
# (kind, subject). The subject is a node name or an index into `World.in_flight`. For a "time"
# move, it is the paused node, or "" if no node is paused.
type Move = tuple[str, Any]


@dataclass(frozen=True)
class Idempotent:
    """An operation with an idempotency key. Every retry must get the same outcome."""

    name: str
    operation: Operation


type ScriptOperation = Operation | Idempotent | None  # None is a read.
type Script = Sequence[tuple[str, ScriptOperation]]


@dataclass(frozen=True)
class FaultBudget:
    """The number of remaining faults of each kind.

    `time` lists clock jumps in milliseconds, in order. 720 triggers all resends, 975 expires a
    lease at the cache only, and 1100 expires it at the home too.
    """

    drop: int = 0
    duplicate: int = 0
    crash: int = 0
    evict: int = 0
    pause: int = 0  # A node's timers do not run during a clock jump.
    time: tuple[int, ...] = ()


@dataclass(frozen=True)
class Case:
    """A model to explore: each node's operations, the faults and the bounds."""

    scripts: Mapping[str, Script]
    budget: FaultBudget = FaultBudget()
    max_in_flight: int = 4
    capacity: int = 1
    symmetric: tuple[str, ...] = ()  # Nodes that have the same role.
    joins: str = ""  # A node that starts outside the cluster and joins it.
    leaves: str = ""  # A node that leaves after the join.

    def first_members(self, name: str) -> Members:
        """Return the member list that `name` starts with."""
        if name == self.joins:
            return Members(0, ((name, name),))  # Version 0: not a member yet.
        return initial_members(tuple(member for member in self.scripts if member != self.joins))

    def placement(self) -> Placement:
        return _placement(tuple(sorted(self.scripts)))

    def renamings(self) -> list[dict[str, str]]:
        """Return every permutation of the symmetric nodes."""
        return [
            {name: name for name in self.scripts} | dict(zip(self.symmetric, order, strict=True))
            for order in permutations(self.symmetric)
        ]


class _ModelNode(StepExecutor):
    """One node of a world, for the duration of one input."""

    page_size = 1

    def __init__(self, world: World, machine: Machine, disk: NodeDisk) -> None:
        super().__init__(machine, disk)
        self._world = world

    def new_step(self) -> Step:
        return Step(self._world.now_ms, 0.0)

    def log(self, entry: LogEntry) -> None:
        if entry.record is not None and (key := entry.idempotency_key) is not None:
            earlier_keys = [e.idempotency_key for e in self.disk.outcomes if e.record]
            applied_names = [earlier.name for earlier in earlier_keys if earlier]
            assert key.name not in applied_names, f"{key.name} was applied twice"
        super().log(entry)

    def send(self, target: str, message: Message) -> None:
        self._world.in_flight.append((self.name, target, self.machine.epoch, message))

    def respond(self, token: int, response: Response) -> None:
        self._world.check_response(self.name, token, response)

    def switch_to(self, members: Members) -> None:
        super().switch_to(members)
        self.tick()  # The handover timer is due immediately.


@dataclass
class World:
    """One global state of the model."""

    case: Case
    budget: FaultBudget
    now_ms: float = 1_000.0
    script_position: dict[str, int] = field(default_factory=dict)  # Operations started per node.
    packed: dict[str, bytes] = field(default_factory=dict)  # Pickled machines, by node.
    in_flight: list[Envelope] = field(default_factory=list)
    disks: dict[str, NodeDisk] = field(default_factory=dict)
    # (node, token) -> (key, version acknowledged when the call started, idempotency key).
    waiting: dict[tuple[str, int], tuple[str, int, str]] = field(default_factory=dict)
    first_outcomes: dict[str, Outcome] = field(default_factory=dict)  # By idempotency key.
    acknowledged: dict[str, int] = field(default_factory=dict)  # Highest version seen, by key.
    membership_requests: tuple[str, ...] = ()  # Nodes that still have to join or leave.
    machines: dict[str, Machine] = field(default_factory=dict, repr=False)

    @classmethod
    def initial(cls, case: Case) -> World:
        """Create the world in which `case` starts."""
        world = cls(
            case,
            case.budget,
            membership_requests=tuple(name for name in (case.joins, case.leaves) if name),
        )
        for name in case.scripts:
            world.disks[name], world.script_position[name] = NodeDisk(case.first_members(name)), 0
            world._start(name)
        for machine in world.machines.values():
            machine.epochs.update(dict.fromkeys(case.scripts, 1))
        return world

    def pack(self) -> World:
        """Pickle the machines, so that the world takes little memory in the queue."""
        for name, machine in self.machines.items():
            if name not in self.packed:
                self.packed[name] = pickle.dumps(machine, pickle.HIGHEST_PROTOCOL)
        self.machines = {}
        return self

    def unpacked(self) -> dict[str, Machine]:
        """Return fresh copies of the pickled machines, by node."""
        return {name: pickle.loads(packed) for name, packed in self.packed.items()}  # noqa: S301 - trusted data

    def fork(self, machines: dict[str, Machine]) -> World:
        """Return a copy for one move. Machines and disks are shared until it modifies them."""
        return replace(
            self,
            script_position=dict(self.script_position),
            packed=dict(self.packed),
            in_flight=list(self.in_flight),
            disks=dict(self.disks),
            waiting=dict(self.waiting),
            acknowledged=dict(self.acknowledged),
            first_outcomes=dict(self.first_outcomes),
            machines=dict(machines),
        )

    def _start(self, name: str) -> None:
        """Start or restart node `name`."""
        disk = self.disks[name] = self.disks[name].copy()
        settings = _settings(name, self.case.capacity)
        self.packed.pop(name, None)
        self.machines[name] = start_machine(settings, disk, self.now_ms, disk.epoch + 1)

    def _node(self, name: str) -> _ModelNode:
        """Return a node with private copies of its machine and disk, which this move may modify."""
        packed = self.packed.pop(name, None)
        if packed is not None:
            self.machines[name] = pickle.loads(packed)  # noqa: S301 - trusted data
            self.disks[name] = self.disks[name].copy()
        return _ModelNode(self, self.machines[name], self.disks[name])

    # --- Moves ---

    def moves(self) -> list[Move]:
        """Return all moves that are possible in this world."""
        budget = self.budget
        moves: list[Move] = [
            ("submit", name)
            for name, script in self.case.scripts.items()
            if self.script_position[name] < len(script) and self._is_member(name)
        ]
        if self.membership_requests and not self.disks[self._coordinator()].members.previous:
            moves.append(("membership", self.membership_requests[0]))
        seen: set[str] = set()
        for index, envelope in enumerate(self.in_flight):
            text = repr(envelope)
            if text in seen:
                continue  # A duplicate leads to the same worlds.
            seen.add(text)
            moves.append(("deliver", index))
            if budget.drop:
                moves.append(("drop", index))
            if budget.duplicate:
                moves.append(("duplicate", index))
        if budget.crash:
            moves += [("crash", name) for name in self.case.scripts]
        if budget.evict:
            moves += [("evict", name) for name, m in self.machines.items() if m.cache.lines]
        if budget.time:
            moves.append(("time", ""))
            if budget.pause:
                moves += [("time", name) for name in self.case.scripts]
        return moves

    def _is_member(self, name: str) -> bool:
        members = self.disks[name].members
        return bool(members.version) and name in members.names

    def _coordinator(self) -> str:
        return max(self.disks.values(), key=lambda disk: disk.members.version).members.coordinator

    def apply(self, move: Move) -> None:
        """Change this world by making `move`."""
        kind, subject = move
        budget = self.budget
        match kind:
            case "submit":
                key, operation = self.case.scripts[subject][self.script_position[subject]]
                self.script_position[subject] += 1
                self._submit(subject, key, operation)
            case "membership":
                self.membership_requests = self.membership_requests[1:]
                node = self._node(self._coordinator())
                membership, step = node.machine.membership, node.new_step()
                if subject == self.case.joins:
                    assert membership.join(step, subject, subject) == "begun"
                else:
                    assert membership.leave(step, subject, lost=False) == "begun"
                node.execute(step)
            case "deliver":
                self._deliver(subject)
            case "drop":
                self.in_flight.pop(subject)
                self.budget = replace(budget, drop=budget.drop - 1)
            case "duplicate":
                self.in_flight.append(self.in_flight[subject])
                self.budget = replace(budget, duplicate=budget.duplicate - 1)
            case "crash":
                self.budget = replace(budget, crash=budget.crash - 1)
                self._start(subject)
                self.waiting = {
                    key: call for key, call in self.waiting.items() if key[0] != subject
                }
            case "evict":
                self.budget = replace(budget, evict=budget.evict - 1)
                node = self._node(subject)
                node.run(node.machine.cache.evict_lines, 1)
            case "time":
                self.budget = replace(
                    budget, time=budget.time[1:], pause=budget.pause - bool(subject)
                )
                self._advance(budget.time[0], subject)

    def _deliver(self, index: int) -> None:
        source, target, epoch, message = self.in_flight.pop(index)
        self._node(target).receive(source, epoch, message)

    def _advance(self, ms: float, paused: str = "") -> None:
        self.now_ms += ms
        for name in self.case.scripts:
            if name != paused:
                self._node(name).tick()

    def _submit(self, name: str, key: str, scripted: ScriptOperation) -> None:
        node = self._node(name)
        idempotency_key, operation = None, scripted
        if isinstance(scripted, Idempotent):
            operation = scripted.operation
            idempotency_key = IdempotencyKey.for_operation(scripted.name, key, operation)
        min_version = self.acknowledged.get(key, 0)
        if operation is None and (hit := node.lookup(key, self.now_ms)):
            assert hit.version >= min_version, (
                f"a hit returned version {hit.version} < {min_version}"
            )
            return
        step = node.new_step()
        token = node.machine.cache.submit(step, key, operation, idempotency_key)
        self.waiting[name, token] = (
            key,
            min_version,
            idempotency_key.name if idempotency_key else "",
        )
        node.execute(step)

    # --- Checks ---

    def check_response(self, name: str, token: int, response: Response) -> None:
        """Assert that a response is not older than what was acknowledged before its call."""
        key, min_version, idempotency_key = self.waiting.pop((name, token))
        match response:
            case Found(version=version):
                assert version >= min_version, (
                    f"{name} read version {version} after {min_version} was acknowledged"
                )
                seen_version = version
            case WriteResult(outcome):
                seen_version = outcome.version
                first_outcome = (
                    self.first_outcomes.setdefault(idempotency_key, outcome)
                    if idempotency_key
                    else outcome
                )
                assert outcome == first_outcome, (
                    f"{idempotency_key}: {first_outcome}, and then {outcome}"
                )
            case Missing():
                records = [disk.records[key] for disk in self.disks.values() if key in disk.records]
                deleted = any(r.value is None and r.version > min_version for r in records)
                assert deleted or not min_version, (
                    f"{name} found no value after version {min_version} was acknowledged"
                )
                seen_version = 0
            case Unavailable():
                return
        # Any version that a client has seen must be in the home's log.
        homes = [self.case.placement().home(key)] if not self.case.joins else self.disks
        logged = [self.disks[home].records.get(key) for home in homes]
        logged_version = max((record.version for record in logged if record), default=0)
        assert seen_version <= logged_version, (
            f"{name} returned version {seen_version}, which is not logged"
        )
        self.acknowledged[key] = max(seen_version, self.acknowledged.get(key, 0))

    def check(self) -> None:
        """Check the invariants of the cluster and of every machine that the last move modified."""
        for name, machine in self.machines.items():
            if name not in self.packed:
                check_machine(machine)
                assert machine.counts.ignored == 0, "an event is missing from the tables"
        check_cluster([(machine, self.now_ms) for machine in self.machines.values()])

    def settle(self) -> None:
        """Run without further faults, and assert that every waiting call completes."""
        for _ in range(MAX_SETTLE_ROUNDS):
            while self.in_flight:
                self._deliver(0)
                self.check()
            if not self.waiting:
                return
            self._advance(RESEND_MS + 20)
        raise AssertionError(f"deadlock: {list(self.waiting)} never complete")

    # --- Equivalence ---

    def canonical_hash(self) -> int:
        """Return the smallest fingerprint over all permutations of the symmetric nodes."""
        return min(self._hash_with(renaming) for renaming in self.case.renamings())

    def _hash_with(self, renaming: dict[str, str]) -> int:
        names = sorted(self.case.scripts)

        def flattener() -> Flattener:
            return Flattener(names, renaming, self.now_ms)

        in_order = sorted(names, key=renaming.__getitem__)
        machines = [flattener().machine(self.machines[name]) for name in in_order]
        messages = []
        for source, target, epoch, message in self.in_flight:
            home = source if isinstance(message, ToCache) else target
            messages.append(flattener().envelope(home, source, target, epoch, message))
        return fingerprint(machines, messages, self._flatten_globals(renaming, in_order))

    def _flatten_globals(self, renaming: dict[str, str], in_order: list[str]) -> FlatState:
        state: FlatState = [
            self.budget,
            *self.membership_requests,
            *sorted(self.acknowledged.items()),
        ]
        state += sorted((name, repr(outcome)) for name, outcome in self.first_outcomes.items())
        for name in in_order:
            disk = self.disks[name]
            state += [self.script_position[name], *sorted(disk.records.items())]
            state += [disk.members.version, *disk.received_from]
            state += sorted(call for (node, _), call in self.waiting.items() if node == name)
        return [item if isinstance(item, int) else repr(item) for item in state]


_SETTINGS: dict[tuple[str, int], Settings] = {}


def _settings(me: str, capacity: int) -> Settings:
    if (me, capacity) not in _SETTINGS:
        _SETTINGS[me, capacity] = Settings(
            me, capacity, LEASE_MS, resend_ms=RESEND_MS, call_timeout_ms=1_000_000
        )
    return _SETTINGS[me, capacity]


@cache
def _placement(members: tuple[str, ...]) -> Placement:
    return Placement(sorted(members))


def _reduce_settings(settings: Settings) -> tuple[Any, ...]:
    if settings is _SETTINGS.get((settings.me, settings.capacity)):
        return _settings, (settings.me, settings.capacity)
    return Settings, astuple(settings)  # Settings that do not belong to this model.


# Pickle immutable objects by reference, to keep the machines small.
copyreg.pickle(Placement, lambda p: (_placement, (tuple(p.members),)))
copyreg.pickle(Settings, _reduce_settings)


@dataclass
class SearchResult:
    """Statistics of one search. `complete` is false if it stopped at the limit on worlds."""

    worlds: int = 0
    moves: int = 0
    terminal: int = 0
    pruned: int = 0  # Worlds with too many messages in flight.
    max_depth: int = 0
    complete: bool = False

    def __str__(self) -> str:
        extent = "all" if self.complete else "the first"
        return (
            f"{extent} {self.worlds} worlds, {self.moves} moves, depth {self.max_depth}, "
            f"{self.terminal} terminal, {self.pruned} pruned"
        )


type MoveTrace = (
    tuple[Any, ...] | None
)  # A linked list: (description of the last move, earlier moves).


def explore(case: Case, *, max_worlds: int) -> SearchResult:
    """Explore up to `max_worlds` worlds of `case`.

    Worlds with more than `case.max_in_flight` messages are checked but not explored further.

    Raises:
        AssertionError: A check failed. The message lists the moves that led to the failure.
    """
    initial = World.initial(case)
    seen_hashes = {initial.canonical_hash()}
    queue: deque[tuple[World, MoveTrace, int]] = deque([(initial.pack(), None, 0)])
    result = SearchResult()
    while queue:
        if result.worlds >= max_worlds:
            return result
        world, path, depth = queue.popleft()
        result.worlds += 1
        result.max_depth = max(result.max_depth, depth)
        machines = world.unpacked()
        world.machines = machines
        moves = world.moves()
        if not moves:
            result.terminal += 1
            _settle(world.fork(machines), path)
        for move in moves:
            result.moves += 1
            successor = world.fork(machines)
            successor_path = (_describe(successor, move), path)
            try:
                successor.apply(move)
                successor.check()
            except AssertionError as error:
                raise _with_trace(error, successor_path) from error
            if len(successor.in_flight) > case.max_in_flight:
                result.pruned += 1
                continue
            world_hash = successor.canonical_hash()
            if world_hash not in seen_hashes:
                seen_hashes.add(world_hash)
                queue.append((successor.pack(), successor_path, depth + 1))
    result.complete = True
    return result


def _settle(world: World, path: MoveTrace) -> None:
    try:
        world.settle()
    except AssertionError as error:
        raise _with_trace(error, path) from error


def _with_trace(error: AssertionError, path: MoveTrace) -> AssertionError:
    """Return a copy of `error` that also lists the moves in `path`, oldest first."""
    return AssertionError(f"{error}\n" + "\n".join(reversed(list(_unroll(path)))))


def _describe(world: World, move: Move) -> str:
    kind, subject = move
    return f"{kind} {world.in_flight[subject] if isinstance(subject, int) else subject}"


def _unroll(path: MoveTrace) -> Iterator[str]:
    while path is not None:
        line, path = path
        yield line
