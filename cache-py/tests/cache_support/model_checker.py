"""A model checker that explores every order of message delivery on the real core.

A *world* is one global state: two or three machines, the messages in flight, the clients' remaining
operations and a budget of faults. The search is breadth-first and makes every possible move from
each world. Equivalent worlds (see `canonical.py`) are visited once. Messages to self and loads from
main memory complete immediately.

When a world has no moves left, the checker advances time without further faults and asserts that
every waiting client gets a response. This detects deadlocks.
"""

from __future__ import annotations

import copyreg
import pickle
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import permutations
from typing import Any

from cache_support.canonical import Flat, Picture, ranked
from mesi_cache.core.invariants import check_cluster, check_machine
from mesi_cache.core.machine import Machine
from mesi_cache.core.membership.members import Members, initial_members
from mesi_cache.core.messages import (
    Message,
    PageRequest,
    PageResponse,
    RecordRequest,
    RecordResponse,
    ToCache,
)
from mesi_cache.core.placement import Placement
from mesi_cache.core.records import IdempotencyKey, Operation, Outcome, Record
from mesi_cache.core.settings import Settings
from mesi_cache.core.step import Found, LogEntry, Missing, Step, Unavailable, WriteResult

LEASE_MS = 1_000
RESEND_MS = 700
LONG_ENOUGH = 40  # Clock jumps within which every call must complete.

Letter = tuple[str, str, int, Message]  # Source, target, the source's incarnation, message.
Move = tuple[str, Any]


@dataclass(frozen=True)
class Named:
    """An operation with an idempotency key. Every retry must get the same outcome."""

    name: str
    operation: Operation


Ask = Operation | Named | None  # None is a read.
Script = Sequence[tuple[str, Ask]]


@dataclass(frozen=True)
class Budget:
    """How many more faults of each kind may occur.

    `time` lists clock jumps in milliseconds, in order. 720 triggers all resends, 975 expires a
    lease at the cache only, and 1100 expires it at the home too.
    """

    drop: int = 0
    repeat: int = 0
    crash: int = 0
    evict: int = 0
    sleep: int = 0  # A node's timers do not run during a clock jump.
    time: tuple[int, ...] = ()


@dataclass(frozen=True)
class Case:
    """A model to explore: each node's operations, the faults and the bounds."""

    scripts: Mapping[str, Script]
    budget: Budget = Budget()
    most_letters: int = 4
    capacity: int = 1
    alike: tuple[str, ...] = ()  # Nodes that have the same role.
    joins: str = ""  # A node that starts outside the cluster and joins it.
    leaves: str = ""  # A node that leaves after that.

    def first_members(self, name: str) -> Members:
        """Return the member list that `name` starts with."""
        if name == self.joins:
            return Members(0, ((name, name),))
        return initial_members(tuple(each for each in self.scripts if each != self.joins))

    def placement(self) -> Placement:
        return _placement(tuple(self.scripts))

    def renamings(self) -> list[dict[str, str]]:
        """Return every permutation of the symmetric nodes."""
        return [
            {name: name for name in self.scripts} | dict(zip(self.alike, order, strict=True))
            for order in permutations(self.alike)
        ]


