"""A deterministic simulation of the lock service without its HTTP layer.

`SimulatedLockNode` mirrors `node/node.py`. It runs the real Raft core, lock state machine, cluster
clock and queue of pending requests (`Proposals`) on the simulator's clock, disk and network.
Clients retry with the same request ID until they know the outcome. Their histories are checked
against simulated time.

A "stamp" is the cluster time that the leader records in a batch. An idle leader proposes empty
batches so that time advances and leases expire.
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import asdict, replace

from lock_manager.core.cluster_clock import ClusterClock
from lock_manager.core.invariants import RaftChecker
from lock_manager.core.locks import invariants, machine, snapshot
from lock_manager.core.locks.commands import (
    RULES_VERSION,
    Acquire,
    AcquireWithOptions,
    Batch,
    Command,
    HoldOptions,
    Keepalive,
    LeaderStarted,
    LockRequest,
    LockType,
    Release,
    decode_batch,
    encode_batch,
    fingerprint,
)
from lock_manager.core.locks.machine import LockMachine
from lock_manager.core.locks.replies import (
    Acquired,
    Deadlock,
    LeaseLost,
    LockBusy,
    NotHeld,
    Released,
    Renewed,
    Reply,
    TimedOut,
)
from lock_manager.core.raft import (
    Accepted,
    Configuration,
    EntryKind,
    LogEntry,
    Member,
    Notification,
    RaftConfig,
    Role,
    SteppedDown,
    WonElection,
)
from lock_manager.node.pending import PendingRequest, Proposals, ProposedBatch
from lock_manager.vendor.nodekit.http.unconfirmed_responses import DELIVERY_TIMEOUT_S
from lock_support.raft_node import RaftNode, small_limits_config
from lock_support.register_harness import ALL_FAULTS, round_trip, scenario
from testkit.checkers import locks
from testkit.sim import TIMED_OUT, Faults, Harness, Host, World

MAX_BATCHES_IN_FLIGHT = 2
STAMP_INTERVAL_MS = 1_000
LOCKS = ("a", "b", "c")
# Clock drift can make a leader's clock run fast, which shortens its leases by up to this much.
SLACK_MS = 10.0
DEFAULT_MAX_EXPIRATIONS = machine.MAX_EXPIRATIONS_PER_BATCH


class Connection:
    """A client connection with one request on it, which acts as the `Listener` for `Proposals`."""

    def __init__(self, promise: Any) -> None:
        self.pending: PendingRequest | None = None
        self._promise = promise
        self._done = False

    def done(self) -> bool:
        return self._done

    def set_result(self, reply: Reply) -> None:
        self._done = True
        self._promise.resolve(reply)

    def set_exception(self, error: Exception) -> None:
        self._done = True
        self._promise.resolve(error)


class LockMachineAdapter:
    """An adapter that lets `RaftNode` snapshot and restore the lock state machine."""

    def __init__(self) -> None:
        self.locks = LockMachine()

    def apply(self, entry: LogEntry) -> Any:
        raise AssertionError("SimulatedLockNode applies batches itself")

    def snapshot(self) -> bytes:
        return snapshot.encode(self.locks)

    def restore(self, data: bytes) -> None:
        self.locks = snapshot.restore(data)
        assert snapshot.encode(self.locks) == data, (
            "restoring and re-encoding a snapshot changed it"
        )


class SimulatedLockNode(RaftNode):
    """A `RaftNode` that proposes and applies lock commands as the real node does."""

    machine: LockMachineAdapter

    def __init__(
        self, host: Host, config: RaftConfig, checker: RaftChecker, **settings: int
    ) -> None:
        super().__init__(host, config, checker, LockMachineAdapter(), **settings)
        self.clock = ClusterClock()
        self.proposals = Proposals()
        self.last_stamp_ms = 0
        self.started_term = 0

    @property
    def is_leader(self) -> bool:
        return self.core.role is Role.LEADER

    # Requests

    def submit(self, command: Command, connection: Connection) -> None:
        if not self.is_leader:
            connection.set_exception(LookupError("not the leader"))
            return
        connection.pending = self.proposals.submit(command, connection)
        self._flush()

    def disconnect(self, connection: Connection) -> None:
        """Handle the closing of a client's connection."""
        if connection.pending is not None:
            for command in self.proposals.abandon(connection.pending):
                self.proposals.submit(command, None)
            self.host.cover("disconnects")
            self._flush()

    # Flushing

    def _flush(self) -> None:
        self._propose()
        super()._flush()
        if not self.host.alive:
            return
        due_ms = self._empty_batch_due_ms() if self.is_leader else None
        if due_ms is not None:
            self.host.set_timer("stamp", max(1, due_ms - self.clock.now_ms))

    def on_timer(self, name: str) -> None:
        if name == "stamp":
            self._flush()
        else:
            super().on_timer(name)

    def _after_commit(self) -> None:
        self._propose()

    def _propose(self) -> None:
        if not self.is_leader:
            self.proposals.reject_unproposed(LookupError("not the leader"))
            return
        if self.started_term != self.core.term:
            self._start_term()
        cluster_ms = self.clock.observe(self.host.now_ms())
        self.core.advance_stamp(cluster_ms)
        while (
            self.proposals.has_unproposed
            and self.proposals.batches_in_flight < MAX_BATCHES_IN_FLIGHT
        ):
            if not self._propose_batch(self.proposals.take_batch(), cluster_ms):
                return
        due_ms = self._empty_batch_due_ms()
        if due_ms is not None and cluster_ms >= due_ms and not self.proposals.batches_in_flight:
            self._propose_batch([], cluster_ms)
            self.host.cover("stamps")

    def _start_term(self) -> None:
        self.started_term = self.core.term
        self.clock.start_leading(
            max(self.core.stamp_ms, self.machine.locks.now_ms), self.host.now_ms()
        )
        self.last_stamp_ms = self.clock.now_ms
        self.proposals.put_back([PendingRequest(LeaderStarted(), None)])

    def _empty_batch_due_ms(self) -> int | None:
        """Return when the next empty batch is due, or `None` if no deadline is pending."""
        due_ms = self.machine.locks.next_due_ms()
        if due_ms is None:
            return None
        return max(
            min(due_ms, self.last_stamp_ms + STAMP_INTERVAL_MS), self.machine.locks.now_ms + 1
        )

    def _propose_batch(self, requests: list[Any], cluster_ms: int) -> bool:
        """Propose one batch, and return whether Raft accepted it.

        Requeue the requests if it did not.
        """
        batch = Batch(cluster_ms, [pending.command for pending in requests], 0, RULES_VERSION)
        result = self.core.propose([encode_batch(batch)])
        if isinstance(result, Accepted):
            self.last_stamp_ms = cluster_ms
            self.proposals.add_proposed(
                result.first_index, ProposedBatch(result.term, batch, requests, 0.0)
            )
            return True
        self.proposals.put_back(requests)
        return False

    def _apply(self, entry: LogEntry) -> None:
        assert entry.index == self._applied_index + 1, (
            "entries must be applied in order, exactly once"
        )
        self._applied_index = entry.index
        proposed = self.proposals.take_proposed(entry.index, entry.term)
        locks = self.machine.locks
        if entry.kind is not EntryKind.COMMAND:
            locks.applied_index = entry.index
            return
        had_reservations = any(
            hold.is_reservation for lock in locks.table.locks.values() for hold in lock.iter_holds()
        )
        outcomes = locks.apply(entry.index, decode_batch(entry.payload))
        # The end of a reservation also counts toward the limit on expirations, but is not reported.
        invariants.check(locks, allow_overdue=bool(outcomes.expired) or had_reservations)
        if (due_ms := locks.next_due_ms()) is not None and due_ms <= locks.now_ms:
            self.host.cover("deferred expirations")
        follow_up: list[Command] = []
        if proposed is not None:
            follow_up += self.proposals.complete(proposed.requests, outcomes)
        follow_up += self.proposals.resolve(outcomes.resolutions)
        for expired in outcomes.expired:
            self.host.cover("reaped grants" if expired.reaped else "expired leases")
        if self.is_leader:
            for command in follow_up:
                self.proposals.submit(command, None)

    def _on_notification(self, notification: Notification) -> None:
        super()._on_notification(notification)
        match notification:
            case WonElection():
                self._propose()
            case SteppedDown():
                self.clock.stop_leading()
                self.proposals.on_leadership_lost()
            case _:
                pass


