"""The simulated node and workloads of a cluster with one copy of each key.

`SimNode` runs the core on a simulated host. `tests/sim/harness.py` defines the scenarios.

A key's *home* is the node that stores it, and a *line* is a node's cached copy of a key. A node's
*epoch* increases when it restarts or adopts a member list that moves keys.
"""

from collections import Counter, deque
from collections.abc import Callable
from typing import Any

from cache_support.invariants import VersionChecker, check_cluster, check_machine
from cache_support.step_executor import LOAD, NodeDisk, StepExecutor, start_machine
from mesi_cache.core.cache import requester
from mesi_cache.core.cache.table import TABLE as LINE_TABLE
from mesi_cache.core.directory import controller as directory_controller
from mesi_cache.core.directory.table import TABLE as ENTRY_TABLE
from mesi_cache.core.members import Members, initial_members
from mesi_cache.core.messages import Hello, Message
from mesi_cache.core.records import (
    Cas,
    Delete,
    IdempotencyKey,
    Incr,
    LogEntry,
    Operation,
    Outcome,
    Write,
)
from mesi_cache.core.settings import Policy, Settings
from mesi_cache.core.step import Found, Missing, Response, Step, Unavailable, WriteResult
from testkit.checkers import linearizable
from testkit.sim import (
    TIMED_OUT,
    Damaged,
    Disk,
    Harness,
    Host,
    World,
)

NODES = ("a", "b", "c")
KEYS = ("k3", "w", "k2")  # One key per home.
LEASE_MS = 400
DISK_FULL = "the disk is full"
LAST_CALL_MS = 3_000  # No call starts after this time, so that the rest can finish.


class RecordingTable(dict):  # type: ignore[type-arg]
    """A transition table that counts how often each row is used."""

    def __init__(self, prefix: str, rows: dict[Any, Any]) -> None:
        super().__init__(rows)
        self._prefix = prefix
        self._lookups: Counter[Any] = Counter()

    def get(self, pair: Any, default: Any = None) -> Any:
        self._lookups[pair] += 1
        return super().get(pair, default)

    @property
    def hits(self) -> dict[str, int]:
        """The number of lookups, by the name of their coverage event."""
        return {
            f"{self._prefix} {state} {event}{'' if (state, event) in self else ' IGNORED'}": count
            for (state, event), count in self._lookups.items()
        }


class _JournaledDisk(NodeDisk):
    """A `NodeDisk` that writes its changes to a simulated disk, where a crash can lose them."""

    def __init__(self, journal: Disk, first_members: Members) -> None:
        """Recover the contents from `journal`."""
        super().__init__(
            journal.get("members", first_members),
            journal.get("epoch", 0),
            received_from=journal.get("received_from", ()),
        )
        self._journal = journal
        for entry in journal.log():
            if isinstance(entry, Damaged):
                break
            if isinstance(entry, frozenset):  # The keys that `keep_only` has kept.
                super().keep_only(entry.__contains__)
            else:
                super().append(entry)
        journal.truncate(sum(1 for entry in journal.log() if not isinstance(entry, Damaged)))

    def append(self, entry: LogEntry) -> None:
        super().append(entry)
        self._journal.append(entry)

    def keep_only(self, should_keep: Callable[[str], bool]) -> None:
        super().keep_only(should_keep)
        outcome_keys = [entry.outcome.key for entry in self.outcomes if entry.outcome]
        self._journal.append(frozenset((*self.records, *outcome_keys)))

    def flush(self) -> None:
        self._journal.put("epoch", self.epoch)
        self._journal.put("members", self.members)
        self._journal.put("received_from", self.received_from)
        self._journal.flush()