@dataclass
class World:
    """One global state of the model."""

    case: Case
    budget: Budget
    now_ms: float = 1_000.0
    asked_of: dict[str, int] = field(default_factory=dict)  # Operations started per node.
    packed: dict[str, bytes] = field(default_factory=dict)
    letters: list[Letter] = field(default_factory=list)
    memory: dict[str, dict[str, Record]] = field(default_factory=dict)
    logs: dict[str, list[LogEntry]] = field(default_factory=dict)
    # (node, token) -> (key, version acknowledged when the call started, idempotency key).
    waiting: dict[tuple[str, int], tuple[str, int, str]] = field(default_factory=dict)
    told: dict[str, Outcome] = field(default_factory=dict)  # By idempotency key.
    acknowledged: dict[str, int] = field(default_factory=dict)
    members: dict[str, Members] = field(default_factory=dict)  # Each node's durable list.
    taken: dict[str, tuple[str, ...]] = field(default_factory=dict)  # Completed handovers.
    wishes: tuple[str, ...] = ()  # Nodes that still have to join or leave.
    machines: dict[str, Machine] = field(default_factory=dict, repr=False)

    @classmethod
    def begin(cls, case: Case) -> World:
        world = cls(case, case.budget, wishes=tuple(x for x in (case.joins, case.leaves) if x))
        for name in case.scripts:
            world.memory[name], world.logs[name], world.asked_of[name] = {}, [], 0
            world.members[name], world.taken[name] = case.first_members(name), ()
            world.machines[name] = world._machine(name, 1)
        for machine in world.machines.values():
            machine.incarnations.update(dict.fromkeys(case.scripts, 1))
        return world

    def pack(self) -> World:
        """Pickle the machines, so that the world takes little memory in the queue."""
        for name, machine in self.machines.items():
            self.packed.setdefault(name, pickle.dumps(machine, pickle.HIGHEST_PROTOCOL))
        self.machines = {}
        return self

    def unpacked(self) -> dict[str, Machine]:
        return {name: pickle.loads(packed) for name, packed in self.packed.items()}  # noqa: S301 - trusted data

    def fork(self, machines: dict[str, Machine]) -> World:
        """Return a copy for one move. Machines are shared until the move modifies them."""
        return replace(
            self,
            asked_of=dict(self.asked_of),
            packed=dict(self.packed),
            letters=list(self.letters),
            memory={home: dict(rows) for home, rows in self.memory.items()},
            logs={home: list(rows) for home, rows in self.logs.items()},
            waiting=dict(self.waiting),
            acknowledged=dict(self.acknowledged),
            told=dict(self.told),
            members=dict(self.members),
            taken=dict(self.taken),
            machines=dict(machines),
        )

    def _machine(self, name: str, epoch: int) -> Machine:
        log = self.logs[name]
        rows = [(x.source, x.floor, x.operation_id, x.outcome) for x in log if x.source]
        retries = [
            (x.once.name, x.once.fingerprint, x.once_until_ms, x.outcome)
            for x in log
            if x.once is not None and x.outcome is not None
        ]
        return Machine(
            _settings(name, self.case.capacity),
            self.members[name],
            epoch,
            applied=rows,
            idempotency_rows=retries,
            grants_from_ms=self.now_ms + LEASE_MS if epoch > 1 else 0.0,
            received_from=self.taken[name],
        )

    def _own(self, name: str) -> Machine:
        """Return a private copy of a machine, which this move may modify."""
        packed = self.packed.pop(name, None)
        if packed is not None:
            self.machines[name] = pickle.loads(packed)  # noqa: S301 - our own bytes
        return self.machines[name]

    # --- Moves ---

    def moves(self) -> list[Move]:
        """Return all moves that are possible in this world."""
        budget = self.budget
        moves: list[Move] = [
            ("ask", name)
            for name, script in self.case.scripts.items()
            if self.asked_of[name] < len(script) and self._serves(name)
        ]
        if self.wishes and not self.members[self._keeper()].previous:
            moves.append(("wish", self.wishes[0]))
        seen: set[str] = set()
        for at, letter in enumerate(self.letters):
            text = repr(letter)
            if text in seen:
                continue  # A duplicate leads to the same worlds.
            seen.add(text)
            moves.append(("deliver", at))
            if budget.drop:
                moves.append(("drop", at))
            if budget.repeat:
                moves.append(("repeat", at))
        if budget.crash:
            moves += [("crash", name) for name in self.case.scripts]
        if budget.evict:
            moves += [("evict", name) for name, m in self.machines.items() if m.cache.lines]
        if budget.time:
            moves.append(("time", ""))
            if budget.sleep:
                moves += [("time", name) for name in self.case.scripts]
        return moves

    def _serves(self, name: str) -> bool:
        return bool(self.members[name].version) and name in self.members[name].names

    def _keeper(self) -> str:
        return max(self.members.values(), key=lambda members: members.version).coordinator

    def make(self, move: Move) -> None:
        kind, which = move
        budget = self.budget
        match kind:
            case "ask":
                key, operation = self.case.scripts[which][self.asked_of[which]]
                self.asked_of[which] += 1
                self._ask(which, key, operation)
            case "wish":
                self.wishes = self.wishes[1:]
                keeper, step = self._keeper(), self._step()
                membership = self._own(keeper).membership
                if which == self.case.joins:
                    assert membership.join(step, which, which) == "begun"
                else:
                    assert membership.leave(step, which, lost=False) == "begun"
                self._carry_out(keeper, step)
            case "deliver":
                self._deliver(which)
            case "drop":
                self.letters.pop(which)
                self.budget = replace(budget, drop=budget.drop - 1)
            case "repeat":
                self.letters.append(self.letters[which])
                self.budget = replace(budget, repeat=budget.repeat - 1)
            case "crash":
                self.budget = replace(budget, crash=budget.crash - 1)
                epoch = self._own(which).epoch
                self.machines[which] = self._machine(which, epoch + 1)
                self.waiting = {c: asked for c, asked in self.waiting.items() if c[0] != which}
            case "evict":
                self.budget = replace(budget, evict=budget.evict - 1)
                step = self._step()
                self._own(which).cache.evict_lines(step, 1)
                self._carry_out(which, step)
            case "time":
                self.budget = replace(
                    budget, time=budget.time[1:], sleep=budget.sleep - bool(which)
                )
                self._pass(budget.time[0], which)

    def _deliver(self, at: int) -> None:
        source, target, life, message = self.letters.pop(at)
        step = self._step()
        self._own(target).receive(step, source, life, message)
        self._carry_out(target, step)

    def _pass(self, ms: float, asleep: str = "") -> None:
        self.now_ms += ms
        for name in self.case.scripts:
            if name != asleep:
                step = self._step()
                self._own(name).tick(step)
                self._carry_out(name, step)

    def _ask(self, name: str, key: str, ask: Ask) -> None:
        machine = self._own(name)
        once, operation = None, ask
        if isinstance(ask, Named):
            once, operation = (
                IdempotencyKey.for_operation(ask.name, key, ask.operation),
                ask.operation,
            )
        floor = self.acknowledged.get(key, 0)
        if operation is None:
            line = machine.cache.lookup(key, self.now_ms)
            if line is not None:
                assert line.record.version >= floor, (
                    f"a hit returned version {line.record.version} < {floor}"
                )
                return
        step = self._step()
        token = machine.cache.submit(step, key, operation, once)
        self.waiting[name, token] = (key, floor, once.name if once else "")
        self._carry_out(name, step)

    def _step(self) -> Step:
        return Step(self.now_ms, 0.0)

    def _carry_out(self, name: str, step: Step) -> None:
        machine = self.machines[name]
        for logged in step.log:
            if logged.record is not None and logged.once is not None:
                done = [x.once.name for x in self.logs[name] if x.record and x.once]
                assert logged.once.name not in done, f"{logged.once.name} was applied twice"
            self.logs[name].append(logged)
            if logged.record is not None:
                self.memory[name][logged.key] = logged.record
        for target, message in step.send:
            if target == name:
                after = self._step()
                machine.receive(after, name, machine.epoch, message)
                self._carry_out(name, after)
            else:
                self.letters.append((name, target, machine.epoch, message))
        for token, answer in step.responses:
            self._check_answer(name, token, answer)
        for key in step.load:
            after, record = self._step(), self.memory[name].get(key)
            if record is None and machine.membership.old_home_of(key):
                machine.fetch_from_old_home(after, key)
            else:
                machine.loaded(after, key, record)
            self._carry_out(name, after)
        for target, ask in step.hand_over:
            self.letters.append((name, target, machine.epoch, self._handed_over(name, target, ask)))
        for source, page in step.take_over:
            self._take_over(name, source, page)
        if step.adopt is not None and step.adopt.version > self.members[name].version:
            self._adopt(name, step.adopt)

    # --- Membership changes ---

    def _adopt(self, name: str, members: Members) -> None:
        machine, old = self.machines[name], self.members[name]
        self.members[name], self.taken[name] = members, ()
        epoch = machine.epoch
        if machine.needs_new_epoch(members):
            epoch += 1
            mine = _placement(old.names)
            self.memory[name] = {
                key: record for key, record in self.memory[name].items() if mine.home(key) == name
            }
        step = self._step()
        machine.adopt(step, members, epoch)
        self._carry_out(name, step)
        step = self._step()
        machine.tick(step)  # The handover timer is due immediately.
        self._carry_out(name, step)

    def _handed_over(self, name: str, target: str, ask: RecordRequest | PageRequest) -> Message:
        """Respond to a handover request, with one key per page."""
        if isinstance(ask, RecordRequest):
            return RecordResponse(ask.version, ask.key, self.memory[name].get(ask.key))
        home = self.machines[name].placement.home
        keys = sorted(k for k in self.memory[name] if home(k) == target and k > ask.after)
        rows = pickle.dumps([(key, self.memory[name][key]) for key in keys[:1]])
        return PageResponse(ask.version, ask.after, rows, keys[0] if len(keys) > 1 else None)

    def _take_over(self, name: str, source: str, page: PageResponse) -> None:
        for key, record in pickle.loads(page.rows):  # noqa: S301 - our own bytes
            self.memory[name].setdefault(key, record)  # A local record is newer.
        if page.next is None:
            self.taken[name] = (*self.taken[name], source)
        step = self._step()
        self.machines[name].page_stored(step, source, page)
        self._carry_out(name, step)

    # --- Checks ---

    def _check_answer(self, name: str, token: int, answer: Any) -> None:
        """Assert that a response is not older than what was acknowledged before its call."""
        key, floor, named = self.waiting.pop((name, token))
        match answer:
            case Found(version=version):
                assert version >= floor, (
                    f"{name} read version {version} after {floor} was acknowledged"
                )
                seen = version
            case WriteResult(outcome):
                seen = outcome.version
                first = self.told.setdefault(named, outcome) if named else outcome
                assert outcome == first, f"{named}: {first}, and then {outcome}"
            case Missing():
                records = [memory[key] for memory in self.memory.values() if key in memory]
                deleted = any(r.value is None and r.version > floor for r in records)
                assert deleted or not floor, (
                    f"{name} found no value after version {floor} was acknowledged"
                )
                seen = 0
            case Unavailable():
                return
        # Any version that a client has seen must be in the home's log.
        homes = [self.case.placement().home(key)] if not self.case.joins else self.memory
        logged = max(
            (self.memory[home][key].version for home in homes if key in self.memory[home]),
            default=0,
        )
        assert seen <= logged, f"{name} returned version {seen}, which is not logged"
        self.acknowledged[key] = max(seen, self.acknowledged.get(key, 0))

    def check(self) -> None:
        for name, machine in self.machines.items():
            if name not in self.packed:
                check_machine(machine)
                assert machine.counts.ignored == 0, "an event is missing from the tables"
        check_cluster([(machine, self.now_ms) for machine in self.machines.values()])

    def settle(self) -> None:
        """Run without further faults, and assert that every waiting call completes."""
        for _ in range(LONG_ENOUGH):
            while self.letters:
                self._deliver(0)
                self.check()
            if not self.waiting:
                return
            self._pass(RESEND_MS + 20)
        raise AssertionError(f"deadlock: {list(self.waiting)} never complete")

    # --- Equivalence ---

    def mark(self) -> int:
        """Return the smallest fingerprint over all permutations of the symmetric nodes."""
        return min(self._mark(renamed) for renamed in self.case.renamings())

    def _mark(self, renamed: dict[str, str]) -> int:
        names = sorted(self.case.scripts)

        def picture() -> Picture:
            return Picture(names, renamed, self.now_ms)

        in_order = sorted(names, key=renamed.__getitem__)
        machines = [picture().machine(self.machines[name]) for name in in_order]
        letters = []
        for source, target, life, message in self.letters:
            home = source if isinstance(message, ToCache) else target
            letters.append(picture().letter(home, source, target, life, message))
        return ranked(machines, letters, self._rest(renamed, in_order))

    def _rest(self, renamed: dict[str, str], in_order: list[str]) -> Flat:
        more: Flat = [self.budget, *self.wishes, *sorted(self.acknowledged.items())]
        more += sorted((name, repr(outcome)) for name, outcome in self.told.items())
        for name in in_order:
            more += [self.asked_of[name], *sorted(self.memory[name].items())]
            more += [self.members[name].version, *self.taken[name]]
            more += sorted(asked for (node, _), asked in self.waiting.items() if node == name)
        return [x if isinstance(x, int) else repr(x) for x in more]