class LockHarness(Harness[SimulatedLockNode]):
    """A three-node cluster with clients that acquire and release a few locks."""

    voters = (1, 2, 3)
    node_class = SimulatedLockNode

    def __init__(self, world: World[SimulatedLockNode]) -> None:
        super().__init__(world)
        # Expire only one lease per entry, to simulate a mass expiry. finish() restores the limit,
        # because other tests may run in this process.
        machine.MAX_EXPIRATIONS_PER_BATCH = 1
        self.checker = RaftChecker()
        self.members = Configuration(tuple(Member(node_id=node) for node in self.voters))

    def build(self, host: Host) -> SimulatedLockNode:
        return self.node_class(
            host,
            small_limits_config(host, self.members),
            self.checker,
            snapshot_every=host.rng.choice([0, 10, 40]),
            keep_entries=host.rng.choice([0, 5]),
        )

    def begin(self) -> None:
        for client in range(4):
            self.world.spawn(self.run_client(f"c{client}"))

    # Clients

    async def run_client(self, client_id: str) -> None:
        """Repeatedly acquire one or two locks, hold them, perhaps renew them, and release them."""
        world = self.world
        rng = world.rng
        # 0 means no lease. The TTL is fixed per client, because a lease cannot be removed.
        ttl_ms = rng.choice([0, 400, 1_200])
        for iteration in range(12):
            names = rng.sample(LOCKS, rng.choice([1, 1, 1, 2]))
            tokens: dict[str, int] = {}
            for name in names:  # The order is random, so deadlocks occur.
                token = await self.acquire(
                    client_id, f"{client_id}-{iteration}-{name}", name, ttl_ms
                )
                if token is None:
                    break
                tokens[name] = token
            await world.sleep_ms(rng.uniform(0, 60))
            if ttl_ms and tokens and rng.random() < 0.4:
                await self.keepalive(client_id, ttl_ms)
                await world.sleep_ms(rng.uniform(0, ttl_ms))
            for name, token in tokens.items():
                if ttl_ms and rng.random() < 0.15:
                    world.coverage.hit("left to expire")
                    continue
                await self.release(client_id, f"{client_id}-{iteration}-{name}-free", name, token)
            await world.sleep_ms(rng.uniform(0, 80))

    def choose_options(self, client_id: str) -> HoldOptions | None:
        """Return the value and the minimum hold time for a client's next acquire."""
        return None

    async def acquire(self, client_id: str, request_id: str, name: str, ttl_ms: int) -> int | None:
        rng, history = self.world.rng, self.world.history
        # A client always uses the same type for a given lock, because conversions would make the
        # history ambiguous.
        shared = (int(client_id[1:]) + LOCKS.index(name)) % 3 == 0
        request = LockRequest(name, LockType.SHARED if shared else LockType.EXCLUSIVE)
        command = Acquire(client_id, (request,), rng.choice([0, 100, 2_000]), ttl_ms, request_id)
        argument: dict[str, Any] = {"type": request.lock_type.value}
        if ttl_ms:
            argument["ttl_ms"] = ttl_ms
        if (options := self.choose_options(client_id)) is not None:
            command = AcquireWithOptions(**asdict(command), options=options)
            argument |= asdict(options)
        operation = history.invoke(client_id, "acquire", name, argument)
        reply = await self.send_with_retries(command)
        match reply:
            case Acquired(fencing_token=token):
                history.ok(operation, token)
                self.world.coverage.hit("grants")
                return token
            case LockBusy() | TimedOut() | Deadlock() | LeaseLost():
                history.fail(operation)
                self.world.coverage.hit(type(reply).__name__)
            case None:
                history.unknown(operation)
            case _:
                raise AssertionError(f"unexpected reply to acquire: {reply}")
        return None

    async def release(self, client_id: str, request_id: str, name: str, token: int) -> None:
        history = self.world.history
        operation = history.invoke(client_id, "release", name, None)
        reply = await self.send_with_retries(Release(client_id, name, token, request_id))
        match reply:
            case Released():
                history.ok(operation)
            case NotHeld():
                history.ok(operation)
                self.world.coverage.hit("released too late")
            case None:
                history.unknown(operation)
            case _:
                raise AssertionError(f"unexpected reply to release: {reply}")

    async def keepalive(self, client_id: str, ttl_ms: int) -> None:
        history = self.world.history
        operation = history.invoke(client_id, "keepalive", "", {"ttl_ms": ttl_ms})
        reply = await self.send_with_retries(Keepalive(client_id, ttl_ms))
        match reply:
            case Renewed(lost=()):
                history.ok(operation)
                self.world.coverage.hit("renewals")
            case Renewed():
                history.unknown(operation)  # Some of the leases were lost.
            case None:
                history.unknown(operation)
            case _:
                raise AssertionError(f"unexpected reply to keepalive: {reply}")

    async def send_with_retries(self, command: Acquire | Release | Keepalive) -> Reply | None:
        """Retry a command on any node until it gets a reply. Return `None` after 200 attempts."""
        world = self.world
        if not isinstance(command, Keepalive):
            command = replace(command, fingerprint=fingerprint(command))
        for _ in range(200):
            target = self.probable_leader()
            promise = world.promise(timeout_ms=world.rng.choice([150, 700, 4_000]))
            connection = Connection(promise)
            world.submit(
                target, lambda node, connection=connection: node.submit(command, connection)
            )
            reply = await promise
            if reply is TIMED_OUT:
                world.submit(
                    target, lambda node, connection=connection: node.disconnect(connection)
                )
                world.coverage.hit("retries")
            elif isinstance(reply, Exception):
                world.coverage.hit("rejected requests")
            else:
                return reply
            await world.sleep_ms(world.rng.uniform(5, 60))
        return None

    def probable_leader(self) -> str:
        """Return the name of a leader, or occasionally of a random node."""
        leaders = [name for name in sorted(self.world.nodes) if self.world.nodes[name].is_leader]
        if leaders and self.world.rng.random() < 0.95:
            return self.world.rng.choice(leaders)
        return self.world.rng.choice(self.world.names)

    # Final checks

    def finish(self) -> None:
        machine.MAX_EXPIRATIONS_PER_BATCH = DEFAULT_MAX_EXPIRATIONS
        locks.check(self.world.history, slack_ms=SLACK_MS).require()
        nodes = list(self.world.nodes.values())
        leaders = [node for node in nodes if node.is_leader]
        assert leaders, "there is no leader although all faults have healed"
        last_applied = max(node._applied_index for node in nodes)
        snapshots = {
            node.machine.snapshot() for node in nodes if node._applied_index == last_applied
        }
        assert len(snapshots) == 1, "machines that applied the same log differ"