class SimNode(StepExecutor):
    """A node with a simulated disk and network, whose loads take time and occasionally fail."""

    def __init__(self, host: Host, harness: CacheHarness) -> None:
        self.host = host
        self.harness = harness
        self._replies: dict[int, Any] = {}
        # Steps that wait for a disk sync, each with the number of that sync.
        self._unsynced: deque[tuple[int, Step]] = deque()
        self._sync_count = 0
        self._loading: set[str] = set()  # Names of the timers that simulate store reads.
        disk = _JournaledDisk(host.disk, harness.first_members(host.name))
        settings = Settings(
            host.name,
            harness.capacity,
            LEASE_MS,
            resend_ms=40,
            call_timeout_ms=2_000,
            policy=harness.policy,
        )
        epoch = max(disk.epoch + 1, harness.min_epoch())
        super().__init__(start_machine(settings, disk, self.now_ms, epoch), disk)

    @property
    def now_ms(self) -> float:
        return self.host.now_us() / 1000

    def start(self, disk: Disk) -> None:
        """Make the new epoch durable, and then greet the peers."""
        disk.put("epoch", self.disk.epoch)
        home = self.machine.placement.home
        self.harness.versions.recovered(
            (key, record) for key, record in self.disk.records.items() if home(key) == self.name
        )
        if self.harness.fsync_always:
            self._sync_count += 1
            disk.sync(self._sync_count)
        else:
            disk.flush()
            self._announce_start()

    def _announce_start(self) -> None:
        self.dispatch((peer, Hello()) for peer in self.host.peers)
        self._schedule_tick()

    # --- Inputs ---

    def on_message(self, source: str, message: tuple[int, Message]) -> None:
        """Handle a peer message, which is paired with its sender's epoch."""
        self.receive(source, *message)

    def on_timer(self, name: str) -> None:
        """Complete a simulated store read, or run the core's timers."""
        if name == "tick":
            self.tick()
            return
        self._loading.discard(name)
        key = name.removeprefix("load ")
        if self.host.rng.random() < 0.03:
            self.cover("loads_failed")
            self.run(self.machine.directory.load_failed, key, "the store is unavailable")
        else:
            self.load(key)

    def on_sync_done(self, token: int) -> None:
        if token == 1 and not self._unsynced:  # The first sync makes the new epoch durable.
            self._announce_start()
        while self._unsynced and self._unsynced[0][0] <= token:
            self._release(self._unsynced.popleft()[1])

    def set_reachability(self, home: str, *, unreachable: bool) -> None:
        """Report `home` as reachable or unreachable, regardless of the actual network."""
        step = self.new_step()
        self.machine.set_link_error(step, home, "no connection" if unreachable else "")
        self.execute(step)

    def set_write_block(self, reason: str) -> None:
        """Reject writes with `reason`, or accept them again if it is empty."""
        self.machine.directory.write_block_reason = reason

    def submit(
        self,
        key: str,
        operation: Operation | None,
        reply: Any,
        idempotency_key: IdempotencyKey | None = None,
    ) -> None:
        """Handle a client call as the HTTP handlers do."""
        members = self.machine.membership.members
        if not members.version or self.name not in members.names:
            reply.resolve(Unavailable(True, "not a member"))
        elif operation is None and (hit := self.lookup(key, self.now_ms)):
            reply.resolve(hit)
            self.cover("hits")
        else:
            step = self.new_step()
            self._replies[self.machine.cache.submit(step, key, operation, idempotency_key)] = reply
            self.execute(step)

    def request_membership_change(self, kind: str, name: str) -> None:
        """Handle an operator's join or leave request."""
        step, membership = self.new_step(), self.machine.membership
        if kind == "join":
            result = membership.join(step, name, name)
        else:
            result = membership.leave(step, name, lost=False)
        self.cover(f"{kind}_{result}")
        self.execute(step)

    # --- Effects ---

    def new_step(self) -> Step:
        return Step(self.now_ms, self.host.wall_ms())

    def log(self, entry: LogEntry) -> None:
        super().log(entry)
        if entry.record is not None:
            self.harness.versions.logged(entry.key, entry.record)

    def commit(self, step: Step) -> None:
        """Release the effects of `step` after the flush or the sync of its writes."""
        if not self.harness.fsync_always:
            if step.log:
                self.host.disk.flush()
            self._release(step)
            return
        if step.log:
            self._sync_count += 1
            self.host.disk.sync(self._sync_count)
        if step.log or self._unsynced:
            self._unsynced.append((self._sync_count, step))
        else:
            self._release(step)

    def _release(self, step: Step) -> None:
        super().commit(step)
        self._schedule_tick()

    def send(self, target: str, message: Message) -> None:
        self.host.send(target, (self.machine.epoch, message))

    def respond(self, token: int, response: Response) -> None:
        if (reply := self._replies.pop(token, None)) is not None:
            reply.resolve(response)

    def add_job(self, lane: str, function: Callable[..., None], *args: Any) -> None:
        if lane != LOAD:
            function(*args)
            return
        timer = f"load {args[0]}"
        self._loading.add(timer)
        self.host.set_timer(timer, self.host.rng.uniform(0.05, 1.0))

    def cancel_loads(self) -> None:
        for name in self._loading:
            self.host.cancel_timer(name)
        self._loading.clear()

    def cover(self, event: str, count: int = 1) -> None:
        self.host.cover(event, count)

    def _schedule_tick(self) -> None:
        at_ms = self.machine.next_tick_ms()
        if at_ms < float("inf"):
            self.host.set_timer("tick", max(0.1, at_ms - self.now_ms))