def _settings_of(me: str, capacity: int) -> Settings:
    return Settings(me, capacity, LEASE_MS, resend_ms=RESEND_MS, call_timeout_ms=1_000_000)


_SETTINGS: dict[tuple[str, int], Settings] = {}
_PLACEMENTS: dict[tuple[str, ...], Placement] = {}


def _settings(me: str, capacity: int) -> Settings:
    return _SETTINGS.setdefault((me, capacity), _settings_of(me, capacity))


def _placement(members: tuple[str, ...]) -> Placement:
    members = tuple(sorted(members))
    return _PLACEMENTS.setdefault(members, Placement(list(members)))


# Pickle immutable objects by reference, to keep the machines small.
copyreg.pickle(Placement, lambda p: (_placement, (tuple(p.members),)))
copyreg.pickle(Settings, lambda s: (_settings, (s.me, s.capacity)))


@dataclass
class Explored:
    worlds: int = 0
    moves: int = 0
    quiet: int = 0
    crowded: int = 0  # Worlds with too many messages in flight.
    deepest: int = 0
    complete: bool = False

    def __str__(self) -> str:
        whole = "all" if self.complete else "the first"
        return (
            f"{whole} {self.worlds} worlds, {self.moves} moves, depth {self.deepest}, "
            f"{self.quiet} terminal, {self.crowded} pruned"
        )


