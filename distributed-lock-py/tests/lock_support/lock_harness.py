"""A deterministic simulation of the lock service without its HTTP layer.

`SimulatedLockNode` mirrors `node/node.py`. It runs the real Raft core, lock state machine, cluster
clock and `Proposals` on the simulator's clock, disk and network. Clients retry with the same
request ID until they know the outcome. Their histories are checked against simulated time.
"""

from __future__ import annotations

from typing import Any

from lock_manager.api.pending import PendingRequest, Proposals, ProposedBatch
from lock_manager.core.cluster_clock import ClusterClock
from lock_manager.core.invariants import RaftChecker
from lock_manager.core.locks import invariants, machine, snapshot
from lock_manager.core.locks.commands import (
    RULES_VERSION,
    Acquire,
    Batch,
    Command,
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
from lock_manager.vendor.nodekit.http.unconfirmed_responses import DELIVERY_TIMEOUT_S
from lock_support.raft_node import RaftNode, small_limits
from lock_support.register_harness import EVERYTHING, scenario, through_the_wire
from testkit.checkers import locks
from testkit.sim import TIMED_OUT, Faults, Harness, Host, World

BATCHES_UNDER_WAY = 2
STAMP_EVERY_MS = 1_000
LOCKS = ("a", "b", "c")
# Clock drift can make a leader's clock run fast, which shortens its leases by up to this much.
SLACK_MS = 10.0
ENDS_AT_ONCE = machine.MAX_EXPIRATIONS_PER_BATCH


class Answer:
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


class MachineOnTheLog:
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


class LockNode(RaftNode):
    """A `RaftNode` that proposes and applies lock commands as the real node does."""

    machine: MachineOnTheLog

    def __init__(
        self, host: Host, config: RaftConfig, checker: RaftChecker, **settings: int
    ) -> None:
        super().__init__(host, config, checker, MachineOnTheLog(), **settings)
        self.clock = ClusterClock()
        self.proposals = Proposals()
        self.logged_ms = 0
        self.begun_term = 0

    @property
    def leads(self) -> bool:
        return self.core.role is Role.LEADER

    # Requests

    def ask(self, command: Command, answer: Answer) -> None:
        if not self.leads:
            answer.set_exception(LookupError("not the leader"))
            return
        answer.pending = self.proposals.submit(command, answer)
        self._flush()

    def hang_up(self, answer: Answer) -> None:
        """Handle the closing of a client's connection."""
        if answer.pending is not None:
            for command in self.proposals.abandon(answer.pending):
                self.proposals.submit(command, None)
            self.host.cover("hung up")
            self._flush()

    # Flushing

    def _flush(self) -> None:
        self._propose()
        super()._flush()
        if not self.host.alive:
            return
        due = self._stamp_due_ms() if self.leads else None
        if due is not None:
            self.host.set_timer("stamp", max(1, due - self.clock.now_ms))

    def on_timer(self, name: str) -> None:
        if name == "stamp":
            self._flush()
        else:
            super().on_timer(name)

    def _after_commit(self) -> None:
        self._propose()

    def _propose(self) -> None:
        if not self.leads:
            self.proposals.reject_unproposed(LookupError("not the leader"))
            return
        if self.begun_term != self.core.term:
            self._begin_term()
        cluster_ms = self.clock.observe(self.host.now_ms())
        self.core.advance_stamp(cluster_ms)
        while (
            self.proposals.has_unproposed and self.proposals.batches_in_flight < BATCHES_UNDER_WAY
        ):
            if not self._propose_batch(self.proposals.take_batch(), cluster_ms):
                return
        due = self._stamp_due_ms()
        if due is not None and cluster_ms >= due and not self.proposals.batches_in_flight:
            self._propose_batch([], cluster_ms)
            self.host.cover("stamps")

    def _begin_term(self) -> None:
        self.begun_term = self.core.term
        self.clock.start_leading(
            max(self.core.stamp_ms, self.machine.locks.now_ms), self.host.now_ms()
        )
        self.logged_ms = self.clock.now_ms
        self.proposals.put_back([PendingRequest(LeaderStarted(), None)])

    def _stamp_due_ms(self) -> int | None:
        due = self.machine.locks.next_due_ms()
        if due is None:
            return None
        return max(min(due, self.logged_ms + STAMP_EVERY_MS), self.machine.locks.now_ms + 1)

    def _propose_batch(self, pendings: list[Any], cluster_ms: int) -> bool:
        batch = Batch(cluster_ms, [pending.command for pending in pendings], 0, RULES_VERSION)
        result = self.core.propose([encode_batch(batch)])
        if isinstance(result, Accepted):
            self.logged_ms = cluster_ms
            self.proposals.add_proposed(
                result.first_index, ProposedBatch(result.term, batch, pendings, 0.0)
            )
            return True
        self.proposals.put_back(pendings)
        return False

    def _apply(self, entry: LogEntry) -> None:
        assert entry.index == self._applied + 1, "entries must be applied in order, exactly once"
        self._applied = entry.index
        own = self.proposals.take_proposed(entry.index, entry.term)
        locks = self.machine.locks
        if entry.kind is not EntryKind.COMMAND:
            locks.applied_index = entry.index
            return
        outcomes = locks.apply(entry.index, decode_batch(entry.payload))
        invariants.check(locks, lagging=bool(outcomes.expired))
        if (due := locks.next_due_ms()) is not None and due <= locks.now_ms:
            self.host.cover("leases that must wait for their end")
        follow_up: list[Command] = []
        if own is not None:
            follow_up += self.proposals.complete(own.requests, outcomes)
        follow_up += self.proposals.resolve(outcomes.resolutions)
        for expired in outcomes.expired:
            self.host.cover("reaped grants" if expired.reaped else "expired leases")
        if self.leads:
            for command in follow_up:
                self.proposals.submit(command, None)

    def _note(self, note: Notification) -> None:
        super()._note(note)
        match note:
            case WonElection():
                self._propose()
            case SteppedDown():
                self.clock.stop_leading()
                self.proposals.on_leadership_lost()
            case _:
                pass


class LockHarness(Harness[LockNode]):
    """A three-node cluster with clients that acquire and release a few locks."""

    voters = (1, 2, 3)

    def __init__(self, world: World[LockNode]) -> None:
        super().__init__(world)
        # Expire only one lease per entry, to simulate a mass expiry. finish() restores the limit,
        # because other tests may run in this process.
        machine.MAX_EXPIRATIONS_PER_BATCH = 1
        self.checker = RaftChecker()
        self.members = Configuration(tuple(Member(node_id=node) for node in self.voters))

    def build(self, host: Host) -> LockNode:
        return LockNode(
            host,
            small_limits(host, self.members),
            self.checker,
            snapshot_every=host.rng.choice([0, 10, 40]),
            keep_entries=host.rng.choice([0, 5]),
        )

    def begin(self) -> None:
        for client in range(4):
            self.world.spawn(self.client(f"c{client}"))

    # Clients

    async def client(self, me: str) -> None:
        """Repeatedly acquire one or two locks, hold them, perhaps renew them, and release them."""
        world = self.world
        rng = world.rng
        ttl_ms = rng.choice([0, 400, 1_200])  # Fixed per client, because a lease cannot be removed.
        for turn in range(12):
            names = rng.sample(LOCKS, rng.choice([1, 1, 1, 2]))
            tokens: dict[str, int] = {}
            for name in names:  # The order is random, so deadlocks occur.
                token = await self.acquire(me, f"{me}-{turn}-{name}", name, ttl_ms)
                if token is None:
                    break
                tokens[name] = token
            await world.sleep_ms(rng.uniform(0, 60))
            if ttl_ms and tokens and rng.random() < 0.4:
                await self.keepalive(me, ttl_ms)
                await world.sleep_ms(rng.uniform(0, ttl_ms))
            for name, token in tokens.items():
                if ttl_ms and rng.random() < 0.15:
                    world.coverage.hit("left to expire")
                    continue
                await self.release(me, f"{me}-{turn}-{name}-free", name, token)
            await world.sleep_ms(rng.uniform(0, 80))

    async def acquire(self, me: str, request_id: str, name: str, ttl_ms: int) -> int | None:
        rng, history = self.world.rng, self.world.history
        # A client always uses the same type for a given lock, because conversions would make the
        # history ambiguous.
        shared = (int(me[1:]) + LOCKS.index(name)) % 3 == 0
        ask = LockRequest(name, LockType.SHARED if shared else LockType.EXCLUSIVE)
        command = Acquire(me, (ask,), rng.choice([0, 100, 2_000]), ttl_ms, request_id)
        argument: dict[str, Any] = {"type": ask.lock_type.value}
        if ttl_ms:
            argument["ttl_ms"] = ttl_ms
        operation = history.invoke(me, "acquire", name, argument)
        reply = await self.until_known(command)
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

    async def release(self, me: str, request_id: str, name: str, token: int) -> None:
        history = self.world.history
        operation = history.invoke(me, "release", name, None)
        reply = await self.until_known(Release(me, name, token, request_id))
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

    async def keepalive(self, me: str, ttl_ms: int) -> None:
        history = self.world.history
        operation = history.invoke(me, "keepalive", "", {"ttl_ms": ttl_ms})
        reply = await self.until_known(Keepalive(me, ttl_ms))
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

    async def until_known(self, command: Acquire | Release | Keepalive) -> Reply | None:
        """Retry a command on any node until it gets a reply. Return `None` after 200 attempts."""
        world = self.world
        if not isinstance(command, Keepalive):
            command = type(command)(
                **{
                    **{field: getattr(command, field) for field in command.__struct_fields__},
                    "fingerprint": fingerprint(command),
                }
            )
        for _ in range(200):
            target = self.probable_leader()
            promise = world.promise(timeout_ms=world.rng.choice([150, 700, 4_000]))
            answer = Answer(promise)
            world.submit(target, lambda node, answer=answer: node.ask(command, answer))
            reply = await promise
            if reply is TIMED_OUT:
                world.submit(target, lambda node, answer=answer: node.hang_up(answer))
                world.coverage.hit("retries")
            elif isinstance(reply, Exception):
                world.coverage.hit("turned away")
            else:
                return reply
            await world.sleep_ms(world.rng.uniform(5, 60))
        return None

    def probable_leader(self) -> str:
        leaders = [name for name in sorted(self.world.nodes) if self.world.nodes[name].leads]
        if leaders and self.world.rng.random() < 0.95:
            return self.world.rng.choice(leaders)
        return self.world.rng.choice(self.world.names)

    # Final checks

    def finish(self) -> None:
        machine.MAX_EXPIRATIONS_PER_BATCH = ENDS_AT_ONCE
        locks.check(self.world.history, slack_ms=SLACK_MS).require()
        nodes = list(self.world.nodes.values())
        leaders = [node for node in nodes if node.leads]
        assert leaders, "there is no leader although all faults have healed"
        most = max(node._applied for node in nodes)
        images = {node.machine.snapshot() for node in nodes if node._applied == most}
        assert len(images) == 1, "machines that applied the same log differ"


class SilentAnswer(Answer):
    """A connection to a client whose host has vanished.

    Responses never arrive, and the leader finds out only when TCP times out.
    """

    def __init__(self, harness: VanishingHarness, client: str) -> None:
        super().__init__(harness.world.promise())
        self.node: LockNode | None = None
        self._harness = harness
        self._client = client

    def set_result(self, reply: Reply) -> None:
        self._done = True
        self._harness.world.spawn(self._harness.give_up(self, self._client, reply))

    def set_exception(self, error: Exception) -> None:
        """Stop tracking the client, because the next leader may count its grant as delivered."""
        self._done = True
        self._harness.gone.discard(self._client)


class VanishingHarness(LockHarness):
    """A cluster with clients that vanish while they wait for locks without a lease.

    Every lock that is granted to such a client must eventually be reclaimed.
    """

    def __init__(self, world: World[LockNode]) -> None:
        super().__init__(world)
        self.gone: set[str] = set()

    def begin(self) -> None:
        super().begin()
        for name in LOCKS:
            self.world.spawn(self.vanish(f"gone, wanted {name}", LockRequest(name)))

    async def vanish(self, me: str, ask: LockRequest) -> None:
        world = self.world
        await world.sleep_ms(world.rng.uniform(0, 3_000))
        answer = SilentAnswer(self, me)

        def come(node: LockNode) -> None:
            answer.node = node
            node.ask(Acquire(me, (ask,), 60_000, 0), answer)

        world.submit(self.probable_leader(), come)
        self.gone.add(me)

    async def give_up(self, answer: SilentAnswer, me: str, reply: Reply) -> None:
        """Close the connection after the TCP timeout, if the node is still the leader.

        Otherwise the grant counts as delivered (see "Undelivered grants" in DESIGN.md).
        """
        world, node = self.world, answer.node
        world.coverage.hit(f"never heard: {type(reply).__name__}")
        await world.sleep_ms(DELIVERY_TIMEOUT_S * 1_000)
        if node is not None and node in world.nodes.values() and node.leads:
            node.hang_up(answer)
        else:
            self.gone.discard(me)

    def finish(self) -> None:
        super().finish()
        for node in self.world.nodes.values():
            table = node.machine.locks.table
            held = {me for me in self.gone if me in table.clients and table.clients[me].holds}
            assert not held, f"locks are still held by vanished clients: {held}"


LOCK = scenario(
    "lock",
    LockHarness,
    EVERYTHING,
    duration_ms=3_500,
    settle_ms=4_000,
    wire=through_the_wire,
)

VANISHING = scenario(
    "vanishing",
    VanishingHarness,
    Faults(crash=1, partition=1, every_ms=(300, 2_000), down_ms=(20, 400), cut_ms=(20, 600)),
    duration_ms=4_000,
    settle_ms=18_000,
    wire=through_the_wire,
)