class DeadConnection(Connection):
    """A connection to a client whose host has vanished.

    Responses never arrive, and the leader detects the failure only when TCP times out.
    """

    def __init__(self, harness: VanishingHarness, client: str) -> None:
        super().__init__(harness.world.promise())
        self.node: SimulatedLockNode | None = None
        self._harness = harness
        self._client = client

    def set_result(self, reply: Reply) -> None:
        self._done = True
        self._harness.world.spawn(self._harness.time_out_connection(self, self._client, reply))

    def set_exception(self, error: Exception) -> None:
        """Stop tracking the client, because the next leader may count its grant as delivered."""
        self._done = True
        self._harness.vanished.discard(self._client)


class VanishingHarness(LockHarness):
    """A cluster with clients that vanish while they wait for locks without a lease.

    Every lock that is granted to such a client must eventually be reclaimed.
    """

    def __init__(self, world: World[SimulatedLockNode]) -> None:
        super().__init__(world)
        self.vanished: set[str] = set()

    def begin(self) -> None:
        super().begin()
        for name in LOCKS:
            self.world.spawn(self.vanish(f"vanished-{name}", LockRequest(name)))

    async def vanish(self, client_id: str, request: LockRequest) -> None:
        """Send an acquire at a random time from a client that never reads the response."""
        world = self.world
        await world.sleep_ms(world.rng.uniform(0, 3_000))
        connection = DeadConnection(self, client_id)

        def submit_acquire(node: SimulatedLockNode) -> None:
            connection.node = node
            node.submit(Acquire(client_id, (request,), 60_000, 0), connection)

        world.submit(self.probable_leader(), submit_acquire)
        self.vanished.add(client_id)

    async def time_out_connection(
        self, connection: DeadConnection, client_id: str, reply: Reply
    ) -> None:
        """Close the connection after the TCP timeout, if the node is still the leader.

        Otherwise the grant counts as delivered (see "Undelivered grants" in DESIGN.md).
        """
        world, node = self.world, connection.node
        world.coverage.hit(f"undelivered: {type(reply).__name__}")
        await world.sleep_ms(DELIVERY_TIMEOUT_S * 1_000)
        if node is not None and node in world.nodes.values() and node.is_leader:
            node.disconnect(connection)
        else:
            self.vanished.discard(client_id)

    def finish(self) -> None:
        super().finish()
        for node in self.world.nodes.values():
            table = node.machine.locks.table
            held = {
                client_id
                for client_id in self.vanished
                if client_id in table.clients and table.clients[client_id].holds
            }
            assert not held, f"locks are still held by vanished clients: {held}"


LOCK = scenario(
    "lock",
    LockHarness,
    ALL_FAULTS,
    duration_ms=3_500,
    settle_ms=4_000,
    wire=round_trip,
)

VANISHING = scenario(
    "vanishing",
    VanishingHarness,
    Faults(crash=1, partition=1, every_ms=(300, 2_000), down_ms=(20, 400), cut_ms=(20, 600)),
    duration_ms=4_000,
    settle_ms=18_000,
    wire=round_trip,
)