class CacheHarness(Harness[SimNode]):
    """A workload of clients on random nodes.

    There are few keys, and each cache holds only one or two lines, so races are frequent.
    """

    fsync_always = False  # If false, log writes survive kill -9 but not a power failure.
    uses_ttl = False
    names: tuple[str, ...] = NODES
    keys: tuple[str, ...] = KEYS

    def __init__(self, world: World[SimNode]) -> None:
        super().__init__(world)
        self.capacity = 1 + world.seed % 2
        self.policy: Policy = "s3fifo" if world.seed % 5 == 0 else "lru"
        self.versions = VersionChecker()
        self.lines = RecordingTable("line", LINE_TABLE)
        self.entries = RecordingTable("entry", ENTRY_TABLE)
        requester.TABLE = self.lines
        directory_controller.TABLE = self.entries
        self._value = 0

    def build(self, host: Host) -> SimNode:
        return SimNode(host, self)

    def first_members(self, name: str) -> Members:
        return initial_members(NODES)

    def min_epoch(self) -> int:
        return 1

    def begin(self) -> None:
        for number in range(4):
            self.world.spawn(self.client(f"c{number}"))
        self.world.spawn(self.report_connection_failures())
        if not self.fsync_always:
            self.world.spawn(self.kill_nodes())

    async def report_connection_failures(self) -> None:
        """Briefly report random homes as unreachable, so that calls to them fail fast."""
        world = self.world
        while not self._is_winding_down():
            await world.sleep_ms(world.rng.uniform(100, 900))
            name, home = world.rng.sample(self.names, 2)
            world.submit(
                name, lambda node, home=home: node.set_reachability(home, unreachable=True)
            )
            await world.sleep_ms(world.rng.uniform(1, 60))
            world.submit(
                name, lambda node, home=home: node.set_reachability(home, unreachable=False)
            )

    async def kill_nodes(self) -> None:
        """Kill and restart one node or all nodes at random times. The logs survive."""
        world = self.world
        for _ in range(world.rng.randint(0, 3)):
            await world.sleep_ms(world.rng.uniform(50, 900))
            victims = self.names if world.rng.random() < 0.2 else (world.rng.choice(self.names),)
            for name in victims:
                world.crash(name)
            world.coverage.hit("kills", len(victims))
            await world.sleep_ms(world.rng.uniform(1, 600))
            for name in victims:
                world.start(name)

    async def client(self, client_id: str) -> None:
        """Issue random operations, and record them in the history."""
        world, rng = self.world, self.world.rng
        versions: dict[str, int] = {}
        completed: list[tuple[str, Operation, IdempotencyKey, Outcome]] = []
        for _ in range(60):
            if self._is_winding_down():
                return
            running = [name for name in self.names if world.is_up(name)]
            key, target = rng.choice(self.keys), rng.choice(running or self.names)
            operation, call = self._random_operation(client_id, key, versions)
            idempotency_key = None
            if isinstance(operation, Incr | Cas | Delete) and rng.random() < 0.5:
                idempotency_key = IdempotencyKey.for_operation(
                    f"{client_id} {self._value}", key, operation
                )
            response = await self._call(target, key, operation, idempotency_key)
            for _ in range(2):
                if (
                    idempotency_key is None
                    or isinstance(response, WriteResult)
                    or self._is_winding_down()
                ):
                    break
                # A retry with the same idempotency key on any node must be applied at most once.
                world.coverage.hit("retried")
                failed_definitely = isinstance(response, Unavailable) and response.definite
                retry = await self._call(rng.choice(self.names), key, operation, idempotency_key)
                if failed_definitely or isinstance(retry, WriteResult):
                    # Otherwise the first attempt's outcome is still unknown, so its response is
                    # kept.
                    response = retry
            self._record_response(key, operation, call, response, versions)
            if (
                idempotency_key is not None
                and operation is not None
                and isinstance(response, WriteResult)
            ):
                completed.append((key, operation, idempotency_key, response.outcome))
            if completed and rng.random() < 0.15:
                await self._check_replay(*rng.choice(completed))
            await world.sleep_ms(rng.choice((0.0, rng.uniform(0, 3), rng.uniform(0, 60))))

    async def _check_replay(
        self,
        key: str,
        operation: Operation,
        idempotency_key: IdempotencyKey,
        first_outcome: Outcome,
    ) -> None:
        """Assert that a retry gets the original outcome, despite later writes and crashes."""
        replay = await self._call(
            self.world.rng.choice(self.names), key, operation, idempotency_key
        )
        # After a restart, idempotency keys expire by the wall clock, which may have jumped.
        if isinstance(replay, WriteResult) and not (self.uses_ttl and self.world.coverage["kills"]):
            assert replay.outcome == first_outcome, (
                f"{idempotency_key.name}: {first_outcome}, and then {replay.outcome}"
            )
            self.world.coverage.hit(f"replayed_{first_outcome.status}")

    def _is_winding_down(self) -> bool:
        return self.world.clock.now_ms > LAST_CALL_MS

    async def _call(
        self,
        target: str,
        key: str,
        operation: Operation | None,
        idempotency_key: IdempotencyKey | None,
    ) -> Any:
        reply = self.world.promise(timeout_ms=2_300)
        self.world.submit(target, lambda node: node.submit(key, operation, reply, idempotency_key))
        return await reply

    def _random_operation(
        self, client_id: str, key: str, versions: dict[str, int]
    ) -> tuple[Operation | None, Any]:
        """Choose an operation (None for a read), and return it with its entry in the history."""
        rng, history = self.world.rng, self.world.history
        self._value += 1
        value = b"%d" % self._value
        match rng.choices(("read", "write", "cas", "delete", "incr"), (50, 25, 8, 5, 8))[0]:
            case "read":
                return None, history.invoke(client_id, "read", key)
            case "write":
                ttl_ms = rng.randint(1, 600) if self.uses_ttl else 0
                return Write(value, ttl_ms), history.invoke(client_id, "write", key, self._value)
            case "cas":
                expected = versions.get(key, 0)
                argument = {"expected_version": expected, "value": self._value}
                return Cas(expected, value), history.invoke(client_id, "cas", key, argument)
            case "delete":
                return Delete(), history.invoke(client_id, "delete", key)
            case _:
                return Incr(1000), history.invoke(client_id, "incr", key, 1000)

    def _record_response(
        self,
        key: str,
        operation: Operation | None,
        call: Any,
        response: Any,
        versions: dict[str, int],
    ) -> None:
        """Record the response to `call` in the history, and update the client's `versions`."""
        history = self.world.history
        match response:
            case Found(value, version):
                versions[key] = version
                self.versions.acknowledged(key, version)
                history.ok(call, {"value": int(value), "version": version})
            case Missing():
                versions[key] = 0
                history.ok(call, None)
            case WriteResult(outcome):
                versions[key] = outcome.version
                if outcome.version:
                    self.versions.acknowledged(key, outcome.version)
                match operation:
                    case Write():
                        history.ok(call, outcome.version)
                    case Cas():
                        history.ok(call, outcome.version if outcome.status == "done" else False)
                    case Incr():
                        assert outcome.value is not None
                        result = {"value": int(outcome.value), "version": outcome.version}
                        history.ok(call, result)
                    case _:
                        history.ok(call)
            case Unavailable(definite, reason):
                self.world.coverage.hit(
                    "rejected_disk_full" if reason == DISK_FULL else "unavailable"
                )
                (history.fail if definite else history.unknown)(call)
            case _ if response is TIMED_OUT:
                self.world.coverage.hit("timed_out")
                (history.fail if operation is None else history.unknown)(call)

    def check(self, name: str) -> None:
        node = self.world.nodes.get(name)
        if node is not None:
            check_machine(node.machine)
        check_cluster([(n.machine, n.now_ms) for n in self.world.nodes.values()])

    def finish(self) -> None:
        for table in (self.lines, self.entries):
            self.world.coverage.update(table.hits)
        for node in self.world.nodes.values():
            for name in node.machine.counts.__slots__:
                self.world.coverage.hit("count " + name, getattr(node.machine.counts, name))
            # Between correct nodes, every event must be in the transition tables.
            assert node.machine.counts.ignored == 0, f"{node.host.name} ignored a message"
            busy = [entry for entry in node.machine.directory.entries.values() if entry.current]
            assert not busy, f"still busy after the faults ended: {busy[0].key} {busy[0].state}"
            stuck = [line.key for line in node.machine.cache.table.values() if line.waiting]
            assert not stuck, f"{node.host.name} still has clients waiting for {stuck}"
        if self.uses_ttl:
            return  # The register model has no expiry, so only the invariants are checked.
        linearizable.check(self.world.history, linearizable.VersionedRegister()).require()