Path = tuple[Any, ...] | None


def explore(case: Case, *, most_worlds: int) -> Explored:
    """Explore up to `max_worlds` worlds of `case`.

    Worlds with more than `case.max_in_flight` messages are checked but not explored further.

    Raises:
        AssertionError: A check failed. The message lists the moves that led to the failure.
    """
    start = World.begin(case)
    seen = {start.mark()}
    queue: deque[tuple[World, Path, int]] = deque([(start.pack(), None, 0)])
    result = Explored()
    while queue:
        if result.worlds >= most_worlds:
            return result
        world, path, depth = queue.popleft()
        result.worlds += 1
        result.deepest = max(result.deepest, depth)
        machines = world.unpacked()
        world.machines = machines
        moves = world.moves()
        if not moves:
            result.quiet += 1
            _settle(world.fork(machines), path)
        for move in moves:
            result.moves += 1
            after = world.fork(machines)
            step = (_describe(after, move), path)
            try:
                after.make(move)
                after.check()
            except AssertionError as error:
                raise _found(error, step) from error
            if len(after.letters) > case.most_letters:
                result.crowded += 1
                continue
            mark = after.mark()
            if mark not in seen:
                seen.add(mark)
                queue.append((after.pack(), step, depth + 1))
    result.complete = True
    return result


def _settle(world: World, path: Path) -> None:
    try:
        world.settle()
    except AssertionError as error:
        raise _found(error, path) from error


def _found(error: AssertionError, path: Path) -> AssertionError:
    return AssertionError(f"{error}\n" + "\n".join(reversed(list(_unroll(path)))))


def _describe(world: World, move: Move) -> str:
    kind, which = move
    return f"{kind} {world.letters[which] if isinstance(which, int) else which}"


def _unroll(path: Path) -> Iterator[str]:
    while path is not None:
        line, path = path
        yield line