class ExpiryHarness(CacheHarness):
    """Values with a TTL, on nodes whose wall clocks jump."""

    uses_ttl = True


class MembersHarness(CacheHarness):
    """The same workload while members join and leave, with crashes at any step."""

    names = (*NODES, "d")
    keys = (*KEYS, "k0", "k1", "k5", "k9", "k11")

    def min_epoch(self) -> int:
        """Derive the epoch from the clock, so that it increases even after a disk is wiped."""
        return int(self.world.clock.now_ms * 10) + 1

    def first_members(self, name: str) -> Members:
        if name in NODES and not self.world.coverage[f"wiped_{name}"]:
            return initial_members(NODES)
        return Members(0, ((name, name),))  # As if started with --join.

    def begin(self) -> None:
        super().begin()
        self.world.spawn(self.operator())

    async def operator(self) -> None:
        """Request joins and leaves at random times."""
        world, rng = self.world, self.world.rng
        while not self._is_winding_down():
            await world.sleep_ms(rng.uniform(20, 500))
            member_lists = [
                world.disks[name].get("members", initial_members(NODES)) for name in NODES
            ]
            newest = max(member_lists, key=lambda members: members.version)
            absent = [name for name in self.names if name not in newest.participants]
            if newest.previous:
                self._request_change("leave", "a", newest.names)  # Must be rejected as busy.
            elif absent and rng.random() < 0.7:
                newcomer = rng.choice(absent)
                if newest.version > 1:
                    world.wipe(newcomer)  # A rejoin needs an empty disk.
                    world.coverage.hit(f"wiped_{newcomer}")
                    world.start(newcomer)
                self._request_change("join", newcomer, newest.names)
            elif len(newest.names) > 2:
                self._request_change("leave", rng.choice(newest.names), newest.names)

    def _request_change(self, kind: str, name: str, members: tuple[str, ...]) -> None:
        """Send the request to every member. Only the coordinator acts on it."""
        for member in members:
            self.world.submit(member, lambda node: node.request_membership_change(kind, name))

    def finish(self) -> None:
        super().finish()
        member_lists = {node.machine.membership.members for node in self.world.nodes.values()}
        newest = max(member_lists, key=lambda members: members.version)
        self.world.coverage.hit("members_changed", newest.version > 3)
        assert not newest.previous, f"the membership change did not complete: {newest}"
        for node in self.world.nodes.values():
            if node.host.name in newest.names:
                assert node.machine.membership.members == newest
                self.world.coverage.hit("members_at_the_end")


class FullDiskHarness(MembersHarness):
    """Disks that fill up and recover at random. A rejected write must never take effect."""

    def begin(self) -> None:
        super().begin()
        self.world.spawn(self.fill_disks())

    async def fill_disks(self) -> None:
        world = self.world
        while not self._is_winding_down():
            name = world.rng.choice(self.names)
            for reason in (DISK_FULL, ""):
                await world.sleep_ms(world.rng.uniform(1, 120))
                world.submit(name, lambda node, reason=reason: node.set_write_block(reason))  # type: ignore[misc]


class DurableHarness(CacheHarness):
    """Nodes that sync each write, which must survive a power failure at any time."""

    fsync_always = True
